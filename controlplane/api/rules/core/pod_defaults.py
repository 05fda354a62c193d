"""Defaults of pods and pod templates."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from controlplane.kube.encoding.jsonpb import MessageReader, to_json, write_out
from controlplane.kube.encoding.values import at
from controlplane.kube.objects import containers_of, probes_of
from controlplane.kube.pod_amounts import is_of_pods, of_containers, written
from controlplane.kube.volumes import default_claim_spec
from controlplane.pb.k8s.core_v1_pb2 import (
    Affinity,
    Container,
    ContainerPort,
    Pod,
    PodAffinityTerm,
    PodSpec,
    Probe,
)
from controlplane.pb.k8s.resource_pb2 import Quantity

__all__ = [
    "TOKEN_VOLUME",
    "carry_over_account",
    "carry_over_affinity",
    "carry_over_host_ports",
    "carry_over_pod_requests",
    "carry_over_priority",
    "carry_over_service_links",
    "carry_over_tolerations",
    "default_container",
    "default_pod",
    "default_pod_spec",
    "fill_pod_requests",
    "fill_pod_template",
    "fill_requests",
    "qos_class",
]

#: Prefix of the volumes that the server adds to new pods (``admission.pod_account``).
TOKEN_VOLUME: Final = "kube-api-access-"  # noqa: S105
#: How long a pod stays on a failed node, by the taint of that node. Kubernetes waits 300 s in both cases; here, the
#: pods of an unreachable node are replaced within seconds.
_FAILED_NODE_S: Final = {"node.kubernetes.io/not-ready": 300, "node.kubernetes.io/unreachable": 0}


def default_pod(pod: Pod) -> None:
    """Fill in the defaults of a pod. Its requests default to its limits. Some defaults apply only when the pod is
    created."""
    default_pod_spec(pod.spec)
    fill_requests(pod.spec)
    if pod.status.phase:  # the other defaults must not change a stored pod
        return
    if not pod.spec.HasField("enableServiceLinks"):
        pod.spec.enableServiceLinks = True
    _add_tolerations(pod.spec)
    fill_pod_requests(pod.spec)
    for port in _host_ports(pod.spec):
        port.hostPort = port.hostPort or port.containerPort
    if pod.spec.HasField("affinity"):
        for term in _pod_terms(pod.spec.affinity):
            _resolve_label_keys(term, pod.metadata.labels)


def fill_pod_requests(spec: PodSpec) -> None:
    """Fill in the pod-level requests of a pod that has pod-level resources. They default to the sum of the containers'
    requests, or else to the pod-level limits."""
    own = spec.resources
    if not own.limits and not own.requests:
        return
    for name, amount in of_containers(spec, "requests").items():
        if is_of_pods(name) and name not in own.requests:
            own.requests[name].string = written(name, amount)
    for name, limit in own.limits.items():
        if name not in own.requests:
            own.requests[name].CopyFrom(limit)


def carry_over_pod_requests(new: Pod, old: Pod) -> None:
    """Keep the pod-level requests that were filled in at creation, because a manifest that is applied again lacks
    them."""
    if new.spec.resources.limits == old.spec.resources.limits:
        for name, request in old.spec.resources.requests.items():
            if name not in new.spec.resources.requests:
                new.spec.resources.requests[name].CopyFrom(request)


def _add_tolerations(spec: PodSpec) -> None:
    """Add tolerations that limit how long the pod stays on a failed node, unless the pod has its own."""
    for key, seconds in _FAILED_NODE_S.items():
        if not any(t.key in ("", key) and t.effect in ("", "NoExecute") for t in spec.tolerations):
            spec.tolerations.add(key=key, operator="Exists", effect="NoExecute", tolerationSeconds=seconds)


def carry_over_tolerations(new: Pod, old: Pod) -> None:
    """Keep the tolerations that were added at creation, because a manifest that is applied again lacks them."""
    named = {toleration.key for toleration in new.spec.tolerations}
    new.spec.tolerations.extend(t for t in old.spec.tolerations if t.key in _FAILED_NODE_S.keys() - named)


def _host_ports(spec: PodSpec) -> list[ContainerPort]:
    """The ports that a pod with ``hostNetwork`` uses on its node."""
    return [port for container in containers_of(spec) for port in container.ports] if spec.hostNetwork else []


def carry_over_host_ports(new: Pod, old: Pod) -> None:
    """Keep the ``hostPort`` values of the stored pod. With ``hostNetwork``, a missing ``hostPort`` means the same as
    the container port."""
    for port, stored in zip(_host_ports(new.spec), _host_ports(old.spec), strict=False):
        if port.containerPort == stored.containerPort and {port.hostPort, stored.hostPort} <= {0, port.containerPort}:
            if stored.HasField("hostPort"):
                port.hostPort = stored.hostPort
            else:
                port.ClearField("hostPort")


def carry_over_service_links(new: Pod, old: Pod) -> None:
    """Keep the stored form if both values mean the same, because earlier releases did not store the default."""
    wanted, stored = (pod.spec.enableServiceLinks or not pod.spec.HasField("enableServiceLinks") for pod in (new, old))
    if wanted != stored:
        return
    if old.spec.HasField("enableServiceLinks"):
        new.spec.enableServiceLinks = stored
    else:
        new.spec.ClearField("enableServiceLinks")


def carry_over_affinity(new: Pod, old: Pod) -> None:
    """Keep the label selectors that were added to affinity terms at creation, because a manifest that is applied again
    lacks them."""
    if new.spec.affinity != old.spec.affinity and _as_written(new.spec.affinity) == _as_written(old.spec.affinity):
        new.spec.affinity.CopyFrom(old.spec.affinity)


def carry_over_account(new: Pod, old: Pod) -> None:
    """Keep the service account and the token volume that were added at creation, because a manifest that is applied
    again lacks them."""
    if not new.spec.serviceAccountName:
        new.spec.serviceAccountName, new.spec.serviceAccount = old.spec.serviceAccountName, old.spec.serviceAccount
    known = {volume.name for volume in new.spec.volumes}
    added = [volume for volume in old.spec.volumes if volume.name.startswith(TOKEN_VOLUME) and volume.name not in known]
    new.spec.volumes.extend(added)
    names = {volume.name for volume in added}
    before = {c.name: c for c in (*old.spec.initContainers, *old.spec.containers)}
    for container in (*new.spec.initContainers, *new.spec.containers):
        if container.name in before:
            mounts = before[container.name].volumeMounts
            container.volumeMounts.extend(mount for mount in mounts if mount.name in names)


def carry_over_priority(new: Pod, old: Pod) -> None:
    """Keep the priority that was filled in at creation, because a manifest that is applied again lacks it."""
    if not new.spec.priorityClassName and old.spec.priorityClassName:
        new.spec.priorityClassName = old.spec.priorityClassName
    if not new.spec.HasField("priority") and old.spec.HasField("priority"):
        new.spec.priority = old.spec.priority
    if not new.spec.preemptionPolicy and old.spec.preemptionPolicy:
        new.spec.preemptionPolicy = old.spec.preemptionPolicy


def _as_written(affinity: Affinity) -> Affinity:
    """The affinity without the expressions that :func:`_resolve_label_keys` adds."""
    written = Affinity()
    written.CopyFrom(affinity)
    for term in _pod_terms(written):
        added = (*term.matchLabelKeys, *term.mismatchLabelKeys)
        kept = [e for e in term.labelSelector.matchExpressions if e.key not in added]
        if len(kept) < len(term.labelSelector.matchExpressions):
            del term.labelSelector.matchExpressions[:]
            term.labelSelector.matchExpressions.extend(kept)
    return written


def _pod_terms(affinity: Affinity) -> Iterator[PodAffinityTerm]:
    for part in (affinity.podAffinity, affinity.podAntiAffinity):
        yield from part.requiredDuringSchedulingIgnoredDuringExecution
        for preferred in part.preferredDuringSchedulingIgnoredDuringExecution:
            yield preferred.podAffinityTerm


def _resolve_label_keys(term: PodAffinityTerm, labels: Mapping[str, str]) -> None:
    """Add expressions to the label selector of a term. ``matchLabelKeys: [k]`` selects pods that have the same value of
    the label k as this pod. ``mismatchLabelKeys`` selects pods with other values."""
    if not term.HasField("labelSelector"):
        return
    for keys, operator in ((term.matchLabelKeys, "In"), (term.mismatchLabelKeys, "NotIn")):
        for key in keys:
            if key in labels:
                term.labelSelector.matchExpressions.add(key=key, operator=operator, values=[labels[key]])


def default_pod_spec(spec: PodSpec) -> None:
    """Fill in the defaults of a pod's or template's spec, except requests."""
    spec.restartPolicy = spec.restartPolicy or "Always"
    spec.dnsPolicy = spec.dnsPolicy or "ClusterFirst"
    spec.schedulerName = spec.schedulerName or "default-scheduler"
    if not spec.HasField("terminationGracePeriodSeconds"):
        spec.terminationGracePeriodSeconds = 30
    if spec.serviceAccountName and not spec.serviceAccount:
        spec.serviceAccount = spec.serviceAccountName
    for container in containers_of(spec):
        default_container(container)
    for volume in spec.volumes:
        source = volume.volumeSource
        if not source.ListFields():
            source.emptyDir.SetInParent()
        for projection in source.projected.sources:
            if projection.HasField("serviceAccountToken"):
                projection.serviceAccountToken.expirationSeconds = (
                    projection.serviceAccountToken.expirationSeconds or 3600
                )
        for name in ("configMap", "secret", "projected", "downwardAPI"):
            if source.HasField(name):
                member = getattr(source, name)
                if not member.HasField("defaultMode"):
                    member.defaultMode = 0o644
        if source.HasField("image") and not source.image.pullPolicy:
            source.image.pullPolicy = _pull_policy(source.image.reference)
        if source.HasField("ephemeral"):
            default_claim_spec(source.ephemeral.volumeClaimTemplate.spec)
    for constraint in spec.topologySpreadConstraints:
        constraint.whenUnsatisfiable = constraint.whenUnsatisfiable or "DoNotSchedule"


def fill_requests(spec: PodSpec) -> None:
    """Set missing requests to the limits."""
    for container in containers_of(spec):
        limits, requests = container.resources.limits, container.resources.requests
        for name in limits:
            if name not in requests:
                requests[name].CopyFrom(limits[name])


def default_container(container: Container) -> None:
    """Fill in the defaults of a container, init container or ephemeral container, except requests."""
    container.terminationMessagePath = container.terminationMessagePath or "/dev/termination-log"
    container.terminationMessagePolicy = container.terminationMessagePolicy or "File"
    if not container.imagePullPolicy:
        container.imagePullPolicy = _pull_policy(container.image)
    for port in container.ports:
        port.protocol = port.protocol or "TCP"
    for probe in probes_of(container).values():
        _default_probe(probe)
    for variable in container.env:
        if variable.HasField("valueFrom") and variable.valueFrom.HasField("fieldRef"):
            variable.valueFrom.fieldRef.apiVersion = variable.valueFrom.fieldRef.apiVersion or "v1"


def _pull_policy(image: str) -> str:
    tag = image.rpartition("/")[2].partition(":")[2]
    return "Always" if tag in ("", "latest") and "@" not in image and image != "host" else "IfNotPresent"


def _default_probe(probe: Probe) -> None:
    probe.timeoutSeconds = probe.timeoutSeconds or 1
    probe.periodSeconds = probe.periodSeconds or 10
    probe.successThreshold = probe.successThreshold or 1
    probe.failureThreshold = probe.failureThreshold or 3
    if probe.handler.HasField("httpGet"):
        get = probe.handler.httpGet
        get.scheme = get.scheme or "HTTP"
        get.path = get.path or "/"


def qos_class(spec: PodSpec) -> str:
    """The QoS class of a pod: Guaranteed, Burstable or BestEffort. It depends on the pod-level resources for CPU and
    memory, or else on those of the containers."""
    whole = spec.resources
    is_whole = any(map(is_of_pods, (*whole.requests, *whole.limits)))
    resources = [whole] if is_whole else [container.resources for container in containers_of(spec)]
    if not any(_computes(one.requests) or _computes(one.limits) for one in resources):
        return "BestEffort"
    guaranteed = all(
        name in one.limits
        and _computes({name: one.limits[name]})
        and (name not in one.requests or one.requests[name] == one.limits[name])
        for one in resources
        for name in ("cpu", "memory")
    )
    return "Guaranteed" if guaranteed else "Burstable"


def _computes(quantities: Mapping[str, Quantity]) -> bool:
    return any(name in ("cpu", "memory") and quantities[name].string not in ("", "0") for name in quantities)


def _pods(template: Any) -> None:
    """Fill in the defaults of a pod template."""
    reader, pods = MessageReader(unknown=[]), PodSpec()
    reader.read(at(template, "spec") or {}, pods)
    if isinstance(template, dict) and not reader.faults:
        default_pod_spec(pods)
        template["spec"] = spec = to_json(pods)
        write_out(spec, pods.DESCRIPTOR)


def fill_pod_template(values: dict[str, Any]) -> None:
    _pods(values.get("template"))
