"""Stops a container: runs its preStop hook, sends SIGTERM, waits for the grace period, and sends SIGKILL.

The time of the hook is part of the grace period. But after SIGTERM, the program always has at least two seconds, even
if the hook was too slow. The pod leaves the endpoints of its Services while the hook runs, and SIGTERM waits for both.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from controlplane.base.clock import run_until_first
from controlplane.pb.k8s.core_v1_pb2 import Container
from node.kubelet.hooks import run_hook
from node.kubelet.pod_scope import PodScope
from node.kubelet.probes import ProbeTarget
from node.runtime.base import ContainerInfo

__all__ = ["end_container", "end_run", "grace_left_s"]

log = logging.getLogger("quarterdeck.pods")

#: The exit code of a program that was ended by SIGKILL.
_KILLED: Final = 137
#: The minimum time between SIGTERM and SIGKILL, unless the whole pod must end sooner.
_SIGNAL_S_MIN: Final = 2.0


async def end_container(
    scope: PodScope, container: Container, info: ContainerInfo, grace_s: float, unrouted: asyncio.Event | None = None
) -> None:
    """Stop a container within ``grace_s`` seconds, or two seconds later if its hook was too slow. If ``grace_s`` is 0,
    kill the container at once, without its hook. The signal waits for ``unrouted``, which says that neither clients nor
    other containers need this container any longer."""
    clock, runtime = scope.deps.clock, scope.deps.runtime
    remaining_s, hook = grace_s, ""
    began_s = clock.monotonic()
    if grace_s > 0 and container.lifecycle.HasField("preStop"):
        # If the container ends during the hook, do not wait for the end of the hook.
        await run_until_first(_pre_stop(scope, container, info, grace_s), _ended(scope, info))
        hook_s = clock.monotonic() - began_s
        remaining_s = max(_SIGNAL_S_MIN, grace_s - hook_s)
        hook = f"; before that, its preStop hook took {hook_s:.1f} s"
    if unrouted is not None and not unrouted.is_set():
        waits_since_s = clock.monotonic()
        await run_until_first(unrouted.wait(), _ended(scope, info))
        remaining_s = max(min(remaining_s, _SIGNAL_S_MIN), remaining_s - (clock.monotonic() - waits_since_s))
    asked_s = clock.monotonic()
    await scope.call("stop_container", runtime.stop_container(info.id, remaining_s))
    if 0 < remaining_s <= clock.monotonic() - asked_s and _was_killed(scope, info):
        why = f"it still ran {remaining_s:.1f} s after its stop signal{hook}"
        meta = scope.pod.metadata
        text = "event=container_killed pod=%s/%s container=%s grace_s=%g reason=%r"
        log.warning(text, meta.namespace, meta.name, info.name, grace_s, why)


async def end_run(scope: PodScope, container: Container, info: ContainerInfo, grace_s: float) -> None:
    """Stop a container whose pod lives on. Without a grace period it gets no hook, but it still gets its signal."""
    hooked = container if grace_s else Container(name=container.name)
    # A changed pod may ask for another stop of a run, after an earlier agent has left the first one unfinished.
    left_s = grace_left_s(scope, f"{info.name}/stop", grace_s, f"{info.id}/{scope.pod.metadata.generation}")
    await end_container(scope, hooked, info, max(left_s, _SIGNAL_S_MIN))


def grace_left_s(scope: PodScope, timer: str, grace_s: float, subject: str = "") -> float:
    """Begin a grace period, or return the rest of the one that an earlier agent has begun. That agent may not have sent
    the stop signal, so the signal always gets its time."""
    left_s = grace_s - scope.timers.elapsed_s(timer, f"{subject}/{grace_s:g}")
    return max(left_s, min(grace_s, _SIGNAL_S_MIN))


def _was_killed(scope: PodScope, info: ContainerInfo) -> bool:
    # Another stop of the same pod may have removed the container already.
    return any(one.id == info.id and one.exit_code == _KILLED for one in scope.deps.runtime.list_containers())


async def _pre_stop(scope: PodScope, container: Container, info: ContainerInfo, grace_s: float) -> None:
    deps = scope.deps
    wrong = await run_hook(
        container.lifecycle.preStop,
        ProbeTarget(ip=scope.ip, container=container, container_id=info.id),
        grace_s,
        runtime=deps.runtime,
        http=deps.prober,
        clock=deps.clock,
    )
    if wrong:
        scope.event("Warning", "FailedPreStopHook", f"PreStop hook failed: {wrong}")


async def _ended(scope: PodScope, info: ContainerInfo) -> None:
    await scope.deps.runtime.wait(info.id)
