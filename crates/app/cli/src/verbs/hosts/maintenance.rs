//! The process that stops, starts and upgrades the cluster for the API.

use crate::context::{Context, block_on_config};
use anyhow::Result;
use cairn_admin::Local;
use cairn_hosts::maintenance::{Helper, help};
use cairn_wire::mds::SessionKind;
use std::sync::Arc;

pub fn serve(context: &Context) -> Result<()> {
    let config = context.patient().client_config(SessionKind::Client, "maintenance helper")?;
    let mut has_ended = false;
    let outcome = block_on_config(config, async |client| {
        let local = Local { cluster: cairn_export::attach(&client), client };
        help(&local, context.host()?.to_string(), &super::say).await?;
        has_ended = true;
        Ok(())
    });
    // A cluster that it has stopped cannot close the session.
    if has_ended { Ok(()) } else { outcome }
}

/// The same for an agent that does not run under systemd.
pub fn helper(context: &Context) -> Helper {
    let context = context.clone();
    Arc::new(move || serve(&context).unwrap_or_else(|error| tracing::warn!("{}", crate::exit::in_words(&error))))
}
