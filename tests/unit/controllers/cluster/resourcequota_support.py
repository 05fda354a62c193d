"""Helpers that ``test_resourcequota`` shares with other test files."""

from __future__ import annotations

import json
from typing import Any

from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.core_v1_pb2 import ResourceQuota
from tests.unit.controllers.real_api_support import Replica


def quota(hard: dict[str, str], **spec: Any) -> dict[str, Any]:
    meta = {"name": "all", "namespace": "default"}
    return {"apiVersion": "v1", "kind": "ResourceQuota", "metadata": meta, "spec": {"hard": hard, **spec}}


async def used(site: Replica) -> dict[str, str]:
    row: Any = info_of(ResourceQuota).as_type
    found = await site.client.get(row, "all", namespace="default")
    return dict(json.loads(found.status.text or b"{}").get("used", {}))
