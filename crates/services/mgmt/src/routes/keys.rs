//! The keys of encryption at rest. A secret in a request is used once, and is neither stored nor recorded.

use crate::http::checked::{Checked, Kind};
use crate::prelude::*;
use cairn_admin::access::Caller;
use cairn_admin::keys::{self, EncryptionKey, Secret, WrappedKey};
use cairn_admin::secrets;
use cairn_objects::catalog::Catalog;
use cairn_service::Handle;
use cairn_wire::mds::encryption::KEY_TAG;

/// Files and directories that a listing examines. The console repeats it every few seconds.
const FILES_MAX: usize = 256;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_encryption_keys = Nothing, import_encryption_key = Nothing))
        .routes(routes!(create_encryption_key = Nothing, delete_encryption_key = Named))
        .routes(routes!(rotate_encryption_key = Nothing))
        .routes(routes!(wrap_secrets = Nothing, unwrap_secrets = Nothing))
}

/// Lists the keys of encryption at rest. A tag-limited token sees those that it was given. Only admins get `used_by`.
#[utoipa::path(get, path = "/keys", tag = "security", params(PageQuery),
    responses((status = 200, body = Page<EncryptionKey>)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().reading_grants()))))]
async fn list_encryption_keys(
    Viewer(Caller { scope, role, .. }): Viewer,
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
    // Only admins may list tokens.
    if role == cairn_admin::access::Role::Admin {
        let add_users = async move |local: cairn_admin::Local| {
            keys::add_users(&local, &mut keys, FILES_MAX).await?;
            Catalog::new(Handle::attach(&local.client, &local.cluster)).add_key_users(&mut keys).await?;
            Ok::<_, cairn_admin::Error>(keys)
        };
        keys = app.run(add_users).await?;
    }
    page.of(keys, |key| key.name.clone()).map(Json)
}

/// What `cairn key export` prints. It is of no use without its secret.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ExportedKey {
    id: String,
    /// The name that it gets in this cluster.
    name: String,
    wrapped: String,
    created_ns: u64,
    rotated_ns: Option<u64>,
}

/// Adds a key that was exported. Each host that will use it then runs `cairn key load`.
///
/// If the cluster has the key under another secret, the export takes effect when a host loads its secret.
#[utoipa::path(post, path = "/keys", tag = "security", request_body = ExportedKey, responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.records("id name")))))]
async fn import_encryption_key(_: Admin, app: App, Json(key): Json<ExportedKey>) -> ApiResult<StatusCode> {
    let ExportedKey { id, name, wrapped, created_ns, rotated_ns } = key;
    app.run(async move |local| keys::import(&local, &WrappedKey { id, name, wrapped, created_ns, rotated_ns }).await)
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewKeySecret {
    /// At least 32 random bytes, in Base64.
    secret: String,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct KeyRotation {
    /// The current secret, in Base64.
    secret: String,
    /// At least 32 random bytes, in Base64.
    new_secret: String,
}

/// A key in wrapped form. Keep it with the secret, outside the cluster.
#[derive(Serialize, ToSchema)]
struct ChangedKey {
    /// What `cairn key export` prints, and `POST /keys` takes.
    key: ExportedKey,
    /// The backup targets that still have the earlier wrapping.
    warnings: Vec<String>,
}

impl ChangedKey {
    fn new(WrappedKey { id, name, wrapped, created_ns, rotated_ns }: WrappedKey, warnings: Vec<String>) -> Self {
        Self { key: ExportedKey { id, name, wrapped, created_ns, rotated_ns }, warnings }
    }
}

/// Generates a key, and wraps it with a secret. Each host that will use it then runs `cairn key load`.
#[utoipa::path(post, path = "/keys/{name}", tag = "security", params(("name" = String, Path)),
    request_body = NewKeySecret, responses((status = 201, body = ChangedKey)))]
async fn create_encryption_key(
    _: Admin,
    app: App,
    Path(name): Path<String>,
    Json(new): Json<NewKeySecret>,
) -> ApiResult<(StatusCode, Json<ChangedKey>)> {
    let secret = Secret::from_base64("secret", &new.secret)?;
    let key = app.run(async move |local| keys::create_with(&local, &name, &secret).await).await?;
    Ok((StatusCode::CREATED, Json(ChangedKey::new(key, Vec::new()))))
}

/// Wraps a key with a new secret. No data is rewritten. Each host that uses it then runs `cairn key load`.
#[utoipa::path(post, path = "/keys/{name}/rotate", tag = "security", params(("name" = String, Path)),
    request_body = KeyRotation, responses((status = 200, body = ChangedKey)))]
async fn rotate_encryption_key(
    _: Admin,
    app: App,
    Path(name): Path<String>,
    Json(rotation): Json<KeyRotation>,
) -> ApiResult<Json<ChangedKey>> {
    let current = Secret::from_base64("secret", &rotation.secret)?;
    let new = Secret::from_base64("new_secret", &rotation.new_secret)?;
    let rotate = async move |local: cairn_admin::Local| {
        let key = keys::rotate_with(&local, &name, &current, &new).await?;
        let warnings = cairn_backup::targets::refresh_key(&local, &name).await;
        Ok(ChangedKey::new(key, warnings.map_err(|error| cairn_admin::Error::Partial(Box::new(error)))?))
    };
    app.run(rotate).await.map(Json)
}

/// Deletes a key. It is refused while a volume, a file, an object, a bucket or a service has it.
#[utoipa::path(delete, path = "/keys/{name}", tag = "security", params(("name" = String, Path)),
    responses((status = 204)))]
async fn delete_encryption_key(
    _: Admin,
    app: App,
    Path(name): Path<String>,
    checked: Checked,
) -> ApiResult<StatusCode> {
    let name = checked.id_or_name(Kind::Key, name);
    let catalog = Catalog::new(app.handle.clone());
    let objects = if catalog.layout().await?.is_some() { Some(app.s3.objects(&app).await?) } else { None };
    let delete = async move |local: cairn_admin::Local| {
        let is_new = || cairn_admin::Error::Refused("the S3 store was created meanwhile; try again".to_owned());
        let objects = std::future::ready(objects.ok_or_else(is_new));
        keys::delete(&local, &name, async |key| catalog.key_user(key, objects).await).await
    };
    app.run(delete).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct SecretsKey {
    /// Name of the key. The host of this instance must have loaded it. Default: the key that was chosen before, or else
    /// the cluster password.
    #[schema(value_type = String, required = false)]
    name: Option<String>,
    /// Goes on although other hosts have not loaded it.
    #[serde(default)]
    force: bool,
}

#[derive(Serialize, ToSchema)]
struct RewrittenSecrets {
    /// Number of records with secrets.
    records: usize,
}

/// Stores S3 keys, CHAP secrets, alert channels and the key for links to peers wrapped by a key.
#[utoipa::path(put, path = "/security/secrets-key", tag = "security", request_body = SecretsKey,
    responses((status = 200, body = RewrittenSecrets)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("set", "the key that wraps the secrets").records("force name")))))]
async fn wrap_secrets(_: Admin, app: App, Json(key): Json<SecretsKey>) -> ApiResult<Json<RewrittenSecrets>> {
    let wrap = async move |local: cairn_admin::Local| match &key.name {
        Some(name) => secrets::wrap(&local, name, key.force).await,
        None => secrets::wrap_all(&local, key.force).await,
    };
    let records = app.run(wrap).await?;
    Ok(Json(RewrittenSecrets { records }))
}

/// Stores the secrets of services in plain again.
#[utoipa::path(delete, path = "/security/secrets-key", tag = "security",
    responses((status = 200, body = RewrittenSecrets)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("remove", "the key that wraps the secrets")))))]
async fn unwrap_secrets(_: Admin, app: App) -> ApiResult<Json<RewrittenSecrets>> {
    Ok(Json(RewrittenSecrets { records: app.run(async |local| secrets::unwrap(&local).await).await? }))
}
