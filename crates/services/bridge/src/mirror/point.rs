//! A consistent point of the secondaries of a machine, for a recovery test.
//!
//! A cut of secondaries is one instant of the machine only if each has had every acknowledged write meanwhile. They
//! cannot tell that themselves: one disk's primary may have gone on alone over a link that has just become silent. So
//! each primary confirms afterwards that the round, which its secondary had before the cut, still stands.

use super::message::{Action, MirrorReply};
use super::records::Pair;
use crate::net::message::{Reply, expect_reply};
use crate::replication::{LastTest, test_key};
use crate::site::{Site, optional, unavailable};
use cairn_admin::{Error, Result};
use cairn_env_real::clock::wall;
use cairn_env_real::runtime::sleep;
use cairn_mirror::Standing;
use cairn_peer::mirror::message::PairRequests;
use cairn_wire::mds::layers::SnapshotInfo;

/// A round also ends when a front end opens or closes the primary, so a cut is tried this often.
const ATTEMPTS_MAX: usize = 5;

impl Site {
    /// The answer to [`Action::Inspect`].
    pub(crate) async fn inspected(&self, pair: &Pair) -> Result<MirrorReply> {
        // The log before the record: a later generation resets the log.
        let (log, _) = pair.log(&self.store).await?;
        let now = self.pair(pair.volume()).await?;
        let stands = now.side == pair.side && now.side.may_serve() && log.standing == Standing::Mirrored;
        let last_test = self.store.get::<LastTest>(&test_key(pair.volume())).await?.map(|it| it.value);
        // The secondary of any release may be forced when its primary cannot write.
        let is_stalled = (now.side.is_primary() && now.may_lack_data) || self.is_stalled(pair).await?;
        let is_blocked = now.side.is_primary() && (now.side.is_recovered || log.standing == Standing::Leaving);
        let has_followed = !now.side.is_primary() && now.content != super::records::Content::Partial;
        let size = has_followed.then_some(self.info(pair.volume()).await?.size);
        let round = stands.then_some(log.round);
        let sector_size = cairn_records::sectors::of(&self.cluster, pair.volume()).await?.map(str::to_owned);
        Ok(MirrorReply::Inspected { is_stalled, round, last_test, is_blocked, size, sector_size })
    }

    /// The standing round and the last test of the other side.
    pub(crate) async fn ask_round_and_test(&self, pair: &Pair) -> Result<(Option<u64>, Option<LastTest>)> {
        let mut link = self.connect(&self.peer(&pair.peer).await?).await?;
        let reply = link.call(&pair.request(Action::Inspect)).await?;
        expect_reply!(reply, Reply::Mirror(MirrorReply::Inspected { round, last_test, .. }) => (round, last_test))
    }

    /// The secondaries with these names, in groups.
    pub(crate) async fn secondaries(&self, names: &[String], alone: bool) -> Result<Vec<Vec<Pair>>> {
        let all = Pair::all(&self.store).await?;
        let mut groups = Vec::<Vec<Pair>>::new();
        for name in names {
            let own = self.pair_of(name).await?;
            let is_meant = |it: &&Pair| it.volume == own.volume || (!alone && it.is_grouped_with(&own));
            let group: Vec<Pair> = all.iter().filter(is_meant).cloned().collect();
            if let Some(Pair { name, .. }) = group.iter().find(|it| it.side.is_primary()) {
                let how = "run this in the cluster of its secondary";
                return Err(Error::Refused(format!("volume {name} is the primary; {how}")));
            }
            if !groups.contains(&group) {
                groups.push(group);
            }
        }
        Ok(groups)
    }

    /// Takes a snapshot of each secondary of a group. The caller passes them to [`Site::drop_point`].
    pub(crate) async fn take_point(&self, group: &[Pair]) -> Result<Vec<SnapshotInfo>> {
        let volumes = Vec::from_iter(group.iter().map(Pair::volume));
        for _ in 0..ATTEMPTS_MAX {
            self.await_sync_for(group, "a test").await?;
            let before = self.pairs(volumes.iter().copied()).await?;
            if before.iter().all(|it| it.side.round.is_some()) {
                let name = format!("test-{}", cairn_policy::stamp(wall()));
                let point = self.cut_in_rounds(&before, &name).await;
                if let Ok(Some(point)) = point {
                    return Ok(point);
                }
                for volume in &volumes {
                    self.drop_point(optional(self.cluster.snapshot_of(*volume, &name).await)?.as_slice()).await?;
                }
                point?;
            }
            sleep(10 * super::POLL).await;
        }
        Err(unavailable("the mirrors did not stay in sync for a snapshot; see `cairn replication list`"))
    }

    /// None if a round has ended meanwhile.
    async fn cut_in_rounds(&self, before: &[Pair], name: &str) -> Result<Option<Vec<SnapshotInfo>>> {
        let volumes = Vec::from_iter(before.iter().map(Pair::volume));
        let unlinked = async {
            while self.mirrors(before).await?.iter().all(|it| it.is_in_sync) {
                sleep(2 * super::POLL).await;
            }
            Ok(None)
        };
        // Without a link nobody holds a secondary. The cut would wait, and the snapshot of the next link behind it.
        let point = tokio::select! {
            biased;
            point = self.cluster.create_snapshots(&volumes, name) => point?,
            unlinked = unlinked => return unlinked,
        };
        for pair in before {
            if self.ask_round_and_test(pair).await?.0 != pair.side.round
                || self.pair(pair.volume()).await?.side != pair.side
            {
                return Ok(None);
            }
        }
        Ok(Some(point))
    }

    /// Deletes the snapshots. Their clones keep the data.
    pub(crate) async fn drop_point(&self, point: &[SnapshotInfo]) -> Result<()> {
        for snapshot in point {
            optional(self.cluster.delete_snapshot(snapshot.layer).await)?;
        }
        Ok(())
    }
}
