//! The volumes that Kubernetes has published to its nodes.

use crate::prelude::*;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new().routes(routes!(unpublish_csi_volume = Nothing))
}

/// Takes a volume from its Kubernetes nodes and fences them, when Kubernetes is gone and cannot do that.
#[utoipa::path(delete, path = "/csi/publications/{handle}", tag = "clients",
    params(("handle" = String, Path, description = "The volume handle of its PersistentVolume")),
    responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("delete", "the Kubernetes publication $1")))))]
async fn unpublish_csi_volume(_: Admin, app: App, Path(handle): Path<String>) -> ApiResult<StatusCode> {
    let store = app.store.clone();
    match app.run(async move |local| Ok(cairn_csi::release(&local.client, &store, &handle).await)).await? {
        Ok(()) => Ok(StatusCode::NO_CONTENT),
        Err(error) if error.may_pass() => Err(Problem::unavailable(error.to_string())),
        Err(error) => Err(Problem::refused(error.to_string())),
    }
}
