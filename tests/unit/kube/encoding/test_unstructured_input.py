"""Objects without a protobuf message of their own, in the forms that clients of the gRPC API and of etcd may write."""

from __future__ import annotations

import json

import pytest

from controlplane.kube.errors import ApiError
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.api.support import Cluster


@pytest.fixture
async def cluster() -> Cluster:
    return await Cluster().start()


def secret(name: str, text: bytes, kind: str = "Secret") -> api_pb2.Object:
    made = api_pb2.Unstructured(api_version="v1", kind=kind)
    made.metadata.name, made.metadata.namespace = name, "default"
    made.fields.text = text
    return api_pb2.Object(unstructured=made)


@pytest.mark.parametrize("value", [
    {"data": {"a": "\ud800"}}, {"metadata": {"name": "odd", "namespace": "default", "labels": {"a": "\ud800"}}},
    {"more": float("nan")}, {"more": float("inf")}, {"more": json.loads("[" * 1_000 + "]" * 1_000)},
])  # fmt: skip
async def test_a_stored_value_that_no_client_could_read_is_left_out_of_lists(cluster: Cluster, value: dict) -> None:
    await cluster.api.create(api_pb2.CreateRequest(object=secret("good", b"{}")))
    whole = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "odd", "namespace": "default"}, **value}
    await cluster.put_raw(b"/registry/secrets/default/odd", json.dumps(whole).encode())
    assert await cluster.names("secrets") == ["good"]


@pytest.mark.parametrize(
    "text",
    [b"nonsense", b"[1]", b'{"a": NaN}', b'{"a": 1e999}', b'{"a": 1, "a": 2}', b"\xff", b"[" * 100_000,
     b'{"a":' * 5_000 + b"1" + b"}" * 5_000],
    ids=lambda text: repr(text[:20]),
)  # fmt: skip
async def test_text_that_is_no_json_object_is_a_bad_request(cluster: Cluster, text: bytes) -> None:
    await cluster.api.create(api_pb2.CreateRequest(object=secret("there", b"{}")))
    for ask, request in (
        (cluster.api.create, api_pb2.CreateRequest(object=secret("new", text))),
        (cluster.api.update, api_pb2.UpdateRequest(object=secret("there", text))),
    ):
        with pytest.raises(ApiError) as refused:
            await ask(request)
        assert refused.value.reason == "BadRequest"


async def test_a_kind_with_a_message_is_not_taken_as_json(cluster: Cluster) -> None:
    with pytest.raises(ApiError, match="a Pod is sent as `pod`"):
        await cluster.api.create(api_pb2.CreateRequest(object=secret("p", b"{}", "Pod")))
