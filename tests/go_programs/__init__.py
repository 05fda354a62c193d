"""Programs that let Go's libraries judge Quarterdeck."""

import json
import subprocess
import tempfile
from pathlib import Path


def built(name, folder):
    """Build one of the programs into a folder, and return its path."""
    subprocess.run(["go", "build", "-o", folder / name], cwd=Path(__file__).with_name(name), check=True)
    return folder / name


def module_folder(module):
    """Download ``PATH@VERSION`` into Go's cache, and return its folder."""
    command = ["go", "mod", "download", "-json", module]
    done = subprocess.run(command, cwd=tempfile.gettempdir(), capture_output=True, text=True, check=True)
    return Path(json.loads(done.stdout)["Dir"])
