//! Tags, limits, templates and clones of block volumes.

use super::MdsError;
use super::qos::Qos;
use super::stripes::Encoding;
use cairn_types::{FailureDomain, LayerId, Redundancy, VolumeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Longest name of a volume, in bytes.
pub const VOLUME_NAME_MAX: usize = 200;
/// Most tags on one volume.
pub const TAGS_MAX: usize = 32;
/// Longest key or value of a tag, in bytes.
pub const TAG_SIZE_MAX: usize = 128;
/// Most templates in a cluster.
pub const TEMPLATES_MAX: usize = 1024;

/// Checks the form of a volume name. The metadata state applies it, so the rule must not change.
///
/// # Errors
/// [`MdsError::Invalid`] with the rule.
pub fn check_name(name: &str) -> Result<(), MdsError> {
    let digits = name.bytes().all(|byte| byte.is_ascii_digit());
    if name.is_empty()
        || name.len() > VOLUME_NAME_MAX
        || digits
        || matches!(name, "." | "..")
        || name.chars().any(|c| c.is_control() || c == '/')
        || name.trim() != name
    {
        return Err(MdsError::Invalid(format!(
            "a volume name has 1 to {VOLUME_NAME_MAX} bytes, no `/`, no control characters, no space at either end, and is not `.`, `..` or a number"
        )));
    }
    Ok(())
}

/// Rate limits of a volume; zero means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct Limits {
    pub iops: u64,
    /// Bytes read and written per second.
    pub bandwidth: u64,
}

/// Settings of a volume, or the content of a template. An absent field is left as it is.
#[expect(missing_docs, reason = "the fields are the attributes of the same names")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    pub redundancy: Option<Redundancy>,
    pub failure_domain: Option<FailureDomain>,
    pub tier: Option<u8>,
    pub chunk_size: Option<u64>,
    pub iops_limit: Option<u64>,
    pub bandwidth_limit: Option<u64>,
    /// It excludes `redundancy`, and setting either removes the other.
    pub encoding: Option<Encoding>,
}

impl Settings {
    /// These settings, with those of `defaults` where they have none.
    pub fn or(self, defaults: Self) -> Self {
        let scheme = if self.redundancy.is_some() || self.encoding.is_some() { self } else { defaults };
        Self {
            redundancy: scheme.redundancy,
            encoding: scheme.encoding,
            failure_domain: self.failure_domain.or(defaults.failure_domain),
            tier: self.tier.or(defaults.tier),
            chunk_size: self.chunk_size.or(defaults.chunk_size),
            iops_limit: self.iops_limit.or(defaults.iops_limit),
            bandwidth_limit: self.bandwidth_limit.or(defaults.bandwidth_limit),
        }
    }
}

/// A change to a volume, applied as a whole or not at all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeChange {
    /// A template that supplies what `settings` leaves open.
    pub template: Option<String>,
    /// The settings that are set explicitly.
    pub settings: Settings,
    /// Tags to set, or to remove where the value is absent.
    pub tags: Vec<(String, Option<String>)>,
}

/// What a volume has beyond [`super::VolumeInfo`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct VolumeDetails {
    pub tags: BTreeMap<String, String>,
    pub limits: Limits,
    /// The template that was last applied to it.
    pub template: Option<String>,
    /// The nearest snapshot below its head.
    pub parent: Option<LayerId>,
    /// That snapshot as `VOLUME@NAME`.
    pub parent_name: Option<String>,
    /// Its erasure coding scheme.
    pub encoding: Option<Encoding>,
    /// Bytes of data in its sealed layers.
    pub sealed_size: u64,
}

/// The initial content of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeSource {
    /// Zeros, so many bytes.
    Empty(u64),
    /// The layer of the snapshot to clone.
    Clone(LayerId),
    /// Zeros, so many bytes, in a volume whose data is encrypted.
    Encrypted(u64, super::encryption::Encryption),
    /// The layer of a plain snapshot to clone. What is written to the clone is encrypted.
    EncryptedClone(LayerId, super::encryption::Encryption),
}

/// Requests about the catalog. New variants go at the end.
#[expect(missing_docs, reason = "each variant describes its fields")]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CatalogRequest {
    /// Answered by [`CatalogReply::Details`] for the first volumes, as many as fit.
    Details {
        volumes: Vec<VolumeId>,
    },
    /// The reply is [`CatalogReply::Templates`].
    Templates,
    /// Creates a volume; without a name it is listed under its global id. Answered by [`super::MdsReply::Volume`].
    Create {
        name: Option<String>,
        source: VolumeSource,
        change: VolumeChange,
    },
    Change {
        volume: VolumeId,
        change: VolumeChange,
    },
    /// Creates a template, or changes an existing one.
    TemplateSet {
        name: String,
        settings: Settings,
        create: bool,
    },
    /// Deletes a template. Volumes keep their settings.
    TemplateDelete {
        name: String,
    },
    /// As `Details`, answered by [`CatalogReply::DetailsAndUse`].
    DetailsAndUse {
        volumes: Vec<VolumeId>,
    },
    /// As `TemplateSet`, with further settings.
    TemplateSetWithQos {
        name: String,
        settings: Settings,
        qos: Qos,
        create: bool,
    },
    /// The reply is [`CatalogReply::TemplateQos`].
    TemplateQos,
}

/// Replies to [`CatalogRequest`]. New variants go at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub enum CatalogReply {
    Details(Vec<(VolumeId, VolumeDetails)>),
    /// All templates, by name.
    Templates(Vec<(String, Settings)>),
    /// Details, each with the bytes that the volume and its snapshots use at most, before replication and parity.
    DetailsAndUse(Vec<(VolumeDetails, u64)>),
    /// The templates that have such settings, by name.
    TemplateQos(Vec<(String, Qos)>),
}

impl CatalogRequest {
    /// True when the request changes nothing.
    pub fn is_read(&self) -> bool {
        matches!(self, Self::Details { .. } | Self::DetailsAndUse { .. } | Self::Templates | Self::TemplateQos)
    }
}
