//! Rebuilds the metadata of a cluster from what its chunk servers hold (I21), with or without a backup.
//!
//! [`recover`] is a pure function. It takes the listings of the *given* chunk servers and optionally the *old state*
//! from a backup, and returns a new state and a [`Report`]. Rules: `docs/design/metadata.md`, "Disaster".
//!
//! - Epochs, versions and ids skip ahead by a margin, so that nothing on a forgotten server or client looks newer than
//!   what is created later.
//! - An acknowledged write is in every replica of its set, so one complete replica at the highest version found is
//!   enough. Its unsettled writes are reconciled by the first holder: every volume is marked as released uncleanly.
//! - Nothing is deleted. Unused replicas stay on their servers until the operator lifts `mds.recovery.hold`.

mod arrivals;
mod damaged;
mod disks;
mod files;
pub(crate) mod freed;
mod gone;
mod layers;
mod new_files;
mod packs;
mod plausible;
mod replaced;
mod report;
mod sizes;
mod snapshots;
mod stripes;

pub use layers::{FoundHeader, is_header_chunk};
pub use packs::FoundRecord;
pub use report::{FoundCopy, FoundStart, Listing, Options, Problem, RecoverError, RecoveredVolume, Report};

use crate::namespace::tree;
use crate::nodes::lineage;
use crate::redundancy::orders;
use crate::state::{Meta, decode_record};
use crate::storage::keys;
use crate::storage::kv::{BaseKv, MemKv};
use crate::storage::record::{Chunk, ChunkState, Dentry, Inode, Member, Presence, Server, StaleCopy};
use crate::storage::tiers::Tiers;
use crate::tx::Tx;
use crate::volume::chunks::{self, chunks_end};
use crate::volume::kinds::{Kind, kind_of};
use cairn_stdx::planted;
use cairn_types::{
    BLOCK_SIZE_U64, ChunkId, ChunkVersion, ClusterId, CsId, Epoch, InodeId, LayerId, Level, MdsId, Redundancy, VolumeId,
};
use cairn_wire::layer_header::LayerHeader;
use cairn_wire::mds::archive::is_archive;
use cairn_wire::mds::layers::LAYER_HEADER_OFFSET;
pub use cairn_wire::mds::parameters::RECOVERY_HOLD as HOLD;
use cairn_wire::mds::{ChunkCounts, CsStats, InodeKind, Location, MdsInfo, Replica, ReplicaRole, Severity};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;

/// From this level on, the marker of a chain tells a file from a volume, and the index of the packs serves snapshots.
pub(crate) const FILES_LEVEL: Level = Level(6);

/// How far ids, epochs and indexes skip past the highest one found. It exceeds what can have been allocated unseen.
const CHUNK_MARGIN: u64 = 1 << 32;
const INODE_MARGIN: u64 = 1 << 24;
const CLIENT_MARGIN: u64 = 1 << 20;
const EPOCH_MARGIN: u64 = 1 << 20;
const INDEX_MARGIN: u64 = 1 << 20;
const MDS_MARGIN: u64 = 100;
/// Chunk server ids skip this far for each recovery, so that two recoveries from the same servers allocate different
/// ids.
const CS_MARGIN: u32 = 1024;
/// A recovery gives all chunks one version: the second multiple of this above the highest found. No replica set changes
/// that often after a backup. Stores keep 24 bits, which allows 2,048 recoveries.
const VERSION_STEP: u64 = 4096;

/// The uuid of an unknown store. It matches no real one, so that server cannot register.
pub(crate) const NO_STORE: [u8; 16] = [0; 16];

/// A replica and the server that holds it.
type Seen<'a> = (CsId, &'a FoundCopy);
/// The chunks that claim one position in a volume, each with its replicas.
type Claims<'a> = BTreeMap<ChunkId, Vec<Seen<'a>>>;
/// The volume and the index of a chunk.
type Place = (VolumeId, u64);

/// The version for recovered chunks. It is above `found`, and above any that may exist unseen.
fn version_after(found: ChunkVersion) -> ChunkVersion {
    ChunkVersion((found.0 / VERSION_STEP + 2) * VERSION_STEP)
}

/// True when the metadata may have been recovered since a replica had this version. It may then have writes that the
/// current replicas never got, and versions do not show which.
pub fn may_have_parted(copy: ChunkVersion, now: ChunkVersion) -> bool {
    copy.0 / VERSION_STEP < now.0 / VERSION_STEP
}

/// Rebuilds the metadata of a cluster, as the module describes.
///
/// # Errors
/// [`RecoverError`] when the listings, or listings and backup, cannot be of one cluster.
pub fn recover(
    options: &Options,
    listings: &[Listing],
    backup: Option<MemKv>,
) -> Result<(MemKv, Report), RecoverError> {
    recover_with_layers(options, listings, &[], backup)
}

/// As [`recover`], with the layer headers that were found beside the listings.
///
/// # Errors
/// As [`recover`].
pub fn recover_with_layers(
    options: &Options,
    listings: &[Listing],
    headers: &[FoundHeader],
    backup: Option<MemKv>,
) -> Result<(MemKv, Report), RecoverError> {
    let (listings, not_believed) = plausible::plausible(listings);
    let cluster = check_listings(&listings)?;
    let Some(backup) = backup else { return make(options, &listings, headers, None, cluster, not_believed) };
    // The code that reads a state trusts it, and panics on a forged backup with valid checksums. That becomes an error
    // here. Nothing has been written by then.
    let made = || {
        let (state, report) = make(options, &listings, headers, Some(backup), cluster, not_believed)?;
        read_names(&state);
        Ok((state, report))
    };
    cairn_stdx::panics::catch(made).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
        Err(RecoverError::Contradiction { why: text.unwrap_or("no reason is known").to_owned() })
    })
}

/// Decodes the rows that the recovery has not read, so that damage shows now and not at the first request.
fn read_names(state: &MemKv) {
    for (key, value) in state.scan(&[keys::DENTRY], &[keys::DENTRY + 1], usize::MAX) {
        assert!(key.len() > keys::DENTRY_PREFIX, "an entry has a name");
        decode_record::<Dentry>(&value);
    }
    for (_, value) in state.scan(&[keys::NAME], &[keys::NAME + 1], usize::MAX) {
        decode_record::<VolumeId>(&value);
    }
}

fn make(
    options: &Options,
    listings: &[Listing],
    headers: &[FoundHeader],
    backup: Option<MemKv>,
    cluster: ClusterId,
    problems: Vec<Problem>,
) -> Result<(MemKv, Report), RecoverError> {
    let from_backup = backup.is_some();
    let meta = Meta::open_at(Box::new(backup.unwrap_or_default()), Level::CURRENT);
    if let Some(level) = meta.too_new() {
        return Err(RecoverError::LaterRelease(level));
    }
    let past = freed::Past::of(&meta);
    let version = past.next_version(listings);
    let mut recovery = Recovery {
        meta,
        options,
        report: Report { cluster, from_backup, problems, ..Report::default() },
        read: BTreeSet::new(),
        inodes: BTreeMap::new(),
        gone: BTreeMap::new(),
        vanished: gone::Vanished::default(),
        cuts: BTreeMap::new(),
        reverted: BTreeSet::new(),
        grown: BTreeMap::new(),
        version,
        past,
        headers: layers::newest_headers(headers),
        cursors: arrivals::cursors(headers),
        layered: BTreeSet::new(),
        heads: BTreeMap::new(),
        stripes: Default::default(),
        directory: None,
        with_data: BTreeSet::new(),
    };
    let next_inode = recovery.meta.tx.globals.next_inode;
    let had_volumes = recovery.meta.tx.globals.volumes > 0;
    recovery.identify(cluster)?;
    recovery.headers.retain(|_, header| crate::projects::headers::agrees_with(&recovery.meta.tx, header));
    recovery.clear_transient_state();
    recovery.leave_archives(listings);
    recovery.mark_packs();
    recovery.read_stripes(headers);
    let servers = recovery.servers(listings)?;
    recovery.advance_ids(listings);
    recovery.chunks(listings, &servers);
    recovery.rebuild_layers(listings);
    recovery.follow_records();
    recovery.settle_sizes()?;
    recovery.finish();
    if had_volumes {
        recovery.report_new_volumes(next_inode);
    }
    recovery.raise_for_compression();
    let Recovery { meta, mut report, .. } = recovery;
    report.problems.sort();
    Ok((meta.into_kv(), report))
}

fn check_listings(listings: &[Listing]) -> Result<ClusterId, RecoverError> {
    let first = listings.first().ok_or(RecoverError::NoServers)?;
    let mut stores: BTreeMap<[u8; 16], &str> = BTreeMap::new();
    for listing in listings {
        if listing.cluster != first.cluster {
            let one = first.repository.clone();
            let other = listing.repository.clone();
            return Err(RecoverError::TwoClusters { one, other });
        }
        if let Some(one) = stores.insert(listing.store, &listing.repository) {
            return Err(RecoverError::Twice { one: one.to_owned(), other: listing.repository.clone() });
        }
    }
    Ok(first.cluster)
}

/// An unused name in the root, for the directory of unnamed files.
pub(crate) fn directory_name(tx: &Tx) -> String {
    let mut names = std::iter::once("recovered".to_owned()).chain((2u64..).map(|n| format!("recovered-{n}")));
    names.find(|name| tree::entry(tx, InodeId::ROOT, name.as_bytes()).is_none()).expect("names do not end")
}

/// The chunk servers that a store names: its own, and those its replicas mention.
fn named(listing: &Listing) -> impl Iterator<Item = CsId> {
    listing.cs.iter().chain(&listing.mentioned).copied()
}

struct Recovery<'a> {
    meta: Meta,
    options: &'a Options,
    report: Report,
    /// The servers whose listings were given.
    read: BTreeSet<CsId>,
    /// Everything with content, written back at the end.
    inodes: BTreeMap<InodeId, Inode>,
    /// Chunks of the old state that nobody has, by volume.
    gone: BTreeMap<VolumeId, u64>,
    vanished: gone::Vanished,
    /// The result of [`Self::first_cuts`].
    cuts: BTreeMap<InodeId, LayerId>,
    /// Volumes and files whose head had data and is lost, so that they read older layers.
    reverted: BTreeSet<VolumeId>,
    /// Volumes with data beyond their end, with the size they had.
    grown: BTreeMap<VolumeId, u64>,
    /// The new version of all chunks.
    version: ChunkVersion,
    /// What the old state can tell of chunks that it does not have.
    past: freed::Past,
    /// Layer headers by data volume.
    headers: BTreeMap<VolumeId, LayerHeader>,
    /// The cursors in the headers of arriving layers, by data volume.
    cursors: BTreeMap<VolumeId, u64>,
    /// The volumes that these headers name.
    layered: BTreeSet<VolumeId>,
    /// For each volume with layers its head, or the snapshot that gets a new one.
    heads: BTreeMap<VolumeId, LayerId>,
    stripes: stripes::Stripes,
    /// The directory for unnamed files, once it is created.
    directory: Option<(InodeId, String)>,
    /// Volumes of which a chunk server has data.
    with_data: BTreeSet<VolumeId>,
}

impl Recovery<'_> {
    /// Sets up the cluster's identity and its only metadata server.
    fn identify(&mut self, cluster: ClusterId) -> Result<(), RecoverError> {
        let meta = &mut self.meta;
        self.report.as_of_ns = self.report.from_backup.then_some(meta.tx.globals.wall_ns);
        meta.tx.globals.wall_ns = self.options.wall_ns;
        let info =
            |mds| MdsInfo { mds, addr: self.options.addr, voter: true, repository: self.options.repository.clone() };
        if !self.report.from_backup {
            let first = info(MdsId(1 + MDS_MARGIN));
            meta.bootstrap(cluster, self.options.name.clone(), first).expect("an empty state takes its first command");
        }
        match &meta.tx.globals.identity {
            Some(identity) if identity.cluster == cluster && identity.name == self.options.name => {}
            other => {
                let backup = other.as_ref().map_or("none at all".to_owned(), |i| format!("{} ({})", i.name, i.cluster));
                return Err(RecoverError::OtherBackup { backup, servers: cluster });
            }
        }
        if self.report.from_backup {
            let mds = MdsId(meta.tx.globals.next_mds + MDS_MARGIN);
            meta.tx.globals.next_mds = mds.0 + 1;
            let member = Member { info: info(mds), nonce: 0, leaving: false };
            meta.tx.globals.members = BTreeMap::from([(mds, member)]);
        }
        meta.tx.globals.applied = meta.tx.globals.applied.max(self.options.last_index) + INDEX_MARGIN;
        self.report.mds = *meta.tx.globals.members.keys().next().expect("one was put in");
        self.report.index = meta.tx.globals.applied;
        Ok(())
    }

    fn scan(&self, table: u8) -> Vec<(Vec<u8>, Vec<u8>)> {
        self.meta.tx.kv().scan_table(table, usize::MAX)
    }

    fn clear(&mut self, table: u8) {
        for (key, _) in self.scan(table) {
            self.meta.tx.kv_mut().delete(&key);
        }
    }

    /// A drop of many chunks is answered before all are freed; its record alone hides the rest.
    fn finish_drops(&mut self) {
        for (key, value) in self.scan(keys::DROP) {
            let volume = VolumeId(keys::number(&key, 1));
            let indexes: Range<u64> = decode_record(&value);
            let from = keys::chunk(volume, indexes.start);
            let to = chunks_end(volume, indexes.end);
            for (chunk, _) in self.meta.tx.kv().scan(&from, &to, usize::MAX) {
                self.meta.tx.kv_mut().delete(&chunk);
            }
        }
    }

    /// Drops the transient state: sessions, handles, leases, orders, the repair queue, and the outdated lineage of the
    /// chunk servers. Damage is recorded again with the replica sets.
    fn clear_transient_state(&mut self) {
        use keys::{COPY, DAMAGED, DROP, EXCLUSION, HANDLE, HANDLE_OF, LEASE};
        use keys::{LINEAGE, OFFLINE, ORDER, QUEUE, REPLICA, SESSION, SURVEY, SWEEP};
        self.finish_drops();
        let of_damage = [keys::DROPPED_LOG, keys::UNCOMPARED, keys::LOSS];
        let of_servers = [COPY, DAMAGED, EXCLUSION, LINEAGE, ORDER, QUEUE, REPLICA, SURVEY, SWEEP];
        for table in [DROP, HANDLE, HANDLE_OF, LEASE, OFFLINE, SESSION].into_iter().chain(of_servers).chain(of_damage) {
            self.clear(table);
        }
        for table in [keys::BACKOFF, keys::FAILING_PATHS, keys::LOST_WRITES, keys::SALVAGED] {
            self.clear(table);
        }
        self.meta.fleet.reach = Default::default();
        self.clear(keys::JOINED);
        self.clear(keys::WRITER);
        orders::load_orders(&mut self.meta.tx, &mut self.meta.upkeep);
        self.meta.sessions.clear();
        self.meta.upkeep.damaged.clear();
        self.meta.upkeep.damage = Default::default();
        self.meta.tx.globals.counts = ChunkCounts::default();
        self.meta.tx.globals.brake = None;
        self.meta.tx.globals.repairing = false;
        for (key, value) in self.scan(keys::INODE) {
            let mut inode: Inode = decode_record(&value);
            if !inode.has_content() && inode.handles == 0 {
                continue;
            }
            inode.handles = 0;
            inode.chunks = 0;
            // Data past its recorded end may have been synced since the backup, and must not be zeroed.
            inode.lease.exclusive = None;
            inode.lease.remains = false;
            inode.lease.shared.clear();
            self.inodes.insert(InodeId(keys::number(&key, 1)), inode);
        }
    }

    /// The recovered cluster starts a new archive. The replicas of the old one stay during the hold, as orphans.
    fn leave_archives(&mut self, listings: &[Listing]) {
        for (_, inode) in self.inodes.iter_mut().filter(|(id, _)| is_archive(VolumeId::of_inode(**id))) {
            inode.nlink = 0;
        }
        let is_found = listings.iter().flat_map(|listing| &listing.copies).any(|copy| is_archive(copy.volume));
        if self.meta.has_had_archive() || (is_found && self.meta.level() >= crate::since::ARCHIVE) {
            self.meta.set_archive(None);
        }
    }

    /// How many recoveries there may have been, this one included.
    fn recoveries(&self) -> u64 {
        self.version.0 / version_after(ChunkVersion(0)).0
    }

    /// A new server must not get the id of one that was not given, or that one could never be recovered.
    fn advance_servers(&mut self, listings: &[Listing]) {
        let replaced = listings.iter().flat_map(|listing| &listing.disks).map(|(cs, _)| *cs);
        let highest = listings.iter().flat_map(named).chain(replaced).max().map_or(0, |cs| cs.0.saturating_add(1));
        let margin = CS_MARGIN.saturating_mul(self.recoveries() as u32);
        self.meta.tx.globals.next_cs = self.meta.tx.globals.next_cs.max(highest).saturating_add(margin);
    }

    /// Registers the chunk servers. Returns the id for each listing, or none if it is excluded.
    fn servers(&mut self, listings: &[Listing]) -> Result<Vec<Option<CsId>>, RecoverError> {
        self.advance_servers(listings);
        let left_out = self.left_out(listings)?;
        for server in self.meta.fleet.servers.values_mut() {
            server.presence = Presence::Inactive;
            server.rebuilding = 0;
            server.boot = 0;
            server.report_floor = ChunkId(0);
        }
        let mut ids = Vec::with_capacity(listings.len());
        for (at, listing) in listings.iter().enumerate() {
            ids.push((!left_out.contains(&at)).then(|| self.server(listing)));
        }
        let mut missing: BTreeMap<CsId, String> = BTreeMap::new();
        // A store that is left out may name servers that are long gone.
        let read = listings.iter().zip(&ids).filter(|(_, cs)| cs.is_some()).map(|(listing, _)| listing);
        // Its own server has a later disk, which was not given, unless the old state knows better.
        let behind = left_out.iter().filter_map(|at| listings[*at].cs);
        for cs in read.flat_map(named).chain(behind).filter(|cs| !self.meta.fleet.servers.contains_key(cs)) {
            missing.insert(cs, String::new());
        }
        for (cs, server) in self.meta.fleet.servers.iter_mut().filter(|(_, server)| !server.dropped) {
            if !self.read.contains(cs) {
                missing.insert(*cs, server.repository.clone());
                self.report.shows_later_changes |= self.options.removed.contains(cs);
                // Its data may be older or newer than that of the others. Only another recovery can decide.
                server.store = NO_STORE;
            }
        }
        // Chunks that only such a server has still wait for it, because the operator may have named the wrong one.
        missing.retain(|cs, _| !self.options.removed.contains(cs));
        let problem = |(server, repository)| Problem::ServerNotGiven { server, repository };
        self.report.problems.extend(missing.into_iter().map(problem));
        Ok(ids)
    }

    fn server(&mut self, listing: &Listing) -> CsId {
        let known = self.server_with(listing.store);
        let cs = known.or(listing.cs).unwrap_or_else(|| {
            let new = CsId(self.meta.tx.globals.next_cs);
            self.meta.tx.globals.next_cs += 1;
            new
        });
        if known.is_none() {
            self.past.note_unknown_store(cs);
            self.report.shows_later_changes = true;
            self.forget_disk_before(cs, listing);
        }
        if let Some(disk) = listing.disk.filter(|disk| *disk > chunks::disk(&self.meta.fleet, cs)) {
            self.meta.nodes().set_disk(cs, disk);
        }
        let stats = CsStats {
            capacity: listing.capacity,
            used: listing.used,
            chunks: listing.copies.len() as u64,
            ..CsStats::default()
        };
        let server = self.meta.fleet.servers.entry(cs).or_insert_with(|| {
            // A placeholder, until the server registers with its address.
            let addr = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
            let location = Location { host: listing.host, ..Location::default() };
            let new = Server::new(listing.store, addr, location, listing.tier);
            Server { repository: listing.repository.clone(), ..new }
        });
        server.stats = stats;
        // An old metadata server that admits it first may change its replicas, and this listing is then out of date.
        if let Some(start) = listing.start {
            lineage::expect_start_after(&mut self.meta.tx, cs, start);
        }
        self.read.insert(cs);
        self.report.servers.push((cs, listing.repository.clone(), listing.copies.len() as u64));
        cs
    }

    /// Advances the counters so that no id is reused, whether or not it was found.
    fn advance_ids(&mut self, listings: &[Listing]) {
        let copies = || listings.iter().flat_map(|listing| &listing.copies);
        let fenced = listings.iter().flat_map(|listing| &listing.epochs).map(|(volume, _)| volume.0);
        let chunk = copies().map(|copy| copy.chunk.0).max().unwrap_or(0);
        let volume = copies().map(|copy| copy.volume.0).chain(fenced).map(packs::number_of).max().unwrap_or(0);
        // No listing has the inode numbers of small files, so each recovery skips the ranges of the earlier ones.
        let recoveries = if planted!("recovery_repeats_ids") { 1 } else { self.recoveries() };
        let globals = &mut self.meta.tx.globals;
        globals.next_chunk = globals.next_chunk.max(chunk.saturating_add(1)).saturating_add(CHUNK_MARGIN);
        globals.next_inode = globals.next_inode.max(volume.saturating_add(1)).saturating_add(INODE_MARGIN * recoveries);
        // A recovery may be repeated, while a client of the one before still runs: only the time tells them apart. No
        // cluster opens a session each microsecond.
        let time = self.options.wall_ns.as_nanos() / 1_000;
        globals.next_client = globals.next_client.max(time).saturating_add(CLIENT_MARGIN);
    }

    fn chunks(&mut self, listings: &[Listing], servers: &[Option<CsId>]) {
        let mut old: BTreeMap<Place, Chunk> = BTreeMap::new();
        for (key, value) in self.scan(keys::CHUNK) {
            old.insert((VolumeId(keys::number(&key, 1)), keys::number(&key, 9)), decode_record(&value));
        }
        self.clear(keys::CHUNK);
        old.retain(|(volume, _), _| !is_archive(*volume));
        let mut places: BTreeMap<Place, Claims<'_>> = old.keys().map(|place| (*place, Claims::new())).collect();
        let given = listings.iter().zip(servers).filter_map(|(listing, cs)| Some((listing, (*cs)?)));
        let mut epochs: BTreeMap<VolumeId, Epoch> = BTreeMap::new();
        for (listing, cs) in given {
            for (volume, epoch) in &listing.epochs {
                let highest = epochs.entry(*volume).or_default();
                *highest = (*highest).max(*epoch);
            }
            for copy in listing.copies.iter().filter(|copy| !is_archive(copy.volume)) {
                let claims = places.entry((copy.volume, copy.index)).or_default();
                claims.entry(copy.chunk).or_default().push((cs, copy));
            }
        }
        self.leave_out_freed(&old, &mut places);
        self.follow_chunk_sizes(&mut old, &places);
        self.make_unknown_packs(&places);
        self.drop_forged_headers(&mut places);
        self.admit_headers(&places);
        self.drop_stray_headers(&mut places);
        self.make_nameless_volumes(&places, &epochs);
        self.drop_invalid_replicas(&mut places);
        for ((volume, index), claims) in &places {
            let inode = self.inodes.get(&InodeId(volume.0));
            if let Some(policy) = inode.map(|inode| inode.policy) {
                let wanted = (usize::from(policy.replicas), usize::from(policy.minimum));
                self.place_chunk((*volume, *index), claims, old.get(&(*volume, *index)), wanted);
            }
        }
        self.note_emptied_files();
        self.gather_groups(&places);
        for (id, inode) in self.inodes.iter_mut().filter(|(_, inode)| inode.has_content()) {
            let seen = epochs.get(&VolumeId::of_inode(*id)).copied().unwrap_or_default();
            inode.lease.epoch = Epoch(inode.lease.epoch.max(seen).0.saturating_add(EPOCH_MARGIN));
            // Whoever opens it first compares the unsettled writes of all replicas.
            inode.lease.unclean = inode.chunks > 0;
        }
    }

    /// Gives each volume the chunk size of its newest chunk. The size can change only while a volume is empty, so older
    /// chunks of another size were freed.
    fn follow_chunk_sizes(&mut self, old: &mut BTreeMap<Place, Chunk>, places: &BTreeMap<Place, Claims<'_>>) {
        let mut latest: BTreeMap<VolumeId, (ChunkId, Option<u8>)> = BTreeMap::new();
        let known = old.iter().map(|(place, chunk)| (place.0, self.past.last_use(chunk, &places[place]), None));
        let found = places.iter().flat_map(|((volume, _), claims)| {
            claims.iter().filter_map(move |(chunk, seen)| Some((*volume, *chunk, Some(chunk_shift(seen)?))))
        });
        for (volume, chunk, shift) in known.chain(found) {
            let last = latest.entry(volume).or_insert((chunk, shift));
            if chunk > last.0 {
                *last = (chunk, shift);
            }
        }
        let mut changed = BTreeSet::new();
        for (volume, (_, shift)) in latest {
            let inode = self.inodes.get_mut(&InodeId(volume.0)).filter(|inode| inode.has_content());
            if let (Some(inode), Some(shift)) = (inode, shift)
                && inode.policy.chunk_shift != shift
            {
                inode.policy.chunk_shift = shift;
                changed.insert(volume);
            }
        }
        old.retain(|(volume, _), _| !changed.contains(volume));
    }

    /// Creates an inode for each unknown volume that has chunks.
    fn make_nameless_volumes(&mut self, places: &BTreeMap<Place, Claims<'_>>, epochs: &BTreeMap<VolumeId, Epoch>) {
        let mut volumes: BTreeMap<VolumeId, Vec<(&u64, &Claims<'_>)>> = BTreeMap::new();
        for ((volume, index), claims) in places {
            let id = InodeId(volume.0);
            // Volumes share their ids with directories and other inodes. A chunk that claims one of those is invalid.
            if !self.inodes.contains_key(&id) && !self.meta.tx.kv().contains(&keys::inode(id)) && volume.0 > 1 {
                volumes.entry(*volume).or_default().push((index, claims));
            }
        }
        for (volume, chunks) in volumes {
            let copies = || chunks.iter().flat_map(|(_, claims)| claims.values().flatten());
            let sizes = chunks.iter().flat_map(|(_, claims)| claims.iter());
            let last = sizes.filter_map(|(chunk, seen)| Some((*chunk, chunk_shift(seen)?))).max();
            let Some((_, shift)) = last else { continue };
            let root: Inode = self.meta.tx.record(&keys::inode(InodeId::ROOT)).expect("a state has its root");
            let mut policy = root.policy;
            policy.chunk_shift = shift;
            let found = usual_replica_count(&chunks);
            let derived = Redundancy::new(found, Redundancy::derived_minimum(found)).expect("one to fifteen");
            let redundancy = if self.stripes.has_shard(volume) {
                Redundancy::new(1, 1).expect("one replica")
            } else {
                self.options.redundancy.unwrap_or(derived)
            };
            policy.replicas = redundancy.replicas();
            policy.minimum = redundancy.minimum();
            policy.tiers = copies()
                .filter_map(|(cs, _)| self.meta.fleet.servers.get(cs))
                .map(|server| server.tier)
                .min()
                .map_or(policy.tiers, Tiers::only);
            if self.is_of_layer(volume) {
                let inode = Inode::new(InodeKind::Volume, 0o600, 0, 0, policy, self.options.wall_ns);
                self.inodes.insert(InodeId(volume.0), inode);
                continue;
            }
            // Without a backup, the operator chooses for all, because no service will take its volumes back.
            let is_block = epochs.get(&volume).is_some_and(|epoch| kind_of(*epoch) != Kind::Unknown);
            let block = (is_block && self.report.from_backup)
                || self.options.all_block_volumes
                || self.options.block_volumes.contains(&volume);
            let kind = if block { InodeKind::Volume } else { InodeKind::File };
            let mut inode = Inode::new(kind, 0o600, 0, 0, policy, self.options.wall_ns);
            let mapped = |claims: &Claims<'_>| {
                claims.values().flatten().map(|(_, copy)| u64::from(copy.mapped_blocks)).max().unwrap_or(0)
            };
            inode.allocated = chunks.iter().map(|(_, claims)| mapped(claims) * BLOCK_SIZE_U64).sum();
            let name = match kind {
                InodeKind::Volume => self.name_volume(volume, &mut inode),
                _ => self.name_file(volume),
            };
            self.inodes.insert(InodeId(volume.0), inode);
            self.report.nameless.push(RecoveredVolume {
                volume,
                name,
                block_volume: block,
                redundancy,
                size: 0,
                chunks: 0,
            });
        }
    }

    fn name_volume(&mut self, volume: VolumeId, inode: &mut Inode) -> String {
        let names = std::iter::once(format!("recovered-{}", volume.0))
            .chain((2u64..).map(|n| format!("recovered-{}-{n}", volume.0)));
        let key = |name: &str| keys::bytes(keys::NAME, name.as_bytes());
        let mut free = names.filter(|name| !self.meta.tx.kv().contains(&key(name)));
        let name = free.next().expect("names do not end");
        self.meta.tx.put_record(&key(&name), &volume);
        inode.text = name.clone().into_bytes();
        self.meta.tx.globals.volumes += 1;
        name
    }

    /// Creates the directory for unnamed files in the root.
    fn make_directory(&mut self) -> (InodeId, String) {
        let name = directory_name(&self.meta.tx);
        let id = InodeId(self.meta.tx.globals.next_inode);
        self.meta.tx.globals.next_inode += 1;
        self.meta.tx.globals.inodes += 1;
        let mut root: Inode = self.meta.tx.record(&keys::inode(InodeId::ROOT)).expect("a state has its root");
        let mut inode = Inode::new(InodeKind::Directory, 0o700, 0, 0, root.policy, self.options.wall_ns);
        inode.parent = InodeId::ROOT;
        self.meta.tx.put_inode(id, &inode);
        let added = self.meta.namespace().add_entry(InodeId::ROOT, name.as_bytes(), id, InodeKind::Directory);
        added.expect("the name is free and hashes hardly ever collide");
        root.size += 1;
        root.nlink += 1;
        self.meta.tx.put_inode(InodeId::ROOT, &root);
        self.directory = Some((id, name.clone()));
        (id, name)
    }

    fn name_file(&mut self, volume: VolumeId) -> String {
        let (id, path) = &self.directory.clone().unwrap_or_else(|| self.make_directory());
        let name = format!("volume-{}", volume.0);
        let added = self.meta.namespace().add_entry(*id, name.as_bytes(), InodeId(volume.0), InodeKind::File);
        added.expect("each volume has its own name in a new directory");
        let mut inode: Inode = self.meta.tx.record(&keys::inode(*id)).expect("just made");
        inode.size += 1;
        self.meta.tx.put_inode(*id, &inode);
        self.meta.tx.globals.inodes += 1;
        format!("/{path}/{name}")
    }

    /// Excludes replicas whose volume is not one, or has another chunk size.
    fn drop_invalid_replicas(&mut self, places: &mut BTreeMap<Place, Claims<'_>>) {
        for ((volume, _), claims) in places {
            let size = self.inodes.get(&InodeId(volume.0)).filter(|i| i.has_content()).map(|i| i.policy.chunk_size());
            for (chunk, seen) in claims.iter_mut() {
                let fits =
                    |(_, copy): &Seen<'_>| size.is_some_and(|s| u64::from(copy.block_count) * BLOCK_SIZE_U64 == s);
                for (server, copy) in seen.iter().filter(|one| !fits(one)) {
                    let volume = *volume;
                    let chunk = *chunk;
                    let server = *server;
                    let whole = copy.whole;
                    self.report.problems.push(Problem::Odd { volume, chunk, server, whole });
                }
                seen.retain(|one| fits(one));
            }
            claims.retain(|_, seen| !seen.is_empty());
        }
    }

    /// Decides which chunk is at a place, on which servers, and puts it into the map.
    fn place_chunk(&mut self, place: Place, claims: &Claims<'_>, old: Option<&Chunk>, wanted: (usize, usize)) {
        let (volume, index) = place;
        let elsewhere = old.map_or(Vec::new(), |old| self.current_elsewhere(old));
        let Some(id) = self.in_use(claims, old, !elsewhere.is_empty()) else {
            if let Some(old) = old {
                self.note_gone(place, old);
            }
            return;
        };
        for (chunk, seen) in claims.iter().filter(|(chunk, _)| **chunk != id) {
            let servers = seen.iter().map(|(cs, _)| *cs).collect();
            self.report.problems.push(Problem::Superseded { volume, index, chunk: *chunk, servers });
        }
        let seen = claims.get(&id).map_or(&[][..], Vec::as_slice);
        let old = old.filter(|old| old.id == id);
        if elsewhere.is_empty() && self.holds_nothing(seen) {
            self.report.problems.push(Problem::Empty { volume, index, chunk: id });
            if let Some(old) = old {
                self.note_gone(place, old);
            }
            return;
        }
        let (mut replicas, outdated) = choose(seen, old, &elsewhere);
        if outdated || are_behind(&replicas, seen, old) {
            let servers = replicas.iter().map(|replica| replica.cs).collect();
            self.report.problems.push(Problem::Outdated { volume, index, chunk: id, servers });
        }
        let found = replicas.iter().filter(|replica| self.read.contains(&replica.cs)).count();
        // The chunk stays offline until its servers are given. Their replicas are then compared with this record.
        let waits = found == 0 && !replicas.is_empty();
        let versions = seen.iter().filter(|_| !waits).flat_map(|(_, copy)| [copy.version, copy.set_version]);
        let highest = versions.chain(old.map(|old| old.version)).max().expect("a chunk has a copy or a record");
        let version = self.version;
        if replicas.is_empty() {
            // Reads must fail rather than give zeros: the incomplete replicas stand for the chunk.
            let at = |(cs, _): &Seen<'_>| Replica { cs: *cs, role: ReplicaRole::Current, since: version };
            replicas = seen.iter().map(at).collect();
            let servers = seen.iter().map(|(cs, _)| *cs).collect();
            self.report.problems.push(Problem::Lost { volume, index, chunk: id, servers });
        } else if waits {
            let servers = replicas.iter().map(|replica| replica.cs).collect();
            self.report.problems.push(Problem::Waits { volume, index, chunk: id, servers });
        } else if found < wanted.1 {
            let minimum = wanted.1;
            self.report.problems.push(Problem::BelowMinimum { volume, index, chunk: id, found, minimum });
        }
        let members: BTreeSet<CsId> = replicas.iter().map(|replica| replica.cs).collect();
        let others = seen.iter().map(|(cs, _)| *cs).filter(|cs| !members.contains(cs));
        let stale: Vec<StaleCopy> = others.map(|cs| StaleCopy { cs, deleting: false, failed: false }).collect();
        self.report.chunks += 1;
        self.report.degraded += u64::from(found < wanted.0);
        self.report.stale_copies += stale.len() as u64;
        let mut before = Chunk {
            id,
            version: highest,
            replicas_normal: wanted.0 as u8,
            minimum: wanted.1 as u8,
            used: true,
            holders: members.iter().copied().filter(|cs| seen.iter().any(|(other, _)| other == cs)).collect(),
            replicas,
            stale,
            anew: Vec::new(),
            gathered: Vec::new(),
            state: ChunkState::Healthy,
            queued: None,
        };
        self.note_damaged(&before, seen, old);
        // The second step changes the version. That orders the replicas to adopt it, and changes the set of no existing
        // version (I7).
        self.meta.chunks().set_chunk(volume, index, None, Some(&mut before), false);
        if !waits {
            let mut after = Chunk { version, ..before.clone() };
            self.meta.chunks().set_chunk(volume, index, Some(&before), Some(&mut after), true);
        }
        self.account(place, seen, &members);
    }

    /// The chunk that is in use at a position, if any. That is the one with the highest id, even if it is incomplete.
    fn in_use(&self, claims: &Claims<'_>, old: Option<&Chunk>, old_is_elsewhere: bool) -> Option<ChunkId> {
        let of_old = old.filter(|_| old_is_elsewhere).map(|old| old.id);
        claims.keys().copied().chain(of_old).max_by_key(|chunk| match old {
            Some(old) if old.id == *chunk => self.past.last_use(old, claims),
            _ => *chunk,
        })
    }

    /// True for a chunk that was never written or was dropped: all its replicas are empty rebuilds, and one of their
    /// sources, on its original disk, has none. That source would have every acknowledged write. The chunk may also
    /// have moved, so no server may be known to be missing.
    fn holds_nothing(&self, seen: &[Seen<'_>]) -> bool {
        let has_none = |cs: CsId| {
            self.read.contains(&cs)
                && chunks::disk(&self.meta.fleet, cs) == 0
                && !seen.iter().any(|(other, _)| *other == cs)
        };
        let latest = seen.iter().map(|(_, copy)| copy).max_by_key(|copy| copy.set_version);
        let mut sources = latest.iter().flat_map(|copy| &copy.replicas).filter(|r| r.role == ReplicaRole::Current);
        let is_missing = |problem: &Problem| matches!(problem, Problem::ServerNotGiven { .. });
        seen.iter().all(|(_, copy)| !copy.whole && copy.mapped_blocks == 0)
            && sources.any(|source| has_none(source.cs))
            && !self.report.problems.iter().any(is_missing)
    }

    /// The current replicas of an old record on cluster members that were not given. A server that the operator calls
    /// removed counts only if no other current one was given with its old disk, which would have the chunk too.
    fn current_elsewhere(&self, old: &Chunk) -> Vec<Replica> {
        let is_another_given = old.currents().any(|cs| self.read.contains(&cs) && !self.past.has_unknown_store(cs));
        let away = |replica: &&Replica| {
            replica.role == ReplicaRole::Current
                && !self.read.contains(&replica.cs)
                && !(is_another_given && self.options.removed.contains(&replica.cs))
                && self.meta.fleet.servers.get(&replica.cs).is_some_and(|server| !server.dropped)
        };
        old.replicas.iter().filter(away).copied().collect()
    }

    /// Counts a chunk in its volume, and extends the volume over its data. Replicas outside the set are ignored,
    /// because they may hold truncated data.
    fn account(&mut self, place: Place, seen: &[Seen<'_>], set: &BTreeSet<CsId>) {
        let (volume, index) = place;
        let is_of_layer = self.is_of_layer(volume);
        let inode = self.inodes.get_mut(&InodeId(volume.0)).expect("chunks are placed in volumes there are");
        inode.chunks += 1;
        if is_of_layer && index.saturating_mul(inode.policy.chunk_size()) >= LAYER_HEADER_OFFSET {
            return;
        }
        let blocks =
            |(_, copy): &Seen<'_>| copy.end_block.unwrap_or(if copy.mapped_blocks > 0 { copy.block_count } else { 0 });
        let whole = seen.iter().filter(|(cs, copy)| copy.whole && set.contains(cs)).map(blocks).max();
        let last = whole.or(seen.iter().map(blocks).max()).unwrap_or(0);
        if last == 0 {
            return;
        }
        self.with_data.insert(volume);
        let end = index.saturating_mul(inode.policy.chunk_size()).saturating_add(u64::from(last) * BLOCK_SIZE_U64);
        if end <= inode.size.next_multiple_of(BLOCK_SIZE_U64) {
            return;
        }
        if inode.nlink > 0 {
            self.grown.entry(volume).or_insert(inode.size);
        }
        inode.size = end;
    }

    /// Writes the inodes back, and frees the unreachable ones.
    fn finish(&mut self) {
        self.keep_unseen();
        let without_content = self.files_without_content();
        self.withdraw_loss_of_snapshot_files(&without_content);
        self.report_gone();
        self.report_lost_packs();
        for volume in &mut self.report.nameless {
            self.grown.remove(&volume.volume);
            let inode = self.inodes.get_mut(&InodeId(volume.volume.0)).expect("made above");
            if !volume.block_volume && self.heads.contains_key(&volume.volume) {
                inode.allocated = inode.size;
            }
            volume.size = inode.size;
            volume.chunks = inode.chunks;
        }
        for (volume, before) in std::mem::take(&mut self.grown) {
            let now = self.inodes[&InodeId(volume.0)].size;
            self.report.problems.push(Problem::Grown { volume, before, now });
        }
        self.report_inexact_files();
        self.restore_fast_replicas();
        // A snapshot saves a file that has grown, and must then see its layers and its key.
        for (&volume, &head) in &self.heads {
            self.meta.layers().change_extras(volume, |extras| extras.head = Some(head));
        }
        for (id, inode) in std::mem::take(&mut self.inodes) {
            self.meta.tx.put_inode(id, &inode);
            let going = self.meta.tx.kv().contains(&keys::one(keys::GARBAGE, id.0));
            if !going && inode.is_gone() && !self.heads.contains_key(&VolumeId::of_inode(id)) {
                self.meta.namespace().free_if_orphan(id, inode);
            }
        }
        self.finish_layers();
        self.fail_in_snapshots(&without_content);
        self.finish_packs();
        crate::directory_quotas::settle(&mut self.meta.tx);
        self.report.inexact_snapshots = crate::directory_snapshots::mark_inexact(&mut self.meta.tx);
        let globals = &mut self.meta.tx.globals;
        globals.config.insert(HOLD.to_owned(), 1);
        globals.topology_revision += 1;
        self.report.inodes = globals.inodes;
        self.report.block_volumes = globals.volumes;
        self.report.inodes -= crate::packs::sums(&self.meta.tx).packs + self.scan(keys::SAVED_INODE).len() as u64;
        let text = format!(
            "the metadata was recovered from {} chunk servers; nothing is deleted until {HOLD} is set to 0",
            self.report.servers.len()
        );
        self.meta.tx.event(Severity::Warning, "MDS-1002", text);
        assert!(self.meta.sessions.is_empty(), "sessions are gone");
    }
}

/// Size of a chunk as a power of two, if a volume can have chunks of the size of its replicas.
fn chunk_shift(seen: &[Seen<'_>]) -> Option<u8> {
    let valid = crate::volume::catalog::CHUNK_SIZE_MIN..=crate::volume::catalog::CHUNK_SIZE_MAX;
    let mut sizes = seen.iter().map(|(_, copy)| u64::from(copy.block_count) * BLOCK_SIZE_U64);
    let size = sizes.find(|size| size.is_power_of_two() && valid.contains(size))?;
    Some(size.trailing_zeros() as u8)
}

/// Guesses the replica count of a volume: the most common number of current replicas of its chunks, or the higher one
/// in a tie. Stale and moving replicas do not raise it.
fn usual_replica_count(chunks: &[(&u64, &Claims<'_>)]) -> u8 {
    let mut chunks_with: BTreeMap<usize, usize> = BTreeMap::new();
    for (_, claims) in chunks {
        let latest = claims.last_key_value().map_or(&[][..], |(_, seen)| seen.as_slice());
        let (set, _) = choose(latest, None, &[]);
        if !set.is_empty() {
            *chunks_with.entry(set.len()).or_default() += 1;
        }
    }
    let usual = chunks_with.into_iter().max_by_key(|(copies, chunks)| (*chunks, *copies));
    usual.map_or(1, |(copies, _)| copies.clamp(1, 15) as u8)
}

/// The entry of a complete replica in a set. None if it is below the version at which its server joined.
fn entry_in(set: &[Replica], seen: &Seen<'_>) -> Option<Replica> {
    let (cs, copy) = seen;
    let replica = set.iter().find(|replica| replica.cs == *cs && copy.version >= replica.since)?;
    Some(Replica { role: ReplicaRole::Current, ..*replica })
}

/// The set of a chunk: complete replicas that have every acknowledged write.
///
/// A write is acknowledged by all members of a version, and each is at that version by then. So the complete replicas
/// at the highest version found have everything. Lower ones may have it, too: a current replica adopts a version only
/// when it is written at, or told to. The replica set of a version that is not below any of them tells which: a member
/// counts from the version with which it joined, as nothing was acknowledged without it since. Such a set is known from
///
/// - the old state. Members on servers that were not given count only when there is no other: the set may have changed
///   since, and they may have less or more than the others.
/// - the replicas, which are sent the set with each version. Such a set counts only if it includes a replica at the
///   highest version, because an earlier recovery may have lacked that replica.
///
/// The latest set is exact, since a server outside it may have left because it lost data. Without any, the set is the
/// complete replicas at the highest version. The flag is true if the old state knows a later version of which nothing
/// is left, so acknowledged writes may be missing.
fn choose(seen: &[Seen<'_>], old: Option<&Chunk>, elsewhere: &[Replica]) -> (Vec<Replica>, bool) {
    let whole = || seen.iter().filter(|(_, copy)| copy.whole || planted!("recover_trusts_incomplete_copies"));
    let versions = || whole().map(|(_, copy)| copy.version);
    let top = if planted!("recover_takes_old_copies") { versions().min() } else { versions().max() };
    let highest = || whole().filter(move |(_, copy)| Some(copy.version) == top);
    let told = seen.iter().map(|(_, copy)| (copy.set_version, copy.replicas.as_slice()));
    let told = told.filter(|(_, set)| highest().any(|one| entry_in(set, one).is_some()));
    let known = old.map(|old| (old.version, old.replicas.as_slice()));
    let records = known.into_iter().chain(told).filter(|(version, _)| Some(*version) >= top);
    let record = records.max_by_key(|(version, _)| *version).filter(|_| !planted!("recover_trusts_incomplete_copies"));
    if let Some((_, members)) = record {
        let set: Vec<Replica> = whole().filter_map(|one| entry_in(members, one)).collect();
        let set = if set.is_empty() { elsewhere.to_vec() } else { set };
        if !set.is_empty() {
            return (set, false);
        }
    }
    let Some(top) = top else { return (Vec::new(), false) };
    let set = highest().map(|(cs, _)| Replica { cs: *cs, role: ReplicaRole::Current, since: top }).collect();
    (set, old.is_some_and(|old| old.version > top))
}

/// True when a later replica set is known that has none of these servers. Versions alone do not show that, because a
/// current replica may not have adopted the last one yet.
fn are_behind(set: &[Replica], seen: &[Seen<'_>], old: Option<&Chunk>) -> bool {
    let is_member = |(cs, copy): &&Seen<'_>| copy.whole && set.iter().any(|replica| replica.cs == *cs);
    let members = || seen.iter().filter(is_member);
    let Some(found) = members().map(|(_, copy)| copy.version).max() else { return false };
    let known = old.map_or(found, |old| old.version.max(found));
    let is_without = |set: &[Replica]| !members().any(|one| entry_in(set, one).is_some());
    seen.iter().any(|(_, copy)| copy.set_version > known && is_without(&copy.replicas))
}
