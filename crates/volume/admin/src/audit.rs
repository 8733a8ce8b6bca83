//! Audit events of the API and of the command line. Format: `docs/formats/management.md`.
//!
//! A change is recorded before it runs, so a crash cannot leave it without an event. The record `audit/ID` holds the
//! request, and the ephemeral record `audit/ID/running` exists while its process lives. The end of the change deletes
//! both and adds the event. [`recover`] turns an orphaned record into an event.

pub mod index;
pub mod search;
pub mod subject;
mod terms;

use crate::access::new_id;
use crate::events::{AUDIT_DENIED, AUDIT_DONE, AUDIT_REFUSED, AUDIT_UNCERTAIN};
use cairn_macros::boxed;
use cairn_service::{Batch, Error, Record, Store};
use cairn_wire::mds::Severity;
pub use cairn_wire::mds::facts::{Audit, AuditRequest};
use serde::{Deserialize, Serialize};

const PREFIX: &str = "audit/";
const RUNNING: &str = "/running";

#[derive(Default, Serialize, Deserialize)]
struct IntentRecord {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    text: String,
    /// An old record has only the text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    audit: Option<Audit>,
}

impl Record for IntentRecord {}

/// How a request ended. Each text continues the sentence that describes the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The change was made.
    Done,
    /// The change was made, and had an effect that the request does not show.
    Noted(String),
    /// It failed, and may have taken effect in whole or in part.
    Uncertain(String),
    /// Its arguments or the state of the cluster did not allow it.
    Refused(String),
    /// The caller is unknown, or may not do this.
    Denied(String),
}

impl Outcome {
    /// The request with this outcome, as its event has it.
    pub fn of(&self, request: &Audit) -> Audit {
        match self {
            Self::Done => request.clone(),
            Self::Noted(how) | Self::Uncertain(how) | Self::Refused(how) | Self::Denied(how) => {
                request.with_outcome(how)
            }
        }
    }

    /// Adds the event for a request to a batch.
    pub fn add_to(&self, batch: Batch, request: &Audit) -> Batch {
        let (severity, code) = match self {
            Self::Done | Self::Noted(_) => (Severity::Info, AUDIT_DONE),
            Self::Uncertain(_) => (Severity::Warning, AUDIT_UNCERTAIN),
            Self::Refused(_) => (Severity::Info, AUDIT_REFUSED),
            Self::Denied(_) => (Severity::Warning, AUDIT_DENIED),
        };
        batch.audit(severity, code, self.of(request))
    }

    /// Adds the event for a request to the log.
    #[boxed]
    pub async fn record(&self, store: &Store, request: &Audit) -> Result<(), Error> {
        store.commit(self.add_to(Batch::new(), request)).await.map(drop)
    }
}

/// A request that is about to change something.
pub struct Intent {
    key: String,
    request: Audit,
}

impl Intent {
    /// `request` must not contain a secret.
    pub fn new(request: Audit) -> Self {
        Self { key: format!("{PREFIX}{}", new_id()), request }
    }

    pub fn request(&self) -> &Audit {
        &self.request
    }

    /// What to commit before the request runs.
    pub fn begin(&self) -> Batch {
        let record = IntentRecord { text: self.request.to_string(), audit: Some(self.request.clone()) };
        Batch::new().put(&self.key, &record).put_ephemeral(format!("{}{RUNNING}", self.key), &IntentRecord::default())
    }

    /// The batch to commit after the request has run. `revision` is that of the commit of [`Intent::begin`].
    pub fn end(&self, revision: u64, outcome: &Outcome) -> Batch {
        outcome.add_to(self.withdraw(revision), &self.request)
    }

    /// A batch that deletes the records of the intent without logging an event.
    pub fn withdraw(&self, revision: u64) -> Batch {
        remove(&self.key, revision)
    }

    /// What to commit for a request that never ran, if its record exists.
    #[boxed]
    pub async fn abandon(&self, store: &Store) -> Result<Option<Batch>, Error> {
        Ok(store.get::<IntentRecord>(&self.key).await?.map(|stored| self.withdraw(stored.revision)))
    }
}

fn remove(key: &str, revision: u64) -> Batch {
    Batch::new().expect(key, revision).delete(key).delete(format!("{key}{RUNNING}"))
}

/// Adds an event for each request whose process died while it ran.
#[boxed]
pub async fn recover(store: &Store) -> Result<(), Error> {
    let records = store.list::<IntentRecord>(PREFIX).await?;
    for record in records.iter().filter(|record| !record.key.ends_with(RUNNING)) {
        let running = format!("{}{RUNNING}", record.key);
        if records.binary_search_by(|other| other.key.cmp(&running)).is_ok() {
            continue;
        }
        let how = "was interrupted and may have taken effect";
        let batch = remove(&record.key, record.revision).expect(running, 0);
        let batch = match &record.value.audit {
            Some(request) => Outcome::Uncertain(how.to_owned()).add_to(batch, request),
            None => batch.event(Severity::Warning, AUDIT_UNCERTAIN, format!("{} {how}", record.value.text)),
        };
        match store.commit(batch).await {
            Ok(_) | Err(Error::Conflict { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_records_are_read() {
        let read = |json| serde_json::from_str::<IntentRecord>(json).unwrap().text;
        assert_eq!(
            read(r#"{"text":"ann from ::1: DELETE /api/v1/volumes/a"}"#),
            "ann from ::1: DELETE /api/v1/volumes/a"
        );
        assert_eq!(read("{}"), "");
        let json = r#"{"text":"ann: cairn stat",
            "audit":{"user":"ann","origin":"","request":{"Command":{"words":["stat"]}},"outcome":""}}"#;
        let record: IntentRecord = serde_json::from_str(json).unwrap();
        assert_eq!(record.audit.unwrap().to_string(), record.text);
    }
}
