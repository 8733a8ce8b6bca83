//! Jobs. A tag-limited token sees only the jobs about one of its volumes: a merge may involve the volumes of others.
//! A member of the multi-cluster sees no maintenance run.

use crate::prelude::*;
use cairn_admin::access::{Caller, Role, Scope};
use cairn_admin::events::names;
use cairn_admin::jobs::{self, Job};
use cairn_admin::{Error, Local, backup_jobs, volumes};
use cairn_types::VolumeId;
use cairn_wire::mds::MdsError;
use cairn_wire::mds::jobs::JobInfo;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_jobs = Nothing))
        .routes(routes!(get_job = Nothing))
        .routes(routes!(cancel_job = Nothing))
        .routes(routes!(retry_job = Nothing))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct JobQuery {
    /// Only the jobs that are not finished.
    unfinished: Option<bool>,
}

/// The jobs that a request has queued; none if nothing is left to do.
#[derive(Serialize, ToSchema)]
pub(super) struct QueuedJobs {
    jobs: Vec<Job>,
}

impl QueuedJobs {
    /// For jobs that the caller may see.
    pub(super) fn of(jobs: Vec<Job>) -> (StatusCode, Json<Self>) {
        (StatusCode::ACCEPTED, Json(Self { jobs }))
    }

    pub(super) fn accepted(core: &Core, scope: &Scope, jobs: &[JobInfo]) -> (StatusCode, Json<Self>) {
        (StatusCode::ACCEPTED, Json(Self { jobs: visible(core, scope, jobs.iter().map(Job::from).collect()) }))
    }
}

fn visible(core: &Core, scope: &Scope, mut jobs: Vec<Job>) -> Vec<Job> {
    let volumes = core.cache.volumes();
    let is_in_scope = |volume: u64| volumes.get(VolumeId(volume)).is_some_and(|it| it.is_in(scope));
    jobs.retain(|job| !scope.is_limited() || job.volume_id.is_some_and(is_in_scope));
    jobs
}

/// Only admins reach objects, so only they see their keys. Viewers see no names of files.
async fn show_names(local: &Local, caller: &Caller, jobs: &mut [Job]) -> cairn_admin::Result<()> {
    match caller.role {
        Role::Admin => backup_jobs::reveal_keys(&local.cluster, jobs).await,
        Role::Operator => Ok(()),
        Role::Viewer => {
            for job in jobs {
                names::hide_in_job(job.kind, &mut job.subject, job.error.iter_mut().chain(&mut job.step));
            }
            Ok(())
        }
    }
}

async fn find(local: &Local, caller: &Caller, id: u64) -> cairn_admin::Result<Job> {
    let scope = &caller.scope;
    let hidden = || Error::from(MdsError::NotFound(format!("job {id}")));
    let found = async {
        let mut job = jobs::get(&local.cluster, id).await?;
        show_names(local, caller, std::slice::from_mut(&mut job)).await?;
        match job.volume_id {
            _ if caller.is_member && job.is_maintenance() => Err(hidden()),
            _ if !scope.is_limited() => Ok(job),
            Some(volume) => volumes::find(&local.cluster, scope, &volume.to_string()).await.map(|_| job),
            None => Err(hidden()),
        }
    };
    found.await.map_err(|error| if error.is_not_found() { hidden() } else { error })
}

/// Lists the unfinished jobs and the last 1,000 finished ones, newest first.
#[utoipa::path(get, path = "/jobs", tag = "jobs", params(PageQuery, JobQuery),
    responses((status = 200, body = Page<Job>)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().for_members()))))]
async fn list_jobs(
    Viewer(caller): Viewer,
    app: App,
    Query(page): Query<PageQuery>,
    Query(query): Query<JobQuery>,
) -> ApiResult<Json<Page<Job>>> {
    app.cache.catch_up().await?;
    let reader = caller.clone();
    let list = async move |local: Local| -> cairn_admin::Result<Vec<Job>> {
        let mut all = jobs::list(&local.cluster, query.unfinished == Some(true)).await?;
        show_names(&local, &reader, &mut all).await?;
        Ok(all)
    };
    let mut all = app.run(list).await?;
    all.retain(|job| !(caller.is_member && job.is_maintenance()));
    page.of(visible(&app, &caller.scope, all), |job| std::cmp::Reverse((job.created_ns, job.id))).map(Json)
}

/// Shows one job.
#[utoipa::path(get, path = "/jobs/{id}", tag = "jobs", params(("id" = u64, Path)),
    responses((status = 200, body = Job)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().for_members()))))]
async fn get_job(Viewer(caller): Viewer, app: App, Path(id): Path<u64>) -> ApiResult<Json<Job>> {
    Ok(Json(app.run(async move |local| find(&local, &caller, id).await).await?))
}

/// Cancels a job. No data is lost.
#[utoipa::path(post, path = "/jobs/{id}/cancel", tag = "jobs", params(("id" = u64, Path)),
    responses((status = 200, body = Job)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().for_members()))))]
async fn cancel_job(Operator(caller): Operator, app: App, Path(id): Path<u64>) -> ApiResult<Json<Job>> {
    let job = app
        .run(async move |local| cairn_bridge::moves::cancel_job(&local, find(&local, &caller, id).await?.id).await)
        .await?;
    Ok(Json(job))
}

/// Queues the work of a failed or cancelled job again.
#[utoipa::path(post, path = "/jobs/{id}/retry", tag = "jobs", params(("id" = u64, Path)),
    responses((status = 202, body = QueuedJobs)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().for_members()))))]
async fn retry_job(
    Operator(caller): Operator,
    app: App,
    Path(id): Path<u64>,
) -> ApiResult<(StatusCode, Json<QueuedJobs>)> {
    app.cache.catch_up().await?;
    super::backup_contents::check_retry(&app, &caller, id).await?;
    let scope = caller.scope.clone();
    let queued = app.run(async move |local| jobs::retry_any(&local, find(&local, &caller, id).await?.id).await).await?;
    Ok(QueuedJobs::of(visible(&app, &scope, queued)))
}
