//! A guest that reconnects gets its own disk as it left it, or errors: each server through each event.
//!
//! The gate has CSI on a socket. The soak also has its device service, which needs a kernel with NBD or ublk.

use crate::access::disks::{Device, Disk};
use crate::csi::linux::{SERVERS, relay, run_in_guest};
use crate::csi::{Daemon, blocks, lease};
use crate::vhost::front_end::{FrontEnd, Guest, PAGE, READ, WRITE};
use cairn_csi::devices::Action;
use cairn_tests::cluster::Cluster;
use cairn_tests::nbd::NbdClient;
use cairn_tests::process::{self, HANGS, Outcome, poll};
use std::io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

const BLOCK: usize = PAGE as usize;
/// At one request in a second, a queue of this length outlasts every time limit of a stop.
const QUEUE_LENGTH: u64 = 24;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Front {
    NbdServe,
    VhostServe,
    AttachedNbd,
    AttachedVhost,
    CsiSocket,
    CsiDevice,
}

const WITHOUT_KERNEL: [Front; 5] =
    [Front::NbdServe, Front::VhostServe, Front::AttachedNbd, Front::AttachedVhost, Front::CsiSocket];

/// Gives a command of `cairn` for the cluster.
type Program<'a> = &'a (dyn Fn() -> Command + Sync);

enum Client {
    Nbd(Option<NbdClient>),
    Vhost(Option<FrontEnd>, Guest),
    Device(Option<(PathBuf, Device)>),
}

impl Client {
    fn new(front: Front) -> Self {
        match front {
            Front::NbdServe | Front::AttachedNbd | Front::CsiSocket => Self::Nbd(None),
            Front::VhostServe | Front::AttachedVhost => Self::Vhost(None, Guest::new()),
            Front::CsiDevice => Self::Device(None),
        }
    }
}

/// A volume, its server, and a guest that has written ones to its first block.
struct Scene<'a> {
    program: Program<'a>,
    front: Front,
    name: String,
    host: String,
    /// The option with which its disk and that of a successor are served, with its leading space.
    sharing: &'static str,
    client: Client,
    server: Option<Daemon>,
    dir: tempfile::TempDir,
}

impl<'a> Scene<'a> {
    fn new(program: Program<'a>, front: Front, label: &str) -> Self {
        Self::start_on(program, front, label, true, "")
    }

    /// Scenes that share a cluster need a host each for their attachments.
    fn start_on(program: Program<'a>, front: Front, label: &str, has_own_host: bool, sharing: &'static str) -> Self {
        let name = format!("guest-{front:?}-{label}").to_lowercase();
        let client = Client::new(front);
        let dir = tempfile::tempdir().expect("make a directory");
        let host = cairn_client::cluster::host_name();
        let mut scene = Self { program, front, name: name.clone(), host, sharing, dir, server: None, client };
        scene.done(&format!("volume create {name} 4M"));
        scene.done(&format!("snapshot create {name} empty"));
        if scene.is_attached() && has_own_host {
            scene.host.clone_from(&name);
        } else if scene.is_csi() {
            "worker1".clone_into(&mut scene.host);
            blocks::publish(program(), scene.dir.path(), std::slice::from_ref(&name));
        }
        scene.start();
        if scene.is_attached() {
            scene.done(&format!(
                "volume attach {name} --as {}{sharing}",
                if front == Front::AttachedNbd { "nbd" } else { "vhost" }
            ));
        }
        scene.connect();
        assert!(scene.write(1));
        scene
    }

    fn is_attached(&self) -> bool {
        matches!(self.front, Front::AttachedNbd | Front::AttachedVhost)
    }

    fn is_csi(&self) -> bool {
        matches!(self.front, Front::CsiSocket | Front::CsiDevice)
    }

    fn command(&self, words: &str) -> Command {
        let mut command = (self.program)();
        command.env("CAIRN_ATTACH_DIR", self.dir.path()).args(words.split(' '));
        command
    }

    fn cairn(&self, words: &str) -> Outcome {
        process::run_verb(&mut self.command(words), "")
    }

    fn done(&self, words: &str) -> String {
        self.cairn(words).must_succeed(words)
    }

    fn socket(&self) -> PathBuf {
        self.dir.path().join(if self.is_attached() {
            format!("dev/{}", self.name)
        } else {
            format!("{}.sock", self.name)
        })
    }

    fn export(&self) -> String {
        if self.is_csi() { "volume".to_owned() } else { self.name.clone() }
    }

    fn start(&mut self) {
        let socket = self.socket().display().to_string();
        let dir = self.dir.path();
        let serve = |words: String| Daemon::start(&mut self.command(&words), dir.join("server.log"));
        self.server = Some(match self.front {
            Front::NbdServe => serve(format!("nbd serve {} --no-tcp --unix {socket}{}", self.name, self.sharing)),
            Front::VhostServe => serve(format!("vhost serve {} --unix {socket}", self.name)),
            Front::AttachedNbd | Front::AttachedVhost if self.host == self.name => {
                serve(format!("attach serve --threads 1 --host-name {}", self.host))
            }
            Front::AttachedNbd | Front::AttachedVhost => serve("attach serve --threads 1".to_owned()),
            Front::CsiSocket => lease::restart_node(&(self.program)(), dir, &self.name),
            Front::CsiDevice => blocks::start_devices((self.program)(), dir),
        });
        if self.is_attached() {
            process::until_accepted("the service answers", || self.cairn("attach status"));
        }
    }

    fn pid(&self) -> u32 {
        self.server.as_ref().expect("the server runs").child.id()
    }

    fn stop(&mut self, signal: libc::c_int) {
        if self.front == Front::CsiSocket && signal == libc::SIGTERM {
            lease::stop_node(self.dir.path());
        } else {
            process::signal(self.pid(), signal);
        }
        let mut server = self.server.take().expect("the server runs");
        assert_eq!(server.wait(), (signal == libc::SIGTERM).then_some(0), "{}", self.name);
        assert!(!server.log().contains("closed without a flush"), "{}", self.name);
    }

    /// The guest keeps its memory, and its old connection until it has a new one.
    fn connect(&mut self) {
        let socket = self.socket();
        let export = self.export();
        match &mut self.client {
            Client::Device(Some(_)) => {}
            Client::Device(device) => {
                let path = blocks::ask_devices(self.dir.path(), &self.name, Action::Attach);
                *device = Some((path.clone(), Device::open(&path)));
            }
            Client::Nbd(client) => {
                *client = Some(connect_nbd(&socket, &export));
            }
            Client::Vhost(front, guest) => {
                let next = front.take().map_or_else(|| FrontEnd::connect(&socket), |old| old.reconnect(&socket));
                front.insert(next).start(guest);
            }
        }
    }

    fn write(&mut self, byte: u8) -> bool {
        match &mut self.client {
            Client::Nbd(client) => client.as_mut().expect("connected").write_durable_at(&[byte; BLOCK], 0).is_ok(),
            Client::Device(device) => {
                let (_, device) = device.as_mut().expect("connected");
                device.write(0, &[byte; BLOCK]).and_then(|()| device.flush()).is_ok()
            }
            Client::Vhost(front, guest) => {
                guest.put(32, 0, &[byte; BLOCK]);
                guest.offer(WRITE, 0, 32);
                front.as_ref().expect("connected").kick();
                guest.finish()
            }
        }
    }

    fn read(&mut self, block: u64) -> u8 {
        let mut found = [0xee; BLOCK];
        match &mut self.client {
            Client::Nbd(client) => client.as_mut().expect("connected").read_at(&mut found, block * PAGE).expect("read"),
            Client::Device(device) => {
                found.copy_from_slice(&device.as_mut().expect("connected").1.read(block * PAGE).expect("read"));
            }
            Client::Vhost(front, guest) => {
                guest.put(16, 0, &found);
                guest.offer(READ, block, 16);
                front.as_ref().expect("connected").kick();
                assert!(guest.finish(), "{} fails a read", self.name);
                found.copy_from_slice(&guest.page(16));
            }
        }
        found[0]
    }

    /// The first byte of a volume that no server holds.
    fn content(&self, volume: &str) -> u8 {
        let image = self.dir.path().join("image");
        self.done(&format!("volume export {volume} {}", image.display()));
        let byte = std::fs::read(&image).expect("read the image")[0];
        std::fs::remove_file(image).expect("remove the image");
        byte
    }

    /// Writes nines as the guest of another server, which then ends.
    fn write_elsewhere(&self) {
        let socket = self.dir.path().join("other");
        let serve = format!("nbd serve {} --no-tcp --unix {}{}", self.name, socket.display(), self.sharing);
        let mut command = self.command(&serve);
        process::die_with_test(&mut command, libc::SIGKILL);
        let mut other = command.spawn().expect("start another server");
        let mut client = connect_nbd(&socket, &self.name);
        client.write_durable_at(&[9; BLOCK], 0).expect("write");
        drop(client);
        process::signal(other.id(), libc::SIGTERM);
        assert!(other.wait().expect("wait").success());
    }

    #[track_caller]
    fn check_goes_on(&mut self) {
        assert_eq!(self.read(0), 1, "{}", self.name);
        assert!(self.write(1), "{}", self.name);
    }

    /// The server gives the guest nothing, and the volume keeps `byte`.
    #[track_caller]
    fn check_shut_out(&mut self, byte: u8) {
        if self.is_attached() {
            poll("the socket is removed", HANGS, || (!self.socket().exists()).then_some(()));
        } else if self.front == Front::CsiSocket {
            let socket = self.socket();
            let server = self.server.as_mut().expect("the server was started");
            server.wait();
            let log = server.log();
            assert!(["has had the volume", "is not published"].iter().any(|why| log.contains(why)), "{log}");
            assert!(UnixStream::connect(socket).is_err());
        } else {
            self.connect();
            assert!(!self.write(2), "{} takes a stale write", self.name);
        }
        assert_eq!(self.content(&self.name), byte, "{}", self.name);
    }

    /// What `volume attachments` says of it.
    fn listed(&self) -> Option<serde_json::Value> {
        let all: Vec<serde_json::Value> = serde_json::from_str(&self.done("-o json volume attachments")).expect("JSON");
        all.into_iter().find(|attachment| attachment["volume"] == self.name)
    }
}

fn connect_nbd(socket: &Path, export: &str) -> NbdClient {
    poll("the server accepts", HANGS, || NbdClient::connect_unix(socket, export).ok())
}

fn its_name_passes_to_another_volume(mut scene: Scene<'_>) {
    let name = scene.name.clone();
    scene.done(&format!("volume rename {name} {name}-old"));
    scene.done(&format!("volume create {name} 4M"));
    for signal in [libc::SIGTERM, libc::SIGKILL] {
        scene.stop(signal);
        scene.start();
        scene.connect();
        scene.check_goes_on();
    }
    assert_eq!(scene.content(&name), 0);
    if scene.front == Front::NbdServe {
        scene.client = Client::new(scene.front);
        let show = format!("-o json volume show {name}-old");
        poll("the old volume is closed", HANGS, || {
            let volume: serde_json::Value = serde_json::from_str(&scene.done(&show)).expect("JSON");
            volume["holder"].is_null().then_some(())
        });
        scene.connect();
        assert!(!scene.write(2), "a new guest gets the volume that had the name");
    }
}

fn it_is_changed_while_its_server_is_down(mut scene: Scene<'_>) {
    let name = scene.name.clone();
    scene.stop(libc::SIGTERM);
    let way_out = if scene.is_csi() { "csi unpublish".to_owned() } else { format!("--host {}", scene.host) };
    for words in [format!("volume rollback {name}@empty --keep"), format!("volume delete {name} --snapshots --yes")] {
        scene.cairn(&words).must_fail(&words, 1, &way_out);
    }
    let has_claim = matches!(scene.front, Front::NbdServe | Front::VhostServe);
    if has_claim {
        let listed = scene.listed().expect("its guest is listed");
        assert_eq!(listed["host"], scene.host);
        assert!(listed["device"].as_str().is_some_and(|path| path.ends_with(&format!("/{name}.sock"))), "{listed}");
        assert!(listed["error"].as_str().is_some_and(|error| error.contains("is down")), "{listed}");
    }
    scene.done(&format!("volume resize {name} 8M"));
    scene.start();
    scene.connect();
    scene.check_goes_on();
    if has_claim {
        poll("the claim has a server", HANGS, || scene.listed().is_none().then_some(()));
    } else if scene.front == Front::CsiDevice {
        blocks::ask_devices(scene.dir.path(), &name, Action::Resize);
    }
    assert_eq!(scene.read((8 << 20) / PAGE - 1), 0);
}

fn another_guest_writes(mut scene: Scene<'_>) {
    scene.stop(libc::SIGTERM);
    scene.write_elsewhere();
    scene.start();
    scene.check_shut_out(9);
    if scene.is_attached() {
        let attach = format!("volume attach {} --as nbd", scene.name);
        scene.cairn(&attach).must_fail("the stale guest runs", 1, "would reconnect");
        scene.done(&format!("volume detach {} --force", scene.name));
        scene.done(&attach);
        return;
    }
    // This kills it, unless it has ended.
    scene.server = None;
    scene.start();
    scene.check_shut_out(9);
    if scene.is_csi() {
        return;
    }
    scene.client = Client::new(scene.front);
    scene.stop(libc::SIGTERM);
    scene.done(&format!("volume detach {} --host {}", scene.name, scene.host));
    scene.start();
    scene.connect();
    assert_eq!(scene.read(0), 9);
}

fn its_host_is_fenced(mut scene: Scene<'_>) {
    scene.stop(libc::SIGTERM);
    scene.done(&format!("volume detach {} --host {} --fence", scene.name, scene.host));
    scene.start();
    scene.check_shut_out(1);
    if scene.is_csi() {
        scene.done(&format!("csi unpublish {}", scene.name));
    }
    scene.done(&format!("volume rollback {}@empty --keep", scene.name));
}

/// `nbd serve` hands over, and the others restart.
fn its_server_is_replaced_under_a_rate_limit(mut scene: Scene<'_>) {
    let name = scene.name.clone();
    let socket = scene.socket();
    let export = scene.export();
    scene.done(&format!("volume set {name} iops-limit=1"));
    let is_limited = |scene: &mut Scene<'_>| {
        let begun = process::now();
        assert!(scene.write(1));
        (begun.elapsed().as_millis() > 500).then_some(())
    };
    poll("the limit applies", HANGS, || is_limited(&mut scene));
    let mut successor = None;
    std::thread::scope(|scope| {
        for block in 1..=QUEUE_LENGTH {
            if let Client::Vhost(front, guest) = &mut scene.client {
                guest.put(33, 0, &[3; BLOCK]);
                guest.offer(WRITE, block, 33);
                front.as_ref().expect("connected").kick();
            } else if let Client::Device(Some((path, _))) = &scene.client {
                let mut device = Device::open(path);
                scope.spawn(move || device.write(block * PAGE, &[3; BLOCK]).expect("a queued write"));
            } else if scene.front == Front::CsiSocket {
                let mut client = connect_nbd(&socket, &export);
                let socket = &socket;
                // As the kernel does, it gives an unanswered request to the next server.
                scope.spawn(move || {
                    if let Err(error) = client.write_at(&[3; BLOCK], block * PAGE) {
                        assert!(matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe), "{error}");
                        connect_nbd(socket, "volume").write_at(&[3; BLOCK], block * PAGE).expect("a repeated write");
                    }
                });
            } else {
                let mut client = connect_nbd(&socket, &export);
                scope.spawn(move || client.write_at(&[3; BLOCK], block * PAGE).expect("a queued write"));
            }
        }
        if scene.front == Front::NbdServe {
            let answer = scene.done(&format!("-o json upgrade --hand-over {}", scene.pid()));
            successor = serde_json::from_str::<serde_json::Value>(&answer).expect("JSON")["pid"].as_u64();
        } else {
            scene.stop(libc::SIGTERM);
            scene.start();
        }
        scene.done(&format!("volume set {name} iops-limit=0"));
    });
    if matches!(scene.client, Client::Vhost(..)) || scene.is_csi() {
        scene.connect();
    }
    if let Client::Vhost(front, guest) = &scene.client {
        front.as_ref().expect("connected").kick();
        assert!(guest.finish());
    }
    scene.check_goes_on();
    assert!((1..=QUEUE_LENGTH).all(|block| scene.read(block) == 3));
    successor.into_iter().for_each(|pid| process::signal(pid as u32, libc::SIGKILL));
}

fn stall(scene: &Scene<'_>) {
    process::signal(scene.pid(), libc::SIGSTOP);
    let show = format!("-o json volume show {}", scene.name);
    poll("the lease has ended", HANGS, || {
        let volume: serde_json::Value = serde_json::from_str(&scene.done(&show)).expect("JSON");
        volume["holder"].is_null().then_some(())
    });
}

fn its_lease_is_lost(mut scene: Scene<'_>) {
    stall(&scene);
    process::signal(scene.pid(), libc::SIGCONT);
    scene.check_goes_on();
    stall(&scene);
    scene.write_elsewhere();
    process::signal(scene.pid(), libc::SIGCONT);
    if !scene.is_attached() {
        assert!(!scene.write(2));
    }
    scene.check_shut_out(9);
}

/// The gate leaves out the last, which takes two terms of a lease.
const EVENTS: [fn(Scene<'_>); 6] = [
    its_name_passes_to_another_volume,
    it_is_changed_while_its_server_is_down,
    another_guest_writes,
    its_host_is_fenced,
    its_server_is_replaced_under_a_rate_limit,
    its_lease_is_lost,
];

fn run_table(program: Program<'_>, fronts: &[Front], events: &[fn(Scene<'_>)]) {
    std::thread::scope(|scope| {
        for front in fronts {
            let row = move || {
                for (index, event) in events.iter().enumerate() {
                    event(Scene::new(program, *front, &index.to_string()));
                }
            };
            std::thread::Builder::new().name(format!("{front:?}")).spawn_scoped(scope, row).expect("start a thread");
        }
    });
}

#[test]
fn a_guest_gets_its_own_disk_or_errors_after_whatever_happens_to_its_server() {
    let cluster = Cluster::shared();
    run_table(&|| cluster.command(process::binary()), &WITHOUT_KERNEL, &EVENTS[..EVENTS.len() - 1]);
}

#[test]
fn a_guest_that_can_migrate_outlasts_a_stall_unless_another_has_written() {
    let cluster = Cluster::shared();
    let program = || cluster.command(process::binary());
    let events: [fn(Scene<'_>); 3] = [its_lease_is_lost, another_guest_writes, its_host_is_fenced];
    std::thread::scope(|scope| {
        for front in [Front::NbdServe, Front::AttachedNbd] {
            for (index, event) in events.into_iter().enumerate() {
                let label = format!("migratable{index}");
                scope.spawn(move || event(Scene::start_on(&program, front, &label, true, " --migratable")));
            }
        }
    });
}

#[test]
fn a_renamed_host_knows_its_guests() {
    if !process::is_root() {
        return cairn_testkit::skip("a host name of its own needs root");
    }
    let cluster = Cluster::shared();
    let named = |name: &str| {
        let mut command = cluster.command("unshare");
        command.args(["--uts", "sh", "-c", &format!(r#"hostname {name} && exec "$@""#), "sh"]).arg(process::binary());
        command
    };
    let before = || named("before-rename");
    let after = || named("after-rename");
    let mut scene = Scene::new(&before, Front::NbdServe, "renamed");
    scene.stop(libc::SIGKILL);
    scene.write_elsewhere();
    scene.program = &after;
    scene.start();
    scene.check_shut_out(9);
}

#[test]
#[ignore = "soak"]
fn a_guest_also_outlasts_a_lost_lease_unless_another_has_written() {
    let cluster = Cluster::start(HANGS);
    run_table(&|| cluster.command(process::binary()), &WITHOUT_KERNEL, &EVENTS);
}

#[test]
#[ignore = "soak"]
fn the_kernel_device_of_a_pod_has_its_own_volume_or_errors() {
    if let Ok(servers) = std::env::var(SERVERS) {
        let _relay = relay(&servers);
        return run_table(&|| Command::new(process::binary()), &[Front::CsiDevice], &EVENTS);
    }
    let Some(program) = crate::virtual_machine::find_program() else { return };
    let cluster = Cluster::start_sized(3 * HANGS, "512M");
    run_in_guest(&program, &cluster, "guests::the_kernel_device_of_a_pod_has_its_own_volume_or_errors", 2 * HANGS);
}

/// A host releases its claims by itself only when it knows that their guests are gone.
#[test]
#[ignore = "soak"]
fn a_claim_ends_with_a_reboot_of_its_host_or_a_detach_there() {
    if !process::is_root() {
        return;
    }
    let cluster = Cluster::start(2 * HANGS);
    let program = || cluster.command(process::binary());
    let rollback = |scene: &Scene<'_>| scene.cairn(&format!("volume rollback {}@empty --yes", scene.name));
    let mut attached = Scene::start_on(&program, Front::AttachedNbd, "detach", false, "");
    attached.stop(libc::SIGKILL);
    rollback(&attached).must_fail("its guest may run", 1, &attached.host);
    attached.done(&format!("volume detach {} --force", attached.name));
    process::until_accepted("the claim has ended", || rollback(&attached));

    let mut served = Scene::new(&program, Front::NbdServe, "reboot");
    served.stop(libc::SIGTERM);
    rollback(&served).must_fail("its guest may run", 1, &served.host);
    let boot_id = served.dir.path().join("boot_id");
    std::fs::write(&boot_id, "00000000-0000-4000-8000-000000000000\n").expect("write the id");
    let mut agent = cluster.command("unshare");
    agent.args(["--mount", "sh", "-c", r#"mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$1" agent"#]);
    let _agent = Daemon::start(agent.arg(boot_id).arg(process::binary()), served.dir.path().join("agent.log"));
    process::until_accepted("the claim has ended", || rollback(&served));
}
