//! Tests of the leader's check of reports that a chunk server has failed.

use super::leader_tests::{HOLDER, Lone};
use cairn_types::{ClientId, CsId, Epoch, NodeId, VolumeId};
use cairn_wire::mds::*;
use cairn_wire::{Event, LinkId, NetEvent};

const CHUNKS: u64 = 8;

/// Three servers on three hosts, and a volume of 3:2 that a client holds.
struct Site {
    lone: Lone,
    servers: [CsId; 3],
    client: ClientId,
    volume: VolumeId,
    epoch: Epoch,
}

fn link_of(cs: CsId) -> LinkId {
    LinkId(LinkId::ACCEPTED | u64::from(cs.0))
}

impl Site {
    fn new() -> Self {
        Self::on_hosts([2, 3, 4])
    }

    /// The leader and the client are on host 1.
    fn on_hosts(hosts: [u8; 3]) -> Self {
        let mut lone = Lone::start(true);
        let servers = hosts.map(|host| lone.join_at([127, 0, 0, host], host, host + 1));
        for cs in servers {
            let link = link_of(cs);
            let level = cairn_types::Level::CURRENT;
            lone.step(Event::Net(NetEvent::Up { link, peer: NodeId::Cs(cs), level }));
            beat(&mut lone, cs);
        }
        let client = lone.open_session(HOLDER);
        let create = MdsRequest::VolumeCreate { name: "disk".into(), size: 1 << 30, options: VolumeOptions::default() };
        let Ok(MdsReply::Volume(VolumeInfo { volume, .. })) = lone.call(HOLDER, client, create) else { panic!() };
        let epoch = lone.acquire(HOLDER, client, volume).unwrap();
        lone.call(HOLDER, client, MdsRequest::ChunkAllocate { volume, epoch, indexes: (0..CHUNKS).collect() }).unwrap();
        Self { lone, servers, client, volume, epoch }
    }

    /// The report of a client that reaches only the last server.
    fn report(&self, cs: CsId) -> MdsRequest {
        let answering = vec![self.servers[2]];
        MdsRequest::ReplicaFailed { volume: self.volume, epoch: self.epoch, cs, chunks: Vec::new(), answering }
    }

    /// Reports a server until that is answered, and returns the servers that are needed.
    fn accuse(&mut self, cs: CsId) -> Vec<CsId> {
        for _ in 0..4 * CHUNKS {
            match self.lone.call(HOLDER, self.client, self.report(cs)) {
                Ok(MdsReply::Excluded { needed, .. }) => return needed,
                Err(MdsError::Unavailable(_)) => {}
                other => panic!("{other:?}"),
            }
        }
        panic!("the report of {cs} is never answered");
    }

    fn replica_counts(&self) -> Vec<usize> {
        let map = MdsRequest::ChunkMap { volume: self.volume, index: 0, limit: CHUNKS as u32 };
        let Ok(MdsReply::Chunks(entries)) = self.lone.core.meta().query(&map) else { panic!("no map") };
        entries.iter().map(|entry| entry.replicas.len()).collect()
    }
}

fn beat(lone: &mut Lone, cs: CsId) {
    let stats = CsStats { capacity: 1 << 40, ..CsStats::default() };
    let beat = MdsRequest::CsHeartbeat { cs, boot: 5, stats, done: Vec::new(), damaged: Vec::new(), failed: None };
    lone.call(link_of(cs), ClientId(0), beat).unwrap();
}

#[test]
fn a_server_that_the_leader_hears_stays_at_the_minimum_and_a_dead_one_leaves() {
    for has_small_limits in [false, true] {
        let mut site = Site::new();
        cairn_stdx::planted::set_small_limits(has_small_limits);
        let [first, second, _] = site.servers;
        assert_eq!(site.accuse(first), []);
        assert!(site.accuse(second).contains(&second));
        assert_eq!(site.replica_counts(), [2; CHUNKS as usize]);

        site.lone.step(Event::Net(NetEvent::Down { link: link_of(second), reason: "reset".into() }));
        assert_eq!(site.accuse(second), []);
        assert_eq!(site.replica_counts(), [1; CHUNKS as usize]);
    }
}

#[test]
fn a_report_counts_one_that_is_still_in_the_log() {
    let mut site = Site::new();
    let reports = [site.report(site.servers[0]), site.report(site.servers[1])];
    site.lone.ask_together(HOLDER, site.client, reports);
    assert_eq!(site.replica_counts(), [2; CHUNKS as usize]);
}

#[test]
fn a_leader_that_is_cut_off_with_the_client_is_no_second_witness() {
    let mut site = Site::on_hosts([2, 3, 1]);
    let [first, second, _] = site.servers;
    site.lone.ms += 1000;
    for cs in [first, second] {
        site.lone.step(Event::Net(NetEvent::Down { link: link_of(cs), reason: "reset".into() }));
    }
    assert_eq!(site.accuse(first), []);
    assert!(site.accuse(second).contains(&second));
    assert_eq!(site.replica_counts(), [2; CHUNKS as usize]);
}
