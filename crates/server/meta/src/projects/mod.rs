//! Projects, and what hosts with limited keys may do. Design: `docs/design/projects.md`.
//!
//! I22: a limited host gets and changes nothing outside its grants. [`rules`] says what each request needs, and
//! [`caller`] decides it. A change is checked when it is applied, by the key that opened its session. A cluster without
//! a key for passes has never had a project, and reads none of these rows.

mod allowance;
mod caller;
mod dependents;
mod file_queries;
mod files;
#[cfg(test)]
mod fixture_tests;
pub(crate) mod headers;
mod hosts;
mod leases;
pub(crate) mod passes;
mod peers;
mod queries;
mod quota;
mod records;
mod reservations;
mod rules;
pub(crate) mod sessions;
pub(crate) mod table;
pub(crate) mod trees;
mod volumes;

pub use hosts::clear_grants;
pub(crate) use leases::{Holding, is_reconciling, queue_reconcile};
pub(crate) use passes::end_if_handed_over;
pub use passes::{hide_pass_key, renew_pass_key};
pub(crate) use reservations::InodeRange;
pub use rules::refusal_for_limited_hosts;
pub use table::limited_hosts;

use crate::command::Answer;
use crate::state::{Meta, truncated};
use crate::tx::Tx;
use cairn_stdx::planted;
use cairn_types::{ClientId, InodeId, Timestamp, VolumeId};
use cairn_wire::mds::catalog::TAG_SIZE_MAX;
use cairn_wire::mds::projects::{Project, ProjectReply, ProjectRequest, Right};
use cairn_wire::mds::services::Change;
use cairn_wire::mds::small_files::{SmallFileReply, Step};
use cairn_wire::mds::{MdsError, MdsReply, MdsRequest};
use cairn_wire::pass::{HostKey, PassRules};
use caller::Caller;
use leases::ReaderLease;

const PROJECTS_MAX: usize = 1024;
/// Most keys, and most templates, of one project.
const LISTED_MAX: usize = 32;

/// The state as one limited host sees it.
pub struct HostView<'a>(Caller<'a>);

impl HostView<'_> {
    /// As [`Meta::query`].
    ///
    /// # Errors
    /// Also when the host may not ask this.
    pub fn query(&self, request: &MdsRequest) -> Answer {
        queries::answer(&self.0, request)
    }

    /// True for a session that this key has opened. None for one that this server may not have applied yet.
    pub fn owns(&self, client: ClientId) -> Option<bool> {
        (client.0 < self.0.tx().globals.next_client).then(|| self.0.owns(client))
    }

    pub fn may_contest(&self, client: ClientId) -> bool {
        self.0.covers(client, Right::Use)
    }

    /// Decides whether the host may ask this now.
    ///
    /// # Errors
    /// The refusal that the state machine would give.
    pub fn check(&self, request: &MdsRequest) -> Result<(), MdsError> {
        self.0.check(&rules::need(request))
    }

    /// The projects in which the host has at least this right.
    pub fn projects(&self, right: Right) -> Vec<Project> {
        self.0.projects(right)
    }

    /// The project of a volume or a file, if the host may change it.
    pub fn project_of(&self, owner: VolumeId) -> Option<Project> {
        let name = caller::project_of(self.0.tx(), owner)?;
        self.projects(Right::Use).into_iter().find(|project| project.name == name)
    }

    pub fn reads_data(&self, data: VolumeId) -> bool {
        self.0.reads_data(data)
    }

    /// True for an inode on which the host has this right, and for a number under which it may create one.
    pub fn reaches(&self, inode: InodeId, right: Right) -> bool {
        self.0.may_file(inode, right) || reservations::has(&self.0, inode)
    }

    /// The refusal of a call that would change one of these inodes without the right. It must recall no lease.
    pub fn refuse_change(&self, request: &MdsRequest, inodes: &[InodeId]) -> Option<MdsError> {
        let mut existing =
            inodes.iter().filter(|inode| self.0.tx().inode(**inode).is_ok_and(|found| !found.is_hidden()));
        let foreign = existing.find(|inode| !self.0.may_open(VolumeId::of_inode(**inode), Right::Use))?;
        self.check(request).and_then(|()| self.0.check_file(*foreign, Right::Use)).err()
    }

    /// True when the change feed may tell the host of this.
    pub fn sees(&self, change: &Change) -> bool {
        match change {
            Change::Volume(volume) | Change::Snapshots(volume) => {
                self.0.may_open(*volume, Right::Read) || volumes::is_gone(self.0.tx(), *volume)
            }
            Change::Key(key) => records::is_in_feed(&self.0, key),
            Change::Servers | Change::Config => true,
            Change::Job(_) | Change::Templates | Change::Event(_) | Change::Clients | Change::Encoded(_) => false,
        }
    }
}

impl Meta {
    pub fn view_of(&self, key: HostKey) -> HostView<'_> {
        HostView(Caller::new(self, key))
    }

    /// The key that has opened a session, if that is a limited one.
    pub fn limited_key_of(&self, client: ClientId) -> Option<HostKey> {
        self.sessions.get(&client)?.key
    }

    /// What chunk servers must know once the cluster has had a project.
    pub fn pass_rules(&self) -> Option<&PassRules> {
        passes::rules(&self.tx)
    }
}

/// Executes a changing call, if its session may make it, and keeps the projects of volumes in step.
pub(crate) fn execute(meta: &mut Meta, client: ClientId, now: Timestamp, mut request: MdsRequest) -> Answer {
    let key = meta.sessions.get(&client).and_then(|session| session.key);
    let caller = key.filter(|_| !planted!("limited_changes_unchecked")).map(|key| Caller::new(meta, key));
    let mut own_records = Vec::new();
    if let Some(caller) = &caller {
        caller.check(&rules::need(&request))?;
        dependents::check(caller.meta, &request)?;
        own_records = records::stamp(caller.key, &mut request);
    }
    let assignment = volumes::plan(&meta.tx, caller.as_ref(), &mut request)?;
    if let Some(lease) = caller.and_then(|caller| ReaderLease::of(&caller, &request)) {
        lease.prepare(meta, client)?;
    }
    quota::admit(&meta.tx, &request)?;
    records::check_unpublished(meta, &request, key.is_some())?;
    let charges = key.map(|key| allowance::Charges::admit(&meta.tx, key, &request)).transpose()?;
    let affected = quota::affected_volume(&meta.tx, &request);
    let project_before = affected.and_then(|volume| table::project_of(&meta.tx, volume));
    let reply = meta.execute(client, now, request)?;
    volumes::assign(meta, assignment, &reply);
    if let Some(charges) = charges {
        charges.note(&mut meta.tx, &reply);
    }
    for name in project_before.into_iter().chain(affected.and_then(|volume| table::project_of(&meta.tx, volume))) {
        quota::limit_files(meta, &name);
    }
    if let Some(key) = key {
        records::note_writer(&mut meta.tx, key, &own_records, &reply);
        match &reply {
            MdsReply::Lease(grant) => leases::note_holding(&mut meta.tx, grant.volume),
            MdsReply::SmallFile(SmallFileReply::Reserved(first)) => reservations::add(&mut meta.tx, client, *first),
            _ => {}
        }
    }
    Ok(reply)
}

/// Checks one step of a batch when its turn has come, since it may name what an earlier one has created.
pub(crate) fn admit_step(meta: &mut Meta, client: ClientId, step: &Step) -> Result<(), MdsError> {
    let Some(key) = meta.limited_key_of(client) else { return Ok(()) };
    Caller::new(meta, key).check(&rules::of_step(step))?;
    match step {
        Step::Create { inode, .. } if !planted!("limited_host_takes_any_inode") => {
            reservations::take(&mut meta.tx, client, *inode)
        }
        _ => Ok(()),
    }
}

pub(crate) fn call(meta: &mut Meta, client: ClientId, request: ProjectRequest) -> Answer {
    match request {
        ProjectRequest::Set { project, create } => set(meta, &project, create)?,
        ProjectRequest::Delete { name } => delete(meta, &name)?,
        ProjectRequest::Add { hosts } => hosts::add(&mut meta.tx, &hosts)?,
        ProjectRequest::Redeem { key, name, host } => hosts::redeem(meta, client, key, &name, host)?,
        ProjectRequest::Grant { key, project, right } => hosts::grant(meta, key, project, right)?,
        ProjectRequest::Expel { key } => hosts::expel(meta, key)?,
        ProjectRequest::SetPassKey { key, replace } => passes::set_key(&mut meta.tx, key, replace),
        ProjectRequest::Heard { logs } => {
            let logs = passes::receipted(&meta.tx, logs);
            return meta.nodes().cs_heard(&logs);
        }
        ProjectRequest::List
        | ProjectRequest::Hosts
        | ProjectRequest::Passes { .. }
        | ProjectRequest::Rights { .. }
        | ProjectRequest::Dependents { .. }
        | ProjectRequest::Describe { .. }
        | ProjectRequest::Enforced { .. }
        | ProjectRequest::Lagging { .. } => {
            return query(meta, &request);
        }
    }
    Ok(MdsReply::Done)
}

pub(crate) fn query(meta: &Meta, request: &ProjectRequest) -> Answer {
    let tx = &meta.tx;
    match request {
        ProjectRequest::List => Ok(listing(tx, table::projects(tx))),
        ProjectRequest::Describe { name } => {
            let described = (table::project(tx, name)?, volumes::usage(tx, name), table::members(tx, name));
            Ok(MdsReply::Project(ProjectReply::Described(Box::new(described))))
        }
        ProjectRequest::Hosts => Ok(MdsReply::Project(ProjectReply::Hosts(table::hosts(tx)))),
        ProjectRequest::Rights { asked } => peers::rights(meta, None, asked),
        // Nothing is hidden from an administrator.
        ProjectRequest::Dependents { .. } => Ok(MdsReply::Project(ProjectReply::Dependents(Vec::new()))),
        _ => Err(MdsError::Invalid("only a limited host gets passes".into())),
    }
}

fn listing(tx: &Tx, projects: Vec<Project>) -> MdsReply {
    let with_usage = |project: Project| {
        let usage = volumes::usage(tx, &project.name);
        (project, usage)
    };
    MdsReply::Project(ProjectReply::Projects(projects.into_iter().map(with_usage).collect()))
}

fn no_project(name: &str) -> MdsError {
    MdsError::NotFound(format!("project `{}`", truncated(name)))
}

fn set(meta: &mut Meta, project: &Project, create: bool) -> Result<(), MdsError> {
    let tx = &meta.tx;
    let Project { name, keys, templates, .. } = project;
    cairn_wire::mds::projects::check_name(name)?;
    if keys.len().max(templates.len()) > LISTED_MAX || templates.iter().any(|name| name.len() > TAG_SIZE_MAX) {
        return Err(MdsError::Invalid(format!("a project has at most {LISTED_MAX} keys and as many templates")));
    }
    if !create {
        table::project(tx, name)?;
    } else if table::project(tx, name).is_ok() {
        return Err(MdsError::Exists(format!("project `{name}`")));
    } else if table::projects(tx).len() >= PROJECTS_MAX {
        return Err(MdsError::Refused(format!("a cluster has at most {PROJECTS_MAX} projects")));
    } else if tx.pass_rules.is_none() {
        return Err(MdsError::Refused("the first project needs a key for passes".into()));
    }
    let old = table::project(tx, name).unwrap_or_else(|_| Project { name: name.clone(), ..Project::default() });
    trees::replace(meta, &old, project.directory.as_deref())?;
    meta.tx.put_row(&table::project_key(name), project);
    if let Some(root) = trees::root_of(&meta.tx, project).filter(|_| old.quota.is_some() && project.quota.is_none()) {
        crate::directory_quotas::set_bytes(&mut meta.tx, &meta.sessions, root, 0);
    }
    quota::limit_files(meta, name);
    Ok(())
}

fn delete(meta: &mut Meta, name: &str) -> Result<(), MdsError> {
    let project = table::project(&meta.tx, name)?;
    let count = volumes::usage(&meta.tx, name).volumes;
    if count > 0 {
        return Err(MdsError::Refused(format!(
            "project `{name}` has {count} volume(s), with those in the trash; delete them, or run `cairn project unassign`"
        )));
    }
    trees::replace(meta, &project, None)?;
    let tx = &mut meta.tx;
    // A later project of this name must not inherit the grants.
    for mut host in table::hosts(tx) {
        if host.grants.remove(name).is_some() {
            tx.put_row(&table::host_key(host.key), &host);
        }
    }
    tx.delete(&table::project_key(name));
    passes::end(tx, None);
    Ok(())
}
