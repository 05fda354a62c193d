"""The record of one container run on the disk, in ``STATE/pods/UID/.agent/containers/ID.json``. With it, a later agent
can adopt the container and find its processes.

A run is alive while ``finished_at_ms`` is 0 and the process ``pid`` has the start time ``start_ticks`` (field 22 of
/proc/PID/stat) in the boot ``boot_id``. All its processes are in the process group ``pgid``, or have
``QD_CONTAINER_ID=ID`` in their environment or as the source of a mount. The record is written with the PID 0 before the
process starts, so that each process has a record.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from node.runtime.base import ContainerInfo, ContainerState
from node.runtime.procs import ProcessIdentity, boot_id

__all__ = ["ContainerRecord"]

_this_boot = cache(boot_id)


@dataclass(frozen=True, slots=True)
class ContainerRecord:
    """The record of one run. Times are in milliseconds of the wall clock."""

    id: str
    pod_uid: str
    name: str
    attempt: int
    image: str
    log_path: str
    cwd: str
    stop_signal: str
    created_at_ms: int
    #: The environment of the container, for commands that run in it; None: it is unknown. See ``environments``.
    env: dict[str, str] | None = None
    #: Records of releases up to 0.9.0 do not say whether the environment has values of Secrets.
    env_has_secrets: bool = True
    #: The user, the group and further groups; empty: those of the agent.
    run_as: Sequence[int] = ()
    #: The kind of the container's namespaces for :func:`node.runtime.mounts.enter`; empty: those of the host.
    namespaces: str = ""
    #: Whether the run has ``Privileges`` that its commands must get, too.
    is_restricted: bool = False
    #: See ``Privileges``. Commands get this filter, even if the file of the profile has changed.
    seccomp: str = ""
    #: See ``SharedNamespaces``.
    pod_users: str = ""
    #: Whether the container's /dev/shm is that of its pod.
    shares_memory: bool = False
    #: Whether only the first process gets the stop signal. Otherwise its whole process group does.
    stops_first_only: bool = False
    #: The digest of the container's image; empty: the container uses the host's files.
    image_id: str = ""
    #: The digests of the images that the container has as volumes.
    volume_images: Sequence[str] = ()
    #: Whether the end of the log is the message of a failed run that writes no termination message.
    falls_back_to_logs: bool = False
    pid: int = 0
    pgid: int = 0
    start_ticks: int = 0
    boot_id: str = ""
    memory_bytes_max: int = 0
    #: The control group with the memory limit; empty: the agent measures the memory.
    memory_group: str = ""
    #: The control group with the CPU limit; empty: there is no limit.
    cpu_group: str = ""
    #: The CPU request in thousandths of a processor.
    cpu_millis: int = 0
    tty: bool = False
    #: The PID of the helper that holds the other end of the terminal, or of a standard input that can end; 0: the
    #: container has no helper.
    helper_pid: int = 0
    #: The PID of the helper that writes the output to the log; 0: the container writes to the log directly.
    writer_pid: int = 0
    started_at_ms: int = 0
    finished_at_ms: int = 0
    exit_code: int = 0
    signal: int = 0
    reason: str = ""
    message: str = ""
    #: See ``ContainerInfo`` for both.
    user: Sequence[int] = ()
    has_recursive_mounts: bool = False

    @classmethod
    def from_json(cls, value: dict[str, Any]) -> ContainerRecord | None:
        """Create a record from JSON. Ignore fields of later releases. Return None if the value is no record."""
        known = {f.name: f.type for f in dataclasses.fields(cls)}
        try:
            return cls(**{key: item for key, item in value.items() if key in known})
        except TypeError:
            return None

    def to_json(self) -> dict[str, Any]:
        return dataclasses.asdict(self)

    @property
    def identity(self) -> ProcessIdentity:
        return ProcessIdentity(pid=self.pid, start_ticks=self.start_ticks, boot_id=self.boot_id)

    @property
    def info(self) -> ContainerInfo:
        if self.finished_at_ms:
            state = ContainerState.EXITED
        elif self.pid:
            state = ContainerState.RUNNING
        else:
            state = ContainerState.CREATED
        return ContainerInfo(
            id=self.id,
            pod_uid=self.pod_uid,
            name=self.name,
            attempt=self.attempt,
            image=self.image,
            state=state,
            pid=self.pid,
            created_at_ms=self.created_at_ms,
            started_at_ms=self.started_at_ms,
            finished_at_ms=self.finished_at_ms,
            exit_code=self.exit_code,
            signal=self.signal,
            reason=self.reason,
            message=self.message,
            log_path=Path(self.log_path),
            tty=self.tty,
            image_id=self.image_id,
            is_before_reboot=self.boot_id not in ("", _this_boot()),
            user=tuple(self.user),
            has_recursive_mounts=self.has_recursive_mounts,
        )
