//! The servers of one cluster, which is as small as one can be: a metadata server and a chunk server.

use crate::scenario::cluster::format_disk;
use crate::world::{NodeIndex, World};
use cairn_client::{ClientConfig, OnNoSpace};
use cairn_consensus::{Consensus, Initial, Member};
use cairn_cs::scan::{Held, OnContent};
use cairn_cs::{CsConfig, CsCore};
use cairn_env::DiskRequest;
use cairn_env_real::trust::Trust;
use cairn_mds::disaster::{TERM_MARGIN, fill};
use cairn_mds::{MdsConfig, MdsCore, MemBase};
use cairn_meta::recover::{FoundHeader, FoundRecord, Listing, Options, Report, recover_with_layers};
use cairn_meta::{BaseKv, MemKv};
use cairn_stdx::Rng;
use cairn_store::{Store, StoreConfig, StoreOptions};
use cairn_types::{ClusterId, CsId, Duration, HostId, Level, MdsId, NodeId, Timestamp};
use cairn_wire::auth::ClusterKey;
use cairn_wire::mds::{Location, MdsInfo, SessionKind};
use std::net::SocketAddr;
use std::sync::Arc;

pub(super) const CS_DISK: u64 = 256 << 20;
const MDS_LOG: u64 = 1 << 20;

pub(super) struct Servers {
    /// The metadata server and the chunk server.
    pub nodes: [NodeIndex; 2],
    /// When one of them last started, in true time.
    pub started_at: u64,
    /// The highest log index that the next recovery is told of.
    pub last_index: u64,
    /// The file of the chunk server's shell.
    archive_needs: u64,
    mds: MdsConfig,
    base: MemBase,
    cs: CsConfig,
    disk_size: u64,
    rng: Rng,
    /// All its clients share one, as in a real process. It learns the roster, so each seed has its own key.
    trust: Arc<Trust>,
}

fn log_config(member: Member, cluster: ClusterId) -> cairn_consensus::Config {
    let usual = cairn_consensus::Config::new(member, cluster);
    cairn_consensus::Config { log_size_bytes: MDS_LOG, write_through: false, ..usual }
}

impl Servers {
    pub fn new(world: &mut World, index: u8, disk_size: u64, mut rng: Rng) -> Self {
        let cluster = ClusterId([index + 1; 16]);
        let id = MdsId(1);
        let store = [index + 11; 16];
        let [mds_addr, cs_addr] = [1, 2].map(|kind| SocketAddr::from(([127, 8, index, kind], 7000)));
        let member = Member { id, instance: rng.next_u64() | 1 };
        let log = log_config(member, cluster);
        let log_disk = format_disk(MDS_LOG, Consensus::format(&log, &Initial::Bootstrap { voters: vec![member] }));
        let formatted = cairn_store::format(&StoreConfig { cluster, store_uuid: store }, disk_size);
        let cs_disk = format_disk(disk_size, formatted.expect("the size suits a store"));
        let nodes = [
            world.add_node(mds_addr, NodeId::Mds(id), vec![log_disk]),
            world.add_node(cs_addr, NodeId::Cs(CsId(0)), vec![cs_disk]),
        ];
        let mds = MdsConfig {
            id,
            level: Level::CURRENT,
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
            level: Level::CURRENT,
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
        let mut key = [0; 32];
        rng.split(0).fill(&mut key);
        let trust = Trust::of(&ClusterKey::from_bytes(key)).expect("it has no files");
        let mut servers = Self {
            nodes,
            started_at: 0,
            last_index: 0,
            archive_needs: 0,
            mds,
            base: MemBase::default(),
            cs,
            disk_size,
            rng,
            trust,
        };
        servers.start(world);
        servers
    }

    /// Starts the servers that do not run.
    pub fn start(&mut self, world: &mut World) {
        let [mds, cs] = self.nodes;
        self.started_at = world.now();
        if world.nodes[mds.0].process.is_none() {
            let core = MdsCore::new(self.mds.clone(), self.base.reopen(), Rng::new(self.rng.next_u64()));
            world.start(mds, Box::new(core));
        }
        if world.nodes[cs.0].process.is_none() {
            let core = CsCore::new(self.cs.clone(), self.store(), Rng::new(self.rng.next_u64()));
            world.start(cs, Box::new(core));
        }
    }

    fn store(&self) -> Store {
        let options =
            StoreOptions { cluster: Some(self.cs.cluster), store_uuid: Some(self.cs.store), ..StoreOptions::default() };
        Store::new(self.disk_size, options)
    }

    /// Stops both servers, and starts them with recovered metadata.
    pub fn recover(&mut self, world: &mut World, backup: MemKv) -> Result<Report, String> {
        self.nodes.iter().for_each(|node| world.kill(*node));
        let (listing, headers, records) = self.scan(world)?;
        let options = Options {
            name: self.mds.cluster_name.clone(),
            addr: self.mds.addr,
            repository: String::new(),
            redundancy: None,
            block_volumes: Default::default(),
            all_block_volumes: false,
            sizes: Default::default(),
            removed: Default::default(),
            records,
            last_index: self.last_index,
            wall_ns: world.local_now(self.nodes[0]).wall(),
        };
        let (mut state, report) =
            recover_with_layers(&options, &[listing], &headers, Some(backup)).map_err(|error| error.to_string())?;
        let table = cairn_meta::service_values(&state, cairn_bridge::PREFIX).into_iter().collect();
        for (key, value) in cairn_bridge::recovered::Marks::of(&table, |volume| report.may_lack_data(volume)).written {
            cairn_meta::put_service_value(&mut state, &key, value, report.index);
        }
        let member = Member { id: report.mds, instance: self.rng.next_u64() | 1 };
        let pairs = state.scan(&[0], &[u8::MAX], usize::MAX);
        self.base = MemBase::default();
        let initial = fill(&mut self.base, (member.id, member.instance), report.index, TERM_MARGIN, &pairs)
            .expect("an image in memory takes everything");
        self.mds.id = member.id;
        self.mds.servers[0].mds = member.id;
        self.mds.log = log_config(member, self.mds.cluster);
        let node = &mut world.nodes[self.nodes[0].0];
        node.identity = NodeId::Mds(member.id);
        node.disks = vec![format_disk(MDS_LOG, Consensus::format(&self.mds.log, &initial))];
        self.start(world);
        Ok(report)
    }

    fn scan_store(&self, world: &World, on_content: OnContent<'_>) -> Result<(Held, Vec<FoundHeader>), String> {
        let mut disk = world.nodes[self.nodes[1].0].disks[0].clone();
        let run = |request: DiskRequest| {
            let io = request.io;
            disk.submit(request);
            disk.complete(io).expect("a request of a disk at rest ends at once")
        };
        cairn_cs::scan::scan_store(self.store(), run, Some(on_content)).map_err(|error| error.to_string())
    }

    pub fn is_running(&self, world: &World) -> bool {
        self.nodes.iter().all(|node| world.nodes[node.0].process.is_some())
    }

    /// Writes down what the chunk server was told of the archive, as its shell does.
    pub fn save_archive_needs(&mut self, world: &mut World) {
        let told = world.inspect(self.nodes[1], |core: &mut CsCore| core.archive_needs());
        self.archive_needs = self.archive_needs.max(told.unwrap_or(0));
    }

    /// The frames that a scan would find now, and the index that the archive is known to need.
    pub fn scan_archive(&self, world: &World) -> Result<(Vec<Vec<u8>>, u64), String> {
        let mut frames = Vec::new();
        self.scan_store(world, &mut |volume, bytes| frames.extend(cairn_archive::frames_in(volume, bytes)))?;
        Ok((frames, self.archive_needs))
    }

    fn scan(&self, world: &World) -> Result<(Listing, Vec<FoundHeader>, Vec<FoundRecord>), String> {
        let mut records = Vec::new();
        let mut on_pack = |pack, bytes: &[u8]| {
            for (file, pointer) in cairn_layers::packs::record::decode_all(bytes, pack) {
                records.push(FoundRecord {
                    file,
                    stamp_ns: Timestamp::from_nanos(pointer.stamp_ns),
                    pack,
                    offset: pointer.offset,
                });
            }
        };
        let (held, headers) = self.scan_store(world, &mut on_pack)?;
        let listing = Listing {
            cluster: self.cs.cluster,
            cs: self.cs.cs,
            store: self.cs.store,
            disk: held.disk,
            start: Some(held.start),
            host: self.cs.location.host,
            tier: self.cs.tier,
            repository: String::new(),
            capacity: held.capacity,
            used: held.used,
            epochs: held.epochs,
            copies: held.copies,
            mentioned: held.mentioned,
            disks: Vec::new(),
        };
        Ok((listing, headers, records))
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
            key: self.trust.cluster_key().clone(),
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
