//! `cairn ha accept`.

use crate::context::Context;
use crate::report::Report;
use anyhow::Result;
use cairn_bridge::{Site, machines};
use cairn_service::Local;
use clap::Args;

/// Options of `ha accept`.
#[derive(Args, Debug)]
pub struct AcceptArgs {
    /// The peer. Its administrators can then run whatever each node has allowed with `ha join`.
    peer: Option<String>,
    /// Takes the consent back, and removes the copies that stand by.
    #[arg(long, requires = "peer")]
    revoke: bool,
}

pub fn run(context: &Context, args: &AcceptArgs) -> Result<Report> {
    let accepted = context.with_cluster(async |client, cluster| {
        let site = Site::new(&Local { client: client.clone(), cluster: cluster.clone() });
        match &args.peer {
            Some(peer) if args.revoke => machines::revoke(&site, peer).await?,
            Some(peer) => machines::accept(&site, peer).await?,
            None => {}
        }
        Ok(machines::accepted(&site).await?)
    })?;
    Ok(Report::new(accepted, |all| all.iter().for_each(|peer| println!("{}", crate::quote::escape(peer)))))
}
