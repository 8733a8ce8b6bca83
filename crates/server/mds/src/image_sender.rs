//! Streams the state image to another metadata server.
//!
//! The transfer follows each checkpoint, however long it takes. The unsent part is read from the new image, and records
//! that changed in the sent part are sent again. So the receiver needs only the log since the last checkpoint,
//! regardless of the size of the state.

use crate::base::{BaseError, ImageMark, ImageReader, Records};
use crate::checkpoint::Flushing;
use cairn_stdx::limit;
use cairn_wire::LinkId;
use cairn_wire::mds::ImagePiece;
use std::collections::BTreeMap;

/// Bytes of records in one piece.
fn piece_bytes() -> usize {
    limit!(256 << 10, 2 << 10)
}

/// Pieces in flight. Those that arrive while others are being written are written together.
pub(crate) const WINDOW: u64 = 8;
/// Most changes that are buffered for a receiver. One that falls further behind could not follow the log either. It
/// gets the image at its present index, and then another.
const CHANGES_MAX_BYTES: usize = 32 << 20;

/// An outgoing transfer of an image.
pub(crate) struct Sending {
    pub link: LinkId,
    pub mark: ImageMark,
    reader: Box<dyn ImageReader>,
    /// The last key that was read.
    upto: Option<Vec<u8>>,
    /// What changed up to that key since it was read.
    changes: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    changes_bytes: usize,
    sent: u64,
    acknowledged: u64,
    finished: bool,
}

impl Sending {
    pub fn new(link: LinkId, reader: Box<dyn ImageReader>) -> Self {
        Self {
            link,
            mark: reader.mark(),
            reader,
            upto: None,
            changes: BTreeMap::new(),
            changes_bytes: 0,
            sent: 0,
            acknowledged: 0,
            finished: false,
        }
    }

    /// Switches to the image of a new checkpoint, unless everything is sent.
    pub fn follow_checkpoint(&mut self, flushed: &Flushing, reader: impl FnOnce() -> Box<dyn ImageReader>) {
        // One that missed a checkpoint does not know what changed.
        let follows = self.mark.index == flushed.from && !self.finished;
        if !follows || self.changes_bytes > CHANGES_MAX_BYTES {
            return;
        }
        self.reader = reader();
        self.mark = self.reader.mark();
        let Some(upto) = &self.upto else { return };
        self.reader.go_on_after(upto);
        for (key, value) in flushed.changes.range::<Vec<u8>, _>(..=upto) {
            self.changes_bytes += size(key, value.as_ref());
            if let Some(before) = self.changes.insert(key.clone(), value.clone()) {
                self.changes_bytes -= size(key, before.as_ref());
            }
        }
    }

    /// The next piece; none while the window is full, and after the last.
    pub fn next_piece(&mut self) -> Result<Option<ImagePiece>, BaseError> {
        if self.finished || self.sent >= self.acknowledged + WINDOW {
            return Ok(None);
        }
        let pairs = self.next_records()?;
        let piece = self.sent;
        let last = pairs.is_empty();
        self.sent = piece + 1;
        self.finished = last;
        assert!(self.sent <= self.acknowledged + WINDOW, "piece {piece} is beyond the window");
        let ImageMark { index, term, members } = self.mark.clone();
        let conf_state = if piece == 0 || last { members } else { Vec::new() };
        Ok(Some(ImagePiece { index, term, piece, conf_state, pairs, last }))
    }

    /// The next records that the receiver lacks; empty at the end.
    fn next_records(&mut self) -> Result<Records, BaseError> {
        let mut records = Records::new();
        let mut bytes = 0;
        while bytes < piece_bytes()
            && let Some((key, value)) = self.changes.pop_first()
        {
            bytes += size(&key, value.as_ref());
            records.push((key, value));
        }
        self.changes_bytes -= bytes;
        if !records.is_empty() {
            return Ok(records);
        }
        let pairs = self.reader.next_pairs(piece_bytes())?;
        if let Some((key, _)) = pairs.last() {
            self.upto = Some(key.clone());
        }
        Ok(pairs.into_iter().map(|(key, value)| (key, Some(value))).collect())
    }

    /// The receiver has a piece; true when it has all of them.
    pub fn acknowledge(&mut self, piece: u64) -> bool {
        self.acknowledged = self.acknowledged.max(piece.saturating_add(1).min(self.sent));
        self.finished && self.acknowledged == self.sent
    }
}

fn size(key: &[u8], value: Option<&Vec<u8>>) -> usize {
    key.len() + value.map_or(0, Vec::len)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::{Base, Changes, MemBase};
    use cairn_meta::BaseKv;
    use cairn_stdx::Rng;
    use std::sync::Arc;

    /// Moves an image on: these keys get other values, or go.
    fn checkpoint(base: &mut MemBase, keys: &[u64], rng: &mut Rng) -> Flushing {
        let mut changes = BTreeMap::new();
        for key in keys {
            let value = rng.chance(4, 5).then(|| vec![rng.below(256) as u8; 10_000]);
            changes.insert(key.to_be_bytes().to_vec(), value);
        }
        let from: u64 = base.mark().index;
        let changes: Changes = Arc::new(changes);
        let mark = ImageMark { index: from + 10, ..ImageMark::default() };
        base.begin_flush(mark, Arc::clone(&changes));
        base.poll().expect("memory has room").unwrap();
        Flushing { from, to: from + 10, changes }
    }

    /// Takes the next piece; true when it is the last.
    fn take(sending: &mut Sending, received: &mut BTreeMap<Vec<u8>, Vec<u8>>) -> bool {
        let piece = sending.next_piece().unwrap().expect("the window is open");
        for (key, value) in piece.pairs {
            match value {
                Some(value) => received.insert(key, value),
                None => received.remove(&key),
            };
        }
        assert_eq!(sending.acknowledge(piece.piece), piece.last);
        piece.last
    }

    fn all(base: &MemBase) -> BTreeMap<Vec<u8>, Vec<u8>> {
        base.scan(&[], &[u8::MAX], usize::MAX).into_iter().collect()
    }

    #[test]
    fn an_image_that_changes_while_it_is_sent_arrives_as_it_is_at_the_end() {
        for seed in 0..10 {
            let mut rng = Rng::new(seed);
            let mut base = MemBase::default();
            let mut received = BTreeMap::new();
            checkpoint(&mut base, &(0..500).collect::<Vec<u64>>(), &mut rng);
            let mut sending = Sending::new(LinkId(1), base.reader());
            while !take(&mut sending, &mut received) {
                if rng.chance(1, 2) {
                    let keys: Vec<u64> = (0..20).map(|_| rng.below(500)).collect();
                    let flushed = checkpoint(&mut base, &keys, &mut rng);
                    sending.follow_checkpoint(&flushed, || base.reader());
                }
            }
            assert_eq!(sending.mark, base.mark());
            assert!(received == all(&base), "seed {seed}: another state arrived");
        }
    }

    #[test]
    fn who_takes_changes_more_slowly_than_they_are_made_gets_the_image_as_it_stood() {
        let mut rng = Rng::new(1);
        let mut base = MemBase::default();
        let mut received = BTreeMap::new();
        checkpoint(&mut base, &(0..500).collect::<Vec<u64>>(), &mut rng);
        let mut sending = Sending::new(LinkId(1), base.reader());
        take(&mut sending, &mut received);
        let flushed = checkpoint(&mut base, &[0, 1, 2, 499], &mut rng);
        sending.follow_checkpoint(&flushed, || base.reader());
        let mark = base.mark();
        let stood = all(&base);
        // As if it had been far more.
        sending.changes_bytes += CHANGES_MAX_BYTES;
        for _ in 0..3 {
            let flushed = checkpoint(&mut base, &[1, 2, 3, 498], &mut rng);
            sending.follow_checkpoint(&flushed, || base.reader());
            take(&mut sending, &mut received);
            sending.changes_bytes = 0;
        }
        while !take(&mut sending, &mut received) {}
        assert_eq!(sending.mark, mark);
        assert!(received == stood, "another state arrived");
    }
}
