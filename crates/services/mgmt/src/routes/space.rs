//! What holds the space of the cluster.

use crate::prelude::*;
use cairn_admin::Local;
use cairn_admin::space::{self, SpaceReport};

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new().routes(routes!(get_space = Nothing))
}

/// Shows what holds the space: volumes, snapshots, the trash, files and buckets.
///
/// It asks the chunk servers about every volume, for at most 20 seconds.
#[utoipa::path(get, path = "/space", tag = "cluster", responses((status = 200, body = SpaceReport)))]
async fn get_space(_: Viewer, app: App) -> ApiResult<Json<SpaceReport>> {
    Ok(Json(app.run(async |local: Local| space::report(&local, space::THOROUGH).await).await?))
}
