//! Keeps the cluster's copy of a claim up to date. Design: `docs/design/guests.md`.

use cairn_admin::Result;
use cairn_records::claims::{Claim, Guest};
use cairn_service::{Batch, Store};
use cairn_wire::mds::MdsError;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

pub(crate) struct StoredClaim {
    store: Store,
    key: String,
    /// What this process last read or wrote.
    written: RefCell<Option<Claim>>,
    /// A write may have taken effect without an answer, or an earlier process may have left a copy.
    is_in_doubt: Cell<bool>,
    is_refused: Cell<bool>,
}

impl StoredClaim {
    pub fn new(store: &Store, key: String, written: Option<Claim>) -> Self {
        Self {
            store: store.clone(),
            key,
            written: RefCell::new(written),
            is_in_doubt: Cell::new(false),
            is_refused: Cell::new(false),
        }
    }

    /// True once the cluster has a claim, or has refused to take one.
    pub fn is_settled(&self) -> bool {
        self.written.borrow().is_some() && !self.is_in_doubt.get()
    }

    /// True if the next server would know all of `guests`. One that it does not know would count as new.
    pub fn lists(&self, guests: &BTreeSet<Guest>) -> bool {
        let has_all = |claim: &Claim| guests.iter().all(|guest| claim.guests.contains(guest));
        guests.is_empty() || (self.is_settled() && self.written.borrow().as_ref().is_some_and(has_all))
    }

    /// Writes or deletes it, unless the cluster has that already. Only an outage is an error: a cluster that is full,
    /// or that takes no claims from this host, must still serve its volumes.
    pub async fn save(&self, claim: Option<Claim>) -> Result<()> {
        if *self.written.borrow() == claim && !self.is_in_doubt.get() {
            return Ok(());
        }
        let batch = match &claim {
            Some(claim) => Batch::new().put(&self.key, claim),
            None => {
                self.written.take();
                Batch::new().delete(&self.key)
            }
        };
        self.is_in_doubt.set(self.is_in_doubt.get() || !self.is_settled());
        match self.store.commit(batch).await {
            Ok(_) => self.is_refused.set(false),
            Err(error) if error.is_unavailable() || matches!(error.mds(), Some(MdsError::SessionRevoked(_))) => {
                return Err(error.into());
            }
            Err(error) => {
                if !self.is_refused.replace(true) && claim.is_some() {
                    tracing::warn!("a volume will not count as in use while this server is down: {error}");
                }
            }
        }
        self.written.replace(claim);
        self.is_in_doubt.set(false);
        Ok(())
    }

    /// Deletes it, even if another process has written it.
    pub async fn delete(&self) -> Result<()> {
        self.is_in_doubt.set(true);
        self.save(None).await
    }

    /// True if an operator has deleted it.
    pub async fn is_released(&self) -> Result<bool> {
        if !self.is_settled() || self.is_refused.get() {
            return Ok(false);
        }
        Ok(self.store.get::<Claim>(&self.key).await?.is_none())
    }
}
