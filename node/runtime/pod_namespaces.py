"""Decides which namespaces a container shares with its pod, and holds them between the runs of containers.

The helper of a pod's first container creates the namespaces, and sends their descriptors to the agent. So an idle pod
needs no process, and nothing remains after the agent and the containers have ended. A later agent takes the namespaces
from a running container. Only a pod with ``shareProcessNamespace`` has a further process, which is its process 1.
"""

from __future__ import annotations

import asyncio
import os
import re
import select
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Final

from controlplane.base.host import subordinate_ids
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.runtime import procs
from node.runtime.base import HOST_IMAGE, ContainerConfig, CreateError
from node.runtime.helper.spec import IPC, NEW, NEW_SHARED, PIDS, SHARED_MEMORY
from node.runtime.record import ContainerRecord

__all__ = ["PodNamespaces", "SharedNamespaces"]

_IPC_SYSCTL: Final = re.compile(r"fs[./]mqueue[./]\w+|kernel[./](shm\w+|msg\w+|sem)")
_FILES: Final = {IPC: "ipc", SHARED_MEMORY: "mnt", PIDS: "pid"}


@dataclass(frozen=True, slots=True)
class SharedNamespaces:
    """The namespaces for the start of one container.

    Attributes:
        pod_users: the users of the pod's user namespace. ``subordinate``: subordinate IDs; ``root``: only root;
            ``agent``: only the agent's user; empty: the pod needs no user namespace.
        choices: for each kind of namespace in ``helper.spec``, a descriptor to join or a word. Empty: the host's.
        sysctls: the sysctls of a new IPC namespace.
        of_pod: whether the container's namespaces are those of its pod.
    """

    pod_users: str
    choices: dict[str, int | str]
    sysctls: dict[str, str]
    of_pod: bool = True

    @property
    def descriptors(self) -> list[int]:
        return [one for one in self.choices.values() if isinstance(one, int)]


class PodNamespaces:
    """The namespaces of one pod. Hold ``lock`` during the start of a container, so that only one creates them."""

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self._held: dict[str, Sequence[int]] = {}

    def hold(self, name: str, descriptors: Sequence[int]) -> None:
        """Take over the descriptors of a new namespace."""
        for descriptor in self._held.pop(name, ()):
            os.close(descriptor)
        if descriptors:
            self._held[name] = descriptors

    def release(self) -> None:
        """Close all descriptors. The namespaces last until their last process has ended."""
        for name in list(self._held):
            self.hold(name, ())

    @contextmanager
    def choose(
        self, config: ContainerConfig, kind: str, running: Sequence[ContainerRecord], *, own_pids: bool
    ) -> Iterator[SharedNamespaces]:
        """Yield the namespaces for a container. Their descriptors are valid in the block.

        Args:
            kind: the kind of the container's namespaces; see ``image_users``.
            running: the pod's running containers.
            own_pids: whether this machine can create PID namespaces.

        Raises:
            CreateError: the target of an ephemeral container is not running.
        """
        spec, has_image = config.pod.spec, config.image != HOST_IMAGE
        users = _pod_users(config.pod, kind, has_image=has_image)
        if kind == "subordinate" and users != kind:  # an ephemeral container in a pod without images
            yield SharedNamespaces(kind, {IPC: "" if spec.hostIPC else NEW, PIDS: ""}, {}, of_pod=False)
            return
        with ExitStack() as opened:
            choices: dict[str, int | str] = {IPC: "", SHARED_MEMORY: "host" if has_image else "", PIDS: ""}
            if not spec.hostIPC:
                choices[IPC] = self._find(IPC, running, opened, NEW)
                if choices[IPC] == "":  # a release before 0.5.0 has started another container, with its own /dev/shm
                    choices[SHARED_MEMORY] = ""
                elif has_image:
                    sharing = [one for one in running if one.shares_memory]
                    choices[SHARED_MEMORY] = self._find(SHARED_MEMORY, sharing, opened, NEW)
            if has_image and own_pids and not spec.hostPID:
                choices[PIDS] = self._choose_pids(config, running, opened)
            sysctls = {one.name: one.value for one in spec.securityContext.sysctls if _IPC_SYSCTL.fullmatch(one.name)}
            yield SharedNamespaces(users, choices, sysctls)

    def _choose_pids(self, config: ContainerConfig, running: Sequence[ContainerRecord], opened: ExitStack) -> int | str:
        spec = config.pod.spec
        targets = {one.ephemeralContainerCommon.name: one.targetContainerName for one in spec.ephemeralContainers}
        if target := targets.get(config.name):
            found = _open_of(PIDS, [one for one in running if one.name == target], opened)
            if found is None:
                raise CreateError("CreateContainerError", f"the target container {target} is not running")
            return found
        if not spec.shareProcessNamespace:
            return NEW
        if any(one.image == HOST_IMAGE for one in (*spec.initContainers, *spec.containers)):
            return ""  # they see the host's processes, so all containers do
        if PIDS in self._held and _has_no_reader(self._held[PIDS][1]):  # process 1 was killed
            self.hold(PIDS, ())
        return self._find(PIDS, [one for one in running if one.image_id], opened, NEW_SHARED)

    def _find(self, name: str, running: Sequence[ContainerRecord], opened: ExitStack, otherwise: str) -> int | str:
        found = self._held[name][0] if name in self._held else _open_of(name, running, opened)
        return otherwise if found is None else found


def _pod_users(pod: Pod, kind: str, *, has_image: bool) -> str:
    if kind == "mount":
        return ""
    containers = (*pod.spec.initContainers, *pod.spec.containers)
    if not (any(one.image != HOST_IMAGE for one in containers) if containers else has_image):
        return "agent"
    return "subordinate" if subordinate_ids.find().as_root else "root"


def _open_of(name: str, running: Sequence[ContainerRecord], opened: ExitStack) -> int | str | None:
    """Open a namespace of one of the containers. Return an empty text if it is the host's, as for containers of earlier
    releases, and None if all containers have ended."""
    for record in running:
        try:
            descriptor = os.open(f"/proc/{record.pid}/ns/{_FILES[name]}", os.O_RDONLY)
        except FileNotFoundError, ProcessLookupError, PermissionError:
            continue  # the container has just ended
        opened.callback(os.close, descriptor)
        if procs.is_alive(record.identity):
            is_hosts = os.path.samestat(os.fstat(descriptor), os.stat(f"/proc/self/ns/{_FILES[name]}"))
            return "" if is_hosts else descriptor
    return None


def _has_no_reader(pipe: int) -> bool:
    poll = select.poll()
    poll.register(pipe, select.POLLERR)
    return bool(poll.poll(0))
