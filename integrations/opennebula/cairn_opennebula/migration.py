"""The action `migrate` of the KVM driver, which wraps OpenNebula's own.

The system drivers ignore the status of our `premigrate`, never call our `failmigrate`, and some call only the driver
of a machine's first disk. OpenNebula can run this action in place of its own, and then honors its status.
"""

import base64
import binascii
import shlex
import subprocess
import sys
from collections.abc import Callable

from cairn_client import CairnError

from .common import DriverError, Site, oned_setting, parse_xml
from .transfer import DRIVER_NAME, Transfer, ssh_command

ACTION = "migrate_cairn"


def migrate(hypervisor: str, arguments: list[str], encoded_message: str) -> None:
    """Migrates a running machine. The arguments are the domain, the new host, the old host and the machine's id."""
    if len(arguments) < 4:
        raise DriverError("expected the domain, the new host, the old host and the id of the machine")
    _, new_host, old_host, vm_id = arguments[:4]
    try:
        text = base64.b64decode(encoded_message)
    except binascii.Error as error:
        raise DriverError(f"the message from OpenNebula is not Base64: {error}") from None
    message = parse_xml(text)
    script = f"{oned_setting('SCRIPTS_REMOTE_DIR')}/vmm/{hypervisor}/migrate"
    # The old host logs in to the new one with the front-end's key.
    options = ("-oForwardAgent=yes", "-oControlMaster=no", "-oControlPath=none")
    command = ssh_command(old_host, shlex.join([script, *arguments]), *options)
    has_disks = any(it.text == DRIVER_NAME for it in message.iterfind("VM/TEMPLATE/DISK/TM_MAD"))
    transfer = Transfer(Site()) if has_disks else None
    move = (old_host, new_host, message.findtext("DISK_TARGET_PATH", ""), vm_id)

    if transfer:
        transfer.premigrate(*move)
    status = subprocess.run(command, input=text, check=False).returncode
    if transfer:
        _finish(transfer.failmigrate if status else transfer.postmigrate, move)
    if status:
        raise DriverError(f"{script} failed on {old_host} with status {status}")


def _finish(action: Callable[..., None], move: tuple[str, ...]) -> None:
    """Only logs a failure, because OpenNebula learns from our status where the machine runs."""
    try:
        action(*move)
    except (CairnError, DriverError, OSError) as error:
        print(f"ERROR: both hosts may still have access to the disks: {error}", file=sys.stderr)
