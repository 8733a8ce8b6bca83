//! The lines of `stat` that need attention: servers that are down, writes that wait, placements that cannot be met.
//!
//! Times come from the event log, which survives a change of leader.

use super::placement::{self, Layout, Placement};
use crate::units::format_seconds;
use anyhow::Result;
use cairn_admin::Local;
use cairn_admin::health::{self, VolumeHealth};
use cairn_admin::risks::{self, AbsentReplicas};
use cairn_admin::space::{self, SpaceReport};
use cairn_alerts::{Timeline, newest_events};
use cairn_client::LocalClient;
use cairn_types::{InodeId, MdsId, Timestamp};
use cairn_wire::mds::{ClusterStat, CsInfo, CsState, MdsLag, ask};
use std::time::Duration;

/// Events that are read at least: while a server is down, and otherwise.
const EVENTS_WHILE_DOWN: u64 = 10_000;
const EVENTS_OTHERWISE: u64 = 256;
/// Volumes whose placement is checked, and how many of them are named.
const VOLUMES_CHECKED_MAX: u32 = 1000;
const VOLUMES_NAMED_MAX: usize = 3;
const SURVEY_TIME_MAX: Duration = Duration::from_secs(1);
/// From this fill on, `stat` says what holds the space.
const FILLING_PERCENT: u64 = 80;

/// What `stat` needs besides the summary.
#[derive(Default)]
pub struct Details {
    timeline: Timeline,
    /// One line for each placement that cannot be met.
    shortfalls: Vec<String>,
    /// Set when jobs wait and no agent runs.
    missing_agent: Option<String>,
    /// The capacity quota of the cluster, in bytes.
    pub quota: Option<u64>,
    /// Set when the cluster lacks the space to repair the loss of a failure domain.
    repair_warning: Option<String>,
    /// What holds the space. It is counted only when space is short.
    pub space: Option<SpaceReport>,
    /// Chunks that have several replicas in one failure domain.
    colocated_chunks: u64,
    /// The health of each volume, unless all are healthy.
    pub volumes: Vec<(String, VolumeHealth)>,
}

impl Details {
    /// Asks the cluster. If it stops answering, the summary is still shown, without the details.
    pub async fn fetch(client: &LocalClient, stat: &ClusterStat) -> Self {
        if client.trust().is_limited() {
            eprintln!("note: a client host sees no events, quota or I/O figures of the cluster");
            return Self::default();
        }
        Self::try_fetch(client, stat).await.unwrap_or_else(|error| {
            eprintln!("warning: could not read events and placements: {error:#}");
            Self::default()
        })
    }

    async fn try_fetch(client: &LocalClient, stat: &ClusterStat) -> Result<Self> {
        let config = client.ask(ask::ConfigList).await?;
        let any_down = stat.cs.iter().any(is_down) || down_mds(stat).next().is_some();
        let events = newest_events(client, if any_down { EVENTS_WHILE_DOWN } else { EVENTS_OTHERWISE }).await?;
        let timeline = Timeline {
            facts: cairn_admin::events::facts(client, &events).await?,
            events,
            offline_after_ns: Some(Duration::from_secs(placement::value::<u64>(&config, "mds.wd.offline_tout")?)),
            now_ns: cairn_env_real::clock::wall(),
        };
        let (layout, root) = futures::try_join!(Layout::fetch(client), Placement::of_inode(client, InodeId::ROOT))?;
        let local = Local { client: client.clone(), cluster: cairn_export::attach(client) };
        let repair_warning = layout.lacks_rebuild_space(root);
        let is_short = repair_warning.is_some() || stat.used > stat.capacity / 100 * FILLING_PERCENT;
        Ok(Self {
            timeline,
            quota: cairn_admin::license::quota(&config),
            shortfalls: if has_chunk_servers(stat) { shortfalls(client, &layout, root).await? } else { Vec::new() },
            missing_agent: super::job::missing_agent(&local.cluster, stat).await?,
            repair_warning,
            volumes: health::of_all(&local, stat, SURVEY_TIME_MAX).await?,
            colocated_chunks: risks::status(client).await?.colocated_chunks,
            space: if is_short { Some(space::report(&local, space::BRIEF).await?) } else { None },
        })
    }

    /// When a chunk server went down. `None` if it is up, or if the events do not say: those of a flapping server are
    /// rate-limited.
    pub fn down_since_ns(&self, cs: &CsInfo) -> Option<Timestamp> {
        self.timeline.down_since_ns(cs)
    }

    /// When an inactive chunk server is declared offline and its replicas are rebuilt. A new leader restarts the timer.
    pub fn rebuild_at_ns(&self, cs: &CsInfo) -> Option<Timestamp> {
        self.timeline.rebuild_at_ns(cs)
    }

    /// True when writes wait for replicas, or have found no place for a new chunk within the last minute.
    pub fn writes_wait(&self, stat: &ClusterStat) -> bool {
        stat.chunks.blocked + stat.chunks.offline > 0 || self.timeline.allocation_failure().is_some()
    }

    /// The lines, most urgent first. They may contain users' text.
    pub fn alerts(&self, stat: &ClusterStat) -> Vec<String> {
        let mut lines = Vec::new();
        if !has_chunk_servers(stat) {
            lines.push("No chunk servers: the cluster cannot store data. Add some with `cairn cs create`".to_owned());
        }
        let offline = stat.chunks.offline;
        let blocked = stat.chunks.blocked;
        if offline > 0 {
            lines.push(format!("Reads and writes are waiting on {}: no current replica is reachable", chunks(offline)));
        }
        if blocked > 0 {
            lines.push(format!("Writes are waiting on {}: fewer replicas than the minimum", chunks(blocked)));
        }
        if let Some(event) = self.timeline.allocation_failure() {
            let ago = self.ago(Timestamp::from_nanos(event.wall_ns));
            lines.push(format!("Writes that need space are waiting or failing (last seen {ago} ago): {}", event.text));
        }
        if let Some(why) = stat.stuck.as_ref().filter(|_| stat.brake.is_none()) {
            lines.push(format!("Repair cannot proceed: {why}"));
        }
        if self.colocated_chunks > 0 {
            let chunks = chunks(self.colocated_chunks);
            lines.push(format!("Replicas of {chunks} share a failure domain; see `cairn explain replicas-colocated`"));
        }
        lines.extend(stat.cs.iter().filter(|cs| is_down(cs)).map(|cs| self.cs_line(stat, cs)));
        lines.extend(down_mds(stat).map(|mds| self.mds_line(mds)));
        lines.extend(self.shortfalls.iter().chain(&self.missing_agent).chain(&self.repair_warning).cloned());
        lines
    }

    fn cs_line(&self, stat: &ClusterStat, cs: &CsInfo) -> String {
        let rebuild = match (cs.state, self.rebuild_at_ns(cs), self.timeline.offline_after_ns) {
            _ if stat.brake.is_some() => "automatic repair is suspended".to_owned(),
            (CsState::Inactive, Some(at), _) => {
                let left = format_seconds(at.saturating_since(self.timeline.now_ns).as_secs());
                format!("unless it returns, the rebuild of its replicas starts in about {left}")
            }
            (CsState::Inactive, None, Some(after)) => {
                format!("the rebuild of its replicas starts once it is down for {}", format_seconds(after.as_secs()))
            }
            (CsState::Inactive, None, None) => "the rebuild of its replicas has not started".to_owned(),
            _ => match AbsentReplicas::of(stat) {
                AbsentReplicas::MayBeLastIntact => {
                    "keep its disk, which may have the last intact copy of damaged blocks"
                }
                AbsentReplicas::Missed => "its replicas are rebuilt on other servers where possible",
                AbsentReplicas::Replaced => "no chunk needs it any more",
            }
            .to_owned(),
        };
        format!("{} on {} is down{}; {rebuild}", cs.cs, cs.location.host_name, self.since(self.down_since_ns(cs)))
    }

    fn mds_line(&self, mds: MdsId) -> String {
        format!("{mds} is down{}", self.since(self.timeline.mds_down_since_ns(mds)))
    }

    fn since(&self, time: Option<Timestamp>) -> String {
        time.map_or_else(String::new, |at| format!(" since {} UTC ({})", super::cluster::utc(at), self.ago(at)))
    }

    fn ago(&self, time: Timestamp) -> String {
        format_seconds(self.timeline.now_ns.saturating_since(time).as_secs())
    }
}

/// False for a cluster that has nowhere to store data.
pub fn has_chunk_servers(stat: &ClusterStat) -> bool {
    stat.cs.iter().any(|cs| cs.state != CsState::Dropped)
}

fn is_down(cs: &CsInfo) -> bool {
    matches!(cs.state, CsState::Inactive | CsState::Offline | CsState::Failed)
}

fn down_mds(stat: &ClusterStat) -> impl Iterator<Item = MdsId> {
    let is_stopped = |mds: &MdsId| stat.mds_ill.iter().any(|(ill, how)| ill == mds && how.lag == MdsLag::Stopped);
    let others = stat.mds.iter().map(|info| info.mds).filter(|mds| stat.leader != Some(*mds));
    others.filter(move |mds| stat.mds_silent.contains(mds) || is_stopped(mds))
}

fn chunks(count: u64) -> String {
    format!("{count} chunk{}", if count == 1 { "" } else { "s" })
}

/// Checks the root directory, whose attributes new files and volumes inherit, and the block volumes.
async fn shortfalls(client: &LocalClient, layout: &Layout, root: Placement) -> Result<Vec<String>> {
    let root = layout.shortfall(root);
    let request = ask::VolumeList { after: String::new(), limit: VOLUMES_CHECKED_MAX };
    let volumes = client.ask(request).await?.items;
    let mut unmet = Vec::new();
    for info in volumes.iter().filter(|info| !cairn_admin::trash::holds(info.volume, &info.name)) {
        unmet.extend(layout.shortfall(layout.placement_of(client, info).await?).map(|why| (&info.name, why)));
    }
    let mut unmet = unmet.into_iter();
    let mut lines: Vec<String> = root.iter().map(|why| format!("Placement of /: {why}")).collect();
    lines
        .extend(unmet.by_ref().take(VOLUMES_NAMED_MAX).map(|(name, why)| format!("Placement of volume {name}: {why}")));
    if let more @ 1.. = unmet.count() {
        lines.push(format!("Placement cannot be met for {more} more volumes"));
    }
    Ok(lines)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verbs::fixtures::{cluster, cs};
    use Severity::{Info, Warning};
    use cairn_types::HostId;
    use cairn_wire::mds::{ClusterEvent, Severity};

    /// The details at second 1000, with these events at their seconds.
    fn details(events: &[(u64, Severity, &str, &str)]) -> Details {
        let event = |(second, severity, code, text): &(u64, Severity, &str, &str)| ClusterEvent {
            number: *second,
            wall_ns: Timestamp::from_secs(*second).as_nanos(),
            severity: *severity,
            code: code.to_string(),
            text: text.to_string(),
        };
        let events = events.iter().map(event).collect();
        let offline_after_ns = Some(Duration::from_secs(300));
        let timeline = Timeline { now_ns: Timestamp::from_secs(1000), events, offline_after_ns, ..Timeline::default() };
        Details { timeline, ..Details::default() }
    }

    fn server(state: CsState) -> CsInfo {
        CsInfo { state, ..cs(1025, "127.0.0.1", HostId([1; 16])) }
    }

    #[test]
    fn a_server_that_is_down_comes_with_its_times() {
        let mut events = vec![
            (100, Warning, "MDS-4010", "CS#1025 on a is unreachable and inactive"),
            (110, Info, "MDS-4010", "CS#1025 on a is active"),
            (900, Warning, "MON-4013", "CS#1025 on a was stopped"),
            (950, Warning, "MDS-4010", "CS#10250 on b is unreachable and inactive"),
        ];
        let stat = cluster(Vec::new(), vec![server(CsState::Inactive)]);
        let line = |events: &[_]| details(events).alerts(&stat).remove(0);
        assert!(line(&events).contains("is down since 1970-01-01 00:15:00 UTC (1 min 40 s)"), "{}", line(&events));
        assert!(line(&events).ends_with("starts in about 3 min 20 s"), "{}", line(&events));
        events.push((990, Info, "JRN-1036", "MDS#2 at 127.0.0.1:2510 is the leader"));
        assert!(line(&events).ends_with("starts in about 4 min 50 s"), "{}", line(&events));
        events.push((995, Warning, "MDS-4010", "CS#1025 on a is unreachable and inactive; it is flapping"));
        assert!(line(&events).ends_with("is down; the rebuild of its replicas starts once it is down for 5 min"));
    }

    #[test]
    fn going_offline_does_not_move_the_start_of_an_outage() {
        let inactive = (500, Warning, "MDS-4010", "CS#1025 on a is unreachable and inactive");
        let offline = (900, Warning, "MDS-4010", "CS#1025 on a has been unreachable for 300 s and is offline; its");
        let since = |events: &[_], state| details(events).down_since_ns(&server(state)).map(Timestamp::as_secs);
        assert_eq!(since(&[inactive, offline], CsState::Offline), Some(500));
        assert_eq!(since(&[offline], CsState::Offline), Some(600));
        assert_eq!(since(&[inactive], CsState::Active), None);
    }

    #[test]
    fn waiting_writes_are_reported_while_they_last() {
        let mut stat = cluster(Vec::new(), vec![server(CsState::Active)]);
        let failed_at = |second| details(&[(second, Warning, "MDS-3001", "failed to allocate")]);
        assert!(failed_at(990).writes_wait(&stat) && failed_at(990).alerts(&stat)[0].contains("last seen 10 s ago"));
        assert!(!failed_at(900).writes_wait(&stat) && failed_at(900).alerts(&stat).is_empty());
        stat.chunks.blocked = 1;
        assert_eq!(details(&[]).alerts(&stat), ["Writes are waiting on 1 chunk: fewer replicas than the minimum"]);
    }
}
