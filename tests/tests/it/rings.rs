//! Clients that reach the chunk servers of their host through shared memory, and those that cannot.

use crate::metrics::reports;
use crate::vhost::Driver;
use cairn_metrics::{Source, gauge};
use cairn_service::Handle;
use cairn_tests::api::Api;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS, poll};
use std::collections::BTreeSet;
use std::process::{Child, Stdio};

/// A volume, its vhost-user server and a guest.
struct Guest {
    server: Child,
    driver: Driver,
}

impl Guest {
    /// Starts the server behind the shell commands `setup`, and writes enough for its links to move to rings.
    fn start(cluster: &Cluster, name: &str, setup: &str) -> Self {
        cluster.cairn(&["volume", "create", name, "4M"]).must_succeed("create");
        let socket = cluster.beside(&format!("{name}.sock"));
        let mut command = cluster.command("sh");
        command.args(["-c", &format!(r#"{setup}; exec "$0" vhost serve {name} --unix "$1""#)]);
        command.arg(process::binary()).arg(&socket).stdout(Stdio::null()).stderr(Stdio::piped());
        process::die_with_test(&mut command, libc::SIGKILL);
        let mut guest = Self { server: command.spawn().expect("start"), driver: Driver::connect(&socket, false) };
        guest.work(40);
        guest
    }

    fn work(&mut self, rounds: u8) {
        for round in 0..rounds {
            let data = vec![round + 1; if round + 1 == rounds { 2 << 20 } else { 4096 }];
            assert_eq!(self.driver.write_with(0, &data, blkio::ReqFlags::empty()), 0);
            assert!(self.driver.read(0, data.len()) == Ok(data));
        }
    }

    /// Stops the server, and returns its log.
    fn stop(self) -> String {
        process::signal(self.server.id(), libc::SIGTERM);
        let output = self.server.wait_with_output().expect("it ends");
        assert!(output.status.success());
        String::from_utf8_lossy(&output.stderr).into_owned()
    }
}

/// The inodes of the regions that a process has mapped, two for each link.
fn regions(pid: u32) -> BTreeSet<String> {
    let maps = std::fs::read_to_string(format!("/proc/{pid}/maps")).expect("it runs");
    let lines = maps.lines().filter(|line| line.contains("/memfd:cairn-ring"));
    lines.map(|line| line.split_whitespace().nth(4).expect("an inode").to_owned()).collect()
}

fn regions_of_chunk_servers(cluster: &Cluster) -> BTreeSet<String> {
    let servers = cluster.processes().into_iter().filter(|(label, _)| label.starts_with("cs"));
    servers.flat_map(|(_, pid)| regions(pid)).collect()
}

#[test]
fn local_clients_use_rings_one_that_is_killed_harms_no_other_and_sockets_serve_the_rest() {
    let cluster = Cluster::start(HANGS);
    let handle = Handle::spawn(cluster.client_config()).expect("connect");
    // The polling of the survivor ends about when its replies come.
    let mut survivor = Guest::start(&cluster, "survivor", "export CAIRN_POLL_US=100");
    let mut victim = Guest::start(&cluster, "victim", ":");
    let of_victim = regions(victim.server.id());
    assert!(!of_victim.is_disjoint(&regions_of_chunk_servers(&cluster)));
    victim.server.kill().and_then(|()| victim.server.wait()).expect("kill");
    survivor.work(100);
    assert!(!regions(survivor.server.id()).is_empty());
    poll("the chunk servers free the victim's rings, and report the others", HANGS, || {
        let reports = reports(&handle);
        let mapped = regions_of_chunk_servers(&cluster);
        let servers = reports.iter().filter(|(source, _)| matches!(source, Source::Cs(_)));
        let links: u64 = servers.map(|(_, report)| report.gauges[gauge::RING_LINKS]).sum();
        (mapped.is_disjoint(&of_victim) && links > 0 && links <= mapped.len() as u64).then_some(())
    });
    let api = Api::of(&cluster);
    poll("the links are on the page", HANGS, || {
        let page = api.get_root("/metrics").text;
        page.lines().any(|line| line.starts_with("cairn_disk_ring_links{") && !line.ends_with(" 0.0")).then_some(())
    });
    assert!(!survivor.stop().contains("shared memory"));

    for (name, setup, is_logged) in [("unix", "export CAIRN_LINKS=unix", false), ("limited", "ulimit -f 100", true)] {
        let guest = Guest::start(&cluster, name, setup);
        assert!(regions(guest.server.id()).is_empty(), "{name}");
        let log = guest.stop();
        assert_eq!(log.contains("instead of shared memory: the file size limit"), is_logged, "{log}");
    }
    handle.shutdown().expect("close");
}
