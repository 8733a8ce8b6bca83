//! Several gateways that serve one volume.

use cairn_client::LocalClient;
use cairn_env::Buf;
use cairn_env::block::{BlockError, BlockOp, BlockReply};
use cairn_service::Local;
use cairn_stdx::Rng;
use cairn_target::reservations::{Attention, Command, Kind, Refusal};
use cairn_target::{Abort, Gateway, GatewayOptions, Nexus, Notice, Unit, UnitError};
use cairn_tests::cluster::Cluster;
use cairn_tests::nbd::NbdClient;
use cairn_tests::process::{HANGS, poll};
use cairn_types::VolumeId;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use tokio::sync::{mpsc, oneshot};

const MIB: usize = 1 << 20;

fn serve(cluster: &mut Cluster, label: &str, volume: &str) -> NbdClient {
    let port = cairn_testkit::reserve_port();
    cluster.run_by_hand(label, &["nbd", "serve", volume, "--shared", "--listen", &format!("127.0.0.1:{port}")]);
    poll("the NBD server serves", HANGS, || NbdClient::connect(port, volume).ok())
}

#[track_caller]
fn assert_holds(nbd: &mut NbdClient, content: &[u8]) {
    let mut found = vec![1; content.len()];
    nbd.read_at(&mut found, 0).expect("read");
    assert!(found == content, "the volume differs at {:?}", found.iter().zip(content).position(|(a, b)| a != b));
}

#[test]
fn two_nbd_servers_share_a_volume_and_one_outlives_the_other() {
    let mut cluster = Cluster::shared();
    cluster.cairn(&["volume", "create", "twice", "6M", "--chunk-size", "1M"]).must_succeed("create");
    let mut rng = Rng::new(1);
    let mut content = vec![0; 6 * MIB];
    let mut write = |nbd: &mut NbdClient, content: &mut [u8], offset: usize, len: usize| {
        rng.fill(&mut content[offset..offset + len]);
        nbd.write_at(&content[offset..offset + len], offset as u64).expect("write");
    };
    let mut first = serve(&mut cluster, "twice-1", "twice");
    let mut second = serve(&mut cluster, "twice-2", "twice");
    // More than one frame holds, and not aligned.
    write(&mut second, &mut content, 1000, 5 * MIB);
    write(&mut first, &mut content, 5 * MIB, 70_000);
    cluster.cairn(&["snapshot", "create", "twice", "s"]).must_succeed("snapshot");
    second.discard(8192, 8192).expect("discard");
    content[8192..16_384].fill(0);
    assert_holds(&mut first, &content);
    assert_holds(&mut second, &content);

    assert!(cluster.stop_by_hand("twice-1").success());
    write(&mut second, &mut content, 3, 4096);
    let mut third = serve(&mut cluster, "twice-3", "twice");
    write(&mut third, &mut content, MIB, 4096);
    cluster.kill("twice-2");
    write(&mut third, &mut content, 2 * MIB, 4096);
    assert_holds(&mut third, &content);
    assert!(cluster.stop_by_hand("twice-3").success());
}

/// A gateway with a session of its own, and one initiator.
struct Path {
    client: LocalClient,
    gateway: Gateway,
    unit: Rc<dyn Unit>,
    nexus: Rc<Nexus>,
    notices: mpsc::UnboundedReceiver<Notice>,
}

impl Path {
    async fn open(cluster: &Cluster, volume: VolumeId, portal: u16) -> Self {
        let config = cluster.client_config();
        let link_ip = Ipv4Addr::LOCALHOST.into();
        let client = LocalClient::connect(config.clone()).await.expect("connect");
        let local = Local { cluster: cairn_export::attach(&client), client: client.clone() };
        let options = GatewayOptions { protocol: "test", portals: vec![SocketAddr::new(link_ip, portal)], link_ip };
        let gateway = Gateway::start(&local, &config, options).await.expect("start");
        let unit = gateway.open(volume, false).await.expect("open");
        unit.reservations().await.expect("a route");
        let (sender, notices) = mpsc::unbounded_channel();
        unit.watch(Box::new(move |notice| sender.send(notice.clone()).is_ok()));
        let nexus = Rc::new(Nexus { initiator: format!("host{portal}"), port: gateway.port() });
        Self { client, gateway, unit, nexus, notices }
    }

    /// Retries as an initiator does.
    async fn run(&self, op: BlockOp) -> Result<BlockReply, UnitError> {
        loop {
            let (sender, outcome) = oneshot::channel();
            self.unit.submit(&self.nexus, op.clone(), &Abort::default(), Box::new(|result| drop(sender.send(result))));
            match outcome.await.expect("an outcome") {
                Err(UnitError::Unavailable(_)) => {}
                outcome => return outcome,
            }
        }
    }

    async fn swap(&self, old: u8, new: u8) -> Result<(), UnitError> {
        let compare = Buf::copy_from(&[old; 512]);
        let data = Buf::copy_from(&[new; 512]);
        self.run(BlockOp::CompareAndWrite { offset: 512, compare, data, fua: false }).await.map(drop)
    }

    async fn reserve(&self, command: Command) {
        self.unit.reserve(&self.nexus, command).await.expect("a reservation command");
    }

    async fn hears(&mut self, wanted: Notice) {
        while self.notices.recv().await.expect("a notice") != wanted {}
    }

    async fn stop(self) {
        self.gateway.stop().await;
        self.client.close().await.expect("close");
    }
}

#[test]
fn reservations_hold_on_every_path_and_survive_a_change_of_holder() {
    let cluster = Cluster::shared();
    cluster.cairn(&["volume", "create", "reserved", "1M"]).must_succeed("create");
    let volume = VolumeId(cluster.json(&["volume", "info", "reserved"]).expect("info")["id"].as_u64().expect("an id"));
    let test = async {
        let a = Path::open(&cluster, volume, 1).await;
        let mut b = Path::open(&cluster, volume, 2).await;
        let port_a = a.gateway.port();
        let conflict = Err(UnitError::Reservation(Refusal::Conflict));
        assert_eq!([a.unit.optimized_port(), b.unit.optimized_port()], [Some(port_a); 2]);
        assert_eq!(a.unit.identity(), b.unit.identity());
        assert_eq!(b.swap(0, 1).await, Ok(()));
        assert_eq!(b.swap(0, 2).await, Err(BlockError::Miscompare { offset: 0 }.into()));

        b.reserve(Command::Register { key: None, new_key: 2 }).await;
        b.reserve(Command::Reserve { key: 2, kind: Kind::WriteExclusive }).await;
        assert_eq!(a.swap(1, 2).await, conflict);
        a.reserve(Command::Register { key: None, new_key: 1 }).await;
        a.reserve(Command::Preempt { key: 1, victim: 2, kind: Kind::WriteExclusive }).await;
        b.hears(Notice::Reservation(Nexus::clone(&b.nexus), Attention::RegistrationPreempted)).await;
        assert_eq!(b.swap(1, 2).await, conflict);

        a.client
            .call(cairn_wire::mds::MdsRequest::VolumeResize { volume, size: 2 << 20, shrink: false })
            .await
            .expect("resize");
        b.hears(Notice::Resized).await;
        assert_eq!(b.unit.size(), 2 << 20);

        a.stop().await;
        b.hears(Notice::PathsChanged).await;
        assert_eq!(b.unit.optimized_port(), Some(b.gateway.port()));
        assert_eq!(b.swap(1, 2).await, conflict);
        let a = Path::open(&cluster, volume, 1).await;
        assert_eq!(a.gateway.port(), port_a, "a gateway keeps its port");
        assert_eq!(a.swap(1, 3).await, Ok(()));
        a.stop().await;
        b.stop().await;
    };
    let limited = async { tokio::time::timeout(HANGS, test).await };
    cairn_env_real::block_on_local(limited).expect("a runtime").expect("the test ends");
}
