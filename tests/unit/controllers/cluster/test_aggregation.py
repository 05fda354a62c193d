"""The availability of APIServices, the local ones, and the ConfigMap for extension servers."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest

from controlplane.api.destinations import unavailable
from controlplane.api.extension_servers import ExtensionServer, availability_of
from controlplane.controllers.cluster.aggregation import (
    API_SERVICE,
    ApiServiceAvailability,
    ExtensionAuthentication,
    LocalApiServices,
)
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from tests.unit.api.support import Cluster
from tests.unit.controllers.real_api_support import Replica

SETTINGS = "extension-apiserver-authentication"


class Leader(Replica):
    """A replica with the controllers for extension servers."""

    def __init__(self, cluster: Cluster) -> None:
        self.answers = True
        self.authorities = b""
        self.versions = ["v1", "apps/v1"]
        factories = [
            lambda env: ApiServiceAvailability(env, self._probe),
            lambda env: LocalApiServices(env, self._served),
            lambda env: ExtensionAuthentication(env, self._front_proxy, lambda: self.authorities),
        ]
        super().__init__(cluster, factories)

    async def _probe(self, _server: ExtensionServer) -> None:
        if not self.answers:
            raise unavailable("Connection refused")

    async def _served(self) -> list[str]:
        return self.versions

    async def _front_proxy(self) -> dict[str, str]:
        return {"requestheader-client-ca-file": "front"}

    async def register(self, group: str = "tides.example.com", port: int = 443) -> None:
        spec = {"group": group, "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1,
                "service": {"namespace": "default", "name": "tides", "port": port}}  # fmt: skip
        await self.cluster.apply(
            {"apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", "metadata": {"name": f"v1.{group}"},
             "spec": spec}
        )  # fmt: skip

    async def condition(self, name: str = "v1.tides.example.com", after_s: float = 0.0) -> tuple[str, str]:
        self.clock.advance(after_s)
        await self.live(0.2)
        found = availability_of(await self.client.get(API_SERVICE, name))
        return found["status"], found["reason"]

    async def names(self, kind: Any) -> list[str]:
        await self.live(0.2)
        return [one.metadata.name for one in (await self.client.list(kind)).items]


@pytest.fixture
async def leader() -> AsyncIterator[Leader]:
    made = Leader(await Cluster().start())
    await made.lead()
    await made.live(0.3)
    yield made
    await made.stop()


async def test_the_condition_names_what_is_missing(leader: Leader) -> None:
    await leader.register(port=444)
    assert await leader.condition() == ("False", "ServiceNotFound")
    service = Service(metadata=ObjectMeta(name="tides", namespace="default"))
    service.spec.ports.add(name="https", port=443)
    await leader.client.create(service)
    assert await leader.condition() == ("False", "ServicePortError")
    await leader.register()
    assert await leader.condition() == ("False", "EndpointsNotFound")
    meta = ObjectMeta(name="tides", namespace="default", labels={"kubernetes.io/service-name": "tides"})
    part = EndpointSlice(metadata=meta, addressType="IPv4")
    part.ports.add(name="https", port=8443)
    part = await leader.client.create(part)
    assert await leader.condition() == ("False", "MissingEndpoints")
    part.endpoints.add(addresses=["127.128.0.1"])
    await leader.client.update(part)
    assert await leader.condition() == ("True", "Passed")
    leader.answers = False
    assert await leader.condition(after_s=10) == ("False", "FailedDiscoveryCheck")
    leader.answers = True
    assert await leader.condition(after_s=2) == ("True", "Passed")


async def test_a_server_for_a_built_in_api_is_never_available(leader: Leader) -> None:
    await leader.register("apps")
    assert await leader.condition("v1.apps") == ("False", "BuiltIn")


async def test_local_api_services_follow_the_served_apis(leader: Leader) -> None:
    assert await leader.condition("v1.apps") == ("True", "Local")
    await leader.register()
    leader.versions = ["v1", "ships.example.com/v2"]
    await leader.client.delete(API_SERVICE, "v1.")
    await leader.live(0.1)
    leader.clock.advance(30)
    assert await leader.names(API_SERVICE) == ["v1.", "v1.tides.example.com", "v2.ships.example.com"]


async def test_the_settings_appear_when_they_are_needed_and_follow_the_authority(leader: Leader) -> None:
    assert await leader.names(ConfigMap) == []
    await leader.register()
    assert await leader.names(ConfigMap) == [SETTINGS]
    leader.authorities = b"cluster"
    leader.clock.advance(10)
    await leader.live(0.2)
    settings = await leader.client.get(ConfigMap, SETTINGS, namespace="kube-system")
    assert dict(settings.data) == {"requestheader-client-ca-file": "front", "client-ca-file": "cluster"}
