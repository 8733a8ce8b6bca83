//! The durable image in a redb file, written by one thread of its own so that the reactor never waits for it.
//!
//! redb verifies its page checksums only when it opens an image. So each value here ends with a CRC-32C of key and
//! value. An error or a panic in redb, a wrong checksum, or keys out of order mean that the image is damaged. The core
//! then unwinds with [`ImageDamaged`], and the server restarts without an image.
//!
//! Reads use a read transaction of the last flush. The table `state` has the pairs and `mark` has the [`ImageMark`],
//! and one transaction changes both. An installation fills `incoming` and renames it. Replaced and abandoned tables are
//! deleted in steps by later transactions, because redb reads a whole table to delete it, which would delay the next
//! flush.

mod file_format;

use crate::base::{
    Base, BaseError, Changes, ImageDamaged, ImageMark, ImageReader, Pairs, Records, Room, abandon_image,
};
use crate::image_file::{Backend, Blocks, ImageFile, RealBlocks};
use cairn_meta::BaseKv;
use cairn_stdx::checksum::crc32c;
use cairn_stdx::planted;
use redb::{
    Database, ReadOnlyTable, ReadTransaction, ReadableDatabase, ReadableTable, TableDefinition, TableError,
    TableHandle, WriteTransaction,
};
use std::cell::Cell;
use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};

/// The name of a table of pairs.
type PairsIn<'a> = TableDefinition<'a, &'static [u8], &'static [u8]>;

const STATE: PairsIn<'static> = PairsIn::new("state");
const INCOMING: PairsIn<'static> = PairsIn::new("incoming");
/// The name prefix of tables that are being deleted.
const REPLACED: &str = "replaced";
const MARK: TableDefinition<'static, &str, &[u8]> = TableDefinition::new("mark");
const CACHE_BYTES: usize = 32 << 20;
/// The values of this format end with their checksum; those of the one before, which had no number, do not.
const FORMAT: u8 = 2;
/// Versions that are read. The lower bound never moves.
const FORMATS_READ: RangeInclusive<u8> = 2..=FORMAT;
/// Bytes of a checksum.
const SUM: usize = 4;
/// Records of replaced tables that one transaction deletes. It is more than an installation adds in one.
const CLEARED_AT_ONCE: usize = 50_000;

/// The pairs as a read transaction sees them.
type StateTable = ReadOnlyTable<&'static [u8], &'static [u8]>;

enum Job {
    Flush(ImageMark, Changes),
    /// Records, the mark of a complete image, and whether these records are the first.
    Install(Records, Option<ImageMark>, bool),
}

/// The image in a redb file.
pub struct RedbBase {
    database: Arc<GuardedDatabase>,
    /// The last transaction, as readers see it. Kept, because beginning another one could wait for the writer.
    shown: ReadTransaction,
    table: StateTable,
    mark: ImageMark,
    /// The next records of an installation are its first.
    starts_install: bool,
    file: Arc<ImageFile>,
    keeper: Option<std::thread::JoinHandle<()>>,
    /// None only while being dropped.
    jobs: Option<Sender<Job>>,
    writer: Option<std::thread::JoinHandle<()>>,
    outcomes: Receiver<Result<(), BaseError>>,
}

fn wrong(error: impl std::fmt::Display) -> BaseError {
    BaseError { what: error.to_string(), no_room: false, damaged: false }
}

fn damaged(what: impl std::fmt::Display) -> BaseError {
    BaseError { damaged: true, ..wrong(what) }
}

fn failed(error: impl Into<redb::Error>) -> BaseError {
    use std::io::ErrorKind::{InvalidData, StorageFull, UnexpectedEof};
    match error.into() {
        redb::Error::Io(error) if error.kind() == StorageFull => BaseError { no_room: true, ..wrong(error) },
        redb::Error::Io(error) if !matches!(error.kind(), InvalidData | UnexpectedEof) => wrong(error),
        error @ (redb::Error::PreviousIo | redb::Error::DatabaseAlreadyOpen | redb::Error::DatabaseClosed) => {
            wrong(error)
        }
        error => damaged(error),
    }
}

fn text_of(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().cloned();
    text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned())).unwrap_or_default()
}

/// Calls into redb, and turns a panic on corrupt bytes into an error.
fn guarded<T>(act: impl FnOnce() -> Result<T, BaseError>) -> Result<T, BaseError> {
    cairn_stdx::panics::catch(act).unwrap_or_else(|panic| Err(damaged(text_of(&*panic))))
}

/// redb reads its pages when it closes, so it may panic then too.
struct GuardedDatabase(Option<Database>);

impl std::ops::Deref for GuardedDatabase {
    type Target = Database;

    fn deref(&self) -> &Database {
        self.0.as_ref().expect("only a dropped database is closed")
    }
}

impl Drop for GuardedDatabase {
    fn drop(&mut self) {
        // The next start compares all checksums, and finds the damage.
        let _ = cairn_stdx::panics::catch(|| drop(self.0.take()));
    }
}

/// Runs code that reads an image, and turns an unwind with [`ImageDamaged`] into an error.
///
/// # Errors
/// [`BaseError`] when the image is damaged, or its disk failed.
pub fn contain<T>(act: impl FnOnce() -> T) -> Result<T, BaseError> {
    catch_unwind(AssertUnwindSafe(act)).map_err(|panic| match panic.downcast::<ImageDamaged>() {
        Ok(image) => image.0,
        Err(other) => resume_unwind(other),
    })
}

/// Checksum of a key and its value.
fn sum(key: &[u8], value: &[u8]) -> [u8; SUM] {
    let mut all = Vec::with_capacity(key.len() + value.len());
    all.extend_from_slice(key);
    all.extend_from_slice(value);
    crc32c(&all).to_le_bytes()
}

/// Appends the checksum to a value.
fn seal(key: &[u8], value: &[u8]) -> Vec<u8> {
    [value, &sum(key, value)].concat()
}

/// Verifies and strips the checksum of a stored value.
fn unseal<'a>(key: &[u8], stored: &'a [u8]) -> Result<&'a [u8], BaseError> {
    let whole = stored.split_last_chunk::<SUM>();
    let value = whole.filter(|(value, found)| **found == sum(key, value) || planted!("mds_image_rot_unseen"));
    value.map(|(value, _)| value).ok_or_else(|| damaged(format!("the record of key {key:02x?} is corrupt")))
}

/// The next pairs of a range, at most `limit` or about `bytes_max` bytes.
fn pairs_of(
    range: redb::Range<'_, &'static [u8], &'static [u8]>,
    limit: usize,
    bytes_max: usize,
) -> Result<Pairs, BaseError> {
    let mut out: Pairs = Vec::new();
    let mut bytes = 0;
    for pair in range.take(limit) {
        let (key, stored) = pair.map_err(failed)?;
        let key = key.value().to_vec();
        let value = unseal(&key, stored.value())?.to_vec();
        if out.last().is_some_and(|(before, _)| *before >= key) {
            return Err(damaged(format!("the key {key:02x?} is out of place")));
        }
        bytes += key.len() + value.len();
        out.push((key, value));
        if bytes >= bytes_max {
            break;
        }
    }
    Ok(out)
}

fn encode_mark(mark: &ImageMark) -> Vec<u8> {
    let mut out = Vec::with_capacity(16 + mark.members.len());
    out.extend_from_slice(&mark.index.to_le_bytes());
    out.extend_from_slice(&mark.term.to_le_bytes());
    out.extend_from_slice(&mark.members);
    out
}

fn decode_mark(bytes: &[u8]) -> Result<ImageMark, BaseError> {
    let word = |at: usize| -> Result<u64, BaseError> {
        let bytes = bytes.get(at..at + 8).ok_or_else(|| damaged("the mark is too short"))?;
        Ok(u64::from_le_bytes(bytes.try_into().expect("eight bytes")))
    };
    Ok(ImageMark { index: word(0)?, term: word(8)?, members: bytes[16..].to_vec() })
}

impl RedbBase {
    /// Opens the image at `path`, or creates an empty one. Without free space it fails, until
    /// [`RedbBase::wait_for_room`].
    ///
    /// # Errors
    /// [`BaseError`] when the file cannot be read, is no image, has another format, or another process has it open.
    pub fn open(path: &Path) -> Result<Self, BaseError> {
        Self::open_on(path, Box::new(RealBlocks))
    }

    /// As [`RedbBase::open`], with the blocks of the file from elsewhere.
    ///
    /// # Errors
    /// As [`RedbBase::open`].
    pub fn open_on(path: &Path, blocks: Box<dyn Blocks>) -> Result<Self, BaseError> {
        let named = |error: &dyn std::fmt::Display| wrong(format!("{}: {error}", path.display()));
        let file = ImageFile::open(path, blocks).map_err(|error| named(&error))?;
        file_format::check(path).map_err(|error| named(&error))?;
        file.read_ahead();
        let database = guarded(|| Self::open_database(&file)).map_err(|error| {
            let no_room = file.was_refused();
            BaseError { no_room, damaged: error.damaged && !no_room, ..named(&error.what) }
        })?;
        let database = Arc::new(GuardedDatabase(Some(database)));
        let (jobs, job_queue) = channel();
        let (outcome_queue, outcomes) = channel();
        let shared = database.clone();
        let writer = std::thread::Builder::new()
            .name("image-writer".to_owned())
            .spawn(move || {
                while let Ok(job) = job_queue.recv() {
                    if outcome_queue.send(guarded(|| run(&shared, job))).is_err() {
                        return;
                    }
                }
            })
            .map_err(wrong)?;
        let (shown, table, mark) = guarded(|| read_state(&database))?;
        let jobs = Some(jobs);
        let writer = Some(writer);
        Ok(Self { database, shown, table, mark, starts_install: false, file, keeper: None, jobs, writer, outcomes })
    }

    fn open_database(file: &Arc<ImageFile>) -> Result<Database, BaseError> {
        // Only redb's checksums cover branch pages. The backend makes redb repair every image that it opens, which
        // verifies them all; a new image has none. If redb rolls back a transaction, the mark rolls back with it.
        let compared = Rc::new(Cell::new(false));
        let noted = Rc::clone(&compared);
        let mut builder = redb::Builder::new();
        let builder = builder.set_cache_size(CACHE_BYTES).set_repair_callback(move |_| noted.set(true));
        let mut database = builder.create_with_backend(Backend(Arc::clone(file))).map_err(failed)?;
        if !compared.get() {
            database.check_integrity().map_err(failed)?;
        }
        let shown = database.begin_read().map_err(failed)?;
        let format = match shown.open_table(MARK) {
            Ok(marks) => marks.get("format").map_err(failed)?.map(|format| format.value().to_vec()),
            Err(TableError::TableDoesNotExist(_)) => None,
            Err(error) => return Err(failed(error)),
        };
        drop(shown);
        match format.as_deref() {
            Some([found]) if FORMATS_READ.contains(found) => {}
            Some(found) => {
                let text = format!("its records have format {found:?}, and this release reads up to {FORMAT}");
                return Err(wrong(format!("{text}: start the release that wrote it")));
            }
            None => begin_format(&database)?,
        }
        Ok(database)
    }

    /// From now on, writes to a full disk wait, and a reserve is kept beside the image.
    ///
    /// # Errors
    /// [`BaseError`] when the file of the reserve cannot be opened.
    pub fn wait_for_room(mut self) -> Result<Self, BaseError> {
        self.keeper = Some(self.file.wait_when_full().map_err(|error| wrong(format!("the reserve: {error}")))?);
        Ok(self)
    }

    fn submit(&self, job: Job) {
        let jobs = self.jobs.as_ref().expect("only a dropped image has no writer");
        jobs.send(job).expect("the writer thread lives as long as the image");
    }
}

impl Drop for RedbBase {
    fn drop(&mut self) {
        // The writer finishes its job, unless that waits for space, and closes the file so that it can be opened again.
        self.file.close_now();
        self.jobs = None;
        for thread in [self.writer.take(), self.keeper.take()].into_iter().flatten() {
            let _ = thread.join();
        }
    }
}

/// Makes an empty image, or adds checksums to one that has none.
fn begin_format(database: &Database) -> Result<(), BaseError> {
    let txn = database.begin_write().map_err(failed)?;
    let old = txn.open_table(STATE).map_err(failed)?;
    txn.delete_table(INCOMING).map_err(failed)?;
    let mut new = txn.open_table(INCOMING).map_err(failed)?;
    for pair in old.range(..).map_err(failed)? {
        let (key, value) = pair.map_err(failed)?;
        new.insert(key.value(), seal(key.value(), value.value()).as_slice()).map_err(failed)?;
    }
    drop((old, new));
    txn.delete_table(STATE).map_err(failed)?;
    txn.rename_table(INCOMING, STATE).map_err(failed)?;
    let mut marks = txn.open_table(MARK).map_err(failed)?;
    let mark = marks.get("mark").map_err(failed)?.map(|mark| seal(b"mark", mark.value()));
    if let Some(mark) = mark {
        marks.insert("mark", mark.as_slice()).map_err(failed)?;
    }
    marks.insert("format", [FORMAT].as_slice()).map_err(failed)?;
    drop(marks);
    txn.commit().map_err(failed)
}

fn read_state(database: &Database) -> Result<(ReadTransaction, StateTable, ImageMark), BaseError> {
    let txn = database.begin_read().map_err(failed)?;
    let marks = txn.open_table(MARK).map_err(failed)?;
    let mark = match marks.get("mark").map_err(failed)? {
        Some(bytes) => decode_mark(unseal(b"mark", bytes.value())?)?,
        None => ImageMark::default(),
    };
    let table = txn.open_table(STATE).map_err(failed)?;
    Ok((txn, table, mark))
}

fn run(database: &Database, job: Job) -> Result<(), BaseError> {
    let mut txn = database.begin_write().map_err(failed)?;
    // A write may wait for space for hours. The header must not point to pages before all are written.
    txn.set_two_phase_commit(true);
    if !matches!(job, Job::Install(_, _, false)) {
        // An abandoned installation may have left this table.
        put_aside(&txn, INCOMING)?;
    }
    clear_aside(&txn)?;
    let mark = match job {
        Job::Flush(mark, changes) => {
            let mut state = txn.open_table(STATE).map_err(failed)?;
            for (key, value) in changes.iter() {
                match value {
                    Some(value) => state.insert(key.as_slice(), seal(key, value).as_slice()).map_err(failed)?,
                    None => state.remove(key.as_slice()).map_err(failed)?,
                };
            }
            Some(mark)
        }
        Job::Install(records, mark, _) => {
            let mut incoming = txn.open_table(INCOMING).map_err(failed)?;
            for (key, value) in &records {
                match value {
                    Some(value) => incoming.insert(key.as_slice(), seal(key, value).as_slice()).map_err(failed)?,
                    None => incoming.remove(key.as_slice()).map_err(failed)?,
                };
            }
            drop(incoming);
            if mark.is_some() {
                put_aside(&txn, STATE)?;
                txn.rename_table(INCOMING, STATE).map_err(failed)?;
            }
            mark
        }
    };
    if let Some(mark) = mark {
        let mut marks = txn.open_table(MARK).map_err(failed)?;
        marks.insert("mark", seal(b"mark", &encode_mark(&mark)).as_slice()).map_err(failed)?;
    }
    txn.commit().map_err(failed)
}

fn table_names(txn: &WriteTransaction) -> Result<Vec<String>, BaseError> {
    Ok(txn.list_tables().map_err(failed)?.map(|table| table.name().to_owned()).collect())
}

/// Renames a table, if it exists, so that it is deleted in steps.
fn put_aside(txn: &WriteTransaction, table: PairsIn<'static>) -> Result<(), BaseError> {
    let names = table_names(txn)?;
    if !names.iter().any(|name| name == table.name()) {
        return Ok(());
    }
    let mut numbered = (0..=names.len()).map(|number| format!("{REPLACED}{number}"));
    let free = numbered.find(|name| !names.contains(name)).expect("one more than there are tables");
    txn.rename_table(table, PairsIn::new(&free)).map_err(failed)
}

/// Deletes one batch of records from the replaced tables.
fn clear_aside(txn: &WriteTransaction) -> Result<(), BaseError> {
    let Some(name) = table_names(txn)?.into_iter().find(|name| name.starts_with(REPLACED)) else { return Ok(()) };
    let mut table = txn.open_table(PairsIn::new(&name)).map_err(failed)?;
    for _ in 0..CLEARED_AT_ONCE {
        if table.pop_first().map_err(failed)?.is_none() {
            drop(table);
            txn.delete_table(PairsIn::new(&name)).map_err(failed)?;
            return Ok(());
        }
    }
    Ok(())
}

impl BaseKv for RedbBase {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        let mut found = None;
        self.view(key, &mut |value| found = value.map(<[u8]>::to_vec));
        found
    }

    fn view(&self, key: &[u8], read: &mut dyn FnMut(Option<&[u8]>)) {
        let found = guarded(|| self.table.get(key).map_err(failed)).unwrap_or_else(|error| abandon_image(error));
        let Some(stored) = found else { return read(None) };
        let value = guarded(|| unseal(key, stored.value()));
        read(Some(value.unwrap_or_else(|error| abandon_image(error))))
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Pairs {
        if from >= to {
            return Vec::new();
        }
        let read = || pairs_of(self.table.range(from..to).map_err(failed)?, limit, usize::MAX);
        guarded(read).unwrap_or_else(|error| abandon_image(error))
    }
}

impl Base for RedbBase {
    fn mark(&self) -> ImageMark {
        self.mark.clone()
    }

    fn begin_flush(&mut self, mark: ImageMark, changes: Changes) {
        self.submit(Job::Flush(mark, changes));
    }

    fn begin_install(&mut self) {
        self.starts_install = true;
    }

    fn install(&mut self, records: Records, mark: Option<ImageMark>) {
        let first = std::mem::take(&mut self.starts_install);
        self.submit(Job::Install(records, mark, first));
    }

    fn poll(&mut self) -> Option<Result<(), BaseError>> {
        let outcome = self.outcomes.try_recv().ok()?;
        let refreshed = outcome.and_then(|()| guarded(|| read_state(&self.database)));
        Some(refreshed.map(|(shown, table, mark)| {
            self.shown = shown;
            self.table = table;
            self.mark = mark;
        }))
    }

    fn room(&self) -> Room {
        self.file.room()
    }

    fn reader(&self) -> Box<dyn ImageReader> {
        let table =
            guarded(|| self.shown.open_table(STATE).map_err(failed)).unwrap_or_else(|error| abandon_image(error));
        Box::new(RedbReader { table, mark: self.mark.clone(), after: None })
    }
}

struct RedbReader {
    table: StateTable,
    mark: ImageMark,
    after: Option<Vec<u8>>,
}

impl ImageReader for RedbReader {
    fn mark(&self) -> ImageMark {
        self.mark.clone()
    }

    fn next_pairs(&mut self, bytes_max: usize) -> Result<Pairs, BaseError> {
        use std::ops::Bound;
        let from = self.after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let range = || self.table.range((from, Bound::Unbounded)).map_err(failed);
        let out = guarded(|| pairs_of(range()?, usize::MAX, bytes_max))?;
        if let Some((key, _)) = out.last() {
            self.after = Some(key.clone());
        }
        Ok(out)
    }

    fn go_on_after(&mut self, key: &[u8]) {
        self.after = Some(key.to_vec());
    }
}

#[cfg(test)]
mod tests;
