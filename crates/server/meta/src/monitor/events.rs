//! The event log. Events are numbered without gaps. The log is bounded and drops the oldest events first.

use crate::command::MetaEffect;
use crate::state::{Meta, decode_record};
use crate::storage::keys;
use crate::storage::kv::Kv;
use cairn_wire::mds::services::Change;
use cairn_wire::mds::{ClusterEvent, LIST_MAX, MdsReply, Severity};

impl<K: Kv> Meta<K> {
    /// Adds an event. Events may come with a refusal, so they do not count as a change.
    pub(crate) fn event(&mut self, severity: Severity, code: &str, text: String) {
        let number = self.globals.last_event + 1;
        let event = ClusterEvent { number, wall_ns: self.globals.wall_ns, severity, code: code.to_owned(), text };
        self.globals.last_event = number;
        self.in_steps(|meta| {
            meta.put_record(&keys::one(keys::EVENT, number), &event);
            // Two at a time, so that a lowered limit is reached in the end.
            for _ in 0..2 {
                if number - meta.globals.first_event >= meta.config("mds.events.kept") {
                    meta.delete(&keys::one(keys::EVENT, meta.globals.first_event));
                    meta.globals.first_event += 1;
                }
            }
        });
        self.note(Change::Event(number));
        self.effect(MetaEffect::Event(event));
    }

    pub(crate) fn events(&self, after: u64, limit: u32) -> MdsReply {
        let limit = (limit as usize).clamp(1, LIST_MAX);
        let events = self.kv.scan(&keys::one(keys::EVENT, after.saturating_add(1)), &[keys::EVENT + 1], limit);
        MdsReply::Events(events.iter().map(|(_, value)| decode_record(value)).collect())
    }
}
