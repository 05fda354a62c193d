"""The leading replica appoints one manager for the cluster: its own if that is healthy, otherwise another replica's.
A manager that runs without a replica comes before all of these. Warm managers, whose caches are filled, go first.

An appointment is a write of the key :data:`MANAGER_KEY`. Every write of the appointed manager compares the revisions of
this key and of the leader key. A manager may hang and continue later. If another manager was appointed in the meantime,
or another replica leads, the writes of the old manager are refused.

If two appointed managers in a row hang, crash or run out of memory while they work on the same object, the object is
quarantined. Managers then rarely work on it, and continue with all others. The key :data:`QUARANTINE_KEY` contains the
list, so that the next leader knows it.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final, TypeGuard

from prometheus_client import Gauge

from controlplane.api.replica_group import ReplicaGroup
from controlplane.api.stored.objects import fence_revisions, fenced, mod_compare, put_op
from controlplane.base.clock import Clock, until_tick_s, wait_event
from controlplane.base.errors import StatusError
from controlplane.base.host.capacity import slow_step_s
from controlplane.base.rand import Rand
from controlplane.base.timing.patience import Patience, within
from controlplane.client.fence import WAITED_OUT
from controlplane.client.fenced import MANAGER_KEY
from controlplane.pb.etcd import rpc_pb2
from controlplane.pb.quarterdeck.internal.v1 import manager_pb2
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.replica.manager_link import ManagerLink
from controlplane.replica.manager_process import ManagerProcess
from controlplane.replica.quarantine_decide import Quarantine
from controlplane.replica.remote_managers import RemoteManagers
from controlplane.store.kv import KVStore

__all__ = ["MANAGER_KEY", "Appointer"]

log = logging.getLogger("quarterdeck.manager")

QUARANTINE_KEY: Final = b"/quarterdeck/quarantine"
CHANNEL: Final = "manager"
_LOOK_S: Final = 0.1
#: How often the appointed manager is checked. Checking another replica's manager takes a round trip. The end of a
#: manager is noticed at once.
_LOOK_LOCAL_S: Final = 0.25
_LOOK_REMOTE_S: Final = 0.5
#: How often the keys of the manager's fence are checked.
_CHECK_KEYS_S: Final = 1.0
#: The usual and the longest time limit of a call to another replica.
_CALL_S: Final = 0.7
_CALL_S_MAX: Final = 15.0
#: A manager is replaced if its replica misses that limit this often in a row, or at once if the link breaks.
_MISSES_MAX: Final = 2
#: The link's own limit for such a call. It also runs while this replica is late, so it is far longer.
_ANSWER_MS_MAX: Final = 120_000
_RETRY_S: Final = 0.05
#: A replica that no longer leads learns this within this time.
_REFUSED_S: Final = 1.0

_QUARANTINED: Final = Gauge(
    "quarterdeck_quarantined_object",
    "1 for each object that is quarantined because controllers failed on it. Shown by the leader.",
    ["object"],
)

_State = ManagerLink | manager_pb2.ManagerState


class Appointer:
    """Appoints a manager while this replica leads. While another replica leads, passes the leader's appointments on to
    this replica's manager.

    Args:
        quarantined: notifies users that an object was quarantined.
    """

    def __init__(
        self,
        manager: ManagerProcess,
        group: ReplicaGroup,
        kv: KVStore,
        *,
        remote: RemoteManagers,
        name: str,
        quarantined: Callable[[str], Awaitable[None]],
        clock: Clock,
        rand: Rand,
    ) -> None:
        self._manager = manager
        self._remote = remote
        self._group = group
        self._kv = kv
        self._name = name
        self._clock = clock
        self._rand = rand
        self._tell_quarantined = quarantined
        self._quarantine = Quarantine()
        self._patience = Patience(longest_s=_CALL_S_MAX)
        group.serve(CHANNEL, self._answer)

    async def run(self, leader: api_pb2.Fence) -> None:
        """Keep a healthy manager appointed. Return shortly after the store has refused the leader's requests. If this
        replica still leads then, the leader key was replaced, and the work for the term must start again.

        Args:
            leader: the fence of the term.
        """
        self._manager.start_now()
        try:
            with self._remote.accepting_reports():
                self._quarantine = await self._read_quarantine()
                while True:
                    await self._appoint_one(leader)
        except StatusError as error:
            log.warning("event=appointing_ended reason=%s", error.message)
            await self._clock.sleep(_REFUSED_S)
        finally:
            self._manager.appoint(None)
            _QUARANTINED.clear()

    async def _appoint_one(self, leader: api_pb2.Fence) -> None:
        """Appoint a manager, and return when another appointment is needed."""
        name = await self._find_healthy()
        appointment = await self._write(name, leader)
        log.info("event=manager_appointed replica=%s id=%s", name, appointment.id)
        if not await self._deliver(name, appointment):
            return
        answers = await self._watch(name, appointment, leader)
        ended_on = await self._ended_on(name, appointment.id) if answers else ""
        log.warning("event=manager_lost replica=%s id=%s object=%s", name, appointment.id, ended_on)
        await self._set_quarantine(self._quarantine.after_end(ended_on), leader)

    @property
    def quarantined(self) -> Sequence[str]:
        """The objects that are quarantined, while this replica leads."""
        return self._quarantine.objects

    async def _ended_on(self, name: str, appointment_id: str) -> str:
        """Return the object on which a manager hung, crashed or ran out of memory. Empty if there was no such
        object.
        """
        state = await self._state_of(name)
        return state.ended_on if state is not None and state.ended_in == appointment_id else ""

    async def _read_quarantine(self) -> Quarantine:
        found = await self._kv.range(rpc_pb2.RangeRequest(key=QUARANTINE_KEY))
        try:
            quarantine = Quarantine.of(found.kvs[0].value) if found.kvs else Quarantine()
        except ValueError as error:
            log.error("event=quarantine_unreadable reason=%s", error)
            quarantine = Quarantine()
        self._show(quarantine)
        return quarantine

    async def _set_quarantine(self, quarantine: Quarantine, leader: api_pb2.Fence) -> None:
        before, self._quarantine = self._quarantine, quarantine
        if before == quarantine:
            return
        self._show(quarantine)
        await self._put(QUARANTINE_KEY, quarantine.to_bytes(), leader)
        for name in sorted(set(quarantine.objects) - set(before.objects)):
            log.error("event=quarantined object=%s reason=two managers in a row ended while they worked on it", name)
            await self._tell_quarantined(name)

    def _show(self, quarantine: Quarantine) -> None:
        _QUARANTINED.clear()
        for name in quarantine.objects:
            _QUARANTINED.labels(name).set(1)

    async def _find_healthy(self) -> str:
        """Wait for a manager that can take an appointment, and return its name or the name of its replica."""
        while True:
            near: dict[str, ManagerLink] = {**self._remote.healthy(), self._name: self._manager}
            healthy = [name for name, link in near.items() if link.healthy]
            if warm := [name for name in healthy if near[name].warm]:
                return warm[0]
            other, is_warm = await self._best_of_others()
            if other and (is_warm or not healthy):
                return other
            if healthy:
                return healthy[0]
            self._manager.start_now()
            await self._clock.sleep(_LOOK_S)

    async def _best_of_others(self) -> tuple[str, bool]:
        """Return another replica with a healthy manager (empty if there is none), and whether its caches are filled.
        The first such answer is enough, because a dead replica would delay the appointment."""
        others = [m.name for m in self._group.status().members if m.name not in ("", self._name)]
        asked = {asyncio.create_task(self._ask(name, manager_pb2.ManagerRequest(), 1)): name for name in others}
        try:
            while True:
                states = {name: task.result() for task, name in asked.items() if task.done()}
                healthy = {name: state for name, state in states.items() if state is not None and state.healthy}
                if warm := [name for name, state in healthy.items() if state.warm]:
                    return warm[0], True
                if len(states) == len(asked):
                    return next(iter(healthy), ""), False
                await asyncio.wait([task for task in asked if not task.done()], return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in asked:
                task.cancel()

    async def _write(self, name: str, leader: api_pb2.Fence) -> manager_pb2.Appointment:
        appointment_id = self._rand.token(8).hex()
        value = json.dumps({"version": 1, "manager": name, "id": appointment_id}).encode()
        revision = await self._put(MANAGER_KEY, value, leader)
        fence = api_pb2.Fence(key=MANAGER_KEY, mod_revision=revision, also=leader)
        return manager_pb2.Appointment(id=appointment_id, fence=fence, quarantined=self._quarantine.objects)

    async def _put(self, key: bytes, value: bytes, leader: api_pb2.Fence) -> int:
        """Write a key as the leader, and return the revision. If the outcome of an attempt is unknown, write again,
        which gives a later revision."""
        compare, write = [mod_compare(leader.key, leader.mod_revision)], [put_op(key, value)]
        told = ""
        while True:
            try:
                written = await self._kv.txn(rpc_pb2.TxnRequest(compare=compare, success=write))
            except StatusError as error:
                if error.code not in WAITED_OUT:
                    raise
                if error.message != told:  # a full store refuses until space is freed, so log this only once
                    log.warning("event=not_written key=%s reason=%s", key.decode(), error.message)
                    told = error.message
                await self._clock.sleep(_RETRY_S)
                continue
            if not written.succeeded:
                raise fenced(leader)
            return written.header.revision

    async def _deliver(self, name: str, appointment: manager_pb2.Appointment) -> bool:
        links = self._links()
        for other, link in links.items():
            # The other managers may have been suspended, and continue later.
            link.appoint(appointment if other == name else None)
        if name in links:
            return True
        state = await self._ask(name, manager_pb2.ManagerRequest(appointment=appointment))
        return state is not None and state.appointment == appointment.id

    def _links(self) -> dict[str, ManagerLink]:
        """The managers that report to this replica, by name."""
        return {self._name: self._manager, **self._remote.healthy()}

    async def _watch(self, name: str, appointment: manager_pb2.Appointment, leader: api_pb2.Fence) -> bool:
        """Return when the manager no longer works under this appointment, cannot write, or must give way. The result
        is False if its replica does not answer."""
        checked_s = self._clock.monotonic()
        while True:
            state = await self._next_state(name, appointment.id)
            if not _works(state, appointment.id):
                return state is not None
            remote = self._remote.healthy()
            if name not in remote and any(link.warm for link in remote.values()):
                return True
            await self._note_recovered(state.recovered, leader)
            if self._clock.monotonic() - checked_s >= _CHECK_KEYS_S:
                if await self._is_broken(appointment.fence):
                    return True
                checked_s = self._clock.monotonic()

    async def _next_state(self, name: str, appointment_id: str) -> _State | None:
        """Return the state of the appointed manager after a pause, or as soon as the manager is lost."""
        link = self._links().get(name)
        if link is not None:
            await wait_event(link.lost, self._clock, until_tick_s(self._clock, _LOOK_LOCAL_S))
            return await self._state_of(name)
        due_s = self._clock.monotonic() + _LOOK_REMOTE_S
        state = await self._ask(name, manager_pb2.ManagerRequest(wait_ms=int(_LOOK_REMOTE_S * 1000)))
        if _works(state, appointment_id) and (left_s := due_s - self._clock.monotonic()) > 0:
            await self._clock.sleep(left_s)  # an early answer must not cause a busy loop
        return state

    async def _is_broken(self, fence: api_pb2.Fence) -> bool:
        """Whether a user or a restore has changed a key of this fence. A manager without work would not notice the
        change."""

        async def revision_of(key: bytes, *, serializable: bool) -> int:
            found = await self._kv.range(rpc_pb2.RangeRequest(key=key, keys_only=True, serializable=serializable))
            return found.kvs[0].mod_revision if found.kvs else -1

        try:
            for key, revision in fence_revisions(fence).items():
                # Only a difference is confirmed with the other replicas, because that wakes them up.
                differs_here = await revision_of(key, serializable=True) != revision
                if differs_here and await revision_of(key, serializable=False) != revision:
                    log.warning("event=fence_changed key=%s", key.decode())
                    return True
        except StatusError as error:
            log.info("event=fence_not_checked reason=%s", error.message)
        return False

    async def _note_recovered(self, names: Iterable[str], leader: api_pb2.Fence) -> None:
        if names and self._quarantine.objects:
            await self._set_quarantine(self._quarantine.after_recovery(names), leader)

    async def _state_of(self, name: str) -> _State | None:
        return self._links().get(name) or await self._ask(name, manager_pb2.ManagerRequest())

    async def _ask(
        self, name: str, request: manager_pb2.ManagerRequest, misses_max: int = _MISSES_MAX
    ) -> manager_pb2.ManagerState | None:
        """Ask another replica for the state of its manager. Return None if the replica does not answer, or if its
        release has no managers."""
        if all(member.name != name for member in self._group.status().members):
            return None  # a manager without a replica, which has stopped reporting
        began_s = self._clock.monotonic()
        wait_s = request.wait_ms / 1000
        self._patience.answered(slow_step_s(began_s), began_s)
        # A missed limit does not end the call, because a second one would only wait behind it.
        limit_s = wait_s + misses_max * self._patience.limit_s(_CALL_S, began_s)
        call = self._group.call(name, CHANNEL, request.SerializeToString(), timeout_ms=_ANSWER_MS_MAX)
        try:
            answer = await within(self._clock, limit_s, call)
        except StatusError, TimeoutError:
            return None
        now_s = self._clock.monotonic()
        self._patience.answered(min(now_s - began_s, limit_s) - wait_s, now_s)
        return manager_pb2.ManagerState.FromString(answer)

    async def _answer(self, _peer: str, payload: bytes) -> bytes:
        request = manager_pb2.ManagerRequest.FromString(payload)
        if request.HasField("appointment") and self._manager.healthy:
            self._manager.appoint(request.appointment)
        if request.wait_ms and self._manager.appointment:
            await wait_event(self._manager.lost, self._clock, min(request.wait_ms / 1000, _LOOK_REMOTE_S))
        return manager_pb2.ManagerState(
            healthy=self._manager.healthy,
            warm=self._manager.warm,
            appointment=self._manager.appointment,
            ended_on=self._manager.ended_on,
            ended_in=self._manager.ended_in,
            recovered=self._manager.recovered,
        ).SerializeToString()  # fmt: skip


def _works(state: _State | None, appointment_id: str) -> TypeGuard[_State]:
    return state is not None and state.healthy and state.appointment == appointment_id
