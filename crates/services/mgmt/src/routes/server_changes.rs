//! What the host of a chunk server changes about it: its settings, size, location and journal.

use crate::prelude::*;
use cairn_hosts::disk_tasks;
use cairn_hosts::server_changes::{
    ServerChange, ServerJournal, ServerLocation, ServerSettings, SettingsUpdate, StoreGrowth,
};
use cairn_types::CsId;
use serde::de::DeserializeOwned;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(get_server_settings = Nothing, update_server_settings = Nothing))
        .routes(routes!(grow_server = Nothing))
        .routes(routes!(update_server_location = Nothing))
        .routes(routes!(set_server_journal = Nothing, remove_server_journal = Nothing))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewStoreSize {
    /// The new size in bytes. Default, and the most: 90 % of the present size and the free space together.
    size: Option<u64>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewServerJournal {
    /// The absolute path of a directory on an SSD of the host. Default: that of the present journal.
    directory: Option<String>,
    /// The size in bytes.
    size: u64,
}

async fn change<T: DeserializeOwned + Send + 'static>(app: &App, id: u32, change: ServerChange) -> ApiResult<Json<T>> {
    app.run(async move |local| disk_tasks::change_server(&local, CsId(id), change, false).await).await.map(Json)
}

/// Asks the host of a chunk server for its memory, its scrub period and its compaction budget.
#[utoipa::path(get, path = "/servers/{id}/settings", tag = "servers", params(("id" = u32, Path)),
    responses((status = 200, body = ServerSettings)))]
async fn get_server_settings(_: Admin, app: App, Path(id): Path<u32>) -> ApiResult<Json<ServerSettings>> {
    change(&app, id, ServerChange::Set(SettingsUpdate::default())).await
}

/// Sets the memory, the scrub period and the compaction budget of a chunk server. It takes effect within seconds.
#[utoipa::path(patch, path = "/servers/{id}/settings", tag = "servers", params(("id" = u32, Path)),
    request_body = SettingsUpdate, responses((status = 200, body = ServerSettings)),
    extensions(("x-cairn" = json!(Rules::NONE.records("compaction_budget_bytes memory_bytes reset scrub_days")))))]
async fn update_server_settings(
    _: Admin,
    app: App,
    Path(id): Path<u32>,
    Json(update): Json<SettingsUpdate>,
) -> ApiResult<Json<ServerSettings>> {
    change(&app, id, ServerChange::Set(update)).await
}

/// Enlarges the store file of a chunk server after its file system has grown. The server keeps running.
#[utoipa::path(post, path = "/servers/{id}/grow", tag = "servers", params(("id" = u32, Path)),
    request_body = NewStoreSize, responses((status = 200, body = StoreGrowth)),
    extensions(("x-cairn" = json!(Rules::NONE.records("size")))))]
async fn grow_server(
    _: Admin,
    app: App,
    Path(id): Path<u32>,
    Json(new): Json<NewStoreSize>,
) -> ApiResult<Json<StoreGrowth>> {
    change(&app, id, ServerChange::Grow(new.size)).await
}

/// Sets the rack, row, room and site of a chunk server. It takes effect at the next start of that server.
#[utoipa::path(patch, path = "/servers/{id}/location", tag = "servers", params(("id" = u32, Path)),
    request_body = ServerLocation, responses((status = 200, body = ServerLocation)),
    extensions(("x-cairn" = json!(Rules::NONE.records("rack room row site")))))]
async fn update_server_location(
    _: Admin,
    app: App,
    Path(id): Path<u32>,
    Json(location): Json<ServerLocation>,
) -> ApiResult<Json<ServerLocation>> {
    change(&app, id, ServerChange::Locate(location)).await
}

/// Adds, moves or resizes the journal of a chunk server, which pauses meanwhile.
#[utoipa::path(put, path = "/servers/{id}/journal", tag = "servers", params(("id" = u32, Path)),
    request_body = NewServerJournal, responses((status = 200, body = ServerJournal)),
    extensions(("x-cairn" = json!(Rules::NONE.records("directory size")))))]
async fn set_server_journal(
    _: Admin,
    app: App,
    Path(id): Path<u32>,
    Json(new): Json<NewServerJournal>,
) -> ApiResult<Json<ServerJournal>> {
    change(&app, id, ServerChange::Journal { directory: new.directory.map(Into::into), size: Some(new.size) }).await
}

/// Copies the data of a journal to the main disk, and deletes the journal.
#[utoipa::path(delete, path = "/servers/{id}/journal", tag = "servers", params(("id" = u32, Path)),
    responses((status = 204)))]
async fn remove_server_journal(_: Admin, app: App, Path(id): Path<u32>) -> ApiResult<StatusCode> {
    let removed = change::<ServerJournal>(&app, id, ServerChange::Journal { directory: None, size: None }).await;
    removed.map(|_| StatusCode::NO_CONTENT)
}
