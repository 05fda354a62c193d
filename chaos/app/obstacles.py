"""Says why a pod does not become Ready, and whether waiting can still help. This module does no I/O."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from chaos.run.replacements import unschedulable
from controlplane.base.errors import QuarterdeckError
from controlplane.kube.objects import pod_is_ready
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.runtime.base import NOT_ENFORCED

__all__ = ["NotWorkingError", "StartObstacle", "is_final", "obstacle_of"]

_IMAGE_REASONS: Final = ("ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName")
_MISSING: Final = re.compile(r'(secret|configmap) "[^"]+" not found', re.IGNORECASE)
#: The time without progress after which a pod that has no node, or no configuration, is given up.
_STUCK_S: Final = 8.0
#: The same for a container that keeps exiting. It covers the restart after the first back-off of 10 s.
_CRASHING_S: Final = 20.0


class NotWorkingError(QuarterdeckError):
    """The application does not work without faults, so there is no verdict."""


@dataclass(frozen=True, slots=True)
class StartObstacle:
    """A reason why a part of the application is not ready.

    Attributes:
        patience_s: the obstacle is final if nothing else has become ready for this time.
        crashed: the container that has exited. It may only lack another part that is still starting.
    """

    text: str
    patience_s: float = math.inf
    crashed: str = ""
    pod: Pod | None = None


def obstacle_of(pod: Pod) -> StartObstacle | None:
    """Return why a pod is not Ready, or None if it is Ready or has succeeded."""
    if pod_is_ready(pod) or pod.status.phase == "Succeeded":
        return None
    name = f"pod {pod.metadata.namespace}/{pod.metadata.name}"
    if why := unschedulable(pod):
        advice = " (see --nodes, --node-cpu and --node-memory)" if "Insufficient" in why else ""
        return StartObstacle(f"{name} is Pending: {why}{advice}", _STUCK_S, pod=pod)
    for status in (*pod.status.initContainerStatuses, *pod.status.containerStatuses):
        waiting, state = status.state.waiting, status.state
        about = f"container {status.name} of {name}"
        if waiting.reason in _IMAGE_REASONS:
            return StartObstacle(f"{about} has no image: {waiting.message}", 0.0, pod=pod)
        if _MISSING.search(waiting.message):
            advice = "add it to the manifests, or --install the operator that creates it"
            return StartObstacle(f"{about} cannot start: {waiting.message}; {advice}", _CRASHING_S, pod=pod)
        if waiting.reason == NOT_ENFORCED:  # the node may still be loading the pod's NetworkPolicies
            return StartObstacle(f"{about} cannot start: {waiting.message}", _CRASHING_S, pod=pod)
        if waiting.reason.endswith("Error"):
            return StartObstacle(f"{about} cannot start: {waiting.message}", _STUCK_S, pod=pod)
        if waiting.reason == "CrashLoopBackOff" or state.terminated.exitCode:
            ended = state.terminated if state.HasField("terminated") else status.lastState.terminated
            why = ": ".join(one for one in (ended.reason, ended.message) if one)
            return StartObstacle(f"{about} exits with code {ended.exitCode} ({why})", _CRASHING_S, status.name, pod)
    running = [one.name for one in pod.status.containerStatuses if one.state.HasField("running") and not one.ready]
    if running:
        return StartObstacle(f"container {running[0]} of {name} runs, but its probe does not pass", pod=pod)
    return StartObstacle(f"{name} is {pod.status.phase or 'Pending'} {pod.status.message}".strip(), pod=pod)


def is_final(obstacles: Sequence[StartObstacle], stalled_s: float) -> bool:
    """Whether waiting cannot help. ``stalled_s`` is the time since a part of the application last became ready."""
    if any(one.patience_s <= stalled_s and not (one.crashed and one.patience_s) for one in obstacles):
        return True
    return bool(obstacles) and all(one.patience_s <= stalled_s for one in obstacles)
