"""Cinder's real services attach volumes as kernel devices of two hosts, in a cluster without a gateway."""

import unittest

from hypervisors import attached_hosts, hypervisors
from support import api, names
from test_cinder_api import (
    GIB,
    PROGRAMS,
    Object,
    act,
    cinder,
    in_cairn,
    log,
    request,
    settled,
    start_cinder,
    wait,
    wait_until_gone,
)

INSTANCE = "0b7f2a52-5d0e-4c63-9d3a-000000000001"


def create(**fields: str) -> Object:
    return settled(
        "volume", cinder("POST", "/volumes", volume={"size": 1, "volume_type": "native", **fields})["volume"]
    )


def attach(volume: Object, host: str) -> Object:
    """Cinder allows the second host of a migration because it has the same instance."""
    new = {"volume_uuid": volume["id"], "instance_uuid": INSTANCE, "connector": {"host": host}}
    attachment = cinder("POST", "/attachments", attachment=new)["attachment"]
    cinder("POST", f"/attachments/{attachment['id']}/action", **{"os-complete": None})
    return attachment


def detach(attachment: Object) -> None:
    cinder("DELETE", f"/attachments/{attachment['id']}")


def device(attachment: Object) -> str:
    return attachment["connection_info"]["device_path"]


class NativeTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        start_cinder({"native": "cairn"})
        cls.guest = staticmethod(cls.enterClassContext(hypervisors("a", "b")))

    def setUp(self) -> None:
        self.before = names("/volumes")

    def tearDown(self) -> None:
        self.assertEqual(names("/volumes"), self.before)
        self.assertEqual(api("GET", "/attachments")["items"], [])

    def test_a_volume_grows_migrates_and_is_taken_from_a_host_that_hangs(self) -> None:
        volume = create()
        name = f"cinder-{volume['id']}"
        new = {"volume_uuid": volume["id"], "connector": {"host": "absent"}}
        self.assertFalse(request("POST", "/attachments", attachment=new).is_success)
        self.assertRegex(log(), "Cairn cannot attach .*absent")
        for attachment in cinder("GET", "/attachments")["attachments"]:
            detach(attachment)

        source = attach(volume, "a")
        self.assertEqual(source["connection_info"]["driver_volume_type"], "local")
        self.guest("put", device(source), "first")
        self.guest(f"/share{PROGRAMS}/start_udev.sh", "a", device(source))
        act(volume, "os-extend", {"new_size": 2})
        self.assertEqual(settled("volume", volume)["size"], 2)
        self.assertEqual(int(self.guest("blockdev", "--getsize64", device(source))), 2 * GIB)
        self.guest("udevadm", "settle")
        self.assertEqual(self.guest("cat", "/run/virsh"), f"blockresize second vdb {2 * GIB}B")
        self.guest("udevadm", "control", "--exit")

        target = attach(volume, "b")
        self.guest("put", device(source), "second")
        self.assertEqual(self.guest("get", device(target)), "second")
        detach(source)
        self.assertEqual(attached_hosts(name), ["b"])
        self.guest("put", device(target), "third")

        self.guest("hold", device(target))
        self.guest("signal", "b", "STOP")
        detach(target)
        evacuated = attach(volume, "a")
        self.guest("signal", "b", "CONT")
        self.assertEqual(self.guest("put_held", device(target), "stale"), "refused")
        self.assertEqual(self.guest("get", device(evacuated)), "third")

        self.guest("hold", device(evacuated))
        act(volume, "os-force_detach", {"attachment_id": evacuated["id"]})
        self.assertEqual(self.guest("put_held", device(evacuated), "stale"), "refused")
        self.assertLessEqual(set(in_cairn(volume)["tags"]), {"cinder.project", "cairn.project", "cairn.sector-size"})
        cinder("DELETE", f"/volumes/{volume['id']}")
        wait_until_gone(f"/volumes/{volume['id']}")

    def test_the_snapshots_of_a_group_have_one_instant(self) -> None:
        specs = {"consistent_group_snapshot_enabled": "<is> True"}
        kind = cinder("POST", "/group_types", group_type={"name": "atomic", "group_specs": specs})["group_type"]
        new = {"group_type": kind["id"], "volume_types": ["native"]}
        group = settled("group", cinder("POST", "/groups", group=new)["group"])
        attachments = [attach(create(group_id=group["id"]), "a") for _ in range(2)]
        self.guest("count", *map(device, attachments))
        wait("the guest writes", lambda: self.guest("get", device(attachments[1])))
        snapshot = cinder("POST", "/group_snapshots", group_snapshot={"group_id": group["id"]})["group_snapshot"]
        self.assertEqual(settled("group_snapshot", snapshot)["status"], "available", log()[-4000:])
        self.guest("stop_counting")

        source = {"create-from-src": {"group_snapshot_id": snapshot["id"]}}
        copy = settled("group", cinder("POST", "/groups/action", **source)["group"])
        origins = {item["id"]: item["volume_id"] for item in cinder("GET", "/snapshots")["snapshots"]}
        numbers = {}
        for volume in cinder("GET", f"/volumes/detail?group_id={copy['id']}")["volumes"]:
            attachment = attach(settled("volume", volume), "a")
            origin = origins[volume["snapshot_id"]]
            numbers[origin] = int(self.guest("get", device(attachment)))
            detach(attachment)
        first, second = (numbers[attachment["volume_id"]] for attachment in attachments)
        self.assertIn(first - second, (0, 1))
        self.delete_group(copy)
        cinder("DELETE", f"/group_snapshots/{snapshot['id']}")
        wait_until_gone(f"/group_snapshots/{snapshot['id']}")
        for attachment in attachments:
            self.assertEqual(names(f"/volumes/cinder-{attachment['volume_id']}/snapshots"), set())
            detach(attachment)
        self.delete_group(group)

    def delete_group(self, group: Object) -> None:
        cinder("POST", f"/groups/{group['id']}/action", delete={"delete-volumes": True})
        wait_until_gone(f"/groups/{group['id']}")


if __name__ == "__main__":
    unittest.main(warnings="ignore")
