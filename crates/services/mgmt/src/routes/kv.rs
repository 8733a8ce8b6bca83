//! The key-value store of scripts. Its values may be secret, so all of it needs the role admin.

use crate::prelude::*;
use cairn_admin::kv;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new().routes(routes!(get_kv = Nothing, put_kv = Named, delete_kv = Named))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct KeyQuery {
    /// The key, up to 1024 bytes.
    key: String,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct RevisionQuery {
    /// Changes the key only if it is at this revision; 0 means that it does not exist.
    revision: Option<u64>,
}

/// The value of a key.
#[derive(Serialize, ToSchema)]
struct KvEntry {
    key: String,
    value: String,
    revision: u64,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct KvValue {
    value: String,
}

/// Shows the value of a key, if it is text.
#[utoipa::path(get, path = "/kv", tag = "config", params(KeyQuery), responses((status = 200, body = KvEntry)))]
async fn get_kv(_: Admin, app: App, Query(KeyQuery { key }): Query<KeyQuery>) -> ApiResult<Json<KvEntry>> {
    let (key, (value, revision)) =
        app.run(async move |local| kv::get(&local.client, &key).await.map(|found| (key, found))).await?;
    let value =
        String::from_utf8(value).map_err(|_| Problem::refused("the value is not UTF-8 text; use `cairn kv show`"))?;
    Ok(Json(KvEntry { key, value, revision }))
}

/// Sets a key.
#[utoipa::path(put, path = "/kv", tag = "config", params(KeyQuery, RevisionQuery), request_body = KvValue,
    responses((status = 200, body = KvEntry)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("set", "a record of the key-value table")))))]
async fn put_kv(
    _: Admin,
    app: App,
    Query(KeyQuery { key }): Query<KeyQuery>,
    Query(expected): Query<RevisionQuery>,
    Json(KvValue { value }): Json<KvValue>,
) -> ApiResult<Json<KvEntry>> {
    app.run(async move |local| {
        let revision = kv::put(&local.client, &key, value.clone().into_bytes(), expected.revision).await?;
        Ok(Json(KvEntry { key, value, revision }))
    })
    .await
}

/// Deletes a key.
#[utoipa::path(delete, path = "/kv", tag = "config", params(KeyQuery, RevisionQuery), responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("delete", "a record of the key-value table")))))]
async fn delete_kv(
    _: Admin,
    app: App,
    Query(KeyQuery { key }): Query<KeyQuery>,
    Query(expected): Query<RevisionQuery>,
) -> ApiResult<StatusCode> {
    app.run(async move |local| kv::delete(&local.client, &key, expected.revision).await).await?;
    Ok(StatusCode::NO_CONTENT)
}
