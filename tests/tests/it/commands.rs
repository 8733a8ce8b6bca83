//! What all commands and routes share: confirmations, `set`, `--if-not-exists`, error codes, and ambiguous input.

mod creation;
mod customers;
mod destruction;
mod imports;
mod settings;

use cairn_tests::api::Api;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS, Outcome, poll};
use serde_json::Value;

/// A cluster with an S3 gateway, in whose lines `%` is a directory of the test and `''` an empty word.
struct Scene {
    cluster: Cluster,
    api: Api,
    dir: tempfile::TempDir,
}

impl Scene {
    fn of(cluster: Cluster) -> Self {
        let scene = Self { api: Api::of(&cluster), cluster, dir: tempfile::tempdir().unwrap() };
        scene.save("secret", "a secret of more than thirty-two bytes\n");
        scene
    }

    fn with_gateway() -> Self {
        let mut cluster = Cluster::start(4 * HANGS);
        let listen = format!("127.0.0.1:{}", cairn_testkit::reserve_port());
        cluster.run_by_hand("s3", &["s3", "serve", "--listen", &listen]);
        let scene = Self::of(cluster);
        poll("the gateway runs", HANGS, || scene.json("s3 status")["gateways"].get(0).map(drop));
        scene
    }

    fn save(&self, name: &str, content: impl AsRef<[u8]>) {
        std::fs::write(self.dir.path().join(name), content).unwrap();
    }

    fn run(&self, line: &str) -> Outcome {
        let line = line.replace('%', self.dir.path().to_str().unwrap());
        let words = line.split(' ').map(|word| if word == "''" { "" } else { word });
        process::run_verb(self.cluster.command(process::binary()).args(words), "")
    }

    #[track_caller]
    fn done(&self, lines: &str) {
        for line in lines.split("; ") {
            self.run(line).must_succeed(line);
        }
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.run(&format!("-o json {line}")).must_succeed(line)).unwrap()
    }

    /// The code and the message of a line that fails.
    #[track_caller]
    fn error(&self, line: &str) -> (String, String) {
        let outcome = self.run(&format!("-o json {line}"));
        let error = &serde_json::from_str::<Value>(&outcome.stdout).unwrap()["error"];
        let text = |field: &str| error[field].as_str().unwrap_or_else(|| panic!("{line}: {outcome:?}")).to_owned();
        (text("code"), text("message"))
    }
}

#[test]
fn an_error_has_the_code_of_the_api() {
    let scene = Scene::of(Cluster::shared());
    scene.done("volume create coded 1M; kv create coded 1; directory create /coded");
    for (line, code) in [
        ("volume create coded 1M", "exists"),
        ("kv create coded 2", "exists"),
        ("directory create /coded", "exists"),
        ("volume show uncoded", "not_found"),
        ("snapshot delete coded@none", "not_found"),
        ("token show none", "not_found"),
        ("agent show none", "not_found"),
        ("file show /coded/none", "not_found"),
        ("volume delete coded", "unconfirmed"),
        ("volume resize coded 4K", "unconfirmed"),
        ("volume delete demo --yes", "in_use"),
        ("volume delete coded --keep-for 30", "invalid"),
        ("config set gen.trash_retention=7", "invalid"),
        ("project create coded --quota 10", "invalid"),
        ("volume set coded tier=0 tier=1", "invalid"),
    ] {
        assert_eq!(scene.error(line).0, code, "{line}");
    }
    assert_eq!(scene.api.post("/directories", serde_json::json!({"path": "/coded"})).json()["code"], "exists");
}

#[test]
fn a_body_may_have_a_byte_order_mark_but_no_field_twice() {
    let cluster = Cluster::shared();
    let api = Api::of(&cluster);
    let create = |body: &str| api.send("POST", "/api/v1/volumes", Some(body));
    let twice = create(r#"{"name": "marked", "size": 4096, "tags": {"a": "1", "a": "2"}}"#);
    assert!(twice.expect_problem(400, "invalid").contains("duplicate field `a`"));
    create("\u{feff}{\"name\": \"marked\", \"size\": 4096}\r\n").expect(201);
}
