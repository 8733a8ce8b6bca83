//! Protocol data units of the TCP transport, in both directions: Fabrics, section 7.4.10.

use crate::command::{put, u32_at};
use crate::{Command, Status};
use cairn_env::{Buf, Output};
use cairn_stdx::checksum::{crc32c, crc32c_of_pieces};

// Bits of the DGST field.
const HDGST_ENABLE: u8 = 1;
const DDGST_ENABLE: u8 = 2;

/// The types of PDU.
pub mod kind {
    pub const IC_REQUEST: u8 = 0;
    pub const IC_RESPONSE: u8 = 1;
    pub const H2C_TERMINATE: u8 = 2;
    pub const C2H_TERMINATE: u8 = 3;
    pub const COMMAND: u8 = 4;
    pub const RESPONSE: u8 = 5;
    pub const H2C_DATA: u8 = 6;
    pub const C2H_DATA: u8 = 7;
    pub const R2T: u8 = 9;
}

/// Size of the header that all PDUs begin with.
pub const COMMON_HEADER_SIZE: usize = 8;
/// Size of an ICReq or ICResp.
pub const GREETING_SIZE: usize = 128;
/// Size of the header of a command capsule.
pub const COMMAND_HEADER_SIZE: usize = 72;
/// Size of the header of every other PDU.
pub const HEADER_SIZE: usize = 24;
/// Size of a digest.
pub const DIGEST_SIZE: usize = 4;
/// The flag of the last data PDU of a transfer.
pub const FLAG_LAST: u8 = 4;

/// Data up to this size is copied behind its header, which is cheaper than another slice in the system call.
const COPIED_SIZE_MAX: usize = 16 << 10;

/// The digests in use on a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digests {
    /// Headers carry a CRC-32C.
    pub header: bool,
    /// Data carries a CRC-32C.
    pub data: bool,
}

impl Digests {
    /// From the flags of a PDU, or the DGST field of a greeting.
    pub fn from_bits(bits: u8) -> Self {
        Self { header: bits & HDGST_ENABLE != 0, data: bits & DDGST_ENABLE != 0 }
    }

    fn bits(self) -> u8 {
        u8::from(self.header) | u8::from(self.data) << 1
    }

    /// Bytes of the header digest.
    pub fn header_size(self) -> usize {
        usize::from(self.header) * DIGEST_SIZE
    }

    /// Bytes of the data digest.
    pub fn data_size(self) -> usize {
        usize::from(self.data) * DIGEST_SIZE
    }
}

/// The common header (CH) that starts every PDU.
#[derive(Clone, Copy, Debug)]
pub struct Header {
    /// One of the constants in [`kind`].
    pub kind: u8,
    /// The digests that it carries, and [`FLAG_LAST`].
    pub flags: u8,
    /// Size of the header without its digest (HLEN).
    pub header_size: usize,
    /// Offset of the data (PDO).
    pub data_offset: usize,
    /// Size of the whole PDU (PLEN).
    pub size: usize,
}

impl Header {
    /// The header at the front of `bytes`, once it has arrived.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let bytes = bytes.get(..COMMON_HEADER_SIZE)?;
        let header_size = bytes[2].into();
        let data_offset = bytes[3].into();
        Some(Self { kind: bytes[0], flags: bytes[1], header_size, data_offset, size: u32_at(bytes, 4) as usize })
    }
}

/// The fields that data PDUs and R2Ts share.
#[derive(Clone, Copy, Debug)]
pub struct Span {
    /// The id of the command that the data belongs to.
    pub command: u16,
    /// The transfer tag; zero in C2HData.
    pub tag: u16,
    /// Byte offset within the command's data.
    pub offset: u32,
    pub size: u32,
}

impl Span {
    /// From a header of [`HEADER_SIZE`] bytes.
    pub fn parse(header: &[u8]) -> Self {
        let ids = u32_at(header, 8);
        Self { command: ids as u16, tag: (ids >> 16) as u16, offset: u32_at(header, 12), size: u32_at(header, 16) }
    }
}

/// Writes the PDUs of one connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct Encoder {
    pub digests: Digests,
    /// The receiver wants data aligned to `4 * (alignment + 1)` bytes (HPDA or CPDA); at most 31.
    pub alignment: u8,
}

impl Encoder {
    /// An ICReq or ICResp. `limit` is MAXR2T or MAXH2CDATA.
    pub fn greeting(self, output: &mut Output, kind: u8, limit: u32) {
        let mut pdu = [0; GREETING_SIZE];
        pdu[0] = kind;
        pdu[2] = GREETING_SIZE as u8;
        pdu[4] = GREETING_SIZE as u8;
        pdu[11] = self.digests.bits();
        put(&mut pdu, 12, &limit.to_le_bytes());
        output.put(&pdu);
    }

    /// A command capsule with its in-capsule data.
    pub fn command(self, output: &mut Output, command: &Command, data: &[Buf]) {
        self.pdu(output, kind::COMMAND, 0, &command.0, data);
    }

    /// A response capsule. `queue` is the queue id and the head of the submission queue.
    pub fn response(self, output: &mut Output, queue: (u16, u16), command: u16, status: Status, result: u64) {
        let mut entry = [0; 16];
        put(&mut entry, 0, &result.to_le_bytes());
        put(&mut entry, 8, &queue.1.to_le_bytes());
        put(&mut entry, 10, &queue.0.to_le_bytes());
        put(&mut entry, 12, &command.to_le_bytes());
        put(&mut entry, 14, &(status.0 << 1).to_le_bytes());
        self.pdu(output, kind::RESPONSE, 0, &entry, &[]);
    }

    /// An H2CData or C2HData PDU, or without data an R2T.
    pub fn transfer(self, output: &mut Output, kind: u8, flags: u8, span: Span, data: &[Buf]) {
        let mut fields = [0; 16];
        put(&mut fields, 0, &span.command.to_le_bytes());
        put(&mut fields, 2, &span.tag.to_le_bytes());
        put(&mut fields, 4, &span.offset.to_le_bytes());
        put(&mut fields, 8, &span.size.to_le_bytes());
        self.pdu(output, kind, flags, &fields, data);
    }

    fn pdu(self, output: &mut Output, kind: u8, flags: u8, fields: &[u8], data: &[Buf]) {
        let data_size: usize = data.iter().map(|piece| piece.len()).sum();
        let digests = Digests { data: self.digests.data && data_size > 0, ..self.digests };
        let header_size = COMMON_HEADER_SIZE + fields.len();
        let mut end = header_size + digests.header_size();
        if data_size > 0 {
            end = end.next_multiple_of(4 * (usize::from(self.alignment) + 1));
        }
        output.gather(|bytes| {
            let start = bytes.len();
            let data_offset = if data_size > 0 { end as u8 } else { 0 };
            bytes.extend_from_slice(&[kind, flags | digests.bits(), header_size as u8, data_offset]);
            bytes.extend_from_slice(&((end + data_size + digests.data_size()) as u32).to_le_bytes());
            bytes.extend_from_slice(fields);
            if digests.header {
                let digest = crc32c(&bytes[start..]);
                bytes.extend_from_slice(&digest.to_le_bytes());
            }
            bytes.resize(start + end, 0);
        });
        data.iter().for_each(|piece| output.put_buf(piece.clone(), COPIED_SIZE_MAX));
        if digests.data {
            output.put(&data_digest(data).to_le_bytes());
        }
    }
}

fn data_digest(data: &[Buf]) -> u32 {
    if let [piece] = data {
        return crc32c(piece);
    }
    crc32c_of_pieces(&mut data.iter().map(|piece| &piece[..]))
}

/// A C2HTermReq, which quotes the header of the offending PDU and never has digests.
pub(crate) fn terminate(output: &mut Output, status: u16, information: u32, offending: &[u8]) {
    let offending = &offending[..offending.len().min(GREETING_SIZE)];
    let mut header = [0; HEADER_SIZE];
    header[0] = kind::C2H_TERMINATE;
    header[2] = HEADER_SIZE as u8;
    header[4] = (HEADER_SIZE + offending.len()) as u8;
    put(&mut header, 8, &status.to_le_bytes());
    put(&mut header, 10, &information.to_le_bytes());
    output.put(&header);
    output.put(offending);
}
