//! The traffic keys of one direction of a session, and the protection of a record (RFC 8446, sections 5 and 7).

use super::record::{APPLICATION_DATA, CONTENT_SIZE_MAX, HEADER_SIZE, TAG_SIZE};
use ring::aead::{self, Aad, LessSafeKey, Nonce, UnboundKey, quic};
use ring::hkdf::{self, Prk};
use std::fmt;
use std::sync::OnceLock;

type Secret = [u8; 32];

/// Receives the first traffic secrets of one handshake from rustls.
///
/// The kernel interface of rustls would keep them to itself, but its connections cannot export the binding of a link.
#[derive(Default)]
pub(super) struct Secrets {
    pub client: OnceLock<Secret>,
    pub server: OnceLock<Secret>,
}

impl Secrets {
    fn slot(&self, label: &str) -> Option<&OnceLock<Secret>> {
        match label {
            "CLIENT_TRAFFIC_SECRET_0" => Some(&self.client),
            "SERVER_TRAFFIC_SECRET_0" => Some(&self.server),
            _ => None,
        }
    }
}

impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secrets")
    }
}

impl rustls::KeyLog for Secrets {
    fn will_log(&self, label: &str) -> bool {
        self.slot(label).is_some()
    }

    fn log(&self, label: &str, _: &[u8], secret: &[u8]) {
        if let (Some(slot), Ok(secret)) = (self.slot(label), Secret::try_from(secret)) {
            slot.get_or_init(|| secret);
        }
    }
}

/// One generation of keys for `TLS_AES_128_GCM_SHA256`.
pub struct TrafficKey {
    secret: Prk,
    aead: LessSafeKey,
    /// The same key as a bare block cipher, which ring offers under this name.
    block: quic::HeaderProtectionKey,
    iv: [u8; aead::NONCE_LEN],
}

impl TrafficKey {
    /// Derives the keys from a traffic secret.
    pub fn new(secret: &Secret) -> Self {
        let secret = Prk::new_less_safe(hkdf::HKDF_SHA256, secret);
        let key: [u8; 16] = expand_label(&secret, b"key");
        Self {
            aead: LessSafeKey::new(UnboundKey::new(&aead::AES_128_GCM, &key).expect("16 bytes are a key")),
            block: quic::HeaderProtectionKey::new(&quic::AES_128, &key).expect("16 bytes are a key"),
            iv: expand_label(&secret, b"iv"),
            secret,
        }
    }

    /// The keys that follow a key update.
    pub fn updated(&self) -> Self {
        Self::new(&expand_label(&self.secret, b"traffic upd"))
    }

    /// Turns `record` into one of `content_type`. Its content is in place, with room for the header before it and for
    /// the type and the tag behind it. No `sequence` may be used twice.
    pub fn seal(&self, sequence: u64, content_type: u8, record: &mut [u8]) {
        let (header, rest) = record.split_first_chunk_mut().expect("room for the header");
        let (inner, tag) = rest.split_last_chunk_mut().expect("room for the tag");
        *inner.last_mut().expect("room for the type") = content_type;
        (*header, *tag) = self.seal_inner(sequence, inner);
    }

    /// Encrypts a record's content and type. Returns its header and its tag. No `sequence` may be used twice.
    pub(super) fn seal_inner(&self, sequence: u64, inner: &mut [u8]) -> ([u8; HEADER_SIZE], [u8; TAG_SIZE]) {
        let [high, low] = u16::try_from(inner.len() + TAG_SIZE).expect("a record is short").to_be_bytes();
        let header = [APPLICATION_DATA, 3, 3, high, low];
        let nonce = Nonce::assume_unique_for_key(self.nonce(sequence));
        let tag = self.aead.seal_in_place_separate_tag(nonce, Aad::from(header), inner).expect("a record is short");
        (header, tag.as_ref().try_into().expect("the tag of AES-GCM"))
    }

    /// Decrypts the record `area[start..]` to the front of `area`, in one pass. Returns its content, type and padding;
    /// none, and no plaintext in `area`, if the record is not authentic.
    pub(super) fn open<'a>(&self, sequence: u64, area: &'a mut [u8], start: usize) -> Option<&'a mut [u8]> {
        let header = *area[start..].first_chunk::<HEADER_SIZE>()?;
        let nonce = Nonce::assume_unique_for_key(self.nonce(sequence));
        self.aead.open_within(nonce, Aad::from(header), area, start + HEADER_SIZE..).ok()
    }

    /// True if a `record` of the largest size, should it prove authentic, is application data without padding.
    ///
    /// It decrypts only the last byte before the tag, which is never content. GCM counts its blocks from 2.
    pub(super) fn looks_full_of_data(&self, sequence: u64, record: &[u8]) -> bool {
        let mut counter = [0; 16];
        counter[..aead::NONCE_LEN].copy_from_slice(&self.nonce(sequence));
        counter[aead::NONCE_LEN..].copy_from_slice(&(2 + CONTENT_SIZE_MAX as u32 / 16).to_be_bytes());
        let key_stream = self.block.new_mask(&counter).expect("a counter is one block");
        record[HEADER_SIZE + CONTENT_SIZE_MAX] ^ key_stream[0] == APPLICATION_DATA
    }

    fn nonce(&self, sequence: u64) -> [u8; aead::NONCE_LEN] {
        let mut nonce = self.iv;
        nonce[4..].iter_mut().zip(sequence.to_be_bytes()).for_each(|(byte, mask)| *byte ^= mask);
        nonce
    }
}

/// HKDF-Expand-Label with an empty context (RFC 8446, section 7.1).
fn expand_label<const N: usize>(secret: &Prk, label: &[u8]) -> [u8; N] {
    struct Length(usize);
    impl hkdf::KeyType for Length {
        fn len(&self) -> usize {
            self.0
        }
    }
    const PREFIX: &[u8] = b"tls13 ";
    let lengths = [0, N as u8, (PREFIX.len() + label.len()) as u8];
    let mut output = [0; N];
    let info = [&lengths[..], PREFIX, label, &[0]];
    secret.expand(&info, Length(N)).and_then(|okm| okm.fill(&mut output)).expect("the output is short");
    output
}
