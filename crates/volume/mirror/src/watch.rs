//! Decides when a group of secondaries takes over from their primaries.

use crate::{Report, SILENCE, Side, Stance, Token, Verdict};
use cairn_stdx::planted;
use cairn_types::Instant;

/// What a secondary does after a verdict of the witness.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Wait,
    /// Write the [`Side`] again before the next report, or drop the watch. That keeps an earlier process from acting on
    /// a promotion which the witness has forgotten.
    Fence,
    /// End the link, flush, and wait for [`Watch::is_silent`]. Then store the next generation of the whole group in one
    /// commit, if each side is still as it was reported.
    Promote,
    /// Adopt a later generation.
    Adopt(u64),
}

/// What the secondaries' own cluster says about a takeover.
#[derive(Clone, Copy, Debug)]
pub struct Readiness {
    /// It has the chunk servers for the group. Otherwise a stalled primary is no worse.
    pub can_write: bool,
    /// Another disk of the machine is a primary here and still has a round, so the other site may have taken it over.
    pub has_undecided_primary: bool,
    /// The machine has a disk that is not mirrored, which would stay behind.
    pub is_partial: bool,
}

/// Why a group asks to take over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Claim {
    Silent,
    Stalled,
}

/// Decides when a secondary asks to take over. It has one report outstanding at a time.
#[derive(Debug)]
pub struct Watch {
    heard: Instant,
    token: Option<Token>,
    claim: Option<Claim>,
    is_primary_stalled: bool,
    /// A grant was not taken. The primary cannot go on alone until a report without a claim has said so.
    must_decline: bool,
    is_promoting: bool,
}

impl Watch {
    /// An earlier process may have granted a lease just before `now`.
    pub fn new(now: Instant) -> Self {
        Self {
            heard: now,
            token: None,
            claim: None,
            is_primary_stalled: false,
            must_decline: false,
            is_promoting: false,
        }
    }

    /// Notes a heartbeat or a new link. It may be answered only if this returns true.
    #[must_use]
    pub fn heard(&mut self, now: Instant) -> bool {
        if !self.is_promoting {
            self.heard = now;
            self.claim = self.claim.filter(|claim| *claim == Claim::Stalled);
        }
        !self.is_promoting
    }

    /// True when every lease of the primary has expired.
    pub fn is_silent(&self, now: Instant) -> bool {
        now.saturating_since(self.heard) >= SILENCE || (self.is_promoting && planted!("takeover_ignores_the_lease"))
    }

    /// True when the last verdict said that the primary cannot write.
    pub fn is_primary_stalled(&self) -> bool {
        self.is_primary_stalled
    }

    /// The next reports of a group to `witness`. Read the sides after the last verdict.
    pub fn report(
        now: Instant,
        group: &mut [(&mut Self, &Side)],
        witness: Option<&str>,
        own: Readiness,
    ) -> Vec<Report> {
        assert!(group.iter().all(|(_, side)| !side.is_primary()), "only secondaries watch");
        let round = |side: &Side| side.round.filter(|_| witness.is_some() && side.witness.as_deref() == witness);
        let claim = if own.is_partial || group.iter().any(|(watch, side)| round(side).is_none() || watch.must_decline) {
            None
        } else if own.can_write && group.iter().any(|member| member.0.is_primary_stalled) {
            Some(Claim::Stalled)
        } else if !own.has_undecided_primary && group.iter().all(|member| member.0.is_silent(now)) {
            Some(Claim::Silent)
        } else {
            None
        };
        let report = |(watch, side): &mut (&mut Self, &Side)| {
            watch.claim = claim;
            let stance = Stance::Secondary { round: round(side), is_claiming: claim.is_some() };
            Report::new(side.generation, side.vouching(watch.token), stance)
        };
        group.iter_mut().map(report).collect()
    }

    /// Takes the verdicts on the last reports. Either all steps are [`Step::Promote`], or none is.
    pub fn judged(group: &mut [(&mut Self, &Side)], verdicts: &[Verdict]) -> Vec<Step> {
        assert_eq!(group.len(), verdicts.len(), "each report has a verdict");
        let is_whole =
            group.iter().zip(verdicts).all(|(member, verdict)| verdict.is_granted && member.0.claim.is_some());
        let is_taken = is_whole || planted!("group_takes_a_partial_grant");
        group.iter_mut().zip(verdicts).map(|((watch, side), verdict)| watch.step(side, verdict, is_taken)).collect()
    }

    fn step(&mut self, side: &Side, verdict: &Verdict, is_taken: bool) -> Step {
        if is_taken && verdict.is_granted && self.claim.is_some() {
            self.is_promoting = true;
            return Step::Promote;
        }
        if verdict.generation > side.generation {
            return Step::Adopt(verdict.generation);
        }
        self.must_decline = verdict.is_granted;
        self.is_primary_stalled = verdict.is_primary_stalled;
        if self.token.replace(verdict.token) == Some(verdict.token) { Step::Wait } else { Step::Fence }
    }
}
