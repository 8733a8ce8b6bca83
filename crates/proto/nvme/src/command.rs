//! Submission queue entries and their replies: NVMe, section 4.2, and Fabrics, section 2.1.

use crate::Status;
use cairn_env::Buf;

// Offsets of the controller's properties.
pub const PROPERTY_CAP: u32 = 0x00;
pub const PROPERTY_VS: u32 = 0x08;
pub const PROPERTY_CC: u32 = 0x14;
pub const PROPERTY_CSTS: u32 = 0x1c;

// Values of the FUSE field.
pub const FUSE_FIRST: u8 = 1;
pub const FUSE_SECOND: u8 = 2;

// Byte 1 of a command holds FUSE, and PSDT, which says that SGLs describe the data.
const FUSE_MASK: u8 = 3;
const PSDT_SGL: u8 = 0x40;

// The data transfer direction, in the low bits of an opcode.
const HOST_TO_CONTROLLER: u8 = 1;

/// Opcodes of the admin command set.
pub mod admin {
    pub const GET_LOG_PAGE: u8 = 0x02;
    pub const IDENTIFY: u8 = 0x06;
    pub const ABORT: u8 = 0x08;
    pub const SET_FEATURES: u8 = 0x09;
    pub const GET_FEATURES: u8 = 0x0a;
    pub const EVENT_REQUEST: u8 = 0x0c;
    pub const KEEP_ALIVE: u8 = 0x18;
}

/// Opcodes of the NVM command set.
pub mod nvm {
    pub const FLUSH: u8 = 0x00;
    pub const WRITE: u8 = 0x01;
    pub const READ: u8 = 0x02;
    pub const COMPARE: u8 = 0x05;
    pub const WRITE_ZEROES: u8 = 0x08;
    pub const DATASET_MANAGEMENT: u8 = 0x09;
    pub const RESERVATION_REGISTER: u8 = 0x0d;
    pub const RESERVATION_REPORT: u8 = 0x0e;
    pub const RESERVATION_ACQUIRE: u8 = 0x11;
    pub const RESERVATION_RELEASE: u8 = 0x15;
}

/// The opcode of all Fabrics commands, and their types.
pub mod fabrics {
    pub const OPCODE: u8 = 0x7f;
    pub const PROPERTY_SET: u8 = 0x00;
    pub const CONNECT: u8 = 0x01;
    pub const PROPERTY_GET: u8 = 0x04;
    pub const AUTHENTICATION_SEND: u8 = 0x05;
    pub const AUTHENTICATION_RECEIVE: u8 = 0x06;
}

/// The SGL descriptor of data that follows the command in its capsule.
pub const SGL_IN_CAPSULE: u8 = 0x01;
/// The SGL descriptor of data that travels in data PDUs.
pub const SGL_TRANSPORT: u8 = 0x5a;

/// A submission queue entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Command(pub [u8; 64]);

impl Command {
    /// A command without data or arguments. For a Fabrics command, `namespace` is its type.
    pub fn new(opcode: u8, namespace: u32) -> Self {
        let mut bytes = [0; 64];
        bytes[0] = opcode;
        bytes[1] = PSDT_SGL;
        bytes[39] = SGL_TRANSPORT;
        Self(bytes).with(1, namespace)
    }

    /// The same command with another value in a dword.
    #[must_use]
    pub fn with(mut self, index: usize, value: u32) -> Self {
        put(&mut self.0, index * 4, &value.to_le_bytes());
        self
    }

    /// The same command with another id and data descriptor.
    #[must_use]
    pub fn addressed(mut self, id: u16, descriptor: u8, data_size: u32) -> Self {
        put(&mut self.0, 2, &id.to_le_bytes());
        self.0[39] = descriptor;
        self.with(8, data_size)
    }

    pub fn opcode(&self) -> u8 {
        self.0[0]
    }

    /// 1 for the first command of a fused operation, 2 for the second, otherwise 0.
    pub fn fuse(&self) -> u8 {
        self.0[1] & FUSE_MASK
    }

    pub fn id(&self) -> u16 {
        u16_at(&self.0, 2)
    }

    pub fn namespace(&self) -> u32 {
        self.dword(1)
    }

    /// The type of a Fabrics command.
    pub fn fabrics_type(&self) -> Option<u8> {
        (self.opcode() == fabrics::OPCODE).then_some(self.0[4])
    }

    /// Command dword `index`, from 0 to 15.
    pub fn dword(&self, index: usize) -> u32 {
        u32_at(&self.0, index * 4)
    }

    /// Dwords `index` and `index + 1` as one number.
    pub fn qword(&self, index: usize) -> u64 {
        u64_at(&self.0, index * 4)
    }

    /// The length of the data descriptor, in bytes.
    pub fn data_size(&self) -> usize {
        self.dword(8) as usize
    }

    /// True when its data travels from the host to the controller.
    pub fn sends_data(&self) -> bool {
        self.fabrics_type().unwrap_or(self.opcode()) & HOST_TO_CONTROLLER != 0
    }

    pub(crate) fn expect_data_size(&self, size: u64) -> Result<(), Status> {
        if self.data_size() as u64 == size { Ok(()) } else { Err(Status::SGL_LENGTH_INVALID) }
    }
}

/// The answer to a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    pub status: Status,
    /// Dwords 0 and 1 of the completion.
    pub result: u64,
    /// Data for the host, in pieces.
    pub data: Vec<Buf>,
}

impl Reply {
    /// Success with a result.
    pub fn result(result: u64) -> Self {
        Self { status: Status::SUCCESS, result, data: Vec::new() }
    }

    pub fn data(data: Vec<Buf>) -> Self {
        Self { status: Status::SUCCESS, result: 0, data }
    }

    /// Success with exactly `size` bytes: those of `bytes`, truncated or followed by zeros.
    pub(crate) fn padded(bytes: &[u8], size: usize) -> Self {
        let mut data = cairn_env::BufMut::zeroed(size);
        put(&mut data, 0, &bytes[..bytes.len().min(size)]);
        Self::data(vec![data.freeze()])
    }
}

impl From<Status> for Reply {
    fn from(status: Status) -> Self {
        Self { status, result: 0, data: Vec::new() }
    }
}

/// The `N` bytes at an offset, which must lie within `bytes`.
pub fn array_at<const N: usize>(bytes: &[u8], offset: usize) -> [u8; N] {
    bytes[offset..offset + N].try_into().expect("the slice has N bytes")
}

/// The little-endian number at an offset, which must lie within `bytes`.
pub fn u16_at(bytes: &[u8], offset: usize) -> u16 {
    u16::from_le_bytes(array_at(bytes, offset))
}

/// Reads four bytes in the way of [`u16_at`].
pub fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(array_at(bytes, offset))
}

/// Reads eight bytes in the way of [`u16_at`].
pub fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(array_at(bytes, offset))
}

pub(crate) fn put(bytes: &mut [u8], offset: usize, value: &[u8]) {
    bytes[offset..offset + value.len()].copy_from_slice(value);
}

/// Fills a field with as much of `text` as fits, followed by `padding`.
pub(crate) fn put_text(field: &mut [u8], text: &str, padding: u8) {
    field.fill(padding);
    field.iter_mut().zip(text.bytes()).for_each(|(to, byte)| *to = byte);
}
