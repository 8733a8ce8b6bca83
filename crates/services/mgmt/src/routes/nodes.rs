//! The hosts of the cluster by their keys, TLS between them, and the cluster password.

use crate::prelude::*;
use cairn_admin::hardening::{self, HardeningState};
use cairn_admin::invitations::{self, JoinToken};
use cairn_admin::nodes::{self, LinkSecurity};
use cairn_admin::projects::{self, Grants};
use std::collections::BTreeMap;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(get_link_security = Nothing))
        .routes(routes!(set_link_tls = Nothing))
        .routes(routes!(set_cluster_password = Nothing, disable_cluster_password = Nothing))
        .routes(routes!(get_hardening = Nothing, harden_cluster = Nothing))
        .routes(routes!(accept_unsafe_setting = Nothing))
        .routes(routes!(expel_node = Nothing))
        .routes(routes!(invite_node = Nothing))
        .routes(routes!(cancel_invitation = Nothing))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct TlsSetting {
    /// Whether connections without TLS are refused.
    enabled: bool,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ClusterPassword {
    #[schema(min_length = 8)]
    password: String,
    /// Lets hosts join with it, although the password is disabled.
    #[serde(default)]
    admit_hosts: bool,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Expulsion {
    /// Expels the host even if it runs servers of the cluster.
    #[serde(default)]
    force: bool,
}

/// Shows whether TLS is required between nodes, and the hosts that have joined.
#[utoipa::path(get, path = "/security", tag = "security", responses((status = 200, body = LinkSecurity)))]
async fn get_link_security(_: Viewer, app: App) -> ApiResult<Json<LinkSecurity>> {
    Ok(Json(app.run(async |local| nodes::status(&local).await).await?))
}

/// Switches TLS between nodes on or off while the cluster serves.
#[utoipa::path(put, path = "/security/tls", tag = "security", request_body = TlsSetting,
    responses((status = 200, body = LinkSecurity)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("change", "TLS between hosts").records("enabled")))))]
async fn set_link_tls(_: Admin, app: App, Json(setting): Json<TlsSetting>) -> ApiResult<Json<LinkSecurity>> {
    Ok(Json(app.run(async move |local| nodes::set_tls(&local, setting.enabled).await).await?))
}

/// Changes the cluster password. Hosts that have joined are not affected.
#[utoipa::path(put, path = "/security/password", tag = "security", request_body = ClusterPassword,
    responses((status = 200, body = LinkSecurity)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("change", "the cluster password").records("admit_hosts")))))]
async fn set_cluster_password(_: Admin, app: App, Json(new): Json<ClusterPassword>) -> ApiResult<Json<LinkSecurity>> {
    let admission = if new.admit_hosts { nodes::Admission::Enabled } else { nodes::Admission::Unchanged };
    Ok(Json(app.run(async move |local| nodes::set_password(&local, new.password, admission).await).await?))
}

/// Disables the cluster password, so that new hosts need an invitation.
#[utoipa::path(delete, path = "/security/password", tag = "security", responses((status = 200, body = LinkSecurity)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("disable", "the cluster password")))))]
async fn disable_cluster_password(_: Admin, app: App) -> ApiResult<Json<LinkSecurity>> {
    Ok(Json(app.run(async |local| nodes::disable_password(&local).await).await?))
}

/// Shows whether the cluster is hardened, and the unsafe settings that are accepted.
#[utoipa::path(get, path = "/security/hardening", tag = "security", responses((status = 200, body = HardeningState)))]
async fn get_hardening(_: Viewer, app: App) -> ApiResult<Json<HardeningState>> {
    Ok(Json(app.run(async |local| hardening::state(&local).await).await?))
}

/// Switches on TLS and the trash, wraps the secrets, disables the password, and refuses new unsafe exports.
#[utoipa::path(put, path = "/security/hardening", tag = "security", responses((status = 200, body = HardeningState)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("harden", "the cluster")))))]
async fn harden_cluster(_: Admin, app: App) -> ApiResult<Json<HardeningState>> {
    Ok(Json(app.run(async |local| hardening::harden(&local).await).await?))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct UnsafeSettingChange {
    /// Whether the setting is allowed, without a warning or an alert.
    accepted: bool,
}

/// Accepts an unsafe setting, or takes that back.
#[utoipa::path(put, path = "/security/hardening/{setting}", tag = "security", request_body = UnsafeSettingChange,
    params(("setting" = String, Path, description = "Its name, as the alert `unsafe-setting` gives it")),
    responses((status = 200, body = HardeningState)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("change", "the acceptance of the unsafe setting $1")
        .records("accepted")))))]
async fn accept_unsafe_setting(
    _: Admin,
    app: App,
    Path(setting): Path<String>,
    Json(change): Json<UnsafeSettingChange>,
) -> ApiResult<Json<HardeningState>> {
    Ok(Json(app.run(async move |local| hardening::set_accepted(&local, &setting, change.accepted).await).await?))
}

/// Locks a host out, deletes the tokens made there, disables the cluster password, and cancels all invitations.
#[utoipa::path(post, path = "/security/nodes/{node}/expel", tag = "security", request_body = Expulsion,
    params(("node" = String, Path, description = "The name, host id or key of the host")),
    responses((status = 200, body = LinkSecurity)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("expel", "host $1").records("force")))))]
async fn expel_node(
    _: Admin,
    app: App,
    Path(node): Path<String>,
    Json(Expulsion { force }): Json<Expulsion>,
) -> ApiResult<Json<LinkSecurity>> {
    Ok(Json(app.run(async move |local| nodes::expel(&local, &nodes::find(&local, &node).await?, force).await).await?))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewJoinToken {
    /// How long the token is valid: an hour by default, and at most 7 days.
    expires_in_seconds: Option<u64>,
    /// Makes the host a client with these rights by project: `read`, `use` or `manage`. Otherwise it may do everything.
    #[schema(example = json!(null))]
    grants: Option<BTreeMap<String, String>>,
    /// Makes the token the text of a file for `cairn node join --key-file`, whose key has this name. It needs `grants`.
    #[schema(example = json!(null))]
    key_name: Option<String>,
}

/// Creates a one-time token for `cairn node join`. It ends with the credential of this request.
#[utoipa::path(post, path = "/security/invitations", tag = "security", request_body = NewJoinToken,
    responses((status = 201, body = JoinToken)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("invite", "a host")
        .records("expires_in_seconds grants key_name")))))]
async fn invite_node(
    Admin(caller): Admin,
    app: App,
    Json(new): Json<NewJoinToken>,
) -> ApiResult<(StatusCode, Json<JoinToken>)> {
    let seconds = new.expires_in_seconds.unwrap_or(3600);
    let mut grants = new.grants.as_ref().map(|_| Grants::new());
    for (project, right) in new.grants.into_iter().flatten() {
        grants.get_or_insert_default().insert(project, projects::parse_right(&right)?);
    }
    if let Some(name) = new.key_name {
        let Some(grants) = grants.filter(|_| new.expires_in_seconds.is_none()) else {
            return Err(cairn_admin::Error::Invalid("a key file needs grants, and does not expire".into()).into());
        };
        let token = app
            .run(async move |local| invitations::create_key_file(&local, &name, grants, Some(&caller)).await)
            .await?;
        return Ok((StatusCode::CREATED, Json(JoinToken { token, expires_ns: 0 })));
    }
    let mut tokens =
        app.run(async move |local| invitations::invite(&local, 1, seconds, grants, Some(&caller)).await).await?;
    Ok((StatusCode::CREATED, Json(tokens.remove(0))))
}

/// Cancels an open invitation, so that its token admits no host.
#[utoipa::path(delete, path = "/security/invitations/{key}", tag = "security",
    params(("key" = String, Path, description = "Its key, or at least the first 8 digits")),
    responses((status = 200, body = LinkSecurity)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("cancel", "invitation $1")))))]
async fn cancel_invitation(_: Admin, app: App, Path(key): Path<String>) -> ApiResult<Json<LinkSecurity>> {
    Ok(Json(app.run(async move |local| nodes::uninvite(&local, &key).await).await?))
}
