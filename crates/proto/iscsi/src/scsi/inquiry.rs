//! INQUIRY with its vital product data, REPORT LUNS and REPORT TARGET PORT GROUPS (SPC-4).
//!
//! Initiators name their devices after the serial number and the designators, so those must never change.

use super::block::{COMPARE_AND_WRITE_MAX, UNMAP_MAX, UNMAP_RANGES_MAX, WRITE_SAME_MAX};
use super::{Command, Disk, Outcome, Presence, Sense, TargetView, padded_name, set, with_length};
use crate::limits::TRANSFER_MAX;
use crate::text::hex;
use md5::{Digest, Md5};

// Codes of the vital product data (VPD) pages.
const SUPPORTED_VPD_PAGES: u8 = 0x00;
const UNIT_SERIAL_NUMBER: u8 = 0x80;
const DEVICE_IDENTIFICATION: u8 = 0x83;
const EXTENDED_INQUIRY_DATA: u8 = 0x86;
const BLOCK_LIMITS: u8 = 0xb0;
const BLOCK_DEVICE_CHARACTERISTICS: u8 = 0xb1;
const LOGICAL_BLOCK_PROVISIONING: u8 = 0xb2;

// The bit of INQUIRY that asks for a VPD page.
const EVPD: u8 = 1;

// Byte 0 of a designation descriptor: the protocol identifier and the code set.
const BINARY: u8 = 0x01;
const ASCII: u8 = 0x02;
const ISCSI_BINARY: u8 = 0x51;
const ISCSI_UTF8: u8 = 0x53;

// Byte 1 of a designation descriptor: PIV, the association and the designator type.
const NAA: u8 = 0x03;
const T10_VENDOR_ID: u8 = 0x01;
const RELATIVE_TARGET_PORT: u8 = 0x94;
const TARGET_PORT_GROUP: u8 = 0x95;
const TARGET_PORT_NAME: u8 = 0x98;
const TARGET_DEVICE_NAME: u8 = 0xa8;

// Values of the SELECT REPORT field of REPORT LUNS.
const SELECT_ORDINARY: u8 = 0;
const SELECT_ALL: u8 = 2;
const SELECT_WELL_KNOWN: u8 = 1;

// The parameter data format of REPORT TARGET PORT GROUPS, in the CDB and in the reply.
const EXTENDED_FORMAT: u8 = 1;
const FORMAT_TYPE_EXTENDED: u8 = 0x10;

const VENDOR: &[u8; 8] = b"CAIRN   ";
const PRODUCT: &[u8; 16] = b"Volume          ";
const REVISION: &[u8; 4] = b"0001";
/// SAM-5, iSCSI, SPC-4 and SBC-3.
const STANDARDS: [u16; 4] = [0x00a0, 0x0960, 0x0460, 0x04c0];
const PAGES: [u8; 7] = [
    SUPPORTED_VPD_PAGES,
    UNIT_SERIAL_NUMBER,
    DEVICE_IDENTIFICATION,
    EXTENDED_INQUIRY_DATA,
    BLOCK_LIMITS,
    BLOCK_DEVICE_CHARACTERISTICS,
    LOGICAL_BLOCK_PROVISIONING,
];
/// Smaller or unaligned writes make a volume read and merge.
const GRANULARITY: u32 = 4096;
const OPTIMAL_TRANSFER: u32 = 1 << 20;

fn standard(peripheral: u8) -> [u8; 96] {
    let mut bytes = [0; 96];
    // SPC-4; hierarchical LUNs; implicit ALUA; several ports; command queuing.
    set(&mut bytes, 0, [peripheral, 0, 0x06, 0x12, 91, 0x10, 0x10, 0x02]);
    set(&mut bytes, 8, VENDOR);
    set(&mut bytes, 16, PRODUCT);
    set(&mut bytes, 32, REVISION);
    set(&mut bytes, 58, STANDARDS.map(u16::to_be_bytes).as_flattened());
    bytes
}

pub(super) fn without_disk(command: &Command, presence: Presence) -> Result<Outcome, Sense> {
    const NOT_CONNECTED: u8 = 0x20;
    const NOT_SUPPORTED: u8 = 0x7f;
    let (peripheral, sense) = match presence {
        Presence::Offline => (NOT_CONNECTED, Sense::BECOMING_READY),
        _ => (NOT_SUPPORTED, Sense::LOGICAL_UNIT_NOT_SUPPORTED),
    };
    match command.cdb[1..3] {
        [0, 0] => Ok(Outcome::parameters(&standard(peripheral), command.field(3, 2))),
        _ => Err(sense),
    }
}

pub(super) fn inquiry(command: &Command, disk: &Disk, view: &dyn TargetView) -> Result<Outcome, Sense> {
    let page = command.cdb[2];
    let allocation = command.field(3, 2);
    let sized = |start: &[u8]| [start, &[0; 60][start.len()..]].concat();
    let body = match (command.cdb[1] & 3, page) {
        (0, 0) => return Ok(Outcome::parameters(&standard(0), allocation)),
        (EVPD, SUPPORTED_VPD_PAGES) => PAGES.to_vec(),
        (EVPD, UNIT_SERIAL_NUMBER) => hex(&world_wide_name(disk)).into_bytes(),
        (EVPD, DEVICE_IDENTIFICATION) => designators(disk, view),
        // Extended inquiry data: the ORDERED and SIMPLE attributes, and a volatile cache.
        (EVPD, EXTENDED_INQUIRY_DATA) => sized(&[0, 0x03, 0x01]),
        (EVPD, BLOCK_LIMITS) => block_limits(disk),
        // Block device characteristics: the medium does not rotate.
        (EVPD, BLOCK_DEVICE_CHARACTERISTICS) => sized(&[0, 1]),
        // Logical block provisioning: UNMAP and both WRITE SAME commands unmap; unmapped blocks read as zeros; thin.
        (EVPD, LOGICAL_BLOCK_PROVISIONING) => vec![0, 0xe4, 0x02, 0],
        _ => return Err(Sense::invalid_field(2)),
    };
    Ok(Outcome::parameters(&[&[0, page][..], &(body.len() as u16).to_be_bytes(), &body].concat(), allocation))
}

/// NAA 6 with the locally administered company identifier 02CA12, followed by 100 bits of a hash of the identity.
fn world_wide_name(disk: &Disk) -> [u8; 16] {
    let mut name: [u8; 16] = Md5::digest(disk.identity).into();
    let shared = 0x20 | name[3] & 0x0f;
    set(&mut name, 0, [0x60, 0x2c, 0xa1, shared]);
    name
}

fn designators(disk: &Disk, view: &dyn TargetView) -> Vec<u8> {
    let name = world_wide_name(disk);
    let port = u32::from(view.port()).to_be_bytes();
    let mut bytes = Vec::new();
    // Protocol and code set, then association and type.
    let mut add = |code_set: u8, kind: u8, value: &[u8]| {
        bytes.extend([code_set, kind, 0, value.len() as u8]);
        bytes.extend(value);
    };
    add(BINARY, NAA, &name);
    add(ASCII, T10_VENDOR_ID, &[&VENDOR[..], hex(&name).as_bytes()].concat());
    add(ISCSI_BINARY, RELATIVE_TARGET_PORT, &port);
    add(ISCSI_BINARY, TARGET_PORT_GROUP, &port);
    add(ISCSI_UTF8, TARGET_PORT_NAME, &padded_name(&format!("{},t,0x{:04x}", view.name(), view.port())));
    add(ISCSI_UTF8, TARGET_DEVICE_NAME, &padded_name(view.name()));
    bytes
}

fn block_limits(disk: &Disk) -> Vec<u8> {
    const NO_EMPTY_WRITE_SAME: u8 = 0x01;
    const ALIGNMENT_IS_VALID: u8 = 0x80;
    let blocks = |size: u32| (size / disk.block_size).to_be_bytes();
    let mut page = [0; 64];
    set(&mut page, 4, [NO_EMPTY_WRITE_SAME, blocks(COMPARE_AND_WRITE_MAX)[3], 0, blocks(GRANULARITY)[3]]);
    set(&mut page, 8, blocks(TRANSFER_MAX));
    set(&mut page, 12, blocks(OPTIMAL_TRANSFER));
    set(&mut page, 20, blocks(UNMAP_MAX));
    set(&mut page, 24, UNMAP_RANGES_MAX.to_be_bytes());
    // One block needs no mention. With it, QEMU 7.2 aborts on an unaligned status request of its own.
    if disk.block_size < GRANULARITY {
        set(&mut page, 28, blocks(GRANULARITY));
    }
    set(&mut page, 32, [ALIGNMENT_IS_VALID]);
    set(&mut page, 40, blocks(WRITE_SAME_MAX));
    page[4..].to_vec()
}

pub(super) fn report_luns(command: &Command, view: &dyn TargetView) -> Result<Outcome, Sense> {
    let luns = match command.cdb[2] {
        SELECT_ORDINARY | SELECT_ALL => view.luns(),
        SELECT_WELL_KNOWN => Vec::new(),
        _ => return Err(Sense::invalid_field(2)),
    };
    let mut bytes = [(8 * luns.len() as u32).to_be_bytes(), [0; 4]].concat();
    bytes.extend(luns.into_iter().flat_map(|lun| [0, lun, 0, 0, 0, 0, 0, 0]));
    Ok(Outcome::parameters(&bytes, command.field(6, 4)))
}

pub(super) fn report_port_groups(command: &Command, view: &dyn TargetView) -> Outcome {
    /// Unavailable, active/non-optimized and active/optimized.
    const SUPPORTED_STATES: u8 = 0x0b;
    const CHANGED_IMPLICITLY: u8 = 0x02;
    let mut body =
        if command.cdb[1] >> 5 == EXTENDED_FORMAT { vec![FORMAT_TYPE_EXTENDED, 0, 0, 0] } else { Vec::new() };
    for (port, state) in view.port_states() {
        let [high, low] = port.to_be_bytes();
        body.extend([state as u8, SUPPORTED_STATES, high, low, 0, CHANGED_IMPLICITLY, 0, 1, 0, 0, high, low]);
    }
    Outcome::parameters(&with_length(&body), command.field(6, 4))
}
