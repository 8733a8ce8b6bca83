//! Finds the server that keeps holding up reads. A read asks one server, so it is compared with the recent reads from
//! the other servers of its tier.

use super::lag::{COST_RATIO_MIN, LAG_MIN};
use super::late_reads::LOOKS_MIN;
use super::{Sent, Server, Servers};
use cairn_types::{Duration, Instant};

/// A server that has answered no read for this long is left out of the comparison.
const RECENT: Duration = Duration::from_secs(5);

/// The mean size of the recent reads from one server, and its time per outstanding request.
#[derive(Default)]
pub(super) struct ReadCost {
    time: Duration,
    size: usize,
    answered: Option<Instant>,
}

impl ReadCost {
    pub fn note(&mut self, now: Instant, time: Duration, size: usize) {
        (self.time, self.size) = match self.answered.replace(now) {
            Some(_) => (self.time - self.time / 4 + time / 4, self.size - self.size / 4 + size / 4),
            None => (time, size),
        };
    }

    fn time_for(&self, size: usize) -> Duration {
        self.time * (size / self.size.max(1)).max(1) as u32
    }
}

impl Servers {
    /// By how much an answered read was held up. While the client is congested, the slow port may be its own. Then only
    /// servers count that answered meanwhile, and local ones only for a local one.
    pub(super) fn read_lag(&self, now: Instant, own: &Server, sent: &Sent, cost: Duration) -> Option<Duration> {
        let latency = now.saturating_since(sent.queued.0);
        if latency <= LAG_MIN || sent.looks < LOOKS_MIN {
            return None;
        }
        let is_comparable = |other: &&Server| {
            let Some(answered) = other.read_cost.answered else { return false };
            let shares_port = answered >= sent.at && (other.host != self.host || own.host == self.host);
            other.cs != own.cs
                && other.tier == own.tier
                && now < answered + RECENT
                && (shares_port || !self.is_congested(now))
        };
        let others = self.servers.iter().filter(is_comparable);
        let mut times: Vec<Duration> = others.map(|other| other.read_cost.time_for(sent.packet.reply_size)).collect();
        times.sort_unstable();
        times.get(times.len() / 2).filter(|usual| cost > **usual * COST_RATIO_MIN).map(|usual| latency - *usual)
    }
}
