//! Erasure-coded and compressed volumes: sealing, failures, repair, snapshots of sealed layers, and recovery.

use super::{Disk, KIB, MIB, check, done, json, refused, snapshot_names};
use cairn_tests::api::Api;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{HANGS, poll};
use cairn_wire::mds::layers::{ChainOf, LayerInfo};
use serde_json::Value;
use std::os::unix::fs::FileExt;

fn create(cluster: &mut Cluster, name: &str, size: usize, options: &str) -> Disk {
    done(cluster, &format!("volume create {name} {size} {options}"));
    Disk::open(cluster, name, &vec![0; size])
}

fn fill(disk: &mut Disk) {
    (0..disk.content.len()).step_by(MIB).for_each(|offset| disk.write(offset, MIB));
}

fn seal(cluster: &Cluster, name: &str) {
    done(cluster, &format!("volume seal {name} --wait"));
}

fn sealed_bytes(cluster: &Cluster, name: &str) -> usize {
    json(cluster, &format!("volume info {name}"))["sealed_bytes"].as_u64().expect("a count") as usize
}

/// The chain of a volume, and the labels of the servers that have the first group of its lowest layer, by position.
fn layout(cluster: &Cluster, name: &str) -> (Vec<LayerInfo>, Vec<String>) {
    let read = async {
        let client = cairn_client::LocalClient::connect(cluster.client_config()).await.expect("connect");
        let layers = cairn_export::attach(&client);
        let found = async {
            let chain = layers.chain(ChainOf::Volume(layers.volume(name).await?.volume)).await?.layers;
            let shards = match chain.last().filter(|layer| layer.sealed.is_some()) {
                Some(lowest) => layers.stripe_group(lowest.data, 0).await?,
                None => Vec::new(),
            };
            Ok::<_, cairn_export::Error>((chain, shards))
        };
        let found = found.await;
        client.close().await.expect("close");
        found.ok()
    };
    let Some((chain, shards)) = cairn_env_real::block_on_local(read).expect("a runtime") else {
        return layout(cluster, name);
    };
    let stat = cluster.stat();
    let label = |id: u32| {
        let server = stat["cs"].as_array().expect("servers").iter().find(|cs| cs["id"] == id).expect("a server");
        server["repository"].as_str().expect("a path").rsplit('/').next().expect("a name").to_owned()
    };
    (chain, shards.iter().flatten().map(|shard| label(shard.chunk.replicas[0].cs.0)).collect())
}

fn server_id(cluster: &Cluster, label: &str) -> Value {
    let dir = cluster.dir().join(label).display().to_string();
    let stat = cluster.stat();
    stat["cs"].as_array().expect("servers").iter().find(|cs| cs["repository"] == dir.as_str()).expect("a server")["id"]
        .clone()
}

fn await_groups(cluster: &Cluster, degraded: u64, unreadable: u64) {
    poll(&format!("{degraded} groups are degraded and {unreadable} unreadable"), HANGS, || {
        let stripes = &cluster.stat()["stripes"];
        (stripes["degraded"] == degraded && stripes["unreadable"] == unreadable).then_some(())
    });
}

#[test]
fn a_sealed_volume_takes_five_thirds_survives_two_failures_and_is_repaired() {
    let mut cluster = Cluster::start_wide(HANGS, 7);
    let used = |cluster: &Cluster| cluster.stat()["used"].as_u64().expect("bytes") as usize;
    let empty = used(&cluster);
    let mut disk = create(&mut cluster, "coded", 30 * MIB, "--encoding 3+2");
    // An agent could seal a part of the data during the fill, and what follows counts on a single stripe group.
    cluster.kill("agent");
    fill(&mut disk);
    cluster.run_by_hand("agent", &["agent"]);
    seal(&cluster, "coded");
    disk.check();
    assert_eq!(sealed_bytes(&cluster, "coded"), 30 * MIB);
    let raw = poll("the raw space is within 5 % of 5/3", HANGS, || {
        Some(used(&cluster).saturating_sub(empty)).filter(|raw| (50 * MIB..=50 * MIB * 105 / 100).contains(raw))
    });
    eprintln!("30 MiB take {raw} bytes");

    // One server is down for maintenance, and then another fails. Both have data shards.
    let (_, servers) = layout(&cluster, "coded");
    for label in &servers[..2] {
        cluster.kill(label);
        disk.check();
    }
    disk.write(5 * MIB + 100, 64 * KIB);
    disk.check();
    await_groups(&cluster, 1, 0);
    assert!(done(&cluster, "stat").contains("Stripe groups: [WARN] 1 total, 1 degraded, 0 unreadable"));
    assert!(cluster.cairn(&["explain", "coded"]).stdout.contains("Some shards are unreachable"));

    // With a third one gone, reads wait, and no server that is needed can be dropped.
    cluster.kill(&servers[2]);
    let reader = std::thread::Builder::new().spawn(move || (disk.check(), disk).1).expect("a thread");
    await_groups(&cluster, 0, 1);
    assert!(!reader.is_finished(), "a read ended with two of five shards");
    refused(&cluster, &format!("rm-cs -f {}", server_id(&cluster, &servers[0])), 1, "coded");
    cluster.restart(&servers[2]);
    let mut disk = reader.join().expect("the data is read when a server returns");

    await_groups(&cluster, 1, 0);
    poll("the head has its replicas in reach", HANGS, || (cluster.stat()["chunks"]["offline"] == 0).then_some(()));
    for label in &servers[..2] {
        done(&cluster, &format!("rm-cs -f {}", server_id(&cluster, label)));
    }
    poll("everything is repaired", HANGS, || (cluster.stat()["health"] == "healthy").then_some(()));
    // Only the two new shards and one old one are left.
    servers[2..4].iter().for_each(|label| cluster.kill(label));
    disk.check();
    cluster.kill_everything();
}

#[test]
fn snapshots_clones_and_streams_work_on_sealed_layers() {
    let mut cluster = Cluster::shared();
    done(&cluster, "template create coded-small encoding=2+2 chunk-size=1M");
    let mut disk = create(&mut cluster, "coded-origin", 4 * MIB, "--template coded-small");
    disk.write(0, 3 * MIB + 4 * KIB);
    let first = disk.snapshot(&cluster, "first");
    disk.zero_in_every_way();
    disk.write(2 * MIB + 500, 9000);
    let second = disk.snapshot(&cluster, "second");
    disk.write(MIB, 40 * KIB);
    seal(&cluster, "coded-origin");
    assert!(layout(&cluster, "coded-origin").0[1..].iter().all(|layer| layer.sealed.is_some()));
    disk.check();
    check(&mut cluster, "coded-origin@first", &first);

    let [full, later] = ["full", "later"].map(|name| cluster.beside(name).display().to_string());
    done(&cluster, &format!("snapshot send coded-origin@first --file {full}"));
    done(&cluster, &format!("snapshot send coded-origin@second --from coded-origin@first --file {later}"));
    assert!(std::fs::metadata(&later).expect("a stream").len() < 200 << 10, "only the difference is sent");
    [full, later].iter().for_each(|file| drop(done(&cluster, &format!("snapshot receive coded-copy --file {file}"))));
    check(&mut cluster, "coded-copy", &second);

    assert_eq!(json(&cluster, "volume clone coded-origin@second coded-clone")["encoding"], "2+2");
    let mut clone = Disk::open(&mut cluster, "coded-clone", &second);
    clone.write(8 * KIB, 8 * KIB);
    done(&cluster, "volume flatten coded-clone");
    assert_eq!(json(&cluster, "volume info coded-clone")["parent"], Value::Null);

    disk.close(&mut cluster);
    done(&cluster, "snapshot delete coded-origin@first");
    done(&cluster, "volume rollback coded-origin@second --yes");
    seal(&cluster, "coded-origin");
    assert_eq!(layout(&cluster, "coded-origin").0.len(), 2, "the deleted snapshot is merged");
    check(&mut cluster, "coded-origin", &second);
    done(&cluster, "volume delete coded-origin --snapshots --no-trash --yes");
    clone.check();
}

/// Fills a volume with blocks of which a quarter is random.
fn fill_compressibly(disk: &mut Disk) {
    for block in disk.content.chunks_mut(4 * KIB) {
        block.fill(b'a');
        disk.rng.fill(&mut block[..KIB]);
    }
    for (offset, data) in (0..).step_by(MIB).zip(disk.content.chunks(MIB)) {
        disk.nbd.write_at(data, offset).expect("write");
    }
}

/// The bytes of a volume before and after compression.
fn compressed(cluster: &Cluster, name: &str) -> Option<[usize; 2]> {
    let shown = json(cluster, &format!("volume show {name}"));
    let [before, after] = ["before_bytes", "after_bytes"].map(|field| shown["compressed"][field].as_u64());
    Some([before? as usize, after? as usize])
}

#[test]
fn compression_is_switched_on_and_off_while_a_volume_is_in_use() {
    let mut cluster = Cluster::shared();
    refused(&cluster, "volume create squeezed 4M --compression lz4", 2, "choose zstd or none");
    done(&cluster, "template create squeezing compression=zstd");
    let mut disk = create(&mut cluster, "squeezed", 4 * MIB, "--template squeezing");
    fill_compressibly(&mut disk);
    let first = disk.snapshot(&cluster, "first");
    seal(&cluster, "squeezed");
    assert_eq!(compressed(&cluster, "squeezed"), Some([4 * MIB, 4 * MIB * 3 / 8]));
    let shown = json(&cluster, "volume show squeezed");
    assert_eq!((&shown["compression"], &shown["encoding"]), (&"zstd".into(), &Value::Null));
    assert!(shown["qos"].is_null() && done(&cluster, "space").contains("Compression has reduced"), "{shown}");
    disk.zero_in_every_way();
    disk.write(3 * MIB + 500, 90 * KIB);
    for (change, is_compressed) in [("encoding=2+1", true), ("compression=none", false), ("compression=zstd", true)] {
        done(&cluster, &format!("volume set squeezed {change}"));
        disk.write(MIB + 100, 20 * KIB);
        seal(&cluster, "squeezed");
        assert_eq!(compressed(&cluster, "squeezed").is_some(), is_compressed, "after {change}");
        disk.check();
        check(&mut cluster, "squeezed@first", &first);
    }
    assert_eq!(json(&cluster, "volume clone squeezed@first squeezed-clone")["compression"], "zstd");

    crate::file_layers::create_key(&cluster, "Squeezed");
    refused(&cluster, "volume create sealed-twice 4M --encrypt Squeezed --compression zstd", 1, "cannot be compressed");
    let by_default = json(&cluster, "volume create sealed-once 4M --encrypt Squeezed --template squeezing");
    assert_eq!(by_default["compression"], Value::Null);
}

#[test]
#[ignore = "soak"]
fn the_scheme_of_a_volume_in_use_changes_and_bad_ones_are_refused() {
    let mut cluster = Cluster::shared();
    let mut disk = Disk::create(&mut cluster, "recoded", 4 * MIB);
    refused(&cluster, "volume seal recoded", 1, "has no encoding");
    refused(&cluster, "volume set recoded encoding=17+3", 1, "needs 20 failure domains (hosts), but the cluster has 4");
    refused(&cluster, "volume create unplaced 1M --encoding 3+2", 1, "needs 5 failure domains");
    refused(&cluster, "volume set recoded encoding=30+3", 2, "M+N <= 32");
    refused(&cluster, "volume set recoded encoding=three", 2, "is not M+N");
    refused(&cluster, "volume set recoded encoding=2+1 replicas=3", 2, "either replicas or encoding");
    fill(&mut disk);
    for scheme in ["3+1", "1+0", "2+2"] {
        assert_eq!(json(&cluster, &format!("volume set recoded encoding={scheme}"))["encoding"], scheme);
        disk.write(MIB + 100, 20 * KIB);
        let job = Api::of(&cluster).post("/volumes/recoded/seal", serde_json::json!({})).expect(202);
        done(&cluster, &format!("job wait {}", job["jobs"][0]["id"]));
        let form = |layer: &LayerInfo| layer.sealed.map(|sealed| sealed.form.encoding.to_string());
        assert!(layout(&cluster, "recoded").0[1..].iter().all(|layer| form(layer).as_deref() == Some(scheme)));
        disk.check();
    }
    refused(&cluster, "volume set recoded failure-domain=rack", 1, "needs 4 failure domains (racks)");

    // A large head is sealed without a command, and the layers that it hides are freed.
    let old: Vec<_> = layout(&cluster, "recoded").0.iter().map(|layer| layer.data).collect();
    fill(&mut disk);
    poll("the head is sealed", HANGS, || {
        layout(&cluster, "recoded").0.iter().all(|it| !old.contains(&it.data)).then_some(())
    });
    assert_eq!(sealed_bytes(&cluster, "recoded"), 4 * MIB);

    assert_eq!(json(&cluster, "volume set recoded replicas=3")["encoding"], Value::Null);
    poll("nothing is sealed any more", HANGS, || (sealed_bytes(&cluster, "recoded") == 0).then_some(()));
    disk.check();
}

/// Flips a bit of the first data shard of a new 2+2 volume, and returns that volume and the servers of its shards.
fn rot_a_shard(cluster: &mut Cluster) -> (Disk, Vec<String>) {
    let mut disk = create(cluster, "rotten", 2 * MIB, "--encoding 2+2");
    fill(&mut disk);
    seal(cluster, "rotten");
    let (_, servers) = layout(cluster, "rotten");
    let store = std::fs::File::options().read(true).write(true).open(cluster.dir().join(&servers[0]).join("store"));
    let store = store.expect("open the store");
    let mut piece = vec![0; MIB];
    // The freed replica of the head may still be there too.
    for offset in (0..store.metadata().expect("stat").len()).step_by(MIB) {
        let read = store.read_at(&mut piece, offset).expect("read the store");
        for (slot, block) in piece[..read].chunks_exact(4 * KIB).enumerate() {
            if block == &disk.content[..4 * KIB] {
                store.write_all_at(&[!block[0]], offset + (slot * 4 * KIB) as u64).expect("flip bits");
            }
        }
    }
    store.sync_all().expect("sync");
    (disk, servers)
}

fn await_replacement(cluster: &mut Cluster, mut disk: Disk, servers: &[String]) {
    poll("the shard is repaired", HANGS, || {
        let is_repair = |job: &Value| job["kind"] == "repair" && job["state"] == "done";
        json(cluster, "job list").as_array()?.iter().any(is_repair).then_some(())
    });
    cluster.wait_until_healthy(HANGS);
    assert!(done(cluster, "get-event").contains("the shard will be rebuilt from its stripe group"));
    servers[2..].iter().for_each(|label| cluster.kill(label));
    disk.check();
    cluster.kill_everything();
}

#[test]
fn a_rotten_shard_is_decoded_and_replaced() {
    let mut cluster = Cluster::start(HANGS);
    let (mut disk, servers) = rot_a_shard(&mut cluster);
    disk.check();
    await_replacement(&mut cluster, disk, &servers);
}

#[test]
#[ignore = "soak"]
fn the_scrub_finds_a_rotten_shard_that_nobody_reads() {
    let mut cluster = Cluster::start(HANGS);
    let (disk, servers) = rot_a_shard(&mut cluster);
    done(&cluster, "set-config mds.wd.verify_chunks=10000");
    await_replacement(&mut cluster, disk, &servers);
}

#[test]
#[ignore = "soak"]
fn sealed_layers_are_recovered_after_all_metadata_and_a_server_are_lost() {
    let mut cluster = Cluster::start(HANGS);
    let mut disk = create(&mut cluster, "saved", 4 * MIB, "--encoding 2+2 --compression zstd --chunk-size 1M");
    fill_compressibly(&mut disk);
    let early = disk.snapshot(&cluster, "early");
    disk.write(MIB, MIB);
    seal(&cluster, "saved");
    let backup = cluster.beside("metadata.backup").display().to_string();
    done(&cluster, &format!("backup-metadata {backup}"));
    // The backup knows nothing of the layer that replaces the last one.
    disk.zero_in_every_way();
    seal(&cluster, "saved");
    disk.write(3 * MIB, 8 * KIB);
    let content = disk.close(&mut cluster);
    let id = json(&cluster, "volume info saved")["id"].to_string();
    let sizes = compressed(&cluster, "saved").expect("it is compressed");
    let dir = cluster.dir().display().to_string();
    let state: Value = std::fs::read_to_string(format!("{dir}/quickstart.json")).expect("read").parse().expect("JSON");
    let lost = format!(" --removed {}", server_id(&cluster, "cs4"));
    for (options, count) in [(format!(" --from-backup {backup}"), 4), (lost, 3)] {
        cluster.kill_everything();
        (1..=3).for_each(|number| drop(std::fs::remove_dir_all(format!("{dir}/mds{number}"))));
        let servers: Vec<String> = (1..=count).map(|number| format!("{dir}/cs{number}")).collect();
        let port = &state["mds_ports"][0];
        let servers = servers.join(" ");
        done(&cluster, &format!("recover-metadata -r {dir}/mds1 -a 127.0.0.1:{port}{options} {servers}"));
        cluster.restart("mds1");
        (1..=count).for_each(|number| cluster.restart(&format!("cs{number}")));
        poll("all chunk servers are back", HANGS, || {
            cluster.stat()["cs"].as_array()?.iter().all(|cs| cs["state"] == "active").then_some(())
        });
        let info = json(&cluster, &format!("volume info {id}"));
        assert_eq!((&info["encoding"], snapshot_names(&cluster, &id)), (&"2+2".into(), vec!["early".to_owned()]));
        assert_eq!((&info["compression"], compressed(&cluster, &id)), (&"zstd".into(), Some(sizes)));
        let name = info["name"].as_str().expect("a name");
        check(&mut cluster, &format!("{name}@early"), &early);
        check(&mut cluster, name, &content);
    }
}

#[test]
#[ignore = "soak"]
fn wide_schemes_survive_the_loss_of_as_many_servers_as_they_have_parity() {
    let mut cluster = Cluster::start_wide(HANGS, 20);
    for (name, scheme, parity) in [("five", "5+2", 2), ("seven", "7+2", 2), ("seventeen", "17+3", 3)] {
        let mut disk = create(&mut cluster, name, 20 * MIB, &format!("--encoding {scheme} --chunk-size 1M"));
        fill(&mut disk);
        seal(&cluster, name);
        let (_, servers) = layout(&cluster, name);
        servers[..parity].iter().for_each(|label| cluster.kill(label));
        disk.check();
        servers[..parity].iter().for_each(|label| cluster.restart(label));
        cluster.wait_until_healthy(HANGS);
    }
}

#[test]
#[ignore = "soak"]
fn random_overwrites_leave_space_and_depth_within_the_bounds() {
    let mut cluster = Cluster::start(HANGS);
    let mut disk = create(&mut cluster, "churned", 32 * MIB, "--encoding 2+2");
    fill(&mut disk);
    for _ in 0..16 {
        let head = layout(&cluster, "churned").0[0].data;
        for _ in 0..400 {
            let offset = disk.rng.below(2048) as usize * 16 * KIB;
            disk.write(offset, 16 * KIB);
        }
        poll("the head is sealed", HANGS, || (layout(&cluster, "churned").0[0].data != head).then_some(()));
        done(&cluster, "job wait");
        let depth = layout(&cluster, "churned").0.len();
        let sealed = sealed_bytes(&cluster, "churned");
        assert!(depth <= 9 && sealed <= 48 * MIB, "{depth} layers with {sealed} bytes");
    }
    disk.check();
}
