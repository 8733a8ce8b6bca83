//! The driver with limited keys, as the guide sets it up.

use super::controller::run;
use super::*;
use cairn_tests::cluster::{Cluster, client_config};

/// Creates the project `k8s` and the two key files.
pub(super) fn create(cluster: &Cluster) {
    run(cluster, "project create k8s --own-settings");
    for (right, file) in [("manage", "controller.key"), ("use", "nodes.key")] {
        run(cluster, &format!("node invite --role client --{right} k8s --key-file {}", cluster.beside(file).display()));
    }
}

fn config_dir(cluster: &Cluster, host: &str) -> PathBuf {
    cluster.beside(&format!("etc-{host}"))
}

/// `cairn` in a pod whose init container has run. `host` is `controller`, or the name of a node.
pub(super) fn command(cluster: &Cluster, host: &str) -> Command {
    let cairn = || {
        let mut command = cluster.command(process::binary());
        command.env("CAIRN_CONFIG_DIR", config_dir(cluster, host)).env_remove("CAIRN_QUICKSTART_DIR");
        command
    };
    let file = cluster.beside(if host == "controller" { "controller.key" } else { "nodes.key" });
    process::run(cairn().args(["node", "join", "--key-file"]).arg(file), HANGS).must_succeed("node join");
    cairn()
}

pub(super) fn config(cluster: &Cluster, node: &str) -> cairn_client::ClientConfig {
    command(cluster, node);
    client_config(&config_dir(cluster, node), "quickstart")
}

pub(super) fn start_controller(cluster: &Cluster) -> Plugin {
    Plugin::start(command(cluster, "controller"), "controller", &cluster.beside(""))
}
