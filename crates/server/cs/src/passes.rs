//! What a limited host has shown on one link. Design: `docs/design/projects.md`.

use cairn_stdx::planted;
use cairn_types::Epoch;
use cairn_wire::cs::{CsError, CsReply};
use cairn_wire::pass::{Claim, HostKey, LINK_PASSES_MAX, PASS_ID, Pass, PassNotice, PassRules};
use cairn_wire::{Effects, FrameKind, LinkId};
use std::collections::BTreeSet;

#[derive(Debug)]
pub(crate) struct LinkPasses {
    host: HostKey,
    /// The boot number of this server.
    boot: u64,
    claims: BTreeSet<Claim>,
    oldest_generation: u64,
    /// The longest log for which the link has carried a receipt.
    receipted: u64,
}

impl LinkPasses {
    pub(crate) fn new(host: HostKey, boot: u64) -> Self {
        Self { host, boot, claims: BTreeSet::new(), oldest_generation: u64::MAX, receipted: 0 }
    }

    pub(crate) fn host(&self) -> HostKey {
        self.host
    }

    pub(crate) fn allows(&self, claim: Claim) -> bool {
        self.claims.contains(&claim) || planted!("cs_needs_no_pass")
    }

    /// Returns false for a pass that is forged or has ended.
    pub(crate) fn accept(&mut self, rules: &PassRules, pass: &Pass) -> bool {
        let is_genuine = rules.is_genuine(self.host, pass) || planted!("cs_accepts_forged_pass");
        let has_ended = pass.generation < rules.floor_of(self.host) && !planted!("cs_accepts_ended_pass");
        if !is_genuine || has_ended {
            return false;
        }
        if self.claims.len() == LINK_PASSES_MAX {
            self.claims.clear();
        }
        self.claims.insert(pass.claim);
        self.oldest_generation = self.oldest_generation.min(pass.generation);
        true
    }

    pub(crate) fn is_outdated(&self, rules: &PassRules) -> bool {
        self.oldest_generation < rules.floor_of(self.host)
    }

    /// The receipt that must precede a reply which tells this length of the log.
    pub(crate) fn receipt(&mut self, rules: &PassRules, durable: u64) -> Option<PassNotice> {
        if durable <= self.receipted {
            return None;
        }
        self.receipted = durable;
        Some(PassNotice::Receipt(rules.key.receipt(self.boot, durable)))
    }
}

pub(crate) fn notify(link: LinkId, notice: PassNotice, out: &mut Effects) {
    out.send(link, FrameKind::CsReply, PASS_ID, cairn_wire::encode(&Ok::<_, CsError>(CsReply::Pass(notice))));
}

/// A host without a pass is treated as one that was fenced. It learns nothing of the volume.
pub(crate) fn refusal(claim: Option<Claim>) -> CsError {
    match claim {
        Some(claim) => {
            CsError::StaleEpoch { volume: claim.volume(), current: Epoch(claim.epoch().0.saturating_add(1)) }
        }
        None => CsError::Invalid("a limited host may not ask this".to_owned()),
    }
}
