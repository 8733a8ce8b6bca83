//! Gives a renamed host its new name in every record.

use crate::{Error, Result, network};
use cairn_admin::nodes::records::{RENAMES, Rename, Renames};
use cairn_client::roster;
use cairn_env_real::trust::Roster;
use cairn_macros::boxed;
use cairn_records::ports::PortRecord;
use cairn_service::{Batch, Local, Store};
use cairn_wire::mds::services::NewEvent;
use cairn_wire::mds::{CsState, Severity, ask};
use std::net::IpAddr;

/// Longest name in the roster, in characters.
const NAME_LENGTH_MAX: usize = 64;

/// Returns false while processes give a former name, so that it must be called again.
#[boxed]
pub async fn follow(local: &Local, store: &Store, id: &str, name: &str, address: Option<IpAddr>) -> Result<bool> {
    // The summary as the processes gave it.
    let stat = local.client.ask(ask::Stat).await?;
    let servers = || stat.cs.iter().filter(|cs| cs.location.host.to_string() == id && cs.state != CsState::Dropped);
    if servers().any(|cs| cs.state.serves() && !network::is_own(cs.addr.ip())) {
        // This machine is a clone of that one.
        return Ok(false);
    }
    let trust = local.client.trust();
    let listed = name.chars().take(NAME_LENGTH_MAX).collect::<String>();
    let roster = roster::read(&local.client).await?;
    let own = trust.host_key().unwrap_or_default();
    let in_roster = roster.nodes.get(own).map(|node| node.name.clone()).filter(|old| *old != listed);
    let before = Renames::read(&local.client).await.0.remove(id);
    let mut former: Vec<String> = servers().map(|cs| cs.location.host_name.clone()).collect();
    let is_free = |old: &String| !roster.nodes.iter().any(|(key, node)| key != own && node.name == *old);
    let has_session = |old: &String| stat.clients.iter().any(|client| client.host_name == *old);
    let earlier = before.iter().flat_map(|it| it.former.iter().chain([&it.name])).chain(&in_roster);
    former.extend(earlier.filter(|old| is_free(old) && has_session(old)).cloned());
    former.retain(|old| old != name);
    former.sort();
    former.dedup();
    let rename = (!former.is_empty()).then(|| Rename { name: name.to_owned(), former });
    if rename != before {
        let change = |all: Option<Renames>| {
            let mut all = all.unwrap_or_default();
            all.0.remove(id);
            all.0.extend(rename.clone().map(|rename| (id.to_owned(), rename)));
            Ok::<_, Error>(Some(all).filter(|all| !all.0.is_empty()))
        };
        store.update(RENAMES, change).await?;
    }
    if let Some(old) = in_roster {
        let change = |roster: &mut Roster| {
            roster.nodes.get_mut(own).into_iter().for_each(|node| node.name.clone_from(&listed));
            let text = format!("host {old} is called {listed} now");
            Ok::<_, Error>(Some(NewEvent { severity: Severity::Info, code: "HST-1003".to_owned(), text }))
        };
        roster::update(&local.client, change).await?;
    }
    cairn_ha::hosts::follow(store, id, name, address).await?;
    rename_ports(store, id, name).await?;
    Ok(rename.is_none())
}

/// Only those of running gateways: writing the record of a stopped one would bring back an alert that was forgotten.
async fn rename_ports(store: &Store, id: &str, name: &str) -> Result<()> {
    let ports = store.list::<PortRecord>(cairn_records::ports::PREFIX).await?;
    for known in ports.iter().filter(|port| port.owner.is_none() && port.value.host_id == id) {
        let up = known.key.replace("/known/", "/up/");
        if known.value.host != name && ports.iter().any(|port| port.key == up) {
            let renamed = PortRecord { host: name.to_owned(), ..known.value.clone() };
            store.commit(Batch::new().expect(&known.key, known.revision).put(&known.key, &renamed)).await?;
        }
    }
    Ok(())
}
