//! Every operation that changes a volume's content, crossed with everything that can depend on a volume.

use super::{Site, Sites};
use cairn_service::{Batch, Handle, Record};
use cairn_tests::api::Api;
use cairn_tests::cluster::client_config;
use cairn_tests::process::{self, HANGS, poll};
use cairn_types::VolumeId;
use cairn_wire::mds::MdsRequest;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::os::unix::fs::PermissionsExt;

const PEER: &str = "quickstart2";
const OF_S3: &str = ".cairn-s3-table";
const OPERATIONS: [&str; 6] = ["delete", "rollback", "shrink", "receive", "move", "failover"];
const ALL: &str = "delete rollback shrink receive move failover";

/// A kind of dependent. Its volume, and the `@` in its commands, is `name`.
struct Kind {
    name: &'static str,
    /// Commands that set it up.
    set_up: &'static str,
    /// The operations that it stops.
    stops: &'static str,
    /// What each refusal says: who depends on the volume, and the start of the way out.
    says: [&'static str; 2],
}

const TARGETS: [Kind; 4] = [
    Kind {
        name: "lun",
        set_up: "iscsi create -n @; iscsi lun-add -t @ --volume @; iscsi start -t @",
        stops: ALL,
        says: ["LUN 1 of the started target lun", "`cairn iscsi "],
    },
    Kind {
        name: "idle-lun",
        set_up: "iscsi create -n @; iscsi lun-add -t @ --volume @",
        stops: "delete move",
        says: ["the stopped target idle-lun", "`cairn iscsi lun delete -t idle-lun -l 1`"],
    },
    Kind {
        name: "ns",
        set_up: "nvme create @ --start; nvme ns-add @ @",
        stops: ALL,
        says: ["namespace 1 of the started subsystem ns", "`cairn nvme "],
    },
    Kind {
        name: "idle-ns",
        set_up: "nvme create @; nvme ns-add @ @",
        stops: "delete move",
        says: ["the stopped subsystem idle-ns", "`cairn nvme namespace delete idle-ns 1`"],
    },
];

const HOSTS: [Kind; 4] = [
    Kind { name: "device", set_up: "", stops: ALL, says: ["the host node7", "`cairn volume detach device`"] },
    Kind { name: "claim", set_up: "", stops: ALL, says: ["Kubernetes node worker3", "`cairn csi unpublish "] },
    Kind {
        name: "guest",
        set_up: "volume set @ tag.vm=web; ha add @ --domain web --stopped; ha start @",
        stops: ALL,
        says: ["the started HA resource guest", "`cairn ha "],
    },
    Kind {
        name: "idle-guest",
        set_up: "ha add @ --domain db --volume @ --stopped",
        stops: "delete move",
        says: ["the stopped HA resource idle-guest", "`cairn ha delete idle-guest`"],
    },
];

const PEERS_AND_S3: [Kind; 4] = [
    Kind {
        name: "mirror",
        set_up: "replication create @ --to quickstart2 --mode sync",
        stops: "delete rollback shrink receive move",
        says: ["is mirrored", "`cairn replication delete"],
    },
    Kind {
        name: "export",
        set_up: "export create @ --to quickstart2",
        stops: "delete rollback shrink receive",
        says: ["exported to cluster quickstart2", "`cairn export delete export`"],
    },
    // It cannot be replicated, so it has no failover.
    Kind {
        name: OF_S3,
        set_up: "",
        stops: "delete rollback shrink receive move",
        says: ["holds S3 objects", "only the S3 gateways"],
    },
    Kind { name: "free", set_up: "", stops: "", says: ["", ""] },
];

#[derive(Serialize, Deserialize)]
struct Raw(Value);

impl Record for Raw {}

impl Site<'_> {
    pub(super) fn with_handle<T>(&self, work: impl AsyncFnOnce(&Handle) -> T) -> T {
        let handle = Handle::spawn(client_config(&self.root.join("etc"), &self.name)).expect("connect");
        let value = tokio::runtime::Builder::new_current_thread().build().expect("a runtime").block_on(work(&handle));
        handle.shutdown().expect("close");
        value
    }

    pub(super) fn put_record(&self, key: &str, record: Value) {
        self.with_handle(async |it| it.store().commit(Batch::new().put(key, &Raw(record))).await).expect("commit");
    }

    fn stream_path(&self, volume: &str) -> String {
        self.root.join(format!("{volume}.stream")).display().to_string()
    }

    /// A volume with the snapshot `a`, and a stream that would add `b`.
    fn volume_with_stream(&self, name: &str) {
        let send = format!("snapshot send {name}@b --from a --file {}", self.stream_path(name));
        self.all("volume create @ 8M; snapshot create @ a; snapshot create @ b", name);
        self.done(&send);
        self.done(&format!("snapshot delete {name}@b -y"));
    }

    #[track_caller]
    fn all(&self, lines: &str, name: &str) {
        lines.split("; ").filter(|line| !line.is_empty()).for_each(|line| drop(self.done(&line.replace('@', name))));
    }

    fn line_of(&self, operation: &str, name: &str) -> String {
        match operation {
            "delete" => format!("volume delete {name} --snapshots -y"),
            "rollback" => format!("volume rollback {name}@a -y"),
            "shrink" => format!("volume resize {name} 4M --shrink -y"),
            "receive" => format!("snapshot receive {name} --force --file {}", self.stream_path(name)),
            "move" => format!("volume move {name} --to {PEER} --wait"),
            _ => format!("replication failover {name}"),
        }
    }
}

/// The detail of the refusal, for the operations that take JSON.
fn refusal_of_api(api: &Api, operation: &str, name: &str) -> Option<String> {
    let reply = match operation {
        "delete" => api.delete(&format!("/volumes/{name}?snapshots=true")),
        "rollback" => api.post(&format!("/volumes/{name}/rollback"), json!({"snapshot": "a"})),
        "shrink" => api.post(&format!("/volumes/{name}/resize"), json!({"size": 4 << 20, "shrink": true})),
        "move" => api.post("/moves", json!({"volume": name, "to": PEER})),
        "failover" => api.post("/replications/failover", json!({"volumes": [name]})),
        _ => return None,
    };
    Some(reply.expect(409)["detail"].as_str().expect("a detail").to_owned())
}

/// Devices need a kernel driver and publications a Kubernetes, so their records stand in for them.
fn set_up(site: &Site<'_>, kind: &Kind) {
    if kind.name == OF_S3 {
        // No command gives a volume such a name, or takes a snapshot of one that has it.
        site.volume_with_stream("objects");
        std::fs::rename(site.stream_path("objects"), site.stream_path(OF_S3)).expect("rename the stream");
        let volume = VolumeId(site.json("volume info objects")["id"].as_u64().expect("an id"));
        let rename = MdsRequest::VolumeRename { volume, name: OF_S3.to_owned() };
        site.with_handle(async |it| it.call(rename).await).expect("rename");
        return;
    }
    site.volume_with_stream(kind.name);
    site.all(kind.set_up, kind.name);
    let volume = site.json(&format!("volume set {} tier=0", kind.name));
    let global_id = volume["global_id"].as_str().expect("an id");
    if kind.name == "device" {
        let device = json!({"volume": "device", "volume_id": volume["id"], "host": "node7", "device": "", "by_id": "",
            "kernel_device": "/dev/nbd0", "driver": "nbd", "read_only": false});
        site.put_record(&format!("attachments/{global_id}/7"), device);
    } else if kind.name == "claim" {
        let grant = json!({"read_only": false, "shared": false, "session": null, "fencing": false});
        site.put_record(&format!("csi/publication/{global_id}"), json!({"nodes": {"worker3": grant}}));
    }
}

/// Sets up each dependent, and sees that it stops the operations that would harm it and no others.
fn cross_with_operations(site: &Site<'_>, kinds: &[Kind]) {
    let api = site.api();
    for kind in kinds {
        let name = kind.name;
        let stops = |operation: &&str| kind.stops.contains(operation);
        set_up(site, kind);
        for operation in OPERATIONS.into_iter().filter(stops) {
            if operation == "failover" {
                site.done(&format!("replication create {name} --to {PEER} --every 1d"));
            }
            let outcome = site.run(&site.line_of(operation, name));
            assert_eq!(outcome.code, 1, "{operation} of {name}: {}", outcome.text());
            for said in [outcome.stderr].into_iter().chain(refusal_of_api(&api, operation, name)) {
                let names_all =
                    kind.says.iter().all(|part| said.contains(part)) && said.contains(&format!("volume {name} "));
                assert!(names_all && !said.contains("vol#"), "{operation} of {name}: {said}");
            }
        }
        let asked = if name == OF_S3 { format!("volume show {name}") } else { format!("volume set {name} tier=0") };
        let volume = site.json(&asked);
        assert!(volume["size"] == 8 << 20 && site.snapshots(name).iter().all(|it| it != "b"), "{volume}");
        for operation in ["receive", "rollback", "shrink"].into_iter().filter(|it| !stops(it)) {
            site.done(&site.line_of(operation, name));
        }
    }
}

#[test]
fn a_target_stops_the_operations_that_would_harm_it_until_it_lets_go() {
    let sites = Sites::start(2);
    let site = sites.site(1);
    cross_with_operations(&site, &TARGETS);

    site.all("iscsi stop -t lun; nvme stop ns", "");
    for name in ["lun", "ns"] {
        site.done(&site.line_of("rollback", name));
    }
    site.done("replication failover lun");
    site.all("iscsi lun-delete -t idle-lun -l 1; nvme ns-remove idle-ns 1", "");
    let id = site.json("volume info idle-lun")["id"].to_string();
    site.put_record(&format!("reservations/{id}"), json!({}));
    for name in ["idle-lun", "idle-ns"] {
        site.done(&site.line_of("delete", name));
    }
    site.done("volume purge --all -y");
    let left = site.with_handle(async |it| it.store().list::<Raw>("reservations/").await).expect("list");
    assert!(left.is_empty(), "the reservations of a deleted volume stay");
}

#[test]
fn a_host_stops_the_operations_that_would_harm_it_until_it_lets_go() {
    let sites = Sites::start(2);
    let site = sites.site(1);
    site.done("ha join --name node1");
    cross_with_operations(&site, &HOSTS);

    let claim = site.json("volume info claim")["global_id"].as_str().expect("an id").to_owned();
    site.all(&format!("ha stop guest; csi unpublish {claim}; ha remove idle-guest"), "");
    for name in ["guest", "claim"] {
        site.done(&site.line_of("rollback", name));
    }
    site.done(&site.line_of("delete", "idle-guest"));
    the_disks_of_a_domain_are_found(&site);
}

#[test]
fn peers_and_s3_stop_the_operations_that_would_harm_them() {
    let sites = Sites::start(2);
    let site = sites.site(1);
    cross_with_operations(&site, &PEERS_AND_S3);

    site.done("export delete export");
    for name in ["export", "free"] {
        site.done(&site.line_of("delete", name));
    }
}

fn the_disks_of_a_domain_are_found(site: &Site<'_>) {
    let virsh = site.root.join("virsh");
    std::fs::write(&virsh, include_str!("../ha/virsh.sh")).expect("write the stand-in");
    std::fs::set_permissions(&virsh, PermissionsExt::from_mode(0o755)).expect("make it executable");
    site.all("volume create vm-root 1M; volume create vm-data 1M", "");
    for line in ["ha join --name node1 --libvirt=test:///node1", "ha add vm --domain vm --stopped"] {
        let path = format!("{}:/usr/bin:/bin", site.root.display());
        process::run(site.command(line).env("PATH", path), HANGS).must_succeed(line);
    }
    for name in ["vm-root", "vm-data"] {
        site.refused(&site.line_of("delete", name), "the stopped HA resource vm,");
    }
}

#[test]
#[ignore = "soak"]
fn a_move_keeps_what_hosts_depend_on_and_starts_only_if_it_can_end() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    a.done("volume create wide 1M --replicas 9");
    a.refused(&format!("volume move wide --to {PEER}"), "needs 9 ");
    assert_eq!(a.json("volume moves"), json!([]));

    // The target gets the volume while it moves, so no guard has seen it.
    let content = a.volume("disk", 2 * super::MIB);
    a.done(&format!("volume move disk --to {PEER} --bandwidth-limit 128K"));
    a.all("iscsi create -n t; iscsi lun-add -t t --volume disk --sector-size 4096", "");
    poll("the move ends", HANGS, || (a.column("volume moves", "state") == ["done"]).then_some(()));
    assert_eq!(a.json("iscsi list -t t")["luns"][0]["volume"], "disk");
    a.assert_content("disk", &content);
    b.done("nvme create s");
    assert_eq!(b.json("nvme ns-add s disk")["namespaces"][0]["block_size"], 4096);
    let moved = b.json("volume info disk");
    let key = format!("volume-identity/{}", moved["id"]);
    let identity = b.with_handle(async |it| it.store().get::<Raw>(&key).await).expect("read").expect("an identity");
    assert_eq!(identity.value.0["global_id"], moved["global_id"]);
}

#[test]
#[ignore = "soak"]
fn replicas_and_stand_ins_get_the_sector_size_of_a_lun_that_has_left_no_tag() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    for (name, link) in [("replica", "replication create"), ("stand-in", "export create")] {
        a.all("iscsi create -n @; iscsi lun-add -t @ --volume @ -s 1M --sector-size 4096", name);
        a.all(&format!("volume set @ tag.cairn.sector-size=; {link} @ --to {PEER}"), name);
        poll("the peer has it", HANGS, || b.column("volume list", "name").contains(&name.to_owned()).then_some(()));
        b.all("nvme create @", name);
        assert_eq!(b.json(&format!("nvme ns-add {name} {name}"))["namespaces"][0]["block_size"], 4096, "{name}");
    }
    a.done("iscsi lun-delete -t stand-in -l 1");
    assert!(a.run("iscsi lun-add -t stand-in --volume stand-in").stderr.contains("sector size 4096 there too"));
}

#[test]
#[ignore = "soak"]
fn a_changed_replication_keeps_the_settings_that_are_not_given() {
    let sites = Sites::start(2);
    let site = sites.site(1);
    let create = |options: &str| site.run(&format!("replication create demo --to {PEER} {options}"));
    create("--every 1M").must_fail("months", 2, "1m or 1months");
    create("--bandwidth-limit 1Gb/s").must_fail("bits", 2, "119M");
    assert!(create("--every 1h --keep 30 --bandwidth-limit 10M").stderr.contains("gets the defaults of cluster"));
    create("--every 2h").must_succeed("a new interval");
    let schedule = json!({"every_seconds": 7200, "keep": 30, "bandwidth_limit": 10 << 20});
    assert_eq!(site.replication("demo", PEER)["schedule"], schedule);
    assert!(create("--keep 7 --yes").stderr.contains("deletes up to 23 recovery point(s)"));
    let post = |keep: Value| {
        let body = json!({"volume": "demo", "to": PEER, "every_seconds": 3600, "keep": keep});
        site.api().post("/replications?confirm=true", body).expect(201)[0].clone()
    };
    assert_eq!(post(Value::Null)["schedule"]["keep"], 7);
    assert!(post(json!(2))["warnings"].to_string().contains("deletes up to 5 recovery point(s) of demo"));
}

#[test]
#[ignore = "soak"]
fn a_stored_token_without_lists_keeps_the_keys_and_templates_of_its_volumes() {
    let sites = Sites::start(2);
    let site = sites.site(1);
    for name in ["acme", "globex"] {
        site.all("key create @ --command printf${IFS}%032d${IFS}7; template create @ iops-limit=500", name);
        site.all("volume create @ 1M --encrypt @ --template @ --tag customer=@", name);
    }
    let token = site.json("token create acme --role operator --tag customer=acme");
    let tenant = site.api().with_token(token["token"].as_str().expect("a token"));
    let create = |field: &str, value: &str| tenant.post("/volumes", json!({"name": field, "size": 4096, field: value}));
    create("template", "acme").expect(404);

    let key = format!("tokens/{}", token["id"].as_str().expect("an id"));
    let mut record = site.with_handle(async |it| it.store().get::<Raw>(&key).await).expect("read").expect("it").value.0;
    record.as_object_mut().expect("an object").retain(|field, _| field != "keys" && field != "templates");
    site.put_record(&key, record);
    for field in ["template", "encryption_key"] {
        create(field, "globex").expect(404);
        create(field, "acme").expect(201);
    }
    site.done("token set acme --template=");
    assert_eq!((tenant.list("/templates").len(), tenant.list("/keys").len()), (0, 1));
}
