//! The routine tasks on hosts. The gate runs them without units; the soak runs the guide in a lab with systemd.

mod address;
mod interrupted;
mod supervisor;

use crate::by_hand::{Node, PASSWORD, active, voters};
use crate::compat::release::LAST;
use crate::needs;
use cairn_tests::api::Api;
use cairn_tests::cluster::{Cluster, scratch};
use cairn_tests::nbd::NbdClient;
use cairn_tests::process::{self, HANGS, Outcome, poll};
use serde_json::{Value, json};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const OPTIONS: &str = "--size 256M --no-units --state-dir";

fn run(node: &Node, line: &str) -> Outcome {
    node.with_password(&line.split(' ').collect::<Vec<_>>(), PASSWORD)
}

fn done(node: &Node, line: &str) -> String {
    let outcome = run(node, line);
    assert_eq!(outcome.code, 0, "cairn {line}: {}", outcome.text());
    outcome.text()
}

/// Host N has the address 127.0.38.N, the disk `diskN` and its state in `varN`.
struct Site {
    nodes: Vec<Node>,
    port: u16,
    scratch: tempfile::TempDir,
}

impl Site {
    fn new() -> Self {
        let mut site = Self { nodes: Vec::new(), port: crate::nbd::free_port(), scratch: scratch() };
        (1..=3).for_each(|number| drop(site.join(&format!("etc{number}"), number)));
        site.nodes[0].wait_for("all servers serve", |stat| voters(stat) == 3 && active(stat) == 3);
        done(&site.nodes[0], "node accept-unsafe nbd-tcp");
        done(&site.nodes[0], "volume create v 1M --replicas 3:2");
        site.with_volume(|nbd| nbd.write_durable_at(&[7; 4096], 0).expect("write"));
        site
    }

    fn disk(&self, name: &str) {
        std::fs::create_dir_all(self.scratch.path().join(name)).expect("create a directory");
    }

    fn join(&mut self, etc: &str, number: usize) -> String {
        self.disk(&format!("disk{number}"));
        let command = match self.nodes.first() {
            None => "node init".to_owned(),
            Some(first) => format!("node join {}", first.done(&["node", "invite"]).trim()),
        };
        let node = Node::new(self.scratch.path(), etc);
        let port = self.port;
        let options = format!("-a 127.0.38.{number}:{port} --disk disk{number} --little-space {OPTIONS} var{number}");
        let said = done(&node, &format!("{command} {options}"));
        self.nodes.insert(number - 1, node);
        self.start(number);
        self.nodes[0].wait_for("its servers serve", |stat| voters(stat) >= number && active(stat) >= number);
        said
    }

    fn start(&mut self, number: usize) {
        self.nodes[number - 1].start(&format!("mds{number}"), &["mds", "run", "-r", &format!("var{number}/hand/mds")]);
        self.nodes[number - 1].start(&format!("cs{number}"), &["cs", "run", "-r", &format!("disk{number}/cs")]);
    }

    fn stop(&mut self, number: usize) {
        ["cs", "mds"].iter().for_each(|kind| self.nodes[number - 1].stop(&format!("{kind}{number}")));
    }

    fn with_volume(&mut self, work: impl FnOnce(&mut NbdClient)) {
        let port = crate::nbd::free_port();
        self.nodes[0].start("nbd", &["nbd", "serve", "v", "--listen", &port.to_string()]);
        work(&mut poll("the NBD server serves", HANGS, || NbdClient::connect(port, "v").ok()));
        self.nodes[0].stop("nbd");
    }

    fn check(&mut self, disks: usize) {
        self.nodes[0].wait_for("the cluster is whole", |stat| stat["health"] == "healthy" && active(stat) == disks);
        let mut block = [0; 4096];
        self.with_volume(|nbd| nbd.read_at(&mut block, 0).expect("read"));
        assert_eq!(block, [7; 4096]);
    }

    fn disks(&self) -> Vec<(u64, String)> {
        let name = |it: &Value| Path::new(it["repository"].as_str()?).iter().nth_back(1)?.to_str().map(str::to_owned);
        let all = self.nodes[0].json(&["disk", "list"]);
        let mut all: Vec<_> =
            all.as_array().into_iter().flatten().filter_map(|it| it["id"].as_u64().zip(name(it))).collect();
        all.sort();
        all
    }
}

#[test]
fn disks_are_added_replaced_and_removed_with_one_command_each() {
    let mut site = Site::new();
    let options = format!("-a 127.0.38.3 {OPTIONS} var3");
    ["new", "third"].iter().for_each(|name| site.disk(name));
    run(&site.nodes[2], "disk remove disk3 -y").must_fail("the third of three replicas", 1, "add servers first");
    run(&site.nodes[2], &format!("disk replace disk3 -y {options}")).must_fail("itself", 1, "is the present disk");
    run(&site.nodes[2], &format!("disk add new ./new {options}")).must_fail("twice", 2, "named twice");
    assert!(done(&site.nodes[2], &format!("disk add new --dry-run {options}")).contains("1. create a chunk server"));
    assert!(!site.scratch.path().join("new/cs").exists());

    done(&site.nodes[2], &format!("disk add new {options}"));
    site.nodes[2].start("new", &["cs", "run", "-r", "new/cs"]);
    site.check(4);
    assert!(done(&site.nodes[2], &format!("disk add new {options}")).contains("in service as CS#1028"));
    run(&site.nodes[0], "disk remove 1027").must_fail("no terminal", 2, "--yes");
    done(&site.nodes[2], &format!("disk replace disk3 new -y {options}"));
    assert!(done(&site.nodes[0], "disk remove 1027").contains("removed already"));
    site.nodes[2].stop("cs3");
    site.check(3);
    run(&site.nodes[2], &format!("disk add disk3 {options}")).must_fail("erasing without consent", 2, "--yes");

    site.nodes[2].stop("new");
    std::fs::remove_dir_all(site.scratch.path().join("new/cs")).expect("lose the disk");
    for _ in 0..2 {
        let said = done(&site.nodes[2], &format!("disk replace 1028 disk3 -y {options}"));
        assert!(
            said.contains("erasing a store that the cluster no longer uses") || said.contains("keeps its"),
            "{said}"
        );
    }
    site.nodes[2].start("cs3", &["cs", "run", "-r", "disk3/cs"]);
    site.check(3);
    assert_eq!(site.disks(), [(1025, "disk1"), (1026, "disk2"), (1028, "disk3")].map(|(id, it)| (id, it.to_owned())));
}

#[test]
fn servers_that_run_are_neither_erased_nor_replaced() {
    let mut site = Site::new();
    let root = site.scratch.path().to_owned();
    let options = format!("-a 127.0.38.3 {OPTIONS} var3");
    site.nodes[0].start("upgrade", &["upgrade", "--rolling"]);
    let token = site.nodes[0].done(&["node", "invite"]);
    let join = format!("node join {} -a 127.0.38.3:{} --little-space {OPTIONS} var4", token.trim(), site.port);
    assert!(!done(&Node::new(&root, "etc4"), &join).contains("remove MDS"));
    assert_eq!(voters(&site.nodes[0].json(&["stat"])), 3);

    for name in ["copy", "moved"] {
        let mut copy = Command::new("cp");
        process::run(copy.args(["-a", "--sparse=always", "disk3", name]).current_dir(&root), HANGS).must_succeed("cp");
    }
    run(&site.nodes[2], &format!("disk add copy {options}")).must_fail("a copy", 1, "a copy of CS#1027");
    std::fs::write(root.join("copy/cs/store.backup"), "mine").expect("write a file");
    run(&site.nodes[2], &format!("disk add copy --force {options}")).must_fail("a foreign file", 1, "store.backup");
    assert!(root.join("copy/cs/store.backup").exists());

    site.nodes[2].stop("cs3");
    // The cluster still lists the server as running, as it does just after a disk has moved.
    let plan = done(&site.nodes[2], &format!("disk add moved --force --dry-run {options}"));
    assert!(plan.contains("keeps its chunk server and its data"), "{plan}");
    site.nodes[0].wait_for("its stop is noticed", |stat| active(stat) == 2);
    let replace = format!("disk replace disk3 --force -y {options}");
    site.nodes[2].start("replace", &replace.split(' ').collect::<Vec<_>>());
    let log = || std::fs::read_to_string(root.join("replace.log")).ok();
    poll("the command waits", HANGS, || log().filter(|text| text.contains("in case it is restarting")));
    site.nodes[2].start("cs3", &["cs", "run", "-r", "disk3/cs"]);
    assert!(site.nodes[2].gives_up("replace").contains("nothing was erased"), "{:?}", log());
    site.check(3);
    assert!(site.nodes[0].gives_up("upgrade").contains("nothing was restarted"));
}

/// A loop device, until it is dropped.
struct Device(String);

impl Device {
    fn losetup() -> Command {
        Command::new(process::find_tool("losetup").expect("losetup"))
    }

    fn attach(image: &Path) -> Self {
        std::fs::File::create(image).and_then(|file| file.set_len(256 << 20)).expect("create an image");
        let attached = process::run(Self::losetup().args(["--find", "--show"]).arg(image), HANGS);
        Self(attached.must_succeed("losetup").trim().to_owned())
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        let _ = Self::losetup().args(["--detach", &self.0]).status();
    }
}

#[test]
#[ignore = "soak"]
fn a_raw_disk_is_replaced_when_its_name_is_gone_and_erased_only_with_consent() {
    needs!("losetup");
    if !process::is_root() || !Path::new("/dev/loop-control").exists() {
        return process::skip("loop devices need root");
    }
    let mut site = Site::new();
    let root = site.scratch.path().to_owned();
    let options = "-a 127.0.38.3 --no-units --state-dir var3";
    let device = Device::attach(&root.join("image"));
    let Device(name) = &device;
    let serve_once = |site: &mut Site, said: String| {
        let dir = said.lines().find_map(|line| line.split_once("cs run -r ")).expect("a directory").1;
        site.nodes[2].start("raw", &["cs", "run", "-r", dir]);
        site.check(4);
        site.nodes[2].stop("raw");
        site.nodes[0].wait_for("its stop is noticed", |stat| active(stat) == 3);
        root.join(dir)
    };
    let said = done(&site.nodes[2], &format!("disk add {name} {options}"));
    let link = serve_once(&mut site, said).join("store");
    let mut blank = std::fs::OpenOptions::new().write(true).open(name).expect("open the device");
    std::io::Write::write_all(&mut blank, &vec![0; 4 << 20]).and_then(|()| blank.sync_all()).expect("swap the disk");
    drop(blank);
    std::fs::remove_file(&link).and_then(|()| std::os::unix::fs::symlink("/dev/disk/by-id/gone", &link)).expect("link");
    let said = done(&site.nodes[2], &format!("disk replace {name} -y {options}"));
    assert!(said.contains("give CS#1028 this disk"), "{said}");

    std::fs::remove_dir_all(serve_once(&mut site, said)).expect("lose the directory");
    run(&site.nodes[2], &format!("disk add {name} {options}")).must_fail("the store of a member", 2, "--yes");
    let said = done(&site.nodes[2], &format!("disk add {name} -y {options}"));
    assert!(said.contains("1. drop CS#1028") && said.contains("2. create"), "{said}");
    serve_once(&mut site, said);

    // A removal of the host that was interrupted after its disks still finds its metadata server.
    let id = site.nodes[0].json(&["stat"])["cs"][2]["host_id"].as_str().expect("an id").to_owned();
    site.nodes[2].stop("cs3");
    for cs in [1027, 1028] {
        process::until_accepted("the server is dropped", || run(&site.nodes[0], &format!("rm-cs {cs} -f")));
    }
    assert!(done(&site.nodes[0], &format!("node remove {id} -y --keep-key")).contains("remove MDS#3"));
    run(&site.nodes[2], &format!("disk add {name} -y {options}")).must_fail("a removed host", 1, "was removed");

    run(&site.nodes[2], &format!("node remove {id} -y")).must_fail("itself", 1, "cannot expel its own key");
    assert!(done(&site.nodes[0], &format!("node remove {id} -y")).contains("expel the key"));
    poll("the host is refused", HANGS, || (run(&site.nodes[2], "stat").code == 4).then_some(()));
}

#[test]
fn an_address_that_can_merely_be_bound_is_not_taken_for_this_hosts() {
    needs!("unshare");
    if !process::is_root() {
        return process::skip("a network namespace needs root");
    }
    let scratch = scratch();
    let mut command = Command::new("unshare");
    let line = "echo 1 >/proc/sys/net/ipv4/ip_nonlocal_bind && exec \"$0\" -c c disk add . -a 192.0.2.1 --no-units";
    command.args(["--net", "sh", "-c", line]).arg(process::binary());
    command.env("CAIRN_CONFIG_DIR", scratch.path()).current_dir(scratch.path());
    process::run(&mut command, HANGS).must_fail("ip_nonlocal_bind", 1, "does not have the address 192.0.2.1");
}

#[test]
#[ignore = "soak"]
fn a_reinstalled_host_rejoins_and_a_lost_one_is_removed() {
    let mut site = Site::new();
    run(&site.nodes[0], "node remove 127.0.38.3 -y").must_fail("three replicas", 1, "first let another host join");
    drop(site.nodes.remove(2));
    std::fs::remove_dir_all(site.scratch.path().join("var3")).expect("lose the system disk");
    site.nodes[0].wait_for("its loss is noticed", |stat| active(stat) == 2 && stat["mds"][2]["state"] == "silent");
    let said = site.join("again", 3);
    assert!(said.contains("remove MDS#3") && said.contains("keeps its chunk server"), "{said}");
    site.check(3);

    done(&site.nodes[0], "volume create lonely 512M --replicas 1");
    let port = crate::nbd::free_port();
    site.nodes[0].start("lonely", &["nbd", "serve", "lonely", "--listen", &port.to_string()]);
    let mut nbd = poll("the NBD server serves", HANGS, || NbdClient::connect(port, "lonely").ok());
    (0..8).for_each(|chunk| nbd.write_durable_at(&[1; 4096], chunk << 26).expect("write"));
    nbd.disconnect().expect("disconnect");
    site.nodes[0].stop("lonely");
    let holds =
        |id: &usize| run(&site.nodes[0], &format!("rm-cs {} -f --dry-run", 1024 + id)).stdout.contains("lost: ");
    let number = (2..=3).find(holds).expect("eight chunks are not all on the first host");
    let id = site.nodes[0].json(&["stat"])["cs"][number - 1]["host_id"].as_str().expect("an id").to_owned();
    drop(site.nodes.remove(number - 1));
    run(&site.nodes[0], &format!("node remove {id} -y")).must_fail("its only replicas", 1, "--lose-data");
    done(&site.nodes[0], "volume delete lonely --no-trash -y");
    process::until_accepted("the host is removed", || run(&site.nodes[0], &format!("node remove {id} -y")));
    site.nodes[0].wait_for("two hosts are left", |stat| voters(stat) == 2);
    assert!(done(&site.nodes[0], &format!("node remove {id}")).contains("removed already"));
    assert!(site.disks().len() == 2 && done(&site.nodes[0], "node list").contains("expelled"));
}

#[test]
fn hosts_get_new_addresses_alone_and_all_at_once() {
    let mut site = Site::new();
    let line = |words: &str, number: usize| format!("node address {words} -r var{number}/hand/mds -r disk{number}/cs");
    let all_begin = |stat: &Value, start: &str| {
        let servers = ["mds", "cs"].into_iter().flat_map(|kind| stat[kind].as_array().into_iter().flatten());
        servers.filter(|it| it["addr"].as_str().is_some_and(|addr| addr.starts_with(start))).count()
    };
    run(&site.nodes[2], &line("127.0.38.9", 3)).must_fail("running servers", 1, "stop the server first");
    site.stop(3);
    run(&site.nodes[2], &line("192.0.2.1", 3)).must_fail("a foreign address", 1, "does not have the address 192.0.2.1");
    run(&site.nodes[2], &line("127.0.38.2", 3)).must_fail("that of another server", 1, "two metadata servers");
    done(&site.nodes[2], &line("127.0.38.9", 3));
    site.start(3);
    site.nodes[0].wait_for("the others have learned it", |stat| all_begin(stat, "127.0.38.9:") == 2);
    site.check(3);

    (1..=3).for_each(|number| site.stop(number));
    for number in 1..=3 {
        done(&site.nodes[number - 1], &line("127.0.38.0/24=127.0.39.0/24", number));
        assert!(done(&site.nodes[number - 1], &line("127.0.38.0/24=127.0.39.0/24", number)).contains("nothing to do"));
        site.start(number);
    }
    site.nodes[0].wait_for("all have moved", |stat| all_begin(stat, "127.0.39.") == 6);
    site.check(3);
}

#[test]
#[ignore = "soak"]
fn a_host_that_has_missed_a_new_address_still_follows_the_move_of_all() {
    let mut site = Site::new();
    let change = |site: &Site, words: &str, number: usize| {
        done(&site.nodes[number - 1], &format!("node address {words} -r var{number}/hand/mds -r disk{number}/cs"));
    };
    let has = |stat: &Value, start: &str| {
        stat["mds"]
            .as_array()
            .into_iter()
            .flatten()
            .any(|it| it["addr"].as_str().is_some_and(|it| it.starts_with(start)))
    };
    [1, 3].into_iter().for_each(|number| site.stop(number));
    change(&site, "127.0.38.9", 3);
    site.start(3);
    site.nodes[2].wait_for("the cluster has learned it", |stat| has(stat, "127.0.38.9:"));
    [2, 3].into_iter().for_each(|number| site.stop(number));
    (1..=3).for_each(|number| change(&site, "127.0.38.0/24=127.0.39.0/24", number));

    // The first looks for the third at 127.0.39.3, and its log is too short to lead.
    [1, 3].into_iter().for_each(|number| site.start(number));
    site.nodes[0].wait_for("the first finds the leader", |stat| has(stat, "127.0.39.9:"));
    site.start(2);
    site.check(3);
    let file = site.scratch.path().join("var1/hand/mds/mds.json");
    let is_forgotten = || std::fs::read_to_string(&file).ok().filter(|text| !text.contains("127.0.39.3:"));
    poll("the wrong address is forgotten", HANGS, is_forgotten);
}

#[test]
fn the_cluster_keeps_a_placed_service_and_says_why_it_does_not_run() {
    let cluster = Cluster::shared();
    let api = Api::of(&cluster);
    let cairn = |line: &str| cluster.cairn(&line.split(' ').collect::<Vec<_>>());
    cairn("service add nfs --hosts nowhere").must_fail("an unknown host", 1, "no host `nowhere`");
    cairn("service add nfs --hosts all --tls").must_fail("an option of another service", 2, "no certificate");
    let added = poll("an agent runs", HANGS, || Some(cairn("service add nfs --hosts all")).filter(|it| it.code != 2));
    added.must_fail("no systemd", 1, "does not run under systemd");
    let listed = api.get("/services").expect(200);
    assert_eq!((&listed["items"][0]["service"], &listed["items"][0]["state"]), (&json!("nfs"), &json!("failed")));
    api.put("/services/nfs/hosts/all", json!({"port": 0})).expect(400);
    api.put("/services/nfs/hosts/all", json!({"port": 2050})).expect(204);
    assert!(cairn("service list -o json").must_succeed("list").contains("2050"));
    cairn("service remove nfs").must_succeed("remove");
    api.delete("/services/nfs/hosts/all").expect(404);
}

/// Runs a script of `tests/lab`.
fn run_in_lab(script: &str, more: &[&std::ffi::OsStr]) {
    needs!("python3", "debootstrap", "systemd-nspawn", "dpkg-deb", "strip");
    run_lab_script(script, more);
}

fn run_lab_script(script: &str, more: &[&std::ffi::OsStr]) {
    if !process::is_root() {
        return process::skip("the lab needs root");
    }
    let mut command = Command::new("python3");
    command.arg("-B").arg(format!("{}/lab/{script}", env!("CARGO_MANIFEST_DIR"))).arg(process::binary()).args(more);
    process::run(&mut command, Duration::from_secs(3600)).must_succeed(script);
}

#[test]
#[ignore = "soak"]
fn the_procedures_of_the_guide_work_on_hosts_with_systemd() {
    run_in_lab("procedures.py", &[]);
}

#[test]
#[ignore = "soak"]
fn high_availability_watches_its_hosts_and_the_commands_of_explain_repair_them() {
    needs!("openssl", "virsh");
    run_in_lab("watching.py", &[]);
}

#[test]
#[ignore = "soak"]
fn hosts_on_two_switches_use_both_and_outlast_either() {
    needs!("python3", "ip", "unshare", "hostname");
    run_lab_script("two_networks.py", &[]);
}

#[test]
#[ignore = "soak"]
fn the_chart_runs_a_cluster_inside_kubernetes_from_its_install_to_its_erasure() {
    needs!("helm", "kubectl", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "etcd");
    needs!("python3", "ip", "unshare", "nsenter", "hostname", "losetup", "mkfs.ext4", "openssl", "curl");
    run_lab_script("kubernetes.py", &[]);
}

#[test]
#[ignore = "soak"]
fn a_stop_a_start_and_an_upgrade_with_systemd_go_on_after_a_kill_at_each_step() {
    run_in_lab("interrupted.py", &[]);
}

#[test]
#[ignore = "soak"]
fn a_rolling_upgrade_between_two_builds_leaves_nothing_old() {
    needs!("qemu-system-x86_64", "busybox", "as", "ld");
    run_in_lab("hand_over.py", &[]);
}

#[test]
#[ignore = "soak"]
fn a_hypervisor_leaves_the_disks_of_guests_alone_and_attaches_them_at_boot() {
    needs!("qemu-system-x86_64", "busybox");
    run_in_lab("devices.py", &[]);
}

#[test]
#[ignore = "soak"]
fn a_rolling_upgrade_from_the_last_release_keeps_a_writer_going() {
    run_in_lab("procedures.py", &["--from".as_ref(), LAST.binary().as_os_str(), LAST.commit.as_ref()]);
}
