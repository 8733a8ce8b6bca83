//! Extractors whose rejections are problems.

use super::problem::Problem;
use crate::App;
use axum::body::Bytes;
use axum::extract::rejection::JsonRejection;
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use cairn_admin::access::{Caller, Role};
use cairn_types::UniqueFields;
use mime::Mime;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use std::marker::PhantomData;

/// A JSON body, of a request or of a response.
pub struct Json<T>(pub T);

pub struct Query<T>(pub T);

pub struct Path<T>(pub T);

/// A caller with any role.
pub struct Viewer(pub Caller);

/// A caller with the role operator or admin.
pub struct Operator(pub Caller);

/// A caller with the role admin.
pub struct Admin(pub Caller);

impl<T: DeserializeOwned> FromRequest<App> for Json<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, app: &App) -> Result<Self, Problem> {
        let text = json_text(request, app).await?;
        let axum::Json(value) = axum::Json::from_bytes(text.as_bytes()).map_err(invalid)?;
        Ok(Self(value))
    }
}

/// The fields of a `T` that a request names.
pub struct Change<T>(Map<String, Value>, PhantomData<fn(T) -> T>);

impl<T> FromRequest<App> for Change<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, app: &App) -> Result<Self, Problem> {
        Ok(Self(Json::from_request(request, app).await?.0, PhantomData))
    }
}

impl<T: Serialize + DeserializeOwned> Change<T> {
    /// `old` with these fields. One that is null returns to its default.
    pub fn over(&self, old: &T) -> cairn_admin::Result<T> {
        let Value::Object(mut fields) = json!(old) else { unreachable!("the body of a request is an object") };
        fields.extend(self.0.clone());
        fields.retain(|_, value| !value.is_null());
        let new = axum::Json::from_bytes(Value::Object(fields).to_string().as_bytes());
        new.map(|new| new.0).map_err(|rejection| cairn_admin::Error::Invalid(rejection.body_text()))
    }
}

/// A body as its editor has saved it, in which no field is repeated.
async fn json_text(request: Request, app: &App) -> Result<String, Problem> {
    let kind = request.headers().get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()?.parse().ok());
    let is_json = |kind: Mime| kind.type_() == "application" && kind.suffix().unwrap_or(kind.subtype()) == "json";
    if !kind.is_some_and(is_json) {
        let detail = "send the body with `Content-Type: application/json`";
        return Err(Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "unsupported_media_type", detail));
    }
    let bytes = Bytes::from_request(request, app).await.map_err(|rejection| Problem::invalid(rejection.body_text()))?;
    let text = cairn_types::text::decode(&bytes).map_err(|error| Problem::invalid(format!("the body: {error}")))?;
    axum::Json::<UniqueFields>::from_bytes(text.as_bytes()).map(|_| text).map_err(invalid)
}

fn invalid(rejection: JsonRejection) -> Problem {
    Problem::invalid(rejection.body_text())
}

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        axum::Json(self.0).into_response()
    }
}

impl<T: DeserializeOwned> FromRequestParts<App> for Query<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &App) -> Result<Self, Problem> {
        let query = axum::extract::Query::try_from_uri(&parts.uri);
        query.map(|query| Self(query.0)).map_err(|rejection| Problem::invalid(rejection.body_text()))
    }
}

impl<T: DeserializeOwned + Send> FromRequestParts<App> for Path<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<Self, Problem> {
        let path = axum::extract::Path::from_request_parts(parts, app).await;
        path.map(|path| Self(path.0)).map_err(|rejection| Problem::invalid(rejection.body_text()))
    }
}

impl FromRequestParts<App> for App {
    type Rejection = !;

    async fn from_request_parts(_: &mut Parts, app: &App) -> Result<Self, Self::Rejection> {
        Ok(app.clone())
    }
}

/// Refuses a caller below `role`.
pub(crate) fn require(caller: &Caller, role: Role) -> Result<(), Problem> {
    if caller.role < role {
        return Err(Problem::forbidden(format!("this needs the role {role}; you have the role {}", caller.role)));
    }
    Ok(())
}

macro_rules! role_extractor {
    ($role:ident) => {
        impl FromRequestParts<App> for $role {
            type Rejection = Problem;

            async fn from_request_parts(parts: &mut Parts, _: &App) -> Result<Self, Problem> {
                let caller =
                    parts.extensions.get::<Caller>().ok_or_else(|| Problem::unauthenticated("log in first"))?;
                require(caller, Role::$role).map(|()| Self(caller.clone()))
            }
        }
    };
}

role_extractor!(Viewer);
role_extractor!(Operator);
role_extractor!(Admin);
