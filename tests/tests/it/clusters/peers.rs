//! Invitations, the rights of a plain peer, and a link that is cut.

use super::{MIB, Sites};
use cairn_tests::hosts::{self, Fabric, Loss, Network};
use cairn_tests::process::{HANGS, poll};
use serde_json::json;

#[test]
fn a_peer_joins_once_gets_only_what_it_is_given_and_is_revoked() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    let listed =
        poll("the peer answers", HANGS, || Some(a.json("peer list")[0].clone()).filter(|it| it["error"].is_null()));
    assert!(listed["member"] == true && listed["state"] == "connected" && listed["round_trip_us"].is_u64(), "{listed}");
    assert!(std::fs::read_to_string(a.dir.join("env")).expect("env").contains("CAIRN_PEER=quickstart2"));
    assert_eq!(b.column("cluster cmd quickstart volume list", "name"), ["demo"]);
    b.refused("cluster cmd quickstart volume info nothing", "nothing");
    b.refused("cluster cmd quickstart token list", "a member may run");
    a.done("peer remove quickstart2");
    assert!(b.column("peer list", "name").is_empty());

    let brief = a.done("peer invite --expires 1s");
    let member = a.done("peer invite --member");
    b.refused(&format!("peer add {}", member.trim()), "agree to that with --member");
    a.refused(&format!("peer add --member {}", member.trim()), "its own peer");
    b.run(&format!("peer add {}", &member[..80])).must_fail("half a token", 2, "not a whole token");
    let invitation = a.json("peer invite");
    let add = format!("peer add {}", invitation["token"].as_str().expect("a token"));
    assert_eq!(b.json(&add)["location"], "this machine");
    b.refused(&add, "used already or has expired");
    let issued = invitation["expires_ns"].as_u64().expect("a time") - 3_600_000_000_000;
    poll("a second passes", HANGS, || (cairn_env_real::clock::wall_ns() > issued + 1_000_000_000).then_some(()));
    b.refused(&format!("peer add {}", brief.trim()), "used already or has expired");
    let token = a.json("token create inviter --role admin");
    let invited = a.api().with_token(token["token"].as_str().expect("a token")).post("/peer-invitations", json!({}));
    let add = format!("peer add {}", invited.expect(201)["token"].as_str().expect("a token"));
    a.done(&format!("token delete {}", token["id"].as_str().expect("an id")));
    b.refused(&add, "has ended with the credential");

    b.refused("cluster cmd quickstart volume list", "not a member");
    b.refused("-M volume info demo", "no member has");
    let mut content = a.volume("shared", 2 * MIB);
    a.done("snapshot create shared first");
    let first = content.clone();
    b.done("volume create shared 1M");
    a.refused("export create shared@first --to quickstart2", "would hide a snapshot");
    b.done("volume delete shared --yes");
    a.done("export create shared@first --to quickstart2");
    a.done("export create shared --to quickstart2 --read-only");
    b.assert_content("shared@first --read-only", &first);
    b.refused(&format!("nbd serve shared --no-tcp --unix {}/s.sock", a.root.display()), "exported read-only");
    a.refused("export create shared --to quickstart2", "exported read-only to quickstart2 already");
    a.done("export delete shared --to quickstart2");
    a.done("export create shared --to quickstart2");
    let mut disk = b.attach("shared");
    disk.write(&mut content, 4096..MIB + 4096);
    disk.assert_content(&content);
    b.refused("volume resize shared 1G", "resize its original");
    b.api().post("/volumes/shared/resize", json!({"size": 1 << 30})).expect_problem(409, "refused");
    b.refused("volume delete shared --yes", "is in use by");
    let info = b.done("volume info shared");
    let id = a.json("volume info shared")["global_id"].clone();
    assert!(info.contains("through the peer") && info.contains("stand-in"), "{info}");
    assert!(info.contains(&format!("global id       {}\n", id.as_str().expect("an id"))), "{info}");
    assert!(b.done("volume list").lines().any(|line| line.starts_with("shared ") && !line.ends_with('-')));
    assert!(b.done("volume info shared@first").contains("nobody"), "its server has stopped");
    assert_eq!(b.column("export list", "direction"), ["in", "in"]);
    a.done("export delete shared");
    poll("the export is withdrawn", HANGS, || disk.nbd.read_at(&mut [0; 4096], 0).err());
    drop(disk);
    assert_eq!(b.column("volume list", "name"), ["shared@first"]);
    a.assert_content("shared", &content);

    a.done("replication create shared --to quickstart2 --every 1h");
    a.done("replication sync shared");
    b.refused("replication failover shared", "only a member may start");
    b.signal("bridge", libc::SIGTERM);
    let mut disk = b.attach("shared@first --read-only");
    assert!(a.run("peer remove quickstart2").stderr.contains("was not told"));
    poll("the revoked peer is cut off", HANGS, || disk.nbd.read_at(&mut [0; 4096], 0).err());
    poll("it is told why", HANGS, || b.done("-o json peer list").contains("not a peer there").then_some(()));
    assert!(a.column("export list", "name").is_empty() && a.column("replication list", "volume").is_empty());
    b.assert_locked("shared");
}

#[test]
#[ignore = "soak"]
fn replication_resumes_after_the_link_is_cut_and_raises_its_alert() {
    if !hosts::available(Fabric::Switch) {
        return;
    }
    let network = Network::new(Fabric::Switch, &["a", "b"]).expect("make the namespaces");
    let [one, two] = [0, 1].map(|index| Sites::spawn(1, Some(&network.hosts()[index]))).map(Sites::ready);
    let a = one.site(1);
    let b = two.site(1);
    let _bridges =
        [(&a, 0), (&b, 1)].map(|(site, index)| site.start(&format!("bridge --listen {}", network.hosts()[index].addr)));
    let token = cairn_tests::process::until_accepted("the first bridge runs", || a.run("peer invite --name b"));
    let add = format!("peer add --name a {}", token.trim());
    cairn_tests::process::until_accepted("the second bridge runs", || b.run(&add));

    let content = a.volume("big", 32 * MIB);
    a.done("replication create big --to b --every 10s --bandwidth-limit 1M");
    let chunks = || b.run("-o json volume info big").stdout.parse::<serde_json::Value>().ok()?["chunks"].as_u64();
    poll("half of the data has arrived", HANGS, || chunks().filter(|count| *count >= 8));
    network.lose(&[Loss { from: 0, to: 1, percent: 100 }, Loss { from: 1, to: 0, percent: 100 }]);
    assert_eq!(a.json("peer list")[0]["state"], "unreachable");
    a.done("-M snapshot create big local-work");
    a.wait_for_state("big", "b", "late");
    poll("the alert fires", HANGS, || a.done("alert list").contains("replication-late").then_some(()));
    network.heal();
    let sent = a.wait_for_state("big", "b", "ok")["total_bytes"].as_u64().expect("a count") as usize;
    // The socket's buffer is sent twice, and the first 7 MiB are not.
    assert!((16 * MIB..23 * MIB).contains(&sent), "{sent} bytes were sent");
    b.done("replication test big");
    b.assert_content("big-test", &content);
    poll("the alert ends", HANGS, || (!a.done("alert list").contains("replication-late")).then_some(()));
}
