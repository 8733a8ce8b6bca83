//! Makes the records that a session sends.

use super::keys::TrafficKey;
use super::record::{
    APPLICATION_DATA, CONTENT_SIZE_MAX, HANDSHAKE, HEADER_SIZE, KEY_UPDATE, OVERHEAD_SIZE, PIECE_RECORDS,
    RECORD_SIZE_MAX,
};
use crate::workers::Workers;
use cairn_env::BufMut;
use std::io::IoSlice;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Records for one send. They fit a buffer of 256 KiB, which stays in the CPU's cache.
const BATCH_RECORDS_MAX: usize = 15;
/// With workers: 512 KiB. More would keep the peer waiting for its first record.
const SHARED_BATCH_RECORDS_MAX: usize = 31;
/// A key update that asks for none in return: each side counts its own records.
const UPDATE_MESSAGE: [u8; 5] = [KEY_UPDATE, 0, 0, 1, 0];
const UPDATE_SIZE: usize = UPDATE_MESSAGE.len() + OVERHEAD_SIZE;

/// The sending keys of a session.
pub(super) struct Sealer {
    pub key: TrafficKey,
    /// The number of the next record under `key`.
    pub sequence: u64,
    /// The confidentiality limit of the cipher suite: how many records one key may protect.
    pub records_max: u64,
    /// The peer has asked for a key update, which is due before the next data.
    pub is_update_due: Arc<AtomicBool>,
    pub workers: Workers,
}

impl Sealer {
    /// Seals a batch from the front of `slices`. Returns how many bytes it took, and the records.
    ///
    /// ring encrypts only in place, and the slices are shared. So each record's content is gathered where the socket
    /// will take it from, right before it is encrypted there.
    pub fn seal(&mut self, slices: &[IoSlice<'_>]) -> (usize, BufMut) {
        let size =
            slices.iter().map(|slice| slice.len()).sum::<usize>().min(self.batch_records_max() * CONTENT_SIZE_MAX);
        let count = size.div_ceil(CONTENT_SIZE_MAX);
        let (update, first) = self.reserve(count);
        let key = &self.key;
        let update = update.as_slice().as_flattened();
        let mut batch = BufMut::recycled(update.len() + size + count * OVERHEAD_SIZE);
        let (front, records) = batch.split_at_mut(update.len());
        front.copy_from_slice(update);
        self.workers.for_each(records.chunks_mut(PIECE_RECORDS * RECORD_SIZE_MAX).enumerate(), |(index, piece)| {
            for (number, record) in (index * PIECE_RECORDS..).zip(piece.chunks_mut(RECORD_SIZE_MAX)) {
                let content_size = record.len() - OVERHEAD_SIZE;
                gather(slices, number * CONTENT_SIZE_MAX, &mut record[HEADER_SIZE..][..content_size]);
                key.seal(first + number as u64, APPLICATION_DATA, record);
            }
        });
        (size, batch)
    }

    /// Most records for one send.
    pub fn batch_records_max(&self) -> usize {
        if self.workers.count() > 0 { SHARED_BATCH_RECORDS_MAX } else { BATCH_RECORDS_MAX }
    }

    /// Takes the numbers of `count` records. Returns the key update that must precede them, if any, and the first.
    pub fn reserve(&mut self, count: usize) -> (Option<[u8; UPDATE_SIZE]>, u64) {
        let is_due = || self.is_update_due.swap(false, Ordering::Relaxed);
        // The last record that a key may protect is its own update.
        let update = (count > 0 && (is_due() || self.sequence + count as u64 >= self.records_max)).then(|| {
            let mut record = [0; UPDATE_SIZE];
            record[HEADER_SIZE..][..UPDATE_MESSAGE.len()].copy_from_slice(&UPDATE_MESSAGE);
            self.key.seal(self.sequence, HANDSHAKE, &mut record);
            self.key = self.key.updated();
            self.sequence = 0;
            record
        });
        let first = self.sequence;
        self.sequence += count as u64;
        (update, first)
    }
}

/// Fills `content` with the bytes of `slices` from `offset` on.
fn gather(slices: &[IoSlice<'_>], mut offset: usize, mut content: &mut [u8]) {
    for slice in slices {
        let source = slice.get(offset..).unwrap_or_default();
        offset = offset.saturating_sub(slice.len());
        let (now, later) = content.split_at_mut(source.len().min(content.len()));
        now.copy_from_slice(&source[..now.len()]);
        content = later;
        if content.is_empty() {
            return;
        }
    }
    unreachable!("a batch is no longer than its slices");
}
