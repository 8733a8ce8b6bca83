"""A guest with one virtio-blk queue, which sends the same requests again and again over vhost-user."""

import mmap
import os
import random
import select
import socket
import struct
from pathlib import Path

QUEUE_SIZE = 256
DEPTH_MAX = 32
REQUEST_SIZE_MAX = 1 << 20
# Guest addresses.
AVAILABLE, USED, HEADERS, STATUSES, DATA = 0x1000, 0x2000, 0x3000, 0x4000, 0x10000
MEMORY_SIZE = DATA + DEPTH_MAX * REQUEST_SIZE_MAX
NEXT, WRITABLE = 1, 2
# VIRTIO_F_VERSION_1 and VIRTIO_BLK_F_FLUSH. Without the latter, each write would be durable.
FEATURES = 1 << 32 | 1 << 9
SET_FEATURES, SET_OWNER, SET_MEM_TABLE, SET_VRING_NUM, SET_VRING_ADDR, SET_VRING_BASE = 2, 3, 5, 8, 9, 10
SET_VRING_KICK, SET_VRING_CALL = 12, 13
ANSWER_SECONDS_MAX = 120


class Guest:
    def __init__(self, path: Path, disk_size: int) -> None:
        self.disk_size = disk_size
        self.random = random.Random(1)
        self.next_available = self.next_used = 0
        memory = os.memfd_create("guest")
        os.ftruncate(memory, MEMORY_SIZE)
        self.memory = mmap.mmap(memory, MEMORY_SIZE)
        self.memory[DATA:] = self.random.randbytes(MEMORY_SIZE - DATA)
        self.kick, self.call = os.eventfd(0), os.eventfd(0)
        self.socket = socket.socket(socket.AF_UNIX)
        self.socket.connect(str(path))
        self.send(SET_OWNER, b"")
        self.send(SET_FEATURES, struct.pack("<Q", FEATURES))
        self.send(SET_MEM_TABLE, struct.pack("<5Q", 1, 0, MEMORY_SIZE, 0, 0), memory)
        self.send(SET_VRING_NUM, struct.pack("<2I", 0, QUEUE_SIZE))
        self.send(SET_VRING_BASE, struct.pack("<2I", 0, 0))
        self.send(SET_VRING_ADDR, struct.pack("<2I4Q", 0, 0, 0, USED, AVAILABLE, 0))
        self.send(SET_VRING_CALL, struct.pack("<Q", 0), self.call)
        self.send(SET_VRING_KICK, struct.pack("<Q", 0), self.kick)

    def send(self, request: int, body: bytes, *descriptors: int) -> None:
        socket.send_fds(self.socket, [struct.pack("<3I", request, 1, len(body)) + body], descriptors)

    def run(self, is_write: bool, size: int, depth: int, count: int, is_sequential: bool = False) -> None:
        """Keeps `depth` requests in flight until `count` have succeeded."""
        places = self.disk_size // size
        offsets = [size * (at % places if is_sequential else self.random.randrange(places)) for at in range(count)]
        offsets.reverse()
        free = list(range(depth))
        while offsets or len(free) < depth:
            if free and offsets:
                while free and offsets:
                    self.add(free.pop(), is_write, offsets.pop(), size)
                # A struct would be written byte by byte.
                memoryview(self.memory).cast("H")[AVAILABLE // 2 + 1] = self.next_available
                os.eventfd_write(self.kick, 1)
            free += self.wait()

    def add(self, tag: int, is_write: bool, offset: int, size: int) -> None:
        head = 3 * tag
        struct.pack_into("<2Q", self.memory, HEADERS + 16 * tag, is_write, offset // 512)
        buffers = [
            (HEADERS + 16 * tag, 16, NEXT, head + 1),
            (DATA + tag * REQUEST_SIZE_MAX, size, NEXT if is_write else NEXT | WRITABLE, head + 2),
            (STATUSES + tag, 1, WRITABLE, 0),
        ]
        for index, descriptor in enumerate(buffers, head):
            struct.pack_into("<QI2H", self.memory, 16 * index, *descriptor)
        struct.pack_into("<H", self.memory, AVAILABLE + 4 + 2 * (self.next_available % QUEUE_SIZE), head)
        self.next_available = (self.next_available + 1) % 0x10000

    def wait(self) -> list[int]:
        """The tags of the requests that have completed by the next interrupt."""
        if not select.select([self.call], [], [], ANSWER_SECONDS_MAX)[0]:
            raise TimeoutError("the disk does not answer")
        os.eventfd_read(self.call)
        end = memoryview(self.memory).cast("H")[USED // 2 + 1]
        tags = []
        while self.next_used != end:
            tag = struct.unpack_from("<I", self.memory, USED + 4 + 8 * (self.next_used % QUEUE_SIZE))[0] // 3
            if self.memory[STATUSES + tag] != 0:
                raise OSError("a request has failed")
            tags.append(tag)
            self.next_used = (self.next_used + 1) % 0x10000
        return tags
