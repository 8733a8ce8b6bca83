//! Each route that destroys more than it names, and its command.

use super::Scene;
use cairn_tests::process::{HANGS, poll};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The first needs a peer, so `clusters::succession` has it. The second needs days of samples, so a unit test has it.
const ELSEWHERE: [&str; 2] = ["POST /replications", "PATCH /metrics/retention"];

struct Case {
    route: &'static str,
    set_up: &'static str,
    /// The path and the body of a request, and the command that does the same.
    path: &'static str,
    body: Value,
    command: &'static str,
    /// A part of the listed loss.
    loss: &'static str,
    /// A command whose result, at this pointer, the operation changes.
    state: (&'static str, &'static str),
}

fn cases() -> Vec<Case> {
    let snapshots = "volume create v 1M --tag kept; policy create p --every 1d --keep last=9 --tag kept; policy run p; \
                     policy run p";
    let backups = "backup target create t %/t; backup policy create b --every 1d --keep last=9 --tag kept";
    let bucket = "s3 user create u; s3 bucket create full --owner u; s3 object upload full a/1 %/secret; \
                  s3 object upload full b/1 %/secret";
    let policy = |name| json!({"name": name, "every_seconds": 86_400, "keep": {"last": 1}, "tags": ["kept"]});
    let mut backup_policy = policy("b");
    backup_policy["target"] = json!("t");
    vec![
        Case {
            route: "PUT /policies/{name}",
            set_up: snapshots,
            path: "/policies/p",
            body: json!({"keep": {"last": 1}}),
            command: "policy set p --keep last=1",
            loss: "existing snapshot(s)",
            state: ("policy show p", "/policy"),
        },
        Case {
            route: "POST /policies",
            set_up: "policy set p --keep last=9; policy run p; policy run p; policy delete p",
            path: "/policies",
            body: policy("p"),
            command: "policy create p --every 1d --keep last=1 --tag kept",
            loss: "existing snapshot(s)",
            state: ("policy list", ""),
        },
        Case {
            route: "PUT /backup-policies/{name}",
            set_up: backups,
            path: "/backup-policies/b",
            body: json!({"keep": {"last": 1}}),
            command: "backup policy set b --keep last=1",
            loss: "existing backup(s)",
            state: ("backup policy show b", "/policy"),
        },
        Case {
            route: "POST /backup-policies",
            set_up: "backup policy set b --keep last=9; backup policy delete b",
            path: "/backup-policies",
            body: backup_policy,
            command: "backup policy create b --every 1d --keep last=1 --tag kept",
            loss: "existing backup(s)",
            state: ("backup policy list", ""),
        },
        Case {
            route: "PATCH /config",
            set_up: "config set mds.audit.retention=1h",
            path: "/config",
            body: json!({"values": {"mds.audit.kept": 1000}}),
            command: "config set mds.audit.kept=1k",
            loss: "audit events",
            state: ("config list", ""),
        },
        Case {
            route: "DELETE /s3/buckets/{name}/folder",
            set_up: bucket,
            path: "/s3/buckets/full/folder?prefix=a/",
            body: Value::Null,
            command: "s3 object delete full a --recursive",
            loss: "1 object(s)",
            state: ("s3 object list full", ""),
        },
        Case {
            route: "PUT /s3/buckets/{name}/lifecycle",
            set_up: "s3 bucket set-lifecycle full %/later",
            path: "/s3/buckets/full/lifecycle",
            body: json!({"rules": [{"expire_date": 86_400}]}),
            command: "s3 bucket set-lifecycle full %/past",
            loss: "1 object(s)",
            state: ("s3 bucket get-config full", "/lifecycle"),
        },
        Case {
            route: "DELETE /s3/buckets/{name}",
            set_up: "s3 bucket create doomed --owner u; s3 object upload doomed a %/secret",
            path: "/s3/buckets/doomed",
            body: Value::Null,
            command: "s3 bucket delete doomed",
            loss: "object",
            state: ("s3 bucket list", "/0/name"),
        },
        Case {
            route: "DELETE /projects/{name}",
            set_up: "project create leaving; volume create theirs 1M --project leaving",
            path: "/projects/leaving?purge=true",
            body: Value::Null,
            command: "project delete leaving --purge",
            loss: "1 x volume",
            state: ("project list", ""),
        },
    ]
}

fn check(scene: &Scene, case: &Case, confirms_by_command: bool) {
    let Case { route, path, body, command, loss, state: (show, pointer), .. } = case;
    let method = route.split(' ').next().unwrap();
    let text = (!body.is_null()).then(|| body.to_string());
    let send = |query: &str| scene.api.send(method, &format!("/api/v1{path}{query}"), text.as_deref());
    let state = || scene.json(show).pointer(pointer).unwrap().clone();
    let before = state();
    let problem = send("").expect(409);
    assert_eq!((&problem["code"], &problem["needs"]), (&json!("unconfirmed"), &json!("confirm")), "{route}");
    assert!(problem["destroys"][0].as_str().unwrap().contains(loss), "{route}: {problem}");
    let (code, message) = scene.error(command);
    assert!(code == "unconfirmed" && message.contains(loss) && message.ends_with("--yes"), "{command}: {message}");
    assert_eq!(state(), before, "{route}");
    if confirms_by_command {
        scene.done(&format!("{command} --yes"));
    } else {
        let reply = send(if path.contains('?') { "&confirm=true" } else { "?confirm=true" });
        assert!(reply.status < 300, "{route}: {}", reply.text);
    }
    assert_ne!(state(), before, "{route}");
}

#[test]
fn whatever_destroys_more_than_it_names_lists_that_and_waits_for_a_confirmation() {
    let scene = Scene::with_gateway();
    let document = scene.api.get("/openapi.json").expect(200);
    let mut declared = BTreeSet::new();
    for (path, operations) in document["paths"].as_object().unwrap() {
        for (method, operation) in operations.as_object().unwrap().iter().filter(|(method, _)| *method != "get") {
            if operation["x-cairn"]["destroys"].as_str().unwrap() == "more" {
                declared.insert(format!("{} {}", method.to_uppercase(), &path["/api/v1".len()..]));
            }
        }
    }
    let cases = cases();
    assert_eq!(declared, cases.iter().map(|case| case.route).chain(ELSEWHERE).map(str::to_owned).collect());
    scene.save("later", r#"[{"expire_days": 30}]"#);
    scene.save("past", r#"[{"expire_date": 86400}]"#);
    for (index, case) in cases.iter().enumerate() {
        scene.done(case.set_up);
        if case.route == "PUT /backup-policies/{name}" {
            poll("the policy has made three backups", HANGS, || {
                scene.done("backup policy run b");
                scene.json("backup list v").get(2).map(drop)
            });
        }
        if case.route == "PATCH /config" {
            let audited = || (0..130).for_each(|_| drop(scene.api.put("/kv?key=k", json!({"value": "v"})).expect(200)));
            std::thread::scope(|scope| (0..8).for_each(|_| drop(scope.spawn(audited))));
        }
        check(&scene, case, index % 2 == 0);
    }
    a_benchmark_writes_only_when_confirmed(&scene);
    object_lock_holds_against_an_administrator(&scene);
    the_directory_of_a_project_keeps_its_files(&scene);
    super::customers::a_purge_ends_one_customer_and_nothing_of_another(&scene);
}

fn a_benchmark_writes_only_when_confirmed(scene: &Scene) {
    let content = vec![7; 2 << 20];
    scene.save("disk", &content);
    scene.done("volume import %/disk db");
    assert_eq!(scene.error("bench --volume db --rw randrw").0, "unconfirmed");
    scene.done("bench --volume db --rw randread --runtime 1 --size 2M --raw-dir %; volume export db %/read");
    assert!(std::fs::read(scene.dir.path().join("read")).unwrap() == content);
}

fn object_lock_holds_against_an_administrator(scene: &Scene) {
    scene.done(
        "s3 bucket create held --owner u --versioned; s3 bucket set-object-lock held --yes; \
         s3 object upload held free %/secret; s3 object upload held ledger %/secret; \
         s3 object set held ledger --legal-hold",
    );
    assert!(scene.error("s3 bucket delete held --yes").1.contains("legal hold"));
    scene.api.delete("/s3/buckets/held?confirm=true").expect_problem(409, "refused");
    assert_eq!(scene.json("s3 object list held").as_array().unwrap().len(), 2);
    scene.done(
        "s3 object set held ledger --legal-hold=false; s3 object delete held free --yes; s3 bucket delete held --yes",
    );
    scene.done("s3 bucket create held --owner u");
    scene.api.delete("/s3/buckets/held").expect(204);
}

fn the_directory_of_a_project_keeps_its_files(scene: &Scene) {
    scene.done("project create acme --directory /projects/acme; directory create /projects/acme/invoices");
    for path in ["/projects", "/projects/acme"] {
        assert!(scene.error(&format!("directory delete -R {path} --yes")).1.contains("project acme"));
    }
    scene.done("directory show /projects/acme/invoices");
}
