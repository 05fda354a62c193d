"""Defaults of kinds that are stored as plain values: those set by a write, and those added to answers."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.api.codec import as_answered, to_dict
from controlplane.api.kinds import ServedKinds
from controlplane.api.stored import storage
from tests.unit.api.support import Cluster

RBAC = "rbac.authorization.k8s.io"
FLOW = "flowcontrol.apiserver.k8s.io/v1"
ALICE = {"kind": "User", "name": "alice"}
ACCOUNT = {"kind": "ServiceAccount", "name": "default", "namespace": "default"}
QUEUING = {"type": "Queue", "queuing": {}}
TEMPLATE = {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}}


def manifest(api_version: str, kind: str, **fields: Any) -> dict[str, Any]:
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": "x"}, **fields}


#: Manifests, and the defaults that they get: paths and values.
FILLED: list[tuple[dict[str, Any], dict[str, Any]]] = [
    (
        manifest(
            "networking.k8s.io/v1", "NetworkPolicy", spec={"podSelector": {}, "ingress": [{"ports": [{"port": 1}]}]}
        ),
        {
            "spec.policyTypes": ["Ingress"],
            "spec.ingress.0.ports.0": {"port": 1, "protocol": "TCP"},
        },
    ),
    (
        manifest("networking.k8s.io/v1", "NetworkPolicy", spec={"podSelector": {}, "egress": [{}]}),
        {"spec.policyTypes": ["Ingress", "Egress"]},
    ),
    (
        manifest(
            f"{RBAC}/v1", "RoleBinding", roleRef={"kind": "ClusterRole", "name": "view"}, subjects=[ALICE, ACCOUNT]
        ),
        {"roleRef.apiGroup": RBAC, "subjects.0.apiGroup": RBAC, "subjects.1": ACCOUNT},
    ),
    (
        manifest("storage.k8s.io/v1", "CSIDriver", spec={"podInfoOnMount": True}),
        {
            "spec": {
                "attachRequired": True,
                "fsGroupPolicy": "ReadWriteOnceWithFSType",
                "podInfoOnMount": True,
                "preventPodSchedulingIfMissing": False,
                "requiresRepublish": False,
                "seLinuxMount": False,
                "storageCapacity": False,
                "volumeLifecycleModes": ["Persistent"],
            }
        },
    ),
    (
        manifest(FLOW, "FlowSchema", spec={"priorityLevelConfiguration": {"name": "a"}}),
        {"spec.matchingPrecedence": 1000},
    ),
    (
        manifest(FLOW, "PriorityLevelConfiguration", spec={"type": "Limited", "limited": {"limitResponse": QUEUING}}),
        {
            "spec.limited.nominalConcurrencyShares": 30,
            "spec.limited.limitResponse.queuing": {"handSize": 8, "queueLengthLimit": 50, "queues": 64},
        },
    ),
    (
        manifest("v1", "PodTemplate", template=TEMPLATE),
        {"template.spec.restartPolicy": "Always", "template.spec.containers.0.resources": {}},
    ),
    (
        manifest(
            "resource.k8s.io/v1",
            "ResourceClaim",
            spec={"devices": {"requests": [{"name": "a", "exactly": {"deviceClassName": "x"}}]}},
        ),
        {"spec.devices.requests.0.exactly": {"deviceClassName": "x", "allocationMode": "ExactCount", "count": 1}},
    ),
    (
        manifest("v1", "Endpoints", subsets=[{"addresses": [{"ip": "10.0.0.1"}], "ports": [{"port": 1}]}]),
        {"subsets.0.ports.0": {"port": 1, "protocol": "TCP"}},
    ),
]


def at(values: Any, path: str) -> Any:
    for step in path.split("."):
        values = values[int(step)] if isinstance(values, list) else values[step]
    return values


@pytest.mark.parametrize(("given", "filled"), FILLED, ids=[given["kind"] for given, _ in FILLED])
async def test_defaults_are_stored(given: dict[str, Any], filled: dict[str, Any]) -> None:
    cluster = await Cluster().start()
    stored = to_dict((await cluster.apply(given)).object.unstructured)
    assert {path: at(stored, path) for path in filled} == filled


async def test_an_object_that_was_stored_without_defaults_is_answered_with_them() -> None:
    cluster = await Cluster().start()
    given, filled = FILLED[0]
    stored = (await cluster.apply(given)).object.unstructured
    kind = ServedKinds().of_resource("networkpolicies")
    stored.fields.text = b'{"spec":{"podSelector":{},"ingress":[{"ports":[{"port":1}]}]}}'
    await cluster.put_raw(storage.storage_key(kind, "default", "x"), storage.encode(kind, stored)[0])
    answer = as_answered(await cluster.get("networkpolicies", "x"))
    assert {path: at(answer, path) for path in filled} == filled
