//! Sends the audit log to a syslog server. One agent does it, and records how far it has come, so that no restart and
//! no outage of the server skips an event. Format: `docs/formats/management.md`.

mod destination;
mod link;

use crate::{Local, Result, events, keys};
use cairn_env_real::runtime;
use cairn_macros::boxed;
use cairn_service::{Backoff, Batch, Duty, Handle, Leadership, Record, Store};
use destination::Destination;
use link::{CONFIRMATION_TIME, Link};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use utoipa::ToSchema;

const KEY: &str = "syslog";
const BATCH_MAX: u32 = 1000;
const PERIOD: Duration = Duration::from_secs(1);
const BACKOFF: Backoff = Backoff::new(PERIOD, Duration::from_secs(30));

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct SyslogRecord {
    destination: String,
    /// No audit event up to this number is left to send.
    position: u64,
    /// The events up to this number are sent, but those after `position` may have to be sent again.
    #[serde(default)]
    sent: u64,
    #[serde(default)]
    error: Option<String>,
}

impl Record for SyslogRecord {}

/// Where the audit log is sent, and how far that has come.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct AuditSyslog {
    /// `tcp://HOST:PORT`, `udp://HOST:PORT` or `local`; null while nothing is sent.
    pub destination: Option<String>,
    /// The time of the oldest audit event that waits to be sent, in nanoseconds since 1970.
    pub waiting_since_ns: Option<u64>,
    /// Why the last attempt has failed.
    pub error: Option<String>,
}

/// Reads the destination, and looks for an event that waits.
#[boxed]
pub async fn status(local: &Local) -> Result<AuditSyslog> {
    let Some(stored) = keys::store(local).get::<SyslogRecord>(KEY).await? else { return Ok(AuditSyslog::default()) };
    let SyslogRecord { destination, position, sent, error } = stored.value;
    let (waiting, _) = events::search(&local.client, Some(position.max(sent)), false, 1, events::is_audit).await?;
    let waiting_since_ns = waiting.first().map(|event| event.wall_ns);
    Ok(AuditSyslog { destination: Some(destination), waiting_since_ns, error })
}

/// Sends the events from now on to `destination`, and those that still wait for an earlier one. `off` stops
/// sending.
#[boxed]
pub async fn set(local: &Local, destination: &str) -> Result<()> {
    let store = keys::store(local);
    if destination.trim().eq_ignore_ascii_case("off") {
        store.commit(Batch::new().delete(KEY)).await?;
        return Ok(());
    }
    let destination = Destination::parse(destination)?.to_string();
    let position = match store.get::<SyslogRecord>(KEY).await? {
        Some(stored) => stored.value.position,
        None => events::newest_number(&local.client).await?,
    };
    store.commit(Batch::new().put(KEY, &SyslogRecord { destination, position, sent: position, error: None })).await?;
    Ok(())
}

/// Sends the audit log of `cluster` for as long as it is polled. Without a destination it causes no work.
#[boxed]
pub async fn run(local: &Local, handle: Handle, cluster: &str) {
    let duty = Duty::new("syslog", "could not send the audit log", BACKOFF);
    let sender = Sender { local, store: handle.store(), cluster, duty: &duty };
    match duty.run(|| Box::pin(sender.lead(&handle))).await {}
}

struct Sender<'a> {
    local: &'a Local,
    store: Store,
    cluster: &'a str,
    duty: &'a Duty,
}

impl Sender<'_> {
    /// Waits to become the leader, and then sends. A failure releases the leadership, so that another agent can try.
    async fn lead(&self, handle: &Handle) -> Result<()> {
        let mut changes = handle.subscribe_keys(&[KEY]).await?;
        while self.store.get::<SyslogRecord>(KEY).await?.is_none() {
            self.duty.note_success("");
            changes.key_changed(KEY).await?;
        }
        let succeeds_elsewhere = async {
            loop {
                changes.key_changed(KEY).await?;
                if self.store.get::<SyslogRecord>(KEY).await?.is_none_or(|stored| stored.value.error.is_none()) {
                    self.duty.note_success("");
                }
            }
        };
        let leadership = tokio::select! {
            biased;
            leadership = handle.lead(KEY) => leadership?,
            failure = succeeds_elsewhere => return failure,
        };
        tokio::select! {
            biased;
            () = leadership.lost() => Ok(()),
            ended = self.follow(&leadership) => ended,
        }
    }

    /// Sends until the destination changes.
    async fn follow(&self, leadership: &Leadership) -> Result<()> {
        let Some(first) = self.store.get::<SyslogRecord>(KEY).await? else { return Ok(()) };
        let mut record = first.value;
        let mut link = Link::new(Destination::parse(&record.destination)?, record.position);
        while let Some(stored) = self.store.get::<SyslogRecord>(KEY).await?
            && stored.value.destination == record.destination
        {
            let before = link.sent();
            let step = self.duty.begin_step();
            let advanced = self.advance(&mut link, CONFIRMATION_TIME).await;
            drop(step);
            record.position = link.confirmed();
            record.sent = if advanced.is_ok() { link.sent() } else { link.confirmed() };
            let is_at_end = link.sent() - before < u64::from(BATCH_MAX);
            if let Err(error) = &advanced {
                record.error = Some(error.to_string());
            } else if link.has_delivered() || (link.is_idle() && is_at_end) {
                // A proxy takes every write, so only a confirmation ends a failure.
                record.error = None;
                self.duty.note_success("");
            }
            if !matches!(advanced, Ok(false)) || record.error != stored.value.error {
                match self.store.commit(leadership.batch().expect(KEY, stored.revision).put(KEY, &record)).await {
                    Ok(_) | Err(cairn_service::Error::Conflict { .. }) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            advanced?;
            if is_at_end {
                runtime::sleep(PERIOD).await;
            }
        }
        // The audit event of this change is logged just after it, and the old server should receive that too.
        runtime::sleep(PERIOD).await;
        if let Err(error) = self.advance(&mut link, Duration::ZERO).await {
            tracing::warn!("the former syslog server has not got its last events: {error}");
        }
        Ok(())
    }

    /// Sends the audit events in the next page of the log, and confirms those of the given age. Returns whether there
    /// were any of either.
    async fn advance(&self, link: &mut Link, confirmation_time: Duration) -> Result<bool> {
        let mut page = events::after(&self.local.client, link.sent(), BATCH_MAX).await?;
        if link.is_closing() && !confirmation_time.is_zero() {
            page.clear();
        }
        let end = page.last().map_or(link.sent(), |event| event.number);
        page.retain(events::is_audit);
        let messages = link.destination.messages(self.cluster, &page);
        let transfer = async {
            link.send(&messages, end).await?;
            link.confirm(confirmation_time).await
        };
        let has_confirmed = transfer.await;
        let failed = |error| cairn_export::Error::Failed(format!("send to {}: {error}", link.destination));
        Ok(has_confirmed.map_err(failed)? || !messages.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_record_is_read() {
        let record: SyslogRecord =
            serde_json::from_str(r#"{"destination":"local","position":7,"error":null}"#).unwrap();
        assert_eq!(record, SyslogRecord { destination: "local".to_owned(), position: 7, sent: 0, error: None });
    }
}
