"""Creates a pod's status from the states of its containers, by Kubernetes' rules for phase and conditions. The module
has no side effects.

The agent sets the conditions PodReadyToStartContainers, Initialized, ContainersReady, Ready, AllContainersRestarting
and those of a resize, and copies all others. A condition keeps its transition time while its status stays the same.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from controlplane.kube.objects import AGENT_CONDITIONS, ENDED_BY_NODE, pod_is_finished
from controlplane.kube.pod_amounts import of_pod, written
from controlplane.pb.k8s.core_v1_pb2 import (
    Container,
    ContainerStateTerminated,
    ContainerStatus,
    Pod,
    PodCondition,
    PodStatus,
)
from controlplane.pb.k8s.meta_v1_pb2 import Time
from node.rules.resize import ContainerSize
from node.rules.restart import RESTART_ALL, action_after, ephemeral_containers, is_sidecar
from node.runtime.base import ContainerInfo, ContainerState

__all__ = [
    "RESIZE_PENDING",
    "RESTARTING",
    "ContainerView",
    "PodState",
    "build_status",
    "time_of",
    "usual_waiting_reason",
]

RESIZE_PENDING: Final = "PodResizePending"
RESTARTING: Final = "AllContainersRestarting"
_SCHEDULED: Final = "PodScheduled"
_FINAL_REASONS: Final = {"Succeeded": "PodCompleted", "Failed": "PodFailed"}
_RESIZE_IN_PROGRESS: Final = "PodResizeInProgress"
#: The API refuses a status with a higher group ID, which an image may have.
_ID_MAX: Final = 2**31 - 1


@dataclass(slots=True)
class ContainerView:
    """The state of one container, as its worker knows it.

    Attributes:
        current: the newest run; None: the container has not run yet.
        last: the run before the newest.
        restart_count: the number of runs before the newest.
        ready: the result of the readiness probe while the container runs; True without a probe.
        started: the result of the startup probe while the container runs; True without a probe.
        is_unhealthy: whether the newest run is being stopped, or was stopped, because a probe has failed.
        waiting_reason, waiting_message: the reason why a container that should run does not run.
        size: the actual size of the newest run.
        resize_error: the reason why the running container cannot get its allocated size.
        knows_readiness: whether the readiness probe has had an outcome under this agent.
    """

    current: ContainerInfo | None = None
    last: ContainerInfo | None = None
    restart_count: int = 0
    ready: bool = False
    started: bool = False
    is_unhealthy: bool = False
    waiting_reason: str = ""
    waiting_message: str = ""
    size: ContainerSize | None = None
    resize_error: str = ""
    knows_readiness: bool = False

    @property
    def running(self) -> bool:
        return self.current is not None and self.current.state is ContainerState.RUNNING and not self.waiting_reason

    @property
    def ended(self) -> ContainerInfo | None:
        """The newest run if it has ended and no other run will follow."""
        if self.current is None or self.current.state is not ContainerState.EXITED or self.waiting_reason:
            return None
        return self.current


@dataclass(frozen=True, slots=True)
class PodState:
    """The state of a pod, as its worker knows it."""

    init: Mapping[str, ContainerView]
    main: Mapping[str, ContainerView]
    ip: str
    host_ip: str
    accepted_at_ms: int
    ephemeral: Mapping[str, ContainerView] = field(default_factory=dict)
    has_sandbox: bool = False
    #: The pod ends without being deleted, so only its Ready condition can remove it from the endpoints.
    stopping: bool = False
    #: All containers of the pod have ended for good.
    stopped: bool = False
    #: Set if the node ends the pod, for example at a shutdown. Then the pod's phase becomes Failed with this reason and
    #: message.
    failed_reason: str = ""
    failed_message: str = ""
    #: Whether the node, and not the pod, caused the end.
    disrupted: bool = False
    #: The reason and the message of the condition PodResizePending; None: the desired size is allocated.
    resize_pending: tuple[str, str] | None = None
    #: A restart rule has asked for new runs of all containers, and the old runs are being ended.
    restarting: bool = False


def time_of(wall_ms: int) -> Time:
    """Convert milliseconds since 1970 into a Kubernetes Time. It has whole seconds, as in JSON."""
    return Time(seconds=wall_ms // 1000)


def build_status(pod: Pod, view: PodState, previous: PodStatus | None, now_ms: int) -> PodStatus:
    """Return the status to report.

    Args:
        pod: the pod with its allocated size.
        previous: the last status, for the transition times; None: there is none yet.
    """
    phase_before = (previous or pod.status).phase
    status = PodStatus(
        phase=_phase_of_ended_by_node(view, phase_before) if view.failed_reason else _phase(pod, view),
        hostIP=view.host_ip,
        startTime=time_of(view.accepted_at_ms),
        initContainerStatuses=[_init_container(pod, c, view.init[c.name]) for c in pod.spec.initContainers],
        containerStatuses=[_container(pod, c, view.main[c.name]) for c in pod.spec.containers],
        ephemeralContainerStatuses=[
            _ephemeral_container(pod, c, view.ephemeral[c.name])
            for c in ephemeral_containers(pod)
            if c.name in view.ephemeral
        ],
    )
    old = {c.type: c for c in (previous or pod.status).conditions}
    if view.stopped:
        _end_waiting(pod, status, is_initialized=_initialized(pod, view, old.get("Initialized")))
    if pod_is_finished(pod):  # the phase is final, whoever has set it
        status.phase = pod.status.phase
    status.hostIPs.add(ip=view.host_ip)
    if view.ip:
        status.podIP = view.ip
        status.podIPs.add(ip=view.ip)
    if view.failed_reason and status.phase == "Failed":
        status.reason, status.message = view.failed_reason, view.failed_message
        has_run = any(one.current is not None for one in (*view.init.values(), *view.main.values()))
        if not has_run and view.failed_reason != "DeadlineExceeded":
            # Otherwise kubectl would show that a container is waiting, and not why the pod was rejected.
            status.ClearField("initContainerStatuses")
            status.ClearField("containerStatuses")
    if pod.metadata.generation:
        status.observedGeneration = pod.metadata.generation
    if pod.status.HasField("qosClass"):
        status.qosClass = pod.status.qosClass
    actions = [rule.action for c in (*pod.spec.initContainers, *pod.spec.containers) for rule in c.restartPolicyRules]
    for type_ in (*AGENT_CONDITIONS, RESTARTING) if RESTART_ALL in actions else AGENT_CONDITIONS:
        status.conditions.append(_condition(type_, pod, view, status, old.get(type_), now_ms))
    _report_resize(pod, view, status, old, now_ms)
    # Keep the conditions that other components set, such as PodScheduled and readiness gates.
    ours = {*AGENT_CONDITIONS, RESTARTING, RESIZE_PENDING, _RESIZE_IN_PROGRESS}
    if view.disrupted and not any(c.type == "DisruptionTarget" and c.status == "True" for c in pod.status.conditions):
        ours.add("DisruptionTarget")
    status.conditions.extend(c for c in pod.status.conditions if c.type not in ours)
    if not any(c.type == _SCHEDULED for c in status.conditions):  # the pod has named its node itself
        status.conditions.add(type=_SCHEDULED, status="True", lastTransitionTime=status.startTime)
    if "DisruptionTarget" in ours:
        before = old.get("DisruptionTarget", PodCondition())
        status.conditions.add(
            type="DisruptionTarget",
            status="True",
            reason=ENDED_BY_NODE,
            message=view.failed_message,
            lastTransitionTime=before.lastTransitionTime if before.status == "True" else time_of(now_ms),
        )
    for condition in status.conditions if pod.metadata.generation else ():
        if condition.type in ours - {RESTARTING} or condition.type == _SCHEDULED:
            condition.observedGeneration = pod.metadata.generation
    return status


def _end_waiting(pod: Pod, status: PodStatus, *, is_initialized: bool) -> None:
    """Report the containers of a stopped pod as terminated if they were due to start. Containers behind an unfinished
    init container stay waiting."""
    stored = {one.name: one.state for one in (*pod.status.initContainerStatuses, *pod.status.containerStatuses)}
    for one in status.containerStatuses if is_initialized else status.initContainerStatuses[:1]:
        if not one.state.HasField("waiting"):
            continue
        if one.name in stored and stored[one.name].HasField("terminated"):  # the node has lost the run's record
            one.state.CopyFrom(stored[one.name])
        else:
            one.state.Clear()
            ended = one.state.terminated
            ended.exitCode, ended.reason = 137, "ContainerStatusUnknown"
            ended.message = "the pod was stopped before this container was seen running"


def _report_resize(pod: Pod, view: PodState, status: PodStatus, old: Mapping[str, PodCondition], now_ms: int) -> None:
    """Add the conditions of a resize and the pod-level resources to a status."""
    views = {**view.init, **view.main}
    containers = (*pod.spec.initContainers, *pod.spec.containers)
    behind = [views[c.name] for c in containers if _outdated_size(pod, c, views[c.name]) is not None]
    if pod.spec.resources.requests or pod.spec.resources.limits:
        status.resources.CopyFrom(next((one.size.of_pod for one in behind if one.size), pod.spec.resources))
    for name, amount in of_pod(pod.spec, "requests", overhead=False).items():
        status.allocatedResources[name].string = written(name, amount)
    conditions = {}
    if view.resize_pending is not None and status.phase not in ("Succeeded", "Failed"):
        conditions[RESIZE_PENDING] = view.resize_pending
    if behind:
        errors = "; ".join(one.resize_error for one in behind if one.resize_error)
        conditions[_RESIZE_IN_PROGRESS] = ("Error" if errors else "", errors)
    for type_, (reason, message) in conditions.items():
        status.conditions.add(
            type=type_,
            status="True",
            reason=reason or None,
            message=message or None,
            lastTransitionTime=old[type_].lastTransitionTime if type_ in old else time_of(now_ms),
        )


def _outdated_size(pod: Pod, container: Container, view: ContainerView) -> ContainerSize | None:
    """Return the size of a running container if it differs from the allocated size."""
    return view.size if view.running and view.size != ContainerSize.of(pod, container) else None


def _phase_of_ended_by_node(view: PodState, before: str) -> str:
    """Return the phase of a pod that the node ends. It is Failed only after all containers have ended, as with a
    kubelet, because a controller may wait for that before it replaces the pod."""
    return "Failed" if view.stopped else before or "Pending"


def _phase(pod: Pod, view: PodState) -> str:
    if view.restarting:
        return "Pending" if any(v.current is None for v in view.main.values()) else "Running"
    for container in pod.spec.initContainers:
        ended = view.init[container.name].ended
        if ended is not None and ended.exit_code != 0 and not action_after(pod, container, ended.exit_code):
            return "Failed"
    if any(v.current is None for v in view.main.values()):
        return "Failed" if view.stopped else "Pending"
    over = []
    for container in pod.spec.containers:
        ended = view.main[container.name].ended
        if ended is not None and (view.stopped or not action_after(pod, container, ended.exit_code)):
            over.append(ended)
    sidecars = [view.init[c.name] for c in pod.spec.initContainers if is_sidecar(c)]
    if len(over) == len(view.main) and not any(sidecar.running for sidecar in sidecars):
        return "Succeeded" if all(info.exit_code == 0 for info in over) else "Failed"
    return "Running"


def _initialized(pod: Pod, view: PodState, old: PodCondition | None) -> bool:
    if (old is not None and old.status == "True") or any(v.current is not None for v in view.main.values()):
        return True
    return not _incomplete(pod, view)


def _incomplete(pod: Pod, view: PodState) -> list[str]:
    """Return the init containers that have not succeeded yet, and the sidecars that have not started yet."""
    found = []
    for container in pod.spec.initContainers:
        of = view.init[container.name]
        if not (of.started if is_sidecar(container) else of.ended is not None and of.ended.exit_code == 0):
            found.append(container.name)
    return found


def _condition(
    type_: str, pod: Pod, view: PodState, status: PodStatus, old: PodCondition | None, now_ms: int
) -> PodCondition:
    sidecars = [c.name for c in pod.spec.initContainers if is_sidecar(c)]
    counted = [*(c for c in status.initContainerStatuses if c.name in sidecars), *status.containerStatuses]
    unready = [c.name for c in counted if not c.ready]
    reason, message = "", ""
    if type_ == "PodReadyToStartContainers":
        has_run = any(one.current is not None for one in (*view.init.values(), *view.main.values()))
        true = (view.has_sandbox or has_run) and not view.stopped and status.phase not in ("Succeeded", "Failed")
        reason = "" if true else "PodSandboxNotReady"
    elif type_ == RESTARTING:
        true = view.restarting
        reason = "RestartAllContainersStarted" if true else _FINAL_REASONS.get(status.phase, "")
    elif type_ == "Initialized":
        true = _initialized(pod, view, old)
        if not true:
            reason, message = "ContainersNotInitialized", _named("incomplete", _incomplete(pod, view))
        elif status.phase == "Succeeded":
            reason = _FINAL_REASONS[status.phase]
    else:
        true = not unready and status.phase == "Running" and not view.stopping
        gates = {g.conditionType for g in pod.spec.readinessGates}
        passed = {c.type for c in pod.status.conditions if c.status == "True"}
        if type_ == "Ready" and true and gates - passed:
            true, reason = False, "ReadinessGatesNotReady"
            message = f"readiness gates not passed: {', '.join(sorted(gates - passed))}"
        elif status.phase in _FINAL_REASONS:
            reason = _FINAL_REASONS[status.phase]
        elif not true and view.stopping and not unready:
            reason, message = "PodTerminating", "the pod is being stopped"
        elif not true:
            reason, message = "ContainersNotReady", _named("unready", unready)
    value = "True" if true else "False"
    condition = PodCondition(type=type_, status=value)
    if reason:
        condition.reason = reason
    if message:
        condition.message = message
    if old is not None and old.status == value and old.HasField("lastTransitionTime"):
        condition.lastTransitionTime.CopyFrom(old.lastTransitionTime)
    else:
        condition.lastTransitionTime.CopyFrom(time_of(now_ms))
    return condition


def _named(what: str, names: Sequence[str]) -> str:
    return f"containers with {what} status: [{' '.join(names)}]"


def usual_waiting_reason(pod: Pod) -> str:
    """Return the default reason of a container that has not started yet."""
    return "PodInitializing" if pod.spec.initContainers else "ContainerCreating"


def _init_container(pod: Pod, container: Container, view: ContainerView) -> ContainerStatus:
    status = _container(pod, container, view)
    if not is_sidecar(container):
        status.ready = view.ended is not None and view.ended.exit_code == 0
    return status


def _ephemeral_container(pod: Pod, container: Container, view: ContainerView) -> ContainerStatus:
    """Return the status of an ephemeral container. It is never ready, because it does not serve the pod's clients."""
    status = _container(pod, container, view)
    status.ready = False
    status.ClearField("started")
    return status


def _container(pod: Pod, container: Container, view: ContainerView) -> ContainerStatus:
    status = ContainerStatus(
        name=container.name,
        image=container.image,
        imageID="",
        restartCount=view.restart_count,
        ready=view.running and view.started and view.ready,
        started=view.running and view.started,
        allocatedResources=container.resources.requests if view.current else None,
    )
    if view.current is not None:
        outdated = _outdated_size(pod, container, view)
        status.resources.SetInParent()  # even without resources, because it tells the API that the node can resize
        status.resources.MergeFrom(container.resources if outdated is None else outdated.own)
        status.containerID = _id(view.current)
        status.imageID = view.current.image_id
        status.image = view.current.image or container.image
    _report_access(status, container, view.current)
    if view.waiting_reason or view.current is None or view.current.state is ContainerState.CREATED:
        status.state.waiting.reason = view.waiting_reason or usual_waiting_reason(pod)
        if view.waiting_message:
            status.state.waiting.message = view.waiting_message
        # The current run has ended and another will follow, so the current run is the last state.
        ended = view.current if view.current is not None and view.current.finished_at_ms else view.last
    else:
        if view.current.state is ContainerState.RUNNING:
            status.state.running.startedAt.CopyFrom(time_of(view.current.started_at_ms))
        else:
            _terminated(status.state.terminated, view.current)
            status.ready = False
        ended = view.last
    if ended is not None and ended.finished_at_ms:
        _terminated(status.lastState.terminated, ended)
    return status


def _report_access(status: ContainerStatus, container: Container, run: ContainerInfo | None) -> None:
    """Add the mounts of a container, and the user of its run."""
    if run and run.user and max(run.user) <= _ID_MAX:
        user = status.user.linux
        user.uid, user.gid, *groups = run.user
        user.supplementalGroups.extend(groups)
    for mount in container.volumeMounts:
        shown = status.volumeMounts.add(name=mount.name, mountPath=mount.mountPath)
        is_asked = mount.recursiveReadOnly in ("Enabled", "IfPossible")
        if mount.readOnly or is_asked:
            shown.readOnly = True
            shown.recursiveReadOnly = "Enabled" if is_asked and run and run.has_recursive_mounts else "Disabled"


def _terminated(target: ContainerStateTerminated, info: ContainerInfo) -> None:
    target.exitCode = info.exit_code
    if info.signal:
        target.signal = info.signal
    target.reason = info.reason
    if info.message:
        target.message = info.message
    if info.started_at_ms:
        target.startedAt.CopyFrom(time_of(info.started_at_ms))
    target.finishedAt.CopyFrom(time_of(info.finished_at_ms))
    target.containerID = _id(info)


def _id(info: ContainerInfo) -> str:
    return f"{info.runtime}://{info.id}"
