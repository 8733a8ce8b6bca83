//! Remembers the replies to calls that must not run twice. A client repeats its calls after it has reconnected.

use futures::future::{FutureExt, LocalBoxFuture, Shared};
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

const REPLIES_MAX: usize = 16_384;

/// Client, transaction id, and checksum of the call.
pub(crate) type Key = (IpAddr, u32, u32);
type Reply = Shared<LocalBoxFuture<'static, Vec<u8>>>;

#[derive(Default)]
pub(crate) struct Replies {
    by_key: RefCell<BTreeMap<Key, Reply>>,
    oldest_first: RefCell<VecDeque<Key>>,
}

impl Replies {
    /// The reply of the first call with this key, which may still be running.
    pub fn once(&self, key: Key, run: impl Future<Output = Vec<u8>> + 'static) -> Reply {
        let mut by_key = self.by_key.borrow_mut();
        let mut order = self.oldest_first.borrow_mut();
        if order.len() > REPLIES_MAX
            && let Some(oldest) = order.pop_front()
        {
            by_key.remove(&oldest);
        }
        let start = || {
            order.push_back(key);
            run.boxed_local().shared()
        };
        by_key.entry(key).or_insert_with(start).clone()
    }

    /// Lets a repetition of the call run again.
    pub fn forget(&self, key: Key) {
        self.by_key.borrow_mut().remove(&key);
    }
}
