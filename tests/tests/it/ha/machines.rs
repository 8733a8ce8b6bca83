//! Real libvirt domains, and the real watchdog inside a virtual machine.

use super::network::network;
use super::site::{Site, install, wait};
use crate::virtual_machine::{find_program, guest};
use cairn_tests::hosts::Host;
use cairn_tests::process::{self, HANGS, Outcome};
use std::net::TcpListener;
use std::process::Stdio;
use std::time::Duration;

const URI: &str = "qemu+tcp://127.0.0.1/system";
const DOMAIN: &str = "<domain type='qemu'><name>vm</name><uuid>5f0c1a9e-0000-4000-8000-0000000000aa</uuid>\
    <memory unit='MiB'>16</memory><os><type arch='x86_64' machine='pc'>hvm</type></os>\
    <devices><controller type='usb' model='none'/><memballoon model='none'/></devices></domain>";

fn virsh(host: &Host, words: &[&str]) -> Outcome {
    process::run(host.command("virsh").env("LC_ALL", "C").args(["--quiet", "--connect", URI]).args(words), HANGS)
}

#[test]
#[ignore = "soak"]
fn a_libvirt_domain_migrates_and_restarts_on_another_node() {
    crate::needs!("virsh", "libvirtd", "qemu-system-x86_64");
    let Some(network) = network() else { return };
    let mut site = Site::new(Some(&network));
    let hosts = network.hosts();
    let script = site.path("libvirtd.sh");
    let definition = site.path("vm.xml");
    install(&script, include_str!("libvirtd.sh"));
    std::fs::write(&definition, DOMAIN).expect("write the domain");
    for index in [1, 2] {
        let mut command = hosts[index].command("unshare");
        command.args(["--mount", "--uts", "--pid", "--kill-child", "--mount-proc"]).arg(&script);
        command.args([&index.to_string(), &hosts[index].addr]).stdin(Stdio::null());
        process::die_with_test(&mut command, libc::SIGKILL);
        site.nodes[index].running.push(("libvirtd".to_owned(), command.spawn().expect("start libvirtd")));
        wait("libvirt answers", || {
            assert_eq!(site.nodes[index].child("libvirtd").try_wait().expect("wait"), None);
            (virsh(&hosts[index], &["list"]).code == 0).then_some(())
        });
        virsh(&hosts[index], &["define", definition.to_str().expect("UTF-8")]).must_succeed("define");
    }
    site.join(&[&format!("--libvirt={URI}"), "--migration-uri", "qemu+tcp://10.77.0.NUMBER/system"]);
    let state = |index: usize| virsh(&hosts[index], &["domstate", "vm", "--reason"]).must_succeed("domstate");
    site.done("ha add vm --domain vm --only b,c --node b --wait");
    assert_eq!(state(1).trim(), "running (booted)");
    virsh(&hosts[1], &["managedsave", "vm"]).must_succeed("save");
    let resumed = wait("the domain runs again", || Some(state(1)).filter(|it| it.starts_with("running")));
    assert_eq!(resumed.trim(), "running (restored)");

    site.done("node drain b");
    site.runs("vm", Some(1));
    assert_eq!([state(1).trim(), state(2).trim()], ["shut off (migrated)", "running (unpaused)"]);
    site.done("node resume b");

    site.kill_agent(2);
    site.runs("vm", Some(2));
    assert_eq!([state(1).trim(), state(2).trim()], ["running (booted)", "shut off (destroyed)"]);
    site.start_agent(2);
    site.wait_for_node(2, "up");

    let begun = process::now();
    site.kill_node(1);
    site.runs("vm", Some(1));
    let took = begun.elapsed();
    eprintln!("the domain runs again after {took:.1?}");
    assert_eq!(state(2).trim(), "running (booted)");
    assert!(took < Duration::from_secs(20), "{took:?}");
}

#[test]
#[ignore = "soak"]
fn the_watchdog_isolates_a_virtual_machine_starves_its_device_and_resets_it() {
    let Some(program) = find_program() else { return };
    let site = Site::new(None);
    // The emulated machine is slow.
    site.done("ha set-config LOCK_TIMEOUT=50 WATCHDOG_TIMEOUT=20");
    let share = site.path("share");
    std::fs::create_dir(&share).expect("create a directory");
    std::fs::copy(process::binary(), share.join("cairn")).expect("copy the executable");
    std::fs::copy(site.path("a/clusters/hand/auth_digest.key"), share.join("auth_digest.key")).expect("copy the key");
    install(&share.join("watchdog.sh"), include_str!("watchdog.sh"));
    let stat = site.nodes[0].json(&["stat"]);
    let (_, mds_port) = stat["mds"][0]["addr"].as_str().and_then(|it| it.rsplit_once(':')).expect("an address");
    let other = TcpListener::bind("127.0.0.1:0").expect("listen");
    let commands = format!("bash /share/watchdog.sh {mds_port} {}", other.local_addr().expect("an address").port());
    let outcome = guest(&program, &share, &commands);
    assert_eq!(site.lines("share/passed"), ["netfilter", "device", "reboot"], "{}", outcome.text());
    // The commands neither ended nor timed out. The exit code for a machine that is gone varies.
    assert!(![0, 124].contains(&outcome.code), "the machine is reset: {}", outcome.text());
}
