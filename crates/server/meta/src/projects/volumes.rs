//! The project of a volume, the quota of a project, and the names and tags that limited hosts may not use.

use super::caller::Caller;
use super::dependents::VM_TAG;
use super::{hosts, records, table};
use crate::layers;
use crate::since;
use crate::state::{Meta, truncated};
use crate::tx::Tx;
use crate::volume::{catalog, details, locks};
use cairn_types::{GlobalId, LayerId, VolumeId, format_size};
use cairn_wire::mds::catalog::{CatalogRequest, VolumeChange, VolumeSource};
use cairn_wire::mds::encryption::Encryption;
use cairn_wire::mds::layers::{LayerReply, LayerRequest};
use cairn_wire::mds::projects::{PROJECT_TAG, Project, ProjectUsage, Right};
use cairn_wire::mds::safeguards::trash_name;
use cairn_wire::mds::{MdsError, MdsReply, MdsRequest, qos};

/// Services act on these tags, and adopt snapshots with these names.
const RESERVED_TAGS: [&str; 1] = ["cairn."];
const OPEN_TAGS: [&str; 2] = [PROJECT_TAG, "cairn.sector-size"];
const RESERVED_SNAPSHOTS: [&str; 6] = [".", "auto-", "rp-", "move-", "diverged-", "before-resync"];
/// The id of an import or export follows these names.
const IMPORT_PREFIXES: [&str; 2] = [".incoming-import-", ".incoming-upload-"];
const EXPORT_PREFIX: &str = ".export-";

/// What a call means for the project of its volume, if it succeeds.
pub(super) enum Assignment {
    Keep,
    New(String),
    Move(VolumeId, Option<String>),
    Forget(VolumeId),
}

/// Takes the tag of the project out of a request, and checks the project and its quota.
pub(super) fn plan(tx: &Tx, caller: Option<&Caller<'_>>, request: &mut MdsRequest) -> Result<Assignment, MdsError> {
    match request {
        _ if tx.level() < since::PROJECTS => Ok(Assignment::Keep),
        MdsRequest::VolumeCreate { size, .. } => {
            plan_new(tx, caller, VolumeSource::Empty(*size), &mut VolumeChange::default())
        }
        MdsRequest::Catalog(CatalogRequest::Create { source, change, .. }) => plan_new(tx, caller, *source, change),
        MdsRequest::Catalog(CatalogRequest::Change { volume, change }) => plan_change(tx, caller, *volume, change),
        _ if tx.pass_rules.is_none() => Ok(Assignment::Keep),
        MdsRequest::VolumeDelete { volume } => Ok(Assignment::Forget(*volume)),
        MdsRequest::VolumeResize { volume, size, .. } => plan_resize(tx, *volume, *size),
        MdsRequest::Layer(LayerRequest::Rollback { layer }) => {
            layers::layer(tx, *layer).map_or(Ok(Assignment::Keep), |layer| plan_resize(tx, layer.volume, layer.size))
        }
        MdsRequest::Layer(request) if let Some(caller) = caller => plan_receive(caller, request),
        _ => Ok(Assignment::Keep),
    }
}

/// The volume of a full stream is in its project from the start, and counts once it is committed.
fn plan_receive(caller: &Caller<'_>, request: &LayerRequest) -> Result<Assignment, MdsError> {
    let tx = caller.tx();
    match *request {
        LayerRequest::ReceiveBegin { base: None, .. } if caller.projects(Right::Manage).len() > 1 => {
            Err(MdsError::Refused("a host that manages several projects receives only into existing volumes".into()))
        }
        LayerRequest::ReceiveBegin { base: None, size, marker } => {
            let encrypted = Encryption::of_marker(&marker).map(|encryption| VolumeSource::Encrypted(size, encryption));
            plan_new(tx, Some(caller), encrypted.unwrap_or(VolumeSource::Empty(size)), &mut VolumeChange::default())
        }
        LayerRequest::ReceiveCommit { ref label, .. } if !may_bear_id(caller, label.id) => {
            Err(MdsError::Refused(format!("the id {} belongs to something that this host may not read", label.id)))
        }
        LayerRequest::ReceiveBegin { base: Some(layer), size, .. }
        | LayerRequest::ReceiveCommit { layer, size, .. } => plan_resize(tx, layers::layer(tx, layer)?.volume, size),
        _ => Ok(Assignment::Keep),
    }
}

/// A received snapshot keeps its global id, under which attachments and fences are recorded.
fn may_bear_id(caller: &Caller<'_>, id: GlobalId) -> bool {
    let tx = caller.tx();
    if id != details::global_id(tx, id.id) {
        return locks::volume_by_alias(tx, &caller.meta.sessions, &id.to_string()).is_none();
    }
    match layers::layer(tx, LayerId(id.id)) {
        Ok(layer) => caller.may(layer.volume, Right::Read),
        Err(_) => is_gone(tx, VolumeId(id.id)),
    }
}

fn plan_new(
    tx: &Tx,
    caller: Option<&Caller<'_>>,
    source: VolumeSource,
    change: &mut VolumeChange,
) -> Result<Assignment, MdsError> {
    let project = match (take_project_tag(change).flatten(), caller) {
        (None, None) => return Ok(Assignment::Keep),
        (None, Some(caller)) => only_project(caller)?,
        (Some(name), _) => table::project(tx, &name)?,
    };
    if let Some(caller) = caller {
        caller.check_right_in(&project.name, Right::Manage)?;
        check_template(&project, change)?;
        check_machine(&project.name, change)?;
        if let VolumeSource::Encrypted(_, encryption) | VolumeSource::EncryptedClone(_, encryption) = source
            && !project.keys.contains(&encryption.key)
        {
            return Err(MdsError::NotFound(format!("key {} of project `{}`", encryption.key, project.name)));
        }
    }
    let size = match source {
        VolumeSource::Empty(size) | VolumeSource::Encrypted(size, _) => size,
        VolumeSource::Clone(layer) | VolumeSource::EncryptedClone(layer, _) => layers::layer(tx, layer)?.size,
    };
    check_quota(tx, &project, size)?;
    Ok(Assignment::New(project.name))
}

fn plan_change(
    tx: &Tx,
    caller: Option<&Caller<'_>>,
    volume: VolumeId,
    change: &mut VolumeChange,
) -> Result<Assignment, MdsError> {
    let present = table::project_of(tx, volume);
    if let Some(name) = present.as_ref().filter(|_| caller.is_some()) {
        check_template(&table::project(tx, name)?, change)?;
        check_machine(name, change)?;
    }
    let Some(wanted) = take_project_tag(change).filter(|wanted| *wanted != present) else {
        return Ok(Assignment::Keep);
    };
    if caller.is_some() {
        return Err(MdsError::Refused("only an administrator moves a volume to another project".into()));
    }
    if let Some(name) = &wanted {
        let inode = catalog::block_volume(tx, volume)?;
        if inode.text.starts_with(b".cairn-") {
            return Err(MdsError::Refused("a volume of a service, or one in the trash, joins no project".into()));
        }
        check_quota(tx, &table::project(tx, name)?, inode.size)?;
    }
    Ok(Assignment::Move(volume, wanted))
}

fn plan_resize(tx: &Tx, volume: VolumeId, size: u64) -> Result<Assignment, MdsError> {
    if let Some(name) = table::project_of(tx, volume) {
        let before = catalog::block_volume(tx, volume).map_or(0, |inode| inode.size);
        check_quota(tx, &table::project(tx, &name)?, size.saturating_sub(before))?;
    }
    Ok(Assignment::Keep)
}

pub(super) fn assign(meta: &mut Meta, assignment: Assignment, reply: &MdsReply) {
    match assignment {
        Assignment::Keep => {}
        Assignment::New(project) => {
            let volume = match reply {
                MdsReply::Volume(info) => info.volume,
                MdsReply::Layer(LayerReply::Layers(receiving)) => receiving[0].volume,
                _ => unreachable!("a creation is answered with its volume"),
            };
            table::set_project_of(&mut meta.tx, volume, Some(&project));
            super::quota::limit_files(meta, &project);
        }
        Assignment::Move(volume, project) => {
            let had_project = table::project_of(&meta.tx, volume).is_some();
            table::set_project_of(&mut meta.tx, volume, project.as_ref());
            if had_project {
                hosts::withdraw(meta, None);
            }
        }
        Assignment::Forget(volume) => table::set_project_of(&mut meta.tx, volume, None),
    }
}

/// The last value of the tag, which is then not stored.
fn take_project_tag(change: &mut VolumeChange) -> Option<Option<String>> {
    let mut wanted = None;
    for (_, value) in change.tags.iter_mut().filter(|(key, _)| key == PROJECT_TAG) {
        wanted = Some(value.take());
    }
    wanted
}

fn only_project(caller: &Caller<'_>) -> Result<Project, MdsError> {
    let mut managed = caller.projects(Right::Manage);
    if managed.len() > 1 {
        return Err(MdsError::Invalid(format!(
            "this host manages several projects; name one with the tag {PROJECT_TAG}"
        )));
    }
    managed.pop().ok_or_else(|| MdsError::Refused("this host has the right `manage` in no project".into()))
}

/// The tag `vm` makes a volume a disk of that machine, whose snapshots and failovers it then joins. No name has these
/// forms for two projects.
fn check_machine(project: &str, change: &VolumeChange) -> Result<(), MdsError> {
    let is_own =
        |rest: &str| rest.starts_with('/') || rest.strip_prefix('-').is_some_and(|id| id.parse::<u64>().is_ok());
    let mut machines = change.tags.iter().filter(|(key, _)| key == VM_TAG).filter_map(|(_, value)| value.as_ref());
    match machines.find(|machine| !machine.strip_prefix(project).is_some_and(is_own)) {
        None => Ok(()),
        Some(machine) => Err(MdsError::Refused(format!(
            "a limited host sets the tag vm only to `{project}-NUMBER` or `{project}/NAME`, and not to `{}`",
            truncated(machine)
        ))),
    }
}

fn check_template(project: &Project, change: &VolumeChange) -> Result<(), MdsError> {
    let foreign = change.template.as_ref().filter(|name| !project.templates.contains(name));
    foreign.map_or(Ok(()), |name| Err(MdsError::NotFound(format!("template `{}`", truncated(name)))))
}

fn check_quota(tx: &Tx, project: &Project, growth: u64) -> Result<(), MdsError> {
    let Some(quota) = project.quota.filter(|_| growth > 0) else { return Ok(()) };
    let ProjectUsage { size, files_size, .. } = usage(tx, &project.name);
    let used = size.saturating_add(files_size);
    if used.saturating_add(growth) > quota {
        return Err(MdsError::NoSpace(format!(
            "project `{}` has used {} of its quota of {}, and this needs {} more",
            project.name,
            format_size(used),
            format_size(quota),
            format_size(growth)
        )));
    }
    Ok(())
}

pub(super) fn usage(tx: &Tx, name: &str) -> ProjectUsage {
    let files = super::quota::used_by_files(tx, name);
    let mut usage = ProjectUsage { files: files.files, files_size: files.bytes, ..ProjectUsage::default() };
    for inode in table::members(tx, name).into_iter().filter_map(|volume| catalog::block_volume(tx, volume).ok()) {
        usage.volumes += 1;
        usage.size = usage.size.saturating_add(inode.size);
    }
    usage
}

/// True for an id that no volume or file has, and none will get.
pub(super) fn is_gone(tx: &Tx, volume: VolumeId) -> bool {
    volume.0 < tx.globals.next_inode && layers::files::layer_owner(tx, volume).is_err()
}

/// A name wins over a global id and over `VOLUME@SNAPSHOT`, and services adopt volumes whose names start with a dot.
pub(super) fn check_name(caller: &Caller<'_>, name: &str, volume: Option<VolumeId>) -> Result<(), MdsError> {
    let is_reserved = name.starts_with('.') || name.contains('@') || GlobalId::parse(name).is_some();
    let is_own = volume.is_some_and(|volume| name == trash_name(volume))
        || IMPORT_PREFIXES.iter().any(|prefix| is_of_own_transfer(caller, name, prefix));
    if is_reserved && !is_own {
        let text = "a limited host cannot use a global id, a name with `@`, or one that starts with a dot";
        return Err(MdsError::Invalid(text.into()));
    }
    Ok(())
}

pub(super) fn check_snapshot_name(caller: &Caller<'_>, name: &str) -> Result<(), MdsError> {
    match RESERVED_SNAPSHOTS.iter().find(|start| name.starts_with(**start)) {
        Some(start) if !is_of_own_transfer(caller, name, EXPORT_PREFIX) => {
            Err(MdsError::Invalid(format!("names of snapshots that start with `{start}` are reserved")))
        }
        _ => Ok(()),
    }
}

fn is_of_own_transfer(caller: &Caller<'_>, name: &str, prefix: &str) -> bool {
    name.strip_prefix(prefix).is_some_and(|id| records::has_written(caller, &format!("{}{id}", records::IMAGES)))
}

pub(super) fn check_tags(change: &VolumeChange) -> Result<(), MdsError> {
    for (key, value) in &change.tags {
        let is_reserved = RESERVED_TAGS.iter().any(|start| key.starts_with(start))
            && !OPEN_TAGS.contains(&key.as_str())
            && !key.starts_with(qos::TAG_PREFIX);
        if is_reserved || (key == "service" && value.as_deref() == Some("s3")) {
            return Err(MdsError::Refused(format!("a limited host cannot change the tag {}", truncated(key))));
        }
    }
    Ok(())
}
