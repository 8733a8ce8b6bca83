//! The state machine itself: opening, applying, querying, checkpoints and digests.

use crate::command::{Answer, Applied, Command};
use crate::config;
use crate::damage::{self, DamageIndex};
use crate::directory_quotas::{self, DirectoryQuotas};
use crate::directory_snapshots::{self, DirectorySnapshots};
use crate::jobs;
use crate::layers::{self, lease};
use crate::level;
use crate::monitor::{events, health_events, stat};
use crate::namespace::tree::EntryName;
use crate::namespace::{self, flags, inodes, tree};
use crate::nodes::fleet::Fleet;
use crate::nodes::mds_health::{self, UnhealthyMds};
use crate::nodes::removal;
use crate::nodes::sessions::Sessions;
use crate::nodes::topology::TopologyChanges;
use crate::projects;
use crate::redundancy::background::{self, Budget};
use crate::redundancy::colocation::{self, Colocation};
use crate::redundancy::orders;
use crate::redundancy::probation::Probation;
use crate::redundancy::queue::QueueHeads;
use crate::redundancy::upkeep::Upkeep;
use crate::services;
use crate::storage::keys;
use crate::storage::kv::{BaseKv, Kv, MemKv, Memtable, Overlay, Pairs};
use crate::storage::record::{Globals, Server};
use crate::stripes;
use crate::tx::{Tx, mix};
use crate::userkv;
use crate::volume::{catalog, chunks, details, locks};
use cairn_stdx::checksum::crc64;
use cairn_stdx::{limit, planted};
use cairn_types::{ChunkId, ClientId, CsId, InodeId, Level, MdsId, Timestamp, VolumeId};
use cairn_wire::mds::damage::DamageRequest;
use cairn_wire::mds::replicas::ReplicaRequest;
use cairn_wire::mds::services::{Change, ServiceRequest};
use cairn_wire::mds::{Call, CsState, MdsError, MdsReply, MdsRequest};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::any::Any;
use std::sync::Arc;

const WRONG_STORE: &str = "the state was opened with a store of another type";

/// Errno values used in answers.
pub(crate) mod errno {
    pub const EPERM: i32 = 1;
    pub const ENOENT: i32 = 2;
    pub const EACCES: i32 = 13;
    pub const EBUSY: i32 = 16;
    pub const EEXIST: i32 = 17;
    pub const EXDEV: i32 = 18;
    pub const ENOTDIR: i32 = 20;
    pub const EISDIR: i32 = 21;
    pub const EINVAL: i32 = 22;
    pub const EFBIG: i32 = 27;
    pub const ENOSPC: i32 = 28;
    pub const EROFS: i32 = 30;
    pub const EMLINK: i32 = 31;
    pub const ERANGE: i32 = 34;
    pub const ENAMETOOLONG: i32 = 36;
    pub const ENOTEMPTY: i32 = 39;
    pub const ELOOP: i32 = 40;
    pub const ENODATA: i32 = 61;
    pub const EDQUOT: i32 = 122;
}

/// Truncates external text to what fits into an event or a record.
pub(crate) fn truncated(text: &str) -> String {
    text.chars().take(255).collect()
}

pub(crate) fn posix(errno: i32) -> MdsError {
    MdsError::Posix(errno)
}

/// The deterministic metadata state machine. See the crate documentation.
#[derive(Debug)]
pub struct Meta {
    pub(crate) tx: Tx,
    /// The highest level that this server supports.
    reads: Level,
    /// The level of the store, if it is above `reads`. Nothing was loaded then.
    pub(crate) too_new: Option<Level>,
    pub(crate) sessions: Sessions,
    pub(crate) fleet: Fleet,
    pub(crate) upkeep: Upkeep,
    pub(crate) unhealthy: UnhealthyMds,
    topology_changes: TopologyChanges,
}

/// Chunks that are swept by the command that changes their server's state. Ticks sweep the rest.
fn sweep_inline() -> usize {
    limit!(1024, 2)
}

impl Meta {
    /// Opens the state in `kv`; an empty store is an empty cluster.
    ///
    /// # Panics
    /// When the records are of a later level or damaged: the base store checks its own pages, so this is a bug.
    pub fn open(kv: impl Kv) -> Self {
        let meta = Self::open_at(Box::new(kv), Level::CURRENT);
        assert_eq!(meta.too_new, None, "the metadata state is of a later release");
        meta
    }

    /// Opens the state for a server that supports the levels up to `reads`. A newer state is not loaded, and only
    /// [`Meta::too_new`] may be called on it.
    pub fn open_at(kv: Box<dyn Kv>, reads: Level) -> Self {
        let mut meta = Self {
            tx: Tx::new(kv),
            reads,
            too_new: None,
            sessions: Sessions::new(),
            fleet: Fleet::default(),
            upkeep: Upkeep::default(),
            unhealthy: UnhealthyMds::new(),
            topology_changes: TopologyChanges::default(),
        };
        meta.load();
        meta
    }

    /// Reads the resident records from the store.
    fn load(&mut self) {
        let level = self.tx.kv().map_value(&[keys::GLOBALS], Globals::level_in);
        self.too_new = level.filter(|level| *level > self.reads && !planted!("newer_state_read_as_old"));
        if self.too_new.is_some() {
            return;
        }
        self.tx.globals = self.tx.record(&[keys::GLOBALS]).unwrap_or_default();
        self.fleet.servers.clear();
        self.sessions.clear();
        self.upkeep.damaged.clear();
        self.fleet.disks.clear();
        self.unhealthy.clear();
        self.fleet.domains.take();
        self.fleet.slots.take();
        self.upkeep.queue_heads = QueueHeads::default();
        orders::load_orders(&mut self.tx, &mut self.upkeep);
        self.tx.quotas = DirectoryQuotas::load(self.tx.kv());
        self.tx.snapshots = DirectorySnapshots::load(self.tx.kv());
        self.fleet.probation = Probation::load(self.tx.kv());
        self.fleet.reach = crate::redundancy::reach::Reach::load(self.tx.kv());
        self.fleet.colocation = Colocation::load(self.tx.kv());
        self.upkeep.damage = DamageIndex::load(self.tx.kv());
        for (key, value) in self.tx.kv().scan_table(keys::SERVER, usize::MAX) {
            let cs = CsId(u32::from_be_bytes(key[1..5].try_into().expect("four bytes")));
            let server = if planted!("newer_state_read_as_old") && self.level() > self.reads {
                // The planted bug ignores the fields of later levels.
                decode_record(&value)
            } else {
                Server::decode(&value, self.level())
            };
            self.fleet.servers.insert(cs, server);
        }
        for (key, _) in self.tx.kv().scan_table(keys::DAMAGED, usize::MAX) {
            let cs = CsId(u32::from_be_bytes(key[1..5].try_into().expect("four bytes")));
            self.upkeep.damaged.insert((ChunkId(keys::number(&key, 5)), cs));
        }
        for (key, value) in self.tx.kv().scan_table(keys::DISK, usize::MAX) {
            let cs = CsId(u32::from_be_bytes(key[1..5].try_into().expect("four bytes")));
            self.fleet.disks.insert(cs, decode_record(&value));
        }
        for (key, value) in self.tx.kv().scan(&keys::one(keys::MDS_HEALTH, 1), &[keys::MDS_HEALTH + 1], usize::MAX) {
            self.unhealthy.insert(MdsId(keys::number(&key, 1)), decode_record(&value));
        }
        for (key, value) in self.tx.kv().scan_table(keys::SESSION, usize::MAX) {
            self.sessions.insert(ClientId(keys::number(&key, 1)), decode_record(&value));
        }
        projects::table::load(&mut self.tx, &mut self.sessions);
        self.upkeep.census = Default::default();
        self.upkeep.archive = crate::archive::load(&self.tx);
        self.topology_changes = TopologyChanges::default();
        self.topology_changes.note(self.tx.globals.topology_revision, &self.fleet.servers, &self.fleet.probation);
    }

    /// As [`Meta::apply`], for a command whose answer nobody waits for. The answer may be incomplete.
    pub fn apply_unanswered(&mut self, index: u64, level: Level, command: Command) -> Applied {
        self.tx.is_answering = false;
        let applied = self.apply(index, level, command);
        self.tx.is_answering = true;
        applied
    }

    /// Applies the command at `index` of the log, with its stamp; indexes rise, though not by one (the log has entries
    /// of its own).
    pub fn apply(&mut self, index: u64, level: Level, command: Command) -> Applied {
        self.tx.begin_command(index);
        let has_backlog = background::has_sweep_backlog(&self.tx, &self.fleet, &command);
        let reply = self.dispatch(level, command);
        if std::mem::take(&mut self.tx.swept) && !has_backlog {
            self.sweeps().run_sweeps(sweep_inline());
        }
        directory_quotas::end_command(&mut self.tx);
        self.topology_changes.note(self.tx.globals.topology_revision, &self.fleet.servers, &self.fleet.probation);
        Applied { reply, effects: self.tx.take_effects() }
    }

    fn dispatch(&mut self, level: Level, command: Command) -> Answer {
        if let Command::Bootstrap { cluster, name, first, wall_ns } = command {
            if self.tx.globals.identity.is_none() {
                self.tx.globals.version = level.0;
            }
            self.tx.globals.wall_ns = wall_ns;
            return self.bootstrap(cluster, name, first);
        }
        if self.tx.globals.identity.is_none() {
            return Err(MdsError::Unavailable("the cluster is not initialised".into()));
        }
        let raises =
            matches!(&command, Command::Call { call, .. } if matches!(call.request, MdsRequest::LevelRaise { .. }));
        assert!(level <= self.level() || raises, "I15: a command of {level} in a cluster at {}", self.level());
        match command {
            Command::Bootstrap { .. } => unreachable!("handled above"),
            Command::Call { call, wall_ns } => {
                self.tx.globals.wall_ns = wall_ns;
                return self.call(call);
            }
            Command::OpenLimited { key, call, wall_ns } => {
                self.tx.globals.wall_ns = wall_ns;
                let MdsRequest::SessionOpen { kind, host, host_name, purpose, nonce } = call.request else {
                    return Err(MdsError::Invalid("the command opens no session".into()));
                };
                return self.session_handler().session_open(kind, host, host_name, purpose, nonce, Some(key));
            }
            Command::SessionExpired { client } => self.session_handler().session_end(client, "ended without closing"),
            Command::LeasesFree { client } => self.session_handler().session_free(client),
            Command::CsSilent { cs, state, wall_ns } => {
                self.tx.globals.wall_ns = wall_ns;
                if !matches!(state, CsState::Inactive | CsState::Offline) {
                    return Err(MdsError::Invalid("an unreachable server is inactive or offline".into()));
                }
                self.nodes().cs_silent(cs, state == CsState::Offline);
            }
            Command::MdsVoter { mds, voter, wall_ns } => {
                self.tx.globals.wall_ns = wall_ns;
                self.membership().mds_voter(mds, voter);
            }
            Command::MdsMoved { mds, addr, repository, wall_ns } => {
                self.tx.globals.wall_ns = wall_ns;
                self.membership().mds_moved(mds, addr, &repository);
            }
            Command::MdsLeft { mds, wall_ns } => {
                self.tx.globals.wall_ns = wall_ns;
                self.membership().mds_left(mds);
            }
            Command::Tick { wall_ns } => {
                self.tx.globals.wall_ns = wall_ns;
                self.tick(wall_ns, Budget::of(0, self.level()));
            }
            Command::ShortTick { wall_ns, halvings } => {
                self.tx.globals.wall_ns = wall_ns;
                self.tick(wall_ns, Budget::of(halvings, self.level()));
            }
            Command::MassSilence { silent, servers, seconds, wall_ns } => {
                self.tx.globals.wall_ns = wall_ns;
                let text = format!(
                    "{silent} of {servers} chunk servers do not reach the metadata leader; the cause may be on its \
                     side, so it waits up to {seconds} s before it marks them down"
                );
                self.tx.event(cairn_wire::mds::Severity::Warning, "MDS-4017", text);
            }
            Command::MdsCondition { mds, condition, free, lacks, silent_s, wall_ns } => {
                self.tx.globals.wall_ns = wall_ns;
                self.membership().mds_condition_changed(
                    mds,
                    condition,
                    &crate::nodes::mds_health::Figures { free, lacks, silent_s },
                );
            }
            Command::FailingPaths(paths) => self.probation().set_failing_paths(paths),
            Command::ReplaceReplicas { volume, cs } => self.probation().replace_unreachable(volume, cs),
            Command::MdsLostWrites { mds, loss, wall_ns } => {
                self.tx.globals.wall_ns = wall_ns;
                crate::nodes::lost_writes::record(&mut self.tx, mds, loss);
            }
            Command::CsMarks { marks } => {
                for (cs, boot, durable) in marks {
                    self.nodes().cs_mark(cs, boot, durable, false)?;
                }
            }
            Command::MdsLeads { mds, term, wall_ns } => {
                self.tx.globals.wall_ns = wall_ns;
                self.membership().mds_leads(mds, term);
            }
        }
        Ok(MdsReply::Done)
    }

    fn call(&mut self, call: Call) -> Answer {
        if call.request.is_read() {
            return self.query(&call.request);
        }
        match call.request {
            MdsRequest::SessionOpen { kind, host, host_name, purpose, nonce } => {
                self.session_handler().session_open(kind, host, host_name, purpose, nonce, None)
            }
            MdsRequest::CsJoin { .. }
            | MdsRequest::CsMark { .. }
            | MdsRequest::CsBusy { .. }
            | MdsRequest::CsHot { .. }
            | MdsRequest::CsHeartbeat { .. }
            | MdsRequest::CsReport { .. }
            | MdsRequest::Replicas(_)
            | MdsRequest::Damage(DamageRequest::Unreadable { .. })
            | MdsRequest::MdsAdd { .. } => {
                self.execute(call.session, Timestamp::from_nanos(call.wall_ns), call.request)
            }
            _ => self.session_call(call),
        }
    }

    /// The checks that come before every changing call.
    pub(crate) fn admit(&self, request: &MdsRequest) -> Result<(), MdsError> {
        if let Some(refused) = mds_health::refuse_without_space(&self.tx, &self.sessions, &self.unhealthy, request) {
            return Err(refused);
        }
        flags::refuse_if_protected(&self.tx, request)?;
        namespace::storage::refuse_if_unencrypted(&self.tx, request)?;
        projects::trees::admit(&self.tx, request)?;
        directory_quotas::admit(&self.tx, request)?;
        directory_snapshots::admit(&self.tx, request)
    }

    /// Executes a call whose session and number were checked. A refused call must change nothing, and an event reports
    /// it if it did.
    pub(crate) fn execute(&mut self, client: ClientId, now: Timestamp, request: MdsRequest) -> Answer {
        self.admit(&request)?;
        let writes = self.tx.writes();
        let answer = self.execute_inner(client, now, request);
        if let Err(refusal) = &answer
            && self.tx.writes() != writes
        {
            health_events::log_partial_call(&mut self.tx, refusal);
        }
        directory_quotas::settle(&mut self.tx);
        answer
    }

    fn execute_inner(&mut self, client: ClientId, now: Timestamp, request: MdsRequest) -> Answer {
        use MdsRequest::*;
        match request {
            SessionRevoke { client } => self.session_handler().session_revoke(client),
            SessionDead { client, nonce } => self.session_handler().session_dead(client, nonce),
            SetAttr { inode, set } => self.namespace().set_attr(client, inode, &set, now),
            Create { parent, name, kind, mode, uid, gid, rdev, lease } => {
                let new = crate::namespace::tree::NewInode { kind, mode, uid, gid, rdev, text: Vec::new() };
                self.namespace().create(client, parent, &name, new, lease, now)
            }
            CreateWith { parent, name, kind, mode, uid, gid, rdev, lease, presets } => {
                let new = crate::namespace::tree::NewInode { kind, mode, uid, gid, rdev, text: Vec::new() };
                self.namespace().create_with(client, EntryName { parent, name: &name }, new, *presets, lease, now)
            }
            Symlink { parent, name, target, uid, gid } => {
                self.namespace().symlink(client, parent, &name, target, uid, gid, now)
            }
            CreateUnnamed(file) => crate::namespace::unnamed::create(&mut self.namespace(), client, &file, now),
            Link { inode, parent, name } => self.namespace().link(inode, parent, &name, now),
            Unlink { parent, name } => self.namespace().unlink(parent, &name, now),
            UnlinkIn { parent, name } => {
                self.namespace().unlink(parent, &name, now)?;
                Ok(MdsReply::Attr(self.tx.inode(parent)?.attr(parent)))
            }
            Rmdir { parent, name } => self.namespace().rmdir(parent, &name, now),
            Rename { parent, name, new_parent, new_name, mode } => self.namespace().rename(
                EntryName { parent, name: &name },
                EntryName { parent: new_parent, name: &new_name },
                mode,
                now,
            ),
            SetXattr { inode, name, value, exists } => self.namespace().set_xattr(inode, &name, value, exists, now),
            RemoveXattr { inode, name } => self.namespace().remove_xattr(inode, &name, now),
            OpenHandle { inode } => self.namespace().open_handle(client, inode),
            CloseHandle { inode } => self.namespace().close_handle(client, inode),
            AttributesSet { inode, pairs } => self.volumes().attributes_set(inode, &pairs, now),
            VolumeCreate { name, size, options } => self.volumes().volume_create(name, size, &options, now),
            VolumeResize { volume, size, shrink } => self.volumes().volume_resize(client, volume, size, shrink, now),
            VolumeDelete { volume } => {
                self.volumes().volume_delete(volume).inspect(|_| self.tx.note(Change::Volume(volume)))
            }
            VolumeRename { volume, name } => self.volumes().volume_rename(volume, name, now),
            SmallFile(request) => crate::packs::call(self, client, request),
            Project(request) => projects::call(self, client, request),
            Archive(cairn_wire::mds::archive::ArchiveRequest::Create) => self.create_archive(),
            Quota(request) => directory_quotas::call(&mut self.tx, &self.sessions, request),
            DirectorySnapshot(request) => directory_snapshots::call(self, client, request),
            LeaseAcquire { volume, mode } => {
                crate::packs::refuse_if_packed(&self.tx, InodeId(volume.0))?;
                crate::packs::refuse_unless_writer(&self.tx, client, volume)?;
                lease::refuse_if_layered(&self.tx, volume)?;
                self.leases().lease_acquire(client, volume, mode).inspect(|_| self.volumes().may_write(volume, mode))
            }
            Layer(request) => self.layers().layer_call(client, request),
            Catalog(request) => self.volumes().catalog_call(request, now),
            Job(request) => self.job_calls().job_call(client, request),
            Stripe(request) => self.stripes().stripe_call(client, request),
            Service(ServiceRequest::Commit(transaction)) => {
                services::service_commit(&mut self.tx, &self.sessions, client, transaction, &[])
            }
            Service(ServiceRequest::CommitAudited { transaction, audits }) => {
                services::service_commit(&mut self.tx, &self.sessions, client, transaction, &audits)
            }
            LeaseRelease { leases } => self.leases().lease_release(client, &leases),
            ChunkAllocate { volume, epoch, indexes } => {
                self.volumes().chunk_allocate(client, volume, epoch, &indexes, false)
            }
            ChunksFollow { chunks } => crate::redundancy::locality::follow(&mut self.redundancy(), client, &chunks),
            ReplicaFailed { volume, epoch, cs, chunks, answering } => {
                self.volumes().replica_failed(client, volume, epoch, cs, &chunks, answering)
            }
            ReplicaSlow { volume, epoch, cs, index, lag_ms } => {
                self.probation().replica_slow(client, volume, epoch, cs, index, lag_ms)
            }
            ReadsSlow { cs, lag_ms } => self.probation().reads_slow(client, cs, lag_ms),
            Damage(request) => self.damage().call(client, request),
            ChunkWrite { volume, epoch, index } => self.volumes().chunk_write(client, volume, epoch, index),
            Clock(cairn_wire::mds::clocks::ClockRequest::Confirm) => crate::clock_steps::confirm(&mut self.tx),
            ReplicaFull { volume, epoch, cs, chunk } => {
                self.redundancy().replica_full(client, volume, epoch, cs, chunk)
            }
            ChunkDrop { volume, epoch, index, count } => self.volumes().chunk_drop(client, volume, epoch, index, count),
            CsJoin { server, lineage } => self.nodes().cs_join(server, lineage),
            CsAbandon { cs } => self.nodes().cs_abandon(cs),
            CsReplace { cs, store } => self.nodes().cs_replace(cs, store),
            CsMark { cs, boot, durable, stopping } => self.nodes().cs_mark(cs, boot, durable, stopping),
            CsBusy { cs, busy } => self.redundancy().cs_busy(cs, busy),
            CsHot { cs, chunks } => self.redundancy().cs_hot(cs, &chunks),
            CsMissing { host, repository } => {
                health_events::cs_missing(&mut self.tx, &mut self.fleet, host, &repository)
            }
            CsHeard { logs } => self.nodes().cs_heard(&logs),
            // Disks may have moved while an earlier release ran.
            LevelRaise { level } => level::raise_and_migrate(&mut self.tx, &self.sessions, level)
                .inspect(|_| colocation::schedule(&mut self.tx, &mut self.fleet, None)),
            CsHeartbeat { cs, boot, stats, done, damaged, failed } => {
                let beat = crate::nodes::servers::Heartbeat { boot, stats, done, damaged, failed };
                self.nodes().cs_heartbeat(cs, beat)
            }
            CsReport { cs, after, chunks, last } => self.nodes().cs_report(cs, after, &chunks, last),
            Replicas(ReplicaRequest::Differences { cs, boot, upto, present, missing }) => {
                self.nodes().cs_differences(cs, boot, upto, &present, &missing)
            }
            CsRemove { cs, force, cancel } => self.nodes().cs_remove(cs, force, cancel),
            ConfigSet { pairs } => config::config_set(&mut self.tx, &self.sessions, &mut self.fleet, client, &pairs)
                .inspect(|_| {
                    self.tx.note(Change::Config);
                    colocation::config_changed(&mut self.tx, &mut self.fleet, &pairs);
                }),
            MdsAdd { addr, repository, nonce } => self.membership().mds_add(addr, repository, nonce),
            MdsRemove { mds } => self.membership().mds_remove(mds),
            KvPut { key, value, expected } => userkv::user_put(&mut self.tx, &key, value, expected),
            KvDelete { key, expected } => userkv::user_delete(&mut self.tx, &key, expected),
            request => Err(MdsError::Invalid(format!("not a changing call: {request:?}"))),
        }
    }

    /// Answers a call that changes nothing, from the state as it is: the shell has made sure that it is new enough.
    ///
    /// # Errors
    /// [`MdsError`] as the call says; [`MdsError::Invalid`] for calls that change something and for
    /// [`MdsRequest::MdsStatus`], which only the shell can answer.
    pub fn query(&self, request: &MdsRequest) -> Answer {
        use MdsRequest::*;
        if self.tx.globals.identity.is_none() {
            return Err(MdsError::Unavailable("the cluster is not initialised".into()));
        }
        match request {
            Resolve { path } => tree::resolve(&self.tx, path),
            Lookup { parent, name } => tree::lookup(&self.tx, *parent, name),
            Damage(DamageRequest::List { from }) => damage::listing::list(&self.tx, &self.fleet, &self.upkeep, *from),
            Risk(request) => {
                Ok(MdsReply::Risk(crate::monitor::risks::query(&self.tx, &self.fleet, &self.upkeep, request)))
            }
            CsExamine { cs, volume, index } => {
                removal::cs_examine(&self.tx, &self.fleet, &self.upkeep, *cs, *volume, *index)
            }
            GetAttr { inode } => match self.tx.inode(*inode)? {
                // A deleted file may live on as the data volume of a layer.
                record if record.is_hidden() => Err(posix(errno::ENOENT)),
                record => Ok(MdsReply::Attr(record.attr(*inode))),
            },
            Readlink { inode } => tree::readlink(&self.tx, *inode),
            ReadDir { inode, cookie, limit, attributes } => {
                tree::read_dir(&self.tx, *inode, *cookie, *limit, *attributes)
            }
            Parent { inode } => tree::parent(&self.tx, *inode),
            GetXattr { inode, name } => inodes::get_xattr(&self.tx, *inode, name),
            ListXattr { inode } => inodes::list_xattr(&self.tx, *inode),
            StatFs => Ok(stat::stat_fs(&self.tx, &self.fleet)),
            AttributesGet { inode } => catalog::attributes_get(&self.tx, *inode),
            VolumeGet { name } => catalog::volume_get(&self.tx, &self.sessions, name).or_else(|error| {
                locks::volume_by_alias(&self.tx, &self.sessions, name)
                    .or_else(|| catalog::volume_by_global_id(&self.tx, &self.sessions, name))
                    .ok_or(error)
            }),
            Layer(request) => layers::query::layer_query(&self.tx, &self.sessions, &self.fleet, request),
            Catalog(request) => details::catalog_query(&self.tx, &self.sessions, request),
            Job(request) => jobs::job_query(&self.tx, &self.sessions, &self.fleet, request),
            Stripe(request) => stripes::stripe_query(&self.tx, &self.sessions, &self.fleet, &self.upkeep, request),
            Service(request) => services::service_query(&self.tx, &self.sessions, request),
            SmallFile(request) => crate::packs::query(&self.tx, &self.sessions, &self.fleet, request),
            Quota(request) => directory_quotas::query(&self.tx, request),
            Project(request) => projects::query(self, request),
            DirectorySnapshot(request) => directory_snapshots::query(&self.tx, &self.sessions, request),
            VolumeList { after, limit } => Ok(catalog::volume_list(&self.tx, &self.sessions, after, *limit)),
            ChunkMap { volume, index, limit } => chunks::chunk_map(&self.tx, &self.fleet, *volume, *index, *limit),
            Topology => Ok(stat::topology(&self.tx, &self.fleet, self.cs_infos())),
            TopologySince { revision } => {
                let changed = self.topology_changes.since(*revision);
                Ok(stat::topology(&self.tx, &self.fleet, changed.map(|cs| stat::cs_info(&self.fleet, cs)).collect()))
            }
            MdsTopology => Ok(stat::topology(&self.tx, &self.fleet, Vec::new())),
            VolumesGone { volumes } => {
                let is_gone = |volume: &VolumeId| self.tx.inode(InodeId(volume.0)).is_err();
                Ok(MdsReply::VolumesGone { volumes: volumes.iter().copied().filter(is_gone).collect() })
            }
            Stat => Ok(self.stat()),
            Events { after, limit } => Ok(events::events(&self.tx, *after, *limit)),
            ConfigList => Ok(MdsReply::Pairs(config::list(self.level(), &self.tx.globals.config))),
            KvGet { key } => Ok(userkv::user_get(&self.tx, key)),
            KvList { prefix, after, limit } => Ok(userkv::user_list(&self.tx, prefix, after, *limit)),
            other => Err(MdsError::Invalid(format!("not a query: {other:?}"))),
        }
    }

    /// Log index of the last command applied.
    pub fn applied_index(&self) -> u64 {
        self.tx.globals.applied
    }

    /// Digest of every change since the cluster began, in order: equal on all servers at equal index (I11). It costs a
    /// checksum per change and nothing on demand; [`Meta::full_hash`] examines the state itself.
    pub fn state_hash(&self) -> u64 {
        self.tx.globals.digest
    }

    /// A hash over every record, including those that are kept in memory. It reads the whole state.
    pub fn full_hash(&self) -> u64 {
        let level = self.level();
        let servers = self.fleet.servers.iter().map(|(cs, server)| [encode_plain(cs), server.encode(level)].concat());
        let sessions = self.sessions.iter().map(|(client, session)| encode_plain(&(client, session)));
        let residents = servers
            .chain(sessions)
            .fold(crc64(&encode_plain(&self.tx.globals)), |hash, record| mix(hash, crc64(&record)));
        let is_resident = |key: &[u8]| matches!(key.first(), Some(&(keys::GLOBALS | keys::SERVER | keys::SESSION)));
        let mut hash = residents;
        let mut from = vec![0];
        loop {
            let page = self.tx.kv().scan(&from, &[u8::MAX], 4096);
            let Some((last, _)) = page.last() else { return hash };
            from = last.clone();
            from.push(0);
            for (key, value) in page.iter().filter(|(key, _)| !is_resident(key)) {
                hash = mix(mix(hash, crc64(key)), crc64(value));
            }
        }
    }

    /// Writes the resident records (counters, sessions, chunk servers) to the store, which is the whole state at
    /// [`Meta::applied_index`] afterwards. To be called before the store is frozen or copied.
    pub fn checkpoint(&mut self) {
        let globals = self.tx.encode_record(&self.tx.globals.clone());
        self.tx.kv_mut().put(&[keys::GLOBALS], globals);
        let level = self.level();
        let servers: Vec<_> = self.fleet.servers.iter().map(|(cs, server)| (*cs, server.encode(level))).collect();
        for (cs, value) in servers {
            self.tx.kv_mut().put(&keys::server(keys::SERVER, cs), value);
        }
        for (client, session) in &mut self.sessions {
            if std::mem::take(&mut session.dirty) {
                self.tx.kv_mut().put(&keys::one(keys::SESSION, client.0), encode_plain(session));
            }
        }
    }

    /// A page of the state for an image: pairs after `after`, ascending, all tables. Valid from [`Meta::checkpoint`]
    /// until the next [`Meta::apply`]; to stream while commands continue, read a snapshot of the base instead.
    pub fn image_page(&self, after: Option<&[u8]>, limit: usize) -> Pairs {
        let from = after.map_or(vec![0], |key| [key, &[0]].concat());
        self.tx.kv().scan(&from, &[u8::MAX], limit)
    }

    pub fn kv(&self) -> &dyn Kv {
        self.tx.kv()
    }

    /// The store as its own type. Panics unless the state was opened with an `S`.
    pub fn kv_as<S: Kv>(&self) -> &S {
        let kv: &dyn Any = self.tx.kv();
        kv.downcast_ref().expect(WRONG_STORE)
    }

    /// As [`Meta::kv_as`], to flush the store or replace its base. The caller must not change keys.
    pub fn kv_mut<S: Kv>(&mut self) -> &mut S {
        let kv: &mut dyn Any = self.tx.kv_mut();
        kv.downcast_mut().expect(WRONG_STORE)
    }

    /// Checkpoints and returns the store. Do not call it on a state that is [`Meta::too_new`], because the checkpoint
    /// would overwrite the newer records with defaults.
    ///
    /// # Panics
    /// Unless the state was opened with a [`MemKv`].
    pub fn into_kv(mut self) -> MemKv {
        self.checkpoint();
        let kv: Box<dyn Any> = self.tx.into_kv();
        *kv.downcast().expect(WRONG_STORE)
    }

    /// Reads the state again from its base, which was replaced by another image; the memtables are dropped.
    pub fn reload<B: BaseKv>(&mut self) {
        self.kv_mut::<Overlay<B>>().discard();
        self.load();
    }

    /// Checkpoints and freezes the memtable. With the returned changes, the base is the whole state at the returned log
    /// index. When they are durable, call [`Overlay::flushed`] through [`Meta::kv_mut`].
    pub fn freeze<B: BaseKv>(&mut self) -> (u64, Arc<Memtable>) {
        self.checkpoint();
        (self.tx.globals.applied, self.kv_mut::<Overlay<B>>().freeze())
    }
}

/// Decodes a record this state machine wrote. It is not inlined, so each type has one decoder.
#[inline(never)]
pub(crate) fn decode_record<T: DeserializeOwned>(bytes: &[u8]) -> T {
    postcard::from_bytes(bytes).expect("a record of the metadata state is damaged")
}

fn encode_plain<T: Serialize>(record: &T) -> Vec<u8> {
    postcard::to_vec(record).expect("every record can be encoded")
}
