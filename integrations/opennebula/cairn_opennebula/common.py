"""What all actions share: the configuration, the connection, locks, and other programs."""

import configparser
import contextlib
import fcntl
import functools
import hashlib
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from xml.etree import ElementTree

from cairn_client import connect, volumes

MIB = 1 << 20
BASE_SNAPSHOT = "base"
"""The snapshot of an image from which disks are cloned. It is deleted when the image may change."""
OWNER_TAG = "opennebula.owner"
"""The installation that has created an image. Older releases did not set it."""


class DriverError(Exception):
    """An action failed; the message goes to OpenNebula."""


class Site:
    """One OpenNebula installation and its cluster."""

    def __init__(self) -> None:
        path = Path(os.environ.get("CAIRN_OPENNEBULA_CONFIG", "/etc/one/cairn.conf"))
        parser = configparser.ConfigParser(interpolation=None)
        try:
            parser.read_string(path.read_text())
            conf = parser["cairn"]
            urls, token = conf["api_urls"].replace(",", " ").split(), conf["api_token"]
            retries, self.multipath = conf.getint("api_retries", 5), conf.getboolean("multipath", False)
        except KeyError as error:
            raise DriverError(f"{path} lacks {error}") from None
        except (configparser.Error, ValueError):
            # These errors quote the line, which may hold a secret.
            raise DriverError(f"{path} has a malformed line or value") from None
        self.prefix = conf.get("prefix", "one")
        if not re.fullmatch(r"[a-z][a-z0-9]{0,15}", self.prefix):
            raise DriverError(f"{path}: prefix is a letter followed by up to 15 of a-z and 0-9")
        transport = conf.get("transport", "iscsi")
        if transport not in ("iscsi", "native"):
            raise DriverError(f"{path}: transport is either iscsi or native")
        self.is_native = transport == "native"
        self._owner = conf.get("owner")
        self.project = conf.get("project")
        self.chap_user, self.chap_secret = conf.get("chap_user"), conf.get("chap_secret", "")
        self.lock_dir = Path(conf.get("lock_dir", "/var/lock/one"))
        self.client = connect(urls, token, ca_file=conf.get("api_ca_file"), retries=retries)

    @functools.cached_property
    def owner(self) -> str:
        """What the front-ends of one zone have in common. The zones of a federation may share oned's key."""
        if self._owner:
            return self._owner
        zone = re.search(r"\bZONE_ID=([0-9]+)", oned_setting("FEDERATION"))
        key = (_oned_directory() / ".one/one_key").read_text().strip()
        return hashlib.sha256(f"cairn {zone[1] if zone else 0} {key}".encode()).hexdigest()[:16]

    def image(self, source: str) -> str:
        """Returns the name of an image's volume, after checking that it belongs to this installation."""
        if not re.fullmatch(rf"{self.prefix}-[0-9]+", source):
            raise DriverError(f"{source!r} is not an image of this driver; those are named {self.prefix}-ID")
        volume = volumes.find(self.client, source)
        owner = volume.tags.to_dict().get(OWNER_TAG) if volume else None
        if owner and owner != self.owner:
            raise self.foreign(source, owner)
        return source

    def foreign(self, volume: str, owner: str | None) -> DriverError:
        otherwise = f"set owner = {owner}" if owner else "delete it"
        return DriverError(
            f"the volume {volume} belongs to another installation of OpenNebula; set another prefix in cairn.conf, "
            f"or {otherwise} if it is this installation's"
        )

    @contextlib.contextmanager
    def lock(self, volume: str) -> Iterator[None]:
        """Keeps other actions on a volume waiting. All of them run on the leading front-end."""
        with (self.lock_dir / f"cairn-{volume}.lock").open("w") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            yield


def _oned_directory() -> Path:
    location = os.environ.get("ONE_LOCATION")
    return Path(location, "var") if location else Path("/var/lib/one")


def oned_setting(name: str) -> str:
    """Returns one of the settings that oned writes for its drivers."""
    path = _oned_directory() / "config"
    found = re.search(rf"^{name}\s*=\s*(\S+)", path.read_text(), re.MULTILINE)
    if not found:
        raise DriverError(f"{path} lacks {name}")
    return found[1]


def snapshot_name(snapshot_id: str) -> str:
    return f"snapshot-{number(snapshot_id)}"


def number(text: str) -> int:
    if not text.isdecimal():
        raise DriverError(f"expected a number from OpenNebula, got {text!r}")
    return int(text)


def parse_xml(text: str | bytes) -> ElementTree.Element:
    try:
        return ElementTree.fromstring(text)
    except ElementTree.ParseError as error:
        raise DriverError(f"the message from OpenNebula is not XML: {error}") from None


def run(*command: str | Path, stdin: str = "", timeout: float | None = None) -> str:
    """Runs a program and returns its output."""
    try:
        done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=timeout, check=False)
    except subprocess.TimeoutExpired:
        raise DriverError(f"{command[0]} did not finish within {timeout} s") from None
    if done.returncode != 0:
        raise DriverError(f"{command[0]} failed with status {done.returncode}: {done.stderr.strip()}")
    return done.stdout
