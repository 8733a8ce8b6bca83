//! How jobs reach the contents of files and objects.

use crate::{Error, Result};
use cairn_admin::Local;
use cairn_client::{ClientConfig, LocalClient};
use cairn_env::Buf;
use cairn_objects::{Node, Objects};
use cairn_types::InodeId;
use cairn_vfs::backend::Backend;
use cairn_vfs::client::ClientBackend;
use cairn_vfs::core::{Core, Settings};
use cairn_vfs::kernel::interrupts::Caller;
use cairn_vfs::log::Log;
use cairn_vfs::ops::file::WriteArgs;
use cairn_vfs::snapshots::{Place, number_of};
use cairn_vfs::{Errno, completion, small};
use cairn_wire::mds::SetAttr;
use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{Mutex, OnceCell, oneshot};

/// It outlasts the session of an agent that has died.
const LEASE_WAIT_SECONDS: u64 = 60;
const CLOSE_TIME_MAX: Duration = Duration::from_secs(10);
const CALLER: Caller = Caller::Thread(0);

/// What the jobs of one agent share.
pub(crate) struct Access {
    config: ClientConfig,
    objects: OnceCell<Objects>,
    /// Held while a restore reserves its space.
    pub admission: Mutex<()>,
}

impl Access {
    pub fn new(config: ClientConfig) -> Self {
        Self { config, objects: OnceCell::new(), admission: Mutex::new(()) }
    }

    /// The S3 store, which the agent joins as a guest when it first needs it.
    pub async fn objects(&self, local: &Local) -> Result<Objects> {
        let objects = self.objects.get_or_try_init(|| Node::guest(local, &self.config)).await?.clone();
        if objects.find_gateway().await.map_err(|error| of_store(error, "the S3 store"))? {
            Ok(objects)
        } else {
            Err(Error::Waiting("no S3 gateway is running".to_owned()))
        }
    }

    /// Opens a session for one attempt. That of the agent tells snapshots that it writes no files, and would keep the
    /// leases of a job that is cancelled.
    pub async fn files(&self) -> Result<FileSession> {
        let mut config = self.config.clone();
        config.purpose = "backup".to_owned();
        let client = Box::pin(LocalClient::connect(config)).await;
        let client = client.map_err(|error| Error::Waiting(format!("open a session for files: {error}")))?;
        let backend = Rc::new(ClientBackend::new(client.clone()));
        let local = Local { client: client.clone(), cluster: backend.cluster().clone() };
        let log = Log::named("cairn-backup");
        let options =
            small::Options { is_stateless: true, fail_on_no_space: true, log: log.clone(), ..Default::default() };
        let backend: Rc<dyn Backend> = backend;
        let backend = Rc::clone(&backend).with_small_files(options).unwrap_or(backend);
        let settings = Settings {
            fail_on_no_space: true,
            lease_wait_seconds: LEASE_WAIT_SECONDS,
            counts_blocks: true,
            ..Settings::default()
        };
        let core = Core::new(backend, log, settings, std::sync::mpsc::channel().0);
        core.start_clock();
        let (alive, dropped) = oneshot::channel::<()>();
        let closing = Rc::clone(&core);
        cairn_env_real::spawn_local(async move {
            let _ = dropped.await;
            // All that counts was made durable before, and the rest ends with the session.
            let _ = tokio::time::timeout(CLOSE_TIME_MAX, completion(|done| closing.close_all(done))).await;
            let _ = client.close().await;
        });
        Ok(FileSession { local, core, _alive: alive })
    }
}

/// What a failure of the S3 store means for a job. It is no damage of a backup.
pub(crate) fn of_store(error: cairn_objects::Error, subject: &str) -> Error {
    use cairn_objects::Error::{
        BodyExpired, BucketClosed, Interrupted, LogFull, NoSpace, NotOwner, Split, Unavailable,
    };
    let text = format!("{subject}: {error}");
    match error {
        NotOwner(_) | Interrupted(_) | Unavailable(_) | NoSpace | BodyExpired | BucketClosed | Split | LogFull => {
            Error::Waiting(text)
        }
        _ => Error::refused(text),
    }
}

/// A session with the file logic of a mount. It ends when it is dropped.
pub(crate) struct FileSession {
    pub local: Local,
    core: Rc<Core>,
    _alive: oneshot::Sender<()>,
}

impl FileSession {
    pub async fn open_in_snapshot(&self, place: Place) -> Result<OpenFile> {
        let number = number_of(&self.core, place).ok_or_else(|| of_errno(Errno::EOVERFLOW, place.inode))?;
        self.open(number, place.inode, libc::O_RDONLY).await
    }

    pub async fn open_for_writing(&self, inode: InodeId) -> Result<OpenFile> {
        self.open(inode, inode, libc::O_WRONLY).await
    }

    async fn open(&self, number: InodeId, inode: InodeId, flags: i32) -> Result<OpenFile> {
        let opened = completion(|done| self.core.open(number, flags, done)).await;
        let handle = opened.map_err(|errno| of_errno(errno, inode))?.handle;
        Ok(OpenFile { core: Rc::clone(&self.core), handle, inode, end: Cell::new(0) })
    }
}

fn of_errno(errno: Errno, inode: InodeId) -> Error {
    let text = format!("the file with inode {}: {}", inode.0, errno.desc());
    match errno {
        Errno::ENOKEY => Error::NoItemKey(format!("{text}; run `cairn key load` on a host with an agent")),
        Errno::ENOSPC => Error::Waiting(text),
        Errno::EDQUOT => Error::refused(text),
        // A lost lease or session looks the same as lost data, so the job tries again a few times.
        Errno::EIO => Error::BadItem(text),
        _ => cairn_export::Error::Failed(text).into(),
    }
}

/// It is closed when it is dropped.
pub(crate) struct OpenFile {
    core: Rc<Core>,
    handle: u64,
    inode: InodeId,
    /// The end of what was written.
    end: Cell<u64>,
}

impl OpenFile {
    fn failed(&self, errno: Errno) -> Error {
        of_errno(errno, self.inode)
    }

    pub async fn read(&self, range: Range<u64>) -> Result<Vec<u8>> {
        let size = (range.end - range.start) as u32;
        let read = completion(|done| self.core.read(self.handle, range.start, size, done)).await;
        let mut bytes = Vec::with_capacity(size as usize);
        read.map_err(|errno| self.failed(errno))?.iter().for_each(|piece| bytes.extend_from_slice(piece));
        Ok(bytes)
    }

    /// The next range from `offset` on that is no hole.
    pub async fn data_from(&self, offset: u64) -> Result<Option<Range<u64>>> {
        let start = match self.seek(offset, true).await {
            Err(Errno::ENXIO) => return Ok(None),
            start => start.map_err(|errno| self.failed(errno))?,
        };
        Ok(Some(start..self.seek(start, false).await.map_err(|errno| self.failed(errno))?))
    }

    async fn seek(&self, offset: u64, to_data: bool) -> Result<u64, Errno> {
        completion(|done| self.core.seek(self.handle, offset, to_data, CALLER, done)).await
    }

    pub async fn write(&self, offset: u64, bytes: &[u8]) -> Result<()> {
        let data = Buf::copy_from(bytes);
        let flags = libc::O_WRONLY;
        let write = WriteArgs { offset, data, flags, from_cache: false, caller: CALLER, kill_privileges: false };
        let written = completion(|done| self.core.write(self.handle, write, done)).await;
        if written.map_err(|errno| self.failed(errno))? as usize != bytes.len() {
            return Err(self.failed(Errno::EIO));
        }
        self.end.set(self.end.get().max(offset + bytes.len() as u64));
        Ok(())
    }

    pub async fn sync(&self) -> Result<()> {
        completion(|done| self.core.fsync(self.handle, false, done)).await.map_err(|errno| self.failed(errno))
    }

    /// Gives it this size, which may end in a hole, and makes it durable.
    pub async fn finish(self, size: u64) -> Result<()> {
        if self.end.get() < size {
            let set = SetAttr { size: Some(size), ..SetAttr::default() };
            let resized = completion(|done| self.core.set_attributes(self.inode, set, done)).await;
            resized.map_err(|errno| self.failed(errno))?;
        }
        self.sync().await?;
        completion(|done| self.core.flush(self.handle, done)).await.map_err(|errno| self.failed(errno))
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        self.core.release(self.handle);
    }
}
