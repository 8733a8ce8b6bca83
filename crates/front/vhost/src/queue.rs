//! A running virtqueue: the task that takes its requests, and the completions that answer them.
//!
//! A kick wakes the task, which submits all available requests in one turn of the client. A completion fills the used
//! ring at once. If it was the last in flight it also interrupts the guest; otherwise it leaves that to the task, so
//! that the completions of one turn share an interrupt. While the thread polls, the task watches a busy ring
//! and asks for no kicks.

use crate::dirty_log::DirtyLog;
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::memory::Memory;
use crate::request::{Command, Outcome, Response};
use crate::ring::{Chain, Ring, UsedLog};
use cairn_env::block::{BlockOp, BlockReply, BlockResult};
use cairn_env_real::event_loop::{self, Watch};
use std::cell::{Cell, RefCell};
use std::fs::File;
use std::future::poll_fn;
use std::io::Write;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use tokio::sync::Notify;

/// No request is taken while those in flight on all queues transfer this many bytes.
const BYTES_IN_FLIGHT_MAX: u64 = 64 << 20;
/// The same while writes wait for space, so that the reads and discards behind them go on.
const BYTES_WAITING_MAX: u64 = 512 << 20;
/// Requests that a queue takes before other tasks get their turn.
const BATCH_MAX: usize = 256;
/// Times that an empty ring is looked at before the guest is asked to kick again. Each takes a microsecond or more.
const LOOKS_MAX: u32 = 256;
/// Failed requests that are logged for one connection.
const FAILURES_LOGGED_MAX: u32 = 20;

/// What the queues of one connection share.
pub(crate) struct Shared {
    pub disk: Disk,
    pub memory: RefCell<Memory>,
    pub log: Rc<DirtyLog>,
    /// The guest cannot flush, so each change must be durable when it completes.
    pub is_write_through: Cell<bool>,
    /// Whether the thread stays awake anyway.
    pub is_polling: Cell<fn() -> bool>,
    bytes_in_flight: Cell<u64>,
    /// The tasks that wait for `bytes_in_flight` to fall.
    throttled: RefCell<Vec<Waker>>,
    failures: Cell<u32>,
}

impl Shared {
    pub fn new(disk: Disk, memory: Memory) -> Rc<Self> {
        Rc::new(Self {
            disk,
            memory: RefCell::new(memory),
            log: Rc::default(),
            is_write_through: Cell::new(true),
            is_polling: Cell::new(cairn_env_real::is_polling),
            bytes_in_flight: Cell::new(0),
            throttled: RefCell::default(),
            failures: Cell::new(0),
        })
    }

    fn failed(&self, why: &dyn std::fmt::Display) -> Outcome {
        let count = self.failures.get().saturating_add(1);
        self.failures.set(count);
        if count <= FAILURES_LOGGED_MAX {
            let more = if count == FAILURES_LOGGED_MAX { "; further failures are not logged" } else { "" };
            tracing::warn!("{}: a request failed: {why}{more}", self.disk.name);
        }
        Outcome::Failed
    }

    fn wake_throttled(&self) {
        if !self.throttled.borrow().is_empty() {
            self.throttled.take().into_iter().for_each(Waker::wake);
        }
    }

    fn throttle(&self, waker: &Waker) -> bool {
        let bytes = self.bytes_in_flight.get();
        if bytes < BYTES_IN_FLIGHT_MAX || (bytes < BYTES_WAITING_MAX && cairn_access::is_waiting_for_space()) {
            return false;
        }
        let mut throttled = self.throttled.borrow_mut();
        if !throttled.iter().any(|other| other.will_wake(waker)) {
            throttled.push(waker.clone());
        }
        true
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Running,
    /// Takes no new requests, and completes those that it has.
    Stopping,
    /// The ring is broken or the front end is gone: guest memory is no longer touched.
    Abandoned,
}

pub(crate) struct Queue {
    shared: Rc<Shared>,
    ring: RefCell<Ring>,
    call: RefCell<Option<Rc<File>>>,
    phase: Cell<Phase>,
    in_flight: Cell<usize>,
    looks_left: Cell<u32>,
    task: RefCell<Waker>,
    has_ended: Cell<bool>,
    ended: Notify,
}

impl Queue {
    /// Serves the ring until it is stopped or abandoned.
    pub fn start(shared: Rc<Shared>, ring: Ring, kick: &File, call: Option<Rc<File>>) -> Result<Rc<Self>> {
        let kick = Watch::readable(kick.try_clone()?)?;
        let queue = Rc::new(Self {
            shared,
            ring: RefCell::new(ring),
            call: RefCell::default(),
            phase: Cell::new(Phase::Running),
            in_flight: Cell::new(0),
            looks_left: Cell::new(0),
            task: RefCell::new(Waker::noop().clone()),
            has_ended: Cell::new(false),
            ended: Notify::new(),
        });
        queue.set_call(call);
        let this = Rc::clone(&queue);
        let mut chain = Chain::default();
        event_loop::spawn(Box::pin(async move {
            poll_fn(|cx| this.poll(cx, &kick, &mut chain)).await;
            this.has_ended.set(true);
            this.ended.notify_waiters();
        }));
        Ok(queue)
    }

    /// Also interrupts the guest, which may have missed a completion while there was no descriptor or no server.
    pub fn set_call(&self, call: Option<Rc<File>>) {
        self.call.replace(call);
        self.interrupt();
    }

    pub fn set_used_log(&self, used_log: Option<UsedLog>) {
        self.ring.borrow_mut().set_used_log(used_log);
    }

    /// Takes no more requests. [`Queue::ended`] follows when those in flight are completed.
    pub fn stop(&self) {
        if self.phase.get() == Phase::Running {
            self.phase.set(Phase::Stopping);
            self.task.borrow().wake_by_ref();
        }
    }

    /// As [`Queue::stop`], but requests in flight are not completed. A front end that reconnects has them repeated.
    pub fn abandon(&self) {
        self.phase.set(Phase::Abandoned);
        self.task.borrow().wake_by_ref();
    }

    /// Waits until the device has answered every request, and returns the next index of the available ring.
    pub async fn ended(&self) -> u16 {
        while !self.has_ended.get() {
            self.ended.notified().await;
        }
        self.ring.borrow().next_available()
    }

    /// Follows [`Queue::ended`] if the guest may go on under another front end.
    pub fn mark_drained(&self, token: Option<u16>) {
        if self.phase.get() == Phase::Stopping {
            let marked = self.ring.borrow().mark_drained(token);
            marked.unwrap_or_else(|error| self.fail(&error));
        }
    }

    fn poll(self: &Rc<Self>, cx: &mut Context<'_>, kick: &Watch<File>, chain: &mut Chain) -> Poll<()> {
        self.task.borrow_mut().clone_from(cx.waker());
        // Each write to an eventfd is an edge for epoll, so its counter is never read. That saves a system call.
        while self.phase.get() == Phase::Running
            && let Poll::Ready(ready) = kick.poll_ready(cx)
        {
            match ready {
                Ok(ready) if ready.is_closed() => self.fail(&Error::Protocol("its kick was closed")),
                Ok(ready) => ready.clear(),
                Err(error) => self.fail(&error.into()),
            }
        }
        self.notify();
        if let Err(error) = self.take_requests(cx, chain) {
            self.fail(&error);
        }
        if self.in_flight.get() > 0 || self.may_take() {
            return Poll::Pending;
        }
        self.notify();
        Poll::Ready(())
    }

    /// Requests of an earlier server count as in flight, so a stop waits for them too.
    fn may_take(&self) -> bool {
        match self.phase.get() {
            Phase::Running => true,
            Phase::Stopping => self.ring.borrow().has_repeated(),
            Phase::Abandoned => false,
        }
    }

    fn take_requests(self: &Rc<Self>, cx: &mut Context<'_>, chain: &mut Chain) -> Result<()> {
        for _ in 0..BATCH_MAX {
            if !self.may_take() || self.shared.throttle(cx.waker()) {
                return Ok(());
            }
            if self.looks_left.get() > 0 && self.shared.is_polling.get()() && !self.ring.borrow().has_request()? {
                self.looks_left.set(self.looks_left.get() - 1);
                event_loop::wake_after_events(cx);
                return Ok(());
            }
            let Some(head) = self.ring.borrow_mut().take()? else { return Ok(()) };
            self.looks_left.set(LOOKS_MAX);
            let memory = Rc::clone(&self.shared.memory.borrow());
            self.ring.borrow().walk(head, &memory, chain)?;
            let response = Response::new(memory, chain)?;
            self.in_flight.set(self.in_flight.get() + 1);
            match response.command(&chain.readable, self.shared.is_write_through.get()) {
                Ok(Command::Device(op)) => self.submit(head, response, op),
                Ok(Command::Serial) => self.complete(head, &response, &response.serial(&self.shared.disk.serial)),
                Ok(Command::Unsupported) => self.complete(head, &response, &Outcome::Unsupported),
                Err(error) => self.complete(head, &response, &self.shared.failed(&error)),
            }
        }
        cx.waker().wake_by_ref();
        Ok(())
    }

    fn submit(self: &Rc<Self>, head: u16, response: Response, op: BlockOp) {
        let bytes = match &op {
            BlockOp::Read { len, .. } => u64::from(*len),
            BlockOp::Write { data, .. } => data.len() as u64,
            _ => 0,
        };
        self.shared.bytes_in_flight.set(self.shared.bytes_in_flight.get() + bytes);
        let queue = Rc::clone(self);
        let done = move |result: BlockResult| {
            let shared = &queue.shared;
            shared.bytes_in_flight.set(shared.bytes_in_flight.get() - bytes);
            shared.wake_throttled();
            let outcome = match result {
                Ok(BlockReply::Data(pieces)) => Outcome::Done(pieces),
                Ok(_) => Outcome::Done(Default::default()),
                Err(error) => shared.failed(&error),
            };
            queue.complete(head, &response, &outcome);
        };
        // Virtio has no status for a full disk, and a guest gives up its file system after an I/O error.
        let queue = Rc::clone(self);
        let is_wanted = move || {
            queue.shared.wake_throttled();
            queue.phase.get() != Phase::Abandoned
        };
        cairn_access::submit_waiting(&self.shared.disk.device, op, is_wanted, Box::new(done));
    }

    fn complete(&self, head: u16, response: &Response, outcome: &Outcome) {
        self.in_flight.set(self.in_flight.get() - 1);
        if self.phase.get() != Phase::Abandoned {
            let written = response.write(outcome, &self.shared.log);
            let completed = written.and_then(|written| self.ring.borrow_mut().complete(head, written));
            completed.unwrap_or_else(|error| self.fail(&error));
        }
        if self.in_flight.get() == 0 && self.phase.get() == Phase::Running {
            self.notify();
        } else {
            self.task.borrow().wake_by_ref();
        }
    }

    fn notify(&self) {
        if self.phase.get() == Phase::Abandoned {
            return;
        }
        let is_needed = self.ring.borrow_mut().needs_interrupt();
        match is_needed {
            Ok(true) => self.interrupt(),
            Ok(false) => {}
            Err(error) => self.fail(&error),
        }
    }

    fn interrupt(&self) {
        if let Some(mut call) = self.call.borrow().as_deref() {
            // It fails only if the counter is full, and then an interrupt is pending.
            let _ = call.write_all(&1u64.to_ne_bytes());
        }
    }

    fn fail(&self, error: &Error) {
        tracing::warn!("{}: a queue is stopped until the guest resets the disk: {error}", self.shared.disk.name);
        self.abandon();
    }
}
