//! A slow server and busy links, with real processes. The simulator has the other scenes.

use crate::needs;
use cairn_tests::cluster::{Cluster, scratch};
use cairn_tests::process::{self, HANGS, poll};
use serde_json::Value;
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

#[test]
fn a_slow_server_is_named_and_writes_go_on_without_it() {
    let mut cluster = Cluster::start(HANGS);
    let mut nbd = cluster.nbd();
    nbd.write_durable_at(&vec![1; 4 << 20], 0).expect("write");
    let servers = || cluster.json(&["cs", "list"]).and_then(|it| it.as_array().cloned()).unwrap_or_default();
    let has_data = |server: &Value| server["used"].as_u64() >= Some(4 << 20);
    let id = poll("a server has the data", HANGS, || servers().into_iter().find(has_data)?["id"].as_u64());
    let pid = cluster.processes()[&format!("cs{}", id - 1024)];
    std::thread::scope(|scope| {
        let (_is_running, end) = mpsc::channel::<()>();
        scope.spawn(move || {
            let goes_on = |ms| end.recv_timeout(Duration::from_millis(ms)) == Err(RecvTimeoutError::Timeout);
            while goes_on(100) {
                process::signal(pid, libc::SIGSTOP);
                goes_on(1200);
                process::signal(pid, libc::SIGCONT);
            }
        });
        let mut write = || (0..20).for_each(|_| nbd.write_at(&[2; 4096], 0).expect("write"));
        poll("the server is on probation", HANGS, || {
            write();
            servers().iter().any(|it| it["id"] == id && it["probation"] == "slow").then_some(())
        });
        poll("the server has lost its replica", HANGS, || {
            write();
            servers().iter().any(|it| it["id"] == id && !has_data(it)).then_some(())
        });
    });
    let stat = cluster.cairn(&["stat"]).text();
    assert!(stat.lines().any(|line| line.starts_with(&format!("CS#{id} ")) && line.contains("is slow")), "{stat}");
    let explained = cluster.cairn(&["explain", &id.to_string()]).text();
    assert!(explained.contains("later than other servers"), "{explained}");
    let alert = format!("chunk-server-slow:{id}");
    poll("the alert fires", HANGS, || cluster.cairn(&["alert", "list"]).text().contains(&alert).then_some(()));
    let mut block = [0; 4096];
    nbd.read_at(&mut block, 0).expect("read");
    assert_eq!(block, [2; 4096]);
    drop(nbd);
    cluster.stop();
}

#[test]
#[ignore = "soak"]
fn the_congestion_suite_sends_little_more_than_it_needs() {
    needs!("unshare", "tc", "ip");
    let scratch = scratch();
    let mut command = Command::new(process::binary());
    command.args(["-o", "json", "bench", "--suite", "congestion", "--raw-dir"]).arg(scratch.path());
    let output = process::run(&mut command, 10 * HANGS).must_succeed("bench --suite congestion");
    let lines: Vec<Value> = serde_json::from_str(&output).expect("it prints JSON");
    let sent: Vec<&Value> =
        lines.iter().filter(|it| it["name"].as_str().is_some_and(|it| it.ends_with("sent"))).collect();
    assert!(!sent.is_empty() && sent.iter().all(|line| line["value"].as_f64() <= Some(1.3)), "{output}");
}
