//! The plug-ins in `integrations/`, whose own tests run against a real cluster here, and `volume libvirt-xml`.

use crate::{needs, virtual_machine};
use cairn_tests::cluster::Cluster;
use cairn_tests::nbd::NbdClient;
use cairn_tests::process::{self, HANGS, poll};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A cluster with an iSCSI gateway, and the port of that. Other tests must not meet the gateway.
fn cluster_with_gateway() -> (Cluster, u16) {
    let mut cluster = Cluster::start_sized(4 * HANGS, "512M");
    let port = cairn_testkit::reserve_port();
    cluster.run_by_hand("gateway", &["iscsi", "serve", "--listen", &format!("127.0.0.1:{port}")]);
    let log = cluster.dir().join("log/gateway.log");
    let is_serving = |text: &String| text.contains("serving iSCSI on");
    poll("the gateway serves", HANGS, || std::fs::read_to_string(&log).ok().filter(is_serving));
    (cluster, port)
}

/// A cluster with gateways for iSCSI and NVMe/TCP.
fn cluster_with_both_gateways() -> Cluster {
    let (mut cluster, _) = cluster_with_gateway();
    let address = format!("127.0.0.1:{}", cairn_testkit::reserve_port());
    cluster.run_by_hand("nvme-gateway", &["nvme", "serve", "--listen", &address]);
    poll("the gateway serves", HANGS, || {
        cluster.json(&["nvme", "gateways"]).filter(|gateways| gateways.to_string().contains(&address))
    });
    cluster
}

fn integrations_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../integrations")
}

fn suite(cluster: &Cluster, name: &str) -> Command {
    let mut command = cluster.command(integrations_dir().join("dev"));
    command.args(["test", name]).env("CAIRN_BIN", process::binary());
    command
}

fn run_suite(cluster: &Cluster, name: &str) {
    process::run(&mut suite(cluster, name), 4 * HANGS).must_succeed(name);
}

#[test]
fn the_python_client_pages_fails_over_and_repeats_safely() {
    needs!("python3");
    run_suite(&Cluster::shared(), "client");
}

#[test]
fn the_cinder_driver_attaches_and_clones_a_volume() {
    needs!("python3", "qemu-io");
    run_suite(&cluster_with_both_gateways(), "cinder_driver");
}

#[test]
#[ignore = "soak"]
fn cinders_volume_manager_drives_the_installed_package() {
    needs!("python3", "qemu-io");
    run_suite(&cluster_with_gateway().0, "cinder_manager");
}

#[test]
#[ignore = "soak"]
fn cinders_api_and_scheduler_manage_transfer_and_attach_volumes() {
    needs!("python3", "qemu-io");
    let Some(program) = virtual_machine::find_program() else { return };
    let cluster = cluster_with_both_gateways();
    process::run(suite(&cluster, "cinder_api").env("CAIRN_VMLAB", program), 4 * HANGS).must_succeed("cinder_api");
}

#[test]
#[ignore = "soak"]
fn a_gateway_serves_two_thousand_attachments_of_cinder() {
    needs!("python3");
    run_suite(&cluster_with_both_gateways(), "capacity");
}

/// Runs a suite whose hypervisors are in a virtual machine, in a cluster without a gateway.
fn run_native_suite(name: &str) {
    needs!("python3", "qemu-io", "qemu-img");
    let Some(program) = virtual_machine::find_program() else { return };
    let cluster = Cluster::start_sized(4 * HANGS, "512M");
    process::run(suite(&cluster, name).env("CAIRN_VMLAB", program), 4 * HANGS).must_succeed(name);
}

#[test]
#[ignore = "soak"]
fn cinder_attaches_grows_migrates_and_fences_without_a_gateway() {
    run_native_suite("cinder_native");
}

#[test]
#[ignore = "soak"]
fn opennebula_attaches_grows_migrates_and_fences_without_a_gateway() {
    run_native_suite("opennebula_native");
}

#[test]
fn the_opennebula_drivers_clone_migrate_and_snapshot_disks() {
    needs!("python3", "qemu-io", "qemu-img", "mkfs.ext4");
    run_suite(&cluster_with_gateway().0, "opennebula");
}

#[test]
fn the_proxmox_plug_in_serves_disks_to_qemu_on_two_nodes() {
    needs!("prove", "qemu-io", "qemu-img", "nbdcopy");
    run_suite(&Cluster::start_sized(4 * HANGS, "512M"), "proxmox");
}

#[test]
#[ignore = "soak"]
fn the_proxmox_plug_in_works_on_nodes_that_are_limited_to_a_project() {
    needs!("prove", "qemu-io", "qemu-img", "nbdcopy");
    let cluster = Cluster::start_sized(4 * HANGS, "512M");
    process::run(suite(&cluster, "proxmox").env("CAIRN_TEST_LIMITED", "1"), 4 * HANGS).must_succeed("proxmox");
}

#[test]
#[ignore = "soak"]
fn the_proxmox_plug_in_grows_the_disk_of_a_running_guest() {
    needs!("prove", "qemu-io", "qemu-system-x86_64");
    run_suite(&Cluster::start_sized(4 * HANGS, "512M"), "proxmox_resize");
}

#[test]
#[ignore = "soak"]
fn the_proxmox_plug_in_maps_shared_devices_for_containers_and_tpm_state() {
    run_proxmox_in_guest("proxmox_devices");
}

#[test]
#[ignore = "soak"]
fn a_proxmox_guest_on_a_device_grows_without_a_pause_and_is_backed_up() {
    run_proxmox_in_guest("proxmox_transport");
}

#[test]
#[ignore = "soak"]
fn a_proxmox_guest_comes_back_at_the_other_site_with_consent_and_a_free_vmid() {
    needs!("prove", "qemu-io");
    let scratch = cairn_tests::cluster::scratch();
    let mut command = Command::new(process::binary());
    command.args(["quickstart", "--no-mount", "--no-targets", "--cs-size=512M", "--clusters=2"]);
    command.arg(format!("--first-port={}", cairn_testkit::reserve_ports(32)));
    command.arg("--dir").arg(scratch.path().join("q"));
    command.arg("--").arg(integrations_dir().join("dev")).args(["test", "proxmox_recovery"]);
    process::run(&mut command, 4 * HANGS).must_succeed("proxmox_recovery");
}

fn run_proxmox_in_guest(name: &str) {
    needs!("perl");
    let Some(program) = virtual_machine::find_program() else { return };
    let cluster = Cluster::start_sized(4 * HANGS, "512M");
    let perl = cluster.tool(
        "perl",
        &["-MCwd=realpath", "-e", r#"print join " ", map { realpath $_ } $^X, grep -d, @INC"#],
        HANGS,
    );
    let commands = format!(
        "umount /share && mount -t 9p -o ro,cache=loose,trans=virtio,version=9p2000.L,msize=262144 share /share && \
         CAIRN_CLUSTER=quickstart '/share{}' {name} '{}' '{}' {perl}",
        integrations_dir().join("tests/proxmox_devices.sh").display(),
        process::binary().display(),
        cluster.dir().join("etc").display(),
    );
    // It is a whole suite, and each of its commands starts on an emulated processor.
    let limit = 3 * HANGS;
    let mut guest = Command::new(program);
    guest.args(["--share", "/", "--", &commands]).env("GUEST_SECONDS", limit.as_secs().to_string());
    eprintln!("{}", process::run(&mut guest, limit).must_succeed("the guest"));
}

/// Has libvirt validate and parse a domain with these disks, and returns the domain as libvirt understood it.
fn define(cluster: &Cluster, disks: &[&[&str]]) -> String {
    let print = |words: &&[&str]| cluster.cairn(&[&["volume", "libvirt-xml"], *words].concat()).must_succeed("print");
    let disks: String = disks.iter().map(print).collect();
    let domain = format!(
        "<domain type='test'><name>guest</name><memory>65536</memory><os><type>hvm</type></os>\
         <devices>{disks}</devices></domain>"
    );
    let path = cluster.beside("domain.xml");
    std::fs::write(&path, domain).expect("write the domain");
    let script = format!("define --validate {}; dumpxml guest", path.display());
    cluster.tool("virsh", &["--connect", "test:///default", &script], HANGS)
}

#[test]
fn libvirt_accepts_the_disk_elements() {
    needs!("virsh");
    let (cluster, port) = cluster_with_gateway();
    let done = |line: &str| cluster.cairn(&line.split(' ').collect::<Vec<_>>()).must_succeed(line);
    let name = "a<b>&'c\"";
    done(&format!("volume create {name} 8M"));
    done(&format!("snapshot create {name} monday"));
    let secret = cluster.beside("secret");
    std::fs::write(&secret, "twelve-bytes-or-more").expect("write the secret");
    done(&format!("iscsi account-create -u kvm --secret-file {}", secret.display()));
    let iqn = done("iscsi create -n guest -u kvm");
    done("iscsi lun-add -t guest -l 3 -s 8M --sector-size 4096");

    let snapshot = format!("{name}@monday");
    let over_socket = [snapshot.as_str(), "--unix", "/run/a&b.sock", "--target", "vdb"];
    let domain = define(&cluster, &[&[name], &over_socket, &["guest-lun3", "--iscsi", "--target", "sda"]]);
    for expected in [
        "<source protocol='nbd' name='a&lt;b&gt;&amp;&apos;c&quot;'>",
        "<host name='127.0.0.1' port='10809'/>",
        "<host transport='unix' socket='/run/a&amp;b.sock'/>",
        &format!("<source protocol='iscsi' name='{}/3'>", iqn.trim()),
        &format!("<host name='127.0.0.1' port='{port}'/>"),
        "<secret type='iscsi' usage='cairn-kvm'/>",
        "<blockio logical_block_size='4096' physical_block_size='4096'/>",
        "<target dev='sda' bus='scsi'/>",
    ] {
        assert!(domain.contains(expected), "{expected} is missing from {domain}");
    }
    assert_eq!(domain.matches("<readonly/>").count(), 1, "only the snapshot is read-only: {domain}");

    let print = |words: &[&str]| cluster.cairn(&[&["volume", "libvirt-xml"], words].concat());
    print(&["missing"]).must_fail("no such volume", 1, "missing");
    print(&[name, "--iscsi"]).must_fail("no LUN", 1, "is not an iSCSI LUN");
    print(&[snapshot.as_str(), "--iscsi"]).must_fail("a snapshot", 1, "clone it");
    print(&[name, "--unix", "relative"]).must_fail("a relative path", 2, "absolute path");
    print(&[name, "--target", "hda"]).must_fail("an unknown bus", 2, "such as vda");
    print(&[name, "--nbd", "0.0.0.0"]).must_fail("a wildcard", 2, "address of the server");
}

/// A boot sector that has the BIOS write it to the next sector of its disk, and halts.
fn boot_sector() -> [u8; 512] {
    // xor ax,ax; mov es,ax; mov ax,0x0301; mov cx,2; mov dh,0; mov bx,0x7c00; int 0x13; hlt; jmp back to hlt
    let code = b"\x31\xc0\x8e\xc0\xb8\x01\x03\xb9\x02\x00\xb6\x00\xbb\x00\x7c\xcd\x13\xf4\xeb\xfd";
    let mut sector = [0; 512];
    sector[..code.len()].copy_from_slice(code);
    sector[510..].copy_from_slice(&[0x55, 0xaa]);
    sector
}

#[test]
#[ignore = "soak"]
fn an_emulated_domain_boots_from_the_disk_element() {
    needs!("virsh", "qemu-system-x86_64", "libvirtd", "setpriv");
    if !process::is_root() {
        return process::skip("only root can run libvirt as nobody");
    }
    let mut cluster = Cluster::start_sized(4 * HANGS, "512M");
    cluster.cairn(&["volume", "create", "root", "16M"]).must_succeed("volume create");
    let port = crate::nbd::serve(&mut cluster, "root", &["--allow-group", "nogroup"]);
    let mut nbd = NbdClient::connect(port, "root").expect("connect to the NBD server");
    nbd.write_durable_at(&boot_sector(), 0).expect("write the boot sector");
    let disk = cluster.cairn(&["volume", "libvirt-xml", "root", "--nbd", &port.to_string()]).must_succeed("print");
    let domain = format!(
        "<domain type='qemu'><name>guest</name><memory>65536</memory><os><type arch='x86_64'>hvm</type></os>\
         <devices>{disk}</devices></domain>"
    );
    // The embedded driver needs no daemon. As root it would need the user `libvirt-qemu`.
    let root = cluster.beside("libvirt");
    std::fs::create_dir_all(root.join("etc")).expect("make a directory");
    std::fs::write(root.join("etc/qemu.conf"), "stdio_handler = \"file\"\n").expect("write the configuration");
    std::fs::write(root.join("domain.xml"), domain).expect("write the domain");
    let root = root.display().to_string();
    cluster.tool("chown", &["-R", "nobody", &root], HANGS);
    let mut command = cluster.command("setpriv");
    command.args(["--reuid=nobody", "--regid=nogroup", "--clear-groups", "virsh", "--connect"]);
    command.arg(format!("qemu:///embed?root={root}")).env("HOME", &root).stdin(std::process::Stdio::piped());
    let mut virsh = command.spawn().expect("start virsh");
    let mut input = DestroyOnDrop(virsh.stdin.take().expect("it is a pipe"));
    writeln!(input.0, "create --validate {root}/domain.xml").expect("write to virsh");
    poll("the guest has written to its disk", HANGS, || {
        let mut sector = [0; 512];
        nbd.read_at(&mut sector, 512).expect("read the second sector");
        (sector == boot_sector()).then_some(())
    });
    drop(input);
    assert!(virsh.wait().expect("wait for virsh").success());
}

#[test]
#[ignore = "soak"]
fn linux_under_libvirts_defaults_boots_from_each_kind_of_attachment() {
    needs!("virsh", "libvirtd", "virtlogd", "syslinux", "mcopy", "sfdisk", "debugfs", "unshare");
    // This also makes the kernel that the script takes.
    if virtual_machine::find_program().is_none() {
        return;
    }
    let cluster = Cluster::start_sized(2 * HANGS, "1G");
    let dir = cluster.beside("libvirt").display().to_string();
    let script = format!("{}/tests/it/integrations/libvirt.sh", env!("CARGO_MANIFEST_DIR"));
    let words = ["--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "bash", &script, &dir];
    let said = cluster.tool("unshare", &words, 2 * HANGS);
    eprintln!("{said}");
    assert!(said.contains("booted from vhost") && said.contains("booted from nbd"), "{said}");
}

/// The input of virsh. The embedded driver has no `--autodestroy`, so a failed test would leave its guest running.
struct DestroyOnDrop(std::process::ChildStdin);

impl Drop for DestroyOnDrop {
    fn drop(&mut self) {
        let _ = writeln!(self.0, "destroy guest");
    }
}
