//! The servers of one cluster, which is as small as one can be: a metadata server and a chunk server.

use crate::scenario::cluster::format_disk;
use crate::world::{NodeIndex, World};
use cairn_client::{ClientConfig, OnNoSpace};
use cairn_consensus::{Consensus, Initial, Member};
use cairn_cs::{CsConfig, CsCore};
use cairn_env_real::trust::Trust;
use cairn_mds::{MdsConfig, MdsCore, MemBase};
use cairn_stdx::Rng;
use cairn_store::{Store, StoreConfig, StoreOptions};
use cairn_types::{ClusterId, CsId, Duration, HostId, Level, MdsId, NodeId};
use cairn_wire::auth::ClusterKey;
use cairn_wire::mds::{Location, MdsInfo, SessionKind};
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};

/// All clients of a real process share one. If a simulated client created it, only the first seed would draw its key.
static TRUST: LazyLock<Arc<Trust>> =
    LazyLock::new(|| Trust::of(&ClusterKey::from_bytes([1; 32])).expect("it has no files"));

pub(super) const CS_DISK: u64 = 256 << 20;
const MDS_LOG: u64 = 1 << 20;

pub(super) struct Servers {
    /// The metadata server and the chunk server.
    pub nodes: [NodeIndex; 2],
    mds: MdsConfig,
    base: MemBase,
    cs: CsConfig,
    disk_size: u64,
    rng: Rng,
}

impl Servers {
    pub fn new(world: &mut World, index: u8, (level, disk_size): (Level, u64), mut rng: Rng) -> Self {
        let (cluster, id, store) = (ClusterId([index + 1; 16]), MdsId(1), [index + 11; 16]);
        let [mds_addr, cs_addr] = [1, 2].map(|kind| SocketAddr::from(([127, 8, index, kind], 7000)));
        let member = Member { id, instance: rng.next_u64() | 1 };
        let mut log = cairn_consensus::Config::new(member, cluster);
        (log.log_size_bytes, log.write_through) = (MDS_LOG, false);
        let log_disk = format_disk(MDS_LOG, Consensus::format(&log, &Initial::Bootstrap { voters: vec![member] }));
        let formatted = cairn_store::format(&StoreConfig { cluster, store_uuid: store }, disk_size);
        let cs_disk = format_disk(disk_size, formatted.expect("the size suits a store"));
        let nodes = [
            world.add_node(mds_addr, NodeId::Mds(id), vec![log_disk]),
            world.add_node(cs_addr, NodeId::Cs(CsId(0)), vec![cs_disk]),
        ];
        nodes.iter().for_each(|node| world.nodes[node.0].level = level);
        let mds = MdsConfig {
            id,
            level,
            cluster,
            cluster_name: format!("site{index}"),
            addr: mds_addr,
            repository: String::new(),
            servers: vec![MdsInfo { mds: id, addr: mds_addr, voter: true, repository: String::new() }],
            moved: Vec::new(),
            bootstrap: true,
            log,
            checkpoint_bytes: 64 << 10,
        };
        let cs = CsConfig {
            cs: None,
            level,
            cluster,
            store,
            addr: cs_addr,
            location: Location { host: HostId(store), host_name: format!("cs{index}"), ..Location::default() },
            tier: 0,
            repository: String::new(),
            mds: vec![mds_addr],
            mds_known: Vec::new(),
            durable_always: false,
            scrub_chunks_per_minute: 0,
        };
        let mut servers = Self { nodes, mds, base: MemBase::default(), cs, disk_size, rng };
        servers.start(world);
        servers
    }

    /// Starts the servers that do not run.
    pub fn start(&mut self, world: &mut World) {
        let [mds, cs] = self.nodes;
        if world.nodes[mds.0].process.is_none() {
            let core = MdsCore::new(self.mds.clone(), self.base.reopen(), Rng::new(self.rng.next_u64()));
            world.start(mds, Box::new(core));
        }
        if world.nodes[cs.0].process.is_none() {
            let options = StoreOptions {
                cluster: Some(self.cs.cluster),
                store_uuid: Some(self.cs.store),
                ..StoreOptions::default()
            };
            let core = CsCore::new(self.cs.clone(), Store::new(self.disk_size, options), Rng::new(self.rng.next_u64()));
            world.start(cs, Box::new(core));
        }
    }

    /// True once the chunk server has its id, which this writes down as its shell does.
    pub fn has_registered(&mut self, world: &mut World) -> bool {
        self.cs.cs = self.cs.cs.or_else(|| world.inspect::<CsCore, _>(self.nodes[1], |core| core.id()).flatten());
        self.cs.cs.inspect(|id| world.nodes[self.nodes[1].0].identity = NodeId::Cs(*id)).is_some()
    }

    /// How a client on the host `name` reaches this cluster.
    pub fn client_config(&self, name: &str) -> ClientConfig {
        let mut host = [0; 16];
        host.iter_mut().zip(name.bytes().rev()).for_each(|(to, byte)| *to = byte);
        ClientConfig {
            cluster_name: self.mds.cluster_name.clone(),
            key: TRUST.cluster_key().clone(),
            cluster: Some(self.mds.cluster),
            mds: vec![self.mds.addr],
            host: HostId(host),
            host_name: name.to_owned(),
            purpose: name.to_owned(),
            kind: SessionKind::Client,
            on_no_space: if self.disk_size < CS_DISK { OnNoSpace::Fail } else { OnNoSpace::Wait },
            // With any other it would probe the servers with real sockets.
            patience: Duration::ZERO,
            keep_servers: None,
        }
    }
}
