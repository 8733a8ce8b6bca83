//! The delta logs and their directory: the records, and the pages that the next checkpoint appends.

use crate::layout::bytes::{Put, Take};
use crate::layout::superblock::TreeRoot;
use crate::layout::{LEAF_BLOCKS, SLOT};
use crate::leaf::Entry;
use crate::snapshot::EncodedTree;
use crate::tree::{COPIES, MIRRORED_FANOUT, Tree};
use cairn_stdx::planted;
use cairn_types::ChunkId;

/// A prime, so that chunk ids with a common stride still spread over all logs.
pub(crate) const LOG_COUNT: usize = 61;
/// What the first change of a log adds to a checkpoint: a pointer page of each level, and the directory.
pub(super) const FIRST_CHANGE_PAGES: u64 = 4 * COPIES;
const RECORD_BYTES: usize = 26;
const PAGE_HEADER_BYTES: usize = 8;
const RECORDS_PER_PAGE: usize = (SLOT - PAGE_HEADER_BYTES) / RECORD_BYTES;
const _: () = assert!(RECORDS_PER_PAGE <= u8::MAX as usize, "the first byte of a page counts its records");

pub(super) fn log_of(chunk: ChunkId) -> usize {
    (chunk.0 % LOG_COUNT as u64) as usize
}

pub(super) fn pages_for(record_count: usize) -> u64 {
    record_count.div_ceil(RECORDS_PER_PAGE) as u64
}

#[derive(Clone, Copy)]
pub(super) enum LogRecord {
    Delta {
        chunk: ChunkId,
        block: u32,
        entry: Entry,
    },
    /// The earlier deltas of this leaf are void: they were merged, or the chunk was deleted.
    Merged {
        chunk: ChunkId,
        number: u32,
    },
}

impl LogRecord {
    fn chunk(self) -> ChunkId {
        let (Self::Delta { chunk, .. } | Self::Merged { chunk, .. }) = self;
        chunk
    }

    /// The caller must have zeroed `out`.
    fn encode(self, out: &mut [u8]) {
        let mut put = Put::new(out);
        put.u64(self.chunk().0);
        match self {
            Self::Delta { block, entry, .. } => {
                assert!(entry.slot().is_some(), "a delta names a data slot");
                put.u16(block as u16);
                put.bytes(&entry.encode());
            }
            Self::Merged { number, .. } => put.u16((number * LEAF_BLOCKS) as u16),
        }
    }

    pub(super) fn decode(bytes: &[u8; RECORD_BYTES], log: usize, slot_count: u64) -> Option<Self> {
        let mut take = Take::new(bytes);
        let chunk = ChunkId(take.u64()?);
        let block = u32::from(take.u16()?);
        let entry = Entry::decode(take.array()?);
        if log_of(chunk) != log {
            return None;
        }
        if entry == Entry::default() {
            return Some(Self::Merged { chunk, number: block / LEAF_BLOCKS });
        }
        (entry.slot()? < slot_count).then_some(Self::Delta { chunk, block, entry })
    }
}

#[derive(Clone, Default)]
struct Log {
    /// The counts include the new pages.
    page_count: u64,
    record_count: u64,
    /// The pages since the last snapshot, with their numbers.
    new_pages: Vec<(u64, Vec<u8>)>,
    is_changed: bool,
}

pub(crate) struct Logs {
    logs: Vec<Log>,
    page_count: u64,
    record_count: u64,
    /// Most slots that the changes since the last snapshot take. Clearing a log does not lower it, because a replay
    /// does not repeat that.
    cost: u64,
    /// The same for the running checkpoint.
    running_cost: u64,
    /// The roots that opening has found.
    directory: Vec<TreeRoot>,
}

impl Logs {
    pub(super) fn new() -> Self {
        let logs = vec![Log::default(); LOG_COUNT];
        Self { logs, page_count: 0, record_count: 0, cost: 0, running_cost: 0, directory: Vec::new() }
    }

    pub(crate) fn page_count(&self) -> u64 {
        self.page_count
    }

    pub(crate) fn slot_count(&self) -> u64 {
        COPIES * self.page_count
    }

    pub(super) fn record_count(&self) -> u64 {
        self.record_count
    }

    /// Most slots that the logs take in the next checkpoint, even if a crash comes first.
    pub(crate) fn checkpoint_cost(&self) -> u64 {
        self.cost + self.running_cost
    }

    pub(super) fn longest(&self) -> usize {
        (0..LOG_COUNT).max_by_key(|log| self.logs[*log].record_count).expect("there are logs")
    }

    fn mark_changed(&mut self, log: usize) {
        if !std::mem::replace(&mut self.logs[log].is_changed, true) {
            self.cost += FIRST_CHANGE_PAGES;
        }
    }

    pub(super) fn append(&mut self, record: LogRecord) {
        let number = log_of(record.chunk());
        self.mark_changed(number);
        let log = &mut self.logs[number];
        if log.new_pages.last().is_none_or(|(_, page)| usize::from(page[0]) == RECORDS_PER_PAGE) {
            let adds_pointer_page = log.page_count > 0 && log.page_count.is_multiple_of(MIRRORED_FANOUT as u64);
            self.cost += if adds_pointer_page { Tree::mirrored_update_cost(1, log.page_count) } else { COPIES };
            log.new_pages.push((log.page_count, vec![0; SLOT]));
            log.page_count += 1;
            self.page_count += 1;
        }
        let (_, page) = log.new_pages.last_mut().expect("pushed above");
        let offset = PAGE_HEADER_BYTES + usize::from(page[0]) * RECORD_BYTES;
        record.encode(&mut page[offset..]);
        page[0] += 1;
        log.record_count += 1;
        self.record_count += 1;
    }

    pub(super) fn clear(&mut self, log: usize) {
        self.mark_changed(log);
        let old = std::mem::replace(&mut self.logs[log], Log { is_changed: true, ..Log::default() });
        self.page_count -= old.page_count;
        self.record_count -= old.record_count;
    }

    /// What a checkpoint writes of each log; nothing if no log has changed.
    pub(crate) fn snapshot(&mut self) -> Vec<EncodedTree> {
        self.running_cost = std::mem::take(&mut self.cost);
        if self.running_cost == 0 {
            return Vec::new();
        }
        let take = |log: &mut Log| {
            log.is_changed = false;
            EncodedTree { page_count: log.page_count, changed: std::mem::take(&mut log.new_pages).into_iter() }
        };
        self.logs.iter_mut().map(take).collect()
    }

    pub(crate) fn checkpoint_durable(&mut self) {
        self.running_cost = 0;
    }

    /// Counts the next page of a log, and returns its records.
    pub(super) fn load_page<'a>(
        &mut self,
        log: usize,
        bytes: &'a [u8],
    ) -> Result<&'a [[u8; RECORD_BYTES]], &'static str> {
        let (header, body) = bytes.split_at_checked(PAGE_HEADER_BYTES).ok_or("a page is absent")?;
        let records = body.as_chunks().0.get(..usize::from(header[0]));
        let records = records.filter(|records| !records.is_empty()).ok_or("a count of records out of range")?;
        self.logs[log].page_count += 1;
        self.logs[log].record_count += records.len() as u64;
        self.page_count += 1;
        self.record_count += records.len() as u64;
        Ok(records)
    }

    pub(crate) fn load_directory(&mut self, bytes: &[u8], slot_count: u64) -> Result<(), &'static str> {
        let mut take = Take::new(bytes);
        for _ in 0..LOG_COUNT {
            let root = TreeRoot::decode(&mut take).filter(|root| root.is_valid(slot_count));
            self.directory.push(root.ok_or("a root out of range")?);
        }
        for root in &mut self.directory {
            root.top.mirror = take.u64().filter(|slot| *slot < slot_count).ok_or("a root out of range")?;
        }
        Ok(())
    }

    pub(crate) fn loaded_root(&self, log: usize) -> TreeRoot {
        self.directory.get(log).copied().unwrap_or_default()
    }
}

/// The directory of logs that a checkpoint has serialized. It has no page while all are empty.
pub(crate) fn directory_of(logs: &[Tree]) -> EncodedTree {
    let mut pages = Vec::new();
    if logs.iter().any(|log| log.root().pages > 0) {
        let mut page = vec![0; SLOT];
        let mut put = Put::new(&mut page);
        let mut roots: Vec<TreeRoot> = logs.iter().map(Tree::root).collect();
        if planted!("store_directory_lacks_last_log") {
            roots[LOG_COUNT - 1] = TreeRoot::default();
        }
        for root in &roots {
            root.encode(&mut put);
        }
        for root in &roots {
            put.u64(root.top.mirror);
        }
        pages.push((0, page));
    }
    EncodedTree { page_count: pages.len() as u64, changed: pages.into_iter() }
}
