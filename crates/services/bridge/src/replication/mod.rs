//! Asynchronous replication and disaster recovery, as operators use them. The bridge does the work.

mod groups;
mod history;
mod records;
mod recovery;
mod retention;
mod selection;
mod splits;

pub use cairn_peer::recovery::{Failback, Failover, LastTest, Schedule, Switched, TransferProgress};
pub use groups::{GroupDetails, GroupDisk, GroupPoint, ProtectedGroup, group, groups};
pub use history::set;
pub(crate) use records::{
    ENDED, Ended, OUTGOING, Origin, Outgoing, RULES, Rule, TRANSFERS, outgoing, outgoing_key, rule_key, test_key,
    transfer_key,
};
pub use records::{Replication, list};
pub use recovery::{RecoveryTest, TestClone, failback, failover, left_behind, test};
pub(crate) use recovery::{common_point, failed_over_already, refuse_to_split, with_groups, without_new_disks};
pub(crate) use retention::{mixed_intervals, retained};
pub use selection::unselected;
pub(crate) use selection::{agreement, has_set_up, selects};
pub use splits::{SplitMachine, split_machines};

use crate::net::link::IfBusy;
use crate::net::message::{Order, Purpose, Reply, Request};
use crate::peers::{self, Peer};
use crate::site::{Site, optional};
use crate::tracked::{self, RECOVERED, Role, SUPERSEDED, Tracked};
use cairn_admin::settings::{has_tags, split_tag};
use cairn_admin::transfer::changed_size;
use cairn_admin::{Error, Result, locks, volumes};
use cairn_macros::boxed;
use cairn_policy::GROUP_TAG;
use cairn_service::Batch;
use cairn_stdx::planted;
use cairn_wire::mds::catalog::VolumeDetails;
use cairn_wire::mds::layers::ChainOf;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

const EVERY_SECONDS: std::ops::RangeInclusive<u64> = 10..=31 * 86_400;
const EVERY_SECONDS_DEFAULT: u64 = 900;
const KEEP: std::ops::RangeInclusive<u16> = 1..=500;
const KEEP_DEFAULT: u16 = 4;
const BANDWIDTH_MIN: u64 = 64 << 10;

/// A replication to create or change. Give either `volume` or `tag`.
#[derive(Clone, Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewReplication {
    /// The volume.
    pub volume: Option<String>,
    /// `KEY` or `KEY=VALUE`: every volume that has this tag, now or later.
    pub tag: Option<String>,
    /// The peer that gets the replicas.
    pub to: String,
    /// Seconds between recovery points, at least 10. The default is the present interval, or 900.
    #[schema(nullable = false)]
    pub every_seconds: Option<u64>,
    /// Recovery points to keep there. The default is the present number, or 4 for a new replication.
    pub keep: Option<u16>,
    /// Most bytes per second for each volume; 0 for no limit. The default is the present limit, or none.
    #[schema(nullable = false)]
    pub bandwidth_limit: Option<u64>,
}

/// Names replications. Give either `volume` or `tag`.
#[derive(Clone, Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct ReplicationSubject {
    /// The volume.
    pub volume: Option<String>,
    /// The tag, as it was given.
    pub tag: Option<String>,
    /// The peer. The default is all.
    pub to: Option<String>,
}

/// A rule that replicates the volumes with a tag.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct ReplicationRule {
    /// The tag.
    pub tag: String,
    /// The peer.
    pub peer: String,
    /// Its settings.
    pub schedule: Schedule,
    /// A failover has brought it here, and it ends when its volumes have left.
    #[schema(required = false)]
    pub reversed: bool,
}

pub(crate) fn check_bandwidth(limit: u64) -> Result<()> {
    match limit {
        1..BANDWIDTH_MIN => Err(Error::Invalid("a bandwidth limit is at least 64K per second, or 0 for none".into())),
        _ => Ok(()),
    }
}

/// Refuses a primary whose role is not known since its metadata was recovered.
pub(crate) fn check_confirmed(tracked: &Tracked) -> Result<()> {
    if tracked.is_unconfirmed_primary() {
        Err(Error::Refused(format!("volume {}: {RECOVERED}", tracked.name)))
    } else {
        Ok(())
    }
}

fn one_subject() -> Error {
    Error::Invalid("give either a volume or a tag".to_owned())
}

pub(crate) fn has_tag(details: &VolumeDetails, tag: &str) -> bool {
    has_tags(&[split_tag(tag)], |key| details.tags.get(key).map(String::as_str))
}

impl Site {
    /// The record of a volume that this cluster may send elsewhere.
    pub(crate) async fn primary(&self, name: &str) -> Result<Tracked> {
        let tracked = self.tracked_by_name(name).await?;
        volumes::check_not_internal(&tracked.name, "exported, replicated or moved")?;
        check_confirmed(&tracked)?;
        if tracked.role == Role::Mirrored {
            let name = &tracked.name;
            return Err(Error::Refused(format!("volume {name} is mirrored; end that with `cairn replication delete`")));
        }
        if tracked.successor.is_some() {
            return Err(Error::Refused(format!("volume {}: {SUPERSEDED}", tracked.name)));
        }
        if tracked.role != Role::Primary || locks::locked(&self.store).await?.contains(&tracked.id()) {
            let name = &tracked.name;
            return Err(Error::Refused(format!("volume {name} is a replica or a copy, or is in another cluster")));
        }
        Ok(tracked)
    }

    /// Asks a peer whether it would take these volumes, all together.
    pub(crate) async fn check_destination(&self, peer: &Peer, volumes: &[Tracked], purpose: Purpose) -> Result<()> {
        let mut link = self.connect_with(peer, IfBusy::Wait).await?;
        let mut data_size = 0;
        link.call(&Request::Ping).await?;
        for tracked in volumes {
            data_size += changed_size(&self.cluster, None, ChainOf::Volume(tracked.id())).await?;
            link.call(&Request::Check { volume: self.describe(tracked).await?, purpose, data_size }).await?;
        }
        Ok(())
    }

    /// A move and an asynchronous replication send snapshots, which the largest volumes cannot have.
    pub(crate) async fn refuse_if_too_large(&self, tracked: &Tracked) -> Result<()> {
        if self.info(tracked.id()).await?.size > cairn_wire::mds::layers::LAYERED_SIZE_MAX {
            let name = &tracked.name;
            return Err(Error::Refused(format!("volume {name} is larger than 1 PiB, so it has no snapshots to send")));
        }
        Ok(())
    }
}

/// Starts a replication, or changes the settings of one. Returns those that it covers now.
#[boxed]
pub async fn create(site: &Site, new: NewReplication) -> Result<Vec<Replication>> {
    if new.every_seconds.is_some_and(|every| !EVERY_SECONDS.contains(&every))
        || new.keep.is_some_and(|keep| !KEEP.contains(&keep))
    {
        return Err(Error::Invalid("the interval is 10 s to 31 days, and 1 to 500 recovery points are kept".into()));
    }
    check_bandwidth(new.bandwidth_limit.unwrap_or(0))?;
    let peer = site.peer_named(&new.to).await?;
    let (chosen, origin) = match (&new.volume, &new.tag) {
        (Some(volume), None) => (vec![site.primary(volume).await?], Origin::Volume),
        (None, Some(tag)) => (tagged(site, tag).await?, Origin::Tag(tag.clone())),
        _ => return Err(one_subject()),
    };
    for tracked in &chosen {
        crate::moves::refuse_if_moving(site, tracked).await?;
        site.refuse_if_too_large(tracked).await?;
    }
    let mut fresh = chosen.clone();
    let known = outgoing(&site.store, None).await?;
    let schedule_of = |volume: u64| {
        known.iter().find(|out| out.volume == volume && out.peer == peer.fingerprint).map(|out| out.schedule)
    };
    let kept = |volume: u64| schedule_of(volume).map(|it| it.keep);
    let present = match &new.tag {
        Some(tag) => rules(site).await?.iter().find(|it| it.tag == *tag && it.peer == peer.name).map(|it| it.schedule),
        None => schedule_of(chosen[0].volume).filter(|it| it.every_seconds > 0),
    };
    let schedule = Schedule {
        every_seconds: new.every_seconds.or(present.map(|it| it.every_seconds)).unwrap_or(EVERY_SECONDS_DEFAULT),
        keep: match new.keep.or(present.map(|it| it.keep)) {
            Some(keep) => keep,
            None => default_keep(site, &peer, &chosen).await?,
        },
        bandwidth_limit: new.bandwidth_limit.or(present.map(|it| it.bandwidth_limit)).unwrap_or(0),
    };
    fresh.retain(|it| schedule_of(it.volume).is_none());
    site.check_destination(&peer, &fresh, Purpose::Replica(schedule)).await?;
    if let Some(tag) = new.tag {
        let rule = Rule { tag, peer: peer.fingerprint.clone(), schedule, reversed_after: None, takes_new_disks: false };
        site.store.commit(Batch::new().put(rule.key(), &rule)).await?;
    }
    for tracked in &chosen {
        let group = site.cluster.details(&[tracked.id()]).await?.remove(0).tags.remove(GROUP_TAG);
        let change = |old: Option<Outgoing>| {
            Ok::<_, Error>(Some(match old {
                Some(old) if origin != Origin::Volume && old.origin != origin && outranks_rule(&old, schedule) => old,
                Some(old) => {
                    let keep = new.keep.unwrap_or(schedule.keep.max(old.schedule.keep));
                    Outgoing { schedule: Schedule { keep, ..schedule }, origin: origin.clone(), ..old }
                }
                None => Outgoing {
                    group: group.clone(),
                    ..Outgoing::new(tracked, &peer.fingerprint, schedule, origin.clone())
                },
            }))
        };
        site.store.update(&outgoing_key(tracked.id(), &peer.fingerprint), change).await?;
    }
    with_warnings(site, &peer, &chosen, kept).await
}

/// The replications of `chosen` after a change, with what that does to their history. `kept` is the former retention.
async fn with_warnings(
    site: &Site,
    peer: &Peer,
    chosen: &[Tracked],
    kept: impl Fn(u64) -> Option<u16>,
) -> Result<Vec<Replication>> {
    let mut all = list(&site.store).await?;
    let mut sent = outgoing(&site.store, None).await?;
    all.retain(|it| it.peer == peer.name && chosen.iter().any(|tracked| tracked.volume == it.volume_id));
    sent.retain(|out| out.peer == peer.fingerprint);
    for it in &mut all {
        if let count @ 1.. = kept(it.volume_id).unwrap_or(0).saturating_sub(it.schedule.keep) {
            it.warnings.push(format!("cluster {} deletes up to {count} recovery point(s) of {}", it.peer, it.volume));
        }
        // Each machine is named once.
        let group = sent.extract_if(.., |out| out.group.is_some() && out.group == it.group).map(|out| out.schedule);
        if let Some(((shortest, longest), machine)) = mixed_intervals(group).zip(it.group.as_ref()) {
            it.warnings.push(format!(
                "the disks of machine {machine} have different intervals: all get a recovery point every {shortest} s, \
                 and keep the older ones {longest} s apart"
            ));
        }
    }
    Ok(all)
}

/// A volume's own settings win over a rule. Of two rules, the one that keeps more recovery points wins.
fn outranks_rule(old: &Outgoing, rule: Schedule) -> bool {
    old.origin == Origin::Volume || (old.origin != Origin::Policy && old.schedule.keep > rule.keep)
}

/// A retention that deletes none of the recovery points which an earlier replication has left in the peer.
async fn default_keep(site: &Site, peer: &Peer, volumes: &[Tracked]) -> Result<u16> {
    let mut link = site.connect_with(peer, IfBusy::Wait).await?;
    let mut keep = KEEP_DEFAULT;
    for global_id in volumes.iter().map(|it| it.global_id.clone()) {
        match link.call(&Request::Inspect { global_id }).await {
            Ok(Reply::Volume(state)) => {
                let count = state.snapshots.iter().filter(|it| is_point_of_any_pair(&it.name)).count();
                keep = keep.max(u16::try_from(count).unwrap_or(u16::MAX));
            }
            Ok(_) | Err(Error::Forbidden(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(keep.min(*KEEP.end()))
}

async fn tagged(site: &Site, tag: &str) -> Result<Vec<Tracked>> {
    cairn_admin::access::Scope::parse(Some(tag))?;
    let (infos, details) = volumes::list(&site.cluster).await?;
    let locked = locks::locked(&site.store).await?;
    let mut found = Vec::new();
    for (info, _) in infos.iter().zip(&details).filter(|(info, it)| has_tag(it, tag) && !locked.contains(&info.volume))
    {
        if !volumes::is_internal(&info.name) {
            found.push(site.tracked(info).await?);
        }
    }
    Ok(found)
}

/// The rules that replicate by tag.
#[boxed]
pub async fn rules(site: &Site) -> Result<Vec<ReplicationRule>> {
    let peers = peers::all(&site.store).await?;
    let show = |Rule { tag, peer, schedule, reversed_after, .. }| ReplicationRule {
        tag,
        peer: peers::name_of(&peers, &peer),
        schedule,
        reversed: reversed_after.is_some(),
    };
    Ok(site.store.list::<Rule>(RULES).await?.into_iter().map(|stored| show(stored.value)).collect())
}

/// Stops replications. The replicas stay where they are, locked. Returns notes for the user.
#[boxed]
pub async fn delete(site: &Site, subject: ReplicationSubject) -> Result<Vec<String>> {
    let only = match &subject.to {
        Some(name) => Some(site.peer_named(name).await?.fingerprint),
        None => None,
    };
    let is_meant = |peer: &String| only.as_ref().is_none_or(|only| only == peer);
    let (volume, origin, mut is_found) = match (subject.volume, subject.tag) {
        (Some(volume), None) => {
            let tracked = site.tracked_by_name(&volume).await?;
            let id = if tracked.successor.is_some() { tracked.id() } else { site.primary(&volume).await?.id() };
            (Some(id), Origin::Volume, false)
        }
        (None, Some(tag)) => {
            let mut rules = site.store.list::<Rule>(RULES).await?;
            rules.retain(|rule| rule.value.tag == tag && is_meant(&rule.value.peer));
            site.store.commit(rules.iter().fold(Batch::new(), |batch, rule| batch.delete(&rule.key))).await?;
            (None, Origin::Tag(tag), !rules.is_empty())
        }
        _ => return Err(one_subject()),
    };
    let mut notes = Vec::<String>::new();
    let mut hint = "";
    for out in outgoing(&site.store, volume).await?.into_iter().filter(|out| is_meant(&out.peer)) {
        if out.origin != origin {
            hint = "; one that a tag or a policy has set up ends with that tag or policy";
            continue;
        }
        is_found = true;
        // A peer that is unreachable is not waited for again.
        let note = site.stop_replicating(&out, notes.is_empty()).await?;
        notes.extend(note);
    }
    if is_found { Ok(notes) } else { Err(Error::NotFound(format!("there is no such replication{hint}"))) }
}

impl Site {
    /// Deletes the record and the recovery points taken here. Returns a note if the peer could not be told yet.
    pub(crate) async fn stop_replicating(&self, out: &Outgoing, tell: bool) -> Result<Option<String>> {
        let hold = cairn_policy::hold_key(out.id(), &out.peer);
        let ended = Ended { volume: out.volume, global_id: out.global_id.clone(), peer: out.peer.clone() };
        let mut batch = Batch::new().delete(out.key()).delete(hold).delete(out.next_hold_key());
        let record = tracked::get(&self.store, out.id()).await?;
        if let Some(old) = record.filter(|it| it.successor.as_ref().is_some_and(|it| it.peer == out.peer)) {
            batch = Tracked { successor: None, ..old }.write(batch);
        }
        if !planted!("ended_replica_stays_in_its_group") {
            batch = batch.put(ended.key(), &ended);
        }
        self.store.commit(batch).await?;
        let Ok(peer) = self.peer(&out.peer).await else { return Ok(None) };
        // After a failover these are the recovery points of a replica. In the trash they are the base for a restore.
        let is_ordinary = |it: Tracked| it.role == Role::Primary && !cairn_admin::trash::holds(it.id(), &it.name);
        if optional(self.tracked_by_id(out.id()).await)?.is_some_and(is_ordinary) {
            let points = self.point_names(&peer).await?;
            let mut own = self.snapshots(out.id()).await?;
            // Those that arrived before a failover may exist nowhere else.
            own.retain(|it| points.is_point(&it.label.name) && it.label.id.cluster == self.id());
            for snapshot in own {
                optional(self.cluster.delete_snapshot(snapshot.layer).await)?;
            }
        }
        let request = Request::StopReplica { global_id: out.global_id.clone() };
        if !tell {
            return Ok(None);
        }
        let note = self.notify(&peer, request).await;
        if note.is_none() {
            self.store.commit(Batch::new().delete(ended.key())).await?;
        }
        Ok(note.map(|note| format!("{note}; the bridge goes on trying")))
    }

    pub(crate) async fn point_names(&self, peer: &Peer) -> Result<PointNames> {
        let own = peers::Identity::read(&self.store).await?.key()?.fingerprint();
        let number = |fingerprint: &str| u32::from_str_radix(fingerprint.get(..6).unwrap_or(""), 16).unwrap_or(0);
        Ok(PointNames(format!("Z-{:06x}", number(&own) ^ number(&peer.fingerprint))))
    }
}

/// The names of the snapshots that bridges take for one pair of clusters: `rp-TIME-PAIR` and `move-TIME-PAIR`.
pub(crate) struct PointNames(String);

impl PointNames {
    pub(crate) fn now(&self, kind: &str) -> String {
        let time = cairn_policy::stamp(cairn_env_real::clock::wall());
        format!("{kind}-{}{}", time.trim_end_matches('Z'), self.0)
    }

    pub(crate) fn is_point(&self, name: &str) -> bool {
        name.starts_with("rp-") && name.ends_with(&self.0)
    }

    pub(crate) fn is_move(&self, name: &str) -> bool {
        name.starts_with("move-") && name.ends_with(&self.0)
    }
}

/// True for a recovery point, whichever two clusters it was taken for.
pub(crate) fn is_point_of_any_pair(name: &str) -> bool {
    let shape = |rest: &str| rest.replace(|c: char| c.is_ascii_hexdigit(), "0");
    name.strip_prefix("rp-").is_some_and(|rest| shape(rest) == "00000000T000000.000Z-000000")
}

/// Takes a recovery point of these volumes and of their groups now, and returns when it has arrived.
#[boxed]
pub async fn sync(site: &Site, volumes: Vec<String>) -> Result<Vec<Replication>> {
    let mut ids = Vec::new();
    for name in &volumes {
        ids.push(site.cluster.volume(name).await?.volume.0);
    }
    site.connect_home().await?.call_and_wait(&Request::Order(Order::Sync { volumes })).await?;
    Ok(list(&site.store).await?.into_iter().filter(|it| ids.contains(&it.volume_id)).collect())
}
