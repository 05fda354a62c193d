"""A test cluster of fakes: its processes record the requests, and it has no network."""

from __future__ import annotations

import json
import signal
from pathlib import Path
from typing import Any, cast

from chaos.cluster.cluster import TestCluster
from chaos.cluster.local import LocalDriver
from chaos.cluster.observe import ObservedPod
from chaos.cluster.selectors import ObservedCluster
from chaos.cluster.undo import UndoList
from controlplane.base.clock import ManualClock
from controlplane.base.errors import Code
from controlplane.base.rand import SeededRand
from controlplane.client import UnavailableError
from controlplane.client.fenced import MANAGER_KEY
from controlplane.pb.etcd import kv_pb2
from controlplane.qd.local_cluster.spec import ClusterSpec, plan

PODS = tuple(ObservedPod(f"u{n}", f"web-{n}", f"node-{1 + n % 3}", 0, True, False) for n in range(6))


class FakeProcesses:
    """Processes without PIDs, except for those in ``pids``."""

    def __init__(self) -> None:
        self.pids: dict[str, int] = {}

    def pid(self, name: str) -> int | None:
        return self.pids.get(name)


class FakeCluster:
    """Records its requests in order. ``refuse``: names of processes that do not receive signals."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.spec: ClusterSpec = plan(replicas=3, nodes=3, port_base=15_000)
        self.calls: list[str] = []
        self.refuse: set[str] = set()
        self.processes = FakeProcesses()
        self.sources: dict[str, Path] = {}

    @property
    def names(self) -> list[str]:
        spec = self.spec
        return [*(m.name for m in spec.store), *(r.name for r in spec.replicas), *(n.name for n in spec.nodes)]

    def state(self, name: str) -> str:
        return "gone"

    def node_dir(self, name: str) -> Path:
        return self.root / "nodes" / name

    def replica_dir(self, name: str) -> Path:
        return self.root / "replicas" / name

    def arm(self, name: str, spec: str) -> bool:
        self.calls.append(f"arm {name} {spec}".rstrip())
        return name not in self.refuse

    def credentials(self) -> None:
        """Return nothing, because TLS is off."""

    def running(self) -> list[str]:
        return self.names

    def kill(self, name: str, signum: signal.Signals = signal.SIGKILL) -> bool:
        self.calls.append(f"{signum.name} {name}")
        return name not in self.refuse

    def stop(self, name: str) -> bool:
        self.calls.append(f"stop {name}")
        return name in self.refuse

    def kill_node(self, name: str) -> int:
        self.calls.append(f"kill node {name}")
        return 2

    def start(self, name: str) -> int:
        self.calls.append(f"start {name}")
        return 1

    def add_node(self) -> Any:
        self.spec, node = self.spec.with_node()
        self.calls.append(f"add {node.name}")
        return node

    def remove_node(self, name: str) -> None:
        self.spec = self.spec.without_node(name)
        self.calls.append(f"remove {name}")

    def destroy_replica_data(self, name: str) -> None:
        self.calls.append(f"destroy {name}")


class FakeStore:
    """A store with one key, which names the appointed manager. ``manager``: its name; None: no replica answers."""

    def __init__(self, manager: str | None) -> None:
        self.manager = manager

    async def get(self, key: bytes, *, serializable: bool = False) -> kv_pb2.KeyValue:
        if self.manager is None:
            raise UnavailableError(Code.UNAVAILABLE, "nobody there")
        assert key == MANAGER_KEY
        return kv_pb2.KeyValue(value=json.dumps({"manager": self.manager}).encode(), mod_revision=40)


class FakePods:
    """Six pods on three nodes."""

    def views(self) -> list[ObservedPod]:
        return list(PODS)

    def ready(self) -> list[ObservedPod]:
        return list(PODS)


def cluster(root: Path, *, client: Any = None, **seen: Any) -> tuple[TestCluster, FakeCluster]:
    """A test cluster with its processes. r2 is the leader, and r3 has the appointed manager."""
    local = FakeCluster(root)
    names = tuple(r.name for r in local.spec.replicas), tuple(n.name for n in local.spec.nodes)
    found = TestCluster(
        driver=LocalDriver(cast(Any, local)), client=client, kv=cast(Any, FakeStore("r3")), replicas=cast(Any, None),
        pods=cast(Any, FakePods()), links=None, clock=ManualClock(), rand=SeededRand(1), say=lambda _: None,
        undo=UndoList(root / "chaos"),
        seen=ObservedCluster(*names, **{"leader": "r2", "manager": "r3", "term": 4, "pods": PODS, **seen}),
    )  # fmt: skip
    return found, local
