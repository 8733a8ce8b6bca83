//! Appends records. Each class has one open pack, and the records that wait for it go out in one durable write.

use super::measure::Measured;
use super::{cipher, record};
use crate::cluster::callback;
use crate::{Cluster, Error, Lease};
use cairn_client::OpenError;
use cairn_env::Buf;
use cairn_env::block::{BlockError, BlockOp, BlockReply, BlockResult};
use cairn_stdx::checksum::crc32c;
use cairn_stdx::planted;
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64, Duration, InodeId, Reserve, Timestamp, VolumeId};
use cairn_wire::mds::ask::small_files;
use cairn_wire::mds::encryption::KeyId;
use cairn_wire::mds::small_files::{PackClass, Pointer, TreeId, Written};
use cairn_wire::mds::{LeaseMode, MdsError, MdsRequest};
use futures::channel::{mpsc, oneshot};
use futures::future::LocalBoxFuture;
use futures::{FutureExt, StreamExt};
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

/// A pack is given back after this time without a record, so that it can be compacted.
const IDLE_TIME: Duration = Duration::from_secs(3);
/// A pack is also released after this many writes, so that garbage and files of another class do not wait for a writer
/// that is never idle.
const WRITES_MAX: u32 = 1024;
/// A pack whose write takes this long is left for another, which may be on servers that answer.
const STALL_TIME: Duration = Duration::from_secs(20);
/// Bytes of one write, unless a single record has more.
const WRITE_SIZE_MAX: usize = 4 << 20;
/// Packs in a row whose lease may be lost before a record fails.
const ATTEMPTS_MAX: usize = 4;

/// The content of a file, to be appended.
#[derive(Clone)]
pub struct NewRecord {
    file: InodeId,
    /// Its place is filled in when it is appended.
    pointer: Pointer,
    body: Buf,
}

impl NewRecord {
    /// Takes 1 to [`cairn_wire::mds::small_files::packed_size_max`] bytes, and encrypts them if the file has a key.
    ///
    /// # Errors
    /// [`Error::Mds`] when this host does not have that key.
    pub async fn new(
        cluster: &Cluster,
        file: InodeId,
        key: Option<KeyId>,
        stamp: Timestamp,
        content: Buf,
    ) -> Result<Self, Error> {
        let len = content.len() as u32;
        let body = match key {
            Some(key) => cipher::encrypt(&*cipher::record_cipher(cluster, key, stamp).await?, key, &content),
            None => content,
        };
        let pointer =
            Pointer { pack: VolumeId(0), offset: 0, len, checksum: crc32c(&body), stamp_ns: stamp.as_nanos(), key };
        Ok(Self { file, pointer, body })
    }

    /// A copy of the record that has this pointer and body.
    pub(crate) fn copy(file: InodeId, pointer: Pointer, body: Buf) -> Self {
        Self { file, pointer, body }
    }

    /// The size of the file's content, in bytes.
    pub fn size(&self) -> u64 {
        self.pointer.len.into()
    }
}

/// A durable record. It keeps the lease of its pack, so it must live until its pointer is committed or given up.
pub struct Placed {
    /// What the commit names.
    pub written: Written,
    _pack: Rc<HeldPack>,
}

struct HeldPack(Box<dyn Lease>, Reserve);

impl Drop for HeldPack {
    fn drop(&mut self) {
        self.0.release(Box::new(|| ()));
    }
}

impl HeldPack {
    async fn run(&self, op: BlockOp) -> BlockResult {
        callback(|done| self.0.submit_reserved(op, self.1, done)).await.unwrap_or(Err(BlockError::Closed))
    }
}

struct OpenPack {
    id: VolumeId,
    held: Rc<HeldPack>,
    end: u64,
    size: u64,
    /// The bytes of the last block, if that is not full. The next write repeats them.
    tail: Vec<u8>,
    writes: u32,
}

type ClassKey = (u64, Option<TreeId>);
type Request = (NewRecord, oneshot::Sender<Result<Placed, BlockError>>);

/// Its packs are released when it is dropped.
pub struct PackWriter {
    cluster: Cluster,
    reserve: Reserve,
    classes: RefCell<BTreeMap<ClassKey, mpsc::UnboundedSender<Request>>>,
}

impl PackWriter {
    pub fn new(cluster: &Cluster) -> Self {
        Self::with_reserve(cluster, Reserve::None)
    }

    pub(crate) fn with_reserve(cluster: &Cluster, reserve: Reserve) -> Self {
        Self { cluster: cluster.clone(), reserve, classes: RefCell::default() }
    }

    /// Queues a record at once. The caller bounds how many it has waiting.
    pub fn append(&self, class: PackClass, record: NewRecord) -> LocalBoxFuture<'static, Result<Placed, BlockError>> {
        let (sender, placed) = oneshot::channel();
        let start = || {
            let (requests, received) = mpsc::unbounded();
            self.cluster.backend().spawn(Box::pin(serve(self.cluster.clone(), class, self.reserve, received)));
            requests
        };
        let key = (class.storage.key(), class.tree);
        // A request that is not taken drops its sender.
        let _ = self.classes.borrow_mut().entry(key).or_insert_with(start).unbounded_send((record, sender));
        placed.map(|outcome| outcome.unwrap_or(Err(BlockError::Closed))).boxed_local()
    }
}

async fn serve(cluster: Cluster, class: PackClass, reserve: Reserve, mut requests: mpsc::UnboundedReceiver<Request>) {
    let mut open: Option<OpenPack> = None;
    let mut waiting: VecDeque<Request> = VecDeque::new();
    let mut failures = 0;
    // Spare packs that are too full for the next record are kept meanwhile, or they would be offered again.
    let mut passed = Vec::new();
    loop {
        if waiting.is_empty() {
            passed.clear();
            let next = match open {
                Some(_) => cluster.within(IDLE_TIME, requests.next()).await,
                None => Some(requests.next().await),
            };
            match next {
                Some(Some(request)) => waiting.push_back(request),
                Some(None) => return,
                None => open = None,
            }
            continue;
        }
        waiting.extend(std::iter::from_fn(|| requests.next().now_or_never().flatten()));
        let outcome = match open.take().filter(|pack| !pack.held.0.is_fenced()) {
            Some(pack) if pack.writes == 0 && pack.end + waiting[0].0.pointer.record_size() > pack.size => {
                passed.push(pack);
                continue;
            }
            Some(pack) => cluster.within(STALL_TIME, pack.append(&cluster, &mut waiting)).await.unwrap_or(Ok(None)),
            None => OpenPack::take(&cluster, class, reserve).await.map(Some),
        };
        match outcome {
            Ok(pack) => {
                open = pack;
                failures = if waiting.is_empty() { 0 } else { failures };
            }
            Err(BlockError::Fenced | BlockError::LostWrites) if failures < ATTEMPTS_MAX => failures += 1,
            Err(error) => {
                waiting.drain(..).for_each(|(_, done)| drop(done.send(Err(error.clone()))));
                failures = 0;
            }
        }
    }
}

impl OpenPack {
    async fn take(cluster: &Cluster, class: PackClass, reserve: Reserve) -> Result<Self, BlockError> {
        let small_files::Pack { pack: id, epoch, end, size } = match cluster.ask(small_files::TakePack(class)).await {
            Err(Error::Mds(MdsError::SessionEnded(_))) => return Err(BlockError::Fenced),
            taken => taken?,
        };
        let lease = callback(|done| cluster.backend().open(id, LeaseMode::Exclusive, false, done)).await?;
        if matches!(lease, Err(OpenError::Mds(MdsError::StaleEpoch { .. } | MdsError::NotFound(_)))) {
            return Err(BlockError::Fenced);
        }
        let held = Rc::new(HeldPack(
            lease.map_err(|error| {
                cluster.backend().call(MdsRequest::LeaseRelease { leases: vec![(id, epoch)] }, Box::new(|_| ()));
                Error::from(error)
            })?,
            reserve,
        ));
        // Under any later lease, another writer may have moved the end.
        if held.0.epoch().0 != epoch.0 + 1 {
            return Err(BlockError::Fenced);
        }
        let mut tail = Vec::new();
        let used = end % BLOCK_SIZE_U64;
        if used > 0
            && let BlockReply::Data(pieces) = held.run(BlockOp::Read { offset: end - used, len: used as u32 }).await?
        {
            pieces.iter().for_each(|piece| tail.extend_from_slice(piece));
        }
        if end > 0 {
            // An earlier writer may have left records that nothing points to (P5).
            let offset = end.next_multiple_of(BLOCK_SIZE_U64);
            held.run(BlockOp::WriteZeroes { offset, len: size - offset, fua: true }).await?;
        }
        Ok(Self { id, held, end, size, tail, writes: 0 })
    }

    /// Writes as many of the waiting records as fit. None when the pack is full. After an error it is not used again.
    async fn append(mut self, cluster: &Cluster, waiting: &mut VecDeque<Request>) -> Result<Option<Self>, BlockError> {
        let offset = self.end - self.tail.len() as u64;
        let mut bytes = std::mem::take(&mut self.tail);
        let mut pointers = Vec::new();
        for (NewRecord { file, pointer, body }, _) in waiting.iter() {
            let pointer = Pointer { pack: self.id, offset: self.end as u32, ..*pointer };
            if pointer.end() > self.size || bytes.len() >= WRITE_SIZE_MAX {
                break;
            }
            record::encode(*file, &pointer, body, &mut bytes);
            self.end = pointer.end();
            pointers.push(pointer);
        }
        if pointers.is_empty() {
            return Ok(None);
        }
        self.tail = bytes[bytes.len() / BLOCK_SIZE * BLOCK_SIZE..].to_vec();
        bytes.resize(bytes.len().next_multiple_of(BLOCK_SIZE), 0);
        let write = BlockOp::Write { offset, data: Buf::copy_from(&bytes), fua: true };
        // Only a compaction has a reserve, and it is no user.
        let measured = (self.held.1 == Reserve::None).then(|| Measured::begin(cluster, &write));
        if planted!("pack_pointer_commits_before_its_data") {
            self.held.0.submit(write, Box::new(|_| ()))
        } else {
            let written = self.held.run(write).await;
            if let Some(measured) = measured {
                measured.end(written.is_ok());
            }
            drop(written?)
        }
        let count = pointers.len();
        for (pointer, (_, done)) in pointers.into_iter().zip(waiting.drain(..count)) {
            let written = Written { pointer, epoch: self.held.0.epoch() };
            let _ = done.send(Ok(Placed { written, _pack: Rc::clone(&self.held) }));
        }
        self.writes += 1;
        Ok(Some(self).filter(|pack| pack.writes < WRITES_MAX))
    }
}
