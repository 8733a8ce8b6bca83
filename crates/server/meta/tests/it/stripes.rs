//! Stripe groups: placement, health, the guards of removals, and repair. The test plays the agent and the servers.

use crate::support::{SECOND, World};
use cairn_meta::Command;
use cairn_meta::since;
use cairn_types::{ClientId, CsId, Epoch, Level, VolumeId};
use cairn_wire::mds::catalog::{CatalogReply, CatalogRequest, Settings, VolumeChange, VolumeSource};
use cairn_wire::mds::jobs::{JobInfo, JobKind, JobReply, JobRequest};
use cairn_wire::mds::layers::{ChainOf, LayerReply, LayerRequest};
use cairn_wire::mds::stripes::{StripeReply, StripeRequest};
use cairn_wire::mds::*;
use std::collections::{BTreeMap, BTreeSet};

const GROUPS: u64 = 6;
const CAPACITY: u64 = 1 << 40;

/// A 3+2 volume with one sealed layer, on hosts with two disks each.
struct Cluster {
    world: World,
    agent: ClientId,
    volume: VolumeId,
    data: VolumeId,
    hosts: BTreeMap<CsId, u8>,
    down: BTreeSet<CsId>,
    used: BTreeMap<CsId, u64>,
    done: BTreeMap<CsId, Vec<OrderDone>>,
}

impl Cluster {
    /// Everything but the commit.
    fn with_draft(host_count: u8) -> Self {
        let mut world = World::new();
        let hosts = (0..2 * host_count).map(|disk| (world.server(disk / 2, CAPACITY), disk / 2)).collect();
        let agent = world.session();
        for level in [since::BUSY, since::SERVICES] {
            world.call(agent, MdsRequest::LevelRaise { level }).unwrap();
        }
        let settings = Settings { encoding: "3+2".parse().ok(), chunk_size: Some(1 << 20), ..Settings::default() };
        let change = VolumeChange { settings, ..VolumeChange::default() };
        let create = CatalogRequest::Create { name: Some("v".into()), source: VolumeSource::Empty(1 << 30), change };
        let Ok(MdsReply::Volume(VolumeInfo { volume, .. })) = world.call(agent, MdsRequest::Catalog(create)) else {
            panic!("not created")
        };
        let (down, used, done) = Default::default();
        let mut cluster = Self { world, agent, volume, data: volume, hosts, down, used, done };
        let frozen = cluster.freeze();
        let job = cluster.claim().unwrap().id;
        let begin = StripeRequest::DraftBegin { job, sources: vec![(frozen.layer, frozen.data, frozen.epoch)] };
        let Ok(MdsReply::Stripe(StripeReply::Draft(data, _))) = cluster.stripe(begin) else { panic!("no draft") };
        cluster.data = data;
        for _ in 0..GROUPS {
            cluster.write_shards(StripeRequest::DraftGroup { data });
        }
        cluster.write(data);
        cluster
    }

    fn new(host_count: u8) -> Self {
        let mut cluster = Self::with_draft(host_count);
        cluster.commit().unwrap();
        cluster.job(JobRequest::Finish { id: 1, error: None });
        cluster
    }

    fn commit(&mut self) -> Result<MdsReply, MdsError> {
        self.stripe(StripeRequest::DraftCommit { data: self.data, blocks: GROUPS * 700 })
    }

    fn layer(&mut self, request: LayerRequest) -> MdsReply {
        self.world.call(self.agent, MdsRequest::Layer(request)).unwrap()
    }

    fn stripe(&mut self, request: StripeRequest) -> Result<MdsReply, MdsError> {
        self.world.call(self.agent, MdsRequest::Stripe(request))
    }

    fn job(&mut self, request: JobRequest) -> Option<JobInfo> {
        let Ok(MdsReply::Job(JobReply::Jobs(mut jobs))) = self.world.call(self.agent, MdsRequest::Job(request)) else {
            panic!("no jobs")
        };
        jobs.pop()
    }

    fn claim(&mut self) -> Option<JobInfo> {
        self.job(JobRequest::Claim)
    }

    fn chain(&mut self) -> layers::Chain {
        let MdsReply::Layer(LayerReply::Chain(chain)) = self.layer(LayerRequest::Chain(ChainOf::Volume(self.volume)))
        else {
            panic!("no chain")
        };
        *chain
    }

    fn freeze(&mut self) -> layers::LayerInfo {
        let volume = self.volume;
        self.layer(LayerRequest::Acquire { data: volume, mode: LeaseMode::Exclusive });
        self.layer(LayerRequest::CutBegin { members: vec![(volume, None)], marker: [7; 32] });
        let next = self.chain().cut.unwrap().next;
        self.layer(LayerRequest::Acquire { data: next, mode: LeaseMode::Exclusive });
        self.layer(LayerRequest::CutReady { volume, next, epoch: Epoch(1) });
        let leases = vec![(volume, Epoch(1)), (next, Epoch(1))];
        self.world.call(self.agent, MdsRequest::LeaseRelease { leases }).unwrap();
        self.chain().layers.remove(1)
    }

    fn write(&mut self, data: VolumeId) {
        self.layer(LayerRequest::Acquire { data, mode: LeaseMode::Exclusive });
        self.world.call(self.agent, MdsRequest::LeaseRelease { leases: vec![(data, Epoch(1))] }).unwrap();
    }

    fn write_shards(&mut self, request: StripeRequest) -> (u64, Vec<(u8, VolumeId)>) {
        let Ok(MdsReply::Stripe(StripeReply::Shards { group, shards, .. })) = self.stripe(request) else {
            panic!("no shards")
        };
        shards.iter().for_each(|(_, shard)| self.write(*shard));
        (group, shards)
    }

    /// The servers of each group.
    fn placed(&self) -> Vec<Vec<CsId>> {
        let servers =
            |group| match self.world.meta.query(&MdsRequest::Stripe(StripeRequest::Group { data: self.data, group })) {
                Ok(MdsReply::Stripe(StripeReply::Group(Some(shards)))) => {
                    shards.iter().flatten().map(|shard| shard.chunk.replicas[0].cs).collect()
                }
                other => panic!("{other:?}"),
            };
        (0..GROUPS).map(servers).collect()
    }

    fn fail(&mut self, cs: CsId, state: CsState) {
        self.down.insert(cs);
        self.world.command(Command::CsSilent { cs, state, wall_ns: self.world.wall_ns }).unwrap();
    }

    fn fail_host(&mut self, of: CsId, state: CsState) {
        let disks: Vec<CsId> = self.hosts.keys().copied().filter(|cs| self.hosts[cs] == self.hosts[&of]).collect();
        disks.into_iter().for_each(|cs| self.fail(cs, state));
    }

    fn remove(&mut self, cs: CsId, force: bool) -> Result<MdsReply, MdsError> {
        self.world.call(self.agent, MdsRequest::CsRemove { cs, force, cancel: false })
    }

    /// The servers carry out their orders and the agent repairs. The state is checked every second.
    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.world.tick(SECOND);
            let serving: Vec<CsId> =
                self.world.meta.servers().filter(|(_, it)| *it != CsState::Dropped).map(|it| it.0).collect();
            for cs in serving.into_iter().filter(|cs| !self.down.contains(cs)) {
                let used = self.used.get(&cs).copied().unwrap_or(0);
                let done = self.done.remove(&cs).unwrap_or_default();
                self.done.insert(cs, self.world.heartbeat(cs, CAPACITY, used, done).iter().filter_map(obey).collect());
            }
            if let Some(JobInfo { id: job, kind: JobKind::Repair { .. }, .. }) = self.claim() {
                let (group, shards) = self.write_shards(StripeRequest::RepairBegin { job, group: 0 });
                if !shards.is_empty() {
                    self.stripe(StripeRequest::RepairCommit { job, group, shards }).unwrap();
                }
                self.job(JobRequest::Finish { id: job, error: None });
            }
            self.world.meta.check();
            assert_eq!(self.world.meta.shards_in_one_domain(), None);
        }
    }

    #[track_caller]
    fn assert_healthy(&self) {
        let counts = self.world.meta.stripe_counts();
        assert_eq!((counts.groups, counts.degraded, counts.unreadable), (GROUPS, 0, 0));
        for servers in self.placed() {
            assert_eq!(servers.iter().map(|cs| self.hosts[cs]).collect::<BTreeSet<u8>>().len(), 5, "{servers:?}");
        }
    }
}

fn obey(order: &CsOrder) -> Option<OrderDone> {
    let (chunk, version, kind) = match *order {
        CsOrder::Raise { chunk, version, .. } => (chunk, version, OrderKind::Raise),
        CsOrder::Rebuild { ref entry, .. } => (entry.chunk, entry.version, OrderKind::Rebuild),
        CsOrder::Delete { chunk, version, .. } => (chunk, version, OrderKind::Delete),
        _ => return None,
    };
    Some(OrderDone::new(chunk, version, kind, None))
}

#[test]
fn drains_rebalancing_and_tier_moves_keep_shards_apart() {
    let mut cluster = Cluster::new(7);
    let leaving = cluster.placed()[0][..3].to_vec();
    leaving.iter().for_each(|cs| drop(cluster.remove(*cs, false).unwrap()));
    cluster.run(60);
    assert!(cluster.placed().concat().iter().all(|cs| !leaving.contains(cs)));

    let full = cluster.placed()[0][0];
    cluster.used.insert(full, CAPACITY / 2);
    cluster.run(60);
    assert!(!cluster.placed().concat().contains(&full), "the full server has given its shards away");

    // A server rejoins on another tier, so its shards are moved back to theirs.
    let moved = cluster.placed()[0][0];
    rejoin(&mut cluster, moved, |server| server.tier = 1);
    cluster.run(60);
    assert!(!cluster.placed().concat().contains(&moved));
    cluster.assert_healthy();
}

fn rejoin(cluster: &mut Cluster, cs: CsId, change: impl FnOnce(&mut CsProfile)) {
    let CsInfo { addr, location, tier, repository, .. } =
        cluster.world.meta.cs_infos().into_iter().find(|info| info.cs == cs).unwrap();
    let store = [addr.port() as u8; 16];
    let mut server = CsProfile { cs: Some(cs), store, addr, location, tier, capacity: CAPACITY, repository };
    change(&mut server);
    let request = MdsRequest::CsJoin { server, lineage: Lineage { boot: 1, ..Lineage::default() } };
    assert!(matches!(cluster.world.call(ClientId(0), request), Ok(MdsReply::CsRegistered { .. })));
}

#[test]
fn a_disk_that_is_moved_next_to_a_sibling_gets_its_shard_replaced() {
    let mut cluster = Cluster::new(7);
    let [kept, moved, ..] = cluster.placed()[0][..] else { panic!() };
    let host = cluster.hosts[&kept];
    rejoin(&mut cluster, moved, |server| server.location.host = cairn_types::HostId([host; 16]));
    cluster.hosts.insert(moved, host);
    assert!(cluster.world.meta.stripe_counts().degraded > 0);
    while cluster.world.meta.shards_in_one_domain().is_some() {
        cluster.world.tick(SECOND);
        let job = cluster.claim().expect("a repair is queued").id;
        let (group, shards) = cluster.write_shards(StripeRequest::RepairBegin { job, group: 0 });
        cluster.stripe(StripeRequest::RepairCommit { job, group, shards }).unwrap();
        cluster.job(JobRequest::Finish { id: job, error: None });
    }
    cluster.assert_healthy();
}

#[test]
fn several_disks_in_two_hosts_and_then_the_two_hosts_are_lost_and_repaired() {
    let mut cluster = Cluster::new(7);
    let lost = cluster.placed()[0][..2].to_vec();
    lost.iter().for_each(|cs| cluster.fail(*cs, CsState::Offline));
    let chunks = cluster.world.meta.chunk_counts();
    let groups = cluster.world.meta.stripe_counts();
    assert!(chunks.degraded >= 2 && groups.degraded >= 1, "{chunks:?} {groups:?}");
    assert_eq!((chunks.offline, groups.unreadable), (0, 0));
    cluster.run(20);
    cluster.assert_healthy();
    lost.iter().for_each(|cs| cluster.fail_host(*cs, CsState::Offline));
    cluster.run(20);
    cluster.assert_healthy();
    assert!(cluster.placed().concat().iter().all(|cs| !cluster.down.contains(cs)));
}

#[test]
fn no_removal_leaves_fewer_than_m_shards() {
    let mut cluster = Cluster::new(5);
    let servers = cluster.placed().remove(0);
    servers[..3].iter().for_each(|cs| cluster.fail_host(*cs, CsState::Inactive));
    assert_eq!(cluster.world.meta.stripe_counts().unreadable, GROUPS);
    assert_eq!(cluster.world.meta.chunk_counts().offline, 3 * GROUPS);
    assert!(matches!(cluster.remove(servers[0], true), Err(MdsError::Refused(why)) if why.contains("of volume v")));

    let hosts = cluster.hosts.clone();
    cluster.down.retain(|cs| hosts[cs] != hosts[&servers[2]]);
    cluster.run(1);
    assert_eq!(cluster.world.meta.chunk_counts().offline, 0);
    cluster.down.clone().into_iter().for_each(|cs| drop(cluster.remove(cs, true).unwrap()));
    cluster.run(5);
    let stat = cluster.world.stat();
    assert_eq!(stat.health, ClusterHealth::Degraded);
    assert!(stat.stuck.is_some_and(|why| why.contains("every host with free space has one already")));
    cluster.fail(servers[4], CsState::Inactive);
    assert!(matches!(cluster.remove(servers[4], true), Err(MdsError::Refused(_))));

    // The removed servers hold nothing any more, so they can get new disks.
    cluster.down.clear();
    let replace = MdsRequest::CsReplace { cs: servers[0], store: [99; 16] };
    assert_eq!(cluster.world.call(cluster.agent, replace), Ok(MdsReply::CsReplaced { left: 0 }));
    cluster.down.insert(servers[0]);
    for host in [20, 21] {
        cluster.hosts.insert(cluster.world.server(host, CAPACITY), host);
    }
    cluster.run(20);
    cluster.assert_healthy();
}

#[test]
fn a_drain_is_refused_when_every_other_host_has_a_sibling() {
    let mut cluster = Cluster::new(5);
    let cs = cluster.placed()[0][0];
    let obstacle = |cluster: &Cluster| match cluster.world.meta.query(&MdsRequest::CsExamine {
        cs,
        volume: VolumeId(0),
        index: 0,
    }) {
        Ok(MdsReply::CsExamined { drain, .. }) => drain,
        other => panic!("{other:?}"),
    };
    assert_eq!(obstacle(&cluster), None, "the other disk of its host can take them");
    let other =
        *cluster.hosts.keys().find(|other| **other != cs && cluster.hosts[other] == cluster.hosts[&cs]).unwrap();
    cluster.remove(other, false).unwrap();
    assert!(obstacle(&cluster).is_some_and(|why| why.contains("shard of the same stripe group")));
}

#[test]
fn a_draft_with_an_unreachable_shard_is_refused_and_freed() {
    let mut cluster = Cluster::with_draft(5);
    cluster.fail_host(CsId(1025), CsState::Inactive);
    assert!(matches!(cluster.commit(), Err(MdsError::Refused(_))));
    cluster.job(JobRequest::Cancel { id: 1 });
    cluster.job(JobRequest::Finish { id: 1, error: Some("cancelled".into()) });
    cluster.run(2);
    assert_eq!((cluster.world.meta.stripe_counts(), cluster.world.meta.chunk_counts().total), (Default::default(), 0));
    assert_eq!(cluster.chain().layers[1].data, cluster.volume);
}

#[test]
#[cfg(feature = "planted")]
fn a_write_to_a_shard_whose_server_was_removed_keeps_the_counts_and_is_refused_from_level_6() {
    cairn_stdx::planted::set_small_limits(true);
    for (last_level, is_refused) in [(5, false), (6, true)] {
        let mut cluster = Cluster::with_draft(7);
        for level in (4..=last_level).map(Level) {
            cluster.world.call(cluster.agent, MdsRequest::LevelRaise { level }).unwrap();
        }
        let draft_group = StripeRequest::DraftGroup { data: cluster.data };
        // With many earlier shards on its server, the sweep after the removal does not reach this one at once.
        for _ in 0..30 {
            cluster.write_shards(draft_group.clone());
        }
        let Ok(MdsReply::Stripe(StripeReply::Shards { shards, .. })) = cluster.stripe(draft_group) else {
            panic!("no shards")
        };
        let volume = shards[0].1;
        cluster.layer(LayerRequest::Acquire { data: volume, mode: LeaseMode::Exclusive });
        let entry = cluster.world.chunks(volume).remove(0);
        cluster.fail(entry.replicas[0].cs, CsState::Offline);
        while let Err(refusal) = cluster.remove(entry.replicas[0].cs, true) {
            assert!(matches!(refusal, MdsError::Unavailable(_)), "{refusal:?}");
            cluster.world.tick(SECOND / 10);
        }

        let refill = damage::DamageRequest::Refill { volume, epoch: Epoch(1), index: entry.index };
        let answer = cluster.world.call(cluster.agent, MdsRequest::Damage(refill));

        match answer {
            Err(MdsError::Refused(_)) if is_refused => {}
            Ok(MdsReply::Chunks(refilled)) if !is_refused => assert_ne!(refilled[0].chunk, entry.chunk),
            other => panic!("level {last_level}: {other:?}"),
        }
        cluster.world.meta.check();
    }
}

#[test]
fn a_draft_is_refused_once_its_volume_has_another_scheme() {
    let mut cluster = Cluster::with_draft(5);
    let settings = Settings { encoding: "2+3".parse().ok(), ..Settings::default() };
    let change = VolumeChange { settings, ..VolumeChange::default() };
    let request = MdsRequest::Catalog(CatalogRequest::Change { volume: cluster.volume, change });
    cluster.world.call(cluster.agent, request).unwrap();
    assert!(matches!(cluster.commit(), Err(MdsError::Refused(_))));
    assert_eq!(cluster.chain().layers[1].data, cluster.volume);
}

#[test]
fn only_its_sealing_job_prunes_a_layer_and_the_sums_follow() {
    let mut cluster = Cluster::new(5);
    let data = cluster.data;
    let volume = cluster.volume;
    let other = cluster.world.session();
    let request = MdsRequest::Stripe(StripeRequest::Group { data, group: 0 });
    let Ok(MdsReply::Stripe(StripeReply::Group(Some(shards)))) = cluster.world.meta.query(&request) else { panic!() };
    let shard = shards[0].as_ref().unwrap().volume;
    let acquire = MdsRequest::Layer(LayerRequest::Acquire { data: shard, mode: LeaseMode::Exclusive });
    cluster.stripe(StripeRequest::Seal { volume, effort: stripes::SealEffort::Head }).unwrap();
    let id = cluster.claim().unwrap().id;
    assert!(cluster.world.call(cluster.agent, acquire.clone()).is_err(), "the cluster is not upgraded");
    for level in (since::SERVICES.0 + 1..=since::RESERVE.0).map(Level) {
        cluster.world.call(cluster.agent, MdsRequest::LevelRaise { level }).unwrap();
    }
    cluster.world.call(other, acquire.clone()).unwrap_err();
    cluster.world.call(cluster.agent, acquire.clone()).unwrap();
    cluster.world.call(cluster.agent, MdsRequest::LeaseRelease { leases: vec![(shard, Epoch(2))] }).unwrap();
    for blocks in [300, 600] {
        cluster.stripe(StripeRequest::Pruned { data, blocks }).unwrap();
        let counts = cluster.world.meta.stripe_counts();
        assert_eq!((counts.data_size, counts.raw_size), (300 << 12, 500 << 12), "it never grows again");
        cluster.world.meta.check();
    }
    cluster.job(JobRequest::Finish { id, error: None });
    cluster.world.call(cluster.agent, acquire).unwrap_err();
    cluster.world.call(cluster.agent, MdsRequest::VolumeDelete { volume }).unwrap();
    cluster.run(2);
    assert_eq!(cluster.world.meta.stripe_counts(), Default::default());
}

#[test]
fn a_volume_uses_its_data_and_neither_headers_nor_parity() {
    let mut cluster = Cluster::new(5);
    for level in (since::SERVICES.0 + 1..=since::USED_SPACE.0).map(Level) {
        cluster.world.call(cluster.agent, MdsRequest::LevelRaise { level }).unwrap();
    }
    let plain = cluster.world.volume(cluster.agent, "plain", VolumeOptions::default());
    let head = cluster.chain().layers[0].data;
    let header = |chunk_size: u64| layers::LAYER_HEADER_OFFSET / chunk_size;
    for (data, indexes) in
        [(head, vec![3, header(1 << 20), header(1 << 20) + 1]), (plain.volume, vec![header(plain.chunk_size)])]
    {
        let MdsReply::Lease(grant) = cluster.layer(LayerRequest::Acquire { data, mode: LeaseMode::Exclusive }) else {
            panic!("no lease")
        };
        let allocate = MdsRequest::ChunkAllocate { volume: data, epoch: grant.epoch, indexes };
        cluster.world.call(cluster.agent, allocate).unwrap();
    }
    let volumes = vec![cluster.volume, plain.volume, VolumeId(u64::MAX)];
    let request = MdsRequest::Catalog(CatalogRequest::DetailsAndUse { volumes });
    let Ok(MdsReply::Catalog(CatalogReply::DetailsAndUse(all))) = cluster.world.meta.query(&request) else { panic!() };
    let used: Vec<u64> = all.into_iter().map(|(_, used)| used).collect();
    assert_eq!(used, [((GROUPS * 700) << 12) + (1 << 20), 0, 0]);
}

#[test]
fn a_sealed_layer_cannot_be_opened_for_writing_and_goes_with_its_volume() {
    let mut cluster = Cluster::new(5);
    let request = MdsRequest::Stripe(StripeRequest::Group { data: cluster.data, group: 0 });
    let Ok(MdsReply::Stripe(StripeReply::Group(Some(shards)))) = cluster.world.meta.query(&request) else { panic!() };
    for data in [shards[0].as_ref().unwrap().volume, cluster.data, cluster.volume] {
        let acquire = MdsRequest::Layer(LayerRequest::Acquire { data, mode: LeaseMode::Exclusive });
        cluster.world.call(cluster.agent, acquire).unwrap_err();
        cluster.world.acquire(cluster.agent, data, LeaseMode::Exclusive).unwrap_err();
    }
    let old_map = LayerRequest::Map { data: cluster.volume, epoch: Epoch(1), index: 0, limit: 1 };
    assert_eq!(cluster.layer(old_map), MdsReply::Layer(LayerReply::Map(None)), "the replaced root is not an empty one");
    cluster.world.call(cluster.agent, MdsRequest::VolumeDelete { volume: cluster.volume }).unwrap();
    cluster.run(2);
    assert_eq!((cluster.world.meta.stripe_counts(), cluster.world.meta.chunk_counts().total), (Default::default(), 0));
}

#[test]
#[cfg(feature = "planted")]
fn stat_counts_shards_and_groups_before_the_sweeps_reach_them() {
    cairn_stdx::planted::set_small_limits(true);
    for (hosts, state) in [(1, CsState::Inactive), (2, CsState::Offline), (3, CsState::Inactive)] {
        let mut cluster = Cluster::new(5);
        let groups = |cluster: &Cluster| cluster.world.meta.query(&MdsRequest::Stripe(StripeRequest::Counts));
        cluster.world.settle();
        while cluster.world.meta.collect_census() {}
        cluster.placed()[0][..hosts].iter().for_each(|cs| cluster.fail_host(*cs, state));
        let early = cluster.world.stat();
        let early_groups = groups(&cluster);
        let recorded = cluster.world.meta.chunk_counts();
        assert!(!early.counting && early.chunks.healthy < recorded.healthy, "{:?} {recorded:?}", early.chunks);
        cluster.world.settle();
        let states = |all: ChunkCounts| [all.healthy, all.standby, all.degraded, all.offline];
        assert_eq!(states(early.chunks), states(cluster.world.meta.chunk_counts()));
        assert_eq!(early_groups, groups(&cluster));
    }
}

#[test]
fn a_repair_comes_before_any_number_of_routine_jobs() {
    let mut cluster = Cluster::new(7);
    let mut operator = crate::jobs::Operator::at(since::JOB_LOCKS, &mut cluster.world);
    let (_, [golden]) = operator.image();
    for _ in 0..1300 {
        operator.flattened_clone(golden);
    }
    assert_eq!(cluster.job(JobRequest::ClaimRepair), None);
    cluster.fail(cluster.placed()[0][0], CsState::Offline);
    cluster.world.tick(SECOND);
    for request in [JobRequest::Peek, JobRequest::ClaimRepair] {
        assert_eq!(cluster.job(request).unwrap().kind, JobKind::Repair { data: cluster.data });
    }
    assert_eq!(cluster.job(JobRequest::ClaimRepair), None);
    cluster.world.meta.check();
}
