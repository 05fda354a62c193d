"""A node reads the certificate of an Ingress only when its view shows a change."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from controlplane.base.clock import SystemClock
from controlplane.kube.ingresses import CONTROLLER, INGRESSES, as_ingress
from controlplane.kube.kinds import info_named
from controlplane.node_views.contents import INGRESS_SECRETS
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from node.ingress.certificates import IngressCertificates
from node.ingress.routes import IngressRoutes, TlsSecret
from node.ingress.view_relay import INGRESS_KINDS, ViewRelay
from tests.unit.node.support import RecordedEvents
from tests.unit.node_views.support import view_rig
from tests.waiting import eventually


def networking(kind: str, name: str, **spec: Any) -> dict[str, Any]:
    return {"apiVersion": "networking.k8s.io/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}


async def test_a_certificate_is_read_once_for_each_change(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("certificates._RETRY_S", "certificates._AGAIN_S"):
        monkeypatch.setattr(f"node.ingress.{name}", 0.005)
    monkeypatch.setattr("controlplane.node_views.ingress_secrets.RETRY_S", 0.0)
    async with view_rig() as rig:
        await rig.client.apply(networking("IngressClass", "ours", controller=CONTROLLER))
        backend = {"service": {"name": "web", "port": {"number": 80}}}
        for name in ("ours", "other"):
            tls = [{"hosts": ["shop.example"], "secretName": name}]
            await rig.client.apply(networking("Ingress", name, ingressClassName=name, defaultBackend=backend, tls=tls))
        ViewRelay(view := rig.follow("node", INGRESS_KINDS))
        await eventually(lambda: INGRESS_SECRETS in view.topics and view.topics[INGRESS_SECRETS].entries)
        assert list(view.topics[INGRESS_SECRETS].entries) == ["secrets default/ours"]
        reads: list[str] = []

        async def read(secret: TlsSecret) -> Unstructured:
            reads.append(secret.name)
            return await rig.client.get(info_named("v1", "Secret"), secret.name, namespace=secret.namespace)

        certificates = IngressCertificates(read, RecordedEvents(), SystemClock(), view.topics)
        certificates.follow(IngressRoutes([as_ingress(await rig.client.get(INGRESSES, "ours", namespace="default"))]))
        rig.tasks.append(asyncio.create_task(certificates.run()))
        for count, value in enumerate(("YQ==", "Yg=="), 1):
            await eventually(lambda: len(reads) >= count, timeout_s=5)  # noqa: B023
            await asyncio.sleep(0.05)
            assert len(reads) == count
            await rig.client.apply(
                {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "ours"}, "data": {"k": value}}
            )
        await eventually(lambda: len(reads) == 3, timeout_s=5)
