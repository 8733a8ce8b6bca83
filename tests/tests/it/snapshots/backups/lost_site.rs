//! The commands of `docs/guide/lost-site.md`, as they are written. Only the paths of the host are others, and
//! quickstart stands in for the new cluster.

use super::directories::{check_tree, describe, populate};
use super::*;
use crate::s3::S3;
use std::collections::VecDeque;
use std::fs;

/// Follows the page from top to bottom.
struct Reader {
    /// The heading and the shell commands of each section that is still to do.
    sections: VecDeque<(String, String)>,
    /// Holds the kit and the backups, and outlasts the site.
    safe: tempfile::TempDir,
}

impl Reader {
    fn new() -> Self {
        let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/guide/lost-site.md");
        let section = |text: &str| {
            let blocks = text.split("```sh\n").skip(1).map(|rest| rest.split_once("```").expect("a block ends").0);
            (text.lines().next().expect("a heading").to_owned(), String::from_iter(blocks))
        };
        let page = fs::read_to_string(page).expect("read the page");
        let sections = page.split("\n### ").map(section).filter(|(_, script)| !script.is_empty()).collect();
        Self { sections, safe: cairn_tests::cluster::scratch() }
    }

    fn take(&mut self, heading: &str) -> String {
        let (next, script) = self.sections.pop_front().expect(heading);
        assert_eq!(next, heading);
        script
    }

    /// Runs the next section, and returns its output.
    fn follow(&mut self, cluster: &Cluster, heading: &str) -> String {
        let etc = cluster.beside("secrets");
        let backups = self.safe.path().join("backup");
        fs::create_dir_all(&etc).and_then(|()| fs::create_dir_all(&backups)).expect("mkdir");
        let mut shell = cluster.command("bash");
        let mut script = self.take(heading);
        for (path, variable, ours) in
            [("/etc/cairn", "ETC", etc), ("/mnt/backup", "BACKUPS", backups), ("/mnt/stor1", "MOUNT", cluster.mount())]
        {
            script = script.replace(path, &format!("\"${variable}\""));
            shell.env(variable, ours);
        }
        let is_foreign =
            |word: &&str| word.starts_with('/') && !["/projects", "/dev/null", "/dev/urandom"].contains(word);
        assert_eq!(script.split_whitespace().find(is_foreign), None, "the test has no place for this path");
        shell.args(["-euxo", "pipefail", "-c", &script]).current_dir(self.safe.path());
        process::run(&mut shell, HANGS).must_succeed(heading)
    }
}

/// Settings of each kind that the test can compare by their listings.
const SETTINGS: &[&str] = &[
    "config set mds.wd.offline_tout=1h",
    "template create gold replicas=2 iops-limit=20k",
    "directory set / replicas=2 quota-files=100000",
    "s3 set --replicas 2",
    "s3 user set shop --max-objects 1",
    "alert hold chunk-server-down 3m",
    "policy create hourly --tag vm=shop --keep hourly=2",
    "nfs export create /projects --network 127.0.0.0/24 --read-only",
    "iscsi create -n san --allow 127.0.0.0/24",
    "iscsi lun create -t san --volume db --read-only",
    "nvme create fast --host nqn.2014-08.org.example:app1",
    "nvme namespace create fast www",
    "key wrap-secrets main",
    "s3 user disable leaver",
];

/// The lines of some listings, without what a new cluster has of its own.
fn describe_settings(cluster: &Cluster) -> Vec<String> {
    let listings = ["config list", "template list", "file show -p /", "alert hold", "user list"];
    let mut lines = Vec::new();
    let is_usage = |line: &str| line.contains("used-") || line.contains("quota-counting");
    for listing in listings {
        lines.extend(done(cluster, listing).lines().filter(|line| !is_usage(line)).map(str::to_owned));
    }
    for (listing, fields) in [
        ("s3 user list", "/id /name /disabled /keys /quota"),
        ("key list", "/id /name /s3 /secrets"),
        ("policy list", "/policy"),
        ("backup policy list", "/policy"),
        ("backup target list", ""),
        ("nfs export list", "/path /networks /read_only /root_squash"),
        ("iscsi list", "/iqn /allow /luns/0/volume /luns/0/read_only"),
        ("nvme list", "/nqn /hosts /namespaces/0/volume"),
    ] {
        for item in json(cluster, listing).as_array().expect("a list") {
            lines.extend(fields.split(' ').map(|field| item.pointer(field).expect(field).to_string()));
        }
    }
    lines
}

#[test]
#[ignore = "soak"]
fn the_guide_takes_a_reader_from_a_lost_site_to_a_working_one() {
    crate::needs_fuse!();
    crate::needs!("bash", "jq", "setfacl");
    let mut reader = Reader::new();
    let mut old = Cluster::start_sized(4 * HANGS, "512M");
    reader.follow(&old, "Create a key");
    let keys = ["user create shop", "key create shop --read-only", "user create leaver"];
    let keys = keys.map(|line| json(&old, &format!("s3 {line}")));
    let token = text(&json(&old, "token create monitor --role viewer")["token"]);
    done(&old, &format!("user create ann --role operator --password-file {}", secret_file(&old)));
    let s3 = S3::at("", &keys[0]).start(&mut old, "s3", &["--shards", "2", "--encrypt", "main"]);
    s3.create_sample("orders");
    populate(&old, &old.mount().join("projects"), 500, 20 * MIB);
    done(&old, "volume rename demo former-demo");
    let volumes = [("db", "--encrypt main"), ("www", "--tag vm=shop")].map(|(name, options)| {
        done(&old, &format!("volume create {name} 4M {options}"));
        let mut disk = Disk::open(&mut old, name, &vec![0; 4 * MIB]);
        disk.write(MIB, 2 * MIB);
        (name, disk.close(&mut old))
    });
    for line in SETTINGS {
        done(&old, line);
    }
    refused(&old, "backup coverage --check", 1, "not everything is backed up");
    reader.follow(&old, "Make backups");
    let tree = describe(&old.mount().join("projects"));
    let bucket = s3.describe("orders");
    let settings = describe_settings(&old);
    drop(old);

    let mut new = Cluster::start_sized(4 * HANGS, "512M");
    let s3 = s3.start(&mut new, "s3", &["--shards", "2"]);
    let recover = format!("backup recover-site {}/backup --key-file", reader.safe.path().display());
    refused(&new, &format!("{recover} {}", secret_file(&new)), 1, "wrong secret for key main");
    reader.follow(&new, "Recover the site");
    assert_eq!(describe_settings(&new), settings);
    volumes.iter().for_each(|(name, content)| check(&mut new, name, content));
    assert!(json(&new, "volume show db")["encryption_key"].is_string());
    check_tree(&new.mount().join("projects"), &tree);
    assert_eq!(s3.describe("orders"), bucket);
    done(&new, "s3 user set shop --max-objects 0");
    s3.check_restored_sample("orders");
    let may_write = keys.each_ref().map(|key| s3.with_key(key).attempt("PUT", "/next", b"").is_some());
    assert_eq!(may_write, [true, false, false]);
    assert!(s3.with_key(&keys[1]).attempt("GET", "/orders/locked", b"").is_some());
    assert!(s3.with_key(&keys[2]).attempt("GET", "/", b"").is_none());
    Api::of(&new).with_token(&token).get("/cluster").expect(200);

    done(&new, "backup policy run nightly");
    done(&new, "job wait");
    done(&new, "backup coverage --check");
    done(&new, "user delete ann");
    done(&new, &format!("{recover} {}", new.beside("secrets/main.secret").display()));
    assert!(!done(&new, "user list").contains("ann"), "a repeated recovery revives nobody");
    recreate_users_by_hand(&mut reader, &new);
    assert!(reader.sections.is_empty(), "{:?}", reader.sections);
}

fn recreate_users_by_hand(reader: &mut Reader, cluster: &Cluster) {
    let kit = reader.safe.path().join("kit");
    fs::create_dir(kit.join("users")).expect("mkdir");
    for (file, line) in [("first", "s3 user create clerk"), ("second", "s3 key create clerk --read-only")] {
        fs::write(kit.join(format!("users/{file}.json")), json(cluster, line).to_string()).expect("write");
    }
    done(cluster, "s3 user disable clerk");
    let before = json(cluster, "s3 user show clerk");
    fs::write(kit.join("users.json"), json!([before]).to_string()).expect("write");
    done(cluster, "s3 user delete clerk");
    reader.follow(cluster, "Recreate the S3 users");
    let after = json(cluster, "s3 user show clerk");
    for field in ["/id", "/disabled", "/keys/0/access_key", "/keys/1/policy"] {
        assert_eq!(after.pointer(field).expect(field), before.pointer(field).expect(field));
    }
}

#[test]
#[ignore = "soak"]
fn a_backup_of_the_root_returns_to_the_root_and_a_missing_volume_is_named() {
    crate::needs_fuse!();
    crate::needs!("setfacl");
    let safe = cairn_tests::cluster::scratch();
    let target = safe.path().display();
    let old = Cluster::start_sized(4 * HANGS, "512M");
    done(&old, &format!("key create main --file {}", secret_file(&old)));
    done(&old, "directory set / encryption=main quota-files=10000");
    populate(&old, &old.mount().join("projects"), 20, 2 * MIB);
    done(&old, &format!("backup target create nas {target} --encrypt main"));
    for line in [
        "backup policy create all --directory / --tag class=gold --every 300d --keep last=2",
        "backup policy run all",
        "job wait",
        "volume create late 1M --tag class=gold",
        "nvme create fast --host nqn.2014-08.org.example:app1",
        "nvme namespace create fast late",
        "backup configuration save",
    ] {
        done(&old, line);
    }
    let tree = describe(&old.mount().join("projects"));
    drop(old);

    let new = Cluster::start_sized(4 * HANGS, "512M");
    done(&new, "volume create late 1M");
    let recover = format!("backup recover-site {target} --key-file {}", secret_file(&new));
    // They are `late`, its namespace, and `demo`, which no policy has selected.
    for host in ["app2", "app3"] {
        refused(&new, &recover, 1, "3 item(s) are not back");
        check_tree(&new.mount().join("projects"), &tree);
        assert!(!super::readers::has_unfinished_restore(&new));
        done(&new, &format!("nvme host create fast nqn.2014-08.org.example:{host}"));
    }
    assert!(
        done(&new, "nvme show fast").contains("app2"),
        "a repeated recovery keeps a change of an unfinished export"
    );
    let oldest = text(&json(&new, "backup configuration list")[0]["id"]);
    refused(&new, &format!("{recover} --configuration {oldest}"), 1, "was recovered from");
    assert_eq!(json(&new, "nvme show fast")["namespaces"], json!([]), "a namesake is not exported");
    assert!(done(&new, "file show -p /").contains("encryption=main"));
}
