//! When things happened, according to the event log, which survives a change of the metadata leader.

use cairn_types::MdsId;
use cairn_wire::mds::{ClusterEvent, CsInfo, CsState, Severity};

pub(crate) const SECOND_NS: u64 = 1_000_000_000;
/// Event MDS-3001 repeats once a minute while allocations fail, so an older one is over.
const ALLOCATION_FAILURE_NS: u64 = 75 * SECOND_NS;
/// The state changes of a flapping server are not logged for this long.
const FLAPPING_NS: u64 = 600 * SECOND_NS;
/// A server is reported as flapping after this many state changes.
const FLAPPING_CHANGES: usize = 6;
const CS_STATE_CODES: &[&str] = &["MDS-4010", "MON-4013"];

/// The newest events of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Timeline {
    /// The current time, in nanoseconds since 1970.
    pub now_ns: u64,
    /// The newest events, oldest first.
    pub events: Vec<ClusterEvent>,
    /// `mds.wd.offline_tout`; `None` when the cluster did not answer.
    pub offline_after_ns: Option<u64>,
}

impl Timeline {
    /// When a chunk server went down. `None` if it is up, or if the events do not say: those of a flapping server are
    /// rate-limited.
    pub fn down_since_ns(&self, cs: &CsInfo) -> Option<u64> {
        let is_down = matches!(cs.state, CsState::Inactive | CsState::Offline | CsState::Failed);
        let states = self.events_about(cs.cs, CS_STATE_CODES).filter(|_| is_down);
        states.fold(None, |since, event| match event.severity {
            Severity::Info => None,
            _ if reports_flapping(event) => None,
            _ if event.text.contains(" is offline;") => {
                since.or(self.offline_after_ns.map(|after| event.wall_ns.saturating_sub(after)))
            }
            _ => Some(event.wall_ns),
        })
    }

    /// When an inactive chunk server is declared offline and its replicas are rebuilt. A new leader restarts the timer.
    pub fn rebuild_at_ns(&self, cs: &CsInfo) -> Option<u64> {
        let since = self.down_since_ns(cs).filter(|_| cs.state == CsState::Inactive)?;
        let elected = self.events.iter().rfind(|event| event.code == "JRN-1036").map_or(0, |event| event.wall_ns);
        Some(since.max(elected).saturating_add(self.offline_after_ns?))
    }

    /// When a metadata server that is down was last reported as stopped or stale.
    pub fn mds_down_since_ns(&self, mds: MdsId) -> Option<u64> {
        let last = self.events_about(mds, &["JRN-1033", "JRN-1035", "MON-1039"]).last();
        last.filter(|event| event.severity != Severity::Info).map(|event| event.wall_ns)
    }

    /// The last failure to place a chunk, if such failures continue.
    pub fn allocation_failure(&self) -> Option<&ClusterEvent> {
        let last = self.events.iter().rfind(|event| event.code == "MDS-3001");
        last.filter(|event| self.now_ns.saturating_sub(event.wall_ns) < ALLOCATION_FAILURE_NS)
    }

    /// True when an operator stopped the chunk server.
    pub(crate) fn was_stopped(&self, cs: &CsInfo) -> bool {
        let states = self.events_about(cs.cs, CS_STATE_CODES).filter(|event| !event.text.contains(" is offline;"));
        states.last().is_some_and(|event| event.code == "MON-4013")
    }

    /// True when a process of the server was rejected since it last became active.
    pub(crate) fn was_rejected(&self, cs: &CsInfo) -> bool {
        let events = self.events_about(cs.cs, &["MDS-4004", "MDS-4010"]);
        let last = events.filter(|event| event.code == "MDS-4004" || event.text.ends_with(" is active")).last();
        last.is_some_and(|event| event.code == "MDS-4004")
    }

    pub(crate) fn is_flapping(&self, cs: &CsInfo) -> bool {
        let states: Vec<&ClusterEvent> = self.events_about(cs.cs, CS_STATE_CODES).collect();
        let Some(report) = states.iter().rposition(|event| reports_flapping(event)) else { return false };
        // The metadata servers also count orderly stops, which do not make a server unreliable.
        let mut counted = states[..=report].iter().rev().take(FLAPPING_CHANGES);
        self.now_ns.saturating_sub(states[report].wall_ns) < FLAPPING_NS
            && counted.all(|event| event.code != "MON-4013")
    }

    fn events_about(
        &self,
        server: impl std::fmt::Display,
        codes: &'static [&str],
    ) -> impl Iterator<Item = &ClusterEvent> {
        let subject = format!("{server} ");
        self.events.iter().filter(move |event| codes.contains(&event.code.as_str()) && event.text.starts_with(&subject))
    }
}

fn reports_flapping(event: &ClusterEvent) -> bool {
    // The second form is that of release 0.1.0.
    event.text.contains("it is flapping") || event.text.contains("it comes and goes")
}
