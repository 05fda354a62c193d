"""Defaults and validation of the kinds of the group ``apps``."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Final

from controlplane.api.rules.core.pod import validate_pod_template
from controlplane.api.rules.core.pod_defaults import default_pod_spec
from controlplane.api.rules.core.pod_served import is_made_by_controller
from controlplane.api.rules.core.volumes import validate_claim_spec
from controlplane.api.rules.meta import (
    forgive_stored,
    immutable,
    int_or_percent,
    validate_label_selector,
    validate_meta,
)
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.labels import selector_matches_labels
from controlplane.kube.names import (
    check_name_label,
)
from controlplane.kube.objects import containers_of
from controlplane.kube.quantity import QuantityError, to_nano
from controlplane.kube.volumes import default_claim
from controlplane.pb.k8s.apps_v1_pb2 import DaemonSet, Deployment, ReplicaSet, StatefulSet, StatefulSetSpec
from controlplane.pb.k8s.core_v1_pb2 import (
    PodSpec,
    ResourceRequirements,
)
from controlplane.pb.k8s.intstr_pb2 import IntOrString
from controlplane.pb.k8s.resource_pb2 import Quantity

__all__ = [
    "add_claims",
    "carry_over_requests",
    "default_daemon_set",
    "default_deployment",
    "default_replica_set",
    "default_stateful_set",
    "validate_daemon_set",
    "validate_daemon_set_update",
    "validate_deployment",
    "validate_deployment_update",
    "validate_replica_set",
    "validate_replica_set_update",
    "validate_replicas",
    "validate_selected_template",
    "validate_stateful_set",
    "validate_stateful_set_update",
]


_STRATEGIES: Final = ("OnDelete", "RollingUpdate")
_HISTORY: Final = 10
#: The fields in the spec of a StatefulSet that may change.
_MAY_CHANGE: Final = (
    "replicas", "ordinals", "template", "updateStrategy", "revisionHistoryLimit",
    "persistentVolumeClaimRetentionPolicy", "minReadySeconds",
)  # fmt: skip


def default_daemon_set(daemon_set: DaemonSet) -> None:
    """Defaults: a rolling update of one node at a time, and a history of ten revisions."""
    spec = daemon_set.spec
    strategy = spec.updateStrategy
    strategy.type = strategy.type or "RollingUpdate"
    if strategy.type == "RollingUpdate":
        rolling = strategy.rollingUpdate
        if not rolling.HasField("maxUnavailable"):
            rolling.maxUnavailable.CopyFrom(IntOrString(type=0, intVal=1))
        if not rolling.HasField("maxSurge"):
            rolling.maxSurge.CopyFrom(IntOrString(type=0, intVal=0))
    if not spec.HasField("revisionHistoryLimit"):
        spec.revisionHistoryLimit = _HISTORY
    default_pod_spec(spec.template.spec)


def validate_daemon_set(daemon_set: DaemonSet, faults: FieldErrors) -> None:
    spec = daemon_set.spec
    validate_selected_template(spec, faults)
    for name in ("minReadySeconds", "revisionHistoryLimit"):
        faults.at_least(f"spec.{name}", getattr(spec, name), 0)
    faults.one_of("spec.updateStrategy.type", spec.updateStrategy.type, _STRATEGIES)
    if spec.updateStrategy.type != "RollingUpdate":
        return
    at, rolling = "spec.updateStrategy.rollingUpdate", spec.updateStrategy.rollingUpdate
    unavailable = int_or_percent(rolling.maxUnavailable, f"{at}.maxUnavailable", faults)
    surge = int_or_percent(rolling.maxSurge, f"{at}.maxSurge", faults)
    if unavailable == 0 and surge == 0:
        faults.required(f"{at}.maxUnavailable", "cannot be 0 when maxSurge is 0")
    elif unavailable and surge:
        faults.invalid(f"{at}.maxSurge", surge, "may not be set when maxUnavailable is non-zero")


def validate_daemon_set_update(new: DaemonSet, old: DaemonSet, faults: FieldErrors) -> None:
    """The selector is immutable, because it determines which pods belong to the DaemonSet."""
    if new.spec.selector != old.spec.selector:
        faults.invalid("spec.selector", "(changed)", "field is immutable")


def default_stateful_set(stateful_set: StatefulSet) -> None:
    """Defaults: one replica, ordered creation of pods, rolling updates, and claims that are kept."""
    spec = stateful_set.spec
    if not spec.HasField("replicas"):
        spec.replicas = 1
    spec.podManagementPolicy = spec.podManagementPolicy or "OrderedReady"
    spec.updateStrategy.type = spec.updateStrategy.type or "RollingUpdate"
    if spec.updateStrategy.type == "RollingUpdate" and not spec.updateStrategy.rollingUpdate.HasField("partition"):
        spec.updateStrategy.rollingUpdate.partition = 0
    if not spec.HasField("revisionHistoryLimit"):
        spec.revisionHistoryLimit = _HISTORY
    kept = spec.persistentVolumeClaimRetentionPolicy
    kept.whenDeleted = kept.whenDeleted or "Retain"
    kept.whenScaled = kept.whenScaled or "Retain"
    for template in spec.volumeClaimTemplates:
        default_claim(template)
        template.ClearField("status")
    default_pod_spec(spec.template.spec)


def add_claims(pod: PodSpec, spec: StatefulSetSpec, pod_name: str) -> None:
    """Add the volumes of the claim templates to the spec of the pod ``pod_name``. They replace volumes with the same
    names."""
    names = {template.metadata.name for template in spec.volumeClaimTemplates}
    kept = [volume for volume in pod.volumes if volume.name not in names]
    del pod.volumes[:]
    pod.volumes.extend(kept)
    for template in spec.volumeClaimTemplates:
        volume = pod.volumes.add(name=template.metadata.name)
        volume.volumeSource.persistentVolumeClaim.claimName = f"{template.metadata.name}-{pod_name}"


def validate_stateful_set(stateful_set: StatefulSet, faults: FieldErrors) -> None:
    spec, name = stateful_set.spec, stateful_set.metadata.name
    faults.check("metadata.name", name, check_name_label(name))  # it is part of the pods' host names
    complete = StatefulSetSpec()
    complete.CopyFrom(spec)
    add_claims(complete.template.spec, spec, f"{name}-0")
    validate_selected_template(complete, faults)
    for field in ("replicas", "minReadySeconds", "revisionHistoryLimit"):
        faults.at_least(f"spec.{field}", getattr(spec, field), 0)
    faults.at_least("spec.ordinals.start", spec.ordinals.start, 0)
    faults.one_of("spec.podManagementPolicy", spec.podManagementPolicy, ("OrderedReady", "Parallel"))
    faults.one_of("spec.updateStrategy.type", spec.updateStrategy.type, _STRATEGIES)
    rolling, at = spec.updateStrategy.rollingUpdate, "spec.updateStrategy.rollingUpdate"
    if spec.updateStrategy.type == "OnDelete" and spec.updateStrategy.HasField("rollingUpdate"):
        faults.invalid(at, "", "only allowed for updateStrategy 'RollingUpdate'")
    faults.at_least(f"{at}.partition", rolling.partition, 0)
    if rolling.HasField("maxUnavailable"):
        unavailable = int_or_percent(rolling.maxUnavailable, f"{at}.maxUnavailable", faults)
        if unavailable == 0:
            faults.invalid(f"{at}.maxUnavailable", unavailable, "cannot be 0")
        elif unavailable > 100 and rolling.maxUnavailable.type == 1:
            faults.invalid(f"{at}.maxUnavailable", rolling.maxUnavailable.strVal, "must not be greater than 100%")
    names: set[str] = set()
    for index, template in enumerate(spec.volumeClaimTemplates):
        at, name = f"spec.volumeClaimTemplates[{index}]", template.metadata.name
        faults.check(f"{at}.metadata.name", name, check_name_label(name))
        if name in names:
            faults.duplicate(f"{at}.metadata.name", name)
        names.add(name)
        validate_claim_spec(template.spec, f"{at}.spec", faults)
    for when, wanted in spec.persistentVolumeClaimRetentionPolicy.ListFields():
        faults.one_of(f"spec.persistentVolumeClaimRetentionPolicy.{when.name}", wanted, ("Delete", "Retain"))
    validate_replicas(stateful_set, faults)


def validate_stateful_set_update(new: StatefulSet, old: StatefulSet, faults: FieldErrors) -> None:
    """Only the fields in ``_MAY_CHANGE`` can change."""
    wanted, stored = StatefulSetSpec(), StatefulSetSpec()
    wanted.CopyFrom(new.spec)
    stored.CopyFrom(old.spec)
    for spec in (wanted, stored):
        for field in _MAY_CHANGE:
            spec.ClearField(field)
    if wanted != stored:
        names = f"{', '.join(repr(field) for field in _MAY_CHANGE[:-1])} and {_MAY_CHANGE[-1]!r}"
        faults.forbidden("spec", f"updates to statefulset spec for fields other than {names} are forbidden")


def validate_deployment(deployment: Deployment, faults: FieldErrors) -> None:
    spec = deployment.spec
    _validate_replicated(spec, faults, served=True)
    for name in ("minReadySeconds", "revisionHistoryLimit", "progressDeadlineSeconds"):
        faults.at_least(f"spec.{name}", getattr(spec, name), 0)
    if spec.HasField("progressDeadlineSeconds") and spec.progressDeadlineSeconds <= spec.minReadySeconds:
        faults.invalid(
            "spec.progressDeadlineSeconds", spec.progressDeadlineSeconds, "must be greater than minReadySeconds"
        )
    strategy = spec.strategy
    faults.one_of("spec.strategy.type", strategy.type, ("Recreate", "RollingUpdate"))
    if strategy.type == "Recreate" and strategy.HasField("rollingUpdate"):
        faults.forbidden("spec.strategy.rollingUpdate", "may not be specified when strategy `type` is 'Recreate'")
    if strategy.type == "RollingUpdate":
        rolling = strategy.rollingUpdate
        unavailable = int_or_percent(rolling.maxUnavailable, "spec.strategy.rollingUpdate.maxUnavailable", faults)
        surge = int_or_percent(rolling.maxSurge, "spec.strategy.rollingUpdate.maxSurge", faults)
        if unavailable == 0 and surge == 0:
            faults.invalid("spec.strategy.rollingUpdate.maxUnavailable", 0, "may not be 0 when `maxSurge` is 0")
        if rolling.maxUnavailable.type == 1 and unavailable > 100:
            faults.invalid(
                "spec.strategy.rollingUpdate.maxUnavailable",
                rolling.maxUnavailable.strVal,
                "must not be greater than 100%",
            )


def validate_deployment_update(new: Deployment, old: Deployment, faults: FieldErrors) -> None:
    """The selector is immutable, because it determines which pods belong to the Deployment."""
    forgive_stored(faults, lambda before: validate_deployment(old, before))
    immutable("spec.selector", new.spec.selector, old.spec.selector, faults)


def validate_replica_set(replica_set: ReplicaSet, faults: FieldErrors) -> None:
    faults.at_least("spec.minReadySeconds", replica_set.spec.minReadySeconds, 0)
    _validate_replicated(replica_set.spec, faults, served=not is_made_by_controller(replica_set.metadata))


def validate_replica_set_update(new: ReplicaSet, old: ReplicaSet, faults: FieldErrors) -> None:
    """The selector is immutable."""
    forgive_stored(faults, lambda before: validate_replica_set(old, before))
    immutable("spec.selector", new.spec.selector, old.spec.selector, faults)


def _validate_replicated(spec: Any, faults: FieldErrors, *, served: bool) -> None:
    faults.at_least("spec.replicas", spec.replicas, 0)
    validate_selected_template(spec, faults, served=served)


def validate_selected_template(spec: Any, faults: FieldErrors, *, served: bool = True) -> None:
    """Validate the selector and the pod template of a workload whose pods run forever. The selector must match the
    template."""
    if not spec.HasField("selector"):
        faults.required("spec.selector")
    elif not spec.selector.matchLabels and not spec.selector.matchExpressions:
        faults.invalid("spec.selector", "", "empty selector is invalid: give matchLabels or matchExpressions")
    else:
        validate_label_selector(spec.selector, "spec.selector", faults)
        if not selector_matches_labels(spec.selector, spec.template.metadata.labels):
            faults.invalid(
                "spec.template.metadata.labels",
                dict(spec.template.metadata.labels),
                "`selector` does not match template `labels`",
            )
    validate_meta(spec.template.metadata, faults, "spec.template.metadata")
    validate_pod_template(spec.template.spec, "spec.template.spec", faults, served=served)


#: The annotation with the last applied manifest.
_LAST_APPLIED: Final = "kubectl.kubernetes.io/last-applied-configuration"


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
    before = {c.name: c.resources for c in containers_of(old.spec.template.spec)}
    for container in containers_of(new.spec.template.spec):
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


def validate_replicas(workload: Any, faults: FieldErrors) -> None:
    """Validate the pod counts in the status of a Deployment, ReplicaSet or StatefulSet."""
    status = workload.status
    counts = {field.name: value for field, value in status.ListFields() if field.name.endswith("eplicas")}
    for name, count in counts.items():
        faults.at_least(f"status.{name}", count, 0)
        if name not in _OTHER_PODS and count > status.replicas:
            faults.invalid(f"status.{name}", count, "cannot be greater than status.replicas")
    if status.availableReplicas > status.readyReplicas:
        faults.invalid("status.availableReplicas", status.availableReplicas, "cannot be greater than readyReplicas")


#: Pod counts that are not part of ``replicas``.
_OTHER_PODS = ("terminatingReplicas", "unavailableReplicas")
