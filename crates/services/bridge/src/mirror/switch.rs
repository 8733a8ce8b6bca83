//! Switchovers and forced failovers of groups of mirrors.

use super::message::{Action, MirrorReply};
use super::records::Pair;
use super::{Destination, FORCED_RECOVERY_GENERATIONS, Mirror, POLL, Plan, SWITCH_TIME_MAX, Switch};
use crate::net::message::{Order, Reply, Request};
use crate::site::{Site, unavailable};
use cairn_admin::dependents::{self, Operation};
use cairn_admin::{Error, Result};
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::{since, sleep, timeout};
use cairn_macros::boxed;
use cairn_mirror::Standing;
use cairn_peer::mirror::message::PairRequests;
use cairn_service::Batch;
use cairn_wire::mds::Severity;
use std::time::Duration;

/// How long a switchover waits for a copy to end, and for sides that are not linked. The second outlasts the session
/// of a holder that was killed.
const COPY_WAIT: Duration = Duration::from_secs(40);
const LINK_WAIT: Duration = Duration::from_secs(15);
/// How long the other side may take to answer before it counts as lost.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(5);

/// Makes the secondaries of a volume's machine the primaries, with nothing lost. Clients of the old primaries lose
/// the volumes.
#[boxed]
pub async fn switchover(site: &Site, name: &str) -> Result<Mirror> {
    Switch { volumes: vec![name.to_owned()], to: Destination::OtherSide, ..Switch::default() }.run(site, false).await
}

/// Makes this side of a volume's machine serve without the other side and the witness. It is refused while the other
/// side can write.
pub async fn force(site: &Site, name: &str) -> Result<Mirror> {
    Switch { volumes: vec![name.to_owned()], force: true, ..Switch::default() }.run(site, false).await
}

pub(crate) fn not_forced(pair: &Pair, why: &str) -> Error {
    Error::Refused(format!("volume {} is not forced: {why}", pair.name))
}

impl Switch {
    /// Returns the first volume's mirror. Without `partial` it refuses to leave a part of a machine behind.
    #[boxed]
    pub async fn run(&self, site: &Site, partial: bool) -> Result<Mirror> {
        let plan = self.plan(site).await?;
        let split = plan.split();
        if let Some(split) = split.clone().filter(|_| !partial) {
            return Err(Error::WouldSplit(split));
        }
        let first = plan.run(site).await?.into_iter().next();
        let mut first = first.ok_or_else(|| Error::Invalid("name a volume".to_owned()))?;
        first.warnings.extend(split.map(|it| it.finding()));
        Ok(first)
    }
}

impl Plan {
    /// Switches one group after the other, and stops at the first that fails.
    #[boxed]
    pub async fn run(&self, site: &Site) -> Result<Vec<Mirror>> {
        for group in &self.groups {
            if self.is_forced {
                Box::pin(site.force_group(group)).await?
            } else {
                Box::pin(site.switch_group(group)).await?
            }
        }
        let all = self.groups.concat();
        let mut mirrors = if self.is_forced { site.mirrors(&all).await? } else { site.steady_mirrors(&all).await? };
        if !self.staying.is_empty() {
            mirrors.extend(site.mirrors(&self.staying).await?);
        }
        mirrors.iter_mut().take(1).for_each(|first| first.warnings = self.cautions());
        Ok(mirrors)
    }
}

impl Site {
    async fn inspect(&self, pair: &Pair) -> Option<Reply> {
        let reply =
            async { self.connect(&self.peer(&pair.peer).await?).await?.call(&pair.request(Action::Inspect)).await };
        timeout(ANSWER_TIME_MAX, reply).await.ok()?.ok()
    }

    /// Has the other side describe its primaries. True if it says that it cannot write to this volume.
    pub(crate) async fn inspect_other_side(&self, pair: &Pair) -> bool {
        matches!(self.inspect(pair).await, Some(Reply::Mirror(MirrorReply::Inspected { is_stalled: true, .. })))
    }

    /// True if the other side says that it is the primary, and waits for leave to serve.
    pub(crate) async fn is_other_side_blocked(&self, pair: &Pair) -> bool {
        matches!(self.inspect(pair).await, Some(Reply::Mirror(MirrorReply::Inspected { is_blocked: true, .. })))
    }

    /// Waits for mirrors that are about to be in sync.
    async fn await_sync(&self, group: &[Pair]) -> Result<()> {
        self.await_sync_for(group, "a switchover").await
    }

    pub(super) async fn await_sync_for(&self, group: &[Pair], purpose: &str) -> Result<()> {
        let begun = monotonic();
        loop {
            let behind =
                self.mirrors(group).await?.into_iter().zip(group).find(|(it, old)| {
                    !it.is_in_sync && it.state != "switching" && it.generation == old.side.generation
                });
            let Some((Mirror { volume, state, .. }, _)) = behind else { return Ok(()) };
            let (wait, how) = match state {
                "copying" => (COPY_WAIT, "try again when `cairn replication list` shows that"),
                "stalled" => (Duration::ZERO, "run `cairn replication failover --force` in the secondary's cluster"),
                _ => (LINK_WAIT, "see `cairn explain`"),
            };
            if since(begun) >= wait {
                return Err(Error::Refused(format!(
                    "volume {volume} is {state}, and {purpose} needs both sides in sync; {how}"
                )));
            }
            sleep(2 * POLL).await;
        }
    }

    pub(crate) async fn set_switching(&self, group: &[Pair], is_switching: bool, is_urgent: bool) -> Result<()> {
        let add = |batch, pair: &Pair| Pair { is_switching, is_urgent, ..pair.clone() }.write(batch);
        Ok(self.store.commit(group.iter().fold(Batch::new(), add)).await.map(drop)?)
    }

    /// Asks the holders of primaries to hand them over.
    pub(crate) async fn begin_switchover(&self, old: &[Pair]) -> Result<()> {
        if let Some(first) = old.first()
            && self.inspect_other_side(first).await
        {
            return Err(Error::Refused(format!("the secondary of volume {} lacks its chunk servers", first.name)));
        }
        if self.stalled(old).await?.is_empty() {
            return self.begin_orderly_switchover(old).await;
        }
        // Guests and devices cannot stop cleanly on a stalled volume, so they lose it as in a failover.
        self.await_sync(old).await?;
        self.recall_holders(old, true).await
    }

    async fn begin_orderly_switchover(&self, old: &[Pair]) -> Result<()> {
        for pair in old {
            self.refuse_reservations(pair.volume(), &pair.name).await?;
        }
        self.await_sync(old).await?;
        let leaving = old.iter().filter(|it| it.side.is_primary() && !it.is_switching).map(Pair::volume);
        let _stopped = self.stop_machines(leaving, old.first().map_or("", |it| it.peer.as_str())).await?;
        for pair in old {
            dependents::check(&self.local, &self.info(pair.volume()).await?, Operation::Switchover).await?;
        }
        self.recall_holders(old, false).await
    }

    async fn recall_holders(&self, old: &[Pair], is_urgent: bool) -> Result<()> {
        let mut group = self.pairs(old.iter().map(Pair::volume)).await?;
        let is_unchanged = |now: &Pair| old.iter().any(|it| (&it.id, &it.side) == (&now.id, &now.side));
        group.retain(|it| it.side.is_primary() && !it.is_switching && is_unchanged(it));
        if group.is_empty() { Ok(()) } else { self.set_switching(&group, true, is_urgent).await }
    }

    /// Asks the other side to hand its primaries over.
    async fn request_switchover(&self, group: &[Pair]) -> Result<()> {
        let lost = |error| unavailable(format!("{error}. If that cluster is lost, use `failover --force`"));
        let mut link = self.connect(&self.peer(&group[0].peer).await?).await.map_err(lost)?;
        link.call_and_wait(&group[0].request_with(Action::Switch, &group[1..])).await?;
        Ok(())
    }

    async fn switch_group(&self, group: &[Pair]) -> Result<()> {
        if group[0].side.is_primary() {
            self.begin_switchover(group).await?
        } else {
            self.request_switchover(group).await?
        }
        let deadline = monotonic() + SWITCH_TIME_MAX + ANSWER_TIME_MAX;
        for old in group {
            let mut now = self.pair(old.volume()).await?;
            while now.side.generation == old.side.generation {
                if (old.side.is_primary() && !now.is_switching) || monotonic() > deadline {
                    return Err(unavailable(format!("volume {} has not switched; see `cairn explain`", old.name)));
                }
                sleep(POLL).await;
                now = self.pair(old.volume()).await?;
            }
            let told = self.ask_other_side(&now, Action::Compare).await;
            told.map_err(|error| unavailable(format!("{error}. The switchover completes when the link is back")))?;
        }
        Ok(())
    }

    async fn force_group(&self, group: &[Pair]) -> Result<()> {
        let (primaries, secondaries): (Vec<Pair>, Vec<Pair>) =
            group.iter().cloned().partition(|it| it.side.is_primary());
        if secondaries.is_empty() {
            return self.release(&primaries).await;
        }
        let order = Order::ForceMirrors { volumes: secondaries.iter().map(|it| it.volume).collect() };
        self.connect_home().await?.call(&Request::Order(order)).await?;
        futures::future::try_join_all(primaries.iter().map(|it| self.release_if_blocked(it))).await.map(drop)
    }

    /// Lets blocked primaries go on alone. It needs no bridge in this cluster.
    pub(crate) async fn release(&self, group: &[Pair]) -> Result<()> {
        let released = futures::future::try_join_all(group.iter().map(|it| self.release_if_blocked(it))).await?;
        let why = "it is the primary, and does not wait for an operator; to move it, run this in the other cluster";
        // A script may force each disk of a machine in turn, and the first command has taken them all.
        let was_forced = group.len() > 1 && group.iter().all(|it| it.forced == Some(it.side.generation));
        group
            .first()
            .filter(|_| !was_forced && !released.contains(&true))
            .map_or(Ok(()), |pair| Err(not_forced(pair, why)))
    }

    /// Lets a recovered primary serve without an answer from its secondary.
    async fn force_recovered(&self, pair: Pair) -> Result<()> {
        let generation = pair.side.generation;
        let theirs = timeout(ANSWER_TIME_MAX, self.ask_other_side(&pair, Action::Compare)).await;
        if !pair.side.is_primary() || matches!(theirs, Ok(Ok(theirs)) if theirs > generation) {
            return Err(not_forced(&pair, "the other cluster knows of later roles; see `cairn replication list`"));
        }
        self.keep_resync_snapshot(pair.volume()).await?;
        let pair = Pair { forced: Some(generation), ..pair };
        self.resume(&pair, generation + FORCED_RECOVERY_GENERATIONS, "an operator has forced it").await?;
        let text = format!("volume {} goes on alone by force", pair.name);
        Ok(self.store.commit(Batch::new().event(Severity::Warning, "BRG-4004", text)).await.map(drop)?)
    }

    async fn release_if_blocked(&self, old: &Pair) -> Result<bool> {
        let pair = self.pair(old.volume()).await?;
        let (log, _) = old.log(&self.store).await?;
        if pair.side.is_recovered {
            return self.force_recovered(pair).await.map(|()| true);
        } else if log.standing != Standing::Leaving {
            return Ok(false);
        }
        // A secondary that answers must give its round up first.
        if let Ok(Ok(_)) = timeout(ANSWER_TIME_MAX, self.ask_other_side(&pair, Action::Compare)).await
            && self.ask_other_side(&pair, Action::Revoke(log.round)).await? > pair.side.generation
        {
            return Err(not_forced(&pair, "the other cluster has taken it over"));
        }
        let event =
            Batch::new().event(Severity::Warning, "BRG-4004", format!("volume {} goes on alone by force", pair.name));
        self.store.commit(Pair { released: Some(log.round), ..pair }.write(event)).await?;
        Ok(true)
    }
}
