//! What is called protected can be restored.

use super::*;
use crate::s3::S3;
use std::fs;

fn item(cluster: &Cluster, name: &str) -> Value {
    let all = json(cluster, "backup coverage --all");
    all.as_array().expect("a list").iter().find(|item| item["name"] == name).cloned().unwrap_or_default()
}

fn run_policy(cluster: &Cluster) {
    poll("the policy has had its first run", HANGS, || {
        let status = &json(cluster, "backup policy show p")["status"];
        (status["run_ns"].is_u64() && status["running"] == false).then_some(())
    });
    for line in ["job wait", "backup policy run p", "job wait"] {
        done(cluster, line);
    }
}

#[test]
#[ignore = "soak"]
fn coverage_follows_what_the_target_holds() {
    let (mut cluster, dir) = with_directory();
    let mut disk = Disk::create(&mut cluster, "a", 2 * MIB);
    disk.write(0, MIB);
    done(&cluster, "volume set a tag.keep=yes");
    done(&cluster, "alert hold protection-missing 1s");
    done(&cluster, "backup policy create p --tag keep --every 300d --keep last=1");
    let api = Api::of(&cluster);
    let expect = |state: &str| {
        let found = item(&cluster, "a");
        let is_covered = state == "covered";
        assert!(found["state"] == state && found["last_backup_ns"].is_u64() == is_covered, "{found}");
        let sample = format!("cairn_unprotected{{kind=\"volume\"}} {}", u8::from(!is_covered));
        poll("the alert and the metric agree", HANGS, || {
            let has_alert = api.list("/alerts").iter().any(|alert| alert["rule"] == "protection-missing");
            (has_alert != is_covered && api.get_root("/metrics").text.contains(&sample)).then_some(())
        });
    };
    let delete = || drop(done(&cluster, &format!("backup delete {} -y", text(&backups(&cluster, "a")[0]["id"]))));
    let damage = || {
        fs::remove_file(files(&dir).into_iter().max_by_key(|(_, size)| *size).expect("an object").0).expect("remove");
        refused(&cluster, "backup verify a", 1, "is missing");
    };
    let other = cluster.beside("empty");
    let point_elsewhere = || drop(done(&cluster, &format!("backup target set nas --url {}", other.display())));
    for lose in [&delete as &dyn Fn(), &damage, &point_elsewhere] {
        run_policy(&cluster);
        expect("covered");
        lose();
        expect("missing");
    }
    run_policy(&cluster);
    assert!(item(&cluster, "a")["last_snapshot_ns"].is_u64());
    fs::remove_dir_all(other.join("backups")).expect("empty the target");
    assert_eq!(item(&cluster, "a")["state"], "missing");
    fs::remove_dir_all(&other).expect("lose the target");
    assert!(text(&item(&cluster, "a")["error"]).contains("mounted"));
}

#[test]
#[ignore = "soak"]
fn all_is_everything_also_beside_directories_with_snapshots_and_a_drill_changes_no_target() {
    crate::needs_fuse!();
    let safe = cairn_tests::cluster::scratch();
    let mut old = Cluster::start_sized(4 * HANGS, "512M");
    S3::first(&mut old).put("/docs", "").ok();
    done(&old, &format!("key create main --file {}", secret_file(&old)));
    done(&old, &format!("backup target create nas {} --encrypt main --metadata", safe.path().display()));
    done(&old, "volume rename demo disk");
    for path in ["srv/home", "srv/www"] {
        fs::create_dir_all(old.mount().join(path)).expect("mkdir");
    }
    fs::write(old.mount().join("srv/www/index"), "hello").expect("write");
    done(&old, "backup policy create p --all --every 300d --keep last=1");
    run_policy(&old);
    for name in ["disk", "/", "docs"] {
        assert_eq!(item(&old, name)["state"], "covered", "{name}");
    }

    fs::create_dir(old.mount().join("srv/new")).expect("mkdir");
    for path in ["/srv/home", "/srv/new"] {
        done(&old, &format!("directory snapshot create {path} monday"));
        assert!(item(&old, path)["last_snapshot_ns"].is_u64());
    }
    assert_eq!([&item(&old, "/srv/home")["state"], &item(&old, "/srv/new")["state"]], ["covered", "pending"]);

    // `/srv/www` gets an earlier backup than `/`, and `/srv/home` a later one.
    done(&old, "backup create --directory /srv/www");
    for (path, text) in [("srv/loose", "loose"), ("srv/www/index", "welcome"), ("srv/home/old", "old")] {
        fs::write(old.mount().join(path), text).expect("write");
    }
    run_policy(&old);
    done(&old, "backup coverage --check");
    fs::rename(old.mount().join("srv/home/old"), old.mount().join("srv/home/new")).expect("rename");
    done(&old, "backup create --directory /srv/home");
    assert_eq!(item(&old, "/srv/home")["last_backup_ns"], backups(&old, "").pop().expect("a backup")["created_ns"]);
    done(&old, "backup configuration save");
    drop(old);

    let mut new = Cluster::start_sized(4 * HANGS, "512M");
    S3::at("", &json(&new, "s3 user create spare")).start(&mut new, "s3", &["--shards", "2"]);
    let before = files(safe.path());
    let recover = format!("backup recover-site {} --key-file {}", safe.path().display(), secret_file(&new));
    done(&new, "directory create /srv");
    let forced = new.cairn(&Vec::from_iter(recover.split(' ').chain(["--force"])));
    assert!(forced.code == 1 && forced.stdout.contains("rename these"), "{}{}", forced.stdout, forced.stderr);
    refused(&new, "directory show /srv/home", 1, "does not exist");
    done(&new, "directory delete /srv");
    for _ in 0..2 {
        done(&new, &recover);
    }
    let read = |path: &str| fs::read_to_string(new.mount().join(path)).ok();
    poll("the files are back", HANGS, || read("srv/home/new"));
    let texts = ["srv/loose", "srv/www/index", "srv/home/new", "srv/home/old"].map(read);
    assert_eq!(texts.each_ref().map(Option::as_deref), [Some("loose"), Some("welcome"), Some("old"), None]);
    done(&new, "s3 bucket show docs");
    poll("an alert tells of the pause", HANGS, || {
        done(&new, "alert list -o json").contains("--take-over").then_some(())
    });
    assert_eq!((json(&new, "backup policy list"), files(safe.path())), (json!([]), before));

    done(&new, &format!("{recover} --take-over"));
    assert_eq!(json(&new, "backup policy show p")["policy"]["all"], true);
    assert_eq!(json(&new, "backup target list")[0]["metadata"], true);
    run_policy(&new);
    poll("everything is covered", HANGS, || (json(&new, "backup coverage") == json!([])).then_some(()));
}

#[test]
#[ignore = "soak"]
fn objects_that_move_during_a_backup_are_saved_under_their_new_keys() {
    // The job reads about 16 objects ahead of what it has sent, so it reaches the last long after its first checkpoint.
    const COUNT: usize = 64;
    let (mut cluster, _) = with_directory();
    let s3 = S3::first(&mut cluster);
    s3.put("/flow", "").ok();
    let content = directories::noise(600 * KIB);
    for number in 0..COUNT {
        s3.put(&format!("/flow/in/{number:02}"), &content).ok();
    }
    let job = queue(&cluster, "backup create --bucket flow --bandwidth-limit 1M");
    wait_for_job(&cluster, job, "it has listed the bucket", |job| job["total_bytes"].as_u64() > Some(0));
    s3.put("/flow/done/last", "moved").ok();
    done(&cluster, &format!("s3 object delete flow in/{:02} --yes", COUNT - 1));
    done(&cluster, &format!("job wait {job}"));
    let backup = backups(&cluster, "").remove(0);
    assert_eq!((&backup["partial"], &backup["entries"]), (&json!(false), &json!(COUNT)));
    assert!(done(&cluster, "backup ls bucket/flow done/").contains("done/last"));
    done(&cluster, "backup verify bucket/flow");
}

#[test]
#[ignore = "soak"]
fn objects_that_move_during_every_listing_are_saved_under_one_of_their_keys() {
    const COUNT: usize = 300;
    let (mut cluster, _) = with_directory();
    let s3 = S3::first(&mut cluster);
    s3.put("/flow", "").ok();
    // These put the old keys and the new ones on different pages of a listing.
    let filler = cluster.beside("filler");
    std::fs::create_dir(&filler).expect("mkdir");
    for number in 0..9000 {
        std::fs::write(filler.join(number.to_string()), "x").expect("write");
    }
    done(&cluster, &format!("s3 object upload --recursive flow m/ {}", filler.display()));
    for number in 0..COUNT {
        s3.put(&format!("/flow/z/{number:03}"), "x").ok();
    }
    done(&cluster, "backup create --bucket flow");
    let job = queue(&cluster, "backup create --bucket flow");
    for number in 0..COUNT {
        s3.put(&format!("/flow/a/{number:03}"), "x").ok();
        s3.delete(&format!("/flow/z/{number:03}")).ok();
    }
    done(&cluster, &format!("job wait {job}"));
    // A folder that the backup lacks cannot be listed.
    let listed = ["a/", "z/"].map(|folder| cluster.cairn(&["backup", "ls", "bucket/flow", folder]).stdout).concat();
    let is_saved = |number: &usize| ["a", "z"].iter().any(|folder| listed.contains(&format!("{folder}/{number:03}")));
    assert_eq!(Vec::from_iter((0..COUNT).filter(|number| !is_saved(number))), [0; 0]);
}
