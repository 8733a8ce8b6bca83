//! A backup as the source of an arrival.

use crate::cache::Cache;
use crate::contents::Content;
use crate::format::{BackupId, PAGE_SPAN, Page, Root, SEGMENT_SIZE};
use crate::objects::Objects;
use crate::{Error, Result, keys, targets};
use cairn_admin::Local;
use cairn_admin::arrivals::{Opening, Origin, Remedy, Source};
use cairn_env::block::{BlockError, Extent};
use cairn_env::{Buf, BufMut};
use cairn_types::BLOCK_SIZE_U64;
use futures::future::LocalBoxFuture;
use std::ops::Range;
use std::rc::Rc;

/// Cached pages of the index, and cached segments. A guest reads a segment in many small pieces.
const PAGES_MAX: usize = 32;
const SEGMENTS_MAX: usize = 64;

struct Backup {
    objects: Objects,
    root: Root,
    size: u64,
    pages: Cache<u64, Page>,
    segments: Cache<u64, Content>,
}

/// None for another kind of source.
pub fn open(local: &Local, origin: &Origin) -> Option<Opening> {
    let Origin::Backup { target, backup } = origin.clone() else { return None };
    let local = local.clone();
    Some(Box::pin(async move { Ok(Box::new(Backup::open(&local, &target, &backup).await?) as Box<dyn Source>) }))
}

/// The backups on a target from which volumes arrive, each with the name of such a volume.
pub(crate) async fn sources(local: &Local, on: &str) -> cairn_admin::Result<Vec<(BackupId, String)>> {
    let mut all = local.cluster.arrivals().await?;
    all.retain(|info| !matches!(info.arrival.plan.remedy, Remedy::Fail | Remedy::Drop));
    let source = |info: cairn_admin::arrivals::ArrivalInfo| match Origin::of(&info.arrival.plan)? {
        Origin::Backup { target, backup } if target == on => Some((BackupId::of_path(&backup)?, info.name)),
        _ => None,
    };
    Ok(all.into_iter().filter_map(source).collect())
}

impl Backup {
    async fn open(local: &Local, target: &str, id: &str) -> Result<Self> {
        let id = BackupId::of_path(id).ok_or_else(|| Error::refused(format!("`{id}` is no id of a backup")))?;
        let repository = targets::open(&crate::store(local), target).await?;
        let manifest = repository.manifest(&id).await?;
        let objects = keys::objects_of(local, &repository.storage, &manifest, 0).await?;
        let root = objects.root(manifest.root).await?;
        Ok(Self {
            objects,
            root,
            size: manifest.size,
            pages: Cache::new(PAGES_MAX),
            segments: Cache::new(SEGMENTS_MAX),
        })
    }

    async fn page(&self, number: u64) -> Result<Rc<Page>> {
        let Some((object, _)) = self.root.0.get(&number) else { return Ok(Rc::default()) };
        self.pages.get(number, self.objects.page(number, *object)).await
    }

    async fn list_extents(&self, bytes: Range<u64>) -> Result<Vec<Extent>> {
        let mut runs = Vec::new();
        for number in bytes.start / PAGE_SPAN..bytes.end.div_ceil(PAGE_SPAN) {
            let page = match self.page(number).await {
                Err(Error::Damaged(_)) => {
                    // Its reads will fail.
                    runs.push(number * PAGE_SPAN..(number + 1) * PAGE_SPAN);
                    continue;
                }
                page => page?,
            };
            for (segment, parts) in page.0.range(bytes.start / SEGMENT_SIZE..bytes.end.div_ceil(SEGMENT_SIZE)) {
                let byte = |block: usize| segment * SEGMENT_SIZE + block as u64 * BLOCK_SIZE_U64;
                let live = parts.iter().map(|part| part.live).reduce(|all, live| all.union(live)).unwrap_or_default();
                runs.extend(live.runs().map(|run| byte(run.start)..byte(run.end)));
            }
        }
        let mut extents = Vec::new();
        let mut offset = bytes.start;
        let mut add = |end: u64, data: bool| {
            let len = end.min(bytes.end).saturating_sub(offset);
            extents.extend((len > 0).then_some(Extent { offset, len, data }));
            offset += len;
        };
        for run in runs {
            add(run.start, false);
            add(run.end, true);
        }
        add(bytes.end, false);
        Ok(extents)
    }

    async fn read_bytes(&self, bytes: Range<u64>) -> Result<Buf> {
        let mut whole = BufMut::zeroed((bytes.end - bytes.start) as usize);
        for segment in bytes.start / SEGMENT_SIZE..bytes.end.div_ceil(SEGMENT_SIZE) {
            let page = self.page(segment * SEGMENT_SIZE / PAGE_SPAN).await?;
            let Some(parts) = page.0.get(&segment) else { continue };
            let content = self.segments.get(segment, Content::read(&self.objects, segment, parts.clone())).await?;
            if content.holes.iter().any(|hole| hole.start < bytes.end && bytes.start < hole.end) {
                return Err(Error::Damaged(content.damage.clone().unwrap_or_default()));
            }
            for (offset, data) in &content.runs {
                let start = bytes.start.max(*offset);
                let len = bytes.end.min(offset + data.len() as u64).saturating_sub(start) as usize;
                if len > 0 {
                    whole[(start - bytes.start) as usize..][..len]
                        .copy_from_slice(&data[(start - offset) as usize..][..len]);
                }
            }
        }
        Ok(whole.freeze())
    }
}

fn at(offset: u64) -> impl Fn(Error) -> cairn_export::Error {
    move |error| match error {
        Error::Damaged(detail) => BlockError::Damaged { offset, detail }.into(),
        other => cairn_export::Error::Failed(other.to_string()),
    }
}

impl Source for Backup {
    fn size(&self) -> u64 {
        self.size
    }

    fn read_size_min(&self) -> u64 {
        SEGMENT_SIZE
    }

    fn extents(&self, bytes: Range<u64>) -> LocalBoxFuture<'_, Result<Vec<Extent>, cairn_export::Error>> {
        Box::pin(async move { self.list_extents(bytes.clone()).await.map_err(at(bytes.start)) })
    }

    fn read(&self, bytes: Range<u64>) -> LocalBoxFuture<'_, Result<Buf, cairn_export::Error>> {
        Box::pin(async move { self.read_bytes(bytes.clone()).await.map_err(at(bytes.start)) })
    }
}
