//! Serves a router over HTTP.

use axum::Router;
use cairn_listen::http::{Client, Server};
use futures::FutureExt;
use futures::future::BoxFuture;
use hyper::Request;
use hyper::body::Incoming;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use std::net::IpAddr;
use std::sync::Arc;

/// The address of the client, as an extension of each request.
#[derive(Clone, Copy, Debug)]
pub struct Peer(pub IpAddr);

/// Serves until `stop` is ready, and then lets the requests in progress end.
pub fn serve(
    server: Server,
    router: Router,
    trusted_proxies: Arc<[IpAddr]>,
    stop: BoxFuture<'_, ()>,
) -> BoxFuture<'_, ()> {
    let router = TowerToHyperService::new(router);
    let answer = move |mut request: Request<Incoming>, client: Client| {
        let address = super::proxy::client_address(client.ip, request.headers(), &trusted_proxies);
        request.extensions_mut().insert(Peer(address));
        router.call(request).map(|Ok(response)| response)
    };
    server.serve(answer, stop)
}
