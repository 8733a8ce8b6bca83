//! What is done to the cluster, one scene after the other, and the lines that each scene yields.

use super::fleet::{Fleet, Running};
use super::metadata::{Group, SERVERS};
use super::observer::Observer;
use super::{FleetHandle, SERVERS_PER_HOST, Size, population};
use crate::report::{Goal, Line};
use anyhow::{Context as _, Result, bail};
use cairn_types::CsId;
use cairn_wire::mds::{ClusterStat, CsState, MdsRequest};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_millis(250);
/// A scene that has not reached its end by then is reported as it stands.
const PATIENCE: Duration = Duration::from_secs(600);
/// So many events are printed of a scene that has marked a healthy server down.
const EVENTS_SHOWN_MAX: usize = 2000;
const PAUSE_TARGET_S: f64 = 5.0;
/// A restart includes the check of the whole image, and reading every store.
const RESTART_TARGET_S: f64 = 60.0;
/// Four of these seconds may pass before a silent server is marked down.
const STAT_TARGET_S: f64 = 10.0;
const FIRST_MOVE_TARGET: Duration = Duration::from_secs(60);
const REPAIR_BEGINS_TARGET_S: f64 = 10.0;
/// Replicas a second that 756 disks copy at 170 MB/s each: planning must be faster than that.
const PLANNING_TARGET: f64 = 2000.0;
/// `mds.wd.offline_tout` while a host is down, and otherwise.
const OFFLINE_AFTER_S: [u64; 2] = [30, 3600];

pub struct Scenes<'a> {
    pub size: Size,
    /// How long a scene is watched at least.
    pub runtime: Duration,
    pub group: &'a mut Group,
    pub fleet: FleetHandle,
    pub observer: Observer,
    pub lines: Vec<Line>,
    /// Chunk servers that were killed in this scene, or are still dead.
    pub killed: BTreeSet<CsId>,
    pub written: u64,
    /// One when this scene has left the cluster without a leader.
    pub elections_due: f64,
}

impl Scenes<'_> {
    pub async fn play(mut self) -> Result<Vec<Line>> {
        self.set_offline_timeout(OFFLINE_AFTER_S[1]).await?;
        self.until_all_serve().await?;
        tokio::time::sleep(self.runtime).await;
        self.end_scene("start", PAUSE_TARGET_S).await?;
        tokio::time::sleep(self.runtime).await;
        self.end_quiet_scene("steady").await?;
        self.lose_leader().await?;
        self.lose_host().await?;
        self.lose_rack().await?;
        self.restart_everything().await?;
        self.add_host().await?;
        let memory = self.group.memory_max();
        let own = crate::cpu::rss_bytes(std::process::id());
        let note = format!("peak of the largest; the chunk servers and writers take {} MiB together", own >> 20);
        self.line("memory of a metadata server", (memory >> 20) as f64, "MiB", 1024.0, note);
        Ok(self.lines)
    }

    async fn lose_leader(&mut self) -> Result<()> {
        let leader = self.observer.stat().await.and_then(|stat| stat.leader).context("find the leader")?;
        self.group.kill(leader);
        self.elections_due = 1.0;
        tokio::time::sleep(self.runtime).await;
        self.end_quiet_scene("leader killed").await?;
        self.group.start(leader)?;
        self.until(|stat| stat.mds_silent.is_empty() && stat.mds_ill.is_empty()).await;
        self.end_scene("leader returns", PAUSE_TARGET_S).await.map(drop)
    }

    /// The first host dies for good.
    async fn lose_host(&mut self) -> Result<()> {
        self.set_offline_timeout(OFFLINE_AFTER_S[0]).await?;
        let before: BTreeMap<usize, u64> = self.running().await?.iter().map(|it| (it.number, it.replicas)).collect();
        let deadline = Instant::now() + Duration::from_secs(OFFLINE_AFTER_S[0]);
        let lost: u64 = self.kill(|number| Size::host_of(number) == 0).await?.iter().map(|it| it.replicas).sum();
        tokio::time::sleep_until(deadline.into()).await;
        self.until(|stat| stat.chunks.degraded + stat.chunks.replicating > 0 && is_any_offline(stat)).await;
        let gained = |running: &[Running]| running.iter().filter(|it| it.replicas > before[&it.number]).count();
        self.until(|stat| stat.chunks.replicating > 0 || is_whole(stat)).await;
        let note = format!("after the deadline of {} s", OFFLINE_AFTER_S[0]);
        self.line("host killed: repair begins", deadline.elapsed().as_secs_f64(), "s", REPAIR_BEGINS_TARGET_S, note);
        let ended = self.until(is_whole).await;
        let note = format!("{lost} empty replicas, planned, created and promoted{}", unless(ended));
        let target = REPAIR_BEGINS_TARGET_S + lost as f64 / PLANNING_TARGET;
        self.line("host killed: repair ends", deadline.elapsed().as_secs_f64(), "s", target, note);
        let running = self.running().await?;
        let unused = running.len() - gained(&running);
        let note = format!("of {}", running.len());
        self.line("host killed: disks not used", unused as f64, "", 0.0, note);
        self.set_offline_timeout(OFFLINE_AFTER_S[1]).await?;
        self.end_scene("host killed", PAUSE_TARGET_S).await.map(drop)
    }

    /// Another rack is down for a while, and returns.
    async fn lose_rack(&mut self) -> Result<()> {
        let dead = self.killed.clone();
        let rack = self.kill(|number| Size::rack_of(number) == 1).await?;
        let since = Instant::now();
        let down = self.killed.len();
        self.until(|stat| !stat.counting && stat.cs.iter().filter(|it| !it.state.serves()).count() >= down).await;
        self.line("rack killed: stat is right", since.elapsed().as_secs_f64(), "s", STAT_TARGET_S, String::new());
        tokio::time::sleep(self.runtime).await;
        self.end_scene("rack killed", PAUSE_TARGET_S).await?;
        self.killed = dead;
        self.fleet.with(move |fleet, _| rack.iter().for_each(|server| fleet.start(server.number))).await?;
        self.until_all_serve().await?;
        self.until(is_whole).await;
        self.end_scene("rack returns", PAUSE_TARGET_S).await.map(drop)
    }

    async fn restart_everything(&mut self) -> Result<()> {
        let dead = self.killed.clone();
        SERVERS.into_iter().for_each(|mds| self.group.kill(mds));
        self.elections_due = 1.0;
        let servers = self.kill(|_| true).await?;
        self.killed = dead;
        self.fleet.with(move |fleet, _| servers.iter().for_each(|server| fleet.start(server.number))).await?;
        // One thread reads all stores here, which would make the last servers seem dead.
        self.fleet.until_open().await?;
        SERVERS.into_iter().try_for_each(|mds| self.group.start(mds))?;
        self.until_all_serve().await?;
        tokio::time::sleep(self.runtime).await;
        self.end_scene("all restarted", RESTART_TARGET_S).await.map(drop)
    }

    async fn add_host(&mut self) -> Result<()> {
        let first = self.size.servers();
        for number in first..first + SERVERS_PER_HOST {
            let server = population::server(population::config(number, self.group.cluster, &self.group.addrs), &[])?;
            self.fleet.with(move |fleet, _| fleet.add_server(server)).await?;
        }
        let since = Instant::now();
        let moved = |all: Vec<Running>| all.iter().filter(|it| it.number >= first).map(|it| it.replicas).sum::<u64>();
        while moved(self.running().await?) == 0 && since.elapsed() < 2 * FIRST_MOVE_TARGET {
            tokio::time::sleep(POLL).await;
        }
        let [took, target] = [since.elapsed(), FIRST_MOVE_TARGET].map(|time| time.as_secs_f64());
        self.line("host added: first replica arrives", took, "s", target, String::new());
        tokio::time::sleep(self.runtime).await;
        let moved = moved(self.running().await?);
        let note = format!("to the new host within {} s", since.elapsed().as_secs());
        self.lines.push(Line::new("host added: replicas moved", moved as f64, "", Goal::AtLeast, 1.0, note));
        self.end_scene("host added", PAUSE_TARGET_S).await.map(drop)
    }

    /// Adds the lines that every scene has. Returns the commands and the bytes that were logged in a second.
    async fn end_scene(&mut self, name: &str, pause_target_s: f64) -> Result<[f64; 2]> {
        let seen = self.observer.take().await;
        let (written, failures) = self.fleet.with(|fleet, _| (fleet.written(), fleet.failures.clone())).await?;
        if let Some(reason) = failures.first() {
            bail!("a chunk server has ended: {reason}");
        }
        let writes = (written - std::mem::replace(&mut self.written, written)) as f64 / seen.seconds;
        let rates = seen.log.map_or([f64::NAN; 2], |sums| sums.map(|sum| sum as f64 / seen.seconds));
        let seconds = seen.seconds;
        let commits = rates[0];
        let kib = rates[1] / 1024.0;
        let note =
            format!("for {seconds:.0} s, a second: {commits:.0} commits, {kib:.1} KiB of log, {writes:.0} writes");
        self.line(&format!("{name}: longest call"), seen.pause.as_secs_f64(), "s", pause_target_s, note);
        let wrongly = seen.marked_down.difference(&self.killed).count();
        self.line(&format!("{name}: wrongly marked down"), wrongly as f64, "", 0.0, String::new());
        if wrongly > 0 {
            for event in seen.events.iter().take(EVENTS_SHOWN_MAX) {
                let after = Duration::from_nanos(event.wall_ns.saturating_sub(seen.events[0].wall_ns));
                eprintln!("  +{:.1} s {} {}", after.as_secs_f64(), event.code, event.text);
            }
        }
        let expected = std::mem::take(&mut self.elections_due);
        let elections = seen.events.iter().filter(|event| event.code == "JRN-1036").count();
        self.line(&format!("{name}: elections"), elections as f64, "", expected, String::new());
        Ok(rates)
    }

    /// Ends a scene in which no replica moves, so that the log should carry little but the writers' reports.
    async fn end_quiet_scene(&mut self, name: &str) -> Result<()> {
        let [commits, bytes] = self.end_scene(name, PAUSE_TARGET_S).await?;
        let servers = self.size.servers() as f64;
        let writers = self.size.writers as f64;
        let note = "the target allows 2 for each writer, and 0.2 for each chunk server".to_owned();
        self.line(&format!("{name}: commits"), commits, "/s", 30.0 + 2.0 * writers + servers / 5.0, note);
        let target = 2.0 + 0.5 * writers + servers / 20.0;
        self.line(&format!("{name}: log"), bytes / 1024.0, "KiB/s", target, String::new());
        Ok(())
    }

    fn line(&mut self, name: &str, value: f64, unit: &'static str, target: f64, note: String) {
        eprintln!("{name}: {value:.1} {unit}  {note}");
        self.lines.push(Line::new(name, value, unit, Goal::AtMost, target, note));
    }

    async fn running(&self) -> Result<Vec<Running>> {
        self.fleet.with(|fleet: &mut Fleet, _| fleet.running()).await
    }

    async fn kill(&mut self, is_hit: impl Fn(usize) -> bool) -> Result<Vec<Running>> {
        let servers: Vec<Running> = self.running().await?.into_iter().filter(|it| is_hit(it.number)).collect();
        self.killed.extend(servers.iter().filter_map(|server| server.cs));
        let numbers: Vec<usize> = servers.iter().map(|server| server.number).collect();
        self.fleet.with(move |fleet, out| numbers.into_iter().for_each(|number| fleet.kill(number, out))).await?;
        Ok(servers)
    }

    async fn set_offline_timeout(&self, seconds: u64) -> Result<()> {
        let pairs = vec![("mds.wd.offline_tout".to_owned(), seconds.to_string())];
        self.observer.client.call(MdsRequest::ConfigSet { pairs }).await.context("set the offline timeout").map(drop)
    }

    /// False when the patience has run out.
    async fn until(&self, is_reached: impl Fn(&ClusterStat) -> bool) -> bool {
        let begun = Instant::now();
        while !self.observer.stat().await.is_some_and(|stat| is_reached(&stat)) {
            if begun.elapsed() > PATIENCE {
                eprintln!("the cluster has not come to rest in {} s", PATIENCE.as_secs());
                return false;
            }
            tokio::time::sleep(POLL).await;
        }
        true
    }

    async fn until_all_serve(&self) -> Result<()> {
        let begun = Instant::now();
        while begun.elapsed() < PATIENCE && !self.running().await?.iter().all(|server| server.is_admitted) {
            tokio::time::sleep(POLL).await;
        }
        let running = self.running().await?.len();
        self.until(|stat| stat.cs.iter().filter(|info| info.state.serves()).count() == running).await;
        Ok(())
    }
}

fn is_any_offline(stat: &ClusterStat) -> bool {
    stat.cs.iter().any(|info| info.state == CsState::Offline)
}

fn is_whole(stat: &ClusterStat) -> bool {
    !stat.counting && stat.chunks.healthy + stat.chunks.overcommitted == stat.chunks.total
}

fn unless(ended: bool) -> &'static str {
    if ended { "" } else { "; NOT FINISHED" }
}
