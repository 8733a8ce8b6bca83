//! The multi-cluster mode of the API. `?cluster=NAME` has a member answer a request, and `?multi_cluster=true` the
//! member that has its volume. It runs after the guard, so the request is authenticated and audited here as well.

use super::extract::{Path, Query};
use super::problem::{ApiResult, Partial, Problem};
use super::rules::{Rules, Subject, route_of};
use crate::App;
use crate::routes::BASE;
use axum::extract::{FromRequestParts, Request};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use cairn_admin::access::Caller;
use cairn_bridge::{RouteRequest, RouteResponse, Site, members};
use cairn_macros::boxed;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The header that names the cluster which has answered.
const ANSWERED_BY: &str = "cairn-cluster";

/// Marks a request that a member has sent through the bridge.
#[derive(Clone)]
pub struct FromMember(pub Caller);

impl FromMember {
    /// Its caller, if a member may use this route.
    pub fn caller(&self, method: &Method, route: &str) -> ApiResult<Caller> {
        if Rules::at(method, &format!("{BASE}{route}")).is_for_members {
            Ok(self.0.clone())
        } else {
            Err(Problem::forbidden(format!("a member may not use {method} {route}")))
        }
    }
}

#[derive(Deserialize)]
struct Choice {
    cluster: Option<String>,
    multi_cluster: Option<bool>,
}

fn subject(rules: &Rules, route: &str) -> Option<Subject> {
    rules.subject.clone().or((rules.is_for_members && route.contains("{volume}")).then_some(Subject::InPath))
}

/// Adds the query parameters that an operation takes to its description.
pub fn add_parameters(path: &str, operation: &mut Value) {
    let rules = Rules::in_document(operation);
    let mut add = |name: &str, kind: &str, description: &str| {
        let mut parameters = operation["parameters"].as_array().cloned().unwrap_or_default();
        parameters.push(json!({"name": name, "in": "query", "description": description, "schema": {"type": kind}}));
        operation["parameters"] = parameters.into();
    };
    if rules.is_for_members {
        add("cluster", "string", "Runs the request in this member of the multi-cluster.");
    }
    match subject(&rules, path) {
        Some(Subject::Lun | Subject::Namespace) => {
            add("multi_cluster", "boolean", "Moves the volume here from the member that has it.");
        }
        Some(_) => add("multi_cluster", "boolean", "Runs the request in the member that has the volume."),
        None => {}
    }
}

#[boxed]
pub async fn dispatch(app: App, request: Request, next: Next) -> ApiResult<Response> {
    let (mut parts, body) = request.into_parts();
    let Query(Choice { cluster, multi_cluster }) = Query::from_request_parts(&mut parts, &app).await?;
    let is_multi = multi_cluster == Some(true);
    if (cluster.is_none() && !is_multi) || parts.extensions.get::<FromMember>().is_some() {
        return Ok(next.run(Request::from_parts(parts, body)).await);
    }
    let rules = Rules::of(&parts);
    let route = route_of(&parts);
    let caller = parts.extensions.get::<Caller>().filter(|caller| !caller.scope.is_limited()).cloned();
    let caller =
        caller.ok_or_else(|| Problem::forbidden("this needs a login or a token that is not limited to a tag"))?;
    let here = app.run(async |local| Site::new(&local).name().await).await?;
    let body = super::guard::read(body).await?;
    let mut has_moved = false;
    let cluster = match (cluster, subject(rules, &route)) {
        (Some(_), _) if is_multi => return Err(Problem::invalid("give either `cluster` or `multi_cluster`")),
        (Some(cluster), _) if rules.is_for_members => cluster,
        (Some(_), _) => {
            return Err(Problem::invalid(format!("{} {route} cannot run in another cluster", parts.method)));
        }
        (None, None) => return Err(Problem::invalid("`multi_cluster` is for requests that name a volume")),
        (None, Some(Subject::InPath)) => {
            let name = path_parameter(&app, &mut parts, "volume").await?;
            locate(&app, vec![name]).await?.unwrap_or(here.clone())
        }
        (None, Some(Subject::InField(field))) => locate(&app, names_in(&body, &field)?).await?.unwrap_or(here.clone()),
        (None, Some(subject)) => {
            let target = path_parameter(&app, &mut parts, "name").await?;
            has_moved = bring_here(&app, subject, &target, &body).await?;
            here.clone()
        }
    };
    let mut response = if cluster == here {
        next.run(Request::from_parts(parts, body.into())).await
    } else {
        forward(&app, cluster.clone(), &caller, &parts, &body).await?
    };
    if has_moved {
        response.extensions_mut().insert(Partial);
    }
    if let Ok(name) = HeaderValue::from_bytes(cluster.as_bytes()) {
        response.headers_mut().insert(ANSWERED_BY, name);
    }
    Ok(response)
}

async fn path_parameter(app: &App, parts: &mut Parts, name: &str) -> ApiResult<String> {
    let Path(mut all) = Path::<BTreeMap<String, String>>::from_request_parts(parts, app).await?;
    Ok(all.remove(name).unwrap_or_default())
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> ApiResult<T> {
    serde_json::from_slice(body).map_err(|error| Problem::invalid(format!("the body is malformed: {error}")))
}

/// Whatever is not a name is left for the route to refuse.
fn names_in(body: &[u8], field: &str) -> ApiResult<Vec<String>> {
    let body: Value = parse(body)?;
    let values = body[field].as_array().map_or(std::slice::from_ref(&body[field]), Vec::as_slice);
    let names: Vec<String> = values.iter().filter_map(Value::as_str).map(str::to_owned).collect();
    Ok(if names.len() > cairn_wire::mds::layers::CUT_MEMBERS_MAX { Vec::new() } else { names })
}

/// The one member that has all these volumes; none without a name.
async fn locate(app: &App, names: Vec<String>) -> ApiResult<Option<String>> {
    let found = app.run(async move |local| {
        let site = Site::new(&local);
        let mut clusters = BTreeSet::new();
        for name in names {
            clusters.insert(members::locate(&site, &name).await?.cluster);
        }
        Ok(Vec::from_iter(clusters))
    });
    let mut clusters = found.await?;
    if clusters.len() > 1 {
        return Err(Problem::invalid(format!("these volumes are in different clusters: {}", clusters.join(", "))));
    }
    Ok(clusters.pop())
}

/// Returns whether a move has begun. Nothing moves for a target that does not exist.
async fn bring_here(app: &App, subject: Subject, target: &str, body: &[u8]) -> ApiResult<bool> {
    let volume = if matches!(subject, Subject::Lun) {
        let new: cairn_iscsi::config::NewLun = parse(body)?;
        cairn_iscsi::config::target(&app.handle, target, false).await?;
        new.volume.filter(|_| new.size.is_none())
    } else {
        let new: cairn_nvme::config::NewNamespace = parse(body)?;
        cairn_nvme::config::get(&app.handle, target).await?;
        Some(new.volume)
    };
    let Some(volume) = volume else { return Ok(false) };
    app.run(async move |local| Ok(members::bring_here(&Site::new(&local), &volume).await?.is_some())).await
}

async fn forward(app: &App, cluster: String, caller: &Caller, parts: &Parts, body: &[u8]) -> ApiResult<Response> {
    let request = RouteRequest {
        user: caller.name(),
        role: caller.role,
        method: parts.method.to_string(),
        target: parts.uri.path_and_query().map(ToString::to_string).unwrap_or_default(),
        content_type: parts.headers.get(header::CONTENT_TYPE).and_then(|it| it.to_str().ok()).map(str::to_owned),
        body: String::from_utf8(body.to_vec()).map_err(|_| Problem::invalid("the body is not UTF-8"))?,
    };
    let answered = app.run(async move |local| members::route(&Site::new(&local), &cluster, request).await);
    let RouteResponse { status, body } = answered.await?;
    // The member chooses no header, so it cannot have a page or a cookie served from this origin.
    let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
    let kind = if status.is_success() { "application/json" } else { "application/problem+json" };
    Ok((status, [(header::CONTENT_TYPE, kind)], body).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_admin::access::Role;

    #[test]
    fn a_member_gets_volumes_and_nothing_of_the_cluster() {
        let member = FromMember(Caller::of_member("ann of member a".to_owned(), Role::Admin));
        assert_eq!(member.caller(&Method::DELETE, "/volumes/{volume}").unwrap().role, Role::Operator);
        assert!(member.caller(&Method::GET, "/config").is_ok() && member.caller(&Method::PATCH, "/config").is_err());
        for route in ["/session", "/tokens", "/peers", "/peers/{name}/commands", "/iscsi/targets", "/s3/users"] {
            assert!(member.caller(&Method::POST, route).is_err(), "{route}");
        }
        assert!(member.caller(&Method::GET, "/jobs").unwrap().is_member);
        assert!(member.caller(&Method::GET, "/events/stream").is_err());
        assert!(member.caller(&Method::GET, "/volumes/{volume}/export").is_err());
    }
}
