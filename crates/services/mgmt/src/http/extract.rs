//! Extractors whose rejections are problems.

use super::problem::Problem;
use crate::App;
use axum::extract::rejection::JsonRejection;
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use cairn_admin::access::{Caller, Role};
use serde::Serialize;
use serde::de::DeserializeOwned;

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
        let axum::Json(value) = axum::Json::from_request(request, app).await.map_err(problem_of_body)?;
        Ok(Self(value))
    }
}

fn problem_of_body(rejection: JsonRejection) -> Problem {
    match rejection {
        JsonRejection::MissingJsonContentType(_) => Problem::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "unsupported_media_type",
            "send the body with `Content-Type: application/json`",
        ),
        rejection => Problem::invalid(rejection.body_text()),
    }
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
    type Rejection = std::convert::Infallible;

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
