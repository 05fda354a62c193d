"""The columns of tables: names and cells equal those of a kube-apiserver for the same objects."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.api.columns import AGE, AgeCell, custom_cell, some_of
from controlplane.api.kind import Kind
from controlplane.api.kinds import BUILT_IN, ServedKinds
from controlplane.api.tables import definitions, row
from controlplane.kube.encoding.unstructured import from_values
from controlplane.pb.k8s.core_v1_pb2 import Event
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.pb.k8s.networking_v1_pb2 import IngressClass

#: Kubernetes also shows only the age of these kinds.
AGE_ONLY = {"DeviceClass", "ResourceClaimTemplate"}
SELECTOR = {"matchLabels": {"a": "b"}, "matchExpressions": [{"key": "k", "operator": "In", "values": ["w", "v"]}]}
PODS = {"spec": {"containers": [{"name": "c", "image": "i"}, {"name": "d", "image": "j"}]}}
ALICE, BOB = {"kind": "User", "name": "alice"}, {"kind": "User", "name": "bob"}
QUEUING = {"queues": 64, "handSize": 8, "queueLengthLimit": 50}
ADDRESSES = [{"ip": "1.2.3.4"}, {"hostname": "a-long-name.elb.example.com"}]


@pytest.mark.parametrize(
    ("kind", "values", "cells"),
    [
        ("CSIDriver", {"spec": {}}, [True, False, False, "<unset>", False, "<none>"]),
        ("CSIDriver", {"spec": {"tokenRequests": [{"audience": "a"}], "volumeLifecycleModes": ["Persistent"]}},
         [True, False, False, "a", False, "Persistent"]),
        ("CSINode", {"spec": {"drivers": [{}, {}]}}, [2]),
        ("CertificateSigningRequest",
         {"spec": {"signerName": "s", "username": "u", "expirationSeconds": 3600},
          "status": {"conditions": [{"type": "Approved", "status": "True"}], "certificate": "eA=="}},
         ["s", "u", "60m", "Approved,Issued"]),
        ("ControllerRevision",
         {"revision": 3, "metadata": {"ownerReferences": [
             {"controller": True, "apiVersion": "apps/v1", "kind": "StatefulSet", "name": "x"}]}},
         ["statefulset.apps/x", 3]),
        ("DaemonSet", {"spec": {"template": {"spec": {"nodeSelector": {"b": "2", "a": "1"}}}}},
         [0, 0, 0, 0, 0, "a=1,b=2", "", "", "<none>"]),
        ("Endpoints",
         {"subsets": [{"addresses": [{"ip": "10.0.0.1"}, {"ip": "10.0.0.2"}], "ports": [{"port": 1}, {"port": 2}]}]},
         ["10.0.0.1:1,10.0.0.2:1,10.0.0.1:2 + 1 more..."]),
        ("FlowSchema", {"spec": {"priorityLevelConfiguration": {"name": "p"}, "matchingPrecedence": 5}},
         ["p", 5, "<none>", "?"]),
        ("IPAddress", {"spec": {"parentRef": {"resource": "services", "namespace": "default", "name": "a"}}},
         ["services/default/a"]),
        ("Ingress",
         {"spec": {"rules": [{"host": "a.example.com"}, {}], "tls": [{}]},
          "status": {"loadBalancer": {"ingress": ADDRESSES}}},
         ["<none>", "a.example.com", "1.2.3.4,a-long-name.elb.example.com", "80, 443"]),
        ("IngressClass", {"spec": {"controller": "c", "parameters": {"apiGroup": "g", "kind": "K", "name": "n"}}},
         ["c", "K.g/n"]),
        ("Job", {"spec": {"parallelism": 3, "template": PODS}, "status": {"succeeded": 1}},
         ["Running", "1/1 of 3", "", "c,d", "i,j", "<none>"]),
        ("NetworkPolicy", {"spec": {"podSelector": SELECTOR}}, ["a=b,k in (v,w)"]),
        ("NetworkPolicy", {"spec": {"podSelector": {}}}, ["<none>"]),
        ("PodDisruptionBudget", {"spec": {"minAvailable": 1}}, ["1", "N/A", 0]),
        ("PriorityLevelConfiguration",
         {"spec": {"type": "Limited", "limited": {"limitResponse": {"queuing": QUEUING}}}},
         ["Limited", "<none>", 64, 8, 50]),
        ("ReplicationController", {"spec": {"replicas": 2, "selector": {"a": "b"}, "template": PODS}},
         [2, 0, 0, "c,d", "i,j", "a=b"]),
        ("ResourceClaim", {"status": {"allocation": {}, "reservedFor": [{}]}}, ["allocated,reserved"]),
        ("ResourceQuota",
         {"status": {"hard": {"limits.cpu": "4", "pods": "10", "cpu": "2"}, "used": {"limits.cpu": "1", "pods": "3"}}},
         ["cpu: 0/2, pods: 3/10", "limits.cpu: 1/4"]),
        ("RoleBinding", {"roleRef": {"kind": "Role", "name": "r"}, "subjects": [
            ALICE, BOB, {"kind": "ServiceAccount", "namespace": "n", "name": "s"}]},
         ["Role/r", "alice, bob", "", "n/s"]),
        ("ValidatingAdmissionPolicyBinding", {"spec": {"policyName": "p", "paramRef": {"name": "x"}}}, ["p", "*/x"]),
        ("VolumeAttachment", {"spec": {"attacher": "a", "nodeName": "n", "source": {"persistentVolumeName": "v"}}},
         ["a", "v", "n", False]),
    ],
)  # fmt: skip
def test_a_kind_has_the_expected_table_cells(kind: str, values: dict[str, Any], cells: list[Any]) -> None:
    declared = next(one for one in BUILT_IN if one.kind == kind)
    obj = from_values({"kind": kind, "metadata": {}, **values}, declared.api_version, kind, declared.message)
    named = zip(definitions(declared), row(declared, obj), strict=True)
    assert [cell for column, cell in named if column["name"] not in ("Name", "Age")] == cells


@pytest.mark.parametrize("kind", [one for one in BUILT_IN if one.is_json], ids=lambda one: one.request_name)
def test_a_stored_object_with_values_of_a_wrong_type_has_a_row(kind: Kind) -> None:
    """Regression: one such object made the table of a whole list fail."""
    wrong = {"subsets": [1], "subjects": [1], "spec": {"rules": [1], "claimRef": 1}, "status": {"conditions": [1]}}
    obj = from_values({"kind": kind.kind, "metadata": {}, **wrong}, kind.api_version, kind.kind, kind.message)
    assert len(row(kind, obj)) == len(definitions(kind))


def test_every_kind_has_columns_of_its_own() -> None:
    assert {one.kind for one in BUILT_IN if (one.stored_kind or one).columns == (AGE,)} == AGE_ONLY


def printed(resource: str, obj: Any, now_s: float = 0, *, wide: bool = False) -> dict[str, Any]:
    """The cells that kubectl prints, by the name of the column."""
    kind = ServedKinds().of_resource(resource)
    return {
        column["name"]: cell.at(now_s) if isinstance(cell, AgeCell) else cell
        for column, cell in zip(definitions(kind), row(kind, obj), strict=True)
        if wide or not column["priority"]
    }


def test_an_event_tells_how_often_it_happened() -> None:
    event = Event(type="Normal", reason="R", count=3, message="one\ntwo")
    event.involvedObject.kind, event.involvedObject.name = "Pod", "p"
    event.source.component, event.source.host = "kubelet", "n1"
    event.firstTimestamp.seconds, event.lastTimestamp.seconds = 1_000, 1_060
    assert list(printed("events", event, 1_070).values()) == ["10s", "Normal", "R", "pod/p", "one two"]
    shown = printed("events", event, 1_070, wide=True)
    assert (shown["First Seen"], shown["Count"], shown["Source"]) == ("70s", 3, "kubelet, n1")


def test_a_slice_names_ports_without_a_number() -> None:
    made = EndpointSlice(addressType="IPv4")
    made.ports.add(port=80)
    made.ports.add(name="web")
    made.ports.add()
    assert list(printed("endpointslices", made).values())[2:4] == ["80,web,*", "<unset>"]


def test_a_long_list_is_truncated() -> None:
    assert some_of(["a", "b", "c"]) == "a,b,c"
    assert some_of(["a", "b", "c", "d", "e"]) == "a,b,c + 2 more..."


def test_the_default_class_is_marked() -> None:
    made = IngressClass()
    made.metadata.name = "nginx"
    assert printed("ingressclasses", made)["Name"] == "nginx"
    made.metadata.annotations["ingressclass.kubernetes.io/is-default-class"] = "true"
    assert printed("ingressclasses", made)["Name"] == "nginx (default)"


@pytest.mark.parametrize(
    ("found", "form", "cell"),
    [
        ([["ann", "bob"]], "string", '["ann","bob"]'),
        (["ann", "bob"], "string", "ann"),
        ([{"wet": True, "none": None, "a": "<é>"}], "string", '{"a":"\\u003cé\\u003e","none":null,"wet":true}'),
        ([True], "string", "true"),
        ([7], "string", "7"),
        ([True], "boolean", True),
        (["yes"], "boolean", None),
        ([3.5], "number", 3.5),
        ([3.5], "integer", 3),
        (["3"], "integer", None),
        (["soon"], "date", "<invalid>"),
        (["1970-01-01T00:00:05Z"], "date", AgeCell((5.0,))),
        ([], "string", None),
    ],
)
def test_a_custom_column_shows_its_first_value_as_json(found: list[Any], form: str, cell: Any) -> None:
    """Regression: lists, objects and booleans were printed as Python writes them."""
    assert custom_cell(found, form) == cell
