//! Volumes of other clusters, and volumes that move while they are open, for block front ends.
//!
//! A front end opens volumes through the [`Cluster`] that [`attach`] returns. That presents each volume as a plain one
//! whose lease is a [`roaming`] device, which does the I/O here or forwards it to the peer's [`Server`].

mod primary;
mod protocol;
mod remote;
mod roaming;
mod secondary;
mod server;

pub(crate) use primary::Primary;
pub(crate) use roaming::paused_key;
pub(crate) use secondary::Secondary;
pub(crate) use server::Server;

use crate::Site;
use cairn_admin::locks::Mark;
use cairn_admin::{Error, Local};
use cairn_client::{CallDone, FrozenDone, FrozenRead, LocalClient, OpenError};
use cairn_env::block::{BlockDone, BlockOp};
use cairn_export::Cluster;
use cairn_layers::{Backend, LeaseDone};
use cairn_types::{Duration, Instant, LayerId, VolumeId};
use cairn_wire::mds::layers::{Chain, ChainOf, LayerReply, LayerRequest, Marker};
use cairn_wire::mds::{LeaseMode, MdsError, MdsReply, MdsRequest};
use futures::future::LocalBoxFuture;

/// As [`cairn_export::attach`]. If the cluster has never had a bridge, it is exactly that and costs nothing.
///
/// # Errors
/// When the metadata servers do not answer.
pub async fn attach(client: &LocalClient) -> Result<Cluster, Error> {
    let cluster = cairn_export::attach(client);
    let site = Site::new(&Local { client: client.clone(), cluster: cluster.clone() });
    let has_bridge = cluster.has_layers().await? && site.store.get::<Mark>(crate::peers::IDENTITY).await?.is_some();
    Ok(if has_bridge { Cluster::new(Front(site)) } else { cluster })
}

struct Front(Site);

impl Front {
    fn inner(&self) -> &dyn Backend {
        self.0.cluster.backend()
    }
}

/// The layers, limits and cuts of a volume are the business of whoever opens it below.
fn make_plain(chain: &mut Chain) {
    chain.layers.truncate(1);
    if let Some(head) = chain.layers.first_mut() {
        (head.layer, head.data, head.parent) = (LayerId(0), head.volume, None);
    }
    (chain.marker, chain.cut, chain.limits) = (None, None, Default::default());
}

fn open_error(error: Error) -> OpenError {
    match error {
        Error::Service(cairn_service::Error::Cluster(cairn_export::Error::Open(error))) => error,
        Error::Service(cairn_service::Error::Cluster(cairn_export::Error::Mds(error))) => error.into(),
        other => MdsError::Refused(other.to_string()).into(),
    }
}

impl Backend for Front {
    fn call(&self, request: MdsRequest, done: CallDone) {
        if !matches!(request, MdsRequest::Layer(LayerRequest::Chain(ChainOf::Volume(_)))) {
            return self.inner().call(request, done);
        }
        let done = |mut reply: Result<MdsReply, MdsError>| {
            if let Ok(MdsReply::Layer(LayerReply::Chain(chain))) = &mut reply {
                make_plain(chain);
            }
            done(reply);
        };
        self.inner().call(request, Box::new(done));
    }

    fn open(&self, data: VolumeId, mode: LeaseMode, _: bool, done: LeaseDone) {
        let opening = roaming::open(self.0.clone(), data, mode == LeaseMode::Shared);
        self.spawn(Box::pin(async move { done(opening.await.map_err(open_error)) }));
    }

    fn read_frozen(&self, read: FrozenRead, done: FrozenDone) {
        self.inner().read_frozen(read, done);
    }

    fn is_served(&self) -> bool {
        self.inner().is_served()
    }

    fn now(&self) -> Instant {
        self.inner().now()
    }

    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'static, ()> {
        self.inner().sleep(duration)
    }

    fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
        self.inner().spawn(task);
    }

    fn random_marker(&self) -> Marker {
        self.inner().random_marker()
    }

    fn log(&self, line: &str) {
        self.inner().log(line);
    }

    fn cipher(&self, encryption: cairn_wire::mds::encryption::Encryption) -> cairn_layers::CipherFuture<'_> {
        self.inner().cipher(encryption)
    }

    /// The operations of a volume are counted where it is opened below.
    fn measure(&self, volume: Option<VolumeId>, op: &BlockOp, done: BlockDone) -> BlockDone {
        if volume.is_some() { done } else { self.inner().measure(volume, op, done) }
    }
}
