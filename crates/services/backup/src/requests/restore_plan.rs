//! Decides for each chosen backup whether it gets a job, is restored already, or cannot be restored.

use super::archives::is_below;
use super::{NewRestore, Restoring};
use crate::archive::catalogue::Catalogue;
use crate::archive::files;
use crate::file_parts::ROOT;
use crate::format::{Manifest, Series, SourceKind};
use crate::objects::Objects;
use crate::receipts::{self, Standing};
use crate::repository::Repository;
use crate::space::{Budget, Demand};
use crate::targets;
use crate::tasks::archive::restore_directory::Nesting;
use crate::tasks::archive::{buckets, restore_bucket};
use crate::tasks::{self, Task, restore, restore_into};
use cairn_admin::backup_jobs::{self, BackupJob, Kind, State};
use cairn_admin::directory_snapshots::names_within;
use cairn_admin::placement::Placement;
use cairn_admin::{Error, Local, Result, keys};
use cairn_types::InodeId;
use cairn_wire::mds::InodeKind;
use std::time::Duration;
use tokio::time::Instant;

/// How long a request reads catalogues to learn their sizes. The jobs measure the rest.
const MEASURING_TIME_MAX: Duration = Duration::from_secs(10);

fn is_later(one: &Manifest, other: &Manifest) -> bool {
    one.id.series.cluster == other.id.series.cluster && one.point_in_time() > other.point_in_time()
}

pub(super) struct RestorePlan<'a> {
    local: &'a Local,
    target: &'a str,
    request: &'a NewRestore,
    repository: Repository,
    root: Placement,
    budget: Budget,
    measure_until: Instant,
    /// The restores of earlier requests.
    unfinished: Vec<BackupJob>,
    jobs: Vec<BackupJob>,
    /// The directories that are restored or will be, each with its backup.
    directories: Vec<(String, Manifest)>,
    /// With `all`, the chosen directories, each with its backup.
    chosen_directories: Vec<(String, Manifest)>,
    report: Restoring,
}

impl<'a> RestorePlan<'a> {
    pub async fn new(local: &'a Local, target: &'a str, request: &'a NewRestore, report: Restoring) -> Result<Self> {
        let store = crate::store(local);
        let queued = backup_jobs::queued(&store).await?.into_iter().map(|stored| stored.value);
        Ok(Self {
            local,
            target,
            request,
            repository: targets::open(&store, target).await?,
            root: Placement::of_inode(&local.client, InodeId::ROOT).await?,
            budget: Budget::read(local).await?,
            measure_until: Instant::now() + MEASURING_TIME_MAX,
            unfinished: queued.filter(|job| job.kind == Kind::Restore).collect(),
            jobs: Vec::new(),
            directories: Vec::new(),
            chosen_directories: Vec::new(),
            report,
        })
    }

    /// With `all`, a backup that cannot be restored is skipped. Otherwise nothing is queued then.
    pub async fn submit(mut self, mut chosen: Vec<Manifest>) -> Result<Restoring> {
        // A directory comes before those below it.
        let depth = |backup: &Manifest| backup.name.trim_end_matches('/').matches('/').count().max(1);
        chosen.sort_by_key(|backup| if backup.name == ROOT { 0 } else { depth(backup) });
        for backup in chosen.iter().filter(|it| self.request.all && it.id.series.kind == SourceKind::Directory) {
            self.chosen_directories.push((self.request.destination(backup)?, backup.clone()));
        }
        for backup in chosen {
            let name = self.request.destination(&backup)?;
            match self.add(&backup, &name).await {
                Ok(()) if backup.id.series.kind == SourceKind::Directory => self.directories.push((name, backup)),
                Ok(()) => {}
                Err(Error::Service(error)) if error.is_unavailable() => return Err(error.into()),
                Err(error) if self.request.all => self.report.skipped.push(format!("{name} ({}): {error}", backup.id)),
                Err(Error::Refused(why)) => return Err(Error::Refused(format!("{name}: {why}"))),
                Err(error) => return Err(error),
            }
        }
        self.report.jobs.extend(backup_jobs::submit(&crate::store(self.local), self.jobs).await?);
        Ok(self.report)
    }

    async fn add(&mut self, backup: &Manifest, name: &str) -> Result<()> {
        let id = &backup.id;
        if id.series.volume == Series::METADATA {
            return Err(Error::Invalid(format!("{id} holds metadata; get it with `cairn backup fetch-metadata`")));
        }
        if self.request.all
            && let Some(reason) = self.needs_no_job(backup, name).await?
        {
            self.report.warnings.push(format!("{name} ({id}) {reason}"));
            return Ok(());
        }
        self.check_other_restores(id.series.kind, name)?;
        let mut task = self.task(backup, name).await?;
        if let Task::RestoreDirectory(task) = &mut task {
            task.nesting = self.nesting(backup, name);
        }
        let mut job = tasks::job(self.local, self.target, &id.series, name, &task);
        job.subject = format!("{name} from {id}");
        job.bandwidth_limit = self.request.bandwidth_limit;
        self.reserve_space(backup, &task, &mut job).await?;
        self.jobs.push(job);
        Ok(())
    }

    /// Says why, if the backup is restored or will be. It fails if something else has its name.
    async fn needs_no_job(&mut self, backup: &Manifest, name: &str) -> Result<Option<String>> {
        if let Some(job) = self.unfinished.iter().find(|job| job.volume == name) {
            let source = Task::of(job).ok().filter(Task::restores_whole_backup).and_then(Task::into_read);
            if job.state != State::Queued || source.as_ref() != Some(&backup.id) {
                return Err(Error::Exists(format!("job {} has taken that name", job.id)));
            }
            self.report.jobs.push(cairn_admin::jobs::get(&self.local.cluster, job.id).await?);
            return Ok(Some(format!("is not restored yet; job {} is unfinished", job.id)));
        }
        if let Some(outer) = self.superseding(backup, name).await {
            return Ok(Some(format!("is left out, because the later backup of {outer} includes it")));
        }
        match receipts::standing(self.local, backup, name).await? {
            Standing::Absent => Ok(None),
            Standing::Restored => Ok(Some("is restored already".to_owned())),
            Standing::Other(why) => Err(Error::Exists(format!(
                "a {} has that name, and it {why}; free the name, or run `cairn backup restore {id} --name NEW`",
                backup.id.series.kind.name(),
                id = backup.id
            ))),
        }
    }

    /// The directory above `name` whose backup is known to hold a later state of it.
    async fn superseding(&self, inner: &Manifest, name: &str) -> Option<&str> {
        let above = self.directories.iter().filter(|(path, _)| is_below(name, path));
        let (path, outer) = above.max_by_key(|(_, outer)| outer.point_in_time())?;
        if !is_later(outer, inner) {
            return None;
        }
        let objects = self.open(outer).await?;
        let within = names_within(name.strip_prefix(path.as_str())?.as_bytes()).ok()?;
        let found = files::find(&Catalogue::new(&objects, Some(outer.root)), &within).await.ok()?;
        (found.node.kind == InodeKind::Directory).then_some(path)
    }

    fn nesting(&self, backup: &Manifest, name: &str) -> Nesting {
        let later =
            self.chosen_directories.iter().filter(|(path, inner)| is_below(path, name) && is_later(inner, backup));
        let mut jobs = self.unfinished.iter().chain(&self.jobs);
        Nesting {
            omitted: later.map(|(path, _)| path[name.len()..].to_owned()).collect(),
            outer: jobs.rfind(|job| is_below(name, &job.volume)).and_then(|job| Task::of(job).ok()?.into_read()),
        }
    }

    fn check_other_restores(&self, kind: SourceKind, name: &str) -> Result<()> {
        for other in self.unfinished.iter().chain(&self.jobs).map(|job| &job.volume) {
            if other == name {
                let kind = kind.name();
                return Err(Error::Exists(format!(
                    "a {kind} named {name} is being restored already; give another name"
                )));
            }
            // The restore of the inner one would make its parents, and so take the name of the outer one.
            if is_below(name, other) && !self.directories.iter().any(|(path, _)| self.request.all && path == other) {
                return Err(Error::Refused(format!("it is below {other}, whose restore must finish first")));
            }
        }
        Ok(())
    }

    async fn task(&mut self, backup: &Manifest, name: &str) -> Result<Task> {
        let local = self.local;
        if self.request.into.is_some() {
            return Ok(Task::RestoreInto(restore_into::Restore::new(local, backup, name, self.request.live).await?));
        }
        if backup.id.series.kind.is_volume() {
            restore::check_name(local, name).await?;
            let task = self.request.task(backup);
            self.budget.layout.require_writable(self.root, &restore::placement(&task.settings)?).map_err(|error| {
                Error::Refused(format!("{error}; restore it with fewer replicas or a smaller failure domain"))
            })?;
            return Ok(Task::Restore(task));
        }
        let task = self.request.archive_task(local, backup).await?;
        if let Task::RestoreBucket(_) = &task {
            let present = buckets(local).protection(local).await?;
            self.report.warnings.extend(restore_bucket::weaker_store(present, &backup.settings, name)?);
            self.report.warnings.extend(restore_bucket::unencrypted_store(&buckets(local), backup, name).await?);
        }
        Ok(task)
    }

    /// None if this host lacks the key. A request imports none.
    async fn open(&self, backup: &Manifest) -> Option<Objects> {
        let key = match &backup.key {
            Some(id) => Some(keys::find(self.local, id).await.ok()?.open(&self.local.client).await.ok()?),
            None => None,
        };
        Some(Objects::new(&self.repository.storage, &backup.id.series, key, 0))
    }

    async fn reserve_space(&mut self, backup: &Manifest, task: &Task, job: &mut BackupJob) -> Result<()> {
        let mut demand = Demand::measure(self.local, task, backup, None).await?;
        if demand.is_none()
            && let Some(objects) = self.open(backup).await
        {
            let measure = Demand::measure(self.local, task, backup, Some(&objects));
            // The job meets any error again, and records damage.
            if let Ok(Ok(measured)) = tokio::time::timeout_at(self.measure_until, measure).await {
                demand = measured;
            }
        }
        if let Some(demand) = demand {
            self.budget.reserve(&demand)?;
            demand.attach(job);
        } else if task.restores_whole_backup() {
            let settings = self.request.overriding(backup.settings.clone());
            if self.budget.check(&Demand::uniform(self.local, &settings, backup.size).await?).is_err() {
                let warning = "may not fit in the free space; its job checks that before it writes";
                self.report.warnings.push(format!("{} {warning}", job.volume));
            }
        }
        Ok(())
    }
}
