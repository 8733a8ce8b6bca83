//! Tracks the callers of pending requests, and interrupts those that are being killed.
//!
//! A process cannot exit while its FUSE request is unanswered. The kernel cancels a request with `FUSE_INTERRUPT`, but
//! that message does not reach this crate. So once a second the mount looks in `/proc` at each caller that has waited
//! for over a second, whether for free space, a metadata quorum, enough replicas or another client's lease. A caller
//! that is being killed gets `EINTR`. Its operation continues and may still take effect, but not in a later session
//! (`Context::may_be_superseded`). The order of other operations does not change.

use crate::Errno;
use crate::context::Context;
use crate::convert::of_inode;
use crate::core::{Core, Done};
use crate::file::handles::HandleTable;
use crate::invariants::CHECKED_MAX;
use crate::ops::stale_lookup::Retries;
use cairn_stdx::FixedMap;
use cairn_types::InodeId;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

/// The flag of an exiting task, from `linux/sched.handle`.
const PF_EXITING: u64 = 4;
// Field numbers in proc_pid_stat(5).
const STAT_FLAGS: usize = 9;
const STAT_EXIT_CODE: usize = 52;

/// Who waits for an operation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Caller {
    /// The thread that asked; zero when it is not known.
    Thread(u32),
    /// The page cache, which writes back what some process wrote. Whoever has the file open for writing may wait for it
    /// in `fsync`, `close` or its own exit.
    Cache(InodeId),
}

/// Whether a process is terminating, according to `/proc`.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
struct ExitState {
    /// A fatal signal is pending or has been delivered.
    killed: bool,
    /// It is in exit(2), which closes its files.
    exiting: bool,
    gone: bool,
}

struct PendingRequest {
    caller: Caller,
    since_tick: u64,
    reply: Rc<dyn Interruptible>,
}

trait Interruptible {
    fn interrupt(&self);
}

struct PendingReply<T>(Cell<Option<Done<T>>>);

impl<T> Interruptible for PendingReply<T> {
    fn interrupt(&self) {
        if let Some(done) = self.0.take() {
            done(Err(Errno::EINTR));
        }
    }
}

impl ExitState {
    fn of(pid: u32) -> Self {
        let read = |name| std::fs::read_to_string(format!("/proc/{pid}/{name}"));
        match (read("status"), read("stat")) {
            (Ok(status), Ok(stat)) => Self::parse(&status, &stat),
            (Err(error), _) | (_, Err(error)) => {
                let gone = error.kind() == std::io::ErrorKind::NotFound || error.raw_os_error() == Some(libc::ESRCH);
                Self { gone, ..Self::default() }
            }
        }
    }

    /// A pending fatal signal shows as SIGKILL in the `status` of each thread. A delivered one shows in the flags and
    /// the exit code in `stat`.
    fn parse(status: &str, stat: &str) -> Self {
        let masks = status.lines().filter_map(|line| line.strip_prefix("SigPnd:").or(line.strip_prefix("ShdPnd:")));
        let kill = 1u64 << (libc::SIGKILL - 1);
        let pending = masks.filter_map(|mask| u64::from_str_radix(mask.trim(), 16).ok()).any(|mask| mask & kill != 0);
        // The name, in parentheses, may hold anything; the third field follows it.
        let fields: Vec<&str> = stat.rsplit_once(')').map_or(Vec::new(), |(_, rest)| rest.split_whitespace().collect());
        let field = |number: usize| fields.get(number - 3).and_then(|text| text.parse::<u64>().ok()).unwrap_or(0);
        let exiting = field(STAT_FLAGS) & PF_EXITING != 0;
        let signal = field(STAT_EXIT_CODE) & 0x7f;
        Self { killed: pending || (exiting && signal != 0), exiting, gone: false }
    }
}

/// Watches a waiting thread for any signal, where a wait may last indefinitely.
pub(crate) struct Signals {
    thread: u32,
    /// The signals for the whole process that were pending at the last look.
    shared: u64,
}

impl Signals {
    pub fn of(thread: u32) -> Self {
        Self { thread, shared: 0 }
    }

    /// True only if this very thread will take a signal. The kernel turns `EINTR` into a restart of the system call,
    /// which works only on the way to a signal handler.
    pub fn is_interrupted(&mut self) -> bool {
        let status = |thread: u32| std::fs::read_to_string(format!("/proc/{thread}/status")).unwrap_or_default();
        let mask = |status: &str, name: &str| {
            let field = status.lines().find_map(|line| line.strip_prefix(name));
            field.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0)
        };
        let own = status(self.thread);
        let accepted = !mask(&own, "SigBlk:");
        let pending = mask(&own, "ShdPnd:");
        // A thread that is not waiting takes a signal for the process at once. The main thread is offered it first.
        let still_pending = std::mem::replace(&mut self.shared, pending) & pending & accepted;
        let is_ours = || {
            let process = process_of(self.thread);
            process == self.thread || still_pending & mask(&status(process), "SigBlk:") != 0
        };
        mask(&own, "SigPnd:") & accepted != 0 || (still_pending != 0 && is_ours())
    }
}

/// The process a thread belongs to; zero when it cannot be told.
pub fn process_of(thread: u32) -> u32 {
    let status = std::fs::read_to_string(format!("/proc/{thread}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("Tgid:"));
    line.and_then(|number| number.trim().parse().ok()).unwrap_or(0)
}

/// The requests that have no reply yet, with their callers.
pub struct Waits {
    waiting: RefCell<FixedMap<u64, PendingRequest>>,
    next: Cell<u64>,

    context: Rc<Context>,
    handles: Rc<HandleTable>,
    retries: Rc<Retries>,
}

impl Waits {
    pub(crate) fn new(context: &Rc<Context>, handles: &Rc<HandleTable>, retries: &Rc<Retries>) -> Rc<Self> {
        Rc::new(Self {
            waiting: RefCell::default(),
            next: Cell::default(),
            context: Rc::clone(context),
            handles: Rc::clone(handles),
            retries: Rc::clone(retries),
        })
    }

    pub(crate) fn check(&self) {
        for number in self.waiting.borrow().keys().take(CHECKED_MAX) {
            assert!(*number < self.next.get(), "a new request would replace request {number}");
        }
    }

    /// Wraps `done`, so that a caller that is being killed gets `EINTR` after a second. A result that arrives later
    /// goes to `late`, which frees what the caller would have freed.
    pub(crate) fn until_killed<T: 'static>(
        self: &Rc<Self>,
        caller: Caller,
        done: Done<T>,
        late: impl FnOnce(T) + 'static,
    ) -> Done<T> {
        let wait = Rc::new(PendingReply(Cell::new(Some(done))));
        let number = self.next.get();
        self.next.set(number + 1);
        let entry = PendingRequest {
            caller,
            since_tick: self.context.now_tick(),
            reply: Rc::clone(&wait) as Rc<dyn Interruptible>,
        };
        self.waiting.borrow_mut().insert(number, entry);
        let this = Rc::clone(self);
        Box::new(move |result| {
            this.waiting.borrow_mut().remove(&number);
            if result.as_ref().is_err_and(|errno| *errno == Errno::ESTALE) {
                this.retries.expect_retry(caller);
            }
            match (wait.0.take(), result) {
                (Some(done), result) => done(result),
                (None, Ok(answer)) => late(answer),
                (None, Err(_)) => {}
            }
        })
    }

    pub(crate) fn count(&self) -> usize {
        self.waiting.borrow().len()
    }

    /// Seconds since the oldest request without an answer came.
    pub(crate) fn longest_wait(&self) -> u64 {
        let oldest = self.waiting.borrow().values().map(|request| request.since_tick).min();
        oldest.map_or(0, |since| self.context.now_tick().saturating_sub(since))
    }

    /// Fails the requests of callers that are being killed with `EINTR`.
    pub(crate) fn interrupt_killed(&self) {
        let now = self.context.now_tick();
        let waiting = self.waiting.borrow();
        let overdue = waiting.iter().filter(|(_, request)| request.since_tick + 1 < now);
        let overdue: Vec<(u64, Caller)> = overdue.map(|(number, request)| (*number, request.caller)).collect();
        drop(waiting);
        let mut known = BTreeMap::new();
        for (number, caller) in overdue {
            let state: &mut ExitState = known.entry(caller).or_insert_with(|| self.exit_state(caller));
            // A caller with a pending request exists, even if `/proc` does not show it.
            if state.killed || state.exiting {
                let entry = self.waiting.borrow_mut().remove(&number);
                if let Some(request) = entry {
                    self.context.count_kill();
                    request.reply.interrupt();
                }
            }
        }
    }

    /// True when the caller has exited, or will as soon as it gets its reply.
    pub(crate) fn is_abandoned_by(&self, caller: Caller) -> bool {
        let ExitState { killed, exiting, gone } = self.exit_state(caller);
        killed || exiting || gone
    }

    fn exit_state(&self, caller: Caller) -> ExitState {
        match caller {
            Caller::Thread(0) => ExitState::default(),
            Caller::Thread(thread) => ExitState::of(thread),
            Caller::Cache(inode) => {
                // Only a kill counts. A process that exits normally wants its data stored, and one that is gone has
                // passed its descriptor on.
                let handles = self.handles.all();
                let mut writers =
                    handles.values().filter(|handle| handle.writer && handle.file.inode == inode).peekable();
                let killed = writers.peek().is_some()
                    && writers.all(|handle| handle.opener.get() != 0 && ExitState::of(handle.opener.get()).killed);
                ExitState { killed, ..ExitState::default() }
            }
        }
    }
}

impl Core {
    /// Wraps `done`, so that a caller that is being killed gets `EINTR`. A result that arrives later goes to `late`.
    pub fn until_killed<T: 'static>(
        self: &Rc<Self>,
        caller: Caller,
        done: Done<T>,
        late: impl FnOnce(&Rc<Self>, T) + 'static,
    ) -> Done<T> {
        let core = Rc::clone(self);
        self.waits.until_killed(caller, done, move |answer| late(&core, answer))
    }

    /// As [`Core::until_killed`], for a result that needs no cleanup.
    pub fn answer_to<T: 'static>(self: &Rc<Self>, caller: Caller, done: Done<T>) -> Done<T> {
        self.waits.until_killed(caller, done, |_| ())
    }

    /// As [`Core::answer_to`], for a request that names only an inode. `ENOENT` becomes `ESTALE`.
    pub fn answer_about_inode<T: 'static>(self: &Rc<Self>, caller: Caller, done: Done<T>) -> Done<T> {
        let done = self.answer_to(caller, done);
        Box::new(|result| done(result.map_err(of_inode)))
    }

    /// Records the process that opened a handle. Zero stands for an unknown one.
    pub fn opened_by(&self, handle: u64, process: u32) {
        self.handles.set_opener(handle, process);
    }

    /// Seconds since the oldest request without an answer came.
    pub fn longest_wait(&self) -> u64 {
        self.waits.longest_wait()
    }
}

#[cfg(test)]
mod tests {
    use super::{ExitState, process_of};

    #[test]
    fn a_kill_is_seen_before_and_after_it_is_taken() {
        let status = |own: &str, shared: &str| format!("Name:\tdd\nSigPnd:\t{own}\nShdPnd:\t{shared}\nSigBlk:\tffff\n");
        let stat = |flags: u32, code: u32| format!("7 (a ) b) D 1 7 7 0 -1 {flags} {}{code}\n", "0 ".repeat(42));
        let of = |own, shared, flags, code| ExitState::parse(&status(own, shared), &stat(flags, code));
        let none = "0000000000000000";
        let other = "0000000000000002";
        let kill = "0000000000000100";
        assert_eq!(of(none, other, 0x40_0000, 0), ExitState::default());
        assert!(of(kill, other, 0x40_0000, 0).killed);
        assert!(of(none, kill, 0x40_0000, 0).killed);
        assert_eq!(of(none, none, 0x40_0004, 9), ExitState { killed: true, exiting: true, gone: false });
        assert_eq!(of(none, none, 0x40_0004, 1 << 8), ExitState { killed: false, exiting: true, gone: false });
        assert_eq!(ExitState::parse("SigBlk:\t0000000000000100\n", ""), ExitState::default());
    }

    #[test]
    fn this_process_is_not_ending() {
        let me = std::process::id();
        assert_eq!((ExitState::of(me), process_of(me)), (ExitState::default(), me));
        assert!(ExitState::of(u32::MAX).gone);
    }
}
