"""The parent of all containers that one agent starts. It outlives the agent, because only a parent learns exit codes.

This is a separate program, which imports little to stay small. Its last argument is the descriptor of a socket to the
agent; ``keeper_link`` is the other end. Each message has descriptors, of which the first is a file with the request.
The keeper exits when the agent and all these containers have ended.

While the agent runs, the keeper reaps only the children that the agent has named. So no PID is reused before the agent
has opened a pidfd.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # the modules ``signal`` and ``socket`` need much more memory
import _socket
import errno
import fcntl
import os
import select
import sys

#: The size of an exit file. It has the exit code, the signal and the number of OOM kills, or only spaces.
EXIT_BYTES = 32
_DESCRIPTORS_MAX = 32

#: The exit files and the memory control group of each child that the agent has named.
_Kept = dict[int, tuple[list[int], str]]


def main() -> None:
    agent = _socket.socket(fileno=int(sys.argv[-1]))
    os.set_inheritable(agent.fileno(), False)
    os.get_exec_path()  # imports a module, which each child would import otherwise
    woken, wake = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    _signal.set_wakeup_fd(wake)
    for number in (_signal.SIGCHLD, _signal.SIGHUP, _signal.SIGINT, _signal.SIGTERM, _signal.SIGPIPE, _signal.SIGXFSZ):
        _signal.signal(number, lambda *_: None)  # unlike SIG_IGN, a handler is not inherited by containers
    poll, kept = select.poll(), _Kept()
    poll.register(agent, select.POLLIN)
    poll.register(woken, select.POLLIN)
    while True:
        if woken in dict(poll.poll()):
            os.read(woken, 4096)
        elif not _serve(agent, kept):
            break
        for pid in list(kept):
            _reap_if_ended(pid, kept)
    while kept and (ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT)):
        _reap_if_ended(ended.si_pid, kept)


def _serve(agent: _socket.socket, kept: _Kept) -> bool:
    """Carry out one request. Return False if the agent has ended, or has stopped waiting for an answer."""
    started = 0
    try:
        word, rights, flags, _ = agent.recvmsg(16, _socket.CMSG_SPACE(4 * _DESCRIPTORS_MAX), _socket.MSG_CMSG_CLOEXEC)
        if not word or flags & _socket.MSG_CTRUNC:  # without free descriptors, leave new containers to a new keeper
            agent.close()
            return False
        first, *descriptors = memoryview(rights[0][2]).cast("i")
        with open(first, "rb") as file:
            texts = iter(file.read().split(b"\0"))  # see ``mounts.packed``
        request = [[next(texts) for _ in range(int(count))] for count in texts]
        if word == b"keep":
            pid, group = request[0]
            kept[int(pid)] = descriptors, os.fsdecode(group)
        else:
            agent.send(b"%d" % (started := _spawn(descriptors, request)))
    except ConnectionError:
        if started > 0:  # no agent knows this process
            kept[started] = [], ""
            _kill(started)
        return False
    return True


def _spawn(descriptors: list[int], request: list[list[bytes]]) -> int:
    """Start a program with these descriptors, and close them. Return its PID, or a negative errno."""
    (cwd, setsid), targets, argv, names, values = request
    numbers, env = list(map(int, targets)), dict(zip(names, values, strict=True))
    try:
        descriptors += os.pipe()
        *given, errors, report = descriptors
        if (pid := os.fork()) == 0:
            try:
                *given, report = (fcntl.fcntl(one, fcntl.F_DUPFD_CLOEXEC, max(numbers) + 1) for one in (*given, report))
                for descriptor, number in zip(given, numbers, strict=True):
                    os.dup2(descriptor, number)
                if setsid:
                    os.setsid()
                os.chdir(cwd)
                os.execvpe(argv[0], argv, env)  # noqa: S606 - the container's program
            except (OSError, ValueError) as error:
                os.write(report, b"%d" % getattr(error, "errno", errno.EINVAL))
            finally:
                os._exit(1)
        os.close(descriptors.pop())
        if failure := os.read(errors, 16):
            os.waitpid(pid, 0)
        return -int(failure) if failure else pid
    except OSError as error:
        return -(error.errno or errno.EINVAL)
    finally:
        for descriptor in descriptors:
            os.close(descriptor)


def _reap_if_ended(pid: int, kept: _Kept) -> None:
    files, group = kept.get(pid, ([], ""))
    try:
        if (end := os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)) is None:
            return
        if files:
            outcome = (end.si_status, 0) if end.si_code == os.CLD_EXITED else (128 + end.si_status, end.si_status)
            _end_container(pid, files, b"%d %d %d" % (*outcome, oom_kills(group)))
        os.waitpid(pid, 0)
    except ChildProcessError:
        pass  # its parent was an earlier keeper, so the files stay blank
    kept.pop(pid, None)
    for file in files:
        os.close(file)  # releases the lock


def _end_container(pid: int, files: list[int], outcome: bytes) -> None:
    """Write the exit files, and kill the process group. No other group has its number before the leader is reaped."""
    for file in files:
        try:
            os.pwrite(file, outcome.ljust(EXIT_BYTES), 0)
        except OSError:
            continue  # the disk has failed; a running agent reads the file in memory
    _kill(pid)


def _kill(pid: int) -> None:
    for kill in (os.kill, os.killpg):
        try:
            kill(pid, _signal.SIGKILL)
        except ProcessLookupError, PermissionError:
            continue  # the leader had no group yet, or the rest belongs to another user


def oom_kills(group: str) -> int:
    """Return how many processes of a control group the kernel has killed for lack of memory. 0 without the group."""
    for name in ("memory.events", "memory.oom_control") if group else ():
        try:
            with open(f"{group}/{name}") as file:
                return int(dict(line.split() for line in file).get("oom_kill", 0))
        except OSError:
            continue  # each version of control groups has only one of the files
    return 0


if __name__ == "__main__":
    main()
