//! Whether the cluster has the space that a job needs. Design: `docs/design/space.md`.

use crate::{Cluster, Error};
use cairn_types::reserve::upkeep_fill_percent;
use cairn_types::{InodeId, Redundancy, Reserve, VolumeId, format_size};
use cairn_wire::mds::stripes::{SealedForm, SealedInfo};
use cairn_wire::mds::{CsState, CsStats, MdsError, MdsReply, MdsRequest};

/// A chunk server keeps this fraction of its capacity in reserve, or at least so many bytes.
const RESERVE_FRACTION: u64 = 64;
const RESERVE_SIZE_MIN: u64 = 2 << 20;
/// Most bytes that a merge copies before it frees them.
const BATCH_SIZE_MAX: u64 = 1 << 30;

/// Bytes on chunk servers, in equal parts on `width` of them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Demand {
    pub raw_size: u64,
    width: u64,
}

impl Demand {
    pub(crate) fn replicated(size: u64, replicas: u8) -> Self {
        Self { raw_size: size.saturating_mul(replicas.into()), width: replicas.into() }
    }

    /// For `size` bytes in this form, or else with the replicas of `volume`.
    pub(crate) async fn of(
        cluster: &Cluster,
        volume: VolumeId,
        form: Option<SealedForm>,
        size: u64,
    ) -> Result<Self, Error> {
        if let Some(form) = form {
            let raw_size = SealedInfo { form, blocks: size / cairn_types::BLOCK_SIZE_U64, groups: 0 }.raw_size();
            return Ok(Self { raw_size, width: form.encoding.shards() as u64 });
        }
        let redundancy = value(cluster, MdsRequest::AttributesGet { inode: InodeId(volume.0) }, "replicas").await?;
        Ok(Self::replicated(size, redundancy.map_or(1, Redundancy::replicas)))
    }
}

async fn value<T: std::str::FromStr>(cluster: &Cluster, request: MdsRequest, key: &str) -> Result<Option<T>, Error> {
    match cluster.call(request).await? {
        MdsReply::Pairs(pairs) => Ok(pairs.iter().find(|(other, _)| other == key).and_then(|(_, it)| it.parse().ok())),
        other => Err(Error::unexpected(&other)),
    }
}

/// The active chunk servers at one moment.
pub(super) struct FreeSpace {
    servers: Vec<CsStats>,
    fill_margin: u64,
}

fn free_below(percent: u64) -> impl Fn(&CsStats) -> u64 {
    move |stats| (stats.capacity / 100 * percent).saturating_sub(stats.used)
}

fn reserve_of(stats: &CsStats) -> u64 {
    Reserve::Move.share((stats.capacity / RESERVE_FRACTION).max(RESERVE_SIZE_MIN))
}

impl FreeSpace {
    pub(super) async fn read(cluster: &Cluster) -> Result<Self, Error> {
        let margin = value(cluster, MdsRequest::ConfigList, "mds.alloc.fill_margin");
        match futures::try_join!(cluster.call(MdsRequest::Stat), margin)? {
            (MdsReply::Stat(stat), margin) => {
                let servers = stat.cs.iter().filter(|cs| cs.state == CsState::Active).map(|cs| cs.stats).collect();
                Ok(Self { servers, fill_margin: margin.unwrap_or(0) })
            }
            (other, _) => Err(Error::unexpected(&other)),
        }
    }

    /// No server takes more than one part. Where servers are missing, so are replicas.
    fn holds(&self, demand: Demand, free: impl Fn(&CsStats) -> u64) -> bool {
        let part = demand.raw_size / demand.width.max(1);
        let usable: u64 = self.servers.iter().map(|stats| free(stats).min(part)).sum();
        usable >= part * demand.width.min(self.servers.len() as u64)
    }

    /// True when it fits, and leaves space to the writes of users.
    pub(super) fn has_plenty_for(&self, demand: Demand) -> bool {
        self.holds(demand, free_below(upkeep_fill_percent(self.fill_margin)))
    }

    /// Refuses a copy that would make the writes of users fail. One that frees more than it takes, `freed` bytes on chunk
    /// servers, may use all space while they still succeed, and the reserve once they fail in any case.
    pub(super) fn require(&self, demand: Demand, freed: u64) -> Result<(), Error> {
        let for_users = free_below(100 - self.fill_margin.min(100));
        let is_full = !self.holds(Demand::replicated(1 << 20, demand.width as u8), &for_users);
        let with_reserve = |stats: &CsStats| free_below(100)(stats) + reserve_of(stats);
        let fits_for_now = self.holds(demand, &for_users) || (is_full && self.holds(demand, with_reserve));
        if self.has_plenty_for(demand) || (freed > demand.raw_size && fits_for_now) {
            return Ok(());
        }
        let percent = upkeep_fill_percent(self.fill_margin);
        let free = format_size(self.servers.iter().map(free_below(percent)).sum());
        let (needed, width) = (format_size(demand.raw_size), demand.width);
        Err(MdsError::NoSpace(format!(
            "it needs {needed} on {width} or more chunk servers, and the cluster has {free} free below {percent} %; \
             delete data, or add space"
        ))
        .into())
    }

    /// The bytes that can be copied to any server before their source is freed.
    pub(super) fn batch_size(&self) -> u64 {
        let free = free_below(upkeep_fill_percent(self.fill_margin));
        let sizes = self.servers.iter().map(|stats| (free(stats) / 8).max(reserve_of(stats) / 2));
        sizes.min().unwrap_or(0).min(cairn_stdx::limit!(BATCH_SIZE_MAX, 64 << 10))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn cluster(used_gib: &[u64]) -> FreeSpace {
        let stats = |used: &u64| CsStats { capacity: 100 * GIB, used: used * GIB, ..CsStats::default() };
        FreeSpace { servers: used_gib.iter().map(stats).collect(), fill_margin: 5 }
    }

    #[test]
    fn a_job_takes_the_last_space_only_to_free_more_and_never_from_a_cluster_that_still_takes_writes() {
        let allows =
            |used: &[u64], mib: u64, freed: u64| cluster(used).require(Demand::replicated(mib << 20, 3), freed).is_ok();
        assert!(allows(&[80; 3], 9_000, 0));
        assert!(!allows(&[80; 3], 12_000, 0));
        assert!(allows(&[80; 3], 12_000, u64::MAX));
        assert!(!allows(&[80; 3], 17_000, u64::MAX));
        assert!(allows(&[100; 3], 700, u64::MAX));
        assert!(!allows(&[100; 3], 900, u64::MAX));
        assert!(!allows(&[100; 3], 1, 0));
        assert!(!allows(&[10, 10, 90], 1_000, 0), "each replica needs a server of its own");
        assert!(allows(&[10, 10], 1_000, 0), "a cluster that lacks a server makes fewer replicas");
    }
}
