//! What administrators do with nodes, resources and settings. Each operation records a wish; the agents carry it out.

use crate::cores::change::{CONFIGURED, Change};
use crate::cores::fencer;
use crate::cores::scheduler::Scheduler;
use crate::model::{Group, Kind, Member, Protocol, Resource, Snapshot, State, check_interface, check_name, check_unit};
use crate::records::update;
use crate::{Error, Result};
use cairn_macros::boxed;
use cairn_service::Store;
use cairn_wire::mds::Severity::Info;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use utoipa::ToSchema;

const NODES_MAX: usize = 128;
pub(crate) const GROUPS_MAX: usize = 2048;
/// The definition of a group, as JSON. It keeps the agents' transactions below their limit.
pub(crate) const GROUP_SIZE_MAX: usize = 8192;

/// A resource to add.
#[derive(Clone, Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = HaNewResource)]
pub struct NewResource {
    /// Its name.
    pub name: String,
    /// What it is.
    pub kind: Kind,
    /// The group to which it is appended. The default is a group of its own.
    pub group: Option<String>,
    /// The memory that it needs on its node.
    #[serde(default)]
    pub memory_bytes: u64,
    /// The time limit of one action. The default is 120 for a domain and 30 otherwise.
    pub timeout_seconds: Option<u64>,
    /// Groups that must run before its group starts.
    #[serde(default)]
    pub after: Vec<String>,
    /// The nodes that may run its group. The default is all.
    #[serde(default)]
    pub allowed_nodes: Vec<String>,
    /// The node on which a new group starts. For a domain that runs already, it must be that node.
    pub node: Option<String>,
    /// Leaves a new group stopped.
    #[serde(default)]
    pub stopped: bool,
}

pub(crate) fn member<'a>(state: &'a State, node: &str) -> Result<&'a Member> {
    let missing = || Error::NotFound(format!("there is no node {node:?}; `cairn ha status` lists them"));
    state.members.get(node).ok_or_else(missing)
}

/// The group of this name, or the one with a resource of this name.
fn find(state: &State, name: &str) -> Result<(String, Group)> {
    let is_it = |(own, group): &(&String, &Group)| *own == name || group.resources.iter().any(|it| it.name == name);
    let found = state.groups.iter().find(is_it).map(|(name, group)| (name.clone(), group.clone()));
    found
        .ok_or_else(|| Error::NotFound(format!("there is no resource or group {name:?}; `cairn ha status` lists them")))
}

/// Makes a host a node, or changes what it offers.
#[boxed]
pub async fn join(store: &Store, node: &str, new: &Member) -> Result<()> {
    check_name("node", node)?;
    new.interfaces.iter().try_for_each(|name| check_interface(name))?;
    new.units.iter().try_for_each(|name| check_unit(name))?;
    if let Some(uri) = &new.migration_uri {
        crate::host::check_migration_uri(uri).map_err(|error| Error::Invalid(error.to_string()))?;
    }
    update(store, |_, change| {
        let members = &mut change.state.members;
        if let Some((name, _)) = members.iter().find(|(name, it)| (*name == node) != (it.host_id == new.host_id)) {
            return Err(Error::Exists(if name == node {
                format!("another host has joined as {node}; choose another --name")
            } else {
                format!("this host has joined as {name}; run `cairn ha leave` first")
            }));
        }
        if members.len() >= NODES_MAX && !members.contains_key(node) {
            return Err(Error::Refused(format!("a cluster has at most {NODES_MAX} HA nodes")));
        }
        let draining = members.get(node).is_some_and(|old| old.draining);
        members.insert(node.to_owned(), Member { draining, ..new.clone() });
        change.event(Info, CONFIGURED, format!("node {node} joined"));
        Ok(())
    })
    .await
}

/// The present options of a node, if it has joined.
#[boxed]
pub async fn find_member(store: &Store, node: &str) -> Result<Option<Member>> {
    Ok(crate::records::load(store).await?.state.members.get(node).cloned())
}

/// Removes a node that runs nothing.
#[boxed]
pub async fn leave(store: &Store, node: &str) -> Result<()> {
    update(store, |snapshot, change| {
        member(&snapshot.state, node)?;
        let owned: Vec<&str> = snapshot.state.owned_by(node).map(|(name, _)| &name[..]).collect();
        if !owned.is_empty() {
            if snapshot.held(node).is_some() {
                let names = owned.join(", ");
                return Err(Error::Used(format!("{node} still has {names}; run `cairn node drain {node}` first")));
            }
            change.expected.insert(node.to_owned(), snapshot.revision(node));
        }
        // A fence that has failed gives way to the operator's word that the host is gone.
        if snapshot.state.fence(node).is_some_and(|fence| fence.is_pending() && fence.error.is_none())
            && snapshot.leases.keys().any(|other| other != node && snapshot.held(other).is_some())
        {
            return Err(Error::Refused(format!("{node} is being fenced from the storage; try again in a moment")));
        }
        fencer::lift(change, node);
        for group in change.state.groups.values_mut() {
            group.target.take_if(|target| target == node);
            group.failed_on.retain(|other| other != node);
            if group.owner.as_deref() == Some(node) {
                group.hand_over(None);
            }
        }
        change.state.members.remove(node);
        change.leases.insert(node.to_owned(), None);
        change.event(Info, CONFIGURED, format!("node {node} left"));
        Ok(())
    })
    .await
}

/// Changes all of these settings, or none.
#[boxed]
pub async fn set_config(store: &Store, pairs: &BTreeMap<String, String>) -> Result<()> {
    update(store, |snapshot, change| {
        change.state.cluster.config =
            snapshot.state.cluster.config.with(pairs).map_err(|error| Error::Invalid(error.to_string()))?;
        let words: Vec<String> = pairs.iter().map(|(key, value)| format!("{key}={value}")).collect();
        change.event(Info, CONFIGURED, format!("the HA settings were changed: {}", words.join(" ")));
        Ok(())
    })
    .await
}

pub(crate) fn check_unique(state: &State, group: &str, new: &Resource) -> Result<()> {
    let taken = |name: &str| Err(Error::Exists(format!("the name {name} is in use")));
    if state.groups.contains_key(&new.name) && new.name != group {
        return taken(&new.name);
    }
    for (owner, other) in state.groups.iter().flat_map(|(name, it)| it.resources.iter().map(move |it| (name, it))) {
        if other.name == new.name || (other.name == group && owner != group) {
            return taken(&other.name);
        }
        let ip = |resource: &Resource| resource.kind.address().map(|(address, _)| address.ip);
        if let Some(ip) = ip(new).filter(|it| ip(other) == Some(*it)) {
            return Err(Error::Exists(format!("{ip} is already in use by the resource {}", other.name)));
        }
        if new.kind.is_exclusive() && new.kind == other.kind {
            return Err(Error::Exists(format!("the {} is already the resource {}", new.kind, other.name)));
        }
    }
    Ok(())
}

pub(crate) fn check_allowed(state: &State, new: &Resource) -> Result<()> {
    match &new.kind {
        Kind::Unit { unit } if !state.members.values().any(|member| member.units.contains(unit)) => {
            Err(Error::Refused(format!("no node allows {unit}; add `--unit {unit}` to `cairn ha join` on each")))
        }
        _ => Ok(()),
    }
}

/// True when `group` is `other` or starts after it, directly or not.
pub(crate) fn depends_on(state: &State, group: &str, other: &str) -> bool {
    let mut open = vec![group];
    let mut seen = BTreeSet::new();
    while let Some(name) = open.pop() {
        if seen.insert(name) {
            open.extend(state.groups.get(name).into_iter().flat_map(|it| &it.after).map(String::as_str));
        }
    }
    seen.contains(other)
}

/// As [`add`], for a definition that a user has just written.
#[cairn_macros::boxed]
pub async fn create(store: &Store, mut new: NewResource) -> Result<String> {
    if let Kind::Portal { protocol: Protocol::S3, args, .. } = &mut new.kind {
        // It is not stored, because a node gives it to every portal without a certificate.
        let asks_for_http = args.extract_if(.., |arg| arg == NO_TLS).count() > 0;
        if asks_for_http == has_certificate(args) {
            let text = format!("an s3 portal needs either --tls-cert and --tls-key among its options, or {NO_TLS}");
            return Err(Error::Invalid(text));
        }
    }
    add(store, &new).await
}

pub(crate) const NO_TLS: &str = "--insecure-no-tls";

pub(crate) fn has_certificate(portal_args: &[String]) -> bool {
    portal_args.iter().any(|arg| arg.starts_with("--tls-cert"))
}

pub(crate) fn add_to(snapshot: &Snapshot, change: &mut Change, new: &NewResource) -> Result<String> {
    let state = &snapshot.state;
    let name = new.group.clone().unwrap_or_else(|| new.name.clone());
    let timeout_seconds = new.timeout_seconds.unwrap_or(new.kind.default_timeout_seconds());
    let resource =
        Resource { name: new.name.clone(), kind: new.kind.clone(), memory_bytes: new.memory_bytes, timeout_seconds };
    resource.check().and_then(|()| check_name("group", &name))?;
    check_unique(state, &name, &resource)?;
    check_allowed(state, &resource)?;
    let mut group = match state.groups.get(&name) {
        Some(_) if new.group.is_none() => return Err(Error::Exists(format!("the name {name} is in use"))),
        Some(old) if new.node.is_some() && new.node != old.owner => {
            return Err(Error::Refused(format!("the group {name} is on another node; move it first")));
        }
        Some(_) if new.stopped => return Err(Error::Exists(format!("the group {name} exists; stop it instead"))),
        Some(old) => old.clone(),
        None if state.groups.len() >= GROUPS_MAX => {
            return Err(Error::Refused(format!("a cluster has at most {GROUPS_MAX} groups")));
        }
        None => Group { enabled: !new.stopped, ..Group::default() },
    };
    group.resources.push(resource);
    for other in &new.after {
        let (other, _) = find(state, other)?;
        if depends_on(state, &other, &name) {
            return Err(Error::Invalid(format!("{name} cannot start after {other}: they would wait for each other")));
        }
        if !group.after.contains(&other) {
            group.after.push(other);
        }
    }
    new.allowed_nodes.iter().chain(&new.node).try_for_each(|node| member(state, node).map(drop))?;
    if !new.allowed_nodes.is_empty() {
        group.nodes.clone_from(&new.allowed_nodes);
    }
    if serde_json::to_vec(&group).map_or(usize::MAX, |json| json.len()) > GROUP_SIZE_MAX {
        return Err(Error::Invalid(format!("the definition of {name} is longer than {GROUP_SIZE_MAX} bytes")));
    }
    group.owner = group.owner.or(new.node.clone());
    check_fit(snapshot, &name, &group)?;
    change.event(Info, CONFIGURED, format!("the resource {} ({}) was added", new.name, new.kind));
    change.put(&name, group);
    Ok(name)
}

fn check_fit(snapshot: &Snapshot, name: &str, group: &Group) -> Result<()> {
    let scheduler = Scheduler::trusting(snapshot);
    let state = &snapshot.state;
    if state.members.is_empty() {
        return Err(Error::Refused("no host has joined; run `cairn ha join` on each host first".to_owned()));
    }
    let obstacle = match &group.owner {
        // A domain that runs already is part of its node's figure of used memory.
        Some(node) => {
            let resources = group.resources.iter().map(|it| Resource { memory_bytes: 0, ..it.clone() }).collect();
            scheduler.obstacle(state, name, &Group { resources, ..group.clone() }, node)
        }
        None if group.enabled => scheduler.choose(state, name, group).err().map(|error| error.to_string()),
        None => None,
    };
    obstacle.map_or(Ok(()), |why| Err(Error::Refused(format!("{name} cannot be placed: {why}"))))
}

/// Adds a resource, and returns the name of its group.
#[boxed]
pub async fn add(store: &Store, new: &NewResource) -> Result<String> {
    if let Kind::Portal { protocol: protocol @ (Protocol::Iscsi | Protocol::Nvme), .. } = new.kind {
        let snapshot = crate::records::load(store).await?;
        add_to(&snapshot, &mut Change::new(&snapshot), new)?;
        crate::records::register_standby_gateway(store, protocol).await?;
    }
    update(store, |snapshot, change| add_to(snapshot, change, new)).await
}

/// Stops and deletes a resource, or all resources of a group.
#[boxed]
pub async fn remove(store: &Store, name: &str) -> Result<()> {
    update(store, |snapshot, change| {
        let (own, mut group) = find(&snapshot.state, name)?;
        let is_resource = group.resources.iter().any(|it| it.name == name);
        let names: Vec<String> = group.wanted().map(|it| it.name.clone()).collect();
        group.removed.extend(names.into_iter().filter(|it| it == name || !is_resource));
        let dependent = snapshot.state.groups.iter().find(|(_, it)| it.after.contains(&own));
        if let Some((other, _)) = dependent.filter(|_| group.wanted().next().is_none()) {
            return Err(Error::Refused(format!("{other} starts after {own}; remove {other} first")));
        }
        let is_down = |node: &String| snapshot.held(node).is_none();
        if group.owner.as_ref().is_none_or(is_down) {
            change.expected.extend(group.owner.iter().map(|node| (node.clone(), snapshot.revision(node))));
            let removed = std::mem::take(&mut group.removed);
            group.resources.retain(|it| !removed.contains(&it.name));
        }
        change.event(Info, CONFIGURED, format!("{name} was removed"));
        change.put(&own, group);
        Ok(())
    })
    .await
}

pub(crate) fn enable_in(snapshot: &Snapshot, change: &mut Change, name: &str, enabled: bool) -> Result<String> {
    let (name, mut group) = find(&snapshot.state, name)?;
    if let Some(standby) = &mut group.recovery.standby {
        if enabled {
            let how = "it starts when they fail over to this cluster; see `cairn replication list`";
            return Err(Error::Refused(format!("{name} stands by for its volumes: {how}")));
        }
        standby.starts = false;
    }
    group.enabled = enabled;
    group.unplaced = None;
    if enabled {
        group.generation += 1;
        group.forgive();
    } else {
        group.failed = false;
    }
    change.event(Info, CONFIGURED, format!("{name} is to {}", if enabled { "start" } else { "stop" }));
    change.put(&name, group);
    Ok(name)
}

/// Starts a group and forgets its failures, or stops it. Returns the name of the group.
#[boxed]
pub async fn set_enabled(store: &Store, name: &str, enabled: bool) -> Result<String> {
    update(store, |snapshot, change| enable_in(snapshot, change, name, enabled)).await
}

/// Where and how to move a group.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[schema(as = HaMove)]
pub struct Move {
    /// The default is the node that the relocation modes choose.
    pub node: Option<String>,
    /// Shuts a domain down and starts it again, instead of migrating it.
    pub restart: bool,
}

pub(crate) fn move_in(snapshot: &Snapshot, change: &mut Change, name: &str, to: &Move) -> Result<(String, String)> {
    let scheduler = Scheduler::trusting(snapshot);
    let state = &snapshot.state;
    let (name, mut group) = find(state, name)?;
    if let Some(target) = &group.target {
        return Err(Error::Refused(format!("{name} is already moving to {target}")));
    }
    group.forgive();
    let chosen = match &to.node {
        Some(node) if group.owner.as_ref() == Some(node) => return Ok((name, node.clone())),
        Some(node) => {
            member(state, node).map(|_| scheduler.obstacle(state, &name, &group, node))?.map_or(Ok(node.clone()), Err)
        }
        None => scheduler.choose(state, &name, &group).map_err(|error| error.to_string()),
    };
    let node = chosen.map_err(|why| Error::Refused(format!("{name} cannot move: {why}")))?;
    match group.owner {
        Some(_) => {
            group.target = Some(node.clone());
            group.restart = to.restart;
        }
        None => group.hand_over(Some(node.clone())),
    }
    group.pinned = to.node.is_some();
    change.event(Info, CONFIGURED, format!("{name} is to move to {node}"));
    change.put(&name, group);
    Ok((name, node))
}

/// Moves a group. Returns its name and that of its new node.
#[boxed]
pub async fn move_group(store: &Store, name: &str, to: &Move) -> Result<(String, String)> {
    update(store, |snapshot, change| move_in(snapshot, change, name, to)).await
}
