//! When things happened, according to the event log, which survives a change of the metadata leader.

use cairn_types::{CsId, MdsId, Timestamp};
use cairn_wire::mds::facts::EventFact;
use cairn_wire::mds::{ClusterEvent, CsInfo, CsState, Severity};
use cairn_wire::prose_fallback;
use std::collections::BTreeMap;
use std::time::Duration;

/// The events that the [`Timeline`] reads. The observer keeps no others.
pub(crate) const CODES: [&str; 9] =
    ["MDS-4004", "MDS-4010", "MDS-4017", "MON-4013", "JRN-1033", "JRN-1035", "JRN-1036", "MON-1039", "MDS-3001"];
/// Event MDS-3001 repeats once a minute while allocations fail, so an older one is over.
const ALLOCATION_FAILURE_TIME: Duration = Duration::from_secs(75);
/// The state changes of a flapping server are not logged for this long.
const FLAPPING_TIME: Duration = Duration::from_secs(600);
/// A server is reported as flapping after this many state changes.
const FLAPPING_CHANGES: usize = 6;
/// The brake at mass silence has ended after this time.
const MASS_SILENCE_TIME: Duration = Duration::from_secs(60);

/// The newest events of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Timeline {
    pub now_ns: Timestamp,
    /// The newest events, oldest first.
    pub events: Vec<ClusterEvent>,
    /// Their stored facts, by the number of the event.
    pub facts: BTreeMap<u64, EventFact>,
    /// `mds.wd.offline_tout`; `None` when the cluster did not answer.
    pub offline_after_ns: Option<Duration>,
}

impl Timeline {
    /// When a chunk server went down. `None` if it is up, or if the events do not say: those of a flapping server are
    /// rate-limited.
    pub fn down_since_ns(&self, cs: &CsInfo) -> Option<Timestamp> {
        let is_down = matches!(cs.state, CsState::Inactive | CsState::Offline | CsState::Failed);
        let changes = self.state_changes(cs.cs).filter(|_| is_down);
        changes.fold(None, |since, StateChange { event, state, is_flapping }| match event.severity {
            Severity::Info => None,
            _ if is_flapping => None,
            _ if state == CsState::Offline => {
                since.or(self.offline_after_ns.map(|after| Timestamp::from_nanos(event.wall_ns) - after))
            }
            _ => Some(Timestamp::from_nanos(event.wall_ns)),
        })
    }

    /// When an inactive chunk server is declared offline and its replicas are rebuilt. A new leader restarts the timer.
    pub fn rebuild_at_ns(&self, cs: &CsInfo) -> Option<Timestamp> {
        let since = self.down_since_ns(cs).filter(|_| cs.state == CsState::Inactive)?;
        let elected = self
            .events
            .iter()
            .rfind(|event| event.code == "JRN-1036")
            .map_or(Timestamp::EPOCH, |event| Timestamp::from_nanos(event.wall_ns));
        Some(since.max(elected) + self.offline_after_ns?)
    }

    /// When a metadata server that is down was last reported as stopped or stale.
    pub fn mds_down_since_ns(&self, mds: MdsId) -> Option<Timestamp> {
        let counts = |event: &ClusterEvent| ["JRN-1033", "JRN-1035", "MON-1039"].contains(&event.code.as_str());
        let last = self.events.iter().rfind(|it| counts(it) && self.fact(it) == Some(EventFact::MdsLag { mds }));
        last.filter(|event| event.severity != Severity::Info).map(|event| Timestamp::from_nanos(event.wall_ns))
    }

    /// The event of a mass silence for which the present leader may still withhold its verdicts.
    pub(crate) fn mass_silence(&self) -> Option<&ClusterEvent> {
        let last = self.events.iter().rfind(|event| ["MDS-4017", "JRN-1036"].contains(&event.code.as_str()));
        last.filter(|event| {
            event.code == "MDS-4017"
                && self.now_ns.saturating_since(Timestamp::from_nanos(event.wall_ns)) < MASS_SILENCE_TIME
        })
    }

    /// The last failure to place a chunk, if such failures continue.
    pub fn allocation_failure(&self) -> Option<&ClusterEvent> {
        let last = self.events.iter().rfind(|event| event.code == "MDS-3001");
        last.filter(|event| {
            self.now_ns.saturating_since(Timestamp::from_nanos(event.wall_ns)) < ALLOCATION_FAILURE_TIME
        })
    }

    /// True when an operator stopped the chunk server.
    pub(crate) fn was_stopped(&self, cs: &CsInfo) -> bool {
        let changes = self.state_changes(cs.cs).filter(|change| change.state != CsState::Offline);
        changes.last().is_some_and(|change| change.is_stop())
    }

    /// True when a process of the server was rejected since it last became active.
    pub(crate) fn was_rejected(&self, server: &CsInfo) -> bool {
        let verdict = |event: &ClusterEvent| match self.fact(event)? {
            EventFact::CsRejected { cs } if cs == server.cs => Some(true),
            EventFact::CsState { cs, state: CsState::Active, .. } if cs == server.cs => Some(false),
            _ => None,
        };
        self.events.iter().rev().find_map(verdict).unwrap_or(false)
    }

    pub(crate) fn is_flapping(&self, cs: &CsInfo) -> bool {
        let changes: Vec<StateChange<'_>> = self.state_changes(cs.cs).collect();
        let Some(report) = changes.iter().rposition(|change| change.is_flapping) else { return false };
        // The metadata servers also count orderly stops, which do not make a server unreliable.
        let mut counted = changes[..=report].iter().rev().take(FLAPPING_CHANGES);
        self.now_ns.saturating_since(Timestamp::from_nanos(changes[report].event.wall_ns)) < FLAPPING_TIME
            && counted.all(|change| !change.is_stop())
    }

    fn fact(&self, event: &ClusterEvent) -> Option<EventFact> {
        self.facts.get(&event.number).cloned().or_else(|| prose_fallback::event_fact(event))
    }

    fn state_changes(&self, server: CsId) -> impl Iterator<Item = StateChange<'_>> {
        self.events.iter().filter_map(move |event| match self.fact(event)? {
            EventFact::CsState { cs, state, is_flapping } if cs == server => {
                Some(StateChange { event, state, is_flapping })
            }
            _ => None,
        })
    }
}

/// An event about the state of a chunk server, with its fields.
struct StateChange<'a> {
    event: &'a ClusterEvent,
    state: CsState,
    is_flapping: bool,
}

impl StateChange<'_> {
    fn is_stop(&self) -> bool {
        self.event.code == "MON-4013"
    }
}
