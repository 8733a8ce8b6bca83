//! What a seed draws before anything happens: the shape of the cluster, the kinds of fault, their pace (swarm testing:
//! a seed that knows few kinds of fault goes deeper into each).

mod storage;

use storage::has_disk_faults;

use super::cluster::{CS_DISK, Shape};
use super::disaster::is_disaster;
use super::faulty_disk::SilentFault;
use super::faulty_log::LogFault;
use super::members::{NEW_GROUND, Replaced};
use super::stuck::{SEEDS_APART_OF, SEEDS_LATE, SEEDS_STUCK};
use crate::run::Options;
use crate::world::{MS, SECOND};
use cairn_stdx::Rng;
use cairn_types::{BLOCK_SIZE_U64, Level};
use cairn_wire::mds::stripes::Encoding;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FaultKind {
    KillCs,
    KillMds,
    KillClient,
    CutCs,
    CutMds,
    CutAll,
    Partition,
    OneWay,
    /// Paths between any nodes are cut, so that two may not reach each other while a third reaches both.
    PartialPartition,
    Reset,
    Pause,
    Clock,
    SlowDisk,
    /// A request to a disk fails, or all of a kind from then on; the process is started anew later, with a sound disk.
    DiskFails,
    /// Bits rot in blocks of data of one chunk server.
    Rot,
    /// A host with a client and a chunk server on it loses power: who wrote and one who has it are gone at once.
    CutHost,
    /// A host with a client and a chunk server on it is cut off from all others, longer than a lease.
    Island,
    /// A server is added, drained or removed, or comes back with an empty disk.
    Members,
    /// A flush of a server fails once; its process starts anew, and what the flush had covered must not be trusted.
    FlushFails,
    /// A chunk server is started from an older copy of its disk; the right one is put back later.
    OldCopy,
    /// The disks of metadata servers get full, for a while.
    FullMds,
    /// A metadata server is killed and its image is gone when it starts again.
    LoseImage,
    /// The one disk that does wrong is about to do so again.
    FaultyDisk,
    /// The server with that disk is killed or loses power.
    RestartWrong,
    /// The disk with the log of one metadata server does wrong.
    FaultyLog,
    /// That server is killed or loses power.
    RestartWrongLog,
    /// The process of a client stands still, often longer than a lease.
    SleepClient,
    /// An operator revokes a client, at times one that is dead or cut off.
    Revoke,
    /// A disk answers nothing for seconds or for good, or very late.
    StuckDisk,
    /// One side of a link begins a new one; what was on its way over the old arrives later.
    LateLink,
    /// Everything one node sends to another takes long.
    Detour,
}

/// How many seeds a fresh one is chosen from.
pub(crate) const SEEDS_FRESH_COUNT: u64 = 1 << 48;
/// In the upper half of them clients share hosts with chunk servers, so that replicas are placed there and follow them.
pub(crate) const SEEDS_HYPERCONVERGED_BIT: u64 = SEEDS_FRESH_COUNT / 2;

/// Seeds with this remainder work with snapshots and clones, whatever their other remainders are.
pub(crate) const SEEDS_LAYERS: u64 = 6;
pub(crate) const SEEDS_LAYERS_OF: u64 = 11;
/// Every other one of those has erasure coding.
const SEEDS_STRIPES: u64 = SEEDS_LAYERS + SEEDS_LAYERS_OF;
const SEEDS_STRIPES_OF: u64 = 2 * SEEDS_LAYERS_OF;

/// The faults of those seeds. None of them destroys flushed data.
const WITH_LAYERS: [FaultKind; 19] = [
    FaultKind::KillCs,
    FaultKind::KillMds,
    FaultKind::KillClient,
    FaultKind::CutCs,
    FaultKind::CutMds,
    FaultKind::CutAll,
    FaultKind::CutHost,
    FaultKind::Partition,
    FaultKind::OneWay,
    FaultKind::PartialPartition,
    FaultKind::Island,
    FaultKind::Reset,
    FaultKind::Pause,
    FaultKind::SleepClient,
    FaultKind::Revoke,
    FaultKind::Clock,
    FaultKind::SlowDisk,
    FaultKind::LateLink,
    FaultKind::Members,
];

/// Seeds with these remainders have hosts that lose power, islands, flushes that fail before a cut, old copies of
/// disks, small disks, or changes of membership.
pub(crate) const SEEDS_OF: u64 = 18;
const SEEDS_CUT_HOST: u64 = 4;
pub(crate) const SEEDS_ISLAND: u64 = 1;
const SEEDS_FLUSH_FAILS: u64 = 10;
const SEEDS_OLD_COPY: u64 = 7;
/// In every other such seed, by twice [`SEEDS_OF`], clients die with the server.
const SEEDS_NO_WITNESS: u64 = SEEDS_OLD_COPY + SEEDS_OF;
/// Among the others, seeds with this remainder have metadata servers whose disks get full, or that lose their image.
const SEEDS_FULL_MDS_OF: u64 = 17;
const SEEDS_FULL_MDS: u64 = 5;
const SEEDS_FULL: u64 = 3;
pub(crate) const SEEDS_MEMBERS: u64 = 17;
/// Of the seeds with small disks, those with these remainders have clients that die or sleep while servers are full.
const SEEDS_FULL_DYING_OF: u64 = 7;
const SEEDS_FULL_DYING: std::ops::Range<u64> = 1..4;

/// Beside all that, seeds with this remainder start at the previous level, and processes are restarted at the current
/// one and back.
pub(crate) const SEEDS_SKEW_OF: u64 = 29;
pub(crate) const SEEDS_SKEW: u64 = 15;
/// Seeds with this remainder start on a cluster that was stored at each old level in turn.
pub const SEEDS_STORED: u64 = 30;
/// How far apart those are.
pub const SEEDS_STORED_OF: u64 = 37;
/// In these an operator revokes clients, some of them cut off together with a chunk server.
const SEEDS_REVOKE: u64 = 3;

/// In seeds with these remainders stores keep next to no leaves in memory: the few there are would all fit, and none be
/// evicted and read again.
const SEEDS_SMALL_CACHE_OF: u64 = 73;
const SEEDS_SMALL_CACHE: [u64; 22] =
    [7, 9, 12, 14, 21, 25, 26, 31, 33, 36, 41, 43, 51, 52, 59, 60, 62, 63, 65, 69, 70, 71];

/// What shows gaps that docs/limits.md names is drawn only where the build was told so (`CAIRN_SIM_WIDE=1`): clients
/// that die together with a server while disks are full, after which volumes wait for room before they open.
const WIDE: bool = option_env!("CAIRN_SIM_WIDE").is_some();

/// The largest volume drawn: as many chunks as the scenario looks at.
const VOLUME_MAX: u64 = 56 << 20;

/// What may happen together with rot: whatever takes whole copies away as well could leave the rotten one alone, and
/// then data is rightly lost.
const WITH_ROT: [FaultKind; 6] =
    [FaultKind::Rot, FaultKind::KillMds, FaultKind::KillClient, FaultKind::CutMds, FaultKind::Clock, FaultKind::Reset];

/// Where bits rot in seeds with these remainders, chunk servers are killed, too. All volumes have three copies there,
/// and one server at a time is down, so a good copy is left.
const SEEDS_ROT_AND_KILLS_OF: u64 = 83;
const SEEDS_ROT_AND_KILLS: [u64; 26] =
    [0, 8, 9, 12, 14, 23, 30, 31, 33, 36, 40, 42, 44, 47, 52, 53, 61, 63, 64, 65, 67, 70, 74, 75, 79, 82];

/// Seeds with these remainders that have nothing else of their own: volumes are resized, deleted and made anew while
/// clients use them (`super::volume_admin`).
pub(crate) const SEEDS_KEEPER_OF: u64 = 89;
pub(crate) const SEEDS_KEEPER: [u64; 32] = [
    9, 13, 14, 20, 21, 23, 24, 25, 32, 33, 40, 43, 47, 48, 51, 52, 56, 57, 61, 64, 65, 66, 69, 71, 74, 76, 78, 79, 83,
    85, 86, 87,
];

/// What may happen beside clients that die while servers are full: nothing after which a server cannot say whether it
/// lost something.
const BESIDE_DYING: [FaultKind; 5] =
    [FaultKind::KillMds, FaultKind::CutMds, FaultKind::Clock, FaultKind::Reset, FaultKind::SlowDisk];

/// What may happen beside a disk that does wrong.
const BESIDE_WRONG: [FaultKind; 6] = [
    FaultKind::KillMds,
    FaultKind::KillClient,
    FaultKind::CutMds,
    FaultKind::Clock,
    FaultKind::Reset,
    FaultKind::Members,
];

/// What may happen beside a log on a disk that does wrong: metadata servers that can be reached are all there.
const BESIDE_WRONG_LOG: [FaultKind; 6] = [
    FaultKind::KillMds,
    FaultKind::CutMds,
    FaultKind::KillClient,
    FaultKind::KillCs,
    FaultKind::Clock,
    FaultKind::Reset,
];

const ALL: [FaultKind; 14] = [
    FaultKind::KillCs,
    FaultKind::KillMds,
    FaultKind::KillClient,
    FaultKind::CutCs,
    FaultKind::CutMds,
    FaultKind::CutAll,
    FaultKind::Partition,
    FaultKind::OneWay,
    FaultKind::Reset,
    FaultKind::Pause,
    FaultKind::Clock,
    FaultKind::SlowDisk,
    FaultKind::DiskFails,
    FaultKind::Rot,
];

/// A volume of the seed.
#[derive(Clone, Debug)]
pub(crate) struct VolumePlan {
    pub size: u64,
    pub replicas: u8,
    pub minimum: u8,
    /// Bytes of the unit of the shadow map: whole blocks, or sectors where writes are not aligned.
    pub unit: u64,
}

/// All that a seed draws.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub shape: Shape,
    pub volumes: Vec<VolumePlan>,
    pub faults: Vec<FaultKind>,
    pub chaos_ns: u64,
    /// Longest pause between two faults.
    pub fault_every: u64,
    /// Longest time until what was killed comes back.
    pub down_max: u64,
    /// Longest pause between two operations of a client.
    pub think: u64,
    /// Operations a client has in flight.
    pub in_flight_max: usize,
    /// Seconds until a silent chunk server counts as lost.
    pub offline_after: Option<u64>,
    /// Frames that take a long way, one in so many.
    pub slow_one_in: u64,
    /// Disks too small for what clients write, filled and drained in turn; some opens are shared, some writes fail.
    pub full: bool,
    /// Files that clients work on instead of volumes.
    pub files: Option<FilesPlan>,
    /// What one disk does wrong.
    pub wrong: Option<SilentFault>,
    /// What the disk with the log of one metadata server does wrong.
    pub wrong_log: Option<LogFault>,
    /// Processes are restarted with another release.
    pub skew: bool,
    /// The cluster was stored at this old level, and is raised when it starts.
    pub stored_level: Option<Level>,
    /// Servers get new disks and keep their ids.
    pub replaced: Option<Replaced>,
    /// The last client changes the volumes, and does nothing else.
    pub keeper: bool,
    /// Clients die together with a server that lost the end of its log; nothing else takes copies out of reach.
    pub witnesses_die: bool,
    /// Servers come and go beside faults that leave no disk to spare: none is wiped.
    pub keeps_disks: bool,
    /// Clients work with snapshots and clones.
    pub layers: bool,
    /// Their volumes are erasure-coded, with this scheme or a narrower one.
    pub encoding: Option<Encoding>,
    /// Once a layer is sealed, a chunk server stays down until the faults end, so that its shards are repaired.
    pub has_outage: bool,
    /// Their volumes are encrypted.
    pub is_encrypted: bool,
    /// One of them keeps the cluster full with a further volume.
    pub has_ballast: bool,
    /// The disk that does wrong is the server's journal, if it has one.
    pub has_faulty_journal: bool,
    /// Bytes of a chunk, where they are not up to the seed.
    pub chunk_size: Option<u64>,
}

/// The files of a seed.
#[derive(Clone, Debug)]
pub(crate) struct FilesPlan {
    pub count: usize,
    pub replicas: u8,
    pub minimum: u8,
}

/// What the stores of a seed may keep of their leaves.
fn cache_bytes(seed: u64) -> u64 {
    if SEEDS_SMALL_CACHE.contains(&(seed % SEEDS_SMALL_CACHE_OF)) {
        0
    } else {
        cairn_store::StoreOptions::default().cache_bytes
    }
}

/// True when the clients of a seed work with snapshots and clones.
fn has_layers(seed: u64) -> bool {
    seed % SEEDS_LAYERS_OF == SEEDS_LAYERS || has_disk_faults(seed) || super::projects::has_projects(seed)
}

/// Virtual time for which files are worked on.
const FILES_NS: u64 = 300 * SECOND;

impl Plan {
    /// Draws the plan of a seed of any workload.
    pub fn of(seed: u64, options: &Options) -> Self {
        let rng = Rng::new(seed);
        let mut plan = if options.fsx {
            Self::draw_files(seed, &mut rng.split(16), options.faultless)
        } else if has_layers(seed) {
            Self::draw_layers(seed, &mut rng.split(23), options.faultless)
        } else {
            Self::draw(seed, &mut rng.split(11), options.faultless)
        };
        plan.draw_storage(seed, &mut rng.split(24), options.faultless || super::projects::has_projects(seed));
        if seed % SEEDS_STORED_OF == SEEDS_STORED && !super::projects::has_projects(seed) {
            let old_levels = u64::from(Level::OLDEST_PEER.0 - 1);
            plan.stored_level = Some(Level(1 + (seed / SEEDS_STORED_OF % old_levels) as u32));
        }
        plan.shape.has_first_format = plan.stored_level.is_some() || rng.split(25).chance(1, 4);
        plan
    }

    /// Clients with mounts; faults in every other seed.
    fn draw_files(seed: u64, rng: &mut Rng, faultless: bool) -> Self {
        let mut plan = Self::draw(seed, &mut rng.split(1), true);
        plan.volumes.clear();
        plan.shape.mounts = true;
        plan.shape.clients = rng.range(1, 4) as usize;
        plan.keeper = false;
        let replicas = rng.range(1, 4).max(rng.range(1, 4)) as u8;
        let minimum = rng.range(1, u64::from(replicas) + 1) as u8;
        plan.files = Some(FilesPlan { count: rng.range(2, 5) as usize, replicas, minimum });
        if !faultless && seed.is_multiple_of(2) {
            // Disks keep what they have: what becomes of damage is judged on volumes.
            let keeps = |kind: &FaultKind| !matches!(kind, FaultKind::DiskFails | FaultKind::Rot);
            plan.faults = ALL.into_iter().filter(keeps).collect();
            rng.shuffle(&mut plan.faults);
            plan.faults.truncate(rng.range(1, 6) as usize);
        }
        plan.mix(seed, &mut rng.split(2));
        plan.chaos_ns = FILES_NS;
        plan.fault_every = *rng.choose(&[2 * SECOND, 6 * SECOND, 20 * SECOND]).expect("not empty");
        plan.think = *rng.choose(&[20 * MS, 60 * MS, 100 * MS]).expect("not empty");
        plan
    }

    /// Two small volumes for the workload of [`crate::layers`]. Clients die in most seeds.
    fn draw_layers(seed: u64, rng: &mut Rng, faultless: bool) -> Self {
        let mut plan = Self::draw(seed, &mut rng.split(1), true);
        plan.layers = true;
        plan.keeper = false;
        plan.keeps_disks = true;
        plan.shape.clients = crate::layers::CLIENTS;
        plan.shape.level = Level::CURRENT;
        plan.shape.mds = plan.shape.mds.min(3);
        let size = *rng.choose(&crate::layers::SIZES).expect("not empty");
        plan.volumes = vec![VolumePlan { size, unit: 512, ..plan.volumes[0] }; 2];
        // Without faults no operation may fail, which faults would excuse.
        if !faultless && rng.chance(7, 8) {
            plan.faults = WITH_LAYERS.to_vec();
            rng.shuffle(&mut plan.faults);
            plan.faults.truncate(rng.range(1, 6) as usize);
            plan.faults.extend(rng.chance(1, 2).then_some(FaultKind::KillClient));
            plan.faults.extend(rng.chance(1, 3).then_some(FaultKind::CutHost));
        }
        plan.chaos_ns = rng.range(25 * SECOND, 50 * SECOND);
        // A cluster that is mostly down takes few snapshots.
        if rng.chance(4, 5) {
            plan.down_max = plan.down_max.min(3 * SECOND);
        }
        plan.fault_every = *rng.choose(&[2 * SECOND, 6 * SECOND, 12 * SECOND]).expect("not empty");
        let stripes_of = if super::projects::has_projects(seed) { 4 } else { SEEDS_STRIPES_OF };
        if seed % stripes_of == SEEDS_STRIPES % stripes_of {
            plan.draw_stripes(rng);
        }
        plan
    }

    /// A scheme and enough servers for it. Often a server stays away, or is drained.
    fn draw_stripes(&mut self, rng: &mut Rng) {
        let (data, parity) = *rng.choose(&[(1, 1), (2, 1), (3, 1), (2, 2), (3, 2)]).expect("not empty");
        let encoding = Encoding::new(data, parity);
        self.encoding = Some(encoding);
        self.shape.cs = (encoding.shards() + rng.below(3) as usize).max(3);
        for volume in &mut self.volumes {
            volume.replicas = parity + 1;
            volume.minimum = encoding.redundancy().minimum();
        }
        if !self.faults.is_empty() && rng.chance(1, 2) {
            self.offline_after = Some(10);
            self.has_outage = true;
            self.shape.cs = self.shape.cs.max(encoding.shards() + 1);
            self.chaos_ns = self.chaos_ns.max(35 * SECOND);
        }
        if !self.faults.is_empty() && rng.chance(1, 3) {
            self.faults.push(FaultKind::Members);
        }
    }

    pub fn draw(seed: u64, rng: &mut Rng, faultless: bool) -> Self {
        let mds = *rng.choose(&[1, 1, 3, 3, 3, 5]).expect("not empty");
        let cs = rng.range(3, 6) as usize;
        let mut shape = Shape {
            mds,
            cs,
            clients: rng.range(2, 4) as usize,
            chain_groups_max: *rng.choose(&[24, 96, 8192]).expect("not empty"),
            cache_bytes: cache_bytes(seed),
            checkpoint_bytes: *rng.choose(&[16 << 10, 128 << 10, 4 << 20]).expect("not empty"),
            scrub: *rng.choose(&[0, 0, 120]).expect("not empty"),
            cs_disk: CS_DISK,
            journal_size: None,
            has_upkeep: false,
            has_first_format: false,
            fail_when_full: false,
            mounts: false,
            mds_share_hosts: false,
            is_hyperconverged: seed & SEEDS_HYPERCONVERGED_BIT != 0,
            level: Level::CURRENT,
        };
        let volume = |rng: &mut Rng| {
            let replicas = rng.range(1, 4).max(rng.range(1, 4)) as u8;
            let minimum = rng.range(1, u64::from(replicas) + 1) as u8;
            let unit = *rng.choose(&[4096, 4096, 512]).expect("not empty");
            VolumePlan { size: (1 << 20) * rng.range(1, 4), replicas, minimum, unit }
        };
        let mut volumes: Vec<VolumePlan> = (0..rng.range(1, 4)).map(|_| volume(rng)).collect();
        let mut faults: Vec<FaultKind> = ALL.to_vec();
        rng.shuffle(&mut faults);
        faults.truncate(rng.range(1, 7) as usize);
        if faultless {
            faults.clear();
        }
        if faults.contains(&FaultKind::Rot) {
            faults.retain(|fault| WITH_ROT.contains(fault));
            shape.scrub = 600;
            for volume in &mut volumes {
                volume.replicas = volume.replicas.max(2);
            }
            if SEEDS_ROT_AND_KILLS.contains(&(seed % SEEDS_ROT_AND_KILLS_OF)) {
                // What else fails may keep copies out of their sets beside the server that is down.
                faults = vec![FaultKind::Rot, FaultKind::KillCs];
                volumes.iter_mut().for_each(|volume| (volume.replicas, volume.minimum) = (3, 2));
            }
        }
        let faults_rot = faults.contains(&FaultKind::Rot);
        let mut plan = Self {
            shape,
            volumes,
            faults,
            chaos_ns: rng.range(15 * SECOND, 40 * SECOND),
            fault_every: *rng.choose(&[600 * MS, 2 * SECOND, 6 * SECOND]).expect("not empty"),
            down_max: *rng.choose(&[300 * MS, 3 * SECOND, 15 * SECOND]).expect("not empty"),
            think: *rng.choose(&[20 * MS, 60 * MS, 200 * MS]).expect("not empty"),
            in_flight_max: rng.range(1, 9) as usize,
            offline_after: rng.chance(1, 3).then_some(10),
            slow_one_in: *rng.choose(&[20, 300, 5000]).expect("not empty"),
            full: false,
            files: None,
            wrong: None,
            wrong_log: None,
            skew: false,
            stored_level: None,
            replaced: None,
            keeper: false,
            witnesses_die: false,
            keeps_disks: false,
            layers: false,
            encoding: None,
            has_outage: false,
            is_encrypted: false,
            has_ballast: false,
            has_faulty_journal: false,
            chunk_size: None,
        };
        if !faultless && !plan.has(FaultKind::Rot) {
            match seed % SEEDS_OF {
                SEEDS_CUT_HOST => plan.draw_hosts(FaultKind::CutHost, rng),
                SEEDS_ISLAND => plan.draw_hosts(FaultKind::Island, rng),
                SEEDS_FLUSH_FAILS => plan.faults = vec![FaultKind::FlushFails, FaultKind::CutCs, FaultKind::CutMds],
                SEEDS_OLD_COPY => plan.draw_old_copies(seed % (2 * SEEDS_OF) == SEEDS_NO_WITNESS),
                SEEDS_MEMBERS => plan.draw_members(Replaced::of(seed), rng),
                SEEDS_FULL => plan.draw_full(SEEDS_FULL_DYING.contains(&(seed % SEEDS_FULL_DYING_OF)), rng),
                _ if seed % SEEDS_FULL_MDS_OF == SEEDS_FULL_MDS => {
                    plan.faults.truncate(2);
                    plan.faults.extend([FaultKind::FullMds, FaultKind::KillMds, FaultKind::LoseImage]);
                    plan.shape.checkpoint_bytes = 16 << 10;
                }
                _ => {}
            }
        }
        let of_others = [SEEDS_CUT_HOST, SEEDS_ISLAND, SEEDS_FLUSH_FAILS, SEEDS_OLD_COPY, SEEDS_MEMBERS, SEEDS_FULL];
        let taken =
            of_others.contains(&(seed % SEEDS_OF)) || seed % SEEDS_FULL_MDS_OF == SEEDS_FULL_MDS || is_disaster(seed);
        if !faultless && !taken {
            plan.draw_wrong(SilentFault::of(seed), rng);
            if plan.wrong.is_none() && !faults_rot {
                plan.draw_apart(seed % SEEDS_APART_OF, rng);
            }
        }
        let is_stuck = plan.has(FaultKind::StuckDisk);
        if seed % SEEDS_SKEW_OF == SEEDS_REVOKE
            && !faultless
            && !taken
            && !faults_rot
            && plan.wrong.is_none()
            && !is_stuck
        {
            plan.draw_hosts(FaultKind::Island, rng);
            plan.faults.extend([FaultKind::Revoke; 3]);
            plan.fault_every = plan.fault_every.min(2 * SECOND);
        }
        let is_plain = !faultless && !taken && !faults_rot && plan.wrong.is_none();
        let is_apart = SEEDS_STUCK.iter().chain(&SEEDS_LATE).any(|kind| seed % SEEDS_APART_OF == *kind);
        let is_plain = is_plain && !is_apart && seed % SEEDS_SKEW_OF != SEEDS_REVOKE;
        if is_plain {
            plan.draw_wrong_log(LogFault::of(seed), rng);
        }
        let is_free = if faultless { !is_disaster(seed) } else { is_plain && plan.wrong_log.is_none() };
        plan.keeper = is_free && SEEDS_KEEPER.contains(&(seed % SEEDS_KEEPER_OF));
        plan.shape.clients += usize::from(plan.keeper);
        // Restarts could leave the copy alone that rotted, or whose disk does wrong or is stuck, and a recovery may
        // take the cluster back to the previous level.
        let only_copy = faults_rot || plan.wrong.is_some() || is_stuck;
        plan.skew = seed % SEEDS_SKEW_OF == SEEDS_SKEW && !faultless && !only_copy && !is_disaster(seed);
        plan.skew &= plan.wrong_log.is_none() && !plan.witnesses_die;
        plan.mix(seed, rng);
        plan
    }

    /// Mostly the current level; partial partitions where there are others; and, in a third of the seeds, changes
    /// of membership beside whatever else they have.
    fn mix(&mut self, seed: u64, rng: &mut Rng) {
        let is_current = seed % SEEDS_SKEW_OF != SEEDS_SKEW && rng.chance(7, 8);
        self.shape.level = if is_current { Level::CURRENT } else { Level::OLDEST_PEER };
        if self.has(FaultKind::Partition) || self.has(FaultKind::OneWay) {
            self.faults.push(FaultKind::PartialPartition);
        }
        // Where disks are refused the operator is needed for replacing them.
        let has_operator = self.has(FaultKind::Members) || self.has(FaultKind::OldCopy);
        let has_operator = has_operator || self.wrong.is_some() || self.wrong_log.is_some();
        if !self.faults.is_empty() && !has_operator && rng.chance(1, 3) {
            self.faults.push(FaultKind::Members);
            self.keeps_disks = true;
        }
    }

    /// True when the seed draws this kind of fault.
    pub fn has(&self, fault: FaultKind) -> bool {
        self.faults.contains(&fault)
    }

    /// Chunk servers are started from older copies of their disks.
    fn draw_old_copies(&mut self, witnesses_die: bool) {
        self.fault_every = 600 * MS;
        self.faults = vec![FaultKind::OldCopy, FaultKind::OldCopy, FaultKind::KillCs, FaultKind::KillClient];
        self.witnesses_die = witnesses_die;
        if witnesses_die {
            self.faults.truncate(2);
            self.volumes.iter_mut().for_each(|volume| volume.replicas = volume.replicas.max(2));
        }
    }

    /// One chunk server has a disk that does wrong; nothing else takes copies away.
    fn draw_wrong(&mut self, wrong: Option<SilentFault>, rng: &mut Rng) {
        let Some(wrong) = wrong else { return };
        self.wrong = Some(wrong);
        self.witnesses_die = true;
        self.faults = BESIDE_WRONG.to_vec();
        rng.shuffle(&mut self.faults);
        self.faults.truncate(rng.below(3) as usize);
        self.faults.extend([FaultKind::FaultyDisk, FaultKind::FaultyDisk, FaultKind::RestartWrong]);
        self.fault_every = self.fault_every.min(2 * SECOND);
        self.chaos_ns = rng.range(20 * SECOND, 60 * SECOND);
        self.shape.scrub = 600;
        self.volumes.iter_mut().for_each(|volume| volume.replicas = volume.replicas.max(2));
    }

    /// The log of one of three or five metadata servers is on a disk that does wrong.
    fn draw_wrong_log(&mut self, wrong: Option<LogFault>, rng: &mut Rng) {
        if wrong.is_none() {
            return;
        }
        self.wrong_log = wrong;
        self.shape.mds = self.shape.mds.max(3);
        self.faults = BESIDE_WRONG_LOG.to_vec();
        rng.shuffle(&mut self.faults);
        self.faults.truncate(rng.range(1, 4) as usize);
        self.faults.extend([FaultKind::FaultyLog, FaultKind::FaultyLog, FaultKind::RestartWrongLog]);
        self.fault_every = self.fault_every.min(2 * SECOND);
        self.chaos_ns = rng.range(20 * SECOND, 60 * SECOND);
    }

    /// Stuck disks, beside which everything must go on; or links that deliver late, while versions change and disks are
    /// slow, so that requests wait at chunk servers.
    fn draw_apart(&mut self, kind: u64, rng: &mut Rng) {
        if SEEDS_STUCK.contains(&kind) {
            self.faults = vec![FaultKind::Clock, FaultKind::Reset, FaultKind::KillClient];
            rng.shuffle(&mut self.faults);
            self.faults.truncate(rng.below(3) as usize);
            self.faults.extend([FaultKind::StuckDisk, FaultKind::StuckDisk]);
            self.fault_every = 2 * SECOND;
            self.chaos_ns = rng.range(80 * SECOND, 160 * SECOND);
            self.think = self.think.max(60 * MS);
            self.shape.mds = self.shape.mds.max(3);
            for volume in &mut self.volumes {
                volume.replicas = volume.replicas.max(2);
                volume.minimum = volume.minimum.min(volume.replicas - 1);
            }
        } else if SEEDS_LATE.contains(&kind) {
            self.faults = vec![FaultKind::KillMds, FaultKind::Pause, FaultKind::KillClient, FaultKind::Detour];
            rng.shuffle(&mut self.faults);
            self.faults.truncate(rng.range(1, 4) as usize);
            self.faults.extend([FaultKind::LateLink, FaultKind::LateLink, FaultKind::SlowDisk, FaultKind::KillCs]);
            self.fault_every = 600 * MS;
            self.down_max = self.down_max.min(3 * SECOND);
            self.think = 20 * MS;
            self.in_flight_max = self.in_flight_max.max(6);
            self.volumes.iter_mut().for_each(|volume| volume.replicas = volume.replicas.max(2));
        }
    }

    /// Hosts that run a client and a chunk server fail as a whole; few other faults, so that what they leave is not
    /// forgiven, and more than one copy, so that something is left.
    fn draw_hosts(&mut self, kind: FaultKind, rng: &mut Rng) {
        self.faults.truncate(rng.below(2) as usize);
        self.faults.push(kind);
        self.volumes.iter_mut().for_each(|volume| volume.replicas = volume.replicas.max(2));
        if kind == FaultKind::Island {
            self.volumes.iter_mut().for_each(|volume| volume.minimum = 1);
            self.chaos_ns = rng.range(40 * SECOND, 70 * SECOND);
        }
    }

    /// True when nothing that takes a copy out of its set happens beside a disk that is lost: a client that does not
    /// get through would leave the lost one alone in it.
    pub fn may_lose_a_disk(&self) -> bool {
        let harmless = |fault: &FaultKind| *fault == FaultKind::Members || WITH_ROT.contains(fault);
        !self.skew
            && !self.keeps_disks
            && self.faults.iter().all(harmless)
            && self.volumes.iter().all(|volume| volume.replicas >= 2)
    }

    /// Servers that hold about two thirds of what clients want to write, and few faults, so that they get full.
    fn draw_full(&mut self, dying: bool, rng: &mut Rng) {
        self.full = true;
        self.shape.fail_when_full = true;
        if dying && !WIDE {
            self.faults.retain(|fault| BESIDE_DYING.contains(fault));
        } else {
            self.faults.retain(|fault| WIDE || !matches!(fault, FaultKind::KillClient | FaultKind::Pause));
        }
        self.faults.truncate(rng.below(3) as usize);
        if dying {
            self.faults.extend([FaultKind::KillClient, FaultKind::SleepClient]);
        }
        self.volumes.truncate(2);
        // Writes of sectors are what makes a block be read, changed and written; one volume of them is enough.
        self.volumes[1..].iter_mut().for_each(|volume| volume.unit = 4096);
        self.volumes.iter_mut().for_each(|volume| volume.replicas = volume.replicas.max(2));
        // The smallest store there is.
        self.shape.cs_disk = cairn_store::SLOTS_MIN * BLOCK_SIZE_U64;
        let copies: u64 = self.volumes.iter().map(|volume| u64::from(volume.replicas)).sum();
        let size = self.shape.cs as u64 * self.shape.cs_disk * 3 / 2 / copies;
        self.volumes.iter_mut().for_each(|volume| volume.size = (size >> 20 << 20).min(VOLUME_MAX));
        self.chaos_ns = rng.range(30 * SECOND, 60 * SECOND);
    }

    /// Servers come and go while others fail: no failing disks, as a wiped one is enough to survive.
    fn draw_members(&mut self, replaced: Option<Replaced>, rng: &mut Rng) {
        self.faults.retain(|fault| *fault != FaultKind::DiskFails);
        self.faults.truncate(rng.below(4) as usize);
        let pace = self.faults.len().max(1);
        self.faults.extend(vec![FaultKind::Members; pace]);
        self.fault_every = self.fault_every.min(2 * SECOND);
        self.shape.mds = self.shape.mds.max(3 * usize::from(rng.chance(3, 4)));
        self.offline_after = Some(10);
        self.chaos_ns = rng.range(30 * SECOND, 80 * SECOND);
        self.replaced = replaced;
        if replaced == Some(Replaced::Drained) {
            // Enough servers to drain one, and a volume with one copy: others would make up for what an old disk took.
            self.shape.cs = self.shape.cs.max(4);
            let volume = &mut self.volumes[0];
            volume.replicas = 1;
            volume.minimum = 1;
            volume.size += NEW_GROUND;
        }
    }

    /// One line for the report.
    pub fn describe(&self) -> String {
        let shape = &self.shape;
        if let Some(FilesPlan { count, replicas, minimum }) = &self.files {
            return format!(
                "{} MDS, {} CS, {} mounts, {count} files {replicas}:{minimum}, faults {:?}",
                shape.mds, shape.cs, shape.clients, self.faults
            );
        }
        let volumes: Vec<String> =
            self.volumes.iter().map(|v| format!("{}:{}/{}", v.replicas, v.minimum, v.unit)).collect();
        format!(
            "{} MDS, {} CS{}, {} clients, volumes {}{}, faults {:?}{}{}{}, release {}{}{}",
            shape.mds,
            shape.cs,
            if self.full || self.has_ballast { format!(" of {} MiB", shape.cs_disk >> 20) } else { String::new() },
            shape.clients,
            volumes.join(" "),
            self.encoding.map_or(if self.keeper { " that change" } else { "" }.to_owned(), |it| format!(" as {it}")),
            self.faults,
            self.wrong.map_or_else(String::new, |wrong| format!(", {wrong:?}")),
            self.wrong_log.map_or_else(String::new, |wrong| format!(", a log with {wrong:?}")),
            self.replaced.map_or_else(String::new, |disk| format!(", new disk for one {disk:?}")),
            shape.level,
            if self.skew { " and up" } else { "" },
            self.stored_level.map_or_else(String::new, |level| format!(", stored at {level}"))
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_seeds_run_the_current_level_and_upgrades_start_at_the_previous_one() {
        let plans: Vec<Plan> = (0..1000).map(|seed| Plan::of(seed, &Options::default())).collect();
        let (current, previous): (Vec<_>, Vec<_>) = plans.iter().partition(|plan| plan.shape.level == Level::CURRENT);
        assert!(current.len() > 800, "{}", current.len());
        assert!(current.iter().all(|plan| !plan.skew));
        assert!(previous.iter().all(|plan| plan.shape.level == Level::OLDEST_PEER));
        assert!(previous.iter().any(|plan| plan.skew));
        assert!(previous.iter().any(|plan| !plan.skew));
    }
}
