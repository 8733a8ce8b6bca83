//! `cairn mount`: the namespace of a cluster as a file system. Also what mount(8) runs for `mount -t fuse.cairn`.

mod hand_over;
mod helper;

pub use helper::run_as_mount_helper;

use crate::context::Context;
use crate::exit;
use crate::quote::escape;
use anyhow::{Context as _, Result, bail};
use cairn_client::{Client, ConnectError, OnNoSpace, PATIENCE_MAX};
use cairn_fuse::backend::Runner;
use cairn_fuse::{ClientRunner, Ender, MountEntry, MountOptions, SharingRunner};
use cairn_handover::Predecessor;
use cairn_wire::mds::SessionKind;
use clap::Args;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

/// Printed by a process in the foreground once the mount works.
const READY: &str = "mounted";
/// Between two looks whether the users of a mount that is to end are still served.
const LOOK_AGAIN: Duration = Duration::from_millis(500);
/// Pause between two attempts to connect.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Appended to the arguments of the background process.
const FOREGROUND: &str = "--foreground";
/// Set for the background process, to the id of its parent. That process writes its [`Progress`] to standard output.
const BACKGROUND: &str = "CAIRN_MOUNT_BACKGROUND";

/// What the background process tells its parent, as one line of JSON each.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Progress {
    Waiting(String),
    Mounted,
    Failed(String),
}

impl Progress {
    /// `tell!` escapes some characters in a way that is no JSON, so they are escaped before.
    fn line(self) -> String {
        let escaped = match self {
            Self::Waiting(text) => Self::Waiting(escape(&text).into_owned()),
            Self::Mounted => Self::Mounted,
            Self::Failed(text) => Self::Failed(escape(&text).into_owned()),
        };
        serde_json::to_string(&escaped).expect("it is JSON")
    }

    fn read(line: String) -> Self {
        serde_json::from_str(&line).unwrap_or(Self::Failed(line))
    }
}

/// Options of `mount`.
#[derive(Args, Debug)]
pub struct MountArgs {
    /// Mount point.
    dir: PathBuf,
    /// Mounts this directory of the cluster instead of its root.
    #[arg(long, value_name = "PATH")]
    subdir: Option<String>,
    /// Fails writes with ENOSPC when the cluster is full; by default they wait for space.
    #[arg(long)]
    fail_on_nospace: bool,
    /// Mounts read-only.
    #[arg(long)]
    read_only: bool,
    /// Appends the log to this file.
    #[arg(long, value_name = "FILE")]
    log_file: Option<PathBuf>,
    /// Number of threads that read requests from the kernel.
    #[arg(long)]
    threads: Option<usize>,
    /// Allows access only for the user who mounts.
    #[arg(long)]
    private: bool,
    /// Uses the kernel's write-back cache, which makes small writes faster.
    #[arg(long)]
    writeback: bool,
    /// Commits creates, closes and unlinks in batches, which makes small files faster. A crash can undo the last ones.
    #[arg(long)]
    async_metadata: bool,
    /// Comma-separated mount options, as for mount(8). After `mount`, `-o LIST` means the same.
    #[arg(long = "options", value_name = "LIST")]
    options: Vec<String>,
    /// Stays in the foreground.
    #[arg(short = 'f', long)]
    foreground: bool,
}

/// True in the background process, whose standard output goes to the process that has started it.
pub(super) fn reports_to_parent() -> bool {
    std::env::var_os(BACKGROUND).is_some()
}

pub fn run(context: &Context, args: &MountArgs) -> Result<()> {
    let mut probe = MountOptions::new("", &args.dir);
    apply(args, &mut probe)?;
    if probe.remount {
        return remount(&probe);
    }
    let mut options = MountOptions::new(context.name()?, &args.dir);
    apply(args, &mut options)?;
    start(context, &options)
}

fn start(context: &Context, options: &MountOptions) -> Result<()> {
    if options.shared && options.writeback {
        return Err(exit::usage("the mount options `shared` and `writeback` exclude each other"));
    }
    context.key()?;
    if let Some(predecessor) = Predecessor::inherit()? {
        return serve_until_unmounted(context, options, Some(predecessor));
    }
    prepare(&options.mountpoint)?;
    if options.foreground { serve(context, options) } else { go_to_background(options, std::env::args_os().skip(1)) }
}

fn remount(options: &MountOptions) -> Result<()> {
    let dir = options.mountpoint.display();
    let Some(entry) = MountEntry::at(&options.mountpoint).filter(MountEntry::is_cairn) else {
        bail!("cannot remount {dir}: no cluster is mounted there");
    };
    match cairn_fuse::remount(&entry, options) {
        Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {
            bail!("cannot remount {dir} read-only: a file is open for writing; `fuser -vm` lists the processes")
        }
        other => other.with_context(|| format!("remount {dir}"))?,
    }
    let ignored = cairn_fuse::ignored_by_remount(&entry, options);
    if !ignored.is_empty() {
        eprintln!("note: a remount does not change {}; that takes a new mount", ignored.join(", "));
    }
    Ok(())
}

/// Checks the mount point. A mount whose process died, or that was revoked, is unusable and is unmounted first.
fn prepare(dir: &Path) -> Result<()> {
    let ours = || MountEntry::at(dir).filter(MountEntry::is_cairn);
    let state = match std::fs::metadata(dir) {
        Ok(known) if known.is_dir() && ours().is_some() => {
            bail!("{} is already mounted; unmount it first, or use `-o remount`", dir.display())
        }
        Ok(known) if known.is_dir() => return Ok(()),
        Ok(_) => bail!("{} is not a directory", dir.display()),
        Err(error) if error.raw_os_error() == Some(libc::ENOTCONN) => "whose process died",
        Err(error) if error.raw_os_error() == Some(libc::ESHUTDOWN) && ours().is_some() => "that was revoked",
        Err(error) if error.raw_os_error() == Some(libc::ESTALE) && ours().is_some() => "whose directory was deleted",
        Err(error) if error.kind() == ErrorKind::NotFound => {
            bail!("the mount point {} does not exist; create the directory first", dir.display())
        }
        Err(error) => return Err(error).with_context(|| format!("access the mount point {}", dir.display())),
    };
    let Some(entry) = ours() else {
        bail!("{} is a mount whose process died; unmount it first", dir.display());
    };
    eprintln!("{} is a mount {state}; unmounting it", dir.display());
    cairn_fuse::mount::unmount(&entry.mountpoint, true)
        .with_context(|| format!("unmount {}; try `fusermount3 -u`", dir.display()))?;
    prepare(dir)
}

/// The words of the command line with `-o LIST` behind `mount` as `--options LIST`: everywhere else `-o` is the output
/// format, which `mount` has no use for, and mount(8)'s users expect the list.
pub fn with_mount_options(words: impl Iterator<Item = std::ffi::OsString>) -> Vec<std::ffi::OsString> {
    let mut words = words.peekable();
    let mut out: Vec<std::ffi::OsString> = words.next().into_iter().collect();
    while let Some(word) = words.next_if(|word| word.as_encoded_bytes().starts_with(b"-")) {
        // Those before the verb that have their value in the next word.
        let takes_one =
            [&b"-c"[..], b"--cluster", b"--mds-addr", b"-o", b"--output"].contains(&word.as_encoded_bytes());
        out.push(word);
        out.extend(words.next_if(|_| takes_one));
    }
    let is_mount = words.peek().is_some_and(|verb| verb == "mount");
    out.extend(words.map(|word| match word.as_encoded_bytes() {
        b"-o" if is_mount => "--options".into(),
        [b'-', b'o', list @ ..] if is_mount => {
            let list = String::from_utf8_lossy(list.strip_prefix(b"=").unwrap_or(list)).into_owned();
            format!("--options={list}").into()
        }
        _ => word,
    }));
    out
}

fn apply(args: &MountArgs, options: &mut MountOptions) -> Result<()> {
    let flags = [
        (args.read_only, "ro"),
        (args.fail_on_nospace, "fail-on-nospace"),
        (args.writeback, "writeback"),
        (args.async_metadata, "async-metadata"),
        (args.private, "noallow_other"),
        (args.foreground, "foreground"),
    ];
    options.log_file = args.log_file.clone();
    args.subdir.iter().try_for_each(|path| options.set_subdir(path))?;
    options.threads = args.threads.unwrap_or(options.threads);
    let flags = flags.into_iter().filter_map(|(is_set, option)| is_set.then_some(option));
    Ok(flags.chain(args.options.iter().map(String::as_str)).try_for_each(|list| options.apply(list))?)
}

fn serve(context: &Context, options: &MountOptions) -> Result<()> {
    let outcome = serve_until_unmounted(context, options, None);
    if let (Err(error), true) = (&outcome, reports_to_parent()) {
        tell!("{}", Progress::Failed(exit::in_words(error)).line());
    }
    outcome
}

/// Connects to the cluster, trying again for `connect-wait` seconds while its metadata servers are unreachable.
#[expect(clippy::disallowed_methods, reason = "a command that waits for servers to start")]
fn connect(context: &Context, options: &MountOptions) -> Result<Client> {
    let purpose = format!("mount {}", options.mountpoint.display());
    let begun = Instant::now();
    let limit = Duration::from_secs(options.connect_wait_seconds.unwrap_or(0));
    let mut is_first = true;
    loop {
        let mut config = context.client_config(SessionKind::Client, &purpose)?;
        // Where writes wait for free space, the mount does the waiting.
        config.on_no_space = OnNoSpace::Fail;
        config.patience = PATIENCE_MAX;
        let outcome = Client::spawn(config);
        if is_abandoned() && !Predecessor::exists() {
            outcome.map(Client::shutdown).ok();
            bail!("the mount command was interrupted; not mounting");
        }
        match outcome {
            Err(error @ ConnectError::Unreachable { refused: None, .. }) if begun.elapsed() < limit => {
                if std::mem::take(&mut is_first) {
                    report_waiting(&error, limit);
                }
                std::thread::sleep(RETRY_PAUSE);
            }
            outcome => return Ok(outcome?),
        }
    }
}

fn report_waiting(error: &ConnectError, limit: Duration) {
    let how_long =
        if limit.as_secs() == u64::MAX { String::new() } else { format!(" for up to {} s", limit.as_secs()) };
    let text = format!("waiting for the metadata servers{how_long}: {error}");
    eprintln!("{text}");
    if reports_to_parent() {
        tell!("{}", Progress::Waiting(text).line());
    }
}

/// True in the background process when the command that started it has exited, as after Ctrl-C.
fn is_abandoned() -> bool {
    std::env::var(BACKGROUND).is_ok_and(|parent| parent != std::os::unix::process::parent_id().to_string())
}

fn start_runner(context: &Context, client: Client) -> Arc<dyn Runner> {
    let runner = ClientRunner(client);
    match context.own_ip() {
        Ok(ip) => Arc::new(SharingRunner { runner, ip }),
        Err(error) => {
            eprintln!("note: this mount cannot share open files with others: {error:#}");
            Arc::new(runner)
        }
    }
}

fn serve_until_unmounted(context: &Context, options: &MountOptions, predecessor: Option<Predecessor>) -> Result<()> {
    cairn_target::ForwardPorts::of_process()?;
    let client = connect(context, options)?;
    if let Some(guard) = cairn_csi::mount_guard() {
        client.run(|client| client.guard_sessions(guard));
    }
    let runner = start_runner(context, client);
    let is_new = predecessor.is_none();
    let requests = cairn_handover::listen(cairn_fuse::mount::hand_over::FORMAT, &options.cluster);
    // Whoever sees the mount may stop it at once.
    let signals = unmount_on_signal()?;
    let mounted = match predecessor {
        Some(predecessor) => hand_over::take_over(predecessor, runner, options)?,
        None => cairn_fuse::mount_with(runner, options)?,
    };
    signals.send((mounted.mountpoint().to_owned(), mounted.ender())).ok().context("catch signals")?;
    hand_over::offer(mounted.pauser(), requests)?;
    if is_new {
        tell!("{}", if reports_to_parent() { Progress::Mounted.line() } else { READY.to_owned() });
    }
    Ok(mounted.wait()?)
}

/// SIGTERM and SIGINT unmount; [`cairn_fuse::Mounted::wait`] then cleans up. A mount that is in use is detached: it
/// disappears for everybody else and ends with its last user, or when the cluster does not answer.
///
/// The caller sends the mount when it exists. An earlier signal waits for that.
fn unmount_on_signal() -> Result<Sender<(PathBuf, Ender)>> {
    /// Mounting may wait for the cluster, and must stay interruptible.
    const MOUNT_WAIT_MAX: Duration = Duration::from_secs(5);
    let (sender, mounted) = std::sync::mpsc::channel::<(PathBuf, Ender)>();
    let (ready, is_ready) = std::sync::mpsc::channel();
    let wait = move || -> Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            use tokio::signal::unix::{SignalKind, signal};
            let mut terminate = signal(SignalKind::terminate())?;
            let mut interrupt = signal(SignalKind::interrupt())?;
            let _ = ready.send(());
            tokio::select! {
                biased;
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            let (mountpoint, ender) = match mounted.recv_timeout(MOUNT_WAIT_MAX) {
                Ok(mount) => mount,
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
                Err(RecvTimeoutError::Timeout) => {
                    eprintln!("cairn: interrupted while mounting");
                    std::process::exit(1);
                }
            };
            // Not here: the kernel may write out what it has gathered first, and that may take for ever.
            let start_unmount = || {
                let mountpoint = mountpoint.clone();
                std::thread::Builder::new().name("unmount".to_owned()).spawn(move || take_away(&mountpoint))
            };
            start_unmount()?;
            loop {
                tokio::select! {
                    biased;
                    _ = terminate.recv() => {}
                    _ = interrupt.recv() => {}
                    () = tokio::time::sleep(LOOK_AGAIN) => {
                        if ender.is_stuck() {
                            end_at_once(&ender);
                        }
                        continue;
                    }
                }
                start_unmount()?;
            }
        })
    };
    std::thread::Builder::new().name("signals".to_owned()).spawn(wait).context("start a thread for signals")?;
    is_ready.recv().context("catch signals")?;
    Ok(sender)
}

fn take_away(mountpoint: &Path) {
    if cairn_fuse::mount::unmount(mountpoint, false).is_err() {
        eprintln!("{} is in use; detaching it, and exiting when it is no longer used", mountpoint.display());
        let _ = cairn_fuse::mount::unmount(mountpoint, true);
    } else if let Some(text) = cairn_fuse::mount::await_copies(mountpoint) {
        eprintln!("{text}");
    }
}

/// The process ends under its mount; whoever uses that is cut off, which is a failure.
fn end_at_once(ender: &Ender) -> ! {
    let code = match ender.end() {
        Ok(()) => exit::FAILED,
        Err(error) => {
            eprintln!("cairn: {error}");
            exit::code_of(&anyhow::Error::from(error))
        }
    };
    std::process::exit(code)
}

/// Where a mount in the background says what it has to say: the file that `log=` names, else
/// `/var/log/cairn/mount-mnt-stor1.log`, for ordinary users in `~/.local/state/cairn`.
fn log_for(options: &MountOptions) -> std::io::Result<File> {
    if let Some(path) = &options.log_file {
        return File::options().create(true).append(true).open(path);
    }
    let home = || PathBuf::from(std::env::var_os("HOME").unwrap_or_default()).join(".local/state/cairn");
    let open = |dir: &Path| {
        std::fs::create_dir_all(dir)?;
        let place = std::path::absolute(&options.mountpoint)?.display().to_string().trim_matches('/').replace('/', "-");
        File::options().create(true).append(true).open(dir.join(format!("mount-{place}.log")))
    };
    open(Path::new("/var/log/cairn")).or_else(|_| open(&home()))
}

/// Starts this command again with `--foreground` and waits until its mount works.
fn go_to_background(options: &MountOptions, words: impl Iterator<Item = std::ffi::OsString>) -> Result<()> {
    use std::os::unix::process::CommandExt;
    let mut command = Command::new(std::env::current_exe()?);
    // Under the same name: the mount helper takes its own kind of arguments.
    command.arg0(std::env::args_os().next().unwrap_or_default());
    command.args(words).arg(FOREGROUND);
    // Whoever started this one may wait until nobody has its standard error any more.
    command.stdin(Stdio::null()).stdout(Stdio::piped()).process_group(0);
    command.stderr(log_for(options).map_or_else(|_| Stdio::null(), Stdio::from));
    command.env(BACKGROUND, std::process::id().to_string());
    let mut child = command.spawn().context("start the mount in the background")?;
    let stdout = child.stdout.take().context("the child has a pipe")?;
    let mut reason = "the mount process exited without a message".to_owned();
    for line in BufReader::new(stdout).lines() {
        match Progress::read(line?) {
            Progress::Mounted => return Ok(()),
            Progress::Waiting(text) => eprintln!("{text}"),
            Progress::Failed(text) => {
                reason = text;
                break;
            }
        }
    }
    let code = child.wait()?.code().unwrap_or(exit::FAILED);
    Err(exit::Ended { reason, code }.into())
}

#[cfg(test)]
mod tests {
    use super::{Progress, escape, with_mount_options};

    #[test]
    fn a_failure_reaches_the_parent_as_one_whatever_it_says() {
        let passed = |progress: Progress| Progress::read(escape(&progress.line()).into_owned());
        assert_eq!(passed(Progress::Mounted), Progress::Mounted);
        for text in ["mounted", "waiting for the metadata servers", "a\n\x7f\u{202e}\"b"] {
            assert_eq!(passed(Progress::Failed(text.to_owned())), Progress::Failed(escape(text).into_owned()));
        }
    }

    fn words(line: &str) -> String {
        let words = with_mount_options(line.split(' ').map(std::ffi::OsString::from));
        words.iter().map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_list_of_mount_options_is_told_from_an_output_format() {
        assert_eq!(words("cairn -c a mount /m -o ro,log=/l"), "cairn -c a mount /m --options ro,log=/l");
        assert_eq!(words("cairn mount -oro /m"), "cairn mount --options=ro /m");
        assert_eq!(words("cairn -o json mount /m"), "cairn -o json mount /m");
        assert_eq!(words("cairn -o json -c mount stat -o text"), "cairn -o json -c mount stat -o text");
        assert_eq!(words("cairn --cluster=a mount /m -o=ro"), "cairn --cluster=a mount /m --options=ro");
        assert_eq!(words("cairn"), "cairn");
    }
}
