"""Quotas apply to updates of Services."""

from __future__ import annotations

import pytest

from controlplane.client.interface import ApiError
from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from tests.unit.controllers.cluster.resourcequota_support import quota, used
from tests.unit.controllers.real_api_support import replica


async def test_a_new_type_of_a_service_is_charged_to_the_quota() -> None:
    """Regression: only creations were charged, so an update could take any number of node ports."""
    async with replica() as r:
        await r.client.apply(quota({"services.nodeports": "1"}))
        await r.live(0.3)
        services = []
        for name in ("first", "second"):
            service = Service(metadata=ObjectMeta(name=name, namespace="default"))
            service.spec.ports.add(port=80)
            services.append(await r.client.create(service))
            services[-1].spec.type = "NodePort"
        await r.client.update(services[0])
        assert await used(r) == {"services.nodeports": "1"}
        with pytest.raises(ApiError, match="exceeded quota"):
            await r.client.update(services[1])
