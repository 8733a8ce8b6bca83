"""Cinder's real API, scheduler and volume service use the driver, with one back end for each protocol.

`CAIRN_VMLAB` names `tests/guest`, in whose machine os-brick attaches a volume with Linux's NVMe/TCP driver.
"""

import json
import os
import shlex
import subprocess
import sys
import sysconfig
import tempfile
import time
import unittest
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

import httpx

from hypervisors import PROJECT
from support import CACHE_SHARE, CHAP_SECRET, URL, api, cinder_io, names, new_chap_user, new_token

GIB = 1 << 30
WAIT_SECONDS_MAX = 600
PROGRAMS = Path(__file__).resolve().with_name("openstack")
SCRATCH = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory()))
# The NQN is that of `tests/guest`.
HOST = {
    "host": "compute",
    "initiator": "iqn.2026-01.org.example:compute",
    "nqn": "nqn.2014-08.org.nvmexpress:uuid:6b1a3d9e-0000-4000-8000-000000000001",
}
STEADY = ("available", "in-use", "error", "error_managing", "error_extending", "error_deleting")
Object = dict[str, Any]


def configuration(backends: str) -> str:
    common = (
        f"volume_driver = cairn_cinder.driver.CairnDriver\ncairn_api_urls = {URL}\ncairn_api_token = {new_token()[1]}"
    )
    return f"""
[DEFAULT]
host = node
my_ip = 127.0.0.1
transport_url = fake:/
rpc_response_timeout = {WAIT_SECONDS_MAX}
service_down_time = {WAIT_SECONDS_MAX}
auth_strategy = noauth
api_paste_config = {sys.prefix}/etc/cinder/api-paste.ini
state_path = {SCRATCH}
image_conversion_dir = {SCRATCH}
log_file = {SCRATCH}/cinder.log
enabled_backends = {backends}
scheduler_driver_init_wait_time = 1
[database]
connection = sqlite:///{SCRATCH}/cinder.db
sqlite_synchronous = false
[oslo_concurrency]
lock_path = {SCRATCH}
[coordination]
backend_url = file://{SCRATCH}
[backend_defaults]
max_over_subscription_ratio = 1000
[iscsi]
{common}
volume_backend_name = iscsi
use_chap_auth = true
chap_username = {new_chap_user()}
chap_password = {CHAP_SECRET}
[nvme]
{common}
volume_backend_name = nvme
cairn_protocol = nvme-tcp
[native]
{common}
volume_backend_name = native
cairn_protocol = native
cairn_project = {PROJECT}
"""


def setUpModule() -> None:
    start_cinder({"iscsi": "iSCSI", "nvme": "NVMe-TCP"})


def start_cinder(protocols: dict[str, str]) -> None:
    """Starts the back ends that `protocols` names, and gives each a volume type."""
    global CINDER
    (SCRATCH / "cinder.conf").write_text(configuration(",".join(protocols)))
    command = [sys.executable, "-Wignore", PROGRAMS / "services.py", "--config-file", SCRATCH / "cinder.conf"]
    services = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    port = int(unittest.enterModuleContext(services).stdout.readline())
    headers = {"OpenStack-API-Version": "volume 3.70"}
    CINDER = httpx.Client(base_url=f"http://127.0.0.1:{port}/v3", headers=headers, timeout=None, trust_env=False)
    wait("all back ends report", lambda: len(cinder("GET", "/scheduler-stats/get_pools")["pools"]) == len(protocols))
    for name, protocol in protocols.items():
        cinder("POST", "/types", volume_type={"name": name, "extra_specs": {"storage_protocol": protocol}})


def request(method: str, path: str, project: str = "first", **body: Any) -> httpx.Response:
    return CINDER.request(method, path, json=body or None, headers={"X-Auth-Token": f"user:{project}"})


def cinder(method: str, path: str, project: str = "first", **body: Any) -> Any:
    response = request(method, path, project, **body)
    assert response.is_success, f"{method} {path}: {response.text}"
    return response.json() if response.content else None


def wait(what: str, look: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not (found := look()):
        assert time.monotonic() < deadline, f"{what}: not yet; the log ends with {log()[-4000:]}"
        time.sleep(0.1)
    return found


def log() -> str:
    return (SCRATCH / "cinder.log").read_text()


def settled(kind: str, item: Object) -> Object:
    """Waits until Cinder has finished its work on a volume or a snapshot."""

    def look() -> Object | None:
        found: Object = cinder("GET", f"/{kind}s/{item['id']}")[kind]
        return found if found["status"] in STEADY else None

    return wait(f"the {kind} settles", look)


def act(volume: Object, action: str, arguments: Object | None = None) -> None:
    cinder("POST", f"/volumes/{volume['id']}/action", **{action: arguments})


def wait_until_gone(path: str) -> None:
    wait(f"{path} is gone", lambda: request("GET", path).status_code == 404)


def in_cairn(volume: Object) -> Object:
    return api("GET", f"/volumes/cinder-{volume['id']}")


def attach(volume: Object) -> Object:
    new = {"volume_uuid": volume["id"], "connector": HOST}
    attachment = cinder("POST", "/attachments", attachment=new)["attachment"]
    cinder("POST", f"/attachments/{attachment['id']}/action", **{"os-complete": None})
    return attachment


def on_compute_node(connection_info: Object, text: str) -> str:
    """Runs `compute_node.py` in a virtual machine, with the Python and the packages of this one."""
    # The guest reaches this machine's loopback at another address.
    info = json.dumps(connection_info).replace("127.0.0.1", "10.0.2.2")
    libraries, python = "/usr/lib/x86_64-linux-gnu", Path(sys.base_prefix).resolve()
    command = [
        "env",
        f"LD_LIBRARY_PATH={libraries}:/share{python}/lib:/share{libraries}",
        f"PYTHONHOME=/share{python}",
        f"PYTHONPATH=/share{Path(sysconfig.get_path('purelib')).resolve()}",
        *(f"/share{Path(sys.executable).resolve()}", "-BWignore", f"/share{PROGRAMS}/compute_node.py", info, text),
    ]
    script = f"{CACHE_SHARE} && modprobe nvme-tcp && {shlex.join(command)}"
    guest = [os.environ["CAIRN_VMLAB"], "--share", "/", "--", script]
    return subprocess.run(guest, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


class ApiTest(unittest.TestCase):
    def setUp(self) -> None:
        self.before = names("/volumes"), names("/iscsi/targets"), names("/nvme/subsystems")

    def tearDown(self) -> None:
        for volume in cinder("GET", "/volumes?all_tenants=1")["volumes"]:
            cinder("DELETE", f"/volumes/{volume['id']}?cascade=true")
            wait_until_gone(f"/volumes/{volume['id']}")
        self.assertEqual((names("/volumes"), names("/iscsi/targets"), names("/nvme/subsystems")), self.before)

    def create(self, volume_type: str, **source: str) -> Object:
        new = cinder("POST", "/volumes", volume={"size": 1, "volume_type": volume_type, **source})["volume"]
        volume = settled("volume", new)
        self.assertEqual(volume["status"], "available", log()[-4000:])
        self.assertEqual(volume["os-vol-host-attr:host"], f"node@{volume_type}#{volume_type}")
        return volume

    def manage(self, volume_type: str = "iscsi", **reference: str) -> Object:
        ref = {key.replace("_", "-"): value for key, value in reference.items()}
        new = {"host": f"node@{volume_type}#{volume_type}", "ref": ref, "volume_type": volume_type}
        return settled("volume", cinder("POST", "/manageable_volumes", volume=new)["volume"])

    def manageable(self, kind: str) -> dict[str, Object]:
        entries = cinder("GET", f"/manageable_{kind}/detail?host=node@iscsi")[f"manageable-{kind}"]
        return {it["reference"]["source-name"]: it for it in entries}

    def io(self, volume: Object, *commands: str) -> None:
        attachment = attach(volume)
        self.assertTrue(cinder_io(attachment["connection_info"], HOST, *commands), commands)
        cinder("DELETE", f"/attachments/{attachment['id']}")

    def test_a_transfer_bills_the_new_project_and_so_do_the_clones_of_that(self) -> None:
        volume = self.create("iscsi")
        self.io(volume, "write -P 1 0 64k")
        self.assertEqual(in_cairn(volume)["tags"]["cinder.project"], "first")
        offer = cinder("POST", "/volume-transfers", transfer={"volume_id": volume["id"]})["transfer"]
        cinder("POST", f"/volume-transfers/{offer['id']}/accept", "second", accept={"auth_key": offer["auth_key"]})
        self.assertEqual(in_cairn(volume)["tags"]["cinder.project"], "second")
        clone = cinder("POST", "/volumes", "second", volume={"size": 2, "source_volid": volume["id"]})["volume"]
        self.assertEqual(in_cairn(settled("volume", clone))["tags"]["cinder.project"], "second")
        self.io(clone, "read -P 1 0 64k", "read -P 0 1G 4k")

    def test_an_existing_volume_and_its_snapshot_are_managed_and_unmanaged(self) -> None:
        volume = self.create("iscsi")
        self.io(volume, "write -P 2 0 64k")
        name = f"cinder-{volume['id']}"
        self.assertEqual(self.manageable("volumes")[name]["cinder_id"], volume["id"])
        act(volume, "os-unmanage")
        wait_until_gone(f"/volumes/{volume['id']}")
        self.assertNotIn("cinder.project", in_cairn(volume)["tags"])

        api("POST", f"/volumes/{name}/snapshots", {"name": "monday"})
        api("POST", f"/volumes/{name}/resize", {"size": GIB + 4096})
        api("PATCH", f"/volumes/{name}", {"name": "old disk"})
        entry = self.manageable("volumes")["old disk"]
        self.assertEqual((entry["size"], entry["safe_to_manage"]), (2, True))
        volume = self.manage(source_name="old disk")
        self.assertEqual((volume["status"], volume["size"]), ("available", 2))
        self.assertEqual((in_cairn(volume)["size"], in_cairn(volume)["tags"]["cinder.project"]), (2 * GIB, "first"))
        self.io(volume, "read -P 2 0 64k", "write -P 3 0 64k")

        self.assertTrue(self.manageable("snapshots")["monday"]["safe_to_manage"])
        new = {"volume_id": volume["id"], "ref": {"source-name": "monday"}}
        snapshot = settled("snapshot", cinder("POST", "/manageable_snapshots", snapshot=new)["snapshot"])
        self.assertEqual(self.manageable("snapshots")[f"snapshot-{snapshot['id']}"]["cinder_id"], snapshot["id"])
        self.io(self.create("iscsi", snapshot_id=snapshot["id"]), "read -P 2 0 64k")
        cinder("POST", f"/snapshots/{snapshot['id']}/action", **{"os-unmanage": None})
        wait_until_gone(f"/snapshots/{snapshot['id']}")
        self.assertEqual(names(f"/volumes/cinder-{volume['id']}/snapshots"), {f"snapshot-{snapshot['id']}"})

    def test_a_volume_that_cannot_be_managed_stays_as_it_is(self) -> None:
        ours = f"cinder-{self.create('iscsi')['id']}"
        exported = api("POST", "/volumes", {"name": "exported", "size": 4096})
        api("POST", "/nvme/subsystems", {"name": "foreign"})
        api("POST", "/nvme/subsystems/foreign/namespaces", {"volume": "exported"})
        listed = self.manageable("volumes")
        self.assertIn("subsystem foreign", listed["exported"]["reason_not_safe"])
        for reference, reason in (
            ({"source_name": "missing"}, "no such volume"),
            ({"source_name": ours}, "manages it already"),
            ({"source_id": str(exported["id"])}, "subsystem foreign"),
            ({"name": "exported"}, "either source-name or source-id"),
        ):
            self.assertEqual(self.manage(**reference)["status"], "error")
            self.assertIn(reason, log())
        api("DELETE", "/nvme/subsystems/foreign")

        specs = {"storage_protocol": "iSCSI", "cairn:template": "missing"}
        cinder("POST", "/types", volume_type={"name": "broken", "extra_specs": specs})
        new = {"host": "node@iscsi#iscsi", "ref": {"source-name": "exported"}, "volume_type": "broken"}
        self.assertEqual(
            settled("volume", cinder("POST", "/manageable_volumes", volume=new)["volume"])["status"], "error"
        )
        found = api("GET", "/volumes/exported")
        self.assertEqual((found["size"], "cinder.project" in found["tags"]), (4096, False))
        api("DELETE", "/volumes/exported")

    def test_a_back_end_lists_no_volume_or_snapshot_of_another_owner(self) -> None:
        # A second installation leaves only this in the cluster.
        theirs = f"cinder-{uuid.uuid4()}"
        api("POST", "/volumes", {"name": theirs, "size": GIB, "tags": {"cinder.project": "first"}})
        ours, other_back_end = (f"cinder-{self.create(kind)['id']}" for kind in ("iscsi", "nvme"))
        owners = {theirs, ours, other_back_end}
        for name in owners:
            api("POST", f"/volumes/{name}/snapshots", {"name": name})
        for kind in ("volumes", "snapshots"):
            self.assertEqual(self.manageable(kind).keys() & owners, {ours})
        failed = self.manage(source_name=theirs)
        self.assertEqual(failed["status"], "error")
        cinder("DELETE", f"/volumes/{failed['id']}")
        wait_until_gone(f"/volumes/{failed['id']}")
        self.assertEqual(names(f"/volumes/{theirs}/snapshots"), {theirs})
        api("DELETE", f"/volumes/{theirs}?snapshots=true")

    def test_os_brick_attaches_a_volume_over_nvme(self) -> None:
        volume = self.create("iscsi")
        self.io(volume, f"write -P {ord('a')} 0 4k")
        act(volume, "os-unmanage")
        wait_until_gone(f"/volumes/{volume['id']}")
        volume = self.manage("nvme", source_name=f"cinder-{volume['id']}")
        act(volume, "os-extend", {"new_size": 2})
        attachment = attach(settled("volume", volume))
        self.assertEqual(on_compute_node(attachment["connection_info"], "bbbb"), f"aaaa {2 * GIB}")
        cinder("DELETE", f"/attachments/{attachment['id']}")
        self.assertEqual(names("/nvme/subsystems"), self.before[2])
        act(volume, "os-unmanage")
        wait_until_gone(f"/volumes/{volume['id']}")
        self.io(self.manage(source_name=f"cinder-{volume['id']}"), f"read -P {ord('b')} 0 4")
        self.create("nvme")


if __name__ == "__main__":
    unittest.main(warnings="ignore")
