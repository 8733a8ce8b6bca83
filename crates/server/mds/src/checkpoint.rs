//! Checkpoints write the memtable into the durable image, so that the log can be compacted.

use crate::base::{Base, Changes, ImageMark, store, store_mut};
use crate::core::MdsCore;
use crate::image::Images;
use cairn_consensus::{Members, PeerStatus, SnapshotMeta, Status};
use cairn_meta::Meta;
use cairn_types::MdsId;
use cairn_wire::Effects;
use std::sync::Arc;

/// Entries kept in the log behind the image, so that a server that was away for a moment needs no whole image.
const LOG_TAIL_ENTRIES: u64 = 4096;

/// The log is kept for lagging servers until it is this full.
const CATCH_UP_SHARE: f64 = 0.75;
/// A checkpoint starts when the log is this full.
const FULL_SHARE: f64 = 0.5;
/// The same while an image is being sent. Its receiver needs the log since the last checkpoint, which is kept up to
/// [`CATCH_UP_SHARE`].
const SENDING_SHARE: f64 = 0.25;

/// The memtable size that starts a checkpoint on a nearly full disk. Small checkpoints fit into the pages that earlier
/// ones freed.
const LOW_SPACE_BYTES: usize = 256 << 10;

/// Work that starts a checkpoint, since a restart has to repeat it: a few seconds.
const REPLAY_EFFORT_MAX: u64 = 4_000_000;

/// The checkpoint in progress.
#[derive(Default)]
pub(crate) struct Checkpoint {
    flushing: Option<Flushing>,
}

/// A flush that advances the image from one log index to another.
pub(crate) struct Flushing {
    pub from: u64,
    pub to: u64,
    /// All that changed between the two.
    pub changes: Changes,
}

/// The members of a mark, for the image and for a lagging server: pairs of id and instance.
pub(crate) fn encode_members(members: &Members) -> Vec<u8> {
    let pairs = |of: &std::collections::BTreeMap<MdsId, u64>| -> Vec<(u64, u64)> {
        of.iter().map(|(id, instance)| (id.0, *instance)).collect()
    };
    cairn_wire::encode(&(pairs(&members.voters), pairs(&members.learners)))
}

/// Reads what [`encode_members`] wrote.
pub(crate) fn decode_members(bytes: &[u8]) -> Option<Members> {
    type Wire = (Vec<(u64, u64)>, Vec<(u64, u64)>);
    let (voters, learners): Wire = cairn_wire::decode("members", bytes).ok()?;
    let map = |pairs: Vec<(u64, u64)>| pairs.into_iter().map(|(id, instance)| (MdsId(id), instance)).collect();
    Some(Members { voters: map(voters), learners: map(learners) })
}

impl ImageMark {
    /// The mark of an image at a place in the log.
    pub(crate) fn of(meta: &SnapshotMeta) -> Self {
        Self { index: meta.index, term: meta.term, members: encode_members(&meta.members) }
    }
}

/// The lowest index after which a follower needs the log, because it receives an image, has just got one, or lags.
/// Followers that need compacted entries are ignored.
fn needed_after(images: &Images, status: &Status) -> Option<u64> {
    let needed = |peer: &PeerStatus| match images.sent_to(peer.id) {
        Some(image) if image > peer.matched => Some(image),
        _ if peer.active && !peer.in_snapshot => Some(peer.matched),
        _ => None,
    };
    status.peers.iter().filter_map(needed).filter(|index| *index >= status.base).min()
}

impl Checkpoint {
    fn is_running(&self) -> bool {
        self.flushing.is_some()
    }

    /// Freezes the memtable, and starts to write it into the image, which is at the index `from`.
    fn begin(&mut self, meta: &mut Meta, from: u64, to: &SnapshotMeta) {
        let (_, changes) = meta.freeze::<Box<dyn Base>>();
        store_mut(meta).base_mut().begin_flush(ImageMark::of(to), Arc::clone(&changes));
        self.flushing = Some(Flushing { from, to: to.index, changes });
    }

    /// Drops the frozen memtable, which the image now contains.
    fn finish(&mut self, meta: &mut Meta) -> Option<Flushing> {
        let flushed = self.flushing.take()?;
        store_mut(meta).flushed();
        Some(flushed)
    }

    pub fn check(&self, meta: &Meta) {
        assert_eq!(self.flushing.is_some(), store(meta).is_flushing(), "a memtable is frozen only for a checkpoint");
    }
}

impl MdsCore {
    /// Ends a checkpoint that has become durable; begins one when the memtable or the log has grown enough.
    pub(crate) fn poll_checkpoint(&mut self, effects: &mut Effects) {
        if self.checkpoint.is_running() {
            match store_mut(&mut self.meta).base_mut().poll() {
                None => return,
                Some(Ok(())) => self.checkpoint_ended(),
                Some(Err(error)) if error.damaged => crate::base::abandon_image(error),
                Some(Err(error)) => {
                    effects.fatal = Some(format!("{error}; this server cannot save its state and is stopping"));
                    return;
                }
            }
        }
        if self.images.installing() {
            return;
        }
        let status = self.consensus.status();
        let index = store(&self.meta).base().mark().index;
        let share = if needed_after(&self.images, &status).is_some_and(|needed| needed < index) {
            // Keep the log for a lagging server as long as possible.
            CATCH_UP_SHARE
        } else if self.images.sends() {
            SENDING_SHARE
        } else {
            FULL_SHARE
        };
        let log_full = status.live_bytes as f64 > self.config.log.leader_live_max() as f64 * share;
        if log_full {
            // Compact up to the present image first, to make space for what is logged during the checkpoint. After a
            // start or an installation, that may be the whole log, and no checkpoint is needed.
            self.consensus.compact(index);
        }
        let wanted = self.backups.wants_checkpoint(index) || self.images.wants_checkpoint(index);
        let short = store(&self.meta).base().room().short;
        let bytes_max = self.config.checkpoint_bytes.min(if short { LOW_SPACE_BYTES } else { usize::MAX });
        // Entries that leave the memtable unchanged, such as refused calls, fill the log too.
        let log_full = log_full && self.applied > index;
        // All servers apply the same entries, and should not all write their images at the same moment.
        let eighths = 8 - self.config.id.0 % 3;
        let is_due = store(&self.meta).active_bytes() as u64 > bytes_max as u64 / 8 * eighths
            || self.applying.effort_to_replay() > REPLAY_EFFORT_MAX / 8 * eighths;
        if !(wanted || log_full || is_due) {
            return;
        }
        let Some(meta) = self.consensus.snapshot_meta(self.applied) else { return };
        self.applying.checkpoint_begun();
        self.checkpoint.begin(&mut self.meta, index, &meta);
    }

    /// Switches the running transfers to the new image, and compacts the log.
    fn checkpoint_ended(&mut self) {
        let Some(flushed) = self.checkpoint.finish(&mut self.meta) else { return };
        self.images.follow_checkpoint(&flushed, || store(&self.meta).base().reader());
        let status = self.consensus.status();
        let live_max = self.config.log.leader_live_max();
        self.consensus.compact(kept_after(
            flushed.to,
            needed_after(&self.images, &status),
            status.live_bytes,
            live_max,
        ));
    }
}

/// The index up to which the log is compacted once the image is at `index`. The log holds `live` of `live_max` bytes.
///
/// A tail stays for servers that lag a little, and what others need to catch up (`needed`) stays as long as there is
/// free space: a server that has got an image needs all that was logged since, or another image.
fn kept_after(index: u64, needed: Option<u64>, live: u64, live_max: u64) -> u64 {
    let tail = index.saturating_sub(LOG_TAIL_ENTRIES);
    let share = live as f64 / live_max as f64;
    match needed.filter(|needed| *needed < index) {
        Some(needed) if share <= CATCH_UP_SHARE => needed.min(tail),
        None if share <= 0.25 => tail,
        _ => index,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_behind_an_image_under_way_stays_as_long_as_there_is_room() {
        let max = 16 << 20;
        assert_eq!(kept_after(100_000, None, 1 << 20, max), 100_000 - LOG_TAIL_ENTRIES);
        assert_eq!(kept_after(100_000, None, 6 << 20, max), 100_000);
        assert_eq!(kept_after(100_000, Some(50_000), 6 << 20, max), 50_000);
        assert_eq!(kept_after(100_000, Some(99_000), 6 << 20, max), 100_000 - LOG_TAIL_ENTRIES);
        assert_eq!(kept_after(100_000, Some(100_000), 6 << 20, max), 100_000, "nobody needs it");
        assert_eq!(kept_after(100_000, Some(50_000), 13 << 20, max), 100_000, "room comes first");
    }
}
