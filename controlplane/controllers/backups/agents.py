"""Sends jobs to agents, and collects their results. Each request lists all jobs of the node, so it can be repeated.

An agent reaches the backups only through the backup gateway, which gets the same jobs. A node may be stolen, so the
gateway says which snapshots a job has made, and the manager's clock limits their time.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.errors import Code
from controlplane.client.interface import ApiError
from controlplane.controllers.backups.gateway import GatewayCalls
from controlplane.controllers.storage.volumes import NodeCalls
from controlplane.kube.backups import JOB_WAITS, span_text
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.v1.backup_pb2 import VolumeJob, VolumeJobsRequest, VolumeJobStatus
from controlplane.pb.quarterdeck.v1.node_pb2 import VolumeRequest

__all__ = ["GATEWAY", "AgentJob", "AgentJobs"]

#: Stands for the node of the jobs that the gateway runs by itself. No node can have this name.
GATEWAY: Final = "the backup gateway"

_TRANSFERS: Final = ("save", "restore")
_CALL_S: Final = 5.0
#: A job fails if its agent has not answered for this time, if its progress has not changed for this time, and if it
#: has not ended after this time.
_SILENT_S: Final = 30.0
_STALLED_S: Final = 600.0
_DEADLINE_S: Final = 48 * 3_600.0
#: Each run of a backup may store two snapshots, so a node must not get any number of runs.
_RESTARTS_MAX: Final = 2


@dataclass(slots=True)
class AgentJob:
    """A job, and its last known status.

    Attributes:
        run_id: the id by which the agent and the gateway know the job.
        relay_id: the id with which the agent has begun to use the gateway in this run of a backup.
        turn: the last turn for a pause that the job was granted.
    """

    node: str
    message: VolumeJob
    run_id: str
    began_ms: int
    began_s: float
    heard_s: float
    advanced_s: float
    relay_id: str = ""
    restarts: int = 0
    turn: int = 0
    is_given_up: bool = False
    status: VolumeJobStatus = field(default_factory=lambda: VolumeJobStatus(progress="starting"))

    @property
    def kind(self) -> str:
        return self.message.WhichOneof("kind") or ""

    @property
    def has_turn(self) -> bool:
        return not self.status.done and self.turn == self.status.turn != 0

    def request(self) -> VolumeJob:
        """Return the message for the agent and the gateway."""
        message = VolumeJob()
        message.CopyFrom(self.message)
        message.id = self.run_id
        return message

    def restart(self) -> None:
        """Begin a new run of a backup. The next request cancels the old run."""
        self.restarts += 1
        self.run_id += "-again"
        self.relay_id = ""
        self.turn = 0
        self.status = VolumeJobStatus(progress="starting again")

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
        abandoned: the snapshots of runs that were restarted. The caller takes and deletes them.
        found_damage: set when the gateway has met damage that no trial has examined.

    Args:
        wake: is called with the name of a node whose jobs have changed.
    """

    def __init__(
        self,
        calls: NodeCalls,
        gateway: GatewayCalls,
        cluster_id: Callable[[], str],
        clock: Clock,
        wake: Callable[[str], None],
    ) -> None:
        self._calls = calls
        self.gateway = gateway
        self._cluster_id = cluster_id
        self._clock = clock
        self._wake = wake
        self.jobs: dict[str, AgentJob] = {}
        self.handles: dict[str, set[str]] = {}
        self.answered_s: dict[str, float] = {}
        self.connected_since_s: dict[str, float] = {}
        self.paused: dict[str, set[str]] = {}
        self.abandoned: set[str] = set()
        self.found_damage = False

    def start(self, node: str, message: VolumeJob) -> AgentJob:
        """Return the job with this id. Start it if it is new."""
        if message.id not in self.jobs:
            now_s = self._clock.monotonic()
            now_ms = self._clock.wall_ms()
            # A restore continues under a new manager. A backup starts again, because its gateway has ended.
            run_id = f"{message.id}-{now_ms}" if message.HasField("save") else message.id
            self.jobs[message.id] = AgentJob(node, message, run_id, now_ms, now_s, now_s, now_s)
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
                job.fail(f"{GATEWAY if job.node == GATEWAY else f'the agent of node {job.node}'} does not answer")
            elif now_s - job.advanced_s >= _STALLED_S:
                job.fail(
                    f"no progress for {span_text(round(1000 * _STALLED_S))} ({job.status.progress}); check the backup "
                    f"location{'' if job.node == GATEWAY else f' and the disk of {job.node}'}"
                )
            elif now_s - job.began_s >= _DEADLINE_S:
                job.fail(f"not done after {_DEADLINE_S / 3_600:g} h ({job.status.progress}); use a faster location")

    def _running(self, node: str) -> dict[str, AgentJob]:
        return {job.run_id: job for job in self.jobs.values() if job.node == node and not job.status.done}

    async def exchange(self, node: Node, fenced: Iterable[str]) -> None:
        """Send a node its jobs, and store their statuses. Raises ApiError."""
        name = node.metadata.name
        sent = self._running(name)
        request = VolumeJobsRequest(
            cluster_id=self._cluster_id(),
            jobs=[job.request() for job in sent.values()],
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
        statuses = {status.id: status for status in answer.jobs if status.id in sent}
        for key, status in statuses.items():
            if sent[key].kind == "save" and not sent[key].relay_id:
                sent[key].relay_id = status.relay_id
        # A backup stays listed whatever the node answers, because the gateway would forget its snapshots.
        users = [job for key, job in sent.items() if job.relay_id or _restores_through_gateway(job, statuses.get(key))]
        # The gateway is asked after the agent, so it knows each snapshot that the agent has reported.
        of_gateway = await self._gateway_statuses(node, users)
        for key, status in statuses.items():
            self._accept(sent[key], status, of_gateway.get(key, VolumeJobStatus()))

    def _accept(self, job: AgentJob, status: VolumeJobStatus, of_gateway: VolumeJobStatus) -> None:
        if job.relay_id and status.relay_id != job.relay_id and not job.status.done:
            if job.restarts < _RESTARTS_MAX:  # the gateway's state belongs to the restic of the former agent
                self.abandoned.update(one.snapshot for one in of_gateway.saved.volumes)
                job.restart()
                self._wake(job.node)
                return
            job.status.saved.CopyFrom(of_gateway.saved)
            job.fail(f"the agent of node {job.node} has restarted {job.restarts + 1} times; see its log")
        elif job.kind in _TRANSFERS:
            _verify_status(job, status, of_gateway, self._clock.wall_ms())
        self._store(job, status)

    async def exchange_with_gateway(self) -> None:
        """Send the gateway its own jobs, and store their statuses."""
        sent = self._running(GATEWAY)
        for key, status in (await self._gateway_statuses(Node(), sent.values())).items():
            self._store(sent[key], status)

    async def _gateway_statuses(self, node: Node, jobs: Collection[AgentJob]) -> dict[str, VolumeJobStatus]:
        try:
            statuses = await self.gateway.ask(node, [job.request() for job in jobs])
        except ApiError as error:
            for job in jobs:
                job.fail(str(error))
            return {}
        self.found_damage |= any(status.found_damage for status in statuses)
        return {status.id: status for status in statuses}

    def _store(self, job: AgentJob, status: VolumeJobStatus) -> None:
        if job.status.done:
            return
        job.heard_s = self._clock.monotonic()
        # The agent limits hooks and pauses itself.
        if status.progress != job.status.progress or status.progress == JOB_WAITS or status.turn:
            job.advanced_s = job.heard_s
        job.status = status

    async def remove_directory(self, node: Node, handle: str) -> None:
        """Raises ApiError."""
        request = VolumeRequest(handle=handle, cluster_id=self._cluster_id())
        await self._calls.ask(node, "RemoveVolume", request, timeout_s=_CALL_S)
        self.handles.get(node.metadata.name, set()).discard(handle)


def _restores_through_gateway(job: AgentJob, status: VolumeJobStatus | None) -> bool:
    return job.kind == "restore" and status is not None and bool(status.relay_id)


def _verify_status(job: AgentJob, status: VolumeJobStatus, of_gateway: VolumeJobStatus, now_ms: int) -> None:
    """Change an agent's status so that it names only snapshots of this job, and only a time within the job."""
    made = [one.snapshot for one in of_gateway.saved.volumes]
    if of_gateway.error and (status.error or not status.done):
        status.done = True
        status.error = of_gateway.error
    elif status.error and not status.relay_id:
        status.error = f"the agent of node {job.node} is too old; upgrade it"
    if of_gateway.progress:  # the agent still waits for the gateway
        status.progress = of_gateway.progress
    if job.kind == "save" and status.done and not status.error:
        claimed = [(one.handle, one.snapshot) for one in status.saved.volumes]
        if made and claimed == [(handle, made[-1]) for handle in job.message.save.handles]:
            status.saved.draft = made[0] if len(made) > 1 else ""
            status.saved.time_ms = min(max(status.saved.time_ms, job.began_ms), now_ms)
            return
        status.error = "the agent has reported a snapshot that the backup gateway has not stored"
    status.saved.CopyFrom(of_gateway.saved)  # the controller deletes the snapshots of a failed or cancelled job
