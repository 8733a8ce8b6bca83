//! Names the client that holds a volume, for the messages of those who wait for it.

use cairn_client::{LocalClient, OpenError};
use cairn_records::hosts;
use cairn_service::Local;
use cairn_service::operation::Error;
use cairn_types::ClientId;

/// Describes a client for people: `CL#2052 (nbd demo on host7)`.
pub async fn describe(client: &LocalClient, who: ClientId) -> String {
    let Ok(stat) = hosts::stat(client).await else { return who.to_string() };
    match stat.clients.iter().find(|info| info.client == who) {
        Some(info) => format!("{who} ({} on {})", info.purpose, info.host_name),
        // Its session has ended; the lease passes on when its term is over.
        None => format!("{who} (a client that is gone; its lease ends within half a minute)"),
    }
}

/// Describes the lease holder that an open of this volume would wait for, if any.
pub async fn describe_wait(client: &LocalClient, info: &cairn_wire::mds::VolumeInfo) -> Option<String> {
    let (holder, _) = info.holder.filter(|(holder, _)| client.session() != Some(*holder))?;
    let name = &info.name;
    let who = describe(client, holder).await;
    Some(format!("volume {name} is in use by {who}; it is asked to give the volume back, and this waits for it"))
}

/// Names the holder for which an open has failed.
pub async fn explain_open(local: &Local, error: cairn_export::Error) -> Error {
    let cairn_export::Error::Open(OpenError::Held { holder, .. }) = error else { return error.into() };
    let who = describe(&local.client, holder).await;
    let text =
        format!("it is still in use by {who}; stop that, or end it by force with `cairn client delete {}`", holder.0);
    Error::InUse { holder, text }
}
