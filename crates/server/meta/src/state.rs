//! The state machine itself: opening, applying, querying, checkpoints and digests.

use crate::command::{Answer, Applied, Command, MetaEffect, Recipient};
use crate::config;
use crate::damage::{self, DamageIndex};
use crate::directory_quotas::{self, DirectoryQuotas};
use crate::monitor::census::Census;
use crate::nodes::topology::TopologyChanges;
use crate::redundancy::background::Budget;
use crate::redundancy::orders::OrderIndex;
use crate::redundancy::placement::{Domains, Slot};
use crate::redundancy::probation::{self, Probation};
use crate::redundancy::queue::QueueHeads;
use crate::storage::keys;
use crate::storage::kv::{BaseKv, Kv, Memtable, Overlay, Pairs};
use crate::storage::record::{Globals, Inode, Server, Session};
use crate::storage::schema::Record;
use cairn_stdx::checksum::crc64;
use cairn_stdx::{limit, planted};
use cairn_types::{ChunkId, ClientId, CsId, InodeId, Level, MdsId, VolumeId};
use cairn_wire::mds::damage::DamageRequest;
use cairn_wire::mds::replicas::ReplicaRequest;
use cairn_wire::mds::services::{Change, ServiceRequest};
use cairn_wire::mds::{Call, CsState, MdsCondition, MdsError, MdsReply, MdsRequest, Push};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Errno values used in answers.
pub(crate) mod errno {
    pub const EPERM: i32 = 1;
    pub const ENOENT: i32 = 2;
    pub const EEXIST: i32 = 17;
    pub const EXDEV: i32 = 18;
    pub const ENOTDIR: i32 = 20;
    pub const EISDIR: i32 = 21;
    pub const EINVAL: i32 = 22;
    pub const EFBIG: i32 = 27;
    pub const ENOSPC: i32 = 28;
    pub const EMLINK: i32 = 31;
    pub const ERANGE: i32 = 34;
    pub const ENAMETOOLONG: i32 = 36;
    pub const ENOTEMPTY: i32 = 39;
    pub const ELOOP: i32 = 40;
    pub const ENODATA: i32 = 61;
    pub const EDQUOT: i32 = 122;
}

/// A text from outside, cut to what fits into an event or a record.
pub(crate) fn short(text: &str) -> String {
    text.chars().take(255).collect()
}

pub(crate) fn posix(errno: i32) -> MdsError {
    MdsError::Posix(errno)
}

/// The deterministic metadata state machine. See the crate documentation.
#[derive(Debug)]
pub struct Meta<K> {
    pub(crate) kv: K,
    pub(crate) globals: Globals,
    /// The highest level that is read here.
    reads: Level,
    /// The store is above it, and was not read.
    pub(crate) too_new: Option<Level>,
    pub(crate) sessions: BTreeMap<ClientId, Session>,
    pub(crate) servers: BTreeMap<CsId, Server>,
    /// Copies with a damaged block, current or such that may be again. Each is replaced, and serves its other blocks
    /// until then.
    pub(crate) damaged: BTreeSet<(ChunkId, CsId)>,
    /// Numbers of the disks of chunk servers that do not have their first one.
    pub(crate) disks: BTreeMap<CsId, u32>,
    /// Metadata servers that something ails.
    pub(crate) ailing: BTreeMap<MdsId, MdsCondition>,
    /// The failure domains of the servers, in their order; found anew when the topology changed.
    pub(crate) domains: OnceCell<Vec<Domains>>,
    /// What placement sees of the servers; rebuilt from `servers` when one of them changed.
    pub(crate) slots: OnceCell<Vec<Slot>>,
    /// Where the lines of the repair queue begin.
    pub(crate) queue_heads: QueueHeads,
    /// Where the orders to chunk servers are.
    pub(crate) orders: OrderIndex,
    pub(crate) quotas: DirectoryQuotas,
    pub(crate) probation: Probation,
    pub(crate) damage: DamageIndex,
    pub(crate) census: Census,
    topology_changes: TopologyChanges,
    /// Somebody waits for the answer to the command being applied.
    pub(crate) is_answering: bool,
    effects: Vec<MetaEffect>,
    /// What the last command changed.
    pub(crate) changes: BTreeSet<Change>,
    map_pushes: BTreeSet<(ClientId, VolumeId)>,
    order_pushes: BTreeSet<CsId>,
    /// Changes made by the command being applied: a refused call makes none.
    writes: u64,
    scratch: Vec<u8>,
    /// A sweep was started by the command being applied; small ones are done at once.
    pub(crate) swept: bool,
}

/// Chunks of a server that changed its state looked at in the same command; the rest is left to ticks.
fn sweep_inline() -> usize {
    limit!(1024, 2)
}

impl<K: Kv> Meta<K> {
    /// Opens the state in `kv`; an empty store is an empty cluster.
    ///
    /// # Panics
    /// When the records are of a later level or damaged: the base store checks its own pages, so this is a bug.
    pub fn open(kv: K) -> Self {
        let meta = Self::open_at(kv, Level::CURRENT);
        assert_eq!(meta.too_new, None, "the metadata state is of a later release");
        meta
    }

    /// Opens the state for a server that knows the levels up to `reads`. A state above is not read:
    /// [`Meta::too_new`] tells, and nothing else may be done with it.
    pub fn open_at(kv: K, reads: Level) -> Self {
        let mut meta = Self {
            kv,
            globals: Globals::default(),
            reads,
            too_new: None,
            sessions: BTreeMap::new(),
            servers: BTreeMap::new(),
            damaged: BTreeSet::new(),
            disks: BTreeMap::new(),
            ailing: BTreeMap::new(),
            domains: OnceCell::new(),
            slots: OnceCell::new(),
            queue_heads: QueueHeads::default(),
            orders: OrderIndex::default(),
            quotas: DirectoryQuotas::default(),
            probation: Probation::default(),
            damage: DamageIndex::default(),
            census: Census::default(),
            topology_changes: TopologyChanges::default(),
            is_answering: true,
            effects: Vec::new(),
            changes: BTreeSet::new(),
            map_pushes: BTreeSet::new(),
            order_pushes: BTreeSet::new(),
            writes: 0,
            scratch: Vec::new(),
            swept: false,
        };
        meta.load();
        meta
    }

    /// Reads the resident records from the store.
    fn load(&mut self) {
        let level = self.kv.view(&[keys::GLOBALS], |bytes| bytes.map(Globals::level_in));
        self.too_new = level.filter(|level| *level > self.reads && !planted!("newer_state_read_as_old"));
        if self.too_new.is_some() {
            return;
        }
        self.globals = self.kv.view(&[keys::GLOBALS], |bytes| bytes.map(decode_record)).unwrap_or_default();
        self.servers.clear();
        self.sessions.clear();
        self.damaged.clear();
        self.disks.clear();
        self.ailing.clear();
        self.domains.take();
        self.slots.take();
        self.queue_heads = QueueHeads::default();
        self.load_orders();
        self.quotas = DirectoryQuotas::load(&self.kv);
        self.probation = Probation::load(&self.kv);
        self.damage = DamageIndex::load(&self.kv);
        for (key, value) in self.kv.scan(&[keys::SERVER], &[keys::SERVER + 1], usize::MAX) {
            let cs = CsId(u32::from_be_bytes(key[1..5].try_into().expect("four bytes")));
            let server = match planted!("newer_state_read_as_old") && self.level() > self.reads {
                // A reader that takes what it finds and leaves what it does not know.
                true => decode_record(&value),
                false => Server::decode(&value, self.level()),
            };
            self.servers.insert(cs, server);
        }
        for (key, _) in self.kv.scan(&[keys::DAMAGED], &[keys::DAMAGED + 1], usize::MAX) {
            let cs = CsId(u32::from_be_bytes(key[1..5].try_into().expect("four bytes")));
            self.damaged.insert((ChunkId(keys::number(&key, 5)), cs));
        }
        for (key, value) in self.kv.scan(&[keys::DISK], &[keys::DISK + 1], usize::MAX) {
            let cs = CsId(u32::from_be_bytes(key[1..5].try_into().expect("four bytes")));
            self.disks.insert(cs, decode_record(&value));
        }
        for (key, value) in self.kv.scan(&keys::one(keys::AILING, 1), &[keys::AILING + 1], usize::MAX) {
            self.ailing.insert(MdsId(keys::number(&key, 1)), decode_record(&value));
        }
        for (key, value) in self.kv.scan(&[keys::SESSION], &[keys::SESSION + 1], usize::MAX) {
            self.sessions.insert(ClientId(keys::number(&key, 1)), decode_record(&value));
        }
        (self.census, self.topology_changes) = Default::default();
        self.topology_changes.note(self.globals.topology_revision, &self.servers, &self.probation);
    }

    /// As [`Meta::apply`], for a command whose answer nobody waits for. The answer may be incomplete.
    pub fn apply_unanswered(&mut self, index: u64, level: Level, command: Command) -> Applied {
        self.is_answering = false;
        let applied = self.apply(index, level, command);
        self.is_answering = true;
        applied
    }

    /// Applies the command at `index` of the log, with its stamp; indexes rise, though not by one (the log has entries
    /// of its own).
    pub fn apply(&mut self, index: u64, level: Level, command: Command) -> Applied {
        assert!(index > self.globals.applied, "index {index} after {}", self.globals.applied);
        self.globals.applied = index;
        self.writes = 0;
        self.changes.clear();
        let has_backlog = self.has_sweep_backlog(&command);
        let reply = self.dispatch(level, command);
        if std::mem::take(&mut self.swept) && !has_backlog {
            self.run_sweeps(sweep_inline());
        }
        directory_quotas::end_command(self);
        self.topology_changes.note(self.globals.topology_revision, &self.servers, &self.probation);
        for (client, volume) in std::mem::take(&mut self.map_pushes) {
            self.push(Recipient::Session(client), Push::MapChanged { volume });
        }
        for cs in std::mem::take(&mut self.order_pushes) {
            self.push(Recipient::Cs(cs), Push::OrdersWaiting);
        }
        Applied { reply, effects: std::mem::take(&mut self.effects) }
    }

    fn dispatch(&mut self, level: Level, command: Command) -> Answer {
        if let Command::Bootstrap { cluster, name, first, wall_ns } = command {
            if self.globals.identity.is_none() {
                self.globals.version = level.0;
            }
            self.globals.wall_ns = wall_ns;
            return self.bootstrap(cluster, name, first);
        }
        if self.globals.identity.is_none() {
            return Err(MdsError::Unavailable("the cluster is not initialised".into()));
        }
        let raises =
            matches!(&command, Command::Call { call, .. } if matches!(call.request, MdsRequest::LevelRaise { .. }));
        assert!(level <= self.level() || raises, "I15: a command of {level} in a cluster at {}", self.level());
        match command {
            Command::Bootstrap { .. } => unreachable!("handled above"),
            Command::Call { call, wall_ns } => {
                self.globals.wall_ns = wall_ns;
                return self.call(call);
            }
            Command::SessionExpired { client } => self.session_end(client, "ended without closing"),
            Command::LeasesFree { client } => self.session_free(client),
            Command::CsSilent { cs, state, wall_ns } => {
                self.globals.wall_ns = wall_ns;
                if !matches!(state, CsState::Inactive | CsState::Offline) {
                    return Err(MdsError::Invalid("an unreachable server is inactive or offline".into()));
                }
                self.cs_silent(cs, state == CsState::Offline);
            }
            Command::MdsVoter { mds, voter, wall_ns } => {
                self.globals.wall_ns = wall_ns;
                self.mds_voter(mds, voter);
            }
            Command::MdsMoved { mds, addr, repository, wall_ns } => {
                self.globals.wall_ns = wall_ns;
                self.mds_moved(mds, addr, &repository);
            }
            Command::MdsLeft { mds, wall_ns } => {
                self.globals.wall_ns = wall_ns;
                self.mds_left(mds);
            }
            Command::Tick { wall_ns } => {
                self.globals.wall_ns = wall_ns;
                self.tick(wall_ns, Budget::of(0, self.level()));
            }
            Command::ShortTick { wall_ns, halvings } => {
                self.globals.wall_ns = wall_ns;
                self.tick(wall_ns, Budget::of(halvings, self.level()));
            }
            Command::MassSilence { silent, servers, seconds, wall_ns } => {
                self.globals.wall_ns = wall_ns;
                let text = format!(
                    "{silent} of {servers} chunk servers do not reach the metadata leader; the cause may be on its \
                     side, so it waits up to {seconds} s before it marks them down"
                );
                self.event(cairn_wire::mds::Severity::Warning, "MDS-4017", text);
            }
            Command::MdsCondition { mds, condition, free, lacks, silent_s, wall_ns } => {
                self.globals.wall_ns = wall_ns;
                self.mds_condition_changed(
                    mds,
                    condition,
                    &crate::nodes::mds_health::Figures { free, lacks, silent_s },
                );
            }
            Command::CsMarks { marks } => {
                for (cs, boot, durable) in marks {
                    self.cs_mark(cs, boot, durable, false)?;
                }
            }
            Command::MdsLeads { mds, term, wall_ns } => {
                self.globals.wall_ns = wall_ns;
                self.mds_leads(mds, term);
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
                self.session_open(kind, host, host_name, purpose, nonce)
            }
            MdsRequest::CsJoin { .. }
            | MdsRequest::CsMark { .. }
            | MdsRequest::CsBusy { .. }
            | MdsRequest::CsHot { .. }
            | MdsRequest::CsHeartbeat { .. }
            | MdsRequest::CsReport { .. }
            | MdsRequest::Replicas(_)
            | MdsRequest::Damage(DamageRequest::Unreadable { .. })
            | MdsRequest::MdsAdd { .. } => self.execute(call.session, call.wall_ns, call.request),
            _ => self.session_call(call),
        }
    }

    /// Executes a call whose session and number were checked. A refused call has changed nothing: should one
    /// have, that is told ([`Meta::tell_half_done`]).
    pub(crate) fn execute(&mut self, client: ClientId, now_ns: u64, request: MdsRequest) -> Answer {
        if let Some(refused) = self.refuse_without_room(&request) {
            return Err(refused);
        }
        self.refuse_if_protected(&request)?;
        self.refuse_if_unencrypted(&request)?;
        directory_quotas::admit(self, &request)?;
        let writes = self.writes;
        let answer = self.execute_inner(client, now_ns, request);
        if let Err(refusal) = &answer
            && self.writes != writes
        {
            self.tell_half_done(refusal);
        }
        directory_quotas::settle(self);
        answer
    }

    fn execute_inner(&mut self, client: ClientId, now_ns: u64, request: MdsRequest) -> Answer {
        use MdsRequest::*;
        match request {
            SessionRevoke { client } => self.session_revoke(client),
            SessionDead { client, nonce } => self.session_dead(client, nonce),
            SetAttr { inode, set } => self.set_attr(client, inode, &set, now_ns),
            Create { parent, name, kind, mode, uid, gid, rdev, lease } => {
                let new = crate::namespace::tree::NewInode { kind, mode, uid, gid, rdev, text: Vec::new() };
                self.create(client, parent, &name, new, lease, now_ns)
            }
            Symlink { parent, name, target, uid, gid } => self.symlink(client, parent, &name, target, uid, gid, now_ns),
            CreateUnnamed(file) => crate::namespace::unnamed::create(self, client, &file, now_ns),
            Link { inode, parent, name } => self.link(inode, parent, &name, now_ns),
            Unlink { parent, name } => self.unlink(parent, &name, now_ns),
            UnlinkIn { parent, name } => {
                self.unlink(parent, &name, now_ns)?;
                Ok(MdsReply::Attr(self.inode(parent)?.attr(parent)))
            }
            Rmdir { parent, name } => self.rmdir(parent, &name, now_ns),
            Rename { parent, name, new_parent, new_name, mode } => {
                self.rename((parent, &name), (new_parent, &new_name), mode, now_ns)
            }
            SetXattr { inode, name, value, exists } => self.set_xattr(inode, &name, value, exists, now_ns),
            RemoveXattr { inode, name } => self.remove_xattr(inode, &name, now_ns),
            OpenHandle { inode } => self.open_handle(client, inode),
            CloseHandle { inode } => self.close_handle(client, inode),
            AttributesSet { inode, pairs } => self.attributes_set(inode, &pairs, now_ns),
            VolumeCreate { name, size, options } => self.volume_create(name, size, &options, now_ns),
            VolumeResize { volume, size, shrink } => self.volume_resize(client, volume, size, shrink, now_ns),
            VolumeDelete { volume } => self.volume_delete(volume).inspect(|_| self.note(Change::Volume(volume))),
            VolumeRename { volume, name } => self.volume_rename(volume, name, now_ns),
            SmallFile(request) => crate::packs::call(self, client, request),
            Quota(request) => directory_quotas::call(self, request),
            LeaseAcquire { volume, mode } => {
                crate::packs::refuse_if_packed(self, InodeId(volume.0))?;
                crate::packs::refuse_unless_writer(self, client, volume)?;
                self.refuse_if_layered(volume)?;
                self.lease_acquire(client, volume, mode).inspect(|_| self.may_write(volume, mode))
            }
            Layer(request) => self.layer_call(client, request),
            Catalog(request) => self.catalog_call(request, now_ns),
            Job(request) => self.job_call(client, request),
            Stripe(request) => self.stripe_call(client, request),
            Service(ServiceRequest::Commit(transaction)) => self.service_commit(client, transaction, &[]),
            Service(ServiceRequest::CommitAudited { transaction, audits }) => {
                self.service_commit(client, transaction, &audits)
            }
            LeaseRelease { leases } => self.lease_release(client, &leases),
            ChunkAllocate { volume, epoch, indexes } => self.chunk_allocate(client, volume, epoch, &indexes, false),
            ChunksFollow { chunks } => crate::redundancy::locality::follow(self, client, &chunks),
            ReplicaFailed { volume, epoch, cs, chunks, answering } => {
                self.replica_failed(client, volume, epoch, cs, &chunks, answering)
            }
            ReplicaSlow { volume, epoch, cs, index, lag_ms } => {
                probation::replica_slow(self, (client, volume, epoch), (cs, index), lag_ms)
            }
            ReadsSlow { cs, lag_ms } => probation::reads_slow(self, client, cs, lag_ms),
            Damage(request) => damage::call(self, client, request),
            ReplicaFull { volume, epoch, cs, chunk } => self.replica_full(client, volume, epoch, cs, chunk),
            ChunkDrop { volume, epoch, index, count } => self.chunk_drop(client, volume, epoch, index, count),
            CsJoin { server, lineage } => self.cs_join(server, lineage),
            CsAbandon { cs } => self.cs_abandon(cs),
            CsReplace { cs, store } => self.cs_replace(cs, store),
            CsMark { cs, boot, durable, stopping } => self.cs_mark(cs, boot, durable, stopping),
            CsBusy { cs, busy } => self.cs_busy(cs, busy),
            CsHot { cs, chunks } => self.cs_hot(cs, &chunks),
            CsMissing { host, repository } => self.cs_missing(host, &repository),
            CsHeard { logs } => self.cs_heard(&logs),
            LevelRaise { level } => self.level_raise(level),
            CsHeartbeat { cs, boot, stats, done, damaged, failed } => {
                let beat = crate::nodes::servers::Heartbeat { boot, stats, done, damaged, failed };
                self.cs_heartbeat(cs, beat)
            }
            CsReport { cs, after, chunks, last } => self.cs_report(cs, after, &chunks, last),
            Replicas(ReplicaRequest::Differences { cs, boot, upto, present, missing }) => {
                self.cs_differences(cs, boot, upto, &present, &missing)
            }
            CsRemove { cs, force, cancel } => self.cs_remove(cs, force, cancel),
            ConfigSet { pairs } => self.config_set(client, &pairs).inspect(|_| self.note(Change::Config)),
            MdsAdd { addr, repository, nonce } => self.mds_add(addr, repository, nonce),
            MdsRemove { mds } => self.mds_remove(mds),
            KvPut { key, value, expected } => self.user_put(&key, value, expected),
            KvDelete { key, expected } => self.user_delete(&key, expected),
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
        if self.globals.identity.is_none() {
            return Err(MdsError::Unavailable("the cluster is not initialised".into()));
        }
        match request {
            Resolve { path } => self.resolve(path),
            Lookup { parent, name } => self.lookup(*parent, name),
            Damage(DamageRequest::List { from }) => damage::listing::list(self, *from),
            CsExamine { cs, volume, index } => self.cs_examine(*cs, *volume, *index),
            GetAttr { inode } => match self.inode(*inode)? {
                // A deleted file may live on as the data volume of a layer.
                record if record.is_hidden() => Err(posix(errno::ENOENT)),
                record => Ok(MdsReply::Attr(record.attr(*inode))),
            },
            Readlink { inode } => self.readlink(*inode),
            ReadDir { inode, cookie, limit, attributes } => self.read_dir(*inode, *cookie, *limit, *attributes),
            Parent { inode } => self.parent(*inode),
            GetXattr { inode, name } => self.get_xattr(*inode, name),
            ListXattr { inode } => self.list_xattr(*inode),
            StatFs => Ok(self.stat_fs()),
            AttributesGet { inode } => self.attributes_get(*inode),
            VolumeGet { name } => self
                .volume_get(name)
                .or_else(|error| self.volume_by_global_id(name).or_else(|| self.volume_by_alias(name)).ok_or(error)),
            Layer(request) => self.layer_query(request),
            Catalog(request) => self.catalog_query(request),
            Job(request) => self.job_query(request),
            Stripe(request) => self.stripe_query(request),
            Service(request) => self.service_query(request),
            SmallFile(request) => crate::packs::query(self, request),
            Quota(request) => directory_quotas::query(self, request),
            VolumeList { after, limit } => Ok(self.volume_list(after, *limit)),
            ChunkMap { volume, index, limit } => self.chunk_map(*volume, *index, *limit),
            Topology => Ok(self.topology(self.cs_infos())),
            TopologySince { revision } => {
                let changed = self.topology_changes.since(*revision);
                Ok(self.topology(changed.map(|cs| self.cs_info(cs)).collect()))
            }
            MdsTopology => Ok(self.topology(Vec::new())),
            VolumesGone { volumes } => {
                let is_gone = |volume: &VolumeId| self.inode(InodeId(volume.0)).is_err();
                Ok(MdsReply::VolumesGone { volumes: volumes.iter().copied().filter(is_gone).collect() })
            }
            Stat => Ok(self.stat()),
            Events { after, limit } => Ok(self.events(*after, *limit)),
            ConfigList => Ok(MdsReply::Pairs(config::list(self.level(), &self.globals.config))),
            KvGet { key } => Ok(self.user_get(key)),
            KvList { prefix, after, limit } => Ok(self.user_list(prefix, after, *limit)),
            other => Err(MdsError::Invalid(format!("not a query: {other:?}"))),
        }
    }

    /// Log index of the last command applied.
    pub fn applied_index(&self) -> u64 {
        self.globals.applied
    }

    /// Digest of every change since the cluster began, in order: equal on all servers at equal index (I11). It costs a
    /// checksum per change and nothing on demand; [`Meta::full_hash`] looks at the state itself.
    pub fn state_hash(&self) -> u64 {
        self.globals.digest
    }

    /// Hash over every record, residents as they are now. Reads everything.
    pub fn full_hash(&self) -> u64 {
        let level = self.level();
        let servers = self.servers.iter().map(|(cs, server)| [encode_plain(cs), server.encode(level)].concat());
        let sessions = self.sessions.iter().map(|(client, session)| encode_plain(&(client, session)));
        let residents =
            servers.chain(sessions).fold(crc64(&encode_plain(&self.globals)), |hash, record| mix(hash, crc64(&record)));
        let is_resident = |key: &[u8]| matches!(key.first(), Some(&(keys::GLOBALS | keys::SERVER | keys::SESSION)));
        let (mut hash, mut from) = (residents, vec![0]);
        loop {
            let page = self.kv.scan(&from, &[u8::MAX], 4096);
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
        let globals = self.encode_record(&self.globals.clone());
        self.kv.put(&[keys::GLOBALS], globals);
        let level = self.level();
        let servers: Vec<_> = self.servers.iter().map(|(cs, server)| (*cs, server.encode(level))).collect();
        for (cs, value) in servers {
            self.kv.put(&keys::server(keys::SERVER, cs), value);
        }
        for (client, session) in &mut self.sessions {
            if std::mem::take(&mut session.dirty) {
                self.kv.put(&keys::one(keys::SESSION, client.0), encode_plain(session));
            }
        }
    }

    /// A page of the state for an image: pairs after `after`, ascending, all tables. Valid from [`Meta::checkpoint`]
    /// until the next [`Meta::apply`]; to stream while commands go on, read a snapshot of the base instead.
    pub fn image_page(&self, after: Option<&[u8]>, limit: usize) -> Pairs {
        let from = after.map_or(vec![0], |key| [key, &[0]].concat());
        self.kv.scan(&from, &[u8::MAX], limit)
    }

    /// The store.
    pub fn kv(&self) -> &K {
        &self.kv
    }

    /// The store, for its upkeep (flush, base). Keys are not to be changed.
    pub fn kv_mut(&mut self) -> &mut K {
        &mut self.kv
    }

    /// Gives the store back, after a checkpoint. Not to be called on a state that is [`Meta::too_new`]: nothing was
    /// read of it, and the checkpoint would put the defaults in the place of what the later release wrote.
    pub fn into_kv(mut self) -> K {
        self.checkpoint();
        self.kv
    }

    // Below: what the other modules build on.

    pub(crate) fn put(&mut self, key: &[u8], value: Vec<u8>) {
        self.writes += 1;
        self.globals.digest = mix(mix(self.globals.digest, crc64(key)), crc64(&value));
        self.note_row(key);
        directory_quotas::note_row(self, key, Some(&value));
        self.kv.put(key, value);
    }

    pub(crate) fn put_record<T: Record>(&mut self, key: &[u8], record: &T) {
        let value = self.encode_record(record);
        self.put(key, value);
    }

    pub(crate) fn delete(&mut self, key: &[u8]) {
        self.writes += 1;
        self.globals.digest = mix(self.globals.digest, crc64(key));
        self.note_row(key);
        directory_quotas::note_row(self, key, None);
        self.kv.delete(key);
    }

    /// Folds something into the digest that is kept in resident records.
    pub(crate) fn digest(&mut self, bytes: &[u8]) {
        self.globals.digest = mix(self.globals.digest, crc64(bytes));
    }

    /// Notes that a resident record changed.
    pub(crate) fn changed(&mut self) {
        self.writes += 1;
    }

    pub(crate) fn record<T: DeserializeOwned>(&self, key: &[u8]) -> Option<T> {
        self.kv.view(key, |bytes| bytes.map(decode_record))
    }

    pub(crate) fn encode_record<T: Record>(&mut self, record: &T) -> Vec<u8> {
        let mut scratch = std::mem::take(&mut self.scratch);
        scratch.clear();
        let scratch = postcard::to_extend(record, scratch).expect("every record can be encoded");
        let exact = scratch.as_slice().to_vec();
        self.scratch = scratch;
        exact
    }

    /// An inode that somebody can still reach: by a name, a handle or a lease. Others are being freed.
    pub(crate) fn inode(&self, inode: InodeId) -> Result<Inode, MdsError> {
        let record: Option<Inode> = self.record(&keys::inode(inode));
        record.filter(|it| !it.is_gone() || self.is_layered_file(inode, it)).ok_or(posix(errno::ENOENT))
    }

    pub(crate) fn put_inode(&mut self, inode: InodeId, record: &Inode) {
        self.note_inode(inode, record);
        self.put_record(&keys::inode(inode), record);
    }

    pub(crate) fn effect(&mut self, effect: MetaEffect) {
        self.effects.push(effect);
    }

    pub(crate) fn push(&mut self, to: Recipient, push: Push) {
        self.effects.push(MetaEffect::Push { to, push });
    }

    /// Tells the holders of a lease, all but `except`, that map entries changed.
    pub(crate) fn push_map_changed(&mut self, volume: VolumeId, inode: &Inode, except: Option<ClientId>) {
        for holder in inode.lease.holders().filter(|holder| Some(*holder) != except) {
            self.map_pushes.insert((holder, volume));
        }
    }

    /// Tells a chunk server that it has orders.
    pub(crate) fn push_orders(&mut self, cs: CsId) {
        self.order_pushes.insert(cs);
    }

    /// The topology changed: everyone may want to know.
    pub(crate) fn topology_changed(&mut self) {
        self.domains.take();
        self.slots.take();
        self.globals.topology_revision += 1;
        self.note(Change::Servers);
        let effect = MetaEffect::Push { to: Recipient::Everyone, push: Push::TopologyChanged };
        if !self.effects.contains(&effect) {
            self.effects.push(effect);
        }
    }

    /// Does something that stands by itself, and does not count as a change: a call that is too much for one command
    /// does a step of its work and is refused, to come again.
    pub(crate) fn in_steps<R>(&mut self, step: impl FnOnce(&mut Self) -> R) -> R {
        let writes = self.writes;
        let result = step(self);
        self.writes = writes;
        result
    }
}

impl<B: BaseKv> Meta<Overlay<B>> {
    /// Reads the state anew from its base, which was replaced by another image; the memtables are dropped.
    pub fn reload(&mut self) {
        self.kv.discard();
        self.load();
    }

    /// Checkpoints and freezes the memtable: what is returned, written to the base, makes it the whole state at the
    /// returned log index. When it is durable, call [`Overlay::flushed`] through [`Meta::kv_mut`].
    pub fn freeze(&mut self) -> (u64, Arc<Memtable>) {
        self.checkpoint();
        (self.globals.applied, self.kv.freeze())
    }
}

/// Decodes a record this state machine wrote.
pub(crate) fn decode_record<T: DeserializeOwned>(bytes: &[u8]) -> T {
    postcard::from_bytes(bytes).expect("a record of the metadata state is damaged")
}

fn encode_plain<T: Serialize>(record: &T) -> Vec<u8> {
    postcard::to_stdvec(record).expect("every record can be encoded")
}

fn mix(hash: u64, word: u64) -> u64 {
    (hash.rotate_left(5) ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}
