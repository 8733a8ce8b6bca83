//! Volumes with replicas on two tiers, and the storage of QoS settings.

use crate::colocation::{ask, finalize};
use crate::repair::{Cluster, Server};
use cairn_meta::Command;
use cairn_stdx::Rng;
use cairn_types::{CsId, Epoch, InodeId, VolumeId};
use cairn_wire::mds::catalog::{CatalogReply, CatalogRequest, Settings, VolumeChange, VolumeSource};
use cairn_wire::mds::layers::{ChainOf, LayerReply, LayerRequest};
use cairn_wire::mds::qos::Qos;
use cairn_wire::mds::risks::{RiskReply, RiskRequest};
use cairn_wire::mds::*;
use std::collections::BTreeSet;

const CHUNKS: u64 = 12;
const BOTH: &[u8] = &[0, 1];
const HYBRID: &[u8] = &[0, 0, 1];

fn qos(settings: &[(&str, u64)]) -> Qos {
    Qos(settings.iter().map(|(key, value)| ((*key).to_owned(), *value)).collect())
}

/// Its writer is on the second host.
struct Site(Cluster);

impl Site {
    /// `hosts` has the tiers of each host's disks.
    fn new(hosts: &[&[u8]]) -> Self {
        let mut site = Self(Cluster::new(0, 0, VolumeOptions { chunk_size: Some(1 << 20), ..Default::default() }));
        finalize(&mut site.0.world, site.0.session);
        for (tiers, host) in hosts.iter().zip(0..) {
            for tier in *tiers {
                site.add(host, *tier);
            }
        }
        site.0.run(1);
        site
    }

    fn hybrid(hosts: &[&[u8]], is_strict: bool) -> Self {
        let mut site = Self::new(hosts);
        let pairs = vec![("mds.alloc.strict_tier".into(), u8::from(is_strict).to_string())];
        site.call(MdsRequest::ConfigSet { pairs }).unwrap();
        site.set(&[("fast_tier", 1)]).unwrap();
        site.fill();
        site
    }

    fn add(&mut self, host: u8, tier: u8) {
        let cs = self.0.world.server_on_tier("", host, self.0.capacity.unwrap_or(1 << 40), tier);
        self.0.servers.insert(cs, Server { up: true, ..Server::default() });
    }

    fn disk(&self, host: u8, tier: u8) -> CsId {
        let infos = self.0.world.meta.cs_infos();
        infos.iter().find(|info| info.location.host.0[0] == host && info.tier == tier).unwrap().cs
    }

    fn call(&mut self, request: MdsRequest) -> Result<MdsReply, MdsError> {
        self.0.world.call(self.0.session, request)
    }

    fn change(&mut self, change: VolumeChange) -> Result<MdsReply, MdsError> {
        self.call(MdsRequest::Catalog(CatalogRequest::Change { volume: self.0.volume, change }))
    }

    fn set(&mut self, settings: &[(&str, u64)]) -> Result<MdsReply, MdsError> {
        self.change(VolumeChange { tags: qos(settings).to_tags(), ..VolumeChange::default() })
    }

    fn set_attribute(&mut self, key: &str, value: &str) -> Result<MdsReply, MdsError> {
        self.call(MdsRequest::AttributesSet {
            inode: InodeId(self.0.volume.0),
            pairs: vec![(key.into(), value.into())],
        })
    }

    fn qos_of(&mut self, volume: VolumeId) -> Qos {
        let reply = self.call(MdsRequest::Catalog(CatalogRequest::Details { volumes: vec![volume] }));
        let Ok(MdsReply::Catalog(CatalogReply::Details(details))) = reply else { panic!("{reply:?}") };
        Qos::of_tags(&details[0].1.tags)
    }

    fn chain(&mut self) -> LayerReply {
        let reply = self.call(MdsRequest::Layer(LayerRequest::Chain(ChainOf::Volume(self.0.volume))));
        let Ok(MdsReply::Layer(reply)) = reply else { panic!("{reply:?}") };
        reply
    }

    fn fill(&mut self) {
        (0..CHUNKS).for_each(|index| self.0.write(index));
    }

    fn lose(&mut self, cs: CsId) {
        self.0.servers.get_mut(&cs).unwrap().up = false;
        let wall_ns = self.0.world.wall_ns;
        self.0.world.command(Command::CsSilent { cs, state: CsState::Offline, wall_ns }).unwrap();
    }

    /// Each chunk has its replicas on these tiers, and on different hosts.
    #[track_caller]
    fn assert_layout(&self, volume: VolumeId, expected: &[u8]) {
        let infos = self.0.world.meta.cs_infos();
        let entries = self.0.world.chunks(volume);
        assert!(!entries.is_empty());
        for entry in entries {
            let holders = infos.iter().filter(|info| entry.replicas.iter().any(|replica| replica.cs == info.cs));
            let hosts: BTreeSet<_> = holders.clone().map(|info| info.location.host).collect();
            assert!(holders.clone().all(|info| info.state == CsState::Active), "{entry:?}");
            let mut tiers: Vec<u8> = holders.map(|info| info.tier).collect();
            tiers.sort_unstable();
            assert_eq!((&tiers[..], hosts.len()), (expected, expected.len()), "{entry:?}");
        }
    }

    /// The chunks reach a layout, and then nothing moves.
    #[track_caller]
    fn settle(&mut self, expected: &[u8]) {
        self.0.run(150);
        self.assert_layout(self.0.volume, expected);
        let copied = self.0.copied;
        self.0.run(20);
        assert_eq!(self.0.copied, copied, "replicas still move");
        self.0.check_truth("at rest");
        self.0.world.meta.check();
    }

    fn slow_chunks(&self) -> u64 {
        let RiskReply::Status(risks) = ask(&self.0.world, RiskRequest::Status) else { panic!() };
        risks.slow_chunks
    }
}

#[test]
fn new_chunks_get_their_layout_wherever_the_hosts_allow_it() {
    let shapes: [&[&[u8]]; 4] = [&[BOTH; 3], &[&[1], BOTH, &[0]], &[BOTH, &[0], &[0]], &[&[0], &[0], &[1], &[1], &[2]]];
    for hosts in shapes {
        for is_strict in [false, true] {
            let site = Site::hybrid(hosts, is_strict);
            site.assert_layout(site.0.volume, HYBRID);
        }
    }
    let site = Site::hybrid(&[BOTH; 5], false);
    assert_eq!(site.0.servers[&site.disk(1, 1)].copies.len() as u64, CHUNKS, "the fast replica is the local one");
}

#[test]
fn a_volume_changes_its_layout_under_writes_and_never_lacks_a_replica() {
    let mut site = Site::new(&[BOTH; 3]);
    site.fill();
    for (key, value, layout) in [("fast_tier", 1, HYBRID), ("fast_replicas", 2, &[0, 1, 1]), ("fast_tier", 0, &[0; 3])]
    {
        site.set(&[(key, value)]).unwrap();
        for second in 0..40 {
            site.0.run(1);
            site.0.write(second % CHUNKS);
            let counts = site.0.world.meta.chunk_counts();
            assert_eq!(counts.healthy + counts.overcommitted, CHUNKS, "{counts:?}");
        }
        site.settle(layout);
    }
}

#[test]
fn fewer_replicas_keep_the_fast_one_and_a_third_tier_is_left() {
    let mut site = Site::new(&[&[0, 1], &[0, 1, 2], &[0, 1]]);
    site.fill();
    site.set(&[("fast_tier", 2)]).unwrap();
    site.set_attribute("tier", "1").unwrap();
    site.settle(&[1, 1, 2]);
    let copied = site.0.copied;
    site.set_attribute("replicas", "2").unwrap();
    site.settle(&[1, 2]);
    assert_eq!(site.0.copied, copied);
}

#[test]
fn the_layout_returns_after_the_loss_or_the_drain_of_a_disk() {
    for (host, tier) in [(1, 1), (0, 0)] {
        for (host_count, is_strict, drains) in [(3, false, false), (3, true, false), (3, true, true), (5, false, true)]
        {
            let mut site = Site::hybrid(&vec![BOTH; host_count], is_strict);
            let cs = site.disk(host, tier);
            if drains {
                site.call(MdsRequest::CsRemove { cs, force: false, cancel: false }).unwrap();
            } else {
                site.lose(cs);
            }
            site.settle(HYBRID);
        }
    }
}

#[test]
fn repair_waits_for_a_busy_disk_of_the_right_tier() {
    let mut site = Site::hybrid(&[&[0], &[1], &[0], BOTH], false);
    site.call(MdsRequest::ConfigSet { pairs: vec![("mds.wd.rebuilds_per_cs".into(), "1".into())] }).unwrap();
    site.lose(site.disk(0, 0));
    for _ in 0..60 {
        site.0.run(1);
        assert!(site.0.servers[&site.disk(3, 1)].copies.is_empty());
    }
    site.settle(HYBRID);
}

#[test]
fn a_fast_tier_that_is_lost_or_full_costs_no_replica_and_is_reported() {
    let mut site = Site::hybrid(&[BOTH, &[0], &[0]], true);
    site.lose(site.disk(0, 1));
    site.settle(&[0; 3]);
    assert_eq!(site.slow_chunks(), CHUNKS);

    site.add(2, 1);
    site.0.full = Some(site.disk(2, 1));
    site.0.heartbeat(site.disk(2, 1));
    site.0.write(CHUNKS);
    site.settle(&[0; 3]);
    assert_eq!(site.slow_chunks(), CHUNKS + 1);

    site.0.full = None;
    site.settle(HYBRID);
    assert_eq!(site.slow_chunks(), 0);
}

#[test]
fn a_fast_tier_without_servers_is_reported() {
    let mut site = Site::hybrid(&[&[0], &[0], &[0]], true);
    site.settle(&[0; 3]);
    assert_eq!(site.slow_chunks(), CHUNKS);
}

#[test]
fn balancing_fills_new_disks_of_both_tiers() {
    let mut site = Site::hybrid(&[&[1], &[0], &[0]], false);
    site.0.capacity = Some(30 << 20);
    site.add(3, 0);
    site.add(4, 1);
    site.settle(HYBRID);
    for cs in [site.disk(3, 0), site.disk(4, 1)] {
        assert!(site.0.servers[&cs].copies.len() >= 3, "{cs}");
    }
}

#[test]
fn the_layout_returns_after_random_faults() {
    for seed in 0..8 {
        let mut site = Site::hybrid(&[BOTH; 4], seed % 2 == 0);
        let all: Vec<CsId> = site.0.servers.keys().copied().collect();
        let mut rng = Rng::new(seed);
        for _ in 0..400 {
            site.0.random_step(&mut rng, &all);
            site.0.check_truth("amid faults");
        }
        site.set_attribute("replicas", "3").unwrap();
        for server in site.0.servers.values_mut() {
            server.up = true;
        }
        site.0.run(600);
        site.fill();
        site.settle(HYBRID);
    }
}

#[test]
fn a_new_head_and_a_clone_are_hybrid_and_a_snapshot_follows_its_volume() {
    let mut site = Site::hybrid(&[BOTH; 3], false);
    let Cluster { volume, epoch, .. } = site.0;
    let begin = LayerRequest::CutBegin { members: vec![(volume, Some("s".into()))], marker: [7; 32] };
    site.call(MdsRequest::Layer(begin)).unwrap();
    let LayerReply::Chain(chain) = site.chain() else { panic!() };
    let cut = chain.cut.unwrap();
    let next = cut.next;
    site.call(MdsRequest::Layer(LayerRequest::Acquire { data: next, mode: LeaseMode::Exclusive })).unwrap();
    site.call(MdsRequest::Layer(LayerRequest::CutReady { volume, next, epoch })).unwrap();
    site.call(MdsRequest::ChunkAllocate { volume: next, epoch: Epoch(1), indexes: vec![CHUNKS] }).unwrap();
    site.assert_layout(next, HYBRID);
    site.call(MdsRequest::ChunkDrop { volume: next, epoch: Epoch(1), index: CHUNKS, count: 1 }).unwrap();
    site.call(MdsRequest::LeaseRelease { leases: vec![(volume, epoch)] }).unwrap();

    site.set(&[("fast_replicas", 2), ("iops_per_gib", 5)]).unwrap();
    site.settle(&[0, 1, 1]);
    let create =
        CatalogRequest::Create { name: None, source: VolumeSource::Clone(cut.layer), change: Default::default() };
    let Ok(MdsReply::Volume(clone)) = site.call(MdsRequest::Catalog(create)) else { panic!() };
    assert_eq!(site.qos_of(clone.volume), qos(&[("fast_tier", 1), ("fast_replicas", 2)]));
}

#[test]
fn settings_that_contradict_each_other_are_refused() {
    let mut site = Site::new(&[]);
    let refused = |reply: Result<MdsReply, MdsError>, cause: &str| {
        assert!(matches!(&reply, Err(MdsError::Invalid(text)) if text.contains(cause)), "{reply:?}");
    };
    refused(site.set(&[("fast_replicas", 1)]), "needs a fast-tier");
    refused(site.set(&[("fast_tier", 257)]), "1 to 3");
    refused(site.set(&[("fast_tier", 1), ("fast_replicas", 3)]), "less than replicas=3");
    refused(site.set(&[("burst_bandwidth", 200)]), "at least 4096");
    refused(site.set(&[("speed", 1)]), "no QoS setting `speed`");
    site.set(&[("fast_tier", 1)]).unwrap();
    refused(site.set_attribute("tier", "1"), "higher than tier=1");
    refused(site.set_attribute("replicas", "1"), "less than replicas=1");
}

#[test]
fn a_template_supplies_what_a_change_leaves_open_and_the_holder_gets_the_limits() {
    let mut site = Site::new(&[]);
    for (qos, create) in [(qos(&[("fast_tier", 2), ("burst_iops", 9)]), true), (qos(&[("iops_per_gib", 3)]), false)] {
        let request =
            CatalogRequest::TemplateSetWithQos { name: "t".into(), settings: Settings::default(), qos, create };
        site.call(MdsRequest::Catalog(request)).unwrap();
    }
    let tags = qos(&[("burst_iops", 0)]).to_tags();
    site.change(VolumeChange { template: Some("t".into()), tags, ..VolumeChange::default() }).unwrap();
    assert_eq!(site.qos_of(site.0.volume), qos(&[("fast_tier", 2), ("fast_replicas", 1), ("iops_per_gib", 3)]));
    assert!(matches!(site.chain(), LayerReply::ChainWithQos(_, limits) if limits == qos(&[("iops_per_gib", 3)])));
    site.set(&[("iops_per_gib", 0)]).unwrap();
    assert!(matches!(site.chain(), LayerReply::Chain(_)));

    site.call(MdsRequest::Catalog(CatalogRequest::TemplateDelete { name: "t".into() })).unwrap();
    let left = site.call(MdsRequest::Catalog(CatalogRequest::TemplateQos));
    assert_eq!(left, Ok(MdsReply::Catalog(CatalogReply::TemplateQos(Vec::new()))));
}
