//! Keeps the records of clients and locks in step with the [`Registry`].
//!
//! Each write of a lock record moves the guard of its file, so one of unknown outcome cannot land after a later one.

use super::state::{Denial, End, Registry};
use super::status::{Outcome, Status};
use crate::fence::Fence;
use crate::records::{ClientKey, ClientRecord, Holdings, Keys};
use cairn_env_real::{clock, runtime};
use cairn_service::{Batch, Error, Leadership, Store};
use cairn_types::InodeId;
use cairn_vfs::completion;
use cairn_vfs::core::Core;
use cairn_vfs::locks::{self, ForeignLocks, GUARD_COUNT, Obstacle, Span};
use cairn_vfs::snapshots::is_in_snapshot;
use cairn_wire::mds::{MdsError, Severity};
use futures::StreamExt;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{Mutex, MutexGuard};

/// A call waits this long for the server to lead. Linux pauses for 15 seconds when it is told to try again.
const LEAD_WAIT_MAX: Duration = Duration::from_secs(5);
const LEAD_POLL: Duration = Duration::from_millis(50);
/// Commits of one record that may lose the race for its guard.
const ATTEMPTS_MAX: usize = 64;
/// After so many recalls of cached locks, the client is told to try again. Other files wait for the same turn.
const RECALLS_MAX: usize = 4;
/// Records that are saved at once.
const SAVES_MAX: usize = 32;
const REPORT_TIME_MAX: Duration = Duration::from_secs(5);
const EVENT_NAME_SIZE_MAX: usize = 200;

/// The time for which this process leads under its name.
pub(super) struct Term {
    pub leadership: Leadership,
    pub keys: Keys,
    pub store: Store,
    /// It ends when [`Fence::count`] differs from this.
    pub fences: u64,
}

pub(super) struct Ledger {
    files: Rc<Core>,
    pub fence: Rc<Fence>,
    has_store: bool,
    registry: Rc<RefCell<Registry>>,
    term: RefCell<Option<Rc<Term>>>,
    /// The last known revision of each guard. Whoever holds one may change the records of its files.
    guards: Vec<Mutex<u64>>,
    saving_client: Mutex<()>,
}

/// The right to change the lock records of a file.
pub(super) struct FileTurn<'a> {
    ledger: &'a Ledger,
    /// None if nothing is stored.
    term: Option<Rc<Term>>,
    inode: InodeId,
    revision: MutexGuard<'a, u64>,
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        if error.is_unavailable() || matches!(error, Error::Conflict { .. } | Error::Stopped) {
            return Self::DELAY;
        }
        tracing::warn!("cannot read or change the records of NFS clients: {error}");
        if matches!(error.mds(), Some(MdsError::NoSpace(_))) { Self::NOSPC } else { Self::SERVERFAULT }
    }
}

impl End {
    /// Adds the event that tells of it, unless it is routine.
    pub(crate) fn report(self, batch: Batch, server: &Keys, client: &ClientRecord, had_locks: bool) -> Batch {
        let (code, what) = match self {
            Self::Evicted => ("NFS-1002", "was evicted"),
            Self::Expired if had_locks => ("NFS-1001", "lost its locks, because it did not renew its lease"),
            Self::NotReclaimed if had_locks => ("NFS-1001", "lost locks that it did not reclaim after a restart"),
            Self::ServerGone if had_locks => ("NFS-1001", "lost its locks, because that server did not return"),
            Self::ShutOut => ("NFS-1001", "lost its locks in an export that no longer admits it"),
            _ => return batch,
        };
        let ClientRecord { name, address, .. } = client;
        let server = &server.0;
        let text = format!("the NFS client {address} (\"{name:.EVENT_NAME_SIZE_MAX$}\") of the server {server} {what}");
        batch.event(Severity::Warning, code, text)
    }
}

impl Ledger {
    pub fn new(files: &Rc<Core>, fence: &Rc<Fence>, store: Option<Store>, registry: &Rc<RefCell<Registry>>) -> Self {
        Self {
            files: Rc::clone(files),
            fence: Rc::clone(fence),
            has_store: store.is_some(),
            registry: Rc::clone(registry),
            term: RefCell::default(),
            guards: (0..GUARD_COUNT).map(|_| Mutex::new(0)).collect(),
            saving_client: Mutex::new(()),
        }
    }

    pub fn set_term(&self, term: Option<Term>) {
        self.term.replace(term.map(Rc::new));
    }

    /// The present term; none for a server without a store.
    pub fn term(&self) -> Result<Option<Rc<Term>>, Error> {
        match self.term.borrow().clone().filter(|term| term.fences == self.fence.count()) {
            None if self.has_store => Err(Error::Stopped),
            term => Ok(term),
        }
    }

    /// False when another server may have taken over. Leases are then neither renewed nor counted down.
    pub fn is_leading(&self) -> bool {
        self.term().is_ok() && self.files.backend.is_served()
    }

    pub async fn until_leading(&self) -> Outcome {
        let mut begun = None;
        while !self.is_leading() {
            if runtime::since(*begun.get_or_insert_with(clock::monotonic)) > LEAD_WAIT_MAX {
                return Err(Status::DELAY);
            }
            runtime::sleep(LEAD_POLL).await;
        }
        Ok(())
    }

    /// Ends the term if a commit found that it is over.
    fn note(&self, term: &Term, error: &Error) {
        let is_deposed = matches!(error, Error::Conflict { key, .. } if *key == term.keys.leader());
        if is_deposed && term.fences == self.fence.count() {
            self.fence.raise();
        }
    }

    pub async fn turn(&self, inode: InodeId) -> Result<FileTurn<'_>, Error> {
        let revision = self.guards[(inode.0 % GUARD_COUNT) as usize].lock().await;
        // Nobody writes a file in a snapshot, and its number means nothing to other processes.
        Ok(FileTurn { ledger: self, term: self.term()?.filter(|_| !is_in_snapshot(inode)), inode, revision })
    }

    /// Brings the record of a client on a file up to date, after others can see the size of the file.
    pub async fn save_file(&self, inode: InodeId, client: ClientKey) -> Result<(), Error> {
        let is_unsaved = || self.registry.borrow().files.unsaved.contains(&(inode, client));
        if !is_unsaved() {
            return Ok(());
        }
        if let Some(file) = self.files.file_if_known(inode).filter(|_| self.has_store) {
            // This concerns only writes without a COMMIT, which also reports their failure.
            let _ = runtime::timeout(REPORT_TIME_MAX, completion(|done| self.files.report(&file, done))).await;
        }
        let mut turn = self.turn(inode).await?;
        if is_unsaved() {
            let holdings = self.registry.borrow().files.holdings(inode, client);
            turn.store(client, &holdings, &[]).await?;
            turn.compare(client, &holdings);
        }
        Ok(())
    }

    /// Brings the record of a client up to date.
    pub async fn save_client(&self, client: ClientKey) -> Result<(), Error> {
        let pending = || {
            let registry = self.registry.borrow();
            Some((registry.unsaved.get(&client)?.clone(), registry.record(client)))
        };
        if pending().is_none() {
            return Ok(());
        }
        let _alone = self.saving_client.lock().await;
        let Some((departure, record)) = pending() else { return Ok(()) };
        if let Some(term) = self.term()? {
            let batch = term.leadership.batch();
            let key = term.keys.client(client);
            let mut batch = if let Some(record) = &record { batch.put(key, record) } else { batch.delete(key) };
            if let Some(record) = &departure {
                batch = record.end.report(batch, &term.keys, &record.record, record.had_locks);
            }
            term.store.commit(batch).await.inspect_err(|error| self.note(&term, error))?;
        }
        match pending() {
            Some(now) if now.0 == departure && now.1 == record => self.registry.borrow_mut().unsaved.remove(&client),
            Some(now) if now.0 == departure => self.registry.borrow_mut().unsaved.insert(client, None),
            _ => None,
        };
        Ok(())
    }

    /// Saves all that is out of date. One record that fails holds up no other.
    pub async fn save_all(&self) -> Result<(), Error> {
        let files = self.registry.borrow().files.unsaved.clone();
        let clients: Vec<ClientKey> = self.registry.borrow().unsaved.keys().copied().collect();
        let saves = futures::stream::iter(files).map(|(inode, client)| self.save_file(inode, client));
        let mut outcomes: Vec<_> = saves.buffer_unordered(SAVES_MAX).collect().await;
        for client in clients {
            outcomes.push(self.save_client(client).await);
        }
        outcomes.into_iter().collect()
    }
}

impl FileTurn<'_> {
    /// The records of mounts and of other clients.
    pub async fn others(&self, client: ClientKey) -> Result<Vec<Holdings>, Error> {
        let Some(term) = &self.term else { return Ok(Vec::new()) };
        let own = term.keys.holdings(self.inode, client);
        let records = term.store.list::<Holdings>(&locks::prefix(self.inode)).await?;
        Ok(records.into_iter().filter(|record| record.key != own).map(|record| record.value).collect())
    }

    /// A stored lock of a mount or of another client that excludes one of `wanted`.
    pub async fn conflict(&self, client: ClientKey, wanted: &[Span]) -> Result<Option<Denial>, Error> {
        let Some(term) = self.term.as_ref().filter(|_| !wanted.is_empty()) else { return Ok(None) };
        let own = term.keys.holdings(self.inode, client);
        for _ in 0..RECALLS_MAX {
            match ForeignLocks::list(&term.store, self.inode, &own).await?.obstacle(wanted) {
                None => return Ok(None),
                Some(Obstacle::Held(span)) => return Ok(Some(Denial { span, owner: None })),
                Some(Obstacle::Cached(recall)) => Box::pin(recall.send(&term.store)).await?,
            };
        }
        Err(MdsError::Unavailable("a mount does not answer the recall of its cached locks".to_owned()).into())
    }

    /// Stores a record, unless another excludes one of the spans that it has `added`.
    pub async fn store(&mut self, client: ClientKey, new: &Holdings, added: &[Span]) -> Result<Option<Denial>, Error> {
        let Some(term) = self.term.clone() else { return Ok(None) };
        let key = term.keys.holdings(self.inode, client);
        let guard = self.inode.0 % GUARD_COUNT;
        let batch = term.leadership.batch();
        let batch = if new.is_empty() { batch.delete(key) } else { batch.put(key, new) };
        let mut attempts = 0;
        loop {
            if let Some(denial) = self.conflict(client, added).await? {
                return Ok(Some(denial));
            }
            attempts += 1;
            match locks::commit_guarded(&term.store, batch.clone(), guard, *self.revision).await {
                Ok(revision) => {
                    *self.revision = revision;
                    return Ok(None);
                }
                Err(Error::Conflict { key, revision }) if key == locks::guard_key(guard) && attempts < ATTEMPTS_MAX => {
                    *self.revision = revision;
                }
                Err(error) => {
                    self.ledger.note(&term, &error);
                    self.ledger.registry.borrow_mut().files.unsaved.insert((self.inode, client));
                    return Err(error);
                }
            }
        }
    }

    /// Notes whether the record that was just stored is still what the client holds.
    pub fn compare(&self, client: ClientKey, stored: &Holdings) {
        let files = &mut self.ledger.registry.borrow_mut().files;
        let held = files.holdings(self.inode, client);
        if (&held.locks, held.share) == (&stored.locks, stored.share) {
            files.unsaved.remove(&(self.inode, client));
        } else {
            files.unsaved.insert((self.inode, client));
        }
    }
}
