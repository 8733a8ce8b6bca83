//! `node auth`: checks the cluster password with the cluster, then keeps the key on this node.

use crate::context::Context;
use crate::password;
use anyhow::Result;
use clap::Args;
use std::path::PathBuf;

/// Options of `node auth`.
#[derive(Args, Debug)]
pub struct AuthNodeArgs {
    /// Reads the password from the first line of a file instead of prompting.
    #[arg(long)]
    password_file: Option<PathBuf>,
    /// Metadata servers of the cluster, separated by commas; saved in bs.list.
    #[arg(short = 'b', value_delimiter = ',')]
    bootstrap: Vec<String>,
}

pub fn run(context: &Context, args: &AuthNodeArgs) -> Result<()> {
    let name = context.name()?;
    let context = &context.with_bootstrap(&args.bootstrap)?;
    context.mds()?;
    let key = password::verified_key(context, args.password_file.as_deref(), "auth-node")?;
    let files = context.files()?;
    // Nothing is kept before the cluster has agreed: a mistake leaves nothing behind.
    files.write_key(&key)?;
    context.keep_bootstrap()?;
    cairn_hosts::procedures::membership::register(context, &key)?;
    eprintln!("this host can now use cluster {name}; its key is in {}", files.key_path().display());
    Ok(())
}
