//! A manager with many clusters, each of which is only a key and its connections.

use crate::{JOIN_TOKEN_FILE, Manager};
use cairn_bridge::manager::{
    ClusterSummary, Connection, ManagerReply, ManagerRequest, ManagerToken, PairReport, PairSide, Question, Up,
};
use cairn_mirror::Report;
use std::time::Duration;

const CLUSTERS: usize = 64;
const MIRRORS: usize = 64;
const HANGS: Duration = Duration::from_secs(600);

/// Registers a cluster, reports its mirrors to the witness, and keeps its tunnel open.
async fn join(address: &str, token: &ManagerToken, number: usize) -> Connection {
    let mut connection = Connection::as_user(address, token).await.unwrap();
    let secret = token.secret.clone();
    let name = format!("c{number}");
    connection.call(&ManagerRequest::Register { secret, name, cluster_id: number.to_string() }, HANGS).await.unwrap();
    let report = Report::attestation(1, false);
    let report = |index: usize| PairReport {
        pair: index.to_string(),
        volume: "vm".into(),
        peer: "0".into(),
        report,
        group: None,
    };
    let reports = (0..MIRRORS).map(report).collect();
    connection.call(&ManagerRequest::Witness { reports, is_bridge: true, round_trip_us: None }, HANGS).await.unwrap();
    connection.call(&ManagerRequest::Tunnel, HANGS).await.unwrap();
    let side = |index: usize| PairSide {
        cluster: String::new(),
        volume: format!("vm{index}"),
        global_id: format!("{number:032}.{index}"),
        mode: "sync".into(),
        role: "primary".into(),
        peer: "other".into(),
        state: "in-sync".into(),
        automatic_failover: true,
    };
    let summary = ClusterSummary { sides: (0..MIRRORS).map(side).collect(), ..ClusterSummary::default() };
    connection.sender.send(&Up::Summary(summary), &[]).await.unwrap();
    connection
}

#[tokio::test]
async fn sixty_four_clusters_take_less_than_100_mb_of_memory_and_little_disk() {
    let dir = tempfile::tempdir().unwrap();
    let manager = Manager::open(dir.path(), None).unwrap();
    let tls = manager.certificate(vec!["localhost".to_owned()]).unwrap();
    let token = |name: &str| ManagerToken::parse(&std::fs::read_to_string(dir.path().join(name)).unwrap()).unwrap();
    let join_token = token(JOIN_TOKEN_FILE);
    let admin = token(crate::ADMIN_TOKEN_FILE);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let local = tokio::task::LocalSet::new();
    local.spawn_local(crate::serve(manager, listener, tls));
    let clusters = async {
        let mut tunnels = Vec::new();
        for number in 0..CLUSTERS {
            tunnels.push(join(&address, &join_token, number).await);
        }
        let request = ManagerRequest::Ask { secret: Some(admin.secret.clone()), question: Question::Overview };
        let mut user = Connection::as_user(&address, &admin).await.unwrap();
        loop {
            let reply = user.call(&request, HANGS).await.unwrap();
            if matches!(reply, ManagerReply::Overview(it) if it.pairs.len() == CLUSTERS * MIRRORS) {
                break;
            }
        }
    };
    local.run_until(clusters).await;
    // This includes the clusters' ends of the connections.
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    let peak_kb: u64 = peak.trim().trim_end_matches(" kB").parse().unwrap();
    let disk: u64 = std::fs::read_dir(dir.path()).unwrap().map(|it| it.unwrap().metadata().unwrap().len()).sum();
    println!("{peak_kb} kB of memory, {disk} bytes on disk");
    assert!(peak_kb < 100_000 && disk < 1 << 20, "{peak_kb} kB, {disk} bytes");
}

#[test]
fn a_report_of_release_0_2_0_is_of_no_group_and_not_stalled() {
    let report = r#"{"generation":1,"token":null,"stance":{"primary":{"revoked":0}}}"#;
    let text = format!(r#"{{"pair":"p","volume":"vm","peer":"f0","report":{report}}}"#);
    let read: PairReport = serde_json::from_str(&text).unwrap();
    assert_eq!((read.group, read.report), (None, Report::attestation(1, false)));
}
