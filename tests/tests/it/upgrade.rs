//! A rolling upgrade of real processes, by hand, while a volume is written and read; the end of it, and what is refused
//! afterwards. In the gate, the older release is the same executable told to behave as one. The soak uses the real
//! binary of the last release.

mod mounts;

use crate::by_hand::{Node, active, add_cs, first_mds, free_addrs, voters};
use crate::compat::release::LAST;
use cairn_tests::cluster::scratch;
use cairn_tests::nbd::NbdClient;
use cairn_tests::process::{self, HANGS, pause, poll};
use cairn_types::Level;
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

/// An executable, and the level that it runs at.
#[derive(Clone)]
struct Release {
    program: PathBuf,
    level: u32,
    /// It must be told to behave as that level.
    is_emulated: bool,
}

impl Release {
    fn current() -> Self {
        Self { program: process::binary(), level: Level::CURRENT.0, is_emulated: false }
    }

    fn last() -> Self {
        Self { program: LAST.binary(), level: LAST.level, is_emulated: false }
    }

    /// Makes `node` start this release from now on.
    fn install(&self, node: &mut Node) {
        node.program = self.program.clone();
        node.level = self.is_emulated.then_some(self.level);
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
        let stop = Arc::new(AtomicBool::new(false));
        let writes = Arc::new(AtomicU64::new(0));
        let stops = Arc::clone(&stop);
        let counts = Arc::clone(&writes);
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
    let installed = (node.program.clone(), node.level);
    release.install(node);
    node.start(name, words);
    (node.program, node.level) = installed;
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

/// Waits until the cluster and its servers have these levels. A new leader knows that of a server once it has heard
/// from it.
fn wait_for_levels(node: &Node, cluster: u32, servers: u32) {
    let expected = (cluster.into(), vec![Some(servers.into()); 5]);
    poll(&format!("the levels are {expected:?}"), HANGS, || (levels(node) == expected).then_some(()));
}

#[test]
fn a_cluster_is_upgraded_server_by_server_under_load_and_back_until_it_is_finalized() {
    let previous = Release { level: Level::OLDEST_PEER.0, is_emulated: true, ..Release::current() };
    upgrade_from(&previous);
}

#[test]
#[ignore = "soak"]
fn a_cluster_of_the_real_release_0_6_0_is_upgraded_under_load_and_back_until_it_is_finalized() {
    upgrade_from(&Release::last());
}

/// Makes a cluster with `old`, and upgrades it to this release.
fn upgrade_from(old: &Release) {
    let new = &Release::current();
    let scratch = scratch();
    let mut node = Node::new(scratch.path(), "etc");
    let (export, load) = create(&mut node, old);
    upgrade(&mut node, old, new, &export, &load);
    refuses_the_release_before(&mut node, old, new, &load);
    let mut client = Node::new(scratch.path(), "client");
    hand_over_to_a_client(&mut node, &mut client, &export, &load);
    let writes = load.end();
    eprintln!("{writes} writes were acknowledged meanwhile, and every block held what was written last");
}

/// The volume joins a project while it is in use, and a new client of that project goes on with the load.
fn hand_over_to_a_client(node: &mut Node, client: &mut Node, export: &str, load: &Load) {
    node.done(&["project", "create", "guests", "--own-settings"]);
    node.done(&["project", "assign", "guests", "vol"]);
    let token = node.done(&["node", "invite", "--role", "client", "--use", "guests"]);
    client.done(&["node", "join", token.trim()]);
    load.goes_on();
    node.stop("nbd");
    client.start("client-nbd", &serve(export));
    // Every block is read back in two of these.
    load.goes_on();
    load.goes_on();
}

fn serve(export: &str) -> [&str; 5] {
    ["nbd", "serve", "vol", "--listen", export]
}

/// Makes a cluster with `release` and loads it. Returns the address of the export too.
fn create(node: &mut Node, release: &Release) -> (String, Load) {
    let addrs = free_addrs(7);
    release.install(node);
    first_mds(node, &addrs[0]);
    for number in 2..=3 {
        let repository = format!("mds{number}");
        node.done(&["make-mds", "-a", &addrs[number - 1], "-r", &repository]);
        node.run("mds", &repository);
        node.wait_for("a metadata server votes", |stat| voters(stat) == number);
    }
    for number in 1..=3 {
        add_cs(node, number, &addrs[2 + number]);
    }
    node.wait_for("three chunk servers are active", |stat| active(stat) == 3);
    node.done(&["volume", "create", "vol", "1G", "--replicas", "3:2", "--chunk-size", "4M"]);
    node.start("nbd", &serve(&addrs[6]));
    let port = addrs[6].rsplit(':').next().and_then(|port| port.parse().ok()).expect("a port");
    let load = Load::start(port);
    load.goes_on();
    (addrs[6].clone(), load)
}

/// Upgrades a cluster that runs `old` by one level.
fn upgrade(node: &mut Node, old: &Release, new: &Release, export: &str, load: &Load) {
    new.install(node);
    wait_for_levels(node, old.level, old.level);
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
        roll(node, name, release, load);
    }
    let text = poll("a leader refuses", HANGS, || {
        let outcome = node.cairn(&["upgrade", "--finalize"]);
        assert_ne!(outcome.code, 0, "not everybody is there yet: {}", outcome.text());
        Some(outcome.stderr)
    });
    assert!(text.contains(&format!("is at level {}", old.level)) || text.contains("nothing to finalize"), "{text}");
    for name in ["mds2", "cs1"] {
        roll(node, name, new, load);
    }
    wait_for_levels(node, old.level, new.level);
    node.cairn(&["upgrade", "--finalize"]).must_fail("the export is old", 1, "nbd");
    restart(node, "nbd", &serve(export), new);
    load.goes_on();
    finalize(node, new, load);
}

fn finalize(node: &Node, new: &Release, load: &Load) {
    // Sessions that just ended are counted for some seconds.
    cairn_tests::process::until_accepted("the upgrade is finalized", || node.cairn(&["upgrade", "--finalize"]));
    wait_for_levels(node, new.level, new.level);
    load.goes_on();
    assert!(node.done(&["get-event"]).contains(&format!("the cluster is now at level {}", new.level)));
}

fn refuses_the_release_before(node: &mut Node, old: &Release, new: &Release, load: &Load) {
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
    let refusal = format!("the cluster was upgraded to level {}", new.level);
    node.cairn(&["stat"]).must_fail("a client of the release before", 3, &refusal);
    new.install(node);
}
