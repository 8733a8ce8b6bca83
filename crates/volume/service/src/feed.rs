//! Follows the change feed of the metadata servers. All subscriptions of one client share one request.

use crate::{Error, Handle, Local};
use cairn_env_real::runtime;
use cairn_wire::mds::services::{Change, ServiceReply, ServiceRequest};
use cairn_wire::mds::{MdsError, MdsReply, MdsRequest};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OnceCell, broadcast};

/// Batches that a subscriber may fall behind before it misses some.
const BACKLOG_MAX: usize = 1024;
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// What changed up to a position.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// A log index, which means the same to every client of the cluster.
    pub position: u64,
    /// Each change with the log index of its command, in order.
    pub changes: Vec<(u64, Change)>,
    /// Changes were missed: read again whatever is cached.
    pub missed: bool,
}

impl Changes {
    /// True when a key of the services' table with this prefix may have changed.
    pub fn touches(&self, prefix: &str) -> bool {
        self.missed || self.changes.iter().any(|(_, it)| matches!(it, Change::Key(key) if key.starts_with(prefix)))
    }
}

/// The sender belongs to the task on the client's thread, so that subscriptions end with that thread.
#[derive(Default)]
pub(crate) struct Hub(OnceCell<broadcast::WeakSender<Arc<Changes>>>);

/// The changes of the metadata since [`Handle::subscribe`] returned. Subscribe first, then read the state.
pub struct Subscription {
    receiver: broadcast::Receiver<Arc<Changes>>,
    position: u64,
}

async fn ask(local: &Local, after: Option<u64>) -> Result<Changes, Error> {
    match local.cluster.call(MdsRequest::Service(ServiceRequest::Changes { after })).await? {
        MdsReply::Service(ServiceReply::Changes { position, changes, missed }) => {
            Ok(Changes { position, changes, missed })
        }
        other => Err(Error::unexpected(&other)),
    }
}

async fn follow(local: Local, mut position: u64, sender: broadcast::Sender<Arc<Changes>>) {
    loop {
        match ask(&local, Some(position)).await {
            Ok(changes) => {
                position = changes.position;
                if changes.missed || !changes.changes.is_empty() {
                    let _ = sender.send(Arc::new(changes));
                }
            }
            Err(error) if matches!(error.mds(), Some(MdsError::SessionRevoked(_))) => return,
            Err(_) => runtime::sleep(RETRY_PAUSE).await,
        }
    }
}

impl Handle {
    /// Follows the changes of the metadata from now on. Changes from just before may be included.
    ///
    /// # Errors
    /// As [`Handle::call`].
    pub async fn subscribe(&self) -> Result<Subscription, Error> {
        let start = || {
            self.run(async |local: Local| {
                let position = ask(&local, None).await?.position;
                let sender = broadcast::Sender::new(BACKLOG_MAX);
                let weak = sender.downgrade();
                runtime::spawn(follow(local, position, sender));
                Ok::<_, Error>(weak)
            })
        };
        let receiver = self.hub().0.get_or_try_init(start).await?.upgrade().ok_or(Error::Stopped)?.subscribe();
        let position = self.run(async |local: Local| ask(&local, None).await).await?.position;
        Ok(Subscription { receiver, position })
    }
}

impl Subscription {
    /// Every change after this position will be returned by [`Subscription::next`].
    pub fn position(&self) -> u64 {
        self.position
    }

    /// Waits for changes, also through outages of the metadata servers. It is safe to cancel.
    ///
    /// # Errors
    /// [`Error::Stopped`] when the client has stopped or was revoked.
    pub async fn next(&mut self) -> Result<Arc<Changes>, Error> {
        let changes = match self.receiver.recv().await {
            Ok(changes) => changes,
            Err(broadcast::error::RecvError::Lagged(_)) => {
                Arc::new(Changes { position: self.position, changes: Vec::new(), missed: true })
            }
            Err(broadcast::error::RecvError::Closed) => return Err(Error::Stopped),
        };
        self.position = changes.position;
        Ok(changes)
    }

    /// Waits until a key of the services' table with this prefix may have changed.
    ///
    /// # Errors
    /// As [`Subscription::next`].
    pub async fn key_changed(&mut self, prefix: &str) -> Result<(), Error> {
        while !self.next().await?.touches(prefix) {}
        Ok(())
    }
}
