"""Stores container logs in ``/var/log/pods``, with links to them in ``/var/log/containers``, as log collectors expect.

The pod's directory in the agent's state directory contains a link to the logs. If the agent may not write to
``/var/log``, the logs are only in the state directory. This is also the case for pods that a release before 0.4.0
has started. The default runtime always has its logs there, and ``terminal_helper`` writes a copy for collectors.

Another agent may use the same directories. So this module deletes only a directory to which the state directory has a
link, and the links that lead into that directory. A kubelet deletes the directories of all pods that it does not know,
so ``qd doctor`` warns of one.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from controlplane.base.files.directories import remove_tree
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.runtime.base import ContainerInfo
from node.runtime.logs import generations

__all__ = ["PodLogs"]

log = logging.getLogger("quarterdeck.runtime")

#: The group can read the logs, for collectors that do not run as root.
_MODE: Final = 0o750
_NAME_MAX: Final = 251


class PodLogs:
    """Manages the log directories of one agent's pods. ``root`` is ``/var/log/pods``. If it is None, the logs are in
    the agent's state directory. ``own`` returns the place of the link for a pod's UID."""

    def __init__(self, own: Callable[[str], Path], root: Path | None) -> None:
        self._own = own
        self.root = root and root.absolute()
        self._warned = False

    def make(self, pod: Pod) -> None:
        """Create the log directory of a pod, unless it exists. Raises OSError."""
        meta, own = pod.metadata, self._own(pod.metadata.uid)
        if own.is_symlink():
            own.readlink().mkdir(mode=_MODE, parents=True, exist_ok=True)  # /var/log may have been emptied
            _links(own.readlink()).mkdir(exist_ok=True)
            return
        if self.root is None or any(own.glob("*")):
            return
        directory = self.root / f"{meta.namespace}_{meta.name}_{meta.uid}"
        try:
            _links(directory).mkdir(parents=True, exist_ok=True)
            self.root.mkdir(exist_ok=True)
            directory.mkdir(mode=_MODE, exist_ok=True)
        except OSError as error:
            if not self._warned:
                self._warned = True
                log.warning("event=logs-in-state-directory why=%s", error)
            return
        if own.exists():
            own.rmdir()
        own.symlink_to(directory)

    def make_copy(self, pod: Pod, info: ContainerInfo) -> Path | None:
        """Create the file for the copy of a run's log, and its link. Return None if the run gets no copy."""
        try:
            if self.root is None:
                return None
            self.make(pod)
            if (path := self._copy_of(info)) is not None:
                path.parent.mkdir(exist_ok=True)
                path.touch(0o640)
                self.link(replace(info, log_path=path))
        except OSError as error:
            log.warning("event=log_not_copied pod=%s container=%s why=%s", pod.metadata.name, info.name, error)
            return None
        return path

    def remove_copy(self, info: ContainerInfo) -> None:
        """Remove the copy of a run's log, and its link. Raises OSError."""
        if (path := self._copy_of(info)) is not None:
            self.unlink(info.pod_uid, path)
            for file in generations(path):
                file.unlink(missing_ok=True)

    def _copy_of(self, info: ContainerInfo) -> Path | None:
        own = self._own(info.pod_uid)
        return own.readlink() / info.name / info.log_path.name if own.is_symlink() else None

    def link(self, info: ContainerInfo) -> None:
        """Create a link in ``/var/log/containers`` to the log of a started container. Raises OSError."""
        own = self._own(info.pod_uid)
        if own.is_symlink():
            directory = own.readlink()
            link = _links(directory) / f"{f'{_prefix(directory)}{info.name}-{info.id}'[:_NAME_MAX]}.log"
            link.unlink(missing_ok=True)
            link.symlink_to(info.log_path)

    def unlink(self, uid: str, log_path: Path | None = None) -> None:
        """Remove the link to a log, or the links to all logs of a pod. Raises OSError."""
        own = self._own(uid)
        if own.is_symlink():
            directory = own.readlink()
            for link in _links(directory).glob(f"{_prefix(directory)}*.log"):
                with suppress(FileNotFoundError):  # another agent has a pod with this name
                    if link.is_symlink() and link.readlink().is_relative_to(log_path or directory):
                        link.unlink()

    def remove(self, uid: str) -> None:
        """Remove the log directory of a pod, and the links to it. Raises OSError."""
        own = self._own(uid)
        if own.is_symlink():
            self.unlink(uid)
            if own.exists():
                remove_tree(own.readlink())
            own.unlink()


def _links(directory: Path) -> Path:
    """Return ``/var/log/containers``, for a pod's directory in ``/var/log/pods``."""
    return directory.parent.with_name("containers")


def _prefix(directory: Path) -> str:
    """Return the beginning of the link names of a pod. ``directory`` has a name of the form ``NAMESPACE_NAME_UID``."""
    namespace, name, _ = directory.name.split("_", 2)
    return f"{name}_{namespace}_"
