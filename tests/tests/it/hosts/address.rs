//! A new address for one host through the API.

use super::Site;
use crate::by_hand::{Node, free_addrs};
use crate::joining::install;
use crate::needs;
use cairn_tests::api::{Api, Reply};
use cairn_tests::process::{self, HANGS, poll};
use serde_json::{Value, json};
use std::path::Path;

/// A cluster whose third host runs the management service.
struct Managed {
    site: Site,
    api: Api,
    listen: String,
    /// The path of the third host in the API.
    host: String,
}

impl Managed {
    fn new() -> Self {
        let site = Site::new();
        let listen = free_addrs(1).remove(0);
        let token = site.nodes[0].done(&["token", "create", "admin", "--role", "admin"]);
        let id = site.nodes[0].json(&["stat"])["cs"][2]["host_id"].as_str().expect("an id").to_owned();
        let api = Api::at_address(&listen).with_token(token.trim());
        let mut managed = Self { site, api, listen, host: format!("/hosts/{id}") };
        managed.start_api();
        managed
    }

    fn start_api(&mut self) {
        self.site.nodes[2].start("mgmt", &["mgmt", "--listen", &self.listen]);
        poll("the instance listens", HANGS, || std::net::TcpStream::connect(&self.listen).ok());
    }

    fn wait_for_agent(&self) {
        poll("the agent runs", HANGS, || self.api.list("/agents").pop());
    }

    fn plan(&self, address: &str) -> Reply {
        self.api.get(&format!("{}/address-plan?address={address}", self.host))
    }

    fn set(&self, address: &str) -> Reply {
        self.api.put(&format!("{}/address", self.host), json!({"address": address}))
    }

    /// Repeats the request while the cluster has yet to see that all metadata servers run.
    fn begin(&self, address: &str) -> Value {
        let is_early = |reply: &Reply| reply.text.contains("no majority");
        poll("the others have a quorum", HANGS, || Some(self.set(address)).filter(|it| !is_early(it))).expect(202)
    }

    fn outcome(&self) -> Value {
        // The host that is stopped may have had the leader.
        let read = || Some(self.api.get("/maintenance")).filter(|reply| reply.status != 503);
        let run = || Some(read()?.expect(200)["runs"][0].clone());
        let run = poll("the run ends", HANGS, || run().filter(|run| run["state"] != "running"));
        assert_eq!(run["operation"], "address");
        run
    }

    fn check_moved(&mut self) {
        let is_moved = |server: &Value| server["addr"].as_str().is_some_and(|it| it.starts_with("127.0.38.9:"));
        self.site.nodes[0].wait_for("both have moved", |stat| is_moved(&stat["mds"][2]) && is_moved(&stat["cs"][2]));
        self.site.check(3);
    }
}

#[test]
#[ignore = "soak"]
fn the_api_moves_stopped_servers_to_a_new_address_and_keeps_its_quorum() {
    let mut it = Managed::new();
    let refusal = |reply: Reply, cause: &str| {
        let detail = reply.expect_problem(409, "refused");
        assert!(detail.contains(cause), "{detail}");
    };
    refusal(it.set("127.0.38.9"), "no agent");
    it.site.nodes[2].start("agent", &["agent"]);
    it.wait_for_agent();
    for address in ["", "0.0.0.0", "127.0.38.9:1", "127.0.38.0/24", "127.0.38.3=127.0.38.9"] {
        it.set(address).expect_problem(400, "invalid");
    }
    refusal(it.set("192.0.2.1"), "does not have the address 192.0.2.1");
    refusal(it.set("127.0.38.2"), "two metadata servers");
    let is_running = |reply: &Reply| reply.text.contains("MDS#3 has no unit; stop it first");
    poll("running servers are refused", HANGS, || Some(it.plan("127.0.38.9")).filter(is_running));
    it.site.nodes[1].stop("mds2");
    let has_no_quorum = |reply: &Reply| reply.text.contains("1 of 3 metadata servers would be running");
    poll("the loss of the quorum is refused", HANGS, || Some(it.set("127.0.38.9")).filter(has_no_quorum));
    assert_eq!(it.api.get("/maintenance").expect(200)["runs"], json!([]));

    it.site.nodes[1].start("mds2", &["mds", "run", "-r", "var2/hand/mds"]);
    let follows = |server: &Value| server["state"] != "silent" && server["state"] != "stopped";
    it.site.nodes[0].wait_for("the second is back", |stat| follows(&stat["mds"][1]));
    it.site.stop(3);
    it.site.nodes[0].wait_for("the others have a leader", |stat| !follows(&stat["mds"][2]));
    let steps = it.begin("127.0.38.9")["steps"].to_string();
    assert!(steps.contains("move MDS#3 from 127.0.38.3 to 127.0.38.9") && steps.contains("move CS#1027"), "{steps}");
    assert_eq!(it.outcome()["state"], "succeeded");
    it.site.start(3);
    it.check_moved();
    assert_eq!(it.set("127.0.38.9").expect(200)["steps"], json!([]));
}

/// The third host as its agent and its helper see it under systemd, in a mount namespace of their own. Its `systemctl`
/// writes each order to the file `order`, and returns when the test has carried that out.
fn under_systemd(root: &Path) -> Node {
    let mut node = Node::new(root, "etc3");
    let bin = root.join("bin");
    let root = root.canonicalize().expect("a path");
    let escaped = |dir: &str| root.join(dir).display().to_string()[1..].replace('-', r"\x2d").replace('/', "-");
    let servers = [format!("mdsd@{}", escaped("var3/hand/mds")), format!("csd@{}", escaped("disk3/cs"))];
    let names = servers.iter().map(String::as_str).chain(["mgmt@hand", "agent@hand"]);
    let units = names.map(|name| format!("Id=cairn-{name}.service\nActiveState=active\nUnitFileState=enabled\n\n"));
    std::fs::write(root.join("units"), units.collect::<String>()).expect("write a file");
    std::fs::write(root.join("cgroup"), "0::/system.slice/cairn-agent@hand.service\n").expect("write a file");
    std::fs::create_dir(&bin).expect("create a directory");
    let systemctl = r#"#!/bin/sh
case "$*" in
show*) exec cat units ;;
cat* | *cairn-disks@*) exit ;;
esac
printf %s "$*" > order.new && mv order.new order
while [ -e order ]; do sleep 0.05; done
if [ -e fail ]; then rm fail; echo "it has timed out" >&2; exit 1; fi
"#;
    install(&bin.join("systemctl"), systemctl);
    let mounts = "mount -nt tmpfs none /run && mount -nt tmpfs none /etc && mkdir -p /run/systemd/system /etc/cairn && \
                  mount -n --bind etc3 /etc/cairn && mount -n --bind cgroup /proc/$$/cgroup";
    let path = bin.display();
    let cairn = process::binary();
    let wrapper = format!(
        "#!/bin/sh\nexport CAIRN_CONFIG_DIR=/etc/cairn PATH='{path}':$PATH\n\
         exec unshare --mount --propagation private sh -c '{mounts} && exec \"$0\" \"$@\"' '{}' \"$@\"\n",
        cairn.display()
    );
    node.program = bin.join("cairn");
    install(&node.program, &wrapper);
    node
}

#[test]
fn a_change_of_address_outlasts_the_api_and_the_agent_that_it_restarts() {
    needs!("unshare", "mount");
    if !process::is_root() {
        return process::skip("a mount namespace needs root");
    }
    let mut it = Managed::new();
    let root = it.site.scratch.path().to_owned();
    let mut systemd = under_systemd(&root);
    let file = root.join("order");
    let expect_order = |start: &str, unit: &str| {
        let order = poll(start, HANGS, || std::fs::read_to_string(&file).ok());
        assert!(order.starts_with(start) && order.contains(unit), "{order}");
    };
    let complete_order = || std::fs::remove_file(&file).expect("delete the order");
    systemd.start("agent", &["agent"]);
    it.wait_for_agent();
    systemd.start("helper", &["disk", "serve"]);
    let plan = poll("it has a plan", HANGS, || Some(it.plan("127.0.38.9")).filter(|it| it.status == 200)).json();
    assert!(plan["steps"].to_string().contains("restart cairn-mgmt@hand.service cairn-agent@hand.service"), "{plan}");
    assert!(!file.exists(), "a plan changes nothing");

    assert_eq!(it.begin("127.0.38.9"), plan);
    expect_order("stop", "cairn-csd@");
    it.site.stop(3);
    std::fs::write(root.join("fail"), "").expect("write a file");
    complete_order();
    expect_order("start", "cairn-csd@");
    it.site.start(3);
    complete_order();
    let failed = it.outcome();
    assert!(failed["state"] == "failed" && failed["error"].to_string().contains("it has timed out"), "{failed}");

    it.begin("127.0.38.9");
    expect_order("stop", "cairn-mdsd@");
    assert!(it.set("127.0.38.8").expect_problem(409, "refused").contains("the change of address is running"));
    it.site.stop(3);
    process::signal(systemd.child("helper").id(), libc::SIGTERM);
    complete_order();
    expect_order("start", "cairn-mdsd@");
    it.site.start(3);
    complete_order();
    expect_order("restart --no-block", "cairn-mgmt@");
    it.site.nodes[2].stop("mgmt");
    systemd.stop("agent");
    complete_order();
    systemd.start("agent", &["agent"]);
    it.start_api();
    assert_eq!(it.outcome()["state"], "succeeded");
    it.check_moved();
    let audit = json!(it.api.list("/events?audit=true&code=API-1001")).to_string();
    assert!(audit.contains(r#"/address {\"address\":\"127.0.38.9\"}"#), "{audit}");
}
