"""The default values that the API server fills in. Every function completes its message in place, does no I/O and reads
no clock.

These are Kubernetes' documented defaults, so a manifest means the same here as there.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Final

from controlplane.api.encoding.quantity import QuantityError, to_nano
from controlplane.api.rules.pod_amounts import is_of_pods, of_containers, written
from controlplane.api.rules.volume_rules import default_claim_spec
from controlplane.pb.k8s.apps_v1_pb2 import Deployment, ReplicaSet
from controlplane.pb.k8s.core_v1_pb2 import (
    Affinity,
    Container,
    ContainerPort,
    Event,
    Namespace,
    Pod,
    PodAffinityTerm,
    PodSpec,
    Probe,
    ResourceRequirements,
    Service,
)
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.pb.k8s.intstr_pb2 import IntOrString
from controlplane.pb.k8s.resource_pb2 import Quantity

__all__ = [
    "MIRROR_ANNOTATION",
    "NAMESPACE_FINALIZER",
    "TOKEN_VOLUME",
    "carry_over_account",
    "carry_over_affinity",
    "carry_over_host_ports",
    "carry_over_pod_requests",
    "carry_over_priority",
    "carry_over_requests",
    "carry_over_service",
    "carry_over_service_links",
    "carry_over_tolerations",
    "default_container",
    "default_deployment",
    "default_endpoint_slice",
    "default_event",
    "default_namespace",
    "default_pod",
    "default_pod_spec",
    "default_replica_set",
    "default_service",
    "externally_accessible",
    "fill_pod_requests",
    "fill_requests",
    "has_health_check",
    "probes_of",
    "qos_class",
]

#: The annotation with the last applied manifest.
_LAST_APPLIED: Final = "kubectl.kubernetes.io/last-applied-configuration"
#: A namespace has this finalizer until its controller has deleted the namespace's content.
NAMESPACE_FINALIZER: Final = "kubernetes"
#: The annotation of mirror pods, which represent the static pods of a node.
MIRROR_ANNOTATION: Final = "kubernetes.io/config.mirror"
#: Prefix of the volumes that the server adds to new pods (``admission.pod_account``).
TOKEN_VOLUME: Final = "kube-api-access-"  # noqa: S105
_AFFINITY_TIMEOUT_S: Final = 10_800
#: How long a pod stays on a failed node, by the taint of that node. Kubernetes waits 300 s in both cases; here, the
#: pods of an unreachable node are replaced within seconds.
_FAILED_NODE_S: Final = {"node.kubernetes.io/not-ready": 300, "node.kubernetes.io/unreachable": 0}


def default_namespace(namespace: Namespace) -> None:
    """Add the finalizer that keeps the namespace until it is empty, and the label by which selectors can match its
    name."""
    if not namespace.metadata.HasField("deletionTimestamp") and not namespace.spec.finalizers:
        namespace.spec.finalizers.append(NAMESPACE_FINALIZER)
    if namespace.metadata.name:
        namespace.metadata.labels["kubernetes.io/metadata.name"] = namespace.metadata.name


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
    return [port for container in _containers(spec) for port in container.ports] if spec.hostNetwork else []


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


def default_deployment(deployment: Deployment) -> None:
    """Defaults of apps/v1: one replica, rolling updates of 25%, a history of ten revisions, and a progress deadline of
    ten minutes."""
    spec = deployment.spec
    if not spec.HasField("replicas"):
        spec.replicas = 1
    spec.strategy.type = spec.strategy.type or "RollingUpdate"
    if spec.strategy.type == "RollingUpdate":
        rolling = spec.strategy.rollingUpdate
        for name in ("maxUnavailable", "maxSurge"):
            if not rolling.HasField(name):
                getattr(rolling, name).CopyFrom(IntOrString(type=1, strVal="25%"))
    if not spec.HasField("revisionHistoryLimit"):
        spec.revisionHistoryLimit = 10
    if not spec.HasField("progressDeadlineSeconds"):
        spec.progressDeadlineSeconds = 600
    default_pod_spec(spec.template.spec)


def default_replica_set(replica_set: ReplicaSet) -> None:
    """Defaults: one replica, and those of the pod template."""
    if not replica_set.spec.HasField("replicas"):
        replica_set.spec.replicas = 1
    default_pod_spec(replica_set.spec.template.spec)


def carry_over_requests(new: Deployment | ReplicaSet, old: Deployment | ReplicaSet) -> None:
    """Handle requests in a pod template that an earlier release copied from the limits.

    Such a request equals its limit, and the last applied manifest does not contain it. It stays while the limit stays
    the same, so that no rollout starts. It is removed when the limit changes. Without a last applied manifest, the
    origin of a request is unknown. Then the request is removed only if it exceeds the new limit, which would be
    refused.
    """
    written, written_before = _requests_written(new), _requests_written(old)
    before = {c.name: c.resources for c in _containers(old.spec.template.spec)}
    for container in _containers(new.spec.template.spec):
        stored = before.get(container.name, ResourceRequirements())
        limits, requests = container.resources.limits, container.resources.requests
        for name, filled_in in stored.requests.items():
            if _text(stored.limits, name) != filled_in.string:
                continue
            limit, request = _text(limits, name), _text(requests, name)
            if limit == filled_in.string:
                if request is None and name not in (written_before or {}).get(container.name, ()):
                    requests[name].CopyFrom(filled_in)
            elif request is not None and request == filled_in.string:
                is_unwritten = name not in written.get(container.name, ()) if written else _exceeds(request, limit)
                if is_unwritten:
                    del requests[name]


def _text(quantities: Mapping[str, Quantity], name: str) -> str | None:
    return quantities[name].string if name in quantities else None


def _exceeds(request: str, limit: str | None) -> bool:
    try:
        return limit is not None and to_nano(request) > to_nano(limit)
    except QuantityError:  # validation reports the invalid quantity
        return False


def _requests_written(obj: Deployment | ReplicaSet) -> dict[str, frozenset[str]] | None:
    """The resources that the last applied manifest requests, by container. None if there is no such manifest."""
    try:
        spec = json.loads(obj.metadata.annotations.get(_LAST_APPLIED, ""))["spec"]["template"]["spec"]
        containers = [*(spec.get("initContainers") or ()), *(spec.get("containers") or ())]
        return {c["name"]: frozenset((c.get("resources") or {}).get("requests") or ()) for c in containers}
    except (ValueError, LookupError, TypeError, AttributeError):  # there is no annotation, or it is damaged
        return None


def default_service(service: Service) -> None:
    """Defaults: type ClusterIP, protocol TCP, the same target port, and no session affinity."""
    spec = service.spec
    spec.type = spec.type or "ClusterIP"
    spec.sessionAffinity = spec.sessionAffinity or "None"
    if spec.sessionAffinity == "ClientIP" and not spec.sessionAffinityConfig.clientIP.HasField("timeoutSeconds"):
        spec.sessionAffinityConfig.clientIP.timeoutSeconds = _AFFINITY_TIMEOUT_S
    for port in spec.ports:
        port.protocol = port.protocol or "TCP"
        unset = not port.HasField("targetPort") or (port.targetPort.type == 0 and port.targetPort.intVal == 0)
        if unset:
            port.targetPort.CopyFrom(IntOrString(type=0, intVal=port.port))
    if spec.type == "ExternalName":
        return
    spec.internalTrafficPolicy = spec.internalTrafficPolicy or "Cluster"
    spec.ipFamilyPolicy = spec.ipFamilyPolicy or "SingleStack"
    if not spec.ipFamilies:
        spec.ipFamilies.append("IPv4")
    if externally_accessible(service):
        spec.externalTrafficPolicy = spec.externalTrafficPolicy or "Cluster"
    if spec.type == "LoadBalancer" and not spec.HasField("allocateLoadBalancerNodePorts"):
        spec.allocateLoadBalancerNodePorts = True
    if spec.clusterIP and not spec.clusterIPs:
        spec.clusterIPs.append(spec.clusterIP)


def externally_accessible(service: Service) -> bool:
    """Whether the Service has addresses for clients outside the cluster."""
    spec = service.spec
    return spec.type in ("NodePort", "LoadBalancer") or (spec.type == "ClusterIP" and bool(spec.externalIPs))


def _has_node_ports(service: Service) -> bool:
    return service.spec.type in ("NodePort", "LoadBalancer")


def has_health_check(service: Service) -> bool:
    """Whether load balancers ask each node if it has local endpoints."""
    return service.spec.type == "LoadBalancer" and service.spec.externalTrafficPolicy == "Local"


def carry_over_service(new: Service, old: Service) -> None:
    """Keep the address if the update has none, and remove unchanged fields that the new type does not allow.

    Clients often change only the type: ``kubectl apply`` sends the fields that the server filled in for the old type.
    """
    if not externally_accessible(new) and new.spec.externalTrafficPolicy == old.spec.externalTrafficPolicy:
        new.spec.ClearField("externalTrafficPolicy")
    if has_health_check(new):
        new.spec.healthCheckNodePort = new.spec.healthCheckNodePort or old.spec.healthCheckNodePort
    elif new.spec.healthCheckNodePort == old.spec.healthCheckNodePort:
        new.spec.ClearField("healthCheckNodePort")
    if _has_node_ports(old) and not _has_node_ports(new):
        given = {port.nodePort for port in old.spec.ports}
        if all(port.nodePort in given for port in new.spec.ports if port.nodePort):
            for port in new.spec.ports:
                port.ClearField("nodePort")
    if old.spec.type == "LoadBalancer" and new.spec.type != "LoadBalancer":
        for balancers in ("allocateLoadBalancerNodePorts", "loadBalancerClass"):
            if getattr(new.spec, balancers) == getattr(old.spec, balancers):
                new.spec.ClearField(balancers)
    if new.spec.type == "ExternalName":
        if old.spec.type != "ExternalName" and new.spec.clusterIP == old.spec.clusterIP:
            for name in ("clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy", "internalTrafficPolicy"):
                new.spec.ClearField(name)
    elif not new.spec.clusterIP and old.spec.clusterIP:
        new.spec.clusterIP = old.spec.clusterIP
    if len(new.spec.clusterIPs) <= 1:
        del new.spec.clusterIPs[:]
        new.spec.clusterIPs.extend([new.spec.clusterIP] if new.spec.clusterIP else [])


def default_endpoint_slice(endpoint_slice: EndpointSlice) -> None:
    """Defaults: protocol TCP, and an empty name for unnamed ports, because kube-proxy ignores ports without a name
    field."""
    for port in endpoint_slice.ports:
        port.protocol = port.protocol or "TCP"
        if not port.HasField("name"):
            port.name = ""


def default_event(event: Event) -> None:
    """Defaults: type Normal, and a count of one."""
    event.type = event.type or "Normal"
    if not event.HasField("count") and not event.HasField("series"):
        event.count = 1


def default_pod_spec(spec: PodSpec) -> None:
    """Fill in the defaults of a pod's or template's spec, except requests."""
    spec.restartPolicy = spec.restartPolicy or "Always"
    spec.dnsPolicy = spec.dnsPolicy or "ClusterFirst"
    spec.schedulerName = spec.schedulerName or "default-scheduler"
    if not spec.HasField("terminationGracePeriodSeconds"):
        spec.terminationGracePeriodSeconds = 30
    if spec.serviceAccountName and not spec.serviceAccount:
        spec.serviceAccount = spec.serviceAccountName
    for container in _containers(spec):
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


def _containers(spec: PodSpec) -> tuple[Container, ...]:
    return (*spec.initContainers, *spec.containers)


def fill_requests(spec: PodSpec) -> None:
    """Set missing requests to the limits."""
    for container in _containers(spec):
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


_PROBES: Final = ("livenessProbe", "readinessProbe", "startupProbe")


def probes_of(container: Container) -> dict[str, Probe]:
    """The probes of a container, by field name."""
    return {name: getattr(container, name) for name in _PROBES if container.HasField(name)}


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
    resources = [whole] if is_whole else [container.resources for container in _containers(spec)]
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
