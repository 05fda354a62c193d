"""``qd doctor`` checks this machine, and prints the command that fixes each problem."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import asdict, replace
from pathlib import Path

import click

from controlplane.base.errors import ConfigError
from controlplane.base.formats.text import printable
from controlplane.base.formats.wording import counted
from controlplane.base.processes.options import split_address
from controlplane.qd.cli.bundle import write_bundle
from controlplane.qd.cli_common.common import EXIT_REFUSED, CliSettings, coroutine, err, fail, find_folder, settings_of
from controlplane.qd.cli_common.options import output_option, print_report
from controlplane.qd.doctor.check import CheckReport, Host, MachineRole
from controlplane.qd.doctor.checkup import check_up, role_of_machine
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.machine.newcomer import entrance_at
from controlplane.qd.machine.settings import PORT, default_folder

__all__ = ["doctor"]

_NAME_WIDTH = 17
_EXIT_NO_VERDICT = 4


@click.command()
@click.argument("other", metavar="[ADDRESS]", required=False)
@click.option(
    "--data-dir",
    type=click.Path(path_type=Path, file_okay=False),
    help="The data directory. Default: the local cluster of this folder, or else that of `qd server`.",
)
@click.option("--port", type=click.IntRange(1, 65_529), help=f"Before joining: the first port. Default: {PORT}.")
@click.option(
    "--bundle",
    metavar="FILE",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Also write status, timeline, settings and logs without secrets to this .tar.gz file, for a bug report.",
)
@output_option
@click.pass_context
@coroutine
async def doctor(
    context: click.Context, other: str | None, data_dir: Path | None, port: int | None, bundle: Path | None, output: str
) -> None:
    """Check this machine, before or after it joins a cluster. Nothing is changed.

    Run it as the user who runs the cluster. With the ADDRESS of `qd join`, it also checks the way to that machine and
    compares the clocks. The exit code is 1 if there is a problem or the bundle is incomplete, and otherwise 4 if
    something could not be checked (?).
    """
    settings = settings_of(context)
    if bundle is not None and not bundle.absolute().parent.is_dir():
        raise ConfigError(f"cannot write {bundle}: the folder {bundle.parent} does not exist")
    folder = (data_dir or settings.folder or (None if other else find_folder()) or default_folder()).absolute()
    role = _role(folder, other, port)
    lines, reports, problems = [], [], 0
    checks = check_up(role, Host())
    while (result := await asyncio.to_thread(next, checks, None)) is not None:
        problems += len(result[1].defects)
        reports.append({"name": result[0], "ok": result[1].is_checked and not result[1].defects, **asdict(result[1])})
        for line in _lines(*result):
            lines.append(line)
            click.echo(line, err=output == "json")
    summary = (
        f"{counted(problems, 'problem') if problems else 'no problems'} on this machine; for the cluster: qd status"
    )
    print_report(output, {"problems": problems, "checks": reports}, summary)
    if bundle is not None:
        missing = await write_bundle(bundle, _of_folder(settings, folder), folder, "\n".join(lines))
        err.print(f"wrote {bundle}. Credentials are removed; names and addresses are not")
        if missing:
            fail(f"the bundle is incomplete, but you can still send it. It lacks all or a part of {', '.join(missing)}")
    if problems:
        context.exit(EXIT_REFUSED)
    if unchecked := [report["name"] for report in reports if not report["is_checked"]]:
        fail(f"not checked: {', '.join(unchecked)}", _EXIT_NO_VERDICT)


def _role(folder: Path, other: str | None, port: int | None) -> MachineRole:
    if LocalCluster.exists(folder):
        return MachineRole(folder, is_local=True)
    role = role_of_machine(folder, {} if port is None else {"port": port})
    if other is None:
        return role
    entrance = entrance_at(other)
    return replace(role, replicas=[f"{entrance.rpartition(':')[0]}:{split_address(entrance)[1] + 1}"])


def _of_folder(settings: CliSettings, folder: Path) -> CliSettings:
    return settings if settings.endpoints else replace(settings, folder=folder)


def _lines(name: str, checked: CheckReport) -> Iterator[str]:
    if not checked.defects:
        yield printable(f"{'ok' if checked.is_checked else '? '} {name:<{_NAME_WIDTH}}{checked.note}")
    for defect in checked.defects:
        yield printable(f"!  {name:<{_NAME_WIDTH}}{defect.what}")
        yield printable(f"   {'':<{_NAME_WIDTH}}fix: {defect.fix}")
