//! `cairn client`: the sessions of clients.

use super::stat;
use crate::context::Context;
use crate::report::Report;
use crate::thing::Thing;
use anyhow::Result;
use cairn_command::facts::{Destroys, Facts};
use cairn_types::ClientId;
use clap::Subcommand;

const CLIENT: Thing = Thing::new("client", "client").by(&["id"]).listed(&[
    ("ID", "id"),
    ("HOST", "host"),
    ("LEASES", "leases"),
    ("PURPOSE", "purpose"),
]);

/// Commands for clients.
#[derive(Subcommand, Debug)]
pub enum ClientCommand {
    /// Lists the clients.
    #[command(add = Facts::READS.for_viewers())]
    List,
    /// Shows one client.
    #[command(add = Facts::READS.for_viewers())]
    Show {
        /// Id of the client.
        id: String,
    },
    /// Ends a client's session by force and fences the client.
    #[command(add = Facts::changes("DELETE /clients/{id}", Destroys::Nothing))]
    Delete {
        /// Id of the client, as `stat` shows it.
        #[arg(value_parser = |text: &str| super::id::<u64>(text, "CL#", "client"))]
        client: u64,
    },
}

pub fn run(context: &Context, command: &ClientCommand) -> Result<Report> {
    match command {
        ClientCommand::List => Ok(CLIENT.list(stat::clients(&stat::fetch(context)?.0))),
        ClientCommand::Show { id } => CLIENT.show(stat::clients(&stat::fetch(context)?.0), id),
        ClientCommand::Delete { client } => revoke(context, ClientId(*client)).map(Report::from),
    }
}

fn revoke(context: &Context, client: ClientId) -> Result<()> {
    let waiting = || eprintln!("{client} is revoked; waiting up to 15 seconds until its leases are released");
    let silent =
        context.block_on(async |session| Ok(cairn_admin::clients::revoke(&session, client, waiting).await?))?;
    let silent: Vec<String> = silent.iter().map(|cs| format!("chunk server {}", cs.0)).collect();
    if !silent.is_empty() {
        eprintln!(
            "warning: {} could not be reached and did not fence the client. Chunks with a replica elsewhere are safe \
             from {client}; it could still write to chunks whose only replica is there, if it reaches that server",
            silent.join(", ")
        );
    }
    Ok(())
}
