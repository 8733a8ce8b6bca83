//! Exports whose directories are swapped and deleted. The commands get the paths on the mount.

use super::Site;
use super::client::Client;
use crate::needs_fuse;
use cairn_tests::cluster::Cluster;
use nfs3_types::nfs3::nfsstat3::NFS3ERR_ROFS;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use std::fs;

#[test]
fn an_export_follows_its_directory_and_ends_with_it() {
    needs_fuse!();
    let site = Site::new(Cluster::shared());
    let dir = site.cluster.work_dir();
    let export = |verb: &str, name: &str, options: &[&str]| {
        let path = dir.join(name);
        site.cluster.cairn(&[&["nfs", "export", verb, path.to_str().expect("UTF-8")], options].concat())
    };
    let listed = || -> Vec<String> {
        let all = site.cluster.json(&["nfs", "export", "list"]).expect("list");
        let paths = all.as_array().expect("a list").iter().filter_map(|export| export["path"].as_str());
        paths.filter_map(|path| path.strip_prefix(&site.path)?.strip_prefix('/')).map(str::to_owned).collect()
    };
    let mount = |name: &str| Client::connect(site.port, 0, &[]).mount(&format!("{}/{name}", site.path)).expect(name);
    let [first, second] = ["a", "b"].map(|name| {
        fs::create_dir(dir.join(name)).expect("mkdir");
        export("create", name, &["--any-port", "--no-root-squash"]).must_succeed("export");
        mount(name)
    });

    renameat_with(CWD, dir.join("a"), CWD, dir.join("b"), RenameFlags::EXCHANGE).expect("swap");
    assert_eq!(mount("a"), second);
    export("set", "b", &["--any-port", "--read-only"]).must_succeed("change the export");
    assert_eq!(mount("b"), first);
    let mut nfs = Client::connect(site.port, 0, &[]);
    assert_eq!(nfs.create(&first, "f", 0o600), Err(NFS3ERR_ROFS));
    nfs.create(&second, "f", 0o600).expect("the other export is unchanged");

    fs::rename(dir.join("a"), dir.join("c")).expect("rename");
    assert_eq!(listed(), ["b", "c"]);
    export("create", "c", &[]).must_fail("a second export", 1, "an export of");

    fs::remove_dir(dir.join("b")).expect("rmdir");
    fs::create_dir(dir.join("b")).expect("mkdir");
    assert_eq!(listed(), ["c"]);
    assert_ne!(mount("b"), first, "the outer export serves the new directory");
    for name in ["b", "c"] {
        export("delete", name, &[]).must_succeed("delete the export");
    }
    assert!(listed().is_empty());
}
