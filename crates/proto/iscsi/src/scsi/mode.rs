//! MODE SENSE and MODE SELECT (SPC-4, sections 6.11 to 6.14). No parameter can be changed.

use super::{Command, Disk, Outcome, Sense, big_endian};

// Page and subpage codes.
const READ_WRITE_ERROR_RECOVERY: u8 = 0x01;
const CACHING: u8 = 0x08;
const CONTROL: u8 = 0x0a;
const INFORMATIONAL_EXCEPTIONS_CONTROL: u8 = 0x1c;
const PAGE_CODE_MASK: u8 = 0x3f;
const ALL_SUBPAGES: u8 = 0xff;

// Bits of the CDB: disable block descriptors, long LBA accepted, and save pages.
const DBD: u8 = 0x08;
const LLBAA: u8 = 0x10;
const SP: u8 = 0x01;

// A bit of the device-specific parameter.
const DPOFUA: u8 = 0x10;

const ALL_PAGES: u8 = 0x3f;
const PAGES: [&[u8]; 4] = [
    &[READ_WRITE_ERROR_RECOVERY, 10, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
    // Caching: the write cache is on.
    &[CACHING, 18, 0x04, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
    // Control: fixed sense data, unrestricted reordering, TASK ABORTED status, no limit on the busy period.
    &[CONTROL, 10, 0x02, 0x10, 0, 0x40, 0, 0, 0xff, 0xff, 0, 0],
    // Informational exceptions: disabled.
    &[INFORMATIONAL_EXCEPTIONS_CONTROL, 10, 0x08, 0, 0, 0, 0, 0, 0, 0, 0, 0],
];

fn is_short(command: &Command) -> bool {
    command.cdb[0] >> 5 == 0
}

fn length(command: &Command) -> u32 {
    if is_short(command) { command.field(4, 1) } else { command.field(7, 2) }
}

pub(super) fn sense(command: &Command, disk: &Disk) -> Result<Outcome, Sense> {
    const CHANGEABLE: u8 = 1;
    const SAVED: u8 = 3;
    let control = command.cdb[2] >> 6;
    let code = command.cdb[2] & PAGE_CODE_MASK;
    if control == SAVED {
        return Err(Sense::SAVING_NOT_SUPPORTED);
    }
    let mut pages = Vec::new();
    for page in PAGES.into_iter().filter(|page| code == ALL_PAGES || code == page[0]) {
        pages.extend(page.iter().enumerate().map(|(i, byte)| if control == CHANGEABLE && i >= 2 { 0 } else { *byte }));
    }
    if pages.is_empty() || !matches!(command.cdb[3], 0 | ALL_SUBPAGES) {
        return Err(Sense::invalid_field(if pages.is_empty() { 2 } else { 3 }));
    }
    let count = disk.block_count();
    let size = disk.block_size.to_be_bytes();
    let descriptor = if command.cdb[1] & DBD != 0 {
        Vec::new()
    } else if command.cdb[1] & LLBAA != 0 && !is_short(command) {
        [&count.to_be_bytes()[..], &[0; 4], &size].concat()
    } else {
        [u32::try_from(count).unwrap_or(u32::MAX).to_be_bytes(), size].concat()
    };
    // Write protection, and support of DPO and FUA.
    let device = u8::from(disk.read_only) << 7 | DPOFUA;
    let described = descriptor.len() as u8;
    let rest = (descriptor.len() + pages.len()) as u8;
    let header = if is_short(command) {
        vec![3 + rest, 0, device, described]
    } else {
        vec![0, 6 + rest, 0, device, u8::from(described == 16), 0, 0, described]
    };
    Ok(Outcome::parameters(&[header, descriptor, pages].concat(), length(command)))
}

/// Accepts a parameter list that changes nothing.
pub(super) fn select(command: &Command, disk: &Disk) -> Result<Outcome, Sense> {
    if command.cdb[1] & SP != 0 {
        return Err(Sense::invalid_field(1));
    }
    let mut list = command.parameter_list(length(command))?;
    if list.is_empty() {
        return Ok(Outcome::good(0));
    }
    let truncated = Sense::PARAMETER_LIST_LENGTH_ERROR;
    let header = list.split_off(..if is_short(command) { 4 } else { 8 }).ok_or(truncated)?;
    let described = big_endian(&header[if is_short(command) { 3 } else { 6 }..]) as usize;
    let descriptor = list.split_off(..described).ok_or(truncated)?;
    if descriptor.last_chunk::<3>().is_some_and(|size| big_endian(size) != u64::from(disk.block_size)) {
        return Err(Sense::INVALID_FIELD_IN_PARAMETER_LIST);
    }
    while !list.is_empty() {
        let size = 2 + usize::from(*list.get(1).ok_or(truncated)?);
        let page = list.split_off(..size).ok_or(truncated)?;
        if !PAGES.iter().any(|known| known[0] == page[0] & 0x7f && known[1..] == page[1..]) {
            return Err(Sense::INVALID_FIELD_IN_PARAMETER_LIST);
        }
    }
    Ok(Outcome::good(length(command)))
}
