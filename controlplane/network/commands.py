"""Runs the programs that read and change the network settings of a machine."""

from __future__ import annotations

import asyncio
import os
import subprocess
from collections.abc import Sequence
from typing import Final

from controlplane.base.errors import ConfigError
from controlplane.base.processes.programs import run_program

__all__ = ["LOAD_RULES", "NetworkError", "load_rules", "load_rules_async", "run_command"]

_TIMEOUT_S: Final = 20.0
_ASYNC_TIMEOUT_S: Final = 30.0
LOAD_RULES: Final = ("nft", "-f", "-")
_ERROR_CHARS_MAX: Final = 300
_PACKAGES: Final = {"nft": "nftables", "unshare": "util-linux", "iptables": "iptables", "iptables-restore": "iptables"}


class NetworkError(ConfigError):
    """A setting of the network could not be read or changed. The message contains the command and its error."""


def run_command(*command: str, text: str = "", enter: Sequence[str] = ()) -> str:
    """Run a command with the input ``text``, and return its output. ``enter`` is a prefix that selects another network
    namespace. Blocks. Raises NetworkError."""
    try:
        done = subprocess.run(
            [*enter, *command], input=text, capture_output=True, text=True, check=False, timeout=_TIMEOUT_S,
            env={**os.environ, "LC_ALL": "C"},
        )  # fmt: skip
    except FileNotFoundError as error:
        package = _PACKAGES.get(command[0], "iproute2")
        raise NetworkError(f"the program {command[0]} is missing; install the package {package}") from error
    except (OSError, subprocess.TimeoutExpired) as error:
        raise NetworkError(f"{' '.join(command)}: {error}") from error
    if done.returncode != 0:
        raise NetworkError(f"{' '.join(command)}: {' '.join(done.stderr.split())[:_ERROR_CHARS_MAX]}")
    return done.stdout


def load_rules(text: str, enter: Sequence[str] = ()) -> None:
    """Apply nftables commands in one transaction. Blocks. Raises NetworkError."""
    run_command(*LOAD_RULES, text=text, enter=enter)


async def load_rules_async(text: str, enter: Sequence[str] = ()) -> None:
    """Apply nftables commands in one transaction. A cancelled call waits for the end of nft, which could otherwise
    create a table that is being removed. Raises OSError."""
    try:
        async with asyncio.timeout(_ASYNC_TIMEOUT_S):
            code, reason = await run_program((*enter, *LOAD_RULES), stdin=text.encode())
    except TimeoutError:
        code, reason = 1, "took too long"
    if code != 0:
        raise OSError(f"nft: {reason[:_ERROR_CHARS_MAX]}")
