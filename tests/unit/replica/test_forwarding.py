"""The aggregator of a replica follows the APIServices, and its controllers use the replica's kinds and certificate."""

from __future__ import annotations

from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.cluster.aggregation import API_SERVICE
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap
from controlplane.replica.forwarding import Forwarding
from tests.unit.api.support import Cluster
from tests.unit.controllers.real_api_support import Replica
from tests.unit.rest.api_services_support import tides


async def test_a_replica_registers_its_own_apis_and_follows_those_of_others() -> None:
    cluster = await Cluster().start()
    made: list[Forwarding] = []

    async def refresh() -> None:
        """The kinds never change."""

    def controller(env: Environment, number: int) -> Controller:
        if not made:
            made.append(Forwarding(cluster.api, cluster.kv, env.caches, env.clock, env.rand))
        return made[0].controllers(refresh, lambda: b"authority")[number](env)

    replica = Replica(cluster, [lambda env, number=number: controller(env, number) for number in range(4)])
    (forwarding,) = made
    try:
        await replica.lead()
        await cluster.apply({"apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", **tides()})
        await replica.live(0.5)
        names = await cluster.names("apiservices")
        assert {"v1.", "v1.apps", "v1.authorization.k8s.io"} <= set(names)
        assert "v1beta1.metrics.k8s.io" not in names
        settings = await replica.client.get(ConfigMap, "extension-apiserver-authentication", namespace="kube-system")
        assert settings.data["requestheader-allowed-names"] == '["front-proxy-client"]'
        assert forwarding.aggregator.find("tides.example.com/v1") is not None
        await replica.client.delete(API_SERVICE, "v1.tides.example.com")
        await replica.live(0.1)
        assert forwarding.aggregator.find("tides.example.com/v1") is None
    finally:
        await replica.stop()
        await forwarding.close()
