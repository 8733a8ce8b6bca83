//! The keys of encryption at rest. Secrets never pass through the API, so keys are created on the command line.

use crate::prelude::*;
use cairn_admin::keys::{self, EncryptionKey};
use cairn_wire::mds::encryption::KEY_TAG;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new().routes(routes!(list_encryption_keys))
}

/// Lists the keys of encryption at rest.
#[utoipa::path(get, path = "/keys", tag = "security", params(PageQuery),
    responses((status = 200, body = Page<EncryptionKey>)))]
async fn list_encryption_keys(
    _: Viewer,
    app: App,
    Query(page): Query<PageQuery>,
) -> ApiResult<Json<Page<EncryptionKey>>> {
    let count = |id: &str| app.cache.volumes().iter().filter(|volume| volume.tag(KEY_TAG) == Some(id)).count();
    page.of(keys::list(&app.store, count).await?, |key| key.name.clone()).map(Json)
}
