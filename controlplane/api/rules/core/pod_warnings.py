"""Warnings about valid but questionable values in pods and pod templates."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from controlplane.api.rules.addresses import form_warnings
from controlplane.api.rules.core.claim import claim_spec_warnings
from controlplane.api.rules.core.pod_annotations import (
    APP_ARMOR_PREFIX,
    SECCOMP_OF_POD,
    SECCOMP_PREFIX,
    app_armor_warning,
)
from controlplane.api.rules.core.pod_checks import all_containers
from controlplane.api.rules.core.pod_scheduling import node_terms, pod_terms
from controlplane.api.rules.core.pod_volumes import projected_files
from controlplane.kube.names import check_label_value, check_name_label
from controlplane.kube.pod_amounts import amounts
from controlplane.pb.k8s import core_v1_pb2 as core
from controlplane.pb.k8s.resource_pb2 import Quantity

__all__ = ["node_label_warning", "node_term_warnings", "pod_warnings", "template_warnings"]

#: Deprecated labels of nodes, and their replacements.
_NODE_LABELS: Final = {
    "beta.kubernetes.io/arch": "kubernetes.io/arch",
    "beta.kubernetes.io/instance-type": "node.kubernetes.io/instance-type",
    "beta.kubernetes.io/os": "kubernetes.io/os",
    "failure-domain.beta.kubernetes.io/region": "topology.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone": "topology.kubernetes.io/zone",
    "node-role.kubernetes.io/master": "node-role.kubernetes.io/control-plane",
}
#: Annotations without effect, and the fields that replace them.
_ANNOTATIONS: Final = {
    "scheduler.alpha.kubernetes.io/critical-pod": "priorityClassName",
    "security.alpha.kubernetes.io/sysctls": "sysctls",
    "security.alpha.kubernetes.io/unsafe-sysctls": "sysctls",
}
#: Volume sources that no kubelet mounts any more, and the release that removed them.
_REMOVED_SOURCES: Final = {
    "cephfs": "1.31", "flocker": "1.25", "gitRepo": "1.33", "glusterfs": "1.26", "photonPersistentDisk": "1.16",
    "quobyte": "1.25", "rbd": "1.31", "scaleIO": "1.22", "storageos": "1.25",
}  # fmt: skip
_NO_SELECTOR: Final = "a null labelSelector results in matching no pod"
#: The name of a volume's ConfigMap or Secret is not validated, and a warning for each file repeats it.
_NAME_CHARS_MAX: Final = 256


def pod_warnings(pod: core.Pod, old: core.Pod | None) -> Iterator[str]:
    """Yield the warnings for a new pod. Updates get none, because they can change so little."""
    if old is not None:
        return
    if problem := check_name_label(pod.metadata.name):
        yield f"metadata.name: the name becomes the pod's hostname, so a DNS label is recommended: {problem}"
    yield from _of_annotations(pod.metadata.annotations, pod.spec, "metadata.annotations", is_template=False)
    yield from _of_spec(pod.spec, "spec")


def template_warnings(template: core.PodTemplateSpec, path: str) -> Iterator[str]:
    """Yield the warnings for a pod template."""
    annotations = template.metadata.annotations
    yield from _of_annotations(annotations, template.spec, f"{path}.metadata.annotations", is_template=True)
    yield from _of_spec(template.spec, f"{path}.spec")


def node_label_warning(key: str) -> str | None:
    """What to use instead of a deprecated label of nodes. None for other labels."""
    return f'deprecated; use "{_NODE_LABELS[key]}" instead' if key in _NODE_LABELS else None


def node_term_warnings(term: core.NodeSelectorTerm, path: str) -> Iterator[str]:
    """Yield warnings about deprecated labels in a term, and about values that no label can have."""
    for index, expression in enumerate(term.matchExpressions):
        at = f"{path}.matchExpressions[{index}]"
        if warning := node_label_warning(expression.key):
            yield f"{at}.key: {expression.key} is {warning}"
        for number, value in enumerate(expression.values):
            if problem := check_label_value(value):
                yield f"{at}.values[{number}]: {value} is invalid, {problem}"


def _of_annotations(
    annotations: Mapping[str, str], spec: core.PodSpec, path: str, *, is_template: bool
) -> Iterator[str]:
    if not any(".kubernetes.io/" in key for key in annotations):
        return
    replaced = dict(_ANNOTATIONS)
    if not spec.securityContext.HasField("seccompProfile"):
        replaced[SECCOMP_OF_POD] = "seccompProfile"
    for _, container in all_containers(spec, ""):
        contexts, key = (spec.securityContext, container.securityContext), APP_ARMOR_PREFIX + container.name
        if not container.securityContext.HasField("seccompProfile"):
            replaced[SECCOMP_PREFIX + container.name] = "seccompProfile"
        # Pods get this warning when the annotation is copied into the field.
        if is_template and key in annotations and not any(one.HasField("appArmorProfile") for one in contexts):
            yield app_armor_warning(path, key)
    for key, name in replaced.items():
        if key in annotations:
            yield f'{path}[{key}]: has no effect any more; use the "{name}" field instead'


def _of_spec(spec: core.PodSpec, path: str) -> Iterator[str]:
    for index, volume in enumerate(spec.volumes):
        yield from _of_volume(volume, f"{path}.volumes[{index}]")
    ports = _Ports()
    for at, container in all_containers(spec, path):
        for index, port in enumerate(container.ports):
            yield from ports.add(port, f"{at}.ports[{index}]")
        yield from _of_variables(container.env, f"{at}.env")
        yield from _of_bytes(container.resources.limits, f"{at}.resources.limits")
        yield from _of_bytes(container.resources.requests, f"{at}.resources.requests")
    if spec.terminationGracePeriodSeconds < 0:
        yield f"{path}.terminationGracePeriodSeconds: must be >= 0; negative values will be treated as 1"
    yield from _of_scheduling(spec, path)
    for index, secret in enumerate(spec.imagePullSecrets):
        if not secret.name:
            yield f'{path}.imagePullSecrets[{index}].name: invalid empty name ""'
    for group, key in (("imagePullSecrets", "name"), ("hostAliases", "ip")):
        seen: set[str] = set()
        for index, item in enumerate(getattr(spec, group)):
            if (value := getattr(item, key)) in seen:
                yield f'{path}.{group}[{index}].{key}: duplicate {key} "{value}"'
            seen.add(value)
    for index, alias in enumerate(spec.hostAliases):
        yield from form_warnings(f"{path}.hostAliases[{index}].ip", alias.ip)
    for index, address in enumerate(spec.dnsConfig.nameservers if spec.HasField("dnsConfig") else ()):
        yield from form_warnings(f"{path}.dnsConfig.nameservers[{index}]", address)
    yield from _of_bytes(spec.overhead, f"{path}.overhead")


def _of_scheduling(spec: core.PodSpec, path: str) -> Iterator[str]:
    for key in spec.nodeSelector:
        if warning := node_label_warning(key):
            yield f"{path}.nodeSelector[{key}]: {warning}"
    if spec.HasField("affinity"):
        for at, node_term in node_terms(spec.affinity, f"{path}.affinity"):
            yield from node_term_warnings(node_term, at)
        for at, pod_term in pod_terms(spec.affinity, f"{path}.affinity"):
            if not pod_term.HasField("labelSelector"):
                yield f"{at}.labelSelector: {_NO_SELECTOR}"
    for index, constraint in enumerate(spec.topologySpreadConstraints):
        at = f"{path}.topologySpreadConstraints[{index}]"
        if warning := node_label_warning(constraint.topologyKey):
            yield f"{at}.topologyKey: {constraint.topologyKey} is {warning}"
        if not constraint.HasField("labelSelector"):
            yield f"{at}.labelSelector: {_NO_SELECTOR}"


def _of_variables(variables: Iterable[core.EnvVar], path: str) -> Iterator[str]:
    names: set[str] = set()
    for index, variable in enumerate(variables):
        name = variable.name
        # A second definition is fine if it extends the first one, as in PATH=$(PATH):/opt/bin.
        if name in names and (f"$({name})" not in variable.value or variable.value == f"$({name})"):
            yield f'{path}[{index}]: hides previous definition of "{name}", which may be dropped when using apply'
        names.add(name)


def _of_bytes(quantities: Mapping[str, Quantity], path: str) -> Iterator[str]:
    for name, nano in amounts(quantities).items() if quantities else ():
        if nano % 10**9 and name in ("ephemeral-storage", "memory"):
            why = "is a fraction of a byte, since m is a thousandth; M and Mi are millions"
            yield f"{path}[{name}]: {quantities[name].string} {why}"


@dataclass(slots=True)
class _Ports:
    """The paths of the ports that the containers of a pod have declared so far, by their properties."""

    paths: dict[tuple[object, ...], str] = field(default_factory=dict)

    def add(self, port: core.ContainerPort, path: str) -> Iterator[str]:
        """Add a port, and yield warnings about it."""
        if port.hostIP and not port.hostPort:
            yield f"{path}: hostIP set without hostPort"
        inside = (port.containerPort, port.protocol or "TCP")
        outside = (*inside, port.hostPort)
        conflicts = {
            "duplicate": (*outside, port.hostIP),
            "overlapping": (*inside, 0) if port.hostPort else inside,
            "dangerously ambiguous": (*outside, "") if port.hostIP else outside,
        }
        if sort := next((sort for sort, key in conflicts.items() if key in self.paths), None):
            yield f"{path}: {sort} port definition with {self.paths[conflicts[sort]]}"
        for key in (inside, outside, (*outside, port.hostIP)):
            self.paths.setdefault(key, path)
        if port.name and (first := self.paths.setdefault((port.name,), path)) != path:
            yield f'{path}: duplicate port name "{port.name}" with {first}, which Services and probes will use'


# -- volumes ----------------------------------------------------------------------------------------------------------


def _of_volume(volume: core.Volume, path: str) -> Iterator[str]:
    for descriptor, source in volume.volumeSource.ListFields():
        sort = descriptor.name
        if sort in _REMOVED_SOURCES:
            name = "storageOS" if sort == "storageos" else sort  # as in Kubernetes
            yield f"{path}.{name}: deprecated; kubelets do not mount it since v{_REMOVED_SOURCES[sort]}"
        elif sort == "ephemeral":
            at = f"{path}.ephemeral.volumeClaimTemplate.spec"
            yield from claim_spec_warnings(source.volumeClaimTemplate.spec, at)
        elif sort == "projected":
            if not all(one.ListFields() for one in source.sources):
                yield f'volume "{volume.name}" (Projected) has no sources provided'
            files = (file for one in source.sources for _, file in projected_files(one))
            yield from _of_files(files, volume.name, "Projected")
        elif sort == "downwardAPI":
            yield from _of_files((item.path for item in source.items), volume.name, "DownwardAPI")
        elif sort in ("configMap", "secret"):
            name = source.secretName if sort == "secret" else source.localObjectReference.name
            title = f'{sort[0].upper()}{sort[1:]} "{name[:_NAME_CHARS_MAX]}"'
            yield from _of_files((item.path for item in source.items), volume.name, title)


def _of_files(files: Iterable[str], volume: str, source: str) -> Iterator[str]:
    """Warn about files of a volume that have the same path, or of which one would be the directory of another."""
    earlier = ""
    # In this order, everything below a path comes directly after it.
    for file in sorted(f"{file.rstrip('/')}/" for file in files):
        if earlier and file.startswith(earlier):
            yield f'volume "{volume}" ({source}): overlapping paths: "{file[:-1]}" with "{earlier[:-1]}"'
        else:
            earlier = file
