//! State images for servers that lag behind the log: the leader streams its durable image, the other installs it.
//!
//! The leader sends pieces in frames of kind `Image`. The receiver acknowledges them with empty frames, which limits
//! the pieces in flight to a window. It first records its intent in the log (`prepare_snapshot`), then writes the image
//! beside the old one, and swaps them atomically. The image follows the leader's checkpoints during the transfer
//! (`image_sender.rs`), so the last piece has its final position, which is recorded too.

use crate::base::{Base, ImageMark, ImageReader, Records, store, store_mut};
use crate::checkpoint::{Flushing, decode_members};
use crate::context::Context;
use crate::core::MdsCore;
use crate::image_sender::{Sending, WINDOW};
use cairn_consensus::{Consensus, Output, SnapshotError, SnapshotMeta, SnapshotWanted};
use cairn_meta::Meta;
use cairn_types::{MdsId, NodeId};
use cairn_wire::mds::ImagePiece;
use cairn_wire::{Effects, FrameKind, LinkId};
use std::collections::{BTreeMap, VecDeque};

struct Receiving {
    link: LinkId,
    /// The last announced log position of the image.
    meta: SnapshotMeta,
    /// The log has durably recorded that position.
    prepared: bool,
    /// The base has started the installation.
    begun: bool,
    /// Pieces that arrived before the intent was durable, or while one was being written.
    waiting: VecDeque<ImagePiece>,
    writing: Option<(u64, bool)>,
    next: u64,
    /// The transfer was aborted.
    is_aborted: bool,
}

/// The image transfers to and from this server.
#[derive(Default)]
pub(crate) struct Images {
    sending: BTreeMap<MdsId, Sending>,
    /// The index of the last image that each server has received. It needs the log from there on.
    arrived: BTreeMap<MdsId, u64>,
    receiving: Option<Receiving>,
    broken: Vec<MdsId>,
    /// The lowest index that an image needs for the servers that wait for one.
    wanted: u64,
    /// The link over which an image was offered while the base was busy.
    declined: Option<LinkId>,
}

impl Images {
    /// True while an image is on its way to a server.
    pub fn is_sending(&self, to: MdsId) -> bool {
        self.sending.contains_key(&to)
    }

    /// True while any image is on its way.
    pub fn sends(&self) -> bool {
        !self.sending.is_empty()
    }

    /// The index of the image that a server is receiving, or received last.
    pub fn sent_to(&self, to: MdsId) -> Option<u64> {
        let sending = self.sending.get(&to).map(|sending| sending.mark.index);
        sending.or_else(|| self.arrived.get(&to).copied())
    }

    /// Switches the running transfers to the image of a new checkpoint.
    pub fn follow_checkpoint(&mut self, flushed: &Flushing, reader: impl Fn() -> Box<dyn ImageReader>) {
        self.sending.values_mut().for_each(|sending| sending.follow_checkpoint(flushed, &reader));
    }

    /// True while a piece is being written. Its completion raises no event, and must be polled.
    pub fn writing(&self) -> bool {
        self.receiving.as_ref().is_some_and(|receiving| receiving.writing.is_some())
    }

    pub fn installing(&self) -> bool {
        self.receiving.is_some()
    }

    /// True while an image at `index` is too old for a server that waits for one.
    pub fn wants_checkpoint(&self, index: u64) -> bool {
        index < self.wanted
    }

    pub fn link_down(&mut self, link: LinkId) {
        self.broken.extend(self.sending.iter().filter(|(_, sending)| sending.link == link).map(|(id, _)| *id));
        self.declined.take_if(|declined| *declined == link);
        self.abort_receiving(link);
    }

    /// Aborts the incoming transfer on this link.
    fn abort_receiving(&mut self, link: LinkId) {
        if let Some(receiving) = self.receiving.as_mut().filter(|receiving| receiving.link == link) {
            receiving.waiting.clear();
            receiving.is_aborted = true;
        }
    }

    /// A follower lacks entries that are gone from the log.
    pub fn image_wanted(&mut self, context: &mut Context<'_>, wanted: &SnapshotWanted, effects: &mut Effects) {
        let link = context.group.link(wanted.to);
        let is_sufficient = |sending: &Sending| Some(sending.link) == link && sending.mark.index >= wanted.index_min;
        if self.sending.get(&wanted.to).is_some_and(is_sufficient) {
            // The request is repeated when the follower's log fills up, or after a re-election. The running transfer
            // answers it.
            return;
        }
        let reader = store(context.meta).base().reader();
        let mark = reader.mark();
        // A new server needs an image that contains its admission, so ask for a checkpoint now.
        self.wanted = self.wanted.max(wanted.index_min);
        let Some(link) = link.filter(|_| mark.index >= wanted.index_min) else {
            return context.consensus.snapshot_sent(wanted.to, None);
        };
        effects.log.push(format!("sending the metadata image at index {} to {}", mark.index, wanted.to));
        self.sending.insert(wanted.to, Sending::new(link, reader));
        self.send_pieces(wanted.to, effects);
    }

    fn send_pieces(&mut self, to: MdsId, effects: &mut Effects) {
        let Some(sending) = self.sending.get_mut(&to) else { return };
        loop {
            match sending.next_piece() {
                Ok(Some(piece)) => {
                    effects.send(sending.link, FrameKind::Image, piece.piece, cairn_wire::encode(&piece));
                }
                Ok(None) => return,
                Err(error) if error.damaged => crate::base::abandon_image(error),
                Err(error) => {
                    effects.log.push(format!("sending the metadata image to {to} failed: {error}"));
                    self.broken.push(to);
                    return;
                }
            }
        }
    }

    fn piece_acknowledged(&mut self, consensus: &mut Consensus, link: LinkId, piece: u64, effects: &mut Effects) {
        let Some((&to, sending)) = self.sending.iter_mut().find(|(_, sending)| sending.link == link) else { return };
        if sending.acknowledge(piece) {
            let index = sending.mark.index;
            self.sending.remove(&to);
            self.arrived.insert(to, index);
            consensus.snapshot_sent(to, Some(index));
        } else {
            self.send_pieces(to, effects);
        }
    }

    /// Records the final position from the last piece in the log, before the image replaces the state.
    fn record_final_position(
        &mut self,
        consensus: &mut Consensus,
        link: LinkId,
        piece: &ImagePiece,
        effects: &mut Effects,
    ) {
        let moved = |receiving: &&mut Receiving| {
            receiving.link == link && !receiving.is_aborted && receiving.meta.index != piece.index
        };
        let Some(receiving) = self.receiving.as_mut().filter(moved) else { return };
        let announced = match position_of(piece) {
            Some(meta) => consensus.prepare_snapshot(meta.clone()).map(|()| meta),
            None => Err(SnapshotError::Invalid),
        };
        match announced {
            Ok(meta) => {
                receiving.meta = meta;
                receiving.prepared = false;
            }
            Err(error) => {
                effects.log.push(format!("the received metadata image is unusable: {error}"));
                receiving.is_aborted = true;
            }
        }
    }

    /// The intent is durable: the installation may begin, or end.
    pub fn image_prepared(&mut self, meta: &mut Meta, snapshot: &SnapshotMeta, effects: &mut Effects) {
        let Some(receiving) = self.receiving.as_mut().filter(|receiving| receiving.meta.index == snapshot.index) else {
            return;
        };
        receiving.prepared = true;
        if !std::mem::replace(&mut receiving.begun, true) {
            store_mut(meta).base_mut().begin_install();
            effects.log.push(format!("installing the metadata image at index {}", snapshot.index));
        }
        self.write_piece(meta);
    }

    fn write_piece(&mut self, meta: &mut Meta) {
        let Some(receiving) = self.receiving.as_mut() else { return };
        if !receiving.prepared || receiving.writing.is_some() {
            return;
        }
        let mut records = Records::new();
        while let Some(piece) = receiving.waiting.pop_front_if(|piece| piece.piece == receiving.next) {
            receiving.next += 1;
            receiving.writing = Some((piece.piece, piece.last));
            records.extend(piece.pairs);
        }
        if cairn_stdx::planted!("image_misses_a_record") {
            records.pop();
        }
        let Some((_, last)) = receiving.writing else { return receiving.waiting.clear() };
        let mark = last.then(|| ImageMark::of(&receiving.meta));
        store_mut(meta).base_mut().install(records, mark);
    }

    fn base_is_busy(&self, meta: &Meta) -> bool {
        self.writing() || store(meta).is_flushing()
    }

    /// Queues a received piece. False if its link must be closed.
    fn buffer_piece(&mut self, link: LinkId, piece: ImagePiece) -> bool {
        let wanted = |receiving: &&mut Receiving| receiving.link == link && !receiving.is_aborted;
        match self.receiving.as_mut().filter(wanted) {
            Some(receiving) if receiving.waiting.len() < 2 * WINDOW as usize => receiving.waiting.push_back(piece),
            // The offer was declined, and is repeated when the base is idle.
            None if self.declined == Some(link) => {}
            // Another transfer runs, this one is unusable, or a piece would be lost. Closing the link makes the sender
            // release its snapshot.
            _ => return false,
        }
        true
    }

    /// True if an offered image cannot be received now.
    fn decline_if_busy(&mut self, meta: &Meta, link: LinkId) -> bool {
        // A write to the base cannot be cancelled, and on a full disk it may take long. The link is closed afterwards,
        // which makes the sender offer again.
        if self.base_is_busy(meta) {
            self.declined = Some(link);
            return true;
        }
        self.declined = None;
        false
    }

    fn begin_receiving(&mut self, consensus: &mut Consensus, link: LinkId, meta: SnapshotMeta, effects: &mut Effects) {
        match consensus.prepare_snapshot(meta.clone()) {
            Ok(()) => {
                effects.log.push(format!("receiving the metadata image at index {}", meta.index));
                self.receiving = Some(Receiving {
                    link,
                    meta,
                    prepared: false,
                    begun: false,
                    waiting: VecDeque::new(),
                    writing: None,
                    next: 0,
                    is_aborted: false,
                });
            }
            Err(error) => effects.log.push(format!("an offered metadata image is unusable: {error}")),
        }
    }

    fn fail_broken_sends(&mut self, consensus: &mut Consensus) {
        for to in std::mem::take(&mut self.broken) {
            if self.sending.remove(&to).is_some() {
                consensus.snapshot_sent(to, None);
            }
        }
    }

    fn drop_aborted(&mut self, meta: &Meta, consensus: &mut Consensus, out: &mut Output, effects: &mut Effects) {
        if !self.base_is_busy(meta) && self.receiving.take_if(|receiving| receiving.is_aborted).is_some() {
            // The state is as it was, and whoever leads now may have the entries that it lacks in the log.
            effects
                .log
                .push("the transfer of the metadata image stalled: continuing with the previous image".to_owned());
            consensus.abandon_snapshot(out);
        }
    }

    /// Writes and acknowledges the buffered pieces. Returns the position of the image once all of it is written.
    fn poll_writes(&mut self, meta: &mut Meta, effects: &mut Effects) -> Option<SnapshotMeta> {
        loop {
            self.write_piece(meta);
            let receiving = self.receiving.as_mut()?;
            let (piece, last) = receiving.writing?;
            let link = receiving.link;
            match store_mut(meta).base_mut().poll() {
                None => return None,
                Some(Err(error)) if error.damaged => crate::base::abandon_image(error),
                Some(Err(error)) => {
                    effects.fatal =
                        Some(format!("{error}; this server cannot install the metadata image and is stopping"));
                    return None;
                }
                Some(Ok(())) => receiving.writing = None,
            }
            effects.send(link, FrameKind::Image, piece, Vec::new());
            if last {
                return self.receiving.take().map(|receiving| receiving.meta);
            }
        }
    }

    fn receiving_link(&self) -> Option<LinkId> {
        self.receiving.as_ref().map(|receiving| receiving.link)
    }

    /// Forgets the incoming transfer, and returns its link.
    fn cancel_receiving(&mut self) -> Option<LinkId> {
        self.receiving.take().map(|receiving| receiving.link)
    }

    fn take_declined(&mut self) -> Option<LinkId> {
        self.declined.take()
    }

    pub fn check(&self) {
        let Some(receiving) = &self.receiving else { return };
        assert!(receiving.waiting.len() <= 2 * WINDOW as usize, "too many pieces are buffered");
        if let Some((piece, _)) = receiving.writing {
            assert!(receiving.begun, "a piece is written before the installation has begun");
            assert_eq!(piece + 1, receiving.next, "pieces are written in order");
        }
    }
}

impl MdsCore {
    /// A piece for us, or the acknowledgement of one of ours.
    pub(crate) fn image_frame(&mut self, link: LinkId, id: u64, bytes: &[u8], effects: &mut Effects) {
        if !matches!(self.calls.peer(link), Some(NodeId::Mds(_))) {
            effects.log.push(format!("link {link:?} sent part of a metadata image but is not a metadata server"));
            return self.close(link, effects);
        }
        if bytes.is_empty() {
            return self.images.piece_acknowledged(&mut self.consensus, link, id, effects);
        }
        let piece: ImagePiece = match cairn_wire::decode("image piece", bytes) {
            Ok(piece) => piece,
            Err(error) => {
                effects.log.push(format!("link {link:?}: {error}"));
                return self.close(link, effects);
            }
        };
        if piece.piece == 0 {
            self.images.abort_receiving(link);
            self.image_offered(link, &piece, effects);
        } else if piece.last {
            self.images.record_final_position(&mut self.consensus, link, &piece, effects);
        }
        if !self.images.buffer_piece(link, piece) {
            return self.close(link, effects);
        }
        self.images.write_piece(&mut self.meta);
    }

    fn image_offered(&mut self, link: LinkId, piece: &ImagePiece, effects: &mut Effects) {
        let Some(meta) = position_of(piece) else {
            effects.log.push("an offered metadata image lists no members; ignored".to_owned());
            return;
        };
        if self.images.decline_if_busy(&self.meta, link) {
            return;
        }
        if let Some(before) = self.images.cancel_receiving() {
            self.consensus.abandon_snapshot(&mut self.out);
            if before != link {
                // Otherwise its sender would keep its snapshot open forever.
                self.close(before, effects);
            }
        }
        self.images.begin_receiving(&mut self.consensus, link, meta, effects);
    }

    /// Aborts an incoming transfer after an election. A leader's log has all that its state lacks, and it could answer
    /// no call while it receives.
    pub(crate) fn stop_receiving(&mut self, effects: &mut Effects) {
        if let Some(link) = self.images.receiving_link() {
            // This makes the sender release its snapshot.
            self.close(link, effects);
        }
    }

    /// Cleans up failed transfers, and acknowledges the pieces that are written.
    pub(crate) fn poll_images(&mut self, effects: &mut Effects) {
        self.images.fail_broken_sends(&mut self.consensus);
        if !self.images.base_is_busy(&self.meta)
            && !cairn_stdx::planted!("mds_declined_image_never_asked_again")
            && let Some(link) = self.images.take_declined()
        {
            effects.log.push("ready for a metadata image: requesting it again".to_owned());
            self.close(link, effects);
        }
        self.images.drop_aborted(&self.meta, &mut self.consensus, &mut self.out, effects);
        if let Some(snapshot) = self.images.poll_writes(&mut self.meta, effects) {
            self.installed(&snapshot, effects);
        }
    }

    fn installed(&mut self, snapshot: &SnapshotMeta, effects: &mut Effects) {
        match self.consensus.install_snapshot(snapshot, &mut self.out) {
            Ok(()) => {
                self.meta.reload::<Box<dyn Base>>();
                if let Some(level) = self.meta.too_new() {
                    effects.fatal = Some(self.level_gate().too_new("the received metadata image", level));
                    return self.stop_applying();
                }
                self.out.dropped.extend(self.applying.skip());
                self.applied = snapshot.index;
                self.feed.skip_to(self.applied);
                self.archive.skip_to(self.applied);
                self.state_lost = false;
                effects.log.push(format!("the metadata image at index {} is installed", snapshot.index));
                self.group.refresh(&self.meta);
            }
            Err(error) => effects.fatal = Some(format!("installing the metadata image failed: {error}")),
        }
    }
}

/// The log position in the first or last piece of an image.
fn position_of(piece: &ImagePiece) -> Option<SnapshotMeta> {
    let members = decode_members(&piece.conf_state)?;
    Some(SnapshotMeta { index: piece.index, term: piece.term, members })
}
