//! Preconditions: a change that is made only while some fields of an object have the values that its caller saw.
//!
//! A precondition names a path, some fields and a digest of their values. The path is read with the caller's own
//! credentials and through the guard, so a precondition tells nothing that the caller could not read.

use super::checked::Checked;
use super::problem::{ApiResult, Problem};
use super::server::Peer;
use crate::routes::BASE;
use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use cairn_admin::access::hex;
use cairn_macros::boxed;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The header of a change, with its preconditions separated by commas.
const HEADER: &str = "cairn-precondition";
const PRECONDITIONS_MAX: usize = 4;
const FIELDS_MAX: usize = 32;
const RESPONSE_SIZE_MAX: usize = 16 << 20;

/// The routes, for reading. It is an extension of each request but its own, so a read starts no further one.
#[derive(Clone)]
pub struct Reader(pub Router);

/// What a precondition is about.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct Selection {
    /// Below [`BASE`], with its query. `#FIELD` at its end selects the list in that field of the answer.
    pub path: String,
    pub fields: Vec<String>,
}

impl Selection {
    /// The path with its query, and the field of the answer that has the list, if it names one.
    fn target(&self) -> (&str, Option<&str>) {
        self.path.split_once('#').map_or((&self.path, None), |(target, list)| (target, Some(list)))
    }

    /// The objects in a response. Those of a list are its items, unless `total` is selected.
    fn items<'a>(&self, response: &'a Value) -> Vec<&'a Value> {
        let is_whole = self.fields.iter().any(|name| name == "total");
        match (self.target().1, response["items"].as_array()) {
            (Some(list), _) => response[list].as_array().into_iter().flatten().collect(),
            (None, Some(items)) if !is_whole => items.iter().collect(),
            (None, _) => Vec::from_iter(response.is_object().then_some(response)),
        }
    }

    fn select(&self, object: &Value) -> Map<String, Value> {
        self.fields.iter().map(|name| (name.clone(), object[name.as_str()].clone())).collect()
    }

    /// The selected fields of each object in a response.
    pub fn objects(&self, response: &Value) -> Vec<Map<String, Value>> {
        self.items(response).into_iter().map(|object| self.select(object)).collect()
    }

    /// The precondition that an object has these values.
    pub fn precondition(&self, values: &Map<String, Value>) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(serde_json::to_vec(&(self, digest_of(values))).expect("it is JSON"))
    }

    /// The objects whose selected fields have this digest.
    fn matches<'a>(&self, response: &'a Value, wanted: &str) -> Vec<&'a Value> {
        self.items(response).into_iter().filter(|object| digest_of(&self.select(object)) == wanted).collect()
    }
}

impl Reader {
    /// The response to a `GET` of the selection by the caller of `parts`. It is null if there is no such object.
    #[boxed]
    pub async fn read(&self, parts: &Parts, selection: &Selection) -> ApiResult<Value> {
        if !selection.path.starts_with('/') || !(1..=FIELDS_MAX).contains(&selection.fields.len()) {
            return Err(Problem::invalid(format!("give a path such as /volumes/7, and 1 to {FIELDS_MAX} fields")));
        }
        let request = axum::http::Request::builder().uri(format!("{BASE}{}", selection.target().0)).body(Body::empty());
        let mut request = request.map_err(|_| Problem::invalid("the path must be encoded as in a URL"))?;
        *request.headers_mut() = parts.headers.clone();
        if let Some(peer) = parts.extensions.get::<Peer>() {
            request.extensions_mut().insert(*peer);
        }
        let Ok(response) = TowerToHyperService::new(self.0.clone()).call(request).await;
        let status = response.status();
        if status == StatusCode::NOT_FOUND {
            return Ok(Value::Null);
        }
        // A stream or a download is not read.
        if !response.headers().get(header::CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().ends_with(b"json")) {
            return Err(Problem::invalid("the path does not answer a GET with JSON"));
        }
        let body = axum::body::to_bytes(response.into_body(), RESPONSE_SIZE_MAX).await;
        let body = body.ok().and_then(|bytes| serde_json::from_slice::<Value>(&bytes).ok());
        let body = body.ok_or_else(|| Problem::invalid("the answer of the path is too long; give it a `limit`"))?;
        let detail = body["detail"].as_str().unwrap_or_default().to_owned();
        match status {
            _ if status.is_success() => Ok(body),
            _ if status.is_server_error() => Err(Problem::unavailable(detail)),
            StatusCode::UNAUTHORIZED => Err(Problem::unauthenticated(detail)),
            StatusCode::FORBIDDEN => Err(Problem::forbidden(detail)),
            StatusCode::CONFLICT => Err(Problem::refused(detail)),
            _ => Err(Problem::invalid(detail)),
        }
    }
}

/// The middleware. It runs after the guard, so a refusal is audited, and before a request goes to a member.
pub async fn check(State(reader): State<Reader>, request: Request, next: Next) -> ApiResult<Response> {
    let (mut parts, body) = request.into_parts();
    let preconditions = if parts.method.is_safe() { Vec::new() } else { parse(&parts.headers)? };
    let mut checked = Checked::default();
    for (selection, wanted) in preconditions {
        let response = reader.read(&parts, &selection).await?;
        let objects = selection.matches(&response, &wanted);
        if objects.is_empty() {
            return Err(Problem::changed("the object has changed or is gone since it was read; nothing was done"));
        }
        checked.add(&selection.path, &objects);
    }
    parts.extensions.insert(checked);
    parts.extensions.insert(reader);
    Ok(next.run(Request::from_parts(parts, body)).await)
}

/// Each precondition with its digest. An empty header is refused: its sender has meant to give one.
fn parse(headers: &HeaderMap) -> ApiResult<Vec<(Selection, String)>> {
    let mut all = Vec::new();
    for line in headers.get_all(HEADER) {
        for text in line.to_str().unwrap_or_default().split(',') {
            let json = BASE64_URL_SAFE_NO_PAD.decode(text.trim()).ok().filter(|_| all.len() < PRECONDITIONS_MAX);
            let parsed = json.and_then(|json| serde_json::from_slice::<(Selection, String)>(&json).ok());
            let rule = || format!("Cairn-Precondition has 1 to {PRECONDITIONS_MAX} values from GET /preconditions");
            all.push(parsed.ok_or_else(|| Problem::invalid(rule()))?);
        }
    }
    Ok(all)
}

fn digest_of(values: &Map<String, Value>) -> String {
    hex(digest(&SHA256, &serde_json::to_vec(values).expect("it is JSON")).as_ref())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn selection(fields: &[&str]) -> Selection {
        Selection { path: "/volumes".to_owned(), fields: fields.iter().map(|it| (*it).to_owned()).collect() }
    }

    fn parsed(text: &str) -> ApiResult<Vec<(Selection, String)>> {
        let mut headers = HeaderMap::new();
        headers.insert(HEADER, text.parse().unwrap());
        parse(&headers)
    }

    #[test]
    fn a_precondition_holds_while_one_object_has_all_selected_values() {
        let volume = |name: &str, state: &str| json!({"name": name, "tags": {"state": state}, "used": state.len()});
        let own = selection(&["name", "tags", "absent"]);
        let text = own.precondition(&own.objects(&volume("a", "old"))[0]);
        let (read, wanted) = parsed(&text).unwrap().remove(0);
        assert_eq!(read, own);
        let holds = |response: Value| !read.matches(&response, &wanted).is_empty();
        assert!(holds(json!({"name": "a", "tags": {"state": "old"}, "used": 9})));
        assert!(holds(json!({"items": [volume("b", "old"), volume("a", "old")]})));
        assert!(!holds(json!({"items": [volume("b", "old"), volume("a", "live")]})));
        assert!(!holds(json!({"items": []})) && !holds(Value::Null));
        assert_eq!(json!(selection(&["total"]).objects(&json!({"items": [], "total": 0}))), json!([{"total": 0}]));
    }

    #[test]
    fn a_path_can_name_the_list_within_its_answer() {
        let groups = Selection { path: "/ha#groups".to_owned(), ..selection(&["name"]) };
        let answer = json!({"name": "outer", "groups": [{"name": "a", "state": "running"}]});
        assert_eq!((groups.target().0, json!(groups.objects(&answer))), ("/ha", json!([{"name": "a"}])));
        assert!(groups.objects(&json!({"name": "a"})).is_empty());
    }

    #[test]
    fn a_malformed_precondition_is_never_ignored() {
        let good = selection(&["name"]).precondition(&Map::new());
        assert_eq!(parsed(&format!("{good}, {good}")).unwrap().len(), 2);
        assert!(parse(&HeaderMap::new()).unwrap().is_empty());
        for text in [String::new(), "null".to_owned(), format!("{good},"), [good.as_str(); 5].join(",")] {
            assert!(parsed(&text).is_err(), "{text}");
        }
    }
}
