"""Helpers that ``test_negotiation`` shares with other test files."""

from __future__ import annotations

from typing import Any

from controlplane.pb.k8s.runtime_pb2 import Unknown
from tests.unit.rest.server_support import Site


def opened(data: bytes, kind: str, form: Any) -> Any:
    """Unpack a message from Kubernetes' protobuf envelope."""
    assert data.startswith(b"k8s\0")
    envelope = Unknown.FromString(data[4:])
    assert envelope.typeMeta.kind == kind
    return form.FromString(envelope.raw)


async def raw(site: Site, path: str, accept: str) -> tuple[str, bytes]:
    async with site.http.get(site.url(path), headers={"Accept": accept}) as answer:
        return answer.headers["Content-Type"], await answer.read()
