//! Each `create` with `--if-not-exists`, twice.

use super::Scene;
use std::collections::BTreeSet;

/// They need another cluster, a manager, systemd or HA.
const NOT_RUN: [&str; 7] = ["disk", "export", "ha", "msm user", "peer", "replication", "service"];

const SET_UP: [&str; 34] = [
    "volume create v 1M",
    "volume create w 1M",
    "volume create x 1M",
    "snapshot create v s",
    "snapshot create --group v w --name both",
    "snapshot create w@joined",
    "snapshot create --group v,w listed",
    "template create gold replicas=3",
    "policy create p --keep daily=1",
    "key create k --file %/secret",
    "kv create a b",
    "directory create /d",
    "directory snapshot create /d s",
    "backup target create t %/t",
    "backup create v",
    "backup create --metadata",
    "backup policy create b --keep daily=1 --tag none",
    "iscsi account create --user chap --secret-file %/secret",
    "iscsi create --name i",
    "iscsi lun create --target i --volume w",
    "iscsi lun create --target i --size 4M",
    "nvme create n",
    "nvme namespace create n x",
    "nvme host create n nqn.2014-08.org.example:h",
    "nfs export create /d",
    "s3 user create u",
    "s3 key create u --read-only",
    "s3 bucket create docs --owner u",
    "s3 endpoint create hook webhook --url http://127.0.0.1:9/ --users u",
    "alert channel create c webhook --url http://127.0.0.1:9/ --enabled false",
    "silence create --all",
    "user create ann --role viewer --password-file %/secret",
    "project create acme",
    "token create ci --role viewer",
];

#[test]
fn a_set_up_that_is_run_again_changes_nothing() {
    let scene = Scene::with_gateway();
    let port = cairn_testkit::reserve_port();
    let servers =
        ["cs create -r %/cs --size 256M".to_owned(), format!("mds create -a 127.0.0.1:{port} -r %/mds --little-space")];
    let mut nouns = BTreeSet::from(NOT_RUN);
    for line in SET_UP.into_iter().chain(servers.iter().map(String::as_str)) {
        let noun = line.split_once(" create").unwrap().0;
        nouns.insert(noun);
        let line = format!("{line} --if-not-exists");
        let first = scene.run(&line);
        assert!(!first.stderr.contains("exists already"), "{line}: {first:?}");
        first.must_succeed(&line);
        let count = || scene.json(&format!("{noun} list")).as_array().map(Vec::len);
        let before = (noun != "directory snapshot").then(count);
        let second = scene.run(&line);
        assert!(second.stderr.contains("exists already") || noun == "nvme host", "{line}: {second:?}");
        second.must_succeed(&line);
        assert_eq!(before.map(|_| count()), before, "{line}");
    }
    let leaves = crate::command_line::leaves(cairn_tests::cluster::unprivileged_scratch().path(), "");
    assert_eq!(leaves.iter().filter_map(|(path, _)| path.strip_suffix(" create")).collect::<BTreeSet<_>>(), nouns);
    assert_eq!(scene.json("volume create v 2M --if-not-exists")["size"], 1 << 20);
    assert_eq!(scene.error("snapshot create --group v w s --if-not-exists").0, "exists");
    let clone = || scene.json("volume clone v@s copy --if-not-exists")["id"].as_u64().unwrap();
    assert_eq!(clone(), clone());
    scene.done("iscsi set --target i --user chap");
    for line in [
        "iscsi account delete --user chap",
        "iscsi lun create --target i --volume w",
        "nvme namespace create n x",
        "s3 user delete u",
    ] {
        assert_eq!(scene.error(line).0, "in_use", "{line}");
    }
}
