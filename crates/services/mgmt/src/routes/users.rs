//! Users and tokens.

use crate::prelude::*;
use cairn_admin::access::tokens::{self, CreatedToken, NewToken, Token, TokenUpdate};
use cairn_admin::access::users::{self, User};
use cairn_admin::access::{Caller, Role};
use cairn_service::Batch;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_users = Nothing, create_user = Nothing))
        .routes(routes!(update_user = Nothing, delete_user = Nothing))
        .routes(routes!(list_tokens = Nothing, create_token = Nothing))
        .routes(routes!(update_token = Nothing, delete_token = Nothing))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewUser {
    /// ASCII letters, digits and `._-@`.
    #[schema(example = "ann")]
    name: String,
    #[schema(min_length = 8, max_length = 256)]
    password: String,
    role: Role,
    /// Limits the user to this project.
    #[schema(example = json!(null))]
    project: Option<String>,
}

/// Absent fields stay as they are.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct UserUpdate {
    /// A new password ends the sessions and tokens that were made with the old one.
    #[schema(min_length = 8, max_length = 256)]
    password: Option<String>,
    role: Option<Role>,
}

/// Lists the users.
#[utoipa::path(get, path = "/users", tag = "users", params(PageQuery), responses((status = 200, body = Page<User>)))]
async fn list_users(_: Admin, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<User>>> {
    page.of(users::list(&app.store).await?, |user| user.name.clone()).map(Json)
}

/// Creates a user.
#[utoipa::path(post, path = "/users", tag = "users", request_body = NewUser, responses((status = 201, body = User)),
    extensions(("x-cairn" = json!(Rules::NONE.records("name project role")))))]
async fn create_user(_: Admin, app: App, Json(new): Json<NewUser>) -> ApiResult<(StatusCode, Json<User>)> {
    let user = users::create(&app.store, Batch::new(), &new.name, new.role, new.project, &new.password).await?;
    Ok((StatusCode::CREATED, Json(user)))
}

/// Changes the role or the password of a user.
#[utoipa::path(patch, path = "/users/{name}", tag = "users", params(("name" = String, Path)),
    request_body = UserUpdate, responses((status = 200, body = User)),
    extensions(("x-cairn" = json!(Rules::NONE.records("role")))))]
async fn update_user(
    Admin(caller): Admin,
    app: App,
    Path(name): Path<String>,
    Json(new): Json<UserUpdate>,
) -> ApiResult<Json<User>> {
    if let Some(role) = new.role {
        check_own_role(&app, &caller, &name, role).await?;
    }
    Ok(Json(users::update(&app.store, Batch::new(), &name, new.role, new.password.as_deref()).await?))
}

/// Keeps the only administrator from locking everybody out.
async fn check_own_role(app: &App, caller: &Caller, name: &str, role: Role) -> ApiResult<()> {
    if caller.user.as_deref() == Some(name) && !caller.is_from_provider() {
        users::check_demotion(&users::list(&app.store).await?, name, role)?;
    }
    Ok(())
}

/// Deletes a user, with the user's tokens and sessions.
#[utoipa::path(delete, path = "/users/{name}", tag = "users", params(("name" = String, Path)), responses((status = 204)))]
async fn delete_user(Admin(caller): Admin, app: App, Path(name): Path<String>) -> ApiResult<StatusCode> {
    check_own_role(&app, &caller, &name, Role::Viewer).await?;
    users::delete(&app.store, Batch::new(), &name).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the tokens, oldest first.
#[utoipa::path(get, path = "/tokens", tag = "users", params(PageQuery), responses((status = 200, body = Page<Token>)))]
async fn list_tokens(_: Admin, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<Token>>> {
    page.of(tokens::list(&app.store).await?, |token| (token.created_ns, token.id.clone())).map(Json)
}

/// Creates a token, which ends with the credential of this request. Its value is in this response only.
#[utoipa::path(post, path = "/tokens", tag = "users", request_body = NewToken,
    responses((status = 201, body = CreatedToken)),
    extensions(("x-cairn" = json!(Rules::NONE.records("expires_in_seconds keys name role tag templates user")))))]
async fn create_token(
    Admin(caller): Admin,
    app: App,
    Json(new): Json<NewToken>,
) -> ApiResult<(StatusCode, Json<CreatedToken>)> {
    check_given(&app, new.keys.clone(), new.templates.clone()).await?;
    let default_owner = caller.user.clone().filter(|_| !caller.is_from_provider());
    let new = NewToken { user: new.user.or(default_owner), ..new };
    let created = tokens::create_by(&app.store, Batch::new(), new, &caller).await?;
    Ok((StatusCode::CREATED, Json(created)))
}

async fn check_given(app: &App, keys: Vec<String>, templates: Vec<String>) -> ApiResult<()> {
    app.run(async move |local| tokens::check_given(&local, &keys, &templates).await).await
}

/// Changes the keys and the templates that a tag-limited token may use.
#[utoipa::path(patch, path = "/tokens/{id}", tag = "users", params(("id" = String, Path)), request_body = TokenUpdate,
    responses((status = 200, body = Token)),
    extensions(("x-cairn" = json!(Rules::NONE.records("keys templates")))))]
async fn update_token(
    _: Admin,
    app: App,
    Path(id): Path<String>,
    Json(new): Json<TokenUpdate>,
) -> ApiResult<Json<Token>> {
    check_given(&app, new.keys.clone().unwrap_or_default(), new.templates.clone().unwrap_or_default()).await?;
    Ok(Json(tokens::update(&app.store, Batch::new(), &id, new).await?))
}

/// Deletes a token, with those that it has created.
#[utoipa::path(delete, path = "/tokens/{id}", tag = "users", params(("id" = String, Path)), responses((status = 204)))]
async fn delete_token(_: Admin, app: App, Path(id): Path<String>) -> ApiResult<StatusCode> {
    tokens::delete(&app.store, Batch::new(), &id).await?;
    Ok(StatusCode::NO_CONTENT)
}
