"""A node's state directory with real processes as its containers."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

from controlplane.local.procfs import boot_id, stat_of


class Node:
    """A node's state directory, with records in the format of ``node.runtime.record``."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.groups: list[subprocess.Popen[bytes]] = []

    def container(self, pod: str, container: str = "c1", **changed: Any) -> subprocess.Popen[bytes]:
        """Start a container with two processes, and write its record."""
        group = subprocess.Popen(["sh", "-c", "sleep 60 & sleep 60; true"], start_new_session=True)
        self.groups.append(group)
        stat = stat_of(group.pid)
        assert stat is not None
        known = {
            "id": container, "pod_uid": pod, "pid": group.pid, "pgid": group.pid, "start_ticks": stat.start_ticks,
            "boot_id": boot_id(), "finished_at_ms": 0,
        }  # fmt: skip
        self.write(pod, container, json.dumps(known | changed))
        return group

    def write(self, pod: str, container: str, text: str) -> None:
        """Write a record with this text."""
        path = self.root / "pods" / pod / ".agent" / "containers" / f"{container}.json"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
