"""Says where Kubernetes would give another result, because its timers differ from Quarterdeck's."""

from __future__ import annotations

from collections.abc import Sequence

from chaos.causes.cause import short
from chaos.causes.scene import Scene
from controlplane.base.formats.wording import some_of

__all__ = ["kubernetes_notes"]

_NAMED_MAX = 3


def kubernetes_notes(scenes: Sequence[Scene]) -> list[str]:
    """Return a sentence for each difference that concerns the faults and the workloads of these trials."""
    notes = []
    if any(scene.fault == "unplug" and scene.workloads() for scene in scenes):
        notes.append(
            "A dead node's pods get requests for 40 to 50 s, and are replaced after 300 s. An unplug therefore fails "
            "more requests there."
        )
    exposed = {
        short(name)
        for scene in scenes
        if scene.fault in ("rollout", "drain")
        for name, facts in scene.workloads().items()
        if not facts.pre_stop and scene.objects.has_service(name, scene.fault_ns)
    }
    if exposed:
        notes.append(
            "SIGTERM does not wait until a pod has left the endpoints, so rollouts and drains may fail requests "
            f"without a preStop sleep: {some_of(sorted(exposed), _NAMED_MAX)}."
        )
    bridged = {
        short(name)
        for scene in scenes
        if scene.fault in ("rollout", "drain") and not scene.failures
        for name in scene.workloads()
        if scene.outages(name) and scene.objects.has_service(name, scene.fault_ns)
    }
    if bridged:
        notes.append(
            "Ending pods stop sooner, so a rollout or a drain that leaves no Ready pod may fail there. Here they "
            f"served until their replacements were Ready: {some_of(sorted(bridged), _NAMED_MAX)}."
        )
    return notes
