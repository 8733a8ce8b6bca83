//! Readmits a store that has lost flushed writes. Its replicas stay current only where no other current replica exists.

use crate::command::Answer;
use crate::handlers::DamageHandler;
use crate::monitor::health_events;
use crate::nodes::{lineage, servers};
use crate::storage::keys;
use crate::stripes;
use crate::volume::chunks;
use cairn_stdx::limit;
use cairn_types::{CsId, VolumeId};
use cairn_wire::mds::damage::{DamageReply, Place};
use cairn_wire::mds::{MdsError, MdsReply, Severity};

impl DamageHandler<'_> {
    /// Salvages one page of the replicas on `cs`, starting at the chunk `from`.
    pub(super) fn salvage(&mut self, cs: CsId, from: Place) -> Answer {
        if servers::known_server(self.fleet, cs)?.state().serves() {
            return Err(MdsError::Unavailable(format!("{cs} still counts as running")));
        }
        lineage::forget_starts(self.tx, cs);
        crate::redundancy::unwritten::note_salvaged(self.tx, cs);
        let page = limit!(1024, 2);
        let end = keys::after(&keys::server(keys::REPLICA, cs));
        let rows = self.tx.kv().scan(&keys::replica(cs, from.0, from.1), &end, page);
        let places: Vec<Place> =
            rows.iter().map(|(key, _)| (VolumeId(keys::number(key, 5)), keys::number(key, 13))).collect();
        let mut outdated = 0;
        let mut alone = Vec::new();
        for &(volume, index) in &places {
            let old = chunks::chunk(self.tx, volume, index).expect("the index by server names chunks that exist");
            let is_member =
                |other: CsId| other != cs && self.fleet.servers.get(&other).is_some_and(|server| !server.dropped);
            if old.currents().any(is_member) || !old.currents().any(|own| own == cs) {
                let mut new = old.clone();
                new.bump_version();
                new.remove_from_set(cs, false);
                self.chunks().change_chunk(volume, index, &old, &mut new);
                outdated += 1;
            } else if stripes::health::group_of(self.tx, volume, &old).is_none() && alone.last() != Some(&volume) {
                // A shard is written once, and a reader notices what it lacks.
                alone.push(volume);
            }
        }
        let alone: Vec<String> =
            alone.into_iter().map(|volume| health_events::describe_volume(self.tx, volume)).collect();
        if let Some(first) = alone.first() {
            let more = if alone.len() > 1 { format!(" and {} more", alone.len() - 1) } else { String::new() };
            let text =
                format!("{cs} is salvaged, and has the only replicas of {first}{more}: the last writes may be lost");
            self.tx.event(Severity::Error, "MDS-5015", text);
        }
        let next = places.get(page - 1).map(|(volume, index)| (*volume, index + 1));
        Ok(MdsReply::Damage(DamageReply::Salvaged { outdated, alone, next }))
    }

    /// Lets a salvaged server register again.
    pub(super) fn readmit(&mut self, cs: CsId) -> Answer {
        if servers::known_server(self.fleet, cs)?.state().serves() {
            return Err(MdsError::Refused(format!("{cs} is running")));
        }
        self.tx.delete(&keys::server(keys::LINEAGE, cs));
        Ok(MdsReply::Done)
    }
}
