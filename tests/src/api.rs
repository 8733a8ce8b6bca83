//! A client of the REST API.

use crate::cluster::Cluster;
use crate::process::{HANGS, poll};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader};
use ureq::http::{HeaderMap, Request};

/// The address of an instance, and the headers that each request carries.
#[derive(Clone, Debug)]
pub struct Api {
    /// Has the form `http://127.0.0.1:PORT`.
    pub url: String,
    headers: Vec<(String, String)>,
}

#[derive(Debug)]
pub struct Reply {
    pub status: u16,
    pub headers: HeaderMap,
    pub text: String,
}

/// A stream of server-sent events.
pub struct EventStream {
    lines: std::io::Lines<BufReader<ureq::BodyReader<'static>>>,
    last_id: String,
}

#[derive(Clone, Debug, PartialEq)]
pub struct ServerEvent {
    /// The last id up to this event.
    pub id: String,
    pub name: String,
    pub data: Value,
}

impl Api {
    /// The instance that quickstart has started, with its admin token.
    pub fn of(cluster: &Cluster) -> Self {
        Self::of_dir(cluster.dir())
    }

    /// The same for the directory of a quickstart.
    pub fn of_dir(dir: &std::path::Path) -> Self {
        let read = |name| std::fs::read_to_string(dir.join(name)).expect("read a file of quickstart");
        let state: Value = read("quickstart.json").parse().expect("quickstart.json is JSON");
        let url = format!("http://127.0.0.1:{}", state["api_port"]);
        Self { url, headers: Vec::new() }.with_token(read("etc/api-token").trim())
    }

    /// The instance at `IP:PORT`, without credentials.
    pub fn at_address(addr: &str) -> Self {
        Self { url: format!("http://{addr}"), headers: Vec::new() }
    }

    /// Starts a further instance, which [`Cluster::kill`] knows as `label`.
    pub fn start(cluster: &mut Cluster, label: &str) -> Self {
        let addr = format!("127.0.0.1:{}", cairn_testkit::reserve_port());
        cluster.run_by_hand(label, &["mgmt", "--listen", &addr]);
        poll("the instance listens", HANGS, || std::net::TcpStream::connect(&addr).ok());
        Self { url: format!("http://{addr}"), ..Self::of(cluster) }
    }

    /// The same instance without credentials.
    pub fn anonymous(&self) -> Self {
        Self { url: self.url.clone(), headers: Vec::new() }
    }

    /// The same credentials at another instance.
    pub fn at(&self, other: &Self) -> Self {
        Self { url: other.url.clone(), ..self.clone() }
    }

    /// The same instance with another token.
    pub fn with_token(&self, token: &str) -> Self {
        self.anonymous().with_header("authorization", &format!("Bearer {token}"))
    }

    /// The same instance with a new token of this role.
    pub fn with_role(&self, role: &str) -> Self {
        let created = self.post("/tokens", json!({"name": "test", "role": role})).expect(201);
        self.with_token(created["token"].as_str().expect("a token"))
    }

    /// The same with one more header.
    pub fn with_header(&self, name: &str, value: &str) -> Self {
        let mut api = self.clone();
        api.headers.push((name.to_owned(), value.to_owned()));
        api
    }

    fn open(&self, method: &str, path: &str, body: Option<&str>) -> ureq::http::Response<ureq::Body> {
        let config = ureq::Agent::config_builder().http_status_as_error(false).proxy(None).timeout_global(Some(HANGS));
        let agent = config.build().new_agent();
        let request = Request::builder().method(method).uri(format!("{}{path}", self.url));
        let request = self.headers.iter().fold(request, |request, (name, value)| request.header(name, value));
        let response = match body {
            Some(body) => agent.run(request.header("content-type", "application/json").body(body).expect("a request")),
            None => agent.run(request.body(()).expect("a request")),
        };
        response.unwrap_or_else(|error| panic!("{method} {path}: {error}"))
    }

    /// Sends a request; `path` starts at the root.
    pub fn send(&self, method: &str, path: &str, body: Option<&str>) -> Reply {
        let (parts, mut body) = self.open(method, path, body).into_parts();
        Reply { status: parts.status.as_u16(), headers: parts.headers, text: body.read_to_string().expect("the body") }
    }

    /// GET of a path from the root, such as `/metrics`.
    pub fn get_root(&self, path: &str) -> Reply {
        self.send("GET", path, None)
    }

    /// GET. Here and below, `path` starts after `/api/v1`.
    pub fn get(&self, path: &str) -> Reply {
        self.send("GET", &format!("/api/v1{path}"), None)
    }

    pub fn post(&self, path: &str, body: Value) -> Reply {
        self.send("POST", &format!("/api/v1{path}"), Some(&body.to_string()))
    }

    pub fn put(&self, path: &str, body: Value) -> Reply {
        self.send("PUT", &format!("/api/v1{path}"), Some(&body.to_string()))
    }

    pub fn patch(&self, path: &str, body: Value) -> Reply {
        self.send("PATCH", &format!("/api/v1{path}"), Some(&body.to_string()))
    }

    pub fn delete(&self, path: &str) -> Reply {
        self.send("DELETE", &format!("/api/v1{path}"), None)
    }

    /// The items of all pages of a list.
    pub fn list(&self, path: &str) -> Vec<Value> {
        let mut all = Vec::new();
        let mut cursor = String::new();
        loop {
            let page =
                self.get(&format!("{path}{}cursor={cursor}", if path.contains('?') { '&' } else { '?' })).expect(200);
            all.extend(page["items"].as_array().expect("a page has items").iter().cloned());
            match page["next_cursor"].as_str() {
                Some(next) => cursor = next.to_owned(),
                None => return all,
            }
        }
    }

    /// Opens a stream. It reports every change that is made after this returns.
    pub fn stream(&self, path: &str) -> EventStream {
        let response = self.open("GET", &format!("/api/v1{path}"), None);
        assert_eq!(response.status(), 200, "GET {path}");
        EventStream { lines: BufReader::new(response.into_body().into_reader()).lines(), last_id: String::new() }
    }
}

impl Reply {
    /// The body as JSON; null when it is empty.
    pub fn json(&self) -> Value {
        if self.text.is_empty() {
            Value::Null
        } else {
            self.text.parse().unwrap_or_else(|_| panic!("not JSON: {self:?}"))
        }
    }

    /// The body as JSON, after checking the status.
    #[track_caller]
    pub fn expect(&self, status: u16) -> Value {
        assert_eq!(self.status, status, "{}", self.text);
        self.json()
    }

    /// Checks that it is a problem with this status and code, and returns its detail.
    #[track_caller]
    pub fn expect_problem(&self, status: u16, code: &str) -> String {
        let problem = self.expect(status);
        assert_eq!(self.header("content-type"), "application/problem+json");
        assert_eq!((&problem["status"], &problem["code"]), (&json!(status), &json!(code)), "{problem}");
        problem["detail"].as_str().expect("a problem has a detail").to_owned()
    }

    /// The value of a header; empty when it is absent.
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }
}

impl EventStream {
    /// The next event; `None` when the server has ended the stream.
    pub fn next_event(&mut self) -> Option<ServerEvent> {
        let mut name = "message".to_owned();
        let mut data = None;
        loop {
            let line = self.lines.next()?.expect("the stream delivers an event or ends");
            match line.split_once(':').map(|(field, value)| (field, value.trim_start())) {
                Some(("id", id)) => self.last_id = id.to_owned(),
                Some(("event", event)) => name = event.to_owned(),
                Some(("data", text)) => data = Some(text.parse().expect("the data is JSON")),
                Some(_) => {}
                None => {
                    if let Some(data) = data.take() {
                        return Some(ServerEvent { id: self.last_id.clone(), name, data });
                    }
                }
            }
        }
    }

    /// The events up to and including the first that `is_last` accepts.
    pub fn until(&mut self, is_last: impl Fn(&ServerEvent) -> bool) -> Vec<ServerEvent> {
        let mut events: Vec<ServerEvent> = Vec::new();
        while !events.last().is_some_and(&is_last) {
            events.push(self.next_event().expect("the stream goes on"));
        }
        events
    }
}
