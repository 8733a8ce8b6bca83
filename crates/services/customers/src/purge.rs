//! Ends a customer. Design: `docs/design/projects.md#the-end-of-a-project`.
//!
//! Each run finds what is left, and the project goes last, so a run can be repeated.

use crate::holdings::{self, Item, Thing};
use crate::{catalog, handle};
use cairn_admin::access::{Scope, tokens, users};
use cairn_admin::dependents::{self, Dependent, Operation};
use cairn_admin::destruction::Consent;
use cairn_admin::projects::{self, Project};
use cairn_admin::snapshot_protection::{self, Protected};
use cairn_admin::{Error, Local, Result, directories, directory_snapshots, inheritance, jobs, keys, trash, volumes};
use cairn_backup::owned::{OwnedBackup, Owner};
use cairn_backup::requests::Deletion;
use cairn_macros::boxed;
use cairn_objects::Objects;
use cairn_objects::admin::UserChange;
use cairn_objects::feeds::{EndpointInfo, EndpointKind};
use cairn_s3::direct::BucketAccess;
use cairn_service::{Batch, Record};
use cairn_wire::mds::projects::PROJECT_TAG;
use cairn_wire::mds::{Severity, VolumeInfo, ask};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;
use utoipa::ToSchema;

const BACKUPS_PER_REQUEST: usize = 1000;
/// So many lines fit a record.
const UNREACHED_MAX: usize = 100;
const PAUSE: Duration = Duration::from_millis(200);
/// It gives up when its jobs have neither run nor ended for so many pauses.
const IDLE_PAUSES_MAX: u32 = 150;

/// The outcome of a purge, or in a dry run what it would be.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
#[schema(as = ProjectPurge)]
pub struct Outcome {
    pub destroyed: Vec<Item>,
    /// What could not be destroyed now, each with the reason. The project then stays, and the purge can be repeated.
    pub failed: Vec<String>,
    /// Copies and secrets that no purge reaches.
    pub beyond_reach: Vec<String>,
}

impl Outcome {
    /// Fails unless the project is gone, or would be.
    pub fn check(&self, name: &str) -> Result<()> {
        let Some(first) = self.failed.first() else { return Ok(()) };
        let count = self.failed.len();
        Err(Error::Refused(format!("project `{name}` stays, because {count} thing(s) could not be destroyed: {first}")))
    }
}

/// What an unfinished purge has found beyond its reach. A later run could not, because the volumes are gone.
#[derive(Serialize, Deserialize)]
struct Unreached {
    lines: Vec<String>,
}

impl Record for Unreached {}

fn unreached_key(project: &str) -> String {
    format!("{}unreached", projects::owned_prefix(project))
}

/// All that a purge would destroy.
pub struct Plan {
    project: Project,
    owner: Owner,
    things: Vec<Thing>,
    dedicated_hosts: Vec<String>,
    /// Machines outside the project that use its volumes. They stop the purge before it begins.
    obstacles: Vec<String>,
    unreachable: Vec<String>,
    beyond_reach: Vec<String>,
}

impl Plan {
    #[boxed]
    pub async fn new(local: &Local, name: &str) -> Result<Self> {
        let project = projects::get(local, name).await?;
        let volumes = projects::members(&local.cluster, name).await?;
        let owner = Owner::read(local, name).await?;
        let found = owner.backups(local, true).await?;
        let mut beyond_reach = copies(local, name, &volumes).await?;
        let above = BTreeSet::from_iter(found.containing.iter().map(|it| (&it.backup.volume, &it.target)));
        beyond_reach.extend(above.iter().map(|(path, target)| format!("its files in backups of {path} on {target}")));
        let s3_users = holdings::s3_users(local, name).await?;
        let endpoints = catalog(local).list_endpoints().await?;
        beyond_reach.extend(s3_users.iter().flat_map(|user| left_at_endpoints(&endpoints, &user.name, &user.buckets)));
        let mut things = holdings::things(local, &project, volumes, &s3_users, found.backups).await?;
        let (own_keys, shared_keys) = keys_of(local, name).await?;
        things.extend(own_keys.into_iter().map(Thing::Key));
        beyond_reach.extend(shared_keys.iter().map(|key| format!("key {key} stays, because others use it too")));
        let earlier = handle(local).store().get::<Unreached>(&unreached_key(name)).await?;
        beyond_reach.extend(earlier.into_iter().flat_map(|stored| stored.value.lines));
        let mut plan = Self {
            project,
            owner,
            things,
            dedicated_hosts: holdings::dedicated_hosts(local, name).await?.into_iter().map(|it| it.name).collect(),
            obstacles: Vec::new(),
            unreachable: found.unreachable,
            beyond_reach: Vec::from_iter(BTreeSet::from_iter(beyond_reach)),
        };
        let mut obstacles = Vec::new();
        for thing in &plan.things {
            if let Thing::Volume(info) = thing {
                obstacles.extend(plan.obstacles_of(local, info).await?);
            }
        }
        plan.obstacles = obstacles;
        Ok(plan)
    }

    /// `objects` is this process as a guest of the S3 store.
    #[boxed]
    pub async fn dry_run(self, objects: &Objects) -> Outcome {
        let failed = [self.obstacles, self.unreachable].concat();
        let mut outcome = Outcome { destroyed: Vec::new(), failed, beyond_reach: self.beyond_reach };
        for thing in &self.things {
            let result = match thing {
                Thing::Bucket { name, .. } => access(objects, name).check_unlocked().await,
                _ => Ok(()),
            };
            outcome.record(thing, result.map_err(|error| Error::Refused(error.to_string())));
        }
        outcome
    }

    async fn obstacles_of(&self, local: &Local, info: &VolumeInfo) -> Result<Vec<String>> {
        let mut all = dependents::of(&local.cluster, info).await?;
        all.retain(|dependent| match dependent {
            Dependent::Lun { .. } | Dependent::Namespace { .. } => false,
            Dependent::Attachment { host, .. } | Dependent::Guest { host, .. } => !self.dedicated_hosts.contains(host),
            other => other.forbids(Operation::Delete, info.holder.is_some()),
        });
        let name = &info.name;
        let text = |it: &Dependent| format!("volume {name} {}; {}", it.describe(), it.way_out(name, Operation::Delete));
        Ok(all.iter().map(text).collect())
    }

    /// `objects` is this process as a guest of the S3 store.
    #[boxed]
    pub async fn run(self, local: &Local, objects: &Objects, consent: Consent) -> Result<Outcome> {
        let name = &self.project.name;
        if let Some(first) = self.obstacles.first() {
            return Err(Error::Used(format!("{first}. Nothing was deleted; --dry-run lists all that is in the way")));
        }
        let mut counts = BTreeMap::<_, usize>::new();
        self.things.iter().for_each(|thing| *counts.entry(thing.item().kind).or_default() += 1);
        let losses = counts.into_iter().map(|(kind, count)| format!("{count} x {kind}"));
        consent.check(format!("purging project {name}"), losses)?;
        let unreached = Unreached { lines: self.beyond_reach.iter().take(UNREACHED_MAX).cloned().collect() };
        handle(local).store().commit(Batch::new().put(unreached_key(name), &unreached)).await?;
        self.stop_work(local).await?;
        let mut outcome =
            Outcome { failed: self.unreachable.clone(), beyond_reach: self.beyond_reach.clone(), ..Outcome::default() };
        let is_late = |thing: &&Thing| matches!(thing, Thing::Backup(_) | Thing::S3User(_) | Thing::Key(_));
        for thing in self.things.iter().filter(|thing| !is_late(thing)) {
            outcome.record(thing, self.destroy(local, objects, thing).await);
        }
        // A policy may have made more until their volumes were gone.
        self.stop_work(local).await?;
        self.delete_backups(local, &mut outcome).await?;
        // A later run finds the backups of buckets by their users.
        for thing in self.things.iter().filter(is_late) {
            if !outcome.failed.is_empty() || matches!(thing, Thing::Backup(_)) {
                continue;
            }
            match (thing, self.destroy(local, objects, thing).await) {
                (Thing::Key(key), Err(Error::Used(why))) => {
                    outcome.beyond_reach.push(format!("key {key} stays: {why}"))
                }
                (Thing::Key(key), Ok(())) => {
                    outcome.record(thing, Ok(()));
                    outcome.beyond_reach.push(format!("the secret of key {key}: destroy it wherever it is kept"));
                }
                (_, result) => outcome.record(thing, result),
            }
        }
        if outcome.failed.is_empty() {
            self.finish(local, outcome.destroyed.len()).await.map_err(|error| Error::Partial(error.into()))?;
        }
        Ok(outcome)
    }

    async fn stop_work(&self, local: &Local) -> Result<()> {
        self.owner.note_present(local).await?;
        for thing in &self.things {
            if let Thing::S3User(user) = thing {
                catalog(local).update_user(user, UserChange { disabled: Some(true), ..UserChange::default() }).await?;
            }
        }
        let running = self.owner.jobs(local, false).await?;
        for id in &running {
            // It fails for a job that has just ended, and `wait` finds any other.
            let _ = jobs::cancel_any(local, *id).await;
        }
        wait(local, &running).await.map(drop)
    }

    async fn destroy(&self, local: &Local, objects: &Objects, thing: &Thing) -> Result<()> {
        let handle = handle(local);
        match thing {
            Thing::Token { id, .. } => tokens::delete(&handle.store(), Batch::new(), id).await?,
            Thing::User(name) => users::delete(&handle.store(), Batch::new(), name).await?,
            Thing::Host { key, .. } => {
                drop(projects::grant(local, key, vec![(self.project.name.clone(), None)]).await?)
            }
            Thing::Target(name) => cairn_iscsi::config::delete_target(&handle, name, true).await?,
            Thing::Lun { target, lun } => cairn_iscsi::config::delete_lun(&handle, target, *lun).await?,
            Thing::Subsystem(name) => cairn_nvme::config::delete(&handle, name, true).await?,
            Thing::Namespace { subsystem, id } => {
                drop(cairn_nvme::config::remove_namespace(&handle, subsystem, *id).await?)
            }
            Thing::Export { id, .. } => cairn_nfs::config::remove(&handle, id).await?,
            Thing::Volume(info) => self.delete_volume(local, info).await?,
            Thing::Bucket { id, name } => {
                // A later run finds the host only by its bucket.
                if catalog(local).refresh().await?.settings().await?.reserves(name) {
                    catalog(local).remove_website_host(name).await?;
                }
                access(objects, name)
                    .delete_bucket(Some(id), Consent::Given)
                    .await
                    .map_err(|error| Error::Refused(error.to_string()))?;
            }
            Thing::Directory(path) => {
                let all = directory_snapshots::list(local, None).await?;
                for snapshot in all.iter().filter(|snapshot| Path::new(&snapshot.path).starts_with(path)) {
                    directory_snapshots::delete(local, snapshot.id).await?;
                }
                directories::clear(local, path).await?;
            }
            Thing::S3User(name) => catalog(local).delete_user(name, None).await?,
            Thing::Key(name) => {
                let among_objects = async |key: &_| catalog(local).key_user(key, async { Ok(objects.clone()) }).await;
                self.release_directory(local).await?;
                keys::delete(local, name, among_objects).await?;
            }
            Thing::Backup(_) => unreachable!("backups are deleted together"),
        }
        Ok(())
    }

    async fn delete_volume(&self, local: &Local, planned: &VolumeInfo) -> Result<()> {
        let cluster = &local.cluster;
        let id = planned.volume.0.to_string();
        // The user may have taken long to confirm.
        let info = cluster.volume(&id).await?;
        if cluster.details(&[info.volume]).await?.remove(0).tags.get(PROJECT_TAG) != Some(&self.project.name) {
            return Err(Error::Refused("it has left the project".to_owned()));
        }
        if let Some(obstacle) = self.obstacles_of(local, &info).await?.pop() {
            return Err(Error::Used(obstacle));
        }
        let snapshots = cluster.snapshots(Some(info.volume)).await?;
        let protected = Protected::read(cluster, Some(info.volume)).await?;
        for snapshot in snapshots.iter().filter(|snapshot| protected.contains(snapshot)) {
            snapshot_protection::unprotect(local, &Scope::ALL, snapshot).await?;
        }
        if trash::contains(&info) {
            return trash::purge(local, &trash::find(local, &Scope::ALL, &id).await?).await;
        }
        // A gateway or a host that has just lost the volume gives its lease back a moment later.
        for _ in 0..IDLE_PAUSES_MAX {
            if cluster.volume(&id).await?.holder.is_none() {
                break;
            }
            tokio::time::sleep(PAUSE).await;
        }
        volumes::remove(local, &info, &snapshots).await
    }

    async fn delete_backups(&self, local: &Local, outcome: &mut Outcome) -> Result<()> {
        let owner = Owner::read(local, &self.project.name).await?;
        // A deletion removes the manifests first, so no search finds what an earlier run has left to its jobs.
        if let Err(error) = wait(local, &owner.jobs(local, true).await?).await {
            outcome.failed.push(format!("backups: {error}"));
        }
        let found = owner.backups(local, true).await?;
        outcome.failed.extend(found.unreachable.into_iter().filter(|why| !self.unreachable.contains(why)));
        let of_targets = found.backups.chunk_by(|one, other| one.target == other.target);
        for some in of_targets.flat_map(|all| all.chunks(BACKUPS_PER_REQUEST)) {
            match delete_from_target(local, some).await {
                Ok(()) => outcome.destroyed.extend(some.iter().map(|it| Thing::Backup(it.clone().into()).item())),
                Err(error) => outcome.failed.push(format!("{} backup(s) on {}: {error}", some.len(), some[0].target)),
            }
        }
        Ok(())
    }

    /// The empty directory has the project's key as its default.
    async fn release_directory(&self, local: &Local) -> Result<()> {
        let Some(path) = projects::find(&local.cluster, &self.project.name).await?.0.directory else { return Ok(()) };
        let update = projects::ProjectUpdate { directory: Some(String::new()), ..Default::default() };
        projects::update(local, &self.project.name, update).await?;
        directories::remove(local, &path).await.map(drop)
    }

    async fn finish(&self, local: &Local, count: usize) -> Result<()> {
        let name = &self.project.name;
        self.release_directory(local).await?;
        holdings::delete_empty(local, name).await?;
        let text = format!("project {name} was purged with {count} thing(s)");
        Ok(handle(local).store().commit(Batch::new().event(Severity::Info, "SEC-3001", text)).await.map(drop)?)
    }
}

impl Outcome {
    fn record(&mut self, thing: &Thing, result: Result<()>) {
        let item = thing.item();
        match result {
            Err(error) if !error.is_not_found() => self.failed.push(format!("{} {}: {error}", item.kind, item.name)),
            _ => self.destroyed.push(item),
        }
    }
}

fn access(objects: &Objects, bucket: &str) -> BucketAccess {
    BucketAccess::new(objects.clone(), bucket.to_owned(), Ipv4Addr::LOCALHOST.into(), true)
}

async fn delete_from_target(local: &Local, backups: &[OwnedBackup]) -> Result<()> {
    let target = &backups[0].target;
    for protected in backups.iter().filter(|it| it.backup.protected) {
        cairn_backup::protection::set(local, target, &protected.backup.id, false).await?;
    }
    let ids = Vec::from_iter(backups.iter().map(|it| it.backup.id.clone()));
    let queued = Deletion::plan(local, target, &ids, true).await?.submit(local).await?;
    let ended = wait(local, &Vec::from_iter(queued.iter().map(|job| job.id))).await?;
    match ended.into_iter().find(|job| job.state != "done") {
        Some(job) => Err(Error::Refused(format!("job {} is {}: {}", job.id, job.state, job.error.unwrap_or_default()))),
        None => Ok(()),
    }
}

async fn wait(local: &Local, ids: &[u64]) -> Result<Vec<jobs::Job>> {
    let mut ended = Vec::new();
    for id in ids {
        let mut idle = 0;
        ended.push(loop {
            let job = jobs::get(&local.cluster, *id).await?;
            idle = if job.state == "running" { 0 } else { idle + 1 };
            if job.is_final() {
                break job;
            } else if idle == IDLE_PAUSES_MAX {
                let why = job.error.unwrap_or_else(|| "no agent has taken it".to_owned());
                return Err(Error::Refused(format!("job {id} still waits: {why}")));
            }
            tokio::time::sleep(PAUSE).await;
        });
    }
    Ok(ended)
}

/// The names of its own keys, and of those that another project or the root directory has too.
async fn keys_of(local: &Local, name: &str) -> Result<(Vec<String>, Vec<String>)> {
    let all = local.cluster.ask(ask::projects::List).await?.into_iter().map(|(project, _)| project);
    let (project, others): (Vec<_>, Vec<_>) = all.partition(|project| project.name == name);
    let mut foreign = Vec::from_iter(others.into_iter().flat_map(|project| project.keys));
    foreign.extend(inheritance::root_key(&local.cluster).await?);
    let mut own = Vec::new();
    let mut shared = Vec::new();
    for id in project.iter().flat_map(|project| &project.keys) {
        match keys::find(local, &id.to_string()).await {
            Err(error) if error.is_not_found() => {}
            key if foreign.contains(id) => shared.push(key?.name),
            key => own.push(key?.name),
        }
    }
    Ok((own, shared))
}

/// The clones outside the project, the copies on peers, and the snapshots of directories above its own.
async fn copies(local: &Local, name: &str, members: &[VolumeInfo]) -> Result<Vec<String>> {
    let names = BTreeSet::from_iter(members.iter().map(|info| info.name.as_str()));
    let mut found = Vec::new();
    let (infos, details) = volumes::list_with_trash(&local.cluster).await?;
    for (info, details) in infos.iter().zip(details).filter(|(info, _)| !names.contains(info.name.as_str())) {
        let is_member = |snapshot: &String| snapshot.rsplit_once('@').is_some_and(|(origin, _)| names.contains(origin));
        found.extend(details.parent_name.filter(is_member).map(|it| format!("the clone {} of {it}", info.name)));
    }
    for prefix in ["bridge/volume/", "policy/copy/"] {
        let records = cairn_service::table::all(&local.cluster, prefix).await?;
        let ids = records.iter().filter_map(|entry| entry.key[prefix.len()..].split('/').next()?.parse().ok());
        let ids = BTreeSet::<u64>::from_iter(ids);
        let copied = members.iter().filter(|info| ids.contains(&info.volume.0));
        found.extend(copied.map(|info| format!("the copies of volume {} on other clusters", info.name)));
    }
    if let Some(path) = projects::find(&local.cluster, name).await?.0.directory {
        let roots = directory_snapshots::roots(local).await?;
        let above = roots.iter().filter(|root| root.path != path && Path::new(&path).starts_with(&root.path));
        found.extend(above.map(|root| format!("its files in snapshots of {}", root.path)));
    }
    Ok(found)
}

/// The replicas of a user's buckets, and the endpoints that only this user may use. Operators own those.
fn left_at_endpoints(endpoints: &[EndpointInfo], user: &str, buckets: &[String]) -> Vec<String> {
    let mut found = Vec::new();
    for endpoint in endpoints {
        let name = &endpoint.name;
        if endpoint.kind == EndpointKind::Bucket {
            let replicated = buckets.iter().filter(|bucket| endpoint.buckets.contains(bucket));
            found.extend(replicated.map(|bucket| format!("the replica of bucket {bucket} at {}", endpoint.url)));
        }
        if endpoint.users == [user] {
            found.push(format!("S3 endpoint {name} with its secret: run `cairn s3 endpoint delete {name}`"));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_replicas_and_the_own_endpoints_of_a_user_are_beyond_reach() {
        let endpoint = |name: &str, kind, users: &[&str]| EndpointInfo {
            name: name.to_owned(),
            kind,
            url: format!("https://{name}.test/copy"),
            arn: String::new(),
            users: users.iter().map(|user| (*user).to_owned()).collect(),
            buckets: vec!["photos".to_owned(), "foreign".to_owned()],
            region: None,
            access_key: None,
        };
        let all =
            [endpoint("dr", EndpointKind::Bucket, &["ann", "bob"]), endpoint("hook", EndpointKind::Webhook, &["ann"])];
        let expected = [
            "the replica of bucket photos at https://dr.test/copy",
            "S3 endpoint hook with its secret: run `cairn s3 endpoint delete hook`",
        ];
        assert_eq!(left_at_endpoints(&all, "ann", &["photos".to_owned(), "logs".to_owned()]), expected);
    }
}
