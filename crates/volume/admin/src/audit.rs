//! Audit events of the API and of the command line. Format: `docs/formats/management.md`.
//!
//! A change is recorded before it runs, so a crash cannot leave it without an event. The record `audit/ID` holds the
//! text, and the ephemeral record `audit/ID/running` exists while its process lives. The end of the change deletes both
//! and adds the event. [`recover`] turns an orphaned record into an event.

use crate::access::new_id;
use crate::events::{AUDIT_DENIED, AUDIT_DONE, AUDIT_REFUSED, AUDIT_UNCERTAIN};
use cairn_service::{Batch, Error, Record, Store};
use cairn_wire::mds::Severity;
use serde::{Deserialize, Serialize};

const PREFIX: &str = "audit/";
const RUNNING: &str = "/running";
/// Leaves space for the outcome within the longest text of an event.
const TEXT_LENGTH_MAX: usize = 900;

#[derive(Serialize, Deserialize)]
struct IntentRecord {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    text: String,
}

impl Record for IntentRecord {}

/// How a request ended. Each text continues the sentence that describes the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The change was made.
    Done,
    /// It failed, and may have taken effect in whole or in part.
    Uncertain(String),
    /// Its arguments or the state of the cluster did not allow it.
    Refused(String),
    /// The caller is unknown, or may not do this.
    Denied(String),
}

impl Outcome {
    /// The severity, the code and the text of the event for a request. `request` starts with the user.
    pub fn event(&self, request: &str) -> (Severity, &'static str, String) {
        let request: String = request.trim_end().chars().take(TEXT_LENGTH_MAX).collect();
        match self {
            Self::Done => (Severity::Info, AUDIT_DONE, request),
            Self::Uncertain(how) => (Severity::Warning, AUDIT_UNCERTAIN, format!("{request} {how}")),
            Self::Refused(how) => (Severity::Info, AUDIT_REFUSED, format!("{request} {how}")),
            Self::Denied(how) => (Severity::Warning, AUDIT_DENIED, format!("{request} {how}")),
        }
    }

    /// Adds that event to a batch.
    pub fn add_to(&self, batch: Batch, request: &str) -> Batch {
        let (severity, code, text) = self.event(request);
        batch.event(severity, code, text)
    }

    /// Adds that event to the log.
    pub async fn record(&self, store: &Store, request: &str) -> Result<(), Error> {
        store.commit(self.add_to(Batch::new(), request)).await.map(drop)
    }
}

/// A request that is about to change something.
pub struct Intent {
    key: String,
    text: String,
}

impl Intent {
    /// `text` starts with the user, and holds no secret.
    pub fn new(text: &str) -> Self {
        Self { key: format!("{PREFIX}{}", new_id()), text: text.trim_end().chars().take(TEXT_LENGTH_MAX).collect() }
    }

    /// The description of the request.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// What to commit before the request runs.
    pub fn begin(&self) -> Batch {
        let batch = Batch::new().put(&self.key, &IntentRecord { text: self.text.clone() });
        batch.put_ephemeral(format!("{}{RUNNING}", self.key), &IntentRecord { text: String::new() })
    }

    /// What to commit after it. `revision` is that of [`Intent::begin`].
    pub fn end(&self, revision: u64, outcome: &Outcome) -> Batch {
        outcome.add_to(self.withdraw(revision), &self.text)
    }

    /// The same without an event.
    pub fn withdraw(&self, revision: u64) -> Batch {
        remove(&self.key, revision)
    }

    /// What to commit for a request that never ran, if its record exists.
    pub async fn abandon(&self, store: &Store) -> Result<Option<Batch>, Error> {
        Ok(store.get::<IntentRecord>(&self.key).await?.map(|stored| self.withdraw(stored.revision)))
    }
}

fn remove(key: &str, revision: u64) -> Batch {
    Batch::new().expect(key, revision).delete(key).delete(format!("{key}{RUNNING}"))
}

/// Adds an event for each request whose process died while it ran.
pub async fn recover(store: &Store) -> Result<(), Error> {
    let records = store.list::<IntentRecord>(PREFIX).await?;
    for record in records.iter().filter(|record| !record.key.ends_with(RUNNING)) {
        let running = format!("{}{RUNNING}", record.key);
        if records.binary_search_by(|other| other.key.cmp(&running)).is_ok() {
            continue;
        }
        let outcome = Outcome::Uncertain("was interrupted and may have taken effect".to_owned());
        let batch = remove(&record.key, record.revision).expect(running, 0);
        match store.commit(outcome.add_to(batch, &record.value.text)).await {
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
    }
}
