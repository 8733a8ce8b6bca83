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
//!   stand for election.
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

/// A question at a start, or its answer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct PeerLogState {
    pub is_answer: bool,
    /// Drawn when the asker opened its log: answers to an earlier life say nothing about this one.
    pub opening: u64,
    /// The asker's tick when it asked.
    pub asked: u64,
    pub term: u64,
    /// The last entry of the speaker's log.
    pub last: Position,
    /// In an answer: the highest term in which the asker promised something, and what it acknowledged in it.
    pub heard: Position,
    /// In an answer: the newest configuration that the speaker has applied.
    pub members_index: u64,
    pub voters: Vec<MdsId>,
}

/// How far a node may be trusted, by itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Standing {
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
    standing: Standing,
    opening: u64,
    election_ticks: u64,
    /// When the asking began, and what the log said then.
    since: u64,
    found: Position,
    /// Ticks since a leader was heard, while this log is behind.
    leaderless: u64,
    answers: BTreeMap<MdsId, Answer>,
    /// The highest term that anybody answered.
    term: u64,
    /// The newest configuration that anybody named.
    named: (u64, BTreeSet<MdsId>),
    /// Who spoke to this node: it may be the only one left that it can find.
    speakers: BTreeSet<MdsId>,
    /// What others promised this node, with the instance that did.
    heard: BTreeMap<MdsId, (u64, Position)>,
}

/// Ticks between two questions while the log is behind.
const ASK_AGAIN_TICKS: u64 = 10;
/// Peers whose promises are remembered; those with the lowest ids, which were replaced first, are forgotten.
const HEARD_MAX: usize = 2 * MEMBERS_MAX;

impl StartupCheck {
    pub fn new(opening: u64, election_ticks: u32) -> Self {
        Self {
            standing: Standing::Asking,
            opening,
            election_ticks: u64::from(election_ticks),
            since: 0,
            leaderless: 0,
            found: Position::default(),
            answers: BTreeMap::new(),
            term: 0,
            named: (0, BTreeSet::new()),
            speakers: BTreeSet::new(),
            heard: BTreeMap::new(),
        }
    }

    /// Whoever asks this long has been answered by all that can answer: an election is over, and what was under way to
    /// the others has arrived or is lost.
    fn settled_ticks(&self) -> u64 {
        2 * self.election_ticks
    }

    /// After this long a majority is enough. An answer is worth as much as it is old.
    fn patience_ticks(&self) -> u64 {
        6 * self.election_ticks
    }

    /// Whoever has the furthest log answers, and is not elected for this long: it cannot lead, as it lost its state.
    /// Then two things failed at once, and the rest goes on without what only that one may have.
    fn leaderless_ticks_max(&self) -> u64 {
        3 * self.patience_ticks()
    }

    pub fn is_sound(&self) -> bool {
        self.standing == Standing::Sound
    }

    pub fn is_asking(&self) -> bool {
        self.standing == Standing::Asking
    }

    /// True when a log that ends at `candidate` contains whatever this node may have acknowledged.
    fn reaches(&self, candidate: Position) -> bool {
        match self.standing {
            Standing::Asking => false,
            Standing::Behind(bar) => candidate >= bar,
            Standing::Sound => true,
        }
    }
}

/// Planted bugs that forget what was promised show only in a node that asks nobody.
fn trusts_its_disk() -> bool {
    planted!("raft_start_without_testimony")
        || planted!("raft_forget_vote")
        || planted!("raft_ack_before_sync")
        || planted!("raft_vote_after_amnesia")
}

/// A majority of these and one more.
fn quorum_of(others: &BTreeSet<MdsId>) -> usize {
    others.len().div_ceil(2) + 1
}

impl Node {
    fn position(&self) -> Position {
        let log = &self.raw.raft.raft_log;
        Position { term: log.last_term(), index: log.last_index() }
    }

    /// The voters besides this node, of the newest configuration anybody told. None when it never heard of a group.
    fn other_voters(&self) -> Option<BTreeSet<MdsId>> {
        let store = self.raw.store();
        let (named_index, named) = &self.inquiry.named;
        let mut voters = if *named_index > store.members_index() {
            named.clone()
        } else {
            store.members().voters.keys().copied().collect()
        };
        let is_known = !voters.is_empty();
        voters.remove(&self.identity.id);
        is_known.then_some(voters)
    }

    /// Begins to ask; a group of one has nobody to ask.
    pub fn begin_inquiry(&mut self, out: &mut Output) {
        self.inquiry.since = self.ticks;
        self.inquiry.found = Position { term: self.raw.raft.term, index: self.position().index };
        self.inquiry.answers.clear();
        self.inquiry.standing = Standing::Asking;
        if self.other_voters().is_some_and(|others| others.is_empty()) || trusts_its_disk() {
            self.inquiry.standing = Standing::Sound;
            return;
        }
        self.ask(out);
    }

    fn ask(&mut self, out: &mut Output) {
        let mut asked = self.other_voters().unwrap_or_default();
        asked.extend(&self.inquiry.speakers);
        for to in asked {
            self.ask_one(to, out);
        }
    }

    pub fn question(&self) -> PeerLogState {
        PeerLogState {
            is_answer: false,
            opening: self.inquiry.opening,
            asked: self.ticks,
            term: self.raw.raft.term,
            last: self.position(),
            heard: Position::default(),
            members_index: 0,
            voters: Vec::new(),
        }
    }

    fn ask_one(&self, to: MdsId, out: &mut Output) {
        out.send.push((to, wire::encode_testimony(&self.identity, to, &self.question())));
    }

    /// The configuration may have come from the log only now.
    pub fn turn_inquiry(&mut self) {
        if self.inquiry.is_asking() {
            self.judge();
        }
    }

    /// Time passes for a node that is not sound yet.
    pub fn tick_inquiry(&mut self, out: &mut Output) {
        if self.inquiry.is_sound() {
            return;
        }
        self.judge();
        let hears_a_leader = self.raw.raft.election_elapsed < self.raw.raft.election_timeout();
        let could_elect = self.other_voters().is_some_and(|others| {
            let answers = self.answers_of(&others).count();
            answers + 1 >= quorum_of(&others)
        });
        self.inquiry.leaderless = if hears_a_leader || !could_elect { 0 } else { self.inquiry.leaderless + 1 };
        if !self.inquiry.is_asking() && self.inquiry.leaderless > self.inquiry.leaderless_ticks_max() {
            self.inquiry.standing = Standing::Sound;
        }
        let every = if self.inquiry.is_asking() { 1 } else { ASK_AGAIN_TICKS };
        if !self.inquiry.is_sound() && self.ticks.is_multiple_of(every) {
            self.ask(out);
        }
    }

    /// Remembers what a peer promised, and says whether the message may be heard at all.
    pub fn may_hear(&mut self, from: MdsId, instance: u64, message: &Message, out: &mut Output) -> bool {
        let kind = message.get_msg_type();
        // These speak of terms that nobody has promised anything in yet, or of none.
        let promises = !matches!(
            kind,
            MessageType::MsgRequestPreVote | MessageType::MsgRequestPreVoteResponse | MessageType::MsgReadIndex
        );
        if promises {
            let acknowledges = kind == MessageType::MsgAppendResponse && !message.reject;
            let position = Position { term: message.term, index: if acknowledges { message.index } else { 0 } };
            let known = self.inquiry.heard.entry(from).or_insert((instance, position));
            *known = if known.0 == instance { (instance, known.1.max(position)) } else { (instance, position) };
            if self.inquiry.heard.len() > HEARD_MAX {
                self.inquiry.heard.pop_first();
            }
        }
        if self.inquiry.is_asking() {
            // A node that was away while all others were replaced finds them only because they speak to it.
            if self.inquiry.speakers.len() < MEMBERS_MAX && self.inquiry.speakers.insert(from) {
                self.ask_one(from, out);
            }
            return false;
        }
        let asks_for_a_vote = matches!(kind, MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
        !asks_for_a_vote || self.inquiry.reaches(Position { term: message.log_term, index: message.index })
    }

    /// A peer asks, or answers.
    pub fn hear_testimony(&mut self, from: MdsId, instance: u64, testimony: PeerLogState, out: &mut Output) {
        if testimony.is_answer {
            self.answered(from, testimony, out)
        } else {
            self.answer(from, instance, &testimony, out)
        }
    }

    fn answer(&mut self, from: MdsId, instance: u64, question: &PeerLogState, out: &mut Output) {
        let heard = self.inquiry.heard.get(&from).filter(|(known, _)| *known == instance);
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
        out.send.push((from, wire::encode_testimony(&self.identity, from, &answer)));
        if self.raw.raft.state == StateRole::Leader {
            self.forget_progress(from, question.last);
        }
    }

    /// The library trusts for ever what a follower acknowledged, and would never send again what it lost.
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
        if answer.opening != self.inquiry.opening || answer.asked < self.inquiry.since || self.inquiry.is_sound() {
            return;
        }
        let found = self.inquiry.found;
        if self.inquiry.is_asking() && answer.heard > found && out.went_back.is_none() {
            let term = found.term;
            let last = found.index;
            let promised_term = answer.heard.term;
            let promised = answer.heard.index;
            out.went_back = Some(WentBack { term, last, promised_term, promised, known_by: from });
        }
        self.inquiry.term = self.inquiry.term.max(answer.term);
        if answer.members_index > self.inquiry.named.0 {
            self.inquiry.named = (answer.members_index, answer.voters.into_iter().collect());
        }
        let known = self.inquiry.answers.get(&from).map_or(0, |known| known.asked);
        if answer.asked >= known {
            self.inquiry.answers.insert(from, Answer { asked: answer.asked, last: answer.last });
        }
        self.judge();
    }

    /// What these answered not too long ago.
    fn answers_of<'a>(&'a self, others: &'a BTreeSet<MdsId>) -> impl Iterator<Item = &'a Answer> {
        let answers = &self.inquiry.answers;
        let oldest = self.ticks.saturating_sub(self.inquiry.patience_ticks());
        others.iter().filter_map(move |id| answers.get(id)).filter(move |answer| answer.asked >= oldest)
    }

    /// Looks whether enough have answered, and how far this log is behind theirs.
    fn judge(&mut self) {
        let Some(others) = self.other_voters() else { return };
        let patience = self.inquiry.patience_ticks();
        let settled = self.inquiry.settled_ticks();
        let now = self.ticks;
        let since = self.inquiry.since;
        let answers: Vec<&Answer> = self.answers_of(&others).collect();
        let late = answers.iter().filter(|answer| answer.asked >= since + settled).count();
        let quorum = quorum_of(&others);
        // One of so many belongs to each majority this node was ever part of.
        let enough = others.len() + 1 - quorum + 1;
        let all = answers.len() == others.len();
        let in_time = late >= enough || (now >= since + patience && late + 1 >= quorum);
        if !all && !in_time {
            return;
        }
        let bar = answers.iter().map(|answer| answer.last).max().unwrap_or_default();
        if self.inquiry.is_asking() {
            self.enter_term(self.inquiry.term);
        }
        self.inquiry.standing = if self.position() >= bar { Standing::Sound } else { Standing::Behind(bar) };
    }

    /// Goes on in the highest term anybody knows, in which this node may have voted already.
    fn enter_term(&mut self, term: u64) {
        let raft = &mut self.raw.raft;
        if term > raft.term {
            // The others' leader is as silent as before.
            let elapsed = raft.election_elapsed;
            raft.become_follower(term, INVALID_ID);
            raft.election_elapsed = elapsed;
        }
        if raft.vote == INVALID_ID {
            raft.vote = raft.id;
        }
    }
}
