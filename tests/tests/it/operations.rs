//! The routine operations through the API and the console: disks, hosts, upgrades, files and downloads.

use crate::by_hand::{Node, PASSWORD, active, first_mds, free_addrs, voters};
use crate::needs;
use cairn_tests::api::{Api, Reply};
use cairn_tests::cluster::{Cluster, scratch};
use cairn_tests::process::{self, HANGS, poll};
use cairn_types::Level;
use serde_json::{Value, json};
use std::fs::File;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::PathBuf;
use std::process::Command;

const STORE_SIZE: u64 = 128 << 20;
const XFS_MAGIC: &[u8] = b"XFSB";

fn tool(name: &str, words: &[&str]) -> process::Outcome {
    process::run(Command::new(process::find_tool(name).expect("looked for before")).args(words), HANGS)
}

/// A loop device over a file of the test.
struct Drive(String);

impl Drive {
    fn write(&self, bytes: &[u8], offset: u64) {
        let file = File::options().write(true).open(&self.0).expect("open the drive");
        file.write_all_at(bytes, offset).and_then(|()| file.sync_all()).expect("write the drive");
    }

    fn has(&self, bytes: &[u8], offset: u64) -> bool {
        let mut found = vec![0; bytes.len()];
        File::open(&self.0).and_then(|file| file.read_exact_at(&mut found, offset)).expect("read the drive");
        found == bytes
    }
}

impl Drop for Drive {
    fn drop(&mut self) {
        tool("losetup", &["--detach", &self.0]);
    }
}

/// A cluster at the previous level with two metadata servers and no disk. The agent of its second host sees no device
/// but two drives, of which the second holds a file system.
struct Site {
    first: Node,
    second: Node,
    api: Api,
    token: String,
    host: String,
    drives: [Drive; 2],
    scratch: tempfile::TempDir,
}

impl Site {
    fn new() -> Option<Self> {
        let scratch = scratch();
        // Not at the agent's address, or the metadata servers would count as those of its host.
        let root = scratch.path();
        let mut addrs = free_addrs(3);
        addrs[..2].iter_mut().for_each(|addr| *addr = addr.replace("127.0.0.1", "127.0.39.1"));
        let Some(drives) = Self::attach(root) else {
            process::skip("this needs root, loop devices, namespaces, and device nodes in the scratch directory");
            return None;
        };
        drives[1].write(XFS_MAGIC, 0);
        let mut first = Node::new(root, "etc1");
        let mut second = Node::new(root, "etc2");
        first.level = Some(Level::OLDEST_PEER.0);
        first_mds(&mut first, &addrs[0]);
        // After an orderly stop it would count as stopped for a moment more, and no server could join.
        first.end("mds1", libc::SIGKILL);
        first.level = None;
        first.run("mds", "mds1");
        first.wait_for("it leads again", |stat| voters(stat) == 1);
        first.done(&["make-mds", "-a", &addrs[1], "-r", "mds2"]);
        first.run("mds", "mds2");
        first.wait_for("both vote", |stat| voters(stat) == 2);
        first.done(&["set-attr", "-p", "/", "replicas=1", "failure-domain=disk"]);
        first.start("mgmt", &["mgmt", "--listen", &addrs[2]]);
        second.with_password(&["auth-node", "-b", &addrs[0]], PASSWORD).must_succeed("auth-node");
        let plain = std::mem::replace(&mut second.program, root.join("confined"));
        second.start("agent", &["agent"]);
        second.program = plain;
        let token = first.done(&["token", "create", "admin", "--role", "admin"]).trim().to_owned();
        poll("the instance listens", HANGS, || std::net::TcpStream::connect(&addrs[2]).ok());
        let api = Api::at_address(&addrs[2]).with_token(&token);
        let agent = poll("the agent runs", HANGS, || api.list("/agents").pop());
        let host = format!("/hosts/{}", agent["host_id"].as_str().expect("an id"));
        Some(Self { first, second, api, token, host, drives, scratch })
    }

    /// Makes the drives, a `dev` with only them, and the script `confined`, which runs `cairn` with that as `/dev`.
    fn attach(root: &std::path::Path) -> Option<[Drive; 2]> {
        let path = |name: &str| root.join(name).display().to_string();
        let attach = |name: &str| {
            File::create(path(name)).and_then(|file| file.set_len(STORE_SIZE)).expect("make an image");
            let attached = tool("losetup", &["--find", "--show", &path(name)]);
            (attached.code == 0).then(|| Drive(attached.stdout.trim().to_owned()))
        };
        let drives = [attach("a.img")?, attach("b.img")?];
        std::fs::create_dir(path("dev")).expect("make a directory");
        let copied = tool("cp", &["-a", "/dev/null", "/dev/urandom", &drives[0].0, &drives[1].0, &path("dev")]);
        let script = format!(
            "#!/bin/sh\nexec unshare --mount-proc --pid --kill-child sh -c 'mount --bind \"$0\" /dev && exec \"$@\"' '{}' '{}' \"$@\"\n",
            path("dev"),
            process::binary().display()
        );
        std::fs::write(path("confined"), script).expect("write the script");
        std::fs::set_permissions(path("confined"), std::fs::Permissions::from_mode(0o755)).expect("chmod");
        let works = copied.code == 0 && File::open(path("dev/null")).is_ok();
        (works && tool("sh", &[&path("confined"), "--version"]).code == 0).then_some(drives)
    }

    /// The name of a drive in the agent's `/dev`.
    fn node_of(&self, drive: &Drive) -> PathBuf {
        self.scratch.path().join(drive.0.trim_start_matches('/'))
    }

    /// Other tests' children and udev may have a drive open for a moment.
    fn when_free(request: impl Fn() -> Reply) -> Reply {
        poll("the drive is free", HANGS, || Some(request()).filter(|reply| !reply.text.contains("is in use")))
    }

    fn plan(&self, path: &str, more: &str) -> Reply {
        Self::when_free(|| self.api.get(&format!("{}/disk-plan?path={path}{more}", self.host)))
    }

    fn add(&self, body: &Value) -> Reply {
        Self::when_free(|| self.api.post(&format!("{}/disks", self.host), body.clone()))
    }

    /// The request that carries out the present plan for a disk.
    fn confirmed(&self, path: &str, force: bool) -> Value {
        let plan = self.plan(path, &format!("&force={force}")).expect(200);
        json!({"path": path, "force": force, "fingerprint": plan["fingerprint"], "confirm": path})
    }

    fn unused(&self) -> Vec<Value> {
        self.api.list(&format!("{}/unused-drives", self.host))
    }

    /// Starts the server that a plan has made, as the plan says.
    fn start(&mut self, label: &str, plan: &Value) {
        let directory = plan["start_command"].as_str().and_then(|it| it.strip_prefix("cairn cs run -r "));
        self.second.start(label, &["cs", "run", "-r", directory.expect("the plan says how to start it")]);
    }
}

#[test]
fn a_stale_request_erases_no_drive_and_a_fresh_one_adds_and_replaces_disks() {
    needs!("losetup", "unshare", "cp", "sh", "mount");
    let Some(mut site) = Site::new() else { return };
    let [blank, full] = &site.drives;
    let api = site.api.clone();
    let unused = poll("both drives are offered", HANGS, || Some(site.unused()).filter(|all| all.len() == 2));
    let content = |drive: &Drive| unused.iter().find(|it| it["path"] == drive.0).map(|it| it["content"].clone());
    assert_eq!([content(blank), content(full)], [Some(Value::Null), Some(json!("an XFS file system"))]);
    assert!(site.plan(&full.0, "").expect_problem(409, "refused").contains("holds an XFS file system"));
    site.plan("sdb", "").expect_problem(400, "invalid");
    site.add(&json!({"path": blank.0, "confirm": blank.0})).expect_problem(400, "invalid");
    let operator = api.with_role("operator");
    operator.get(&format!("{}/unused-drives", site.host)).expect_problem(403, "forbidden");
    operator.post(&format!("{}/disks", site.host), site.confirmed(&blank.0, false)).expect_problem(403, "forbidden");

    let refusal = |request: &Value| site.add(request).expect_problem(409, "refused");
    let mut request = site.confirmed(&full.0, true);
    request["confirm"] = Value::Null;
    assert!(refusal(&request).contains("erases an XFS file system"));
    // Data without a signature, far from both ends.
    let request = site.confirmed(&blank.0, true);
    blank.write(b"in use now", STORE_SIZE / 2);
    assert!(refusal(&request).contains("has changed since the plan"));
    let request = site.confirmed(&blank.0, true);
    let holder = std::os::unix::fs::OpenOptionsExt::custom_flags(File::options().read(true), libc::O_EXCL).clone();
    let held = poll("the drive is free", HANGS, || holder.open(&blank.0).ok());
    assert!(
        api.post(&format!("{}/disks", site.host), request.clone()).expect_problem(409, "refused").contains("in use")
    );
    assert!(site.unused().iter().all(|it| it["path"] != blank.0));
    drop(held);
    // The other drive gets its name.
    let name = site.node_of(blank);
    let other = site.node_of(full);
    let aside = site.scratch.path().join("aside");
    let rename = |from: &PathBuf, to: &PathBuf| std::fs::rename(from, to).expect("rename a device");
    rename(&name, &aside);
    rename(&other, &name);
    assert!(refusal(&request).contains("is another disk now"));
    rename(&name, &other);
    rename(&aside, &name);
    assert!(full.has(XFS_MAGIC, 0) && blank.has(&[0; 4096], 0) && blank.has(b"in use now", STORE_SIZE / 2));

    let request = site.confirmed(&full.0, true);
    let added = site.add(&request).expect(200);
    assert!(!full.has(XFS_MAGIC, 0));
    assert!(refusal(&request).contains("has changed since the plan"), "a repetition must not erase the new store");
    assert!(site.unused().iter().all(|it| it["path"] != full.0));
    site.start("raw", &added);
    site.first.wait_for("the drive serves", |stat| active(stat) == 1);

    let directory = site.scratch.path().join("disk").display().to_string();
    std::fs::create_dir(&directory).expect("make a directory");
    let with = |site: &Site, query: &str, field: &str, value: u64| {
        let plan = site.plan(&directory, query).expect(200);
        site.add(&json!({"path": directory, "size": STORE_SIZE, field: value, "fingerprint": plan["fingerprint"]}))
    };
    let added = with(&site, "", "tier", 2).expect(200);
    site.start("directory", &added);
    site.first.wait_for("the directory serves", |stat| active(stat) == 2);
    assert_eq!(api.list("/servers")[1]["tier"], 2);
    // The new server runs already, so all that is left of the replacement is the drain.
    with(&site, "&replaces=1025", "replaces", 1025).expect(200);
    poll("the old disk is dropped", HANGS, || {
        (api.get("/servers/1025").expect(200)["state"] == "dropped").then_some(())
    });
    let audit = json!(api.list("/events?audit=true")).to_string();
    assert!(audit.contains(&format!(r#"\"path\":\"{}\""#, site.drives[1].0)), "{audit}");

    site.second.stop("directory");
    poll("the host is removed", HANGS, || (api.delete(&site.host).status == 204).then_some(()));
    assert!(api.list("/agents").is_empty() && api.list("/hosts").is_empty());
}

#[test]
#[ignore = "soak"]
fn an_administrator_adds_disks_finalizes_and_downloads_in_the_console() {
    needs!("losetup", "unshare", "cp", "sh", "mount", "tar", "node", "chromium");
    let Some(site) = crate::console::has_packages().then(Site::new).flatten() else { return };
    site.first.done(&["directory", "create", "-p", "/projects/<b>a & b/notes"]);
    let mut node = Command::new("node");
    let inherited = std::env::var("PATH").unwrap_or_default();
    let path = format!("{}:{inherited}", process::binary().parent().expect("a directory").display());
    node.arg("tests/operations.js")
        .current_dir(crate::console::web())
        .env("PATH", path)
        .env("CHROMIUM", process::find_tool("chromium").expect("it was found above"))
        .env("CAIRN_CONFIG_DIR", site.scratch.path().join("etc1"))
        .env("CAIRN_TEST_LOGIN", format!("{}/hosts#token={}", site.api.url, site.token))
        .env("CAIRN_TEST_DRIVE", &site.drives[1].0);
    process::die_with_test(&mut node, libc::SIGTERM);
    process::run(&mut node, HANGS).must_succeed("operations.js");
    assert!(!site.drives[1].has(XFS_MAGIC, 0));
    assert_eq!(site.first.json(&["upgrade"])["level"], Level::CURRENT.0);
    site.api.post("/upgrade/finalize", json!({})).expect_problem(409, "refused");
    assert_eq!(site.api.list("/metadata-servers").len(), 1);
    site.api.delete("/metadata-servers/1").expect_problem(409, "refused");
}

#[test]
fn files_are_listed_cloned_and_given_attributes_without_a_mount() {
    let cluster = Cluster::shared();
    let admin = Api::of(&cluster);
    let api = admin.with_role("operator");
    let viewer = admin.with_role("viewer");
    for name in ["a/deep", "b", "c"] {
        api.post("/directories", json!({"path": format!("/api-files/{name}"), "parents": true})).expect(201);
    }
    let mut names = api.list("/files?path=/api-files&limit=2");
    names.sort_by_key(|it| it["name"].to_string());
    assert_eq!(Vec::from_iter(names.iter().map(|it| &it["name"])), ["a", "b", "c"]);
    viewer.get("/files?path=/api-files").expect_problem(403, "forbidden");

    let set = |path: &str, body: Value| api.patch(&format!("/files/attributes?path={path}"), body);
    let get = |path: &str| viewer.get(&format!("/files/attributes?path={path}"));
    let change = set("/api-files/a", json!({"replicas": "2", "recursive": true})).expect(200);
    assert!(change["changed"] == 2 && change["warnings"].to_string().contains("lowers the redundancy"), "{change}");
    assert_eq!(Some(get("/api-files/a/deep").expect(200)), cluster.json(&["get-attr", "-p", "/api-files/a/deep"]));
    assert_eq!(get("/api-files/a/deep").expect(200)["replicas"], "2:1");
    let change = cluster.json(&["set-attr", "-p", "/api-files/a", "tier=1"]).expect("set-attr");
    assert!(change["changed"] == 1 && change["notes"][0].is_string(), "{change}");
    for body in [json!({}), json!({"replicas": "99"}), json!({"colour": "red"})] {
        set("/api-files/a", body).expect_problem(400, "invalid");
    }
    set("/", json!({"tier": 0})).expect_problem(403, "forbidden");
    get("/api-files/none").expect_problem(404, "not_found");
    get("/api-files/../x").expect_problem(400, "invalid");

    let clone = |target: &str, recursive: bool| {
        api.post("/files/clones", json!({"source": "/api-files/a", "target": target, "recursive": recursive}))
    };
    assert!(clone("/api-files/d", false).expect_problem(409, "refused").contains("is a directory"));
    assert!(clone("/api-files/a/deep/x", true).expect_problem(409, "refused").contains("into itself"));
    clone("/api-files/b", true).expect_problem(409, "exists");
    assert_eq!(clone("/api-files/d", true).expect(201)["cloned"], 2);
    assert_eq!(get("/api-files/d/deep").expect(200)["replicas"], "2:1");
    api.delete("/directories?path=/api-files&recursive=true").expect(200);
}

#[test]
fn only_administrators_download_the_metadata_and_the_bundle_and_use_the_stores() {
    needs!("curl", "tar");
    let cluster = Cluster::start_sized(HANGS, "512M");
    let api = Api::of(&cluster);
    let operator = api.with_role("operator");
    for path in ["/metadata-backup", "/support-bundle", "/kv?key=note"] {
        operator.get(path).expect_problem(403, "forbidden");
    }
    let revision =
        api.put("/kv?key=note&revision=0", json!({"value": "the user's secret"})).expect(200)["revision"].clone();
    api.put("/kv?key=note&revision=0", json!({"value": "other"})).expect_problem(409, "exists");
    assert_eq!(Some(api.get("/kv?key=note").expect(200)), cluster.json(&["kv", "get", "note"]));

    let read = |name: &str| std::fs::read_to_string(cluster.dir().join(name)).expect("read a secret").trim().to_owned();
    let token = read("etc/api-token");
    let download = |name: &str| {
        let file = cluster.beside(name).display().to_string();
        let url = format!("{}/api/v1/{name}", api.url);
        let header = format!("Authorization: Bearer {token}");
        cluster.tool("curl", &["-fsS", "--noproxy", "*", "-H", &header, "-o", &file, &url], HANGS);
        file
    };
    let bundle = download("support-bundle");
    let [names, content] = ["-tzf", "-xzOf"].map(|option| cluster.tool("tar", &[option, &bundle], HANGS));
    for name in ["/stat.json", "/get-event.json", "/upgrade.json", "/preflight.json", "/proc-meminfo"] {
        assert!(names.contains(name), "{name} is missing from {names}");
    }
    for secret in [token.as_str(), &read("etc/clusters/quickstart/auth_digest.key"), "user's secret"] {
        assert!(!content.contains(secret), "the bundle has {secret}");
    }
    let backup = download("metadata-backup");
    let bytes = std::fs::read(&backup).expect("read the backup");
    assert!(bytes.windows(13).any(|it| it == b"user's secret"));
    let audit = json!(api.list("/events?audit=true&code=API-1001")).to_string();
    assert!(audit.contains("GET /api/v1/metadata-backup") && audit.contains("GET /api/v1/support-bundle"), "{audit}");
    assert!(!audit.contains("user's secret"));
    api.delete(&format!("/kv?key=note&revision={revision}")).expect(204);
    api.delete("/kv?key=note").expect_problem(404, "not_found");

    let retention = api.patch("/metrics/retention", json!({"per_second_seconds": 86_400})).expect(200);
    assert_eq!(retention["per_second_seconds"], 86_400);
    assert_eq!(cluster.json(&["metrics", "retention"]).expect("retention")["per_second_seconds"], 86_400);
    api.patch("/metrics/retention", json!({"space_bytes": 1})).expect_problem(400, "invalid");
    assert!(api.delete("/csi/publications/none").expect_problem(409, "refused").contains("nothing is published"));

    let secret = cluster.beside("secret").display().to_string();
    std::fs::write(&secret, "0123456789abcdef".repeat(4)).expect("write a secret");
    cluster.cairn(&["key", "create", "k", "--file", &secret]).must_succeed("key create");
    let mut exported = cluster.json(&["key", "export", "k"]).expect("key export");
    api.post("/keys", exported.clone()).expect(409);
    exported["name"] = "other".into();
    exported["id"] = "0123456789abcdef".into();
    api.post("/keys", exported).expect(204);
    api.put("/security/secrets-key", json!({"name": "k"})).expect(200);
    let wraps = || Vec::from_iter(api.list("/keys").iter().map(|key| key["secrets"] == true));
    assert_eq!(wraps(), [true, false]);
    api.delete("/security/secrets-key").expect(200);
    assert_eq!(wraps(), [false, false]);
}
