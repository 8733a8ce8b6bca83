//! Refuses writes that would exceed the quota of a directory. Design: `docs/design/quotas.md`.
//!
//! The metadata servers tell the holder of a file under a quota how many bytes it may have in all: its ceiling. A write
//! below the ceiling costs nothing more. No write is refused by an old ceiling or by an estimate of its size.

use crate::backend::CallDone;
use crate::context::Context;
use crate::core::Core;
use crate::file::blocks::CLOSE_ROUNDS_MAX;
use crate::file::table::File;
use crate::operation::{callback, in_task};
use crate::{Errno, completion};
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::since;
use cairn_stdx::FixedMap;
use cairn_types::{BLOCK_SIZE_U64, InodeId, Instant};
use cairn_wire::mds::quotas::{Covering, QuotaNews};
use cairn_wire::mds::{LeaseMode, MdsError, MdsRequest, ask};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

/// A removed file counts against its quota until its lease is released, which takes a moment. So a request that is
/// refused right after a removal is retried.
const RETRIES_MAX: u32 = 10;
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How often a write near the ceiling looks whether the earlier ones have ended.
const DRAIN_PAUSE: Duration = Duration::from_millis(1);

/// Other files may use up the space below a ceiling, so it holds only until the answer to the next report is due.
const CEILING_AGE_MAX: Duration = Duration::from_millis(1200);

/// A ceiling outlasts the lease that the client keeps for a closed file, because the next open then brings no new one.
const IDLE_TICKS_MAX: u32 = 45;

/// What one mount has been told of quotas.
#[derive(Default)]
pub(crate) struct Quotas {
    ceilings: RefCell<FixedMap<InodeId, Ceiling>>,
    /// The cluster has quotas, or had some since the mount began.
    is_in_use: Cell<bool>,
}

struct Ceiling {
    allocated_max: u64,
    /// `None` if the ceiling has to be fetched again.
    received_at: Option<Instant>,
    /// Seconds since it was received, or its file was last in use.
    idle_ticks: u32,
    admitted: Rc<Admitted>,
}

/// The writes to one file that have passed the check and are not counted yet. A page cache sends many at once.
#[derive(Default)]
struct Admitted {
    bytes: Cell<u64>,
    /// A write is being checked against exact figures.
    is_checking: Cell<bool>,
}

/// The bytes of one such write, until it is dropped.
pub(crate) struct Reservation(Rc<Admitted>, u64);

impl Admitted {
    fn reserve(self: &Rc<Self>, bytes: u64) -> Reservation {
        self.bytes.set(self.bytes.get().wrapping_add(bytes));
        Reservation(Rc::clone(self), bytes)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.0.bytes.set(self.0.bytes.get().wrapping_sub(self.1));
    }
}

/// Handles a push about quotas from the metadata servers.
pub(crate) fn on_news(core: &Core, news: QuotaNews) {
    core.quotas.is_in_use.set(true);
    match news {
        QuotaNews::Ceiling { file, allocated_max } => core.quotas.set(file, allocated_max, Some(monotonic())),
        // A quota may have been set above files that are in use.
        _ => {
            for file in core.files.all().values().filter(|file| file.is_exclusive()) {
                core.quotas.set(file.inode, core.quotas.allocated_max(file.inode).unwrap_or(u64::MAX), None);
            }
        }
    }
}

impl Quotas {
    pub fn check(&self) {
        assert!(
            self.is_in_use() || self.ceilings.borrow().is_empty(),
            "a file has a ceiling in a cluster without quotas"
        );
    }

    pub fn note_in_use(&self) {
        self.is_in_use.set(true);
    }

    pub fn is_in_use(&self) -> bool {
        self.is_in_use.get()
    }

    fn set(&self, file: InodeId, allocated_max: u64, received_at: Option<Instant>) {
        let admitted = self.admitted(file).unwrap_or_default();
        self.ceilings.borrow_mut().insert(file, Ceiling { allocated_max, received_at, idle_ticks: 0, admitted });
    }

    fn allocated_max(&self, file: InodeId) -> Option<u64> {
        self.ceilings.borrow().get(&file).map(|ceiling| ceiling.allocated_max)
    }

    /// Once a second: forgets the ceilings of files that are no longer in use.
    pub fn expire(&self, is_known: impl Fn(InodeId) -> bool) {
        self.ceilings.borrow_mut().retain(|file, ceiling| {
            ceiling.idle_ticks = if is_known(*file) { 0 } else { ceiling.idle_ticks + 1 };
            ceiling.idle_ticks <= IDLE_TICKS_MAX
        });
    }

    fn admitted(&self, file: InodeId) -> Option<Rc<Admitted>> {
        self.ceilings.borrow().get(&file).map(|ceiling| Rc::clone(&ceiling.admitted))
    }

    /// An old ceiling counts only while the metadata servers do not answer.
    fn allows(&self, file: &File, added: u64, is_served: bool) -> bool {
        let fits = |Ceiling { allocated_max, received_at, admitted, .. }: &Ceiling| {
            let is_current = received_at.is_some_and(|at| since(at) < CEILING_AGE_MAX) || !is_served;
            let expected = allocated(file).saturating_add(admitted.bytes.get()).saturating_add(added);
            expected <= *allocated_max && is_current && !admitted.is_checking.get()
        };
        added == 0 || self.ceilings.borrow().get(&file.inode).is_none_or(fits)
    }
}

/// Repeats requests that a quota refuses only because a removed file is still charged.
pub(crate) struct QuotaRetries {
    /// The tick at which this mount last removed a name.
    removed_at: Cell<Option<u64>>,

    context: Rc<Context>,
}

impl QuotaRetries {
    pub(crate) fn new(context: &Rc<Context>) -> Rc<Self> {
        Rc::new(Self { removed_at: Cell::default(), context: Rc::clone(context) })
    }

    pub fn note_removal(&self) {
        self.removed_at.set(Some(self.context.now_tick()));
    }

    fn retry_count(&self) -> u32 {
        if self.removed_at.get().is_some_and(|tick| self.context.now_tick() <= tick + 1) { RETRIES_MAX } else { 0 }
    }

    /// Sends a call, and repeats it if a quota refuses it right after a removal.
    pub fn send(self: &Rc<Self>, request: MdsRequest, done: CallDone) {
        let retries = if request.adds_to_directory() { self.retry_count() } else { 0 };
        self.send_again(request, retries, done);
    }

    fn send_again(self: &Rc<Self>, request: MdsRequest, retries: u32, done: CallDone) {
        if retries == 0 {
            return self.context.backend.call(request, done);
        }
        let owner = Rc::clone(self);
        let again = request.clone();
        let began = self.context.moment();
        let then = move |answer| match answer {
            Err(MdsError::Posix(libc::EDQUOT)) => cairn_env_real::runtime::spawn(async move {
                cairn_env_real::runtime::sleep(RETRY_PAUSE).await;
                if owner.context.may_be_superseded(began) {
                    return done(Err(MdsError::Posix(libc::EBUSY)));
                }
                owner.send_again(again, retries - 1, done);
            }),
            answer => done(answer),
        };
        self.context.backend.call(request, Box::new(then));
    }
}

/// Asks for the quotas of an inode.
pub(crate) async fn covering(core: &Rc<Core>, inode: InodeId) -> Result<Covering, Errno> {
    completion(|done| core.mds.ask_errno(ask::quotas::Get { inode }, done)).await
}

fn blocks_end(file: &File) -> u64 {
    file.size().next_multiple_of(BLOCK_SIZE_U64)
}

/// Until a file is written, its count of blocks may not have been read. It is then taken to have no holes.
fn allocated(file: &File) -> u64 {
    if file.attributes.is_owned() { file.attributes.allocated() } else { blocks_end(file) }
}

/// A range of bytes that a change is about to fill.
#[derive(Clone, Copy)]
pub(crate) struct ByteRange {
    pub offset: u64,
    pub len: u64,
}

/// Rounds `range` out to whole blocks. Returns its part before EOF, and the size of its part past EOF.
fn split_at_eof(file: &File, range: ByteRange) -> (ByteRange, u64) {
    let start = range.offset - range.offset % BLOCK_SIZE_U64;
    let end = range.offset.saturating_add(range.len).checked_next_multiple_of(BLOCK_SIZE_U64).unwrap_or(u64::MAX);
    let middle = blocks_end(file).clamp(start, end);
    (ByteRange { offset: start, len: middle - start }, end - middle)
}

/// Fails if filling `range` would exceed a quota.
pub(crate) async fn admit(core: &Rc<Core>, file: &Rc<File>, range: ByteRange) -> Result<Option<Reservation>, Errno> {
    let is_counted = file.attributes.is_owned() || file.size() == 0 || file.sharing.is_guest();
    if !is_counted && core.quotas.is_in_use() && core.quotas.allocated_max(file.inode).is_none() {
        // Its lease may be older than its quota.
        core.quotas.set(file.inode, u64::MAX, None);
    }
    if !is_counted && core.quotas.allocated_max(file.inode).is_some() {
        // The first report would otherwise count only this write, and free the rest of the file's charge for a while.
        let stat = callback(|done| core.attrs.getattr(file.inode, done)).await?;
        file.attributes.learn_allocated(stat.attr.allocated.min(blocks_end(file)));
    }
    let (inside, beyond) = split_at_eof(file, range);
    let added_max = beyond + if file.attributes.is_sparse() { inside.len } else { 0 };
    // A write that is forwarded is checked by the holder.
    let Some(admitted) = core.quotas.admitted(file.inode).filter(|_| range.len > 0 && !file.sharing.is_guest()) else {
        return Ok(None);
    };
    if !core.quotas.allows(file, added_max, core.backend.is_served()) {
        let core = Rc::clone(core);
        let file = Rc::clone(file);
        let admitted = Rc::clone(&admitted);
        in_task(async move { check_exactly(&core, &file, range, added_max, &admitted).await }).await?;
    }
    Ok(Some(admitted.reserve(added_max)))
}

/// Waits until no other write to the file is admitted, and checks this one against exact figures.
async fn check_exactly(
    core: &Rc<Core>,
    file: &Rc<File>,
    range: ByteRange,
    added_max: u64,
    admitted: &Admitted,
) -> Result<(), Errno> {
    while admitted.is_checking.replace(true) {
        cairn_env_real::runtime::sleep(DRAIN_PAUSE).await;
    }
    while admitted.bytes.get() > 0 {
        cairn_env_real::runtime::sleep(DRAIN_PAUSE).await;
    }
    admitted.is_checking.set(false);
    let is_below = core.quotas.allows(file, added_max, false);
    admitted.is_checking.set(true);
    let mut outcome = tokio::select! {
        biased;
        outcome = fits(core, file, range) => outcome,
        () = until_outage(core), if is_below => Ok(true),
    };
    for _ in 0..core.quota_retries.retry_count() {
        if outcome == Ok(false) {
            cairn_env_real::runtime::sleep(RETRY_PAUSE).await;
            outcome = fits(core, file, range).await;
        }
    }
    admitted.is_checking.set(false);
    if outcome? {
        return Ok(());
    }
    core.quotas.ceilings.borrow_mut().values_mut().for_each(|ceiling| ceiling.received_at = None);
    Err(Errno::EDQUOT)
}

async fn until_outage(core: &Core) {
    while core.backend.is_served() {
        cairn_env_real::runtime::sleep(RETRY_PAUSE).await;
    }
}

/// Whether filling `range` stays within the quotas, judged by the actual holes and a fresh ceiling.
async fn fits(core: &Rc<Core>, file: &Rc<File>, range: ByteRange) -> Result<bool, Errno> {
    let (inside, beyond) = split_at_eof(file, range);
    let added = beyond + hole_bytes(core, file, inside).await?;
    if added == 0 {
        return Ok(true);
    }
    if file.attributes.is_estimated() {
        core.blocks.count_blocks(file, CLOSE_ROUNDS_MAX).await?;
    }
    completion(|done| core.leases.report(file, done)).await?;
    let Some(allocated_max) = covering(core, file.inode).await?.allocated_max else {
        core.quotas.ceilings.borrow_mut().remove(&file.inode);
        return Ok(true);
    };
    on_news(core, QuotaNews::Ceiling { file: file.inode, allocated_max });
    let stored = completion(|done| core.attrs.getattr(file.inode, done)).await?.attr.allocated;
    Ok(stored.min(blocks_end(file)).saturating_add(added) <= allocated_max)
}

/// The bytes of holes in whole blocks of a file.
async fn hole_bytes(core: &Rc<Core>, file: &Rc<File>, range: ByteRange) -> Result<u64, Errno> {
    let ByteRange { offset, len } = range;
    if len == 0 || !file.attributes.is_sparse() || !file.is_exclusive() {
        return Ok(0);
    }
    let len = len.min(file.size().saturating_sub(offset));
    let extents = core.io.list_extents(file, LeaseMode::Exclusive, offset, len).await?;
    Ok(extents.iter().filter(|extent| !extent.data).map(|extent| extent.len.next_multiple_of(BLOCK_SIZE_U64)).sum())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ceiling_outlasts_the_lease_of_a_closed_file_and_is_then_forgotten() {
        let quotas = Quotas::default();
        let file = InodeId(7);
        quotas.set(file, 4096, None);
        (0..100).for_each(|_| quotas.expire(|_| true));
        (0..35).for_each(|_| quotas.expire(|_| false));
        assert_eq!(quotas.allocated_max(file), Some(4096));
        (0..35).for_each(|_| quotas.expire(|_| false));
        assert_eq!(quotas.allocated_max(file), None);
    }
}
