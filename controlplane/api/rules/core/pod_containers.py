"""Validation of the containers, init containers and ephemeral containers of a pod."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final

from controlplane.api.rules.core.pod_checks import (
    PULL_POLICIES,
    as_container,
    optional_choice,
    validate_no_parent,
    validate_relative_path,
)
from controlplane.api.rules.core.pod_downward import (
    FIELDS_OF_VARIABLES,
    validate_field_reference,
    validate_resource_reference,
)
from controlplane.api.rules.core.pod_resources import validate_claim_references, validate_container_resources
from controlplane.api.rules.core.pod_security import validate_container_security, validate_host_processes
from controlplane.api.rules.core.pod_volumes import Volumes
from controlplane.kube.field_errors import FieldErrors, once_per_value
from controlplane.kube.names import (
    check_config_key,
    check_env_name,
    check_name_label,
    check_name_subdomain,
    check_port_name,
)
from controlplane.pb.k8s import core_v1_pb2 as core
from controlplane.pb.k8s.intstr_pb2 import IntOrString

__all__ = ["validate_containers"]

_PORT_MAX: Final = 65_535
_HEADER_NAME: Final = re.compile(r"[-A-Za-z0-9]+")
#: Fields that only containers may have that run as long as their pod.
_OF_LONG_RUNNING: Final = ("livenessProbe", "readinessProbe", "lifecycle", "startupProbe")
#: Ephemeral containers take no part in the pod's service, get no resources, and never restart.
_NOT_FOR_EPHEMERAL: Final = (
    "ports", "resources", *_OF_LONG_RUNNING, "resizePolicy", "restartPolicy", "restartPolicyRules",
)  # fmt: skip
_RULES_MAX, _EXIT_CODES_MAX = 20, 255


@dataclass
class _Pod:
    """The pod around a container.

    Attributes:
        has_windows_options: whether one of the containers that were validated so far has them.
    """

    spec: core.PodSpec
    volumes: Volumes
    has_windows_options: bool = False

    @cached_property
    def claims(self) -> set[str]:
        return {claim.name for claim in self.spec.resourceClaims}

    @cached_property
    def all_volumes(self) -> Volumes:
        return {volume.name: volume.volumeSource for volume in self.spec.volumes}


def validate_containers(spec: core.PodSpec, volumes: Volumes, path: str, faults: FieldErrors) -> None:
    """Validate all containers of a pod. ``path`` is that of the spec."""
    pod = _Pod(spec, volumes)
    names: set[str] = set()
    host_ports: set[str] = set()
    if not spec.containers:
        faults.required(f"{path}.containers")
    for index, container in enumerate(spec.containers):
        at = f"{path}.containers[{index}]"
        fields = _validate_common(container, pod, names, at, faults)
        _validate_restarts(container, fields, at, faults)
        _validate_probes_and_hooks(fields, spec, at, faults)
        _claim_host_ports(fields.get("ports", ()), host_ports, at, faults)
    for index, container in enumerate(spec.initContainers):
        _validate_init_container(container, pod, names, f"{path}.initContainers[{index}]", faults)
        # Each init container has the host's ports for itself. Kubernetes' error always names the first container.
        _claim_host_ports(container.ports, set(), f"{path}.initContainers[0]", faults)
    targets = frozenset(names)
    for index, ephemeral in enumerate(spec.ephemeralContainers):
        at, target = f"{path}.ephemeralContainers[{index}]", ephemeral.targetContainerName
        _validate_ephemeral_container(as_container(ephemeral), pod, names, at, faults)
        if target and target not in targets:
            faults.not_found(f"{at}.targetContainerName", target)
    if pod.has_windows_options or spec.securityContext.HasField("windowsOptions"):
        validate_host_processes(spec, path, faults)


def _validate_init_container(
    container: core.Container, pod: _Pod, names: set[str], path: str, faults: FieldErrors
) -> None:
    fields = _validate_common(container, pod, names, path, faults)
    _validate_restarts(container, fields, path, faults)
    if container.restartPolicy == "Always":
        _validate_probes_and_hooks(fields, pod.spec, path, faults)
        return
    for name in _OF_LONG_RUNNING:
        if name in fields:
            faults.forbidden(f"{path}.{name}", "may not be set for init containers without restartPolicy=Always")
    for index, policy in enumerate(container.resizePolicy):
        if policy.restartPolicy == "RestartContainer":
            why = "must be 'NotRequired' for init containers without restartPolicy=Always"
            faults.invalid(f"{path}.resizePolicy[{index}].restartPolicy", policy.restartPolicy, why)


def _validate_ephemeral_container(
    container: core.Container, pod: _Pod, names: set[str], path: str, faults: FieldErrors
) -> None:
    why = "cannot be set for an Ephemeral Container"
    fields = _validate_common(container, pod, names, path, faults)
    for name in _NOT_FOR_EPHEMERAL:
        if name in fields and (name != "resources" or container.resources.ListFields()):
            faults.forbidden(f"{path}.{name}", why)
    for index, mount in enumerate(container.volumeMounts):
        for name in ("subPath", "subPathExpr"):
            if getattr(mount, name):
                faults.forbidden(f"{path}.volumeMounts[{index}].{name}", why)


def _validate_common(
    container: core.Container, pod: _Pod, names: set[str], path: str, faults: FieldErrors
) -> dict[str, Any]:
    """Apply the rules for all sorts of containers, and add the name to ``names``. Return the fields that are present,
    because reading absent fields of a message is slow."""
    fields = {field.name: value for field, value in container.ListFields()}
    name = container.name
    faults.required_name(f"{path}.name", name, check_name_label)
    faults.unique(f"{path}.name", name, names)
    if not container.image:
        faults.required(f"{path}.image")
    if "ports" in fields:
        _validate_ports(container.ports, f"{path}.ports", faults)
    if "env" in fields:
        _validate_variables(container.env, pod, f"{path}.env", faults)
    if "resources" in fields:
        validate_container_resources(resources := container.resources, f"{path}.resources", faults)
        if resources.claims:
            validate_claim_references(resources.claims, pod.claims, f"{path}.resources.claims", faults)
    if "volumeMounts" in fields:
        _validate_mounts(container, pod.volumes, f"{path}.volumeMounts", faults)
    faults.required_one_of(f"{path}.imagePullPolicy", container.imagePullPolicy, PULL_POLICIES)
    if "securityContext" in fields:
        _validate_security(container.securityContext, pod, f"{path}.securityContext", faults)
    if "envFrom" in fields:
        _validate_variable_sources(container.envFrom, f"{path}.envFrom", faults)
    policies = ("File", "FallbackToLogsOnError")
    faults.required_one_of(f"{path}.terminationMessagePolicy", container.terminationMessagePolicy, policies)
    if "volumeDevices" in fields:
        _validate_devices(container, pod.volumes, path, faults)
    if "resizePolicy" in fields:
        _validate_resize_policy(container.resizePolicy, pod.spec, f"{path}.resizePolicy", faults)
    return fields


def _validate_security(context: core.SecurityContext, pod: _Pod, path: str, faults: FieldErrors) -> None:
    validate_container_security(context, path, faults)
    if context.procMount == "Unmasked" and (pod.spec.hostUsers or not pod.spec.HasField("hostUsers")):
        faults.invalid(f"{path}.procMount", context.procMount, "`hostUsers` must be false to use `Unmasked`")
    pod.has_windows_options |= context.HasField("windowsOptions")


# -- ports ------------------------------------------------------------------------------------------------------------


def _validate_ports(ports: Iterable[core.ContainerPort], path: str, faults: FieldErrors) -> None:
    names: set[str] = set()
    for index, port in enumerate(ports):
        at = f"{path}[{index}]"
        if port.name and (problem := check_port_name(port.name)):
            faults.invalid(f"{at}.name", port.name, problem)
        elif port.name in names:
            faults.duplicate(f"{at}.name", port.name)
        elif port.name:
            names.add(port.name)
        if port.hostPort:
            faults.between(f"{at}.hostPort", port.hostPort, 1, _PORT_MAX)
        if port.containerPort:
            faults.between(f"{at}.containerPort", port.containerPort, 1, _PORT_MAX)
        else:
            faults.required(f"{at}.containerPort")
        faults.required_one_of(f"{at}.protocol", port.protocol, ("SCTP", "TCP", "UDP"))


def _claim_host_ports(ports: Iterable[core.ContainerPort], taken: set[str], path: str, faults: FieldErrors) -> None:
    for index, port in enumerate(ports):
        if port.hostPort:
            if (address := f"{port.protocol}/{port.hostIP}/{port.hostPort}") in taken:
                faults.duplicate(f"{path}.ports[{index}].hostPort", address)
            taken.add(address)


# -- environment ------------------------------------------------------------------------------------------------------


def _validate_variables(variables: Iterable[core.EnvVar], pod: _Pod, path: str, faults: FieldErrors) -> None:
    for index, variable in enumerate(variables):
        faults.required_name(f"{path}[{index}].name", variable.name, check_env_name)
        if not variable.HasField("valueFrom"):
            continue
        at, source = f"{path}[{index}].valueFrom", variable.valueFrom
        _validate_value_source(source, at, faults)
        if variable.value:
            faults.invalid(at, "", "may not be specified when `value` is not empty")
        if source.HasField("fileKeyRef"):
            name = source.fileKeyRef.volumeName
            if name not in pod.all_volumes:
                faults.not_found(f"{at}.fileKeyRef.volumeName", name)
            elif not pod.all_volumes[name].HasField("emptyDir"):
                faults.invalid(f"{at}.fileKeyRef.volumeName", name, "must be a volume of the type emptyDir")


@once_per_value
def _validate_value_source(source: core.EnvVarSource, path: str, faults: FieldErrors) -> None:
    references = source.ListFields()
    for field, reference in references:
        at = f"{path}.{field.name}"
        if field.name == "fieldRef":
            validate_field_reference(reference, FIELDS_OF_VARIABLES, at, faults)
        elif field.name == "resourceFieldRef":
            validate_resource_reference(reference, at, faults, needs_container=False)
        elif field.name == "fileKeyRef":
            faults.required_name(f"{at}.volumeName", reference.volumeName, check_name_label)
            if not reference.path:
                faults.required(f"{at}.path")
            validate_no_parent(reference.path, f"{at}.path", faults)
            faults.required_name(f"{at}.key", reference.key, check_env_name)
        else:
            name = reference.localObjectReference.name
            faults.check(f"{at}.name", name, check_name_subdomain(name))
            faults.required_name(f"{at}.key", reference.key, check_config_key)
    if len(references) != 1:
        choices = ", ".join(f"`{field.name}`" for field in source.DESCRIPTOR.fields)
        faults.invalid(path, "", f"must specify one of: {choices}")


def _validate_variable_sources(sources: Iterable[core.EnvFromSource], path: str, faults: FieldErrors) -> None:
    for index, source in enumerate(sources):
        at = f"{path}[{index}]"
        if source.prefix:
            faults.check(f"{at}.prefix", source.prefix, check_env_name(source.prefix))
        references = [(field.name, value) for field, value in source.ListFields() if field.name != "prefix"]
        for field, reference in references:
            faults.required_name(f"{at}.{field}.name", reference.localObjectReference.name, _check_source_name)
        if len(references) != 1:
            faults.invalid(path, "", f"item {index} must specify one of: `configMapRef`, `secretRef`")


def _check_source_name(name: str) -> str | None:
    """Kubernetes checks this name as the prefix of a name, so it may end with a dash."""
    return check_name_subdomain(f"{name[:-2]}a" if len(name) > 1 and name.endswith("-") else name)


# -- volumes ----------------------------------------------------------------------------------------------------------


def _validate_mounts(container: core.Container, volumes: Volumes, path: str, faults: FieldErrors) -> None:
    """Validate the mounts. As in Kubernetes, some errors have the path of the list without the index."""
    devices = {device.name: device.devicePath for device in container.volumeDevices}
    device_paths = set(devices.values())
    taken: set[str] = set()
    for index, mount in enumerate(container.volumeMounts):
        at, name, target = f"{path}[{index}]", mount.name, mount.mountPath
        if not name:
            faults.required(f"{at}.name")
        if name not in volumes:
            faults.not_found(f"{at}.name", name)
        if name in devices:
            faults.invalid(f"{at}.name", name, "must not be in volumeDevices too")
        if not target:
            faults.required(f"{at}.mountPath")
        if target in taken or target in device_paths:
            faults.invalid(f"{at}.mountPath", target, "must be unique")
        taken.add(target)
        if mount.subPath:
            validate_relative_path(mount.subPath, f"{path}.subPath", faults)
        if mount.subPathExpr:
            if mount.subPath:
                faults.invalid(f"{at}.subPathExpr", mount.subPathExpr, "may not be specified with `subPath`")
            validate_relative_path(mount.subPathExpr, f"{path}.subPathExpr", faults)
        for option in mount.bindMountOptions:
            faults.one_of(f"{at}.bindMountOptions", option, ("nodev", "noexec", "nosuid"))
        if mount.HasField("mountPropagation") or mount.HasField("recursiveReadOnly"):
            _validate_mount_modes(mount, path, faults, is_privileged=container.securityContext.privileged)


def _validate_mount_modes(mount: core.VolumeMount, path: str, faults: FieldErrors, *, is_privileged: bool) -> None:
    optional_choice(mount, "mountPropagation", ("Bidirectional", "HostToContainer", "None"), path, faults)
    if mount.mountPropagation == "Bidirectional" and not is_privileged:
        faults.forbidden(f"{path}.mountPropagation", "only privileged containers may use Bidirectional")
    optional_choice(mount, "recursiveReadOnly", ("Disabled", "Enabled", "IfPossible"), path, faults)
    if mount.recursiveReadOnly in ("Enabled", "IfPossible"):
        if not mount.readOnly:
            faults.forbidden(f"{path}.recursiveReadOnly", "may only be specified when `readOnly` is true")
        if mount.HasField("mountPropagation") and mount.mountPropagation != "None":
            faults.forbidden(f"{path}.recursiveReadOnly", "may not be specified when mounts propagate")


def _validate_devices(container: core.Container, volumes: Volumes, path: str, faults: FieldErrors) -> None:
    mounts = {mount.name: mount.mountPath for mount in container.volumeMounts}
    names, targets = set(mounts), set(mounts.values())
    for index, device in enumerate(container.volumeDevices):
        at, name, target = f"{path}.volumeDevices[{index}]", device.name, device.devicePath
        if not name:
            faults.required(f"{at}.name")
        if name not in volumes:
            faults.not_found(f"{at}.name", name)
        elif not volumes[name].HasField("persistentVolumeClaim") and not volumes[name].HasField("ephemeral"):
            faults.invalid(f"{at}.name", name, "must be a volume of the type persistentVolumeClaim or ephemeral")
        if name in names:
            faults.invalid(f"{at}.name", name, "must be unique among volumeDevices and volumeMounts")
        if not target:
            faults.required(f"{at}.devicePath")
        if target in targets:
            faults.invalid(f"{at}.devicePath", target, "must be unique among volumeDevices and volumeMounts")
        validate_no_parent(target, f"{at}.devicePath", faults)
        names.add(name)
        targets.add(target)


# -- probes and hooks -------------------------------------------------------------------------------------------------


def _validate_probes_and_hooks(fields: dict[str, Any], spec: core.PodSpec, path: str, faults: FieldErrors) -> None:
    for name in ("livenessProbe", "readinessProbe", "startupProbe"):
        if (probe := fields.get(name)) is None:
            continue
        at = f"{path}.{name}"
        _validate_probe(probe, at, faults)
        if name != "readinessProbe" and probe.successThreshold != 1:
            faults.invalid(f"{at}.successThreshold", probe.successThreshold, "must be 1")
        if name == "readinessProbe" and probe.HasField("terminationGracePeriodSeconds"):
            why = "must not be set for readinessProbes"
            faults.invalid(f"{at}.terminationGracePeriodSeconds", probe.terminationGracePeriodSeconds, why)
    if "lifecycle" in fields:
        _validate_lifecycle(fields["lifecycle"], spec, f"{path}.lifecycle", faults)


@once_per_value
def _validate_probe(probe: core.Probe, path: str, faults: FieldErrors) -> None:
    _validate_handler(probe.handler, path, faults)
    for name in ("initialDelaySeconds", "timeoutSeconds", "periodSeconds", "successThreshold", "failureThreshold"):
        faults.at_least(f"{path}.{name}", getattr(probe, name), 0)
    if probe.HasField("terminationGracePeriodSeconds"):
        faults.at_least(f"{path}.terminationGracePeriodSeconds", probe.terminationGracePeriodSeconds, 1)


def _validate_lifecycle(lifecycle: core.Lifecycle, spec: core.PodSpec, path: str, faults: FieldErrors) -> None:
    grace_s = spec.terminationGracePeriodSeconds
    for field, hook in lifecycle.ListFields():
        if field.name == "stopSignal":
            continue
        at = f"{path}.{field.name}"
        if _validate_handler(hook, at, faults) == "sleep" and not 0 <= hook.sleep.seconds <= grace_s:
            why = f"must be between 0 and terminationGracePeriodSeconds ({grace_s})"
            faults.invalid(f"{at}.sleep", hook.sleep.seconds, why)


def _validate_handler(handler: core.ProbeHandler | core.LifecycleHandler, path: str, faults: FieldErrors) -> str:
    """Validate the action of a probe or hook, and return the name of its field."""
    if not (actions := handler.ListFields()):
        faults.required(path, "must specify a handler type")
        return ""
    (field, action), *others = actions
    at = f"{path}.{field.name}"
    if field.name == "exec" and not action.command:
        faults.required(f"{at}.command")
    elif field.name == "grpc":
        faults.between(f"{at}.port", action.port, 1, _PORT_MAX)
    elif field.name in ("httpGet", "tcpSocket"):
        _validate_port_reference(action.port, f"{at}.port", faults)
    if field.name == "httpGet":
        faults.one_of(f"{at}.scheme", action.scheme or "HTTP", ("HTTP", "HTTPS"))
        for header in action.httpHeaders:
            if not _HEADER_NAME.fullmatch(header.name):
                faults.invalid(f"{at}.httpHeaders", header.name, "a header name consists of letters, digits and '-'")
    for other, _ in others:
        faults.forbidden(f"{path}.{other.name}", "may not specify more than 1 handler type")
    return str(field.name)


def _validate_port_reference(port: IntOrString, path: str, faults: FieldErrors) -> None:
    if port.type == 0:
        faults.between(path, port.intVal, 1, _PORT_MAX)
    else:
        faults.check(path, port.strVal, check_port_name(port.strVal))


# -- restarts ---------------------------------------------------------------------------------------------------------


def _validate_resize_policy(
    policies: Iterable[core.ContainerResizePolicy], spec: core.PodSpec, path: str, faults: FieldErrors
) -> None:
    names: set[str] = set()
    for index, policy in enumerate(policies):
        faults.unique(f"{path}[{index}]", policy.resourceName, names)
        faults.required_one_of(path, policy.resourceName, ("cpu", "memory"))
        faults.required_one_of(path, policy.restartPolicy, ("NotRequired", "RestartContainer"))
        if spec.restartPolicy == "Never" and policy.restartPolicy != "NotRequired":
            faults.invalid(
                path, policy.restartPolicy, "must be 'NotRequired' when the pod's `restartPolicy` is 'Never'"
            )


def _validate_restarts(container: core.Container, fields: dict[str, Any], path: str, faults: FieldErrors) -> None:
    optional_choice(container, "restartPolicy", ("Always", "Never", "OnFailure"), path, faults)
    if not (rules := fields.get("restartPolicyRules")):
        return
    if "restartPolicy" not in fields:
        faults.required(f"{path}.restartPolicy", "must be specified with `restartPolicyRules`")
    if len(rules) > _RULES_MAX:
        faults.too_many(f"{path}.restartPolicyRules", len(rules), _RULES_MAX)
    for index, rule in enumerate(rules):
        at, codes = f"{path}.restartPolicyRules[{index}]", rule.exitCodes
        faults.one_of(f"{at}.action", rule.action, ("Restart", "RestartAllContainers"))
        if not rule.HasField("exitCodes"):
            faults.required(f"{at}.exitCodes")
            continue
        faults.one_of(f"{at}.exitCodes.operator", codes.operator, ("In", "NotIn"))
        if len(codes.values) > _EXIT_CODES_MAX:
            faults.too_many(f"{at}.exitCodes.values", len(codes.values), _EXIT_CODES_MAX)
