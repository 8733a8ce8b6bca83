//! Counts, limits and logs requests. Design: `docs/design/billing.md`.
//!
//! An [`Exchange`] lives from the headers of a request to the last byte of its response. Both bodies report to it.

mod access_log;
mod body;
mod counters;

pub use access_log::{AccessLog, Deletions};
pub use body::{Direction, MeteredBody};
pub use counters::Accounts;

use crate::error::Result;
use crate::signatures::Sender;
use access_log::Entry;
use cairn_listen::ReceiveWindow;
use cairn_objects::Objects;
use cairn_objects::billing::traffic::Counter;
use cairn_objects::catalog::User;
use cairn_objects::rates::Limiter;
use counters::Counters;
use hyper::{Method, StatusCode};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Who is billed for a request.
struct Payer {
    /// None if the owner of the bucket pays for an anonymous request.
    signer: Option<Arc<User>>,
    counters: Arc<Counters>,
    limiter: Option<Limiter>,
}

/// One request and its response.
pub struct Exchange {
    pub id: u64,
    kind: Counter,
    window: ReceiveWindow,
    payer: OnceLock<Payer>,
    entry: OnceLock<Entry>,
    status: OnceLock<StatusCode>,
    is_throttled: AtomicBool,
    is_always_billed: AtomicBool,
    received: AtomicU64,
    sent: AtomicU64,
}

impl Exchange {
    pub fn new(id: u64, method: &Method, window: ReceiveWindow) -> Arc<Self> {
        let kind = match *method {
            Method::PUT | Method::POST => Counter::Writes,
            Method::DELETE => Counter::Deletes,
            _ => Counter::Reads,
        };
        Arc::new(Self {
            id,
            kind,
            window,
            payer: OnceLock::new(),
            entry: OnceLock::new(),
            status: OnceLock::new(),
            is_throttled: AtomicBool::new(false),
            is_always_billed: AtomicBool::new(false),
            received: AtomicU64::new(0),
            sent: AtomicU64::new(0),
        })
    }

    /// Completes this entry of the access log when the exchange ends.
    pub fn log(&self, entry: Entry) {
        self.entry.get_or_init(|| entry);
    }

    /// Notes the key of an upload by form, which its path lacks.
    pub fn log_form_key(&self, key: &str) {
        if let Some(entry) = self.entry.get() {
            entry.form_key.get_or_init(|| key.to_owned());
        }
    }

    /// Notes the objects of a DeleteObjects request, which its path lacks. None while the log is off.
    pub fn log_deletions<'a>(&self, objects: impl Iterator<Item = (&'a str, Option<&'a str>)>) -> Option<&Deletions> {
        Some(self.entry.get()?.deletions.get_or_init(|| Deletions::new(objects)))
    }

    /// Finds who pays for a request whose signature is verified, and applies that user's limits.
    pub async fn admit(&self, objects: &Objects, accounts: &Accounts, sender: &Sender, bucket: &str) -> Result {
        if let (Some(entry), Some(access_key)) = (self.entry.get(), &sender.access_key) {
            entry.access_key.get_or_init(|| access_key.clone());
        }
        let signer = sender.user.clone();
        let view = objects.catalog().view();
        let bucket = if bucket.is_empty() { None } else { view.bucket(bucket).await? };
        let (user_id, user) = match (&signer, &bucket) {
            (Some(signer), _) => (&signer.id, Some(Arc::clone(signer))),
            // Public objects stay readable on a host that cannot unwrap the records of users.
            (None, Some(bucket)) => (&bucket.owner, view.user(&bucket.owner).await.unwrap_or_default()),
            (None, None) => return Ok(()),
        };
        let counters = accounts.counters(bucket.as_deref(), user_id, user.as_ref().map_or("", |user| &user.name));
        let limiter = user.and_then(|user| Limiter::new(objects, user_id, signer.is_none(), user.limits));
        let Some(limiter) = &self.payer.get_or_init(|| Payer { signer, counters, limiter }).limiter else {
            return Ok(());
        };
        if !limiter.admit_request().await {
            self.is_throttled.store(true, Relaxed);
            return Err(fail!(SlowDown, "the user's limit of requests or bandwidth is reached; reduce the rate"));
        }
        // The start of a form is read before its sender is known.
        limiter.pace(self.received.load(Relaxed) as u32).await;
        Ok(())
    }

    pub fn is_throttled(&self) -> bool {
        self.is_throttled.load(Relaxed)
    }

    /// For the error document of a website, which is an object of any size.
    pub fn bill_despite_status(&self) {
        self.is_always_billed.store(true, Relaxed);
    }

    /// Counts the request, now that its response begins.
    pub fn answer(&self, status: StatusCode) {
        self.status.get_or_init(|| status);
        self.count_request();
    }

    fn count_request(&self) {
        if let Some(payer) = self.billed_payer() {
            payer.counters.add(self.kind, 1);
            payer.counters.add(Counter::ReceivedBytes, self.received.load(Relaxed));
        } else if let Some(payer) = self.payer.get().filter(|_| self.is_throttled()) {
            payer.counters.add(Counter::Throttled, 1);
        }
    }

    /// Nobody pays for the gateway's failures, and strangers cannot run up the bill of a private bucket.
    fn billed_payer(&self) -> Option<&Payer> {
        let payer = self.payer.get()?;
        let is_billed = match self.status.get() {
            _ if self.is_always_billed.load(Relaxed) => true,
            Some(status) if status.is_server_error() || *status == StatusCode::FORBIDDEN => false,
            Some(status) if !status.is_client_error() => true,
            _ => payer.signer.is_some(),
        };
        is_billed.then_some(payer)
    }

    fn limiter(&self, direction: Direction) -> Option<&Limiter> {
        let payer = match direction {
            Direction::Received => self.payer.get(),
            Direction::Sent => self.billed_payer(),
        };
        payer?.limiter.as_ref()
    }

    fn note_paused(&self, direction: Direction, total: Duration) {
        if direction == Direction::Received {
            self.window.note_progress(self.received.load(Relaxed), total);
        }
    }

    fn count_bytes(&self, direction: Direction, count: u64) {
        if direction == Direction::Received {
            self.received.fetch_add(count, Relaxed);
            return;
        }
        self.sent.fetch_add(count, Relaxed);
        if let Some(payer) = self.billed_payer() {
            payer.counters.add(Counter::SentBytes, count);
        }
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        if self.status.get().is_none() {
            self.count_request();
        }
        if let Some(entry) = self.entry.take() {
            entry.finish(self);
        }
    }
}
