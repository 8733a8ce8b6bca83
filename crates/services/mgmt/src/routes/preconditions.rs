//! Reading objects together with the preconditions that they stay as they are.

use crate::http::precondition::{Reader, Selection};
use crate::prelude::*;
use axum::http::request::Parts;
use serde_json::{Map, Value};

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new().routes(routes!(list_preconditions = Nothing))
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct PreconditionQuery {
    /// The path of an object or a list below `/api/v1`, with its query. `next_cursor` belongs into that query.
    /// `#FIELD` at its end selects the list in that field of an object.
    #[param(example = "/volumes/demo")]
    path: String,
    /// The fields that must not change, separated by commas. With `total`, a list counts as one object.
    #[param(example = "name,size,tags")]
    fields: String,
}

/// Some fields of an object, as they are now.
#[derive(Serialize, ToSchema)]
struct Precondition {
    /// Their values. A field that the object lacks is null.
    #[schema(value_type = Object)]
    values: Map<String, Value>,
    /// For the header `Cairn-Precondition` of a change.
    precondition: String,
}

/// Reads an object, or the items of a list, each with a precondition that refuses a change once it has changed.
#[utoipa::path(get, path = "/preconditions", tag = "cluster", params(PreconditionQuery),
    responses((status = 200, body = Page<Precondition>)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped()))))]
async fn list_preconditions(
    _: Viewer,
    parts: Parts,
    Query(query): Query<PreconditionQuery>,
) -> ApiResult<Json<Page<Precondition>>> {
    let reader = parts.extensions.get::<Reader>().ok_or_else(|| Problem::invalid("this path has no preconditions"))?;
    let fields = query.fields.split(',').map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned).collect();
    let selection = Selection { path: query.path, fields };
    let response = reader.read(&parts, &selection).await?;
    let describe = |values: Map<String, Value>| Precondition { precondition: selection.precondition(&values), values };
    let items = selection.objects(&response).into_iter().map(describe).collect();
    Ok(Json(Page { items, next_cursor: response["next_cursor"].as_str().map(str::to_owned), total: None }))
}
