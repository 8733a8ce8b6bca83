//! Backups to directories and buckets: what is sent, what comes back, and what survives kills and damage.

mod archives;
mod buckets;
mod coverage;
mod directories;
mod gaps;
mod lost_site;
mod readers;
mod worst_day;

use super::{Disk, KIB, MIB, check, done, json, refused, snapshot_names};
use crate::needs;
use cairn_tests::api::Api;
use cairn_tests::cluster::Cluster;
use cairn_tests::nbd::NbdClient;
use cairn_tests::process::{self, HANGS, poll};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

const SECRET: &str = "a secret of thirty-two bytes or more";

/// The files below a directory, with their sizes.
fn files(dir: &Path) -> BTreeMap<PathBuf, usize> {
    let mut all = BTreeMap::new();
    for path in std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()) {
        match path.metadata() {
            Ok(found) if found.is_file() => drop(all.insert(path, found.len() as usize)),
            _ => all.extend(files(&path)),
        }
    }
    all
}

fn used(dir: &Path) -> usize {
    files(dir).values().sum()
}

fn backups(cluster: &Cluster, volume: &str) -> Vec<Value> {
    json(cluster, format!("backup list {volume}").trim()).as_array().expect("a list").clone()
}

/// Makes a backup, and returns its id and the bytes that it has sent.
#[track_caller]
fn back_up(cluster: &Cluster, subject: &str) -> (String, usize) {
    done(cluster, &format!("backup create {subject}"));
    let newest = backups(cluster, "").pop().expect("a backup");
    (text(&newest["id"]), newest["sent_bytes"].as_u64().expect("a size") as usize)
}

fn text(value: &Value) -> String {
    value.as_str().expect("a text").to_owned()
}

#[track_caller]
fn check_backup(cluster: &mut Cluster, id: &str, content: &[u8]) {
    done(cluster, &format!("backup restore {id} --name restored"));
    check(cluster, "restored", content);
    done(cluster, "volume delete restored --no-trash -y");
}

fn with_directory() -> (Cluster, PathBuf) {
    let cluster = Cluster::start_sized(4 * HANGS, "512M");
    let dir = cluster.beside("target");
    done(&cluster, &format!("backup target add nas {}", dir.display()));
    (cluster, dir)
}

fn secret_file(cluster: &Cluster) -> String {
    std::fs::write(cluster.beside("secret"), SECRET).expect("write the secret");
    cluster.beside("secret").display().to_string()
}

fn wait_for_job(cluster: &Cluster, id: u64, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
    poll(what, HANGS, || cluster.json(&["job", "show", &id.to_string()]).filter(&holds))
}

fn queue(cluster: &Cluster, line: &str) -> u64 {
    json(cluster, &format!("{line} --no-wait"))[0]["id"].as_u64().expect("a job")
}

#[test]
fn later_backups_send_only_changes_and_each_can_be_deleted_alone() {
    let (mut cluster, dir) = with_directory();
    let mut disk = Disk::create(&mut cluster, "a", 12 * MIB);
    disk.write(0, 8 * MIB);
    let first = back_up(&cluster, "a");
    let full = disk.content.clone();
    assert!((8 * MIB..8 * MIB + 16 * KIB).contains(&first.1), "{first:?}");

    disk.write(4 * MIB + 20 * KIB, MIB);
    disk.write(10 * MIB, 4 * KIB);
    disk.zero_in_every_way();
    let second = back_up(&cluster, "a");
    check_backup(&mut cluster, &second.0, &disk.content);
    assert!((MIB..MIB * 6 / 5).contains(&second.1), "{second:?}");
    assert_eq!(snapshot_names(&cluster, "a").len(), 1, "only the newest base is kept");

    disk.write(5 * MIB, 3 * MIB);
    let mut last = disk.close(&mut cluster);
    done(&cluster, "volume resize a 7172K --shrink");
    last.truncate(7172 * KIB);
    done(&cluster, "snapshot create a small");
    let third = back_up(&cluster, "a@small");
    assert!(third.1 < 2 * MIB + 16 * KIB, "{third:?}");
    assert_eq!(snapshot_names(&cluster, "a").len(), 2, "the snapshot of a user replaces no base");

    refused(&cluster, "backup restore a", 1, "volume a exists");
    refused(&cluster, "backup restore a --name b --replicas 9", 1, "fewer replicas");
    refused(&cluster, &format!("backup target add typo {}/x/y", dir.display()), 1, "does not exist");
    refused(&cluster, "backup delete a", 2, "has 3 backups");
    done(&cluster, &format!("backup delete {}", second.0));
    check_backup(&mut cluster, &first.0, &full);
    let before = used(&dir);
    done(&cluster, &format!("backup delete {}", first.0));
    assert!(used(&dir) <= before - 4 * MIB, "{} of {before} bytes are left", used(&dir));
    check_backup(&mut cluster, "a@small", &last);

    // The blocks that the smaller volume lost must not come back from the base.
    done(&cluster, "volume resize a 12M");
    last.resize(12 * MIB, 0);
    let fourth = back_up(&cluster, "a");
    assert!(fourth.1 < 4 * KIB, "{fourth:?}");
    check_backup(&mut cluster, &fourth.0, &last);
    let last_backup = || json(&cluster, "backup coverage")[1]["last_backup_ns"].clone();
    assert_eq!(last_backup(), backups(&cluster, "a")[1]["created_ns"]);
    done(&cluster, &format!("backup delete {} {}", third.0, fourth.0));
    assert_eq!(last_backup(), Value::Null);
    assert_eq!(Vec::from_iter(files(&dir).into_keys()), [dir.join("cairn-backups.json")]);
    done(&cluster, "backup target remove nas");
    assert_eq!(snapshot_names(&cluster, "a"), ["small"]);
}

#[test]
fn a_thin_volume_is_compressed_and_comes_back_thin_across_the_pages_of_its_index() {
    let (mut cluster, _) = with_directory();
    let open = |cluster: &mut Cluster, name: &str| {
        let port = cairn_testkit::reserve_port();
        cluster.run_by_hand(name, &["nbd", "serve", name, "--listen", &format!("127.0.0.1:{port}")]);
        poll("the NBD server serves", HANGS, || NbdClient::connect(port, name).ok())
    };
    done(&cluster, "volume create thin 1T --chunk-size 1M");
    let mut nbd = open(&mut cluster, "thin");
    let places = [(1 << 30) - 8192, 5 << 30, (1 << 40) - 16_384];
    places.iter().for_each(|at| nbd.write_at(&[7; 16_384], *at).expect("write"));
    assert!(back_up(&cluster, "thin").1 < 2 * KIB);
    nbd.write_zeroes(places[1], 16_384).expect("zero");
    nbd.write_at(&[9; 4096], 1 << 30).expect("write");
    back_up(&cluster, "thin");
    done(&cluster, "backup restore thin --name copy");
    back_up(&cluster, "copy");
    done(&cluster, "volume delete copy --no-trash -y");
    done(&cluster, "backup restore copy");
    assert!(json(&cluster, "volume info copy")["chunks"].as_u64() <= Some(4));
    let mut copy = open(&mut cluster, "copy");
    let mut found = [[1; 16_384]; 2];
    for at in places {
        nbd.read_at(&mut found[0], at).and_then(|()| copy.read_at(&mut found[1], at)).expect("read");
        assert!(found[0] == found[1], "at {at}");
    }
}

#[test]
fn a_new_cluster_restores_from_the_target_alone_and_damage_is_named() {
    let (mut old, dir) = with_directory();
    done(&old, &format!("key create main --file {}", secret_file(&old)));
    done(&old, "volume create db 4M --encrypt main --replicas 2:2 --iops-limit 5000 --tag vm=shop --tag owner=anna");
    done(&old, "volume create www 4M --tag vm=shop");
    let mut disks = ["db", "www"].map(|name| Disk::open(&mut old, name, &vec![0; 4 * MIB]));
    disks.iter_mut().for_each(|disk| disk.write(MIB, 2 * MIB));
    done(&old, "backup create --tag vm=shop");
    done(&old, "backup create --metadata --encrypt main");
    std::fs::write(old.beside("rotated"), SECRET.to_uppercase()).expect("write the secret");
    done(&old, &format!("key rotate main --file {}", old.beside("rotated").display()));
    let [db, www] = disks.map(|disk| disk.close(&mut old));
    let holding = |piece: &[u8]| {
        let has =
            |path: &PathBuf| std::fs::read(path).expect("read").windows(64).take(4096).any(|it| it == &piece[..64]);
        files(&dir).into_keys().find(has)
    };
    assert_eq!(holding(&db[MIB..]), None, "the backup of an encrypted volume is encrypted");
    let object = holding(&www[MIB..]).expect("an object");
    let next = holding(&www[2 * MIB..]).expect("an object");
    let snapshots = backups(&old, "").iter().map(|it| it["snapshot"].clone()).collect::<Vec<_>>();
    assert_eq!(snapshots[0], snapshots[1], "a group is cut at one instant");
    old.stop();

    let mut new = Cluster::start_sized(4 * HANGS, "512M");
    let secret = secret_file(&new);
    let file = new.beside("metadata.cairn").display().to_string();
    std::fs::write(&secret, SECRET.to_uppercase()).expect("write the secret");
    let fetch = format!("backup fetch-metadata {} {file}", dir.display());
    refused(&new, &fetch, 2, "give the secret of key main");
    done(&new, &format!("{fetch} --key-file {secret}"));
    let (_, pairs) = cairn_mds::backup_file::read(&std::fs::read(&file).expect("read")[..]).expect("a whole backup");
    assert!(pairs.iter().any(|(key, _)| key.ends_with(b"www")));

    done(&new, &format!("backup target add old {}", dir.display()));
    let waiting = json(&new, "backup restore --all --no-wait");
    let is_db = |job: &&Value| text(&job["subject"]).starts_with("db ");
    let job = waiting.as_array().expect("jobs").iter().find(is_db).expect("a job")["id"].as_u64().expect("an id");
    wait_for_job(&new, job, "it asks for the key", |job| job["error"].to_string().contains("cairn key load main"));
    done(&new, &format!("key load main --file {secret}"));
    done(&new, "job wait");
    assert_eq!(json(&new, "backup restore --all"), json!([]), "it can be repeated");
    let info = json(&new, "volume info db");
    assert_eq!((&info["replicas"], &info["iops_limit"]), (&json!("2:2"), &json!(5000)));
    assert_eq!((&info["tags"]["vm"], &info["tags"]["owner"]), (&json!("shop"), &json!("anna")));
    assert!(info["encryption_key"].is_string());
    check(&mut new, "db", &db);
    check(&mut new, "www", &www);

    let theirs = text(&backups(&new, "www")[0]["id"]);
    let before = files(&dir);
    refused(&new, &format!("backup delete {theirs}"), 1, "another cluster made");
    let ours = back_up(&new, "www").0;
    refused(&new, "backup verify www", 2, "several volumes were named");
    done(&new, &format!("backup delete {ours}"));
    assert_eq!(files(&dir), before);

    assert!(backups(&new, "www")[0]["verified"].is_null());
    done(&new, &format!("backup verify {theirs}"));
    assert_eq!(backups(&new, "www")[0]["verified"], "ok");
    let name = |path: &Path| path.strip_prefix(&dir).expect("below it").display().to_string();
    let mut bytes = std::fs::read(&next).expect("read");
    bytes[5000] ^= 1;
    std::fs::write(&next, bytes).expect("write");
    refused(&new, &format!("backup restore {theirs} --name x"), 1, &format!("{} is damaged", name(&next)));
    std::fs::remove_file(&object).expect("remove");
    refused(&new, &format!("backup verify {theirs}"), 1, &format!("2 object(s) of backup {theirs} are bad"));
    assert!(done(&new, "backup list www").ends_with(" failed\n"));
    assert_eq!(new.json(&["backup", "show", &theirs]).expect("shown")["verified"], "failed");
    refused(&new, &format!("backup restore {theirs} --name x"), 1, &format!("{} is missing", name(&object)));
    let volumes = done(&new, "volume list");
    assert!(!volumes.contains("incoming") && !volumes.contains("\nx "), "{volumes}");
    done(&new, &format!("backup delete {theirs} --foreign"));
    assert!(!next.exists());
    done(&new, "backup verify db");
}

/// Runs the whole life of a backup against a bucket, whose server `stop` and `start` control.
fn survives_kills(cluster: &mut Cluster, stop: impl Fn(&mut Cluster), start: impl Fn(&mut Cluster)) {
    let mut disk = Disk::create(cluster, "a", 40 * MIB);
    [0, 20 * MIB].into_iter().for_each(|offset| disk.write(offset, 20 * MIB));
    let job = queue(cluster, "backup create a --bandwidth-limit 4M");
    let done_bytes = |job: &Value| job["done_bytes"].as_u64().expect("a size");
    let begun = wait_for_job(cluster, job, "it makes progress", |job| done_bytes(job) > 0);
    assert_eq!((&begun["state"], &begun["total_bytes"]), (&json!("running"), &json!(40 * MIB)));
    cluster.kill("agent");
    stop(cluster);
    cluster.run_by_hand("agent", &["agent"]);
    let waiting = wait_for_job(cluster, job, "it waits", |job| job["error"].to_string().contains("is unavailable"));
    assert!((done_bytes(&begun)..40 << 20).contains(&done_bytes(&waiting)), "{waiting}");
    start(cluster);
    wait_for_job(cluster, job, "it ends", |job| {
        assert!(done_bytes(job) >= done_bytes(&waiting), "it has begun again: {job}");
        job["state"] == "done"
    });

    disk.write(3 * MIB, 20 * MIB);
    let job = queue(cluster, "backup create a --bandwidth-limit 1M");
    wait_for_job(cluster, job, "it makes progress", |job| done_bytes(job) > 0);
    done(cluster, &format!("job cancel {job}"));
    wait_for_job(cluster, job, "it is cancelled", |job| job["state"] == "cancelled");
    assert_eq!((backups(cluster, "a").len(), snapshot_names(cluster, "a").len()), (1, 1));
    let first = text(&backups(cluster, "a")[0]["id"]);
    let (second, sent) = back_up(cluster, "a");
    assert!((20 * MIB..21 * MIB).contains(&sent), "{sent}");
    done(cluster, &format!("backup delete {first}"));
    done(cluster, "backup verify a");

    let job = queue(cluster, &format!("backup restore {second} --name b --bandwidth-limit 2M"));
    wait_for_job(cluster, job, "it makes progress", |job| done_bytes(job) > 0);
    refused(cluster, &format!("backup delete {second}"), 1, "reads backup");
    cluster.kill("agent");
    refused(cluster, "volume info b", 1, "`b`");
    cluster.run_by_hand("agent", &["agent"]);
    done(cluster, &format!("job wait {job}"));
    check(cluster, "b", &disk.content);
}

fn add_bucket(cluster: &Cluster, url: &str, access_key: &str, secret_key: &str) -> process::Outcome {
    let mut command = cluster.command(process::binary());
    command.args(["backup", "target", "add", "s3", url, "--access-key", access_key]);
    process::run_verb(&mut command, &format!("{secret_key}\r\n"))
}

#[test]
fn a_backup_to_a_gateway_resumes_after_a_kill_and_waits_for_its_target() {
    let mut cluster = Cluster::start_sized(6 * HANGS, "1G");
    let address = format!("127.0.0.1:{}", cairn_testkit::reserve_port());
    let far = std::cell::RefCell::new(Cluster::start_sized(6 * HANGS, "1G"));
    let start = |_: &mut Cluster| {
        far.borrow_mut().run_by_hand("s3", &["s3", "serve", "--listen", &address]);
        poll("the gateway listens", HANGS, || std::net::TcpStream::connect(&address).ok());
    };
    start(&mut cluster);
    let user = json(&far.borrow(), "s3 user create keeper");
    let keys = (text(&user["access_key"]), text(&user["secret_key"]));
    let url = format!("http://{address}/vault/site1");
    add_bucket(&cluster, &url, &keys.0, &keys.1).must_fail("no bucket", 1, "NoSuchBucket");
    done(&far.borrow(), "s3 bucket create vault --owner keeper");
    add_bucket(&far.borrow(), &url, &keys.0, &keys.1).must_fail("its own bucket", 1, "in a bucket of this cluster");
    add_bucket(&cluster, &url, &keys.0, "wrong").must_fail("a wrong key", 1, "SignatureDoesNotMatch");
    add_bucket(&cluster, &url, &keys.0, &keys.1).must_succeed("add the target");
    assert!(!done(&cluster, "backup target list -o json").contains(&keys.1));
    survives_kills(&mut cluster, |_| assert!(far.borrow_mut().stop_by_hand("s3").success()), start);

    // The survivor restores from its own bucket, and neither backs up to it nor counts it.
    let survivor = far.into_inner();
    add_bucket(&survivor, &url, &keys.0, &keys.1).must_succeed("a target with the backups of another cluster");
    done(&survivor, "backup restore a --name a");
    refused(&survivor, "backup create a", 1, "in a bucket of this cluster");
    done(&survivor, "backup policy create p --all-volumes --every 1d --keep last=1");
    let coverage = json(&survivor, "backup coverage").to_string();
    assert!(
        !coverage.contains(r#""state":"covered""#) && coverage.contains("in a bucket of this cluster"),
        "{coverage}"
    );
}

#[test]
#[ignore = "soak"]
fn a_backup_to_minio_resumes_after_a_kill_and_waits_for_its_target() {
    needs!("minio");
    let mut cluster = Cluster::start_sized(6 * HANGS, "1G");
    let address = format!("127.0.0.1:{}", cairn_testkit::reserve_port());
    let dir = cluster.beside("minio");
    let keys = ("keeper", "a long secret".replace(' ', "-"));
    let server = std::cell::RefCell::new(None);
    std::fs::create_dir_all(dir.join("data/vault")).expect("create the bucket");
    let start = |_: &mut Cluster| {
        let mut command = std::process::Command::new("minio");
        command
            .args(["server", "--quiet", "--address", &address, "--certs-dir"])
            .args([dir.join("certs"), dir.join("data")]);
        command.envs([("MINIO_ROOT_USER", keys.0), ("MINIO_ROOT_PASSWORD", &keys.1), ("MINIO_UPDATE", "off")]);
        process::die_with_test(command.envs([("MINIO_BROWSER", "off"), ("MINIO_CI_CD", "on")]), libc::SIGKILL);
        server.replace(Some(command.spawn().expect("start minio")));
    };
    let stop = |_: &mut Cluster| {
        let mut child = server.take().expect("it runs");
        child.kill().and_then(|()| child.wait()).expect("kill minio");
    };
    start(&mut cluster);
    let url = format!("http://{address}/vault");
    poll("MinIO serves", HANGS, || (add_bucket(&cluster, &url, keys.0, &keys.1).code == 0).then_some(()));
    survives_kills(&mut cluster, stop, start);
    stop(&mut cluster);
}

#[test]
fn a_policy_keeps_its_count_and_alerts_tell_of_late_and_damaged_backups() {
    let (mut cluster, dir) = with_directory();
    let admin = Api::of(&cluster);
    let policy =
        json!({"name": "p", "target": "nas", "keep": {"last": 2}, "every_seconds": 31_000_000, "tags": ["keep"]});
    let operator = admin.with_role("operator");
    let mut disk = Disk::create(&mut cluster, "a", 2 * MIB);
    disk.write(0, MIB);
    done(&cluster, "volume set a tag.keep=yes");
    let manual = back_up(&cluster, "a").0;
    operator.post("/backup-policies", policy.clone()).expect(403);
    operator.delete(&format!("/backup-targets/nas/backups/{manual}")).expect(403);
    operator.post("/backup-targets/nas/backups", json!({"metadata": true})).expect(403);
    admin.post("/backup-policies", policy).expect(201);
    poll("the policy runs by itself", HANGS, || (backups(&cluster, "a").len() == 2).then_some(()));
    let oldest = text(&backups(&cluster, "a")[1]["id"]);
    // The second run finds the first unfinished, and must still have what was written since.
    done(&cluster, "job wait");
    for options in [" --no-wait", ""] {
        disk.write(MIB, 4 * KIB);
        done(&cluster, &format!("backup policy run p{options}"));
    }
    done(&cluster, "job wait");
    let ids = Vec::from_iter(operator.list("/backup-targets/nas/backups").iter().map(|it| text(&it["id"])));
    assert!(ids.len() == 3 && ids[2] == manual && !ids.contains(&oldest), "{ids:?}");
    let page = crate::metrics::page_with(&admin, "cairn_backup_failing");
    assert!(page.contains(r#"cairn_backup_failing{target="nas",volume="a"} 0"#), "{page}");
    refused(&cluster, "backup target remove nas", 1, "backup policy p uses");

    let alert = |rule: &str| admin.list("/alerts").into_iter().find(|it| it["rule"] == rule);
    let largest = files(&dir).into_iter().max_by_key(|(_, size)| *size).expect("an object").0;
    std::fs::remove_file(largest).expect("remove");
    operator.post(&format!("/backup-targets/nas/backups/{}/verify", ids[0]), json!({})).expect(202);
    assert!(poll("the alert fires", HANGS, || alert("backup-failed")).to_string().contains("is missing"));
    let (healed, sent) = back_up(&cluster, "a");
    assert!(sent > MIB, "a backup does not build on a damaged one");
    check_backup(&mut cluster, &healed, &disk.content);
    done(&cluster, "backup verify a");
    poll("the alert ends", HANGS, || alert("backup-failed").is_none().then_some(()));

    // What a file system that is not mounted looks like.
    let away = cluster.beside("away");
    std::fs::rename(&dir, &away).and_then(|()| std::fs::create_dir(&dir)).expect("move the target");
    done(&cluster, "backup policy set p --every 10s");
    assert!(poll("the alert fires", HANGS, || alert("backup-overdue")).to_string().contains("mounted"));
    assert_eq!((used(&dir), json(&cluster, "job list --unfinished").to_string().matches("to nas").count()), (0, 1));
    done(&cluster, "backup policy delete p");
    done(&cluster, &format!("backup target set nas --url {} --metadata", away.display()));
    poll("the metadata is sent", HANGS, || backups(&cluster, "").iter().any(|it| it["volume_id"] == 0).then_some(()));
}

/// The fixture has a full and an incremental backup of one volume, and an encrypted one of another.
#[test]
fn backups_of_format_version_1_are_restored() {
    let mut cluster = Cluster::start_sized(4 * HANGS, "512M");
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/backup-target-1");
    // The agents write to a new target, to try it.
    let copy = cluster.beside("target").display().to_string();
    cluster.tool("cp", &["-r", &fixture.display().to_string(), &copy], HANGS);
    done(&cluster, &format!("backup target add old {copy}"));
    let mut content = vec![0; 3 * MIB];
    content[MIB - 8 * KIB..MIB + 8 * KIB].fill(1);
    check_backup(&mut cluster, "plain@one", &content);
    let job = queue(&cluster, "backup restore secret");
    wait_for_job(&cluster, job, "it asks for the key", |job| job["error"].is_string());
    done(&cluster, &format!("key load main --file {}", secret_file(&cluster)));
    done(&cluster, &format!("job wait {job}"));
    check(&mut cluster, "secret", &content);
    content[MIB..MIB + 4 * KIB].fill(2);
    content[MIB - 8 * KIB..MIB - 4 * KIB].fill(0);
    check_backup(&mut cluster, "plain", &content);
}

#[test]
#[ignore = "soak"]
fn a_recovery_of_the_metadata_does_not_resume_a_restore_that_has_ended() {
    let (mut cluster, _) = with_directory();
    let mut disk = Disk::create(&mut cluster, "a", 4 * MIB);
    disk.write(0, 4 * MIB);
    disk.close(&mut cluster);
    back_up(&cluster, "a");
    let job = queue(&cluster, "backup restore a --name b --bandwidth-limit 256K");
    let file = cluster.beside("metadata");
    wait_for_job(&cluster, job, "it has its volume", |job| job["total_bytes"] != 0);
    done(&cluster, &format!("backup-metadata {}", file.display()));
    done(&cluster, &format!("job wait {job}"));
    let mut disk = Disk::open(&mut cluster, "b", &vec![0; 4 * MIB]);
    disk.write(0, 4 * MIB);
    let content = disk.close(&mut cluster);

    let dir = cluster.dir().display().to_string();
    let servers = ["cs1", "cs2", "cs3", "cs4"];
    let state: Value = std::fs::read_to_string(format!("{dir}/quickstart.json")).expect("read").parse().expect("JSON");
    cluster.kill_everything();
    (1..=3).for_each(|number| drop(std::fs::remove_dir_all(format!("{dir}/mds{number}"))));
    let sources = format!("--from-backup {} {}", file.display(), servers.map(|it| format!("{dir}/{it}")).join(" "));
    done(&cluster, &format!("recover-metadata -r {dir}/mds1 -a 127.0.0.1:{} {sources}", state["mds_ports"][0]));
    ["mds1"].iter().chain(&servers).for_each(|label| cluster.restart(label));
    cluster.stat();
    assert!(!done(&cluster, "job list --unfinished").contains("restore"));
    let names = json(&cluster, "volume list")
        .as_array()
        .expect("a list")
        .iter()
        .map(|it| text(&it["name"]))
        .collect::<Vec<_>>();
    let name = names.iter().find(|name| name.starts_with(".incoming-restore-")).expect("the name of that time");
    done(&cluster, &format!("volume rename {name} b"));
    check(&mut cluster, "b", &content);
}
