//! Layers while processes die, replicas are rebuilt and all metadata are lost.

use super::{Disk, MIB, check, done, json, refused, snapshot_names};
use cairn_tests::cluster::Cluster;
use cairn_tests::nbd::NbdClient;
use cairn_tests::process::{self, HANGS, poll};
use serde_json::Value;

const CHUNK_SERVERS: [&str; 4] = ["cs1", "cs2", "cs3", "cs4"];

#[test]
#[ignore = "soak"]
fn a_snapshot_that_is_dropped_as_it_begins_keeps_no_other_waiting() {
    let cluster = Cluster::shared();
    done(&cluster, "volume create dropped-cut 1M");
    let test = async {
        let client = cairn_client::LocalClient::connect(cluster.client_config()).await.expect("connect");
        let layers = cairn_export::attach(&client);
        let volume = [layers.volume("dropped-cut").await.expect("the volume").volume];
        // The first poll sends the request that begins the cut.
        tokio::select! {
            biased;
            _ = layers.create_snapshots(&volume, "first") => unreachable!("nothing has been answered"),
            () = std::future::ready(()) => {}
        }
        layers.create_snapshots(&volume, "second").await.expect("the next snapshot");
        client.close().await.expect("close");
    };
    cairn_env_real::block_on_local(test).expect("a runtime");
    assert_eq!(snapshot_names(&cluster, "dropped-cut"), ["second"]);
}

#[test]
fn a_merge_survives_the_death_of_its_agent() {
    let mut cluster = Cluster::start(HANGS);
    let mut disk = Disk::create(&mut cluster, "merged", 8 * MIB);
    disk.write(0, 8 * MIB);
    disk.snapshot(&cluster, "old");
    disk.write(2 * MIB, 6 * MIB);
    disk.zero_in_every_way();
    let kept = disk.snapshot(&cluster, "kept");
    disk.write(0, MIB);

    // A stopped chunk server holds the copying up for seconds, so the kill meets a merge that has begun to write.
    let stopped = cluster.processes()["cs1"];
    process::signal(stopped, libc::SIGSTOP);
    done(&cluster, "snapshot delete merged@old");
    let job = poll("the merge copies", HANGS, || {
        let job = json(&cluster, "job list")[0].clone();
        (job["total_bytes"] != 0).then_some(job)
    });
    cluster.kill("agent");
    process::signal(stopped, libc::SIGCONT);
    assert_eq!(json(&cluster, &format!("job show {}", job["id"]))["state"], "running");
    check(&mut cluster, "merged@kept", &kept);

    cluster.run_by_hand("second-agent", &["agent"]);
    assert_eq!(json(&cluster, &format!("job wait {}", job["id"]))[0]["state"], "done");
    assert_eq!(
        json(&cluster, "snapshot info merged@kept --wait")["space"]["exclusive"].as_u64().map(|bytes| bytes > 0),
        Some(true)
    );
    check(&mut cluster, "merged@kept", &kept);
    disk.check();

    // Without an agent a job waits. A cancelled one can be queued again.
    assert!(cluster.stop_by_hand("second-agent").success());
    done(&cluster, "snapshot delete merged@kept");
    assert!(done(&cluster, "stat").contains("No agent is running"));
    let id = json(&cluster, "job list --unfinished")[0]["id"].clone();
    done(&cluster, &format!("job cancel {id}"));
    refused(&cluster, &format!("job wait {id}"), 1, "cancelled");
    let id = json(&cluster, &format!("job retry {id}"))[0]["id"].clone();
    cluster.run_by_hand("third-agent", &["agent"]);
    done(&cluster, &format!("job wait {id}"));
    disk.check();
}

#[test]
fn a_group_snapshot_outlasts_a_dead_holder_and_a_reader_steps_aside() {
    let mut cluster = Cluster::shared();
    let [mut living, mut dead, read] = ["living", "dead", "read"].map(|name| {
        let mut disk = Disk::create(&mut cluster, name, MIB);
        disk.write(0, MIB);
        disk
    });
    let content = read.close(&mut cluster);
    let port = cairn_testkit::reserve_port();
    cluster.run_by_hand("reader", &["nbd", "serve", "read", "--read-only", "--listen", &format!("127.0.0.1:{port}")]);
    let mut reader = poll("the export serves", HANGS, || NbdClient::connect(port, "read").ok());
    done(&cluster, "snapshot create read s");
    let mut found = vec![0; MIB];
    reader.read_at(&mut found, 0).expect("the reader goes on");
    assert!(found == content);

    dead.nbd.flush().expect("flush");
    cluster.kill("dead");
    done(&cluster, "snapshot create --group living dead s");
    check(&mut cluster, "dead@s", &dead.content);
    check(&mut cluster, "living@s", &living.content);
    living.check();

    // A successor on the same host proves the death, and does not wait for the session to run out.
    let proofs = |cluster: &Cluster| done(cluster, "get-event --code MDS-2001 -n 10000").matches("to be dead").count();
    let before = proofs(&cluster);
    living.nbd.flush().expect("flush");
    cluster.kill("living");
    check(&mut cluster, "living", &living.content);
    assert!(proofs(&cluster) > before, "the death of the holder was not proven");
}

#[test]
fn zeros_over_a_parent_stay_zeros_after_repair_and_rebuild() {
    let mut cluster = Cluster::start(HANGS);
    let mut disk = Disk::create(&mut cluster, "zeroed", 4 * MIB);
    disk.write(0, 4 * MIB);
    let parent = disk.snapshot(&cluster, "parent");
    disk.write(0, 2 * MIB);
    disk.nbd.flush().expect("flush");

    // One server misses the zeros and is repaired.
    cluster.kill("cs1");
    disk.zero_in_every_way();
    let content = disk.close(&mut cluster);
    cluster.restart("cs1");
    cluster.wait_until_healthy(HANGS);
    check(&mut cluster, "zeroed", &content);

    // Then every replica is rebuilt on a new server, and the old ones are killed.
    for number in 1..=3 {
        let label = format!("new{number}");
        let port = cairn_testkit::reserve_port();
        let dir = cluster.beside(&label).display().to_string();
        done(
            &cluster,
            &format!("make-cs -r {dir} -a 127.0.0.1:{port} --size 256M -t 1 --host-id {:032x}", 90 + number),
        );
        cluster.run_by_hand(&label, &["cs", "run", "-r", &dir]);
    }
    let mut disk = Disk::open(&mut cluster, "zeroed", &content);
    let replicas = |cluster: &Cluster, tier: u64| -> u64 {
        let stat = cluster.stat();
        let servers = stat["cs"].as_array().expect("servers").iter().filter(|cs| cs["tier"] == tier);
        servers.map(|cs| cs["chunks"].as_u64().expect("a count")).sum()
    };
    let chunks = json(&cluster, "volume info zeroed")["chunks"].as_u64().expect("a count");
    assert_eq!(cluster.stat()["chunks"]["total"], chunks, "the cluster holds nothing else");
    done(&cluster, "volume set zeroed tier=1");
    poll("all replicas are on the new tier", HANGS, || {
        disk.check();
        (replicas(&cluster, 1) == 3 * chunks && replicas(&cluster, 0) == 0).then_some(())
    });
    disk.close(&mut cluster);
    CHUNK_SERVERS.iter().for_each(|label| cluster.kill(label));
    check(&mut cluster, "zeroed", &content);
    check(&mut cluster, "zeroed@parent", &parent);
}

#[test]
fn chains_are_recovered_after_all_metadata_are_lost() {
    let mut cluster = Cluster::start(HANGS);
    let mut disk = Disk::create(&mut cluster, "chain", 4 * MIB);
    disk.write(0, 4 * MIB);
    disk.snapshot(&cluster, "merged");
    disk.write(MIB, MIB);
    let early = disk.snapshot(&cluster, "early");
    let backup = cluster.beside("metadata.backup").display().to_string();
    done(&cluster, &format!("backup-metadata {backup}"));
    // The backup knows nothing of what follows.
    done(&cluster, "snapshot delete chain@merged");
    done(&cluster, "job wait");
    disk.zero_in_every_way();
    let late = disk.snapshot(&cluster, "late");
    disk.write(3 * MIB, MIB);
    disk.nbd.flush().expect("flush");
    let clone_id = json(&cluster, "volume clone chain@early copy")["id"].to_string();
    let mut clone = Disk::open(&mut cluster, "copy", &early);
    clone.write(0, 8192);
    let cloned = clone.close(&mut cluster);
    let id = json(&cluster, "volume info chain")["id"].to_string();

    let dir = cluster.dir().display().to_string();
    let state: Value = std::fs::read_to_string(format!("{dir}/quickstart.json")).expect("read").parse().expect("JSON");
    for source in [format!(" --from-backup {backup} --accept-new-volumes"), String::new()] {
        cluster.kill_everything();
        (1..=3).for_each(|number| drop(std::fs::remove_dir_all(format!("{dir}/mds{number}"))));
        let servers = CHUNK_SERVERS.map(|label| format!("{dir}/{label}")).join(" ");
        done(
            &cluster,
            &format!("recover-metadata -r {dir}/mds1 -a 127.0.0.1:{}{source} {servers}", state["mds_ports"][0]),
        );
        ["mds1"].iter().chain(&CHUNK_SERVERS).for_each(|label| cluster.restart(label));
        poll("all chunk servers are back", HANGS, || {
            cluster.stat()["cs"].as_array()?.iter().all(|cs| cs["state"] == "active").then_some(())
        });
        assert_eq!(snapshot_names(&cluster, &id), ["early", "late"], "recovered{source}");
        let name = |id: &str| json(&cluster, &format!("volume info {id}"))["name"].as_str().expect("a name").to_owned();
        let chain = name(&id);
        let copy = name(&clone_id);
        assert!(source.is_empty() || chain == "chain", "the backup has the name");
        check(&mut cluster, &format!("{chain}@early"), &early);
        check(&mut cluster, &format!("{chain}@late"), &late);
        check(&mut cluster, &chain, &disk.content);
        check(&mut cluster, &copy, &cloned);
    }
}
