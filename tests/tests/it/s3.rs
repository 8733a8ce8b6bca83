//! The S3 gateway. Buckets create volumes, so these tests do not use the shared cluster for them.

mod access;
mod billing;
mod encoding;
mod encryption;
mod failover;
mod feeds;
mod full;
mod http;
mod inputs;
mod management;
mod objects;
mod recovery;
mod sample;
mod secrets;
mod sharing;
mod splitting;
mod tools;
mod website;

use cairn_s3::signer::Signer;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{HANGS, poll};
use serde_json::Value;
use std::io::Read;

/// A gateway, and who talks to it.
#[derive(Clone)]
pub(crate) struct S3 {
    host: String,
    signer: Option<Signer>,
    agent: ureq::Agent,
}

pub(crate) struct Reply {
    status: u16,
    headers: ureq::http::HeaderMap,
    pub body: Vec<u8>,
}

impl Reply {
    fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().expect("ASCII"))
    }

    /// The content of all XML elements with this name.
    fn all(&self, name: &str) -> Vec<String> {
        let content = |rest: &str| rest.split(&format!("</{name}>")).next().map(str::to_owned);
        self.text().split(&format!("<{name}>")).skip(1).filter_map(content).collect()
    }

    #[track_caller]
    pub(crate) fn ok(self) -> Self {
        assert!((200..300).contains(&self.status), "{}: {}", self.status, self.text());
        self
    }

    #[track_caller]
    fn fails(self, status: u16, code: &str) {
        assert_eq!((self.status, self.all("Code")), (status, vec![code.to_owned()]), "{}", self.text());
    }
}

fn now_ms() -> u64 {
    cairn_env_real::clock::wall_ns() / 1_000_000
}

/// Bytes that differ from place to place and from seed to seed.
fn pattern(seed: u64, len: usize) -> Vec<u8> {
    let mut block = [0; 4099];
    block.iter_mut().zip(1_u64..).for_each(|(byte, n)| *byte = ((seed + 1).wrapping_mul(n * 0x9e37_79b9) >> 20) as u8);
    let mut bytes = block.repeat(len.div_ceil(block.len()));
    bytes.truncate(len);
    bytes
}

impl S3 {
    /// Creates the user `ann`, and starts a gateway with two shards that the cluster knows as `s3`.
    pub(crate) fn first(cluster: &mut Cluster) -> Self {
        Self::first_with(cluster, &[])
    }

    fn first_with(cluster: &mut Cluster, options: &[&str]) -> Self {
        let ann = Self::nobody().with_key(&cluster.json(&["s3", "user", "create", "ann"]).expect("create a user"));
        ann.start(cluster, "s3", &[&["--shards", "2"], options].concat())
    }

    /// A client of a gateway that something else runs. `user` is the output of `s3 user create`.
    pub fn at(host: &str, user: &Value) -> Self {
        Self::nobody().with_key(user).with_host(host.to_owned())
    }

    fn nobody() -> Self {
        let config = ureq::Agent::config_builder().http_status_as_error(false).proxy(None).timeout_global(Some(HANGS));
        Self { host: String::new(), signer: None, agent: config.build().new_agent() }
    }

    fn with_host(&self, host: String) -> Self {
        Self { host, ..self.clone() }
    }

    /// The body of the answer, if the request succeeded.
    pub fn attempt(&self, method: &str, target: &str, body: &[u8]) -> Option<Vec<u8>> {
        self.try_send(method, target, &[], body).ok().filter(|reply| reply.status == 200).map(|reply| reply.body)
    }

    /// Starts another gateway, which the cluster knows as `label`.
    pub(crate) fn start(&self, cluster: &mut Cluster, label: &str, options: &[&str]) -> Self {
        let host = format!("127.0.0.1:{}", cairn_testkit::reserve_port());
        cluster.run_by_hand(label, &[&["s3", "serve", "--listen", &host][..], options].concat());
        let other = self.with_host(host);
        poll("the gateway answers", HANGS, || other.try_send("GET", "/", &[], b"").ok());
        other
    }

    pub(crate) fn with_key(&self, created: &Value) -> Self {
        let text = |name: &str| created[name].as_str().expect(name).to_owned();
        Self { signer: Some(Signer { access_key: text("access_key"), secret_key: text("secret_key") }), ..self.clone() }
    }

    /// Takes the public access block off a bucket.
    fn allow_public(&self, bucket: &str) {
        self.delete(&format!("/{bucket}?publicAccessBlock")).ok();
    }

    fn anonymous(&self) -> Self {
        Self { signer: None, ..self.clone() }
    }

    fn sign(&self, method: &str, target: &str, headers: &[(&str, &str)], now_ms: u64) -> Vec<(String, String)> {
        match &self.signer {
            Some(signer) => signer.sign(method, &self.host, target, headers, now_ms),
            None => headers.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect(),
        }
    }

    fn send_signed(
        &self,
        method: &str,
        target: &str,
        headers: Vec<(String, String)>,
        body: &[u8],
    ) -> Result<Reply, ureq::Error> {
        let request = ureq::http::Request::builder().method(method).uri(format!("http://{}{target}", self.host));
        let request = headers.into_iter().fold(request, |request, (name, value)| request.header(name, value));
        let response = match method {
            "PUT" | "POST" => self.agent.run(request.body(body)?)?,
            _ => self.agent.run(request.body(())?)?,
        };
        let (head, content) = response.into_parts();
        let mut body = Vec::new();
        content.into_reader().read_to_end(&mut body)?;
        Ok(Reply { status: head.status.as_u16(), headers: head.headers, body })
    }

    fn try_send(
        &self,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<Reply, ureq::Error> {
        // The gateway closes a connection when it refuses a request before its body, so none is used twice.
        let mut headers = self.sign(method, target, headers, now_ms());
        headers.push(("connection".into(), "close".into()));
        self.send_signed(method, target, headers, body)
    }

    #[track_caller]
    pub fn send(&self, method: &str, target: &str, headers: &[(&str, &str)], body: impl AsRef<[u8]>) -> Reply {
        self.try_send(method, target, headers, body.as_ref()).expect("the gateway answers")
    }

    #[track_caller]
    pub(crate) fn put(&self, target: &str, body: impl AsRef<[u8]>) -> Reply {
        self.send("PUT", target, &[], body)
    }

    #[track_caller]
    pub fn get(&self, target: &str) -> Reply {
        self.send("GET", target, &[], "")
    }

    #[track_caller]
    pub(crate) fn delete(&self, target: &str) -> Reply {
        self.send("DELETE", target, &[], "")
    }
}

fn s3_volumes(cluster: &Cluster) -> Vec<String> {
    let listed = cluster.cairn(&["volume", "list", "--all"]).must_succeed("volume list");
    listed.split_whitespace().filter(|word| word.starts_with(".cairn-s3-")).map(str::to_owned).collect()
}
