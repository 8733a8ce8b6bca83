//! Opening a volume that another client may hold, and naming that client.

use anyhow::Result;
use cairn_admin::{Local, clients, volumes};
use cairn_client::LocalClient;
use cairn_export::{Cluster, Volume};
use cairn_wire::mds::VolumeInfo;

/// Opens a volume. Its holder is named at once, because the wait for the lease may be long.
pub(super) async fn open_or_wait(
    client: &LocalClient,
    cluster: &Cluster,
    info: &VolumeInfo,
    read_only: bool,
) -> Result<Volume> {
    clients::describe_wait(client, info).await.iter().for_each(|text| eprintln!("{text}"));
    Ok(volumes::open(&Local { client: client.clone(), cluster: cluster.clone() }, info.volume, read_only).await?)
}
