"""Exports a volume as namespace 1 of an NVMe/TCP subsystem of the same name, to the hosts that use it.

Each step is safe to repeat. The caller must not run two steps on one volume at the same time.
"""

import ipaddress
from dataclasses import dataclass

from . import exports, volumes
from .connection import CairnError, ignoring, pages, unwrap
from .generated import AuthenticatedClient as Client
from .generated.api.nvme import (
    add_nvme_namespace,
    create_nvme_subsystem,
    delete_nvme_subsystem,
    get_nvme_subsystem,
    list_nvme_gateways,
    remove_nvme_host,
    update_nvme_subsystem,
)
from .generated.models import NewNvmeNamespace, NewNvmeSubsystem, NvmeSubsystem, NvmeSubsystemChange

NAMESPACE = 1


@dataclass(frozen=True)
class Export:
    nqn: str
    portals: list[tuple[str, int]]
    """The address and the port of each gateway, those that are running first."""


def find(client: Client, volume: str) -> NvmeSubsystem | None:
    with ignoring("not_found"):
        return unwrap(get_nvme_subsystem.sync(volume, client=client))
    return None


def grant(client: Client, volume: str, host_nqn: str) -> Export:
    """Lets a host use a volume. It needs no secret, because OpenStack's connector cannot give one."""
    volume_id, portals = volumes.get(client, volume).id, _portals(client)
    existing = find(client, volume)
    new = NewNvmeSubsystem(name=volume, hosts=[host_nqn], no_secret=True)
    subsystem = existing or unwrap(create_nvme_subsystem.sync(client=client, body=new))
    if any((it.id, it.volume_id) != (NAMESPACE, volume_id) for it in subsystem.namespaces):
        raise CairnError("refused", f"the NVMe subsystem {volume} has other namespaces than the volume of that name")
    try:
        if not subsystem.namespaces:
            add_nvme_namespace.sync(volume, client=client, body=NewNvmeNamespace(volume=str(volume_id), id=NAMESPACE))
        change = NvmeSubsystemChange(running=True, hosts=sorted({*subsystem.hosts, host_nqn}))
        update_nvme_subsystem.sync(volume, client=client, body=change)
    except CairnError:
        if not existing:
            withdraw(client, volume)
        raise
    return Export(subsystem.nqn, portals)


def revoke(client: Client, volume: str, host_nqn: str) -> None:
    """Disconnects a host and takes its access away. The subsystem is deleted with its last host."""
    subsystem = find(client, volume)
    if subsystem and set(subsystem.hosts) <= {host_nqn}:
        withdraw(client, volume)
    elif subsystem and host_nqn in subsystem.hosts:
        with ignoring("not_found"):
            remove_nvme_host.sync(volume, host_nqn, client=client)


def withdraw(client: Client, volume: str) -> None:
    """Deletes the subsystem of a volume, which disconnects its hosts."""
    with ignoring("not_found"):
        delete_nvme_subsystem.sync(volume, client=client, force=True)
        exports.wait_until_closed(client, volume)


def _portals(client: Client) -> list[tuple[str, int]]:
    gateways = sorted(
        pages(lambda cursor: list_nvme_gateways.sync(client=client, cursor=cursor)), key=lambda it: not it.up
    )
    parts = (address.rpartition(":") for gateway in gateways for address in gateway.addresses)
    portals = [(host.strip("[]"), int(port)) for host, _, port in parts]
    if usable := [it for it in portals if not ipaddress.ip_address(it[0]).is_unspecified]:
        return usable
    raise CairnError("refused", "no NVMe/TCP gateway has an address; run `cairn nvme serve --listen IP`")
