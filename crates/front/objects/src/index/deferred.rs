//! Which changes a checkpoint writes to their places.
//!
//! Object keys come in any order, so in a large index each new version falls on a page of its own. Writing that page at
//! every checkpoint would cost 4 KiB, and a read, for a record of some hundred bytes. So a checkpoint stores the
//! changed versions together as one *batch*, and they stay in the overlay. When the batches are large, a *sweep* moves
//! the versions to their places in the order of their keys, some with each checkpoint, and then deletes those batches.
//!
//! Every change of a version is in a batch, also a deletion. So reading the batches in order never brings back an old
//! value, however far a sweep had come.

use super::{Overlay, Table, decode, encode, failed};
use crate::{Error, keys};
use bytes::Bytes;
use redb::ReadableTable;
use std::collections::{BTreeMap, BTreeSet};

/// The size of the batches at which a sweep begins. The overlay takes about twice as much memory.
const BYTES_MAX: usize = 8 << 20;
/// Versions that a sweep moves with one checkpoint, at least. Requests wait meanwhile.
const SWEPT_MAX: usize = 4096;

pub struct Deferred {
    /// The sizes of the batches, by their numbers.
    batches: BTreeMap<u64, usize>,
    /// The key at which the sweep goes on, and the last batch that it will have emptied.
    sweep: Option<(Bytes, u64)>,
    pub(super) bytes_max: usize,
    pub(super) swept_max: usize,
}

fn batch_key(number: u64) -> Bytes {
    [keys::DEFERRED, &number.to_be_bytes()].concat().into()
}

pub fn is_version(key: &[u8]) -> bool {
    key.first() == Some(&keys::VERSIONS)
}

impl Deferred {
    /// Reads the batches into the overlay.
    pub fn load(table: &Table, overlay: &mut Overlay) -> Result<Self, Error> {
        let mut batches = BTreeMap::new();
        for entry in table.range(&batch_key(0)[..]..=&batch_key(u64::MAX)[..]).map_err(failed)? {
            let (key, value) = entry.map_err(failed)?;
            overlay.extend(decode::<Vec<(Bytes, Option<Bytes>)>>(value.value())?);
            batches.insert(keys::number_of(&key.value()[keys::DEFERRED.len() - 1..])?, value.value().len());
        }
        Ok(Self { batches, sweep: None, bytes_max: BYTES_MAX, swept_max: SWEPT_MAX })
    }

    /// What a checkpoint writes when the keys `changed` have changed since the last one.
    pub fn plan(&mut self, overlay: &Overlay, changed: &BTreeSet<Bytes>) -> Overlay {
        let changes = || changed.iter().map(|key| (key.clone(), overlay[key].clone()));
        let mut writes: Overlay = changes().filter(|(key, value)| !is_version(key) || value.is_none()).collect();
        let batch: Vec<_> = changes().filter(|(key, _)| is_version(key)).collect();
        if !batch.is_empty() {
            let number = self.batches.last_key_value().map_or(0, |(last, _)| last + 1);
            let bytes = encode(&batch);
            self.batches.insert(number, bytes.len());
            writes.insert(batch_key(number), Some(bytes.into()));
            if self.sweep.is_none() && self.batches.values().sum::<usize>() >= self.bytes_max {
                self.sweep = Some((Bytes::from_static(&[keys::VERSIONS]), number));
            }
        }
        let Some((from, last)) = self.sweep.take() else { return writes };
        let mut ahead = overlay.range(from..).take_while(|(key, _)| is_version(key));
        // More than were added, so that it ends.
        let count = self.swept_max.max(2 * batch.len());
        writes.extend(ahead.by_ref().take(count).map(|(key, value)| (key.clone(), value.clone())));
        self.sweep = ahead.next().map(|(key, _)| (key.clone(), last));
        if self.sweep.is_none() || cairn_stdx::planted!("s3_batches_go_before_their_sweep") {
            let later = self.batches.split_off(&(last + 1));
            writes.extend(std::mem::replace(&mut self.batches, later).into_keys().map(|it| (batch_key(it), None)));
        }
        writes
    }
}
