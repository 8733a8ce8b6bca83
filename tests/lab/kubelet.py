"""A stand-in for the kubelet. A node is a directory and a network namespace, and a container is a chroot.

A container sees this machine's /usr, and otherwise only the volumes of its pod. All pods use the node's network.
Only the first container of a pod runs, after its init containers; the others are sidecars.
"""

import base64
import os
import re
import shlex
import signal
import socket
import stat
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from control_plane import ADDRESS, NAMESPACE, PORT, ControlPlane

from lab import call

PROPAGATION = {"Bidirectional": "rshared", "HostToContainer": "rslave", None: "rprivate"}
PARKING = socket.socketpair()


def timestamp() -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())


def attach_loop(path: Path) -> str:
    device = call("losetup", "--find", "--show", path)
    # Linux frees the device when the test ends. A descriptor in flight is one that no process has open.
    descriptor = os.open(device, os.O_RDONLY)
    socket.send_fds(PARKING[0], [b"."], [descriptor])
    os.close(descriptor)
    call("losetup", "--detach", device)
    return device


class Node:
    def __init__(self, plane: ControlPlane, number: int) -> None:
        self.plane = plane
        self.name = f"n{number}"
        self.address = f"10.0.0.1{number}"
        self.root = plane.dir / self.name
        self.is_on = True
        for path in ["dev", "sys/fs/cgroup", "var/lib/kubelet/plugins_registry"]:
            (self.root / path).mkdir(parents=True)
        (self.root / "sys/fs/cgroup/cgroup.controllers").touch()
        call("mount", "--bind", "--make-shared", self.root, self.root)
        for name in ["null", "zero", "urandom", "fuse"]:
            os.mknod(self.root / "dev" / name, stat.S_IFCHR | 0o666, os.stat(f"/dev/{name}").st_rdev)
        call("ip", "netns", "add", self.name)
        call(*f"ip link add {self.name} up master switch type veth peer eth0 netns {self.name}".split())
        for line in ["link set lo up", "link set eth0 up", f"address add {self.address}/24 dev eth0"]:
            call("ip", "-n", self.name, *line.split())
        annotations = {"volumes.kubernetes.io/controller-managed-attach-detach": "true"}
        metadata = {"name": self.name, "labels": {"kubernetes.io/hostname": self.name}, "annotations": annotations}
        plane.request("POST", "/api/v1/nodes", {"metadata": metadata})
        self.report()

    def report(self) -> None:
        ready = {"type": "Ready", "status": "True" if self.is_on else "Unknown", "lastHeartbeatTime": timestamp()}
        status = {"conditions": [ready], "capacity": {"cpu": "8", "memory": "32Gi", "pods": "100"}}
        self.plane.request("PATCH", f"/api/v1/nodes/{self.name}/status", {"status": status})

    def add_disk(self, name: str, size: int) -> Path:
        image = self.plane.dir / f"{self.name}-{name}.img"
        call("truncate", "--size", size, image)
        device = attach_loop(image)
        os.mknod(self.root / "dev" / name, stat.S_IFBLK | 0o600, os.stat(device).st_rdev)
        return self.root / "dev" / name

    def switch(self, is_on: bool) -> None:
        self.is_on = is_on
        while not is_on and (pids := call("ip", "netns", "pids", self.name).split()):
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
        self.report()


class Container:
    def __init__(self, pod: "Pod", spec: Any) -> None:
        self.pod = pod
        self.spec = spec
        self.log = pod.plane.dir / f"{pod.node.name}-{pod.name}-{spec['name']}.log"
        self.process: subprocess.Popen[bytes] | None = None
        self.is_ready = False
        self.probe_at = 0.0
        self.variables: dict[str, str] = {}

    def start(self) -> "subprocess.Popen[bytes]":
        node = self.pod.node
        fields = {"spec.nodeName": node.name, "status.hostIP": node.address, "metadata.name": self.pod.name}
        self.variables = {"PATH": "/usr/bin:/usr/sbin", "KUBERNETES_SERVICE_HOST": ADDRESS, "CAIRN_DISCOVERY": "off"}
        self.variables |= {"KUBERNETES_SERVICE_PORT": str(PORT), "CAIRN_ZERO_FILL": "off", "CAIRN_KEEP_AWAKE": "0"}
        for entry in self.spec.get("env", []):
            self.variables[entry["name"]] = entry.get("value") or fields[entry["valueFrom"]["fieldRef"]["fieldPath"]]
        mounts = {"/usr": (self.pod.plane.dir / "usr", "rprivate"), "/dev": (node.root / "dev", "rprivate")}
        mounts |= {path: (Path(path), "rprivate") for path in ["/proc", "/sys"]}
        for mount in self.spec.get("volumeMounts", []):
            mounts[mount["mountPath"]] = (self.pod.volumes[mount["name"]], PROPAGATION[mount.get("mountPropagation")])
        root = self.pod.plane.dir / "container"
        script = [f"hostname {node.name}", f"mount -t tmpfs none {root}", f"cd {root}"]
        script += ["mkdir -p tmp etc run", "ln -s usr/bin usr/sbin usr/lib usr/lib64 ."]
        script += [f"mount --mkdir --rbind --make-{how} {source} .{path}" for path, (source, how) in mounts.items()]
        words = [*self.spec.get("command", ["/usr/bin/cairn"]), *self.spec.get("args", [])]
        words = [re.sub(r"\$\((\w+)\)", lambda found: self.variables.get(found[1], found[0]), word) for word in words]
        script.append(f"exec chroot . {shlex.join(words)}")
        enter = f"nsenter --net=/run/netns/{node.name} unshare --uts --mount --propagation=unchanged sh -ec".split()
        self.is_ready = "readinessProbe" not in self.spec
        self.probe_at = time.monotonic() + 2
        with open(self.log, "a") as log:
            self.process = subprocess.Popen([*enter, "\n".join(script)], env=self.variables, stdout=log, stderr=log)
        return self.process

    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def command(self, words: list[str]) -> list[str]:
        """Runs a program as `kubectl exec` does."""
        assert self.process
        enter = ["nsenter", f"--target={self.process.pid}", "--net", "--uts", "--mount", "--root", "--wd"]
        return [*enter, "env", "-i", *[f"{name}={value}" for name, value in self.variables.items()], *words]

    def probe(self) -> None:
        probe = self.spec.get("readinessProbe")
        if probe and time.monotonic() >= self.probe_at:
            self.is_ready = subprocess.run(self.command(probe["exec"]["command"]), capture_output=True).returncode == 0
            self.probe_at = time.monotonic() + (probe["periodSeconds"] if self.is_ready else 3)


class Pod(threading.Thread):
    def __init__(self, node: Node, manifest: Any, mount_claim: "MountClaim") -> None:
        super().__init__(daemon=True)
        self.node = node
        self.plane = node.plane
        self.mount_claim = mount_claim
        self.name: str = manifest["metadata"]["name"]
        self.component = manifest["metadata"].get("labels", {}).get("app.kubernetes.io/component", self.name)
        self.spec = manifest["spec"]
        self.dir: Path = node.root / "var/lib/kubelet/pods" / manifest["metadata"]["uid"]
        self.volumes: dict[str, Path] = {}
        self.main = Container(self, self.spec["containers"][0])
        self.deleted = threading.Event()
        self.cleanup = ExitStack()
        self.reported: tuple[str, bool] | None = None

    def run(self) -> None:
        while not self.deleted.wait(0.5):
            if self.node.is_on:
                self.step()
            else:
                self.report("Running", False)
                self.main.process = None
        if self.main.process and self.main.is_running():
            time.sleep(self.main.spec.get("lifecycle", {}).get("preStop", {}).get("sleep", {}).get("seconds", 0))
            self.main.process.terminate()
            self.main.process.wait(self.spec["terminationGracePeriodSeconds"])
        if self.node.is_on:
            self.cleanup.close()
        self.plane.request("DELETE", f"{NAMESPACE}/pods/{self.name}?gracePeriodSeconds=0")

    def step(self) -> None:
        if self.main.is_running():
            self.main.probe()
            self.report("Running", self.main.is_ready)
        elif self.main.process and self.spec["restartPolicy"] == "Never":
            self.report("Failed" if self.main.process.returncode else "Succeeded", False)
        elif self.main.process:
            self.report("Running", False)
            self.deleted.wait(1)
            self.main.start()
        elif self.prepare():
            self.main.start()
        else:
            self.deleted.wait(3)

    def prepare(self) -> bool:
        self.report("Pending", False)
        for volume in self.spec.get("volumes", []):
            path = self.provide(volume)
            if path is None:
                return False
            self.volumes[volume["name"]] = path
        return all(Container(self, spec).start().wait() == 0 for spec in self.spec.get("initContainers", []))

    def provide(self, volume: Any) -> Path | None:
        path: Path = self.dir / volume["name"]
        if "hostPath" in volume:
            path = self.node.root / volume["hostPath"]["path"].lstrip("/")
            assert path.is_dir() or volume["hostPath"]["type"] == "DirectoryOrCreate", path
        path.mkdir(parents=True, exist_ok=True)
        if "persistentVolumeClaim" in volume:
            claim = volume["persistentVolumeClaim"]["claimName"]
            return self.volumes.get(volume["name"]) or self.mount_claim(self, claim, path)
        if "secret" in volume:
            secret = self.plane.request("GET", f"{NAMESPACE}/secrets/{volume['secret']['secretName']}")
            if secret is None:
                return path if volume["secret"].get("optional") else None
            for key, value in secret["data"].items():
                (path / key).write_bytes(base64.b64decode(value))
        if "projected" in volume:
            account = f"{NAMESPACE}/serviceaccounts/{self.spec['serviceAccountName']}/token"
            token = self.plane.request("POST", account, {"spec": {"expirationSeconds": 86400}})
            if token is None:
                return None
            (path / "token").write_text(token["status"]["token"])
            (path / "namespace").write_text("cairn")
            (path / "ca.crt").write_bytes(self.plane.certificate.read_bytes())
        return path

    def report(self, phase: str, is_ready: bool) -> None:
        if self.reported != (phase, is_ready):
            self.reported = (phase, is_ready)
            status: dict[str, object] = {"phase": phase}
            status["conditions"] = [{"type": "Ready", "status": str(is_ready), "lastTransitionTime": timestamp()}]
            for field in ["hostIP", "podIP"]:
                status |= {field: self.node.address, f"{field}s": [{"ip": self.node.address}]}
            self.plane.request("PATCH", f"{NAMESPACE}/pods/{self.name}/status", {"status": status})


# Provides a claim in a directory of a pod. It returns None until the volume is attached.
MountClaim = Callable[[Pod, str, Path], Path | None]


class Kubelets:
    def __init__(self, plane: ControlPlane, binary: Path, count: int) -> None:
        self.plane = plane
        self.nodes = {node.name: node for node in (Node(plane, number) for number in range(1, count + 1))}
        self.pods: dict[str, Pod] = {}
        for path in ["image/bin", "usr", "container"]:
            (plane.dir / path).mkdir(parents=True)
        call("cp", binary, plane.dir / "image/bin/cairn")
        call("mount", "-t", "overlay", "-o", f"lowerdir={plane.dir}/image:/usr", "none", plane.dir / "usr")

    def reconcile(self, mount_claim: MountClaim) -> None:
        wanted = set()
        for manifest in self.plane.items(f"{NAMESPACE}/pods"):
            uid = manifest["metadata"]["uid"]
            if uid not in self.pods and "nodeName" in manifest["spec"]:
                self.pods[uid] = Pod(self.nodes[manifest["spec"]["nodeName"]], manifest, mount_claim)
                self.pods[uid].start()
            if "deletionTimestamp" not in manifest["metadata"]:
                wanted.add(uid)
        for uid in self.pods.keys() - wanted:
            self.pods[uid].deleted.set()

    def running(self, component: str, node: Node | None = None) -> list[Pod]:
        pods = [pod for pod in list(self.pods.values()) if pod.component == component and node in (None, pod.node)]
        return [pod for pod in pods if pod.main.is_running() and not pod.deleted.is_set()]

    def ready(self, component: str, node: Node | None = None) -> list[Pod]:
        return [pod for pod in self.running(component, node) if pod.main.is_ready]
