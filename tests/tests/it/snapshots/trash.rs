//! The trash, protected snapshots, and the rollback that keeps what it replaces.

use super::{Disk, KIB, MIB, check, done, json, refused, snapshot_names};
use cairn_service::{Batch, Handle, Record};
use cairn_tests::api::Api;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{HANGS, poll};
use cairn_types::LayerId;
use cairn_wire::mds::MdsRequest;
use cairn_wire::mds::layers::LayerRequest;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

#[derive(Serialize, Deserialize)]
struct Raw(Value);

impl Record for Raw {}

/// The `field` of each item of a list.
fn column(cluster: &Cluster, line: &str, field: &str) -> Vec<Value> {
    json(cluster, line).as_array().expect("a list").iter().map(|it| it[field].clone()).collect()
}

fn trashed(cluster: &Cluster) -> Vec<Value> {
    column(cluster, "volume trash", "name")
}

fn with_handle<T>(cluster: &Cluster, work: impl AsyncFnOnce(&Handle) -> T) -> T {
    let handle = Handle::spawn(cluster.client_config()).expect("connect");
    let value = tokio::runtime::Builder::new_current_thread().build().expect("a runtime").block_on(work(&handle));
    handle.shutdown().expect("close");
    value
}

#[test]
fn a_volume_in_the_trash_is_out_of_reach_and_comes_back_whole() {
    let mut cluster = Cluster::start(HANGS);
    let secret = cluster.beside("secret");
    std::fs::write(&secret, "x".repeat(40)).expect("write a secret");
    done(&cluster, &format!("key create main --file {}", secret.display()));
    done(&cluster, "volume create vm 4M --encrypt main --chunk-size 1M --tag owner=ann --iops-limit 9000");
    let mut disk = Disk::open(&mut cluster, "vm", &vec![0; 4 * MIB]);
    disk.write(0, MIB);
    let early = disk.snapshot(&cluster, "early");
    disk.write(512 * KIB, MIB);
    refused(&cluster, "volume delete vm --trash", 1, "is in use");
    let content = disk.close(&mut cluster);
    done(&cluster, "volume clone vm@early clone");
    done(&cluster, "iscsi create -n web");
    done(&cluster, "iscsi lun-add -t web --volume clone");
    refused(&cluster, "volume delete clone --trash", 1, "is an iSCSI LUN");
    let before = json(&cluster, "volume info vm --brief");
    let usage = json(&cluster, "usage --tag owner");
    let id = before["id"].to_string();

    done(&cluster, "volume delete vm --trash");
    let entry = json(&cluster, "volume trash")[0].clone();
    assert_eq!(json!([entry["name"], entry["snapshots"], entry["state"]]), json!(["vm", 1, "kept"]));
    assert!((600_000..=604_800).contains(&entry["seconds_left"].as_u64().expect("a number")), "{entry}");
    assert_eq!(column(&cluster, "volume list --all", "name"), ["clone", "demo"]);
    assert_eq!(json(&cluster, "snapshot list"), json!([]));
    assert_eq!(json(&cluster, "usage --tag owner"), usage, "it still uses its space");
    let serve = format!("nbd serve --no-tcp --unix {}", cluster.beside("nbd.sock").display());
    let uses = format!(
        "{serve} {id}, {serve} {id}@early, snapshot create {id} late, snapshot delete {id}@early, volume clone \
         {id}@early b, volume rollback {id}@early -y, volume resize {id} 8M, volume set {id} tier=1, volume rename \
         {id} b, volume delete {id} --snapshots -y, iscsi lun-add -t web --volume {id}"
    );
    uses.split(", ").for_each(|line| refused(&cluster, line, 1, &format!("`cairn volume restore {id}`")));
    refused(&cluster, "volume rename clone .cairn-trash-1", 2, "reserved for the trash");
    done(&cluster, "policy create owned --every 300d --keep last=1 --tag owner=ann");
    done(&cluster, "policy run owned");
    done(&cluster, "policy delete owned");
    check(&mut cluster, "clone", &early);

    let second = json(&cluster, "volume create vm 1M")["id"].to_string();
    refused(&cluster, "volume restore vm", 1, "another volume is named vm");
    done(&cluster, "volume delete vm --keep-for 2d");
    refused(&cluster, "volume restore vm", 1, &format!("2 volumes named vm; give one by its id: {second} (deleted"));
    refused(&cluster, "volume purge vm -y", 1, "2 volumes named vm");
    assert_eq!(json(&cluster, &format!("volume restore {second} other"))["name"], "other");
    assert_eq!(json(&cluster, "volume restore vm"), before);
    assert_eq!(snapshot_names(&cluster, "vm"), ["early"]);
    check(&mut cluster, "vm", &content);

    done(&cluster, "volume rollback vm@early --keep-as replaced");
    check(&mut cluster, "vm@replaced", &content);
    let disk = Disk::open(&mut cluster, "vm", &early);
    refused(&cluster, "volume rollback vm@replaced --keep", 1, "is in use");
    disk.close(&mut cluster);
    refused(&cluster, "volume rollback vm@replaced --keep-as early", 1, "exists");
    check(&mut cluster, "vm", &early);
    done(&cluster, "volume rollback vm@replaced --keep");
    let names = snapshot_names(&cluster, "vm");
    assert!(names.len() == 3 && names[2].starts_with("before-rollback-2"), "{names:?}");

    done(&cluster, "set-config gen.trash_retention=1h");
    refused(&cluster, "volume delete vm", 1, "after 1 h in the trash; confirm with --yes");
    refused(&cluster, "volume delete vm --keep-for 0", 2, "1 second to 3650 days");
    done(&cluster, "volume delete vm -y");
    done(&cluster, "volume delete other --no-trash -y");
    assert_eq!(trashed(&cluster), ["vm"]);
    refused(&cluster, "volume purge vm", 1, "confirm with --yes");
    done(&cluster, "volume purge --all -y");
    refused(&cluster, "volume restore vm", 1, "the trash has no volume `vm`");
    refused(&cluster, &format!("volume info {id}"), 1, "does not exist");
    check(&mut cluster, "clone", &early);
}

#[test]
fn the_trash_expires_through_interruptions_and_spares_what_is_protected() {
    let cluster = Cluster::start(HANGS);
    let create = |name: &str| {
        let id = json(&cluster, &format!("volume create {name} 1M --chunk-size 1M"))["id"].to_string();
        done(&cluster, &format!("snapshot create {name} s"));
        id
    };
    let [kept, half, live, _] = ["kept", "half", "live", "plain"].map(create);
    done(&cluster, "set-config mds.recovery.hold=1");
    for name in ["kept", "half", "plain"] {
        done(&cluster, &format!("volume delete {name} --keep-for 1s"));
    }
    done(&cluster, &format!("snapshot protect {kept}@s"));
    // What a purge leaves that is killed after its first step, and a deletion or a restore between its two steps.
    let record = Raw(json!({"name": "live", "deleted_ns": 1, "expires_ns": 2}));
    let left = Batch::new().put(format!("volume-purge/{half}"), &Raw(json!({}))).put(format!("trash/{live}"), &record);
    with_handle(&cluster, async |handle| handle.store().commit(left).await).expect("commit");
    poll("their time is up", HANGS, || (column(&cluster, "volume trash", "seconds_left") == [0, 0, 0]).then_some(()));
    assert_eq!(column(&cluster, "volume trash", "state"), ["protected", "purging", "kept"]);
    refused(&cluster, "volume restore half", 1, "is being purged");
    refused(&cluster, &format!("snapshot protect {half}@s"), 1, "is being purged");

    refused(&cluster, "set-config mds.recovery.hold=0", 1, "volume plain in the trash");
    done(&cluster, "set-config mds.recovery.hold=0 --yes");
    poll("the others are purged", HANGS, || (trashed(&cluster) == ["kept"]).then_some(()));
    refused(&cluster, "volume purge kept -y", 1, &format!("`cairn snapshot unprotect .cairn-trash-{kept}@s`"));
    done(&cluster, &format!("snapshot unprotect .cairn-trash-{kept}@s"));
    let count = |prefix| with_handle(&cluster, async |it| it.store().list::<Raw>(prefix).await).expect("list").len();
    poll("no record is left", HANGS, || (count("trash/") == 0).then_some(()));
    assert_eq!(["volume-purge/", "snapshot-protection/"].map(count), [0, 0]);
    assert_eq!(column(&cluster, "volume list", "name"), ["demo", "live"]);
    assert_eq!(column(&cluster, "snapshot list", "volume"), ["live"]);
    assert_eq!(done(&cluster, "get-event --code VOL-1003").matches("was purged from the trash").count(), 3);
}

#[test]
fn a_protected_snapshot_outlasts_every_way_to_delete_it() {
    let cluster = Cluster::start(HANGS);
    let api = Api::of(&cluster).with_role("operator");
    done(&cluster, "volume create guarded 1M --chunk-size 1M --tag guarded");
    done(&cluster, "snapshot create guarded base");
    done(&cluster, "policy create guarded --every 300d --keep last=1 --tag guarded");
    poll("the policy has run", HANGS, || (!json(&cluster, "policy info guarded")["status"].is_null()).then_some(()));
    let name = snapshot_names(&cluster, "guarded").pop().expect("a snapshot");
    let full = format!("guarded@{name}");
    let path = format!("/volumes/guarded/snapshots/{name}");
    done(&cluster, &format!("snapshot protect {full} {full}"));
    let snapshot = api.get(&path).expect(200);
    assert_eq!(snapshot["protected"], true);

    let way_out = format!("`cairn snapshot unprotect {full}`");
    refused(&cluster, &format!("snapshot delete guarded@base {full}"), 1, &way_out);
    refused(&cluster, "volume delete guarded --snapshots -y", 1, &way_out);
    refused(&cluster, "volume delete guarded --trash", 1, &way_out);
    refused(&cluster, &format!("snapshot rename {full} rp-1"), 1, "cannot start with `rp-`");
    for path in [&path, "/volumes/guarded?snapshots=true", "/volumes/guarded?trash=true"] {
        assert!(api.delete(path).expect_problem(409, "refused").contains(&way_out), "{path}");
    }
    let layer = LayerId(snapshot["id"].as_u64().expect("an id"));
    let request = MdsRequest::Layer(LayerRequest::SnapshotDelete { layer });
    let error = with_handle(&cluster, async |handle| handle.call(request).await).expect_err("it is protected");
    assert!(error.to_string().contains(&way_out), "{error}");
    for _ in 0..2 {
        assert_eq!(api.post("/policies/guarded/run", json!({})).expect(200)["errors"], json!([]));
    }
    assert_eq!(column(&cluster, "snapshot list guarded", "protected"), [false, true, false]);
    // The merge of the snapshot below it does not take the protection away.
    done(&cluster, "snapshot delete guarded@base");
    poll("the merge has ended", HANGS, || (!done(&cluster, "job list --unfinished").contains("guarded")).then_some(()));
    refused(&cluster, &format!("snapshot delete {full}"), 1, &way_out);

    api.delete(&format!("{path}/protection")).expect(204);
    let deleted = api.post("/policies/guarded/run", json!({})).expect(200)["deleted"].clone();
    assert!(deleted.as_array().expect("a list").contains(&json!(full)), "{deleted}");
    done(&cluster, "policy delete guarded");
}

#[test]
fn a_token_for_one_tag_has_its_own_trash_in_the_api() {
    // The gauges count the whole trash, to which any other test may add.
    let cluster = Cluster::start(HANGS);
    let admin = Api::of(&cluster);
    let [own, other] = ["bin=own", "bin=other"].map(|tag| {
        let token = admin.post("/tokens", json!({"name": tag.replace('=', "-"), "role": "operator", "tag": tag}));
        admin.with_token(token.expect(201)["token"].as_str().expect("a token"))
    });
    let id = own.post("/volumes", json!({"name": "binned", "size": MIB})).expect(201)["id"].clone();
    own.post("/volumes/binned/snapshots", json!({"name": "a"})).expect(201);
    own.post("/volumes/binned/rollback", json!({"snapshot": "a", "keep_as": "auto-b"})).expect_problem(400, "invalid");
    own.post("/volumes/binned/rollback", json!({"snapshot": "a", "keep_as": "b"})).expect(200);
    let protection = "/volumes/binned/snapshots/b/protection";
    other.put(protection, json!({})).expect_problem(404, "not_found");
    own.put(protection, json!({})).expect(204);
    assert_eq!(own.list("/snapshots").iter().map(|it| &it["protected"]).collect::<Vec<_>>(), [false, true]);
    own.delete(protection).expect(204);
    for query in ["keep_seconds=0", "keep_seconds=18446744073709551615", "trash=false&keep_seconds=5"] {
        own.delete(&format!("/volumes/binned?{query}")).expect_problem(400, "invalid");
    }

    own.delete("/volumes/binned?trash=true").expect(204);
    assert_eq!(json!([own.list("/volumes"), own.list("/snapshots"), other.list("/trash")]), json!([[], [], []]));
    assert!(own.get(&format!("/volumes/{id}")).expect_problem(404, "not_found").contains("in the trash"));
    let [entry] = &own.list("/trash")[..] else { panic!("one volume is expected") };
    assert_eq!(json!([entry["id"], entry["name"], entry["snapshots"]]), json!([id, "binned", 2]));
    assert_eq!(own.list("/usage?tag=bin")[0]["provisioned"], MIB, "the trash is billed");
    let page = crate::metrics::page_with(&admin, "cairn_trash_volumes");
    let gauge = |name: &str| page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
    assert_eq!(gauge("cairn_trash_volumes"), Some(1.0));
    assert_eq!(gauge("cairn_trash_allocated_bytes"), entry["allocated"].as_f64());
    other.post(&format!("/trash/{id}/restore"), json!({})).expect_problem(404, "not_found");
    other.delete("/trash/binned").expect_problem(404, "not_found");
    own.post("/trash/binned/restore", json!({"name": ".incoming-1"})).expect_problem(400, "invalid");
    own.post("/trash/binned/restore", json!({"name": "demo"})).expect_problem(409, "exists");
    assert_eq!(own.post("/trash/binned/restore", json!({"name": "binned2"})).expect(200)["id"], id);
    assert_eq!(own.list("/volumes")[0]["name"], "binned2");

    own.delete("/volumes/binned2?keep_seconds=3600").expect(204);
    own.delete(&format!("/trash/{id}")).expect(204);
    assert_eq!(json!([own.list("/trash"), own.list("/usage?tag=bin")]), json!([[], []]));
    let audit = done(&cluster, "get-event --code API-1001 -n 1000");
    for request in ["DELETE /api/v1/volumes/binned?trash=true", "POST /api/v1/trash/binned/restore", protection] {
        assert!(audit.contains(request), "{request}: {audit}");
    }
}
