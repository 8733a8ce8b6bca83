//! Serves the web console at every path outside the API.

use crate::prelude::*;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};

/// Answers a request that no route of the API matches. It needs no login.
pub async fn serve(_: Request) -> Response {
    Problem::not_found("the API is at /api/v1").into_response()
}
