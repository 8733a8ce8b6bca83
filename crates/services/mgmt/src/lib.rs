//! The management service: REST API, metrics and web console. Design: `docs/design/management.md`.
//!
//! An instance keeps nothing that cannot be rebuilt from the cluster, so any number of them are active at once. Start
//! at [`serve`]; `http::guard` is what every API request passes, and `routes` holds the handlers.

mod app;
mod billing_metrics;
pub mod cache;
pub mod console;
pub mod exports;
mod health_metrics;
pub mod hold;
pub mod http;
mod member_api;
mod project_metrics;
mod qos_metrics;
mod routes;
mod service_metrics;
pub mod sso;
mod tunnel;

pub use app::{App, AppState, Core, ServeError, serve, serve_behind};
pub use member_api::MemberApi;
pub use routes::openapi;
pub use service_metrics::metric_catalogue;

/// What a file of routes needs.
pub(crate) mod prelude {
    pub(crate) use crate::http::consent::Confirm;
    pub(crate) use crate::http::endpoint::routes;
    pub(crate) use crate::http::extract::{Admin, Change, Json, Operator, Path, Query, Viewer};
    pub(crate) use crate::http::page::{Page, PageQuery};
    pub(crate) use crate::http::problem::{ApiResult, Problem};
    pub(crate) use crate::http::rules::Rules;
    pub(crate) use crate::{App, Core};
    pub(crate) use axum::http::StatusCode;
    pub(crate) use serde::{Deserialize, Serialize};
    pub(crate) use utoipa::{IntoParams, ToSchema};
    pub(crate) use utoipa_axum::router::OpenApiRouter;
}
