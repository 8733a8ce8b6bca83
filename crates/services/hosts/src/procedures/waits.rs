//! Waiting for what removals of chunk servers need and begin: a silent server that may return, one that is emptied,
//! chunks that get the copies they lack.
//!
//! The cluster is looked at once a second. What a look means is decided by `DrainWatch` and `CopyWatch`, which
//! make no calls.

use super::HostContext;
use anyhow::{Error, Result, anyhow, bail};
use cairn_admin::cluster::{stat, state_word, topology};
use cairn_admin::servers::{self, Removal};
use cairn_client::LocalClient;
use cairn_types::CsId;
use cairn_wire::mds::{ChunkCounts, ClusterStat, CsInfo, CsState, MdsError};
use std::time::Duration;

const BETWEEN_LOOKS: Duration = Duration::from_secs(1);

/// How often in a row chunks must be seen to get no copies before that is believed: what stops them may end with the
/// removal.
const STUCK_LOOKS: u32 = 3;

/// How often in a row a drain must be seen to stand still before the reason is looked for, or a server to be silent
/// before it counts as lost: a restart takes less.
const DRAIN_LOOKS: u32 = 15;

/// Waits until no chunk lacks a copy, after a server was dropped: until then the next one to go may have the last.
pub fn until_copied(context: &dyn HostContext, cs: CsId) -> Result<()> {
    context.block_on(async |client| {
        let mut copies = CopyWatch::default();
        loop {
            match copies.look(&stat(&client).await?) {
                CopyNews::All => return Ok(()),
                CopyNews::Never { lacking, why } => bail!(
                    "{cs} is removed, but {lacking} chunks lack replicas and cannot be repaired: {why}. Remove no \
                     other server until they are repaired"
                ),
                CopyNews::Lacking(count) => {
                    say!(context, "{cs} is removed; waiting for {count} chunks that lack replicas")
                }
                CopyNews::Same => {}
            }
            tokio::time::sleep(BETWEEN_LOOKS).await;
        }
    })
}

/// What a look at the copies of all chunks means.
#[derive(PartialEq, Eq, Debug)]
enum CopyNews {
    All,
    /// So many chunks lack copies, which is news.
    Lacking(u64),
    Same,
    /// They will get none.
    Never {
        lacking: u64,
        why: String,
    },
}

/// What the looks so far have shown of copies that are lacking.
#[derive(Default)]
struct CopyWatch {
    told: Option<u64>,
    stuck_looks: u32,
}

impl CopyWatch {
    fn look(&mut self, stat: &ClusterStat) -> CopyNews {
        let lacking = lacking(stat);
        if lacking == 0 && !stat.counting {
            return CopyNews::All;
        }
        let stuck = why_stuck(stat);
        self.stuck_looks = if stuck.is_some() { self.stuck_looks + 1 } else { 0 };
        if let Some(why) = stuck.filter(|_| self.stuck_looks >= STUCK_LOOKS) {
            return CopyNews::Never { lacking, why };
        }
        let is_news = lacking > 0 && self.told.replace(lacking) != Some(lacking);
        if is_news { CopyNews::Lacking(lacking) } else { CopyNews::Same }
    }
}

/// Chunks that lack copies and can still get them: where no server is away, those out of reach were given up.
fn lacking(stat: &ClusterStat) -> u64 {
    let ChunkCounts { blocked, urgent, degraded, standby, offline, .. } = stat.chunks;
    let is_away = |info: &CsInfo| !info.state.serves() && info.state != CsState::Dropped;
    blocked + urgent + degraded + standby + if stat.cs.iter().any(is_away) { offline } else { 0 }
}

/// Why chunks that lack copies get none, as things stand; none while any copy is being made.
fn why_stuck(stat: &ClusterStat) -> Option<String> {
    if stat.chunks.replicating > 0 {
        return None;
    }
    let may_return = stat.cs.iter().any(|info| info.state == CsState::Inactive);
    // What is still being counted may lack copies that can be made.
    let all_offline = !stat.counting && lacking(stat) == stat.chunks.offline && !may_return;
    stat.stuck.clone().or_else(|| all_offline.then(|| "no server that has them is reachable".to_owned()))
}

/// Waits until a server is empty. One that is `replaced` is given up when it goes offline meanwhile: until then it may
/// only be starting anew, with good copies.
pub fn until_drained(context: &dyn HostContext, cs: CsId, replaced: bool) -> Result<()> {
    context.block_on(async |client| {
        let mut drain = DrainWatch { replaced, seen: None, same_looks: 0 };
        let mut refused = None::<String>;
        loop {
            let (_, servers) = topology(&client).await?;
            match drain.look(servers.iter().find(|info| info.cs == cs)) {
                DrainNews::Done => return Ok(()),
                DrainNews::Cancelled => bail!("the removal of {cs} was cancelled"),
                DrainNews::Changed(info) => tell_drain(context, info),
                DrainNews::Same => {}
                DrainNews::StandsStill(info) => check_drain_moves(&client, info).await?,
                DrainNews::IsLost => {
                    let Some(why) = give_up(context, &client, cs).await? else { return Ok(()) };
                    if refused.as_ref() != Some(&why) {
                        say!(context, "waiting for {cs}: {why}");
                        refused = Some(why);
                    }
                }
            }
            tokio::time::sleep(BETWEEN_LOOKS).await;
        }
    })
}

/// What a look at a server that is being emptied means.
#[derive(PartialEq, Eq, Debug)]
enum DrainNews<'a> {
    Done,
    Cancelled,
    /// Its state has changed, or how much is left.
    Changed(&'a CsInfo),
    Same,
    /// It answers, and nothing has left it for long.
    StandsStill(&'a CsInfo),
    /// It does not come back, and another disk takes its place.
    IsLost,
}

/// What the looks so far have shown of a server that is being emptied.
struct DrainWatch {
    replaced: bool,
    seen: Option<(CsState, u64)>,
    same_looks: u32,
}

impl DrainWatch {
    fn look<'a>(&mut self, info: Option<&'a CsInfo>) -> DrainNews<'a> {
        let Some(info) = info.filter(|info| info.state != CsState::Dropped) else { return DrainNews::Done };
        if !info.draining {
            return DrainNews::Cancelled;
        }
        let answers = info.state == CsState::Draining;
        let seen = (info.state, if answers { info.stats.chunks } else { 0 });
        if self.seen.replace(seen) != Some(seen) {
            self.same_looks = 1;
            return DrainNews::Changed(info);
        }
        self.same_looks += 1;
        if self.same_looks < DRAIN_LOOKS {
            return DrainNews::Same;
        }
        self.same_looks = 0;
        match info.state {
            CsState::Draining => DrainNews::StandsStill(info),
            CsState::Inactive => DrainNews::Same,
            _ if self.replaced => DrainNews::IsLost,
            _ => DrainNews::Same,
        }
    }
}

/// Drops a silent server, or says why that cannot be done yet.
async fn give_up(context: &dyn HostContext, client: &LocalClient, cs: CsId) -> Result<Option<String>> {
    let refused = refusal(servers::drop_unreachable(client, cs).await)?;
    if refused.is_none() {
        say!(context, "{cs} did not come back: its replicas are declared lost");
    }
    Ok(refused)
}

/// Why something cannot be done yet, if the cluster says so: that may change, other errors do not.
fn refusal(answer: Result<(), MdsError>) -> Result<Option<String>, MdsError> {
    match answer {
        Ok(()) => Ok(None),
        Err(MdsError::Refused(why)) => Ok(Some(why)),
        Err(error) => Err(error),
    }
}

/// Says how far a drain is, or what it waits for.
fn tell_drain(context: &dyn HostContext, info: &CsInfo) {
    let cs = info.cs;
    if info.state == CsState::Draining {
        say!(context, "{} chunks left", info.stats.chunks);
        return;
    }
    let state = state_word(info.state);
    say!(
        context,
        "{cs} is {state}: chunks with other replicas are rebuilt from those, the rest wait for it; if it is lost, \
         `cairn cs delete -f {}` drops it",
        cs.0
    );
}

/// Fails when nothing is copied and the copies left on a drained server have nowhere to go.
async fn check_drain_moves(client: &LocalClient, info: &CsInfo) -> Result<()> {
    let why = match copy_activity(&stat(client).await?) {
        CopyActivity::GoesOn => None,
        CopyActivity::IsHeld(why) => Some(why),
        CopyActivity::Rests => against_drain(client, info.cs).await?,
    };
    why.map_or(Ok(()), |why| Err(cannot_go_on(info, &why)))
}

/// Why a server cannot be emptied as things stand, if so.
pub async fn against_drain(client: &LocalClient, cs: CsId) -> Result<Option<String>> {
    Ok(Removal::examine(client, cs).await?.obstacle())
}

/// Whether copies are made anywhere.
#[derive(PartialEq, Eq, Debug)]
enum CopyActivity {
    GoesOn,
    /// Until an operator lets it go on.
    IsHeld(String),
    /// It begins by itself, if there is a place for the copies.
    Rests,
}

fn copy_activity(stat: &ClusterStat) -> CopyActivity {
    match &stat.brake {
        _ if stat.chunks.replicating > 0 => CopyActivity::GoesOn,
        Some(brake) => CopyActivity::IsHeld(format!("automatic repair is suspended: {brake}")),
        None => CopyActivity::Rests,
    }
}

fn cannot_go_on(info: &CsInfo, why: &str) -> Error {
    let cs = info.cs;
    let left = info.stats.chunks;
    anyhow!(
        "{cs} is not empty yet, {left} chunks are left: {why}. The drain then continues by itself; `cairn cs delete {} \
         --cancel` keeps the server instead",
        cs.0
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{cluster, cs};
    use cairn_types::HostId;

    /// A server that is being emptied, in some state, with so many chunks by its last word.
    fn server(state: CsState, chunks: u64) -> CsInfo {
        let mut info = cs(1025, "127.0.0.1", HostId([1; 16]));
        info.state = state;
        info.draining = true;
        info.stats.chunks = chunks;
        info
    }

    fn drain(replaced: bool) -> DrainWatch {
        DrainWatch { replaced, seen: None, same_looks: 0 }
    }

    /// Looks at the same thing as often as given, and answers what the last look means; before it nothing is new.
    fn look_again<'a>(drain: &mut DrainWatch, info: &'a CsInfo, times: u32) -> DrainNews<'a> {
        for _ in 1..times {
            assert_eq!(drain.look(Some(info)), DrainNews::Same);
        }
        drain.look(Some(info))
    }

    #[test]
    fn a_drain_ends_with_the_server_or_with_the_wish_to_remove_it() {
        let mut kept = server(CsState::Active, 7);
        kept.draining = false;
        assert_eq!(drain(false).look(Some(&kept)), DrainNews::Cancelled);
        assert_eq!(drain(false).look(Some(&server(CsState::Dropped, 0))), DrainNews::Done);
        assert_eq!(drain(true).look(None), DrainNews::Done);
    }

    #[test]
    fn a_drain_stands_still_after_fifteen_looks_without_a_change_and_again_after_as_many() {
        let seven = server(CsState::Draining, 7);
        let six = server(CsState::Draining, 6);
        let mut drain = drain(false);
        assert_eq!(drain.look(Some(&seven)), DrainNews::Changed(&seven));
        assert_eq!(look_again(&mut drain, &seven, DRAIN_LOOKS - 2), DrainNews::Same);
        assert_eq!(drain.look(Some(&six)), DrainNews::Changed(&six), "one chunk less in time");
        assert_eq!(look_again(&mut drain, &six, DRAIN_LOOKS - 1), DrainNews::StandsStill(&six));
        assert_eq!(look_again(&mut drain, &six, DRAIN_LOOKS), DrainNews::StandsStill(&six));
    }

    #[test]
    fn a_server_that_dies_while_it_is_drained_is_given_up_only_to_be_replaced_and_not_while_it_may_start_anew() {
        let [works, starts, gone] =
            [CsState::Draining, CsState::Inactive, CsState::Offline].map(|state| server(state, 7));
        for replaced in [true, false] {
            let mut drain = drain(replaced);
            assert_eq!(drain.look(Some(&works)), DrainNews::Changed(&works));
            assert_eq!(drain.look(Some(&starts)), DrainNews::Changed(&starts));
            assert_eq!(look_again(&mut drain, &starts, 10 * DRAIN_LOOKS), DrainNews::Same);
            assert_eq!(drain.look(Some(&gone)), DrainNews::Changed(&gone));
            let then = if replaced { DrainNews::IsLost } else { DrainNews::Same };
            assert_eq!(look_again(&mut drain, &gone, DRAIN_LOOKS - 1), then);
            // That was refused, and it comes back after all.
            assert_eq!(drain.look(Some(&works)), DrainNews::Changed(&works));
        }
    }

    #[test]
    fn who_cannot_be_given_up_yet_is_waited_for() {
        assert_eq!(refusal(Ok(())), Ok(None));
        assert_eq!(refusal(Err(MdsError::Refused("only copies".into()))), Ok(Some("only copies".into())));
        let gone = || MdsError::NotFound("CS#1025".into());
        assert_eq!(refusal(Err(gone())), Err(gone()));
    }

    #[test]
    fn a_drain_that_cannot_go_on_fails_with_the_reason() {
        let mut stat = cluster(Vec::new(), Vec::new());
        assert_eq!(copy_activity(&stat), CopyActivity::Rests);
        stat.brake = Some("3 servers are offline".to_owned());
        assert_eq!(
            copy_activity(&stat),
            CopyActivity::IsHeld("automatic repair is suspended: 3 servers are offline".to_owned())
        );
        stat.chunks.replicating = 1;
        assert_eq!(copy_activity(&stat), CopyActivity::GoesOn, "what was begun before the brake");
        let said = cannot_go_on(&server(CsState::Draining, 7), "no other host has room").to_string();
        assert_eq!(
            said,
            "CS#1025 is not empty yet, 7 chunks are left: no other host has room. The drain then continues by itself; \
             `cairn cs delete 1025 --cancel` keeps the server instead"
        );
    }

    #[test]
    fn copies_are_waited_for_until_all_are_there_or_three_looks_say_that_none_will_come() {
        let mut copies = CopyWatch::default();
        let mut stat = cluster(Vec::new(), vec![server(CsState::Dropped, 0)]);
        // It takes a while to find the two chunks that lack a copy.
        stat.counting = true;
        (0..2 * STUCK_LOOKS).for_each(|_| assert_eq!(copies.look(&stat), CopyNews::Same));
        stat.counting = false;
        stat.chunks.degraded = 2;
        assert_eq!(copies.look(&stat), CopyNews::Lacking(2));
        let why = "3 replicas are needed and 2 can be placed".to_owned();
        stat.stuck = Some(why.clone());
        (1..STUCK_LOOKS).for_each(|_| assert_eq!(copies.look(&stat), CopyNews::Same));
        stat.chunks.replicating = 1;
        assert_eq!(copies.look(&stat), CopyNews::Same, "one is being made after all");
        stat.chunks.replicating = 0;
        (1..STUCK_LOOKS).for_each(|_| assert_eq!(copies.look(&stat), CopyNews::Same));
        assert_eq!(copies.look(&stat), CopyNews::Never { lacking: 2, why });
        // Chunks of which no server is left were given up: nobody waits for them.
        stat.chunks.degraded = 0;
        stat.chunks.offline = 5;
        assert_eq!(copies.look(&stat), CopyNews::All);
    }

    #[test]
    fn chunks_out_of_reach_are_waited_for_as_long_as_one_of_their_servers_may_start_anew() {
        let mut copies = CopyWatch::default();
        let mut stat = cluster(Vec::new(), vec![server(CsState::Inactive, 0)]);
        stat.chunks.offline = 5;
        assert_eq!(copies.look(&stat), CopyNews::Lacking(5));
        (0..10 * STUCK_LOOKS).for_each(|_| assert_eq!(copies.look(&stat), CopyNews::Same));
        stat.cs[0].state = CsState::Offline;
        (1..STUCK_LOOKS).for_each(|_| assert_eq!(copies.look(&stat), CopyNews::Same));
        let why = "no server that has them is reachable".to_owned();
        assert_eq!(copies.look(&stat), CopyNews::Never { lacking: 5, why });
    }
}
