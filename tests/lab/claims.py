"""Stand-ins for the provisioner and the attacher, and the kubelet's calls to the CSI driver.

A file volume is mounted by the driver. This kernel may lack NBD, so a block volume is the socket of a `nbd serve`
that has the key and the host id of the node's `devices` pod.
"""

import struct
import subprocess
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from control_plane import NAMESPACE, ControlPlane
from kubelet import Kubelets, Pod

from lab import wait

ATTACHMENTS = "/apis/storage.k8s.io/v1/volumeattachments"
CLASSES = "/apis/storage.k8s.io/v1/storageclasses"
SINGLE_NODE_WRITER = 1
MULTI_NODE_MULTI_WRITER = 5
# A protocol buffer, by the numbers of its fields in csi.proto.
Message = dict[int, Any]


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def encode(message: Message) -> bytes:
    result = b""
    for field, value in message.items():
        if isinstance(value, int):
            result += varint(field << 3) + varint(value)
        elif isinstance(value, list):
            result += b"".join(encode({field: item}) for item in value)
        else:
            data = value.encode() if isinstance(value, str) else encode(value)
            result += varint(field << 3 | 2) + varint(len(data)) + data
    return result


def take_varint(data: bytearray) -> int:
    byte = data.pop(0)
    return byte if byte < 128 else byte & 127 | take_varint(data) << 7


def field_of(message: bytes, field: int) -> bytes:
    data = bytearray(message)
    while True:
        tag = take_varint(data)
        number = take_varint(data)
        if tag == field << 3 | 2:
            return bytes(data[:number])
        if tag & 7 == 2:
            del data[:number]


def grpc(socket_dir: Path, method: str, message: Message) -> bytes | None:
    """None if the call has failed. Its caller repeats it, as Kubernetes does."""
    body = encode(message)
    curl = "curl -sS -m 120 --http2-prior-knowledge --unix-socket csi.sock -D /dev/stderr --data-binary @-".split()
    curl += ["-H", "content-type: application/grpc", "-H", "te: trailers", f"http://localhost/csi.v1.{method}"]
    request = struct.pack(">BI", 0, len(body)) + body
    done = subprocess.run(curl, input=request, cwd=socket_dir, capture_output=True)
    if b"grpc-status: 0" in done.stderr:
        return done.stdout[5:]
    print(f"{method}: {' '.join(done.stderr.decode().replace('%20', ' ').split())}")
    return None


def capability(spec: Any) -> Message:
    if spec["volumeMode"] == "Block":
        return {1: {}, 3: {1: SINGLE_NODE_WRITER}}
    if spec["accessModes"] == ["ReadWriteOnce"]:
        return {2: {}, 3: {1: SINGLE_NODE_WRITER}}
    return {2: {}, 3: {1: MULTI_NODE_MULTI_WRITER}}


class Sidecars:
    """`controller` is the directory with the socket of the driver's controller."""

    def __init__(self, plane: ControlPlane) -> None:
        self.plane = plane

    def volume(self, name: str) -> Any:
        return self.plane.request("GET", f"/api/v1/persistentvolumes/{name}")

    def reconcile(self, controller: Path) -> None:
        for claim in self.plane.items(f"{NAMESPACE}/persistentvolumeclaims"):
            if "volumeName" not in claim["spec"]:
                self.provision(controller, claim)
        for attachment in self.plane.items(ATTACHMENTS):
            self.attach_or_detach(controller, attachment)

    def provision(self, controller: Path, claim: Any) -> None:
        name = f"pvc-{claim['metadata']['name']}"
        capacity = claim["spec"]["resources"]["requests"]
        size = int(capacity["storage"].removesuffix("Mi")) << 20
        parameters = self.plane.request("GET", f"{CLASSES}/{claim['spec']['storageClassName']}")["parameters"]
        entries = [{1: key, 2: value} for key, value in parameters.items() if not key.startswith("csi.storage.k8s.io/")]
        request = {1: name, 2: {1: size}, 3: capability(claim["spec"]), 4: entries}
        reply = grpc(controller, "Controller/CreateVolume", request)
        if reply and not self.volume(name):
            spec = {key: claim["spec"][key] for key in ["accessModes", "volumeMode", "storageClassName"]}
            spec["capacity"] = capacity
            spec["claimRef"] = {key: claim["metadata"][key] for key in ["namespace", "name", "uid"]}
            spec["csi"] = {"driver": "csi.cairn", "volumeHandle": field_of(field_of(reply, 1), 2).decode()}
            self.plane.request("POST", "/api/v1/persistentvolumes", {"metadata": {"name": name}, "spec": spec})

    def attach_or_detach(self, controller: Path, attachment: Any) -> None:
        is_deleted = "deletionTimestamp" in attachment["metadata"]
        if attachment["status"]["attached"] and not is_deleted:
            return
        path = f"{ATTACHMENTS}/{attachment['metadata']['name']}"
        spec = self.volume(attachment["spec"]["source"]["persistentVolumeName"])["spec"]
        request = {1: spec["csi"]["volumeHandle"], 2: attachment["spec"]["nodeName"]}
        if is_deleted:
            if grpc(controller, "Controller/ControllerUnpublishVolume", request) is not None:
                self.plane.request("PATCH", path, {"metadata": {"finalizers": None}})
        elif grpc(controller, "Controller/ControllerPublishVolume", request | {3: capability(spec)}) is not None:
            self.plane.request("PATCH", path, {"metadata": {"finalizers": ["test.cairn/attacher"]}})
            self.plane.request("PATCH", f"{path}/status", {"status": {"attached": True}})


class Claims:
    def __init__(self, kubelets: Kubelets) -> None:
        self.kubelets = kubelets
        self.plane = kubelets.plane
        self.sidecars = Sidecars(self.plane)

    def reconcile(self) -> None:
        for controller in self.kubelets.ready("controller")[:1]:
            self.sidecars.reconcile(controller.volumes["socket"])

    def mount(self, pod: Pod, claim: str, path: Path) -> Path | None:
        name = f"pvc-{claim}"
        attached = [item["spec"] for item in self.plane.items(ATTACHMENTS) if item["status"]["attached"]]
        places = [(spec["nodeName"], spec["source"]["persistentVolumeName"]) for spec in attached]
        if (pod.node.name, name) not in places or not self.kubelets.ready("node", pod.node):
            return None
        spec = self.sidecars.volume(name)["spec"]
        if spec["volumeMode"] == "Block":
            return self.serve(pod, name, pod.cleanup)

        def ask(method: str, fields: Message) -> bool:
            plugins = [plugin.volumes["socket"] for plugin in self.kubelets.running("node", pod.node)]
            request = {1: spec["csi"]["volumeHandle"], **fields}
            return any(grpc(plugin, f"Node/Node{method}Volume", request) is not None for plugin in plugins)

        (path / "staging").mkdir(exist_ok=True)
        staging = f"/{path.relative_to(pod.node.root)}/staging"
        target = f"/{path.relative_to(pod.node.root)}/mount"
        if not ask("Stage", {3: staging, 4: capability(spec)}):
            return None
        assert ask("Publish", {3: staging, 4: target, 5: capability(spec)})
        pod.cleanup.callback(wait, "it is unstaged", lambda: ask("Unstage", {2: staging}))
        pod.cleanup.callback(wait, "it is unpublished", lambda: ask("Unpublish", {2: target}))
        return path / "mount"

    def serve(self, pod: Pod, name: str, cleanup: ExitStack) -> Path:
        devices = self.kubelets.running("devices", pod.node)[0]
        path = devices.volumes["config"] / f"{name}.sock"
        path.unlink(missing_ok=True)
        command = devices.main.command(f"cairn nbd serve {name} --no-tcp --unix /etc/cairn/{path.name}".split())
        with open(pod.main.log.with_suffix(".nbd.log"), "a") as log:
            server = subprocess.Popen(command, stdout=log, stderr=log)
        cleanup.callback(server.wait)
        cleanup.callback(server.terminate)
        wait(f"{name} is served", path.exists, 120)
        return path
