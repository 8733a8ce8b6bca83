//! Linux migrates between QEMU processes, each with a server of its own, while it verifies its disk.

use super::migration::{holder, start_server, two_servers};
use crate::attach::service::Host;
use crate::virtual_machine;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS};
use serde_json::{Value, json};
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

const VOLUME: &str = "roaming";
/// In bytes per second. The first keeps a migration from ending.
const SLOW: u64 = 1 << 10;
const FAST: u64 = 100 << 20;
const PAGE_SIZE: usize = 4096;
/// In bytes, and no multiple of 64 pages. For such a multiple, QEMU before 9.0 clears the dirty bits of an emulated
/// guest without resetting its TLB, and so misses later writes of the processor. QEMU's commit "physmem: Fix migration
/// dirty bitmap coherency with TCG memory access" fixes that.
const MEMORY_SIZE: usize = (256 << 20) + 2 * PAGE_SIZE;

#[derive(Clone, Copy)]
enum Transport {
    Vhost,
    Nbd,
}

impl Transport {
    fn add_disk(self, command: &mut Command, socket: &Path) {
        let socket = socket.display();
        match self {
            Self::Vhost => {
                command.args(["-chardev", &format!("socket,id=disk,path={socket},reconnect=1")]);
                command.args(["-device", "vhost-user-blk-pci,chardev=disk,num-queues=2,addr=0x10"]);
            }
            Self::Nbd => {
                command.args(["-blockdev", &format!("nbd,node-name=disk,server.type=unix,server.path={socket}")]);
                command.args(["-device", "virtio-blk-pci,drive=disk,werror=report,addr=0x10"]);
            }
        }
    }
}

/// Starts machines from the files of `tests/guest`. That script cannot do it, because 9p prevents a migration.
struct Hypervisor {
    cache: PathBuf,
    dir: PathBuf,
    transport: Transport,
    started_count: usize,
}

impl Hypervisor {
    fn new(dir: PathBuf, transport: Transport) -> Self {
        let variable = |name| std::env::var_os(name).map(PathBuf::from);
        let caches = || variable("XDG_CACHE_HOME").unwrap_or_else(|| variable("HOME").expect("HOME").join(".cache"));
        let cache = variable("CAIRN_GUEST_CACHE").unwrap_or_else(|| caches().join("cairn/guest"));
        let mut command = Command::new("sh");
        command.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/vhost"));
        command.args(["-c", "{ cat \"$0\" && echo verify.sh | busybox cpio -o -H newc; } > \"$1\""]);
        process::run(command.arg(cache.join("initramfs")).arg(dir.join("initramfs")), HANGS).must_succeed("cpio");
        Self { cache, dir, transport, started_count: 0 }
    }

    fn start(&mut self, disk: &Path, options: &[&str]) -> Machine {
        self.started_count += 1;
        let [console, monitor, incoming, memory] = ["console", "monitor", "incoming", "memory"]
            .map(|name| self.dir.join(format!("{name}{}", self.started_count)));
        let mut command = Command::new("qemu-system-x86_64");
        // With a thread for each processor, an emulated kernel sometimes crashes while it patches its own code.
        command.args("-nodefaults -display none -no-reboot -accel tcg,thread=single -smp 2".split(' '));
        let backend = format!("memory-backend-file,id=ram,size={MEMORY_SIZE},share=on,mem-path={}", memory.display());
        command.args(["-m", &format!("{MEMORY_SIZE}B"), "-object", &backend, "-machine", "memory-backend=ram"]);
        command.current_dir(&self.cache).args(["-kernel", "kernel", "-initrd"]).arg(self.dir.join("initramfs"));
        command.args(["-append", "console=ttyS0 quiet mitigations=off init_on_alloc=0 rdinit=/verify.sh"]);
        command.args(["-drive", "file=root.img,format=raw,if=virtio,readonly=on"]);
        self.transport.add_disk(&mut command, disk);
        command.args(["-serial", &format!("file:{}", console.display())]);
        command.args(["-qmp", &format!("unix:{},server=on,wait=off", monitor.display())]);
        process::die_with_test(&mut command, libc::SIGKILL);
        let mut child = command.args(options).stdin(Stdio::null()).spawn().expect("start QEMU");
        let monitor = process::poll("QEMU listens", HANGS, || {
            assert_eq!(child.try_wait().expect("wait"), None, "QEMU has ended");
            UnixStream::connect(&monitor).ok()
        });
        monitor.set_read_timeout(Some(HANGS)).expect("set a timeout");
        let uri = format!("unix:{}", incoming.display());
        let mut machine = Machine { child, console, memory, uri, monitor: BufReader::new(monitor) };
        machine.call("qmp_capabilities", json!({}));
        machine
    }

    /// Starts a destination, which stays paused, and the migration to it.
    fn migrate(&mut self, source: &mut Machine, disk: &Path, bandwidth: u64) -> Machine {
        let mut destination = self.start(disk, &["-incoming", "defer", "-S"]);
        let address = json!({ "uri": destination.uri });
        destination.call("migrate-incoming", address.clone());
        source.call("migrate-set-parameters", json!({ "max-bandwidth": bandwidth }));
        source.call("migrate", address);
        destination
    }
}

struct Machine {
    child: Child,
    console: PathBuf,
    /// The file that holds the guest's memory.
    memory: PathBuf,
    /// Where it can receive a guest.
    uri: String,
    monitor: BufReader<UnixStream>,
}

impl Machine {
    fn call(&mut self, command: &str, arguments: Value) -> Value {
        let request = json!({ "execute": command, "arguments": arguments }).to_string();
        self.monitor.get_mut().write_all(request.as_bytes()).expect("write to the monitor");
        for line in (&mut self.monitor).lines() {
            let answer: Value = serde_json::from_str(&line.expect("read the monitor")).expect("JSON");
            assert!(answer["error"].is_null(), "{command}: {answer}");
            if let Some(result) = answer.get("return") {
                return result.clone();
            }
        }
        panic!("QEMU has ended during {command}");
    }

    fn await_migration(&mut self, status: &str) {
        process::poll(&format!("the migration is {status}"), HANGS, || {
            let state = self.call("query-migrate", json!({}));
            assert!(state["status"] != "failed", "{state}");
            (state["status"] == status).then(|| eprintln!("migration {status}; downtime in ms: {}", state["downtime"]))
        });
    }

    /// Waits until each of the guest's two loops has ended the round that it is in, and one more.
    fn await_rounds(&self) {
        let counts = || {
            let text = String::from_utf8_lossy(&std::fs::read(&self.console).expect("the console")).into_owned();
            assert!(["FAILED", "I/O error", "Call Trace"].iter().all(|sign| !text.contains(sign)), "{text}");
            ["cache verified", "writes verified"].map(|line| text.matches(line).count())
        };
        let before = counts();
        let has_gone_on = || counts().iter().zip(before).all(|(now, before)| *now >= before + 2).then_some(());
        process::poll("the guest verifies its disk", HANGS, has_gone_on);
    }

    /// Waits for the end of a migration. Both guests are paused then, so every page must be the same.
    fn await_arrival(&mut self, destination: &mut Self) {
        self.await_migration("completed");
        destination.await_migration("completed");
        let mut files = [&self.memory, &destination.memory].map(|path| File::open(path).expect("open the memory"));
        let differs = |_: &usize| {
            let mut pages = [[0; PAGE_SIZE]; 2];
            files.iter_mut().zip(&mut pages).for_each(|(file, page)| file.read_exact(page).expect("read the memory"));
            pages[0] != pages[1]
        };
        let stale: Vec<usize> = (0..MEMORY_SIZE).step_by(PAGE_SIZE).filter(differs).collect();
        let first = &stale[..stale.len().min(20)];
        assert!(stale.is_empty(), "{} pages differ after the migration, first those at {first:x?}", stale.len());
    }

    fn resume(&mut self) {
        self.call("cont", json!({}));
        self.await_rounds();
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = std::fs::remove_file(&self.memory);
    }
}

fn has_guest_files() -> bool {
    if std::env::var_os("CAIRN_VMLAB").is_some() {
        process::skip("a migration needs the files of tests/guest");
        return false;
    }
    virtual_machine::find_program().is_some()
}

/// The guest goes to a second host and returns. As in the plug-ins, both have the volume only around a migration.
fn migrate_between_services(transport: Transport, kind: &str) {
    if !has_guest_files() {
        return;
    }
    let cluster = Cluster::start(HANGS);
    let mut hosts = ["a", "b"].map(|name| Host::new(&cluster, name, "1"));
    hosts.iter_mut().for_each(Host::start);
    let attach = format!("volume attach {VOLUME} --as {kind} --migratable");
    hosts[0].done(&format!("volume create {VOLUME} 32M"));
    hosts[0].done(&attach);
    let mut hypervisor = Hypervisor::new(cluster.beside(""), transport);
    let mut machine = hypervisor.start(&hosts[0].path(VOLUME), &[]);
    // A vhost-user disk is never shared, and so always has its cache.
    let await_cache = |host: &Host<'_>, is_wanted: bool| {
        let is_so = || (matches!(transport, Transport::Vhost) || host.caches_writes(VOLUME) == is_wanted).then_some(());
        process::poll("writes are cached only on a single host", HANGS, is_so);
    };
    machine.await_rounds();
    await_cache(&hosts[0], true);
    for _ in 0..2 {
        let [source, target] = &hosts;
        let before = holder(&cluster, VOLUME).expect("the source has the volume");
        target.done(&attach);
        await_cache(source, false);
        let mut destination = hypervisor.migrate(&mut machine, &target.path(VOLUME), FAST);
        machine.await_arrival(&mut destination);
        destination.resume();
        machine = destination;
        source.done(&format!("volume detach {VOLUME}"));
        machine.await_rounds();
        await_cache(target, true);
        assert_ne!(holder(&cluster, VOLUME).expect("the destination has the volume"), before);
        hosts.reverse();
    }
    hosts[0].stop(libc::SIGTERM);
    hosts[0].start();
    machine.await_rounds();
}

#[test]
#[ignore = "soak"]
fn linux_migrates_between_two_attachment_services_over_nbd_and_has_a_write_cache_on_each() {
    migrate_between_services(Transport::Nbd, "nbd");
}

#[test]
#[ignore = "soak"]
fn linux_migrates_between_two_attachment_services_over_vhost_user() {
    migrate_between_services(Transport::Vhost, "vhost");
}

#[test]
#[ignore = "soak"]
fn linux_verifies_its_vhost_user_disk_through_migrations_that_succeed_fail_and_are_cancelled() {
    if !has_guest_files() {
        return;
    }
    let mut cluster = Cluster::start(HANGS);
    let disks = two_servers(&mut cluster, VOLUME, "32M");
    let mut hypervisor = Hypervisor::new(cluster.beside(""), Transport::Vhost);
    let mut machine = hypervisor.start(&disks[0], &[]);
    machine.await_rounds();

    let destination = hypervisor.migrate(&mut machine, &disks[1], SLOW);
    machine.await_migration("active");
    machine.call("migrate_cancel", json!({}));
    machine.await_migration("cancelled");
    drop(destination);
    machine.await_rounds();

    // The destination dies after the source has stopped and given up the volume.
    let mut destination = hypervisor.migrate(&mut machine, &disks[1], FAST);
    machine.await_arrival(&mut destination);
    assert_eq!(holder(&cluster, VOLUME), None);
    drop(destination);
    machine.resume();

    for disk in [&disks[1], &disks[0], &disks[1], &disks[0]] {
        let before = holder(&cluster, VOLUME).expect("the source has the volume");
        let mut destination = hypervisor.migrate(&mut machine, disk, FAST);
        machine.await_arrival(&mut destination);
        destination.resume();
        assert_ne!(holder(&cluster, VOLUME).expect("the destination has the volume"), before);
        machine = destination;
    }

    assert!(cluster.stop_by_hand(&format!("{VOLUME}-a")).success());
    start_server(&mut cluster, VOLUME, "a");
    machine.await_rounds();

    machine.call("stop", json!({}));
    let mut destination = hypervisor.migrate(&mut machine, &disks[1], FAST);
    machine.await_arrival(&mut destination);
    drop(machine);
    destination.resume();
}
