//! The agreed time, with one wrong clock and with a step of all.

use super::{GUESTS, go_on, nodes_of};
use crate::checkers::shadow::Broken;
use crate::scenario::Verdict;
use crate::scenario::overload::{Run, require};
use crate::world::{NodeIndex, SECOND};
use cairn_wire::mds::clocks::{ClockRequest, ClockStatus, ExpiryHold};
use cairn_wire::mds::{MdsReply, MdsRequest};

const DAY_NS: i64 = 24 * 3600 * SECOND as i64;

fn clock_status(run: &mut Run) -> Result<ClockStatus, Box<Broken>> {
    let reply = run.scenario.call_through(0, MdsRequest::Clock(ClockRequest::Status))?;
    let MdsReply::Clocks(status) = reply else { unreachable!("{reply:?}") };
    Ok(status)
}

/// Whether the guest of each host may delete by its own clock.
fn expiry(run: &mut Run) -> Result<Vec<Result<(), ExpiryHold>>, Box<Broken>> {
    let status = clock_status(run)?;
    let cluster = &run.scenario.cluster;
    let clocks = cluster.clients.iter().map(|node| cluster.world.local_now(*node).wall_ns);
    Ok(clocks.map(|own_ns| status.expiry_time(own_ns).map(drop)).collect())
}

fn shift(run: &mut Run, nodes: Vec<NodeIndex>, offset_ns: i64) -> Verdict {
    for node in nodes {
        run.world().set_clock(node, 0, offset_ns);
    }
    go_on(run, &[0, 1, 2], 8 * SECOND, SECOND)
}

pub(super) fn wrong_clocks(run: &mut Run) -> Verdict {
    let host = run.rng.below(GUESTS as u64) as usize;
    let offset_ns = run.pick(&[-400, 2, 1000]) * DAY_NS;
    run.note(format!("the clock of host {host} is off by {} days", offset_ns / DAY_NS));
    shift(run, nodes_of(run, host), offset_ns)?;
    let found = expiry(run)?;
    let is_right = |(guest, result): (usize, &Result<(), ExpiryHold>)| match result {
        Ok(()) => guest != host,
        Err(hold) => guest == host && matches!(hold, ExpiryHold::WrongClock(_)),
    };
    require(found.iter().enumerate().all(is_right), || format!("with one wrong clock, expiry is {found:?}"))?;
    let wrong = clock_status(run)?.wrong;
    let is_named = wrong.iter().any(|clock| clock.host == format!("cs{host}"));
    let are_own = wrong.iter().all(|clock| clock.host.ends_with(&host.to_string()));
    require(is_named && are_own, || format!("the wrong clocks are {wrong:?}"))?;

    shift(run, run.scenario.cluster.all_nodes(), offset_ns)?;
    let found = expiry(run)?;
    let is_held = found.iter().all(|result| matches!(result, Err(ExpiryHold::Step(_))));
    require(is_held, || format!("after a step of all clocks, expiry is {found:?}"))?;
    run.scenario.call_through(0, MdsRequest::Clock(ClockRequest::Confirm))?;
    let found = expiry(run)?;
    require(found.iter().all(Result::is_ok), || format!("after the confirmation, expiry is {found:?}"))
}
