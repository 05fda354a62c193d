"""Finds the way in which a command enters a running container: directly, through ``nsenter``, or through the helper."""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Iterator, Mapping, Sequence
from types import MappingProxyType

from node.runtime import procs
from node.runtime.base import ContainerRuntimeError
from node.runtime.execute import CommandPlace
from node.runtime.helper.paths import resolve_inside
from node.runtime.helper.spec import COMMAND_GROUPS, COMMAND_OPTIONS, SUPERVISED, TERMINAL
from node.runtime.mounts import beside, enter, python_environment
from node.runtime.record import ContainerRecord

__all__ = ["inside"]


@contextlib.contextmanager
def inside(
    record: ContainerRecord,
    argv: Sequence[str],
    defaults: Mapping[str, str] = MappingProxyType({}),
    *,
    tty: bool = False,
) -> Iterator[CommandPlace]:
    """Yield the place for a command in a container. ``defaults`` are environment variables for containers that do not
    set them.

    Raises:
        ContainerRuntimeError: the command does not exist.
    """
    env = {**defaults, **_env_of(record)}
    groups = sorted({record.memory_group, record.cpu_group} - {""})
    try:
        if record.namespaces:
            _check_program(record, argv[0], env)
        # nsenter cannot join both the pod's user namespace and the container's, and cannot drop privileges.
        if not record.image_id and not record.is_restricted and record.pod_users in ("", "agent"):
            yield CommandPlace(env, record.cwd, record.run_as, enter(record.pid, record.namespaces, record.cwd), groups)
            return
        options = [SUPERVISED, *([TERMINAL] if tty else []), *([] if record.image_id else ["host"])]
        own = {procs.MARKER: record.id, COMMAND_OPTIONS: " ".join(options), COMMAND_GROUPS: "\n".join(groups)}
        with beside(record.pid, env=env, cwd=record.cwd, run_as=record.run_as, seccomp=record.seccomp) as (
            within,
            told,
        ):
            terminals = os.path.join(f"/proc/{record.pid}/root", "dev/pts/ptmx")
            yield CommandPlace(
                {**own, **python_environment()}, "/", within=within, keep=(told,), supervised=True, terminals=terminals
            )
    except OSError as error:
        raise ContainerRuntimeError("ExecError", f"cannot run {argv[0]!r}: {error.strerror}") from error


def _env_of(record: ContainerRecord) -> Mapping[str, str]:
    """Return the original environment of a container. It comes from the record if possible, because programs can
    overwrite their environment in /proc when they change their title."""
    return {**record.env, procs.MARKER: record.id} if record.env is not None else procs.environment_of(record.pid)


def _check_program(record: ContainerRecord, program: str, env: Mapping[str, str]) -> None:
    """Raise FileNotFoundError if a container lacks a program. Otherwise the error would be in the command's output."""
    root = f"/proc/{record.pid}/root"
    places = [""] if "/" in program else env.get("PATH", os.defpath).split(os.pathsep)
    for place in places:
        with contextlib.suppress(PermissionError):  # as in a shell, the search goes on
            if os.path.lexists(resolve_inside(root, os.path.join(record.cwd, place, program))):
                return
    raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
