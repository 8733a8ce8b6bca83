"""Attaches a volume through the attachment service of a host, without a gateway.

The cluster does not list the attachments of a host that is down, and they return when it boots. So the volume has a
tag for each host, from before its attachment until after its fence.

Each step is safe to repeat. The caller must not run two steps on one volume at the same time.
"""

import contextlib
import hashlib
import re
from collections.abc import Iterator

from . import volumes
from .connection import CairnError, unwrap
from .generated import AuthenticatedClient as Client
from .generated.api.attachments import attach_volume, detach_volume
from .generated.api.volumes import resize_volume
from .generated.models import NewAttachment, Resize, Volume

TAG_PREFIX = "attached."
PROJECT_TAG = "cairn.project"


def hosts(client: Client, volume: str) -> list[str]:
    """The hosts that may have the volume."""
    found = volumes.find(client, volume)
    return _hosts_of(found) if found else []


def grant(
    client: Client, volume: str, host: str, *, exclusive: bool = False, shared: bool = False, project: str | None = None
) -> str:
    """Gives a host a block device that outlasts a reboot, and returns its path, which is the same on all hosts.

    With `exclusive`, all other hosts are fenced first. With `shared`, guests on several hosts write at the same time.
    With `project`, the volume joins that project, whose client the host may then be.
    """
    new = NewAttachment(volume=volume, host=host, migratable=True, persistent=True)
    if shared:
        new.shared = True
    return _attach(client, new, exclusive=exclusive, project=project)


@contextlib.contextmanager
def nbd_socket(client: Client, volume: str, host: str, *, project: str | None = None) -> Iterator[str]:
    """Yields the path of a Unix socket on the host, whose NBD export has the name of the volume."""
    path = _attach(client, NewAttachment(volume=volume, host=host, as_="nbd"), exclusive=False, project=project)
    try:
        yield path
    finally:
        revoke(client, volume, host)


def revoke(client: Client, volume: str, host: str) -> None:
    """Returns when the host can no longer write, also if it is unreachable."""
    detach_volume.sync(host, volume, client=client, fence=True)
    volumes.tag(client, volume, {_tag(host): None})


def withdraw(client: Client, volume: str) -> None:
    """Fences all hosts of the volume."""
    for host in hosts(client, volume):
        revoke(client, volume, host)


def grow(client: Client, volume: str, size: int) -> None:
    """As `volumes.grow`, but returns only when the devices of all hosts have the new size."""
    found = volumes.get(client, volume)
    if _hosts_of(found):
        resize_volume.sync(volume, client=client, body=Resize(size=max(size, found.size), wait=True))
    else:
        volumes.grow(client, volume, size)


def _attach(client: Client, new: NewAttachment, *, exclusive: bool, project: str | None) -> str:
    if not re.fullmatch(r"\w[\w.-]*", new.host, re.ASCII):
        raise CairnError("invalid", f"{new.host!r} is not a host name")
    known = hosts(client, new.volume)
    for other in known:
        if exclusive and other != new.host:
            revoke(client, new.volume, other)
    volumes.tag(client, new.volume, {_tag(new.host): new.host} | ({PROJECT_TAG: project} if project else {}))
    try:
        return unwrap(attach_volume.sync(client=client, body=new)).device
    except CairnError as error:
        if new.host not in known:
            _undo_first_attach(client, new, error)
        raise


def _undo_first_attach(client: Client, new: NewAttachment, error: CairnError) -> None:
    try:
        revoke(client, new.volume, new.host)
    except CairnError as failure:
        # The cluster neither attaches nor fences a host that it does not know. Its tag would fail every later fence.
        if (error.code, failure.code) != ("refused", "in_use"):
            raise CairnError(error.code, f"{error.detail}; the fence failed too: {failure.detail}") from error
        volumes.tag(client, new.volume, {_tag(new.host): None})


def _hosts_of(volume: Volume) -> list[str]:
    return sorted(host for key, host in volume.tags.to_dict().items() if key.startswith(TAG_PREFIX))


def _tag(host: str) -> str:
    """Not every host name is valid as the key of a tag."""
    return TAG_PREFIX + hashlib.sha256(host.encode()).hexdigest()[:10]
