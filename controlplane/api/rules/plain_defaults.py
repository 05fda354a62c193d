"""Defaults of kinds that are stored as JSON. This module does no I/O and reads no clock.

Each function fills in the defaults of one kind's object, in place. Values of the wrong type are left for validation.
:class:`~controlplane.api.kind.Kind` tells when ``fill`` is called.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from controlplane.api.encoding.jsonpb import MessageReader, to_json, write_out
from controlplane.api.rules.defaults import default_pod_spec
from controlplane.api.rules.secret import without_blanks
from controlplane.pb.k8s.core_v1_pb2 import PodSpec

__all__ = [
    "api_service",
    "csi_driver",
    "custom_resource_definition",
    "endpoints",
    "flow_schema",
    "ingress_class",
    "network_policy",
    "pod_template",
    "priority_level",
    "resource_claim",
    "resource_claim_template",
    "role_binding",
    "secret",
]

_RBAC: Final = "rbac.authorization.k8s.io"


def _fill(values: Any, defaults: Mapping[str, Any]) -> None:
    if isinstance(values, dict):
        values.update({name: value for name, value in defaults.items() if values.get(name) in (None, "")})


def _at(values: Any, *path: str) -> Any:
    for name in path:
        values = values.get(name) if isinstance(values, dict) else None
    return values


def _items(values: Any, *path: str) -> Iterator[Any]:
    found = _at(values, *path)
    yield from found if isinstance(found, list) else ()


def api_service(values: dict[str, Any]) -> None:
    _fill(_at(values, "spec", "service"), {"port": 443})


def role_binding(values: dict[str, Any]) -> None:
    _fill(values.get("roleRef"), {"apiGroup": _RBAC})
    for subject in _items(values, "subjects"):
        if _at(subject, "kind") in ("User", "Group"):
            _fill(subject, {"apiGroup": _RBAC})


def custom_resource_definition(values: dict[str, Any]) -> None:
    names = _at(values, "spec", "names")
    if isinstance(kind := _at(names, "kind"), str):
        _fill(names, {"listKind": f"{kind}List", "singular": kind.lower()})
    _fill(values.get("spec"), {"conversion": {"strategy": "None"}})


def csi_driver(values: dict[str, Any]) -> None:
    defaults = {
        "attachRequired": True,
        "fsGroupPolicy": "ReadWriteOnceWithFSType",
        "podInfoOnMount": False,
        "preventPodSchedulingIfMissing": False,
        "requiresRepublish": False,
        "seLinuxMount": False,
        "storageCapacity": False,
    }
    _fill(values.get("spec"), defaults)
    if not _at(values, "spec", "volumeLifecycleModes"):
        _fill(values.get("spec"), {"volumeLifecycleModes": ["Persistent"]})


def endpoints(values: dict[str, Any]) -> None:
    for subset in _items(values, "subsets"):
        for port in _items(subset, "ports"):
            _fill(port, {"protocol": "TCP"})


def flow_schema(values: dict[str, Any]) -> None:
    _fill(values.get("spec"), {"matchingPrecedence": 1000})


def ingress_class(values: dict[str, Any]) -> None:
    _fill(_at(values, "spec", "parameters"), {"scope": "Cluster"})


def network_policy(values: dict[str, Any]) -> None:
    spec = values.get("spec")
    if not isinstance(spec, dict):
        return
    if not spec.get("policyTypes"):
        spec["policyTypes"] = ["Ingress", "Egress"] if spec.get("egress") else ["Ingress"]
    for direction in ("ingress", "egress"):
        for rule in _items(spec, direction):
            for port in _items(rule, "ports"):
                _fill(port, {"protocol": "TCP"})


def priority_level(values: dict[str, Any]) -> None:
    spec = values.get("spec")
    _fill(_at(spec, "exempt"), {"lendablePercent": 0, "nominalConcurrencyShares": 0})
    _fill(_at(spec, "limited"), {"lendablePercent": 0, "nominalConcurrencyShares": 30})
    _fill(_at(spec, "limited", "limitResponse", "queuing"), {"handSize": 8, "queueLengthLimit": 50, "queues": 64})


def _pods(template: Any) -> None:
    """Fill in the defaults of a pod template."""
    reader, pods = MessageReader(unknown=[]), PodSpec()
    reader.read(_at(template, "spec") or {}, pods)
    if isinstance(template, dict) and not reader.faults:
        default_pod_spec(pods)
        template["spec"] = spec = to_json(pods)
        write_out(spec, pods.DESCRIPTOR)


def pod_template(values: dict[str, Any]) -> None:
    _pods(values.get("template"))


def resource_claim(values: dict[str, Any]) -> None:
    for request in _items(values, "spec", "devices", "requests"):
        for one in (_at(request, "exactly"), *_items(request, "firstAvailable")):
            _fill(one, {"allocationMode": "ExactCount"})
            for toleration in _items(one, "tolerations"):
                _fill(toleration, {"operator": "Equal"})
            if _at(one, "allocationMode") == "ExactCount":
                _fill(one, {"count": 1})


def resource_claim_template(values: dict[str, Any]) -> None:
    if isinstance(template := values.get("spec"), dict):
        resource_claim(template)


def secret(values: dict[str, Any]) -> None:
    if "data" in values:
        values["data"] = without_blanks(values["data"])
