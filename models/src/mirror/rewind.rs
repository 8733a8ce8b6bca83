//! A site whose metadata is recovered from a backup of any age, while its data stays. I14 must still hold.
//!
//! Requests are atomic here, and a round is one bit. The parent model has lost messages, leases and crashes.

use super::{Standing, is_primary};
use crate::Model;

/// Failovers and switchovers stop at this generation.
const GENERATION_MAX: u8 = 6;
const RECOVERIES_MAX: u8 = 2;

/// A rule left out on purpose.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mistake {
    None,
    /// A recovered primary serves before its secondary has answered.
    ServeAtOnce,
    /// The sides are not compared after a recovery.
    TrustLog,
    /// A link to a recovered secondary revokes the round.
    RevokeByLink,
    /// A recovered side confirms its state to a witness that has restarted.
    Vouch,
}

/// The model, with the rule that it leaves out.
#[derive(Clone, Copy, Debug)]
pub struct Rewind(pub Mistake);

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Side {
    generation: u8,
    standing: Standing,
    has_round: bool,
    has_all: bool,
    is_recovered: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Witness {
    confirmed: [bool; 2],
    generation: u8,
    is_revoked: bool,
    is_promoted: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct State {
    sides: [Side; 2],
    witness: Witness,
    is_linked: bool,
    /// The logs name every region in which the sides differ.
    is_logged: bool,
    recoveries: u8,
}

type Out = Vec<(&'static str, State)>;

impl State {
    fn step(&self, out: &mut Out, name: &'static str, is_enabled: bool, change: impl FnOnce(&mut Self)) {
        if is_enabled {
            let mut next = *self;
            change(&mut next);
            out.push((name, next));
        }
    }

    fn unlink(&mut self) {
        self.is_linked = false;
        for side in self.sides.iter_mut().filter(|side| side.standing == Standing::Mirrored) {
            side.standing = Standing::Leaving;
        }
    }

    fn adopt(&mut self, own: usize, generation: u8) {
        self.unlink();
        self.sides[own] = Side { generation, standing: Standing::Alone, has_round: false, ..self.sides[own] };
    }
}

impl Rewind {
    fn may_hold(self, state: &State, own: usize) -> bool {
        let side = state.sides[own];
        is_primary(own, side.generation) && (!side.is_recovered || self.0 == Mistake::ServeAtOnce)
    }

    fn serves(self, state: &State, own: usize) -> bool {
        self.may_hold(state, own) && state.sides[own].standing != Standing::Leaving
    }

    fn resume(self, state: &mut State, own: usize) {
        state.sides[own].is_recovered = false;
        state.is_logged = self.0 != Mistake::TrustLog;
    }

    /// Returns whether the witness may grant what the side asks for.
    fn report(self, state: &mut State, own: usize) -> bool {
        let side = state.sides[own];
        let witness = &mut state.witness;
        if side.generation > witness.generation {
            *witness = Witness { generation: side.generation, confirmed: witness.confirmed, ..Witness::default() };
        }
        let is_current = side.generation == witness.generation;
        if !side.is_recovered || self.0 == Mistake::Vouch {
            witness.confirmed[own] = true;
            witness.is_revoked |= is_current && is_primary(own, side.generation) && side.standing != Standing::Mirrored;
        }
        is_current && witness.confirmed == [true; 2]
    }

    fn primary(self, state: &State, own: usize, out: &mut Out) {
        let peer = 1 - own;
        let side = state.sides[own];
        let other = state.sides[1 - own];
        let is_peer = other.generation == side.generation;
        let is_alone = side.standing == Standing::Alone;
        state.step(out, "rejoin", side.is_recovered && is_peer && !other.is_recovered, |next| {
            (0..2).for_each(|index| next.adopt(index, side.generation + 2));
            self.resume(next, own);
        });
        if !self.may_hold(state, own) {
            return;
        }
        let may_revoke = !other.is_recovered || is_alone || self.0 == Mistake::RevokeByLink;
        state.step(out, "link", is_peer && !state.is_linked && may_revoke, |next| {
            next.is_linked = true;
            next.sides[own].standing = Standing::Alone;
            next.sides[peer].has_round = false;
            if other.is_recovered {
                self.resume(next, peer);
            }
        });
        state.step(out, "copy and begin a round", state.is_linked && is_alone, |next| {
            next.sides[peer].has_all = if state.is_logged { side.has_all } else { other.has_all };
            next.sides[own].standing = Standing::Mirrored;
            next.sides[peer].has_round = true;
            next.witness.is_revoked &= state.witness.generation != side.generation;
        });
        state.step(out, "write alone", is_alone, |next| next.sides[peer].has_all = false);
        state.step(out, "ask to go alone", side.standing == Standing::Leaving, |next| {
            if self.report(next, own) && !next.witness.is_promoted {
                next.sides[own].standing = Standing::Alone;
            }
        });
        let may_switch = side.standing == Standing::Mirrored && side.generation < GENERATION_MAX;
        state.step(out, "switch over", may_switch, |next| next.adopt(own, side.generation + 1));
    }
}

impl Model for Rewind {
    type State = State;

    fn initial(&self) -> State {
        let sides = [true, false].map(|has_all| Side { generation: 1, has_all, ..Side::default() });
        State { sides, witness: Witness::default(), is_linked: false, is_logged: true, recoveries: 0 }
    }

    fn successors(&self, state: &State, out: &mut Out) {
        for own in 0..2 {
            let side = state.sides[own];
            let other = state.sides[1 - own];
            if is_primary(own, side.generation) {
                self.primary(state, own, out);
            }
            state.step(out, "claim", side.has_round && !state.is_linked && side.generation < GENERATION_MAX, |next| {
                if self.report(next, own) && !next.witness.is_revoked {
                    next.witness.is_promoted = true;
                    next.adopt(own, side.generation + 1);
                }
            });
            state.step(out, "report", true, |next| _ = self.report(next, own));
            for later in [other.generation, state.witness.generation] {
                state.step(out, "adopt", later > side.generation, |next| next.adopt(own, later));
            }
            // While both are recovered, only an operator knows which has the newest data.
            let may_recover = state.recoveries < RECOVERIES_MAX && !other.is_recovered;
            for generation in 1..=side.generation {
                state.step(out, "recover the metadata", may_recover, |next| {
                    next.adopt(own, generation);
                    next.sides[own].is_recovered = true;
                    next.is_logged = false;
                    next.recoveries += 1;
                });
            }
        }
        state.step(out, "the link fails", state.is_linked, State::unlink);
        state.step(out, "the witness forgets all", true, |next| next.witness = Witness::default());
    }

    fn broken(&self, state: &State) -> Option<&'static str> {
        if self.serves(state, 0) && self.serves(state, 1) {
            return Some("I14: two primaries serve");
        }
        let is_behind = |own: usize| self.serves(state, own) && !state.sides[own].has_all;
        (is_behind(0) || is_behind(1)).then_some("I14: the primary lacks an acknowledged write")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Verdict, explore};

    #[test]
    fn a_recovered_site_neither_serves_old_data_nor_lets_the_other_do_so() {
        let verdict = explore(&Rewind(Mistake::None), 2_000_000);
        assert!(matches!(verdict, Verdict::Holds(count) if count > 1_000), "{verdict:?}");
    }

    #[test]
    fn each_mistake_after_a_recovery_is_noticed() {
        for mistake in [Mistake::ServeAtOnce, Mistake::TrustLog, Mistake::RevokeByLink, Mistake::Vouch] {
            let verdict = explore(&Rewind(mistake), 2_000_000);
            assert!(matches!(verdict, Verdict::Broken { .. }), "{mistake:?}: {verdict:?}");
        }
    }
}
