"""Node's protobufjs reads the answers of all public gRPC methods as Python's protobuf does.

Protobuf merges several copies of a field, but protobufjs keeps only the last. So every answer must have each singular
field once.
"""

from __future__ import annotations

import base64
import importlib
import json
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from google.protobuf import any_pb2, duration_pb2
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from google.protobuf.message_factory import GetMessageClass
from google.rpc import error_details_pb2, status_pb2  # type: ignore[import-untyped]
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2

from controlplane.qd.local_cluster.cluster import LocalCluster
from tests.e2e.chaos_agent_support import agent
from tests.e2e.protobufjs import calls
from tests.e2e.protobufjs.calls import Answer, Recorder
from tests.e2e.support import PATIENCE_S, REPOSITORY, Qd, wait_until
from tests.ports import free_port
from tests.wire_format import duplicates

pytestmark = [
    pytest.mark.long,
    pytest.mark.needs("node", "nodejs"),
    pytest.mark.needs("npm", "npm"),
    pytest.mark.timeout(300),
]

PORT_BASE = 23_700
PROTO = REPOSITORY / "proto"
SCRIPTS = Path(__file__).with_name("protobufjs")
STANDARD = (any_pb2, duration_pb2, status_pb2, error_details_pb2, health_pb2, reflection_pb2)
#: The container runtime serves the first, and only Quarterdeck's own processes call the second.
NOT_PUBLIC = ("cri/", "quarterdeck/internal/")


def public_methods() -> set[str]:
    names = (file.relative_to(PROTO).with_suffix("").as_posix() for file in PROTO.rglob("*.proto"))
    ours = [
        importlib.import_module(f"controlplane.pb.{name.replace('/', '.')}_pb2")
        for name in names
        if not name.startswith(NOT_PUBLIC)
    ]
    services = [service for module in (*ours, *STANDARD) for service in module.DESCRIPTOR.services_by_name.values()]
    return {method.full_name for service in services for method in service.methods}


@pytest.fixture(scope="module")
def scripts(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the scripts and their locked packages."""
    folder = tmp_path_factory.mktemp("protobufjs")
    for file in (*SCRIPTS.glob("*.js"), *SCRIPTS.glob("*.json")):
        shutil.copy(file, folder)
    run(folder, "npm", "ci", "--prefer-offline", "--ignore-scripts", "--no-audit", "--no-fund")
    return folder


def run(folder: Path, *argv: str | Path, stdin: str = "") -> str:
    done = subprocess.run(argv, cwd=folder, input=stdin, capture_output=True, text=True, timeout=200, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def qd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Qd]:
    made = Qd(tmp_path_factory.mktemp("answers"))
    try:
        made.ok("local", "up", "--replicas", "1", "--nodes", "1", "--port-base", str(PORT_BASE))
        made.ok("apply", "-f", str(SCRIPTS / "objects.yaml"))
        wait_until(lambda: "Running" in made.run("get", "pod", "web").stdout, PATIENCE_S)
        yield made
    finally:
        made.clean_up()


@pytest.fixture(scope="module")
def answers(qd: Qd) -> list[Answer]:
    public_methods()  # this imports the descriptors
    recorder = Recorder(LocalCluster.open(qd.root))
    calls.foreign_objects(recorder)
    calls.reads(recorder)
    calls.over_http(recorder)
    calls.writes(recorder)
    calls.containers(recorder)
    calls.agents(recorder)
    address = f"127.0.0.1:{free_port()}"
    with agent(qd, address):
        calls.chaos(recorder, address)
    calls.keys(recorder)
    calls.maintenance(recorder)
    calls.users(recorder)
    calls.members(recorder)
    return recorder.answers


def test_every_public_method_has_answered(answers: list[Answer]) -> None:
    """Add the call of a new method to ``protobufjs/calls.py``. No method is unimplemented."""
    assert {answer.method for answer in answers if answer.method} == public_methods()


def test_no_answer_repeats_a_singular_field(answers: list[Answer]) -> None:
    assert {(one.method, path) for one in answers for path in duplicates(one.type, one.data)} == set()


def test_protobufjs_decodes_every_answer_as_python_does(answers: list[Answer], scripts: Path) -> None:
    standard = FileDescriptorSet()
    for module in STANDARD:
        module.DESCRIPTOR.CopyToProto(standard.file.add())
    (scripts / "standard.bin").write_bytes(standard.SerializeToString())
    sent = json.dumps([(one.type.full_name, base64.b64encode(one.data).decode()) for one in answers])
    results = json.loads(run(scripts, "node", "recode.js", PROTO, "standard.bin", stdin=sent))
    misread = set()
    for answer, result in zip(answers, results, strict=True):
        decode = GetMessageClass(answer.type).FromString
        expected = decode(answer.data)
        expected.DiscardUnknownFields()  # protobufjs keeps none
        if "error" in result or decode(base64.b64decode(result["data"])) != expected:
            misread.add((answer.method or answer.type.full_name, result.get("error", "other values")))
    assert misread == set()


@pytest.mark.parametrize(
    ("label", "options"),
    [("plain", {}), ("strings", {"keepCase": True, "longs": "String", "enums": "String", "oneofs": True})],
)
def test_a_node_client_updates_what_it_got_and_changes_nothing_else(
    qd: Qd, scripts: Path, label: str, options: dict[str, Any]
) -> None:
    resources = ["pods", "deployments", "configmaps", "secrets", "services", "leases"]
    cluster = LocalCluster.open(qd.root)
    admin = cluster.pki.admin
    settings: dict[str, Any] = {
        "proto": PROTO,
        "address": cluster.spec.replicas[0].client,
        "tls": [admin.ca, admin.key, admin.cert],
        "options": options,
        "label": label,
        "objects": [{"resource": resource, "namespace": "default", "name": "web"} for resource in resources],
    }

    def stored() -> list[Any]:
        objects = [Recorder(cluster).call("Resources.Get", request) for request in settings["objects"]]
        found = [getattr(one, one.WhichOneof("kind")) for one in objects]
        for one in found:
            one.metadata.ClearField("resourceVersion")
            one.metadata.ClearField("managedFields")
            if "status" in one.DESCRIPTOR.fields_by_name:
                one.ClearField("status")
        return found

    public_methods()  # this imports the descriptors
    expected = stored()
    for one in expected:
        one.metadata.labels[label] = "yes"
    results = json.loads(run(scripts, "node", "get_and_update.js", json.dumps(settings, default=str)))
    assert dict(zip(resources, results, strict=True)) == dict.fromkeys(resources, "updated")
    assert stored() == expected
