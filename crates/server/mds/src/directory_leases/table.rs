//! The table of directory leases, and the calls that wait for them or are in progress.

use super::access::Access;
use crate::calls::ReplyTo;
use cairn_meta::Answer;
use cairn_stdx::planted;
use cairn_types::{ClientId, Duration, InodeId, Instant};
use cairn_wire::mds::directory_snapshots::{DirectorySnapshotReply, Progress};
use cairn_wire::mds::small_files::{
    DIRECTORY_LEASE_TERM, Description, DirectoryLease, NAME_LINGER_TIME, SmallFileRequest,
};
use cairn_wire::mds::{Call, InodeKind, MdsReply, MdsRequest, Push};
use std::collections::{BTreeMap, BTreeSet};

/// Inodes that all leases together cover. Beyond it, clients get no lease and ask each time.
const COVERED_MAX: usize = 1 << 20;
/// How long the holder of a recalled lease may renew it, while it commits what it has deferred.
const RECALL_WAIT_MAX: Duration = Duration::from_secs(10);
/// How long after a recall the inode is left to the session that caused it.
const CONTENTION_TIME: Duration = Duration::from_secs(2);
/// How often waiting calls are examined.
const POLL_PERIOD: Duration = Duration::from_millis(20);

struct Lease {
    session: ClientId,
    inode: InodeId,
    is_exclusive: bool,
    /// It is shared only because a snapshot was waiting, and becomes exclusive at a renewal.
    is_held_back: bool,
    until: Instant,
    recalled_at: Option<Instant>,
    /// Its own inode, and the entries that its holder may cache.
    covered: Vec<InodeId>,
}

/// Why a lease was recalled recently.
struct Contention {
    until: Instant,
    /// The session that changed the inode. Without one it was read.
    writer: Option<ClientId>,
}

#[derive(Default)]
pub(crate) struct DirectoryLeases {
    leases: BTreeMap<u64, Lease>,
    /// Inodes, each with the id of a lease that covers it.
    covers: BTreeSet<(InodeId, u64)>,
    contended: BTreeMap<InodeId, Contention>,
    /// Until when the kernel of a session may use names of a directory whose lease it has given back.
    lingering: BTreeMap<(InodeId, ClientId), Instant>,
    /// For each inode that calls are about to change, the session of each that needs no recall.
    changing: BTreeMap<InodeId, Vec<Option<ClientId>>>,
    in_progress: BTreeMap<ReplyTo, Access>,
    parked: Vec<(ReplyTo, Call, Access)>,
    /// The end of the leases of the previous leader.
    inherited_until: Option<Instant>,
    /// Until then a snapshot waits for exclusive leases, and new ones could keep it waiting forever.
    shared_until: Instant,
    last_id: u64,
}

impl DirectoryLeases {
    /// The table of a leader that was elected in `term`. Without `has_holders`, nobody can have had a lease.
    pub fn new(now: Instant, term: u64, has_holders: bool) -> Self {
        let inherited_until = has_holders.then_some(now + DIRECTORY_LEASE_TERM);
        Self { inherited_until, last_id: term << 40, ..Self::default() }
    }

    /// The number of calls that wait.
    pub fn parked(&self) -> usize {
        self.parked.len()
    }

    /// When the calls that wait are to be examined.
    pub fn next_poll(&self, now: Instant) -> Option<Instant> {
        (!self.parked.is_empty()).then_some(now + POLL_PERIOD)
    }

    /// The directories in which a session may have deferred changes.
    pub(super) fn exclusive(&self, now: Instant) -> impl Iterator<Item = InodeId> {
        self.leases.values().filter(move |lease| lease.is_exclusive && lease.until > now).map(|lease| lease.inode)
    }

    fn covering(&self, inode: InodeId, now: Instant) -> impl Iterator<Item = (u64, &Lease)> {
        let ids = self.covers.range((inode, 0)..=(inode, u64::MAX)).map(|(_, id)| *id);
        ids.map(|id| (id, &self.leases[&id])).filter(move |(_, lease)| lease.until > now)
    }

    fn held(&self, session: ClientId, inode: InodeId, now: Instant) -> Option<u64> {
        self.covering(inode, now).find(|(_, lease)| lease.session == session && lease.inode == inode).map(|(id, _)| id)
    }

    /// Call it before the lease is released.
    pub(super) fn linger(&mut self, now: Instant, session: ClientId, inode: InodeId) {
        if self.held(session, inode, now).is_some() && !planted!("names_do_not_linger") {
            self.lingering.insert((inode, session), now + NAME_LINGER_TIME);
        }
    }

    fn lingers_elsewhere(&self, now: Instant, session: ClientId, inode: InodeId) -> bool {
        let mut all = self.lingering.range((inode, ClientId(0))..=(inode, ClientId(u64::MAX)));
        all.any(|((_, other), until)| *other != session && *until > now)
    }

    /// None when a call may start. Otherwise it must wait, and these recalls are to be sent.
    pub(super) fn obstacles(&mut self, now: Instant, access: &Access) -> Option<Vec<(ClientId, Push)>> {
        if self.inherited_until.is_some_and(|until| now < until) {
            return (access.reads.len() + access.writes.len() > 0).then(Vec::new);
        }
        let mut found = Vec::new();
        let reads = access.reads.iter().map(|inode| (*inode, false));
        let writes = access.writes.iter().map(|inode| (*inode, true));
        for (inode, is_write) in reads.chain(writes) {
            let is_in_the_way = |lease: &Lease| {
                if lease.session == access.session {
                    is_write && (!access.is_followed || access.removed == Some(lease.inode))
                } else {
                    (is_write || lease.is_exclusive) && !planted!("directory_recall_is_missed")
                }
            };
            found.extend(
                self.covering(inode, now)
                    .filter(|(_, lease)| is_in_the_way(lease))
                    .map(|(id, _)| (id, inode, is_write)),
            );
        }
        if access.snapshot_of.is_some() && !found.is_empty() {
            self.shared_until = now + 2 * POLL_PERIOD;
        }
        let mut recalls = Vec::new();
        for &(id, inode, is_write) in &found {
            let lease = self.leases.get_mut(&id).expect("just found");
            if lease.recalled_at.is_none() {
                lease.recalled_at = Some(now);
                recalls.push((lease.session, Push::DirectoryRecall { inode: lease.inode, lease: id }));
            }
            // A snapshot reads once, so the directory need not be left to it.
            if lease.session != access.session && (is_write || access.snapshot_of.is_none()) {
                let contention =
                    Contention { until: now + CONTENTION_TIME, writer: is_write.then_some(access.session) };
                self.contended.insert(if is_write { inode } else { lease.inode }, contention);
            }
        }
        let lingering = access.writes.iter().copied().find(|inode| self.lingers_elsewhere(now, access.session, *inode));
        if let Some(inode) = lingering {
            self.contended.insert(inode, Contention { until: now + CONTENTION_TIME, writer: Some(access.session) });
        }
        (!found.is_empty() || lingering.is_some()).then_some(recalls)
    }

    fn mark(&mut self, access: &Access) {
        for inode in &access.writes {
            self.changing.entry(*inode).or_default().push(access.exempt(*inode));
        }
    }

    fn unmark(&mut self, access: &Access) {
        for inode in &access.writes {
            let marks = self.changing.get_mut(inode).expect("marked when it began");
            let at = marks.iter().position(|mark| *mark == access.exempt(*inode)).expect("marked when it began");
            marks.swap_remove(at);
            if marks.is_empty() {
                self.changing.remove(inode);
            }
        }
    }

    pub(super) fn park(&mut self, reply_to: ReplyTo, call: Call, access: Access) {
        self.mark(&access);
        self.parked.push((reply_to, call, access));
    }

    /// Takes out all calls that wait. Batches come first: they are what a recalled holder had deferred.
    pub(super) fn unpark(&mut self, now: Instant) -> Vec<(ReplyTo, Call)> {
        if self.inherited_until.is_some_and(|until| now < until) {
            return Vec::new();
        }
        let mut parked = std::mem::take(&mut self.parked);
        parked.sort_by_key(|(_, call, _)| !matches!(call.request, MdsRequest::SmallFile(SmallFileRequest::Batch(_))));
        parked.iter().for_each(|(.., access)| self.unmark(access));
        parked.into_iter().map(|(reply_to, call, _)| (reply_to, call)).collect()
    }

    /// Until [`DirectoryLeases::end`], no lease comes to cover what the call changes (D1).
    pub(super) fn begin(&mut self, reply_to: ReplyTo, access: Access) {
        // A kernel moves a cached name to the other directory, with the time that it has left.
        let lingering = access.renamed.into_iter().flatten().map(|inode| (inode, access.session));
        if let Some(until) = lingering.clone().filter_map(|key| self.lingering.get(&key).copied()).max() {
            self.lingering.extend(lingering.map(|key| (key, until)));
        }
        if !access.writes.is_empty() {
            self.mark(&access);
            self.in_progress.insert(reply_to, access).inspect(|earlier| self.unmark(earlier));
        }
    }

    /// A call was answered. What it has created is covered by its caller's lease on the directory.
    pub fn end(&mut self, now: Instant, reply_to: ReplyTo, answer: &Answer) {
        if matches!(answer, Ok(MdsReply::DirectorySnapshot(DirectorySnapshotReply::Progress(Progress::Taken(_)))))
            && self.parked.iter().all(|(.., access)| access.snapshot_of.is_none())
        {
            self.shared_until = now;
        }
        let Some(access) = self.in_progress.remove(&reply_to) else { return };
        self.unmark(&access);
        let answered = if let Ok(MdsReply::CreatedIn { attr, .. }) = answer { Some(attr.inode) } else { None };
        for (parent, inode) in access.created {
            if let Some((id, inode)) = self.held(access.session, parent, now).zip(inode.or(answered)) {
                self.cover(id, inode);
            }
        }
    }

    fn cover(&mut self, id: u64, inode: InodeId) {
        if self.covers.insert((inode, id)) {
            self.leases.get_mut(&id).expect("the caller has found it").covered.push(inode);
        }
    }

    /// Whether a lease of this session may come to cover an inode.
    fn may_cover(&self, now: Instant, session: ClientId, inode: InodeId) -> bool {
        let is_contended = |contention: &Contention| {
            contention.until > now && contention.writer.is_some_and(|writer| writer != session)
        };
        self.covers.len() < COVERED_MAX
            && !self.contended.get(&inode).is_some_and(is_contended)
            && self.changing.get(&inode).is_none_or(|marks| marks.iter().all(|mark| *mark == Some(session)))
            && self.covering(inode, now).all(|(_, other)| other.session == session || !other.is_exclusive)
    }

    fn may_be_exclusive(&self, now: Instant, session: ClientId, inode: InodeId) -> bool {
        let is_alone = self.covering(inode, now).all(|(_, other)| other.session == session || other.inode != inode);
        let is_contended = self
            .contended
            .get(&inode)
            .is_some_and(|contention| contention.until > now && contention.writer != Some(session));
        is_alone && !is_contended && !self.lingers_elsewhere(now, session, inode)
    }

    /// Makes a lease exclusive that a snapshot has held back, unless another session has come meanwhile.
    fn promote(&mut self, now: Instant, id: u64) {
        let Lease { session, inode, is_held_back, recalled_at, ref covered, .. } = self.leases[&id];
        if !is_held_back || now < self.shared_until || recalled_at.is_some() {
            return;
        }
        let is_alone = |entry: InodeId| self.covering(entry, now).all(|(_, other)| other.session == session);
        let is_exclusive = self.may_be_exclusive(now, session, inode)
            && covered.iter().all(|entry| *entry == inode || is_alone(*entry));
        let lease = self.leases.get_mut(&id).expect("just found");
        lease.is_exclusive = is_exclusive;
        lease.is_held_back = false;
    }

    fn create(&mut self, now: Instant, session: ClientId, inode: InodeId, is_directory: bool) -> u64 {
        let is_alone = is_directory && self.may_be_exclusive(now, session, inode);
        let is_held_back = is_alone && now < self.shared_until;
        let is_exclusive = is_alone && !is_held_back;
        self.last_id += 1;
        let lease =
            Lease { session, inode, is_exclusive, is_held_back, until: now, recalled_at: None, covered: Vec::new() };
        self.leases.insert(self.last_id, lease);
        self.cover(self.last_id, inode);
        self.last_id
    }

    /// Grants or renews a lease if that is possible, and decides which of the described inodes it covers.
    pub(super) fn grant(&mut self, now: Instant, session: ClientId, inode: InodeId, description: &mut Description) {
        let own = description.own.as_ref();
        let is_free = own.is_none_or(|own| own.is_covered)
            && self.inherited_until.is_none_or(|until| now >= until)
            && self.may_cover(now, session, inode);
        let is_directory = own.is_none_or(|own| own.attr.kind == InodeKind::Directory);
        let held = self.held(session, inode, now);
        let Some(id) = held.or_else(|| is_free.then(|| self.create(now, session, inode, is_directory))) else { return };
        if is_free {
            self.promote(now, id);
        }
        let is_overfull = self.covers.len() > COVERED_MAX;
        let lease = self.leases.get_mut(&id).expect("just found");
        // A lease must cover what its holder creates, so only its end makes room.
        if is_overfull && lease.is_exclusive {
            lease.recalled_at.get_or_insert(now);
        }
        if lease.recalled_at.is_some_and(|at| now.saturating_since(at) >= RECALL_WAIT_MAX) {
            return;
        }
        lease.until = now + DIRECTORY_LEASE_TERM;
        let is_exclusive = lease.is_exclusive;
        let is_recalled = lease.recalled_at.is_some();
        description.lease = Some(DirectoryLease { id, is_exclusive, is_recalled });
        if let Some(own) = &mut description.own {
            own.is_covered = !is_recalled;
        }
        let count_max = self.covers.len().max(COVERED_MAX);
        for (entry, node) in &mut description.entries {
            // A further name could be removed by way of another directory.
            let has_one_name = entry.kind == InodeKind::Directory || node.attr.nlink == 1;
            let is_alone = || self.covering(entry.inode, now).all(|(_, other)| other.session == session);
            node.is_covered &= !is_recalled
                && has_one_name
                && self.may_cover(now, session, entry.inode)
                && (!is_exclusive || is_alone());
            if node.is_covered {
                self.cover(id, entry.inode);
            }
        }
        assert!(self.covers.len() <= count_max, "leases cover {} inodes", self.covers.len());
    }

    pub(super) fn release(&mut self, session: ClientId, id: u64) {
        if self.leases.get(&id).is_some_and(|lease| lease.session == session) {
            let lease = self.leases.remove(&id).expect("just found");
            for inode in lease.covered {
                self.covers.remove(&(inode, id));
            }
        }
    }

    /// Drops the leases and records that have expired.
    pub fn expire(&mut self, now: Instant) {
        let over = self.leases.iter().filter(|(_, lease)| lease.until <= now);
        for (session, id) in over.map(|(id, lease)| (lease.session, *id)).collect::<Vec<_>>() {
            self.release(session, id);
        }
        self.contended.retain(|_, contention| contention.until > now);
        self.lingering.retain(|_, until| *until > now);
    }

    /// Gives up all leases, and returns the calls that were waiting.
    pub fn abandon(&mut self) -> Vec<ReplyTo> {
        std::mem::take(self).parked.into_iter().map(|(reply_to, ..)| reply_to).collect()
    }

    pub fn check(&self) {
        assert!(self.in_progress.is_empty() || !self.changing.is_empty(), "D1: a running call has marked no inode");
        assert!(self.covers.is_empty() || !self.leases.is_empty(), "an inode is covered without a lease");
    }
}

impl Access {
    /// The session whose leases may cover an inode that the call changes.
    fn exempt(&self, inode: InodeId) -> Option<ClientId> {
        (self.is_followed && self.removed != Some(inode)).then_some(self.session)
    }
}

#[cfg(test)]
mod tests;
