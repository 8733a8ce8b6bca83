//! The host of a node: finding the node of a host, and following a host's new name or address.

use crate::Result;
use crate::model::{Cluster, Stage};
use crate::records::{self, update};
use cairn_macros::boxed;
use cairn_service::Store;
use std::net::IpAddr;

/// The key of the record that changes with the [`stage`].
pub const STAGE_KEY: &str = records::CLUSTER;

/// The names of the nodes, by the ids of their hosts.
#[boxed]
pub async fn nodes(store: &Store) -> Result<std::collections::BTreeMap<String, String>> {
    let members = store.list::<crate::model::Member>(records::MEMBER).await?;
    Ok(members.into_iter().map(|it| (it.value.host_id, it.key[records::MEMBER.len()..].to_owned())).collect())
}

/// The node of the only host with this name. A node keeps its name when its host is renamed. Any other name stays.
pub async fn node_called(store: &Store, name: &str) -> Result<String> {
    let members = records::load(store).await?.state.members;
    let found: Vec<&String> = members.iter().filter(|(_, it)| it.host_name == name).map(|(node, _)| node).collect();
    Ok(match found[..] {
        [node] if !members.contains_key(name) => node.clone(),
        _ => name.to_owned(),
    })
}

/// How far `cluster stop` or `cluster start` has come.
#[boxed]
pub async fn stage(store: &Store) -> Result<Option<Stage>, cairn_service::Error> {
    Ok(store.get::<Cluster>(STAGE_KEY).await?.and_then(|it| it.value.stage))
}

/// True from the step of `cluster stop` that stops the clients until `cluster start` starts them.
#[boxed]
pub async fn are_clients_stopped(store: &Store) -> Result<bool> {
    Ok(stage(store).await?.is_some_and(|stage| stage != Stage::StartClients))
}

/// Records the name and the address of a host, if it is a node and they have changed.
#[boxed]
pub async fn follow(store: &Store, host_id: &str, name: &str, address: Option<IpAddr>) -> Result<()> {
    let members = records::load(store).await?.state.members;
    let is_current = |it: &crate::model::Member| it.host_name == name && (address.is_none() || it.address == address);
    if members.values().all(|member| member.host_id != host_id || is_current(member)) {
        return Ok(());
    }
    update(store, |_, change| {
        for member in change.state.members.values_mut().filter(|member| member.host_id == host_id) {
            member.host_name = name.to_owned();
            member.address = address.or(member.address);
        }
        Ok(())
    })
    .await
}
