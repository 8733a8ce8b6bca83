//! Projects, and what hosts with limited keys may do. Design: `docs/design/projects.md`.
//!
//! I22: a limited host gets and changes nothing outside its grants. [`rules`] says what each request needs, and
//! [`caller`] decides it. A change is checked when it is applied, by the key that opened its session. A cluster without
//! a key for passes has never had a project, and reads none of these rows.

mod caller;
mod hosts;
mod passes;
mod queries;
mod records;
mod rules;
pub(crate) mod table;
mod volumes;

pub(crate) use passes::end_if_handed_over;
pub use passes::{hide_pass_key, renew_pass_key};
pub use rules::refusal_for_limited_hosts;

use crate::command::Answer;
use crate::state::{Meta, truncated};
use crate::tx::Tx;
use cairn_stdx::planted;
use cairn_types::{ClientId, NameRule, Timestamp};
use cairn_wire::mds::catalog::TAG_SIZE_MAX;
use cairn_wire::mds::projects::{Project, ProjectReply, ProjectRequest, Right};
use cairn_wire::mds::services::Change;
use cairn_wire::mds::{MdsError, MdsReply, MdsRequest};
use cairn_wire::pass::{HostKey, PassRules};
use caller::Caller;

const PROJECTS_MAX: usize = 1024;
const NAME_MAX: usize = 63;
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

    /// True when the change feed may tell the host of this.
    pub fn sees(&self, change: &Change) -> bool {
        match change {
            Change::Volume(volume) | Change::Snapshots(volume) => {
                self.0.may(*volume, Right::Read) || volumes::is_gone(self.0.tx(), *volume)
            }
            Change::Key(key) => records::is_visible(&self.0, key),
            Change::Servers | Change::Config => true,
            Change::Job(_) | Change::Templates | Change::Event(_) | Change::Clients | Change::Encoded(_) => false,
        }
    }
}

impl Meta {
    pub fn view_of(&self, key: HostKey) -> HostView<'_> {
        HostView(Caller::new(self, key))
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
        own_records = records::stamp(caller.key, &mut request);
    }
    let assignment = volumes::plan(&meta.tx, caller.as_ref(), &mut request)?;
    let reply = meta.execute(client, now, request)?;
    volumes::assign(meta, assignment, &reply);
    if let Some(key) = key {
        records::note_writer(&mut meta.tx, key, &own_records, &reply);
    }
    Ok(reply)
}

pub(crate) fn call(meta: &mut Meta, client: ClientId, request: ProjectRequest) -> Answer {
    match request {
        ProjectRequest::Set { project, create } => set(&mut meta.tx, &project, create)?,
        ProjectRequest::Delete { name } => delete(&mut meta.tx, &name)?,
        ProjectRequest::Add { hosts } => hosts::add(&mut meta.tx, &hosts)?,
        ProjectRequest::Redeem { key, name, host } => hosts::redeem(meta, client, key, &name, host)?,
        ProjectRequest::Grant { key, project, right } => hosts::grant(meta, key, project, right)?,
        ProjectRequest::Expel { key } => hosts::expel(meta, key)?,
        ProjectRequest::SetPassKey { key, replace } => passes::set_key(&mut meta.tx, key, replace),
        ProjectRequest::Heard { logs } => {
            let logs = passes::receipted(&meta.tx, logs);
            return meta.nodes().cs_heard(&logs);
        }
        ProjectRequest::List | ProjectRequest::Hosts | ProjectRequest::Passes { .. } => {
            return query(&meta.tx, &request);
        }
    }
    Ok(MdsReply::Done)
}

pub(crate) fn query(tx: &Tx, request: &ProjectRequest) -> Answer {
    match request {
        ProjectRequest::List => Ok(listing(tx, table::projects(tx))),
        ProjectRequest::Hosts => Ok(MdsReply::Project(ProjectReply::Hosts(table::hosts(tx)))),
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

fn set(tx: &mut Tx, project: &Project, create: bool) -> Result<(), MdsError> {
    let Project { name, keys, templates, .. } = project;
    if !NameRule::new(NAME_MAX, "-_.").allows(name) {
        return Err(MdsError::Invalid(format!(
            "the name of a project has 1 to {NAME_MAX} letters, digits and `-_.`, and starts with a letter or a digit"
        )));
    }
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
    tx.put_row(&table::project_key(name), project);
    Ok(())
}

fn delete(tx: &mut Tx, name: &str) -> Result<(), MdsError> {
    table::project(tx, name)?;
    let count = volumes::usage(tx, name).volumes;
    if count > 0 {
        return Err(MdsError::Refused(format!(
            "project `{name}` has {count} volume(s), with those in the trash; delete them, or run `cairn project unassign`"
        )));
    }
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
