//! Mounting, unmounting, and who keeps a mount busy.

mod block;
pub mod hand_over;

use crate::abort_guard::AbortGuard;
use crate::kernel::connection::Connection;
use crate::kernel::dispatch::Kernel;
use crate::lock_holders::LostLocks;
use crate::mount_table::MountEntry;
use crate::options::MountOptions;
use cairn_client::CloseError;
use cairn_types::InodeId;
use cairn_vfs::backend::Runner;
use cairn_vfs::core::{Core, Notice, Settings, install, remove, with_core};
use cairn_vfs::log::Log;
use cairn_vfs::ops::subdirectory::{self, SubdirectoryError};
use cairn_wire::mds::{MdsError, MdsRequest};
use fuser::{BackgroundSession, Config, INodeNo, MountOption, Notifier, Session, SessionACL};
use std::ffi::CString;
use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak, mpsc};
use std::time::Duration;

/// Kibibytes the kernel reads ahead of a sequential reader.
const READ_AHEAD_KIB: u32 = 4096;
/// Unmounting gives up on the files that are left when none was closed for so long.
const CLOSE_PATIENCE: Duration = Duration::from_secs(3);
/// And at the latest after so many times that.
const CLOSE_ROUNDS_MAX: u32 = 4;
/// The same while deferred changes wait for chunk servers.
const COMMIT_ROUNDS_MAX: u32 = 24;
/// Metadata servers that answer nothing for so long keep no mount that was told to end.
const STUCK_AFTER: Duration = Duration::from_secs(4);
/// Neither does a request of a user that waits for so long. A chunk server that falls silent, and another client that
/// gives its lease back, take less.
const USER_STUCK_AFTER: Duration = Duration::from_secs(20);
/// A session that ends later than this after its unmounting is kept by somebody.
const TELL_AFTER: Duration = Duration::from_secs(3);
/// How often it looks whether the holders of lost locks are gone.
const HOLDERS_PERIOD: Duration = Duration::from_millis(200);

/// Why a file system was not mounted or unmounted.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    /// The log file could not be opened.
    #[error("open log file {path}")]
    Log {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("mount {mountpoint}")]
    Mount {
        mountpoint: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The directory that was to be the root cannot be.
    #[error("mount a subdirectory")]
    Subdirectory(#[source] SubdirectoryError),
    #[error("{mountpoint} is in use{}", holders_text(.holders))]
    Busy {
        mountpoint: PathBuf,
        /// Processes that have files open or stand inside: id and name.
        holders: Vec<(u32, String)>,
    },
    /// The kernel refused to unmount.
    #[error("unmount {mountpoint}")]
    Unmount {
        mountpoint: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// Why the end of a mount is a failure.
#[derive(Debug, thiserror::Error)]
pub enum EndError {
    /// The metadata servers were not told all sizes.
    #[error(
        "the size and times of {files} files could not be sent to the metadata servers; the data last appended to them \
         is not visible"
    )]
    Untold { files: usize },
    /// Changes that `async-metadata` had deferred were not committed.
    #[error("changes to names and small files that had returned could not be committed, and are lost")]
    Uncommitted,
    /// Acknowledged writes were not flushed in time, or the mount was revoked.
    #[error(transparent)]
    Client(#[from] CloseError),
}

fn holders_text(holders: &[(u32, String)]) -> String {
    if holders.is_empty() {
        return String::new();
    }
    let list: Vec<String> = holders.iter().map(|(pid, name)| format!("{name} ({pid})")).collect();
    format!(" by {}", list.join(", "))
}

/// A mounted file system. Dropping it unmounts.
pub struct Mounted {
    id: u64,
    runner: Arc<dyn Runner>,
    session: Option<BackgroundSession>,
    connection: Weak<Connection>,
    guard: Option<Arc<AbortGuard>>,
    mountpoint: PathBuf,
    log: Log,
}

/// Mounts a file system whose client is reached through `runner`. [`crate::mount`] is this over the real client.
///
/// # Errors
/// [`MountError::Log`], [`MountError::Subdirectory`], [`MountError::Mount`].
pub fn mount_with(runner: Arc<dyn Runner>, options: &MountOptions) -> Result<Mounted, MountError> {
    let mount_error = |source| MountError::Mount { mountpoint: options.mountpoint.clone(), source };
    if let Some(option) = options.selinux.first().filter(|_| !Path::new("/sys/fs/selinux/enforce").exists()) {
        let reason = format!("the option {option} needs SELinux, which is not enabled on this host");
        return Err(mount_error(io::Error::new(io::ErrorKind::Unsupported, reason)));
    }
    let Started { id, log, notices } =
        start_core(&*runner, options, u64::from_le_bytes(cairn_env_real::random_bytes()))?;
    let root = enter_subdirectory(&*runner, id, &options.subdir).map_err(|error| {
        runner.run(Box::new(move || remove(id)));
        // Nothing was written, and the session is not to be left to expire.
        let _ = runner.shutdown();
        MountError::Subdirectory(error)
    })?;
    let mountpoint = fs::canonicalize(&options.mountpoint).unwrap_or_else(|_| options.mountpoint.clone());
    if let Some(lost) = LostLocks::find(&mountpoint) {
        await_holders(id, Arc::clone(&runner), &log, lost);
    }
    let kernel = Kernel::new(id, Arc::clone(&runner), log.clone(), options, &mountpoint);
    let connection = kernel.connection();
    let started = start_session(kernel, &mountpoint, options, &log).and_then(|session| {
        connection.device.attach(session.as_fd())?;
        start_notifier(id, root, Arc::clone(&runner), session.notifier(), notices)?;
        session.spawn()
    });
    let session = match started {
        Ok(session) => session,
        Err(source) => {
            runner.run(Box::new(move || remove(id)));
            return Err(mount_error(source));
        }
    };
    if let Err(error) = entry_of(&mountpoint).and_then(|entry| raise_read_ahead(&entry)) {
        log.line(format_args!("read-ahead stays at the kernel's default: {error}"));
    }
    let guard = start_guard(&mountpoint, &log);
    Ok(Mounted { id, runner, session: Some(session), connection: Arc::downgrade(&connection), guard, mountpoint, log })
}

fn start_session(kernel: Kernel, mountpoint: &Path, options: &MountOptions, log: &Log) -> io::Result<Session<Kernel>> {
    let config = session_config(options);
    if is_root() && linux_release() >= block::LINUX_MIN {
        match block::mount(mountpoint, options) {
            Ok(connection) => return Session::from_fd(kernel, connection, config.acl, config),
            Err(error) => log.line(format_args!("syncfs(2) may not reach this mount, which is no fuseblk: {error}")),
        }
    }
    Session::new(kernel, &options.mountpoint, &config)
}

/// Keeps mount `id` from changing anything while programs believe in locks of the mount before it.
fn await_holders(id: u64, runner: Arc<dyn Runner>, log: &Log, lost: LostLocks) {
    let bar = move |is_barred| move |core: &Rc<Core>| core.set_has_earlier_lost_lock(is_barred);
    let holders = holders_text(&lost.holders());
    log.line(format_args!(
        "the last mount here has died with locks; this one refuses all changes until their files are closed{holders}"
    ));
    ask(&*runner, id, bar(true));
    let thread_log = log.clone();
    let watch = move || {
        while !lost.holders().is_empty() {
            #[expect(clippy::disallowed_methods, reason = "it waits for other processes, on a thread of its own")]
            std::thread::sleep(HOLDERS_PERIOD);
        }
        ask(&*runner, id, bar(false));
        thread_log.line(format_args!("all locks of the last mount are released; this mount accepts changes again"));
    };
    if let Err(error) = std::thread::Builder::new().name("cairn-locks".to_owned()).spawn(watch) {
        log.line(format_args!("cannot watch these files, so mount again once they are closed: {error}"));
    }
}

/// A core on the client's thread that has no kernel yet.
struct Started {
    id: u64,
    log: Log,
    notices: mpsc::Receiver<Notice>,
}

fn start_core(runner: &dyn Runner, options: &MountOptions, mount_id: u64) -> Result<Started, MountError> {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    let id = NEXT.fetch_add(1, Ordering::Relaxed);
    let log = Log::open(options.log_file.as_deref())
        .map_err(|source| MountError::Log { path: options.log_file.clone().unwrap_or_default(), source })?;
    let (notices, notices_received) = mpsc::channel();
    let core_log = log.clone();
    let settings = Settings { counts_blocks: true, ..options.settings(writes_before_it_forgets()) };
    let async_metadata = options.async_metadata;
    let fail_on_no_space = options.fail_on_no_space;
    let small = cairn_vfs::small::Options { async_metadata, fail_on_no_space, is_stateless: false, log: log.clone() };
    runner.start(Box::new(move |backend| {
        let backend = Rc::clone(&backend).with_small_files(small).unwrap_or(backend);
        // A change may rest on a lock, which ends with the session.
        backend.bind_changes_to_session();
        install(id, Core::with_id(mount_id, backend, core_log, settings, notices));
    }));
    Ok(Started { id, log, notices: notices_received })
}

/// Asking the file system itself for its device would wait for the cluster.
fn entry_of(mountpoint: &Path) -> io::Result<MountEntry> {
    Ok(MountEntry::named(mountpoint).ok_or(io::ErrorKind::NotFound)?)
}

fn start_guard(mountpoint: &Path, log: &Log) -> Option<Arc<AbortGuard>> {
    let guard = entry_of(mountpoint).and_then(|entry| AbortGuard::start(&entry.device)).inspect_err(|error| {
        log.line(format_args!("if this mount is killed during an outage, it may need `umount -f`: {error}"));
    });
    guard.ok().map(Arc::new)
}

/// Makes the directory at `path` the root of mount `id`, and returns it.
fn enter_subdirectory(runner: &dyn Runner, id: u64, path: &str) -> Result<InodeId, SubdirectoryError> {
    if path == "/" {
        return Ok(InodeId::ROOT);
    }
    let (tell, told) = mpsc::channel();
    let wanted = path.to_owned();
    let enter = move |core: &Rc<Core>| subdirectory::enter(core, wanted, move |root| drop(tell.send(root)));
    runner.run(Box::new(move || with_core(id, enter)));
    told.recv().unwrap_or_else(|_| Err(SubdirectoryError::Lookup(path.to_owned(), cairn_vfs::Errno::EIO)))
}

/// True when this kernel forgets a page only once its write was answered: since Linux 6.16. Before, that
/// may come later.
pub fn writes_before_it_forgets() -> bool {
    linux_release() >= (6, 16)
}

fn linux_release() -> (u32, u32) {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let mut numbers = release.split('.').map_while(|part| part.parse::<u32>().ok());
    numbers.next().zip(numbers.next()).unwrap_or_default()
}

fn session_config(options: &MountOptions) -> Config {
    let flag = |on: bool, yes: MountOption, no: MountOption| if on { yes } else { no };
    let mut config = Config::default();
    config.mount_options = vec![
        MountOption::FSName(options.fsname.clone()),
        // Given to the kernel itself, so that the type reads `fuse.cairn` without a helper in between.
        MountOption::CUSTOM("subtype=cairn".to_owned()),
        MountOption::DefaultPermissions,
        flag(options.read_only, MountOption::RO, MountOption::RW),
        flag(options.dev, MountOption::Dev, MountOption::NoDev),
        flag(options.suid, MountOption::Suid, MountOption::NoSuid),
        flag(options.exec, MountOption::Exec, MountOption::NoExec),
        flag(options.sync, MountOption::Sync, MountOption::Async),
        MountOption::NoAtime,
    ];
    config.mount_options.extend(options.selinux.iter().cloned().map(MountOption::CUSTOM));
    config.acl = if options.allow_other { SessionACL::All } else { SessionACL::Owner };
    config.n_threads = Some(options.threads.max(1));
    // A reply must go to the descriptor of its request, and `snapshot_entries` knows only one.
    config.clone_fd = false;
    config
}

/// Sends invalidations to the kernel. A notice may wait until reads under way are answered, and those answers come from
/// the client's thread, so that thread must not wait here.
fn start_notifier(
    id: u64,
    root: InodeId,
    runner: Arc<dyn Runner>,
    notifier: Notifier,
    notices: mpsc::Receiver<Notice>,
) -> io::Result<()> {
    crate::kernel::invalidations::serve(notices, move |Notice { inode, content, store, token }| {
        let node = if inode == root { INodeNo::ROOT } else { INodeNo(inode.0) };
        let is_store_failed = if let Some((offset, byte)) = store {
            notifier.store(node, offset, &[byte]).is_err()
        } else {
            // An offset below zero: attributes only. Length zero: to the end.
            // An error means that the kernel does not know the inode, or the mount is gone: nothing is cached then.
            let (offset, len) = content.map_or((-1, 0), |(offset, len)| (offset as i64, len as i64));
            let _ = notifier.inval_inode(node, offset, len);
            false
        };
        let report = move |core: &Rc<Core>| {
            if is_store_failed {
                core.kernel_inodes.invalidate(inode);
            }
            core.noticed(token);
        };
        runner.run(Box::new(move || with_core(id, report)));
    })
}

/// The kernel limits read-ahead of a FUSE mount to 128 KiB unless its backing device says otherwise.
fn raise_read_ahead(entry: &MountEntry) -> io::Result<()> {
    let suffix = if entry.fs_type.starts_with("fuseblk") { "-fuseblk" } else { "" };
    fs::write(format!("/sys/class/bdi/{}{suffix}/read_ahead_kb", entry.device), READ_AHEAD_KIB.to_string())
}

/// True for root, who may mount without a helper and lets others in by default.
pub(crate) fn is_root() -> bool {
    // SAFETY: geteuid has no preconditions and cannot fail.
    #[expect(unsafe_code, reason = "the standard library does not tell the user id")]
    let user = unsafe { libc::geteuid() };
    user == 0
}

/// Takes a mount away; with `detach` although it is in use: it disappears for everybody else.
///
/// # Errors
/// That of umount(2).
pub fn unmount(mountpoint: &Path, detach: bool) -> io::Result<()> {
    let path = CString::new(mountpoint.as_os_str().as_bytes())?;
    let flags = libc::UMOUNT_NOFOLLOW | if detach { libc::MNT_DETACH } else { 0 };
    // SAFETY: `path` is a NUL-terminated string that lives across the call.
    #[expect(unsafe_code, reason = "the standard library does not unmount")]
    let result = unsafe { libc::umount2(path.as_ptr(), flags) };
    if result == 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    if error.kind() != io::ErrorKind::PermissionDenied {
        return Err(error);
    }
    // An ordinary user may only do it through the helper that mounted it.
    let mut helper = std::process::Command::new("fusermount3");
    helper.arg("-u").args(detach.then_some("-z")).arg("--").arg(mountpoint).stderr(std::process::Stdio::null());
    if helper.status().is_ok_and(|status| status.success()) { Ok(()) } else { Err(error) }
}

/// Processes of which `matches` holds: id and name. Those of other users are seen by root only.
pub(crate) fn processes(matches: impl Fn(&Path) -> bool) -> Vec<(u32, String)> {
    let Ok(all) = fs::read_dir("/proc") else { return Vec::new() };
    let pids = all.flatten().filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let name = |pid: u32| {
        let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
        (pid, name.trim().to_owned())
    };
    pids.filter(|pid| matches(&PathBuf::from(format!("/proc/{pid}")))).map(name).collect()
}

/// Processes that keep `mountpoint` busy.
fn holders(mountpoint: &Path) -> Vec<(u32, String)> {
    let inside = |link: PathBuf| fs::read_link(link).is_ok_and(|target| target.starts_with(mountpoint));
    processes(|process| {
        ["cwd", "root", "exe"].iter().any(|link| inside(process.join(link)))
            || fs::read_dir(process.join("fd")).is_ok_and(|files| files.flatten().any(|file| inside(file.path())))
    })
}

/// Processes in whose mount namespace something of ours is mounted at `mountpoint`.
fn seen_by(mountpoint: &Path) -> Vec<(u32, String)> {
    let ours = |entry: &MountEntry| entry.is_cairn() && entry.mountpoint == mountpoint;
    processes(|process| MountEntry::all(process).iter().any(ours))
}

fn copies_text(mountpoint: &Path) -> String {
    let path = mountpoint.display();
    let holders = holders_text(&seen_by(mountpoint));
    format!("{path} is unmounted here, but still used in another mount namespace{holders}; waiting")
}

/// Waits a while after [`unmount`]. Then says who keeps the mount alive in another mount namespace, if anybody does.
pub fn await_copies(mountpoint: &Path) -> Option<String> {
    #[expect(clippy::disallowed_methods, reason = "it waits for the kernel, on a thread of its own")]
    std::thread::sleep(TELL_AFTER);
    (!seen_by(mountpoint).is_empty()).then(|| copies_text(mountpoint))
}

impl Mounted {
    /// Where it is mounted.
    pub fn mountpoint(&self) -> &Path {
        &self.mountpoint
    }

    /// Unmounts: flushes, gives every lease back, ends the client. Refused, with the list of holders, while in use.
    ///
    /// # Errors
    /// [`MountError::Busy`], [`MountError::Unmount`]; the mount then goes on as before.
    pub fn unmount(&mut self) -> Result<(), MountError> {
        if self.session.is_none() {
            return Ok(());
        }
        match unmount(&self.mountpoint, false) {
            Ok(()) => {}
            // Somebody else unmounted it already.
            Err(error) if matches!(error.raw_os_error(), Some(libc::EINVAL | libc::ENOENT)) => {}
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {
                let holders = holders(&self.mountpoint);
                return Err(MountError::Busy { mountpoint: self.mountpoint.clone(), holders });
            }
            Err(error) if error.raw_os_error() == Some(libc::EPERM) => {
                // Not root: the session unmounts through the setuid helper it was mounted with.
                return self.unmount_by_helper();
            }
            Err(source) => return Err(MountError::Unmount { mountpoint: self.mountpoint.clone(), source }),
        }
        let ended = self.tell_of_copies();
        let outcome = self.finish();
        drop(ended);
        self.tell_of_end(&outcome);
        Ok(())
    }

    /// Copies of the mount in other mount namespaces (containers, services with a private view) keep the session alive
    /// after it has gone here. The log says so when that takes a while; dropping the sender says that it has ended.
    fn tell_of_copies(&self) -> mpsc::Sender<()> {
        let (ended, end) = mpsc::channel();
        let log = self.log.clone();
        let mountpoint = self.mountpoint.clone();
        let tell = move || {
            if end.recv_timeout(TELL_AFTER) == Err(mpsc::RecvTimeoutError::Timeout) {
                log.line(format_args!("{}", copies_text(&mountpoint)));
            }
        };
        if let Err(error) = std::thread::Builder::new().name("cairn-fuse-end".to_owned()).spawn(tell) {
            self.log.line(format_args!("cannot watch for uses of the mount in other namespaces: {error}"));
        }
        ended
    }

    fn unmount_by_helper(&mut self) -> Result<(), MountError> {
        let Some(session) = self.session.take() else { return Ok(()) };
        let mountpoint = self.mountpoint.clone();
        session.umount_and_join().map_err(|source| MountError::Unmount { mountpoint, source })?;
        self.tell_of_end(&self.close());
        Ok(())
    }

    /// It is unmounted whatever was left behind.
    fn tell_of_end(&self, outcome: &Result<(), EndError>) {
        if let Err(error) = outcome {
            self.log.line(format_args!("{error}"));
        }
    }

    /// Waits until somebody unmounts it from outside, then cleans up as [`Mounted::unmount`] does.
    ///
    /// # Errors
    /// [`EndError`] when something acknowledged was left behind; the mount is gone all the same.
    pub fn wait(mut self) -> Result<(), EndError> {
        let outcome = self.finish();
        if let (Err(error), true) = (&outcome, self.log.has_file()) {
            self.log.line(format_args!("{error}")); // In the background nobody else hears it.
        }
        outcome
    }

    /// Sees to it that the mount ends when its cluster does not answer.
    pub fn ender(&self) -> Ender {
        Ender { id: self.id, runner: Arc::clone(&self.runner), log: self.log.clone() }
    }

    /// Joins the session threads, which end when the kernel has let go, and closes everything behind them.
    fn finish(&mut self) -> Result<(), EndError> {
        let Some(session) = self.session.take() else { return Ok(()) };
        if let Err(error) = session.join() {
            self.log.line(format_args!("the session of {} ended with: {error}", self.mountpoint.display()));
        }
        self.close()
    }

    fn close(&self) -> Result<(), EndError> {
        let id = self.id;
        let (closed, all_closed) = mpsc::channel();
        let closing = move || {
            with_core(id, |core| {
                core.close_all(Box::new(move |outcome| _ = closed.send(outcome.is_ok())));
            });
        };
        self.runner.run(Box::new(closing));
        let outcome = self.wait_until_closed(&all_closed);
        self.runner.run(Box::new(move || remove(id)));
        self.runner.shutdown()?;
        outcome
    }

    /// Waits for the last file to be closed, as long as some are, and for deferred changes while the metadata servers
    /// answer: those end within a minute.
    fn wait_until_closed(&self, all_closed: &mpsc::Receiver<bool>) -> Result<(), EndError> {
        let rest = || ask(&*self.runner, self.id, |core| (core.files.all().len(), core.dirty.count()));
        let is_committing = |core: &Rc<Core>| core.backend.uncommitted() > 0 && core.backend.is_served();
        let mut before = rest();
        for round in 1..=COMMIT_ROUNDS_MAX {
            match all_closed.recv_timeout(CLOSE_PATIENCE) {
                Ok(false) => return Err(EndError::Uncommitted),
                Ok(true) | Err(mpsc::RecvTimeoutError::Disconnected) => return Ok(()),
                Err(mpsc::RecvTimeoutError::Timeout) => {}
            }
            let now = rest();
            if (now >= before || round >= CLOSE_ROUNDS_MAX) && ask(&*self.runner, self.id, is_committing) != Some(true)
            {
                break;
            }
            before = now;
        }
        let (files, _) = before.unwrap_or_default();
        self.log.line(format_args!("{files} files could not be closed in time; their leases expire with the session"));
        ask(&*self.runner, self.id, left_behind).unwrap_or(Ok(()))
    }
}

/// What is lost if the mount ends now.
fn left_behind(core: &Rc<Core>) -> Result<(), EndError> {
    match core.dirty.count() {
        0 if core.backend.uncommitted() > 0 => Err(EndError::Uncommitted),
        0 => Ok(()),
        files => Err(EndError::Untold { files }),
    }
}

/// Asks a mount something on the client's thread; none when it is gone.
fn ask<T: Send + 'static>(
    runner: &dyn Runner,
    id: u64,
    question: impl FnOnce(&Rc<Core>) -> T + Send + 'static,
) -> Option<T> {
    let (tell, told) = mpsc::channel();
    runner.run(Box::new(move || {
        with_core(id, |core| {
            let _ = tell.send(question(core));
        });
    }));
    told.recv().ok()
}

/// For whoever was told to end a mount that is still in use. Its users keep it while the cluster serves them; when it
/// does not, nobody could end anything properly, and waiting for them would last as long as the cluster is away.
pub struct Ender {
    id: u64,
    runner: Arc<dyn Runner>,
    log: Log,
}

impl Ender {
    /// True when the cluster leaves a request of a user without answer, or one of our own, which takes a few seconds to
    /// find out; and when an operator revoked this mount.
    pub fn is_stuck(&self) -> bool {
        let (tell, told) = mpsc::channel();
        let question = move |core: &Rc<Core>| {
            core.call(MdsRequest::Topology, move |answer| {
                let _ = tell.send(matches!(answer, Err(MdsError::SessionRevoked(_))));
            });
            core.longest_wait()
        };
        let Some(waited) = ask(&*self.runner, self.id, question) else { return false };
        waited >= USER_STUCK_AFTER.as_secs()
            || matches!(told.recv_timeout(STUCK_AFTER), Ok(true) | Err(mpsc::RecvTimeoutError::Timeout))
    }

    /// Flushes and gives back what the cluster still takes, under the feet of the users: when this process has ended,
    /// the kernel answers their requests with an error.
    ///
    /// # Errors
    /// [`EndError`] when something acknowledged is left behind.
    pub fn end(&self) -> Result<(), EndError> {
        self.log.line(format_args!("the cluster does not respond to this mount; exiting, requests in flight fail"));
        let outcome = ask(&*self.runner, self.id, left_behind).unwrap_or(Ok(()));
        self.runner.shutdown()?;
        outcome
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        if let Err(error) = self.unmount() {
            self.log.line(format_args!("{error}; it stays mounted until it is no longer in use"));
            // The session lives on by itself; only this handle to it ends.
            if let Some(session) = self.session.take() {
                std::mem::forget((session, self.guard.take()));
            }
        }
        self.log.drain();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_mount_says_who_holds_it() {
        let error = MountError::Busy { mountpoint: "/m".into(), holders: vec![(7, "vim".into()), (9, "sh".into())] };
        assert_eq!(error.to_string(), "/m is in use by vim (7), sh (9)");
    }
}
