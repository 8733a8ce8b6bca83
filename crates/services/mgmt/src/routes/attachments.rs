//! Volumes as local block devices of hosts.

use crate::prelude::*;
use cairn_admin::attachments::{self, AttachOptions, Attachment, AttachmentKind};

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_attachments = Nothing, attach_volume = Nothing))
        .routes(routes!(detach_volume = Nothing))
}

/// A volume to attach.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewAttachment {
    /// Name or id of the volume, or a snapshot as `VOLUME@NAME`.
    volume: String,
    /// Name of a host that runs the attachment service or an agent.
    host: String,
    /// Refuses writes. A snapshot is always read-only.
    #[serde(default)]
    read_only: bool,
    #[serde(default, rename = "as")]
    kind: AttachmentKind,
    /// Lets its guest migrate live. Set it on both hosts.
    #[serde(default)]
    migratable: bool,
    /// Lets several hosts write at the same time, for a cluster file system. Set it on all of them.
    #[serde(default)]
    shared: bool,
    /// Attaches it again after a reboot of the host.
    #[serde(default)]
    persistent: bool,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct DetachQuery {
    /// Takes the volume even if it is in use, or the host is dead. Answers when the host can no longer write to it.
    fence: Option<bool>,
}

/// Lists the volumes that are block devices of hosts.
#[utoipa::path(get, path = "/attachments", tag = "attachments", params(PageQuery),
    responses((status = 200, body = Page<Attachment>)))]
async fn list_attachments(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<Attachment>>> {
    let all = app.run(async |local| attachments::list_with_guests(&local).await).await?;
    page.of(all, |it| format!("{} {} {} {}", it.volume, it.host, it.by_id, it.device)).map(Json)
}

/// Makes a volume a block device or a socket of a host. It answers when that exists, also if it existed before.
#[utoipa::path(post, path = "/attachments", tag = "attachments", request_body = NewAttachment,
    responses((status = 201, body = Attachment)),
    extensions(("x-cairn" = json!(Rules::NONE.records("as host migratable persistent read_only shared volume")
        .deed("attach", "a volume")))))]
async fn attach_volume(
    _: Operator,
    app: App,
    Json(new): Json<NewAttachment>,
) -> ApiResult<(StatusCode, Json<Attachment>)> {
    let attached = app.run(async move |local| {
        // Whatever is not a volume is a snapshot, and internal volumes have none.
        match local.cluster.volume(&new.volume).await {
            Ok(info) => cairn_admin::volumes::check_not_internal(&info.name, "attached")?,
            Err(error) if error.is_not_found() => {}
            Err(error) => return Err(error.into()),
        }
        let NewAttachment { kind, migratable, shared, persistent, .. } = new;
        let options = AttachOptions { kind, migratable, shared, persistent };
        attachments::attach(&local, &new.host, &new.volume, new.read_only, options).await
    });
    Ok((StatusCode::CREATED, Json(attached.await?)))
}

/// Removes the block device of a volume from a host, if it has one. A mounted device is refused.
#[utoipa::path(delete, path = "/attachments/{host}/{volume}", tag = "attachments",
    params(("host" = String, Path), ("volume" = String, Path), DetachQuery), responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("detach", "volume $2 from host $1")))))]
async fn detach_volume(
    _: Operator,
    app: App,
    Path((host, volume)): Path<(String, String)>,
    Query(query): Query<DetachQuery>,
) -> ApiResult<StatusCode> {
    let detached = app.run(async move |local| {
        if query.fence == Some(true) {
            attachments::fence(&local, &host, &volume).await.map(drop)
        } else {
            attachments::detach(&local, &host, &volume).await
        }
    });
    detached.await?;
    Ok(StatusCode::NO_CONTENT)
}
