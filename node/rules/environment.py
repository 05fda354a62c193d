"""Creates the environment of a container, and expands variables in its command line. The caller provides the necessary
ConfigMaps, Secrets and files.

A container gets the variables of its pod, and PATH from the agent's environment. In addition, it gets POD_NAME,
POD_NAMESPACE, POD_UID, POD_IP, NODE_NAME, HOSTNAME and QD_VOLUMES, and the variables of Services, by which Kubernetes
clients find the API. The variables of the pod take precedence.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from types import MappingProxyType

from controlplane.base.errors import QuarterdeckError
from controlplane.kube.quantity import to_nano
from controlplane.pb.k8s.core_v1_pb2 import (
    ConfigMap,
    ConfigMapEnvSource,
    ConfigMapKeySelector,
    Container,
    EnvVarSource,
    ObjectFieldSelector,
    Pod,
    ResourceFieldSelector,
    Secret,
    SecretEnvSource,
    SecretKeySelector,
)

__all__ = [
    "ContainerConfigError",
    "LocalPodInfo",
    "MissingDataError",
    "MissingError",
    "build_env",
    "config_maps_of",
    "expand",
    "field_value",
    "file_variables",
    "references",
    "resource_value",
    "secrets_of",
]

_Reference = ConfigMapEnvSource | ConfigMapKeySelector | SecretEnvSource | SecretKeySelector

_REFERENCE = re.compile(r"\$\$|\$\(([A-Za-z_.\-][A-Za-z0-9_.\-]*)\)")
#: An empty line, a comment or an assignment in the file of a ``fileKeyRef``. A space after "=" makes the value empty.
_FILE_ENTRY = re.compile(
    r"[ \t]*+(?:#.*|(?P<name>[^=\n]++)(?<![ \t])=(?:[ \t].*|'(?P<value>[^']*+)'[ \t]*+(?:#.*)?))?(?:\n|\Z)"
)
_KEYED_PATH = re.compile(r"metadata\.(labels|annotations)\['([^']+)'\]")


class ContainerConfigError(QuarterdeckError):
    """The configuration of a container cannot be created now. A later attempt may succeed. The reason in the pod's
    status is CreateContainerConfigError."""


class MissingError(ContainerConfigError):
    """An object that a pod needs does not exist."""


class MissingDataError(MissingError):
    """A ConfigMap, a Secret or one of their keys does not exist."""


@dataclass(frozen=True, slots=True)
class LocalPodInfo:
    """Facts about a pod that the node knows, but that the pod's object does not contain yet.

    ``path`` is the PATH for programs of this machine. It is empty if the container has its own programs. Such a
    container cannot use paths of this machine.
    """

    node_name: str
    host_ip: str
    pod_ip: str
    volumes_dir: Path
    path: str
    #: The allocatable resources of the node. They are the limits of containers without a limit.
    allocatable: Mapping[str, str] = field(default_factory=dict)
    #: The host name in the pod; empty: the pod's own name.
    hostname: str = ""
    #: Variables that name the addresses of the API and of other Services.
    api: Mapping[str, str] = field(default_factory=dict)


def config_maps_of(container: Container) -> frozenset[str]:
    """Return the names of the ConfigMaps that the container's environment refers to."""
    names = {source.configMapRef.localObjectReference.name for source in container.envFrom}
    names |= {variable.valueFrom.configMapKeyRef.localObjectReference.name for variable in container.env}
    return frozenset(name for name in names if name)


def secrets_of(container: Container) -> frozenset[str]:
    """Return the names of the Secrets that the container's environment refers to."""
    names = {source.secretRef.localObjectReference.name for source in container.envFrom}
    names |= {variable.valueFrom.secretKeyRef.localObjectReference.name for variable in container.env}
    return frozenset(name for name in names if name)


def expand(text: str, variables: Mapping[str, str]) -> str:
    """Replace ``$(NAME)`` by the variable's value, and ``$$`` by ``$``. References to unknown variables stay
    unchanged."""

    def value(match: re.Match[str]) -> str:
        name = match.group(1)
        if name is None:
            return "$"
        return variables.get(name, match.group(0))

    return _REFERENCE.sub(value, text)


def references(text: str) -> set[str]:
    """Return the names of the variables that :func:`expand` replaces in a text."""
    return {name for name in _REFERENCE.findall(text) if name}


def build_env(
    pod: Pod,
    container: Container,
    facts: LocalPodInfo,
    config_maps: Mapping[str, ConfigMap | None],
    secrets: Mapping[str, Secret | None] = MappingProxyType({}),
    files: Mapping[tuple[str, str], Mapping[str, str]] = MappingProxyType({}),
) -> dict[str, str]:
    """Return the whole environment of a container.

    Args:
        config_maps, secrets: the objects for all names of :func:`config_maps_of` and :func:`secrets_of`; None: the
            object does not exist.
        files: the results of :func:`file_variables` by volume and path. An empty value counts as missing.

    Raises:
        ContainerConfigError: a source does not exist or is not supported. The message names the source.
    """
    env = {
        **({"PATH": facts.path, "QD_VOLUMES": str(facts.volumes_dir)} if facts.path else {}),
        "POD_NAME": pod.metadata.name,
        "POD_NAMESPACE": pod.metadata.namespace,
        "POD_UID": pod.metadata.uid,
        "POD_IP": facts.pod_ip,
        "NODE_NAME": facts.node_name,
        "HOSTNAME": facts.hostname or pod.spec.hostname or pod.metadata.name,
        **facts.api,
    }
    for source in container.envFrom:
        reference = source.secretRef if source.HasField("secretRef") else source.configMapRef
        kind, found = _referred(reference, config_maps, secrets)
        if found is None:
            if not reference.optional:
                raise MissingDataError(f'{kind.lower()} "{reference.localObjectReference.name}" not found')
            continue
        data: Mapping[str, str | bytes] = found.data
        env.update((source.prefix + key, _text(data[key])) for key in sorted(data))
    for variable in container.env:
        if variable.valueFrom.HasField("fileKeyRef"):
            selector = variable.valueFrom.fileKeyRef
            if value := files.get((selector.volumeName, selector.path), {}).get(selector.key):
                env[variable.name] = value
            elif not selector.optional:
                where = f"{selector.path!r} in volume {selector.volumeName!r}"
                raise ContainerConfigError(f"fileKeyRef: key {selector.key!r} not found in {where}")
        elif variable.HasField("valueFrom"):
            resolved = _resolve(variable.name, variable.valueFrom, pod, container, facts, config_maps, secrets)
            if resolved is not None:
                env[variable.name] = resolved
        else:
            env[variable.name] = expand(variable.value, env)
    _refuse_nul(env.items())
    return env


def file_variables(content: bytes, keys: Collection[str], where: str) -> dict[str, str]:
    """Return the first values of these keys in the file of a ``fileKeyRef``. Raises ContainerConfigError."""
    text, position = _text(content).replace("\r\n", "\n"), 0
    found: dict[str, str] = {}
    while position < len(text) and len(found) < len(keys):
        if (entry := _FILE_ENTRY.match(text, position)) is None:
            line = text.count("\n", 0, position) + 1
            raise ContainerConfigError(f"fileKeyRef: line {line} of {where} must have the form NAME='value'")
        if entry["name"] in keys:
            found.setdefault(entry["name"], entry["value"] or "")
        position = entry.end()
    return found


def _refuse_nul(items: Iterable[tuple[str, str]]) -> None:
    for name, value in items:
        if "\0" in name or "\0" in value or "=" in name or not name:
            raise ContainerConfigError(
                f"environment variable {name!r} contains a character that is not allowed in an environment"
            )


def _resolve(
    name: str,
    source: EnvVarSource,
    pod: Pod,
    container: Container,
    facts: LocalPodInfo,
    config_maps: Mapping[str, ConfigMap | None],
    secrets: Mapping[str, Secret | None],
) -> str | None:
    if source.HasField("fieldRef"):
        return field_value(source.fieldRef, pod, facts)
    if source.HasField("resourceFieldRef"):
        return resource_value(source.resourceFieldRef, pod, container.name, facts)
    if source.HasField("configMapKeyRef") or source.HasField("secretKeyRef"):
        reference = source.secretKeyRef if source.HasField("secretKeyRef") else source.configMapKeyRef
        wanted = reference.localObjectReference.name
        kind, found = _referred(reference, config_maps, secrets)
        if found is not None and reference.key in found.data:
            return _text(found.data[reference.key])
        if reference.optional:
            return None
        if found is None:
            raise MissingDataError(f'{kind.lower()} "{wanted}" not found')
        raise MissingDataError(f"couldn't find key {reference.key} in {kind} {pod.metadata.namespace}/{wanted}")
    raise ContainerConfigError(f"env {name!r}: this source is not supported by this node's agent")


def _referred(
    reference: _Reference, config_maps: Mapping[str, ConfigMap | None], secrets: Mapping[str, Secret | None]
) -> tuple[str, ConfigMap | Secret | None]:
    """Return the kind of a reference's object, and the object."""
    name = reference.localObjectReference.name
    if isinstance(reference, SecretEnvSource | SecretKeySelector):
        return "Secret", secrets.get(name)
    return "ConfigMap", config_maps.get(name)


def _text(value: str | bytes) -> str:
    """Decode the value of a variable. It can contain all bytes except NUL."""
    return value if isinstance(value, str) else value.decode(errors="surrogateescape")


def field_value(selector: ObjectFieldSelector, pod: Pod, facts: LocalPodInfo) -> str:
    """Return the value of a pod's field. Raises ContainerConfigError."""
    keyed = _KEYED_PATH.fullmatch(selector.fieldPath)
    if keyed is not None:
        holder = pod.metadata.labels if keyed.group(1) == "labels" else pod.metadata.annotations
        return holder.get(keyed.group(2), "")
    plain = {
        "metadata.name": pod.metadata.name,
        "metadata.namespace": pod.metadata.namespace,
        "metadata.uid": pod.metadata.uid,
        "spec.nodeName": facts.node_name,
        "spec.serviceAccountName": pod.spec.serviceAccountName,
        "status.hostIP": facts.host_ip,
        "status.hostIPs": facts.host_ip,
        "status.podIP": facts.pod_ip,
        "status.podIPs": facts.pod_ip,
    }
    try:
        return plain[selector.fieldPath]
    except KeyError:
        raise ContainerConfigError(
            f"fieldPath {selector.fieldPath!r}: want one of {', '.join(sorted(plain))}"
        ) from None


def resource_value(reference: ResourceFieldSelector, pod: Pod, container: str, facts: LocalPodInfo) -> str:
    """Return a limit or request of the container that ``reference`` names, or else of ``container``. Raises
    ContainerConfigError."""
    wanted = reference.containerName or container
    owner = next((c for c in (*pod.spec.containers, *pod.spec.initContainers) if c.name == wanted), None)
    side, _, resource = reference.resource.partition(".")
    if owner is None or side not in ("limits", "requests") or not resource:
        raise ContainerConfigError(f"resourceFieldRef {wanted}/{reference.resource}: want limits.NAME or requests.NAME")
    levels = (owner.resources.limits, pod.spec.resources.limits) if side == "limits" else (owner.resources.requests,)
    given = (level[resource].string for level in levels if resource in level)
    offered = facts.allocatable.get(resource, "0") if side == "limits" else "0"
    quantity = next(filter(to_nano, given), offered)  # a limit of 0 is no limit
    divisor = to_nano(reference.divisor.string or "1") or to_nano("1")
    return str(-(-to_nano(quantity) // divisor))
