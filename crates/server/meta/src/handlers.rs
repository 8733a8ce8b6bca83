//! One handler for each concern that changes the state. A handler lives for one call and borrows the parts of [`Meta`]
//! that its concern needs. Its methods are in the concern's modules; here is what it may touch, and whom it may call.
//!
//! The handlers are listed from the bottom up, and each calls only those before it. The exception is the six from
//! leases to packs, which call each other: to free one of their objects frees the others that it held.
//!
//! Read-only queries are plain functions of the parts that they read. So are the few helpers that a lower handler needs
//! from a higher one.

use crate::nodes::fleet::Fleet;
use crate::nodes::mds_health::UnhealthyMds;
use crate::nodes::sessions::Sessions;
use crate::redundancy::upkeep::Upkeep;
use crate::state::Meta;
use crate::tx::Tx;

/// A part that a handler can only read, and passes on to the handlers that change it.
pub(crate) struct ReadOnly<'a, T>(&'a mut T);

impl<T> std::ops::Deref for ReadOnly<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0
    }
}

/// Lends a part to a handler. It is private, so nothing else gets past a [`ReadOnly`].
trait Lend<T> {
    fn lend(&mut self) -> &mut T;
}

impl<T> Lend<T> for T {
    fn lend(&mut self) -> &mut T {
        self
    }
}

impl<T> Lend<T> for &mut T {
    fn lend(&mut self) -> &mut T {
        self
    }
}

impl<T> Lend<T> for ReadOnly<'_, T> {
    fn lend(&mut self) -> &mut T {
        self.0
    }
}

/// Defines the method that builds a handler from the parts of its caller.
macro_rules! accessor {
    (chunks) => { accessor!(chunks -> ChunkHandler: changes fleet, changes upkeep); };
    (jobs) => { accessor!(jobs -> JobHandler: reads sessions); };
    (membership) => { accessor!(membership -> MembershipHandler: changes fleet, changes unhealthy); };
    (damage) => { accessor!(damage -> DamageHandler: changes fleet, changes upkeep); };
    (redundancy) => { accessor!(redundancy -> RedundancyHandler: reads sessions, changes fleet, passes upkeep); };
    (probation) => { accessor!(probation -> ProbationHandler: reads sessions, changes fleet, passes upkeep); };
    (nodes) => { accessor!(nodes -> NodeHandler: reads sessions, changes fleet, passes upkeep); };
    (leases) => { accessor!(leases -> LeaseHandler: changes sessions, passes fleet, passes upkeep); };
    (volumes) => { accessor!(volumes -> VolumeHandler: passes sessions, passes fleet, passes upkeep); };
    (layers) => { accessor!(layers -> LayerHandler: passes sessions, passes fleet, passes upkeep); };
    (stripes) => { accessor!(stripes -> StripeHandler: passes sessions, passes fleet, passes upkeep); };
    (namespace) => { accessor!(namespace -> NamespaceHandler: passes sessions, passes fleet, passes upkeep); };
    (packs) => { accessor!(packs -> PackHandler: passes sessions, passes fleet, passes upkeep); };
    (session_handler) => {
        accessor!(session_handler -> SessionHandler: changes sessions, passes fleet, passes upkeep);
    };
    (sweeps) => { accessor!(sweeps -> SweepHandler: passes sessions, passes fleet, passes upkeep); };
    (job_calls) => { accessor!(job_calls -> JobCallHandler: passes sessions, passes fleet, passes upkeep); };
    ($name:ident -> $handler:ident: $($access:ident $part:ident),+) => {
        pub(crate) fn $name(&mut self) -> $handler<'_> {
            $handler { tx: Lend::lend(&mut self.tx), $($part: accessor!(@$access self.$part)),+ }
        }
    };
    (@changes $part:expr) => { Lend::lend(&mut $part) };
    (@passes $part:expr) => { ReadOnly(Lend::lend(&mut $part)) };
    (@reads $part:expr) => { &$part };
}

/// Lets a type call these handlers.
macro_rules! calls {
    ($caller:ty => $($name:ident),+) => {
        impl $caller {
            $(accessor!($name);)+
        }
    };
}

/// Replaces the records of chunks, with the counters, indexes, orders and stripe groups that follow from them.
pub(crate) struct ChunkHandler<'a> {
    pub tx: &'a mut Tx,
    pub fleet: &'a mut Fleet,
    pub upkeep: &'a mut Upkeep,
}

/// Queues jobs, and keeps their records.
pub(crate) struct JobHandler<'a> {
    pub tx: &'a mut Tx,
    pub sessions: &'a Sessions,
}

/// The metadata servers: who they are, and their health.
pub(crate) struct MembershipHandler<'a> {
    pub tx: &'a mut Tx,
    pub fleet: &'a mut Fleet,
    pub unhealthy: &'a mut UnhealthyMds,
}

/// Damaged replicas and lost blocks.
pub(crate) struct DamageHandler<'a> {
    pub tx: &'a mut Tx,
    pub fleet: &'a mut Fleet,
    pub upkeep: &'a mut Upkeep,
}

calls!(DamageHandler<'_> => chunks);

/// Plans repairs and moves of replicas.
pub(crate) struct RedundancyHandler<'a> {
    pub tx: &'a mut Tx,
    pub sessions: &'a Sessions,
    pub fleet: &'a mut Fleet,
    pub upkeep: ReadOnly<'a, Upkeep>,
}

calls!(RedundancyHandler<'_> => chunks, damage);

/// Chunk servers that flap or are slow.
pub(crate) struct ProbationHandler<'a> {
    pub tx: &'a mut Tx,
    pub sessions: &'a Sessions,
    pub fleet: &'a mut Fleet,
    pub upkeep: ReadOnly<'a, Upkeep>,
}

calls!(ProbationHandler<'_> => chunks, redundancy);

/// The chunk servers: joins, heartbeats, reports and removal.
pub(crate) struct NodeHandler<'a> {
    pub tx: &'a mut Tx,
    pub sessions: &'a Sessions,
    pub fleet: &'a mut Fleet,
    pub upkeep: ReadOnly<'a, Upkeep>,
}

calls!(NodeHandler<'_> => chunks, damage, redundancy, probation);

/// Grants and releases leases.
pub(crate) struct LeaseHandler<'a> {
    pub tx: &'a mut Tx,
    pub sessions: &'a mut Sessions,
    pub fleet: ReadOnly<'a, Fleet>,
    pub upkeep: ReadOnly<'a, Upkeep>,
}

calls!(LeaseHandler<'_> => layers, namespace);

/// The catalogue of volumes, and the calls with which their holders change chunks.
pub(crate) struct VolumeHandler<'a> {
    pub tx: &'a mut Tx,
    pub sessions: ReadOnly<'a, Sessions>,
    pub fleet: ReadOnly<'a, Fleet>,
    pub upkeep: ReadOnly<'a, Upkeep>,
}

calls!(VolumeHandler<'_> => chunks, redundancy, probation, layers, stripes, namespace);

/// Layers: snapshots, clones, cuts and merges.
pub(crate) struct LayerHandler<'a> {
    pub tx: &'a mut Tx,
    pub sessions: ReadOnly<'a, Sessions>,
    pub fleet: ReadOnly<'a, Fleet>,
    pub upkeep: ReadOnly<'a, Upkeep>,
}

calls!(LayerHandler<'_> => jobs, leases, volumes, stripes, namespace);

/// Erasure coding: drafts, sealed layers and the repair of shards.
pub(crate) struct StripeHandler<'a> {
    pub tx: &'a mut Tx,
    pub sessions: ReadOnly<'a, Sessions>,
    pub fleet: ReadOnly<'a, Fleet>,
    pub upkeep: ReadOnly<'a, Upkeep>,
}

calls!(StripeHandler<'_> => chunks, jobs, leases, volumes, layers, packs);

/// Directories, names and inodes.
pub(crate) struct NamespaceHandler<'a> {
    pub tx: &'a mut Tx,
    pub sessions: ReadOnly<'a, Sessions>,
    pub fleet: ReadOnly<'a, Fleet>,
    pub upkeep: ReadOnly<'a, Upkeep>,
}

calls!(NamespaceHandler<'_> => chunks, leases, layers, stripes, packs);

/// Small files in packs.
pub(crate) struct PackHandler<'a> {
    pub tx: &'a mut Tx,
    pub sessions: ReadOnly<'a, Sessions>,
    pub fleet: ReadOnly<'a, Fleet>,
    pub upkeep: ReadOnly<'a, Upkeep>,
}

calls!(PackHandler<'_> => chunks, jobs, leases, volumes, layers, stripes, namespace);

/// Opens and ends sessions, and frees what they held.
pub(crate) struct SessionHandler<'a> {
    pub tx: &'a mut Tx,
    pub sessions: &'a mut Sessions,
    pub fleet: ReadOnly<'a, Fleet>,
    pub upkeep: ReadOnly<'a, Upkeep>,
}

calls!(SessionHandler<'_> => namespace);

/// Looks again at all chunks of a server whose state has changed.
pub(crate) struct SweepHandler<'a> {
    pub tx: &'a mut Tx,
    pub sessions: ReadOnly<'a, Sessions>,
    pub fleet: ReadOnly<'a, Fleet>,
    pub upkeep: ReadOnly<'a, Upkeep>,
}

calls!(SweepHandler<'_> => chunks, stripes);

/// The calls about jobs. A retry goes to the concern that queued the job.
pub(crate) struct JobCallHandler<'a> {
    pub tx: &'a mut Tx,
    pub sessions: ReadOnly<'a, Sessions>,
    pub fleet: ReadOnly<'a, Fleet>,
    pub upkeep: ReadOnly<'a, Upkeep>,
}

calls!(JobCallHandler<'_> => jobs, layers, stripes, packs);

calls!(Meta => chunks, membership, damage, redundancy, probation, nodes, leases, volumes);
calls!(Meta => layers, stripes, namespace, packs, session_handler, sweeps, job_calls);
