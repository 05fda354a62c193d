"""Write the pod statuses that agents report to the pod objects.

A report is valid only if the pod has the reported uid and is assigned to that node. A pod with the same name and
another uid is a different pod. Agents may send the same report several times.

Invariant: a report is stored, or returned as refused, or the call fails. An invalid status also causes an Event,
because its pod would otherwise seem to hang for no reason.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from controlplane.api.access.node_restriction import device_claims
from controlplane.api.flow.control import FlowControl
from controlplane.api.nodes.reported_status import make_acceptable
from controlplane.base.clock import Clock
from controlplane.base.errors import Code
from controlplane.base.event_loop.cancellation import TaskGroup
from controlplane.base.security.identity import NODE_PREFIX, NODES
from controlplane.base.timing.backoff import Backoff
from controlplane.kube.calls import ResourceCalls
from controlplane.kube.errors import (
    ApiError,
    ConflictError,
    InvalidError,
    NotFoundError,
    UnavailableError,
    UnreadableError,
)
from controlplane.kube.objects import AGENT_CONDITIONS, ENDED_BY_NODE
from controlplane.kube.users import AUTHENTICATED, Attributes, UserInfo
from controlplane.pb.k8s import core_v1_pb2
from controlplane.pb.quarterdeck.v1 import api_pb2, node_pb2

__all__ = ["PodStatusWriter", "merged_status"]

log = logging.getLogger("quarterdeck.sessions")

#: Number of concurrent writes for one batch. They share a log entry anyway, and more would slow down other clients.
_PARALLEL: Final = 32
#: The first and the longest pause while the API is unavailable.
_RETRY_S: Final = 0.1
_RETRY_S_MAX: Final = 1.0
#: A batch of this size probably repeats stored reports. One quorum round for the batch then saves one for each report.
_BULK_MIN: Final = 3
#: Maximum length of the explanation of a refusal, which may quote the report.
_MESSAGE_CHARS_MAX: Final = 1024
_STATUS_UPDATE: Final = Attributes("update", resource="pods", subresource="status")
#: Conditions that a pod has only while its agent reports them.
_REMOVED_BY_AGENTS: Final = ("PodResizePending", "PodResizeInProgress")
_SET_BY_AGENTS: Final = frozenset({*AGENT_CONDITIONS, *_REMOVED_BY_AGENTS, "AllContainersRestarting", "PodScheduled"})


class PodStatusWriter:
    """Stores reports. ``reporting`` receives the stored pod and the reported phase before each write. It is called
    again with None for the phase if the write has changed nothing."""

    def __init__(
        self,
        api: ResourceCalls,
        flow: FlowControl,
        clock: Clock,
        reporting: Callable[[core_v1_pb2.Pod, str | None], None] = lambda _pod, _phase: None,
    ) -> None:
        self._reporting = reporting
        self._api = api
        self._flow = flow
        self._clock = clock

    async def store(self, node_name: str, reports: Sequence[node_pb2.PodStatusReport]) -> list[node_pb2.RefusedReport]:
        """Store the last report of each pod, and return the refusals.

        While the API has no quorum, this method waits. Cancel it to stop waiting.
        """
        reports = list({(one.namespace, one.name, one.uid): one for one in reports}.values())
        refused: list[node_pb2.RefusedReport] = []
        is_current = len(reports) >= _BULK_MIN and await self._catch_up(node_name)
        left = await self._store_each(node_name, reports, refused, is_current=is_current)
        backoff = Backoff(base_s=_RETRY_S, cap_s=_RETRY_S_MAX)
        while left:
            await self._clock.sleep(backoff.next_s())
            # One read tests for a quorum, so a failed attempt costs the same however many reports are left.
            if await self._catch_up(node_name):
                left = await self._store_each(node_name, left, refused, is_current=True)
        return refused

    async def _catch_up(self, node_name: str) -> bool:
        """Make one linearizable read, after which no read of this replica is older than the batch. Return whether it
        has succeeded."""
        try:
            with suppress(NotFoundError, UnreadableError):
                await self._api.get(api_pb2.GetRequest(resource="namespaces", name="kube-system"))
        except UnavailableError as error:
            log.info("statuses wait node=%s reason=%s", node_name, error)
            return False
        return True

    async def _store_each(
        self,
        node_name: str,
        reports: Sequence[node_pb2.PodStatusReport],
        refused: list[node_pb2.RefusedReport],
        *,
        is_current: bool,
    ) -> list[node_pb2.PodStatusReport]:
        """Store reports concurrently, until the API is unavailable. Add to ``refused``, and return the reports
        that are neither stored nor refused."""
        # Each node is a flow, so a node with many reports does not delay the others.
        node = UserInfo(NODE_PREFIX + node_name, (NODES, AUTHENTICATED))
        waiting = deque(reports)
        failed: list[node_pb2.PodStatusReport] = []

        async def work() -> None:
            while waiting and not failed:
                report = waiting.popleft()
                await self._flow.pace(self._flow.classify(node, _STATUS_UPDATE))
                try:
                    await self._store_one(node_name, report, is_current=is_current)
                except UnavailableError as error:
                    log.debug(
                        "status waits node=%s pod=%s/%s reason=%s", node_name, report.namespace, report.name, error
                    )
                    failed.append(report)
                except ApiError as error:
                    if not _is_refusal(error):
                        raise
                    message = error.message[:_MESSAGE_CHARS_MAX]
                    refused.append(node_pb2.RefusedReport(uid=report.uid, reason=error.reason, message=message))

        async with TaskGroup() as group:
            for _ in range(min(_PARALLEL, len(reports))):
                group.create_task(work())
        return [*waiting, *failed]

    async def _store_one(self, node_name: str, report: node_pb2.PodStatusReport, *, is_current: bool) -> None:
        while True:
            try:
                if report.terminated:
                    with suppress(NotFoundError):  # the pod is gone, as the report asks
                        await self._remove(node_name, report)
                elif not await self._update_at_once(node_name, report, is_current=is_current):
                    await self._update(node_name, report)
                return
            except ConflictError:
                continue  # the pod has changed since it was read, so read it again
            except InvalidError as error:
                await self._tell_users(node_name, report, error.message[:_MESSAGE_CHARS_MAX])
                raise

    async def _tell_users(self, node_name: str, report: node_pb2.PodStatusReport, why: str) -> None:
        """Log an invalid status, and give its pod an Event. A pod has only one, however often its agent reports."""
        log.warning("event=status_refused node=%s pod=%r reason=%r", node_name, report.name[:300], why)
        event = core_v1_pb2.Event(type="Warning", reason="StatusRefused", message=why, count=1)
        event.metadata.namespace = report.namespace
        event.metadata.name = f"status-refused.{report.uid}"
        event.involvedObject.MergeFrom(
            core_v1_pb2.ObjectReference(
                apiVersion="v1", kind="Pod", namespace=report.namespace, name=report.name, uid=report.uid
            )
        )
        event.source.component = "quarterdeck"
        event.firstTimestamp.seconds = event.lastTimestamp.seconds = self._clock.wall_ms() // 1000
        try:
            await self._api.create(api_pb2.CreateRequest(object=api_pb2.Object(event=event)))
        except ApiError as error:
            log.debug("event=refusal_not_recorded node=%s reason=%r", node_name, str(error))

    async def _update_at_once(self, node_name: str, report: node_pb2.PodStatusReport, *, is_current: bool) -> bool:
        """Try to write the status without a quorum round for the read, because the write compares the revision that
        was read. Returns whether that has settled the report. Unless the replica ``is_current``, any outcome but a
        write may result from a stale read."""
        try:
            return await self._update(node_name, report, serializable=True) or is_current
        except UnavailableError:
            raise
        except ApiError as error:
            log.debug("status tried again node=%s pod=%s/%s reason=%s", node_name, report.namespace, report.name, error)
            return False

    async def _read(
        self, node_name: str, report: node_pb2.PodStatusReport, *, serializable: bool = False
    ) -> core_v1_pb2.Pod:
        """Return the pod that a report is about. Raises NotFoundError also for another pod, or one on another node."""
        request = api_pb2.GetRequest(
            resource="pods", namespace=report.namespace, name=report.name, serializable=serializable
        )
        with suppress(NotFoundError):  # one message for all cases tells a node nothing about other pods
            pod = (await self._api.get(request)).pod
            if pod.metadata.uid == report.uid and pod.spec.nodeName == node_name:
                return pod
        raise NotFoundError(Code.NOT_FOUND, f"node {node_name} has no pod with this name and uid", reason="NotFound")

    async def _remove(self, node_name: str, report: node_pb2.PodStatusReport) -> None:
        pod = await self._read(node_name, report)
        try:
            await self._update(node_name, report)  # watchers and finalizers need the final status
        except ApiError as error:
            if pod.metadata.finalizers or isinstance(error, ConflictError | NotFoundError | UnavailableError):
                raise
            # The pod must go nevertheless. For example, deletions are the way out of a full store.
            log.warning("final status refused pod=%s/%s reason=%s", report.namespace, report.name, error)
        await self._api.delete(
            api_pb2.DeleteRequest(
                resource="pods", namespace=report.namespace, name=report.name, grace_period_seconds=0, uid=report.uid
            )
        )

    async def _update(self, node_name: str, report: node_pb2.PodStatusReport, *, serializable: bool = False) -> bool:
        """Write the status if it is new. Returns whether it was written."""
        pod = await self._read(node_name, report, serializable=serializable)
        status = merged_status(pod.status, report.status)
        make_acceptable(status, pod)
        if status == pod.status:
            return False
        wanted = core_v1_pb2.Pod(metadata=pod.metadata, spec=pod.spec, status=status)
        self._reporting(pod, report.status.phase)
        try:
            written = await self._api.update_status(api_pb2.UpdateRequest(object=api_pb2.Object(pod=wanted)))
        except InvalidError:
            self._reporting(pod, None)
            raise
        if written.pod.metadata.resourceVersion == pod.metadata.resourceVersion:
            self._reporting(pod, None)
        return True


def _is_refusal(error: ApiError) -> bool:
    """Whether a repeated report would fail too, and only delay the statuses of the node's other pods."""
    return error.code is Code.INVALID_ARGUMENT or isinstance(error, NotFoundError | UnreadableError)


def merged_status(stored: core_v1_pb2.PodStatus, reported: core_v1_pb2.PodStatus) -> core_v1_pb2.PodStatus:
    """The reported status, completed with stored values that agents do not report: conditions of other types, the QoS
    class, the nominated node, the claims of devices, the start time, and the reason and message of the same phase."""
    status = core_v1_pb2.PodStatus()
    status.CopyFrom(reported)
    # A report also has copies of the conditions of controllers, which may be outdated.
    own = [c for c in reported.conditions if c.type in _SET_BY_AGENTS or c.reason == ENDED_BY_NODE]
    del status.conditions[:]
    status.conditions.extend(own)
    spoken_of = {*_REMOVED_BY_AGENTS, *[condition.type for condition in own]}
    status.conditions.extend(c for c in stored.conditions if c.type not in spoken_of)
    if (stored.reason or stored.message) and stored.phase == status.phase and not status.reason:
        status.MergeFrom(
            core_v1_pb2.PodStatus(reason=stored.reason or None, message=status.message or stored.message or None)
        )
    if stored.HasField("qosClass"):
        status.qosClass = stored.qosClass
    if stored.HasField("nominatedNodeName"):
        status.nominatedNodeName = stored.nominatedNodeName
    for field, _ in device_claims(reported).ListFields():
        status.ClearField(field.name)  # type: ignore[arg-type]
    status.MergeFrom(device_claims(stored))
    if stored.HasField("startTime") and not status.HasField("startTime"):
        status.startTime.CopyFrom(stored.startTime)
    return status
