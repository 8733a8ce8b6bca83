"""In a mount, `directory delete` takes no plain name, which could be meant from the cluster's root."""

import json
import os
import subprocess

from common import A


def delete(path):
    words = ["cairn", "directory", "delete", path]
    return subprocess.run(words, capture_output=True, text=True, check=False)


os.chdir(A)
own_path = json.loads(subprocess.check_output(["cairn", "directory", "show", ".", "-o", "json"]))["path"]
os.makedirs("only-here")
result = delete("only-here")
assert result.returncode == 2 and "could mean" in result.stderr, result
for path in ("./only-here", f".{own_path}", f"{A}{own_path}"):
    os.makedirs(path, exist_ok=True)
    result = delete(path)
    assert result.returncode == 0, result
    assert os.path.isdir(A)
