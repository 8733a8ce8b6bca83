//! Opening a volume that another client may hold, and naming that client.

use anyhow::{Result, bail};
use cairn_client::{LocalClient, OpenError};
use cairn_export::{Cluster, Error, Volume};
use cairn_types::ClientId;
use cairn_wire::mds::layers::ChainOf;
use cairn_wire::mds::{MdsError, MdsReply, MdsRequest, VolumeInfo};

/// Opens a volume. Its holder is named at once, because the wait for the lease may be long.
pub(super) async fn open_or_wait(
    client: &LocalClient,
    cluster: &Cluster,
    info: &VolumeInfo,
    read_only: bool,
) -> Result<Volume> {
    if let Some((holder, _)) = info.holder.filter(|(holder, _)| client.session() != Some(*holder)) {
        let (name, who) = (&info.name, describe(client, holder).await);
        eprintln!("volume {name} is in use by {who}; it is asked to give the volume back, and this waits for it");
    }
    match cluster.open(ChainOf::Volume(info.volume), read_only).await {
        Err(Error::Open(OpenError::Held { holder, .. })) => {
            let who = describe(client, holder).await;
            bail!("it is still in use by {who}; stop that, or end it by force with `cairn revoke {}`", holder.0)
        }
        other => Ok(other?),
    }
}

/// Who a client is, for people: `CL#2052 (nbd demo on host7)`.
async fn describe(client: &LocalClient, who: ClientId) -> String {
    let Ok(MdsReply::Stat(stat)) = client.call(MdsRequest::Stat).await else { return who.to_string() };
    match stat.clients.iter().find(|info| info.client == who) {
        Some(info) => format!("{who} ({} on {})", info.purpose, info.host_name),
        // Its session has ended; the lease passes on when its term is over.
        None => format!("{who} (a client that is gone; its lease ends within half a minute)"),
    }
}

/// Passes an outcome on. A refusal because the volume is in use says by whom.
pub(super) async fn name_holder<T>(client: &LocalClient, volume: &str, outcome: Result<T, Error>) -> Result<T> {
    match outcome {
        Err(Error::Mds(MdsError::Held { holder, .. })) => {
            bail!("volume {volume} is in use: it is held by {}; nothing was changed", describe(client, holder).await)
        }
        other => Ok(other?),
    }
}
