"""Supervises one run of a container. It runs the postStart hook and the probes, and stops the container if a probe
fails.

The postStart hook runs first, then the startup probe, and then the readiness and liveness probes at the same time. The
caller decides whether the container is restarted.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from controlplane.pb.k8s.core_v1_pb2 import Container, Probe
from node import metrics
from node.container_end import end_container
from node.hooks import run_hook
from node.pod_scope import PodScope
from node.pod_status import ContainerView
from node.probes import ProbeKind, ProbeOutcome, ProbeTarget, run_probe
from node.reconcile import GRACE_S_MAX
from node.runtime.base import ContainerInfo

__all__ = ["supervise"]

log = logging.getLogger("quarterdeck.pods")

#: The time limit of a postStart hook. Kubernetes has none, so this one is longer than any reasonable hook.
_POST_START_S_MAX: Final = 86_400.0


async def supervise(
    scope: PodScope, container: Container, view: ContainerView, current: ContainerInfo, *, new: bool
) -> ContainerInfo:
    """Probe a running container until it has ended, and return its final state. Meanwhile ``view`` contains the results
    of the probes.

    Args:
        new: whether the container was just started, and not adopted. Only then does its postStart hook run.
    """
    probing = asyncio.get_running_loop().create_task(_probe(scope, container, view, current, new))
    try:
        return await scope.deps.runtime.wait(current.id)
    finally:
        probing.cancel()
        (failed,) = await asyncio.gather(probing, return_exceptions=True)
        if isinstance(failed, Exception):
            log.error("cannot probe the container pod=%s container=%s", scope.uid, container.name, exc_info=failed)


async def _probe(scope: PodScope, container: Container, view: ContainerView, current: ContainerInfo, new: bool) -> None:
    target = ProbeTarget(ip=scope.ip, container=container, container_id=current.id)
    if new and container.lifecycle.HasField("postStart") and not await _post_start(scope, container, target):
        await end_container(scope, container, current, _grace_s(scope, Probe()))
        return
    unhealthy = asyncio.Event()
    failed = Probe()

    def on_outcome(kind: ProbeKind, outcome: ProbeOutcome, message: str) -> None:
        success = outcome is ProbeOutcome.SUCCESS
        if kind is ProbeKind.READINESS:
            view.ready = success
        elif kind is ProbeKind.STARTUP and success:
            view.started = True
        elif not success:
            failed.CopyFrom(container.livenessProbe if kind is ProbeKind.LIVENESS else container.startupProbe)
            unhealthy.set()
        scope.changed()

    def on_failure(kind: ProbeKind, message: str) -> None:
        meta = scope.pod.metadata
        metrics.PROBES.labels(kind.value, "failed", container.name, meta.name, meta.namespace).inc()
        scope.event("Warning", "Unhealthy", f"{kind.value} probe failed: {message}")

    async def probe(kind: ProbeKind) -> None:
        spec = {
            ProbeKind.STARTUP: container.startupProbe,
            ProbeKind.READINESS: container.readinessProbe,
            ProbeKind.LIVENESS: container.livenessProbe,
        }[kind]
        await run_probe(
            kind,
            spec,
            target,
            scope.deps.prober,
            scope.deps.clock,
            on_outcome=on_outcome,
            on_failure=on_failure,
        )

    async with asyncio.TaskGroup() as group:
        group.create_task(_kill_when(unhealthy, scope, container, current, failed))
        if container.HasField("startupProbe") and not view.started:
            await probe(ProbeKind.STARTUP)
            if unhealthy.is_set():
                return
        view.started = True
        if not container.HasField("readinessProbe"):
            view.ready = True
        scope.changed()
        if container.HasField("readinessProbe"):
            group.create_task(probe(ProbeKind.READINESS))
        if container.HasField("livenessProbe"):
            group.create_task(probe(ProbeKind.LIVENESS))


async def _post_start(scope: PodScope, container: Container, target: ProbeTarget) -> bool:
    deps = scope.deps
    wrong = await run_hook(
        container.lifecycle.postStart,
        target,
        _POST_START_S_MAX,
        runtime=deps.runtime,
        http=deps.prober,
        clock=deps.clock,
    )
    if wrong:
        scope.event("Warning", "FailedPostStartHook", f"PostStartHook failed: {wrong}")
    return not wrong


async def _kill_when(
    unhealthy: asyncio.Event, scope: PodScope, container: Container, current: ContainerInfo, failed: Probe
) -> None:
    await unhealthy.wait()
    message = f"Container {container.name} failed its liveness or startup probe, will be restarted"
    scope.event("Normal", "Killing", message)
    await end_container(scope, container, current, _grace_s(scope, failed))


def _grace_s(scope: PodScope, probe: Probe) -> float:
    """Return the grace period of a probe, or else that of the pod."""
    if probe.HasField("terminationGracePeriodSeconds"):
        return min(float(probe.terminationGracePeriodSeconds), GRACE_S_MAX)
    return min(float(scope.pod.spec.terminationGracePeriodSeconds or 30), GRACE_S_MAX)
