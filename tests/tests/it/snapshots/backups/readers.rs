//! Retention passes over a snapshot that is being read.

use super::*;
use std::fs;
use std::io::Read;
use std::process::Stdio;

pub(super) fn has_unfinished_restore(cluster: &Cluster) -> bool {
    let mut entries = fs::read_dir(cluster.mount()).expect("list the root").flatten();
    entries.any(|entry| entry.file_name().to_string_lossy().starts_with(".cairn-restore"))
}

fn create_policy(cluster: &Cluster, selection: &str) {
    done(cluster, &format!("policy create p --every 300d --keep last=1 {selection}"));
    let api = Api::of(cluster);
    poll("the policy has had its first run", HANGS, || {
        let info = api.get("/policies/p").expect(200);
        (info["status"].is_object() && info["policy"]["directories"].is_null() == info["directories"].is_null())
            .then_some(())
    });
}

/// `begin` starts to read the only snapshot, and `end` takes what it has returned.
#[track_caller]
fn check_kept<T>(
    cluster: &mut Cluster,
    list: fn(&Cluster) -> Vec<String>,
    begin: impl FnOnce(&mut Cluster, &str) -> T,
    end: impl FnOnce(&mut Cluster, T),
) {
    let [snapshot] = &list(cluster)[..] else { panic!("{:?}", list(cluster)) };
    let reader = begin(cluster, snapshot);
    done(cluster, "policy run p");
    assert!(list(cluster).contains(snapshot), "it has expired under its reader");
    end(cluster, reader);
    poll("it expires after its reader", HANGS, || {
        done(cluster, "policy run p");
        (list(cluster).len() == 1).then_some(())
    });
}

#[test]
#[ignore = "soak"]
fn the_snapshot_of_a_volume_stays_while_it_is_sent_served_or_backed_up() {
    let (mut cluster, _) = with_directory();
    let mut disk = Disk::create(&mut cluster, "a", 8 * MIB);
    disk.write(0, 8 * MIB);
    let content = disk.close(&mut cluster);
    done(&cluster, "volume set a tag.keep=yes");
    create_policy(&cluster, "--tag keep");
    let list = |cluster: &Cluster| snapshot_names(cluster, "a");

    let send = |cluster: &mut Cluster, snapshot: &str| {
        let mut send = cluster.command(process::binary());
        send.args(["snapshot", "send", &format!("a@{snapshot}")]).stdout(Stdio::piped());
        let mut send = send.spawn().expect("start the stream");
        let mut stream = vec![0];
        send.stdout.as_mut().expect("a pipe").read_exact(&mut stream).expect("the stream begins");
        send
    };
    check_kept(&mut cluster, list, send, |_, send| {
        let output = send.wait_with_output().expect("read the stream");
        assert!(output.status.success() && output.stdout.len() > content.len());
    });

    let serve = |cluster: &mut Cluster, snapshot: &str| {
        let port = cairn_testkit::reserve_port();
        let name = format!("a@{snapshot}");
        cluster.run_by_hand("reader", &["nbd", "serve", &name, "--listen", &format!("127.0.0.1:{port}")]);
        poll("the NBD server serves", HANGS, || NbdClient::connect(port, &name).ok())
    };
    check_kept(&mut cluster, list, serve, |cluster, mut nbd| {
        let mut found = vec![0; MIB];
        nbd.read_at(&mut found, 0).expect("read");
        assert!(found == content[..MIB]);
        drop(nbd);
        cluster.stop_by_hand("reader");
    });

    let back_up = |cluster: &mut Cluster, snapshot: &str| {
        queue(cluster, &format!("backup create a@{snapshot} --bandwidth-limit 1M"))
    };
    check_kept(&mut cluster, list, back_up, |cluster, job| {
        done(cluster, &format!("job wait {job}"));
        check_backup(cluster, "a", &content);
    });

    // A clone needs the data of its snapshot, but not the snapshot.
    let snapshot = list(&cluster).remove(0);
    done(&cluster, &format!("volume clone a@{snapshot} copy"));
    done(&cluster, "policy run p");
    done(&cluster, "job wait");
    assert!(!list(&cluster).contains(&snapshot));
    check(&mut cluster, "copy", &content);
}

#[test]
#[ignore = "soak"]
fn the_snapshot_of_a_directory_stays_while_a_mount_or_a_restore_reads_it() {
    const FILES: usize = 3000;
    crate::needs_fuse!();
    let mut cluster = Cluster::start_sized(4 * HANGS, "512M");
    let dir = cluster.mount().join("data");
    fs::create_dir(&dir).expect("mkdir");
    (0..FILES).for_each(|number| fs::write(dir.join(number.to_string()), "text").expect("write"));
    create_policy(&cluster, "--directory /data");
    let list = |cluster: &Cluster| {
        let all = json(cluster, "directory snapshot list /data");
        Vec::from_iter(all.as_array().expect("a list").iter().map(|it| text(&it["name"])))
    };

    let open =
        |_: &mut Cluster, snapshot: &str| fs::File::open(dir.join(format!(".snapshots/{snapshot}/7"))).expect("open");
    check_kept(&mut cluster, list, open, |_, file| assert_eq!(std::io::read_to_string(file).expect("read"), "text"));

    let restore = |cluster: &mut Cluster, snapshot: &str| {
        let mut restore = cluster.command(process::binary());
        restore.args(["directory", "snapshot", "restore", "/data", snapshot, "--to", "/copy"]);
        let restore = restore.spawn().expect("start the restore");
        poll("the restore has begun", HANGS, || has_unfinished_restore(cluster).then_some(()));
        process::signal(restore.id(), libc::SIGSTOP);
        restore
    };
    check_kept(&mut cluster, list, restore, |cluster, mut restore| {
        process::signal(restore.id(), libc::SIGCONT);
        assert!(restore.wait().expect("wait").success());
        assert_eq!(fs::read_dir(cluster.mount().join("copy")).expect("list").count(), FILES);
    });
}
