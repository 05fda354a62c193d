"""A local cluster of a user without privileges, for the tests that need no machines."""

from __future__ import annotations

import json
import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from tests.plain_user import UID, as_plain_user
from tests.upstream.images import REGISTRY, serving
from tests.upstream.machines import NODES
from tools.debian import run_step

__all__ = ["PLAIN_USER", "running_local_cluster"]

PLAIN_USER: Final = "plain-user"
_REGISTRY_PORT: Final = 5000


@contextmanager
def running_local_cluster(home: Path, images: Path, logs: Path) -> Iterator[Path]:
    """Yield the cluster's folder. Call this inside ``run_isolated``, which ends its processes.

    Args:
        images: the data of the registry.
        logs: receives the cluster's logs at the end.
    """
    folder = home / "cluster"
    folder.mkdir()
    mirror = {"endpoint": [f"http://127.0.0.1:{_REGISTRY_PORT}"], "fallback": False}
    (folder / "registries.yaml").write_text(json.dumps({"mirrors": {REGISTRY: mirror}}))
    for path in (folder, folder / "registries.yaml"):
        os.chown(path, UID, UID)
    qd = Path(sys.executable).with_name("qd")
    try:
        with serving(images, "127.0.0.1", _REGISTRY_PORT):
            run_step(*as_plain_user(home, "single"), qd, "--folder", folder, "local", "up", f"--nodes={len(NODES)}")
            yield folder
    finally:
        logs.mkdir()
        for log in folder.glob("logs/*.log"):
            shutil.copy(log, logs)
