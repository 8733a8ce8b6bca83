//! Promotes secondaries on an operator's word that their primaries do not serve.

use super::{COMPARE_TIME_MAX, Mirrors};
use crate::attach::Secondary;
use crate::manager::{PairReport, Registration};
use crate::mirror::message::Action;
use crate::mirror::records::{BEFORE_RESYNC, Content, Pair, StoredLog};
use crate::mirror::{FORCED_RECOVERY_GENERATIONS, not_forced};
use cairn_admin::{Result, locks};
use cairn_env_real::runtime::timeout;
use cairn_mirror::{DirtyMap, Log, Report, Side, Stance};
use cairn_service::Batch;
use cairn_types::VolumeId;
use cairn_wire::mds::Severity;
use futures::future::join_all;
use std::collections::BTreeSet;

impl Mirrors {
    pub(in crate::daemon) async fn force_mirrors(&self, volumes: &[u64]) -> Result<()> {
        let site = &self.site;
        let volumes = volumes.iter().copied().map(VolumeId).collect::<BTreeSet<_>>();
        let old = site.pairs(volumes.iter().copied()).await?;
        if old.iter().all(|it| it.side.is_primary()) {
            return site.release(&old).await;
        }
        let checked = self.check_primaries_are_lost(&old).await;
        let secondaries: Vec<_> = volumes.iter().filter(|_| checked.is_ok()).map(|it| self.secondary(*it)).collect();
        let _seats = Secondary::seats(&secondaries).await;
        let mut group = site.pairs(volumes).await?;
        // The witness was faster.
        if group.iter().all(|it| it.side.is_primary()) {
            return Ok(());
        }
        let is_in_sync = checked?;
        for (now, old) in group.iter().zip(&old) {
            if now.side != old.side || now.side.is_primary() {
                return Err(not_forced(now, "its state has just changed; see `cairn replication list`"));
            } else if now.content == Content::Partial && !now.side.is_recovered {
                return Err(not_forced(now, "its first copy is not complete"));
            }
        }
        // A single disk has no other to agree with, and disks that the witness would promote have every write.
        let needs_common_point = !is_in_sync && group.iter().filter(|it| it.has_common_point).count() > 1;
        let goes_back = |it: &Pair| {
            !it.side.is_recovered && (it.content == Content::Resyncing || (needs_common_point && it.has_common_point))
        };
        let replaced = Vec::from_iter(group.iter().filter(|it| goes_back(it)).map(Pair::volume));
        for volume in &replaced {
            locks::enter(&site.store, *volume).await?;
        }
        let mut kept = String::new();
        for part in replaced.chunks(cairn_wire::mds::layers::CUT_MEMBERS_MAX) {
            kept = site.keep_as_diverged(part).await?;
        }
        for pair in &mut group {
            if replaced.contains(&pair.volume()) {
                self.roll_back(pair).await?;
            } else if pair.side.is_recovered {
                self.give_up_recovery(pair).await?;
            }
            pair.forced = Some(pair.side.generation + 1);
        }
        site.adopt_all(&group, "an operator has forced it").await?;
        for pair in &group {
            let mut text = format!("volume {} took over by force", pair.name);
            if replaced.contains(&pair.volume()) {
                text += &format!(" at its last consistent state; the snapshot {kept} keeps what it had");
            }
            site.store.commit(Batch::new().event(Severity::Warning, "BRG-4004", text)).await?;
            site.delete_resync_snapshot(pair.volume()).await?;
        }
        Ok(())
    }

    /// Returns a secondary to its snapshot. It gives up its round first, in case the failover ends here.
    async fn roll_back(&self, pair: &mut Pair) -> Result<()> {
        let site = &self.site;
        let keys = pair.keys();
        let point = site.cluster.snapshot_of(pair.volume(), BEFORE_RESYNC).await?;
        pair.content = Content::Resyncing;
        pair.side = Side { round: None, witness: None, ..pair.side.clone() };
        // The primary has cleaned the regions that the rollback undoes.
        let log = StoredLog(Log { dirty: DirtyMap::everything(), ..Log::default() });
        let batch = Batch::new().expect(&keys.pair, pair.revision).put(&keys.pair, pair).put(&keys.log, &log);
        pair.revision = site.store.commit(batch.delete(&keys.mirrored)).await?;
        site.cluster.rollback(&point).await?;
        Ok(())
    }

    /// A recovered secondary takes over with what it has. Its record cannot tell whether an older snapshot is better,
    /// so that stays for the operator.
    async fn give_up_recovery(&self, pair: &mut Pair) -> Result<()> {
        let site = &self.site;
        site.keep_resync_snapshot(pair.volume()).await?;
        let (side, log) = pair.side.resumed(pair.side.generation + FORCED_RECOVERY_GENERATIONS);
        site.store.commit(Batch::new().put(pair.keys().log, &StoredLog(log))).await?;
        pair.side = side;
        pair.may_lack_data = false;
        Ok(())
    }

    /// Fails while the other cluster is alive and can write to all of the group. Returns true if the witness knows that
    /// the secondaries have every acknowledged write.
    async fn check_primaries_are_lost(&self, group: &[Pair]) -> Result<bool> {
        let site = &self.site;
        let first = &group[0];
        let answer = timeout(COMPARE_TIME_MAX, site.ask_other_side(first, Action::Compare)).await;
        if answer.is_ok_and(|it| it.is_ok()) {
            let is_stalled = join_all(group.iter().map(|it| site.inspect_other_side(it))).await.contains(&true);
            let is_undecided = first.side.is_recovered && site.is_other_side_blocked(first).await;
            let why = "its primary is alive; use `cairn replication switchover`";
            return if is_stalled || is_undecided { Ok(false) } else { Err(not_forced(first, why)) };
        }
        let report = |pair: &Pair| {
            let stance = Stance::Secondary { round: pair.side.round, is_claiming: false };
            PairReport::of(pair, Report::new(pair.side.generation, None, stance))
        };
        let witness = Registration::witness(&site.store).await?;
        let verdicts = match &witness {
            Some(witness) => self.witness.ask(witness, group.iter().map(report).collect()).await.unwrap_or_default(),
            None => Vec::new(),
        };
        let is_in_sync = !verdicts.is_empty()
            && verdicts.iter().all(|it| it.is_armed)
            && group.iter().all(|it| it.side.witness == witness);
        let sign = match () {
            () if verdicts.iter().any(|it| it.is_primary_stalled) => return Ok(is_in_sync),
            () if verdicts.iter().any(|it| it.is_primary_alive) => "still reports to the witness",
            () if group.iter().any(|it| self.secondary(it.volume()).is_linked.get()) => "a front end there has it open",
            () => return Ok(is_in_sync),
        };
        let how = "bring the bridge there or the link back, and use `cairn replication switchover`; or stop that \
                   cluster with `cairn cluster stop`";
        Err(not_forced(first, &format!("its primary is alive, and {sign}; {how}")))
    }
}
