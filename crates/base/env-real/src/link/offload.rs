//! Hands the busy TCP links of a saturated client to link threads, and takes them back when the load ends. Design:
//! `docs/design/runtime.md`, "Link threads".
//!
//! A link keeps its entry and its reading task on the reactor. While a thread drives the socket, that task steps the
//! frames that the thread has cut, so removing the entry still ends all events of the link. The socket returns behind
//! the last of these frames, and unsent bytes move with it, so no frame overtakes another in either direction.

mod load;
mod outbox;
#[cfg(test)]
mod tests;
mod threads;

pub(super) use outbox::Offloaded;

use super::{Links, READ_BUDGET, step_frame};
use crate::cutter::Cutter;
use crate::reactor::Inner;
use crate::socket::{ReadHalf, TcpHalves};
use crate::{clock, sys};
use cairn_types::{Duration, NodeId};
use cairn_wire::frame::FrameKind;
use cairn_wire::{LinkError, LinkId, Process};
use load::{DEPTH_MIN, Policy, Window};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use threads::{Batch, Driven, LinkThreads};
use tokio::sync::Notify;

/// With `always`, any traffic counts as saturation. For tests and benchmarks.
const VARIABLE: &str = "CAIRN_OFFLOAD";
/// How long the load is measured for each decision.
const WINDOW: Duration = Duration::from_millis(50);

static FRAMES: AtomicU64 = AtomicU64::new(0);

/// Frames that the reactors of this process have received from link threads.
pub(crate) fn offloaded_frames() -> u64 {
    FRAMES.load(Ordering::Relaxed)
}

/// Links of this process that link threads drive now.
pub(crate) fn offloaded_links() -> u64 {
    outbox::count()
}

/// The load on the TCP links of a reactor that may use link threads.
pub(super) struct Offload {
    threads: Arc<LinkThreads>,
    /// Of all links. Those of a link that has ended count until the next window.
    in_flight: u64,
    window: Window,
    /// Fewer requests in flight start no measurement, and so no timer.
    depth_min: u64,
    loaded: Rc<Notify>,
}

/// The data requests of one link.
#[derive(Default)]
pub(super) struct Traffic {
    in_flight: u64,
    /// It has received a reply in this window.
    is_busy: bool,
    /// Its reading task is to hand it over.
    wants_thread: bool,
}

impl Offload {
    /// Counts a frame that was queued or received on a TCP link.
    pub(super) fn count_load(&mut self, traffic: &mut Traffic, kind: FrameKind) {
        if kind == FrameKind::Data {
            traffic.in_flight += 1;
            self.in_flight += 1;
        } else if kind == FrameKind::DataReply && traffic.in_flight > 0 {
            if self.in_flight >= self.depth_min {
                self.loaded.notify_one();
            }
            self.window.replies += 1;
            self.window.depth_sum += self.in_flight;
            traffic.is_busy = true;
            traffic.in_flight -= 1;
            self.in_flight -= 1;
        }
    }
}

impl Links {
    pub(super) fn wants_thread(&self, link: LinkId) -> bool {
        self.offload.is_some() && self.table.get(&link).is_some_and(|entry| entry.traffic.wants_thread)
    }

    /// Returns the counts of the window that ends.
    fn begin_window(&mut self) -> Window {
        let offload = self.offload.as_mut().expect("set before the load is watched");
        offload.in_flight = self.table.values().map(|entry| entry.traffic.in_flight).sum();
        std::mem::take(&mut offload.window)
    }

    /// Sends the busy links to threads with their next bytes, or calls all links back.
    fn direct(&mut self, uses_threads: bool) {
        for entry in self.table.values_mut() {
            let is_busy = std::mem::take(&mut entry.traffic.is_busy);
            entry.traffic.wants_thread = uses_threads && is_busy && entry.offloaded.is_none();
            entry.offloaded.iter().filter(|_| !uses_threads).for_each(Offloaded::recall);
        }
    }

    /// Starts a link on a thread, with all that it has not sent. Gives the reading half back if it stays here.
    fn hand_over(&mut self, link: LinkId, read: ReadHalf, cutter: &mut Cutter) -> Result<Driven, ReadHalf> {
        let (Some(offload), Some(entry)) = (&self.offload, self.table.get_mut(&link)) else { return Err(read) };
        entry.traffic.wants_thread = false;
        let (Some(thread), Some(write)) = (offload.threads.next(), &entry.socket) else { return Err(read) };
        let halves = TcpHalves::leave_runtime(read, write)?;
        entry.writer.take().inspect(futures::future::AbortHandle::abort);
        let offloaded = entry.offloaded.insert(Offloaded::new(std::mem::take(&mut entry.output)));
        Ok(thread.drive(halves, std::mem::take(cutter), offloaded.outbox()))
    }

    /// Takes back what the thread has not sent. The next turn writes it.
    fn take_back(&mut self, link: LinkId) {
        let Some(entry) = self.table.get_mut(&link) else { return };
        entry.output = entry.offloaded.take().expect("only its reading task takes a link back").into_output();
        if !std::mem::replace(&mut entry.is_dirty, true) {
            self.dirty.push(link);
        }
    }
}

impl<P: Process + 'static> Inner<P> {
    /// Lets a client use the link threads of its process, if there are any.
    pub(crate) fn start_offload(self: &Rc<Self>) {
        if matches!(self.state().identity.node, NodeId::Client(_))
            && let Some(threads) = LinkThreads::of_process()
        {
            let is_forced = std::env::var_os(VARIABLE).is_some_and(|value| value == "always");
            let loaded = self.count_load_for(threads, if is_forced { 1 } else { DEPTH_MIN });
            self.spawn(Rc::clone(self).watch_load(loaded, is_forced));
        }
    }

    /// The result is notified by each reply that comes with `depth_min` requests in flight.
    fn count_load_for(&self, threads: Arc<LinkThreads>, depth_min: u64) -> Rc<Notify> {
        let loaded = Rc::new(Notify::new());
        let window = Window::default();
        self.state().links.offload = Some(Offload { threads, in_flight: 0, window, depth_min, loaded: loaded.clone() });
        loaded
    }

    async fn watch_load(self: Rc<Self>, loaded: Rc<Notify>, is_forced: bool) {
        let mut policy = Policy::default();
        let mut uses_threads = false;
        loop {
            if !uses_threads {
                loaded.notified().await;
                self.state().links.begin_window();
            }
            let begun = clock::monotonic();
            let cpu_ns_before = sys::thread_cpu_ns();
            tokio::time::sleep(WINDOW).await;
            let cpu = Duration::from_nanos(sys::thread_cpu_ns().saturating_sub(cpu_ns_before));
            let links = &mut self.state().links;
            let window = links.begin_window();
            let length = clock::monotonic().saturating_since(begun);
            uses_threads = if is_forced { window.replies > 0 } else { policy.uses_threads(window, length, cpu) };
            links.direct(uses_threads);
        }
    }

    /// Lets a thread drive the link until it is called back, and steps the frames that come from there.
    pub(super) async fn offload(
        &self,
        link: LinkId,
        read: ReadHalf,
        cutter: &mut Cutter,
    ) -> Result<ReadHalf, LinkError> {
        let handed = self.state().links.hand_over(link, read, cutter);
        let Driven { mut batches, end } = match handed {
            Ok(driven) => driven,
            Err(read) => return Ok(read),
        };
        let mut size = 0;
        while let Some(batch) = batches.recv().await {
            size += batch.size;
            self.step_batch(link, batch)?;
            if size >= READ_BUDGET {
                size = 0;
                crate::event_loop::yield_now().await;
            }
        }
        let halves;
        (halves, *cutter) = end.await.unwrap_or_else(|_| Err(threads::failed()))?;
        self.state().links.take_back(link);
        self.schedule_turn();
        Ok(halves.into_halves().0)
    }

    fn step_batch(&self, link: LinkId, batch: Batch) -> Result<(), LinkError> {
        let state = &mut *self.state();
        let now = clock::now();
        FRAMES.fetch_add(batch.frames.len() as u64, Ordering::Relaxed);
        if let Some(offloaded) = state.links.table.get(&link).and_then(|entry| entry.offloaded.as_ref()) {
            offloaded.replace_buffers(&batch.frames);
        }
        self.schedule_turn();
        // Only a link within one host breaks.
        batch.frames.into_iter().try_for_each(|frame| step_frame(state, now, link, frame).map(drop))
    }
}
