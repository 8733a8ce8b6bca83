//! A backup as a read-only block device.

use super::OpenBackup;
use crate::cache::Cache;
use crate::contents::Content;
use crate::format::{PAGE_SPAN, Page, SEGMENT_SIZE};
use crate::storage::REQUESTS_MAX;
use crate::{Error, Result};
use cairn_env::Buf;
use cairn_env::block::{BlockDevice, BlockDone, BlockError, BlockOp, BlockReply, BlockResult, Extent};
use std::ops::Range;
use std::rc::Rc;
use tokio::sync::Semaphore;

/// Pages and segments that are kept, of about 1 MiB each.
const PAGES_MAX: usize = 16;
const SEGMENTS_MAX: usize = 64;

struct Shared {
    backup: OpenBackup,
    pages: Cache<u64, Page>,
    segments: Cache<u64, Content>,
    requests: Semaphore,
}

/// Serves the data of a backup. A read of a damaged range fails, and the rest stays readable. It needs a `LocalSet`.
pub struct BackupDevice(Rc<Shared>);

impl BackupDevice {
    /// The device with the content of this backup.
    pub fn new(backup: OpenBackup) -> Self {
        let pages = Cache::new(PAGES_MAX);
        let segments = Cache::new(SEGMENTS_MAX);
        Self(Rc::new(Shared { backup, pages, segments, requests: Semaphore::new(REQUESTS_MAX) }))
    }
}

fn failure(offset: u64, error: Error) -> BlockError {
    tracing::warn!("a read at byte {offset} has failed: {error}");
    match error {
        Error::Damaged(detail) => BlockError::Damaged { offset, detail },
        other => BlockError::Other(other.to_string()),
    }
}

fn overlap(a: &Range<u64>, b: &Range<u64>) -> Range<u64> {
    a.start.max(b.start)..a.end.min(b.end)
}

impl Shared {
    async fn page(&self, number: u64) -> Result<Rc<Page>> {
        let Some((object, _)) = self.backup.root.0.get(&number) else { return Ok(Rc::default()) };
        self.pages.get(number, self.backup.objects.page(number, *object)).await
    }

    async fn segment(&self, segment: u64) -> Result<Rc<Content>> {
        let load = async {
            let parts = self.page(segment * SEGMENT_SIZE / PAGE_SPAN).await?.0.get(&segment).cloned();
            let _turn = self.requests.acquire().await;
            Content::read(&self.backup.objects, segment, parts.unwrap_or_default()).await
        };
        self.segments.get(segment, load).await
    }

    async fn read(&self, wanted: Range<u64>) -> Result<BlockReply> {
        let segments = wanted.start / SEGMENT_SIZE..wanted.end.div_ceil(SEGMENT_SIZE);
        let contents = futures::future::try_join_all(segments.map(|segment| self.segment(segment))).await?;
        let mut bytes = vec![0; (wanted.end - wanted.start) as usize];
        for content in contents {
            if content.holes.iter().any(|hole| !overlap(hole, &wanted).is_empty()) {
                return Err(Error::Damaged(content.damage.clone().unwrap_or_default()));
            }
            for (offset, data) in &content.runs {
                let common = overlap(&(*offset..offset + data.len() as u64), &wanted);
                let within = |start: u64| (common.start - start) as usize..(common.end - start) as usize;
                if !common.is_empty() {
                    bytes[within(wanted.start)].copy_from_slice(&data[within(*offset)]);
                }
            }
        }
        Ok(BlockReply::Data([Buf::copy_from(&bytes)].into()))
    }

    /// Answers by whole segments, and up to the end of the first page.
    async fn extents(&self, wanted: Range<u64>) -> Result<BlockReply> {
        let number = wanted.start / PAGE_SPAN;
        let page = self.page(number).await?;
        let end = wanted.end.min((number + 1) * PAGE_SPAN);
        let mut extents = Vec::<Extent>::new();
        for segment in wanted.start / SEGMENT_SIZE..end.div_ceil(SEGMENT_SIZE) {
            let range = overlap(&(segment * SEGMENT_SIZE..(segment + 1) * SEGMENT_SIZE), &wanted);
            let len = range.end - range.start;
            let data = page.0.contains_key(&segment);
            match extents.last_mut().filter(|last| last.data == data) {
                Some(last) => last.len += len,
                None => extents.push(Extent { offset: range.start, len, data }),
            }
        }
        Ok(BlockReply::Extents(extents))
    }

    async fn run(&self, op: BlockOp) -> BlockResult {
        let size = self.backup.size();
        let range = |offset: u64, len: u64| match offset.checked_add(len) {
            Some(end) if end <= size => Ok(offset..end),
            _ => Err(BlockError::OutOfRange { offset, len, size }),
        };
        match op {
            BlockOp::Read { offset, len } => {
                self.read(range(offset, len.into())?).await.map_err(|it| failure(offset, it))
            }
            BlockOp::Extents { offset, len } => {
                self.extents(range(offset, len)?).await.map_err(|it| failure(offset, it))
            }
            BlockOp::Flush => Ok(BlockReply::Done),
            _ => Err(BlockError::ReadOnly),
        }
    }
}

impl BlockDevice for BackupDevice {
    fn size(&self) -> u64 {
        self.0.backup.size()
    }

    fn read_only(&self) -> bool {
        true
    }

    fn submit(&self, op: BlockOp, done: BlockDone) {
        let shared = Rc::clone(&self.0);
        tokio::task::spawn_local(async move { done(shared.run(op).await) });
    }
}
