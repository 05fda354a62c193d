"""Refuse pod fields that are not supported here, because the pod would not behave as its author expects. This module
does no I/O and reads no clock.

Unsupported fields of little importance are accepted with a warning instead (see ``ignored``). Only objects from users
are checked. Controllers create pods from templates that were checked when they were applied, perhaps by an older
release. So every new rule for pods belongs in this module.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable, Iterator

from controlplane.kube.field_errors import FieldErrors, once_per_value
from controlplane.kube.names import (
    check_env_name,
    check_label_key,
    check_name_label,
    check_name_subdomain,
    check_signer_name,
)
from controlplane.kube.objects import probes_of
from controlplane.kube.pod_amounts import amounts, is_of_pods, of_containers, written
from controlplane.kube.quantity import QuantityError, to_nano
from controlplane.pb.k8s.core_v1_pb2 import (
    ClusterTrustBundleProjection,
    Container,
    DownwardAPIVolumeFile,
    KeyToPath,
    PodCertificateProjection,
    PodSecurityContext,
    PodSpec,
    SecurityContext,
    VolumeProjection,
    VolumeSource,
)
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta

__all__ = ["is_made_by_controller", "unserved", "validate_pod_resources", "validate_served"]

_ID_MAX = (1 << 31) - 1
#: The object fields that a file of a downwardAPI volume may contain.
_FILE_FIELD = re.compile(r"metadata\.(name|namespace|uid|(labels|annotations)(\['[^']+'\])?)")
_MODE_MAX = 0o777
_SYSCTL = re.compile(r"([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?")
_NAMESERVERS_MAX, _SEARCHES_MAX, _SEARCH_CHARS_MAX = 3, 32, 2048
_TOKEN_S_MIN = 600
#: The supported sources of a projected volume.
_PROJECTED = ("secret", "downwardAPI", "configMap", "serviceAccountToken", "clusterTrustBundle", "podCertificate")
_KEY_TYPES = ("RSA3072", "RSA4096", "ECDSAP256", "ECDSAP384", "ECDSAP521", "ED25519")
_CERTIFICATE_PATHS = ("credentialBundlePath", "keyPath", "certificateChainPath")
_HOUR_S, _DAY_S = 3600, 86_400


def is_made_by_controller(meta: ObjectMeta) -> bool:
    return any(owner.controller for owner in meta.ownerReferences)


def validate_served(spec: PodSpec, path: str, faults: FieldErrors) -> None:
    """Add an error for each unsupported field. It says what is missing and, if possible, what to use instead."""
    if spec.HasField("runtimeClassName"):
        name = spec.runtimeClassName
        faults.check(f"{path}.runtimeClassName", name, check_name_subdomain(name))
    for field, why in _of_pod(spec):
        faults.forbidden(f"{path}.{field}", why)
    for index, volume in enumerate(spec.volumes):
        _validate_served_volume(volume.volumeSource, f"{path}.volumes[{index}]", faults)
    for group in ("initContainers", "containers"):
        for index, container in enumerate(getattr(spec, group)):
            for field, why in unserved(container):
                faults.forbidden(f"{path}.{group}[{index}].{field}", why)
            _check_mount_paths(container, f"{path}.{group}[{index}]", faults)
            for number, source in enumerate(container.envFrom):
                if source.prefix:
                    at = f"{path}.{group}[{index}].envFrom[{number}].prefix"
                    faults.check(at, source.prefix, check_env_name(source.prefix))
    _check_host_ports(spec, path, faults)
    _check_sysctls(spec.securityContext, f"{path}.securityContext.sysctls", faults)
    validate_pod_resources(spec, f"{path}.resources", faults)


def _check_mount_paths(container: Container, path: str, faults: FieldErrors) -> None:
    paths: set[str] = set()
    for index, mount in enumerate(container.volumeMounts):
        if mount.mountPath in paths:
            faults.invalid(f"{path}.volumeMounts[{index}].mountPath", mount.mountPath, "must be unique")
        paths.add(mount.mountPath)


def _check_host_ports(spec: PodSpec, path: str, faults: FieldErrors) -> None:
    """Refuse duplicate host ports among containers that run at the same time. Each init container runs alone."""
    together = {f"{path}.containers[{number}]": one for number, one in enumerate(spec.containers)}
    alone = [{f"{path}.initContainers[{number}]": one} for number, one in enumerate(spec.initContainers)]
    for containers in (together, *alone):
        taken: set[str] = set()
        for at, container in containers.items():
            for index, port in enumerate(container.ports):
                place = f"{port.protocol}/{port.hostIP}/{port.hostPort}"
                if port.hostPort and place in taken:
                    faults.duplicate(f"{at}.ports[{index}].hostPort", place)
                taken.add(place)


def _check_sysctls(context: PodSecurityContext, path: str, faults: FieldErrors) -> None:
    names: set[str] = set()
    for index, sysctl in enumerate(context.sysctls):
        at = f"{path}[{index}].name"
        if not sysctl.name:
            faults.required(at)
        elif len(sysctl.name) > 253 or not _SYSCTL.fullmatch(sysctl.name):
            faults.invalid(at, sysctl.name, f"must have at most 253 characters and match regex ^{_SYSCTL.pattern}$")
        elif sysctl.name in names:
            faults.duplicate(at, sysctl.name)
        names.add(sysctl.name)


def validate_pod_resources(spec: PodSpec, path: str, faults: FieldErrors) -> None:
    """Validate pod-level requests and limits, also against those of the containers."""
    if not spec.HasField("resources"):
        return
    limits, requests = amounts(spec.resources.limits), amounts(spec.resources.requests)
    for part, found in (("limits", limits), ("requests", requests)):
        for name in found:
            if not is_of_pods(name):
                faults.unsupported(f"{path}.{part}[{name}]", name, ("cpu", "hugepages-", "memory"))
    asked = of_containers(spec, "requests")
    for name, request in requests.items():
        if request < asked.get(name, 0):
            least = f"must be greater than or equal to aggregate container requests of {written(name, asked[name])}"
            faults.invalid(f"{path}.requests[{name}]", written(name, request), least)
    for name, limit in limits.items():
        if name in requests and requests[name] > limit:
            most = f"must be less than or equal to {name} limit of {written(name, limit)}"
            faults.invalid(f"{path}.requests", written(name, requests[name]), most)
        for index, container in enumerate(spec.containers):
            own = amounts(container.resources.limits).get(name, 0)
            if own > limit:
                most = f"must be less than or equal to pod limits of {written(name, limit)}"
                faults.invalid(f"{path}.containers[{index}][{name}].limits", written(name, own), most)


def _of_pod(spec: PodSpec) -> Iterator[tuple[str, str]]:
    yield from _of_user(spec.securityContext)
    yield from _of_names(spec)
    if spec.resourceClaims:
        yield "resourceClaims", "ResourceClaims are not served"
    if spec.ephemeralContainers:
        yield "ephemeralContainers", "cannot be set on create: `kubectl debug` adds them to a pod"


def _of_names(spec: PodSpec) -> Iterator[tuple[str, str]]:
    for field in ("hostname", "subdomain"):
        if (name := getattr(spec, field)) and (problem := check_name_label(name)):
            yield field, problem
    config = spec.dnsConfig
    if spec.dnsPolicy == "None" and not config.nameservers:
        yield "dnsConfig.nameservers", "must provide at least one DNS nameserver when `dnsPolicy` is None"
    if len(config.nameservers) > _NAMESERVERS_MAX:
        yield "dnsConfig.nameservers", f"must not have more than {_NAMESERVERS_MAX} nameservers"
    if len(config.searches) > _SEARCHES_MAX or len(" ".join(config.searches)) > _SEARCH_CHARS_MAX:
        yield (
            "dnsConfig.searches",
            f"must not have more than {_SEARCHES_MAX} search paths, {_SEARCH_CHARS_MAX} characters",
        )
    for index, search in enumerate(config.searches):
        if search != "." and (problem := check_name_subdomain(search.removesuffix(".").replace("_", "-"))):
            yield f"dnsConfig.searches[{index}]", problem
    for index, option in enumerate(config.options):
        if option.name.split() != [option.name] or len(option.value.split()) > 1:
            yield f"dnsConfig.options[{index}]", "must have a name, and no spaces"
    places = [(f"dnsConfig.nameservers[{index}]", ip) for index, ip in enumerate(config.nameservers)]
    for index, alias in enumerate(spec.hostAliases):
        places.append((f"hostAliases[{index}].ip", alias.ip))
        for number, name in enumerate(alias.hostnames):
            if problem := check_name_subdomain(name):
                yield f"hostAliases[{index}].hostnames[{number}]", problem
    for field, ip in places:
        try:
            ipaddress.ip_address(ip)
        except ValueError:
            yield field, "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)"


@once_per_value
def _validate_served_volume(source: VolumeSource, path: str, faults: FieldErrors) -> None:
    for field, why in _of_volume_source(path, source):
        faults.forbidden(field, why)


def _of_volume_source(path: str, source: VolumeSource) -> Iterator[tuple[str, str]]:
    if source.emptyDir.HasField("sizeLimit") and (problem := _size_problem(source.emptyDir.sizeLimit.string)):
        yield f"{path}.emptyDir.sizeLimit", problem
    if source.HasField("secret"):
        yield from _of_items(f"{path}.secret", source.secret.items)
    if source.HasField("downwardAPI"):
        yield from _of_fields(f"{path}.downwardAPI", source.downwardAPI.items)
    for number, projection in enumerate(source.projected.sources):
        yield from _of_projection(f"{path}.projected.sources[{number}]", projection)


def _of_projection(path: str, source: VolumeProjection) -> Iterator[tuple[str, str]]:
    kinds = [descriptor.name for descriptor, _ in source.ListFields()]
    if len(kinds) != 1 or kinds[0] not in _PROJECTED:
        yield path, f"must specify exactly 1 volume type, one of {', '.join(_PROJECTED)}"
        return
    for name in ("secret", "configMap"):
        if source.HasField(name):
            of = getattr(source, name)
            if not of.localObjectReference.name:
                yield f"{path}.{name}.name", "must be set"
            yield from _of_items(f"{path}.{name}", of.items)
    if source.HasField("downwardAPI"):
        yield from _of_fields(f"{path}.downwardAPI", source.downwardAPI.items)
    if source.HasField("serviceAccountToken"):
        token = source.serviceAccountToken
        yield from _of_path(f"{path}.serviceAccountToken", token.path)
        if token.HasField("expirationSeconds") and token.expirationSeconds < _TOKEN_S_MIN:
            yield f"{path}.serviceAccountToken.expirationSeconds", "may not specify a duration less than 10 minutes"
    if source.HasField("clusterTrustBundle"):
        yield from _of_trust_bundle(f"{path}.clusterTrustBundle", source.clusterTrustBundle)
    if source.HasField("podCertificate"):
        yield from _of_certificate(f"{path}.podCertificate", source.podCertificate)


def _of_trust_bundle(path: str, source: ClusterTrustBundleProjection) -> Iterator[tuple[str, str]]:
    yield from _of_path(path, source.path)
    if source.HasField("name") == source.HasField("signerName"):
        yield path, "must specify exactly one of: `name`, `signerName`"
    elif source.HasField("signerName"):
        if problem := check_signer_name(source.signerName):
            yield f"{path}.signerName", problem
        for index, one in enumerate(source.labelSelector.matchExpressions):
            if one.operator not in (("In", "NotIn") if one.values else ("Exists", "DoesNotExist")):
                why = "want In or NotIn with values, or Exists or DoesNotExist without values"
                yield f"{path}.labelSelector.matchExpressions[{index}].operator", why
    elif problem := check_name_subdomain(source.name.rpartition(":")[2]):
        yield f"{path}.name", problem
    elif source.HasField("labelSelector"):
        yield f"{path}.labelSelector", "must be unset if `name` is specified"


def _of_certificate(path: str, source: PodCertificateProjection) -> Iterator[tuple[str, str]]:
    if problem := check_signer_name(source.signerName):
        yield f"{path}.signerName", problem
    if source.keyType not in _KEY_TYPES:
        yield f"{path}.keyType", f"{source.keyType!r} is not supported: want one of {', '.join(_KEY_TYPES)}"
    longest_s = _DAY_S if f".{source.signerName.partition('/')[0]}".endswith(".kubernetes.io") else 91 * _DAY_S
    if source.HasField("maxExpirationSeconds") and not _HOUR_S <= source.maxExpirationSeconds <= longest_s:
        bound = f">= {_HOUR_S}" if source.maxExpirationSeconds < _HOUR_S else f"<= {longest_s}"
        yield f"{path}.maxExpirationSeconds", f"if provided, maxExpirationSeconds must be {bound}"
    for key in source.userAnnotations:
        if "/" not in key or check_label_key(key.lower()):
            yield f"{path}.userAnnotations", f'{key!r} must be a domain-prefixed key, such as "example.com/name"'
    files = {name: getattr(source, name) for name in _CERTIFICATE_PATHS if getattr(source, name)}
    if not files:
        yield path, f"specify at least one of {', '.join(_CERTIFICATE_PATHS)}"
    if len(set(files.values())) < len(files):
        yield path, "conflicting duplicate paths"
    for name, file in files.items():
        yield from _of_path(path, file, name)


def _of_items(path: str, items: Iterable[KeyToPath]) -> Iterator[tuple[str, str]]:
    for index, item in enumerate(items):
        if not item.key:
            yield f"{path}.items[{index}].key", "must be set"
        yield from _of_path(f"{path}.items[{index}]", item.path)
        yield from _of_mode(f"{path}.items[{index}]", item)


def _of_fields(path: str, items: Iterable[DownwardAPIVolumeFile]) -> Iterator[tuple[str, str]]:
    for index, item in enumerate(items):
        at = f"{path}.items[{index}]"
        yield from _of_path(at, item.path)
        yield from _of_mode(at, item)
        if item.HasField("fieldRef") == item.HasField("resourceFieldRef"):
            yield at, "must specify exactly one of: `fieldRef`, `resourceFieldRef`"
        elif item.HasField("resourceFieldRef") and not item.resourceFieldRef.containerName:
            yield f"{at}.resourceFieldRef.containerName", "must be set"
        elif item.HasField("fieldRef") and not _FILE_FIELD.fullmatch(item.fieldRef.fieldPath):
            yield f"{at}.fieldRef.fieldPath", f"{item.fieldRef.fieldPath!r} is no field that a file can have"


def _of_path(path: str, value: str, field: str = "path") -> Iterator[tuple[str, str]]:
    if not value or value.startswith(("/", "..")) or ".." in value.split("/") or "\0" in value:
        yield f"{path}.{field}", f"{value!r} must be a relative path without '..'"


def _of_mode(path: str, item: KeyToPath | DownwardAPIVolumeFile) -> Iterator[tuple[str, str]]:
    if not 0 <= item.mode <= _MODE_MAX:
        yield f"{path}.mode", "must be a number between 0 and 0777 (octal), both inclusive"


def _size_problem(text: str) -> str:
    try:
        return "must be greater than or equal to 0" if to_nano(text) < 0 else ""
    except QuantityError as error:
        return str(error)


def _of_user(context: PodSecurityContext | SecurityContext) -> Iterator[tuple[str, str]]:
    for descriptor, number in context.ListFields():
        if descriptor.name in ("runAsUser", "runAsGroup", "fsGroup") and not 0 <= number <= _ID_MAX:
            yield f"securityContext.{descriptor.name}", f"{number} must be between 0 and {_ID_MAX}, inclusive"


def unserved(container: Container) -> Iterator[tuple[str, str]]:
    """Yield the unsupported fields of a container, with the reasons."""
    yield from _of_user(container.securityContext)
    for index, source in enumerate(container.envFrom):
        if source.HasField("secretRef") and not source.secretRef.localObjectReference.name:
            yield f"envFrom[{index}].secretRef.name", "must be set"
    for index, variable in enumerate(container.env):
        if not variable.HasField("valueFrom"):
            continue
        origin = variable.valueFrom
        if origin.HasField("secretKeyRef") and not origin.secretKeyRef.key:
            yield f"env[{index}].valueFrom.secretKeyRef.key", "must be set"
        if origin.HasField("fileKeyRef") and not origin.fileKeyRef.optional:
            yield f"env[{index}].valueFrom.fileKeyRef", "variables from files are not served: use a ConfigMap"
    if container.volumeDevices:
        yield "volumeDevices", "block devices are not served"
    if container.restartPolicyRules:
        yield "restartPolicyRules", "not served: use `restartPolicy`"
    if container.restartPolicy not in ("", "Always", "OnFailure", "Never"):
        yield "restartPolicy", f"{container.restartPolicy!r} is none: want Always, OnFailure or Never"
    for name, probe in probes_of(container).items():
        if not probe.HasField("terminationGracePeriodSeconds"):
            continue
        if name == "readinessProbe":
            yield f"{name}.terminationGracePeriodSeconds", "a readiness probe ends no container"
        elif probe.terminationGracePeriodSeconds < 1:
            yield f"{name}.terminationGracePeriodSeconds", "must be greater than or equal to 1"
