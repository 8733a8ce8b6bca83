//! The load: threads that read and write by turns, one random block at a time, and reconnect as a hypervisor does.
//!
//! A request lasts from its first attempt to its success, on whichever connection.

use super::front_ends::Places;
use super::initiator::{BLOCK_SIZE, Initiator};
use super::{PATIENCE, VOLUME_SIZE, sleep, wait_until};
use crate::clients::{Client, Request, Vhost};
use crate::load::{Direction, Shape};
use anyhow::{Result, bail};
use cairn_stdx::Rng;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Between two requests of a guest.
const THINK: Duration = Duration::from_millis(1);
const RECONNECT_PAUSE: Duration = Duration::from_millis(5);
const GUEST_COUNT: usize = 3;

#[derive(Default)]
struct Board {
    latencies: [Vec<Duration>; GUEST_COUNT],
    /// When the last finished request of each guest began.
    served: [Option<Instant>; GUEST_COUNT],
    failure: Option<String>,
    /// Events begun. With each, a guest returns to its own gateway.
    round: u64,
    vhost_restarts: u64,
    frozen: Option<usize>,
    is_over: bool,
}

#[derive(Clone, Default)]
struct Shared(Arc<Mutex<Board>>);

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Board> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The guests stop when this is dropped.
pub struct Guests(Shared);

impl Guests {
    #[expect(clippy::disallowed_methods, reason = "each guest blocks on its connection")]
    pub fn start(places: &Places) -> Self {
        let shared = Shared::default();
        for index in 0..GUEST_COUNT {
            let shared = shared.clone();
            let places = places.clone();
            std::thread::spawn(move || match index {
                0 => drive(&shared, index, through_vhost(&shared, &places)),
                _ => drive(&shared, index, through_iscsi(&shared, &places, index - 1)),
            });
        }
        Self(shared)
    }

    /// Begins the measurement of an event.
    pub fn begin(&self) -> Result<()> {
        self.0.lock().round += 1;
        self.wait_for_progress()?;
        self.take_latencies();
        Ok(())
    }

    /// Waits until each guest has finished a request that began after this call.
    pub fn wait_for_progress(&self) -> Result<()> {
        let since = Some(Instant::now());
        wait_until("all guests are served", RECONNECT_PAUSE, || {
            let board = self.0.lock();
            match &board.failure {
                Some(failure) => bail!("{failure}"),
                None => Ok(board.served.iter().all(|served| *served > since)),
            }
        })
    }

    /// Those since the last call, for each front end, ascending.
    pub fn take_latencies(&self) -> [(&'static str, Vec<Duration>); 2] {
        let [vhost, first, second] = std::mem::take(&mut self.0.lock().latencies);
        let mut all = [("vhost-user", vhost), ("iSCSI", [first, second].concat())];
        all.iter_mut().for_each(|(_, latencies)| latencies.sort_unstable());
        all
    }

    /// libblkio does not notice that its server has died.
    pub fn note_vhost_restart(&self) {
        self.0.lock().vhost_restarts += 1;
    }

    /// A guest gives this gateway up after a second of silence, as a path checker would.
    pub fn set_frozen(&self, portal: Option<usize>) {
        self.0.lock().frozen = portal;
    }
}

impl Drop for Guests {
    fn drop(&mut self) {
        self.0.lock().is_over = true;
    }
}

/// The outer error ends the guest. After the inner one, the request is repeated.
type Attempt = Result<Result<()>>;

fn drive(shared: &Shared, index: usize, mut attempt: impl FnMut(u64, bool) -> Attempt) {
    let mut rng = Rng::new(53 + index as u64);
    let mut is_write = false;
    while !shared.lock().is_over {
        let offset = rng.below(VOLUME_SIZE / BLOCK_SIZE as u64) * BLOCK_SIZE as u64;
        let begun = Instant::now();
        is_write = !is_write;
        loop {
            match attempt(offset, is_write) {
                Ok(Ok(())) => break,
                Ok(Err(_)) if begun.elapsed() < PATIENCE && !shared.lock().is_over => sleep(RECONNECT_PAUSE),
                Ok(Err(error)) | Err(error) => {
                    shared.lock().failure = Some(format!("a request of guest {index} failed: {error:#}"));
                    return;
                }
            }
        }
        let latency = begun.elapsed();
        let mut board = shared.lock();
        board.latencies[index].push(latency);
        board.served[index] = Some(begun);
        drop(board);
        sleep(THINK);
    }
}

fn through_vhost(shared: &Shared, places: &Places) -> impl FnMut(u64, bool) -> Attempt {
    let mut connection: Option<(Vhost, u64)> = None;
    move |offset, is_write| {
        let restarts = shared.lock().vhost_restarts;
        let connect = || Vhost::connect(&places.socket, &Shape::random(Direction::Write, 1)).map(|it| (it, restarts));
        let (mut client, restarts) = match connection.take().map_or_else(connect, Ok) {
            Ok(connected) => connected,
            Err(error) => return Ok(Err(error)),
        };
        client.start(0, if is_write { Request::Write(offset) } else { Request::Read(offset) })?;
        while !client.wait_at_most(RECONNECT_PAUSE)? {
            let board = shared.lock();
            if board.vhost_restarts != restarts || board.is_over {
                return Ok(Err(anyhow::anyhow!("the vhost-user server has ended")));
            }
        }
        connection = Some((client, restarts));
        Ok(Ok(()))
    }
}

fn through_iscsi(shared: &Shared, places: &Places, own: usize) -> impl FnMut(u64, bool) -> Attempt {
    let mut session = None;
    let mut portal = own;
    let mut round = 0;
    move |offset, is_write| {
        let current = shared.lock().round;
        if std::mem::replace(&mut round, current) != current && portal != own {
            session = None;
            portal = own;
        }
        let log_in = || Initiator::log_in(places.portals[portal], &format!("guest{own}"));
        let outcome = session.take().map_or_else(log_in, Ok).and_then(|mut initiator| {
            initiator.transfer(offset, is_write, &|| shared.lock().frozen == Some(portal))?;
            session = Some(initiator);
            Ok(())
        });
        if outcome.is_err() {
            portal = 1 - portal;
        }
        Ok(outcome)
    }
}
