"""Protobuf and JSON bodies of the same object have the same meaning. A body that cannot be decoded is refused with the
reason."""

from __future__ import annotations

import base64
import json
from typing import Any

import pytest

from controlplane.api.codec import to_dict
from controlplane.kube.encoding.envelope import unpacked
from controlplane.kube.encoding.jsonpb import VALUES_MAX, to_json
from controlplane.kube.errors import ApiError
from controlplane.pb.etcd.rpc_pb2 import PutRequest, RangeRequest
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, PersistentVolumeClaim, Pod, Secret
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointPort
from controlplane.pb.k8s.meta_v1_pb2 import DeleteOptions
from controlplane.pb.k8s.rbac_v1_pb2 import Role
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.api.support import Cluster
from tests.unit.kube.encoding.envelope_support import RECORDED, envelope


def _without_empty(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _without_empty(inner) for name, inner in value.items() if inner not in (None, "", {}, [])}
    return [_without_empty(inner) for inner in value] if isinstance(value, list) else value


@pytest.mark.parametrize("row", RECORDED, ids=lambda row: row["command"])
def test_what_kubectl_sends_says_what_it_prints_as_json(row: dict[str, Any]) -> None:
    said = unpacked(base64.b64decode(row["body"]))
    said.pop("status", None)  # clients cannot set the status, and its zero values differ by version
    assert _without_empty(said) == row["json"]


def test_a_zero_stays_where_it_says_something() -> None:
    pod = Pod()
    pod.spec.terminationGracePeriodSeconds = 0
    pod.spec.hostNetwork = False
    pod.spec.volumes.add(name="v").volumeSource.emptyDir.SetInParent()
    said = unpacked(envelope("v1", "Pod", pod.SerializeToString()))
    assert said["spec"] == {"terminationGracePeriodSeconds": 0, "volumes": [{"name": "v", "emptyDir": {}}]}
    secret = Secret(data={"token": b""}, immutable=False, type="")
    said = unpacked(envelope("v1", "Secret", secret.SerializeToString()))
    assert said == {"apiVersion": "v1", "kind": "Secret", "data": {"token": ""}, "immutable": False}


def test_an_empty_string_stays_where_it_says_something() -> None:
    """Regression: kubectl describe service crashed on a port without a name. An empty class means no class, and not the
    default one."""
    claim = PersistentVolumeClaim()
    claim.spec.storageClassName = claim.spec.volumeName = ""
    assert unpacked(envelope("v1", "PersistentVolumeClaim", claim.SerializeToString()))["spec"] == {
        "storageClassName": ""
    }
    assert to_json(EndpointPort(name="", port=80)) == {"name": "", "port": 80}


def test_delete_options_are_those_of_every_version() -> None:
    options = DeleteOptions(gracePeriodSeconds=0, propagationPolicy="Orphan", dryRun=["All"])
    said = unpacked(envelope("apps/v1", "DeleteOptions", options.SerializeToString()))
    del said["apiVersion"], said["kind"]
    assert said == {"gracePeriodSeconds": 0, "propagationPolicy": "Orphan", "dryRun": ["All"]}


def test_an_empty_field_of_a_newer_client_is_passed_over() -> None:
    raw = ConfigMap(data={"a": "b"}).SerializeToString() + b"\xf2\x07\x00"  # field 126, a zero-length value
    assert unpacked(envelope("v1", "ConfigMap", raw))["data"] == {"a": "b"}


def _volume_of_field_99() -> bytes:
    volume = b"\x0a\x01v" + b"\x12\x05" + b"\x9a\x06\x02\x0a\x00"
    spec = b"\x0a" + bytes([len(volume)]) + volume
    return b"\x12" + bytes([len(spec)]) + spec


@pytest.mark.parametrize(
    ("body", "reason", "said"),
    [
        (b"", "BadRequest", "not a protobuf object"),
        (b'{"kind":"Pod"}', "BadRequest", "not a protobuf object"),
        (b"k8s\0\xff", "BadRequest", "not a protobuf object"),
        (envelope("v1", "Pod", b"\xff"), "BadRequest", "not a valid Pod in protobuf"),
        (envelope("v1", "Secret", b"\x0a\x03\x0a\x01\xff"), "BadRequest", "not UTF-8"),
        (envelope("", "", b""), "UnsupportedMediaType", "send JSON"),
        (envelope("example.com/v1", "Ship", b""), "UnsupportedMediaType", '"Ship" in version "example.com/v1"'),
        (envelope("v1", "PodSpec", b""), "UnsupportedMediaType", '"PodSpec" in version "v1"'),
        (envelope("v1", "Pod", _volume_of_field_99()), "BadRequest", "the Pod has field 99 of VolumeSource"),
        (
            envelope("rbac.authorization.k8s.io/v1", "Role", b"\x12\x00" * (VALUES_MAX + 1)),
            "BadRequest",
            f"more than {VALUES_MAX} values",
        ),
        # groups that are nested ever deeper
        (envelope("v1", "Pod", b"\x0b" * 1000), "BadRequest", "not a valid Pod in protobuf"),
    ],
)
def test_what_cannot_be_read_is_refused(body: bytes, reason: str, said: str) -> None:
    with pytest.raises(ApiError) as caught:
        unpacked(body)
    assert (caught.value.reason, said in caught.value.message) == (reason, True), caught.value.message


def test_a_list_inside_a_list_counts_too() -> None:
    role = Role()
    for _ in range(3):
        role.rules.add(verbs=[""] * (VALUES_MAX // 3))
    with pytest.raises(ApiError, match="more than"):
        unpacked(envelope("rbac.authorization.k8s.io/v1", "Role", role.SerializeToString()))


async def test_what_kube_apiserver_stored_so_is_served_and_written_again_as_json() -> None:
    cluster = await Cluster().start()
    secret = Secret(data={"key": b"value"}, type="Opaque")
    secret.metadata.name, secret.metadata.namespace, secret.metadata.uid = "token", "default", "u-1"
    key = b"/registry/secrets/default/token"
    await cluster.kv.put(PutRequest(key=key, value=envelope("v1", "Secret", secret.SerializeToString())))
    asked = api_pb2.GetRequest(resource="secrets", namespace="default", name="token")
    found = (await cluster.api.get(asked)).unstructured
    assert to_dict(found)["data"] == {"key": "dmFsdWU="}
    found.metadata.labels["a"] = "b"
    await cluster.api.update(api_pb2.UpdateRequest(object=api_pb2.Object(unstructured=found)))
    stored = await cluster.kv.range(RangeRequest(key=key))
    assert json.loads(stored.kvs[0].value)["metadata"]["labels"] == {"a": "b"}
