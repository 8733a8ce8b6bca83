//! Receivers that refuse, defer or ask for a pause.

use super::sinks::Sink;
use super::{done, wait_for_alert, wait_for_end, watch_only};
use cairn_tests::api::Api;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{HANGS, now};
use std::time::Duration;

#[test]
fn an_alert_reaches_everyone_it_can_and_when_they_can_take_it() {
    let cluster = Cluster::start(HANGS);
    let api = Api::of(&cluster);
    let mail = Sink::smtp();
    let busy = Sink::http(&[429]);
    watch_only(&api, &["recovery-hold", "channel-failing"]);
    let server = format!("--server 127.0.0.1 --port {} --security none --from cairn@example.com", mail.port);
    let to = "--to left@example.com --to grey@example.com --to ops@example.com";
    done(&cluster, &format!("alert channel add ops mail {server} {to}"));
    done(&cluster, &format!("alert channel add busy webhook --url {}", busy.url()));
    let before = now();
    done(&cluster, "set-config mds.recovery.hold=1");

    busy.wait_for(2, "recovery-hold");
    assert!(now() - before >= Duration::from_secs(5), "a hold time of 1 s, and the pause of 4 s");
    let mails = mail.wait_for(2, "Alert:  recovery-hold");
    let count = |name: &str| mails.iter().filter(|mail| mail.contains(&format!("Rcpt: <{name}@"))).count();
    assert_eq!(["ops", "grey", "left"].map(count), [1, 1, 0], "{mails:#?}");

    let alert = wait_for_alert(&api, "channel-failing:ops");
    assert!(alert["explanation"]["cause"].as_str().is_some_and(|it| it.contains("left@example.com")), "{alert}");
    cluster.cairn(&["alert", "channel", "test", "ops"]).must_fail("one refusal", 1, "delivered only in part");
    done(&cluster, "alert channel set ops --to ops@example.com");
    wait_for_end(&api, "channel-failing:ops");
}
