//! Templates of volume settings.

use crate::prelude::*;
use cairn_admin::templates::{self, NewTemplate, Template, TemplateUpdate};

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new().routes(routes!(list_templates, create_template)).routes(routes!(
        get_template,
        update_template,
        delete_template
    ))
}

/// Lists the templates.
#[utoipa::path(get, path = "/templates", tag = "templates", params(PageQuery),
    responses((status = 200, body = Page<Template>)))]
async fn list_templates(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<Template>>> {
    let all = app.run(async |local| Ok(local.cluster.templates().await?)).await?;
    page.of(all.iter().map(Template::from).collect(), |it| it.name.clone()).map(Json)
}

/// Creates a template.
#[utoipa::path(post, path = "/templates", tag = "templates", request_body = NewTemplate,
    responses((status = 201, body = Template)))]
async fn create_template(
    _: Operator,
    app: App,
    Json(new): Json<NewTemplate>,
) -> ApiResult<(StatusCode, Json<Template>)> {
    let created =
        app.run(async move |local| templates::set(&local.cluster, &new.name, new.settings()?, true).await).await?;
    Ok((StatusCode::CREATED, Json(Template::from(&created))))
}

/// Shows one template.
#[utoipa::path(get, path = "/templates/{name}", tag = "templates", params(("name" = String, Path)),
    responses((status = 200, body = Template)))]
async fn get_template(_: Viewer, app: App, Path(name): Path<String>) -> ApiResult<Json<Template>> {
    Ok(Json(Template::from(&app.run(async move |local| templates::get(&local.cluster, &name).await).await?)))
}

/// Changes a template. Existing volumes keep their settings.
#[utoipa::path(patch, path = "/templates/{name}", tag = "templates", params(("name" = String, Path)),
    request_body = TemplateUpdate, responses((status = 200, body = Template)))]
async fn update_template(
    _: Operator,
    app: App,
    Path(name): Path<String>,
    Json(update): Json<TemplateUpdate>,
) -> ApiResult<Json<Template>> {
    let changed =
        app.run(async move |local| templates::set(&local.cluster, &name, update.settings()?, false).await).await?;
    Ok(Json(Template::from(&changed)))
}

/// Deletes a template. Volumes keep their settings.
#[utoipa::path(delete, path = "/templates/{name}", tag = "templates", params(("name" = String, Path)),
    responses((status = 204)))]
async fn delete_template(_: Operator, app: App, Path(name): Path<String>) -> ApiResult<StatusCode> {
    app.run(async move |local| templates::delete(&local.cluster, &name).await).await?;
    Ok(StatusCode::NO_CONTENT)
}
