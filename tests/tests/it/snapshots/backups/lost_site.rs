//! The commands of `docs/guide/lost-site.md`, as they are written. Only the paths of the host are others, and
//! quickstart stands in for the section that sets up machines with systemd.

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
        let (etc, backups) = (cluster.beside("secrets"), self.safe.path().join("backup"));
        fs::create_dir_all(&etc).and_then(|()| fs::create_dir_all(&backups)).expect("mkdir");
        let (mut shell, mut script) = (cluster.command("bash"), self.take(heading));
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

    /// Starts a gateway, and returns a client with the key pair that the application has had from the start.
    fn start_gateway(&self, cluster: &mut Cluster) -> S3 {
        let user = fs::read_to_string(self.safe.path().join("kit/users/shop.json")).expect("read the record");
        S3::at("", &user.parse::<Value>().expect("JSON")).start(cluster, "s3", &["--shards", "2"])
    }
}

#[test]
#[ignore = "soak"]
fn the_guide_takes_a_reader_from_a_lost_site_to_a_working_one() {
    crate::needs_fuse!();
    crate::needs!("bash", "jq", "setfacl");
    let (mut reader, mut old) = (Reader::new(), Cluster::start_sized(4 * HANGS, "512M"));
    reader.follow(&old, "Create a key");
    reader.follow(&old, "Record the S3 users");
    let s3 = reader.start_gateway(&mut old);
    s3.create_sample("orders");
    populate(&old, &old.mount().join("projects"), 500, 20 * MIB);
    let volumes = [("db", "--encrypt main"), ("www", "--tag vm=shop")].map(|(name, options)| {
        done(&old, &format!("volume create {name} 4M {options}"));
        let mut disk = Disk::open(&mut old, name, &vec![0; 4 * MIB]);
        disk.write(MIB, 2 * MIB);
        (name, disk.close(&mut old))
    });
    reader.follow(&old, "Make backups");
    let (tree, bucket) = (describe(&old.mount().join("projects")), s3.describe("orders"));
    drop(old);

    reader.take("Set up a new cluster");
    let mut new = Cluster::start_sized(4 * HANGS, "512M");
    let s3 = reader.start_gateway(&mut new);
    for heading in ["Load the keys", "Add the target", "Recreate the S3 users", "Restore everything"] {
        reader.follow(&new, heading);
    }
    let shown = reader.follow(&new, "Check the result");
    assert!(["www", "sparse", "orders", "shop"].iter().all(|word| shown.contains(word)), "{shown}");
    volumes.iter().for_each(|(name, content)| check(&mut new, name, content));
    assert!(json(&new, "volume show db")["encryption_key"].is_string());
    check_tree(&new.mount().join("projects"), &tree);
    assert_eq!(s3.describe("orders"), bucket);
    s3.check_restored_sample("orders");
    assert_eq!(json(&new, "backup restore --all"), json!([]), "it can be repeated");

    s3.put("/orders/next", "the shop is open").ok();
    fs::write(new.mount().join("projects/next"), "work goes on").expect("write");
    reader.follow(&new, "Resume the backups");
    for name in ["db", "www", "/projects", "bucket/orders"] {
        let all = backups(&new, name);
        assert!([false, true].iter().all(|own| all.iter().any(|it| it["own"] == *own)), "{all:?}");
    }
    assert!(reader.sections.is_empty(), "{:?}", reader.sections);
}
