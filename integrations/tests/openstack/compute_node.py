"""Attaches a volume with os-brick as Nova does, prints its size and first bytes, and writes to it.

It runs in the machine of `tests/guest`. The arguments are the connection information as JSON, and the text to write.
"""

import json
import os
import sys
import tempfile
from pathlib import Path

from os_brick import privileged
from os_brick.initiator import connector
from oslo_concurrency import lockutils


def main() -> None:
    info, text = json.loads(sys.argv[1]), sys.argv[2].encode()
    lockutils.set_defaults(tempfile.mkdtemp())
    # This process is root already.
    privileged.default.set_client_mode(False)
    initiator = connector.InitiatorConnector.factory(info["driver_volume_type"], None, use_multipath=True)
    device = initiator.connect_volume(info)
    with Path(device["path"]).open("r+b", buffering=0) as disk:
        print(disk.read(len(text)).decode(), disk.seek(0, os.SEEK_END))
        disk.seek(0)
        disk.write(text)
        os.fsync(disk.fileno())
    initiator.disconnect_volume(info, device)


if __name__ == "__main__":
    main()
