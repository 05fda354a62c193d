"""The scheduler. It assigns a node to every pending pod; ``plan`` chooses the node.

Informers keep the node table and the queue up to date on every replica. Pods are taken from the queue only while this
process leads. Planning is optimistic: planned pods are immediately *assumed* to be placed, so the next plan includes
them. Then they are bound in a batch, with the resource versions that were read.

If the store refuses a binding because the pod was changed, deleted or already bound, the assumption is removed and the
pod is retried. If the outcome is unknown, the assumption stays and the pod is retried too. This is safe, because a
bound pod cannot be bound again.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
from collections.abc import Callable, Sequence

from controlplane.base import failpoints
from controlplane.base.clock import Clock, wait_event
from controlplane.base.event_loop.cancellation import TaskGroup
from controlplane.base.event_loop.work_marks import WorkMarks
from controlplane.base.rand import Rand
from controlplane.client.caches import Caches, EventSink
from controlplane.client.fenced import FencedClient, NotLeadingError
from controlplane.client.interface import (
    ApiClient,
    ApiError,
    ConflictError,
    FencedError,
    NotFoundError,
    UnavailableError,
)
from controlplane.kube.conditions import set_condition
from controlplane.kube.objects import node_serves, pod_is_finished, queue_key
from controlplane.kube.pod_amounts import may_be_resized
from controlplane.kube.pod_moves import MOVES_TO
from controlplane.kube.volumes import claims_of
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node, Pod
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.scheduler import metrics
from controlplane.scheduler.lost_pods import LostPods
from controlplane.scheduler.moving_nodes import ConnectedNodes, MovingNodes
from controlplane.scheduler.plan import Candidate, Failure, Placement, Strategy, mark_of, plan
from controlplane.scheduler.preemptor import Preemptor
from controlplane.scheduler.queue import QueuedPod, SchedulingQueue
from controlplane.scheduler.resources import pod_requests
from controlplane.scheduler.snapshot import Snapshot
from controlplane.scheduler.table import NodeChange, NodeTable
from controlplane.scheduler.volumes import PodClaims

__all__ = ["DEFAULT_SCHEDULER", "Scheduler"]

log = logging.getLogger("quarterdeck.scheduler")

DEFAULT_SCHEDULER = "default-scheduler"

#: Maximum number of pods in a plan and in a bind request. A plan must not block the event loop, and a bind
#: request must fit one log entry.
BATCH_MAX = 100
#: Each bound pod causes further writes. So a bind request that takes longer than this halves the next batches, down to
#: the minimum, and a quicker one adds the minimum to them.
_SLOW_BIND_S = 1.0
_BATCH_MIN = 10
#: Maximum number of concurrent bind requests. Larger batches are faster than more concurrent requests.
_BINDS_IN_FLIGHT_MAX = 4
#: Maximum interval between checks of the queue.
_IDLE_S = 30.0


class Scheduler:
    """Bind pending pods to nodes.

    Args:
        client: the API client. The scheduler adds the fence.
        caches: the shared informers. The caller runs them.
        events: where to record why a pod does not fit.
        strategy: whether to prefer the emptiest or the fullest nodes.
        name: the ``schedulerName`` of the pods to schedule.
        marks: as in ControllerManager.
        connected: see ``moving_nodes``. None: all Ready nodes count as connected.
    """

    def __init__(
        self,
        client: ApiClient,
        caches: Caches,
        *,
        events: EventSink,
        clock: Clock,
        rand: Rand,
        strategy: Strategy = Strategy.LEAST_ALLOCATED,
        name: str = DEFAULT_SCHEDULER,
        marks: WorkMarks | None = None,
        connected: ConnectedNodes | None = None,
    ) -> None:
        self._moving = MovingNodes(connected, clock)
        self._marks = marks or WorkMarks()
        self._client = FencedClient(client, self._fenced_off)
        self._caches = caches
        self._events = events
        self._clock = clock
        self._rand = rand
        self._strategy = strategy
        self._name = name
        self._table = NodeTable()
        self._queue = SchedulingQueue(clock, rand)
        self._preemptor = Preemptor(
            self._client,
            caches,
            self._table,
            pending=self._pending_pod,
            retry=lambda: self._retry_unschedulable("Preemption"),
            events=events,
            clock=clock,
            rand=rand,
            name=name,
        )
        self._wake = asyncio.Event()
        self._batch_size = BATCH_MAX
        self._gated: set[str] = set()
        self._lost = LostPods()
        metrics.PENDING.labels("gated").set(0)
        results = ("scheduled", "unschedulable", "error")
        self._attempts = {result: metrics.ATTEMPTS.labels(result, name) for result in results}
        self._durations = {result: metrics.ATTEMPT_DURATION.labels(result, name) for result in results}
        self._term: asyncio.Task[None] | None = None
        self._crash: BaseException | None = None
        self._crashed = asyncio.Event()
        #: Called when the store has refused the fence.
        self.on_fenced: Callable[[], None] = lambda: None
        #: Whether the scheduling loop runs.
        self.is_working = False
        self._claims = PodClaims(
            self._client, caches, lambda: self._retry_unschedulable("PersistentVolumeClaimUpdate"), self._table
        )
        caches.of(Namespace).on_change(self._namespace_changed)
        caches.of(Node).on_change(self._node_changed)
        caches.of(Node).on_change(self._moving.node_changed)
        caches.of(Pod).on_change(self._pod_changed)

    def snapshot(self) -> Snapshot:
        """The nodes with their pods, including the pods that are being bound."""
        return self._table.snapshot()

    # -- terms -------------------------------------------------------------------------------------------------------

    @property
    def leading(self) -> bool:
        """Whether this process may bind pods now."""
        return self._client.leading

    async def run(self) -> None:
        """Wait until cancelled. If the scheduler fails, raise its exception. That is a bug, and a leader must not
        continue without a scheduler."""
        await self._crashed.wait()
        if self._crash is not None:
            raise self._crash

    async def lead(self, fence: api_pb2.Fence) -> None:
        """Start a term: bind pods under this fence from now on. Returns at once."""
        await self.stop_leading()
        log.info("scheduler starts fence_revision=%d", fence.mod_revision)
        self._client.grant(fence)
        self._queue.put_back_now()
        self._queue.retry_unschedulable("LeaderChange")  # an earlier term of this process may have left work unfinished
        self._term = asyncio.get_running_loop().create_task(self._schedule(fence.mod_revision), name="scheduler")
        self._term.add_done_callback(self._note_end)

    async def stop_leading(self) -> None:
        """Stop all writes now, and return when no request is in flight."""
        self._client.revoke()
        term, self._term = self._term, None
        if term is not None:
            term.cancel()
            await asyncio.wait([term])

    def _fenced_off(self) -> None:
        log.warning("scheduler stopped: another controller manager has taken over")
        self.on_fenced()
        if self._term is not None:
            self._term.cancel()

    def _note_end(self, term: asyncio.Task[None]) -> None:
        if not term.cancelled() and term.exception() is not None:
            self._crash = term.exception()
            self._crashed.set()

    # -- event handlers ----------------------------------------------------------------------------------------------

    def _node_changed(self, old: Node | None, new: Node | None) -> None:
        if new is None:
            if old is not None:
                self._table.remove_node(old.metadata.name)
                awaited = self._preemptor.keeps_room_on(old.metadata.name)
                self._retry_unschedulable("NodeDelete", only_related=not awaited)
            return
        for pod in self._lost.on_node(new.metadata.name):
            self._pod_changed(pod, pod)
        change = self._table.set_node(new)
        if change is NodeChange.NONE:
            return
        # A node that accepts fewer pods than before makes no room. But pods with spread constraints no longer depend on
        # it, and pods that are nominated for it must use another node.
        awaited = self._preemptor.keeps_room_on(new.metadata.name)
        makes_room = change is NodeChange.MAY_HAVE_ROOM
        self._retry_unschedulable("NodeAdd" if old is None else "NodeUpdate", only_related=not (makes_room or awaited))

    def _namespace_changed(self, old: Namespace | None, new: Namespace | None) -> None:
        if new is None:
            if old is not None:
                self._table.set_namespace(old.metadata.name, None)
            return
        if old is None or old.metadata.labels != new.metadata.labels:
            self._table.set_namespace(new.metadata.name, dict(new.metadata.labels))
            self._retry_unschedulable("NamespaceAdd" if old is None else "NamespaceUpdate")

    def _pod_changed(self, old: Pod | None, new: Pod | None) -> None:
        was_lost = old is not None and self._lost.discard(old)
        is_lost = new is not None and self._lost.add_if_lost(new)
        if was_lost and not is_lost:
            self._retry_unschedulable("AssignedPodDelete")  # its replacement may preempt now
        if new is None:
            if old is not None:
                self._forget(old)
            return
        uid = new.metadata.uid
        if (is_lost and not self._serves(new.spec.nodeName)) or pod_is_finished(new):
            self._forget(new)
        elif new.spec.nodeName:
            self._queue.remove(uid)
            self._preemptor.forget(uid)
            self._count_gated(uid, is_gated=False)
            resized = old is not None and may_be_resized(new) and pod_requests(old) != pod_requests(new)
            alike = old is not None and not resized and _counts_alike(old, new)
            if not (alike and self._table.home_of(uid) == new.spec.nodeName):
                # Otherwise only its status changed, or this confirms the binding of an assumed pod.
                self._table.set_pod(new)
            if not (alike and old is not None and old.spec.nodeName):
                self._retry_unschedulable("AssignedPodAdd" if alike else "AssignedPodUpdate", only_related=not resized)
        elif new.metadata.HasField("deletionTimestamp"):
            self._forget(new)
        elif (new.spec.schedulerName or DEFAULT_SCHEDULER) == self._name:
            self._pending(old, new)

    def _serves(self, name: str) -> bool:
        node = self._caches.of(Node).get(name)
        return node is not None and node_serves(node)

    def _pending(self, old: Pod | None, new: Pod) -> None:
        uid = new.metadata.uid
        self._count_gated(uid, is_gated=bool(new.spec.schedulingGates))
        if not new.spec.schedulingGates:
            known = self._queue.candidate(uid)
            if known is not None and old is not None and _needs_the_same(old, new) and _counts_alike(old, new):
                candidate = dataclasses.replace(known, pod=new)
            else:
                candidate = Candidate.of(new)
            self._queue.add(candidate)
            self._preemptor.heard(old, candidate)
            self._wake.set()

    def _count_gated(self, uid: str, *, is_gated: bool) -> None:
        if is_gated != (uid in self._gated):
            (self._gated.add if is_gated else self._gated.remove)(uid)
            metrics.PENDING.labels("gated").set(len(self._gated))

    def _forget(self, pod: Pod) -> None:
        uid = pod.metadata.uid
        self._queue.remove(uid)
        self._preemptor.forget(uid)
        self._count_gated(uid, is_gated=False)
        if self._table.home_of(uid) is not None:
            self._table.remove_pod(uid)
            self._retry_unschedulable("AssignedPodDelete")

    def _retry_unschedulable(self, event: str, *, only_related: bool = False) -> None:
        self._queue.retry_unschedulable(event, only_related=only_related)
        self._wake.set()

    # -- scheduling loop ---------------------------------------------------------------------------------------------

    async def _schedule(self, since_revision: int) -> None:
        await self._caches.wait_for(since_revision)
        binds: set[asyncio.Task[None]] = set()
        self.is_working = True
        try:
            async with TaskGroup() as group:
                group.create_task(self._preemptor.run())
                while True:
                    next_due_s = self._queue.flush()
                    batch = self._queue.take(self._batch_size)
                    if not batch:
                        self._wake.clear()
                        await wait_event(self._wake, self._clock, _IDLE_S if next_due_s is None else next_due_s)
                        continue
                    while len(binds) >= _BINDS_IN_FLIGHT_MAX:
                        await asyncio.wait(binds, return_when=asyncio.FIRST_COMPLETED)
                        binds = {b for b in binds if not b.done()}
                    await self._moving.refresh()
                    binds.add(group.create_task(self._place(batch)))
                    await asyncio.sleep(0)  # let the new task make its plan, and then let other tasks run
        finally:
            self.is_working = False
            self._queue.put_back_now()

    async def _place(self, batch: Sequence[QueuedPod]) -> None:
        """Plan a batch of pods, bind those that fit a node, and report why the others do not."""
        started = self._clock.monotonic()
        by_uid = {q.candidate.facts.uid: q for q in batch}
        candidates, refused = await self._admit(by_uid)
        nominated = self._preemptor.nominated()
        # A pod may have been deleted or bound while its batch waited.
        candidates = [one for one in candidates if one.facts.uid in self._queue and not self._puts_off(one)]
        decided = plan(
            self._table.snapshot(), candidates, self._rand, self._strategy, nominated, self._marks, self._moving.names
        )
        for candidate in candidates:
            self._marks.went_well(mark_of(candidate))
        metrics.ALGORITHM.observe(self._clock.monotonic() - started)
        for placement in decided.placements:
            self._table.assume(placement.candidate.facts, placement.node_name)
        failures = (*decided.failures, *refused)
        for failure in failures:
            self._put_back(failure.candidate.facts.uid)
        try:
            held = await self._claims.hold(decided.placements)
            ready = []
            for placement in decided.placements:
                uid = placement.candidate.facts.uid
                if uid not in held:
                    ready.append(placement)
                elif self._table.is_down(placement.node_name):  # a change of the node triggers a retry
                    self._queue.put_back_unschedulable(uid)
                else:  # the pod keeps its assumed place until then
                    self._queue.put_back_waiting(uid)
            await self._bind(ready, by_uid, started)
            for _ in failures:
                self._observe("unschedulable", started)
            # Write these together, so that they share a log entry. Controllers that list all pods of an owner
            # then also reconcile only once.
            explained = await asyncio.gather(*map(self._explain, failures), return_exceptions=True)
            for result in explained:
                if isinstance(result, BaseException):
                    raise result
            for failure in decided.failures:
                # No pod is evicted for a move, or because of a suspicion.
                is_move = MOVES_TO in failure.candidate.pod.metadata.annotations
                if not is_move and not self._lost.has_any_of(failure.candidate.facts.group.controller_uid):
                    self._preemptor.want(failure.candidate)
        except (FencedError, NotLeadingError) as error:
            log.info("scheduling stopped reason=%s", error)  # the term is about to end
        finally:
            self._wake.set()

    def _puts_off(self, candidate: Candidate) -> bool:
        """Leave a quarantined pod pending. Returns whether the pod is quarantined."""
        if not self._marks.wait_s(mark_of(candidate)):
            return False
        self._queue.put_back_unschedulable(candidate.facts.uid)
        return True

    async def _admit(self, by_uid: dict[str, QueuedPod]) -> tuple[list[Candidate], list[Failure]]:
        """Restrict pods to the nodes that their claims allow, and return the pods for which no node is possible. If the
        claims of a pod cannot be read now, the pod is retried."""
        candidates, refused = await self._claims.admit(queued.candidate for queued in by_uid.values())
        told = {one.facts.uid for one in (*candidates, *(failure.candidate for failure in refused))}
        for uid in by_uid.keys() - told:
            self._queue.put_back_failed(uid)
        for candidate in candidates:
            if claims_of(candidate.pod):  # the pod may have kept its assumed place while its volume was created
                self._table.remove_pod(candidate.facts.uid)
        return candidates, refused

    def _pending_pod(self, uid: str) -> Candidate | None:
        """The pod as it was last planned, including the constraints of its volumes. Room on other nodes would not help
        it."""
        candidate = self._queue.candidate(uid)
        return None if candidate is None else self._claims.tied(candidate)

    def _put_back(self, uid: str) -> None:
        """Put back a pod that fitted no node. If the pod itself occupies a place because of a bind with an unknown
        outcome, release that place and retry the pod."""
        if self._table.home_of(uid) is not None:
            self._table.remove_pod(uid)
            self._queue.put_back_failed(uid)
        else:
            self._queue.put_back_unschedulable(uid)

    async def _bind(self, placements: Sequence[Placement], queued: dict[str, QueuedPod], started: float) -> None:
        if not placements:
            return
        bindings = [_binding(p) for p in placements]
        failpoints.hit("bind.before")
        bound: set[str] = set()
        unknown = False
        sent_s = self._clock.monotonic()
        try:
            results = await self._client.bind(bindings)
            for placement, result in zip(placements, results, strict=True):
                uid = placement.candidate.facts.uid
                if result.bound:
                    bound.add(uid)
                    self._bound(placement, queued[uid], started)
                else:
                    log.info("pod not bound pod=%s reason=%s", queue_key(placement.candidate.pod), result.reason)
        except ApiError as error:
            if isinstance(error, FencedError):
                raise
            unknown = error.unknown_outcome
            log.info("pods not bound pods=%d code=%s reason=%s", len(placements), error.code.name, error)
        finally:
            self._adapt_batches(self._clock.monotonic() - sent_s)
            for placement in placements:
                uid = placement.candidate.facts.uid
                if uid not in bound and uid in self._queue:
                    # As far as known, the pod is not bound. If it is bound after all, its
                    # event removes it from the queue.
                    if not unknown:
                        self._table.remove_pod(uid)
                        self._retry_unschedulable("AssignedPodDelete")
                    self._queue.put_back_failed(uid)
                    self._observe("error", started)

    def _adapt_batches(self, took_s: float) -> None:
        if took_s > _SLOW_BIND_S:
            self._batch_size = max(_BATCH_MIN, self._batch_size // 2)
        else:
            self._batch_size = min(BATCH_MAX, self._batch_size + _BATCH_MIN)

    def _bound(self, placement: Placement, queued: QueuedPod, started: float) -> None:
        pod = placement.candidate.pod
        self._queue.remove(placement.candidate.facts.uid)
        self._observe("scheduled", started)
        metrics.SLI_DURATION.labels(_attempts(queued.attempts)).observe(self._clock.monotonic() - queued.arrived_s)
        self._events.event(
            pod, "Normal", "Scheduled", f"Successfully assigned {queue_key(pod)} to {placement.node_name}"
        )

    def _observe(self, result: str, started: float) -> None:
        self._attempts[result].inc()
        self._durations[result].observe(self._clock.monotonic() - started)

    async def _explain(self, failure: Failure) -> None:
        """Report why a pod does not fit, in an Event and in its PodScheduled condition. The condition is written only
        if it changes."""
        pod = failure.candidate.pod
        self._events.event(pod, "Warning", "FailedScheduling", failure.message)
        present = next((c for c in pod.status.conditions if c.type == "PodScheduled"), None)
        wanted = "False", failure.message, pod.metadata.generation
        if present is not None and (present.status, present.message, present.observedGeneration) == wanted:
            return
        changed = Pod()
        changed.CopyFrom(pod)
        now_s = self._clock.wall_ms() // 1000
        condition = set_condition(changed.status, "PodScheduled", "False", "Unschedulable", failure.message, now_s)
        condition.observedGeneration = pod.metadata.generation
        try:
            await self._client.update_status(changed)
        except (ConflictError, NotFoundError) as error:
            log.debug("pod condition not written pod=%s reason=%s", queue_key(pod), error)
            self._queue.retry_after_back_off(pod.metadata.uid)
        except ApiError as error:
            if isinstance(error, FencedError):
                raise
            log.info("pod condition not written pod=%s code=%s reason=%s", queue_key(pod), error.code.name, error)
            if isinstance(error, UnavailableError):
                self._queue.retry_after_back_off(pod.metadata.uid)


def _attempts(count: int) -> str:
    """The metric label for a number of attempts. Numbers above 15 share the label "16+", to limit the number of
    series."""
    return str(count) if count < 16 else "16+"


def _binding(placement: Placement) -> api_pb2.Binding:
    meta = placement.candidate.pod.metadata
    return api_pb2.Binding(
        namespace=meta.namespace,
        name=meta.name,
        uid=meta.uid,
        node_name=placement.node_name,
        resource_version=meta.resourceVersion,
    )


def _needs_the_same(old: Pod, new: Pod) -> bool:
    """Whether two states of a pending pod allow the same nodes."""
    return old.spec == new.spec and old.metadata.annotations.get(MOVES_TO) == new.metadata.annotations.get(MOVES_TO)


def _counts_alike(old: Pod, new: Pod) -> bool:
    """Whether two states of a pod are equivalent for other pods, apart from the node of this pod."""
    going = old.metadata.HasField("deletionTimestamp"), new.metadata.HasField("deletionTimestamp")
    return going[0] == going[1] and old.metadata.labels == new.metadata.labels
