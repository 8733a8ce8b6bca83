//! A handle to the cluster: the backend's callbacks as futures, and typed queries.

use crate::packs::PackWriter;
use crate::read::Unreachable;
use crate::volume::OpenVolumes;
use crate::{Backend, Error};
use cairn_env::block::BlockError;
use cairn_types::{Duration, Instant, LayerId, Level, VolumeId};
use cairn_wire::mds::layers::{Chain, ChainOf, LayerInfo, LayerReply, LayerRequest, LiveMerge, LongChain};
use cairn_wire::mds::qos::Qos;
use cairn_wire::mds::services::{Change, ServiceReply, ServiceRequest};
use cairn_wire::mds::{MdsReply, MdsRequest};
use futures::FutureExt;
use futures::channel::oneshot;
use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::task::Poll;

/// How long a client goes on without continuity before it asks whether the cluster has been upgraded.
const LEVEL_AGE_MAX: Duration = Duration::from_secs(300);

struct Inner {
    backend: Box<dyn Backend>,
    /// The cluster's level, and when it was fetched. It never falls, so it is fetched only until it is high enough.
    level: Cell<(Level, Instant)>,
    open: OpenVolumes,
    unreachable: Unreachable,
    clone_writer: RefCell<Weak<PackWriter>>,
}

/// The cluster as one client sees it. A client has one of these; clones are handles to it.
#[derive(Clone)]
pub struct Cluster(Rc<Inner>);

pub(crate) type Answered<T> =
    futures::future::Map<oneshot::Receiver<T>, fn(Result<T, oneshot::Canceled>) -> Result<T, Error>>;

/// Starts an operation at once and returns a future of what its callback receives.
pub(crate) fn callback<T: 'static>(start: impl FnOnce(Box<dyn FnOnce(T)>)) -> Answered<T> {
    let (sender, receiver) = oneshot::channel();
    start(Box::new(move |value| drop(sender.send(value))));
    receiver.map(|result| result.map_err(|_| BlockError::Closed.into()))
}

/// Lets the other tasks of the thread, and the time limit of this one, have their turn.
pub(crate) async fn yield_now() {
    let mut has_yielded = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Pauses that double, for polling and retrying.
pub(crate) struct Backoff {
    next: Duration,
    max: Duration,
}

impl Backoff {
    pub(crate) fn up_to(max: Duration) -> Self {
        Self { next: Duration::from_millis(1), max }
    }

    pub(crate) async fn pause(&mut self, cluster: &Cluster) {
        cluster.backend().sleep(self.next).await;
        self.next = (self.next * 2).min(self.max);
    }
}

/// Sends a request when it is dropped, so that a cancelled operation still cleans up.
pub(crate) struct CallOnDrop(pub Cluster, pub Option<LayerRequest>);

impl Drop for CallOnDrop {
    fn drop(&mut self) {
        if let Some(request) = self.1.take() {
            self.0.backend().call(MdsRequest::Layer(request), Box::new(|_| ()));
        }
    }
}

impl CallOnDrop {
    /// Sends the request now and waits. A failure is left to the end of the session, which has the same effect.
    pub(crate) async fn finish(mut self) {
        if let Some(request) = self.1.take() {
            let _ = self.0.call(MdsRequest::Layer(request)).await;
        }
    }
}

impl Cluster {
    pub fn new(backend: impl Backend + 'static) -> Self {
        Self(Rc::new(Inner {
            backend: Box::new(backend),
            level: Cell::new((Level::FIRST, Instant(0))),
            open: OpenVolumes::default(),
            unreachable: Unreachable::default(),
            clone_writer: RefCell::default(),
        }))
    }

    /// The client and its runtime.
    pub fn backend(&self) -> &dyn Backend {
        &*self.0.backend
    }

    pub(crate) fn open_volumes(&self) -> &OpenVolumes {
        &self.0.open
    }

    pub(crate) fn unreachable(&self) -> &Unreachable {
        &self.0.unreachable
    }

    /// Writes the records of the clones of packed files. While it is held, those share their packs.
    pub fn clone_writer(&self) -> Rc<PackWriter> {
        let mut shared = self.0.clone_writer.borrow_mut();
        let writer = shared.upgrade().unwrap_or_else(|| Rc::new(PackWriter::new(self)));
        *shared = Rc::downgrade(&writer);
        writer
    }

    /// The outcome of `work`, or none if it takes longer than `limit`.
    pub async fn within<T>(&self, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
        futures::select_biased! {
            outcome = std::pin::pin!(work.fuse()) => Some(outcome),
            () = self.backend().sleep(limit).fuse() => None,
        }
    }

    /// Whether the cluster is at the level that has layers, jobs and templates.
    ///
    /// # Errors
    /// [`Error::Mds`].
    pub async fn has_layers(&self) -> Result<bool, Error> {
        self.reaches(Level::SERVICES, Duration::ZERO).await
    }

    /// Whether the metadata keep the continuity of volumes. It may deny that for some minutes after an upgrade.
    ///
    /// # Errors
    /// When the metadata servers do not answer.
    pub async fn has_continuity(&self) -> Result<bool, Error> {
        Ok(self.has_layers().await? && self.reaches(Level::CONTINUITY, LEVEL_AGE_MAX).await?)
    }

    /// Whether the change feed takes filters. It may deny that for some minutes after an upgrade.
    ///
    /// # Errors
    /// When the metadata servers do not answer.
    pub async fn has_feed_filters(&self) -> Result<bool, Error> {
        Ok(self.has_layers().await? && self.reaches(Level::FEED_FILTERS, LEVEL_AGE_MAX).await?)
    }

    /// Whether the metadata servers store the facts of events.
    ///
    /// # Errors
    /// When the metadata servers do not answer.
    pub async fn has_facts(&self) -> Result<bool, Error> {
        self.reaches(Level::FACTS, Duration::ZERO).await
    }

    /// Whether jobs can wait for space, and merges can free as they go.
    pub(crate) async fn supports_reserve(&self) -> Result<bool, Error> {
        self.reaches(Level::RESERVE, Duration::ZERO).await
    }

    /// As [`Cluster::supports_reserve`], but cached: it may be false for some minutes after an upgrade.
    pub(crate) async fn had_reserve(&self) -> Result<bool, Error> {
        self.reaches(Level::RESERVE, LEVEL_AGE_MAX).await
    }

    /// As [`Cluster::supports_reserve`], by the last answer of the metadata servers.
    pub(crate) fn knows_reserve(&self) -> bool {
        self.0.level.get().0 >= Level::RESERVE
    }

    pub(crate) async fn live_merge(&self, volume: VolumeId) -> Result<LiveMerge, Error> {
        let pick = |reply| if let LayerReply::LiveMerge(state) = reply { Ok(state) } else { Err(reply) };
        self.ask(LayerRequest::LiveMergeGet { volume }, pick).await
    }

    pub(crate) async fn reaches(&self, wanted: Level, age_max: Duration) -> Result<bool, Error> {
        let (known, asked) = self.0.level.get();
        if known < wanted && self.backend().now().saturating_since(asked) >= age_max {
            match callback(|done| self.backend().call(MdsRequest::Levels, done)).await?? {
                MdsReply::Levels { cluster, .. } => {
                    self.0.level.set((cluster.max(self.0.level.get().0), self.backend().now()));
                }
                other => return Err(Error::unexpected(&other)),
            }
        }
        Ok(self.0.level.get().0 >= wanted)
    }

    /// Calls the metadata servers.
    ///
    /// # Errors
    /// Theirs, or [`Error::NeedsUpgrade`] for a request that the cluster may not know yet.
    pub async fn call(&self, request: MdsRequest) -> Result<MdsReply, Error> {
        if request.level() >= Level::SERVICES && !self.has_layers().await? {
            return Err(Error::NeedsUpgrade);
        }
        Ok(callback(|done| self.backend().call(request, done)).await??)
    }

    /// Begins something that must be ended, by the request that `end` makes of the reply. That is also sent if the
    /// caller is dropped before the reply arrives.
    pub(crate) async fn begin(
        &self,
        request: LayerRequest,
        end: fn(&LayerReply) -> Option<LayerRequest>,
    ) -> Result<(LayerReply, CallOnDrop), Error> {
        if !self.has_layers().await? {
            return Err(Error::NeedsUpgrade);
        }
        let cluster = Rc::downgrade(&self.0);
        let guard = move |reply| match (reply, cluster.upgrade()) {
            (MdsReply::Layer(reply), Some(cluster)) => {
                let guard = CallOnDrop(Self(cluster), end(&reply));
                Ok((reply, guard))
            }
            (other, _) => Err(Error::unexpected(&other)),
        };
        let request = MdsRequest::Layer(request);
        callback(|done| self.backend().call(request, Box::new(move |result| done(result.map(guard))))).await??
    }

    pub(crate) async fn change(&self, request: LayerRequest) -> Result<(), Error> {
        self.call(MdsRequest::Layer(request)).await.map(drop)
    }

    pub(crate) async fn ask<T>(
        &self,
        request: LayerRequest,
        pick: impl FnOnce(LayerReply) -> Result<T, LayerReply>,
    ) -> Result<T, Error> {
        match self.call(MdsRequest::Layer(request)).await? {
            MdsReply::Layer(reply) => pick(reply).map_err(|reply| Error::unexpected(&MdsReply::Layer(reply))),
            other => Err(Error::unexpected(&other)),
        }
    }

    /// A layer and its ancestors.
    ///
    /// # Errors
    /// As [`Cluster::call`].
    pub async fn chain(&self, of: ChainOf) -> Result<Chain, Error> {
        Ok(self.chain_and_qos(of).await?.0)
    }

    #[cairn_macros::boxed]
    pub(crate) async fn chain_and_qos(&self, of: ChainOf) -> Result<(Chain, Qos), Error> {
        let pick = |reply| match reply {
            LayerReply::Chain(chain) if !chain.layers.is_empty() => Ok((*chain, Qos::default())),
            LayerReply::ChainWithQos(chain, qos) if !chain.layers.is_empty() => Ok((*chain, qos)),
            other => Err(other),
        };
        self.ask(LayerRequest::Chain(of), pick).await
    }

    pub(crate) async fn layers(&self, request: LayerRequest) -> Result<Vec<LayerInfo>, Error> {
        self.ask(request, |reply| if let LayerReply::Layers(layers) = reply { Ok(layers) } else { Err(reply) }).await
    }

    /// The first page of the children of a layer, which tells whether it has one or several.
    pub(crate) async fn first_children(&self, layer: LayerId) -> Result<Vec<LayerInfo>, Error> {
        self.layers(LayerRequest::Children { layer, after: LayerId(0) }).await
    }

    /// Some of the chains that come near their limit.
    ///
    /// # Errors
    /// As [`Cluster::call`].
    pub async fn long_chains(&self) -> Result<Vec<LongChain>, Error> {
        if !self.reaches(cairn_wire::mds::jobs::LEVEL, Duration::ZERO).await? {
            return Ok(Vec::new());
        }
        let pick = |reply| if let LayerReply::LongChains(chains) = reply { Ok(chains) } else { Err(reply) };
        self.ask(LayerRequest::LongChains, pick).await
    }

    /// Reads the change feed: the position reached, the changes, and whether some were missed.
    pub(crate) async fn feed(&self, request: ServiceRequest) -> Result<(u64, Vec<(u64, Change)>, bool), Error> {
        match self.call(MdsRequest::Service(request)).await? {
            MdsReply::Service(ServiceReply::Changes { position, changes, missed }) => Ok((position, changes, missed)),
            other => Err(Error::unexpected(&other)),
        }
    }
}
