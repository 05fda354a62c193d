"""Validation of pods and pod templates. Start reading at :func:`validate_pod_spec`; the modules ``pod_*`` have the
rules for its parts. All rules expect that the defaults have been filled in.

The paths in errors are Kubernetes', also where these are odd, because clients and their tests match on them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final

from controlplane.api.rules.addresses import check_ip
from controlplane.api.rules.core.pod_annotations import validate_pod_annotations, validate_profiles_match
from controlplane.api.rules.core.pod_checks import all_containers
from controlplane.api.rules.core.pod_containers import validate_containers
from controlplane.api.rules.core.pod_resources import validate_overhead, validate_pod_claims, validate_pod_resources
from controlplane.api.rules.core.pod_scheduling import (
    validate_affinity,
    validate_gates,
    validate_tolerations,
    validate_topology_spread,
)
from controlplane.api.rules.core.pod_security import validate_host_users, validate_os, validate_pod_security
from controlplane.api.rules.core.pod_volumes import validate_volumes
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_label_key, check_name_label, check_name_subdomain
from controlplane.kube.objects import MIRROR_ANNOTATION
from controlplane.kube.validation import forgive_stored, validate_annotations, validate_labels
from controlplane.pb.k8s import core_v1_pb2 as core
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta

__all__ = [
    "validate_changed_pod",
    "validate_new_pod",
    "validate_pod",
    "validate_pod_spec",
    "validate_replica_template",
    "validate_template",
]

_Rule = Callable[[Any, str, FieldErrors], None]

_DEADLINE_S_MAX: Final = (1 << 31) - 1
_HOSTNAME_CHARS_MAX: Final = 64
_NAMESERVERS_MAX, _SEARCHES_MAX, _SEARCH_CHARS_MAX = 3, 32, 2_048


def validate_pod(pod: core.Pod, faults: FieldErrors) -> None:
    """Apply the rules that hold during the whole life of a pod."""
    meta, spec = pod.metadata, pod.spec
    validate_pod_annotations(meta.annotations, spec, "metadata.annotations", faults)
    validate_pod_spec(spec, "spec", faults, pod=meta)
    for at, container in all_containers(spec, "spec"):
        if container.image != container.image.strip():
            faults.invalid(f"{at}.image", container.image, "must not have leading or trailing whitespace")
    for index, volume in enumerate(() if spec.serviceAccountName else spec.volumes):
        for number, source in enumerate(volume.volumeSource.projected.sources):
            if source.HasField("serviceAccountToken"):
                at = f"spec.volumes[{index}].projected.sources[{number}].serviceAccountToken"
                faults.forbidden(at, "must not be specified when serviceAccountName is not set")
    if spec.resourceClaims and MIRROR_ANNOTATION in meta.annotations:
        faults.forbidden("[]", "static pods do not support resource claims")


def validate_changed_pod(new: core.Pod, old: core.Pod, faults: FieldErrors) -> None:
    """Apply :func:`validate_pod` to a write of a subresource, and forgive the errors that the stored pod has too."""
    validate_pod(new, faults)
    forgive_stored(faults, lambda before: validate_pod(old, before))


def validate_new_pod(pod: core.Pod, faults: FieldErrors) -> None:
    """Apply the rules that hold only when a pod is created."""
    if pod.spec.ephemeralContainers:
        faults.forbidden("spec.ephemeralContainers", "cannot be set on create: `kubectl debug` adds them to a pod")
    if pod.spec.nodeName and pod.spec.schedulingGates:
        faults.forbidden("spec.nodeName", "cannot be set until all schedulingGates have been cleared")
    validate_profiles_match(pod.metadata.annotations, pod.spec, "spec", faults)


def validate_template(template: core.PodTemplateSpec, path: str, faults: FieldErrors) -> None:
    """Validate a pod template. The paths of its labels and annotations lack ``metadata``."""
    annotations, spec = template.metadata.annotations, template.spec
    validate_labels(template.metadata.labels, f"{path}.labels", faults)
    validate_annotations(annotations, f"{path}.annotations", faults)
    validate_pod_annotations(annotations, spec, f"{path}.annotations", faults)
    validate_pod_spec(spec, f"{path}.spec", faults)
    validate_profiles_match(annotations, spec, f"{path}.spec", faults)
    if spec.ephemeralContainers:
        faults.forbidden(f"{path}.spec.ephemeralContainers", "ephemeral containers not allowed in pod template")


def validate_replica_template(template: core.PodTemplateSpec, path: str, faults: FieldErrors) -> None:
    """Validate the template of pods that must run forever, such as those of a Deployment."""
    validate_template(template, path, faults)
    faults.one_of(f"{path}.spec.restartPolicy", template.spec.restartPolicy, ("Always",))
    if template.spec.HasField("activeDeadlineSeconds"):
        faults.forbidden(f"{path}.spec.activeDeadlineSeconds", "replicas run forever, so they may have no deadline")


def validate_pod_spec(spec: core.PodSpec, path: str, faults: FieldErrors, *, pod: ObjectMeta | None = None) -> None:
    """Validate the spec of a pod, or of a template if there is no metadata of a ``pod``."""
    volumes = validate_volumes(spec.volumes, "" if pod is None else pod.name, f"{path}.volumes", faults)
    validate_containers(spec, volumes, path, faults)
    for field, value in spec.ListFields():
        if rule := _FIELD_RULES.get(field.name):
            rule(value, f"{path}.{field.name}", faults)
        elif rule := _SPEC_RULES.get(field.name):
            rule(spec, path, faults)
    if spec.hostNetwork:
        _validate_host_ports(spec, path, faults, is_pod=pod is not None)


def _validate_host_ports(spec: core.PodSpec, path: str, faults: FieldErrors, *, is_pod: bool) -> None:
    for index, container in enumerate(spec.containers):
        for number, port in enumerate(container.ports):
            if (is_pod or port.hostPort) and port.hostPort != port.containerPort:
                at = f"{path}.containers[{index}].ports[{number}].hostPort"
                faults.invalid(at, port.hostPort, "must match `containerPort` when `hostNetwork` is true")


def _choice(*choices: str) -> _Rule:
    return lambda value, path, faults: faults.required_one_of(path, value, choices)


def _name(check: Callable[[str], str | None], *, may_be_empty: bool = True) -> _Rule:
    return lambda name, path, faults: faults.check(path, name, None if may_be_empty and not name else check(name))


def _deadline(seconds: int, path: str, faults: FieldErrors) -> None:
    faults.between(path, seconds, 1, _DEADLINE_S_MAX)


def _host_aliases(aliases: Iterable[core.HostAlias], path: str, faults: FieldErrors) -> None:
    for index, alias in enumerate(aliases):
        faults.check(f"{path}[{index}].ip", alias.ip, check_ip(alias.ip))
        for number, name in enumerate(alias.hostnames):
            faults.check(f"{path}[{index}].hostnames[{number}]", name, check_name_subdomain(name))


def _readiness_gates(gates: Iterable[core.PodReadinessGate], path: str, faults: FieldErrors) -> None:
    for index, gate in enumerate(gates):
        faults.check(f"{path}[{index}].conditionType", gate.conditionType, check_label_key(gate.conditionType))


def _dns_policy(spec: core.PodSpec, path: str, faults: FieldErrors) -> None:
    policies = ("ClusterFirstWithHostNet", "ClusterFirst", "Default", "None")
    faults.required_one_of(f"{path}.dnsPolicy", spec.dnsPolicy, policies)
    if spec.dnsPolicy == "None" and not spec.dnsConfig.nameservers:
        at = f"{path}.dnsConfig.nameservers" if spec.HasField("dnsConfig") else f"{path}.dnsConfig"
        faults.required(at, "must provide at least one DNS nameserver when `dnsPolicy` is None")
    elif spec.HasField("dnsConfig"):
        _dns_config(spec.dnsConfig, f"{path}.dnsConfig", faults)


def _dns_config(config: core.PodDNSConfig, path: str, faults: FieldErrors) -> None:
    if len(config.nameservers) > _NAMESERVERS_MAX:
        why = f"must not have more than {_NAMESERVERS_MAX} nameservers"
        faults.invalid(f"{path}.nameservers", len(config.nameservers), why)
    for index, address in enumerate(config.nameservers):
        faults.check(f"{path}.nameservers[{index}]", address, check_ip(address))
    if len(config.searches) > _SEARCHES_MAX or len(" ".join(config.searches)) > _SEARCH_CHARS_MAX:
        why = f"must not have more than {_SEARCHES_MAX} search paths or {_SEARCH_CHARS_MAX} characters"
        faults.invalid(f"{path}.searches", len(config.searches), why)
    for index, search in enumerate(config.searches):
        if search != ".":
            faults.check(f"{path}.searches[{index}]", search, _check_search_domain(search.removesuffix(".")))
    for index, option in enumerate(config.options):
        if not option.name:
            faults.required(f"{path}.options[{index}]", "must have a name")


def _check_search_domain(domain: str) -> str | None:
    """Check a DNS subdomain whose labels may start with an underscore, and may contain underscores."""
    labels = (f"a{label[1:]}" if label[:1] == "_" and label[1:2].isalnum() else label for label in domain.split("."))
    return check_name_subdomain(".".join(labels).replace("_", "-"))


def _security_context(spec: core.PodSpec, path: str, faults: FieldErrors) -> None:
    validate_pod_security(spec, f"{path}.securityContext", faults)


def _process_namespace(spec: core.PodSpec, path: str, faults: FieldErrors) -> None:
    if spec.shareProcessNamespace and spec.hostPID:
        faults.invalid(f"{path}.shareProcessNamespace", "true", "may not be true when `hostPID` is true")


def _resources(spec: core.PodSpec, path: str, faults: FieldErrors) -> None:
    validate_pod_resources(spec, f"{path}.resources", faults)


def _hostname_override(spec: core.PodSpec, path: str, faults: FieldErrors) -> None:
    at, name = f"{path}.hostnameOverride", spec.hostnameOverride
    for other in ("setHostnameAsFQDN", "hostNetwork"):
        if getattr(spec, other):
            faults.forbidden(at, f"may not be specified when `{other}` is true")
    if len(name) > _HOSTNAME_CHARS_MAX:
        faults.too_long(at, _HOSTNAME_CHARS_MAX)
    faults.check(at, name, check_name_subdomain(name))


#: Rules that get the value and the path of a field, if that field is present.
_FIELD_RULES: Final[dict[str, _Rule]] = {
    "restartPolicy": _choice("Always", "OnFailure", "Never"),
    "activeDeadlineSeconds": _deadline,
    "nodeSelector": validate_labels,
    "serviceAccountName": _name(check_name_subdomain),
    "nodeName": _name(check_name_subdomain),
    "hostname": _name(check_name_label),
    "subdomain": _name(check_name_label),
    "affinity": validate_affinity,
    "tolerations": validate_tolerations,
    "hostAliases": _host_aliases,
    "priorityClassName": _name(check_name_subdomain),
    "readinessGates": _readiness_gates,
    "runtimeClassName": _name(check_name_subdomain, may_be_empty=False),
    "preemptionPolicy": _choice("PreemptLowerPriority", "Never"),
    "overhead": validate_overhead,
    "topologySpreadConstraints": validate_topology_spread,
    "schedulingGates": validate_gates,
    "resourceClaims": validate_pod_claims,
}
#: Rules that compare a field with others. They get the spec and its path, if that field is present.
_SPEC_RULES: Final[dict[str, _Rule]] = {
    "dnsPolicy": _dns_policy,
    "securityContext": _security_context,
    "shareProcessNamespace": _process_namespace,
    "os": validate_os,
    "hostUsers": validate_host_users,
    "resources": _resources,
    "hostnameOverride": _hostname_override,
}
