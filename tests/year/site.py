"""Machines with replicas and agents that are operated by hand: with flags, `qd` and signals.

This module manages the machines (network namespaces whose addresses change), their processes, and the operator's files:
the certificates and the archive. Everything is controlled from outside, as by an operator.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import shlex
import shutil
import signal
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, Self

from controlplane.qd.local_cluster.faults.hosts import Hosts
from controlplane.transport.tls import Reloader, TlsFiles

__all__ = ["QUOTA_BYTES", "Machine", "OperationError", "Site"]

_REPOSITORY: Final = Path(__file__).resolve().parents[2]
_PEER, _CLIENT, _HTTP = 7412, 7410, 7411
#: A generous limit, because the machine may be busy. Whatever takes this long is stuck.
_PATIENCE_S: Final = 90.0
QUOTA_BYTES: Final = 48 << 20
_FLAGS: Final = (
    "--quota-backend-bytes", str(QUOTA_BYTES), "--snapshot-entries", "2000", "--archive-interval-ms", "500",
)  # fmt: skip
#: The difference between successive addresses of a machine.
_STEP: Final = 20


class OperationError(Exception):
    """A step did not have the result that the manual describes."""


class Machine:
    """A host, and the process of a replica or agent on it."""

    def __init__(self, name: str, number: int, hosts: Hosts, folder: Path) -> None:
        self.name = name
        self.data_dir = folder / name
        self.log = folder / f"{name}.log"
        self.address = hosts.address(name)
        self._number = number
        self._hosts = hosts
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def spec(self) -> str:
        """The member's entry for --initial-cluster."""
        return f"{self.name}={self.address}:{_PEER}@{self.endpoint}@{self.address}:{_HTTP}"

    @property
    def endpoint(self) -> str:
        return f"{self.address}:{_CLIENT}"

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def start(self, *command: str) -> None:
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                [*self._hosts.enter(self.name), sys.executable, *command],
                cwd=_REPOSITORY, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
            )  # fmt: skip

    def stop(self, signum: signal.Signals = signal.SIGTERM) -> None:
        """Send a signal, and wait until the process has ended."""
        process, self._process = self._process, None
        if process is None or process.poll() is not None:
            return
        process.send_signal(signum)
        try:
            process.wait(_PATIENCE_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
            raise OperationError(f"{self.name} did not end within {_PATIENCE_S:g} s of {signum.name}") from None

    def move(self) -> None:
        """Replace the machine's address by a new one."""
        before = self.address
        self._number += _STEP
        self.address = f"{before.rpartition('.')[0]}.{self._number}"
        for words in (("delete", f"{before}/24"), ("add", f"{self.address}/24")):
            subprocess.run(
                [*self._hosts.enter(self.name), "ip", "address", *words, "dev", "eth0"], check=True, capture_output=True
            )

    def ready(self) -> str:
        """The reason why the process is not ready; an empty string if it is."""
        try:
            with urllib.request.urlopen(f"http://{self.address}:{_HTTP}/readyz", timeout=3):
                return ""
        except urllib.error.HTTPError as error:
            with error:
                return error.read().decode(errors="replace")
        except OSError as error:
            return str(error)


class Site:
    """Three replicas, two agents and one operator. This is a context manager: at its end, every process and host is
    removed."""

    def __init__(self, folder: Path, *, network: int, say: Callable[[str], None] = lambda _: None) -> None:
        self.folder = folder
        self._say = say
        names = ("r1", "r2", "r3", "r4", "node-1", "node-2")
        self.hosts = Hosts(names, network=network, owner=str(folder))
        made = {name: Machine(name, number, self.hosts, folder) for number, name in enumerate(names, 1)}
        self._machines = tuple(made.values())
        self.replicas = [made[name] for name in ("r1", "r2", "r3")]
        self.spare = made["r4"]
        self.nodes = [made["node-1"], made["node-2"]]
        self.token = "first"
        #: The start commands of replicas that were added later. The other replicas share one command.
        self._commands: dict[str, list[str]] = {}

    def __enter__(self) -> Self:
        self.hosts.__enter__()
        try:
            self.qd("certs", "init")
            for machine in (*self.replicas, *self.nodes):
                self.certify(machine)
            for replica in self.replicas:
                self.start(replica)
            for node in self.nodes:
                self.start_agent(node)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for machine in self._machines:
            machine.stop(signal.SIGKILL)
        # Pods survive a killed agent. They run in its network namespace.
        for node in self.nodes:
            found = subprocess.run(
                ["ip", "netns", "pids", self.hosts.enter(node.name)[-1]], capture_output=True, text=True
            )
            for pid in found.stdout.split():
                subprocess.run(["kill", "-9", pid], capture_output=True)
        self.hosts.__exit__()

    # -- operator --------------------------------------------------------------------------------------------------

    @property
    def endpoints(self) -> list[str]:
        return [replica.endpoint for replica in self.replicas]

    @property
    def archive(self) -> Path:
        return self.folder / "archive"

    def credentials(self) -> Reloader:
        """The administrator's current credentials."""
        pki = self.folder / "pki"
        return Reloader(TlsFiles(pki / "ca.crt", pki / "admin.crt", pki / "admin.key"))

    def qd(self, *words: str, fails: bool = False) -> str:
        """Run a ``qd`` command, and return its output. Raises OperationError if the command fails."""
        pki = self.folder / "pki"
        who: tuple[str, ...] = ()
        if words[0] not in ("certs", "recover"):
            files = ("--ca", str(pki / "ca.crt"), "--cert", str(pki / "admin.crt"), "--key", str(pki / "admin.key"))
            who = ("--endpoints", ",".join(self.endpoints), *files)
        command = [str(Path(sys.executable).with_name("qd")), *who, *words]
        done = subprocess.run(command, cwd=self.folder, capture_output=True, text=True, timeout=2 * _PATIENCE_S)
        if done.returncode and not fails:
            raise OperationError(f"qd {shlex.join(words)}: {(done.stderr or done.stdout).strip()[-600:]}")
        return done.stdout

    def status(self) -> dict[str, Any]:
        """The output of `qd status`."""
        found: dict[str, Any] = json.loads(self.qd("status", "-o", "json", fails=True))
        return found

    def certify(self, machine: Machine) -> None:
        """Issue a certificate for the machine's current address."""
        kind = "node" if machine in self.nodes else "member"
        self.qd("certs", "issue", kind, machine.name, "--address", machine.address)

    def certificate(self, machine: Machine) -> tuple[Path, Path]:
        found = sorted((self.folder / "pki").rglob(f"{machine.name}.crt"))
        if not found:
            raise OperationError(f"qd certs issue made no {machine.name}.crt")
        return found[0], found[0].with_suffix(".key")

    def _tls(self, machine: Machine) -> list[str]:
        certificate, key = self.certificate(machine)
        return ["--tls-ca", str(self.folder / "pki" / "ca.crt"), "--tls-cert", str(certificate), "--tls-key", str(key)]

    # -- processes -------------------------------------------------------------------------------------------------

    def start(self, replica: Machine) -> None:
        """Start a replica with the machines' current addresses."""
        command = self._commands.get(replica.name) or [
            "-m", "controlplane", "--name", replica.name, "--data-dir", str(replica.data_dir),
            "--initial-cluster", ",".join(r.spec for r in self.replicas), "--cluster-token", self.token,
            "--archive", str(self.archive), *_FLAGS, *self._tls(replica),
        ]  # fmt: skip
        replica.start(*command)

    def start_as_told(self, replica: Machine, printed: str) -> None:
        """Start a replica with the command that `qd member add` printed, after inserting this machine's folder and
        certificates."""
        words = shlex.split(printed)[1:]
        certificate, key = self.certificate(replica)
        places = {
            "ca.crt": self.folder / "pki" / "ca.crt", f"{replica.name}.crt": certificate, f"{replica.name}.key": key,
            replica.name: replica.data_dir,
        }  # fmt: skip
        for at in range(1, len(words)):
            if words[at - 1] in ("--data-dir", "--tls-ca", "--tls-cert", "--tls-key"):
                words[at] = str(places[words[at]])
        self._commands[replica.name] = words
        replica.start(*words)

    def forget_commands(self) -> None:
        """Start all replicas with the common command again, because the next start founds a cluster or names every
        member."""
        self._commands.clear()

    def start_agent(self, node: Machine) -> None:
        node.start(
            "-m", "node", "--name", node.name, "--endpoints", ",".join(self.endpoints),
            "--state-dir", str(node.data_dir), "--listen", f"{node.address}:7502",
            "--metrics-listen", f"{node.address}:{_HTTP}", "--leave-pods", *self._tls(node),
        )  # fmt: skip

    async def serving(self, *machines: Machine) -> None:
        """Wait until these processes are ready, by default those of all replicas. Raises OperationError if one has
        ended or the wait takes too long."""
        deadline_s = time.monotonic() + _PATIENCE_S
        for machine in machines or self.replicas:
            while why := await asyncio.to_thread(machine.ready):
                if not machine.running:
                    raise OperationError(f"{machine.name} ended: {self.last_words(machine)}")
                if time.monotonic() > deadline_s:
                    raise OperationError(f"{machine.name} is not ready after {_PATIENCE_S:g} s: {why.strip()[-300:]}")
                await asyncio.sleep(0.1)

    def last_words(self, machine: Machine) -> str:
        with contextlib.suppress(OSError):
            return machine.log.read_text(errors="replace").strip().rpartition("\n")[2][-400:]
        return "it left no log"

    def destroy(self, replica: Machine) -> None:
        """Kill the replica's process and delete its disk."""
        replica.stop(signal.SIGKILL)
        shutil.rmtree(replica.data_dir)
