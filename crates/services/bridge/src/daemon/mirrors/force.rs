//! Promotes secondaries on an operator's word that their primaries do not serve.

use super::{Bridge, COMPARE_TIME_MAX};
use crate::attach::Secondary;
use crate::manager::{PairReport, Registration};
use crate::mirror::message::Action;
use crate::mirror::not_forced;
use crate::mirror::records::{BEFORE_RESYNC, Content, Pair, StoredLog};
use cairn_admin::{Result, locks};
use cairn_env_real::runtime::timeout;
use cairn_mirror::{DirtyMap, Log, Report, Stance};
use cairn_service::Batch;
use cairn_types::VolumeId;
use cairn_wire::mds::Severity;
use futures::future::join_all;
use std::collections::BTreeSet;

impl Bridge {
    pub(in crate::daemon) async fn force_mirrors(&self, volumes: &[u64]) -> Result<()> {
        let (site, volumes) = (&self.site, volumes.iter().copied().map(VolumeId).collect::<BTreeSet<_>>());
        let old = site.pairs(volumes.iter().copied()).await?;
        if old.iter().all(|it| it.side.is_primary()) {
            return site.release(&old).await;
        }
        let checked = self.check_primaries_are_lost(&old).await;
        let secondaries: Vec<_> = volumes.iter().filter(|_| checked.is_ok()).map(|it| self.secondary(*it)).collect();
        let (_seats, mut group) = (Secondary::seats(&secondaries).await, site.pairs(volumes).await?);
        // The witness was faster.
        if group.iter().all(|it| it.side.is_primary()) {
            return Ok(());
        }
        checked?;
        for (now, old) in group.iter().zip(&old) {
            if now.side != old.side || now.side.is_primary() {
                return Err(not_forced(now, "its state has just changed; see `cairn replication list`"));
            } else if now.content == Content::Partial {
                return Err(not_forced(now, "its first copy is not complete"));
            }
        }
        for pair in &mut group {
            pair.forced = Some(pair.side.generation + 1);
            if pair.content == Content::Resyncing {
                // The primary has cleaned the regions that the rollback undoes.
                let (log, keys) = (StoredLog(Log { dirty: DirtyMap::everything(), ..Log::default() }), pair.keys());
                site.store.commit(Batch::new().put(&keys.log, &log).delete(&keys.mirrored)).await?;
                locks::enter(&site.store, pair.volume()).await?;
                site.cluster.rollback(&site.cluster.snapshot_of(pair.volume(), BEFORE_RESYNC).await?).await?;
            }
        }
        site.adopt_all(&group, "an operator has forced it").await?;
        for pair in &group {
            let text = format!("volume {} took over by force", pair.name);
            site.store.commit(Batch::new().event(Severity::Warning, "BRG-4004", text)).await?;
            site.delete_resync_snapshot(pair.volume()).await?;
        }
        Ok(())
    }

    /// Fails while the other cluster is alive and can write to all of the group.
    async fn check_primaries_are_lost(&self, group: &[Pair]) -> Result<()> {
        let (site, first) = (&self.site, &group[0]);
        let answer = timeout(COMPARE_TIME_MAX, site.ask_other_side(first, Action::Compare)).await;
        if answer.is_ok_and(|it| it.is_ok()) {
            let is_stalled = join_all(group.iter().map(|it| site.inspect_other_side(it))).await.contains(&true);
            let why = "its primary is alive; use `cairn replication switchover`";
            return if is_stalled { Ok(()) } else { Err(not_forced(first, why)) };
        }
        let report = |pair: &Pair| {
            let stance = Stance::Secondary { round: pair.side.round, is_claiming: false };
            PairReport::of(pair, Report::new(pair.side.generation, None, stance))
        };
        let verdicts = match Registration::witness(&site.store).await? {
            Some(witness) => {
                self.mirrors.witness.ask(&witness, group.iter().map(report).collect()).await.unwrap_or_default()
            }
            None => Vec::new(),
        };
        let sign = match () {
            () if verdicts.iter().any(|it| it.is_primary_stalled) => return Ok(()),
            () if verdicts.iter().any(|it| it.is_primary_alive) => "still reports to the witness",
            () if group.iter().any(|it| self.secondary(it.volume()).is_linked.get()) => "a front end there has it open",
            () => return Ok(()),
        };
        let how = "bring the bridge there or the link back, and use `cairn replication switchover`; or stop that \
                   cluster with `cairn cluster stop`";
        Err(not_forced(first, &format!("its primary is alive, and {sign}; {how}")))
    }
}
