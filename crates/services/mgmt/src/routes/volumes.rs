//! Creating, reading and changing one volume. These routes ask the metadata servers, not the cache.

use super::jobs::QueuedJobs;
use crate::cache::CachedVolume;
use crate::http::checked::{Checked, Kind};
use crate::http::rules::Subject;
use crate::prelude::*;
use cairn_admin::access::{Scope, tokens};
use cairn_admin::dependents::{self, Operation, VM_TAG};
use cairn_admin::placement::{Layout, Placement};
use cairn_admin::trash::{self, Choice, Plan};
use cairn_admin::volumes::{self, NewVolume, Volume, VolumeUpdate};
use cairn_admin::{Error, Local, inheritance, jobs, plans, rollback, snapshots};
use cairn_types::{InodeId, VolumeId};
use cairn_wire::mds::VolumeInfo;
use cairn_wire::mds::catalog::{Settings, VolumeChange};
use cairn_wire::mds::projects::PROJECT_TAG;
use cairn_wire::mds::stripes::SealEffort;
use std::sync::Arc;
use std::time::Duration;

/// Counting takes one request for each chunk and layer, and waits for chunk servers that are down.
const SPACE_TIME_MAX: Duration = Duration::from_secs(30);

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(create_volume = Nothing))
        .routes(routes!(get_volume = Nothing, update_volume = Nothing, delete_volume = Named))
        .routes(routes!(resize_volume = Named))
        .routes(routes!(roll_back_volume = Named))
        .routes(routes!(flatten_volume = Nothing))
        .routes(routes!(seal_volume = Nothing))
        .routes(routes!(get_volume_space = Nothing))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub(super) struct VolumePath {
    /// Name, id or global id of the volume.
    #[param(example = "demo")]
    pub volume: String,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct DeleteQuery {
    /// Deletes its snapshots too. Their clones are not affected.
    snapshots: Option<bool>,
    /// With true it goes to the trash with its snapshots, and with false it is deleted at once. Default: the parameter
    /// `gen.trash_default`.
    trash: Option<bool>,
    /// Moves it to the trash for this time. Default: the parameter `gen.trash_retention`.
    #[param(minimum = 1, maximum = 315360000)]
    keep_seconds: Option<u64>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Resize {
    /// The new size in bytes, a multiple of 4096.
    #[schema(minimum = 4096, multiple_of = 4096)]
    size: u64,
    /// Allows a smaller size. Data past the new end is lost.
    shrink: Option<bool>,
    /// Answers when every attachment has the new size, and fails after a minute.
    wait: Option<bool>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Rollback {
    /// Name of a snapshot of this volume.
    snapshot: String,
    /// Keeps the present content of the volume as a new snapshot with this name.
    keep_as: Option<String>,
}

/// Bytes that a volume or snapshot reads from, before replication.
#[derive(Serialize, ToSchema)]
struct SpaceUsage {
    /// Nothing else reads these; deleting it frees them.
    exclusive: u64,
    /// Other snapshots or volumes read these too.
    shared: u64,
}

#[derive(Serialize, ToSchema)]
struct SnapshotSpace {
    name: String,
    space: Option<SpaceUsage>,
}

#[derive(Serialize, ToSchema)]
struct VolumeSpace {
    space: SpaceUsage,
    snapshots: Vec<SnapshotSpace>,
    /// What compression has made of the volume and its snapshots.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    compressed: Option<cairn_admin::space::Compressed>,
}

/// Finds a volume within `scope`, and runs `work` with it on the client's thread.
pub(super) fn with_volume<T, W>(
    core: &Core,
    scope: &Scope,
    name: String,
    work: W,
) -> impl Future<Output = ApiResult<T>> + Send + use<T, W>
where
    T: Send + 'static,
    W: AsyncFnOnce(Local, VolumeInfo) -> cairn_admin::Result<T> + Send + 'static,
{
    let scope = scope.clone();
    let is_limited = scope.is_limited();
    let outcome = core.handle.run(async move |local: Local| {
        let info = volumes::find(&local.cluster, &scope, &name).await?;
        work(local, info).await
    });
    async move {
        outcome.await.map_err(|error| match error {
            // The description of a client may name volumes that a limited caller must not see.
            Error::InUse { text, .. } if !is_limited => Problem::new(StatusCode::CONFLICT, "in_use", text),
            other => other.into(),
        })
    }
}

/// As [`with_volume`], for a change. Only their services change the volumes of the S3 store and of the metrics history.
fn change_volume<T, W>(
    core: &Core,
    scope: &Scope,
    name: String,
    work: W,
) -> impl Future<Output = ApiResult<T>> + Send + use<T, W>
where
    T: Send + 'static,
    W: AsyncFnOnce(Local, VolumeInfo) -> cairn_admin::Result<T> + Send + 'static,
{
    with_volume(core, scope, name, async move |local: Local, info: VolumeInfo| {
        volumes::check_not_internal(&info.name, "changed through the API")?;
        work(local, info).await
    })
}

pub(super) fn shown(core: &Core, scope: &Scope, volume: Volume) -> Json<Volume> {
    Json(core.cache.volumes().hide_origin(scope, volume))
}

/// The settings and tags of a new volume.
pub(super) fn change_of(new: &NewVolume) -> ApiResult<VolumeChange> {
    let project = new.project.clone().map(|name| (PROJECT_TAG.to_owned(), Some(name)));
    let tags = new.tags.clone().into_iter().map(|(key, value)| (key, Some(value)));
    let tags = tags.chain(new.qos()?.to_tags()).chain(project).collect();
    Ok(VolumeChange { template: new.template.clone(), settings: new.settings()?, tags })
}

/// Puts a new volume into the scope of a limited caller, and holds that to its plan.
pub(super) async fn admit_new(core: &Core, scope: &Scope, mut change: VolumeChange) -> ApiResult<VolumeChange> {
    if !scope.is_limited() {
        return Ok(change);
    }
    check_foreign_tags(core, scope, &change).await?;
    scope.apply(&mut change)?;
    let scope = scope.clone();
    core.run(async move |local| plans::admit(&local.cluster, &scope, None, &mut change).await.map(|()| change)).await
}

/// Refuses a limited caller the tags that would put its volume among those of others: the tag of another token, and the
/// virtual machine of a volume outside its scope, whose snapshots and failovers the volume would join.
async fn check_foreign_tags(core: &Core, scope: &Scope, change: &VolumeChange) -> ApiResult<()> {
    let tags = || change.tags.iter().filter_map(|(key, value)| Some((key, value.as_deref()?)));
    if !scope.is_limited() || tags().next().is_none() {
        return Ok(());
    }
    let tokens = tokens::list(&core.store).await?;
    core.cache.catch_up().await?;
    let is_foreign = |&(key, value): &(&String, &str)| {
        let tag = Some(format!("{key}={value}"));
        let has_it = |it: &&Arc<CachedVolume>| it.tag(VM_TAG) == Some(value);
        (tag != scope.tag() && tokens.iter().any(|token| token.tag == tag))
            || (key == VM_TAG && core.cache.volumes().iter().filter(has_it).any(|it| !it.is_in(scope)))
    };
    tags().find(is_foreign).map_or(Ok(()), |(key, _)| Err(Scope::reserved(key).into()))
}

/// The state of a volume after a change.
pub(super) async fn changed(local: &Local, volume: VolumeId) -> cairn_admin::Result<Volume> {
    volumes::get(local, volume).await.map_err(|error| Error::Partial(error.into()))
}

/// The same with `warnings`, and with `check_placement` one more if the chunk servers cannot meet its placement.
pub(super) async fn warned(
    local: &Local,
    volume: VolumeId,
    mut warnings: Vec<String>,
    check_placement: bool,
) -> cairn_admin::Result<Volume> {
    if check_placement {
        let both =
            tokio::try_join!(Layout::fetch(&local.client), Placement::of_inode(&local.client, InodeId(volume.0)));
        let (layout, placement) = both.map_err(|error| Error::Partial(error.into()))?;
        warnings.extend(layout.warning(placement));
    }
    let volume = changed(local, volume).await?;
    warnings.extend(cairn_admin::qos::idle_bursts(&volume));
    Ok(Volume { warnings, ..volume })
}

/// True when a change chooses a placement, for a caller who may know about the chunk servers.
pub(super) fn is_placing(scope: &Scope, change: &VolumeChange) -> bool {
    let sets_qos = change.tags.iter().any(|(key, _)| key.starts_with(cairn_wire::mds::qos::TAG_PREFIX));
    !scope.is_limited() && (sets_qos || change.template.is_some() || change.settings != Settings::default())
}

/// Creates a thin-provisioned volume, or clones a snapshot. A tag-limited token gives the volume its tag.
#[utoipa::path(post, path = "/volumes", tag = "volumes", request_body = NewVolume,
    responses((status = 201, body = Volume)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().for_members().subject(Subject::InField("snapshot".into()))
        .records("bandwidth_limit chunk_size compression encoding encryption_key failure_domain iops_limit name")
        .records("project qos replicas size snapshot tags template tier")))))]
async fn create_volume(
    Operator(caller): Operator,
    app: App,
    Json(new): Json<NewVolume>,
) -> ApiResult<(StatusCode, Json<Volume>)> {
    let scope = caller.scope.clone();
    let change = admit_new(&app, &scope, change_of(&new)?).await?;
    scope.check_name(&new.name)?;
    let name = Some(new.name);
    let size = new.size;
    let snapshot = new.snapshot;
    let key = new.encryption_key;
    let is_placing = is_placing(&scope, &change);
    let created = app.run(async move |local| {
        if let Some(key) = &key {
            scope.check_key(&local, key).await?;
        }
        let (volume, warnings) = match (size, snapshot.as_deref().map(|snapshot| snapshot.rsplit_once('@'))) {
            (Some(size), None) => (inheritance::create(&local, name, size, key.as_deref(), change).await?, Vec::new()),
            (None, Some(Some((origin, snapshot)))) => {
                let snapshot = snapshots::find(&local.cluster, &scope, origin, snapshot).await?;
                let clone = volumes::clone(&local, name, &snapshot, key.as_deref(), change).await?;
                let warnings = volumes::clone_warnings(&local, &snapshot, clone).await;
                (clone, warnings.map_err(|error| Error::Partial(error.into()))?)
            }
            _ => return Err(Error::Invalid("give either `size`, or `snapshot` as VOLUME@NAME".to_owned())),
        };
        warned(&local, volume, warnings, is_placing).await
    });
    Ok((StatusCode::CREATED, shown(&app, &caller.scope, created.await?)))
}

/// Shows one volume.
#[utoipa::path(get, path = "/volumes/{volume}", tag = "volumes", params(VolumePath),
    responses((status = 200, body = Volume)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().for_members()))))]
async fn get_volume(Viewer(caller): Viewer, app: App, Path(path): Path<VolumePath>) -> ApiResult<Json<Volume>> {
    let volume =
        with_volume(&app, &caller.scope, path.volume, async |local, info| volumes::get(&local, info.volume).await);
    Ok(shown(&app, &caller.scope, volume.await?))
}

/// Changes the name, placement, limits or tags of a volume, also while it is in use. The name is changed first.
#[utoipa::path(patch, path = "/volumes/{volume}", tag = "volumes", params(VolumePath), request_body = VolumeUpdate,
    responses((status = 200, body = Volume)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().for_members()
        .records("bandwidth_limit chunk_size compression encoding failure_domain iops_limit name qos replicas tags")
        .records("template tier")))))]
async fn update_volume(
    Operator(caller): Operator,
    app: App,
    Path(path): Path<VolumePath>,
    checked: Checked,
    Json(update): Json<VolumeUpdate>,
) -> ApiResult<Json<Volume>> {
    let settings = update.settings()?;
    let qos = update.qos()?;
    let name = update.name;
    let tags = update.tags.into_iter().chain(qos.to_tags()).collect();
    let mut change = VolumeChange { template: update.template, settings, tags };
    caller.scope.check(&change)?;
    let is_placing = is_placing(&caller.scope, &change);
    check_foreign_tags(&app, &caller.scope, &change).await?;
    name.iter().try_for_each(|name| caller.scope.check_name(name))?;
    let volume = checked.id_or_name(Kind::Volume, path.volume);
    let scope = caller.scope.clone();
    let volume = change_volume(&app, &caller.scope, volume, async move |local, info| {
        plans::admit(&local.cluster, &scope, Some(info.volume), &mut change).await?;
        let name = name.filter(|name| *name != info.name);
        if let Some(name) = name.clone() {
            volumes::rename(&local.cluster, info.volume, name).await?;
        }
        let mut warnings = Vec::new();
        if change != VolumeChange::default() {
            let outcome = cairn_admin::projects::change_volume(&local, &info, change).await;
            warnings = outcome.map_err(|error| if name.is_some() { Error::Partial(error.into()) } else { error })?;
        }
        warned(&local, info.volume, warnings, is_placing).await
    });
    Ok(shown(&app, &caller.scope, volume.await?))
}

/// Deletes a volume that is not in use and its data, or moves it to the trash.
#[utoipa::path(delete, path = "/volumes/{volume}", tag = "volumes", params(VolumePath, DeleteQuery),
    responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().for_members()))))]
async fn delete_volume(
    Operator(caller): Operator,
    app: App,
    Path(path): Path<VolumePath>,
    Query(query): Query<DeleteQuery>,
    checked: Checked,
) -> ApiResult<StatusCode> {
    change_volume(&app, &caller.scope, checked.id_or_name(Kind::Volume, path.volume), async move |local, info| {
        let choice = Choice { trash: query.trash, retention_seconds: query.keep_seconds };
        if let Plan::Trash(seconds) = trash::plan(&local, &info, choice).await? {
            return trash::put(&local, info.volume, seconds).await.map(|()| Ok(StatusCode::NO_CONTENT));
        }
        let snapshots = volumes::plan_delete(&local.cluster, &info, true, "").await?;
        if query.snapshots != Some(true)
            && let Err(error) = volumes::check_no_snapshots(&info, &snapshots, "?snapshots=true")
        {
            return Ok(Err(Problem::from(error).needing("snapshots")));
        }
        volumes::delete(&local, &info, &snapshots).await.map(|()| Ok(StatusCode::NO_CONTENT))
    })
    .await?
}

/// Grows or shrinks a volume. Shrinking asks its holder to give it back.
#[utoipa::path(post, path = "/volumes/{volume}/resize", tag = "volumes", params(VolumePath), request_body = Resize,
    responses((status = 200, body = Volume)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().for_members().records("shrink size wait")))))]
async fn resize_volume(
    Operator(caller): Operator,
    app: App,
    Path(path): Path<VolumePath>,
    checked: Checked,
    Json(Resize { size, shrink, wait }): Json<Resize>,
) -> ApiResult<Json<Volume>> {
    volumes::check_size(size)?;
    let volume = checked.id_or_name(Kind::Volume, path.volume);
    let volume = change_volume(&app, &caller.scope, volume, async move |local, info| {
        if size >= info.size {
            cairn_admin::locks::check_resizable(&local.cluster, &info).await?;
            volumes::grow(&local.cluster, info.volume, size).await?;
        } else if shrink == Some(true) {
            dependents::check(&local, &info, Operation::Shrink).await?;
            let open = volumes::open(&local, info.volume, false).await?;
            volumes::shrink(&local.cluster, &info, open, size).await?.inspect(|note| tracing::warn!("{note}"));
        } else {
            let plan = volumes::shrink_plan(&info, size);
            return Err(Error::Refused(format!("this would shrink {plan}; set `shrink` to do that")));
        }
        if wait == Some(true) {
            cairn_admin::attachments::await_size(&local, info.volume).await?;
        }
        changed(&local, info.volume).await
    });
    Ok(shown(&app, &caller.scope, volume.await?))
}

/// Returns a volume that is not in use to one of its snapshots. What was written since its last snapshot is lost,
/// unless `keep_as` is given.
#[utoipa::path(post, path = "/volumes/{volume}/rollback", tag = "volumes", params(VolumePath), request_body = Rollback,
    responses((status = 200, body = Volume)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().for_members().records("snapshot")))))]
async fn roll_back_volume(
    Operator(caller): Operator,
    app: App,
    Path(path): Path<VolumePath>,
    checked: Checked,
    Json(to): Json<Rollback>,
) -> ApiResult<Json<Volume>> {
    let scope = caller.scope.clone();
    let volume = checked.id_or_name(Kind::Volume, path.volume);
    let volume = change_volume(&app, &caller.scope, volume, async move |local, info| {
        let target = local.cluster.snapshot_of(info.volume, &to.snapshot).await?;
        checked.confirm_snapshot(&target)?;
        match &to.keep_as {
            Some(name) => rollback::keeping(&local, &scope, &target, name).await?,
            None => volumes::rollback(&local, &target).await?,
        }
        changed(&local, info.volume).await
    });
    Ok(shown(&app, &caller.scope, volume.await?))
}

/// Queues the jobs that make a clone independent of its origin, and that free what deleted snapshots have left.
#[utoipa::path(post, path = "/volumes/{volume}/flatten", tag = "volumes", params(VolumePath),
    responses((status = 202, body = QueuedJobs)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().for_members()))))]
async fn flatten_volume(
    Operator(caller): Operator,
    app: App,
    Path(path): Path<VolumePath>,
) -> ApiResult<(StatusCode, Json<QueuedJobs>)> {
    app.cache.catch_up().await?;
    let queued = change_volume(&app, &caller.scope, path.volume, async |local, info| {
        jobs::get_all(&local.cluster, &local.cluster.flatten(info.volume).await?).await
    });
    Ok(QueuedJobs::accepted(&app, &caller.scope, &queued.await?))
}

/// Queues the job that erasure-codes or compresses what a volume holds now, and frees overwritten data.
#[utoipa::path(post, path = "/volumes/{volume}/seal", tag = "volumes", params(VolumePath),
    responses((status = 202, body = QueuedJobs)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().for_members()))))]
async fn seal_volume(
    Operator(caller): Operator,
    app: App,
    Path(path): Path<VolumePath>,
) -> ApiResult<(StatusCode, Json<QueuedJobs>)> {
    app.cache.catch_up().await?;
    let queued = change_volume(&app, &caller.scope, path.volume, async |local, info| {
        jobs::get_all(&local.cluster, &[local.cluster.seal(info.volume, SealEffort::Full).await?]).await
    });
    Ok(QueuedJobs::accepted(&app, &caller.scope, &queued.await?))
}

/// Counts the space that a volume and each of its snapshots use.
#[utoipa::path(get, path = "/volumes/{volume}/space", tag = "volumes", params(VolumePath),
    responses((status = 200, body = VolumeSpace)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().for_members()))))]
async fn get_volume_space(
    Viewer(caller): Viewer,
    app: App,
    Path(path): Path<VolumePath>,
) -> ApiResult<Json<VolumeSpace>> {
    let counted = with_volume(&app, &caller.scope, path.volume, async |local, info| {
        let space = local.cluster.within(SPACE_TIME_MAX, local.cluster.space(info.volume)).await.transpose()?;
        let compressed = cairn_admin::space::compressed(&local.cluster, Some(info.volume)).await?;
        Ok((space, local.cluster.snapshots(Some(info.volume)).await?, compressed))
    });
    let (space, snapshots, compressed) = counted.await?;
    let late = || Problem::unavailable(format!("the space was not counted within {} s", SPACE_TIME_MAX.as_secs()));
    let space = space.ok_or_else(late)?;
    let snapshots = snapshots.into_iter().map(|snapshot| SnapshotSpace {
        space: space.snapshots.get(&snapshot.layer).map(|it| SpaceUsage { exclusive: it.exclusive, shared: it.shared }),
        name: snapshot.label.name,
    });
    let own = SpaceUsage { exclusive: space.volume.exclusive, shared: space.volume.shared };
    Ok(Json(VolumeSpace { space: own, snapshots: snapshots.collect(), compressed }))
}
