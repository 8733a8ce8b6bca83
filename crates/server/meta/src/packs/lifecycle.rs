//! The life cycle of a pack: it gets a writer, waits for the next one, and is sealed, compacted or freed.

use super::describe::class_of;
use super::{Pack, change_sums, name, pack, pointer, put_pack, reply};
use crate::command::Answer;
use crate::config;
use crate::damage::losses;
use crate::handlers::PackHandler;
use crate::jobs;
use crate::layers::{self, lease};
use crate::projects::trees;
use crate::since;
use crate::storage::keys;
use crate::storage::record::{ChunkState, Inode, Policy};
use crate::storage::tiers::Tiers;
use crate::storage::versioned::DataRole;
use crate::stripes::own_family;
use crate::tx::Tx;
use crate::volume::chunks;
use cairn_stdx::{limit, planted};
use cairn_types::{ClientId, InodeId, Redundancy, Timestamp, VolumeId};
use cairn_wire::mds::jobs::JobKind;
use cairn_wire::mds::small_files::{PACK_BIT, SmallFileReply, StorageClass, TreeId, packed_size_max, record_size_max};
use cairn_wire::mds::stripes::{Encoding, SealEffort};
use cairn_wire::mds::{InodeKind, LeaseMode, MdsError, SessionKind};

/// A pack is compacted when at least this percentage of it is garbage.
const GARBAGE_PERCENT: u64 = 15;
/// Packs with space that are examined for a new writer.
const SPARES_MAX: usize = 16;

/// Less garbage than this is not worth a job, in bytes.
fn garbage_size_min() -> u64 {
    limit!(32 << 10, 1)
}

/// The size of a pack, in bytes. It fits into one chunk.
fn pack_size() -> u64 {
    limit!(32 << 20, 256 << 10)
}

/// The inode of an empty pack.
pub(crate) fn new_inode(class: StorageClass, now: Timestamp) -> Inode {
    let StorageClass { replicas, minimum, domain, tier, .. } = class;
    let policy = Policy { replicas, minimum, domain, tiers: Tiers::only(tier), ..Policy::default() };
    let mut inode = Inode::new(InodeKind::File, 0, 0, 0, policy, now);
    inode.size = pack_size();
    inode
}

pub(super) fn spare_key(id: VolumeId, pack: &Pack) -> [u8; 17] {
    keys::two(keys::SPARE_PACK, pack.class.key(), id.0)
}

impl PackHandler<'_> {
    pub(super) fn take(&mut self, client: ClientId, class: StorageClass, tree: Option<TreeId>) -> Answer {
        let may_compress = self.tx.level() >= since::COMPRESSION;
        let is_encoding =
            |encoding: Encoding| encoding.is_of_layers() && (may_compress || !encoding.compression.is_on());
        if Redundancy::new(class.replicas, class.minimum).is_err() || !class.encoding.is_none_or(is_encoding) {
            return Err(MdsError::Invalid(format!("there is no such class: {class:?}")));
        }
        if self.sessions.get(&client).is_none_or(|session| session.kind != SessionKind::Client) {
            return Err(MdsError::Refused("only client sessions hold leases".into()));
        }
        // New files must not wait for a chunk that is in trouble.
        let is_healthy = |id: &VolumeId| {
            chunks::chunk(self.tx, *id, 0).is_some_and(|chunk| chunk.state == ChunkState::Healthy)
                && layers::data_inode(self.tx, &self.sessions, *id).lease.is_free()
                && lease::refuse_if_layered(self.tx, *id).is_ok()
        };
        let after = tree.map_or(0, |tree| tree.pack(0).0 - 1);
        let spares = self.tx.index_of(keys::SPARE_PACK, class.key(), after, SPARES_MAX).into_iter().map(VolumeId);
        let spare =
            spares.filter(|id| TreeId::of_pack(*id) == tree || planted!("pack_of_any_project")).find(is_healthy);
        let (id, mut row, mut inode) = match spare {
            Some(id) => {
                let row = pack(self.tx, id).expect("the index names packs that exist");
                self.tx.delete(&spare_key(id, &row));
                (id, row, layers::data_inode(self.tx, &self.sessions, id))
            }
            None => {
                self.tx.globals.inodes += 1;
                change_sums(self.tx, |sums| sums.packs += 1);
                let row =
                    Pack { class, end: 0, live_size: 0, writer: None, is_mixed: false, is_unindexed: false, job: None };
                (self.new_id(tree), row, new_inode(class, self.tx.globals.wall_ns))
            }
        };
        row.writer = Some(client);
        let epoch = self.leases().lease_grant(client, id, &mut inode, LeaseMode::Exclusive).epoch;
        self.tx.put_inode(InodeId(id.0), &inode);
        put_pack(self.tx, id, &row);
        reply(SmallFileReply::Pack { pack: id, epoch, end: row.end, size: inode.size })
    }

    fn new_id(&mut self, tree: Option<TreeId>) -> VolumeId {
        loop {
            let number = self.layers().fresh_id();
            let Some(id) = tree.map(|tree| tree.pack(number)) else { return VolumeId(PACK_BIT | number) };
            // The id has only the low bits of the number.
            if !self.tx.kv().contains(&keys::inode(InodeId(id.0))) {
                return id;
            }
        }
    }

    /// Schedules the move of a packed file whose project or storage class differs from that of its pack.
    pub(crate) fn follow_class(&mut self, file: InodeId) {
        let Some(id) = pointer(self.tx, file).map(|pointer| pointer.pack) else { return };
        let mut row = pack(self.tx, id).expect("P3: a pointer leads into a pack");
        // A clone from across the border of a project shares the record of its source at first.
        let is_foreign = trees::of_inode(self.tx, file) != trees::of_pack(self.tx, id);
        let Some(class) = class_of(self.tx, file).filter(|class| *class != row.class || is_foreign) else { return };
        let was_mixed = std::mem::replace(&mut row.is_mixed, true);
        if self.tx.level() >= since::OPEN_PACKS {
            self.add_replicas(id, class);
            if row.writer.is_some()
                && !row.job.is_some_and(|job| jobs::is_unfinished(self.tx, &self.sessions, job))
                && !config::on_hold(self.tx)
            {
                row.job = Some(self.jobs().queue_job(JobKind::Compact { pack: id }, name(id), own_family(id)));
                put_pack(self.tx, id, &row);
            }
        }
        if !was_mixed {
            put_pack(self.tx, id, &row);
            self.reconsider(id);
        }
    }

    /// Until it is compacted, a pack has the replicas of its most demanding file. Repair makes them, and `stat` knows.
    fn add_replicas(&mut self, id: VolumeId, class: StorageClass) {
        let policy = layers::data_inode(self.tx, &self.sessions, id).policy;
        if class.replicas > policy.replicas
            && layers::extras(self.tx, id).encoding.is_none()
            && lease::refuse_if_layered(self.tx, id).is_ok()
        {
            self.volumes().set_data_policy(id, Policy { replicas: class.replicas, ..policy });
        }
    }

    pub(crate) fn retry_compaction(&mut self, id: VolumeId) -> Option<u64> {
        self.reconsider(id);
        pack(self.tx, id)?.job.filter(|job| jobs::is_unfinished(self.tx, &self.sessions, *job))
    }

    /// Decides what comes next for a pack whose lease or live size has changed.
    pub(crate) fn reconsider(&mut self, id: VolumeId) {
        let Some(old) = pack(self.tx, id) else { return };
        let mut row = old.clone();
        let mut inode = layers::data_inode(self.tx, &self.sessions, id);
        row.writer.take_if(|writer| inode.lease.exclusive != Some(*writer));
        if row.writer.is_some() || row.is_unindexed {
            return;
        }
        let spare = spare_key(id, &row);
        let was_spare = self.tx.kv().contains(&spare);
        if row.live_size == 0 {
            self.tx.delete(&spare);
            self.tx.delete(&keys::one(keys::PACK, id.0));
            change_sums(self.tx, |sums| sums.packs -= 1);
            inode.nlink = 0;
            self.tx.put_inode(InodeId(id.0), &inode);
            return self.namespace().free_if_orphan(InodeId(id.0), inode);
        }
        let garbage = row.end.saturating_sub(row.live_size);
        let is_damaged = || {
            chunks::chunk(self.tx, id, 0)
                .is_some_and(|chunk| losses::of(self.tx, &self.upkeep, (id, 0), chunk.id).is_some())
        };
        let must_go = row.is_mixed || (garbage > 0 && self.upkeep.damage.has_losses() && is_damaged());
        let is_wasteful = must_go || (garbage >= garbage_size_min() && garbage * 100 >= row.end * GARBAGE_PERCENT);
        // A pack that waits for its next writer is not compressed, so one of such a class is closed early.
        let is_full = row.end + record_size_max(packed_size_max(self.tx.level())) > inode.size
            || (row.class.is_compressed() && row.end >= inode.size / 8);
        let has_job = row.job.is_some_and(|job| jobs::is_unfinished(self.tx, &self.sessions, job));
        if is_wasteful && !has_job && !config::on_hold(self.tx) {
            row.job = Some(self.jobs().queue_job(JobKind::Compact { pack: id }, name(id), own_family(id)));
        } else if is_full && !is_wasteful && layers::extras(self.tx, id).encoding != row.class.encoding {
            self.layers().change_extras(id, |extras| extras.encoding = row.class.encoding);
            self.stripes().queue_seal(id, SealEffort::Head, true);
        }
        let is_plain = layers::extras(self.tx, id).encoding.is_none() && lease::refuse_if_layered(self.tx, id).is_ok();
        match (was_spare, !is_wasteful && !is_full && !has_job && is_plain && inode.lease.is_free()) {
            (false, true) => self.tx.put(&spare, Vec::new()),
            (true, false) => self.tx.delete(&spare),
            _ => {}
        }
        if row != old {
            put_pack(self.tx, id, &row);
        }
    }
}

/// The pack from which a file is moving into this volume. That takes little space, and must work in a full cluster.
pub(crate) fn source_of(tx: &Tx, volume: VolumeId) -> Option<VolumeId> {
    let file = match layers::role(tx, volume) {
        Some(DataRole::Layer(layer)) => layers::layer(tx, layer).ok()?.volume,
        _ => volume,
    };
    Some(pointer(tx, InodeId(file.0))?.pack).filter(|_| tx.level() >= since::OPEN_PACKS)
}
