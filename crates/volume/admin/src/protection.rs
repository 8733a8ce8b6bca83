//! How well data is protected, and the warning when a change lowers that.

use crate::Result;
use crate::placement::value;
use cairn_client::LocalClient;
use cairn_export::Cluster;
use cairn_macros::boxed;
use cairn_types::{FailureDomain, InodeId, Redundancy};
use cairn_wire::mds::VolumeInfo;
use cairn_wire::mds::ask;
use cairn_wire::mds::catalog::Settings;
use cairn_wire::mds::stripes::Encoding;

/// The settings that decide which failures data survives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Protection {
    /// With erasure coding, the replication that survives the same number of failures.
    pub redundancy: Redundancy,
    /// The erasure coding scheme.
    pub encoding: Option<Encoding>,
    /// The level on which replicas and shards are kept apart.
    pub domain: FailureDomain,
}

impl Protection {
    #[boxed]
    pub async fn of_volume(cluster: &Cluster, info: &VolumeInfo) -> Result<Self> {
        let encoding = cluster.details(&[info.volume]).await?.remove(0).encoding;
        Ok(Self { redundancy: info.redundancy, encoding, domain: info.failure_domain })
    }

    #[boxed]
    pub async fn of_inode(client: &LocalClient, inode: InodeId) -> Result<Self> {
        let pairs = client.ask(ask::AttributesGet { inode }).await?;
        let redundancy = value(&pairs, "replicas")?;
        let domain = value(&pairs, "failure-domain")?;
        Ok(Self { redundancy, encoding: value(&pairs, "encoding").ok(), domain })
    }

    /// These bytes with their replicas or parity.
    pub fn raw(self, bytes: u64) -> u64 {
        match self.encoding {
            Some(encoding) => bytes.saturating_mul(encoding.shards() as u64) / u64::from(encoding.data),
            None => bytes.saturating_mul(self.redundancy.replicas().into()),
        }
    }

    /// The protection after `settings` are applied.
    #[must_use]
    pub fn with(self, settings: &Settings) -> Self {
        let (redundancy, encoding) = match (settings.redundancy, settings.encoding) {
            (_, Some(encoding)) => (encoding.redundancy(), Some(encoding)),
            (Some(redundancy), None) => (redundancy, None),
            (None, None) => (self.redundancy, self.encoding),
        };
        Self { redundancy, encoding, domain: settings.failure_domain.unwrap_or(self.domain) }
    }

    /// A warning for each way in which this is weaker than `before`. `subject` names the data, as in `volume vm1`.
    pub fn warnings(self, before: Self, subject: &str) -> Vec<String> {
        let new = self.redundancy;
        let old = before.redundancy;
        let mut warnings = Vec::new();
        let scheme = self.encoding.map_or_else(|| format!("replicas={new}"), |encoding| format!("encoding={encoding}"));
        if new.replicas() < old.replicas() {
            let survives = new.replicas() - 1;
            let survived = old.replicas() - 1;
            let effect = if survives == 0 { "; the failure of one disk loses data" } else { "" };
            warnings.push(format!("with {scheme} it survives {survives} failure(s), not {survived}{effect}"));
        } else if new.minimum() < old.minimum() {
            let needs = new.minimum();
            let needed = old.minimum();
            warnings
                .push(format!("with {scheme} a write is acknowledged by as few as {needs} replica(s), not {needed}"));
        }
        if self.domain < before.domain {
            let new = self.domain;
            let old = before.domain;
            warnings.push(format!("with failure-domain={new} the failure of one {old} can lose data"));
        }
        warnings.into_iter().map(|warning| format!("this lowers the redundancy of {subject}: {warning}")).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn protection(scheme: &str, domain: &str) -> Protection {
        let encoding: Option<Encoding> = scheme.contains('+').then(|| scheme.parse().unwrap());
        let redundancy = encoding.map_or_else(|| scheme.parse().unwrap(), Encoding::redundancy);
        Protection { redundancy, encoding, domain: domain.parse().unwrap() }
    }

    #[test]
    fn each_way_to_lower_the_redundancy_is_named_and_no_other_change_is() {
        let said = |scheme, domain| protection(scheme, domain).warnings(protection("3", "host"), "v").join("\n");
        assert!(said("2", "host").ends_with("with replicas=2:1 it survives 1 failure(s), not 2"));
        assert!(said("1", "host").ends_with("the failure of one disk loses data"));
        assert!(said("2+1", "host").contains("with encoding=2+1 it survives 1 failure(s)"));
        assert!(said("3:1", "host").contains("as few as 1 replica(s), not 2"));
        assert!(said("3", "disk").contains("the failure of one host can lose data"));
        assert_eq!([said("3", "host"), said("3+2", "host"), said("4", "rack")], ["", "", ""]);
    }
}
