//! The rate limit of failed logins on this instance.

use super::problem::{ApiResult, Problem};
use axum::http::StatusCode;
use cairn_admin::access::NAME_SIZE_MAX;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Mutex, MutexGuard, PoisonError};

const WINDOW_NS: u64 = 60 * 1_000_000_000;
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
    end_ns: u64,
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

    /// Counts an attempt, or refuses it. `now_ns` is monotonic.
    pub fn begin(&self, now_ns: u64, address: IpAddr, user: Option<&str>) -> ApiResult<Attempt> {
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
            counters.retain(|_, counter| counter.end_ns > now_ns);
        }
        let blocked_until = |key: &Key| counters.get(key).filter(|it| it.count >= key.limit()).map(|it| it.end_ns);
        let full = (counters.len() >= COUNTERS_MAX).then_some(now_ns + WINDOW_NS);
        if let Some(end_ns) = keys.iter().filter_map(blocked_until).chain(full).max().filter(|end| *end > now_ns) {
            let seconds = (end_ns - now_ns).div_ceil(1_000_000_000) as u32;
            let detail = format!("too many failed logins; try again in {seconds} s");
            return Err(Problem::new(StatusCode::TOO_MANY_REQUESTS, "rate_limited", detail).retry_after(seconds));
        }
        for key in &keys {
            let counter = counters.entry(key.clone()).or_insert(Counter { count: 0, end_ns: 0 });
            if counter.end_ns <= now_ns {
                *counter = Counter { count: 0, end_ns: now_ns + WINDOW_NS };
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
        let attempt = |now_ns, address: &str, user| throttle.begin(now_ns, address.parse().unwrap(), Some(user));
        (0..100).for_each(|_| throttle.forgive(attempt(1, "2001:db8::1", "ann").ok().unwrap()));
        assert!((0..5).all(|_| attempt(1, "2001:db8::1", "ann").is_ok()));
        let refused = attempt(WINDOW_NS, "2001:db8::2", "ann").err().unwrap();
        assert_eq!(refused.to_string(), "too many failed logins; try again in 1 s");
        assert!(attempt(2, "192.0.2.1", "ann").is_ok() && attempt(2, "2001:db8::1", "bob").is_ok());
        assert!(attempt(WINDOW_NS + 1, "2001:db8::1", "ann").is_ok());
    }

    #[test]
    fn one_address_cannot_try_many_users_nor_many_addresses_one_user() {
        let throttle = Throttle::default();
        let passes = |host: u8, user: &str| throttle.begin(1, [192, 0, 2, host].into(), Some(user)).is_ok();
        assert_eq!((0..100).filter(|n| passes(0, &format!("user{n}"))).count(), 30);
        assert_eq!((1..100).filter(|host| passes(*host, "ann")).count(), 60);
    }
}
