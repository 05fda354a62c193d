"""A simulated machine. Its agent runs the real ``VolumeJobs`` with the real fence, on a simulated disk and restic."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass
from pathlib import PurePath
from types import SimpleNamespace
from unittest.mock import patch

from controlplane.base.errors import Code, StatusError
from controlplane.client.interface import ApiError
from controlplane.kube.backups import handle_of
from controlplane.pb.quarterdeck.v1.backup_pb2 import SavedVolume, SaveResult
from node.backup import fence, jobs
from node.backup.pause import PausedContainers
from node.backup.saving import VolumeJobError
from node.runtime.base import ContainerState


@dataclass(eq=False)
class Directory:
    """``writes`` has one bit for each write of the application that the files contain."""

    machine: Machine
    volume: str
    writes: int = 0
    modified_ms: int = 0
    is_wiped: bool = False


@dataclass(eq=False)
class Container:
    id: str
    pod_uid: str
    app: str
    directories: list[Directory]
    state = ContainerState.RUNNING
    is_fenced: bool = False
    paused_s: float | None = None


class Machine:
    """It is also the agent's runtime, volumes and saver.

    Attributes:
        link: ``up``, ``cut``, or ``one-way``: the agent has no session, but answers requests.
        is_stopped_on_purpose: until the machine has a session again.
        fence_may_fail: the agent has been dead since its last session.
    """

    def __init__(self, world, name):
        self.world, self.name, self.persistent = world, name, PurePath(name)
        self.disk, self.lost_disk, self.containers = {}, {}, {}
        self.link, self.has_runtime = "up", True
        self.is_stopped_on_purpose = self.fence_may_fail = False
        self.heard_s = self.session_since_s = self.answers_since_s = world.clock.now_s
        self.agent = self._jobs = None

    @property
    def answers(self):
        return self.agent is not None and self.link != "cut" and self.world.is_serving

    @property
    def has_session(self):
        return self.answers and self.link == "up"

    def start_agent(self):
        if self.agent is None:
            clock, began_s = self.world.clock, self.world.clock.now_s
            self._jobs = jobs.VolumeJobs(
                self, self, self, PausedContainers(), pod_of=lambda _: None, clock=clock, rand=self.world.rand,
                silent_s=lambda: 0.0 if self.has_session else clock.now_s - max(began_s, self.heard_s) + 0.001,
            )  # fmt: skip
            self.agent = self.world.spawn(self._jobs.run())

    def kill_agent(self):
        if self.agent is not None:
            self.agent.cancel()
        self.agent, self.fence_may_fail = None, True

    def power_off(self):
        self.kill_agent()
        self.containers.clear()

    async def call(self, method, request):
        if method == "RemoveVolume":
            if self.users_of(request.handle):
                raise ApiError(Code.FAILED_PRECONDITION, "the volume is in use")
            return self.disk.pop(request.handle, None)
        try:
            return await self._jobs.answer(request)
        except StatusError as error:
            raise ApiError(error.code, str(error)) from error

    async def relay(self, job_id):
        """Let a job use the simulated place, as the first call of the gateway does."""
        if self.answers:
            with contextlib.suppress(StatusError):
                await self._jobs.relay(_Grants(job_id), None)

    def tick(self):
        """Follow the pods' objects, and let each running pod write."""
        world, now_s = self.world, self.world.clock.now_s
        if not self.answers:
            self.answers_since_s = now_s
        if self.has_session:
            self.heard_s = now_s
            if self.has_runtime:
                self.fence_may_fail = False
                self._follow_pods()
        else:
            self.session_since_s = now_s
        for container in self.containers.values():
            if not container.is_fenced and container.paused_s is None:
                world.writes += 1
                for directory in container.directories:
                    directory.writes, directory.modified_ms = (
                        directory.writes | 1 << world.writes,
                        world.clock.wall_ms(),
                    )
                world.checks.wrote(container)

    def _follow_pods(self):
        world = self.world
        pods = {pod.metadata.uid: pod for pod in world.store.objects["Pod"].values() if pod.spec.nodeName == self.name}
        self.containers = {uid: one for uid, one in self.containers.items() if uid in pods}
        for uid, pod in pods.items():
            if pod.metadata.HasField("deletionTimestamp"):
                self.containers.pop(uid, None)
                world.store.remove("Pod", pod.metadata.name)
            elif uid not in self.containers:
                directories = [self.disk.get(handle_of(world.volumes[name])) for name in world.apps[pod.metadata.name]]
                if all(directories):
                    self.containers[uid] = Container(uid, uid, pod.metadata.name, directories)
                    world.checks.started(self.containers[uid])

    # -- called by VolumeJobs ----------------------------------------------------------------------------------------

    def list_containers(self):
        return list(self.containers.values())

    def check_cluster(self, cluster_id):
        assert cluster_id == "c1"

    def discard_staged(self):
        """A simulated restore is atomic."""

    def staging(self):
        return contextlib.nullcontext()

    async def recover(self):
        """A simulated pause ends with its agent."""

    def handles(self):
        return list(self.disk)

    def path(self, handle):
        return self.persistent / handle

    def note_backup(self, handle: str, time_ms: int) -> None:
        """No simulated command reads the notes."""

    def users_of(self, handle):
        return [uid for uid, one in self.containers.items() if self.disk.get(handle) in one.directories]

    async def save(self, restic, job, tell, made, turn=contextlib.nullcontext):
        world, directories = self.world, {handle: self.disk.get(handle) for handle in job.handles}
        if not all(directories.values()):
            raise VolumeJobError("the directory does not exist")
        while job.unused and any(map(self.users_of, directories)):  # noqa: ASYNC110
            await asyncio.sleep(1)
        volume = directories[job.handles[0]].volume
        while (trouble := world.troubles.get(world.app_of[volume])) in ("hangs", "is slow"):
            tell(f"first pass {world.clock.now_s if trouble == 'is slow' else ''}")
            await asyncio.sleep(10)
        await world.place.use(world.random.uniform(0.1, 0.5), writes=True)
        made(draft := self._snapshot(restic, {}))
        if trouble == "fails":
            raise VolumeJobError("a file cannot be read")
        async with turn():
            files, time_ms = await self._read_paused(directories)
            true_ms = world.clock.true_ms()
        await world.place.use(0.1, writes=True)
        made(snapshot := self._snapshot(restic, files))
        world.place.true_ms[snapshot] = true_ms
        if world.damaging == world.app_of[volume] and job.takes_turns:
            world.place.damaged.add(snapshot)
        volumes = [SavedVolume(snapshot=snapshot, handle=handle) for handle in job.handles]
        return SaveResult(volumes=volumes, time_ms=time_ms, method="paused", draft=draft)

    def _snapshot(self, restic, files):
        self.world.place.saved[snapshot := self.world.rand.token(8).hex()] = files
        self.world.place.made[restic.location].append(snapshot)
        return snapshot

    async def _read_paused(self, directories):
        world = self.world
        containers = [self.containers[uid] for handle in directories for uid in self.users_of(handle)]
        try:
            for container in containers:
                container.paused_s = world.clock.now_s
            world.checks.paused()
            await asyncio.sleep(world.random.choice((0.1, 0.1, 0.1, 3)))
            return {handle: one.writes for handle, one in directories.items()}, world.clock.wall_ms()
        finally:
            for container in containers:
                container.paused_s = None


@dataclass
class _Grants:
    """The messages of the gateway. The simulated loop could not close an asynchronous generator."""

    job_id: str

    async def __anext__(self):
        return SimpleNamespace(grant=self)


class _Relay:
    """Stands in for ``RepositoryRelay``. The location of its restic is the id of the job."""

    def __init__(self, _rand):
        self._job_id = asyncio.get_running_loop().create_future()

    @contextlib.asynccontextmanager
    async def opened(self):
        yield jobs.Restic(await self._job_id, "")

    async def relay(self, grant, _answers, _write):
        if not self._job_id.done():
            self._job_id.set_result(grant.job_id)


class _Tools:
    """The functions of ``reading``, ``files`` and ``pause`` that the job runner and the fence call."""

    def __init__(self, world):
        self._world, self._place = world, world.place

    def _is_readable(self, source):
        return source.snapshot in self._place.saved and source.snapshot not in self._place.damaged

    async def restore(self, _restic, job, machine, _clock, tell):
        if job.handle not in machine.disk:
            tell("restoring")
            await self._place.use(self._world.random.choice((0.3, 1, 8)))
            if not self._is_readable(job.source):
                raise VolumeJobError("the snapshot cannot be read")
            writes = self._place.saved[job.source.snapshot][job.source.handle]
            machine.disk[job.handle] = Directory(machine, volume := job.handle.partition(".")[0], writes)
            self._world.checks.volume_changed(volume)

    async def move(self, path, target):
        disk = self._world.machines[path.parent.name].disk
        if path.name not in disk:
            raise FileNotFoundError(path)
        disk[target.name] = disk.pop(path.name)

    async def flush(self, _path):
        await asyncio.sleep(0.1)

    async def scan(self, path):
        if (directory := self._world.machines[path.parent.name].disk.get(path.name)) is None:
            raise FileNotFoundError(path)
        return directory

    async def stop(self, containers, _clock):
        for container in containers:
            container.is_fenced = True

    async def resume(self, containers):
        for container in containers:
            container.is_fenced = False


@contextlib.contextmanager
def simulated_tools(world):
    """Connect the agents' real code to the simulated disks, processes and place."""
    tools, stored = _Tools(world), {}

    def log_error(*_arguments, exc_info=False):
        if exc_info:  # the job runner has caught a defect
            world.fail_with_current_exception()

    with (
        patch.multiple(
            jobs, reading=tools, files=tools, VolumeSaver=lambda machine, *_: machine,
            RepositoryRelay=_Relay, log=SimpleNamespace(info=lambda *_: None, error=log_error),
        ),
        patch.multiple(fence, pause=tools, read_json=stored.get),
        patch.object(fence, "write_json", lambda path, value, **_: stored.update({path: value})),
    ):  # fmt: skip
        yield
