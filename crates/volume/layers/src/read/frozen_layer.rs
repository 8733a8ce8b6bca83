//! One layer, read without a lease. Every request names the epoch at which its chain was read, so a later writer makes
//! it fail with [`Error::Stale`] rather than return that writer's blocks.

use super::ShardReader;
use super::cache::Cache;
use super::missing::Missing;
use super::sealed::Sealed;
use crate::blocks::{self, BlockSet, Blocks, Footprint, WHITEOUT_BLOCK, WINDOW, WhiteoutPage};
use crate::cluster::{Backoff, callback};
use crate::index::Kept;
use crate::{Cluster, Error};
use cairn_client::{FrozenRead, FrozenReply};
use cairn_env::Buf;
use cairn_env::block::BlockError;
use cairn_stdx::planted;
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64, Duration, Epoch};
use cairn_wire::mds::ChunkEntry;
use cairn_wire::mds::ask;
use cairn_wire::mds::layers::{LAYERED_SIZE_MAX, LayerInfo, LayerState};
use futures::lock::Mutex;
use futures::{StreamExt, TryStreamExt};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

/// Map entries fetched at once.
const PAGE_ENTRIES: u64 = 256;
/// Cached pages of the chunk map.
const MAP_PAGES_MAX: usize = 256;
/// Bytes of cached whiteout pages.
const WHITEOUT_BYTES_MAX: usize = 1 << 20;
/// Chunks asked for their extents at once.
const EXTENTS_IN_FLIGHT_MAX: usize = 8;
const RETRY_MAX: Duration = Duration::from_secs(1);

/// Set when the volume is closed or lost: reads stop waiting for servers.
pub(crate) type Cancel = Rc<Cell<bool>>;

/// All chunks from the page's key up to `end`.
struct MapPage {
    end: u64,
    entries: BTreeMap<u64, Rc<ChunkEntry>>,
}

pub(crate) struct FrozenLayer {
    cluster: Cluster,
    pub info: LayerInfo,
    chunk_blocks: u64,
    cancel: Cancel,
    map: RefCell<BTreeMap<u64, Rc<MapPage>>>,
    fetching: Mutex<()>,
    /// Which pages of the whiteout bitmap are mapped, under key zero.
    whiteout_index: Cache<BlockSet>,
    whiteouts: Cache<WhiteoutPage>,
    /// Present when the data volume holds an index in place of the blocks.
    sealed: Option<Sealed>,
    /// Present while the layer arrives.
    missing: Option<Box<Missing>>,
    /// Present for a plain layer that is read through an encrypted clone.
    conversion: Option<Box<super::plain_origin::Conversion>>,
}

impl FrozenLayer {
    pub(crate) fn new(cluster: &Cluster, info: LayerInfo, chunk_size: u64, cancel: &Cancel) -> Self {
        Self {
            sealed: info.sealed.map(|sealed| {
                Sealed::new(ShardReader::new(cluster, info.data, sealed, chunk_size, cancel), sealed.blocks)
            }),
            missing: Missing::of(cluster, &info, cancel).map(Box::new),
            conversion: info.plain_origin.map(super::plain_origin::Conversion::new).map(Box::new),
            cluster: cluster.clone(),
            info,
            chunk_blocks: chunk_size / BLOCK_SIZE_U64,
            cancel: Rc::clone(cancel),
            map: RefCell::default(),
            fetching: Mutex::new(()),
            whiteout_index: Cache::new(1),
            whiteouts: Cache::new(WHITEOUT_BYTES_MAX),
        }
    }

    /// The same without what has not arrived, for counting space.
    pub(crate) fn stored_only(self) -> Self {
        Self { missing: None, ..self }
    }

    fn missing_in(&self, blocks: &Blocks) -> Option<(&Missing, Blocks)> {
        let missing = self.missing.as_deref()?;
        Some((missing, missing.within(blocks)?))
    }

    /// True when what is cached here also holds for `other`. A finished job changes the id or the parent.
    pub(crate) fn is_same(&self, other: &LayerInfo) -> bool {
        let key = |info: &LayerInfo| (info.layer, info.data, info.epoch, info.parent, info.state);
        key(&self.info) == key(other)
    }

    fn cached_page(&self, index: u64) -> Option<Rc<MapPage>> {
        self.map.borrow().range(..=index).next_back().map(|(_, page)| Rc::clone(page)).filter(|page| index < page.end)
    }

    async fn page(&self, index: u64) -> Result<Rc<MapPage>, Error> {
        match self.cached_page(index) {
            Some(page) => Ok(page),
            None => Box::pin(self.fetch_page(index, None)).await,
        }
    }

    /// Fetches the page of `index`, unless another task has meanwhile fetched one that is not `outdated`.
    async fn fetch_page(&self, index: u64, outdated: Option<&Rc<MapPage>>) -> Result<Rc<MapPage>, Error> {
        let _guard = self.fetching.lock().await;
        if let Some(page) = self.cached_page(index).filter(|page| outdated.is_none_or(|old| !Rc::ptr_eq(old, page))) {
            return Ok(page);
        }
        let start = index / PAGE_ENTRIES * PAGE_ENTRIES;
        let mut entries = self.fetch(start, PAGE_ENTRIES as u32 + 1).await?;
        let end = entries.get(PAGE_ENTRIES as usize).map_or(u64::MAX, |next| next.index);
        entries.truncate(PAGE_ENTRIES as usize);
        let page =
            Rc::new(MapPage { end, entries: entries.into_iter().map(|entry| (entry.index, Rc::new(entry))).collect() });
        let mut map = self.map.borrow_mut();
        if map.len() >= MAP_PAGES_MAX {
            map.clear();
        }
        map.insert(start, Rc::clone(&page));
        Ok(page)
    }

    async fn fetch(&self, index: u64, limit: u32) -> Result<Vec<ChunkEntry>, Error> {
        let mut backoff = Backoff::up_to(RETRY_MAX);
        loop {
            let request = ask::layers::Map { data: self.info.data, epoch: self.info.epoch, index, limit };
            match self.cluster.ask(request).await {
                Err(error) if error.is_unavailable() => self.wait(&mut backoff).await?,
                other => return other?.ok_or(Error::Stale),
            }
        }
    }

    async fn wait(&self, backoff: &mut Backoff) -> Result<(), Error> {
        backoff.pause(&self.cluster).await;
        if self.cancel.get() { Err(BlockError::Closed.into()) } else { Ok(()) }
    }

    /// Asks the replicas of the chunk that holds `blocks` until they answer. None when there is no such chunk.
    async fn ask(&self, blocks: &Blocks, extents: bool) -> Result<Option<FrozenReply>, Error> {
        let index = blocks.start / self.chunk_blocks;
        let base = index * self.chunk_blocks;
        // A revocation fences one epoch more, which no writer of a frozen layer ever gets. The next writer of a head
        // may, but the footprint of a head that was not released is an estimate in any case.
        let is_abandoned = self.info.state == LayerState::Head && !self.info.held && !self.info.clean;
        let is_estimate = is_abandoned && (extents || blocks.start >= WHITEOUT_BLOCK);
        let epoch = Epoch(self.info.epoch.0 + u64::from(self.info.state.is_fixed() || is_estimate));
        let mut backoff = Backoff::up_to(RETRY_MAX);
        let mut page = self.page(index).await?;
        loop {
            let Some(entry) = page.entries.get(&index).cloned() else { return Ok(None) };
            let within = (blocks.start - base) as u32..(blocks.end - base) as u32;
            let read = FrozenRead { volume: self.info.data, epoch, entry: Rc::clone(&entry), blocks: within, extents };
            let failure = match callback(|done| self.cluster.backend().read_frozen(read, done)).await? {
                FrozenReply::Stale => return Err(Error::Stale),
                reply @ (FrozenReply::Data(_) | FrozenReply::Extents(..)) => return Ok(Some(reply)),
                FrozenReply::Unavailable => {
                    Box::pin(self.wait(&mut backoff)).await?;
                    // Without metadata servers the known replicas are all there is to try.
                    if self.cluster.backend().is_served() {
                        page = Box::pin(self.fetch_page(index, Some(&page))).await?;
                    }
                    continue;
                }
                failure => failure,
            };
            // The chunk may have moved or been freed. Only a map lookup that starts after the servers' answers can
            // tell.
            let now = Box::pin(self.fetch(index, 1)).await?.pop();
            if now.is_none_or(|now| (now.chunk, now.version) != (entry.chunk, entry.version)) {
                page = Box::pin(self.fetch_page(index, Some(&page))).await?;
            } else if let FrozenReply::Damaged(detail) = failure {
                return Err(BlockError::Damaged { offset: blocks.start * BLOCK_SIZE_U64, detail }.into());
            } else {
                return Ok(None);
            }
        }
    }

    /// The stored blocks of a run within one aligned piece.
    pub(crate) async fn read(&self, blocks: Blocks) -> Result<Buf, Error> {
        let first = blocks.start;
        let stored = match (&self.sealed, self.missing_in(&blocks)) {
            (Some(sealed), _) => Box::pin(sealed.read(self, blocks, self.cluster.backend().workers())).await?,
            (None, Some((missing, part))) => Box::pin(self.read_arriving(blocks, missing, part)).await?,
            (None, None) => self.read_replicated(blocks).await?,
        };
        match &self.conversion {
            Some(conversion) => Box::pin(conversion.apply(&self.cluster, first, &stored)).await,
            None => Ok(stored),
        }
    }

    /// Reads a run of which `part` is missing.
    async fn read_arriving(&self, blocks: Blocks, missing: &Missing, part: Blocks) -> Result<Buf, Error> {
        let fetched = missing.read(part.clone()).await?;
        if part == blocks {
            return Ok(fetched);
        }
        let arrived = blocks.start..part.start;
        let stored = if arrived.is_empty() { Buf::default() } else { self.read_replicated(arrived).await? };
        Ok(blocks::concat(&[stored, fetched, blocks::zeros(&(part.end..blocks.end))]).freeze())
    }

    /// The blocks of the data volume.
    pub(crate) async fn read_replicated(&self, blocks: Blocks) -> Result<Buf, Error> {
        match self.ask(&blocks, false).await {
            Ok(Some(FrozenReply::Data(data))) => Ok(data),
            Ok(_) => Ok(blocks::zeros(&blocks)),
            // Each replica has a damaged block, but perhaps not the same one.
            Err(error) if error.is_damaged() && blocks.end - blocks.start > 1 => {
                let middle = blocks.start.midpoint(blocks.end);
                let front = Box::pin(self.read_replicated(blocks.start..middle)).await?;
                Ok(blocks::concat(&[front, Box::pin(self.read_replicated(middle..blocks.end)).await?]).freeze())
            }
            Err(error) => Err(error),
        }
    }

    /// An upper bound of the blocks in the data volume.
    pub(crate) async fn mapped(&self, blocks: Blocks) -> Result<BlockSet, Error> {
        let mut index = blocks.start / self.chunk_blocks;
        let end = blocks.end.div_ceil(self.chunk_blocks);
        let mut parts = Vec::new();
        while index < end {
            let page = self.page(index).await?;
            let starts = page.entries.range(index..end).map(|(index, _)| index * self.chunk_blocks);
            parts.extend(starts.map(|start| start.max(blocks.start)..(start + self.chunk_blocks).min(blocks.end)));
            index = page.end;
        }
        let answers =
            futures::stream::iter(parts).map(|part| self.mapped_in_chunk(part)).buffered(EXTENTS_IN_FLIGHT_MAX);
        Ok(answers.try_concat().await?.into_iter().collect())
    }

    async fn mapped_in_chunk(&self, mut blocks: Blocks) -> Result<Vec<Blocks>, Error> {
        let base = blocks.start / self.chunk_blocks * self.chunk_blocks;
        let mut mapped = Vec::new();
        while !blocks.is_empty() {
            match self.ask(&blocks, true).await {
                Ok(Some(FrozenReply::Extents(runs, next))) => {
                    let at = |block: u32| (base + u64::from(block)).clamp(blocks.start, blocks.end);
                    mapped.extend(runs.iter().map(|run| at(run.start)..at(run.end)).filter(|run| !run.is_empty()));
                    match next.map_or(blocks.end, at) {
                        next if next > blocks.start => blocks.start = next,
                        _ => return Err(Error::Failed("a chunk server's list of extents does not advance".into())),
                    }
                }
                Ok(_) => break,
                // Whoever reads these blocks gets the error.
                Err(error) if error.is_damaged() => return Ok([mapped, vec![blocks]].concat()),
                Err(error) => return Err(error),
            }
        }
        Ok(mapped)
    }

    async fn whiteout_pages(&self) -> Result<Rc<BlockSet>, Error> {
        let bitmap = WHITEOUT_BLOCK..WHITEOUT_BLOCK + LAYERED_SIZE_MAX / BLOCK_SIZE_U64 / WINDOW;
        self.whiteout_index.get(0, async || Ok((self.mapped(bitmap).await?, 1))).await
    }

    /// A lower bound of the first of `blocks` that the layer has or whites out; none if it has nothing there.
    pub(super) async fn first_used(&self, blocks: Blocks) -> Result<Option<u64>, Error> {
        let stored = match &self.sealed {
            Some(sealed) => sealed.first_indexed(self, &blocks).await?,
            None => self.first_in_chunk(&blocks).await?,
        };
        let mut whiteout = None;
        if self.info.parent.is_some() {
            let wanted = WHITEOUT_BLOCK + blocks.start / WINDOW..u64::MAX;
            let pages = self.whiteout_pages().await?;
            whiteout = pages.overlapping(&wanted).next().map(|run| (run.start - WHITEOUT_BLOCK) * WINDOW);
        }
        let missing = self.missing_in(&blocks).map(|(_, part)| part.start);
        let first = stored.into_iter().chain(whiteout).chain(missing).min();
        Ok(first.map(|first| first.max(blocks.start)).filter(|first| *first < blocks.end))
    }

    /// The start of the first chunk that overlaps `blocks`.
    async fn first_in_chunk(&self, blocks: &Blocks) -> Result<Option<u64>, Error> {
        let mut index = blocks.start / self.chunk_blocks;
        let end = blocks.end.div_ceil(self.chunk_blocks);
        while index < end {
            let page = self.page(index).await?;
            if let Some((found, _)) = page.entries.range(index..end).next() {
                return Ok(Some(found * self.chunk_blocks));
            }
            index = page.end;
        }
        Ok(None)
    }

    /// The whiteouts of the window that contains `block`.
    pub(crate) async fn whiteouts(&self, block: u64) -> Result<WhiteoutPage, Error> {
        if self.info.parent.is_none() {
            return Ok(WhiteoutPage::default());
        }
        let at = WHITEOUT_BLOCK + block / WINDOW;
        if !self.whiteout_pages().await?.contains(&at) {
            return Ok(WhiteoutPage::default());
        }
        let load = async || Ok((WhiteoutPage::read(&self.read_replicated(at..at + 1).await?), BLOCK_SIZE));
        Ok(WhiteoutPage::clone(&*self.whiteouts.get(at, load).await?))
    }

    /// The blocks of a sealed layer within one window, by ascending stripes.
    pub(crate) async fn stripes(&self, blocks: Blocks) -> Result<Vec<Kept>, Error> {
        self.sealed.as_ref().expect("only a sealed layer has stripes").stripes(self, blocks).await
    }

    /// The bytes that the layer's `footprint` in a window takes, without replicas and parity.
    pub(crate) async fn packed_size(&self, window: &Blocks, footprint: &Footprint) -> Result<u64, Error> {
        if !self.info.sealed.is_some_and(|sealed| sealed.form.encoding.compression.is_on()) {
            return Ok(blocks::bytes_in(&footprint.data));
        }
        Ok(self.stripes(window.clone()).await?.iter().map(|kept| kept.packed_count * BLOCK_SIZE_U64).sum())
    }

    /// The footprint within one window.
    pub(crate) async fn footprint(&self, blocks: Blocks) -> Result<Footprint, Error> {
        let stored = async {
            match &self.sealed {
                Some(sealed) => sealed.present(self, blocks.clone()).await,
                None => self.mapped(blocks.clone()).await,
            }
        };
        let (mut data, page) = futures::try_join!(stored, self.whiteouts(blocks.start))?;
        if let Some((missing, part)) = self.missing_in(&blocks).filter(|_| !planted!("missing_blocks_are_holes")) {
            data.extend(Box::pin(missing.touched(part)).await?);
        }
        Ok(Footprint { data, whiteouts: page.covered(blocks) })
    }
}
