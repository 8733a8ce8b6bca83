"""The datastore driver. An action gets a message on standard input, and returns its answer to OpenNebula."""

import base64
import binascii
import contextlib
import json
import re
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from cairn_client import CairnError, attachments, exports, pages, unwrap, volumes
from cairn_client.generated.api.cluster import get_cluster
from cairn_client.generated.api.volumes import list_volumes
from cairn_client.generated.models import NewVolume, NewVolumeTags

from .common import BASE_SNAPSHOT, MIB, OWNER_TAG, DriverError, Site, number, parse_xml, run, snapshot_name

ACTIONS = ("clone", "cp", "mkfs", "monitor", "rm", "snap_delete", "snap_flatten", "snap_revert")
# VMDK is missing because its descriptors can name any file of the front-end.
IMAGE_FORMATS = ("raw", "qcow2", "vdi", "vhdx", "vpc")
FILE_SYSTEMS = ("ext2", "ext3", "ext4", "xfs")
ALWAYS_RESTRICTED = ("/var/lib/one", "/etc/one")
FRONT_END_INITIATOR = "iqn.2026-01.local.cairn:opennebula-front-end"


class Datastore:
    def __init__(self, site: Site, message: str, drivers: Path) -> None:
        """`drivers` is OpenNebula's directory of datastore drivers."""
        self._site, self._client, self._drivers = site, site.client, drivers
        try:
            self._message = parse_xml(base64.b64decode(message))
        except binascii.Error as error:
            raise DriverError(f"the message from OpenNebula is not Base64: {error}") from None

    def monitor(self) -> str:
        cluster = unwrap(get_cluster.sync(client=self._client))
        total, free = cluster.allocatable_capacity // MIB, cluster.allocatable // MIB
        return f"USED_MB={max(total - free, 0)}\nFREE_MB={free}\nTOTAL_MB={total}"

    def cp(self) -> str:
        with self._new_image() as name, self._staging() as staging:
            file = staging / "image"
            self._download(file)
            info = json.loads(run("qemu-img", "info", "--output=json", file))
            if info["format"] not in IMAGE_FORMATS:
                raise DriverError(f"the image is {info['format']}; convert it to one of {', '.join(IMAGE_FORMATS)}")
            if "backing-filename" in info or "data-file" in info.get("format-specific", {}).get("data", {}):
                raise DriverError("the image refers to another file; convert it to a stand-alone image")
            volumes.create(self._client, self._new_volume(name, size=-(-info["virtual-size"] // MIB) * MIB))
            self._upload(file, info["format"], name)
        return f"{name} raw"

    def mkfs(self) -> str:
        file_system = self._field("IMAGE/FS")
        if file_system and file_system not in FILE_SYSTEMS:
            raise DriverError(f"FS is {file_system!r}, but must be one of {', '.join(FILE_SYSTEMS)}")
        with self._new_image() as name:
            # For a saved disk, the transfer driver creates the volume.
            if self._field("IMAGE/FORMAT") == "save_as":
                return name
            size = number(self._field("IMAGE/SIZE")) * MIB
            volumes.create(self._client, self._new_volume(name, size=size))
            if file_system:
                with self._staging() as staging, (staging / "image").open("wb") as file:
                    file.truncate(size)
                    run("sh", "-c", 'PATH=$PATH:/usr/sbin:/sbin exec "$@"', "sh", f"mkfs.{file_system}", file.name)
                    self._upload(Path(file.name), "raw", name)
        return name

    def clone(self) -> str:
        with self._new_image() as name:
            volumes.clone(self._client, self._site.image(self._field("IMAGE/PATH")), self._new_volume(name))
        return f"{name} raw"

    def rm(self) -> None:
        if self._field("IMAGE/SOURCE"):
            with self._image() as name:
                exports.withdraw(self._client, name)
                volumes.remove(self._client, name)

    def snap_delete(self) -> None:
        with self._image() as name:
            volumes.remove_snapshot(self._client, name, self._snapshot())

    def snap_revert(self) -> None:
        with self._image() as name:
            self._revert(name)

    def snap_flatten(self) -> None:
        with self._image() as name:
            self._revert(name)
            # The chosen snapshot goes last, so that an interrupted action can be repeated.
            for snapshot in sorted(volumes.snapshot_names(self._client, name), key=lambda it: it == self._snapshot()):
                volumes.remove_snapshot(self._client, name, snapshot)

    def _field(self, path: str) -> str:
        return self._message.findtext(path, "").strip()

    def _snapshot(self) -> str:
        return snapshot_name(self._field("IMAGE/TARGET_SNAPSHOT"))

    def _revert(self, name: str) -> None:
        volumes.remove_snapshot(self._client, name, BASE_SNAPSHOT)
        volumes.roll_back(self._client, name, self._snapshot())

    @contextlib.contextmanager
    def _image(self) -> Iterator[str]:
        name = self._site.image(self._field("IMAGE/SOURCE"))
        with self._site.lock(name):
            yield name

    @contextlib.contextmanager
    def _new_image(self) -> Iterator[str]:
        """Yields an unused name. OpenNebula does not learn it if the action fails, so the volume is then deleted."""
        name = f"{self._site.prefix}-{number(self._field('IMAGE/ID'))}"
        self._check_prefix()
        with self._site.lock(name):
            if volumes.find(self._client, name):
                raise DriverError(f"the volume {name} exists already; does another installation use this prefix?")
            try:
                yield name
            except Exception as error:
                try:
                    # Another installation may have taken the name meanwhile.
                    self._site.image(name)
                    exports.withdraw(self._client, name, force=True)
                    attachments.withdraw(self._client, name)
                    volumes.remove(self._client, name)
                except CairnError:
                    raise DriverError(f"{error}; delete the volume {name} if it exists") from None
                raise

    def _check_prefix(self) -> None:
        """A prefix is free, or in use by this installation. Two that have shared one before their upgrade go on."""
        start = f"{self._site.prefix}-"
        found = pages(lambda cursor: list_volumes.sync(client=self._client, search=start, cursor=cursor))
        owners = {it.name: it.tags.to_dict().get(OWNER_TAG) for it in found if re.fullmatch(f"{start}[0-9]+", it.name)}
        if not owners or self._site.owner in owners.values():
            return
        if None in owners.values():
            sources = parse_xml(run("oneimage", "list", "--xml")).iterfind("IMAGE/SOURCE")
            if any(it.text in owners and not owners[it.text] for it in sources):
                return
        raise self._site.foreign(*next(iter(owners.items())))

    def _new_volume(self, name: str, **source: Any) -> NewVolume:
        template = self._field("DATASTORE/TEMPLATE/CAIRN_TEMPLATE") or None
        tags = NewVolumeTags.from_dict({OWNER_TAG: self._site.owner})
        return NewVolume(name=name, template=template, tags=tags, **source)

    @contextlib.contextmanager
    def _staging(self) -> Iterator[Path]:
        parent = self._field("DATASTORE/TEMPLATE/STAGING_DIR") or "/var/tmp"
        with tempfile.TemporaryDirectory(prefix="cairn-", dir=parent) as path:
            yield Path(path)

    def _download(self, file: Path) -> None:
        source = self._field("IMAGE/PATH")
        if not source.startswith(("http://", "https://")):
            if not source.startswith("/"):
                raise DriverError(f"PATH is {source!r}, but must be an absolute path or an HTTP or HTTPS URL")
            source = str(self._permitted(Path(source).resolve()))
        options = []
        for option, path in (("--md5", "IMAGE/TEMPLATE/MD5"), ("--sha1", "IMAGE/TEMPLATE/SHA1")):
            options += [option, self._field(path)] if self._field(path) else []
        if limit := self._field("DATASTORE/TEMPLATE/LIMIT_TRANSFER_BW"):
            options += ["--limit", limit]
        if self._field("DATASTORE/TEMPLATE/NO_DECOMPRESS").upper() == "YES":
            options.append("--nodecomp")
        run(self._drivers / "downloader.sh", *options, source, file)
        if not file.is_file() or file.is_symlink():
            raise DriverError(f"{source} is not a disk image")

    def _permitted(self, path: Path) -> Path:
        safe = self._field("DATASTORE/TEMPLATE/SAFE_DIRS").split()
        restricted = [*ALWAYS_RESTRICTED, str(Path.home()), *self._field("DATASTORE/TEMPLATE/RESTRICTED_DIRS").split()]
        is_safe, is_restricted = (any(path.is_relative_to(Path(it).resolve()) for it in d) for d in (safe, restricted))
        if is_restricted and not is_safe:
            raise DriverError(f"{path} is in a restricted directory; see SAFE_DIRS of the datastore")
        return path

    def _upload(self, file: Path, image_format: str, name: str) -> None:
        command = ["qemu-img", "convert", "-n", "-W", "-t", "writethrough", "--target-is-zero", "--target-image-opts"]
        if self._site.is_native:
            # A socket keeps the front-end's kernel from reading the partitions of a user's image.
            with attachments.nbd_socket(self._client, name, socket.gethostname(), project=self._site.project) as path:
                target = f"driver=nbd,server.type=unix,server.path={path},export={name}"
                run(*command, "-f", image_format, file, target)
            return
        export = exports.grant(self._client, name, FRONT_END_INITIATOR, self._site.chap_user, chap=False)
        target = f"driver=iscsi,transport=tcp,portal={export.portals[0]},target={export.iqn},lun={exports.LUN}"
        target += f",initiator-name={FRONT_END_INITIATOR}"
        if self._site.chap_user:
            target += f",user={self._site.chap_user},password-secret=chap"
            command += ["--object", "secret,id=chap,file=/dev/stdin"]
        run(*command, "-f", image_format, file, target, stdin=self._site.chap_secret)
        exports.withdraw(self._client, name, force=True)
