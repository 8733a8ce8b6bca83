//! Finds the metadata servers for commands and servers that have no `bs.list`.

use anyhow::Result;
use cairn_client::cluster::{self, ClusterFiles};
use cairn_discovery::Settings;
use std::net::SocketAddr;
use std::path::Path;

/// The metadata servers of a cluster without a `bs.list`: the announced ones, and those that the cluster named last.
/// The inner error says why there are none; it is `None` when discovery is off.
pub(crate) fn servers(root: &Path, files: &ClusterFiles) -> Result<Result<Vec<SocketAddr>, Option<String>>> {
    let settings = Settings::load(root)?;
    if settings.methods.is_empty() {
        return Ok(Err(None));
    }
    let path = files.bs_list_path().with_file_name("mds.list");
    let kept = cluster::parse_servers(&path, &std::fs::read_to_string(&path).unwrap_or_default()).unwrap_or_default();
    Ok(match cairn_discovery::metadata_servers(&settings, files.name()) {
        Ok(found) => Ok(found.iter().chain(kept.iter().filter(|addr| !found.contains(addr))).copied().collect()),
        Err(_) if !kept.is_empty() => Ok(kept),
        Err(error) => Err(Some(error.to_string())),
    })
}
