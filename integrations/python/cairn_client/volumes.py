"""Steps on volumes and snapshots. Repeating one that has already succeeded, wholly or in part, is harmless."""

import contextlib
import uuid
from collections.abc import Iterator, Mapping

from .connection import CairnError, ignoring, pages, unwrap
from .generated import AuthenticatedClient as Client
from .generated.api.snapshots import create_group_snapshot, create_snapshot, delete_snapshot, list_volume_snapshots
from .generated.api.volumes import (
    create_volume,
    delete_volume,
    get_volume,
    resize_volume,
    roll_back_volume,
    update_volume,
)
from .generated.models import (
    NewGroupSnapshot,
    NewVolume,
    Resize,
    Rollback,
    SnapshotName,
    Volume,
    VolumeUpdate,
    VolumeUpdateTags,
)

VM_TAG = "vm"
"""The tag that names the virtual machine of a disk."""


def get(client: Client, name: str) -> Volume:
    return unwrap(get_volume.sync(name, client=client))


def find(client: Client, name: str) -> Volume | None:
    with ignoring("not_found"):
        return get(client, name)
    return None


def create(client: Client, new: NewVolume) -> Volume:
    """Creates or clones a volume. An existing one counts as the result if it has the tags and the size of `new`."""
    try:
        return unwrap(create_volume.sync(client=client, body=new))
    except CairnError as error:
        volume = find(client, new.name) if error.code == "exists" else None
        tags = new.tags.to_dict() if new.tags else {}
        if volume and tags.items() <= volume.tags.to_dict().items() and volume.size == (new.size or volume.size):
            return volume
        raise


def clone(client: Client, origin: str, new: NewVolume) -> Volume:
    """Clones the present content of a volume, through a snapshot that is deleted again."""
    temporary = f"clone-{uuid.uuid4()}"
    try:
        snapshot(client, origin, temporary)
        return create(client, NewVolume.from_dict({**new.to_dict(), "snapshot": f"{origin}@{temporary}"}))
    finally:
        remove_snapshot(client, origin, temporary)


def grow(client: Client, name: str, size: int) -> None:
    """Makes a volume at least `size` bytes large."""
    if get(client, name).size < size:
        resize_volume.sync(name, client=client, body=Resize(size=size))


def tag(client: Client, name: str, tags: Mapping[str, str | None]) -> None:
    """Sets tags, and removes those whose value is None."""
    update_volume.sync(name, client=client, body=VolumeUpdate(tags=VolumeUpdateTags.from_dict(tags)))


def remove(client: Client, name: str) -> None:
    """Deletes a volume with its snapshots. Their clones keep working."""
    with ignoring("not_found"):
        delete_volume.sync(name, client=client, snapshots=True)


def snapshot(client: Client, volume: str, name: str) -> None:
    with ignoring("exists"):
        create_snapshot.sync(volume, client=client, body=SnapshotName(name=name))


@contextlib.contextmanager
def group_snapshot(client: Client, members: list[str]) -> Iterator[str]:
    """Takes snapshots at one instant, and yields their name. Those that still have it afterwards are deleted."""
    temporary = f"group-{uuid.uuid4()}"
    try:
        if members:
            create_group_snapshot.sync(client=client, body=NewGroupSnapshot(volumes=members, name=temporary))
        yield temporary
    finally:
        for member in members:
            remove_snapshot(client, member, temporary)


def snapshot_names(client: Client, volume: str) -> list[str]:
    return [it.name for it in pages(lambda cursor: list_volume_snapshots.sync(volume, client=client, cursor=cursor))]


def remove_snapshot(client: Client, volume: str, name: str) -> None:
    with ignoring("not_found"):
        delete_snapshot.sync(volume, name, client=client)


def roll_back(client: Client, volume: str, name: str) -> None:
    """Gives a volume that is not in use the content and the size of one of its snapshots."""
    roll_back_volume.sync(volume, client=client, body=Rollback(snapshot=name))
