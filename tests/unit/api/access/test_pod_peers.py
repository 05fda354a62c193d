"""A node learns from other nodes' pods only what network policies need."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import grpc
import pytest

from controlplane.base.security.identity import node
from controlplane.kube.objects import UNFINISHED
from controlplane.pb.quarterdeck.v1 import api_pb2 as pb
from controlplane.transport.handlers import LocalContext
from tests.unit.api.access.access_support import ALICE, READ_PODS, Gate, RefusedError
from tests.unit.api.support import pod

PEERS = pb.ListRequest(resource="pods", field_selector=UNFINISHED, limit=500)


async def gate_with_pod(folder: Path) -> Gate:
    gate = Gate(folder)
    await gate.cluster.start()
    made = pod("db", labels={"app": "db"}, node="n2")
    made.metadata.annotations["note"] = "hunter2"
    made.spec.containers[0].env.add(name="PASSWORD", value="hunter2")
    made.spec.containers[0].ports.add(name="sql", containerPort=5432)
    await gate.cluster.create(made)
    return gate


async def test_a_node_lists_labels_and_ports_of_pods_but_no_environment_variables(tmp_path: Path) -> None:
    gate = await gate_with_pod(tmp_path)
    await gate.let(READ_PODS)
    assert b"hunter2" in await gate.ask(ALICE, "List", PEERS)
    page = await gate.ask(node("n1"), "List", PEERS)
    assert b"hunter2" not in page.SerializeToString()
    peer = page.items[0].pod
    assert (peer.metadata.labels["app"], peer.spec.nodeName, peer.spec.containers[0].ports[0].name) == (
        "db", "n2", "sql",
    )  # fmt: skip
    for resource in ("namespaces", "networkpolicies"):
        await gate.ask(node("n1"), "List", pb.ListRequest(resource=resource))


async def test_a_node_watches_the_same_view(tmp_path: Path) -> None:
    gate = await gate_with_pod(tmp_path)
    before = (await gate.ask(node("n1"), "List", PEERS)).resource_version
    await gate.cluster.delete("pods", "db", grace_period_seconds=0)
    handler: Any = await gate.handlers.find("/quarterdeck.v1.Resources/Watch", ())
    seen: list[bytes] = []

    async def write(event: bytes) -> None:
        if pb.WatchEvent.FromString(event).HasField("object"):
            seen.append(event)
            raise ConnectionResetError

    context = LocalContext((), write, auth={"x509_pem_cert": [gate.certificate(node("n1"))]})
    watch = pb.WatchRequest(resource="pods", field_selector=UNFINISHED, resource_version=before)
    with pytest.raises((grpc.aio.AbortError, ConnectionResetError)):
        await handler.unary_stream(watch, context)
    assert pb.WatchEvent.FromString(seen[0]).object.pod.metadata.labels["app"] == "db"
    assert b"hunter2" not in seen[0]


async def test_a_node_reads_pods_in_no_other_way(tmp_path: Path) -> None:
    gate = await gate_with_pod(tmp_path)
    for method, request in (
        ("Get", pb.GetRequest(resource="pods", namespace="default", name="db")),
        ("List", pb.ListRequest(resource="pods", limit=500)),
        ("List", pb.ListRequest(resource="pods", field_selector=UNFINISHED)),
        ("Watch", pb.WatchRequest(resource="pods")),
    ):
        with pytest.raises(RefusedError, match="PERMISSION_DENIED"):
            await gate.ask(node("n1"), method, request)
