//! At which revision of the topology each chunk server changed last, so that clients can fetch only the changes.
//!
//! This is not replicated. After a restart, all servers count as changed.

use crate::redundancy::probation::Probation;
use crate::storage::record::Server;
use cairn_types::{CsId, HostId};
use cairn_wire::mds::{CsFlags, CsState};
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// What clients keep of a server.
type Entry = (SocketAddr, HostId, u8, CsState, CsFlags);

#[derive(Debug, Default)]
pub(crate) struct TopologyChanges {
    revision: u64,
    servers: BTreeMap<CsId, (Entry, u64)>,
}

impl TopologyChanges {
    /// Records which servers have changed. It runs after every command.
    pub fn note(&mut self, revision: u64, servers: &BTreeMap<CsId, Server>, probation: &Probation) {
        if std::mem::replace(&mut self.revision, revision) == revision && self.servers.len() == servers.len() {
            return;
        }
        for (cs, server) in servers {
            let entry = (server.addr, server.location.host, server.tier, server.state(), probation.flags(*cs));
            let known = self.servers.entry(*cs).or_insert((entry, revision));
            if known.0 != entry {
                *known = (entry, revision);
            }
        }
    }

    /// The servers that may have changed after a revision. A revision from the future predates a recovery, and gets
    /// all.
    pub fn since(&self, revision: u64) -> impl Iterator<Item = CsId> {
        let is_foreign = revision == 0 || revision > self.revision;
        self.servers.iter().filter(move |(_, (_, changed))| is_foreign || *changed > revision).map(|(cs, _)| *cs)
    }
}
