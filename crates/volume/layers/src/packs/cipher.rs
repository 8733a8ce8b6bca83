//! The bodies of encrypted records. Layout: `docs/formats/packs.md`.
//!
//! A record has a cipher of its own, which follows from its pointer. So agents copy it, and clones share it, as it is.

use crate::{Cluster, Error};
use cairn_cipher::{UNIT_SIZE, Xts};
use cairn_env::Buf;
use cairn_types::Timestamp;
use cairn_wire::mds::encryption::{Encryption, KeyId};
use std::rc::Rc;

const SALT_PREFIX: [u8; 8] = *b"CAIRNPK\x01";
const BLOCK_SIZE: usize = 16;

fn salt(stamp: Timestamp) -> [u8; 16] {
    [SALT_PREFIX, stamp.as_nanos().to_le_bytes()].concat().try_into().expect("16 bytes")
}

/// The cipher of the records with this stamp.
///
/// # Errors
/// [`Error::Mds`] with the reason when this host does not have the key.
pub async fn record_cipher(cluster: &Cluster, key: KeyId, stamp: Timestamp) -> Result<Rc<Xts>, Error> {
    cluster.backend().cipher(Encryption { key, salt: salt(stamp) }).await
}

/// XTS treats each block of 16 bytes by itself, so what fills up the last unit need not be stored.
fn transform(input: &[u8], size: usize, apply: impl FnOnce(&[u8], &mut [u8])) -> Vec<u8> {
    let mut units = input.to_vec();
    units.resize(input.len().next_multiple_of(UNIT_SIZE), 0);
    let mut output = vec![0; units.len()];
    apply(&units, &mut output);
    output.truncate(size);
    output
}

pub(super) fn encrypt(cipher: &Xts, key: KeyId, content: &[u8]) -> Buf {
    let size = content.len().next_multiple_of(BLOCK_SIZE);
    Buf::copy_from(&[&key.0[..], &transform(content, size, |plain, out| cipher.encrypt(0, plain, out))].concat())
}

pub(super) fn decrypt(cipher: &Xts, body: &[u8], len: usize) -> Buf {
    Buf::copy_from(&transform(&body[size_of::<KeyId>()..], len, |stored, out| cipher.decrypt(0, stored, out)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::packs::record;
    use cairn_stdx::checksum::crc32c;
    use cairn_types::{InodeId, VolumeId};
    use cairn_wire::mds::small_files::{PACK_BIT, Pointer, RECORD_HEADER_SIZE};

    const KEY: KeyId = KeyId(*b"key id 8");
    const FIXTURE: &[u8] = include_bytes!("../../tests/data/pack-record-1-encrypted.bin");

    fn cipher() -> Xts {
        Xts::new(&std::array::from_fn(|index| index as u8))
    }

    #[test]
    fn content_of_any_length_is_hidden_and_read_back() {
        for len in [1, 15, 16, 17, 4095, 4096, 4097, 65_536] {
            for content in [vec![b'x'; len], vec![0; len]] {
                let body = encrypt(&cipher(), KEY, &content);
                assert_eq!(body.len(), 8 + len.next_multiple_of(16));
                assert!(!body.windows(8).any(|window| window == b"xxxxxxxx"));
                assert_eq!(decrypt(&cipher(), &body, len)[..], content[..], "{len} bytes");
            }
        }
    }

    /// The ciphertext of the sample is that of OpenSSL's AES-256-XTS.
    #[test]
    fn an_encrypted_record_is_written_and_read_as_stored() {
        let pack = VolumeId(PACK_BIT | 9);
        let body = encrypt(&cipher(), KEY, b"hello");
        let mut bytes = Vec::new();
        let pointer = Pointer { pack, offset: 48, len: 5, checksum: crc32c(&body), stamp_ns: 1 << 60, key: Some(KEY) };
        record::encode(InodeId(7), &pointer, &body, &mut bytes);
        assert_eq!(bytes, FIXTURE);
        assert_eq!(record::decode_header(FIXTURE, pack, 48), Some((InodeId(7), pointer)));
        assert_eq!(&decrypt(&cipher(), &FIXTURE[RECORD_HEADER_SIZE as usize..], 5)[..], b"hello");
        assert_eq!(&salt(Timestamp::from_nanos(1 << 60)), b"CAIRNPK\x01\0\0\0\0\0\0\0\x10");
    }
}
