//! The client's end of a connection, and connections without a socket for the simulator.

use crate::rpc;
use crate::server::State;
use std::net::SocketAddr;
use std::rc::Rc;
use tokio::sync::{Mutex, mpsc, oneshot};

/// Callbacks that a connection has not sent yet. Each session has one at a time.
const CALLBACKS_MAX: usize = 64;
const MARK_SIZE: usize = 4;

/// Where a call comes from, and the way to call back.
#[derive(Clone)]
pub(crate) struct Peer {
    pub address: SocketAddr,
    pub callbacks: mpsc::Sender<Vec<u8>>,
}

impl Peer {
    pub fn new(address: SocketAddr) -> (Self, mpsc::Receiver<Vec<u8>>) {
        let (callbacks, receiver) = mpsc::channel(CALLBACKS_MAX);
        (Self { address, callbacks }, receiver)
    }
}

/// A server that is reached within its process.
#[derive(Clone)]
pub struct Endpoint(pub(crate) Rc<State>);

/// A connection to an [`Endpoint`]. Its records have no record mark.
pub struct Link {
    state: Rc<State>,
    peer: Peer,
    callbacks: Mutex<mpsc::Receiver<Vec<u8>>>,
}

impl Endpoint {
    /// Connects as if from this address.
    pub fn connect(&self, client: SocketAddr) -> Link {
        let (peer, callbacks) = Peer::new(client);
        Link { state: Rc::clone(&self.0), peer, callbacks: Mutex::new(callbacks) }
    }
}

impl Link {
    /// The reply to a call, which runs to its end even if this is dropped. It is empty if the server ends first, or if
    /// `record` is the reply to a callback.
    pub async fn call(&self, record: Vec<u8>) -> Vec<u8> {
        let Some(xid) = rpc::xid(&record) else {
            self.state.v4.callback_answered(&self.peer, &record);
            return Vec::new();
        };
        let state = Rc::clone(&self.state);
        let peer = self.peer.clone();
        let (sender, reply) = oneshot::channel();
        cairn_env_real::runtime::spawn(async move {
            let _ = sender.send(state.answer(&peer, xid, record).await.split_off(MARK_SIZE));
        });
        reply.await.unwrap_or_default()
    }

    /// The next call of the server. It sends no other in that session until this one is answered.
    pub async fn callback(&self) -> Vec<u8> {
        self.callbacks.lock().await.recv().await.expect("the link has a sender").split_off(MARK_SIZE)
    }
}
