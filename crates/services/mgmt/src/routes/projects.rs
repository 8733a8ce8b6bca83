//! Projects, and the rights of client hosts in them.

use crate::prelude::*;
use cairn_admin::nodes::ClusterNode;
use cairn_admin::projects::{self, Project, ProjectUpdate};
use std::collections::BTreeMap;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_projects = Nothing, create_project = Nothing))
        .routes(routes!(get_project = Nothing, update_project = Nothing, delete_project = Nothing))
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
    /// The encryption keys that its hosts may use.
    keys: Option<Vec<String>>,
    /// The templates that its hosts may use.
    templates: Option<Vec<String>>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NodeGrantsUpdate {
    /// `read`, `use` or `manage` by the name of the project, or null to take the right away. Other rights stay.
    grants: BTreeMap<String, Option<String>>,
}

/// Lists the projects.
#[utoipa::path(get, path = "/projects", tag = "security", params(PageQuery),
    responses((status = 200, body = Page<Project>)))]
async fn list_projects(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<Project>>> {
    page.of(app.run(async |local| projects::list(&local).await).await?, |project| project.name.clone()).map(Json)
}

/// Creates a project. The tag `cairn.project` puts a volume into it.
#[utoipa::path(post, path = "/projects", tag = "security", request_body = NewProject,
    responses((status = 201, body = Project)),
    extensions(("x-cairn" = json!(Rules::NONE.records("directory keys name quota templates")))))]
async fn create_project(_: Admin, app: App, Json(new): Json<NewProject>) -> ApiResult<(StatusCode, Json<Project>)> {
    let NewProject { name, quota, directory, keys, templates } = new;
    let settings = ProjectUpdate { quota, directory, keys, templates };
    Ok((StatusCode::CREATED, Json(app.run(async move |local| projects::create(&local, &name, settings).await).await?)))
}

/// Shows one project.
#[utoipa::path(get, path = "/projects/{name}", tag = "security", params(("name" = String, Path)),
    responses((status = 200, body = Project)))]
async fn get_project(_: Viewer, app: App, Path(name): Path<String>) -> ApiResult<Json<Project>> {
    Ok(Json(app.run(async move |local| projects::get(&local, &name).await).await?))
}

/// Changes the quota, the directory, the keys or the templates of a project.
#[utoipa::path(patch, path = "/projects/{name}", tag = "security", params(("name" = String, Path)),
    request_body = ProjectUpdate, responses((status = 200, body = Project)),
    extensions(("x-cairn" = json!(Rules::NONE.records("directory keys quota templates")))))]
async fn update_project(
    _: Admin,
    app: App,
    Path(name): Path<String>,
    Json(update): Json<ProjectUpdate>,
) -> ApiResult<Json<Project>> {
    Ok(Json(app.run(async move |local| projects::update(&local, &name, update).await).await?))
}

/// Deletes a project that has no volumes or files, and the rights in it.
#[utoipa::path(delete, path = "/projects/{name}", tag = "security", params(("name" = String, Path)),
    responses((status = 204)))]
async fn delete_project(_: Admin, app: App, Path(name): Path<String>) -> ApiResult<StatusCode> {
    app.run(async move |local| projects::delete(&local, &name).await).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Changes the rights of a client host. I/O that loses its right fails within seconds.
#[utoipa::path(patch, path = "/security/nodes/{node}", tag = "security", request_body = NodeGrantsUpdate,
    params(("node" = String, Path, description = "Its name, host id or key")),
    responses((status = 200, body = ClusterNode)),
    extensions(("x-cairn" = json!(Rules::NONE.records("grants")))))]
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
