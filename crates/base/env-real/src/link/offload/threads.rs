//! The link threads of a process. Each has a runtime of its own, with one task for each link that it drives.

use super::outbox::Outbox;
use crate::cutter::Cutter;
use crate::link::{self, Flush, READ_BUDGET, receive};
use crate::socket::{ReadHalf, TcpHalves, WriteHalf};
use crate::workers::Workers;
use cairn_env::BufMut;
use cairn_wire::LinkError;
use cairn_wire::frame::Frame;
use std::future::poll_fn;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::task::{Context, Poll};
use tokio::sync::{mpsc, oneshot};

/// Batches of one link that wait for the reactor. Beyond them the thread leaves the bytes in the socket.
pub(super) const BATCHES_MAX: usize = 4;
const SCRATCH_SIZE: usize = 128 << 10;
/// The smallest payload takes a page of memory.
const FRAME_COST: usize = 4096;

static OF_PROCESS: LazyLock<Arc<LinkThreads>> = LazyLock::new(|| LinkThreads::new(Workers::of_process().count()));

type Job = Box<dyn FnOnce() + Send>;

/// Each thread starts with its first link, and lasts as long as this.
pub(super) struct LinkThreads {
    threads: Vec<OnceLock<LinkThread>>,
    next: AtomicUsize,
}

/// Its queue holds at most one job for each link.
pub(super) struct LinkThread(pub mpsc::UnboundedSender<Job>);

/// Frames in the order of their arrival.
#[derive(Default)]
pub(super) struct Batch {
    pub frames: Vec<Frame>,
    /// About the memory that they take. A batch ends with the receive that brings it to [`READ_BUDGET`].
    pub size: usize,
}

/// What comes from the thread that drives a link.
pub(super) struct Driven {
    pub batches: mpsc::Receiver<Batch>,
    /// After the last batch: the link if it was called back, or why it has ended. Nothing if the thread has failed.
    pub end: oneshot::Receiver<Result<(TcpHalves, Cutter), LinkError>>,
}

pub(super) fn failed() -> LinkError {
    "the thread of the link has failed".into()
}

impl LinkThreads {
    /// As many as the process has workers; none if that is zero.
    pub fn of_process() -> Option<Arc<Self>> {
        (Workers::of_process().count() > 0).then(|| Arc::clone(&OF_PROCESS))
    }

    pub fn new(count: usize) -> Arc<Self> {
        Arc::new(Self { threads: (0..count).map(|_| OnceLock::new()).collect(), next: AtomicUsize::new(0) })
    }

    /// The threads that are alive take turns.
    pub fn next(&self) -> Option<&LinkThread> {
        let first = self.next.fetch_add(1, Ordering::Relaxed);
        let count = self.threads.len();
        let mut threads = (0..count).map(|step| self.threads[(first % count + step) % count].get_or_init(start));
        threads.find(|thread| !thread.0.is_closed())
    }
}

fn start() -> LinkThread {
    let (sender, mut jobs) = mpsc::unbounded_channel::<Job>();
    let complain = |error| crate::log::write_line(&format!("could not start a link thread: {error}"));
    let serve = async move {
        crate::sys::ask_for_short_slices(crate::reactor::SLICE);
        while let Some(job) = jobs.recv().await {
            job();
        }
    };
    let run = move || crate::block_on_local(serve).unwrap_or_else(complain);
    std::thread::Builder::new().name("link".to_owned()).spawn(run).map_or_else(complain, drop);
    LinkThread(sender)
}

impl LinkThread {
    /// Sends what is in `outbox` and receives frames, until the link fails or is called back.
    pub fn drive(&self, halves: TcpHalves, mut cutter: Cutter, outbox: Arc<Outbox>) -> Driven {
        let (sender, batches) = mpsc::channel(BATCHES_MAX);
        let (report, end) = oneshot::channel();
        let task = async move || {
            let (mut read, write) = halves.into_halves();
            let outcome = tokio::select! {
                biased;
                () = outbox.recalled.notified() => Ok(()),
                reason = send(&write, &outbox) => Err(reason),
                reason = receive(&mut read, &mut cutter, &outbox, sender) => Err(reason),
            };
            let halves = outcome.and_then(|()| TcpHalves::leave_runtime(read, &write).map_err(|_| failed()));
            // Nobody listens if the reactor has closed the link.
            let _ = report.send(halves.map(|halves| (halves, cutter)));
        };
        // A thread that has just ended drops the job, which `end` tells.
        let _ = self.0.send(Box::new(move || drop(crate::spawn_local(task()))));
        Driven { batches, end }
    }
}

/// Ends only with a failure. It may be cancelled: it keeps no bytes of its own.
async fn send(socket: &WriteHalf, outbox: &Outbox) -> LinkError {
    loop {
        // One write at a time, so that a steady sender leaves time for receiving and for the other links.
        let mut has_written = false;
        let flushed = outbox.flush(|output, _| {
            if std::mem::replace(&mut has_written, true) { Flush::Paused } else { link::flush_briefly(socket, output) }
        });
        match flushed {
            Flush::Done => outbox.queued.notified().await,
            Flush::Failed(reason) => return reason,
            stopped => link::wait_to_write(socket, &stopped).await,
        }
    }
}

/// Ends only with a failure. It may be cancelled: a batch has its place in the queue before it is read.
async fn receive(read: &mut ReadHalf, cutter: &mut Cutter, outbox: &Outbox, sender: mpsc::Sender<Batch>) -> LinkError {
    loop {
        let Ok(place) = sender.reserve().await else { return "the link was closed".into() };
        let (batch, failure) = poll_fn(|cx| poll_batch(cx, read, cutter, outbox)).await;
        let is_full = batch.size >= READ_BUDGET;
        if !batch.frames.is_empty() {
            place.send(batch);
        }
        match failure {
            Some(reason) => return reason,
            None if is_full => tokio::task::yield_now().await,
            None => {}
        }
    }
}

/// The frames that have arrived, and the failure behind them if the link has ended.
fn poll_batch(
    cx: &mut Context<'_>,
    read: &mut ReadHalf,
    cutter: &mut Cutter,
    outbox: &Outbox,
) -> Poll<(Batch, Option<LinkError>)> {
    outbox.recycle_buffers();
    let mut batch = Batch::default();
    let mut scratch = BufMut::recycled(SCRATCH_SIZE);
    while batch.size < READ_BUDGET {
        let received = receive::poll_frames(cx, read, cutter, &mut scratch, |frame| {
            batch.size += if frame.payload.is_empty() { size_of::<Frame>() } else { FRAME_COST };
            batch.frames.push(frame);
            Ok(ControlFlow::Continue(()))
        });
        match received {
            Poll::Ready(Ok(size)) => batch.size += size,
            Poll::Ready(Err(reason)) => return Poll::Ready((batch, Some(reason))),
            Poll::Pending if batch.frames.is_empty() => return Poll::Pending,
            Poll::Pending => break,
        }
    }
    Poll::Ready((batch, None))
}
