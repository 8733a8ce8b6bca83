//! Routes for the configuration parameters. Other clusters of a multi-cluster may list them (`for_members`).

use crate::prelude::*;
use cairn_admin::config::{self, Parameter};
use std::collections::BTreeMap;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new().routes(routes!(list_config = Nothing, update_config = More))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ConfigUpdate {
    /// The new value of each parameter to change.
    #[schema(example = json!({"mds.wd.offline_tout": 300}))]
    values: BTreeMap<String, u64>,
}

async fn current(app: &App, page: &PageQuery) -> ApiResult<Json<Page<Parameter>>> {
    page.of(app.run(async |local| config::list(&local.client).await).await?, |it| it.key.to_owned()).map(Json)
}

/// Lists the configuration parameters with their defaults.
#[utoipa::path(get, path = "/config", tag = "config", params(PageQuery),
    responses((status = 200, body = Page<Parameter>)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members()))))]
async fn list_config(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<Parameter>>> {
    current(&app, &page).await
}

/// Sets parameters: all of them, or none if one is invalid.
#[utoipa::path(patch, path = "/config", tag = "config", request_body = ConfigUpdate,
    responses((status = 200, body = Page<Parameter>)),
    extensions(("x-cairn" = json!(Rules::NONE.records("values")))))]
async fn update_config(
    _: Admin,
    app: App,
    Confirm(consent): Confirm,
    Json(update): Json<ConfigUpdate>,
) -> ApiResult<Json<Page<Parameter>>> {
    let pairs = update.values.into_iter().map(|(key, value)| (key, value.to_string())).collect();
    app.run(async move |local| crate::hold::set_parameters(&local, pairs, consent).await).await?;
    current(&app, &PageQuery::default()).await
}
