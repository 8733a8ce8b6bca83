//! The leader's check of a client's report that a chunk server has failed. Design: `docs/design/data-path.md`, rule 13.
//!
//! The fault may be in the client's own network. So while this leader hears the server, the report must not take a
//! chunk below its minimum. The leader decides that before the log, so all members of a mixed group apply the same.

use crate::base::Base;
use crate::core::MdsCore;
use cairn_meta::MinimumCheck;
use cairn_stdx::planted;
use cairn_types::{CsId, Duration, Instant, VolumeId};
use cairn_wire::Effects;
use cairn_wire::mds::{MdsError, MdsReply, MdsRequest};
use std::collections::BTreeMap;

/// A check that its client does not continue within this time starts again.
const CHECK_PAUSE_MAX: Duration = Duration::from_secs(10);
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

    /// The index at which the check of `accusation` goes on.
    fn resume(&mut self, accusation: Accusation, now: Instant) -> u64 {
        self.checks.retain(|_, progress| now < progress.expires);
        self.checks.remove(&accusation).map_or(0, |progress| progress.next)
    }

    /// What was checked for the other servers of a volume has counted on one that now leaves.
    fn restart_checks(&mut self, volume: VolumeId) {
        self.checks.retain(|other, _| other.volume != volume);
    }
}

impl<B: Base> MdsCore<B> {
    /// The answer to a report that must not enter the log.
    pub(crate) fn hold_accusation(
        &mut self,
        now: Instant,
        request: &MdsRequest,
        effects: &mut Effects,
    ) -> Option<Result<MdsReply, MdsError>> {
        let accusation = Accusation::of(request).filter(|_| self.leading)?;
        let Accusation { volume, cs } = accusation;
        let is_alive = self.is_active(cs) && self.liveness.is_heard(cs, now);
        if !is_alive || planted!("report_goes_below_minimum") {
            return None;
        }
        // A long removal is asked for again until it is done.
        if self.meta.is_excluding(volume, cs) {
            return None;
        }
        let from = self.accusations.resume(accusation, now);
        match self.meta.check_minimum(volume, cs, &self.accusations.leaving(volume), from) {
            MinimumCheck::Kept => {
                self.accusations.restart_checks(volume);
                None
            }
            MinimumCheck::KeptBefore(next) => {
                self.accusations.checks.insert(accusation, Progress { next, expires: now + CHECK_PAUSE_MAX });
                Some(Err(MdsError::Unavailable(format!("the replica sets of {volume} on {cs} are being checked"))))
            }
            MinimumCheck::Broken => {
                if now >= self.accusations.next_log_line {
                    self.accusations.next_log_line = now + LOG_PAUSE;
                    effects.log.push(format!(
                        "a client of {volume} does not reach {cs}, but this server does; its writes wait, because a \
                         chunk would fall below its minimum without {cs}; check the network between them"
                    ));
                }
                Some(Ok(stays(request)))
            }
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
