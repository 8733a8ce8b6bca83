//! Logs the *marks* of chunk servers, which say how much of their logs is durable. All marks of one period share a
//! command.

use crate::calls::{ReplyTo, send_answer};
use crate::context::Context;
use cairn_meta::{Command, Meta};
use cairn_types::CsId;
use cairn_wire::Effects;
use cairn_wire::mds::{MdsError, MdsReply};
use std::collections::BTreeMap;

/// Marks in one command; the rest waits for the next.
const BATCH_MAX: usize = 1024;
const _: () = assert!(BATCH_MAX * size_of::<Mark>() < cairn_wire::frame::FRAME_PAYLOAD_MAX);

/// Server, boot number and log sequence number.
type Mark = (CsId, u64, u64);

#[derive(Default)]
pub(crate) struct Marks {
    /// A server has one unanswered mark at most, so a later one replaces it.
    waiting: BTreeMap<CsId, (ReplyTo, Mark)>,
    /// By the token of their command.
    proposed: BTreeMap<u64, Vec<(ReplyTo, Mark)>>,
}

impl Marks {
    pub fn queue_mark(&mut self, meta: &Meta, reply_to: ReplyTo, mark: Mark, effects: &mut Effects) {
        match meta.cs_state(mark.0) {
            Some(_) => drop(self.waiting.insert(mark.0, (reply_to, mark))),
            None => send_answer(reply_to, &Err(MdsError::NotFound(mark.0.to_string())), effects),
        }
    }

    pub fn propose_marks(&mut self, context: &mut Context<'_>, effects: &mut Effects) {
        let waiting = std::iter::from_fn(|| self.waiting.pop_first());
        let batch: Vec<(ReplyTo, Mark)> = waiting.take(BATCH_MAX).map(|(_, waiting)| waiting).collect();
        if batch.is_empty() {
            return;
        }
        assert!(batch.len() <= BATCH_MAX, "{} marks are in one command", batch.len());
        let command = Command::CsMarks { marks: batch.iter().map(|(_, mark)| *mark).collect() };
        let token = context.calls.next_token();
        self.proposed.insert(token, batch);
        if context.consensus.propose(token, command.encode()).is_err() {
            self.answer_marks(context.meta, token, false, effects);
        }
    }

    /// The command with this token was applied, or dropped. The mark of a process that was replaced does not count.
    pub fn answer_marks(&mut self, meta: &Meta, token: u64, is_applied: bool, effects: &mut Effects) {
        for (reply_to, (cs, boot, _)) in self.proposed.remove(&token).unwrap_or_default() {
            let is_recorded = is_applied && meta.is_of_last_start(cs, boot);
            send_answer(reply_to, &if is_recorded { Ok(MdsReply::Done) } else { Err(MdsError::Unknown) }, effects);
        }
    }

    pub fn check(&self) {
        if let Some((_, batch)) = self.proposed.last_key_value() {
            assert!((1..=BATCH_MAX).contains(&batch.len()), "a proposed batch has {} marks", batch.len());
        }
    }
}
