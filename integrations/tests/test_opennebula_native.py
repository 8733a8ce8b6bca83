"""The OpenNebula drivers attach disks as kernel devices of two hosts, in a cluster without a gateway."""

import os
import subprocess
import tempfile
import time
import unittest

from hypervisors import PROJECT, attached_hosts, hypervisors
from support import URL, api
from test_opennebula import MIB, Installation

DISK = "one-1-7-0"
NATIVE = f"transport = native\nproject = {PROJECT}"


class NativeTest(Installation):
    def setUp(self) -> None:
        self.guest = self.enterContext(hypervisors("kvm-a", "kvm-b"))
        self.start_front_end()
        super().setUp()
        self.configure(URL, NATIVE)

    def start_front_end(self) -> None:
        environment = os.environ | {"CAIRN_ATTACH_DIR": self.enterContext(tempfile.TemporaryDirectory(dir="/tmp"))}
        command = [os.environ["CAIRN_BIN"], "attach"]
        service = self.enterContext(subprocess.Popen([*command, "serve"], env=environment))
        self.addCleanup(service.terminate)
        while subprocess.run([*command, "status"], env=environment, capture_output=True, check=False).returncode:
            self.assertIsNone(service.poll())
            time.sleep(0.1)

    def device(self, host: str) -> str:
        return str((self.directory(host, 7) / "disk.0").readlink())

    def test_a_disk_grows_migrates_and_is_taken_from_a_host_that_hangs(self) -> None:
        file = self.image_file("image")
        subprocess.run(["qemu-io", "-c", f"write -q -P {ord('x')} 0 3", file], check=True)
        self.assertEqual(self.ds("cp", 1, PATH=file), "one-1 raw")
        self.assertEqual(attached_hosts("one-1"), [])
        self.vm(7, SOURCE="one-1", SIZE=16)
        for _ in range(2):
            self.tm("clone", "front:one-1", self.place("a", 7), 7)
        self.assertEqual(self.guest("get", self.device("a")), "xxx")
        self.tm("resize", self.place("a", 7), 32, 7)
        self.assertEqual(int(self.guest("blockdev", "--getsize64", self.device("a"))), 32 * MIB)
        self.tm("snap_create", self.place("a", 7), 0, 7)

        # An attached disk keeps its transport, whatever the setting says.
        self.configure(URL)
        self.tm("premigrate", "a", "c", self.directory("c", 7), 7, error="kvm-c")
        for ending, remaining in (("failmigrate", "kvm-a"), ("postmigrate", "kvm-b")):
            self.tm("premigrate", "a", "b", self.directory("b", 7), 7)
            self.guest("put", self.device("a"), ending)
            self.assertEqual(self.guest("get", self.device("b")), ending)
            self.tm(ending, "a", "b", self.directory("b", 7), 7)
            self.assertEqual(attached_hosts(DISK), [remaining])
        self.configure(URL, NATIVE)

        self.guest("put", self.device("b"), "last")
        self.guest("hold", self.device("b"))
        self.guest("signal", "kvm-b", "STOP")
        (self.root / "b/dead").touch()
        self.tm("mv", self.place("b", 7), self.place("a", 7), 7)
        self.guest("signal", "kvm-b", "CONT")
        self.assertEqual(self.guest("put_held", self.device("b"), "stale"), "refused")
        self.assertEqual(self.guest("get", self.device("a")), "last")

        self.tm("snap_revert", self.place("a", 7), 0, 7)
        self.assertEqual(self.guest("get", self.device("a")), "xxx")
        for _ in range(2):
            self.tm("delete", self.place("a", 7), 7)
        self.ds("rm", 1, SOURCE="one-1")
        self.assertEqual(list(self.directory("a", 7).iterdir()), [])
        self.assertEqual(api("GET", "/attachments")["items"], [])


if __name__ == "__main__":
    unittest.main(warnings="ignore")
