//! The unsent bytes of a link that a thread drives.
//!
//! The reactor appends to one queue while the thread writes from another, and the thread swaps them when its own is
//! empty. The reactor writes only to close the link or to keep the bound on its output.

use super::threads;
use crate::link::Flush;
use crate::socket::WriteHalf;
use cairn_env::{BufMut, Output};
use cairn_wire::frame::Frame;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::Notify;

static COUNT: AtomicU64 = AtomicU64::new(0);

/// How many [`Offloaded`] links this process has.
pub(super) fn count() -> u64 {
    COUNT.load(Ordering::Relaxed)
}

/// What the reactor and the thread share of a link.
pub(super) struct Outbox {
    /// Never held during a system call, and taken after `sending`.
    queue: Mutex<Queue>,
    /// The bytes before those of `queue`. Whoever writes the socket holds it. None when the link has ended or is back.
    sending: Mutex<Option<Output>>,
    pub queued: Notify,
    pub recalled: Notify,
}

#[derive(Default)]
struct Queue {
    output: Output,
    /// The size of [`Outbox::sending`] before the write that may be under way.
    sending_size: usize,
    /// For the thread's pool, in place of the buffers that it has passed on.
    buffers: Vec<BufMut>,
}

/// The reactor's end. After it is dropped, the thread writes nothing more.
pub(in crate::link) struct Offloaded(Arc<Outbox>);

impl Outbox {
    /// Writes with `write` until it stops or nothing is left. It is also told how many bytes are queued behind.
    pub fn flush(&self, mut write: impl FnMut(&mut Output, usize) -> Flush) -> Flush {
        // A writer that has panicked may have left a record half sent.
        let Ok(mut sending) = self.sending.lock() else { return Flush::Failed(threads::failed()) };
        let Some(sending) = &mut *sending else { return Flush::Done };
        let mut flushed = None;
        loop {
            let mut queue = self.queue();
            if sending.is_empty() {
                std::mem::swap(sending, &mut queue.output);
            }
            queue.sending_size = sending.len();
            let behind = queue.output.len();
            drop(queue);
            match flushed {
                Some(Flush::Done) if sending.is_empty() => return Flush::Done,
                None | Some(Flush::Done) => flushed = Some(write(sending, behind)),
                Some(stopped) => return stopped,
            }
        }
    }

    /// Puts the buffers that the reactor has sent into the pool of the calling thread.
    pub fn recycle_buffers(&self) {
        let buffers = std::mem::take(&mut self.queue().buffers);
        drop(buffers);
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for a write that is under way, which the recall makes the last.
    fn take_sending(&self) -> Option<Output> {
        self.recalled.notify_one();
        self.sending.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl Offloaded {
    pub(super) fn new(unsent: Output) -> Self {
        COUNT.fetch_add(1, Ordering::Relaxed);
        let queue = Mutex::new(Queue { output: unsent, ..Queue::default() });
        let sending = Mutex::new(Some(Output::default()));
        Self(Arc::new(Outbox { queue, sending, queued: Notify::new(), recalled: Notify::new() }))
    }

    pub(super) fn outbox(&self) -> Arc<Outbox> {
        Arc::clone(&self.0)
    }

    /// Queues whole frames. The thread is sure to send them only after [`Offloaded::wake`].
    pub fn append(&self, write: impl FnOnce(&mut Output)) {
        write(&mut self.0.queue().output);
    }

    pub fn wake(&self) {
        self.0.queued.notify_one();
    }

    /// Asks the thread to give the link back.
    pub(super) fn recall(&self) {
        self.0.recalled.notify_one();
    }

    /// Bytes that wait. Those of a write that is under way still count.
    pub fn unsent_size(&self) -> usize {
        let queue = self.0.queue();
        queue.sending_size + queue.output.len()
    }

    /// Writes on the calling thread until the socket is full, or `size_max` bytes are left at most.
    pub fn flush_to(&self, socket: &WriteHalf, size_max: usize) {
        self.0.flush(|output, behind| crate::link::flush(socket, output, |left| left.len() + behind <= size_max));
    }

    /// Each thread has its own pool of buffers. Without this, the thread's would stay empty and the reactor's overflow.
    ///
    /// The thread takes them before it reads, so there are no more than its queued frames had.
    pub(super) fn replace_buffers(&self, frames: &[Frame]) {
        let sizes = frames.iter().map(|frame| frame.payload.len()).filter(|size| *size > 0);
        let mut buffers: Vec<_> = sizes.map(BufMut::recycled).collect();
        self.0.queue().buffers.append(&mut buffers);
    }

    /// All that is unsent, in order. The queued part is copied only if the thread was in the middle of a backlog.
    pub(super) fn into_output(self) -> Output {
        let sending = self.0.take_sending().filter(|sending| !sending.is_empty());
        let mut queued = std::mem::take(&mut self.0.queue().output);
        let Some(mut output) = sending else { return queued };
        while !queued.is_empty() {
            output.put(queued.front());
            queued.advance(queued.front().len());
        }
        output
    }
}

impl Drop for Offloaded {
    fn drop(&mut self) {
        self.0.take_sending();
        COUNT.fetch_sub(1, Ordering::Relaxed);
    }
}
