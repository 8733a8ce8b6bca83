//! Each procedure is killed at each of its flushes, steps and commits, and is repeated. It must end as one that was not
//! killed. `tests/lab/interrupted.py` has the parts that need systemd.

use super::{Device, done};
use crate::by_hand::{Node, PASSWORD, active, voters};
use crate::needs;
use cairn_tests::cluster::scratch;
use cairn_tests::hosts::{self, Fabric, Network};
use cairn_tests::process::{self, HANGS, poll, try_poll};
use cairn_types::Level;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::time::Duration;

const KILLED: i32 = 128 + libc::SIGKILL;
const POINTS_MAX: u32 = 150;
/// Procedures that are played side by side: each mostly waits for its servers.
const AT_ONCE: usize = 8;
/// How long the servers may take to reach the state that is expected.
const SETTLE_TIME_MAX: Duration = Duration::from_secs(60);
/// Names the only procedures to play, separated by commas.
const SELECTION: &str = "CAIRN_TEST_TABLE";
/// The one command that exits with 1 when it has been done says this.
const FINALIZED: &str = "nothing to finalize";
/// Each is a file system of its own, so that a store gets its default size.
const DISKS: [&str; 2] = ["disk1", "disk2"];
/// Servers and sessions write these when they see fit.
const INCIDENTAL: [&str; 7] =
    ["port", "mds.list", "disks.list", "archive.needs", "nodes.lock", "image.redb", "image.reserve"];

/// Two hosts, of which host N has the address 127.0.40.N and its files in `etcN` and `varN`.
struct Scene {
    nodes: Vec<Node>,
    port: u16,
    device: Option<Device>,
    /// For hosts that must not have each other's address.
    network: Option<Network>,
    scratch: tempfile::TempDir,
}

/// The files below a directory, sorted.
fn files(dir: &Path) -> Vec<PathBuf> {
    let below = |entry: std::fs::DirEntry| {
        if entry.file_type().is_ok_and(|it| it.is_dir()) { files(&entry.path()) } else { vec![entry.path()] }
    };
    let mut all: Vec<PathBuf> = std::fs::read_dir(dir).into_iter().flatten().flatten().flat_map(below).collect();
    all.sort();
    all
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

impl Scene {
    fn new() -> Self {
        let scratch = scratch();
        let nodes = ["etc1", "etc2"].map(|name| Node::new(scratch.path(), name)).into();
        let scene = Self { nodes, port: crate::nbd::free_port(), device: None, network: None, scratch };
        for disk in DISKS {
            std::fs::create_dir(scene.path(disk)).expect("create a directory");
            let mut mount = Command::new("mount");
            mount.args(["-t", "tmpfs", "-o", "size=128M", "tmpfs"]).arg(scene.path(disk));
            process::run(&mut mount, HANGS).must_succeed("mount");
        }
        scene
    }

    fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    fn host_options(&self, number: usize) -> String {
        let ip = self.nodes[number - 1].host.as_ref().map_or(format!("127.0.40.{number}"), |host| host.addr.clone());
        let port = self.port;
        format!("-a {ip}:{port} --disk disk{number} --little-space --no-units --state-dir var{number}")
    }

    fn init_line(&self) -> String {
        format!("node init {}", self.host_options(1))
    }

    /// Creates the cluster, and gives the command with which the second host joins it.
    fn join_line(&mut self) -> String {
        self.init();
        format!("node join {} {}", self.nodes[0].done(&["node", "invite"]).trim(), self.host_options(2))
    }

    fn init(&mut self) {
        done(&self.nodes[0], &self.init_line());
        self.start_first();
    }

    /// Creates the cluster, and runs these commands on its host.
    fn init_with(&mut self, lines: &[&str]) {
        self.init();
        lines.iter().for_each(|line| drop(done(&self.nodes[0], line)));
    }

    fn start_first(&mut self) {
        self.start(0, &["var1", "disk1"]);
        let has_counted = |stat: &Value| stat["health"] != "unknown";
        self.nodes[0].wait_for("the first host serves", |stat| active(stat) == 1 && has_counted(stat));
    }

    /// Runs the servers below these directories that do not run yet. Each is named by its directory.
    fn start(&mut self, index: usize, places: &[&str]) {
        for file in Vec::from_iter(places.iter().flat_map(|place| files(&self.path(place)))) {
            let role = match file.file_name().and_then(|name| name.to_str()) {
                Some("mds.json") => "mds",
                Some("cs.conf") => "cs",
                _ => continue,
            };
            let dir = file.parent().and_then(|dir| dir.strip_prefix(self.scratch.path()).ok()).expect("it is below");
            let dir = dir.to_str().expect("UTF-8");
            let name = dir.replace('/', "-");
            if self.nodes.iter().flat_map(|node| &node.running).all(|(other, _)| *other != name) {
                self.nodes[index].start(&name, &[role, "run", "-r", dir]);
            }
        }
    }

    fn stop_disk(&mut self, index: usize, name: &str, left: usize) {
        self.nodes[index].stop(name);
        self.nodes[0].wait_for("its stop is noticed", |stat| active(stat) == left);
    }

    /// All that must not depend on an interruption.
    fn state(&self) -> Option<String> {
        let mut lines = Vec::new();
        for file in ["etc1", "etc2", "var1", "var2", "disk1", "disk2"].iter().flat_map(|it| files(&self.path(it))) {
            let name = file.file_name()?.to_str()?;
            let size = if name == "store" { file.metadata().ok()?.len() } else { 0 };
            // The directory of a raw store has a random name.
            let parts = file.strip_prefix(self.scratch.path()).ok()?.iter().map(|part| part.to_string_lossy());
            let parts: Vec<_> = parts.map(|part| if part.starts_with("cs-") { "cs-*".into() } else { part }).collect();
            lines.extend((!INCIDENTAL.contains(&name)).then(|| format!("{} {size}", parts.join("/"))));
        }
        let first = &self.nodes[0];
        let stat = self.nodes[0].stat()?;
        for server in items(&stat["mds"]).chain(items(&stat["cs"])) {
            let state = server["state"].as_str()?.replace("leader", "follower");
            lines.push(format!("server {} {state} {}", server["id"], server["addr"].as_str()?.rsplit_once(':')?.0));
        }
        let keys = first.json(&["node", "list"]);
        let ha = first.json(&["ha", "status"]);
        lines.push(format!("{} keys, {} invitations", items(&keys["nodes"]).count(), keys["invitations"]));
        lines.push(format!("level {}, stage {}", first.json(&["upgrade"])["level"], ha["stage"]));
        let drained = items(&ha["nodes"]).filter(|node| node["draining"] == true).count();
        let held = Vec::from_iter(ha["maintenance"].as_object()?.keys());
        lines.push(format!("{} HA nodes, {drained} drained, maintenance {held:?}", items(&ha["nodes"]).count()));
        lines.extend(first.done(&["get-config"]).lines().filter(|it| it.contains("offline_tout")).map(str::to_owned));
        Some(lines.join("\n") + "\n")
    }
}

impl Drop for Scene {
    fn drop(&mut self) {
        self.nodes.clear();
        for disk in DISKS {
            let _ = Command::new("umount").arg("--lazy").arg(self.path(disk)).status();
        }
    }
}

struct Procedure {
    name: &'static str,
    /// The index of the host that runs it.
    host: usize,
    /// Sets the scene, and gives the command.
    prepare: fn(&mut Scene) -> String,
    /// Where that host has servers to run afterwards.
    places: &'static [&'static str],
    /// The numbers of voters and of active chunk servers in the end.
    servers: (usize, usize),
    /// A part of the state that shows its effect.
    effect: &'static str,
}

const FIRST_HOST: &str = "-a 127.0.40.1 --no-units --state-dir var1 -y";

const JOIN_HA: &str = "ha join --name first";
const DRAIN: &str = "node drain first --force --for 8h";

const PROCEDURES: [Procedure; 15] = [
    Procedure {
        name: "node init",
        host: 0,
        prepare: |scene| scene.init_line(),
        places: &["var1", "disk1"],
        servers: (1, 1),
        effect: "server 1025 active",
    },
    Procedure {
        name: "node join",
        host: 1,
        prepare: |scene| scene.join_line(),
        places: &["var2", "disk2"],
        servers: (2, 2),
        effect: "2 keys, 0 invitations",
    },
    Procedure {
        name: "disk create",
        host: 0,
        prepare: |scene| {
            scene.init();
            format!("disk create disk2 {FIRST_HOST}")
        },
        places: &["disk2"],
        servers: (1, 2),
        effect: "server 1026 active",
    },
    Procedure {
        name: "disk create of a block device",
        host: 0,
        prepare: |scene| {
            scene.init();
            let device = Device::attach(&scene.path("image"));
            format!("disk create {} {FIRST_HOST}", scene.device.insert(device).0)
        },
        places: &["var1"],
        servers: (1, 2),
        effect: "var1/hand/cs-*/cs.conf",
    },
    Procedure {
        name: "disk replace",
        host: 0,
        prepare: |scene| {
            scene.init();
            scene.stop_disk(0, "disk1-cs", 0);
            std::fs::remove_dir_all(scene.path("disk1/cs")).expect("lose the disk");
            format!("disk replace 1025 disk2 {FIRST_HOST}")
        },
        places: &["disk2"],
        servers: (1, 1),
        effect: "server 1025 active",
    },
    Procedure {
        name: "disk delete",
        host: 0,
        prepare: |scene| {
            scene.init();
            done(&scene.nodes[0], &format!("disk create disk2 {FIRST_HOST}"));
            scene.start(0, &["disk2"]);
            scene.nodes[0].wait_for("the second disk serves", |stat| active(stat) == 2);
            "disk delete 1026 -y".to_owned()
        },
        places: &[],
        servers: (1, 1),
        effect: "server 1025 active",
    },
    Procedure {
        name: "node address",
        host: 0,
        prepare: |scene| {
            scene.init();
            ["disk1-cs", "var1-hand-mds"].into_iter().for_each(|name| scene.nodes[0].stop(name));
            "node address 127.0.40.0/24=127.0.41.0/24 -r var1/hand/mds -r disk1/cs".to_owned()
        },
        places: &["var1", "disk1"],
        servers: (1, 1),
        effect: "server 1025 active 127.0.41.1",
    },
    Procedure {
        name: "node delete of a host in maintenance",
        host: 0,
        prepare: |scene| {
            let join = scene.join_line();
            done(&scene.nodes[1], &format!("{join} --no-mds"));
            scene.start(1, &["disk2"]);
            scene.nodes[0].wait_for("the second host serves", |stat| active(stat) == 2);
            done(&scene.nodes[1], "ha join --name second");
            done(&scene.nodes[0], "node drain second --force --for 8h");
            scene.stop_disk(1, "disk2-cs", 1);
            let stat = scene.nodes[0].json(&["stat"]);
            format!("node delete {} -y", stat["cs"][1]["host_id"].as_str().expect("an id"))
        },
        places: &[],
        servers: (1, 1),
        effect: "0 HA nodes, 0 drained, maintenance []\nmds.wd.offline_tout=300\n",
    },
    Procedure {
        name: "ha join",
        host: 0,
        prepare: |scene| {
            scene.init();
            JOIN_HA.to_owned()
        },
        places: &[],
        servers: (1, 1),
        effect: "1 HA nodes",
    },
    Procedure {
        name: "node drain",
        host: 0,
        prepare: |scene| {
            scene.init_with(&[JOIN_HA]);
            DRAIN.to_owned()
        },
        places: &[],
        servers: (1, 1),
        effect: "1 drained, maintenance [\"first\"]\nmds.wd.offline_tout=28800\n",
    },
    Procedure {
        name: "node resume",
        host: 0,
        prepare: |scene| {
            scene.init_with(&[JOIN_HA, DRAIN]);
            "node resume first".to_owned()
        },
        places: &[],
        servers: (1, 1),
        effect: "1 HA nodes, 0 drained, maintenance []\nmds.wd.offline_tout=300\n",
    },
    Procedure {
        name: "cluster stop",
        host: 0,
        prepare: |scene| {
            scene.init();
            "cluster stop --yes".to_owned()
        },
        places: &[],
        servers: (1, 1),
        effect: "stage \"stop_servers\"\n0 HA nodes, 0 drained, maintenance []\nmds.wd.offline_tout=86400\n",
    },
    Procedure {
        name: "cluster start",
        host: 0,
        prepare: |scene| {
            scene.init_with(&["cluster stop --yes"]);
            "cluster start".to_owned()
        },
        places: &[],
        servers: (1, 1),
        effect: "stage null\n0 HA nodes, 0 drained, maintenance []\nmds.wd.offline_tout=300\n",
    },
    Procedure {
        name: "upgrade --finalize",
        host: 0,
        prepare: |scene| {
            scene.nodes[0].level = Some(Level::OLDEST_PEER.0);
            done(&scene.nodes[0], &scene.init_line());
            scene.nodes[0].level = None;
            scene.start_first();
            let is_ready = || (scene.nodes[0].json(&["upgrade"])["ready_level"] == Level::CURRENT.0).then_some(());
            poll("the sessions of the previous release have ended", HANGS, is_ready);
            "upgrade --finalize".to_owned()
        },
        places: &[],
        servers: (1, 1),
        effect: "level 8,",
    },
    Procedure {
        name: "node new-id",
        host: 1,
        prepare: |scene| {
            let network = scene.network.insert(Network::new(Fabric::Switch, &["original", "clone"]).expect("hosts"));
            for (node, host) in scene.nodes.iter_mut().zip(network.hosts()) {
                node.host = Some(host.again().expect("the same host"));
            }
            scene.init();
            let mut copy = Command::new("cp");
            process::run(copy.arg("-a").arg(scene.path("etc1")).arg(scene.path("etc2")), HANGS).must_succeed("cp");
            "node new-id".to_owned()
        },
        places: &[],
        servers: (1, 1),
        effect: "2 keys, 0 invitations",
    },
];

impl Procedure {
    /// Runs it to its end, after a kill at `point` if one is given. `None` when it has no such point.
    fn play(&self, library: &Path, point: Option<u32>) -> Option<Scene> {
        let mut scene = Scene::new();
        let line = (self.prepare)(&mut scene);
        let node = &scene.nodes[self.host];
        let words = Vec::from_iter(line.split(' '));
        if let Some(point) = point {
            let mut command = node.command(&words);
            command.env("LD_PRELOAD", library).env("KILL_AT", point.to_string());
            command.env("KILL_AT_LOG", scene.path("var1/hand/mds/log"));
            let outcome = process::run_verb(&mut command, PASSWORD);
            if outcome.code != KILLED {
                outcome.must_succeed(self.name);
                return None;
            }
        }
        let outcome = node.with_password(&words, PASSWORD);
        if point.is_none() || !outcome.stderr.contains(FINALIZED) {
            outcome.must_succeed(&format!("{}, after a kill at {point:?}", self.name));
        }
        scene.start(self.host, self.places);
        let what = format!("the servers serve after {}, killed at {point:?}", self.name);
        scene.nodes[0].wait_for(&what, |stat| (voters(stat), active(stat)) == self.servers);
        Some(scene)
    }

    /// The state after a run that was not killed, once no server is starting or writing a file.
    fn expected(&self, library: &Path) -> String {
        let scene = self.play(library, None).expect("nothing kills it");
        let mut last = None;
        let is_right = |state: &String| state.contains(self.effect) && !state.contains(".new.");
        let settled = try_poll(SETTLE_TIME_MAX, || {
            let state = scene.state().filter(is_right);
            let before = std::mem::replace(&mut last, state.clone());
            state.filter(|state| before.as_ref() == Some(state))
        });
        settled.unwrap_or_else(|| panic!("{} lacks its effect:\n{}", self.name, scene.state().unwrap_or_default()))
    }

    fn kill_at_each_point(&self, library: &Path) {
        let expected = self.expected(library);
        let mut count = 0;
        while let Some(scene) = self.play(library, Some(count + 1)) {
            count += 1;
            assert!(count < POINTS_MAX, "{} has no end", self.name);
            let state =
                try_poll(SETTLE_TIME_MAX, || scene.state().filter(|it| *it == expected)).or_else(|| scene.state());
            assert_eq!(state.as_ref(), Some(&expected), "{}, killed at point {count}", self.name);
        }
        assert!(count > 0, "{} was never killed", self.name);
        eprintln!("{}: {count} points", self.name);
    }
}

#[test]
#[ignore = "soak"]
fn every_procedure_that_is_killed_at_any_flush_or_step_and_repeated_ends_as_if_it_had_not_been() {
    needs!("cc", "mount", "umount", "losetup");
    if !process::is_root() || !Path::new("/dev/loop-control").exists() {
        return process::skip("mounts and loop devices need root");
    }
    if !hosts::available(Fabric::Switch) {
        return;
    }
    let build = scratch();
    let mut compiler = Command::new("cc");
    let library = build.path().join("kill_at.so");
    compiler.args(["-shared", "-fPIC", "-x", "c", "-", "-o"]).arg(&library);
    process::run_with_input(&mut compiler, include_str!("kill_at.c"), HANGS).must_succeed("cc");
    let selection = std::env::var(SELECTION).unwrap_or_default();
    let is_named = |procedure: &Procedure| selection.split(',').any(|name| name == procedure.name);
    let chosen = Mutex::new(PROCEDURES.iter().filter(|it| is_named(it) || !PROCEDURES.iter().any(is_named)));
    let next = || chosen.lock().expect("nobody panics with it").next();
    std::thread::scope(|scope| {
        for _ in 0..AT_ONCE {
            scope.spawn(|| std::iter::from_fn(&next).for_each(|procedure| procedure.kill_at_each_point(&library)));
        }
    });
}
