"""What the tests of docs/guide/programs.md share."""

import pathlib
import subprocess

GUIDE = pathlib.Path(__file__).resolve().parents[4] / "docs/guide/programs.md"


def recipe(text, mount):
    """The code block of the guide that contains a text, for this mount."""
    (block,) = [block for block in GUIDE.read_text().split("```")[1::2] if text in block]
    return block.split("\n", 1)[1].replace("/mnt/stor1", mount)


def run(*words, **options):
    """Returns both outputs of a command that must succeed."""
    result = subprocess.run(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False, **options)
    assert result.returncode == 0, (words, result.stdout)
    return result.stdout
