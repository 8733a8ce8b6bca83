"""One gateway of each protocol serves 2,000 volumes that are attached as Cinder attaches them."""

import os
import resource
import socket
import struct
import time
import unittest
from concurrent.futures import ThreadPoolExecutor

from cairn_client import connect, exports, subsystems
from support import URL, api, new_token

COUNT = int(os.environ.get("CAIRN_TEST_ATTACHMENTS", "2000"))
INITIATOR = "iqn.2026-01.org.example:compute"
HOST = "nqn.2026-01.org.example:compute"
SECTOR = bytes(512)


def receive(link, size):
    data = link.recv(size, socket.MSG_WAITALL) if size else b""
    assert len(data) == size, "the gateway closed the connection"
    return data


class IscsiSession:
    def __init__(self, export):
        address, _, port = export.portals[0].rpartition(":")
        self.links = [socket.create_connection((address, int(port)))]
        header, _ = self.exchange(0x43, 0x87, b"", f"InitiatorName={INITIATOR}\0TargetName={export.iqn}\0".encode())
        assert header[36:38] == bytes(2), "the login failed"

    def exchange(self, opcode, flags, fields, data=b""):
        link = self.links[0]
        link.sendall(struct.pack(">BB2xI40s", opcode, flags, len(data), fields) + data + bytes(-len(data) % 4))
        header = receive(link, 48)
        size = int.from_bytes(header[5:8], "big")
        return header, receive(link, size + -size % 4)[:size]

    def read(self):
        """The first commands get unit attentions."""
        read_10 = bytes.fromhex("28000000000000000100")
        for number in range(5):
            header, data = self.exchange(1, 0xC1, struct.pack(">H6xIII4x16s", 1, number, 512, number, read_10))
            if header[3] == 0:
                break
        return data


class NvmeController:
    """Connects as many I/O queues as a Linux host with 16 CPUs does."""

    FABRICS = 0x7F
    SET_FEATURES = 0x09
    READ = 0x02

    def __init__(self, export):
        self.export = export
        self.links = []
        controller = self.connect_queue(0xFFFF) & 0xFFFF
        self.send(self.FABRICS, 0, [0, 0x14, 0x00460001])
        self.result()
        self.send(self.SET_FEATURES, 0, [7, 15 * 0x10001])
        for _ in range((self.result() & 0xFFFF) + 1):
            self.connect_queue(controller)

    def connect_queue(self, controller):
        queue = len(self.links)
        self.links.append(socket.create_connection(self.export.portals[0]))
        self.links[-1].sendall(struct.pack("<BBBBI120x", 0, 0, 128, 0, 128))
        receive(self.links[-1], 128)
        data = struct.pack("<QQH238x256s256s256x", 1, 1, controller, self.export.nqn.encode(), HOST.encode())
        self.send(self.FABRICS, 1, [queue << 16, 31], data)
        return self.result()

    def send(self, opcode, namespace, dwords, data=b""):
        size = len(SECTOR) if opcode == self.READ else len(data)
        entry = struct.pack("<BBHI24xI3xB", opcode, 0x40, 0, namespace, size, 1 if data else 0x5A)
        entry += struct.pack("<6I", *(dwords + [0] * 6)[:6])
        self.links[-1].sendall(struct.pack("<BBBBI", 4, 0, 72, 72 if data else 0, 72 + len(data)) + entry + data)

    def result(self):
        result, status = struct.unpack("<8xI10xH", receive(self.links[-1], 24))
        assert status >> 1 == 0, f"status {status >> 1:#x}"
        return result

    def read(self):
        self.send(self.READ, 1, [])
        (size,) = struct.unpack("<4xI16x", receive(self.links[-1], 24))
        return receive(self.links[-1], size - 24)


class CapacityTest(unittest.TestCase):
    def attach_all(self, prefix, grant, initiator):
        _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
        client = connect(URL, new_token()[1])

        def export(index):
            api("POST", "/volumes", {"name": f"{prefix}-{index}", "size": 1 << 20})
            return grant(client, f"{prefix}-{index}")

        start = time.monotonic()
        with ThreadPoolExecutor(8) as pool:
            exported = list(pool.map(export, range(COUNT)))
        print(f"{prefix}: exported after {time.monotonic() - start:.0f} s", flush=True)
        attachments = [initiator(export) for export in exported]
        for attachment in attachments:
            self.assertEqual(attachment.read(), SECTOR)
            for link in attachment.links:
                self.addCleanup(link.close)
        print(f"{prefix}: read after {time.monotonic() - start:.0f} s", flush=True)

    def test_iscsi(self):
        self.attach_all("lun", lambda client, it: exports.grant(client, it, INITIATOR, None, chap=False), IscsiSession)

    def test_nvme(self):
        self.attach_all("namespace", lambda client, name: subsystems.grant(client, name, HOST), NvmeController)


if __name__ == "__main__":
    unittest.main(warnings="ignore")
