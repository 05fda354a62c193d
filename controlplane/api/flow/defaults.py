"""The FlowSchemas and priority levels that every cluster has. All but ``lease-renewals`` are those of Kubernetes."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Any, Final

from controlplane.kube.encoding.jsonpb import MessageReader
from controlplane.pb.k8s.flowcontrol_v1_pb2 import FlowSchema, PriorityLevelConfiguration

__all__ = ["AUTO_UPDATE", "MANDATORY", "default_levels", "default_schemas"]

#: While this annotation of a default object is ``true``, the leader undoes changes of its spec.
AUTO_UPDATE: Final = "apf.kubernetes.io/autoupdate-spec"
#: The schemas and levels whose spec never changes.
MANDATORY: Final = ("exempt", "catch-all")

#: Name → shares, percentage that it lends, queues, hand size.
_QUEUING_LEVELS: Final = {
    "leader-election": (10, 0, 16, 4),
    "node-high": (40, 25, 64, 6),
    "system": (30, 33, 64, 6),
    "workload-high": (40, 50, 128, 6),
    "workload-low": (100, 90, 128, 6),
    "global-default": (20, 50, 128, 6),
}


@cache
def default_levels() -> tuple[PriorityLevelConfiguration, ...]:
    """Return the default priority levels. Callers must not change them."""
    specs = {
        "exempt": {"type": "Exempt", "exempt": {"nominalConcurrencyShares": 0, "lendablePercent": 0}},
        "catch-all": _limited(5, 0, {"type": "Reject"}),
    }
    for name, (shares, lent, queues, hand) in _QUEUING_LEVELS.items():
        queuing = {"queues": queues, "handSize": hand, "queueLengthLimit": 50}
        specs[name] = _limited(shares, lent, {"type": "Queue", "queuing": queuing})
    return tuple(_made(PriorityLevelConfiguration(), name, spec) for name, spec in specs.items())


def _limited(shares: int, lent: int, response: dict[str, Any]) -> dict[str, Any]:
    limited = {"nominalConcurrencyShares": shares, "lendablePercent": lent, "limitResponse": response}
    return {"type": "Limited", "limited": limited}


@cache
def default_schemas() -> tuple[FlowSchema, ...]:
    """Return the default FlowSchemas. Callers must not change them."""
    everybody = _groups("system:unauthenticated", "system:authenticated")
    nodes = _groups("system:nodes")
    manager, scheduler = (
        {"kind": "User", "user": {"name": f"system:kube-{name}"}} for name in ("controller-manager", "scheduler")
    )
    system_accounts = {"kind": "ServiceAccount", "serviceAccount": {"namespace": "kube-system", "name": "*"}}
    everything = {
        "resourceRules": [{**_resources(["*"], "*", "*"), "clusterScope": True}],
        "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}],
    }
    probes = {"nonResourceRules": [{"verbs": ["get"], "nonResourceURLs": ["/healthz", "/readyz", "/livez"]}]}
    elections = {"resourceRules": [_resources(["get", "create", "update"], "coordination.k8s.io", "leases")]}
    heartbeats = {
        "resourceRules": [
            {**_resources(["*"], "", "nodes", "nodes/status"), "clusterScope": True},
            _resources(["*"], "coordination.k8s.io", "leases"),
        ]
    }
    renewals = {
        "resourceRules": [_resources(["get", "create", "update", "patch"], "coordination.k8s.io", "leases")],
        "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["/etcdserverpb.Lease/LeaseKeepAlive"]}],
    }
    rows = (
        ("exempt", 1, "exempt", "", _groups("system:masters"), everything),
        ("probes", 2, "exempt", "", everybody, probes),
        ("system-leader-election", 100, "leader-election", "ByUser", [manager, scheduler, system_accounts], elections),
        ("system-node-high", 400, "node-high", "ByUser", nodes, heartbeats),
        ("lease-renewals", 450, "leader-election", "ByUser", _groups("system:authenticated"), renewals),
        ("system-nodes", 500, "system", "ByUser", nodes, everything),
        ("kube-controller-manager", 800, "workload-high", "ByNamespace", [manager], everything),
        ("kube-scheduler", 800, "workload-high", "ByNamespace", [scheduler], everything),
        ("kube-system-service-accounts", 900, "workload-high", "ByNamespace", [system_accounts], everything),
        ("service-accounts", 9000, "workload-low", "ByUser", _groups("system:serviceaccounts"), everything),
        ("global-default", 9900, "global-default", "ByUser", everybody, everything),
        ("catch-all", 10000, "catch-all", "ByUser", everybody, everything),
    )
    return tuple(_schema(*row) for row in rows)


def _schema(
    name: str, precedence: int, level: str, method: str, subjects: Sequence[Any], rules: dict[str, Any]
) -> FlowSchema:
    spec = {
        "priorityLevelConfiguration": {"name": level},
        "matchingPrecedence": precedence,
        "distinguisherMethod": {"type": method} if method else None,
        "rules": [{"subjects": subjects, **rules}],
    }
    made: FlowSchema = _made(FlowSchema(), name, spec)
    return made


def _groups(*names: str) -> list[Any]:
    return [{"kind": "Group", "group": {"name": name}} for name in names]


def _resources(verbs: list[str], group: str, *resources: str) -> dict[str, Any]:
    return {"verbs": verbs, "apiGroups": [group], "resources": list(resources), "namespaces": ["*"]}


def _made(message: Any, name: str, spec: dict[str, Any]) -> Any:
    reader = MessageReader()
    reader.read({"metadata": {"name": name, "annotations": {AUTO_UPDATE: "true"}}, "spec": spec}, message)
    assert not reader.faults, reader.faults
    return message
