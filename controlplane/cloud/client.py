"""The part of the API client that the cloud controllers use."""

from __future__ import annotations

from typing import Protocol

from controlplane.client.interface import ListResult
from controlplane.kube.objects import ObjT
from controlplane.pb.k8s.core_v1_pb2 import Pod

__all__ = ["CloudClient"]


class CloudClient(Protocol):
    """The client of a leader or of a separate process. Its reads are linearizable."""

    async def get(self, kind: type[ObjT], name: str, *, namespace: str = "") -> ObjT: ...

    async def list(self, kind: type[ObjT], *, namespace: str = "", field_selector: str = "") -> ListResult[ObjT]: ...

    async def create(self, obj: ObjT) -> ObjT: ...

    async def update(self, obj: ObjT) -> ObjT: ...

    async def update_status(self, obj: ObjT) -> ObjT: ...

    async def delete(self, kind: type[ObjT], name: str, *, uid: str = "", resource_version: str = "") -> ObjT: ...

    async def evict(self, name: str, *, namespace: str, uid: str = "") -> Pod: ...
