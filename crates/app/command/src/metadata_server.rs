//! Creates the directory of a metadata server, for `make-mds` and `quickstart`.

use crate::context::{Context, block_on_config, topology, unexpected};
use crate::reachability;
use anyhow::{Context as _, Result, bail};
use cairn_client::cluster::ClusterFiles;
use cairn_consensus::{Initial, Member};
use cairn_env_real::trust::{Roster, files};
use cairn_mds::repository::{self, Identity};
use cairn_types::{ClusterId, Level, MdsId};
use cairn_wire::auth::ClusterKey;
use cairn_wire::mds::{MdsInfo, MdsReply, MdsRequest, SessionKind};
use std::net::SocketAddr;
use std::path::Path;

/// Makes the first server of a new cluster in an empty directory and keeps the key on this node.
pub fn make_first(context: &Context, key: &ClusterKey, addr: SocketAddr, dir: &Path) -> Result<MdsId> {
    let name = context.name()?;
    let id = MdsId(1);
    let instance = fresh_instance();
    let identity = Identity {
        version: 1,
        cluster: ClusterId(cairn_env_real::random_bytes()).to_string(),
        cluster_name: name.to_owned(),
        id: id.0,
        instance,
        bootstrap: true,
        addr,
        servers: vec![(id.0, addr)],
        moved: Vec::new(),
    };
    repository::create(dir, &identity, &Initial::Bootstrap { voters: vec![Member { id, instance }] })?;
    context.files()?.write_key(key)?;
    begin_cluster(&context.files()?, identity.cluster)?;
    Ok(id)
}

/// Makes a further server: the cluster admits it and gives it an id. Then the key is kept on this node.
pub fn join(context: &Context, key: &ClusterKey, addr: SocketAddr, dir: &Path) -> Result<MdsId> {
    let instance = fresh_instance();
    let request = MdsRequest::MdsAdd { addr, repository: dir.display().to_string(), nonce: instance };
    let config = context.client_config_with_key(key.clone(), SessionKind::Client, "make-mds")?;
    let reply = block_on_config(config, async |client| {
        let (known, _) = topology(&client).await?;
        // The session goes on meanwhile.
        tokio::task::spawn_blocking(move || check_voters(&known)).await??;
        Ok(client.call(request).await?)
    });
    let (id, cluster, name, servers) = match reply.context("ask the cluster for admission")? {
        MdsReply::MdsAdmitted { mds, cluster, name, servers } => (mds, cluster, name, servers),
        other => return Err(unexpected(&other)),
    };
    let identity = Identity {
        version: 1,
        cluster: cluster.to_string(),
        cluster_name: name,
        id: id.0,
        instance,
        bootstrap: false,
        addr,
        servers: servers.iter().map(|info| (info.mds.0, info.addr)).collect(),
        moved: Vec::new(),
    };
    repository::create(dir, &identity, &Initial::Join)?;
    context.files()?.write_key(key)?;
    Ok(id)
}

/// Refuses to add a server beside a dead one: that still counts for the majority, and one more may then be missing. The
/// cluster refuses it, too, but only once it has noticed.
fn check_voters(known: &[MdsInfo]) -> Result<()> {
    let voters = known.iter().filter(|info| info.voter).map(|info| (info.mds.to_string(), info.addr));
    let silent = reachability::unreachable(&voters.collect::<Vec<_>>());
    if silent.is_empty() {
        return Ok(());
    }
    bail!(
        "{}: no metadata server can be added while another is down or unreachable. Start it; if its host has a \
         new address, run `cairn node address` there; if it is lost, remove it first with `cairn node remove` or \
         `cairn rm-mds`",
        silent.join("; ")
    )
}

/// A random number that tells one incarnation of a metadata server from the others.
pub fn fresh_instance() -> u64 {
    // Not zero and below 2^62, as the log wants it.
    (u64::from_le_bytes(cairn_env_real::random_bytes()) >> 2).max(1)
}

/// Makes TLS the rule of a cluster that this host has just created.
pub fn begin_cluster(cluster_files: &ClusterFiles, cluster: String) -> Result<()> {
    let tls = cairn_env_real::release_level() >= Level::SERVICES;
    let roster = Roster { cluster, generation: tls.into(), tls, ..Roster::default() };
    files::write_roster(cluster_files.dir(), &roster).context("save the TLS setting")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_server_is_added_beside_a_voter_that_accepts_no_connection() {
        let open = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let closed = SocketAddr::from(([127, 0, 0, 1], cairn_testkit::reserve_port()));
        let server = |id, addr, voter| MdsInfo { mds: MdsId(id), addr, voter, repository: String::new() };
        let first = server(1, open.local_addr().unwrap(), true);
        check_voters(&[first.clone(), server(2, closed, false)]).expect("one that does not vote yet does not matter");
        let refused = check_voters(&[first, server(2, closed, true)]).unwrap_err().to_string();
        let who = format!("this machine cannot reach MDS#2 at {closed}");
        assert!(refused.starts_with(&who), "{refused}");
        assert!(refused.contains("no metadata server can be added while another is down or unreachable"), "{refused}");
    }
}
