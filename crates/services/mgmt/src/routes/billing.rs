//! The usage of a month, and the tasks that record it.

use super::maintenance::FileBytes;
use crate::prelude::*;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use cairn_admin::Local;
use cairn_admin::access::Scope;
use cairn_admin::billing::{self, MonthlyUsage, Sheet, UsageRequest};
use cairn_macros::boxed;
use tokio::sync::Semaphore;

/// Each report reads all lines of its month from the metadata leader.
static REPORTS: Semaphore = Semaphore::const_new(2);

#[boxed]
pub async fn run(app: App) {
    let handle = app.handle.clone();
    let sample = handle.run(async move |local: Local| {
        tokio::select! {
            () = billing::VOLUMES.run(&local) => {}
            () = cairn_customers::usage::PROJECTS.run(&local) => {}
            () = cairn_objects::billing::BUCKETS.run(&local) => {}
            () = app.stopping() => {}
        }
        Ok::<_, cairn_service::Error>(())
    });
    // It fails only when the client has stopped.
    let _ = sample.await;
}

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new().routes(routes!(get_monthly_usage = Nothing)).routes(routes!(download_monthly_usage = Nothing))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct MonthQuery {
    /// A calendar month in UTC: `YYYY-MM`, `last`, or `current`, which is the default.
    month: Option<String>,
    /// `volume`, `tag`, `tier`, `project`, `template`, or for S3 `user` or `bucket`.
    /// Default: `tag` with a tag, and otherwise `volume`.
    by: Option<String>,
    /// The key of the tag whose values get rows of their own.
    tag: Option<String>,
    /// Only the usage of this project.
    project: Option<String>,
    /// Returns only the first rows, for a preview. Default: all.
    rows_max: Option<usize>,
}

#[boxed]
async fn report(app: &App, scope: &Scope, query: &MonthQuery) -> ApiResult<MonthlyUsage> {
    let _permit = REPORTS.acquire().await;
    let month = query.month.as_deref().unwrap_or("current");
    let scope = match &query.project {
        Some(name) => super::projects::check_scope(scope, name).map(|()| Scope::of_project(name))?,
        None => scope.clone(),
    };
    let request = UsageRequest { month, by: query.by.as_deref(), tag: query.tag.as_deref(), s3_users: None };
    let mut usage = cairn_customers::usage::monthly(&app.handle, &scope, request).await?;
    usage.rows.truncate(query.rows_max.unwrap_or(usize::MAX));
    Ok(usage)
}

/// Shows the byte-hours of volumes, or the storage and traffic of S3, in one month.
#[utoipa::path(get, path = "/usage/monthly", tag = "volumes", params(MonthQuery),
    responses((status = 200, body = MonthlyUsage)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped()))))]
async fn get_monthly_usage(
    Viewer(caller): Viewer,
    app: App,
    Query(query): Query<MonthQuery>,
) -> ApiResult<Json<MonthlyUsage>> {
    report(&app, &caller.scope, &query).await.map(Json)
}

/// Downloads the usage of one month as CSV.
#[utoipa::path(get, path = "/usage/monthly/csv", tag = "volumes", params(MonthQuery),
    responses((status = 200, body = inline(FileBytes), content_type = "application/octet-stream")),
    extensions(("x-cairn" = json!(Rules::NONE.scoped()))))]
async fn download_monthly_usage(
    Viewer(caller): Viewer,
    app: App,
    Query(query): Query<MonthQuery>,
) -> ApiResult<Response> {
    let usage = report(&app, &caller.scope, &query).await?;
    let disposition = format!("attachment; filename=\"usage-{}.csv\"", usage.month);
    Ok(([(header::CONTENT_DISPOSITION, disposition)], Sheet::of(&usage).csv().into_bytes()).into_response())
}
