//! Tells the metadata servers before a chunk is written without a server that has missed no write so far (rule 14).
//!
//! Until then that server's replica can return as it is, should all current ones be lost.

use super::next::Next;
use super::state::chunk::Unwritten;
use super::write::Writer;
use crate::io::Ctx;
use cairn_types::Duration;
use cairn_wire::mds::{MdsError, MdsReply};

const RETRY_AFTER: Duration = Duration::from_secs(1);

impl Writer<'_> {
    pub(super) fn on_announced(&mut self, ctx: &mut Ctx<'_>, index: u64, result: Result<MdsReply, MdsError>) -> Next {
        let chunk = self.chunks.chunk(index);
        chunk.announcing = false;
        let mut entries = match result {
            Ok(MdsReply::Chunks(entries)) => entries,
            other => {
                ctx.log(format!("a write to chunk {index} of {} could not be announced: {other:?}", self.lease.id()));
                self.chunks.delay_chunk(ctx, self.lease, index, RETRY_AFTER);
                return Next::Wait;
            }
        };
        let known = chunk.entry.as_ref().map(|entry| (entry.chunk, entry.version));
        match entries.pop() {
            Some(entry) if known == Some((entry.chunk, entry.version)) => chunk.unwritten = Unwritten::None,
            // The chunk was dropped meanwhile, or its entry here is newer than the answer.
            Some(entry) if known.is_none_or(|known| known > (entry.chunk, entry.version)) => {}
            Some(entry) => self.chunks.adopt_entry(ctx, self.parts, self.servers, self.tracker, entry, false),
            None => chunk.fetch = true,
        }
        Next::Drive(index)
    }
}
