"""Which existing volumes and snapshots Cinder may take over."""

import re
from collections.abc import Mapping

from cairn_client import Client, pages, volumes
from cairn_client.generated.api.iscsi import list_iscsi_targets
from cairn_client.generated.api.nvme import list_nvme_subsystems
from cairn_client.generated.api.volumes import list_volumes
from cairn_client.generated.models import Volume

PROJECT_TAG = "cinder.project"
"""Names the project that owns a volume. Only volumes that a Cinder manages have it."""
REFERENCE_KEYS = ("source-name", "source-id")
OWNER_TAGS = (volumes.VM_TAG, "cairn.ha-resource")
OPENNEBULA_IMAGE = re.compile(r"one-\d+")
"""OpenNebula tags an image only while a machine has it."""


def reference_of(existing_ref: object) -> str | None:
    """Returns the name or the id in a reference of Cinder, if it has exactly one."""
    if not isinstance(existing_ref, Mapping):
        return None
    values = [str(existing_ref[key]) for key in REFERENCE_KEYS if existing_ref.get(key)]
    return values[0] if len(values) == 1 else None


def all_volumes(client: Client) -> list[Volume]:
    listed = pages(lambda cursor: list_volumes.sync(client=client, cursor=cursor))
    return [Volume.from_dict(it.to_dict()) for it in listed]


class Obstacles:
    """What else uses the volumes of a cluster, at the time of its construction."""

    def __init__(self, client: Client) -> None:
        self._exports: dict[int, str] = {}
        for target in pages(lambda cursor: list_iscsi_targets.sync(client=client, cursor=cursor)):
            self._exports |= {it.volume_id: f"a LUN of the iSCSI target {target.name}" for it in target.luns}
        for system in pages(lambda cursor: list_nvme_subsystems.sync(client=client, cursor=cursor)):
            self._exports |= {it.volume_id: f"a namespace of the subsystem {system.name}" for it in system.namespaces}

    def of(self, volume: Volume) -> str | None:
        """Returns why Cinder must not take over a volume, if there is a reason."""
        tags = volume.tags.to_dict()
        if volume.name.startswith(".cairn-"):
            return "it is Cairn's own"
        if PROJECT_TAG in tags:
            return f"a Cinder manages it already, as its tag {PROJECT_TAG} shows"
        if volume.id in self._exports:
            return f"it is {self._exports[volume.id]}"
        # Other platforms know their volumes by name, and would lose one that is renamed.
        if owner := next((key for key in tags if key in OWNER_TAGS or key.startswith("csi.")), None):
            return f"it belongs to another platform, as its tag {owner} shows"
        if OPENNEBULA_IMAGE.fullmatch(volume.name):
            return "it belongs to another platform, as the name of an image of OpenNebula shows"
        return f"client {volume.holder.client} has it open" if volume.holder else None
