//! An NFS portal fails over under Linux's client, which runs in a virtual machine on the hosts' network.

use super::network::{add_servers, ip, network};
use super::site::Site;
use crate::mounting::MountPoint;
use crate::nfs::sides::Sides;
use crate::virtual_machine::find_program;
use cairn_tests::process::{self, HANGS, poll};
use std::fs;

#[test]
#[ignore = "soak"]
fn sqlite_on_linux_and_on_a_mount_keeps_its_locks_and_rows_while_the_host_of_the_portal_dies() {
    crate::needs_fuse!();
    crate::needs!("python3");
    let (Some(program), Some(network)) = (find_program(), network()) else { return };
    let mut site = Site::new(Some(&network));
    let hosts = network.hosts();
    add_servers(&mut site, hosts);
    site.join(&["--interface", "eth0"]);
    let mount = MountPoint(site.path("mount"));
    let dir = mount.0.join("data");
    fs::create_dir(&mount.0).expect("make a mount point");
    site.nodes[0].start("mount", &["mount", "--foreground", mount.0.to_str().expect("UTF-8"), "-o", "shared"]);
    poll("it is mounted", HANGS, || process::is_mounted(&mount.0).then_some(()));
    fs::create_dir(&dir).expect("make a directory");
    site.done("nfs export create /data --network 10.77.0.0/24 --no-root-squash");
    site.done("ha add files --portal nfs --address 10.77.0.100/24 --node b --wait");

    ip(&hosts[3], "link add switch up type bridge");
    ip(&hosts[3], "tuntap add guest mode tap");
    for link in ["eth0", "guest"] {
        ip(&hosts[3], &format!("link set {link} master switch up"));
    }
    let mut boot = hosts[3].command(program);
    boot.env("GUEST_TAP", "guest");
    let attach = "ip address add 10.77.0.15/24 dev eth0; mount 10.77.0.100:/data /mnt; grep vers=4.2 /proc/mounts";
    let sides = Sides::new(site.path("share"));
    sides.play("failover", &dir, boot, [attach, "umount /mnt"], || {
        sides.wait_for("nfs-kill");
        assert_eq!(site.runs("files", None), 1);
        ip(&hosts[1], "link set eth0 down");
        site.kill_node(1);
        let killed = process::now();
        sides.tell("test-kill");
        site.runs("files", Some(1));
        eprintln!("the portal ran again after {:.1?}", killed.elapsed());
        sides.wait_for("nfs-resumed");
        eprintln!("the open transaction was committed after {:.1?}", killed.elapsed());
    });
}
