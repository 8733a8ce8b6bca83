//! One type for all handlers, so that axum's routing is compiled once and not for each of them.

use crate::App;
use axum::extract::Request;
use axum::handler::Handler;
use axum::response::Response;
use futures::future::BoxFuture;

/// A handler whose extractors and response type are hidden.
#[derive(Clone, Copy)]
pub(crate) struct Endpoint(pub fn(Request, App) -> BoxFuture<'static, Response>);

impl Handler<(), App> for Endpoint {
    type Future = BoxFuture<'static, Response>;

    fn call(self, request: Request, app: App) -> Self::Future {
        self.0(request, app)
    }
}

/// `utoipa_axum::routes!`, with each handler shadowed by its [`Endpoint`].
macro_rules! routes {
    ($($handler:ident),+ $(,)?) => {{
        $(let $handler = $crate::http::endpoint::Endpoint(|request, app| {
            axum::handler::Handler::call($handler, request, app)
        });)+
        utoipa_axum::routes!($($handler),+)
    }};
}
pub(crate) use routes;
