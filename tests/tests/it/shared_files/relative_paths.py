"""In a mount, `directory delete` takes no relative path that could be meant from the cluster's root."""

import json
import os
import subprocess

from common import A


def delete(path):
    words = ["cairn", "directory", "delete", path]
    return subprocess.run(words, capture_output=True, text=True, check=False)


os.chdir(A)
own_path = json.loads(subprocess.check_output(["cairn", "directory", "show", ".", "-o", "json"]))["path"]
for path in ("only-here", f".{own_path}"):
    os.makedirs(path)
    result = delete(path)
    assert result.returncode == 1 and "could mean" in result.stderr, result
for path in ("./only-here", f"{A}{own_path}"):
    result = delete(path)
    assert result.returncode == 0, result
