//! The suite `tools`: stock programs on aged and sparse inputs, each beside a baseline in the same run.

mod inputs;
mod scripts;

use super::report::{Goal, Line};
use super::s3::Minio;
use super::suite::{rclone_variables, variable};
use super::{BenchArgs, raw_dir, report_of, suite};
use anyhow::{Context as _, Result, ensure};
use cairn_command::context::Context;
use cairn_command::report::Report;
use cairn_s3::signer::Signer;
use cairn_supervisor::{Lifetime, Log, Process, pause};
use scripts::Script;
use std::ffi::OsString;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Cairn's time as a multiple of the baseline's.
const RATIO_MAX: f64 = 3.0;
const START_MAX: Duration = Duration::from_secs(60);
const COMMANDS: u64 = 200;

/// The variables that point a script at Cairn or at the baseline.
type Side = Vec<(&'static str, OsString)>;

/// Runs the suite, always in a quickstart cluster of its own.
pub fn run(context: &Context, args: &BenchArgs) -> Result<Report> {
    let peer = args.peer_dir.as_deref().map(std::fs::canonicalize).transpose().context("find --peer-dir")?;
    if !suite::is_in_own_quickstart() {
        let scale = args.scale.to_string();
        let peer = peer.map(|dir| format!("--peer-dir={}", dir.display()));
        let words = Vec::from_iter(["bench", "--suite", "tools", "--scale", &scale].into_iter().chain(peer.as_deref()));
        let size = format!("{}M", 512 + 16 * u32::from(args.scale));
        return suite::run_in_quickstart(context, args, &["--cs-size", &size], &words);
    }
    let dir = std::path::absolute(raw_dir(args).join("tools"))?;
    std::fs::create_dir(&dir).with_context(|| format!("create {}", dir.display()))?;
    let mut bench = Bench { context, dir, percent: args.scale.into(), lines: Vec::new() };
    super::awake::hold();
    suite::wait_until_settled();
    bench.volumes()?;
    bench.files(peer)?;
    bench.objects()?;
    report_of(&bench.lines)
}

struct Bench<'a> {
    context: &'a Context,
    dir: PathBuf,
    percent: u64,
    lines: Vec<Line>,
}

impl Bench<'_> {
    /// Runs a script, and returns its seconds.
    fn time(&self, script: &str, side: &Side) -> Result<f64> {
        let mut command = Command::new("sh");
        command.args(["-ec", script]).current_dir(&self.dir).envs(side.iter().cloned());
        command.env("CAIRN", std::env::current_exe()?).stdin(Stdio::null()).stdout(Stdio::null());
        let begun = Instant::now();
        let status = command.status().context("start sh")?;
        ensure!(status.success(), "`{script}` ended with {status}");
        Ok(begun.elapsed().as_secs_f64())
    }

    fn add_line(&mut self, name: &str, baseline: &str, [ours, theirs]: [f64; 2]) {
        let note = format!("{ours:.2} s; {baseline} {theirs:.2} s");
        eprintln!("{name}: {note}");
        self.lines.push(Line::new(name, ours / theirs, "x", Goal::AtMost, RATIO_MAX, note));
    }

    /// `sides` are those of Cairn and of the baseline.
    fn compare(&mut self, scripts: &[Script], input: &str, baseline: &str, sides: &[Side; 2]) -> Result<()> {
        for script in scripts.iter().filter(|script| is_installed(script.program)) {
            let [ours, theirs] = sides.each_ref().map(|side| {
                // Otherwise the baseline's own sync would also write the inputs back.
                self.time("sync -f .", side)?;
                let seconds = self.time(script.timed, side)?;
                self.time(script.check, side).map(|_| seconds)
            });
            self.add_line(&format!("{}, {input}", script.name), baseline, [ours?, theirs?]);
        }
        Ok(())
    }

    fn volumes(&mut self) -> Result<()> {
        if !is_installed("qemu-nbd") {
            return Ok(());
        }
        for image in inputs::images(self.percent) {
            let name = image.name;
            image.write(&self.dir.join("image"))?;
            let create = format!("$CAIRN volume create {name} {0}; rm -f served; truncate -s {0} served", image.size);
            self.time(&create, &Side::new())?;
            let [our_socket, their_socket] = [name, "qemu"].map(|name| self.dir.join(format!("{name}.sock")));
            let mut cairn = self.context.command()?;
            cairn.args(["nbd", "serve", name, "--no-tcp", "--unix"]).arg(&our_socket);
            let mut qemu = Command::new("qemu-nbd");
            qemu.args(["--format=raw", "--cache=none", "--discard=unmap", "--persistent", "--shared=8"]);
            qemu.args(["--export-name", name, "--socket"]).arg(&their_socket).arg(self.dir.join("served"));
            let servers = [serve(&mut cairn, &our_socket)?, serve(&mut qemu, &their_socket)?];
            let sides = [&our_socket, &their_socket].map(|socket| {
                let url = format!("nbd+unix:///{name}?socket={}", socket.display());
                vec![("URL", url.into()), ("SIZE", image.size.to_string().into())]
            });
            self.compare(&scripts::VOLUMES, name, "qemu-nbd", &sides)?;
            if name == inputs::SMALL {
                self.commands(name, &sides[1])?;
            }
            drop(servers);
            std::fs::remove_file(&their_socket).context("remove the socket of qemu-nbd")?;
        }
        Ok(())
    }

    /// Each of both starts a program, connects, and describes a disk.
    fn commands(&mut self, volume: &str, qemu: &Side) -> Result<()> {
        let count = (COMMANDS * self.percent).div_ceil(100);
        let [ours, theirs] = [&format!("$CAIRN volume show {volume}"), r#"qemu-img info -f raw "$URL""#]
            .map(|command| self.time(&format!("for _ in $(seq {count}); do {command}; done"), qemu));
        self.add_line(&format!("{count} commands"), "qemu-img info", [ours?, theirs?]);
        Ok(())
    }

    fn files(&mut self, peer: Option<PathBuf>) -> Result<()> {
        let mount = PathBuf::from(variable("CAIRN_MOUNT")?);
        let baseline = if peer.is_some() { "peer" } else { "local disk" };
        let parents = [mount, peer.unwrap_or_else(|| self.dir.clone())];
        for tree in inputs::trees(self.percent) {
            tree.write(&self.dir.join(tree.name))?;
            let [ours, theirs] = parents.each_ref().map(tempfile::tempdir_in);
            let dirs = [ours?, theirs?];
            let sides = dirs.each_ref().map(|dir| vec![("DIR", dir.path().into()), ("TREE", tree.name.into())]);
            self.compare(&scripts::FILES, tree.name, baseline, &sides)?;
        }
        Ok(())
    }

    /// It uses the trees of [`Bench::files`].
    fn objects(&mut self) -> Result<()> {
        if !is_installed("minio") {
            return Ok(());
        }
        let access_key = variable("CAIRN_S3_ACCESS_KEY")?;
        let secret_key = variable("CAIRN_S3_SECRET_KEY")?;
        let minio = Minio::start(&self.dir, Signer { access_key, secret_key })?;
        let services = [rclone_variables(variable("CAIRN_S3")?)?, rclone_variables(minio.endpoint())?];
        for tree in inputs::trees(self.percent) {
            let sides = services.each_ref().map(|variables| {
                let variables = variables.iter().map(|(name, value)| (*name, value.into()));
                variables.chain([("TREE", tree.name.into())]).collect()
            });
            self.compare(&scripts::OBJECTS, tree.name, "MinIO", &sides)?;
        }
        Ok(())
    }
}

/// Says so if it is not.
fn is_installed(program: &str) -> bool {
    let is_installed = Command::new(program).arg("--version").output().is_ok();
    if !is_installed {
        eprintln!("note: {program} is not on the PATH, so its lines are left out");
    }
    is_installed
}

/// Starts an NBD server, and waits until it listens.
fn serve(command: &mut Command, socket: &Path) -> Result<Process> {
    let log = cairn_supervisor::open_log(&socket.with_extension("log"))?;
    let mut server = Process::start(command.stdout(Stdio::null()), Lifetime::KilledWithThread, Log::File(log))?;
    let begun = Instant::now();
    while UnixStream::connect(socket).is_err() {
        if let Some(exit) = server.poll(cairn_env_real::clock::monotonic()) {
            anyhow::bail!("an NBD server has ended with {exit}");
        }
        ensure!(begun.elapsed() < START_MAX, "nothing listens on {}", socket.display());
        pause(Duration::from_millis(20));
    }
    Ok(server)
}
