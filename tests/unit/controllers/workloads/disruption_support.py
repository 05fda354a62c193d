"""Helpers that ``test_disruption`` shares with other test files."""

from __future__ import annotations

import json
from typing import Any

from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.policy_v1_pb2 import PodDisruptionBudget
from tests.unit.controllers.real_api_support import Replica


def budget(name: str = "web", **spec: Any) -> dict[str, Any]:
    return {
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": {"name": name, "namespace": "default"},
        "spec": {"selector": {"matchLabels": {"app": "web"}}, **spec},
    }


async def status(site: Replica, name: str = "web") -> dict[str, Any]:
    row: Any = info_of(PodDisruptionBudget).as_type
    found = await site.client.get(row, name, namespace="default")
    return dict(json.loads(found.status.text or b"{}"))
