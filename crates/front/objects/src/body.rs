//! Streams bodies to and from their shard, a few pieces at a time. Checksums and encryption are applied here, at the
//! gateway that talks to the client.

mod portable;

pub use portable::{Export, Import, Version};

use crate::encryption::Cipher;
use crate::protocol::{BLOCK_SIZE, Blob, Call, Outcome, PIECE_SIZE, Piece, Reply, Request, block_sums, tags_of};
use crate::{Error, Found, Objects, lock};
use bytes::Bytes;
use cairn_env::{Buf, BufMut};
use futures::future::BoxFuture;
use futures::{Stream, StreamExt, TryStreamExt};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Mutex;
use std::time::Duration;

/// Pieces of one body that are in flight at a time.
const WINDOW: usize = 4;
const BLOCKS_PER_PIECE: u32 = (PIECE_SIZE / BLOCK_SIZE) as u32;
const REPORT_PERIOD: Duration = Duration::from_secs(2);

/// The number of transfers by shard and body.
pub(crate) type InUse = Mutex<BTreeMap<(u16, u128), usize>>;

/// While it exists, a body is reported to its shard as being in use, and is not collected.
struct Hold(Objects, (u16, u128));

impl Hold {
    fn new(objects: &Objects, shard: u16, body: u128) -> Self {
        *lock(&objects.0.in_use).entry((shard, body)).or_default() += 1;
        Self(objects.clone(), (shard, body))
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let mut in_use = lock(&self.0.0.in_use);
        if let Some(count) = in_use.remove(&self.1).filter(|count| *count > 1) {
            in_use.insert(self.1, count - 1);
        }
    }
}

/// A body that is stored but for its last piece, which goes with the request that claims it. If it is dropped, its
/// pieces are collected.
pub struct Body {
    pub(crate) blob: Blob,
    pub(crate) size: u64,
    pub(crate) last_piece: Option<(Piece, Buf)>,
    hold: Hold,
}

impl Body {
    /// Copies the stored pieces to `shard`, if a split has moved the key there since the first was written.
    pub(crate) async fn follow(&mut self, shard: u16) -> Result<(), Error> {
        let objects = self.hold.0.clone();
        let from = self.hold.1.0;
        let blob = self.blob;
        if from == shard {
            return Ok(());
        }
        let hold = Hold::new(&objects, shard, blob.body);
        let copy = |number| copy_piece(objects.clone(), from, shard, blob, number);
        let stored = self.last_piece.as_ref().map_or(0, |(last, _)| last.number);
        futures::stream::iter(0..stored).map(copy).buffered(WINDOW).try_collect::<()>().await?;
        self.hold = hold;
        Ok(())
    }
}

/// Copies a whole piece with its checksums and tags.
async fn copy_piece(objects: Objects, from: u16, to: u16, blob: Blob, number: u32) -> Result<(), Error> {
    let request = Request::Read { blob, number, first: 0, count: BLOCKS_PER_PIECE };
    let (Reply::Data(sums), data) = objects.send(Call { shard: from, request, piece: None }, Buf::default()).await?
    else {
        return Err(Error::unexpected_reply());
    };
    let call = Call { shard: to, request: Request::Append, piece: Some(Piece { blob, number, sums }) };
    let permit = objects.admit(&data).await;
    objects.send_with(call, data, permit).await.map(drop)
}

pub struct BodyWriter {
    body: Body,
    size_max: u64,
    cipher: Option<Cipher>,
    /// The last piece so far. It is sent when a byte follows it.
    buffer: Option<BufMut>,
    in_flight: VecDeque<BoxFuture<'static, Outcome>>,
}

impl BodyWriter {
    pub(crate) fn new(objects: &Objects, shard: u16, blob: Blob, cipher: Option<Cipher>) -> Self {
        let body = Body { blob, size: 0, last_piece: None, hold: Hold::new(objects, shard, blob.body) };
        Self { body, size_max: u64::MAX, cipher, buffer: None, in_flight: VecDeque::new() }
    }

    /// Promises that the body is no longer than this, so that a small one gets a small buffer.
    pub fn limited_to(self, size_max: u64) -> Self {
        assert_eq!(self.body.size, 0, "the limit precedes the first byte");
        Self { size_max, ..self }
    }

    /// What the ETag shows of the body's MD5 digest.
    pub fn etag(&self, md5: [u8; 16]) -> [u8; 16] {
        self.cipher.as_ref().map_or(md5, |cipher| cipher.etag(md5))
    }

    /// Appends bytes.
    ///
    /// # Errors
    /// When an earlier piece could not be stored.
    ///
    /// # Panics
    /// When they exceed [`BodyWriter::limited_to`].
    pub async fn push(&mut self, mut bytes: &[u8]) -> Result<(), Error> {
        assert!(bytes.len() as u64 <= self.size_max - self.body.size, "a body is not longer than announced");
        while !bytes.is_empty() {
            let at = (self.body.size % PIECE_SIZE as u64) as usize;
            if at == 0
                && let Some((piece, data)) = self.take_piece()
            {
                self.wait(WINDOW - 1).await?;
                let Hold(objects, (shard, _)) = &self.body.hold;
                let call = Call { shard: *shard, request: Request::Append, piece: Some(piece) };
                let permit = objects.admit(&data).await;
                self.in_flight.push_back(Box::pin(objects.send_with(call, data, permit)));
            }
            let size = (self.size_max - self.body.size).min(PIECE_SIZE as u64) as usize;
            let buffer = self.buffer.get_or_insert_with(|| BufMut::recycled(size));
            let (now, later) = bytes.split_at(bytes.len().min(buffer.len() - at));
            buffer[at..at + now.len()].copy_from_slice(now);
            bytes = later;
            self.body.size += now.len() as u64;
        }
        Ok(())
    }

    fn take_piece(&mut self) -> Option<(Piece, Buf)> {
        let mut buffer = self.buffer.take()?;
        let blob = self.body.blob;
        let last = self.body.size - 1;
        let number = (last / PIECE_SIZE as u64) as u32;
        let size = (last % PIECE_SIZE as u64) as usize + 1;
        let tags = self.cipher.as_ref().map(|it| it.seal(blob, number * BLOCKS_PER_PIECE, &mut buffer[..size]));
        let mut sums = block_sums(&buffer[..size]);
        sums.extend(tags.unwrap_or_default().as_chunks().0.iter().map(|word| u32::from_le_bytes(*word)));
        Some((Piece { blob, number, sums }, buffer.freeze().slice(0, size)))
    }

    async fn wait(&mut self, in_flight_max: usize) -> Result<(), Error> {
        while self.in_flight.len() > in_flight_max
            && let Some(oldest) = self.in_flight.pop_front()
        {
            oldest.await?;
        }
        Ok(())
    }

    /// Waits for the pieces in flight.
    ///
    /// # Errors
    /// When one could not be stored.
    pub async fn finish(mut self) -> Result<Body, Error> {
        self.body.last_piece = self.take_piece();
        self.wait(0).await?;
        Ok(self.body)
    }
}

/// Lets [`Bytes`] own a buffer.
struct Owned(Buf);

impl AsRef<[u8]> for Owned {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Divides a range of consecutive blobs of these sizes into ranges of pieces.
fn pieces(blobs: Vec<(Blob, u64)>, range: Range<u64>) -> impl Iterator<Item = (Blob, u32, Range<usize>)> {
    const SIZE: u64 = PIECE_SIZE as u64;
    let mut next = 0;
    blobs.into_iter().flat_map(move |(blob, size)| {
        let start = range.start.saturating_sub(next);
        let end = range.end.saturating_sub(next).min(size);
        next += size;
        let numbers = if start < end { start / SIZE..end.div_ceil(SIZE) } else { 0..0 };
        numbers.map(move |n| {
            (blob, n as u32, start.saturating_sub(n * SIZE) as usize..(end - n * SIZE).min(SIZE) as usize)
        })
    })
}

fn read_inline(found: &Found, stored: &Bytes, cipher: Option<&Cipher>) -> Result<Bytes, Error> {
    let (data, tag) = stored.split_at_checked(found.object.size as usize).ok_or_else(Error::unexpected_reply)?;
    let Some(cipher) = cipher else {
        let damaged = || Error::Damaged("an encrypted body belongs to an object without a key".into());
        return tag.is_empty().then(|| stored.clone()).ok_or_else(damaged);
    };
    let mut plain = data.to_vec();
    cipher.unseal(Blob { body: found.object.body, nonce: 0 }, 0, &mut plain, tag)?;
    Ok(plain.into())
}

async fn read_piece(
    objects: Objects,
    shard: u16,
    blob: Blob,
    number: u32,
    range: Range<usize>,
    cipher: Option<Cipher>,
) -> Result<Bytes, Error> {
    let first = range.start / BLOCK_SIZE;
    let count = (range.end.div_ceil(BLOCK_SIZE) - first) as u32;
    let call = Call { shard, request: Request::Read { blob, number, first: first as u32, count }, piece: None };
    let (Reply::Data(sums), data) = objects.send(call, Buf::default()).await? else {
        return Err(Error::unexpected_reply());
    };
    let skipped = first * BLOCK_SIZE;
    // Tags make the checksums redundant. They are among `sums`, so ciphertext never passes for plain data.
    if (cipher.is_none() && sums != block_sums(&data)) || skipped + data.len() < range.end {
        return Err(Error::Damaged(format!("piece {number} of a body in shard {shard} has a wrong checksum")));
    }
    let data = match cipher {
        Some(cipher) => {
            let tags = tags_of(&sums, &data);
            let mut plain = data.try_into_mut().unwrap_or_else(|shared| BufMut::copy_from(&shared));
            cipher.unseal(blob, number * BLOCKS_PER_PIECE + first as u32, &mut plain, &tags)?;
            plain.freeze()
        }
        None => data,
    };
    Ok(Bytes::from_owner(Owned(data.slice(range.start - skipped, range.len()))))
}

impl Objects {
    /// A range within the body of a version. It can be read to its end even if the version is deleted meanwhile.
    pub fn read(
        &self,
        found: &Found,
        range: Range<u64>,
        cipher: Option<Cipher>,
    ) -> impl Stream<Item = Result<Bytes, Error>> + Send + use<> {
        if let Some(inline) = &found.inline {
            let whole = read_inline(found, inline, cipher.as_ref());
            return futures::stream::iter([whole.map(|it| it.slice(range.start as usize..range.end as usize))]).boxed();
        }
        let body = found.object.body;
        let shard = found.shard;
        let blobs = match found.object.parts {
            0 => vec![(Blob { body, nonce: 0 }, found.object.size)],
            _ => found.parts.iter().map(|part| (Blob { body, nonce: part.nonce }, part.size)).collect(),
        };
        let hold = Hold::new(self, shard, body);
        let read = move |(blob, number, range)| {
            let hold = &hold;
            read_piece(hold.0.clone(), shard, blob, number, range, cipher.clone())
        };
        futures::stream::iter(pieces(blobs, range)).map(read).buffered(WINDOW).boxed()
    }

    /// Tells the shards periodically which bodies this gateway is transferring.
    pub(crate) async fn report_bodies_in_use(self) {
        loop {
            tokio::time::sleep(REPORT_PERIOD).await;
            let in_use: Vec<(u16, u128)> = lock(&self.0.in_use).keys().copied().collect();
            for bodies in in_use.chunk_by(|a, b| a.0 == b.0) {
                let request = Request::Keep(bodies.iter().map(|(_, body)| *body).collect());
                drop(self.send(Call { shard: bodies[0].0, request, piece: None }, Buf::default()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_divided_at_parts_and_pieces() {
        let a = Blob { body: 1, nonce: 1 };
        let b = Blob { body: 1, nonce: 2 };
        let size = PIECE_SIZE as u64 + 10;
        let divide = |range| pieces(vec![(a, size), (b, 20)], range).collect::<Vec<_>>();
        assert_eq!(divide(5..size + 3), [(a, 0, 5..PIECE_SIZE), (a, 1, 0..10), (b, 0, 0..3)]);
        assert_eq!(divide(size..size + 20), [(b, 0, 0..20)]);
        assert_eq!(divide(7..7), []);
    }
}
