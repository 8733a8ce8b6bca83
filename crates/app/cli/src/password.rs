//! The key of a cluster, from its password.

use crate::context::{Context, block_on_config};
use crate::{exit, input};
use anyhow::Result;
use cairn_wire::auth::ClusterKey;
use cairn_wire::mds::{MdsRequest, SessionKind};
use std::path::Path;

/// Reads the password, and derives the key. A terminal asks twice for one that `is_new`.
pub fn key(context: &Context, file: Option<&Path>, is_new: bool) -> Result<ClusterKey> {
    Ok(ClusterKey::derive(context.name()?, &input::ask_secret("cluster password", file, is_new)?)?)
}

/// The key of a running cluster, after the cluster has accepted it.
pub fn verified_key(context: &Context, file: Option<&Path>, purpose: &str) -> Result<ClusterKey> {
    let key = key(context, file, false)?;
    let config = context.client_config_with_key(key.clone(), SessionKind::Client, purpose)?;
    match block_on_config(config, async |client| Ok(client.call(MdsRequest::Topology).await?)) {
        Err(error) if exit::code_of(&error) == exit::REFUSED => {
            let name = context.name()?;
            let reason = format!("authentication failed: wrong password for cluster {name}; nothing was changed");
            Err(exit::Ended { reason, code: exit::REFUSED }.into())
        }
        outcome => outcome.map(|_| key),
    }
}
