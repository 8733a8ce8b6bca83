//! `cairn nbd serve` by hand: TLS with certificates, and a volume somebody else has.

use crate::needs;
use cairn_testkit::size;
use cairn_tests::cluster::Cluster;
use cairn_tests::nbd::NbdClient;
use cairn_tests::process::{self, HANGS, Outcome, poll};
use std::path::Path;
use std::process::Command;

/// A port nobody listens on, reserved for this test.
pub fn free_port() -> u16 {
    cairn_testkit::reserve_port()
}

fn openssl(dir: &Path, words: &str) {
    let mut command = Command::new("openssl");
    command.args(words.split_whitespace()).current_dir(dir);
    process::run(&mut command, HANGS).must_succeed(&format!("openssl {words}"));
}

/// An authority, a certificate of a server and one of a client signed by it, named as libnbd wants them.
fn make_certificates(dir: &Path) {
    std::fs::create_dir_all(dir).expect("make a directory");
    let key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
    openssl(dir, &format!("req -x509 {key} -keyout ca-key.pem -out ca-cert.pem -days 2 -subj /CN=authority"));
    std::fs::write(dir.join("names"), "subjectAltName=DNS:localhost,IP:127.0.0.1\n").expect("write a file");
    for who in ["server", "client"] {
        openssl(dir, &format!("req {key} -keyout {who}-key.pem -out {who}.csr -subj /CN={who}"));
        openssl(
            dir,
            &format!(
                "x509 -req -in {who}.csr -CA ca-cert.pem -CAkey ca-key.pem -CAcreateserial -days 2 -extfile names \
                 -out {who}-cert.pem"
            ),
        );
    }
}

/// Starts `nbd serve` of a volume by hand and waits until it listens.
pub fn serve(cluster: &mut Cluster, volume: &str, words: &[&str]) -> u16 {
    let port = free_port();
    let listen = format!("127.0.0.1:{port}");
    let label = format!("nbd-{volume}");
    cluster.run_by_hand(&label, &[&["nbd", "serve", volume, "--listen", &listen], words].concat());
    poll("the NBD server listens", HANGS, || std::net::TcpStream::connect(&listen).ok());
    port
}

#[test]
fn tls_is_spoken_with_certificates_and_nothing_is_served_without() {
    needs!("nbdcopy", "nbdinfo", "openssl");
    let mut cluster = Cluster::shared();
    let all = cluster.beside("pki");
    make_certificates(&all);
    // A client that knows the authority and has no certificate of its own.
    let anonymous = cluster.beside("anonymous");
    std::fs::create_dir(&anonymous).expect("make a directory");
    std::fs::copy(all.join("ca-cert.pem"), anonymous.join("ca-cert.pem")).expect("copy");
    let file = |name: &str| all.join(name).display().to_string();
    let cert = file("server-cert.pem");
    let key = file("server-key.pem");
    let ca = file("ca-cert.pem");
    let bytes = size(32u64 << 20, 1 << 30).to_string();
    for name in ["open", "closed"] {
        cluster.cairn(&["volume", "create", name, &bytes]).must_succeed("volume create");
    }
    let open = serve(&mut cluster, "open", &["--tls-cert", &cert, "--tls-key", &key, "--tls-required"]);
    let words = ["--tls-cert", &cert, "--tls-key", &key, "--tls-client-ca", &ca, "--tls-required"];
    let closed = serve(&mut cluster, "closed", &words);
    let uri = |port: u16, name: &str, certificates: &Path| {
        format!("nbds://localhost:{port}/{name}?tls-certificates={}", certificates.display())
    };
    let info = |uri: &str| -> Outcome { process::run(cluster.command("nbdinfo").args(["--size", uri]), HANGS) };
    assert_eq!(info(&uri(open, "open", &anonymous)).must_succeed("nbdinfo").trim(), bytes);
    assert_ne!(info(&format!("nbd://localhost:{open}/open")).code, 0, "nothing is served in the clear");
    assert_ne!(info(&uri(closed, "closed", &anonymous)).code, 0, "a client without certificate is refused");
    assert_eq!(info(&uri(closed, "closed", &all)).must_succeed("nbdinfo").trim(), bytes);

    let image = cluster.beside("image");
    let bytes: Vec<u8> = (0u32..4 << 20).flat_map(|word| word.wrapping_mul(2_654_435_761).to_le_bytes()).collect();
    std::fs::write(&image, &bytes).expect("write an image");
    let image = image.display().to_string();
    let target = uri(closed, "closed", &all);
    cluster.tool("nbdcopy", &["--flush", &image, &target], HANGS);
    let back = cluster.beside("back");
    cluster.tool("nbdcopy", &[&target, &back.display().to_string()], HANGS);
    let found = std::fs::read(&back).expect("read it back");
    assert!(found[..bytes.len()] == bytes[..], "what came back over TLS is what went in");
}

#[test]
fn threads_serve_their_volumes_in_sessions_of_their_own_and_give_them_back() {
    let mut cluster = Cluster::shared();
    let names = ["threads-a", "threads-b"];
    for name in names {
        cluster.cairn(&["volume", "create", name, "1M"]).must_succeed("volume create");
    }
    let holder = |cluster: &Cluster, name| cluster.json(&["volume", "show", name]).expect("a volume")["holder"].clone();
    let port = serve(&mut cluster, names[0], &[names[1], "--threads", "2"]);
    let holders = names.map(|name| holder(&cluster, name));
    assert!(!holders[0].is_null() && !holders[1].is_null() && holders[0] != holders[1], "{holders:?}");
    for (name, byte) in names.into_iter().zip(1..) {
        NbdClient::connect(port, name).expect("connect").write_at(&[byte; 4096], 0).expect("write");
    }
    cluster.cairn(&["volume", "resize", names[1], "2M"]).must_succeed("volume resize");
    let write_beyond = || NbdClient::connect(port, names[1])?.write_at(&[3; 4096], 1 << 20);
    poll("a new client has the new size", HANGS, || write_beyond().ok());
    assert!(cluster.stop_by_hand("nbd-threads-a").success());
    assert!(names.iter().all(|name| holder(&cluster, name).is_null()));

    let port = serve(&mut cluster, names[1], &[names[0], "--threads", "2", "--shared"]);
    for (name, byte) in names.into_iter().zip(1..) {
        let mut found = [0; 4096];
        NbdClient::connect(port, name).expect("connect").read_at(&mut found, 0).expect("read");
        assert_eq!(found, [byte; 4096]);
    }
    assert_ne!(holder(&cluster, names[0]), holder(&cluster, names[1]));
}

#[test]
fn a_volume_in_use_is_named_with_its_user_at_once() {
    let mut cluster = Cluster::shared();
    cluster.cairn(&["volume", "create", "busy", "1G"]).must_succeed("volume create");
    serve(&mut cluster, "busy", &[]);
    let listen = format!("127.0.0.1:{}", free_port());
    let begun = process::now();
    cluster.run_by_hand("second", &["nbd", "serve", "busy", "--listen", &listen]);
    let log = cluster.dir().join("log/second.log");
    let said = poll("the waiting server says for whom it waits", HANGS, || {
        std::fs::read_to_string(&log).ok().filter(|text| text.contains("waits"))
    });
    assert!(said.contains("nbd busy on"), "the user is named: {said}");
    eprintln!("said after {:.1} s", begun.elapsed().as_secs_f64());
    poll("it gives up and says what to do", HANGS, || {
        std::fs::read_to_string(&log).ok().filter(|text| text.contains("cairn client delete"))
    });
}
