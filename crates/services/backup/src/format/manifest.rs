//! The names of backups, and the object that describes one.

use super::{DecodeError, Reference};
use cairn_admin::Local;
use cairn_policy::{stamp, time_of};
use cairn_stdx::checksum::crc64;
use cairn_types::Timestamp;
use cairn_wire::mds::qos::Qos;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// The version of a target, of the backups of the metadata, and of old backups of volumes.
pub(crate) const VERSION: u32 = 1;
/// The version of old backups of directories and buckets.
const ARCHIVE_VERSION: u32 = 2;
/// The version of those that have left something out. An earlier release must not take them for whole ones.
const PARTIAL_VERSION: u32 = 3;
/// The version of new backups of volumes, directories and buckets. In their index, segments may share an object.
pub(crate) const SHARING_VERSION: u32 = 4;
const SUFFIX: &str = ".manifest";
const PROTECTION_SUFFIX: &str = ".protected";
const CLUSTER_DIGITS: usize = 32;
/// Digits of a cluster's id that the id of a backup shows.
pub(crate) const SHOWN_DIGITS: usize = 8;

/// What a series holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SourceKind {
    /// A volume, or the metadata.
    #[default]
    Volume,
    Directory,
    Bucket,
}

impl SourceKind {
    pub fn is_volume(&self) -> bool {
        *self == Self::Volume
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Volume => "volume",
            Self::Directory => "directory",
            Self::Bucket => "bucket",
        }
    }

    /// The version of its manifests before [`SHARING_VERSION`].
    pub fn version(self) -> u32 {
        if self.is_volume() { VERSION } else { ARCHIVE_VERSION }
    }
}

/// The backups of one volume, directory or bucket of one cluster. Only they share objects.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Series {
    pub cluster: String,
    /// The id of the volume or the bucket, the inode of the directory, or [`Series::METADATA`].
    pub volume: u64,
    #[serde(default, skip_serializing_if = "SourceKind::is_volume")]
    pub kind: SourceKind,
}

impl Series {
    pub const METADATA: u64 = 0;

    /// That of a volume of this cluster.
    pub fn own(local: &Local, volume: u64) -> Self {
        Self { cluster: local.client.cluster().unwrap_or_default().to_string(), volume, kind: SourceKind::Volume }
    }

    /// The inverse of [`Series::name`].
    pub fn of_name(cluster: &str, name: &str) -> Option<Self> {
        let (kind, volume) = match name.split_once('-') {
            None => (SourceKind::Volume, name.parse::<u64>()),
            Some(("dir", inode)) => (SourceKind::Directory, inode.parse()),
            Some(("bucket", id)) => (SourceKind::Bucket, u64::from_str_radix(id, 16)),
            Some(_) => return None,
        };
        Some(Self { cluster: cluster.to_owned(), volume: volume.ok()?, kind })
    }

    /// Its name within its cluster. Release 0.3.0 passes over one that is not a number.
    fn name(&self) -> String {
        match self.kind {
            SourceKind::Volume => self.volume.to_string(),
            SourceKind::Directory => format!("dir-{}", self.volume),
            SourceKind::Bucket => format!("bucket-{:016x}", self.volume),
        }
    }

    pub fn is_own(&self, local: &Local) -> bool {
        self.cluster == Self::own(local, self.volume).cluster
    }

    /// Its name in the records of this cluster.
    pub fn label(&self, local: &Local) -> String {
        if self.is_own(local) { self.name() } else { format!("{}-{}", self.cluster, self.name()) }
    }

    pub fn backup(&self, time: Timestamp) -> BackupId {
        BackupId { time_ns: time, series: self.clone() }
    }

    pub fn directory(&self) -> String {
        format!("{}/{}/", self.cluster, self.name())
    }
}

/// One backup. Ids sort by age.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct BackupId {
    /// When it was begun, to the millisecond. It rises within a series.
    pub time_ns: Timestamp,
    pub series: Series,
}

impl BackupId {
    /// The name of its manifest below `backups/`.
    pub fn path(&self) -> String {
        format!("{}{}{SUFFIX}", self.series.directory(), stamp(self.time_ns))
    }

    /// The name of the object that protects it.
    pub fn protection_path(&self) -> String {
        self.path().replace(SUFFIX, PROTECTION_SUFFIX)
    }

    /// The inverse of [`BackupId::protection_path`].
    pub fn of_protection_path(path: &str) -> Option<Self> {
        Self::of_path(&format!("{}{SUFFIX}", path.strip_suffix(PROTECTION_SUFFIX)?))
    }

    /// The inverse of [`BackupId::path`].
    pub fn of_path(path: &str) -> Option<Self> {
        let [cluster, volume, time] = *Vec::from_iter(path.strip_suffix(SUFFIX)?.split('/')) else { return None };
        let id = Series::of_name(cluster, volume)?.backup(time_of(time)?);
        let is_cluster = cluster.len() == CLUSTER_DIGITS && cluster.bytes().all(|byte| byte.is_ascii_hexdigit());
        (is_cluster && id.path() == path).then_some(id)
    }
}

impl fmt::Display for BackupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.SHOWN_DIGITS$}-{}-{}", self.series.cluster, self.series.name(), stamp(self.time_ns))
    }
}

/// The snapshot that a backup holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotRecord {
    pub name: String,
    pub id: String,
    pub created_ns: Timestamp,
}

/// The settings of a volume, as `volume show` shows them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VolumeSettings {
    pub replicas: Option<String>,
    pub encoding: Option<String>,
    pub failure_domain: Option<String>,
    pub tier: Option<u8>,
    pub chunk_size: Option<u64>,
    pub iops_limit: u64,
    pub bandwidth_limit: u64,
    #[serde(default, skip_serializing_if = "Qos::is_empty")]
    pub qos: Qos,
    pub template: Option<String>,
    pub encryption_key: Option<String>,
    pub tags: BTreeMap<String, String>,
}

/// What only the backup of a directory or a bucket has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ArchiveRecord {
    /// The number of inodes, or of versions and delete markers.
    pub entries: u64,
    /// The name of the user who owned the bucket.
    pub owner: Option<String>,
    /// The files or versions that could not be read.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub left_out: u64,
    /// The versions that were listed, and deleted before they could be read.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub vanished: u64,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

impl ArchiveRecord {
    /// The version of its manifest before [`SHARING_VERSION`].
    fn version(&self) -> u32 {
        if self.left_out > 0 { PARTIAL_VERSION } else { ARCHIVE_VERSION }
    }
}

/// Describes a complete backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    pub(crate) version: u32,
    pub(crate) id: BackupId,
    pub(crate) cluster_name: String,
    pub(crate) name: String,
    pub(crate) snapshot: Option<SnapshotRecord>,
    /// The ids of the volumes that were cut at the same instant.
    pub(crate) group: Vec<u64>,
    /// Their names, or none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) group_names: Vec<String>,
    /// The number of backups, with this one, since the full one that it descends from.
    #[serde(default)]
    pub(crate) increments: u32,
    pub(crate) policy: Option<String>,
    pub(crate) size: u64,
    pub(crate) data_size: u64,
    pub(crate) sent_size: u64,
    /// The time of the backup that it was compared with. It does not depend on that one.
    pub(crate) base_ns: Option<Timestamp>,
    /// The id of the key that encrypts its objects.
    pub(crate) key: Option<String>,
    pub(crate) root: Reference,
    pub(crate) settings: VolumeSettings,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) archive: Option<ArchiveRecord>,
}

impl Manifest {
    pub(crate) const SIZE_MAX: u64 = 1 << 20;

    /// The number of items that it could not read.
    pub(crate) fn left_out(&self) -> u64 {
        self.archive.as_ref().map_or(0, |archive| archive.left_out)
    }

    /// The number of versions that were deleted before it could read them.
    pub(crate) fn vanished(&self) -> u64 {
        self.archive.as_ref().map_or(0, |archive| archive.vanished)
    }

    /// The number of items that it lacks for either reason. Only a backup without any is whole.
    pub(crate) fn lacking(&self) -> u64 {
        self.left_out().saturating_add(self.vanished())
    }

    /// The moment whose data it holds.
    pub(crate) fn point_in_time(&self) -> Timestamp {
        self.snapshot.as_ref().map_or(self.id.time_ns, |snapshot| snapshot.created_ns)
    }

    /// Its place among the backups of its series, for a reader whose clock shows `now`.
    ///
    /// After a backup under a clock that was ahead, all later ids are in the future too, while their moments are right
    /// again. Only the ids then tell which is the newest.
    pub(crate) fn sort_time(&self, now: Timestamp) -> Timestamp {
        if self.id.time_ns > now + cairn_wire::mds::clocks::TOLERANCE { self.id.time_ns } else { self.point_in_time() }
    }

    /// A line of JSON, and a line with its checksum.
    pub fn encode(&self) -> Vec<u8> {
        let line = serde_json::to_string(self).expect("a manifest is JSON");
        format!("{line}\n{:016x}\n", crc64(line.as_bytes())).into_bytes()
    }

    /// The inverse of [`Manifest::encode`].
    ///
    /// # Errors
    /// What is wrong with it, to follow its name in a sentence.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        #[derive(Deserialize)]
        struct Versioned {
            version: u32,
        }
        let lines = std::str::from_utf8(bytes).ok().and_then(|text| text.split_once('\n'));
        let Some((line, _)) = lines.filter(|(line, sum)| *sum == format!("{:016x}\n", crc64(line.as_bytes()))) else {
            return Err(DecodeError("is damaged: its checksum is wrong".to_owned()));
        };
        let damaged = |error| DecodeError(format!("is damaged: {error}"));
        let manifest: Self = match serde_json::from_str::<Versioned>(line).map_err(damaged)?.version {
            VERSION..=SHARING_VERSION => serde_json::from_str(line).map_err(damaged)?,
            other => return Err(DecodeError(format!("has format version {other}; upgrade Cairn to read it"))),
        };
        let kind = manifest.id.series.kind;
        let version = manifest.archive.as_ref().map_or(kind.version(), ArchiveRecord::version);
        if ![version, SHARING_VERSION].contains(&manifest.version) || manifest.archive.is_none() != kind.is_volume() {
            return Err(DecodeError(format!("is damaged: it is not that of a {}", kind.name())));
        }
        Ok(manifest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_series_of_a_volume_is_named_by_a_number() {
        let cluster = "a".repeat(CLUSTER_DIGITS);
        let path = |name: &str| format!("{cluster}/{name}/19700101T000001.000Z.manifest");
        for (name, kind) in [
            ("26", SourceKind::Volume),
            ("dir-26", SourceKind::Directory),
            ("bucket-000000000000001a", SourceKind::Bucket),
        ] {
            let id = Series { cluster: cluster.clone(), volume: 26, kind }.backup(Timestamp::from_secs(1));
            assert_eq!(BackupId::of_path(&path(name)), Some(id.clone()));
            assert_eq!(id.to_string(), format!("aaaaaaaa-{name}-19700101T000001.000Z"));
            assert_eq!(serde_json::to_string(&id).unwrap().contains("kind"), !kind.is_volume());
        }
        assert!(["dir-026", "bucket-1a", "other-26"].iter().all(|name| BackupId::of_path(&path(name)).is_none()));
    }
}
