//! Opening a volume or snapshot, and keeping its view in step with its chain.

use super::{Shared, Volume};
use crate::blocks::marker_block;
use crate::cluster::Backoff;
use crate::open_layer::OpenLayer;
use crate::read::{FrozenStack, View};
use crate::{Cluster, Error};
use cairn_client::OpenError;
use cairn_env::block::BlockError;
use cairn_types::{Duration, VolumeId};
use cairn_wire::mds::layers::{Chain, ChainOf, LayerState};
use cairn_wire::mds::qos::Qos;
use cairn_wire::mds::{LeaseMode, MdsError};
use futures::channel::mpsc;
use futures::future::LocalBoxFuture;
use futures::lock::Mutex;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};

/// How often an open starts over because the head was switched under it.
const ATTEMPTS_MAX: usize = 16;

/// The volumes that a client has open. Two views of one head would each miss the other's writes, so opens share one.
#[derive(Default)]
pub(crate) struct OpenVolumes {
    slots: RefCell<BTreeMap<VolumeId, Rc<Mutex<Weak<Shared>>>>>,
    /// The heads that a block volume had when it was lost, until it is open for writing again.
    lost_heads: RefCell<BTreeMap<VolumeId, BTreeSet<VolumeId>>>,
}

impl OpenVolumes {
    pub(super) fn note_loss(&self, volume: VolumeId, view: &View) {
        self.lost_heads.borrow_mut().entry(volume).or_default().extend(view.open.iter().map(|head| head.data));
    }

    /// The client checks for lost unflushed writes when it reopens their head. It never reopens one that a snapshot has
    /// frozen meanwhile, so those writes count as lost.
    fn inherit_lost_writes(&self, volume: VolumeId, shared: &Shared) {
        let heads = self.lost_heads.borrow_mut().remove(&volume).unwrap_or_default();
        for head in heads {
            if shared.view().open.iter().all(|open| open.data != head) && shared.cluster.backend().take_doubt(head) {
                shared.lost_writes.set(true);
            }
        }
    }

    fn slot(&self, volume: VolumeId) -> Rc<Mutex<Weak<Shared>>> {
        let mut slots = self.slots.borrow_mut();
        slots
            .retain(|_, slot| Rc::strong_count(slot) > 1 || slot.try_lock().is_none_or(|open| open.strong_count() > 0));
        Rc::clone(slots.entry(volume).or_default())
    }
}

impl Cluster {
    /// Starts the operations that wait for the limits of an open volume, for a server that is about to stop.
    pub fn waive_limits(&self, volume: VolumeId) {
        let slot = self.open_volumes().slots.borrow().get(&volume).cloned();
        if let Some(shared) = slot.and_then(|slot| slot.try_lock()?.upgrade()) {
            shared.waive_limits();
        }
    }

    /// As [`Cluster::open`], for a holder that neither reads nor writes data, and so needs no key.
    pub(crate) async fn open_without_io(&self, of: ChainOf, read_only: bool) -> Result<Volume, Error> {
        let ChainOf::Volume(volume) = of else { return Ok(Volume::new(self.start(of, None).await?, true)) };
        let slot = self.open_volumes().slot(volume);
        let mut open = slot.lock().await;
        let shared = match open.upgrade().filter(|shared| !shared.cancel.get()) {
            Some(shared) if !read_only && shared.mode == Some(LeaseMode::Shared) => {
                return Err(OpenError::InUse(volume).into());
            }
            Some(shared) => shared,
            None => self.start(of, Some(if read_only { LeaseMode::Shared } else { LeaseMode::Exclusive })).await?,
        };
        if !read_only {
            self.open_volumes().inherit_lost_writes(volume, &shared);
        }
        *open = Rc::downgrade(&shared);
        Ok(Volume::new(shared, read_only))
    }

    /// Opens a layer that is being received. It takes blocks as they are stored.
    pub(crate) async fn open_receiving(&self, layer: cairn_types::LayerId) -> Result<Volume, Error> {
        Ok(Volume::new(self.start(ChainOf::Layer(layer), Some(LeaseMode::Exclusive)).await?, false))
    }

    /// Boxed, so that the upkeep of a volume is compiled once, in this crate.
    fn start(&self, of: ChainOf, mode: Option<LeaseMode>) -> LocalBoxFuture<'_, Result<Rc<Shared>, Error>> {
        Box::pin(self.load(of, mode))
    }

    async fn load(&self, of: ChainOf, mode: Option<LeaseMode>) -> Result<Rc<Shared>, Error> {
        let (wake, woken) = mpsc::channel(0);
        let shared = Rc::new(Shared {
            cluster: self.clone(),
            of,
            mode,
            view: RefCell::new(Rc::new(View { open: Vec::new(), frozen: FrozenStack::empty(), marker: None })),
            cipher: Default::default(),
            file: Default::default(),
            size: Cell::new(0),
            limiter: Default::default(),
            gate: Default::default(),
            locks: RefCell::default(),
            reloading: Mutex::new(()),
            working: Mutex::new(()),
            wake: RefCell::new(wake),
            cancel: Rc::default(),
            end: RefCell::default(),
            lost_hooks: RefCell::default(),
            lost_writes: Cell::new(false),
            opens: Cell::new(0),
            is_closing: Cell::new(false),
            reserve: Cell::default(),
            reclaim: Default::default(),
            live_merger: Default::default(),
        });
        match mode {
            Some(mode) => shared.acquire(mode).await?,
            None => drop(shared.reload().await?),
        }
        self.backend().spawn(Box::pin(super::upkeep::run(self.clone(), Rc::downgrade(&shared), woken)));
        Ok(shared)
    }
}

impl Shared {
    /// Takes the lease of the head, and of the old head if that is still closing.
    pub(super) async fn acquire(self: &Rc<Self>, mode: LeaseMode) -> Result<(), Error> {
        let mut backoff = Backoff::up_to(Duration::from_millis(200));
        for _ in 0..ATTEMPTS_MAX {
            let head = self.cluster.chain(self.of).await?.layers[0].data;
            match self.try_acquire(head, mode).await {
                Err(error) if error.is_not_found() || matches!(error, Error::Stale) => {
                    backoff.pause(&self.cluster).await
                }
                outcome => return outcome,
            }
        }
        Err(Error::Stale)
    }

    async fn try_acquire(self: &Rc<Self>, head: VolumeId, mode: LeaseMode) -> Result<(), Error> {
        let mut layers = vec![OpenLayer::open(&self.cluster, head, mode).await?];
        // Only under the lease is the top of the chain certain.
        let (chain, qos) = self.cluster.chain_and_qos(self.of).await?;
        if chain.layers[0].data != head {
            return Err(Error::Stale);
        }
        if let Some(closing) = chain.layers.get(1).filter(|layer| layer.state == LayerState::Closing) {
            layers.push(OpenLayer::open(&self.cluster, closing.data, LeaseMode::Exclusive).await?);
        }
        if layers.iter().any(|layer| layer.lease.is_fenced()) {
            return Err(OpenError::Fenced(head).into());
        }
        if let Some(marker) = chain.marker.as_ref().map(marker_block) {
            layers.iter().zip(&chain.layers).for_each(|(layer, info)| layer.join_chain(info.parent.and(Some(&marker))));
        }
        self.install(layers.into_iter().map(|layer| self.watch(layer)).collect(), &chain, &qos);
        Ok(())
    }

    /// Follows the lease of a layer.
    pub(super) fn watch(self: &Rc<Self>, layer: OpenLayer) -> Rc<OpenLayer> {
        let recalled = Rc::downgrade(self);
        let lost = Rc::downgrade(self);
        layer.lease.on_recall(Box::new(move || {
            if let Some(shared) = recalled.upgrade() {
                shared.recalled();
            }
        }));
        layer.lease.on_lost(Box::new(move || {
            if let Some(shared) = lost.upgrade() {
                shared.finish(BlockError::Fenced);
            }
        }));
        Rc::new(layer)
    }

    /// Replaces the view by `open` over the layers that `chain` has below them.
    fn install(&self, open: Vec<Rc<OpenLayer>>, chain: &Chain, qos: &Qos) {
        let lowest = open.last().and_then(|last| chain.layers.iter().position(|info| info.data == last.data));
        let below = &chain.layers[lowest.map_or(0, |position| position + 1)..];
        let old = self.view();
        let frozen = old.frozen.updated(&self.cluster, below, chain.chunk_size, &self.cancel);
        // The capacity of a file may have been raised since the chain was read.
        self.size.set(chain.layers[0].size.max(self.file.get().map_or(0, |_| self.size.get())));
        self.limiter.set(&qos.effective(chain.limits, chain.layers[0].size));
        let is_same = |a: &[Rc<OpenLayer>]| a.len() == open.len() && a.iter().zip(&open).all(|(a, b)| Rc::ptr_eq(a, b));
        if !(Rc::ptr_eq(&frozen, &old.frozen) && is_same(&old.open)) {
            *self.view.borrow_mut() = Rc::new(View { open, frozen, marker: chain.marker.as_ref().map(marker_block) });
        }
    }

    pub(super) async fn reload_unless_newer(self: &Rc<Self>, failed: &Rc<View>) -> Result<(), Error> {
        let _guard = self.reloading.lock().await;
        if Rc::ptr_eq(failed, &self.view()) {
            self.reload_locked().await?;
        }
        Ok(())
    }

    /// Reads the chain again and brings the view up to date.
    pub(super) async fn reload(self: &Rc<Self>) -> Result<Chain, Error> {
        let _guard = self.reloading.lock().await;
        self.reload_locked().await
    }

    pub(super) async fn reload_locked(self: &Rc<Self>) -> Result<Chain, Error> {
        let chain = match self.cluster.chain_and_qos(self.of).await {
            Err(error) if error.is_not_found() => None,
            other => Some(other?),
        };
        let mut open = self.view().open.clone();
        let is_ours = |chain: &Chain| match open.first() {
            Some(head) => chain.layers[0].data == head.data && !head.lease.is_fenced(),
            // Without its name a layer may be overwritten by a merge.
            None => chain.layers[0].snapshot.is_some(),
        };
        let Some((chain, qos)) = chain.filter(|(chain, _)| is_ours(chain)) else {
            let deleted = MdsError::NotFound("the snapshot".into());
            self.finish(if open.is_empty() { BlockError::Other(deleted.to_string()) } else { BlockError::Fenced });
            return Err(if open.is_empty() { deleted.into() } else { BlockError::Fenced.into() });
        };
        if open.is_empty() && !chain.layers[0].state.is_fixed() {
            return Err(MdsError::Refused("the snapshot is still being created; try again".into()).into());
        }
        if chain.layers.get(1).is_none_or(|below| below.state != LayerState::Closing) {
            open.truncate(1);
        }
        self.install(open, &chain, &qos);
        Ok(chain)
    }
}
