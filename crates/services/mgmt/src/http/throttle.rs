//! The rate limit of failed logins on this instance.

use super::problem::{ApiResult, Problem};
use axum::http::StatusCode;
use cairn_admin::access::NAME_SIZE_MAX;
use cairn_types::Instant;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

const WINDOW: Duration = Duration::from_secs(60);
const COUNTERS_MAX: usize = 65_536;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    UserAtAddress(String, IpAddr),
    Address(IpAddr),
    User(String),
}

impl Key {
    /// Failures allowed in a window. One address alone cannot lock a user out of the others.
    fn limit(&self) -> u32 {
        match self {
            Self::UserAtAddress(..) => 5,
            Self::Address(_) => 30,
            Self::User(_) => 60,
        }
    }
}

struct Counter {
    count: u32,
    ends_at: Instant,
}

/// Counts attempts by user and by address.
#[derive(Default)]
pub struct Throttle(Mutex<BTreeMap<Key, Counter>>);

/// An attempt. It counts as failed from the start, so that parallel attempts cannot exceed the limit.
pub struct Attempt(Vec<Key>);

impl Throttle {
    fn counters(&self) -> MutexGuard<'_, BTreeMap<Key, Counter>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts an attempt, or refuses it.
    pub fn begin(&self, now: Instant, address: IpAddr, user: Option<&str>) -> ApiResult<Attempt> {
        // One site has a whole /64.
        let address = match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address => address,
        };
        let mut keys = vec![Key::Address(address)];
        if let Some(user) = user.map(|user| user.chars().take(NAME_SIZE_MAX).collect::<String>()) {
            keys.extend([Key::UserAtAddress(user.clone(), address), Key::User(user)]);
        }
        let mut counters = self.counters();
        if counters.len() >= COUNTERS_MAX {
            counters.retain(|_, counter| counter.ends_at > now);
        }
        let blocked_until = |key: &Key| counters.get(key).filter(|it| it.count >= key.limit()).map(|it| it.ends_at);
        let full = (counters.len() >= COUNTERS_MAX).then_some(now + WINDOW);
        if let Some(ends_at) = keys.iter().filter_map(blocked_until).chain(full).max().filter(|end| *end > now) {
            let left = ends_at.saturating_since(now);
            let seconds = left.as_secs() as u32 + u32::from(left.subsec_nanos() > 0);
            let detail = format!("too many failed logins; try again in {seconds} s");
            return Err(Problem::new(StatusCode::TOO_MANY_REQUESTS, "rate_limited", detail).retry_after(seconds));
        }
        for key in &keys {
            let counter = counters.entry(key.clone()).or_insert(Counter { count: 0, ends_at: Instant(0) });
            if counter.ends_at <= now {
                *counter = Counter { count: 0, ends_at: now + WINDOW };
            }
            counter.count += 1;
        }
        Ok(Attempt(keys))
    }

    /// Takes back an attempt that did not fail.
    pub fn forgive(&self, attempt: Attempt) {
        let mut counters = self.counters();
        for key in attempt.0 {
            counters.entry(key).and_modify(|counter| counter.count = counter.count.saturating_sub(1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_block_a_user_at_one_address_until_the_window_ends() {
        let throttle = Throttle::default();
        let attempt = |now, address: &str, user| throttle.begin(now, address.parse().unwrap(), Some(user));
        (0..100).for_each(|_| throttle.forgive(attempt(Instant(1), "2001:db8::1", "ann").ok().unwrap()));
        assert!((0..5).all(|_| attempt(Instant(1), "2001:db8::1", "ann").is_ok()));
        let refused = attempt(Instant(0) + WINDOW, "2001:db8::2", "ann").err().unwrap();
        assert_eq!(refused.to_string(), "too many failed logins; try again in 1 s");
        assert!(attempt(Instant(2), "192.0.2.1", "ann").is_ok() && attempt(Instant(2), "2001:db8::1", "bob").is_ok());
        assert!(attempt(Instant(1) + WINDOW, "2001:db8::1", "ann").is_ok());
    }

    #[test]
    fn one_address_cannot_try_many_users_nor_many_addresses_one_user() {
        let throttle = Throttle::default();
        let passes = |host: u8, user: &str| throttle.begin(Instant(1), [192, 0, 2, host].into(), Some(user)).is_ok();
        assert_eq!((0..100).filter(|n| passes(0, &format!("user{n}"))).count(), 30);
        assert_eq!((1..100).filter(|host| passes(*host, "ann")).count(), 60);
    }
}
