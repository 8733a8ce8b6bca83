//! The basic header segment, padding and digests (RFC 7143, section 11.2).

use cairn_env::{Buf, Output};
use cairn_stdx::checksum::{crc32c, crc32c_of_pieces};

const OPCODE_MASK: u8 = 0x3f;

const DATA_SEGMENT_LENGTH_MASK: u32 = 0x00ff_ffff;

/// Size of the basic header segment.
pub const HEADER_SIZE: usize = 48;
/// The task tag or transfer tag that stands for none.
pub const NO_TAG: u32 = u32::MAX;
/// The flag that ends a sequence; in a login PDU, the transit flag.
pub const FINAL: u8 = 0x80;
/// The flag of login and text PDUs whose text goes on in the next PDU.
pub const CONTINUE: u8 = 0x40;
/// The bit of the first byte that asks for immediate delivery.
pub const IMMEDIATE: u8 = 0x40;

/// Data up to this size is copied next to its header, which costs less than another element of a vectored write.
const COPIED_MAX: usize = 8 << 10;

pub mod opcode {
    pub const NOP_OUT: u8 = 0x00;
    pub const COMMAND: u8 = 0x01;
    pub const MANAGEMENT: u8 = 0x02;
    pub const LOGIN: u8 = 0x03;
    pub const TEXT: u8 = 0x04;
    pub const DATA_OUT: u8 = 0x05;
    pub const LOGOUT: u8 = 0x06;
    pub const NOP_IN: u8 = 0x20;
    pub const RESPONSE: u8 = 0x21;
    pub const MANAGEMENT_RESPONSE: u8 = 0x22;
    pub const LOGIN_RESPONSE: u8 = 0x23;
    pub const TEXT_RESPONSE: u8 = 0x24;
    pub const DATA_IN: u8 = 0x25;
    pub const LOGOUT_RESPONSE: u8 = 0x26;
    pub const R2T: u8 = 0x31;
    pub const REJECT: u8 = 0x3f;
}

/// Byte offsets of the header's 32-bit fields. Their meaning depends on the operation code.
pub mod field {
    pub const TASK_TAG: usize = 16;
    pub const TRANSFER_TAG: usize = 20;
    pub const EXPECTED_LENGTH: usize = 20;
    pub const REFERENCED_TAG: usize = 20;
    pub const CMD_SN: usize = 24;
    pub const STAT_SN: usize = 24;
    pub const EXP_STAT_SN: usize = 28;
    pub const EXP_CMD_SN: usize = 28;
    pub const MAX_CMD_SN: usize = 32;
    pub const DATA_SN: usize = 36;
    pub const BUFFER_OFFSET: usize = 40;
    pub const RESIDUAL: usize = 44;
    pub const DESIRED_LENGTH: usize = 44;
}

/// A basic header segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header(pub [u8; HEADER_SIZE]);

impl Header {
    /// A header whose other fields are zero.
    pub fn new(opcode: u8, flags: u8, tag: u32) -> Self {
        let mut bytes = [0; HEADER_SIZE];
        bytes[0] = opcode;
        bytes[1] = flags;
        Self(bytes).with(field::TASK_TAG, tag)
    }

    pub fn opcode(&self) -> u8 {
        self.0[0] & OPCODE_MASK
    }

    /// True when the request takes no command sequence number of its own.
    pub fn is_immediate(&self) -> bool {
        self.0[0] & IMMEDIATE != 0
    }

    /// True when any of these flags is set.
    pub fn has(&self, flags: u8) -> bool {
        self.0[1] & flags != 0
    }

    /// Size of the additional header segments.
    pub fn additional_size(&self) -> usize {
        usize::from(self.0[4]) * 4
    }

    /// Size of the data segment without its padding.
    pub fn data_size(&self) -> usize {
        (self.get(4) & DATA_SEGMENT_LENGTH_MASK) as usize
    }

    pub fn lun(&self) -> [u8; 8] {
        self.array(8)
    }

    /// The initiator task tag.
    pub fn tag(&self) -> u32 {
        self.get(field::TASK_TAG)
    }

    /// One of the [`field`]s.
    pub fn get(&self, field: usize) -> u32 {
        u32::from_be_bytes(self.array(field))
    }

    /// `N` bytes from an offset.
    pub fn array<const N: usize>(&self, offset: usize) -> [u8; N] {
        *self.0[offset..].first_chunk().expect("fields lie inside the header")
    }

    /// Sets one of the [`field`]s.
    #[must_use]
    pub fn with(self, field: usize, value: u32) -> Self {
        self.with_bytes(field, &value.to_be_bytes())
    }

    /// Sets the bytes from an offset.
    #[must_use]
    pub fn with_bytes(mut self, offset: usize, bytes: &[u8]) -> Self {
        self.0[offset..offset + bytes.len()].copy_from_slice(bytes);
        self
    }
}

/// The CRC-32C digests that a connection uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digests {
    /// Headers are followed by a digest.
    pub header: bool,
    /// Data segments are followed by a digest.
    pub data: bool,
}

impl Digests {
    /// A whole PDU as bytes.
    pub fn encode(self, header: Header, data: &[u8]) -> Vec<u8> {
        let mut output = Output::new();
        let mut bytes = Vec::new();
        self.put(&mut output, header, data);
        while !output.is_empty() {
            bytes.extend_from_slice(output.front());
            output.advance(output.front().len());
        }
        bytes
    }

    pub(crate) fn put(self, output: &mut Output, header: Header, data: &[u8]) {
        self.put_header(output, header, data.len());
        output.put(data);
        self.put_trailer(output, [data], data.len());
    }

    /// Appends a PDU without copying large pieces of its data.
    pub(crate) fn put_shared(self, output: &mut Output, header: Header, pieces: &[Buf]) {
        let size = pieces.iter().map(|piece| piece.len()).sum();
        self.put_header(output, header, size);
        pieces.iter().for_each(|piece| output.put_buf(piece.clone(), COPIED_MAX));
        self.put_trailer(output, pieces.iter().map(|piece| &piece[..]), size);
    }

    fn put_header(self, output: &mut Output, header: Header, data_size: usize) {
        assert!(data_size < 1 << 24, "a data segment of {data_size} bytes");
        let header = header.with(4, data_size as u32);
        output.put(&header.0);
        if self.header {
            output.put(&crc32c(&header.0).to_le_bytes());
        }
    }

    fn put_trailer<'a>(self, output: &mut Output, pieces: impl IntoIterator<Item = &'a [u8]>, size: usize) {
        let zeros = &[0; 3][..padding(size)];
        output.put(zeros);
        if self.data && size > 0 {
            output.put(&data_digest(pieces, zeros));
        }
    }
}

/// Bytes that fill a data segment up to a multiple of four.
pub fn padding(size: usize) -> usize {
    size.next_multiple_of(4) - size
}

pub(crate) fn data_digest<'a>(pieces: impl IntoIterator<Item = &'a [u8]>, padding: &'a [u8]) -> [u8; 4] {
    crc32c_of_pieces(&mut pieces.into_iter().chain([padding])).to_le_bytes()
}

#[cfg(test)]
mod tests {
    #[test]
    fn digests_match_the_examples_of_the_standard() {
        assert_eq!(super::data_digest([&[0; 30][..]], &[0; 2]), [0xaa, 0x36, 0x91, 0x8a]);
        assert_eq!(super::data_digest([&[0xff; 12][..], &[0xff; 20]], &[]), [0x43, 0xab, 0xa8, 0x62]);
    }
}
