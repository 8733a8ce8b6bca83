//! Checks whether the chunk servers of the cluster can hold the replicas that a volume or a directory asks for.
//!
//! A placement that cannot be met is accepted, because servers may be added later, but it gets a warning. Only the
//! topology counts here: a server that is full or down for the moment still counts as a place.

use crate::Result;
use crate::cluster::topology;
use cairn_client::LocalClient;
use cairn_layers::jobs::domain_of;
use cairn_macros::boxed;
use cairn_types::reserve::upkeep_fill_percent;
use cairn_types::{FailureDomain, InodeId, Redundancy, format_size};
use cairn_wire::mds::ask;
use cairn_wire::mds::catalog::Settings;
use cairn_wire::mds::{CsInfo, CsState, MdsError, VolumeInfo};
use std::collections::{BTreeMap, BTreeSet};

/// The attributes that decide where replicas go.
#[derive(Clone, Copy, Debug)]
pub struct Placement {
    redundancy: Redundancy,
    domain: FailureDomain,
    tier: u8,
    /// The fast tier of a hybrid volume, and its number of replicas.
    fast: Option<(u8, usize)>,
}

impl Placement {
    pub fn replicas(self) -> u8 {
        self.redundancy.replicas()
    }

    pub fn fast(self) -> Option<(u8, usize)> {
        self.fast
    }

    /// The level on which replicas are kept apart.
    pub fn domain(self) -> FailureDomain {
        self.domain
    }

    /// The placement of a block volume, without its fast replicas; see [`Layout::placement_of`].
    pub fn of_volume(info: &VolumeInfo) -> Self {
        Self { redundancy: info.redundancy, domain: info.failure_domain, tier: info.tier, fast: None }
    }

    /// Overrides the failure domain and the tier with those of `settings`, where they are set.
    #[must_use]
    pub fn with(self, settings: &Settings) -> Self {
        Self {
            domain: settings.failure_domain.unwrap_or(self.domain),
            tier: settings.tier.unwrap_or(self.tier),
            ..self
        }
    }

    /// The placement of a file, a directory or a volume.
    #[boxed]
    pub async fn of_inode(client: &LocalClient, inode: InodeId) -> Result<Self> {
        let pairs = client.ask(ask::AttributesGet { inode }).await?;
        Ok(Self {
            redundancy: value(&pairs, "replicas")?,
            domain: value(&pairs, "failure-domain")?,
            tier: value(&pairs, "tier")?,
            fast: fast_replicas(&pairs),
        })
    }
}

/// The chunk servers and the parameters that placement follows.
pub struct Layout {
    servers: Vec<CsInfo>,
    strict_domain: bool,
    strict_tier: bool,
    fill_margin: u64,
}

impl Layout {
    #[boxed]
    pub async fn fetch(client: &LocalClient) -> Result<Self> {
        let (_, servers) = topology(client).await?;
        let config = client.ask(ask::ConfigList).await?;
        Ok(Self {
            servers,
            strict_domain: value::<u64>(&config, "mds.alloc.strict_failure_domain")? != 0,
            strict_tier: value::<u64>(&config, "mds.alloc.strict_tier")? != 0,
            fill_margin: value(&config, "mds.alloc.fill_margin")?,
        })
    }

    /// The placement of a volume. Its fast replicas cost a call, so they are read only if they could end a shortfall.
    #[boxed]
    pub async fn placement_of(&self, client: &LocalClient, info: &VolumeInfo) -> Result<Placement> {
        let placement = Placement::of_volume(info);
        let has_higher_tier = self.strict_tier && self.servers.iter().any(|cs| cs.tier > info.tier);
        if !has_higher_tier || self.domain_count(placement) >= usize::from(placement.replicas()) {
            return Ok(placement);
        }
        match client.ask(ask::AttributesGet { inode: InodeId(info.volume.0) }).await {
            // It was deleted meanwhile.
            Err(MdsError::Posix(_)) => Ok(placement),
            Err(error) => Err(error.into()),
            Ok(pairs) => Ok(Placement { fast: fast_replicas(&pairs), ..placement }),
        }
    }

    fn usable(&self, placement: Placement) -> impl Iterator<Item = &CsInfo> {
        let staying = self.servers.iter().filter(|cs| cs.state != CsState::Dropped && !cs.draining);
        let fast_tier = placement.fast.map(|(tier, _)| tier);
        staying.filter(move |cs| !self.strict_tier || cs.tier == placement.tier || Some(cs.tier) == fast_tier)
    }

    fn domain_count(&self, placement: Placement) -> usize {
        self.usable(placement).map(|cs| domain_of(cs, placement.domain)).collect::<BTreeSet<_>>().len()
    }

    /// Refuses `scheme`, as in `encoding=3+2`, unless the cluster has `needed` failure domains for `placement`.
    pub fn require(&self, placement: Placement, scheme: &str, needed: usize) -> Result<(), MdsError> {
        let Placement { domain, tier, .. } = placement;
        let found = self.domain_count(placement);
        if found >= needed {
            return Ok(());
        }
        let in_tier = if self.strict_tier { format!(" in tier {tier}") } else { String::new() };
        Err(MdsError::Refused(format!(
            "{scheme} needs {needed} failure domains ({domain}s){in_tier}, but the cluster has {found}; add chunk \
             servers, or choose a narrower scheme"
        )))
    }

    /// Refuses a new volume with these settings if it could not be written. `root` is the default placement.
    pub fn require_writable(&self, root: Placement, settings: &Settings) -> Result<(), MdsError> {
        let redundancy = settings.encoding.map(|encoding| encoding.redundancy()).or(settings.redundancy);
        let placement = Placement { redundancy: redundancy.unwrap_or(root.redundancy), ..root.with(settings) };
        let is_unwritable = self.replicas_max(placement) < usize::from(placement.redundancy.minimum());
        self.shortfall(placement).filter(|_| is_unwritable).map_or(Ok(()), |why| Err(MdsError::Refused(why)))
    }

    /// The most replicas that a chunk can get.
    fn replicas_max(&self, placement: Placement) -> usize {
        if self.strict_domain { self.domain_count(placement) } else { self.usable(placement).count() }
    }

    /// Bytes in use, and bytes that repair may still fill, in each failure domain that `placement` may use.
    fn space_by_domain(&self, placement: Placement) -> Vec<(u64, u64)> {
        let mut domains: BTreeMap<Vec<String>, (u64, u64)> = BTreeMap::new();
        for cs in self.usable(placement).filter(|cs| !matches!(cs.state, CsState::Offline | CsState::Failed)) {
            let (used, free) = domains.entry(domain_of(cs, placement.domain)).or_default();
            *used += cs.stats.used;
            *free += (cs.stats.capacity / 100 * upkeep_fill_percent(self.fill_margin)).saturating_sub(cs.stats.used);
        }
        domains.into_values().collect()
    }

    /// True if data stays in its own tier when that is full.
    pub fn has_strict_tiers(&self) -> bool {
        self.strict_tier
    }

    /// The bytes that a job may add to each of `copies` failure domains, in `tier` or else in any. It is 0 when they
    /// take no new chunks, and `None` while no server reports its space.
    pub fn room(&self, domain: FailureDomain, tier: Option<u8>, copies: usize) -> Option<u64> {
        self.spread(domain, tier.filter(|_| self.strict_tier), copies, &|cs| {
            let for_jobs = free_below(cs, upkeep_fill_percent(self.fill_margin));
            // A nearly full cluster still takes a small job.
            for_jobs.max(self.free_for_users(cs) / 2)
        })
    }

    /// The bytes that new volumes with these settings can hold. `root` is the default placement. Other tiers count only
    /// if their own has too few failure domains, so that they spill from the start.
    pub fn free_space(&self, root: Placement, settings: &Settings) -> u64 {
        if self.require_writable(root, settings).is_err() {
            return 0;
        }
        let placement = root.with(settings);
        let Placement { domain, tier, .. } = placement;
        let replicas = settings.redundancy.unwrap_or(root.redundancy).replicas();
        let copies = settings.encoding.map_or(usize::from(replicas), |encoding| encoding.shards());
        if settings.encoding.is_some() && self.replicas_max(placement) < copies {
            return 0;
        }
        let in_tier = self.usable(placement).filter(|cs| cs.tier == tier);
        let is_enough = in_tier.map(|cs| domain_of(cs, domain)).collect::<BTreeSet<_>>().len() >= copies;
        let tier = (self.strict_tier || is_enough).then_some(tier);
        let each = self.spread(domain, tier, copies, &|cs| self.free_for_users(cs)).unwrap_or(0);
        each * settings.encoding.map_or(1, |encoding| u64::from(encoding.data))
    }

    fn free_for_users(&self, cs: &CsInfo) -> u64 {
        free_below(cs, 100_u64.saturating_sub(self.fill_margin))
    }

    /// The bytes that fit `copies` times in different failure domains, if `free_of` a server may be filled.
    fn spread(
        &self,
        domain: FailureDomain,
        tier: Option<u8>,
        copies: usize,
        free_of: &dyn Fn(&CsInfo) -> u64,
    ) -> Option<u64> {
        let domain = if self.strict_domain { domain } else { FailureDomain::Disk };
        let mut domains: BTreeMap<Vec<String>, u64> = BTreeMap::new();
        for cs in &self.servers {
            let is_leaving = cs.draining || matches!(cs.state, CsState::Dropped | CsState::Offline | CsState::Failed);
            let is_in_other_tier = tier.is_some_and(|tier| tier != cs.tier);
            if is_leaving || is_in_other_tier || cs.stats.capacity == 0 {
                continue;
            }
            *domains.entry(domain_of(cs, domain)).or_default() += free_of(cs);
        }
        let mut free: Vec<u64> = domains.into_values().collect();
        free.sort_by_key(|bytes| std::cmp::Reverse(*bytes));
        let copies = copies.min(free.len());
        // Each of the largest domains takes at most one copy, and the others share the rest.
        (0..copies).map(|largest| free[largest..].iter().sum::<u64>() / (copies - largest) as u64).min()
    }

    /// A warning if `placement` needs every failure domain, so that none is left for a rebuild.
    pub fn lacks_spare_domain(&self, placement: Placement) -> Option<String> {
        let count = self.domain_count(placement);
        let domain = placement.domain;
        (count > 1 && count == usize::from(placement.replicas())).then(|| {
            format!(
                "The cluster has {count} {domain}s for {count} replicas, so a lost {domain} cannot be rebuilt elsewhere"
            )
        })
    }

    /// A warning if the data of some failure domain would not fit in the free space of the others.
    pub fn lacks_rebuild_space(&self, placement: Placement) -> Option<String> {
        let domains = self.space_by_domain(placement);
        let replicas = u64::from(placement.replicas());
        // A domain takes only the chunks of which it has no replica yet.
        let logical_bytes = domains.iter().map(|(used, _)| used).sum::<u64>().div_ceil(replicas);
        let domains: Vec<(u64, u64)> =
            domains.into_iter().map(|(used, free)| (used, free.min(logical_bytes.saturating_sub(used)))).collect();
        let all_free: u64 = domains.iter().map(|(_, free)| free).sum();
        let needs = domains
            .iter()
            .map(|(used, free)| (logical_bytes.min(*used), all_free - free))
            .filter(|(used, free)| used > free);
        let (used, free) = needs.max().filter(|_| replicas > 1 && domains.len() as u64 > replicas)?;
        let used = format_size(used);
        let free = format_size(free);
        let domain = placement.domain;
        Some(format!(
            "One {domain} holds {used}, and the others have only {free} free to rebuild it. Add space, or delete data"
        ))
    }

    /// As [`Layout::shortfall`], or that no disk is in the tier that was just chosen.
    pub fn warning(&self, placement: Placement) -> Option<String> {
        let tier = placement.tier;
        let is_empty = tier > 0 && self.usable(placement).all(|cs| cs.tier != tier);
        let advice = format!("Add disks with `cairn disk create --tier {tier}`");
        let empty = || format!("no chunk server is in tier {tier}: the data will be on another tier. {advice}");
        self.shortfall(placement).or_else(|| is_empty.then(empty))
    }

    fn hybrid_shortfall(&self, placement: Placement) -> Option<String> {
        let (fast_tier, fast_count) = placement.fast?;
        let domain = if self.strict_domain { placement.domain } else { FailureDomain::Disk };
        let other_count = usize::from(placement.replicas()).saturating_sub(fast_count);
        [(fast_tier, fast_count), (placement.tier, other_count)].into_iter().find_map(|(tier, needed)| {
            let servers = self.usable(placement).filter(|cs| cs.tier == tier);
            let found = servers.map(|cs| domain_of(cs, domain)).collect::<BTreeSet<_>>().len();
            (found < needed).then(|| {
                format!(
                    "a hybrid volume needs {needed} {domain}(s) in tier {tier}, but the cluster has {found}: its \
                     replicas will be on another tier. Add disks with `cairn disk create --tier {tier}`"
                )
            })
        })
    }

    /// Says why `placement` cannot be met, what follows from that, and what helps. `None` when it can be met.
    pub fn shortfall(&self, placement: Placement) -> Option<String> {
        let Placement { redundancy, domain, tier, .. } = placement;
        let domains = self.domain_count(placement);
        let replicas = usize::from(redundancy.replicas());
        let minimum = usize::from(redundancy.minimum());
        if domains >= replicas {
            return self.hybrid_shortfall(placement);
        }
        let replicas_max = self.replicas_max(placement);
        let effect = if replicas_max < minimum {
            "writes will wait or fail".to_owned()
        } else if replicas_max < replicas {
            format!("chunks will stay degraded with {replicas_max} of {replicas} replicas")
        } else {
            format!("some replicas will share a {domain}")
        };
        let in_tier = if self.strict_tier { format!(" in tier {tier}") } else { String::new() };
        let advice = match domain {
            _ if domains == 0 => format!("Add chunk servers{in_tier} with `cairn cs create`"),
            FailureDomain::Disk => "Add chunk servers, or lower replicas".to_owned(),
            FailureDomain::Host => "Add hosts, or lower replicas or failure-domain".to_owned(),
            _ => format!(
                "Assign chunk servers to {domain}s with `cairn cs set-location --{domain}`, or lower replicas or \
                 failure-domain"
            ),
        };
        let plural = if replicas == 1 { "" } else { "s" };
        Some(format!(
            "replicas={redundancy} with failure-domain={domain} needs {replicas} {domain}{plural}{in_tier}, but the \
             cluster has {domains}: {effect}. {advice}"
        ))
    }
}

/// A warning if the placement of `inode` cannot be met. It follows a change that is already made, so it never fails.
#[boxed]
pub async fn unmet(client: &LocalClient, inode: InodeId) -> Option<String> {
    let check = async { Result::Ok(Layout::fetch(client).await?.warning(Placement::of_inode(client, inode).await?)) };
    check.await.unwrap_or_else(|error: crate::Error| {
        Some(format!("could not check whether the replicas can be placed: {error}"))
    })
}

fn free_below(cs: &CsInfo, fill_percent: u64) -> u64 {
    (cs.stats.capacity / 100 * fill_percent).saturating_sub(cs.stats.used)
}

fn fast_replicas(pairs: &[(String, String)]) -> Option<(u8, usize)> {
    value(pairs, "fast-tier").ok().zip(value(pairs, "fast-replicas").ok())
}

/// The value of `key` among `pairs`.
pub fn value<T: std::str::FromStr>(pairs: &[(String, String)], key: &str) -> Result<T> {
    let found = pairs.iter().find(|(other, _)| other == key).and_then(|(_, value)| value.parse().ok());
    Ok(found.ok_or_else(|| cairn_export::Error::Failed(format!("the metadata servers sent no valid {key}")))?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_types::{CsId, HostId};
    use cairn_wire::mds::Location;

    fn cs(id: u32, host: HostId) -> CsInfo {
        CsInfo {
            cs: CsId(id),
            addr: "127.0.0.1:3001".parse().unwrap(),
            location: Location { host, ..Location::default() },
            tier: 0,
            state: CsState::Active,
            draining: false,
            stats: Default::default(),
            repository: "/cs".to_owned(),
        }
    }

    /// Six chunk servers on three hosts, without racks.
    fn layout() -> Layout {
        let servers = (0..6).map(|n| cs(1025 + n, HostId([n as u8 / 2; 16]))).collect();
        Layout { servers, strict_domain: true, strict_tier: false, fill_margin: 5 }
    }

    fn check(layout: &Layout, replicas: &str, domain: &str, tier: u8) -> String {
        let placement =
            Placement { redundancy: replicas.parse().unwrap(), domain: domain.parse().unwrap(), tier, fast: None };
        layout.shortfall(placement).unwrap_or_default()
    }

    #[test]
    fn too_few_failure_domains_are_reported_with_their_effect() {
        let mut layout = layout();
        assert_eq!(check(&layout, "3", "host", 0) + &check(&layout, "6", "disk", 2), "");
        assert!(check(&layout, "7", "host", 0).contains("needs 7 hosts, but the cluster has 3: writes will wait"));
        assert!(check(&layout, "4", "host", 0).contains("degraded with 3 of 4 replicas"));
        assert!(check(&layout, "3", "rack", 0).contains("needs 3 racks, but the cluster has 1: writes will wait"));
        for (server, row) in layout.servers.iter_mut().zip(["a", "b", "c"]) {
            server.location.row = row.to_owned();
            server.location.rack = "1".to_owned();
        }
        assert_eq!(check(&layout, "3", "rack", 0), "", "racks of one name in different rows differ");
    }

    #[test]
    fn a_hybrid_volume_needs_failure_domains_on_both_tiers() {
        let mut layout = Layout { strict_tier: true, ..layout() };
        let hybrid =
            Placement { redundancy: "3".parse().unwrap(), domain: FailureDomain::Host, tier: 0, fast: Some((1, 1)) };
        assert!(layout.shortfall(hybrid).unwrap().contains("1 host(s) in tier 1, but the cluster has 0"));
        layout.servers[..2].iter_mut().for_each(|cs| cs.tier = 1);
        assert_eq!(layout.shortfall(hybrid), None);
    }

    #[test]
    fn only_a_volume_that_could_not_be_written_is_refused() {
        let root = Placement { redundancy: "3".parse().unwrap(), domain: FailureDomain::Host, tier: 0, fast: None };
        let is_accepted = |replicas: &str| {
            let settings = Settings { redundancy: replicas.parse().ok(), ..Settings::default() };
            layout().require_writable(root, &settings).is_ok()
        };
        assert_eq!(["default", "4:3", "5:4"].map(is_accepted), [true, true, false]);
    }

    #[test]
    fn the_room_for_a_job_follows_the_failure_domains_and_leaves_some_to_users() {
        let mut layout = layout();
        assert_eq!(layout.room(FailureDomain::Host, None, 3), None);
        for (server, used) in layout.servers.iter_mut().zip([0, 0, 700, 700, 910, 960]) {
            server.stats.capacity = 1000;
            server.stats.used = used;
        }
        let rooms = [1, 2, 3, 4].map(|copies| layout.room(FailureDomain::Host, None, copies).unwrap());
        assert_eq!(rooms, [2220, 420, 20, 20]);
        assert_eq!(layout.room(FailureDomain::Disk, None, 6), Some(0));
    }

    #[test]
    fn free_space_follows_the_tier_and_the_redundancy() {
        let mut layout = layout();
        for (server, (tier, capacity)) in layout.servers.iter_mut().zip([(0, 1000), (1, 100)].repeat(3)) {
            server.tier = tier;
            server.stats.capacity = capacity;
        }
        let root = Placement { redundancy: "3".parse().unwrap(), domain: FailureDomain::Host, tier: 0, fast: None };
        for (scheme, tier, expected) in
            [("", 0, 950), ("1", 0, 2850), ("2+1", 0, 1900), ("3+2", 0, 0), ("5:4", 0, 0), ("", 1, 95), ("", 2, 1045)]
        {
            let redundancy = scheme.parse().ok();
            let settings =
                Settings { redundancy, encoding: scheme.parse().ok(), tier: Some(tier), ..Settings::default() };
            assert_eq!(layout.free_space(root, &settings), expected, "{scheme} in tier {tier}");
        }
    }

    #[test]
    fn parameters_and_leaving_servers_count() {
        let advisory = Layout { strict_domain: false, ..layout() };
        assert!(check(&advisory, "3", "rack", 0).contains("some replicas will share a rack"));
        let strict = Layout { strict_tier: true, ..layout() };
        assert!(check(&strict, "3", "host", 1).contains("3 hosts in tier 1, but the cluster has 0"));
        let mut leaving = layout();
        leaving.servers[0].state = CsState::Dropped;
        leaving.servers[1].draining = true;
        leaving.servers[2].state = CsState::Inactive;
        assert!(check(&leaving, "3", "host", 0).contains("the cluster has 2"));
    }

    #[test]
    fn a_rebuild_needs_a_spare_domain_and_free_space_in_the_others() {
        let placement =
            Placement { redundancy: "2".parse().unwrap(), domain: FailureDomain::Host, tier: 0, fast: None };
        let lacks = |used: &[u64]| {
            let server = |(number, used): (u8, &u64)| {
                let mut server = cs(number.into(), HostId([number; 16]));
                server.stats.capacity = 100;
                server.stats.used = *used;
                server
            };
            let layout = Layout {
                servers: (0..).zip(used).map(server).collect(),
                strict_domain: true,
                strict_tier: false,
                fill_margin: 5,
            };
            (layout.lacks_spare_domain(placement).is_some(), layout.lacks_rebuild_space(placement).is_some())
        };
        assert_eq!(
            [lacks(&[9, 9]), lacks(&[60, 60, 60]), lacks(&[61, 60, 60])],
            [(true, false), (false, false), (false, true)]
        );
    }
}
