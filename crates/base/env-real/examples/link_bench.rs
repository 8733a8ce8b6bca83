//! What a link within one host costs: reads between two reactors on two threads, without a disk.
//!
//! `cargo run --release -p cairn-env-real --example link_bench -- [SECONDS]`. Compare it with a run under
//! `CAIRN_LINKS=unix`, `CAIRN_LINKS=tcp` or `CAIRN_POLL_US=0`.
#![allow(clippy::disallowed_methods, reason = "a benchmark runs threads")]

use cairn_env::Buf;
use cairn_env_real::{Identity, Reactor, ReactorConfig, ReactorOptions, block_on_local};
use cairn_types::{ClientId, ClusterId, CsId, Duration, Instant, NodeId};
use cairn_wire::auth::ClusterKey;
use cairn_wire::frame::FrameKind;
use cairn_wire::{Effects, Event, LinkId, NetEffect, NetEvent, Now, Process};
use std::collections::VecDeque;
use std::net::{SocketAddr, TcpListener};

const LINK: LinkId = LinkId(1);

/// Answers each request with as many bytes as its id says.
struct Server(Buf);

impl Process for Server {
    fn step(&mut self, _now: Now, event: Event, out: &mut Effects) {
        if let Event::Net(NetEvent::Frame { link, frame }) = event {
            let kind = FrameKind::DataReply;
            let payload = vec![self.0.slice(0, frame.id as usize)];
            out.net.push(NetEffect::Send {
                link,
                kind,
                id: frame.id,
                prefix: vec![0; 40].into(),
                payload: payload.into(),
            });
        }
    }
}

/// Keeps `depth` reads of `size` bytes in flight.
struct Client {
    server: SocketAddr,
    size: u64,
    depth: usize,
    sent: VecDeque<Instant>,
    latencies: Vec<Duration>,
}

impl Process for Client {
    fn step(&mut self, now: Now, event: Event, out: &mut Effects) {
        match event {
            Event::Start => return out.net.push(NetEffect::Connect { link: LINK, addr: self.server }),
            Event::Net(NetEvent::Up { .. }) => {}
            Event::Net(NetEvent::Frame { .. }) => {
                self.latencies.extend(self.sent.pop_front().map(|at| now.mono.saturating_since(at)));
            }
            Event::Net(NetEvent::Down { reason, .. }) => panic!("the link is down: {reason}"),
            _ => return,
        }
        while self.sent.len() < self.depth {
            self.sent.push_back(now.mono);
            out.send(LINK, FrameKind::Data, self.size, vec![0; 64]);
        }
    }
}

fn start<P: Process + 'static>(node: NodeId, listen: Vec<TcpListener>, process: P) -> Reactor<P> {
    let key = ClusterKey::from_bytes([0x5a; 32]);
    let cluster = Some(ClusterId([1; 16]));
    let identity = Identity { key, cluster_name: "bench".to_owned(), cluster, node };
    let config = ReactorConfig { identity, listen, disks: Vec::new(), options: ReactorOptions::default() };
    Reactor::start(config, process).expect("start")
}

async fn measure(server: SocketAddr, size: u64, depth: usize, seconds: f64) {
    let client = Client { server, size, depth, sent: VecDeque::new(), latencies: Vec::new() };
    let reactor = start(NodeId::Client(ClientId(2049)), Vec::new(), client);
    tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
    let link = if reactor.ring_links() > 0 { "rings" } else { "socket" };
    reactor.stop();
    let mut latencies = reactor.peek_mut(|client| std::mem::take(&mut client.latencies));
    latencies.sort_unstable();
    let [p50, p99] = [50, 99].map(|percent| latencies[latencies.len() * percent / 100].as_secs_f64() * 1e6);
    let kib = size >> 10;
    let rate = latencies.len() as f64 / seconds;
    println!("{kib:4} KiB, depth {depth:2}, {link:6} {rate:9.0}/s  p50 {p50:7.1} us  p99 {p99:8.1} us");
}

fn main() {
    let seconds: f64 = std::env::args().nth(1).map_or(2.0, |text| text.parse().expect("seconds"));
    let (tell, told) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        block_on_local(async move {
            let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
            let addr = listener.local_addr().expect("address");
            let reactor = start(NodeId::Cs(CsId(1025)), vec![listener], Server(Buf::copy_from(&vec![7; 1 << 20])));
            tell.send(addr).expect("the main thread waits");
            reactor.stopped().await
        })
    });
    let server = told.recv().expect("the server starts");
    for (size, depth) in [(4096, 1), (4096, 32), (1 << 20, 1), (1 << 20, 8)] {
        block_on_local(measure(server, size, depth, seconds)).expect("runtime");
    }
}
