"""The cause of a failed trial."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

import yaml

__all__ = ["POD_SPEC", "TITLES", "TrialCause", "flow", "pod_patch", "short"]

POD_SPEC: Final = "spec.template.spec"
#: The id of each cause, which report.json and junit.xml contain, and its title.
TITLES: Final[Mapping[str, str]] = {
    "single-replica": "A single replica",
    "bare-pod": "A pod without a controller",
    "one-node": "All replicas on one node",
    "pinned": "Pods are tied to a node",
    "volume-on-node": "A volume stays on the lost node",
    "failover": "A Service leads to only one of the pods",
    "recreate": "The strategy Recreate",
    "max-unavailable": "A rollout may end all pods at once",
    "no-readiness-probe": "A slow start without a readiness probe",
    "early-readiness-probe": "The readiness probe passes too early",
    "probe-kills-start": "A probe kills the container while it starts",
    "dropped-at-sigterm": "Requests are dropped at SIGTERM",
    "short-grace-period": "The grace period is too short",
    "blocking-budget": "A disruption budget blocks every drain",
    "overlapping-budgets": "Several disruption budgets select one pod",
    "no-room": "No room for a replacement",
    "no-surge-room": "No room for the extra pod of a rollout",
    "empty-dir": "Data in an emptyDir",
    "host-path": "Data in a hostPath",
    "container-data": "Data in the container",
    "overwritten-data": "Data is overwritten at a start",
    "no-recovery": "No recovery after a dependency is back",
    "no-timeout": "Requests hang while a dependency is silent",
    "liveness-needs-dependency": "A liveness probe needs a dependency",
    "retry-storm": "Retries multiply the connections",
    "unknown": "Unknown cause",
}


@dataclass(frozen=True, slots=True)
class TrialCause:
    """Why a trial did not pass.

    Attributes:
        id: a key of :data:`TITLES`.
        subject: ``NAMESPACE/KIND/NAME`` of the object to change. It is empty if the cause is unknown.
        evidence: the recorded events that show the cause.
        change: the field and the value that remove the cause. If the cause is unknown: where to look.
        patch: the change as a strategic merge patch of the subject's ``spec``. Empty: a person must make the change.
    """

    id: str
    subject: str
    evidence: str
    change: str
    patch: Mapping[str, Any] = field(default_factory=dict, hash=False)

    @property
    def title(self) -> str:
        """The cause in a few words."""
        return TITLES[self.id]

    @property
    def key(self) -> tuple[str, str]:
        """Causes with equal keys are reported once. Unknown causes differ in where to look."""
        return self.id, self.subject or self.change


def pod_patch(**fields: Any) -> dict[str, Any]:
    """Return the patch that sets fields in the spec of a workload's pods."""
    return {"template": {"spec": fields}}


def flow(value: Mapping[str, Any]) -> str:
    """Return a mapping as one line of YAML."""
    return yaml.safe_dump(value, default_flow_style=True, sort_keys=False, width=math.inf).strip()


def short(name: str) -> str:
    """Return ``KIND/NAME`` for ``NAMESPACE/KIND/NAME``. A dependency loses its namespaces and its kind."""
    if ":" in name:
        return ":".join(end.rpartition("/")[2] for end in name.split(":"))
    return name.partition("/")[2] if name.count("/") == 2 else name
