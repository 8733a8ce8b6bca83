//! Holds limited hosts to the plans of their projects. Design: `docs/design/projects.md#plans`.
//!
//! The leader decides before it proposes, so the state machine parses none of the records that this needs. A request
//! that names something foreign passes, and the state machine refuses it.

use cairn_meta::{HostView, Meta};
use cairn_types::{InodeId, VolumeId};
use cairn_wire::mds::ask::{self, Request};
use cairn_wire::mds::catalog::{CatalogRequest, Settings, VolumeChange, VolumeDetails, VolumeSource};
use cairn_wire::mds::compression::{COMPRESSION, Compression};
use cairn_wire::mds::directory_snapshots::DirectorySnapshotRequest;
use cairn_wire::mds::encryption::Encryption;
use cairn_wire::mds::key_rule::{self, Owner};
use cairn_wire::mds::layers::{ChainOf, LayerRequest};
use cairn_wire::mds::plans::{self, Present, SELECTING, STORED, Stored, TERMS, Terms};
use cairn_wire::mds::projects::{PROJECT_TAG, Project, Right};
use cairn_wire::mds::qos::Qos;
use cairn_wire::mds::{LIST_MAX, MdsError, MdsRequest};
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;

type Verdict<T = ()> = Result<T, MdsError>;

pub(crate) fn applies_to(request: &MdsRequest) -> bool {
    matches!(
        request,
        MdsRequest::VolumeCreate { .. }
            | MdsRequest::AttributesSet { .. }
            | MdsRequest::DirectorySnapshot(DirectorySnapshotRequest::SetRedundancy { .. })
            | MdsRequest::Catalog(CatalogRequest::Create { .. } | CatalogRequest::Change { .. })
            | MdsRequest::Layer(LayerRequest::ReceiveBegin { .. } | LayerRequest::CutBegin { .. })
    )
}

/// It also gives a new volume the default template.
pub(crate) fn enforce(meta: &Meta, host: &HostView<'_>, request: &mut MdsRequest) -> Verdict {
    let plan = |project: Option<Project>| project.map(|project| Plan { meta, project });
    let for_new = |change: &VolumeChange| plan(project_of_new(host, change));
    match request {
        MdsRequest::Catalog(CatalogRequest::Create { source, change, .. }) => {
            for_new(change).map_or(Ok(()), |plan| plan.admit_new(*source, change))
        }
        MdsRequest::VolumeCreate { size, options, .. } => {
            let settings = Settings {
                redundancy: options.redundancy,
                failure_domain: options.failure_domain,
                tier: options.tier,
                chunk_size: options.chunk_size,
                ..Settings::default()
            };
            let change = VolumeChange { settings, ..VolumeChange::default() };
            for_new(&change).map_or(Ok(()), |plan| plan.admit_without_template(VolumeSource::Empty(*size), change))
        }
        MdsRequest::Layer(LayerRequest::ReceiveBegin { base: None, size, marker }) => {
            let encrypted = Encryption::of_marker(marker).map(|encryption| VolumeSource::Encrypted(*size, encryption));
            let source = encrypted.unwrap_or(VolumeSource::Empty(*size));
            let change = VolumeChange::default();
            for_new(&change).map_or(Ok(()), |plan| plan.admit_without_template(source, change))
        }
        MdsRequest::Layer(LayerRequest::ReceiveBegin { base: Some(layer), .. }) => {
            let base = query(meta, ask::layers::Chain(ChainOf::Layer(*layer)));
            plan(base.ok().and_then(|base| host.project_of(base.0.layers[0].volume)))
                .map_or(Ok(()), |plan| plan.check_room())
        }
        MdsRequest::Layer(LayerRequest::CutBegin { members, .. }) => {
            let named = members.iter().take(LIST_MAX).filter(|(_, name)| name.is_some());
            named.filter_map(|(volume, _)| plan(host.project_of(*volume))).try_for_each(|plan| plan.check_room())
        }
        MdsRequest::Catalog(CatalogRequest::Change { volume, change }) => {
            plan(host.project_of(*volume)).map_or(Ok(()), |plan| plan.admit_change(*volume, change))
        }
        MdsRequest::AttributesSet { inode, pairs }
        | MdsRequest::DirectorySnapshot(DirectorySnapshotRequest::SetRedundancy { directory: inode, pairs, .. }) => {
            plan(host.project_of(VolumeId::of_inode(*inode))).map_or(Ok(()), |plan| plan.admit_attributes(pairs))
        }
        _ => Ok(()),
    }
}

fn project_of_new(host: &HostView<'_>, change: &VolumeChange) -> Option<Project> {
    let mut managed = host.projects(Right::Manage);
    if let Some((_, Some(name))) = change.tags.iter().rfind(|(key, _)| key == PROJECT_TAG) {
        managed.retain(|project| project.name == *name);
    }
    managed.pop().filter(|_| managed.is_empty())
}

fn query<R: Request>(meta: &Meta, request: R) -> Verdict<R::Reply> {
    R::read(meta.query(&request.into())?)
}

struct Plan<'a> {
    meta: &'a Meta,
    project: Project,
}

impl Plan<'_> {
    fn record<T: DeserializeOwned + Default>(&self, prefix: &str) -> Verdict<T> {
        let key = format!("{prefix}{}", self.project.name);
        let Some(entry) = query(self.meta, ask::services::Get { key })? else { return Ok(T::default()) };
        cairn_wire::envelope::decode(&entry.value, 1).map_err(|error| self.refusal(&error.to_string()))
    }

    fn is_binding(&self) -> Verdict<bool> {
        Ok(!self.record::<Terms>(TERMS)?.own_settings)
    }

    fn refusal(&self, why: &str) -> MdsError {
        MdsError::Refused(format!("in project `{}`, {why}", self.project.name))
    }

    fn check_room(&self) -> Verdict {
        let refusal = self.record::<Stored>(STORED)?.refusal(&self.project.name, self.project.quota);
        refusal.map_or(Ok(()), |why| Err(MdsError::NoSpace(why)))
    }

    fn admit_new(&self, source: VolumeSource, change: &mut VolumeChange) -> Verdict {
        self.check_room()?;
        if !self.is_binding()? {
            return Ok(());
        }
        self.admit_key(source)?;
        change.template = change.template.take().or_else(|| self.project.templates.first().cloned());
        let present = self.present(change, VolumeDetails::default())?;
        let mut chosen = change.clone();
        // A client copies the encoding and the compression of the root directory into the request.
        let root = query(self.meta, ask::AttributesGet { inode: InodeId::ROOT })?;
        if present.template.redundancy.is_none() && present.template.encoding.is_none() {
            chosen.settings.encoding.take_if(|encoding| root.contains(&("encoding".into(), encoding.to_string())));
        }
        if root.iter().any(|(name, _)| name == COMPRESSION) {
            let inherited = Qos::default().with_compression(Some(Compression::Zstd)).to_tags();
            chosen.tags.retain(|tag| !inherited.contains(tag));
        }
        plans::check(&chosen, &present).map_err(|why| self.refusal(&why))
    }

    fn admit_key(&self, source: VolumeSource) -> Verdict {
        let encryption = match source {
            VolumeSource::Empty(_) => None,
            VolumeSource::Clone(layer) => {
                let origin = query(self.meta, ask::layers::Chain(ChainOf::Layer(layer))).ok();
                origin.and_then(|(chain, _)| Encryption::of_marker(&chain.marker?))
            }
            // The state machine refuses a foreign key as if it did not exist.
            VolumeSource::Encrypted(..) | VolumeSource::EncryptedClone(..) => return Ok(()),
        };
        let owner = Owner { name: self.project.name.clone(), keys: self.project.keys.clone(), has_plan: true };
        key_rule::check(Some(&owner), encryption.map(|it| it.key), None).map_err(MdsError::Refused)
    }

    fn admit_without_template(&self, source: VolumeSource, mut change: VolumeChange) -> Verdict {
        self.admit_new(source, &mut change)?;
        let advice = "each volume has a template, and a received one would have none; import an image instead";
        change.template.map_or(Ok(()), |_| Err(self.refusal(advice)))
    }

    fn admit_change(&self, volume: VolumeId, change: &VolumeChange) -> Verdict {
        if !self.is_binding()? {
            return Ok(());
        }
        let details = query(self.meta, ask::catalog::DetailsAndUse { volumes: vec![volume] })?.remove(0).0;
        plans::check(change, &self.present(change, details)?).map_err(|why| self.refusal(&why))
    }

    fn admit_attributes(&self, pairs: &[(String, String)]) -> Verdict {
        let is_free =
            |(key, value): &(String, String)| key == "encryption" && (value != "none" || self.project.keys.is_empty());
        if pairs.iter().all(is_free) || !self.is_binding()? {
            return Ok(());
        }
        Err(self.refusal("only an administrator changes the redundancy, placement or encryption of files"))
    }

    fn present(&self, change: &VolumeChange, details: VolumeDetails) -> Verdict<Present> {
        let mut present = Present { limits: details.limits, tags: details.tags, ..Present::default() };
        if let Some(name) = change.template.as_ref().filter(|name| self.project.templates.contains(name)) {
            let all = BTreeMap::from_iter(query(self.meta, ask::catalog::Templates)?);
            present.template = all.get(name).copied().unwrap_or_default();
            present.former = details.template.and_then(|name| all.get(&name).copied()).unwrap_or_default();
        }
        for prefix in SELECTING.into_iter().filter(|_| plans::has_free_tags(change)) {
            let mut next = Some(String::new());
            while let Some(after) = next {
                let page =
                    query(self.meta, ask::services::List { prefix: prefix.into(), after, limit: LIST_MAX as u32 })?;
                present.selectors.extend(page.items.iter().flat_map(|entry| plans::selectors(&entry.value)));
                next = page.items.last().filter(|_| !page.is_last).map(|last| last.key.clone());
            }
        }
        Ok(present)
    }
}
