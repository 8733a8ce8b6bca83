"""The program behind every action. OpenNebula calls it through a link such as `remotes/tm/cairn/clone`."""

import inspect
import os
import sys
from pathlib import Path

from cairn_client import CairnError

from . import datastore, migration, transfer
from .common import DriverError, Site


def install(program: Path, remotes: Path) -> None:
    """Creates the links to `program` in OpenNebula's directory of drivers."""
    if not (remotes / "datastore/downloader.sh").exists():
        raise DriverError(f"{remotes} is not OpenNebula's directory of drivers")
    links = {f"datastore/cairn/{action}": program for action in datastore.ACTIONS}
    links |= {f"tm/cairn/{action}": program for action in transfer.ACTIONS}
    links[f"vmm/kvm/{migration.ACTION}"] = program
    # The size of a file to import does not depend on the datastore.
    links["datastore/cairn/stat"] = Path("../fs/stat")
    for name, target in links.items():
        link = remotes / name
        link.parent.mkdir(parents=True, exist_ok=True)
        link.unlink(missing_ok=True)
        link.symlink_to(target)


def dispatch(called: Path, arguments: list[str]) -> str | None:
    # A system driver calls `tm/local/../cairn/premigrate`.
    driver, action = Path(os.path.normpath(called.absolute())).parent, called.name
    drivers = driver.parent
    if drivers.name == "datastore" and action in datastore.ACTIONS:
        # Older releases of OpenNebula pass the message as the first of two arguments.
        message = arguments[0] if len(arguments) == 2 else sys.stdin.read()
        answer: str | None = getattr(datastore.Datastore(Site(), message, drivers), action)()
        return answer
    if drivers.name == "tm" and action in transfer.ACTIONS:
        # The caller writes the machine's template to us, and fails if the pipe closes first.
        if action.endswith("migrate") and not sys.stdin.isatty():
            sys.stdin.read()
        method = getattr(transfer.Transfer(Site()), action)
        try:
            inspect.signature(method).bind(*arguments)
        except TypeError as error:
            raise DriverError(str(error)) from None
        method(*arguments)
    elif drivers.name == "vmm" and action == migration.ACTION:
        migration.migrate(driver.name, arguments, sys.stdin.read())
    elif len(arguments) == 2 and arguments[0] == "install":
        install(called.resolve(), Path(arguments[1]))
    else:
        raise DriverError("usage: cairn-opennebula install /var/lib/one/remotes")
    return None


def main() -> int:
    called = Path(sys.argv[0])
    try:
        answer = dispatch(called, sys.argv[1:])
    except (CairnError, DriverError, OSError) as error:
        print(f"{called.name}: {error}", file=sys.stderr)
        return 1
    if answer:
        print(answer)
    return 0
