//! Finds out whether a replicated volume is the primary, after its metadata was recovered from a backup.
//!
//! It stays locked until every peer that is known to have it has answered, because any of them may have taken over.

use super::Bridge;
use super::promote::names;
use super::succession::Inheritance;
use crate::net::message::{Reply, Request, VolumeState, expect_reply};
use crate::peers::{self, Peer};
use crate::replication::{Outgoing, Switched, is_point_of_any_pair, outgoing};
use crate::site::unavailable;
use crate::tracked::{RECOVERED, Role, Tracked};
use cairn_admin::transfer::progress_key;
use cairn_admin::{Error, Result};
use cairn_env_real::clock::wall_ns;
use cairn_env_real::runtime::timeout;
use cairn_service::Batch;
use cairn_types::VolumeId;
use cairn_wire::mds::Severity;
use cairn_wire::mds::layers::SnapshotInfo;
use std::time::Duration;

const ANSWER_TIME_MAX: Duration = Duration::from_secs(20);
/// As the error of a replication, it has a round run at once.
const UNLOCKED: &str = "the metadata was recovered";

/// What one peer has of the volume.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Answer {
    /// A replica of this cluster, whose source had this generation.
    Follows(u64),
    /// A primary, with whether it was promoted later than this side.
    Writable(Option<bool>),
    /// It cannot tell, for this reason.
    Unknown(String),
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// This side is the primary, in at least this generation.
    Unlock(u64),
    /// The peer at this index has the primary.
    Yield(usize),
    /// The peer at this index must answer first.
    Wait(usize),
    /// A replica without peers stays one.
    Stay,
}

impl Answer {
    /// `has_snapshot` tells whether this side has a snapshot, by its id.
    fn of(state: &VolumeState, is_later: Option<bool>, has_snapshot: impl Fn(&str) -> bool) -> Self {
        // A point that this side lacks came from another source.
        let newest = state.snapshots.iter().rfind(|it| is_point_of_any_pair(&it.name));
        match state.source_generation {
            _ if state.is_recovered => Self::Unknown("its metadata was recovered too".to_owned()),
            _ if state.is_primary => Self::Writable(is_later),
            Some(generation) => Self::Follows(generation),
            None if !state.has_other_source && newest.is_none_or(|it| has_snapshot(&it.id)) => Self::Follows(0),
            None => Self::Unknown("it gets the volume from a third cluster".to_owned()),
        }
    }
}

/// A primary of the backup may go on beside one from which it had taken over by force, as it did before.
fn decide(was_primary: bool, answers: &[Answer]) -> Verdict {
    let is_rival = |it: &Answer| matches!(it, Answer::Writable(is_later) if !was_primary || *is_later != Some(false));
    if let Some(index) = answers.iter().position(is_rival) {
        return Verdict::Yield(index);
    }
    if let Some(index) = answers.iter().position(|it| matches!(it, Answer::Unknown(_))) {
        return Verdict::Wait(index);
    }
    let generations = answers.iter().filter_map(|it| if let Answer::Follows(it) = it { Some(*it) } else { None });
    generations.max().or(was_primary.then_some(0)).map_or(Verdict::Stay, Verdict::Unlock)
}

/// Why a primary stays locked, and what ends that.
fn obstacle(peer: &Peer, answer: &Answer) -> String {
    match answer {
        Answer::Writable(_) => format!(
            "it is locked, because it is writable in cluster {}; run `cairn replication failback --prepare` here",
            peer.name
        ),
        Answer::Unknown(why) => format!("{RECOVERED} (cluster {}: {why})", peer.name),
        Answer::Follows(_) => RECOVERED.to_owned(),
    }
}

impl Bridge {
    pub(super) async fn recover_role(&self, volume: VolumeId) -> Result<()> {
        let (site, Some(claim)) = (&self.site, self.claims.try_take(volume)) else { return Ok(()) };
        let tracked = site.tracked_by_id(volume).await?;
        if let (true, Role::Remote { peer, .. }) = (tracked.is_recovered, tracked.role.clone()) {
            let asked = timeout(ANSWER_TIME_MAX, claim.yielding(self.recover_move(&peer, tracked))).await;
            return asked.unwrap_or_else(|_| Err(unavailable(RECOVERED)));
        }
        let was_primary = tracked.role == Role::Primary;
        if !tracked.is_recovered || !(was_primary || matches!(tracked.role, Role::Replica { .. })) {
            return Ok(());
        }
        let sent = outgoing(&site.store, Some(volume)).await?;
        let ours = site.snapshots(volume).await?;
        let mut peers = peers::all(&site.store).await?;
        peers.retain(|peer| {
            tracked.is_replica_of(&peer.fingerprint)
                || sent.iter().any(|out| out.peer == peer.fingerprint)
                || tracked.succession.iter().flat_map(|it| &it.siblings).any(|it| it.peer == peer.fingerprint)
        });
        let asked = futures::future::join_all(peers.iter().map(|peer| self.ask_role(peer, &tracked, &ours)));
        // Whoever interrupts this decides the role.
        let Ok(answers) = claim.yielding(async { Ok(asked.await) }).await else { return Ok(()) };
        match decide(was_primary, &answers) {
            Verdict::Unlock(generation) => self.resume_as_primary(tracked, generation, &sent, &ours).await,
            Verdict::Yield(index) | Verdict::Wait(index) if was_primary => {
                let error = Some(obstacle(&peers[index], &answers[index]));
                for out in &sent {
                    let answer = peers.iter().position(|it| it.fingerprint == out.peer).map(|at| &answers[at]);
                    let rank = if let Some(Answer::Writable(is_later)) = answer { Some(*is_later) } else { None };
                    let found = (rank.is_some(), rank.flatten(), error.clone());
                    if found != (out.is_diverged, out.is_outranked, out.error.clone()) {
                        let note = |it: &mut Outgoing| (it.is_diverged, it.is_outranked, it.error) = found.clone();
                        self.update(&out.key(), note).await?;
                    }
                }
                Ok(())
            }
            Verdict::Wait(index) => Err(unavailable(obstacle(&peers[index], &answers[index]))),
            Verdict::Yield(_) | Verdict::Stay => Ok(()),
        }
    }

    async fn ask_role(&self, peer: &Peer, own: &Tracked, ours: &[SnapshotInfo]) -> Answer {
        let request = Request::Inspect { global_id: own.global_id.clone() };
        let asked =
            async { expect_reply!(self.site.connect(peer).await?.call(&request).await?, Reply::Volume(it) => it) };
        let has_snapshot = |id: &str| ours.iter().any(|it| it.label.id.to_string() == id);
        match timeout(ANSWER_TIME_MAX, asked).await {
            Ok(Ok(state)) => Answer::of(&state, self.is_outranked(own, peer, &state), has_snapshot),
            Ok(Err(Error::Forbidden(_))) => {
                Answer::Unknown("it has no replica of this cluster's volume, or no longer".to_owned())
            }
            Ok(Err(error)) => Answer::Unknown(error.to_string()),
            Err(_) => Answer::Unknown("it does not answer".to_owned()),
        }
    }

    /// Unlocks the volume as it is.
    async fn resume_as_primary(
        &self,
        mut tracked: Tracked,
        generation: u64,
        sent: &[Outgoing],
        ours: &[SnapshotInfo],
    ) -> Result<()> {
        let mut inherited = Inheritance::default();
        let known = tracked.generation;
        self.forget_rivals(sent).await?;
        if tracked.role != Role::Primary {
            let point = ours.last().ok_or_else(|| unavailable("it has no recovery point"))?;
            self.unlock(&mut inherited, &mut tracked, Some(point), Some(UNLOCKED.to_owned())).await?;
        }
        // This is no new failover, so it must not outrank one in a cluster that the backup does not know.
        tracked.generation = known.max(Some(generation).filter(|it| *it > 0));
        tracked.is_recovered = false;
        let text = format!("volume {} is the primary again, as it was before the metadata was recovered", tracked.name);
        let batch = inherited.write(Batch::new().delete(progress_key(tracked.id())));
        self.site.save_one(batch.event(Severity::Info, "BRG-2005", text), &mut tracked).await
    }

    /// The next round finds out again.
    async fn forget_rivals(&self, sent: &[Outgoing]) -> Result<()> {
        for out in sent {
            let forget = |it: &mut Outgoing| {
                it.is_diverged = false;
                it.is_outranked = None;
                it.error = Some(UNLOCKED.to_owned());
            };
            self.update(&out.key(), forget).await?;
        }
        Ok(())
    }

    /// Unlocks primaries that are recovered or have a successor, without the word of their peers. That counts as a
    /// forced failover. The caller has claimed them.
    pub(super) async fn force_primaries(&self, mut group: Vec<Tracked>) -> Result<Vec<Switched>> {
        let site = &self.site;
        for tracked in &mut group {
            self.forget_rivals(&outgoing(&site.store, Some(tracked.id())).await?).await?;
            tracked.forked_at = site.snapshots(tracked.id()).await?.last().map(|it| it.label.id.to_string());
            let known = tracked.generation.max(tracked.successor.take().map(|it| it.generation));
            tracked.generation = Some(known.unwrap_or(0).saturating_add(1).max(wall_ns()));
            tracked.taken_at = None;
            tracked.is_recovered = false;
        }
        let text = format!("{} took over by force with the data that is here", names(&group));
        site.save(Batch::new().event(Severity::Warning, "BRG-2002", text), &mut group).await?;
        let primary = Some(site.name().await?);
        let report = |it: Tracked| Switched {
            warning: Some(format!("volume {} lacks what was written in a peer that has taken it over", it.name)),
            volume: it.name,
            primary: primary.clone(),
            ..Switched::default()
        };
        Ok(group.into_iter().map(report).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::Answer::{Follows, Unknown, Writable};
    use super::*;
    use serde_json::json;

    #[test]
    fn a_recovered_volume_is_unlocked_only_when_no_peer_of_a_mesh_may_have_taken_over() {
        let silent = || Unknown(String::new());
        for was_primary in [false, true] {
            assert_eq!(decide(was_primary, &[Follows(5), Follows(7)]), Verdict::Unlock(7));
            assert_eq!(decide(was_primary, &[Follows(5), silent()]), Verdict::Wait(1));
            for is_later in [Some(true), None] {
                assert_eq!(decide(was_primary, &[Follows(5), silent(), Writable(is_later)]), Verdict::Yield(2));
            }
        }
        assert_eq!([decide(false, &[]), decide(true, &[])], [Verdict::Stay, Verdict::Unlock(0)]);
        let overtaken = [Writable(Some(false)), Follows(7)];
        assert_eq!([decide(false, &overtaken), decide(true, &overtaken)], [Verdict::Yield(0), Verdict::Unlock(7)]);
    }

    #[test]
    fn a_peer_follows_only_if_it_says_so_or_has_no_later_point_from_elsewhere() {
        let answer = |more: serde_json::Value, has_point: bool| {
            let point = json!({"name": "rp-20250101T000000.000Z-abcdef", "id": "b.7", "created_ns": 1});
            let mut state = json!({
                "snapshots": [point], "is_primary": false, "is_in_use": false, "forked_at": null,
                "knows_succession": true, "has_other_source": false,
            });
            state.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            Answer::of(&serde_json::from_value(state).unwrap(), None, |_| has_point)
        };
        assert_eq!(answer(json!({"source_generation": 4}), false), Follows(4));
        assert_eq!(answer(json!({"is_primary": true}), true), Writable(None));
        assert!(matches!(answer(json!({"source_generation": 4, "is_recovered": true}), true), Unknown(_)));
        assert!(matches!(answer(json!({"has_other_source": true}), true), Unknown(_)));
        assert_eq!(answer(json!({}), true), Follows(0));
        assert!(matches!(answer(json!({}), false), Unknown(_)));
    }
}
