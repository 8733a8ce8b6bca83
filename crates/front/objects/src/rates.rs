//! The limits of a user's requests and bandwidth, over all gateways. Design: `docs/design/billing.md`.
//!
//! One gateway keeps the token buckets of an account, and the others charge them through their links.

use crate::catalog::RateLimits;
use crate::protocol::{Charge, Reply, Request};
use crate::{Objects, lock};
use cairn_env_real::clock::monotonic;
use cairn_macros::boxed;
use cairn_stdx::checksum::crc64;
use cairn_types::Instant;
use std::collections::BTreeMap;
use std::time::Duration;

/// What an idle account saves up, as time at its rates.
const REQUEST_BURST: Duration = Duration::from_secs(1);
const BYTE_BURST: Duration = Duration::from_millis(250);
/// New requests are refused while the bytes of an account wait for longer. At the lowest limit, that takes as many
/// transfers as requests may wait.
const BACKLOG_MAX: Duration = Duration::from_secs(16);
/// Half the time after which most clients give up on a response.
const REQUEST_WAIT_MAX: Duration = Duration::from_secs(30);
/// Each holds a connection of a gateway.
const WAITING_REQUESTS_MAX: u32 = 512;
const SWEEP_PERIOD: Duration = Duration::from_secs(60);
/// If the keeper of an account takes longer, this gateway limits the account alone for [`FALLBACK_TIME`].
const ANSWER_TIME_MAX: Duration = Duration::from_secs(1);
const FALLBACK_TIME: Duration = Duration::from_secs(3);

/// Two token buckets, each as the time at which it is full again.
struct Allowance {
    requests_full_at: Instant,
    bytes_full_at: Instant,
}

/// The accounts that were charged lately.
#[derive(Default)]
pub(crate) struct Allowances {
    accounts: BTreeMap<u64, Allowance>,
    swept_at: Option<Instant>,
}

fn time_for(amount: u32, rate: u64) -> Duration {
    Duration::from_nanos((u64::from(amount) * 1_000_000_000).checked_div(rate).unwrap_or(0))
}

impl Allowances {
    /// Returns how long the caller has to wait, or nothing for a request that is refused. That one costs nothing.
    pub fn charge(&mut self, now: Instant, account: u64, charge: Charge) -> Option<Duration> {
        if self.swept_at.is_none_or(|swept_at| now.saturating_since(swept_at) > SWEEP_PERIOD) {
            self.accounts.retain(|_, allowance| allowance.requests_full_at.max(allowance.bytes_full_at) > now);
            self.swept_at = Some(now);
        }
        let Allowance { requests_full_at, bytes_full_at } =
            self.accounts.entry(account).or_insert(Allowance { requests_full_at: now, bytes_full_at: now });
        let rate = match charge {
            Charge::Request { rate } | Charge::Retry { rate } => rate,
            Charge::Bytes { count, rate } => {
                *bytes_full_at = now.max(*bytes_full_at) + time_for(count, rate);
                return Some(bytes_full_at.saturating_since(now + BYTE_BURST));
            }
        };
        let wait_max = time_for(WAITING_REQUESTS_MAX, rate).min(REQUEST_WAIT_MAX);
        if *requests_full_at >= now + REQUEST_BURST + wait_max || *bytes_full_at > now + BACKLOG_MAX {
            return None;
        }
        let wait = requests_full_at.saturating_since(now + REQUEST_BURST);
        *requests_full_at = now.max(*requests_full_at) + time_for(1, rate);
        Some(wait)
    }
}

/// What a gateway uses while keepers do not answer, or before the store exists.
#[derive(Default)]
pub(crate) struct Fallback {
    allowances: Allowances,
    /// Until when the owner of a shard is not asked.
    skipped_until: BTreeMap<u16, Instant>,
}

/// Applies the limits of one account.
#[derive(Clone)]
pub struct Limiter {
    objects: Objects,
    account: u64,
    limits: RateLimits,
}

impl Limiter {
    /// None without limits. The anonymous clients of a user's buckets have an account apart, so that they cannot lock
    /// the user out.
    pub fn new(objects: &Objects, user_id: &str, is_anonymous: bool, limits: RateLimits) -> Option<Self> {
        if limits.is_unlimited() {
            return None;
        }
        Some(Self { objects: objects.clone(), account: crc64(user_id.as_bytes()) ^ u64::from(is_anonymous), limits })
    }

    pub fn limits(&self) -> RateLimits {
        self.limits
    }

    /// Waits for the request's turn. Returns false at once if too many wait already.
    pub async fn admit_request(&self) -> bool {
        self.wait_for(Charge::Request { rate: self.limits.requests.unwrap_or(0) }).await
    }

    /// Waits until so many bytes may pass.
    pub async fn pace(&self, count: u32) {
        let Some(rate) = self.limits.bandwidth.filter(|_| count > 0) else { return };
        self.wait_for(Charge::Bytes { count, rate }).await;
    }

    /// Returns false at once if the charge is refused.
    #[boxed]
    async fn wait_for(&self, charge: Charge) -> bool {
        let Some(wait) = self.charge(charge).await else { return false };
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
        true
    }

    async fn charge(&self, charge: Charge) -> Option<Duration> {
        match self.ask_keeper(charge).await {
            Some(Reply::Charged(wait_us)) => wait_us.map(Duration::from_micros),
            _ => lock(&self.objects.0.fallback).allowances.charge(monotonic(), self.account, charge),
        }
    }

    async fn ask_keeper(&self, charge: Charge) -> Option<Reply> {
        let fallback = &self.objects.0.fallback;
        // Among the first shards, on which all gateways agree during a split.
        let shard = (self.account % u64::from(self.objects.map().await.ok()?.first)) as u16;
        if lock(fallback).skipped_until.get(&shard).is_some_and(|until| monotonic() < *until) {
            return None;
        }
        let call = self.objects.ask(shard, Request::Charge(self.account, charge));
        if let Ok(Ok(reply)) = tokio::time::timeout(ANSWER_TIME_MAX, call).await {
            return Some(reply);
        }
        let now = monotonic();
        if lock(fallback).skipped_until.insert(shard, now + FALLBACK_TIME).is_none_or(|until| until < now) {
            tracing::warn!("the gateway of shard {shard} does not answer, so this one applies its rate limits alone");
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUN: Duration = Duration::from_secs(100);

    #[test]
    fn requests_are_admitted_at_their_rate_however_many_are_refused() {
        for rate in [1, 7, 300] {
            let start = monotonic();
            let mut allowances = Allowances::default();
            let times = (0..RUN.as_millis() as u64).map(|millis| start + Duration::from_millis(millis));
            let passing = times.filter_map(|now| Some(now + allowances.charge(now, 1, Charge::Request { rate })?));
            let admitted = passing.filter(|time| *time < start + RUN).count();
            assert!((admitted as u64).abs_diff(rate * 101) <= 1, "{admitted} at {rate}");
            assert!(allowances.charge(start + RUN, 2, Charge::Request { rate }).is_some());
        }
    }

    #[test]
    fn a_bounded_number_of_requests_wait_and_pass_at_the_rate() {
        for (rate, queue_length) in [(2, 60), (200, WAITING_REQUESTS_MAX)] {
            let now = monotonic();
            let mut allowances = Allowances::default();
            let mut charge = || allowances.charge(now, 1, Charge::Request { rate });
            for _ in 0..rate {
                assert_eq!(charge(), Some(Duration::ZERO));
            }
            for position in 0..queue_length {
                assert_eq!(charge(), Some(time_for(position, rate)));
            }
            assert_eq!(charge(), None);
        }
    }

    #[test]
    fn streams_share_the_bandwidth_although_their_timers_are_late() {
        for stream_count in [1, 20] {
            let start = monotonic();
            let mut allowances = Allowances::default();
            let mut streams = vec![(start, 0_usize); stream_count];
            while let Some((now, slices)) = streams.iter_mut().min().filter(|(now, _)| *now < start + RUN) {
                let wait = allowances.charge(*now, 1, Charge::Bytes { count: 1 << 15, rate: 1 << 20 }).unwrap();
                *now = *now + wait + Duration::from_millis(20);
                *slices += 1;
            }
            assert!(streams.iter().all(|(_, slices)| (3168..3264).contains(&(slices * stream_count))), "{streams:?}");
        }
    }

    #[test]
    fn a_backlog_of_bytes_refuses_requests_and_idle_accounts_are_forgotten() {
        let start = monotonic();
        let mut allowances = Allowances::default();
        allowances.charge(start, 1, Charge::Bytes { count: 17_000, rate: 1000 });
        assert!(allowances.charge(start, 1, Charge::Request { rate: 0 }).is_none());
        assert!(allowances.charge(start + BACKLOG_MAX, 1, Charge::Request { rate: 0 }).is_some());
        allowances.charge(start + RUN, 2, Charge::Request { rate: 1 });
        assert_eq!(allowances.accounts.len(), 1);
    }
}
