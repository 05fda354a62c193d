"""Describe the state of a pod's containers as text for users."""

from __future__ import annotations

from collections.abc import Iterator

from controlplane.base.formats.text import printable
from controlplane.pb.k8s.core_v1_pb2 import ContainerState, ContainerStatus, Pod

__all__ = ["container_state", "unready_containers"]


def unready_containers(pod: Pod) -> Iterator[str]:
    """A line for each container that is neither ready nor has finished successfully."""
    for status in (*pod.status.initContainerStatuses, *pod.status.containerStatuses):
        ended_well = status.state.HasField("terminated") and status.state.terminated.exitCode == 0
        if not status.ready and not ended_well:
            yield f"container {status.name}: {container_state(status)}"


def container_state(status: ContainerStatus) -> str:
    """The current state of a container, its previous termination, and the number of restarts."""
    now = "running" if status.ready else _state(status.state) or "not started"
    last = _state(status.lastState)
    restarts = f"restarts: {status.restartCount}" if status.restartCount else ""
    return "; ".join(filter(None, (now, last and f"before, {last}", restarts)))


def _state(state: ContainerState) -> str:
    if state.HasField("terminated"):
        ended = state.terminated
        why = ": ".join(filter(None, (ended.reason, printable(ended.message))))
        return f"ended with exit code {ended.exitCode}{f' ({why})' if why else ''}"
    if state.HasField("waiting"):
        return "waiting: " + ": ".join(filter(None, (state.waiting.reason, printable(state.waiting.message))))
    return "running, not ready" if state.HasField("running") else ""
