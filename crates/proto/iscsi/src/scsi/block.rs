//! The commands of SBC-3.

use super::{Access, Action, Command, Disk, Outcome, Plan, Sense, big_endian, opcode, set, with_length};
use crate::limits::TRANSFER_MAX;
use cairn_env::Buf;
use cairn_env::block::{BlockOp, Extent, Lookahead};

// The group code, in the top three bits of an operation code, gives the length of the CDB.
const GROUP_6_BYTES: u8 = 0;
const GROUP_16_BYTES: u8 = 4;
const GROUP_12_BYTES: u8 = 5;

// Values of the BYTCHK (byte check) field of VERIFY, and its two bits in the CDB.
const BYTCHK_NONE: u8 = 0;
const BYTCHK_ALL_BLOCKS: u8 = 1;
const BYTCHK_ONE_BLOCK: u8 = 3;
const BYTCHK_LOW_BIT: u8 = 0x02;
const BYTCHK_HIGH_BIT: u8 = 0x04;

// The "no data-out buffer" bit of WRITE SAME(16), and the ANCHOR bit of UNMAP.
const NDOB: u8 = 1;
const UNMAP_ANCHOR: u8 = 1;

/// Limits of the Block Limits page, in bytes.
pub(super) const COMPARE_AND_WRITE_MAX: u32 = 64 << 10;
pub(super) const WRITE_SAME_MAX: u32 = 16 << 20;
pub(super) const UNMAP_MAX: u32 = 512 << 20;
/// Most ranges in one UNMAP.
pub(super) const UNMAP_RANGES_MAX: u32 = 256;
/// Most bytes that one GET LBA STATUS looks at, and most runs that it reports.
const STATUS_SPAN_MAX: u64 = 1 << 30;
const STATUS_RUNS_MAX: usize = 255;

const PROTECT: u8 = 0xe0;
const FUA: u8 = 0x08;

/// A range to read and check.
#[derive(Clone, Debug)]
pub struct Verify {
    /// Counted in bytes, not blocks, as is `len`.
    pub offset: u64,
    pub len: u32,
    /// What the range must hold, repeated if it is shorter. Without it, the range only has to be readable.
    pub expected: Option<Buf>,
}

impl Verify {
    /// Checks the bytes that were read at `position` of the range.
    ///
    /// # Errors
    /// A miscompare.
    pub fn check(&self, position: usize, found: &[u8]) -> Result<(), Sense> {
        let Some(expected) = self.expected.as_ref().filter(|it| !it.is_empty()) else { return Ok(()) };
        let wanted = expected[position % expected.len()..].iter().chain(expected.iter().cycle());
        match found.iter().zip(wanted).position(|(found, wanted)| found != wanted) {
            Some(index) => Err(Sense::miscompare(((position + index) % expected.len()) as u32)),
            None => Ok(()),
        }
    }
}

/// A GET LBA STATUS command.
#[derive(Clone, Copy, Debug)]
pub struct LbaStatus {
    offset: u64,
    len: u64,
    block_size: u64,
    allocation: u32,
}

impl LbaStatus {
    /// The operation whose result [`LbaStatus::answer`] takes.
    pub fn operation(&self, lookahead: &Lookahead) -> BlockOp {
        let len = self.len.min(lookahead.limit(self.len).saturating_mul(self.runs_max() as u64));
        BlockOp::Extents { offset: self.offset, len }
    }

    fn runs_max(&self) -> usize {
        (self.allocation.saturating_sub(8) as usize / 16).clamp(1, STATUS_RUNS_MAX)
    }

    /// The parameter data. A block that is partly data counts as mapped.
    pub fn answer(&self, extents: &[Extent]) -> Outcome {
        let mut body = vec![0; 4];
        let mut lba = self.offset / self.block_size;
        for run in extents.chunk_by(|a, b| a.data == b.data).filter_map(<[Extent]>::last).take(self.runs_max()) {
            let end = (run.offset + run.len).min(self.offset + self.len);
            let end = if run.data { end.div_ceil(self.block_size) } else { end / self.block_size };
            if end > lba {
                body.extend(lba.to_be_bytes());
                body.extend(((end - lba) as u32).to_be_bytes());
                body.extend([u8::from(!run.data), 0, 0, 0]);
                lba = end;
            }
        }
        Outcome::parameters(&with_length(&body), self.allocation)
    }
}

/// The LBA and the number of blocks, which all CDBs of one length have in the same place.
fn blocks(command: &Command) -> (u64, u32) {
    let cdb = &command.cdb;
    match cdb[0] >> 5 {
        GROUP_6_BYTES => (big_endian(&cdb[1..4]) & 0x1f_ffff, if cdb[4] == 0 { 256 } else { command.field(4, 1) }),
        GROUP_16_BYTES => (big_endian(&cdb[2..10]), command.field(10, 4)),
        GROUP_12_BYTES => (big_endian(&cdb[2..6]), command.field(6, 4)),
        _ => (big_endian(&cdb[2..6]), command.field(7, 2)),
    }
}

/// Byte 1 of the CDB. Six-byte CDBs have no flags.
fn flags(command: &Command) -> u8 {
    if command.cdb[0] >> 5 == GROUP_6_BYTES { 0 } else { command.cdb[1] }
}

fn range(disk: &Disk, lba: u64, count: u32) -> Result<(u64, u64), Sense> {
    match lba.checked_add(count.into()) {
        Some(end) if end <= disk.block_count() => {
            Ok((lba * u64::from(disk.block_size), u64::from(count) * u64::from(disk.block_size)))
        }
        _ => Err(Sense::LBA_OUT_OF_RANGE),
    }
}

/// The byte offset and length of the blocks that the CDB names.
fn addressed_range(command: &Command, disk: &Disk) -> Result<(u64, u64), Sense> {
    let (lba, count) = blocks(command);
    range(disk, lba, count)
}

/// The range of a command that covers at most `limit` bytes.
fn transfer(command: &Command, disk: &Disk, limit: u32) -> Result<(u64, u32), Sense> {
    if flags(command) & PROTECT != 0 {
        return Err(Sense::invalid_field(1));
    }
    let (offset, len) = addressed_range(command, disk)?;
    if len > limit.into() { Err(Sense::INVALID_FIELD_IN_CDB) } else { Ok((offset, len as u32)) }
}

fn check_writable(disk: &Disk) -> Result<(), Sense> {
    if disk.read_only { Err(Sense::WRITE_PROTECTED) } else { Ok(()) }
}

fn nothing(access: Access, size: u32) -> Plan {
    Action::AnswerIfAllowed(access, Outcome::good(size)).into()
}

pub(super) fn read(command: &Command, disk: &Disk) -> Result<Plan, Sense> {
    let (offset, size) = transfer(command, disk, TRANSFER_MAX)?;
    Ok(match size.min(command.read_size) {
        0 => nothing(Access::Read, size),
        len => Plan { action: Action::Block(BlockOp::Read { offset, len }), size },
    })
}

/// An initiator that sends less than the CDB says gets those blocks written, and a residual (RFC 7143, section 11.4.5).
fn writing(command: &Command, disk: &Disk, action: impl FnOnce(u64, Buf) -> Action) -> Result<Plan, Sense> {
    check_writable(disk)?;
    let (offset, size) = transfer(command, disk, TRANSFER_MAX)?;
    let len = size.min(command.expected);
    if !len.is_multiple_of(disk.block_size) || command.data.len() < len as usize {
        return Ok(Action::Answer(Outcome { size, ..Sense::INVALID_FIELD_IN_INFORMATION_UNIT.into() }).into());
    }
    Ok(match len {
        0 => nothing(Access::Write, size),
        _ => Plan { action: action(offset, command.data.slice(0, len as usize)), size },
    })
}

pub(super) fn write(command: &Command, disk: &Disk) -> Result<Plan, Sense> {
    let fua = flags(command) & FUA != 0;
    writing(command, disk, |offset, data| Action::Block(BlockOp::Write { offset, data, fua }))
}

pub(super) fn or_write(command: &Command, disk: &Disk) -> Result<Plan, Sense> {
    writing(command, disk, |offset, data| Action::OrWrite { offset, data, fua: flags(command) & FUA != 0 })
}

pub(super) fn write_and_verify(command: &Command, disk: &Disk) -> Result<Plan, Sense> {
    if command.cdb[1] & BYTCHK_HIGH_BIT != 0 {
        return Err(Sense::invalid_field(1));
    }
    writing(command, disk, |offset, data| {
        let expected = (command.cdb[1] & BYTCHK_LOW_BIT != 0).then(|| data.clone());
        let len = data.len() as u32;
        Action::WriteAndVerify(data, Verify { offset, len, expected })
    })
}

pub(super) fn verify(command: &Command, disk: &Disk) -> Result<Plan, Sense> {
    let (offset, len) = transfer(command, disk, TRANSFER_MAX)?;
    let size = match command.cdb[1] >> 1 & 3 {
        BYTCHK_NONE => 0,
        BYTCHK_ALL_BLOCKS => len,
        BYTCHK_ONE_BLOCK => disk.block_size.min(len),
        _ => return Err(Sense::invalid_field(1)),
    };
    if command.data.len() < size as usize {
        return Err(Sense::INVALID_FIELD_IN_INFORMATION_UNIT);
    }
    let expected = (size > 0).then(|| command.data.slice(0, size as usize));
    Ok(if len == 0 {
        nothing(Access::Read, 0)
    } else {
        Plan { action: Action::Verify(Verify { offset, len, expected }), size }
    })
}

pub(super) fn compare_and_write(command: &Command, disk: &Disk) -> Result<Plan, Sense> {
    check_writable(disk)?;
    let size = command.field(13, 1) * disk.block_size;
    if size > COMPARE_AND_WRITE_MAX || command.data.len() != 2 * size as usize {
        return Err(Sense::invalid_field(13));
    }
    let (offset, len) = transfer(command, disk, size)?;
    if len == 0 {
        return Ok(nothing(Access::Write, 0));
    }
    let compare = command.data.slice(0, len as usize);
    let data = command.data.slice(len as usize, len as usize);
    let op = BlockOp::CompareAndWrite { offset, compare, data, fua: flags(command) & FUA != 0 };
    Ok(Plan { action: Action::Block(op), size: 2 * len })
}

pub(super) fn write_same(command: &Command, disk: &Disk) -> Result<Plan, Sense> {
    const ANCHOR_OR_OBSOLETE: u8 = 0x16;
    const UNMAP: u8 = 0x08;
    check_writable(disk)?;
    let has_no_data = command.cdb[0] == opcode::WRITE_SAME_16 && command.cdb[1] & NDOB != 0;
    let size = if has_no_data { 0 } else { disk.block_size };
    if command.cdb[1] & ANCHOR_OR_OBSOLETE != 0 {
        return Err(Sense::invalid_field(1));
    }
    let (offset, len) = transfer(command, disk, WRITE_SAME_MAX)?;
    if len == 0 || command.data.len() != size as usize {
        return Err(Sense::INVALID_FIELD_IN_CDB);
    }
    let len = u64::from(len);
    let action = match (command.data.iter().all(|byte| *byte == 0), command.cdb[1] & UNMAP != 0) {
        (true, true) => Action::Block(BlockOp::Discard { offset, len }),
        (true, false) => Action::Block(BlockOp::WriteZeroes { offset, len, fua: false }),
        (false, _) => Action::WriteSame { offset, len, block: command.data.clone() },
    };
    Ok(Plan { action, size })
}

pub(super) fn unmap(command: &Command, disk: &Disk) -> Result<Plan, Sense> {
    check_writable(disk)?;
    if command.cdb[1] & UNMAP_ANCHOR != 0 {
        return Err(Sense::invalid_field(1));
    }
    let size = command.field(7, 2);
    let descriptors = match command.parameter_list(size)? {
        [] => &[][..],
        [_, _, high, low, _, _, _, _, rest @ ..] => &rest[..rest.len().min(u16::from_be_bytes([*high, *low]).into())],
        _ => return Err(Sense::PARAMETER_LIST_LENGTH_ERROR),
    };
    let decode = |it: &[u8; 16]| range(disk, big_endian(&it[..8]), big_endian(&it[8..12]) as u32);
    let mut ranges = descriptors.as_chunks().0.iter().map(decode).collect::<Result<Vec<_>, _>>()?;
    if ranges.len() > UNMAP_RANGES_MAX as usize || ranges.iter().map(|(_, len)| len).sum::<u64>() > UNMAP_MAX.into() {
        return Err(Sense::INVALID_FIELD_IN_PARAMETER_LIST);
    }
    ranges.retain(|(_, len)| *len > 0);
    Ok(if ranges.is_empty() { nothing(Access::Write, size) } else { Plan { action: Action::Unmap(ranges), size } })
}

pub(super) fn synchronize_cache(command: &Command, disk: &Disk) -> Result<Plan, Sense> {
    addressed_range(command, disk)?;
    Ok(if disk.read_only { nothing(Access::Write, 0) } else { Action::Block(BlockOp::Flush).into() })
}

/// There is no read cache. GOOD, as opposed to CONDITION MET, says that the blocks did not fit into one.
pub(super) fn prefetch(command: &Command, disk: &Disk) -> Result<Plan, Sense> {
    addressed_range(command, disk).map(|_| nothing(Access::Read, 0))
}

pub(super) fn lba_status(command: &Command, disk: &Disk) -> Result<Plan, Sense> {
    let (offset, block_size) = range(disk, big_endian(&command.cdb[2..10]), 1)?;
    let len = (disk.size - offset).min(STATUS_SPAN_MAX);
    Ok(Action::LbaStatus(LbaStatus { offset, len, block_size, allocation: command.field(10, 4) }).into())
}

/// Other initiators share the volume, so it never stops. A request to stop flushes the cache.
pub(super) fn start_stop_unit(command: &Command) -> Result<Plan, Sense> {
    const START: u8 = 0x01;
    const EJECT: u8 = 0x02;
    const NO_FLUSH: u8 = 0x04;
    match command.cdb[4] {
        flags if flags >> 4 == 0 && flags & EJECT != 0 => Err(Sense::invalid_field(4)),
        flags if flags & (START | NO_FLUSH) != 0 => Ok(nothing(Access::Probe, 0)),
        _ => Ok(Action::Block(BlockOp::Flush).into()),
    }
}

pub(super) fn read_capacity(command: &Command, disk: &Disk) -> Outcome {
    const THIN_AND_READS_ZEROS: u8 = 0xc0;
    let last = disk.block_count().saturating_sub(1);
    if command.cdb[0] == opcode::READ_CAPACITY_10 {
        let last = u32::try_from(last).unwrap_or(u32::MAX);
        return Outcome::parameters(&[last.to_be_bytes(), disk.block_size.to_be_bytes()].concat(), 8);
    }
    let mut bytes = [0; 32];
    set(&mut bytes, 0, last.to_be_bytes());
    set(&mut bytes, 8, disk.block_size.to_be_bytes());
    set(&mut bytes, 13, [(disk.physical_block_size / disk.block_size).ilog2() as u8, THIN_AND_READS_ZEROS]);
    Outcome::parameters(&bytes, command.field(10, 4))
}

/// The lists that were asked for, which are empty.
pub(super) fn read_defect_data(command: &Command) -> Outcome {
    match command.cdb[0] {
        opcode::READ_DEFECT_DATA_10 => Outcome::parameters(&[0, command.cdb[2] & 0x1f, 0, 0], command.field(7, 2)),
        _ => Outcome::parameters(&[0, command.cdb[1] & 0x1f, 0, 0, 0, 0, 0, 0], command.field(6, 4)),
    }
}
