"""The commands of ``qd images``. They list, pull and remove images through the agents on this machine."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import aiohttp
import click
from rich.filesize import decimal

from controlplane.base.errors import ConfigError
from controlplane.qd.cli_common.common import coroutine, fail, find_folder, settings_of
from controlplane.qd.cli_common.options import destructive_options, may_proceed, output_option, print_report
from controlplane.qd.cli_common.tables import table
from controlplane.qd.machine.settings import default_folder

__all__ = ["images"]

#: The sockets of agents in the folder of a local cluster, and in the folder of a machine.
_PLACES: Final = ("nodes/*/images.sock", "node/images.sock")
#: The number of digits that are shown of a digest, which is the same as in Docker.
_ID_DIGITS: Final = 12


@click.group(invoke_without_command=True)
@output_option
@click.pass_context
def images(context: click.Context, output: str) -> None:
    """List the images of the nodes on this machine, pull images, and remove them.

    Nodes that run containers have the images of their runtime: use `crictl images` there.
    """
    if context.invoked_subcommand is None:
        context.invoke(list_images, output=output)
    elif output == "json":
        raise click.UsageError("-o json belongs after the command: qd images list -o json")


@images.command("list")
@output_option
@click.pass_context
@coroutine
async def list_images(context: click.Context, output: str) -> None:
    """List images, with the nodes that have them."""
    rows: dict[tuple[str, str, int], list[str]] = {}
    for answer in await _ask_all(context, "GET", ""):
        for image in answer["images"]:
            for name in image["names"] or ["<none>"]:
                rows.setdefault((name, image["id"], image["bytes"]), []).append(answer["node"])
    shown = [
        (name, digest.partition(":")[2][:_ID_DIGITS], decimal(size) if size else "-", ",".join(sorted(nodes)))
        for (name, digest, size), nodes in sorted(rows.items())
    ]
    listed = [{"name": name, "id": digest, "bytes": size, "nodes": on} for (name, digest, size), on in rows.items()]
    print_report(output, listed, table(("IMAGE", "ID", "SIZE", "NODES"), shown) if shown else "No images found.")


@images.command()
@click.argument("names", nargs=-1, required=True, metavar="IMAGE...")
@click.pass_context
@coroutine
async def pull(context: click.Context, names: Sequence[str]) -> None:
    """Pull images to all nodes of this machine, so that pods start without a registry."""
    for name in names:
        for answer in await _ask_all(context, "POST", name):
            click.echo(f"{name} pulled to {answer['node']}")


@images.command("rm")
@click.argument("names", nargs=-1, required=True, metavar="IMAGE...")
@destructive_options
@click.pass_context
@coroutine
async def remove(context: click.Context, names: Sequence[str], dry_run: bool, yes: bool) -> None:
    """Remove images that no container uses from all nodes of this machine."""
    nodes = ", ".join(answer["node"] for answer in await _ask_all(context, "GET", ""))
    action = f"remove {', '.join(names)} from {nodes}, where present and not in use"
    if not may_proceed(action, dry_run=dry_run, yes=yes):
        return
    for name in names:
        for answer in await _ask_all(context, "DELETE", name):
            click.echo(f"{name} removed from {answer['node']}")


@dataclass(frozen=True, slots=True)
class _Answers:
    """The responses of the agents. ``errors`` has the messages of the agents that have failed."""

    values: list[dict[str, Any]] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)


async def _ask_all(context: click.Context, method: str, name: str) -> Iterable[dict[str, Any]]:
    """Send a request to all agents at the same time, and return their answers. If an agent fails, print the names of
    the nodes that have succeeded, and exit with the errors."""
    folder = settings_of(context).folder or find_folder() or default_folder()
    sockets = sorted(path for place in _PLACES for path in folder.glob(place))
    found = _Answers()
    await asyncio.gather(*(_ask(path, method, name, found) for path in sockets))
    if found.errors:
        for answer in found.values:
            click.echo(f"{answer['node']}: done")
        fail("\n".join(sorted(set(found.errors))))
    if not found.values:
        raise ConfigError(
            f"{folder}: no agent with an image store runs here; give its folder with `qd --folder DIR images`"
        )
    return sorted(found.values, key=lambda answer: str(answer["node"]))


async def _ask(path: Path, method: str, name: str, found: _Answers) -> None:
    try:
        async with _session(path) as http:
            query = {"name": name} if name else {}
            async with http.request(method, "http://agent/images", params=query) as response:
                value = await response.json()
                if response.status == 200:
                    found.values.append(value)
                else:
                    found.errors.append(f"{path.parent.name}: {value['error']}")
    except aiohttp.ClientConnectorError as error:
        if not isinstance(error.os_error, ConnectionRefusedError):  # otherwise the agent was killed
            found.errors.append(f"{path}: {error.os_error.strerror}")
    except aiohttp.ClientError as error:
        found.errors.append(f"{path.parent.name}: the agent stopped before it had answered: {error}")


@asynccontextmanager
async def _session(path: Path) -> AsyncIterator[aiohttp.ClientSession]:
    """Open a session over an agent's socket. Socket addresses are limited to 107 bytes, so the address contains the
    folder's descriptor instead of its path."""
    directory = os.open(path.parent, os.O_PATH | os.O_DIRECTORY)
    try:
        connector = aiohttp.UnixConnector(f"/proc/self/fd/{directory}/{path.name}")
        async with aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(total=None)) as http:
            yield http
    finally:
        os.close(directory)
