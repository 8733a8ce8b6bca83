//! The chart and the image under a real kubelet: from a claim to a running pod, and back.

mod platform;
mod sidecars;
mod user;

use super::helm::client;
use crate::by_hand::PASSWORD;
use crate::{needs, virtual_machine};
use cairn_tests::cluster::scratch;
use cairn_tests::hosts::{self, Fabric};
use cairn_tests::process;
use platform::Platform;
use serde_json::json;
use sidecars::Sidecars;
use std::process::Command;
use std::time::Duration;
use user::User;

const DRIVER: &str = "--selector app.kubernetes.io/name=cairn-csi";
const DEVICES: &str = "--selector app.kubernetes.io/component=devices";
/// Longer than a lease, and than the kernel's default timeout of a request.
const STALL: Duration = Duration::from_secs(40);

#[test]
#[ignore = "soak"]
fn a_claim_reaches_a_pod_under_a_kubelet_and_outlasts_the_devices_pod() {
    needs!("helm", "kubectl", "kubelet", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "etcd");
    needs!("openssl", "socat", "busybox", "strip", "mkfs.xfs");
    let Some(program) = virtual_machine::find_program().filter(|_| hosts::available(Fabric::Switch)) else { return };
    let scratch = scratch();
    let dir = scratch.path();
    let platform = Platform::start(scratch.path(), &program);
    platform.server.define("VolumeSnapshotClass", "volumesnapshotclasses", "Cluster");
    platform.server.define("VolumeSnapshot", "volumesnapshots", "Namespaced");
    let address = install(&User { dir, meanwhile: &|| platform.assert_node_runs() });
    let sidecars = Sidecars::connect(dir, &address);
    let meanwhile = || {
        platform.assert_node_runs();
        sidecars.reconcile();
    };
    let user = User { dir, meanwhile: &meanwhile };
    let volumes = || platform.cairn.json(&["volume", "list"]).as_array().expect("a list").clone();

    let digest = write(&user);
    let data = volumes().into_iter().find(|volume| volume["tags"]["csi.claim"] == "data").expect("it has a volume");
    assert_eq!(data["tags"]["vm"], "k8s/cairn/writer");
    expand(&user);
    replace_the_devices_pod(&user, &digest);
    restore(&user, &digest);
    delete(&user);
    assert_eq!(json!(volumes()), json!([]));
}

#[test]
#[ignore = "soak"]
fn the_pod_of_a_lost_node_continues_on_another_with_its_data() {
    needs!("helm", "kubectl", "kubelet", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "etcd");
    needs!("openssl", "socat", "busybox", "strip", "mkfs.xfs", "python3", "ip", "unshare", "curl");
    if virtual_machine::find_program().is_none() {
        return;
    }
    let scratch = scratch();
    let image = scratch.path().join("cairn.tar");
    platform::build_image(&image);
    let mut script = Command::new("python3");
    script.args(["-B", concat!(env!("CARGO_MANIFEST_DIR"), "/lab/lost_node.py")]).arg(image);
    process::run(&mut script, Duration::from_secs(3600)).must_succeed("lost_node.py");
}

/// Installs the chart as the guide says. Returns the address of the controller's pod.
fn install(user: &User<'_>) -> String {
    user.kubectl("create namespace cairn");
    user.kubectl("label namespace cairn pod-security.kubernetes.io/enforce=privileged");
    std::fs::write(user.dir.join("password"), PASSWORD).expect("write the password");
    user.kubectl("create secret generic cairn-password --from-file=password=./password");
    client(user.dir, "helm", "install cairn ./chart --values values.yaml", "").must_succeed("helm install");
    let node = user.get("daemonset cairn-node");
    let arguments = node["spec"]["template"]["spec"]["containers"][1]["args"].as_array().expect("the registrar's");
    let endpoint = arguments.iter().find_map(|it| it.as_str()?.strip_prefix("--kubelet-registration-path="));
    sidecars::start_registrar(endpoint.expect("the registrar has a path"));
    user.wait_for_pods(DRIVER, 3);
    user.wait_until("the kubelet knows the driver", || {
        user.get("csinode worker1")["spec"]["drivers"][0]["name"] == cairn_csi::DRIVER_NAME
    });
    let controller = user.list("pods --selector app.kubernetes.io/component=controller").remove(0);
    controller["status"]["podIP"].as_str().expect("an address").to_owned()
}

/// The last number that the writer has made durable.
fn written(user: &User<'_>) -> u64 {
    let line = user.kubectl("logs writer --tail 1");
    if line.is_empty() { 0 } else { line.trim().parse().unwrap_or_else(|_| panic!("the writer says {line}")) }
}

/// Starts the writer, and puts the same random bytes on its three volumes. Returns their digest.
fn write(user: &User<'_>) -> String {
    user.kubectl("apply -f writer.yaml");
    user.wait_for_pods("--field-selector metadata.name=writer", 1);
    let types = user.exec("writer", r#"awk '$2 == "/data" || $2 == "/shared" { print $3 }' /proc/mounts | sort"#);
    assert_eq!(types.replace("fuseblk", "fuse"), "ext4\nfuse.cairn");
    user.wait_until("the pod writes", || written(user) > 0);
    user.exec(
        "writer",
        "head -c 262144 /dev/urandom >/tmp/random
         for to in /data/random /shared/random /dev/raw; do dd if=/tmp/random of=$to bs=64k conv=fsync; done
         md5sum </tmp/random",
    )
}

fn expand(user: &User<'_>) {
    const SIZES: &str = "df -m /data /shared | awk '/%/ && !/Use/ { print $(NF - 4) }'; blockdev --getsize64 /dev/raw";
    let sizes = || -> Vec<u64> { user.exec("writer", SIZES).lines().map(|it| it.parse().expect("a size")).collect() };
    let before = sizes();
    assert!(before[0] <= 32 && before[1..] == [32, 32 << 20], "{before:?}");
    for claim in ["pvc/data", "pvc/shared", "pvc/raw"] {
        user.patch(claim, &json!({"spec": {"resources": {"requests": {"storage": "96Mi"}}}}));
    }
    user.wait_until("the claims have grown", || {
        user.list("pvc").iter().all(|claim| claim["status"]["capacity"]["storage"] == "96Mi")
    });
    user.wait_until("the mount shows its new quota", || sizes()[1] == 96);
    let after = sizes();
    assert!(after[0] > 64 && after[2] == 96 << 20, "{after:?}");
}

/// A scheduling gate holds the next pod back, so that the stall does not depend on the speed of the machine.
fn replace_the_devices_pod(user: &User<'_>, digest: &str) {
    let gates = |gates| json!({"spec": {"schedulingGates": gates}});
    user.patch("daemonset/cairn-devices", &json!({"spec": {"template": gates(json!([{"name": "test.cairn/hold"}]))}}));
    user.kubectl(&format!("delete pods {DEVICES}"));
    let stalled = written(user);
    let begun = process::now();
    user.exec("writer", "dd if=/shared/random of=/shared/meanwhile bs=64k conv=fsync");
    user.wait_until("the stall has lasted", || begun.elapsed() > STALL);
    // One number may have been durable, and not yet printed.
    assert!(written(user) <= stalled + 1, "the writer goes on without a device service");

    user.patch("daemonset/cairn-devices", &json!({"spec": {"template": gates(json!(null))}}));
    user.patch(user.kubectl(&format!("get pods {DEVICES} -o name")).trim(), &gates(json!(null)));
    user.wait_for_pods(DRIVER, 3);
    user.wait_until("the writer goes on", || written(user) > stalled + 3);
    assert_eq!(user.exec("writer", "dd if=/dev/raw bs=64k count=4 iflag=direct | md5sum"), digest);
}

/// The restored volume is a new device, so the reader sees what is in the cluster and not in the page cache.
fn restore(user: &User<'_>, digest: &str) {
    let durable = written(user);
    user.kubectl("apply -f snapshot.yaml");
    user.wait_until("the snapshot is ready", || user.get("volumesnapshot saved")["status"]["readyToUse"] == true);
    user.exec("writer", "echo later >/data/random; sync /data/random");
    user.kubectl("apply -f reader.yaml");
    user.wait_for_pods("--field-selector metadata.name=reader", 1);
    let digests =
        user.exec("reader", "for file in /data/random /shared/random /shared/meanwhile; do md5sum <$file; done");
    assert_eq!(digests, [digest; 3].join("\n"));
    let log = user.exec("reader", &format!("touch /data/mine /shared/mine; head -n {durable} /data/log"));
    assert_eq!(log, (1..=durable).map(|number| number.to_string()).collect::<Vec<_>>().join("\n"));
    // No container has ended, whether by an error or by a probe.
    user.wait_for_pods("--all-namespaces", 5);
}

fn delete(user: &User<'_>) {
    user.kubectl("delete --wait=false -f writer.yaml -f snapshot.yaml -f reader.yaml");
    user.wait_until("the volumes are deleted", || user.list("pvc,pv,volumeattachments,volumesnapshots").is_empty());
    let devices = user.kubectl(&format!("get pods {DEVICES} -o name"));
    // The image has no shell, but `mount` lists the mounts.
    let mounts = user.kubectl(&format!("exec {} --container devices -- mount", devices.trim()));
    assert!(mounts.contains("/run/cairn-csi") && !mounts.contains(".cairn "), "{mounts}");
}
