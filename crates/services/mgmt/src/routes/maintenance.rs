//! The end of an upgrade, and the downloads of the support bundle and of the metadata.

use super::images::attachment;
use crate::http::server::Peer;
use crate::http::{audit, auth};
use crate::prelude::*;
use axum::body::Body;
use axum::extract::OriginalUri;
use axum::http::request::Parts;
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use cairn_admin::access::Caller;
use cairn_admin::audit::{Audit, Outcome};
use cairn_admin::log_archive::{self, LogArchive};
use cairn_admin::upgrade::{self, UpgradeStatus};
use cairn_backup::metadata_file::{self, WriteMetadataError};
use cairn_hosts::report::{self, Report};
use cairn_service::Batch;
use std::fs::File;
use std::io::{self, Seek};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Downloads at a time. Each has a temporary file until it ends.
const DOWNLOADS_MAX: usize = 2;
const PIECE_SIZE: usize = 256 << 10;
/// How long a support bundle waits for the agents.
const AGENT_PATIENCE: Duration = Duration::from_secs(30);

static DOWNLOADS: Semaphore = Semaphore::const_new(DOWNLOADS_MAX);

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(get_upgrade = Nothing))
        .routes(routes!(finalize_upgrade = Nothing))
        .routes(routes!(download_support_bundle = Nothing))
        .routes(routes!(download_metadata_backup = Nothing))
        .routes(routes!(get_log_archive = Nothing))
}

/// The bytes of a file.
#[derive(ToSchema)]
#[schema(value_type = String, format = Binary)]
#[expect(dead_code, reason = "it only describes a body")]
pub(super) struct FileBytes(Vec<u8>);

/// Shows the release level of the cluster, and of each server and client.
#[utoipa::path(get, path = "/upgrade", tag = "cluster", responses((status = 200, body = UpgradeStatus)))]
async fn get_upgrade(_: Viewer, app: App) -> ApiResult<Json<UpgradeStatus>> {
    app.run(async |local| upgrade::status(&local.client).await).await.map(Json)
}

/// Enables the features of the new release. The previous release cannot be started afterwards.
#[utoipa::path(post, path = "/upgrade/finalize", tag = "cluster", responses((status = 200, body = UpgradeStatus)))]
async fn finalize_upgrade(_: Admin, app: App) -> ApiResult<Json<UpgradeStatus>> {
    app.run(async |local| upgrade::finalize(&local.client, &upgrade::status(&local.client).await?).await).await?;
    app.run(async |local| upgrade::status(&local.client).await).await.map(Json).map_err(Problem::partial)
}

/// Downloads the state of the cluster and the logs of its hosts, without keys or user data. It is audited.
#[utoipa::path(get, path = "/support-bundle", tag = "cluster",
    responses((status = 200, body = inline(FileBytes), content_type = "application/gzip")),
    extensions(("x-cairn" = json!(Rules::NONE.deed("download", "the support bundle")))))]
async fn download_support_bundle(
    Admin(caller): Admin,
    app: App,
    parts: Parts,
    uri: OriginalUri,
) -> ApiResult<Response> {
    let download = Download::admit(&caller, parts, uri)?;
    let stat = app.cache.stat().await?;
    let host = cairn_client::cluster::host_id().map_err(|error| Problem::internal(error.to_string()))?;
    let (survey, found) = app.run(async move |local| report::inspect(&local, host, true, AGENT_PATIENCE).await).await?;
    let name = stat.name.clone();
    let mds = Vec::from_iter(stat.mds.iter().map(|it| it.addr));
    let spool = download.spool.clone();
    let write = move || -> ApiResult<()> {
        let archive = spool.file.try_clone().map_err(spool_failed)?;
        Ok(Report::of_cluster(&name, &mds, survey, &found)?.write(archive)?)
    };
    tokio::task::spawn_blocking(write).await.map_err(|_| Problem::internal("the request was aborted"))??;
    download.send(&app, &format!("cairn-report-{}-{}.tgz", stat.name, today()), "application/gzip").await
}

/// Downloads the metadata as `cairn metadata backup` writes it, with all names and stored secrets. It is audited.
#[utoipa::path(get, path = "/metadata-backup", tag = "cluster",
    responses((status = 200, body = inline(FileBytes), content_type = "application/octet-stream")),
    extensions(("x-cairn" = json!(Rules::NONE.deed("download", "a backup of the metadata")))))]
async fn download_metadata_backup(
    Admin(caller): Admin,
    app: App,
    parts: Parts,
    uri: OriginalUri,
) -> ApiResult<Response> {
    let download = Download::admit(&caller, parts, uri)?;
    let stat = app.cache.stat().await?;
    let cluster = stat.cluster;
    let name = stat.name.clone();
    let spool = download.spool.clone();
    let write = async move |local: cairn_admin::Local| {
        Ok(metadata_file::write(&local.client, cluster, &name, &spool.file, |_| ()).await)
    };
    app.run(write).await?.map_err(|error| match error {
        WriteMetadataError::Cluster(error) => error.into(),
        WriteMetadataError::File(error) => spool_failed(error),
    })?;
    if app.run(async |local| cairn_admin::hardening::note_backup(&local).await).await.is_err() {
        tracing::warn!("the cluster has not recorded a backup of its metadata, and may raise an alert");
    }
    download.send(&app, &format!("{}-{}.cairn", stat.name, today()), "application/octet-stream").await
}

/// Shows whether the archive of the metadata log on the chunk servers is current.
#[utoipa::path(get, path = "/metadata-archive", tag = "cluster", responses((status = 200, body = LogArchive)))]
async fn get_log_archive(_: Viewer, app: App) -> ApiResult<Json<LogArchive>> {
    app.run(async |local| log_archive::status(&local.client).await).await.map(Json)
}

fn today() -> String {
    cairn_env_real::clock::wall().to_rfc3339()[..10].replace('-', "")
}

fn spool_failed(error: io::Error) -> Problem {
    Problem::internal(format!("use a temporary file in {}: {error}", std::env::temp_dir().display()))
}

/// A temporary file without a name. It keeps its place among the downloads also after its client has gone.
struct Spool {
    file: File,
    _permit: SemaphorePermit<'static>,
}

/// A file that is complete before its first byte is sent, so that its length tells a client when it was cut off.
struct Download {
    spool: Arc<Spool>,
    /// For its audit event.
    request: Audit,
}

impl Download {
    fn admit(caller: &Caller, mut parts: Parts, OriginalUri(uri): OriginalUri) -> ApiResult<Self> {
        auth::check_origin(&parts.headers)?;
        if parts.extensions.get::<Peer>().is_none() {
            return Err(Problem::refused(
                "downloads do not pass through a manager; use the cluster's own console or API",
            ));
        }
        let full = |_| Problem::unavailable(format!("this instance has its maximum of {DOWNLOADS_MAX} downloads"));
        let spool = Spool {
            _permit: DOWNLOADS.try_acquire().map_err(full)?,
            file: tempfile::tempfile().map_err(spool_failed)?,
        };
        // The router has removed the prefix, which other audit events have.
        parts.uri = uri;
        Ok(Self { spool: Arc::new(spool), request: audit::request(caller, &parts, &[], audit::Names::default()) })
    }

    async fn send(self, app: &App, name: &str, kind: &'static str) -> ApiResult<Response> {
        let mut file = self.spool.file.try_clone().map_err(spool_failed)?;
        let size = file.rewind().and_then(|()| file.metadata()).map_err(spool_failed)?.len();
        app.cache.note_write(app.store.commit(Outcome::Done.add_to(Batch::new(), &self.request)).await?);
        tracing::info!("audit: {}", self.request);
        let next = |(mut file, spool): (tokio::fs::File, Arc<Spool>)| async move {
            let mut piece = Vec::with_capacity(PIECE_SIZE);
            let count = file.read_buf(&mut piece).await?;
            Ok::<_, io::Error>((count > 0).then_some((piece, (file, spool))))
        };
        let body = Body::from_stream(futures::stream::try_unfold((tokio::fs::File::from_std(file), self.spool), next));
        let headers = [
            (header::CONTENT_TYPE, HeaderValue::from_static(kind)),
            (header::CONTENT_LENGTH, size.into()),
            (header::CONTENT_DISPOSITION, attachment(name)),
        ];
        Ok((headers, body).into_response())
    }
}
