//! The Identify command: NVMe, section 5.15, and Fabrics, section 4.1. Comments give the standard's field names.

use crate::command::{put, put_text};
use crate::limits::*;
use crate::{Command, Inventory, Reply, Status};

// Values of the Controller or Namespace Structure (CNS) field.
const CNS_NAMESPACE: u8 = 0;
const CNS_CONTROLLER: u8 = 1;
const CNS_ACTIVE_NAMESPACES: u8 = 2;
const CNS_NAMESPACE_DESCRIPTORS: u8 = 3;
const CNS_COMMAND_SET_NAMESPACE: u8 = 5;
const CNS_COMMAND_SET_CONTROLLER: u8 = 6;

// Namespace identifier types.
const NIDT_NGUID: u8 = 2;
const NIDT_UUID: u8 = 3;

/// NVMe 1.4, as the VS property encodes it.
pub(crate) const VERSION: u32 = 0x0001_0400;
/// Volumes store blocks of this size, so smaller writes are slower.
const STORED_BLOCK_SIZE: u32 = 4096;
const SIZE: usize = 4096;

/// What a controller tells about itself.
#[derive(Clone, Debug)]
pub struct ControllerInfo {
    /// Unique within the subsystem, across all gateways.
    pub id: u16,
    /// The subsystem's NQN; [`crate::DISCOVERY_NQN`] makes it a discovery controller.
    pub nqn: String,
    /// The subsystem's serial number, at most 20 characters.
    pub serial: String,
    /// The identifier of its host.
    pub host_id: [u8; 16],
}

impl ControllerInfo {
    pub(crate) fn is_discovery(&self) -> bool {
        self.nqn == crate::DISCOVERY_NQN
    }
}

#[derive(Clone, Copy, Debug)]
pub struct NamespaceInfo {
    /// From 1 to [`NAMESPACE_ID_MAX`].
    pub id: u32,
    /// Counted in bytes, not blocks.
    pub size: u64,
    /// Either 512 or 4096 bytes.
    pub block_size: u32,
    pub read_only: bool,
    /// Its NGUID and UUID.
    pub identity: [u8; 16],
    /// The ANA state through this controller is optimized, as opposed to non-optimized.
    pub is_optimized: bool,
}

pub(crate) fn identify(command: &Command, info: &ControllerInfo, inventory: &dyn Inventory) -> Result<Reply, Status> {
    command.expect_data_size(SIZE as u64)?;
    let id = command.namespace();
    let namespace = || match id {
        1..=NAMESPACE_ID_MAX => Ok(inventory.namespace(id)),
        _ => Err(Status::INVALID_NAMESPACE),
    };
    let is_nvm_command_set = command.dword(11) >> 24 == 0;
    let bytes = match command.dword(10) as u8 {
        CNS_CONTROLLER => controller(info),
        _ if info.is_discovery() => return Err(Status::INVALID_FIELD),
        CNS_NAMESPACE => namespace()?.as_ref().map(namespace_data).unwrap_or_default(),
        CNS_ACTIVE_NAMESPACES if id >= 0xffff_fffe => return Err(Status::INVALID_NAMESPACE),
        CNS_ACTIVE_NAMESPACES => {
            inventory.namespaces().iter().filter(|it| it.id > id).flat_map(|it| it.id.to_le_bytes()).collect()
        }
        CNS_NAMESPACE_DESCRIPTORS => {
            let identity = namespace()?.ok_or(Status::INVALID_NAMESPACE)?.identity;
            [&[NIDT_NGUID, 16, 0, 0][..], &identity, &[NIDT_UUID, 16, 0, 0], &identity].concat()
        }
        // Linux asks for these structures of NVMe 2.0 whatever the version. Zeros mean "no further limits".
        CNS_COMMAND_SET_NAMESPACE | CNS_COMMAND_SET_CONTROLLER if is_nvm_command_set => Vec::new(),
        _ => return Err(Status::INVALID_FIELD),
    };
    Ok(Reply::padded(&bytes, SIZE))
}

pub(crate) fn put_firmware_revision(field: &mut [u8]) {
    put_text(field, env!("CARGO_PKG_VERSION"), b' ');
}

fn controller(info: &ControllerInfo) -> Vec<u8> {
    let mut data = vec![0; SIZE];
    put_text(&mut data[4..24], &info.serial, b' ');
    put_text(&mut data[24..64], "Cairn", b' ');
    put_firmware_revision(&mut data[64..72]);
    data[77] = (TRANSFER_SIZE_MAX / 4096).ilog2() as u8; // MDTS
    put(&mut data, 78, &info.id.to_le_bytes());
    put(&mut data, 80, &VERSION.to_le_bytes());
    data[96] = 1; // CTRATT: 128-bit host identifiers
    data[259] = EVENT_REQUESTS_MAX - 1; // AERL
    data[261] = 1 << 2; // LPA: offsets in log pages
    data[320] = 1; // KAS: 100 ms
    put(&mut data, 514, &QUEUE_DEPTH_MAX.to_le_bytes()); // MAXCMD
    put(&mut data, 536, &(1u32 | 1 << 20 | 1 << 21).to_le_bytes()); // SGLS: offsets and transport descriptors
    put_text(&mut data[768..1024], &info.nqn, 0);
    if info.is_discovery() {
        put(&mut data, 92, &(1u32 << 31).to_le_bytes()); // OAES: discovery log changes
        data[111] = 2; // CNTRLTYPE
        return data;
    }
    data[72] = 6; // RAB
    data[76] = 0b1011; // CMIC: several ports, several controllers, ANA
    put(&mut data, 92, &(1u32 << 8 | 1 << 11).to_le_bytes()); // OAES: namespace and ANA changes
    data[111] = 1; // CNTRLTYPE
    data[258] = 3; // ACL
    data[260] = 0b11; // FRMW: one read-only slot
    data[342] = 30; // ANATT, in seconds
    data[343] = 0b0100_0111; // ANACAP: optimized, non-optimized, inaccessible, fixed groups
    // ANAGRPMAX, NANAGRPID, NN, MNAN
    [344, 348, 516, 540].into_iter().for_each(|offset| put(&mut data, offset, &NAMESPACE_ID_MAX.to_le_bytes()));
    data[512] = 0x66;
    data[513] = 0x44; // SQES, CQES
    data[520] = 0b10_1101; // ONCS: Compare, Dataset Management, Write Zeroes, reservations
    data[522] = 1; // FUSES: Compare and Write
    data[525] = 0b101; // VWC: a write cache, flushed one namespace at a time
    put(&mut data, 1792, &((64 + IN_CAPSULE_SIZE_MAX as u32) / 16).to_le_bytes()); // IOCCSZ
    data[1796] = 1; // IORCSZ
    data[1803] = 1; // MSDBD
    data
}

fn namespace_data(info: &NamespaceInfo) -> Vec<u8> {
    let mut data = vec![0; SIZE];
    let blocks = info.size / u64::from(info.block_size);
    // NSZE, NCAP, NUSE
    [0, 8, 16].into_iter().for_each(|offset| put(&mut data, offset, &blocks.to_le_bytes()));
    data[24] = 0b1_0010; // NSFEAT: atomicity and preferred sizes are given
    data[30] = 1; // NMIC: shared
    data[31] = 0xff; // RESCAP: all types, persistent
    data[33] = 0b1001; // DLFEAT: deallocated blocks read as zeros, Write Zeroes can deallocate
    // NAWUN, NAWUPF, NACWU, NABSN, NABSPF, NPWG, NPWA, NPDG, NPDA, NOWS: one stored block, less one.
    let stored_block = (STORED_BLOCK_SIZE / info.block_size - 1) as u8;
    [34, 36, 38, 40, 44, 64, 66, 68, 70, 72].into_iter().for_each(|offset| data[offset] = stored_block);
    put(&mut data, 48, &info.size.to_le_bytes()); // NVMCAP
    put(&mut data, 92, &info.id.to_le_bytes()); // ANAGRPID
    data[99] = info.read_only.into(); // NSATTR
    put(&mut data, 104, &info.identity); // NGUID
    data[130] = info.block_size.ilog2() as u8; // LBADS
    data
}
