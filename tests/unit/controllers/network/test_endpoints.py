"""Endpoints of Services, and slices for Endpoints that users created, on the real API."""

from __future__ import annotations

import json
from typing import Any

import pytest

from controlplane.client.interface import NotFoundError
from controlplane.kube.encoding.messages import as_message, as_unstructured
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.core_v1_pb2 import Endpoints, Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.controllers.workload_rig import Fleet, fleet

pytestmark = pytest.mark.usefixtures("managers_client")

ROW: Any = info_of(Endpoints).as_type
PORTS = [{"name": "http", "port": 80}, {"name": "admin", "port": 81, "targetPort": 8081}]


async def apply(f: Fleet, kind: str, name: str, **fields: Any) -> None:
    manifest = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, **fields}
    await f.cluster.api.apply(api_pb2.ApplyRequest(manifest=json.dumps(manifest).encode(), default_namespace="default"))


async def pod(f: Fleet, name: str, app: str) -> None:
    container = {"name": "main", "image": "host", "command": ["sleep"]}
    manifest = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": app}}}
    manifest["spec"] = {"containers": [container]}
    await f.cluster.api.apply(api_pb2.ApplyRequest(manifest=json.dumps(manifest).encode(), default_namespace="default"))


async def endpoints(f: Fleet, name: str) -> Endpoints:
    return as_message(await f.client.get(ROW, name, namespace="default"), Endpoints)


async def mirrored(f: Fleet, name: str) -> list[tuple[str, str, list[int], bool]]:
    """Family, address, ports and readiness of each endpoint behind a Service."""
    slices = (await f.client.list(EndpointSlice, namespace="default")).items
    return sorted(
        (one.addressType, endpoint.addresses[0], [port.port for port in one.ports], endpoint.conditions.ready)
        for one in slices
        if one.metadata.labels["kubernetes.io/service-name"] == name
        for endpoint in one.endpoints
    )


async def test_a_service_that_selects_pods_has_endpoints() -> None:
    async with fleet() as f:
        await apply(f, "Service", "web", spec={"selector": {"app": "web"}, "ports": PORTS})
        await f.live(1)
        assert list((await endpoints(f, "web")).subsets) == []
        await pod(f, "a", "web")
        await f.live(1)
        (subset,) = (await endpoints(f, "web")).subsets
        assert [(one.ip, one.targetRef.name) for one in subset.addresses] == [("127.128.0.1", "a")]
        assert [(one.name, one.port, one.protocol) for one in subset.ports] == [
            ("http", 80, "TCP"),
            ("admin", 8081, "TCP"),
        ]
        revision = (await f.client.list(Service)).resource_version
        await f.live(2)
        assert (await f.client.list(Service)).resource_version == revision, "at rest nothing is written"
        await f.client.delete(Service, "web", namespace="default")
        await f.live(1)
        with pytest.raises(NotFoundError):
            await endpoints(f, "web")


async def test_endpoints_that_were_made_by_hand_are_mirrored_into_slices() -> None:
    async with fleet(0) as f:
        await apply(f, "Service", "db", spec={"ports": [{"port": 5432}]})
        subset = {"addresses": [{"ip": "192.0.2.10"}, {"ip": "2001:db8::1"}], "ports": [{"port": 5432}]}
        await apply(f, "Endpoints", "db", subsets=[{**subset, "notReadyAddresses": [{"ip": "192.0.2.11"}]}])
        await f.live(0.5)
        assert await mirrored(f, "db") == [
            ("IPv4", "192.0.2.10", [5432], True),
            ("IPv4", "192.0.2.11", [5432], False),
            ("IPv6", "2001:db8::1", [5432], True),
        ]
        names = {one.metadata.name for one in (await f.client.list(EndpointSlice, namespace="default")).items}
        await apply(f, "Endpoints", "db", subsets=[{"addresses": [{"ip": "192.0.2.12"}], "ports": [{"port": 5432}]}])
        await f.live(0.5)
        assert await mirrored(f, "db") == [("IPv4", "192.0.2.12", [5432], True)]
        (kept,) = (await f.client.list(EndpointSlice, namespace="default")).items
        assert kept.metadata.name in names
        revision = (await f.client.list(Service)).resource_version
        await f.live(2)
        assert (await f.client.list(Service)).resource_version == revision, "at rest nothing is written"
        await f.client.delete(ROW, "db", namespace="default")
        await f.live(0.5)
        assert await mirrored(f, "db") == []


async def test_endpoints_that_are_a_lock_or_have_no_service_are_not_mirrored() -> None:
    async with fleet(0) as f:
        subsets = [{"addresses": [{"ip": "192.0.2.10"}], "ports": [{"port": 5432}]}]
        lock = {"name": "lock", "annotations": {"control-plane.alpha.kubernetes.io/leader": "{}"}}
        await apply(f, "Service", "lock", spec={"ports": [{"port": 5432}]})
        await apply(f, "Endpoints", "lock", metadata=lock, subsets=subsets)
        await apply(f, "Endpoints", "alone", subsets=subsets)
        await f.live(0.5)
        assert (await mirrored(f, "lock"), await mirrored(f, "alone")) == ([], [])
        await apply(f, "Service", "alone", spec={"ports": [{"port": 5432}]})
        await f.live(0.5)
        assert len(await mirrored(f, "alone")) == 1


async def test_an_address_that_is_none_is_told() -> None:
    async with fleet(0) as f:
        await apply(f, "Service", "db", spec={"ports": [{"port": 5432}]})
        stored = Endpoints(metadata={"name": "db", "namespace": "default"})
        stored.subsets.add(addresses=[{"ip": "db.example.com"}], ports=[{"port": 1}])
        await f.store_unchecked(as_unstructured(stored, "v1"))
        await f.live(0.5)
        assert "FailedToUpdateEndpointSlices" in f.events.reasons()
