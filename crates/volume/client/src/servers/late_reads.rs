//! Finds the reads that are late, so that another replica is asked instead.

use super::{Ask, Owner, Sent, Server, Servers};
use crate::io::Io;
use crate::timers::Timer;
use cairn_stdx::planted;
use cairn_types::{Duration, Instant};

/// The interval between scans while reads are outstanding.
const LOOK_EVERY: Duration = Duration::from_millis(25);
/// A read is late after this many scans at the earliest. Scans are counted instead of time, because this process may
/// stall too.
pub(super) const LOOKS_MIN: u8 = 3;
/// A local server loses its preference after this many.
const SILENT_LOOKS: u8 = 2;
/// A late read must also have taken this many times the peak latency of the other replica.
const PEAK_RATIO_MIN: u32 = 3;
/// A server is avoided for [`AVOID_FOR`] if it is unresponsive, or if its mean latency is this many times the other's.
const MEAN_RATIO_MIN: u32 = 10;
const AVOID_FOR: Duration = Duration::from_secs(5);
/// While the client is congested, only a replica that answered within this time before the read tells what is usual.
const FRESH_FOR: Duration = Duration::from_millis(100);
/// One in this many bytes may be read twice, in bursts of up to `BUDGET_MAX`.
const BUDGET_SHARE: usize = 20;
const BUDGET_MAX: usize = 8 << 20;

/// The latency of the recent reads from one server.
#[derive(Default)]
pub(super) struct ReadLatency {
    mean: Duration,
    /// The highest latency, which decays by 1/32 with each read.
    peak: Duration,
    answered: Instant,
    avoided_until: Instant,
}

impl ReadLatency {
    /// A read that `was_given_up` says nothing about the time that a read may take.
    pub fn note(&mut self, now: Instant, latency: Duration, was_given_up: bool) {
        self.mean = if self.mean.is_zero() { latency } else { self.mean - self.mean / 4 + latency / 4 };
        if !was_given_up {
            self.peak = latency.max(self.peak - self.peak / 32);
        }
        self.answered = now;
    }

    pub fn mean(&self) -> Duration {
        self.mean
    }

    pub fn is_avoided(&self, now: Instant) -> bool {
        now < self.avoided_until
    }
}

#[derive(Default)]
pub(super) struct LateReads {
    is_armed: bool,
    /// Bytes that were read twice and are not yet made up for.
    debt: usize,
}

impl LateReads {
    pub fn arm(&mut self, io: &mut Io<'_>) {
        if !std::mem::replace(&mut self.is_armed, true) {
            io.timers.after(io.now, LOOK_EVERY, Timer::LateReads);
        }
    }

    pub fn answered(&mut self, size: usize) {
        self.debt = self.debt.saturating_sub(size / BUDGET_SHARE);
    }
}

/// A read that may be late.
#[derive(Clone, Copy)]
pub(crate) struct LateRead {
    pub server: u32,
    pub owner: Owner,
    sent: Instant,
    /// Bytes that would be read twice; zero if it has not been sent.
    size: usize,
}

impl Server {
    fn reads(&mut self) -> impl Iterator<Item = &mut Sent> {
        let is_read = |sent: &&mut Sent| matches!(sent.owner, Some(Owner { ask: Ask::Read { .. }, .. }));
        self.window.iter_mut().flatten().chain(&mut self.waiting).filter(is_read)
    }
}

impl Servers {
    /// Returns the reads that have been outstanding for several scans.
    pub(crate) fn find_late_reads(&mut self, io: &mut Io<'_>) -> Vec<LateRead> {
        self.late_reads.is_armed = false;
        let mut late = Vec::new();
        for (server, number) in self.servers.iter_mut().zip(0..) {
            // Reads that wait for a link are moved when that fails.
            if !matches!(server.state, super::State::Up { .. }) {
                continue;
            }
            let mut is_silent = false;
            for sent in server.reads() {
                self.late_reads.arm(io);
                sent.looks = sent.looks.saturating_add(1);
                is_silent |= sent.looks >= SILENT_LOOKS && sent.ticket.is_some();
                if let Some(owner) = sent.owner.filter(|_| sent.looks >= LOOKS_MIN && !planted!("late_read_waits")) {
                    let size = if sent.ticket.is_some() { sent.packet.reply_size } else { 0 };
                    late.push(LateRead { server: number, owner, sent: sent.at, size });
                }
            }
            server.is_silent |= is_silent;
        }
        late
    }

    /// Cancels a read if `other` would have answered long ago. The caller then sends it there.
    pub(crate) fn cancel_late_read(&mut self, now: Instant, read: LateRead, other: u32) -> bool {
        let own = &self.servers[read.server as usize];
        let other = &self.servers[other as usize];
        let age = now.saturating_since(read.sent);
        let usual = &other.read_latency;
        let is_behind_too = other.oldest().is_some_and(|sent| now.saturating_since(sent.at) > age / PEAK_RATIO_MIN);
        let is_in_doubt = self.is_congested(now) && usual.answered + FRESH_FOR < read.sent;
        let is_unfit = usual.is_avoided(now) || other.down_since.is_some() || other.is_down || is_behind_too;
        if is_unfit || is_in_doubt || age <= usual.peak * PEAK_RATIO_MIN {
            return false;
        }
        let is_slow = own.read_latency.mean > (usual.mean * MEAN_RATIO_MIN).max(2 * LOOK_EVERY);
        if is_slow || own.last_frame <= read.sent + 2 * LOOK_EVERY {
            self.at(read.server).read_latency.avoided_until = now + AVOID_FOR;
        }
        if self.late_reads.debt + read.size > BUDGET_MAX {
            return false;
        }
        self.late_reads.debt += read.size;
        self.cancel(read.server, read.owner.volume, |ask| *ask == read.owner.ask);
        true
    }
}
