"""Programs that let Go's libraries judge Quarterdeck."""

import subprocess
from pathlib import Path


def built(name, folder):
    """Build one of the programs into a folder, and return its path."""
    subprocess.run(["go", "build", "-o", folder / name, f"./{name}"], cwd=Path(__file__).parent, check=True)
    return folder / name
