//! Adds to the OpenAPI document what the middleware adds to every route.

use super::auth::COOKIE;
use super::members;
use super::problem::Problem;
use super::rules::{Login, Rules};
use serde_json::{Value, json};
use utoipa::PartialSchema;

pub fn complete(routes: &utoipa::openapi::OpenApi) -> Value {
    let mut document = json!(routes);
    document["info"] = json!({
        "title": "Cairn",
        "description": "Manages a Cairn cluster. Sizes are in bytes.",
        "version": env!("CARGO_PKG_VERSION"),
        "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
    });
    document["components"]["schemas"]["Problem"] = json!(Problem::schema());
    document["components"]["securitySchemes"] = json!({
        "token": {"type": "http", "scheme": "bearer"},
        "session": {"type": "apiKey", "in": "cookie", "name": COOKIE},
    });
    document["security"] = json!([{"token": []}, {"session": []}]);
    for (path, operations) in document["paths"].as_object_mut().into_iter().flatten() {
        for (method, operation) in operations.as_object_mut().into_iter().flatten() {
            complete_operation(method, operation);
            members::add_parameters(path, operation);
        }
    }
    document
}

fn complete_operation(method: &str, operation: &mut Value) {
    for (status, response) in operation["responses"].as_object_mut().into_iter().flatten() {
        if response["description"].as_str().is_none_or(str::is_empty) {
            let status = status.parse::<axum::http::StatusCode>().ok();
            response["description"] = status.and_then(|status| status.canonical_reason()).unwrap_or_default().into();
        }
    }
    operation["responses"]["default"] = json!({
        "description": "An error",
        "content": {"application/problem+json": {"schema": {"$ref": "#/components/schemas/Problem"}}},
    });
    if matches!(Rules::in_document(operation).login, Login::Begins | Login::NotNeeded) {
        operation["security"] = json!([]);
        return;
    }
    if method == "post" {
        let description = "A repetition with the same key and credential within a day gets the first response.";
        add_header(
            operation,
            "Idempotency-Key",
            description,
            json!({"type": "string", "minLength": 1, "maxLength": 255}),
        );
    }
    if method != "get" {
        let description = "Values from `GET /preconditions`. The answer is 412 if one of their objects has changed.";
        add_header(operation, "Cairn-Precondition", description, json!({"type": "string"}));
    }
}

fn add_header(operation: &mut Value, name: &str, description: &str, schema: Value) {
    let mut parameters = operation["parameters"].as_array().cloned().unwrap_or_default();
    parameters.push(json!({"name": name, "in": "header", "description": description, "schema": schema}));
    operation["parameters"] = parameters.into();
}
