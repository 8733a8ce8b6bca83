//! What the service must remember across a restart, and what it must forget.

use super::{Host, first_block};
use crate::vhost::front_end::{FrontEnd, Guest, WRITE};
use cairn_tests::cluster::Cluster;
use cairn_tests::process::HANGS;

#[test]
#[ignore = "soak"]
fn a_migratable_vhost_guest_resumes_after_a_restart_unless_another_host_has_written() {
    let cluster = Cluster::start(HANGS);
    let [mut home, mut other] = ["home", "other"].map(|name| Host::new(&cluster, name, "1"));
    home.start();
    other.start();
    home.done("volume create disk 4M");
    home.done("volume attach disk --as vhost --migratable");
    let mut guest = Guest::new();
    let mut can_write = |front: &mut FrontEnd| {
        front.start(&guest);
        guest.offer(WRITE, 0, 32);
        front.kick();
        guest.finish()
    };
    let mut front = FrontEnd::connect(&home.path("disk"));
    for _ in 0..2 {
        assert!(can_write(&mut front));
        home.stop(libc::SIGTERM);
        home.start();
        front = front.reconnect(&home.path("disk"));
    }
    home.stop(libc::SIGTERM);
    other.done("volume attach disk --as nbd");
    other.done("volume detach disk");
    home.start();
    assert!(!can_write(&mut front.reconnect(&home.path("disk"))));
}

#[test]
#[ignore = "soak"]
fn neither_the_unflushed_writes_of_a_fenced_attachment_nor_a_replaced_link_harm_the_next() {
    let cluster = Cluster::start(HANGS);
    let mut host = Host::new(&cluster, "one", "1");
    host.start();
    host.done("volume create disk 4M");
    host.done("volume attach disk --as nbd");
    host.nbd("disk").write_at(&[1; 4096], 0).expect("write");
    host.signal(libc::SIGSTOP);
    host.done("volume detach disk --host one --fence");
    host.done("snapshot create disk fenced");
    host.signal(libc::SIGCONT);
    host.done("volume attach disk --as nbd");
    let mut client = host.nbd("disk");
    client.flush().expect("this attachment has lost nothing");

    std::fs::remove_file(host.path("disk")).expect("remove the link");
    std::os::unix::fs::symlink("gone", host.path("disk")).expect("replace the link");
    host.stop(libc::SIGTERM);
    host.start();
    assert_eq!(first_block(&mut client), [1; 4096]);
    host.done("volume detach disk --force");
    host.done("volume attach disk --as nbd");
    host.stop(libc::SIGTERM);
}
