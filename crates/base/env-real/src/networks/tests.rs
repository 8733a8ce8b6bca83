//! Links over two loopback subnets. A socket filter drops packets as a failed switch does.

use super::spare::{self, Route, StreamKey};
use super::*;
use crate::sys::tcp::drop_all_packets;
use crate::tcp::{self, TcpRead, TcpWrite};
use crate::trust::{NodeKey, Trust};
use cairn_types::Network;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::ReadBuf;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

const SECRET: &[u8] = b"known to both ends";

struct End {
    read: TcpRead,
    write: TcpWrite,
    _keeper: KeeperTask,
}

struct Link {
    trust: Arc<Trust>,
    subnet: u8,
    addr: SocketAddr,
    dialer: End,
    acceptor: End,
    /// The acceptor's socket of each spare connection.
    spares: mpsc::UnboundedReceiver<OwnedFd>,
}

fn address(subnet: u8, side: Side, host: u8) -> IpAddr {
    IpAddr::from([127, subnet, side as u8, host])
}

fn run(test: impl Future<Output = ()>) {
    crate::block_on_local(async { tokio::time::timeout(Duration::from_secs(120), test).await }).unwrap().unwrap();
}

/// As [`run`], for a test that drops packets. Newer kernels let only a privileged process filter a TCP socket.
fn run_with_filters(test: impl Future<Output = ()>) {
    let probe = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    if drop_all_packets(probe.as_fd()).is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied) {
        return cairn_testkit::skip("filtering a TCP socket takes root on this kernel");
    }
    run(test);
}

impl End {
    fn new(socket: TcpStream, trust: &Arc<Trust>, end: LinkEnd) -> Self {
        spare::prepare(&socket).unwrap();
        let (read, write) = tcp::split(socket).unwrap();
        let _keeper = KeeperTask::start(write.stream(), trust, SECRET, end).unwrap();
        Self { read, write, _keeper }
    }
}

async fn send(write: &TcpWrite, mut bytes: &[u8]) {
    while !bytes.is_empty() {
        match write.try_write(bytes) {
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => write.writable().await.unwrap(),
            outcome => bytes = &bytes[outcome.unwrap()..],
        }
    }
}

async fn expect(read: &mut TcpRead, expected: &[u8]) {
    let mut bytes = vec![0; expected.len()];
    let mut buffer = ReadBuf::new(&mut bytes);
    while let before @ 1.. = buffer.remaining() {
        poll_fn(|cx| read.poll_read(cx, &mut buffer)).await.unwrap();
        assert!(buffer.remaining() < before, "the stream has ended");
    }
    assert!(bytes == expected);
}

fn cut(write: &TcpWrite) {
    drop_all_packets(write.stream().socket().as_fd()).unwrap();
}

impl Link {
    /// A link in a cluster that has one network so far. Each test has its own `subnet`.
    async fn open(subnet: u8, is_repair: bool) -> Self {
        let trust = Trust::temporary(NodeKey::generate(), Roster::default());
        let port = cairn_testkit::reserve_port();
        let addrs = Side::BOTH.map(|side| SocketAddr::new(address(subnet, side, 2), port));
        let listeners = addrs.map(|addr| TcpListener::from_std(listen_on_absent(addr).unwrap()).unwrap());
        let addr = addrs[0];
        let socket = sockets::socket_for(addr).unwrap();
        socket.bind(SocketAddr::new(address(subnet, Side::First, 1), 0)).unwrap();
        let dialer = End::new(socket.connect(addr).await.unwrap(), &trust, LinkEnd::Dialer { addr, is_repair });
        let acceptor = End::new(listeners[0].accept().await.unwrap().0, &trust, LinkEnd::Acceptor);
        let (accepted, spares) = mpsc::unbounded_channel();
        for listener in listeners {
            let accepted = accepted.clone();
            crate::spawn_local(async move {
                while let Ok((socket, _)) = listener.accept().await {
                    let copy = socket.as_fd().try_clone_to_owned().unwrap();
                    if is_spare(&socket).await && accept_spare(socket).await.is_ok() {
                        let _ = accepted.send(copy);
                    }
                }
            });
        }
        Self { trust, subnet, addr, dialer, acceptor, spares }
    }

    fn configure(&self, pairs: Vec<AddressPair>) {
        // With a repair network, the traffic of other tests causes no moves.
        let networks = Networks { revision: self.trust.roster().networks.revision + 1, pairs, is_for_repair: true };
        self.trust.learn(&Roster { cluster: self.subnet.to_string(), networks, ..Roster::default() });
    }

    async fn add_network(&mut self) -> OwnedFd {
        let subnet = |side| Network::parse(&format!("{}/24", address(self.subnet, side, 0))).unwrap();
        self.configure(vec![AddressPair { first: subnet(Side::First), second: subnet(Side::Second) }]);
        let spare = self.spares.recv().await.unwrap();
        self.converse().await;
        spare
    }

    async fn converse(&mut self) {
        send(&self.dialer.write, b"request").await;
        expect(&mut self.acceptor.read, b"request").await;
        send(&self.acceptor.write, b"reply").await;
        expect(&mut self.dialer.read, b"reply").await;
    }

    fn is_on(&self, side: Side) -> bool {
        self.acceptor.write.stream().socket().local_addr().unwrap().ip() == address(self.subnet, side, 2)
    }

    async fn converse_until_on(&mut self, side: Side) {
        while !self.is_on(side) {
            self.converse().await;
        }
        self.converse().await;
    }
}

#[test]
fn every_byte_arrives_once_while_the_networks_fail_in_turn_in_one_direction_or_both() {
    run_with_filters(async {
        let mut link = Link::open(71, false).await;
        link.add_network().await;
        let Link { dialer, acceptor, .. } = &mut link;
        let bytes: Vec<u8> = (0..3_000_000_u32).flat_map(u32::to_le_bytes).collect();
        for cut_ends in [&[&dialer.write, &acceptor.write][..], &[&dialer.write], &[&acceptor.write]] {
            let before = dialer.write.stream().socket();
            let (early, late) = bytes.split_at(100_001);
            let receive_and_cut = async {
                expect(&mut acceptor.read, early).await;
                cut_ends.iter().copied().for_each(cut);
                tokio::join!(expect(&mut acceptor.read, late), expect(&mut dialer.read, &bytes));
            };
            tokio::join!(send(&dialer.write, &bytes), send(&acceptor.write, &bytes), receive_and_cut);
            assert!(!Arc::ptr_eq(&before, &dialer.write.stream().socket()));
        }
    });
}

#[test]
fn the_acceptor_moves_a_link_whose_dialer_only_waits() {
    run_with_filters(async {
        let mut link = Link::open(72, false).await;
        link.add_network().await;
        cut(&link.dialer.write);
        send(&link.acceptor.write, b"push").await;
        expect(&mut link.dialer.read, b"push").await;
        assert!(link.is_on(Side::Second));
    });
}

#[test]
fn a_move_to_a_dead_spare_connection_is_repeated_over_a_new_one() {
    run_with_filters(async {
        let mut link = Link::open(73, false).await;
        drop_all_packets(link.add_network().await.as_fd()).unwrap();
        cut(&link.acceptor.write);
        link.converse().await;
        assert!(link.is_on(Side::First));
    });
}

#[test]
fn a_rebuild_moves_to_the_repair_network_and_returns_when_that_is_removed() {
    run(async {
        let mut link = Link::open(74, true).await;
        link.add_network().await;
        link.converse_until_on(Side::Second).await;
        link.configure(Vec::new());
        link.converse_until_on(Side::First).await;
    });
}

#[test]
fn a_link_returns_to_the_first_network_when_its_address_is_paired_with_another_host() {
    run(async {
        let mut link = Link::open(78, true).await;
        link.add_network().await;
        link.converse_until_on(Side::Second).await;
        let pair = |first, second| AddressPair {
            first: address(78, Side::First, first).into(),
            second: address(78, Side::Second, second).into(),
        };
        link.configure(vec![pair(1, 1), pair(2, 3), pair(3, 2)]);
        link.converse_until_on(Side::First).await;
    });
}

#[test]
fn a_greeting_is_accepted_once_and_only_with_the_key_of_its_link() {
    run(async {
        let mut link = Link::open(75, false).await;
        link.spares.close();
        let route = Route { source: None, target: link.addr };
        assert!(spare::dial(route, &StreamKey::new(b"another"), 1).await.is_err());
        assert!(spare::dial(route, &StreamKey::new(SECRET), 1).await.is_ok());
        assert!(spare::dial(route, &StreamKey::new(SECRET), 1).await.is_err());
        link.converse().await;
    });
}

#[test]
fn a_new_connection_takes_the_network_that_answers() {
    run_with_filters(async {
        Link::open(76, false).await.add_network().await;
        let port = cairn_testkit::reserve_port();
        let addrs = Side::BOTH.map(|side| SocketAddr::new(address(76, side, 3), port));
        let [first, second] = addrs.map(|addr| listen(addr).unwrap());
        drop_all_packets(first.as_fd()).unwrap();
        assert_eq!(connect(addrs[0]).await.unwrap().peer_addr().unwrap(), addrs[1]);
        drop(second);
        assert_eq!(connect(addrs[0]).await.unwrap_err().kind(), std::io::ErrorKind::ConnectionRefused);
    });
}

#[test]
fn a_stream_does_not_resume_from_bytes_that_it_lacks() {
    run(async {
        let mut link = Link::open(77, false).await;
        link.converse().await;
        let stream = link.dialer.write.stream();
        stream.pause();
        for (peer_received, is_possible) in [(6, false), (8, false), (u64::MAX, false), (7, true)] {
            assert_eq!(stream.resume(stream.socket().try_clone().unwrap(), peer_received).is_ok(), is_possible);
        }
    });
}

#[test]
fn stored_networks_are_read_and_outlast_a_roster_without_them() {
    let stored = r#"{"revision":2,"pairs":[{"first":"10.0.0.0/24","second":"10.1.7.0/24"}],"is_for_repair":true}"#;
    let copy = Roster { networks: serde_json::from_str(stored).unwrap(), ..Roster::default() };
    let networks = Roster::default().merged_with(&copy).networks;
    assert_eq!(networks.locate([10, 1, 7, 9].into()), Some((Side::Second, [10, 0, 0, 9].into())));
    assert_eq!(networks.locate([10, 1, 8, 9].into()), None);
}

#[test]
fn a_status_survives_its_gauges() {
    let lost = NetworkUse { connections: 3, bytes_per_second: 7, lost_peers: vec!["fd00::2".parse().unwrap()] };
    let status = ProcessStatus { process: 5, address: [10, 0, 0, 1].into(), networks: [NetworkUse::default(), lost] };
    let mut gauges = BTreeMap::new();
    assert_eq!(ProcessStatus::from_gauges(&gauges), None);
    status.write_gauges(&mut gauges);
    assert_eq!(ProcessStatus::from_gauges(&gauges), Some(status));
}
