//! Links on rings in shared memory: the switch, the fallbacks, and a peer that breaks the rules.

use crate::support::{CLIENT, CLUSTER, Host, SERVER, identity, key, run};
use cairn_env::Buf;
use cairn_env_real::ReactorOptions;
use cairn_env_real::shared_memory::{CAPACITY, OwnRegion, PeerRegion, Rings, Wait, Word, passing};
use cairn_types::Level;
use cairn_wire::LinkId;
use cairn_wire::auth::{Initiator, Peer, Responder};
use cairn_wire::frame::{Frame, FrameKind, FrameReader, write_frame, write_frame_head};
use std::io::{ErrorKind, IoSlice, Write};
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self, UnixListener, UnixStream};
use std::time::Duration;

/// The bytes that `docs/formats/rings.md` specifies.
const OFFER: [u8; 2] = [1, 2];
const DECLINE: [u8; 2] = [2, 2];
const SWITCH: [u8; 2] = [3, 2];
const OFFER_AT_REQUEST: usize = 32;
const RING_LINKS_MAX: usize = 128;

fn server() -> Host {
    Host::server(ReactorOptions::default())
}

fn pattern(len: usize, seed: u64) -> Buf {
    let mut bytes = vec![0; len];
    cairn_stdx::Rng::new(seed).fill(&mut bytes);
    Buf::copy_from(&bytes)
}

/// Sends requests of these sizes at once, and checks their echoes.
async fn echo(client: &Host, link: LinkId, sizes: &[usize]) {
    let payloads: Vec<Buf> = sizes.iter().zip(0..).map(|(size, id)| pattern(*size, id)).collect();
    for (payload, id) in payloads.iter().zip(0..) {
        client.send(link, FrameKind::Data, id, b"E", vec![payload.clone()]);
    }
    let frames = eventually(|| {
        client.reactor.peek_mut(|echo| {
            assert_eq!(echo.downs, []);
            (echo.frames.len() == sizes.len()).then(|| std::mem::take(&mut echo.frames))
        })
    });
    for (((from, frame), payload), id) in frames.await.iter().zip(&payloads).zip(0..) {
        assert!((*from, frame.id) == (link, id) && frame.payload == *payload, "answer {id}");
    }
}

/// A link whose negotiation has ended: each round trip follows one of its steps.
async fn busy_link(client: &Host, server: &Host) -> LinkId {
    let link = client.link(server.addr).await;
    for count in [OFFER_AT_REQUEST, 1, 1, 1] {
        echo(client, link, &vec![100; count]).await;
    }
    link
}

/// Unlike [`Host::until`] it causes no turns, which could hide a lost wake-up.
async fn eventually<T>(mut find: impl FnMut() -> Option<T>) -> T {
    loop {
        for _ in 0..20 {
            if let Some(found) = find() {
                return found;
            }
            tokio::task::yield_now().await;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

async fn next_down(host: &Host) -> String {
    eventually(|| host.reactor.peek_mut(|echo| echo.downs.pop())).await.1
}

fn unix_name(addr: SocketAddr) -> net::SocketAddr {
    net::SocketAddr::from_abstract_name(format!("cairn/{addr}")).unwrap()
}

/// A peer on a Unix socket that follows the format by hand.
struct Local {
    socket: UnixStream,
    reader: FrameReader,
    fd: Option<OwnedFd>,
}

impl Local {
    fn new(socket: UnixStream) -> Self {
        socket.set_nonblocking(true).unwrap();
        Self { socket, reader: FrameReader::new(), fd: None }
    }

    async fn connect(server: &Host) -> Self {
        let mut local = Self::new(UnixStream::connect_addr(&unix_name(server.addr)).unwrap());
        let initiator =
            Initiator::new(key("good"), "stor1", None, Peer { node: CLIENT, level: Level::CURRENT }, [3; 32]);
        let challenge = local.ask(&initiator.hello(), None).await;
        let (proof, proven) = initiator.challenged(&challenge).unwrap();
        proven.judged(&local.ask(&proof, None).await).unwrap();
        local.reader.set_authenticated();
        local
    }

    /// Plays the server for a new link of `client`.
    async fn accept(client: &Host) -> (Self, LinkId) {
        let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = port.local_addr().unwrap();
        let listener = UnixListener::bind_addr(&unix_name(addr)).unwrap();
        listener.set_nonblocking(true).unwrap();
        let link = client.connect(addr);
        let mut local = Self::new(eventually(|| listener.accept().ok()).await.0);
        let hello = local.frame().await.prefix;
        let us = Peer { node: SERVER, level: Level::CURRENT };
        let (challenge, responder) = Responder::answer(&key("good"), "stor1", CLUSTER, us, [4; 32], &hello);
        let (verdict, _) = responder.unwrap().judge(&local.ask(&challenge, None).await);
        local.send(FrameKind::Auth, &verdict, None);
        local.reader.set_authenticated();
        client.until(|echo| echo.ups.iter().find(|(up, _)| *up == link).copied()).await;
        (local, link)
    }

    /// With both directions on their rings.
    async fn on_rings(server: &Host) -> (Self, OwnRegion, PeerRegion) {
        let mut local = Self::connect(server).await;
        let (own, fd) = OwnRegion::create().unwrap();
        assert_eq!(local.ask(&OFFER, Some(fd)).await, OFFER);
        let peer = PeerRegion::map(local.fd.take().unwrap()).unwrap();
        assert_eq!(local.ask(&SWITCH, None).await, SWITCH);
        (local, own, peer)
    }

    fn send(&mut self, kind: FrameKind, prefix: &[u8], fd: Option<OwnedFd>) {
        let mut bytes = Vec::new();
        write_frame(&mut bytes, kind, 0, prefix);
        let sent = passing::send(&self.socket, &[IoSlice::new(&bytes)], fd.as_ref().map(AsFd::as_fd));
        assert_eq!(sent.unwrap(), bytes.len());
    }

    async fn ask(&mut self, prefix: &[u8], fd: Option<OwnedFd>) -> Vec<u8> {
        self.send(FrameKind::Auth, prefix, fd);
        self.frame().await.prefix.into_vec()
    }

    async fn frame(&mut self) -> Frame {
        eventually(|| {
            let mut bytes = [0; 4096];
            match passing::receive(&self.socket, &mut bytes) {
                Ok(received) => {
                    assert!(received.count > 0, "the link was closed");
                    self.reader.push(&bytes[..received.count]);
                    self.fd = received.fd.or(self.fd.take());
                }
                Err(error) => assert_eq!(error.kind(), ErrorKind::WouldBlock),
            }
            self.reader.next_frame().unwrap()
        })
        .await
    }

    async fn assert_served_on_the_socket(&mut self) {
        self.send(FrameKind::MdsCall, b"hello", None);
        assert_eq!(self.frame().await.prefix[..], *b"hello");
    }

    fn ring_doorbell(&mut self) {
        // A server that polls may have closed the link already.
        let _ = self.socket.write(&[0]);
    }
}

fn request(prefix: &[u8], payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    write_frame_head(&mut bytes, FrameKind::Data, 7, prefix, payload.len());
    bytes.extend_from_slice(payload);
    bytes
}

#[test]
fn only_a_local_link_that_carries_data_moves_to_rings() {
    run(async {
        let server = server();
        let far = Host::far_server();
        let client = Host::client(identity(CLIENT));
        busy_link(&client, &far).await;
        let link = client.link(server.addr).await;
        echo(&client, link, &[4096; OFFER_AT_REQUEST - 1]).await;
        for id in 0..2 * OFFER_AT_REQUEST as u64 {
            client.send(link, FrameKind::MdsCall, id, b"hello", Vec::new());
            client.until(|echo| echo.frames.pop()).await;
        }
        assert_eq!([&server, &far, &client].map(|host| host.reactor.ring_links()), [0, 0, 0]);
        echo(&client, link, &[4096]).await;
        eventually(|| ([&server, &client].map(|host| host.reactor.ring_links()) == [1, 1]).then_some(())).await;
        echo(&client, link, &[1, 4096, 100_000, CAPACITY, 4 << 20, 3, 1 << 20]).await;
    });
}

#[test]
fn no_frame_overtakes_another_while_full_sockets_switch() {
    run(async {
        let server = server();
        let client = Host::client(identity(CLIENT));
        let link = client.link(server.addr).await;
        let sizes = [1 << 20, 5, 70_000, 4096, 300_000];
        let payload = |id: u64| pattern(sizes[id as usize % sizes.len()], id % 10);
        let payloads: Vec<Buf> = (0..10).map(payload).collect();
        // Each answer brings a new request, so that both sides have output at every step of the negotiation.
        (0..24).for_each(|id| client.send(link, FrameKind::Data, id, b"E", vec![payloads[id as usize % 10].clone()]));
        let mut next = 0;
        while next < 150 || client.reactor.ring_links() == 0 {
            for (_, frame) in client.until(|it| Some(std::mem::take(&mut it.frames)).filter(|it| !it.is_empty())).await
            {
                assert!(frame.id == next && frame.payload == payloads[next as usize % 10], "answer {next}");
                client.send(link, FrameKind::Data, next + 24, b"E", vec![payloads[(next as usize + 24) % 10].clone()]);
                next += 1;
            }
        }
    });
}

#[test]
fn reactors_on_two_threads_lose_no_wake_up() {
    let (tell, told) = std::sync::mpsc::channel();
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            run(async {
                let server = server();
                tell.send(server.addr).unwrap();
                let _ = stopped.await;
            });
        });
        run(async {
            let client = Host::client(identity(CLIENT));
            let _stop = stop;
            let link = client.link(told.recv().unwrap()).await;
            let small = pattern(4096, 1);
            let large = pattern(3 * CAPACITY, 2);
            let answered = std::rc::Rc::new(tokio::sync::Notify::new());
            let signal = std::rc::Rc::clone(&answered);
            client.reactor.after_turn(move |reactor| {
                if reactor.peek(|echo| !echo.frames.is_empty()) {
                    signal.notify_one();
                }
            });
            for id in 0..2000 {
                let payload = if id % 100 == 99 { &large } else { &small };
                client.send(link, FrameKind::Data, id, b"E", vec![payload.clone()]);
                let frame = loop {
                    match client.reactor.peek_mut(|echo| echo.frames.pop()) {
                        Some((_, frame)) => break frame,
                        None => answered.notified().await,
                    }
                };
                assert!(frame.id == id && frame.payload == *payload);
            }
            assert_eq!(client.reactor.ring_links(), 1);
        });
    });
}

#[test]
fn idle_rings_cost_no_turn_no_wake_up_and_no_cpu_time() {
    /// How often this thread has gone to sleep, and its CPU time in hundredths of a second.
    fn usage() -> [u64; 2] {
        let [status, stat] = ["status", "stat"].map(|it| std::fs::read_to_string(format!("/proc/thread-self/{it}")));
        let status = status.unwrap();
        let stat = stat.unwrap();
        let sleeps = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:")).unwrap();
        let times = stat.rsplit_once(") ").unwrap().1.split(' ').skip(11).take(2);
        [sleeps.trim().parse().unwrap(), times.map(|ticks| ticks.parse::<u64>().unwrap()).sum()]
    }
    run(async {
        let server = server();
        let client = Host::client(identity(CLIENT));
        let link = busy_link(&client, &server).await;
        for _ in 0..100 {
            echo(&client, link, &[4096]).await;
        }
        // A peer that stops reading leaves the server waiting for room as well.
        let (mut stalled, own, peer) = Local::on_rings(&server).await;
        let mut rings = Rings::new(own, peer);
        rings.write(&[IoSlice::new(&request(b"M\x10", &[1; 100_000]))]).unwrap();
        stalled.ring_doorbell();
        eventually(|| rings.owes_doorbell(Wait::Room).then_some(())).await;
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
        let turns = || [&server, &client].map(|host| host.reactor.stats().turns);
        let turns_before = turns();
        let before = usage();
        tokio::time::sleep(Duration::from_millis(500)).await;
        let [sleeps, ticks] = [0, 1].map(|at| usage()[at] - before[at]);
        assert_eq!((turns(), server.reactor.ring_links()), (turns_before, 2));
        assert!(sleeps < 20 && ticks < 10, "{sleeps} wake-ups and {ticks} ticks");
        echo(&client, link, &[4096]).await;
    });
}

#[test]
fn a_peer_that_scribbles_on_its_ring_loses_its_link_and_harms_no_other() {
    type Scribble = fn(&mut Local, &mut OwnRegion);
    fn publish(own: &mut OwnRegion, bytes: &[u8]) {
        own.copy_in(0, bytes);
        own.store(Word::Written, bytes.len() as u32);
    }
    let cases: [(&str, Scribble); 6] = [
        ("its write index went from 0 to 524289", |_, own| own.store(Word::Written, CAPACITY as u32 + 1)),
        ("its write index went from 0 to 4294967295", |_, own| own.store(Word::Written, u32::MAX)),
        ("its read index went from 0 to 1", |_, own| {
            own.store(Word::Read, 1);
            publish(own, &request(b"E", b"x"));
        }),
        ("does not speak", |_, own| publish(own, &[b'G'; 200])),
        ("after the handshake", |_, own| {
            let mut bytes = Vec::new();
            write_frame(&mut bytes, FrameKind::Auth, 0, &DECLINE);
            publish(own, &bytes);
        }),
        ("more often than it was asked to", |local, _| local.socket.write_all(&[0; 1000]).unwrap()),
    ];
    run(async {
        let server = server();
        let client = Host::client(identity(CLIENT));
        let link = busy_link(&client, &server).await;
        for (expected, scribble) in cases {
            let (mut local, mut own, _peer) = Local::on_rings(&server).await;
            scribble(&mut local, &mut own);
            local.ring_doorbell();
            echo(&client, link, &[4096, 1 << 20]).await;
            let reason = next_down(&server).await;
            assert!(reason.contains(expected), "{reason}");
            assert_eq!(server.reactor.ring_links(), 1);
        }
        echo(&client, link, &[4096]).await;
    });
}

#[test]
fn what_a_peer_wrote_before_it_died_arrives_and_half_a_frame_does_not() {
    run(async {
        let server = server();
        let client = Host::client(identity(CLIENT));
        let link = busy_link(&client, &server).await;
        let (local, own, peer) = Local::on_rings(&server).await;
        let mut rings = Rings::new(own, peer);
        let whole = request(b"E", &[1; 40_000]);
        server.reactor.peek_mut(|echo| echo.served.clear());
        rings.write(&[IoSlice::new(&whole), IoSlice::new(&whole[..20_000])]).unwrap();
        drop((local, rings));
        assert!(next_down(&server).await.contains("closed the link"));
        assert_eq!((server.reactor.peek(|echo| echo.served.clone()), server.reactor.ring_links()), (vec![7], 1));
        echo(&client, link, &[4096]).await;
        server.reactor.stop();
        assert!(next_down(&client).await.contains("closed the link"));
    });
}

#[test]
fn a_peer_that_does_not_empty_its_ring_is_cut_off() {
    run(async {
        let server = Host::server(ReactorOptions { output_max: 2 << 20, ..ReactorOptions::default() });
        let (mut local, own, peer) = Local::on_rings(&server).await;
        Rings::new(own, peer).write(&[IoSlice::new(&request(b"M\x64", &[1; 100_000]))]).unwrap();
        local.ring_doorbell();
        assert!(next_down(&server).await.contains("does not read"));
    });
}

#[test]
fn a_server_declines_memory_that_it_cannot_use_and_serves_on_the_socket() {
    run(async {
        let server = server();
        let good = || Some(OwnRegion::create().unwrap().1);
        let unsealed = Some(tempfile::tempfile().unwrap().into());
        for (offer, fd) in [(OFFER, None), (OFFER, unsealed), ([1, 1], good()), ([1, 3], good())] {
            let mut local = Local::connect(&server).await;
            assert_eq!(local.ask(&offer, fd).await, DECLINE);
            local.assert_served_on_the_socket().await;
        }
        let log = server.log.borrow().join("\n");
        assert!(log.contains("has not arrived") && log.contains("not a sealed memfd"), "{log}");

        let mut unable = Local::connect(&server).await;
        assert_eq!(unable.ask(&OFFER, good()).await, OFFER);
        unable.send(FrameKind::Auth, &DECLINE, None);
        unable.assert_served_on_the_socket().await;
        assert_eq!(server.reactor.ring_links(), 0);
    });
}

#[test]
fn a_client_stays_on_the_socket_if_the_server_declines_or_sends_bad_memory() {
    run(async {
        let client = Host::client(identity(CLIENT));
        for answer in [DECLINE, OFFER] {
            let (mut local, link) = Local::accept(&client).await;
            for _ in 0..OFFER_AT_REQUEST {
                client.send(link, FrameKind::Data, 1, b"E", Vec::new());
                assert_eq!(local.frame().await.kind, FrameKind::Data);
            }
            assert!(local.frame().await.prefix[..] == OFFER && local.fd.is_some());
            local.send(FrameKind::Auth, &answer, Some(tempfile::tempfile().unwrap().into()));
            // A read ends at the descriptor, and must not leave this frame behind.
            local.send(FrameKind::MdsPush, b"news", None);
            eventually(|| client.reactor.peek_mut(|echo| echo.frames.pop())).await;
            if answer == OFFER {
                assert_eq!(local.frame().await.prefix[..], DECLINE);
            }
            for _ in 0..2 * OFFER_AT_REQUEST {
                client.send(link, FrameKind::Data, 1, b"E", Vec::new());
                assert_eq!(local.frame().await.kind, FrameKind::Data);
            }
        }
    });
}

#[test]
fn a_server_has_rings_for_a_limited_number_of_links_and_takes_them_back() {
    run(async {
        let server = server();
        let client = Host::client(identity(CLIENT));
        let mut others = Vec::new();
        for _ in 0..RING_LINKS_MAX {
            others.push(Local::on_rings(&server).await.0);
        }
        let link = busy_link(&client, &server).await;
        assert_eq!([&server, &client].map(|host| host.reactor.ring_links()), [RING_LINKS_MAX, 0]);
        assert!(server.log.borrow().iter().any(|line| line.contains("128 links have rings already")));
        echo(&client, link, &[1 << 20]).await;
        others.pop();
        next_down(&server).await;
        busy_link(&client, &server).await;
        assert_eq!([&server, &client].map(|host| host.reactor.ring_links()), [RING_LINKS_MAX, 1]);
    });
}
