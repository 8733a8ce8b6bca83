//! Volumes that are local block devices of hosts, and requests to the agents that attach them.
//!
//! All records are ephemeral. Format: `docs/formats/devices.md`.

use crate::{Error, Local, Result, cluster};
use cairn_macros::boxed;
use cairn_records::attachments::ATTACHMENTS;
pub use cairn_records::attachments::{Attachment, key};
use cairn_service::{Batch, Duty, Handle, Record, Store, Stored};
use cairn_stdx::ColdSort;
use cairn_wire::mds::jobs::AGENT_PURPOSE;
use serde::{Deserialize, Serialize};
use std::time::Duration;

const REQUESTS: &str = "attach-requests/";
const POLL_PERIOD: Duration = Duration::from_millis(100);
/// An agent must accept a request within this many periods: 30 s.
const ACCEPT_POLLS_MAX: u32 = 300;
/// An agent must finish a request within this many periods: 5 minutes.
const FINISH_POLLS_MAX: u32 = 3000;
/// An agent deletes a result after this time, in case the requester has not.
const RESULT_RETENTION: Duration = Duration::from_secs(60);

/// The attachments of all hosts, by volume and host.
#[boxed]
pub async fn list(store: &Store) -> Result<Vec<Attachment>> {
    let mut all: Vec<Attachment> = store.list(ATTACHMENTS).await?.into_iter().map(|stored| stored.value).collect();
    all.cold_sort_by(|a, b| (&a.volume, &a.host).cmp(&(&b.volume, &b.host)));
    Ok(all)
}

/// Refuses to attach `id` while another host has it, unless both only read. `host` is the id of this host.
#[boxed]
pub async fn check_free(store: &Store, id: &str, host: &str, read_only: bool) -> Result<()> {
    let all = store.list::<Attachment>(&key(id, "")).await?;
    match all.iter().find(|stored| stored.key != key(id, host) && !(read_only && stored.value.read_only)) {
        Some(Stored { value: Attachment { volume, host, .. }, .. }) => {
            Err(Error::Refused(format!("volume {volume} is attached on the host {host}; detach it there first")))
        }
        None => Ok(()),
    }
}

/// What an agent is asked to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    Attach,
    AttachReadOnly,
    Detach,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Progress {
    Waiting,
    Accepted,
    Done(Option<Attachment>),
    Failed(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Request {
    action: Action,
    volume: String,
    progress: Progress,
}

impl Record for Request {}

fn requests_of(host: &str) -> String {
    format!("{REQUESTS}{host}/")
}

/// Asks the agent of `host` to attach a volume or snapshot.
#[boxed]
pub async fn attach(local: &Local, host: &str, volume: &str, read_only: bool) -> Result<Attachment> {
    local.cluster.resolve(volume).await?;
    let action = if read_only { Action::AttachReadOnly } else { Action::Attach };
    send_request(local, host, action, volume)
        .await?
        .ok_or_else(|| Error::Refused(format!("{host} did not name the device")))
}

/// Asks the agent of `host` to detach a volume or snapshot, if it is attached there.
#[boxed]
pub async fn detach(local: &Local, host: &str, volume: &str) -> Result<()> {
    send_request(local, host, Action::Detach, volume).await.map(drop)
}

async fn send_request(local: &Local, host: &str, action: Action, volume: &str) -> Result<Option<Attachment>> {
    if volume.is_empty() || volume.contains('\0') {
        return Err(Error::Invalid("that is not the name of a volume".to_owned()));
    }
    let clients = cluster::stat(&local.client).await?.clients;
    if !clients.iter().any(|client| client.purpose == AGENT_PURPOSE && client.host_name == host) {
        return Err(Error::Refused(format!("no agent runs on a host named {host}; start `cairn agent` there")));
    }
    let store = Handle::attach(&local.client, &local.cluster).store();
    let key = format!("{}{:016x}", requests_of(host), u64::from_le_bytes(cairn_env_real::random_bytes()));
    let request = Request { action, volume: volume.to_owned(), progress: Progress::Waiting };
    store.commit(Batch::new().put_ephemeral(&key, &request)).await?;
    let outcome = wait_for_result(&store, &key, host).await;
    // The record is ephemeral, so it ends with the session if this deletion fails.
    let _ = store.commit(Batch::new().delete(key)).await;
    outcome
}

async fn wait_for_result(store: &Store, key: &str, host: &str) -> Result<Option<Attachment>> {
    let unknown = |error: Error| Error::Partial(Box::new(error));
    for poll in 0..FINISH_POLLS_MAX {
        tokio::time::sleep(POLL_PERIOD).await;
        let Some(stored) = store.get::<Request>(key).await.map_err(|error| unknown(error.into()))? else { break };
        match stored.value.progress {
            Progress::Done(attachment) => return Ok(attachment),
            Progress::Failed(reason) => return Err(Error::Refused(format!("{host}: {reason}"))),
            Progress::Waiting if poll >= ACCEPT_POLLS_MAX => {
                if store.commit(Batch::new().expect(key, stored.revision).delete(key)).await.is_ok() {
                    return Err(Error::Refused(format!("the agent of {host} does not answer; nothing was changed")));
                }
            }
            Progress::Waiting | Progress::Accepted => {}
        }
    }
    Err(unknown(Error::Refused(format!("the agent of {host} did not finish; see `cairn volume attachments`"))))
}

/// The agent's part: accepts the requests for `host`, and runs `execute` for each in a task of its own. Returns only
/// with an error. It needs a `tokio::task::LocalSet`.
pub async fn serve<F, E>(handle: &Handle, host: &str, duty: &Duty, execute: impl Fn(Action, String) -> F) -> Result<()>
where
    F: Future<Output = Result<Option<Attachment>, E>> + 'static,
    E: std::fmt::Display,
{
    let store = handle.store();
    let prefix = requests_of(host);
    let mut changes = handle.subscribe_keys(&[&prefix]).await?;
    loop {
        duty.step(accept(&store, &prefix, &execute)).await?;
        changes.key_changed(&prefix).await?;
    }
}

async fn accept<F, E>(store: &Store, prefix: &str, execute: impl Fn(Action, String) -> F) -> Result<()>
where
    F: Future<Output = Result<Option<Attachment>, E>> + 'static,
    E: std::fmt::Display,
{
    for Stored { key, value, revision, .. } in store.list::<Request>(prefix).await? {
        if value.progress != Progress::Waiting {
            continue;
        }
        let request = Request { progress: Progress::Accepted, ..value };
        let revision = match store.commit(Batch::new().expect(&key, revision).put_ephemeral(&key, &request)).await {
            Err(cairn_service::Error::Conflict { .. }) => continue,
            other => other?,
        };
        let store = store.clone();
        let work = execute(request.action, request.volume.clone());
        tokio::task::spawn_local(async move {
            let progress = match work.await {
                Ok(attachment) => Progress::Done(attachment),
                Err(error) => Progress::Failed(error.to_string()),
            };
            let request = Request { progress, ..request };
            if store.commit(Batch::new().expect(&key, revision).put_ephemeral(&key, &request)).await.is_ok() {
                tokio::time::sleep(RESULT_RETENTION).await;
            }
            if !matches!(store.get::<Request>(&key).await, Ok(None)) {
                let _ = store.commit(Batch::new().delete(key)).await;
            }
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_records_are_read_in_their_documented_form() {
        let stored = r#"{"action":"attach_read_only","volume":"vm1","progress":{"done":{"volume":"vm1","volume_id":7,
            "host":"node1","device":"/dev/cairn/vm1","by_id":"/dev/cairn/by-id/00c0ffee.7","kernel_device":"/dev/nbd0",
            "driver":"nbd","read_only":true}}}"#;
        let Request { action, progress, .. } = serde_json::from_str(stored).unwrap();
        assert_eq!(action, Action::AttachReadOnly);
        assert!(matches!(progress, Progress::Done(Some(Attachment { volume_id: 7, read_only: true, .. }))));
    }
}
