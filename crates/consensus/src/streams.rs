//! Saves messages while a leader handles a stream of proposals or reads.
//!
//! In a stream, the next append carries the commit index, so it is not announced by itself. A round of reads is sent
//! only to the majority that confirmed the last one. Whatever is left out goes with the next heartbeat, which every
//! follower gets. To Raft, both are lost messages.

use crate::store::LogStore;
use raft::RawNode;
use raft::eraftpb::{Message, MessageType};

/// So many batches of proposals, or rounds of reads, within one tick make a stream.
const STREAM_MIN: u32 = 8;

/// Events in this tick and in the last.
#[derive(Default)]
struct Rate {
    now: u32,
    before: u32,
}

impl Rate {
    /// Counts one; true when it is part of a stream.
    fn count(&mut self) -> bool {
        self.now = self.now.saturating_add(1);
        self.now.max(self.before) >= STREAM_MIN
    }

    fn tick(&mut self) {
        self.before = std::mem::take(&mut self.now);
    }
}

/// See the module.
#[derive(Default)]
pub(crate) struct Streams {
    proposals: Rate,
    rounds: Rate,
    /// The nodes that confirmed the last round.
    majority: Vec<u64>,
}

impl Streams {
    pub fn tick(&mut self) {
        self.proposals.tick();
        self.rounds.tick();
    }

    /// A batch is about to be proposed.
    pub fn propose(&mut self, raw: &mut RawNode<LogStore>) {
        raw.skip_bcast_commit(self.proposals.count());
    }

    /// Starts a round of reads.
    pub fn read(&mut self, raw: &mut RawNode<LogStore>, context: &[u8]) {
        raw.read_index(context.to_vec());
        if self.rounds.count() && !self.majority.is_empty() {
            let asks = |message: &Message| {
                message.get_msg_type() == MessageType::MsgHeartbeat && message.get_context() == context
            };
            raw.raft.msgs.retain(|message| !asks(message) || self.majority.contains(&message.to));
        }
    }

    /// A message is about to be stepped. The last answer to a round that is still open is the one that completes it.
    pub fn hear(&mut self, raw: &RawNode<LogStore>, message: &Message) {
        if message.get_msg_type() == MessageType::MsgHeartbeatResponse
            && let Some(round) = raw.raft.read_only.pending_read_index.get(message.get_context())
        {
            self.majority.clear();
            self.majority.extend(round.acks.iter().copied().chain([message.from]));
        }
    }
}
