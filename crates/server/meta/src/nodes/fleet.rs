//! The chunk servers as they are kept in memory, with what placement derives from them.

use crate::command::{MetaEffect, Recipient};
use crate::redundancy::colocation::Colocation;
use crate::redundancy::placement::{Domains, Slot};
use crate::redundancy::probation::Probation;
use crate::redundancy::reach::Reach;
use crate::storage::record::Server;
use crate::tx::Tx;
use cairn_types::CsId;
use cairn_wire::mds::Push;
use cairn_wire::mds::services::Change;
use std::cell::OnceCell;
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(crate) struct Fleet {
    pub servers: BTreeMap<CsId, Server>,
    /// The disk numbers of the chunk servers whose disks were replaced.
    pub disks: BTreeMap<CsId, u32>,
    /// The failure domains of the servers, in the order of `servers`. A change of the topology clears this cache.
    pub domains: OnceCell<Vec<Domains>>,
    /// What placement sees of the servers; rebuilt from `servers` when one of them changed.
    pub slots: OnceCell<Vec<Slot>>,
    pub probation: Probation,
    pub reach: Reach,
    pub colocation: Colocation,
}

impl Fleet {
    /// True for a server that gets new replicas only when a chunk urgently needs them.
    pub fn is_avoided(&self, cs: CsId) -> bool {
        self.probation.has(cs) || self.reach.has(cs)
    }

    /// The servers for which [`Self::is_avoided`] is true.
    pub fn avoided(&self) -> impl Iterator<Item = CsId> + '_ {
        self.probation.servers().chain(self.reach.servers())
    }
}

/// Raises the topology revision, and notifies all clients and servers.
pub(crate) fn topology_changed(tx: &mut Tx, fleet: &mut Fleet) {
    fleet.domains.take();
    fleet.slots.take();
    tx.globals.topology_revision += 1;
    tx.note(Change::Servers);
    tx.effect_once(MetaEffect::Push { to: Recipient::Everyone, push: Push::TopologyChanged });
}
