//! Templates of volume settings.

use crate::prelude::*;
use cairn_admin::access::{Caller, Role};
use cairn_admin::templates::{self, NewTemplate, Template, TemplateUpdate};
use cairn_objects::catalog::Catalog;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new().routes(routes!(list_templates = Nothing, create_template = Nothing)).routes(routes!(
        get_template = Nothing,
        update_template = Nothing,
        delete_template = Nothing
    ))
}

/// The template of the S3 store decides the redundancy of new objects, and none can be written without it.
async fn check_not_of_s3(app: &App, caller: &Caller, name: &str) -> ApiResult<()> {
    let layout = Catalog::new(app.handle.clone()).layout().await?;
    if caller.role < Role::Admin && layout.is_some_and(|layout| layout.template.as_deref() == Some(name)) {
        return Err(Problem::forbidden(format!("the S3 store uses the template `{name}`; only an admin changes it")));
    }
    Ok(())
}

/// Lists the templates. A tag-limited token sees those that it was given.
#[utoipa::path(get, path = "/templates", tag = "templates", params(PageQuery),
    responses((status = 200, body = Page<Template>)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().reading_grants().for_members()))))]
async fn list_templates(
    Viewer(caller): Viewer,
    app: App,
    Query(page): Query<PageQuery>,
) -> ApiResult<Json<Page<Template>>> {
    let all = app.run(async |local| templates::list(&local.cluster).await).await?;
    page.of(
        all.iter().filter(|template| caller.scope.allows_template(&template.name)).map(Template::from).collect(),
        |it| it.name.clone(),
    )
    .map(Json)
}

/// Creates a template.
#[utoipa::path(post, path = "/templates", tag = "templates", request_body = NewTemplate,
    responses((status = 201, body = Template)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members()
        .records("bandwidth_limit chunk_size compression encoding failure_domain iops_limit name qos replicas tier")))))]
async fn create_template(
    _: Operator,
    app: App,
    Json(new): Json<NewTemplate>,
) -> ApiResult<(StatusCode, Json<Template>)> {
    let new = templates::Definition { settings: new.settings()?, qos: new.qos()?, name: new.name };
    let created = app.run(async move |local| templates::set(&local.cluster, new, true).await).await?;
    Ok((StatusCode::CREATED, Json(Template::from(&created))))
}

/// Shows one template.
#[utoipa::path(get, path = "/templates/{name}", tag = "templates", params(("name" = String, Path)),
    responses((status = 200, body = Template)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().reading_grants().for_members()))))]
async fn get_template(Viewer(caller): Viewer, app: App, Path(name): Path<String>) -> ApiResult<Json<Template>> {
    caller.scope.check_template(&name)?;
    Ok(Json(Template::from(&app.run(async move |local| templates::get(&local.cluster, &name).await).await?)))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct ApplyQuery {
    /// Also changes the volumes that have the template.
    apply: Option<bool>,
}

/// Changes a template. Existing volumes keep their settings, unless `apply` is set.
#[utoipa::path(patch, path = "/templates/{name}", tag = "templates", params(("name" = String, Path), ApplyQuery),
    request_body = TemplateUpdate, responses((status = 200, body = Template)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members()
        .records("bandwidth_limit chunk_size compression encoding failure_domain iops_limit qos replicas tier")))))]
async fn update_template(
    Operator(caller): Operator,
    app: App,
    Path(name): Path<String>,
    Query(ApplyQuery { apply }): Query<ApplyQuery>,
    Json(update): Json<TemplateUpdate>,
) -> ApiResult<Json<Template>> {
    check_not_of_s3(&app, &caller, &name).await?;
    let change = templates::Definition { name, settings: update.settings()?, qos: update.qos()? };
    let (changed, warnings) =
        app.run(async move |local| templates::update(&local, change, apply == Some(true)).await).await?;
    Ok(Json(Template { warnings, ..Template::from(&changed) }))
}

/// Deletes a template. Volumes keep their settings.
#[utoipa::path(delete, path = "/templates/{name}", tag = "templates", params(("name" = String, Path)),
    responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members()))))]
async fn delete_template(Operator(caller): Operator, app: App, Path(name): Path<String>) -> ApiResult<StatusCode> {
    check_not_of_s3(&app, &caller, &name).await?;
    app.run(async move |local| templates::delete(&local.cluster, &name).await).await?;
    Ok(StatusCode::NO_CONTENT)
}
