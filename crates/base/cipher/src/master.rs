//! Master keys: how they are wrapped, and how the keys of volumes derive from them.

use crate::Xts;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};

/// Bytes of a wrapped key: the nonce, the encrypted key and the tag.
pub const WRAPPED_SIZE: usize = NONCE_LEN + 32 + 16;
const WRAPPING: &str = "cairn wrapping key v1";
const SEALING: &str = "cairn sealing key v1";

/// The key from which the keys of volumes derive. It is stored only in wrapped form.
#[derive(Clone)]
pub struct MasterKey([u8; 32]);

/// HKDF-SHA-256 (RFC 5869) with 32 bytes of output.
fn derive(secret: &[u8], salt: &[u8], info: &str) -> [u8; 32] {
    let extracted = Salt::new(HKDF_SHA256, salt).extract(secret);
    let info = [info.as_bytes()];
    let mut key = [0; 32];
    extracted.expand(&info, HKDF_SHA256).and_then(|output| output.fill(&mut key)).expect("the length is one digest");
    key
}

fn aead(key: &[u8; 32]) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key).expect("the key has 32 bytes"))
}

/// The nonce, the ciphertext and the tag.
fn seal(key: &[u8; 32], plain: &[u8], nonce: [u8; NONCE_LEN]) -> Vec<u8> {
    let mut sealed = plain.to_vec();
    aead(key)
        .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut sealed)
        .expect("it is shorter than 64 GiB");
    [&nonce[..], &sealed].concat()
}

fn unseal(key: &[u8; 32], sealed: &[u8]) -> Option<Vec<u8>> {
    let (nonce, sealed) = sealed.split_first_chunk::<NONCE_LEN>()?;
    let mut sealed = sealed.to_vec();
    Some(aead(key).open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), &mut sealed).ok()?.to_vec())
}

impl MasterKey {
    /// Takes fresh random bytes.
    pub fn new(random: [u8; 32]) -> Self {
        Self(random)
    }

    /// Encrypts this key under `secret` and binds it to its `id`. `nonce` must be fresh random bytes.
    pub fn wrapped(&self, secret: &[u8], id: &[u8], nonce: [u8; NONCE_LEN]) -> Vec<u8> {
        seal(&derive(secret, id, WRAPPING), &self.0, nonce)
    }

    /// The inverse of [`MasterKey::wrapped`]. Returns `None` for another secret or id, and for damaged bytes.
    pub fn from_wrapped(wrapped: &[u8], secret: &[u8], id: &[u8]) -> Option<Self> {
        Some(Self(unseal(&derive(secret, id, WRAPPING), wrapped)?.try_into().ok()?))
    }

    /// A key for the purpose that `info` names.
    pub fn derive(&self, salt: &[u8], info: &str) -> [u8; 32] {
        derive(&self.0, salt, info)
    }

    /// Encrypts a small secret and binds it to `context`. `nonce` must be fresh random bytes.
    pub fn seal(&self, context: &[u8], plain: &[u8], nonce: [u8; NONCE_LEN]) -> Vec<u8> {
        seal(&self.derive(context, SEALING), plain, nonce)
    }

    /// The inverse of [`MasterKey::seal`]. Returns `None` for another key or context, and for damaged bytes.
    pub fn unseal(&self, context: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        unseal(&self.derive(context, SEALING), sealed)
    }

    /// The cipher of the family of volumes that has this salt.
    pub fn cipher(&self, salt: &[u8]) -> Xts {
        let halves = ["cairn xts data key v1", "cairn xts tweak key v1"].map(|info| derive(&self.0, salt, info));
        Xts::new(halves.as_flattened().try_into().expect("two halves of 32 bytes"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrapped_key_opens_only_with_its_secret_and_id() {
        let wrapped = MasterKey::new([7; 32]).wrapped(b"secret", b"id", [1; NONCE_LEN]);
        assert_eq!(wrapped.len(), WRAPPED_SIZE);
        assert_eq!(MasterKey::from_wrapped(&wrapped, b"secret", b"id").map(|key| key.0), Some([7; 32]));
        assert!(MasterKey::from_wrapped(&wrapped, b"secreT", b"id").is_none());
        assert!(MasterKey::from_wrapped(&wrapped, b"secret", b"iD").is_none());
        assert!((0..WRAPPED_SIZE).all(|len| MasterKey::from_wrapped(&wrapped[..len], b"secret", b"id").is_none()));
    }
}
