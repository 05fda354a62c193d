"""Defaults of pods and pod templates. The functions change their messages in place.

They also drop the fields whose feature gate is off by default, as Kubernetes does. The exceptions are
``stopSignal``, because agents act on it, and the fields that restrict a pod, which must never be lost silently.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from google.protobuf.message import Message

from controlplane.api.rules.core.claim import default_claim_spec
from controlplane.api.rules.core.pod_annotations import copy_app_armor_annotations
from controlplane.api.rules.core.pod_resources import fill_pod_resources, fill_requests, qos_class, round_up_resources
from controlplane.api.rules.core.pod_scheduling import pod_terms
from controlplane.api.rules.core.pod_volume_sources import default_storage_source
from controlplane.api.rules.core.quantities import round_up
from controlplane.kube.encoding.presence import keep_form, same
from controlplane.kube.objects import containers_of
from controlplane.kube.pod_mobility import is_interchangeable
from controlplane.kube.tolerations import FAILED_NODE_S, NOT_READY, UNREACHABLE
from controlplane.pb.k8s import core_v1_pb2 as core

__all__ = [
    "TOKEN_VOLUME",
    "add_default_tolerations",
    "carry_over_pod",
    "default_container",
    "default_pod",
    "default_pod_spec",
    "default_pod_template",
    "keep_undefaulted",
    "prepare_new_pod",
    "prepare_pod_update",
    "unmerge_label_keys",
]  # fmt: skip


#: Prefix of the volumes that the server adds to new pods (``admission.pod_account``).
TOKEN_VOLUME: Final = "kube-api-access-"  # noqa: S105
#: Old kubelets would run the containers in these annotations, which no admission step has seen.
_DROPPED_ANNOTATIONS: Final = tuple(
    f"pod.{stage}.kubernetes.io/{name}"
    for stage in ("alpha", "beta")
    for name in ("init-containers", "init-container-statuses")
)
_PROBE_DEFAULTS: Final = {"timeoutSeconds": 1, "periodSeconds": 10, "successThreshold": 1, "failureThreshold": 3}
_STOP_SIGNAL: Final = re.compile(
    r"SIG(ABRT|ALRM|BUS|CH?LD|CONT|FPE|HUP|ILL|INT|IOT?|KILL|PIPE|POLL|PROF|PWR|QUIT|SEGV|STKFLT|STOP|SYS|TERM|TRAP"
    r"|TSTP|TTIN|TTOU|URG|USR[12]|VTALRM|WINCH|XCPU|XFSZ|RTMIN(\+([1-9]|1[0-5]))?|RTMAX(-([1-9]|1[0-4]))?)"
)
_HOST_LABEL: Final = r"[a-zA-Z0-9]+(-+[a-zA-Z0-9]+)*"
_REGISTRY: Final = re.compile(rf"({_HOST_LABEL}(\.{_HOST_LABEL})*|\[[a-fA-F0-9:]+\])(:[0-9]+)?")
_LATEST_IMAGE: Final = re.compile(
    r"(?P<repository>[a-z0-9]+(([./]|__?|-+)[a-z0-9]+)*)"
    r"(:latest(@(sha256:[0-9a-f]{64}|sha384:[0-9a-f]{96}|sha512:[0-9a-f]{128}))?)?"
)
_IMAGE_ID: Final = re.compile(r"[0-9a-f]{64}")
_REPOSITORY_CHARS_MAX: Final = 255
_LABEL_CHARS_MAX: Final = 63


# -- pods -------------------------------------------------------------------------------------------------------------


def default_pod(pod: core.Pod) -> None:
    """Fill in the defaults of a template, and those that only pods get, such as requests that equal the limits."""
    spec = pod.spec
    default_pod_template(pod)
    fill_requests(spec)
    if spec.terminationGracePeriodSeconds < 0:
        spec.terminationGracePeriodSeconds = 1
    if not spec.HasField("enableServiceLinks"):
        spec.enableServiceLinks = True
    for container in containers_of(spec) if spec.hostNetwork else ():
        for port in container.ports:
            port.hostPort = port.hostPort or port.containerPort


def add_default_tolerations(spec: core.PodSpec, *, leaves_at_once: bool = True) -> None:
    """Add tolerations that limit how long the pod stays on a failed node, unless the pod has its own. They are those of
    Kubernetes, except that ``leaves_at_once`` gives the pod no time on an unreachable node."""
    tolerated = {one.key for one in spec.tolerations if one.effect in ("", "NoExecute")}
    for key, seconds in ((NOT_READY, FAILED_NODE_S), (UNREACHABLE, 0 if leaves_at_once else FAILED_NODE_S)):
        if key not in tolerated and "" not in tolerated:
            spec.tolerations.add(key=key, operator="Exists", effect="NoExecute", tolerationSeconds=seconds)


def prepare_new_pod(pod: core.Pod) -> list[str]:
    """Derive the fields that depend on the final spec and labels of a new pod, set its first status, and return
    warnings. Call this once, after all mutations."""
    spec = pod.spec
    if spec.HasField("affinity") or spec.topologySpreadConstraints:
        _merge_all_label_keys(spec, pod.metadata.labels)
    if spec.HasField("resources"):
        fill_pod_resources(spec)
    pod.status.phase, pod.status.qosClass = "Pending", qos_class(spec)
    if spec.schedulingGates:
        message = "Scheduling is blocked due to non-empty scheduling gates"
        gated = pod.status.conditions.add(
            type="PodScheduled", status="False", reason="SchedulingGated", message=message
        )
        gated.lastTransitionTime.CopyFrom(pod.metadata.creationTimestamp)
    return copy_app_armor_annotations(pod)


def _merge_all_label_keys(spec: core.PodSpec, labels: Mapping[str, str]) -> None:
    # Validation comes later, and a value may be copied many times. So cut each to the shortest length that is refused.
    values = {key: value[: _LABEL_CHARS_MAX + 1] for key, value in labels.items()}
    for _, term in pod_terms(spec.affinity, ""):
        _merge_label_keys(term, term.matchLabelKeys, "In", values)
        _merge_label_keys(term, term.mismatchLabelKeys, "NotIn", values)
    for constraint in spec.topologySpreadConstraints:
        _merge_label_keys(constraint, constraint.matchLabelKeys, "In", values)


def _merge_label_keys(term: Any, keys: Iterable[str], operator: str, labels: Mapping[str, str]) -> None:
    """Make the selector of a term compare these labels of other pods with the pod's own values."""
    for key in keys if term.HasField("labelSelector") else ():
        if key in labels:
            term.labelSelector.matchExpressions.add(key=key, operator=operator, values=[labels[key]])


def unmerge_label_keys(spec: core.PodSpec) -> None:
    """Remove the expressions that :func:`prepare_new_pod` added to selectors, so that the pod can be created again."""
    terms: list[Any] = [*(term for _, term in pod_terms(spec.affinity, "")), *spec.topologySpreadConstraints]
    for term in terms:
        added = {(key, "In") for key in term.matchLabelKeys}
        added |= {(key, "NotIn") for key in getattr(term, "mismatchLabelKeys", ())}
        expressions = term.labelSelector.matchExpressions
        while expressions and (last := (expressions[-1].key, expressions[-1].operator)) in added:
            added.remove(last)
            del expressions[-1]


def carry_over_pod(new: core.Pod, old: core.Pod) -> None:
    """Keep the priority and the pod-level resources that the server filled in, if an update leaves them out."""
    spec, stored = new.spec, old.spec
    for name in ("priority", "preemptionPolicy"):
        if stored.HasField(name) and not spec.HasField(name):
            setattr(spec, name, getattr(stored, name))
    if not stored.HasField("resources") or spec.resources == stored.resources:
        return
    completed = core.PodSpec()
    completed.CopyFrom(spec)
    fill_requests(completed)
    fill_pod_resources(completed)
    if not spec.HasField("resources") or same(completed.resources, stored.resources):
        spec.resources.CopyFrom(stored.resources)


def prepare_pod_update(new: core.Pod, old: core.Pod) -> None:
    """Restore the default tolerations that an update removes, and keep the form of a pod of an earlier release."""
    if new.spec.tolerations != old.spec.tolerations:
        add_default_tolerations(new.spec, leaves_at_once=is_interchangeable(new))
    if new.spec != old.spec:
        keep_undefaulted(new, old, default_pod)


def keep_undefaulted[MessageT: Message](new: MessageT, old: MessageT, default: Callable[[MessageT], None]) -> None:
    """Undo in ``new`` the effects of ``default`` that an earlier release did not apply to the stored ``old``. Otherwise
    any update would change an immutable field of a pod, or start a rollout."""
    defaulted = type(old)()
    defaulted.CopyFrom(old)
    default(defaulted)
    keep_form(defaulted, old)
    _restore(new, defaulted, old)


def _restore(new: Any, defaulted: Any, stored: Any) -> None:
    if defaulted == stored:
        return
    ours, completed, original = (dict(one.ListFields()) for one in (new, defaulted, stored))
    for field in {**completed, **original}:
        value, default, before = ours.get(field), completed.get(field), original.get(field)
        if value == default:
            new.ClearField(field.name)
            new.MergeFrom(type(new)(**{field.name: before}))
        elif value is None or default is None or before is None:
            continue  # the update adds or removes the field
        elif field.message_type is None or isinstance(value, Mapping):
            continue  # the update changes the field
        elif field.is_repeated:
            for items in zip(value, default, before, strict=False):
                _restore(*items)
        else:
            _restore(value, default, before)


# -- templates --------------------------------------------------------------------------------------------------------


def default_pod_template(template: core.PodTemplateSpec | core.Pod) -> None:
    """Fill in the defaults of a pod template."""
    if annotations := template.metadata.annotations:
        for key in _DROPPED_ANNOTATIONS:
            if key in annotations:
                del annotations[key]
    default_pod_spec(template.spec)


def default_pod_spec(spec: core.PodSpec) -> None:
    """Fill in the defaults of the spec of a pod template."""
    for volume in spec.volumes:
        _default_volume_source(volume.volumeSource)
    for container in containers_of(spec):
        default_container(container)
    for ephemeral in spec.ephemeralContainers:
        default_container(ephemeral.ephemeralContainerCommon)
    spec.restartPolicy = spec.restartPolicy or "Always"
    if not spec.HasField("terminationGracePeriodSeconds"):
        spec.terminationGracePeriodSeconds = 30
    spec.dnsPolicy = spec.dnsPolicy or "ClusterFirst"
    if account := spec.serviceAccountName or spec.serviceAccount:
        spec.serviceAccountName = spec.serviceAccount = account
    spec.schedulerName = spec.schedulerName or "default-scheduler"
    if spec.overhead:
        round_up(spec.overhead)
    if spec.HasField("resources"):
        round_up_resources(spec.resources)
    spec.ClearField("schedulingGroup")
    spec.ClearField("evictionResponders")


def _default_volume_source(source: core.VolumeSource) -> None:
    if not (members := source.ListFields()):
        source.emptyDir.SetInParent()
    for field, member in members:
        name = field.name
        if name in ("configMap", "secret", "projected", "downwardAPI"):
            if not member.HasField("defaultMode"):
                member.defaultMode = 0o644
            for one in member.sources if name == "projected" else ():
                _default_token(one)
        elif name == "image":
            member.pullPolicy = member.pullPolicy or _pull_policy(member.reference)
        elif name == "ephemeral" and member.HasField("volumeClaimTemplate"):
            default_claim_spec(claim := member.volumeClaimTemplate.spec)
            round_up(claim.resources.limits)
            round_up(claim.resources.requests)
        else:
            default_storage_source(name, member)


def _default_token(source: core.VolumeProjection) -> None:
    if source.HasField("serviceAccountToken") and not source.serviceAccountToken.HasField("expirationSeconds"):
        source.serviceAccountToken.expirationSeconds = 3_600


def default_container(container: core.Container | core.EphemeralContainerCommon) -> None:
    """Fill in the defaults of a container, except requests."""
    for field, value in container.ListFields():
        if rule := _CONTAINER_DEFAULTS.get(field.name):
            for part in value if field.is_repeated else (value,):
                rule(part)
    if container.HasField("lifecycle") and container.lifecycle.HasField("stopSignal"):
        _drop_unknown_signal(container)
    container.terminationMessagePath = container.terminationMessagePath or "/dev/termination-log"
    container.terminationMessagePolicy = container.terminationMessagePolicy or "File"
    container.imagePullPolicy = container.imagePullPolicy or _pull_policy(container.image)


def _default_port(port: core.ContainerPort) -> None:
    port.protocol = port.protocol or "TCP"


def _default_variable(variable: core.EnvVar) -> None:
    if variable.HasField("valueFrom"):
        source = variable.valueFrom
        if source.HasField("fieldRef"):
            source.fieldRef.apiVersion = source.fieldRef.apiVersion or "v1"
        if source.HasField("fileKeyRef") and not source.fileKeyRef.HasField("optional"):
            source.fileKeyRef.optional = False


def _default_probe(probe: core.Probe) -> None:
    for name, default in _PROBE_DEFAULTS.items():
        setattr(probe, name, getattr(probe, name) or default)
    if probe.handler.HasField("httpGet"):
        get = probe.handler.httpGet
        get.scheme, get.path = get.scheme or "HTTP", get.path or "/"
        get.ClearField("protocol")


def _default_lifecycle(lifecycle: core.Lifecycle) -> None:
    for hook in (lifecycle.postStart, lifecycle.preStop):
        if hook.HasField("httpGet"):
            hook.httpGet.ClearField("protocol")


def _drop_unknown_signal(container: core.Container | core.EphemeralContainerCommon) -> None:
    if not _STOP_SIGNAL.fullmatch(container.lifecycle.stopSignal):
        container.lifecycle.ClearField("stopSignal")
        if not container.lifecycle.ListFields():
            container.ClearField("lifecycle")


def _pull_policy(image: str) -> str:
    """Always for a well-formed image with the tag ``latest``, or with neither tag nor digest. The image ``host`` stands
    for the programs of the node, and is never pulled."""
    first, slash, rest = image.partition("/")
    has_registry = slash and (first == "localhost" or first != first.lower() or "." in first or ":" in first)
    if has_registry and not _REGISTRY.fullmatch(first):
        has_registry = False  # it may still be the first part of a repository
    found = _LATEST_IMAGE.fullmatch(rest if has_registry else image)
    if found is None or image == "host" or _IMAGE_ID.fullmatch(image):
        return "IfNotPresent"
    repository = found["repository"] if slash else f"library/{found['repository']}"
    return "Always" if len(repository) <= _REPOSITORY_CHARS_MAX else "IfNotPresent"


_CONTAINER_DEFAULTS: Final[dict[str, Callable[[Any], None]]] = {
    "ports": _default_port,
    "env": _default_variable,
    "resources": round_up_resources,
    "livenessProbe": _default_probe,
    "readinessProbe": _default_probe,
    "lifecycle": _default_lifecycle,
    "startupProbe": _default_probe,
}
