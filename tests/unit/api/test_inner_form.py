"""Built-in kinds are messages inside the server. Neither the store nor clients can tell."""

from __future__ import annotations

import json
from typing import Any

import pytest

from controlplane.api.codec import as_answered, read_inner
from controlplane.api.registry import built_in
from controlplane.api.stored import storage
from controlplane.kube.encoding.envelope import packed, unpacked, unpacked_message
from controlplane.kube.encoding.presence import has_presence
from controlplane.kube.encoding.unstructured import fields_of, from_values, set_fields, to_stored
from controlplane.kube.errors import InvalidError
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.pb.etcd.rpc_pb2 import RangeRequest
from controlplane.pb.k8s.apps_v1_pb2 import Deployment
from controlplane.pb.k8s.coordination_v1_pb2 import Lease
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.api_diff.sampling import written
from tests.unit.api.support import Cluster

KEY = b"/registry/poddisruptionbudgets/default/web"
BUDGET = {"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": "web", "namespace": "default"}}
ODD = {
    "unknown field": {"spec": {"minAvailable": 1, "later": 2}, "status": {"later": 3}},
    "empty list": {"spec": {"selector": {"matchExpressions": []}}, "status": {"conditions": []}},
    "wrong type in the spec": {"spec": {"minAvailable": 1, "selector": 7}, "status": {"expectedPods": 0}},
    "wrong type in the status": {"spec": {"minAvailable": 1}, "status": {"expectedPods": "two"}},
}


def typed_samples():
    for sample in written():
        kind = built_in(sample.obj["apiVersion"], sample.kind)
        if kind is not None and kind.is_typed:
            yield kind, {name: value for name, value in sample.obj.items() if name != "metadata"}


def test_every_sample_is_stored_and_sent_as_its_json():
    for kind, fields in typed_samples():
        if kind.is_json and kind.stored_kind is None:
            namespace = "default" if kind.namespaced else ""
            plain = from_values(
                {**fields, "metadata": {"name": "a", "namespace": namespace}}, kind.api_version, kind.kind
            )
            value = to_stored(plain, kind.api_version)
            raw = storage.read(kind, KeyValue(key=storage.storage_key(kind, namespace, "a"), value=value))
            assert storage.encode(kind, storage.decode(kind, raw, 5)) == (value, raw), kind.kind
            sent = api_pb2.Object.FromString(storage.object_bytes(kind, raw, 5)).unstructured
            assert (sent.fields, sent.status) == (plain.fields, plain.status), kind.kind


def as_go_sends(message: Any) -> Any:
    """Set every field that is no pointer, as clients in Go do."""
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if field.is_repeated:
            if field.message_type is not None and not field.message_type.GetOptions().map_entry:
                for item in value:
                    as_go_sends(item)
        elif field.message_type is None:
            if not has_presence(field):
                setattr(message, field.name, value)
        elif message.HasField(field.name) or not has_presence(field):
            as_go_sends(value).SetInParent()
    return message


def test_a_protobuf_body_gives_the_same_object_as_its_json():
    for kind, fields in typed_samples():
        sent = as_go_sends(read_inner(kind, fields, []))
        body = packed(kind.api_version, kind.kind, sent.SerializeToString())
        direct = unpacked_message(body, kind.api_version, kind.message)
        assert direct == read_inner(kind, unpacked(body, drops_unknown=True)), kind.kind


def test_an_unusual_protobuf_body_is_left_to_the_reader_that_reports_errors():
    far = Lease(spec={"renewTime": {"seconds": 1 << 60}}).SerializeToString()
    for kind, raw in (("Lease", far), ("Lease", b"\xff"), ("Pod", b"")):
        assert unpacked_message(packed("coordination.k8s.io/v1", kind, raw), "coordination.k8s.io/v1", Lease) is None


def test_invalid_managed_fields_in_a_template_are_left_to_the_reader():
    """Regression: they were stored as sent, and Go clients could not convert the object to JSON."""
    sent = Deployment(spec={"template": {"metadata": {"managedFields": [{"fieldsV1": {"Raw": b"\xff"}}]}}})
    body = packed("apps/v1", "Deployment", sent.SerializeToString())
    assert unpacked_message(body, "apps/v1", Deployment) is None
    assert unpacked(body)["spec"]["template"]["metadata"]["managedFields"] == [{"fieldsV1": {}}]


def test_a_protobuf_field_of_a_newer_release_is_not_taken_for_original_json():
    """Regression: ``fields_of`` raised TypeError."""
    pod = Pod.FromString(Pod(spec={"nodeName": "n1"}).SerializeToString() + b"\x78\x01")
    assert fields_of(pod) == {"spec": {"nodeName": "n1"}}


async def with_budget(fields: dict[str, Any]) -> Cluster:
    cluster = await Cluster().start()
    await cluster.put_raw(KEY, json.dumps({**BUDGET, **fields}).encode())
    return cluster


async def stored_budget(cluster: Cluster) -> dict[str, Any]:
    values = json.loads((await cluster.kv.range(RangeRequest(key=KEY))).kvs[0].value)
    return {name: values[name] for name in ("spec", "status")}


@pytest.mark.parametrize("name", ODD)
async def test_json_that_the_message_cannot_hold_survives_reads_and_the_start_of_a_deletion(name):
    cluster = await with_budget(ODD[name])
    assert fields_of(await cluster.get("poddisruptionbudgets", "web")) == ODD[name]
    await cluster.delete("poddisruptionbudgets", "web", propagation_policy="Foreground")
    assert await stored_budget(cluster) == ODD[name]


@pytest.mark.parametrize("name", ODD)
async def test_a_write_of_one_part_keeps_the_json_of_the_other(name):
    cluster = await with_budget(ODD[name])
    budget = await cluster.get("poddisruptionbudgets", "web")
    set_fields(budget, {"spec": {"minAvailable": 2}})
    await cluster.update(budget)
    assert await stored_budget(cluster) == {**ODD[name], "spec": {"minAvailable": 2}}

    cluster = await with_budget(ODD[name])
    budget = await cluster.get("poddisruptionbudgets", "web")
    set_fields(budget, {"status": {"expectedPods": 4}})
    await cluster.api.update_status(api_pb2.UpdateRequest(object=api_pb2.Object(unstructured=budget)))
    assert await stored_budget(cluster) == {**ODD[name], "status": {"expectedPods": 4}}


async def test_a_value_of_a_wrong_type_is_shown_and_kept_but_a_new_one_is_refused():
    fields = ODD["wrong type in the spec"]
    cluster = await with_budget(fields)
    budget = await cluster.get("poddisruptionbudgets", "web")
    assert as_answered(budget)["spec"] == fields["spec"]
    budget.metadata.labels["a"] = "b"
    budget = await cluster.update(budget)
    assert await stored_budget(cluster) == fields
    set_fields(budget, {"spec": {**fields["spec"], "maxUnavailable": []}})
    with pytest.raises(InvalidError, match=r"spec\.maxUnavailable"):
        await cluster.update(budget)
