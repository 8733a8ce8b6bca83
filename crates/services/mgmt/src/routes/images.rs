//! Uploading an image or a snapshot stream, and downloading a volume as an image.

use super::volumes::{VolumePath, admit_new, is_placing, warned, with_volume};
use crate::http::server::Peer;
use crate::http::upload::Upload;
use crate::http::{audit, auth};
use crate::prelude::*;
use axum::body::Body;
use axum::extract::OriginalUri;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, header};
use axum::response::{IntoResponse, Response};
use cairn_admin::audit::Outcome;
use cairn_admin::images::{self, Format, ImageTransferError, Import, Input, Snapshot, Subject};
use cairn_admin::qos::Qos;
use cairn_admin::settings::split_tag;
use cairn_admin::snapshots;
use cairn_admin::volumes::{self, NewVolume, Volume};
use cairn_admin::{Error, Local, inheritance};

use cairn_wire::mds::catalog::VolumeChange;
use std::io::ErrorKind;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, oneshot};

/// Imports and exports at a time. Each holds up to about 50 MB.
const TRANSFERS_MAX: usize = 8;
/// Pieces of a download that wait for the client.
const PIECES_MAX: usize = 4;
const OCTET_STREAM: &str = "application/octet-stream";

static TRANSFERS: Semaphore = Semaphore::const_new(TRANSFERS_MAX);

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(import_volume = Nothing))
        .routes(routes!(import_snapshot = Named))
        .routes(routes!(export_volume = Nothing))
}

#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum ImageFormat {
    Raw,
    Qcow2,
}

impl From<ImageFormat> for Format {
    fn from(format: ImageFormat) -> Self {
        match format {
            ImageFormat::Raw => Self::Raw,
            ImageFormat::Qcow2 => Self::Qcow2,
        }
    }
}

/// The bytes of an image or a stream.
#[derive(ToSchema)]
#[schema(value_type = String, format = Binary)]
#[expect(dead_code, reason = "it only describes a body")]
struct ImageBytes(Vec<u8>);

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct ImportQuery {
    /// Name of the new volume.
    #[param(example = "vm1")]
    name: String,
    /// Format of the image. By default it is detected.
    #[param(inline)]
    format: Option<ImageFormat>,
    /// Name of the file. Without `format`, an image whose content contradicts `.raw` or `.qcow2` is refused.
    file_name: Option<String>,
    /// Imports it although it cannot be a whole disk by its length or its partition table.
    force: Option<bool>,
    /// Only checks the request and the header of the image, for which its first 512 bytes suffice.
    dry_run: Option<bool>,
    /// Encrypts the volume with this key, or with `none` does not. The default is the key of the root directory.
    encryption_key: Option<String>,
    /// A template that supplies the settings not given here.
    template: Option<String>,
    /// Number of replicas, optionally with the minimum needed for writes: `3` or `3:2`.
    replicas: Option<String>,
    /// An erasure coding scheme `M+N`, in place of `replicas`. Write the plus sign as `%2B`.
    encoding: Option<String>,
    /// `zstd` compresses data once it rests, and `none` does not.
    compression: Option<String>,
    /// `disk`, `host`, `rack`, `row`, `room` or `site`.
    failure_domain: Option<String>,
    /// Tier, 0 to 3.
    tier: Option<u8>,
    /// Chunk size in bytes, a power of two from 1 MiB to 256 MiB.
    chunk_size: Option<u64>,
    /// Most operations per second after the import; 0 for no limit.
    iops_limit: Option<u64>,
    /// Most bytes read and written per second after the import, at least 4096; 0 for no limit.
    bandwidth_limit: Option<u64>,
    /// The `qos` of a new volume, as JSON text.
    qos: Option<String>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct ExportQuery {
    /// Format of the image. Default: `raw`.
    #[param(inline)]
    format: Option<ImageFormat>,
    /// Name of a snapshot. By default the volume is exported as it is now, also while it is in use.
    snapshot: Option<String>,
    /// Only checks that the export can start.
    dry_run: Option<bool>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct ReceiveQuery {
    /// Name of the volume.
    #[param(example = "vm1")]
    volume: String,
    /// Discards what was written to the volume since its last snapshot.
    force: Option<bool>,
    /// With `none`, a stream that is not encrypted may create a volume although the root directory has a key.
    encryption_key: Option<String>,
}

impl ImportQuery {
    /// `pairs` are all parameters. A misspelled one is refused, because the volume would silently lack that setting.
    fn into_request(self, pairs: &[(String, String)]) -> ApiResult<Import> {
        let known = Self::into_params(|| None);
        if let Some((key, _)) = pairs.iter().find(|(key, _)| key != "tag" && known.iter().all(|it| it.name != *key)) {
            return Err(Problem::invalid(format!("unknown parameter `{key}`")));
        }
        let tags = pairs.iter().filter(|(key, _)| key == "tag").map(|(_, tag)| split_tag(tag));
        let qos = serde_json::from_str::<Qos>(self.qos.as_deref().unwrap_or("{}"));
        let qos = qos.map_err(|error| Problem::invalid(format!("qos: {error}")))?;
        let new = NewVolume {
            project: None,
            name: self.name,
            size: None,
            snapshot: None,
            encryption_key: self.encryption_key,
            template: self.template,
            tags: Default::default(),
            replicas: self.replicas,
            encoding: self.encoding,
            compression: self.compression,
            failure_domain: self.failure_domain,
            tier: self.tier,
            chunk_size: self.chunk_size,
            iops_limit: self.iops_limit,
            bandwidth_limit: self.bandwidth_limit,
            qos,
        };
        let tags =
            tags.map(|(key, value)| (key, Some(value.unwrap_or_default()))).chain(new.qos()?.to_tags()).collect();
        let change = VolumeChange { settings: new.settings()?, template: new.template, tags };
        let format = self.format.map(Format::from);
        Ok(Import {
            name: new.name,
            format,
            named_format: self.file_name.and_then(|name| Import::format_of_name(name.as_ref())),
            is_forced: self.force == Some(true),
            key: new.encryption_key,
            change,
        })
    }
}

impl From<ImageTransferError> for Problem {
    fn from(error: ImageTransferError) -> Self {
        let detail = error.to_string();
        match error {
            ImageTransferError::Cluster(error) => error.into(),
            ImageTransferError::Read(error) if error.kind() == ErrorKind::TimedOut => {
                Self::new(StatusCode::REQUEST_TIMEOUT, "timeout", detail)
            }
            ImageTransferError::Read(error) if error.kind() == ErrorKind::ConnectionAborted => {
                Self::unavailable(detail)
            }
            ImageTransferError::Image(_) | ImageTransferError::Read(_) | ImageTransferError::InUse(_) => {
                Self::invalid(detail)
            }
            ImageTransferError::Write(_) | ImageTransferError::Interrupted => Self::unavailable(detail),
        }
    }
}

/// Takes a place among the transfers. The link to a manager carries no large bodies, and hides that one is cut off.
fn admit(parts: &Parts) -> ApiResult<SemaphorePermit<'static>> {
    if parts.extensions.get::<Peer>().is_none() {
        return Err(Problem::refused("images do not pass through a manager; use the cluster's own management service"));
    }
    let full = |_| Problem::unavailable(format!("this instance transfers its maximum of {TRANSFERS_MAX} images"));
    TRANSFERS.try_acquire().map_err(full)
}

/// The announced size of the body, after checking that the body is the image itself.
fn body_size(parts: &Parts) -> ApiResult<Option<u64>> {
    let text = |name| parts.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let kind = text(header::CONTENT_TYPE).to_ascii_lowercase();
    let is_wrapped = ["multipart/", "application/json"].iter().any(|start| kind.starts_with(start));
    if is_wrapped || !matches!(text(header::CONTENT_ENCODING), "" | "identity") {
        let detail = format!("send the image itself as the body, with `Content-Type: {OCTET_STREAM}`");
        return Err(Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "unsupported_media_type", detail));
    }
    Ok(text(header::CONTENT_LENGTH).parse().ok())
}

/// Creates a volume from the raw or qcow2 image in the body. A tag-limited token gives the volume its tag.
#[utoipa::path(post, path = "/volume-imports", tag = "volumes",
    params(ImportQuery, ("tag" = Option<Vec<String>>, Query, description = "A tag, as `KEY=VALUE`; may be repeated.")),
    request_body(content = inline(ImageBytes), content_type = "application/octet-stream"),
    responses((status = 201, body = Volume), (status = 204, description = "The dry run has found no obstacle")),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().upload().dry_run("dry_run").deed("import", "a volume")))))]
async fn import_volume(
    Operator(caller): Operator,
    app: App,
    parts: Parts,
    upload: Upload,
    Query(query): Query<ImportQuery>,
    Query(pairs): Query<Vec<(String, String)>>,
) -> ApiResult<Response> {
    let scope = caller.scope.clone();
    let is_dry_run = query.dry_run == Some(true);
    let mut request = query.into_request(&pairs)?;
    let size = body_size(&parts)?;
    request.change = admit_new(&app, &scope, request.change).await?;
    scope.check_name(&request.name)?;
    let _permit = admit(&parts)?;
    let is_placing = is_placing(&scope, &request.change);
    let instance = app.clone();
    let import = async move |local: Local| -> images::Result<Option<Volume>> {
        if let Some(key) = &request.key {
            scope.check_key(&local, key).await?;
        }
        let input = Input::of_stream(upload.into_reader(), size);
        if is_dry_run {
            return images::check_import(&local, &request, input).await.map(|()| None);
        }
        let imported = images::import(&local, &request, input, &|_| (), instance.stopping()).await?;
        Ok(Some(warned(&local, imported.volume, imported.note().into_iter().collect(), is_placing).await?))
    };
    Ok(match app.handle.run(import).await? {
        Some(volume) => (StatusCode::CREATED, Json(volume)).into_response(),
        None => StatusCode::NO_CONTENT.into_response(),
    })
}

/// Receives a stream of `cairn snapshot send`. A full stream creates the volume; an incremental one advances it.
#[utoipa::path(post, path = "/snapshot-imports", tag = "snapshots", params(ReceiveQuery),
    request_body(content = inline(ImageBytes), content_type = "application/octet-stream"),
    responses((status = 201, body = snapshots::Snapshot)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("receive", "a snapshot").upload()))))]
async fn import_snapshot(
    _: Operator,
    app: App,
    parts: Parts,
    upload: Upload,
    Query(ReceiveQuery { volume, force, encryption_key }): Query<ReceiveQuery>,
) -> ApiResult<(StatusCode, Json<snapshots::Snapshot>)> {
    body_size(&parts)?;
    let _permit = admit(&parts)?;

    let received = app.run(async move |local| {
        volumes::check_receive(&local, &volume).await?;
        let options = inheritance::receive_options(&local, force == Some(true), encryption_key.as_deref()).await?;
        let received = local.cluster.receive(&volume, upload.into_reader(), options, |_, _| ()).await;
        volumes::name_holder(&local.client, &volume, received).await
    });
    Ok((StatusCode::CREATED, Json(snapshots::Snapshot::from(&received.await?))))
}

/// Downloads a volume or one of its snapshots as an image. It needs the role operator, and is audited.
#[utoipa::path(get, path = "/volumes/{volume}/export", tag = "volumes", params(VolumePath, ExportQuery), responses(
    (status = 200, body = inline(ImageBytes), content_type = "application/octet-stream"),
    (status = 204, description = "The dry run has found no obstacle")),
    extensions(("x-cairn" = json!(Rules::NONE.scoped()))))]
async fn export_volume(
    Operator(caller): Operator,
    app: App,
    mut parts: Parts,
    OriginalUri(uri): OriginalUri,
    Path(path): Path<VolumePath>,
    Query(query): Query<ExportQuery>,
) -> ApiResult<Response> {
    // It takes a snapshot, so it counts as a change.
    auth::check_origin(&parts.headers)?;
    let format = query.format.map_or(Format::Raw, Format::from);
    let subject = with_volume(&app, &caller.scope, path.volume, async move |local, info| match query.snapshot {
        Some(name) => Ok(Subject::Snapshot(local.cluster.snapshot_of(info.volume, &name).await?)),
        None => Ok(Subject::Volume(info)),
    });
    let subject = subject.await?;
    let permit = admit(&parts)?;
    if query.dry_run == Some(true) || parts.method == Method::HEAD {
        app.handle.run(async move |local: Local| subject.check(&local).await).await?;
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    let disposition = attachment(&format!("{}.{}", subject.name(), format.name()));
    // The router has removed the prefix, which other audit events have.
    parts.uri = uri;
    let intent = audit::Intent::new(audit::request(&caller, &parts, &[], audit::Names::default()));
    let (started, size) = oneshot::channel();
    let (sender, mut pieces) = mpsc::channel(PIECES_MAX);
    let download = Download { app: app.clone(), subject, format, started: Some(started), sender };
    // In a task of its own, so that a client that disconnects cannot separate the export from its audit event.
    tokio::spawn(download.run(intent, permit));
    let size = size.await.map_err(|_| Problem::internal("the request was aborted"))??;
    let body = futures::stream::poll_fn(move |context| pieces.poll_recv(context).map(|it| it.map(Ok::<_, Error>)));
    let headers = [
        (header::CONTENT_TYPE, HeaderValue::from_static(OCTET_STREAM)),
        // By this a client knows a download that has failed midway.
        (header::CONTENT_LENGTH, size.into()),
        (header::CONTENT_DISPOSITION, disposition),
        (header::HeaderName::from_static("x-accel-buffering"), HeaderValue::from_static("no")),
    ];
    Ok((headers, Body::from_stream(body)).into_response())
}

/// `Content-Disposition` for a file of any name (RFC 6266).
pub(super) fn attachment(name: &str) -> HeaderValue {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    let plain: String = name.bytes().map(|byte| if is_plain(byte) { char::from(byte) } else { '_' }).collect();
    let encode = |byte| if is_plain(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") };
    let encoded: String = name.bytes().map(encode).collect();
    let text = format!("attachment; filename=\"{plain}\"; filename*=UTF-8''{encoded}");
    HeaderValue::try_from(text).expect("it is visible ASCII")
}

/// The side of a download that reads the volume.
struct Download {
    app: App,
    subject: Subject,
    format: Format,
    /// Gets the size of the image, or the reason why there is none.
    started: Option<oneshot::Sender<ApiResult<u64>>>,
    sender: mpsc::Sender<Vec<u8>>,
}

impl Download {
    async fn run(mut self, intent: audit::Intent, _permit: SemaphorePermit<'static>) {
        let app = self.app.clone();
        let revision = match app.store.commit(intent.begin()).await {
            Ok(revision) => revision,
            Err(error) => return self.refuse(error.into()),
        };
        let outcome = app.handle.run(async move |local: Local| Ok::<_, Error>(self.send(&local).await)).await;
        let outcome = outcome.unwrap_or_else(|error| Outcome::Uncertain(format!("was cut off: {error}")));
        tracing::info!("audit: {}", outcome.of(intent.request()));
        crate::http::guard::commit_eventually(app, intent.end(revision, &outcome)).await;
    }

    fn refuse(&mut self, problem: Problem) {
        let _ = self.started.take().map(|started| started.send(Err(problem)));
    }

    async fn send(mut self, local: &Local) -> Outcome {
        let Self { app, subject, format, started, sender } = &mut self;
        let send = async |snapshot: &Snapshot| {
            let plan = snapshot.plan(*format).await?;
            let _ = started.take().map(|started| started.send(Ok(plan.size)));
            let sink = async |bytes: Vec<u8>| sender.send(bytes).await.map_err(|_| ImageTransferError::Interrupted);
            snapshot.send(&plan, &|_| (), sink).await
        };
        let Err(error) = images::export(local, subject, app.stopping(), send).await else { return Outcome::Done };
        if self.started.is_none() {
            return Outcome::Uncertain(format!("was cut off: {error}"));
        }
        let outcome = Outcome::Refused(format!("was refused or failed: {error}"));
        self.refuse(error.into());
        outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_volume_cannot_break_out_of_its_header() {
        let expected = "attachment; filename=\"a____.raw\"; filename*=UTF-8''a%22%3B%C3%A9.raw";
        assert_eq!(attachment("a\";é.raw"), expected);
    }
}
