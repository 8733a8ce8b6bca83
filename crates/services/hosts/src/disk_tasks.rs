//! Lists, adds and changes the disks and servers of another host: the task, and its two sides.
//!
//! The agent's sandbox hides the devices. So under systemd the agent starts a helper, which answers in its place.

use crate::drives::UnusedDrive;
use crate::inventory::{Host, Inventory};
use crate::maintenance::Operation;
use crate::server_changes::{ServerChange, refused};
use crate::tasks::{self, Inbox, REQUESTS, Reply, Task};
use crate::{Error, Result, Say, blocking, failed, network, refuse};
use cairn_macros::boxed;
use cairn_service::{Handle, Local};
use cairn_types::{ClusterId, CsId};
use cairn_wire::mds::CsState;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;
use utoipa::ToSchema;

/// How long a host may take to look at its disks, and to put one into service.
const LOOK_PATIENCE: Duration = Duration::from_secs(25);
const ADD_PATIENCE: Duration = Duration::from_secs(300);
/// How long the helper waits for another task before it ends.
const LINGER: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_secs(2);
const PATH_SIZE_MAX: usize = 1024;

/// A disk to put into service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewDisk {
    /// The absolute path of a block device, whose content is lost, or of the mount point of a disk.
    #[schema(example = "/dev/sdc")]
    pub path: String,
    /// Tier of the chunk server, 0 to 3. Default: 0, or that of the disk that it replaces.
    pub tier: Option<u8>,
    /// Bytes to use in a directory. Default: 90 % of the free space.
    pub size: Option<u64>,
    /// Id of the chunk server whose disk it replaces.
    pub replaces: Option<u32>,
    /// Erases a disk that holds a file system, a partition table or another store.
    #[serde(default)]
    pub force: bool,
    /// The `fingerprint` of the plan.
    pub fingerprint: Option<String>,
    /// The path again, if the plan `erases` something.
    pub confirm: Option<String>,
}

impl NewDisk {
    /// Refuses what is malformed. Both sides check it.
    pub fn check(&self) -> Result<()> {
        check_path(&self.path)?;
        let problem = match () {
            () if self.tier > Some(3) => "a tier is 0 to 3".to_owned(),
            () if self.tier.is_some() && self.replaces.is_some() => {
                "a replacement has the tier of the old disk; give no tier".to_owned()
            }
            () => return Ok(()),
        };
        Err(Error::Invalid(problem))
    }
}

pub(crate) fn check_path(path: &str) -> Result<()> {
    if !path.starts_with('/') {
        return Err(Error::Invalid("give the absolute path of a device or a directory".to_owned()));
    }
    if path.len() > PATH_SIZE_MAX || path.contains(char::is_control) {
        return Err(Error::Invalid(format!("a path has at most {PATH_SIZE_MAX} bytes and no control characters")));
    }
    Ok(())
}

/// A metadata server to add to a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewMetadataServer {
    /// Name, address or id of the host.
    pub host: String,
    /// The port to listen on. Default: 2510.
    pub port: Option<u16>,
    /// Accepts less than 10 GB of free space, for tests and small clusters.
    #[serde(default)]
    pub little_space: bool,
}

/// How a host takes part in high availability.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HaNodeOptions {
    /// Keeps the node empty for the relocation mode `spare`. Default: as it is, or false.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub spare: Option<bool>,
    /// Where other nodes reach the libvirt of a host that allows domains. Default: as it is, or
    /// `qemu+ssh://HOST/system`.
    pub migration_uri: Option<String>,
}

/// What a host has done, or will do.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct HostSteps {
    /// The steps, in order.
    pub steps: Vec<String>,
    /// What an administrator should know.
    pub notes: Vec<String>,
}

/// A change to the chunk server in a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServerTask {
    cs: u32,
    directory: PathBuf,
    change: ServerChange,
}

impl ServerTask {
    /// Makes the change, if the directory has this server of this cluster. It blocks.
    pub fn run(&self, cluster: ClusterId, say: Say<'_>) -> Result<serde_json::Value> {
        self.check_directory(cluster)?;
        self.change.apply(&self.directory, say)
    }

    fn check_directory(&self, cluster: ClusterId) -> Result<()> {
        let identity = cairn_cs::read_identity(&self.directory).map_err(refused)?;
        if (identity.cluster, identity.cs) != (cluster, Some(CsId(self.cs))) {
            return refuse(format!("{} is not the directory of {}", self.directory.display(), CsId(self.cs)));
        }
        Ok(())
    }
}

/// What adding a disk takes, or has taken.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DiskPlan {
    /// The steps, in order. A disk that is in service already has none.
    pub steps: Vec<String>,
    /// What an administrator should know.
    pub notes: Vec<String>,
    /// The block device that the path leads to; null for a directory.
    pub drive: Option<UnusedDrive>,
    /// What is erased, in words; null if nothing is.
    pub erases: Option<String>,
    /// Names this disk in its present state. It lapses when the disk is written or renamed, or its host restarts.
    pub fingerprint: String,
    /// On a host without systemd units, the command with which an administrator runs the server there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_command: Option<String>,
}

/// What a host is asked about its disks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskTask {
    /// List the unused drives.
    List,
    /// Make the plan, and change nothing.
    Plan(NewDisk),
    /// Carry the plan out, if it still has its fingerprint. So a repetition is refused.
    Add(NewDisk),
    /// Change a chunk server.
    Change(ServerTask),
    /// Add a metadata server, unless the host has one.
    AddMetadataServer(NewMetadataServer),
    /// Plan the move to a new address, and change nothing.
    PlanAddress(IpAddr),
    /// Answer with that plan, and then carry it out.
    SetAddress(IpAddr),
    /// Become an HA node, if the host allows that.
    JoinHa(HaNodeOptions),
    /// That of a later release.
    #[serde(untagged)]
    Unknown(serde_json::Value),
}

/// The answer of a host.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskAnswer {
    Drives(Vec<UnusedDrive>),
    /// The plan that it has made or carried out. The drain of a replaced disk goes on.
    Plan(DiskPlan),
    /// The result of [`ServerChange::apply`].
    Changed(serde_json::Value),
    /// The steps of any other task.
    Steps(HostSteps),
    /// A step has failed, for this reason.
    Interrupted(String),
}

/// Does a task on a thread of its own. It answers once, with the cause if it refuses, and may work on after that.
pub type Worker = Arc<dyn Fn(DiskTask, &dyn Fn(Result<DiskAnswer>)) + Send + Sync>;

async fn ask(local: &Local, host: &str, work: DiskTask) -> Result<DiskAnswer> {
    ask_host(local, Inventory::read(local).await?.find(host)?, work).await
}

async fn ask_host(local: &Local, host: &Host, work: DiskTask) -> Result<DiskAnswer> {
    let name = &host.name;
    let is_change = !matches!(work, DiskTask::List | DiskTask::Plan(_) | DiskTask::PlanAddress(_));
    host.check_reachable(match work {
        DiskTask::Change(_) => "use `cairn cs` with -r there",
        DiskTask::AddMetadataServer(_) => "use `cairn node join --mds` there",
        DiskTask::PlanAddress(_) | DiskTask::SetAddress(_) => "use `cairn node address` there",
        DiskTask::JoinHa(_) => "use `cairn ha join` there",
        _ => "use `cairn disk` there",
    })?;
    let store = crate::store(local);
    let patience = if is_change { ADD_PATIENCE } else { LOOK_PATIENCE };
    // A server that is created or changed meanwhile could keep the old address.
    if is_change && crate::maintenance::is_running(&store, Operation::Address).await? {
        return refuse("the change of address is running; try again when it has ended");
    }
    let replies = tasks::ask(&store, Some(&host.id), Task::Disk { work }, patience, |all| !all.is_empty()).await?;
    match replies.into_iter().next() {
        Some(Reply { disk: Some(DiskAnswer::Interrupted(why)), .. }) => {
            Err(Error::Partial(Box::new(Error::Refused(format!("on {name}: {why}")))))
        }
        Some(Reply { disk: Some(answer), .. }) => Ok(answer),
        Some(Reply { error, .. }) => Err(Error::Refused(format!("on {name}: {}", error.unwrap_or_default()))),
        None => Err(failed(format!(
            "{name} has not answered within {} s; see `journalctl -u 'cairn-disks@*'` there",
            patience.as_secs()
        ))),
    }
}

/// The unused drives of a host, which is given by its name, address or id.
#[boxed]
pub async fn unused_drives(local: &Local, host: &str) -> Result<Vec<UnusedDrive>> {
    match ask(local, host, DiskTask::List).await? {
        DiskAnswer::Drives(drives) => Ok(drives),
        _ => Err(failed("the host has answered another question")),
    }
}

/// Has a host plan a new disk, and unless it is a dry run carry the plan out.
#[boxed]
pub async fn add(local: &Local, host: &str, new: NewDisk, dry_run: bool) -> Result<DiskPlan> {
    new.check()?;
    if !dry_run && new.fingerprint.is_none() {
        return Err(Error::Invalid("get the plan first, and give its `fingerprint`".to_owned()));
    }
    match ask(local, host, if dry_run { DiskTask::Plan(new) } else { DiskTask::Add(new) }).await? {
        DiskAnswer::Plan(plan) => Ok(plan),
        _ => Err(failed("the host has answered another question")),
    }
}

/// Has the host of a chunk server change it. `T` is the result of that change. With `may_act`, this process changes a
/// server of its own host itself, so that needs no agent.
pub async fn change_server<T: DeserializeOwned>(
    local: &Local,
    cs: CsId,
    change: ServerChange,
    may_act: bool,
) -> Result<T> {
    change.check()?;
    let server = cairn_admin::servers::find(&local.client, cs).await?;
    let inventory = Inventory::read(local).await?;
    if server.state == CsState::Dropped {
        return refuse(format!("{cs} was removed"));
    }
    let task = ServerTask { cs: cs.0, directory: server.repository.into(), change };
    let cluster = inventory.stat.cluster;
    if may_act && network::is_own(server.addr.ip()) && task.check_directory(cluster).is_ok() {
        return serde_json::from_value(blocking(move || task.run(cluster, &|_| ())).await?).map_err(failed);
    }
    let own = inventory.get(&server.location.host.to_string()).ok_or_else(|| failed(format!("{cs} has no host")))?;
    // A server that was created with `--host-id` is on the machine of another host.
    let is_there = |host: &&Host| host.agents.iter().any(|agent| agent.address == Some(server.addr.ip()));
    let host = inventory.members().find(is_there).filter(|_| own.agents.is_empty()).unwrap_or(own);
    match ask_host(local, host, DiskTask::Change(task)).await? {
        DiskAnswer::Changed(result) => serde_json::from_value(result).map_err(failed),
        _ => Err(failed("the host has answered another question")),
    }
}

/// Has a host add a metadata server, as `cairn node join --mds` does there.
#[boxed]
pub async fn add_metadata_server(local: &Local, new: NewMetadataServer) -> Result<HostSteps> {
    if new.port == Some(0) {
        return Err(Error::Invalid("a port is 1 to 65535".to_owned()));
    }
    ask_for_steps(local, &new.host.clone(), DiskTask::AddMetadataServer(new)).await
}

/// Has a host plan the move of its servers and services to `address`, which it has. Unless it is a dry run, the host
/// carries the plan out after it has answered; [`crate::maintenance::runs`] has the outcome.
#[boxed]
pub async fn set_address(local: &Local, host: &str, address: &str, dry_run: bool) -> Result<HostSteps> {
    let ip = address.parse().ok().map(|ip: IpAddr| ip.to_canonical());
    let Some(ip) = ip.filter(|ip| !ip.is_unspecified() && !ip.is_multicast()) else {
        return Err(Error::Invalid("give the IP address of one host, without a port".to_owned()));
    };
    crate::maintenance::check_idle(&crate::store(local)).await?;
    ask_for_steps(local, host, if dry_run { DiskTask::PlanAddress(ip) } else { DiskTask::SetAddress(ip) }).await
}

/// Has a host become an HA node, or change its options, within what `cairn ha join` has allowed there.
#[boxed]
pub async fn join_ha(local: &Local, host: &str, options: HaNodeOptions) -> Result<HostSteps> {
    if let Some(uri) = &options.migration_uri {
        cairn_ha::host::check_migration_uri(uri).map_err(|error| Error::Invalid(error.to_string()))?;
    }
    ask_for_steps(local, host, DiskTask::JoinHa(options)).await
}

async fn ask_for_steps(local: &Local, host: &str, work: DiskTask) -> Result<HostSteps> {
    match ask(local, host, work).await? {
        DiskAnswer::Steps(steps) => Ok(steps),
        _ => Err(failed("the host has answered another question")),
    }
}

/// Runs a task until it has answered. The thread may go on.
pub(crate) async fn work(worker: &Worker, task: DiskTask) -> (Result<Reply>, Option<JoinHandle<()>>) {
    let worker = worker.clone();
    let (sender, mut answers) = tokio::sync::mpsc::unbounded_channel();
    let thread = std::thread::Builder::new().spawn(move || worker(task, &|answer| drop(sender.send(answer))));
    let reply = match answers.recv().await {
        Some(answer) => answer.map(|answer| Reply { disk: Some(answer), ..Reply::default() }),
        None => Err(failed("the task has ended without an answer; the log of the host has the cause")),
    };
    (reply, thread.ok())
}

/// The helper. It answers one task after the other, and returns when it has had nothing to do for a while.
#[boxed]
pub async fn help(handle: &Handle, host_id: String, worker: &Worker) -> Result<()> {
    let store = handle.store();
    let mut changes = handle.subscribe_keys(&[REQUESTS]).await?;
    let mut inbox = Inbox::new(host_id);
    let mut threads = Vec::<JoinHandle<()>>::new();
    let mut is_idle = false;
    loop {
        // The requests are read again after each task, so that one which was withdrawn meanwhile is not done.
        let open = match inbox.open(&store).await {
            Err(Error::Service(error)) if error.is_unavailable() => {
                tokio::time::sleep(RETRY_PAUSE).await;
                continue;
            }
            open => open?,
        };
        threads.retain(|thread| !thread.is_finished());
        match open.into_iter().find(|(_, task)| matches!(task, Task::Disk { .. })) {
            Some((key, Task::Disk { work: task })) => {
                let (reply, thread) = work(worker, task).await;
                threads.extend(thread);
                inbox.answer(&store, &key, reply).await?;
                is_idle = false;
            }
            _ if is_idle && threads.is_empty() => return Ok(()),
            _ => match tokio::time::timeout(LINGER, changes.key_changed(REQUESTS)).await {
                Ok(changed) => changed.map(drop)?,
                Err(_) => is_idle = true,
            },
        }
    }
}
