//! Commands of the NVM command set: NVMe, section 6.

use crate::command::{FUSE_FIRST, FUSE_SECOND, nvm, put, u32_at, u64_at};
use crate::{Command, Connect, NamespaceInfo, Reply, Status};
use cairn_env::Buf;
use cairn_env::block::BlockOp;

// Dword 12 of a read or write: the number of logical blocks, and force unit access.
const NLB_MASK: u32 = 0xffff;
const FUA: u32 = 1 << 30;

// Dword 11 of Dataset Management and of Reservation Report.
const ATTRIBUTE_DEALLOCATE: u32 = 4;
const EXTENDED_DATA_STRUCTURE: u32 = 1;

// Dword 10 of a reservation command: action, ignore existing key, type, and change persist through power loss.
const ACTION_MASK: u32 = 7;
const IEKEY: u32 = 8;
const RTYPE_SHIFT: u32 = 8;
const CPTPL_SHIFT: u32 = 30;
const CPTPL_RESERVED: u32 = 1;

// The actions of Reservation Register, Acquire and Release.
const RREGA_REGISTER: u32 = 0;
const RREGA_UNREGISTER: u32 = 1;
const RREGA_REPLACE: u32 = 2;
const RACQA_ACQUIRE: u32 = 0;
const RACQA_PREEMPT: u32 = 1;
const RACQA_PREEMPT_AND_ABORT: u32 = 2;
const RRELA_RELEASE: u32 = 0;
const RRELA_CLEAR: u32 = 1;

/// Most data of a fused Compare and Write, in bytes.
pub(crate) const FUSED_SIZE_MAX: u64 = 4096;

/// A valid I/O command. Offsets and lengths are in bytes.
#[derive(Debug)]
pub enum Io {
    /// Read, Write, Write Zeroes or Flush.
    Block(BlockOp),
    /// Compares the data at `offset` with `data`.
    Compare { offset: u64, data: Buf },
    /// Discards each offset and length.
    Deallocate(Vec<(u64, u64)>),
    /// Changes registrations or the reservation.
    Reservation(ReservationCommand),
    /// The caller answers with [`reservation_report`].
    Report,
}

/// A type of reservation; the numbers are those of the standard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReservationType {
    WriteExclusive = 1,
    ExclusiveAccess = 2,
    WriteExclusiveRegistrantsOnly = 3,
    ExclusiveAccessRegistrantsOnly = 4,
    WriteExclusiveAllRegistrants = 5,
    ExclusiveAccessAllRegistrants = 6,
}

/// Reservation Register, Acquire or Release. `key` is the sender's current key; `None` ignores it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReservationCommand {
    Register { new_key: u64 },
    Unregister { key: Option<u64> },
    Replace { key: Option<u64>, new_key: u64 },
    Acquire { key: u64, kind: ReservationType },
    Preempt { key: u64, victim: u64, kind: ReservationType },
    Release { key: u64, kind: ReservationType },
    Clear { key: u64 },
}

/// A host in a reservation report.
#[derive(Clone, Copy, Debug)]
pub struct Registrant {
    pub host_id: [u8; 16],
    pub key: u64,
    /// It holds the reservation.
    pub is_holder: bool,
}

/// Checks a command and its data against its namespace, which is `None` if that is not active.
///
/// # Errors
/// The status that refuses it.
pub fn decode(command: &Command, data: Buf, namespace: Option<&NamespaceInfo>) -> Result<Io, Status> {
    let active = || namespace.ok_or(Status::INVALID_NAMESPACE);
    let writable = || active().and_then(|it| if it.read_only { Err(Status::WRITE_PROTECTED) } else { Ok(it) });
    let blocks = u64::from(command.dword(12) & NLB_MASK) + 1;
    let fua = command.dword(12) & FUA != 0;
    let transfer = |namespace| {
        let (offset, size) = range(namespace, command.qword(10), blocks)?;
        command.expect_data_size(size)?;
        if command.fuse() != 0 && size > FUSED_SIZE_MAX { Err(Status::INVALID_FIELD) } else { Ok(offset) }
    };
    Ok(match (command.opcode(), command.fuse()) {
        (nvm::READ, 0) => Io::Block(BlockOp::Read { offset: transfer(active()?)?, len: command.data_size() as u32 }),
        (nvm::WRITE, 0 | FUSE_SECOND) => Io::Block(BlockOp::Write { offset: transfer(writable()?)?, data, fua }),
        (nvm::COMPARE, 0 | FUSE_FIRST) => Io::Compare { offset: transfer(active()?)?, data },
        (_, 1..) => return Err(Status::INVALID_FIELD),
        (nvm::FLUSH, _) => active().map(|_| Io::Block(BlockOp::Flush))?,
        (nvm::WRITE_ZEROES, _) => {
            let (offset, len) = range(writable()?, command.qword(10), blocks)?;
            Io::Block(BlockOp::WriteZeroes { offset, len, fua })
        }
        // Without the Deallocate attribute, the ranges are only hints.
        (nvm::DATASET_MANAGEMENT, _) if command.dword(11) & ATTRIBUTE_DEALLOCATE == 0 => {
            active().map(|_| Io::Deallocate(Vec::new()))?
        }
        (nvm::DATASET_MANAGEMENT, _) => Io::Deallocate(ranges(command, &data, writable()?)?),
        (nvm::RESERVATION_REGISTER | nvm::RESERVATION_ACQUIRE | nvm::RESERVATION_RELEASE, _) => {
            Io::Reservation(active().and_then(|_| reservation(command, &data))?)
        }
        (nvm::RESERVATION_REPORT, _) => {
            active()?;
            command.expect_data_size((u64::from(command.dword(10)) + 1) * 4)?;
            // Fabrics hosts have 128-bit identifiers, which only the extended structure can hold.
            if command.dword(11) & EXTENDED_DATA_STRUCTURE == 0 {
                return Err(Status::HOST_ID_INCONSISTENT_FORMAT);
            }
            Io::Report
        }
        _ => return Err(Status::INVALID_OPCODE),
    })
}

fn range(namespace: &NamespaceInfo, first: u64, blocks: u64) -> Result<(u64, u64), Status> {
    let shift = namespace.block_size.trailing_zeros();
    match first.checked_add(blocks) {
        Some(end) if end <= namespace.size >> shift => Ok((first << shift, blocks << shift)),
        _ => Err(Status::LBA_OUT_OF_RANGE),
    }
}

fn ranges(command: &Command, data: &[u8], namespace: &NamespaceInfo) -> Result<Vec<(u64, u64)>, Status> {
    let count = usize::from(command.dword(10) as u8) + 1;
    let entries = data.get(..16 * count).ok_or(Status::SGL_LENGTH_INVALID)?.chunks(16);
    let used = entries.filter(|entry| u32_at(entry, 4) > 0);
    used.map(|entry| range(namespace, u64_at(entry, 8), u32_at(entry, 4).into())).collect()
}

fn reservation(command: &Command, data: &[u8]) -> Result<ReservationCommand, Status> {
    use {ReservationCommand::*, ReservationType::*};
    // Release has only one key, but older Linux kernels send 16 bytes with every reservation command.
    if (command.opcode(), command.data_size()) != (nvm::RESERVATION_RELEASE, 8) {
        command.expect_data_size(16)?;
    }
    let options = command.dword(10);
    let key = u64_at(data, 0);
    let ignores_key = options & IEKEY != 0;
    let checked_key = (!ignores_key).then_some(key);
    let kind = || match (options >> RTYPE_SHIFT) as u8 {
        1 => Ok(WriteExclusive),
        2 => Ok(ExclusiveAccess),
        3 => Ok(WriteExclusiveRegistrantsOnly),
        4 => Ok(ExclusiveAccessRegistrantsOnly),
        5 => Ok(WriteExclusiveAllRegistrants),
        6 => Ok(ExclusiveAccessAllRegistrants),
        _ => Err(Status::INVALID_FIELD),
    };
    Ok(match (command.opcode(), options & ACTION_MASK) {
        (nvm::RESERVATION_REGISTER, _) if options >> CPTPL_SHIFT == CPTPL_RESERVED => {
            return Err(Status::INVALID_FIELD);
        }
        (nvm::RESERVATION_REGISTER, RREGA_REGISTER) => Register { new_key: u64_at(data, 8) },
        (nvm::RESERVATION_REGISTER, RREGA_UNREGISTER) => Unregister { key: checked_key },
        (nvm::RESERVATION_REGISTER, RREGA_REPLACE) => Replace { key: checked_key, new_key: u64_at(data, 8) },
        _ if ignores_key => return Err(Status::INVALID_FIELD),
        (nvm::RESERVATION_ACQUIRE, RACQA_ACQUIRE) => Acquire { key, kind: kind()? },
        (nvm::RESERVATION_ACQUIRE, RACQA_PREEMPT | RACQA_PREEMPT_AND_ABORT) => {
            Preempt { key, victim: u64_at(data, 8), kind: kind()? }
        }
        (nvm::RESERVATION_RELEASE, RRELA_RELEASE) => Release { key, kind: kind()? },
        (nvm::RESERVATION_RELEASE, RRELA_CLEAR) => Clear { key },
        _ => return Err(Status::INVALID_FIELD),
    })
}

/// The first `size` bytes of the Reservation Status Extended data structure.
pub fn reservation_report(
    generation: u32,
    kind: Option<ReservationType>,
    registrants: &[Registrant],
    size: usize,
) -> Reply {
    let mut report = vec![0; 64 * (1 + registrants.len())];
    put(&mut report, 0, &generation.to_le_bytes());
    report[4] = kind.map_or(0, |kind| kind as u8);
    put(&mut report, 5, &(registrants.len() as u16).to_le_bytes());
    report[9] = 1; // PTPLS: reservations always persist.
    for (registrant, entry) in registrants.iter().zip(report[64..].chunks_mut(64)) {
        put(entry, 0, &Connect::ANY_CONTROLLER.to_le_bytes());
        entry[2] = registrant.is_holder.into();
        put(entry, 8, &registrant.key.to_le_bytes());
        put(entry, 16, &registrant.host_id);
    }
    Reply::padded(&report, size)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::SGL_IN_CAPSULE;

    #[test]
    fn release_and_clear_take_their_key_in_8_or_16_bytes() {
        let send = |opcode, options, size: usize| {
            let command = Command::new(opcode, 1).with(10, options).addressed(0, SGL_IN_CAPSULE, size as u32);
            reservation(&command, &[7u64.to_le_bytes(), [0; 8]].concat()[..size])
        };
        for size in [8, 16] {
            let release = ReservationCommand::Release { key: 7, kind: ReservationType::WriteExclusive };
            assert_eq!(send(nvm::RESERVATION_RELEASE, 1 << 8, size), Ok(release));
            assert_eq!(send(nvm::RESERVATION_RELEASE, 1, size), Ok(ReservationCommand::Clear { key: 7 }));
        }
        assert_eq!(send(nvm::RESERVATION_RELEASE, 1, 4), Err(Status::SGL_LENGTH_INVALID));
        assert_eq!(send(nvm::RESERVATION_ACQUIRE, 1 << 8, 8), Err(Status::SGL_LENGTH_INVALID));
    }
}
