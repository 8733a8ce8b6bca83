//! A real libvirt in each site, and an emulated guest that verifies its writes.

use super::{source, text};
use crate::clusters::mirrors::Frozen;
use crate::clusters::{Site, Sites};
use crate::ha::site::{children, install, wait};
use cairn_tests::hosts::{self, Fabric};
use cairn_tests::process::{self, HANGS, Outcome};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// After so many writes the guest has read back all that it had yet to verify.
const WRITES: u64 = 40;

fn is_possible() -> bool {
    hosts::available(Fabric::Switch)
        && process::have_tools(&["unshare", "virsh", "libvirtd", "qemu-system-x86_64", "as", "ld"])
}

/// A libvirtd in namespaces of its own. Its guests end with it.
struct Libvirt {
    child: Child,
    uri: String,
}

impl Libvirt {
    fn start(site: &Site<'_>, number: &str) -> Self {
        let dir = site.node_dir();
        let mut command = Command::new("unshare");
        install(&dir.join("libvirtd.sh"), &text(source("ha/libvirtd.sh")));
        command.args(["--mount", "--uts", "--net", "--pid", "--kill-child", "--mount-proc"]);
        command.arg(dir.join("libvirtd.sh")).args([number, &format!("libvirt{number}")]).arg(&dir).stdin(Stdio::null());
        process::die_with_test(&mut command, libc::SIGKILL);
        let uri = format!("qemu+unix:///system?socket={}/libvirt-sock", dir.display());
        let libvirt = Self { child: command.spawn().expect("start libvirtd"), uri };
        // This also has it probe QEMU, as a hypervisor has long before a failover.
        wait("libvirt answers", || (libvirt.run("capabilities").code == 0).then_some(()));
        libvirt
    }

    fn run(&self, line: &str) -> Outcome {
        process::run(
            Command::new("virsh").env("LC_ALL", "C").args(["-q", "-c", &self.uri]).args(line.split(' ')),
            HANGS,
        )
    }

    fn done(&self, line: &str) -> String {
        self.run(line).must_succeed(line).trim().to_owned()
    }

    fn writes(&self, domain: &str) -> u64 {
        let stats = self.run(&format!("domblkstat {domain} vda")).stdout;
        stats.lines().find_map(|line| line.strip_prefix("vda wr_req ")?.parse().ok()).unwrap_or(0)
    }

    /// The guest halts when it reads what it has not written.
    fn assert_goes_on(&self, domain: &str) {
        let before = self.writes(domain);
        wait("the guest goes on writing", || (self.writes(domain) > before + WRITES).then_some(()));
    }
}

impl Drop for Libvirt {
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}

fn create_guest(site: &Site<'_>, libvirt: &Libvirt) {
    let dir = site.node_dir();
    let build = "as --32 -o o \"$0\" && ld -m elf_i386 -Ttext 0x7c00 --oformat binary -o boot o";
    let mut command = Command::new("sh");
    command.current_dir(&dir).args(["-c", build]).arg(source("clusters/machines/guest.s"));
    process::run(&mut command, HANGS).must_succeed("assemble the guest");
    site.done("volume create root 4M --chunk-size 1M");
    site.done("volume set root tag.vm=web");
    let sector = std::fs::read(dir.join("boot")).expect("read the boot sector");
    site.attach("root").nbd.write_durable_at(&sector[..512], 0).expect("write it");
    libvirt.done(&format!("define {}", site.write_domain().display()));
}

/// The last number that the guest has written, and how often it has booted.
fn counters(site: &Site<'_>, volume: &str) -> [u64; 2] {
    let mut block = [0; 4096];
    site.attach(&format!("{volume} --shared")).nbd.read_at(&mut block, 0).expect("read");
    [512, 1024].map(|at: usize| u32::from_le_bytes(block[at..at + 4].try_into().expect("four bytes")).into())
}

/// Runs the guest as a protected HA resource of the first site.
fn with_protected_guest(replication: &str, test: impl FnOnce([&Site<'_>; 2], [&Libvirt; 2], u32)) {
    if !is_possible() {
        return;
    }
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    let here = Libvirt::start(&a, "1");
    let there = Libvirt::start(&b, "2");
    let agent = a.start_node(&format!("--libvirt={}", here.uri));
    let _other = b.start_node(&format!("--libvirt={} --define-domains", there.uri));
    create_guest(&a, &here);
    b.done("ha accept quickstart");
    // The guest ignores a shutdown, so each stop takes this long.
    a.done("ha add web --domain web --timeout 25 --wait");
    here.assert_goes_on("web");
    a.done(&format!("replication create root --to quickstart2 {replication}"));
    a.wait_for_copy();
    test([&a, &b], [&here, &there], agent.0.id());
}

#[test]
#[ignore = "soak"]
fn a_libvirt_guest_writes_in_the_peer_within_a_minute_of_the_loss_of_its_site() {
    with_protected_guest("--mode sync", |[a, b], [here, there], agent| {
        a.wait_for_mirror("primary", "in-sync", true);
        b.wait_for_mirror("secondary", "in-sync", true);
        here.assert_goes_on("web");
        let node = [vec![agent], children(agent)].concat();
        let begun = process::now();
        let frozen = Frozen::new(a, &node);
        wait("the guest writes in the peer", || (there.writes("web") > 0).then_some(()));
        let took = begun.elapsed();
        eprintln!("from the loss of the site to the first write: {took:.1?}");
        assert!(took < Duration::from_secs(60), "{took:?}");
        there.assert_goes_on("web");
        there.done("suspend web");
        // It writes once at its boot, and twice for each number.
        let counted = (here.writes("web") - 1) / 2 + (there.writes("web") - 1) / 2;
        let [last, boots] = counters(b, "root");
        assert!(last >= counted && boots == 2, "{last} of {counted}, after {boots} boots");
        there.done("resume web");

        drop(frozen);
        b.wait_for_mirror("primary", "in-sync", true);
        b.wait_for_copy();
        assert_eq!(here.done("domstate web"), "shut off");
        b.done("replication failback root");
        assert_eq!(there.done("domstate web"), "shut off");
        here.assert_goes_on("web");
        assert_eq!(counters(a, "root")[1], 3);
    });
}

#[test]
#[ignore = "soak"]
fn a_libvirt_guest_is_tested_without_network_and_starts_after_a_forced_failover() {
    with_protected_guest("--every 1h", |[a, b], [here, there], _| {
        a.wait_for_state("root", "quickstart2", "ok");
        b.done("replication test root --start");
        b.wait_for_ha("web-test", "running");
        there.assert_goes_on("web-test");
        assert_eq!(there.done("domiflist web-test"), "");
        here.assert_goes_on("web");
        assert_eq!([counters(a, "root")[1], counters(b, "root-test")[1]], [1, 2]);
        b.done("ha remove web-test");

        b.done("replication failover root --force");
        b.wait_for_ha("web", "running");
        there.assert_goes_on("web");
        assert!(there.done("domiflist web").contains("virtio"));
        a.wait_for_ha("web", "standby");
        wait("the test is undefined", || (there.done("list --all --name") == "web").then_some(()));
    });
}

#[test]
#[ignore = "soak"]
fn a_guest_that_verifies_its_writes_migrates_live_to_the_peer_and_back_with_its_volume() {
    if !is_possible() {
        return;
    }
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    let here = Libvirt::start(&a, "1");
    let there = Libvirt::start(&b, "2");
    let socket = |site: &Site<'_>| format!("{}/web.sock", site.node_dir().display());
    let serve = |site: &Site<'_>, options: &str| {
        let server = site.attach_with(options, &format!("root --shared --unix {}", socket(site)));
        wait("the socket exists", || std::fs::metadata(socket(site)).ok());
        server
    };
    let migrate = |(from, source): (&Site<'_>, &Libvirt), (to, target): (&Site<'_>, &Libvirt)| {
        // Both hosts share one file system here, so their sockets differ.
        let dir = to.node_dir();
        let xml = source.done("dumpxml web --migratable").replace(&socket(from), &socket(to));
        std::fs::write(dir.join("next.xml"), xml).expect("write the definition");
        let dir = dir.display();
        let uri = &target.uri;
        source.done(&format!("migrate --live web {uri} --migrateuri unix://{dir}/memory --xml {dir}/next.xml"));
        assert_eq!(target.done("domstate web --reason"), "running (migrated)");
        target.assert_goes_on("web");
    };
    create_guest(&a, &here);
    let first = serve(&a, "");
    here.done("start web");
    here.assert_goes_on("web");

    // The guest goes first, and the volume follows.
    a.done("export create root --to quickstart2");
    // A server that does not share the volume is still kept out.
    b.refused(&format!("nbd serve root --no-tcp --unix {}/s", b.node_dir().display()), "in use");
    let second = serve(&b, "");
    migrate((&a, &here), (&b, &there));
    drop(first);
    a.done("volume move root --to quickstart2 --wait");
    assert!(!a.column("volume list", "name").contains(&"root".to_owned()));
    there.assert_goes_on("web");

    // Both go at once.
    let _third = serve(&a, "-M ");
    migrate((&b, &there), (&a, &here));
    wait("the volume has followed", || (b.column("volume moves", "state") == ["done"]).then_some(()));
    drop(second);
    b.signal("bridge", libc::SIGTERM);
    here.assert_goes_on("web");
    let [last, boots] = counters(&a, "root");
    assert!(last > 2 * WRITES && boots == 1, "{last} after {boots} boots");
}
