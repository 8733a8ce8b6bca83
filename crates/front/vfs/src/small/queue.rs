//! The changes that wait to commit, and the task that sends them in batches.

use super::{Shared, callback};
use crate::Errno;
use crate::backend::{Backend, Commit};
use crate::convert::mds_errno;
use crate::core::Done;
use cairn_env::block::BlockError;
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime;
use cairn_export::packs::{NewRecord, Placed};
use cairn_stdx::FixedMap;
use cairn_types::{ClientId, Duration, InodeId, Instant, Timestamp};
use cairn_wire::mds::small_files::{BATCH_MAX, PackClass, Step, StepDone};
use cairn_wire::mds::{Attr, MdsError, MdsRequest, ask};
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

/// How long a deferred change waits for others.
const DELAY: Duration = Duration::from_millis(100);
/// Changes that may wait. Beyond it, their callers wait too.
const WAITING_MAX: usize = 4 * BATCH_MAX;
/// Bytes of waiting records at which a batch is due, and beyond which callers wait.
const DUE_SIZE: u64 = 16 << 20;
const WAITING_SIZE_MAX: u64 = 64 << 20;
/// How long, and with what pauses, the records of deferred changes are appended again.
const FAILURE_WAIT_MAX: Duration = Duration::from_secs(60);
const FAILURE_PAUSE: Duration = Duration::from_secs(1);
/// The queue is stalled when the records of a batch take longer than this to append.
const STALL_TIME: Duration = Duration::from_secs(1);
/// Late errors that are kept for `fsync`.
const ERRORS_MAX: usize = 65_536;

/// The content that a step gives its file.
pub(super) enum Record {
    /// It is appended together with those of the whole batch.
    New(PackClass, NewRecord),
    Placed(Placed),
}

/// Called with the outcome of a step, as soon as its reply arrives.
pub(super) type StepEnd = Box<dyn FnOnce(&Rc<Shared>, Result<StepDone, MdsError>)>;

pub(super) struct Change {
    pub changed_at: Timestamp,
    pub step: Step,
    pub record: Option<Record>,
    /// The lease under which it was answered. Without one, its caller waits.
    pub lease: Option<InodeId>,
    pub end: StepEnd,
}

impl Change {
    fn size(&self) -> u64 {
        if let Some(Record::New(_, record)) = &self.record { record.size() } else { 0 }
    }
}

/// What is kept of a change while its step is on its way.
struct Sent {
    inodes: Vec<InodeId>,
    lease: Option<InodeId>,
    end: StepEnd,
}

/// The session in which a call was made, and its error if it must not go on in another.
pub(super) struct SessionBinding {
    session_ends: u64,
    refusal: Option<MdsError>,
}

type Continuation = Box<dyn FnOnce(&Rc<Shared>)>;

struct Waiter {
    /// It runs when this many changes have ended.
    change_count: u64,
    /// The open file whose writes it reports. Such a waiter may pass a stalled queue.
    written_file: Option<InodeId>,
    then: Continuation,
}

#[derive(Default)]
pub(super) struct Queue {
    waiting: VecDeque<Change>,
    /// Bytes of the records that wait in memory.
    waiting_size: u64,
    /// How many changes were queued and have ended. They end in order.
    queued: u64,
    ended: u64,
    waiters: VecDeque<Waiter>,
    /// How many changes there are of each inode, and under each lease.
    of_inode: FixedMap<InodeId, u32>,
    of_lease: FixedMap<InodeId, u32>,
    /// The files that lose their last name by a change in here.
    removed: FixedMap<InodeId, Attr>,
    errors: BTreeMap<InodeId, Errno>,
    /// The last error of any change. An `fsync` reports it, because it covers all earlier changes.
    unreported: Option<Errno>,
    /// How many deferred changes have failed.
    pub losses: u64,
    /// The changes up to this number were made in a session that has ended.
    cancelled_to: u64,
    /// How many sessions have ended.
    session_ends: u64,
    /// No change of a name or an attribute goes on in another session.
    pub binds_changes: bool,
    /// Since when records cannot be appended.
    failing_since: Option<Instant>,
    is_sending: bool,
    is_stalled: bool,
    has_timer: bool,
}

fn inodes_of(step: &Step) -> Vec<InodeId> {
    match *step {
        Step::Create { parent, inode, .. }
        | Step::Remove { parent, inode, .. }
        | Step::RemoveUnchanged { parent, inode, .. } => vec![inode, parent],
        Step::SetAttr { inode, .. } => vec![inode],
        Step::Rename { parent, inode, replaced, .. } => {
            [inode, parent].into_iter().chain(replaced.map(|(inode, _)| inode)).collect()
        }
    }
}

fn count_down(counts: &mut FixedMap<InodeId, u32>, inode: InodeId) {
    let count = counts.get_mut(&inode).expect("counted when it was queued");
    *count -= 1;
    if *count == 0 {
        counts.remove(&inode);
    }
}

impl Queue {
    pub fn owes_error(&self) -> bool {
        self.unreported.is_some() || !self.errors.is_empty()
    }

    pub fn is_empty(&self) -> bool {
        self.ended == self.queued
    }

    pub fn len(&self) -> u64 {
        self.queued - self.ended
    }

    pub fn inodes(&self) -> Vec<InodeId> {
        self.of_inode.keys().copied().collect()
    }

    pub fn has_errors(&self) -> bool {
        !self.errors.is_empty()
    }

    /// True when a change of this inode was lost, and no `fsync` has said so.
    pub fn has_failed(&self, inode: InodeId) -> bool {
        self.errors.contains_key(&inode)
    }

    pub fn is_full(&self) -> bool {
        self.waiting.len() >= WAITING_MAX || self.waiting_size >= WAITING_SIZE_MAX
    }

    /// A change that was answered behind a stuck one would hold up the snapshots of its own directory.
    pub fn has_capacity(&self) -> bool {
        !self.is_full() && !self.is_stalled
    }

    /// True while a change of this inode has not committed.
    pub fn changes(&self, inode: InodeId) -> bool {
        self.of_inode.contains_key(&inode)
    }

    /// Call it after the removal was queued.
    pub fn note_removed(&mut self, attr: Attr) {
        self.removed.insert(attr.inode, attr);
    }

    /// The attributes of a file whose removal is its last change, and has not committed.
    pub fn removed(&self, inode: InodeId) -> Option<Attr> {
        self.removed.get(&inode).cloned()
    }

    /// True while a change that was deferred under the lease on this inode has not committed.
    pub fn has_changes_under(&self, inode: InodeId) -> bool {
        self.of_lease.contains_key(&inode)
    }

    /// Ties a call that begins to wait here to the present session.
    pub fn tie(&self, request: &MdsRequest) -> SessionBinding {
        SessionBinding {
            session_ends: self.session_ends,
            refusal: request.end_if_unsent(ClientId(0), self.binds_changes),
        }
    }

    /// The error of a call whose session has ended while it waited, as if it had waited in the client.
    pub fn refusal(&self, tie: SessionBinding) -> Option<MdsError> {
        tie.refusal.filter(|_| tie.session_ends != self.session_ends)
    }

    fn end_session(&mut self) {
        self.cancelled_to = self.queued;
        self.session_ends += 1;
    }

    pub fn may_bypass(&self, written_file: Option<InodeId>) -> bool {
        self.is_stalled && written_file.is_some_and(|file| !self.changes(file))
    }

    fn is_due(&self) -> bool {
        let is_whole = self.waiting.len() >= BATCH_MAX || self.waiting_size >= DUE_SIZE;
        is_whole || (!self.waiting.is_empty() && !self.waiters.is_empty())
    }
}

pub(super) fn push(shared: &Rc<Shared>, change: Change) {
    let mut queue = shared.queue.borrow_mut();
    for inode in inodes_of(&change.step) {
        *queue.of_inode.entry(inode).or_default() += 1;
        queue.removed.remove(&inode);
    }
    if let Some(inode) = change.lease {
        *queue.of_lease.entry(inode).or_default() += 1;
    }
    let is_awaited = change.lease.is_none();
    queue.waiting_size += change.size();
    queue.waiting.push_back(change);
    queue.queued += 1;
    drop(queue);
    if is_awaited { after_commit(shared, |_| ()) } else { schedule_batch(shared) }
}

/// Runs `then` when all changes that are queued now have ended.
pub(super) fn after_commit(shared: &Rc<Shared>, then: impl FnOnce(&Rc<Shared>) + 'static) {
    after_commit_or_stall(shared, None, Box::new(then));
}

/// As [`after_commit`], but the report of the writes to `written_file` does not wait for other files that are stuck.
/// Those writes are ahead of the queue anyway (S3).
pub(super) fn after_commit_or_stall(shared: &Rc<Shared>, written_file: Option<InodeId>, then: Continuation) {
    let mut queue = shared.queue.borrow_mut();
    if queue.is_empty() || queue.may_bypass(written_file) {
        drop(queue);
        return then(shared);
    }
    let change_count = queue.queued;
    queue.waiters.push_back(Waiter { change_count, written_file, then });
    drop(queue);
    schedule_batch(shared);
}

pub(super) async fn committed(shared: &Rc<Shared>) {
    callback(|done| after_commit(shared, |_| done(()))).await;
}

/// Waits for the deferred changes that `what` covers, and reports their errors.
pub(super) fn commit(shared: &Rc<Shared>, inode: InodeId, what: Commit, done: Done<()>) {
    let is_async = shared.options.async_metadata;
    if what == Commit::Barrier {
        let peek = |shared: &Rc<Shared>| shared.queue.borrow().unreported.map_or(Ok(()), Err);
        return if is_async { after_commit(shared, move |shared| done(peek(shared))) } else { done(Ok(())) };
    }
    if what == Commit::Deferred && !is_async {
        return done(Ok(()));
    }
    let is_whole = is_async && matches!(what, Commit::All | Commit::Deferred);
    if what == Commit::Report {
        if let Some(content) = shared.content(inode) {
            content.is_new.set(false);
        }
        if is_async {
            return done(Ok(()));
        }
    }
    let report_errors = move |shared: &Rc<Shared>| {
        let mut queue = shared.queue.borrow_mut();
        let earlier = queue.unreported.take_if(|_| is_whole);
        let error = queue.errors.remove(&inode).or(earlier);
        drop(queue);
        done(error.map_or(Ok(()), Err));
    };
    let waits = shared.queue.borrow().changes(inode) || is_whole;
    if waits { after_commit(shared, report_errors) } else { report_errors(shared) }
}

/// The session has ended, and with it the leases under which changes were deferred.
pub(super) fn discard(shared: &Rc<Shared>) {
    shared.queue.borrow_mut().end_session();
    after_commit(shared, |_| ());
}

/// Sends a batch if one is due, and otherwise starts the timer for it.
fn schedule_batch(shared: &Rc<Shared>) {
    let mut queue = shared.queue.borrow_mut();
    let owner = Rc::clone(shared);
    if queue.is_sending || queue.waiting.is_empty() {
        return;
    }
    if queue.is_due() {
        queue.is_sending = true;
        runtime::spawn(async move {
            send_batch(&owner).await;
            owner.queue.borrow_mut().is_sending = false;
            schedule_batch(&owner);
        });
    } else if !std::mem::replace(&mut queue.has_timer, true) {
        runtime::spawn(async move {
            runtime::sleep(DELAY).await;
            owner.queue.borrow_mut().has_timer = false;
            after_commit(&owner, |_| ());
        });
    }
}

/// Appends the new records of a batch. A lack of space, which a restart of the chunk servers also causes, is waited out
/// for a while. Not for longer, because the unlinks that would end it wait too. Returns why records are left.
async fn place(shared: &Shared, records: &RefCell<Vec<Option<Record>>>) -> Option<BlockError> {
    loop {
        let append = |record: &Option<Record>| match record {
            Some(Record::New(class, new)) => Some(shared.writer().append(*class, new.clone())),
            _ => None,
        };
        let appends: Vec<_> = records.borrow().iter().map(append).collect();
        let mut failure = None;
        for (index, append) in appends.into_iter().enumerate() {
            let Some(append) = append else { continue };
            match append.await {
                Ok(placed) => records.borrow_mut()[index] = Some(Record::Placed(placed)),
                Err(error) => failure = Some(error),
            }
        }
        // An outage of the metadata servers is waited out.
        let failing_since = shared.queue.borrow().failing_since.filter(|_| shared.inner.is_served());
        let failing_since = failing_since.unwrap_or_else(monotonic);
        shared.queue.borrow_mut().failing_since = failure.is_some().then_some(failing_since);
        let is_cancelled = shared.queue.borrow().cancelled_to > shared.queue.borrow().ended;
        let fails_now = is_cancelled || (shared.options.fail_on_no_space && failure == Some(BlockError::NoSpace));
        if failure.is_none() || fails_now || runtime::since(failing_since) >= FAILURE_WAIT_MAX {
            return failure;
        }
        runtime::sleep(FAILURE_PAUSE).await;
    }
}

async fn send_batch(shared: &Rc<Shared>) {
    let count = shared.queue.borrow().waiting.len().min(BATCH_MAX);
    let mut changes: Vec<Change> = shared.queue.borrow_mut().waiting.drain(..count).collect();
    shared.queue.borrow_mut().waiting_size -= changes.iter().map(Change::size).sum::<u64>();
    let records = RefCell::new(changes.iter_mut().map(|change| change.record.take()).collect());
    let mut placing = std::pin::pin!(place(shared, &records));
    let mut sent_count = 0;
    let failure = loop {
        if let Ok(failure) = runtime::timeout(STALL_TIME, &mut placing).await {
            break failure;
        }
        // What was changed before the first stuck record need not wait for it.
        let ready = take_placed(&mut records.borrow_mut()[sent_count..]);
        if !ready.is_empty() {
            sent_count += ready.len();
            let sent_at = monotonic();
            send_changes(shared, changes.drain(..ready.len()).collect(), ready, None).await;
            // That may have waited out an outage, during which no append was tried again.
            let mut queue = shared.queue.borrow_mut();
            queue.failing_since = queue.failing_since.map(|since| since + runtime::since(sent_at));
        }
        stall(shared);
    };
    shared.queue.borrow_mut().is_stalled = false;
    send_changes(shared, changes, records.take().split_off(sent_count), failure).await;
}

/// Takes the records before the first that is not appended yet.
fn take_placed(records: &mut [Option<Record>]) -> Vec<Option<Record>> {
    let placed = records.iter().take_while(|record| !matches!(record, Some(Record::New(..)))).count();
    records[..placed].iter_mut().map(Option::take).collect()
}

fn stall(shared: &Rc<Shared>) {
    let mut queue = shared.queue.borrow_mut();
    queue.is_stalled = true;
    let waiters = std::mem::take(&mut queue.waiters);
    let (passing, staying) = waiters.into_iter().partition(|waiter| queue.may_bypass(waiter.written_file));
    queue.waiters = staying;
    drop(queue);
    for waiter in passing {
        (waiter.then)(shared);
    }
}

/// Commits the oldest changes of the queue. `failure` is why some of their records were not appended.
async fn send_changes(
    shared: &Rc<Shared>,
    changes: Vec<Change>,
    records: Vec<Option<Record>>,
    failure: Option<BlockError>,
) {
    let outcome = |record| match record {
        Record::Placed(placed) => Ok(placed),
        Record::New(..) => Err(failure.clone().expect("its append has failed")),
    };
    let records: Vec<_> = records.into_iter().map(|record| record.map(outcome)).collect();
    let first = shared.queue.borrow().ended;
    let cancelled_count = shared.queue.borrow().cancelled_to.saturating_sub(first);
    let mut steps = Vec::new();
    let mut sent = Vec::new();
    for (at, (Change { changed_at, mut step, lease, end, .. }, placed)) in changes.into_iter().zip(&records).enumerate()
    {
        let refusal = match (placed, &mut step) {
            _ if (at as u64) < cancelled_count => Some(MdsError::SessionEnded(ClientId(0))),
            (Some(Err(BlockError::NoSpace)), _) => Some(MdsError::NoSpace("for a pack".into())),
            (Some(Err(error)), _) => Some(MdsError::Unavailable(format!("a pack cannot be written: {error}"))),
            (Some(Ok(placed)), Step::SetAttr { record, .. }) => {
                *record = Some(placed.written);
                None
            }
            _ => None,
        };
        sent.push((Sent { inodes: inodes_of(&step), lease, end }, refusal.clone()));
        if refusal.is_none() {
            steps.push((changed_at.as_nanos(), step));
        }
    }
    if steps.is_empty() {
        return finish(shared, sent, Ok(Vec::new()));
    }
    let owner = Rc::clone(shared);
    callback(|done| {
        shared.send(ask::small_files::Batch(steps), move |answer| {
            finish(&owner, sent, answer);
            done(());
        });
    })
    .await;
}

/// Ends each change of a batch, with its refusal or else with the next outcome of the answer.
fn finish(shared: &Rc<Shared>, sent: Vec<(Sent, Option<MdsError>)>, answer: Result<Vec<StepDone>, MdsError>) {
    let (mut outcomes, failure) = match answer {
        Ok(outcomes) => (outcomes.into_iter(), MdsError::Unknown),
        Err(error) => (Vec::new().into_iter(), error),
    };
    for (Sent { inodes, lease, end }, refusal) in sent {
        let outcome = match refusal.map(StepDone::Refused).or_else(|| outcomes.next()) {
            Some(StepDone::Refused(error)) => Err(error),
            done => done.ok_or_else(|| failure.clone()),
        };
        let mut queue = shared.queue.borrow_mut();
        for inode in &inodes {
            count_down(&mut queue.of_inode, *inode);
            if !queue.changes(*inode) {
                queue.removed.remove(inode);
            }
        }
        if let Some(inode) = lease {
            count_down(&mut queue.of_lease, inode);
        }
        queue.ended += 1;
        if let (Err(error), Some(lease)) = (&outcome, lease) {
            shared.options.log.line(format_args!("{}: a deferred change is lost: {error}", inodes[0]));
            let errno = if mds_errno(error) == Errno::ENOSPC { Errno::ENOSPC } else { Errno::EIO };
            queue.unreported = Some(errno);
            queue.losses += 1;
            queue.errors.extend(inodes.iter().chain([&lease]).map(|inode| (*inode, errno)));
            while queue.errors.len() > ERRORS_MAX {
                queue.errors.pop_first();
            }
            drop(queue);
            super::leases::give_up_all(shared);
        } else {
            drop(queue);
        }
        end(shared, outcome);
    }
    loop {
        let mut queue = shared.queue.borrow_mut();
        let ended = queue.ended;
        let Some(waiter) = queue.waiters.pop_front_if(|waiter| waiter.change_count <= ended) else { return };
        drop(queue);
        (waiter.then)(shared);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_wire::mds::SetAttr;

    #[test]
    fn a_truncation_or_unlink_that_waits_for_the_queue_ends_with_its_session() {
        let set =
            |size, mode| MdsRequest::SetAttr { inode: InodeId(5), set: SetAttr { size, mode, ..SetAttr::default() } };
        let unlink = MdsRequest::UnlinkIn { parent: InodeId::ROOT, name: b"name".to_vec() };
        let mut queue = Queue::default();
        for (request, refusal) in [
            (set(Some(0), None), Some(MdsError::SessionEnded(ClientId(0)))),
            (unlink, Some(MdsError::NotSent(ClientId(0)))),
            (set(None, Some(0o600)), None),
        ] {
            let old = queue.tie(&request);
            queue.end_session();
            assert_eq!(queue.refusal(old), refusal);
            assert_eq!(queue.refusal(queue.tie(&request)), None);
        }
        queue.binds_changes = true;
        let old = queue.tie(&set(None, Some(0o600)));
        queue.end_session();
        assert_eq!(queue.refusal(old), Some(MdsError::NotSent(ClientId(0))));
    }
}
