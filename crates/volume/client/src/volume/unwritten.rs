//! Tells the metadata servers before a chunk is written without a server that has missed no write so far (rule 14).
//!
//! Until then that server's replica can return as it is, should all current ones be lost.

use super::{State, Volume, VolumeCall};
use crate::io::Ctx;
use cairn_stdx::planted;
use cairn_types::Duration;
use cairn_wire::mds::{MdsError, MdsReply, MdsRequest};

const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Whether a chunk has replicas outside its set that have missed no write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Unwritten {
    #[default]
    None,
    Some,
    /// It has some, and a write waits.
    Wanted,
}

impl Volume {
    /// Holds back a new write until it has been announced. False when it need not be.
    pub(super) fn await_announcement(&mut self, ctx: &mut Ctx<'_>, index: u64, part: u64) -> bool {
        let chunk = self.chunk(index);
        if chunk.unwritten == Unwritten::None || planted!("write_is_not_announced") {
            return false;
        }
        chunk.unwritten = Unwritten::Wanted;
        chunk.ready = false;
        self.wait_for_chunk(ctx, index, part);
        true
    }

    /// Announces the writes to a chunk if that is needed before it is ready. True if so.
    pub(super) fn announce_writes(&mut self, ctx: &mut Ctx<'_>, index: u64) -> bool {
        let is_opening = self.state == State::Fencing;
        let chunk = self.chunk(index);
        // A take-over settles the writes that it finds in tails, also those that it does not repeat.
        let is_written = chunk.unsettled > 0 || (is_opening && chunk.active > 0);
        let is_needed = chunk.unwritten == Unwritten::Wanted || (chunk.unwritten == Unwritten::Some && is_written);
        if !is_needed || planted!("write_is_not_announced") {
            return false;
        }
        chunk.ready = false;
        chunk.announcing = true;
        let request = MdsRequest::ChunkWrite { volume: self.id, epoch: self.epoch, index };
        ctx.call(request, self.waiter(VolumeCall::Write { index }));
        true
    }

    pub(super) fn on_announced(&mut self, ctx: &mut Ctx<'_>, index: u64, result: Result<MdsReply, MdsError>) {
        let chunk = self.chunk(index);
        chunk.announcing = false;
        let mut entries = match result {
            Ok(MdsReply::Chunks(entries)) => entries,
            other => {
                ctx.log(format!("a write to chunk {index} of {} could not be announced: {other:?}", self.id));
                return self.delay_chunk(ctx, index, RETRY_AFTER);
            }
        };
        let known = chunk.entry.as_ref().map(|entry| (entry.chunk, entry.version));
        match entries.pop() {
            Some(entry) if known == Some((entry.chunk, entry.version)) => chunk.unwritten = Unwritten::None,
            // The chunk was dropped meanwhile, or its entry here is newer than the answer.
            Some(entry) if known.is_none_or(|known| known > (entry.chunk, entry.version)) => {}
            Some(entry) => self.adopt_entry(ctx, entry, false),
            None => chunk.fetch = true,
        }
        self.drive(ctx, index);
    }
}
