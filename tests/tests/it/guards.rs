//! Removals that would lose data or the majority are refused, with what would be lost.

use crate::fsx::fallocate;
use crate::needs_fuse;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{HANGS, poll};
use serde_json::Value;
use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Label and id of each chunk server.
fn servers(cluster: &Cluster) -> Vec<(String, u64, String)> {
    let stat = cluster.stat();
    let one = |cs: &Value| {
        let label = cs["repository"].as_str()?.rsplit('/').next()?.to_owned();
        Some((label, cs["id"].as_u64()?, cs["state"].as_str()?.to_owned()))
    };
    stat["cs"].as_array().expect("servers").iter().map(|cs| one(cs).expect("a server")).collect()
}

fn mds_state(cluster: &Cluster, id: u64) -> Option<String> {
    let stat = cluster.json(&["stat"])?;
    let one = stat["mds"].as_array()?.iter().find(|mds| mds["id"] == id)?.clone();
    Some(one["state"].as_str()?.to_owned())
}

/// Reads the first block of a file from its server, whatever the kernel has cached.
fn read_block(path: &Path) -> std::io::Result<()> {
    let mut store = vec![0u8; 8192];
    let skip = store.as_ptr().align_offset(4096);
    let mut file = fs::File::options().read(true).custom_flags(libc::O_DIRECT).open(path)?;
    file.read_exact(&mut store[skip..skip + 4096])
}

/// Kills a chunk server and waits until the cluster has seen it.
fn kill(cluster: &Cluster, label: &str) {
    cluster.kill(label);
    let is_silent = || servers(cluster).iter().any(|(other, _, state)| other == label && state != "active");
    poll("the killed server is silent", HANGS, || is_silent().then_some(()));
}

/// Punches a file of 8 KiB whose chunk was given up. Each block reads as zeros once it is punched.
fn punch_lost(path: &Path) {
    let hole = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
    let file = fs::File::options().read(true).write(true).open(path).expect("open a lost file");
    fallocate(&file, hole, 4096, 4096).expect("punch the second half");
    let error = read_block(path).expect_err("the first half stays lost");
    assert_eq!(error.raw_os_error(), Some(libc::EIO), "{error}");
    fallocate(&file, hole, 0, 4096).expect("punch the first half");
    assert_eq!(fs::read(path).expect("read"), [0; 8192]);
}

/// Gives up the only copies on a dead server while one of them is read: the read ends with an error, the verb waits
/// until the other chunks have all their copies again, and the files can be punched and deleted, which frees their
/// chunks although they were used on this mount.
fn give_up_and_delete(cluster: &Cluster, id: &str, lost: &[String]) {
    let paths: Vec<PathBuf> = lost.iter().map(|name| cluster.mount().join(&name[1..])).collect();
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| read_block(&paths[0]));
        let removed = cluster.cairn(&["rm-cs", id, "-f", "--lose-data", "--wait"]);
        assert!(lost.iter().all(|name| removed.stderr.contains(name.as_str())), "{}", removed.text());
        removed.must_succeed("rm-cs -f --lose-data --wait");
        let stat = cluster.stat();
        let lacking = ["degraded", "urgent"].map(|state| stat["chunks"][state].as_u64().expect("a count"));
        assert_eq!(lacking, [0, 0], "it returns when the next server may go");
        let error = reader.join().expect("the reader ends").expect_err("what it reads is lost");
        assert_eq!(error.raw_os_error(), Some(libc::EIO), "{error}");
    });
    let listed = cluster.json(&["damage", "list"]).expect("damage list").to_string();
    assert!(lost.iter().all(|name| listed.contains(&format!("{name:?}"))), "{listed}");
    punch_lost(&paths[0]);
    paths.iter().for_each(|path| fs::remove_file(path).expect("delete a lost file"));
    let offline = || Some(cluster.json(&["stat"])?["chunks"]["offline"].as_u64().expect("a count"));
    poll("the lost chunks are freed", HANGS, || offline().filter(|count| *count == 0));
    poll("nothing is listed as lost", HANGS, || {
        cluster.json(&["damage", "list"])?.as_array()?.is_empty().then_some(())
    });
}

/// With two servers left there is no place for a third copy: nobody waits for that.
fn remove_one_too_many(cluster: &Cluster) {
    let (label, id, _) = servers(cluster).into_iter().find(|(.., state)| state == "active").expect("a server");
    kill(cluster, &label);
    let removed = cluster.cairn(&["rm-cs", &id.to_string(), "-f", "--lose-data", "--wait"]);
    removed.must_fail("rm-cs --wait", 1, "3 replicas are needed on different hosts, but only 2 can be placed");
}

#[test]
fn a_removal_that_loses_data_or_the_majority_is_refused_with_what_would_be_lost() {
    needs_fuse!();
    let mut cluster = Cluster::start_with_archive(HANGS);
    let dir = cluster.mount().join("one");
    fs::create_dir(&dir).expect("make a directory");
    cluster.cairn(&["set-attr", dir.to_str().expect("UTF-8"), "replicas=1"]).must_succeed("set-attr");
    for number in 0..12 {
        let mut file = fs::File::create(dir.join(format!("only{number}"))).expect("create");
        file.write_all(&[7; 8192]).expect("write");
        file.sync_all().expect("sync");
    }
    for number in 0..8 {
        fs::write(cluster.mount().join(format!("copied{number}")), [7; 8192]).expect("write");
    }
    let (label, id, lost) = servers(&cluster)
        .into_iter()
        .find_map(|(label, id, _)| {
            let plan = cluster.cairn(&["rm-cs", &id.to_string(), "-f", "--dry-run", "-o", "json"]);
            assert_eq!(plan.code, 1, "as the real one: {}", plan.text());
            let plan: Value = serde_json::from_str(&plan.stdout).expect("the output is JSON");
            assert!(plan["refused"].as_str()?.contains("is reachable; remove it without -f"), "{plan}");
            let names: Vec<String> =
                plan["lost"].as_array()?.iter().filter_map(|lost| lost["name"].as_str()).map(str::to_owned).collect();
            let has_pack = names.iter().any(|name| name.starts_with("pack "));
            (!names.is_empty() && !has_pack).then_some((label, id, names))
        })
        .expect("some server holds an only copy, and no pack");
    assert!(lost.iter().all(|name| name.starts_with("/one/only")), "{lost:?}");
    let id = id.to_string();
    let refused = cluster.cairn(&["rm-cs", &id, "-f"]);
    assert!(refused.code != 0 && refused.stderr.contains("is reachable; remove it without -f"), "{}", refused.text());
    assert!(lost.iter().all(|name| refused.stderr.contains(name.as_str())), "{}", refused.text());
    let refused = cluster.cairn(&["rm-cs", &id, "-f", "--lose-data"]);
    assert!(refused.code != 0 && refused.stderr.contains("is reachable; remove it without -f"), "{}", refused.text());
    kill(&cluster, &label);
    let refused = cluster.cairn(&["rm-cs", &id, "-f"]);
    assert!(refused.code != 0 && refused.stderr.contains("--lose-data"), "{}", refused.text());
    assert!(lost.iter().all(|name| refused.stderr.contains(name.as_str())), "{}", refused.text());
    assert_eq!(cluster.cairn(&["rm-cs", &id, "--lose-data"]).code, 2, "only with -f");
    assert_eq!(cluster.cairn(&["rm-cs", &id, "--cancel", "--wait"]).code, 2, "there is nothing to wait for");
    give_up_and_delete(&cluster, &id, &lost);
    let events = cluster.cairn(&["get-event"]).stdout;
    assert!(events.contains("MDS-4014"), "{events}");
    remove_one_too_many(&cluster);

    // Of three metadata servers one dies: no other may leave, the dead one may.
    let leader = cluster.leader();
    let followers: Vec<u64> = (1..=3).filter(|n| leader != format!("mds{n}")).collect();
    cluster.kill(&format!("mds{}", followers[0]));
    poll("the killed one is silent", HANGS, || (mds_state(&cluster, followers[0])? == "silent").then_some(()));
    let refused = cluster.cairn(&["rm-mds", &followers[1].to_string()]);
    assert!(refused.code != 0 && refused.stderr.contains("a majority is 2"), "{}", refused.text());
    cluster.cairn(&["rm-mds", &followers[0].to_string()]).must_succeed("rm-mds");

    // Of the two that are left one dies: who asks the other hears what it waits for.
    cluster.kill(&format!("mds{}", followers[1]));
    let waits = format!("MDS#{} responds, but has no quorum", leader.trim_start_matches("mds"));
    cluster.cairn(&["stat"]).must_fail("no majority", 3, &waits);
    cluster.kill_everything();
}

/// Refused or put off, as the leader has noticed or not.
#[test]
fn no_metadata_server_leaves_beside_one_that_has_just_stopped_answering() {
    let mut cluster = Cluster::start_with_archive(HANGS);
    let leader = cluster.leader();
    let followers: Vec<u64> = (1..=3).filter(|n| leader != format!("mds{n}")).collect();
    let pid = cluster.processes()[&format!("mds{}", followers[0])];
    cairn_tests::process::signal(pid, libc::SIGSTOP);
    let is_stopped = || std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| stat.contains(") T "));
    poll("it has stopped", HANGS, || is_stopped().then_some(()));
    let removal = cluster.cairn(&["rm-mds", &followers[1].to_string()]);
    assert!(removal.code == 1 && removal.stderr.contains("majority"), "{}", removal.text());
    cluster.cairn(&["volume", "create", "still-served", "1G"]).must_succeed("the majority is there");
    cluster.kill_everything();
}
