"""Generates `cairn_client.generated` from the OpenAPI document of the executable `$CAIRN_BIN`, or else of `cairn`.

It runs as a build hook of the package, and as a script for work in the source tree.
"""

import hashlib
import importlib.metadata
import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

OUTPUT = Path(__file__).parent / "python/cairn_client/generated"
BINARY_TYPES = {"application/gzip": "application/octet-stream"}
SETTINGS = json.dumps({"post_hooks": [], "literal_enums": True, "content_type_overrides": BINARY_TYPES})


def generate() -> None:
    """Brings the generated code up to date. Fails if the generator skips any part of the document."""
    cairn = os.environ.get("CAIRN_BIN", "cairn")
    if not shutil.which(cairn):
        sys.exit(f"{cairn} was not found: install Cairn, or set CAIRN_BIN to its executable")
    document = subprocess.check_output([cairn, "mgmt", "--print-openapi"])
    generator = importlib.metadata.version("openapi-python-client")
    digest = hashlib.sha256(document + (generator + SETTINGS).encode()).hexdigest()
    stamp = OUTPUT / ".digest"
    if stamp.exists() and stamp.read_text() == digest:
        return
    shutil.rmtree(OUTPUT, ignore_errors=True)
    with tempfile.TemporaryDirectory() as scratch:
        Path(scratch, "openapi.json").write_bytes(document)
        Path(scratch, "settings.json").write_text(SETTINGS)
        command = [sys.executable, "-m", "openapi_python_client", "generate", "--meta=none", "--fail-on-warning"]
        command += ["--path=openapi.json", "--config=settings.json", f"--output-path={OUTPUT.resolve()}"]
        subprocess.run(command, cwd=scratch, check=True)
    stamp.write_text(digest)


class GenerateClient(BuildHookInterface):  # type: ignore[type-arg]
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        generate()


if __name__ == "__main__":
    generate()
