"""Sends jobs to agents, and collects their results. Each request lists all jobs of the node, so it can be repeated."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.errors import Code
from controlplane.client.interface import ApiError
from controlplane.controllers.storage.volumes import NodeCalls
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.v1.backup_pb2 import ResticRepository, VolumeJob, VolumeJobsRequest, VolumeJobStatus
from controlplane.pb.quarterdeck.v1.node_pb2 import VolumeRequest

__all__ = ["AgentJob", "AgentJobs"]

_CALL_S: Final = 5.0
#: A job that is not a restore fails if its agent has not answered for this time.
_SILENT_S: Final = 30.0


@dataclass(slots=True)
class AgentJob:
    """A job, and its last known status. ``volumes`` are the names of its PersistentVolumes."""

    node: str
    message: VolumeJob
    volumes: tuple[str, ...]
    began_s: float
    heard_s: float
    status: VolumeJobStatus = field(default_factory=lambda: VolumeJobStatus(progress="waiting for the agent"))

    @property
    def kind(self) -> str:
        return self.message.WhichOneof("kind") or ""


class AgentJobs:
    """The jobs that agents must run now.

    Attributes:
        jobs: by id. Removing a job cancels it.
        handles: the directories that each node had at its last answer.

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
        self.handles: dict[str, Collection[str]] = {}

    def start(self, node: str, message: VolumeJob, volumes: Iterable[str] = ()) -> AgentJob:
        """Return the job with this id. Start it if it is new."""
        if message.id not in self.jobs:
            now_s = self._clock.monotonic()
            self.jobs[message.id] = AgentJob(node, message, tuple(volumes), now_s, now_s)
            self._wake(node)
        return self.jobs[message.id]

    def drop(self, job: AgentJob) -> None:
        del self.jobs[job.message.id]
        self._wake(job.node)

    def of_kind(self, kind: str) -> list[AgentJob]:
        return [job for job in self.jobs.values() if job.kind == kind]

    def give_up_silent(self) -> None:
        """Fail the jobs of agents that do not answer. A restore goes on, because its directory may exist already."""
        for job in self.jobs.values():
            if not job.status.done and job.kind != "restore" and self._clock.monotonic() - job.heard_s >= _SILENT_S:
                job.status = VolumeJobStatus(done=True, error=f"the agent of node {job.node} does not answer")

    async def exchange(self, node: Node, repository: ResticRepository, fenced: Iterable[str]) -> None:
        """Send a node its jobs, and store their statuses. Raises ApiError."""
        name = node.metadata.name
        sent = {key: job for key, job in self.jobs.items() if job.node == name and not job.status.done}
        request = VolumeJobsRequest(
            cluster_id=self._cluster_id(),
            repository=repository if sent else None,
            jobs=[job.message for job in sent.values()],
            fenced_handles=fenced,
        )
        try:
            answer = await self._calls.ask(node, "RunVolumeJobs", request, timeout_s=_CALL_S)
        except ApiError as error:
            self.handles.pop(name, None)
            for job in sent.values() if error.code is Code.UNIMPLEMENTED else ():
                job.status = VolumeJobStatus(done=True, error=f"the agent of node {name} is too old; upgrade it")
            raise
        self.handles[name] = set(answer.handles)
        for status in answer.jobs:
            if (known := sent.get(status.id)) is not None and not known.status.done:
                known.status, known.heard_s = status, self._clock.monotonic()

    async def remove_directory(self, node: Node, handle: str) -> None:
        """Raises ApiError."""
        request = VolumeRequest(handle=handle, cluster_id=self._cluster_id())
        await self._calls.ask(node, "RemoveVolume", request, timeout_s=_CALL_S)
