//! The end of a link that opens its spare connections, and chooses its network while both work.

use super::Keeper;
use crate::clock;
use crate::networks::Side;
use crate::networks::spare::{self, Route};
use crate::networks::status::SpareState;
use cairn_macros::boxed;
use cairn_types::{Duration, Instant};
use std::cell::Cell;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// Probes and most commands end before they would get a spare connection.
const FIRST_DIAL_AFTER: Duration = Duration::from_millis(100);
const DIAL_PAUSE: Duration = Duration::from_secs(1);
/// After this time, the network of a move may have failed under it.
const MOVE_TIME: Duration = Duration::from_millis(300);
/// A link stays away from a network on which it has stalled for so long, unless the other one fails too.
const HOLD_DOWN: Duration = Duration::from_secs(10);
/// By then the bytes have arrived that were sent before both ends kept copies.
const WARM_UP: Duration = Duration::from_millis(500);

struct Dialer<'a> {
    keeper: &'a Keeper,
    /// The address that the core has asked for.
    addr: SocketAddr,
    is_repair: bool,
    stays_until: Cell<Instant>,
}

/// Ends only with an error, which ends the link.
pub(super) async fn run(keeper: &Keeper, addr: SocketAddr, is_repair: bool) -> io::Result<()> {
    let dialer = Dialer { keeper, addr, is_repair, stays_until: Cell::new(Instant(0)) };
    if keeper.side().is_some() && !dialer.is_misplaced() {
        sleep(FIRST_DIAL_AFTER).await;
    }
    loop {
        let revision = keeper.trust.roster().networks.revision;
        keeper.set_spare(SpareState::Absent);
        tokio::select! {
            biased;
            () = keeper.trust.networks_changed(revision) => dialer.stay_for(WARM_UP),
            Some((route, spare)) = dialer.wait_for_move() => dialer.move_to(route, spare).await?,
        }
    }
}

impl Dialer<'_> {
    /// Where the spare connection goes. A link on a network that was removed returns to the server's own address.
    fn spare_route(&self) -> Option<Route> {
        let ends = self.keeper.ends.get();
        let Some(side) = self.keeper.side() else {
            let is_away = ends.peer.ip().to_canonical() != self.addr.ip().to_canonical();
            return is_away.then_some(Route { source: None, target: self.addr });
        };
        let networks = &self.keeper.trust.roster().networks;
        let target = SocketAddr::new(networks.address_on(side.other(), ends.peer.ip())?, self.addr.port());
        Some(Route { source: networks.address_on(side.other(), ends.own.ip()), target })
    }

    fn has_repair_network(&self) -> bool {
        self.keeper.trust.roster().networks.is_for_repair
    }

    /// True when the link belongs on the network of its spare connection.
    fn is_misplaced(&self) -> bool {
        let wanted = if self.is_repair { Side::Second } else { Side::First };
        self.keeper.side().is_none_or(|side| self.has_repair_network() && side != wanted)
    }

    fn stay_for(&self, time: Duration) {
        self.stays_until.set(clock::monotonic() + time);
    }

    /// Keeps a spare connection open, and returns it when the link is to move. None with only one network.
    #[boxed]
    async fn wait_for_move(&self) -> Option<(Route, TcpStream)> {
        let route = self.spare_route()?;
        loop {
            let spare = self.open_spare(route).await;
            self.keeper.set_spare(SpareState::Ready);
            let request = tokio::select! {
                biased;
                request = spare::wait_for_request(&spare) => request,
                () = self.keeper.stalled.notified() => Ok(()),
                () = self.wait_for_planned_move() => return Some((route, spare)),
            };
            if request.is_ok() {
                self.stay_for(HOLD_DOWN);
                return Some((route, spare));
            }
            self.keeper.set_spare(SpareState::Absent);
            sleep(FIRST_DIAL_AFTER).await;
        }
    }

    async fn wait_for_planned_move(&self) {
        sleep(self.stays_until.get().saturating_since(clock::monotonic())).await;
        while !self.is_misplaced() {
            self.keeper.rated.notified().await;
            if !self.has_repair_network() && self.keeper.status.claim_move(clock::monotonic()) {
                return;
            }
        }
    }

    async fn open_spare(&self, route: Route) -> TcpStream {
        let mut at_last_failure = None;
        loop {
            let error = match self.dial(route).await {
                Ok(spare) => return spare,
                Err(error) => error,
            };
            // The host of a stopped process still acknowledges, so only a network that fails to connect is blamed
            // on that evidence.
            let transfer = self.keeper.stream.transfer();
            let is_peer_alive = at_last_failure.replace(transfer).is_some_and(|before| {
                let has_acknowledged = transfer.acknowledged > before.acknowledged;
                transfer.received > before.received || (has_acknowledged && error.kind() != ErrorKind::UnexpectedEof)
            });
            if is_peer_alive {
                self.keeper.set_spare(SpareState::Lost);
            }
            // A stall ends the pause early.
            let _ = timeout(DIAL_PAUSE, self.keeper.stalled.notified()).await;
        }
    }

    async fn dial(&self, route: Route) -> io::Result<TcpStream> {
        let number = self.keeper.last_number.get() + 1;
        self.keeper.last_number.set(number);
        spare::dial(route, &self.keeper.key, number).await
    }

    /// The peer may have paused as soon as it was asked, so a move that hangs is repeated over a new connection.
    #[boxed]
    async fn move_to(&self, route: Route, first_spare: TcpStream) -> io::Result<()> {
        let mut spare = first_spare;
        loop {
            tokio::select! {
                biased;
                peer_received = spare::negotiate_move(&mut spare, &self.keeper.stream) => {
                    return self.keeper.finish_move(spare, peer_received);
                }
                next = self.replace_spare(route) => self.keeper.abandon(std::mem::replace(&mut spare, next)),
            }
        }
    }

    async fn replace_spare(&self, route: Route) -> TcpStream {
        let ends = self.keeper.ends.get();
        let mut routes = [Route { source: Some(ends.own.ip()), target: ends.peer }, route];
        loop {
            sleep(MOVE_TIME + self.keeper.stream.tcp_info().round_trip() * 4).await;
            if let Ok(spare) = self.dial(routes[0]).await {
                return spare;
            }
            routes.reverse();
        }
    }
}
