//! Audit events. A request is recorded before it runs, so a crash cannot leave a change without an event.
//!
//! The record `audit/ID` holds the text, and the ephemeral record `audit/ID/running` exists while its instance lives.
//! The end of the request deletes both and adds the event. Any instance turns an orphaned record into an event.

use super::problem::Partial;
use axum::http::request::Parts;
use axum::response::Response;
use cairn_admin::access::{Caller, new_id};
use cairn_admin::events::{AUDIT_DONE, AUDIT_UNCERTAIN};
use cairn_service::{Batch, Error, Record, Store};
use cairn_wire::mds::Severity;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::net::IpAddr;

const PREFIX: &str = "audit/";
const RUNNING: &str = "/running";
/// Leaves room for the outcome within the longest text of an event.
const TEXT_LENGTH_MAX: usize = 900;

/// The fields of a body whose values are recorded. Any other field may hold a secret, so only its name is.
const PUBLIC_FIELDS: &str = "all bandwidth_limit chunk_size duration_seconds enabled expires_in_seconds failure_domain \
    host iops_limit kind lun min_severity name read_only replicas role rule shrink size snapshot subject tag tags \
    template tier user values volume volumes \
    alone encoding every_seconds force keep member point prepare to words \
    allow allow_any_host block_size hosts id insecure_allow_any running sector_size users";

#[derive(Serialize, Deserialize)]
struct IntentRecord {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    text: String,
}

impl Record for IntentRecord {}

/// A request that is about to change something.
pub struct Intent {
    key: String,
    text: String,
}

impl Intent {
    pub fn new(caller: &Caller, peer: Option<IpAddr>, parts: &Parts, body: &[u8]) -> Self {
        let token = caller.token.as_ref().filter(|_| caller.user.is_some());
        let token = token.map(|name| format!(" with token {name}")).unwrap_or_default();
        let peer = peer.map(|peer| format!(" from {peer}")).unwrap_or_default();
        let target = parts.uri.path_and_query().map_or("", |target| target.as_str());
        let target: String = target.chars().take(TEXT_LENGTH_MAX / 2).collect();
        let text = format!("{}{peer}{token}: {} {target} {}", caller.name(), parts.method, redact(body));
        Self { key: format!("{PREFIX}{}", new_id()), text: text.trim_end().chars().take(TEXT_LENGTH_MAX).collect() }
    }

    /// What to commit before the request runs.
    pub fn begin(&self) -> Batch {
        let batch = Batch::new().put(&self.key, &IntentRecord { text: self.text.clone() });
        batch.put_ephemeral(format!("{}{RUNNING}", self.key), &IntentRecord { text: String::new() })
    }

    /// What to commit after it. `revision` is that of [`Intent::begin`]. A refused request leaves no event.
    pub fn end(&self, revision: u64, response: &Response) -> Batch {
        let (batch, status) = (remove(&self.key, revision), response.status());
        if status.is_success() {
            tracing::info!("audit: {}", self.text);
            return batch.event(Severity::Info, AUDIT_DONE, &self.text);
        }
        if !status.is_server_error() && response.extensions().get::<Partial>().is_none() {
            return batch;
        }
        let text = format!("{} failed with status {} and may have taken effect", self.text, status.as_u16());
        tracing::warn!("audit: {text}");
        batch.event(Severity::Warning, AUDIT_UNCERTAIN, text)
    }

    /// What to commit for a request that never ran, if its record exists.
    pub async fn abandon(&self, store: &Store) -> Result<Option<Batch>, Error> {
        Ok(store.get::<IntentRecord>(&self.key).await?.map(|stored| remove(&self.key, stored.revision)))
    }
}

fn remove(key: &str, revision: u64) -> Batch {
    Batch::new().expect(key, revision).delete(key).delete(format!("{key}{RUNNING}"))
}

/// Adds an event for each request whose instance died while it ran.
pub async fn recover(store: &Store) -> Result<(), Error> {
    let records = store.list::<IntentRecord>(PREFIX).await?;
    for record in records.iter().filter(|record| !record.key.ends_with(RUNNING)) {
        let running = format!("{}{RUNNING}", record.key);
        if records.binary_search_by(|other| other.key.cmp(&running)).is_ok() {
            continue;
        }
        let text = format!("{} was interrupted and may have taken effect", record.value.text);
        let batch = remove(&record.key, record.revision).expect(running, 0);
        match store.commit(batch.event(Severity::Warning, AUDIT_UNCERTAIN, text)).await {
            Ok(_) | Err(Error::Conflict { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

fn redact(body: &[u8]) -> String {
    let Ok(mut fields) = serde_json::from_slice::<Map<String, Value>>(body) else { return String::new() };
    for (name, value) in &mut fields {
        if !PUBLIC_FIELDS.split_whitespace().any(|public| public == name) {
            *value = "(hidden)".into();
        }
    }
    Value::Object(fields).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_values_of_known_fields_are_recorded() {
        let body = br#"{"name":"ops","url":"https://hooks.example/T0/secret","chap":{"name":"x"},"password":"p"}"#;
        assert_eq!(redact(body), r#"{"chap":"(hidden)","name":"ops","password":"(hidden)","url":"(hidden)"}"#);
        assert_eq!(redact(br#"["secret"]"#), "");
    }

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
