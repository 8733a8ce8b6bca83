//! Changes the roles of mirrored volumes, and lists them. Format: `docs/formats/mirror.md`.

use crate::peers;
use crate::site::{Site, optional};
use cairn_env_real::clock;
use cairn_mirror::{Log, Standing};
pub use cairn_records::mirrors::*;
use cairn_records::recovery::TransferProgress;
use cairn_service::operation::{Error, Result};
use cairn_service::{Batch, Record, Store};
use cairn_types::VolumeId;
use cairn_wire::mds::Severity;
use serde::Serialize;
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// Most sides that change their role in one commit. Each takes five writes.
const ADOPTIONS_MAX: usize = cairn_wire::mds::services::TRANSACTION_ITEMS_MAX / 5;

/// Why a recovered side waits.
pub fn why_recovered_side_waits(pair: &Pair) -> &'static str {
    if pair.side.is_primary() && !pair.may_rejoin() {
        return "the recovery of the metadata may not have found all data of this side; run \
                `cairn replication failover --force` in the other cluster to go on with the secondary, or here to go \
                on with this side";
    }
    "the metadata of this cluster was recovered from a backup, so this side waits for the other one; if that is lost, \
     blocked or recovered too, run `cairn replication failover --force` where the data is newest"
}

impl Site {
    /// Moves a side to a later generation, which decides its role. It fences the client that holds the volume, and
    /// fails if the record has changed since it was read. `why` is for the event log.
    pub async fn adopt(&self, old: &Pair, generation: u64, why: &str) -> Result<()> {
        if generation <= old.side.generation {
            return Ok(());
        }
        self.store.commit(self.adoption(Batch::new(), old, generation, why).await?).await?;
        Ok(())
    }

    /// Moves all sides of a group to their next generation at once.
    pub async fn adopt_all(&self, group: &[Pair], why: &str) -> Result<()> {
        for part in group.chunks(ADOPTIONS_MAX) {
            let mut batch = Batch::new();
            for old in part {
                batch = self.adoption(batch, old, old.side.generation + 1, why).await?;
            }
            self.store.commit(batch).await?;
        }
        Ok(())
    }

    async fn adoption(&self, batch: Batch, old: &Pair, generation: u64, why: &str) -> Result<Batch> {
        let (log, revision) = old.log(&self.store).await?;
        let keys = old.keys();
        let side = old.side.adopted(generation);
        let content = match (old.side.is_primary(), side.is_primary()) {
            (true, false) if log.standing == Standing::Alone && !log.dirty.is_empty() => Content::Diverged,
            (false, false) => old.content,
            _ => Content::Consistent,
        };
        let (code, role) = if side.is_primary() { ("BRG-4002", "primary") } else { ("BRG-4003", "secondary") };
        let new = Pair { side, content, is_switching: false, is_urgent: false, released: None, ..old.clone() };
        let [has_common_point, is_apart] =
            [old.has_common_point, old.is_apart].map(|flag| flag && !new.side.is_primary());
        let batch = Pair { unmirrored: Vec::new(), has_common_point, is_apart, ..new }.write(batch);
        let batch =
            batch.expect(&keys.log, revision).put(keys.log, &StoredLog(Log { dirty: log.dirty, ..Log::default() }));
        let text = format!("volume {} is now the {role} of its mirror: {why}", old.name);
        tracing::info!("{text}");
        Ok(batch.delete(keys.holder).delete(keys.progress).event(Severity::Info, code, text))
    }

    /// Ends the recovery of a side, which goes on in `generation` and has the whole volume compared. It fails if the
    /// record has changed since it was read. `why` is for the event log.
    pub async fn resume(&self, old: &Pair, generation: u64, why: &str) -> Result<()> {
        assert!(old.side.is_recovered, "a side that was not recovered forgets its log");
        let (side, log) = old.side.resumed(generation);
        let keys = old.keys();
        assert_eq!(side.is_primary(), old.side.is_primary(), "a side changes its role as it resumes");
        // The other side may not have heard of a forced failover yet.
        let forced = if old.forced == Some(old.side.generation) { Some(generation) } else { old.forced };
        let text = format!("volume {} is compared with its mirror after a recovery of the metadata: {why}", old.name);
        let batch = Pair { side, forced, may_lack_data: false, ..old.clone() }
            .write(Batch::new())
            .put(keys.log, &StoredLog(log));
        self.store.commit(batch.event(Severity::Info, "BRG-4006", text)).await?;
        Ok(())
    }

    /// The mirror of a volume that must have one.
    pub async fn pair(&self, volume: VolumeId) -> Result<Pair> {
        let pair = Pair::read(&self.store, volume).await?;
        pair.ok_or_else(|| Error::Refused(format!("{volume} is not replicated synchronously")))
    }

    /// The mirror of a volume, if it has one.
    pub async fn pair_named(&self, name: &str) -> Result<Option<Pair>> {
        match optional(self.cluster.volume(name).await)? {
            Some(info) => Pair::read(&self.store, info.volume).await,
            None => Ok(None),
        }
    }
}

/// This cluster's side of a synchronously replicated volume.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct Mirror {
    /// The name of the volume in this cluster.
    pub volume: String,
    /// Its id in this cluster.
    pub volume_id: u64,
    /// Its id in all clusters.
    pub global_id: String,
    /// Always `sync`.
    pub mode: &'static str,
    /// `primary` or `secondary`: what this cluster has.
    pub role: &'static str,
    /// The other cluster.
    pub peer: String,
    /// `in-sync`, `copying`, `disconnected`, `blocked` while I/O waits for the witness, the other side or an operator,
    /// `stalled` while the primary's cluster cannot write, or `switching`.
    pub state: &'static str,
    /// Rises with each change of the primary.
    pub generation: u64,
    /// Bytes that must still be copied, at most. Only the primary knows them.
    pub pending_bytes: u64,
    /// Bytes that were copied to bring the secondary up to date since the volume was last opened.
    pub copied_bytes: u64,
    /// True when the secondary would take over by itself.
    pub automatic_failover: bool,
    /// Why it would not.
    pub failover_obstacle: Option<String>,
    /// Why the sides are not connected.
    pub error: Option<String>,
    /// The tag `vm`. The mirrors that share it and the peer fail over together.
    pub group: Option<String>,
    /// The catch-up or verification that is running. Only the primary knows it.
    pub transfer: Option<TransferProgress>,
    /// True while a catch-up or verification waits for other mirrors to leave the link.
    #[schema(required = false)]
    pub queued: bool,
    /// True while a verification is due or running.
    #[schema(required = false)]
    pub verifying: bool,
    /// Seconds between verifications, if they have a schedule.
    pub verify_every_seconds: Option<u64>,
    /// The last verification that this cluster has run.
    pub last_verification: Option<MirrorVerification>,
    /// In the response to a forced failover: what it means for the disks of the machine.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub warnings: Vec<String>,
    /// The sides are linked and have a round, whatever the state is.
    #[serde(skip)]
    pub is_in_sync: bool,
}

pub(super) async fn by_volume<T: Record>(store: &Store, prefix: &str) -> Result<BTreeMap<u64, T>> {
    let all = store.list::<T>(prefix).await?;
    Ok(all.into_iter().filter_map(|stored| Some((stored.key[prefix.len()..].parse().ok()?, stored.value))).collect())
}

/// All mirrors by volume name. It reads only records.
pub async fn list(store: &Store) -> Result<Vec<Mirror>> {
    let pairs = store.list::<Pair>(PAIRS).await?;
    if pairs.is_empty() {
        return Ok(Vec::new());
    }
    let peers = peers::all(store).await?;
    let mut progress = by_volume::<Progress>(store, PROGRESS).await?;
    let mut covers = by_volume::<Cover>(store, COVERS).await?;
    let mut verifications = by_volume::<Verification>(store, VERIFICATIONS).await?;
    let show = |pair: Pair| {
        let progress = if pair.side.is_recovered {
            Progress {
                is_blocked: pair.side.is_primary(),
                error: Some(why_recovered_side_waits(&pair).to_owned()),
                ..Progress::default()
            }
        } else {
            progress.remove(&pair.volume).unwrap_or_default()
        };
        let verification = verifications.remove(&pair.volume).unwrap_or_default();
        let is_in_sync = progress.is_linked && (progress.is_in_sync || pair.side.round.is_some());
        let cover = covers.remove(&pair.volume);
        let state = if pair.is_switching {
            "switching"
        } else if cover.as_ref().is_some_and(|cover| cover.is_stalled) {
            "stalled"
        } else if is_in_sync {
            "in-sync"
        } else if progress.is_linked {
            "copying"
        } else if progress.is_blocked {
            "blocked"
        } else {
            "disconnected"
        };
        let failover_obstacle = match cover {
            None => Some("the bridge of this cluster has not reported on it".to_owned()),
            Some(Cover { obstacle: None, .. }) if !is_in_sync => Some("the secondary is not in sync".to_owned()),
            Some(cover) => cover.obstacle,
        };
        Mirror {
            volume: pair.name,
            volume_id: pair.volume,
            global_id: pair.global_id,
            mode: "sync",
            role: if pair.side.is_primary() { "primary" } else { "secondary" },
            peer: peers::name_of(&peers, &pair.peer),
            state,
            generation: pair.side.generation,
            pending_bytes: progress.pending_bytes,
            copied_bytes: progress.copied_bytes,
            automatic_failover: failover_obstacle.is_none(),
            failover_obstacle,
            error: progress.error,
            group: pair.group,
            transfer: progress.transfer,
            queued: progress.is_queued,
            verifying: pair.side.is_primary() && verification.is_due(clock::wall()),
            verify_every_seconds: Some(verification.every_seconds).filter(|every| *every > 0),
            last_verification: verification.last,
            warnings: Vec::new(),
            is_in_sync,
        }
    };
    let mut all: Vec<Mirror> = pairs.into_iter().map(|stored| stored.value).map(show).collect();
    all.sort_by(|a, b| a.volume.cmp(&b.volume));
    let behind: Vec<Mirror> =
        all.iter().filter(|mirror| mirror.group.is_some() && !mirror.is_in_sync).cloned().collect();
    for mirror in all.iter_mut().filter(|mirror| mirror.is_in_sync) {
        let is_mate =
            |other: &&Mirror| (&other.group, &other.peer, other.role) == (&mirror.group, &mirror.peer, mirror.role);
        if let Some(other) = behind.iter().find(is_mate) {
            let obstacle = format!("volume {} of the same machine is not in sync", other.volume);
            mirror.automatic_failover = false;
            mirror.failover_obstacle = Some(obstacle);
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    fn check<T: Record>(key: &str) {
        let page = std::fs::read_to_string("../../../docs/formats/mirror.md").unwrap();
        let sample = page.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')).expect(key);
        let record: T = serde_json::from_str(sample).expect(key);
        assert_eq!(serde_json::to_value(record).unwrap(), sample.parse::<Value>().unwrap(), "{key}");
    }

    #[test]
    fn the_documented_records_are_read_and_written_unchanged() {
        check::<Pair>("bridge/mirror/ID");
        check::<Pair>("bridge/mirror/ID2");
        check::<Pair>("bridge/mirror/ID3");
        check::<Progress>("bridge/mirror-progress/ID2");
        check::<Verification>("mirror-verification/ID");
        check::<Yielded>("mirror-yielded/ID");
        check::<StoredLog>("mirror-log/ID");
        check::<Holder>("volume-unlock/ID");
        check::<Mirrored>("volume-mirror/ID");
        check::<LunIdentity>("volume-identity/ID");
        check::<Progress>("bridge/mirror-progress/ID");
        check::<Cover>("bridge/mirror-cover/ID");
        check::<crate::manager::Registration>("bridge/manager");
    }
}
