"""Runs one pod on this node: starts its containers, restarts them according to the restart policy, and stops the pod.

Each container has its own worker (``container_worker``, ``container_end``). The pod's worker receives four events: the
start (:meth:`begin`), the confirmation by a replica that the pod belongs to this node (:meth:`confirm`), changes of the
pod's object (:meth:`update`), and the stop (:meth:`stop`). It calls ``on_change`` when :meth:`status` may have changed.

The worker creates the sandbox, runs the init containers one after the other, and then starts the containers in the
order of the spec, each with its postStart hook. Each container is restarted independently, unless a restart rule kills
them all and repeats this sequence. At the stop, all containers get their preStop hooks at once, and then SIGTERM, the
grace period and SIGKILL. If the pod was ready, SIGTERM waits until its Services send it no more new connections.

For an init container that is a sidecar, the worker only waits until it has started. Sidecars get SIGTERM after the
other containers have ended, in reverse order. Containers that already run when the worker begins are adopted, so that
nothing is started twice.

A new size in the pod's object takes effect only after the node has allocated it (:meth:`allocate`, and ``resize``).

Ephemeral containers, which ``kubectl debug`` adds to a running pod, run once beside the others. They do not affect the
pod's status.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Any

from controlplane.base.clock import run_until_first
from controlplane.base.event_loop.cancellation import TaskGroup, keep_cancellation
from controlplane.kube.objects import pod_is_finished, pod_is_ready
from controlplane.kube.protections import demands_of, unmet
from controlplane.pb.k8s.core_v1_pb2 import Container, Pod, PodStatus
from controlplane.pb.k8s.meta_v1_pb2 import Time
from node import metrics
from node.dns.pod_names import hostname_of, why_hostname_invalid
from node.kubelet.container_end import end_container, end_run, grace_left_s
from node.kubelet.container_worker import ContainerWorker
from node.kubelet.pod_scope import PodScope, WorkerDeps
from node.kubelet.pod_status import (
    RESIZE_PENDING,
    RESTARTING,
    ContainerView,
    PodState,
    build_status,
    usual_waiting_reason,
)
from node.kubelet.supervision import watching_the_end
from node.kubelet.timers import PodTimers
from node.rules.reconcile import LocalPod, grace_s_of
from node.rules.resize import Shortage, has_same_size, with_size_of
from node.rules.restart import RestartBackoff, ephemeral_containers, is_sidecar
from node.rules.static_pods import is_static
from node.runtime.base import (
    NO_SANDBOX,
    NOT_ENFORCED,
    ContainerInfo,
    ContainerRuntimeError,
    ContainerState,
    SandboxConfig,
)

__all__ = ["PodWorker"]

log = logging.getLogger("quarterdeck.pods")

#: The minimum time for the end of a StatefulSet's pod, unless its deletion is forced. ``kubectl delete`` reads the pod,
#: and then begins to watch its name. If the pod has been replaced between the two, kubectl waits forever.
_TERMINATING_S = 0.2
#: Controllers whose pods must run permanently.
_REPLICATED = ("DaemonSet", "ReplicaSet", "StatefulSet")
#: The interval at which a pod with a deadline saves its timers. A reboot adds at most this time to the deadline.
_SAVE_TIMERS_S = 60.0
_DEADLINE_EXCEEDED = "DeadlineExceeded"


class PodWorker:
    """Runs one pod.

    Args:
        pod: the pod's object as assigned.
        ip: the pod's address.
        accepted_at_ms: the wall-clock time when this node first saw the pod.
        on_change: is called when :meth:`status` or :meth:`observed` may have changed.
        timers: the timers of the pod, which an earlier agent may have started. None: the timers are not saved.
    """

    def __init__(
        self,
        pod: Pod,
        *,
        ip: str,
        accepted_at_ms: int,
        deps: WorkerDeps,
        on_change: Callable[[str], None],
        timers: PodTimers | None = None,
    ) -> None:
        self.uid = pod.metadata.uid
        #: The pod's object as last assigned, with the desired size.
        self.assigned = pod
        pending = ((one.reason, one.message) for one in pod.status.conditions if one.type == RESIZE_PENDING)
        self._resize_pending = next(pending, None)
        #: The monotonic time since which the desired size has waited for room.
        self.resized_at_s = 0.0
        self._restarting = asyncio.Event()
        if any(one.type == RESTARTING and one.status == "True" for one in pod.status.conditions):
            self._restarting.set()
        self._accepted_at_ms = accepted_at_ms
        self._deps = deps
        self._on_change = on_change
        self._timers = timers or PodTimers(deps.clock)
        self._scope = PodScope(
            pod, ip, deps, self._timers, self._changed, self._make_sandbox, restart_all=self._ask_for_restart
        )
        self._init = {c.name: ContainerWorker(c, self._scope) for c in pod.spec.initContainers}
        self._main = {c.name: ContainerWorker(c, self._scope) for c in pod.spec.containers}
        self._sidecars = [self._init[c.name] for c in pod.spec.initContainers if is_sidecar(c)]
        self._beside: list[asyncio.Task[None]] = []
        self._ephemeral: dict[str, ContainerWorker] = {}
        self._debugging: dict[str, asyncio.Task[None]] = {}
        self._has_sandbox = False
        #: No container ran when this agent adopted the pod, and the pod has not waited for its NetworkPolicies since.
        self._was_down = False
        self._news = asyncio.Event()
        self._deadline: asyncio.Task[None] | None = None
        self._stop = asyncio.Event()
        self._grace_s = 0.0
        #: Cleared while the stopping pod may still get new connections.
        self._unrouted = asyncio.Event()
        self._unrouted.set()
        self._hurry: asyncio.Task[None] | None = None
        self._stopped = asyncio.Event()
        self._failed: tuple[str, str] = ("", "")
        self._disrupted = False
        self._status: PodStatus | None = None
        self._task: asyncio.Task[None] | None = None
        self._reported_running = False

    # -- events ---------------------------------------------------------------------------------------------------

    def confirm(self) -> None:
        """Allow new containers to start, because a replica has confirmed that the pod still belongs to this node.
        Before that, containers are only adopted. After a crash of the machine, the pod may already run on another
        node. ``node.alone`` also confirms the pods for which that does no harm."""
        self._scope.confirmed.set()

    def begin(self, stops: Mapping[str, Any] | None = None, *, is_checked: bool = True) -> None:
        """Start to work. Adopt the containers that the runtime already has, and the :attr:`stops` of an earlier
        agent. ``is_checked``: the agent that has accepted the pod refuses what it cannot enforce."""
        stops = stops or {}
        self._active_s()  # starts the timer, because the pod can get a deadline later
        self._add_ephemeral()
        self._adopt({*self._init, *self._main, *self._ephemeral}, stops.get("runs"))
        self._scope.predates_checks = not is_checked and self._has_run
        self._was_down = self._has_run and not self.running
        status = self.pod.status
        if status.phase == "Failed" and status.reason:
            # An earlier agent of this node has ended the pod for good.
            self.stop(0, failed_reason=status.reason, failed_message=status.message)
        elif pod_is_finished(self.pod) and not is_static(self.pod):
            self.stop(self._own_grace_s)  # another pod may have its address by now, so it must not get a sandbox
        elif "pod" in stops:
            grace_s, reason, message, disrupted = stops["pod"]
            self.stop(grace_s, failed_reason=reason, failed_message=message, disrupted=disrupted, is_urgent=True)
        if not any(owner.controller and owner.kind in _REPLICATED for owner in self.pod.metadata.ownerReferences):
            # Pod templates with a deadline are refused today. Releases before 0.3.0 accepted them, and ignored it.
            # If this agent applied the deadline, each replacement would be ended, too.
            self._watch_deadline()
        self._task = asyncio.get_running_loop().create_task(self._run())

    def recall(self, stored: PodStatus) -> None:
        """Complete an adoption with the pod's status in the API, because agents up to 0.7.0 saved no results of probes.
        Conditions keep their times, on which ``minReadySeconds`` depends."""
        for worker in self._workers():
            worker.recall(stored)
        times = {(one.type, one.status): one.lastTransitionTime for one in stored.conditions}
        for one in self.status().conditions:  # the next status takes its times from this one
            one.lastTransitionTime.MergeFrom(times.get((one.type, one.status), Time()))
        self._changed()

    def update(self, pod: Pod) -> None:
        """Handle a change of the pod's object. The images of containers, labels, the deletion time and conditions can
        change, and ephemeral containers can be added. The pod keeps its allocated size."""
        deadline_s = self.pod.spec.activeDeadlineSeconds
        if not self.awaits_allocation:
            self.resized_at_s = self._deps.clock.monotonic()
        self.assigned = pod
        self._define(with_size_of(pod, self.pod))
        self._run_ephemeral()
        if pod.spec.activeDeadlineSeconds != deadline_s:
            self._watch_deadline()
        self._changed()

    def allocate(self) -> None:
        """Make the desired size the allocated size, because the node has room for it."""
        if not has_same_size(self.assigned, self.pod):
            self._scope.event("Normal", "ResizeStarted", "Pod resize started")
        self._resize_pending = None
        self._define(self.assigned)
        self._changed()

    def defer_resize(self, shortage: Shortage) -> bool:
        """Report that the node has no room for the desired size. Return False if this was reported before."""
        reason = "Infeasible" if shortage.is_permanent else "Deferred"
        if self._resize_pending == (reason, shortage.message):
            return False
        self._resize_pending = (reason, shortage.message)
        self._scope.event("Warning", f"Resize{reason}", shortage.message)
        self._changed()
        return True

    def _define(self, pod: Pod) -> None:
        self._scope.pod = pod
        for container in (*pod.spec.initContainers, *pod.spec.containers):
            if (worker := self._worker(container.name)) is not None:
                worker.define(container)

    def stop(
        self,
        grace_s: float,
        *,
        failed_reason: str = "",
        failed_message: str = "",
        disrupted: bool = False,
        is_urgent: bool = False,
    ) -> None:
        """End the pod within ``grace_s`` seconds. A later call can shorten this time.

        Args:
            failed_reason: the node ends the pod, not its owner. The pod's phase becomes Failed with this reason when it
                has ended.
            disrupted: the pod did not cause its end.
            is_urgent: the stop signal does not wait until the pod has left the endpoints of its Services.
        """
        if self._stop.is_set():
            if grace_s < self._grace_s and not self._stopped.is_set():
                self._grace_s = grace_s
                # This runs beside the current stop, which returns when its containers have ended.
                self._hurry = asyncio.get_running_loop().create_task(self._stop_all(grace_s))
            return
        self._grace_s = grace_s
        if grace_s and not is_urgent and self._deps.leave_endpoints and pod_is_ready(Pod(status=self.status())):
            self._unrouted.clear()
        if self.phase not in ("Succeeded", "Failed"):
            self._failed, self._disrupted = (failed_reason, failed_message), disrupted
        self._stop.set()
        self._changed()

    async def wait_stopped(self) -> None:
        """Return when all containers of the pod have ended."""
        await self._stopped.wait()

    async def abandon(self) -> None:
        """Stop this worker, but leave the containers running, so that another agent can adopt them."""
        for task in (self._deadline, self._task, *self._debugging.values()):
            if task is not None:
                task.cancel()
                await asyncio.gather(task, return_exceptions=True)

    # -- state ----------------------------------------------------------------------------------------------------

    @property
    def pod(self) -> Pod:
        """The current object of the pod, with the allocated size."""
        return self._scope.pod

    @property
    def awaits_allocation(self) -> bool:
        """Whether the node must still decide about the desired size."""
        return self._resize_pending is not None or self.assigned is not self.pod

    @property
    def ip(self) -> str:
        return self._scope.ip

    @property
    def observed(self) -> LocalPod:
        return LocalPod(self.assigned, self._stop.is_set(), self._grace_s, self._stopped.is_set())

    @property
    def stops(self) -> dict[str, Any]:
        """Why the node stops the pod or some of its runs, as JSON. Without this, the next agent would take a program
        that exits with 0 on its stop signal for a finished one. That cannot happen under the policy Always."""
        if self._failed[0] and self.pod.spec.restartPolicy in ("Never", "OnFailure") and not is_static(self.pod):
            return {"pod": [self._grace_s, *self._failed, self._disrupted]}
        runs = {run: cause for worker in self._workers() for run, cause in worker.stop_causes.items()}
        return {"runs": runs} if runs else {}

    @property
    def phase(self) -> str:
        return self._status.phase if self._status is not None else ""

    @property
    def started_at_s(self) -> int:
        """The time at which this node has accepted the pod, in seconds of the wall clock."""
        return self._accepted_at_ms // 1000

    @property
    def running(self) -> bool:
        """Whether a container of the pod is running."""
        return any(worker.view.running for worker in self._workers())

    def is_running(self, name: str) -> bool:
        """Return whether the container with this name is running."""
        return (worker := self._worker(name)) is not None and worker.view.running

    def status(self) -> PodStatus:
        """Return the current status of the pod."""
        view = PodState(
            init={name: worker.view for name, worker in self._init.items()},
            main={name: worker.view for name, worker in self._main.items()},
            ephemeral={name: worker.view for name, worker in self._ephemeral.items()},
            ip=self.ip,
            host_ip=self._deps.host_ip,
            accepted_at_ms=self._accepted_at_ms,
            has_sandbox=self._has_sandbox,
            stopping=self._stop.is_set() and not self.pod.metadata.HasField("deletionTimestamp"),
            restarting=self._restarting.is_set() and not self._stop.is_set(),
            stopped=self._stopped.is_set(),
            failed_reason=self._failed[0],
            failed_message=self._failed[1],
            disrupted=self._disrupted,
            resize_pending=self._resize_pending,
        )
        self._status = build_status(self.pod, view, self._status, self._deps.clock.wall_ms())
        return self._status

    def container_id(self, name: str, *, previous: bool = False) -> str | None:
        """Return the ID of the newest run of a container, or of the run before it."""
        worker = self._worker(name)
        if worker is None:
            return None
        view = worker.view
        # While a container waits for its restart, the run that has just ended counts as the previous one, too.
        info = view.last if previous and not view.waiting_reason else view.current
        return info.id if info is not None else None

    def waits_for(self, name: str) -> str:
        """Return the reason why a container has not started yet, as a single word."""
        worker = self._worker(name)
        return (worker.view.waiting_reason if worker is not None else "") or usual_waiting_reason(self.pod)

    def _worker(self, name: str) -> ContainerWorker | None:
        return self._main.get(name) or self._init.get(name) or self._ephemeral.get(name)

    def _changed(self) -> None:
        self._news.set()
        if not self._reported_running and self.status().phase == "Running":
            self._reported_running = True
            now_ms = self._deps.clock.wall_ms()
            metrics.POD_START_SECONDS.observe(max(0, now_ms - self._accepted_at_ms) / 1000)
            created_ms = self.pod.metadata.creationTimestamp.seconds * 1000
            if created_ms and not self._init:
                without_pulls_s = (now_ms - created_ms) / 1000 - self._scope.pulled_s
                metrics.POD_START_SLI_SECONDS.observe(max(0.0, without_pulls_s))
        self._on_change(self.uid)

    # -- running --------------------------------------------------------------------------------------------------

    def _adopt(self, names: Collection[str], stop_causes: Mapping[str, str] | None = None) -> None:
        runs: dict[str, list[ContainerInfo]] = {}
        for info in self._deps.runtime.list_containers():
            if info.pod_uid == self.uid and info.name in names:
                runs.setdefault(info.name, []).append(info)
        for name, infos in runs.items():
            worker = self._worker(name)
            if worker is not None and worker.adopt(infos, stop_causes) and name not in self._ephemeral:
                self._reported_running = True

    def _watch_deadline(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None
        if self.pod.spec.activeDeadlineSeconds:
            self._deadline = asyncio.get_running_loop().create_task(self._end_at_deadline())

    def _active_s(self) -> float:
        return self._timers.elapsed_s("active", since_ms=self._accepted_at_ms)

    async def _end_at_deadline(self) -> None:
        deadline_s = self.pod.spec.activeDeadlineSeconds
        while deadline_s - self._active_s() > _SAVE_TIMERS_S and self.phase not in ("Succeeded", "Failed"):
            await self._deps.clock.sleep(_SAVE_TIMERS_S)
            self._timers.save()
        await self._deps.clock.sleep(max(0.0, deadline_s - self._active_s()))
        if self.phase in ("Succeeded", "Failed"):
            return
        message = "Pod was active on the node longer than the specified deadline"
        self._scope.event("Normal", _DEADLINE_EXCEEDED, message)
        self.stop(self._own_grace_s, failed_reason=_DEADLINE_EXCEEDED, failed_message=message)

    async def _run(self) -> None:
        life = asyncio.get_running_loop().create_task(self._run_until_ended())
        try:
            # Wait for the stop even if all containers have ended, because the pod keeps its status until then.
            await self._stop.wait()
        finally:
            life.cancel()
            await asyncio.gather(life, return_exceptions=True)
            with keep_cancellation():
                await self._start_no_more_ephemeral()
        if self._deadline is not None:
            self._deadline.cancel()
        began_s = self._deps.clock.monotonic()
        await self._take_down()
        if self._grace_s and any(owner.kind == "StatefulSet" for owner in self.pod.metadata.ownerReferences):
            await self._deps.clock.sleep(began_s + _TERMINATING_S - self._deps.clock.monotonic())
        metrics.POD_WORKER_SECONDS.labels("terminate").observe(self._deps.clock.monotonic() - began_s)
        self._stopped.set()
        self._changed()

    async def _run_until_ended(self) -> None:
        try:
            await self._run_containers()
            await self._end_ephemeral()
        except Exception:
            # A bug in this code must not affect the node's other pods.
            log.exception("pod worker failed pod=%s/%s", self.pod.metadata.namespace, self.pod.metadata.name)
            raise

    async def _run_containers(self) -> None:
        unfinished = [one.view for one in self._workers() if one.view.ended is None and not one.view.waiting_reason]
        await self._scope.until_done(self._make_sandbox, unfinished)
        self._has_sandbox = True
        if not self._has_run:
            self._report_ignored(lambda path: not path.startswith("spec.ephemeralContainers["))
        elif self._scope.predates_checks:
            self._report_unprotected()
        self._run_ephemeral()
        clock, backoff = self._deps.clock, RestartBackoff()
        while True:
            began_s, order = clock.monotonic(), asyncio.Lock()
            await run_until_first(self._run_in_order(order), self._until_restart(order))
            if not self._restarting.is_set():
                break
            await self._reset_containers()
            await clock.sleep(backoff.after_run(clock.monotonic() - began_s))
        self._changed()

    async def _run_in_order(self, order: asyncio.Lock) -> None:
        async with TaskGroup() as beside:
            if await self._initialise(beside):
                async with TaskGroup() as group:
                    for worker in self._main.values():
                        group.create_task(worker.keep_running(order))
            while self._beside:
                self._beside.pop().cancel()
        if not self._restarting.is_set():
            if sidecars := [one for one in self._alive() if one.name in self._init]:
                await self._end_in_order(sidecars, grace_left_s(self._scope, "sidecars", self._own_grace_s))
            for worker in self._sidecars:
                self._show_ended(worker)

    def _ask_for_restart(self) -> None:
        if self.status().phase not in ("Succeeded", "Failed"):  # the sidecars of a finished pod have exited, too
            self._restarting.set()
            self._changed()

    async def _until_restart(self, order: asyncio.Lock) -> None:
        """Return when all containers must restart. As with a kubelet, the starts that are under way finish first."""
        await self._restarting.wait()
        await self._scope.confirmed.wait()
        await order.acquire()

    async def _reset_containers(self) -> None:
        """Stop all containers except ephemeral ones, without hooks. The sandbox and the volumes stay."""
        self._beside.clear()
        async with TaskGroup() as group:
            for run in (one for one in self._alive() if one.name not in self._ephemeral):
                self._scope.event("Normal", "Killing", f"Stopping container {run.name}")
                group.create_task(end_run(self._scope, Container(name=run.name), run, 0))
        self._adopt({*self._init, *self._main})  # a cancelled worker may have missed its newest run
        for worker in self._workers():
            worker.reset()
        self._restarting.clear()
        self._changed()

    async def _make_sandbox(self) -> None:
        meta = self.pod.metadata
        if (why := why_hostname_invalid(self.pod)) and not self._has_run:  # releases before 0.5.0 started such pods
            raise ContainerRuntimeError(NO_SANDBOX, why)
        if not self._has_run:
            self._scope.check_protections()
        ip = await self._scope.call(
            "run_podsandbox",
            self._deps.runtime.run_pod_sandbox(
                SandboxConfig(
                    uid=self.uid,
                    namespace=meta.namespace,
                    name=meta.name,
                    hostname=hostname_of(self.pod),
                    ip=self.ip,
                    pod=self.pod,
                    find_handler=partial(self._deps.configs.find_handler, self.pod),
                    predates_checks=self._scope.predates_checks,
                )
            ),
        )
        await self._wait_for_policies(ip)
        if ip != self.ip:  # the container runtime has assigned another address
            self._scope.ip = ip
            self._changed()

    async def _wait_for_policies(self, ip: str) -> None:
        """Raise ContainerRuntimeError if the pod may not start with this address yet. After a reboot, the node's rules
        are gone or outdated, so the first container that restarts waits too."""
        is_new = ip != self.ip or not self._has_run
        resumes = self._was_down and self._has_sandbox
        if self._deps.isolate is None or not (is_new or resumes):
            return
        why = await self._deps.isolate(self.pod, ip)
        if why and (is_new or not self._scope.predates_checks):
            raise ContainerRuntimeError(NOT_ENFORCED, why)
        self._was_down = False

    @property
    def _has_run(self) -> bool:
        return any(worker.view.current is not None for worker in self._workers())

    def _workers(self) -> list[ContainerWorker]:
        return [*self._init.values(), *self._main.values()]

    async def _initialise(self, beside: TaskGroup) -> bool:
        """Run the init containers one after the other, with the sidecars beside them. Return False if one has failed
        for good."""
        if self.phase in ("Succeeded", "Failed"):  # adopted after its end, so its sidecars must not start again
            return False
        past = any(worker.has_valid_run for worker in self._main.values())  # adopted after its initialisation
        for worker in self._init.values():
            if worker in self._sidecars:
                self._beside.append(beside.create_task(worker.keep_running()))
                while not worker.view.started and not past:
                    self._news.clear()
                    await self._news.wait()
            elif not past and not await worker.run_to_success():
                return False
        return True

    def _add_ephemeral(self) -> None:
        for container in ephemeral_containers(self.pod):
            if container.name not in self._ephemeral:
                self._ephemeral[container.name] = ContainerWorker(container, self._scope)

    def _run_ephemeral(self) -> None:
        """Run the new ephemeral containers in the pod's object, if the pod has a sandbox."""
        self._add_ephemeral()
        for name, worker in self._ephemeral.items():
            if self._has_sandbox and name not in self._debugging:
                self._debugging[name] = asyncio.get_running_loop().create_task(self._run_once(worker))

    def _report_ignored(self, is_new: Callable[[str], bool]) -> None:
        if ignored := ", ".join(filter(is_new, self._deps.ignored_fields(self.pod))):
            self._scope.event("Warning", "FieldsIgnored", f"This node runs the pod without {ignored}")

    def _report_unprotected(self) -> None:
        demands = unmet(demands_of(self.pod.metadata.annotations, self.pod.spec), self._deps.configs.lacking())
        if fields := ", ".join(one.field for one in demands):
            message = f"An earlier release has started the pod without {fields}. This node will refuse its replacement"
            self._scope.event("Warning", "FieldsIgnored", message)

    async def _run_once(self, worker: ContainerWorker) -> None:
        try:
            if worker.view.current is None:
                paths = {c.name: f"spec.ephemeralContainers[{n}]" for n, c in enumerate(ephemeral_containers(self.pod))}
                self._report_ignored(lambda path: path.startswith(paths[worker.container.name]))
            await worker.keep_running()
        except Exception:
            meta = self.pod.metadata
            log.exception("container failed pod=%s/%s container=%s", meta.namespace, meta.name, worker.container.name)

    # -- stopping -------------------------------------------------------------------------------------------------

    @property
    def _own_grace_s(self) -> float:
        """The grace period of a pod that ends without being deleted. As with a kubelet, the signal gets its time."""
        return max(2.0, grace_s_of(self.pod))

    def _alive(self) -> list[ContainerInfo]:
        return [
            info
            for info in self._deps.runtime.list_containers()
            if info.pod_uid == self.uid and info.state is not ContainerState.EXITED
        ]

    @property
    def _is_stop_final(self) -> bool:
        """Whether the next agent would continue the stop. Otherwise the pod may live on, and a later stop needs its
        whole grace period."""
        is_over = self.pod.metadata.HasField("deletionTimestamp") or pod_is_finished(self.pod)
        return is_over or self._failed[0] == _DEADLINE_EXCEEDED or "pod" in self.stops

    async def _take_down(self) -> None:
        grace_s = grace_left_s(self._scope, "stop", self._grace_s) if self._is_stop_final else self._grace_s
        async with TaskGroup() as beside:
            leaving = beside.create_task(self._leave_endpoints(grace_s))
            await self._end_in_order(self._alive(), grace_s)
            leaving.cancel()
        if self._hurry is not None:
            await self._hurry
        for worker in (*self._workers(), *self._ephemeral.values()):
            self._show_ended(worker)

    async def _leave_endpoints(self, grace_s: float) -> None:
        if not self._unrouted.is_set() and self._deps.leave_endpoints is not None:
            await self._deps.leave_endpoints(self.pod, grace_s)
            self._unrouted.set()

    async def _end_in_order(self, runs: list[ContainerInfo], grace_s: float) -> None:
        """Start all preStop hooks at once. Signal the sidecars in reverse order, after the others have ended."""
        turns = {worker.container.name: asyncio.Event() for worker in reversed(self._sidecars)}
        async with TaskGroup() as group:
            ends = {
                run.name: group.create_task(self._end(run, grace_s, turns.get(run.name, self._unrouted)))
                for run in runs
            }
            for name in ends.keys() - turns.keys():
                await ends[name]
            for name, turn in turns.items():
                turn.set()
                if name in ends:
                    await ends[name]

    async def _end_ephemeral(self) -> None:
        """End the ephemeral containers, because the pod has ended."""
        await self._start_no_more_ephemeral()
        await self._end_in_order([one for one in self._alive() if one.name in self._ephemeral], self._own_grace_s)
        for worker in self._ephemeral.values():
            self._show_ended(worker)
            self._changed()

    async def _start_no_more_ephemeral(self) -> None:
        self._has_sandbox = False
        for task in self._debugging.values():
            task.cancel()
        await asyncio.gather(*self._debugging.values(), return_exceptions=True)

    async def _end(self, info: ContainerInfo, grace_s: float, turn: asyncio.Event) -> None:
        worker = self._worker(info.name)
        container = worker.container if worker is not None else Container(name=info.name)
        self._scope.event("Normal", "Killing", f"Stopping container {container.name}")
        async with watching_the_end(self._scope, container, worker.view if worker else ContainerView(), info):
            await end_container(self._scope, container, info, grace_s, turn)
        if worker is not None and self._alive():  # the last container's end is reported together with the pod's
            self._show_ended(worker)
            self._changed()

    def _show_ended(self, worker: ContainerWorker) -> None:
        """Update the state of a container that has ended for good. If it never started, a kept pod still says why."""
        view = worker.view
        if view.current is not None or not view.waiting_message or self.pod.metadata.HasField("deletionTimestamp"):
            view.waiting_reason = view.waiting_message = ""
        view.ready = view.started = False
        if view.current is not None:
            view.current = self._deps.runtime.status(view.current.id)

    async def _stop_all(self, grace_s: float) -> None:
        async with TaskGroup() as group:
            for info in self._alive():
                group.create_task(self._deps.runtime.stop_container(info.id, grace_s))
