"""What the Python tests share. They need the environment of a quickstart cluster."""

import json
import os
import socket
import subprocess
from pathlib import Path

import cairn_client

QUICKSTART = Path(os.environ["CAIRN_QUICKSTART_DIR"])
URL = f"http://127.0.0.1:{json.loads((QUICKSTART / 'quickstart.json').read_text())['api_port']}"
ADMIN = cairn_client.connect(URL, (QUICKSTART / "etc/api-token").read_text().strip())
CHAP_SECRET = "chap-secret-of-the-tests"
# Without the cache, the machine of `tests/guest` takes minutes to read a program from its share.
CACHE_SHARE = "umount /share && mount -t 9p -o ro,cache=loose,trans=virtio,version=9p2000.L,msize=262144 share /share"

# A port that is bound but does not listen refuses connections, and nobody else can take it.
_closed = socket.socket()
_closed.bind(("127.0.0.1", 0))
DEAD_URL = f"http://127.0.0.1:{_closed.getsockname()[1]}"


def api(method, path, body=None):
    response = ADMIN.get_httpx_client().request(method, f"/api/v1{path}", json=body)
    return response.json() if response.content else None


def names(path):
    return {item["name"] for item in api("GET", f"{path}?limit=1000")["items"]}


def new_token():
    """Returns the id and the secret of an operator's token."""
    created = api("POST", "/tokens", {"name": f"test-{os.urandom(4).hex()}", "role": "operator"})
    return created["id"], created["token"]


def new_chap_user():
    return api("POST", "/iscsi/accounts", {"user": f"test-{os.urandom(4).hex()}", "secret": CHAP_SECRET})["user"]


def qemu_io_command(portal, iqn, initiator, user, secret, *commands):
    options = f"driver=iscsi,transport=tcp,portal={portal},target={iqn},lun=1,initiator-name={initiator}"
    command = ["qemu-io", "--object", f"secret,id=chap,data={secret}", "--image-opts"]
    return [*command, f"{options},user={user},password-secret=chap", *(f"--cmd={it}" for it in commands)]


def qemu_io(*arguments):
    """Runs commands on LUN 1 as an iSCSI initiator, and returns whether all of them succeeded."""
    return subprocess.run(qemu_io_command(*arguments), capture_output=True, check=False).returncode == 0


def cinder_io(data, connector, *commands):
    """As `qemu_io`, with the connection information of Cinder."""
    chap = data["auth_username"], data["auth_password"]
    return qemu_io(data["target_portal"], data["target_iqn"], connector["initiator"], *chap, *commands)
