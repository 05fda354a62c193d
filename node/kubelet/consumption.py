"""Measures the disk space, inodes and memory that each pod takes from its machine, for ``node.rules.reserves``.

On the disk, a pod is charged for its own directory, its logs and the writable layers of its containers, for the growth
of the claims and hostPath volumes that it may write to, and for other files that its processes have open for writing.
Only files on the file system of the agent's state directory count.
"""

from __future__ import annotations

import asyncio
import os
import stat
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Final

from controlplane.base.files.directories import disk_bytes
from controlplane.base.host.mount_table import read_mounts
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.kubelet.pod_worker import PodWorker
from node.layout import Layout
from node.rules.pressure import Observation
from node.runtime import memory
from node.runtime.available_memory import available_memory
from node.runtime.base import ContainerState, Runtime
from node.runtime.control_groups import own_groups, pods_group_of
from node.storage.memory_volumes import is_in_memory

__all__ = ["Consumption", "StateDisk", "has_ended", "layers_of", "shared_volumes"]

#: At most this many files of a hostPath volume are measured, because it may be a large part of the machine.
_HOST_FILES_MAX: Final = 200_000
#: At most this many descriptors of a process are examined.
_DESCRIPTORS_MAX: Final = 1_024


@dataclass(frozen=True, slots=True)
class _PodFacts:
    """The facts about a pod that a measuring thread needs. ``pids`` are the first processes of its containers."""

    pod: Pod
    pids: Sequence[int]
    started_s: int
    has_ended: bool
    has_layers: bool


def has_ended(worker: PodWorker) -> bool:
    """Return whether no container of a pod runs, or will run again."""
    return not worker.running and (worker.observed.stopped or worker.phase in ("Succeeded", "Failed"))


def shared_volumes(layout: Layout, pod: Pod) -> Iterator[tuple[Path, bool]]:
    """Yield the volumes that the pod may write to, and that outlive it: the path, and whether it is a hostPath."""
    mounts = (mount for one in (*pod.spec.initContainers, *pod.spec.containers) for mount in one.volumeMounts)
    writable = {mount.name for mount in mounts if not mount.readOnly}
    for volume in pod.spec.volumes:
        source = volume.volumeSource
        if volume.name not in writable or source.persistentVolumeClaim.readOnly:
            continue
        if source.HasField("hostPath"):
            yield Path(source.hostPath.path), True
        elif source.HasField("persistentVolumeClaim") or source.HasField("ephemeral") or source.HasField("nfs"):
            yield layout.volume(pod.metadata.uid, volume.name), False


class Consumption:
    """Measures the pods of one node. Resources are named by their signals, such as ``nodefs.available``."""

    def __init__(self, layout: Layout, runtime: Runtime) -> None:
        self._layout = layout
        self._runtime = runtime
        self._memory_groups: list[Path] | None = None
        #: For each signal and pod, the amount in each shared volume that is older than the pod.
        self._inherited: dict[str, dict[str, dict[Path, int]]] = {}
        #: The writable layers of a container runtime by pod. They remain after their containers have ended.
        self._layers: dict[str, frozenset[str]] = {}

    async def available(self, signal: str) -> Observation | None:
        """Return the available amount. None: the resource has no limit, or cannot be measured."""
        return await asyncio.to_thread(self._available, signal)

    def _available(self, signal: str) -> Observation | None:
        if signal == "memory.available":
            if self._memory_groups is None:
                self._memory_groups = [*own_groups("memory"), *pods_group_of(self._layout.root)]
            return available_memory(self._memory_groups)
        try:
            disk = os.statvfs(self._layout.root)
        except OSError:
            return None
        if signal == "nodefs.available":
            return Observation(disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize)
        return Observation(disk.f_favail, disk.f_files) if disk.f_files else None

    async def used(self, signal: str, workers: Iterable[PodWorker]) -> dict[str, int]:
        """Return the amount that each pod uses, by its UID."""
        running = [one for one in self._runtime.list_containers() if one.state is ContainerState.RUNNING and one.pid]
        pods = {}
        for worker in workers:
            own = [one for one in running if one.pod_uid == worker.uid]
            pids, started_s = [one.pid for one in own], worker.status().startTime.seconds
            has_layers = any(one.log_is_cri for one in own)
            pods[worker.uid] = _PodFacts(worker.pod, pids, started_s, has_ended(worker), has_layers)
        return await asyncio.to_thread(self._used, signal, pods) if pods else {}

    def _used(self, signal: str, pods: Mapping[str, _PodFacts]) -> dict[str, int]:
        processes = memory.families({uid: facts.pids for uid, facts in pods.items()})
        if signal == "memory.available":
            return {uid: self._memory_of(facts.pod, processes[uid]) for uid, facts in pods.items()}
        known = self._inherited.get(signal, {})
        inherited = self._inherited[signal] = {uid: known.get(uid, {}) for uid in pods}
        layers = self._layers = {
            uid: self._layers.get(uid, frozenset()).union(layers_of(facts.pids) if facts.has_layers else ())
            for uid, facts in pods.items()
        }
        disk = StateDisk(self._layout.root, counts_files=signal == "nodefs.inodesFree")
        return {
            uid: self._disk_of(disk, facts, processes[uid], layers[uid], inherited[uid]) for uid, facts in pods.items()
        }

    def _memory_of(self, pod: Pod, pids: Iterable[int]) -> int:
        used = sum(map(memory.used_bytes, pids))
        for volume in filter(is_in_memory, pod.spec.volumes):
            directory = self._layout.volume(pod.metadata.uid, volume.name)
            with suppress(OSError):  # the pod is being removed
                if os.path.ismount(directory):
                    found = os.statvfs(directory)
                    used += (found.f_blocks - found.f_bfree) * found.f_frsize
                elif directory.is_symlink():
                    used += disk_bytes(directory)
        return used

    def _disk_of(
        self, disk: StateDisk, facts: _PodFacts, pids: Iterable[int], layers: Iterable[str], inherited: dict[Path, int]
    ) -> int:
        uid, seen = facts.pod.metadata.uid, set[int]()
        own = {os.path.realpath(self._layout.pod(uid)), *layers}
        links = self._layout.logs(uid), self._layout.log_copies(uid)
        own.update(os.path.realpath(link) for link in links if link.is_symlink())
        used = sum(disk.amount(found, seen) for top in own for found in disk.walk(top))
        if facts.has_ended:
            return used  # an eviction would not free its other files
        is_local = True
        for path, is_host_path in shared_volumes(self._layout, facts.pod):
            if not (top := disk.locate(path)):
                is_local = False
            elif os.path.exists(top):
                total = old = 0
                for found in islice(disk.walk(top), _HOST_FILES_MAX if is_host_path else None):
                    total += (amount := disk.amount(found, seen))
                    old += amount if found.st_mtime < facts.started_s else 0  # fsGroup changes each ctime
                used += max(0, total - inherited.setdefault(path, old))
        if is_local:  # an open file on another file system may be on a server that does not answer
            opened = (found for pid in pids for found in disk.open_files(pid))
            used += sum(disk.amount(found, seen) for found in opened if found.st_ctime >= facts.started_s)
        return used


class StateDisk:
    """The file system of the state directory during one measurement. Other file systems are not accessed."""

    def __init__(self, state_dir: Path, *, counts_files: bool = False) -> None:
        self._state_dir = os.path.realpath(state_dir)
        self._counts_files = counts_files
        self._devices = {mount.mount_point: mount.device for mount in read_mounts()}
        self._device = self._device_of(self._state_dir)

    def _device_of(self, path: str) -> str:
        places = (path, *map(str, Path(path).parents))
        return next((self._devices[place] for place in places if place in self._devices), "")

    def locate(self, path: Path) -> str:
        """Return the real path of a volume. Empty if the volume is on another file system."""
        place = os.path.join(os.path.realpath(path.parent), path.name)
        with suppress(OSError):  # it is no link
            if self._device_of(place) == self._device:
                place = os.path.join(os.path.dirname(place), os.readlink(place))
        return os.path.realpath(place) if self._device_of(place) == self._device else ""

    def amount(self, found: os.stat_result, seen: set[int]) -> int:
        """Return what a file takes, or 0 if ``seen`` has it already."""
        if found.st_ino in seen:
            return 0
        seen.add(found.st_ino)
        return 1 if self._counts_files else found.st_blocks * 512

    def walk(
        self, top: str, *, anywhere: bool = False, on_refusal: Callable[[OSError], None] = lambda _error: None
    ) -> Iterator[os.stat_result]:
        """Yield a file, or a directory and everything below it on the same file system, but not the state directory.

        Args:
            anywhere: ``top`` may be on another file system. Then the walk may block.
            on_refusal: is called for each file that this user may not read.
        """
        device = self._device_of(top)
        waiting = [top] if anywhere or device == self._device else []
        while waiting:
            path = waiting.pop()
            if path == self._state_dir or self._devices.get(path, device) != device:
                continue
            try:
                yield (found := os.lstat(path))
                if stat.S_ISDIR(found.st_mode):
                    waiting += (os.path.join(path, name) for name in os.listdir(path))
            except PermissionError as error:
                on_refusal(error)
            except OSError:
                continue  # the file is gone

    def open_files(self, pid: int) -> Iterator[os.stat_result]:
        """Yield the files on this file system that a process has open for writing, including deleted ones."""
        with suppress(OSError), os.scandir(f"/proc/{pid}/fd") as links:  # the process has ended, or is another user's
            blocks = os.statvfs(self._state_dir).f_blocks
            for link in islice(links, _DESCRIPTORS_MAX):
                with suppress(OSError):  # the descriptor was closed
                    if link.stat(follow_symlinks=False).st_mode & stat.S_IWUSR:
                        found = os.stat(link.path)
                        # An overlay has its own device number, but reports the size of the file system below it.
                        if stat.S_ISREG(found.st_mode) and os.statvfs(link.path).f_blocks == blocks:
                            yield found


def layers_of(pids: Iterable[int]) -> Iterator[str]:
    """Yield the writable layers of the containers that these processes belong to."""
    for pid in pids:
        with suppress(OSError):  # the container has ended
            for mount in read_mounts(Path(f"/proc/{pid}")):
                if mount.mount_point == "/" and mount.file_system == "overlay":
                    yield from (one.removeprefix("upperdir=") for one in mount.options if one.startswith("upperdir="))
