//! The layout of TLS 1.3 records (RFC 8446, section 5), and what can be wrong with one.

use rustls::AlertDescription;

pub(super) const HEADER_SIZE: usize = 5;
pub(super) const TAG_SIZE: usize = 16;
pub(super) const CONTENT_SIZE_MAX: usize = 16 << 10;
/// The header, the content type and the tag.
pub(super) const OVERHEAD_SIZE: usize = HEADER_SIZE + 1 + TAG_SIZE;
/// The largest record of AES-GCM. Padding counts as content.
pub(super) const RECORD_SIZE_MAX: usize = CONTENT_SIZE_MAX + OVERHEAD_SIZE;
/// Records that one thread takes at a time.
pub(super) const PIECE_RECORDS: usize = 8;

pub(super) const ALERT: u8 = 21;
pub(super) const HANDSHAKE: u8 = 22;
pub(super) const APPLICATION_DATA: u8 = 23;

/// The type of the handshake message that changes the sender's keys.
pub(super) const KEY_UPDATE: u8 = 24;

/// Why nothing more is received in a session.
#[derive(Clone, Copy, Debug, PartialEq, thiserror::Error)]
pub enum RecordError {
    #[error("the peer ended the TLS session")]
    Closed,
    #[error("the peer sent the TLS alert {0:?}")]
    Alert(AlertDescription),
    #[error("a TLS record was damaged, repeated or forged")]
    NotAuthentic,
    #[error("a TLS record of {0} bytes is too large")]
    Oversized(usize),
    #[error("the peer sent an unexpected or malformed TLS message")]
    Unexpected,
    #[error("the peer sent too many TLS records without data")]
    NoData,
}

/// The size that the record at the front of `bytes` claims, with its header; none before the header is whole.
pub(super) fn size_of_first(bytes: &[u8]) -> Option<usize> {
    let [_, _, _, high, low] = *bytes.first_chunk()?;
    Some(HEADER_SIZE + usize::from(u16::from_be_bytes([high, low])))
}
