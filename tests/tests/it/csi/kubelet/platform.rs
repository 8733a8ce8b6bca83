//! A Kubernetes cluster of one node, and a Cairn cluster beside it.
//!
//! The servers of both run in a network namespace that has no route out. The node is a virtual machine, because a
//! kubelet changes the settings of its kernel.

use super::super::Daemon;
use super::super::helm::{ApiServer, words};
use crate::by_hand::{self, Node};
use cairn_tests::hosts::{Fabric, Network};
use cairn_tests::process::{self, HANGS};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// This machine, as the node and its pods reach it. The scripts and `values.yaml` have it too.
pub(super) const HOST: &str = "10.0.2.2";
/// How much of the node's logs a failed test prints.
const LOG_LINES_MAX: usize = 100;

pub(super) struct Platform {
    guest: Daemon,
    _controllers: [Daemon; 2],
    pub(super) server: ApiServer,
    pub(super) cairn: Node,
    _network: Network,
    dir: PathBuf,
}

impl Platform {
    /// Starts everything in `dir`, and moves this thread into the namespace. `program` boots the virtual machine.
    pub(super) fn start(dir: &Path, program: &Path) -> Self {
        gather_files(dir);
        let network = enter_network(dir);
        let cairn = start_cairn(dir);
        let server = ApiServer::start(dir, HOST);
        let manager = "--service-account-private-key-file accounts.key --root-ca-file certs/apiserver.crt \
                       --node-monitor-grace-period 1h";
        let controllers = [("kube-controller-manager", manager), ("kube-scheduler", "")].map(|(name, options)| {
            let line = format!("--kubeconfig kubeconfig --leader-elect=false --secure-port 0 {options}");
            Daemon::start(&mut words(name, dir, &line), dir.join(format!("{name}.log")))
        });
        let mut boot = Command::new(program);
        boot.arg("--share").arg(dir).args(["--", "/share/node.sh"]);
        boot.envs([("GUEST_TAP", "node"), ("GUEST_CPUS", "1"), ("GUEST_MEBIBYTES", "3072"), ("GUEST_SECONDS", "3600")]);
        let guest = Daemon::start(&mut boot, dir.join("guest.log"));
        Self { guest, _controllers: controllers, server, cairn, _network: network, dir: dir.to_owned() }
    }

    pub(super) fn assert_node_runs(&self) {
        assert!(process::is_alive(self.guest.child.id()), "the virtual machine has ended");
    }
}

impl Drop for Platform {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let logs = "logs --selector app.kubernetes.io/name=cairn-csi --all-containers --prefix --tail 30";
            for line in ["get pods,pvc,volumeattachments,events", logs] {
                let line = format!("--kubeconfig kubeconfig --namespace cairn --request-timeout 1m {line}");
                eprintln!("{}", process::run(&mut words("kubectl", &self.dir, &line), HANGS).text());
            }
            for name in ["worker1-containerd.log", "worker1-kubelet.log"] {
                let log = fs::read_to_string(self.dir.join(name)).unwrap_or_default();
                let lines: Vec<&str> = log.lines().collect();
                eprintln!("--- {name}\n{}", lines[lines.len().saturating_sub(LOG_LINES_MAX)..].join("\n"));
            }
        }
        // Killed, it would leave the changes to its disk behind.
        process::signal(self.guest.child.id(), libc::SIGTERM);
        self.guest.wait();
    }
}

/// Puts the chart, the manifests, both images and the kubelet into `dir`.
fn gather_files(dir: &Path) {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    for name in ["node.sh", "tools.sh", "values.yaml", "writer.yaml", "snapshot.yaml", "reader.yaml"] {
        fs::copy(tests.join("tests/it/csi/kubelet").join(name), dir.join(name)).expect(name);
    }
    std::os::unix::fs::symlink(tests.join("../integrations/kubernetes/chart"), dir.join("chart")).expect("link");
    fs::copy(process::find_tool("kubelet").expect("it is installed"), dir.join("kubelet")).expect("copy the kubelet");
    process::run(&mut words("bash", dir, "tools.sh"), HANGS).must_succeed("tools.sh");
    build_image(&dir.join("cairn.tar"));
}

/// Writes the image `cairn:test` of the tested executable.
pub(super) fn build_image(archive: &Path) {
    let mut image = Command::new("cargo");
    image.args(["xtask", "image", "--tag", "cairn:test", "--binary"]).arg(process::binary());
    image.arg("--out").arg(archive).current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
    process::run(&mut image, HANGS).must_succeed("cargo xtask image");
}

fn enter_network(dir: &Path) -> Network {
    let network = Network::new(Fabric::Switch, &["servers"]).expect("make a network");
    network.hosts()[0].enter().expect("enter the namespace");
    let ip = process::find_tool("ip").expect("it is installed");
    let lines = format!(
        "tuntap add node mode tap\naddress add {HOST}/24 dev node\nlink set node up\n\
         route add 10.88.0.0/24 via 10.0.2.15\n"
    );
    process::run_with_input(Command::new(ip).args(["-batch", "-"]).current_dir(dir), &lines, HANGS).must_succeed("ip");
    network
}

fn start_cairn(dir: &Path) -> Node {
    let mut node = Node::new(dir, "etc");
    by_hand::first_mds(&mut node, HOST);
    for number in 1..=3 {
        let name = format!("cs{number}");
        let address = format!("{HOST}:300{number}");
        let host = format!("{number:032x}");
        node.done(&["make-cs", "-r", &name, "-a", &address, "--size", "512M", "--host-id", &host]);
        node.run("cs", &name);
    }
    node.start("agent", &["agent"]);
    node.wait_for("the chunk servers are active", |stat| by_hand::active(stat) == 3);
    node
}
