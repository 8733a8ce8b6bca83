//! Every listener asks who is there, also on loopback.

use cairn_nvme::initiator::{Host, Options};
use cairn_nvme::proto::auth;
use cairn_testkit::reserve_port;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS, poll};
use nix::unistd::{Uid, setfsuid};
use serde_json::Value;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::process::CommandExt;

const ROOT: u32 = 0;
const NOBODY: u32 = 65534;
/// The procedure NULL of NFSv3, with its record mark.
const NFS_NULL: [u32; 11] = [0x8000_0028, 1, 0, 2, 100_003, 3, 0, 0, 0, 0, 0];

fn run(cluster: &Cluster, line: &str) -> Value {
    let words: Vec<&str> = line.split(' ').chain(["-o", "json"]).collect();
    serde_json::from_str(&cluster.cairn(&words).must_succeed(line)).unwrap_or_default()
}

fn listen(cluster: &mut Cluster, line: &str) -> SocketAddr {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, reserve_port()));
    let line = format!("{line} --listen {address}");
    cluster.run_by_hand(&format!("port{}", address.port()), &line.split(' ').collect::<Vec<_>>());
    poll(&line, HANGS, || TcpStream::connect(address).ok());
    address
}

/// The sockets that `work` makes belong to the user.
fn as_user<T>(user: u32, work: impl FnOnce() -> T) -> T {
    let before = setfsuid(Uid::from_raw(user));
    let outcome = work();
    setfsuid(before);
    outcome
}

/// The first bytes of the answer; none if the server closes the connection.
fn answer(user: u32, address: SocketAddr, request: &[u8]) -> Option<[u8; 12]> {
    let mut stream = as_user(user, || TcpStream::connect(address)).expect("connect");
    let mut bytes = [0; 12];
    stream.write_all(request).and_then(|()| stream.read_exact(&mut bytes)).ok().map(|()| bytes)
}

fn reads_lun(cluster: &Cluster, user: u32, url: &str) -> bool {
    let mut command = cluster.command("iscsi-readcapacity16");
    process::run(command.arg(url).uid(user).gid(user).current_dir("/"), HANGS).code == 0
}

fn text(value: &Value) -> &str {
    value.as_str().expect("a text")
}

#[test]
fn a_local_stranger_is_served_only_with_a_secret_or_through_a_named_group() {
    if !process::is_root() || !process::have_tools(&["iscsi-readcapacity16"]) {
        return;
    }
    let mut cluster = Cluster::start(4 * HANGS);
    let backups = cluster.beside("backups").display().to_string();
    for line in
        ["volume create a 1M", "volume create b 1M", &format!("backup target create t {backups}"), "backup create a"]
    {
        run(&cluster, line);
    }
    let [open, chap] = [("open", " --no-chap"), ("chap", "")].map(|(name, option)| {
        run(&cluster, &format!("iscsi create -n {name}{option}"));
        run(&cluster, &format!("iscsi lun create -t {name} -s 1M"));
        text(&run(&cluster, &format!("iscsi start -t {name}"))["iqn"]).to_owned()
    });
    let [plain, secret] = ["plain --no-secret", "secret"].map(|it| run(&cluster, &format!("nvme create --start {it}")));
    let account = run(&cluster, "iscsi initiator -t chap")["logins"][0].take();
    let keys = run(&cluster, "nvme initiator secret")["logins"][0].take();
    let key = |name: &str| text(&keys[name]).parse().expect("a secret");
    let keys = auth::Host::new(key("secret"), Some(key("controller_secret")));
    let nfs_null = NFS_NULL.map(u32::to_be_bytes).concat();

    for (volume, option, is_member) in [("a", "", false), ("b", " --allow-group 65534", true)] {
        for (line, request) in [
            (format!("nbd serve {volume}"), &[][..]),
            (format!("backup serve {backups} a"), &[]),
            ("nfs serve".to_owned(), &nfs_null),
        ] {
            let address = listen(&mut cluster, &format!("{line}{option}"));
            let served = [ROOT, NOBODY].map(|user| answer(user, address, request).is_some());
            assert_eq!(served, [true, is_member], "{line}{option}");
        }

        let portal = listen(&mut cluster, &format!("iscsi serve{option}"));
        poll("root reads the LUN", HANGS, || {
            reads_lun(&cluster, ROOT, &format!("iscsi://{portal}/{open}/1")).then_some(())
        });
        assert_eq!(reads_lun(&cluster, NOBODY, &format!("iscsi://{portal}/{open}/1")), is_member);
        assert!(!reads_lun(&cluster, ROOT, &format!("iscsi://{portal}/{chap}/1")));
        let url = format!("iscsi://{}%{}@{portal}/{chap}/1", text(&account["name"]), text(&account["secret"]));
        assert!(reads_lun(&cluster, NOBODY, &url));

        let portal = listen(&mut cluster, &format!("nvme serve{option}"));
        let connects = |user, subsystem: &Value, secrets| {
            let options = Options { secrets, ..Options::new(portal, text(&subsystem["nqn"]), 1) };
            as_user(user, || Host::connect(&options)).is_ok()
        };
        assert_eq!([connects(ROOT, &plain, None), connects(NOBODY, &plain, None)], [true, is_member]);
        assert_eq!([connects(ROOT, &secret, None), connects(NOBODY, &secret, Some(keys.clone()))], [false, true]);
    }
    for (line, path, refusal) in [("s3 serve", "/", b"HTTP/1.1 403"), ("mgmt", "/api/v1/volumes", b"HTTP/1.1 401")] {
        let address = listen(&mut cluster, line);
        let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\n\r\n");
        assert_eq!(answer(NOBODY, address, request.as_bytes()), Some(*refusal), "{line}");
    }
    run(&cluster, "iscsi delete -t chap --force");
    assert_eq!(run(&cluster, "iscsi account list"), serde_json::json!([]));
    cluster.cairn(&["s3", "serve", "--listen", "0.0.0.0:0"]).must_fail("plain HTTP", 2, "--insecure-no-tls");

    one_ca_file_serves_all(&mut cluster);
}

/// The services have the same names, as a console and a gateway on one host do.
fn one_ca_file_serves_all(cluster: &mut Cluster) {
    let addresses = ["mgmt", "s3 serve", "s3 serve"].map(|line| {
        let made = cairn_listen::SelfSigned::generate("s3", vec!["127.0.0.1".to_owned()]).expect("a certificate");
        let file = cluster.beside(&format!("{}.pem", reserve_port()));
        std::fs::write(&file, made.certificate + &made.key).expect("write a file");
        listen(cluster, &format!("{line} --tls-cert {0} --tls-key {0}", file.display()))
    });
    let pem = poll("all have announced their certificates", HANGS, || {
        Some(cluster.cairn(&["service", "certificates"]).stdout).filter(|pem| pem.matches("BEGIN").count() == 3)
    });
    let file = cluster.beside("ca.pem").display().to_string();
    std::fs::write(&file, pem).expect("write a file");
    let script = "import socket, ssl, sys
context = ssl.create_default_context(cafile=sys.argv[1])
context.verify_flags |= ssl.VERIFY_X509_STRICT
context.wrap_socket(socket.create_connection(('127.0.0.1', int(sys.argv[2]))), server_hostname='127.0.0.1')";
    for address in addresses {
        cluster.tool("python3", &["-c", script, &file, &address.port().to_string()], HANGS);
    }
}
