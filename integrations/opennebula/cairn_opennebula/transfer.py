"""The transfer driver. Each action takes the arguments that OpenNebula gives to the script of the same name."""

import contextlib
import re
import shlex
import sys
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath
from xml.etree.ElementTree import Element

from cairn_client import CairnError, attachments, exports, ignoring, volumes
from cairn_client.generated.models import NewVolume, NewVolumeTags

from .common import BASE_SNAPSHOT, MIB, OWNER_TAG, DriverError, Site, number, parse_xml, run, snapshot_name

ACTIONS = (
    *("clone", "cpds", "delete", "ln", "mv", "mvds", "resize"),
    *("failmigrate", "postmigrate", "premigrate"),
    *("snap_create", "snap_create_live", "snap_delete", "snap_revert"),
)
DRIVER_NAME = "cairn"
HOST_SECONDS_MAX = 180
MIGRATION_TAGS = ("opennebula.old-host", "opennebula.new-host")
"""The hosts of a live migration, until it is known to have ended. OpenNebula does not report every end."""
# Values of LCM_STATE: EPILOG_STOP and EPILOG_UNDEPLOY; PROLOG_RESUME, PROLOG_UNDEPLOY and PROLOG_MIGRATE_UNKNOWN; and
# the failure state of each.
LEAVING_ALL_HOSTS = ("10", "30", "41", "42")
WITHOUT_SOURCE_HOST = ("9", "31", "60", "49", "50", "61")


@dataclass(frozen=True)
class Disk:
    """A disk of a virtual machine, on one host."""

    host: str
    link: str
    """The path at which the hypervisor expects the device."""
    image: str
    volume: str
    """The image itself if that is persistent, and otherwise a clone."""
    size: int
    vm: Element
    vm_tag: str


class Transfer:
    def __init__(self, site: Site) -> None:
        self._site, self._client = site, site.client

    def clone(self, _source: str, place: str, vm_id: str, *_: str) -> None:
        with self._disk(place, vm_id) as disk:
            if disk.volume == disk.image:
                if not self._is_free_for(disk):
                    raise DriverError(f"another machine has {disk.image}, as the volume's tag {volumes.VM_TAG} shows")
                volumes.remove_snapshot(self._client, disk.image, BASE_SNAPSHOT)
                volumes.tag(self._client, disk.volume, {volumes.VM_TAG: disk.vm_tag})
            else:
                volumes.snapshot(self._client, disk.image, BASE_SNAPSHOT)
                new = self._like_image(disk.volume, disk.image)
                new.snapshot = f"{disk.image}@{BASE_SNAPSHOT}"
                new.tags = NewVolumeTags.from_dict({volumes.VM_TAG: disk.vm_tag})
                volumes.create(self._client, new)
            volumes.grow(self._client, disk.volume, disk.size)
            self._attach(disk, exclusive=True)

    # OpenNebula also links read-only images, to any number of machines. Each of those gets a clone too.
    ln = clone

    def delete(self, place: str, vm_id: str, *_: str) -> None:
        with self._disk(place, vm_id) as disk:
            if disk.volume != disk.image:
                self._release(disk)
                volumes.remove(self._client, disk.volume)
            # A repeated request must not take a persistent image from the machine that has it by now.
            elif self._is_free_for(disk):
                self._release(disk)
                with ignoring("not_found"):
                    volumes.tag(self._client, disk.volume, {volumes.VM_TAG: None})

    def mvds(self, place: str, _source: str, vm_id: str, *_: str) -> None:
        self.delete(place, vm_id)

    def mv(self, old_place: str, new_place: str, vm_id: str, *_: str) -> None:
        with self._disk(new_place, vm_id) as disk:
            state = disk.vm.findtext("LCM_STATE")
            old_host = old_place.partition(":")[0]
            self._forget_migration(disk.volume, old_host, disk.host)
            if state not in WITHOUT_SOURCE_HOST:
                self._log_out(old_host, disk.volume)
            if state in LEAVING_ALL_HOSTS:
                self._withdraw(disk.volume)
            else:
                self._log_out(disk.host, disk.volume)
                self._attach(disk, exclusive=True)

    def premigrate(self, old_host: str, new_host: str, directory: str, vm_id: str, *_: str) -> None:
        disks = list(self._disks(new_host, directory, vm_id))
        if old_host == new_host or not disks:
            return
        if _runs_machine(disks[0]):
            raise DriverError(f"VM {vm_id} runs on {new_host} already")
        try:
            for disk in disks:
                with self._site.lock(disk.volume):
                    self._admit(disk, old_host)
        except (CairnError, DriverError):
            # No system driver calls `failmigrate`.
            with _optional(f"{new_host} may still have access"):
                self._keep_only(old_host, new_host, directory, vm_id)
            raise

    def postmigrate(self, old_host: str, new_host: str, directory: str, vm_id: str, *_: str) -> None:
        if old_host != new_host:
            self._keep_only(new_host, old_host, directory, vm_id)

    def failmigrate(self, old_host: str, new_host: str, directory: str, vm_id: str, *_: str) -> None:
        disk = next(self._disks(new_host, directory, vm_id), None)
        if old_host == new_host or not disk:
            return
        # A migration can be reported as failed after the machine has moved.
        has_moved = _runs_machine(disk)
        if has_moved or (has_moved is None and not _runs_machine(replace(disk, host=old_host))):
            raise DriverError(f"VM {vm_id} may run on {new_host}, which therefore keeps its disks")
        self._keep_only(old_host, new_host, directory, vm_id)

    def cpds(self, place: str, image: str, snapshot_id: str, vm_id: str, *_: str) -> None:
        with self._disk(place, vm_id) as disk:
            new = self._like_image(self._site.image(image), disk.image)
            new.tags = NewVolumeTags.from_dict({OWNER_TAG: self._site.owner})
            if snapshot_id == "-1":
                volumes.clone(self._client, disk.volume, new)
            else:
                new.snapshot = f"{disk.volume}@{snapshot_name(snapshot_id)}"
                volumes.create(self._client, new)

    def resize(self, place: str, size_mib: str, vm_id: str, *_: str) -> None:
        with self._disk(place, vm_id) as disk:
            attachments.grow(self._client, disk.volume, number(size_mib) * MIB)
            if export := exports.find(self._client, disk.volume):
                _on_host(disk.host, "rescan", export.iqn)

    def snap_create(self, place: str, snapshot_id: str, vm_id: str, *_: str) -> None:
        with self._disk(place, vm_id) as disk:
            volumes.snapshot(self._client, disk.volume, snapshot_name(snapshot_id))

    def snap_create_live(self, place: str, snapshot_id: str, vm_id: str, *_: str) -> None:
        with self._disk(place, vm_id) as disk:
            domain = disk.vm.findtext("DEPLOY_ID", "")
            try:
                with _optional("the snapshot is only crash-consistent"):
                    _on_host(disk.host, "freeze", domain)
                volumes.snapshot(self._client, disk.volume, snapshot_name(snapshot_id))
            finally:
                # Also after a failed freeze, which may have frozen some of the file systems.
                with _optional("the guest was not thawed"):
                    _on_host(disk.host, "thaw", domain)

    def snap_delete(self, place: str, snapshot_id: str, vm_id: str, *_: str) -> None:
        with self._disk(place, vm_id) as disk:
            volumes.remove_snapshot(self._client, disk.volume, snapshot_name(snapshot_id))

    def snap_revert(self, place: str, snapshot_id: str, vm_id: str, *_: str) -> None:
        with self._disk(place, vm_id) as disk:
            snapshot = snapshot_name(snapshot_id)
            self._forget_migration(disk.volume, disk.host)
            if export := exports.find(self._client, disk.volume):
                _on_host(disk.host, "detach", export.iqn)
            try:
                self._withdraw(disk.volume)
                volumes.roll_back(self._client, disk.volume, snapshot)
            finally:
                # OpenNebula reverts only disks of machines that are powered off or suspended, and so have a host.
                self._attach(disk, exclusive=True)

    @contextlib.contextmanager
    def _disk(self, place: str, vm_id: str) -> Iterator[Disk]:
        """Locks the disk at `HOST:DIRECTORY/disk.ID`."""
        host, _, path = place.partition(":")
        link = PurePosixPath(path)
        disk = next((it for it in self._disks(host, str(link.parent), vm_id) if it.link == str(link)), None)
        if not disk:
            raise DriverError(f"{place} is not a Cairn disk of VM {vm_id}; the driver serves only image datastores")
        with self._site.lock(disk.volume):
            yield disk

    def _disks(self, host: str, directory: str, vm_id: str) -> Iterator[Disk]:
        vm = parse_xml(run("onevm", "show", "--xml", str(number(vm_id))))
        for disk in vm.iterfind("TEMPLATE/DISK"):
            if disk.findtext("TM_MAD") == DRIVER_NAME:
                image, disk_id = self._site.image(disk.findtext("SOURCE", "")), number(disk.findtext("DISK_ID", ""))
                volume = image if disk.findtext("PERSISTENT") == "YES" else f"{image}-{vm_id}-{disk_id}"
                link, size = str(PurePosixPath(directory, f"disk.{disk_id}")), number(disk.findtext("SIZE", "0")) * MIB
                yield Disk(host, link, image, volume, size, vm, f"{self._site.prefix}-{vm_id}")

    def _admit(self, disk: Disk, old_host: str) -> None:
        """Gives the new host of a migration a disk, and takes it from the host of an earlier attempt."""
        if self._forget_migration(disk.volume, old_host, disk.host):
            self._fence_others(replace(disk, host=old_host))
        volumes.tag(self._client, disk.volume, dict(zip(MIGRATION_TAGS, (old_host, disk.host), strict=True)))
        # A session from an earlier attempt may have been cut off, or show the size from before a resize.
        self._log_out(disk.host, disk.volume)
        self._attach(disk, exclusive=False)

    def _keep_only(self, host: str, other_host: str, directory: str, vm_id: str) -> None:
        """Ends a migration with the machine on `host`. A disk that fails does not hold up the others."""
        errors = []
        for disk in self._disks(host, directory, vm_id):
            try:
                with self._site.lock(disk.volume):
                    self._log_out(other_host, disk.volume)
                    self._fence_others(disk)
                    self._forget_migration(disk.volume, host, other_host)
            except (CairnError, DriverError) as error:
                errors.append(f"{disk.volume}: {error}")
        if errors:
            raise DriverError("; ".join(errors))

    def _forget_migration(self, name: str, *spared: str) -> bool:
        """Logs out the hosts of the last migration, if its end was not reported. Returns whether there was one."""
        volume = volumes.find(self._client, name)
        hosts = [host for key, host in (volume.tags.to_dict() if volume else {}).items() if key in MIGRATION_TAGS]
        for host in hosts:
            if host not in spared:
                self._log_out(host, name)
        if hosts:
            volumes.tag(self._client, name, dict.fromkeys(MIGRATION_TAGS))
        return bool(hosts)

    def _like_image(self, name: str, image: str) -> NewVolume:
        """A clone takes the placement of its origin, but gets limits only from a template."""
        return NewVolume(name=name, template=volumes.get(self._client, image).template)

    def _is_free_for(self, disk: Disk) -> bool:
        volume = volumes.find(self._client, disk.volume)
        return not volume or volume.tags.to_dict().get(volumes.VM_TAG) in (None, disk.vm_tag)

    def _grant(self, disk: Disk, *, exclusive: bool) -> exports.Export:
        initiator = _on_host(disk.host, "initiator").strip()
        # A host logs in with the account in its iscsid.conf, so it could not use a generated one.
        user = self._site.chap_user
        return exports.grant(self._client, disk.volume, initiator, user, exclusive=exclusive, chap=False)

    def _is_native(self, volume: str) -> bool:
        """A disk keeps its transport until it leaves all hosts, because a running machine may be using that."""
        if attachments.hosts(self._client, volume):
            return True
        return self._site.is_native and not exports.find(self._client, volume)

    def _grant_device(self, disk: Disk, *, exclusive: bool) -> str:
        # OpenNebula may know the host by an address or an alias.
        host = _on_host(disk.host, "name").strip()
        return attachments.grant(self._client, disk.volume, host, exclusive=exclusive, project=self._site.project)

    def _fence_others(self, disk: Disk) -> None:
        if self._is_native(disk.volume):
            self._grant_device(disk, exclusive=True)
        else:
            self._grant(disk, exclusive=True)

    def _withdraw(self, volume: str) -> None:
        exports.withdraw(self._client, volume, force=True)
        attachments.withdraw(self._client, volume)

    def _attach(self, disk: Disk, *, exclusive: bool) -> None:
        if self._is_native(disk.volume):
            _on_host(disk.host, "link_disk", self._grant_device(disk, exclusive=exclusive), disk.link)
            return
        export = self._grant(disk, exclusive=exclusive)
        paths = "multipath" if self._site.multipath else "single"
        _on_host(disk.host, "attach", export.iqn, disk.link, paths, *export.portals)

    def _log_out(self, host: str, volume: str, *links: str) -> None:
        """The host may be dead. The caller takes its access away afterwards, which is what protects the data."""
        if export := exports.find(self._client, volume):
            with _optional(f"{host} was not logged out of {export.iqn}"):
                _on_host(host, "detach", export.iqn, *links)
        elif links and attachments.hosts(self._client, volume):
            with _optional(f"{host} keeps its link to {volume}"):
                _on_host(host, "unlink_disk", *links)

    def _release(self, disk: Disk) -> None:
        self._forget_migration(disk.volume, disk.host)
        self._log_out(disk.host, disk.volume, disk.link)
        self._withdraw(disk.volume)


@contextlib.contextmanager
def _optional(consequence: str) -> Iterator[None]:
    try:
        yield
    except DriverError as error:
        print(f"INFO: {consequence}: {error}", file=sys.stderr)


def _runs_machine(disk: Disk) -> bool | None:
    """Whether the disk's host runs its machine, or None if it does not answer."""
    with contextlib.suppress(DriverError):
        return disk.vm.findtext("DEPLOY_ID") in _on_host(disk.host, "domains").split()
    return None


def ssh_command(host: str, command: str, *options: str) -> list[str]:
    """Returns the command line that runs a shell command on a hypervisor."""
    if not re.fullmatch(r"\w[\w.:-]*", host):
        raise DriverError(f"{host!r} is not a host name")
    return ["ssh", "-oBatchMode=yes", "-oConnectTimeout=10", *options, host, command]


def _on_host(host: str, *arguments: str) -> str:
    """Runs a command of `host.sh` on a hypervisor."""
    script = Path(__file__).with_name("host.sh").read_text()
    return run(*ssh_command(host, shlex.join(["sh", "-s", "--", *arguments])), stdin=script, timeout=HOST_SECONDS_MAX)
