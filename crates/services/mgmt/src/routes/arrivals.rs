//! Volumes that are used while they arrive.

use super::volumes::{change_of, is_placing, warned};
use crate::prelude::*;
use cairn_admin::Local;
use cairn_admin::arrivals::{self, Arrival, Loss, Resumption};
use cairn_admin::images::{self, Format, Import};
use cairn_admin::volumes::{NewVolume, Volume};

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_arrivals = Nothing, import_nbd_export = Nothing))
        .routes(routes!(resume_arrival = Nothing))
        .routes(routes!(give_up_arrival = Named))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct ArrivalPath {
    /// The id or the name of an arrival.
    id: String,
}

/// An import from an NBD export.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewArrival {
    /// The URI of a read-only export. One on loopback or a socket is on the host of this instance.
    #[schema(example = "nbd://old-host/vm1")]
    source: String,
    /// The new volume, without `size` and `snapshot`.
    volume: NewVolume,
    /// Most bytes per second of the copy; 0 for no limit.
    #[serde(default)]
    bandwidth_limit: u64,
    /// Takes the export as a raw disk, whatever its first bytes look like.
    #[serde(default)]
    force: bool,
}

/// What to give up.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Surrender {
    /// The default is the source.
    #[serde(default)]
    what: Loss,
}

/// Lists the volumes and snapshots that still need their source, oldest first.
#[utoipa::path(get, path = "/arrivals", tag = "volumes", params(PageQuery),
    responses((status = 200, body = Page<Arrival>)))]
async fn list_arrivals(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<Arrival>>> {
    let all = app.run(async |local: Local| arrivals::list(&local.cluster).await).await?;
    Ok(Json(page.of(all, |arrival| arrival.id)?))
}

/// Creates a volume that is usable at once, and arrives from an NBD export.
#[utoipa::path(post, path = "/arrivals", tag = "volumes", request_body = NewArrival,
    responses((status = 201, body = Volume)),
    extensions(("x-cairn" = json!(Rules::NONE.records("bandwidth_limit force source")
        .deed("import", "a volume from an NBD export")))))]
async fn import_nbd_export(
    Admin(caller): Admin,
    app: App,
    Json(NewArrival { source, volume, bandwidth_limit, force }): Json<NewArrival>,
) -> ApiResult<(StatusCode, Json<Volume>)> {
    if volume.size.is_some() || volume.snapshot.is_some() {
        return Err(Problem::invalid("the export gives the size and the content; leave out `size` and `snapshot`"));
    }
    let change = change_of(&volume)?;
    let is_placing = is_placing(&caller.scope, &change);
    let format = force.then_some(Format::Raw);
    let key = volume.encryption_key;
    let request = Import { name: volume.name, format, named_format: None, is_forced: force, key, change };
    let import = async move |local: Local| -> images::Result<Volume> {
        let (imported, _) = images::import_export(&local, &request, &source, bandwidth_limit).await?;
        Ok(warned(&local, imported.volume, imported.note().into_iter().collect(), is_placing).await?)
    };
    Ok((StatusCode::CREATED, Json(app.handle.run(import).await?)))
}

/// Goes on with an arrival that was given up, or changes its source or its limit.
#[utoipa::path(post, path = "/arrivals/{id}/resume", tag = "volumes", params(ArrivalPath), request_body = Resumption,
    responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.records("bandwidth_limit source").deed("resume", "the arrival $1")))))]
async fn resume_arrival(
    _: Admin,
    app: App,
    Path(path): Path<ArrivalPath>,
    Json(change): Json<Resumption>,
) -> ApiResult<StatusCode> {
    let resume = async move |Local { cluster, .. }: Local| {
        let info = arrivals::find(&cluster, &path.id).await?;
        arrivals::resume(&cluster, &info, &change).await?;
        arrivals::wait_until_served(&cluster, info.layer).await
    };
    app.run(resume).await.map(|()| StatusCode::NO_CONTENT)
}

/// Stops waiting for the source of an arrival, for its damaged blocks, or for all that has not arrived.
#[utoipa::path(post, path = "/arrivals/{id}/give-up", tag = "volumes", params(ArrivalPath), request_body = Surrender,
    responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.records("what").deed("abandon", "the arrival $1")))))]
async fn give_up_arrival(
    _: Admin,
    app: App,
    Path(path): Path<ArrivalPath>,
    Json(Surrender { what }): Json<Surrender>,
) -> ApiResult<StatusCode> {
    let give_up = async move |local: Local| {
        arrivals::give_up(&local, &arrivals::find(&local.cluster, &path.id).await?, what).await
    };
    app.run(give_up).await.map(|()| StatusCode::NO_CONTENT)
}
