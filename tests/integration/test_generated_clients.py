"""Clients that have only the descriptors of a release, or only server reflection, can call this version."""

from __future__ import annotations

import gzip
import os
import pickle
import subprocess
import sys
import sysconfig
from collections.abc import Iterable
from importlib import import_module
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf import json_format
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet
from google.protobuf.descriptor_pool import Default, DescriptorPool
from google.protobuf.message_factory import GetMessageClass
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

import quarterdeck
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.qd.cli.commands import qd

GOLDEN = Path(__file__).parents[1] / "golden" / "proto"
RESOURCES = "quarterdeck.v1.Resources"
#: The recipe is copied unchanged from the Makefile of 0.5.0.
MAKEFILE_OF_0_5_0 = r"""
define PROTOC
$(BIN)/python -m grpc_tools.protoc -Icontrolplane/pb=proto --python_out=$(1) --grpc_python_out=$(1) \
	--plugin=$(BIN)/protoc-gen-mypy --plugin=$(BIN)/protoc-gen-mypy_grpc --mypy_out=quiet:$(1) --mypy_grpc_out=quiet:$(1) \
	$$(cd proto && find . -name '*.proto' | LC_ALL=C sort | sed 's|^\./|controlplane/pb/|')
grep -L 'class .*Stub' $$(find $(1)/controlplane/pb -name '*_pb2_grpc.py') | while read -r f; do rm -f "$$f" "$${f}i"; done
find $(1)/controlplane/pb -mindepth 1 -type d -not -name __pycache__ -exec touch {}/__init__.py \;
endef

gen-into:
	$(call PROTOC,$(OUT))
"""  # noqa: E501
CLIENT_OF_0_5_0 = """
import os, sys, grpc
from controlplane.pb.etcd import rpc_pb2, rpc_pb2_grpc
from controlplane.pb.quarterdeck.v1 import api_pb2, api_pb2_grpc

assert api_pb2.__file__.startswith(os.getcwd()), api_pb2.__file__
with grpc.insecure_channel(sys.argv[1]) as channel:
    request = api_pb2.GetRequest(resource="namespaces", name="default")
    print(api_pb2_grpc.ResourcesStub(channel).Get(request, timeout=30).namespace.metadata.name)
    print(rpc_pb2_grpc.KVStub(channel).Range(rpc_pb2.RangeRequest(key=b"absent"), timeout=30).count)
"""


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


@pytest.mark.parametrize("release", sorted(GOLDEN.glob("*.binpb.gz")), ids=lambda path: path.name)
def test_a_client_with_the_descriptors_of_a_release_works(release: Path) -> None:
    pool = DescriptorPool()
    for file in files_of(release):
        pool.Add(file)
    with quarterdeck.cluster() as cluster, grpc.insecure_channel(cluster.endpoint) as channel:
        use_the_apis(channel, pool)


@pytest.mark.needs("make", "make")
def test_the_recipe_of_0_5_0_generates_a_working_client_from_the_old_layout(tmp_path: Path) -> None:
    assert qd("proto", "--old-layout", str(tmp_path / "proto")).exit_code == 0
    (tmp_path / "Makefile").write_text(MAKEFILE_OF_0_5_0)
    (out := tmp_path / "out").mkdir()
    subprocess.run(["make", "gen-into", f"BIN={Path(sys.executable).parent}", f"OUT={out}"], cwd=tmp_path, check=True)
    # Without the module "site", Python finds the libraries, but not this checkout.
    environment = {**os.environ, "PYTHONPATH": sysconfig.get_path("platlib")}
    with quarterdeck.cluster() as cluster:
        client = [sys.executable, "-S", "-c", CLIENT_OF_0_5_0, cluster.endpoint]
        assert subprocess.check_output(client, cwd=out, env=environment, text=True) == "default\n0\n"


def test_a_client_with_only_server_reflection_works() -> None:
    with quarterdeck.cluster() as cluster, grpc.insecure_channel(cluster.endpoint) as channel:
        database = ProtoReflectionDescriptorDatabase(channel)
        pool = DescriptorPool(database)
        for service in database.get_services():
            assert pool.FindServiceByName(service).methods
        use_the_apis(channel, pool)


def test_python_modules_and_their_descriptors_keep_the_names_of_0_5_0() -> None:
    """Modules that users generated from their own proto files refer to ours by both names."""
    for file in files_of(GOLDEN / "0.5.0.binpb.gz"):
        import_module(file.name.removesuffix(".proto").replace("/", ".") + "_pb2")
        assert Default().FindFileByName(file.name).package == file.package
    assert b"controlplane.pb.quarterdeck.v1.api_pb2" in pickle.dumps(api_pb2.GetRequest())
