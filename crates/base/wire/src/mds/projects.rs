//! Projects, and the hosts whose keys are limited to them. Design: `docs/design/projects.md`.

use super::encryption::KeyId;
use super::{HeardLog, MdsError};
use crate::pass::{Claim, HostKey, Pass, PassKey, Signature};
use cairn_types::{CsId, HostId, NameRule, Timestamp, VolumeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The tag under which the details of a volume show its project. Setting it assigns the volume.
pub const PROJECT_TAG: &str = "cairn.project";
/// The key of the roster in the services' table.
pub const ROSTER: &str = "security/roster";
/// Rewritten with each change of the roster or of a limited key, so that followers poll only a few bytes.
pub const ROSTER_REVISION: &str = "security/revision";
/// The metadata servers publish the [`KeyState`] of each limited key at this prefix, for the handshakes.
pub const LIMITED_KEYS: &str = "security/limited/";
/// Most pairs in one [`ProjectRequest::Rights`].
pub const RIGHTS_MAX: usize = 1024;
const NAME_MAX: usize = 63;

/// What a host may do in a project. Each right includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Right {
    /// List volumes, read and clone their snapshots, and read files.
    Read,
    /// Open volumes, write to them and tag them, and change files.
    Use,
    /// Create, change and delete volumes and snapshots.
    Manage,
}

impl Right {
    /// The name shown to users.
    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Use => "use",
            Self::Manage => "manage",
        }
    }
}

/// A set of volumes and files to which hosts can be limited.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Project {
    /// Grants and volumes refer to it, so it never changes.
    pub name: String,
    /// The limit of the sum of its volumes' sizes and its files' data, in bytes.
    pub quota: Option<u64>,
    /// The master keys that its hosts may use.
    pub keys: Vec<KeyId>,
    /// The templates that its hosts may use.
    pub templates: Vec<String>,
    /// The absolute path of the directory that holds its files.
    pub directory: Option<String>,
}

/// Checks the form of a project's name.
///
/// # Errors
/// [`MdsError::Invalid`] with the rule.
pub fn check_name(name: &str) -> Result<(), MdsError> {
    if NameRule::new(NAME_MAX, "-_.").allows(name) {
        return Ok(());
    }
    Err(MdsError::Invalid(format!(
        "the name of a project has 1 to {NAME_MAX} letters, digits and `-_.`, and starts with a letter or a digit"
    )))
}

/// What a project holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectUsage {
    /// The number of its volumes, with those in the trash.
    pub volumes: u64,
    /// The sum of their sizes, in bytes.
    pub size: u64,
    /// The number of inodes below its directory.
    pub files: u64,
    /// Their allocated bytes, before redundancy.
    pub files_size: u64,
}

/// The stages in the life of a limited key, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum KeyState {
    /// It is an invitation, which can be redeemed until this time.
    Invited(Timestamp),
    /// It is the key of a host.
    Joined,
    /// It was locked out at this time.
    Expelled(Timestamp),
}

/// A host with the role `client`, or an invitation for one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct LimitedHost {
    pub key: HostKey,
    pub state: KeyState,
    /// The name that it gave when it joined.
    pub name: String,
    /// The id that it gave when it joined.
    pub host: HostId,
    pub joined: Timestamp,
    /// Its rights, by the name of the project.
    pub grants: BTreeMap<String, Right>,
}

/// What a limited host learns of a use of a volume that an administrator has set up. New variants go at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub enum HiddenDependent {
    /// An iSCSI target or NVMe subsystem.
    Target {
        is_started: bool,
    },
    HaResource {
        is_started: bool,
    },
    /// An export to a peer.
    Export,
}

/// Requests about projects. New variants go at the end.
#[expect(missing_docs, reason = "each variant describes its fields")]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProjectRequest {
    /// The reply is [`ProjectReply::Projects`].
    List,
    /// Creates a project, or replaces the settings of an existing one.
    Set { project: Project, create: bool },
    /// Deletes a project without volumes, and the grants on it.
    Delete { name: String },
    /// The reply is [`ProjectReply::Hosts`].
    Hosts,
    /// Adds keys that the cluster does not know yet.
    Add { hosts: Vec<LimitedHost> },
    /// Replaces the caller's key, which is an invitation, with that of its host.
    Redeem { key: HostKey, name: String, host: HostId },
    /// Sets the right of a host in a project, or takes it away.
    Grant { key: HostKey, project: String, right: Option<Right> },
    /// Locks a host out, or cancels an invitation.
    Expel { key: HostKey },
    /// Sets the key that signs passes. Without `replace`, an existing one stays.
    SetPassKey { key: PassKey, replace: bool },
    /// Asks for at most [`crate::pass::CLAIMS_MAX`] passes; answered by [`ProjectReply::Passes`].
    Passes { claims: Vec<Claim> },
    /// As [`super::MdsRequest::CsHeard`], with the chunk server's receipt for each length.
    Heard { logs: Vec<(HeardLog, Signature)> },
    /// What other limited hosts may do with these volumes or files; answered by [`ProjectReply::Rights`].
    Rights { asked: Vec<(HostKey, VolumeId)> },
    /// The reply is [`ProjectReply::Dependents`].
    Dependents { volume: VolumeId },
    /// This chunk server has the rules for passes of this generation. The leader keeps that in memory.
    Enforced { cs: CsId, generation: u64 },
    /// Asks the leader who may still honor ended passes of this host; answered by [`ProjectReply::Lagging`].
    Lagging { key: HostKey },
    /// One project; answered by [`ProjectReply::Described`].
    Describe { name: String },
}

impl ProjectRequest {
    /// True when the request changes nothing.
    pub fn is_read(&self) -> bool {
        matches!(self, Self::List | Self::Hosts | Self::Passes { .. } | Self::Rights { .. } | Self::Dependents { .. })
            || matches!(self, Self::Enforced { .. } | Self::Lagging { .. } | Self::Describe { .. })
    }
}

/// Replies to [`ProjectRequest`]. New variants go at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProjectReply {
    /// In the order of their names.
    Projects(Vec<(Project, ProjectUsage)>),
    /// In the order of their keys.
    Hosts(Vec<LimitedHost>),
    /// The passes for those claims that hold.
    Passes(Vec<Pass>),
    /// In the order of the request.
    Rights(Vec<Option<Right>>),
    /// What keeps a volume from being deleted.
    Dependents(Vec<HiddenDependent>),
    /// The chunk servers that have not confirmed the host's floor, without those that are offline.
    Lagging(Vec<CsId>),
    /// A project with its volumes, also those in the trash.
    Described(Box<(Project, ProjectUsage, Vec<VolumeId>)>),
}

/// The record of the roster as a limited host gets it: the public keys, and nothing that derives from the password.
pub fn public_roster(record: &[u8]) -> Option<Vec<u8>> {
    let roster: serde_json::Value = crate::envelope::decode(record, 1).ok()?;
    let mut public = serde_json::json!({ "tls": true, "password": "disabled", "invitations": {} });
    for field in ["cluster", "generation", "nodes", "networks"] {
        if let Some(value) = roster.get(field) {
            public[field] = value.clone();
        }
    }
    Some(crate::envelope::encode(1, &public))
}
