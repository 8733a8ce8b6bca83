//! Tracks the callers of pending requests, and interrupts those that are being killed.
//!
//! A process cannot exit while its FUSE request is unanswered. The kernel cancels a request with `FUSE_INTERRUPT`, but
//! that message does not reach this crate. So once a second the mount looks in `/proc` at each caller that has waited
//! for over a second, whether for free space, a metadata quorum, enough replicas or another client's lease. A caller
//! that is being killed gets `EINTR`. Its operation continues and may still take effect, as on any network file system.
//! The order of other operations does not change.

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

/// Flag of a task that is on its way out.
const PF_EXITING: u64 = 4;

/// Who waits for an operation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Caller {
    /// The thread that asked; zero when it is not known.
    Thread(u32),
    /// The page cache, which writes back what some process wrote. Whoever has the file open for writing may wait for it
    /// in `fsync`, `close` or its own exit.
    Cache(InodeId),
}

/// How far a process is from its end.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
struct Ending {
    /// A signal ends it, now or as soon as it is let go.
    killed: bool,
    /// It closes what it has.
    exiting: bool,
    gone: bool,
}

/// A request without an answer: who waits, since which tick, and how to answer.
type Waiting = (Caller, u64, Rc<dyn GiveUp>);

trait GiveUp {
    fn give_up(&self);
}

struct Wait<T>(Cell<Option<Done<T>>>);

impl<T> GiveUp for Wait<T> {
    fn give_up(&self) {
        if let Some(done) = self.0.take() {
            done(Err(Errno::EINTR));
        }
    }
}

impl Ending {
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

    /// From the pending signals in `status`, among which one that ends a process shows as SIGKILL in each thread, and
    /// from flags and exit code in `stat`, where it stands when the signal was taken.
    fn parse(status: &str, stat: &str) -> Self {
        let masks = status.lines().filter_map(|line| line.strip_prefix("SigPnd:").or(line.strip_prefix("ShdPnd:")));
        let kill = 1u64 << (libc::SIGKILL - 1);
        let pending = masks.filter_map(|mask| u64::from_str_radix(mask.trim(), 16).ok()).any(|mask| mask & kill != 0);
        // The name, in parentheses, may hold anything; the third field follows it.
        let fields: Vec<&str> = stat.rsplit_once(')').map_or(Vec::new(), |(_, rest)| rest.split_whitespace().collect());
        let field = |number: usize| fields.get(number - 3).and_then(|text| text.parse::<u64>().ok()).unwrap_or(0);
        let exiting = field(9) & PF_EXITING != 0;
        let signal = field(52) & 0x7f;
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
        let lasting = std::mem::replace(&mut self.shared, pending) & pending & accepted;
        let is_ours = || {
            let process = process_of(self.thread);
            process == self.thread || lasting & mask(&status(process), "SigBlk:") != 0
        };
        mask(&own, "SigPnd:") & accepted != 0 || (lasting != 0 && is_ours())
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
    waiting: RefCell<FixedMap<u64, Waiting>>,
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

    /// The same answer, or `EINTR` when the caller is being killed after it has waited for a second. `late` undoes what
    /// only the caller could have: an answer that comes after that.
    pub(crate) fn until_killed<T: 'static>(
        self: &Rc<Self>,
        caller: Caller,
        done: Done<T>,
        late: impl FnOnce(T) + 'static,
    ) -> Done<T> {
        let wait = Rc::new(Wait(Cell::new(Some(done))));
        let number = self.next.get();
        self.next.set(number + 1);
        let entry = (caller, self.context.now_tick(), Rc::clone(&wait) as Rc<dyn GiveUp>);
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

    /// Seconds since the oldest request without an answer came.
    pub(crate) fn longest_wait(&self) -> u64 {
        let oldest = self.waiting.borrow().values().map(|(_, since, _)| *since).min();
        oldest.map_or(0, |since| self.context.now_tick().saturating_sub(since))
    }

    /// Answers those who are being killed.
    pub(crate) fn interrupt_killed(&self) {
        let now = self.context.now_tick();
        let waiting = self.waiting.borrow();
        let long = waiting.iter().filter(|(_, (_, since, _))| since + 1 < now);
        let long: Vec<(u64, Caller)> = long.map(|(number, (caller, ..))| (*number, *caller)).collect();
        drop(waiting);
        let mut known = BTreeMap::new();
        for (number, caller) in long {
            let ending: &mut Ending = known.entry(caller).or_insert_with(|| self.exit_state(caller));
            // Who waits in the kernel is there, also where the process table does not show it to us.
            if ending.killed || ending.exiting {
                let entry = self.waiting.borrow_mut().remove(&number);
                if let Some((.., wait)) = entry {
                    wait.give_up();
                }
            }
        }
    }

    /// True when nobody waits any more, or whoever does is about to die as soon as it is let go.
    pub(crate) fn is_abandoned_by(&self, caller: Caller) -> bool {
        let Ending { killed, exiting, gone } = self.exit_state(caller);
        killed || exiting || gone
    }

    fn exit_state(&self, caller: Caller) -> Ending {
        match caller {
            Caller::Thread(0) => Ending::default(),
            Caller::Thread(thread) => Ending::of(thread),
            Caller::Cache(inode) => {
                // A process that ends by itself wants its data kept. One that is gone has left the file to another.
                let handles = self.handles.all();
                let mut writers = handles.values().filter(|h| h.writer && h.file.inode == inode).peekable();
                let killed = writers.peek().is_some()
                    && writers.all(|h| h.opener.get() != 0 && Ending::of(h.opener.get()).killed);
                Ending { killed, ..Ending::default() }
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

    /// As `Waits::until_killed` where an answer nobody hears leaves nothing behind.
    pub fn answer_to<T: 'static>(self: &Rc<Self>, caller: Caller, done: Done<T>) -> Done<T> {
        self.waits.until_killed(caller, done, |_| ())
    }

    /// As [`Core::answer_to`] for a request that names an inode and nothing else: one that is gone is stale.
    pub fn answer_about_inode<T: 'static>(self: &Rc<Self>, caller: Caller, done: Done<T>) -> Done<T> {
        let done = self.answer_to(caller, done);
        Box::new(|result| done(result.map_err(of_inode)))
    }

    /// Notes who opened a file, where that counts.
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
    use super::{Ending, process_of};

    #[test]
    fn a_kill_is_seen_before_and_after_it_is_taken() {
        let status = |own: &str, shared: &str| format!("Name:\tdd\nSigPnd:\t{own}\nShdPnd:\t{shared}\nSigBlk:\tffff\n");
        let stat = |flags: u32, code: u32| format!("7 (a ) b) D 1 7 7 0 -1 {flags} {}{code}\n", "0 ".repeat(42));
        let of = |own, shared, flags, code| Ending::parse(&status(own, shared), &stat(flags, code));
        let none = "0000000000000000";
        let other = "0000000000000002";
        let kill = "0000000000000100";
        assert_eq!(of(none, other, 0x40_0000, 0), Ending::default());
        assert!(of(kill, other, 0x40_0000, 0).killed);
        assert!(of(none, kill, 0x40_0000, 0).killed);
        assert_eq!(of(none, none, 0x40_0004, 9), Ending { killed: true, exiting: true, gone: false });
        assert_eq!(of(none, none, 0x40_0004, 1 << 8), Ending { killed: false, exiting: true, gone: false });
        assert_eq!(Ending::parse("SigBlk:\t0000000000000100\n", ""), Ending::default());
    }

    #[test]
    fn this_process_is_not_ending() {
        let me = std::process::id();
        assert_eq!((Ending::of(me), process_of(me)), (Ending::default(), me));
        assert!(Ending::of(u32::MAX).gone);
    }
}
