//! Lost objects, half a machine, and keys after rotations and recoveries.

use super::*;

fn run(cluster: &Cluster, line: &str) -> process::Outcome {
    cluster.cairn(&Vec::from_iter(line.split(' ')))
}

fn largest(dir: &Path) -> PathBuf {
    files(dir).into_iter().max_by_key(|(_, size)| *size).expect("an object").0
}

#[test]
fn a_policy_notices_lost_objects_and_deletes_only_what_it_has_announced() {
    let (mut cluster, dir) = with_directory();
    let mut disk = Disk::create(&mut cluster, "a", 2 * MIB);
    disk.write(0, MIB);
    done(&cluster, "volume set a tag.keep=yes");
    done(&cluster, "backup policy create p --tag keep --every 300d --keep last=9 --full-every 3 --verify-every 9000d");
    let field =
        |cluster: &Cluster, name: &str| Value::from_iter(backups(cluster, "a").iter().map(|it| it[name].clone()));
    poll("its first backup is verified", HANGS, || (field(&cluster, "verified") == json!(["ok"])).then_some(()));
    let run_policy =
        |cluster: &Cluster| ["job wait", "backup policy run p", "job wait"].map(|line| done(cluster, line));
    run_policy(&cluster);
    std::fs::remove_file(largest(&dir)).expect("remove");
    (0..4).for_each(|_| drop(run_policy(&cluster)));
    assert_eq!(field(&cluster, "incremental"), json!([false, true, false, true, true, false]));
    assert_eq!(field(&cluster, "verified"), json!(["ok", "failed", null, null, null, null]));
    let api = Api::of(&cluster);
    poll("the alert fires", HANGS, || api.list("/alerts").into_iter().find(|it| it["rule"] == "backup-failed"));
    let ids = Vec::from_iter(backups(&cluster, "a").iter().map(|it| text(&it["id"])));
    check_backup(&mut cluster, &ids[2], &disk.content);

    done(&cluster, &format!("backup protect {}", ids[0]));
    refused(&cluster, &format!("backup delete {}", ids[0]), 1, "is protected");
    assert_eq!(json(&cluster, "backup policy set p --keep last=1 --dry-run")["impact"]["expired"], 4);
    assert_eq!(json(&cluster, "backup policy show p")["policy"]["keep"]["last"], 9);
    assert!(run(&cluster, "backup policy set p --keep last=1 --yes").text().contains("destroys 4 existing backup(s)"));
    run_policy(&cluster);
    assert_eq!(field(&cluster, "protected"), json!([true, false]));
    assert_eq!(field(&cluster, "verified"), json!(["failed", null]), "the deletion has noticed it");
    done(&cluster, "backup verify --all");
    let alert = || api.list("/alerts").into_iter().find(|it| it["rule"] == "backup-failed");
    poll("the alert ends", HANGS, || alert().is_none().then_some(()));

    done(&cluster, &format!("key create main --file {}", secret_file(&cluster)));
    let away = cluster.beside("away");
    let rotated = cluster.beside("rotated");
    std::fs::write(&rotated, SECRET.to_uppercase()).expect("write the secret");
    std::fs::rename(&dir, &away).expect("move the target");
    refused(&cluster, &format!("key rotate main --file {}", rotated.display()), 1, "warning: backup target nas");
    poll("the alert names the key", HANGS, || alert().filter(|it| it.to_string().contains("key main")));
    std::fs::rename(&away, &dir).expect("move it back");
    done(&cluster, "backup create a --encrypt main");
    poll("that alert ends", HANGS, || alert().is_none().then_some(()));

    std::fs::remove_dir_all(dir.join("backups")).expect("remove the manifests");
    done(&cluster, "backup create a");
    poll("the alert names the loss", HANGS, || alert().filter(|it| it.to_string().contains("is gone from")));
}

#[test]
fn a_restore_names_what_it_leaves_out_and_salvages_the_rest() {
    let (mut cluster, dir) = with_directory();
    assert_eq!(json(&cluster, "backup target check nas")["agents"][0]["error"], Value::Null);
    let mut disk = Disk::create(&mut cluster, "root", 2 * MIB);
    disk.write(0, MIB);
    disk.write(MIB, 8 * KIB);
    let mut content = disk.close(&mut cluster);
    for line in ["volume set root tag.vm=shop", "volume create data 1M --tag vm=shop"] {
        done(&cluster, line);
    }
    (0..2).for_each(|_| drop(done(&cluster, "backup create --tag vm=shop")));
    done(&cluster, "backup restore --tag vm=shop --suffix -copy");
    assert_eq!(json(&cluster, "volume info data-copy")["tags"]["vm"], "shop-copy");
    check(&mut cluster, "root-copy", &content);
    refused(&cluster, "backup restore root --before 2020-01-01", 1, "before that time");

    let of_data = Vec::from_iter(backups(&cluster, "data").iter().map(|it| text(&it["id"])));
    for (id, suffix, reason) in [(&of_data[1], "-old", "not from the newer"), (&of_data[0], "-half", "data is missing")]
    {
        done(&cluster, &format!("backup delete {id}"));
        refused(&cluster, &format!("backup restore --tag vm=shop --suffix {suffix}"), 1, reason);
        done(&cluster, &format!("volume info root{suffix}"));
    }

    let image = cluster.beside("root.qcow2").display().to_string();
    done(&cluster, &format!("backup extract {} root {image}", dir.display()));
    done(&cluster, &format!("volume import {image} imported"));
    check(&mut cluster, "imported", &content);
    std::fs::remove_file(largest(&dir)).expect("remove");
    refused(&cluster, "backup restore root --name saved --salvage", 1, &format!("(offset+length) 0+{MIB}"));
    content[..MIB].fill(0);
    check(&mut cluster, "saved", &content);
}

#[test]
#[ignore = "soak"]
fn a_tag_selects_more_volumes_than_one_cut_takes() {
    let (cluster, _) = with_directory();
    (0..70).for_each(|n| drop(done(&cluster, &format!("volume create v{n} 1M --tag many --tag vm=m{}", n % 35))));
    done(&cluster, "backup create --tag many");
    let moments =
        BTreeMap::from_iter(backups(&cluster, "").iter().map(|it| (text(&it["volume"]), text(&it["snapshot"]))));
    assert!((0..35).all(|n| moments[&format!("v{n}")] == moments[&format!("v{}", n + 35)]), "{moments:?}");
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Rotate,
    /// A rotation while the target is down.
    RotateUnseen,
    /// The metadata is recovered from a backup that is as old as the cluster's volume.
    Recover,
    LoseSite,
    /// Another cluster takes the key, and rotates it on the same target.
    SecondCluster,
}

/// A user who keeps nothing but the current secret and the last export.
struct Keeper {
    cluster: Cluster,
    safe: String,
    secrets: u32,
    backup: String,
    content: Vec<u8>,
}

impl Keeper {
    fn new(safe: &Path) -> Self {
        let cluster = Cluster::start_sized(20 * HANGS, "512M");
        let safe = safe.display().to_string();
        let mut keeper = Self { cluster, safe, secrets: 0, backup: String::new(), content: Vec::new() };
        keeper.change_secret("create");
        let Self { cluster, safe, .. } = &mut keeper;
        done(cluster, &format!("backup target add t {safe}/target"));
        done(cluster, "volume create vm 1M --encrypt main");
        let mut disk = Disk::open(cluster, "vm", &vec![0; MIB]);
        disk.write(0, MIB);
        let content = disk.close(cluster);
        let backup = back_up(cluster, "vm").0;
        done(cluster, &format!("metadata backup {safe}/metadata"));
        Self { content, backup, ..keeper }
    }

    fn secret(&self) -> String {
        format!("{}/secret{}", self.safe, self.secrets)
    }

    /// Returns what the command has said.
    fn change_secret(&mut self, verb: &str) -> String {
        let old = self.secret();
        self.secrets += 1;
        std::fs::write(self.secret(), format!("{:040}", self.secrets)).expect("write the secret");
        let outcome = run(&self.cluster, &format!("key {verb} main --file {}", self.secret()));
        assert_eq!(outcome.code, i32::from(outcome.text().contains("backup target")), "{}", outcome.text());
        std::fs::write(format!("{}/export", self.safe), done(&self.cluster, "key export main")).expect("write it");
        assert!(verb == "create" || std::fs::remove_file(old).is_ok());
        outcome.text()
    }

    fn load(&self, cluster: &Cluster) {
        let import = run(cluster, &format!("key import {}/export", self.safe));
        assert!(import.code == 0 || import.text().contains("already has the key"), "{}", import.text());
        done(cluster, &format!("key load main --file {}", self.secret()));
    }

    /// A new cluster, which has taken the key from the target before it gets the export.
    fn new_site(&self) -> Cluster {
        let cluster = Cluster::start_sized(20 * HANGS, "512M");
        done(&cluster, &format!("backup target add t {}/target", self.safe));
        let job = queue(&cluster, &format!("backup restore {}", self.backup));
        wait_for_job(&cluster, job, "it asks for the key", |job| job["error"].is_string());
        self.load(&cluster);
        done(&cluster, &format!("job wait {job}"));
        cluster
    }

    fn recover(&mut self) {
        let dir = self.cluster.dir().display().to_string();
        let servers = ["cs1", "cs2", "cs3", "cs4"];
        let state = std::fs::read_to_string(format!("{dir}/quickstart.json")).expect("read");
        let port = state.parse::<Value>().expect("JSON")["mds_ports"][0].clone();
        self.cluster.kill_everything();
        (1..=3).for_each(|number| drop(std::fs::remove_dir_all(format!("{dir}/mds{number}"))));
        let sources =
            format!("--from-backup {}/metadata {}", self.safe, servers.map(|it| format!("{dir}/{it}")).join(" "));
        done(&self.cluster, &format!("metadata recover -r {dir}/mds1 -a 127.0.0.1:{port} {sources}"));
        ["mds1"].iter().chain(&servers).for_each(|label| self.cluster.restart(label));
        self.cluster.stat();
        self.load(&self.cluster);
    }

    fn take(&mut self, step: Step) {
        let target = format!("{}/target", self.safe);
        let away = format!("{}/away", self.safe);
        match step {
            Step::Rotate => assert!(!self.change_secret("rotate").contains("backup target")),
            Step::RotateUnseen => {
                std::fs::rename(&target, &away).expect("move the target");
                assert!(self.change_secret("rotate").contains("warning: backup target t"));
                std::fs::rename(&away, &target).expect("move it back");
            }
            Step::Recover => self.recover(),
            Step::LoseSite => {
                self.cluster = self.new_site();
                // The backup of another cluster is never replaced.
                std::fs::remove_file(format!("{}/metadata", self.safe)).expect("remove it");
                done(&self.cluster, &format!("metadata backup {}/metadata", self.safe));
            }
            Step::SecondCluster => {
                let second = self.new_site();
                done(&second, &format!("key rotate main --file {}", secret_file(&second)));
            }
        }
        check(&mut self.cluster, "vm", &self.content);
        let image = format!("{}/image", self.safe);
        let key = format!("{} --key-export {}/export", self.secret(), self.safe);
        done(&self.cluster, &format!("backup extract {target} {} {image} --force --key-file {key}", self.backup));
        assert!(std::fs::read(image).expect("read") == self.content, "after {step:?}");
    }
}

fn keep(steps: &[Step]) {
    let safe = tempfile::tempdir().expect("a directory");
    let mut keeper = Keeper::new(safe.path());
    steps.iter().for_each(|step| keeper.take(*step));
}

#[test]
fn the_current_secret_and_export_open_recovered_metadata_and_a_stale_target() {
    keep(&[Step::RotateUnseen, Step::LoseSite, Step::Rotate, Step::Recover]);
}

#[test]
#[ignore = "soak"]
fn the_current_secret_and_export_suffice_after_any_order_of_events() {
    use Step::{LoseSite, Recover, Rotate, RotateUnseen, SecondCluster};
    for steps in [
        [Rotate, Recover, Rotate, Recover],
        [Recover, RotateUnseen, Recover, LoseSite],
        [SecondCluster, LoseSite, Rotate, Recover],
        [RotateUnseen, SecondCluster, Recover, LoseSite],
        [LoseSite, RotateUnseen, LoseSite, SecondCluster],
        [Rotate, Rotate, LoseSite, Recover],
    ] {
        keep(&steps);
    }
}
