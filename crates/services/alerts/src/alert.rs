//! Alerts, their severities and their subjects.

use crate::Finding;
use cairn_types::{CsId, MdsId};
use serde::{Deserialize, Serialize};
use std::fmt;
use utoipa::ToSchema;

/// Chunk server ids start above this number, so a bare number names one kind of server.
const MDS_ID_MAX: u64 = 1024;

/// How urgent an alert is, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = AlertSeverity)]
pub enum Severity {
    /// Nothing is wrong. Sent when the cause of an alert ends.
    Ok,
    /// Trouble may come.
    Warning,
    /// There is no fresh information.
    Unknown,
    /// Trouble is imminent or has begun.
    Critical,
    /// The cluster is down or badly impaired.
    SuperCritical,
}

impl Severity {
    /// The name in messages and tables.
    pub fn label(self) -> &'static str {
        match self {
            Self::Ok => "OK",
            Self::Warning => "WARNING",
            Self::Unknown => "UNKNOWN",
            Self::Critical => "CRITICAL",
            Self::SuperCritical => "SUPER-CRITICAL",
        }
    }
}

/// What an alert is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    /// The cluster as a whole.
    Cluster,
    ChunkServer(CsId),
    MetadataServer(MdsId),
    Job(u64),
    Channel(String),
    /// A group of HA resources.
    HaGroup(String),
    HaNode(String),
    /// A physical drive, as `HOST.NAME`.
    Drive(String),
    /// A gateway or another listener, as `KIND.ADDRESS`.
    Service(String),
    Host(String),
    /// The network between two hosts, as `HOST_HOST`.
    Path(String),
    Project(String),
}

fn is_in_drive_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || "._-".contains(c)
}

/// A name that can be typed and used in a URL.
pub(crate) fn typable(name: &str) -> String {
    name.replace(|c| !is_in_drive_name(c), "-")
}

impl Subject {
    /// The subject of a drive. Its name can be typed and used in a URL.
    pub(crate) fn drive(drive: &cairn_hardware::health::Drive) -> Self {
        Self::Drive(typable(&format!("{}.{}", drive.host, drive.name)))
    }

    /// Parses `cluster`, `CS#1025`, `cs:1025`, `1025`, `MDS#2`, `2`, `job:7` or `channel:ops`, in either case.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.trim();
        if let Ok(id) = text.parse::<u64>() {
            let is_mds = id <= MDS_ID_MAX;
            return Some(if is_mds {
                Self::MetadataServer(MdsId(id))
            } else {
                Self::ChunkServer(CsId(id.try_into().ok()?))
            });
        }
        let (kind, id) = text.split_once(['#', ':', ' ']).unwrap_or((text, ""));
        match kind.to_ascii_lowercase().as_str() {
            "cluster" if id.is_empty() => Some(Self::Cluster),
            "cs" => id.parse().ok().map(|id| Self::ChunkServer(CsId(id))),
            "mds" => id.parse().ok().map(|id| Self::MetadataServer(MdsId(id))),
            "job" => id.parse().ok().map(Self::Job),
            "channel" if crate::channel::check_name(id).is_ok() => Some(Self::Channel(id.to_owned())),
            "resource" if cairn_ha::model::check_name("", id).is_ok() => Some(Self::HaGroup(id.to_owned())),
            "node" if cairn_ha::model::check_name("", id).is_ok() => Some(Self::HaNode(id.to_owned())),
            "drive" if id.contains('.') && id.chars().all(is_in_drive_name) => Some(Self::Drive(id.to_owned())),
            "service" if id.contains('.') && id.chars().all(is_in_drive_name) => Some(Self::Service(id.to_owned())),
            "host" if !id.is_empty() && id.chars().all(is_in_drive_name) => Some(Self::Host(id.to_owned())),
            "path" if id.contains('_') && id.chars().all(is_in_drive_name) => Some(Self::Path(id.to_owned())),
            "project" if cairn_wire::mds::projects::check_name(id).is_ok() => Some(Self::Project(id.to_owned())),
            _ => None,
        }
    }

    /// The id of the alert that `rule` raises about this subject.
    pub(crate) fn alert_id(&self, rule: &str) -> String {
        match self {
            Self::Cluster => rule.to_owned(),
            Self::ChunkServer(cs) => format!("{rule}:{}", cs.0),
            Self::MetadataServer(mds) => format!("{rule}:{}", mds.0),
            Self::Job(id) => format!("{rule}:{id}"),
            Self::Channel(name)
            | Self::HaGroup(name)
            | Self::HaNode(name)
            | Self::Drive(name)
            | Self::Service(name)
            | Self::Host(name)
            | Self::Project(name)
            | Self::Path(name) => {
                format!("{rule}:{name}")
            }
        }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str("cluster"),
            Self::ChunkServer(cs) => write!(f, "{cs}"),
            Self::MetadataServer(mds) => write!(f, "{mds}"),
            Self::Job(id) => write!(f, "job {id}"),
            Self::Channel(name) => write!(f, "channel {name}"),
            Self::HaGroup(name) => write!(f, "resource {name}"),
            Self::HaNode(name) => write!(f, "node {name}"),
            Self::Drive(name) => write!(f, "drive {name}"),
            Self::Service(name) => write!(f, "service {name}"),
            Self::Host(name) => write!(f, "host {name}"),
            Self::Path(name) => write!(f, "path {name}"),
            Self::Project(name) => write!(f, "project {name}"),
        }
    }
}

/// A condition that has lasted for its hold time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Alert {
    /// The rule, followed by the id of the subject unless that is the cluster: `chunk-server-down:1025`.
    pub id: String,
    /// Name of the rule.
    pub rule: String,
    /// Current severity.
    pub severity: Severity,
    /// `cluster`, `CS#1025`, `MDS#2`, `job 7` or `channel ops`.
    pub subject: String,
    /// Host name, if the subject is a chunk server.
    pub host: Option<String>,
    /// What is wrong, in one line.
    pub summary: String,
    /// When the condition was first seen, in seconds since 1970.
    pub since: u64,
    /// When the alert got its current severity, in seconds since 1970.
    pub changed: u64,
    /// Cause, effect and remedies.
    pub explanation: Finding,
}

/// An alert as it is listed.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct ActiveAlert {
    /// The alert.
    #[serde(flatten)]
    pub alert: Alert,
    /// True while a silence holds back its messages.
    pub silenced: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subject_is_read_as_it_is_printed_or_typed() {
        let parse = |text| Subject::parse(text).map(|subject| subject.to_string());
        for (text, subject) in [
            ("1025", "CS#1025"),
            ("cs:1025", "CS#1025"),
            ("2", "MDS#2"),
            ("Job#7", "job 7"),
            ("channel:Ops", "channel Ops"),
            ("Cluster", "cluster"),
        ] {
            assert_eq!(parse(text).as_deref(), Some(subject));
            assert_eq!(parse(subject).as_deref(), Some(subject));
        }
        for text in ["", "cs", "cs#x", "99999999999", "channel:a/b", "cluster 1", "demo"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
