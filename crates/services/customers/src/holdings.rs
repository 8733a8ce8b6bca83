//! What a project owns.

use crate::{catalog, handle};
use cairn_admin::access::{Scope, tokens, users};
use cairn_admin::projects::{self, Project, Right};
use cairn_admin::{Error, Local, Result, trash, usage};
use cairn_backup::owned::{OwnedBackup, Owner};
use cairn_macros::boxed;
use cairn_objects::admin::UserInfo;
use cairn_wire::mds::VolumeInfo;
use cairn_wire::mds::projects::{KeyState, LimitedHost, PROJECT_TAG};
use serde::Serialize;
use std::path::Path;
use utoipa::ToSchema;

/// One thing of a project.
pub(crate) enum Thing {
    Token {
        id: String,
        name: String,
    },
    User(String),
    /// A client host that writes in no other project.
    Host {
        key: String,
        name: String,
    },
    /// All its LUNs are the project's.
    Target(String),
    Lun {
        target: String,
        lun: u8,
    },
    /// All its namespaces are the project's.
    Subsystem(String),
    Namespace {
        subsystem: String,
        id: u32,
    },
    Export {
        id: String,
        path: String,
    },
    Volume(VolumeInfo),
    Bucket {
        id: String,
        name: String,
    },
    Directory(String),
    Backup(Box<OwnedBackup>),
    S3User(String),
    Key(String),
}

/// One thing that a project owns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = ProjectItem)]
pub struct Item {
    /// What it is, such as `volume`, `bucket`, `S3 user`, `iSCSI target`, `token` or `backup`.
    pub kind: &'static str,
    pub name: String,
}

impl Thing {
    pub fn item(&self) -> Item {
        let (kind, name) = match self {
            Self::Token { name, .. } => ("token", name.clone()),
            Self::User(name) => ("user", name.clone()),
            Self::Host { name, .. } => ("rights of host", name.clone()),
            Self::Target(name) => ("iSCSI target", name.clone()),
            Self::Lun { target, lun } => ("iSCSI LUN", format!("{lun} of {target}")),
            Self::Subsystem(name) => ("NVMe subsystem", name.clone()),
            Self::Namespace { subsystem, id } => ("NVMe namespace", format!("{id} of {subsystem}")),
            Self::Export { path, .. } => ("NFS export", path.clone()),
            Self::Volume(info) if trash::contains(info) => ("volume in the trash", info.volume.0.to_string()),
            Self::Volume(info) => ("volume", info.name.clone()),
            Self::Bucket { name, .. } => ("bucket", name.clone()),
            Self::Directory(path) => ("directory", path.clone()),
            Self::Backup(it) => ("backup", format!("{} of {} on {}", it.backup.id, it.backup.volume, it.target)),
            Self::S3User(name) => ("S3 user", name.clone()),
            Self::Key(name) => ("key", name.clone()),
        };
        Item { kind, name }
    }
}

/// What a project owns and stores now. The figures are bytes before redundancy.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = ProjectHoldings)]
pub struct Holdings {
    pub items: Vec<Item>,
    /// Written to its volumes and their snapshots.
    pub volume_bytes: u64,
    pub file_bytes: u64,
    pub object_bytes: u64,
    pub backup_bytes: u64,
    /// What could not be counted.
    pub warnings: Vec<String>,
}

#[boxed]
pub async fn s3_users(local: &Local, project: &str) -> Result<Vec<UserInfo>> {
    let mut all = catalog(local).list_users().await?;
    all.retain(|user| user.project.as_deref() == Some(project));
    Ok(all)
}

/// The tokens and users, which name the project and would reach a later one of that name.
pub(crate) async fn credentials(local: &Local, project: &str) -> Result<Vec<Thing>> {
    let store = handle(local).store();
    let tag = Scope::of_project(project).tag();
    let tokens = tokens::list(&store).await?.into_iter().filter(|token| token.tag == tag);
    let users = users::list(&store).await?.into_iter().filter(|user| user.project.as_deref() == Some(project));
    let tokens = tokens.map(|token| Thing::Token { id: token.id, name: token.name });
    Ok(tokens.chain(users.map(|user| Thing::User(user.name))).collect())
}

/// The client hosts that write in no other project, also those that have lost their right in this one.
pub(crate) async fn dedicated_hosts(local: &Local, project: &str) -> Result<Vec<LimitedHost>> {
    let mut all = projects::hosts(local).await?;
    all.retain(|host| {
        let writes_elsewhere = host.grants.iter().any(|(name, right)| name != project && *right >= Right::Use);
        host.state == KeyState::Joined && !writes_elsewhere
    });
    Ok(all)
}

/// What serves its volumes and files.
async fn exports(local: &Local, project: &Project, volumes: &[VolumeInfo]) -> Result<Vec<Thing>> {
    let handle = handle(local);
    let ids = std::collections::BTreeSet::from_iter(volumes.iter().map(|info| info.volume.0));
    let mut things = Vec::new();
    for target in cairn_iscsi::config::targets(&handle).await? {
        let own = Vec::from_iter(target.luns.iter().filter(|lun| ids.contains(&lun.volume_id)));
        if !own.is_empty() && own.len() == target.luns.len() {
            things.push(Thing::Target(target.name));
        } else {
            things.extend(own.iter().map(|it| Thing::Lun { target: target.name.clone(), lun: it.lun }));
        }
    }
    for subsystem in cairn_nvme::config::list(&handle).await? {
        let own = Vec::from_iter(subsystem.namespaces.iter().filter(|it| ids.contains(&it.volume_id)));
        if !own.is_empty() && own.len() == subsystem.namespaces.len() {
            things.push(Thing::Subsystem(subsystem.name));
        } else {
            things.extend(own.iter().map(|it| Thing::Namespace { subsystem: subsystem.name.clone(), id: it.id }));
        }
    }
    if let Some(directory) = &project.directory {
        let all = cairn_nfs::config::list(&handle).await?.into_iter();
        let own = all.filter(|export| Path::new(&export.path).starts_with(directory));
        things.extend(own.map(|export| Thing::Export { id: export.id, path: export.path }));
    }
    Ok(things)
}

/// Everything of a project, in an order in which it can be deleted.
pub(crate) async fn things(
    local: &Local,
    project: &Project,
    volumes: Vec<VolumeInfo>,
    s3_users: &[UserInfo],
    backups: Vec<OwnedBackup>,
) -> Result<Vec<Thing>> {
    let mut things = credentials(local, &project.name).await?;
    let hosts = dedicated_hosts(local, &project.name).await?.into_iter();
    let hosts = hosts.filter(|host| host.grants.contains_key(&project.name));
    things.extend(hosts.map(|host| Thing::Host { key: host.key.to_string(), name: host.name }));
    things.extend(exports(local, project, &volumes).await?);
    things.extend(volumes.into_iter().map(Thing::Volume));
    for user in s3_users.iter().filter(|user| !user.buckets.is_empty()) {
        let buckets = catalog(local).list_buckets(Some(&user.name)).await?;
        things.extend(buckets.into_iter().map(|bucket| Thing::Bucket { id: bucket.id, name: bucket.name }));
    }
    things.extend(project.directory.clone().map(Thing::Directory));
    things.extend(backups.into_iter().map(|backup| Thing::Backup(backup.into())));
    things.extend(s3_users.iter().map(|user| Thing::S3User(user.name.clone())));
    Ok(things)
}

#[boxed]
pub async fn of(local: &Local, project: &Project) -> Result<Holdings> {
    let volumes = projects::members(&local.cluster, &project.name).await?;
    let written = usage::sum(&local.cluster, volumes.clone(), PROJECT_TAG).await?;
    let s3_users = s3_users(local, &project.name).await?;
    let found = Owner::read(local, &project.name).await?.backups(local, false).await?;
    let backup_bytes = found.bytes();
    let mut warnings = found.unreachable;
    if written.iter().any(|sum| sum.is_estimate) {
        warnings.push("some volumes could not be counted in time, so their chunks count in full".to_owned());
    }
    Ok(Holdings {
        items: things(local, project, volumes, &s3_users, found.backups).await?.iter().map(Thing::item).collect(),
        volume_bytes: written.iter().map(|sum| sum.allocated).sum(),
        file_bytes: project.files_size,
        object_bytes: s3_users.iter().map(|user| user.usage.bytes).sum(),
        backup_bytes,
        warnings,
    })
}

/// Deletes a project that owns nothing but backups, which stay.
#[boxed]
pub async fn delete_empty(local: &Local, name: &str) -> Result<()> {
    projects::find(&local.cluster, name).await?;
    let mut things = credentials(local, name).await?;
    things.extend(s3_users(local, name).await?.into_iter().map(|user| Thing::S3User(user.name)));
    let advice = match things.first() {
        None => return projects::remove(local, name).await,
        Some(Thing::Token { id, .. }) => format!("run `cairn token delete {id}`"),
        Some(_) => "delete that".to_owned(),
    };
    let Item { kind, name: other } = things[0].item();
    Err(Error::Refused(format!("the {kind} {other} is limited to project `{name}`; {advice} first, or add --purge")))
}
