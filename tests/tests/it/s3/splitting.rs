//! Shards that split while they are written and listed.

use super::*;
use cairn_tests::stamped::{StopGuard, wait_for_steps};
use std::io::Write;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

const KEYS: u64 = 24;
const SIZES: [usize; 3] = [100, 70_000, 5000];

/// Overwrites, reads and lists the keys until it is stopped. No request may fail. Returns the number of writes.
fn work(gateways: &[S3; 2], names: &[String], stop: &AtomicBool, done: &AtomicU64) -> u64 {
    let mut n = KEYS;
    while !stop.load(Ordering::SeqCst) {
        let target = format!("/data/{}", names[(n % KEYS) as usize]);
        let side = (n % 5 % 2) as usize;
        gateways[side].put(&target, body(n)).ok();
        assert!(gateways[1 - side].get(&target).ok().body == body(n), "{target} is stale");
        assert_eq!(gateways[side].get("/data?list-type=2").ok().all("Key"), names);
        n += 1;
        done.fetch_add(1, Ordering::SeqCst);
    }
    n
}

fn body(n: u64) -> Vec<u8> {
    pattern(n, SIZES[(n % 7 % 3) as usize])
}

/// Sends all but the last byte of a PUT.
fn begin_put(s3: &S3, target: &str, body: &[u8]) -> std::net::TcpStream {
    let mut stream = std::net::TcpStream::connect(&s3.host).expect("connect");
    let signed = s3.sign("PUT", target, &[], now_ms()).into_iter().filter(|(name, _)| name != "host");
    let headers: String = signed.map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    let host = &s3.host;
    let len = body.len();
    write!(stream, "PUT {target} HTTP/1.1\r\nhost: {host}\r\n{headers}content-length: {len}\r\n\r\n").expect("send");
    stream.write_all(&body[..len - 1]).expect("send");
    stream
}

#[test]
fn shards_split_while_they_are_written_and_listed() {
    let mut cluster = Cluster::start_sized(4 * HANGS, "512M");
    let ann = S3::nobody().with_key(&cluster.json(&["s3", "user", "create", "ann"]).expect("create a user"));
    let first = ann.start(&mut cluster, "s3", &["--shards", "1"]);
    let split = |cluster: &Cluster, shards: &str| cluster.cairn(&["s3", "split", "--shards", shards]);
    split(&cluster, "2").must_fail("without a store", 1, "no shards yet");
    first.put("/data", "").ok();
    first.put("/late", "").ok();
    let gateways = [first.start(&mut cluster, "s3b", &[]), first];
    let names: Vec<String> = (0..KEYS).map(|n| format!("k{n:02}")).collect();
    names.iter().zip(0..).for_each(|(name, n)| drop(gateways[0].put(&format!("/data/{name}"), body(n)).ok()));
    // These have stored their first piece when their keys move, which three of four do.
    let large = pattern(1, (1 << 20) + 99);
    let slow: Vec<_> = (0..8).map(|n| begin_put(&gateways[0], &format!("/late/{n}"), &large)).collect();

    let stop = &AtomicBool::new(false);
    let done = &AtomicU64::new(0);
    let written = std::thread::scope(|scope| {
        let guard = StopGuard(stop);
        let worker = scope.spawn(|| work(&gateways, &names, stop, done));
        wait_for_steps(done, 3, HANGS);
        split(&cluster, "4").must_succeed("s3 split");
        poll("there are four shards", HANGS, || (cluster.json(&["s3", "status"])?["shards"] == 4).then_some(()));
        wait_for_steps(done, 3, HANGS);
        drop(guard);
        worker.join().expect("every request was answered rightly")
    });
    for (n, mut stream) in slow.into_iter().enumerate() {
        let mut status = [0; 12];
        stream.write_all(&large[large.len() - 1..]).and_then(|()| stream.read_exact(&mut status)).expect("finish");
        assert_eq!(String::from_utf8_lossy(&status), "HTTP/1.1 200");
        assert!(gateways[1].get(&format!("/late/{n}")).ok().body == large);
        gateways[1].delete(&format!("/late/{n}")).ok();
    }
    gateways[1].delete("/late").ok();
    gateways[0].delete("/data").fails(409, "BucketNotEmpty");
    for n in written - KEYS..written {
        assert!(gateways[0].get(&format!("/data/{}", names[(n % KEYS) as usize])).ok().body == body(n));
    }
    split(&cluster, "3").must_fail("fewer", 1, "cannot be merged");
    poll("each object is counted once", HANGS, || {
        let status = cluster.json(&["s3", "status"])?;
        (status["usage"]["objects"] == KEYS && status["shards_served"] == 4).then_some(())
    });
}
