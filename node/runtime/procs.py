"""Starts, identifies and signals processes on Linux. The module contains no policy.

A process is identified by its PID, its start time in clock ticks since boot, and the ID of the boot. The PID alone is
not enough, because another process may get the same PID later. The functions need no privileges. Only :func:`reap`
reaps children. So processes are started by :func:`spawn`, and not through asyncio, which has its own child watchers.
"""

from __future__ import annotations

import contextlib
import errno
import os
import resource
import select
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from controlplane.base.host import kernel
from controlplane.base.host.mount_table import read_mounts

__all__ = [
    "COMMAND_MARKER",
    "MARKER",
    "Parent",
    "ProcessIdentity",
    "boot_id",
    "environment_of",
    "identity_of",
    "is_alive",
    "kill_group",
    "kill_marked",
    "kill_where",
    "limit",
    "open_files_limit",
    "outcome_of_adopted",
    "raise_oom_score",
    "reap",
    "restore_child_signals",
    "spawn",
    "tool",
]

#: A variable in the environment of all processes of a container. Its value is the container's ID. With it, the agent
#: finds processes that have left the process group, such as daemons with their own session.
MARKER = "QD_CONTAINER_ID"
#: An additional variable in the environment of processes that belong to a command in the container.
COMMAND_MARKER = "QD_COMMAND_ID"


#: The signals that Python itself ignores. subprocess restores their default action in children.
_RESTORED = frozenset({signal.SIGPIPE, signal.SIGXFSZ})
#: How often, and at which interval, the environment of a process is read while the process starts another program.
_EXEC_CHECKS_MAX = 1_000
_EXEC_CHECK_MS = 1
#: How long a search waits for the end of a killed process, and for how many of them. Each needs a descriptor.
_END_WAIT_MS = 5_000
_AWAITED_MAX = 64

#: Starts a child of another process, and returns its PID. The arguments are the command, the environment, the working
#: directory, the descriptors by their numbers in the child, and whether the child gets its own session.
Parent = Callable[[Sequence[str], Mapping[str, str], str, Mapping[int, int], bool], int]


@dataclass(frozen=True, slots=True)
class ProcessIdentity:
    """The unique identity of a process."""

    pid: int
    start_ticks: int
    boot_id: str


def boot_id() -> str:
    """Return the ID of the machine's current boot. Empty on other systems than Linux, where nodes are simulated."""
    if sys.platform != "linux":
        return ""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def identity_of(pid: int) -> ProcessIdentity | None:
    """Return the identity of a process. None if it does not exist or is a zombie."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_bytes()
    except FileNotFoundError, ProcessLookupError:
        return None
    # The name of the command is in brackets, and can contain any byte. Field 3, the state, follows the last bracket.
    fields = stat.rpartition(b")")[2].split()
    if fields[0] in (b"Z", b"X"):
        return None
    return ProcessIdentity(pid=pid, start_ticks=int(fields[19]), boot_id=boot_id())


def is_alive(identity: ProcessIdentity) -> bool:
    """Return whether this process, and not another one with the same PID, is still running."""
    return identity_of(identity.pid) == identity


def restore_child_signals() -> None:
    """Make sure that children do not inherit ignored signals, for example from ``nohup`` or a shell's ``&``. Containers
    must receive their stop signals. This process still ignores the signals. Call this once, in the main thread.

    Ignored signals are inherited through exec, but handled signals are not. So each ignored signal gets a handler that
    does nothing.
    """
    for signum in signal.valid_signals():
        if signal.getsignal(signum) is signal.SIG_IGN and signum not in _RESTORED:
            signal.signal(signum, _nothing)


def _nothing(_signum: int, _frame: object) -> None:
    """Ignore a signal, but not in children."""


def spawn(
    argv: Sequence[str],
    *,
    env: Mapping[str, str],
    cwd: Path | str,
    stdout: int,
    stdin: int = subprocess.DEVNULL,
    stderr: int = subprocess.STDOUT,
    run_as: Sequence[int] = (),
    terminal: bool = False,
    like: int = 0,
    within: Sequence[str] = (),
    keep: Sequence[int] = (),
    parent: Parent | None = None,
) -> int:
    """Start a process in its own session and process group. Return its PID. The caller must reap it.

    No code runs between fork and exec (no ``preexec_fn``). The agent has threads of gRPC, and Python code after a fork
    could deadlock on their locks.

    Args:
        run_as: the user, the group and further groups; empty: those of this process. The program ``setpriv`` of
            util-linux switches the user. If subprocess did this, it would have to fork, and run fork handlers of gRPC,
            which crash.
        terminal: the standard input is a terminal, which becomes the controlling terminal of the session. The program
            ``setsid`` of util-linux creates the session, shortly after this function returns.
        like: the PID of a process whose priority and limit of open files the new process gets before it starts.
            :func:`limit` would set them too late for the children of a short command.
        within: a program that runs the command in another mount namespace, and in a directory there. Then ``cwd`` has
            no effect.
        keep: descriptors that the process inherits.
        parent: starts and reaps the process instead of the caller. All three streams must then be descriptors.
    Raises:
        OSError: the process could not be started. ``filename`` is the missing file.
    """
    if (run_as or terminal or like) and not within:
        # Check whether the program exists. Otherwise the helper programs would report the error in the command's
        # output.
        program = str(Path(cwd) / argv[0]) if "/" in argv[0] else argv[0]
        if shutil.which(program, path=env.get("PATH", os.defpath)) is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), argv[0])
    if run_as:
        argv = _as_user(argv, run_as)
    if within:
        argv, cwd = [*within, *argv], "/"
    if like:
        argv = [*_limits_of(like), *argv]
    if terminal:
        argv = [tool("setsid", "gives it a terminal"), "--ctty", "--", *argv]
    if parent is not None:
        return parent(argv, env, str(cwd), {0: stdin, 1: stdout, 2: stderr} | {one: one for one in keep}, not terminal)
    process = subprocess.Popen(
        list(argv),
        stdin=stdin,
        stdout=stdout,
        stderr=stderr,
        env=dict(env),
        cwd=cwd,
        start_new_session=not terminal,
        pass_fds=tuple(keep),
    )
    process.returncode = 0  # reap() waits for the process, so the Popen object must not
    return process.pid


def _as_user(argv: Sequence[str], run_as: Sequence[int]) -> list[str]:
    uid, gid, *further = run_as
    groups = f"--groups={','.join(map(str, further))}" if further else "--clear-groups"
    switch = tool("setpriv", "runs it as another user")
    return [switch, f"--reuid={uid}", f"--regid={gid}", groups, "--", *argv]


def _limits_of(other: int) -> list[str]:
    """Return programs that run a command with the limits of another process. Empty if these are the limits of this
    process."""
    try:
        files = resource.prlimit(other, resource.RLIMIT_NOFILE)
        nice = os.getpriority(os.PRIO_PROCESS, other) - os.getpriority(os.PRIO_PROCESS, 0)
    except OSError:  # the process has ended, or has switched to another user
        return []
    prefix = []
    if files != resource.getrlimit(resource.RLIMIT_NOFILE):
        soft, hard = ("unlimited" if one == resource.RLIM_INFINITY else str(one) for one in files)
        prefix += [tool("prlimit", "limits its open files"), f"--nofile={soft}:{hard}"]
    if nice > 0:
        prefix += [tool("nice", "gives it its priority"), "-n", str(nice)]
    return prefix


def tool(name: str, purpose: str) -> str:
    """Return the path of a program. ``purpose`` is the text for the error message. Raises FileNotFoundError: the
    program is not installed."""
    found = shutil.which(name)
    if found is None:
        raise FileNotFoundError(errno.ENOENT, f"the program {name}, which {purpose}, is not installed")
    return found


def open_files_limit(wanted: int) -> int:
    """Return the wanted limit, or the highest limit that this process may set if that is lower."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    return wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)


def limit(pid: int, *, open_files_max: int, nice: int) -> None:
    """Set the limits of a process that was just started. 0 leaves a limit unchanged.

    The limits are set after exec, for the reason in :func:`spawn`. Children of the process inherit them.
    """
    try:
        if open_files_max:
            resource.prlimit(pid, resource.RLIMIT_NOFILE, (open_files_limit(open_files_max),) * 2)
        if nice:
            # A process with a terminal creates its group a little later.
            which = os.PRIO_PGRP if os.getpgid(pid) == pid else os.PRIO_PROCESS
            os.setpriority(which, pid, os.getpriority(os.PRIO_PROCESS, 0) + nice)
    except ProcessLookupError:
        pass  # the process has ended already, and its end is reported as usual


def raise_oom_score(pid: int, score: int) -> None:
    """Make the kernel kill a process earlier when memory runs out. A score that is not higher changes nothing."""
    path = Path(f"/proc/{pid}/oom_score_adj")
    with contextlib.suppress(OSError):  # the process has ended, or has become another user's
        if score > int(path.read_text()):
            path.write_text(str(score))


def kill_group(pgid: int, signum: int) -> bool:
    """Send a signal to a process group. Return False if the group is empty. The leader must not be reaped yet, because
    otherwise another group may have the same number."""
    try:
        os.killpg(pgid, signum)
    except ProcessLookupError:
        return False
    return True


def reap(pid: int) -> tuple[int, int] | None:
    """Return the exit code and the signal of an ended child. None if the process is no child of this agent, but was
    adopted."""
    try:
        result = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG)
    except ChildProcessError:
        return None
    if result is None:
        return None
    if result.si_code == os.CLD_EXITED:
        return result.si_status, 0
    return 128 + result.si_status, result.si_status


def outcome_of_adopted(pidfd: int) -> tuple[int, int] | None:
    """Return the same as :func:`reap` for an ended process that is no child of this agent. None if the kernel does
    not tell. Call this in a thread."""
    if (status := kernel.pidfd_exit_status(pidfd)) is None:
        return None
    code = os.waitstatus_to_exitcode(status)
    return (code, 0) if code >= 0 else (128 - code, -code)


def environment_of(pid: int) -> dict[str, str]:
    """Return the environment with which a process was started. Empty if the process has ended, or this process may not
    read it."""
    try:
        raw = _read_environment(pid)
    except FileNotFoundError, ProcessLookupError, PermissionError:
        return {}
    pairs = (entry.partition(b"=") for entry in raw.split(b"\0") if entry)
    return {os.fsdecode(key): os.fsdecode(value) for key, _, value in pairs}


def _read_environment(pid: int) -> bytes:
    """Read ``/proc/PID/environ``. The file is empty for a moment while the process starts another program, so the
    function then waits for that program. Raises OSError."""
    for _ in range(_EXEC_CHECKS_MAX):
        if raw := Path(f"/proc/{pid}/environ").read_bytes():
            return raw
        # These are the fields 23 (vsize), 27 (endcode), 50 (env_start) and 51 (env_end) of proc_pid_stat(5).
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
        has_memory, is_loaded, is_empty = fields[20] != b"0", fields[24] != b"0", fields[47] == fields[48]
        if not has_memory or (is_loaded and is_empty):
            break
        select.poll().poll(_EXEC_CHECK_MS)
    return b""


def kill_marked(ids: frozenset[str], marker: str = MARKER, *, waits: bool = True) -> int:
    """Kill all processes that have one of these IDs in their environment, or as the source of a mount. Return their
    number. With ``waits``, give them a few seconds to end.

    The mount finds processes whose environment is empty, overwritten or unreadable. The function reads ``/proc`` of all
    processes, so call it in a thread.
    """
    wanted = {f"{marker}={one}".encode() for one in ids}
    prefix, own = f"{marker}=".encode(), os.stat("/proc/self/ns/mnt").st_ino

    def is_marked(pid: int) -> bool:
        environment = []
        with contextlib.suppress(PermissionError):
            environment = _read_environment(pid).split(b"\0")
        if marker != MARKER or any(entry.startswith(prefix) for entry in environment):
            return not wanted.isdisjoint(environment)
        has_mounts = os.stat(f"/proc/{pid}/ns/mnt").st_ino != own  # the list of mounts is slow to read
        return has_mounts and any(os.fsencode(mount.source) in wanted for mount in read_mounts(Path(f"/proc/{pid}")))

    return _kill_each(is_marked, waits=waits)


def kill_where(file: str, is_wanted: Callable[[bytes], bool]) -> int:
    """Kill all processes for which ``is_wanted`` accepts the content of a file in ``/proc/PID``. Return their number.
    Call this in a thread, too."""
    return _kill_each(lambda pid: is_wanted(Path(f"/proc/{pid}/{file}").read_bytes()), waits=False)


def _kill_each(is_wanted: Callable[[int], bool], *, waits: bool) -> int:
    """Kill all processes whose PID ``is_wanted`` accepts. Return their number."""
    with contextlib.ExitStack() as closing:
        killed, awaited = 0, list[int]()
        for descriptor in _killed(is_wanted):
            killed += 1
            if waits and killed <= _AWAITED_MAX:
                awaited.append(os.dup(descriptor))
                closing.callback(os.close, awaited[-1])
        _wait_for_ends(awaited)
    return killed


def _killed(is_wanted: Callable[[int], bool]) -> Iterator[int]:
    """Kill the processes one after another, and yield the descriptor of each, which is valid until the next one."""
    for entry in os.scandir("/proc"):
        if not entry.name.isdigit():
            continue
        pid = int(entry.name)
        try:
            descriptor = kernel.pidfd_open(pid)
        except ProcessLookupError, OSError:
            continue  # the process has ended, or the number belongs to a thread
        try:
            # The descriptor was opened before this read, so both refer to the same process.
            if is_wanted(pid):
                kernel.pidfd_send_signal(descriptor, signal.SIGKILL)
                yield descriptor
        except FileNotFoundError, ProcessLookupError, PermissionError:
            continue  # the process has ended, or belongs to another user, and so to no container of this agent
        except OSError as error:
            if error.errno != errno.EINVAL:  # a zombie has no mounts
                raise
        finally:
            os.close(descriptor)


def _wait_for_ends(descriptors: Sequence[int]) -> None:
    """Wait for killed processes. Another search would not do: a process loses its marks before it closes its ports."""
    for descriptor in descriptors:
        waiter = select.poll()
        waiter.register(descriptor, select.POLLIN)
        if not waiter.poll(_END_WAIT_MS):
            return  # a process that waits for a disk may never end
