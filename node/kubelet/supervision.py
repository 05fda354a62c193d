"""Supervises one run of a container. It runs the postStart hook and the probes, and stops the container if a probe
fails.

The postStart hook runs first, then the startup probe, and then the readiness and liveness probes at the same time. The
caller decides whether the container is restarted.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, Final

from controlplane.base.clock import run_until_first
from controlplane.base.event_loop.cancellation import TaskGroup
from controlplane.pb.k8s.core_v1_pb2 import Container, Probe
from node import metrics
from node.kubelet.container_end import end_run
from node.kubelet.hooks import run_hook
from node.kubelet.pod_scope import PodScope
from node.kubelet.pod_status import ContainerView
from node.kubelet.probes import ProbeKind, ProbeOutcome, ProbeResult, ProbeTarget, run_probe
from node.rules.reconcile import GRACE_S_MAX, grace_s_of
from node.rules.restart import policy_of
from node.runtime.base import ContainerInfo

__all__ = ["supervise", "watching_the_end"]

log = logging.getLogger("quarterdeck.pods")

#: The time limit of a postStart hook. Kubernetes has none, so this one is longer than any reasonable hook.
_POST_START_S_MAX: Final = 86_400.0
#: An end time may come from a file's time stamp, which has only whole seconds on some file systems.
_CLOCK_TICK_MS: Final = 1000


async def supervise(
    scope: PodScope,
    container: Container,
    view: ContainerView,
    current: ContainerInfo,
    *,
    new: bool,
    after_hook: Callable[[], None] = lambda: None,
) -> ContainerInfo:
    """Probe a running container until it has ended, and return its final state. Meanwhile ``view`` contains the results
    of the probes.

    Args:
        new: whether the container was just started, and not adopted. Only then does its postStart hook run.
        after_hook: is called when that hook has succeeded, or at once without a hook.
    """
    probes = _RunProbes(scope, container, view, current)
    async with _beside(scope, current, probes.run(after_hook, new=new)):
        ended = await scope.deps.runtime.wait(current.id)
    if probes.has_killed_after(ended):  # the probe has failed because of the exit
        view.is_unhealthy = False
    return ended


def watching_the_end(
    scope: PodScope, container: Container, view: ContainerView, current: ContainerInfo
) -> AbstractAsyncContextManager[None]:
    """Continue the readiness probe of a container while its pod terminates, so that it can ask for no more traffic."""
    return _beside(scope, current, _RunProbes(scope, container, view, current).follow_readiness())


@asynccontextmanager
async def _beside(scope: PodScope, current: ContainerInfo, probing: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
    """Run the probes of a container during a block, and record the times of its output if its log has none."""
    tasks = [asyncio.create_task(probing)]
    if current.log_path.name and not current.log_is_cri:
        tasks.append(asyncio.create_task(scope.deps.log_watcher.watch(current.log_path, scope.deps.clock)))
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        for failed in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(failed, Exception):
                log.error("cannot probe the container pod=%s container=%s", scope.uid, current.name, exc_info=failed)


class _RunProbes:
    """The probes of one run of a container."""

    def __init__(self, scope: PodScope, container: Container, view: ContainerView, current: ContainerInfo) -> None:
        self._scope = scope
        self._container = container
        self._view = view
        self._current = current
        self._target = ProbeTarget(ip=scope.ip, container=container, container_id=current.id)
        self._killed_at_s: float | None = None

    def has_killed_after(self, ended: ContainerInfo) -> bool:
        """Return whether the run had already ended when a probe asked for its stop."""
        if self._killed_at_s is None or not ended.finished_at_ms:
            return False
        clock = self._scope.deps.clock
        since_kill_ms = (clock.monotonic() - self._killed_at_s) * 1000
        return clock.wall_ms() - ended.finished_at_ms > since_kill_ms + _CLOCK_TICK_MS

    async def run(self, after_hook: Callable[[], None], *, new: bool) -> None:
        scope, container, view = self._scope, self._container, self._view
        has_hook = new and container.lifecycle.HasField("postStart")
        if view.is_unhealthy:  # an earlier agent has begun to stop the container
            is_starting = container.HasField("startupProbe") and not view.started
            failed = container.startupProbe if is_starting else container.livenessProbe
            await end_run(scope, container, self._current, _grace_s(scope, failed))
            return
        if has_hook and not await _post_start(scope, container, self._target):
            await end_run(scope, container, self._current, _grace_s(scope, Probe()))
            return
        after_hook()
        if container.HasField("startupProbe") and not view.started:
            await run_until_first(self._probe(ProbeKind.STARTUP, container.startupProbe), self._until_recalled())
            if not view.started:
                await self._kill(ProbeKind.STARTUP, container.startupProbe)
                return
        view.started = True
        if not container.HasField("readinessProbe"):
            view.ready = True
        scope.changed()
        async with TaskGroup() as group:
            group.create_task(self.follow_readiness())
            if container.HasField("livenessProbe"):
                await self._probe(ProbeKind.LIVENESS, container.livenessProbe)
                await self._kill(ProbeKind.LIVENESS, container.livenessProbe)

    async def _until_recalled(self) -> None:
        """Return if the API says that the startup probe has passed under an earlier agent."""
        await self._scope.confirmed.wait()
        if not self._view.started:
            await asyncio.Event().wait()

    async def follow_readiness(self) -> None:
        if self._view.started and self._container.HasField("readinessProbe"):
            await self._probe(ProbeKind.READINESS, self._container.readinessProbe)

    async def _probe(self, kind: ProbeKind, probe: Probe) -> None:
        deps = self._scope.deps
        await run_probe(
            kind,
            probe,
            self._target,
            deps.prober,
            deps.clock,
            age_s=self._scope.age_s(self._current),
            is_ready=kind is ProbeKind.READINESS and self._view.ready,
            on_outcome=self._on_outcome,
            on_result=self._on_result,
        )

    def _on_outcome(self, kind: ProbeKind, outcome: ProbeOutcome) -> None:
        if kind is ProbeKind.READINESS:
            self._view.ready, self._view.knows_readiness = outcome is ProbeOutcome.SUCCESS, True
        elif kind is ProbeKind.STARTUP:
            self._view.started |= outcome is ProbeOutcome.SUCCESS
        self._scope.changed()

    def _on_result(self, kind: ProbeKind, result: ProbeResult) -> None:
        scope, meta = self._scope, self._scope.pod.metadata
        word = "unknown" if result.is_unknown else "successful" if result.ok else "failed"
        metrics.PROBES.labels(kind.value, word, self._container.name, meta.name, meta.namespace, meta.uid).inc()
        if result.is_unknown:
            why = f"{kind.value} probe errored and resulted in unknown state: {result.message}"
            scope.event("Warning", "Unhealthy", why)
        elif not result.ok:
            scope.event("Warning", "Unhealthy", f"{kind.value} probe failed: {result.message}")
        elif result.warning:
            scope.event("Warning", "ProbeWarning", f"{kind.value} probe warning: {result.warning}")

    async def _kill(self, kind: ProbeKind, probe: Probe) -> None:
        scope, container = self._scope, self._container
        self._view.is_unhealthy = True
        self._killed_at_s = scope.deps.clock.monotonic()
        scope.changed()
        then = "" if policy_of(scope.pod, container) == "Never" else ", will be restarted"
        scope.event("Normal", "Killing", f"Container {container.name} failed {kind.value.lower()} probe{then}")
        await end_run(scope, container, self._current, _grace_s(scope, probe))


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


def _grace_s(scope: PodScope, probe: Probe) -> float:
    """Return the grace period of a probe, or else that of the pod."""
    if probe.HasField("terminationGracePeriodSeconds"):
        return min(float(probe.terminationGracePeriodSeconds), GRACE_S_MAX)
    return grace_s_of(scope.pod)
