//! The name that an audit event adds to an access key in its request.

use crate::catalog::Catalog;
use cairn_macros::boxed;
use cairn_service::Handle;

/// The user of the key `id`, if `route` is about one. A failure is left for the request itself to report.
#[boxed]
pub async fn key_user(handle: &Handle, route: &str, id: &str) -> Option<String> {
    if !route.ends_with("{access_key}") {
        return None;
    }
    let view = Catalog::new(handle.clone()).refresh().await.ok()?;
    Some(view.user_of_key(id).await.ok()??.name.clone())
}
