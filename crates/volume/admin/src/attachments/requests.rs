//! Requests to the service or the agent of another host, which runs `attach` or `detach` there.

use super::{AttachOptions, Attachment, POLL_PERIOD};
use crate::projects::LIMITED_PURPOSE;
use crate::{Error, Local, Result, cluster};
use cairn_macros::boxed;
use cairn_records::attachments::SERVICE_PURPOSE;
use cairn_service::{Backoff, Batch, Duty, Handle, Record, Store, Stored};
use cairn_types::VolumeId;
use cairn_wire::mds::jobs::AGENT_PURPOSE;
use serde::{Deserialize, Serialize};
use std::io;
use std::process::{Command, Stdio};
use std::time::Duration;

const BACKOFF: Backoff = Backoff::fixed(Duration::from_secs(5));
/// An agent must accept a request within this many periods: 30 s.
const ACCEPT_POLLS_MAX: u32 = 300;
/// An agent must finish a request within this many periods: 5 minutes.
const FINISH_POLLS_MAX: u32 = 3000;
/// An agent deletes a result after this time, in case the requester has not.
const RESULT_RETENTION: Duration = Duration::from_secs(60);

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
    #[serde(default)]
    options: AttachOptions,
    progress: Progress,
}

impl Record for Request {}

/// Who carries out the requests for a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Executor {
    Agent,
    Service,
}

impl Executor {
    /// The service has a prefix of its own, because an agent may be sandboxed, or too old to know the options.
    fn prefix(self, host: &str) -> String {
        match self {
            Self::Agent => format!("attach-requests/{host}/"),
            Self::Service => format!("attach-service-requests/{host}/"),
        }
    }

    async fn find(local: &Local, host: &str, options: AttachOptions) -> Result<Self> {
        let clients = cluster::stat(&local.client).await?.clients;
        let runs = |purpose: &str| clients.iter().any(|client| client.purpose == purpose && client.host_name == host);
        // A client host can open a session under any name, and must not draw requests away from an agent.
        if runs(SERVICE_PURPOSE) || (runs(&format!("{LIMITED_PURPOSE}{SERVICE_PURPOSE}")) && !runs(AGENT_PURPOSE)) {
            return Ok(Self::Service);
        }
        let missing = if options != AttachOptions::default() {
            "no attachment service"
        } else if runs(AGENT_PURPOSE) {
            return Ok(Self::Agent);
        } else {
            "no attachment service and no agent"
        };
        Err(Error::Refused(format!("{missing} runs on a host named {host}; start cairn-attach@ there")))
    }
}

/// Asks `host` to attach a volume or snapshot.
#[boxed]
pub async fn attach(
    local: &Local,
    host: &str,
    volume: &str,
    read_only: bool,
    options: AttachOptions,
) -> Result<Attachment> {
    local.cluster.resolve(volume).await?;
    let action = if read_only { Action::AttachReadOnly } else { Action::Attach };
    send_request(local, host, action, volume, options)
        .await?
        .ok_or_else(|| Error::Refused(format!("{host} did not name the device")))
}

/// Asks `host` to detach a volume or snapshot, if it is attached there. It also releases the claims that `nbd serve`
/// and `vhost serve` have left there, which needs nothing from that host.
#[boxed]
pub async fn detach(local: &Local, host: &str, volume: &str) -> Result<()> {
    if super::claims::release(local, host, volume).await? && !is_attached(local, host, volume).await? {
        return Ok(());
    }
    send_request(local, host, Action::Detach, volume, AttachOptions::default()).await.map(drop)
}

async fn is_attached(local: &Local, host: &str, volume: &str) -> Result<bool> {
    let subject = match super::identify(local, volume).await {
        Err(error) if error.is_not_found() => return Ok(false),
        found => found?,
    };
    let claims = super::claims::list(&local.cluster, &cairn_records::claims::prefix(VolumeId(subject.volume))).await?;
    Ok(claims.iter().any(|stored| stored.value.host == host && stored.value.id == subject.id))
}

async fn send_request(
    local: &Local,
    host: &str,
    action: Action,
    volume: &str,
    options: AttachOptions,
) -> Result<Option<Attachment>> {
    if volume.is_empty() || volume.contains('\0') {
        return Err(Error::Invalid("that is not the name of a volume".to_owned()));
    }
    let prefix = Executor::find(local, host, options).await?.prefix(host);
    let store = Handle::attach(&local.client, &local.cluster).store();
    let key = format!("{prefix}{:016x}", u64::from_le_bytes(cairn_env_real::random_bytes()));
    let request = Request { action, volume: volume.to_owned(), options, progress: Progress::Waiting };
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
                    return Err(Error::Refused(format!(
                        "the host {host} does not answer; nothing was changed. A client host must be the only one of \
                         that name in `cairn node list`"
                    )));
                }
            }
            Progress::Waiting | Progress::Accepted => {}
        }
    }
    Err(unknown(Error::Refused(format!("the host {host} did not finish; see `cairn volume attachments`"))))
}

/// Accepts the requests for `host`, and runs each as a `command` of this executable. It needs a `LocalSet`.
#[boxed]
pub async fn serve(handle: &Handle, host: &str, executor: Executor, command: &dyn Fn() -> io::Result<Command>) -> ! {
    let duty = Duty::new("attachments", "could not read the requests to attach volumes", BACKOFF).uninterruptible();
    let prefix = executor.prefix(host);
    duty.run(|| follow(handle, &prefix, &duty, command)).await
}

async fn follow(handle: &Handle, prefix: &str, duty: &Duty, command: &dyn Fn() -> io::Result<Command>) -> Result<()> {
    let store = handle.store();
    let mut changes = handle.subscribe_keys(&[prefix]).await?;
    loop {
        duty.step(accept(&store, prefix, command)).await?;
        changes.key_changed(prefix).await?;
    }
}

async fn execute(command: io::Result<Command>, request: &Request) -> io::Result<Progress> {
    if std::env::var_os("CAIRN_SANDBOXED").is_some() {
        return Ok(Progress::Failed(
            "the sandbox of cairn-agent@ has no block devices; start cairn-attach@".to_owned(),
        ));
    }
    let Request { action, volume, options, .. } = request;
    let mut words =
        if *action == Action::Detach { vec!["detach"] } else { vec!["attach", "--as", options.kind.name()] };
    words.extend((*action == Action::AttachReadOnly).then_some("--read-only"));
    words.extend(options.migratable.then_some("--migratable"));
    words.extend(options.shared.then_some("--shared"));
    words.extend(options.persistent.then_some("--persistent"));
    let mut command = tokio::process::Command::from(command?);
    command.args(["--output=json", "volume"]).args(&words).arg("--").arg(volume).stdin(Stdio::null());
    let output = command.output().await?;
    tracing::info!("volume {} {volume}: {}", words.join(" "), output.status);
    if output.status.success() {
        return Ok(Progress::Done(serde_json::from_slice(&output.stdout).ok()));
    }
    Ok(Progress::Failed(failure_in(&output.stdout).unwrap_or_else(|| output.status.to_string())))
}

/// The message of the error that a command has printed as JSON.
fn failure_in(stdout: &[u8]) -> Option<String> {
    let outcome: serde_json::Value = serde_json::from_slice(stdout).ok()?;
    outcome["error"]["message"].as_str().map(str::to_owned)
}

async fn accept(store: &Store, prefix: &str, command: &dyn Fn() -> io::Result<Command>) -> Result<()> {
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
        let command = command();
        tokio::task::spawn_local(async move {
            let outcome = execute(command, &request).await;
            let progress = outcome.unwrap_or_else(|error| Progress::Failed(format!("run cairn: {error}")));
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
        let options: AttachOptions =
            serde_json::from_str(r#"{"as":"nbd","migratable":true,"persistent":false}"#).unwrap();
        assert_eq!((options.kind.name(), options.migratable), ("nbd", true));
        let fence: cairn_records::attachments::Fence = serde_json::from_str(r#"{"volume":"vm1"}"#).unwrap();
        assert_eq!(fence.volume, "vm1");
        assert_eq!(action, Action::AttachReadOnly);
        assert!(matches!(progress, Progress::Done(Some(Attachment { volume_id: 7, read_only: true, .. }))));
    }
}
