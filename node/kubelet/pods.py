"""Manages all pods of the node: receives assignments, controls the pods' workers, and reports statuses.

After each change of the assigned or observed pods, :func:`~node.rules.reconcile.reconcile` returns the necessary
actions, and this module carries them out.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final

from google.protobuf.message import DecodeError

from controlplane.base.clock import run_until_first
from controlplane.base.errors import StatusError
from controlplane.kube.objects import pod_is_finished
from controlplane.kube.sysctls import unsafe_sysctls
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod, PodStatus
from controlplane.pb.quarterdeck.v1.node_pb2 import Assignments, PodStatusReport
from node import metrics
from node.kubelet.admission import Rejection, needs_node_object, rejection_of
from node.kubelet.pod_scope import WorkerDeps
from node.kubelet.pod_worker import PodWorker
from node.kubelet.timers import PodTimers
from node.layout import Layout, UnsafeNameError, read_json, write_atomic, write_json
from node.network.podips import NoAddressError, PodIPs
from node.rules.pressure import why_refused
from node.rules.reconcile import DesiredPods, Forget, Start, Stop, Update, grace_s_of, reconcile
from node.rules.resize import find_shortage
from node.rules.shutdown import shutdown_order
from node.rules.static_pods import StaticPods, is_static
from node.runtime import procs
from node.runtime.base import ContainerRuntimeError, ContainerState
from node.storage.device_volumes import release_devices
from node.storage.leftovers import release_storage
from node.storage.memory_volumes import release_memory
from node.storage.nfs_volumes import release_nfs
from node.storage.pod_sources import PodSources
from node.storage.shared_memory_volumes import release_shared_memory
from node.storage.volumes import oversized

__all__ = ["NodePods"]

log = logging.getLogger("quarterdeck.pods")

_RETRY_S: Final = 1.0
#: The unmount of a slow disk continues in its thread after this time, so that it does not delay the other pods.
_UNMOUNT_S: Final = 1.0
_EVICTION_GRACE_S: Final = 1.0
#: The time in which a working container runtime ends containers after their grace period.
_END_S: Final = 5.0
#: The reason and message of pods that end at a node shutdown, as in Kubernetes.
_NODE_SHUTDOWN: Final = "Terminated"
_OVER: Final = ("Succeeded", "Failed")
_NODE_SHUTDOWN_MESSAGE: Final = "Pod was terminated in response to imminent node shutdown."


class NodePods:
    """The pods of this node.

    Args:
        deps: the services that workers use.
        report: receives the pods' statuses.
        drop: is called when a pod was removed and has no further reports.
        allocatable: returns the node's allocatable resources by name.
        read_node: reads the node's object, for pods that no scheduler has checked. Raises StatusError. None: the
            labels and extended resources in that object are not checked.
        allowed_sysctls: the unsafe sysctls that pods may set.
    """

    def __init__(
        self,
        layout: Layout,
        deps: WorkerDeps,
        ips: PodIPs,
        *,
        report: Callable[[PodStatusReport], None],
        drop: Callable[[str], None],
        allocatable: Callable[[], Mapping[str, str]] = dict,
        read_node: Callable[[], Awaitable[Node]] | None = None,
        allowed_sysctls: Sequence[str] = (),
    ) -> None:
        self._allowed_sysctls = allowed_sysctls
        self._layout = layout
        self._deps = deps
        self._ips = ips
        self._report = report
        self._drop = drop
        self._allocatable = allocatable
        self._read_node = read_node
        #: The new pods that wait for the node's object, by UID. None: the object has not been read for this pod yet.
        self._node_for: dict[str, Node | None] = {}
        self._node_wanted = asyncio.Event()
        self.desired = DesiredPods()
        self.workers: dict[str, PodWorker] = {}
        self._saved: dict[str, PodStatus] = {}
        self._saved_stops: dict[str, dict[str, Any]] = {}
        self._forgetting: dict[str, asyncio.Task[None]] = {}
        #: The pods of an earlier agent whose records cannot be read. They keep their files and their ended runs until
        #: they start again, or until neither the control plane nor a static pod's file has them.
        self._unreadable: set[str] = set()
        #: The terminated pods that are being released, or have been.
        self._releasing: dict[str, asyncio.Task[None]] = {}
        self._wake = asyncio.Event()
        self._shutting_down = False
        #: The types of the node's conditions that are true, such as ``MemoryPressure``. Because of them, new pods may
        #: be refused.
        self.pressures: Sequence[str] = ()

    async def adopt(self) -> None:
        """Adopt the pods of an earlier agent. Call this after the start of the runtime, and before the first
        session."""
        for uid in self._layout.pod_uids():
            facts = read_json(self._layout.pod_facts(uid))
            pod = Pod()
            try:
                pod.ParseFromString(self._layout.pod_manifest(uid).read_bytes())
            except FileNotFoundError, DecodeError:
                pod.Clear()
            if facts is None or pod.metadata.uid != uid:
                await self._set_aside(uid)
                continue
            ip = str(facts.get("ip", ""))
            self._ips.hold(uid, ip)
            self._saved_stops[uid] = read_json(self._layout.pod_stops(uid)) or {}
            self._begin(pod, ip, int(facts.get("accepted_at_ms", 0)), is_checked="is_checked" in facts)
        if self.workers:
            log.info("pods of the previous agent continue pods=%d", len(self.workers))

    async def _set_aside(self, uid: str) -> None:
        """Stop a pod whose records cannot be read, as after a power cut. Its address is unknown."""
        log.warning("event=pod_record_unreadable pod=%s: the pod waits for the control plane", uid)
        self._unreadable.add(uid)
        try:
            await self._stop_containers(uid)
            await self._deps.runtime.stop_pod_sandbox(uid)
        except (ContainerRuntimeError, OSError) as error:
            log.warning("event=pod_not_stopped pod=%s why=%r", uid, error)

    def running_uids(self) -> list[str]:
        """Return the UIDs of the pods with a running container."""
        return sorted(uid for uid, worker in self.workers.items() if worker.running)

    def assigned(self, assignments: Assignments) -> None:
        """Apply the assignments of a replica."""
        adopted = [] if self.desired.complete else list(self.workers.values())
        self.desired.apply(assignments.upserts, assignments.removed_uids, full=assignments.full)
        self.reconcile()
        for worker in adopted:
            if stored := self.desired.pods.get(worker.uid) or self.desired.mirror(worker.pod):
                worker.recall(stored.status)
        self._tell_mirrors()

    def set_static(self, static: StaticPods) -> None:
        """Apply the current static pods of the node's files."""
        self.desired.static, self.desired.static_complete = static.pods, static.complete
        self.reconcile()
        self._tell_mirrors()

    def unmirrored(self) -> list[Pod]:
        """Return the static pods that need an object in the control plane, but do not have one."""
        desired = self.desired
        if not desired.complete or self._shutting_down:
            return []
        names = {(one.metadata.namespace, one.metadata.name) for one in desired.mirrors.values()}
        static = [worker.pod for uid, worker in self.workers.items() if uid in desired.static]
        return [pod for pod in static if (pod.metadata.namespace, pod.metadata.name) not in names]

    def find(self, namespace: str, name: str) -> PodWorker | None:
        """Return the pod with this name. If there are several, prefer a pod that is not stopping."""
        found = [
            w for w in self.workers.values() if (w.pod.metadata.namespace, w.pod.metadata.name) == (namespace, name)
        ]
        return min(found, key=lambda w: w.observed.stopping, default=None)

    def reconcile(self) -> None:
        """Start, update, stop and remove pods until they match the assignments."""
        if self._shutting_down:
            return
        if self.desired.complete:
            for uid in self.desired.pods.keys() & self.workers.keys():
                pod = self.desired.pods[uid]
                if not pod_is_finished(pod) and not pod.metadata.HasField("deletionTimestamp"):
                    self.workers[uid].confirm()
        for uid in self.desired.static.keys() & self.workers.keys():
            self.workers[uid].confirm()
        # A second pass is necessary, because a newly assigned pod may already have to stop.
        for _ in range(2):
            for action in reconcile(self.desired, {uid: w.observed for uid, w in self.workers.items()}):
                match action:
                    case Start(pod):
                        self._start(pod)
                    case Update(pod):
                        self._update(pod)
                    case Stop(uid, grace_s, removed):
                        log.info("stopping pod pod=%s grace_s=%g removed=%s", uid, grace_s, removed)
                        worker = self.workers[uid]
                        worker.stop(grace_s, is_urgent=removed and not is_static(worker.pod))
                    case Forget(uid):
                        self._forget(uid)
        self._remove_unreadable()
        self._allocate()

    def _remove_unreadable(self) -> None:
        desired = self.desired
        self._unreadable -= self.workers.keys()
        if not (self._unreadable and desired.complete and desired.static_complete):
            return
        wanted = {uid for uid, pod in desired.pods.items() if not pod_is_finished(pod)} | desired.static.keys()
        for uid in self._unreadable - wanted:
            self._unreadable.remove(uid)
            self._remove_later(uid)

    async def run(self) -> None:
        """Repeat failed actions, and read the node's object for new pods, until this call is cancelled."""
        await run_until_first(self._repeat_failed(), self._read_node_for_pods())

    async def _read_node_for_pods(self) -> None:
        """Read the object after the pods have arrived, because it may have been changed just before their creation."""
        while True:
            await self._node_wanted.wait()
            self._node_wanted.clear()
            uids = list(self._node_for)
            assert self._read_node is not None, "otherwise no pod waits"
            try:
                self._node_for |= dict.fromkeys(uids, await self._read_node())
            except StatusError as error:
                log.info("event=node_not_read pods=%d reason=%s", len(uids), error)
                await self._deps.clock.sleep(_RETRY_S)
            self.reconcile()
            for uid in uids:
                if self._node_for[uid] is not None or uid not in self.desired.pods:
                    del self._node_for[uid]

    async def _repeat_failed(self) -> None:
        while True:
            await self._wake.wait()
            await self._deps.clock.sleep(_RETRY_S)
            self._wake.clear()
            self.reconcile()

    async def shut_down(self, grace_s_max: float, periods: dict[int, float] | None = None) -> bool:
        """Stop and remove all pods, because the node stops.

        Each pod is reported as Failed. But if a controller replaces it, it is reported as terminated. ``shutdown``
        describes the order and ``periods``. Return False if some pods keep running because the container runtime does
        not work.
        """
        self._shutting_down, all_ended = True, True
        pods = [worker.pod for worker in self.workers.values()]
        for group_s_max, group in shutdown_order(pods, grace_s_max, periods or {}):
            for pod in group:
                self._end_for_shutdown(self.workers[pod.metadata.uid], min(grace_s_of(pod), group_s_max))
            for pod in group:
                worker = self.workers[pod.metadata.uid]
                await run_until_first(worker.wait_stopped(), self._runtime_fails(group_s_max))
                if worker.observed.stopped:
                    # Otherwise the next agent would run these pods again.
                    await self._remove_all(pod.metadata.uid)
                else:
                    all_ended = False
                    log.warning("pod keeps running uid=%s why=%s", pod.metadata.uid, self._deps.runtime.trouble)
                    await worker.abandon()
        return all_ended

    def hurry(self) -> None:
        """Kill all pods at once, both those that are stopping and those that would be stopped later."""
        for worker in self.workers.values():
            self._end_for_shutdown(worker, 0)

    async def abandon(self) -> None:
        """Leave the pods running, so that the next agent can adopt them."""
        self._shutting_down = True
        for worker in self.workers.values():
            await worker.abandon()
        for task in list(self._releasing.values()):
            task.cancel()  # the next agent continues

    async def housekeep(self) -> None:
        """Check all containers. End containers that belong to no pod, and count the others. Evict pods whose volumes
        are too large, and release what ended pods still hold."""
        states = dict.fromkeys(ContainerState, 0)
        for info in self._deps.runtime.list_containers():
            states[info.state] += 1
            if not any(info.pod_uid in known for known in (self.workers, self._forgetting, self._unreadable)):
                log.warning("container without a pod was stopped pod=%s container=%s", info.pod_uid, info.name)
                await self._remove_all(info.pod_uid)
        for state, count in states.items():
            metrics.RUNNING_CONTAINERS.labels(state.value).set(count)
        metrics.RUNNING_PODS.set(len(self.running_uids()))
        for worker in list(self.workers.values()):
            if worker.phase in _OVER and not worker.running:
                try:
                    release_memory(self._layout, worker.pod)
                    release_shared_memory(self._layout, worker.uid)
                    async with asyncio.timeout(_UNMOUNT_S):
                        await release_devices(self._layout, worker.uid)
                except OSError as error:
                    log.warning("event=memory-not-released pod=%s why=%r", worker.uid, error)
            if self._is_terminated(worker) and worker.uid not in self._releasing:
                self._releasing[worker.uid] = asyncio.get_running_loop().create_task(self._release(worker))
            if any(volume.volumeSource.emptyDir.HasField("sizeLimit") for volume in worker.pod.spec.volumes):
                await self._evict_if_oversized(worker)

    def _is_terminated(self, worker: PodWorker) -> bool:
        """Whether no container of a pod can run again. The API never takes back a final phase, and a worker never
        starts a container after its stop. Only the file of a static pod decides whether that pod runs."""
        stored = self.desired.pods.get(worker.uid)
        return stored is not None and pod_is_finished(stored) and worker.observed.stopped and not worker.running

    async def _release(self, worker: PodWorker) -> None:
        """Free the network, the address and the volumes of a terminated pod. After a failure, housekeeping retries."""
        try:
            await self._deps.runtime.stop_pod_sandbox(worker.uid)
            self._ips.release(worker.uid)
            await release_storage(self._layout, worker.pod)
        except (ContainerRuntimeError, OSError) as error:
            log.warning("event=pod_not_released pod=%s why=%r", worker.uid, error)
            self._releasing.pop(worker.uid, None)

    def evict(
        self, worker: PodWorker, message: str, *, disrupted: bool = False, grace_s: float = 0.0, signal: str = ""
    ) -> bool:
        """Evict a pod. Return False if the pod is already ending or has ended. ``disrupted``: the pod has respected its
        limits. ``signal`` is the label in ``kubelet_evictions``; empty: the pod has not run, and is not counted."""
        if worker.observed.stopping or worker.phase in _OVER:
            return False
        if signal:
            metrics.EVICTIONS.count(signal)
        self._deps.events.event(worker.pod, "Warning", "Evicted", message)
        worker.stop(
            max(grace_s, _EVICTION_GRACE_S),
            failed_reason="Evicted",
            failed_message=message,
            disrupted=disrupted,
            is_urgent=not grace_s,
        )
        return True

    async def refresh_volumes(self, uid: str, sources: PodSources) -> None:
        """Update ConfigMaps, Secrets and tokens in the volumes of a pod, unless it is ending or has ended."""
        worker = self.workers.get(uid)
        if worker is not None and worker.phase not in _OVER and not worker.observed.stopping:
            try:
                await self._deps.configs.refresh(worker.pod, worker.ip, sources)
            except OSError as error:
                log.warning("volumes of the pod not updated pod=%s why=%s", uid, error)

    # -- inside --------------------------------------------------------------------------------------------------

    async def _runtime_fails(self, grace_s: float) -> None:
        """Return when the pods should have ended, but the container runtime reports a problem."""
        await self._deps.clock.sleep(grace_s + _END_S)
        while not self._deps.runtime.trouble:
            await self._deps.clock.sleep(_RETRY_S)

    def _end_for_shutdown(self, worker: PodWorker, grace_s: float) -> None:
        worker.stop(grace_s, failed_reason=_NODE_SHUTDOWN, failed_message=_NODE_SHUTDOWN_MESSAGE, disrupted=True)

    async def _evict_if_oversized(self, worker: PodWorker) -> None:
        message = await asyncio.to_thread(oversized, self._layout, worker.pod)
        if message:
            self.evict(worker, message, signal="emptydirfs.limit")

    def _start(self, pod: Pod) -> None:
        uid = pod.metadata.uid
        if uid in self._forgetting:
            return  # its directory is being removed; _forget starts the pod afterwards
        if self._read_node is not None and needs_node_object(pod) and self._node_for.setdefault(uid, None) is None:
            self._node_wanted.set()
            return
        now_ms = self._deps.clock.wall_ms()
        try:
            self._layout.make_pod(uid)
            ip = self._deps.host_ip if pod.spec.hostNetwork else self._ips.allocate(uid)
            self._save(pod)
            write_json(self._layout.pod_facts(uid), {"ip": ip, "accepted_at_ms": now_ms, "is_checked": True})
        except UnsafeNameError as error:
            log.error("pod refused pod=%s/%s why=%s", pod.metadata.namespace, pod.metadata.name, error)
            return
        except (NoAddressError, OSError) as error:
            message = f"Failed to create pod sandbox: {error}"
            log.warning("pod cannot start yet pod=%s/%s why=%s", pod.metadata.namespace, pod.metadata.name, error)
            self._deps.events.event(pod, "Warning", "FailedCreatePodSandBox", message)
            self._wake.set()
            return
        running = [one.pod for one in self.workers.values() if one.phase not in _OVER and not one.observed.stopping]
        rejection = rejection_of(pod, running, self._allocatable(), self._node_for.get(uid)) or self._check_sysctls(pod)
        self._begin(pod, ip, now_ms)
        if rejection is not None:
            reason, message = rejection.reason, f"Pod was rejected: {rejection.message}"
            self._deps.events.event(pod, "Warning", reason, message)
            self.workers[uid].stop(0, failed_reason=reason, failed_message=message)
        elif why := why_refused(pod, self.pressures):
            self.evict(self.workers[uid], why)  # the pod has not run yet
        self.workers[uid].confirm()

    def _check_sysctls(self, pod: Pod) -> Rejection | None:
        names = ", ".join(unsafe_sysctls(pod.spec, self._allowed_sysctls))
        if not names or pod.status.HasField("startTime"):
            return None
        return Rejection("SysctlForbidden", f"forbidden sysctl: the agent's --allowed-unsafe-sysctls lacks {names}")

    def _allocate(self) -> None:
        """Allocate the desired sizes for which the node has room: by priority, then Guaranteed pods first, and then in
        the order of the requests."""

        def rank(one: PodWorker) -> tuple[int, bool, float]:
            return -one.pod.spec.priority, one.pod.status.qosClass != "Guaranteed", one.resized_at_s

        waiting = [one for one in self.workers.values() if one.awaits_allocation and one.uid in self.desired.pods]
        for worker in sorted(waiting, key=rank):
            others = (one.pod for one in self.workers.values() if one is not worker and one.phase not in _OVER)
            shortage = find_shortage(worker.assigned, others, self._allocatable(), worker.pod)
            if shortage is None:
                worker.allocate()
                self._keep(worker)
                asyncio.get_running_loop().call_soon(self._allocate)  # the pod may have made room for others
            elif worker.defer_resize(shortage):
                self._keep(worker)

    def _begin(self, pod: Pod, ip: str, accepted_at_ms: int, *, is_checked: bool = True) -> None:
        timers = PodTimers(self._deps.clock, self._layout.pod_timers(pod.metadata.uid), procs.boot_id())
        worker = PodWorker(
            pod, ip=ip, accepted_at_ms=accepted_at_ms, deps=self._deps, on_change=self._on_change, timers=timers
        )
        self.workers[pod.metadata.uid] = worker
        worker.begin(self._saved_stops.get(worker.uid), is_checked=is_checked)
        self._on_change(pod.metadata.uid)

    def _update(self, pod: Pod) -> None:
        worker = self.workers[pod.metadata.uid]
        worker.update(pod)
        self._keep(worker)

    def _keep(self, worker: PodWorker) -> None:
        """Save the object of a pod with its allocated size and its current status.

        From the status, the next agent learns the results of probes, unfinished resizes and restarts, and that the pod
        has ended. A static pod has no final status, because only its file decides whether it runs.
        """
        pod, status = worker.pod, worker.status()
        self._saved[worker.uid] = status
        if status.phase not in _OVER or not (is_static(pod) or (pod_is_finished(pod) and not status.reason)):
            pod = Pod(metadata=pod.metadata, spec=pod.spec, status=status)
        try:
            self._save(pod)
        except OSError as error:
            log.warning("manifest of the pod not written pod=%s why=%s", worker.uid, error)

    def _keep_stops(self, worker: PodWorker) -> None:
        if (stops := worker.stops) != self._saved_stops.get(worker.uid, {}):
            self._saved_stops[worker.uid] = stops
            try:
                write_json(self._layout.pod_stops(worker.uid), stops)
            except OSError as error:
                log.warning("event=stops_not_saved pod=%s why=%s", worker.uid, error)

    def _save(self, pod: Pod) -> None:
        write_atomic(self._layout.pod_manifest(pod.metadata.uid), pod.SerializeToString())

    def _on_change(self, uid: str) -> None:
        worker = self.workers.get(uid)
        if worker is None:
            return
        self._keep_stops(worker)
        meta = worker.pod.metadata
        observed = worker.observed
        status = worker.status()
        has_run = any(one.containerID for one in (*status.initContainerStatuses, *status.containerStatuses))
        matters = (observed.stopped and status.reason) or (has_run and not observed.stopping)
        if matters and status != self._saved.get(uid):
            self._keep(worker)  # save this before it is reported
        # After a node shutdown, a pod usually keeps its object, so that users can see the reason. But if a controller
        # replaces the pod, the object is no longer useful.
        unwanted = meta.HasField("deletionTimestamp") or (
            status.reason == _NODE_SHUTDOWN
            and (any(owner.controller for owner in meta.ownerReferences) or is_static(worker.pod))
        )
        mirror = self.desired.mirror(worker.pod) if is_static(worker.pod) else None
        unwanted = unwanted or (mirror is not None and uid not in self.desired.static)
        self._report(
            PodStatusReport(
                namespace=meta.namespace,
                name=meta.name,
                uid=mirror.metadata.uid if mirror is not None else uid,
                status=status,
                terminated=observed.stopped and unwanted,
            )
        )
        if observed.stopped:
            asyncio.get_running_loop().call_soon(self.reconcile)
        elif status.phase in _OVER:
            asyncio.get_running_loop().call_soon(self._allocate)

    def _tell_mirrors(self) -> None:
        """Update the objects that represent static pods, and remove those without a static pod."""
        for uid in self.desired.static.keys() & self.workers.keys():
            self._on_change(uid)
        for mirror in self.desired.stale_mirrors([worker.pod for worker in self.workers.values()]):
            meta = mirror.metadata
            self._report(
                PodStatusReport(
                    namespace=meta.namespace, name=meta.name, uid=meta.uid, status=mirror.status, terminated=True
                )
            )

    def _forget(self, uid: str) -> None:
        """Remove a pod whose worker has ended, and which is no longer assigned."""
        metrics.forget_pod(self.workers.pop(uid).pod)
        self._saved.pop(uid, None)
        self._saved_stops.pop(uid, None)
        self._drop(uid)
        self._remove_later(uid)

    def _remove_later(self, uid: str) -> None:
        task = asyncio.get_running_loop().create_task(self._remove_all(uid))
        self._forgetting[uid] = task

        def done(_: asyncio.Task[None]) -> None:
            self._forgetting.pop(uid, None)
            self.reconcile()

        task.add_done_callback(done)

    async def _stop_containers(self, uid: str) -> None:
        for info in self._deps.runtime.list_containers():
            if info.pod_uid == uid and info.state is not ContainerState.EXITED:
                await self._deps.runtime.stop_container(info.id, 0)

    async def _remove_all(self, uid: str) -> None:
        runtime = self._deps.runtime
        if (releasing := self._releasing.pop(uid, None)) is not None:
            await releasing
        try:
            await self._stop_containers(uid)
            await release_devices(self._layout, uid)  # first, because after a crash only the pod's directory names it
            release_shared_memory(self._layout, uid)
            await runtime.remove_pod_sandbox(uid)
            release_nfs(self._layout, uid)
        except (ContainerRuntimeError, OSError) as error:
            log.warning("pod not removed uid=%s why=%s", uid, error)
        self._ips.release(uid)
