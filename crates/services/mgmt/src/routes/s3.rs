//! The users, keys and buckets of S3 object storage. Only admins change them: a key gives access to data.

use crate::http::checked::{Checked, Kind};
use crate::prelude::*;
use cairn_objects::admin::{BucketInfo, Credentials, QuotaChange, Status, UserChange, UserInfo};
use cairn_objects::catalog::Catalog;
use cairn_objects::{NewKey, Scheme};

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(get_s3_status = Nothing, update_s3_store = Nothing))
        .routes(routes!(list_s3_users = Nothing, create_s3_user = Nothing))
        .routes(routes!(get_s3_user = Nothing, update_s3_user = Nothing, delete_s3_user = Nothing))
        .routes(routes!(create_s3_key = Nothing))
        .routes(routes!(add_s3_key = Nothing))
        .routes(routes!(revoke_s3_key = Nothing))
        .routes(routes!(list_s3_buckets = Nothing, create_s3_bucket = Nothing))
        .routes(routes!(get_s3_bucket = Nothing, update_s3_bucket = Nothing, delete_s3_bucket = More))
}

fn catalog(app: &App) -> Catalog {
    Catalog::new(app.handle.clone())
}

/// Give one of the fields.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct S3StoreUpdate {
    /// An erasure coding scheme `M+N`.
    #[schema(example = json!(null))]
    encoding: Option<String>,
    /// Number of replicas, optionally with the minimum needed for writes: `3` or `3:2`.
    #[schema(example = "3:2")]
    replicas: Option<String>,
    /// `zstd` compresses objects once they rest, and `none` does not.
    #[schema(example = json!(null))]
    compression: Option<String>,
    /// Splits shards until there are so many, at most 128.
    #[schema(example = json!(null))]
    shards: Option<u16>,
    /// Whether each gateway logs its requests to a file on its host.
    #[schema(example = json!(null))]
    access_log: Option<bool>,
    /// Serves each bucket's website as `BUCKET.DOMAIN` for `*.DOMAIN`. Another name serves the bucket so named.
    #[schema(example = json!(null))]
    add_website_host: Option<String>,
    /// Stops serving websites under this name.
    #[schema(example = json!(null))]
    remove_website_host: Option<String>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewS3User {
    /// ASCII letters, digits and `+=.@_-`.
    #[schema(example = "backup")]
    name: String,
    /// An address by which access control lists can name the user.
    email: Option<String>,
    /// The id that the user had in a lost cluster, by which restored grants and bucket policies name the user.
    id: Option<String>,
    /// Most bytes in all buckets of the user.
    max_bytes: Option<u64>,
    /// Most objects in all buckets of the user.
    max_objects: Option<u64>,
    /// An existing access key to import. Without it, a key pair is generated.
    access_key: Option<String>,
    /// The secret of that key.
    secret_key: Option<String>,
    /// The project that the user belongs to.
    #[schema(example = json!(null))]
    project: Option<String>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewS3Key {
    /// The name of the user.
    #[schema(example = "backup")]
    user: String,
    /// An existing access key to import. Without it, a key pair is generated.
    access_key: Option<String>,
    /// The secret of that key.
    secret_key: Option<String>,
    /// Limits the key to the objects of this bucket.
    bucket: Option<String>,
    /// Limits it to the objects in that bucket whose names start with this.
    prefix: Option<String>,
    /// Limits it to listing and reading objects.
    read_only: Option<bool>,
    /// Limits it by this policy, as JSON text, in place of `bucket`, `prefix` and `read_only`.
    policy: Option<String>,
    /// It expires after this many seconds.
    expires_in_seconds: Option<u64>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewS3Bucket {
    /// 3 to 63 lowercase letters, digits and `.-_`.
    #[schema(example = "photos")]
    name: String,
    /// The name of the user who owns it.
    #[schema(example = "backup")]
    owner: String,
    /// Whether it keeps old versions.
    versioned: Option<bool>,
    /// Most bytes.
    max_bytes: Option<u64>,
    /// Most objects.
    max_objects: Option<u64>,
}

/// Absent fields stay as they are, and zero removes a limit.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct S3UserUpdate {
    disabled: Option<bool>,
    /// Moves the user, with the buckets, into this project. An empty text stands for none.
    #[schema(example = json!(null))]
    project: Option<String>,
    /// Most requests per second, over all gateways.
    request_limit: Option<u64>,
    /// Most bytes per second, for uploads and downloads together; at least 1048576.
    bandwidth_limit: Option<u64>,
    max_bytes: Option<u64>,
    max_objects: Option<u64>,
}

/// Absent fields stay as they are, and zero removes a limit.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct S3BucketUpdate {
    /// The name of the new owner.
    owner: Option<String>,
    max_bytes: Option<u64>,
    max_objects: Option<u64>,
}

/// Shows the S3 gateways and the sums of the store.
#[utoipa::path(get, path = "/s3", tag = "s3", responses((status = 200, body = Status)))]
async fn get_s3_status(_: Viewer, app: App) -> ApiResult<Json<Status>> {
    Ok(Json(catalog(&app).status().await?))
}

/// Sets how objects are protected or compressed. The gateways convert existing ones; `shards_converting` falls to zero.
///
/// Or has the gateways split shards; `shards` rises to `shards_wanted`. Or switches the access log, or changes the
/// hosts of websites.
#[utoipa::path(patch, path = "/s3", tag = "s3", request_body = S3StoreUpdate, responses((status = 200, body = Status)),
    extensions(("x-cairn" = json!(Rules::NONE
        .records("access_log add_website_host compression encoding remove_website_host replicas")
        .deed("change", "the S3 store")))))]
async fn update_s3_store(_: Admin, app: App, Json(new): Json<S3StoreUpdate>) -> ApiResult<Json<Status>> {
    let catalog = catalog(&app);
    let texts = [&new.encoding, &new.replicas, &new.compression, &new.add_website_host, &new.remove_website_host];
    let fields = texts.into_iter().map(Option::is_some).chain([new.shards.is_some(), new.access_log.is_some()]);
    if fields.filter(|is_given| *is_given).count() != 1 {
        return Err(Problem::invalid("give either `encoding` or `replicas`, or one of the other fields alone"));
    }
    if let Some(text) = new.encoding {
        let encoding = text.parse().map_err(|error| Problem::invalid(format!("encoding: {error}")))?;
        catalog.set_scheme(Scheme::Encoding(encoding)).await?;
    } else if let Some(text) = new.replicas {
        let replicas = text.parse().map_err(|error| Problem::invalid(format!("replicas: {error}")))?;
        catalog.set_scheme(Scheme::Replicas(replicas)).await?;
    } else if let Some(text) = new.compression {
        catalog
            .set_compression(text.parse().map_err(|error| Problem::invalid(format!("compression: {error}")))?)
            .await?;
    } else if let Some(shards) = new.shards {
        catalog.set_shards(shards).await?;
    } else if let Some(is_on) = new.access_log {
        catalog.set_access_log(is_on).await?;
    } else if let Some(host) = new.add_website_host {
        catalog.add_website_host(&host).await?;
    } else if let Some(host) = new.remove_website_host {
        catalog.remove_website_host(&host).await?;
    }
    Ok(Json(catalog.status().await?))
}

/// Lists the S3 users.
#[utoipa::path(get, path = "/s3/users", tag = "s3", params(PageQuery),
    responses((status = 200, body = Page<UserInfo>)))]
async fn list_s3_users(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<UserInfo>>> {
    page.of(catalog(&app).list_users().await?, |user| user.name.clone()).map(Json)
}

/// Creates an S3 user with a key pair. The secret key is not shown again.
#[utoipa::path(post, path = "/s3/users", tag = "s3", request_body = NewS3User,
    responses((status = 201, body = Credentials)),
    extensions(("x-cairn" = json!(Rules::NONE.records("name")))))]
async fn create_s3_user(_: Admin, app: App, Json(new): Json<NewS3User>) -> ApiResult<(StatusCode, Json<Credentials>)> {
    let quota = QuotaChange { bytes: new.max_bytes, objects: new.max_objects };
    let key = NewKey { access_key: new.access_key, secret_key: new.secret_key, ..NewKey::default() };
    let key = key.build().map_err(cairn_service::Error::from)?;
    let catalog = catalog(&app);
    catalog.check_project(new.project.as_deref()).await?;
    let created = catalog.create_user_with_id(&new.name, new.id.as_deref(), new.email.as_deref(), quota, key).await?;
    if let Some(project) = &new.project {
        catalog.set_project(&new.name, project).await?;
    }
    Ok((StatusCode::CREATED, Json(created)))
}

/// Shows one S3 user.
#[utoipa::path(get, path = "/s3/users/{name}", tag = "s3", params(("name" = String, Path)),
    responses((status = 200, body = UserInfo)))]
async fn get_s3_user(_: Viewer, app: App, Path(name): Path<String>) -> ApiResult<Json<UserInfo>> {
    Ok(Json(catalog(&app).user_info(&name).await?))
}

/// Disables or enables an S3 user, or changes the user's quota and rate limits.
#[utoipa::path(patch, path = "/s3/users/{name}", tag = "s3", params(("name" = String, Path)),
    request_body = S3UserUpdate, responses((status = 200, body = UserInfo)),
    extensions(("x-cairn" = json!(Rules::NONE.records("bandwidth_limit project request_limit")))))]
async fn update_s3_user(
    _: Admin,
    app: App,
    Path(name): Path<String>,
    Json(new): Json<S3UserUpdate>,
) -> ApiResult<Json<UserInfo>> {
    let catalog = catalog(&app);
    let quota = QuotaChange { bytes: new.max_bytes, objects: new.max_objects };
    let change =
        UserChange { disabled: new.disabled, quota, requests: new.request_limit, bandwidth: new.bandwidth_limit };
    if let Some(project) = &new.project {
        catalog.set_project(&name, project).await?;
    }
    catalog.update_user(&name, change).await?;
    Ok(Json(catalog.user_info(&name).await?))
}

/// Deletes an S3 user who owns no bucket.
#[utoipa::path(delete, path = "/s3/users/{name}", tag = "s3", params(("name" = String, Path)),
    responses((status = 204)))]
async fn delete_s3_user(_: Admin, app: App, Path(name): Path<String>, checked: Checked) -> ApiResult<StatusCode> {
    catalog(&app).delete_user(&name, checked.id(Kind::S3User, &name).as_deref()).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Gives an S3 user a second key pair. The secret key is not shown again.
#[utoipa::path(post, path = "/s3/users/{name}/keys", tag = "s3", params(("name" = String, Path)),
    responses((status = 201, body = Credentials)))]
async fn create_s3_key(_: Admin, app: App, Path(name): Path<String>) -> ApiResult<(StatusCode, Json<Credentials>)> {
    Ok((StatusCode::CREATED, Json(catalog(&app).create_key(&name, &NewKey::default()).await?)))
}

/// Gives an S3 user a key pair that may be imported, limited or expiring. The secret key is not shown again.
#[utoipa::path(post, path = "/s3/keys", tag = "s3", request_body = NewS3Key,
    responses((status = 201, body = Credentials)),
    extensions(("x-cairn" = json!(Rules::NONE.records("expires_in_seconds read_only user")))))]
async fn add_s3_key(_: Admin, app: App, Json(new): Json<NewS3Key>) -> ApiResult<(StatusCode, Json<Credentials>)> {
    let NewS3Key { user, access_key, secret_key, bucket, prefix, read_only, policy, expires_in_seconds } = new;
    let read_only = read_only.unwrap_or(false);
    let key = NewKey { access_key, secret_key, bucket, prefix, read_only, policy, expires_in_seconds };
    Ok((StatusCode::CREATED, Json(catalog(&app).create_key(&user, &key).await?)))
}

/// Revokes a key pair.
#[utoipa::path(delete, path = "/s3/keys/{access_key}", tag = "s3", params(("access_key" = String, Path)),
    responses((status = 204)))]
async fn revoke_s3_key(_: Admin, app: App, Path(access_key): Path<String>) -> ApiResult<StatusCode> {
    catalog(&app).revoke_key(&access_key).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the buckets.
#[utoipa::path(get, path = "/s3/buckets", tag = "s3", params(PageQuery),
    responses((status = 200, body = Page<BucketInfo>)))]
async fn list_s3_buckets(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<BucketInfo>>> {
    page.of(catalog(&app).list_buckets(None).await?, |bucket| bucket.name.clone()).map(Json)
}

/// Creates a private bucket for an S3 user.
#[utoipa::path(post, path = "/s3/buckets", tag = "s3", request_body = NewS3Bucket,
    responses((status = 201, body = BucketInfo)),
    extensions(("x-cairn" = json!(Rules::NONE.records("name")))))]
async fn create_s3_bucket(
    _: Admin,
    app: App,
    Json(new): Json<NewS3Bucket>,
) -> ApiResult<(StatusCode, Json<BucketInfo>)> {
    let quota = QuotaChange { bytes: new.max_bytes, objects: new.max_objects };
    let created = catalog(&app).create_bucket_for(&new.owner, &new.name, new.versioned == Some(true), quota).await?;
    Ok((StatusCode::CREATED, Json(created)))
}

/// Shows one bucket.
#[utoipa::path(get, path = "/s3/buckets/{name}", tag = "s3", params(("name" = String, Path)),
    responses((status = 200, body = BucketInfo)))]
async fn get_s3_bucket(_: Viewer, app: App, Path(name): Path<String>) -> ApiResult<Json<BucketInfo>> {
    Ok(Json(catalog(&app).bucket_info(&name).await?))
}

/// Gives a bucket to another user, or changes its quota.
#[utoipa::path(patch, path = "/s3/buckets/{name}", tag = "s3", params(("name" = String, Path)),
    request_body = S3BucketUpdate, responses((status = 200, body = BucketInfo)))]
async fn update_s3_bucket(
    _: Admin,
    app: App,
    Path(name): Path<String>,
    Json(new): Json<S3BucketUpdate>,
) -> ApiResult<Json<BucketInfo>> {
    let catalog = catalog(&app);
    let quota = QuotaChange { bytes: new.max_bytes, objects: new.max_objects };
    catalog.configure_bucket(&name, new.owner.as_deref(), quota).await?;
    Ok(Json(catalog.bucket_info(&name).await?))
}

/// Deletes a bucket with all its objects, versions and uploads. It is refused while a version is locked.
#[utoipa::path(delete, path = "/s3/buckets/{name}", tag = "s3", params(("name" = String, Path)),
    responses((status = 204)))]
async fn delete_s3_bucket(
    bucket: super::s3_objects::AdminBucket,
    Confirm(consent): Confirm,
    Path(name): Path<String>,
    checked: Checked,
) -> ApiResult<StatusCode> {
    bucket.access.delete_bucket(checked.id(Kind::Bucket, &name).as_deref(), consent).await?;
    Ok(StatusCode::NO_CONTENT)
}
