"""``qd envtest``: control planes for the tests of operators."""

from __future__ import annotations

import asyncio
import os
import shlex
import signal
import sys
import tempfile
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import click

from controlplane.base.clock import SystemClock, run_until_first
from controlplane.base.errors import ConfigError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.envtest.quick_start import prepare_imports
from controlplane.envtest.scripts import default_folder, variables, write_scripts
from controlplane.qd.cli_common.common import EXIT_INTERRUPTED, EXIT_USAGE, coroutine, fail
from controlplane.qd.cli_common.options import (
    output_option,
    print_json,
)
from controlplane.qd.cli_common.secret_output import echo_secret

__all__ = ["envtest"]

#: How long the command of ``run`` may take to end after SIGTERM.
_COMMAND_STOP_S: Final = 4.0


@click.group()
def envtest() -> None:
    """Run the tests of an operator on a control plane of their own.

    \b
    Go:     eval "$(qd envtest env)" && go test ./...
    Others: qd envtest run -- npm test

    Like controller-runtime's envtest, it has only the API. With QUARTERDECK_ENVTEST=cluster it also has controllers,
    the scheduler and QUARTERDECK_ENVTEST_NODES (3) simulated nodes.
    """


@envtest.command()
@click.option(
    "--dir",
    "folder",
    type=click.Path(file_okay=False, path_type=Path),
    help="Folder for the scripts that envtest will start. Default: one in your cache.",
)
@click.option(
    "--shell",
    type=click.Choice(["sh", "fish", "dotenv"]),
    default="sh",
    show_default=True,
    help="Format of the output; dotenv is for editors and for $GITHUB_ENV.",
)
@output_option
def env(folder: Path | None, shell: str, output: str) -> None:
    """Print the variables that make envtest start Quarterdeck.

    \b
    eval "$(qd envtest env)"
    go test ./...      # or Kubebuilder's make test
    """
    folder = (folder or default_folder()).absolute()
    try:
        write_scripts(folder)
    except ConfigError as error:
        fail(str(error), EXIT_USAGE)
    if output == "json":
        print_json(variables(folder))
        return
    for name, value in variables(folder).items():
        quoted = shlex.quote(value)
        lines = {"sh": f"export {name}={quoted}", "fish": f"set -gx {name} {quoted};", "dotenv": f"{name}={value}"}
        click.echo(lines[shell])


def _cluster_options(command: Callable[..., Any]) -> Callable[..., Any]:
    cluster = click.option(
        "--cluster", "is_cluster", is_flag=True, help="Also run controllers, the scheduler and simulated nodes."
    )
    port = click.option(
        "--port", type=click.IntRange(0, 65_535), default=0, help="Port of the API. Default: a free one."
    )
    flag = click.option(
        "--flag",
        "words",
        multiple=True,
        metavar="NAME=VALUE",
        help="A flag of kube-apiserver, which replaces envtest's default; repeatable.",
    )
    return cluster(port(flag(command)))


@envtest.command()
@_cluster_options
@click.option("--outlive-parent", is_flag=True, help="Do not end with the process that has started this command.")
@coroutine
async def start(is_cluster: bool, port: int, words: Sequence[str], outlive_parent: bool) -> None:
    """Start a control plane, and print its kubeconfig.

    When the control plane is ready, this prints the kubeconfig and closes standard output. It serves until Ctrl-C,
    SIGTERM or the end of the process that has started it, and leaves no files.
    """

    async def announce(kubeconfig: Path, url: str) -> None:
        click.echo(f"ready at {url}; KUBECONFIG={kubeconfig}", err=True)
        _print_and_close(kubeconfig)
        await asyncio.Event().wait()

    await _serve(announce, None if outlive_parent else os.getppid(), is_cluster=is_cluster, port=port, words=words)


def _print_and_close(file: Path) -> None:
    """Print a file and close standard output, so that the reader of a pipe sees its end."""
    echo_secret(file.read_text(), nl=False)
    with open(os.devnull, "wb") as nothing:
        os.dup2(nothing.fileno(), sys.stdout.fileno())


@envtest.command(context_settings={"allow_interspersed_args": False})
@_cluster_options
@click.argument("command", nargs=-1, required=True)
@coroutine
async def run(is_cluster: bool, port: int, words: Sequence[str], command: Sequence[str]) -> None:
    """Run COMMAND with KUBECONFIG set to a new control plane.

    The control plane ends with the command, whose exit code this returns.
    """
    code = EXIT_INTERRUPTED

    async def run_command(kubeconfig: Path, _url: str) -> None:
        nonlocal code
        try:
            process = await asyncio.create_subprocess_exec(*command, env={**os.environ, "KUBECONFIG": str(kubeconfig)})
        except OSError as error:
            raise ConfigError(f"cannot run {command[0]}: {error.strerror}") from error
        try:
            ended = await process.wait()
            code = ended if ended >= 0 else 128 - ended
        finally:
            with keep_cancellation():
                for signum in (signal.SIGTERM, signal.SIGKILL):
                    with suppress(ProcessLookupError, TimeoutError):  # it has ended, or gets the next signal
                        process.send_signal(signum)
                        async with asyncio.timeout(_COMMAND_STOP_S):
                            await process.wait()

    await _serve(run_command, None, is_cluster=is_cluster, port=port, words=words)
    sys.exit(code)


async def _serve(
    use: Callable[[Path, str], Awaitable[None]],
    parent: int | None,
    *,
    is_cluster: bool,
    port: int,
    words: Sequence[str],
) -> None:
    """Run a control plane until ``use`` has returned, which gets its kubeconfig and URL, or until told to stop."""
    prepare_imports()
    from controlplane.envtest import control_plane
    from controlplane.envtest.standalone import Preparation
    from controlplane.testing.guard import Guard

    control_plane.prepare_process()
    nodes = control_plane.nodes_of_environment(is_cluster=is_cluster)
    with tempfile.TemporaryDirectory(prefix="quarterdeck-envtest-") as name:
        folder = Path(name)
        guard = Guard(folder)  # for SIGKILL
        try:
            prepared = Preparation(folder, now_ms=SystemClock().wall_ms(), port=port)
            kubeconfig = folder / "kubeconfig"
            kubeconfig.write_text(prepared.kubeconfig())
            flags = control_plane.flags_of(prepared.with_flags([f"--{word.lstrip('-')}" for word in words]))
            for warning in flags.warnings:
                click.echo(f"warning: {warning}", err=True)
            plane = control_plane.ControlPlane(flags, folder, nodes=nodes)
            await run_until_first(control_plane.until_stopped(parent), plane.run(lambda: use(kubeconfig, prepared.url)))
        finally:
            guard.dismiss()
