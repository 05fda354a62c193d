"""The cluster IPs and IP families of a Service, in a cluster that has one IPv4 range for Services.

These rules run before an address is allocated, and so before all other validation.
"""

from __future__ import annotations

from typing import Final

from controlplane.api.rules.addresses import check_ip
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.validation import forgive_stored
from controlplane.pb.k8s.core_v1_pb2 import Service, ServiceSpec

__all__ = ["cluster_ips", "is_headless", "settle_families"]

_FAMILIES: Final = ("IPv4", "IPv6")
_POLICIES: Final = ("PreferDualStack", "RequireDualStack", "SingleStack")
_NOT_CONFIGURED: Final = "IPv6 is not configured on this cluster"


def is_headless(service: Service) -> bool:
    return service.spec.clusterIP == "None"


def cluster_ips(service: Service) -> list[str]:
    """The addresses of a Service; none if it is headless."""
    return [] if is_headless(service) else service.spec.clusterIPs[:]


def settle_families(new: Service, old: Service | None, faults: FieldErrors) -> None:
    """Complete ``clusterIP``, ``clusterIPs``, ``ipFamilies`` and ``ipFamilyPolicy`` from each other and from the stored
    Service, in place. Add errors if they contradict each other or the cluster's range."""
    spec = new.spec
    _align_addresses(spec, ServiceSpec() if old is None else old.spec)
    if spec.type == "ExternalName":
        return
    if not spec.HasField("ipFamilyPolicy"):
        default = "RequireDualStack" if _has_any_family(spec) else "SingleStack"
        spec.ipFamilyPolicy = default if old is None else old.spec.ipFamilyPolicy or default
    if old is not None and spec.ipFamilyPolicy == "SingleStack" and spec.ipFamilies == old.spec.ipFamilies:
        del spec.ipFamilies[1:]
    _validate(spec, [] if old is None else old.spec.clusterIPs[:], faults)
    if old is not None:
        forgive_stored(faults, lambda before: _validate(old.spec, old.spec.clusterIPs[:], before))
        loses_family = 0 < len(spec.ipFamilies) < len(old.spec.ipFamilies)
        if loses_family and spec.ipFamilyPolicy != "SingleStack" and not faults.causes:
            why = "must be 'SingleStack' to release the secondary IP family"
            faults.invalid("spec.ipFamilyPolicy", spec.ipFamilyPolicy, why)
    if not spec.ipFamilies:
        spec.ipFamilies.append("IPv4")
    if _has_any_family(spec) and spec.ipFamilyPolicy != "SingleStack" and len(spec.ipFamilies) == 1:
        spec.ipFamilies.append("IPv6" if spec.ipFamilies[0] == "IPv4" else "IPv4")


def _align_addresses(spec: ServiceSpec, stored: ServiceSpec) -> None:
    """Keep an address that an update leaves out, and serve clients that know only ``clusterIP``."""
    if "ExternalName" not in (spec.type, stored.type) and stored.clusterIP:
        spec.clusterIP = spec.clusterIP or stored.clusterIP
    if not spec.clusterIPs or (spec.clusterIPs == stored.clusterIPs and spec.clusterIP != stored.clusterIP):
        spec.clusterIPs[:] = [spec.clusterIP] if spec.clusterIP else []


def _has_any_family(spec: ServiceSpec) -> bool:
    """Whether a Service may have families that the cluster lacks, because users write its endpoints."""
    return spec.clusterIP == "None" and not spec.selector


def _validate(spec: ServiceSpec, stored_ips: list[str], faults: FieldErrors) -> None:
    """Each step relies on the earlier ones, so only the errors of the first one that fails are reported."""
    _validate_syntax(spec, stored_ips, faults)
    for step in (_validate_stacks, _validate_for_cluster):
        if not faults.causes:
            step(spec, faults)


def _validate_syntax(spec: ServiceSpec, stored_ips: list[str], faults: FieldErrors) -> None:
    listed = spec.clusterIPs[:]
    if listed[:1] != ([spec.clusterIP] if spec.clusterIP else []):
        faults.invalid("spec.clusterIPs", ", ".join(listed), "the first value must match `clusterIP`")
    seen: set[str] = set()
    for index, family in enumerate(spec.ipFamilies):
        faults.one_of(f"spec.ipFamilies[{index}]", family, _FAMILIES)
        faults.unique(f"spec.ipFamilies[{index}]", family, seen)
    faults.one_of("spec.ipFamilyPolicy", spec.ipFamilyPolicy, _POLICIES)
    if listed == ["None"]:
        return
    problems = [
        None if text in stored_ips or (i, text) == (0, "None") else check_ip(text) for i, text in enumerate(listed)
    ]
    for index, problem in enumerate(problems):
        faults.check(f"spec.clusterIPs[{index}]", listed[index], problem)
    if listed[:1] == ["None"]:
        faults.invalid("spec.clusterIPs", ", ".join(listed), "'None' must be the first and only value")
        return
    families = [_family_of(text) for text in listed]
    if len(listed) > 2 or (not any(problems) and len(set(families)) < len(listed)):
        faults.invalid("spec.clusterIPs", ", ".join(listed), "may specify no more than one IP for each IP family")
    for index, (actual, named) in enumerate(zip(families, spec.ipFamilies, strict=False)):
        if not any(problems) and named in _FAMILIES and actual != named:
            why = f"expected an {named} value as indicated by `ipFamilies[{index}]`"
            faults.invalid(f"spec.clusterIPs[{index}]", listed[index], why)


def _family_of(address: str) -> str:
    return "IPv6" if ":" in address else "IPv4"


def _validate_stacks(spec: ServiceSpec, faults: FieldErrors) -> None:
    if spec.ipFamilyPolicy == "SingleStack" and max(len(spec.clusterIPs), len(spec.ipFamilies)) > 1:
        why = "must be 'RequireDualStack' or 'PreferDualStack' when multiple IP families are specified"
        faults.invalid("spec.ipFamilyPolicy", spec.ipFamilyPolicy, why)
    for index, address in enumerate(spec.clusterIPs):
        if index >= len(spec.ipFamilies) and _family_of(address) == "IPv6":
            faults.invalid(f"spec.clusterIPs[{index}]", address, _NOT_CONFIGURED)


def _validate_for_cluster(spec: ServiceSpec, faults: FieldErrors) -> None:
    if _has_any_family(spec):
        return
    if spec.ipFamilyPolicy == "RequireDualStack":
        why = "this cluster is not configured for dual-stack services"
        faults.invalid("spec.ipFamilyPolicy", spec.ipFamilyPolicy, why)
    for index, family in enumerate(spec.ipFamilies):
        if family == "IPv6":
            faults.invalid(f"spec.ipFamilies[{index}]", family, _NOT_CONFIGURED)
