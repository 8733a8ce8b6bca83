//! A sorted, durable map on a volume.
//!
//! Changes go to an overlay in memory. A commit appends them to a log with one durable write. A checkpoint moves the
//! overlay into redb and starts the log again. So a commit costs one write, and opening after a crash reads only the
//! log, however large the index is. [`deferred`] and [`filter`] keep the cost of a new key from growing with the index.

#[cfg(test)]
mod cost_tests;
mod deferred;
mod file;
mod filter;
mod space;
#[cfg(test)]
pub mod tests;
mod worker;

pub use file::Device;
pub use worker::Worker;

use crate::removals::Removals;
use crate::shard::split::Watch;
use crate::{Error, keys};
use bytes::Bytes;
use cairn_env::block::{BlockError, BlockOp};
use cairn_stdx::checksum::crc32c;
use cairn_types::Reserve;
use deferred::{Deferred, is_version};
use file::{File, LOG_SIZE, LOG_START, PAGE};
use filter::Filter;
use redb::{Database, ReadOnlyTable, ReadableDatabase, ReadableTable, TableDefinition};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The size of an index volume. It takes space only as it is written.
pub const VOLUME_SIZE: u64 = 1 << 40;
const TABLE: TableDefinition<'static, &[u8], &[u8]> = TableDefinition::new("index");
const CACHE_SIZE: usize = 24 << 20;
/// Changed keys at which a checkpoint is due. Requests wait during a checkpoint, so it must stay short.
const OVERLAY_MAX: usize = 4096;
/// Stored versions that the filter learns with each commit: a few pages.
const LEARNED_MAX: usize = 64;
/// Salt, length and checksum.
const RECORD_HEADER: usize = 24;

type Salt = [u8; 16];
type Table = ReadOnlyTable<&'static [u8], &'static [u8]>;
/// Values by key; none for a deleted key.
type Overlay = BTreeMap<Bytes, Option<Bytes>>;

pub struct Index {
    /// Absent only while the database is compacted.
    table: Option<Table>,
    database: Database,
    device: Arc<dyn Device>,
    file: File,
    overlay: Overlay,
    /// The keys that were changed since the last checkpoint.
    changed: BTreeSet<Bytes>,
    deferred: Deferred,
    filter: Filter,
    pub(crate) watch: Watch,
    pub(crate) removals: Removals,
    /// The buckets that take no changes until their webhooks have caught up.
    pub(crate) full_logs: BTreeSet<u64>,
    /// The changes since the last commit, each with the entry of the overlay that it replaced.
    undo: Vec<(Bytes, Option<Option<Bytes>>)>,
    /// New at each checkpoint. Old records, and object data within them, cannot pass for valid records.
    salt: Salt,
    log_len: usize,
    /// An I/O error that a transaction met. After one, redb refuses everything.
    failure: Option<Error>,
    /// Commits since it was opened.
    pub commits: u64,
    space: space::Space,
}

fn failed(error: impl Into<redb::Error>) -> Error {
    match error.into() {
        redb::Error::Io(error) => match error.downcast::<BlockError>() {
            Ok(error) => error.into(),
            Err(error) => Error::Interrupted(format!("index: {error}")),
        },
        error @ redb::Error::Corrupted(_) => Error::Damaged(format!("index: {error}")),
        error => Error::Interrupted(format!("index: {error}")),
    }
}

/// Reads a stored record or a message.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Error> {
    postcard::from_bytes(bytes).map_err(|error| Error::Damaged(format!("a record of the index: {error}")))
}

/// The bytes of a record or a message.
pub fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("the types of this crate serialize")
}

/// Writes the overlay and a new salt to the database. Returns the bytes by which its records have shrunk.
fn save(database: &Database, overlay: &Overlay) -> Result<i64, Error> {
    let mut shrunk = 0;
    let mut transaction = database.begin_write().map_err(failed)?;
    transaction.set_quick_repair(true);
    {
        let mut table = transaction.open_table(TABLE).map_err(failed)?;
        for (key, value) in overlay {
            let old = match value {
                Some(value) => table.insert(&key[..], &value[..]),
                None => table.remove(&key[..]),
            };
            let size = |value: &[u8]| (key.len() + value.len()) as i64;
            shrunk += old.map_err(failed)?.map_or(0, |old| size(old.value())) - value.as_deref().map_or(0, size);
        }
        let salt: Salt = cairn_env_real::random_bytes();
        table.insert(keys::SALT, &salt[..]).map_err(failed)?;
    }
    transaction.commit().map_err(failed)?;
    Ok(shrunk)
}

fn load(database: &Database) -> Result<(Table, Salt), Error> {
    let table = database.begin_read().map_err(failed)?.open_table(TABLE).map_err(failed)?;
    let salt = table.get(keys::SALT).map_err(failed)?.and_then(|salt| Salt::try_from(salt.value()).ok());
    Ok((table, salt.ok_or_else(|| Error::Damaged("the index has no salt".into()))?))
}

/// The content of the record at the start of `log`, if it is valid.
fn record<'a>(log: &'a [u8], salt: &Salt) -> Option<&'a [u8]> {
    let (len, rest) = log.strip_prefix(salt)?.split_first_chunk()?;
    let (sum, rest) = rest.split_first_chunk()?;
    rest.get(..u32::from_le_bytes(*len) as usize).filter(|content| crc32c(content) == u32::from_le_bytes(*sum))
}

impl Index {
    fn open(device: Arc<dyn Device>) -> Result<Self, Error> {
        // Nothing can be deleted before the index is open.
        device.set_reserve(Reserve::Erase);
        let file = File::open(Arc::clone(&device), VOLUME_SIZE)?;
        let is_new = redb::StorageBackend::len(&file).is_ok_and(|len| len == 0);
        let database =
            Database::builder().set_cache_size(CACHE_SIZE).create_with_backend(file.clone()).map_err(failed)?;
        if is_new {
            save(&database, &Overlay::new())?;
            file.set_ready()?;
        }
        let (table, salt) = load(&database)?;
        let mut overlay = Overlay::new();
        let mut changed = BTreeSet::new();
        let mut log_len = 0;
        let deferred = Deferred::load(&table, &mut overlay)?;
        if device.read(LOG_START, PAGE)?.starts_with(&salt) {
            let log = device.read(LOG_START, LOG_SIZE)?;
            while let Some(content) = record(&log[log_len..], &salt) {
                let changes = decode::<Vec<(Bytes, Option<Bytes>)>>(content)?;
                changed.extend(changes.iter().map(|(key, _)| key.clone()));
                overlay.extend(changes);
                log_len += (RECORD_HEADER + content.len()).next_multiple_of(PAGE);
            }
            // The last record may not have been durable yet, and from now on it is visible.
            device.run(vec![BlockOp::Flush])?;
        }
        device.set_reserve(Reserve::None);
        Ok(Self {
            table: Some(table),
            database,
            device,
            file,
            overlay,
            changed,
            deferred,
            filter: Filter::default(),
            watch: Watch::default(),
            removals: Removals::default(),
            full_logs: BTreeSet::new(),
            undo: Vec::new(),
            salt,
            log_len,
            failure: None,
            commits: 0,
            space: space::Space::default(),
        })
    }

    /// Lets the index defer changes and have a share.
    pub fn raise_format(&mut self) -> Result<(), Error> {
        Ok(self.file.raise()?)
    }

    fn table(&self) -> Result<&Table, Error> {
        self.table.as_ref().ok_or_else(|| Error::Interrupted("the compaction of the index has failed".into()))
    }

    pub fn is_deferring(&self) -> bool {
        self.file.is_raised()
    }

    /// False only if no version starts with this [`keys::name`].
    pub fn may_have(&self, name: &[u8]) -> bool {
        self.filter.may_have(name)
    }

    pub fn get<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>, Error> {
        match self.overlay.get(key) {
            Some(value) => value.as_deref().map(decode).transpose(),
            None => self.table()?.get(key).map_err(failed)?.map(|value| decode(value.value())).transpose(),
        }
    }

    pub fn put(&mut self, key: Vec<u8>, value: &impl Serialize) {
        self.set(key.into(), Some(encode(value).into()));
    }

    pub fn delete(&mut self, key: Vec<u8>) {
        self.set(key.into(), None);
    }

    fn set(&mut self, key: Bytes, value: Option<Bytes>) {
        if value.is_some() && is_version(&key) {
            self.filter.add(&key);
        }
        let old = self.overlay.insert(key.clone(), value);
        self.undo.push((key, old));
    }

    /// The entries whose keys start with `prefix`, in order, from the key `from` on.
    pub fn scan<'a, T: DeserializeOwned>(
        &'a self,
        prefix: &'a [u8],
        from: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, T), Error>> + use<'a, T>, Error> {
        let from = from.max(prefix);
        let mut stored = self.table()?.range(from..).map_err(failed)?.peekable();
        let mut recent = self.overlay.range(Bytes::copy_from_slice(from)..).peekable();
        Ok(std::iter::from_fn(move || {
            loop {
                let stored_key = match stored.peek() {
                    Some(Ok((key, _))) => Some(key.value()).filter(|key| key.starts_with(prefix)),
                    Some(Err(_)) => return stored.next()?.err().map(|error| Err(failed(error))),
                    None => None,
                };
                let is_first = |(key, _): &(&Bytes, _)| {
                    key.starts_with(prefix) && stored_key.is_none_or(|other| key[..] <= *other)
                };
                let Some((key, value)) = recent.next_if(is_first) else {
                    stored_key?;
                    let (key, value) = stored.next()?.ok()?;
                    return Some(decode(value.value()).map(|value| (key.value().to_vec(), value)));
                };
                if stored_key == Some(&key[..]) {
                    stored.next();
                }
                if let Some(value) = value {
                    return Some(decode(value).map(|value| (key.to_vec(), value)));
                }
            }
        }))
    }

    /// The first entries whose keys start with `prefix`.
    pub fn first<T: DeserializeOwned>(&self, prefix: &[u8], limit: usize) -> Result<Vec<(Vec<u8>, T)>, Error> {
        self.scan(prefix, prefix)?.take(limit).collect()
    }

    /// Runs `work`, and takes its changes back if it fails.
    pub fn atomically<T>(&mut self, work: impl FnOnce(&mut Self) -> Result<T, Error>) -> Result<T, Error> {
        let start = self.undo.len();
        let outcome = work(self);
        if let Err(error) = &outcome {
            if matches!(error, Error::Interrupted(_)) {
                self.failure = Some(error.clone());
            }
            for (key, old) in self.undo.drain(start..).rev() {
                match old {
                    Some(old) => self.overlay.insert(key, old),
                    None => self.overlay.remove(&key),
                };
            }
        }
        outcome
    }

    /// Makes all changes durable. After an error the index must be opened again.
    fn commit(&mut self) -> Result<(), Error> {
        self.failure.take().map_or(Ok(()), Err)?;
        if self.undo.is_empty() {
            return Ok(());
        }
        self.commits += 1;
        let changed: BTreeSet<Bytes> = self.undo.drain(..).map(|(key, _)| key).collect();
        let (start, content) = self.next_record(&changed);
        self.changed.extend(changed);
        let end = start + (RECORD_HEADER + content.len()).next_multiple_of(PAGE);
        if end > LOG_SIZE {
            return self.with_reserve(Self::checkpoint);
        }
        let len = (content.len() as u32).to_le_bytes();
        let sum = crc32c(&content).to_le_bytes();
        let append = |index: &mut Self| {
            index.device.write_durably(LOG_START + start as u64, [&index.salt[..], &len, &sum, &content].concat())
        };
        match append(self) {
            Err(BlockError::NoSpace) => {
                self.space.set_full(true);
                self.with_reserve(append)?;
            }
            outcome => outcome?,
        }
        self.log_len = end;
        Ok(())
    }

    /// The content of a log record with the current values of `keys`.
    fn encode_changes(&self, keys: &BTreeSet<Bytes>) -> Vec<u8> {
        encode(&keys.iter().map(|key| (key, &self.overlay[key])).collect::<Vec<_>>())
    }

    fn checkpoint(&mut self) -> Result<(), Error> {
        let planned = self.is_deferring().then(|| self.deferred.plan(&self.overlay, &self.changed));
        let shrunk = save(&self.database, planned.as_ref().unwrap_or(&self.overlay))?;
        self.space.removed_size = self.space.removed_size.saturating_add_signed(shrunk);
        if self.shrink()? {
            // The commits of the compaction leave a database that takes long to open.
            save(&self.database, &Overlay::new())?;
        }
        let (table, salt) = load(&self.database)?;
        self.table = Some(table);
        self.salt = salt;
        match planned {
            Some(written) => written.keys().for_each(|key| drop(self.overlay.remove(key))),
            None => self.overlay.clear(),
        }
        self.changed.clear();
        self.log_len = 0;
        self.space.last_keys = None;
        Ok(())
    }

    /// The work that follows a commit, while no transaction is under way.
    fn keep_up(&mut self) -> Result<(), Error> {
        assert!(self.undo.is_empty(), "the filter learns only what is committed");
        if let Some(from) = self.filter.wanted() {
            let versions = self
                .scan::<()>(&[keys::VERSIONS], &from)
                .and_then(|all| all.take(LEARNED_MAX).map(|it| Ok(it?.0)).collect());
            match versions {
                Ok(versions) => self.filter.learn(versions),
                // A request that needs that page gets the error.
                Err(_) => self.filter.stop_learning(),
            }
        }
        if self.changed.len() < OVERLAY_MAX && !self.is_log_nearly_full() {
            return Ok(());
        }
        match self.require_space() {
            Err(Error::NoSpace) => Ok(()),
            outcome => outcome.and_then(|()| self.checkpoint()),
        }
    }
}
