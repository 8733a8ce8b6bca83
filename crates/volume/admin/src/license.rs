//! What stands in for a license: Cairn needs none, so this is a view of its capabilities and of the capacity quota.

use cairn_types::ClusterId;
use cairn_wire::mds::ClusterStat;
use serde::Serialize;

pub use cairn_wire::mds::parameters::CAPACITY_QUOTA as QUOTA;

/// The capabilities of a cluster.
#[derive(Clone, Debug, Serialize)]
pub struct License {
    /// The cluster's id, as eight groups of four hexadecimal digits.
    pub hwid: String,
    /// `ACTIVE`, or `EXCEEDED` while the quota is used up.
    pub status: &'static str,
    /// The license of the software.
    pub key_number: &'static str,
    /// The quota in bytes on all chunk servers, if there is one.
    pub capacity: Option<u64>,
    /// The bytes that count against it.
    pub used: u64,
    /// Most replicas of a chunk.
    pub replicas: u8,
    /// The features that other products license separately. All of them are always on.
    pub features: [&'static str; 3],
}

/// The quota among the configuration parameters, if one is set.
pub fn quota(config: &[(String, String)]) -> Option<u64> {
    crate::placement::value(config, QUOTA).ok().filter(|quota| *quota > 0)
}

/// A cluster's id in the form of a hardware id.
pub fn hwid(cluster: ClusterId) -> String {
    let groups: Vec<String> = cluster.0.chunks(2).map(|pair| format!("{:02X}{:02X}", pair[0], pair[1])).collect();
    groups.join(".")
}

impl License {
    /// The view of a cluster with this quota.
    pub fn new(stat: &ClusterStat, quota: Option<u64>) -> Self {
        Self {
            hwid: hwid(stat.cluster),
            status: if quota.is_some_and(|quota| stat.used >= quota) { "EXCEEDED" } else { "ACTIVE" },
            key_number: env!("CARGO_PKG_LICENSE"),
            capacity: quota,
            used: stat.used,
            replicas: cairn_types::redundancy::REPLICAS_MAX,
            features: ["autorecovery", "autorebalance", "snapshots"],
        }
    }

    /// One line for `stat` and `top`.
    pub fn summary(&self) -> String {
        let size = cairn_types::format_size;
        let quota = self.capacity.map(|quota| format!("{} of the quota of {} used", size(self.used), size(quota)));
        format!("License: {} is {}; {}", self.key_number, self.status, quota.as_deref().unwrap_or("no capacity quota"))
    }
}
