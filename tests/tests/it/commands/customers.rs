//! Two customers side by side, of whom one leaves.

use super::Scene;
use cairn_tests::api::Api;
use cairn_tests::process::{HANGS, poll};
use serde_json::{Value, json};

fn sign_up(scene: &Scene, name: &str) -> Api {
    scene.done(&format!(
        "project create {name} --quota 64M --template plan --directory /{name}; directory create /{name}/invoices; \
         volume import %/data {name}-db --project {name}; snapshot create {name}-db hold; \
         snapshot protect {name}-db@hold; volume create {name}-old 1M --project {name}; volume delete {name}-old --yes; \
         iscsi create -n {name}; iscsi lun create -t {name} -l 1 --volume {name}-db; nfs export create /{name}; \
         s3 user create {name} --project {name}; s3 bucket create {name}-logs --owner {name}; \
         s3 object upload {name}-logs a %/data; backup create {name}-db --directory /{name} --bucket {name}-logs"
    ));
    let token = scene.json(&format!("token create {name} --role operator --project {name}"));
    scene.api.with_token(token["token"].as_str().unwrap())
}

fn kinds(items: &Value) -> String {
    Vec::from_iter(items.as_array().unwrap().iter().map(|item| item["kind"].as_str().unwrap())).join(", ")
}

fn stays_within_its_plan(api: &Api) {
    for change in [json!({"replicas": "1"}), json!({"iops_limit": 0}), json!({"tags": {"customer": "stays"}})] {
        api.patch("/volumes/goes-db", change).expect(403);
    }
    api.delete("/volumes/goes-db/snapshots/hold/protection").expect(403);
    assert_eq!(api.patch("/volumes/goes-db", json!({"iops_limit": 500})).expect(200)["iops_limit"], 500);
    let clone = api.post("/volumes", json!({"name": "goes-copy", "snapshot": "goes-db@hold"})).expect(201);
    assert_eq!(clone["iops_limit"], 900);
}

fn serves_itself(api: &Api, neighbour: &Api) {
    for path in ["", "/holdings", "/backups", "/s3-users", "/restores"] {
        api.get(&format!("/projects/stays{path}")).expect(404);
    }
    let new = api.post("/projects/goes/s3-users/goes/keys", json!({})).expect(201);
    let key = new["access_key"].as_str().unwrap();
    neighbour.delete(&format!("/projects/stays/s3-keys/{key}")).expect(404);
    api.delete(&format!("/projects/goes/s3-keys/{key}")).expect(204);

    let backups = api.list("/projects/goes/backups");
    let id_of = |kind: &str| backups.iter().find(|backup| backup["kind"] == kind).unwrap()["id"].clone();
    neighbour.post("/projects/stays/restores", json!({"backup": id_of("volume"), "name": "loot"})).expect(404);
    api.post("/projects/goes/restores", json!({"backup": id_of("directory"), "to": "/stays/x"})).expect(403);
    api.post("/projects/goes/restores", json!({"backup": id_of("volume"), "name": "goes-back"})).expect(202);
    poll("the restore is done", HANGS, || (api.list("/projects/goes/restores")[0]["state"] == "done").then_some(()));
    api.get("/volumes/goes-back").expect(200);
}

pub(super) fn a_purge_ends_one_customer_and_nothing_of_another(scene: &Scene) {
    scene.save("data", vec![7; 256 << 10]);
    scene.done("template create plan iops-limit=900");
    let [api, neighbour] = ["goes", "stays"].map(|name| sign_up(scene, name));
    let before = neighbour.get("/projects/stays/holdings").expect(200);
    assert_eq!(before["volume_bytes"], 256 << 10, "{before}");
    stays_within_its_plan(&api);
    serves_itself(&api, &neighbour);
    scene.done("template set plan iops-limit=2k --apply");
    assert_eq!(api.get("/volumes/goes-db").expect(200)["iops_limit"], 2000);

    let planned = scene.json("project delete goes --purge --dry-run")["destroyed"].clone();
    let expected = "token, iSCSI target, NFS export, volume, volume in the trash, volume, volume, bucket, directory, \
                    backup, backup, backup, S3 user";
    assert_eq!(kinds(&planned), expected);
    assert_eq!(scene.json("project delete goes --purge --yes")["destroyed"], planned);
    api.get("/volumes").expect(401);
    for listing in ["volume list", "volume trash", "backup list", "s3 bucket list", "iscsi list", "nfs export list"] {
        assert!(!scene.json(listing).to_string().contains("goes"), "{listing}");
    }
    assert_eq!(neighbour.get("/projects/stays/holdings").expect(200)["items"], before["items"]);

    scene.done("project create goes --directory /goes");
    assert_eq!(kinds(&scene.json("project show goes")["holdings"]["items"]), "directory");

    scene.done(
        "s3 bucket set-versioning stays-logs enabled; \
         s3 bucket set-object-lock stays-logs --mode governance --days 1 --yes; s3 object upload stays-logs b %/data",
    );
    let failed = scene.api.delete("/projects/stays?purge=true&dry_run=true").expect(200)["failed"].to_string();
    assert!(failed.contains("bucket stays-logs: a retention or a legal hold"), "{failed}");
}
