//! Serves volumes of this cluster to front ends and primaries in other clusters.

mod common_point;
mod secondary;
mod server;
mod sharing;

pub(crate) use common_point::Disks;
pub(crate) use secondary::Secondary;
pub(crate) use server::Server;

use cairn_admin::Error;
use cairn_client::LocalClient;
use cairn_export::Cluster;
use cairn_macros::boxed;

/// As [`cairn_export::attach`]. To follow a volume between clusters, open it with [`cairn_access::open`].
///
/// # Errors
/// None.
#[boxed]
pub async fn attach(client: &LocalClient) -> Result<Cluster, Error> {
    Ok(cairn_export::attach(client))
}
