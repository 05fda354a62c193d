"""Programs in pods find the certificate of the API's authority in their namespace."""

from __future__ import annotations

from functools import partial

import pytest

from controlplane.client.interface import NotFoundError
from controlplane.controllers.access.root_certificates import RootCertificates
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Namespace
from tests.unit.controllers import real_api_support
from tests.unit.controllers.real_api_support import Replica, replica


async def told(r: Replica, namespace: str) -> str:
    found = await r.client.get(ConfigMap, "kube-root-ca.crt", namespace=namespace)
    return found.data["ca.crt"]


async def test_every_namespace_has_the_authority_of_now(monkeypatch: pytest.MonkeyPatch) -> None:
    authority = [b"old"]
    factories = [partial(RootCertificates, authorities=lambda: authority[0])]
    monkeypatch.setattr(real_api_support, "all_controllers", lambda: factories)
    async with replica() as r:
        await r.live(0.3)
        assert await told(r, "default") == "old"
        await r.client.create(Namespace(metadata={"name": "team"}))
        await r.live(0.3)
        assert await told(r, "team") == "old"
        authority[0] = b"new"
        r.clock.advance(60)
        await r.live(0.3)
        assert {await told(r, "default"), await told(r, "team")} == {"new"}


async def test_a_copy_that_somebody_changed_or_deleted_is_there_again_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    factories = [partial(RootCertificates, authorities=lambda: b"ours")]
    monkeypatch.setattr(real_api_support, "all_controllers", lambda: factories)
    async with replica() as r:
        await r.live(0.3)
        await r.client.delete(ConfigMap, "kube-root-ca.crt", namespace="default")
        await r.live(0.3)
        assert await told(r, "default") == "ours"
        copy = await r.client.get(ConfigMap, "kube-root-ca.crt", namespace="default")
        copy.data["ca.crt"] = "theirs"
        await r.client.update(copy)
        await r.live(0.3)
        assert await told(r, "default") == "ours"


async def test_without_tls_there_is_none(monkeypatch: pytest.MonkeyPatch) -> None:
    factories = [partial(RootCertificates, authorities=lambda: b"")]
    monkeypatch.setattr(real_api_support, "all_controllers", lambda: factories)
    async with replica() as r:
        await r.live(0.3)
        with pytest.raises(NotFoundError):
            await told(r, "default")
