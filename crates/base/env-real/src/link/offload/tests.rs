//! A reactor whose one link moves to a thread and back, against a peer that the test plays.

use super::threads::BATCHES_MAX;
use super::*;
use crate::link::{Flush, Shaker, flush, receive, wait_to_write};
use crate::socket::Socket;
use crate::socket::WriteHalf;
use crate::tls::{self, NodeKey};
use crate::{Identity, Reactor, ReactorConfig, ReactorOptions};
use cairn_env::{Buf, Output};
use cairn_stdx::Rng;
use cairn_types::{ClientId, CsId, Level};
use cairn_wire::auth::{ClusterKey, Peer};
use cairn_wire::frame::{Frame, write_frame_head};
use cairn_wire::{Effects, Event, NetEffect, NetEvent, Now};
use std::cell::Cell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::ops::{ControlFlow, Range};
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};

const LINK: LinkId = LinkId(1);
const HANG: Duration = Duration::from_secs(240);
/// A frame with this id makes the process close the link.
const CLOSE: u64 = 1_000_000;
const OUTPUT_MAX: usize = 64 << 20;

/// Checks each frame and keeps its id.
#[derive(Default)]
struct Recorder {
    ids: Vec<u64>,
    downs: Vec<String>,
}

impl Process for Recorder {
    fn step(&mut self, _: Now, event: Event, out: &mut Effects) {
        match event {
            Event::Net(NetEvent::Frame { link, frame }) => {
                self.ids.push(if is_intact(&frame) { frame.id } else { u64::MAX });
                if frame.id == CLOSE {
                    out.net.extend([request(1), NetEffect::Close { link }]);
                }
            }
            Event::Net(NetEvent::Down { reason, .. }) => self.downs.push(reason.to_string()),
            _ => {}
        }
    }
}

/// The payload of the frame `id`; most are small, and they take 50 KB on average.
fn payload(id: u64) -> Buf {
    static BYTES: std::sync::LazyLock<Buf> = std::sync::LazyLock::new(|| {
        let mut bytes = vec![0; 1 << 20];
        Rng::new(1).fill(&mut bytes);
        Buf::copy_from(&bytes)
    });
    BYTES.slice(id as usize % 4096, [0, 100, 4096, 4096, 1, 20_000, 4096, 40_000, 4096, 425_000][id as usize % 10])
}

fn is_intact(frame: &Frame) -> bool {
    frame.prefix[..] == frame.id.to_le_bytes() && frame.payload == payload(frame.id)
}

fn request(id: u64) -> NetEffect {
    let prefix = id.to_le_bytes().to_vec();
    let payload = vec![payload(id)];
    NetEffect::Send { link: LINK, kind: FrameKind::Data, id, prefix: prefix.into(), payload: payload.into() }
}

fn replies(ids: impl IntoIterator<Item = u64>) -> Output {
    let mut output = Output::default();
    for id in ids {
        output.gather(|bytes| write_frame_head(bytes, FrameKind::DataReply, id, &id.to_le_bytes(), payload(id).len()));
        output.put_buf(payload(id), 2048);
    }
    output
}

/// The far end of the link.
struct Far {
    read: ReadHalf,
    write: WriteHalf,
    cutter: Cutter,
    frames: VecDeque<Frame>,
}

impl Far {
    /// The id of the next frame, or none at the end of the link.
    async fn receive(&mut self) -> Option<u64> {
        let mut scratch = cairn_env::BufMut::recycled(64 << 10);
        while self.frames.is_empty() {
            let mut keep = |frame| {
                self.frames.push_back(frame);
                Ok(ControlFlow::Continue(()))
            };
            let poll =
                poll_fn(|cx| receive::poll_frames(cx, &mut self.read, &mut self.cutter, &mut scratch, &mut keep));
            poll.await.ok()?;
        }
        self.frames.pop_front().inspect(|frame| assert!(is_intact(frame), "{}", frame.id)).map(|frame| frame.id)
    }

    async fn send(&self, mut output: Output) {
        while let stopped @ Flush::Full = flush(&self.write, &mut output, |_| false) {
            wait_to_write(&self.write, &stopped).await;
        }
    }
}

fn cutter() -> Cutter {
    let mut cutter = Cutter::default();
    cutter.set_authenticated();
    cutter
}

async fn sockets(with_tls: bool) -> (Shaker, Far) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let mut near = Shaker::new(Socket::Tcp(near)).unwrap();
    let (mut read, mut write) = Socket::Tcp(listener.accept().await.unwrap().0).prepare().unwrap();
    if with_tls {
        let key = NodeKey::generate();
        let mut opening = [0; tls::OPENING_SIZE];
        let respond = async {
            read.read_exact(&mut opening).await?;
            tls::secure(&key, read, write, Some(opening)).await
        };
        ((_, near.read, near.write), (_, read, write)) =
            tokio::try_join!(tls::secure(&key, near.read, near.write, None), respond).unwrap();
    }
    (near, Far { read, write, cutter: cutter(), frames: VecDeque::new() })
}

struct Near {
    reactor: Reactor<Recorder>,
    threads: Arc<LinkThreads>,
    loaded: Rc<Notify>,
}

impl Near {
    fn start(shaker: Shaker) -> Self {
        // Not as a client, so that the test alone decides where the link is.
        let key = ClusterKey::from_bytes([1; 32]);
        let node = NodeId::Cs(CsId(1025));
        let identity = Identity { key, cluster_name: "test".to_owned(), cluster: None, node };
        let options = ReactorOptions { output_max: OUTPUT_MAX, ..ReactorOptions::default() };
        let config = ReactorConfig { identity, listen: Vec::new(), disks: Vec::new(), options };
        let reactor = Reactor::start(config, Recorder::default()).unwrap();
        let threads = LinkThreads::new(1);
        let loaded = reactor.0.count_load_for(Arc::clone(&threads), DEPTH_MIN);
        reactor.0.state().links.insert(LINK, None, None);
        reactor.0.link_up(LINK, Peer { node: NodeId::Client(ClientId(1)), level: Level::CURRENT }, shaker);
        Self { reactor, threads, loaded }
    }

    fn send(&self, ids: Range<u64>) {
        self.reactor.with(|_, _, out| out.net.extend(ids.map(request)));
    }

    fn direct(&self, uses_threads: bool) {
        let links = &mut self.reactor.0.state().links;
        links.table.get_mut(&LINK).unwrap().traffic.is_busy = true;
        links.direct(uses_threads);
    }

    fn is_offloaded(&self) -> bool {
        self.reactor.0.state().links.table[&LINK].offloaded.is_some()
    }

    /// Hands the link over with the frame 0, which the process then forgets.
    async fn offload(&self, far: &Far) {
        self.direct(true);
        far.send(replies([0])).await;
        until(|| self.reactor.peek_mut(|recorder| recorder.ids.pop()) == Some(0)).await;
        assert!(self.is_offloaded());
    }

    /// The frames that came before the link went down, and why it did.
    async fn down(&self) -> (Vec<u64>, String) {
        until(|| self.reactor.peek(|recorder| !recorder.downs.is_empty())).await;
        self.reactor.peek(|recorder| (recorder.ids.clone(), recorder.downs.join(" and ")))
    }
}

async fn until(mut holds: impl FnMut() -> bool) {
    while !holds() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Runs `test` without TLS and with it.
fn with_sockets(test: impl AsyncFn(Shaker, Far)) {
    for with_tls in [false, true] {
        let test = async {
            let (near, far) = sockets(with_tls).await;
            test(near, far).await;
        };
        crate::block_on_local(async { tokio::time::timeout(HANG, test).await.expect("the test hangs") }).unwrap();
    }
}

fn with_link(test: impl AsyncFn(Near, Far)) {
    with_sockets(async |near, far| test(Near::start(near), far).await);
}

#[test]
fn frames_keep_their_order_in_both_directions_while_the_link_moves_back_and_forth() {
    with_link(async |near, mut far| {
        let moves = Cell::new(0);
        let received = || near.reactor.peek(|recorder| recorder.ids.len() as u64);
        let echo = async {
            for id in 0.. {
                assert_eq!(far.receive().await, Some(id));
                far.send(replies([id])).await;
            }
        };
        let wander = async {
            let mut rng = Rng::new(cairn_testkit::seed(1));
            for uses_threads in [true, false].into_iter().cycle() {
                near.direct(uses_threads);
                until(|| near.is_offloaded() == uses_threads).await;
                let later = received() + rng.below(30);
                until(|| received() >= later).await;
                moves.set(moves.get() + 1);
            }
        };
        let load = async {
            let mut sent = 0;
            while moves.get() < 60 {
                let next = received() + 100;
                near.send(std::mem::replace(&mut sent, next)..next);
                tokio::task::yield_now().await;
            }
            until(|| received() >= sent).await;
            sent
        };
        let sent = tokio::select! { () = echo => 0, () = wander => 0, sent = load => sent };
        assert!(sent >= 100 && near.reactor.peek(|it| it.ids.iter().copied().eq(0..sent) && it.downs.is_empty()));
    });
}

#[test]
fn a_backlog_moves_with_the_link_and_reaches_a_peer_that_reads_late() {
    with_link(async |near, mut far| {
        near.send(0..400);
        until(|| near.reactor.0.state().links.table[&LINK].writer.is_some()).await;
        near.offload(&far).await;
        near.send(400..500);
        until(|| near.reactor.stats().frames_out == 500).await;
        near.direct(false);
        until(|| !near.is_offloaded()).await;
        for id in 0..500 {
            assert_eq!(far.receive().await, Some(id));
        }
    });
}

#[test]
fn a_peer_that_does_not_read_meets_the_bound_on_the_output_of_both_queues() {
    with_link(async |near, far| {
        near.offload(&far).await;
        // Either half is well below the bound.
        near.send(0..1100);
        until(|| near.reactor.stats().frames_out == 1100).await;
        assert!(near.is_offloaded());
        near.send(1100..2200);
        let (ids, reason) = near.down().await;
        assert!(ids.is_empty() && reason.starts_with("the peer does not read its socket"), "{reason}");
    });
}

#[test]
fn a_thread_stops_reading_while_its_batches_wait_and_still_sends() {
    with_sockets(async |near, mut far| {
        let threads = LinkThreads::new(1);
        let offloaded = Offloaded::new(Output::default());
        let halves = TcpHalves::leave_runtime(near.read, &near.write).ok().unwrap();
        let Driven { mut batches, end: _end } = threads.next().unwrap().drive(halves, cutter(), offloaded.outbox());
        let mut output = replies(0..2000);
        until(|| flush(&far.write, &mut output, |_| false) == Flush::Full && batches.len() == BATCHES_MAX).await;
        for id in 0..20 {
            offloaded.append(|output| *output = replies([id]));
            offloaded.wake();
            assert_eq!(far.receive().await, Some(id));
            assert_eq!((flush(&far.write, &mut output, |_| false), batches.len()), (Flush::Full, BATCHES_MAX));
        }
        let drain = async {
            let mut ids = 0..2000;
            while !ids.is_empty() {
                let batch = batches.recv().await.unwrap();
                assert!(batch.size < 3 * READ_BUDGET);
                assert!(batch.frames.iter().all(|frame| is_intact(frame) && Some(frame.id) == ids.next()));
            }
        };
        tokio::join!(far.send(output), drain);
    });
}

#[test]
fn a_closed_link_sends_its_last_frame_and_delivers_nothing_more() {
    with_link(async |near, mut far| {
        near.offload(&far).await;
        far.send(replies([2, CLOSE, 3, 4])).await;
        assert_eq!([far.receive().await, far.receive().await], [Some(1), None]);
        assert_eq!(near.reactor.peek(|it| (it.ids.clone(), it.downs.len())), (vec![2, CLOSE], 0));
    });
}

#[test]
fn the_last_frame_is_sent_by_the_close_itself_although_the_thread_is_stalled() {
    with_link(async |near, mut far| {
        near.offload(&far).await;
        let (release, released) = std::sync::mpsc::channel();
        let (enter, entered) = tokio::sync::oneshot::channel();
        let stall = move || enter.send(()).map(|()| released.recv().unwrap()).unwrap();
        near.threads.next().unwrap().0.send(Box::new(stall)).unwrap();
        entered.await.unwrap();
        near.reactor.with(|_, _, out| out.net.extend([request(2), NetEffect::Close { link: LINK }]));
        assert_eq!(far.receive().await, Some(2));
        release.send(()).unwrap();
        assert_eq!(far.receive().await, None);
    });
}

#[test]
fn frames_before_the_end_or_before_garbage_are_delivered_and_then_the_link_is_down() {
    for (tail, expected) in [(&[][..], "the peer closed the link"), (&[b'G'; 200], "the peer does not speak")] {
        with_link(async |near, mut far| {
            near.offload(&far).await;
            let mut output = replies(0..50);
            output.put(tail);
            far.send(output).await;
            far.write.shutdown().await.unwrap();
            let (ids, reason) = near.down().await;
            assert!(ids.into_iter().eq(0..50) && reason.starts_with(expected), "{reason}");
            assert_eq!(far.receive().await, None);
        });
    }
}

#[test]
fn a_thread_that_panics_closes_its_links_and_gets_no_others() {
    with_link(async |near, mut far| {
        near.offload(&far).await;
        near.threads.next().unwrap().0.send(Box::new(|| panic!("on purpose"))).unwrap();
        assert_eq!(near.down().await, (vec![], "the thread of the link has failed".to_owned()));
        assert_eq!(far.receive().await, None);
        until(|| near.threads.next().is_none()).await;
    });
}

#[test]
fn only_a_deep_queue_starts_a_measurement_and_a_link_returns_when_its_traffic_ends() {
    with_link(async |near, mut far| {
        let mut exchange = async |count: u64| {
            near.send(0..count);
            for id in 0..count {
                assert_eq!(far.receive().await, Some(id));
            }
            far.send(replies(0..count)).await;
            until(|| near.reactor.peek(|recorder| recorder.ids.len() as u64) == count).await;
            near.reactor.peek_mut(|recorder| recorder.ids.clear());
        };
        let is_loaded = || futures::FutureExt::now_or_never(near.loaded.notified()).is_some();
        exchange(DEPTH_MIN - 1).await;
        let window = near.reactor.0.state().links.begin_window();
        assert_eq!((window.replies, window.depth_sum, is_loaded()), (7, (1..=7).sum(), false));
        exchange(DEPTH_MIN).await;
        assert!(is_loaded());

        near.reactor.0.spawn(Rc::clone(&near.reactor.0).watch_load(Rc::clone(&near.loaded), true));
        while !near.is_offloaded() {
            exchange(DEPTH_MIN).await;
        }
        // The signal of the last deep queue would start another measurement, which would count the shallow one.
        is_loaded();
        until(|| !near.is_offloaded()).await;
        exchange(DEPTH_MIN - 1).await;
        assert!(!near.is_offloaded());
    });
}
