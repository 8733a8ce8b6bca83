"""Set-id bits, file capabilities and trusted attributes in a directory, as on a local file system. Needs root."""

import ctypes
import mmap
import os
import stat
import struct
import sys
import traceback

os.chdir(sys.argv[1])
os.chmod(".", 0o755)
libc = ctypes.CDLL(None, use_errno=True)
NET_RAW = struct.pack("<5I", 0x02000001, 1 << 13, 0, 0, 0)
CAP_FSETID, CAP_SYS_ADMIN = 4, 21


def in_child(become, work):
    pid = os.fork()
    if pid == 0:
        try:
            become()
            work()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    assert os.waitpid(pid, 0)[1] == 0


def root():
    pass


def user():
    os.setgid(1234)
    os.setuid(1234)


def limited_root():
    """Root as in a container."""
    header, sets = (ctypes.c_uint32 * 2)(0x20080522, 0), (ctypes.c_uint32 * 6)()
    assert libc.capget(header, sets) == 0
    sets[0] &= ~(1 << CAP_FSETID | 1 << CAP_SYS_ADMIN)
    assert libc.capset(header, sets) == 0


def fallocate(mode):
    def change(name):
        assert libc.fallocate(os.open(name, os.O_WRONLY), mode, ctypes.c_long(0), ctypes.c_long(16384)) == 0

    return change


def cached_mode(name):
    """The mode that execve(2) would use: statx(2) for the mode alone does not refresh it."""
    buffer = ctypes.create_string_buffer(256)
    assert libc.statx(-100, name.encode(), 0, 2, buffer) == 0
    return stat.S_IMODE(struct.unpack_from("<H", buffer, 28)[0])


CHANGES = {
    "write": lambda name: os.write(os.open(name, os.O_WRONLY), b"x"),
    "direct": lambda name: os.write(os.open(name, os.O_WRONLY | os.O_DIRECT), mmap.mmap(-1, 4096)),
    "copy": lambda name: os.copy_file_range(os.open("source", os.O_RDONLY), os.open(name, os.O_WRONLY), 4096),
    "truncate": lambda name: os.truncate(name, 1),
    "open-truncate": lambda name: os.open(name, os.O_WRONLY | os.O_TRUNC),
    "allocate": fallocate(0),
    "punch": fallocate(3),
}


def make(name, mode):
    with open(name, "wb") as file:
        file.write(b"d" * 8192)
    os.chmod(name, mode)


make("source", 0o644)
for how, change in CHANGES.items():
    for who, mode in [(user, 0o777), (limited_root, 0o777), (root, 0o6777)]:
        name = f"{how}-{who.__name__}"
        make(name, 0o6777)
        in_child(who, lambda: change(name))
        assert any(cached_mode(name) == mode or os.sched_yield() for _ in range(100_000)), name
        assert stat.S_IMODE(os.stat(name).st_mode) == mode, name

        name += "-capability"
        make(name, 0o777)
        os.setxattr(name, "security.capability", NET_RAW)
        in_child(who, lambda: change(name))
        assert os.listxattr(name) == [], name


def expect_names(names):
    assert sorted(os.listxattr("source")) == names
    assert libc.listxattr(b"source", None, 0) == sum(len(name) + 1 for name in names)


os.setxattr("source", "trusted.secret", b"1")
os.setxattr("source", "user.public", b"1")
expect_names(["trusted.secret", "user.public"])
for who in [user, limited_root]:
    in_child(who, lambda: expect_names(["user.public"]))
