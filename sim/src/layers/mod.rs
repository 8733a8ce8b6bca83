//! The workload on volumes with layers (`docs/design/simulator.md`, "Snapshots and clones"), and the state that its
//! tasks share. That state is the simulator's own knowledge: it outlives the clients.

mod admin;
mod ballast;
mod finish;
mod host;
mod rights;
mod stripes;
mod users;

pub(crate) use admin::create_encrypted;
pub(crate) use ballast::{BALLAST, BALLAST_CLIENT};
pub(crate) use host::{Host, Step};
pub(crate) use rights::{PROJECT, SPARE_PROJECT, into_project, key_of};
pub(crate) use stripes::{set_compression, set_scheme};

use crate::checkers::layers::{Content, Cut, History};
use crate::checkers::shadow::{Broken, Invariant};
use crate::stamp::Stamp;
use cairn_env::block::{BlockError, BlockOp, BlockReply};
use cairn_layers::{Cluster, Error, Volume};
use cairn_stdx::Rng;
use cairn_types::{Duration, VolumeId};
use cairn_wire::mds::MdsError;
use cairn_wire::mds::layers::SnapshotInfo;
use cairn_wire::mds::stripes::Encoding;
use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

const SECTOR: usize = 512;
/// Sectors in a chunk.
const CHUNK_SECTORS: usize = 2048;
/// Sectors in use: the last ones of each volume.
const SECTORS: usize = CHUNK_SECTORS + 512;
/// Sizes of volumes. In the larger one the sectors in use span two regions and two pages of the whiteout bitmap.
pub(crate) const SIZES: [u64; 2] = [(SECTORS * SECTOR) as u64, (2 << 30) + ((SECTORS - CHUNK_SECTORS) * SECTOR) as u64];
/// Clients of the workload. The one after them runs the final checks.
pub(crate) const CLIENTS: usize = 4;
/// The client that runs the agent.
pub(crate) const AGENT: usize = 3;

struct VolumeState {
    id: VolumeId,
    /// Cloned by each task that has the volume open or is opening it.
    users: Rc<()>,
    /// When a user last claimed it or wrote to it.
    active_at: u64,
    /// Its deletion has begun.
    is_doomed: bool,
}

struct Snapshot {
    info: SnapshotInfo,
    cut: Cut,
    /// Its deletion has begun.
    is_doomed: bool,
}

pub(crate) struct State {
    pub history: History,
    /// The volumes are in a project, and most clients are limited to it.
    pub has_projects: bool,
    /// The widest scheme, in seeds with erasure coding.
    pub encoding: Option<Encoding>,
    /// The volume that keeps the cluster full, until it is deleted.
    pub ballast: Option<VolumeId>,
    /// The size of the ballast with which the final checks fill the cluster once more.
    pub brim_size: Option<u64>,
    /// Disks have failed, and may have had the only replicas of a block.
    pub may_be_unreadable: bool,
    /// Operations and requests that failed for lack of space.
    refusals: u64,
    rng: Rng,
    /// Byte offset of the sectors in use.
    offset: u64,
    has_faults: bool,
    verbose: bool,
    /// In the order of [`History`].
    volumes: Vec<VolumeState>,
    /// Those that were read in full.
    snapshots: Vec<Snapshot>,
    /// When each snapshot name was requested, and when the request succeeded.
    requests: BTreeMap<String, Range<u64>>,
    /// The content of each clone that was requested, by name.
    clones: BTreeMap<String, Content>,
    rollback: Option<admin::Rollback>,
    /// Writers are at their busiest in this interval.
    burst: Range<u64>,
    /// Cloned by each task but the agent.
    tasks: Rc<()>,
    /// The tasks are to end.
    pub is_stopping: bool,
    /// What the final checks are doing.
    pub stage: &'static str,
    /// The data volumes that are left after the final checks.
    pub remaining: Option<Vec<VolumeId>>,
    pub broken: Option<Broken>,
    /// Writes acknowledged and sectors compared.
    pub work: (u64, u64),
}

impl State {
    pub fn new(rng: Rng, volumes: &[VolumeId], size: u64, has_faults: bool, verbose: bool) -> Self {
        let mut state = Self {
            history: History::default(),
            has_projects: false,
            encoding: None,
            ballast: None,
            brim_size: None,
            may_be_unreadable: false,
            refusals: 0,
            rng,
            offset: size - SIZES[0],
            has_faults,
            verbose,
            volumes: Vec::new(),
            snapshots: Vec::new(),
            requests: BTreeMap::new(),
            clones: BTreeMap::new(),
            rollback: None,
            burst: 0..0,
            tasks: Rc::default(),
            is_stopping: false,
            stage: "",
            remaining: None,
            broken: None,
            work: (0, 0),
        };
        volumes.iter().for_each(|id| state.add_volume(*id, vec![0; SECTORS].into()));
        state
    }

    fn add_volume(&mut self, id: VolumeId, content: Content) {
        self.history.add_volume(content);
        self.volumes.push(VolumeState { id, users: Rc::default(), active_at: 0, is_doomed: false });
    }

    fn index_of(&self, id: VolumeId) -> Option<usize> {
        self.volumes.iter().position(|volume| volume.id == id)
    }

    fn live_volumes(&self) -> Vec<usize> {
        (0..self.volumes.len()).filter(|index| !self.volumes[*index].is_doomed).collect()
    }

    fn live_snapshots(&self) -> Vec<usize> {
        (0..self.snapshots.len()).filter(|index| !self.snapshots[*index].is_doomed).collect()
    }

    fn fail(&mut self, invariant: Invariant, detail: String) {
        self.broken.get_or_insert(Broken { invariant, detail });
    }

    /// Checks the known snapshots of one request.
    fn check_request(&mut self, name: &str) {
        let members = self.snapshots.iter().filter(|snapshot| snapshot.info.label.name == name);
        let cuts: Vec<Cut> = members.map(|snapshot| snapshot.cut.clone()).collect();
        if let Err(what) = self.history.check_cuts(&cuts) {
            self.fail(Invariant::I13, format!("a snapshot is not a consistent cut: {name} of {what}"));
        }
    }

    /// True when every task but the agent has ended, and the ballast is gone.
    pub fn is_idle(&self) -> bool {
        Rc::strong_count(&self.tasks) == 1 && self.ballast.is_none()
    }

    /// What was done, for the report.
    pub fn describe(&self) -> String {
        let refusals =
            if self.refusals > 0 { format!(", {} times out of space", self.refusals) } else { String::new() };
        format!("{} snapshots, {} volumes{refusals}", self.snapshots.len(), self.volumes.len())
    }
}

/// Starts the tasks of a client whose process has just started.
pub(crate) fn start(host: &Host, client: usize, state: &Rc<RefCell<State>>) {
    let backend = host.cluster.backend();
    let tasks = Rc::clone(&state.borrow().tasks);
    let task = || Task {
        cluster: host.cluster.clone(),
        link: Rc::clone(&host.link),
        state: Rc::clone(state),
        _running: Rc::clone(&tasks),
    };
    if client == CLIENTS {
        return backend.spawn(Box::pin(task().finish()));
    }
    if client == AGENT {
        backend.spawn(Box::pin(cairn_layers::jobs::run_agent(host.cluster.clone())))
    } else {
        backend.spawn(Box::pin(task().use_volumes()))
    }
    if let Some(ballast) = state.borrow().ballast.filter(|_| client == BALLAST_CLIENT) {
        backend.spawn(Box::pin(task().keep_full(ballast)));
    }
    if client == AGENT && state.borrow().has_projects {
        backend.spawn(Box::pin(task().change_rights()));
    }
    let encoding = state.borrow().encoding;
    match (encoding, client) {
        (Some(_), AGENT) => {
            backend.spawn(Box::pin(cairn_layers::jobs::run_sealer(host.cluster.clone(), stripes::POLICY)))
        }
        (Some(encoding), 1) => backend.spawn(Box::pin(task().administer_stripes(encoding))),
        _ => {}
    }
    if client.is_multiple_of(2) {
        backend.spawn(Box::pin(task().administer()))
    } else {
        backend.spawn(Box::pin(task().read_snapshots()))
    }
}

/// One activity of a client.
struct Task {
    cluster: Cluster,
    link: Rc<host::Link>,
    state: Rc<RefCell<State>>,
    _running: Rc<()>,
}

impl Task {
    fn state(&self) -> RefMut<'_, State> {
        self.state.borrow_mut()
    }

    fn tick(&self) -> u64 {
        self.state().history.tick(self.link.time())
    }

    fn below(&self, bound: u64) -> u64 {
        self.state().rng.below(bound)
    }

    fn one_in(&self, count: u64) -> bool {
        self.below(count) == 0
    }

    fn pick(&self, among: impl FnOnce(&State) -> Vec<usize>) -> Option<usize> {
        let mut state = self.state();
        let candidates = among(&state);
        state.rng.choose(&candidates).copied()
    }

    fn log(&self, line: &str) {
        self.cluster.backend().log(line);
    }

    async fn sleep(&self, ns: u64) {
        self.cluster.backend().sleep(Duration::from_nanos(ns)).await;
    }

    /// Sleeps for up to `ns`. Returns false when the task is to end.
    async fn pause(&self, ns: u64) -> bool {
        self.sleep(self.below(ns)).await;
        !self.state().is_stopping
    }

    /// No fault of these seeds destroys data. Without faults, requests fail only by conflicts between administrators.
    fn judge(&self, what: &str, error: &Error) {
        let line = format!("{what} failed: {error}");
        let mut state = self.state();
        self.log(&line);
        let lacks_space = matches!(error, Error::Block(BlockError::NoSpace) | Error::Mds(MdsError::NoSpace(_)));
        state.refusals += u64::from(lacks_space);
        match error {
            Error::Block(BlockError::Damaged { .. }) if state.may_be_unreadable => {}
            Error::Block(BlockError::Damaged { .. } | BlockError::OutOfRange { .. }) => {
                state.fail(Invariant::I13, line)
            }
            Error::Mds(MdsError::Refused(_) | MdsError::Held { .. }) => {}
            _ if state.has_faults || error.is_not_found() => {}
            _ => state.fail(Invariant::I17, line),
        }
    }

    fn bytes(&self, sectors: &Range<usize>) -> (u64, u64) {
        (self.state().offset + (sectors.start * SECTOR) as u64, (sectors.len() * SECTOR) as u64)
    }

    /// The values of some sectors.
    async fn read(&self, volume: &Volume, sectors: Range<usize>) -> Result<Vec<usize>, Error> {
        let (offset, len) = self.bytes(&sectors);
        let BlockReply::Data(pieces) = volume.run(BlockOp::Read { offset, len: len as u32 }).await? else {
            panic!("a read was answered without data");
        };
        let bytes = pieces.iter().map(|piece| &piece[..]).collect::<Vec<_>>().concat();
        assert_eq!(bytes.len() as u64, len, "the length of a read");
        let mut state = self.state();
        state.work.1 += sectors.len() as u64;
        let decode = |(sector, bytes): (usize, &[u8])| {
            Stamp::decode(bytes, 0, sector as u64).map(|value| value as usize).map_err(|why| {
                let what = format!("a read returned what nobody wrote: sector {sector}: {why}");
                state.fail(Invariant::I13, what.clone());
                Error::Failed(what)
            })
        };
        sectors.zip(bytes.chunks_exact(SECTOR)).map(decode).collect()
    }
}
