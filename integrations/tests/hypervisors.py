"""Hosts with attachment services and kernel devices, all in the machine of `tests/guest`, which `CAIRN_VMLAB` names."""

import contextlib
import os
import shlex
import socket
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

from support import CACHE_SHARE, QUICKSTART, api

WAIT_SECONDS_MAX = 600
PROJECT = "cloud"


@contextlib.contextmanager
def hypervisors(*hosts: str) -> Iterator[Callable[..., str]]:
    """Yields a function that runs a program or a function of `hypervisors.sh` there, and returns its output."""
    assert api("POST", "/projects", {"name": PROJECT})["name"] == PROJECT
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(WAIT_SECONDS_MAX)
        script = f"/share{Path(__file__).resolve().with_suffix('.sh')}"
        words = [script, str(listener.getsockname()[1]), os.environ["CAIRN_BIN"], str(QUICKSTART / "etc")]
        commands = f"{CACHE_SHARE} && CAIRN_CLUSTER=quickstart {shlex.join(words)}"
        guest = [os.environ["CAIRN_VMLAB"], "--share", "/", "--", commands]
        with subprocess.Popen(guest), listener.accept()[0] as connection, connection.makefile("rw") as stream:

            def run(*command: str) -> str:
                print(shlex.join(command), file=stream, flush=True)
                status, _, output = stream.readline().partition(" ")
                assert status == "0", f"{command} failed with status {status}: {output}"
                return output.strip()

            for host in hosts:
                run("boot", host, PROJECT)
            yield run


def attached_hosts(volume: str) -> list[str]:
    """The hosts that the cluster lists for a volume."""
    return sorted(item["host"] for item in api("GET", "/attachments")["items"] if item["volume"] == volume)
