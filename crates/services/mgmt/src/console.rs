//! Serves the web console at every path outside the API.

use crate::prelude::*;
use axum::body::Body;
use axum::extract::Request;
use axum::http::Method;
use axum::http::header::{ACCEPT_ENCODING, HeaderValue};
use axum::response::{IntoResponse, Response};
use cairn_macros::boxed;

/// Answers a request that no route of the API matches. It needs no login.
#[boxed]
pub async fn serve(request: Request) -> Response {
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return Problem::not_found("the API is at /api/v1").into_response();
    }
    let accepted = request.headers().get(ACCEPT_ENCODING).and_then(|value| value.to_str().ok());
    let file = cairn_console::respond(request.uri().path(), accepted.unwrap_or_default());
    let mut response = Response::new(Body::from(file.body));
    *response.status_mut() = StatusCode::from_u16(file.status).expect("a valid status");
    for (name, value) in file.headers {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}
