//! Removing a host from the cluster: what it takes, the guards, and the records.

use crate::inventory::{Host, Inventory};
use crate::units::{Role, Units, names};
use crate::{Error, Result, services};
use cairn_admin::nodes::records::{KNOWN, KnownHost};
use cairn_admin::placement::Placement;
use cairn_admin::servers::{self, Lost, Removal};
use cairn_ha::maintenance;
use cairn_service::{Local, Store};
use cairn_types::{CsId, FailureDomain, InodeId};
use cairn_wire::mds::Severity;

/// What removing a host takes.
#[derive(Clone, Debug, Default)]
pub struct HostRemoval {
    /// The chunk servers that run, whose replicas move away first.
    pub drained: Vec<CsId>,
    /// Those that are down, and are dropped at once.
    pub dropped: Vec<CsId>,
    /// What has no other reachable replica than on those.
    pub lost: Vec<Lost>,
}

impl HostRemoval {
    /// Refuses a removal that could not end. It changes nothing.
    pub async fn examine(local: &Local, inventory: &Inventory, host: &Host) -> Result<Self> {
        let (name, stat) = (&host.name, &inventory.stat);
        // The agent would stop a metadata server whose vote still counts.
        let shared =
            stat.mds.iter().find(|mds| host.addresses.contains(&mds.addr.ip()) && !host.metadata_servers.contains(mds));
        if let Some(mds) = shared.filter(|_| !host.is_removed && host.agents.iter().any(|agent| agent.has_units)) {
            return Err(Error::Refused(format!(
                "{name} and another host both have the address of {}; first remove the other host, or run `cairn \
                 rm-mds {}`",
                mds.mds, mds.mds.0
            )));
        }
        let staying = || stat.mds.iter().filter(|mds| mds.voter && !host.metadata_servers.contains(mds));
        let (all, running) = (staying().count(), staying().filter(|mds| inventory.is_running(mds)).count());
        if !host.metadata_servers.is_empty() && 2 * running <= all {
            return Err(Error::Refused(format!(
                "without {name}, {running} of {all} metadata servers would be running, which is no majority; start \
                 the others, or first add one with `cairn node join --mds` on another host"
            )));
        }
        let mut removal = Self::default();
        for cs in &host.chunk_servers {
            let examined = Removal::examine(&local.client, cs.cs).await?;
            if !cs.state.serves() {
                removal.lost.extend(examined.lost);
                removal.dropped.push(cs.cs);
                continue;
            }
            if !cs.draining {
                check_places(local, inventory, host, examined.plan(false, false).chunks).await?;
                examined.check_drain()?;
            }
            removal.drained.push(cs.cs);
        }
        Ok(removal)
    }
}

/// The check of a single drain counts on the other disks of the same host.
async fn check_places(local: &Local, inventory: &Inventory, host: &Host, chunks: u64) -> Result<()> {
    let root = Placement::of_inode(&local.client, InodeId::ROOT).await?;
    let others = inventory.members().filter(|other| other.id != host.id);
    let left = others.filter(|other| other.chunk_servers.iter().any(|cs| cs.state.serves() && !cs.draining)).count();
    if chunks > 0 && root.domain() != FailureDomain::Disk && left < usize::from(root.replicas()) {
        return Err(Error::Refused(format!(
            "without {}, {left} host(s) with disks would be left for {} replicas; first let another host join, or \
             lower the replicas",
            host.name,
            root.replicas()
        )));
    }
    Ok(())
}

/// Does the steps of a removal that need no waiting. Returns what the next ones wait for, or nothing at the end. The
/// agent of the host then disables its units.
pub async fn advance(local: &Local, inventory: &Inventory, host: &Host, lose_data: bool) -> Result<Vec<String>> {
    let found = HostRemoval::examine(local, inventory, host).await?;
    if !found.lost.is_empty() && !lose_data {
        let lost = Vec::from_iter(found.lost.iter().map(ToString::to_string)).join("\n");
        return Err(Error::Refused(format!("{lost}\nnothing was changed, because this data would be lost")));
    }
    let (client, store) = (&local.client, crate::store(local));
    let steps = async {
        if let Some(node) = &host.ha_node {
            maintenance::drain(local, node, 0, true).await?;
            let left = maintenance::evacuation(&store, node).await?;
            if !left.is_empty() {
                return Ok(left.iter().map(|group| format!("{group} is moving to another host")).collect());
            }
            cairn_ha::operations::leave(&store, node).await?;
        }
        for cs in &found.dropped {
            Removal::examine(client, *cs).await?.drop_server(client, lose_data).await?;
        }
        if !found.drained.is_empty() {
            let obstacles = servers::drain_all(client, &found.drained).await?;
            return Ok(found.drained.iter().map(|cs| format!("{cs} is being drained")).chain(obstacles).collect());
        }
        for server in &host.metadata_servers {
            cairn_admin::metadata_servers::remove(client, server.mds).await?;
        }
        if !host.is_removed && !host.id.is_empty() {
            record(&store, host, None).await?;
        }
        Ok::<Vec<String>, Error>(Vec::new())
    };
    steps.await.map_err(|error| Error::Partial(Box::new(error)))
}

/// Records that a host was removed, which makes its agent disable its units. Its services pass to `heir`, if any.
pub async fn record(store: &Store, host: &Host, heir: Option<&str>) -> Result<()> {
    let known = KnownHost { address: host.addresses.last().copied(), removed: true, ..KnownHost::default() };
    let how = if heir.is_some() { "was replaced by a new installation" } else { "was removed" };
    let text = format!("host {:.64} with id {} {how}", host.name, host.id);
    let batch = services::hand_over(store, &host.id, heir).await?.put(format!("{KNOWN}{}", host.id), &known);
    store.commit(batch.event(Severity::Info, "HST-1002", text)).await?;
    Ok(())
}

/// True when the units of a removed host are disabled.
pub async fn is_retired(store: &Store, host_id: &str) -> Result<bool> {
    Ok(store.get::<KnownHost>(&format!("{KNOWN}{host_id}")).await?.is_some_and(|it| it.value.retired))
}

/// Takes the removal of a host back, because it joins again.
pub async fn readmit(store: &Store, host_id: &str) -> Result<()> {
    let key = format!("{KNOWN}{host_id}");
    if store.get::<KnownHost>(&key).await?.is_some_and(|it| it.value.removed) {
        store.commit(cairn_service::Batch::new().delete(key)).await?;
    }
    Ok(())
}

/// Stops and disables the servers, services and timers of this host. Returns the agent's units, which go last.
pub fn retire(units: &Units) -> Result<Vec<String>> {
    let listed = units.list()?;
    let (agents, others): (Vec<_>, Vec<_>) =
        listed.iter().filter(|unit| unit.role != Role::Attachment).partition(|unit| unit.role == Role::Agent);
    units.disable(&names(others))?;
    // It may never have joined.
    let _ = cairn_ha::host::Host::new(&cairn_client::cluster::config_dir(), units.cluster()).leave();
    Ok(names(agents))
}
