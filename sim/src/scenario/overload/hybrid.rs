//! A volume with one replica on an SSD and two on hard disks, under a guest whose every read is checked.

use super::slow_servers::guest;
use super::{Layout, Run, SEEDS_FROM, perform, plan, require};
use crate::run::Options;
use crate::scenario::{END_WITHIN, Scenario, Verdict};
use crate::world::{MS, SECOND};
use cairn_stdx::Rng;
use cairn_wire::mds::MdsRequest;
use cairn_wire::mds::catalog::{CatalogRequest, VolumeChange};
use cairn_wire::mds::qos::{FAST_TIER, Qos};

const SSD: usize = 3;
const SEEK: u64 = 20 * MS;

fn wait_for_layout(run: &mut Run) -> Verdict {
    let ssd = run.scenario.cluster.cs[SSD].id.expect("it has registered");
    run.wait("each chunk has its fast replica", END_WITHIN, |run| {
        let sets = run.watch.sets(&mut run.scenario);
        sets.iter().all(|(_, servers)| servers.len() == 3 && servers.contains(&ssd)) && run.scenario.is_converged()
    })
}

/// Lets the guest read for a while. At the end, either nearly all reads or none are too quick for a hard disk.
fn require_reads(run: &mut Run, are_fast: bool, when: &str) -> Verdict {
    run.traffic.stop();
    run.traffic.start([guest(false)]);
    run.pass(6 * SECOND)?;
    let since = run.now();
    run.pass(2 * SECOND)?;
    let latencies = run.traffic.latencies(since);
    let count = latencies.len();
    let fast_count = latencies.iter().filter(|latency| **latency < SEEK).count();
    let is_right = if are_fast { 20 * fast_count >= 19 * count } else { fast_count == 0 };
    require(count >= 20 && is_right, || format!("{when}, {fast_count} of {count} reads were fast"))
}

fn play(run: &mut Run) -> Verdict {
    run.kill(SSD)?;
    run.scenario.cluster.set_tier(SSD, 1);
    run.restart(SSD);
    run.fill(Layout::SMALL.volume_size)?;
    for index in 0..SSD {
        let node = run.server(index);
        run.world().nodes[node.0].disk_delay_ns = SEEK;
    }
    require_reads(run, false, "on one tier")?;

    run.traffic.start([guest(true)]);
    let volume = run.scenario.volumes[0].info.volume;
    let change = VolumeChange { tags: Qos([(FAST_TIER.to_owned(), 1)].into()).to_tags(), ..VolumeChange::default() };
    run.ask(MdsRequest::Catalog(CatalogRequest::Change { volume, change }));
    wait_for_layout(run)?;
    require_reads(run, true, "after the change")?;

    for misses_writes in [false, true] {
        run.traffic.start(misses_writes.then(|| guest(true)));
        run.kill(SSD)?;
        require_reads(run, false, "without the SSD")?;
        run.restart(SSD);
        wait_for_layout(run)?;
        require_reads(run, true, "after its return")?;
    }
    run.traffic.stop();
    run.world().nodes.iter_mut().for_each(|node| node.disk_delay_ns = 0);
    Ok(())
}

#[test]
fn reads_go_to_the_fast_replica_and_to_the_others_while_it_is_away() {
    let mut plan = plan(Layout::SMALL);
    // The guest's host has a hard disk, which must not win for being local.
    plan.shape.is_hyperconverged = true;
    let scenario = Scenario::with_plan(SEEDS_FROM, plan, &Options::default());
    let outcome = perform(scenario, Rng::new(SEEDS_FROM), "Hybrid".to_owned(), Box::new(play));
    assert!(outcome.broken.is_none(), "{:?}", outcome.broken);
}
