//! What the commands, the API and the metrics say about a client of version 4.

use super::Site;
use cairn_tests::api::Api;
use cairn_tests::process::{HANGS, poll};
use serde_json::Value;

/// `listed` is a client that has locked the whole file `f`. Nothing here may evict it. `renew` keeps its lease.
pub fn check_client(site: &Site, listed: &Value, renew: impl Fn()) {
    let id = listed["id"].as_str().expect("an id");
    let admin = Api::of(&site.cluster);
    let route = format!("/nfs/clients/{id}");
    let viewer = admin.with_role("viewer");
    let cairn = |verb: &str, id: &str| {
        renew();
        site.cluster.cairn(&["nfs", "client", verb, id])
    };
    cairn("evict", id).must_fail("no confirmation", 2, "1 lock,");
    cairn("show", "0").must_fail("an unknown id", 1, "no NFS client");
    viewer.delete(&route).expect_problem(403, "forbidden");
    admin.delete("/nfs/clients/0").expect_problem(404, "not_found");
    admin.get("/nfs/clients/0").expect_problem(404, "not_found");

    let text = cairn("show", id).must_succeed("show");
    let lock = Vec::from_iter(text.lines().last().expect("a lock").split_whitespace().skip(1));
    assert_eq!(lock, ["exclusive", "0", "EOF", &format!("{}/f", site.path)]);
    assert!(text.contains(&format!(".127.0.0.1-{}.", site.port)), "{text}");
    assert_eq!(admin.get(&route).expect(200), *listed);
    let mut without_path = listed.clone();
    without_path["locks"][0]["path"] = Value::Null;
    assert!(viewer.list("/nfs/clients").contains(&without_path));
    // A source that answers late has no series.
    let counts = poll("the gauges have values", HANGS, || {
        renew();
        let page = admin.get_root("/metrics").text;
        let gauge = |name: &str| page.lines().find_map(|line| line.strip_prefix(name)?.parse::<f64>().ok());
        gauge("cairn_nfs_clients ").zip(gauge("cairn_nfs_locks "))
    });
    assert!(counts.0 >= 1.0 && counts.1 >= 1.0, "{counts:?}");
}
