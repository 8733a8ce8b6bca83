//! A rolling upgrade of real processes, by hand, while a volume is written and read; the end of it, and what is refused
//! afterwards. In the gate, the older release is the same executable told to behave as one. The soak uses the real
//! binary of 0.1.0.

use crate::by_hand::{Node, active, add_cs, first_mds, free_addrs, voters};
use cairn_tests::cluster::scratch;
use cairn_tests::nbd::NbdClient;
use cairn_tests::process::{self, HANGS, pause, poll};
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;

const BLOCK: usize = 4096;
/// Blocks written in turn, far enough apart to be in several chunks.
const BLOCKS: u64 = 32;
const STRIDE: u64 = 1 << 20;

/// An executable, and the level that it is told to run at.
#[derive(Clone)]
struct Release {
    program: PathBuf,
    level: Option<u32>,
}

impl Release {
    fn current() -> Self {
        Self { program: process::binary(), level: None }
    }

    /// Makes `node` start this release from now on.
    fn install(&self, node: &mut Node) {
        (node.program, node.level) = (self.program.clone(), self.level);
    }
}

/// Writes and reads back for as long as it lives; a connection that ends is made again, what was under way then may
/// have happened or not.
struct Load {
    stop: Arc<AtomicBool>,
    writes: Arc<AtomicU64>,
    thread: Option<JoinHandle<()>>,
}

fn stamp(value: u64) -> Vec<u8> {
    value.to_le_bytes().repeat(BLOCK / 8)
}

fn load(port: u16, stop: &AtomicBool, writes: &AtomicU64) {
    let mut values: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    let mut client: Option<NbdClient> = None;
    let mut next = 0;
    while !stop.load(Ordering::Relaxed) {
        let Some(nbd) = &mut client else {
            client = NbdClient::connect(port, "vol").ok();
            pause();
            continue;
        };
        next += 1;
        let block = next * 7 % BLOCKS;
        let may_be = values.entry(block).or_insert_with(|| vec![0]);
        let mut held = vec![0; BLOCK];
        if nbd.read_at(&mut held, block * STRIDE).is_err() {
            client = None;
            continue;
        }
        assert!(may_be.iter().any(|value| stamp(*value) == held), "block {block} holds something else than {may_be:?}");
        let value = u64::from_le_bytes(held[..8].try_into().expect("eight bytes"));
        match nbd.write_durable_at(&stamp(next), block * STRIDE) {
            Ok(()) => {
                *may_be = vec![next];
                writes.fetch_add(1, Ordering::Relaxed);
            }
            Err(_) => {
                *may_be = vec![value, next];
                client = None;
            }
        }
    }
}

impl Load {
    #[expect(clippy::disallowed_methods, reason = "a client at work while servers are restarted")]
    fn start(port: u16) -> Self {
        let (stop, writes) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (stops, counts) = (Arc::clone(&stop), Arc::clone(&writes));
        let thread = std::thread::spawn(move || load(port, &stops, &counts));
        Self { stop, writes, thread: Some(thread) }
    }

    /// Waits until some more writes were acknowledged.
    fn goes_on(&self) {
        let before = self.writes.load(Ordering::Relaxed);
        poll("writes go on", HANGS, || {
            assert!(!self.thread.as_ref().is_some_and(JoinHandle::is_finished), "the load found something wrong");
            (self.writes.load(Ordering::Relaxed) >= before + 20).then_some(())
        });
    }

    fn end(mut self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.take().expect("it runs").join().expect("the load found nothing wrong");
        self.writes.load(Ordering::Relaxed)
    }
}

fn restart(node: &mut Node, name: &str, words: &[&str], release: &Release) {
    node.stop(name);
    release.install(node);
    node.start(name, words);
    Release::current().install(node);
}

/// Restarts a server with a release and waits until everybody is there.
fn roll(node: &mut Node, name: &str, release: &Release, load: &Load) {
    let role = name.trim_end_matches(char::is_numeric).to_owned();
    restart(node, name, &[&role, "run", "-r", name], release);
    node.wait_for(&format!("{name} is back"), |stat| {
        let silent = stat["mds"].as_array().is_some_and(|all| all.iter().any(|mds| mds["state"] == "silent"));
        voters(stat) == 3 && active(stat) == 3 && !silent
    });
    load.goes_on();
}

fn levels(node: &Node) -> (u64, Vec<Option<u64>>) {
    let all = node.json(&["upgrade"]);
    let members = all["members"].as_array().expect("a list");
    let servers = members.iter().filter(|member| member["type"] != "CLIENT");
    (all["level"].as_u64().expect("a number"), servers.map(|member| member["level"].as_u64()).collect())
}

/// A new leader knows the release of a server once it has heard from it.
fn wait_for_levels(node: &Node, expected: &(u64, Vec<Option<u64>>)) {
    poll(&format!("the levels are {expected:?}"), HANGS, || (levels(node) == *expected).then_some(()));
}

#[test]
fn a_cluster_is_upgraded_server_by_server_under_load_and_back_until_it_is_finalized() {
    upgrade_from(&Release { level: Some(2), ..Release::current() });
}

#[test]
#[ignore = "soak"]
fn a_cluster_of_the_real_release_0_1_0_is_upgraded_under_load_and_back_until_it_is_finalized() {
    upgrade_from(&Release { program: crate::compat::release::binary(), level: None });
}

/// Makes a cluster with `old`, which is of level 2, and upgrades it.
fn upgrade_from(old: &Release) {
    let new = &Release::current();
    let scratch = scratch();
    let addrs = free_addrs(7);
    let mut node = Node::new(scratch.path(), "etc");
    old.install(&mut node);
    first_mds(&mut node, &addrs[0]);
    for number in 2..=3 {
        let repository = format!("mds{number}");
        node.done(&["make-mds", "-a", &addrs[number - 1], "-r", &repository]);
        node.run("mds", &repository);
        node.wait_for("a metadata server votes", |stat| voters(stat) == number);
    }
    for number in 1..=3 {
        add_cs(&mut node, number, &addrs[2 + number]);
    }
    node.wait_for("three chunk servers are active", |stat| active(stat) == 3);
    node.done(&["volume", "create", "vol", "1G", "--replicas", "3:2", "--chunk-size", "4M"]);
    let serve = ["nbd", "serve", "vol", "--listen", &addrs[6]];
    node.start("nbd", &serve);
    new.install(&mut node);
    let port = addrs[6].rsplit(':').next().and_then(|port| port.parse().ok()).expect("a port");
    let load = Load::start(port);
    load.goes_on();
    let at = |level: u64| vec![Some(level); 5];
    wait_for_levels(&node, &(2, at(2)));
    node.cairn(&["upgrade", "--finalize"]).must_fail("nothing new runs", 1, "nothing to finalize");

    // In no good order, and some of them back.
    for (name, release) in [
        ("cs1", new),
        ("mds2", new),
        ("mds1", new),
        ("cs2", new),
        ("mds2", old),
        ("cs1", old),
        ("mds3", new),
        ("cs3", new),
    ] {
        roll(&mut node, name, release, &load);
    }
    let text = poll("a leader refuses", HANGS, || {
        let outcome = node.cairn(&["upgrade", "--finalize"]);
        assert_ne!(outcome.code, 0, "not everybody is there yet: {}", outcome.text());
        Some(outcome.stderr)
    });
    assert!(["is at level 2", "nothing to finalize"].iter().any(|part| text.contains(part)), "{text}");
    for name in ["mds2", "cs1"] {
        roll(&mut node, name, new, &load);
    }
    wait_for_levels(&node, &(2, at(3)));
    node.cairn(&["upgrade", "--finalize"]).must_fail("the export is old", 1, "nbd");
    restart(&mut node, "nbd", &serve, new);
    load.goes_on();
    // Sessions that just ended are counted for some seconds.
    poll("the upgrade is finalized", HANGS, || (node.cairn(&["upgrade", "--finalize"]).code == 0).then_some(()));
    wait_for_levels(&node, &(3, at(3)));
    load.goes_on();
    assert!(node.done(&["get-event"]).contains("the cluster is now at level 3"));

    refuses_the_release_before(&mut node, old, &load);
    let writes = load.end();
    eprintln!("{writes} writes were acknowledged meanwhile, and every block held what was written last");
}

fn refuses_the_release_before(node: &mut Node, old: &Release, load: &Load) {
    for (name, part) in
        [("mds3", "Start the newer release; nothing is lost"), ("cs2", "start it with the newer release")]
    {
        let role = name.trim_end_matches(char::is_numeric);
        restart(node, name, &[role, "run", "-r", name], old);
        let said = node.gives_up(name);
        assert!(said.contains(part), "{name}: {said}");
        node.run(role, name);
        node.wait_for("it goes on with the newer release", |stat: &Value| voters(stat) == 3 && active(stat) == 3);
        load.goes_on();
    }
    old.install(node);
    node.cairn(&["stat"]).must_fail("a client of the release before", 3, "the cluster was upgraded to level 3");
    Release::current().install(node);
}
