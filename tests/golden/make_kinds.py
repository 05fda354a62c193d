"""Runs a release that stores an object of each kind, and keeps its snapshot in ``kinds/``.

Usage: ``python -m tests.golden.make_kinds COMMIT``
"""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import yaml

from tests.golden.make_objects import make

INTO = Path(__file__).parent / "kinds"

if __name__ == "__main__":
    objects = yaml.safe_load((INTO / "objects.yaml").read_text())
    asyncio.run(make(sys.argv[1], [{"metadata": {"name": "golden"}, **one} for one in objects], INTO))
