//! `vhost serve --migratable`, message by message.

use super::front_end::{FrontEnd, Guest, PAGE, READ, STATUSES, USED, WRITE};
use super::{done, random, serve, wait_for_log};
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS};
use std::path::{Path, PathBuf};

/// Creates a volume, and starts two servers for it with the labels `VOLUME-a` and `VOLUME-b`.
pub fn two_servers(cluster: &mut Cluster, volume: &str, size: &str) -> [PathBuf; 2] {
    done(cluster, &["volume", "create", volume, size]);
    ["a", "b"].map(|host| start_server(cluster, volume, host))
}

pub fn start_server(cluster: &mut Cluster, volume: &str, host: &str) -> PathBuf {
    let label = format!("{volume}-{host}");
    let socket = cluster.beside(&format!("{label}.sock"));
    cluster.run_by_hand(&label, &["vhost", "serve", volume, "--migratable", "--unix", socket.to_str().expect("UTF-8")]);
    process::poll("the server listens", HANGS, || socket.exists().then_some(()));
    socket
}

pub fn holder(cluster: &Cluster, volume: &str) -> Option<u64> {
    cluster.json(&["volume", "info", volume]).expect("the volume")["holder"]["client"].as_u64()
}

/// Offers a write of the content that `block` has in these tests. No flush follows.
fn offer_write(guest: &mut Guest, block: u64) {
    guest.put(32 + block, 0, &random(block, PAGE as usize));
    guest.offer(WRITE, block, 32 + block);
}

/// Reads the first `count` blocks.
#[track_caller]
fn verify(front: &FrontEnd, guest: &mut Guest, count: u64) {
    for block in 0..count {
        guest.put(16 + block, 0, &[0; PAGE as usize]);
        guest.offer(READ, block, 16 + block);
    }
    front.kick();
    assert!(guest.finish());
    (0..count).for_each(|block| assert!(guest.page(16 + block) == random(block, PAGE as usize), "block {block}"));
}

/// Stops the guest, and brings `copy` up to date from the pages that are known to be dirty.
#[track_caller]
fn switch_over(front: &FrontEnd, guest: &Guest, copy: &mut Guest) {
    assert_eq!(front.stop(), guest.used_count(), "every request that was taken is complete");
    copy.copy_from(guest, front.marked_pages().into_iter().chain(guest.dirty.iter().copied()));
    assert_eq!(copy.differences(guest), [0; 0]);
}

fn boot(socket: &Path) -> (FrontEnd, Guest) {
    let mut front = FrontEnd::connect(socket);
    let mut guest = Guest::new();
    front.start(&guest);
    offer_write(&mut guest, 0);
    front.kick();
    assert!(guest.finish());
    (front, guest)
}

#[test]
fn a_migrating_guest_has_its_pages_logged_and_takes_its_volume_to_another_server_and_back() {
    let mut cluster = Cluster::shared();
    let volume = "vhost-moving";
    let [a, b] = two_servers(&mut cluster, volume, "8M");
    let (mut source, mut guest) = boot(&a);
    let first_holder = holder(&cluster, volume).expect("the source has the volume");
    done(&cluster, &["volume", "resize", volume, "16M"]);
    let mut destination = FrontEnd::connect(&b);
    assert_eq!((destination.offers_log(), destination.capacity()), ([true; 2], 16 << 20));
    assert_eq!(holder(&cluster, volume), Some(first_holder));

    let mut copy = source.begin_migration(&mut guest);
    guest.offer(READ, 0, 9);
    offer_write(&mut guest, 1);
    source.kick();
    assert!(guest.finish());
    // The mark of the used ring follows its change, so a reply has to show that the server is done.
    source.capacity();
    assert_eq!(source.marked_pages(), [USED, STATUSES, 9]);
    (2..8).for_each(|block| offer_write(&mut guest, block));
    (10..14).for_each(|page| guest.offer(READ, 1, page));
    source.kick();
    switch_over(&source, &guest, &mut copy);
    assert_eq!(holder(&cluster, volume), None);
    destination.start(&copy);
    assert!(copy.finish());
    verify(&destination, &mut copy, 8);
    assert_ne!(holder(&cluster, volume).expect("the destination has the volume"), first_holder);

    // The instance that was left behind must not write, even when the volume is free.
    let mut back = destination.begin_migration(&mut copy);
    offer_write(&mut copy, 8);
    destination.kick();
    switch_over(&destination, &copy, &mut back);
    source.start(&guest);
    guest.offer(WRITE, 0, 63);
    source.kick();
    assert!(!guest.finish());
    drop(source);

    let mut returned = FrontEnd::connect(&a);
    returned.start(&back);
    assert!(back.finish());
    verify(&returned, &mut back, 9);
    assert!(["a", "b"].iter().all(|host| cluster.stop_by_hand(&format!("{volume}-{host}")).success()));

    let plain = FrontEnd::connect(&serve(&mut cluster, volume));
    assert_eq!(plain.offers_log(), [false; 2]);
    assert!(cluster.stop_by_hand(volume).success());
}

#[test]
fn a_guest_goes_on_after_a_failed_migration_and_a_paused_one_migrates_when_its_source_has_ended() {
    let mut cluster = Cluster::shared();
    let volume = "vhost-staying";
    let [a, b] = two_servers(&mut cluster, volume, "8M");
    let (mut source, mut guest) = boot(&a);
    let first_holder = holder(&cluster, volume);
    let destination = FrontEnd::connect(&b);
    destination.capacity();
    let mut copy = source.begin_migration(&mut guest);
    offer_write(&mut guest, 1);
    source.kick();
    switch_over(&source, &guest, &mut copy);
    drop(destination);
    done(&cluster, &["snapshot", "create", volume, "between"]);
    source.start(&guest);
    source.cancel_migration();
    assert!(guest.finish());
    offer_write(&mut guest, 2);
    source.kick();
    assert!(guest.finish());
    verify(&source, &mut guest, 3);

    let taken = source.stop();
    let mut destination = FrontEnd::connect(&b);
    offer_write(&mut guest, 3);
    destination.start(&guest);
    assert_eq!(
        (holder(&cluster, volume), guest.used_count()),
        (first_holder, taken),
        "a paused guest keeps its volume"
    );
    drop(source);
    assert!(guest.finish());
    verify(&destination, &mut guest, 4);
    assert!(["a", "b"].iter().all(|host| cluster.stop_by_hand(&format!("{volume}-{host}")).success()));
}

#[test]
fn a_guest_that_migrates_without_its_server_is_served_only_if_it_has_no_open_request() {
    let mut cluster = Cluster::shared();
    let volume = "vhost-orphaned";
    let [a, b] = two_servers(&mut cluster, volume, "8M");
    let (mut source, mut guest) = boot(&a);
    // An earlier pause must not vouch for what follows it.
    source.stop();
    source.start(&guest);
    assert!(cluster.stop_by_hand("vhost-orphaned-a").success());
    let mut idle = Guest::new();
    idle.copy_from(&guest, guest.differences(&idle));
    offer_write(&mut guest, 1);
    assert!(FrontEnd::connect(&b).is_refused(&guest));
    wait_for_log(&cluster, "vhost-orphaned-b", "while the source's server was not running");
    assert_eq!((guest.used_count(), holder(&cluster, volume)), (1, None));

    let mut destination = FrontEnd::connect(&b);
    destination.start(&idle);
    verify(&destination, &mut idle, 1);
    assert!(cluster.stop_by_hand("vhost-orphaned-b").success());
}

#[test]
#[ignore = "soak"]
fn a_second_guest_waits_for_a_migratable_volume_and_leaves_no_claim_when_it_dies() {
    let mut cluster = Cluster::start(HANGS);
    let volume = "contested";
    let [a, b] = two_servers(&mut cluster, volume, "8M");
    let (first, mut guest) = boot(&a);
    let mut second = FrontEnd::connect(&b);
    let mut twin = Guest::new();
    twin.offer(WRITE, 0, 63);
    second.start(&twin);
    wait_for_log(&cluster, "contested-b", "the volume cannot be opened yet: it is still in use by");
    assert_eq!(twin.used_count(), 0);
    second.die_stopping();
    assert_eq!(FrontEnd::connect(&b).capacity(), 8 << 20, "the server takes the next front end");
    verify(&first, &mut guest, 1);

    let client = holder(&cluster, volume).expect("the first server has the volume").to_string();
    done(&cluster, &["revoke", &client]);
    let pid = cluster.processes()["contested-a"];
    let has_ended = || (!process::is_alive(pid)).then_some(());
    process::poll("the revoked server ends", HANGS, has_ended);
    assert_eq!((cluster.stop_by_hand("contested-a").code(), holder(&cluster, volume)), (Some(5), None));
}

#[test]
fn an_idle_server_refuses_a_guest_once_its_name_belongs_to_another_volume() {
    use std::io::Read;
    let mut cluster = Cluster::shared();
    let [socket, _] = two_servers(&mut cluster, "vhost-replaced", "4M");
    for line in ["volume rename vhost-replaced vhost-replaced-old", "volume create vhost-replaced 4M"] {
        cluster.cairn(&Vec::from_iter(line.split(' '))).must_succeed(line);
    }
    let mut stream = std::os::unix::net::UnixStream::connect(socket).expect("connect");
    stream.set_read_timeout(Some(HANGS)).expect("set the timeout");
    assert_eq!(stream.read(&mut [0]).expect("the server hangs up"), 0);
}
