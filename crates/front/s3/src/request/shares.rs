//! Limits of which no single sender can take everything. All anonymous senders count as one.

use crate::error::Result;
use cairn_objects::catalog::User;
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

/// An amount of something, and how much of it each sender holds.
pub struct Shares {
    total_max: usize,
    held: Mutex<Held>,
}

#[derive(Default)]
struct Held {
    total: usize,
    by_user: BTreeMap<Option<String>, usize>,
}

/// What one request holds. Dropping it gives that back.
pub struct Share<'a> {
    of: &'a Shares,
    user: Option<String>,
    amount: usize,
}

impl Shares {
    pub fn new(total_max: usize) -> Self {
        Self { total_max, held: Mutex::default() }
    }

    pub fn open(&self, user: Option<&User>) -> Share<'_> {
        Share { of: self, user: user.map(|user| user.id.clone()), amount: 0 }
    }
}

impl Share<'_> {
    /// A user may hold half of what the others leave, and anonymous senders an eighth.
    pub fn grow(&mut self, more: usize) -> Result {
        let mut held = self.of.held.lock().unwrap_or_else(PoisonError::into_inner);
        let own = held.by_user.get(&self.user).copied().unwrap_or(0);
        if own + more > (self.of.total_max - (held.total - own)) / if self.user.is_some() { 2 } else { 8 } {
            return Err(fail!(SlowDown, "too many uploads of this sender are in progress"));
        }
        held.by_user.insert(self.user.clone(), own + more);
        held.total += more;
        self.amount += more;
        Ok(())
    }
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        if self.amount == 0 {
            return;
        }
        let mut held = self.of.held.lock().unwrap_or_else(PoisonError::into_inner);
        held.total -= self.amount;
        if let Some(own) = held.by_user.remove(&self.user).filter(|own| *own > self.amount) {
            held.by_user.insert(self.user.take(), own - self.amount);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_senders_leave_something_for_the_next() {
        let shares = Shares::new(64);
        let greedy = |user: Option<&str>| {
            let mut share = Share { of: &shares, user: user.map(str::to_owned), amount: 0 };
            while share.grow(1).is_ok() {}
            share
        };
        let held = [None, None, Some("ann"), Some("ann"), Some("bob")].map(greedy);
        assert_eq!(held.map(|share| share.amount), [8, 0, 28, 0, 14]);
        assert_eq!(greedy(Some("ann")).amount, 32);
    }
}
