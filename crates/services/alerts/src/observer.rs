//! Builds the [`View`], reading again only what may have changed.

use crate::channel::Channel;
use crate::records::{self, CHANNELS, DELIVERY, Delivery};
use crate::timeline::CODES;
use crate::{Error, FailingChannel, Figures, Shortfall, Timeline, View};
use cairn_admin::hardening::{self, Audit};
use cairn_admin::placement::{Layout, Placement};
use cairn_admin::projects::Project;
use cairn_client::LocalClient;
use cairn_hardware::health::{self, Drive};
use cairn_macros::boxed;
use cairn_service::{Change, Changes, Handle, Local, Store};
use cairn_types::InodeId;
use cairn_wire::mds::{ClusterEvent, CsState, LIST_MAX, ask};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Events that are read at first: while a server is down, and otherwise.
const EVENTS_WHILE_DOWN: u64 = 10_000;
const EVENTS_OTHERWISE: u64 = 256;
/// After a change of volumes, their placements are read again, but at most this often for each page of volumes.
const SCAN_PERIOD: Duration = Duration::from_secs(10);
const VOLUMES_NAMED_MAX: usize = 3;
const AUDIT_PERIOD: Duration = Duration::from_secs(30);
/// The coverage is computed again after so many times as long as it took, within these bounds.
const COVERAGE_REST_FACTOR: u32 = 50;
const COVERAGE_REST_MIN: Duration = Duration::from_secs(5);
const COVERAGE_REST_MAX: Duration = Duration::from_secs(300);
const DRIVES_PERIOD: Duration = Duration::from_secs(300);

/// The volumes that share a placement.
struct Group {
    placement: Placement,
    /// The scan had no reason to look for fast replicas.
    was_met: bool,
    count: u64,
    names: Vec<String>,
}

#[derive(Default)]
pub struct Observer {
    view: Option<View>,
    last_event: Option<u64>,
    has_current_jobs: bool,
    has_current_duties: bool,
    has_current_groups: bool,
    protection: Option<crate::Protection>,
    unserved: Option<crate::Unserved>,
    feeds: Option<Vec<cairn_objects::feeds::Backlog>>,
    services: Option<Vec<crate::Service>>,
    /// With the time at which they are read again, because old reports expire.
    drives: Option<(Vec<Drive>, Instant)>,
    /// With the time at which it is made again.
    audit: Option<(Audit, Instant)>,
    /// With the time at which they are read again.
    projects: Option<(Vec<Project>, Instant)>,
    unprotected: Vec<String>,
    next_coverage: Option<Instant>,
    groups: Vec<Group>,
    next_scan: Option<Instant>,
    /// Checks the placement of the first page of volumes only.
    is_brief: bool,
}

impl Observer {
    /// A single view, without figures.
    pub async fn once(handle: &Handle) -> Result<View, cairn_service::Error> {
        Ok(Self { is_brief: true, ..Self::default() }.look(handle, None).await?.clone())
    }

    /// Notes what must be read again. Returns true when the rules should run soon.
    pub fn note(&mut self, changes: &Changes) -> bool {
        let any = |test: fn(&Change) -> bool| changes.missed || changes.changes.iter().any(|(_, change)| test(change));
        self.has_current_jobs &= !any(|change| matches!(change, Change::Job(_)));
        self.has_current_duties &= !changes.touches(cairn_service::duty::PREFIX);
        self.has_current_groups &= !any(|change| matches!(change, Change::Volume(_)));
        self.protection.take_if(|_| crate::Protection::is_touched(changes));
        self.feeds.take_if(|_| changes.touches(cairn_objects::feeds::PROGRESS));
        self.unserved.take_if(|_| crate::Unserved::is_touched(changes));
        self.services.take_if(|_| crate::Service::is_touched(changes));
        self.drives.take_if(|_| changes.touches(health::PREFIX));
        any(|change| matches!(change, Change::Servers | Change::Config | Change::Event(_)))
    }

    pub async fn look(&mut self, handle: &Handle, figures: Option<Figures>) -> Result<&View, cairn_service::Error> {
        let mut observer = std::mem::take(self);
        let work = async move |local: Local| observer.read(&local).await.map(|view| (observer, view));
        let (observer, view) = handle.run(work).await.map_err(|error| match error {
            Error::Service(error) => error,
            other => cairn_export::Error::Failed(other.to_string()).into(),
        })?;
        *self = observer;
        let ha = cairn_ha::status::Status::read_if_used(&handle.store()).await?;
        let failing_channels = failing_channels(&handle.store()).await?;
        let protection = match &self.protection {
            Some(known) => known.clone(),
            None => self.protection.insert(crate::Protection::read(&handle.store()).await?).clone(),
        };
        let feeds = match &self.feeds {
            Some(feeds) => feeds.clone(),
            None => self.feeds.insert(cairn_objects::feeds::backlogs(&handle.store()).await?).clone(),
        };
        let protection = crate::Protection { unprotected: self.unprotected.clone(), feeds, ..protection };
        let unserved = match &self.unserved {
            Some(known) => known.clone(),
            None => self.unserved.insert(crate::Unserved::read(handle).await?).clone(),
        };
        self.drives.take_if(|(_, until)| Instant::now() >= *until);
        let drives = match &self.drives {
            Some((known, _)) => known.clone(),
            None => {
                self.drives.insert((health::list(&handle.store()).await?, Instant::now() + DRIVES_PERIOD)).0.clone()
            }
        };
        let services = match &self.services {
            Some(known) => known.clone(),
            None => self.services.insert(crate::Service::list(&handle.store()).await?).clone(),
        };
        Ok(self.view.insert(View { failing_channels, ha, protection, unserved, drives, services, figures, ..view }))
    }

    async fn read(&mut self, local: &Local) -> Result<View, Error> {
        let client = &local.client;
        let (Timeline { mut events, mut facts, .. }, mut jobs, mut duties) =
            self.view.take().map(|old| (old.timeline, old.jobs, old.duties)).unwrap_or_default();
        let stat = cairn_admin::cluster::stat(client).await?;
        let any_down =
            !stat.mds_silent.is_empty() || stat.cs.iter().any(|cs| !cs.state.serves() && cs.state != CsState::Dropped);
        let newer = match self.last_event {
            Some(after) => events_after(client, after).await?,
            None => newest_events(client, if any_down { EVENTS_WHILE_DOWN } else { EVENTS_OTHERWISE }).await?,
        };
        self.last_event = newer.last().map(|event| event.number).or(self.last_event);
        let newer = Vec::from_iter(newer.into_iter().filter(|event| CODES.contains(&event.code.as_str())));
        facts.extend(cairn_admin::events::facts(client, &newer).await?);
        events.extend(newer);
        events.drain(..events.len().saturating_sub(EVENTS_WHILE_DOWN as usize));
        let facts = facts.split_off(&events.first().map_or(0, |event| event.number));
        if !std::mem::replace(&mut self.has_current_jobs, true) {
            jobs = local.cluster.jobs(false).await?;
        }
        if !std::mem::replace(&mut self.has_current_duties, true) {
            duties = cairn_admin::duties::list(&local.cluster).await?;
        }
        self.update_coverage(local).await;
        let levels = client.ask(ask::Levels).await?;
        let config = client.ask(ask::ConfigList).await?;
        let number = |key: &str| config.iter().find(|(name, _)| name == key)?.1.parse::<u64>().ok();
        let offline_after_ns = number("mds.wd.offline_tout").map(Duration::from_secs);
        let layout = Layout::fetch(client).await?;
        let root = Placement::of_inode(client, InodeId::ROOT).await?;
        Ok(View {
            shortfalls: self.shortfalls(client, &layout, root).await?,
            repair_warning: layout.lacks_rebuild_space(root),
            timeline: Timeline { now_ns: local.clock().await?.present_time(), events, facts, offline_after_ns },
            recovery_hold: number("mds.recovery.hold") == Some(1),
            losses: if cairn_admin::health::is_flawless(&stat) {
                Vec::new()
            } else {
                cairn_admin::damage::known_losses(client).await?
            },
            quota: cairn_admin::license::quota(&config),
            projects: self.projects(local).await?,
            audit: self.audit(local).await?,
            stat,
            jobs,
            long_chains: local.cluster.long_chains().await?,
            arrivals: cairn_admin::arrivals::list(&local.cluster).await?,
            level: levels.cluster,
            leader_level: levels.leader,
            failing_channels: Vec::new(),
            ha: Default::default(),
            drives: Vec::new(),
            protection: Default::default(),
            unserved: Default::default(),
            services: Vec::new(),
            duties,
            network: cairn_admin::network::report(client).await?,
            clocks: cairn_admin::clocks::report(local).await?,
            risks: cairn_admin::risks::status(client).await?,
            log_archive: cairn_admin::log_archive::status(client).await?,
            figures: None,
        })
    }

    /// A failure, as when a directory is deleted under it, keeps the last result and holds up no other rule.
    async fn update_coverage(&mut self, local: &Local) {
        let begun = Instant::now();
        if self.next_coverage.is_some_and(|next| begun < next) {
            return;
        }
        match tokio::try_join!(cairn_backup::coverage::unprotected(local), cairn_bridge::replication::unselected(local))
        {
            Ok((uncovered, unselected)) => self.unprotected = [unselected, uncovered].concat(),
            Err(error) => tracing::warn!("could not find out what is unprotected: {error}"),
        }
        let rest = (begun.elapsed() * COVERAGE_REST_FACTOR).clamp(COVERAGE_REST_MIN, COVERAGE_REST_MAX);
        self.next_coverage = Some(Instant::now() + rest);
    }

    async fn projects(&mut self, local: &Local) -> Result<Vec<Project>, Error> {
        let known = match self.projects.take().filter(|(_, until)| Instant::now() < *until) {
            Some(known) => known,
            None => (cairn_admin::projects::list(local).await?, Instant::now() + SCAN_PERIOD),
        };
        Ok(self.projects.insert(known).0.clone())
    }

    async fn audit(&mut self, local: &Local) -> Result<Audit, Error> {
        if let Some((known, until)) = &self.audit
            && Instant::now() < *until
        {
            return Ok(known.clone());
        }
        let audit = hardening::audit(local).await?;
        self.audit = Some((audit.clone(), Instant::now() + AUDIT_PERIOD));
        Ok(audit)
    }

    async fn shortfalls(
        &mut self,
        client: &LocalClient,
        layout: &Layout,
        root: Placement,
    ) -> Result<Vec<Shortfall>, Error> {
        let is_newly_unmet = |group: &Group| group.was_met && layout.shortfall(group.placement).is_some();
        if layout.has_strict_tiers() && self.groups.iter().any(is_newly_unmet) {
            self.has_current_groups = false;
        }
        if !self.has_current_groups && self.next_scan.is_none_or(|at| Instant::now() >= at) {
            self.scan(client, layout).await?;
        }
        let root = layout.shortfall(root);
        let mut all: Vec<Shortfall> =
            root.map(|why| Shortfall { why, root: true, volume_count: 0, volumes: Vec::new() }).into_iter().collect();
        for (why, group) in self.groups.iter().filter_map(|group| Some((layout.shortfall(group.placement)?, group))) {
            match all.iter_mut().find(|same| same.why == why) {
                Some(same) => {
                    same.volume_count += group.count;
                    same.volumes.extend(group.names.iter().take(VOLUMES_NAMED_MAX - same.volumes.len()).cloned());
                }
                None => {
                    all.push(Shortfall { why, root: false, volume_count: group.count, volumes: group.names.clone() })
                }
            }
        }
        Ok(all)
    }

    async fn scan(&mut self, client: &LocalClient, layout: &Layout) -> Result<(), Error> {
        let mut groups = BTreeMap::new();
        let mut met = BTreeMap::new();
        let mut after = String::new();
        let mut pages = 0;
        loop {
            let ask::Page { items: volumes, is_last } =
                client.ask(ask::VolumeList { after, limit: LIST_MAX as u32 }).await?;
            pages += 1;
            let kept = volumes.iter().filter(|info| !cairn_admin::trash::holds(info.volume, &info.name));
            for info in kept.filter(|info| info.name != cairn_metrics::HISTORY_VOLUME) {
                let key = (info.redundancy.replicas(), info.redundancy.minimum(), info.failure_domain as u8, info.tier);
                let is_met = *met.entry(key).or_insert_with(|| layout.shortfall(Placement::of_volume(info)).is_none());
                let placement =
                    if is_met { Placement::of_volume(info) } else { layout.placement_of(client, info).await? };
                let empty = || Group { placement, was_met: is_met, count: 0, names: Vec::new() };
                let group = groups.entry((key, placement.fast())).or_insert_with(empty);
                group.count += 1;
                group.names.extend((group.names.len() < VOLUMES_NAMED_MAX).then(|| info.name.clone()));
            }
            match volumes.last() {
                Some(last) if !is_last && !self.is_brief => after = last.name.clone(),
                _ => break,
            }
        }
        self.groups = groups.into_values().collect();
        self.has_current_groups = true;
        self.next_scan = Some(Instant::now() + SCAN_PERIOD * pages);
        Ok(())
    }
}

/// A channel fails until something has reached all its recipients, also while it has nothing to send.
async fn failing_channels(store: &Store) -> Result<Vec<FailingChannel>, cairn_service::Error> {
    let mut failing = Vec::new();
    for (name, delivery) in records::by_name::<Delivery>(store, DELIVERY).await? {
        if let Some(error) = delivery.last_error
            && store.get::<Channel>(&format!("{CHANNELS}{name}")).await?.is_some_and(|it| it.value.enabled)
        {
            failing.push(FailingChannel { name, error });
        }
    }
    Ok(failing)
}

async fn event_page(client: &LocalClient, after: u64, limit: u32) -> Result<Vec<ClusterEvent>, Error> {
    Ok(client.ask(ask::Events { after, limit }).await?)
}

async fn events_after(client: &LocalClient, mut after: u64) -> Result<Vec<ClusterEvent>, Error> {
    let mut events = Vec::new();
    loop {
        let more = event_page(client, after, LIST_MAX as u32).await?;
        let is_last = more.len() < LIST_MAX;
        after = more.last().map_or(after, |event| event.number);
        events.extend(more);
        if is_last {
            return Ok(events);
        }
    }
}

/// At least the newest `count` events, and at most twice as many, without reading a long log from its start.
///
/// # Errors
/// Those of the metadata servers.
#[boxed]
pub async fn newest_events(client: &LocalClient, count: u64) -> Result<Vec<ClusterEvent>, Error> {
    // An exponential search for a number within `count` of the last event.
    let mut reached = 0;
    let mut step = count;
    let mut growing = true;
    while step >= count.max(1) {
        match event_page(client, reached + step, 1).await?.first() {
            Some(event) => reached = event.number,
            None => growing = false,
        }
        step = if growing { step * 2 } else { step / 2 };
    }
    events_after(client, reached.saturating_sub(count)).await
}
