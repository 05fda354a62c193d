"""Rules for ResourceQuotas. ``kube.quota_usage`` tells how much of them objects use."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from controlplane.api.rules.core.quantities import check_quota_resource, round_up, validate_amount
from controlplane.kube.field_errors import FieldErrors
from controlplane.pb.k8s.core_v1_pb2 import ResourceQuota, ResourceQuotaSpec
from controlplane.pb.k8s.resource_pb2 import Quantity

__all__ = [
    "default_resource_quota",
    "prepare_resource_quota_status",
    "validate_resource_quota",
    "validate_resource_quota_status",
    "validate_resource_quota_update",
]

_OF_PODS: Final = frozenset({"pods", "cpu", "limits.cpu", "limits.memory", "memory", "requests.cpu", "requests.memory"})
#: The standard resources that a quota with a scope may limit. It may also limit all resources that have a domain.
_SCOPES: Final = {
    "BestEffort": frozenset({"pods"}),
    "CrossNamespacePodAffinity": _OF_PODS,
    "NotBestEffort": _OF_PODS,
    "NotTerminating": _OF_PODS,
    "PriorityClass": _OF_PODS,
    "Terminating": _OF_PODS,
    "VolumeAttributesClass": frozenset({"persistentvolumeclaims", "requests.storage"}),
}
_SCOPES_WITH_VALUES: Final = ("PriorityClass", "VolumeAttributesClass")


def default_resource_quota(quota: ResourceQuota) -> None:
    round_up(quota.spec.hard)


def prepare_resource_quota_status(new: ResourceQuota, _old: ResourceQuota) -> None:
    round_up(new.status.hard)
    round_up(new.status.used)


def validate_resource_quota(quota: ResourceQuota, faults: FieldErrors) -> None:
    spec = quota.spec
    _validate_amounts(spec.hard, "spec.hard", faults)
    _validate_scopes(spec, spec.scopes, "spec.scopes", "spec.scopes", faults)
    at, expressions = "spec.scopeSelector.matchExpressions", spec.scopeSelector.matchExpressions
    _validate_scopes(spec, [one.scopeName for one in expressions], at, f"{at}.scopeName", faults)
    for one in expressions:
        if one.scopeName in _SCOPES and one.scopeName not in _SCOPES_WITH_VALUES and one.operator != "Exists":
            faults.invalid(f"{at}.operator", one.operator, f"must be 'Exists' for the scope {one.scopeName}")
        if one.operator in ("In", "NotIn"):
            faults.present(f"{at}.values", one.values, "must be at least one value when `operator` is 'In' or 'NotIn'")
        elif one.operator not in ("Exists", "DoesNotExist"):
            faults.invalid(f"{at}.operator", one.operator, "not a valid selector operator")
        elif one.values:
            why = "must be empty when `operator` is 'Exists' or 'DoesNotExist'"
            faults.invalid(f"{at}.values", ", ".join(one.values), why)


def _validate_amounts(quantities: Mapping[str, Quantity], path: str, faults: FieldErrors) -> None:
    for name, quantity in quantities.items():
        faults.check(f"{path}[{name}]", name, check_quota_resource(name))
        validate_amount(name, quantity, f"{path}[{name}]", faults)


def _validate_scopes(
    spec: ResourceQuotaSpec, scopes: Collection[str], path: str, name_path: str, faults: FieldErrors
) -> None:
    standard = {name for name in spec.hard if "/" not in name and check_quota_resource(name) is None}
    for scope in dict.fromkeys(scopes):
        if scope not in _SCOPES:
            faults.invalid(name_path, scope, "unsupported scope")
        elif others := standard - _SCOPES[scope]:
            faults.invalid(path, scope, f"unsupported scope applied to resource {', '.join(sorted(others))}")
    for scope in ("BestEffort", "Terminating"):
        if scope in scopes and f"Not{scope}" in scopes:
            faults.invalid(path, f"{scope}, Not{scope}", "conflicting scopes")


def validate_resource_quota_update(new: ResourceQuota, old: ResourceQuota, faults: FieldErrors) -> None:
    if set(new.spec.scopes) != set(old.spec.scopes):
        faults.invalid("spec.scopes", ", ".join(new.spec.scopes), "field is immutable")


def validate_resource_quota_status(quota: ResourceQuota, faults: FieldErrors) -> None:
    _validate_amounts(quota.status.hard, "status.hard", faults)
    _validate_amounts(quota.status.used, "status.used", faults)
