//! The process that changes this host for the API.

use crate::context::{Context, block_on_config};
use anyhow::Result;
use cairn_hosts::disk_tasks;
use cairn_hosts::procedures::requested::{finish, worker};
use cairn_hosts::units::Units;
use cairn_service::Handle;
use cairn_wire::mds::SessionKind;

pub fn serve(context: &Context) -> Result<()> {
    let worker = worker(context, Units::find(context.name()?).is_some());
    let outcome = block_on_config(context.client_config(SessionKind::Client, "disk helper")?, async |client| {
        let handle = Handle::attach(&client, &cairn_export::attach(&client));
        tokio::select! {
            stop = crate::verbs::nbd::stop_signal() => stop,
            helped = disk_tasks::help(&handle, context.host()?.to_string(), &worker) => Ok(helped?),
        }
    });
    finish();
    outcome
}
