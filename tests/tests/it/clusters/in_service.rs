//! What a volume goes through while one connection keeps using it.

use super::{Daemon, MIB, Site, Sites};
use cairn_tests::process::{self, HANGS, poll};
use serde_json::Value;

/// Runs `work` while a client writes to the volume and verifies all of it.
fn under_load(site: &Site<'_>, volume: &str, content: &mut [u8], work: impl FnOnce() + Send) {
    let mut disk = site.attach(volume);
    let block_count = content.len() / 4096;
    std::thread::scope(|scope| {
        let worker = scope.spawn(work);
        for block in (0..).map(|round| round * 37 % block_count).take_while(|_| !worker.is_finished()) {
            disk.write(content, block * 4096..(block + 1) * 4096);
            disk.assert_content(content);
            process::pause();
        }
    });
    disk.write(content, 0..block_count * 4096);
    disk.assert_content(content);
}

/// One field of each chunk server of a tier.
fn of_tier(site: &Site<'_>, tier: u8, field: &str) -> Vec<u64> {
    let servers: Vec<Value> = serde_json::from_value(site.json("stat")["cs"].take()).expect("a list");
    servers.iter().filter(|it| it["tier"] == tier).map(|it| it[field].as_u64().expect("a number")).collect()
}

/// Adds two small chunk servers in tier 1.
fn add_tier(site: &Site<'_>) -> [Daemon; 2] {
    let servers = [1, 2].map(|host| {
        let dir = site.dir.join(format!("small{host}")).display().to_string();
        site.done(&format!("make-cs -r {dir} -a 127.0.0.1 --size 256M -t 1 --host-id {host:032}"));
        site.start(&format!("cs run -r {dir}"))
    });
    poll("the tier serves", HANGS, || (site.done("-o json stat").matches("\"active\"").count() >= 6).then_some(()));
    servers
}

#[test]
#[ignore = "soak"]
fn a_volume_holds_more_data_than_any_of_its_disks() {
    let sites = Sites::start(1);
    let site = sites.site(1);
    let size = 260 * MIB;
    let _servers = add_tier(&site);
    site.done(&format!("volume create large {size} --chunk-size 4M --replicas 1 --tier 1"));
    let mut disk = site.attach("large");
    let mut content = vec![0; size];
    disk.write(&mut content, 0..size);
    disk.assert_content(&content);
    assert!(of_tier(&site, 1, "capacity").iter().all(|capacity| *capacity < size as u64));
    poll("the tier has it all", HANGS, || (of_tier(&site, 1, "used").iter().sum::<u64>() >= size as u64).then_some(()));
}

#[test]
#[ignore = "soak"]
fn size_limits_tier_and_cluster_change_and_management_stops_under_one_connection() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    let _servers = add_tier(&a);
    let mut content = a.volume("disk", MIB);
    under_load(&a, "disk", &mut content, || {
        a.done("volume resize disk 2M");
        a.done("volume set disk iops-limit=500");
        a.done("volume set disk replicas=2:1 tier=1");
        // One chunk has the data, and one the header of the layer.
        let has_moved = || of_tier(&a, 1, "chunks") == [2, 2];
        poll("both replicas are in the other tier", HANGS, || has_moved().then_some(()));
        a.done("volume set disk tier=0");
        a.done("volume move disk --to quickstart2 --wait");
        for site in [&a, &b] {
            site.signal("mgmt", libc::SIGKILL);
            site.signal("agent", libc::SIGKILL);
        }
    });
    assert_eq!(b.json("volume info disk")["iops_limit"], 500);
    content.resize(2 * MIB, 0);
    b.assert_content("disk", &content);
}

#[test]
#[ignore = "soak"]
fn a_copy_on_a_lower_tier_stores_only_the_differences() {
    let sites = Sites::start(1);
    let site = sites.site(1);
    let _servers = add_tier(&site);
    let mut content = site.volume("disk", 16 * MIB);
    site.done("volume set disk replicas=2:1 tag.class=gold");
    site.done("policy create gold --every 300d --keep last=1 --tag class=gold --copy-to-tier 1 --copy-keep last=9");
    site.done("policy run gold");
    site.attach("disk").write(&mut content, 0..4096);
    site.done("policy run gold");
    site.assert_content(&format!("disk.tier1@{}", site.snapshots("disk.tier1").pop().expect("a copy")), &content);
    // Each server has the eight chunks of the first copy. A second full copy would double them.
    let reported = || Some(of_tier(&site, 1, "chunks")).filter(|counts| counts.iter().all(|count| *count > 8));
    let counts = poll("the servers report the second copy", HANGS, reported);
    assert!(counts.iter().all(|count| *count < 16), "{counts:?}");
}
