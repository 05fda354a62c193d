"""Helpers that ``test_custom_resources`` shares with other test files."""

from __future__ import annotations

from typing import Any

from controlplane.kube.kinds import KindInfo
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from tests.unit.controllers.real_api_support import Replica

SECRETS = KindInfo(Unstructured, "Secret", "v1", "secrets", "unstructured", True)


async def apply(r: Replica, manifest: dict[str, Any]) -> Any:
    return (await r.client.apply(manifest)).object.unstructured


async def names(r: Replica, row: KindInfo) -> list[str]:
    return [obj.metadata.name for obj in (await r.client.list(row)).items]
