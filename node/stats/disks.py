"""Measures the files of volumes, containers and logs in the background, and remembers the results.

Only a scrape starts a measurement, and it waits only briefly for it. So a large directory or a server that does not
answer delays nothing. Each volume of a claim has at most one thread, and all other directories share one. At most one
volume of each file system is walked at a time.
"""

from __future__ import annotations

import asyncio
import logging
import os
import stat
from collections import defaultdict
from collections.abc import Coroutine, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

from controlplane.base.clock import Clock
from controlplane.kube.volumes import claim_name
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.kubelet.consumption import StateDisk, layers_of
from node.layout import Layout
from node.runtime.base import ContainerInfo
from node.stats.containers import RunningPod
from node.storage.mount_points import RAW_DEVICES, is_mount_point
from node.storage.slow_calls import in_own_thread

__all__ = ["NODE", "DiskMeter", "DiskUsage", "Place", "shared_volumes_of"]

log = logging.getLogger("quarterdeck.stats")

#: The time for which a scrape waits for the measurements that it has started.
WAIT_S = 0.5
#: A directory with more files is not counted.
FILES_MAX = 1_000_000
#: The shortest time between two measurements of a directory. Walks take about a twentieth of the time at most.
_AGAIN_S: Final = 10.0
_WALK_SHARE: Final = 20
#: The figures of a file system are dropped if it has not answered for this long.
_SILENT_S: Final = 30.0
#: The maximum number of threads that wait for the volumes of claims.
_THREADS_MAX: Final = 256

#: The pod's UID, the kind of directory (``volume``, ``rootfs`` or ``logs``), and the name of the volume or container.
Place = tuple[str, str, str]
#: The file system of the agent's state directory.
NODE: Final[Place] = ("", "", "")


@dataclass(frozen=True, slots=True)
class DiskUsage:
    """What a directory uses, and the size and free space of its file system. None: the figure is unknown.

    Attributes:
        at_ms: the time of the measurement on the wall clock.
        is_own: the directory is the top of a file system, so that all used space is its own.
    """

    at_ms: int
    capacity_bytes: int
    available_bytes: int
    used_bytes: int | None
    inodes: int | None = None
    inodes_free: int | None = None
    inodes_used: int | None = None
    is_own: bool = False


@dataclass(slots=True)
class _Volume:
    """The state of a volume that may be on another machine. ``walked`` has the bytes and files of the last walk."""

    asked_s: float = float("-inf")
    walk_after_s: float = float("-inf")
    walk_s: float = 0.0
    asking: asyncio.Task[None] | None = None
    walking: asyncio.Task[None] | None = None
    space: DiskUsage | None = None
    walked: tuple[int, int] | None = None


@dataclass(slots=True)
class _OwnFiles:
    """The state of the directories that belong to the agent or its container runtime."""

    walk_after_s: float = float("-inf")
    walking: asyncio.Task[None] | None = None
    usage: dict[Place, DiskUsage] = field(default_factory=dict)


def shared_volumes_of(pod: Pod) -> Iterator[tuple[str, str]]:
    """Yield the name and the claim of each volume that has a claim or is on an NFS server. The claim may be empty."""
    for volume in pod.spec.volumes:
        if (claim := claim_name(pod, volume)) or volume.volumeSource.HasField("nfs"):
            yield volume.name, claim


class DiskMeter:
    """Measures the directories of this node's pods. hostPath volumes without a claim are not measured."""

    def __init__(self, layout: Layout, clock: Clock) -> None:
        self._layout = layout
        self._clock = clock
        self._own = _OwnFiles()
        #: By the directory to which the pods' links lead, so that pods that share a volume share its measurement.
        self._volumes: dict[str, _Volume] = {}
        self._walks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._threads = asyncio.Semaphore(_THREADS_MAX)
        self._tasks: set[asyncio.Task[None]] = set()

    async def stop(self) -> None:
        """Abandon all measurements."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def own_files(self, pods: Sequence[RunningPod]) -> dict[Place, DiskUsage]:
        """Return the usage of :data:`NODE`, and of containers, logs and volumes that end with their pod."""
        own = self._own
        if not _runs(own.walking) and self._clock.monotonic() >= own.walk_after_s:
            own.walking = self._start(self._walk_own_files(pods))
            await asyncio.wait([own.walking], timeout=WAIT_S)
        return own.usage

    async def shared_volumes(self, pods: Sequence[RunningPod]) -> dict[Place, DiskUsage]:
        """Return the usage of the volumes of :func:`shared_volumes_of`. ``pods`` must be all pods of the node."""
        places = [(one.pod.metadata.uid, "volume", name) for one in pods for name, _ in shared_volumes_of(one.pod)]
        paths = await in_own_thread(partial(self._targets_of, places)) if places else {}
        # A volume stays while its thread is blocked. Otherwise its next pod would block another thread.
        busy = {path: one for path, one in self._volumes.items() if _runs(one.asking) or _runs(one.walking)}
        volumes = {path: self._volumes.get(path) or _Volume() for path in paths.values()}
        self._volumes, started = busy | volumes, []
        for path, volume in volumes.items():
            if not _runs(volume.asking) and self._clock.monotonic() >= volume.asked_s + _AGAIN_S:
                volume.asked_s, volume.asking = self._clock.monotonic(), self._start(self._ask(path, volume))
                started.append(volume.asking)
                await asyncio.sleep(0)  # starting a thread takes a moment
        if started:
            await asyncio.wait(started, timeout=WAIT_S)
        return {place: usage for place, path in paths.items() if (usage := self._usage_of(volumes[path]))}

    def _start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    # -- shared volumes ----------------------------------------------------------------------------------------------

    def _targets_of(self, places: Sequence[Place]) -> dict[Place, str]:
        """Read the pods' links to their volumes. This does not access the volumes."""
        targets = {}
        for place in places:
            try:
                targets[place] = os.readlink(self._layout.volume(place[0], place[2]))
            except OSError:
                continue  # the volume is not set up yet, or its pod is being removed
        return {place: path for place, path in targets.items() if not RAW_DEVICES.contains(self._layout, Path(path))}

    def _usage_of(self, volume: _Volume) -> DiskUsage | None:
        if volume.space is None or (_runs(volume.asking) and self._clock.monotonic() >= volume.asked_s + _SILENT_S):
            return None
        return volume.space if volume.space.is_own else _with_count(volume.space, volume.walked)

    async def _ask(self, path: str, volume: _Volume) -> None:
        """Ask a volume's file system for its free space, and begin a walk if one is due."""
        try:
            async with self._threads:
                device, space = await in_own_thread(partial(_space_of, path, self._clock.wall_ms()))
        except OSError as error:
            log.debug("event=volume_not_measured path=%s why=%s", path, error)
            volume.space = None
            return
        if not space.is_own and is_mount_point(self._layout, Path(path)):
            volume.space = None  # after a reboot, only the empty mount point is left
            return
        volume.space = space
        if not space.is_own and not _runs(volume.walking) and self._clock.monotonic() >= volume.walk_after_s:
            volume.walking = self._start(self._walk_volume(path, volume, device, space))
            await asyncio.wait([volume.walking], timeout=WAIT_S)

    async def _walk_volume(self, path: str, volume: _Volume, device: int, space: DiskUsage) -> None:
        async with self._walks[device]:
            began_s = self._clock.monotonic()
            counted = await in_own_thread(partial(_count_volume, self._layout.root, path))
        # Alerts need a figure. Without a count, report the usage of the whole file system, as the kubelet does.
        volume.walked = counted or (space.used_bytes or 0, space.inodes_used or 0)
        volume.walk_s = self._clock.monotonic() - began_s
        # The pause grows with the number of volumes. A slower volume counts only as much as this one.
        all_s = sum(min(one.walk_s, volume.walk_s) for one in self._volumes.values())
        volume.walk_after_s = began_s + all_s * _WALK_SHARE

    # -- the pods' own files -----------------------------------------------------------------------------------------

    async def _walk_own_files(self, pods: Sequence[RunningPod]) -> None:
        began_s = self._clock.monotonic()
        self._own.usage = await in_own_thread(partial(self._measure_own_files, pods, self._clock.wall_ms()))
        self._own.walk_after_s = began_s + max(_AGAIN_S, (self._clock.monotonic() - began_s) * _WALK_SHARE)

    def _measure_own_files(self, pods: Sequence[RunningPod], at_ms: int) -> dict[Place, DiskUsage]:
        disk, found = StateDisk(self._layout.root), {}
        for place, path in (NODE, str(self._layout.root)), *(one for pod in pods for one in self._own_places(pod)):
            if place != NODE and os.path.islink(path):
                continue  # the pod has replaced its directory; the target may be huge, or on a server that hangs
            try:
                space = _space_of(path, at_ms)[1]
            except OSError:
                continue  # the directory does not exist yet, or its pod is being removed
            is_whole = space.is_own or place == NODE
            found[place] = space if is_whole else _with_count(space, _count(disk, os.path.realpath(path)))
        return found

    def _own_places(self, running: RunningPod) -> Iterator[tuple[Place, str]]:
        pod, uid = running.pod, running.pod.metadata.uid
        for info in running.containers:
            yield (uid, "logs", info.name), str(self._layout.log(uid, info.name, 0).parent)
            yield from (((uid, "rootfs", info.name), path) for path in self._written_by(info))
        shared = dict(shared_volumes_of(pod))
        for volume in pod.spec.volumes:
            if volume.name not in shared and not volume.volumeSource.HasField("hostPath"):
                yield (uid, "volume", volume.name), str(self._layout.volume(uid, volume.name))

    def _written_by(self, info: ContainerInfo) -> list[str]:
        """Return the directory with the files that a container has written outside its volumes, if it is known."""
        if info.log_is_cri:
            return list(layers_of([info.pid]))[:1]
        directory = self._layout.container_dir(info.pod_uid, info.name)
        return [str(directory / "written" if info.image_id else directory)]


def _runs(task: asyncio.Task[None] | None) -> bool:
    return task is not None and not task.done()


def _space_of(path: str, at_ms: int) -> tuple[int, DiskUsage]:
    """Return the device and the figures of a directory's file system. Raises OSError."""
    found, device = os.statvfs(path), os.stat(path).st_dev
    return device, DiskUsage(
        at_ms,
        capacity_bytes=found.f_blocks * found.f_frsize,
        available_bytes=found.f_bavail * found.f_frsize,
        used_bytes=(found.f_blocks - found.f_bfree) * found.f_frsize,
        inodes=found.f_files or None,  # some file systems do not count inodes
        inodes_free=found.f_favail if found.f_files else None,
        inodes_used=found.f_files - found.f_ffree if found.f_files else None,
        is_own=os.path.isdir(path) and os.stat(os.path.join(path, "..")).st_dev != device,
    )


def _with_count(space: DiskUsage, counted: tuple[int, int] | None) -> DiskUsage:
    size, files = counted or (None, None)
    return DiskUsage(
        space.at_ms, space.capacity_bytes, space.available_bytes, size, space.inodes, space.inodes_free, files or None
    )


def _count_volume(state_dir: Path, path: str) -> tuple[int, int] | None:
    return _count(StateDisk(state_dir), os.path.realpath(path))


def _count(disk: StateDisk, top: str) -> tuple[int, int] | None:
    """Return the bytes and files below a directory. None: there are too many, or this user may not read them all."""
    size = files = 0
    linked, refused = set[int](), list[OSError]()
    for visited, found in enumerate(disk.walk(top, anywhere=True, on_refusal=refused.append)):
        if visited >= FILES_MAX or refused:
            return None
        if found.st_nlink > 1 and not stat.S_ISDIR(found.st_mode):
            if found.st_ino in linked:
                continue
            linked.add(found.st_ino)
        size, files = size + found.st_blocks * 512, files + 1
    return None if refused or not files else (size, files)
