"""Make room for pods that fit nowhere, by evicting pods of lower priority. ``preemption`` makes the decisions.

One pod is handled at a time, so that two pods never rely on the same room. The pod is *nominated* for a node at once.
The room there is reserved for it while the victims terminate, and nothing else is evicted for it until then. The
nomination is also stored in the pod's status, where a new leader finds it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from controlplane.base.clock import Clock, wait_event
from controlplane.base.event_loop.cooperative import CooperativeLoop
from controlplane.base.rand import Rand
from controlplane.client.caches import Caches, EventSink
from controlplane.client.fenced import FencedClient, NotLeadingError
from controlplane.client.interface import ApiError, ConflictError, FencedError, NotFoundError, UnavailableError
from controlplane.kube.encoding.messages import as_message
from controlplane.kube.kinds import info_of
from controlplane.kube.objects import MIRROR_ANNOTATION, queue_key
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.k8s.policy_v1_pb2 import PodDisruptionBudget
from controlplane.pb.quarterdeck.v1.api_pb2 import Disruption, Unstructured
from controlplane.scheduler import metrics
from controlplane.scheduler.plan import Candidate
from controlplane.scheduler.plugins.node_state import trust_suspects
from controlplane.scheduler.preemption import DisruptionBudgets, Occupant, Preemption, PreemptionSearch
from controlplane.scheduler.snapshot import PodFacts
from controlplane.scheduler.table import NodeTable

__all__ = ["Preemptor"]

log = logging.getLogger("quarterdeck.scheduler")

#: Number of nodes to check before other tasks may run. This takes a few milliseconds, as long as a
#: detailed search of one full node.
_NODES_A_TURN = 500
#: The search stops after this many nodes where preemption helps, and takes the best of them.
_OPTIONS_MAX = 100
#: Delay after an unsuccessful search or a refused eviction, and while a suspect node may soon serve again. Pods that
#: fit nowhere are also retried whenever another pod ends.
_REST_S = 5.0
#: After a long search, the delay is this many times its duration, up to a minute. A search may take seconds
#: if a thousand nodes are full.
_REST_TIMES = 10
_REST_MAX_S = 60.0
#: Number of attempts to write a status that other writers change at the same time.
_TRIES = 5

#: Equal for pods that the same preemption would help. The first item is the priority.
_Alike = tuple[int, tuple[object, ...]]


@dataclass(slots=True)
class _Nomination:
    facts: PodFacts
    node_name: str
    #: Uids of the pods that were evicted for it in this term. Victims of earlier terms are recognized
    #: by their deletion timestamp.
    victims: set[str]
    #: Whether this term has stored the nomination and has evicted all victims.
    is_complete: bool = False


class Preemptor:
    """Evict pods for pending pods of higher priority.

    Args:
        pending: returns the last known state of the pod with a uid, while the pod waits for a node.
        retry: called when pods may fit without further evictions.
        name: the ``schedulerName`` of the pods to handle.
    """

    def __init__(
        self,
        client: FencedClient,
        caches: Caches,
        table: NodeTable,
        *,
        pending: Callable[[str], Candidate | None],
        retry: Callable[[], None],
        events: EventSink,
        clock: Clock,
        rand: Rand,
        name: str,
    ) -> None:
        self._client = client
        self._pods = caches.of(Pod)
        self._budgets = DisruptionBudgets()
        self._table = table
        self._pending = pending
        self._retry = retry
        self._events = events
        self._clock = clock
        self._rand = rand
        self._name = name
        self._nominations: dict[str, _Nomination] = {}
        #: Pods that need preemption, by uid, grouped by the preemption that would help them.
        self._waiting: dict[_Alike, dict[str, Candidate]] = {}
        #: Kinds of pods that could not be helped → time before which there is no new search for them.
        self._in_vain: dict[_Alike, float] = {}
        #: Whether the last search has met a pod that cannot be evicted until it is bound.
        self._has_met_assumed = False
        self._wake = asyncio.Event()
        self._is_working = False
        caches.of(info_of(PodDisruptionBudget).as_type).on_change(self._budget_changed)

    # -- interface for the scheduler --------------------------------------------------------------------------------

    def nominated(self) -> Mapping[str, tuple[PodFacts, str]]:
        """Pending pods with reserved room, by uid, and the node of that room."""
        return {
            uid: (one.facts, one.node_name)
            for uid, one in self._nominations.items()
            if self._table.home_of(uid) is None  # otherwise the pod already counts on its node
        }

    def want(self, candidate: Candidate) -> None:
        """Request preemption for a pod that fits no node. ``candidate`` is the pod as it was planned. Its node affinity
        may include constraints of its volumes that the pod object does not have."""
        uid = candidate.facts.uid
        # A nominated pod is always accepted, because its nomination must be withdrawn if preemption can no longer help.
        helps = uid in self._nominations or self._table.has_lower(candidate.facts.priority)
        if helps and candidate.pod.spec.preemptionPolicy != "Never":
            self._waiting.setdefault(_alike(candidate), {})[uid] = candidate
            self._wake.set()

    def heard(self, old: Pod | None, new: Candidate) -> None:
        """Handle a pending pod that is new or has changed."""
        uid, node_name = new.facts.uid, new.pod.status.nominatedNodeName
        known = self._nominations.get(uid)
        if known is not None:
            known.facts = new.facts
            if node_name and not self._is_working:
                known.node_name = node_name  # another manager decides
            if node_name or old is None or not old.status.nominatedNodeName:
                return  # the nomination is already stored, or is still being written
            self.forget(uid)  # another client removed the nomination
        elif node_name and (old is None or old.status.nominatedNodeName != node_name):
            self._nominations[uid] = _Nomination(new.facts, node_name, set())

    def forget(self, uid: str) -> None:
        """Drop the nomination of a pod, because the pod is bound, deleted, or must use another node."""
        nomination = self._nominations.pop(uid, None)
        if nomination is not None and self._table.home_of(uid) != nomination.node_name:
            self._retry()  # the room that was reserved for it is free

    def keeps_room_on(self, node_name: str) -> bool:
        """Whether room on this node is reserved for a pod that waits for evictions."""
        return any(one.node_name == node_name for one in self._nominations.values())

    def _budget_changed(self, old: Unstructured | None, new: Unstructured | None) -> None:
        if old is not None:
            self._budgets.remove(old.metadata.namespace, old.metadata.name)
        if new is not None:
            try:
                self._budgets.put(as_message(new, PodDisruptionBudget))
            except ValueError as error:  # the object was stored without the API's validation
                log.warning("event=unusable_budget key=%s reason=%s", queue_key(new), error)

    # -- reconciliation ----------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Handle pods until this task is cancelled at the end of the term."""
        for nomination in self._nominations.values():
            nomination.victims.clear()  # some victims may not have been evicted in the last term
            nomination.is_complete = False
        self._waiting.clear()  # all pods are scheduled again
        self._in_vain.clear()
        self._is_working = True
        try:
            await self._help_all()
        finally:
            self._is_working = False

    async def _help_all(self) -> None:
        while True:
            now_s = self._clock.monotonic()
            self._in_vain = {alike: until_s for alike, until_s in self._in_vain.items() if until_s > now_s}
            due = self._waiting.keys() - self._in_vain.keys()
            if not due:
                self._wake.clear()
                rest_s = min(self._in_vain.values(), default=now_s + _REST_S) - now_s
                await wait_event(self._wake, self._clock, rest_s)
                continue
            alike = max(due, key=lambda one: one[0])
            waiting = self._waiting[alike]
            candidate = waiting.pop(next(iter(waiting)))
            if not waiting:
                del self._waiting[alike]
            try:
                await self._help(candidate)
            except (FencedError, NotLeadingError) as error:
                log.info("preemption stopped reason=%s", error)
                return  # the term ends, and this error may have replaced the cancellation
            # If thousands of pods fit by now, each iteration checks all nodes without ever waiting.
            await asyncio.sleep(0)

    async def _help(self, candidate: Candidate) -> None:
        uid = candidate.facts.uid
        if not self._in_need(candidate):
            return
        room = self._room(candidate)
        if room.is_there:
            self._retry()
            return
        if self._room(candidate, trusting=True).is_there:
            self._rest(candidate)
            self.want(candidate)
            return
        metrics.PREEMPTIONS.inc()
        started_s, self._has_met_assumed = self._clock.monotonic(), False
        node_name = self._awaited_node(candidate)
        if not node_name or self._option(room, candidate, node_name) is None:
            node_name = await self._search(candidate, room)
        # Pods may have changed during the search. From here to the nomination, no other task runs.
        if not self._in_need(candidate):
            return
        chosen = self._option(self._room(candidate), candidate, node_name) if node_name else None
        if chosen is None:
            self._rest(candidate, self._clock.monotonic() - started_s)
            if self._has_met_assumed:
                self.want(candidate)
            else:
                self._waiting.pop(_alike(candidate), None)
            if uid in self._nominations:
                await self._withdraw(uid)
            return
        outdone = [
            other
            for other, one in self._nominations.items()
            if one.node_name == node_name and one.facts.priority < candidate.facts.priority
        ]
        nomination = _Nomination(candidate.facts, node_name, {victim.metadata.uid for victim in chosen.victims})
        self._nominations[uid] = nomination
        log.info("event=preemption pod=%s node=%s victims=%d", queue_key(candidate.pod), node_name, len(chosen.victims))
        if chosen.victims:
            metrics.VICTIMS.observe(len(chosen.victims))
        # The nomination is stored first, or the next leader could evict pods on a second node.
        if not await self._nominate(uid, node_name) or not self._is_unplaced(uid):
            nomination.victims.clear()
        else:
            await asyncio.gather(
                *(self._withdraw(other) for other in outdone),
                *(self._evict(victim, candidate.pod, nomination) for victim in chosen.victims),
            )
            nomination.is_complete = len(nomination.victims) == len(chosen.victims)
        if not nomination.is_complete:
            self._rest(candidate)
            self.want(candidate)

    def _rest(self, candidate: Candidate, took_s: float = 0) -> None:
        rest_s = min(max(_REST_S, _REST_TIMES * took_s), _REST_MAX_S)
        self._in_vain[_alike(candidate)] = self._clock.monotonic() + rest_s

    def _is_unplaced(self, uid: str) -> bool:
        return self._pending(uid) is not None and self._table.home_of(uid) is None

    def _in_need(self, candidate: Candidate) -> bool:
        """Whether the pod still waits for a node, and no complete preemption makes room on a node that it can use."""
        uid = candidate.facts.uid
        if not self._is_unplaced(uid):
            return False
        node_name = self._awaited_node(candidate)
        if node_name and (self._nominations[uid].is_complete or self._table.is_down(node_name)):
            return not self._room(candidate, trusting=True).may_help_on(node_name)
        return True

    def _awaited_node(self, candidate: Candidate) -> str:
        """The pod's nominated node, if pods are terminating there for it. Otherwise an empty string."""
        nomination = self._nominations.get(candidate.facts.uid)
        if nomination is not None and self._table.takes_pods(nomination.node_name):
            for one in self._table.pods_on(nomination.node_name):
                if one.uid in nomination.victims or (one.group.going and one.priority < candidate.facts.priority):
                    return nomination.node_name
        return ""

    def _room(self, candidate: Candidate, *, trusting: bool = False) -> PreemptionSearch:
        """The current nodes, minus the room that is reserved for other pods of the same or a higher priority.

        With ``trusting``, suspect nodes count as serving.
        """
        snapshot = self._table.snapshot()
        if trusting:
            trust_suspects(snapshot)
        for uid, (facts, node_name) in self.nominated().items():
            row = snapshot.rows.get(node_name)
            if row is not None and uid != candidate.facts.uid and facts.priority >= candidate.facts.priority:
                snapshot.place(facts, row)
        return PreemptionSearch(snapshot, candidate, self._budgets, self._rand)

    async def _search(self, candidate: Candidate, room: PreemptionSearch) -> str:
        """The name of the node where preemption costs least, or an empty string if preemption helps on no node."""
        names: list[str] = []
        turns = CooperativeLoop(self._clock)
        for i, node_name in enumerate(room.node_names(), 1):
            if room.has_enough(node_name, self._table.pods_on(node_name)):
                names.append(node_name)
            if i % _NODES_A_TURN == 0:
                await turns.pause()
                room = self._room(candidate)  # with the current pods
        first = self._rand.randint(0, len(names) - 1) if names else 0
        best: Preemption | None = None
        options = 0
        for node_name in names[first:] + names[:first]:
            await turns.give()
            option = self._option(self._room(candidate), candidate, node_name)
            if option is not None:
                options += 1
                if best is None or option.cost < best.cost:
                    best = option
                if not option.victims or options == _OPTIONS_MAX:
                    break
        return best.node_name if best is not None else ""

    def _option(self, room: PreemptionSearch, candidate: Candidate, node_name: str) -> Preemption | None:
        lower = []
        for facts in self._table.pods_on(node_name):
            if facts.priority < candidate.facts.priority:
                pod = self._pods.get(facts.name, facts.group.namespace)
                # A pod that is only assumed to be on the node cannot be evicted. Neither can a static pod, because
                # deleting its object does not stop it.
                is_there = pod is not None and (pod.metadata.uid, pod.spec.nodeName) == (facts.uid, node_name)
                self._has_met_assumed |= not is_there
                if pod is not None and is_there and MIRROR_ANNOTATION not in pod.metadata.annotations:
                    lower.append(Occupant(pod, facts))
        return room.on(node_name, lower)

    # -- writes ------------------------------------------------------------------------------------------------------

    async def _evict(self, victim: Pod, preemptor: Pod, nomination: _Nomination) -> None:
        meta = victim.metadata
        said = f"{self._name}: preempting to accommodate a higher priority pod"
        disruption = Disruption(reason="PreemptionByScheduler", message=said)
        try:
            if not await self._client.discard(Pod, meta, disruption=disruption):
                return
        except ApiError as error:
            if isinstance(error, FencedError):
                raise
            log.info("pod not evicted pod=%s code=%s reason=%s", queue_key(victim), error.code.name, error)
            nomination.victims.discard(meta.uid)
            return
        why = f"Preempted by pod {preemptor.metadata.uid} on node {nomination.node_name}"
        self._events.event(victim, "Normal", "Preempted", why)

    async def _withdraw(self, uid: str) -> None:
        """Withdraw the nomination of a pod, so that it can use another node."""
        if await self._nominate(uid, ""):
            self.forget(uid)
        elif (candidate := self._pending(uid)) is not None and uid in self._nominations:
            self._nominations[uid].is_complete = False
            self._rest(candidate)
            self.want(candidate)

    async def _nominate(self, uid: str, node_name: str) -> bool:
        """Store the nominated node in the pod's status. Return False if the API is unavailable or the pod is gone.
        A refusal, such as that of a webhook, does not stop a preemption."""
        if (candidate := self._pending(uid)) is None:
            return True
        pod = candidate.pod

        def say(pod: Pod) -> None:
            if node_name:
                pod.status.nominatedNodeName = node_name
            else:
                pod.status.ClearField("nominatedNodeName")

        try:
            await self._write_status(pod, say)
        except ApiError as error:
            if isinstance(error, FencedError):
                raise
            log.info("nominated node not written pod=%s code=%s reason=%s", queue_key(pod), error.code.name, error)
            return not isinstance(error, UnavailableError | NotFoundError)
        return True

    async def _write_status(self, pod: Pod, change: Callable[[Pod], None]) -> None:
        """Update the status of a pod. This gives up after several conflicts, or if another pod has the name now."""
        uid = pod.metadata.uid
        for _ in range(_TRIES):
            changed = Pod()
            changed.CopyFrom(pod)
            change(changed)
            if changed.status == pod.status:
                return
            try:
                await self._client.update_status(changed)
                return
            except ConflictError:
                pass
            pod = await self._client.get(Pod, pod.metadata.name, namespace=pod.metadata.namespace)
            if pod.metadata.uid != uid:
                return


def _alike(candidate: Candidate) -> _Alike:
    return candidate.facts.priority, candidate.class_key
