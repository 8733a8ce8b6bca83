//! The parts of `cairn replication` that concern synchronous replication.

use super::{print_notes, show, with_site};
use crate::context::Context;
use anyhow::Result;
use cairn_bridge::mirror::{self, Mirror};
use cairn_types::format_size;

/// True when the volumes are mirrored. A mixture is refused.
pub(super) fn are_mirrored(context: &Context, volumes: &[String]) -> Result<bool> {
    with_site(context, async |site| {
        let mut count = 0;
        for name in volumes {
            count += usize::from(mirror::exists(site, name).await?);
        }
        if count > 0 && count < volumes.len() {
            return Err(cairn_admin::Error::Invalid("name synchronous and asynchronous replicas separately".into()));
        }
        Ok(count > 0)
    })
}

/// A switchover of each volume, or a forced failover. It stops at the first that fails.
pub(super) fn switch(context: &Context, volumes: &[String], force: bool) -> Result<()> {
    let switched = with_site(context, async |site| {
        let mut switched = Vec::new();
        for name in volumes {
            switched.push(if force {
                mirror::force(site, name).await?
            } else {
                mirror::switchover(site, name).await?
            });
        }
        Ok(switched)
    })?;
    print(context, &switched)
}

pub(crate) fn print(context: &Context, all: &[Mirror]) -> Result<()> {
    let row = |it: &Mirror| {
        [
            it.volume.clone(),
            it.role.to_owned(),
            it.peer.clone(),
            it.state.to_owned(),
            if it.role == "primary" { format_size(it.pending_bytes).to_string() } else { "-".to_owned() },
            if it.automatic_failover { "automatic" } else { "manual" }.to_owned(),
        ]
    };
    show(context, (&all, all), ["MIRROR", "ROLE", "PEER", "STATE", "TO COPY", "FAILOVER"], row)?;
    let note =
        |it: &Mirror| Some(format!("volume {}: {}", it.volume, it.error.as_ref().or(it.failover_obstacle.as_ref())?));
    print_notes(all.iter().filter(|_| !context.json()).filter_map(note));
    Ok(())
}
