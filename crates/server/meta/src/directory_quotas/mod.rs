//! Quotas of directories. Design: `docs/design/quotas.md`. The quota of the whole cluster is in [`crate::quota`].
//!
//! Each quota is a set of inodes of its own, so nested quotas know nothing of each other.
//!
//! Invariants:
//! - Q1: the usage of a quota is the sum of the charges that have a share in it.
//! - Q2: a share counts the names of its inode that are below the quota and that the first count has passed.
//! - Q3: a directory never crosses the border of a quota.
//! - Q4: without quotas, nothing here writes or pushes anything.

mod admission;
mod check;
mod count;
mod ledger;

pub(crate) use admission::{admit, allows_deferral, note_deferred_create};
pub(crate) use check::check;
pub(crate) use count::{has_work, run};
pub(crate) use ledger::{Charge, add_unnamed, clamp_allocated, note_row, settle};

use crate::command::{Answer, Recipient};
use crate::state::Meta;
use crate::storage::keys;
use crate::storage::kv::Kv;
use crate::storage::versioned::{DataRole, decode_row};
use cairn_types::{ClientId, InodeId, Level, VolumeId};
use cairn_wire::mds::quotas::{
    Covering, QUOTA_PAGE_MAX, QUOTA_PATH_MAX, QUOTAS_MAX, QuotaAmount, QuotaInfo, QuotaNews, QuotaReply, QuotaRequest,
};
use cairn_wire::mds::{InodeKind, MdsError, MdsReply, Push};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Names one quota. A directory that gets a quota again gets another, so old shares do not count for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct QuotaId {
    pub directory: InodeId,
    /// The log index of the command that made it.
    pub generation: u64,
}

/// The record of a quota.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Quota {
    pub generation: u64,
    pub limit: QuotaAmount,
    pub used: QuotaAmount,
    /// The path under which it was last set.
    pub path: Vec<u8>,
}

impl Quota {
    fn bytes_left(&self) -> Option<u64> {
        (self.limit.bytes > 0).then(|| self.limit.bytes.saturating_sub(self.used.bytes))
    }

    fn files_left(&self) -> Option<u64> {
        (self.limit.files > 0).then(|| self.limit.files.saturating_sub(self.used.files))
    }

    fn is_used_up(&self) -> bool {
        self.bytes_left() == Some(0) || self.files_left() == Some(0)
    }
}

/// Which directories have quotas, and what the present command has yet to account for.
#[derive(Debug, Default)]
pub(crate) struct DirectoryQuotas {
    generations: BTreeMap<InodeId, u64>,
    journal: ledger::Journal,
    /// Files whose holders are told their ceiling when the command ends.
    writers: BTreeSet<(ClientId, VolumeId)>,
    overruns: BTreeSet<ClientId>,
}

impl DirectoryQuotas {
    pub fn load(kv: &impl Kv) -> Self {
        let rows = kv.scan(&[keys::QUOTA], &[keys::QUOTA + 1], usize::MAX);
        let generation =
            |(key, value): &(Vec<u8>, Vec<u8>)| (InodeId(keys::number(key, 1)), decode_row::<Quota>(value).generation);
        Self { generations: rows.iter().map(generation).collect(), ..Self::default() }
    }

    pub fn is_empty(&self) -> bool {
        self.generations.is_empty()
    }

    /// `client` is about to write to a file or to its head, or has reported writes.
    pub fn note_writer(&mut self, client: ClientId, volume: VolumeId) {
        if !self.is_empty() {
            self.writers.insert((client, volume));
        }
    }

    fn of(&self, directory: InodeId) -> Option<QuotaId> {
        self.generations.get(&directory).map(|generation| QuotaId { directory, generation: *generation })
    }

    fn is_live(&self, id: QuotaId) -> bool {
        self.of(id.directory) == Some(id)
    }
}

impl<K: Kv> Meta<K> {
    /// True when a directory has a quota.
    pub fn has_directory_quotas(&self) -> bool {
        !self.quotas.is_empty()
    }
}

fn key(directory: InodeId) -> [u8; 9] {
    keys::one(keys::QUOTA, directory.0)
}

fn quota<K: Kv>(meta: &Meta<K>, id: QuotaId) -> Quota {
    meta.row(&key(id.directory)).expect("a live quota has a record")
}

/// The quotas that count an inode, and that of a directory itself.
fn counting<K: Kv>(meta: &Meta<K>, inode: InodeId) -> Vec<QuotaId> {
    ledger::charge(meta, inode).shares.into_keys().chain(meta.quotas.of(inode)).collect()
}

/// A directory and its ancestors, from it upward.
fn ancestry<K: Kv>(meta: &Meta<K>, directory: InodeId) -> impl Iterator<Item = InodeId> {
    let parent = |at: &InodeId| meta.named_directory(*at).ok().map(|it| it.parent).filter(|parent| parent != at);
    std::iter::successors(Some(directory), parent)
}

/// The quotas at and above a directory, innermost first, whether or not their first count has reached it.
fn enclosing<K: Kv>(meta: &Meta<K>, directory: InodeId) -> Vec<QuotaId> {
    ancestry(meta, directory).filter_map(|at| meta.quotas.of(at)).collect()
}

fn allocated_max<K: Kv>(meta: &Meta<K>, file: InodeId) -> Option<u64> {
    let charge = ledger::charge(meta, file);
    let left = charge.shares.keys().filter_map(|id| quota(meta, *id).bytes_left()).min()?;
    Some(charge.bytes.saturating_add(left))
}

/// Accounts for the command that ends, and tells writers what they may add.
pub(crate) fn end_command<K: Kv>(meta: &mut Meta<K>) {
    settle(meta);
    for (client, volume) in std::mem::take(&mut meta.quotas.writers) {
        let owner = match meta.role(volume) {
            Some(DataRole::Layer(layer)) => meta.layer(layer).map_or(volume, |layer| layer.volume),
            _ => volume,
        };
        let file = InodeId(owner.0);
        if let Some(allocated_max) = allocated_max(meta, file) {
            meta.push(Recipient::Session(client), Push::Quota(QuotaNews::Ceiling { file, allocated_max }));
        }
    }
    for client in std::mem::take(&mut meta.quotas.overruns) {
        meta.push(Recipient::Session(client), Push::Quota(QuotaNews::Overrun));
    }
}

fn info<K: Kv>(meta: &Meta<K>, id: QuotaId) -> QuotaInfo {
    let Quota { limit, used, path, .. } = quota(meta, id);
    let is_current = matches!(meta.resolve(&path), Ok(MdsReply::Attr(attr)) if attr.inode == id.directory);
    let is_counting = count::is_counting(meta, id);
    QuotaInfo { directory: id.directory, path: is_current.then_some(path), limit, used, is_counting }
}

fn covering<K: Kv>(meta: &Meta<K>, inode: InodeId) -> Answer {
    let ids = if meta.inode(inode)?.kind == InodeKind::Directory {
        enclosing(meta, inode)
    } else {
        let mut ids = counting(meta, inode);
        ids.sort_by_cached_key(|id| std::cmp::Reverse(ancestry(meta, id.directory).count()));
        ids
    };
    let quotas = ids.into_iter().take(QUOTA_PAGE_MAX).map(|id| info(meta, id)).collect();
    Ok(MdsReply::Quota(QuotaReply::Covering(Covering { quotas, allocated_max: allocated_max(meta, inode) })))
}

pub(crate) fn query<K: Kv>(meta: &Meta<K>, request: &QuotaRequest) -> Answer {
    match *request {
        QuotaRequest::Get { inode } => covering(meta, inode),
        QuotaRequest::List { after } => {
            let ids = meta.quotas.generations.range(InodeId(after.0.saturating_add(1))..).take(QUOTA_PAGE_MAX);
            let page = ids.map(|(&directory, &generation)| info(meta, QuotaId { directory, generation }));
            Ok(MdsReply::Quota(QuotaReply::List(page.collect())))
        }
        QuotaRequest::Set { .. } => Err(MdsError::Invalid(format!("not a query: {request:?}"))),
    }
}

pub(crate) fn call<K: Kv>(meta: &mut Meta<K>, request: QuotaRequest) -> Answer {
    let QuotaRequest::Set { directory, path, bytes, files } = request else { return query(meta, &request) };
    meta.named_directory(directory)?;
    if path.len() > QUOTA_PATH_MAX {
        return Err(MdsError::Invalid(format!("a path has at most {QUOTA_PATH_MAX} bytes")));
    }
    let old = meta.quotas.of(directory).map(|id| quota(meta, id));
    let before = old.as_ref().map(|old| old.limit).unwrap_or_default();
    let limit = QuotaAmount { bytes: bytes.unwrap_or(before.bytes), files: files.unwrap_or(before.files) };
    if meta.level() >= Level::OPEN_PACKS && limit.bytes > 0 {
        // Mounts then ask before their next append to a file that is open already.
        for client in meta.sessions.keys().copied().collect::<Vec<_>>() {
            meta.push(Recipient::Session(client), Push::Quota(QuotaNews::InUse));
        }
    }
    match old {
        _ if limit == QuotaAmount::default() => remove(meta, directory),
        Some(old) => meta.put_row(&key(directory), &Quota { limit, path, ..old }),
        None if meta.quotas.generations.len() >= QUOTAS_MAX => {
            return Err(MdsError::Refused(format!("a cluster has at most {QUOTAS_MAX} quotas")));
        }
        None => {
            let generation = meta.globals.applied;
            meta.put_row(&key(directory), &Quota { generation, limit, used: QuotaAmount::default(), path });
            meta.quotas.generations.insert(directory, generation);
            count::begin(meta, QuotaId { directory, generation });
        }
    }
    covering(meta, directory)
}

/// Removes the quota of a directory, if it has one. Its shares are void at once, and are cleared away later.
fn remove<K: Kv>(meta: &mut Meta<K>, directory: InodeId) {
    let Some(id) = meta.quotas.of(directory) else { return };
    if quota(meta, id).used.files > 0 {
        count::begin_sweep(meta);
    }
    meta.delete(&key(directory));
    meta.quotas.generations.remove(&directory);
}
