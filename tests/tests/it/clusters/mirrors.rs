//! Synchronous replication, the witness and the multi-system manager.

mod groups;
mod maintenance;
mod paths;
mod slow_link;
mod slow_witness;

use super::{Daemon, MIB, Site, Sites};
use cairn_tests::held::Held;
use cairn_tests::hosts::{self, Fabric, Host, Loss, Network};
use cairn_tests::process::{self, HANGS, Outcome, poll};
use cairn_tests::stamped::{self, Model, StopGuard};
use serde_json::{Value, json};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64};

fn read(path: impl AsRef<Path>) -> String {
    std::fs::read_to_string(path).expect("read a file").trim().to_owned()
}

impl Site<'_> {
    fn mirror(&self) -> Value {
        self.json("replication list")[0].clone()
    }

    pub(super) fn wait_for_mirror(&self, role: &str, state: &str, is_automatic: bool) -> Value {
        let is_met =
            |it: &Value| it["role"] == role && it["state"] == state && it["automatic_failover"] == is_automatic;
        let what = format!("{} is the {role} and {state}, automatic: {is_automatic}", self.name);
        poll(&what, HANGS, || Some(self.mirror()).filter(is_met))
    }

    /// Runs a command as soon as the mirrors are in sync for it. A stalled machine breaks their links at any time.
    pub(super) fn run_in_sync(&self, line: &str) -> Outcome {
        poll(line, HANGS, || Some(self.run(line)).filter(|it| it.code == 0 || !it.stderr.contains(" in sync")))
    }

    #[track_caller]
    pub(super) fn test_mirrors(&self, arguments: &str) -> String {
        self.run_in_sync(&format!("replication test {arguments}")).must_succeed(arguments)
    }

    /// Stops or continues the servers, the bridge and the services of this cluster, but not its manager.
    fn signal_all(&self, signal: libc::c_int) {
        for line in read(self.dir.join("pids")).lines().filter(|line| !line.starts_with("msm")) {
            let pid = line.split_whitespace().nth(1).and_then(|pid| pid.parse().ok()).expect("a process id");
            if let Some(held) = Held::working_in(&self.root, pid) {
                held.signal(signal);
            }
        }
    }

    fn wait_for_alert(&self, rule: &str) {
        poll(rule, HANGS, || self.api().list("/alerts").iter().any(|it| it["rule"] == rule).then_some(()));
    }

    fn manager(&self) -> String {
        format!("127.0.0.1:{}", read(self.root.join("etc/msm-port")))
    }

    fn start_manager(&self, dir: &str, address: &str) -> Daemon {
        self.start(&format!("msm serve --dir {} --listen {address}", self.root.join(dir).display()))
    }

    /// Runs a command through the manager, on a host that knows no cluster.
    pub(super) fn through_manager(&self, token: &str, line: &str) -> Outcome {
        let mut command = Command::new(process::binary());
        command.env("CAIRN_CONFIG_DIR", self.root.join("none")).env("CAIRN_MSM_TOKEN", token);
        process::run(command.args(["--msm", &self.manager()]).args(line.split(' ')), HANGS)
    }
}

/// A stopped cluster, with further processes of its site. It goes on when this is dropped, also if the test fails.
pub(super) struct Frozen<'a>(&'a Site<'a>, &'a [u32]);

impl<'a> Frozen<'a> {
    pub(super) fn new(site: &'a Site<'a>, others: &'a [u32]) -> Self {
        let frozen = Self(site, others);
        frozen.signal(libc::SIGSTOP);
        frozen
    }

    fn signal(&self, signal: libc::c_int) {
        self.1.iter().for_each(|pid| process::signal(*pid, signal));
        self.0.signal_all(signal);
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        self.signal(libc::SIGCONT);
    }
}

#[test]
fn a_volume_in_use_is_mirrored_fails_over_by_itself_and_is_switched_back() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    let mut content = a.volume("vm", 16 * MIB);
    let mut disk = a.attach("vm");
    a.done("replication create vm --to quickstart2 --mode sync");
    disk.write(&mut content, 7 * MIB..9 * MIB);
    a.wait_for_mirror("primary", "in-sync", true);
    a.refused("replication create vm --to quickstart2 --mode sync", "has a mirror already");
    b.refused("replication failover vm --force", "its primary is alive");
    b.assert_locked("vm");
    assert_eq!(b.attach("vm --shared").nbd.size, content.len() as u64, "a gateway stands by");
    a.done("snapshot create vm first");
    a.refused("volume rollback vm@first --yes", "is mirrored");

    // This write is acknowledged, but not flushed.
    content[MIB..MIB + 4096].fill(7);
    disk.nbd.write_at(&content[MIB..MIB + 4096], MIB as u64).expect("write");
    // The resynchronization of this side must pass a quota that is used up.
    a.done("set-config gen.capacity_quota=1B");
    let has_taken_over = || b.mirror()["role"] == "primary";
    // A stalled machine can end the round just before the freeze. Then no failover is due, and it is tried again.
    let (frozen, begun) = poll("the secondary takes over", HANGS, || {
        (has_taken_over() || a.mirror()["automatic_failover"] == true).then_some(())?;
        let begun = process::now();
        let frozen = Frozen::new(&a, &[]);
        poll("a failover is due", HANGS, || (has_taken_over() || begun.elapsed() > HANGS / 10).then_some(()));
        has_taken_over().then_some((frozen, begun))
    });
    let mut there = b.attach("vm");
    println!("the secondary serves after {:?}", begun.elapsed());
    there.assert_content(&content);
    there.write(&mut content, 13 * MIB..14 * MIB);
    drop(frozen);

    // The client of the old primary has survived, and must not be served.
    assert!(disk.nbd.read_at(&mut [0; 4096], 13 * MIB as u64).is_err());
    drop(disk);
    a.wait_for_mirror("secondary", "in-sync", true);
    b.wait_for_mirror("primary", "in-sync", true);
    a.done("set-config gen.capacity_quota=0");
    a.refused("replication switchover vm", "has failed over to cluster quickstart2 already");
    for _ in 0..2 {
        a.done("replication switchover vm --to quickstart");
    }
    assert!(there.nbd.read_at(&mut [0; 4096], 0).is_err());
    drop(there);
    a.assert_content("vm", &content);
    assert_eq!(a.wait_for_mirror("primary", "in-sync", true)["generation"], 3);

    let mut disk = a.attach("vm");
    a.wait_for_mirror("primary", "in-sync", true);
    a.done("replication delete vm");
    let mirrored = content.clone();
    disk.write(&mut content, 0..MIB);
    disk.assert_content(&content);
    b.done("replication failover vm --force");
    b.assert_content("vm", &mirrored);
}

#[test]
fn a_manager_shows_its_clusters_and_lets_users_manage_them_under_their_roles() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    let admin = read(a.root.join("msm/admin-token"));
    let join = read(a.root.join("msm/join-token"));
    assert!(read(a.root.join("env")).contains(&format!("CAIRN_MSM={}", a.manager())));
    let done = |token: &str, line: &str| a.through_manager(token, line).must_succeed(line);
    let overview = || done(&admin, "-o json msm status").parse::<Value>().expect("JSON");
    let is_healthy = |it: &Value| it["connected"] == true && it["summary"]["health"] == "healthy";
    poll("both report", HANGS, || (0..2).all(|index| is_healthy(&overview()["clusters"][index])).then_some(()));

    let viewer = done(&admin, "msm user create ann --role viewer").trim().to_owned();
    done(&admin, "-c quickstart2 volume create db 4M");
    assert!(done(&viewer, "-c quickstart2 volume list").contains("db"));
    a.through_manager(&viewer, "-c quickstart2 volume delete db --yes").must_fail("delete", 1, "the role viewer");
    assert!(done(&viewer, "-c quickstart2 volume show db").contains("db"));
    assert!(done(&viewer, "-c quickstart2 cs list").contains("\n1025  "));
    assert!(done(&admin, "msm user show ann").ends_with("role  viewer\n"));
    let refusal = a.through_manager(&viewer, "-c quickstart2 -o json volume show none");
    assert_eq!(refusal.stdout.parse::<Value>().expect("JSON")["error"]["exit_code"], refusal.code);
    a.through_manager(&viewer, "msm user create bob --role admin").must_fail("create", 1, "the role admin");
    a.through_manager(&join, "msm status").must_fail("status", 1, "the token is wrong");
    a.through_manager(&admin, "-c other stat").must_fail("stat", 1, "no cluster `other`");
    b.api().post("/mirrors", json!({"volume": "db", "to": "quickstart"})).expect(201);
    let sides = poll("both sides report the pair", HANGS, || {
        let sides = overview()["pairs"][0]["sides"].clone();
        (sides[0]["state"] == "in-sync" && sides[1]["state"] == "in-sync").then_some(sides)
    });
    assert!(sides[0]["cluster"] == "quickstart2" && sides[0]["role"] == "primary" && sides[1]["role"] == "secondary");
    poll("the witness logs", HANGS, || a.done("witness log").contains("both sides have confirmed").then_some(()));

    if process::have_tools(&["curl"]) {
        let request = |token: &str, method: &str, path: &str| {
            let mut curl = Command::new("curl");
            curl.args([
                "-sS",
                "--noproxy",
                "*",
                "-X",
                method,
                "-H",
                &format!("Authorization: Bearer {token}"),
                "--cacert",
            ]);
            curl.arg(a.root.join("msm/https.crt")).arg(format!("https://{}{path}", a.manager()));
            process::run(&mut curl, HANGS).must_succeed(path).parse::<Value>().expect("JSON")
        };
        assert_eq!(request(&viewer, "GET", "/api/v1/overview")["clusters"][1]["name"], "quickstart2");
        assert_eq!(request(&viewer, "GET", "/clusters/quickstart2/api/v1/volumes/db")["size"], 4 * MIB);
        assert_eq!(request(&viewer, "DELETE", "/clusters/quickstart2/api/v1/mirrors/db")["status"], 403);
        assert_eq!(request(&admin, "DELETE", "/clusters/quickstart2/api/v1/mirrors/db")["notes"], json!([]));
        done(&admin, "msm user delete ann");
        assert_eq!(request(&viewer, "GET", "/clusters/quickstart2/api/v1/volumes")["status"], 401);
    }

    let address = format!("127.0.0.1:{}", cairn_testkit::reserve_port());
    let _second = a.start_manager("second", &address);
    poll("the second manager listens", HANGS, || std::net::TcpStream::connect(&address).ok());
    let token = read(a.root.join("second/join-token"));
    b.refused(&format!("msm register {address} --token {token}"), "a cluster has one manager");
    b.done("msm unregister");
    assert_eq!(overview()["clusters"].as_array().map(Vec::len), Some(1));
    b.refused(&format!("msm register {address} --token {join}"), "the token is of another manager");
    b.refused(&format!("msm register {} --token {admin}", a.manager()), "the token is wrong");
    b.done(&format!("msm register {address} --token {token}"));
}

#[test]
#[ignore = "soak"]
fn a_mirror_outlasts_its_witness_and_its_link_and_copies_only_dirty_regions() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    let mut content = a.volume("vm", 64 * MIB);
    a.done("replication create vm --to quickstart2 --mode sync");
    a.wait_for_mirror("primary", "in-sync", true);
    let mut disk = a.attach("vm");
    b.signal("bridge", libc::SIGTERM);
    disk.write(&mut content, MIB..2 * MIB);
    a.wait_for_alert("mirror-degraded");
    let bridge = b.start_bridge();
    let copied = a.wait_for_mirror("primary", "in-sync", true)["copied_bytes"].as_u64().expect("a number");
    assert!((1..=8 * MIB as u64).contains(&copied), "{copied}");

    a.signal("msm", libc::SIGKILL);
    a.wait_for_alert("failover-unavailable");
    disk.write(&mut content, 40 * MIB..41 * MIB);
    a.wait_for_mirror("primary", "in-sync", false);

    // A witness that has just started lets nobody go on while one side has not confirmed.
    drop(bridge);
    let _manager = a.start_manager("msm", &a.manager());
    a.wait_for_mirror("primary", "blocked", false);
    poll("the witness answers", HANGS, || {
        a.mirror()["failover_obstacle"].as_str().is_some_and(|it| it.contains("both sides")).then_some(())
    });
    assert_eq!(a.mirror()["state"], "blocked");
    a.done("replication failover vm --force");
    disk.write(&mut content, 50 * MIB..51 * MIB);
    let _bridge = b.start_bridge();
    a.wait_for_mirror("primary", "in-sync", true);

    a.done("volume resize vm 68M");
    drop(disk);
    content.resize(68 * MIB, 0);
    a.attach("vm").write(&mut content, 66 * MIB..67 * MIB);
    a.wait_for_mirror("primary", "in-sync", true);
    a.done("replication switchover vm");
    b.assert_content("vm", &content);

    // Without a witness only an operator fails over, and the old primary keeps what only it has.
    b.done("witness disable");
    a.done("witness disable");
    b.wait_for_mirror("primary", "in-sync", false);
    let mut disk = b.attach("vm");
    b.wait_for_mirror("primary", "in-sync", false);
    drop(_bridge);
    a.signal("bridge", libc::SIGTERM);
    let shared = content.clone();
    disk.write(&mut content, 0..MIB);
    drop(disk);
    let _bridge = a.start_bridge();
    a.done("replication failover vm --force");
    let _other = b.start_bridge();
    b.wait_for_mirror("secondary", "in-sync", false);
    a.assert_content("vm", &shared);
    let kept = b.snapshots("vm").into_iter().find(|name| name.starts_with("diverged-")).expect("a snapshot");
    b.assert_content(&format!("vm@{kept}"), &content);
}

#[test]
#[ignore = "soak"]
fn quickstart_starts_again_while_its_demo_volume_is_a_secondary() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    a.done("replication create demo --to quickstart2 --mode sync");
    a.wait_for_mirror("primary", "in-sync", true);
    a.done("replication switchover demo");
    let root = a.root;
    let Sites { supervisor, scratch: _scratch, .. } = sites;
    drop(supervisor);
    let mut again = Command::new(process::binary());
    again.args(["quickstart", "--no-mount", "--no-targets", "--clusters", "2", "--dir"]).arg(root);
    let outcome = process::run(again.arg("--").arg(process::binary()).args(["replication", "list"]), HANGS);
    assert!(outcome.stderr.contains("without the NBD server"), "{}", outcome.text());
    assert!(outcome.must_succeed("quickstart").contains("secondary"));
}

#[test]
#[ignore = "soak"]
fn each_link_is_cut_in_turn_under_a_writer_that_verifies() {
    if !hosts::available(Fabric::Switch) {
        return;
    }
    let network = Network::new(Fabric::Switch, &["a", "b", "witness"]).expect("make the hosts");
    let [on_a, on_b, on_witness] = network.hosts() else { panic!("three hosts") };
    let first = Sites::spawn(1, Some(on_a)).ready();
    let second = Sites::spawn(1, Some(on_b)).ready();
    let a = first.site(1);
    let b = second.site(1);
    let mut command = on_witness.command(process::binary());
    command.args(["msm", "serve", "--dir"]).arg(a.root.join("msm"));
    let _manager = Daemon::start(command, a.root.join("log/msm.log"));
    let bridge = |site: &Site<'_>, host: &Host| {
        let bridge = site.start(&format!("bridge --listen {}", host.addr));
        poll("the bridge is active", HANGS, || (site.run("cluster cmd quickstart stat").code == 0).then_some(()));
        bridge
    };
    let _bridges = [bridge(&a, on_a), bridge(&b, on_b)];
    b.done(&format!("peer add {} --name a", a.done("peer invite --name b").trim()));
    for (site, name) in [(&a, "a"), (&b, "b")] {
        site.done(&format!(
            "msm register {} --name {name} --token {}",
            on_witness.addr,
            read(a.root.join("msm/join-token"))
        ));
        site.done("witness enable");
    }
    a.done("volume create vm 16M");
    a.done("replication create vm --to b --mode sync");
    let cut = |x, y| [Loss { from: x, to: y, percent: 100 }, Loss { from: y, to: x, percent: 100 }];
    let mut disk = a.attach("vm");
    let mut model = Model::new(1);
    let stop = AtomicBool::new(false);
    let steps = AtomicU64::new(0);
    std::thread::scope(|scope| {
        let _stop = StopGuard(&stop);
        scope.spawn(|| model.run_until(&mut disk.nbd, 4096, &stop, &steps));
        for (losses, side, role, state) in [
            (cut(0, 1), &a, "primary", "disconnected"),
            (cut(0, 2), &a, "primary", "in-sync"),
            (cut(1, 2), &b, "secondary", "in-sync"),
        ] {
            a.wait_for_mirror("primary", "in-sync", true);
            b.wait_for_mirror("secondary", "in-sync", true);
            network.lose(&losses);
            side.wait_for_mirror(role, state, false);
            stamped::wait_for_steps(&steps, 200, HANGS);
            network.heal();
        }
        a.wait_for_mirror("primary", "in-sync", true);
        b.wait_for_mirror("secondary", "in-sync", true);
    });
    assert_eq!(b.mirror()["generation"], 1);

    network.lose(&[cut(0, 1), cut(0, 2)].concat());
    poll("the secondary takes over", HANGS, || (b.mirror()["role"] == "primary").then_some(()));
    a.wait_for_mirror("primary", "blocked", false);
    let mut there = b.attach("vm");
    assert!(model.check_all(&mut there.nbd, false) > 100);
    model.run_steps(&mut there.nbd, 4096, 200);
    network.heal();
    assert!(disk.nbd.read_at(&mut [0; 4096], 0).is_err());
    drop((disk, there));
    a.wait_for_mirror("secondary", "in-sync", true);
    b.wait_for_mirror("primary", "in-sync", true);
    b.done("replication failback vm");
    model.check_all(&mut a.attach("vm").nbd, false);
}
