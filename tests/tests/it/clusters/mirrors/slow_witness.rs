//! A failover through a witness that is a second away.

use super::{Frozen, MIB, Sites, read};
use cairn_tests::process::{self, HANGS, poll};
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc;
use std::time::Duration;

const ONE_WAY: Duration = Duration::from_millis(500);

/// Forwards connections to `target` until the test ends, and delays each direction.
#[expect(clippy::disallowed_methods, reason = "it holds nothing but sockets, and ends with the process")]
fn start_slow_proxy(target: String) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
    let address = listener.local_addr().expect("an address");
    std::thread::spawn(move || {
        for near in listener.incoming().flatten() {
            let Ok(far) = TcpStream::connect(&target) else { continue };
            forward_late(near.try_clone().expect("a descriptor"), far.try_clone().expect("a descriptor"));
            forward_late(far, near);
        }
    });
    address
}

#[expect(clippy::disallowed_methods, reason = "the delay is what is tested")]
fn forward_late(mut from: TcpStream, mut to: TcpStream) {
    let (sender, on_the_way) = mpsc::channel();
    std::thread::spawn(move || {
        let mut buffer = [0; 16 << 10];
        while let Ok(count @ 1..) = from.read(&mut buffer)
            && sender.send((process::now(), buffer[..count].to_vec())).is_ok()
        {}
    });
    std::thread::spawn(move || {
        let _ = on_the_way.iter().try_for_each(|(sent, bytes)| {
            std::thread::sleep(ONE_WAY.saturating_sub(sent.elapsed()));
            to.write_all(&bytes)
        });
        let _ = to.shutdown(Shutdown::Write);
    });
}

#[test]
#[ignore = "soak"]
fn the_secondary_takes_over_with_round_trips_of_a_second_to_the_witness() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    let proxy = start_slow_proxy(a.manager());
    let token = read(a.root.join("msm/join-token"));
    for site in [&a, &b] {
        site.done("msm unregister");
        site.done(&format!("msm register {proxy} --token {token}"));
        site.done("witness enable");
    }
    let mut content = a.volume("vm", 4 * MIB);
    let mut disk = a.attach("vm");
    a.done("replication create vm --to quickstart2 --mode sync");
    a.wait_for_mirror("primary", "in-sync", true);
    disk.write(&mut content, MIB..2 * MIB);

    let begun = process::now();
    let frozen = Frozen::new(&a, &[]);
    poll("the secondary takes over", HANGS, || (b.mirror()["role"] == "primary").then_some(()));
    let promoted = begun.elapsed();
    b.attach("vm").assert_content(&content);
    println!("the secondary is promoted after {promoted:?}, and serves after {:?}", begun.elapsed());
    drop(frozen);
    a.wait_for_mirror("secondary", "in-sync", true);
}
