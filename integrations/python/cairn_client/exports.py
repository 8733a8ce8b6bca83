"""Exports a volume as LUN 1 of an iSCSI target of the same name, to the initiators that use it.

Each step is safe to repeat. The caller must not run two steps on one volume at the same time.
"""

import ipaddress
import re
import time
from dataclasses import dataclass

from . import volumes
from .connection import CairnError, ignoring, pages, unwrap
from .generated import AuthenticatedClient as Client
from .generated.api.clients import list_clients
from .generated.api.iscsi import (
    create_iscsi_lun,
    create_iscsi_target,
    delete_iscsi_target,
    get_iscsi_initiator,
    get_iscsi_target,
    start_iscsi_target,
    stop_iscsi_target,
    update_iscsi_target,
)
from .generated.models import IscsiTarget, IscsiTargetChange, NewIscsiLun, NewIscsiTarget
from .generated.types import UNSET

LUN = 1
RELEASE_SECONDS_MAX = 30
"""Longer than the lease of a gateway that has died."""


@dataclass(frozen=True)
class Export:
    iqn: str
    portals: list[str]
    """The addresses of the gateways as `IP:PORT`, those that are running first."""


def find(client: Client, volume: str) -> Export | None:
    with ignoring("not_found"):
        return _export(unwrap(get_iscsi_target.sync(volume, client=client)))
    return None


def initiators(client: Client, volume: str) -> list[str]:
    """The allow-list of a volume's target."""
    with ignoring("not_found"):
        return unwrap(get_iscsi_target.sync(volume, client=client)).allow or []
    return []


def generated_account(client: Client, volume: str) -> tuple[str, str] | None:
    """The user and the secret of the CHAP account that was generated with a volume's target."""
    logins = unwrap(get_iscsi_initiator.sync(volume, client=client)).logins
    return next(((it.name, it.secret) for it in logins if it.name and it.secret), None)


def grant(
    client: Client, volume: str, initiator: str, chap_user: str | None, *, exclusive: bool = False, chap: bool = True
) -> Export:
    """Lets an initiator use a volume. With `exclusive`, all other initiators lose access and are disconnected.

    Without `chap_user`, a new target gets an account of its own, unless `chap` is false.
    """
    initiator = _checked(initiator)
    volume_id = volumes.get(client, volume).id
    users = [chap_user] if chap_user else []
    try:
        new = NewIscsiTarget(name=volume, allow=[initiator], users=users, no_chap=not (chap or users))
        target, is_new = unwrap(create_iscsi_target.sync(client=client, body=new)), True
    except CairnError as error:
        if error.code != "exists":
            raise
        target, is_new = unwrap(get_iscsi_target.sync(volume, client=client)), False
    if any((it.lun, it.volume_id) != (LUN, volume_id) for it in target.luns):
        raise CairnError("refused", f"the iSCSI target {volume} has other LUNs than the volume of that name")
    try:
        if not is_new:
            others = [it for it in target.allow or [] if exclusive and it != initiator]
            change = IscsiTargetChange(add_allowed=[initiator], remove_allowed=others, add_users=users)
            update_iscsi_target.sync(volume, client=client, body=change)
        if not target.luns:
            lun = NewIscsiLun(lun=LUN, volume=str(volume_id), sector_size=UNSET)
            create_iscsi_lun.sync(volume, client=client, body=lun)
        export = _export(unwrap(start_iscsi_target.sync(volume, client=client)))
        if not export.portals:
            raise CairnError("refused", "no iSCSI gateway has an address; run `cairn iscsi serve --listen IP`")
    except CairnError:
        if is_new:
            withdraw(client, volume, force=True)
        raise
    return export


def revoke(client: Client, volume: str, initiator: str) -> None:
    """Disconnects an initiator and takes its access away. The target is deleted with its last initiator."""
    initiator = _checked(initiator)
    with ignoring("not_found"):
        allowed = unwrap(get_iscsi_target.sync(volume, client=client)).allow or []
        if set(allowed) <= {initiator}:
            withdraw(client, volume, force=True)
        elif initiator in allowed:
            update_iscsi_target.sync(volume, client=client, body=IscsiTargetChange(remove_allowed=[initiator]))


def withdraw(client: Client, volume: str, *, force: bool = False) -> None:
    """Deletes the target of a volume. Without `force` this is refused while an initiator is connected."""
    with ignoring("not_found"):
        if not force:
            stop_iscsi_target.sync(volume, client=client)
        delete_iscsi_target.sync(volume, client=client, force=force)
        wait_until_closed(client, volume)


def wait_until_closed(client: Client, volume: str) -> None:
    """The gateways close a volume in the background. Until then it can be neither deleted nor rolled back."""
    deadline = time.monotonic() + RELEASE_SECONDS_MAX
    while _is_open(client, volume) and time.monotonic() < deadline:
        time.sleep(0.1)


def _is_open(client: Client, volume: str) -> bool:
    """The bridge does not count: it holds every idle mirrored volume, and gives it up when asked."""
    holder = volumes.get(client, volume).holder
    if not holder:
        return False
    sessions = pages(lambda cursor: list_clients.sync(client=client, cursor=cursor))
    return not any(session.id == holder.client and session.purpose == "bridge" for session in sessions)


def _checked(initiator: str) -> str:
    # An allow-list also takes networks, which would admit more than the one host.
    if not re.fullmatch(r"(iqn|eui|naa)\.\S+", initiator.lower()):
        raise CairnError("invalid", f"{initiator!r} is not the name of an iSCSI initiator")
    return initiator.lower()


def _export(target: IscsiTarget) -> Export:
    addresses = [it.address for it in sorted(target.addresses, key=lambda it: not it.up)]
    usable = [it for it in addresses if not ipaddress.ip_address(it.rpartition(":")[0].strip("[]")).is_unspecified]
    return Export(target.iqn, usable)
