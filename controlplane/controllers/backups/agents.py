"""Sends jobs to agents, and collects their results. Each request lists all jobs of the node, so it can be repeated."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.errors import Code
from controlplane.client.interface import ApiError
from controlplane.controllers.storage.volumes import NodeCalls
from controlplane.kube.backups import JOB_WAITS, span_text
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.v1.backup_pb2 import ResticRepository, VolumeJob, VolumeJobsRequest, VolumeJobStatus
from controlplane.pb.quarterdeck.v1.node_pb2 import VolumeRequest

__all__ = ["AgentJob", "AgentJobs"]

_CALL_S: Final = 5.0
#: A job fails if its agent has not answered for this time, if its progress has not changed for this time, and if it
#: has not ended after this time.
_SILENT_S: Final = 30.0
_STALLED_S: Final = 600.0
_DEADLINE_S: Final = 48 * 3_600.0


@dataclass(slots=True)
class AgentJob:
    """A job, and its last known status. ``turn`` is the last turn for a pause that it was granted."""

    node: str
    message: VolumeJob
    began_s: float
    heard_s: float
    advanced_s: float
    turn: int = 0
    is_given_up: bool = False
    status: VolumeJobStatus = field(default_factory=lambda: VolumeJobStatus(progress="waiting for the agent"))

    @property
    def kind(self) -> str:
        return self.message.WhichOneof("kind") or ""

    @property
    def has_turn(self) -> bool:
        return not self.status.done and self.turn == self.status.turn != 0

    def fail(self, why: str) -> None:
        """End the job without a result from its agent."""
        self.status.done, self.status.error, self.is_given_up = True, why, True


class AgentJobs:
    """The jobs that agents must run now.

    Attributes:
        jobs: by id. Removing a job cancels it.
        handles: the directories of each node that has answered the last request.
        answered_s: the time of each node's last answer.
        connected_since_s: since when each node that has answered has had sessions without an outage.
        paused: the volumes whose pods a node may have paused for a backup.

    Args:
        wake: is called with the name of a node whose jobs have changed.
    """

    def __init__(
        self, calls: NodeCalls, cluster_id: Callable[[], str], clock: Clock, wake: Callable[[str], None]
    ) -> None:
        self._calls = calls
        self._cluster_id = cluster_id
        self._clock = clock
        self._wake = wake
        self.jobs: dict[str, AgentJob] = {}
        self.handles: dict[str, set[str]] = {}
        self.answered_s: dict[str, float] = {}
        self.connected_since_s: dict[str, float] = {}
        self.paused: dict[str, set[str]] = {}

    def start(self, node: str, message: VolumeJob) -> AgentJob:
        """Return the job with this id. Start it if it is new."""
        if message.id not in self.jobs:
            now_s = self._clock.monotonic()
            self.jobs[message.id] = AgentJob(node, message, now_s, now_s, now_s)
            self._wake(node)
        return self.jobs[message.id]

    def drop(self, job: AgentJob) -> None:
        del self.jobs[job.message.id]
        self._wake(job.node)

    def keep_only(self, nodes: Collection[str]) -> None:
        """Forget the answers of all other nodes."""
        for known in (self.handles, self.answered_s, self.connected_since_s, self.paused):
            for name in known.keys() - nodes:
                del known[name]

    def of_kind(self, kind: str) -> list[AgentJob]:
        return [job for job in self.jobs.values() if job.kind == kind]

    def enforce_deadlines(self) -> None:
        """Fail the jobs that will not end. The next request cancels them."""
        now_s = self._clock.monotonic()
        for job in (one for one in self.jobs.values() if not one.status.done):
            if now_s - job.heard_s >= _SILENT_S:
                job.fail(f"the agent of node {job.node} does not answer")
            elif now_s - job.advanced_s >= _STALLED_S:
                job.fail(
                    f"no progress for {span_text(round(1000 * _STALLED_S))} ({job.status.progress}); check the disk of "
                    f"{job.node}, and its access to the backup location"
                )
            elif now_s - job.began_s >= _DEADLINE_S:
                job.fail(f"not done after {_DEADLINE_S / 3_600:g} h ({job.status.progress}); use a faster location")

    async def exchange(self, node: Node, repository: ResticRepository, fenced: Iterable[str]) -> None:
        """Send a node its jobs, and store their statuses. Raises ApiError."""
        name = node.metadata.name
        sent = {key: job for key, job in self.jobs.items() if job.node == name and not job.status.done}
        request = VolumeJobsRequest(
            cluster_id=self._cluster_id(),
            repository=repository if sent else None,
            jobs=[job.message for job in sent.values()],
            fenced_handles=fenced,
            turns={key: job.turn for key, job in sent.items() if job.has_turn},
        )
        for key in request.turns:  # the request may arrive although no answer does
            self.paused.setdefault(name, set()).update(sent[key].message.save.handles)
        try:
            answer = await self._calls.ask(node, "RunVolumeJobs", request, timeout_s=_CALL_S)
        except ApiError as error:
            self.handles.pop(name, None)
            for job in sent.values() if error.code is Code.UNIMPLEMENTED else ():
                job.fail(f"the agent of node {name} is too old; upgrade it")
            raise
        now_s = self.answered_s[name] = self._clock.monotonic()
        self.handles[name], self.paused[name] = set(answer.handles), set(answer.paused_handles)
        self.connected_since_s[name] = now_s - answer.connected_ms / 1000
        for status in answer.jobs:
            if (known := sent.get(status.id)) is not None and not known.status.done:
                # The agent limits hooks and pauses itself.
                if status.progress != known.status.progress or status.progress == JOB_WAITS or status.turn:
                    known.advanced_s = now_s
                known.status, known.heard_s = status, now_s

    async def remove_directory(self, node: Node, handle: str) -> None:
        """Raises ApiError."""
        request = VolumeRequest(handle=handle, cluster_id=self._cluster_id())
        await self._calls.ask(node, "RemoveVolume", request, timeout_s=_CALL_S)
        self.handles.get(node.metadata.name, set()).discard(handle)
