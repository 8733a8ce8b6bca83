//! What each route can destroy, and the parameter that confirms it.

use super::problem::Problem;
use super::rules::EXTENSION;
use crate::App;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use cairn_admin::destruction::{Consent, Destroys};
use serde_json::json;
use utoipa::openapi::path::{ParameterBuilder, ParameterIn};
use utoipa::openapi::{ObjectBuilder, Paths, Type};

/// The query parameter.
pub const CONFIRM: &str = "confirm";

/// The consent that a request gives.
pub struct Confirm(pub Consent);

impl FromRequestParts<App> for Confirm {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<Self, Problem> {
        #[derive(serde::Deserialize)]
        struct Given {
            confirm: Option<bool>,
        }
        let query = super::extract::Query::<Given>::from_request_parts(parts, app).await?;
        Ok(Self(Consent::given_if(query.0.confirm == Some(true))))
    }
}

/// Writes the answers of `routes!` into the operations of these handlers.
pub(crate) fn declare(paths: &mut Paths, answers: &[(&str, Destroys)]) {
    let items = paths.paths.values_mut();
    let changes = items.flat_map(|item| [&mut item.put, &mut item.post, &mut item.delete, &mut item.patch]).flatten();
    for operation in changes {
        let answer = answers.iter().find(|(handler, _)| operation.operation_id.as_deref() == Some(handler));
        let (_, destroys) = answer.expect("an operation has the name of its handler");
        let rules = operation.extensions.get_or_insert_default().entry(EXTENSION.to_owned()).or_default();
        rules["destroys"] = json!(destroys);
        if *destroys == Destroys::More {
            let confirm = ParameterBuilder::new()
                .name(CONFIRM)
                .parameter_in(ParameterIn::Query)
                .description(Some("Confirms the loss that the error `unconfirmed` lists."))
                .schema(Some(ObjectBuilder::new().schema_type(Type::Boolean)));
            operation.parameters.get_or_insert_default().push(confirm.build().into());
        }
    }
}
