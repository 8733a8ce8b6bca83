//! The transaction of the command being applied. Every change of a record goes through [`Tx::put`] or [`Tx::delete`].

use crate::command::{MetaEffect, Recipient};
use crate::directory_quotas::{self, DirectoryQuotas};
use crate::directory_snapshots::{self, DirectorySnapshots};
use crate::layers::files;
use crate::state::{decode_record, errno, posix};
use crate::storage::keys;
use crate::storage::kv::Kv;
use crate::storage::record::{Globals, Inode};
use crate::storage::schema::Record;
use cairn_stdx::checksum::crc64;
use cairn_types::{ClientId, CsId, InodeId, VolumeId};
use cairn_wire::mds::services::Change;
use cairn_wire::mds::{MdsError, Push};
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;

/// The store and the counters, with the changes and effects of the command being applied. Writes take effect at once.
/// There is no rollback, so a call validates before it changes anything.
#[derive(Debug)]
pub(crate) struct Tx {
    kv: Box<dyn Kv>,
    pub globals: Globals,
    /// Here because each write of an entry or an inode is noted in its journal.
    pub quotas: DirectoryQuotas,
    /// Here because such a write may first save the row.
    pub snapshots: DirectorySnapshots,
    /// A copy of their row. None until the cluster gets its first project.
    pub pass_rules: Option<cairn_wire::pass::PassRules>,
    /// Somebody waits for the answer to the command being applied.
    pub is_answering: bool,
    effects: Vec<MetaEffect>,
    /// What the last command changed.
    pub changes: BTreeSet<Change>,
    map_pushes: BTreeSet<(ClientId, VolumeId)>,
    order_pushes: BTreeSet<CsId>,
    /// Changes made by the command being applied: a refused call makes none.
    writes: u64,
    scratch: Vec<u8>,
    /// A sweep was started by the command being applied; small ones are done at once.
    pub swept: bool,
}

impl Tx {
    pub(crate) fn new(kv: Box<dyn Kv>) -> Self {
        Self {
            kv,
            globals: Globals::default(),
            quotas: DirectoryQuotas::default(),
            snapshots: DirectorySnapshots::default(),
            pass_rules: None,
            is_answering: true,
            effects: Vec::new(),
            changes: BTreeSet::new(),
            map_pushes: BTreeSet::new(),
            order_pushes: BTreeSet::new(),
            writes: 0,
            scratch: Vec::new(),
            swept: false,
        }
    }

    pub(crate) fn kv(&self) -> &dyn Kv {
        &*self.kv
    }

    /// Bypasses the digest and the notes. It is for the copies of resident records, and for a recovery.
    pub(crate) fn kv_mut(&mut self) -> &mut dyn Kv {
        &mut *self.kv
    }

    pub(crate) fn into_kv(self) -> Box<dyn Kv> {
        self.kv
    }

    /// Begins the command at `index` of the log.
    pub(crate) fn begin_command(&mut self, index: u64) {
        assert!(index > self.globals.applied, "index {index} after {}", self.globals.applied);
        self.globals.applied = index;
        self.writes = 0;
        self.changes.clear();
    }

    /// Ends the command, and returns its effects.
    pub(crate) fn take_effects(&mut self) -> Vec<MetaEffect> {
        for (client, volume) in std::mem::take(&mut self.map_pushes) {
            self.push(Recipient::Session(client), Push::MapChanged { volume });
        }
        for cs in std::mem::take(&mut self.order_pushes) {
            self.push(Recipient::Cs(cs), Push::OrdersWaiting);
        }
        std::mem::take(&mut self.effects)
    }

    pub(crate) fn put(&mut self, key: &[u8], value: Vec<u8>) {
        directory_snapshots::note_row(self, key, Some(&value));
        directory_quotas::note_row(self, key, Some(&value));
        self.store(key, value);
    }

    /// Writes a new saved inode. It has no name, so no root and no quota needs to look at it.
    pub(crate) fn put_saved_inode(&mut self, inode: InodeId, record: &Inode) {
        let value = self.encode_record(record);
        self.store(&keys::inode(inode), value);
    }

    fn store(&mut self, key: &[u8], value: Vec<u8>) {
        self.writes += 1;
        self.globals.digest = mix(mix(self.globals.digest, crc64(key)), crc64(&value));
        self.note_row(key);
        self.kv.put(key, value);
    }

    pub(crate) fn put_record<T: Record>(&mut self, key: &[u8], record: &T) {
        let value = self.encode_record(record);
        self.put(key, value);
    }

    pub(crate) fn delete(&mut self, key: &[u8]) {
        directory_snapshots::note_row(self, key, None);
        self.writes += 1;
        self.globals.digest = mix(self.globals.digest, crc64(key));
        self.note_row(key);
        directory_quotas::note_row(self, key, None);
        self.kv.delete(key);
        crate::projects::table::note_deletion(self, key);
    }

    /// Adds a change of a resident record to the digest.
    pub(crate) fn digest(&mut self, bytes: &[u8]) {
        self.globals.digest = mix(self.globals.digest, crc64(bytes));
    }

    /// Notes that a resident record changed.
    pub(crate) fn changed(&mut self) {
        self.writes += 1;
    }

    #[inline(never)]
    pub(crate) fn record<T: DeserializeOwned>(&self, key: &[u8]) -> Option<T> {
        self.kv.map_value(key, decode_record)
    }

    #[inline(never)]
    pub(crate) fn encode_record<T: Record>(&mut self, record: &T) -> Vec<u8> {
        let mut scratch = std::mem::take(&mut self.scratch);
        scratch.clear();
        postcard::to_extend(record, &mut scratch).expect("every record can be encoded");
        self.finish_encoding(scratch)
    }

    /// Returns a copy without spare capacity, and keeps the buffer for the next record.
    #[inline(never)]
    fn finish_encoding(&mut self, scratch: Vec<u8>) -> Vec<u8> {
        let exact = scratch.as_slice().to_vec();
        self.scratch = scratch;
        exact
    }

    /// An inode that somebody can still reach: by a name, a handle, a lease or a snapshot. Others are being freed.
    pub(crate) fn inode(&self, inode: InodeId) -> Result<Inode, MdsError> {
        let record: Option<Inode> = self.record(&keys::inode(inode));
        let is_kept = |record: &Inode| {
            files::is_layered_file(self, inode, record) || directory_snapshots::has_borrowers(self, inode)
        };
        record.filter(|record| !record.is_gone() || is_kept(record)).ok_or(posix(errno::ENOENT))
    }

    pub(crate) fn put_inode(&mut self, inode: InodeId, record: &Inode) {
        self.note_inode(inode, record);
        self.put_record(&keys::inode(inode), record);
    }

    pub(crate) fn effect(&mut self, effect: MetaEffect) {
        self.effects.push(effect);
    }

    pub(crate) fn push(&mut self, to: Recipient, push: Push) {
        self.effects.push(MetaEffect::Push { to, push });
    }

    /// Tells the holders of a lease, all but `except`, that map entries changed.
    pub(crate) fn push_map_changed(&mut self, volume: VolumeId, inode: &Inode, except: Option<ClientId>) {
        for holder in inode.lease.holders().filter(|holder| Some(*holder) != except) {
            self.map_pushes.insert((holder, volume));
        }
    }

    /// Tells a chunk server that it has orders.
    pub(crate) fn push_orders(&mut self, cs: CsId) {
        self.order_pushes.insert(cs);
    }

    /// Adds an effect, unless the command has it already.
    pub(crate) fn effect_once(&mut self, effect: MetaEffect) {
        if !self.effects.contains(&effect) {
            self.effects.push(effect);
        }
    }

    /// Runs a step that is valid by itself, and does not count as a change. A call that is too large for one command
    /// does one such step, and is then refused so that the caller retries.
    pub(crate) fn uncounted<R>(&mut self, step: impl FnOnce(&mut Self) -> R) -> R {
        let writes = self.writes;
        let result = step(self);
        self.forget_writes_since(writes);
        result
    }

    /// How many changes the command has made so far.
    pub(crate) fn writes(&self) -> u64 {
        self.writes
    }

    /// What was done since [`Tx::writes`] returned `writes` does not count as a change.
    pub(crate) fn forget_writes_since(&mut self, writes: u64) {
        self.writes = writes;
    }
}

pub(crate) fn mix(hash: u64, word: u64) -> u64 {
    (hash.rotate_left(5) ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}
