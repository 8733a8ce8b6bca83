//! Peers, what is exported to them, moves, and the members of a multi-cluster.

use crate::http::rules::Subject;
use crate::prelude::*;
use cairn_bridge::exports::{self, NewPeerExport, PeerExport};
use cairn_bridge::moves::{self, Move, NewMove};
use cairn_bridge::peers::{self, CreatedInvitation, NewInvitation, NewPeer, PeerChange, PeerInfo};
use cairn_bridge::{CommandOutput, Location, Site, members};

type Created<T> = ApiResult<(StatusCode, Json<T>)>;

fn created<T>(value: T) -> (StatusCode, Json<T>) {
    (StatusCode::CREATED, Json(value))
}

/// What the other cluster could not be told. The change has taken effect here.
#[derive(Serialize, ToSchema)]
pub(super) struct PeerNotes {
    /// One sentence each.
    pub notes: Vec<String>,
}

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_peers = Nothing, add_peer = Nothing))
        .routes(routes!(change_peer = Nothing, remove_peer = Nothing))
        .routes(routes!(invite_peer = Nothing))
        .routes(routes!(list_peer_exports = Nothing, create_peer_export = Nothing, delete_peer_export = Nothing))
        .routes(routes!(list_moves = Nothing, start_move = Nothing))
        .routes(routes!(cancel_move = Nothing))
        .routes(routes!(locate_volume = Nothing))
        .routes(routes!(run_member_command = Named))
}

/// Lists the peers. Each is probed, which takes 5 s for one that is silent.
#[utoipa::path(get, path = "/peers", tag = "peers", params(PageQuery), responses((status = 200, body = Page<PeerInfo>)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members()))))]
async fn list_peers(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<PeerInfo>>> {
    page.of(app.run(async |local| peers::list(&Site::new(&local)).await).await?, |it| it.name.clone()).map(Json)
}

/// Accepts the invitation of another cluster.
#[utoipa::path(post, path = "/peers", tag = "peers", request_body = NewPeer, responses((status = 201, body = PeerInfo)),
    extensions(("x-cairn" = json!(Rules::NONE.records("member name")))))]
async fn add_peer(_: Admin, app: App, Json(new): Json<NewPeer>) -> Created<PeerInfo> {
    app.run(async move |local| peers::add(&Site::new(&local), new).await).await.map(created)
}

/// Limits what replications and the catch-ups of mirrors send to a peer. Running transfers follow at once.
#[utoipa::path(patch, path = "/peers/{name}", tag = "peers", params(("name" = String, Path)), request_body = PeerChange,
    responses((status = 200, body = PeerInfo)),
    extensions(("x-cairn" = json!(Rules::NONE.records("bandwidth_limit")))))]
async fn change_peer(
    _: Admin,
    app: App,
    Path(name): Path<String>,
    Json(change): Json<PeerChange>,
) -> ApiResult<Json<PeerInfo>> {
    app.run(async move |local| peers::set(&Site::new(&local), &name, change).await).await.map(Json)
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Removal {
    /// Goes ahead although a moved volume has not arrived. Its reads then wait.
    #[serde(default)]
    force: bool,
}

/// Revokes a peer, and ends what is exported or replicated to it.
#[utoipa::path(delete, path = "/peers/{name}", tag = "peers", params(("name" = String, Path), Removal),
    responses((status = 200, body = PeerNotes)))]
async fn remove_peer(
    _: Admin,
    app: App,
    Path(name): Path<String>,
    Query(query): Query<Removal>,
) -> ApiResult<Json<PeerNotes>> {
    let note = app.run(async move |local| peers::remove(&Site::new(&local), &name, query.force).await).await?;
    Ok(Json(PeerNotes { notes: note.into_iter().collect() }))
}

/// Creates a token with which one other cluster can become a peer.
#[utoipa::path(post, path = "/peer-invitations", tag = "peers", request_body = NewInvitation,
    responses((status = 201, body = CreatedInvitation)),
    extensions(("x-cairn" = json!(Rules::NONE.records("expires_in_seconds member name")))))]
async fn invite_peer(Admin(caller): Admin, app: App, Json(new): Json<NewInvitation>) -> Created<CreatedInvitation> {
    app.run(async move |local| peers::invite(&Site::new(&local), new, Some(&caller)).await).await.map(created)
}

/// Lists the exports to and from peers.
#[utoipa::path(get, path = "/peer-exports", tag = "peers", params(PageQuery),
    responses((status = 200, body = Page<PeerExport>)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members()))))]
async fn list_peer_exports(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<PeerExport>>> {
    let all = app.run(async |local| exports::list(&Site::new(&local)).await).await?;
    page.of(all, |it| (it.name.clone(), it.peer.clone(), it.global_id.clone())).map(Json)
}

/// Lets a peer attach a volume or snapshot.
#[utoipa::path(post, path = "/peer-exports", tag = "peers", request_body = NewPeerExport,
    responses((status = 201, body = PeerExport)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members().records("name read_only to")))))]
async fn create_peer_export(_: Operator, app: App, Json(new): Json<NewPeerExport>) -> Created<PeerExport> {
    app.run(async move |local| exports::create(&Site::new(&local), new).await).await.map(created)
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct ExportQuery {
    /// The volume or snapshot.
    name: String,
    /// The peer. The default is all.
    to: Option<String>,
}

/// Withdraws an export, also from clients that use it.
#[utoipa::path(delete, path = "/peer-exports", tag = "peers", params(ExportQuery),
    responses((status = 200, body = PeerNotes)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members()))))]
async fn delete_peer_export(_: Operator, app: App, Query(query): Query<ExportQuery>) -> ApiResult<Json<PeerNotes>> {
    let deleted =
        app.run(async move |local| exports::delete(&Site::new(&local), &query.name, query.to.as_deref()).await);
    Ok(Json(PeerNotes { notes: deleted.await? }))
}

/// Lists the moves out of this cluster.
#[utoipa::path(get, path = "/moves", tag = "peers", params(PageQuery), responses((status = 200, body = Page<Move>)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members()))))]
async fn list_moves(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<Move>>> {
    page.of(moves::list(&app.store).await?, |it| (it.started_ns, it.volume_id)).map(Json)
}

/// Starts to move a volume to a peer.
#[utoipa::path(post, path = "/moves", tag = "peers", request_body = NewMove, responses((status = 201, body = Move)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("start", "the move of a volume")
        .for_members().subject(Subject::InField("volume".into()))
        .records("bandwidth_limit to volume")))))]
async fn start_move(_: Operator, app: App, Json(new): Json<NewMove>) -> Created<Move> {
    app.run(async move |local| moves::start(&Site::new(&local), new).await).await.map(created)
}

/// Cancels a move that has not switched yet.
#[utoipa::path(delete, path = "/moves/{volume}", tag = "peers", params(("volume" = String, Path)),
    responses((status = 200, body = Move)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members().deed("cancel", "the move of volume $1")))))]
async fn cancel_move(_: Operator, app: App, Path(volume): Path<String>) -> ApiResult<Json<Move>> {
    app.run(async move |local| moves::cancel(&Site::new(&local), &volume).await).await.map(Json)
}

/// Finds the member of the multi-cluster that has a volume. Two volumes of one name are refused with both ids.
#[utoipa::path(get, path = "/locations/{volume}", tag = "peers", params(("volume" = String, Path)),
    responses((status = 200, body = Location)))]
async fn locate_volume(_: Viewer, app: App, Path(volume): Path<String>) -> ApiResult<Json<Location>> {
    app.run(async move |local| members::locate(&Site::new(&local), &volume).await).await.map(Json)
}

/// A command for a member.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct MemberCommand {
    /// The arguments of `cairn`, such as `["volume", "list", "-o", "json"]`.
    words: Vec<String>,
}

/// Runs a command in a member of the multi-cluster.
#[utoipa::path(post, path = "/peers/{name}/commands", tag = "peers", params(("name" = String, Path)),
    request_body = MemberCommand, responses((status = 200, body = CommandOutput)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("run", "a command in peer $1").records("words")))))]
async fn run_member_command(
    _: Admin,
    app: App,
    Path(name): Path<String>,
    Json(command): Json<MemberCommand>,
) -> ApiResult<Json<CommandOutput>> {
    app.run(async move |local| members::command(&Site::new(&local), &name, command.words).await).await.map(Json)
}
