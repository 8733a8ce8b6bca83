//! A direct-access SCSI device: [`plan`] checks a command and says what it asks of the volume.

mod block;
mod inquiry;
mod mode;
mod opcode;
mod operations;
mod reservations;
mod status;
#[cfg(test)]
mod tests;

pub use block::{LbaStatus, Verify};
pub use reservations::{Registrant, ReservationState, ReservationType, ReserveIn, ReserveOut};
pub use status::{Attention, Attentions, Outcome, Sense, Status};

use crate::limits::PIECE_SIZE;
use cairn_env::Buf;
use cairn_env::block::BlockOp;
use operations::Operation;

// The bit of REQUEST SENSE that asks for the descriptor format.
const DESC: u8 = 1;

// Address methods in the first byte of a LUN (SAM-5).
const PERIPHERAL_DEVICE_ADDRESSING: u8 = 0x00;
const FLAT_SPACE_ADDRESSING: u8 = 0x40;

/// A command with all its data.
#[derive(Clone, Debug)]
pub struct Command {
    /// The initiator task tag.
    pub tag: u32,
    /// The logical unit, if the field holds a possible one.
    pub lun: Option<u8>,
    /// The command descriptor block.
    pub cdb: [u8; 16],
    /// The expected data transfer length.
    pub expected: u32,
    /// Bytes that the initiator accepts.
    pub read_size: u32,
    /// What the initiator sent.
    pub data: Buf,
}

impl Command {
    /// The big-endian field of `size` bytes, at most four, at an offset of the CDB.
    fn field(&self, offset: usize, size: usize) -> u32 {
        big_endian(&self.cdb[offset..offset + size]) as u32
    }

    /// The parameter list, which must have arrived whole.
    fn parameter_list(&self, size: u32) -> Result<&[u8], Sense> {
        self.data.get(..size as usize).ok_or(Sense::PARAMETER_LIST_LENGTH_ERROR)
    }
}

/// A logical unit that is online.
#[derive(Clone, Copy, Debug)]
pub struct Disk {
    /// Counted in bytes, not blocks.
    pub size: u64,
    /// Size of a logical block in bytes: 512 or 4096.
    pub block_size: u32,
    /// Size of a physical block in bytes: 512 or 4096, and at least that of a logical block.
    pub physical_block_size: u32,
    pub read_only: bool,
    /// The source of its serial number and names.
    pub identity: [u8; 16],
}

impl Disk {
    fn block_count(&self) -> u64 {
        self.size / u64::from(self.block_size)
    }
}

/// What a LUN stands for.
#[derive(Clone, Copy, Debug)]
pub enum Presence {
    Absent,
    /// A volume that is not open yet.
    Offline,
    Online(Disk),
}

/// The asymmetric access state of a target port group (SPC-4, section 5.16).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessState {
    Optimized = 0,
    NonOptimized = 1,
    Unavailable = 3,
}

/// What a few commands need to know beyond the disk.
pub trait TargetView {
    /// The iSCSI name of the target.
    fn name(&self) -> &str;
    /// The port that the command came through. Each port is a group of its own with the same number.
    fn port(&self) -> u16;
    /// All ports, with their state for the command's logical unit.
    fn port_states(&self) -> Vec<(u16, AccessState)>;
    /// The LUNs that are online.
    fn luns(&self) -> Vec<u8>;
}

/// The reservations of other initiators that forbid a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Only that of RESERVE(6).
    Probe,
    /// Those that forbid reading.
    Read,
    /// Those that forbid writing.
    Write,
}

/// What to do for a command. Offsets and lengths are bytes.
#[derive(Clone, Debug)]
pub enum Action {
    Answer(Outcome),
    /// Send this answer unless a reservation forbids the access.
    AnswerIfAllowed(Access, Outcome),
    /// Carry out one operation.
    Block(BlockOp),
    /// Discard these ranges, given as offset and length.
    Unmap(Vec<(u64, u64)>),
    /// Fill a range with copies of a block.
    WriteSame {
        offset: u64,
        len: u64,
        block: Buf,
    },
    /// Read a range, and perhaps compare it.
    Verify(Verify),
    /// Write the data durably, and then verify it.
    WriteAndVerify(Buf, Verify),
    /// Combine the data with that of the volume by bitwise or, atomically for each block.
    OrWrite {
        offset: u64,
        data: Buf,
        fua: bool,
    },
    /// Report which blocks are mapped.
    LbaStatus(LbaStatus),
    ReserveIn(ReserveIn),
    ReserveOut(ReserveOut),
}

/// What to do for a command that has passed validation.
#[derive(Clone, Debug)]
pub struct Plan {
    pub action: Action,
    /// The [`Outcome::size`] of success, where the action does not make the outcome itself.
    pub size: u32,
}

impl From<Action> for Plan {
    fn from(action: Action) -> Self {
        Self { action, size: 0 }
    }
}

/// Checks a command. A pending unit attention is taken from `attentions` and becomes the answer.
pub fn plan(command: &Command, presence: Presence, attentions: &mut Attentions, view: &dyn TargetView) -> Plan {
    let answer = |outcome| Plan::from(Action::Answer(outcome));
    let planned = match (command.cdb[0], presence) {
        (opcode::REPORT_LUNS, _) => inquiry::report_luns(command, view).map(answer).inspect(|_| {
            attentions.clear(Attention::ReportedLunsChanged);
        }),
        (opcode::INQUIRY, Presence::Online(disk)) => inquiry::inquiry(command, &disk, view).map(answer),
        (opcode::INQUIRY, _) => inquiry::without_disk(command, presence).map(answer),
        (opcode::REQUEST_SENSE, _) => Ok(answer(request_sense(command, presence, attentions))),
        (_, Presence::Absent) => Err(Sense::LOGICAL_UNIT_NOT_SUPPORTED),
        (_, Presence::Offline) => Err(Sense::BECOMING_READY),
        (_, Presence::Online(disk)) => attentions.take().map_or_else(|| plan_online(command, &disk, view), Err),
    };
    planned.unwrap_or_else(|sense| answer(sense.into()))
}

fn plan_online(command: &Command, disk: &Disk, view: &dyn TargetView) -> Result<Plan, Sense> {
    use Operation::*;
    let always = |outcome| Plan::from(Action::Answer(outcome));
    let checked = |access, outcome| Plan::from(Action::AnswerIfAllowed(access, outcome));
    Ok(match operations::find(&command.cdb)? {
        Read => block::read(command, disk)?,
        Write => block::write(command, disk)?,
        OrWrite => block::or_write(command, disk)?,
        WriteAndVerify => block::write_and_verify(command, disk)?,
        Verify => block::verify(command, disk)?,
        CompareAndWrite => block::compare_and_write(command, disk)?,
        WriteSame => block::write_same(command, disk)?,
        Unmap => block::unmap(command, disk)?,
        SynchronizeCache => block::synchronize_cache(command, disk)?,
        Prefetch => block::prefetch(command, disk)?,
        GetLbaStatus => block::lba_status(command, disk)?,
        StartStopUnit => block::start_stop_unit(command)?,
        ReadCapacity => always(block::read_capacity(command, disk)),
        ReadDefectData => checked(Access::Read, block::read_defect_data(command)),
        TestUnitReady | PreventAllow => checked(Access::Probe, Outcome::good(0)),
        ModeSense => checked(Access::Read, mode::sense(command, disk)?),
        ModeSelect => checked(Access::Write, mode::select(command, disk)?),
        ReportOperations => checked(Access::Read, operations::report(command)?),
        ReportPortGroups => always(inquiry::report_port_groups(command, view)),
        PersistentReserveIn => Action::ReserveIn(ReserveIn::decode(command)).into(),
        PersistentReserveOut => reservations::reserve_out(command)?,
        Reserve => reservations::legacy(command, ReserveOut::LegacyReserve)?,
        Release => reservations::legacy(command, ReserveOut::LegacyRelease)?,
        Stateless => unreachable!("`plan` answers these"),
    })
}

fn request_sense(command: &Command, presence: Presence, attentions: &mut Attentions) -> Outcome {
    let sense = match presence {
        Presence::Absent => Sense::LOGICAL_UNIT_NOT_SUPPORTED,
        Presence::Offline => Sense::BECOMING_READY,
        Presence::Online(_) => attentions.take().unwrap_or(Sense::NONE),
    };
    match command.cdb[1] & DESC {
        0 => Outcome::parameters(&sense.encode(), command.field(4, 1)),
        _ => Outcome::parameters(&sense.encode_as_descriptor(), command.field(4, 1)),
    }
}

/// A single-level LUN below 256, in the peripheral or the flat addressing method (SAM-5, section 4.7).
pub(crate) fn decode_lun(field: [u8; 8]) -> Option<u8> {
    match field {
        [PERIPHERAL_DEVICE_ADDRESSING | FLAT_SPACE_ADDRESSING, lun, 0, 0, 0, 0, 0, 0] => Some(lun),
        _ => None,
    }
}

/// The memory that a command needs besides its data.
pub(crate) fn scratch_size(opcode: u8) -> usize {
    use Operation::{OrWrite, Verify, WriteAndVerify, WriteSame};
    match operations::by_opcode(opcode) {
        Some(OrWrite) => 3 * PIECE_SIZE as usize,
        Some(Verify | WriteAndVerify | WriteSame) => PIECE_SIZE as usize,
        _ => 0,
    }
}

fn big_endian(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |value, byte| value << 8 | u64::from(*byte))
}

fn set(bytes: &mut [u8], offset: usize, value: impl AsRef<[u8]>) {
    let value = value.as_ref();
    bytes[offset..offset + value.len()].copy_from_slice(value);
}

/// Puts the length of `body`, as four bytes, in front of it.
fn with_length(body: &[u8]) -> Vec<u8> {
    [&(body.len() as u32).to_be_bytes()[..], body].concat()
}

/// Text with a terminating zero, padded to a multiple of four bytes.
fn padded_name(name: &str) -> Vec<u8> {
    let mut bytes = name.as_bytes().to_vec();
    bytes.resize((name.len() + 1).next_multiple_of(4), 0);
    bytes
}
