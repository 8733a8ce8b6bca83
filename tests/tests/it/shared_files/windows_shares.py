"""Two Samba servers share a directory, each on its own mount, and show its snapshots as previous versions."""

import contextlib
import os
import re
import socket
import subprocess
import sys
import tempfile

from common import A, B, eventually, finish, get, put, start
from recipes import recipe, run

PORTS = [int(port) for port in sys.argv[3:]]
DIRECTORIES = ("private dir", "lock directory", "state directory", "cache directory", "pid directory", "ncalrpc dir")
GLOBAL = """[global]
interfaces = 127.0.0.1
bind interfaces only = yes
disable netbios = yes
load printers = no
map to guest = bad user
guest account = root
guest ok = yes
"""


def listens(server, port):
    assert server.poll() is None, get(f"{port}/log")
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextlib.contextmanager
def serve(mount, port):
    state = os.path.abspath(str(port))
    os.mkdir(state)
    settings = f"smb ports = {port}\nlog file = {state}/log\n" + "".join(f"{key} = {state}\n" for key in DIRECTORIES)
    put(f"{state}/smb.conf", (GLOBAL + settings + recipe("[office]", mount)).encode())
    with subprocess.Popen(["smbd", "-F", "-l", state, "-s", f"{state}/smb.conf"], stdin=subprocess.DEVNULL) as server:
        try:
            eventually(lambda: listens(server, port))
            yield
        finally:
            server.terminate()


def smb(port, command):
    return run("smbclient", "//127.0.0.1/office", "-N", "-p", str(port), "-s", f"{port}/smb.conf", "-c", command)


def upload(port, name, data):
    put(f"copy{os.getpid()}", data)
    smb(port, f"put copy{os.getpid()} {name}")


def download(port, name):
    smb(port, f"get {name} copy{os.getpid()}")
    return get(f"copy{os.getpid()}")


def exchange(writer, reader):
    for number in range(10):
        data = os.urandom(5**number)
        upload(writer, f"from{writer}", data)
        assert download(reader, f"from{writer}") == data, number


os.makedirs(f"{A}/office/reports")
put(f"{A}/office/reports/may", b"deleted")
put(f"{A}/office/reports/june", b"draft")
run(*[f"{A}/office" if word == "/office" else word for word in recipe("policy create", A).split()])
run("cairn", "policy", "run", "office")
run("cairn", "policy", "delete", "office")
with tempfile.TemporaryDirectory() as scratch, contextlib.chdir(scratch), serve(A, PORTS[0]), serve(B, PORTS[1]):
    finish(start(exchange, *PORTS), start(exchange, *reversed(PORTS)))
    upload(PORTS[0], "reports/june", b"final")
    smb(PORTS[1], "del reports/may")
    for port in PORTS:
        version = min(re.findall(r"@GMT-[\d.-]+", smb(port, "allinfo reports/june")))
        assert download(port, "reports/june") == b"final"
        assert download(port, f"{version}/reports/june") == b"draft"
        assert download(port, f"{version}/reports/may") == b"deleted"
