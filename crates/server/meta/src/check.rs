//! The consistency check for tests and the simulator. It recomputes every counter and index from the records.

use crate::directory_snapshots;
use crate::layers::{self, files};
use crate::monitor::health_events;
use crate::nodes::fleet::Fleet;
use crate::nodes::sessions::Sessions;
use crate::redundancy::repair;
use crate::redundancy::upkeep::Upkeep;
use crate::state::{Meta, decode_record};
use crate::storage::keys;
use crate::storage::record::{Chunk, Dentry, Inode, Order, OrderKindRecord, SessionState};
use crate::stripes;
use crate::tx::Tx;
use crate::volume::chunks;
use cairn_types::{ChunkId, ClientId, CsId, InodeId, VolumeId};
use cairn_wire::mds::{ChunkCounts, InodeKind, ReplicaRole};
use std::collections::{BTreeMap, BTreeSet};

impl Meta {
    /// Counts everything again and compares. Reads the whole state.
    ///
    /// # Panics
    /// When a sum, an index or a link count is not what the records say, or a refused call has changed something.
    pub fn check(&self) {
        assert!(!health_events::has_partial_calls(&self.tx), "a refused call changed the state: see event MDS-1060");
        let mut inodes: BTreeMap<InodeId, Inode> = BTreeMap::new();
        for (key, value) in table(&self.tx, keys::INODE) {
            inodes.insert(InodeId(keys::number(&key, 1)), decode_record(&value));
        }
        check_tree(&self.tx, &inodes);
        check_leases(&self.tx, &self.sessions, &inodes);
        check_chunks(&self.tx, &self.fleet, &self.upkeep, &inodes);
        layers::check::check_layers(&self.tx, &inodes);
        crate::jobs::index::check(&self.tx, &self.sessions);
        stripes::check::check_stripes(&self.tx, &self.fleet, &self.upkeep);
        crate::packs::check(&self.tx, &inodes);
        crate::redundancy::colocation::check(&self.tx, &self.fleet);
        crate::directory_quotas::check(&self.tx);
        directory_snapshots::check(&self.tx);
    }
}

pub(crate) fn table(tx: &Tx, table: u8) -> Vec<(Vec<u8>, Vec<u8>)> {
    tx.kv().scan_table(table, usize::MAX)
}

fn check_tree(tx: &Tx, inodes: &BTreeMap<InodeId, Inode>) {
    let mut names: BTreeMap<InodeId, u32> = BTreeMap::from([(InodeId::ROOT, 1)]);
    let mut entries: BTreeMap<InodeId, (u64, u32)> = BTreeMap::new();
    for (key, value) in table(tx, keys::DENTRY) {
        let parent = InodeId(keys::number(&key, 1));
        let entry = decode_record::<Dentry>(&value);
        let inode = inodes.get(&entry.inode).expect("an entry leads to an inode");
        assert_eq!(inode.kind, entry.kind, "{} has two kinds", entry.inode);
        *names.entry(entry.inode).or_default() += 1;
        let (all, directories) = entries.entry(parent).or_default();
        *all += 1;
        if entry.kind == InodeKind::Directory {
            assert_eq!(inode.parent, parent, "parent of {}", entry.inode);
            *directories += 1;
        }
    }
    let mut in_tree = 0;
    let mut volumes = 0;
    for (id, inode) in inodes {
        let garbage = tx.kv().contains(&keys::one(keys::GARBAGE, id.0));
        match inode.kind {
            InodeKind::Volume => volumes += u64::from(!garbage && !inode.is_hidden()),
            _ => in_tree += u64::from(!garbage),
        }
        let found = names.get(id).copied().unwrap_or(0);
        let (all, directories) = entries.get(id).copied().unwrap_or_default();
        match inode.kind {
            _ if directory_snapshots::original_of(tx, *id).is_some() => {
                assert_eq!((found, all), (0, 0), "{id} is saved")
            }
            InodeKind::Directory => {
                assert_eq!(inode.size, all, "entries of {id}");
                let expected = if found == 0 { 0 } else { 2 + directories };
                assert_eq!(inode.nlink, expected, "links of directory {id}");
            }
            InodeKind::Volume => {}
            _ if cairn_wire::mds::small_files::is_pack(VolumeId::of_inode(*id)) => {}
            _ => assert_eq!(inode.nlink, found, "links of {id}"),
        }
        assert!(inode.kind == InodeKind::Directory || all == 0, "{id} is no directory and has entries");
        let is_kept = files::is_layered_file(tx, *id, inode) || directory_snapshots::has_borrowers(tx, *id);
        let freeable = inode.is_gone() && !is_kept;
        assert!(!freeable || garbage, "{id} is gone and not being freed");
    }
    assert_eq!(in_tree, tx.globals.inodes, "I8: inodes");
    assert_eq!(volumes, tx.globals.volumes, "I8: volumes");
    let named = table(tx, keys::NAME).len() as u64;
    let with_names = inodes
        .values()
        .filter(|inode| inode.kind == InodeKind::Volume && inode.nlink > 0 && !inode.is_hidden())
        .count();
    assert_eq!(named, with_names as u64, "names of volumes");
}

fn check_leases(tx: &Tx, sessions: &Sessions, inodes: &BTreeMap<InodeId, Inode>) {
    let mut held: BTreeSet<(ClientId, VolumeId)> = BTreeSet::new();
    for (key, _) in table(tx, keys::LEASE) {
        held.insert((ClientId(keys::number(&key, 1)), VolumeId(keys::number(&key, 9))));
    }
    let mut handles: BTreeMap<InodeId, u32> = BTreeMap::new();
    for (key, value) in table(tx, keys::HANDLE) {
        let inode = InodeId(keys::number(&key, 1));
        let client = keys::number(&key, 9);
        *handles.entry(inode).or_default() += decode_record::<u32>(&value);
        assert!(tx.kv().contains(&keys::two(keys::HANDLE_OF, client, inode.0)), "handle of {inode}");
    }
    let mut leases: BTreeMap<ClientId, u64> = BTreeMap::new();
    for (id, inode) in inodes {
        let lease = &inode.lease;
        assert!(lease.exclusive.is_none() || lease.shared.is_empty(), "I6: {id} is held exclusively and shared");
        assert_eq!(inode.handles, handles.remove(id).unwrap_or(0), "handles of {id}");
        for holder in lease.holders() {
            let client = sessions.get(&holder).expect("a holder is a session until it is cleared away");
            if !matches!(client.state, SessionState::Freeing) {
                assert!(held.contains(&(holder, VolumeId::of_inode(*id))), "{holder} does not know its lease of {id}");
                *leases.entry(holder).or_default() += 1;
            }
        }
    }
    assert!(handles.is_empty(), "handles of inodes that are not: {handles:?}");
    for (client, session) in sessions {
        if !matches!(session.state, SessionState::Freeing) {
            assert_eq!(session.leases, leases.get(client).copied().unwrap_or(0), "leases of {client}");
        }
    }
}

fn check_chunks(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, inodes: &BTreeMap<InodeId, Inode>) {
    let sweeping = !self::table(tx, keys::SWEEP).is_empty();
    let mut counts = ChunkCounts::default();
    let mut true_counts = ChunkCounts::default();
    let mut of_volume: BTreeMap<InodeId, u64> = BTreeMap::new();
    let mut replicas = BTreeSet::new();
    let mut copies = BTreeSet::new();
    let mut queue = BTreeSet::new();
    for (key, value) in self::table(tx, keys::CHUNK) {
        let volume = VolumeId(keys::number(&key, 1));
        let index = keys::number(&key, 9);
        let chunk: Chunk = decode_record(&value);
        if !sweeping {
            let (state, work) = repair::evaluate(tx, fleet, upkeep, &chunk);
            assert_eq!(state, chunk.state, "I8: state of {}: {chunk:?}", chunk.id);
            assert_eq!(work, chunk.queued.map(|(priority, _)| priority), "work for {}: {chunk:?}", chunk.id);
        }
        chunks::tally(&mut counts, &chunk, true);
        chunks::tally(
            &mut true_counts,
            &Chunk { state: repair::evaluate(tx, fleet, upkeep, &chunk).0, ..chunk.clone() },
            true,
        );
        *of_volume.entry(InodeId(volume.0)).or_default() += 1;
        replicas.extend(chunk.replicas.iter().map(|replica| keys::replica(replica.cs, volume, index).to_vec()));
        copies.extend(chunk.servers().map(|cs| keys::copy(cs, chunk.id).to_vec()));
        queue.extend(chunk.queued.map(|(priority, due)| keys::queue(priority, due, volume, index).to_vec()));
        for replica in &chunk.replicas {
            let order: Option<Order> = tx.record(&keys::order(replica.cs, chunk.id));
            let rebuild = order.is_some_and(|order| order.kind == OrderKindRecord::Rebuild);
            assert_eq!(rebuild, replica.role == ReplicaRole::Rebuilding, "order for {} on {}", chunk.id, replica.cs);
        }
    }
    let mut deleting = 0;
    let mut rebuilding = BTreeMap::<CsId, u32>::new();
    for (key, value) in self::table(tx, keys::ORDER) {
        let cs = CsId(u32::from_be_bytes(key[1..5].try_into().expect("four bytes")));
        match decode_record::<Order>(&value).kind {
            OrderKindRecord::Delete => deleting += 1,
            OrderKindRecord::Rebuild => *rebuilding.entry(cs).or_default() += 1,
            OrderKindRecord::Raise | OrderKindRecord::Check => {
                assert!(chunks::place(tx, cs, ChunkId(keys::number(&key, 5))).is_some(), "an order without a copy");
            }
        }
    }
    counts.deleting = deleting;
    if let (shown, true) = crate::monitor::census::counts(tx, fleet, upkeep) {
        assert_eq!(shown, ChunkCounts { deleting, pending: shown.pending, ..true_counts }, "I8: what stat shows");
    }
    assert_eq!(counts, tx.globals.counts, "I8: chunks by state");
    for (cs, server) in &fleet.servers {
        assert_eq!(server.rebuilding, rebuilding.get(cs).copied().unwrap_or(0), "rebuild orders of {cs}");
    }
    let keys_of = |table: u8| -> BTreeSet<Vec<u8>> { self::table(tx, table).into_iter().map(|(key, _)| key).collect() };
    assert_eq!(replicas, keys_of(keys::REPLICA), "replicas by server");
    assert_eq!(copies, keys_of(keys::COPY), "copies by server");
    assert_eq!(queue, keys_of(keys::QUEUE), "repair queue");
    for (id, inode) in inodes {
        assert_eq!(inode.chunks, of_volume.remove(id).unwrap_or(0), "chunks of {id}");
    }
    assert!(of_volume.is_empty(), "chunks of volumes that are not: {of_volume:?}");
}

#[cfg(test)]
mod tests {
    use crate::{MemKv, Meta};
    use cairn_wire::mds::MdsError;

    #[test]
    #[should_panic(expected = "a refused call changed the state")]
    fn a_refused_call_that_changed_something_does_not_pass() {
        let mut meta = Meta::open(MemKv::new());
        meta.check();
        crate::monitor::health_events::log_partial_call(&mut meta.tx, &MdsError::Unavailable("come again".into()));
        meta.check();
    }
}
