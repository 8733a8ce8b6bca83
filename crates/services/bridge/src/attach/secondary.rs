//! The secondary of a mirrored volume, in the bridge: it applies what the primary sends.

use super::server::{COST_MIN, Outbox, WINDOW};
use crate::manager::{self, Registration};
use crate::mirror::message::{Hello, MirrorReply};
use crate::mirror::records::{BEFORE_RESYNC, Content, Pair, Progress, StoredLog};
use crate::net::link::{Link, PAYLOAD_MAX, Reader};
use crate::net::message::Reply;
use crate::site::{Site, optional, unavailable};
use cairn_admin::{Error, Result, locks, volumes};
use cairn_env::Buf;
use cairn_env::block::{BlockDevice, BlockOp, BlockReply};
use cairn_env_real::clock::{monotonic, wall_ns};
use cairn_env_real::runtime::timeout;
use cairn_export::Volume;
use cairn_forward::peer::{Ask, Control, Outcome, Tell};
use cairn_mirror::{SILENCE, Side, Watch};
use cairn_service::{Batch, Subscription};
use cairn_types::VolumeId;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::{Mutex, MutexGuard, Semaphore, mpsc, watch};

/// What the link, the watch and an operator's orders share.
pub(crate) struct Secondary {
    pub watch: RefCell<Watch>,
    pub is_linked: Cell<bool>,
    /// As the primary's bridge has last described it.
    pub is_primary_stalled: Cell<bool>,
    seat: Mutex<()>,
    /// Counts those who have asked for the seat.
    tickets: watch::Sender<u64>,
}

/// The right to use the volume. A link gives it up when somebody else asks for it.
pub(crate) struct Seat<'a> {
    ticket: u64,
    _guard: MutexGuard<'a, ()>,
}

impl Default for Secondary {
    fn default() -> Self {
        let (watch, seat) = (RefCell::new(Watch::new(monotonic())), Mutex::new(()));
        Self {
            watch,
            is_linked: Cell::new(false),
            is_primary_stalled: Cell::new(false),
            seat,
            tickets: watch::Sender::new(0),
        }
    }
}

/// Changes the record of a secondary, unless its generation has ended.
async fn update(site: &Site, pair: &Pair, change: impl Fn(Pair) -> Option<Pair>) -> Result<Pair> {
    let outdated = || Error::Refused("a newer holder or generation has replaced this link".to_owned());
    let is_same = |now: &Pair| now.id == pair.id && now.side.generation == pair.side.generation;
    let change = |now: Option<Pair>| now.filter(is_same).and_then(&change).map(Some).ok_or_else(outdated);
    site.store.update(&pair.keys().pair, change).await?.ok_or_else(outdated)
}

impl Site {
    pub(crate) async fn delete_resync_snapshot(&self, volume: VolumeId) -> Result<()> {
        if let Some(snapshot) = optional(self.cluster.snapshot_of(volume, BEFORE_RESYNC).await)? {
            optional(self.cluster.delete_snapshot(snapshot.layer).await)?;
        }
        Ok(())
    }

    /// Keeps the consistent state of a secondary before regions are copied over it.
    async fn preserve(&self, pair: &Pair, is_forced: bool) -> Result<()> {
        let volume = pair.volume();
        if matches!(pair.content, Content::Partial | Content::Resyncing) {
            return Ok(());
        }
        // The term is zero until the first link of a generation.
        if pair.content == Content::Diverged || (is_forced && pair.side.term == 0) {
            self.cluster.create_snapshots(&[volume], &format!("diverged-{}", cairn_policy::stamp(wall_ns()))).await?;
        }
        self.delete_resync_snapshot(volume).await?;
        self.cluster.create_snapshots(&[volume], BEFORE_RESYNC).await?;
        update(self, pair, |now| Some(Pair { content: Content::Resyncing, ..now })).await.map(drop)
    }
}

impl Secondary {
    /// Ends the link, and waits until it has flushed and closed the volume.
    pub(crate) async fn seat(&self) -> Seat<'_> {
        self.tickets.send_modify(|count| *count += 1);
        let ticket = *self.tickets.borrow();
        Seat { ticket, _guard: self.seat.lock().await }
    }

    /// The same for a group, which must be in the order of its volume ids.
    pub(crate) async fn seats(group: &[Rc<Self>]) -> Vec<Seat<'_>> {
        let mut seats = Vec::new();
        for secondary in group {
            seats.push(secondary.seat().await);
        }
        seats
    }

    fn heard(&self) -> Result<()> {
        let may_answer = self.watch.borrow_mut().heard(monotonic());
        if may_answer { Ok(()) } else { Err(unavailable("the secondary is taking over")) }
    }

    /// Gives up a round, as a new link would.
    pub(crate) async fn revoke(&self, site: &Site, pair: &Pair, round: u64) -> Result<()> {
        // The link may be about to store the round. Once it has, its end is not awaited: a stalled volume never closes.
        let _seat = if pair.side.round == Some(round) { None } else { Some(self.seat().await) };
        self.heard()?;
        let revoked = |now: Pair| {
            let side = now.side.linked(now.side.generation, now.side.term)?;
            (now.side.round <= Some(round)).then_some(Pair { side, ..now })
        };
        update(site, pair, revoked).await.map(drop)
    }

    /// Fails if the link is refused. Otherwise it returns when the link has ended.
    pub(crate) async fn serve(&self, site: &Site, pair: Pair, hello: Hello, link: &mut Link) -> Result<()> {
        let (id, keys, generation) = (pair.volume(), pair.keys(), pair.side.generation);
        // A former holder must not end the link of the present one.
        pair.side.linked(generation, hello.term).ok_or_else(|| Error::Refused("it has a newer holder".to_owned()))?;
        // Otherwise the primary's writes would wait for this side again with each new link.
        if site.is_stalled(&pair).await? {
            return Err(unavailable("it lacks the chunk servers to write to the secondary"));
        }
        let changes = site.handle.subscribe().await?;
        let seat = self.seat().await;
        self.heard()?;
        // What may fail comes first, so that the secondary keeps its round for as long as it can.
        locks::enter(&site.store, id).await?;
        if site.info(id).await?.size < hello.size {
            volumes::grow(&site.cluster, id, hello.size).await?;
        }
        let (dirty, now) = (pair.log(&site.store).await?.0.dirty, site.pair(id).await?);
        if hello.has_dirty || !dirty.is_empty() {
            site.preserve(&now, hello.is_forced).await?;
        }
        let (volume, witness) =
            (volumes::open(&site.local, id, false).await?, Registration::witness(&site.store).await?);
        self.heard()?;
        let pair =
            update(site, &pair, |now| Some(Pair { side: now.side.linked(generation, hello.term)?, ..now })).await?;
        let progress = Progress { is_linked: true, ..Progress::default() };
        site.store.commit(Batch::new().put_ephemeral(&keys.progress, &progress)).await?;
        assert!(!pair.side.is_primary(), "a primary takes writes from the other side");
        self.is_linked.set(true);
        let (window, mut tickets) = (Arc::new(Semaphore::new(WINDOW)), self.tickets.subscribe());
        let served = async {
            link.writer.send(&Reply::Mirror(MirrorReply::Linked { dirty, witness: witness.clone() })).await?;
            let ((outbox, queued), (rounds, announced)) = (mpsc::unbounded_channel(), mpsc::channel(1));
            let evicted = async { drop(tickets.wait_for(|count| *count != seat.ticket).await) };
            tokio::select! {
                biased;
                () = evicted => Err(unavailable("the volume is needed for something else")),
                ended = follow_records(site, &pair, &witness, changes) => ended,
                ended = store_rounds(site, &pair, &witness, announced, &outbox) => ended,
                ended = self.read(&mut link.reader, &volume, &window, (&outbox, rounds)) => ended,
                ended = link.writer.send_all(queued) => ended,
            }
        };
        let ended: Result<()> = served.await;
        self.is_linked.set(false);
        // Whoever has the seat next must not overtake what is still in progress.
        drop(window.acquire_many(WINDOW as u32).await);
        let _ = volume.close().await;
        let _ = site.store.commit(Batch::new().delete(&keys.progress)).await;
        let why = ended.err().map(|error| error.to_string()).unwrap_or_default();
        tracing::info!("volume {}: the link of its primary has ended: {why}", pair.name);
        Ok(())
    }

    async fn read(
        &self,
        reader: &mut Reader,
        volume: &Volume,
        window: &Arc<Semaphore>,
        (outbox, rounds): (&Outbox, mpsc::Sender<(u64, u64, bool)>),
    ) -> Result<()> {
        loop {
            let frame = timeout(2 * SILENCE, reader.read((1024, PAYLOAD_MAX))).await;
            let ((id, ask), data): ((u64, Ask), Buf) = frame.map_err(|_| unavailable("the primary is silent"))??;
            let cost = data.len().max(COST_MIN) as u32;
            let op = match ask {
                Ask::Mirror(Control::Heartbeat) => {
                    self.heard()?;
                    let _ = outbox.send((Tell::Answer(id, Outcome::of(Ok(BlockReply::Done)).0), Vec::new(), None));
                    continue;
                }
                Ask::Mirror(Control::Round { round, has_witness }) => {
                    let _ = rounds.send((id, round, has_witness)).await;
                    continue;
                }
                other => other
                    .into_op(data, PAYLOAD_MAX)
                    .filter(|op| !matches!(op, BlockOp::Read { .. } | BlockOp::Extents { .. })),
            };
            let op = op.ok_or_else(|| Error::Invalid("a primary only writes to its secondary".to_owned()))?;
            let (permit, outbox) = (Arc::clone(window).acquire_many_owned(cost).await.ok(), outbox.clone());
            let answer = move |result| drop(outbox.send((Tell::Answer(id, Outcome::of(result).0), Vec::new(), permit)));
            volume.submit(op, Box::new(answer));
        }
    }
}

/// Ends when the peer is removed or the witness changes.
async fn follow_records(site: &Site, pair: &Pair, witness: &Option<String>, mut changes: Subscription) -> Result<()> {
    loop {
        let changed = changes.next().await?;
        if changed.touches(manager::REGISTRATION) || changed.touches(crate::peers::PEERS) {
            site.peer(&pair.peer).await?;
            if Registration::witness(&site.store).await? != *witness {
                return Err(unavailable("the witness has changed"));
            }
        }
    }
}

/// Stores each round that the primary announces, while writes go on.
async fn store_rounds(
    site: &Site,
    pair: &Pair,
    witness: &Option<String>,
    mut announced: mpsc::Receiver<(u64, u64, bool)>,
    outbox: &Outbox,
) -> Result<()> {
    while let Some((id, round, has_witness)) = announced.recv().await {
        let side = Side { round: Some(round), witness: witness.clone().filter(|_| has_witness), ..pair.side.clone() };
        loop {
            let now = site.pair(pair.volume()).await?;
            if now.side != pair.side {
                return Err(Error::Refused("a newer holder or generation has replaced this link".to_owned()));
            }
            let batch = Pair { side: side.clone(), content: Content::Consistent, ..now }.write(Batch::new());
            match site.store.commit(batch.put(pair.keys().log, &StoredLog::default())).await {
                Err(cairn_service::Error::Conflict { .. }) => {}
                stored => break stored.map(drop)?,
            }
        }
        let _ = outbox.send((Tell::Answer(id, Outcome::of(Ok(BlockReply::Done)).0), Vec::new(), None));
        if let Err(error) = site.delete_resync_snapshot(pair.volume()).await {
            tracing::warn!("volume {}: the snapshot {BEFORE_RESYNC} was not deleted: {error}", pair.name);
        }
    }
    Ok(())
}
