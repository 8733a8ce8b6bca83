//! NVMe subsystems and their namespaces. Format: `docs/formats/nvme.md`.

use cairn_service::Record;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The key of a [`SubsystemRecord`] is this prefix and its name.
pub const SUBSYSTEMS: &str = "nvme/subsystems/";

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
}

impl Record for SubsystemRecord {}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceRecord {
    pub id: u32,
    pub volume: u64,
    pub block_size: u32,
    pub read_only: bool,
}
