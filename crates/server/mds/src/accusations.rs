//! The leader's check of a client's report that a chunk server has failed. Design: `docs/design/data-path.md`, rule 13.
//!
//! The fault may be in the client's own network. So while this leader hears the server, the report must not take a
//! chunk below its minimum. The leader decides that before the log, so all members of a mixed group apply the same.
//! The report counts for nothing if the client does not reach the servers of other hosts either.

use crate::calls::Calls;
use crate::context::Context;
use crate::liveness::Liveness;
use crate::network::{Credibility, Network};
use cairn_meta::{Command, MinimumCheck};
use cairn_stdx::planted;
use cairn_types::{CsId, Duration, Instant, VolumeId};
use cairn_wire::Effects;
use cairn_wire::mds::{Call, MdsError, MdsReply, MdsRequest};
use std::collections::BTreeMap;

/// A check that its client does not continue within this time starts again.
const CHECK_PAUSE_MAX: Duration = Duration::from_secs(10);
/// The pause between two proposals to replace unreachable replicas.
const REPLACE_PAUSE: Duration = Duration::from_secs(2);
/// A client whose probes are in progress asks again after this time.
const PROBES_WAIT_MS: u32 = 100;
/// Each waiting client asks once a second.
const LOG_PAUSE: Duration = Duration::from_secs(10);

/// A report that a server has failed for all chunks of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Accusation {
    pub volume: VolumeId,
    pub cs: CsId,
}

impl Accusation {
    pub fn of(request: &MdsRequest) -> Option<Self> {
        match request {
            MdsRequest::ReplicaFailed { volume, cs, chunks, .. } if chunks.is_empty() => {
                Some(Self { volume: *volume, cs: *cs })
            }
            _ => None,
        }
    }
}

/// How far the chunks of a large volume have been checked.
struct Progress {
    next: u64,
    expires: Instant,
}

#[derive(Default)]
pub(crate) struct Accusations {
    /// Those that are proposed and not yet applied, by their tokens.
    proposed: BTreeMap<u64, Accusation>,
    checks: BTreeMap<Accusation, Progress>,
    /// When a replacement was last proposed for the replicas that have to stay.
    replaced: BTreeMap<Accusation, Instant>,
    next_log_line: Instant,
}

impl Accusations {
    pub fn proposed(&mut self, token: u64, accusation: Accusation) {
        self.proposed.insert(token, accusation);
    }

    pub fn answered(&mut self, token: u64) {
        self.proposed.remove(&token);
    }

    /// The servers that the log is about to remove from a volume.
    fn leaving(&self, volume: VolumeId) -> Vec<CsId> {
        self.proposed.values().filter(|other| other.volume == volume).map(|other| other.cs).collect()
    }

    /// The index at which the check of `accusation` continues.
    fn resume(&mut self, accusation: Accusation, now: Instant) -> u64 {
        self.checks.retain(|_, progress| now < progress.expires);
        self.checks.remove(&accusation).map_or(0, |progress| progress.next)
    }

    fn may_replace(&mut self, accusation: Accusation, now: Instant) -> bool {
        self.replaced.retain(|_, at| now < *at + REPLACE_PAUSE);
        let is_due = !self.replaced.contains_key(&accusation);
        self.replaced.entry(accusation).or_insert(now);
        is_due
    }

    /// What was checked for the other servers of a volume has counted on one that now leaves.
    fn restart_checks(&mut self, volume: VolumeId) {
        self.checks.retain(|other, _| other.volume != volume);
    }

    /// The answer to a report that must not enter the log.
    pub fn hold_accusation(
        &mut self,
        context: &mut Context<'_>,
        liveness: &Liveness,
        network: &mut Network,
        now: Instant,
        call: &Call,
        effects: &mut Effects,
    ) -> Option<Result<MdsReply, MdsError>> {
        let request = &call.request;
        let accusation = Accusation::of(request).filter(|_| context.leading)?;
        let Accusation { volume, cs } = accusation;
        let is_alive = context.is_active(cs) && liveness.is_heard(cs, now);
        let may_be_alive = is_alive || network.is_isolated_with(context, liveness, call.session, cs, now);
        if !may_be_alive || planted!("report_goes_below_minimum") {
            return None;
        }
        // A long removal is asked for again until it is done.
        if context.meta.is_excluding(volume, cs) {
            return None;
        }
        let credibility = network.credibility(context, liveness, now, call.session, cs);
        match credibility {
            _ if planted!("report_of_faulty_host_counts") => {}
            Credibility::Doubtful => return Some(Ok(stays(request))),
            Credibility::Pending => return Some(Err(MdsError::Busy { retry_after_ms: PROBES_WAIT_MS })),
            Credibility::Proven | Credibility::Unknown => {}
        }
        let from = self.resume(accusation, now);
        match context.meta.check_minimum(volume, cs, &self.leaving(volume), from) {
            MinimumCheck::Kept => {
                self.restart_checks(volume);
                None
            }
            MinimumCheck::KeptBefore(next) => {
                self.checks.insert(accusation, Progress { next, expires: now + CHECK_PAUSE_MAX });
                Some(Err(MdsError::Unavailable(format!("the replica sets of {volume} on {cs} are being checked"))))
            }
            MinimumCheck::Broken => {
                if now >= self.next_log_line {
                    self.next_log_line = now + LOG_PAUSE;
                    effects.log.push(format!(
                        "a client of {volume} does not reach {cs}, which may be running; its writes wait, because a \
                         chunk would fall below its minimum without {cs}; check the network between them"
                    ));
                }
                let is_path_at_fault = credibility == Credibility::Proven && network.is_cut(call.session, cs);
                if is_path_at_fault && self.may_replace(accusation, now) {
                    context.propose_own(&Command::ReplaceReplicas { volume, cs });
                }
                Some(Ok(stays(request)))
            }
        }
    }

    pub fn check(&self, calls: &Calls) {
        if let Some((token, _)) = self.proposed.last_key_value() {
            assert!(calls.has_issued(*token), "a proposed report has an unknown token");
        }
    }
}

/// The answer that the server stays in all sets. It names the servers that answer the client too, so that the client
/// asks again each second: the server may have just died, or a rebuild may have ended.
fn stays(request: &MdsRequest) -> MdsReply {
    let MdsRequest::ReplicaFailed { cs, answering, .. } = request else { unreachable!("only reports are held") };
    let needed = std::iter::once(cs).chain(answering).copied().collect();
    MdsReply::Excluded { entries: Vec::new(), needed }
}
