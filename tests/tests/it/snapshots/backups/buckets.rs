//! Backups of buckets.

use super::*;
use crate::s3::S3;

fn restore_parts(cluster: &Cluster, s3: &S3) {
    let current = |target: &str| s3.attempt("GET", target, b"").expect(target);
    s3.put("/docs/twice", "third").ok();
    refused(cluster, "backup restore bucket/docs", 1, "bucket docs exists");
    refused(cluster, "backup restore bucket/docs --key twice", 1, "stay without --overwrite");
    assert_eq!(current("/docs/twice"), b"third");
    let admin = Api::of(cluster);
    let names_key = |api: &Api| api.get("/jobs").expect(200).to_string().contains("twice");
    assert!(names_key(&admin) && json(cluster, "job list").to_string().contains("twice"));
    assert!(!names_key(&admin.with_role("operator")));
    let events = done(cluster, "get-event");
    assert!(events.contains("--key (hidden)") && !events.contains("twice"), "{events}");
    done(cluster, "backup restore bucket/docs --key twice --overwrite");
    assert_eq!(current("/docs/twice"), b"second");

    done(cluster, "backup restore bucket/docs --prefix a/ --name part");
    assert_eq!(current("/part/a/tagged"), b"x,y");
    assert_eq!(s3.attempt("GET", "/part/twice", b""), None);
}

fn restore_into_guarded_bucket(cluster: &Cluster) {
    done(cluster, "s3 bucket create unlocked --owner ann");
    refused(cluster, "backup restore bucket/docs --key locked --name unlocked", 1, "has no object lock");
    done(cluster, "s3 bucket create guarded --owner ann");
    done(cluster, "s3 bucket set-encryption guarded AES256");
    done(cluster, "backup restore bucket/docs --key twice --name guarded");
    assert!(done(cluster, "s3 object show guarded twice").contains("AES256"));
    done(cluster, "s3 bucket create small --owner ann --max-objects 1");
    refused(cluster, "backup restore bucket/docs --prefix a/ --name small", 1, "the quota of the bucket");
}

/// An agent sends the configuration unasked, and a user comes back from it as it was.
fn check_configuration(cluster: &Cluster, target: &Path) {
    let secret = secret_file(cluster);
    refused(cluster, "backup configuration save", 1, "needs a key");
    done(cluster, &format!("key create main --file {secret}"));
    done(cluster, "backup target set nas --encrypt main");
    let states = || {
        let all = Api::of(cluster).list("/backup-coverage");
        Vec::from_iter(all.iter().map(|item| format!("{} {}", text(&item["kind"]), text(&item["state"]))))
    };
    poll("the agent has saved it", HANGS, || states().contains(&"configuration covered".to_owned()).then_some(()));
    assert!(states().contains(&"bucket uncovered".to_owned()));
    for line in [
        "user create leaver",
        "key create leaver --read-only",
        "user disable leaver",
        "set --add-website-host *.web.test",
    ] {
        done(cluster, &format!("s3 {line}"));
    }
    let user = json(cluster, "s3 user show leaver");
    let id = text(&json(cluster, "backup configuration save")["id"]);
    done(cluster, "s3 user delete leaver");
    done(cluster, "s3 set --remove-website-host *.web.test");
    let recover = format!("backup recover-site {} --key-file {secret} --configuration {id}", target.display());
    refused(cluster, &recover, 1, "this cluster holds data");
    done(cluster, &format!("{recover} --force --skip data"));
    assert_eq!(json(cluster, "s3 user show leaver"), user);
    assert_eq!(json(cluster, "s3 status")["website_hosts"][0], "*.web.test");
}

fn back_up_new_metadata(cluster: &Cluster, s3: &S3) {
    let body = S3::sample_parts().concat();
    s3.put("/plain", "").ok();
    s3.put("/plain/large", body.clone()).ok();
    back_up(cluster, "--bucket plain");
    let copy = [("x-amz-copy-source", "/plain/large"), ("x-amz-metadata-directive", "REPLACE"), ("x-amz-meta-a", "b")];
    s3.send("PUT", "/plain/large", &copy, "").ok();
    let second = back_up(cluster, "--bucket plain");
    assert!(second.1 < 16 * KIB, "{second:?}");
    done(cluster, "backup restore bucket/plain --name touched");
    let restored = s3.get("/touched/large");
    assert!(restored.header("x-amz-meta-a") == "b" && restored.body == body);
}

#[test]
fn a_bucket_comes_back_with_its_versions_locks_and_settings() {
    let (mut cluster, dir) = with_directory();
    let s3 = S3::first(&mut cluster);
    s3.create_sample("docs");
    done(&cluster, "s3 bucket set docs --max-objects 1000");
    let first = back_up(&cluster, "--bucket docs");
    assert!(first.1 > 5 * MIB, "{first:?}");

    s3.put("/docs/new", "later").ok();
    s3.set_tag("/docs/parts", "legal");
    let second = back_up(&cluster, "--bucket docs");
    let wanted = s3.describe("docs");
    assert!(second.1 < 16 * KIB, "{second:?}");
    done(&cluster, &format!("backup delete {}", first.0));
    done(&cluster, "backup restore bucket/docs --name copy");
    assert_eq!(s3.describe("copy"), wanted);
    s3.check_restored_sample("copy");
    let [original, copy] = ["docs", "copy"].map(|name| json(&cluster, &format!("s3 bucket show {name}")));
    assert_eq!((&copy["owner"], &copy["quota"]), (&json!("ann"), &original["quota"]));
    restore_parts(&cluster, &s3);
    restore_into_guarded_bucket(&cluster);

    let listed = json(&cluster, "backup ls bucket/docs gone");
    let kinds = Value::from_iter(listed.as_array().expect("a list").iter().map(|it| it["kind"].clone()));
    assert_eq!(kinds, json!(["delete_marker", "object"]));
    let hidden = format!("gone --version-id {}", text(&listed[1]["version_id"]));
    for (key, content) in [(hidden.as_str(), b"hidden".to_vec()), ("parts", S3::sample_parts().concat())] {
        let file = cluster.beside(&content.len().to_string());
        done(&cluster, &format!("backup extract {} bucket/docs {} --key {key}", dir.display(), file.display()));
        assert!(std::fs::read(file).expect("read") == content, "{key}");
    }
    done(&cluster, &format!("backup delete {}", second.0));
    assert_eq!(Vec::from_iter(files(&dir).into_keys()), [dir.join("cairn-backups.json")]);
    check_configuration(&cluster, &dir);
    back_up_new_metadata(&cluster, &s3);
}
