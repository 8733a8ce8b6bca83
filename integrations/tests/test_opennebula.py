"""The OpenNebula drivers against a real cluster, with stand-ins for OpenNebula and for the hosts' initiators."""

import base64
import contextlib
import io
import os
import re
import shutil
import subprocess
import sys
import tempfile
import unittest
import uuid
from pathlib import Path
from unittest import mock

from cairn_opennebula.datastore import Datastore
from cairn_opennebula.main import install, main
from support import CHAP_SECRET, DEAD_URL, URL, api, names, new_chap_user, new_token, qemu_io

STAND_INS = Path(__file__).absolute().with_name("opennebula")
GUIDE = Path(__file__).absolute().parents[2] / "docs/guide/opennebula.md"
MIB = 1 << 20
IMAGE_TAGS = {"cairn.sector-size", "opennebula.owner"}


def deploy_id(vm_id: int) -> str:
    """OpenNebula knows a domain by its UUID."""
    return str(uuid.UUID(int=vm_id))


def elements(**fields):
    return "".join(f"<{key}><![CDATA[{value}]]></{key}>" for key, value in fields.items())


class Installation(unittest.TestCase):
    def setUp(self):
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory())).resolve()
        environment = {"PATH": f"{STAND_INS}:{os.environ['PATH']}", "FAKE_ROOT": str(self.root)}
        environment["CAIRN_OPENNEBULA_CONFIG"] = str(self.root / "cairn.conf")
        environment["ONE_LOCATION"] = str(self.root)
        self.enterContext(mock.patch.dict(os.environ, environment))
        for directory in ("a/etc/iscsi", "b/etc/iscsi", "c/etc/iscsi", "remotes/datastore", "public", "var/.one"):
            (self.root / directory).mkdir(parents=True)
        for host in "abc":
            (self.root / host / "etc/iscsi/initiatorname.iscsi").write_text(f"InitiatorName=iqn.2026-01.org.x:{host}\n")
        shutil.copy(STAND_INS / "downloader.sh", self.root / "remotes/datastore")
        program = self.root / "cairn-opennebula"
        program.write_text(f"#!{sys.executable}\nfrom cairn_opennebula.main import main\nraise SystemExit(main())\n")
        program.chmod(0o755)
        install(program, self.root / "remotes")
        (self.token_id, self.token), self.chap_user = new_token(), new_chap_user()
        self.configure(URL)
        self.become("first")
        self.before = names("/volumes"), names("/iscsi/targets")

    def tearDown(self):
        self.assertEqual((names("/volumes"), names("/iscsi/targets")), self.before)

    def configure(self, url, extra=""):
        text = f"[cairn]\napi_urls = {url}\napi_token = {self.token}\napi_retries = 0\nlock_dir = {self.root}\n"
        (self.root / "cairn.conf").write_text(f"{text}chap_user={self.chap_user}\nchap_secret={CHAP_SECRET}\n{extra}")

    def become(self, key: str, *sources: str, zone: int = 0) -> None:
        """Makes the following calls those of the installation with this key and these images."""
        (self.root / "var/.one/one_key").write_text(f"{key}\n")
        federation = f"MASTER_ONED=,MODE=STANDALONE,SERVER_ID=-1,ZONE_ID={zone}"
        (self.root / "var/config").write_text(f"FEDERATION={federation}\nSCRIPTS_REMOTE_DIR={STAND_INS}\n")
        images = "".join(f"<IMAGE>{elements(SOURCE=it)}</IMAGE>" for it in sources)
        (self.root / "images.xml").write_text(f"<IMAGE_POOL>{images}</IMAGE_POOL>")

    def call(self, action, arguments, stdin="", error=None):
        """Runs an action in this process, which saves the start of an interpreter."""
        link, out, err = self.root / "remotes" / action, io.StringIO(), io.StringIO()
        self.assertTrue(link.is_symlink())
        streams = mock.patch.multiple(sys, argv=[str(link), *map(str, arguments)], stdin=io.StringIO(stdin))
        with streams, contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
            status = main()
        self.assertEqual(status, 1 if error else 0, err.getvalue())
        self.assertIn(error or "", err.getvalue())
        for secret in (self.token, CHAP_SECRET):
            self.assertNotIn(secret, out.getvalue() + err.getvalue())
        return out.getvalue().strip()

    def message(self, **image):
        store = elements(RESTRICTED_DIRS="/", SAFE_DIRS=self.root / "public", STAGING_DIR=self.root)
        body = f"<IMAGE>{elements(**image)}</IMAGE><DATASTORE><TEMPLATE>{store}</TEMPLATE></DATASTORE>"
        return base64.b64encode(f"<DS_DRIVER_ACTION_DATA>{body}</DS_DRIVER_ACTION_DATA>".encode()).decode()

    def ds(self, action, image_id, error=None, **image):
        return self.call(f"datastore/cairn/{action}", [image_id], self.message(ID=image_id, **image), error)

    def tm(self, action, *arguments, error=None):
        self.call(f"tm/cairn/{action}", [*arguments, 100], error=error)

    def vm(self, vm_id, state=3, **disk):
        disks = f"<DISK>{elements(DISK_ID=0, TM_MAD='cairn', **disk)}</DISK><DISK>{elements(DISK_ID=1)}</DISK>"
        head = elements(LCM_STATE=state, DEPLOY_ID=deploy_id(vm_id))
        (self.root / f"vm-{vm_id}.xml").write_text(f"<VM>{head}<TEMPLATE>{disks}</TEMPLATE></VM>")

    def directory(self, host, vm_id):
        return self.root / host / f"datastores/0/{vm_id}"

    def place(self, host, vm_id):
        return f"{host}:{self.directory(host, vm_id)}/disk.0"

    def target(self, host, vm_id):
        """The portal and the target behind the link that the hypervisor opens."""
        return (self.directory(host, vm_id) / "disk.0").read_text().split()

    def can(self, host, target, *commands):
        return qemu_io(*target, f"iqn.2026-01.org.x:{host}", self.chap_user, CHAP_SECRET, *commands)

    def image_file(self, name, *options):
        path = self.root / "public" / name
        subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", *options, path, "8M"], check=True)
        return path


class GuideTest(unittest.TestCase):
    def test_live_snapshots_are_enabled_for_emulated_machines_too(self) -> None:
        """OpenNebula refuses one unless the pair of the host's VM_MAD and the disk's TM_MAD is listed."""
        pairs = re.findall(r"`([^`]+)`\sto\s`LIVE_DISK_SNAPSHOTS`", GUIDE.read_text())
        self.assertEqual(" ".join(pairs).split(), ["kvm-cairn", "qemu-cairn"])


class DriversTest(Installation):
    def test_a_machine_gets_a_clone_that_migrates_and_is_saved(self):
        file = self.image_file("image")
        subprocess.run(["qemu-io", "-c", "write -q -P 1 0 1M", file], check=True)
        self.assertEqual(self.ds("cp", 1, PATH=file), "one-1 raw")
        self.vm(7, SOURCE="one-1", SIZE=16)
        for _ in range(2):
            self.tm("clone", "front:one-1", self.place("a", 7), 7)
        volume, target = api("GET", "/volumes/one-1-7-0"), self.target("a", 7)
        self.assertEqual((volume["parent"], volume["size"]), ("one-1@base", 16 * MIB))
        self.assertEqual(volume["tags"], {"cairn.sector-size": "512", "vm": "one-7"})
        self.assertTrue(self.can("a", target, "read -P 1 0 1M", "write -P 2 0 4k"))
        self.assertFalse(self.can("b", target, "read 0 4k"))

        def hosts():
            return [it[-1] for it in api("GET", "/iscsi/targets/one-1-7-0")["allow"]]

        # An attached disk keeps its transport, whatever the setting says.
        self.configure(URL, "transport = native")
        for ending, remaining in (("failmigrate", "a"), ("postmigrate", "b")):
            self.tm("premigrate", "a", "b", self.directory("b", 7), 7)
            self.assertEqual(hosts(), ["a", "b"])
            self.tm(ending, "a", "b", self.directory("b", 7), 7)
            self.assertEqual(hosts(), [remaining])
        self.configure(URL)
        self.assertTrue(self.can("b", self.target("b", 7), "read -P 2 0 4k"))
        self.tm("resize", self.place("b", 7), 32, 7)
        (self.root / "b/domains").write_text(f"{deploy_id(7)} one-7\n")
        self.tm("snap_create_live", self.place("b", 7), 0, 7)
        calls = [f"rescan {target[1]}", f"domfsfreeze {deploy_id(7)}", f"domfsthaw {deploy_id(7)}"]
        self.assertEqual((self.root / "b/calls").read_text().splitlines(), calls)
        self.assertTrue(self.can("b", target, "write -P 3 0 4k", "write 31M 4k"))

        (self.root / "b/dead").touch()
        self.tm("mv", self.place("b", 7), self.place("a", 7), 7)
        self.assertFalse(self.can("b", target, "read 0 4k"))
        self.assertEqual(self.ds("mkfs", 2, FORMAT="save_as"), "one-2")
        self.tm("cpds", self.place("a", 7), "one-2", -1, 7)
        self.tm("snap_revert", self.place("a", 7), 0, 7)
        self.assertTrue(self.can("a", self.target("a", 7), "read -P 2 0 4k"))
        self.tm("snap_delete", self.place("a", 7), 0, 7)
        self.assertEqual(names("/volumes/one-1-7-0/snapshots"), set())
        self.vm(7, state=30, SOURCE="one-1", SIZE=32)
        self.tm("mv", self.place("a", 7), self.place("front", 7), 7)
        self.assertEqual(names("/iscsi/targets"), self.before[1])
        for _ in range(2):
            self.tm("delete", self.place("front", 7), 7)
            self.ds("rm", 1, SOURCE="one-1")

        self.vm(8, SOURCE="one-2", SIZE=32)
        self.tm("ln", "front:one-2", self.place("a", 8), 8)
        self.assertTrue(self.can("a", self.target("a", 8), "read -P 3 0 4k", "read -P 1 4k 4k"))
        self.tm("delete", self.place("a", 8), 8)
        self.ds("rm", 2, SOURCE="one-2")

    def machine_with_three_disks(self, vm_id):
        """Starts a machine on host a. Its first disk is not Cairn's. Returns its XML and the volumes of the others."""
        disks = [elements(DISK_ID=0, TM_MAD="local")]
        for disk_id, persistent in ((1, "NO"), (2, "YES")):
            image = self.ds("mkfs", vm_id + disk_id, SIZE=8)
            disks.append(elements(DISK_ID=disk_id, TM_MAD="cairn", SOURCE=image, SIZE=8, PERSISTENT=persistent))
        template = "".join(f"<DISK>{it}</DISK>" for it in disks)
        vm = f"<VM>{elements(LCM_STATE=4, DEPLOY_ID=f'one-{vm_id}')}<TEMPLATE>{template}</TEMPLATE></VM>"
        (self.root / f"vm-{vm_id}.xml").write_text(vm)
        for disk_id in (1, 2):
            self.tm("ln", "front:image", f"a:{self.directory('a', vm_id)}/disk.{disk_id}", vm_id)
        return vm, [f"one-{vm_id + 1}-{vm_id}-1", f"one-{vm_id + 2}"]

    def remove_machine(self, host, vm_id):
        for disk_id in (1, 2):
            self.tm("delete", f"{host}:{self.directory(host, vm_id)}/disk.{disk_id}", vm_id)
            self.assertLessEqual(set(api("GET", f"/volumes/one-{vm_id + disk_id}")["tags"]), IMAGE_TAGS)
            self.ds("rm", vm_id + disk_id, SOURCE=f"one-{vm_id + disk_id}")
        self.assertEqual(list(self.root.glob("?/dev/sd*")), [], "no host is logged in")

    def assert_attached(self, disks, hosts):
        """Checks that exactly these hosts are admitted to each disk, and logged in to it."""
        for name in disks:
            target = api("GET", f"/iscsi/targets/{name}")
            self.assertEqual("".join(sorted(it[-1] for it in target["allow"])), hosts)
            sessions = self.root.glob(f"?/dev/disk/by-path/*{target['iqn']}-lun-1")
            self.assertEqual("".join(sorted(it.relative_to(self.root).parts[0] for it in sessions)), hosts)

    def test_a_migration_that_a_system_driver_abandons_is_cleaned_up_by_the_next_action(self):
        _, disks = self.machine_with_three_disks(20)
        (self.root / "remotes/tm/local").mkdir()

        def step(action, old, new, error=None):
            self.call(f"tm/local/../cairn/{action}", [old, new, self.directory(new, 20), 20, 0, "local"], error=error)

        (self.root / f"b/refuses-{disks[1]}").touch()
        step("premigrate", "a", "b", error="cannot log in")
        self.assert_attached(disks, "a")
        (self.root / f"b/refuses-{disks[1]}").unlink()
        step("premigrate", "a", "b")
        self.assert_attached(disks, "ab")
        device = (self.directory("b", 20) / "disk.1").resolve()
        device.write_text("a device with the size of the first attempt")
        step("premigrate", "a", "b")
        self.assertTrue(self.can("b", device.read_text().split(), "read 0 4k"))
        step("premigrate", "a", "c")
        self.assert_attached(disks, "ac")
        step("postmigrate", "a", "c")
        self.assert_attached(disks, "c")

        # The template is larger than a pipe's buffer, and writing it must not fail.
        command = [self.root / "remotes/tm/local/../cairn/premigrate", "c", "b", self.directory("b", 20), "20", "0"]
        with subprocess.Popen(command, stdin=subprocess.PIPE) as process:
            process.stdin.write(b"A" * MIB)
        self.assertEqual(process.returncode, 0)
        self.assert_attached(disks, "bc")
        self.remove_machine("c", 20)

    def test_the_migrate_action_prepares_every_disk_and_undoes_a_failed_attempt(self):
        vm, disks = self.machine_with_three_disks(30)

        def migrate(old, new, vm=vm, error=None):
            text = f"<DATA>{elements(DISK_TARGET_PATH=self.directory(new, 30))}{vm}</DATA>"
            arguments = ["one-30", new, old, 30, old]
            self.call("vmm/kvm/migrate_cairn", arguments, base64.b64encode(text.encode()).decode(), error)

        (self.root / "a/domains").write_text("one-30\n")
        (self.root / "b/dead").touch()
        migrate("a", "b", error="No route to host")
        (self.root / "b/dead").rename(self.root / "b/fails-before")
        migrate("a", "b", error="failed on a with status 1")
        self.assert_attached(disks, "a")
        (self.root / "b/fails-before").unlink()
        migrate("a", "b")
        self.assertEqual((self.root / "b/domains").read_text(), "one-30\n")
        self.assert_attached(disks, "b")

        (self.root / "c/fails-after").touch()
        migrate("b", "c", error="failed on b with status 1")
        migrate("b", "c", error="runs on c already")
        (self.root / "c/dead").touch()
        self.call("tm/cairn/failmigrate", ["b", "c", self.directory("c", 30), 30, 0], error="may run on c")
        (self.root / "c/dead").unlink()
        self.assert_attached(disks, "bc")
        self.remove_machine("c", 30)
        (self.root / "cairn.conf").unlink()
        migrate("c", "a", vm="<VM/>")
        self.assertEqual((self.root / "a/domains").read_text(), "one-30\n", "other machines need nothing of Cairn")

    def test_a_persistent_image_keeps_its_data_and_its_snapshots(self):
        self.assertEqual(self.ds("mkfs", 3, FORMAT="raw", SIZE=8, FS="ext4"), "one-3")
        for vm_id in (9, 10):
            self.vm(vm_id, SOURCE="one-3", SIZE=8, PERSISTENT="YES")
        self.tm("ln", "front:one-3", self.place("a", 9), 9)
        self.tm("ln", "front:one-3", self.place("b", 10), 10, error="another machine has")
        self.tm("delete", self.place("b", 10), 10)
        for snapshot in range(3):
            self.assertTrue(self.can("a", self.target("a", 9), f"write -P {snapshot + 1} 4M 4k"))
            self.tm("snap_create", self.place("a", 9), snapshot, 9)
        self.tm("mvds", self.place("a", 9), "one-3", 9)
        self.assertEqual(set(api("GET", "/volumes/one-3")["tags"]), IMAGE_TAGS)
        self.ds("snap_delete", 3, SOURCE="one-3", TARGET_SNAPSHOT=2)
        self.ds("snap_revert", 3, SOURCE="one-3", TARGET_SNAPSHOT=2, error="not_found")
        self.ds("snap_revert", 3, SOURCE="one-3", TARGET_SNAPSHOT=0)
        self.assertEqual(self.ds("clone", 4, PATH="one-3"), "one-4 raw")
        self.ds("snap_flatten", 3, SOURCE="one-3", TARGET_SNAPSHOT=1)
        self.assertEqual(names("/volumes/one-3/snapshots"), set())
        for image, pattern in ((3, 2), (4, 1)):
            self.vm(11, SOURCE=f"one-{image}", SIZE=8, PERSISTENT="YES")
            self.tm("ln", f"front:one-{image}", self.place("b", 11), 11)
            # Byte 1080 starts the magic number of ext4.
            self.assertTrue(self.can("b", self.target("b", 11), f"read -P {pattern} 4M 4k", "read -P 0x53 1080 1"))
            self.tm("mvds", self.place("b", 11), f"one-{image}", 11)
            self.ds("rm", image, SOURCE=f"one-{image}")

    def test_bad_input_is_reported_and_leaves_nothing_behind(self):
        plain = self.image_file("plain")
        self.ds("cp", 5, PATH=self.image_file("overlay", "-F", "qcow2", "-b", plain), error="another file")
        (self.root / "public/link").symlink_to(self.root / "cairn.conf")
        self.ds("cp", 5, PATH=self.root / "public/link", error="restricted directory")
        self.ds("mkfs", 5, SIZE=8, FS="ext4; true", error="must be one of")
        self.ds("rm", 5, SOURCE="demo", error="not an image of this driver")
        self.ds("clone", 5, PATH="one-99", error="not_found")
        self.call("datastore/cairn/rm", [5], "bm8gWE1M", error="not XML")
        self.call("tm/cairn/mv", ["a:/x"], error="missing")
        self.vm(12, SOURCE="one-99", SIZE=8)
        self.tm("clone", "front:one-99", self.place("a", 12), 12, error="not_found")
        self.tm("delete", self.place("a", 12), 12)
        self.tm("delete", f"a:{self.directory('a', 12)}", 12, error="only image datastores")

        api("PATCH", f"/iscsi/accounts/{self.chap_user}", {"secret": "a-different-secret"})
        self.ds("cp", 5, PATH=plain, error="qemu-img failed")
        self.configure(DEAD_URL)
        self.ds("monitor", 0, error="does not answer")
        self.configure(URL, extra="transport = nfs")
        self.ds("monitor", 0, error="either iscsi or native")
        self.configure(URL, extra=self.token)
        self.ds("monitor", 0, error="malformed")
        self.configure(URL)
        api("DELETE", f"/tokens/{self.token_id}")
        self.ds("mkfs", 5, SIZE=8, error="unauthenticated")

    def test_a_second_installation_gets_neither_the_prefix_nor_the_disks_of_the_first(self) -> None:
        self.ds("mkfs", 40, SIZE=8)
        self.vm(41, SOURCE="one-40", SIZE=8)
        self.tm("clone", "front:one-40", self.place("a", 41), 41)
        self.tm("cpds", self.place("a", 41), self.ds("mkfs", 42, FORMAT="save_as"), -1, 41)
        owner = api("GET", "/volumes/one-40")["tags"]["opennebula.owner"]
        refusal = f"set another prefix in cairn.conf, or set owner = {owner}"
        for key, zone in (("second", 0), ("first", 100)):
            self.become(key, "one-40", zone=zone)
            self.ds("mkfs", 43, SIZE=8, error=refusal)
            for image in (40, 42):
                self.ds("rm", image, SOURCE=f"one-{image}", error=refusal)
            self.tm("delete", self.place("a", 41), 41, error=refusal)
        self.assertEqual(names("/volumes") - self.before[0], {"one-40", "one-40-41-0", "one-42"})
        self.configure(URL, "prefix = ne")
        self.ds("rm", 40, SOURCE=self.ds("mkfs", 40, SIZE=8))
        self.configure(URL, f"owner = {owner}")
        self.tm("delete", self.place("a", 41), 41)
        for image in (40, 42):
            self.ds("rm", image, SOURCE=f"one-{image}")

    def test_installations_keep_the_images_that_they_had_before_there_were_owners(self) -> None:
        for image in (50, 51):
            api("POST", "/volumes", {"name": f"one-{image}", "size": 8 * MIB})
        self.become("new")
        self.ds("mkfs", 52, SIZE=8, error="belongs to another installation")
        for key, image in (("first", 50), ("second", 51)):
            self.become(key, f"one-{image}")
            self.ds("clone", image + 2, PATH=f"one-{image}")
        for key, image in (("first", 50), ("second", 51)):
            self.become(key)
            for it in (image, image + 2):
                self.ds("rm", it, SOURCE=f"one-{it}")

    def test_an_import_that_loses_its_name_to_another_installation_deletes_nothing(self) -> None:
        theirs = {"name": "one-60", "size": 8 * MIB, "tags": {"opennebula.owner": "second"}}

        def download(_: Datastore, file: Path) -> None:
            api("POST", "/volumes", theirs)
            file.write_bytes(bytes(8 * MIB))

        with mock.patch.object(Datastore, "_download", download):
            self.ds("cp", 60, error="belongs to another installation")
        self.assertIn("one-60", names("/volumes"))
        api("DELETE", "/volumes/one-60")

    def test_of_two_processes_that_create_one_image_the_second_fails_and_deletes_nothing(self):
        command = [self.root / "remotes/datastore/cairn/mkfs", self.message(ID=6, SIZE=8), "6"]
        both = [subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) for _ in range(2)]
        self.assertEqual(sorted((it.communicate()[0], it.returncode) for it in both), [(b"", 1), (b"one-6\n", 0)])
        self.assertIn("one-6", names("/volumes"))
        self.assertRegex(self.ds("monitor", 0), r"^USED_MB=\d+\nFREE_MB=[1-9]\d*\nTOTAL_MB=[1-9]\d*$")
        self.ds("rm", 6, SOURCE="one-6")


if __name__ == "__main__":
    unittest.main(warnings="ignore")
