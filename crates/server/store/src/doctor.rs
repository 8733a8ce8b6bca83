//! Reads, checks and explains a store offline, with no daemon running: `cairn doctor cs DIR`.
//!
//! Checked: the superblock copies, the metadata trees, every index leaf and delta, that no slot has two owners, that
//! the live bitmap says what the index says, and the chain of groups after the checkpoint. With `deep` also the
//! checksum of every data block. Nothing is changed.

use crate::busy::BusyMap;
use crate::chunks::LeafRef;
use crate::index_copy::offline::OfflineIndexCopy;
use crate::index_page::IndexPage;
use crate::layout::group::GroupHeader;
use crate::layout::superblock::{ChainPosition, Superblock, SuperblockError};
use crate::layout::{LEAF_BLOCKS, SLOT, SLOT_U64, SUPERBLOCK_SLOTS};
use crate::leaf::{Entry, parse_leaf};
use crate::recovery::{choose_superblock, data_matches, load_tree_page, tree_load};
use crate::state::State;
use crate::tree::{FIRST_LOG_TREE, TreeLoad, load_order, tree_name};
use cairn_env::{Buf, DiskError};
use cairn_stdx::checksum::crc64;
use cairn_types::{ChunkId, ClusterId, format_size};
use std::fmt;

/// Reads `len` bytes at a byte offset.
pub type ReadFn<'a> = dyn FnMut(u64, u32) -> Result<Buf, DiskError> + 'a;

/// Findings kept in a report; further ones are only counted.
const FINDINGS_MAX: usize = 1000;
const READ_SLOTS_MAX: u64 = 64;
const REPAIRABLE: &str = "the server's scrub repairs it from the page's other copy";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Normal after a crash; nothing to do.
    Note,
    /// The store works; something needs repair from another replica, or space is lost.
    Damage,
    /// The store cannot be opened: remove the server and let its data be rebuilt.
    Fatal,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub severity: Severity,
    pub structure: &'static str,
    /// Its byte offset on the device; zero when it has no single place.
    pub offset: u64,
    pub detail: String,
}

/// What the store is and what was found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Cluster of the store; zero when there is no store.
    pub cluster: ClusterId,
    pub store_uuid: [u8; 16],
    /// Bytes of the store.
    pub size_bytes: u64,
    /// Version of its format.
    pub format_version: u16,
    /// The number of the newest checkpoint.
    pub generation: u64,
    /// Chunks of the checkpoint.
    pub chunks: u64,
    pub leaves: u64,
    /// Index entries that are not merged into their leaves yet.
    pub deltas: u64,
    /// Mapped blocks of the checkpoint.
    pub blocks: u64,
    /// Blocks whose data was read and compared.
    pub blocks_verified: u64,
    /// Volumes with a fence or a settled mark.
    pub volumes: u64,
    /// Unsettled writes of the checkpoint.
    pub tail_entries: u64,
    /// Groups a start would replay.
    pub chain_groups: u64,
    /// Findings, in the order of discovery.
    pub findings: Vec<Finding>,
    /// Findings beyond those listed.
    pub findings_omitted: u64,
}

impl Report {
    /// True when nothing worse than a note was found.
    pub fn is_healthy(&self) -> bool {
        self.findings_omitted == 0 && self.findings.iter().all(|finding| finding.severity == Severity::Note)
    }

    fn add(&mut self, severity: Severity, structure: &'static str, slot: u64, detail: impl Into<String>) {
        if self.findings.len() >= FINDINGS_MAX {
            self.findings_omitted += 1;
            return;
        }
        self.findings.push(Finding { severity, structure, offset: slot * SLOT_U64, detail: detail.into() });
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let uuid = ClusterId(self.store_uuid);
        writeln!(f, "store {uuid} of cluster {}, {}", self.cluster, format_size(self.size_bytes))?;
        writeln!(
            f,
            "checkpoint {}: {} chunks, {} leaves, {} blocks ({}), {} volumes, {} unsettled writes",
            self.generation,
            self.chunks,
            self.leaves,
            self.blocks,
            format_size(self.blocks * SLOT_U64),
            self.volumes,
            self.tail_entries
        )?;
        writeln!(f, "format {}: {} deltas", self.format_version, self.deltas)?;
        writeln!(f, "log: {} groups to replay; data blocks verified: {}", self.chain_groups, self.blocks_verified)?;
        for finding in &self.findings {
            let word = match finding.severity {
                Severity::Note => "note",
                Severity::Damage => "DAMAGE",
                Severity::Fatal => "FATAL",
            };
            writeln!(f, "{word}: {} at byte {}: {}", finding.structure, finding.offset, finding.detail)?;
        }
        if self.findings_omitted > 0 {
            writeln!(f, "... and {} more findings", self.findings_omitted)?;
        }
        match self.findings.iter().map(|finding| finding.severity).max() {
            None | Some(Severity::Note) => write!(f, "healthy"),
            Some(Severity::Damage) => write!(f, "damaged: the store opens; let other replicas repair what is listed"),
            Some(Severity::Fatal) if self.format_version > crate::FORMAT_VERSION => {
                write!(f, "not checked: use the newer release that wrote this store")
            }
            Some(Severity::Fatal) if self.findings.iter().any(|finding| finding.structure == "device") => write!(
                f,
                "cannot be opened: the device is too small; check it first, and remove this server only if its store \
                 is lost"
            ),
            Some(Severity::Fatal) => write!(f, "cannot be opened: remove this server and let its data be rebuilt"),
        }
    }
}

/// Checks the store on a device of `size` bytes. See the module.
pub fn check(read: &mut ReadFn<'_>, size: u64, deep: bool) -> Report {
    check_with_copy(read, None, size, deep)
}

/// The same for a server that may have a copy of its index, with which a damaged page is no loss.
pub fn check_with_copy(read: &mut ReadFn<'_>, copy: Option<OfflineIndexCopy<'_>>, size: u64, deep: bool) -> Report {
    let mut doctor = Doctor { read, copy, report: Report::default(), repairs: Vec::new(), deep };
    doctor.run(size);
    doctor.report
}

/// The damaged tree pages that another copy has intact, each with its byte offset. With them, the store opens without
/// the copy of its index. Leaves are not read, because that takes a hard disk many hours.
pub fn tree_repairs(read: &mut ReadFn<'_>, copy: OfflineIndexCopy<'_>, size: u64) -> Vec<(u64, Buf)> {
    let mut doctor = Doctor { read, copy: Some(copy), report: Report::default(), repairs: Vec::new(), deep: false };
    doctor.trees(size);
    doctor.repairs
}

struct Doctor<'a, 'b, 'c> {
    read: &'a mut ReadFn<'b>,
    copy: Option<OfflineIndexCopy<'c>>,
    report: Report,
    repairs: Vec<(u64, Buf)>,
    deep: bool,
}

impl Doctor<'_, '_, '_> {
    fn slot(&mut self, slot: u64) -> Result<Buf, DiskError> {
        (self.read)(slot * SLOT_U64, SLOT as u32)
    }

    fn copied(&mut self, page: &IndexPage) -> Option<Buf> {
        self.copy.as_mut()?.intact(page)
    }

    /// Loads the checkpoint. The map has the slots that it occupies.
    fn trees(&mut self, size: u64) -> Option<(Superblock, State, BusyMap)> {
        let root = self.superblocks(size)?;
        let mut state = State::new(root.slot_count, 16);
        let mut owners = BusyMap::new(root.slot_count);
        for slot in SUPERBLOCK_SLOTS.iter().flatten() {
            owners.set(*slot);
        }
        state.load_format(root.version);
        for number in load_order() {
            if !self.tree(&root, number, &mut state, &mut owners) {
                return None;
            }
        }
        Some((root, state, owners))
    }

    fn run(&mut self, size: u64) {
        let Some((root, state, metadata)) = self.trees(size) else { return };
        if let Err(detail) = state.check_delta_owners() {
            return self.report.add(Severity::Fatal, tree_name(FIRST_LOG_TREE), 0, detail);
        }
        self.report.deltas = state.deltas.count();
        self.report.chunks = state.chunks.len();
        self.report.volumes = state.volumes.len();
        self.report.tail_entries = state.volumes.tail_len();
        let mut owners = BusyMap::new(root.slot_count);
        self.leaves(&state, &metadata, &mut owners);
        self.bitmap(&state, &owners);
        self.chain(&root, &state, &metadata);
    }

    fn superblocks(&mut self, size: u64) -> Option<Superblock> {
        if size < crate::layout::SLOTS_MIN * SLOT_U64 {
            self.report.add(Severity::Fatal, "device", 0, format!("{size} bytes are too few for a store"));
            return None;
        }
        let mut copies = Vec::new();
        for slot in SUPERBLOCK_SLOTS.iter().flatten() {
            match self.slot(*slot) {
                Ok(page) => {
                    if let Err(reason) = Superblock::decode(&page) {
                        if let SuperblockError::Version { found } = reason {
                            self.report.format_version = found;
                            self.report.add(Severity::Fatal, "superblock", *slot, reason.to_string());
                            return None;
                        }
                        self.report.add(Severity::Damage, "superblock copy", *slot, reason.to_string());
                    }
                    copies.push(Some(page));
                }
                Err(error) => {
                    self.report.add(Severity::Damage, "superblock copy", *slot, error.to_string());
                    copies.push(None);
                }
            }
        }
        let root = match choose_superblock(&copies, None) {
            Ok(root) => root,
            Err(error) => {
                self.report.add(Severity::Fatal, "superblock", 0, error.to_string());
                return None;
            }
        };
        self.report.cluster = root.cluster;
        self.report.store_uuid = root.store_uuid;
        self.report.size_bytes = root.slot_count * SLOT_U64;
        self.report.format_version = root.version;
        self.report.generation = root.generation;
        if self.report.size_bytes > size {
            let detail = format!("the device has {size} bytes, the store needs {}", self.report.size_bytes);
            self.report.add(Severity::Fatal, "device", 0, detail);
            return None;
        }
        // One torn copy is what a crash in the middle of a checkpoint leaves behind.
        if let [only] = &mut self.report.findings[..] {
            only.severity = Severity::Note;
        }
        Some(root)
    }

    fn tree(&mut self, root: &Superblock, number: usize, state: &mut State, owners: &mut BusyMap) -> bool {
        let name = tree_name(number);
        let mut load = tree_load(root, state, number);
        if number == 0 && root.trees[0].pages > state.live.page_count() {
            self.report.add(Severity::Fatal, name, 0, "too many pages");
            return false;
        }
        loop {
            let mut pages: Vec<Option<Buf>> = Vec::new();
            for index in 0..load.wanted().len() {
                let page = self.tree_page(&load, index, owners);
                if page.is_none() && load.wanted()[index].slot != 0 {
                    return false;
                }
                pages.push(page);
            }
            if load.at_pages() {
                for (page_number, page) in pages.iter().enumerate() {
                    let slot = load.wanted()[page_number].slot;
                    let bytes = page.as_deref().unwrap_or(&[]);
                    if let Err(detail) = load_tree_page(state, number, page_number as u64, bytes) {
                        self.report.add(Severity::Fatal, name, slot, detail);
                        return false;
                    }
                }
                return true;
            }
            if !load.descend(&mut |index| pages[index].take()) {
                self.report.add(Severity::Fatal, name, 0, "a pointer leads outside the disk");
                return false;
            }
        }
    }

    /// Checks all copies of a page, and returns an intact one.
    fn tree_page(&mut self, load: &TreeLoad, index: usize, owners: &mut BusyMap) -> Option<Buf> {
        let name = tree_name(load.number as usize);
        let mut intact = None;
        let mut faults = Vec::new();
        for slot in load.slots(index) {
            if !owners.set(slot) {
                self.report.add(Severity::Fatal, name, slot, "the slot has two owners");
                return None;
            }
            match self.slot(slot) {
                Ok(page) if load.check(index, &page) => intact = Some(page),
                Ok(_) => faults.push((slot, "checksum mismatch".to_owned())),
                Err(error) => faults.push((slot, error.to_string())),
            }
        }
        if intact.is_none() && !faults.is_empty() {
            intact = self.copied(&load.page(index));
        }
        for (slot, detail) in faults {
            if let Some(page) = &intact {
                self.repairs.push((slot * SLOT_U64, page.clone()));
                self.report.add(Severity::Damage, name, slot, format!("{detail}; {REPAIRABLE}"));
            } else {
                self.report.add(Severity::Fatal, name, slot, detail);
            }
        }
        intact
    }

    fn leaves(&mut self, state: &State, metadata: &BusyMap, owners: &mut BusyMap) {
        for (id, chunk) in state.chunks.iter() {
            self.blocks(id, &mut state.deltas.of(id), metadata, owners);
            for (number, reference) in chunk.open().leaves.iter().enumerate().filter(|(_, leaf)| leaf.slot != 0) {
                self.report.leaves += 1;
                if metadata.get(reference.slot) || !owners.set(reference.slot) {
                    let detail = format!("leaf {number} of {id} shares its slot with something else");
                    self.report.add(Severity::Fatal, "leaf", reference.slot, detail);
                    continue;
                }
                let Some(page) = self.leaf_page(id, number as u32, reference) else { continue };
                let entries = (number as u32 * LEAF_BLOCKS..).zip(parse_leaf(&page));
                let (hidden, current): (Vec<_>, Vec<_>) =
                    entries.partition(|(block, _)| state.deltas.get(id, *block).is_some());
                // An entry behind a delta owns its slot, but nobody reads its data.
                for (block, entry) in hidden {
                    self.claim(id, block, entry, metadata, owners);
                }
                self.blocks(id, &mut current.into_iter(), metadata, owners);
            }
        }
    }

    /// Returns an intact copy of a leaf.
    fn leaf_page(&mut self, id: ChunkId, number: u32, reference: &LeafRef) -> Option<Buf> {
        let name = IndexPage::leaf(id, number, reference.checksum);
        let fault = match self.slot(reference.slot) {
            Ok(page) if name.matches(&page) => return Some(page),
            Ok(_) => "checksum mismatch".to_owned(),
            Err(error) => error.to_string(),
        };
        let copied = self.copied(&name);
        let first = number * LEAF_BLOCKS;
        let detail = if copied.is_some() {
            format!("{fault} in leaf {number} of {id}; {REPAIRABLE}")
        } else {
            format!("{fault}: {id} blocks {first}..{} are lost here", first + LEAF_BLOCKS)
        };
        self.report.add(Severity::Damage, "leaf", reference.slot, detail);
        copied
    }

    /// Returns the data slot of an entry, unless it has none or shares it.
    fn claim(
        &mut self,
        id: ChunkId,
        block: u32,
        entry: Entry,
        metadata: &BusyMap,
        owners: &mut BusyMap,
    ) -> Option<u64> {
        let slot = entry.slot()?;
        if metadata.get(slot) || !owners.set(slot) {
            let detail = format!("{id} block {block} shares its slot with something else");
            self.report.add(Severity::Fatal, "block", slot, detail);
            return None;
        }
        Some(slot)
    }

    fn blocks(
        &mut self,
        id: ChunkId,
        entries: &mut dyn Iterator<Item = (u32, Entry)>,
        metadata: &BusyMap,
        owners: &mut BusyMap,
    ) {
        let mut mapped: Vec<(u64, u32, u64)> = Vec::new();
        for (block, entry) in entries {
            if entry.is_damaged() {
                let how = if entry.is_given_up() { "no replica had it" } else { "it was lost with its leaf" };
                self.report.add(Severity::Damage, "block", 0, format!("{id} block {block} is lost: {how}"));
            }
            self.report.blocks += u64::from(entry.slot().is_some());
            let Some(slot) = self.claim(id, block, entry, metadata, owners) else { continue };
            mapped.push((slot, block, entry.checksum));
        }
        if !self.deep {
            return;
        }
        mapped.sort();
        let mut rest = &mapped[..];
        while let Some((first, ..)) = rest.first() {
            let run = rest.iter().zip(*first..first + READ_SLOTS_MAX).take_while(|((slot, ..), at)| slot == at).count();
            let read = (self.read)(first * SLOT_U64, (run * SLOT) as u32);
            for (i, (slot, block, checksum)) in rest[..run].iter().enumerate() {
                self.report.blocks_verified += 1;
                let detail = match &read {
                    Ok(buf) if crc64(&buf[i * SLOT..(i + 1) * SLOT]) == *checksum => continue,
                    Ok(_) => format!("{id} block {block}: checksum mismatch"),
                    Err(error) => format!("{id} block {block}: {error}"),
                };
                self.report.add(Severity::Damage, "block", *slot, detail);
            }
            rest = &rest[run..];
        }
    }

    /// Compares the live bitmap with what the index refers to.
    fn bitmap(&mut self, state: &State, owners: &BusyMap) {
        // A leaf that cannot be read hides what it refers to, so its slots look leaked.
        let mut leaked = 0u64;
        for (base, word) in state.live.words() {
            for slot in (base..base + 64).take_while(|slot| *slot < state.slot_count) {
                let live = word & (1 << (slot % 64)) != 0;
                if live && !owners.get(slot) {
                    leaked += 1;
                } else if !live && owners.get(slot) {
                    self.report.add(Severity::Fatal, "bitmap", slot, "a slot in use is marked free");
                }
            }
        }
        if leaked > 0 {
            let detail = format!("{leaked} slots are marked used and have no owner");
            self.report.add(Severity::Damage, "bitmap", 0, detail);
        }
    }

    fn chain(&mut self, root: &Superblock, state: &State, metadata: &BusyMap) {
        let mut position = root.chain;
        let mut flushed = position.group;
        let mut headers: Vec<(GroupHeader, Buf)> = Vec::new();
        while headers.len() as u64 <= root.slot_count {
            let Some((header, checksum, page)) = self.next_group(root, &position) else { break };
            if header.generation > root.generation {
                let detail = format!("refers to checkpoint {}, which no superblock knows", header.generation);
                self.report.add(Severity::Fatal, "group header", position.current.start, detail);
                return;
            }
            flushed = flushed.max(header.flushed_through);
            position = header.position(checksum);
            headers.push((header, page));
        }
        let mut beyond = 0;
        let is_free = |slot| !metadata.get(slot) && !state.live.get(slot);
        for slot in position.later_headers(root.slot_count, is_free) {
            let Ok(page) = self.slot(slot) else { continue };
            if let Some(Ok((header, _))) = GroupHeader::decode(&page, &root.store_uuid, root.slot_count)
                && header.is_beyond(&position)
            {
                beyond = beyond.max(header.group);
                flushed = flushed.max(header.flushed_through);
            }
        }
        let missing = position.group + 1;
        if flushed >= missing {
            let detail = format!("group {missing} is damaged although it was flushed");
            self.report.add(Severity::Fatal, "log", position.current.start, detail);
        } else if beyond > 0 {
            let detail = format!("group {missing} is incomplete: no flush had covered it, it will be dropped");
            self.report.add(Severity::Note, "log", position.current.start, detail);
        }
        for (header, page) in &headers {
            let durable = header.group <= flushed;
            self.report.chain_groups += 1;
            if durable && !self.deep {
                continue;
            }
            let slots: Vec<u64> = header.data_slots().collect();
            let data: Vec<Option<Buf>> = slots.into_iter().map(|slot| self.slot(slot).ok()).collect();
            self.report.blocks_verified += data.len() as u64;
            if !data_matches(page, &data) {
                let slot = header.runs[0].start;
                if durable {
                    let detail = format!("data of group {} is damaged", header.group);
                    self.report.add(Severity::Damage, "group", slot, detail);
                } else {
                    let detail = format!("group {} is incomplete: it and later ones will be dropped", header.group);
                    self.report.add(Severity::Note, "group", slot, detail);
                    return;
                }
            }
        }
    }

    fn next_group(&mut self, root: &Superblock, position: &ChainPosition) -> Option<(GroupHeader, u64, Buf)> {
        let slot = position.current.start;
        let page = self.slot(slot).ok()?;
        let (header, checksum) = match GroupHeader::decode(&page, &root.store_uuid, root.slot_count)? {
            Ok(decoded) => decoded,
            Err(field) => {
                self.report.add(Severity::Fatal, "group header", slot, format!("{field} is out of range"));
                return None;
            }
        };
        header.follows(position, slot).then_some((header, checksum, page))
    }
}
