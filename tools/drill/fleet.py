"""The fleet of a drill: a local cluster with pods and data.

It also provides the observations for the verdict: the stored objects and the running processes.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from chaos.cluster.observe import processes_of_pods
from controlplane.base.errors import QuarterdeckError
from controlplane.qd.cli_common.example_files import examples_folder
from controlplane.qd.local_cluster.cluster import FOLDER, LocalCluster
from controlplane.qd.local_cluster.spec import ARCHIVE, plan
from tools.bench.load import fill
from tools.harness.cluster import ClusterUnderTest
from tools.harness.waiting import until

__all__ = ["DrillFailedError", "Fleet"]

_WEB: Final = examples_folder() / "web.yaml"
#: Snapshots are frequent, so that a drill need not wait long for the next one. They are kept for longer than a drill
#: takes on a slow machine.
_SNAPSHOT_EVERY: Final = "10s"
_KEPT: Final = "last=60"


class DrillFailedError(QuarterdeckError):
    """A drill did not end as required. The message says what was wrong."""


class Fleet(ClusterUnderTest):
    """Three replicas, three agents, and six pods behind a Service. Their files are under ``folder``."""

    patience_s = 120.0

    def __init__(self, folder: Path, port_base: int) -> None:
        spec = plan(replicas=3, nodes=3, port_base=port_base, tls=False, archive=ARCHIVE)
        often = ("--archive-snapshot-every", _SNAPSHOT_EVERY, "--archive-keep", _KEPT)
        spec = dataclasses.replace(spec, extra_replica_args=often)
        super().__init__(LocalCluster.create(folder / FOLDER, spec))
        self._port_base = port_base

    @property
    def cluster(self) -> LocalCluster:
        """The cluster as its folder describes it now. It is read on every access, because a restore replaces the
        cluster."""
        return LocalCluster.open(self.root)

    @property
    def archive(self) -> Path:
        return self.root / ARCHIVE

    async def up(self, keys: int, value_bytes: int = 1_000) -> None:
        """Start everything, wait until the Service answers, and write the keys."""
        up = ("local", "up", "--no-tls", "--port-base", str(self._port_base))
        await self.ok(*up, "--apply", str(_WEB), "--timeout", "120")
        await fill(self.clients, keys, value_bytes)

    def down(self) -> None:
        """Stop everything and delete the folder."""
        self.cluster.down()
        self.cluster.destroy()

    # -- observations --------------------------------------------------------------------------------------------

    def processes(self) -> Mapping[str, Sequence[int]]:
        """Return pod uid -> its process groups on this machine."""
        return processes_of_pods(self.cluster)

    async def restarts(self, before: Mapping[str, Sequence[int]]) -> int:
        """Count the previously running pods that do not run as the same processes any more, are missing in the API, or
        have restarted containers according to the API."""
        after = self.processes()
        pods = json.loads((await self.ok("get", "pods", "-A", "-o", "json")).out)["items"]
        restarted = {
            pod["metadata"]["uid"]: sum(c.get("restartCount", 0) for c in pod["status"].get("containerStatuses", ()))
            for pod in pods
        }
        return sum(1 for uid, groups in before.items() if after.get(uid) != groups or restarted.get(uid) != 0)

    async def equals(self, snapshot: Path, but: str) -> None:
        """Check that the cluster matches the snapshot, except for keys that begin with ``but``. Raises DrillFailedError
        if not."""
        found = await self.differences(snapshot)
        left = [d for d in found if not (d["kind"] == "Key" and d["name"].startswith(but))]
        if left:
            shown = ", ".join(f"{d['change']} {d['kind']} {d['namespace']}/{d['name']}" for d in left[:5])
            raise DrillFailedError(f"{len(left)} objects differ from the snapshot: {shown}")

    async def differences(self, snapshot: Path, *options: str) -> list[dict[str, Any]]:
        """Return the differences between the cluster and a snapshot, from ``qd diff -o json``. Raises
        DrillFailedError."""
        done = await self.qd("diff", str(snapshot), "-o", "json", *options)
        if done.code not in (0, 1):
            raise DrillFailedError(f"qd diff ended with {done.code}: {done.err.strip()}")
        found: list[dict[str, Any]] = json.loads(done.out)
        return found

    async def gone(self, kind: str, name: str) -> None:
        """Wait until the object no longer exists."""

        async def is_gone() -> bool:
            return (await self.qd("get", kind, name)).code != 0

        await until(f"{kind} {name} is deleted", is_gone, 0.1, timeout_s=60.0)

    async def settled(self) -> None:
        """Wait until every node is Ready and the Deployment has all its pods."""

        async def are_ready() -> bool:
            nodes = json.loads((await self.qd("status", "-o", "json")).out or "{}").get("nodes", [])
            return len(nodes) == len(self.cluster.spec.nodes) and all(node["ready"] for node in nodes)

        await self.ok("rollout", "status", "deployment/web", "--timeout", "60s")
        await until("every node is Ready", are_ready, 0.1, timeout_s=30.0)
