//! What an overloaded leader refuses. Its measure of load is the age of its oldest proposal that is not applied.

use cairn_types::{Duration, Instant};
use cairn_wire::mds::directory_snapshots::DirectorySnapshotRequest;
use cairn_wire::mds::projects::ProjectRequest;
use cairn_wire::mds::small_files::SmallFileRequest;
use cairn_wire::mds::{MdsError, MdsRequest};
use std::collections::VecDeque;

/// The longest retry delay. It must stay far below the heartbeat timeout of chunk servers.
const RETRY_MAX: Duration = Duration::from_secs(1);

/// The backlog from which a request is refused. None for what keeps sessions, servers and writes alive.
fn refused_from(request: &MdsRequest) -> Option<Duration> {
    use MdsRequest::*;
    let seconds = match request {
        Replicas(_) | CsReport { .. } | CsHot { .. } => 1,
        CsHeartbeat { done, damaged, failed: None, .. } if !done.is_empty() && damaged.is_empty() => 2,
        SessionOpen { .. } | SessionRenew | SessionClose | SessionRevoke { .. } | LeaseRelease { .. } => return None,
        SessionDead { .. } | ChunkWrite { .. } | Project(ProjectRequest::Heard { .. }) => return None,
        CsJoin { .. } | CsHeartbeat { .. } | CsMark { .. } | CsDurable { .. } | CsHeard { .. } | CsBusy { .. } => {
            return None;
        }
        ReplicaFailed { .. } | ReplicaFull { .. } | ConfigSet { .. } | MdsRemove { .. } | Damage(_) => return None,
        // The leases of HA nodes are among these.
        Service(_) => return None,
        SmallFile(SmallFileRequest::Release { .. } | SmallFileRequest::ReleaseLingering { .. }) => return None,
        // Writers wait for these.
        DirectorySnapshot(DirectorySnapshotRequest::Abort { .. } | DirectorySnapshotRequest::Join) => return None,
        request if request.is_read() => return None,
        _ => 3,
    };
    Some(Duration::from_secs(seconds))
}

#[derive(Default)]
pub(crate) struct Admission {
    /// Tokens of proposals, ascending, and when they were made.
    pending: VecDeque<(u64, Instant)>,
    /// When the last one that is applied was proposed.
    last_applied_proposal: Instant,
}

impl Admission {
    pub fn proposed(&mut self, token: u64, now: Instant) {
        self.pending.push_back((token, now));
    }

    pub fn applied(&mut self, token: u64) {
        while let Some((_, at)) = self.pending.pop_front_if(|(other, _)| *other <= token) {
            self.last_applied_proposal = at;
        }
    }

    /// True when an entry that was proposed at `time` or later has been applied.
    pub fn has_progressed_since(&self, time: Instant) -> bool {
        self.last_applied_proposal >= time
    }

    pub fn backlog(&self, now: Instant) -> Duration {
        self.pending.front().map_or(Duration::ZERO, |(_, at)| now.saturating_since(*at))
    }

    pub fn refusal(&self, now: Instant, request: &MdsRequest) -> Option<MdsError> {
        let backlog = self.backlog(now);
        let is_refused = refused_from(request).is_some_and(|from| backlog > from);
        is_refused.then(|| MdsError::Busy { retry_after_ms: (backlog / 2).min(RETRY_MAX).as_millis() as u32 })
    }

    pub fn check(&self) {
        if let Some(((oldest, _), (newest, _))) = self.pending.front().zip(self.pending.back()) {
            assert!(oldest <= newest, "proposals are kept in the order of their tokens");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_types::{ChunkId, ChunkVersion, CsId};
    use cairn_wire::mds::{CsStats, OrderDone, OrderKind};

    #[test]
    fn the_longer_the_backlog_the_more_classes_are_refused() {
        let beat = |done| {
            let cs = CsId(1025);
            let stats = CsStats::default();
            MdsRequest::CsHeartbeat { cs, boot: 1, stats, done, damaged: Vec::new(), failed: None }
        };
        let requests = [
            MdsRequest::CsHot { cs: CsId(1025), chunks: Vec::new() },
            beat(vec![OrderDone::new(ChunkId(1), ChunkVersion(1), OrderKind::Delete, None)]),
            MdsRequest::KvDelete { key: Vec::new(), expected: None },
            beat(Vec::new()),
            MdsRequest::SessionRenew,
            MdsRequest::Stat,
        ];
        let mut admission = Admission::default();
        let at = |ms| Instant(0) + Duration::from_millis(ms);
        admission.proposed(4, at(100));
        let refused = |admission: &Admission, ms| {
            requests.iter().map(|request| u8::from(admission.refusal(at(ms), request).is_some())).collect::<Vec<_>>()
        };
        assert_eq!(refused(&admission, 1000), [0, 0, 0, 0, 0, 0]);
        assert_eq!(refused(&admission, 1500), [1, 0, 0, 0, 0, 0]);
        assert_eq!(refused(&admission, 2500), [1, 1, 0, 0, 0, 0]);
        assert_eq!(refused(&admission, 60_000), [1, 1, 1, 0, 0, 0]);
        assert_eq!(admission.refusal(at(1500), &requests[0]), Some(MdsError::Busy { retry_after_ms: 700 }));
        admission.applied(5);
        assert_eq!(refused(&admission, 60_000), [0; 6]);
        assert!(admission.has_progressed_since(at(100)) && !admission.has_progressed_since(at(101)));
    }
}
