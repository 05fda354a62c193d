"""Starts a container, or a command in a container::

    python -IS mount_helper.py SPEC STATUS         start a container; both arguments are descriptors, see ``spec``
    python -IS mount_helper.py SPEC -- COMMAND…    run a command in a container, and print errors
    python -IS mount_helper.py --try-pids KIND     print an error if containers cannot have their own PID namespaces
    python -IS mount_helper.py --socket FAMILY     send a TCP socket of the network namespace at stdin through stdout

A process cannot move itself to another PID namespace. So the helper forks the container's first process as a child of
the keeper, and exits. For a command, the helper stays as the command's parent.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # the module ``signal`` takes much longer to import
import _socket
import errno
import fcntl
import os
import resource
import stat
import sys
import termios

from node.runtime.helper import linux, namespaces, privileges
from node.runtime.helper.kernel_files import DEVICES, mount_kernel_files, show_usual_devices
from node.runtime.helper.root import OverlayRoot, Root
from node.runtime.helper.spec import (
    COMMAND_GROUPS,
    COMMAND_OPTIONS,
    PIDS,
    RECURSIVE,
    STARTED,
    SUPERVISED,
    TERMINAL,
    AgentSocket,
    StartSpec,
    mapping,
    read_groups,
)

__all__ = ["main"]

#: The prefix of the environment variables by which the agent finds the processes of a container or command.
_MARKS = "QD_"
_CONTAINER = "QD_CONTAINER_ID"
_UMASK = 0o022
_MOUNT_FLAGS = {"nodev": linux.NODEV, "noexec": linux.NOEXEC, "nosuid": linux.NOSUID, "ro": linux.RDONLY}


def main() -> None:
    os.umask(_UMASK)
    if sys.argv[1] == "--try-pids":
        _try_pids(sys.argv[2])
    elif sys.argv[1] == "--socket":
        _send_socket(int(sys.argv[2]), AgentSocket(1))
    elif sys.argv[2] == "--":
        _run_command(int(sys.argv[1]), sys.argv[3:])
    else:
        _run_container(StartSpec(int(sys.argv[1])), AgentSocket(int(sys.argv[2])))


def _send_socket(family: int, agent: AgentSocket) -> None:
    try:
        namespaces.join_network(linux.at(0))
        agent.tell("socket", descriptors=(_socket.socket(family).detach(),))
    except OSError as error:
        _fail(agent.descriptor, str(error))


# -- containers --------------------------------------------------------------------------------------------------------


def _run_container(spec: StartSpec, agent: AgentSocket) -> None:
    if spec.kind == "user" and not spec.ids:
        spec.ids = [os.geteuid(), os.getegid()]
    try:
        namespaces.enter_pod(spec, agent)
        namespaces.own_mounts(spec.hostname)
        shared_memory = namespaces.shared_memory(spec, agent)
        if spec.options:
            _become_first_process(spec, agent)
        _enter_root(spec, agent, shared_memory)
        if TERMINAL in spec.flags:
            _open_terminal(spec, agent)
        _restrict(spec)
        if spec.image:
            _reopen_null_input()
    except OSError as error:
        _fail(agent.descriptor, f"{error.filename or 'setting up the container'}: {error.strerror}")
    if spec.open_files_max:  # set the limit now, because the mounts need many descriptors
        resource.setrlimit(resource.RLIMIT_NOFILE, (spec.open_files_max,) * 2)
    try:
        _become(spec.argv, spec.env, spec.seccomp)
    except OSError as error:
        _fail(agent.descriptor, f"cannot run {spec.argv[0]!r}: {error.strerror}")


def _become_first_process(spec: StartSpec, agent: AgentSocket) -> None:
    """Continue as the container's first process, after the agent has put it into its control groups."""
    if not spec.options.get(PIDS):
        agent.tell(STARTED, str(os.getpid()))
    elif first := linux.fork_sibling():
        agent.tell(STARTED, str(first))
        os._exit(0)
    else:
        os.setsid()
    agent.wait_for_permission()
    if spec.image:
        _raise_oom_score(spec.options["oom_score_adj"])
        linux.unshare(linux.NEWCGROUP)


def _raise_oom_score(score: str) -> None:
    try:
        with open("/proc/self/oom_score_adj", "w") as file:
            file.write(score)
    except PermissionError:
        return  # only a privileged agent can give a container a lower score than its own


def _enter_root(spec: StartSpec, agent: AgentSocket, shared_memory: int) -> None:
    """Build the root directory, and change to it."""
    volumes, of_pod = [], os.path.dirname(spec.top) + "/"
    for (path, volume, inside, mode), requested in zip(spec.mounts, spec.requested_paths, strict=True):
        # Open all sources before a mount covers them. A source from another mount namespace cannot be mounted.
        source = linux.open_beneath(volume, inside)
        flags = sum({_MOUNT_FLAGS[word] for word in spec.mount_options.get(path, "").split()})
        depth = _depth(requested, path if spec.image else os.path.realpath(path))
        volumes.append((depth, requested, source, mode, volume, flags))
    # The agent cannot read the environment of every process, so it also finds processes by the name of one mount.
    name = f"{_CONTAINER}={os.environ.get(_CONTAINER, '')}"
    root = OverlayRoot(spec) if spec.image else Root(spec.top, name)
    if spec.image:
        mount_kernel_files(root, spec, name, shared_memory)
    of_node = of_pod.rsplit("/", 3)[0] + "/"
    for _, path, source, mode, volume, flags in sorted(volumes, key=lambda one: one[0]):
        place = root.resolve(path)
        no_devices = spec.image and "privileged" not in spec.flags and not _may_be_opened(volume, of_node)
        own = volume.startswith(of_pod)
        root.add(place, source, read_only=bool(mode), own=own, flags=flags | (linux.NODEV if no_devices else 0))
        if no_devices and place == "/dev":
            show_usual_devices(root)
        if mode == RECURSIVE and not own:  # the host mounts nothing inside the pod's own volumes
            linux.seal_tree(root.top + place)
    root.finish()
    if spec.image:  # paths of the image could lead through /proc/self/fd to the host's directories
        linux.close_range(3, linux.last_descriptor(), kept=agent.descriptor)
    _forbid_imports()
    linux.change_root(spec.top, drop_old=bool(spec.image))
    if spec.image:
        spec.cwd = _own_place(spec.cwd)
        os.makedirs(spec.cwd, exist_ok=True)
        if spec.ids[:1] == [0]:
            privileges.spare_apt_the_switch()


def _depth(requested: str, resolved: str) -> tuple[int, int]:
    """Return the key by which outer volumes come first. Links count too: /var/run/a is in both /var and /run."""
    return max(requested.count("/"), resolved.count("/")), resolved.count("/")


def _may_be_opened(volume: str, of_node: str) -> bool:
    """Return whether a volume is a device that an unprivileged container may open: one of ``volumeDevices``, or one
    that every container has. Look at the whole volume and not at a subPath, which a container could have created."""
    found = os.stat(volume)
    if stat.S_ISBLK(found.st_mode):
        return volume.startswith(of_node)
    return stat.S_ISCHR(found.st_mode) and (os.major(found.st_rdev), os.minor(found.st_rdev)) in DEVICES.values()


def _open_terminal(spec: StartSpec, agent: AgentSocket) -> None:
    """Create a terminal in the container's /dev/pts, and send its other end to the agent."""
    theirs, ours = os.openpty()
    agent.tell(TERMINAL, descriptors=(theirs,))
    for number in range(3):
        os.dup2(ours, number)
    fcntl.ioctl(0, termios.TIOCSCTTY, 0)
    if spec.run_as:
        os.fchown(0, spec.run_as[0], -1)
    if not os.path.lexists("/dev/console"):
        linux.touch("/dev/console")
        linux.mount(os.ttyname(0), "/dev/console", "", linux.BIND)


def _restrict(spec: StartSpec) -> None:
    if "read_only" in spec.flags:
        linux.restrict("/", linux.RDONLY)
    if spec.kind == "user":
        namespaces.narrow_users(spec.ids, has_hostname=bool(spec.hostname))
        if spec.image:
            privileges.pretend_to_switch_users()
    if spec.options.get(PIDS):
        linux.hide_from_container()
    if "no_new_privileges" in spec.flags:
        privileges.forbid_new_privileges()
    if spec.capabilities is not None:
        privileges.limit_capabilities(spec.capabilities)
    os.chdir(spec.cwd)
    privileges.switch(spec.run_as, has_image=bool(spec.image), has_filter=bool(spec.seccomp))


def _try_pids(kind: str) -> None:
    """Print why a PID namespace cannot have its own /proc. A container around the agent can hide parts of its /proc,
    and then the kernel refuses a new one."""
    try:
        linux.unshare(linux.NEWPID | (linux.NEWUSER if kind == "user" else 0))
        namespaces.own_mounts("")
        if first := linux.fork_sibling():
            os.write(1, b"%d" % first)
        else:
            linux.mount("proc", "/proc", "proc", linux.NOSUID | linux.NODEV | linux.NOEXEC)
    except OSError as error:
        _fail(2, f"{error.filename}: {error.strerror}")
    os._exit(0)


# -- commands ----------------------------------------------------------------------------------------------------------


def _run_command(spec: int, argv: list[str]) -> None:
    (pid, cwd), run_as, env, *optional = read_groups(spec)
    seccomp = optional[0][0] if optional else ""  # an agent of 0.9.0 leaves out an empty group
    options = os.environ.get(COMMAND_OPTIONS, "").split()
    marks = {name: value for name, value in os.environ.items() if name.startswith(_MARKS)}
    try:
        with open(f"/proc/{pid}/status", "rb") as file:
            status = file.read()
        _share_limits(pid, os.environ.get(COMMAND_GROUPS, "").splitlines())
        _forbid_imports()
        namespaces.enter_container(int(pid))
        linux.hide_from_container()
        if SUPERVISED in options:
            _supervise_child()
        if TERMINAL in options:
            fcntl.ioctl(0, termios.TIOCSCTTY, 0)
        if b"\nNoNewPrivs:\t1" in status:
            privileges.forbid_new_privileges()
        privileges.limit_capabilities(int(status.rpartition(b"\nCapBnd:")[2].split()[0], 16))
        if run_as:
            _give_streams(int(run_as[0]))
        elif "host" not in options:
            privileges.pretend_to_switch_users()
        os.chdir(_own_place(cwd))
        privileges.switch(list(map(int, run_as)), has_image="host" not in options, has_filter=bool(seccomp))
        _reopen_null_input()
        _become(argv, {**mapping(env), **marks}, seccomp)
    except OSError as error:
        _fail(2, f"cannot run {argv[0]!r}: {error.strerror}\n")


def _share_limits(pid: str, groups: list[str]) -> None:
    """Join the control groups of a container, and take the OOM score of its first process."""
    for group in groups:
        with open(f"{group}/cgroup.procs", "w") as file:
            file.write("0")
    with open(f"/proc/{pid}/oom_score_adj") as file:
        _raise_oom_score(file.read())


def _give_streams(uid: int) -> None:
    """Let a user open the command's pipes or terminal by name, such as /dev/stderr."""
    for number in range(3):
        if stat.S_ISFIFO(os.fstat(number).st_mode) or os.isatty(number):
            os.fchown(number, uid, -1)


def _supervise_child() -> None:
    """Fork, and return in the child, which has its own session. The parent exits with the child's exit code.

    The parent forwards SIGHUP to the child's process group, and turns SIGTERM into SIGKILL. After either signal, the
    group is killed when the child ends. The parent itself should not be killed: a container cannot end before all its
    processes are reaped.
    """
    awaited = {_signal.SIGCHLD, _signal.SIGHUP, _signal.SIGTERM}
    before = _signal.pthread_sigmask(_signal.SIG_BLOCK, awaited)
    child = os.fork()
    if child == 0:
        os.setsid()
        _signal.pthread_sigmask(_signal.SIG_SETMASK, before)
        return
    os.closerange(0, 3)  # the agent must notice when the command closes its input
    aborted = False
    while not os.waitid(os.P_PID, child, os.WEXITED | os.WNOHANG | os.WNOWAIT):
        number = _signal.sigwait(awaited)
        if number != _signal.SIGCHLD:
            aborted = True
            _signal_group(child, _signal.SIGKILL if number == _signal.SIGTERM else number)
    if aborted:
        _signal_group(child, _signal.SIGKILL)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    os._exit(code if code >= 0 else 128 - code)


def _signal_group(child: int, number: int) -> None:
    try:
        os.killpg(child, number)
    except ProcessLookupError:  # the child has not created its group yet
        os.kill(child, number)


# -- both --------------------------------------------------------------------------------------------------------------


def _forbid_imports() -> None:
    """Call this before the container's files replace the host's. Python imports modules on its own, for example to
    print an exception, and would run the image's code with all privileges of this process."""
    sys.path.clear()


def _reopen_null_input() -> None:
    """If the input is the host's /dev/null, replace it with the container's, which root may give another owner."""
    if os.fstat(0).st_rdev == os.makedev(*DEVICES["null"]) and os.path.exists("/dev/null"):
        null = os.open("/dev/null", os.O_RDWR)
        os.dup2(null, 0)
        os.close(null)


def _own_place(path: str) -> str:
    """Resolve the links of a path by their text. If the kernel followed links in /proc, they could lead to directories
    of other processes, or to files that this process has open."""
    return os.path.realpath(path)


def _become(argv: list[str], env: dict[str, str], seccomp: str) -> None:
    """Replace this process with a program, as ``os.execvpe`` does. That function imports a module, which the user of
    the container may not be allowed to read. Raises OSError."""
    for number in (_signal.SIGPIPE, _signal.SIGXFSZ):  # Python ignores them, and the program would inherit this
        _signal.signal(number, _signal.SIG_DFL)
    places = [""] if "/" in argv[0] else [f"{place or '.'}/" for place in env.get("PATH", os.defpath).split(":")]
    found: OSError = FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
    if seccomp:
        privileges.filter_calls(bytes.fromhex(seccomp))
    for place in places:
        try:
            os.execve(place + argv[0], argv, env)  # noqa: S606 - the container's program
        except FileNotFoundError, NotADirectoryError:
            continue
        except OSError as error:
            found = error
        except ValueError as error:  # the name of the program or of a variable is empty
            raise OSError(errno.EINVAL, str(error)) from error
    raise found


def _fail(descriptor: int, why: str) -> None:
    os.write(descriptor, why.encode(errors="replace"))
    os._exit(1)
