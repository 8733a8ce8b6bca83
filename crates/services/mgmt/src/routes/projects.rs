//! Projects, and the rights of client hosts in them.

use crate::prelude::*;
use axum::response::{IntoResponse, Response};
use cairn_admin::access::{Role, Scope};
use cairn_admin::nodes::ClusterNode;
use cairn_admin::projects::{self, Project, ProjectUpdate};
use cairn_customers::holdings::{self, Holdings};
use cairn_customers::purge::{Outcome, Plan};
use cairn_wire::mds::MdsError;
use std::collections::BTreeMap;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_projects = Nothing, create_project = Nothing))
        .routes(routes!(get_project = Nothing, update_project = Nothing, delete_project = More))
        .routes(routes!(get_project_holdings = Nothing))
        .routes(routes!(update_node_grants = Nothing))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewProject {
    /// Letters, digits and `-_.`.
    #[schema(example = "acme")]
    name: String,
    /// The limit of its volumes' sizes and its files' data in bytes, or 0 for none.
    quota: Option<u64>,
    /// An empty directory for its files, which is created if it is missing.
    directory: Option<String>,
    /// The encryption keys that its hosts and tokens may use. The first is the default.
    keys: Option<Vec<String>>,
    /// The templates that they may use. The first is the default.
    templates: Option<Vec<String>>,
    /// Lets its hosts and tokens choose placement, limits and tags freely.
    own_settings: Option<bool>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NodeGrantsUpdate {
    /// `read`, `use` or `manage` by the name of the project, or null to take the right away. Other rights stay.
    grants: BTreeMap<String, Option<String>>,
}

/// To a limited caller, any project but its own does not exist.
pub(super) fn check_scope(scope: &Scope, name: &str) -> ApiResult<()> {
    if scope.is_limited() && scope.project() != Some(name) {
        return Err(cairn_admin::Error::from(MdsError::NotFound(format!("project `{name}`"))).into());
    }
    Ok(())
}

/// Lists the projects. A caller that is limited to one gets only that.
#[utoipa::path(get, path = "/projects", tag = "security", params(PageQuery),
    responses((status = 200, body = Page<Project>)), extensions(("x-cairn" = json!(Rules::NONE.for_customers()))))]
async fn list_projects(
    Viewer(caller): Viewer,
    app: App,
    Query(page): Query<PageQuery>,
) -> ApiResult<Json<Page<Project>>> {
    let all = app.run(async move |local| match caller.scope.project() {
        Some(name) => Ok(vec![projects::get(&local, name).await?]),
        None => projects::list(&local).await,
    });
    page.of(all.await?, |project| project.name.clone()).map(Json)
}

/// Creates a project. The tag `cairn.project` puts a volume into it.
#[utoipa::path(post, path = "/projects", tag = "security", request_body = NewProject,
    responses((status = 201, body = Project)),
    extensions(("x-cairn" = json!(Rules::NONE.records("directory keys name own_settings quota templates")))))]
async fn create_project(_: Admin, app: App, Json(new): Json<NewProject>) -> ApiResult<(StatusCode, Json<Project>)> {
    let NewProject { name, quota, directory, keys, templates, own_settings } = new;
    let settings = ProjectUpdate { quota, directory, keys, templates, own_settings };
    Ok((StatusCode::CREATED, Json(app.run(async move |local| projects::create(&local, &name, settings).await).await?)))
}

/// Shows one project.
#[utoipa::path(get, path = "/projects/{name}", tag = "security", params(("name" = String, Path)),
    responses((status = 200, body = Project)), extensions(("x-cairn" = json!(Rules::NONE.for_customers()))))]
async fn get_project(Viewer(caller): Viewer, app: App, Path(name): Path<String>) -> ApiResult<Json<Project>> {
    check_scope(&caller.scope, &name)?;
    Ok(Json(app.run(async move |local| projects::get(&local, &name).await).await?))
}

/// Lists what a project owns, and counts the bytes that it stores.
#[utoipa::path(get, path = "/projects/{name}/holdings", tag = "security", params(("name" = String, Path)),
    responses((status = 200, body = Holdings)), extensions(("x-cairn" = json!(Rules::NONE.for_customers()))))]
async fn get_project_holdings(Viewer(caller): Viewer, app: App, Path(name): Path<String>) -> ApiResult<Json<Holdings>> {
    check_scope(&caller.scope, &name)?;
    let _permit = super::customers::SEARCHES.acquire().await;
    let mut all = app.run(async move |local| holdings::of(&local, &projects::get(&local, &name).await?).await).await?;
    if caller.role < Role::Admin {
        all.items.retain(|item| !["token", "user"].contains(&item.kind));
    }
    if caller.scope.is_limited() && !all.warnings.is_empty() {
        all.warnings = vec!["not everything could be counted now".to_owned()];
    }
    Ok(Json(all))
}

/// Changes the quota, the directory, the keys or the templates of a project.
#[utoipa::path(patch, path = "/projects/{name}", tag = "security", params(("name" = String, Path)),
    request_body = ProjectUpdate, responses((status = 200, body = Project)),
    extensions(("x-cairn" = json!(Rules::NONE.records("directory keys own_settings quota templates")))))]
async fn update_project(
    _: Admin,
    app: App,
    Path(name): Path<String>,
    Json(update): Json<ProjectUpdate>,
) -> ApiResult<Json<Project>> {
    Ok(Json(app.run(async move |local| projects::update(&local, &name, update).await).await?))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct DeleteQuery {
    /// First destroys all that the project owns, with its backups. It can be repeated.
    purge: Option<bool>,
    /// Changes nothing, and lists what a purge would destroy.
    dry_run: Option<bool>,
}

/// Deletes a project that owns nothing, and the rights in it. With `purge`, it ends a customer.
#[utoipa::path(delete, path = "/projects/{name}", tag = "security", params(("name" = String, Path), DeleteQuery),
    responses((status = 204), (status = 200, body = Outcome)),
    extensions(("x-cairn" = json!(Rules::NONE.dry_run("dry_run")))))]
async fn delete_project(
    _: Admin,
    app: App,
    Path(name): Path<String>,
    Query(query): Query<DeleteQuery>,
    Confirm(consent): Confirm,
) -> ApiResult<Response> {
    if query.dry_run == Some(true) {
        let objects = app.s3.objects(&app).await?;
        let outcome = app.run(async move |local| Ok(Plan::new(&local, &name).await?.dry_run(&objects).await)).await?;
        return Ok(Json(outcome).into_response());
    }
    if query.purge != Some(true) {
        app.run(async move |local| holdings::delete_empty(&local, &name).await).await?;
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    let objects = app.s3.objects(&app).await?;
    let purged = app.run(async move |local| {
        let outcome = Plan::new(&local, &name).await?.run(&local, &objects, consent).await?;
        outcome.check(&name).map(|()| outcome).map_err(|error| cairn_admin::Error::Partial(error.into()))
    });
    Ok(Json(purged.await?).into_response())
}

/// Changes the rights of a client host. I/O that loses its right fails within seconds.
#[utoipa::path(patch, path = "/security/nodes/{node}", tag = "security", request_body = NodeGrantsUpdate,
    params(("node" = String, Path, description = "Its name, host id or key")),
    responses((status = 200, body = ClusterNode)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("change", "the rights of host $1").records("grants")))))]
async fn update_node_grants(
    _: Admin,
    app: App,
    Path(node): Path<String>,
    Json(update): Json<NodeGrantsUpdate>,
) -> ApiResult<Json<ClusterNode>> {
    let mut changes = Vec::new();
    for (project, right) in update.grants {
        changes.push((project, right.as_deref().map(projects::parse_right).transpose()?));
    }
    Ok(Json(app.run(async move |local| projects::grant(&local, &node, changes).await).await?))
}
