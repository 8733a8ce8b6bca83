//! Snapshots.

use super::volumes::{VolumePath, with_volume};
use crate::http::checked::Checked;
use crate::http::page::cursor;
use crate::http::rules::Subject;
use crate::prelude::*;
use cairn_admin::access::Scope;
use cairn_admin::freeze::{self, SnapshotMarks};
use cairn_admin::snapshot_protection;
use cairn_admin::snapshots::{self, Snapshot};
use cairn_admin::trash;
use cairn_types::VolumeId;
use cairn_wire::mds::LIST_MAX;
use cairn_wire::mds::layers::{CUT_MEMBERS_MAX, SnapshotInfo};
use futures::{StreamExt, TryStreamExt};

/// Snapshots whose clones are looked up at a time.
const LOOKUPS_MAX: usize = 16;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_snapshots = Nothing, create_group_snapshot = Nothing))
        .routes(routes!(list_volume_snapshots = Nothing, create_snapshot = Nothing))
        .routes(routes!(get_snapshot = Nothing, rename_snapshot = Nothing, delete_snapshot = Named))
        .routes(routes!(protect_snapshot = Nothing, unprotect_snapshot = Nothing))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct SnapshotPath {
    /// Name, id or global id of the volume.
    volume: String,
    /// Name of the snapshot.
    name: String,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct SnapshotName {
    #[schema(example = "monday")]
    name: String,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewGroupSnapshot {
    /// Names, ids or global ids of the volumes.
    #[schema(min_items = 1, max_items = 64)]
    volumes: Vec<String>,
    /// The name that each of the snapshots gets.
    name: String,
    /// Freezes the file systems of each running guest while its snapshot is taken.
    #[serde(default)]
    freeze: bool,
}

#[derive(Serialize, ToSchema)]
struct GroupSnapshot {
    snapshots: Vec<Snapshot>,
}

/// A snapshot with its clones.
#[derive(Serialize, ToSchema)]
struct SnapshotNode {
    #[serde(flatten)]
    snapshot: Snapshot,
    /// The volumes that were cloned from it and still depend on it.
    clones: Vec<VolumeRef>,
}

#[derive(Serialize, ToSchema)]
struct VolumeRef {
    id: u64,
    name: String,
}

/// `found` are snapshots of one volume.
async fn with_clones(app: &App, scope: &Scope, found: Vec<SnapshotInfo>) -> ApiResult<Vec<SnapshotNode>> {
    let looked_up = app.run(async move |local| {
        let lookups = futures::stream::iter(&found).map(|snapshot| snapshots::clones(&local.cluster, snapshot));
        let clones: Vec<Vec<VolumeId>> = lookups.buffered(LOOKUPS_MAX).try_collect().await?;
        let marks = match found.first() {
            Some(first) => SnapshotMarks::read(&local.cluster, Some(first.volume)).await?,
            None => SnapshotMarks::default(),
        };
        Ok((found, clones, marks))
    });
    let (found, clones, marks) = looked_up.await?;
    app.cache.catch_up().await?;
    let volumes = app.cache.volumes();
    let node = |(snapshot, clones): (&SnapshotInfo, Vec<VolumeId>)| {
        let visible = clones.into_iter().filter_map(|id| volumes.get(id)).filter(|it| it.is_in(scope));
        let visible = visible.filter(|it| !trash::contains(&it.info));
        let clones = visible.map(|it| VolumeRef { id: it.info.volume.0, name: it.info.name.clone() }).collect();
        SnapshotNode { snapshot: marks.describe(snapshot), clones }
    };
    Ok(found.iter().zip(clones).map(node).collect())
}

/// Lists the snapshots of all volumes, by volume id and name.
#[utoipa::path(get, path = "/snapshots", tag = "snapshots", params(PageQuery),
    responses((status = 200, body = Page<Snapshot>)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().for_members()))))]
async fn list_snapshots(
    Viewer(caller): Viewer,
    app: App,
    Query(page): Query<PageQuery>,
) -> ApiResult<Json<Page<Snapshot>>> {
    let limit = page.limit()?;
    let scope = caller.scope;
    let mut items = Vec::new();
    let mut after = page.after::<(u64, String)>()?.map(|(volume, name)| (VolumeId(volume), name));
    let step = if scope.is_limited() { LIST_MAX } else { limit + 1 } as u32;
    app.cache.catch_up().await?;
    let marks = app.run(async |local| SnapshotMarks::read(&local.cluster, None).await).await?;
    while items.len() <= limit {
        let from = after.take();
        let (found, end) = app.run(async move |local| snapshots::page(&local.cluster, from, step).await).await?;
        after = found.last().map(|last| (last.volume, last.label.name.clone()));
        let volumes = app.cache.volumes();
        let is_visible =
            |it: &&SnapshotInfo| !scope.is_limited() || volumes.get(it.volume).is_some_and(|it| it.is_in(&scope));
        items.extend(found.iter().filter(is_visible).filter(|it| !trash::hides(it)).map(|it| marks.describe(it)));
        if end || after.is_none() {
            break;
        }
    }
    let next_cursor = (items.len() > limit).then(|| cursor(&(items[limit - 1].volume_id, &items[limit - 1].name)));
    items.truncate(limit);
    Ok(Json(Page { items, next_cursor, total: None }))
}

/// Takes a snapshot of several volumes at one instant.
#[utoipa::path(post, path = "/snapshots", tag = "snapshots", request_body = NewGroupSnapshot,
    responses((status = 201, body = GroupSnapshot)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().for_members().subject(Subject::InField("volumes".into()))
        .records("name volumes").deed("take", "a group snapshot")))))]
async fn create_group_snapshot(
    Operator(caller): Operator,
    app: App,
    Json(new): Json<NewGroupSnapshot>,
) -> ApiResult<(StatusCode, Json<GroupSnapshot>)> {
    if !(1..=CUT_MEMBERS_MAX).contains(&new.volumes.len()) {
        return Err(Problem::invalid(format!("a group has 1 to {CUT_MEMBERS_MAX} volumes")));
    }
    let created = app.run(async move |local| {
        freeze::snapshot(&local, &caller.scope, &new.volumes, &new.name, new.freeze).await?.describe()
    });
    Ok((StatusCode::CREATED, Json(GroupSnapshot { snapshots: created.await? })))
}

/// Lists the snapshots of a volume, oldest first, with their parents and clones.
#[utoipa::path(get, path = "/volumes/{volume}/snapshots", tag = "snapshots", params(VolumePath, PageQuery),
    responses((status = 200, body = Page<SnapshotNode>)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().for_members()))))]
async fn list_volume_snapshots(
    Viewer(caller): Viewer,
    app: App,
    Path(path): Path<VolumePath>,
    Query(page): Query<PageQuery>,
) -> ApiResult<Json<Page<SnapshotNode>>> {
    let all = with_volume(&app, &caller.scope, path.volume, async |local, info| {
        Ok(local.cluster.snapshots(Some(info.volume)).await?)
    });
    let Page { items, next_cursor, total } = page.of(all.await?, |snapshot| snapshot.layer.0)?;
    Ok(Json(Page { items: with_clones(&app, &caller.scope, items).await?, next_cursor, total }))
}

/// Takes a crash-consistent snapshot, also of a volume in use.
#[utoipa::path(post, path = "/volumes/{volume}/snapshots", tag = "snapshots", params(VolumePath),
    request_body = SnapshotName, responses((status = 201, body = Snapshot)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().for_members().records("name")))))]
async fn create_snapshot(
    Operator(caller): Operator,
    app: App,
    Path(path): Path<VolumePath>,
    Json(new): Json<SnapshotName>,
) -> ApiResult<(StatusCode, Json<Snapshot>)> {
    let created =
        app.run(async move |local| snapshots::create(&local.cluster, &caller.scope, &[path.volume], &new.name).await);
    Ok((StatusCode::CREATED, Json(Snapshot::from(&created.await?[0]))))
}

/// Shows one snapshot.
#[utoipa::path(get, path = "/volumes/{volume}/snapshots/{name}", tag = "snapshots", params(SnapshotPath),
    responses((status = 200, body = SnapshotNode)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().for_members()))))]
async fn get_snapshot(
    Viewer(caller): Viewer,
    app: App,
    Path(path): Path<SnapshotPath>,
) -> ApiResult<Json<SnapshotNode>> {
    let scope = caller.scope.clone();
    let found =
        app.run(async move |local| snapshots::find(&local.cluster, &scope, &path.volume, &path.name).await).await?;
    Ok(Json(with_clones(&app, &caller.scope, vec![found]).await?.remove(0)))
}

/// Renames a snapshot.
#[utoipa::path(patch, path = "/volumes/{volume}/snapshots/{name}", tag = "snapshots", params(SnapshotPath),
    request_body = SnapshotName, responses((status = 200, body = Snapshot)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().for_members().records("name")))))]
async fn rename_snapshot(
    Operator(caller): Operator,
    app: App,
    Path(path): Path<SnapshotPath>,
    Json(new): Json<SnapshotName>,
) -> ApiResult<Json<Snapshot>> {
    app.run(async move |local| {
        let old = snapshots::find(&local.cluster, &caller.scope, &path.volume, &path.name).await?;
        caller
            .scope
            .check_snapshot_name(new.name.strip_prefix(&format!("{}@", old.volume_name)).unwrap_or(&new.name))?;
        let marks = SnapshotMarks::read(&local.cluster, Some(old.volume)).await?;
        Ok(Json(marks.describe(&snapshots::rename(&local.cluster, &old, &new.name).await?)))
    })
    .await
}

/// Deletes a snapshot that is not protected. Its clones are not affected. An agent frees the space.
#[utoipa::path(delete, path = "/volumes/{volume}/snapshots/{name}", tag = "snapshots", params(SnapshotPath),
    responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().for_members()))))]
async fn delete_snapshot(
    Operator(caller): Operator,
    app: App,
    Path(path): Path<SnapshotPath>,
    checked: Checked,
) -> ApiResult<StatusCode> {
    app.run(async move |local| {
        let snapshot = snapshots::find(&local.cluster, &caller.scope, &path.volume, &path.name).await?;
        checked.confirm_snapshot(&snapshot)?;
        local.cluster.delete_snapshot(snapshot.layer).await?;
        Ok(StatusCode::NO_CONTENT)
    })
    .await
}

/// Protects a snapshot from deletion, and so also its volume.
#[utoipa::path(put, path = "/volumes/{volume}/snapshots/{name}/protection", tag = "snapshots", params(SnapshotPath),
    responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().for_members().deed("protect", "snapshot $2 of volume $1")))))]
async fn protect_snapshot(
    Operator(caller): Operator,
    app: App,
    Path(path): Path<SnapshotPath>,
) -> ApiResult<StatusCode> {
    app.run(async move |local| {
        let snapshot = snapshot_protection::find(&local.cluster, &caller.scope, &path.volume, &path.name).await?;
        snapshot_protection::protect(&local, &caller.scope, &snapshot).await.map(|()| StatusCode::NO_CONTENT)
    })
    .await
}

/// Lifts the protection of a snapshot, if it has one.
#[utoipa::path(delete, path = "/volumes/{volume}/snapshots/{name}/protection", tag = "snapshots", params(SnapshotPath),
    responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().for_members().deed("unprotect", "snapshot $2 of volume $1")))))]
async fn unprotect_snapshot(
    Operator(caller): Operator,
    app: App,
    Path(path): Path<SnapshotPath>,
) -> ApiResult<StatusCode> {
    app.run(async move |local| {
        let snapshot = snapshot_protection::find(&local.cluster, &caller.scope, &path.volume, &path.name).await?;
        snapshot_protection::unprotect(&local, &caller.scope, &snapshot).await.map(|()| StatusCode::NO_CONTENT)
    })
    .await
}
