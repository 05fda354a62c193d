"""Clients that have only the descriptors of a release, or only server reflection, can call this version."""

from __future__ import annotations

import gzip
import pickle
from collections.abc import Iterable
from importlib import import_module
from pathlib import Path
from typing import Any

import grpc
from google.protobuf import json_format
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet
from google.protobuf.descriptor_pool import Default, DescriptorPool
from google.protobuf.message_factory import GetMessageClass
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

import quarterdeck
from controlplane.base.releases import PREVIOUS
from controlplane.pb.quarterdeck.v1 import api_pb2

LAST_RELEASE = Path(__file__).parents[1] / "golden" / "proto" / f"{PREVIOUS.number}.binpb.gz"
RESOURCES = "quarterdeck.v1.Resources"


def files_of(release: Path) -> Iterable[FileDescriptorProto]:
    return FileDescriptorSet.FromString(gzip.decompress(release.read_bytes())).file


def call(channel: grpc.Channel, pool: DescriptorPool, name: str, request: dict[str, Any]) -> Any:
    """Call a method with the messages of ``pool``. For a stream, return its first message."""
    method = pool.FindMethodByName(name)
    sent, received = GetMessageClass(method.input_type), GetMessageClass(method.output_type)
    path = f"/{method.containing_service.full_name}/{method.name}"
    answers = channel.unary_stream(path, sent.SerializeToString, received.FromString)(
        json_format.ParseDict(request, sent()), timeout=30
    )
    try:
        return next(answers)
    finally:
        answers.cancel()


def use_the_apis(channel: grpc.Channel, pool: DescriptorPool) -> None:
    config_map = {"metadata": {"name": "greeting", "namespace": "default"}, "data": {"text": "ahoy"}}
    created = call(channel, pool, f"{RESOURCES}.Create", {"object": {"config_map": config_map}}).config_map
    named = {"resource": "configmaps", "namespace": "default", "name": "greeting"}
    assert call(channel, pool, f"{RESOURCES}.Get", named).config_map == created
    watch = {"resource": "configmaps", "field_selector": "metadata.name=greeting"}
    assert call(channel, pool, f"{RESOURCES}.Watch", watch).object.config_map.data["text"] == "ahoy"
    assert call(channel, pool, "quarterdeck.v1.Operator.Status", {}).role == "leader"
    assert call(channel, pool, "etcdserverpb.KV.Range", {"key": "AA==", "range_end": "AA==", "limit": 1}).count > 0


def test_a_client_with_the_descriptors_of_the_last_release_works() -> None:
    pool = DescriptorPool()
    for file in files_of(LAST_RELEASE):
        pool.Add(file)
    with quarterdeck.cluster() as cluster, grpc.insecure_channel(cluster.endpoint) as channel:
        use_the_apis(channel, pool)


def test_a_client_with_only_server_reflection_works() -> None:
    with quarterdeck.cluster() as cluster, grpc.insecure_channel(cluster.endpoint) as channel:
        database = ProtoReflectionDescriptorDatabase(channel)
        pool = DescriptorPool(database)
        for service in database.get_services():
            assert pool.FindServiceByName(service).methods
        use_the_apis(channel, pool)


def test_python_modules_and_their_descriptors_keep_their_names() -> None:
    """Modules that users generated from their own proto files refer to ours by both names."""
    for file in files_of(LAST_RELEASE):
        name = file.name if file.name.startswith("google/") else f"controlplane/pb/{file.name}"
        import_module(name.removesuffix(".proto").replace("/", ".") + "_pb2")
        assert Default().FindFileByName(name).package == file.package
    assert b"controlplane.pb.quarterdeck.v1.api_pb2" in pickle.dumps(api_pb2.GetRequest())
