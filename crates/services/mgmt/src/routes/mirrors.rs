//! Synchronous replication, the multi-system manager and its witness.

use super::peers::PeerNotes;
use crate::prelude::*;
use cairn_bridge::Site;
use cairn_bridge::manager::{self, ManagerStatus, NewRegistration, WitnessEvent};
use cairn_bridge::mirror::{self, Destination, Mirror, NewMirror, Switch, VerifyMirror};

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_mirrors = Nothing, create_mirror = Nothing))
        .routes(routes!(delete_mirror = Nothing))
        .routes(routes!(switch_mirror_over = Nothing))
        .routes(routes!(force_mirror = Named))
        .routes(routes!(verify_mirror = Nothing))
        .routes(routes!(get_manager = Nothing, register_with_manager = Nothing, unregister_from_manager = Nothing))
        .routes(routes!(set_witness = Nothing))
        .routes(routes!(list_witness_events = Nothing))
}

/// Lists the synchronously replicated volumes.
#[utoipa::path(get, path = "/mirrors", tag = "replication", params(PageQuery),
    responses((status = 200, body = Page<Mirror>)))]
async fn list_mirrors(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<Mirror>>> {
    page.of(mirror::list(&app.store).await?, |it| (it.volume.clone(), it.volume_id)).map(Json)
}

/// Replicates a volume synchronously. The first copy runs in the background.
#[utoipa::path(post, path = "/mirrors", tag = "replication", request_body = NewMirror,
    responses((status = 201, body = Mirror)),
    extensions(("x-cairn" = json!(Rules::NONE.records("to volume")))))]
async fn create_mirror(_: Operator, app: App, Json(new): Json<NewMirror>) -> ApiResult<(StatusCode, Json<Mirror>)> {
    let created = app.run(async move |local| mirror::create(&Site::new(&local), new).await).await?;
    Ok((StatusCode::CREATED, Json(created)))
}

/// Ends a mirror. The secondary stays as a stopped replica.
#[utoipa::path(delete, path = "/mirrors/{volume}", tag = "replication", params(("volume" = String, Path)),
    responses((status = 200, body = PeerNotes)))]
async fn delete_mirror(_: Operator, app: App, Path(volume): Path<String>) -> ApiResult<Json<PeerNotes>> {
    Ok(Json(PeerNotes { notes: app.run(async move |local| mirror::delete(&Site::new(&local), &volume).await).await? }))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct SwitchQuery {
    /// Leaves out the other volumes with the same tag `vm`. Default: false.
    alone: Option<bool>,
    /// Goes on although a part of the machine stays behind. Default: false.
    partial: Option<bool>,
    /// The cluster that takes over. Without it, a switchover of a volume that has failed over already is refused.
    to: Option<String>,
}

impl SwitchQuery {
    async fn run(self, app: App, volume: String, force: bool) -> ApiResult<Json<Mirror>> {
        let to = self.to.map_or(Destination::Away, Destination::Cluster);
        let switch = Switch { volumes: vec![volume], alone: self.alone == Some(true), force, to };
        let partial = self.partial == Some(true);
        app.run(async move |local| switch.run(&Site::new(&local), partial).await).await.map(Json)
    }
}

/// Makes the secondaries of a volume's machine the primaries, with nothing lost.
#[utoipa::path(post, path = "/mirrors/{volume}/switchover", tag = "replication",
    params(("volume" = String, Path), SwitchQuery), responses((status = 200, body = Mirror)))]
async fn switch_mirror_over(
    _: Operator,
    app: App,
    Path(volume): Path<String>,
    Query(query): Query<SwitchQuery>,
) -> ApiResult<Json<Mirror>> {
    query.run(app, volume, false).await
}

/// Makes this side of a volume's machine serve without the other side. It is refused while that can write.
#[utoipa::path(post, path = "/mirrors/{volume}/force", tag = "replication",
    params(("volume" = String, Path), SwitchQuery), responses((status = 200, body = Mirror)))]
async fn force_mirror(
    _: Operator,
    app: App,
    Path(volume): Path<String>,
    Query(query): Query<SwitchQuery>,
) -> ApiResult<Json<Mirror>> {
    query.run(app, volume, true).await
}

/// Begins to compare both sides of a mirror by checksums and to repair the secondary, or sets the schedule for that.
#[utoipa::path(post, path = "/mirrors/{volume}/verify", tag = "replication", params(("volume" = String, Path)),
    request_body = VerifyMirror, responses((status = 200, body = Mirror)),
    extensions(("x-cairn" = json!(Rules::NONE.records("every_seconds")))))]
async fn verify_mirror(
    _: Operator,
    app: App,
    Path(volume): Path<String>,
    Json(verify): Json<VerifyMirror>,
) -> ApiResult<Json<Mirror>> {
    app.run(async move |local| mirror::verify(&Site::new(&local), &volume, verify).await).await.map(Json)
}

/// Shows the multi-system manager of this cluster, and its other clusters.
#[utoipa::path(get, path = "/msm", tag = "msm", responses((status = 200, body = ManagerStatus)))]
async fn get_manager(_: Viewer, app: App) -> ApiResult<Json<ManagerStatus>> {
    app.run(async |local| manager::status(&Site::new(&local)).await).await.map(Json)
}

/// Registers this cluster with a manager, whose users can then manage it.
#[utoipa::path(put, path = "/msm", tag = "msm", request_body = NewRegistration,
    responses((status = 200, body = ManagerStatus)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("join", "a multi-system manager").records("address name")))))]
async fn register_with_manager(_: Admin, app: App, Json(new): Json<NewRegistration>) -> ApiResult<Json<ManagerStatus>> {
    app.run(async move |local| manager::register(&Site::new(&local), new).await).await.map(Json)
}

/// Ends the registration, and with it automatic failover.
#[utoipa::path(delete, path = "/msm", tag = "msm", responses((status = 200, body = PeerNotes)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("leave", "the multi-system manager")))))]
async fn unregister_from_manager(_: Admin, app: App) -> ApiResult<Json<PeerNotes>> {
    let note = app.run(async |local| manager::unregister(&Site::new(&local)).await).await?;
    Ok(Json(PeerNotes { notes: note.into_iter().collect() }))
}

/// The settings of the witness.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct WitnessSettings {
    /// A mirror fails over by itself when both of its clusters have enabled the same witness.
    enabled: bool,
}

/// Enables or disables the witness.
#[utoipa::path(put, path = "/witness", tag = "msm", request_body = WitnessSettings,
    responses((status = 200, body = ManagerStatus)),
    extensions(("x-cairn" = json!(Rules::NONE.records("enabled")))))]
async fn set_witness(_: Admin, app: App, Json(it): Json<WitnessSettings>) -> ApiResult<Json<ManagerStatus>> {
    app.run(async move |local| manager::set_witness(&Site::new(&local), it.enabled).await).await.map(Json)
}

/// Lists the log of the witness, newest first. It is empty in a cluster without a manager.
#[utoipa::path(get, path = "/witness/log", tag = "msm", params(PageQuery),
    responses((status = 200, body = Page<WitnessEvent>)))]
async fn list_witness_events(
    _: Viewer,
    app: App,
    Query(page): Query<PageQuery>,
) -> ApiResult<Json<Page<WitnessEvent>>> {
    let log = match manager::Registration::read(&app.store).await? {
        Some(_) => app.run(async |local| manager::witness_log(&Site::new(&local)).await).await?,
        None => Vec::new(),
    };
    page.of(log, |it| std::cmp::Reverse(it.id)).map(Json)
}
