//! A layer under a lease: the head of a volume, a head that is closing, or the target of a job.
//!
//! The caller keeps overlapping operations apart and passes whole blocks.

use crate::blocks::{self, BlockSet, Blocks, Footprint, HEADER_BLOCK, REGION, WHITEOUT_BLOCK, WINDOW, WhiteoutPage};
use crate::cluster::callback;
use crate::{Cluster, Error, Lease};
use cairn_client::SizeRule;
use cairn_env::Buf;
use cairn_env::block::{BlockError, BlockOp, BlockReply};
use cairn_stdx::{FixedMap, planted};
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64, Reserve, VolumeId};
use cairn_wire::layer_header::LayerHeader;
use cairn_wire::mds::LeaseMode;
use futures::lock::Mutex;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

/// Regions whose presence is cached: 512 GiB of a volume in 16 MiB.
const REGIONS_MAX: usize = 32_768;
/// Cached pages of the whiteout bitmap.
const PAGES_MAX: usize = 4096;

/// How blocks are written.
#[derive(Clone, Copy)]
pub(crate) struct WriteMode {
    pub fua: bool,
    pub reserve: Reserve,
}

impl WriteMode {
    /// For a job that frees the source of what it writes.
    pub(crate) const MOVE: Self = Self { fua: false, reserve: Reserve::Move };
    /// For any other job.
    pub(crate) const COPY: Self = Self { fua: false, reserve: Reserve::None };
}

/// Which blocks of a region the layer may have.
struct Presence {
    bits: RefCell<[u64; REGION as usize / 64]>,
    is_loaded: Cell<bool>,
    loading: Mutex<()>,
}

/// The cached regions, and the order in which they were added.
type Regions = (FixedMap<u64, Rc<Presence>>, VecDeque<u64>);

impl Presence {
    fn set(&self, blocks: Blocks) {
        let mut bits = self.bits.borrow_mut();
        blocks.map(|block| (block % REGION) as usize).for_each(|bit| bits[bit / 64] |= 1 << (bit % 64));
    }

    fn has(&self, block: u64) -> bool {
        let bit = (block % REGION) as usize;
        self.bits.borrow()[bit / 64] >> (bit % 64) & 1 == 1
    }
}

/// Dropping it releases the lease.
pub(crate) struct OpenLayer {
    pub data: VolumeId,
    pub lease: Box<dyn Lease>,
    /// The marker block, once the layer is known to have a parent.
    marker: RefCell<Option<Buf>>,
    /// False for a plain volume, whose ranges the client checks against its size.
    is_unbounded: Cell<bool>,
    presence: RefCell<Regions>,
    whiteouts: RefCell<FixedMap<u64, WhiteoutPage>>,
    /// Held while a page of the bitmap is loaded or changed.
    whiteout_lock: Mutex<()>,
    header: RefCell<Option<LayerHeader>>,
}

impl Drop for OpenLayer {
    fn drop(&mut self) {
        self.lease.release(Box::new(|| ()));
    }
}

impl OpenLayer {
    pub(crate) async fn open(cluster: &Cluster, data: VolumeId, mode: LeaseMode) -> Result<Self, Error> {
        // Wrapped in the callback, so that the lease goes back if nobody waits for it any more.
        let opened = callback(|done| {
            let wrap = move |lease: Result<_, _>| done(lease.map(|lease| Self::new(data, lease)));
            cluster.backend().open(data, mode, true, Box::new(wrap));
        });
        Ok(opened.await??)
    }

    fn new(data: VolumeId, lease: Box<dyn Lease>) -> Self {
        Self {
            data,
            lease,
            marker: RefCell::default(),
            is_unbounded: Cell::new(false),
            presence: RefCell::default(),
            whiteouts: RefCell::default(),
            whiteout_lock: Mutex::new(()),
            header: RefCell::default(),
        }
    }

    /// Makes this a layer of a chain. `marker` is given when it has a parent.
    pub(crate) fn join_chain(&self, marker: Option<&Buf>) {
        self.is_unbounded.set(true);
        self.lease.set_rule(SizeRule::File);
        *self.marker.borrow_mut() = marker.cloned();
    }

    pub(crate) fn has_parent(&self) -> bool {
        self.marker.borrow().is_some()
    }

    pub(crate) async fn run(&self, op: BlockOp) -> Result<BlockReply, Error> {
        self.run_reserved(op, Reserve::None).await
    }

    async fn run_reserved(&self, op: BlockOp, reserve: Reserve) -> Result<BlockReply, Error> {
        let is_bounded = !self.is_unbounded.get();
        let outcome = callback(|done| {
            // The header of a plain volume lies beyond its end.
            is_bounded.then(|| self.lease.set_rule(SizeRule::File));
            self.lease.submit_reserved(op, reserve, done);
            is_bounded.then(|| self.lease.set_rule(SizeRule::Fixed));
        });
        Ok(outcome.await??)
    }

    pub(crate) async fn release(&self) {
        let _ = callback(|done| self.lease.release(Box::new(move || done(())))).await;
    }

    /// Reads blocks as they are stored, without interpreting markers or whiteouts.
    pub(crate) async fn read(&self, blocks: Blocks) -> Result<Buf, Error> {
        let op = BlockOp::Read { offset: blocks.start * BLOCK_SIZE_U64, len: blocks::bytes(&blocks) as u32 };
        match self.run(op).await? {
            BlockReply::Data(mut pieces) if pieces.len() == 1 => Ok(pieces.remove(0)),
            BlockReply::Data(pieces) => Ok(blocks::concat(&pieces).freeze()),
            other => unreachable!("a read is answered by {other:?}"),
        }
    }

    /// Writes blocks so that they read back the same: over a parent, zeros are stored as the marker.
    pub(crate) async fn write(&self, first: u64, mut data: Buf, mode: WriteMode) -> Result<(), Error> {
        if let Some(marker) = self.marker.borrow().as_ref().filter(|_| !planted!("zeros_stored_as_holes")) {
            data = blocks::mark_zeros(data, marker);
        }
        let blocks = first..first + (data.len() / BLOCK_SIZE) as u64;
        let outcome = self
            .run_reserved(BlockOp::Write { offset: first * BLOCK_SIZE_U64, data, fua: mode.fua }, mode.reserve)
            .await;
        // Noted afterwards: a region that began to load while the write was in flight may have missed it.
        for part in blocks::split(blocks, REGION) {
            if let Some(presence) = self.presence.borrow().0.get(&(part.start / REGION)) {
                presence.set(part);
            }
        }
        outcome.map(drop)
    }

    /// Makes blocks read as zeros and frees their space, for a job that moves them here.
    pub(crate) async fn zero(&self, blocks: Blocks) -> Result<(), Error> {
        self.zero_within(blocks, u64::MAX, WriteMode::MOVE, false).await
    }

    /// The same in a layer that has no block from `end` on. `is_discard` tolerates lost chunks as the core does.
    pub(crate) async fn zero_within(
        &self,
        blocks: Blocks,
        end: u64,
        mode: WriteMode,
        is_discard: bool,
    ) -> Result<(), Error> {
        let mut whole = blocks.clone();
        let fua = mode.fua;
        if self.has_parent() {
            let edges;
            (whole, edges) = blocks::granules(&blocks);
            for edge in edges {
                self.write(edge.start, blocks::zeros(&edge), mode).await?;
            }
            // Durable first: a hole without its whiteout would show what the parent has.
            for part in blocks::split(whole.clone(), WINDOW).filter(|_| !planted!("discard_without_whiteout")) {
                match self.white_out(part.clone(), end).await {
                    Err(error) if error.is_damaged() => {
                        self.unmap(whole.start..part.start, fua, is_discard).await?;
                        self.zero_by_markers(part.clone(), fua).await?;
                        whole.start = part.end;
                    }
                    outcome => outcome?,
                }
            }
        }
        self.unmap(whole, fua, is_discard).await
    }

    /// Removes blocks from this layer, so that those of its ancestors show.
    pub(crate) async fn unmap(&self, blocks: Blocks, fua: bool, is_discard: bool) -> Result<(), Error> {
        let offset = blocks.start * BLOCK_SIZE_U64;
        let len = blocks::bytes(&blocks);
        let op = if is_discard { BlockOp::Discard { offset, len } } else { BlockOp::WriteZeroes { offset, len, fua } };
        self.run(op).await.map(drop)
    }

    /// Without the bitmap, only markers hide what the parent has.
    async fn zero_by_markers(&self, blocks: Blocks, fua: bool) -> Result<(), Error> {
        for piece in blocks::split(blocks, blocks::PIECE) {
            self.write(piece.start, blocks::zeros(&piece), WriteMode { fua, reserve: Reserve::None }).await?;
        }
        Ok(())
    }

    /// A lost page of the bitmap is replaced if none of its bits matters any more.
    async fn white_out(&self, blocks: Blocks, end: u64) -> Result<(), Error> {
        let _guard = self.whiteout_lock.lock().await;
        let number = blocks.start / WINDOW;
        let is_all = blocks.start == number * WINDOW && blocks.end >= end.min((number + 1) * WINDOW);
        let (old, blocks) = match self.load_page(number).await {
            // Blocks that a shrink has truncated stay hidden too.
            Err(error) if error.is_damaged() && is_all => {
                (WhiteoutPage::default(), blocks.start..blocks.start + WINDOW)
            }
            page => (page?, blocks),
        };
        let new = old.with(blocks);
        if let Some(data) = new.stored().filter(|_| new != old) {
            let op =
                BlockOp::Write { offset: (WHITEOUT_BLOCK + number) * BLOCK_SIZE_U64, data: data.clone(), fua: true };
            let reserve = if planted!("discard_needs_space") { Reserve::None } else { Reserve::Record };
            if let Err(error) = self.run_reserved(op, reserve).await {
                self.whiteouts.borrow_mut().remove(&number);
                return Err(error);
            }
            self.whiteouts.borrow_mut().insert(number, new);
        }
        Ok(())
    }

    /// The caller holds the whiteout lock.
    async fn load_page(&self, number: u64) -> Result<WhiteoutPage, Error> {
        if let Some(page) = self.whiteouts.borrow().get(&number) {
            return Ok(page.clone());
        }
        let page = WhiteoutPage::read(&self.read(WHITEOUT_BLOCK + number..WHITEOUT_BLOCK + number + 1).await?);
        let mut pages = self.whiteouts.borrow_mut();
        if pages.len() >= PAGES_MAX {
            pages.clear();
        }
        pages.insert(number, page.clone());
        Ok(page)
    }

    /// The whiteouts of the window that contains `block`.
    pub(crate) async fn whiteouts(&self, block: u64) -> Result<WhiteoutPage, Error> {
        let cached = self.whiteouts.borrow().get(&(block / WINDOW)).cloned();
        match cached {
            Some(page) => Ok(page),
            None if !self.has_parent() => Ok(WhiteoutPage::default()),
            None => {
                let _guard = self.whiteout_lock.lock().await;
                self.load_page(block / WINDOW).await
            }
        }
    }

    /// The runs of `blocks`, which lie in one region, and whether the layer may have each.
    pub(crate) async fn may_have(&self, blocks: Blocks) -> Result<Vec<(bool, Blocks)>, Error> {
        if !self.has_parent() {
            return Ok(vec![(true, blocks)]);
        }
        let region = blocks.start / REGION;
        let presence = self.presence_of(region);
        if !presence.is_loaded.get() {
            let _guard = presence.loading.lock().await;
            if !presence.is_loaded.get() {
                self.mapped(region * REGION..(region + 1) * REGION)
                    .await?
                    .into_iter()
                    .for_each(|run| presence.set(run));
                presence.is_loaded.set(true);
            }
        }
        Ok(blocks::runs_by(blocks, 1, |block| presence.has(block)).collect())
    }

    /// An entry that is evicted while in use misses later writes, but those are outside the blocks its user has locked.
    fn presence_of(&self, region: u64) -> Rc<Presence> {
        let (regions, order) = &mut *self.presence.borrow_mut();
        if let Some(presence) = regions.get(&region) {
            return Rc::clone(presence);
        }
        if let Some(oldest) = (order.len() >= cairn_stdx::limit!(REGIONS_MAX, 1)).then(|| order.pop_front()).flatten() {
            regions.remove(&oldest);
        }
        let fresh = Presence { bits: RefCell::new([0; _]), is_loaded: Cell::new(false), loading: Mutex::new(()) };
        order.push_back(region);
        Rc::clone(regions.entry(region).or_insert(Rc::new(fresh)))
    }

    async fn mapped(&self, mut blocks: Blocks) -> Result<BlockSet, Error> {
        let mut mapped = BlockSet::new();
        while !blocks.is_empty() {
            let op = BlockOp::Extents { offset: blocks.start * BLOCK_SIZE_U64, len: blocks::bytes(&blocks) };
            let BlockReply::Extents(extents) = self.run(op).await? else { unreachable!("extents were asked for") };
            let last = extents.last().ok_or_else(|| BlockError::Other("no extents were returned".into()))?;
            blocks.start = (last.offset + last.len) / BLOCK_SIZE_U64;
            let data = extents.iter().filter(|extent| extent.data && extent.len > 0);
            mapped.extend(
                data.map(|extent| extent.offset / BLOCK_SIZE_U64..(extent.offset + extent.len) / BLOCK_SIZE_U64),
            );
        }
        Ok(mapped)
    }

    /// A lower bound of the first of `blocks` that is mapped, or their end.
    pub(crate) async fn hole_end(&self, blocks: Blocks) -> Result<u64, Error> {
        if blocks.is_empty() {
            return Ok(blocks.start);
        }
        let op = BlockOp::Extents { offset: blocks.start * BLOCK_SIZE_U64, len: blocks::bytes(&blocks) };
        let BlockReply::Extents(extents) = self.run(op).await? else { unreachable!("extents were asked for") };
        let hole = extents.iter().take_while(|extent| !extent.data).last();
        Ok(hole.map_or(blocks.start, |hole| (hole.offset + hole.len) / BLOCK_SIZE_U64))
    }

    /// The footprint within one window.
    pub(crate) async fn footprint(&self, blocks: Blocks) -> Result<Footprint, Error> {
        let data = self.mapped(blocks.clone()).await?;
        Ok(Footprint { data, whiteouts: self.whiteouts(blocks.start).await?.covered(blocks) })
    }

    /// Makes `header` durable, unless it is there already.
    pub(crate) async fn write_header(&self, header: LayerHeader) -> Result<(), Error> {
        let known = self.header.borrow().clone();
        let stored = match known {
            Some(known) => Some(known),
            None => self.read(HEADER_BLOCK..HEADER_BLOCK + 1).await.ok().and_then(|block| LayerHeader::decode(&block)),
        };
        if stored.as_ref() != Some(&header) {
            self.write_header_block(&header.encode()).await?;
        }
        *self.header.borrow_mut() = Some(header);
        Ok(())
    }

    pub(crate) async fn write_header_block(&self, block: &[u8]) -> Result<(), Error> {
        let write = BlockOp::Write { offset: HEADER_BLOCK * BLOCK_SIZE_U64, data: Buf::copy_from(block), fua: true };
        self.run_reserved(write, Reserve::Record).await.map(drop)
    }

    /// Removes the header from a volume that stays plain after all.
    pub(crate) async fn drop_header(&self, chunk_size: u64) -> Result<(), Error> {
        self.header.take();
        self.run(BlockOp::Discard { offset: HEADER_BLOCK * BLOCK_SIZE_U64, len: chunk_size }).await.map(drop)
    }
}
