//! The table of supported commands, and REPORT SUPPORTED OPERATION CODES (SPC-4, section 6.35).

use super::{Command, Outcome, Sense, with_length};
use Operation::*;

pub(super) const REQUEST_SENSE: u8 = 0x03;
pub(super) const INQUIRY: u8 = 0x12;
pub(super) const REPORT_LUNS: u8 = 0xa0;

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
    Entry(TestUnitReady, &[0x00, 0, 0, 0, 0, 0]),
    Entry(Stateless, &[REQUEST_SENSE, 0x01, 0, 0, X, 0]),
    Entry(Read, &[0x08, 0x1f, X, X, X, 0]),
    Entry(Write, &[0x0a, 0x1f, X, X, X, 0]),
    Entry(Stateless, &[INQUIRY, 0x01, X, X, X, 0]),
    Entry(ModeSelect, &[0x15, 0x11, 0, 0, X, 0]),
    Entry(Reserve, &[0x16, 0, 0, 0, 0, 0]),
    Entry(Release, &[0x17, 0, 0, 0, 0, 0]),
    Entry(ModeSense, &[0x1a, 0x08, X, X, X, 0]),
    Entry(StartStopUnit, &[0x1b, 0x01, 0, 0, 0xf7, 0]),
    Entry(PreventAllow, &[0x1e, 0, 0, 0, 0x03, 0]),
    Entry(ReadCapacity, &[0x25, 0, 0, 0, 0, 0, 0, 0, 0, 0]),
    Entry(Read, &[0x28, 0xf8, X, X, X, X, 0, X, X, 0]),
    Entry(Write, &[0x2a, 0xf8, X, X, X, X, 0, X, X, 0]),
    Entry(WriteAndVerify, &[0x2e, 0xf6, X, X, X, X, 0, X, X, 0]),
    Entry(Verify, &[0x2f, 0xf6, X, X, X, X, 0, X, X, 0]),
    Entry(Prefetch, &[0x34, 0x02, X, X, X, X, 0, X, X, 0]),
    Entry(SynchronizeCache, &[0x35, 0x02, X, X, X, X, 0, X, X, 0]),
    Entry(ReadDefectData, &[0x37, 0, 0x1f, 0, 0, 0, 0, X, X, 0]),
    Entry(WriteSame, &[0x41, 0xf8, X, X, X, X, 0, X, X, 0]),
    Entry(Unmap, &[0x42, 0x01, 0, 0, 0, 0, 0, X, X, 0]),
    Entry(ModeSelect, &[0x55, 0x11, 0, 0, 0, 0, 0, X, X, 0]),
    Entry(Reserve, &[0x56, 0, 0, 0, 0, 0, 0, 0, 0, 0]),
    Entry(Release, &[0x57, 0, 0, 0, 0, 0, 0, 0, 0, 0]),
    Entry(ModeSense, &[0x5a, 0x18, X, X, 0, 0, 0, X, X, 0]),
    Entry(PersistentReserveIn, &[0x5e, 0x00, 0, 0, 0, 0, 0, X, X, 0]),
    Entry(PersistentReserveIn, &[0x5e, 0x01, 0, 0, 0, 0, 0, X, X, 0]),
    Entry(PersistentReserveIn, &[0x5e, 0x02, 0, 0, 0, 0, 0, X, X, 0]),
    Entry(PersistentReserveIn, &[0x5e, 0x03, 0, 0, 0, 0, 0, X, X, 0]),
    Entry(PersistentReserveOut, &[0x5f, 0x00, 0, 0, 0, X, X, X, X, 0]),
    Entry(PersistentReserveOut, &[0x5f, 0x01, X, 0, 0, X, X, X, X, 0]),
    Entry(PersistentReserveOut, &[0x5f, 0x02, X, 0, 0, X, X, X, X, 0]),
    Entry(PersistentReserveOut, &[0x5f, 0x03, 0, 0, 0, X, X, X, X, 0]),
    Entry(PersistentReserveOut, &[0x5f, 0x04, X, 0, 0, X, X, X, X, 0]),
    Entry(PersistentReserveOut, &[0x5f, 0x05, X, 0, 0, X, X, X, X, 0]),
    Entry(PersistentReserveOut, &[0x5f, 0x06, 0, 0, 0, X, X, X, X, 0]),
    Entry(Read, &[0x88, 0xf8, X, X, X, X, X, X, X, X, X, X, X, X, 0, 0]),
    Entry(CompareAndWrite, &[0x89, 0xf8, X, X, X, X, X, X, X, X, 0, 0, 0, X, 0, 0]),
    Entry(Write, &[0x8a, 0xf8, X, X, X, X, X, X, X, X, X, X, X, X, 0, 0]),
    Entry(OrWrite, &[0x8b, 0xf8, X, X, X, X, X, X, X, X, X, X, X, X, 0, 0]),
    Entry(WriteAndVerify, &[0x8e, 0xf6, X, X, X, X, X, X, X, X, X, X, X, X, 0, 0]),
    Entry(Verify, &[0x8f, 0xf6, X, X, X, X, X, X, X, X, X, X, X, X, 0, 0]),
    Entry(Prefetch, &[0x90, 0x02, X, X, X, X, X, X, X, X, X, X, X, X, 0, 0]),
    Entry(SynchronizeCache, &[0x91, 0x02, X, X, X, X, X, X, X, X, X, X, X, X, 0, 0]),
    Entry(WriteSame, &[0x93, 0xf9, X, X, X, X, X, X, X, X, X, X, X, X, 0, 0]),
    Entry(ReadCapacity, &[0x9e, 0x10, 0, 0, 0, 0, 0, 0, 0, 0, X, X, X, X, 0, 0]),
    Entry(GetLbaStatus, &[0x9e, 0x12, X, X, X, X, X, X, X, X, X, X, X, X, 0, 0]),
    Entry(Stateless, &[REPORT_LUNS, 0, X, 0, 0, 0, X, X, X, X, 0, 0]),
    Entry(ReportPortGroups, &[0xa3, 0xea, 0, 0, 0, 0, X, X, X, X, 0, 0]),
    Entry(ReportOperations, &[0xa3, 0x0c, 0x87, X, X, X, X, X, X, X, 0, 0]),
    Entry(Read, &[0xa8, 0xf8, X, X, X, X, X, X, X, X, 0, 0]),
    Entry(Write, &[0xaa, 0xf8, X, X, X, X, X, X, X, X, 0, 0]),
    Entry(WriteAndVerify, &[0xae, 0xf6, X, X, X, X, X, X, X, X, 0, 0]),
    Entry(Verify, &[0xaf, 0xf6, X, X, X, X, X, X, X, X, 0, 0]),
    Entry(ReadDefectData, &[0xb7, 0x1f, 0, 0, 0, 0, X, X, X, X, 0, 0]),
];

impl Entry {
    fn service_action(&self) -> Option<u16> {
        matches!(self.1[0], 0x5e | 0x5f | 0x9e | 0xa3).then(|| u16::from(self.1[1] & 0x1f))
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
    match entry(cdb[0], u16::from(cdb[1] & 0x1f)) {
        Some(Entry(_, usage)) if cdb[usage.len() - 1] & NACA != 0 => Err(Sense::invalid_field(usage.len() as u8 - 1)),
        Some(entry) => Ok(entry.0),
        None if by_opcode(cdb[0]).is_some() => Err(Sense::invalid_field(1)),
        None => Err(Sense::INVALID_OPERATION_CODE),
    }
}

pub(super) fn report(command: &Command) -> Result<Outcome, Sense> {
    let wants_timeouts = command.cdb[2] & 0x80 != 0;
    let timeouts = if wants_timeouts { &TIMEOUTS[..] } else { &[] };
    let opcode = command.cdb[3];
    let action = command.field(4, 2) as u16;
    let has_actions = entries(opcode).next().map(|entry| entry.service_action().is_some());
    let bytes = match (command.cdb[2] & 7, has_actions) {
        (0, _) => {
            let mut list = Vec::new();
            for entry in TABLE {
                let action = entry.service_action();
                let flags = u8::from(wants_timeouts) << 1 | u8::from(action.is_some());
                list.extend([entry.1[0], 0, 0, action.unwrap_or(0) as u8, 0, flags, 0, entry.1.len() as u8]);
                list.extend(timeouts);
            }
            with_length(&list)
        }
        (1, Some(true)) | (2, Some(false)) | (4.., _) => return Err(Sense::invalid_field(2)),
        _ => match entry(opcode, action) {
            Some(Entry(_, usage)) => {
                [&[0, u8::from(wants_timeouts) << 7 | 3, 0, usage.len() as u8][..], usage, timeouts].concat()
            }
            None => vec![0, 1, 0, 0],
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
