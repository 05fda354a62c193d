"""Defaults and validation of the status of a pod."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Sequence
from typing import Any, Final

from controlplane.api.rules.addresses import check_ip, form_warnings
from controlplane.api.rules.core.pod_checks import ID_MAX, validate_ids
from controlplane.api.rules.core.pod_resources import round_up_resources
from controlplane.api.rules.core.quantities import round_up
from controlplane.kube.errors import FieldCause
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_label_key, check_name_label, check_name_subdomain
from controlplane.kube.objects import containers_of
from controlplane.kube.pod_amounts import amounts
from controlplane.pb.k8s.core_v1_pb2 import Container, ContainerStatus, Pod, PodSpec, PodStatus

__all__ = ["complete_pod_status", "may_run_again", "validate_pod_status", "validate_pod_status_update"]

#: The lists of container statuses, with the lists of the spec that they describe.
_GROUPS: Final = {
    "initContainerStatuses": "initContainers",
    "containerStatuses": "containers",
    "ephemeralContainerStatuses": "",
}
_UID_MAX: Final = (1 << 32) - 1
_HEALTH_MESSAGE_BYTES_MAX: Final = 1_024


def complete_pod_status(new: Pod, old: Pod) -> None:
    """Fill in the defaults of a new status, keep the values that older kubelets leave out, and drop the fields whose
    feature gate is off."""
    status, stored = new.status, old.status
    if status.podIP and (not status.podIPs or status.podIPs[0].ip != status.podIP):
        del status.podIPs[:]
        status.podIPs.add(ip=status.podIP)
    elif status.podIPs and not status.podIP:
        status.podIP = status.podIPs[0].ip
    if stored.qosClass and not status.qosClass:
        status.qosClass = stored.qosClass
    if not status.resourceClaimStatuses:
        status.resourceClaimStatuses.extend(stored.resourceClaimStatuses)
    if stored.HasField("extendedResourceClaimStatus") and not status.HasField("extendedResourceClaimStatus"):
        status.extendedResourceClaimStatus.CopyFrom(stored.extendedResourceClaimStatus)
    _keep_observed_generations(status, stored)
    status.ClearField("nodeAllocatableResourceClaimStatuses")
    status.ClearField("volumeHealth")
    containers = [one for group in _GROUPS for one in getattr(status, group)[:]]
    for reported in (status, *containers):
        if reported.allocatedResources:
            round_up(reported.allocatedResources)
        if reported.HasField("resources"):
            round_up_resources(reported.resources)
    for container in containers:
        for mount in container.volumeMounts:
            mount.ClearField("volumeStatus")


def _keep_observed_generations(status: PodStatus, stored: PodStatus) -> None:
    if stored.observedGeneration and not status.observedGeneration:
        status.observedGeneration = stored.observedGeneration
    if all(condition.observedGeneration for condition in status.conditions[:]):
        return
    generations: defaultdict[str, deque[int]] = defaultdict(deque)  # a type may occur several times
    for condition in stored.conditions:
        generations[condition.type].append(condition.observedGeneration)
    for condition in status.conditions:
        before = generations[condition.type].popleft() if generations[condition.type] else 0
        if before and not condition.observedGeneration:
            condition.observedGeneration = before


def validate_pod_status(pod: Pod, faults: FieldErrors) -> None:
    """Validate the status of a pod by itself."""
    status = pod.status
    for index, condition in enumerate(status.conditions[:]):
        if problem := check_label_key(condition.type):
            faults.invalid(f"status.conditions[{index}].Type", condition.type, problem)
        if condition.observedGeneration < 0:
            faults.at_least(f"status.conditions[{index}].observedGeneration", condition.observedGeneration, 0)
    faults.at_least("status.observedGeneration", status.observedGeneration, 0)
    _validate_addresses(status.podIPs, "status.podIPs", faults)
    if status.podIPs and not status.podIPs[0].ip:
        faults.invalid("status.podIPs", "", "the first address must be set, because it is also `podIP`")
    _validate_addresses(status.hostIPs, "status.hostIPs", faults)
    if status.hostIPs and status.hostIPs[0].ip != status.hostIP:
        faults.invalid("status.hostIPs[0].ip", status.hostIPs[0].ip, "must be equal to `hostIP`")
    for group in _GROUPS:
        _validate_containers(pod, group, faults)
    if status.resourceClaimStatuses:
        _validate_claims(pod, "status.resourceClaimStatuses", faults)
    if status.HasField("extendedResourceClaimStatus"):
        _validate_extended_claim(pod, "status.extendedResourceClaimStatus", faults)


def _validate_addresses(addresses: Sequence[Any], path: str, faults: FieldErrors) -> None:
    families = set()
    for index, address in enumerate(addresses):
        if problem := check_ip(address.ip):
            faults.invalid(f"{path}[{index}]", address.ip, problem)
        else:
            families.add(":" in address.ip)
            faults.warnings.extend(form_warnings(f"{path}[{index}].ip", address.ip))
    if len(addresses) > 1 and any(check_ip(address.ip) for address in addresses):
        faults.causes.append(FieldCause(path, "Internal error: the IP families are unknown", "InternalError"))
    if len(addresses) > max(len(families), 1):
        faults.invalid(path, len(addresses), "may specify no more than one IP for each IP family")


def _validate_containers(pod: Pod, group: str, faults: FieldErrors) -> None:
    resources: dict[str, set[str]] | None = None
    for index, status in enumerate(getattr(pod.status, group)):
        at = f"status.{group}[{index}]"
        if status.HasField("user") and status.user.HasField("linux"):
            _validate_user(status, pod.spec, f"{at}.user.linux", faults)
        if not status.allocatedResourcesStatus:
            continue
        if not _GROUPS[group]:
            faults.forbidden(f"{at}.allocatedResourcesStatus", "ephemeral containers have no resources")
            continue
        resources = _resource_names(pod, _GROUPS[group]) if resources is None else resources
        _validate_health(status, resources.get(status.name), f"{at}.allocatedResourcesStatus", faults)


def _validate_user(status: ContainerStatus, spec: PodSpec, path: str, faults: FieldErrors) -> None:
    user = status.user.linux
    if spec.os.name == "windows":
        faults.forbidden(path, "cannot be set for a windows pod")
        return
    faults.between(f"{path}.uid", user.uid, 0, _UID_MAX)
    validate_ids(user, ("gid",), path, faults)
    for index, group in enumerate(user.supplementalGroups):
        faults.between(f"{path}.supplementalGroups[{index}]", group, 0, ID_MAX)


def _resource_names(pod: Pod, group: str) -> dict[str, set[str]]:
    """The resources whose health a status may report, by container."""
    names, requests = {}, {}
    for container in getattr(pod.spec, group):
        claims = (f"claim:{one.name}/{one.request}".removesuffix("/") for one in container.resources.claims)
        requests[container.name] = amounts(container.resources.requests)
        names[container.name] = {*requests[container.name], *claims}
    extended = pod.status.extendedResourceClaimStatus
    for mapping in extended.requestMappings:
        if requests.get(mapping.containerName, {}).get(mapping.resourceName):
            names[mapping.containerName].add(f"claim:{extended.resourceClaimName}/{mapping.requestName}")
    return names


def _validate_health(status: ContainerStatus, names: set[str] | None, path: str, faults: FieldErrors) -> None:
    for index, resource in enumerate(status.allocatedResourcesStatus):
        if names is not None and resource.name not in names:
            why = "must be a resource that the container requests, or one of its claims as claim:NAME[/REQUEST]"
            faults.invalid(f"{path}[{index}].name", resource.name, why)
        seen: set[str] = set()
        for number, device in enumerate(resource.resources):
            at = f"{path}[{index}].resources[{number}]"
            faults.unique(f"{at}.resourceID", device.resourceID, seen)
            faults.one_of(f"{at}.health", device.health, ("Healthy", "Unhealthy", "Unknown"))
            if device.HasField("message") and not device.message:
                faults.required(f"{at}.message", "must not be empty if it is specified")
            elif len(device.message.encode()) > _HEALTH_MESSAGE_BYTES_MAX:
                faults.too_long(f"{at}.message", _HEALTH_MESSAGE_BYTES_MAX)


def _validate_claims(pod: Pod, path: str, faults: FieldErrors) -> None:
    declared = {claim.name for claim in pod.spec.resourceClaims}
    seen: set[str] = set()
    for index, claim in enumerate(pod.status.resourceClaimStatuses):
        at = f"{path}[{index}]"
        if claim.name not in declared:
            faults.invalid(f"{at}.name", claim.name, "must match the name of an entry in `spec.resourceClaims`")
        faults.unique(f"{at}.name", claim.name, seen)
        if claim.HasField("resourceClaimName"):
            name = claim.resourceClaimName
            faults.check(f"{at}.resourceClaimName", name, check_name_subdomain(name))


def _validate_extended_claim(pod: Pod, path: str, faults: FieldErrors) -> None:
    claim = pod.status.extendedResourceClaimStatus
    requests = {container.name: container.resources.requests for container in containers_of(pod.spec)}
    if not claim.requestMappings:
        faults.required(f"{path}.requestMappings")
    seen: set[tuple[str, ...]] = set()
    for index, mapping in enumerate(claim.requestMappings):
        at = f"{path}.requestMappings[{index}]"
        if mapping.containerName not in requests:
            faults.invalid(f"{at}.containerName", mapping.containerName, "must be a container of the pod")
        elif mapping.resourceName not in requests[mapping.containerName]:
            faults.invalid(f"{at}.resourceName", mapping.resourceName, "must be a resource that the container requests")
        faults.check(f"{path}.requestName", mapping.requestName, check_name_label(mapping.requestName))
        values = {name: getattr(mapping, name) for name in ("containerName", "resourceName", "requestName")}
        if (key := tuple(values.values())) in seen:
            for name, value in values.items():
                faults.duplicate(f"{at}.{name}", value)
        seen.add(key)
    faults.required_name(f"{path}.resourceClaimName", claim.resourceClaimName, check_name_subdomain)


# -- changes ----------------------------------------------------------------------------------------------------------


def validate_pod_status_update(new: Pod, old: Pod, faults: FieldErrors) -> None:
    """Validate the change of a status. A container that has ended for good may not run again."""
    status, stored = new.status, old.status
    if (node := status.nominatedNodeName) and node != stored.nominatedNodeName:
        faults.check("status.nominatedNodeName", node, check_name_subdomain(node))
        if old.spec.nodeName:
            faults.forbidden("status.nominatedNodeName", "may not be set on pods that are already bound to a node")
    if stored.qosClass and status.qosClass != stored.qosClass:
        faults.invalid("status.qosClass", status.qosClass, "field is immutable")
    for group, spec_group in _GROUPS.items():
        ended = [(index, one) for index, one in enumerate(getattr(stored, group)) if one.state.HasField("terminated")]
        if not ended or (spec_group and _may_restart_all(old.spec)):
            continue
        active = {one.name for one in getattr(status, group) if not one.state.HasField("terminated")}
        containers = {one.name: one for one in getattr(old.spec, spec_group)} if spec_group else {}
        for index, before in ended:
            exit_code, container = before.state.terminated.exitCode, containers.get(before.name)
            if before.name in active and (container is None or not may_run_again(container, old.spec, exit_code)):
                faults.forbidden(f"status.{group}[{index}].state", "may not be transitioned to non-terminated state")


def _may_restart_all(spec: PodSpec) -> bool:
    return any(rule.action == "RestartAllContainers" for one in containers_of(spec) for rule in one.restartPolicyRules)


def may_run_again(container: Container, spec: PodSpec, exit_code: int) -> bool:
    """Return whether a restart rule or policy can restart a container that has exited with this code."""
    if _may_restart_all(spec):
        return True
    for rule in container.restartPolicyRules:
        if (exit_code in rule.exitCodes.values) == (rule.exitCodes.operator == "In"):
            return True
    policy = container.restartPolicy or spec.restartPolicy
    return policy != "Never" and (policy != "OnFailure" or exit_code != 0)
