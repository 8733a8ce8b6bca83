//! The difference between two snapshots, one page of the index at a time.

use crate::Result;
use crate::format::{Change, PAGE_SPAN, SEGMENT_SIZE};
use cairn_env::block::Extent;
use cairn_export::Cluster;
use cairn_layers::admin::Diff;
use cairn_types::BLOCK_SIZE_U64;
use cairn_wire::mds::layers::ChainOf;
use std::collections::{BTreeMap, VecDeque};

pub(super) struct Changes {
    diff: Diff,
    extents: VecDeque<Extent>,
    /// Everything before this byte was returned.
    position: u64,
    /// The size of the later snapshot. What the earlier one has beyond it is zeroed.
    size: u64,
}

impl Changes {
    pub async fn new(cluster: &Cluster, (from, to): (Option<ChainOf>, ChainOf), start: u64, size: u64) -> Result<Self> {
        Ok(Self { diff: Diff::new(cluster, from, to).await?, extents: VecDeque::new(), position: start, size })
    }

    /// The number of the next page that has changes, and the change of each of its segments.
    pub async fn next_page(&mut self) -> Result<Option<(u64, BTreeMap<u64, Change>)>> {
        let (mut page, mut segments) = (None, BTreeMap::<u64, Change>::new());
        loop {
            let Some(&Extent { offset, len, data }) = self.extents.front() else {
                let Some(extents) = self.diff.next().await? else { break };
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
            let (segment, is_data) = (start / SEGMENT_SIZE, data && start < self.size);
            let end = (offset + len).min((segment + 1) * SEGMENT_SIZE).min(if is_data { self.size } else { u64::MAX });
            let block = |byte: u64| ((byte - segment * SEGMENT_SIZE) / BLOCK_SIZE_U64) as usize;
            let change = segments.entry(segment).or_default();
            if is_data { &mut change.written } else { &mut change.zeroed }.insert(block(start)..block(end));
            self.position = end;
        }
        Ok(page.map(|page| (page, segments)))
    }
}
