//! NVMe subsystems and their namespaces. Format: `docs/formats/nvme.md`.

use cairn_service::Record;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The key of a [`SubsystemRecord`] is this prefix and its name.
pub const SUBSYSTEMS: &str = "nvme/subsystems/";
/// The same for a [`SecretsRecord`].
pub const SECRETS: &str = "nvme/secrets/";
/// Stands for every host of a subsystem that has no list of them.
pub const ANY_HOST: &str = "*";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubsystemRecord {
    pub name: String,
    pub nqn: String,
    /// Random, so it also tells a subsystem from a deleted one with the same NQN.
    pub serial: String,
    pub running: bool,
    pub allow_any_host: bool,
    pub hosts: BTreeSet<String>,
    /// The namespaces in ascending order of their ids.
    pub namespaces: Vec<NamespaceRecord>,
    pub last_namespace_id: u32,
    /// Hosts must authenticate. Without a [`SecretsRecord`], none can.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_secret: bool,
}

impl Record for SubsystemRecord {}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceRecord {
    pub id: u32,
    pub volume: u64,
    pub block_size: u32,
    pub read_only: bool,
}

/// The secrets of a subsystem, which change only together with its [`SubsystemRecord`].
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretsRecord {
    /// By host NQN, or under [`ANY_HOST`].
    pub hosts: BTreeMap<String, SecretPair>,
}

impl Record for SecretsRecord {}

/// Both have the form `DHHC-1:…:`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretPair {
    pub host: String,
    pub controller: String,
}
