//! One handler for each concern that changes the state. A handler lives for one call and borrows the parts of [`Meta`]
//! that its concern needs. Its methods are in the concern's modules; here is what it may touch, and whom it may call.
//!
//! The handlers are listed from the bottom up, and each calls only those before it. The exception is the six from
//! leases to packs, which call each other: to free one of their objects frees the others that it held.
//!
//! What only reads is a function of the parts that it reads, and so is the little that is needed from further down.

use crate::nodes::fleet::Fleet;
use crate::nodes::mds_health::Ailing;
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

/// Replaces the records of chunks, with the counters, indexes, orders and stripe groups that follow from them.
pub(crate) struct ChunkHandler<'a, K> {
    pub tx: &'a mut Tx<K>,
    pub fleet: &'a mut Fleet,
    pub upkeep: &'a mut Upkeep,
}

/// Queues jobs, and keeps their records.
pub(crate) struct JobHandler<'a, K> {
    pub tx: &'a mut Tx<K>,
    pub sessions: &'a Sessions,
}

/// The metadata servers: who they are, and their health.
pub(crate) struct MembershipHandler<'a, K> {
    pub tx: &'a mut Tx<K>,
    pub fleet: &'a mut Fleet,
    pub ailing: &'a mut Ailing,
}

/// Damaged replicas and lost blocks.
pub(crate) struct DamageHandler<'a, K> {
    pub tx: &'a mut Tx<K>,
    pub fleet: &'a mut Fleet,
    pub upkeep: &'a mut Upkeep,
}

impl<K> DamageHandler<'_, K> {
    pub(crate) fn chunks(&mut self) -> ChunkHandler<'_, K> {
        ChunkHandler { tx: self.tx, fleet: self.fleet, upkeep: self.upkeep }
    }
}

/// Plans repairs and moves of replicas.
pub(crate) struct RedundancyHandler<'a, K> {
    pub tx: &'a mut Tx<K>,
    pub sessions: &'a Sessions,
    pub fleet: &'a mut Fleet,
    pub upkeep: ReadOnly<'a, Upkeep>,
}

impl<'a, K> RedundancyHandler<'a, K> {
    fn new(tx: &'a mut Tx<K>, sessions: &'a Sessions, fleet: &'a mut Fleet, upkeep: &'a mut Upkeep) -> Self {
        Self { tx, sessions, fleet, upkeep: ReadOnly(upkeep) }
    }

    pub(crate) fn chunks(&mut self) -> ChunkHandler<'_, K> {
        ChunkHandler { tx: self.tx, fleet: self.fleet, upkeep: self.upkeep.0 }
    }

    pub(crate) fn damage(&mut self) -> DamageHandler<'_, K> {
        DamageHandler { tx: self.tx, fleet: self.fleet, upkeep: self.upkeep.0 }
    }
}

/// Chunk servers that flap or are slow.
pub(crate) struct ProbationHandler<'a, K> {
    pub tx: &'a mut Tx<K>,
    pub sessions: &'a Sessions,
    pub fleet: &'a mut Fleet,
    pub upkeep: ReadOnly<'a, Upkeep>,
}

impl<'a, K> ProbationHandler<'a, K> {
    fn new(tx: &'a mut Tx<K>, sessions: &'a Sessions, fleet: &'a mut Fleet, upkeep: &'a mut Upkeep) -> Self {
        Self { tx, sessions, fleet, upkeep: ReadOnly(upkeep) }
    }

    pub(crate) fn chunks(&mut self) -> ChunkHandler<'_, K> {
        ChunkHandler { tx: self.tx, fleet: self.fleet, upkeep: self.upkeep.0 }
    }

    pub(crate) fn redundancy(&mut self) -> RedundancyHandler<'_, K> {
        RedundancyHandler::new(self.tx, self.sessions, self.fleet, self.upkeep.0)
    }
}

/// The chunk servers: joins, heartbeats, reports and removal.
pub(crate) struct NodeHandler<'a, K> {
    pub tx: &'a mut Tx<K>,
    pub sessions: &'a Sessions,
    pub fleet: &'a mut Fleet,
    pub upkeep: ReadOnly<'a, Upkeep>,
}

impl<'a, K> NodeHandler<'a, K> {
    fn new(tx: &'a mut Tx<K>, sessions: &'a Sessions, fleet: &'a mut Fleet, upkeep: &'a mut Upkeep) -> Self {
        Self { tx, sessions, fleet, upkeep: ReadOnly(upkeep) }
    }

    pub(crate) fn chunks(&mut self) -> ChunkHandler<'_, K> {
        ChunkHandler { tx: self.tx, fleet: self.fleet, upkeep: self.upkeep.0 }
    }

    pub(crate) fn damage(&mut self) -> DamageHandler<'_, K> {
        DamageHandler { tx: self.tx, fleet: self.fleet, upkeep: self.upkeep.0 }
    }

    pub(crate) fn redundancy(&mut self) -> RedundancyHandler<'_, K> {
        RedundancyHandler::new(self.tx, self.sessions, self.fleet, self.upkeep.0)
    }

    pub(crate) fn probation(&mut self) -> ProbationHandler<'_, K> {
        ProbationHandler::new(self.tx, self.sessions, self.fleet, self.upkeep.0)
    }
}

/// Grants and releases leases.
pub(crate) struct LeaseHandler<'a, K> {
    pub tx: &'a mut Tx<K>,
    pub sessions: &'a mut Sessions,
    pub fleet: ReadOnly<'a, Fleet>,
    pub upkeep: ReadOnly<'a, Upkeep>,
}

impl<'a, K> LeaseHandler<'a, K> {
    fn new(tx: &'a mut Tx<K>, sessions: &'a mut Sessions, fleet: &'a mut Fleet, upkeep: &'a mut Upkeep) -> Self {
        Self { tx, sessions, fleet: ReadOnly(fleet), upkeep: ReadOnly(upkeep) }
    }

    pub(crate) fn layers(&mut self) -> LayerHandler<'_, K> {
        LayerHandler::new(self.tx, self.sessions, self.fleet.0, self.upkeep.0)
    }

    pub(crate) fn namespace(&mut self) -> NamespaceHandler<'_, K> {
        NamespaceHandler::new(self.tx, self.sessions, self.fleet.0, self.upkeep.0)
    }
}

/// The catalogue of volumes, and the calls with which their holders change chunks.
pub(crate) struct VolumeHandler<'a, K> {
    pub tx: &'a mut Tx<K>,
    pub sessions: ReadOnly<'a, Sessions>,
    pub fleet: ReadOnly<'a, Fleet>,
    pub upkeep: ReadOnly<'a, Upkeep>,
}

impl<'a, K> VolumeHandler<'a, K> {
    fn new(tx: &'a mut Tx<K>, sessions: &'a mut Sessions, fleet: &'a mut Fleet, upkeep: &'a mut Upkeep) -> Self {
        Self { tx, sessions: ReadOnly(sessions), fleet: ReadOnly(fleet), upkeep: ReadOnly(upkeep) }
    }

    pub(crate) fn chunks(&mut self) -> ChunkHandler<'_, K> {
        ChunkHandler { tx: self.tx, fleet: self.fleet.0, upkeep: self.upkeep.0 }
    }

    pub(crate) fn redundancy(&mut self) -> RedundancyHandler<'_, K> {
        RedundancyHandler::new(self.tx, &self.sessions, self.fleet.0, self.upkeep.0)
    }

    pub(crate) fn probation(&mut self) -> ProbationHandler<'_, K> {
        ProbationHandler::new(self.tx, &self.sessions, self.fleet.0, self.upkeep.0)
    }

    pub(crate) fn layers(&mut self) -> LayerHandler<'_, K> {
        LayerHandler::new(self.tx, self.sessions.0, self.fleet.0, self.upkeep.0)
    }

    pub(crate) fn stripes(&mut self) -> StripeHandler<'_, K> {
        StripeHandler::new(self.tx, self.sessions.0, self.fleet.0, self.upkeep.0)
    }

    pub(crate) fn namespace(&mut self) -> NamespaceHandler<'_, K> {
        NamespaceHandler::new(self.tx, self.sessions.0, self.fleet.0, self.upkeep.0)
    }
}

/// Layers: snapshots, clones, cuts and merges.
pub(crate) struct LayerHandler<'a, K> {
    pub tx: &'a mut Tx<K>,
    pub sessions: ReadOnly<'a, Sessions>,
    pub fleet: ReadOnly<'a, Fleet>,
    pub upkeep: ReadOnly<'a, Upkeep>,
}

impl<'a, K> LayerHandler<'a, K> {
    fn new(tx: &'a mut Tx<K>, sessions: &'a mut Sessions, fleet: &'a mut Fleet, upkeep: &'a mut Upkeep) -> Self {
        Self { tx, sessions: ReadOnly(sessions), fleet: ReadOnly(fleet), upkeep: ReadOnly(upkeep) }
    }

    pub(crate) fn jobs(&mut self) -> JobHandler<'_, K> {
        JobHandler { tx: self.tx, sessions: &self.sessions }
    }

    pub(crate) fn leases(&mut self) -> LeaseHandler<'_, K> {
        LeaseHandler::new(self.tx, self.sessions.0, self.fleet.0, self.upkeep.0)
    }

    pub(crate) fn volumes(&mut self) -> VolumeHandler<'_, K> {
        VolumeHandler::new(self.tx, self.sessions.0, self.fleet.0, self.upkeep.0)
    }

    pub(crate) fn stripes(&mut self) -> StripeHandler<'_, K> {
        StripeHandler::new(self.tx, self.sessions.0, self.fleet.0, self.upkeep.0)
    }

    pub(crate) fn namespace(&mut self) -> NamespaceHandler<'_, K> {
        NamespaceHandler::new(self.tx, self.sessions.0, self.fleet.0, self.upkeep.0)
    }
}

/// Erasure coding: drafts, sealed layers and the repair of shards.
pub(crate) struct StripeHandler<'a, K> {
    pub tx: &'a mut Tx<K>,
    pub sessions: ReadOnly<'a, Sessions>,
    pub fleet: ReadOnly<'a, Fleet>,
    pub upkeep: ReadOnly<'a, Upkeep>,
}

impl<'a, K> StripeHandler<'a, K> {
    fn new(tx: &'a mut Tx<K>, sessions: &'a mut Sessions, fleet: &'a mut Fleet, upkeep: &'a mut Upkeep) -> Self {
        Self { tx, sessions: ReadOnly(sessions), fleet: ReadOnly(fleet), upkeep: ReadOnly(upkeep) }
    }

    pub(crate) fn chunks(&mut self) -> ChunkHandler<'_, K> {
        ChunkHandler { tx: self.tx, fleet: self.fleet.0, upkeep: self.upkeep.0 }
    }

    pub(crate) fn jobs(&mut self) -> JobHandler<'_, K> {
        JobHandler { tx: self.tx, sessions: &self.sessions }
    }

    pub(crate) fn leases(&mut self) -> LeaseHandler<'_, K> {
        LeaseHandler::new(self.tx, self.sessions.0, self.fleet.0, self.upkeep.0)
    }

    pub(crate) fn volumes(&mut self) -> VolumeHandler<'_, K> {
        VolumeHandler::new(self.tx, self.sessions.0, self.fleet.0, self.upkeep.0)
    }

    pub(crate) fn layers(&mut self) -> LayerHandler<'_, K> {
        LayerHandler::new(self.tx, self.sessions.0, self.fleet.0, self.upkeep.0)
    }

    pub(crate) fn packs(&mut self) -> PackHandler<'_, K> {
        PackHandler::new(self.tx, self.sessions.0, self.fleet.0, self.upkeep.0)
    }
}

/// Directories, names and inodes.
pub(crate) struct NamespaceHandler<'a, K> {
    pub tx: &'a mut Tx<K>,
    pub sessions: ReadOnly<'a, Sessions>,
    pub fleet: ReadOnly<'a, Fleet>,
    pub upkeep: ReadOnly<'a, Upkeep>,
}

impl<'a, K> NamespaceHandler<'a, K> {
    fn new(tx: &'a mut Tx<K>, sessions: &'a mut Sessions, fleet: &'a mut Fleet, upkeep: &'a mut Upkeep) -> Self {
        Self { tx, sessions: ReadOnly(sessions), fleet: ReadOnly(fleet), upkeep: ReadOnly(upkeep) }
    }

    pub(crate) fn chunks(&mut self) -> ChunkHandler<'_, K> {
        ChunkHandler { tx: self.tx, fleet: self.fleet.0, upkeep: self.upkeep.0 }
    }

    pub(crate) fn leases(&mut self) -> LeaseHandler<'_, K> {
        LeaseHandler::new(self.tx, self.sessions.0, self.fleet.0, self.upkeep.0)
    }

    pub(crate) fn layers(&mut self) -> LayerHandler<'_, K> {
        LayerHandler::new(self.tx, self.sessions.0, self.fleet.0, self.upkeep.0)
    }

    pub(crate) fn stripes(&mut self) -> StripeHandler<'_, K> {
        StripeHandler::new(self.tx, self.sessions.0, self.fleet.0, self.upkeep.0)
    }

    pub(crate) fn packs(&mut self) -> PackHandler<'_, K> {
        PackHandler::new(self.tx, self.sessions.0, self.fleet.0, self.upkeep.0)
    }
}

/// Small files in packs.
pub(crate) struct PackHandler<'a, K> {
    pub tx: &'a mut Tx<K>,
    pub sessions: ReadOnly<'a, Sessions>,
    pub fleet: ReadOnly<'a, Fleet>,
    pub upkeep: ReadOnly<'a, Upkeep>,
}

impl<'a, K> PackHandler<'a, K> {
    fn new(tx: &'a mut Tx<K>, sessions: &'a mut Sessions, fleet: &'a mut Fleet, upkeep: &'a mut Upkeep) -> Self {
        Self { tx, sessions: ReadOnly(sessions), fleet: ReadOnly(fleet), upkeep: ReadOnly(upkeep) }
    }

    pub(crate) fn chunks(&mut self) -> ChunkHandler<'_, K> {
        ChunkHandler { tx: self.tx, fleet: self.fleet.0, upkeep: self.upkeep.0 }
    }

    pub(crate) fn jobs(&mut self) -> JobHandler<'_, K> {
        JobHandler { tx: self.tx, sessions: &self.sessions }
    }

    pub(crate) fn leases(&mut self) -> LeaseHandler<'_, K> {
        LeaseHandler::new(self.tx, self.sessions.0, self.fleet.0, self.upkeep.0)
    }

    pub(crate) fn volumes(&mut self) -> VolumeHandler<'_, K> {
        VolumeHandler::new(self.tx, self.sessions.0, self.fleet.0, self.upkeep.0)
    }

    pub(crate) fn layers(&mut self) -> LayerHandler<'_, K> {
        LayerHandler::new(self.tx, self.sessions.0, self.fleet.0, self.upkeep.0)
    }

    pub(crate) fn stripes(&mut self) -> StripeHandler<'_, K> {
        StripeHandler::new(self.tx, self.sessions.0, self.fleet.0, self.upkeep.0)
    }

    pub(crate) fn namespace(&mut self) -> NamespaceHandler<'_, K> {
        NamespaceHandler::new(self.tx, self.sessions.0, self.fleet.0, self.upkeep.0)
    }
}

/// Opens and ends sessions, and frees what they held.
pub(crate) struct SessionHandler<'a, K> {
    pub tx: &'a mut Tx<K>,
    pub sessions: &'a mut Sessions,
    pub fleet: ReadOnly<'a, Fleet>,
    pub upkeep: ReadOnly<'a, Upkeep>,
}

impl<'a, K> SessionHandler<'a, K> {
    fn new(tx: &'a mut Tx<K>, sessions: &'a mut Sessions, fleet: &'a mut Fleet, upkeep: &'a mut Upkeep) -> Self {
        Self { tx, sessions, fleet: ReadOnly(fleet), upkeep: ReadOnly(upkeep) }
    }

    pub(crate) fn namespace(&mut self) -> NamespaceHandler<'_, K> {
        NamespaceHandler::new(self.tx, self.sessions, self.fleet.0, self.upkeep.0)
    }
}

/// Looks again at all chunks of a server whose state has changed.
pub(crate) struct SweepHandler<'a, K> {
    pub tx: &'a mut Tx<K>,
    pub sessions: ReadOnly<'a, Sessions>,
    pub fleet: ReadOnly<'a, Fleet>,
    pub upkeep: ReadOnly<'a, Upkeep>,
}

impl<'a, K> SweepHandler<'a, K> {
    fn new(tx: &'a mut Tx<K>, sessions: &'a mut Sessions, fleet: &'a mut Fleet, upkeep: &'a mut Upkeep) -> Self {
        Self { tx, sessions: ReadOnly(sessions), fleet: ReadOnly(fleet), upkeep: ReadOnly(upkeep) }
    }

    pub(crate) fn chunks(&mut self) -> ChunkHandler<'_, K> {
        ChunkHandler { tx: self.tx, fleet: self.fleet.0, upkeep: self.upkeep.0 }
    }

    pub(crate) fn stripes(&mut self) -> StripeHandler<'_, K> {
        StripeHandler::new(self.tx, self.sessions.0, self.fleet.0, self.upkeep.0)
    }
}

/// The calls about jobs. A retry goes to the concern that queued the job.
pub(crate) struct JobCallHandler<'a, K> {
    pub tx: &'a mut Tx<K>,
    pub sessions: ReadOnly<'a, Sessions>,
    pub fleet: ReadOnly<'a, Fleet>,
    pub upkeep: ReadOnly<'a, Upkeep>,
}

impl<'a, K> JobCallHandler<'a, K> {
    fn new(tx: &'a mut Tx<K>, sessions: &'a mut Sessions, fleet: &'a mut Fleet, upkeep: &'a mut Upkeep) -> Self {
        Self { tx, sessions: ReadOnly(sessions), fleet: ReadOnly(fleet), upkeep: ReadOnly(upkeep) }
    }

    pub(crate) fn jobs(&mut self) -> JobHandler<'_, K> {
        JobHandler { tx: self.tx, sessions: &self.sessions }
    }

    pub(crate) fn layers(&mut self) -> LayerHandler<'_, K> {
        LayerHandler::new(self.tx, self.sessions.0, self.fleet.0, self.upkeep.0)
    }

    pub(crate) fn stripes(&mut self) -> StripeHandler<'_, K> {
        StripeHandler::new(self.tx, self.sessions.0, self.fleet.0, self.upkeep.0)
    }

    pub(crate) fn packs(&mut self) -> PackHandler<'_, K> {
        PackHandler::new(self.tx, self.sessions.0, self.fleet.0, self.upkeep.0)
    }
}

impl<K> Meta<K> {
    pub(crate) fn chunks(&mut self) -> ChunkHandler<'_, K> {
        ChunkHandler { tx: &mut self.tx, fleet: &mut self.fleet, upkeep: &mut self.upkeep }
    }

    pub(crate) fn membership(&mut self) -> MembershipHandler<'_, K> {
        MembershipHandler { tx: &mut self.tx, fleet: &mut self.fleet, ailing: &mut self.ailing }
    }

    pub(crate) fn damage(&mut self) -> DamageHandler<'_, K> {
        DamageHandler { tx: &mut self.tx, fleet: &mut self.fleet, upkeep: &mut self.upkeep }
    }

    pub(crate) fn redundancy(&mut self) -> RedundancyHandler<'_, K> {
        RedundancyHandler::new(&mut self.tx, &self.sessions, &mut self.fleet, &mut self.upkeep)
    }

    pub(crate) fn probation(&mut self) -> ProbationHandler<'_, K> {
        ProbationHandler::new(&mut self.tx, &self.sessions, &mut self.fleet, &mut self.upkeep)
    }

    pub(crate) fn nodes(&mut self) -> NodeHandler<'_, K> {
        NodeHandler::new(&mut self.tx, &self.sessions, &mut self.fleet, &mut self.upkeep)
    }

    pub(crate) fn leases(&mut self) -> LeaseHandler<'_, K> {
        LeaseHandler::new(&mut self.tx, &mut self.sessions, &mut self.fleet, &mut self.upkeep)
    }

    pub(crate) fn volumes(&mut self) -> VolumeHandler<'_, K> {
        VolumeHandler::new(&mut self.tx, &mut self.sessions, &mut self.fleet, &mut self.upkeep)
    }

    pub(crate) fn layers(&mut self) -> LayerHandler<'_, K> {
        LayerHandler::new(&mut self.tx, &mut self.sessions, &mut self.fleet, &mut self.upkeep)
    }

    pub(crate) fn stripes(&mut self) -> StripeHandler<'_, K> {
        StripeHandler::new(&mut self.tx, &mut self.sessions, &mut self.fleet, &mut self.upkeep)
    }

    pub(crate) fn namespace(&mut self) -> NamespaceHandler<'_, K> {
        NamespaceHandler::new(&mut self.tx, &mut self.sessions, &mut self.fleet, &mut self.upkeep)
    }

    pub(crate) fn packs(&mut self) -> PackHandler<'_, K> {
        PackHandler::new(&mut self.tx, &mut self.sessions, &mut self.fleet, &mut self.upkeep)
    }

    pub(crate) fn session_handler(&mut self) -> SessionHandler<'_, K> {
        SessionHandler::new(&mut self.tx, &mut self.sessions, &mut self.fleet, &mut self.upkeep)
    }

    pub(crate) fn sweeps(&mut self) -> SweepHandler<'_, K> {
        SweepHandler::new(&mut self.tx, &mut self.sessions, &mut self.fleet, &mut self.upkeep)
    }

    pub(crate) fn job_calls(&mut self) -> JobCallHandler<'_, K> {
        JobCallHandler::new(&mut self.tx, &mut self.sessions, &mut self.fleet, &mut self.upkeep)
    }
}
