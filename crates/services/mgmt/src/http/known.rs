//! Refuses what a route does not know. A misspelled `dry_run` or filter would otherwise change what a request does.
//!
//! The OpenAPI document says what a route knows, so no handler can forget this.

use super::problem::{ApiResult, Problem};
use crate::routes::DOCUMENT;
use axum::extract::MatchedPath;
use axum::http::Method;
use axum::http::request::Parts;
use serde_json::Value;

/// Checks a request against its operation in the OpenAPI document. A route that is not there takes nothing.
pub(crate) fn check(parts: &Parts, body: &[u8]) -> ApiResult<()> {
    let path = parts.extensions.get::<MatchedPath>().map_or("", MatchedPath::as_str);
    let method = if parts.method == Method::HEAD { &Method::GET } else { &parts.method };
    check_operation(&DOCUMENT["paths"][path][method.as_str().to_ascii_lowercase()], parts, body)
}

/// For a route that takes no parameter and no body.
///
/// # Errors
/// When the request has one.
pub fn check_is_bare(parts: &Parts, body: &[u8]) -> ApiResult<()> {
    check_operation(&Value::Null, parts, body)
}

fn check_operation(operation: &Value, parts: &Parts, body: &[u8]) -> ApiResult<()> {
    let declared = operation["parameters"].as_array().into_iter().flatten();
    let known: Vec<&str> = declared.filter(|it| it["in"] == "query").filter_map(|it| it["name"].as_str()).collect();
    let mut given = url::form_urlencoded::parse(parts.uri.query().unwrap_or_default().as_bytes());
    if let Some((name, _)) = given.find(|(name, _)| !known.contains(&&**name)) {
        return Err(unknown("parameter", &name, &known));
    }
    if body.trim_ascii().is_empty() {
        return Ok(());
    }
    let fields = cairn_types::text::decode(body).ok().and_then(|text| serde_json::from_str::<Value>(&text).ok());
    match (operation.get("requestBody"), fields) {
        (Some(declared), Some(fields)) => {
            check_fields(&[&declared["content"]["application/json"]["schema"]], &fields, "")
        }
        // Its handler says what is wrong with it.
        (Some(_), None) => Ok(()),
        // Many clients send this in place of nothing.
        (None, Some(Value::Object(fields))) if fields.is_empty() => Ok(()),
        (None, _) => Err(Problem::invalid("this request takes no body")),
    }
}

fn unknown(kind: &str, name: &str, known: &[&str]) -> Problem {
    let known = if known.is_empty() { "none".to_owned() } else { format!("`{}`", known.join("`, `")) };
    Problem::invalid(format!("unknown {kind} `{name}`; this request takes {known}"))
}

/// Adds a schema, and those that it refers to or combines.
fn expand<'a>(schema: &'a Value, all: &mut Vec<&'a Value>) {
    all.push(schema);
    let referred = schema["$ref"].as_str().and_then(|pointer| DOCUMENT.pointer(&pointer[1..]));
    let combined = ["allOf", "oneOf", "anyOf"].into_iter().filter_map(|key| schema[key].as_array()).flatten();
    combined.chain(referred).for_each(|part| expand(part, all));
}

/// `place` is the path to `value` within the body. An object whose schemas name no field, such as tags, takes any.
fn check_fields(schemas: &[&Value], value: &Value, place: &str) -> ApiResult<()> {
    let mut all = Vec::new();
    schemas.iter().for_each(|schema| expand(schema, &mut all));
    let below = |key: &str| all.iter().filter_map(|schema| schema.get(key)).filter(|it| it.is_object()).collect();
    match value {
        Value::Array(items) => {
            let schemas: Vec<&Value> = below("items");
            items.iter().try_for_each(|item| check_fields(&schemas, item, place))
        }
        Value::Object(fields) => {
            let declared: Vec<&Value> = below("properties");
            let others: Vec<&Value> = below("additionalProperties");
            let known = declared.iter().filter_map(|it| it.as_object()).flat_map(|it| it.keys().map(String::as_str));
            let known: Vec<&str> = known.collect();
            fields.iter().try_for_each(|(name, field)| {
                let own: Vec<&Value> = declared.iter().filter_map(|properties| properties.get(name)).collect();
                if own.is_empty() && others.is_empty() && !known.is_empty() {
                    return Err(unknown("field", &format!("{place}{name}"), &known));
                }
                check_fields(if own.is_empty() { &others } else { &own }, field, &format!("{place}{name}."))
            })
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_field_is_checked_at_every_depth_and_a_map_takes_any_name() {
        let rule = json!({"properties": {"days": {}}});
        let schema = json!({"allOf": [
            {"properties": {"rules": {"items": {"oneOf": [{"type": "null"}, rule]}}}},
            {"properties": {"tags": {"additionalProperties": {"type": "string"}}, "any": {"type": "object"}}},
        ]});
        let refusal = |body: Value| check_fields(&[&schema], &body, "").err().map(|problem| json!(problem));
        assert_eq!(refusal(json!({"rules": [{"days": 1}], "tags": {"a": "b"}, "any": {"c": {"d": 1}}})), None);
        let detail = &refusal(json!({"rules": [{"days": 1}, {"day": 2}]})).unwrap()["detail"];
        assert_eq!(detail, "unknown field `rules.day`; this request takes `days`");
        assert!(refusal(json!({"rule": []})).is_some());
    }
}
