#!/usr/bin/env python3
"""The pod of a lost node continues on another, under two real kubelets in emulated machines. It needs root.

worker1 runs the chart's storage pod. worker2 runs a pod that writes, and loses its power.
"""

import argparse
import json
import os
import re
import shutil
import socketserver
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from claims import ATTACHMENTS, Sidecars
from control_plane import ADDRESS, NAMESPACE, PORT, ControlPlane
from registrar import Registrar

from lab import SOURCES, call, wait

NODE_FILES = SOURCES / "tests/tests/it/csi/kubelet"
# This machine, as the scripts in NODE_FILES know it.
HOST = "10.0.2.2"
API_SERVICE = "10.96.0.1"
MANAGER_OPTIONS = """--controllers statefulset,taint-eviction-controller --root-ca-file certs/apiserver.crt
    --node-monitor-grace-period 90s"""
VALUES = {
    "cluster": {"name": "", "metadataServers": []},
    "snapshots": False,
    "storage": {"enabled": True, "disks": ["/dev/vd?"], "littleSpace": True, "console": False, "s3": False},
    "storageClass": {"parameters": {"replicas": "1"}},
    "controller": {"nodeSelector": {"kubernetes.io/hostname": "worker1"}},
    # All requests must fit into the one processor of worker1.
    "resources": {name: {"requests": {"cpu": "100m"}} for name in ["controller", "node"]},
}
# A probe every few seconds would take the whole emulated processor.
STORAGE_CONTAINER = {
    "name": "storage",
    "readinessProbe": {"periodSeconds": 60, "timeoutSeconds": 300},
    "env": [{"name": "CAIRN_ZERO_FILL", "value": "off"}, {"name": "CAIRN_KEEP_AWAKE", "value": "0"}],
}
# With only a fair share of the emulated processor, the servers answer a handshake after its client has given up.
FAVOR_SERVERS = """for server in mds cs; do
  until pid=$(grep -lsaP "^/usr/bin/cairn.$server.run" /proc/[0-9]*/cmdline | grep -Eom1 '[0-9]+'); do sleep 15; done
  chrt --all-tasks --rr --pid 1 $pid
  echo 1000 >/sys/fs/cgroup/kubepods/cpu.weight
done &"""
HANDSHAKES_MAX = 20
NUMBERS = ["/data/numbers", "/shared/numbers"]
RANDOM = ["/data/random", "/shared/random", "/dev/raw"]


def is_ready(item: Any) -> bool:
    return any(entry["type"] == "Ready" and entry["status"] == "True" for entry in item["status"].get("conditions", []))


class Site:
    def __init__(self, image: Path, directory: Path, cleanup: ExitStack) -> None:
        self.plane = ControlPlane(directory, MANAGER_OPTIONS)
        self.sidecars = Sidecars(self.plane)
        self.cleanup = cleanup
        self.machines: dict[int, subprocess.Popen[bytes]] = {}
        self.digest = ""
        self.durable: dict[str, int] = {}
        shutil.copy(image, directory / "cairn.tar")
        shutil.copytree(NODE_FILES, directory, dirs_exist_ok=True)
        call("cp", shutil.which("kubelet"), directory)
        (directory / "chart").symlink_to(SOURCES / "integrations/kubernetes/chart")
        self.plane.run("bash tools.sh")
        for address in [f"{HOST}/24", API_SERVICE]:
            call("ip", "address", "add", address, "dev", "switch")
        # In place of kube-proxy.
        self.plane.start(f"socat TCP-LISTEN:443,bind={API_SERVICE},fork TCP:{ADDRESS}:{PORT}")
        registrar = socketserver.ThreadingTCPServer((HOST, 9001), Registrar)
        registrar.daemon_threads = True
        threading.Thread(target=registrar.serve_forever, daemon=True).start()

    def boot(self, number: int, commands: str, *options: str) -> None:
        name = f"worker{number}"
        call("ip", "tuntap", "add", name, "mode", "tap")
        call("ip", "link", "set", name, "up", "master", "switch")
        call("ip", "route", "add", f"10.88.{number - 1}.0/24", "via", f"10.0.2.{14 + number}")
        variables = {"GUEST_TAP": name, "GUEST_CPUS": "1", "GUEST_MEBIBYTES": "3072", "GUEST_SECONDS": "3600"}
        words = [f"{SOURCES}/tests/guest", "--share", str(self.plane.dir), *options, "--", commands]
        with open(self.plane.dir / f"{name}.log", "a") as log:
            self.machines[number] = subprocess.Popen(words, env=os.environ | variables, stdout=log, stderr=log)
        self.cleanup.callback(self.cut_power, number)

    def cut_power(self, number: int) -> None:
        """QEMU gets SIGKILL when `tests/guest` ends."""
        if machine := self.machines.pop(number, None):
            machine.terminate()
            machine.wait()

    def wait(self, what: str, is_done: Callable[[], object]) -> None:
        """Does the work of the sidecars meanwhile."""

        def look() -> object:
            time.sleep(3)
            assert all(machine.poll() is None for machine in self.machines.values()), "a machine has ended"
            for pod in self.plane.items(f"{NAMESPACE}/pods"):
                for container in pod["status"].get("containerStatuses", []):
                    assert container["restartCount"] == 0, container
            self.sidecars.reconcile(self.plane.dir)
            return is_done()

        start = time.monotonic()
        wait(what, look, 1500)
        print(f"after {time.monotonic() - start:.0f} s: {what}")

    def nodes_of(self, component: str) -> list[str]:
        """The nodes on which it is ready."""
        return [pod["spec"]["nodeName"] for pod in self.plane.pods(component) if is_ready(pod)]

    def ask_kubelet(self, line: str, text: str = "") -> str:
        """The API server gives a kubelet 10 s for the handshake, which a busy emulated one may miss."""
        for _ in range(HANDSHAKES_MAX):
            done = self.plane.attempt(line, text)
            if "TLS handshake timeout" not in done.stderr:
                break
        assert done.returncode == 0, f"`{line}` has failed: {done.stdout}{done.stderr}"
        return done.stdout

    def in_writer(self, commands: str) -> str:
        return self.ask_kubelet("kubectl exec --stdin writer-0 -- sh -e", f"{commands}\nexit\n")

    def counts(self, verb: str) -> dict[str, int]:
        """The last number that the writer has printed with this verb, for each file."""
        lines = re.findall(rf"{verb} (\S+) (\d+)\n", self.ask_kubelet("kubectl logs writer-0"))
        return dict.fromkeys(NUMBERS, 0) | {file: int(count) for file, count in lines}

    def print_state(self) -> None:
        logs = "logs --selector app.kubernetes.io/component --all-containers --prefix --ignore-errors --tail 30"
        for line in ["get nodes,pods,pvc,volumeattachments,events", logs]:
            print(self.plane.attempt(f"kubectl --request-timeout 1m {line}").stdout)
        print(call("tail", "--lines=40", "/dev/null", *sorted(self.plane.dir.glob("*.log"))))


def boot(site: Site) -> None:
    # QEMU opens it with O_DIRECT, which tmpfs may lack.
    disk = site.cleanup.enter_context(tempfile.NamedTemporaryFile(dir="/var/tmp"))
    disk.truncate(4 << 30)
    site.boot(1, f"{FAVOR_SERVERS} /share/node.sh 1", "--disk", disk.name)
    site.boot(2, "/share/node.sh 2")


def install(site: Site) -> None:
    site.plane.run("kubectl label namespace cairn pod-security.kubernetes.io/enforce=privileged")
    site.plane.run("helm install cairn ./chart --values values.yaml --values -", json.dumps(VALUES))
    patch = {"spec": {"template": {"spec": {"containers": [STORAGE_CONTAINER]}}}}
    site.plane.run("kubectl patch daemonset cairn-storage --patch-file /dev/stdin", json.dumps(patch))


def await_storage(site: Site) -> None:
    site.wait("worker1 has joined", lambda: site.plane.request("GET", "/api/v1/nodes/worker1"))
    site.plane.run("kubectl label node worker1 csi.cairn/storage=true")
    site.wait("the storage pod is ready", lambda: site.nodes_of("storage"))
    assert "/dev/vda is skipped" in site.plane.run("kubectl get events --field-selector reason=DiskSkipped")
    site.wait("the controller runs", lambda: site.plane.pods("controller")[0]["status"]["phase"] == "Running")
    (controller,) = site.plane.pods("controller")
    site.plane.start(f"socat UNIX-LISTEN:csi.sock,fork TCP:{controller['status']['podIP']}:9000")


def write(site: Site) -> None:
    site.plane.run("kubectl apply -f -", Path(__file__).with_suffix(".yaml").read_text())
    site.wait("the pod runs", lambda: site.nodes_of("writer"))
    assert site.nodes_of("writer") == ["worker2"]
    site.wait("the pod writes", lambda: min(site.counts("wrote").values()) >= 5)
    site.digest = site.in_writer(
        f"""head -c 1048576 /dev/urandom >/tmp/random
        for file in {" ".join(RANDOM)}; do dd if=/tmp/random of=$file bs=64k conv=fsync; done
        sync /data /shared
        md5sum </tmp/random"""
    )
    assert re.match("[0-9a-f]{32} ", site.digest), site.digest


def lose_node(site: Site) -> None:
    site.durable = site.counts("wrote")
    site.cut_power(2)
    site.wait("worker2 is missed", lambda: not is_ready(site.plane.request("GET", "/api/v1/nodes/worker2")))
    site.plane.run("kubectl taint node worker2 node.kubernetes.io/out-of-service=nodeshutdown:NoExecute")
    site.wait("the pod runs on worker1", lambda: site.nodes_of("writer") == ["worker1"])


def verify(site: Site) -> None:
    site.wait("the pod writes again", lambda: all(site.counts("wrote").values()))
    found = site.counts("found")
    print(f"synced before the loss: {site.durable}; found: {found}")
    assert all(found[file] >= site.durable[file] for file in NUMBERS)
    digests = site.in_writer(f"for file in {' '.join(RANDOM)}; do head -c 1048576 $file | md5sum; done")
    assert digests == site.digest * len(RANDOM), f"{digests} instead of {site.digest}"
    site.in_writer("dd if=/dev/urandom of=/dev/raw bs=64k seek=16 count=1 conv=fsync")
    attachments = site.plane.items(ATTACHMENTS)
    assert [item["spec"]["nodeName"] for item in attachments] == ["worker1"] * 3, attachments


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("image", type=Path, help="the archive of `cargo xtask image --tag cairn:test`")
    arguments = parser.parse_args()
    if os.getpid() != 1:
        # Its first run needs the network.
        call(SOURCES / "tests/guest", "--", "true")
        # All processes, mounts and links end with these namespaces.
        unshare = "unshare --net --pid --mount-proc --kill-child".split()
        variables = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        os.execvpe("unshare", [*unshare, sys.executable, "-Bu", *sys.argv], variables)
    call("mount", "-t", "tmpfs", "none", "/run")
    with ExitStack() as cleanup:
        site = Site(arguments.image, Path(tempfile.mkdtemp(dir="/run")), cleanup)
        try:
            for step in [install, boot, await_storage, write, lose_node, verify]:
                step(site)
        except Exception:
            site.print_state()
            raise


if __name__ == "__main__":
    main()
