//! Each `set` changes the field that it is given, and no other.

use super::Scene;
use serde_json::{Value, json};

/// A thing with no setting at its default, and each option of its `set` with the field that it changes.
struct Noun {
    create: &'static str,
    set: &'static str,
    show: &'static str,
    /// Each is `FIELD OPTION…`. The field is a JSON pointer.
    changes: &'static [&'static str],
}

const NOUNS: [Noun; 14] = [
    Noun {
        create: "volume create v 1M --replicas 2:1 --iops-limit 5k --bandwidth-limit 9M --tag a=1 --tag b=2",
        set: "volume set v",
        show: "volume show v",
        changes: &["/iops_limit iops-limit=1.5k", "/bandwidth_limit bandwidth-limit=none", "/tags/a tag.a=3"],
    },
    Noun {
        create: "template create gold replicas=2:1 tier=1 iops-limit=5k burst-seconds=2m",
        set: "template set gold",
        show: "template show gold",
        changes: &["/replicas replicas=3:2", "/tier tier=0", "/iops_limit iops-limit=6k"],
    },
    Noun {
        create: "policy create p --keep daily=2 --every 1d --at 2:30 --time-zone Asia/Tokyo --tag x --template gold --freeze",
        set: "policy set p",
        show: "policy show p",
        changes: &[
            "/policy/keep --keep daily=3",
            "/policy/every_seconds --every 12h",
            "/policy/at --at 03:00",
            "/policy/time_zone --time-zone UTC",
            "/policy/tags --tag y",
            "/policy/templates --template ''",
            "/policy/freeze --freeze=false",
        ],
    },
    Noun {
        create: "key create k --file %/secret; backup target create t %/t --encrypt k --bandwidth-limit 9M --metadata",
        set: "backup target set t",
        show: "backup target show t",
        changes: &["/bandwidth_limit --bandwidth-limit 8M", "/metadata --metadata=false"],
    },
    Noun {
        create: "backup policy create b --keep daily=2 --at 02:30 --tag x --full-every 5 --verify-every 7d",
        set: "backup policy set b",
        show: "backup policy show b",
        changes: &["/policy/keep --keep daily=3", "/policy/full_every --full-every 6", "/policy/tags --tag y"],
    },
    Noun {
        create: "directory create /d --mode 750 --quota-bytes 1G --quota-files 2k",
        set: "directory set /d",
        show: "directory show /d",
        changes: &["/quota/quota_files quota-files=3k", "/quota/quota_bytes quota-bytes=none"],
    },
    Noun {
        create: "nfs export create /d --network 10.0.0.0/8 --read-only --no-root-squash --any-port",
        set: "nfs export set /d",
        show: "nfs export show /d",
        changes: &[
            "/networks --network 127.0.0.1",
            "/privileged_ports --any-port=false",
            "/root_squash --no-root-squash=false",
            "/read_only --read-only=false",
        ],
    },
    Noun {
        create: "s3 user create u --max-size 1G --max-objects 2k; s3 user set u --request-limit 2k --bandwidth-limit 9M",
        set: "s3 user set u",
        show: "s3 user show u",
        changes: &[
            "/quota/bytes --max-size none",
            "/limits/requests --request-limit none",
            "/quota/objects --max-objects 1",
        ],
    },
    Noun {
        create: "s3 bucket create docs --owner u --max-size 1G --max-objects 2k",
        set: "s3 bucket set docs",
        show: "s3 bucket show docs",
        changes: &["/quota/objects --max-objects 3k", "/quota/bytes --max-size none"],
    },
    Noun {
        create: "project create acme --quota 1G --key k --template gold",
        set: "project set acme",
        show: "project show acme",
        changes: &["/quota --quota none", "/keys --key ''", "/templates --template ''"],
    },
    Noun {
        create: "iscsi account create -u chap --secret-file %/secret; iscsi create --name i --user chap --allow 10.0.0.1",
        set: "iscsi set --target i",
        show: "iscsi show --target i",
        changes: &["/allow --allow 10.0.0.2"],
    },
    Noun {
        create: "nvme create n --host nqn.2014-08.org.example:a",
        set: "nvme set n",
        show: "nvme show n",
        changes: &["/hosts --hosts nqn.2014-08.org.example:b"],
    },
    Noun {
        create: "alert channel create c mail --server 127.0.0.1 --port 9 --security none --from a@example.org \
                 --to b@example.org --min-severity critical --enabled false",
        set: "alert channel set c",
        show: "alert channel show c",
        changes: &["/port --port 19", "/to --to c@example.org", "/min_severity --min-severity warning"],
    },
    Noun {
        create: "config set mds.audit.retention=100d gen.trash_retention=9d",
        set: "config set",
        show: "config list",
        changes: &["/gen.trash_retention gen.trash_retention=10d"],
    },
];

/// Requires that `change` changes the `field` of what `show` prints, and nothing else.
#[track_caller]
fn check(scene: &Scene, show: &str, field: &str, change: impl FnOnce()) {
    let split = || {
        let mut all = scene.json(show);
        // These follow from the settings, or from the time.
        for name in ["destination", "effective_limits", "next_run_ns", "status"] {
            all.as_object_mut().unwrap().remove(name);
        }
        let (parent, name) = field.rsplit_once('/').unwrap();
        (all.pointer_mut(parent).and_then(Value::as_object_mut).unwrap().remove(name), all)
    };
    let (old, others) = split();
    change();
    let (new, others_now) = split();
    assert_eq!(others_now, others, "{show}: {field}");
    assert_ne!(new, old, "{show}: {field}");
}

#[test]
fn set_changes_only_the_field_that_it_names() {
    let scene = Scene::of(cairn_tests::cluster::Cluster::start(4 * super::HANGS));
    for Noun { create, set, show, changes } in NOUNS {
        scene.done(create);
        for (field, option) in changes.iter().map(|change| change.split_once(' ').unwrap()) {
            check(&scene, show, field, || scene.done(&format!("{set} {option}")));
        }
    }
    let export = format!("/nfs/exports/{}", scene.json("nfs export show /d")["id"].as_str().unwrap());
    for (method, path, show, field, value) in [
        ("PUT", "/policies/p", "policy show p", "/policy/tags", json!(["z"])),
        ("PUT", "/policies/p", "policy show p", "/policy/at", Value::Null),
        ("PUT", "/backup-policies/b", "backup policy show b", "/policy/full_every", json!(7)),
        ("PUT", "/backup-targets/t", "backup target show t", "/metadata", json!(true)),
        ("PATCH", &export, "nfs export show /d", "/read_only", json!(true)),
        ("PATCH", "/directories?path=/d", "directory show /d", "/quota/quota_bytes", json!(1 << 30)),
        ("PATCH", "/volumes/v", "volume show v", "/iops_limit", json!(100)),
        ("PATCH", "/templates/gold", "template show gold", "/tier", json!(2)),
        ("PATCH", "/projects/acme", "project show acme", "/quota", json!(1 << 30)),
    ] {
        let body = json!({field.rsplit('/').next().unwrap(): value}).to_string();
        check(&scene, show, field, || drop(scene.api.send(method, &format!("/api/v1{path}"), Some(&body)).expect(200)));
    }
}
