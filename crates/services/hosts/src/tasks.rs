//! Asks other hosts to do something once, through ephemeral records. A request ends with the session that made it.

use crate::Result;
use crate::disk_tasks::{DiskAnswer, DiskTask};
use crate::maintenance::{MaintenanceTask, Run};
use crate::rolling::Restarts;
use cairn_env_real::clock::wall;
use cairn_service::mailbox::{self, Mailbox};
use cairn_service::{Record, Store};
use cairn_types::Timestamp;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::Instant;

pub(crate) const REQUESTS: &str = "hosts/requests/";
const MAILBOX: Mailbox<Request, Reply> = Mailbox::new(REQUESTS, "hosts/replies/");
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// What a host is asked to do. Each task may be done twice.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "task", rename_all = "snake_case")]
pub enum Task {
    /// Tell its clock, and the servers whose address it lacks.
    Report,
    /// Stop and disable the unit of a chunk server that was removed.
    Disable {
        /// The id of the server.
        cs: u32,
        directory: PathBuf,
    },
    /// Stop mounts, exports, gateways and management services.
    StopClients,
    /// Answer, and then stop the servers.
    StopServers,
    /// Start what the two before have stopped.
    Start,
    /// Tell the units that run an outdated executable.
    ListOutdated,
    /// Restart one of those.
    Restart { unit: String },
    /// List, plan or add disks.
    Disk { work: DiskTask },
    /// Stop, start or upgrade the cluster.
    Maintenance { order: MaintenanceTask },
    /// Start the servers that [`Self::StopServers`] has stopped.
    StartServers,
    /// That of a later release.
    #[serde(other)]
    Unknown,
}

#[derive(Serialize, Deserialize)]
struct Request {
    /// The id of the host; none for all.
    host: Option<String>,
    #[serde(flatten)]
    task: Task,
}

impl Record for Request {}

/// The answer of one host.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Reply {
    pub host_id: String,
    pub name: String,
    /// The release of the process that answers.
    pub release: String,
    /// Why the task failed.
    pub error: Option<String>,
    /// The units that the task is about. `None` when the host leaves its units alone.
    pub units: Option<Vec<String>>,
    /// Outdated units and processes that only their users can restart.
    pub attachments: Vec<String>,
    /// Servers that are set to an address which the host lacks.
    pub misplaced: Vec<(String, IpAddr)>,
    /// Its address in the cluster's network.
    pub address: Option<IpAddr>,
    /// The answer to [`Task::Disk`].
    pub disk: Option<DiskAnswer>,
    /// The run that [`Task::Maintenance`] has begun.
    pub run: Option<Run>,
    /// The plan of a rolling upgrade.
    pub restarts: Vec<Restarts>,
    /// The time of its clock when it replied.
    pub clock_ns: Timestamp,
    /// By how many seconds its clock is at least ahead of the asking host's; negative when behind.
    #[serde(skip)]
    pub clock_offset_seconds: i64,
}

impl Record for Reply {}

/// Gives a task to one host or to all, and collects the answers until they are enough or the time is over.
pub async fn ask(
    store: &Store,
    host: Option<&str>,
    task: Task,
    patience: Duration,
    is_enough: impl Fn(&[Reply]) -> bool,
) -> Result<Vec<Reply>> {
    let asked_at = wall();
    let deadline = Instant::now() + patience;
    let mut replies = Vec::new();
    let mut request = MAILBOX.post(store, Request { host: host.map(str::to_owned), task }).await?;
    while !is_enough(&replies) && Instant::now() < deadline {
        tokio::time::sleep(LOOK_EVERY).await;
        let found = match request.new_replies(store).await {
            // The task may be the restart of a metadata server.
            Err(error) if error.is_unavailable() => continue,
            found => found?,
        };
        for stored in found {
            let clock = stored.value.clock_ns;
            let ahead = clock.saturating_since(wall());
            let behind = asked_at.saturating_since(clock);
            let offset = ahead.as_secs() as i64 - behind.as_secs() as i64;
            replies.push(Reply { clock_offset_seconds: offset, ..stored.value });
        }
    }
    request.withdraw(store).await;
    Ok(replies)
}

/// The revision of a request, unless it was withdrawn.
pub(crate) async fn revision(store: &Store, request: &str) -> Result<Option<u64>> {
    Ok(store.get::<Request>(request).await?.map(|it| it.revision))
}

/// The key of a request that gives a host this task.
pub(crate) async fn find(store: &Store, host_id: &str, task: &Task) -> Result<Option<String>> {
    let mut requests = store.list::<Request>(REQUESTS).await?.into_iter();
    Ok(requests.find(|it| it.value.host.as_deref() == Some(host_id) && it.value.task == *task).map(|it| it.key))
}

/// The requests that one process has seen.
pub(crate) struct Inbox {
    host_id: String,
    requests: mailbox::Inbox<Request, Reply>,
}

impl Inbox {
    pub fn new(host_id: String) -> Self {
        Self { host_id, requests: MAILBOX.inbox() }
    }

    /// The keys and tasks of the requests for this host that have no answer. It deletes replies that are not needed.
    pub async fn open(&mut self, store: &Store) -> Result<Vec<(String, Task)>> {
        let requests = self.requests.open(store).await?;
        let own = requests.into_iter().filter(|it| it.value.host.as_ref().is_none_or(|host| *host == self.host_id));
        Ok(own.map(|it| (it.key, it.value.task)).collect())
    }

    pub async fn answer(&mut self, store: &Store, request: &str, outcome: Result<Reply>) -> Result<()> {
        let reply = Reply {
            host_id: self.host_id.clone(),
            name: cairn_client::cluster::host_name(),
            release: env!("CARGO_PKG_VERSION").to_owned(),
            clock_ns: wall(),
            ..outcome.unwrap_or_else(|error| Reply { error: Some(error.to_string()), ..Reply::default() })
        };
        Ok(self.requests.answer(store, request, reply).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_read_in_its_documented_form_and_an_unknown_task_is_no_error() {
        let task = |json: &str| serde_json::from_str::<Request>(json).unwrap().task;
        assert_eq!(task(r#"{"host":"01","task":"restart","unit":"a"}"#), Task::Restart { unit: "a".into() });
        assert_eq!(task(r#"{"host":null,"task":"dance","steps":2}"#), Task::Unknown);
        assert_eq!(task(r#"{"host":"01","task":"disk","work":"list"}"#), Task::Disk { work: DiskTask::List });
        let add = task(r#"{"host":"01","task":"disk","work":{"add":{"path":"/dev/sdc","fingerprint":"ab"}}}"#);
        assert!(matches!(add, Task::Disk { work: DiskTask::Add(new) } if new.path == "/dev/sdc" && !new.force));
        let later = task(r#"{"host":"01","task":"disk","work":{"add":{"path":"/dev/sdc","keep":true}}}"#);
        assert!(matches!(later, Task::Disk { work: DiskTask::Unknown(_) }));
    }
}
