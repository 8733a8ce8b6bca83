//! What has changed in a volume or a large file, one page of the index at a time, and how it is sent.

use crate::Result;
use crate::format::{Blocks, Change, PAGE_SPAN, Page, Part, SEGMENT_SIZE, Share};
use crate::tree::{Tree, Uploader};
use cairn_env::block::Extent;
use cairn_export::Cluster;
use cairn_layers::admin::Diff;
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64};
use cairn_wire::mds::layers::ChainOf;
use futures::stream::LocalBoxStream;
use futures::{StreamExt, TryStreamExt};
use std::collections::{BTreeMap, VecDeque};

/// A segment shares an object only if it sends at most so many blocks.
const SHARED_BLOCKS_MAX: usize = 32;
/// Only the segments of one aligned span of this many share objects, so a reader needs few of these at a time.
const SHARED_SPAN: u64 = 32;

pub(crate) struct Changes<'a> {
    more: LocalBoxStream<'a, Result<Vec<Extent>>>,
    extents: VecDeque<Extent>,
    /// Everything before this byte was returned.
    position: u64,
    /// The size of the later snapshot. What the earlier one has beyond it is zeroed.
    size: u64,
}

/// All that a comparison finds.
pub(crate) fn extents_of(diff: Diff) -> LocalBoxStream<'static, Result<Vec<Extent>>> {
    let next = |mut diff: Diff| async move {
        let extents = diff.next().await?;
        Ok::<_, crate::Error>(extents.map(|extents| (extents, diff)))
    };
    futures::stream::try_unfold(diff, next).boxed_local()
}

impl<'a> Changes<'a> {
    /// The extents ascend. They and `size` are whole blocks.
    pub fn new(extents: LocalBoxStream<'a, Result<Vec<Extent>>>, start: u64, size: u64) -> Self {
        Self { more: extents.fuse().boxed_local(), extents: VecDeque::new(), position: start, size }
    }

    /// The difference between two snapshots of a volume.
    pub async fn between(cluster: &Cluster, from: Option<ChainOf>, to: ChainOf, start: u64, size: u64) -> Result<Self> {
        Ok(Self::new(extents_of(Diff::new(cluster, from, to).await?), start, size))
    }

    /// Sends the changed blocks, of `width` segments at a time, and enters them in `tree`. `read` returns some blocks
    /// of a segment. When a checkpoint `is_due`, `save` gets the byte below which the tree is complete, and the number
    /// of changed bytes so far.
    pub async fn send(
        mut self,
        uploader: &Uploader,
        tree: &mut Tree,
        read: impl AsyncFn(u64, Blocks) -> Result<Vec<u8>>,
        width: usize,
        is_due: impl Fn() -> bool,
        mut save: impl AsyncFnMut(&mut Tree, u64, u64) -> Result<()>,
    ) -> Result<()> {
        let read = &read;
        let mut done = 0;
        while let Some((number, mut changes)) = self.next_page().await? {
            let mut page = tree.page(uploader, number).await?;
            page.move_sparse(&mut changes);
            let mut sent = futures::stream::iter(plan(&page, changes))
                .map(|updates| send_object(read, uploader, updates))
                .buffered(width);
            let mut is_stored = true;
            while let Some(updates) = sent.try_next().await? {
                let mut end = 0;
                for Update { segment, changed_size, parts, .. } in updates {
                    page.0.insert(segment, parts);
                    done += changed_size;
                    end = (segment + 1) * SEGMENT_SIZE;
                }
                is_stored = is_due();
                if is_stored {
                    tree.set_page(uploader, number, &page).await?;
                    save(&mut *tree, end, done).await?;
                }
            }
            if !is_stored {
                tree.set_page(uploader, number, &page).await?;
            }
        }
        Ok(())
    }

    /// The number of the next page that has changes, and the change of each of its segments.
    async fn next_page(&mut self) -> Result<Option<(u64, BTreeMap<u64, Change>)>> {
        let mut page = None;
        let mut segments = BTreeMap::<u64, Change>::new();
        loop {
            let Some(&Extent { offset, len, data }) = self.extents.front() else {
                let Some(extents) = self.more.try_next().await? else { break };
                self.extents = extents.into();
                continue;
            };
            let start = offset.max(self.position);
            if start >= offset + len {
                self.extents.pop_front();
                continue;
            }
            if *page.get_or_insert(start / PAGE_SPAN) != start / PAGE_SPAN {
                break;
            }
            let segment = start / SEGMENT_SIZE;
            let is_data = data && start < self.size;
            let end = (offset + len).min((segment + 1) * SEGMENT_SIZE).min(if is_data { self.size } else { u64::MAX });
            let block = |byte: u64| ((byte - segment * SEGMENT_SIZE) / BLOCK_SIZE_U64) as usize;
            let change = segments.entry(segment).or_default();
            if is_data { &mut change.written } else { &mut change.zeroed }.insert(block(start)..block(end));
            self.position = end;
        }
        Ok(page.map(|page| (page, segments)))
    }
}

/// What becomes of one segment.
struct Update {
    segment: u64,
    changed_size: u64,
    /// The parts that stay, and the new one once it is sent.
    parts: Vec<Part>,
    send: Blocks,
}

/// The updates of a page in ascending order, grouped by the object that gets their blocks.
fn plan(page: &Page, changes: BTreeMap<u64, Change>) -> Vec<Vec<Update>> {
    let mut objects = Vec::<Vec<Update>>::new();
    for (segment, change) in changes {
        let mut parts = page.0.get(&segment).cloned().unwrap_or_default();
        let send = change.apply(&mut parts);
        let update = Update { segment, changed_size: (change.written.count() * BLOCK_SIZE) as u64, parts, send };
        let fits = |object: &&mut Vec<Update>| {
            let total = object.iter().map(|it| it.send.count()).sum::<usize>() + send.count();
            let are_small = object[0].send.count().max(send.count()) <= SHARED_BLOCKS_MAX;
            are_small && total <= Share::TOTAL_MAX && object[0].segment / SHARED_SPAN == segment / SHARED_SPAN
        };
        match objects.last_mut().filter(fits) {
            Some(object) => object.push(update),
            None => objects.push(vec![update]),
        }
    }
    objects
}

async fn send_object(
    read: &impl AsyncFn(u64, Blocks) -> Result<Vec<u8>>,
    uploader: &Uploader,
    mut updates: Vec<Update>,
) -> Result<Vec<Update>> {
    let contents = futures::future::try_join_all(updates.iter().map(|it| read(it.segment, it.send))).await?;
    let parts = uploader.parts(updates.iter().map(|it| it.send).zip(contents).collect()).await?;
    for (update, part) in updates.iter_mut().zip(parts) {
        update.parts.extend(part);
    }
    Ok(updates)
}
