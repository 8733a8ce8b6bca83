//! The subsystems of a cluster, and the operations that the command line and the API share.
//!
//! A subsystem is named by its name or by its NQN. Operations fail with `MdsError::Invalid`, `NotFound`, `Exists` or
//! `Refused` inside [`Error::Cluster`], or as [`cairn_service::Store`] does.

mod record;
mod secrets;

pub(crate) use cairn_records::nvme::{SUBSYSTEMS as PREFIX, SubsystemRecord};
pub(crate) use record::access_of;
pub(crate) use secrets::all_secrets;
pub use secrets::{NewSecret, instructions, set_secret};

use crate::Access;
use cairn_macros::boxed;
use cairn_nvme_proto::limits::NAMESPACE_ID_MAX;
use cairn_nvme_proto::{DISCOVERY_NQN, check_nqn};
use cairn_records::hardening::{Hardening, UnsafeSetting};
use cairn_records::nvme::{NamespaceRecord, SecretsRecord};
use cairn_records::sectors;
use cairn_service::operation;
use cairn_service::{Batch, Error, Handle, Local, Store, Stored};
use cairn_types::NameRule;
use cairn_wire::mds::{MdsError, VolumeInfo};
use record::{free_namespace_id, new_subsystem};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use utoipa::ToSchema;

/// Most allowed hosts of a subsystem.
const HOSTS_MAX: usize = 1024;
/// How often a change starts over after a conflict with another one.
const ATTEMPTS_MAX: usize = 64;
/// Longest name that is not an NQN.
const NAME_SIZE_MAX: usize = 63;

/// An NVMe subsystem: the namespaces that a set of hosts may use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = NvmeSubsystem)]
pub struct Subsystem {
    /// Its name.
    pub name: String,
    /// The NQN to which hosts connect.
    pub nqn: String,
    /// Its serial number.
    pub serial: String,
    /// Whether the gateways serve it.
    pub running: bool,
    /// Whether every host may connect, from any address.
    pub allow_any_host: bool,
    /// NQNs of the allowed hosts. Without any, only connections from a loopback address are accepted.
    pub hosts: Vec<String>,
    /// Whether hosts must prove a secret with DH-HMAC-CHAP.
    pub has_secret: bool,
    /// Its namespaces, by id.
    pub namespaces: Vec<Namespace>,
}

/// A volume in a subsystem.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = NvmeNamespace)]
pub struct Namespace {
    /// The namespace id.
    pub id: u32,
    /// The id of the volume.
    pub volume_id: u64,
    /// The name of the volume; null if it was deleted.
    pub volume: Option<String>,
    /// Size in bytes; null if the volume was deleted.
    pub size: Option<u64>,
    /// Size of a logical block in bytes.
    pub block_size: u32,
    /// Whether writes are refused.
    pub read_only: bool,
}

/// A running or stopped `cairn nvme serve`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = NvmeGateway)]
pub struct Gateway {
    /// Its NVMe port id.
    pub port: u16,
    /// The name of its host.
    pub host: String,
    /// The addresses at which it listens.
    pub addresses: Vec<String>,
    /// False once it has stopped, or its session has expired.
    pub up: bool,
}

/// A subsystem to create.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[schema(as = NewNvmeSubsystem)]
#[serde(deny_unknown_fields)]
pub struct NewSubsystem {
    /// A name that begins with `nqn.` is also the NQN; otherwise the NQN is generated.
    pub name: String,
    /// NQNs of the allowed hosts.
    #[serde(default)]
    pub hosts: Vec<String>,
    /// Lets every host connect, from any address.
    #[serde(default)]
    pub allow_any_host: bool,
    /// Hosts need no secret. By default, each gets a generated one.
    #[serde(default)]
    pub no_secret: bool,
    /// Starts it at once.
    #[serde(default)]
    pub running: bool,
}

/// Changes to a subsystem. Absent fields stay as they are.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[schema(as = NvmeSubsystemChange)]
#[serde(deny_unknown_fields)]
pub struct SubsystemChange {
    /// Starts or stops it. Stopping disconnects its hosts.
    pub running: Option<bool>,
    /// Lets every host connect, from any address.
    pub allow_any_host: Option<bool>,
    /// Replaces the allowed hosts.
    pub hosts: Option<Vec<String>>,
    /// Deletes its secrets, so that hosts need none.
    #[serde(default)]
    pub no_secret: bool,
}

/// A namespace to add.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[schema(as = NewNvmeNamespace)]
#[serde(deny_unknown_fields)]
pub struct NewNamespace {
    /// Name or id of the volume.
    pub volume: String,
    /// The namespace id, from 1 to 256. By default, the next one after the last that was added.
    pub id: Option<u32>,
    /// 512 or 4096; by default the sector size with which the volume was exported before, or else 512.
    pub block_size: Option<u32>,
    /// Refuses writes.
    #[serde(default)]
    pub read_only: bool,
}

impl Subsystem {
    /// One of its namespaces.
    pub fn namespace(&self, id: u32) -> Result<&Namespace, Error> {
        self.namespaces.iter().find(|it| it.id == id).ok_or_else(|| no_namespace(&self.name, id))
    }
}

fn invalid(text: String) -> Error {
    MdsError::Invalid(text).into()
}

fn no_subsystem(name: &str) -> Error {
    MdsError::NotFound(format!("NVMe subsystem `{}`", name.escape_debug())).into()
}

fn no_host(name: &str, host: &str) -> Error {
    MdsError::NotFound(format!("allowed host `{}` of NVMe subsystem `{name}`", host.escape_debug())).into()
}

fn no_namespace(name: &str, id: u32) -> Error {
    MdsError::NotFound(format!("namespace {id} of NVMe subsystem `{name}`")).into()
}

pub(crate) fn is_not_found(error: &Error) -> bool {
    matches!(error.mds(), Some(MdsError::NotFound(_)))
}

fn check_name(name: &str) -> Result<(), Error> {
    let is_plain = NameRule::new(NAME_SIZE_MAX, "-_.").allows(name);
    let checked = match name {
        DISCOVERY_NQN => Err("it is reserved for discovery"),
        _ if name.starts_with("nqn.") => check_nqn(name),
        _ if is_plain => Ok(()),
        _ => Err("use an NQN, or 1 to 63 of a-z A-Z 0-9 - _ . with a letter or digit first"),
    };
    checked.map_err(|reason| invalid(format!("`{}` cannot name a subsystem: {reason}", name.escape_debug())))
}

fn checked_hosts(hosts: &[String]) -> Result<BTreeSet<String>, Error> {
    let check = |host: &String| match check_nqn(host) {
        Ok(()) => Ok(host.clone()),
        Err(reason) => Err(invalid(format!("`{}` is not a host NQN: {reason}", host.escape_debug()))),
    };
    hosts.iter().map(check).collect()
}

/// Checks what involves several fields.
fn check_access(record: &SubsystemRecord) -> Result<(), Error> {
    if record.hosts.len() > HOSTS_MAX {
        return Err(invalid(format!("a subsystem has at most {HOSTS_MAX} allowed hosts")));
    }
    if access_of(record) == Access::Anyone && !record.hosts.is_empty() {
        let text = "a subsystem has either allowed hosts or allow-any-host, which would make them meaningless";
        return Err(invalid(text.to_owned()));
    }
    Ok(())
}

async fn volume(handle: &Handle, name: String) -> Result<VolumeInfo, Error> {
    handle.run(async move |local: Local| Ok(local.cluster.volume(&name).await?)).await
}

async fn describe_namespace(handle: &Handle, record: NamespaceRecord) -> Result<Namespace, Error> {
    let NamespaceRecord { id, volume: volume_id, block_size, read_only } = record;
    let (volume, size) = match volume(handle, volume_id.to_string()).await {
        Ok(info) => (Some(info.name), Some(info.size)),
        Err(error) if is_not_found(&error) => (None, None),
        Err(error) => return Err(error),
    };
    Ok(Namespace { id, volume_id, volume, size, block_size, read_only })
}

async fn describe(handle: &Handle, record: SubsystemRecord) -> Result<Subsystem, Error> {
    let SubsystemRecord { name, nqn, serial, running, allow_any_host, hosts, namespaces: records, has_secret, .. } =
        record;
    let mut namespaces = Vec::new();
    for record in records {
        namespaces.push(describe_namespace(handle, record).await?);
    }
    Ok(Subsystem {
        name,
        nqn,
        serial,
        running,
        allow_any_host,
        hosts: hosts.into_iter().collect(),
        has_secret,
        namespaces,
    })
}

async fn find(handle: &Handle, name: &str) -> Result<Stored<SubsystemRecord>, Error> {
    let store = handle.store();
    let found = match name {
        _ if name.starts_with("nqn.") => {
            store.list::<SubsystemRecord>(PREFIX).await?.into_iter().find(|it| it.value.nqn == name)
        }
        _ if check_name(name).is_ok() => store.get(&format!("{PREFIX}{name}")).await?,
        _ => None,
    };
    found.ok_or_else(|| no_subsystem(name))
}

async fn edit(
    handle: &Handle,
    name: &str,
    mut change: impl FnMut(&mut SubsystemRecord) -> Result<(), Error>,
) -> Result<Subsystem, Error> {
    edit_with_secrets(handle, name, |record, _| change(record)).await
}

async fn edit_with_secrets(
    handle: &Handle,
    name: &str,
    mut change: impl FnMut(&mut SubsystemRecord, &mut SecretsRecord) -> Result<(), Error>,
) -> Result<Subsystem, Error> {
    let store = handle.store();
    let mut attempts = 0;
    loop {
        let Stored { key, value: mut record, revision, .. } = find(handle, name).await?;
        let had_secret = record.has_secret;
        let mut known = secrets::read(&store, &record).await?;
        change(&mut record, &mut known)?;
        check_access(&record)?;
        let mut batch = Batch::new().expect(&key, revision).put(key, &record);
        if had_secret || record.has_secret {
            batch = secrets::write(batch, &record, known);
        }
        attempts += 1;
        match store.commit(batch).await {
            Ok(_) => return describe(handle, record).await,
            Err(Error::Conflict { .. }) if attempts < ATTEMPTS_MAX => {}
            Err(error) => return Err(error),
        }
    }
}

/// All subsystems, by name.
#[boxed]
pub async fn list(handle: &Handle) -> Result<Vec<Subsystem>, Error> {
    let mut subsystems = Vec::new();
    for stored in handle.store().list::<SubsystemRecord>(PREFIX).await? {
        subsystems.push(describe(handle, stored.value).await?);
    }
    Ok(subsystems)
}

#[boxed]
pub async fn get(handle: &Handle, name: &str) -> Result<Subsystem, Error> {
    describe(handle, find(handle, name).await?.value).await
}

/// The gateways that run or are expected back, by port id.
#[boxed]
pub async fn gateways(handle: &Handle) -> Result<Vec<Gateway>, Error> {
    let gateway = |port: cairn_target::Port| {
        let addresses = port.portals.iter().map(ToString::to_string).collect();
        Gateway { port: port.id, host: port.host, addresses, up: port.is_up }
    };
    Ok(cairn_target::ports_in_service(&handle.store(), "nvme").await?.into_iter().map(gateway).collect())
}

/// Removes a stopped gateway and its portals from all listings, until it starts again.
#[boxed]
pub async fn delete_gateway(handle: &Handle, port: u16) -> Result<(), Error> {
    cairn_target::retire_port(&handle.store(), "nvme", port).await
}

/// The names of the running subsystems, if no gateway runs.
#[boxed]
pub async fn unserved(store: &Store) -> Result<Vec<String>, Error> {
    if cairn_target::ports(store, "nvme").await?.iter().any(|port| port.is_up) {
        return Ok(Vec::new());
    }
    let all = store.list::<SubsystemRecord>(PREFIX).await?;
    Ok(all.into_iter().filter(|it| it.value.running).map(|it| it.value.name).collect())
}

/// Creates a subsystem without namespaces.
#[boxed]
pub async fn create(handle: &Handle, new: &NewSubsystem) -> Result<Subsystem, Error> {
    check_name(&new.name)?;
    let mut record = new_subsystem(&new.name);
    record.has_secret = !new.no_secret;
    if !record.has_secret {
        Hardening::read(&handle.store()).await?.check(UnsafeSetting::NVME)?;
    }
    record.hosts = checked_hosts(&new.hosts)?;
    record.allow_any_host = new.allow_any_host;
    record.running = new.running;
    check_access(&record)?;
    let exists = || Error::from(MdsError::Exists(format!("NVMe subsystem `{}`", new.name)));
    // Its name may be the generated NQN of another.
    match find(handle, &new.name).await {
        Ok(_) => return Err(exists()),
        Err(error) if is_not_found(&error) => {}
        Err(error) => return Err(error),
    }
    let key = format!("{PREFIX}{}", new.name);
    let batch = Batch::new().expect(&key, 0).put(key, &record);
    match handle.store().commit(secrets::write(batch, &record, SecretsRecord::default())).await {
        Ok(_) => describe(handle, record).await,
        Err(Error::Conflict { .. }) => Err(exists()),
        Err(error) => Err(error),
    }
}

/// Starts or stops a subsystem, or changes who may use it.
#[boxed]
pub async fn update(handle: &Handle, name: &str, change: &SubsystemChange) -> Result<Subsystem, Error> {
    let hosts = change.hosts.as_deref().map(checked_hosts).transpose()?;
    if change.no_secret {
        Hardening::read(&handle.store()).await?.check(UnsafeSetting::NVME)?;
    }
    edit(handle, name, |record| {
        record.has_secret &= !change.no_secret;
        record.running = change.running.unwrap_or(record.running);
        record.allow_any_host = change.allow_any_host.unwrap_or(record.allow_any_host);
        hosts.iter().for_each(|hosts| record.hosts.clone_from(hosts));
        Ok(())
    })
    .await
}

/// Deletes a subsystem, and none of its volumes. A running one is refused without `force`.
#[boxed]
pub async fn delete(handle: &Handle, name: &str, force: bool) -> Result<(), Error> {
    let Stored { key, value, revision, .. } = find(handle, name).await?;
    if value.running && !force {
        let text = format!("NVMe subsystem `{}` is running, and hosts may be using it; stop it first", value.name);
        return Err(Error::in_use(text));
    }
    keep_block_sizes(handle, value.namespaces).await?;
    handle
        .store()
        .commit(Batch::new().expect(&key, revision).delete(key).delete(secrets::key(&value.name)))
        .await
        .map(drop)
}

/// Allows hosts to connect.
#[boxed]
pub async fn add_hosts(handle: &Handle, name: &str, hosts: &[String]) -> Result<Subsystem, Error> {
    let hosts = checked_hosts(hosts)?;
    edit(handle, name, |record| {
        record.hosts.extend(hosts.iter().cloned());
        Ok(())
    })
    .await
}

/// Removes allowed hosts, which disconnects them.
#[boxed]
pub async fn remove_hosts(handle: &Handle, name: &str, hosts: &[String]) -> Result<Subsystem, Error> {
    edit(handle, name, |record| {
        if let Some(host) = hosts.iter().find(|host| !record.hosts.contains(*host)) {
            return Err(no_host(&record.name, host));
        }
        record.hosts.retain(|host| !hosts.contains(host));
        Ok(())
    })
    .await
}

/// Adds a volume to a subsystem.
#[boxed]
pub async fn add_namespace(handle: &Handle, name: &str, new: &NewNamespace) -> Result<Namespace, Error> {
    if let Some(block_size) = new.block_size.filter(|size| ![512, 4096].contains(size)) {
        return Err(invalid(format!("the block size is 512 or 4096, not {block_size}")));
    }
    if let Some(id) = new.id.filter(|id| !(1..=NAMESPACE_ID_MAX).contains(id)) {
        return Err(invalid(format!("a namespace id is between 1 and {NAMESPACE_ID_MAX}, not {id}")));
    }
    let info = volume(handle, new.volume.clone()).await?;
    cairn_records::volumes::check_not_internal(&info.name, "exported")?;
    // A host refuses one namespace identity in two subsystems.
    for Stored { value: other, .. } in handle.store().list::<SubsystemRecord>(PREFIX).await? {
        if let Some(old) = other.namespaces.iter().find(|it| it.volume == info.volume.0) {
            let text = format!("volume `{}` is namespace {} of `{}` already", info.name, old.id, other.name);
            return Err(Error::in_use(text));
        }
    }
    find(handle, name).await?;
    let block_size = settle_block_size(handle, info.clone(), new.block_size).await?;
    let mut id = 0;
    let add = |record: &mut SubsystemRecord| {
        let name = &record.name;
        if let Some(old) = record.namespaces.iter().find(|it| it.volume == info.volume.0) {
            let text = format!("volume `{}` is namespace {} of `{name}` already", info.name, old.id);
            return Err(Error::in_use(text));
        }
        let full = || MdsError::Refused(format!("a subsystem has at most {NAMESPACE_ID_MAX} namespaces"));
        id = new.id.or(free_namespace_id(record)).ok_or_else(full)?;
        let Err(index) = record.namespaces.binary_search_by_key(&id, |it| it.id) else {
            return Err(MdsError::Exists(format!("namespace {id} of NVMe subsystem `{name}`")).into());
        };
        let namespace = NamespaceRecord { id, volume: info.volume.0, block_size, read_only: new.read_only };
        record.namespaces.insert(index, namespace);
        record.last_namespace_id = id;
        Ok(())
    };
    let subsystem = edit(handle, name, add).await?;
    subsystem.namespace(id).cloned()
}

/// Chooses the block size of a new namespace, and records it with the volume.
async fn settle_block_size(handle: &Handle, info: VolumeInfo, wanted: Option<u32>) -> Result<u32, Error> {
    let settle = async move |local: Local| {
        let size =
            cairn_peer::mirror::sectors::choose(&local, &info, wanted.map(|size| size.to_string()).as_deref()).await?;
        cairn_peer::mirror::sectors::record(&local, &info, size).await.map(|()| sectors::logical_size(size))
    };
    handle.run(settle).await.map_err(operation::Error::into_service)
}

/// Leaves the block sizes of namespaces with their volumes.
async fn keep_block_sizes(handle: &Handle, namespaces: Vec<NamespaceRecord>) -> Result<(), Error> {
    let keep = async move |local: Local| {
        for namespace in namespaces {
            sectors::keep(&local.cluster, namespace.volume, &namespace.block_size.to_string()).await?;
        }
        Ok(())
    };
    handle.run(keep).await.map_err(operation::Error::into_service)
}

/// Removes a namespace, and keeps its volume.
#[boxed]
pub async fn remove_namespace(handle: &Handle, name: &str, id: u32) -> Result<Subsystem, Error> {
    let namespaces = find(handle, name).await?.value.namespaces;
    keep_block_sizes(handle, namespaces.into_iter().filter(|it| it.id == id).collect()).await?;
    edit(handle, name, |record| {
        let index = record.namespaces.iter().position(|it| it.id == id);
        record.namespaces.remove(index.ok_or_else(|| no_namespace(&record.name, id))?);
        Ok(())
    })
    .await
}

/// Creates a running subsystem for loopback with a volume as namespace 1, and returns its NQN. Whatever exists already
/// is kept, so a second call changes nothing.
#[boxed]
pub async fn ensure_exported(handle: &Handle, name: &str, volume: &str) -> Result<String, Error> {
    let subsystem = match get(handle, name).await {
        Err(error) if is_not_found(&error) => {
            create(handle, &NewSubsystem { name: name.to_owned(), no_secret: true, ..NewSubsystem::default() }).await?
        }
        found => found?,
    };
    let first = subsystem.namespace(1).ok();
    if first.is_some_and(|namespace| namespace.volume.is_none()) {
        remove_namespace(handle, name, 1).await?;
    }
    if first.is_none_or(|namespace| namespace.volume.is_none()) {
        let new = NewNamespace { volume: volume.to_owned(), id: Some(1), ..NewNamespace::default() };
        add_namespace(handle, name, &new).await?;
    }
    if !subsystem.running {
        update(handle, name, &SubsystemChange { running: Some(true), ..SubsystemChange::default() }).await?;
    }
    Ok(subsystem.nqn)
}
