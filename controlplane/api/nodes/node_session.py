"""One node session, from the welcome to the end.

Reading from the agent never waits for the store, because a separate task stores the statuses. Writing sends only the
newest state: one heartbeat acknowledgement, the changes of the assignments, and the acknowledgements of statuses.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

from controlplane.api.admission.pod_account import without_token_volumes
from controlplane.api.nodes import metrics_sessions as metrics
from controlplane.api.nodes.assignments import AssignmentLog
from controlplane.api.nodes.node_registration import has_unapplied_capacity, labels_of
from controlplane.api.nodes.pod_status import PodStatusWriter
from controlplane.base.clock import Clock, run_until_first, wait_event
from controlplane.base.errors import Code, StatusError
from controlplane.base.security.revocations import Revocations
from controlplane.kube.calls import ResourceCalls
from controlplane.kube.errors import NotFoundError, UnavailableError
from controlplane.kube.objects import STOPPED_ANNOTATION
from controlplane.pb.k8s.core_v1_pb2 import Node, NodeCondition, Pod
from controlplane.pb.quarterdeck.v1 import api_pb2, node_pb2

__all__ = ["STATUS_BATCHES_MAX", "NodeSession", "Send"]

log = logging.getLogger("quarterdeck.sessions")

#: Maximum number of status batches of one agent that wait for their acknowledgement. This is enough, because agents
#: keep the reports that are not acknowledged yet.
STATUS_BATCHES_MAX: Final = 256
#: Maximum length of the agent's explanation why the node is not ready.
_NOT_READY_CHARS_MAX: Final = 1024
_LIST_RETRY_S: Final = 0.1
_GOODBYE_DRAIN_S: Final = 5.0

Send = Callable[[node_pb2.ReplicaMessage], Awaitable[object]]


class NodeSession:
    """The session of one agent on this replica. ``pods_cached`` returns when the replica's pod cache is filled.
    ``slack_s`` returns the time by which agents shall extend the interval of their heartbeats."""

    def __init__(
        self,
        hello: node_pb2.Hello,
        *,
        api: ResourceCalls,
        statuses: PodStatusWriter,
        clock: Clock,
        pods_cached: Callable[[], Awaitable[None]],
        on_ready: Callable[[], None] = lambda: None,
        revocations: Callable[[], Revocations] = Revocations,
        slack_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self._wanted_slack_s = slack_s
        #: The time by which this agent extends that interval.
        self.slack_s = 0.0
        self._revocations = revocations
        self._sent_revocations = Revocations()
        self.node_name = hello.node_name
        self.boot_id = hello.boot_id
        #: An agent that adapts its heartbeats also follows a view.
        self.expects_view = hello.adapts_heartbeats
        self.chooses_replica = hello.chooses_replica
        self._contact = node_pb2.HeartbeatAck.REACHES_LEADER
        self._hello = hello
        #: Why the node cannot run pods now; empty if it can. ``on_ready`` is called after each change.
        self.not_ready = hello.not_ready[:_NOT_READY_CHARS_MAX]
        self._on_ready = on_ready
        self._status_outdated = asyncio.Event()
        self._labels = labels_of(hello.node).keys()
        self._projected_volumes = hello.projected_volumes
        #: Time of the last message, on this replica's monotonic clock.
        self.last_heard_s = clock.monotonic()
        #: The agent's goodbye, if it has sent one.
        self.goodbye: node_pb2.Goodbye | None = None
        #: Set when this replica ends the session for its own reasons. Then the end does not indicate a problem of the
        #: node.
        self.sent_away = False
        self._api = api
        self._statuses = statuses
        self._pods_cached = pods_cached
        self._clock = clock
        self._assignments = AssignmentLog()
        self._full: node_pb2.Assignments | None = None
        #: The next welcome to send, and the last one that was sent.
        self._welcome: node_pb2.Welcome | None = None
        self._welcomed: node_pb2.Welcome | None = None
        self._renewal = asyncio.Event()
        self._unregistered = False
        #: Whether the Node counts as stopped. The goodbye of an earlier agent may be stored after this registration.
        self._marked_stopped = False
        self._batches: deque[node_pb2.StatusBatch] = deque()
        self._batches_changed = asyncio.Event()
        self._batches_stored = asyncio.Event()
        self._batches_stored.set()
        self._heartbeat: int | None = None
        self._acks: deque[node_pb2.StatusAck] = deque()
        self._to_send = asyncio.Event()
        self._closed = asyncio.Event()
        self._close_error: StatusError | None = None

    @property
    def is_welcomed(self) -> bool:
        """Whether the agent may send heartbeats. Until then, its silence is the replica's fault."""
        return self._welcomed is not None

    def pod_changed(self, old: Pod | None, new: Pod | None) -> None:
        """Handle a change of one of this node's pods in the replica's pod cache."""
        if self._assignments.changed(old, new):
            self._to_send.set()

    def reporting(self, pod: Pod, phase: str | None) -> None:
        """Note that a report of the agent is about to be written, so that it is not sent back."""
        self._assignments.reporting(pod, phase)

    def tell_contact(self, contact: node_pb2.HeartbeatAck.LeaderContact.ValueType) -> None:
        """Tell the agent whether this replica reaches a leader. An agent that chooses its replica is told at once."""
        if self.chooses_replica and contact != self._contact:
            self._heartbeat = self._heartbeat or 0
            self._to_send.set()
        self._contact = contact

    def close(self, error: StatusError) -> None:
        """End the stream with this error."""
        if self._close_error is None:
            self._close_error = error
            self._closed.set()

    async def closed(self) -> None:
        """Wait for :meth:`close`, and raise its error."""
        await self._closed.wait()
        if self._close_error is not None:
            raise self._close_error

    def renew(self) -> None:
        """Start again after the state was replaced. The node is registered again. The agent gets a new welcome and its
        full list of pods, and reports the statuses again that differ from it."""
        self._assignments = AssignmentLog()
        self._full = None
        self._hello.assignments_digest = b""
        self._renewal.set()

    def replicas_changed(self, endpoints: Sequence[str]) -> None:
        """Send a new welcome with the current replicas. An agent that knew only the first ones could not reconnect
        after all of those were replaced."""
        if (last := self._welcome or self._welcomed) is not None:
            self._welcome = node_pb2.Welcome()
            self._welcome.CopyFrom(last)
            self._welcome.endpoints[:] = endpoints
            self._to_send.set()

    def node_changed(self, node: Node | None) -> None:
        """Handle a change of the Node object (None: it was deleted). If the object or labels of the agent are missing,
        the session is renewed as in :meth:`renew` at the next message of the agent. An agent that is dead sends none,
        so its Node is not created again. A change of the extended resources is applied at once."""
        self._unregistered = node is None or not self._labels <= node.metadata.labels.keys()
        self._marked_stopped = node is not None and STOPPED_ANNOTATION in node.metadata.annotations
        if node is not None and has_unapplied_capacity(node):
            self._status_outdated.set()

    async def run(
        self,
        welcome: Callable[[], Awaitable[node_pb2.Welcome]],
        requests: AsyncIterator[node_pb2.AgentMessage],
        send: Send,
    ) -> None:
        """Run the session until the agent ends the stream. ``welcome`` registers the node. Raises StatusError, or the
        error that :meth:`close` was called with."""
        self._welcomed = await welcome()
        self.last_heard_s = self._clock.monotonic()
        self._on_ready()  # the agent closes its former session now
        await send(node_pb2.ReplicaMessage(welcome=self._welcomed))

        async def converse() -> None:
            await run_until_first(
                self._read(requests), self._write(send), self._list(welcome), self._register_again(welcome)
            )
            if self.goodbye is not None:
                await self._mark_stopped()  # only now, because a registration would remove the mark
                await wait_event(self._batches_stored, self._clock, _GOODBYE_DRAIN_S)
                await self._send_acks(send)

        await run_until_first(converse(), self._store())

    async def _read(self, requests: AsyncIterator[node_pb2.AgentMessage]) -> None:
        async for message in requests:
            self.last_heard_s = self._clock.monotonic()
            if self._unregistered and message.WhichOneof("message") != "goodbye":
                self._unregistered = False
                log.warning("event=node_registered_again node=%s: its object or labels of it were gone", self.node_name)
                self.renew()
            match message.WhichOneof("message"):
                case "heartbeat":
                    self._heartbeat = message.heartbeat.sequence
                    self._note_pressures(message.heartbeat.pressures)
                    self._note_network_problem(message.heartbeat.network_problem)
                    self._note_not_ready(message.heartbeat.not_ready[:_NOT_READY_CHARS_MAX])
                    if self._marked_stopped:
                        self._status_outdated.set()
                    self._to_send.set()
                case "statuses":
                    self._accept(message.statuses)
                case "goodbye":
                    self.goodbye = message.goodbye
                    return
                case other:
                    raise StatusError(
                        Code.INVALID_ARGUMENT,
                        f"after the hello, a node session accepts only heartbeat, statuses and goodbye, not {other}",
                    )

    async def _mark_stopped(self) -> None:
        """Record that the stop was planned, so that the node's volumes do not fail over, whichever replica leads.
        After an error, the goodbye is not confirmed, and the agent repeats it at another replica."""
        patch = json.dumps({"metadata": {"annotations": {STOPPED_ANNOTATION: "true"}}}).encode()
        merge = api_pb2.PatchRequest.MERGE
        with suppress(NotFoundError):
            await self._api.patch(api_pb2.PatchRequest(resource="nodes", name=self.node_name, type=merge, patch=patch))

    def _note_pressures(self, pressures: Sequence[str]) -> None:
        """Note the current pressures, and register the node again if they have changed."""
        said = self._hello.node.status
        if [one.type for one in said.conditions] != list(pressures):
            said.ClearField("conditions")
            said.conditions.extend(NodeCondition(type=one) for one in pressures)
            self._status_outdated.set()

    def _note_network_problem(self, problem: str) -> None:
        if self._hello.network_problem != problem:
            self._hello.network_problem = problem
            self._status_outdated.set()

    def _note_not_ready(self, why: str) -> None:
        if self.not_ready != why:
            log.info("event=node_readiness node=%s not_ready=%r", self.node_name, why)
            self.not_ready = why
            self._on_ready()

    async def _register_again(self, welcome: Callable[[], Awaitable[node_pb2.Welcome]]) -> None:
        while True:
            await self._status_outdated.wait()
            self._status_outdated.clear()
            try:
                await welcome()
            except UnavailableError as error:
                log.info("registration waits node=%s reason=%s", self.node_name, error)
                self._status_outdated.set()
                await self._clock.sleep(_LIST_RETRY_S)

    def _accept(self, batch: node_pb2.StatusBatch) -> None:
        if len(self._batches) + len(self._acks) >= STATUS_BATCHES_MAX:
            raise StatusError(
                Code.RESOURCE_EXHAUSTED,
                f"{STATUS_BATCHES_MAX} status batches are pending; send more when they are acknowledged",
            )
        metrics.STATUSES.inc(len(batch.reports))
        self._batches.append(batch)
        self._batches_stored.clear()
        self._batches_changed.set()

    async def _store(self) -> None:
        while True:
            while self._batches:
                # A batch stays in the queue until it is stored, so that the limit includes it.
                refused = await self._statuses.store(self.node_name, self._batches[0].reports)
                self._acks.append(node_pb2.StatusAck(sequence=self._batches.popleft().sequence, refused=refused))
                self._to_send.set()
            self._batches_stored.set()
            self._batches_changed.clear()
            await self._batches_changed.wait()

    async def _list(self, welcome: Callable[[], Awaitable[node_pb2.Welcome]]) -> None:
        """Read the full list of assignments, and read it again after each renewal, until cancelled."""
        # A cache that is filled after this list would never report the pods that were deleted in between.
        await self._pods_cached()
        renewed: node_pb2.Welcome | None = None
        while True:
            try:
                if self._renewal.is_set():
                    renewed = await welcome()
                    self._renewal.clear()
                assignments = self._assignments
                pods, revision = await self._list_once()
            except UnavailableError as error:
                log.info("assignments wait node=%s reason=%s", self.node_name, error)
                await self._clock.sleep(_LIST_RETRY_S)
                continue
            if assignments is not self._assignments:
                continue  # the session was renewed in the meantime
            if renewed is not None:
                self._welcome, renewed = renewed, None
            self._full = assignments.start(pods, revision, self._hello.assignments_digest)
            self._hello.assignments_digest = b""
            self._to_send.set()
            await self._renewal.wait()

    async def _list_once(self) -> tuple[list[Pod], int]:
        # The read must be linearizable. An older list could lack a pod that another replica has already assigned, and
        # the agent would stop it.
        pods: list[Pod] = []
        request = api_pb2.ListRequest(resource="pods", field_selector=f"spec.nodeName={self.node_name}")
        while True:
            page = await self._api.list(request)
            pods.extend(item.pod for item in page.items)
            if not page.continue_token:
                return pods, int(page.resource_version)
            request.continue_token = page.continue_token

    async def _write(self, send: Send) -> None:
        while True:
            await self._to_send.wait()
            self._to_send.clear()
            if self._welcome is not None:
                self._welcomed, self._welcome = self._welcome, None
                await send(node_pb2.ReplicaMessage(welcome=self._welcomed))
            if self._full is not None:
                full, self._full = self._full, None
                await send(self._told(full))
            while (delta := self._assignments.take()) is not None:
                await send(self._told(delta))
            await self._send_acks(send)
            if self._heartbeat is not None:
                sequence, self._heartbeat = self._heartbeat, None
                self.slack_s = self._wanted_slack_s() if self._hello.adapts_heartbeats else 0.0
                ack = node_pb2.HeartbeatAck(sequence=sequence, slack_ms=int(self.slack_s * 1000))
                ack.leader_contact = self._contact
                if self._full is None:
                    ack.assignments_digest = self._assignments.take_digest()
                revocations = self._revocations()
                if revocations and revocations is not self._sent_revocations:
                    ack.revoked.update(revocations.generations)
                    self._sent_revocations = revocations
                await send(node_pb2.ReplicaMessage(heartbeat_ack=ack))

    async def _send_acks(self, send: Send) -> None:
        while self._acks:
            await send(node_pb2.ReplicaMessage(status_ack=self._acks.popleft()))

    def _told(self, assignments: node_pb2.Assignments) -> node_pb2.ReplicaMessage:
        if not self._projected_volumes:
            pods = without_token_volumes(assignments.upserts)
            del assignments.upserts[:]
            assignments.upserts.extend(pods)
        return node_pb2.ReplicaMessage(assignments=assignments)
