//! Builds the tree of a new backup from that of its base, and walks the tree of a finished one.

use crate::Result;
use crate::format::{Blocks, PAGE_SPAN, Page, Part, Reference, Root, SEGMENT_SIZE, Share};
use crate::objects::{Class, Objects};
use cairn_types::{BLOCK_SIZE, Timestamp};
use futures::{Stream, StreamExt, TryStreamExt};
use std::cell::Cell;

/// Pages that are read ahead.
pub(crate) const PAGES_AHEAD_MAX: usize = 4;

/// Writes the objects of one attempt at one backup.
pub(crate) struct Uploader {
    pub objects: Objects,
    pub time: Timestamp,
    /// It starts at random, so that an attempt which was paused and replaced overwrites nothing of its successor.
    next: Cell<u64>,
    /// Bytes stored, with those of earlier attempts.
    pub sent: Cell<u64>,
}

impl Uploader {
    pub fn new(objects: Objects, time: Timestamp, sent: u64) -> Self {
        let first = u64::from(u32::from_le_bytes(cairn_env_real::random_bytes())) << 32;
        Self { objects, time, next: Cell::new(first), sent: Cell::new(sent) }
    }

    pub async fn put(&self, class: Class, plain: Vec<u8>) -> Result<Reference> {
        let number = self.next.replace(self.next.get().wrapping_add(1));
        let (object, size) = self.objects.put(self.time, number, class, plain).await?;
        self.sent.set(self.sent.get() + size);
        Ok(object)
    }

    /// Sends some blocks of each of several segments as one object, and returns the part of each. A segment's content
    /// has its blocks one after the other. Zeros are left out.
    pub async fn parts(&self, segments: Vec<(Blocks, Vec<u8>)>) -> Result<Vec<Option<Part>>> {
        let mut all = Vec::new();
        let mut places = Vec::new();
        for (blocks, mut content) in segments {
            places.push((all.len() / BLOCK_SIZE, remove_zeros(blocks, &mut content)));
            if all.is_empty() { all = content } else { all.append(&mut content) }
        }
        let total = all.len() / BLOCK_SIZE;
        let object = if total > 0 { Some(self.put(Class::Data, all).await?) } else { None };
        let part = |(first, stored): (usize, Blocks)| {
            let share = (stored.count() < total).then_some(Share { first, total });
            Some(Part { object: object.filter(|_| !stored.is_empty())?, stored, live: stored, share })
        };
        Ok(places.into_iter().map(part).collect())
    }
}

/// Returns the blocks that remain.
fn remove_zeros(blocks: Blocks, content: &mut Vec<u8>) -> Blocks {
    assert_eq!(content.len(), blocks.count() * BLOCK_SIZE);
    let mut stored = Blocks::default();
    let mut size = 0;
    for (block, at) in blocks.runs().flatten().zip((0..).step_by(BLOCK_SIZE)) {
        if content[at..at + BLOCK_SIZE] != [0; BLOCK_SIZE] {
            if at != size {
                content.copy_within(at..at + BLOCK_SIZE, size);
            }
            stored.insert(block..block + 1);
            size += BLOCK_SIZE;
        }
    }
    content.truncate(size);
    stored
}

/// The index of a backup that is being made.
#[derive(Default)]
pub(crate) struct Tree {
    pub root: Root,
    stored: Option<Reference>,
    /// Pages and roots that only an earlier checkpoint of this backup needs.
    replaced: Vec<Reference>,
}

impl Tree {
    pub async fn load(uploader: &Uploader, stored: Option<Reference>) -> Result<Self> {
        let Some(object) = stored else { return Ok(Self::default()) };
        Ok(Self { root: uploader.objects.root(object).await?, stored, replaced: Vec::new() })
    }

    pub async fn page(&self, uploader: &Uploader, number: u64) -> Result<Page> {
        let Some((object, _)) = self.root.0.get(&number) else { return Ok(Page::default()) };
        uploader.objects.page(number, *object).await
    }

    pub async fn set_page(&mut self, uploader: &Uploader, number: u64, page: &Page) -> Result<()> {
        let old = match page.parts().map(|part| part.live.count() as u64).sum() {
            0 => self.root.0.remove(&number),
            blocks => self.root.0.insert(number, (uploader.put(Class::Index, page.encode()).await?, blocks)),
        };
        self.replaced.extend(old.map(|(object, _)| object).filter(|object| object.time_ns == uploader.time));
        Ok(())
    }

    /// Writes the root of the index, and returns its reference.
    pub async fn store(&mut self, uploader: &Uploader) -> Result<Reference> {
        let new = uploader.put(Class::Index, self.root.encode()).await?;
        self.replaced.extend(self.stored.replace(new).filter(|object| object.time_ns == uploader.time));
        Ok(new)
    }

    /// Call it once the stored root is recorded as the checkpoint. What stays is removed by a later sweep.
    pub async fn tidy(&mut self, uploader: &Uploader) {
        futures::future::join_all(self.replaced.drain(..).map(|object| uploader.objects.delete(object))).await;
    }
}

/// The segments from the byte `start` on, ascending. A page that cannot be read is an error in the place of its
/// segments, and the stream goes on.
pub(crate) fn segments<'a>(
    objects: &'a Objects,
    root: &'a Root,
    start: u64,
) -> impl Stream<Item = Result<(u64, Vec<Part>)>> + 'a {
    futures::stream::iter(root.0.range(start / PAGE_SPAN..))
        .map(move |(number, (object, _))| objects.page(*number, *object))
        .buffered(PAGES_AHEAD_MAX)
        .map_ok(move |mut page| futures::stream::iter(page.0.split_off(&(start / SEGMENT_SIZE))).map(Ok))
        .try_flatten()
}
