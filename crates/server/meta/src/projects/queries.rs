//! Answers the reads of a limited host. Lists have only what it may see.

use super::caller::Caller;
use super::{dependents, passes, peers, records, rules, table};
use crate::command::Answer;
use crate::layers;
use crate::state::truncated;
use crate::volume::catalog;
use cairn_stdx::planted;
use cairn_types::{LayerId, VolumeId};
use cairn_wire::mds::catalog::{CatalogReply, CatalogRequest};
use cairn_wire::mds::jobs::{JobInfo, JobKind, JobReply, JobRequest};
use cairn_wire::mds::layers::{LayerReply, LayerRequest};
use cairn_wire::mds::plans::TERMS;
use cairn_wire::mds::projects::{ProjectReply, ProjectRequest, Right};
use cairn_wire::mds::services::ServiceRequest;
use cairn_wire::mds::stripes::{StripeReply, StripeRequest};
use cairn_wire::mds::{LIST_MAX, MdsError, MdsReply, MdsRequest};
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn answer(caller: &Caller<'_>, request: &MdsRequest) -> Answer {
    use MdsRequest::{Job, Layer, Project, Service, Stripe, VolumeList};
    if !planted!("limited_reads_unchecked") {
        caller.check(&rules::need(request))?;
    }
    match request {
        Service(ServiceRequest::Get { key })
            if key.strip_prefix(TERMS).is_some_and(|name| caller.right_in(name).is_some()) =>
        {
            caller.meta.query(request)
        }
        Service(request) => records::read(caller, request),
        Project(ProjectRequest::Passes { claims }) => passes::issue(caller, claims),
        Project(ProjectRequest::Rights { asked }) => peers::rights(caller.meta, Some(caller), asked),
        Project(ProjectRequest::Dependents { volume }) => {
            Ok(MdsReply::Project(ProjectReply::Dependents(dependents::of(caller.meta, *volume)?)))
        }
        Project(ProjectRequest::List) => Ok(super::listing(caller.tx(), caller.projects(Right::Read))),
        Project(ProjectRequest::Describe { name }) if caller.right_in(name).is_none() => Err(super::no_project(name)),
        Project(ProjectRequest::Hosts) => {
            Ok(MdsReply::Project(ProjectReply::Hosts(Vec::from_iter(caller.host.clone()))))
        }
        VolumeList { after, limit } if !planted!("limited_list_unfiltered") => Ok(list_volumes(caller, after, *limit)),
        Layer(LayerRequest::SnapshotList { volume: None, after, limit }) => {
            list_snapshots(caller, after.as_ref(), *limit)
        }
        Layer(LayerRequest::Children { layer, after }) => list_children(caller, *layer, *after),
        Job(JobRequest::List { after, unfinished }) => list_jobs(caller, *after, *unfinished),
        // As for a layer that was dropped: the caller reads its chain again.
        Layer(LayerRequest::Map { data, .. }) if !caller.reads_data(*data) => {
            Ok(MdsReply::Layer(LayerReply::Map(None)))
        }
        Stripe(StripeRequest::Group { data, .. }) if !caller.reads_data(*data) => {
            Ok(MdsReply::Stripe(StripeReply::Group(None)))
        }
        _ => trim(caller, request, super::file_queries::answer(caller, request)?),
    }
}

fn trim(caller: &Caller<'_>, request: &MdsRequest, mut reply: MdsReply) -> Answer {
    let is_foreign = |volume: &VolumeId| !caller.may(*volume, Right::Read);
    match (request, &mut reply) {
        (MdsRequest::VolumeGet { name }, MdsReply::Volume(info)) if is_foreign(&info.volume) => {
            return Err(MdsError::NotFound(format!("volume `{}`", truncated(name))));
        }
        (_, MdsReply::Catalog(CatalogReply::Details(all))) => {
            for (_, details) in all.iter_mut().filter(|(volume, _)| is_foreign(volume)) {
                *details = Default::default();
            }
        }
        (
            MdsRequest::Catalog(CatalogRequest::DetailsAndUse { volumes }),
            MdsReply::Catalog(CatalogReply::DetailsAndUse(all)),
        ) => {
            for (_, details) in volumes.iter().zip(all).filter(|(volume, _)| is_foreign(volume)) {
                *details = Default::default();
            }
        }
        (_, MdsReply::Catalog(CatalogReply::Templates(templates))) => {
            let projects = caller.projects(Right::Read);
            templates.retain(|(name, _)| projects.iter().any(|project| project.templates.contains(name)));
        }
        (_, MdsReply::Catalog(CatalogReply::TemplateQos(templates))) => {
            let projects = caller.projects(Right::Read);
            templates.retain(|(name, _)| projects.iter().any(|project| project.templates.contains(name)));
        }
        (_, MdsReply::Stat(stat)) => {
            stat.clients.retain(|session| caller.covers(session.client, Right::Use));
            stat.volumes = volumes(caller).len() as u64;
            stat.stuck = None;
        }
        (_, MdsReply::Job(JobReply::Jobs(jobs))) => {
            for job in jobs.iter_mut().filter(|job| !is_own_job(caller, job)) {
                // A merge ends its layer, so nobody can tell any more whose it was. Its caller waits for the state.
                if !matches!(job.kind, JobKind::Merge { layer, .. } if layers::layer(caller.tx(), layer).is_err()) {
                    return Err(MdsError::NotFound(format!("job {}", job.id)));
                }
                *job = JobInfo { subject: String::new(), error: None, done: 0, total: 0, ..*job };
            }
        }
        _ => {}
    }
    Ok(reply)
}

fn volumes(caller: &Caller<'_>) -> BTreeSet<VolumeId> {
    let mut volumes = BTreeSet::new();
    for project in caller.projects(Right::Read) {
        volumes.extend(table::members(caller.tx(), &project.name));
    }
    volumes
}

fn list_volumes(caller: &Caller<'_>, after: &str, limit: u32) -> MdsReply {
    let tx = caller.tx();
    let mut by_name = BTreeMap::new();
    for volume in volumes(caller) {
        if let Some(inode) = catalog::block_volume(tx, volume).ok().filter(|inode| &inode.text[..] > after.as_bytes()) {
            by_name.insert(inode.text, volume);
        }
    }
    let limit = (limit as usize).clamp(1, LIST_MAX);
    let info = |volume: &VolumeId| {
        let inode = catalog::block_volume(tx, *volume).expect("found above");
        catalog::volume_info(tx, &caller.meta.sessions, *volume, &inode)
    };
    MdsReply::Volumes { volumes: by_name.values().take(limit).map(info).collect(), end: by_name.len() <= limit }
}

fn list_snapshots(caller: &Caller<'_>, after: Option<&(VolumeId, String)>, limit: u32) -> Answer {
    let mut all = Vec::new();
    let limit = limit.clamp(1, LIST_MAX as u32 / 2);
    for volume in volumes(caller).range(after.map_or(VolumeId(0), |(volume, _)| *volume)..) {
        let request = LayerRequest::SnapshotList {
            volume: Some(*volume),
            after: after.cloned(),
            limit: limit - all.len() as u32,
        };
        if let MdsReply::Layer(LayerReply::Snapshots(page, end)) = caller.meta.query(&MdsRequest::Layer(request))? {
            all.extend(page);
            if !end || all.len() >= limit as usize {
                return Ok(MdsReply::Layer(LayerReply::Snapshots(all, false)));
            }
        }
    }
    Ok(MdsReply::Layer(LayerReply::Snapshots(all, true)))
}

/// An empty page would end the list, so pages with only foreign entries are skipped.
fn list_children(caller: &Caller<'_>, layer: LayerId, mut after: LayerId) -> Answer {
    loop {
        let mut reply = caller.meta.query(&MdsRequest::Layer(LayerRequest::Children { layer, after }))?;
        let MdsReply::Layer(LayerReply::Layers(page)) = &mut reply else { unreachable!("children are layers") };
        let Some(last) = page.last() else { return Ok(reply) };
        after = last.layer;
        page.retain(|child| caller.reads_layer(child.layer));
        if !page.is_empty() {
            return Ok(reply);
        }
    }
}

fn list_jobs(caller: &Caller<'_>, mut after: u64, unfinished: bool) -> Answer {
    loop {
        let mut reply = caller.meta.query(&MdsRequest::Job(JobRequest::List { after, unfinished }))?;
        let MdsReply::Job(JobReply::Jobs(page)) = &mut reply else { unreachable!("a list has jobs") };
        let Some(last) = page.last().filter(|last| last.id > after) else {
            return Ok(MdsReply::Job(JobReply::Jobs(Vec::new())));
        };
        after = last.id;
        page.retain(|job| is_own_job(caller, job));
        if !page.is_empty() {
            return Ok(reply);
        }
    }
}

fn is_own_job(caller: &Caller<'_>, job: &JobInfo) -> bool {
    match job.kind {
        JobKind::Merge { layer, .. } => caller.reads_layer(layer),
        JobKind::Compact { pack: owner } | JobKind::Reconcile { file: owner } => caller.may_open(owner, Right::Read),
        kind => kind.volume().is_some_and(|volume| caller.may_open(volume, Right::Read)),
    }
}
