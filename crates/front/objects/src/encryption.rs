//! Encryption of single objects. Format: `docs/formats/s3.md`.
//!
//! Each object has a key of its own, which derives from a random salt and from the key that the client chose. Blocks
//! are sealed one by one, and their tags are stored beside their checksums. So a body keeps its size, and a range costs
//! only the blocks that it touches.

use crate::Error;
use crate::catalog::{Catalog, RootKey};
use crate::model::Attributes;
use crate::protocol::{BLOCK_SIZE, Blob, TAG_SIZE};
use cairn_export::keys::MasterKey;
use cairn_records::keys::{BUCKET_USE_AGE_MAX, use_in_bucket};
use cairn_service::Local;
use cairn_service::operation;
use cairn_wire::mds::encryption::KeyId;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, Tag, UnboundKey};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use tokio::sync::OnceCell;
use tokio::time::Instant;

const ROOT_KEY: &str = "s3/secrets/root";
const PROPERTY: &str = ":encryption";
const VERSION: u8 = 1;

/// The key from which that of an object derives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeySource {
    /// The store's root key.
    Store,
    /// A master key of the cluster, and the name by which the client knows it.
    Named(KeyId, String),
    /// A key that comes with each request and is never stored.
    Customer,
}

/// What is stored about the encryption of an object. It holds no secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// Which key opens it.
    pub source: KeySource,
    salt: [u8; 16],
    /// Tells a wrong key from damaged data.
    check: [u8; 16],
}

fn derive_short(key: &MasterKey, salt: &[u8], purpose: &str) -> [u8; 16] {
    *key.derive(salt, purpose).first_chunk().expect("a key has 32 bytes")
}

fn check_of(key: &MasterKey, salt: &[u8]) -> [u8; 16] {
    derive_short(key, salt, "cairn s3 key check v1")
}

impl Envelope {
    /// The envelope and the cipher of a new object.
    pub fn create(source: KeySource, key: &MasterKey) -> (Self, Cipher) {
        let salt: [u8; 16] = cairn_env_real::random_bytes();
        let envelope = Self { source, salt, check: check_of(key, &salt) };
        let cipher = envelope.cipher(key);
        (envelope, cipher)
    }

    /// The cipher of the object, if this is its key.
    pub fn open(&self, key: &MasterKey) -> Option<Cipher> {
        (check_of(key, &self.salt) == self.check).then(|| self.cipher(key))
    }

    fn cipher(&self, key: &MasterKey) -> Cipher {
        let own = key.derive(&self.salt, "cairn s3 object key v1");
        let etag_key = || MasterKey::new(key.derive(&self.salt, "cairn s3 etag key v1"));
        Cipher {
            key: Arc::new(LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &own).expect("the key has 32 bytes"))),
            etag_key: (self.source == KeySource::Customer).then(etag_key),
        }
    }

    /// The envelope of an object, if it is encrypted.
    pub fn of(attributes: &Attributes) -> Result<Option<Self>, Error> {
        let unreadable = || Error::Damaged("the encryption record of an object is unreadable".into());
        attributes.property(PROPERTY).map(|bytes| Self::decode(bytes).ok_or_else(unreadable)).transpose()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (kind, rest) = bytes.strip_prefix(&[VERSION])?.split_first()?;
        let (salt, rest) = rest.split_first_chunk()?;
        let (check, rest) = rest.split_first_chunk()?;
        let source = match (kind, rest.split_first_chunk()) {
            (0, _) if rest.is_empty() => KeySource::Store,
            (1, Some((id, name))) => KeySource::Named(KeyId(*id), String::from_utf8(name.to_vec()).ok()?),
            (2, _) if rest.is_empty() => KeySource::Customer,
            _ => return None,
        };
        Some(Self { source, salt: *salt, check: *check })
    }

    /// Takes the place of the envelope that an object had.
    pub fn replace(&self, attributes: &mut Attributes) {
        attributes.headers.retain(|(name, _)| name != PROPERTY);
        self.attach(attributes);
    }

    /// Marks a new object as encrypted.
    pub fn attach(&self, attributes: &mut Attributes) {
        let (kind, rest) = match &self.source {
            KeySource::Store => (0, Vec::new()),
            KeySource::Named(id, name) => (1, [&id.0[..], name.as_bytes()].concat()),
            KeySource::Customer => (2, Vec::new()),
        };
        attributes.add_property(PROPERTY, [&[VERSION, kind][..], &self.salt, &self.check, &rest].concat());
    }
}

/// Encrypts and decrypts the body of one object.
#[derive(Clone)]
pub struct Cipher {
    key: Arc<LessSafeKey>,
    etag_key: Option<MasterKey>,
}

/// No nonce is used twice with a key: a blob is written once, and each attempt at a part is another blob.
fn nonce(blob: Blob, block: u32) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    bytes[..8].copy_from_slice(&blob.nonce.to_be_bytes());
    bytes[8..].copy_from_slice(&block.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

impl Cipher {
    /// What the ETag shows of an MD5 digest. Without a customer's key, nobody may confirm a guess of the content.
    pub fn etag(&self, md5: [u8; 16]) -> [u8; 16] {
        self.etag_key.as_ref().map_or(md5, |key| derive_short(key, &md5, "cairn s3 etag v1"))
    }

    /// Encrypts the blocks of a blob from number `first` on, and returns their tags.
    pub(crate) fn seal(&self, blob: Blob, first: u32, data: &mut [u8]) -> Vec<u8> {
        let mut tags = Vec::new();
        for (block, number) in data.chunks_mut(BLOCK_SIZE).zip(first..) {
            let tag = self.key.seal_in_place_separate_tag(nonce(blob, number), Aad::empty(), block);
            tags.extend_from_slice(tag.expect("a block is short").as_ref());
        }
        tags
    }

    /// The inverse of [`Cipher::seal`].
    pub(crate) fn unseal(&self, blob: Blob, first: u32, data: &mut [u8], tags: &[u8]) -> Result<(), Error> {
        let damaged = || Error::Damaged("an encrypted block does not match its tag".into());
        let mut tags = tags.as_chunks::<TAG_SIZE>().0.iter();
        for (block, number) in data.chunks_mut(BLOCK_SIZE).zip(first..) {
            let tag = Tag::from(*tags.next().ok_or_else(damaged)?);
            let opened = self.key.open_in_place_separate_tag(nonce(blob, number), Aad::empty(), tag, block, 0..);
            opened.map_err(|_| damaged())?;
        }
        Ok(())
    }
}

/// The keys that a process has looked up.
#[derive(Default)]
pub(crate) struct KnownKeys {
    root: OnceCell<MasterKey>,
    /// By name and bucket, with the time of the lookup. A key can be deleted, and its name given to another.
    ids: Mutex<BTreeMap<(String, u64), (KeyId, Instant)>>,
}

impl Catalog {
    /// The store's root key. The first call in a cluster generates it.
    pub async fn root_key(&self) -> Result<MasterKey, cairn_service::Error> {
        let load = || async {
            let or_new = |old: Option<RootKey>| {
                Ok::<_, cairn_service::Error>(old.or_else(|| Some(RootKey { key: cairn_env_real::random_bytes() })))
            };
            let root = match self.handle.store().get::<RootKey>(ROOT_KEY).await? {
                Some(stored) => stored.value,
                None => self.handle.store().update(ROOT_KEY, or_new).await?.expect("the update leaves a record"),
            };
            Ok::<_, cairn_service::Error>(MasterKey::new(root.key))
        };
        self.known_keys.root.get_or_try_init(load).await.cloned()
    }

    /// The id of the master key with this name or id, if there is one. The bucket counts as a user of it from now on.
    pub async fn use_key(&self, name: &str, bucket: u64) -> Result<Option<KeyId>, cairn_service::Error> {
        let entry = (name.to_owned(), bucket);
        let now = Instant::now();
        let is_fresh = |since: Instant| now.saturating_duration_since(since) < BUCKET_USE_AGE_MAX;
        if let Some((id, _)) = crate::lock(&self.known_keys.ids).get(&entry).filter(|it| is_fresh(it.1)) {
            return Ok(Some(*id));
        }
        let wanted = name.to_owned();
        let find = self.handle.run(async move |local: Local| match use_in_bucket(&local, &wanted, bucket).await {
            Err(operation::Error::NotFound(_) | operation::Error::Invalid(_)) => Ok(None),
            outcome => outcome.map(Some).map_err(operation::Error::into_service),
        });
        let id = find.await?;
        let mut ids = crate::lock(&self.known_keys.ids);
        ids.retain(|_, it| is_fresh(it.1));
        ids.extend(id.map(|id| (entry, (id, now))));
        Ok(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOB: Blob = Blob { body: 1, nonce: 3 };

    #[test]
    fn a_block_opens_only_unchanged_and_in_its_place() {
        let (_, cipher) = Envelope::create(KeySource::Store, &MasterKey::new([1; 32]));
        let mut data = vec![7; BLOCK_SIZE + 5];
        let tags = cipher.seal(BLOB, 0, &mut data);
        let last = &data[BLOCK_SIZE..];
        let tag = &tags[TAG_SIZE..];
        let open = |blob, first, block: &[u8], tag: &[u8]| {
            let mut block = block.to_vec();
            cipher.unseal(blob, first, &mut block, tag).ok().map(|()| block)
        };
        assert_eq!(open(BLOB, 1, last, tag), Some(vec![7; 5]));
        assert_eq!(open(BLOB, 0, last, tag), None);
        assert_eq!(open(Blob { nonce: 5, ..BLOB }, 1, last, tag), None);
        assert_eq!(open(BLOB, 1, &last[..4], tag), None);
        assert_eq!(open(BLOB, 1, last, &[]), None);
    }

    /// The sample was computed from the format's description with Python's `cryptography`.
    #[test]
    fn a_stored_sample_opens_with_its_key_only() {
        let bytes = |text| cairn_types::hex::decode_array::<16>(text).unwrap();
        let stored = [&[1, 1][..], &[2; 16], &bytes("5a80888f3c37262b4407b176a7b801d9"), &[9; 8], b"main"].concat();
        let envelope = Envelope::decode(&stored).unwrap();
        let mut attributes = Attributes::default();
        assert_eq!(envelope.source, KeySource::Named(KeyId([9; 8]), "main".into()));
        envelope.attach(&mut attributes);
        assert_eq!(attributes.headers, [(":encryption".to_owned(), stored)]);
        assert!(envelope.open(&MasterKey::new([0; 32])).is_none());
        let mut block = bytes("d8eab599c7b71986bbb8bc07900fbcc3");
        let tag = bytes("0877c8e0a8167a0c58ec37f5d42d59a3");
        envelope.open(&MasterKey::new([1; 32])).unwrap().unseal(BLOB, 17, &mut block, &tag).unwrap();
        assert_eq!(&block, b"sixteen bytes...");
    }
}
