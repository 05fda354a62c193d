"""Test machines: hosts on one switch (``Hosts``) that run nothing except ``qd``, as users type it.

A machine has its own network and its own data folder. It can lose its link or its power. The caller's own process is a
client outside: it reaches every machine through the switch. All methods block, and need root.

A pulled plug first silences the machine's port, and then kills its processes. So the machine sends no RST and no ICMP.
It returns with its disk, a new network stack and a new boot id. Writes that were not synced survive.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

import psutil

from chaos.cluster.undo import FaultError
from chaos.releases import qd_script
from controlplane.base.files.atomic_files import replace_file
from controlplane.base.files.directories import unmount_below
from controlplane.base.host.mount_table import read_mounts
from controlplane.local.ports import free_port
from controlplane.local.processes import Processes
from controlplane.local.procfs import boot_id, catches
from controlplane.qd.local_cluster import etcd
from controlplane.qd.local_cluster.faults.hosts import OUTSIDE, Hosts
from controlplane.qd.local_cluster.spec import STORE_VARIABLE
from node.layout import Layout
from node.runtime import procs
from node.runtime.pod_logs import PodLogs

__all__ = ["PATIENCE_S", "Machines", "machines_on", "own_environment", "qd_program"]

#: A generous limit, because the host may be busy. Whatever takes this long is stuck.
PATIENCE_S: Final = 120.0
#: The limit for commands that wait for other processes themselves.
_COMMAND_S: Final = 300.0
_POLL_S: Final = 0.02
_CHOOSES_CLUSTER: Final = re.compile(r"(QD|QUARTERDECK)_(ENDPOINTS|FOLDER|CACERT|CERT|KEY|NAMESPACE)|KUBECONFIG")
_WITH_BOOT_ID: Final = 'mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@"'
_WITH_UNITS: Final = (
    'mount --bind "$0" /etc/systemd && { [ ! -d /run/systemd ] || mount -t tmpfs tmpfs /run/systemd; } && exec "$@"'
)
#: A device as MAJOR:MINOR, and a path in its file system.
type _MountSource = tuple[str, Path]


def qd_program() -> Path:
    """Return the path of ``qd``."""
    beside = Path(sys.executable).with_name("qd")
    return beside if beside.exists() else Path(shutil.which("qd") or sys.argv[0]).absolute()


def own_environment() -> dict[str, str]:
    """Return the environment without the variables that would lead ``qd`` to the user's own cluster."""
    return {name: value for name, value in os.environ.items() if not _CHOOSES_CLUSTER.fullmatch(name)}


class Machines:
    """Hosts that run only this program, or another release that is installed on them. Nobody sets up routes or
    certificates by hand. The methods raise FaultError if a command fails or hangs."""

    def __init__(self, folder: Path, hosts: Hosts, store: str = "") -> None:
        #: With ``etcd``, each new cluster gets an etcd of one member, which runs outside the machines.
        self.store = store or os.environ.get(STORE_VARIABLE, "embedded")
        self.folder = folder
        self.hosts = hosts
        #: Whether the machines use the mounts and control groups of the real host, where they outlive processes. Such
        #: machines keep the host's boot id.
        self.shares_mounts = False
        self._installed: dict[str, Path] = {}
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        #: Starts ``qd server`` on a machine, in the way in which its last command was typed.
        self._boot: dict[str, Callable[[], None]] = {}
        #: The printed commands that :meth:`replica_command` has returned.
        self._taken: list[list[str]] = []

    # -- equipment ---------------------------------------------------------------------------------------------------

    def install(self, name: str, release: Path) -> None:
        """Install a source tree in the place where the machine's programs look for it, and replace the machine's
        command ``qd``, as pip does."""
        link = self.folder / f"installed-{name}"
        link.unlink(missing_ok=True)
        link.symlink_to(release, target_is_directory=True)
        self._installed[name] = link
        script = qd_script(Path(sys.executable), release)
        self.program(name).parent.mkdir(exist_ok=True)
        replace_file(self.program(name), script.encode(), mode=0o755, durable=False)

    def program(self, name: str) -> Path:
        """Return the path of a machine's command ``qd``."""
        return self.folder / f"{name}-bin" / "qd" if name in self._installed else qd_program()

    def add_disk(self, name: str, size_mib: int) -> None:
        """Give the machine's data folder a file system of its own, in memory. Call this before any machine starts."""
        (self.folder / name).mkdir()
        self.run(OUTSIDE, "mount", "-t", "tmpfs", "-o", f"size={size_mib}m,mode=700", "tmpfs", str(self.folder / name))

    def add_units(self, name: str) -> Path:
        """Hide the host's systemd from the machine, so that ``--install`` only writes into the returned folder."""
        units = self.folder / f"{name}-systemd" / "system"
        units.mkdir(parents=True)
        return units

    def boot_id(self, name: str) -> str:
        """Return the boot id that the machine's processes see."""
        path = self._boot_id_file(name)
        return boot_id() if path is None else path.read_text().strip()

    def _boot_id_file(self, name: str) -> Path | None:
        path = self.folder / f"{name}.boot-id"
        return path if path.exists() and not self.shares_mounts else None

    # -- commands ----------------------------------------------------------------------------------------------------

    def _enter(self, name: str) -> list[str]:
        prefix = self.hosts.enter(name)
        if self.shares_mounts and name != OUTSIDE:
            return ["nsenter", f"--net=/run/netns/{prefix[-1]}"]
        for script, path in ((_WITH_BOOT_ID, self._boot_id_file(name)), (_WITH_UNITS, self.folder / f"{name}-systemd")):
            if path is not None and path.exists():
                prefix += ["unshare", "--mount", "sh", "-c", script, str(path)]
        return prefix

    def type(self, name: str, *words: str) -> None:
        """Start ``qd WORDS`` on a machine, and leave it running."""
        self._boot[name] = partial(self.type, name, "server")
        place = ("--name", name, "--data-dir", str(self.folder / name))
        is_founder = (
            self.store == "etcd"
            and words[0] == "server"
            and "--restore" not in words
            and not (self.folder / name / "machine.json").exists()
        )
        store = ("--store", self.start_etcd()) if is_founder else ()
        self.start(name, [str(self.program(name)), *words, *place, *store])

    def start_etcd(self) -> str:
        """Start an empty etcd, and return its address. :meth:`stop_etcd` ends it."""
        client, peer = f"{self.hosts.address(OUTSIDE)}:{free_port()}", f"http://127.0.0.1:{free_port()}"
        name = f"etcd-{client.rpartition(':')[2]}"
        argv = [
            etcd.program("etcd"), f"--data-dir={self.folder / name}", f"--listen-client-urls=http://{client}",
            f"--advertise-client-urls=http://{client}", f"--listen-peer-urls={peer}", "--log-level=warn",
        ]  # fmt: skip
        Processes(self.folder, self.folder).start(name, argv, env=etcd.environment(), cwd=self.folder)
        return f"etcd://{client}"

    def stop_etcd(self) -> None:
        names = [record.stem for record in self.folder.glob("etcd-*.json")]
        Processes(self.folder, self.folder).stop(names, signum=signal.SIGKILL)

    def type_line(self, name: str, line: str) -> None:
        """Start a line of a manual on a machine, and leave it running. See :meth:`as_own_host`."""
        self._boot[name] = partial(self.type_line, name, "qd server")
        self.start(name, self.as_own_host(name, line))

    def as_own_host(self, name: str, line: str) -> list[str]:
        """Return the command that runs a line of a shell with the machine's own host name and its own ``/var/lib``. All
        machines share ``/media``. The mounts exist only for this command."""
        lib, media = self.folder / f"{name}-lib", self.folder / "media"
        for folder in (lib, media):
            folder.mkdir(exist_ok=True)
        setup = 'mount --bind "$1" /var/lib && mount --bind "$2" /media && hostname "$3" && PATH="$4:$PATH"'
        words = [str(lib), str(media), name, f"{self.program(name).parent}:{qd_program().parent}"]
        return ["unshare", "--uts", "--mount", "sh", "-c", f"{setup} && exec {line}", "sh", *words]

    def start(self, name: str, command: Sequence[str]) -> subprocess.Popen[bytes]:
        """Start the command that runs the machine."""
        self._running[name] = self.spawn(name, command, self.log_path(name))
        return self._running[name]

    def spawn(self, name: str, command: Sequence[str], output: Path) -> subprocess.Popen[bytes]:
        """Start any command on a machine. It has its own session, so that the caller's Ctrl-C does not reach it."""
        with output.open("wb") as log:
            return subprocess.Popen(
                [*self._enter(name), *command], cwd=self.folder, env=self._environment(name), stdin=subprocess.DEVNULL,
                stdout=log, stderr=log, start_new_session=True,
            )  # fmt: skip

    def log_path(self, name: str) -> Path:
        """Return the file with the output of the machine's latest command."""
        return self.folder / f"{name}.out"

    def is_running(self, name: str) -> bool:
        """Whether the machine's command runs."""
        return name in self._running and self._running[name].poll() is None

    def command_pid(self, name: str) -> int | None:
        """Return the process of the machine's command, if it runs."""
        return self._running[name].pid if self.is_running(name) else None

    def join_commands(self, name: str) -> tuple[list[str], list[str]]:
        """Wait for the commands that a new cluster prints. Return their arguments: for one replica, and for nodes."""
        replica, *_, node = self._printed_commands(name)
        return replica, node

    def replica_command(self, founder: str) -> list[str]:
        """Return the arguments that join one more replica: an unused command of the founder, or else a new one."""
        for command in self._printed_commands(founder)[:-1]:
            if command not in self._taken:
                self._taken.append(command)
                return command
        return self.qd(founder, "token", "create", "--replica").split()[1:]

    def _printed_commands(self, name: str) -> list[list[str]]:
        return [line.split()[1:] for line in self.wait_said(name, " --node").splitlines() if "--token" in line]

    def form_cluster(self, names: Sequence[str]) -> None:
        """Found a cluster with the defaults on the first machine, and join the others as replicas."""
        self.found(names[0])
        for name in names[1:]:
            self.join(name, names[0])

    def found(self, name: str, *options: str) -> None:
        """Found a cluster, and wait until other machines can join."""
        self.type(name, "server", *options)
        self.join_commands(name)

    def join(self, name: str, founder: str, *options: str) -> None:
        """Join a machine with a command of the founder, and wait until its replica votes."""
        self.type(name, *self.replica_command(founder), *options)
        self.wait_joined(name)

    def wait_joined(self, name: str) -> str:
        """Wait until a new replica takes part, and return the output of its command."""
        return self.wait_said(name, "runs: " if self.store == "etcd" else "the replica votes")

    def wait_ended(self, name: str) -> tuple[int, str]:
        """Wait until a machine's command ends by itself. Return its exit code and its output."""
        return self._wait_exit(name), self.log_path(name).read_text()

    def wait_said(self, name: str, text: str) -> str:
        """Wait until a machine's command has printed this text. Return its whole output."""
        deadline_s = time.monotonic() + PATIENCE_S
        while True:
            is_over = not self.is_running(name) or time.monotonic() > deadline_s
            if text in (said := self.log_path(name).read_text()):
                return said
            if is_over:
                raise FaultError(f"the command on machine {name} has not printed {text!r}. Its output:\n{said}")
            time.sleep(_POLL_S)

    def ask(self, name: str, *words: str) -> subprocess.CompletedProcess[str]:
        """Run a command to its end, on a machine or ``OUTSIDE``. The file ``transcript`` keeps the output."""
        try:
            done = subprocess.run(
                [*self._enter(name), *words], cwd=self.folder, env=self._environment(name), capture_output=True,
                text=True, timeout=_COMMAND_S, check=False, start_new_session=True,
            )  # fmt: skip
        except subprocess.TimeoutExpired as error:
            raise FaultError(f"{name}# {' '.join(words)}: no end within {_COMMAND_S:g} s") from error
        with (self.folder / "transcript").open("a") as transcript:
            transcript.write(f"{name}# {' '.join(words)}\n{done.stderr}{done.stdout}")
        return done

    def run(self, name: str, *words: str) -> str:
        """Run a command that must succeed, and return its output."""
        done = self.ask(name, *words)
        if done.returncode != 0:
            raise FaultError(f"{name}# {' '.join(words)}: {done.stderr.strip() or f'exit {done.returncode}'}")
        return done.stdout

    def _environment(self, name: str) -> Mapping[str, str]:
        release = self._installed.get(name)
        if release is None:
            return own_environment()
        # The first process of each release stores its bytecode, so that later ones need not compile it again.
        return {**own_environment(), "PYTHONPATH": str(release), "PYTHONDONTWRITEBYTECODE": ""}

    def command(self, name: str) -> list[str]:
        """Return the ``qd`` command of a machine."""
        return [str(self.program(name)), "--folder", str(self.folder / name)]

    def qd(self, name: str, *words: str) -> str:
        """Run ``qd WORDS`` on a machine, and return its output. The command must succeed."""
        return self.run(name, *self.command(name), *words)

    # -- links and power ---------------------------------------------------------------------------------------------

    def link_down(self, *names: str, carrier: bool = True) -> None:
        """Drop all frames from and to these machines. Without ``carrier``, their kernels notice it."""
        for name in names:
            self.hosts.sever(_link(name), [name], [one for one in (*self.hosts.names, OUTSIDE) if one != name])
            if not carrier:
                self.hosts.set_carrier(name, up=False)

    def partition(self, *names: str) -> None:
        """Drop all frames between these machines and the others. The client outside still reaches all machines."""
        for name in names:
            self.hosts.sever(_link(name), [name], [one for one in self.hosts.names if one not in names])

    def link_up(self, *names: str) -> None:
        """Undo :meth:`link_down` and :meth:`partition`. Safe to repeat."""
        for name in names:
            self.hosts.set_carrier(name, up=True)
            self.hosts.heal(_link(name))

    def dropped(self, name: str) -> int:
        """Return how many frames the machine's link has dropped since it went down."""
        return self.hosts.lost(_link(name))

    def pull_plug(self, *names: str) -> None:
        """Take the power from these machines."""
        self.link_down(*names)
        for name in names:
            self.die(name)
        for name in names:
            self.hosts.renew(name)
            self.stop_forwarding(name)
            (self.folder / f"{name}.boot-id").write_text(f"{uuid.uuid4()}\n")

    def plug_in(self, *names: str) -> None:
        """Connect these machines again, and start ``qd server`` where it does not run. Does not wait for it."""
        self.link_up(*names)
        for name in names:
            if name in self._boot and not self.is_running(name):
                self._boot[name]()

    def stop_forwarding(self, name: str) -> None:
        """Turn off forwarding, as on a fresh machine. A new namespace inherits the setting of the real host."""
        self.run(name, "sh", "-c", "echo 0 > /proc/sys/net/ipv4/ip_forward")

    # -- processes ---------------------------------------------------------------------------------------------------

    def die(self, name: str) -> None:
        """Kill every process on the machine at once. Its kernel still answers, and refuses connections."""
        deadline_s = time.monotonic() + PATIENCE_S
        if name in self._running:
            self._running[name].send_signal(signal.SIGSTOP)  # it may not have entered the machine yet
        while pids := [int(pid) for pid in self.pids(name) if int(pid) != os.getpid()]:
            if time.monotonic() > deadline_s:
                raise FaultError(f"these processes of machine {name} do not end: {', '.join(map(str, pids))}")
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            time.sleep(_POLL_S)
        if name in self._running:
            self.kill_command(name)

    def clean_up(self) -> None:
        """Kill all processes of all machines, and remove the logs and mounts that their pods leave on this host."""
        for name in self.hosts.names:
            self.die(name)
        self.stop_etcd()
        self.remove_pod_logs()
        unmount_below(self.folder)

    def remove_pod_logs(self, name: str = "*") -> None:
        """Remove the logs that the pods of dead machines have left in this host's ``/var/log``, and no other logs."""
        for pod in (*self.folder.glob(f"{name}/node/pods/*/"), *self.folder.glob(f"{name}/quarterdeck/node/pods/*/")):
            with suppress(OSError):  # the link to the removed logs may be on a disk that a fault has made read-only
                PodLogs(Layout(pod.parents[1]).log_copies, None).remove(pod.name)

    def kill_command(self, name: str) -> None:
        """Kill only the command. The processes that it started run on."""
        process = self._running.pop(name)
        process.kill()
        process.wait()

    def stop(self, name: str, signum: signal.Signals | None = None) -> int:
        """Stop the command with its pods as at a shutdown, or send it another signal. Return its exit code."""
        process = self._running[name]
        shutdown = signal.SIGPWR if catches(process.pid, signal.SIGPWR) else signal.SIGTERM  # for 0.9.0
        process.send_signal(signum or shutdown)
        return self._wait_exit(name)

    def _wait_exit(self, name: str) -> int:
        try:
            code = self._running[name].wait(PATIENCE_S)
        except subprocess.TimeoutExpired as error:
            raise FaultError(f"the command on machine {name} has not ended; see {self.log_path(name)}") from error
        del self._running[name]
        return code

    def pids(self, name: str) -> list[str]:
        """Return the processes in the machine's network, those of its pods, and all their descendants."""
        listing = ["ip", "netns", "pids", self.hosts.enter(name)[-1]]
        found = [
            int(pid) for pid in subprocess.run(listing, capture_output=True, text=True, check=False).stdout.split()
        ]
        children: dict[int, list[int]] = {}
        pod_folders = self._pod_folders(name)
        for process in psutil.process_iter(["ppid", "status"]):
            if process.info["status"] != psutil.STATUS_ZOMBIE:
                children.setdefault(process.info["ppid"], []).append(process.pid)
                found += [process.pid] if _is_pod(process.pid, pod_folders) else []
        for pid in found:  # the list grows meanwhile
            found += children.pop(pid, []) if pid != os.getpid() else []
        return [str(pid) for pid in dict.fromkeys(found)]

    def _pod_folders(self, name: str) -> list[_MountSource]:
        """Return the folders from one of which each pod of the machine has a mount."""
        device, top = _mount_source(self.folder)
        folders = [(device, top / name / "node/pods"), (device, top / f"{name}-lib/quarterdeck/node/pods")]
        if os.path.ismount(self.folder / name):
            disk = (self.folder / name).stat().st_dev
            folders.append((f"{os.major(disk)}:{os.minor(disk)}", Path("/node/pods")))
        return folders


def _mount_source(folder: Path) -> _MountSource:
    """Return the device and the path with which a mount table shows a bind mount of this folder. The whole path is
    needed, because the machines of another run have the same names, and often the same parent folders."""
    path = folder.resolve()
    above = [mount for mount in read_mounts() if path.is_relative_to(mount.mount_point)]
    nearest = max(reversed(above), key=lambda mount: len(mount.mount_point))
    return nearest.device, Path(nearest.root, path.relative_to(nearest.mount_point))


def _is_pod(pid: int, folders: Sequence[_MountSource]) -> bool:
    if procs.MARKER not in procs.environment_of(pid):
        return False
    try:
        mounts = read_mounts(Path(f"/proc/{pid}"))
    except OSError:  # the process has ended
        return False
    return any(
        mount.device == device and folder in Path(mount.root).parents for mount in mounts for device, folder in folders
    )


def _link(name: str) -> str:
    return f"link-{name}"


@contextmanager
def machines_on(folder: Path, names: Sequence[str], *, network: int) -> Iterator[Machines]:
    """Create machines with these names. At the end, they are removed with all their processes."""
    with Hosts(names, network=network, owner=str(folder)) as hosts:
        made = Machines(folder, hosts)
        try:
            for name in names:
                made.stop_forwarding(name)
            yield made
        finally:
            made.clean_up()
