//! Aborts the connection of a mount whose process is ending.
//!
//! An invalidation waits in the kernel, unkillably, for the reads in flight. Those fail only when the connection ends,
//! and that needs the end of all threads. So another process must end it. It has nothing else to do, and is a shell.

use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{ChildStdin, Command, Stdio};
use std::sync::{Mutex, Once, mpsc};
use std::thread::JoinHandle;

/// Signals for the whole process group are the mount's to handle.
const SCRIPT: &str = "trap 'echo 1; exit' USR1; trap '' HUP INT TERM; read line || echo 1";
/// A connection is named after its device, as the kernel encodes that within.
const MINOR_BITS: u32 = 20;

/// The connection is aborted when this is dropped, or when the process ends.
pub(crate) struct AbortGuard {
    input: Option<ChildStdin>,
    /// The thread that waits for the shell.
    parent: Mutex<Option<JoinHandle<()>>>,
    /// The last process of a mount namespace unmounts it, and for `fuseblk` waits for the server. With this open, a
    /// server that is killed with its container closes its connection first, and so does not wait for itself.
    _mount_namespace: File,
}

impl AbortGuard {
    /// Guards the mount with this `major:minor`.
    pub fn start(device: &str) -> io::Result<Self> {
        let numbers = device.split_once(':').and_then(|(major, minor)| major.parse().ok().zip(minor.parse().ok()));
        let (major, minor): (u32, u32) = numbers.ok_or(io::ErrorKind::NotFound)?;
        let connection = major << MINOR_BITS | minor;
        let open = |root: &str| File::options().write(true).open(format!("{root}/{connection}/abort"));
        let abort = open("/sys/fs/fuse/connections").or_else(|_| {
            let root = mount_fusectl()?;
            open(&format!("/proc/self/fd/{}", root.as_raw_fd()))
        })?;
        let mount_namespace = File::open("/proc/self/ns/mnt")?;
        let mut command = Command::new("/bin/sh");
        command.arg0("cairn-mount-guard").args(["-c", SCRIPT]).env_clear().current_dir("/").process_group(0);
        command.stdin(Stdio::piped()).stdout(abort).stderr(Stdio::null());
        // SAFETY: the closure makes one system call, which is safe between fork and exec.
        #[expect(unsafe_code, reason = "the standard library does not set the signal for a parent's death")]
        unsafe {
            command.pre_exec(|| Ok(_ = libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGUSR1)));
        }
        // That signal comes when the thread ends that has started the child. The pipe would stay open.
        let (tell, told) = mpsc::channel();
        let parent =
            std::thread::Builder::new().name("cairn-fuse-guard".to_owned()).spawn(move || match command.spawn() {
                Ok(mut child) => drop((tell.send(Ok(child.stdin.take())), child.wait())),
                Err(error) => drop(tell.send(Err(error))),
            })?;
        let input = told.recv().map_err(io::Error::other)??;
        forbid_core_dump_at_panic();
        Ok(Self { input, parent: Mutex::new(Some(parent)), _mount_namespace: mount_namespace })
    }

    /// Lets the connection outlive this process. Returns when the shell has ended.
    pub fn disarm(&self) {
        if let Some(mut input) = self.input.as_ref() {
            // It fails only if the shell has ended already.
            let _ = input.write_all(b"\n");
        }
        if let Some(parent) = self.parent.lock().expect("a panic stops the process").take() {
            parent.join().expect("a panic stops the process");
        }
    }
}

/// A core dump first waits for all threads, so also for an invalidation, and no thread ends meanwhile to signal the
/// guard.
#[expect(unsafe_code, reason = "prctl(2)")]
fn forbid_core_dump_at_panic() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let next = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            // SAFETY: a plain system call.
            unsafe { libc::prctl(libc::PR_SET_DUMPABLE, 0) };
            next(panic);
        }));
    });
}

/// Mounts the control file system of FUSE without a mount point, where the host has not mounted it.
fn mount_fusectl() -> io::Result<OwnedFd> {
    let context = fsopen("fusectl", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&context)?;
    Ok(fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?)
}
