//! Hands a mount over to another process. Design: `docs/design/hand-over.md`.

use super::{MountError, Mounted, Started, session_config, start_core, start_guard, start_notifier};
use crate::abort_guard::AbortGuard;
use crate::kernel::connection::{Connection, ConnectionState};
use crate::kernel::dispatch::Kernel;
use crate::kernel::readers::Stopped;
use crate::options::MountOptions;
use cairn_handover::{Descriptors, Format};
use cairn_vfs::backend::Runner;
use cairn_vfs::core::{Core, with_core};
use cairn_vfs::hand_over::{self, FilesState, Obstacle};
use cairn_vfs::log::Log;
use fuser::Session;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::{Arc, Weak, mpsc};
use std::time::Duration;

pub const FORMAT: Format = Format { kind: "mount", version: 1 };

/// A request may wait for another that has stayed in the kernel. It ends while the mount serves between two attempts.
const ATTEMPTS_MAX: u32 = 5;
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// After this time requests are served, and only those for files without their lease still wait.
const REOPEN_MAX: Duration = Duration::from_millis(300);

/// What a successor receives. Format: `docs/formats/hand-over.md`.
#[derive(Debug, Serialize, Deserialize)]
pub struct MountState {
    /// The index of `/dev/fuse` among the descriptors.
    device: usize,
    mountpoint: PathBuf,
    connection: ConnectionState,
    files: FilesState,
}

/// Why a mount was not paused. It goes on serving.
#[derive(Debug, thiserror::Error)]
pub enum PauseError {
    #[error(transparent)]
    Obstacle(#[from] Obstacle),
    #[error("it is being unmounted")]
    Ending,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Pauses a mount from another thread. It keeps neither the connection nor its guard alive.
pub struct Pauser {
    id: u64,
    runner: Arc<dyn Runner>,
    connection: Weak<Connection>,
    guard: Weak<AbortGuard>,
    mountpoint: PathBuf,
    log: Log,
}

/// A mount that uses neither its connection nor its session. Dropping it lets the mount go on, so it must not be
/// dropped once a successor may use them.
pub struct Paused<'a> {
    pub state: MountState,
    pub descriptors: Descriptors,
    pauser: &'a Pauser,
    _client_thread: mpsc::Sender<()>,
    _readers: Stopped,
}

impl Mounted {
    pub fn pauser(&self) -> Pauser {
        Pauser {
            id: self.id,
            runner: Arc::clone(&self.runner),
            connection: Weak::clone(&self.connection),
            guard: self.guard.as_ref().map(Arc::downgrade).unwrap_or_default(),
            mountpoint: self.mountpoint.clone(),
            log: self.log.clone(),
        }
    }
}

impl Pauser {
    /// Answers the requests in flight, flushes, and stops.
    #[expect(clippy::disallowed_methods, reason = "it runs on a thread of its own")]
    pub fn pause(&self) -> Result<Paused<'_>, PauseError> {
        for _ in 1..ATTEMPTS_MAX {
            match self.try_pause() {
                Err(PauseError::Obstacle(obstacle)) if obstacle.is_transient() => {
                    self.log.line(format_args!("the hand-over is put off, because {obstacle}"));
                    std::thread::sleep(RETRY_PAUSE);
                }
                outcome => return outcome,
            }
        }
        self.try_pause()
    }

    fn try_pause(&self) -> Result<Paused<'_>, PauseError> {
        let connection = self.connection.upgrade().ok_or(PauseError::Ending)?;
        let mut descriptors = Descriptors::default();
        let device = descriptors.add(connection.device.file().as_fd())?;
        let (sender, prepared) = mpsc::channel();
        self.spawn(async move |core| _ = sender.send(hand_over::prepare(&core).await));
        prepared.recv().map_err(|_| PauseError::Ending)??;

        let unreached = Obstacle::Busy("requests to its mount point did not reach it in time");
        let readers = connection.readers.stop(self.mountpoint.clone())?.ok_or(unreached)?;
        let (sender, described) = mpsc::channel();
        let (client_thread, resumed) = mpsc::channel();
        self.spawn(async move |core| {
            let mut offer = |files| {
                let _ = sender.send(Ok(files));
                let _ = resumed.recv();
            };
            if let Err(obstacle) = hand_over::lend(&core, &mut offer).await {
                let _ = sender.send(Err(obstacle));
            }
        });
        let files = described.recv().map_err(|_| PauseError::Ending)??;
        let state =
            MountState { device, mountpoint: self.mountpoint.clone(), connection: connection.describe(), files };
        Ok(Paused { state, descriptors, pauser: self, _client_thread: client_thread, _readers: readers })
    }

    /// Starts a task on the client's thread, behind the requests that were dispatched before.
    fn spawn(&self, task: impl AsyncFnOnce(Rc<Core>) + Send + 'static) {
        let id = self.id;
        let start = move |core: &Rc<Core>| {
            let core = Rc::clone(core);
            cairn_env_real::runtime::spawn(async move { task(core).await });
        };
        self.runner.run(Box::new(move || with_core(id, start)));
    }
}

impl Paused<'_> {
    /// Ends this process without unmounting, answering a request or closing the session.
    pub fn exit(self) -> ! {
        if let Some(guard) = self.pauser.guard.upgrade() {
            guard.disarm();
        }
        self.pauser.log.drain();
        std::process::exit(0)
    }
}

/// A mount that is ready to take over, and has used neither the connection nor the session of its predecessor.
pub struct Inherited {
    id: u64,
    runner: Arc<dyn Runner>,
    log: Log,
    connection: Arc<Connection>,
    session: Session<Kernel>,
    state: MountState,
}

impl Inherited {
    /// Does all that can fail while the predecessor can still go on. The options must be those of the predecessor.
    pub fn new(
        runner: Arc<dyn Runner>,
        options: &MountOptions,
        state: MountState,
        descriptors: Descriptors,
    ) -> Result<Self, MountError> {
        let Started { id, log, notices } = start_core(&*runner, options, state.files.mount_id)?;
        let kernel = Kernel::new(id, Arc::clone(&runner), log.clone(), options, &state.mountpoint);
        let connection = kernel.connection();
        let resumed = descriptors.get(state.device).and_then(|device| {
            let session = state.connection.resume(kernel, &device, session_config(options))?;
            connection.device.attach(session.as_fd())?;
            start_notifier(id, state.files.root, Arc::clone(&runner), session.notifier(), notices)?;
            Ok(session)
        });
        let session = resumed.map_err(|source| MountError::Mount { mountpoint: state.mountpoint.clone(), source })?;
        Ok(Self { id, runner, log, connection, session, state })
    }

    /// Call it only when the predecessor has stopped for good.
    pub fn serve(self) -> Result<Mounted, MountError> {
        let Self { id, runner, log, connection, session, state: MountState { mountpoint, files, .. } } = self;
        let device = connection.device.clone();
        let (sender, reopened) = mpsc::channel::<()>();
        let resume = move |core: &Rc<Core>| {
            hand_over::resume(core, files, &|request| device.empty_reply(request), Box::new(move || drop(sender)));
        };
        runner.run(Box::new(move || with_core(id, resume)));
        let guard = start_guard(&mountpoint, &log);
        let _ = reopened.recv_timeout(REOPEN_MAX);
        let session = session.spawn().map_err(|source| MountError::Mount { mountpoint: mountpoint.clone(), source })?;
        let connection = Arc::downgrade(&connection);
        Ok(Mounted { id, runner, session: Some(session), connection, guard, mountpoint, log })
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_stored_state_of_version_1_is_read_and_written_unchanged() {
        let stored: serde_json::Value = serde_json::from_str(include_str!("state-1.json")).unwrap();
        let state: super::MountState = serde_json::from_value(stored.clone()).unwrap();
        assert_eq!(serde_json::to_value(&state).unwrap(), stored);
    }
}
