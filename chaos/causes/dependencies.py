"""Reads the dependencies from a history, and names the causes of their defects."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from chaos.causes.cause import TrialCause, pod_patch
from chaos.causes.scene import Scene
from chaos.history import Mark
from chaos.judge.dependencies import DEPENDENCY, Dependency
from controlplane.base.errors import ConfigError
from controlplane.kube.encoding.values import at

__all__ = ["dependencies_in", "dependency_causes"]

_CHANGES: Final = {
    "no-recovery": "in the program: connect again, or exit; for a slow circuit breaker, use --slack",
    "no-timeout": "in the program or its settings: limit each call to a few seconds",
    "retry-storm": "in the program or its settings: retry at most three times, with growing pauses",
}


def dependencies_in(marks: Sequence[Mark]) -> list[Dependency]:
    """Return each dependency that was seen, with the result of its trial. Raises ConfigError."""
    found: dict[str, Dependency] = {}
    for mark in marks:
        if raw := mark.detail if mark.name == DEPENDENCY else at(mark.detail, "proof", DEPENDENCY):
            try:
                one = Dependency(**raw)
            except TypeError as error:
                raise ConfigError(f"the record of a dependency is damaged: {error}") from error
            found[one.subject] = replace(one, backends=found.get(one.subject, one).backends)
    return list(found.values())


def dependency_causes(scene: Scene) -> Iterator[TrialCause]:
    """Yield a cause for each defect that the trial of a dependency has found."""
    for one in dependencies_in(scene.marks):
        for cause, evidence in one.defects().items():
            if cause in _CHANGES:
                yield TrialCause(cause, one.caller, evidence, _CHANGES[cause])
                continue
            for workload, name in ((kill["workload"], kill["container"]) for kill in one.liveness_kills):
                facts = scene.objects.workload(workload, scene.fault_ns)
                port = facts.port if facts and facts.container == name else 0
                probe = {"httpGet": None, "exec": None, "grpc": None, "tcpSocket": {"port": port}}
                change = f"a livenessProbe of {name} that does not wait for other services"
                change += f", such as tcpSocket: {{port: {port}}}" * bool(port)
                patch = pod_patch(containers=[{"name": name, "livenessProbe": probe}]) if port else {}
                yield TrialCause(cause, workload, evidence, change, patch)
