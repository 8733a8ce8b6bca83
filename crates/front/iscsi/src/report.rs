//! Keeps the records current in which a gateway reports its state. Format: `docs/formats/iscsi.md`.
//!
//! The sessions are divided into pages, so that a login rewrites few of them and no record grows too large.

use crate::config::records::{GATEWAYS, GatewayStatus};
use crate::server::{Server, SessionInfo};
use cairn_service::{Backoff, Batch, Duty, Error, Store};
use cairn_stdx::checksum::crc32c;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// Reports are at least this far apart.
const REPORT_PAUSE: Duration = Duration::from_millis(100);
/// The stored records are checked this often, because they end with the session.
const CHECK_PERIOD: Duration = Duration::from_secs(10);
const BUCKET_COUNT: u32 = 32;
const PAGE_SESSIONS_MAX: usize = 256;

type Records = BTreeMap<String, GatewayStatus>;

pub(crate) async fn run(store: &Store, port: u16, server: &Server, mut applied: watch::Receiver<GatewayStatus>) {
    let duty = Duty::new("iscsi-sessions", "could not store the sessions", Backoff::fixed(RETRY_PAUSE));
    let key = format!("{GATEWAYS}{port}");
    // The first report overwrites a predecessor's records, and a check right after it deletes the rest of them.
    let mut stored = Some(Records::new());
    let mut next_check = Instant::now();
    loop {
        let mut records = pages(&key, server.sessions());
        records.insert(key.clone(), applied.borrow_and_update().clone());
        if let Err(error) = duty.step(write(store, &key, stored.take(), &records)).await {
            sleep(duty.note_failure("", &error)).await;
            continue;
        }
        stored = Some(records);
        duty.note_success("");
        sleep(REPORT_PAUSE).await;
        tokio::select! {
            () = server.sessions_changed() => {}
            Ok(()) = applied.changed() => {}
            () = sleep_until(next_check) => {
                stored = None;
                next_check = Instant::now() + CHECK_PERIOD;
            }
        }
    }
}

fn pages(key: &str, sessions: Vec<SessionInfo>) -> Records {
    let mut buckets = vec![Vec::new(); BUCKET_COUNT as usize];
    for session in sessions {
        buckets[(crc32c(session.target.as_bytes()) % BUCKET_COUNT) as usize].push(session);
    }
    let mut pages = Records::new();
    for (bucket, sessions) in buckets.iter().enumerate() {
        for (index, page) in sessions.chunks(PAGE_SESSIONS_MAX).enumerate() {
            // With this revision, no change of the configuration waits for a page.
            let page = GatewayStatus { revision: u64::MAX, sessions: page.to_vec(), offline: Vec::new() };
            pages.insert(format!("{key}/{bucket}.{index}"), page);
        }
    }
    pages
}

/// Writes what differs from `stored`. Without that it first reads the records.
async fn write(store: &Store, key: &str, stored: Option<Records>, records: &Records) -> Result<(), Error> {
    let stored = match stored {
        Some(stored) => stored,
        None => read(store, key).await?,
    };
    for unused in stored.keys().filter(|key| !records.contains_key(*key)) {
        store.commit(Batch::new().delete(unused)).await?;
    }
    // The revision comes last, so whoever waits for it no longer finds the sessions that it has closed.
    for (key, record) in records.iter().rev().filter(|(key, record)| stored.get(*key) != Some(record)) {
        store.commit(Batch::new().put_ephemeral(key, record)).await?;
    }
    Ok(())
}

async fn read(store: &Store, key: &str) -> Result<Records, Error> {
    let mut found = store.list::<GatewayStatus>(&format!("{key}/")).await?;
    found.extend(store.get(key).await?);
    Ok(found.into_iter().map(|stored| (stored.key, stored.value)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::Limits;
    use cairn_iscsi_proto::limits::NAME_SIZE_MAX;
    use cairn_wire::mds::KV_VALUE_MAX;

    fn session(target: usize) -> SessionInfo {
        let name = format!("{target:NAME_SIZE_MAX$}");
        SessionInfo {
            target: name.clone(),
            initiator: name.clone(),
            address: "192.0.2.1:1".into(),
            gateway: 1,
            user: Some(name),
        }
    }

    #[test]
    fn the_sessions_of_a_full_gateway_fit_into_records() {
        let count = Limits::default().sessions_max;
        let pages = pages("1", vec![session(0); count]);
        assert_eq!(pages.values().map(|page| page.sessions.len()).sum::<usize>(), count);
        assert!(pages.values().all(|page| serde_json::to_vec(page).unwrap().len() < KV_VALUE_MAX / 2));
    }

    #[test]
    fn a_logout_changes_one_page() {
        let before = pages("1", (0..2000).map(session).collect());
        let after = pages("1", (1..2000).map(session).collect());
        assert_eq!(before.iter().filter(|(key, page)| after.get(*key) != Some(page)).count(), 1);
    }
}
