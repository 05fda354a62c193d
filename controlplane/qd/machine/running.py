"""Starts, watches and stops the two processes of a machine: the replica and the agent.

Each process has its own session, so Ctrl-C reaches only this program. It then stops the agent first, and the replica
after it. The pods keep running for the next agent, unless the machine shuts down or its settings say otherwise.

A process that ends by itself is restarted. But if it ends soon after its first start, before it has served, a restart
would not help. Then this program ends, with an error that says why. Later failures do not end this program.

If this program is killed, the processes keep running, and the next start replaces them. It replaces the replica first.
Once the new replica serves, it replaces the agent, and the new agent adopts the pods. An upgrade works in the same way
(:func:`begin_anew`). So pods are not lost if a new replica fails to start.
"""

from __future__ import annotations

import asyncio
import errno
import fcntl
import os
import re
import shlex
import signal
import sys
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Final, Self

import aiohttp

from controlplane.base.agent_state.duplicates import DuplicateMachineError, check_not_duplicate
from controlplane.base.clock import Clock, SystemClock, until_tick_s, wait_event
from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.base.files.log_files import rotate
from controlplane.base.files.presence import is_dir
from controlplane.base.host.kernel import pidfd_open
from controlplane.base.host.system import is_linux, is_shutting_down
from controlplane.base.processes.options import split_address
from controlplane.base.security import identity
from controlplane.base.security.pki import read_certificate
from controlplane.local.environment import environment
from controlplane.local.pods import kill_helpers
from controlplane.local.processes import ProcessError, Processes
from controlplane.local.procfs import catches
from controlplane.network.serving import ServingReport, report_path
from controlplane.qd.local_cluster.cluster import EVERY_NAME
from controlplane.qd.local_cluster.losses import DAMAGE
from controlplane.qd.local_cluster.spec import api_names
from controlplane.qd.machine import trial
from controlplane.qd.machine.agent_restart import announce_restart
from controlplane.qd.machine.backups import archive_of, backup_flags
from controlplane.qd.machine.cleanup import check_runtime, remove_pods
from controlplane.qd.machine.removed import MachineRemovedError, delete_keys, is_removed
from controlplane.qd.machine.routes import call_stand_in, network_flags, route_pods
from controlplane.qd.machine.settings import MachineSettings, has_authority_key, pki_of
from controlplane.recovery import quarantine
from controlplane.replica.moving.saved import load_store
from controlplane.transport.ports.listener import bind_http
from controlplane.transport.tls import TlsFiles

__all__ = [
    "AGENT",
    "COMMAND",
    "MAKE_ROOM",
    "REPLICA",
    "SHUT_DOWN",
    "SIGNALS",
    "MachineProcesses",
    "MachineRemovedError",
    "agent_argv",
    "begin_anew",
    "certificate",
    "check_ports",
    "has_lost_store",
    "is_running",
    "processes_of",
    "replica_argv",
    "served_names",
    "stop_command",
]

REPLICA: Final = "replica"
AGENT: Final = "agent"
#: This program's own record.
COMMAND: Final = "command"
#: Sent to this program, the signal means: restart as the release that is installed now. Sent to an agent, it means:
#: end, and leave the pods to the next agent.
MAKE_ROOM: Final = signal.SIGUSR1
#: Sent to this program or to an agent, the signal means: end the pods in order, and stop.
#: macOS lacks it, and loads this module only for other commands.
SHUT_DOWN: Final = signal.SIGPWR if is_linux() else signal.SIGTERM
#: All signals that this program handles.
SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, MAKE_ROOM, SHUT_DOWN)
_LOOK_S: Final = 0.5
#: A process that ends within this time after its first start is not restarted. Later, the time between two starts is at
#: least this long.
_SOON_S: Final = 10.0
#: Time limit for an agent that leaves its pods running.
_AGENT_LEAVE_S: Final = 20.0
_REPLICA_STOP_S: Final = 20.0
#: The last message of a replica that `qd member remove` has stopped (``raft.member_directory``). It must start a line,
#: because other messages quote the text of clients.
_REMOVED: Final = re.compile(
    r"^quarterdeck: replica \S+ stopped: member \S* \(\w+\) was removed from the cluster ", re.MULTILINE
)
_TAIL_BYTES: Final = 64 * 1024
_READY_POLL_S: Final = 0.1
#: The time that the command needs to start or stop, in addition to the time of its agent.
_COMMAND_S: Final = 30.0
#: A command that stops makes its lock file this long. A hole needs no free space.
_STOPPING_BYTES: Final = 1


def replica_argv(
    machine: MachineSettings, folder: Path, tls: TlsFiles, moved: Iterable[MachineSettings] = ()
) -> list[str]:
    """Return the command line of the machine's replica. ``moved`` are other replicas that it must look for at new
    addresses."""
    members = ",".join(f"{one.name}={one.peer}@{one.client}@{one.http}" for one in (machine, *moved))
    return [
        sys.executable, "-m", "controlplane", "--name", machine.name, "--data-dir", str(folder / "replica"),
        "--initial-cluster", members,
        *(["--initial-cluster-state", "existing", "--join", ",".join(machine.endpoints)] if machine.endpoints else []),
        "--cluster-token", machine.cluster_token, *backup_flags(machine, folder),
        "--cluster-cidr", machine.cluster_cidr, "--service-cidr", machine.service_cidr, *machine.cluster_flags,
        *(["--non-voting"] if machine.non_voting else []),
        *machine.cluster.replica_flags(), *_tls(tls), *machine.replica_args,
    ]  # fmt: skip


def agent_argv(machine: MachineSettings, folder: Path, tls: TlsFiles) -> list[str]:
    """Return the command line of the machine's agent, or of the process that takes its place beside a kubelet."""
    if machine.kubelet:
        return [
            sys.executable, "-m", "node.kubelet_network", "--name", machine.name, "--address", machine.address,
            "--endpoints", ",".join(machine.replicas), "--state-dir", str(folder / "node"),
            "--cluster-cidr", machine.cluster_cidr, "--service-cidr", machine.service_cidr,
            "--metrics-listen", machine.agent_http, *_tls(tls), *machine.node_args,
        ]  # fmt: skip
    return [
        sys.executable, "-m", "node", "--name", machine.name, "--endpoints", ",".join(machine.replicas),
        "--state-dir", str(folder / "node"), "--listen", machine.agent, "--metrics-listen", machine.agent_http,
        *network_flags(machine), *machine.cluster.agent_flags(), *_tls(tls), *machine.node_args,
    ]  # fmt: skip


def _tls(files: TlsFiles) -> list[str]:
    return ["--tls-ca", str(files.ca), "--tls-cert", str(files.cert), "--tls-key", str(files.key)]


def processes_of(folder: Path) -> Processes:
    """Return the recorded processes of the machine in that folder."""
    return Processes(folder / "run", folder / "log")


def stop_command(folder: Path, machine: MachineSettings, *, ends_pods: bool = True) -> None:
    """Stop the `qd server` or `qd join` that runs a machine."""
    processes = processes_of(folder)
    pid = processes.pid(COMMAND)
    # 0.9.0 ends its pods at SIGTERM, and systemd would restart it after a signal that it does not handle.
    signum = SHUT_DOWN if ends_pods and pid is not None and catches(pid, SHUT_DOWN) else signal.SIGTERM
    processes.stop([COMMAND], timeout_s=machine.agent_stop_s + machine.replica_grace_s + _COMMAND_S, signum=signum)


async def is_running(folder: Path, machine: MachineSettings, clock: Clock) -> bool:
    """Whether another command runs the machine. If that command is starting or stopping, wait for the result."""
    deadline_s = clock.monotonic() + machine.agent_stop_s + machine.replica_grace_s + _COMMAND_S
    while clock.monotonic() < deadline_s:
        if (pid := processes_of(folder).pid(COMMAND)) == os.getpid() or (pid is None and not _is_locked(folder)):
            break
        if pid is not None and catches(pid, MAKE_ROOM) and (folder / "lock").stat().st_size != _STOPPING_BYTES:
            return True
        await clock.sleep(_READY_POLL_S)
    return False


def _is_locked(folder: Path) -> bool:
    try:
        with (folder / "lock").open() as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def begin_anew(folder: Path) -> None:
    """Replace this program with the installed version of `qd server`, in the same process. So systemd, or another
    parent process, does not see an exit. The replica, the agent and the pods keep running until the new program
    replaces them. Does not return."""
    # Block the signals: before the new program has installed its handlers, a signal would kill it. It handles blocked
    # signals later (`until_stopped`).
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    try:
        os.execv(sys.executable, [sys.executable, sys.argv[0], "server", "--data-dir", os.fspath(folder)])  # noqa: S606
    finally:  # the program does not exist
        signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)


class MachineProcesses:
    """Holds the lock on a machine's folder, and manages its processes. As a context manager, it stops the processes on
    exit. If it exits because a process could not start, processes of an earlier command keep running.

    Raises (on entry):
        ConfigError: another command manages the machine.
    """

    def __init__(self, folder: Path, *, say: Callable[[str], None], clock: Clock | None = None) -> None:
        self.folder = folder
        self.processes = processes_of(folder)
        self.say = say
        self._clock = clock or SystemClock()
        self._lock = -1
        #: The command line and the last start time of each started process, by name.
        self._commands: dict[str, list[str]] = {}
        self._started_s: dict[str, float] = {}
        self._pids: dict[str, int] = {}
        #: The size of each process's log at its last start.
        self._log_starts: dict[str, int] = {}
        #: Names of processes that have served, or that ran for some time after a start.
        self._lived: set[str] = set()
        self._machine = MachineSettings(name="", address="")  # the defaults, until :meth:`start`
        self._removed = False
        #: Whether the replica has loaded its state and tried to reach its peers. :meth:`ready` sets this.
        self.replica_answers = False
        #: Returns the context in which :meth:`upgrade` replaces this program.
        self.around_upgrade: Callable[[], AbstractContextManager[None]] = nullcontext
        #: Whether the caller is blocked until a process has made room for its successor.
        self.is_replacing = False
        #: Whether :meth:`stop` ends the pods, whatever the settings say.
        self.ends_pods = False
        #: Whether this command has changed the settings itself, and not another one that waits for the result.
        self.has_changed_settings = False

    def __enter__(self) -> Self:
        try:
            self.folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            self._lock = os.open(self.folder / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.ftruncate(self._lock, 0)
        except BlockingIOError:
            os.close(self._lock)
            raise ConfigError(
                f"this machine is running already: another `qd server` or `qd join` uses {self.folder}; see `qd status`"
            ) from None
        except OSError as error:
            raise ConfigError(
                f"cannot write {self.folder}: {error.strerror}; run this as root, or use another folder with --data-dir"
            ) from error
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        failed = (
            kind is not None
            and issubclass(kind, QuarterdeckError)
            and not issubclass(kind, (MachineRemovedError, DuplicateMachineError))
        )
        try:
            self.announce_stop()
            if self._commands:
                self.stop(self._machine, self._commands if failed else (AGENT, REPLICA))
            if self._removed:
                delete_keys(self.folder)
        finally:
            os.close(self._lock)

    def announce_stop(self) -> None:
        """Make :func:`is_running` wait for the end of this command."""
        with suppress(OSError):  # the disk has become read-only
            os.ftruncate(self._lock, _STOPPING_BYTES)

    def change_settings(self, before: MachineSettings, after: MachineSettings) -> None:
        """Save the settings for :meth:`start`, on trial if they are new. Raises ConfigError."""
        check_runtime(self.folder / "node", before, after)
        trial.begin(self.folder, before, after)
        self.has_changed_settings = after != before

    def has_started(self, machine: MachineSettings) -> bool:
        """Whether this command has started all processes of the machine."""
        return (REPLICA in self._commands or not machine.replica) and (AGENT in self._commands or not machine.node)

    def stop_all(self, machine: MachineSettings) -> None:
        """Stop the agent, all pods and the replica, also those of an earlier command. The volumes stay.

        Raises:
            ConfigError: a pod cannot be stopped.
        """
        self._commands.clear()
        self._started_s.clear()
        self.processes.stop([AGENT], timeout_s=machine.agent_stop_s, signum=SHUT_DOWN)
        self.processes.stop([REPLICA], timeout_s=_REPLICA_STOP_S + machine.replica_grace_s)
        kill_helpers(self.folder)
        remove_pods(self.folder / "node", machine)

    def start(self, machine: MachineSettings, moved: Iterable[MachineSettings] = ()) -> None:
        """Start the machine's processes with valid certificates, and replace those of an earlier command. If an agent
        of an earlier command still runs, it is replaced later, by :meth:`start_agent`. The agent also starts later if
        the replica has run before, because a machine that was removed meanwhile must not register its node again.

        Raises:
            ConfigError: a setting, the route to the pods or a certificate is invalid.
            MachineRemovedError: the cluster has removed this machine.
        """
        if is_removed(self.folder):
            raise MachineRemovedError.of(self.folder)
        if machine.replica and machine.started and not _has_store(self.folder / REPLICA):
            raise ConfigError(
                f"the data of this machine's replica is missing from {self.folder / REPLICA}. Without it, the "
                f"replica must not return under its old identity. Mount its disk, or {_repair(machine, self.folder)}"
            )
        self._machine = machine
        self._stop_replica(machine)
        agent_left = self.has_agent()
        check_ports(machine, agent=machine.node and not agent_left)
        route_pods(machine.cluster_cidr, machine.address, needed=machine.node)
        if machine.replica:
            self.restart_replica(machine, moved)
        if not machine.replica or not (agent_left or machine.started):
            self.start_agent(machine)
        self.processes.enlist(COMMAND, os.getpid(), sys.argv)

    def restart_replica(self, machine: MachineSettings, moved: Iterable[MachineSettings]) -> None:
        """Start the replica, in place of a running one. Raises ConfigError if its certificate is invalid."""
        self._stop_replica(machine)
        self.replica_answers = False
        tls = certificate(self.folder, machine, identity.member(machine.name))
        self._start(REPLICA, replica_argv(machine, self.folder, tls, moved))

    def _stop_replica(self, machine: MachineSettings) -> None:
        left = self.processes.pid(REPLICA)
        with self._replacing():
            self.processes.stop([REPLICA], timeout_s=_REPLICA_STOP_S + machine.replica_grace_s)
        _reap(left)

    @contextmanager
    def _replacing(self) -> Iterator[None]:
        self.is_replacing = True
        try:
            yield
        finally:
            self.is_replacing = False

    def has_agent(self) -> bool:
        """Whether an agent of this command or of an earlier one is running."""
        return self.processes.pid(AGENT) is not None

    def forget_ended_agent(self) -> None:
        """If no agent runs, remove its last report about the movable addresses. Call this before :meth:`start`."""
        if not self.has_agent():
            with suppress(OSError):  # there is none, or the disk has become read-only
                report_path(self.folder / "node").unlink()

    def _orphan_report(self) -> None:
        """Let the movable addresses that need the crashed agent go to another machine."""
        path = report_path(self.folder / "node")
        if (report := ServingReport.load(path)) is not None and not report.is_orphaned:
            with suppress(OSError):  # the report is gone then, which moves all addresses
                report.orphaned().save(path)

    def upgrade(self) -> None:
        """Call :func:`begin_anew`. Does not return."""
        with self.around_upgrade():
            begin_anew(self.folder)

    def restart_agent(self, machine: MachineSettings) -> None:
        """Replace the agent with one that has these settings, and adopts the pods. Raises like :meth:`start_agent`."""
        self._commands.pop(AGENT, None)
        self.start_agent(machine)

    def start_agent(self, machine: MachineSettings) -> None:
        """Start the agent if this has not been done yet. It replaces an agent of an earlier command and adopts its
        pods. If the machine is no longer a node, the earlier agent is stopped together with its pods.

        Raises:
            ConfigError: the certificate is invalid, or a port is in use.
        """
        if AGENT in self._commands:
            return
        with self._replacing():
            self._part_with_agent(machine)
        if machine.node:
            check_ports(machine, replica=False)
            tls = certificate(self.folder, machine, identity.node(machine.name))
            self._start(AGENT, agent_argv(machine, self.folder, tls))

    def _part_with_agent(self, machine: MachineSettings) -> None:
        """Stop the agent of an earlier command. If its pods will be adopted, it announces that it will return, so that
        its pods are not replaced meanwhile."""
        left = self.processes.pid(AGENT)
        if machine.node and left is not None:
            call_stand_in(self.folder, machine)
        if not machine.node:
            self.processes.stop([AGENT], timeout_s=machine.agent_stop_s, signum=SHUT_DOWN)
            remove_pods(self.folder / "node", machine)
        elif self.processes.signal(AGENT, MAKE_ROOM):
            self.processes.signal(AGENT, signal.SIGCONT)
            try:
                self.processes.wait_gone(AGENT, timeout_s=_AGENT_LEAVE_S)
            except ProcessError:
                self.processes.signal(AGENT, signal.SIGKILL)
                self.processes.wait_gone(AGENT)
        _reap(left)

    def _start(self, name: str, argv: list[str]) -> None:
        self._commands[name] = argv
        self._started_s[name] = self._clock.monotonic()
        self._log_starts[name] = self._log_bytes(name)
        self._pids[name] = self.processes.start(name, argv, env=environment(), cwd=self.folder)

    async def watch(self) -> None:
        """Restart processes that end, until cancelled.

        Raises:
            ProcessError: a process ended soon after its first start, before it served.
            MachineRemovedError: the cluster has removed this machine.
        """
        while True:
            agent = self._pids.get(AGENT)
            for name, argv in self._commands.items():
                self._keep_log_short(name)
                if not _child_runs(self._pids.get(name)) and self.processes.pid(name) is None:
                    if name == AGENT:
                        self._orphan_report()
                    self._check_lived(name)
                    if self._age_s(name) < _SOON_S:
                        continue
                    log = self.processes.log_path(name)
                    self.say(f"the {name} has ended and is being restarted; its log: {log}{self._remedy(name)}")
                    try:
                        self._start(name, argv)
                    except ConfigError as error:  # the disk is full, or there are too many processes
                        self.say(str(error))
            if self._pids.get(AGENT) != agent:
                await announce_restart(self.folder, self._clock)
            await self._pause()

    async def _pause(self) -> None:
        """Wait for the next look, or for the end of the agent: its node is Suspect half a second later."""
        loop, ended = asyncio.get_running_loop(), asyncio.Event()
        with ExitStack() as stack:
            if _child_runs(self._pids.get(AGENT)):
                with suppress(OSError):  # the next look then notices the end
                    descriptor = pidfd_open(self._pids[AGENT])
                    stack.callback(os.close, descriptor)
                    loop.add_reader(descriptor, ended.set)
                    stack.callback(loop.remove_reader, descriptor)
            await wait_event(ended, self._clock, until_tick_s(self._clock, _LOOK_S))

    def _check_lived(self, name: str) -> None:
        check_not_duplicate(self.folder / "node")
        if name == REPLICA and _REMOVED.search(self._own_log_tail(name)):
            self._removed = True
            raise MachineRemovedError.of(self.folder)
        if self._age_s(name) >= _SOON_S and not trial.is_open(self.folder):  # a large log takes long to refuse
            self._lived.add(name)
        elif name not in self._lived:
            raise ProcessError(
                f"the {name} has ended; the last lines of "
                f"{self.processes.log_path(name)}:\n{self.processes.log_tail(name)}{self._remedy(name)}"
            )

    def _remedy(self, name: str) -> str:
        """Return a further line of advice if no restart can help a process that has ended."""
        with suppress(ConfigError):  # an unreadable disk must not end this command; the replica's log reports it
            machine = MachineSettings.load(self.folder) or self._machine  # it has changed since the first start
            if name == REPLICA and (has_lost_store(self.folder, machine) or DAMAGE.search(self._own_log_tail(name))):
                return f"\nIts data is missing or damaged. To replace it, {_repair(machine, self.folder)}"
        return ""

    def _own_log_tail(self, name: str) -> str:
        """Return the end of a process's log, without the output of earlier processes."""
        written = self._log_bytes(name) - self._log_starts[name]
        return self.processes.log_tail(name, bytes_max=written if 0 <= written < _TAIL_BYTES else _TAIL_BYTES)

    def _log_bytes(self, name: str) -> int:
        path = self.processes.log_path(name)
        return path.stat().st_size if path.is_file() else 0

    def _age_s(self, name: str) -> float:
        return self._clock.monotonic() - self._started_s[name]

    def _keep_log_short(self, name: str) -> None:
        if rotate(self.processes.log_path(name)):
            self._log_starts[name] = 0

    async def ready(self, machine: MachineSettings) -> None:
        """Wait until the machine's replica serves. Raises ProcessError if the replica or the agent has ended."""
        timeout = aiohttp.ClientTimeout(total=3.0)
        async with aiohttp.ClientSession(timeout=timeout) as session:
            while True:
                for name in self._started_s:
                    if self.processes.pid(name) is None:
                        self._check_lived(name)
                try:
                    async with session.get(f"http://{machine.http}/readyz") as answer:
                        self.replica_answers = True
                        if answer.status == 200:
                            self._lived.add(REPLICA)
                            return
                except aiohttp.ClientError, TimeoutError:
                    pass  # it does not listen yet
                await self._clock.sleep(_READY_POLL_S)

    def stop(self, machine: MachineSettings, names: Container[str] = (AGENT, REPLICA)) -> None:
        """Stop the agent, then the replica, so that the replica learns whether the pods keep running."""
        ends_pods = self.ends_pods or not machine.leave_pods or is_shutting_down()
        had_agent = self.has_agent()
        # SIGTERM would make an agent of 0.9.0 end its pods.
        for name, timeout_s, signum in (
            (AGENT, machine.agent_stop_s, SHUT_DOWN if ends_pods else MAKE_ROOM),
            (REPLICA, _REPLICA_STOP_S + machine.replica_grace_s, signal.SIGTERM),
        ):
            if name in names and self.processes.stop([name], timeout_s=timeout_s, signum=signum):
                self.say(f"the {name} did not stop within {timeout_s:g} s and was killed")
        if AGENT not in names or not any((self.folder / "node").glob("pods/*")):
            return
        if not ends_pods:
            self.say("the pods keep running. To end them, run `qd server --stop-pods` and stop it, or `qd uninstall`")
        elif not had_agent:  # it has crashed, or had not started yet
            remove_pods(self.folder / "node", machine)


def _repair(machine: MachineSettings, folder: Path) -> str:
    """Say how a machine gets a new replica."""
    restore = f"run `qd server --restore {shlex.quote(archive_of(machine, folder))}`"
    if machine.replicas == [machine.client]:
        return restore
    return (
        "run `qd token create --replica` on a control-plane machine of the cluster, and then `qd join ADDRESS --token "
        f"TOKEN --rejoin` here, which keeps pods and volumes. If the data of all replicas is lost, {restore} on one "
        "machine first"
    )


def has_lost_store(folder: Path, machine: MachineSettings) -> bool:
    """Whether the data of a replica that has served is missing, or marked as corrupt."""
    return machine.started and (not _has_store(folder / REPLICA) or quarantine.reason(folder / REPLICA) is not None)


def _has_store(data_dir: Path) -> bool:
    saved = load_store(data_dir)
    return saved.HasField("etcd") or saved.move.is_committed or is_dir(data_dir / "wal")


def _child_runs(pid: int | None) -> bool:
    """Whether a child of this program runs. This is much cheaper than reading its record."""
    try:
        return pid is not None and os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None
    except ChildProcessError:
        return False


def _reap(pid: int | None) -> None:
    """Collect the exit status of an ended process that this program started before :func:`begin_anew`."""
    if pid is not None:
        with suppress(ChildProcessError):
            os.waitpid(pid, os.WNOHANG)


def check_ports(machine: MachineSettings, *, replica: bool = True, agent: bool = True) -> None:
    """Check that the ports of these processes are free. Raises ConfigError if a port is in use, or if the address does
    not belong to this machine."""
    of_agent = (machine.agent, machine.agent_http)
    for address in (*machine.serving, *([machine.agent_http] if machine.node else [])):
        if not (agent if address in of_agent else replica):
            continue
        try:
            bind_http(*split_address(address)).close()
        except ConfigError as error:
            why = error.__cause__
            if isinstance(why, OSError) and why.errno == errno.EADDRINUSE:
                text = "is in use: stop the program that uses it, or choose six other consecutive ports with --port"
            else:
                text = f"cannot be used ({getattr(why, 'strerror', why)}): set this machine's address with --address"
            raise ConfigError(f"{address} {text}") from error


def certificate(folder: Path, machine: MachineSettings, who: identity.Identity) -> TlsFiles:
    """Return the certificate files of the machine's replica or node. If this machine has the authority's key, the
    certificate is created or renewed if necessary."""
    pki = pki_of(folder)
    files = pki.files(who)
    names = served_names(machine, who)
    served = read_certificate(files.cert.read_bytes()).names if files.cert.is_file() else ()
    if not has_authority_key(folder):
        if not set(names) <= set(served):
            raise ConfigError(
                f"{files.cert} is not valid for {machine.address}, and this machine cannot make a new certificate, "
                "because it does not have the CA's key: run `qd join ADDRESS --token TOKEN --rejoin`, which "
                "keeps the volumes"
            )
        return files.absolute()
    if not set(names) <= set(served):
        pki.reissue(who, names)  # this is the first certificate, or the machine's address has changed
    return pki.ensure(who, names).absolute()


def served_names(machine: MachineSettings, who: identity.Identity) -> list[str]:
    """Return the names in a certificate of the machine. A replica's certificate includes the names of the Service
    ``kubernetes``, which clients use."""
    shared = api_names(machine.service_cidr) if who.kind is identity.IdentityKind.MEMBER else []
    return [machine.name, EVERY_NAME, machine.address, *shared]
