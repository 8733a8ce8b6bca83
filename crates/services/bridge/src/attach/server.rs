//! Serves an exported volume to the front end of a peer, as any other client of this cluster would open it.

use super::sharing::{self, Recall, Sharing};
use crate::daemon::HostOptions;
use crate::exports::{self, Export};
use crate::net::link::{Link, PAYLOAD_MAX, Reader};
use crate::net::message::Reply;
use crate::peers::{Peer, peer_key};
use crate::site::{Site, unavailable};
use crate::tracked::{self, Role};
use cairn_access::Baseline;
use cairn_access::route::{Claim, Opened};
use cairn_admin::{Error, Result};
use cairn_env::Buf;
use cairn_env::block::{BlockDevice, BlockError, BlockReply};
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::{spawn, timeout, until};
use cairn_export::Volume;
use cairn_forward::message::ForwardAction;
use cairn_forward::peer::{Ask, Control, Outcome, Tell};
use cairn_peer::net::heartbeat;
use cairn_service::{Change, Subscription};
use cairn_target::{Gateway, Notice, UnitDevice};
use cairn_types::VolumeId;
use cairn_wire::mds::layers::ChainOf;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc};

/// Bytes of the operations in progress on one link. A small one counts as `COST_MIN`.
pub(super) const WINDOW: usize = 2 * PAYLOAD_MAX;
pub(super) const COST_MIN: usize = 128 << 10;
/// How long a new attachment waits for one that is ending.
const HANDOVER_WAIT: Duration = Duration::from_secs(2);

pub(super) type Outbox = mpsc::UnboundedSender<(Tell, Vec<Buf>, Option<OwnedSemaphorePermit>)>;

pub(crate) struct Server {
    site: Site,
    /// The opens of one client share their lease, so writers are kept apart here: the number of readers, or none.
    users: RefCell<BTreeMap<VolumeId, Option<usize>>>,
    left: Notify,
    sharing: Sharing,
}

struct Seat<'a>(&'a Server, VolumeId);

impl Drop for Seat<'_> {
    fn drop(&mut self) {
        let mut users = self.0.users.borrow_mut();
        if let Some(Some(readers @ 2..)) = users.remove(&self.1) {
            users.insert(self.1, Some(readers - 1));
        }
        self.0.left.notify_waiters();
    }
}

impl Server {
    pub(crate) fn new(site: Site, host: Option<HostOptions>) -> Self {
        Self { site, users: RefCell::default(), left: Notify::new(), sharing: Sharing::new(host) }
    }

    /// Pauses a peer that shares a volume, before a move pauses the holder. An operation of the peer that waited in the
    /// holder would follow the volume to that peer, and there wait for itself.
    pub(crate) async fn recall(&self, volume: VolumeId, wait: Duration) -> Result<Recall<'_>> {
        let recall = self.sharing.recall(volume);
        let closed = timeout(wait, self.sharing.closed(volume)).await;
        closed.map(|()| recall).map_err(|_| unavailable("the peer that shares the volume has not paused"))
    }

    async fn seat(&self, volume: VolumeId, read_only: bool) -> Result<Seat<'_>> {
        let deadline = monotonic() + HANDOVER_WAIT;
        loop {
            let present = self.users.borrow().get(&volume).copied();
            if present.is_none_or(|readers| readers.is_some() && read_only) {
                self.users.borrow_mut().insert(volume, read_only.then(|| present.flatten().unwrap_or(0) + 1));
                return Ok(Seat(self, volume));
            }
            let in_use = |_| Error::Refused("the volume is in use".to_owned());
            timeout(until(deadline), self.left.notified()).await.map_err(in_use)?;
        }
    }

    /// The export that allows this attachment.
    async fn permission(&self, peer: &Peer, global_id: &str, read_only: bool) -> Result<Export> {
        let store = &self.site.store;
        let is_peer = store.get::<Peer>(&peer_key(&peer.fingerprint)).await?.is_some();
        match store.get::<Export>(&exports::key(&peer.fingerprint, global_id)).await?.filter(|_| is_peer) {
            Some(it) if it.value.read_only && !read_only => Err(Error::Refused("it is exported read-only".to_owned())),
            Some(it) => Ok(it.value),
            None => match self.site.find(global_id).await?.map(|it| it.role) {
                Some(Role::Remote { peer: other, .. }) if other == peer.fingerprint && is_peer => Err(switching()),
                // The export back is written together with the promotion.
                _ => match store.get::<Export>(&exports::key(&peer.fingerprint, global_id)).await? {
                    Some(_) if is_peer => Err(switching()),
                    _ => Err(Error::Forbidden("it does not export that volume to this cluster".to_owned())),
                },
            },
        }
    }

    async fn is_switching(&self, export: &Export) -> Result<bool> {
        let tracked = tracked::get(&self.site.store, VolumeId(export.volume)).await?;
        Ok(export.layer.is_none() && tracked.is_some_and(|it| it.role == Role::Switching { is_move: true }))
    }

    /// Fails if the volume is not attached. Otherwise it returns when the attachment, and with it the link, has ended.
    pub(crate) async fn serve(
        &self,
        peer: &Peer,
        global_id: &str,
        read_only: bool,
        resumes: Option<Baseline>,
        shares: bool,
        link: &mut Link,
    ) -> Result<()> {
        let changes = self.site.handle.subscribe().await?;
        let export = self.permission(peer, global_id, read_only).await?;
        if shares
            && !read_only
            && export.layer.is_none()
            && let Some(gateway) = self.sharing.gateway(&self.site).await
        {
            let _seat = self.seat(VolumeId(export.volume), false).await?;
            let served = Box::pin(self.share(gateway, peer, &export, changes, link)).await;
            let _ = timeout(HANDOVER_WAIT, gateway.closed(VolumeId(export.volume))).await;
            return served;
        }
        let (_seat, Opened { route: volume, baseline, is_continuous }) = match export.chain_of() {
            ChainOf::Volume(id) => {
                let seat = self.seat(id, read_only).await?;
                // The gateway is the same client, and would share its lease.
                let closed = timeout(HANDOVER_WAIT, self.sharing.closed(id)).await;
                closed.map_err(|_| unavailable("an earlier attachment is still being closed"))?;
                let opened =
                    async { Claim::new(&self.site, id, read_only, resumes).await?.open(&self.site, id).await }.await;
                let is_leaving = |it: tracked::Tracked| matches!(it.role, Role::Switching { .. } | Role::Remote { .. });
                if opened.is_err() && tracked::get(&self.site.store, id).await?.is_some_and(is_leaving) {
                    return Err(switching());
                }
                (Some(seat), opened?)
            }
            snapshot => (
                None,
                Opened { route: self.site.cluster.open(snapshot, true).await?, baseline: None, is_continuous: true },
            ),
        };
        assert!(export.peer == peer.fingerprint, "a volume is served to a peer that its export does not name");
        assert!(volume.read_only() || !export.read_only, "a read-only export is open for writing");
        let (lost, is_lost) = tokio::sync::oneshot::channel();
        volume.on_lost(move || _ = lost.send(()));
        let window = Arc::new(Semaphore::new(WINDOW));
        let served = async {
            link.writer.send(&Reply::Attached { size: volume.size(), baseline, is_continuous }).await?;
            let (outbox, queued) = mpsc::unbounded_channel();
            let close = async || volume.clone().close().await.map_err(Into::into);
            tokio::select! {
                biased;
                // It comes first, so that the peer repeats what fails for it and never sees those errors.
                Ok(()) = is_lost => Err(unavailable("the lease of the volume was lost")),
                ended = self.watch(peer, &export, &volume, changes, &outbox) => ended,
                ended = read(&mut link.reader, &volume, close, &window, &outbox) => ended,
                ended = link.writer.send_all(queued) => ended,
            }
        };
        let ended: Result<()> = served.await;
        // The next attachment must not overtake what is still in progress.
        drop(window.acquire_many(WINDOW as u32).await);
        let _ = volume.close().await;
        tracing::info!(
            "cluster {} has detached {}: {}",
            peer.name,
            export.name,
            ended.err().map(|it| it.to_string()).unwrap_or_default()
        );
        Ok(())
    }

    /// As [`Server::serve`], through the gateway that holds the volume. That may be the bridge's own.
    async fn share(
        &self,
        gateway: &Gateway,
        peer: &Peer,
        export: &Export,
        mut changes: Subscription,
        link: &mut Link,
    ) -> Result<()> {
        let id = VolumeId(export.volume);
        let check = async || {
            let is_leaving = self.sharing.is_recalled(id)
                || tracked::get(&self.site.store, id).await?.is_some_and(|it| it.role != Role::Primary);
            if is_leaving { Err(switching()) } else { Ok(()) }
        };
        check().await?;
        let unit = gateway.open(id, false).await?;
        // A move waits only for a unit that was open when it began to switch.
        check().await?;
        sharing::reach(&unit).await?;
        let (outbox, queued): (Outbox, _) = mpsc::unbounded_channel();
        let out = outbox.clone();
        let watched = std::rc::Rc::downgrade(&unit);
        unit.watch(Box::new(move |notice| match (notice, watched.upgrade()) {
            (Notice::Resized, Some(unit)) => out.send((Tell::Resized(unit.size()), Vec::new(), None)).is_ok(),
            (_, unit) => unit.is_some(),
        }));
        let device = UnitDevice::new(unit);
        let window = Arc::new(Semaphore::new(WINDOW));
        link.writer.send(&Reply::Shared { size: device.size() }).await?;
        let recalled = async {
            self.sharing.recalled(id).await;
            let _ = outbox.send((Tell::Recall, Vec::new(), None));
            std::future::pending().await
        };
        let withdrawn = async {
            loop {
                let changed = changes.next().await?;
                if changed.touches(&peer_key(&peer.fingerprint)) || changed.touches(&export.key()) {
                    self.permission(peer, &export.global_id, false).await?;
                }
            }
        };
        let ended: Result<()> = tokio::select! {
            biased;
            ended = withdrawn => ended,
            never = recalled => never,
            // A holder leaves nothing unflushed while it shares a volume.
            ended = read(&mut link.reader, &device, async || Ok(()), &window, &outbox) => ended,
            ended = link.writer.send_all(queued) => ended,
        };
        drop(window.acquire_many(WINDOW as u32).await);
        let why = ended.err().map(|it| it.to_string()).unwrap_or_default();
        tracing::info!("cluster {} no longer shares {}: {why}", peer.name, export.name);
        Ok(())
    }

    /// Ends when the export does. It passes on a new size and a move.
    async fn watch(
        &self,
        peer: &Peer,
        export: &Export,
        volume: &Volume,
        mut changes: Subscription,
        out: &Outbox,
    ) -> Result<()> {
        let id = VolumeId(export.volume);
        let mut size = volume.size();
        let keys = [peer_key(&peer.fingerprint), export.key(), tracked::key(id)];
        loop {
            let changed = changes.next().await?;
            if keys.iter().any(|key| changed.touches(key)) && !volume.is_lost() {
                self.permission(peer, &export.global_id, volume.read_only()).await?;
                if export.layer.is_none() && tracked::is_superseded(&self.site.store, id).await? {
                    return Err(Error::Refused(tracked::SUPERSEDED.to_owned()));
                }
                if self.is_switching(export).await? {
                    let _ = out.send((Tell::Recall, Vec::new(), None));
                }
            }
            if export.layer.is_none() && changed.changes.iter().any(|(_, change)| *change == Change::Volume(id)) {
                let Ok(info) = self.site.info(id).await else { continue };
                if info.size != size && volume.refresh().await.is_ok() {
                    size = volume.size();
                    let _ = out.send((Tell::Resized(size), Vec::new(), None));
                }
            }
        }
    }
}

fn switching() -> Error {
    unavailable("the volume is switching between the clusters")
}

async fn read(
    reader: &mut Reader,
    volume: &impl BlockDevice,
    close: impl AsyncFn() -> Result<(), BlockError>,
    window: &Arc<Semaphore>,
    outbox: &Outbox,
) -> Result<()> {
    loop {
        let ((id, ask), data): ((u64, Ask), Buf) = reader.read((1024, PAYLOAD_MAX)).await?;
        if ask == Ask::Mirror(Control::Heartbeat) {
            // They are not answered one by one, because operations may fill the window for any time.
            if reader.expect_heartbeats() {
                let outbox = outbox.clone();
                let tell = Tell::Answer(id, Outcome::of(Ok(BlockReply::Done)).0);
                spawn(heartbeat::beat(move || outbox.send((tell.clone(), Vec::new(), None)).is_ok()));
            }
            continue;
        }
        let cost = match ask {
            Ask::Run(ForwardAction::Read { len, .. }, _) => len as usize,
            Ask::Detach => WINDOW,
            _ => data.len(),
        };
        let op = ask.into_op(data, PAYLOAD_MAX);
        if op.is_none() && ask != Ask::Detach {
            return Err(Error::Invalid("an operation is too long, or is none for an export".into()));
        }
        let permit = Arc::clone(window).acquire_many_owned(cost.max(COST_MIN) as u32).await.ok();
        let outbox = outbox.clone();
        let answer = move |result| {
            let (outcome, payload) = Outcome::of(result);
            let _ = outbox.send((Tell::Answer(id, outcome), payload, permit));
        };
        match op {
            Some(op) => volume.submit(op, Box::new(answer)),
            None => answer(close().await.map(|()| BlockReply::Done)),
        }
    }
}
