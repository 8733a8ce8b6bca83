//! Snapshot policies, and the task that runs them.

use crate::prelude::*;
use cairn_macros::boxed;
use cairn_policy::{Policy, PolicyInfo, PolicyRun};

#[boxed]
pub async fn run(app: App) {
    tokio::select! {
        () = cairn_policy::schedule(app.handle.clone()) => {}
        () = app.stopping() => {}
    }
}

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_policies, create_policy))
        .routes(routes!(get_policy, replace_policy, delete_policy))
        .routes(routes!(run_policy))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct DryRun {
    /// Changes nothing, and only counts the snapshots that the change would delete.
    dry_run: Option<bool>,
}

async fn count_expired(app: &App, policy: &Policy) -> ApiResult<Option<u64>> {
    let policy = policy.clone();
    app.run(async move |local| cairn_policy::count_expired(&local, &policy).await).await.map(Some)
}

/// Lists the snapshot policies.
#[utoipa::path(get, path = "/policies", tag = "policies", params(PageQuery),
    responses((status = 200, body = Page<PolicyInfo>)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members()))))]
async fn list_policies(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<PolicyInfo>>> {
    page.of(cairn_policy::list(&app.store).await?, |it| it.policy.name.clone()).map(Json)
}

/// Creates a policy.
#[utoipa::path(post, path = "/policies", tag = "policies", request_body = Policy,
    responses((status = 201, body = PolicyInfo)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members()
        .records("at copy default directories every_seconds keep name tags templates time_zone")))))]
async fn create_policy(_: Operator, app: App, Json(new): Json<Policy>) -> ApiResult<(StatusCode, Json<PolicyInfo>)> {
    let expired = count_expired(&app, &new).await?;
    Ok((StatusCode::CREATED, Json(PolicyInfo { expired, ..cairn_policy::create(&app.store, new).await? })))
}

/// Shows one policy.
#[utoipa::path(get, path = "/policies/{name}", tag = "policies", params(("name" = String, Path)),
    responses((status = 200, body = PolicyInfo)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members()))))]
async fn get_policy(_: Viewer, app: App, Path(name): Path<String>) -> ApiResult<Json<PolicyInfo>> {
    Ok(Json(cairn_policy::get(&app.store, &name).await?))
}

/// Replaces the settings of a policy. Snapshots that they no longer keep are deleted at once.
#[utoipa::path(put, path = "/policies/{name}", tag = "policies", params(("name" = String, Path), DryRun),
    request_body = Policy, responses((status = 200, body = PolicyInfo)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members().dry_run("dry_run")
        .records("at copy default directories every_seconds keep name tags templates time_zone")))))]
async fn replace_policy(
    _: Operator,
    app: App,
    Path(name): Path<String>,
    Query(query): Query<DryRun>,
    Json(new): Json<Policy>,
) -> ApiResult<Json<PolicyInfo>> {
    let old = cairn_policy::get(&app.store, &name).await?;
    let expired = count_expired(&app, &new).await?;
    let info = match query.dry_run {
        Some(true) => old,
        _ => cairn_policy::update(&app.store, &name, |_| Ok(new)).await?,
    };
    Ok(Json(PolicyInfo { expired, ..info }))
}

/// Deletes a policy. Its snapshots stay.
#[utoipa::path(delete, path = "/policies/{name}", tag = "policies", params(("name" = String, Path)),
    responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members()))))]
async fn delete_policy(_: Operator, app: App, Path(name): Path<String>) -> ApiResult<StatusCode> {
    cairn_policy::delete(&app.store, &name).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Takes the snapshots of a policy now, and applies its retention.
#[utoipa::path(post, path = "/policies/{name}/run", tag = "policies", params(("name" = String, Path)),
    responses((status = 200, body = PolicyRun)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members()))))]
async fn run_policy(_: Operator, app: App, Path(name): Path<String>) -> ApiResult<Json<PolicyRun>> {
    app.run(async move |local| cairn_policy::run(&local, &name, true).await).await.map(Json)
}
