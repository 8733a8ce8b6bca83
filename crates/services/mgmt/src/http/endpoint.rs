//! One type for all handlers, so that routing and the extraction of arguments are not compiled for each of them.

use crate::App;
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::handler::Handler;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use futures::future::BoxFuture;
use std::any::Any;

/// A handler whose extractors and response type are hidden.
#[derive(Clone, Copy)]
pub(crate) struct Endpoint(pub fn(Request, App) -> BoxFuture<'static, Response>);

impl Handler<(), App> for Endpoint {
    type Future = BoxFuture<'static, Response>;

    fn call(self, request: Request, app: App) -> Self::Future {
        self.0(request, app)
    }
}

/// An argument of a handler, or the response that rejects the request.
type Extraction<'a> = BoxFuture<'a, Result<Box<dyn Any + Send>, Response>>;
type HeadExtractor = for<'a> fn(&'a mut Parts, &'a App) -> Extraction<'a>;
type LastExtractor = fn(Request, &App) -> Extraction<'_>;
type Start = Box<dyn FnOnce(&mut Arguments) -> BoxFuture<'static, Response> + Send>;

struct Arguments(std::vec::IntoIter<Box<dyn Any + Send>>);

impl Arguments {
    fn take<T: 'static>(&mut self) -> T {
        let argument = self.0.next().expect("each parameter has an extractor");
        *argument.downcast().expect("the extractors are in the order of the parameters")
    }
}

fn extract_from_head<'a, T>(head: &'a mut Parts, app: &'a App) -> Extraction<'a>
where
    T: FromRequestParts<App> + Send + 'static,
{
    Box::pin(async move {
        let argument = T::from_request_parts(head, app).await.map_err(IntoResponse::into_response)?;
        Ok(Box::new(argument) as _)
    })
}

/// Only the last argument may take the body.
fn extract_last<T: FromRequest<App, M> + Send + 'static, M>(request: Request, app: &App) -> Extraction<'_> {
    Box::pin(async move {
        let argument = T::from_request(request, app).await.map_err(IntoResponse::into_response)?;
        Ok(Box::new(argument) as _)
    })
}

fn respond<R: IntoResponse + 'static>(result: BoxFuture<'static, R>) -> BoxFuture<'static, Response> {
    Box::pin(async move { result.await.into_response() })
}

/// Extracts the arguments from left to right, so that a caller without the role is refused before the body is read.
fn serve(
    request: Request,
    app: App,
    first: &'static [HeadExtractor],
    last: LastExtractor,
    start: Start,
) -> BoxFuture<'static, Response> {
    respond(Box::pin(async move {
        let (mut head, body) = request.into_parts();
        let mut arguments = Vec::new();
        for extract in first {
            arguments.push(extract(&mut head, &app).await?);
        }
        arguments.push(last(Request::from_parts(head, body), &app).await?);
        Ok::<_, Response>(start(&mut Arguments(arguments.into_iter())).await)
    }))
}

/// As axum's [`Handler`], whose implementation has the whole of [`serve`] for each function.
pub(crate) trait Operation<Parameters> {
    fn call(self, request: Request, app: App) -> BoxFuture<'static, Response>;
}

macro_rules! operation {
    ($($first:ident),*) => {
        impl<F, Pending, M, $($first,)* Last> Operation<(M, $($first,)* Last)> for F
        where
            F: FnOnce($($first,)* Last) -> Pending + Send + 'static,
            Pending: Future<Output: IntoResponse> + Send + 'static,
            $($first: FromRequestParts<App> + Send + 'static,)*
            Last: FromRequest<App, M> + Send + 'static,
        {
            fn call(self, request: Request, app: App) -> BoxFuture<'static, Response> {
                let start = move |arguments: &mut Arguments| {
                    respond(Box::pin(self($(arguments.take::<$first>(),)* arguments.take())))
                };
                serve(request, app, &[$(extract_from_head::<$first>),*], extract_last::<Last, M>, Box::new(start))
            }
        }
    };
}

operation!();
operation!(T1);
operation!(T1, T2);
operation!(T1, T2, T3);
operation!(T1, T2, T3, T4);
operation!(T1, T2, T3, T4, T5);
operation!(T1, T2, T3, T4, T5, T6);

impl<F: FnOnce() -> Pending, Pending: Future<Output: IntoResponse> + Send + 'static> Operation<()> for F {
    fn call(self, _: Request, _: App) -> BoxFuture<'static, Response> {
        respond(Box::pin(self()))
    }
}

/// `utoipa_axum::routes!`, with each handler shadowed by its [`Endpoint`]. Each says what it
/// [destroys](cairn_admin::destruction::Destroys), as in `routes!(get_volume = Nothing, delete_volume = Named)`.
macro_rules! routes {
    ($($handler:ident = $destroys:ident),+ $(,)?) => {{
        $(let $handler = $crate::http::endpoint::Endpoint(|request, app| {
            $crate::http::endpoint::Operation::call($handler, request, app)
        });)+
        let mut routes = utoipa_axum::routes!($($handler),+);
        let answers = [$((stringify!($handler), cairn_admin::destruction::Destroys::$destroys)),+];
        $crate::http::consent::declare(&mut routes.1, &answers);
        routes
    }};
}
pub(crate) use routes;
