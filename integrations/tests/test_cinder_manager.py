"""Cinder's real VolumeManager, on SQLite and without a message broker, drives the driver against a real cluster."""

import logging
import subprocess
import tempfile
import time
import unittest
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

from cinder import context, coordination, exception, objects, rpc
from cinder.common import config
from cinder.db import migration
from oslo_config import cfg

from support import CHAP_SECRET, DEAD_URL, URL, api, cinder_io, names, new_chap_user, new_token, qemu_io_command

GIB = 1 << 30
HOST_A, HOST_B = ({"initiator": f"iqn.2026-01.org.example:{name}", "host": name} for name in "ab")
TOKENS = {backend: new_token() for backend in ("main", "revoked", "dead")}
SCRATCH = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory()))


def setUpModule():
    global ADMIN
    text = f"""
[DEFAULT]
transport_url = fake:/
state_path = {SCRATCH}
image_conversion_dir = {SCRATCH}
my_ip = 127.0.0.1
[database]
connection = sqlite:///{SCRATCH}/cinder.db
[oslo_concurrency]
lock_path = {SCRATCH}
[coordination]
backend_url = file://{SCRATCH}
"""
    for backend, (_, token) in TOKENS.items():
        text += f"""
[{backend}]
volume_driver = cairn_cinder.driver.CairnDriver
cairn_api_urls = {DEAD_URL}{"" if backend == "dead" else "," + URL}
cairn_api_token = {token}
cairn_api_retries = 1
use_chap_auth = true
chap_username = {new_chap_user()}
chap_password = {CHAP_SECRET}
"""
    (SCRATCH / "cinder.conf").write_text(text)
    logging.basicConfig(filename=SCRATCH / "cinder.log", level=logging.DEBUG, force=True)
    objects.register_all()
    config.CONF(["--config-file", str(SCRATCH / "cinder.conf")], project="cinder")
    migration.db_sync()
    rpc.init(cfg.CONF)
    coordination.COORDINATOR.start()
    unittest.addModuleCleanup(coordination.COORDINATOR.stop)
    ADMIN = context.RequestContext("user", "project", is_admin=True)


def start_manager(backend):
    from cinder.volume.manager import VolumeManager

    service = objects.Service(ADMIN, host=f"node@{backend}", binary="cinder-volume", topic="cinder-volume")
    service.create()
    manager = VolumeManager(service_name=backend, host=service.host)
    manager.init_host(service_id=service.id)
    return manager


def new_type(extra_specs=None, **qos):
    from cinder.volume import qos_specs, volume_types

    type_id = volume_types.create(ADMIN, str(uuid.uuid4()), extra_specs or {})["id"]
    if qos:
        qos_specs.associate_qos_with_type(ADMIN, qos_specs.create(ADMIN, type_id, qos).id, type_id)
    return type_id


def in_cairn(volume):
    return api("GET", f"/volumes/cinder-{volume.id}")


class ManagerTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.manager, cls.plain_type = start_manager("main"), new_type()

    def setUp(self):
        self.volumes, self.before = [], (names("/volumes"), names("/iscsi/targets"))

    def tearDown(self):
        for volume in self.volumes:
            volume.refresh()
            self.manager.delete_volume(ADMIN, volume, cascade=True)
        self.assertEqual((names("/volumes"), names("/iscsi/targets")), self.before)
        cfg.CONF.log_opt_values(logging.getLogger(), logging.DEBUG)
        log = (SCRATCH / "cinder.log").read_text()
        self.assertIn("cairn_api_token", log)
        for secret in [CHAP_SECRET, *(token for _, token in TOKENS.values())]:
            self.assertNotIn(secret, log)

    def row(self, size=1, **fields):
        fields = {"volume_type_id": self.plain_type, "status": "creating", "attach_status": "detached", **fields}
        owner = {"user_id": "user", "project_id": "project", "availability_zone": "nova"}
        volume = objects.Volume(ADMIN, size=size, host="node@main#cairn", **owner, **fields)
        volume.create()
        self.volumes.append(volume)
        return volume

    def create(self, size=1, **fields):
        volume = self.row(size, **fields)
        self.manager.create_volume(ADMIN, volume, allow_reschedule=False)
        volume.refresh()
        self.assertEqual(volume.status, "available")
        return volume

    def snapshot(self, volume):
        fields = {"volume_size": volume.size, "volume_type_id": volume.volume_type_id, "status": "creating"}
        snapshot = objects.Snapshot(ADMIN, volume_id=volume.id, user_id="user", project_id="project", **fields)
        snapshot.create()
        self.manager.create_snapshot(ADMIN, snapshot)
        return snapshot

    def attach(self, volume, connector):
        """Returns the attachment and the connection information."""
        fields = {"instance_uuid": str(uuid.uuid4()), "attach_status": "reserved", "attach_mode": "rw"}
        attachment = objects.VolumeAttachment(ADMIN, volume_id=volume.id, **fields)
        attachment.create()
        return attachment, self.manager.attachment_update(ADMIN, volume, dict(connector), attachment.id)

    def detach(self, volume, attachment):
        """Does what Cinder's API does for a deleted attachment."""
        self.manager.attachment_delete(ADMIN, attachment.id, volume)
        self.manager.db.volume_detached(ADMIN, volume.id, attachment.id)
        volume.refresh()

    def io(self, volume, *commands):
        attachment, data = self.attach(volume, HOST_A)
        succeeded = cinder_io(data, HOST_A, *commands)
        self.detach(volume, attachment)
        self.assertTrue(succeeded, commands)

    def test_the_back_end_reports_its_capacity(self):
        stats = self.manager.driver.get_volume_stats(refresh=True)
        self.assertTrue(0 < stats["free_capacity_gb"] <= stats["total_capacity_gb"], stats)

    def test_data_survives_clones_snapshots_growth_and_a_revert(self):
        volume = self.create()
        self.io(volume, "write -P 1 0 1M")
        snapshot = self.snapshot(volume)
        self.io(volume, "write -P 2 0 64k")
        self.io(self.create(2, source_volid=volume.id), "read -P 2 0 64k", "read -P 1 64k 64k", "read -P 0 1G 4k")
        from_snapshot = self.create(snapshot_id=snapshot.id)
        self.assertEqual(names(f"/volumes/cinder-{volume.id}/snapshots"), {f"snapshot-{snapshot.id}"})

        volume.update({"status": "extending"})
        volume.save()
        self.manager.extend_volume(ADMIN, volume, 3, [])
        self.assertEqual((volume.status, in_cairn(volume)["size"]), ("available", 3 * GIB))
        for row, status in ((volume, "reverting"), (snapshot, "restoring")):
            row.status = status
            row.save()
        self.manager.revert_to_snapshot(ADMIN, volume, snapshot)
        self.io(volume, "read -P 1 0 1M", "read -P 0 2G 4k")

        self.manager.delete_snapshot(ADMIN, snapshot)
        self.manager.delete_volume(ADMIN, self.volumes.pop(0))
        self.io(from_snapshot, "read -P 1 0 1M")

    def test_a_host_keeps_access_until_its_last_attachment_ends(self):
        volume = self.create(multiattach=True)
        (first, data), (second, _), (third, _) = (self.attach(volume, host) for host in (HOST_A, HOST_A, HOST_B))
        self.assertEqual(in_cairn(volume)["tags"]["vm"], first.instance_uuid)
        self.assertTrue(cinder_io(data, HOST_A, "write -P 5 0 4k"))
        self.assertFalse(cinder_io({**data, "auth_password": "not-the-secret"}, HOST_A, "read 0 4k"))
        self.detach(volume, first)
        self.assertTrue(cinder_io(data, HOST_A, "read -P 5 0 4k"))
        self.detach(volume, second)
        self.assertFalse(cinder_io(data, HOST_A, "read 0 4k"))
        self.assertTrue(cinder_io(data, HOST_B, "read -P 5 0 4k"))
        self.assertEqual(in_cairn(volume)["tags"]["vm"], third.instance_uuid)
        with mock.patch("cinder.compute.API") as nova:
            self.manager.extend_volume(ADMIN, volume, 2, [])
        nova().extend_volume.assert_called_once()
        self.assertTrue(cinder_io(data, HOST_B, "write 1536M 4k"))
        self.detach(volume, third)
        self.assertFalse(cinder_io(data, HOST_B, "read 0 4k"))
        self.assertNotIn("vm", in_cairn(volume)["tags"])

    def test_a_type_gives_a_template_and_limits_and_a_retype_replaces_them(self):
        def settings():
            return tuple(in_cairn(volume)[key] for key in ("replicas", "iops_limit", "bandwidth_limit"))

        api("POST", "/templates", {"name": "two", "replicas": "2:1"})
        self.addCleanup(api, "DELETE", "/templates/two")
        limited = new_type({"cairn:template": "two"}, consumer="back-end", total_iops_sec="500", read_iops_sec="90")
        volume = self.create(volume_type_id=limited)
        self.assertEqual(settings(), ("2:1", 500, 0))
        self.assertEqual(in_cairn(volume)["qos"], {"read_iops_limit": 90})
        other = new_type(consumer="both", total_bytes_sec="1048576", write_iops_sec_per_gb="30")
        self.manager.retype(ADMIN, volume, other, {"host": volume.host})
        self.assertEqual((volume.volume_type_id, settings()), (other, ("2:1", 0, 1 << 20)))
        self.assertEqual(in_cairn(volume)["qos"], {"write_iops_per_gib": 30})
        for bad_type in (new_type({"cairn:template": "missing"}), new_type(consumer="both", total_iops_sec="many")):
            with self.assertRaises(exception.CinderException):
                self.create(volume_type_id=bad_type)

    def test_repeated_and_concurrent_requests_have_the_effect_of_one(self):
        volume, driver = self.row(), self.manager.driver
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(driver.create_volume, [volume] * 4))
            infos = list(pool.map(driver.initialize_connection, [volume] * 4, [HOST_A, HOST_B] * 2))
            self.assertTrue(all(cinder_io(infos[0]["data"], host, "read 0 4k") for host in (HOST_A, HOST_B)))
            list(pool.map(driver.terminate_connection, [volume] * 4, [HOST_A, HOST_B] * 2))
            self.assertEqual(names("/iscsi/targets"), self.before[1])
            driver.initialize_connection(volume, HOST_A)
            driver.terminate_connection(volume, None, force=True)
            self.assertEqual(names("/iscsi/targets"), self.before[1])
            list(pool.map(driver.delete_volume, [volume] * 4))

    def test_a_volume_with_a_connected_initiator_is_busy(self):
        volume, driver = self.create(), self.manager.driver
        data = driver.initialize_connection(volume, HOST_A)["data"]
        login = data["target_portal"], data["target_iqn"], HOST_A["initiator"], data["auth_username"], CHAP_SECRET
        with subprocess.Popen(qemu_io_command(*login), stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as initiator:
            while not api("GET", f"/iscsi/targets/cinder-{volume.id}")["sessions"]:
                self.assertIsNone(initiator.poll())
                time.sleep(0.05)
            self.assertRaises(exception.VolumeIsBusy, driver.delete_volume, volume)
            self.assertTrue(cinder_io(data, HOST_A, "read 0 4k"))
        driver.terminate_connection(volume, HOST_A)

    def test_a_volume_that_was_deleted_in_cairn_fails_and_can_be_deleted(self):
        volume = self.create()
        api("DELETE", f"/volumes/cinder-{volume.id}")
        for work in (
            lambda: self.manager.initialize_connection(ADMIN, volume, HOST_A),
            lambda: self.create(source_volid=volume.id),
            lambda: self.manager.driver.extend_volume(volume, 2),
        ):
            with self.assertRaisesRegex(exception.VolumeBackendAPIException, "not_found"):
                work()

    def test_a_revoked_token_and_an_unreachable_api_are_errors_of_cinder(self):
        revoked, dead = start_manager("revoked"), start_manager("dead")
        api("DELETE", f"/tokens/{TOKENS['revoked'][0]}")
        volume = self.row()
        with self.assertRaisesRegex(exception.VolumeBackendAPIException, "unauthenticated"):
            revoked.create_volume(ADMIN, volume, allow_reschedule=False)
        volume.refresh()
        self.assertEqual(volume.status, "error")
        self.assertFalse(dead.driver.initialized)
        with self.assertRaisesRegex(exception.VolumeBackendAPIException, "does not answer"):
            dead.driver.delete_volume(volume)


if __name__ == "__main__":
    unittest.main(warnings="ignore")
