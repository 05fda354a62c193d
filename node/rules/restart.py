"""Decides when an ended container runs again, and finds the sidecars and ephemeral containers of a pod. The module has
no side effects.

The first restart is immediate, because most crashes happen only once. The next pause is 1 s. Then the pauses double up
to 5 min. After a run of 10 min, the restarts begin again without a pause.
"""

from __future__ import annotations

from typing import Final

from controlplane.base.timing.backoff import doubled
from controlplane.pb.k8s.core_v1_pb2 import Container, Pod

__all__ = [
    "BACKOFF_MAX_S",
    "BACKOFF_RESET_S",
    "RESTART_ALL",
    "RestartBackoff",
    "action_after",
    "ephemeral_containers",
    "is_sidecar",
    "policy_of",
    "restarts",
]

BACKOFF_BASE_S: Final = 1.0
BACKOFF_MAX_S: Final = 300.0
BACKOFF_RESET_S: Final = 600.0
RESTART_ALL: Final = "RestartAllContainers"


def is_sidecar(init_container: Container) -> bool:
    """Return whether an init container is a sidecar, which runs beside the other containers."""
    return init_container.restartPolicy == "Always"


def ephemeral_containers(pod: Pod) -> list[Container]:
    """Return the ephemeral containers of a pod as containers that run once. The fields of both types have the same
    numbers."""
    found = []
    for one in pod.spec.ephemeralContainers:
        container = Container.FromString(one.ephemeralContainerCommon.SerializeToString())
        container.restartPolicy = "Never"
        found.append(container)
    return found


def policy_of(pod: Pod, container: Container) -> str:
    """Return the restart policy of a container, or else that of its pod."""
    return container.restartPolicy or pod.spec.restartPolicy or "Always"


def restarts(policy: str, exit_code: int) -> bool:
    """Return whether a container is restarted under a policy."""
    return policy == "Always" or (policy == "OnFailure" and exit_code != 0)


def action_after(pod: Pod, container: Container, exit_code: int) -> str:
    """Return what follows a container's exit: Restart, RestartAllContainers, or an empty text for nothing. The first
    matching rule decides, or else the restart policy."""
    for rule in container.restartPolicyRules:
        if (exit_code in rule.exitCodes.values) == (rule.exitCodes.operator == "In"):
            return rule.action
    return "Restart" if restarts(policy_of(pod, container), exit_code) else ""


class RestartBackoff:
    """Computes the pauses before the restarts of one container."""

    def __init__(self) -> None:
        self._quick_ends = 0
        self._definition: object = None

    def resume(self, restarts: int, paused_s: float, definition: object) -> None:
        """Continue after an earlier agent, whose last restart came ``paused_s`` seconds after the end of a run."""
        self._quick_ends = min(restarts, 1 + round(min(paused_s, BACKOFF_MAX_S) / BACKOFF_BASE_S).bit_length())
        self._definition = definition

    def after_run(self, lasted_s: float, definition: object = None) -> float:
        """Return the pause in seconds after a run that lasted ``lasted_s`` seconds. A run with another
        ``definition`` than the previous one, such as a new image, begins with the shortest pause."""
        if lasted_s >= BACKOFF_RESET_S or definition != self._definition:
            self._quick_ends, self._definition = 0, definition
        self._quick_ends += 1
        if self._quick_ends == 1:
            return 0.0
        return doubled(BACKOFF_BASE_S, self._quick_ends - 2, BACKOFF_MAX_S)
