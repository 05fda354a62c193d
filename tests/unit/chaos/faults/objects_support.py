"""Helpers that ``test_objects`` shares with other test files."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

from chaos.cluster.cluster import TestCluster
from controlplane.base.errors import Code
from controlplane.client import NotFoundError
from controlplane.pb.k8s.apps_v1_pb2 import Deployment
from tests.unit.chaos.faults.rig import cluster


class FakeApi:
    """An API with one Deployment and some nodes. It records the requests."""

    def __init__(self) -> None:
        self.replicas = 6
        self.asked: list[str] = []

    async def patch(self, kind: Any, name: str, patch: Any, *, namespace: str = "") -> Any:
        if kind is Deployment:
            self.replicas = patch["spec"]["replicas"]
            self.asked.append(f"{self.replicas} pods")
        else:
            self.asked.append(f"{name} unschedulable: {patch['spec']['unschedulable']}")
        return None

    async def delete(self, kind: Any, name: str) -> None:
        raise NotFoundError(Code.NOT_FOUND, name)

    get = delete

    async def list(self, kind: Any, **_: Any) -> Any:
        return SimpleNamespace(items=[])


def rig(folder: Path, **seen: Any) -> tuple[TestCluster, Any, FakeApi]:
    api = FakeApi()
    on, local = cluster(folder, client=api, wanted=6, **seen)
    return on, local, api
