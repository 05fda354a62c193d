"""Runs one container of a pod, and restarts it according to its restart rules and policy.

- The worker starts a container only after a replica has confirmed that the pod belongs to this node. But it adopts a
  container that is already running.
- If the image in the pod's object changes, the worker restarts the container, whatever its restart policy.
- If the container's resources change, the worker resizes or restarts it, according to its resize policy.
- The worker keeps the last two runs, so that the logs of the previous run can be read.

The pod's worker cancels this worker when the pod ends.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Final

from controlplane.base.clock import run_until_first
from controlplane.pb.k8s.core_v1_pb2 import Container, ContainerStatus, PodStatus
from node import metrics
from node.kubelet.container_end import end_run
from node.kubelet.pod_scope import PodScope
from node.kubelet.pod_status import ContainerView
from node.kubelet.supervision import supervise
from node.rules.environment import ContainerConfigError
from node.rules.reconcile import grace_s_of
from node.rules.resize import ContainerSize
from node.rules.restart import BACKOFF_RESET_S, RESTART_ALL, RestartBackoff, action_after, policy_of
from node.runtime.base import ContainerInfo, ContainerRuntimeError, ContainerState
from node.runtime.log_times import times_file
from node.storage.volumes import VolumeError

__all__ = ["ContainerWorker"]

log = logging.getLogger("quarterdeck.pods")

#: The number of runs kept for each container, for ``logs --previous``.
_RUNS_KEPT: Final = 2
#: The pause before another attempt to resize a container.
_RESIZE_RETRY_S: Final = 5.0
#: A container runs on for this time after its image was changed. A kubelet takes about as long to report a restart, so
#: clients expect that the pod is still ready right after their update.
_NEW_IMAGE_DELAY_S: Final = 1.0
#: The reason of a run that a restart of all containers has made obsolete.
_RESET: Final = "RestartingAllContainers"
_BACK_OFF: Final = "CrashLoopBackOff"


class ContainerWorker:
    """Runs one container. ``view`` is the container's current state."""

    def __init__(self, container: Container, scope: PodScope) -> None:
        self.container = container
        self.view = ContainerView()
        self._scope = scope
        self._redefined = asyncio.Event()
        self._is_replaced = False
        #: The IDs of runs whose start an earlier agent did not complete.
        self._unstarted: set[str] = set()
        #: Closing this lets the pod's next container start.
        self._turn = ExitStack()

    def define(self, container: Container) -> None:
        """Set the container to its current definition in the pod's object."""
        self.container = container
        self._redefined.set()

    def adopt(self, infos: Sequence[ContainerInfo], stop_causes: Mapping[str, str] | None = None) -> bool:
        """Adopt the container's runs from the runtime, with the :attr:`stop_causes` of an earlier agent. Return whether
        the newest run is running and was reported before."""
        self._unstarted = {info.id for info in infos if _is_unstarted(info)}
        runs = sorted((info for info in infos if info.id not in self._unstarted), key=lambda info: info.attempt)
        if not runs:
            return False
        view = self.view
        view.current = runs[-1]
        view.last = runs[-2] if len(runs) > 1 else None
        view.restart_count = runs[-1].attempt
        # A container that was ready stays ready until its probes have new results. Otherwise a restart of the agent
        # would interrupt its traffic.
        status, run = self._scope.pod.status, runs[-1]
        before, cause = _status_of(run, status), (stop_causes or {}).get(run.id)
        if view.last is not None and _was_reset(view.last, status):
            view.last = replace(view.last, reason=_RESET)
        view.size = self._allocated
        view.is_unhealthy, self._is_replaced = cause == "unhealthy", cause == "replaced"
        if run.state is not ContainerState.RUNNING:
            if _was_reset(run, status):
                self.reset()
            elif before.state.waiting.reason == _BACK_OFF:
                view.waiting_reason, view.waiting_message = _BACK_OFF, before.state.waiting.message
            elif self._is_replaced or self._restarts_for_probe:
                view.waiting_reason = "ContainerCreating"
            return False
        if not before.name:
            # Agents up to 0.7.0 saved no results. They would have ended a run whose startup probe fails for so long.
            probe = self.container.startupProbe
            startup_s_max = probe.initialDelaySeconds + (probe.failureThreshold + 1) * probe.periodSeconds
            view.started = self._scope.age_s(run) > startup_s_max
            return False
        if before.HasField("resources"):
            view.size = ContainerSize(before.resources, status.resources)  # a resize may have been interrupted
        view.ready, view.started = before.ready, before.started
        return True

    def recall(self, stored: PodStatus) -> None:
        """Take the results of probes that this agent does not have yet from the pod's status in the API."""
        view = self.view
        if view.current is not None and view.running:
            before = _status_of(view.current, stored)
            view.started |= before.started
            view.ready |= before.ready and not view.knows_readiness

    @property
    def stop_causes(self) -> dict[str, str]:
        """Why this worker stops or has stopped the newest run, by its ID. Its exit code does not show that."""
        cause = "replaced" if self._is_replaced else "unhealthy" if self.view.is_unhealthy else ""
        return {self.view.current.id: cause} if cause and self.view.current else {}

    def reset(self) -> None:
        """Let an ended container run again, whatever its restart policy, because all containers restart."""
        view = self.view
        if view.current is not None:
            view.last = view.current = replace(view.current, reason=_RESET)
            view.waiting_reason, view.waiting_message = _RESET, ""
            view.ready = view.started = False

    @property
    def has_valid_run(self) -> bool:
        """Whether the container has a run that counts for the pod's initialisation. A reboot undoes the work of init
        containers, but the API lets a successful container run again only under the policy Always."""
        run, policy = self.view.current, policy_of(self._scope.pod, self.container)
        return run is not None and run.reason != _RESET and not (run.is_before_reboot and policy == "Always")

    async def run_to_success(self) -> bool:
        """Run the container as an init container. Return False if the initialisation cannot continue."""
        if not self.has_valid_run:
            self.view.last = self.view.current  # asks for a new run
        backoff = self._resumed_backoff()
        while True:
            ended = await self._one_run()
            action = action_after(self._scope.pod, self.container, ended.exit_code)
            if action == RESTART_ALL:
                self._scope.restart_all()
                return False
            if ended.exit_code == 0:
                return True
            if not action:
                self._scope.changed()
                return False
            await self._back_off(backoff, ended)

    async def keep_running(self, order: asyncio.Lock | None = None) -> None:
        """Run the container, and restart it according to its rules and policy. Return when it may not be restarted.

        Each attempt of the first start holds ``order`` until it has failed, or until the postStart hook has ended. The
        wait for a volume also holds it, because all containers need the pod's volumes.
        """
        backoff = self._resumed_backoff()
        while True:
            with self._turn:
                ended = await self._one_run(order, may_be_replaced=True)
            order = None
            if self._is_replaced:
                self.view.last = self.view.current = ended
                continue
            action = action_after(self._scope.pod, self.container, ended.exit_code)
            if action == RESTART_ALL:
                self._scope.restart_all()
                return
            if not action and not self._restarts_for_probe:
                self._scope.changed()
                return
            await self._back_off(backoff, ended)
            if self._restarts_for_probe:
                self.view.waiting_reason = "ContainerCreating"

    @property
    def _restarts_for_probe(self) -> bool:
        """Whether only a failed probe is the reason for a restart: the container has then ended with exit code 0."""
        ended, policy = self.view.current, policy_of(self._scope.pod, self.container)
        return self.view.is_unhealthy and policy == "OnFailure" and ended is not None and ended.exit_code == 0

    @property
    def _allocated(self) -> ContainerSize:
        return ContainerSize.of(self._scope.pod, self.container)

    async def _until_outdated(self, run: ContainerInfo) -> None:
        """Return when the container's image differs from that of a run. Runs of releases before 0.4.0 may have no
        recorded image. Such a run counts as up to date."""
        while run.image in ("", self.container.image):
            self._redefined.clear()
            await self._redefined.wait()

    async def _follow_changes(self, run: ContainerInfo, *, may_be_replaced: bool) -> None:
        """Apply changes of the container's definition to a run. If a change needs a restart, end the run."""
        scope, view = self._scope, self.view
        await scope.confirmed.wait()
        while True:
            if may_be_replaced and run.image not in ("", self.container.image):
                await scope.deps.clock.sleep(_NEW_IMAGE_DELAY_S)
            self._redefined.clear()
            if may_be_replaced and (why := self._why_restart(run)):
                self._is_replaced = True
                scope.changed()
                scope.event("Normal", "Killing", f"Container {self.container.name} {why}")
                await end_run(scope, self.container, run, grace_s_of(scope.pod))
                return
            if view.size == self._allocated:
                view.resize_error = ""
                await self._redefined.wait()
            elif not await self._resize(run):
                await run_until_first(scope.deps.clock.sleep(_RESIZE_RETRY_S), self._until_redefined())

    async def _until_redefined(self) -> None:
        await self._redefined.wait()

    def _why_restart(self, run: ContainerInfo) -> str:
        """Return why a run must be replaced by a new one. Empty if it can continue."""
        if run.image not in ("", self.container.image):
            return "definition changed, will be restarted"
        if self.view.size is not None and self.view.size.needs_restart(self.container, self._allocated):
            return "resize requires restart"
        return ""

    async def _resize(self, run: ContainerInfo) -> bool:
        """Give a run the allocated size. Return False if the runtime cannot do that now."""
        scope, view, size = self._scope, self.view, self._allocated
        try:
            await scope.call("update_container", scope.deps.runtime.update_resources(run.id, size))
        except ContainerRuntimeError as error:
            message = f"cannot resize container {self.container.name}: {error}"
            if not view.resize_error:
                scope.event("Warning", "ResizeError", message)
                view.resize_error = message
                scope.changed()
            return False
        view.size, view.resize_error = size, ""
        scope.event("Normal", "ResizeCompleted", f"Resized container {self.container.name}")
        scope.changed()
        return True

    def _resumed_backoff(self) -> RestartBackoff:
        """Return the back-off that the pause between two adopted runs shows. A reboot resets it."""
        backoff, last, run = RestartBackoff(), self.view.last, self.view.current
        if last and run and last is not run and not last.is_before_reboot and _lasted_s(last) < BACKOFF_RESET_S:
            paused_ms = max(0, (run.created_at_ms or run.started_at_ms) - last.finished_at_ms)
            backoff.resume(run.attempt, paused_ms / 1000, (last.image, self.view.size))
        return backoff

    async def _back_off(self, backoff: RestartBackoff, ended: ContainerInfo) -> None:
        scope, view, name = self._scope, self.view, self.container.name
        since_end_s = scope.timers.elapsed_s(f"{name}/end", ended.id, since_ms=ended.finished_at_ms)
        pause_s = backoff.after_run(scope.age_s(ended) - since_end_s, (ended.image, view.size))
        if pause_s > 0:
            view.waiting_reason = _BACK_OFF
            view.waiting_message = f"back-off {pause_s:g}s restarting failed container={name}"
            message = f"Back-off restarting failed container {name} in pod {scope.pod.metadata.name}"
            scope.event("Warning", "BackOff", message)
            scope.changed()
            left_s = pause_s - int(since_end_s)
            await run_until_first(scope.deps.clock.sleep(max(0, left_s)), self._until_outdated(ended))
        await scope.confirmed.wait()  # the pod may have been deleted while no agent ran
        if pause_s > 0:
            view.waiting_reason = view.waiting_message = ""
        view.last, view.current = ended, ended

    async def _one_run(self, order: asyncio.Lock | None = None, *, may_be_replaced: bool = False) -> ContainerInfo:
        """Wait for the end of the adopted run, or else of a new run. Return the ended run."""
        scope, view = self._scope, self.view
        new = view.current is None or view.current is view.last
        if new:
            await self._start(order)
        current = view.current
        assert current is not None
        scope.age_s(current)  # starts the timer, before the wall clock can jump
        if current.state is not ContainerState.RUNNING:
            return current
        scope.changed()
        following = asyncio.create_task(self._follow_changes(current, may_be_replaced=may_be_replaced))
        try:
            ended = await supervise(scope, self.container, view, current, new=new, after_hook=self._turn.close)
        finally:
            following.cancel()
            (failed,) = await asyncio.gather(following, return_exceptions=True)
            if isinstance(failed, Exception):
                log.error("container not updated pod=%s name=%s", scope.uid, self.container.name, exc_info=failed)
        view.current = ended  # only now, or a pod whose container is replaced would seem finished for a moment
        view.ready = view.started = False
        # The API lets a terminated container run again only if its restart policy says so.
        if self._is_replaced or self._restarts_for_probe:
            view.waiting_reason = "ContainerCreating"
        scope.changed()
        return view.current

    async def _start(self, order: asyncio.Lock | None) -> None:
        scope, view = self._scope, self.view
        deps = scope.deps
        await scope.confirmed.wait()
        started_s = deps.clock.monotonic()
        attempt = view.restart_count + 1 if view.current is not None else 0

        async def create() -> None:
            pod, container = scope.pod, self.container
            deps.runtime.check_image(container.image)
            scope.check_protections(container.name)
            self._check_target()
            await scope.make_sandbox()
            config = replace(await deps.configs.make(pod, container, scope.ip, attempt), tell=scope.tell)
            if (info := self._started_late()) is None:
                created = await scope.call("create_container", deps.runtime.create_container(scope.uid, config))
                info = await scope.call("start_container", deps.runtime.start_container(created))
            self._unstarted.clear()
            view.current, view.restart_count = info, attempt
            view.size, view.resize_error = ContainerSize.of(pod, container), ""
            view.ready = view.started = view.is_unhealthy = self._is_replaced = False

        keeps_turn = False

        async def create_in_turn() -> None:
            nonlocal keeps_turn
            if order is not None and not keeps_turn:
                await order.acquire()
                self._turn.callback(order.release)
            try:
                await create()
            except Exception as error:
                if not (keeps_turn := isinstance(error, VolumeError)):
                    self._turn.close()
                raise

        await scope.until_done(create_in_turn, [view], lambda: self.container.image)
        current = view.current
        assert current is not None
        if current.reason == "StartError":
            scope.event("Warning", "Failed", f"Error: {current.message}")
        else:
            scope.event("Normal", "Started", f"Started container {self.container.name}")
        await self._drop_old_runs()
        metrics.POD_WORKER_SECONDS.labels("create").observe(deps.clock.monotonic() - started_s)

    def _check_target(self) -> None:
        """Raise ContainerConfigError if this is an ephemeral container whose target has never run."""
        scope = self._scope
        for one in scope.pod.spec.ephemeralContainers:
            if one.ephemeralContainerCommon.name == self.container.name and (target := one.targetContainerName):
                runs = scope.deps.runtime.list_containers()
                if not any((run.pod_uid, run.name) == (scope.uid, target) for run in runs):
                    raise ContainerConfigError(f"the target container {target} has not started yet")

    def _started_late(self) -> ContainerInfo | None:
        """Return the run that the runtime has started after the end of the agent that asked for it."""
        runs = self._scope.deps.runtime.list_containers() if self._unstarted else ()
        return next((one for one in runs if one.id in self._unstarted and one.started_at_ms), None)

    async def _drop_old_runs(self) -> None:
        scope, name = self._scope, self.container.name
        runtime = scope.deps.runtime
        runs = [info for info in runtime.list_containers() if info.pod_uid == scope.uid and info.name == name]
        runs.sort(key=lambda info: info.attempt)
        for info in runs[:-_RUNS_KEPT]:
            try:
                await scope.call("remove_container", runtime.remove_container(info.id))
                if info.log_path.name:
                    times_file(info.log_path).unlink(missing_ok=True)
            except (ContainerRuntimeError, OSError) as error:
                log.warning("old run not removed pod=%s container=%s why=%s", scope.uid, name, error)


def _is_unstarted(run: ContainerInfo) -> bool:
    """Return whether the end of an agent has interrupted the start of a run. containerd then cancels the start. Such a
    run does not count, and the runtime replaces it by the next run with its number."""
    return run.state is ContainerState.CREATED or (run.reason == "StartError" and "context canceled" in run.message)


def _lasted_s(run: ContainerInfo) -> float:
    return (run.finished_at_ms - (run.started_at_ms or run.created_at_ms)) / 1000


def _was_reset(run: ContainerInfo, status: PodStatus) -> bool:
    """Return whether a restart of all containers has made a run obsolete. The runtime does not know that."""
    ends = (one.lastState.terminated for one in (*status.initContainerStatuses, *status.containerStatuses))
    return any(one.reason == _RESET and one.containerID.endswith(f"://{run.id}") for one in ends)


def _status_of(run: ContainerInfo, status: PodStatus) -> ContainerStatus:
    statuses = (*status.initContainerStatuses, *status.containerStatuses)
    return next((one for one in statuses if one.containerID.endswith(f"://{run.id}")), ContainerStatus())
