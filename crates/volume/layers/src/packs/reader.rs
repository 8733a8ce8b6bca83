//! Reads records without a lease.

use super::cipher;
use super::measure::Measured;
use crate::blocks::{self, Blocks, marker_block};
use crate::cluster::Backoff;
use crate::read::{Cache, Cancel, FrozenStack, View};
use crate::{Cluster, Error};
use cairn_env::Buf;
use cairn_env::block::{BlockError, BlockOp};
use cairn_stdx::checksum::crc32c;
use cairn_stdx::planted;
use cairn_types::{BLOCK_SIZE_U64, Duration, InodeId, Timestamp, VolumeId};
use cairn_wire::mds::ask::small_files;
use cairn_wire::mds::layers::ChainOf;
use cairn_wire::mds::small_files::{Content, PACK_BIT, Pointer, RECORD_HEADER_SIZE};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;

/// Files that were written together are often read together, so a pack is read ahead in pieces of this size.
const PIECE_SIZE: u64 = 256 << 10;
/// Bytes of cached pieces.
const CACHE_SIZE_MAX: usize = 128 << 20;
/// Packs whose layers are cached, and pieces that are remembered to have been asked for.
const PACKS_MAX: usize = 1024;
const TOUCHED_MAX: usize = 4096;
/// How often a read starts over because the pack has changed.
const ATTEMPTS_MAX: usize = 16;

pub struct PackReader {
    cluster: Cluster,
    cancel: Cancel,
    views: Cache<View>,
    pieces: Cache<Buf>,
    /// A piece is read whole from the second time on, so that a single file costs only its own blocks.
    touched: RefCell<BTreeSet<u64>>,
}

fn piece_key(pack: VolumeId, piece: u64) -> u64 {
    (pack.0 % PACK_BIT) << 12 | piece
}

fn pieces_of(bytes: &Range<u64>) -> Range<u64> {
    bytes.start / PIECE_SIZE..bytes.end.div_ceil(PIECE_SIZE)
}

fn body_range(pointer: &Pointer) -> Range<u64> {
    let start = u64::from(pointer.offset) + RECORD_HEADER_SIZE;
    start..start + pointer.body_size() as u64
}

impl PackReader {
    pub fn new(cluster: &Cluster) -> Self {
        Self::with_cache(cluster, CACHE_SIZE_MAX)
    }

    /// A reader that caches at most so many bytes.
    pub fn with_cache(cluster: &Cluster, size_max: usize) -> Self {
        let views = Cache::new(PACKS_MAX);
        let pieces = Cache::new(size_max);
        Self { cluster: cluster.clone(), cancel: Cancel::default(), views, pieces, touched: RefCell::default() }
    }

    /// The content of a file that had this pointer. Compaction may have moved it since.
    ///
    /// # Errors
    /// [`Error::Stale`] when the file has other content by now, [`BlockError::Damaged`] when the record is lost,
    /// [`Error::Mds`] when this host does not have its key.
    pub async fn read(&self, file: InodeId, pointer: Pointer) -> Result<Buf, Error> {
        let measured = Measured::begin(&self.cluster, &BlockOp::Read { offset: 0, len: pointer.len });
        let content = self.read_content(file, pointer).await;
        // After `Stale`, the caller reads the newer content.
        measured.end(matches!(content, Ok(_) | Err(Error::Stale)));
        content
    }

    async fn read_content(&self, file: InodeId, pointer: Pointer) -> Result<Buf, Error> {
        let Some(key) = pointer.key else { return self.read_body(file, pointer).await };
        let cipher = cipher::record_cipher(&self.cluster, key, Timestamp::from_nanos(pointer.stamp_ns)).await?;
        Ok(cipher::decrypt(&cipher, &self.read_body(file, pointer).await?, pointer.len as usize))
    }

    /// As [`PackReader::read`], but an encrypted record stays so.
    pub(crate) async fn read_body(&self, file: InodeId, mut pointer: Pointer) -> Result<Buf, Error> {
        let mut backoff = Backoff::up_to(Duration::from_secs(1));
        let mut mismatches = 0;
        for attempt in 0..ATTEMPTS_MAX {
            let range = body_range(&pointer);
            let outcome = match attempt {
                0 => self.read_ahead(pointer.pack, range.clone()).await,
                _ => self.read_bytes(pointer.pack, range.clone()).await,
            };
            match outcome {
                Ok(content) if crc32c(&content) == pointer.checksum => return Ok(content),
                Err(_) if planted!("compaction_under_a_reader") => return Ok(Buf::zeroed(pointer.len as usize)),
                Ok(content) if planted!("compaction_under_a_reader") => return Ok(content),
                Ok(_) => mismatches += 1,
                Err(error) if error.is_damaged() && attempt > 0 => return Err(error),
                Err(Error::Block(BlockError::Closed)) => return Err(BlockError::Closed.into()),
                Err(_) => {}
            }
            self.views.remove(pointer.pack.0);
            pieces_of(&range).for_each(|piece| self.pieces.remove(piece_key(pointer.pack, piece)));
            // A piece that was cached before the record was appended is the usual cause.
            if attempt == 0 {
                continue;
            }
            match self.locate(file).await?.filter(|now| now.has_content_of(&pointer)).ok_or(Error::Stale)? {
                now if now != pointer => {
                    pointer = now;
                    mismatches = 0;
                }
                _ if mismatches > 2 => break,
                _ => backoff.pause(&self.cluster).await,
            }
        }
        // A limited host cannot index packs itself.
        let unindexed = self.cluster.ask(small_files::Unindexed { after: VolumeId(0) }).await;
        let state = match unindexed {
            Ok(Some(_)) => "cannot be found until an agent has run the job `index`",
            _ => "is lost",
        };
        let detail = format!("its record at {} of pack {} {state}", pointer.offset, pointer.pack.0 % PACK_BIT);
        Err(BlockError::Damaged { offset: 0, detail }.into())
    }

    async fn locate(&self, inode: InodeId) -> Result<Option<Pointer>, Error> {
        loop {
            let described = self.cluster.ask(small_files::Describe { inode }).await;
            return match described.map(|(description, _)| description.own) {
                Ok(Some(node)) if let Content::Packed(pointer) = node.content => Ok(Some(pointer)),
                Err(error) if error.is_unavailable() => {
                    self.cluster.backend().sleep(Duration::from_secs(1)).await;
                    continue;
                }
                _ => Ok(None),
            };
        }
    }

    async fn read_ahead(&self, pack: VolumeId, bytes: Range<u64>) -> Result<Buf, Error> {
        let first = piece_key(pack, bytes.start / PIECE_SIZE);
        if !self.note(first) && !self.touched.borrow().contains(&(first - 1)) {
            return self.read_bytes(pack, bytes).await;
        }
        let mut parts = Vec::new();
        for piece in pieces_of(&bytes) {
            let whole = piece * PIECE_SIZE..(piece + 1) * PIECE_SIZE;
            let load = async || Ok((self.read_bytes(pack, whole.clone()).await?, PIECE_SIZE as usize));
            let start = bytes.start.max(whole.start);
            let end = bytes.end.min(whole.end);
            let cached = self.pieces.get(piece_key(pack, piece), load).await?;
            parts.push(cached.slice((start - whole.start) as usize, (end - start) as usize));
        }
        // A copy, so that an open file does not keep a whole piece in memory.
        Ok(blocks::concat(&parts).freeze())
    }

    /// Remembers a piece, and returns whether it was asked for before.
    fn note(&self, key: u64) -> bool {
        let mut touched = self.touched.borrow_mut();
        if touched.len() >= TOUCHED_MAX {
            touched.clear();
        }
        !touched.insert(key)
    }

    /// Bytes of a pack as one replica has them now.
    pub(super) async fn read_bytes(&self, pack: VolumeId, bytes: Range<u64>) -> Result<Buf, Error> {
        let load = async || {
            let chain = self.cluster.chain(ChainOf::Volume(pack)).await?;
            let frozen = FrozenStack::empty().updated(&self.cluster, &chain.layers, chain.chunk_size, &self.cancel);
            Ok((View { open: Vec::new(), frozen, marker: chain.marker.as_ref().map(marker_block) }, 1))
        };
        let view: Rc<View> = self.views.get(pack.0, load).await?;
        let blocks: Blocks = bytes.start / BLOCK_SIZE_U64..bytes.end.div_ceil(BLOCK_SIZE_U64);
        let data = match &view.read(blocks).await.inspect_err(|_| self.views.remove(pack.0))?[..] {
            [only] => only.clone(),
            pieces => blocks::concat(pieces).freeze(),
        };
        Ok(data.slice((bytes.start % BLOCK_SIZE_U64) as usize, (bytes.end - bytes.start) as usize))
    }
}
