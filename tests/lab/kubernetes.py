#!/usr/bin/env python3
"""The chart with `storage.enabled`, from the install to the erasure, under a real control plane. It needs root.

n1 and n2 store on loop devices, and n3 in a directory. n4 stores nothing until it takes the place of a lost node.
"""

import argparse
import base64
import json
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from claims import ATTACHMENTS, Claims
from control_plane import NAMESPACE, ControlPlane
from kubelet import Kubelets, Node, attach_loop
from two_networks import BLOCK_SIZE, NBD_READ, Guest

from lab import call, wait

CHART = Path(__file__).resolve().parents[2] / "integrations/kubernetes/chart"
VALUES = "--set image=cairn:1,storage.enabled=true,storage.littleSpace=true,storage.diskSize=1G"
VALUES += " --set storage.disks={/dev/sd?},controller.replicas=1"
SECRET = f"{NAMESPACE}/secrets/cairn-password"
# It checks what earlier pods have written, and goes on counting.
WRITER = """touch /data/numbers; n=$(wc -l < /data/numbers); seq $n | cmp - /data/numbers; echo verified $n
trap exit TERM
while sleep 1; do n=$((n + 1)); echo $n >> /data/numbers; sync /data/numbers; echo wrote $n; done"""


class Site:
    def __init__(self, binary: Path, directory: Path) -> None:
        self.plane = ControlPlane(directory)
        self.kubelets = Kubelets(self.plane, binary, 4)
        self.claims = Claims(self.kubelets)
        self.n1, self.n2, self.n3, self.n4 = self.kubelets.nodes.values()
        self.cluster_id = ""
        self.guest: Guest | None = None
        self.blocks: dict[int, bytes] = {}
        self.lines_written = 0
        (directory / "chart").symlink_to(CHART)
        for node in [self.n1, self.n2, self.n4]:
            node.add_disk("sdb", 1 << 30)
        self.used = [self.n1.add_disk("sdc", 1 << 30), self.n2.add_disk("sdc", 1 << 30), self.n3.root / "mnt/b/photo"]
        for name in ["a", "b"]:
            (self.n3.root / "mnt" / name).mkdir(parents=True)
        call("mkfs.ext4", "-q", self.used[0])
        for path in self.used[1:]:
            path.write_bytes(b"data without a signature")
        # Two blank disks are in use under other names, as the block volumes of pods are.
        for node in [self.n1, self.n2]:
            self.used.append(node.add_disk("sdd", 1 << 30))
            call("cp", "--archive", self.used[-1], node.root / "alias")
        self.open_disk = open(self.n1.root / "alias", "rb")
        attach_loop(self.n2.root / "alias")
        self.used_before = self.read_used()
        self.plane.run("kubectl annotate node n3 csi.cairn/disks=/mnt/*")
        self.plane.run("kubectl label node n2 topology.kubernetes.io/zone=east")
        threading.Thread(target=self.reconcile, daemon=True).start()

    def reconcile(self) -> None:
        while True:
            self.kubelets.reconcile(self.claims.mount)
            self.claims.reconcile()
            time.sleep(1.5)

    def read_used(self) -> list[bytes]:
        return [subprocess.check_output(["head", "--bytes=4M", path]) for path in self.used]

    def cairn(self, line: str) -> Any:
        command = self.kubelets.ready("storage")[0].main.command(["cairn", "-o", "json", *line.split()])
        return json.loads(call(*command) or "null")

    def secret(self, field: str) -> str:
        secret = self.plane.request("GET", SECRET) or {}
        return base64.b64decode(secret.get("data", {}).get(field, "")).decode()

    def has_event(self, text: str) -> bool:
        time.sleep(1)
        return any(text in event["message"] for event in self.plane.items(f"{NAMESPACE}/events"))

    def log(self, pattern: str) -> str:
        return "".join(path.read_text() for path in self.plane.dir.glob(f"{pattern}.log"))

    def may_drain(self) -> bool:
        time.sleep(1)
        budget = self.plane.request("GET", "/apis/policy/v1/namespaces/cairn/poddisruptionbudgets/cairn-guard")
        return bool(budget["status"]["disruptionsAllowed"])

    def await_health(self, count: int = 3) -> None:
        for component in ["storage", "guard"]:
            wait(f"each {component} pod is ready", lambda c=component: len(self.kubelets.ready(c)) == count, 600)
        wait("a node may be drained", self.may_drain)
        # A lost node keeps the files of its cluster, also after the others were erased.
        roots = [node.root for node in self.kubelets.nodes.values() if node.is_on]
        files = [path for root in roots for path in root.glob("var/lib/cairn-k8s/lib/*/mds*/mds.json")]
        assert {json.loads(path.read_text())["cluster"] for path in files} == {self.cluster_id}
        stat = self.cairn("stat")
        assert len(stat["mds"]) == 3 and sum(cs["state"] == "active" for cs in stat["cs"]) == count, stat
        assert self.read_used() == self.used_before

    def start_writer(self, node: Node) -> None:
        """Starts the pod, and checks all that was written before."""
        container = {"name": "writer", "image": "cairn:1", "command": ["sh", "-ec", WRITER]}
        spec = {
            "containers": [{**container, "volumeMounts": [{"name": "files", "mountPath": "/data"}]}],
            "volumes": [{"name": name, "persistentVolumeClaim": {"claimName": name}} for name in ["files", "block"]],
            "nodeSelector": {"kubernetes.io/hostname": node.name},
            "restartPolicy": "Never",
        }
        spec["containers"][0]["volumeDevices"] = [{"name": "block", "devicePath": "/block"}]
        (self.plane.dir / f"{node.name}-writer-writer.log").unlink(missing_ok=True)
        self.plane.request("POST", f"{NAMESPACE}/pods", {"metadata": {"name": "writer"}, "spec": spec})
        wait("the pod writes", lambda: "wrote" in self.log(f"{node.name}-writer-writer"))
        pod = self.kubelets.running("writer")[0]
        assert int(pod.main.log.read_text().split()[1]) >= self.lines_written
        self.guest = Guest(pod.volumes["block"])
        self.guest.blocks = self.blocks
        for block, data in self.blocks.items():
            self.guest.request(NBD_READ, 0, block, b"")
            assert self.guest.replies.read(BLOCK_SIZE) == data, f"block {block} differs"
        print(f"  {node.name} has read {len(self.blocks)} blocks and {self.lines_written} lines back")
        self.guest.step()
        self.guest.start()

    def check_writer(self) -> None:
        pods = self.kubelets.running("writer")
        assert self.guest and pods, "the writer has failed"
        self.lines_written = int(pods[0].main.log.read_text().split()[-1])
        print(f"  the longest write or read took {self.guest.take_longest():.1f} s")

    def stop_guest(self) -> None:
        self.check_writer()
        assert self.guest
        self.guest.stopping.set()
        self.guest.join()

    def stop_writer(self) -> None:
        self.stop_guest()
        self.plane.run("kubectl delete pod writer")
        wait("the volumes are detached", lambda: not self.plane.items(ATTACHMENTS))


def install(site: Site) -> None:
    """Each pod is killed once in each command that it runs, and the Secret is deleted under the founder."""
    site.plane.run("kubectl label node n1 n2 csi.cairn/storage=true")
    site.plane.must_fail(f"helm install cairn ./chart {VALUES}", "needs 3 nodes, and 2 have")
    site.plane.run("kubectl label node n3 csi.cairn/storage=true")
    site.plane.run(f"helm install cairn ./chart {VALUES}")
    killed = set()
    deadline = time.monotonic() + 900
    while len(site.kubelets.ready("guard")) < 3:
        assert time.monotonic() < deadline, "the cluster does not come up"
        time.sleep(0.1)
        for pod in site.kubelets.running("storage"):
            for verb in re.findall(r"running cairn (\S+ \S+ [-a-z]*)", pod.main.log.read_text())[-1:]:
                if (pod.node.name, verb) not in killed and pod.main.process:
                    killed.add((pod.node.name, verb))
                    time.sleep(random.random() / 2)
                    pod.main.process.kill()
                    if verb.startswith("node init"):
                        site.plane.request("DELETE", SECRET)
    print(f"  {len(killed)} kills")
    assert sum(verb.startswith("node init") for _, verb in killed) == 1, killed
    site.cluster_id = site.secret("cluster")
    site.await_health()
    assert {cs["host"]: cs["site"] for cs in site.cairn("stat")["cs"]} == {"n1": "", "n2": "east", "n3": ""}
    for text in ["/dev/sdc is skipped: it holds an ext2", "/dev/sdc is skipped: it holds unknown", 'it holds "photo"']:
        assert site.has_event(text), text
    for user in ["process 1 ", "/dev/loop"]:
        assert site.has_event(f"/dev/sdd is in use: {user}"), user
    for name, volume_mode, access in [("files", "Filesystem", "ReadWriteMany"), ("block", "Block", "ReadWriteOnce")]:
        spec = {"storageClassName": "cairn", "volumeMode": volume_mode, "accessModes": [access]}
        claim = {"metadata": {"name": name}, "spec": {**spec, "resources": {"requests": {"storage": "32Mi"}}}}
        site.plane.request("POST", f"{NAMESPACE}/persistentvolumeclaims", claim)
    site.start_writer(site.n3)
    worker = site.kubelets.running("devices", site.n4)[0].main
    refused = subprocess.run(worker.command("cairn volume create other 1M".split()), capture_output=True, text=True)
    assert "`manage` in no project" in refused.stderr, refused


def services(site: Site) -> None:
    """There is no kube-proxy, so each endpoint is asked under the name of its Service."""
    user = site.cairn("s3 user create lab")
    signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"{user['access_key']}:{user['secret_key']}"]
    signed += ["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
    token = re.findall(r"token=([^\"&]+)", json.dumps(site.cairn("service login")))[0]
    for name, url, options, expected in [
        ("console", "https://{}/api/v1/volumes", ["-k", "-H", f"Authorization: Bearer {token}"], "pvc-block"),
        ("s3", "https://{}/", ["-k", *signed], "ListAllMyBucketsResult"),
    ]:
        selector = f"labelSelector=kubernetes.io/service-name%3Dcairn-{name}"
        (endpoints,) = site.plane.items(f"/apis/discovery.k8s.io/v1/namespaces/cairn/endpointslices?{selector}")
        addresses = [item["addresses"][0] for item in endpoints["endpoints"] if item["conditions"]["ready"]]
        assert len(addresses) == 3, endpoints
        host = f"cairn-{name}.cairn.svc:{endpoints['ports'][0]['port']}"
        for address in addresses:
            reply = call("curl", "-sS", "--resolve", f"{host}:{address}", *options, url.format(host))
            assert expected in reply, reply


def locality(site: Site) -> None:
    """Three replicas would be on every node anyway, so these volumes have one. Small disks need small chunks."""

    def is_local() -> bool:
        stat = site.cairn("stat")
        counts = {cs["host"]: cs["chunks"] for cs in stat["cs"]}
        return bool(counts.pop(pod.node.name) == stat["chunks"]["total"] >= max(counts.values()) + len(names))

    pod = site.kubelets.running("writer")[0]
    names = [f"single{number}" for number in range(5)]
    wait("no server is on probation", lambda: not any(cs["probation"] for cs in site.cairn("stat")["cs"]), 900)
    with ExitStack() as servers:
        for name in names:
            site.cairn(f"volume create {name} 32M --replicas 1 --chunk-size 4M")
            site.cairn(f"project assign k8s {name}")
            Guest(site.claims.serve(pod, name, servers)).step()
        wait("the writer's node has every chunk", is_local, 60)
    wait("they block every drain", lambda: not site.kubelets.ready("guard"))
    for name in names:
        site.cairn(f"volume delete {name} --no-trash --yes")
    site.await_health()


def api_outage(site: Site) -> None:
    pod = site.kubelets.ready("storage", site.n1)[0]
    assert pod.main.process
    site.plane.api_server.send_signal(signal.SIGSTOP)
    children = Path(f"/proc/{pod.main.process.pid}/task/{pod.main.process.pid}/children")
    old = children.read_text().split()
    for pid in old:
        os.kill(int(pid), signal.SIGKILL)
    wait("the servers run again", lambda: len(set(children.read_text().split()) - set(old)) == len(old), 30)
    site.plane.api_server.send_signal(signal.SIGCONT)
    time.sleep(10)
    site.await_health()
    site.check_writer()


def drain(site: Site) -> None:
    command = "kubectl drain --ignore-daemonsets --delete-emptydir-data"
    site.plane.run(f"{command} n1 --timeout 3m")
    assert "n1 is drained, and rebuilds are held back" in site.log("n1-cairn-storage-*")
    site.plane.must_fail(f"{command} n2 --timeout 8s", "disruption budget")
    site.plane.must_fail("helm upgrade cairn ./chart --reuse-values --set image=cairn:2", "pre-upgrade")
    assert "n1 is cordoned" in site.log("*-pre-upgrade-*")
    site.n1.switch(False)
    site.plane.run("kubectl uncordon n1 n2")
    wait("n1 is missed", lambda: any(cs["state"] != "active" for cs in site.cairn("stat")["cs"]))
    site.plane.must_fail("helm upgrade cairn ./chart --reuse-values --set image=cairn:2", "pre-upgrade")
    assert "repair that first" in site.log("*-pre-upgrade-*")
    site.plane.must_fail(f"{command} n2 --timeout 8s", "disruption budget")
    site.n1.switch(True)
    wait("the next node may be drained", site.may_drain, 600)
    stat = site.cairn("stat")
    assert stat["health"] == "healthy" and all(cs["state"] == "active" for cs in stat["cs"]), stat
    site.plane.run(f"{command} n2 --timeout 3m")
    site.plane.run("kubectl uncordon n2")
    site.await_health()
    site.check_writer()


def roll(site: Site, line: str, image: str) -> None:
    helm = site.plane.start(f"{line} --wait --timeout 15m")
    while helm.poll() is None:
        assert len(site.kubelets.ready("storage")) >= 2, "two storage pods are down"
        time.sleep(0.05)
    assert helm.returncode == 0, (site.plane.dir / "helm.out").read_text()
    assert [pod.main.spec["image"] for pod in site.kubelets.running("storage")] == [image] * 3
    site.await_health()
    site.check_writer()


def upgrade(site: Site) -> None:
    """Both images are the same build, so the hook finds nothing to finalize."""
    site.plane.must_fail("helm upgrade cairn ./chart --reuse-values --set storage.stateDir=/new", "cannot change")
    version = re.findall(r"appVersion: (\S+)", (CHART / "Chart.yaml").read_text())[0]
    roll(site, f"helm upgrade cairn ./chart --reuse-values --set image=cairn:2,storage.finalize={version}", "cairn:2")


def rollback(site: Site) -> None:
    """Helm leaves a refused rollback pending, and upgrades nothing until another one has succeeded."""
    site.plane.run("kubectl cordon n1")
    site.plane.must_fail("helm rollback cairn 1", "pre-rollback")
    assert "n1 is cordoned" in site.log("*-pre-rollback-*")
    site.plane.run("kubectl uncordon n1")
    roll(site, "helm rollback cairn 1", "cairn:1")
    assert "STATUS: deployed" in site.plane.run("helm status cairn")


def wipe(site: Site) -> None:
    """The node loses all but its disk, while the Secrets are gone too."""
    old = site.secret("password")
    site.n1.switch(False)
    shutil.rmtree(site.n1.root / "var/lib/cairn-k8s")
    site.plane.run("kubectl delete secret cairn-password cairn-devices-key")
    site.plane.run("kubectl delete pods --field-selector spec.nodeName=n1")
    site.n1.switch(True)
    site.await_health()
    assert site.secret("cluster") == site.cluster_id and site.secret("password") != old
    wait("the driver runs there", lambda: site.kubelets.ready("devices", site.n1))
    site.check_writer()


def secrets(site: Site) -> None:
    """A Secret with only a password keeps it, and a replaced key is expelled when the writer no longer needs it."""

    def valid_keys() -> set[str]:
        time.sleep(2)
        nodes = site.cairn("node list")["nodes"]
        return {node["key"] for node in nodes if node["name"] == "cairn-devices-key" and not node["expelled_ns"]}

    for password in [site.secret("password"), "chosen by the administrator"]:
        removed = dict.fromkeys(["cluster", "servers", "owner", "place"])
        site.plane.request("PATCH", SECRET, {"data": removed, "stringData": {"password": password}})
        wait("the Secret is complete", lambda: site.secret("cluster"))
        assert site.secret("password") == password
    old = valid_keys()
    site.plane.run("kubectl delete secret cairn-devices-key")
    wait("there is a new key", lambda: valid_keys() > old)
    wait("the writer's node is named", lambda: site.has_event("until you drain n3"))
    site.stop_writer()
    wait("the old keys are expelled", lambda: not valid_keys() & old)
    wait("the driver runs", lambda: len(site.kubelets.ready("devices")) == 4)
    site.start_writer(site.n3)


def change_address(site: Site, node: Node, address: str) -> None:
    node.switch(False)
    site.plane.run(f"kubectl delete pods --field-selector spec.nodeName={node.name}")
    node.address = address
    for line in ["address flush dev eth0", f"address add {address}/24 dev eth0"]:
        call("ip", "-n", node.name, *line.split())


def readdress(site: Site) -> None:
    change_address(site, site.n2, "10.0.0.22")
    site.n2.switch(True)
    site.await_health()
    assert "10.0.0.22" in site.secret("servers")
    site.check_writer()


def renumber(site: Site) -> None:
    """All metadata servers move at once. The driver on n4 can learn of that only from its Secret."""
    site.stop_writer()
    nodes = [site.n1, site.n2, site.n3]
    old = site.kubelets.running("devices") + site.kubelets.running("controller")
    moves = {node.address: f"10.0.0.3{node.name[1]}" for node in nodes}
    for node in nodes:
        change_address(site, node, moves[node.address])
    for node in nodes:
        node.switch(True)
    wait("the pods run", lambda: len(site.kubelets.running("storage")) == 3)
    pods = site.kubelets.running("storage")
    wait("they have tried alone", lambda: all("cairn node address:" in pod.main.log.read_text() for pod in pods))
    words = ["cairn", "node", "address", *map("=".join, moves.items())]
    commands = [subprocess.Popen(pod.main.command(words)) for pod in pods]
    assert [command.wait() for command in commands] == [0] * 3
    site.await_health()
    wait("the driver restarts", lambda: not any(pod.is_alive() for pod in old))
    site.start_writer(site.n4)


def power_cut(site: Site) -> None:
    """The Services keep endpoints although one node stays off."""
    site.stop_writer()
    for node in [site.n1, site.n2, site.n3]:
        node.switch(False)
        for memory in node.root.glob("var/lib/kubelet/pods/*/pod"):
            shutil.rmtree(memory)
    time.sleep(3)
    for node in [site.n2, site.n3]:
        node.switch(True)
    wait("two pods are ready", lambda: len(site.kubelets.ready("storage")) == 2)
    site.start_writer(site.n3)
    site.n1.switch(True)
    site.await_health()


def removal(site: Site) -> None:
    """A running node without disks comes and goes."""
    site.plane.run("kubectl annotate node n4 csi.cairn/disks=")
    site.plane.run("kubectl label node n4 csi.cairn/storage=true")
    wait("it has a guard", lambda: site.kubelets.ready("guard", site.n4))
    site.cairn("node delete n4 --yes --keep-key")
    site.plane.run("kubectl label node n4 csi.cairn/storage-")
    wait("its guard is gone", lambda: not site.kubelets.running("guard", site.n4))
    site.await_health()
    site.plane.run("kubectl annotate node n4 csi.cairn/disks-")
    shutil.rmtree(site.n4.root / "var/lib/cairn-k8s/etc")


def loss(site: Site) -> None:
    site.plane.run("kubectl label node n4 csi.cairn/storage=true")
    site.await_health(4)
    site.stop_guest()
    site.n3.switch(False)
    site.plane.run("kubectl delete pods --field-selector spec.nodeName=n3")
    site.plane.run("kubectl delete node n3")
    site.start_writer(site.n4)
    assert len(site.cairn("stat")["cs"]) == 4
    site.cairn("node delete n3 --yes")
    wait("the spare node has a metadata server", lambda: site.n4.address in site.secret("servers"))
    site.await_health()
    site.check_writer()


def uninstall(site: Site) -> None:
    site.stop_writer()
    site.plane.run("helm uninstall cairn")
    wait("all pods are gone", lambda: not site.plane.pods("storage") and not site.plane.pods("devices"))


def reinstall(site: Site) -> None:
    site.plane.must_fail("helm uninstall cairn", "pre-delete")
    assert "volumes are attached" in site.log("*-pre-delete-*")
    uninstall(site)
    site.n1.switch(False)
    site.plane.run(f"helm install cairn ./chart {VALUES}")
    wait("the pods run", lambda: len(site.kubelets.running("storage")) == 2)
    site.plane.must_fail("helm upgrade cairn ./chart --reuse-values --set image=cairn:2", "pre-upgrade")
    assert "would restart at once" in site.log("*-pre-upgrade-*")
    wait("two pods are ready without the third", lambda: len(site.kubelets.ready("storage")) == 2)
    site.n1.switch(True)
    site.await_health()
    site.start_writer(site.n2)


def erase(site: Site) -> None:
    def run_jobs(cluster_id: str, nodes: list[Node], outcome: str) -> None:
        names = ",".join(node.name for node in nodes)
        line = f"helm template cairn ./chart {VALUES} -s templates/storage-rbac.yaml -s templates/storage-erase.yaml"
        jobs = site.plane.run(f"{line} --set storage.erase.clusterId={cluster_id},storage.erase.nodes={{{names}}}")
        site.plane.run("kubectl apply -f -", jobs)
        site.plane.run(f"kubectl wait jobs -l app.kubernetes.io/component=erase --timeout 2m --for condition={outcome}")
        site.plane.run("kubectl delete -f -", jobs)

    uninstall(site)
    run_jobs("f" * 32, [site.n1], "failed")
    assert "nothing was erased" in site.log("n1-cairn-erase-*")
    disk = site.n1.root / "dev/sdb"
    unplugged = disk.rename(site.n1.root / "unplugged")
    run_jobs(site.cluster_id, [site.n1], "failed")
    assert "was not erased" in site.log("n1-cairn-erase-*")
    unplugged.rename(disk)
    run_jobs(site.cluster_id, [node for node in site.kubelets.nodes.values() if node.is_on], "complete")
    site.plane.run("kubectl delete secret cairn-password cairn-controller-key cairn-devices-key")
    site.plane.run(f"helm install cairn ./chart {VALUES}")
    wait("the old volumes prevent a new cluster", lambda: site.has_event("is of an earlier Cairn cluster"))
    site.plane.run("kubectl delete pvc,pv --all")
    wait("there is a new cluster", lambda: site.secret("cluster") not in ("", site.cluster_id))
    site.cluster_id = site.secret("cluster")
    site.await_health()
    wait("the driver has joined it", lambda: site.kubelets.ready("devices", site.n4))


PARTS = [services, locality, api_outage, drain, upgrade, rollback, wipe, secrets, readdress, renumber]
PARTS += [power_cut, removal, loss, reinstall, erase]


def fail(directory: Path, error: BaseException | None) -> None:
    print(call("tail", "--lines=15", "/dev/null", *sorted(directory.glob("*.log"))))
    traceback.print_exception(error)
    os._exit(1)


def main() -> None:
    parts = {part.__name__: part for part in PARTS}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path)
    parser.add_argument("parts", nargs="*", default=list(parts), help=f"some of {', '.join(parts)}")
    arguments = parser.parse_args()
    if os.getpid() != 1:
        # All processes, mounts and links end with these namespaces.
        unshare = "unshare --net --pid --mount-proc --kill-child".split()
        os.execvpe("unshare", [*unshare, sys.executable, "-Bu", *sys.argv], {"PATH": os.environ["PATH"]})
    call("mount", "-t", "tmpfs", "none", "/run")
    directory = Path(tempfile.mkdtemp(dir="/run"))
    threading.excepthook = lambda thread: fail(directory, thread.exc_value)
    try:
        site = Site(arguments.binary, directory)
        for part in [install, *(parts[name] for name in arguments.parts)]:
            start = time.monotonic()
            part(site)
            print(f"{part.__name__}: passed in {time.monotonic() - start:.0f} s")
    except Exception as error:
        fail(directory, error)


if __name__ == "__main__":
    main()
