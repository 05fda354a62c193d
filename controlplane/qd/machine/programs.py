"""Checks the installed programs and the running processes, before and after a restart of the machine."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

import aiohttp
import psutil

from controlplane.base.errors import ConfigError
from controlplane.base.processes.process import version
from controlplane.local.environment import environment
from controlplane.local.procfs import catches
from controlplane.qd.machine.running import COMMAND, MAKE_ROOM, agent_argv, processes_of, replica_argv
from controlplane.qd.machine.settings import MachineSettings, pki_of
from controlplane.recovery.readability import read_encryption

__all__ = ["command_of", "is_installed_build", "is_serving", "try_programs"]

_TRY_S: Final = 60.0
_ASK_S: Final = 2.0
#: Imports a program and parses its command line, without running it.
_PARSE: Final = (
    "import click, importlib, sys\n"
    "try: importlib.import_module(sys.argv[1]).main.make_context(sys.argv[1], sys.argv[2:])\n"
    "except click.UsageError as error: sys.exit(error.format_message())"
)


def command_of(folder: Path) -> int:
    """Return the pid of the program that runs the machine. Raises ConfigError if there is none that can continue as the
    installed release."""
    pid = processes_of(folder).pid(COMMAND)
    if pid is None:
        raise ConfigError(
            "the process that runs this machine is missing. Start `qd server`: it uses the new release immediately "
            "and takes over the running pods"
        )
    if not catches(pid, MAKE_ROOM):
        raise ConfigError("`qd server` is still starting on this machine: try again when it says that the machine runs")
    with suppress(psutil.Error):
        theirs = Path(psutil.Process(pid).cmdline()[0]).parent
        # This check is not possible if Python was found on PATH, because the path then does not show where Python is
        # installed.
        if theirs.is_absolute() and theirs.resolve() != Path(sys.executable).parent.resolve():
            raise ConfigError(
                f"this machine runs the release in {theirs}, but this command belongs to "
                f"{Path(sys.executable).parent}: install the new release in the first one, then run {theirs}/qd "
                "upgrade"
            )
    return pid


async def try_programs(folder: Path, machine: MachineSettings) -> None:
    """Raise ConfigError if the installed release is incomplete, or refuses the machine's flags or its file of keys."""
    if machine.replica and (keys := machine.replica_flag("--encryption-provider-config")):
        try:
            await asyncio.to_thread(read_encryption, folder / keys)
        except ConfigError as error:
            raise ConfigError(f"the replica would not start: {error}. Nothing was changed") from error
    tls = pki_of(folder).files(machine.identities[0])
    for argv in [replica_argv] * machine.replica + [agent_argv] * machine.node:
        _, _, module, *flags = argv(machine, folder, tls)
        main = module if "." in module else f"{module}.__main__"
        try:
            done = await asyncio.to_thread(
                subprocess.run, [sys.executable, "-c", _PARSE, main, *flags],
                cwd=folder, env=environment(), capture_output=True, text=True, timeout=_TRY_S, check=False,
            )  # fmt: skip
        except subprocess.TimeoutExpired:
            said = f"no answer within {_TRY_S:g} s"
        else:
            if done.returncode == 0:
                continue
            said = (done.stderr.strip().splitlines() or ["no output"])[-1]
        raise ConfigError(
            f"the installed release does not start with these options (python -m {module}): {said}. Nothing was changed"
        )


async def _answer(address: str, path: str) -> str:
    """Return the body of an HTTP response. Empty if there is no successful response."""
    try:
        async with (
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=_ASK_S)) as session,
            session.get(f"http://{address}/{path}") as answer,
        ):
            return await answer.text() if answer.status == 200 else ""
    except aiohttp.ClientError, TimeoutError:
        return ""


def is_installed_build(build: str) -> bool:
    """A replica reports the release of the Kubernetes API that it serves first, and then its own build."""
    return build.replace("+", ".").endswith(version().replace("+", "."))


async def is_serving(machine: MachineSettings) -> bool:
    """Whether the machine's replica and agent are ready."""
    ports = [machine.http] * machine.replica + [machine.agent_http] * machine.node
    return all(await asyncio.gather(*(_answer(one, "readyz") for one in ports)))
