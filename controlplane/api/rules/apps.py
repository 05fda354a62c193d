"""Defaults, validation and warnings of the kinds of the group ``apps``."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final

from controlplane.api.rules.core.claim import claim_spec_warnings, default_claim, validate_claim_spec
from controlplane.api.rules.core.pod import validate_replica_template
from controlplane.api.rules.core.pod_defaults import default_pod_template, keep_undefaulted
from controlplane.api.rules.core.pod_warnings import template_warnings
from controlplane.api.rules.core.quantities import round_up
from controlplane.api.rules.workloads import (
    name_warnings,
    validate_count,
    validate_not_negative,
    validate_selects_template,
)
from controlplane.base.errors import Code
from controlplane.kube.encoding.presence import same, set_absent
from controlplane.kube.errors import DecodingError
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_name_label
from controlplane.kube.validation import immutable
from controlplane.pb.k8s.apps_v1_pb2 import (
    ControllerRevision,
    DaemonSet,
    Deployment,
    ReplicaSet,
    RollingUpdateDaemonSet,
    RollingUpdateDeployment,
    StatefulSet,
    StatefulSetSpec,
    StatefulSetUpdateStrategy,
)
from controlplane.pb.k8s.core_v1_pb2 import PodSpec, PodTemplateSpec, Volume
from controlplane.pb.k8s.intstr_pb2 import IntOrString

__all__ = [
    "add_claims",
    "carry_over_stateful_set",
    "daemon_set_warnings",
    "default_daemon_set",
    "default_deployment",
    "default_replicated",
    "default_stateful_set",
    "deployment_warnings",
    "keep_stored_template",
    "keep_template_generation",
    "prepare_daemon_set_update",
    "prepare_new_daemon_set",
    "prepare_stateful_set_update",
    "replica_set_warnings",
    "stateful_set_warnings",
    "template_generation",
    "validate_collision_count",
    "validate_daemon_set",
    "validate_deployment",
    "validate_new_revision",
    "validate_new_stateful_set",
    "validate_replica_set",
    "validate_revision",
    "validate_stateful_set",
    "validate_stateful_set_update",
    "validate_status",
]

_HISTORY: Final = 10
_STRATEGY: Final = "spec.updateStrategy"
#: The annotation of a DaemonSet that counts the changes of its pod template.
_TEMPLATE_GENERATION: Final = "deprecated.daemonset.template.generation"
_INTEGER: Final = re.compile(r"[+-]?[0-9]{1,18}")
#: Tools recognize this text, and then replace the StatefulSet.
_IMMUTABLE_SPEC: Final = (
    "updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', 'updateStrategy', "
    "'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and 'minReadySeconds' are forbidden"
)
#: The counts in a status that are a part of ``status.replicas``.
_AMONG_REPLICAS: Final = (
    "availableReplicas", "currentReplicas", "fullyLabeledReplicas", "readyReplicas", "updatedReplicas",
)  # fmt: skip


# -- rules that the kinds share --------------------------------------------------------------------------------------


def _validate_selected_pods(spec: Any, template: PodTemplateSpec, faults: FieldErrors) -> None:
    """Validate the selector of a Deployment, ReplicaSet or StatefulSet. If it is well-formed, validate the template."""
    faults.present("spec.selector", spec.HasField("selector"))
    if _validate_selector(spec, faults):
        validate_replica_template(template, "spec.template", faults)
    else:
        faults.invalid("spec.selector", "(malformed)", "invalid label selector")


def _validate_selector(spec: Any, faults: FieldErrors) -> bool:
    """Validate a selector, and that it matches the template. Return whether it is well-formed."""
    if spec.HasField("selector") and not spec.selector.matchLabels and not spec.selector.matchExpressions:
        faults.invalid("spec.selector", {}, "empty selector is invalid: give matchLabels or matchExpressions")
    return validate_selects_template(spec, faults)


def keep_stored_template(new: Any, old: Any) -> None:
    """Leave out the defaults that an earlier release did not store. During an upgrade, a controller of that release may
    lead, and would start a rollout."""
    keep_undefaulted(new.spec.template, old.spec.template, default_pod_template)


def validate_status(workload: Any, faults: FieldErrors) -> None:
    """Validate the counts in the status of a workload."""
    status = workload.status
    numbers = {field.name: value for field, value in status.ListFields() if isinstance(value, int)}
    validate_not_negative(status, "status", numbers, faults)
    if isinstance(workload, DaemonSet):
        return
    for name in _AMONG_REPLICAS:
        if hasattr(status, name) and getattr(status, name) > status.replicas:
            faults.invalid(f"status.{name}", getattr(status, name), "cannot be greater than status.replicas")
    if status.availableReplicas > status.readyReplicas:
        faults.invalid("status.availableReplicas", status.availableReplicas, "cannot be greater than readyReplicas")


def validate_collision_count(new: Any, old: Any, faults: FieldErrors) -> None:
    """The count of collisions is a part of the names of revisions, so it must not fall or disappear."""
    before, after = old.status, new.status
    if before.HasField("collisionCount") and (
        not after.HasField("collisionCount") or after.collisionCount < before.collisionCount
    ):
        faults.invalid("status.collisionCount", after.collisionCount, "cannot be decremented")


def _spec_warnings(new: Any, old: Any) -> Iterator[str]:
    """Warn about the pod template of a new object, or of an object whose spec changes."""
    if old is None or not same(new.spec, old.spec):
        yield from template_warnings(new.spec.template, "spec.template")


# -- ControllerRevision ----------------------------------------------------------------------------------------------


def validate_revision(revision: ControllerRevision, faults: FieldErrors) -> None:
    faults.at_least("revision", revision.revision, 0)


def validate_new_revision(revision: ControllerRevision, faults: FieldErrors) -> None:
    faults.present("data", revision.data.raw.lstrip().startswith(b"{"), "data must be a JSON object")


# -- DaemonSet -------------------------------------------------------------------------------------------------------


def default_daemon_set(daemon_set: DaemonSet) -> None:
    """Defaults: a rolling update of one node at a time, and a history of ten revisions."""
    daemon_set.metadata.annotations.setdefault(_TEMPLATE_GENERATION, "0")
    spec = daemon_set.spec
    default_pod_template(spec.template)
    strategy = spec.updateStrategy
    strategy.type = strategy.type or "RollingUpdate"
    is_rolling = strategy.type == "RollingUpdate"
    if is_rolling or strategy.HasField("rollingUpdate"):  # Kubernetes shows absent counts as 0 if they are not used
        unavailable, surge = IntOrString(type=0, intVal=int(is_rolling)), IntOrString(type=0, intVal=0)
        _default_rolling_update(strategy.rollingUpdate, unavailable, surge)
    set_absent(spec, revisionHistoryLimit=_HISTORY)


def _default_rolling_update(
    rolling: RollingUpdateDaemonSet | RollingUpdateDeployment, unavailable: IntOrString, surge: IntOrString
) -> None:
    if not rolling.HasField("maxUnavailable"):
        rolling.maxUnavailable.CopyFrom(unavailable)
    if not rolling.HasField("maxSurge"):
        rolling.maxSurge.CopyFrom(surge)


def template_generation(daemon_set: DaemonSet) -> int:
    """The number of the current pod template, counted from 1."""
    text = daemon_set.metadata.annotations.get(_TEMPLATE_GENERATION, "")
    return max(1, int(text)) if _INTEGER.fullmatch(text) else 1


def prepare_new_daemon_set(daemon_set: DaemonSet) -> None:
    """Start the count of templates. Raises ApiError if the client sent a start that is not a number."""
    _check_template_generation(daemon_set)
    keep_template_generation(daemon_set, daemon_set)


def prepare_daemon_set_update(new: DaemonSet, old: DaemonSet) -> None:
    """Count a change of the template. Raises ApiError if the client sent a count that is not a number."""
    if new.metadata.annotations[_TEMPLATE_GENERATION] != old.metadata.annotations.get(_TEMPLATE_GENERATION):
        _check_template_generation(new)
    keep_stored_template(new, old)
    has_changed = not same(new.spec.template, old.spec.template)
    new.metadata.annotations[_TEMPLATE_GENERATION] = str(template_generation(old) + has_changed)


def keep_template_generation(new: DaemonSet, old: DaemonSet) -> None:
    new.metadata.annotations[_TEMPLATE_GENERATION] = str(template_generation(old))


def _check_template_generation(daemon_set: DaemonSet) -> None:
    if not _INTEGER.fullmatch(daemon_set.metadata.annotations[_TEMPLATE_GENERATION]):
        text = f"the annotation {_TEMPLATE_GENERATION} must be an integer"
        raise DecodingError(Code.INVALID_ARGUMENT, text, reason="BadRequest")


def validate_daemon_set(daemon_set: DaemonSet, faults: FieldErrors) -> None:
    spec = daemon_set.spec
    _validate_selector(spec, faults)
    validate_replica_template(spec.template, "spec.template", faults)
    faults.one_of(_STRATEGY, spec.updateStrategy.type, ("RollingUpdate", "OnDelete"))
    if spec.updateStrategy.type == "RollingUpdate":
        at, rolling = f"{_STRATEGY}.rollingUpdate", spec.updateStrategy.rollingUpdate
        unavailable = validate_count(rolling.maxUnavailable, f"{at}.maxUnavailable", faults)
        surge = validate_count(rolling.maxSurge, f"{at}.maxSurge", faults)
        faults.present(f"{at}.maxUnavailable", unavailable or surge, "cannot be 0 when maxSurge is 0")
        if unavailable and surge:
            faults.invalid(f"{at}.maxSurge", surge, "may not be set when maxUnavailable is non-zero")
    validate_not_negative(spec, "spec", ("minReadySeconds", "revisionHistoryLimit"), faults)


def daemon_set_warnings(new: DaemonSet, old: DaemonSet | None) -> Iterator[str]:
    if old is None or template_generation(new) != template_generation(old):
        yield from template_warnings(new.spec.template, "spec.template")


# -- Deployment and ReplicaSet ---------------------------------------------------------------------------------------


def default_deployment(deployment: Deployment) -> None:
    """Defaults: one replica, rolling updates of 25%, a history of ten revisions, and a progress deadline of ten
    minutes."""
    spec = deployment.spec
    default_replicated(deployment)
    spec.strategy.type = spec.strategy.type or "RollingUpdate"
    if spec.strategy.type == "RollingUpdate":
        quarter = IntOrString(type=1, strVal="25%")
        _default_rolling_update(spec.strategy.rollingUpdate, quarter, quarter)
    set_absent(spec, revisionHistoryLimit=_HISTORY, progressDeadlineSeconds=600)


def default_replicated(workload: Deployment | ReplicaSet | StatefulSet) -> None:
    """Defaults: one replica, and those of the pod template."""
    set_absent(workload.spec, replicas=1)
    default_pod_template(workload.spec.template)


def validate_replica_set(workload: Deployment | ReplicaSet, faults: FieldErrors) -> None:
    """Validate a ReplicaSet, or the fields that a Deployment passes on to its ReplicaSets."""
    validate_not_negative(workload.spec, "spec", ("replicas", "minReadySeconds"), faults)
    _validate_selected_pods(workload.spec, workload.spec.template, faults)


def validate_deployment(deployment: Deployment, faults: FieldErrors) -> None:
    spec, strategy, at = deployment.spec, deployment.spec.strategy, "spec.strategy.rollingUpdate"
    validate_replica_set(deployment, faults)
    faults.one_of("spec.strategy", strategy.type, ("Recreate", "RollingUpdate"))
    if strategy.type == "Recreate" and strategy.HasField("rollingUpdate"):
        faults.forbidden(at, "may not be specified when strategy `type` is 'Recreate'")
    if strategy.type == "RollingUpdate":
        unavailable = validate_count(strategy.rollingUpdate.maxUnavailable, f"{at}.maxUnavailable", faults)
        surge = validate_count(strategy.rollingUpdate.maxSurge, f"{at}.maxSurge", faults, may_exceed_all=True)
        if not unavailable and not surge:
            faults.invalid(f"{at}.maxUnavailable", 0, "may not be 0 when `maxSurge` is 0")
    validate_not_negative(spec, "spec", ("revisionHistoryLimit", "progressDeadlineSeconds"), faults)
    if (
        spec.HasField("progressDeadlineSeconds")
        and (deadline_s := spec.progressDeadlineSeconds) <= spec.minReadySeconds
    ):
        faults.invalid("spec.progressDeadlineSeconds", deadline_s, "must be greater than minReadySeconds")


def replica_set_warnings(new: ReplicaSet, old: ReplicaSet | None) -> Iterator[str]:
    if old is None:
        yield from name_warnings(new.metadata.name)
    yield from _spec_warnings(new, old)


def deployment_warnings(new: Deployment, old: Deployment | None) -> Iterator[str]:
    """Warn as about a ReplicaSet. Changed annotations are a new generation too, so they repeat the warnings."""
    if old is None:
        yield from name_warnings(new.metadata.name)
    yield from _spec_warnings(new, old if old and old.metadata.annotations == new.metadata.annotations else None)


# -- StatefulSet -----------------------------------------------------------------------------------------------------


def default_stateful_set(stateful_set: StatefulSet) -> None:
    """Defaults: one replica, ordered creation of pods, rolling updates, and claims that are kept.

    A strategy that names its type gets no ``rollingUpdate``, so that a later manifest can change the type alone.
    """
    spec, strategy = stateful_set.spec, stateful_set.spec.updateStrategy
    default_replicated(stateful_set)
    for template in spec.volumeClaimTemplates:
        default_claim(template)
        template.status.phase = template.status.phase or "Pending"
        round_up(template.status.capacity)
        round_up(template.status.allocatedResources)
    spec.podManagementPolicy = spec.podManagementPolicy or "OrderedReady"
    if not strategy.type:
        strategy.type = "RollingUpdate"
        strategy.rollingUpdate.SetInParent()
    rolling = strategy.rollingUpdate
    if strategy.type == "RollingUpdate" and strategy.HasField("rollingUpdate"):
        set_absent(rolling, partition=0)
        if not rolling.HasField("maxUnavailable"):
            rolling.maxUnavailable.CopyFrom(IntOrString(type=0, intVal=1))
    set_absent(spec, revisionHistoryLimit=_HISTORY)
    kept = spec.persistentVolumeClaimRetentionPolicy
    kept.whenDeleted = kept.whenDeleted or "Retain"
    kept.whenScaled = kept.whenScaled or "Retain"


def carry_over_stateful_set(new: StatefulSet, old: StatefulSet) -> None:
    """Ignore the status of claim templates that an earlier release stored without it, because they are immutable."""
    for template, stored in zip(new.spec.volumeClaimTemplates, old.spec.volumeClaimTemplates, strict=False):
        if not stored.HasField("status"):
            template.ClearField("status")


def prepare_stateful_set_update(new: StatefulSet, old: StatefulSet) -> None:
    """Leave out the defaults that an earlier release did not store, so that they begin no new generation."""
    keep_undefaulted(new, old, default_stateful_set)


def add_claims(pod: PodSpec, spec: StatefulSetSpec, suffix: str) -> None:
    """Add the volumes of the claim templates to the spec of a pod. They come first, and replace volumes with the same
    names. The name of each claim is that of its template, followed by ``suffix``."""
    volumes: dict[str, Volume] = {}
    for template in spec.volumeClaimTemplates:
        volume = volumes[template.metadata.name] = Volume(name=template.metadata.name)
        volume.volumeSource.persistentVolumeClaim.claimName = volume.name + suffix
    others = [volume for volume in pod.volumes if volume.name not in volumes]
    del pod.volumes[:]
    pod.volumes.extend([*volumes.values(), *others])


def validate_stateful_set(stateful_set: StatefulSet, faults: FieldErrors) -> None:
    spec = stateful_set.spec
    validate_not_negative(spec, "spec", ("replicas", "minReadySeconds"), faults)
    template = PodTemplateSpec()  # as the controller completes it
    template.CopyFrom(spec.template)
    template.spec.ClearField("hostname")
    template.spec.ClearField("subdomain")
    add_claims(template.spec, spec, "")
    _validate_selected_pods(spec, template, faults)
    if spec.podManagementPolicy not in ("OrderedReady", "Parallel"):
        faults.invalid("spec.podManagementPolicy", spec.podManagementPolicy, "must be 'OrderedReady' or 'Parallel'")
    _validate_stateful_strategy(spec.updateStrategy, faults)
    for when, policy in spec.persistentVolumeClaimRetentionPolicy.ListFields():
        faults.one_of(f"spec.persistentVolumeClaimRetentionPolicy.{when.name}", policy, ("Retain", "Delete"))
    faults.at_least("spec.ordinals.start", spec.ordinals.start, 0)


def _validate_stateful_strategy(strategy: StatefulSetUpdateStrategy, faults: FieldErrors) -> None:
    rolling, at = strategy.rollingUpdate, f"{_STRATEGY}.rollingUpdate"
    if strategy.type == "RollingUpdate":
        faults.at_least(f"{at}.partition", rolling.partition, 0)
        at = f"{at}.maxUnavailable"
        if rolling.HasField("maxUnavailable") and not validate_count(rolling.maxUnavailable, at, faults):
            faults.invalid(at, 0, "cannot be 0")
    elif strategy.type != "OnDelete":
        faults.invalid(_STRATEGY, strategy.type, "must be 'RollingUpdate' or 'OnDelete'")
    elif strategy.HasField("rollingUpdate"):
        faults.invalid(at, "(set)", "only allowed for updateStrategy 'RollingUpdate'")


def validate_new_stateful_set(stateful_set: StatefulSet, faults: FieldErrors) -> None:
    spec = stateful_set.spec
    for index, template in enumerate(spec.volumeClaimTemplates):
        validate_claim_spec(template.spec, f"spec.volumeClaimTemplates[{index}].spec", faults)
    if spec.serviceName:
        faults.check("spec.serviceName", spec.serviceName, check_name_label(spec.serviceName))


def validate_stateful_set_update(new: StatefulSet, old: StatefulSet, faults: FieldErrors) -> None:
    complete = StatefulSet(spec=new.spec)
    default_stateful_set(complete)
    changes = FieldErrors()
    for name in ("selector", "volumeClaimTemplates", "serviceName", "podManagementPolicy"):
        immutable(name, getattr(complete.spec, name), getattr(old.spec, name), changes)
    for change in changes.causes:
        faults.invalid(f"spec.{change.field}", "(changed)", f"field is immutable: {_IMMUTABLE_SPEC}")


def stateful_set_warnings(new: StatefulSet, old: StatefulSet | None) -> Iterator[str]:
    yield from _spec_warnings(new, old)
    for index, template in enumerate(new.spec.volumeClaimTemplates):
        at = f"spec.volumeClaimTemplates[{index}]"
        yield from claim_spec_warnings(template.spec, at if old is None else f"{at}.Spec")  # Kubernetes' paths
    if new.spec.revisionHistoryLimit < 0:
        yield "spec.revisionHistoryLimit: a negative value keeps all revisions; use 0 or more"
