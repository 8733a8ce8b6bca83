//! Gateways that are killed under load, and the return of space.

use super::*;
use cairn_tests::process::now;
use cairn_tests::stamped::{StopGuard, wait_for_steps};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

const KEYS: u64 = 8;
const SIZES: [usize; 5] = [100, 4096, 70_000, 300_000, (1 << 20) + 9];

/// The body of write number `n`, which starts with that number.
fn body(n: u64) -> Vec<u8> {
    [&n.to_le_bytes()[..], &pattern(n, SIZES[n as usize % SIZES.len()])].concat()
}

/// The number of the write that a reply has in whole.
fn whole(reply: &Reply) -> u64 {
    let n = u64::from_le_bytes(*reply.body.first_chunk().expect("a number"));
    assert!(reply.body == body(n), "write {n} is partial or mixed");
    n
}

/// Overwrites its keys in turn through both gateways, and reads them back. Returns the last acknowledged writes.
fn write_until(gateways: &[S3; 2], writer: u64, stop: &AtomicBool, done: &AtomicU64) -> [Option<u64>; KEYS as usize] {
    let mut acknowledged = [None; KEYS as usize];
    for n in (0_u64..).take_while(|_| !stop.load(Ordering::SeqCst)) {
        let key = (n % KEYS) as usize;
        let side = (n / KEYS % 2) as usize;
        let target = format!("/load/{writer}-{key}");
        if gateways[side].try_send("PUT", &target, &[], &body(n)).is_ok_and(|reply| reply.status == 200) {
            acknowledged[key] = Some(n);
            done.fetch_add(1, Ordering::SeqCst);
        }
        match gateways[1 - side].try_send("GET", &target, &[], b"") {
            Ok(reply) if reply.status == 200 => assert!(Some(whole(&reply)) >= acknowledged[key], "{target} is stale"),
            Ok(reply) if reply.status == 404 => assert_eq!(acknowledged[key], None, "{target} is lost"),
            Ok(reply) => assert_eq!(reply.status, 503),
            Err(_) => {}
        }
    }
    acknowledged
}

fn kill_under_load(cluster: &Cluster, gateways: &[S3; 2], victim: &str, survivor: &S3) {
    poll("both gateways have a shard", HANGS, || {
        let status = cluster.json(&["s3", "status"])?;
        (status["gateways"].as_array()?.len() == 2 && status["shards_served"] == 2).then_some(())
    });
    let stop = &AtomicBool::new(false);
    let done = &AtomicU64::new(0);
    let written = std::thread::scope(|scope| {
        let guard = StopGuard(stop);
        let writers = [0, 1, 2].map(|writer| scope.spawn(move || write_until(gateways, writer, stop, done)));
        wait_for_steps(done, 60, HANGS);
        cluster.kill(victim);
        let killed = now();
        poll("all shards answer again", HANGS, || (survivor.get("/load").status == 200).then_some(()));
        println!("service resumed after {:.1?}", killed.elapsed());
        wait_for_steps(done, 10, HANGS);
        drop(guard);
        writers.map(|writer| writer.join().expect("no write was lost"))
    });
    for (writer, keys) in written.iter().enumerate() {
        for (key, acknowledged) in keys.iter().enumerate().filter(|(_, acknowledged)| acknowledged.is_some()) {
            assert!(Some(whole(&survivor.get(&format!("/load/{writer}-{key}")).ok())) >= *acknowledged);
        }
    }
}

#[test]
fn a_killed_gateway_loses_no_acknowledged_object() {
    let mut cluster = Cluster::start(4 * HANGS);
    let first = S3::first(&mut cluster);
    first.put("/load", "").ok();
    let gateways = [first.start(&mut cluster, "s3b", &[]), first];
    kill_under_load(&cluster, &gateways, "s3", &gateways[0]);
}

#[test]
#[ignore = "soak"]
fn gateways_are_killed_in_turn_and_then_everything() {
    let mut cluster = Cluster::start_sized(8 * HANGS, "2G");
    let mut survivor = S3::first(&mut cluster);
    let mut label = "s3".to_owned();
    survivor.put("/load", "").ok();
    for round in 0..3 {
        let gateways = [survivor.start(&mut cluster, &format!("s3-{round}"), &[]), survivor];
        kill_under_load(&cluster, &gateways, &label, &gateways[0]);
        survivor = gateways[0].clone();
        label = format!("s3-{round}");
    }
    let before = survivor.get("/load").ok();
    cluster.kill_everything();
    cluster.start_again();
    let s3 = survivor.start(&mut cluster, "s3", &[]);
    let after = poll("the store answers", HANGS, || Some(s3.get("/load")).filter(|reply| reply.status == 200));
    assert_eq!(after.all("ETag"), before.all("ETag"));
    after.all("Key").iter().for_each(|key| _ = whole(&s3.get(&format!("/load/{key}")).ok()));
}

fn segments(cluster: &Cluster) -> Vec<String> {
    s3_volumes(cluster).into_iter().filter(|name| name.contains("segment")).collect()
}

#[test]
#[ignore = "soak"]
fn space_returns_after_overwrites_deletes_and_aborts() {
    let mut cluster = Cluster::start(4 * HANGS);
    let s3 = S3::first(&mut cluster);
    s3.put("/space", "").ok();
    s3.put("/space/kept", body(2)).ok();
    for n in 0..8 {
        (0..2).for_each(|_| drop(s3.put(&format!("/space/{n}"), body(4)).ok()));
        s3.delete(&format!("/space/{n}")).ok();
    }
    let upload = format!("/space/u?uploadId={}", s3.send("POST", "/space/u?uploads", &[], "").ok().all("UploadId")[0]);
    s3.put(&format!("{upload}&partNumber=1"), body(9)).ok();
    s3.delete(&upload).ok();
    s3.send("PUT", "/space/refused", &[("content-md5", "AAAAAAAAAAAAAAAAAAAAAA==")], body(4)).fails(400, "BadDigest");
    let old = segments(&cluster);
    assert!(!old.is_empty());
    // The next owner appends to new segments, so it compacts these however small they are.
    let other = s3.start(&mut cluster, "s3b", &[]);
    assert!(cluster.stop_by_hand("s3").success());
    poll("the old segments are gone", HANGS, || {
        segments(&cluster).iter().all(|name| !old.contains(name)).then_some(())
    });
    assert_eq!((whole(&other.get("/space/kept").ok()), segments(&cluster).len()), (2, 1));
}
