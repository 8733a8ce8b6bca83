"""The Cinder driver against a real cluster, with stand-ins for Cinder. `test_cinder_manager` uses the real one."""

import importlib
import sys
import unittest
import uuid
from types import SimpleNamespace
from unittest import mock

from support import CHAP_SECRET, DEAD_URL, URL, api, cinder_io, names, new_chap_user, new_token


class BackendError(Exception):
    def __init__(self, data):
        super().__init__(data)


class InvalidReference(Exception):
    def __init__(self, existing_ref, reason):
        super().__init__(reason)


class Busy(Exception):
    def __init__(self, volume_name):
        super().__init__(volume_name)


class VolumeDriver:
    def __init__(self, configuration):
        self.configuration, self.host, self.cluster_name = configuration, "node@cairn", None


cinder = mock.MagicMock()
cinder.volume.driver.VolumeDriver = VolumeDriver
cinder.exception.VolumeBackendAPIException = BackendError
cinder.exception.ManageExistingInvalidReference = InvalidReference
cinder.exception.VolumeIsBusy = Busy
cinder.volume.volume_utils.paginate_entries_list = lambda entries: entries
cinder.coordination.synchronized = lambda name: lambda function: function
sys.modules.update({"cinder": cinder, "cinder.volume": cinder.volume, "oslo_config": cinder, "oslo_log": cinder})
CairnDriver = importlib.import_module("cairn_cinder.driver").CairnDriver


def new_driver(url, protocol="iscsi"):
    settings = {"cairn_api_urls": [url], "cairn_api_token": new_token()[1], "cairn_api_retries": 0}
    chap = {"use_chap_auth": True, "chap_username": new_chap_user(), "chap_password": CHAP_SECRET}
    driver = CairnDriver(mock.Mock(cairn_api_ca_file=None, cairn_protocol=protocol, **settings, **chap))
    driver.do_setup(None)
    return driver


def new_volume(name, size):
    return SimpleNamespace(
        id=name, name=name, name_id=name, size=size, project_id="project", volume_type_id=None, multiattach=False
    )


class DriverTest(unittest.TestCase):
    def test_data_is_read_back_from_a_clone(self):
        driver, host = new_driver(URL), {"initiator": "iqn.2026-01.org.example:host"}
        attachments = cinder.objects.VolumeAttachmentList.get_all_by_volume_id
        attachments.return_value = [SimpleNamespace(connector=host, instance_uuid="instance", created_at=0)]
        origin, clone = new_volume("origin", 1), new_volume("clone", 2)
        driver.check_for_setup_error()
        driver.create_volume(origin)
        self.assertTrue(cinder_io(driver.initialize_connection(origin, host)["data"], host, "write -P 7 0 64k"))
        self.assertEqual(api("GET", "/volumes/cinder-origin")["tags"]["vm"], "instance")
        driver.create_cloned_volume(clone, origin)
        data = driver.initialize_connection(clone, host)["data"]
        self.assertTrue(cinder_io(data, host, "read -P 7 0 64k", "read -P 0 1536M 64k"))
        self.assertFalse(cinder_io(data, {"initiator": "iqn.2026-01.org.example:other"}, "read 0 512"))
        for volume in (origin, clone):
            driver.terminate_connection(volume, host)
            self.assertNotIn(f"cinder-{volume.id}", names("/iscsi/targets"))
            driver.delete_volume(volume)
            self.assertNotIn(f"cinder-{volume.id}", names("/volumes"))
        with self.assertRaisesRegex(BackendError, "not_found"):
            driver.initialize_connection(origin, host)

    def test_a_volume_is_managed_transferred_and_unmanaged(self):
        driver, volume = new_driver(URL), new_volume("managed", 1)
        api("POST", "/volumes", {"name": "existing", "size": 4096, "tags": {"vm": "foreign"}})
        with self.assertRaisesRegex(InvalidReference, "another platform"):
            driver.manage_existing(volume, {"source-name": "existing"})
        api("POST", "/volumes", {"name": "one-9001", "size": 4096})
        with self.assertRaisesRegex(InvalidReference, "OpenNebula"):
            driver.manage_existing(volume, {"source-name": "one-9001"})
        api("DELETE", "/volumes/one-9001")
        api("PATCH", "/volumes/existing", {"tags": {"vm": None}})
        driver.manage_existing(volume, {"source-name": "existing"})
        driver.accept_transfer(None, volume, "user", "heir")
        found = api("GET", "/volumes/cinder-managed")
        self.assertEqual((found["size"], found["tags"]), (1 << 30, {"cinder.project": "heir"}))
        driver.update_provider_info([volume], [])
        self.assertEqual(api("GET", "/volumes/cinder-managed")["tags"], {"cinder.project": "project"})
        driver.unmanage(volume)
        self.assertEqual(api("GET", "/volumes/cinder-managed")["tags"], {})
        api("DELETE", "/volumes/cinder-managed")

    def test_the_volumes_of_another_installation_are_neither_listed_nor_managed(self) -> None:
        driver, other = new_driver(URL), new_driver(URL)
        ours, theirs, wanted = (new_volume(name, 1) for name in ("ours", "theirs", "wanted"))
        for owner, volume in ((driver, ours), (other, theirs)):
            owner.create_volume(volume)
            self.addCleanup(owner.delete_volume, volume)
            owner.create_snapshot(SimpleNamespace(id=volume.id, volume=volume))
        cinder.objects.VolumeList.get_all.return_value = [ours]

        def listed() -> set[str]:
            entries = driver.get_manageable_volumes([ours]) + driver.get_manageable_snapshots([])
            return {name for it in entries if (name := it["reference"]["source-name"]).endswith(("ours", "theirs"))}

        self.assertEqual(listed(), {"cinder-ours", "snapshot-ours"})
        before = api("GET", "/volumes/cinder-theirs")
        for reference in ({"source-name": "cinder-theirs"}, {"source-id": before["id"]}):
            with self.assertRaisesRegex(InvalidReference, "manages it already"):
                driver.manage_existing(wanted, reference)
        with self.assertRaisesRegex(InvalidReference, "no such snapshot"):
            driver.manage_existing_snapshot(SimpleNamespace(id="new", volume=ours), {"source-name": "snapshot-theirs"})
        driver.delete_volume(wanted)
        self.assertEqual(api("GET", "/volumes/cinder-theirs")["tags"], before["tags"])
        self.assertEqual(names("/volumes/cinder-theirs/snapshots"), {"snapshot-theirs"})
        other.unmanage(theirs)
        self.assertEqual(listed(), {"cinder-ours", "snapshot-ours", "cinder-theirs"})

    def test_a_volume_in_the_trash_does_not_count_against_the_over_subscription(self) -> None:
        driver, volume = new_driver(URL), new_volume("trashed", 100)

        def provisioned() -> float:
            driver._update_volume_stats()
            return driver._stats["provisioned_capacity_gb"]

        before = provisioned()
        driver.create_volume(volume)
        self.assertAlmostEqual(provisioned(), before + 100)
        driver.delete_volume(volume)
        self.assertIn("cinder-trashed", names("/trash"))
        self.assertEqual(provisioned(), before)

    def test_a_subsystem_admits_the_attached_hosts(self):
        driver, volume = new_driver(URL, "nvme-tcp"), new_volume("nvme", 1)
        cinder.objects.VolumeAttachmentList.get_all_by_volume_id.return_value = []
        hosts = [{"nqn": f"nqn.2026-01.org.example:{name}"} for name in "ab"]
        with self.assertRaisesRegex(BackendError, "no NVMe/TCP secret"):
            driver.check_for_setup_error()
        driver.create_volume(volume)
        nqns = {driver.initialize_connection(volume, host)["data"]["target_nqn"] for host in hosts * 2}
        self.assertEqual(driver.initialize_connection(volume, hosts[0])["data"]["ns_id"], "1", "os-brick needs text")
        driver.terminate_connection(volume, hosts[0])
        found = api("GET", "/nvme/subsystems/cinder-nvme")
        self.assertEqual(({found["nqn"]}, found["hosts"], found["running"]), (nqns, [hosts[1]["nqn"]], True))
        with self.assertRaises(Busy):
            driver.delete_volume(volume)
        driver.terminate_connection(volume, hosts[1])
        self.assertNotIn("cinder-nvme", names("/nvme/subsystems"))
        driver.delete_volume(volume)

    def test_a_group_snapshot_has_all_members_or_none(self):
        driver = new_driver(URL)
        snapshots = [SimpleNamespace(id=name, volume=new_volume(name, 1)) for name in ("data", "log")]
        driver.create_volume(snapshots[0].volume)
        with self.assertRaisesRegex(BackendError, "not_found"):
            driver.create_group_snapshot(None, None, snapshots)
        self.assertEqual(names("/volumes/cinder-data/snapshots"), set())
        driver.create_volume(snapshots[1].volume)
        driver.create_group_snapshot(None, None, snapshots)
        for snapshot in snapshots:
            self.assertEqual(names(f"/volumes/cinder-{snapshot.id}/snapshots"), {f"snapshot-{snapshot.id}"})
            driver.delete_volume(snapshot.volume)

    def test_an_unreachable_api_is_an_error_of_cinder(self):
        with self.assertRaisesRegex(BackendError, "does not answer"):
            new_driver(DEAD_URL).create_volume(new_volume("never", 1))


class OverlapTest(unittest.TestCase):
    """Cinder changes the row of an attachment only after the driver has returned."""

    def setUp(self):
        self.driver = new_driver(URL, "nvme-tcp")
        self.volume = new_volume("overlap", 1)
        self.rows = []
        cinder.objects.VolumeAttachmentList.get_all_by_volume_id.return_value = self.rows
        self.driver.create_volume(self.volume)

    def tearDown(self):
        self.rows.clear()
        self.driver.delete_volume(self.volume)

    def reserve(self):
        self.rows.append(SimpleNamespace(id=str(uuid.uuid4()), connector=None, instance_uuid="vm", created_at=0))
        return self.rows[-1]

    def begin_attach(self, host, device):
        row = self.reserve()
        row.sent = {"nqn": f"nqn.2026-01.org.example:{host}", "mountpoint": device}
        self.driver.initialize_connection(self.volume, row.sent)
        return row

    def attach(self, host, device):
        row = self.begin_attach(host, device)
        row.connector = row.sent
        return row

    def detach(self, row):
        self.driver.terminate_connection(self.volume, row.sent)
        return self.admitted()

    def admitted(self):
        if "cinder-overlap" not in names("/nvme/subsystems"):
            return []
        return [nqn.rpartition(":")[2] for nqn in api("GET", "/nvme/subsystems/cinder-overlap")["hosts"]]

    def test_the_second_of_two_detaches_removes_the_host(self):
        first = self.attach("a", "vdb")
        second = self.attach("a", "vdc")
        self.assertEqual([self.detach(row) for row in (first, first, second)], [["a"], ["a"], []])
        self.assertEqual(set(api("GET", "/volumes/cinder-overlap")["tags"]), {"cairn.sector-size", "cinder.project"})

    def test_an_attach_in_progress_keeps_only_its_own_host(self):
        on_a = self.attach("a", "vdb")
        on_b = self.attach("b", "vdb")
        self.reserve()
        new = self.begin_attach("a", "vdc")
        self.assertEqual([self.detach(on_a), self.detach(on_b)], [["a", "b"], ["a"]])
        new.connector = new.sent
        self.assertEqual(self.detach(new), [])

    def test_either_of_two_first_attaches_keeps_the_host_when_the_other_ends(self):
        for order in (list, reversed):
            self.rows.clear()
            quick, slow = order([self.begin_attach("a", "vdb"), self.begin_attach("a", "vdc")])
            quick.connector = quick.sent
            self.assertEqual(self.detach(quick), ["a"])
            slow.connector = slow.sent
            self.assertEqual(self.detach(slow), [])

    def test_equal_connectors_keep_their_host_until_the_rows_are_gone(self):
        first = self.attach("a", "vdb")
        second = self.attach("a", "vdb")
        self.assertEqual([self.detach(first), self.detach(second)], [["a"], ["a"]])
        self.rows.clear()
        restarted = new_driver(URL, "nvme-tcp")
        restarted.update_provider_info([self.volume], [])
        restarted._update_volume_stats()
        self.assertEqual(self.admitted(), [])


if __name__ == "__main__":
    unittest.main(warnings="ignore")
