//! Keeps a server in line with the cluster's configuration.

use crate::config::{PREFIX, SubsystemRecord, access_of, all_secrets, is_not_found};
use crate::{NamespaceSettings, Server};
use cairn_service::{Backoff, Duty, Error, Handle, Store, Subscription};
use cairn_target::Gateway;
use cairn_types::VolumeId;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

/// How often the gateways are looked at, and a failed update is tried again.
const TICK: Duration = Duration::from_secs(1);

pub struct Follower {
    server: Server,
    gateway: Gateway,
    store: Store,
    changes: Subscription,
    /// By NQN: each subsystem with the namespaces that have been dealt with.
    applied: BTreeMap<String, SubsystemRecord>,
}

impl Follower {
    /// Applies the current configuration. Accept connections only afterwards: a host that is told that its subsystem
    /// does not exist stops reconnecting.
    ///
    /// # Errors
    /// When the configuration cannot be read.
    pub async fn start(server: Server, gateway: Gateway, handle: &Handle) -> Result<Self, Error> {
        let changes = handle.subscribe_keys(&[PREFIX]).await?;
        let mut follower = Self { server, gateway, store: handle.store(), changes, applied: BTreeMap::new() };
        follower.apply().await?;
        follower.publish_portals();
        Ok(follower)
    }

    /// Applies every change, until the client has stopped or was revoked.
    pub async fn run(mut self) {
        let context = "cannot apply the NVMe configuration, and will try again";
        let duty = Duty::new("nvme-configuration", context, Backoff::fixed(TICK)).uninterruptible();
        let mut has_failed = false;
        loop {
            let has_changed = match tokio::time::timeout(TICK, self.changes.next()).await {
                Ok(Ok(changes)) => changes.touches(PREFIX),
                Ok(Err(_)) => return,
                Err(_) => false,
            };
            if has_changed || has_failed {
                let outcome = duty.step(self.apply()).await;
                duty.note("", &outcome);
                has_failed = outcome.is_err();
            }
            self.publish_portals();
        }
    }

    fn publish_portals(&self) {
        let ports = self.gateway.ports();
        let host = ports.iter().find(|port| port.id == self.gateway.port()).map(|port| &port.host);
        let mut portals = Vec::new();
        for port in ports.iter().filter(|port| port.is_up) {
            let is_useful = |address: &&SocketAddr| !address.ip().is_loopback() || host == Some(&port.host);
            portals.extend(port.portals.iter().filter(is_useful).map(|address| (port.id, *address)));
        }
        self.server.set_portals(portals);
    }

    async fn apply(&mut self) -> Result<(), Error> {
        let stored = self.store.list::<SubsystemRecord>(PREFIX).await?;
        let mut wanted: BTreeMap<_, _> = stored.into_iter().map(|it| (it.value.nqn.clone(), it.value)).collect();
        // A stopped subsystem keeps no volume open.
        wanted.values_mut().filter(|record| !record.running).for_each(|record| record.namespaces.clear());
        // Access is withdrawn first, because that cannot fail or wait.
        self.applied.retain(|nqn, old| {
            let is_kept = wanted.get(nqn).is_some_and(|new| new.serial == old.serial);
            if !is_kept {
                self.server.remove_subsystem(nqn);
            }
            is_kept
        });
        for (nqn, new) in &wanted {
            self.server.set_subsystem(nqn, &new.serial, &access_of(new));
            // Until the secrets are read, hosts are told to try again.
            if self.applied.get(nqn).is_none_or(|old| old.has_secret != new.has_secret) {
                self.server.set_secrets(nqn, new.has_secret.then(BTreeMap::new));
            }
            if !new.running {
                self.server.set_online(nqn, false);
            }
            let empty = || SubsystemRecord { namespaces: Vec::new(), ..new.clone() };
            let old = self.applied.entry(nqn.clone()).or_insert_with(empty);
            old.has_secret = new.has_secret;
            for removed in old.namespaces.extract_if(.., |namespace| !new.namespaces.contains(namespace)) {
                self.server.detach(nqn, removed.id);
            }
        }
        self.apply_secrets(&wanted).await?;
        for new in wanted.values().filter(|record| record.running) {
            self.open_namespaces(new).await?;
            // Only now: a reconnecting host removes the block device of a namespace that it does not find.
            self.server.set_online(&new.nqn, true);
        }
        Ok(())
    }

    async fn apply_secrets(&self, wanted: &BTreeMap<String, SubsystemRecord>) -> Result<(), Error> {
        let mut all = all_secrets(&self.store).await?;
        for record in wanted.values().filter(|record| record.has_secret) {
            self.server.set_secrets(&record.nqn, Some(all.remove(&record.name).unwrap_or_default()));
        }
        Ok(())
    }

    async fn open_namespaces(&mut self, new: &SubsystemRecord) -> Result<(), Error> {
        let opened = &mut self.applied.get_mut(&new.nqn).expect("every subsystem was entered").namespaces;
        for namespace in &new.namespaces {
            if opened.contains(namespace) {
                continue;
            }
            let id = namespace.id;
            let block_size = namespace.block_size;
            let read_only = namespace.read_only;
            match self.gateway.open(VolumeId(namespace.volume), read_only).await {
                Ok(unit) => self.server.attach(&new.nqn, NamespaceSettings { id, block_size, read_only }, unit),
                Err(error) if is_not_found(&error) => {
                    tracing::warn!("namespace {id} of NVMe subsystem {} is not served: {error}", new.name);
                }
                Err(error) => return Err(error),
            }
            opened.push(*namespace);
        }
        Ok(())
    }
}
