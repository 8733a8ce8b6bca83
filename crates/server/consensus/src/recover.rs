//! Opening: reads the whole ring, finds the newest group, replays from the head it names.
//!
//! Only the last group can be torn by a crash, because each is durable before the next is issued. So a bad group with a
//! valid later one is corruption, and the log refuses to open: truncating there would forget acknowledged entries and
//! votes.

use crate::config::{Config, Initial, NUMBER_MAX};
use crate::entry;
use crate::error::OpenError;
use crate::format::{
    GROUP_HEADER_SIZE, GroupHeader, GroupWriter, LOG_VERSION, LOG_VERSIONS_READ, Place, Record, read_header,
    read_records,
};
use crate::members::{Change, Members};
use crate::output::SnapshotMeta;
use crate::store::LogStore;
use crate::wal::{GroupPlace, Ring};
use crate::wire::Identity;
use cairn_env::{Buf, DISK_ALIGNMENT, DiskDone, DiskError, DiskOp, DiskRequest, IoId};
use cairn_stdx::checksum::crc32c;
use cairn_stdx::planted;
use cairn_types::{ClusterId, MdsId};
use raft::eraftpb::{Entry, HardState};
use std::collections::{BTreeMap, VecDeque};

const READ_SIZE: u64 = 1 << 20;
const READS_MAX: usize = 8;
static ZERO_PAGE: [u8; DISK_ALIGNMENT as usize] = [0; DISK_ALIGNMENT as usize];

/// The operations that make a new log, to be carried out one after the other. The whole region is written, which
/// preallocates it and leaves nothing of an older log.
pub fn format(config: &Config, initial: &Initial) -> Vec<DiskOp> {
    config.validate();
    let zeros = Buf::zeroed(READ_SIZE.min(config.log_size_bytes) as usize);
    let mut operations: Vec<DiskOp> = (0..config.log_size_bytes)
        .step_by(READ_SIZE as usize)
        .map(|offset| {
            let len = READ_SIZE.min(config.log_size_bytes - offset) as usize;
            DiskOp::Write { offset, bufs: vec![zeros.slice(0, len)] }
        })
        .collect();
    operations.push(DiskOp::Flush);

    let mut entries: Vec<Entry> = Vec::new();
    if let Initial::Bootstrap { voters } = initial {
        let mut members = Members::default();
        for (i, voter) in voters.iter().enumerate() {
            let change = Change::AddVoter(*voter);
            members = members.after(change).expect("the first voters are distinct and few");
            entries.push(Entry { term: 1, index: i as u64 + 1, ..entry::change_entry(change) });
        }
        assert_eq!(members.instance_of(config.id), Some(config.instance), "a node bootstraps a group that contains it");
    }
    let mut writer = GroupWriter::new(1024);
    if let Initial::Image(meta) = initial {
        assert!(meta.index > 0 && meta.term > 0, "an image stands at a place in the log");
        let known = meta.members.instance_of(config.id);
        assert_eq!(known, Some(config.instance), "a node starts a group that contains it");
        writer.hard_state(&HardState { term: meta.term, vote: 0, commit: meta.index, ..HardState::default() });
        writer.base(meta.index, meta.term, &meta.members);
    } else {
        writer.hard_state(&HardState {
            term: u64::from(!entries.is_empty()),
            vote: 0,
            commit: entries.len() as u64,
            ..HardState::default()
        });
        writer.base(0, 0, &Members::default());
    }
    if !entries.is_empty() {
        writer.entries(1, entries.len(), entries.iter());
    }
    let identity = Identity { cluster: config.cluster, id: config.id, instance: config.instance };
    let place = Place { sequence: 1, offset: 0 };
    let (buf, _) = writer.seal(&identity, place, place, 0);
    operations.push(DiskOp::Write { offset: 0, bufs: vec![buf] });
    operations.push(DiskOp::Flush);
    operations
}

/// The content of the whole ring.
#[derive(Default)]
pub(crate) struct RingBytes {
    bytes: Vec<u8>,
    /// Only zeros follow. Their memory is never touched, so a young log opens at little cost.
    used: usize,
}

/// The reads of an opening log.
pub(crate) struct Reader {
    found: RingBytes,
    reads: BTreeMap<IoId, u64>,
    next_offset: u64,
    pub next_io: u64,
}

impl Reader {
    pub fn new(config: &Config) -> Self {
        let found = RingBytes { bytes: vec![0; config.log_size_bytes as usize], used: 0 };
        Self { found, reads: BTreeMap::new(), next_offset: 0, next_io: 0 }
    }

    pub fn issue(&mut self, disk: &mut Vec<DiskRequest>) {
        let size = self.found.bytes.len() as u64;
        while self.reads.len() < READS_MAX && self.next_offset < size {
            let offset = self.next_offset;
            let len = READ_SIZE.min(size - self.next_offset);
            self.next_io += 1;
            self.reads.insert(IoId(self.next_io), offset);
            disk.push(DiskRequest { io: IoId(self.next_io), op: DiskOp::Read { offset, len: len as u32 } });
            self.next_offset += len;
        }
    }

    /// Takes a completion. Returns the whole ring when it was the last one.
    pub fn done(&mut self, done: DiskDone, disk: &mut Vec<DiskRequest>) -> Result<Option<RingBytes>, DiskError> {
        let offset = self.reads.remove(&done.io).expect("a completion nobody waits for") as usize;
        let buf = done.result?;
        if buf.chunks(ZERO_PAGE.len()).any(|page| page != ZERO_PAGE) {
            self.found.bytes[offset..offset + buf.len()].copy_from_slice(&buf);
            self.found.used = self.found.used.max(offset + buf.len());
        }
        self.issue(disk);
        Ok(self.reads.is_empty().then(|| std::mem::take(&mut self.found)))
    }
}

/// The state that replaying the ring gives.
pub(crate) struct Recovered {
    pub identity: Identity,
    pub store: LogStore,
    pub ring: Ring,
    pub intent: Option<SnapshotMeta>,
    pub cut_bytes: u64,
    /// Offset and bytes of the newest group.
    pub newest: (u64, Buf),
}

struct Scan {
    groups: BTreeMap<u64, GroupHeader>,
    /// Groups whose header is good and whose body is not: offset and size by number.
    torn: BTreeMap<u64, (u64, u64)>,
}

/// Checks the group's format version and identity.
fn check_owner(config: &Config, header: &GroupHeader) -> Result<(), OpenError> {
    let offset = header.offset.get();
    let found = header.version.get();
    if !LOG_VERSIONS_READ.contains(&found) {
        return Err(OpenError::Version { offset, found, supported: LOG_VERSION });
    }
    if header.cluster_id != config.cluster.0 {
        return Err(OpenError::OtherCluster { found: ClusterId(header.cluster_id), expected: config.cluster });
    }
    if header.node_id.get() != config.id.0 {
        return Err(OpenError::OtherNode { found: MdsId(header.node_id.get()), expected: config.id });
    }
    if header.instance.get() != config.instance {
        return Err(OpenError::OtherInstance { node: config.id });
    }
    Ok(())
}

/// Finds all groups in the ring, also those from before it wrapped.
///
/// Fragments of old groups lie between them, with user data that may imitate a header. Only the secret instance
/// identifies a real header. A foreign header is reported only if no group of this log is found.
fn scan(config: &Config, RingBytes { bytes, used }: &RingBytes) -> Result<Scan, OpenError> {
    let mut found = Scan { groups: BTreeMap::new(), torn: BTreeMap::new() };
    let mut foreign = None;
    let mut offset = 0;
    while offset < *used {
        let at = offset as u64;
        let header = match read_header(&bytes[offset..], at) {
            Some(header) if header.instance.get() == config.instance => header,
            other => {
                foreign = foreign.or_else(|| check_owner(config, &other?).err());
                offset += DISK_ALIGNMENT as usize;
                continue;
            }
        };
        check_owner(config, &header)?;
        let sequence = header.sequence.get();
        let start = offset + GROUP_HEADER_SIZE;
        let body = bytes.get(start..start + header.body_size_bytes.get() as usize);
        if body.is_some_and(|body| crc32c(body) == header.body_crc32c.get()) {
            if found.groups.insert(sequence, header).is_some() {
                return Err(OpenError::Corrupt { offset: at, sequence, what: "two groups of one number" });
            }
            offset += header.padded_size() as usize;
        } else {
            found.torn.insert(sequence, (at, header.padded_size()));
            offset += DISK_ALIGNMENT as usize;
        }
    }
    match foreign {
        Some(error) if found.groups.is_empty() && found.torn.is_empty() => Err(error),
        _ => Ok(found),
    }
}

/// The groups from the head to the newest, each one linked to its predecessor.
fn chain(scan: &Scan) -> Result<Vec<GroupHeader>, OpenError> {
    let Some((_, newest)) = scan.groups.last_key_value() else { return Err(OpenError::NotFormatted) };
    let head = newest.head_sequence.get();
    let last = newest.sequence.get();
    let mut chain: Vec<GroupHeader> = Vec::new();
    if head > last || last >= NUMBER_MAX {
        let what = "the head lies behind the newest group";
        return Err(OpenError::Corrupt { offset: newest.offset.get(), sequence: last, what });
    }
    for sequence in head..=last {
        let expected_offset =
            chain.last().map_or(newest.head_offset.get(), |previous| previous.offset.get() + previous.padded_size());
        let offset = scan.torn.get(&sequence).map_or(expected_offset, |(offset, _)| *offset);
        let corrupt = |what| OpenError::Corrupt { offset, sequence, what };
        let fault = match (scan.groups.get(&sequence), chain.last()) {
            (None, _) => Some("a group is missing or damaged"),
            (Some(group), None) if group.offset != newest.head_offset => Some("the head lies elsewhere"),
            (Some(group), Some(previous)) if group.previous_crc32c != previous.header_crc32c => {
                Some("a group does not continue its predecessor")
            }
            _ => None,
        };
        match fault {
            // The planted bug treats corruption as a torn tail, and drops all later groups.
            Some(_) if planted!("raft_truncate_bad_middle") && !chain.is_empty() => break,
            Some(what) => return Err(corrupt(what)),
            None => chain.push(scan.groups[&sequence]),
        }
    }
    Ok(chain)
}

/// Rebuilds the log from the bytes of the whole ring.
pub(crate) fn recover(config: &Config, ring: &RingBytes, next_io: u64) -> Result<Recovered, OpenError> {
    let scan = scan(config, ring)?;
    let bytes = &ring.bytes;
    let chain = chain(&scan)?;
    let mut store = LogStore::new();
    let mut intent = None;
    let mut started = false;
    for group in &chain {
        let offset = group.offset.get();
        let sequence = group.sequence.get();
        let corrupt = |what| OpenError::Corrupt { offset, sequence, what };
        let start = offset as usize + GROUP_HEADER_SIZE;
        let body = &bytes[start..start + group.body_size_bytes.get() as usize];
        for record in read_records(body).map_err(corrupt)? {
            match record {
                Record::HardState(hard) => store.hard = hard,
                Record::Base(meta) => {
                    store.replay_base(&meta);
                    intent = None;
                    started = true;
                }
                Record::Intent(meta) => intent = meta,
                Record::Entries(entries) => {
                    let first = entries.first().map_or(0, |entry| entry.index);
                    // The head group is kept only for its entries. Those between its base and its first entry are
                    // covered by the base in a later group.
                    if !started || (group.sequence == chain[0].sequence && first > store.last() + 1) {
                        store.install(&SnapshotMeta { index: first - 1, term: 0, members: Members::default() });
                        started = true;
                    }
                    let previous_term = first.checked_sub(1).and_then(|index| store.term_at(index));
                    if previous_term.is_none_or(|term| entries.first().is_some_and(|entry| entry.term < term)) {
                        return Err(corrupt("entries that do not continue the log"));
                    }
                    store.append(entries, sequence);
                }
            }
        }
    }
    let newest = chain.last().expect("a chain has its newest group");
    let corrupt = |what| OpenError::Corrupt { offset: newest.offset.get(), sequence: newest.sequence.get(), what };
    let (base, base_term) = store.base();
    let last = store.last();
    if !started || (base == 0) != (base_term == 0) {
        return Err(corrupt("the base of the log is not recorded"));
    }
    store.hard.commit = store.hard.commit.max(base);
    if store.hard.commit > last || store.term_at(last).is_none_or(|term| term > store.hard.term) {
        return Err(corrupt("commit index or term do not fit the entries"));
    }
    let groups: VecDeque<GroupPlace> = chain
        .iter()
        .map(|group| GroupPlace {
            place: Place { sequence: group.sequence.get(), offset: group.offset.get() },
            size: group.padded_size(),
        })
        .collect();
    let ring = Ring { groups, previous_crc32c: newest.header_crc32c.get(), commit: store.hard.commit, next_io };
    let identity = Identity { cluster: config.cluster, id: config.id, instance: config.instance };
    let cut_bytes = scan.torn.get(&(newest.sequence.get() + 1)).map_or(0, |(_, size)| *size);
    let at = newest.offset.get();
    let newest = (at, Buf::copy_from(&bytes[at as usize..(at + newest.padded_size()) as usize]));
    Ok(Recovered { identity, store, ring, intent, cut_bytes, newest })
}
