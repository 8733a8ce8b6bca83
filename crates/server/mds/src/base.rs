//! The durable image of the metadata state: what the overlay's memtable is flushed into and what a lagging server
//! receives.
//!
//! The image is the state at one log index, its [`ImageMark`]. The state machine reads the active memtable, the frozen
//! memtable and the image, in that order. A checkpoint writes the frozen memtable into the image in one transaction,
//! and the log up to the mark can then be compacted. In production the image is a redb file with a writer thread. The
//! simulator keeps it in memory.

use cairn_meta::{BaseKv, Meta, Overlay};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Changes of a frozen memtable: none deletes the key.
pub type Changes = Arc<BTreeMap<Vec<u8>, Option<Vec<u8>>>>;
/// Keys and values, ascending.
pub type Pairs = Vec<(Vec<u8>, Vec<u8>)>;
/// Writes, in order. A key without a value is deleted.
pub type Records = Vec<(Vec<u8>, Option<Vec<u8>>)>;

/// The log position of an image.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImageMark {
    /// Last index contained; 0 for an empty image.
    pub index: u64,
    /// Term of that entry.
    pub term: u64,
    /// The members of the group at that index, in an encoding of this crate (`checkpoint.rs`).
    pub members: Vec<u8>,
}

/// How much free space the disk of an image has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Room {
    /// Little is left, or the reserve is in use.
    pub short: bool,
    /// A write is stalled until there is free space.
    pub waits: bool,
    /// Free space, in bytes.
    pub free: u64,
}

/// The image cannot be read or written. The server stops, and the log and the other servers still have its state.
#[derive(Clone, Debug, thiserror::Error)]
#[error("metadata image: {what}")]
pub struct BaseError {
    pub what: String,
    /// The disk is full, and the image is intact.
    pub no_room: bool,
    /// The image is corrupt, and must be replaced.
    pub damaged: bool,
}

/// The panic payload for an image that cannot be read. It unwinds out of the core, which is unusable afterwards, and
/// the shell catches it. A damaged image is moved aside, and the server restarts without one.
pub struct ImageDamaged(pub BaseError);

/// Unwinds to the shell with [`ImageDamaged`].
pub(crate) fn abandon_image(error: BaseError) -> ! {
    std::panic::resume_unwind(Box::new(ImageDamaged(error)))
}

/// The durable image. One flush or one installation is in progress at a time.
pub trait Base: BaseKv {
    fn mark(&self) -> ImageMark;

    /// Starts to write `changes` and `mark` into the image, atomically.
    fn begin_flush(&mut self, mark: ImageMark, changes: Changes);

    /// Begins an installation: a new, empty image beside the current one.
    fn begin_install(&mut self);

    /// Writes into the new image; with `mark` it is complete and takes the place of the current one, atomically.
    fn install(&mut self, records: Records, mark: Option<ImageMark>);

    /// The outcome of the last `begin_flush` or `install`, once it is there; each is given once. Reads, `mark` and
    /// `reader` show the new image only from then on.
    fn poll(&mut self) -> Option<Result<(), BaseError>>;

    /// How much free space the disk of the image has.
    fn room(&self) -> Room;

    /// A reader of the durable image as it is now, unmoved by later flushes.
    fn reader(&self) -> Box<dyn ImageReader>;
}

/// The store of a server's state: memtables over the durable image.
pub(crate) fn store(meta: &Meta) -> &Overlay<Box<dyn Base>> {
    meta.kv_as()
}

pub(crate) fn store_mut(meta: &mut Meta) -> &mut Overlay<Box<dyn Base>> {
    meta.kv_mut()
}

/// Reads an image from the first key to the last.
pub trait ImageReader {
    fn mark(&self) -> ImageMark;

    /// The next pairs, about `bytes_max` bytes of them; empty at the end.
    fn next_pairs(&mut self, bytes_max: usize) -> Result<Pairs, BaseError>;

    /// Continues after this key.
    fn go_on_after(&mut self, key: &[u8]);
}

/// An image in memory: for the simulator, where its content is the "disk" that survives a restart.
#[derive(Clone, Default)]
pub struct MemBase {
    durable: std::rc::Rc<std::cell::RefCell<MemImage>>,
    pending: Option<(ImageMark, Changes)>,
    installing: BTreeMap<Vec<u8>, Vec<u8>>,
    installed: Option<Option<ImageMark>>,
    room: std::rc::Rc<std::cell::Cell<Room>>,
}

/// The content that survives.
#[derive(Default)]
struct MemImage {
    mark: ImageMark,
    pairs: Arc<BTreeMap<Vec<u8>, Vec<u8>>>,
}

impl MemBase {
    /// The same durable content for the next start of the process; what was in progress is lost.
    pub fn reopen(&self) -> MemBase {
        MemBase { durable: self.durable.clone(), room: self.room.clone(), ..MemBase::default() }
    }

    /// Erases the image, as a failed disk would.
    pub fn lose(&self) {
        *self.durable.borrow_mut() = MemImage::default();
    }

    /// How much free space its "disk" has from now on. While writes wait, no flush and no installation ends.
    pub fn set_room(&self, room: Room) {
        self.room.set(room);
    }
}

impl BaseKv for MemBase {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.durable.borrow().pairs.get(key).cloned()
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Pairs {
        let image = self.durable.borrow();
        image.pairs.range(from.to_vec()..to.to_vec()).take(limit).map(|(k, v)| (k.clone(), v.clone())).collect()
    }
}

impl Base for MemBase {
    fn mark(&self) -> ImageMark {
        self.durable.borrow().mark.clone()
    }

    fn begin_flush(&mut self, mark: ImageMark, changes: Changes) {
        assert!(self.pending.is_none(), "one flush at a time");
        self.pending = Some((mark, changes));
    }

    fn begin_install(&mut self) {
        self.installing.clear();
    }

    fn install(&mut self, records: Records, mark: Option<ImageMark>) {
        for (key, value) in records {
            match value {
                Some(value) => self.installing.insert(key, value),
                None => self.installing.remove(&key),
            };
        }
        self.installed = Some(mark);
    }

    fn room(&self) -> Room {
        self.room.get()
    }

    fn poll(&mut self) -> Option<Result<(), BaseError>> {
        if self.room.get().waits {
            return None;
        }
        if let Some(mark) = self.installed.take() {
            if let Some(mark) = mark {
                let pairs = Arc::new(std::mem::take(&mut self.installing));
                *self.durable.borrow_mut() = MemImage { mark, pairs };
            }
            return Some(Ok(()));
        }
        let (mark, changes) = self.pending.take()?;
        let mut image = self.durable.borrow_mut();
        let pairs = Arc::make_mut(&mut image.pairs);
        for (key, value) in changes.iter() {
            match value {
                Some(value) => pairs.insert(key.clone(), value.clone()),
                None => pairs.remove(key),
            };
        }
        image.mark = mark;
        Some(Ok(()))
    }

    fn reader(&self) -> Box<dyn ImageReader> {
        let image = self.durable.borrow();
        Box::new(MemReader { mark: image.mark.clone(), pairs: image.pairs.clone(), after: None })
    }
}

struct MemReader {
    mark: ImageMark,
    pairs: Arc<BTreeMap<Vec<u8>, Vec<u8>>>,
    after: Option<Vec<u8>>,
}

impl ImageReader for MemReader {
    fn mark(&self) -> ImageMark {
        self.mark.clone()
    }

    fn next_pairs(&mut self, bytes_max: usize) -> Result<Pairs, BaseError> {
        use std::ops::Bound;
        let from = self.after.as_ref().map_or(Bound::Unbounded, |key| Bound::Excluded(key.clone()));
        let mut out = Vec::new();
        let mut bytes = 0;
        for (key, value) in self.pairs.range((from, Bound::Unbounded)) {
            out.push((key.clone(), value.clone()));
            bytes += key.len() + value.len();
            if bytes >= bytes_max {
                break;
            }
        }
        if let Some((key, _)) = out.last() {
            self.after = Some(key.clone());
        }
        Ok(out)
    }

    fn go_on_after(&mut self, key: &[u8]) {
        self.after = Some(key.to_vec());
    }
}
