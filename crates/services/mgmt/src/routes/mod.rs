//! The handlers, one file for each area, and the router made of them.

pub(crate) mod alerts;
mod arrivals;
mod attachments;
mod backup_contents;
mod backup_coverage;
mod backups;
pub(crate) mod billing;
mod cluster;
mod config;
mod csi;
mod customers;
mod damage;
mod directories;
mod directory_snapshots;
mod drives;
mod duties;
pub(crate) mod events;
mod files;
mod ha;
mod health;
mod hosts;
mod images;
pub(crate) mod iscsi;
mod jobs;
mod keys;
mod kv;
mod lifecycle;
mod maintenance;
pub(crate) mod metrics;
mod mirrors;
mod network;
pub(crate) mod nfs;
mod nodes;
pub(crate) mod nvme;
mod peers;
pub(crate) mod policies;
mod preconditions;
mod projects;
pub(crate) mod replication;
mod retention;
mod s3;
mod s3_feeds;
mod s3_folders;
pub(crate) mod s3_objects;
mod s3_settings;
mod s3_website;
mod server_changes;
mod servers;
mod services;
mod session;
mod snapshots;
mod space;
mod sso;
mod stopped;
mod stream;
mod syslog;
mod templates;
pub(crate) mod trash;
mod users;
mod volume_disks;
mod volume_list;
mod volume_relations;
mod volumes;

use crate::http::guard::{guard, guard_public};
use crate::http::{document, members, precondition, proxy};
use crate::prelude::*;
use axum::Router;
use axum::body::Bytes;
use axum::extract::Request;
use axum::http::{HeaderValue, header};
use axum::middleware::{from_fn, from_fn_with_state, map_response};
use axum::response::{IntoResponse, Response};
use std::sync::LazyLock;

/// The path below which the API lies.
pub(crate) const BASE: &str = "/api/v1";

pub(crate) static DOCUMENT: LazyLock<serde_json::Value> = LazyLock::new(openapi);

fn api() -> OpenApiRouter<App> {
    // Called through pointers, because they would be inlined into one function that takes long to compile.
    let areas: &[fn() -> OpenApiRouter<App>] = &[
        session::routes,
        cluster::routes,
        preconditions::routes,
        servers::routes,
        drives::routes,
        network::routes,
        hosts::routes,
        maintenance::routes,
        lifecycle::routes,
        server_changes::routes,
        files::routes,
        kv::routes,
        retention::routes,
        syslog::routes,
        csi::routes,
        services::routes,
        volume_list::routes,
        billing::routes,
        volumes::routes,
        volume_disks::routes,
        volume_relations::routes,
        images::routes,
        snapshots::routes,
        trash::routes,
        arrivals::routes,
        damage::routes,
        space::routes,
        templates::routes,
        directories::routes,
        directory_snapshots::routes,
        keys::routes,
        nodes::routes,
        projects::routes,
        customers::routes,
        attachments::routes,
        policies::routes,
        backups::routes,
        backup_contents::routes,
        backup_coverage::routes,
        peers::routes,
        replication::routes,
        mirrors::routes,
        jobs::routes,
        duties::routes,
        ha::routes,
        events::routes,
        stream::routes,
        config::routes,
        users::routes,
        sso::routes,
        stopped::routes,
        metrics::routes,
        alerts::routes,
        iscsi::routes,
        nvme::routes,
        nfs::routes,
        s3::routes,
        s3_feeds::routes,
        s3_objects::routes,
        s3_folders::routes,
        s3_settings::routes,
        s3_website::routes,
    ];
    OpenApiRouter::new().nest(BASE, areas.iter().fold(OpenApiRouter::new(), |all, area| all.merge(area())))
}

/// The routes as they are declared.
pub(crate) fn declarations() -> utoipa::openapi::OpenApi {
    api().into_openapi()
}

pub fn openapi() -> serde_json::Value {
    document::complete(&declarations())
}

pub(crate) fn router(app: &App) -> Router {
    let (api, _) = api().split_for_parts();
    let document = Bytes::from(DOCUMENT.to_string());
    let document = move || std::future::ready(([(header::CONTENT_TYPE, "application/json")], document.clone()));
    let public = health::root_routes().route(&format!("{BASE}/openapi.json"), axum::routing::get(document));
    let api = api.route_layer(from_fn_with_state(app.clone(), members::dispatch));
    let reads: Router = api.clone().route_layer(from_fn_with_state(app.clone(), guard)).with_state(app.clone());
    api.route_layer(from_fn_with_state(precondition::Reader(reads), precondition::check))
        .merge(metrics::root_routes())
        .route_layer(from_fn_with_state(app.clone(), guard))
        .merge(public.route_layer(from_fn(guard_public)))
        .method_not_allowed_fallback(wrong_method)
        .layer(map_response(add_headers))
        .layer(from_fn(proxy::adapt))
        .fallback(fallback)
        .with_state(app.clone())
}

async fn wrong_method() -> Problem {
    Problem::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", "this path does not take this method")
}

async fn fallback(request: Request) -> Response {
    if request.uri().path() == "/api" || request.uri().path().starts_with("/api/") {
        return Problem::not_found(format!("there is no such path; {BASE}/openapi.json lists them")).into_response();
    }
    crate::console::serve(request).await
}

async fn add_headers(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}
