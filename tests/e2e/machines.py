"""Machines for tests: network namespaces that run nothing except this program."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from controlplane.base.directories import unmount_below
from controlplane.local.hosts import Hosts
from node.runtime import procs
from tests.e2e.support import QD, REPOSITORY, wait_until

#: A generous limit, because the machine may be busy. Whatever takes this long is stuck.
PATIENCE_S = 120.0
#: The limit for commands that wait for other processes themselves.
_COMMAND_S = 300.0


class Machines:
    """Hosts that run only this program. Nobody sets up routes or certificates by hand.

    The program is the code under test, unless another release is installed on a machine.
    """

    def __init__(self, folder: Path, hosts: Hosts) -> None:
        self.folder = folder
        self.hosts = hosts
        #: Whether the machines use the mounts and control groups of the test's host, where they outlive processes.
        self.shares_mounts = False
        self._installed: dict[str, Path] = {}
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    def _enter(self, name: str) -> list[str]:
        prefix = self.hosts.enter(name)
        return ["nsenter", f"--net=/run/netns/{prefix[-1]}"] if self.shares_mounts else prefix

    def install(self, name: str, release: Path) -> None:
        """Install a release in the place where the machine's programs look for it. This replaces an earlier release."""
        link = self.folder / f"installed-{name}"
        link.unlink(missing_ok=True)
        link.symlink_to(release, target_is_directory=True)
        self._installed[name] = link

    def type(self, name: str, *words: str) -> None:
        """Start ``qd WORDS`` on a machine, and leave it running."""
        command = [*self._enter(name), str(QD), *words, "--name", name, "--data-dir", str(self.folder / name)]
        self._start(name, command)

    def type_line(self, name: str, line: str) -> None:
        """Start a line of a manual on a machine, and leave it running. See :meth:`as_own_host`."""
        self._start(name, [*self._enter(name), *self.as_own_host(name, line)])

    def as_own_host(self, name: str, line: str) -> list[str]:
        """Return the command that runs a line of a shell with the machine's own host name and its own ``/var/lib``. All
        machines share ``/media``. The mounts exist only for this command."""
        lib, media = self.folder / f"{name}-lib", self.folder / "media"
        for folder in (lib, media):
            folder.mkdir(exist_ok=True)
        setup = 'mount --bind "$1" /var/lib && mount --bind "$2" /media && hostname "$3" && PATH="$4:$PATH"'
        words = [str(lib), str(media), name, str(QD.parent)]
        return ["unshare", "--uts", "--mount", "sh", "-c", f"{setup} && exec {line}", "sh", *words]

    def _start(self, name: str, command: list[str]) -> None:
        with self._log(name).open("wb") as log:
            self._running[name] = subprocess.Popen(
                command, cwd=self.folder, env=self._environment(name), stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def join_commands(self, name: str) -> tuple[list[str], list[str]]:
        """Wait for the commands that a new cluster prints. Return their arguments: for a replica, and for a node."""
        replica, node = (line.split()[1:] for line in self.wait_said(name, " --node").splitlines() if "--token" in line)
        return replica, node

    def wait_ended(self, name: str) -> tuple[int, str]:
        """Wait until a machine's command ends by itself. Return its exit code and its output."""
        return self._running.pop(name).wait(PATIENCE_S), self._log(name).read_text()

    def wait_said(self, name: str, text: str) -> str:
        """Wait until a machine's command has printed this text. Return its whole output."""

        def has_said() -> bool:
            found = text in self._log(name).read_text()
            assert found or self._running[name].poll() is None, self._log(name).read_text()
            return found

        wait_until(has_said, PATIENCE_S)
        return self._log(name).read_text()

    def ask(self, name: str, *words: str) -> subprocess.CompletedProcess[str]:
        """Run a command on a machine to its end. The file ``transcript`` keeps the output."""
        command = [*self._enter(name), *words]
        done = subprocess.run(
            command, cwd=self.folder, env=self._environment(name), capture_output=True, text=True, timeout=_COMMAND_S,
            check=False,
        )  # fmt: skip
        with (self.folder / "transcript").open("a") as transcript:
            transcript.write(f"{name}# {' '.join(words)}\n{done.stderr}{done.stdout}")
        return done

    def _environment(self, name: str) -> Mapping[str, str]:
        release = self._installed.get(name)
        if release is None:
            return os.environ
        # The first process of each release stores its bytecode, so that later ones need not compile it again.
        return {**os.environ, "PYTHONPATH": str(release), "PYTHONDONTWRITEBYTECODE": ""}

    def command(self, name: str) -> list[str]:
        """The ``qd`` command of a machine."""
        return [str(QD), "--folder", str(self.folder / name)]

    def qd(self, name: str, *words: str) -> str:
        done = self.ask(name, *self.command(name), *words)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def die(self, name: str) -> None:
        """Kill every process on the machine at once."""
        for pid in self.pids(name):
            if int(pid) != os.getpid():
                subprocess.run(["kill", "-9", pid], capture_output=True, check=False)
        if name in self._running:
            self._running.pop(name).wait()

    def kill_command(self, name: str) -> None:
        """Kill only the command. The processes that it started run on."""
        process = self._running.pop(name)
        process.kill()
        process.wait()

    def stop(self, name: str) -> int:
        """Stop the command with Ctrl-C, and return its exit code."""
        process = self._running.pop(name)
        process.send_signal(signal.SIGINT)
        return process.wait(PATIENCE_S)

    def pids(self, name: str) -> list[str]:
        """Return the processes in the machine's network, and those of its pods with their own network."""
        listing = ["ip", "netns", "pids", self.hosts.enter(name)[-1]]
        found = subprocess.run(listing, capture_output=True, text=True, check=True).stdout.split()
        top = f"/{self.folder.parent.name}/{self.folder.name}"
        pods = f"{top}/{name}/node/pods/", f"{top}/{name}-lib/quarterdeck/node/pods/"
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):  # the process has ended
                sources = "".join(line.split()[3] for line in (process / "mountinfo").read_text().splitlines())
                if any(one in sources for one in pods) and procs.MARKER in procs.environment_of(int(process.name)):
                    found.append(process.name)
        return list(dict.fromkeys(found))

    def _log(self, name: str) -> Path:
        return self.folder / f"{name}.out"


def release(folder: Path, source: Path = REPOSITORY) -> Path:
    """Copy the code as a release with this name. Releases differ only in a comment.

    With another release as ``source``, the copy includes the bytecode of that release."""
    for package in ("controlplane", "node"):
        being_written = shutil.ignore_patterns("*.pyc.*")
        shutil.copytree(source / package, folder / package, symlinks=True, ignore=being_written)
    with (folder / "node" / "__init__.py").open("a") as file:
        file.write(f"# {folder.name}\n")
    return folder


@contextmanager
def machines_on(folder: Path, names: Sequence[str], *, network: int) -> Iterator[Machines]:
    """Machines with these names. At the end, they are removed with all their processes."""
    with Hosts(names, network=network, owner=str(folder)) as hosts:
        for name in names:  # a namespace inherits this setting, but a fresh machine does not forward packets
            subprocess.run([*hosts.enter(name), "sysctl", "-qw", "net.ipv4.ip_forward=0"], check=True)
        made = Machines(folder, hosts)
        try:
            yield made
        finally:
            for name in names:
                made.die(name)
            unmount_below(folder)
