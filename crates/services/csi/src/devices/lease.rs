//! A node's lease on a volume, which it takes again after an outage.
//!
//! That is safe only if nobody has written in between, because the kernel's caches would not know. So the volume must
//! have stayed published to this node throughout, and the new lease must directly follow the old one.

use super::resumable::Resumable;
use crate::{Error, Result, publication};
use cairn_admin::volumes;
use cairn_export::Volume;
use cairn_service::{Handle, Local, Store};
use cairn_types::{ClientId, Epoch, VolumeId};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;
use tonic::Code;

const RETRY_PAUSE: Duration = Duration::from_secs(1);

pub(super) struct Lease<'a> {
    local: &'a Local,
    store: Store,
    /// The CSI id of the volume.
    name: &'a str,
    node: &'a str,
    pub(super) id: VolumeId,
    read_only: bool,
    current: Rc<RefCell<Volume>>,
    /// The data volume and the epoch of the last lease.
    last: Option<(VolumeId, Epoch)>,
    /// The sessions that this node may have entered last in the publication.
    sessions: Vec<ClientId>,
}

/// The session in which a volume is open. While its lease is intact, that is the present one.
fn session_of(local: &Local, volume: &Volume) -> Result<ClientId> {
    let session = local.client.session().filter(|_| !volume.is_lost());
    session.ok_or_else(|| Error::new(Code::Unavailable, "the session ended while it opened the volume"))
}

impl<'a> Lease<'a> {
    /// Opens a volume that is published to a node.
    pub(super) async fn acquire(local: &'a Local, name: &'a str, node: &'a str) -> Result<Self> {
        let store = Handle::attach(&local.client, &local.cluster).store();
        let id = local.cluster.volume(name).await?.volume;
        let read_only = publication::is_read_only(&store, name, node, &[]).await?;
        let volume = volumes::open(local, id, read_only).await?;
        let session = session_of(local, &volume)?;
        publication::enter(&store, name, node, read_only, session, &[]).await?;
        let current = Rc::new(RefCell::new(volume));
        Ok(Self { local, store, name, node, id, read_only, current, last: None, sessions: vec![session] })
    }

    /// Always holds the latest open of the volume.
    pub(super) fn current(&self) -> Rc<RefCell<Volume>> {
        Rc::clone(&self.current)
    }

    /// Suspends and resumes `device` at each loss of the lease. Returns why it cannot be resumed any more.
    pub(super) async fn keep(&mut self, device: &Resumable) -> Error {
        loop {
            let ((sender, lost), suspended) = (tokio::sync::oneshot::channel(), device.clone());
            self.current.borrow().on_lost(move || {
                suspended.suspend();
                let _ = sender.send(());
            });
            if lost.await.is_err() {
                return Error::new(Code::Unavailable, "the volume was closed");
            }
            tracing::warn!("the lease of volume {} is lost; its requests wait until it is open again", self.name);
            self.last = self.current.borrow().lease();
            while let Err(error) = self.reopen(device).await {
                if !matches!(error.code(), Code::Unavailable | Code::Aborted) {
                    return error;
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            tracing::info!("volume {} is open again", self.name);
        }
    }

    async fn reopen(&mut self, device: &Resumable) -> Result<()> {
        if self.local.client.revoked().is_some() {
            return Err(Error::refused("this node was fenced"));
        }
        // This comes first, so that a node that has lost the volume does not ask its successor for the lease.
        publication::is_read_only(&self.store, self.name, self.node, &self.sessions).await?;
        let volume = match volumes::open(self.local, self.id, self.read_only).await {
            Err(cairn_admin::Error::InUse { holder, text }) if self.sessions.contains(&holder) => {
                return Err(Error::new(Code::Unavailable, text));
            }
            other => other?,
        };
        // A writer in between would have used up an epoch.
        let follows =
            |((old, before), (new, now)): ((VolumeId, Epoch), (VolumeId, Epoch))| old == new && now.0 <= before.0 + 1;
        if !self.last.zip(volume.lease()).is_some_and(follows) {
            return Err(Error::refused("another client may have written to the volume in between"));
        }
        self.last = volume.lease();
        self.current.replace(volume.clone());
        let session = session_of(self.local, &volume)?;
        if !self.sessions.contains(&session) {
            self.sessions.push(session);
        }
        publication::enter(&self.store, self.name, self.node, self.read_only, session, &self.sessions).await?;
        self.sessions = vec![session];
        device.resume(Rc::new(volume.clone())).await.map_err(|error| {
            Error::new(if volume.is_lost() { Code::Unavailable } else { Code::Internal }, error.to_string())
        })
    }
}
