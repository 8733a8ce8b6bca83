//! Opens volumes and snapshots for block front ends: `cairn-layers` over the real client.
//!
//! ```no_run
//! # async fn example(client: cairn_client::LocalClient) -> Result<(), cairn_export::Error> {
//! let cluster = cairn_export::attach(&client);
//! let volume = cluster.open(cluster.resolve("vm1@monday").await?.chain_of(), true).await?;
//! # Ok(()) }
//! ```

#![warn(missing_docs)]

pub mod fetch;
pub mod keys;
pub mod links;

pub use cairn_layers::{Cluster, Error, FileHolder, Volume, packs};

use cairn_cipher::MasterKey;
use cairn_client::{CallDone, FrozenDone, FrozenRead, LocalClient, LocalVolume, OpenError, SizeRule, Workers};
use cairn_env::block::{BlockDevice, BlockDone, BlockOp, BlockResult};
use cairn_layers::{Backend, CipherFuture, Lease, LeaseDone};
use cairn_types::{Duration, Epoch, Instant, LayerId, Reserve, VolumeId};
use cairn_wire::mds::arrivals::Server;
use cairn_wire::mds::encryption::{Encryption, KeyId};
use cairn_wire::mds::layers::Marker;
use cairn_wire::mds::{LeaseMode, MdsRequest};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;

/// The cluster as `client` sees it. Call it once for each client, inside a `tokio::task::LocalSet`, and open all
/// volumes of that client through the result.
pub fn attach(client: &LocalClient) -> Cluster {
    Cluster::new(Real(client.clone(), RefCell::default(), fetch::Fetcher::default()))
}

/// The client, the master keys that it has unwrapped, and its links to fillers.
struct Real(LocalClient, RefCell<BTreeMap<KeyId, MasterKey>>, fetch::Fetcher);

fn as_lease(done: LeaseDone) -> impl FnOnce(Result<LocalVolume, OpenError>) {
    |opened| done(opened.map(|volume| Box::new(RealLease(volume.unmeasured())) as _))
}

impl Backend for Real {
    fn call(&self, request: MdsRequest, done: CallDone) {
        self.0.call_with(request, done);
    }

    fn open(&self, data: VolumeId, mode: LeaseMode, as_layer: bool, done: LeaseDone) {
        if as_layer {
            self.0.open_layer_with(data, mode, as_lease(done))
        } else {
            self.0.open_with(data, mode, SizeRule::Fixed, as_lease(done))
        }
    }

    fn read_frozen(&self, read: FrozenRead, done: FrozenDone) {
        self.0.read_frozen(read, done);
    }

    fn fetch(&self, server: Server, layer: LayerId, op: BlockOp) -> Pin<Box<dyn Future<Output = BlockResult> + '_>> {
        Box::pin(self.2.fetch(&self.0, server, layer, op))
    }

    fn is_served(&self) -> bool {
        self.0.is_served()
    }

    fn take_doubt(&self, volume: VolumeId) -> bool {
        self.0.take_doubt(volume)
    }

    fn now(&self) -> Instant {
        cairn_env_real::clock::monotonic()
    }

    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Future<Output = ()>>> {
        Box::pin(cairn_env_real::runtime::sleep(duration))
    }

    fn spawn(&self, task: Pin<Box<dyn Future<Output = ()>>>) {
        cairn_env_real::event_loop::spawn(task);
    }

    fn random_marker(&self) -> Marker {
        cairn_env_real::random_bytes()
    }

    fn log(&self, line: &str) {
        cairn_env_real::log::write_line(line);
    }

    fn measure(&self, volume: Option<VolumeId>, op: &BlockOp, done: BlockDone) -> BlockDone {
        self.0.measure(volume, op, done)
    }

    fn workers(&self) -> Workers {
        Workers::of_process()
    }

    fn cipher(&self, Encryption { key, salt }: Encryption) -> CipherFuture<'_> {
        Box::pin(async move {
            if !self.1.borrow().contains_key(&key) {
                let master = keys::master_key(&self.0, key).await?;
                self.1.borrow_mut().insert(key, master);
            }
            Ok(Rc::new(self.1.borrow()[&key].cipher(&salt)))
        })
    }
}

struct RealLease(LocalVolume);

impl BlockDevice for RealLease {
    fn size(&self) -> u64 {
        self.0.size()
    }

    fn read_only(&self) -> bool {
        self.0.read_only()
    }

    fn submit(&self, op: BlockOp, done: BlockDone) {
        self.0.submit(op, done);
    }
}

impl Lease for RealLease {
    fn submit_reserved(&self, op: BlockOp, reserve: Reserve, done: BlockDone) {
        self.0.submit_reserved(op, reserve, done);
    }

    fn epoch(&self) -> Epoch {
        self.0.epoch()
    }

    fn is_fenced(&self) -> bool {
        self.0.is_fenced()
    }

    fn set_rule(&self, rule: SizeRule) {
        self.0.set_rule(rule);
    }

    fn on_recall(&self, mut hook: Box<dyn FnMut()>) {
        self.0.on_recall(move |_| hook());
    }

    fn on_lost(&self, hook: Box<dyn FnOnce()>) {
        self.0.on_lost(hook);
    }

    fn release(&self, done: Box<dyn FnOnce()>) {
        self.0.clone().release_with(done);
    }

    fn abandon(&self) {
        self.0.abandon();
    }
}
