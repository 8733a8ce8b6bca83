//! Lists the contents of a stopped chunk server for a metadata recovery (I21). The store is opened normally, with a
//! replay of its log, on a disk that the caller provides.

use crate::lineage::Lineage;
use crate::tag::{ChunkTag, CopyState};
use cairn_env::{DiskDone, DiskRequest};
use cairn_meta::recover::{FoundCopy, FoundHeader, FoundStart, is_header_chunk};
use cairn_store::{OpenError, Store, StoreError, StoreOptions, StoreOutput, StoreReply, StoreRequest};
use cairn_types::{BLOCK_SIZE, ChunkId, ChunkVersion, CsId, Epoch, VolumeId};
use cairn_wire::layer_header::{LayerHeader, StripeHeader};
use cairn_wire::mds::archive::is_archive;
use cairn_wire::mds::small_files::is_pack;
use std::collections::{BTreeMap, BTreeSet};

/// Packs of each kind that are read. That is up to 16 GiB of a store.
const PACKS_READ_MAX: usize = 256;
/// A pack of 32 MiB with this many blocks has no space for the largest record.
const FULL_PACK_BLOCKS: u32 = 8176;

/// Takes the id and the bytes of a pack, or of a chunk of a log archive.
pub type OnContent<'a> = &'a mut dyn FnMut(VolumeId, &[u8]);

/// Why a store cannot be listed.
#[derive(Debug, thiserror::Error)]
pub enum ScanError {
    /// It does not open.
    #[error("the store does not open")]
    Open(#[source] OpenError),
    /// It opens, and something in it cannot be read.
    #[error("the store cannot be read")]
    Read(#[source] StoreError),
    /// The store neither answers nor issues a disk request.
    #[error("the store does not respond")]
    Silent,
}

/// All that a chunk server's store knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Held {
    /// Number of the disk among those its server had; none when it never served.
    pub disk: Option<u32>,
    pub start: FoundStart,
    /// Bytes it can store.
    pub capacity: u64,
    /// Bytes that data and index occupy.
    pub used: u64,
    /// Highest epoch seen of each volume: fenced, settled or in the tail.
    pub epochs: Vec<(VolumeId, Epoch)>,
    pub copies: Vec<FoundCopy>,
    /// Other chunk servers that its replicas mention.
    pub mentioned: Vec<CsId>,
}

/// Lists a store of `size` bytes whose disk is reached through `run`.
///
/// # Errors
/// [`ScanError`].
pub fn scan(size: u64, options: StoreOptions, run: impl FnMut(DiskRequest) -> DiskDone) -> Result<Held, ScanError> {
    Ok(scan_with_layers(size, options, run)?.0)
}

/// As [`scan`], and reads the headers of layers.
///
/// # Errors
/// [`ScanError`].
pub fn scan_with_layers(
    size: u64,
    options: StoreOptions,
    run: impl FnMut(DiskRequest) -> DiskDone,
) -> Result<(Held, Vec<FoundHeader>), ScanError> {
    scan_store(Store::new(size, options), run, None)
}

/// Scans a store that has not been started. `on_content` gets the bytes of the packs that small files may have moved to
/// lately: the newest, and the newest of those that are not full. It also gets the replicas of log archives.
///
/// # Errors
/// As [`scan`].
pub fn scan_store(
    store: Store,
    mut run: impl FnMut(DiskRequest) -> DiskDone,
    on_content: Option<OnContent<'_>>,
) -> Result<(Held, Vec<FoundHeader>), ScanError> {
    list_contents(Stopped::new(store, &mut run), on_content)
}

fn list_contents(
    mut stopped: Stopped<'_>,
    on_content: Option<OnContent<'_>>,
) -> Result<(Held, Vec<FoundHeader>), ScanError> {
    stopped.open()?;
    let (copies, mentioned) = stopped.copies()?;
    let stats = stopped.store.stats();
    let lineage = Lineage::decode(&stopped.store.label());
    let epochs = stopped.epochs();
    let headers = copies.iter().filter_map(|copy| stopped.header(copy)).collect();
    if let Some(on_content) = on_content {
        let packs = || copies.iter().rev().filter(|copy| is_pack(copy.volume) && copy.index == 0 && copy.whole);
        let open = packs().skip(PACKS_READ_MAX).filter(|copy| copy.mapped_blocks < FULL_PACK_BLOCKS);
        for copy in packs().take(PACKS_READ_MAX).chain(open.take(PACKS_READ_MAX)) {
            on_content(copy.volume, &stopped.content(copy));
        }
        for copy in copies.iter().filter(|copy| is_archive(copy.volume) && copy.mapped_blocks > 0) {
            on_content(copy.volume, &stopped.readable_content(copy));
        }
    }
    let held = Held {
        disk: lineage.disk(),
        start: lineage.last_start(),
        capacity: stats.capacity_bytes,
        used: stats.used_bytes,
        epochs,
        copies,
        mentioned,
    };
    Ok((held, headers))
}

pub(crate) type RunRequest<'a> = &'a mut dyn FnMut(DiskRequest) -> DiskDone;

/// The store of a stopped server, on a disk that completes each request at once.
pub(crate) struct Stopped<'a> {
    pub store: Store,
    run: RunRequest<'a>,
    out: StoreOutput,
    token: u64,
}

impl<'a> Stopped<'a> {
    pub fn new(store: Store, run: RunRequest<'a>) -> Self {
        Self { store, run, out: StoreOutput::default(), token: 0 }
    }

    /// Makes many changes with few flushes.
    pub fn ask_all(&mut self, requests: impl IntoIterator<Item = StoreRequest>) -> Result<(), ScanError> {
        requests.into_iter().for_each(|request| self.store.submit(0, request, &mut self.out));
        self.drain();
        self.out.done.drain(..).try_for_each(|(_, result)| result.map(drop)).map_err(ScanError::Read)
    }

    /// Runs the store's disk requests until it is idle.
    fn drain(&mut self) {
        loop {
            self.store.turn(&mut self.out);
            let requests = std::mem::take(&mut self.out.disk);
            if requests.is_empty() {
                return;
            }
            for request in requests {
                let done = (self.run)(request);
                self.store.disk_done(done, &mut self.out);
            }
        }
    }

    pub fn open(&mut self) -> Result<(), ScanError> {
        self.store.start(&mut self.out);
        self.drain();
        match self.out.opened.take() {
            Some(Ok(_)) => Ok(()),
            Some(Err(error)) => Err(ScanError::Open(error)),
            None => Err(ScanError::Silent),
        }
    }

    fn ask(&mut self, request: StoreRequest) -> Result<StoreReply, ScanError> {
        self.token += 1;
        self.store.submit(self.token, request, &mut self.out);
        self.drain();
        let at = self.out.done.iter().position(|(token, _)| *token == self.token).ok_or(ScanError::Silent)?;
        self.out.done.swap_remove(at).1.map_err(ScanError::Read)
    }

    fn epochs(&self) -> Vec<(VolumeId, Epoch)> {
        let mut epochs: BTreeMap<VolumeId, Epoch> = BTreeMap::new();
        for volume in self.store.volumes(VolumeId(0)) {
            let fence = self.store.fence(volume).unwrap_or_default();
            let tail = self.store.tail(volume).map(|entry| entry.epoch).max().unwrap_or_default();
            epochs.insert(volume, fence.max(self.store.settled(volume).0).max(tail));
        }
        epochs.into_iter().collect()
    }

    fn copies(&mut self) -> Result<(Vec<FoundCopy>, Vec<CsId>), ScanError> {
        let mut mentioned = BTreeSet::new();
        let mut copies = Vec::new();
        let mut highest: BTreeMap<VolumeId, u64> = BTreeMap::new();
        for (chunk, info) in self.store.chunks() {
            let tag = ChunkTag::decode(&info.tag);
            let (whole, lost) = match tag.as_ref().map(|tag| &tag.state) {
                Ok(CopyState::Whole) => (true, None),
                Ok(CopyState::Rebuilt { lost, .. }) => (true, *lost),
                Ok(CopyState::Rebuilding { .. }) | Err(_) => (false, None),
            };
            let (set_version, replicas) = tag.map(|tag| (tag.set_version, tag.replicas)).unwrap_or_default();
            mentioned.extend(replicas.iter().map(|replica| replica.cs));
            // Chunks are made ahead of writes: the last one may hold nothing, and the data end in one before it.
            // The header of a layer lies behind its data.
            if info.mapped_blocks > 0 && !is_header_chunk(info.index, info.block_count) {
                let top = highest.entry(info.volume).or_default();
                *top = (*top).max(info.index);
            }
            copies.push(FoundCopy {
                chunk,
                volume: info.volume,
                index: info.index,
                version: info.version,
                block_count: info.block_count,
                mapped_blocks: info.mapped_blocks,
                end_block: None,
                whole,
                set_version,
                replicas,
                lost,
            });
        }
        let is_last = |copy: &&mut FoundCopy| {
            let is_highest = highest.get(&copy.volume) == Some(&copy.index);
            copy.mapped_blocks > 0 && (is_highest || is_header_chunk(copy.index, copy.block_count))
        };
        for copy in copies.iter_mut().filter(is_last) {
            copy.end_block = match self.end_block(copy.chunk) {
                // The end only refines the size of the volume, so the replica is listed without it.
                Err(ScanError::Read(StoreError::Io(_))) => None,
                found => Some(found?),
            };
        }
        copies.sort_by_key(|copy| (copy.volume, copy.index, copy.chunk));
        Ok((copies, mentioned.into_iter().collect()))
    }

    /// The header of a layer or a shard in a replica. One that cannot be read here may be found on another server.
    fn header(&mut self, copy: &FoundCopy) -> Option<FoundHeader> {
        if !copy.whole || !is_header_chunk(copy.index, copy.block_count) {
            return None;
        }
        let request = StoreRequest::Read { chunk: copy.chunk, first_block: 0, block_count: 1 };
        let StoreReply::Data(read) = self.ask(request).ok()? else { return None };
        let block = read.data.first()?;
        let header = LayerHeader::decode(block);
        let stripe = StripeHeader::decode(block);
        (header.is_some() || stripe.is_some()).then_some(FoundHeader {
            data: copy.volume,
            version: copy.version,
            header,
            stripe,
        })
    }

    /// The bytes of a replica, up to the first that cannot be read.
    fn content(&mut self, copy: &FoundCopy) -> Vec<u8> {
        let end = copy.end_block.unwrap_or(0);
        let mut bytes = Vec::new();
        for first_block in (0..end).step_by(256) {
            let request =
                StoreRequest::Read { chunk: copy.chunk, first_block, block_count: (end - first_block).min(256) };
            let Ok(StoreReply::Data(read)) = self.ask(request) else { break };
            read.data.iter().for_each(|piece| bytes.extend_from_slice(piece));
        }
        bytes
    }

    /// The bytes of a replica, with zeros for the blocks that cannot be read.
    fn readable_content(&mut self, copy: &FoundCopy) -> Vec<u8> {
        let mut bytes = Vec::new();
        let end = self.end_block(copy.chunk).unwrap_or(copy.block_count);
        let mut step = 256;
        while let first_block = (bytes.len() / BLOCK_SIZE) as u32
            && first_block < end
        {
            let request =
                StoreRequest::Read { chunk: copy.chunk, first_block, block_count: (end - first_block).min(step) };
            match self.ask(request) {
                Ok(StoreReply::Data(read)) => read.data.iter().for_each(|piece| bytes.extend_from_slice(piece)),
                _ if step > 1 => step = 1,
                _ => bytes.resize(bytes.len() + BLOCK_SIZE, 0),
            }
        }
        bytes
    }

    /// One past the last block that holds data.
    fn end_block(&mut self, chunk: ChunkId) -> Result<u32, ScanError> {
        let mut end = 0;
        let mut from_block = 0;
        loop {
            let request = StoreRequest::ChangedSince { chunk, version: ChunkVersion(0), from_block, limit: 1024 };
            let StoreReply::Changed { ranges, next } = self.ask(request)? else { return Err(ScanError::Silent) };
            let mapped = ranges.iter().filter(|range| range.mapped);
            end = mapped.map(|range| range.first_block + range.block_count).max().unwrap_or(0).max(end);
            match next {
                Some(next) => from_block = next,
                None => return Ok(end),
            }
        }
    }
}
