//! The suite `pauses`: the longest request that a guest sees in each kind of upkeep and failure.
//!
//! It runs in a quickstart cluster of its own. One guest uses a volume through vhost-user, and two use another one
//! through an iSCSI gateway each. The events follow one another under that load.

mod front_ends;
mod guests;
mod initiator;

use super::recovery::{Lab, wait_until_whole};
use super::report::{Goal, Line};
use super::{BenchArgs, load, report_of, suite};
use anyhow::{Context as _, Result, ensure};
use cairn_command::context::{Context, stat};
use cairn_command::report::Report;
use cairn_wire::mds::{CsInfo, CsState, MdsRequest};
use clap::ValueEnum;
use front_ends::{FrontEnds, VHOST_VOLUME, VOLUMES, cairn};
use guests::Guests;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const VOLUME_SIZE: u64 = 64 << 20;
/// The load is watched for so long after each step, because much of the work follows the command.
const AFTERMATH: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(45);
/// The number of the chunk server that `rebalance` adds.
const NEW_SERVER: usize = 5;

/// What happens under the load, in the order of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Event {
    /// Nothing happens, for comparison.
    Calm,
    /// A snapshot is taken.
    Snapshot,
    /// A snapshot is deleted.
    SnapshotDelete,
    /// The volumes are backed up to a directory.
    Backup,
    /// The chunk servers scrub at their highest rate.
    Scrub,
    /// The volumes go to two replicas, and back to three.
    Replicas,
    /// A chunk server is stopped in order, and started again.
    CsStop,
    /// The metadata leader is stopped in order, and started again.
    LeaderStop,
    /// The iSCSI gateway that holds the volume is stopped in order.
    GatewayStop,
    /// A chunk server is killed, and started again.
    CsKill,
    /// The metadata leader is killed, and started again.
    LeaderKill,
    /// The vhost-user server is killed, and started again at once.
    HolderRestart,
    /// The gateway that holds the volume is killed, and another on its host takes over.
    HolderKill,
    /// That gateway is frozen. Like a host that is gone, it neither answers nor resets a connection.
    HostGone,
    /// A chunk server is added, and gets replicas.
    Rebalance,
    /// A chunk server is drained and removed.
    Drain,
    /// The volumes are erasure-coded.
    Seal,
}

impl Event {
    fn word(self) -> String {
        self.to_possible_value().expect("no event is hidden").get_name().to_owned()
    }

    fn target_ms(self) -> f64 {
        match self {
            Self::CsKill | Self::LeaderKill => 700.0,
            Self::HolderRestart | Self::HolderKill => 1000.0,
            Self::HostGone => 5000.0,
            _ => 100.0,
        }
    }
}

/// Runs the suite, always in a quickstart cluster of its own.
pub fn run(context: &Context, args: &BenchArgs) -> Result<Report> {
    let is_chosen = |event: &Event| args.events.is_empty() || args.events.contains(event);
    let events: Vec<Event> = Event::value_variants().iter().copied().filter(is_chosen).collect();
    let executable = suite::executable(args)?;
    if !suite::is_in_own_quickstart() {
        let list = events.iter().map(|event| event.word()).collect::<Vec<_>>().join(",");
        let path = executable.to_str().context("the path of the executable is not UTF-8")?;
        let words = ["bench", "--suite", "pauses", "--events", &list, "--executable", path];
        return suite::run_in_quickstart(context, args, &["--no-mount", "--cs-size", "768M"], &words);
    }
    let dir = PathBuf::from(std::env::var_os("CAIRN_QUICKSTART_DIR").context("read CAIRN_QUICKSTART_DIR")?);
    super::awake::hold();
    make_volumes(context, &executable)?;
    let front_ends = FrontEnds::start(&executable, &dir)?;
    let mut stage = Stage {
        context,
        guests: Guests::start(&front_ends.places),
        front_ends,
        chunk_servers: Lab::of(dir.clone(), "cs", executable.clone())?,
        metadata_servers: Lab::of(dir.clone(), "mds", executable.clone())?,
        executable,
        dir,
    };
    let mut lines = Vec::new();
    let mut outcome = Ok(());
    for event in events {
        match stage.measure(event).with_context(|| format!("event {}", event.word())) {
            Ok(more) => lines.extend(more),
            Err(error) => {
                outcome = Err(error);
                break;
            }
        }
    }
    Ok(report_of(&lines)?.checked(outcome))
}

fn make_volumes(context: &Context, executable: &std::path::Path) -> Result<()> {
    for name in VOLUMES {
        cairn(executable, &["volume", "create", name, &VOLUME_SIZE.to_string(), "--chunk-size", "4M"])?;
        context.block_on(async |client| {
            let volume = load::open(&client, name).await?;
            load::fill(&volume, VOLUME_SIZE).await.context("fill the volume")?;
            load::release(volume).await;
            Ok(())
        })?;
    }
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "waiting for other processes")]
fn sleep(duration: Duration) {
    std::thread::sleep(duration);
}

fn wait_until(what: &str, period: Duration, mut is_so: impl FnMut() -> Result<bool>) -> Result<()> {
    let begun = Instant::now();
    while !is_so()? {
        ensure!(begun.elapsed() < PATIENCE, "waited {} s until {what}", PATIENCE.as_secs());
        sleep(period);
    }
    Ok(())
}

/// The cluster under its load.
struct Stage<'a> {
    context: &'a Context,
    guests: Guests,
    front_ends: FrontEnds,
    chunk_servers: Lab,
    metadata_servers: Lab,
    executable: PathBuf,
    dir: PathBuf,
}

impl Stage<'_> {
    fn measure(&mut self, event: Event) -> Result<Vec<Line>> {
        self.prepare(event)?;
        self.guests.begin()?;
        self.play(event)?;
        self.watch()?;
        let line = |(way, latencies): (&str, Vec<Duration>)| {
            let ms = |index: usize| latencies[index].as_secs_f64() * 1000.0;
            let count = latencies.len();
            let longest = ms(count - 1);
            let p999 = ms((count * 999).div_ceil(1000) - 1);
            let name = format!("{}, {way}", event.word());
            let note = format!("p99.9 {p999:.2} ms of {count} requests");
            eprintln!("{name}: longest {longest:.1} ms, {note}");
            Line::new(&format!("{name}: longest request"), longest, "ms", Goal::AtMost, event.target_ms(), note)
        };
        Ok(self.guests.take_latencies().into_iter().map(line).collect())
    }

    /// What an event needs, and is not measured.
    fn prepare(&mut self, event: Event) -> Result<()> {
        self.front_ends.start_missing()?;
        self.guests.set_frozen(None);
        match event {
            Event::SnapshotDelete => self.for_volumes(&["snapshot", "create", "{}", "doomed"]),
            Event::Backup => {
                let target = self.dir.join("backups");
                std::fs::create_dir_all(&target)?;
                self.cairn(&["backup", "target", "create", "pauses", &target.to_string_lossy()])
            }
            Event::Rebalance => self.chunk_servers.make_server(NEW_SERVER),
            _ => Ok(()),
        }
    }

    fn play(&mut self, event: Event) -> Result<()> {
        match event {
            Event::Calm => self.watch(),
            Event::Snapshot => self.for_volumes(&["snapshot", "create", "{}", "kept"]),
            Event::SnapshotDelete => {
                self.for_volumes(&["snapshot", "delete", "--yes", "{}@doomed"])?;
                self.watch()
            }
            Event::Backup => self.for_volumes(&["backup", "create", "{}"]),
            Event::Scrub => {
                self.configure("mds.wd.verify_chunks", 10_000)?;
                sleep(3 * AFTERMATH);
                self.configure("mds.wd.verify_chunks", 2)
            }
            Event::Replicas => ["replicas=2", "replicas=3"].into_iter().try_for_each(|pair| {
                self.for_volumes(&["volume", "set", "{}", pair])?;
                self.watch()?;
                self.wait_until_whole()
            }),
            Event::CsStop => self.restart_chunk_server(libc::SIGTERM),
            Event::CsKill => self.restart_chunk_server(libc::SIGKILL),
            Event::LeaderStop => self.restart_leader(libc::SIGTERM),
            Event::LeaderKill => self.restart_leader(libc::SIGKILL),
            Event::GatewayStop => self.front_ends.end_holder(libc::SIGTERM),
            Event::HolderKill => self.front_ends.end_holder(libc::SIGKILL),
            Event::HostGone => {
                self.guests.set_frozen(Some(self.front_ends.freeze_holder()?));
                Ok(())
            }
            Event::HolderRestart => {
                self.front_ends.kill_vhost()?;
                self.guests.note_vhost_restart();
                self.front_ends.start_vhost().with_context(|| format!("serve {VHOST_VOLUME} again"))
            }
            Event::Rebalance => self.rebalance(),
            Event::Drain => self.cairn(&["cs", "delete", "--wait", &self.fullest()?.cs.0.to_string()]),
            Event::Seal => {
                self.for_volumes(&["volume", "set", "{}", "encoding=2+1"])?;
                self.for_volumes(&["volume", "seal", "--wait", "{}"])
            }
        }
    }

    /// Lets the load run for a while, and until no request of that time is left.
    fn watch(&self) -> Result<()> {
        sleep(AFTERMATH);
        self.guests.wait_for_progress()
    }

    fn cairn(&self, words: &[&str]) -> Result<()> {
        cairn(&self.executable, words).map(drop)
    }

    /// Runs a command for each volume, whose name replaces `{}`.
    fn for_volumes(&self, words: &[&str]) -> Result<()> {
        VOLUMES.into_iter().try_for_each(|name| {
            let words: Vec<String> = words.iter().map(|word| word.replace("{}", name)).collect();
            self.cairn(&words.iter().map(String::as_str).collect::<Vec<_>>())
        })
    }

    fn configure(&self, key: &str, value: u64) -> Result<()> {
        let request = MdsRequest::ConfigSet { pairs: vec![(key.to_owned(), value.to_string())] };
        self.context.block_on(async |client| Ok(client.call(request).await.map(drop)?))
    }

    fn wait_until_whole(&self) -> Result<()> {
        self.context.block_on(async |client| wait_until_whole(&client).await)
    }

    fn active(&self) -> Result<Vec<CsInfo>> {
        let servers = self.context.block_on(async |client| Ok(stat(&client).await?.cs))?;
        Ok(servers.into_iter().filter(|info| info.state == CsState::Active).collect())
    }

    fn fullest(&self) -> Result<CsInfo> {
        self.active()?.into_iter().max_by_key(|info| info.stats.used).context("no chunk server is active")
    }

    fn restart_chunk_server(&mut self, signal: libc::c_int) -> Result<()> {
        let victim = self.fullest()?;
        let number = self.chunk_servers.number(&victim)?;
        self.chunk_servers.end(number, signal)?;
        let is_active = |stage: &Self| Ok(stage.active()?.iter().any(|info| info.cs == victim.cs));
        wait_until("the server is missed", AFTERMATH / 2, || is_active(self).map(|is: bool| !is))?;
        self.chunk_servers.start(number)?;
        wait_until("the server is back", AFTERMATH / 2, || is_active(self))?;
        self.wait_until_whole()
    }

    fn restart_leader(&mut self, signal: libc::c_int) -> Result<()> {
        let status = |stage: &Self| stage.context.block_on(async |client| stat(&client).await);
        let before = status(self)?;
        let leader = before.mds.iter().find(|info| Some(info.mds) == before.leader).context("nobody leads")?;
        let number = self.metadata_servers.number_of(&leader.repository)?;
        self.metadata_servers.end(number, signal)?;
        self.watch()?;
        wait_until("another server leads", AFTERMATH / 2, || Ok(status(self)?.leader != before.leader))?;
        self.metadata_servers.start(number)?;
        self.watch()?;
        wait_until("the server is back", AFTERMATH / 2, || Ok(status(self)?.mds_silent.is_empty()))
    }

    fn rebalance(&mut self) -> Result<()> {
        self.configure("mds.rebalance.gap", 1)?;
        self.chunk_servers.start(NEW_SERVER)?;
        wait_until("the new server has replicas", AFTERMATH / 2, || {
            let is_new = |info: &CsInfo| self.chunk_servers.number(info).is_ok_and(|number| number == NEW_SERVER);
            Ok(self.active()?.iter().any(|info| is_new(info) && info.stats.chunks > 0))
        })?;
        self.watch()?;
        self.configure("mds.rebalance.gap", 100)?;
        self.wait_until_whole()
    }
}
