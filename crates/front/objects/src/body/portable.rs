//! Takes versions out of the store and puts them back as they were, for backups.
//!
//! The portable form of a body is its plain bytes. The store cannot decrypt a body with a customer's key, so that is
//! its ciphertext, with the tags of each piece behind the piece.

use super::{BLOCKS_PER_PIECE, Body, Hold, WINDOW, pieces};
use crate::catalog::Bucket;
use crate::encryption::{Cipher, Envelope, KeySource};
use crate::model::{Condition, Object, Part, Which};
use crate::objects::new_body;
use crate::protocol::{
    BLOCK_SIZE, Blob, Call, KeyRequest, Outcome, PIECE_SIZE, Piece, Reply, Request, TAG_SIZE, block_sums, verified_tags,
};
use crate::{Error, Found, MasterKey, Objects};
use cairn_env::{Buf, BufMut};
use futures::TryStreamExt;
use futures::future::BoxFuture;
use std::collections::{BTreeSet, VecDeque};
use std::iter::Peekable;
use std::ops::Range;

/// Bytes of one upload or one part. The numbers of its blocks have 32 bits.
const BLOB_SIZE_MAX: u64 = 1 << 46;
const PARTS_MAX: usize = 1 << 16;
/// Sequence numbers follow the clock, and a shard must be able to go on from each.
const SEQUENCE_MAX: u64 = 1 << 63;

/// A version or a delete marker, without its body.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Version {
    pub object: Object,
    /// In ascending order of part number.
    pub parts: Vec<Part>,
}

fn with_tags(size: u64) -> u64 {
    size + size.div_ceil(BLOCK_SIZE as u64) * TAG_SIZE as u64
}

impl Version {
    /// The entry and the parts, with postcard.
    pub fn encode(&self) -> Vec<u8> {
        cairn_wire::encode(&(&self.object, &self.parts))
    }

    /// The inverse of [`Version::encode`]. It returns only what a shard can store.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (object, parts) = cairn_wire::decode::<(Object, Vec<Part>)>("a version", bytes).ok()?;
        Some(Self { object, parts }).filter(Self::is_sound)
    }

    pub(crate) fn is_sound(&self) -> bool {
        let Self { object, parts } = self;
        let blobs = self.blobs();
        let nonces = BTreeSet::from_iter(parts.iter().map(|part| part.nonce));
        object.sequence <= SEQUENCE_MAX
            && parts.len() <= PARTS_MAX
            && parts.is_empty() == (object.parts == 0)
            && parts.is_sorted_by(|one, other| one.number < other.number)
            && nonces.len() == parts.len()
            && blobs.iter().all(|(_, size)| *size <= BLOB_SIZE_MAX)
            && blobs.iter().map(|(_, size)| size).sum::<u64>() == object.size
            && (!object.is_delete_marker || (object.size == 0 && parts.is_empty()))
            && self.key_source().is_ok()
    }

    /// The blobs of its body, each with its size.
    pub(crate) fn blobs(&self) -> Vec<(Blob, u64)> {
        let body = self.object.body;
        if self.parts.is_empty() {
            vec![(Blob { body, nonce: 0 }, self.object.size)]
        } else {
            self.parts.iter().map(|part| (Blob { body, nonce: part.nonce }, part.size)).collect()
        }
    }

    /// Its version id, as S3 shows it.
    pub fn id(&self) -> String {
        if self.object.is_null { "null".to_owned() } else { format!("{:016x}", self.object.sequence) }
    }

    /// The key that encrypts it in the store.
    pub fn key_source(&self) -> Result<Option<KeySource>, Error> {
        Ok(Envelope::of(&self.object.attributes)?.map(|envelope| envelope.source))
    }

    /// True when its portable form is ciphertext.
    pub fn has_customer_key(&self) -> bool {
        self.key_source() == Ok(Some(KeySource::Customer))
    }

    /// Bytes of the portable form of its body.
    pub fn portable_size(&self) -> u64 {
        if self.has_customer_key() {
            self.blobs().into_iter().map(|(_, size)| with_tags(size)).sum()
        } else {
            self.object.size
        }
    }
}

/// A version that is being read. Its body stays, even if it is deleted meanwhile.
pub struct Export {
    /// What is stored about it.
    pub version: Version,
    found: Found,
    cipher: Option<Cipher>,
    hold: Hold,
}

impl Export {
    /// A range within the portable form of its body.
    pub async fn read(&self, range: Range<u64>) -> Result<Vec<u8>, Error> {
        if self.version.has_customer_key() {
            return self.read_ciphertext(range).await;
        }
        let mut bytes = Vec::with_capacity((range.end - range.start) as usize);
        let mut stream = Box::pin(self.hold.0.read(&self.found, range, self.cipher.clone()));
        while let Some(piece) = stream.try_next().await? {
            bytes.extend_from_slice(&piece);
        }
        Ok(bytes)
    }

    async fn read_ciphertext(&self, range: Range<u64>) -> Result<Vec<u8>, Error> {
        let within = |bytes: &[u8], at: u64| {
            let clamp = |byte: u64| byte.saturating_sub(at).min(bytes.len() as u64) as usize;
            bytes[clamp(range.start)..clamp(range.end)].to_vec()
        };
        if let Some(inline) = &self.found.inline {
            return Ok(within(&inline[..], 0));
        }
        let stride = with_tags(PIECE_SIZE as u64);
        let mut at = 0;
        let mut bytes = Vec::new();
        for (blob, size) in self.version.blobs() {
            let start = range.start.saturating_sub(at);
            let end = range.end.saturating_sub(at).min(with_tags(size));
            let numbers = if start < end { start / stride..end.div_ceil(stride) } else { 0..0 };
            for number in numbers {
                let piece = self.sealed_piece(blob, number as u32, size - number * PIECE_SIZE as u64).await?;
                bytes.extend(within(&piece[..], at + number * stride));
            }
            at += with_tags(size);
        }
        Ok(bytes)
    }

    /// `left` bytes of the blob follow the start of the piece.
    async fn sealed_piece(&self, blob: Blob, number: u32, left: u64) -> Result<Vec<u8>, Error> {
        let shard = self.found.shard;
        let size = left.min(PIECE_SIZE as u64);
        let request = Request::Read { blob, number, first: 0, count: size.div_ceil(BLOCK_SIZE as u64) as u32 };
        let (Reply::Data(sums), data) = self.hold.0.send(Call { shard, request, piece: None }, Buf::default()).await?
        else {
            return Err(Error::unexpected_reply());
        };
        let piece = verified_tags(&sums, &data).map(|tags| [&data[..], &tags[..]].concat());
        let damaged = || Error::Damaged(format!("piece {number} of a body in shard {shard} has a wrong checksum"));
        piece.filter(|piece| piece.len() as u64 == with_tags(size)).ok_or_else(damaged)
    }
}

type Pieces = Peekable<Box<dyn Iterator<Item = (Blob, u32, Range<usize>)> + Send>>;

/// A version that is being written. If it is dropped, its pieces are collected.
pub struct Import {
    version: Version,
    is_ciphertext: bool,
    cipher: Option<Cipher>,
    body: Body,
    missing: Pieces,
    /// The start of the next piece.
    buffer: Vec<u8>,
    in_flight: VecDeque<BoxFuture<'static, Outcome>>,
}

impl Import {
    /// Appends bytes of the portable form.
    pub async fn push(&mut self, mut bytes: &[u8]) -> Result<(), Error> {
        while !bytes.is_empty() {
            let (blob, number, range) = self.missing.peek().cloned().ok_or_else(wrong_size)?;
            let needed = if self.is_ciphertext { with_tags(range.len() as u64) as usize } else { range.len() };
            let (now, later) = bytes.split_at(bytes.len().min(needed - self.buffer.len()));
            self.buffer.extend_from_slice(now);
            bytes = later;
            if self.buffer.len() == needed {
                self.missing.next();
                self.end_piece(blob, number, range.len()).await?;
            }
        }
        Ok(())
    }

    /// Makes the buffer the last piece, and sends the one before.
    async fn end_piece(&mut self, blob: Blob, number: u32, size: usize) -> Result<(), Error> {
        let mut data = BufMut::copy_from(&self.buffer[..size]);
        let tags = match &self.cipher {
            Some(cipher) => cipher.seal(blob, number * BLOCKS_PER_PIECE, &mut data),
            None => self.buffer[size..].to_vec(),
        };
        self.buffer.clear();
        let mut sums = block_sums(&data);
        sums.extend(tags.as_chunks::<4>().0.iter().map(|word| u32::from_le_bytes(*word)));
        self.body.blob = blob;
        let Some((piece, data)) = self.body.last_piece.replace((Piece { blob, number, sums }, data.freeze())) else {
            return Ok(());
        };
        if self.in_flight.len() >= WINDOW
            && let Some(oldest) = self.in_flight.pop_front()
        {
            oldest.await?;
        }
        let Hold(objects, (shard, _)) = &self.body.hold;
        let call = Call { shard: *shard, request: Request::Append, piece: Some(piece) };
        let permit = objects.admit(&data).await;
        self.in_flight.push_back(Box::pin(objects.send_with(call, data, permit)));
        Ok(())
    }

    /// Adds the version durably, with its id and its time. That fails with [`Error::Conflict`] if the key has it
    /// already. One with the sequence number 0 becomes a new version instead, if `condition` holds.
    pub async fn finish(mut self, bucket: &Bucket, key: &str, condition: Condition) -> Result<(), Error> {
        if self.missing.peek().is_some() {
            return Err(wrong_size());
        }
        futures::future::try_join_all(self.in_flight).await?;
        let objects = self.body.hold.0.clone();
        let Version { object, parts } = self.version;
        let request = KeyRequest::Import { object: Box::new(object), parts, condition };
        objects.on_key(bucket, key, request, Some(self.body)).await.map(drop)
    }
}

fn wrong_size() -> Error {
    Error::Damaged("the body does not have the size of its version".into())
}

impl Objects {
    /// Opens a version or a delete marker for a backup.
    pub async fn export(&self, bucket: &Bucket, key: &str, which: Which) -> Result<Export, Error> {
        let found = self.get(bucket, key, which, true).await?;
        let hold = Hold::new(self, found.shard, found.object.body);
        let version = Version { object: found.object.clone(), parts: found.parts.clone() };
        if !version.is_sound() {
            return Err(Error::Damaged("the record of a version does not fit its parts".into()));
        }
        let mut cipher = None;
        if let Some(envelope) = Envelope::of(&version.object.attributes)?
            && let Some(parent) = self.parent_key(&envelope.source).await?
        {
            let lost = || Error::Damaged("an object has a key that the cluster no longer has".into());
            cipher = Some(envelope.open(&parent).ok_or_else(lost)?);
        }
        Ok(Export { version, found, cipher, hold })
    }

    /// Begins to put a version back. What the store had encrypted is encrypted again, and the master key named
    /// `spare_key` stands in for one that the cluster lacks.
    pub async fn import(
        &self,
        place: (&Bucket, &str),
        version: Version,
        spare_key: Option<&str>,
    ) -> Result<Import, Error> {
        let (bucket, key) = place;
        self.import_with_default(bucket, key, version, spare_key, None).await
    }

    /// As [`Objects::import`]. `default_key` encrypts a version that has neither a named key nor a customer's.
    pub async fn import_with_default(
        &self,
        bucket: &Bucket,
        key: &str,
        mut version: Version,
        spare_key: Option<&str>,
        default_key: Option<KeySource>,
    ) -> Result<Import, Error> {
        let source = match version.key_source()? {
            Some(KeySource::Named(id, name)) => match self.catalog().use_key(&id.to_string(), bucket.id).await? {
                Some(_) => Some(KeySource::Named(id, name)),
                None => {
                    let lacking = || Error::Unavailable(format!("the cluster lacks the key {name}"));
                    let spare = spare_key.ok_or_else(lacking)?;
                    let id = self.catalog().use_key(spare, bucket.id).await?.ok_or_else(lacking)?;
                    Some(KeySource::Named(id, spare.to_owned()))
                }
            },
            Some(KeySource::Customer) => Some(KeySource::Customer),
            other => default_key.or(other),
        };
        let source = match self.catalog().project_key(bucket).await? {
            Some(key) if self.catalog().key_refusal(bucket, source.as_ref()).await?.is_some() => {
                self.catalog().use_key(&key.to_string(), bucket.id).await?;
                Some(KeySource::Named(key, key.to_string()))
            }
            _ => source,
        };
        let mut cipher = None;
        if let Some(source) = source
            && let Some(parent) = self.parent_key(&source).await?
        {
            let (envelope, own) = Envelope::create(source, &parent);
            envelope.replace(&mut version.object.attributes);
            cipher = Some(own);
        }
        version.object.body = new_body();
        let blob = Blob { body: version.object.body, nonce: 0 };
        let size = version.object.size;
        let hold = Hold::new(self, self.map().await?.shard_of(bucket.id, key), blob.body);
        let missing: Box<dyn Iterator<Item = _> + Send> = Box::new(pieces(version.blobs(), 0..size));
        Ok(Import {
            is_ciphertext: version.has_customer_key(),
            version,
            cipher,
            body: Body { blob, size, last_piece: None, hold },
            missing: missing.peekable(),
            buffer: Vec::new(),
            in_flight: VecDeque::new(),
        })
    }

    /// None for a customer's key.
    async fn parent_key(&self, source: &KeySource) -> Result<Option<MasterKey>, Error> {
        Ok(match source {
            KeySource::Store => Some(self.catalog().root_key().await?),
            KeySource::Named(id, _) => Some(self.catalog().handle().master_key(*id).await?),
            KeySource::Customer => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_parts(sizes: [u64; 2]) -> Version {
        let part =
            |number: u32| Part { number, nonce: number.into(), size: sizes[number as usize - 1], ..Part::default() };
        let object = Object { size: sizes[0].wrapping_add(sizes[1]), parts: 2, ..Object::default() };
        Version { object, parts: vec![part(1), part(2)] }
    }

    #[test]
    fn only_a_version_that_a_shard_can_store_is_decoded() {
        let sound = with_parts([5, 7]);
        assert_eq!(Version::decode(&sound.encode()), Some(sound.clone()));
        let changes: [fn(&mut Version); 6] = [
            |it| it.object.size += 1,
            |it| it.object.parts = 0,
            |it| it.object.sequence = u64::MAX,
            |it| it.object.is_delete_marker = true,
            |it| it.parts[1].nonce = 1,
            |it| it.parts.reverse(),
        ];
        for change in changes {
            let mut changed = sound.clone();
            change(&mut changed);
            assert_eq!(Version::decode(&changed.encode()), None, "{changed:?}");
        }
        assert_eq!(Version::decode(&with_parts([u64::MAX, 2]).encode()), None);
    }

    #[test]
    fn only_ciphertext_carries_a_tag_for_each_block_of_each_part() {
        for (source, tags) in [(KeySource::Store, 0), (KeySource::Customer, 3)] {
            let mut version = with_parts([BLOCK_SIZE as u64 + 1, 1]);
            Envelope::create(source, &MasterKey::new([1; 32])).0.attach(&mut version.object.attributes);
            assert_eq!(version.portable_size(), version.object.size + tags * TAG_SIZE as u64);
        }
    }
}
