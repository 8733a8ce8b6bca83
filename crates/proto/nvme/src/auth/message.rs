//! The messages of a transaction, and the commands that carry them (Base 2.0, sections 8.13.4 and 8.13.5).

use super::proof::{Group, Hash};
use crate::Command;
use crate::command::{fabrics, put, u16_at, u32_at};

/// Dword 10 of both commands: the security protocol of NVMe, with both of its specific fields 1.
pub(super) const PROTOCOL: u32 = 0xe901_0100;
pub(super) const HEADER_SIZE: usize = 16;
/// Linux asks for 4 KiB.
pub const MESSAGE_SIZE_MAX: usize = 8 << 10;

// A message's type and its identifier.
pub(super) const NEGOTIATE: [u8; 2] = [0, 0];
pub(super) const CHALLENGE: [u8; 2] = [1, 1];
pub(super) const REPLY: [u8; 2] = [1, 2];
pub(super) const CONTROLLER_SUCCESS: [u8; 2] = [1, 3];
pub(super) const HOST_SUCCESS: [u8; 2] = [1, 4];
pub(super) const HOST_FAILURE: [u8; 2] = [0, 0xf0];
pub(super) const CONTROLLER_FAILURE: [u8; 2] = [0, 0xf1];

pub(super) const DH_HMAC_CHAP: u8 = 1;
pub(super) const DESCRIPTOR_SIZE: usize = 64;
/// Most hashes and most groups in a descriptor.
pub(super) const IDS_MAX: usize = 30;

/// The fields that the messages with values have in common.
#[derive(Clone, Copy, Default)]
pub(super) struct Header {
    pub kind: [u8; 2],
    pub transaction: u16,
    pub hash_size: u8,
    /// The hash of a challenge. In the later messages, 1 if the controller is to prove itself.
    pub choice: u8,
    pub group: u8,
    pub public_size: u16,
    pub sequence: u32,
}

impl Header {
    /// With the bytes behind it.
    pub fn parse(message: &[u8]) -> Option<(Self, &[u8])> {
        let (bytes, values) = message.split_at_checked(HEADER_SIZE)?;
        let header = Self {
            kind: [bytes[0], bytes[1]],
            transaction: u16_at(bytes, 4),
            hash_size: bytes[6],
            choice: bytes[8],
            group: bytes[9],
            public_size: u16_at(bytes, 10),
            sequence: u32_at(bytes, 12),
        };
        Some((header, values))
    }

    pub fn followed_by(self, values: &[&[u8]]) -> Vec<u8> {
        let mut bytes = vec![0; HEADER_SIZE];
        put(&mut bytes, 0, &self.kind);
        put(&mut bytes, 4, &self.transaction.to_le_bytes());
        put(&mut bytes, 6, &[self.hash_size, 0, self.choice, self.group]);
        put(&mut bytes, 10, &self.public_size.to_le_bytes());
        put(&mut bytes, 12, &self.sequence.to_le_bytes());
        bytes.extend(values.concat());
        bytes
    }
}

pub(super) fn negotiate(transaction: u16, hash: Hash, group: Group) -> Vec<u8> {
    let mut bytes = vec![0; 8 + DESCRIPTOR_SIZE];
    put(&mut bytes, 4, &transaction.to_le_bytes());
    put(&mut bytes, 7, &[1, DH_HMAC_CHAP, 0, 1, 1, hash as u8]);
    bytes[12 + IDS_MAX] = group as u8;
    bytes
}

pub(super) fn failure(transaction: u16, explanation: u8) -> Vec<u8> {
    const AUTHENTICATION_FAILED: u8 = 1;
    [CONTROLLER_FAILURE, [0; 2], transaction.to_le_bytes(), [AUTHENTICATION_FAILED, explanation]].concat()
}

fn command(kind: u8, size: usize) -> Command {
    Command::new(fabrics::OPCODE, kind.into()).with(8, size as u32).with(10, PROTOCOL).with(11, size as u32)
}

/// The command with which a host sends a message.
pub fn send_command(size: usize) -> Command {
    command(fabrics::AUTHENTICATION_SEND, size)
}

/// The command with which a host fetches a message, padded to [`MESSAGE_SIZE_MAX`].
pub fn receive_command() -> Command {
    command(fabrics::AUTHENTICATION_RECEIVE, MESSAGE_SIZE_MAX)
}

/// True for the two commands that carry messages.
pub fn carries_message(command: &Command) -> bool {
    matches!(command.fabrics_type(), Some(fabrics::AUTHENTICATION_SEND | fabrics::AUTHENTICATION_RECEIVE))
}
