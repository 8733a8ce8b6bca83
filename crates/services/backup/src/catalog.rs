//! The backups that a target holds, and which of them a name means.

use crate::checks::{self, Check};
use crate::format::{BackupId, Manifest, SHOWN_DIGITS, Series};
use crate::repository::{Listed, Repository};
use crate::targets;
use cairn_admin::settings::{has_tags, split_tag};
use cairn_admin::{Error, Local, Result};
use cairn_macros::boxed;
use cairn_types::Timestamp;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use utoipa::ToSchema;

/// Backups that a refusal names.
const NAMED_MAX: usize = 5;

/// A backup. Of one whose manifest cannot be read, only the id, the origin and the time are known.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct Backup {
    /// Its id.
    pub id: String,
    /// What it holds: `volume`, `directory`, `bucket` or `metadata`.
    #[schema(required = false)]
    pub kind: &'static str,
    /// The name that its volume had, the path of its directory, or `bucket/NAME`.
    pub volume: String,
    /// The id that its volume or bucket had, or the inode of its directory; 0 for a backup of the metadata.
    pub volume_id: u64,
    /// The name of the snapshot that it holds.
    pub snapshot: Option<String>,
    /// The name of the cluster that made it.
    pub cluster: String,
    /// Whether this cluster made it.
    pub own: bool,
    /// The moment whose data it holds, in nanoseconds since 1970.
    pub created_ns: u64,
    /// The size of the volume in bytes, or the sum of those of the files or versions.
    pub size: u64,
    /// Bytes of the volume that are not zeros. For a directory or a bucket, its size.
    pub data_bytes: u64,
    /// Bytes that it added to the target.
    pub sent_bytes: u64,
    /// Whether only changes were sent. It can be restored without any other backup all the same.
    pub incremental: bool,
    /// The id of the key that encrypts it.
    pub encryption_key: Option<String>,
    /// The policy that made it, and that will delete it.
    pub policy: Option<String>,
    /// The tags that its volume had.
    pub tags: BTreeMap<String, String>,
    /// Why its manifest cannot be read.
    pub error: Option<String>,
    /// Whether it is protected from its policy and from deletion.
    #[schema(required = false)]
    pub protected: bool,
    /// `ok` if this cluster has read all of it from this target, or `failed` if it has found damage.
    pub verified: Option<&'static str>,
    /// When that was, in nanoseconds since 1970.
    pub verified_ns: Option<u64>,
    /// The damage.
    pub damage: Option<String>,
    /// The number of its files and directories, or of its versions and delete markers.
    pub entries: Option<u64>,
    /// The name of the user who owned its bucket.
    pub owner: Option<String>,
    /// Whether it lacks files or versions: `left_out` or `vanished` is not 0.
    #[schema(required = false)]
    pub partial: bool,
    /// The files or versions that were damaged, or whose key was missing.
    #[schema(required = false)]
    pub left_out: u64,
    /// The versions that were deleted from its bucket while it ran, before it could read them.
    #[schema(required = false)]
    pub vanished: u64,
}

/// `local` and `check` are absent without a cluster.
pub(crate) fn describe(local: Option<&Local>, listed: Listed, protected: bool, check: Option<&Check>) -> Backup {
    let (id, manifest) = listed;
    let known = Backup {
        id: id.to_string(),
        kind: if id.series.volume == Series::METADATA { "metadata" } else { id.series.kind.name() },
        own: local.is_some_and(|local| id.series.is_own(local)),
        volume_id: id.series.volume,
        created_ns: id.time_ns.as_nanos(),
        protected,
        verified: check.map(|it| if it.damage.is_some() { "failed" } else { "ok" }),
        verified_ns: check.map(|it| it.checked_ns.as_nanos()),
        damage: check.and_then(|it| it.damage.clone()),
        ..Backup::default()
    };
    match manifest {
        Err(error) => Backup { cluster: id.series.cluster, error: Some(error), ..known },
        Ok(it) => Backup {
            created_ns: it.point_in_time().as_nanos(),
            partial: it.lacking() > 0,
            left_out: it.left_out(),
            vanished: it.vanished(),
            volume: it.name,
            snapshot: it.snapshot.map(|snapshot| snapshot.name),
            cluster: it.cluster_name,
            size: it.size,
            data_bytes: it.data_size,
            sent_bytes: it.sent_size,
            incremental: it.base_ns.is_some(),
            encryption_key: it.key,
            policy: it.policy,
            tags: it.settings.tags,
            entries: it.archive.as_ref().map(|archive| archive.entries),
            owner: it.archive.and_then(|archive| archive.owner),
            ..known
        },
    }
}

/// The backups of all clusters on a target, or those of one volume of this cluster, oldest first.
#[boxed]
pub async fn list(local: &Local, target: &str, volume: Option<u64>) -> Result<Vec<Backup>> {
    let listing = Listing::read(local, target, volume).await?;
    listing.describe(local, &listing.keys()).await
}

/// The first half of [`list`], for a caller that reads only some of the manifests.
pub struct Listing {
    repository: Repository,
    ids: BTreeMap<(Timestamp, String), BackupId>,
    protected: BTreeSet<BackupId>,
    checks: BTreeMap<String, Check>,
}

impl Listing {
    /// Lists the ids of the backups without reading their manifests.
    #[boxed]
    pub async fn read(local: &Local, target: &str, volume: Option<u64>) -> Result<Self> {
        let repository = targets::open(&crate::store(local), target).await?;
        let (ids, protected) = repository.ids_and_protected(volume.map(|it| Series::own(local, it)).as_ref()).await?;
        let ids = ids.into_iter().map(|id| ((id.time_ns, id.to_string()), id)).collect();
        Ok(Self { repository, ids, protected, checks: checks::of_target(&crate::store(local), target).await? })
    }

    /// The time and the id of each backup, ascending.
    pub fn keys(&self) -> Vec<(Timestamp, String)> {
        self.ids.keys().cloned().collect()
    }

    /// Reads the backups with these keys.
    #[boxed]
    pub async fn describe(&self, local: &Local, keys: &[(Timestamp, String)]) -> Result<Vec<Backup>> {
        let chosen = keys.iter().filter_map(|key| self.ids.get(key).cloned()).collect();
        let describe = |it: Listed| {
            let protected = self.protected.contains(&it.0);
            let check = self.checks.get(&it.0.to_string());
            describe(Some(local), it, protected, check)
        };
        Ok(self.repository.read(chosen).await?.into_iter().map(describe).collect())
    }
}

/// Words that name backups, and tags that further volumes must have.
#[derive(Clone, Copy)]
pub(crate) struct Wanted<'a> {
    pub words: &'a [String],
    pub tags: &'a [String],
}

/// What is wanted of several backups of one volume.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Several {
    Newest,
    Refuse,
}

/// Narrows the backups that are considered.
#[derive(Clone, Debug, Default)]
pub struct Filter {
    /// The name of the cluster that made them, or the start of its id.
    pub cluster: Option<String>,
    /// They hold data from before this time.
    pub before_ns: Option<Timestamp>,
}

impl Filter {
    /// Returns those that it admits, and those of the right cluster that are too late.
    pub(crate) fn split(&self, mut all: Vec<Listed>) -> Result<(Vec<Listed>, Vec<Listed>)> {
        if let Some(word) = &self.cluster {
            let is_named = |(id, manifest): &&Listed| {
                (word.len() >= SHOWN_DIGITS && id.series.cluster.starts_with(word))
                    || manifest.as_ref().is_ok_and(|it| it.cluster_name == *word)
            };
            let ids = BTreeSet::from_iter(all.iter().filter(is_named).map(|(id, _)| id.series.cluster.clone()));
            if ids.is_empty() {
                return Err(Error::NotFound(format!("the target has no such backup of cluster `{word}`")));
            } else if ids.len() > 1 {
                let ids = Vec::from_iter(ids.iter().map(|id| format!("{id:.SHOWN_DIGITS$}"))).join(", ");
                return Err(Error::Invalid(format!("several clusters were named `{word}`; give one of the ids {ids}")));
            }
            all.retain(|(id, _)| ids.contains(&id.series.cluster));
        }
        let point_in_time = |(id, manifest): &Listed| manifest.as_ref().map_or(id.time_ns, Manifest::point_in_time);
        Ok(all.into_iter().partition(|it| self.before_ns.is_none_or(|cutoff| point_in_time(it) < cutoff)))
    }
}

/// The backups that `words` and `tags` mean. A word is an id, `VOLUME`, `VOLUME@SNAPSHOT`, the path of a directory, or
/// `bucket/NAME`.
pub(crate) async fn select(repository: &Repository, wanted: Wanted<'_>, several: Several) -> Result<Vec<Listed>> {
    pick(&candidates(repository, wanted).await?, wanted, several)
}

/// The first half of [`select`]: the backups among which to look.
pub(crate) async fn candidates(repository: &Repository, wanted: Wanted<'_>) -> Result<Vec<Listed>> {
    let Wanted { words, tags } = wanted;
    if words.is_empty() && tags.is_empty() {
        return Err(Error::Invalid("name a backup, a volume or a tag".to_owned()));
    }
    let mut ids = repository.ids(None).await?;
    let by_id = Vec::from_iter(ids.iter().filter(|id| words.contains(&id.to_string())).cloned());
    if tags.is_empty() && by_id.len() == words.len() {
        ids = by_id;
    }
    Ok(repository.read(ids).await?)
}

/// The second half of [`select`]: chooses among the [`candidates`].
pub(crate) fn pick(all: &[Listed], wanted: Wanted<'_>, several: Several) -> Result<Vec<Listed>> {
    let chosen = choose(all, wanted, several);
    // Nothing tells the name or the tags of a volume none of whose manifests can be read.
    let is_unknown = |id: &BackupId| all.iter().all(|(other, manifest)| other.series != id.series || manifest.is_err());
    let unknown = all.iter().find_map(|(id, manifest)| Some((id, manifest.as_ref().err().filter(|_| is_unknown(id))?)));
    match (chosen, unknown) {
        (Err(Error::NotFound(text)), Some((_, why))) => Err(Error::NotFound(format!("{text}; but {why}"))),
        (Ok(_), Some((id, why))) if !wanted.tags.is_empty() => {
            Err(Error::Refused(format!("{why}, so a volume may be missing; name the volumes, or delete backup {id}")))
        }
        (chosen, _) => chosen,
    }
}

/// `all` is oldest first.
fn choose(all: &[Listed], wanted: Wanted<'_>, several: Several) -> Result<Vec<Listed>> {
    let Wanted { words, tags } = wanted;
    let readable = || all.iter().filter_map(|(_, manifest)| manifest.as_ref().ok());
    let mut chosen = BTreeMap::new();
    let mut volumes = BTreeMap::new();
    for word in words {
        let path = cairn_admin::directories::normalized(word).ok().filter(|_| word.starts_with('/'));
        let word = path.as_ref().unwrap_or(word);
        let is_snapshot = |it: &&Manifest| it.snapshot.iter().any(|snap| format!("{}@{}", it.name, snap.name) == *word);
        if let Some((id, manifest)) = all.iter().find(|(id, _)| id.to_string() == *word) {
            chosen.insert(id.clone(), manifest.clone());
        } else if readable().any(|it| it.name == *word) {
            let found = of_one_volume(word, readable().filter(|it| it.name == *word).collect(), several)?;
            volumes.insert(found[0].id.series.clone(), found);
        } else {
            let found = of_one_volume(word, readable().filter(is_snapshot).collect(), several)?;
            chosen.extend(found.last().map(|it| (it.id.clone(), Ok((*it).clone()))));
        }
    }
    if !tags.is_empty() {
        let wanted = Vec::from_iter(tags.iter().map(|tag| split_tag(tag)));
        let is_tagged = |it: &&Manifest| has_tags(&wanted, |key| it.settings.tags.get(key).map(String::as_str));
        // A volume that was renamed counts under its last name.
        let names = BTreeMap::from_iter(readable().map(|it| (&it.id.series, &it.name)));
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        readable().filter(is_tagged).for_each(|it| by_name.entry(names[&it.id.series]).or_default().push(it));
        if by_name.is_empty() {
            return Err(Error::NotFound(format!("no backup has the tag {}", tags.join(" and "))));
        }
        for (name, found) in by_name {
            let found = of_one_volume(name, found, several)?;
            volumes.insert(found[0].id.series.clone(), found);
        }
    }
    let mut newest_ones = Vec::new();
    for (series, found) in &volumes {
        let newest = found.last().expect("it is not empty");
        // To restore an older backup without a word would lose data.
        let mut later = all.iter().filter(|(id, _)| id.series == *series && id.time_ns > newest.id.time_ns);
        if let Some(why) = later.find_map(|(_, manifest)| manifest.as_ref().err()) {
            return Err(Error::Refused(format!("{why}; the backup of {} before it is {}", newest.name, newest.id)));
        }
        newest_ones.push(newest_of_group(found, &volumes)?);
    }
    if let Some(why) = mixed_moments(&newest_ones).next() {
        return Err(Error::Refused(format!("{why}; give the ids that you want")));
    }
    chosen.extend(newest_ones.into_iter().map(|it| (it.id.clone(), Ok(it.clone()))));
    Ok(chosen.into_iter().collect())
}

fn of_one_volume<'a>(word: &str, found: Vec<&'a Manifest>, several: Several) -> Result<Vec<&'a Manifest>> {
    let newest = BTreeMap::from_iter(found.iter().map(|it| (&it.id.series, *it)));
    let named = |all: &mut dyn DoubleEndedIterator<Item = &Manifest>| {
        let name = |it: &Manifest| format!("{} of cluster {}", it.id, it.cluster_name);
        Vec::from_iter(all.rev().take(NAMED_MAX).map(name)).join(", ")
    };
    match (found.len(), newest.len()) {
        (0, _) => Err(Error::NotFound(format!("the target has no backup `{word}`; see `cairn backup list`"))),
        (2.., _) if several == Several::Refuse => {
            let some = named(&mut found.iter().copied());
            Err(Error::Invalid(format!("`{word}` has {} backups; give an id, such as {some}", found.len())))
        }
        (_, 2..) if newest.keys().any(|series| series.cluster != found[0].id.series.cluster) => {
            let some = named(&mut newest.values().copied());
            Err(Error::Invalid(format!(
                "several volumes were named `{word}`; give --from-cluster or an id. Their newest are {some}"
            )))
        }
        // Within a cluster, a name belongs to the volume that had it last.
        _ => Ok(found.iter().copied().filter(|it| it.id.series == found[found.len() - 1].id.series).collect()),
    }
}

/// The newest of a volume's backups whose moment the other wanted volumes of its group have too.
fn newest_of_group<'a>(found: &[&'a Manifest], wanted: &BTreeMap<Series, Vec<&Manifest>>) -> Result<&'a Manifest> {
    let is_complete = |it: &Manifest| {
        let series = |volume: &u64| Series { volume: *volume, ..it.id.series.clone() };
        let mut members = it.group.iter().filter_map(|volume| wanted.get(&series(volume)));
        members.all(|backups| backups.iter().any(|other| moment(other) == moment(it)))
    };
    let now = cairn_env_real::clock::wall();
    found.iter().copied().filter(|it| is_complete(it)).max_by_key(|it| (it.sort_time(now), it.id.time_ns)).ok_or_else(
        || {
            let name = &found[0].name;
            Error::Refused(format!(
                "no backup of {name} is of the same moment as the others of its group; give their ids"
            ))
        },
    )
}

pub(crate) fn moment(backup: &Manifest) -> Option<&str> {
    backup.snapshot.as_ref().map(|snapshot| snapshot.name.as_str())
}

/// Describes each of these backups that was cut together with a volume whose chosen backup is a later one.
fn mixed_moments<'a>(chosen: &'a [&Manifest]) -> impl Iterator<Item = String> + 'a {
    chosen.iter().filter_map(|it| {
        let is_mate = |other: &Manifest| {
            other.id.series.cluster == it.id.series.cluster && it.group.contains(&other.id.series.volume)
        };
        let other = chosen.iter().find(|other| is_mate(other) && moment(other) != moment(it))?;
        Some(format!("{} ({}) and {} ({}) of one group are of different moments", it.name, it.id, other.name, other.id))
    })
}

/// The newest backup of every volume. What is in doubt is left out and named, so that the rest can go ahead.
#[derive(Debug, Default)]
pub(crate) struct Everything {
    pub backups: Vec<Manifest>,
    pub skipped: Vec<String>,
    pub warnings: Vec<String>,
}

impl Everything {
    /// `all` is oldest first.
    pub fn of(all: &[Listed]) -> Self {
        let mut found = Self::default();
        let mut series = BTreeMap::<Series, Vec<&Manifest>>::new();
        let volumes = || all.iter().filter(|(id, _)| id.series.volume != Series::METADATA);
        for it in volumes().filter_map(|(_, manifest)| manifest.as_ref().ok()) {
            series.entry(it.id.series.clone()).or_default().push(it);
        }
        let newest = BTreeMap::from_iter(volumes().map(|(id, manifest)| (&id.series, manifest)));
        found.skipped.extend(newest.values().filter_map(|it| it.as_ref().err().cloned()));
        let newest = Vec::from_iter(newest.into_values().flatten());
        let mut wanted = BTreeMap::new();
        for it in &newest {
            let mut namesakes = newest.iter().filter(|other| other.name == it.name && other.id != it.id);
            let subject = format!("{} ({})", it.name, it.id);
            let kind = it.id.series.kind.name();
            if namesakes.clone().any(|other| other.id.series.cluster != it.id.series.cluster) {
                found
                    .skipped
                    .push(format!("{subject}: another cluster has a {kind} of that name; give --from-cluster"));
            } else if namesakes.any(|other| other.id > it.id) {
                found.warnings.push(format!("{subject} is left out, because a later {kind} had its name"));
            } else {
                wanted.extend(series.remove_entry(&it.id.series));
            }
        }
        let choose = |backups: &Vec<_>| newest_of_group(backups, &wanted).ok().or(backups.last().copied());
        let chosen = Vec::from_iter(wanted.values().filter_map(choose));
        found.warnings.extend(mixed_moments(&chosen));
        Self { backups: chosen.into_iter().cloned().collect(), ..found }
    }
}

/// Describes a backup for the subject of a job.
pub(crate) fn subject(id: &BackupId, manifest: &Result<Manifest, String>) -> String {
    manifest.as_ref().map_or_else(|_| id.to_string(), |it| format!("{} ({id})", it.name))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::format::{Reference, SnapshotRecord, SourceKind, VolumeSettings};

    pub fn backup(cluster: char, volume: u64, name: &str, second: u64, group: &[u64]) -> Listed {
        let series = Series { cluster: cluster.to_string().repeat(32), volume, kind: SourceKind::Volume };
        let id = series.backup(Timestamp::from_secs(second));
        let manifest = Manifest {
            version: 1,
            id: id.clone(),
            cluster_name: cluster.into(),
            name: name.into(),
            snapshot: Some(SnapshotRecord { name: format!("s{second}"), id: String::new(), created_ns: id.time_ns }),
            group: group.to_vec(),
            group_names: Vec::new(),
            increments: 0,
            policy: None,
            size: 4096,
            data_size: 0,
            sent_size: 0,
            base_ns: None,
            key: None,
            root: Reference { time_ns: Timestamp::EPOCH, number: 0, checksum: 0 },
            settings: VolumeSettings { tags: [("vm".into(), "web".into())].into(), ..VolumeSettings::default() },
            archive: None,
        };
        (id, Ok(manifest))
    }

    fn chosen(all: &[Listed], words: &[&str], tags: &[&str], several: Several) -> Result<Vec<(u64, u64)>, String> {
        let [words, tags] = [words, tags].map(|all| Vec::from_iter(all.iter().map(ToString::to_string)));
        let found = choose(all, Wanted { words: &words, tags: &tags }, several).map_err(|error| error.to_string())?;
        Ok(found.iter().map(|(id, _)| (id.series.volume, id.time_ns.as_secs())).collect())
    }

    #[test]
    fn a_backup_from_a_clock_that_was_ahead_does_not_stay_the_newest() {
        const FUTURE: u64 = 10_000_000_000;
        let mut later = backup('a', 1, "a", FUTURE + 1, &[]);
        later.1.as_mut().unwrap().snapshot.as_mut().unwrap().created_ns = Timestamp::from_secs(2);
        let all = [backup('a', 1, "a", 1, &[]), backup('a', 1, "a", FUTURE, &[]), later];
        assert_eq!(chosen(&all, &["a"], &[], Several::Newest), Ok(vec![(1, FUTURE + 1)]));
        assert_eq!(chosen(&all[..2], &["a"], &[], Several::Newest), Ok(vec![(1, FUTURE)]));
    }

    #[test]
    fn a_group_is_restored_from_its_newest_complete_moment() {
        let all = [backup('a', 1, "a", 1, &[1, 2]), backup('a', 2, "b", 1, &[1, 2]), backup('a', 1, "a", 2, &[1, 2])];
        assert_eq!(chosen(&all, &["a"], &[], Several::Newest), Ok(vec![(1, 2)]));
        assert_eq!(chosen(&all, &["a@s1"], &[], Several::Refuse), Ok(vec![(1, 1)]));
        assert_eq!(chosen(&all, &["a", "b"], &[], Several::Newest), Ok(vec![(1, 1), (2, 1)]));
        assert_eq!(chosen(&all, &[], &["vm=web"], Several::Newest), Ok(vec![(1, 1), (2, 1)]));
        assert!(chosen(&all[1..], &["a", "b"], &[], Several::Newest).unwrap_err().contains("same moment"));
        assert!(chosen(&all, &["a"], &[], Several::Refuse).unwrap_err().contains("has 2 backups"));
    }

    #[test]
    fn the_disks_of_a_group_are_not_taken_from_different_moments_without_a_word() {
        let all = [backup('a', 1, "a", 1, &[1, 2]), backup('a', 2, "b", 1, &[1, 2]), backup('a', 1, "a", 2, &[1])];
        assert!(chosen(&all, &[], &["vm=web"], Several::Newest).unwrap_err().contains("different moments"));
        let found = Everything::of(&all);
        assert_eq!((found.backups.len(), found.warnings.len(), found.skipped.len()), (2, 1, 0));
    }

    #[test]
    fn everything_takes_what_is_clear_and_names_the_rest() {
        let damaged = (backup('a', 5, "d", 7, &[]).0, Err("object x is damaged".to_owned()));
        let reused = [backup('a', 1, "a", 1, &[]), backup('a', 2, "a", 2, &[])];
        let shared = [backup('a', 3, "b", 3, &[]), backup('b', 3, "b", 4, &[])];
        // The other disk of this group has no backup of that moment left.
        let rest = [backup('a', 4, "c", 5, &[2, 4]), backup('a', 5, "d", 6, &[]), damaged];
        let found = Everything::of(&[&reused[..], &shared, &rest].concat());
        assert_eq!(Vec::from_iter(found.backups.iter().map(|it| it.id.series.volume)), [2, 4]);
        assert_eq!((found.skipped.len(), found.warnings.len()), (3, 2), "{found:?}");
    }

    #[test]
    fn a_filter_takes_one_cluster_by_name_or_id_and_the_backups_before_a_time() {
        let all = vec![backup('a', 1, "a", 1, &[]), backup('b', 1, "a", 2, &[]), backup('b', 1, "a", 3, &[])];
        let take = |cluster: &str, before: Option<u64>| {
            let filter = Filter { cluster: Some(cluster.into()), before_ns: before.map(Timestamp::from_secs) };
            chosen(&filter.split(all.clone()).map_err(|error| error.to_string())?.0, &["a"], &[], Several::Newest)
        };
        assert_eq!(take("a", None), Ok(vec![(1, 1)]));
        assert_eq!(take("bbbbbbbb", None), Ok(vec![(1, 3)]));
        assert_eq!(take("b", Some(3)), Ok(vec![(1, 2)]));
        assert!(take("b", Some(2)).is_err() && take("c", None).is_err());
    }

    #[test]
    fn a_name_never_means_another_cluster_or_an_older_backup_by_accident() {
        let first = backup('a', 1, "a", 1, &[]);
        let second = backup('b', 1, "a", 2, &[]);
        let all = [first.clone(), second.clone()];
        assert!(chosen(&all, &["a"], &[], Several::Newest).unwrap_err().contains("several volumes"));
        assert_eq!(chosen(&all, &[&second.0.to_string()], &[], Several::Newest), Ok(vec![(1, 2)]));
        let reused = [first.clone(), backup('a', 2, "a", 2, &[])];
        assert_eq!(chosen(&reused, &["a"], &["vm"], Several::Newest), Ok(vec![(2, 2)]));
        let all = [first, (backup('a', 1, "a", 3, &[]).0, Err("object x is damaged".to_owned()))];
        assert!(chosen(&all, &["a"], &[], Several::Newest).unwrap_err().starts_with("object x is damaged; "));
    }
}
