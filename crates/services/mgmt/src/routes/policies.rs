//! Snapshot policies, and the task that runs them.

use crate::prelude::*;
use cairn_admin::destruction::Consent;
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
        .routes(routes!(list_policies = Nothing, create_policy = More))
        .routes(routes!(get_policy = Nothing, replace_policy = More, delete_policy = Nothing))
        .routes(routes!(run_policy = Named))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct DryRun {
    /// Changes nothing, and only counts the snapshots that the change would delete.
    dry_run: Option<bool>,
}

async fn check_change(app: &App, old: Option<Policy>, new: &Policy, consent: Consent) -> ApiResult<Option<u64>> {
    let new = new.clone();
    app.run(async move |local| cairn_policy::check_change(&local, old.as_ref(), &new, consent).await).await.map(Some)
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
async fn create_policy(
    _: Operator,
    app: App,
    Confirm(consent): Confirm,
    Json(new): Json<Policy>,
) -> ApiResult<(StatusCode, Json<PolicyInfo>)> {
    let expired = check_change(&app, None, &new, consent).await?;
    Ok((StatusCode::CREATED, Json(PolicyInfo { expired, ..cairn_policy::create(&app.store, new).await? })))
}

/// Shows one policy.
#[utoipa::path(get, path = "/policies/{name}", tag = "policies", params(("name" = String, Path)),
    responses((status = 200, body = PolicyInfo)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members()))))]
async fn get_policy(_: Viewer, app: App, Path(name): Path<String>) -> ApiResult<Json<PolicyInfo>> {
    Ok(Json(cairn_policy::get(&app.store, &name).await?))
}

/// Changes the named settings of a policy. Snapshots that they no longer keep are deleted at once.
#[utoipa::path(put, path = "/policies/{name}", tag = "policies", params(("name" = String, Path), DryRun),
    request_body = Policy, responses((status = 200, body = PolicyInfo)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members().dry_run("dry_run")
        .records("at copy default directories every_seconds keep name tags templates time_zone")))))]
async fn replace_policy(
    _: Operator,
    app: App,
    Path(name): Path<String>,
    Query(query): Query<DryRun>,
    Confirm(consent): Confirm,
    change: Change<Policy>,
) -> ApiResult<Json<PolicyInfo>> {
    let old = cairn_policy::get(&app.store, &name).await?;
    let consent = if query.dry_run == Some(true) { Consent::Given } else { consent };
    let expired = check_change(&app, Some(old.policy.clone()), &change.over(&old.policy)?, consent).await?;
    let info = match query.dry_run {
        Some(true) => old,
        _ => cairn_policy::update(&app.store, &name, |old| change.over(&old)).await?,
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
