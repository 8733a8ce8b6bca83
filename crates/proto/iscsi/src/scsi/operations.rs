//! The table of supported commands, and REPORT SUPPORTED OPERATION CODES (SPC-4, section 6.35).

use super::opcode::*;
use super::{Command, Outcome, Sense, with_length};
use Operation::*;

pub(super) const SERVICE_ACTION_MASK: u8 = 0x1f;

// Service actions of PERSISTENT RESERVE IN.
pub(super) const READ_KEYS: u8 = 0x00;
pub(super) const READ_RESERVATION: u8 = 0x01;
pub(super) const REPORT_CAPABILITIES: u8 = 0x02;
pub(super) const READ_FULL_STATUS: u8 = 0x03;

// Service actions of PERSISTENT RESERVE OUT.
pub(super) const REGISTER: u8 = 0x00;
pub(super) const RESERVE: u8 = 0x01;
pub(super) const RELEASE: u8 = 0x02;
pub(super) const CLEAR: u8 = 0x03;
pub(super) const PREEMPT: u8 = 0x04;
pub(super) const PREEMPT_AND_ABORT: u8 = 0x05;
pub(super) const REGISTER_AND_IGNORE_EXISTING_KEY: u8 = 0x06;

// Service actions of SERVICE ACTION IN(16) and MAINTENANCE IN.
const READ_CAPACITY_16: u8 = 0x10;
const GET_LBA_STATUS: u8 = 0x12;
const REPORT_TARGET_PORT_GROUPS: u8 = 0x0a;
const REPORT_SUPPORTED_OPERATION_CODES: u8 = 0x0c;

// Byte 2 of REPORT SUPPORTED OPERATION CODES, and its reporting options.
const RCTD: u8 = 0x80;
const REPORTING_OPTIONS_MASK: u8 = 7;
const ALL_COMMANDS: u8 = 0;
const BY_OPERATION_CODE: u8 = 1;
const BY_SERVICE_ACTION: u8 = 2;

// Values of the SUPPORT field.
const NOT_SUPPORTED: u8 = 1;
const SUPPORTED_AS_STANDARD: u8 = 3;

/// Command timeouts descriptor: no particular timeout is recommended.
const TIMEOUTS: [u8; 12] = [0, 10, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
const NACA: u8 = 0x04;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    /// INQUIRY, REPORT LUNS and REQUEST SENSE, which work whatever the state of the logical unit.
    Stateless,
    CompareAndWrite,
    GetLbaStatus,
    ModeSelect,
    ModeSense,
    OrWrite,
    PersistentReserveIn,
    PersistentReserveOut,
    Prefetch,
    PreventAllow,
    Read,
    ReadCapacity,
    ReadDefectData,
    Release,
    ReportOperations,
    ReportPortGroups,
    Reserve,
    StartStopUnit,
    SynchronizeCache,
    TestUnitReady,
    Unmap,
    Verify,
    Write,
    WriteAndVerify,
    WriteSame,
}

/// A command and its CDB usage data: the operation code, the service action if it has one, and the bits it evaluates.
struct Entry(Operation, &'static [u8]);

const X: u8 = 0xff;

/// Sorted by operation code and service action.
static TABLE: &[Entry] = &[
    Entry(TestUnitReady, &[TEST_UNIT_READY, 0, 0, 0, 0, 0]),
    Entry(Stateless, &[REQUEST_SENSE, 0x01, 0, 0, X, 0]),
    Entry(Read, &[READ_6, 0x1f, X, X, X, 0]),
    Entry(Write, &[WRITE_6, 0x1f, X, X, X, 0]),
    Entry(Stateless, &[INQUIRY, 0x01, X, X, X, 0]),
    Entry(ModeSelect, &[MODE_SELECT_6, 0x11, 0, 0, X, 0]),
    Entry(Reserve, &[RESERVE_6, 0, 0, 0, 0, 0]),
    Entry(Release, &[RELEASE_6, 0, 0, 0, 0, 0]),
    Entry(ModeSense, &[MODE_SENSE_6, 0x08, X, X, X, 0]),
    Entry(StartStopUnit, &[START_STOP_UNIT, 0x01, 0, 0, 0xf7, 0]),
    Entry(PreventAllow, &[PREVENT_ALLOW_MEDIUM_REMOVAL, 0, 0, 0, 0x03, 0]),
    Entry(ReadCapacity, &[READ_CAPACITY_10, 0, 0, 0, 0, 0, 0, 0, 0, 0]),
    Entry(Read, &[READ_10, 0xf8, X, X, X, X, 0, X, X, 0]),
    Entry(Write, &[WRITE_10, 0xf8, X, X, X, X, 0, X, X, 0]),
    Entry(WriteAndVerify, &[WRITE_AND_VERIFY_10, 0xf6, X, X, X, X, 0, X, X, 0]),
    Entry(Verify, &[VERIFY_10, 0xf6, X, X, X, X, 0, X, X, 0]),
    Entry(Prefetch, &[PRE_FETCH_10, 0x02, X, X, X, X, 0, X, X, 0]),
    Entry(SynchronizeCache, &[SYNCHRONIZE_CACHE_10, 0x02, X, X, X, X, 0, X, X, 0]),
    Entry(ReadDefectData, &[READ_DEFECT_DATA_10, 0, 0x1f, 0, 0, 0, 0, X, X, 0]),
    Entry(WriteSame, &[WRITE_SAME_10, 0xf8, X, X, X, X, 0, X, X, 0]),
    Entry(Unmap, &[UNMAP, 0x01, 0, 0, 0, 0, 0, X, X, 0]),
    Entry(ModeSelect, &[MODE_SELECT_10, 0x11, 0, 0, 0, 0, 0, X, X, 0]),
    Entry(Reserve, &[RESERVE_10, 0, 0, 0, 0, 0, 0, 0, 0, 0]),
    Entry(Release, &[RELEASE_10, 0, 0, 0, 0, 0, 0, 0, 0, 0]),
    Entry(ModeSense, &[MODE_SENSE_10, 0x18, X, X, 0, 0, 0, X, X, 0]),
    Entry(PersistentReserveIn, &[PERSISTENT_RESERVE_IN, READ_KEYS, 0, 0, 0, 0, 0, X, X, 0]),
    Entry(PersistentReserveIn, &[PERSISTENT_RESERVE_IN, READ_RESERVATION, 0, 0, 0, 0, 0, X, X, 0]),
    Entry(PersistentReserveIn, &[PERSISTENT_RESERVE_IN, REPORT_CAPABILITIES, 0, 0, 0, 0, 0, X, X, 0]),
    Entry(PersistentReserveIn, &[PERSISTENT_RESERVE_IN, READ_FULL_STATUS, 0, 0, 0, 0, 0, X, X, 0]),
    Entry(PersistentReserveOut, &[PERSISTENT_RESERVE_OUT, REGISTER, 0, 0, 0, X, X, X, X, 0]),
    Entry(PersistentReserveOut, &[PERSISTENT_RESERVE_OUT, RESERVE, X, 0, 0, X, X, X, X, 0]),
    Entry(PersistentReserveOut, &[PERSISTENT_RESERVE_OUT, RELEASE, X, 0, 0, X, X, X, X, 0]),
    Entry(PersistentReserveOut, &[PERSISTENT_RESERVE_OUT, CLEAR, 0, 0, 0, X, X, X, X, 0]),
    Entry(PersistentReserveOut, &[PERSISTENT_RESERVE_OUT, PREEMPT, X, 0, 0, X, X, X, X, 0]),
    Entry(PersistentReserveOut, &[PERSISTENT_RESERVE_OUT, PREEMPT_AND_ABORT, X, 0, 0, X, X, X, X, 0]),
    Entry(PersistentReserveOut, &[PERSISTENT_RESERVE_OUT, REGISTER_AND_IGNORE_EXISTING_KEY, 0, 0, 0, X, X, X, X, 0]),
    Entry(Read, &[READ_16, 0xf8, X, X, X, X, X, X, X, X, X, X, X, X, 0, 0]),
    Entry(CompareAndWrite, &[COMPARE_AND_WRITE, 0xf8, X, X, X, X, X, X, X, X, 0, 0, 0, X, 0, 0]),
    Entry(Write, &[WRITE_16, 0xf8, X, X, X, X, X, X, X, X, X, X, X, X, 0, 0]),
    Entry(OrWrite, &[ORWRITE_16, 0xf8, X, X, X, X, X, X, X, X, X, X, X, X, 0, 0]),
    Entry(WriteAndVerify, &[WRITE_AND_VERIFY_16, 0xf6, X, X, X, X, X, X, X, X, X, X, X, X, 0, 0]),
    Entry(Verify, &[VERIFY_16, 0xf6, X, X, X, X, X, X, X, X, X, X, X, X, 0, 0]),
    Entry(Prefetch, &[PRE_FETCH_16, 0x02, X, X, X, X, X, X, X, X, X, X, X, X, 0, 0]),
    Entry(SynchronizeCache, &[SYNCHRONIZE_CACHE_16, 0x02, X, X, X, X, X, X, X, X, X, X, X, X, 0, 0]),
    Entry(WriteSame, &[WRITE_SAME_16, 0xf9, X, X, X, X, X, X, X, X, X, X, X, X, 0, 0]),
    Entry(ReadCapacity, &[SERVICE_ACTION_IN_16, READ_CAPACITY_16, 0, 0, 0, 0, 0, 0, 0, 0, X, X, X, X, 0, 0]),
    Entry(GetLbaStatus, &[SERVICE_ACTION_IN_16, GET_LBA_STATUS, X, X, X, X, X, X, X, X, X, X, X, X, 0, 0]),
    Entry(Stateless, &[REPORT_LUNS, 0, X, 0, 0, 0, X, X, X, X, 0, 0]),
    Entry(ReportPortGroups, &[MAINTENANCE_IN, 0xe0 | REPORT_TARGET_PORT_GROUPS, 0, 0, 0, 0, X, X, X, X, 0, 0]),
    Entry(ReportOperations, &[MAINTENANCE_IN, REPORT_SUPPORTED_OPERATION_CODES, 0x87, X, X, X, X, X, X, X, 0, 0]),
    Entry(Read, &[READ_12, 0xf8, X, X, X, X, X, X, X, X, 0, 0]),
    Entry(Write, &[WRITE_12, 0xf8, X, X, X, X, X, X, X, X, 0, 0]),
    Entry(WriteAndVerify, &[WRITE_AND_VERIFY_12, 0xf6, X, X, X, X, X, X, X, X, 0, 0]),
    Entry(Verify, &[VERIFY_12, 0xf6, X, X, X, X, X, X, X, X, 0, 0]),
    Entry(ReadDefectData, &[READ_DEFECT_DATA_12, 0x1f, 0, 0, 0, 0, X, X, X, X, 0, 0]),
];

impl Entry {
    fn service_action(&self) -> Option<u16> {
        matches!(self.1[0], PERSISTENT_RESERVE_IN | PERSISTENT_RESERVE_OUT | SERVICE_ACTION_IN_16 | MAINTENANCE_IN)
            .then(|| u16::from(self.1[1] & SERVICE_ACTION_MASK))
    }
}

fn entries(opcode: u8) -> impl Iterator<Item = &'static Entry> {
    let first = TABLE.partition_point(|entry| entry.1[0] < opcode);
    TABLE[first..].iter().take_while(move |entry| entry.1[0] == opcode)
}

fn entry(opcode: u8, action: u16) -> Option<&'static Entry> {
    entries(opcode).find(|entry| entry.service_action().is_none_or(|own| own == action))
}

pub(super) fn by_opcode(opcode: u8) -> Option<Operation> {
    entries(opcode).next().map(|entry| entry.0)
}

pub(super) fn find(cdb: &[u8; 16]) -> Result<Operation, Sense> {
    match entry(cdb[0], u16::from(cdb[1] & SERVICE_ACTION_MASK)) {
        Some(Entry(_, usage)) if cdb[usage.len() - 1] & NACA != 0 => Err(Sense::invalid_field(usage.len() as u8 - 1)),
        Some(entry) => Ok(entry.0),
        None if by_opcode(cdb[0]).is_some() => Err(Sense::invalid_field(1)),
        None => Err(Sense::INVALID_OPERATION_CODE),
    }
}

pub(super) fn report(command: &Command) -> Result<Outcome, Sense> {
    let wants_timeouts = command.cdb[2] & RCTD != 0;
    let timeouts = if wants_timeouts { &TIMEOUTS[..] } else { &[] };
    let opcode = command.cdb[3];
    let action = command.field(4, 2) as u16;
    let has_actions = entries(opcode).next().map(|entry| entry.service_action().is_some());
    let bytes = match (command.cdb[2] & REPORTING_OPTIONS_MASK, has_actions) {
        (ALL_COMMANDS, _) => {
            let mut list = Vec::new();
            for entry in TABLE {
                let action = entry.service_action();
                let flags = u8::from(wants_timeouts) << 1 | u8::from(action.is_some());
                list.extend([entry.1[0], 0, 0, action.unwrap_or(0) as u8, 0, flags, 0, entry.1.len() as u8]);
                list.extend(timeouts);
            }
            with_length(&list)
        }
        (BY_OPERATION_CODE, Some(true)) | (BY_SERVICE_ACTION, Some(false)) | (4.., _) => {
            return Err(Sense::invalid_field(2));
        }
        _ => match entry(opcode, action) {
            Some(Entry(_, usage)) => {
                [&[0, u8::from(wants_timeouts) << 7 | SUPPORTED_AS_STANDARD, 0, usage.len() as u8][..], usage, timeouts]
                    .concat()
            }
            None => vec![0, NOT_SUPPORTED, 0, 0],
        },
    };
    Ok(Outcome::parameters(&bytes, command.field(6, 4)))
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_table_is_sorted() {
        assert!(super::TABLE.is_sorted_by_key(|entry| (entry.1[0], entry.service_action())));
    }
}
