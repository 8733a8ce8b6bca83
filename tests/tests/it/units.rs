//! The systemd units in `packaging/`, and the options that they rely on.

use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS, poll};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{UnixDatagram, UnixStream};

/// The values of a setting in a unit file.
fn settings(unit: &str, name: &str) -> Vec<String> {
    let path = format!("{}/../packaging/systemd/{unit}", env!("CARGO_MANIFEST_DIR"));
    let text = std::fs::read_to_string(path).expect("read the unit");
    text.lines().filter_map(|line| Some(line.strip_prefix(name)?.strip_prefix('=')?.to_owned())).collect()
}

#[test]
fn the_chunk_server_unit_does_not_restrict_devices() {
    for name in ["ProtectClock", "PrivateDevices", "DeviceAllow", "DevicePolicy"] {
        assert_eq!(settings("cairn-csd@.service", name), [""; 0], "{name} would block --device");
    }
}

#[test]
fn the_units_that_serve_guests_restart_well_within_a_second() {
    for name in ["attach", "vhost", "nbd", "iscsi", "nvme"] {
        assert_eq!(settings(&format!("cairn-{name}@.service"), "RestartSec"), ["300ms"], "{name}");
    }
}

#[test]
fn the_console_unit_does_not_override_permissions() {
    assert_eq!(settings("cairn-mgmt@.service", "CapabilityBoundingSet"), ["CAP_NET_BIND_SERVICE"]);
}

#[test]
fn the_mount_unit_does_not_put_its_escaped_instance_in_a_glob() {
    let [pattern] = &settings("cairn-mount@.service", "EnvironmentFile")[..] else { panic!("one file is expected") };
    assert!(!pattern.contains("%i"), "a hyphen in the mount point is a backslash in %i");
    let copy = format!(" /etc/cairn/mount-%i.conf {}", pattern.trim_start_matches('-'));
    assert!(settings("cairn-mount@.service", "ExecStartPre").iter().any(|command| command.ends_with(&copy)));
}

#[test]
fn the_nbd_socket_gets_its_mode_and_group() {
    let mut cluster = Cluster::shared();
    cluster.cairn(&["volume", "create", "socket-mode", "16M"]).must_succeed("volume create");
    let socket = cluster.beside("v.sock");
    let serve = ["nbd", "serve", "socket-mode", "--no-tcp", "--unix", socket.to_str().expect("UTF-8")];
    let own_group = std::fs::metadata(cluster.dir()).expect("stat").gid();
    let group = if process::is_root() { 4321 } else { own_group };
    for (option, expected) in
        [(format!("--unix-group={group}"), (0o660, group)), ("--unix-mode=0606".to_owned(), (0o606, own_group))]
    {
        cluster.run_by_hand("export", &[&serve[..], &[&option]].concat());
        poll("the socket accepts connections", HANGS, || UnixStream::connect(&socket).ok());
        let known = std::fs::metadata(&socket).expect("stat");
        assert_eq!((known.mode() & 0o7777, known.gid()), expected, "{option}");
        assert!(cluster.stop_by_hand("export").success());
    }
    for (option, cause) in [("--unix-mode=rw", "octal"), ("--unix-group=no-such-group", "no such group")] {
        cluster.cairn(&[&serve[..], &[option]].concat()).must_fail(option, 2, cause);
    }
}

#[test]
fn gateways_are_ready_before_the_mounts_of_their_host() {
    for name in ["attach", "nfs", "iscsi", "nvme", "nbd", "s3"] {
        let unit = format!("cairn-{name}@.service");
        assert_eq!(settings(&unit, "Type"), ["notify"], "{name}");
        for relation in ["Wants", "Before"] {
            assert!(settings(&unit, relation).join(" ").contains("remote-fs-pre.target"), "{relation} of {name}");
        }
    }
}

#[test]
fn a_server_tells_systemd_when_it_accepts_connections() {
    let cluster = Cluster::shared();
    for kind in ["nbd", "vhost"] {
        let volume = format!("ready-{kind}");
        cluster.cairn(&["volume", "create", &volume, "16M"]).must_succeed("volume create");
        let [socket, manager] = ["s", "n"].map(|end| cluster.beside(&format!("{kind}.{end}")));
        let systemd = UnixDatagram::bind(&manager).expect("bind");
        systemd.set_read_timeout(Some(HANGS)).expect("set the timeout");
        let mut command = cluster.command(process::binary());
        command.args([kind, "serve", &volume, "--unix"]).arg(&socket).args((kind == "nbd").then_some("--no-tcp"));
        process::die_with_test(&mut command, libc::SIGKILL);
        let mut server = command.env("NOTIFY_SOCKET", &manager).spawn().expect("start the server");
        let mut message = [0; 100];
        let size = systemd.recv(&mut message).expect("a notification");
        assert_eq!(&message[..size], b"READY=1\nSTATUS=Serving");
        UnixStream::connect(&socket).expect("it listens by then");
        process::signal(server.id(), libc::SIGTERM);
        assert!(server.wait().expect("wait").success());
    }
}
