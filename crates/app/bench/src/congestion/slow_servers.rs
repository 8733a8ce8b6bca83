//! What a chunk server costs that hangs, is slow, flaps, or is known to be down. Signals make it so.

use super::{MIB, configure, first_chunk};
use crate::load::{self, Direction, Shape};
use crate::recovery::{Lab, wait_until, wait_until_whole};
use crate::report::{Goal, Line};
use crate::suite::create_volume;
use anyhow::{Context, Result};
use cairn_client::{LocalClient, LocalVolume};
use cairn_command::context::{Context as Cluster, stat};
use cairn_env::block::BlockOp;
use cairn_types::CsId;
use cairn_wire::mds::{CsInfo, SessionKind};
use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::time::sleep;

const VOLUME: &str = "bench-slow";
const SPAN: u64 = 16 * MIB;
/// A server that is not named by then never will be.
const NAMED_MAX: Duration = Duration::from_secs(90);

/// A chunk server of the volume. It runs again when this is dropped.
struct Victim<'a> {
    lab: &'a Lab,
    cs: CsId,
    number: usize,
}

impl<'a> Victim<'a> {
    /// The server of the volume's replica at `place`.
    async fn new(client: &LocalClient, lab: &'a Lab, place: usize) -> Result<Self> {
        let cs = first_chunk(client, VOLUME).await?.replicas.get(place).context("a replica is missing")?.cs;
        Ok(Self { lab, cs, number: lab.number(&info(client, cs).await?)? })
    }

    async fn stop_for(&self, length: Duration) -> Result<()> {
        self.lab.signal(self.number, libc::SIGSTOP)?;
        sleep(length).await;
        self.resume()
    }

    fn resume(&self) -> Result<()> {
        self.lab.signal(self.number, libc::SIGCONT).map(drop)
    }
}

impl Drop for Victim<'_> {
    fn drop(&mut self) {
        let _ = self.resume();
    }
}

async fn info(client: &LocalClient, cs: CsId) -> Result<CsInfo> {
    stat(client).await?.cs.into_iter().find(|info| info.cs == cs).context("the server is gone")
}

pub(super) async fn measure(cluster: &Cluster, client: &LocalClient, lines: &mut Vec<Line>) -> Result<()> {
    let mut lab = Lab::new(std::env::var_os("CAIRN_QUICKSTART_DIR").context("this is no quickstart")?.into())?;
    create_volume(client, VOLUME, SPAN).await?;
    let volume = load::open(client, VOLUME).await?;
    load::fill(&volume, SPAN).await?;
    late_reads(client, &lab, &volume, lines).await?;
    for (cause, stopped_ms, running_ms) in [("slow", 1000, 100), ("flapping", 5000, 3000)] {
        let victim = Victim::new(client, &lab, 0).await?;
        let turns = [stopped_ms, running_ms].map(Duration::from_millis);
        stutter(client, &volume, &victim, cause, turns, lines).await?;
        // The next scene needs a spare server too.
        configure(client, "mds.wd.probation_max", 0).await?;
        let is_over = async || Ok(info(client, victim.cs).await?.stats.flags.probation().is_none());
        wait_until("the probation has ended", is_over).await?;
        configure(client, "mds.wd.probation_max", 1800).await?;
        wait_until_whole(client).await?;
    }
    load::release(volume).await;
    let all_up = first_write(cluster).await?;
    let Victim { cs, number, .. } = Victim::new(client, &lab, 0).await?;
    lab.kill(number)?;
    wait_until("the server is known to be down", async || Ok(!info(client, cs).await?.state.serves())).await?;
    let one_down = first_write(cluster).await?;
    let name = "server known to be down: first write of a fresh client";
    lines.push(Line::new(name, one_down, "ms", Goal::AtMost, 200.0, format!("{all_up:.0} ms with all servers")));
    Ok(())
}

/// Each server of the volume hangs in turn, for less time than makes it a failed one.
async fn late_reads(client: &LocalClient, lab: &Lab, volume: &LocalVolume, lines: &mut Vec<Line>) -> Result<()> {
    let mut worst_us: f64 = 0.0;
    for place in 0..3 {
        let victim = Victim::new(client, lab, place).await?;
        // It outlasts the time for which a late server is avoided.
        let shape = Shape { duration: Duration::from_secs(7), ..Shape::random(Direction::Read, 8) };
        let hang = async {
            sleep(Duration::from_secs(1)).await;
            victim.stop_for(Duration::from_secs(2)).await
        };
        worst_us = worst_us.max(tokio::try_join!(load::drive(volume, &shape, SPAN), hang)?.0.max_us);
    }
    lines.push(Line::new(
        "server hangs for 2 s: slowest read",
        worst_us / 1e3,
        "ms",
        Goal::AtMost,
        200.0,
        String::new(),
    ));
    Ok(())
}

/// A server is stopped and runs by turns, under a writer.
async fn stutter(
    client: &LocalClient,
    volume: &LocalVolume,
    victim: &Victim<'_>,
    cause: &str,
    [stopped, running]: [Duration; 2],
    lines: &mut Vec<Line>,
) -> Result<()> {
    let writes = |seconds: u64| Shape { duration: Duration::from_secs(seconds), ..Shape::random(Direction::Write, 1) };
    let before = load::drive(volume, &writes(3), SPAN).await?;
    let begun = Instant::now();
    let is_named = Rc::new(Cell::new(false));
    let watch = async {
        while info(client, victim.cs).await?.stats.flags.probation().is_none() && begun.elapsed() < NAMED_MAX {
            sleep(Duration::from_millis(200)).await;
        }
        is_named.set(true);
        Ok(begun.elapsed())
    };
    let measure = async {
        let endless = writes(2 * NAMED_MAX.as_secs());
        let (named, _) = tokio::try_join!(watch, load::drive_until(volume, &endless, SPAN, &is_named))?;
        load::drive(volume, &writes(5), SPAN).await?;
        anyhow::Ok((named, load::drive(volume, &writes(10), SPAN).await?))
    };
    let hinder = async {
        loop {
            victim.stop_for(stopped).await?;
            sleep(running).await;
        }
    };
    let (named, after) = tokio::select! { outcome = measure => outcome, failed = hinder => failed }?;
    victim.resume()?;
    let note = format!("stopped for {stopped:?}, then running for {running:?}");
    lines.push(Line::new(&format!("{cause} server: on probation"), named.as_secs_f64(), "s", Goal::AtMost, 30.0, note));
    let name = format!("{cause} server: write latency then");
    let ratio = after.mean_us / before.mean_us;
    let note =
        format!("mean {:.0} us against {:.0} us; worst {:.0} ms", after.mean_us, before.mean_us, after.max_us / 1e3);
    lines.push(Line::new(&name, ratio, "x", Goal::AtMost, 3.0, note));
    Ok(())
}

/// Milliseconds in which a new session opens the volume and writes a block.
async fn first_write(cluster: &Cluster) -> Result<f64> {
    let client = LocalClient::connect(cluster.client_config(SessionKind::Client, "benchmark")?).await?;
    let begun = Instant::now();
    let volume = load::open(&client, VOLUME).await?;
    volume.run(BlockOp::Write { offset: 0, data: cairn_env::Buf::copy_from(&[1; 4096]), fua: false }).await?;
    let took = begun.elapsed();
    load::release(volume).await;
    client.close().await?;
    Ok(took.as_secs_f64() * 1e3)
}
