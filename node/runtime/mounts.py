"""Gives containers their own file systems, with volumes at their mount paths and a ``/tmp`` for each pod.

Each container gets a mount namespace. ``mount_helper`` creates it before it becomes the container's program, either as
root or in an unprivileged user namespace. See ``entering`` for commands. Mount namespaces
may be impossible because of the kernel, a container around the agent, or a missing program. Then
:meth:`MountNamespaces.find` logs the reason once, and containers can use their volumes only through links in their
working directories.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from controlplane.base.host import kernel, subordinate_ids, user_namespaces
from controlplane.base.host.trials import despite_timeouts
from node.runtime import procs
from node.runtime.base import Mount
from node.runtime.helper.spec import RECURSIVE, TERMINAL
from node.runtime.pod_namespaces import SharedNamespaces

__all__ = [
    "ImageRoot",
    "MountNamespaces",
    "Privileges",
    "ProcessStart",
    "beside",
    "enter",
    "helper_command",
    "memory_file",
    "packed",
    "python_environment",
]

log = logging.getLogger("quarterdeck.runtime")

_HELPER: Final = Path(__file__).with_name("mount_helper.py")
#: Environment variables of the agent that Python may need to start.
_FOR_PYTHON: Final = ("LD_LIBRARY_PATH",)
_CHECK_S: Final = 20.0
_MISSING: Final = "/quarterdeck-check/volume"


@dataclass(frozen=True, slots=True)
class ImageRoot:
    """The directories for the root file system of a container with an image.

    Attributes:
        tree: the directory with the image's files.
        written, work: empty directories on the same file system, for the files that the container writes.
        ids: the user ID and group ID of the container's processes in a user namespace with a single user.
        owners: the list of files that get another owner in a user namespace with subordinate IDs. See ``unpack``.
        read_only: whether the container can write only to its volumes.
        privileged: whether the container has the host's devices, and may write to /sys.
        volumes: the directories that the image declares with ``VOLUME``.
        masked_paths, read_only_paths: the parts of /proc and /sys that the container cannot read, or cannot write.
        oom_score_adj: the kernel's OOM score adjustment.
    """

    tree: Path
    written: Path
    work: Path
    ids: tuple[int, int]
    owners: Path = Path(os.devnull)
    read_only: bool = False
    privileged: bool = False
    volumes: Sequence[str] = ()
    masked_paths: Sequence[str] = ()
    read_only_paths: Sequence[str] = ()
    oom_score_adj: int = 0


@dataclass(frozen=True, slots=True)
class Privileges:
    """The limits of a container's processes, with or without an image.

    Attributes:
        no_new_privileges: whether setuid programs run without the privileges of their owner.
        capabilities: the bit mask of the capabilities that the container may have; None: they are not limited.
        seccomp: the BPF program that filters system calls, in hexadecimal; empty: all calls are allowed.
    """

    no_new_privileges: bool = False
    capabilities: int | None = None
    seccomp: str = ""


@dataclass(frozen=True, slots=True)
class ProcessStart:
    """The program, environment and file systems of a new process.

    Attributes:
        root: an empty directory, on which the new root of the process is mounted.
        open_files_max: the limit of open files; 0: the limit stays unchanged.
        hostname: the host name for the process; empty: the host's name.
        image: the root file system from an image; None: the process uses the host's files.
        network: the network namespace to join. Empty: the process uses the host's network.
        shared: the other namespaces of the pod; None: the process has the host's, and does not wait for the agent.
        own_terminal: whether the helper creates a terminal in the image's /dev.
    """

    argv: Sequence[str]
    env: Mapping[str, str]
    cwd: str
    root: Path
    mounts: Sequence[Mount]
    run_as: Sequence[int] = ()
    open_files_max: int = 0
    hostname: str = ""
    image: ImageRoot | None = None
    network: str = ""
    shared: SharedNamespaces | None = None
    own_terminal: bool = False
    privileges: Privileges = Privileges()


@contextmanager
def beside(
    pid: int, *, env: Mapping[str, str], cwd: str, run_as: Sequence[int], seccomp: str = ""
) -> Iterator[tuple[list[str], int]]:
    """Yield the program that runs a command in a container with an image, and a descriptor that it must inherit.

    The program needs no files from the image.

    Raises:
        OSError: a variable contains a NUL character.
    """
    with memory_file(packed([str(pid), cwd], list(map(str, run_as)), _pairs(env), [seccomp])) as told:
        yield helper_command(str(told), "--"), told


@contextmanager
def memory_file(spec: bytes) -> Iterator[int]:
    """Yield a descriptor from which a helper reads ``spec``. The data is only in memory, because the environment can
    contain secrets."""
    with open(kernel.memfd_create("container"), "w+b") as file:
        file.write(spec)
        file.seek(0)
        yield file.fileno()


def _pairs(env: Mapping[str, str]) -> list[str]:
    return [text for pair in env.items() for text in pair]


def enter(pid: int, kind: str, cwd: str) -> list[str]:
    """Return the program that runs a command in the namespaces of a container, in the directory ``cwd``.

    ``kind`` is the kind of the container's namespaces. If it is empty, no program is necessary, and the result is
    empty.

    Raises:
        OSError: a necessary program is not installed.
    """
    if not kind:
        return []
    own = [f"--user=/proc/{pid}/ns/user", "--preserve-credentials"] if kind == "user" else []
    for name in ("uts", "ipc", "net"):
        theirs = f"/proc/{pid}/ns/{name}"
        if os.path.exists(theirs) and not os.path.samefile(theirs, f"/proc/self/ns/{name}"):
            own.append(f"--{name}={theirs}")
    follow = [procs.tool("nsenter", "enters a container's file systems"), f"--mount=/proc/{pid}/ns/mnt", *own, "--"]
    return [*follow, procs.tool("env", "sets a working directory"), f"--chdir={cwd}"]


def helper_command(*arguments: str) -> list[str]:
    """Return the command line of the helper. ``helper.main`` describes the arguments."""
    return [sys.executable, "-IS", "-X", "utf8", str(_HELPER), *arguments]


def python_environment() -> dict[str, str]:
    """Return the environment variables of the agent that a helper gets."""
    return {name: os.environ[name] for name in _FOR_PYTHON if name in os.environ}


def packed(*groups: Sequence[str]) -> bytes:
    """Encode groups of texts for the helper. Each group has its length and then its texts, separated by NUL characters.

    Raises:
        OSError: a text contains a NUL character, or cannot be encoded.
    """
    texts = [text for group in groups for text in (str(len(group)), *group)]
    if any("\0" in text for text in texts):
        raise OSError(errno.EINVAL, "a path, argument or variable has a NUL character")
    try:
        return "\0".join(texts).encode(errors="surrogateescape")
    except UnicodeEncodeError as error:
        raise OSError(errno.EINVAL, "a path, argument or variable contains invalid Unicode") from error


def _texts(mount: Mount) -> tuple[str, str, str, str]:
    return (
        mount.path,
        str(mount.source),
        mount.inside,
        RECURSIVE if mount.recursive else "ro" if mount.read_only else "",
    )


def _image_texts(image: ImageRoot | None, kind: str) -> list[str]:
    if image is None:
        return []
    further: Mapping[str, Sequence[object]] = {"user": image.ids, "subordinate": (image.owners,)}
    return list(map(str, (image.tree, image.written, image.work, *further.get(kind, ()))))


def _request(start: ProcessStart, kind: str) -> bytes:
    """Return the groups that ``helper.spec.StartSpec`` reads."""
    image, shared = start.image, start.shared
    flags = [name for name in ("read_only", "privileged") if image and getattr(image, name)]
    privileges = start.privileges
    if privileges.no_new_privileges:
        flags.append("no_new_privileges")
    options: Mapping[str, object] = {}
    if shared is not None:
        options = {**shared.choices, "pod_users": shared.pod_users, "oom_score_adj": image and image.oom_score_adj}
    return packed(
        [kind, start.hostname, str(start.root), start.cwd, str(procs.open_files_limit(start.open_files_max))],
        list(map(str, start.run_as)),
        [text for one in start.mounts for text in _texts(one)],
        start.argv,
        _pairs(start.env),
        _image_texts(image, kind),
        [start.network],
        [*flags, *([TERMINAL] if start.own_terminal else [])],
        [str(privileges.capabilities)] if privileges.capabilities is not None else [],
        [str(text) for pair in options.items() for text in pair],
        _pairs(shared.sysctls if shared else {}),
        *((image.volumes, image.masked_paths, image.read_only_paths) if image else ((), (), ())),
        [privileges.seccomp],
        [text for one in start.mounts if one.options for text in (one.path, " ".join(one.options))],
        [one.requested_path or one.path for one in start.mounts],
    )


class MountNamespaces:
    """Starts processes in their own mount namespaces. ``kind`` is ``user`` if these need a user namespace, and
    otherwise ``mount``. Containers with images may also have the kind ``subordinate``; see ``image_users``."""

    def __init__(self, kind: str) -> None:
        self.kind = kind

    @classmethod
    async def find(cls) -> MountNamespaces | None:
        """Return the kind of namespaces that works on this machine, after a test. None if no kind works."""
        made = cls("mount" if os.geteuid() == 0 else "user")
        why = await asyncio.to_thread(made.check)
        if not why:
            if made.kind == "user" and (why := (await asyncio.to_thread(subordinate_ids.find)).why_none):
                log.info("event=single-user why=%r: programs in images cannot switch users", why)
            return made
        if made.kind == "user":
            why += f"; without root, mounts need user namespaces, but {user_namespaces.explain()}"
        log.warning(
            "event=no-mounts why=%r: volumes are not at their mountPath on this node, but below it in the working "
            "directory, and in $QD_VOLUMES, and pods find Services by the variables *_SERVICE_HOST, not by name", why
        )  # fmt: skip
        return None

    def spawn(
        self,
        start: ProcessStart,
        *,
        marks: Mapping[str, str],
        stdin: int,
        stdout: int,
        stderr: int = subprocess.STDOUT,
        terminal: bool = False,
        parent: procs.Parent | None = None,
    ) -> tuple[int, int]:
        """Start a process. Return its PID, and a descriptor for a ``HelperLink``.

        The descriptor is at its end when the program runs. See ``procs.spawn`` for ``terminal`` and ``parent``.

        Raises:
            OSError: the limit of processes or descriptors is reached.
        """
        joined = start.shared.descriptors if start.shared else []
        with ExitStack() as opened:
            told = opened.enter_context(memory_file(_request(start, self.kind)))
            status, theirs = (one.detach() for one in socket.socketpair(type=socket.SOCK_SEQPACKET))
            opened.callback(os.close, theirs)
            env = {**marks, **python_environment()}
            argv = helper_command(str(told), str(theirs))
            users = start.shared.pod_users if start.shared else self.kind
            if users == "subordinate" and not start.network and not joined:  # otherwise the user namespace exists
                argv = [*subordinate_ids.find().as_root, *argv]
            try:
                pid = procs.spawn(
                    argv,
                    env=env,
                    cwd="/",
                    stdin=stdin,
                    stdout=stdout,
                    stderr=stderr,
                    terminal=terminal,
                    keep=(told, theirs, *joined),
                    parent=parent,
                )
            except OSError:
                os.close(status)
                raise
        return pid, status

    def check_pids(self) -> str:
        """Return the reason why containers cannot have their own PID namespaces on this machine. Empty if they can."""
        argv = helper_command("--try-pids", self.kind)
        env = python_environment()
        try:
            done = despite_timeouts(
                lambda: subprocess.run(argv, env=env, capture_output=True, timeout=_CHECK_S, check=False)
            )
        except subprocess.TimeoutExpired as error:
            raise TimeoutError(str(error)) from error
        if done.stdout:  # the helper has forked a child of this process
            os.waitpid(int(done.stdout), 0)
        return done.stderr.decode(errors="replace").strip()

    def check(self) -> str:
        """Return the reason why mount namespaces do not work on this machine. Empty if they do. The test takes some
        tens of milliseconds."""
        try:
            return despite_timeouts(self._check_once)
        except subprocess.TimeoutExpired as error:
            return str(error)

    def _check_once(self) -> str:
        with tempfile.TemporaryDirectory() as folder:
            root, volume = Path(folder, "root"), Path(folder, "volume")
            for directory in (root, volume, volume / "inside"):
                directory.mkdir()
            mounts = (Mount(_MISSING, volume, "inside", read_only=True),)
            pid = 0
            try:
                env = {"PATH": os.environ.get("PATH", os.defpath)}
                start = ProcessStart(
                    ("sleep", str(_CHECK_S)), env, _MISSING, root, mounts, hostname="quarterdeck-check"
                )
                pid, status = self.spawn(start, marks={}, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
                with open(status, "rb") as said:
                    answers = select.poll()
                    answers.register(said, select.POLLIN)
                    if not answers.poll(1000 * _CHECK_S):
                        raise subprocess.TimeoutExpired("the mount helper", _CHECK_S)
                    if why := said.read().decode():
                        return why
                done = subprocess.run(
                    [*enter(pid, self.kind, _MISSING), "true"], capture_output=True, timeout=_CHECK_S, check=False
                )
                return "" if done.returncode == 0 else f"nsenter: {done.stderr.decode(errors='replace').strip()}"
            except OSError as error:
                return str(error)
            finally:
                if pid:
                    os.kill(pid, signal.SIGKILL)
                    os.waitpid(pid, 0)
