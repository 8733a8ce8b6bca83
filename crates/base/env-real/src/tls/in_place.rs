//! Seals a payload in its own buffer, and sends it from there with the headers and tags in between.
//!
//! A record's content type is encrypted with its content and must lie right behind it. So each record borrows the byte
//! that follows it, and the last byte of the payload, which nothing follows, goes in a record of its own.

use super::keys::TrafficKey;
use super::record::{APPLICATION_DATA, CONTENT_SIZE_MAX, HEADER_SIZE, PIECE_RECORDS, TAG_SIZE};
use super::sealer::Sealer;
use cairn_env::BufMut;
use std::io::{self, IoSlice};
use std::ops::Range;

/// A payload that is being sent. It is sealed a batch at a time, so that the peer can begin with the first.
pub(super) struct InPlace {
    payload: BufMut,
    /// The part of `payload` that is in this batch.
    sealed: Range<usize>,
    /// Of each record in that part.
    envelopes: Vec<Envelope>,
    /// Whole records before that part, and behind it.
    before: Vec<u8>,
    behind: Option<BufMut>,
    /// The bytes of this batch that the socket has taken.
    sent_size: usize,
}

/// What surrounds the content of a record.
#[derive(Clone, Copy, Default)]
struct Envelope {
    header: [u8; HEADER_SIZE],
    /// The encrypted content type, and the tag.
    trailer: [u8; 1 + TAG_SIZE],
}

impl InPlace {
    /// `before` are the last records that `sealer` has made, and share the first send. `payload` is not empty.
    pub fn new(before: Vec<u8>, payload: BufMut, sealer: &mut Sealer) -> Self {
        let mut this = Self { payload, sealed: 0..0, envelopes: Vec::new(), before, behind: None, sent_size: 0 };
        this.seal_batch(sealer);
        this
    }

    /// Seals and sends until all is sent or `write` fails. It can be called again after a failure.
    pub fn send(
        &mut self,
        sealer: &mut Sealer,
        mut write: impl FnMut(&[IoSlice<'_>]) -> io::Result<usize>,
    ) -> io::Result<()> {
        loop {
            let mut slices = Vec::with_capacity(3 * self.envelopes.len() + 2);
            slices.push(IoSlice::new(&self.before));
            let contents = self.payload[self.sealed.clone()].chunks(CONTENT_SIZE_MAX);
            for (content, Envelope { header, trailer }) in contents.zip(&self.envelopes) {
                slices.extend([header, content, trailer].map(IoSlice::new));
            }
            slices.extend(self.behind.as_deref().map(IoSlice::new));
            let mut unsent = &mut slices[..];
            IoSlice::advance_slices(&mut unsent, self.sent_size);
            while !unsent.is_empty() {
                let size = write(unsent)?;
                if size == 0 {
                    return Err(io::ErrorKind::WriteZero.into());
                }
                self.sent_size += size;
                IoSlice::advance_slices(&mut unsent, size);
            }
            if self.behind.is_some() {
                return Ok(());
            }
            self.before.clear();
            self.seal_batch(sealer);
        }
    }

    fn seal_batch(&mut self, sealer: &mut Sealer) {
        let start = self.sealed.end;
        let last = self.payload.len() - 1;
        let count = (last - start).div_ceil(CONTENT_SIZE_MAX).min(sealer.batch_records_max());
        let end = last.min(start + count * CONTENT_SIZE_MAX);
        let (update, first) = sealer.reserve(count);
        self.before.extend(update.iter().flatten());
        self.envelopes.resize(count, Envelope::default());

        let key = &sealer.key;
        let area = &mut self.payload[start..=end];
        let pieces = area.chunks_mut(PIECE_RECORDS * CONTENT_SIZE_MAX).zip(self.envelopes.chunks_mut(PIECE_RECORDS));
        sealer.workers.for_each(pieces.enumerate(), |(number, (piece, envelopes))| {
            for (index, envelope) in envelopes.iter_mut().enumerate().take(PIECE_RECORDS - 1) {
                let sequence = first + (number * PIECE_RECORDS + index) as u64;
                *envelope = seal_record(key, sequence, &mut piece[index * CONTENT_SIZE_MAX..]);
            }
        });
        // The last record of a piece borrows a byte of the next piece, which another thread may have had.
        for index in (PIECE_RECORDS - 1..count).step_by(PIECE_RECORDS) {
            self.envelopes[index] = seal_record(key, first + index as u64, &mut area[index * CONTENT_SIZE_MAX..]);
        }
        self.behind = (end == last).then(|| sealer.seal(&[IoSlice::new(&self.payload[last..])]).1);
        self.sealed = start..end;
        self.sent_size = 0;
    }
}

/// Encrypts the largest content at the front of `area` that a byte follows. That byte keeps its value.
fn seal_record(key: &TrafficKey, sequence: u64, area: &mut [u8]) -> Envelope {
    let size = CONTENT_SIZE_MAX.min(area.len() - 1);
    let borrowed = std::mem::replace(&mut area[size], APPLICATION_DATA);
    let (header, tag) = key.seal_inner(sequence, &mut area[..=size]);
    let mut trailer = [std::mem::replace(&mut area[size], borrowed); 1 + TAG_SIZE];
    trailer[1..].copy_from_slice(&tag);
    Envelope { header, trailer }
}
