//! Two sides of a mirror and their witness, with any loss of links, messages, processes and the witness's memory.
//!
//! Data is one bit for each side: it has every acknowledged write. Time is one rule: a secondary takes over only when
//! its primary's lease has expired. It may ask at any time, as it does when a live primary cannot write. The invariant
//! (I14): at most one side serves, and it has every acknowledged write.
//!
//! The other disks of a machine appear here as a claim that the witness refuses, or a grant that is not taken.
//! [`group`] models what holds between the disks, and [`rewind`] a site whose records go back in time.

pub mod group;
pub mod rewind;

use crate::Model;

/// A rule left out on purpose.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mistake {
    None,
    /// A witness that has just started grants requests before both sides have confirmed their state.
    TrustStart,
    /// A report confirms a side although it was made before the witness started.
    TrustOldReport,
    /// The secondary does not outwait the lease.
    IgnoreLease,
    /// The primary goes on alone without asking.
    GoAloneUnasked,
    /// The primary asks for a revocation that it has not stored.
    AskBeforeStoring,
    /// The witness promotes the secondary of a revoked round.
    PromoteRevoked,
    /// The witness revokes a round whose secondary it has promoted.
    RevokePromoted,
}

/// The model and its bounds.
#[derive(Clone, Copy, Debug)]
pub struct Mirror {
    /// The rule that this run leaves out.
    pub mistake: Mistake,
    pub generations_max: u8,
    /// Rounds in each generation at most.
    pub rounds_max: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
enum Standing {
    #[default]
    Alone,
    Mirrored,
    Leaving,
}

/// How a token relates to the witness's present one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
enum Token {
    #[default]
    OtherStart,
    OtherRevision,
    Current,
}

/// The one message between a side and the witness. `round` is the revoked one of a primary.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
enum Message {
    #[default]
    None,
    Report {
        generation: u8,
        round: u8,
        is_claim: bool,
        token: Token,
        is_awaited: bool,
    },
    Verdict {
        round: u8,
        is_granted: bool,
        token: Token,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Side {
    generation: u8,
    /// Of a primary the last round that it has begun, of a secondary the one that it has. Zero is none.
    round: u8,
    stored: Standing,
    standing: Standing,
    has_all: bool,
    is_linked: bool,
    has_lease: bool,
    is_claiming: bool,
    is_promoting: bool,
    token: Token,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Witness {
    confirmed: [bool; 2],
    generation: u8,
    revoked: u8,
    is_promoted: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct State {
    sides: [Side; 2],
    messages: [Message; 2],
    witness: Witness,
}

type Out = Vec<(&'static str, State)>;

fn is_primary(index: usize, generation: u8) -> bool {
    usize::from(generation % 2) != index
}

impl State {
    fn serves(&self, index: usize) -> bool {
        let side = &self.sides[index];
        is_primary(index, side.generation) && (side.standing == Standing::Alone || (side.is_linked && side.has_lease))
    }

    fn step(&self, out: &mut Out, name: &'static str, is_enabled: bool, change: impl FnOnce(&mut Self)) {
        if is_enabled {
            let mut next = *self;
            change(&mut next);
            out.push((name, next));
        }
    }

    /// A side stops waiting for the witness. Its report may still arrive.
    fn give_up(&mut self, index: usize) {
        match &mut self.messages[index] {
            Message::Report { is_awaited, .. } => *is_awaited = false,
            other => *other = Message::None,
        }
    }

    fn unlink(&mut self, index: usize) {
        let side = &mut self.sides[index];
        side.is_linked = false;
        side.has_lease = false;
        if side.standing == Standing::Mirrored {
            side.standing = Standing::Leaving;
        }
    }

    fn adopt(&mut self, index: usize, generation: u8) {
        self.sides[index] = Side { generation, has_all: self.sides[index].has_all, ..Side::default() };
        self.give_up(index);
    }

    fn age_tokens(&mut self, newest: Token) {
        self.sides.iter_mut().for_each(|side| side.token = side.token.min(newest));
        for message in &mut self.messages {
            if let Message::Report { token, .. } | Message::Verdict { token, .. } = message {
                *token = newest.min(*token);
            }
        }
    }
}

impl Mirror {
    fn primary(&self, state: &State, own: usize, out: &mut Out) {
        let peer = 1 - own;
        let side = state.sides[own];
        let other = state.sides[1 - own];
        let is_peer = other.generation == side.generation && !other.is_promoting;
        let is_linked = side.is_linked && other.is_linked && is_peer;
        for is_answered in [false, true] {
            state.step(out, "link", is_peer && !side.is_linked, |next| {
                next.sides[peer] = Side { round: 0, is_claiming: false, is_linked: true, ..other };
                if is_answered {
                    next.sides[own].is_linked = true;
                    next.sides[own].standing = Standing::Alone;
                }
            });
        }
        let may_begin = is_linked && side.standing == Standing::Alone && side.round < self.rounds_max;
        state.step(out, "copy and begin a round", may_begin, |next| {
            next.sides[peer].has_all = side.has_all;
            next.sides[own] =
                Side { round: side.round + 1, stored: Standing::Mirrored, standing: Standing::Mirrored, ..side };
        });
        state.step(out, "announce", is_linked && side.standing == Standing::Mirrored, |next| {
            next.sides[peer].round = side.round
        });
        state.step(out, "heartbeat", is_linked, |next| next.sides[own].has_lease = true);
        state.step(out, "the lease expires", side.has_lease, |next| next.sides[own].has_lease = false);
        state.step(out, "store the log", side.stored != side.standing, |next| next.sides[own].stored = side.standing);
        state.step(out, "write alone", side.standing == Standing::Alone, |next| next.sides[peer].has_all = false);
        let is_leaving = side.standing == Standing::Leaving;
        state.step(out, "go alone", is_leaving && self.mistake == Mistake::GoAloneUnasked, |next| {
            next.sides[own].standing = Standing::Alone;
        });
        let is_settled = is_linked && side.standing == Standing::Mirrored && other.round == side.round;
        state.step(out, "switch over", is_settled && side.generation < self.generations_max, |next| {
            next.adopt(own, side.generation + 1);
        });
        let report = |round, token| Message::Report {
            generation: side.generation,
            round,
            is_claim: false,
            token,
            is_awaited: true,
        };
        let is_free = state.messages[own] == Message::None;
        let revoked = side.round - u8::from(side.stored == Standing::Mirrored);
        state.step(out, "the primary reports", is_free, |next| next.messages[own] = report(revoked, side.token));
        // The holder asks over a connection of its own, and so can overtake a report of its bridge.
        let may_ask = is_leaving && (side.stored == Standing::Leaving || self.mistake == Mistake::AskBeforeStoring);
        state.step(out, "the holder asks", may_ask, |next| {
            next.messages[own] = report(side.round, Token::OtherStart);
            self.judge(next, own);
            if matches!(next.messages[own], Message::Verdict { is_granted: true, .. }) {
                next.sides[own].standing = Standing::Alone;
            }
            next.messages[own] = state.messages[own];
        });
        if let Message::Verdict { round, is_granted, token } = state.messages[own] {
            state.step(out, "the primary is judged", true, |next| {
                next.messages[own] = Message::None;
                next.sides[own].token = token;
                if is_granted && is_leaving && round == side.round {
                    next.sides[own].standing = Standing::Alone;
                }
            });
        }
    }

    fn secondary(&self, state: &State, own: usize, out: &mut Out) {
        let side = state.sides[own];
        let is_silent = !state.sides[1 - own].has_lease || self.mistake == Mistake::IgnoreLease;
        let may_claim = side.round > 0 && side.generation < self.generations_max;
        for is_claim in [false, true] {
            let is_enabled = state.messages[own] == Message::None && !side.is_promoting && (may_claim || !is_claim);
            state.step(out, "the secondary reports", is_enabled, |next| {
                let Side { generation, round, token, .. } = side;
                next.messages[own] = Message::Report { generation, round, is_claim, token, is_awaited: true };
                next.sides[own].is_claiming = is_claim;
            });
        }
        if let Message::Verdict { is_granted, token, .. } = state.messages[own] {
            state.step(out, "the secondary is judged", true, |next| {
                next.messages[own] = Message::None;
                next.sides[own] =
                    Side { token, is_promoting: is_granted && side.is_claiming, is_claiming: false, ..side };
            });
        }
        state.step(out, "withdraw the claim", side.is_claiming, |next| next.sides[own].is_claiming = false);
        if let Message::Report { generation, round, is_claim: true, token, is_awaited } = state.messages[own] {
            state.step(out, "the witness refuses the group", true, |next| {
                next.messages[own] = Message::Report { generation, round, is_claim: false, token, is_awaited };
                self.judge(next, own);
            });
        }
        state.step(out, "take over", side.is_promoting && is_silent, |next| next.adopt(own, side.generation + 1));
    }

    fn judge(&self, next: &mut State, own: usize) {
        let Message::Report { generation, round, is_claim, token, is_awaited } = next.messages[own] else { return };
        let witness = &mut next.witness;
        let mistake = self.mistake;
        if generation > witness.generation {
            *witness = Witness { generation, confirmed: witness.confirmed, ..Witness::default() };
        }
        witness.confirmed[own] |= token != Token::OtherStart || mistake == Mistake::TrustOldReport;
        let is_confirmed = witness.confirmed == [true; 2] || mistake == Mistake::TrustStart;
        let mut is_granted = false;
        if generation == witness.generation && is_primary(own, generation) {
            is_granted = is_confirmed && (!witness.is_promoted || mistake == Mistake::RevokePromoted);
            witness.revoked = witness.revoked.max(round);
        } else if generation == witness.generation {
            let is_whole = round > witness.revoked || mistake == Mistake::PromoteRevoked;
            is_granted = is_claim && is_confirmed && (witness.is_promoted || is_whole);
            witness.is_promoted = is_granted || (witness.is_promoted && (is_claim || token != Token::Current));
            if is_granted {
                next.age_tokens(Token::OtherRevision);
            }
        }
        // Only a primary looks at the round of a verdict, and only at one that is granted.
        let round = if is_granted && !is_claim { round } else { 0 };
        next.messages[own] =
            if is_awaited { Message::Verdict { round, is_granted, token: Token::Current } } else { Message::None };
    }
}

impl Model for Mirror {
    type State = State;

    fn initial(&self) -> State {
        let side = |has_all| Side { generation: 1, has_all, ..Side::default() };
        State { sides: [side(true), side(false)], messages: [Message::None; 2], witness: Witness::default() }
    }

    fn successors(&self, state: &State, out: &mut Out) {
        for own in 0..2 {
            let side = state.sides[own];
            let message = state.messages[own];
            if is_primary(own, side.generation) {
                self.primary(state, own, out)
            } else {
                self.secondary(state, own, out)
            }
            // From the other side or from the witness, which has it from there.
            let later = state.sides[1 - own].generation;
            state.step(out, "adopt", later > side.generation, |next| next.adopt(own, later));
            state.step(out, "the link fails", side.is_linked, |next| next.unlink(own));
            state.step(out, "crash", true, |next| {
                next.sides[own] = Side {
                    standing: side.stored,
                    is_claiming: false,
                    is_promoting: false,
                    token: Token::OtherStart,
                    ..side
                };
                next.unlink(own);
                next.give_up(own);
            });
            state.step(out, "a message is lost", message != Message::None, |next| next.messages[own] = Message::None);
            state.step(out, "the witness judges", matches!(message, Message::Report { .. }), |next| {
                self.judge(next, own)
            });
        }
        state.step(out, "the witness forgets all", true, |next| {
            next.witness = Witness::default();
            next.age_tokens(Token::OtherStart);
        });
    }

    fn broken(&self, state: &State) -> Option<&'static str> {
        if state.serves(0) && state.serves(1) {
            return Some("I14: two primaries serve");
        }
        let is_behind = |index: usize| state.serves(index) && !state.sides[index].has_all;
        (is_behind(0) || is_behind(1)).then_some("I14: the primary lacks an acknowledged write")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Verdict, explore};

    #[test]
    fn there_are_never_two_primaries_and_no_acknowledged_write_is_lost() {
        assert_holds(2, 1);
    }

    #[test]
    #[ignore = "soak"]
    fn that_holds_through_a_failback_and_repeated_rounds() {
        assert_holds(3, 2);
    }

    fn assert_holds(generations_max: u8, rounds_max: u8) {
        let verdict = explore(&Mirror { mistake: Mistake::None, generations_max, rounds_max }, 20_000_000);
        println!("{verdict:?}");
        assert!(matches!(verdict, Verdict::Holds(count) if count > 10_000), "{verdict:?}");
    }

    #[test]
    fn each_mistake_is_noticed() {
        use Mistake::*;
        for mistake in
            [TrustStart, TrustOldReport, IgnoreLease, GoAloneUnasked, AskBeforeStoring, PromoteRevoked, RevokePromoted]
        {
            let verdict = explore(&Mirror { mistake, generations_max: 2, rounds_max: 1 }, 3_000_000);
            assert!(matches!(verdict, Verdict::Broken { .. }), "{mistake:?}: {verdict:?}");
        }
    }
}
