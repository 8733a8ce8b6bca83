//! Projects, and the rights of client hosts in them. Design: `docs/design/projects.md`.

use crate::key_rule;
use crate::nodes::{self, ClusterNode};
use crate::plans::{self, Stored, Terms};
use crate::{Error, Local, Result, attributes, directories, keys, settings, table, templates, volumes};
use cairn_client::LocalClient;
use cairn_export::Cluster;
use cairn_macros::boxed;
use cairn_service::Batch;
use cairn_types::{InodeId, VolumeId};
use cairn_wire::mds::ask;
use cairn_wire::mds::catalog::{CatalogRequest, VolumeChange};
use cairn_wire::mds::encryption::KEY_TAG;
pub use cairn_wire::mds::projects::Right;
use cairn_wire::mds::projects::{self as wire, KeyState, LimitedHost, PROJECT_TAG, ProjectRequest, ProjectUsage};
use cairn_wire::mds::{Attr, MdsError, MdsReply, MdsRequest, VolumeInfo};
use cairn_wire::pass::{HostKey, PassKey};
use futures::{StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use utoipa::ToSchema;

const READS_IN_FLIGHT_MAX: usize = 32;
const ENFORCEMENT_PAUSE: std::time::Duration = std::time::Duration::from_millis(100);
const ENFORCEMENT_POLLS_MAX: usize = 100;
/// The passes of all hosts end when a volume leaves its project, so any key has that floor.
const ANY_HOST: HostKey = HostKey([0; 32]);

/// The metadata servers put this before the purpose of each session of a client host.
pub const LIMITED_PURPOSE: &str = "limited ";

/// The rights of a host, by the name of the project.
pub type Grants = BTreeMap<String, Right>;

/// A set of volumes and files to which hosts and tokens can be limited. Its volumes have the tag `cairn.project`.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct Project {
    pub name: String,
    /// The limit of `size` and `files_size` together, in bytes.
    pub quota: Option<u64>,
    /// The number of its volumes, with those in the trash.
    pub volumes: u64,
    /// The sum of their sizes, in bytes.
    pub size: u64,
    /// The path of the directory that holds its files.
    pub directory: Option<String>,
    /// The number of files and directories below it.
    pub files: u64,
    /// Their allocated bytes, before redundancy.
    pub files_size: u64,
    /// The names of the encryption keys that it may use, the default first. A deleted key is shown by its id.
    pub keys: Vec<String>,
    /// The templates that its hosts and tokens may use. The first is the default.
    pub templates: Vec<String>,
    /// Its hosts and tokens choose placement, limits and tags freely, and get no default template or key.
    #[schema(required = false)]
    pub own_settings: bool,
    /// The bytes of its volumes with their snapshots, files, objects and backups, at the last sample for billing.
    pub stored: Option<u64>,
}

impl Project {
    /// The bytes that count against its quota: what it has reserved or what it stores, whichever is more.
    pub fn used(&self) -> u64 {
        self.size.saturating_add(self.files_size).max(self.stored.unwrap_or(0))
    }
}

/// A change to a project. Absent fields stay as they are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ProjectUpdate {
    /// The limit of its volumes' sizes and its files' data in bytes, or 0 for none.
    pub quota: Option<u64>,
    /// An empty directory for its files, which is created if it is missing. An empty text stands for none.
    pub directory: Option<String>,
    /// The encryption keys that its hosts and tokens may use. The first is the default.
    pub keys: Option<Vec<String>>,
    /// The templates that its hosts and tokens may use. The first is the default.
    pub templates: Option<Vec<String>>,
    /// Lets its hosts and tokens choose placement, limits and tags freely.
    pub own_settings: Option<bool>,
}

#[boxed]
pub(crate) async fn call(client: &LocalClient, request: ProjectRequest) -> Result<MdsReply> {
    Ok(client.call(MdsRequest::Project(request)).await?)
}

async fn stored(local: &Local) -> Result<Vec<(wire::Project, ProjectUsage)>> {
    Ok(local.client.ask(ask::projects::List).await?)
}

/// The directory of a project that has this name in `parent`. Nothing can replace it, so clones and restores fill it.
#[boxed]
pub async fn directory_at(local: &Local, parent: InodeId, name: &[u8]) -> Result<Option<Attr>> {
    let found = match local.client.ask(ask::Lookup { parent, name: name.to_vec() }).await {
        Err(MdsError::Posix(_)) => return Ok(None),
        found => found?,
    };
    for path in stored(local).await?.into_iter().filter_map(|(project, _)| project.directory) {
        let names = directories::names_of(&path)?;
        if path.as_bytes().ends_with(name) && directories::walk(local, &names, false).await?.inode == found.inode {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

/// One project, with its volumes' ids.
#[boxed]
pub async fn find(cluster: &Cluster, name: &str) -> Result<(wire::Project, ProjectUsage, Vec<VolumeId>)> {
    Ok(cluster.ask(ask::projects::Describe { name: name.to_owned() }).await?)
}

/// The volumes of a project, with those in the trash.
#[boxed]
pub async fn members(cluster: &Cluster, name: &str) -> Result<Vec<VolumeInfo>> {
    let read = async |id: VolumeId| match cluster.volume(&id.0.to_string()).await {
        Err(error) if error.is_not_found() => Ok(None),
        found => found.map(Some),
    };
    let ids = futures::stream::iter(find(cluster, name).await?.2);
    let found: Vec<_> = ids.map(read).buffered(READS_IN_FLIGHT_MAX).try_collect().await?;
    Ok(found.into_iter().flatten().collect())
}

async fn describe(local: &Local, project: wire::Project, usage: ProjectUsage) -> Result<Project> {
    let wire::Project { name, quota, keys: ids, templates, directory } = project;
    let ProjectUsage { volumes, size, files, files_size } = usage;
    let mut keys = Vec::new();
    for id in ids.iter().map(ToString::to_string) {
        keys.push(match keys::find(local, &id).await {
            Err(error) if error.is_not_found() => id,
            found => found?.name,
        });
    }
    let own_settings = plans::terms(&local.cluster, &name).await?.own_settings;
    let mut stored = None;
    if !local.client.trust().is_limited() {
        stored = table::get::<Stored>(&local.cluster, plans::stored_key(&name)).await?.map(|it| it.total());
    }
    Ok(Project { name, quota, volumes, size, directory, files, files_size, keys, templates, own_settings, stored })
}

/// All projects by name. A client host gets those in which it has a right.
#[boxed]
pub async fn list(local: &Local) -> Result<Vec<Project>> {
    let all = futures::stream::iter(stored(local).await?);
    all.map(|(project, usage)| describe(local, project, usage)).buffered(READS_IN_FLIGHT_MAX).try_collect().await
}

#[boxed]
pub async fn get(local: &Local, name: &str) -> Result<Project> {
    let (project, usage, _) = find(&local.cluster, name).await?;
    describe(local, project, usage).await
}

/// The start of the keys of all records that end with a project, apart from its terms and its usage.
pub fn owned_prefix(name: &str) -> String {
    format!("projects/owned/{name}/")
}

#[boxed]
pub async fn create(local: &Local, name: &str, settings: ProjectUpdate) -> Result<Project> {
    wire::check_name(name)?;
    let all = stored(local).await?;
    if all.iter().any(|(project, _)| project.name == name) {
        return Err(MdsError::Exists(format!("project `{name}`")).into());
    }
    set_pass_key(local, all.is_empty()).await?;
    // These come first, because a project without terms has no plan, and a deletion may have been interrupted.
    forget(local, name).await?;
    let terms = Terms { id: crate::access::new_id(), own_settings: settings.own_settings == Some(true) };
    keys::store(local)
        .commit(Batch::new().expect(plans::terms_key(name), 0).put(plans::terms_key(name), &terms))
        .await?;
    save(local, wire::Project { name: name.to_owned(), ..Default::default() }, settings, true).await
}

#[boxed]
pub async fn update(local: &Local, name: &str, update: ProjectUpdate) -> Result<Project> {
    save(local, find(&local.cluster, name).await?.0, update, false).await
}

async fn forget(local: &Local, name: &str) -> Result<()> {
    let owned = table::all(&local.cluster, &owned_prefix(name)).await?.into_iter().map(|entry| entry.key);
    let all = Vec::from_iter(owned.chain([plans::stored_key(name), plans::terms_key(name)]));
    for some in all.chunks(cairn_wire::mds::services::TRANSACTION_ITEMS_MAX) {
        keys::store(local).commit(some.iter().fold(Batch::new(), Batch::delete)).await?;
    }
    Ok(())
}

#[boxed]
async fn save(local: &Local, mut project: wire::Project, update: ProjectUpdate, create: bool) -> Result<Project> {
    let changes_keys = update.keys.is_some() || update.directory.is_some() || update.own_settings == Some(false);
    project.quota = update.quota.or(project.quota).filter(|quota| *quota > 0);
    if let Some(names) = update.keys {
        project.keys.clear();
        for name in names {
            project.keys.push(keys::id_of(local, &name).await?);
        }
    }
    if let Some(names) = update.templates {
        for name in &names {
            templates::get(&local.cluster, name).await?;
        }
        project.templates = names;
    }
    let name = project.name.clone();
    if let Some(path) = &update.directory {
        project.directory = if path.is_empty() { None } else { Some(directories::normalized(path)?) };
    }
    let directory = project.directory.clone();
    let quota = project.quota;
    let default = directory.clone().zip(project.keys.first().copied());
    let mut terms = plans::terms(&local.cluster, &name).await?;
    let was_free = terms.own_settings;
    terms.own_settings = update.own_settings.unwrap_or(was_free);
    if changes_keys {
        let owner = key_rule::Owner { name: name.clone(), keys: project.keys.clone(), has_plan: !terms.own_settings };
        let volumes = if create { Vec::new() } else { members(&local.cluster, &name).await? };
        let volumes = Vec::from_iter(volumes.iter().map(|info| info.volume));
        key_rule::check_holdings(local, &owner, &volumes, directory.as_deref()).await?;
    }
    let request = ProjectRequest::Set { project, create };
    match (call(&local.client, request.clone()).await, directory) {
        // The directory is checked last, so a request that is refused for another reason creates none.
        (Err(error), Some(path)) if error.is_not_found() => {
            directories::walk(local, &directories::names_of(&path)?, true).await?;
            call(&local.client, request).await?
        }
        (outcome, _) => outcome?,
    };
    let store = keys::store(local);
    if terms.own_settings != was_free {
        store.commit(Batch::new().put(plans::terms_key(&name), &terms)).await?;
    }
    tell_gateways(local).await?;
    if let Some(stored) = store.get::<Stored>(&plans::stored_key(&name)).await?.filter(|it| it.value.quota != quota) {
        store.commit(Batch::new().put(stored.key, &Stored { quota, ..stored.value })).await?;
    }
    if let Some((path, key)) = default.filter(|_| changes_keys && !terms.own_settings) {
        let refused = |why| Error::Refused(format!("the files in {path} do not get the project's key: {why}"));
        encrypt_directory(local, &path, key.to_string()).await.map_err(|why| Error::Partial(refused(why).into()))?;
    }
    get(local, &name).await
}

/// The S3 gateways remember the keys of projects until their catalog changes.
async fn tell_gateways(local: &Local) -> Result<()> {
    keys::store(local).commit(Batch::new().put(cairn_records::s3::GENERATION, &crate::locks::Mark {})).await?;
    Ok(())
}

async fn encrypt_directory(local: &Local, path: &str, key: String) -> Result<()> {
    let inode = directories::walk(local, &directories::names_of(path)?, false).await?.inode;
    let pair = ("encryption".to_owned(), key);
    if local.client.ask(ask::AttributesGet { inode }).await?.contains(&pair) {
        return Ok(());
    }
    attributes::set(local, inode, path, vec![pair], false, &mut Default::default()).await
}

/// Deletes a project that has no volumes or files, and the rights in it. The caller has made sure that no token or
/// user names it, since those would reach a later project of that name.
#[boxed]
pub async fn remove(local: &Local, name: &str) -> Result<()> {
    call(&local.client, ProjectRequest::Delete { name: name.to_owned() }).await?;
    forget(local, name).await?;
    tell_gateways(local).await
}

/// Gives a project the restored volumes that it had, with whichever keys they had there.
#[boxed]
pub async fn take_back(local: &Local, project: &str, restored: &[VolumeId]) -> Result<()> {
    for &volume in restored {
        let tags = vec![(PROJECT_TAG.to_owned(), Some(project.to_owned()))];
        let change = VolumeChange { tags, ..VolumeChange::default() };
        local.cluster.call(MdsRequest::Catalog(CatalogRequest::Change { volume, change })).await?;
    }
    Ok(())
}

/// Moves the named volumes, and those that have all `tags`, into a project or out of theirs. Returns their names.
/// Without `force`, it takes none from a client host that has it open.
#[boxed]
pub async fn assign(
    local: &Local,
    project: Option<&str>,
    names: &[String],
    tags: &[String],
    force: bool,
) -> Result<Vec<String>> {
    let cluster = &local.cluster;
    if let Some(name) = project {
        get(local, name).await?;
    }
    let mut chosen = Vec::new();
    for name in names {
        chosen.push(cluster.volume(name).await?);
    }
    if !tags.is_empty() {
        let wanted = Vec::from_iter(tags.iter().map(|tag| settings::split_tag(tag)));
        let (infos, details) = volumes::list(cluster).await?;
        for (info, details) in infos.into_iter().zip(details) {
            if settings::has_tags(&wanted, |key| details.tags.get(key).map(String::as_str)) {
                chosen.push(info);
            }
        }
        if chosen.len() == names.len() {
            return Err(Error::NotFound(format!("no volume has the tag {}", tags.join(" and "))));
        }
    }
    // The hosts of a project can write to its volumes.
    for info in chosen.iter().filter(|info| project.is_some() && volumes::is_internal(&info.name)) {
        volumes::check_not_internal(&info.name, "given to a project")?;
    }
    let before = cluster.details(&Vec::from_iter(chosen.iter().map(|info| info.volume))).await?;
    let mut takes_away = false;
    for (info, details) in chosen.iter().zip(before) {
        if details.tags.get(PROJECT_TAG).is_some_and(|old| Some(old.as_str()) != project) {
            takes_away = true;
            if !force {
                check_no_client_holds(local, info).await?;
            }
        }
    }
    let mut done = Vec::new();
    for info in chosen {
        let tags = vec![(PROJECT_TAG.to_owned(), project.map(str::to_owned))];
        let changed = volumes::set(cluster, info.volume, VolumeChange { tags, ..VolumeChange::default() }).await;
        changed.map_err(|error| if done.is_empty() { error } else { Error::Partial(error.into()) })?;
        done.push(info.name);
    }
    if takes_away {
        await_enforcement(local, ANY_HOST).await?;
    }
    Ok(done)
}

/// As [`volumes::set_and_warn`]. A change of the project's tag gets the checks of [`assign`].
#[boxed]
pub async fn change_volume(local: &Local, info: &VolumeInfo, change: VolumeChange) -> Result<Vec<String>> {
    let takes_away = leaves_project(local, info, &change).await?;
    if takes_away {
        check_no_client_holds(local, info).await?;
    }
    let warnings = volumes::set_and_warn(&local.cluster, info, change).await?;
    if takes_away {
        await_enforcement(local, ANY_HOST).await?;
    }
    Ok(warnings)
}

async fn leaves_project(local: &Local, info: &VolumeInfo, change: &VolumeChange) -> Result<bool> {
    let Some((_, wanted)) = change.tags.iter().rfind(|(key, _)| key == PROJECT_TAG) else { return Ok(false) };
    let details = local.cluster.details(&[info.volume]).await?;
    let present = details.first().and_then(|details| details.tags.get(PROJECT_TAG));
    Ok(present.is_some() && present != wanted.as_ref())
}

#[boxed]
async fn check_no_client_holds(local: &Local, info: &VolumeInfo) -> Result<()> {
    let Some((holder, _)) = info.holder else { return Ok(()) };
    let sessions = crate::cluster::stat(&local.client).await?.clients;
    if !sessions.iter().any(|session| session.client == holder && session.purpose.starts_with(LIMITED_PURPOSE)) {
        return Ok(());
    }
    let text = format!(
        "volume {} is in use by {}, which would lose all its volumes unless it may still use this one; close it \
         there, or give --force to `cairn project assign` or `unassign`",
        info.name,
        crate::clients::describe(&local.client, holder).await
    );
    Err(Error::InUse { holder, text })
}

/// The ids of the keys that encrypt volumes of a project, and that it does not list.
#[boxed]
pub async fn missing_keys(local: &Local, name: &str) -> Result<BTreeSet<String>> {
    let (_, mut all) = volumes::list(&local.cluster).await?;
    all.retain(|details| details.tags.get(PROJECT_TAG).is_some_and(|project| project == name));
    let mut used = BTreeSet::new();
    used.extend(all.into_iter().filter_map(|mut details| details.tags.remove(KEY_TAG)));
    for (project, _) in stored(local).await?.iter().filter(|(project, _)| project.name == name) {
        for id in &project.keys {
            used.remove(&id.to_string());
        }
    }
    Ok(used)
}

pub fn parse_right(name: &str) -> Result<Right> {
    let known = [Right::Read, Right::Use, Right::Manage].into_iter().find(|right| right.name() == name);
    known.ok_or_else(|| Error::Invalid(format!("`{name}` is not a right; choose read, use or manage")))
}

/// Sets rights of a client host, or takes them away. It returns when the chunk servers enforce that.
#[boxed]
pub async fn grant(local: &Local, node: &str, changes: Vec<(String, Option<Right>)>) -> Result<ClusterNode> {
    let node = nodes::find(local, node).await?;
    let Some(key) = node.limited_key() else {
        return Err(Error::Refused(format!(
            "host {} is an administrator for the life of its key; expel it, and invite it with --role client",
            node.name
        )));
    };
    for (project, _) in &changes {
        get(local, project).await?;
    }
    let before =
        hosts(local).await?.into_iter().find(|host| host.key == key).map(|host| host.grants).unwrap_or_default();
    let takes_away = changes.iter().any(|(project, right)| right.is_none() || right.as_ref() < before.get(project));
    for (project, right) in changes {
        call(&local.client, ProjectRequest::Grant { key, project, right }).await?;
    }
    if takes_away {
        await_enforcement(local, key).await?;
    }
    nodes::find(local, &node.key).await
}

/// Waits until no chunk server that may be running honors the ended passes of a host.
#[boxed]
pub(crate) async fn await_enforcement(local: &Local, key: HostKey) -> Result<()> {
    let mut lagging = Vec::new();
    for _ in 0..ENFORCEMENT_POLLS_MAX {
        lagging = local.client.ask(ask::projects::Lagging { key }).await?;
        if lagging.is_empty() {
            return Ok(());
        }
        tokio::time::sleep(ENFORCEMENT_PAUSE).await;
    }
    let servers = Vec::from_iter(lagging.iter().map(ToString::to_string)).join(", ");
    Err(Error::Partial(Box::new(Error::Refused(format!(
        "the right has ended, but {servers} could not be told; a chunk server that is cut off and still runs \
         may honor it until it reconnects or is stopped"
    )))))
}

/// The keys of client hosts, with those that are invited or expelled.
#[boxed]
pub async fn hosts(local: &Local) -> Result<Vec<LimitedHost>> {
    Ok(local.client.ask(ask::projects::Hosts).await?)
}

/// The projects in which this host has at least this right. None for a host with full access.
#[boxed]
pub async fn own(local: &Local, right: Right) -> Result<Option<Vec<String>>> {
    if !local.client.trust().is_limited() {
        return Ok(None);
    }
    let grants = hosts(local).await?.pop().map(|host| host.grants).unwrap_or_default();
    Ok(Some(grants.into_iter().filter(|(_, granted)| *granted >= right).map(|(name, _)| name).collect()))
}

pub(crate) fn host_key(fingerprint: &str) -> HostKey {
    HostKey::parse(fingerprint).expect("a fingerprint has 64 digits")
}

/// An expelled administrator may know the key of the passes, and the tokens of open invitations.
pub(crate) async fn replace_secrets(local: &Local) -> Result<()> {
    if stored(local).await?.is_empty() {
        return Ok(());
    }
    // Its links must be closed before the new key is sent.
    tokio::time::sleep(cairn_client::roster::PERIOD * 3 / 2).await;
    set_pass_key(local, true).await?;
    for host in hosts(local).await?.into_iter().filter(|host| matches!(host.state, KeyState::Invited(_))) {
        call(&local.client, ProjectRequest::Expel { key: host.key }).await?;
    }
    Ok(())
}

async fn set_pass_key(local: &Local, replace: bool) -> Result<()> {
    let key = PassKey(cairn_env_real::random_bytes());
    call(&local.client, ProjectRequest::SetPassKey { key, replace }).await.map(drop)
}
