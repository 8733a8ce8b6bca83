"""QEMU migrates an emulated machine from one mount to the other and back, while the machine writes to its disk."""

import atexit
import json
import socket
import struct
import subprocess
import tempfile

from common import A, B, eventually, put

FIRST, SECTORS = 2048, 128
# A boot sector that counts from 1. It writes number N to sector FIRST + N * SECTORS % 65536, which is in another qcow2
# cluster each time, and then to sector 1.
BOOT = bytes.fromhex(
    "31c0 8ed8 8ed0 bc007c"  # xor ax, ax; mov ds, ax; mov ss, ax; mov sp, 0x7c00
    "66a1 0080 6640 66a3 0080"  # again: mov eax, [0x8000]; inc eax; mov [0x8000], eax
    "c1e0 07 660f b7c0"  # shl ax, 7; movzx eax, ax
    "6605 0008 0000 e80b00"  # add eax, 2048; call write
    "66b8 0100 0000 e80200"  # mov eax, 1; call write
    "ebdb"  # jmp again
    "66a3 087e"  # write: mov [0x7e08], eax
    "66c7 06 007e 1000 0100"  # mov dword [0x7e00], 0x10010: a packet of 16 bytes, for one sector
    "66c7 06 047e 0080 0000"  # mov dword [0x7e04], 0x8000
    "be007e b80043 b280 cd13"  # mov si, 0x7e00; mov ax, 0x4300; mov dl, 0x80; int 0x13
    "72fe c3"  # jc $; ret
).ljust(510, b"\0") + b"\x55\xaa"
scratch = tempfile.TemporaryDirectory()


class Machine:
    def __init__(self, mount, cache, *options):
        ours, theirs = socket.socketpair()
        command = ["qemu-system-x86_64", "-nodefaults", "-display", "none", "-m", "32", *options]
        command += ["-drive", f"file={mount}/disk,format=qcow2,if=virtio,cache={cache}"]
        command += ["-chardev", f"socket,id=qmp,fd={theirs.fileno()}", "-mon", "qmp,mode=control"]
        self.process = subprocess.Popen(command, pass_fds=[theirs.fileno()])
        atexit.register(self.process.kill)
        theirs.close()
        self.monitor = ours.makefile("rw")
        self.call("qmp_capabilities")

    def call(self, command, **arguments):
        print(json.dumps({"execute": command, "arguments": arguments}), file=self.monitor, flush=True)
        while "return" not in (answer := json.loads(self.monitor.readline())):
            assert "error" not in answer, answer
        return answer["return"]

    def writes(self):
        stats = self.call("query-blockstats")[0]["stats"]
        assert stats["failed_wr_operations"] == 0
        return stats["wr_operations"]

    def has_migrated(self):
        state = self.call("query-migrate")
        assert state["status"] != "failed", state
        return state["status"] == "completed"

    def end(self):
        self.call("quit")
        assert self.process.wait() == 0


def migrate(source, mount, cache):
    address = f"unix:{scratch.name}/migration"
    target = Machine(mount, cache, "-incoming", address)
    source.call("migrate", uri=address)
    eventually(source.has_migrated)
    eventually(lambda: target.writes() > 40)
    source.end()
    before = target.writes()
    eventually(lambda: target.writes() > before + 40)
    return target


put(f"{scratch.name}/raw", BOOT)
for cache in ("none", "writeback"):
    subprocess.run(["qemu-img", "convert", "-f", "raw", "-O", "qcow2", f"{scratch.name}/raw", f"{A}/disk"], check=True)
    subprocess.run(["qemu-img", "resize", "-q", f"{A}/disk", "64M"], check=True)
    machine = Machine(A, cache)
    eventually(lambda: machine.writes() > 40)
    # The image locks keep a second writer out.
    second = subprocess.run(["qemu-io", "-c", "write 0 512", f"{B}/disk"], capture_output=True, text=True)
    assert second.returncode != 0 and "lock" in second.stderr, second
    machine = migrate(migrate(machine, B, cache), A, cache)
    machine.end()

    subprocess.run(["qemu-img", "check", "-q", f"{B}/disk"], check=True)
    subprocess.run(["qemu-img", "convert", "-O", "raw", f"{B}/disk", f"{scratch.name}/result"], check=True)
    with open(f"{scratch.name}/result", "rb") as result:
        data = result.read()
    (last,) = struct.unpack_from("<I", data, 512)
    assert last >= 100, last
    # The machine may have overwritten the oldest number before it ended.
    for number in range(max(1, last - 65536 // SECTORS + 2), last + 1):
        found = struct.unpack_from("<I", data, (FIRST + number * SECTORS % 65536) * 512)
        assert found == (number,), (cache, number, found, last)
