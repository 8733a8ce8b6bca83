//! The task that keeps one link on a network that works.
//!
//! Both ends watch their own bytes, and either asks for a move when they stall. The end that opened the link also
//! opens its spare connections, and chooses its network while both work.

mod acceptor;
mod dialer;

pub(crate) use acceptor::accept_spare;

use super::Side;
use super::spare::StreamKey;
use super::status::{Entry, Hosts, SpareState};
use crate::clock;
use crate::tcp::{self, Stream};
use crate::trust::Trust;
use cairn_types::{Duration, Instant};
use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

/// How often a link with bytes in flight is looked at. It is longer than a delayed acknowledgement, so a heartbeat
/// costs one look.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// A link has stalled after this time and [`STALL_ROUND_TRIPS`] without an acknowledgement. A needless move is cheap.
const STALL_TIME: Duration = Duration::from_millis(90);
const STALL_ROUND_TRIPS: u32 = 4;
const RATE_PERIOD: Duration = Duration::from_secs(1);
/// A link that has no connection for so long ends.
const PAUSE_MAX: Duration = Duration::from_secs(3);
const ABANDONED_MAX: usize = 4;

#[derive(Clone, Copy)]
pub(crate) enum LinkEnd {
    /// It has opened the link to `addr`.
    Dialer {
        addr: SocketAddr,
        is_repair: bool,
    },
    Acceptor,
}

/// Ends the task when it is dropped.
pub(crate) struct KeeperTask(AbortHandle);

struct Keeper {
    stream: Arc<Stream>,
    trust: Arc<Trust>,
    key: StreamKey,
    ends: Cell<Ends>,
    hosts: Cell<Hosts>,
    status: Entry,
    /// Notified again and again for as long as the link needs another connection.
    stalled: Notify,
    /// Notified with each new rate.
    rated: Notify,
    /// The number of the latest spare connection.
    last_number: Cell<u64>,
    /// Connections of unfinished moves. The peer may have finished, and would take a close for the end of the link.
    abandoned: RefCell<Vec<TcpStream>>,
}

/// The addresses of the connection that is in use.
#[derive(Clone, Copy)]
struct Ends {
    own: SocketAddr,
    peer: SocketAddr,
}

impl Ends {
    fn of(socket: &std::net::TcpStream) -> io::Result<Self> {
        Ok(Self { own: socket.local_addr()?, peer: socket.peer_addr()? })
    }

    fn hosts(self, trust: &Trust) -> Hosts {
        let networks = &trust.roster().networks;
        let first = |end: SocketAddr| networks.address_on(Side::First, end.ip()).unwrap_or(end.ip()).to_canonical();
        Hosts { own: first(self.own), peer: first(self.peer) }
    }
}

impl KeeperTask {
    /// Only the two ends of the link know `secret`. None for a link within one host, and for one that has ended.
    pub fn start(stream: &Arc<Stream>, trust: &Arc<Trust>, secret: &[u8], end: LinkEnd) -> Option<Self> {
        let ends = Ends::of(&stream.socket()).ok().filter(|ends| ends.own.ip() != ends.peer.ip())?;
        let mut hosts = ends.hosts(trust);
        if let LinkEnd::Dialer { addr, .. } = end
            && addr.ip() != ends.peer.ip()
        {
            // If the pairs are wrong, the routing table still knows this host's first address.
            hosts.own = super::own_address_toward(addr).unwrap_or(hosts.own);
        }
        let is_dialer = matches!(end, LinkEnd::Dialer { .. });
        let keeper = Rc::new(Keeper {
            stream: Arc::clone(stream),
            trust: Arc::clone(trust),
            key: StreamKey::new(secret),
            ends: Cell::new(ends),
            hosts: Cell::new(hosts),
            status: Entry::new(hosts, is_dialer),
            stalled: Notify::new(),
            rated: Notify::new(),
            last_number: Cell::new(0),
            abandoned: RefCell::default(),
        });
        keeper.set_spare(SpareState::Absent);
        Some(Self(crate::spawn_local(keeper.run(end)).abort_handle()))
    }
}

impl Drop for KeeperTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Keeper {
    async fn run(self: Rc<Self>, end: LinkEnd) {
        let keep_spare = async {
            match end {
                LinkEnd::Dialer { addr, is_repair } => dialer::run(&self, addr, is_repair).await,
                LinkEnd::Acceptor => acceptor::run(&self).await,
            }
        };
        let reason = tokio::select! {
            biased;
            Err(error) = keep_spare => format!("move to the other network: {error}"),
            () = self.watch() => "the peer answers on neither network".to_owned(),
        };
        self.stream.fail(reason);
    }

    /// Measures the link while it is active. Returns when it has been paused for too long.
    async fn watch(&self) {
        let mut waiting: Option<(Instant, u64)> = None;
        let mut rated_at = clock::monotonic();
        let mut rated_bytes = 0;
        while self.stream.paused_for() < Some(PAUSE_MAX) {
            self.stream.wait_for_activity().await;
            if !self.stream.resend() || matches!(timeout(LOOK_EVERY, tcp::writable(&self.stream)).await, Ok(Err(_))) {
                sleep(LOOK_EVERY).await;
            }
            let now = clock::monotonic();
            let transfer = self.stream.transfer();
            waiting.take_if(|(_, acknowledged)| *acknowledged != transfer.acknowledged);
            let is_stalled = transfer.unacknowledged > 0 && {
                let (since, _) = *waiting.get_or_insert((now, transfer.acknowledged));
                self.is_stall(now.saturating_since(since))
            };
            if is_stalled || self.stream.paused_for().is_some() {
                self.stalled.notify_waiters();
                waiting = None;
            }
            let elapsed = now.saturating_since(rated_at);
            if elapsed >= RATE_PERIOD {
                let bytes = transfer.acknowledged + transfer.received;
                self.status.set_rate(now, bytes.saturating_sub(rated_bytes) * 1000 / elapsed.as_millis() as u64);
                self.rated.notify_waiters();
                rated_at = now;
                rated_bytes = bytes;
            }
        }
    }

    fn is_stall(&self, waited: Duration) -> bool {
        if waited < STALL_TIME {
            return false;
        }
        let info = self.stream.tcp_info();
        !info.is_window_closed() && waited >= STALL_TIME + info.round_trip() * STALL_ROUND_TRIPS
    }

    /// The network that the link uses, if both hosts have two and the pairs still have its addresses.
    fn side(&self) -> Option<Side> {
        let networks = &self.trust.roster().networks;
        let ends = self.ends.get();
        let hosts = self.hosts.get();
        Side::BOTH.into_iter().find(|side| {
            networks.address_on(*side, hosts.own) == Some(ends.own.ip().to_canonical())
                && networks.address_on(*side, hosts.peer) == Some(ends.peer.ip().to_canonical())
        })
    }

    fn set_spare(&self, spare: SpareState) {
        let side = self.side();
        self.stream.set_movable(side.is_some() || spare == SpareState::Ready);
        self.status.with(|link| {
            link.hosts = self.hosts.get();
            link.side = side;
            link.spare = spare;
        });
    }

    /// Takes the outcome of a negotiation. An error ends the link.
    fn finish_move(&self, spare: TcpStream, peer_received: io::Result<u64>) -> io::Result<()> {
        let peer_received = match peer_received {
            Err(error) if self.stream.paused_for().is_none() || tcp::is_path_failure(&error) => return Ok(()),
            outcome => outcome?,
        };
        let socket = spare.into_std()?;
        let ends = Ends::of(&socket)?;
        self.ends.set(ends);
        if matches!(self.trust.roster().networks.locate(ends.own.ip()), Some((Side::First, _))) {
            self.hosts.set(ends.hosts(&self.trust));
        }
        self.stream.resume(socket, peer_received)?;
        self.stream.resend();
        self.abandoned.borrow_mut().clear();
        Ok(())
    }

    fn abandon(&self, spare: TcpStream) {
        let mut abandoned = self.abandoned.borrow_mut();
        abandoned.insert(0, spare);
        abandoned.truncate(ABANDONED_MAX);
    }
}
