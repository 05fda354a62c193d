"""The machines of the drills with data: ``qd server`` and ``qd join`` on this host, each with its own folder."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
from pathlib import Path
from typing import Final

import psutil

from controlplane.base.files.directories import unmount_below
from tools.harness.waiting import PATIENCE_S, HarnessError, until

__all__ = ["DrillSite", "expect"]

_QD: Final = str(Path(sys.executable).with_name("qd"))
_PORTS: Final = 10


def expect(holds: object, otherwise: str) -> None:
    if not holds:
        raise HarnessError(otherwise)


class DrillSite:
    """Starts, stops, freezes and destroys machines. The first machine has the replica, and runs no pods."""

    def __init__(self, folder: Path, port_base: int) -> None:
        self.folder = folder
        self._port_base = port_base
        self._ports: dict[str, int] = {}
        self._first = ""
        self._join: list[str] = []
        self._commands: dict[str, asyncio.subprocess.Process] = {}
        #: The processes that each machine has started. A pod outlives its agent, and then is no descendant any more.
        self._seen: dict[str, set[psutil.Process]] = {}

    async def found(self, name: str, *options: str) -> str:
        """Start the first machine of a cluster. Return what it has printed."""
        self._first = name
        said = await self._start(name, ["server", "--no-node", *options], " --node")
        self._join = next(line for line in said.splitlines() if line.endswith(" --node")).split()[1:]
        return said

    async def join(self, name: str) -> None:
        await self._start(name, self._join, "runs: a node")

    async def stop(self, name: str) -> None:
        """Shut a machine down cleanly. :meth:`join` starts it again."""
        self.processes(name)  # remember the pods
        command = self._commands[name]
        command.send_signal(signal.SIGPWR)
        await until(f"{name} has stopped", lambda: command.returncode is not None)
        expect(command.returncode == 0, f"{name} has stopped with exit code {command.returncode}")
        await self.kill(name)

    async def kill(self, *names: str) -> None:
        """Cut the power of machines at once. They keep their disks."""
        for signum in (signal.SIGSTOP, signal.SIGSTOP, signal.SIGKILL):  # the second round stops new children
            for name in names:
                self.signal(name, signum)
        for name in names:
            await self._commands[name].wait()
            if os.geteuid() == 0:
                unmount_below(self.folder / name)

    async def _start(self, name: str, words: list[str], awaited: str) -> str:
        port = self._ports.setdefault(name, self._port_base + _PORTS * (len(self._ports) + 1))
        own = ["--name", name, "--address", "127.0.0.1", "--port", str(port), "--data-dir", name]
        log = self.folder / f"{name}.out"
        with log.open("wb") as output:
            command = self._commands[name] = await asyncio.create_subprocess_exec(
                _QD, *words, *own, cwd=self.folder, stdin=asyncio.subprocess.DEVNULL, stdout=output, stderr=output,
                start_new_session=True,
            )  # fmt: skip
        self._seen[name] = {psutil.Process(command.pid)}
        await until(f"{name} runs", lambda: awaited in log.read_text() or command.returncode is not None)
        expect(command.returncode is None, f"{name} has ended: {log.read_text()}")
        return log.read_text()

    async def qd(self, *words: str, fails: bool = False, may_fail_with: str = "") -> str:
        """Run ``qd`` on the first machine, and return its output. It must fail if ``fails`` is true or its output
        contains ``may_fail_with``, and succeed otherwise."""
        command = await asyncio.create_subprocess_exec(
            _QD, "--folder", self._first, *words,
            cwd=self.folder, stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )  # fmt: skip
        try:
            async with asyncio.timeout(PATIENCE_S):
                output = (await command.communicate())[0].decode()
        except TimeoutError:
            raise HarnessError(f"qd {' '.join(words)} has not ended in {PATIENCE_S:.0f} s") from None
        finally:
            if command.returncode is None:
                command.kill()
        fails = fails or (bool(may_fail_with) and may_fail_with in output)
        expect(bool(command.returncode) == fails, f"qd {' '.join(words)} ended with {command.returncode}: {output}")
        return output

    def processes(self, name: str) -> list[psutil.Process]:
        """Return the living processes of a machine, with those of its pods."""
        living = set()
        for process in self._seen[name]:
            with contextlib.suppress(psutil.NoSuchProcess):
                if process not in living and process.status() != psutil.STATUS_ZOMBIE:
                    living |= {process, *process.children(recursive=True)}
        self._seen[name] = living
        return list(living)

    def signal(self, name: str, signum: int) -> None:
        """Send a signal to all processes of a machine."""
        for process in self.processes(name):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(signum)

    def agent(self, name: str) -> psutil.Process:
        self.processes(name)  # remember the pods
        children = psutil.Process(self._commands[name].pid).children()
        return next(
            one for one in children if one.status() != psutil.STATUS_ZOMBIE and one.cmdline()[1:3] == ["-m", "node"]
        )

    def volumes(self, name: str) -> Path:
        return self.folder / name / "node" / "volumes"

    async def destroy(self) -> None:
        """Kill all machines at once, and put their disks out of reach."""
        await self.kill(*self._commands)
        for name in self._commands:
            with contextlib.suppress(FileNotFoundError):
                (self.folder / name).rename(self.folder / f"{name}.lost")
        self._commands.clear()
