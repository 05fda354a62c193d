"""The gRPC service: it gives the same answers as the API server, and errors with details that any client can read."""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Any

import grpc
import pytest
from google.rpc import error_details_pb2, status_pb2  # type: ignore[import-untyped]
from prometheus_client import REGISTRY

from controlplane.api.service import add_services
from controlplane.base.errors import Code, StatusError
from controlplane.client.status import to_api_error
from controlplane.pb.k8s.core_v1_pb2 import Event, Node, ObjectReference
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.pb.quarterdeck.v1.api_pb2_grpc import ResourcesStub
from controlplane.transport.server import listen, new_server
from tests.tidy.sources import ROOT
from tests.unit.api.support import Cluster, config_map, node, pod


class Wire:
    """A cluster that serves a real port."""

    def __init__(self, cluster: Cluster, stub: Any) -> None:
        self.cluster = cluster
        self.stub = stub

    async def refused(self, call: Any) -> grpc.aio.AioRpcError:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await call
        return caught.value


class FakeAgents:
    """Fake agents that record their requests."""

    async def stream(self, node: Node, method: str, request: Any) -> AsyncGenerator[Any]:
        yield api_pb2.LogChunk(data=f"{method} {request.pod}/{request.container}@{node.metadata.name}".encode())

    async def ask(self, node: Node, method: str, request: Any, *, timeout_s: float) -> Any:
        raise NotImplementedError


@pytest.fixture
async def wire() -> AsyncIterator[Wire]:
    cluster = await Cluster(agents=FakeAgents()).start()
    server = new_server()
    add_services(server, cluster.api, log_index=lambda: 41)
    port = listen(server, "127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        yield Wire(cluster, ResourcesStub(channel))
    await server.stop(None)


async def test_a_write_is_told_the_log_index_before_it_is_proposed(wire: Wire) -> None:
    options = api_pb2.WriteOptions(request_id=b"0123456789abcdef")
    call = wire.stub.Create(api_pb2.CreateRequest(object=api_pb2.Object(config_map=config_map("a")), options=options))
    before = dict(await call.initial_metadata())
    await call
    assert before["qd-log-index"] == "41"


async def test_an_automatic_retry_of_grpc_gets_the_first_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    """gRPC repeats the same bytes, so it cannot set born_index. The retry of an applied write was refused."""
    cluster = await Cluster().start()
    await cluster.create(config_map("a", k="v"))
    patch, lost = cluster.api.patch, []

    async def lose_the_first_answer(*arguments: Any) -> api_pb2.Object:
        answer = await patch(*arguments)
        if lost:
            return answer
        lost.append(answer)
        raise StatusError(Code.UNAVAILABLE, "the answer is lost", unknown_outcome=True)

    monkeypatch.setattr(cluster.api, "patched", lose_the_first_answer)
    server = new_server()
    add_services(server, cluster.api)
    port = listen(server, "127.0.0.1:0")
    await server.start()
    request = api_pb2.PatchRequest(resource="configmaps", namespace="default", name="a", type=api_pb2.PatchRequest.JSON)
    request.patch, request.options.request_id = b'[{"op": "remove", "path": "/data/k"}]', b"0123456789abcdef"
    options = [("grpc.service_config", (ROOT / "examples" / "grpc" / "service_config.json").read_text())]
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", options) as channel:
            assert [await ResourcesStub(channel).Patch(request)] == lost
    finally:
        await server.stop(None)


async def test_a_written_object_can_be_read_listed_and_watched(wire: Wire) -> None:
    made = await wire.stub.Create(api_pb2.CreateRequest(object=api_pb2.Object(config_map=config_map("a", k="v"))))
    got = await wire.stub.Get(api_pb2.GetRequest(resource="configmaps", namespace="default", name="a"))
    listed = await wire.stub.List(api_pb2.ListRequest(resource="configmaps"))
    assert got == made == listed.items[0]
    watch = wire.stub.Watch(api_pb2.WatchRequest(resource="configmaps"))
    first, bookmark = await watch.read(), await watch.read()
    assert (first.object, bookmark.type) == (made, api_pb2.WatchEvent.BOOKMARK)
    await wire.stub.Delete(api_pb2.DeleteRequest(resource="configmaps", namespace="default", name="a"))
    assert (await asyncio.wait_for(watch.read(), 60)).type == api_pb2.WatchEvent.DELETED
    watch.cancel()


async def test_a_watch_confirms_that_it_is_open_before_its_first_event(wire: Wire) -> None:
    watch = wire.stub.Watch(api_pb2.WatchRequest(resource="pods", resource_version=str(wire.cluster.kv.revision)))
    await asyncio.wait_for(watch.initial_metadata(), 60)
    watch.cancel()


async def test_an_error_carries_its_reason_and_fields(wire: Wire) -> None:
    bad = pod("a")
    bad.spec.restartPolicy = "Sometimes"
    bad.spec.containers[0].ports.add(containerPort=0)
    error = await wire.refused(wire.stub.Create(api_pb2.CreateRequest(object=api_pb2.Object(pod=bad))))
    assert error.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert 'supported values: "Always", "OnFailure", "Never"' in (error.details() or "")
    trailers = dict(error.trailing_metadata() or ())
    details = status_pb2.Status.FromString(trailers["grpc-status-details-bin"]).details
    info, violations = error_details_pb2.ErrorInfo(), error_details_pb2.BadRequest()
    assert details[1].Unpack(info)
    assert details[2].Unpack(violations)
    assert info.reason == "Invalid"
    fields = [violation.field for violation in violations.field_violations]
    assert fields == ["spec.containers[0].ports[0].containerPort", "spec.restartPolicy"]
    seen = to_api_error(error, write=True)
    assert (seen.reason, [cause.field for cause in seen.causes]) == ("Invalid", fields)
    assert not seen.unknown_outcome


async def test_a_very_large_error_still_reaches_the_client(wire: Wire) -> None:
    bad = pod("a")
    bad.metadata.labels.update({f"{'x' * 200}é{i}": "y" for i in range(200)})
    error = await wire.refused(wire.stub.Create(api_pb2.CreateRequest(object=api_pb2.Object(pod=bad))))
    assert error.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert to_api_error(error, write=True).causes


async def test_a_lost_write_is_of_unknown_outcome(wire: Wire) -> None:
    wire.cluster.raft.lose_next(applied=True)
    error = await wire.refused(
        wire.stub.Create(api_pb2.CreateRequest(object=api_pb2.Object(config_map=config_map("a"))))
    )
    seen = to_api_error(error, write=True)
    assert (seen.code, seen.unknown_outcome) == (Code.UNAVAILABLE, True)


async def test_an_expired_watch_ends_with_out_of_range(wire: Wire) -> None:
    from controlplane.pb.etcd import rpc_pb2 as etcd

    start = wire.cluster.kv.revision
    for name in "abc":
        await wire.cluster.create(config_map(name))
    await wire.cluster.kv.compact(etcd.CompactionRequest(revision=wire.cluster.kv.revision))
    watch = wire.stub.Watch(api_pb2.WatchRequest(resource="configmaps", resource_version=str(start)))
    error = await wire.refused(watch.read())
    assert (error.code(), to_api_error(error, write=False).reason) == (grpc.StatusCode.OUT_OF_RANGE, "Expired")


async def test_logs_come_from_the_pods_node(wire: Wire) -> None:
    await wire.cluster.create(node("n1"))
    await wire.cluster.create(pod("a", node="n1"))
    request = api_pb2.LogsRequest(namespace="default", pod="a")
    assert [chunk.data async for chunk in wire.stub.Logs(request)] == [b"Logs a/main@n1"]
    await wire.cluster.create(pod("b"))
    for asked, said in (
        (api_pb2.LogsRequest(namespace="default", pod="b"), "does not have a host assigned yet"),
        (api_pb2.LogsRequest(namespace="default", pod="a", container="x"), "container x is not valid for pod a"),
        (api_pb2.LogsRequest(namespace="default", pod="c"), 'pods "c" not found'),
    ):
        error = await wire.refused(wire.stub.Logs(asked).read())
        assert said in (error.details() or "")


async def test_lease_renewals_are_audited_only_at_debug_level(wire: Wire, caplog: pytest.LogCaptureFixture) -> None:
    """Regression: an open console page wrote ten lines a second into the audit log."""
    caplog.set_level(logging.DEBUG, "quarterdeck.audit")
    lease = api_pb2.Unstructured(api_version="coordination.k8s.io/v1", kind="Lease")
    lease.metadata.name, lease.metadata.namespace = "a", "default"
    held = await wire.stub.Create(api_pb2.CreateRequest(object=api_pb2.Object(unstructured=lease)))
    for second in range(2):
        held.unstructured.fields.text = b'{"spec":{"renewTime":"2026-01-31T08:00:0%d.000000Z"}}' % second
        held = await wire.stub.Update(api_pb2.UpdateRequest(object=held))
    await wire.stub.Delete(api_pb2.DeleteRequest(resource="leases", namespace="default", name="a"))
    said = [(r.levelname, r.getMessage().split()[1]) for r in caplog.records if "kind=Lease" in r.getMessage()]
    assert said == [
        ("INFO", "verb=create"),
        ("DEBUG", "verb=update"),
        ("DEBUG", "verb=update"),
        ("INFO", "verb=delete"),
    ]


async def test_requests_are_counted_with_known_names_only(wire: Wire) -> None:
    def count(resource: str, code: str) -> float:
        return sum(
            sample.value
            for metric in REGISTRY.collect()
            if metric.name == "apiserver_request"
            for sample in metric.samples
            if sample.name.endswith("_total")
            and (sample.labels["resource"], sample.labels["code"], sample.labels["verb"]) == (resource, code, "GET")
        )

    missed, invented = count("pods", "404"), count("", "404")
    await wire.refused(wire.stub.Get(api_pb2.GetRequest(resource="pods", namespace="default", name="x")))
    await wire.refused(wire.stub.Get(api_pb2.GetRequest(resource="made-up", namespace="default", name="x")))
    assert count("pods", "404") == missed + 1
    assert count("", "404") == invented + 1


async def test_each_external_write_is_one_audit_line_with_its_caller(
    wire: Wire, caplog: pytest.LogCaptureFixture
) -> None:
    """Regression: nobody could find out who had deleted a Deployment."""
    caplog.set_level(logging.INFO, "quarterdeck.audit")

    def lines() -> list[str]:
        said = [r.getMessage() for r in caplog.records if r.name == "quarterdeck.audit"]
        caplog.clear()
        return [re.sub(r"127\.0\.0\.1:\d+", "PEER", line) for line in said]

    made = await wire.stub.Create(api_pb2.CreateRequest(object=api_pb2.Object(config_map=config_map("a", k="secret"))))
    revision = int(made.config_map.metadata.resourceVersion)
    await wire.stub.Update(api_pb2.UpdateRequest(object=made))  # this update changes nothing
    patch = api_pb2.PatchRequest(
        resource="configmaps",
        namespace="default",
        name="a",
        type=api_pb2.PatchRequest.MERGE,
        patch=b'{"data":{"k":"v"}}',
    )
    await wire.stub.Patch(patch)
    await wire.stub.Delete(api_pb2.DeleteRequest(resource="configmaps", namespace="default", name="a"))
    assert lines() == [
        f"event=write verb={verb} kind=ConfigMap object=default/a revision={revision + n} caller='ipv4:PEER'"
        for n, verb in enumerate(("create", "update", "delete"))
    ]
    await wire.cluster.put_raw(b"/registry/configmaps/default/odd", b"hello")
    await wire.stub.Delete(api_pb2.DeleteRequest(resource="configmaps", namespace="default", name="odd"))
    assert ["verb=delete kind=ConfigMap object=default/odd" in line for line in lines()] == [True]

    # Frequent writes are logged at the debug level: statuses, Events, and writes of the replica itself.
    made = await wire.stub.Create(api_pb2.CreateRequest(object=api_pb2.Object(pod=pod("p"))))
    lines()
    made.pod.status.phase = "Running"
    await wire.stub.UpdateStatus(api_pb2.UpdateRequest(object=made))
    event = Event(involvedObject=ObjectReference(namespace="default"))
    event.metadata.name, event.metadata.namespace = "e", "default"
    await wire.stub.Create(api_pb2.CreateRequest(object=api_pb2.Object(event=event)))
    await wire.cluster.create(config_map("b"))
    assert lines() == []
    binding = api_pb2.Binding(namespace="default", name="p", node_name="n1")
    await wire.stub.Bind(api_pb2.BindRequest(bindings=[binding]))
    assert ["verb=bind kind=Pod object=default/p" in line for line in lines()] == [True]
