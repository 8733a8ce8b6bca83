//! The keys of encryption at rest. Secrets never pass through the API, so keys are created on the command line.

use crate::prelude::*;
use cairn_admin::access::Caller;
use cairn_admin::keys::{self, EncryptionKey};
use cairn_wire::mds::encryption::KEY_TAG;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new().routes(routes!(list_encryption_keys))
}

/// Lists the keys of encryption at rest. A tag-limited token sees those that it was given.
#[utoipa::path(get, path = "/keys", tag = "security", params(PageQuery),
    responses((status = 200, body = Page<EncryptionKey>)))]
async fn list_encryption_keys(
    Viewer(Caller { scope, .. }): Viewer,
    app: App,
    Query(page): Query<PageQuery>,
) -> ApiResult<Json<Page<EncryptionKey>>> {
    if !scope.has_keys() {
        return Err(Problem::forbidden("this token was given no keys"));
    }
    let count =
        |id: &str| app.cache.volumes().iter().filter(|it| it.tag(KEY_TAG) == Some(id) && it.is_in(&scope)).count();
    let mut keys = keys::list(&app.store, count).await?;
    keys.retain(|key| scope.allows_key(&key.name));
    page.of(keys, |key| key.name.clone()).map(Json)
}
