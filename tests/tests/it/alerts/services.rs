//! Alerts about single gateways and about certificates, which the listeners reload.

use super::{done, wait_for_alert, wait_for_end, watch_only};
use crate::needs;
use cairn_testkit::reserve_port;
use cairn_tests::api::Api;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS, poll};
use serde_json::json;
use std::io::{Read, Write};
use std::net::TcpStream;

fn serve(cluster: &mut Cluster, label: &str, command: &str, port: u16) {
    let line = format!("{command} --listen 127.0.0.1:{port}");
    cluster.run_by_hand(label, &line.split(' ').collect::<Vec<_>>());
    poll(&format!("{label} listens"), HANGS, || TcpStream::connect(("127.0.0.1", port)).ok());
}

fn id_of(rule: &str, kind: &str, port: u16) -> String {
    format!("{rule}:{kind}.{}.127.0.0.1-{port}", cairn_client::cluster::host_name())
}

#[test]
fn a_dead_gateway_among_several_raises_an_alert_until_it_returns_or_is_forgotten() {
    let mut cluster = Cluster::start(HANGS);
    let api = Api::of(&cluster);
    watch_only(&api, &["gateway-down"]);
    let gateways = ["iscsi", "nvme", "s3", "nfs"].map(|kind| (kind, reserve_port()));
    let id = |(kind, port): (&str, u16)| id_of("gateway-down", kind, port);
    let is_known = |cluster: &Cluster, id: String| {
        let subject = id.replace("gateway-down", "service");
        poll(&subject, HANGS, || cluster.cairn(&["explain", &subject]).stdout.contains("is running").then_some(()));
    };
    for (kind, port) in gateways {
        for (label, port) in [(format!("{kind}-other"), reserve_port()), (kind.to_owned(), port)] {
            serve(&mut cluster, &label, &format!("{kind} serve"), port);
            is_known(&cluster, id((kind, port)));
        }
    }
    cluster.cairn(&["alert", "forget", &id(gateways[0])]).must_fail("it runs", 1, "is running");
    let port_id = |(kind, port): (&str, u16)| {
        let listed = api.list(&format!("/{kind}/gateways"));
        let gateway = listed.iter().find(|gateway| gateway["addresses"][0] == format!("127.0.0.1:{port}"));
        gateway.map(|gateway| gateway["port"].to_string())
    };
    let nvme_id = port_id(gateways[1]).expect("it is listed");
    cluster.cairn(&["nvme", "gateway", "delete", &nvme_id]).must_fail("it runs", 1, "stop it first");
    gateways.iter().for_each(|(kind, _)| assert!(cluster.stop_by_hand(kind).success()));
    gateways.into_iter().for_each(|gateway| drop(wait_for_alert(&api, &id(gateway))));
    assert_eq!(api.list("/alerts").len(), gateways.len());
    let page = crate::metrics::page_with(&api, "cairn_alerts");
    assert!(
        page.contains(&format!("cairn_alert_active{{alert=\"{}\",rule=\"gateway-down\"", id(gateways[0]))),
        "{page}"
    );
    assert!(page.contains("cairn_alerts{severity=\"warning\"} 4"), "{page}");

    assert!(port_id(gateways[0]).is_some(), "a stopped gateway is expected back");
    let forgotten = cluster.cairn(&["alert", "forget", &id(gateways[0])]);
    assert!(forgotten.code == 0 && forgotten.stderr.contains("may stay listed"), "{}", forgotten.text());
    api.post(&format!("/alerts/{}/forget", id(gateways[3])), json!({})).expect(204);
    cluster.cairn(&["nvme", "gateway", "delete", &nvme_id]).must_succeed("gateway delete");
    assert_eq!([port_id(gateways[0]), port_id(gateways[1])], [None, None]);
    gateways[1..3].iter().for_each(|(kind, port)| serve(&mut cluster, kind, &format!("{kind} serve"), *port));
    gateways.into_iter().for_each(|gateway| wait_for_end(&api, &id(gateway)));

    assert_eq!(poll("the gateway is back", HANGS, || port_id(gateways[1])), nvme_id);
    serve(&mut cluster, "iscsi", "iscsi serve", gateways[0].1);
    is_known(&cluster, id(gateways[0]));
    assert!(cluster.stop_by_hand("iscsi").success());
    wait_for_alert(&api, &id(gateways[0]));
}

fn wait_until_running(cluster: &Cluster, name: &str) {
    let subject = format!("service:{name}");
    poll(&subject, HANGS, || cluster.cairn(&["explain", &subject]).stdout.contains("is running").then_some(()));
}

/// Each gateway is killed, so its session outlasts it as after a power cut.
#[test]
#[ignore = "soak"]
fn a_gateway_that_returns_at_a_new_address_or_under_a_new_host_name_leaves_no_alert() {
    needs!("unshare", "hostname");
    if !process::is_root() {
        return process::skip("another host name needs root");
    }
    let mut cluster = Cluster::start(HANGS);
    let api = Api::of(&cluster);
    let host = cairn_client::cluster::host_name();
    watch_only(&api, &["gateway-down"]);
    let dying = ["iscsi", "nvme", "s3", "nfs"].map(|kind| (kind, reserve_port()));
    let before = [
        ("iscsi", "former", "127.0.0.2"),
        ("nvme", &host, "127.0.0.2"),
        ("s3", &host, "127.0.0.2"),
        ("nfs", "former", "127.0.0.1"),
    ]
    .map(|(kind, host, ip)| (kind, host, ip, reserve_port()));
    let serve_all = |cluster: &mut Cluster, label: &str, gateways: [(&str, u16); 4]| {
        for (kind, port) in gateways {
            cluster.run_by_hand(&format!("{kind}-{label}"), &[kind, "serve", "--listen", &format!("127.0.0.1:{port}")]);
        }
        for (kind, port) in gateways {
            wait_until_running(cluster, &format!("{kind}.{host}.127.0.0.1-{port}"));
        }
    };
    let mut children = before.map(|(kind, host, ip, port)| {
        let mut command = cluster.command("unshare");
        command.args(["--uts", "sh", "-c", "hostname \"$0\" && exec \"$@\"", host]).arg(process::binary());
        process::die_with_test(&mut command, libc::SIGKILL);
        command.args([kind, "serve", "--listen", &format!("{ip}:{port}")]).spawn().expect("start the gateway")
    });
    serve_all(&mut cluster, "dying", dying);
    before
        .iter()
        .for_each(|(kind, host, ip, port)| wait_until_running(&cluster, &format!("{kind}.{host}.{ip}-{port}")));
    for child in &mut children {
        child.kill().and_then(|()| child.wait()).expect("kill the gateway");
    }
    serve_all(&mut cluster, "returned", before.map(|(kind, .., port)| (kind, port)));

    // These sessions end last, so every false alert comes no later than theirs.
    dying.iter().for_each(|(kind, _)| cluster.kill(&format!("{kind}-dying")));
    let ids = dying.map(|(kind, port)| id_of("gateway-down", kind, port));
    ids.iter().for_each(|id| drop(wait_for_alert(&api, id)));
    for alert in api.list("/alerts").iter().filter(|alert| ids.iter().all(|id| alert["id"] != *id)) {
        wait_for_end(&api, alert["id"].as_str().expect("an id"));
    }
}

/// True when a handshake at this port presents a certificate for `name`. TLS 1.2 sends it in the clear.
fn presents(port: u16, is_nbd: bool, name: &str) -> bool {
    let attempt = || {
        let mut stream = TcpStream::connect(("127.0.0.1", port))?;
        if is_nbd {
            stream.read_exact(&mut [0; 18])?;
            stream.write_all(b"\0\0\0\x01IHAVEOPT\0\0\0\x05\0\0\0\0")?;
            stream.read_exact(&mut [0; 20])?;
        }
        // ECDHE-ECDSA-AES128-GCM-SHA256, with the group secp256r1, uncompressed points and ECDSA with SHA-256.
        let offer = b"\0\0\x02\xc0\x2b\x01\0\0\x16\0\x0a\0\x04\0\x02\0\x17\0\x0b\0\x02\x01\0\0\x0d\0\x04\0\x02\x04\x03";
        stream.write_all(&[&b"\x16\x03\x01\0\x45\x01\0\0\x41\x03\x03"[..], &[7; 32], offer].concat())?;
        let mut reply = Vec::new();
        // Up to the ServerHelloDone.
        while !reply.ends_with(&[14, 0, 0, 0]) {
            let mut byte = [0];
            stream.read_exact(&mut byte)?;
            reply.extend(byte);
        }
        std::io::Result::Ok(String::from_utf8_lossy(&reply).contains(name))
    };
    attempt().expect("a handshake")
}

#[test]
fn every_listener_takes_a_renewed_certificate_and_no_daemon_ends_at_sighup() {
    needs!("openssl");
    let mut cluster = Cluster::start(HANGS);
    let api = Api::of(&cluster);
    watch_only(&api, &["certificate-expiring"]);
    let [cert, key, manager] = ["cert.pem", "key.pem", "msm"].map(|name| cluster.beside(name).display().to_string());
    let issue = |cluster: &Cluster, name: &str, days: u32| {
        let request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
        let line = format!("{request} -days {days} -subj /CN={name} -keyout {key} -out {cert}");
        cluster.tool("openssl", &line.split(' ').collect::<Vec<_>>(), HANGS);
    };
    issue(&cluster, "first-one", 2);
    done(&cluster, "volume create tls 1M");
    let commands = ["mgmt", "s3 serve", "nbd serve tls", &format!("msm serve --dir {manager}")];
    let listeners = commands.map(|command| {
        let kind = command.split(' ').next().expect("a word");
        let port = reserve_port();
        serve(&mut cluster, &format!("{kind}-tls"), &format!("{command} --tls-cert {cert} --tls-key {key}"), port);
        (kind, port)
    });
    let all_present = |name| listeners.iter().all(|(kind, port)| presents(*port, *kind == "nbd", name));
    let ids: Vec<String> =
        listeners[..3].iter().map(|(kind, port)| id_of("certificate-expiring", kind, *port)).collect();
    ids.iter().for_each(|id| assert_eq!(wait_for_alert(&api, id)["severity"], "critical"));

    std::fs::write(&key, "half a key").expect("write");
    let processes = cluster.processes();
    processes.values().for_each(|pid| process::signal(*pid, libc::SIGHUP));
    listeners.iter().for_each(|(kind, _)| super::wait_for_log(&cluster, &format!("{kind}-tls"), "stays in use"));
    assert!(all_present("first-one"));
    // Without a signal, and with a date after 2049, which has another encoding.
    issue(&cluster, "second-one", 20_000);
    poll("the new certificate is served", HANGS, || all_present("second-one").then_some(()));
    ids.iter().for_each(|id| wait_for_end(&api, id));
    cluster.nbd().write_at(&[1; 4096], 0).expect("write");
    processes.iter().for_each(|(label, pid)| assert!(process::is_alive(*pid), "{label} has ended"));
}

#[test]
fn a_manager_logs_a_failed_login_with_its_address() {
    needs!("curl");
    let mut cluster = Cluster::shared();
    let port = reserve_port();
    let command = format!("msm serve --dir {}", cluster.beside("msm-logins").display());
    serve(&mut cluster, "msm-logins", &command, port);
    let url = format!("https://127.0.0.1:{port}/api/v1/session");
    cluster.tool("curl", &["-sk", "--noproxy", "*", "-d", r#"{"token":"wrong"}"#, &url], HANGS);
    super::wait_for_log(&cluster, "msm-logins", "from 127.0.0.1: the login was refused");
    cluster.stop_by_hand("msm-logins");
}

#[test]
#[ignore = "soak"]
fn the_health_urls_fail_while_the_services_cannot_serve() {
    let mut cluster = Cluster::start_with_quorum(HANGS);
    let api = Api::of(&cluster);
    let s3 = crate::s3::S3::first(&mut cluster);
    let mut gateway = api.anonymous();
    gateway.url =
        cluster.json(&["s3", "status"]).expect("status")["gateways"][0]["endpoint"].as_str().expect("a URL").into();
    let reaches = |service: &Api, status| {
        poll(&format!("{} answers {status}", service.url), HANGS, || {
            (service.get_root("/healthz").status == status).then_some(())
        });
    };
    s3.put("/healthz", "").ok();
    s3.put("/healthz/key", "12345").ok();
    reaches(&gateway, 200);
    assert_eq!(api.anonymous().get_root("/healthz").text, "ok\n");
    poll("the bucket has metrics", HANGS, || {
        let is_it =
            |line: &str| line.starts_with("cairn_s3_bucket_used_bytes{bucket=\"healthz\"") && line.ends_with(" 5.0");
        api.get_root("/metrics").text.lines().any(is_it).then_some(())
    });

    ["mds1", "mds2"].iter().for_each(|label| cluster.kill(label));
    [&api, &gateway].iter().for_each(|service| reaches(service, 503));
    cluster.restart("mds1");
    [&api, &gateway].iter().for_each(|service| reaches(service, 200));
    ["cs1", "cs2", "cs3"].iter().for_each(|label| cluster.kill(label));
    reaches(&gateway, 503);
    reaches(&api, 200);
}
