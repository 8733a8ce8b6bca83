//! The quickstart cluster of a test, its own or the shared one: its directory, its processes, its end.

use crate::held::Held;
use crate::nbd::NbdClient;
use crate::process::{self, HANGS, Outcome, poll};
use cairn_client::cluster::{ClusterFiles, host_id_under, host_name};
use cairn_client::{ClientConfig, OnNoSpace, PATIENCE_MAX};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How the directories of tests begin.
pub const SCRATCH_PREFIX: &str = "cairn-test";
/// The watchdog lets a wait fail first.
const WATCHDOG_GRACE: Duration = Duration::from_secs(15);

/// A cluster in a directory of its own. Dropping it kills what runs and takes the mounts away.
pub struct Cluster {
    dir: PathBuf,
    /// Other tests use it too, so this one must not stop any part of it.
    is_shared: bool,
    has_planted_panics: bool,
    is_unprivileged: bool,
    /// Most tests count chunks and space, or recover from a backup.
    has_archive: bool,
    cs_size: &'static str,
    cs_count: usize,
    mds_count: usize,
    supervisor: Option<Child>,
    by_hand: Vec<(String, Child)>,
    /// What the watchdog kills.
    held: Arc<Mutex<Vec<Held>>>,
    // Dropping the sender ends the watchdog.
    _watchdog: mpsc::Sender<()>,
    scratch: PathBuf,
    _scratch: tempfile::TempDir,
    /// Time from the start of the command to a cluster that serves.
    pub start_took: Duration,
}

/// A scratch directory that other users may pass through, as PostgreSQL's must.
pub fn scratch() -> tempfile::TempDir {
    use std::os::unix::fs::PermissionsExt;
    let mut builder = tempfile::Builder::new();
    builder.prefix(SCRATCH_PREFIX).permissions(std::fs::Permissions::from_mode(0o755));
    match std::env::var_os("CAIRN_TEST_DIR") {
        Some(parent) => builder.tempdir_in(parent),
        None => builder.tempdir(),
    }
    .expect("make a scratch directory")
}

/// A scratch directory to which [`process::unprivileged`] commands may write.
pub fn unprivileged_scratch() -> tempfile::TempDir {
    let scratch = scratch();
    open_to_unprivileged(scratch.path());
    scratch
}

fn open_to_unprivileged(dir: &Path) {
    if process::is_root() {
        std::os::unix::fs::chown(dir, Some(process::NOBODY), Some(process::NOBODY)).expect("hand over the directory");
    }
}

/// The configuration of a client in the test's own process, for the cluster `name` of a configuration directory.
pub fn client_config(config_dir: &Path, name: &str) -> ClientConfig {
    let files = ClusterFiles::under(config_dir, name).expect("the files of the cluster");
    ClientConfig {
        cluster_name: name.to_owned(),
        key: files.key().expect("the key"),
        cluster: None,
        mds: files.all_servers().expect("the addresses"),
        host: host_id_under(config_dir).expect("the host id"),
        host_name: host_name(),
        purpose: "test".to_owned(),
        kind: cairn_wire::mds::SessionKind::Client,
        on_no_space: OnNoSpace::Fail,
        patience: PATIENCE_MAX,
        keep_servers: None,
    }
}

/// As [`whole_quickstart`], without the targets, their volumes and the S3 gateway.
pub fn quickstart(dir: &Path, cs_size: &str) -> Command {
    let mut command = whole_quickstart(dir, cs_size);
    command.args(["--no-targets", "--no-s3"]);
    command
}

/// `cairn quickstart` in `dir`. A new cluster gets ports that no other test has, even while it is stopped.
pub fn whole_quickstart(dir: &Path, cs_size: &str) -> Command {
    cairn_testkit::count_own_cluster();
    let first = cairn_testkit::reserve_ports(24);
    let mut command = Command::new(process::binary());
    command.args(["quickstart", "--cs-size", cs_size, "--first-port", &first.to_string(), "--dir"]).arg(dir);
    // Tests count chunks, space and leases. `cairn metrics retention --space` switches the history on.
    command.env("CAIRN_METRICS_HISTORY", "off");
    command
}

/// How many metadata servers a test gets that neither stops nor counts them.
pub fn mds_count() -> usize {
    cairn_testkit::size(1, 3)
}

/// The space is allocated at once, so a test takes four times as much from the disk.
fn usual_cs_size() -> &'static str {
    cairn_testkit::size("512M", "1536M")
}

impl Cluster {
    /// Starts a new cluster; after `limit` everything of it is killed, so that whatever waits for it fails.
    pub fn start(limit: Duration) -> Self {
        Self::start_sized(limit, usual_cs_size())
    }

    /// As [`Cluster::start`], with three metadata servers in the gate too.
    pub fn start_with_quorum(limit: Duration) -> Self {
        Self::start_sized_with_quorum(limit, usual_cs_size())
    }

    /// As [`Cluster::start_with_quorum`], with the log archive that a cluster has by default.
    pub fn start_with_archive(limit: Duration) -> Self {
        let mut cluster = Self::new(limit, usual_cs_size());
        cluster.mds_count = 3;
        cluster.has_archive = true;
        cluster.start_again();
        cluster
    }

    /// As [`Cluster::start_with_quorum`], with so much space on each chunk server.
    pub fn start_sized_with_quorum(limit: Duration, cs_size: &'static str) -> Self {
        let mut cluster = Self::new(limit, cs_size);
        cluster.mds_count = 3;
        cluster.start_again();
        cluster
    }

    /// A cluster for a test that stops no server and changes no cluster-wide setting.
    ///
    /// The gate starts one cluster for all such tests; anywhere else this starts a new one. The test works in
    /// [`Cluster::work_dir`] and on volumes whose names no other test uses.
    pub fn shared() -> Self {
        let Some(dir) = std::env::var_os(cairn_testkit::SHARED_CLUSTER) else { return Self::start(4 * HANGS) };
        let mut cluster = Self::new(HANGS, "");
        cluster.dir = std::fs::canonicalize(dir).expect("the shared cluster exists");
        cluster.is_shared = true;
        cluster
    }

    /// As [`Cluster::start`], with so much space on each chunk server.
    pub fn start_sized(limit: Duration, cs_size: &'static str) -> Self {
        let mut cluster = Self::new(limit, cs_size);
        cluster.start_again();
        cluster
    }

    /// As [`Cluster::start`], with so many small chunk servers.
    pub fn start_wide(limit: Duration, cs_count: usize) -> Self {
        let mut cluster = Self::new(limit, "512M");
        cluster.cs_count = cs_count;
        cluster.start_again();
        cluster
    }

    /// As [`Cluster::start`], with all front ends. A daemon panics when a file `PID PLACE` appears
    /// [beside](Cluster::beside) the cluster.
    pub fn start_with_planted_panics(limit: Duration) -> Self {
        let mut cluster = Self::new(limit, "512M");
        cluster.has_planted_panics = true;
        cluster.start_again();
        cluster
    }

    /// As [`Cluster::start`], with [unprivileged](process::unprivileged) daemons. It may have no mount.
    pub fn start_unprivileged(limit: Duration) -> Self {
        let mut cluster = Self::new(limit, usual_cs_size());
        cluster.is_unprivileged = true;
        open_to_unprivileged(&cluster.scratch);
        // The build directory may be closed to that user, and quickstart starts its daemons by their path.
        std::fs::copy(process::binary(), cluster.beside("cairn")).expect("copy the executable");
        cluster.start_again();
        cluster
    }

    fn planted_panics(&self) -> Option<(&str, &Path)> {
        self.has_planted_panics.then_some(("CAIRN_PLANTED_PANICS", &self.scratch))
    }

    fn new(limit: Duration, cs_size: &'static str) -> Self {
        // Every wait of a test has an end of its own, and says for what it waited.
        let limit = process::wait_limit(limit.max(2 * HANGS)) + WATCHDOG_GRACE;
        let scratch = scratch();
        let path = std::fs::canonicalize(scratch.path()).expect("the directory exists");
        let held = Arc::new(Mutex::new(Vec::<Held>::new()));
        let (watchdog, ended) = mpsc::channel();
        let watched = Arc::clone(&held);
        let watch = move || {
            if ended.recv_timeout(limit) == Err(mpsc::RecvTimeoutError::Timeout) {
                eprintln!("the test took longer than {} s: its cluster is killed", limit.as_secs());
                watched.lock().expect("no panic holds it").iter().for_each(|held| held.signal(libc::SIGKILL));
            }
        };
        std::thread::Builder::new().name("watchdog".into()).spawn(watch).expect("start the watchdog");
        Self {
            dir: path.join("q"),
            is_shared: false,
            has_planted_panics: false,
            is_unprivileged: false,
            has_archive: false,
            cs_size,
            cs_count: 4,
            mds_count: mds_count(),
            supervisor: None,
            by_hand: Vec::new(),
            held,
            _watchdog: watchdog,
            scratch: path,
            _scratch: scratch,
            start_took: Duration::ZERO,
        }
    }

    /// Starts the cluster on what it left behind.
    pub fn start_again(&mut self) {
        assert!(self.supervisor.is_none() && !self.is_shared, "the cluster runs already");
        // A killed cluster leaves its list of processes; only a new one says that this start is done.
        let _ = std::fs::remove_file(self.dir.join("pids"));
        let log_path = self.dir.with_extension("log");
        let log = File::options().create(true).append(true).open(&log_path).expect("open the log");
        let start = if self.has_planted_panics { whole_quickstart } else { quickstart };
        let mut command = start(&self.dir, self.cs_size);
        if self.is_unprivileged {
            let privileged = std::mem::replace(&mut command, process::unprivileged(self.beside("cairn")));
            let variables = privileged.get_envs().filter_map(|(name, value)| Some((name, value?)));
            command.args(privileged.get_args()).envs(variables).current_dir(&self.scratch);
        }
        command.envs(self.planted_panics()).args((!self.has_archive).then_some("--no-log-archive"));
        command.args(["--cs-count", &self.cs_count.to_string(), "--mds-count", &self.mds_count.to_string()]);
        command.stdin(Stdio::null()).stdout(log.try_clone().expect("duplicate")).stderr(log);
        process::die_with_test(&mut command, libc::SIGTERM);
        let begun = process::now();
        let mut child = command.spawn().expect("start cairn");
        self.held.lock().expect("not poisoned").push(Held::child(&child));
        let needs_mount = !self.is_unprivileged && Path::new("/dev/fuse").exists();
        poll("the quickstart cluster serves", HANGS, || {
            if let Some(status) = child.try_wait().expect("wait for cairn") {
                panic!("quickstart ended with {status}: {}", std::fs::read_to_string(&log_path).unwrap_or_default());
            }
            let text = std::fs::read_to_string(self.dir.join("pids")).ok()?;
            text.lines().any(|line| line.starts_with("mount ") || !needs_mount).then_some(())
        });
        self.start_took = begun.elapsed();
        eprintln!("the cluster serves after {:.1} s", self.start_took.as_secs_f64());
        self.supervisor = Some(child);
        self.held.lock().expect("not poisoned").extend(self.hold_all());
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// A scratch directory of the test, beside the cluster's.
    pub fn beside(&self, name: &str) -> PathBuf {
        self.scratch.join(name)
    }

    pub fn mount(&self) -> PathBuf {
        self.dir.join("mnt")
    }

    /// An empty directory on the mount that only this test uses. Later calls return the same one.
    pub fn work_dir(&self) -> PathBuf {
        let dir = self.mount().join(self.scratch.file_name().expect("a scratch directory has a name"));
        std::fs::create_dir_all(&dir).expect("create a directory on the mount");
        dir
    }

    /// The configuration of a client of this cluster in the test's own process.
    pub fn client_config(&self) -> ClientConfig {
        client_config(&self.dir().join("etc"), "quickstart")
    }

    /// URI of the exported volume.
    pub fn nbd_uri(&self) -> String {
        format!("nbd://127.0.0.1:{}/demo", self.nbd_port())
    }

    fn state(&self) -> Value {
        let text = std::fs::read_to_string(self.dir.join("quickstart.json")).expect("read quickstart.json");
        serde_json::from_str(&text).expect("quickstart.json is JSON")
    }

    /// Port of the NBD server.
    pub fn nbd_port(&self) -> u16 {
        assert!(!self.is_shared, "on the shared cluster a test creates and serves its own volume");
        self.state()["nbd_port"].as_u64().expect("a port") as u16
    }

    /// A connection to the exported volume.
    pub fn nbd(&self) -> NbdClient {
        NbdClient::connect(self.nbd_port(), "demo").expect("connect to the NBD server")
    }

    /// Label and process id of what runs.
    pub fn processes(&self) -> BTreeMap<String, u32> {
        // The servers of the shared cluster are not this test's to signal.
        let text = std::fs::read_to_string(self.dir.join("pids")).ok().filter(|_| !self.is_shared).unwrap_or_default();
        let words = text.lines().filter_map(|line| line.split_once(' '));
        let mut all: BTreeMap<String, u32> =
            words.filter_map(|(label, pid)| Some((label.to_owned(), pid.trim().parse().ok()?))).collect();
        all.extend(self.by_hand.iter().map(|(label, child)| (label.clone(), child.id())));
        all
    }

    /// Holds a process of [`Cluster::processes`], unless it has ended.
    fn hold(&self, pid: u32) -> Option<Held> {
        let by_hand = self.by_hand.iter().find(|(_, child)| child.id() == pid);
        by_hand.map(|(_, child)| Held::child(child)).or_else(|| Held::working_in(&self.dir, pid))
    }

    fn hold_all(&self) -> Vec<Held> {
        self.processes().into_values().filter_map(|pid| self.hold(pid)).collect()
    }

    /// `kill -9`; returns when the process is gone.
    pub fn kill(&self, label: &str) {
        let pid = *self.processes().get(label).unwrap_or_else(|| panic!("{label} runs"));
        if let Some(held) = self.hold(pid) {
            held.signal(libc::SIGKILL);
        }
        poll("a killed process is gone", HANGS, || (!process::is_alive(pid)).then_some(()));
    }

    /// `kill -9` of every process of the cluster, the daemons first, without a pause between them.
    pub fn kill_everything(&mut self) {
        let pids: Vec<u32> = self.processes().into_values().collect();
        self.hold_all().iter().for_each(|held| held.signal(libc::SIGKILL));
        if let Some(mut supervisor) = self.supervisor.take() {
            supervisor.kill().and_then(|()| supervisor.wait()).expect("kill the supervisor");
        }
        for (_, mut child) in self.by_hand.drain(..) {
            let _ = child.wait();
        }
        poll("all processes are gone", HANGS, || pids.iter().all(|pid| !process::is_alive(*pid)).then_some(()));
        self.held.lock().expect("not poisoned").clear();
    }

    /// Stops the cluster as Ctrl-C does, then what was started by hand, and checks that all of it ended.
    pub fn stop(&mut self) {
        let pids: Vec<u32> = self.processes().into_values().collect();
        let mut supervisor = self.supervisor.take().expect("the cluster runs");
        process::signal(supervisor.id(), libc::SIGINT);
        let status = poll("quickstart stops", HANGS, || supervisor.try_wait().expect("wait"));
        let log = || std::fs::read_to_string(self.dir.with_extension("log")).unwrap_or_default();
        assert!(status.success(), "quickstart ended with {status}: {}", log());
        // Nothing needs to be told to these in order: all that used them has ended.
        self.by_hand.iter().for_each(|(_, child)| process::signal(child.id(), libc::SIGTERM));
        for (label, mut child) in std::mem::take(&mut self.by_hand) {
            poll(&format!("{label} stops"), HANGS, || child.try_wait().expect("wait"));
        }
        assert!(pids.iter().all(|pid| !process::is_alive(*pid)), "a daemon outlived its cluster");
        self.held.lock().expect("not poisoned").clear();
    }

    /// The command a user would type, with the cluster's environment.
    pub fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new(program);
        let path = std::env::var_os("PATH").unwrap_or_default();
        let mut dirs = vec![self.dir.join("bin")];
        dirs.extend(std::env::split_paths(&path));
        dirs.extend(["/usr/sbin", "/sbin"].map(PathBuf::from));
        command
            .env("PATH", std::env::join_paths(dirs).expect("no colon in a path"))
            .env("CAIRN_CLUSTER", "quickstart")
            .env("CAIRN_CONFIG_DIR", self.dir.join("etc"))
            .env("CAIRN_METRICS_HISTORY", "off")
            .env("CAIRN_QUICKSTART_DIR", &self.dir)
            .envs(self.planted_panics());
        command
    }

    pub fn cairn(&self, words: &[&str]) -> Outcome {
        process::run_verb(self.command(process::binary()).args(words).args(process::little_space(words)), "")
    }

    /// Runs a verb that prints JSON; none when it fails, as it may while servers are being killed.
    pub fn json(&self, words: &[&str]) -> Option<Value> {
        let outcome = self.cairn(&[words, &["-o", "json"]].concat());
        (outcome.code == 0).then(|| serde_json::from_str(&outcome.stdout).expect("the output is JSON"))
    }

    /// What `cairn stat` says, as soon as it answers.
    pub fn stat(&self) -> Value {
        poll("the cluster tells how it is", HANGS, || self.json(&["stat"]))
    }

    /// Runs another program against the cluster; it must succeed.
    pub fn tool(&self, program: &str, words: &[&str], limit: Duration) -> String {
        let path = process::find_tool(program).unwrap_or_else(|| program.into());
        process::run(self.command(path).args(words), limit).must_succeed(&format!("{program} {}", words.join(" ")))
    }

    /// Starts a server, a mount or an export by hand, as the operator would after it died.
    pub fn run_by_hand(&mut self, label: &str, words: &[&str]) {
        let log_path = self.dir.join("log").join(format!("{label}.log"));
        let log = File::options().create(true).append(true).open(log_path).expect("open the log");
        let mut command = self.command(process::binary());
        command.args(words).stdin(Stdio::null()).stdout(log.try_clone().expect("duplicate")).stderr(log);
        process::die_with_test(&mut command, libc::SIGKILL);
        let child = command.spawn().expect("start cairn");
        self.held.lock().expect("not poisoned").push(Held::child(&child));
        self.by_hand.retain(|(other, _)| other != label);
        self.by_hand.push((label.to_owned(), child));
    }

    /// Ends what [`Cluster::run_by_hand`] started, as its operator would, and waits for it.
    pub fn stop_by_hand(&mut self, label: &str) -> std::process::ExitStatus {
        let at = self.by_hand.iter().position(|(other, _)| other == label).expect("it was started by hand");
        let (_, mut child) = self.by_hand.remove(at);
        process::signal(child.id(), libc::SIGTERM);
        poll(&format!("{label} stops"), HANGS, || child.try_wait().expect("wait"))
    }

    /// Starts `cs2` or `mds1` again.
    pub fn restart(&mut self, label: &str) {
        let role = label.trim_end_matches(|c: char| c.is_ascii_digit()).to_owned();
        let repository = self.dir.join(label).display().to_string();
        self.run_by_hand(label, &[&role, "run", "-r", &repository]);
    }

    /// The label of the leading metadata server.
    pub fn leader(&self) -> String {
        poll("a metadata server leads", HANGS, || {
            let stat = self.json(&["stat"])?;
            let leader = stat["mds"].as_array()?.iter().find(|mds| mds["leader"] == true)?.clone();
            let port: u64 = leader["addr"].as_str()?.rsplit_once(':')?.1.parse().ok()?;
            let state = self.state();
            let index = state["mds_ports"].as_array()?.iter().position(|other| other.as_u64() == Some(port))?;
            Some(format!("mds{}", index + 1))
        })
    }

    /// Waits until every server is there and every chunk has all its copies.
    pub fn wait_until_healthy(&self, limit: Duration) {
        let begun = process::now();
        let mut last = Value::Null;
        let healthy = process::try_poll(limit, || {
            last = self.json(&["stat"])?;
            let count = |list: &str, good: &dyn Fn(&Value) -> bool| {
                last[list].as_array().map_or(0, |all| all.iter().filter(|one| good(one)).count())
            };
            let whole = last["chunks"]["total"] == last["chunks"]["healthy"]
                && count("cs", &|cs| cs["state"] == "active") == self.cs_count
                && count("mds", &|mds| mds["voter"] == true) == self.mds_count;
            (last["health"] == "healthy" && whole).then_some(())
        });
        let seconds = begun.elapsed().as_secs_f64();
        assert!(healthy.is_some(), "not healthy within {seconds:.0} s: {last:#}");
        eprintln!("healthy again after {seconds:.1} s");
    }

    /// What the daemons wrote, for a failing test: the last lines of each log.
    fn print_logs(&self) {
        let Ok(entries) = std::fs::read_dir(self.dir.join("log")) else { return };
        for entry in entries.flatten() {
            let text = std::fs::read_to_string(entry.path()).unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            eprintln!("--- {}", entry.file_name().to_string_lossy());
            lines[lines.len().saturating_sub(15)..].iter().for_each(|line| eprintln!("{line}"));
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_logs();
        }
        let mut held = std::mem::take(&mut *self.held.lock().unwrap_or_else(std::sync::PoisonError::into_inner));
        held.extend(self.hold_all());
        held.iter().for_each(|held| held.signal(libc::SIGKILL));
        if let Some(mut supervisor) = self.supervisor.take() {
            let _ = supervisor.kill().and_then(|()| supervisor.wait());
        }
        for (_, mut child) in self.by_hand.drain(..) {
            let _ = child.kill().and_then(|()| child.wait());
        }
        while !self.is_shared && process::is_mounted(&self.mount()) {
            process::unmount_lazily(&self.mount());
        }
    }
}
