//! The names that an audit event adds to the ids in its request, with those of access keys.

use crate::catalog::Catalog;
use cairn_macros::boxed;
use cairn_service::Handle;

/// As [`cairn_admin::audit::subject::name`]. An access key goes by its user. A failure gives no name, and is left for
/// the request itself to report.
#[boxed]
pub async fn subject_name(handle: &Handle, route: &str, id: &str) -> Option<String> {
    if route.ends_with("{access_key}") {
        let user = Catalog::new(handle.clone()).refresh().await.ok()?.user_of_key(id).await.ok()??;
        return Some(user.name.clone());
    }
    cairn_admin::audit::subject::name(handle, route, id).await.ok()?
}
