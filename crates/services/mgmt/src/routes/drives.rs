//! Physical drives and their health.

use crate::prelude::*;
use cairn_hardware::health::{self, Drive};

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new().routes(routes!(list_drives = Nothing))
}

/// Lists the physical drives that the hosts have reported, with their SMART health.
#[utoipa::path(get, path = "/drives", tag = "servers", params(PageQuery), responses((status = 200, body = Page<Drive>)))]
async fn list_drives(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<Drive>>> {
    page.of(health::list(&app.store).await?, |it| format!("{}/{} {}", it.host_id, it.name, it.serial)).map(Json)
}
