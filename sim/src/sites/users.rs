//! The users of the volume: guests that attach it, and an initiator that reaches it through gateways.

use super::ledger::{BLOCKS, Kind, Ledger, Versions, read_of, version_in};
use super::machine::Machine;
use super::{Shared, VOLUME, below, connect, pause};
use crate::checkers::shadow::Invariant;
use crate::world::SECOND;
use cairn_access::{Attachment, OnLoss, Options, Site};
use cairn_admin::{Error, Result};
use cairn_client::ClientConfig;
use cairn_env::block::{BlockError, BlockOp, BlockReply};
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::{since, sleep, timeout};
use cairn_target::{Abort, Gateway, GatewayOptions, Nexus, UnitDone};
use cairn_types::Duration;
use cairn_wire::mds::layers::ChainOf;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use tokio::sync::{mpsc, oneshot};

/// A guest is restarted when an operation has taken this long.
const GUEST_PATIENCE: Duration = Duration::from_secs(100);
/// An initiator aborts a command after this long, and gives a silent connection up after the second, in true time.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
const PING_TIMEOUT: u64 = 7 * SECOND;
/// It repeats the commands of a lost connection only after this long.
const RECOVERY_DELAY: Duration = Duration::from_secs(5);
/// Users work on a window of so many blocks, which moves on after so long in some seeds.
const WINDOW: u64 = 6;
const WINDOW_TIME: u64 = 8 * SECOND;

/// The next operation of one of three lanes. The first only reads, and each of the others writes its own blocks.
fn draw(shared: &Shared, lane: u64) -> Kind {
    let first = if shared.does_window_move { shared.time.get() / WINDOW_TIME * WINDOW % BLOCKS as u64 } else { 0 };
    let own = (first + below(WINDOW / 2) * 2 + lane % 2) as usize;
    match below(16) {
        _ if lane == 0 => Kind::Read((first + below(WINDOW)) as usize),
        0 => Kind::Flush,
        1..5 => Kind::Read(own),
        kind => Kind::Write(own, kind == 5),
    }
}

/// Works until `length` is over, or until an operation fails.
pub(super) async fn work<E>(
    shared: &Shared,
    length: Duration,
    run: impl AsyncFn(BlockOp) -> Result<BlockReply, E>,
) -> Result<(), E> {
    let ledger = &shared.ledger;
    let session = shared.ledger.new_session();
    let begun = monotonic();
    let one = async |kind| {
        let op = ledger.begin(session, kind);
        run(op.op.clone()).await.map(|reply| ledger.succeeded(&op, &reply))
    };
    let lane = async |lane| {
        while since(begun) < length {
            one(draw(shared, lane)).await?;
            pause(shared.think_ms).await;
        }
        Ok(())
    };
    one(Kind::Flush).await?;
    futures::future::try_join3(lane(0), lane(1), lane(2)).await.map(drop)
}

pub(super) async fn attach(site: &Site, on_loss: OnLoss) -> Result<Attachment> {
    let of = ChainOf::Volume(site.cluster.volume(VOLUME).await?.volume);
    cairn_access::open(site, of, Options { name: VOLUME.to_owned(), on_loss, ..Options::default() }).await
}

/// How a guest behaves.
#[derive(Clone, Copy)]
pub(super) struct Guest {
    pub on_loss: OnLoss,
    /// Most milliseconds for which it uses the volume, and then for which it leaves it alone.
    pub busy_ms: u64,
    pub idle_ms: u64,
}

/// Counts a guest that has the volume or asks for it.
struct Present<'a>(&'a Shared);

impl Drop for Present<'_> {
    fn drop(&mut self) {
        self.0.departures.set(self.0.departures.get() + 1);
    }
}

impl Guest {
    pub async fn run(self, shared: Rc<Shared>, config: ClientConfig) {
        let site = Site::new(&connect(&config).await);
        loop {
            pause(self.idle_ms).await;
            let departed = shared.departures.get();
            let _present = Present(&shared);
            shared.arrivals.set(shared.arrivals.get() + 1);
            let Ok(volume) = attach(&site, self.on_loss).await.inspect_err(|error| tracing::info!("open: {error}"))
            else {
                continue;
            };
            let run = async |op| timeout(GUEST_PATIENCE, volume.run(op)).await.unwrap_or(Err(BlockError::Closed));
            let outcome = work(&shared, Duration::from_millis(below(self.busy_ms)), run).await;
            tracing::info!("the guest ends with {outcome:?}");
            match outcome {
                // Nobody else has been there since this guest came.
                Err(BlockError::Fenced) if shared.must_resume && shared.arrivals.get() == departed + 1 => {
                    let why = format!("a guest lost its volume although nobody else wrote: {}", volume.failed().await);
                    shared.ledger.fail_as(Invariant::I17, why);
                }
                Err(BlockError::LostWrites) => shared.ledger.note_power_cut(),
                Ok(()) | Err(BlockError::Fenced | BlockError::Closed) => {}
                Err(error) => shared.ledger.fail(format!("an operation failed: {error}")),
            }
            let _ = timeout(GUEST_PATIENCE, volume.close()).await;
        }
    }
}

/// Reads and checks every block.
pub(super) async fn verify(ledger: &Ledger, site: &Site) -> Result<Versions> {
    let volume = attach(site, OnLoss::Disconnect).await?;
    let session = ledger.new_session();
    let mut versions = [0; BLOCKS];
    for kind in [Kind::Flush].into_iter().chain((0..BLOCKS).map(Kind::Read)) {
        let begun = ledger.begin(session, kind);
        let reply = volume.run(begun.op.clone()).await.map_err(|error| Error::Refused(error.to_string()))?;
        ledger.succeeded(&begun, &reply);
        if let Kind::Read(block) = kind {
            versions[block] = version_in(block, &reply).unwrap_or_default();
        }
    }
    volume.close().await.map(|()| versions)
}

/// A command as it waits in a gateway's socket.
type Command = (BlockOp, Abort, UnitDone);

/// The connection of the initiator to one gateway.
pub(super) struct Portal {
    pub machine: Rc<Machine>,
    pub commands: RefCell<Option<mpsc::UnboundedSender<Command>>>,
}

/// A target without its protocol.
pub(super) async fn serve_gateway(portal: Rc<Portal>, config: ClientConfig) {
    let local = connect(&config).await;
    let addr = portal.machine.addrs[0];
    let started = async || {
        let options = GatewayOptions { protocol: "iscsi", portals: vec![addr], link_ip: addr.ip() };
        let volume = local.cluster.volume(VOLUME).await?.volume;
        let gateway = Gateway::start(&local, &config, options).await?;
        Ok::<_, cairn_service::Error>((gateway, volume))
    };
    // A real one would exit, and be restarted.
    let Ok((gateway, volume)) = started().await else { return };
    let Ok(unit) = gateway.open(volume, false).await else { return };
    let (sender, mut commands) = mpsc::unbounded_channel();
    let nexus = Rc::new(Nexus { initiator: "host".to_owned(), port: 0 });
    portal.commands.replace(Some(sender));
    while let Some((op, abort, done)) = commands.recv().await {
        unit.submit(&nexus, op, &abort, done);
    }
}

impl Portal {
    /// The reply, or none once the initiator would try another path.
    async fn send(&self, shared: &Shared, op: BlockOp) -> Option<BlockReply> {
        let (sender, mut answer) = oneshot::channel();
        let abort = Abort::default();
        let begun = monotonic();
        let done: UnitDone = Box::new(|result| drop(sender.send(result)));
        self.commands.borrow().as_ref()?.send((op, abort.clone(), done)).ok()?;
        loop {
            match timeout(Duration::from_millis(500), &mut answer).await {
                Ok(Ok(result)) => return result.ok(),
                Ok(Err(_)) => break,
                Err(_) if self.machine.paused_since.get().is_some_and(|at| shared.time.get() - at > PING_TIMEOUT) => {
                    return None;
                }
                Err(_) if since(begun) > COMMAND_TIMEOUT => break abort.abort(),
                Err(_) => {}
            }
        }
        sleep(RECOVERY_DELAY).await;
        None
    }
}

/// A host with multipath: it repeats each command on other paths until one has carried it out.
pub(super) async fn run_initiator(shared: Rc<Shared>, portals: Vec<Rc<Portal>>) {
    let preferred = Cell::new(0);
    let run = async |op: BlockOp| loop {
        let path = if below(4) == 0 { below(portals.len() as u64) as usize } else { preferred.get() };
        let is_dead = portals[path].machine.paused_since.get().is_some_and(|at| shared.time.get() - at > PING_TIMEOUT);
        if !is_dead && let Some(reply) = portals[path].send(&shared, op.clone()).await {
            return Ok::<_, !>(reply);
        }
        preferred.set((path + 1) % portals.len());
        pause(200).await;
    };
    let _ = work(&shared, Duration::MAX, run).await;
}

/// Ends when a read through a new attachment succeeds.
pub(super) async fn first_read(site: &Site) {
    loop {
        match attach(site, OnLoss::Disconnect).await {
            Ok(volume) if volume.run(read_of(0)).await.is_ok() => return,
            _ => sleep(Duration::from_millis(250)).await,
        }
    }
}
