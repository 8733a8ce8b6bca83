//! A replicated machine gains and loses disks during outages. Design: `docs/design/simulator.md`, "The disks of a
//! machine".

use super::operator::name_of;
use super::{Role, Sites, Verdict, below, connect, pause};
use crate::checkers::shadow::{Broken, Invariant};
use crate::world::{MS, SECOND};
use cairn_admin::{Error, Result, volumes};
use cairn_bridge::Site;
use cairn_bridge::replication::{self, Failover, NewReplication};
use cairn_client::ClientConfig;
use cairn_env_real::runtime::sleep;
use cairn_types::Duration;
use cairn_wire::mds::catalog::{Settings, VolumeChange};
use std::collections::{BTreeMap, BTreeSet};

/// The disk that stays.
const ROOT: &str = "root";
const MACHINE: &str = "web";
const DISKS_MAX: usize = 4;

/// The names of the recovery points of each replica of the machine, oldest first.
type Points = BTreeMap<String, Vec<String>>;

async fn add_disk(site: &Site, name: String) -> Result<()> {
    let settings = Settings { chunk_size: Some(1 << 20), ..Settings::default() };
    let tags = vec![("vm".to_owned(), Some(MACHINE.to_owned()))];
    volumes::create(&site.cluster, Some(name), 1 << 20, VolumeChange { settings, tags, template: None }).await.map(drop)
}

/// The disks other than [`ROOT`].
async fn extra_disks(site: &Site) -> Result<Vec<String>> {
    let names = site.cluster.volumes().await?.into_iter().map(|it| it.name);
    Ok(names.filter(|name| name.starts_with("extra-")).collect())
}

async fn change_a_disk(site: &Site) -> Result<()> {
    let disks = extra_disks(site).await?;
    let Some(name) = disks.get(below(DISKS_MAX as u64) as usize) else {
        return add_disk(site, format!("extra-{}", below(u64::MAX))).await;
    };
    let info = site.cluster.volume(name).await?;
    if below(2) == 0 {
        return volumes::remove(&site.local, &info, &site.cluster.snapshots(Some(info.volume)).await?).await.map(drop);
    }
    volumes::rename(&site.cluster, info.volume, format!("detached-{}", info.volume.0)).await?;
    let tags = vec![("vm".to_owned(), None)];
    volumes::set(&site.cluster, info.volume, VolumeChange { tags, ..VolumeChange::default() }).await
}

async fn change_disks(config: ClientConfig) {
    let site = Site::new(&connect(&config).await);
    loop {
        pause(12_000).await;
        tracing::info!("the change of a disk ends with {:?}", change_a_disk(&site).await);
    }
}

async fn protect(site: &Site) -> Result<()> {
    add_disk(site, ROOT.to_owned()).await?;
    let tag = Some(format!("vm={MACHINE}"));
    let new = NewReplication {
        volume: None,
        tag,
        to: name_of(1),
        every_seconds: Some(10),
        keep: Some(3),
        bandwidth_limit: None,
    };
    replication::create(site, new).await?;
    while replication::sync(site, vec![ROOT.to_owned()]).await.is_err() {
        sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}

/// The global ids of the disks that the source still has in the machine.
async fn members(site: &Site) -> Result<BTreeSet<String>> {
    let (infos, details) = volumes::list(&site.cluster).await?;
    let mut found = BTreeSet::new();
    for (info, _) in infos.iter().zip(details).filter(|(_, details)| details.tags.contains_key("vm")) {
        found.insert(site.tracked(info).await?.global_id);
    }
    Ok(found)
}

/// By global id, for those that are running if `is_running` is set.
async fn points(site: &Site, is_running: bool) -> Result<Points> {
    let mut all = Points::new();
    for replica in replication::list(site.store()).await? {
        if replica.group.is_some() && (!is_running || replica.state != "stopped") {
            let snapshots = site.snapshots(cairn_types::VolumeId(replica.volume_id)).await?;
            all.insert(replica.global_id, snapshots.into_iter().map(|it| it.label.name).collect());
        }
    }
    Ok(all)
}

fn broken(detail: String) -> Verdict {
    Err(Box::new(Broken { invariant: Invariant::I14, detail }))
}

impl Sites {
    pub(super) fn run_disks(&mut self, has_faults: bool) -> Verdict {
        self.set_up(Duration::ZERO)?;
        self.check("the rule", async |sites| Box::pin(protect(&sites[0])).await)?;
        let operator = self.processes.len();
        self.add(("operator", Some(0), Role::Spared), |_, config| change_disks(config));
        for _ in 0..self.rng.range(2, 8) {
            if has_faults {
                self.inject_fault();
            }
            let calm = self.rng.range(MS, 20 * SECOND);
            self.run_for(calm);
        }
        self.kill(operator);
        // Half of the disasters strike amid the faults.
        if self.rng.chance(1, 2) {
            self.check_convergence()?;
        }
        self.cut_power_of_site(0, 3600 * SECOND);
        self.keep_site_down(0);
        self.run_for(60 * SECOND);
        self.check_failover()
    }

    fn check_convergence(&mut self) -> Verdict {
        self.run_for(120 * SECOND);
        let (ours, theirs) =
            self.check("the groups", async |sites| Ok((members(&sites[0]).await?, points(&sites[1], true).await?)))?;
        if ours.iter().eq(theirs.keys()) {
            return Ok(());
        }
        broken(format!("the machine has the disks {ours:?}, and its peer awaits {:?}", theirs.keys()))
    }

    /// The source cuts a new point only when the last has arrived for all disks, so only the newest can be incomplete.
    fn check_failover(&mut self) -> Verdict {
        let (all, root, switched) = self.check("the forced failover", async |sites| {
            let site = &sites[1];
            let all = points(site, false).await?;
            let root = site.tracked_by_name(ROOT).await?.global_id;
            let order =
                Failover { volumes: vec![ROOT.to_owned()], force: true, whole: Some(false), ..Failover::default() };
            match replication::failover(site, order).await {
                Err(error) if error.is_not_found() => Ok((all, root, Vec::new())),
                switched => Ok::<_, Error>((all, root, switched?)),
            }
        })?;
        let taken = switched.first().and_then(|it| it.point.as_ref());
        let Some(taken) = taken.filter(|point| switched.iter().all(|it| it.point.as_ref() == Some(point))) else {
            return broken(format!("the failover gives no common point of {all:?}: {switched:?}"));
        };
        let newer = Vec::from_iter(all[&root].iter().skip_while(|it| *it != taken).skip(1));
        if newer.len() > 1 {
            return broken(format!("the failover has gone back to {taken}, past {newer:?}"));
        }
        Ok(())
    }
}
