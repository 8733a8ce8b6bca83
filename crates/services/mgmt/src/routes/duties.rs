//! The background work of the services.

use crate::prelude::*;
use cairn_admin::duties::{self, Duty};

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new().routes(routes!(list_duties = Nothing))
}

/// Lists the background work of each agent, management service and bridge, with its state and its last error.
#[utoipa::path(get, path = "/duties", tag = "jobs", params(PageQuery), responses((status = 200, body = Page<Duty>)))]
async fn list_duties(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<Duty>>> {
    let all = app.run(async |local| duties::list(&local.cluster).await).await?;
    page.of(all, |it| format!("{}/{}/{:020}/{}", it.host, it.service, it.client, it.name)).map(Json)
}
