"""The real etcd, API server, controller manager and scheduler of Kubernetes, on a bridge."""

import json
import os
import ssl
import subprocess
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

from lab import call, wait

ADDRESS = "10.0.0.1"
PORT = 6443
NAMESPACE = "/api/v1/namespaces/cairn"
TOKEN = "test-token"
# Each further controller costs time at the start.
CONTROLLERS = """daemonset deployment replicaset job disruption garbagecollector serviceaccount endpointslice podgc
    root-ca-cert-publisher persistentvolume-binder attachdetach pvc-protection pv-protection nodelifecycle"""


class ControlPlane:
    """Create it only in namespaces for the network and the process ids that end with the test."""

    def __init__(self, directory: Path, manager_options: str = "--node-monitor-grace-period 2h") -> None:
        self.dir = directory
        self.certificate = directory / "certs/apiserver.crt"
        self.url = f"https://{ADDRESS}:{PORT}"
        for line in ["link set lo up", "link add switch up type bridge", f"address add {ADDRESS}/24 dev switch"]:
            call("ip", *line.split())
        # A bridge without an address of its own takes that of a port.
        call("ip", "link", "set", "switch", "address", "02:00:00:00:00:01")
        call("openssl", "genrsa", "-out", directory / "accounts.key", 2048)
        (directory / "tokens").write_text(f"{TOKEN},admin,1,system:masters\n")
        cluster = {"server": self.url, "certificate-authority": str(self.certificate.relative_to(directory))}
        config = {
            "current-context": "test",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": TOKEN}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": "cairn"}}],
        }
        (directory / "kubeconfig").write_text(json.dumps(config))
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(directory), "KUBECONFIG": "kubeconfig"}
        self.start("etcd --data-dir etcd")
        self.api_server = self.start(
            f"""kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address {ADDRESS} --secure-port {PORT}
            --advertise-address {ADDRESS} --endpoint-reconciler-type none --cert-dir certs --token-auth-file tokens
            --authorization-mode RBAC --allow-privileged --service-cluster-ip-range 10.96.0.0/24
            --service-account-issuer https://{ADDRESS} --service-account-key-file accounts.key
            --service-account-signing-key-file accounts.key --kubelet-preferred-address-types InternalIP"""
        )
        wait("the API server has a certificate", self.certificate.with_suffix(".key").exists)
        self.tls = ssl.create_default_context(cafile=self.certificate)
        wait("the API server is ready", self.is_ready)
        common = "--kubeconfig kubeconfig --leader-elect=false --secure-port 0"
        self.start(f"kube-scheduler {common}")
        controllers = ",".join(CONTROLLERS.split())
        self.start(f"kube-controller-manager {common} --controllers {controllers} {manager_options}")
        self.run("kubectl create namespace cairn")

    def start(self, line: str) -> "subprocess.Popen[bytes]":
        with open(self.dir / f"{line.split()[0]}.out", "w") as log:
            return subprocess.Popen(line.split(), cwd=self.dir, env=self.environment, stdout=log, stderr=log)

    def is_ready(self) -> bool:
        try:
            # The controller manager exits if it has to wait for this.
            urllib.request.urlopen(f"{self.url}/readyz", context=self.tls, timeout=120).close()
            return self.request("GET", "/api/v1/namespaces/kube-system") is not None
        except OSError:
            return False

    def attempt(self, line: str, text: str = "") -> "subprocess.CompletedProcess[str]":
        words = line.split()
        return subprocess.run(words, input=text, cwd=self.dir, env=self.environment, capture_output=True, text=True)

    def run(self, line: str, text: str = "") -> str:
        done = self.attempt(line, text)
        assert done.returncode == 0, f"`{line}` has failed: {done.stdout}{done.stderr}"
        return done.stdout

    def must_fail(self, line: str, cause: str) -> None:
        done = self.attempt(line)
        assert done.returncode != 0 and cause in done.stderr, f"`{line}`: {done.stdout}{done.stderr}"

    def request(self, method: str, path: str, body: object = None) -> Any:
        """None if the object does not exist."""
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": kind}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self.url + path, data, headers, method=method)
        try:
            with urllib.request.urlopen(request, context=self.tls, timeout=120) as reply:
                return json.load(reply)
        except urllib.error.HTTPError as error:
            if error.code == 404:
                return None
            raise OSError(f"{method} {path}: {error.read().decode()}") from None

    def items(self, path: str) -> list[Any]:
        return list(self.request("GET", path)["items"])

    def pods(self, component: str) -> list[Any]:
        return self.items(f"{NAMESPACE}/pods?labelSelector=app.kubernetes.io/component%3D{component}")
