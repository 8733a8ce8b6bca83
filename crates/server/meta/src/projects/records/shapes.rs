//! The forms of the records that a limited host writes.
//!
//! Administrators list these records and act on them. One that is malformed would fail the whole list, and one that
//! names a foreign volume would keep that from being deleted. The forms are part of the state machine: a field that a
//! record gains is refused until a level adds it here.

use super::super::caller::Caller;
use super::EMPTY;
use crate::layers;
use cairn_types::{LayerId, NameRule, VolumeId};
use cairn_wire::envelope;
use cairn_wire::mds::encryption::KeyId;
use cairn_wire::mds::projects::Right;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const VALUE_SIZE_MAX: usize = 64 << 10;
/// The services with duties that a limited host can run.
const SERVICES: [&str; 3] = ["attach", "csi", "nbd"];
/// An alert begins with the name of the duty, so that must not be a sentence.
const DUTY_NAME: NameRule = NameRule::new(32, "-");
const HOST_NAME_SIZE_MAX: usize = 255;
/// The metrics add these counts up.
const FAILURES_MAX: u64 = 1 << 40;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    /// Only the users of its volume read it.
    Any,
    /// The same, and it ends with its session.
    Ephemeral,
    /// It may only be deleted.
    Absent,
    Empty,
    Lock,
    Trash,
    FrozenSnapshots,
    Attachment,
    Fence,
    Loaded,
    Intent,
    Served,
    Transfer,
    Publication,
    /// The entry of one node in a publication.
    Grant,
    CsiDirectory,
    CsiSnapshot,
    CsiGroup,
    CsiNode,
    Duties,
    Duty,
}

#[derive(Deserialize, Serialize, PartialEq)]
#[serde(untagged)]
pub(super) enum Field {
    Null,
    Flag(bool),
    Number(u64),
    Text(String),
    Numbers(Vec<u64>),
    List(Vec<Field>),
    Object(Fields),
    #[serde(skip_serializing)]
    Other(IgnoredAny),
}

pub(super) type Fields = BTreeMap<String, Field>;

pub(super) fn fields(value: &[u8]) -> Option<Fields> {
    envelope::decode(value, 1).ok()
}

impl Shape {
    /// `volume` is the one that the key of the record names.
    pub(super) fn fits(self, caller: &Caller<'_>, volume: Option<VolumeId>, value: &[u8], is_ephemeral: bool) -> bool {
        let must_end = matches!(
            self,
            Self::Ephemeral | Self::Lock | Self::Served | Self::Attachment | Self::CsiNode | Self::Duties
        );
        if value.len() > VALUE_SIZE_MAX || (must_end && !is_ephemeral) {
            return false;
        }
        match self {
            Self::Any | Self::Ephemeral | Self::Intent => true,
            Self::Absent => false,
            Self::Empty | Self::Lock => value == EMPTY,
            // It would end with the session of one node, for all of them.
            Self::Publication if is_ephemeral => false,
            _ => fields(value).is_some_and(|fields| self.fits_object(caller, volume, &Field::Object(fields))),
        }
    }

    fn fits_object(self, caller: &Caller<'_>, volume: Option<VolumeId>, object: &Field) -> bool {
        let required: &[&str] = match self {
            Self::Trash => &["name", "deleted_ns", "expires_ns"],
            Self::FrozenSnapshots => &["snapshots"],
            Self::Attachment => {
                &["volume", "volume_id", "host", "device", "by_id", "kernel_device", "driver", "read_only"]
            }
            Self::Served => &["volumes"],
            Self::Fence | Self::CsiSnapshot => &["volume"],
            Self::Publication => &["nodes"],
            Self::Grant => &["read_only", "shared", "fencing"],
            Self::CsiDirectory => &["request"],
            Self::CsiGroup => &["volumes"],
            Self::CsiNode => &["keys"],
            Self::Duties => &["service", "host", "duties"],
            Self::Duty => &["name", "state", "failures_total"],
            _ => &[],
        };
        let Field::Object(fields) = object else { return false };
        required.iter().all(|name| fields.contains_key(*name))
            && fields.iter().all(|(name, field)| self.allows(caller, volume, name, field))
    }

    fn allows(self, caller: &Caller<'_>, volume: Option<VolumeId>, name: &str, field: &Field) -> bool {
        use Field::{Flag, List, Null, Number, Numbers, Object, Text};
        match (self, name, field) {
            (Self::Trash, "name", Text(name)) => super::volumes::check_name(caller, name, volume).is_ok(),
            (Self::Trash, "deleted_ns" | "expires_ns", Number(_)) => true,
            (Self::FrozenSnapshots, "snapshots", Numbers(ids)) => ids.iter().all(|id| {
                layers::layer(caller.tx(), LayerId(*id)).ok().is_none_or(|layer| Some(layer.volume) == volume)
            }),
            (Self::Attachment, "volume_id", Number(id)) => volume == Some(VolumeId(*id)),
            (Self::Attachment, "volume" | "host" | "device" | "by_id" | "kernel_device" | "driver", Text(_)) => true,
            (Self::Attachment, "read_only" | "migratable" | "persistent" | "in_service", Flag(_)) => true,
            (Self::Attachment, "as", Text(kind)) => matches!(kind.as_str(), "device" | "vhost" | "nbd"),
            (Self::Attachment, "size", Null | Number(_)) | (Self::Attachment, "error", Null | Text(_)) => true,
            (Self::Loaded, "rotated_ns", Null | Number(_)) | (Self::Transfer, "volume", Null) => true,
            (Self::Fence, "volume", Text(_)) => true,
            (Self::Served, "volumes", Numbers(ids)) => ids.iter().all(|id| caller.may(VolumeId(*id), Right::Read)),
            (Self::Transfer, "volume", Number(id)) => caller.may(VolumeId(*id), Right::Read),
            (Self::Publication, "nodes", Object(nodes)) => {
                nodes.values().all(|grant| Self::Grant.fits_object(caller, volume, grant))
            }
            (Self::Grant, "read_only" | "shared" | "multi_writer" | "fencing", Flag(_)) => true,
            (Self::Grant, "session", Null | Number(_)) => true,
            (Self::CsiDirectory, "request", Text(_)) | (Self::CsiDirectory, "deleted", Flag(_)) => true,
            (Self::CsiSnapshot, "volume", Text(_)) | (Self::CsiSnapshot, "was_in_use", Flag(_)) => true,
            (Self::CsiSnapshot, "size", Number(_)) => true,
            (Self::CsiGroup, "volumes", Object(volumes)) => volumes.values().all(|in_use| matches!(in_use, Flag(_))),
            (Self::CsiNode, "keys", List(keys)) => keys.iter().all(|key| matches!(key, Text(_))),
            (Self::CsiNode, "keys", Numbers(items)) | (Self::Duties, "duties", Numbers(items)) => items.is_empty(),
            (Self::Duties, "duties", List(duties)) => {
                duties.iter().all(|duty| Self::Duty.fits_object(caller, volume, duty))
            }
            (Self::Duties, "service", Text(service)) => SERVICES.contains(&service.as_str()),
            (Self::Duties, "host", Text(host)) => host.len() <= HOST_NAME_SIZE_MAX,
            (Self::Duty, "name", Text(name)) => DUTY_NAME.allows(name),
            (Self::Duty, "failures_total", Number(count)) => *count <= FAILURES_MAX,
            (Self::Duty, "reason" | "last_error", Null | Text(_)) | (Self::Duty, "state", Text(_)) => true,
            (Self::Duty, "since_ns" | "last_error_ns", Null | Number(_)) => true,
            _ => false,
        }
    }
}

fn text_field(value: &[u8], name: &str) -> Option<String> {
    if let Field::Text(text) = fields(value)?.remove(name)? { Some(text) } else { None }
}

/// The id in a reference to a master key.
pub(super) fn key_id(value: &[u8]) -> Option<KeyId> {
    KeyId::parse(&text_field(value, "id")?)
}

/// The record of a command that has begun becomes an event if its process dies. Only its text is kept.
pub(super) fn stamped_intent(stamp: &str, value: &[u8]) -> Vec<u8> {
    #[derive(Serialize)]
    struct Intent {
        text: String,
    }
    envelope::encode(1, &Intent { text: format!("{stamp}{}", text_field(value, "text").unwrap_or_default()) })
}

/// Alerts and metrics name the host of a duty. `value` must fit [`Shape::Duties`].
pub(super) fn stamped_duties(stamp: &str, value: &[u8]) -> Vec<u8> {
    let mut report = fields(value).unwrap_or_default();
    if let Some(Field::Text(host)) = report.get_mut("host") {
        host.insert_str(0, stamp);
    }
    envelope::encode(1, &report)
}
