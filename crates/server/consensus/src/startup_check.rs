//! The startup check: a node compares its log with its peers' before it votes or acknowledges anything (C8).
//!
//! A disk that loses the newest groups of the log, or acknowledges a flush that it did not perform, leaves a log that
//! is valid but out of date. Its node could then vote twice in a term, or elect a candidate that lacks entries that the
//! node once acknowledged. The disk alone cannot reveal this. So at every start a node asks all voters for their term
//! and their last log entry:
//!
//! - Until enough of them have answered, it ignores Raft messages, casts no vote and acknowledges nothing.
//! - It then enters the highest term that any of them knows, and does not vote in that term.
//! - Until its log reaches the most advanced of their logs, it votes only for a candidate whose log does, and does not
//!   campaign.
//!
//! For the safety argument and the timeouts, see docs/design/consensus.md, "A log that went back".

use crate::members::MEMBERS_MAX;
use crate::node::Node;
use crate::output::{Output, WentBack};
use crate::wire;
use cairn_stdx::planted;
use cairn_types::MdsId;
use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_ID, StateRole};
use std::collections::{BTreeMap, BTreeSet};

/// The last entry of a log, in the order in which Raft compares logs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(crate) struct Position {
    pub term: u64,
    pub index: u64,
}

/// A query of the startup check, or its answer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct PeerLogState {
    pub is_answer: bool,
    /// Random for each opening of the requester's log, so that answers from before a restart are ignored.
    pub opening: u64,
    /// The requester's tick when it sent the query.
    pub asked: u64,
    pub term: u64,
    /// The last entry of the sender's log.
    pub last: Position,
    /// In an answer: the highest term in which the requester promised anything, and the index that it acknowledged
    /// then.
    pub heard: Position,
    /// In an answer: the index of the newest configuration that the sender has applied.
    pub members_index: u64,
    pub voters: Vec<MdsId>,
}

/// How far a node trusts its own log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LogTrust {
    /// It does not know what it may have promised.
    Asking,
    /// It may have acknowledged everything up to here.
    Behind(Position),
    /// Its log contains whatever it helped to commit.
    Sound,
}

struct Answer {
    asked: u64,
    last: Position,
}

/// What was asked and answered since the log opened.
pub(crate) struct StartupCheck {
    trust: LogTrust,
    opening: u64,
    election_ticks: u64,
    /// The tick at which the check began.
    since: u64,
    found: Position,
    /// Ticks since a leader was heard, while this log is behind.
    leaderless: u64,
    answers: BTreeMap<MdsId, Answer>,
    /// The highest term that anybody answered.
    term: u64,
    /// The index and the voters of the newest configuration in any answer.
    named: (u64, BTreeSet<MdsId>),
    /// Peers that have contacted this node. They may be the only members that it can still find.
    contacts: BTreeSet<MdsId>,
    /// The instance of each peer, and the highest position that it has promised this node.
    heard: BTreeMap<MdsId, (u64, Position)>,
}

/// Ticks between two questions while the log is behind.
const ASK_AGAIN_TICKS: u64 = 10;
/// Peers whose promises are remembered; those with the lowest ids, which were replaced first, are forgotten.
const HEARD_MAX: usize = 2 * MEMBERS_MAX;

impl StartupCheck {
    pub fn new(opening: u64, election_ticks: u32) -> Self {
        Self {
            trust: LogTrust::Asking,
            opening,
            election_ticks: u64::from(election_ticks),
            since: 0,
            leaderless: 0,
            found: Position::default(),
            answers: BTreeMap::new(),
            term: 0,
            named: (0, BTreeSet::new()),
            contacts: BTreeSet::new(),
            heard: BTreeMap::new(),
        }
    }

    /// After this time every reachable peer has answered, any election is over, and earlier messages have arrived or
    /// are lost.
    fn settled_ticks(&self) -> u64 {
        2 * self.election_ticks
    }

    /// After this time a majority of answers is enough. Answers also expire after it.
    fn timeout_ticks(&self) -> u64 {
        6 * self.election_ticks
    }

    /// If the peer with the longest log answers but is not elected within this time, it has lost its state. That is a
    /// double fault, and the others continue without the entries that only it may have.
    fn leaderless_ticks_max(&self) -> u64 {
        3 * self.timeout_ticks()
    }

    pub fn is_sound(&self) -> bool {
        self.trust == LogTrust::Sound
    }

    pub fn is_asking(&self) -> bool {
        self.trust == LogTrust::Asking
    }

    /// True when a log that ends at `candidate` contains whatever this node may have acknowledged.
    fn reaches(&self, candidate: Position) -> bool {
        match self.trust {
            LogTrust::Asking => false,
            LogTrust::Behind(bar) => candidate >= bar,
            LogTrust::Sound => true,
        }
    }
}

/// Some planted bugs skip the check, which would otherwise hide them.
fn trusts_its_disk() -> bool {
    planted!("raft_start_without_testimony")
        || planted!("raft_forget_vote")
        || planted!("raft_ack_before_sync")
        || planted!("raft_vote_after_amnesia")
}

/// The size of a majority of `others` plus this node.
fn quorum_of(others: &BTreeSet<MdsId>) -> usize {
    others.len().div_ceil(2) + 1
}

impl Node {
    fn position(&self) -> Position {
        let log = &self.raw.raft.raft_log;
        Position { term: log.last_term(), index: log.last_index() }
    }

    /// The other voters of the newest known configuration; none if the node has never belonged to a group.
    fn other_voters(&self) -> Option<BTreeSet<MdsId>> {
        let store = self.raw.store();
        let (named_index, named) = &self.startup_check.named;
        let mut voters = if *named_index > store.members_index() {
            named.clone()
        } else {
            store.members().voters.keys().copied().collect()
        };
        let is_known = !voters.is_empty();
        voters.remove(&self.identity.id);
        is_known.then_some(voters)
    }

    /// Sends the first queries. A sole voter passes at once.
    pub fn begin_startup_check(&mut self, out: &mut Output) {
        self.startup_check.since = self.ticks;
        self.startup_check.found = Position { term: self.raw.raft.term, index: self.position().index };
        self.startup_check.answers.clear();
        self.startup_check.trust = LogTrust::Asking;
        if self.other_voters().is_some_and(|others| others.is_empty()) || trusts_its_disk() {
            self.startup_check.trust = LogTrust::Sound;
            return;
        }
        self.ask(out);
    }

    fn ask(&mut self, out: &mut Output) {
        let mut asked = self.other_voters().unwrap_or_default();
        asked.extend(&self.startup_check.contacts);
        for to in asked {
            self.ask_one(to, out);
        }
    }

    pub fn question(&self) -> PeerLogState {
        PeerLogState {
            is_answer: false,
            opening: self.startup_check.opening,
            asked: self.ticks,
            term: self.raw.raft.term,
            last: self.position(),
            heard: Position::default(),
            members_index: 0,
            voters: Vec::new(),
        }
    }

    fn ask_one(&self, to: MdsId, out: &mut Output) {
        out.send.push((to, wire::encode_log_state(&self.identity, to, &self.question())));
    }

    /// The configuration may have come from the log only now.
    pub fn turn_startup_check(&mut self) {
        if self.startup_check.is_asking() {
            self.evaluate_answers();
        }
    }

    /// Advances the timeouts of a check that has not passed yet.
    pub fn tick_startup_check(&mut self, out: &mut Output) {
        if self.startup_check.is_sound() {
            return;
        }
        self.evaluate_answers();
        let hears_a_leader = self.raw.raft.election_elapsed < self.raw.raft.election_timeout();
        let could_elect = self.other_voters().is_some_and(|others| {
            let answers = self.answers_of(&others).count();
            answers + 1 >= quorum_of(&others)
        });
        self.startup_check.leaderless =
            if hears_a_leader || !could_elect { 0 } else { self.startup_check.leaderless + 1 };
        if !self.startup_check.is_asking() && self.startup_check.leaderless > self.startup_check.leaderless_ticks_max()
        {
            self.startup_check.trust = LogTrust::Sound;
        }
        let every = if self.startup_check.is_asking() { 1 } else { ASK_AGAIN_TICKS };
        if !self.startup_check.is_sound() && self.ticks.is_multiple_of(every) {
            self.ask(out);
        }
    }

    /// Records what a peer promises in a message. Returns false if the message must be ignored.
    pub fn admit_message(&mut self, from: MdsId, instance: u64, message: &Message, out: &mut Output) -> bool {
        let kind = message.get_msg_type();
        // These kinds carry no term, or one in which nothing was promised yet.
        let promises = !matches!(
            kind,
            MessageType::MsgRequestPreVote | MessageType::MsgRequestPreVoteResponse | MessageType::MsgReadIndex
        );
        if promises {
            let acknowledges = kind == MessageType::MsgAppendResponse && !message.reject;
            let position = Position { term: message.term, index: if acknowledges { message.index } else { 0 } };
            let known = self.startup_check.heard.entry(from).or_insert((instance, position));
            *known = if known.0 == instance { (instance, known.1.max(position)) } else { (instance, position) };
            if self.startup_check.heard.len() > HEARD_MAX {
                self.startup_check.heard.pop_first();
            }
        }
        if self.startup_check.is_asking() {
            // A node that was away while all others were replaced finds them only because they speak to it.
            if self.startup_check.contacts.len() < MEMBERS_MAX && self.startup_check.contacts.insert(from) {
                self.ask_one(from, out);
            }
            return false;
        }
        let asks_for_a_vote = matches!(kind, MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
        !asks_for_a_vote || self.startup_check.reaches(Position { term: message.log_term, index: message.index })
    }

    /// Handles a peer's query or answer.
    pub fn on_log_state(&mut self, from: MdsId, instance: u64, log_state: PeerLogState, out: &mut Output) {
        if log_state.is_answer {
            self.answered(from, log_state, out)
        } else {
            self.answer(from, instance, &log_state, out)
        }
    }

    fn answer(&mut self, from: MdsId, instance: u64, question: &PeerLogState, out: &mut Output) {
        let heard = self.startup_check.heard.get(&from).filter(|(known, _)| *known == instance);
        let store = self.raw.store();
        let answer = PeerLogState {
            is_answer: true,
            term: self.raw.raft.term,
            last: self.position(),
            heard: heard.map_or(Position::default(), |(_, position)| *position),
            members_index: store.members_index(),
            voters: store.members().voters.keys().copied().collect(),
            ..question.clone()
        };
        out.send.push((from, wire::encode_log_state(&self.identity, from, &answer)));
        if self.raw.raft.state == StateRole::Leader {
            self.forget_progress(from, question.last);
        }
    }

    /// raft-rs never lowers a follower's acknowledged index, so it would not resend the lost entries.
    fn forget_progress(&mut self, follower: MdsId, last: Position) {
        let log = &self.raw.raft.raft_log;
        let is_ours = log.match_term(last.index, last.term);
        let own_last = log.last_index();
        let Some(progress) = self.raw.raft.mut_prs().get_mut(follower.0) else { return };
        if progress.matched == 0 || (is_ours && progress.matched <= last.index) {
            return;
        }
        progress.matched = 0;
        progress.snapshot_failure();
        progress.become_probe();
        progress.next_idx = last.index.min(own_last) + 1;
    }

    fn answered(&mut self, from: MdsId, answer: PeerLogState, out: &mut Output) {
        if answer.opening != self.startup_check.opening
            || answer.asked < self.startup_check.since
            || self.startup_check.is_sound()
        {
            return;
        }
        let found = self.startup_check.found;
        if self.startup_check.is_asking() && answer.heard > found && out.went_back.is_none() {
            let term = found.term;
            let last = found.index;
            let promised_term = answer.heard.term;
            let promised = answer.heard.index;
            out.went_back = Some(WentBack { term, last, promised_term, promised, known_by: from });
        }
        self.startup_check.term = self.startup_check.term.max(answer.term);
        if answer.members_index > self.startup_check.named.0 {
            self.startup_check.named = (answer.members_index, answer.voters.into_iter().collect());
        }
        let known = self.startup_check.answers.get(&from).map_or(0, |known| known.asked);
        if answer.asked >= known {
            self.startup_check.answers.insert(from, Answer { asked: answer.asked, last: answer.last });
        }
        self.evaluate_answers();
    }

    /// The recent answers of these peers.
    fn answers_of<'a>(&'a self, others: &'a BTreeSet<MdsId>) -> impl Iterator<Item = &'a Answer> {
        let answers = &self.startup_check.answers;
        let oldest = self.ticks.saturating_sub(self.startup_check.timeout_ticks());
        others.iter().filter_map(move |id| answers.get(id)).filter(move |answer| answer.asked >= oldest)
    }

    /// Decides whether enough peers have answered, and how far this log is behind theirs.
    fn evaluate_answers(&mut self) {
        let Some(others) = self.other_voters() else { return };
        let timeout = self.startup_check.timeout_ticks();
        let settled = self.startup_check.settled_ticks();
        let now = self.ticks;
        let since = self.startup_check.since;
        let answers: Vec<&Answer> = self.answers_of(&others).collect();
        let late = answers.iter().filter(|answer| answer.asked >= since + settled).count();
        let quorum = quorum_of(&others);
        // This many peers intersect every majority that included this node.
        let enough = others.len() + 1 - quorum + 1;
        let all = answers.len() == others.len();
        let in_time = late >= enough || (now >= since + timeout && late + 1 >= quorum);
        if !all && !in_time {
            return;
        }
        let bar = answers.iter().map(|answer| answer.last).max().unwrap_or_default();
        if self.startup_check.is_asking() {
            self.enter_term(self.startup_check.term);
        }
        self.startup_check.trust = if self.position() >= bar { LogTrust::Sound } else { LogTrust::Behind(bar) };
    }

    /// Enters the highest known term without a vote, since this node may have voted in it already.
    fn enter_term(&mut self, term: u64) {
        let raft = &mut self.raw.raft;
        if term > raft.term {
            // A change of term must not reset the election timer.
            let elapsed = raft.election_elapsed;
            raft.become_follower(term, INVALID_ID);
            raft.election_elapsed = elapsed;
        }
        if raft.vote == INVALID_ID {
            raft.vote = raft.id;
        }
    }
}
