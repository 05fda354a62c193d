"""`make dr-drill`: cause disasters on purpose, recover from them, and print a verdict. The recovery is compared with
that of a real etcd on the same data.

This takes 22 minutes; BUCKET_MINUTES=60 extends the drill with a slow bucket to an hour. Ctrl-C stops all started
processes. The exit code is 1 if a drill failed. It is 4 if all drills passed, but a program is missing, so that a drill
or the comparison was left out.
"""

from __future__ import annotations

import asyncio
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path

import click
from rich.console import Console

from chaos.tracebacks import LogReader, summary, unexpected_errors
from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.base.event_loop.cancellation import shielded
from controlplane.qd.local_cluster.etcd import snapshot_program
from tools.bench.peers import OURS, PEER
from tools.drill.beside import BOTH, beside_etcd, drill_of
from tools.drill.data_drills import DATA_DRILLS, DataDrills, missing_programs
from tools.drill.drills import DRILLS
from tools.drill.fleet import Fleet
from tools.drill.row import DrillRow, DrillVerdict, print_table, verdict_of
from tools.harness.logs import collected_logs

_INTERRUPTED = 130
err = Console(stderr=True, highlight=False, markup=False, soft_wrap=True)


@click.command(help=__doc__, context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--only", multiple=True, type=click.Choice([*DRILLS, *DATA_DRILLS]), help="Run only this drill; repeatable."
)
@click.option(
    "--fleet-keys", default=20_000, show_default=True, help="Number of 1 KB keys in the cluster of the drills."
)
@click.option("--keys", multiple=True, type=click.IntRange(1), default=(20_000, 200_000), show_default=True,
              help="Numbers of 1 KB keys for the comparison with etcd.")  # fmt: skip
@click.option("--without-etcd", is_flag=True, help="Run only the drills, without the comparison.")
@click.option("--without-data", is_flag=True, help="Leave out the drills with PostgreSQL and restic.")
@click.option("--port-base", default=27_000, show_default=True, help="First port.")
def main(
    only: Sequence[str], fleet_keys: int, keys: Sequence[int], without_etcd: bool, without_data: bool, port_base: int
) -> None:
    rows: list[DrillRow] = []
    interrupted = False
    try:
        names = only or [*DRILLS, *(() if without_data else DATA_DRILLS)]
        with collected_logs() as logs:
            asyncio.run(_run(rows, logs, names, fleet_keys, () if without_etcd or only else keys, port_base))
    except KeyboardInterrupt, asyncio.CancelledError:
        interrupted = True
    print_table(rows)
    if interrupted:
        sys.exit(_INTERRUPTED)
    said, code = verdict_of(rows, beside=not (without_etcd or only), etcd=drill_of(PEER))
    click.echo(f"verdict: {said}")
    sys.exit(code)


async def _run(
    rows: list[DrillRow], logs: LogReader, names: Sequence[str], fleet_keys: int, keys: Sequence[int], port_base: int
) -> None:
    _cancel_on_first_signal()
    if chosen := [name for name in names if name in DRILLS]:
        await _on_fleet(rows, logs, chosen, fleet_keys, port_base)
    if chosen := [name for name in names if name in DATA_DRILLS]:
        await _with_data(rows, logs, chosen, port_base + 200)
    if not keys:
        return
    missing = _missing_etcd()
    if missing:
        err.print(f"NOT COMPARED with etcd: {missing}")
    for size in keys:
        err.print(f"{'only our system' if missing else 'both systems'}: {size} keys of 1 KB are lost and restored")
        await _beside(rows, logs, size, port_base + 300, missing)


def _cancel_on_first_signal() -> None:
    """Cancel the current task on SIGINT or SIGTERM. Further signals are ignored, because they would cancel the
    cleanup."""
    task = asyncio.current_task()
    assert task is not None
    is_cancelled = False

    def cancel() -> None:
        nonlocal is_cancelled
        if not is_cancelled:
            is_cancelled = task.cancel()

    for signum in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(signum, cancel)


async def _on_fleet(
    rows: list[DrillRow], logs: LogReader, names: Sequence[str], fleet_keys: int, port_base: int
) -> None:
    with tempfile.TemporaryDirectory(prefix="qd-drill-") as folder:
        fleet = Fleet(Path(folder), port_base)
        try:
            err.print(f"starting a cluster with {fleet_keys} keys of 1 KB")
            await fleet.up(fleet_keys)
            for name in names:
                row = DrillRow(name, fleet_keys)
                await _drill(rows, logs, row, partial(DRILLS[name], fleet, row, Path(folder)))
        finally:
            # This blocks on purpose. If a signal cancelled the wait for a thread, the folder would be deleted with the
            # records of processes that still run.
            fleet.down()


async def _with_data(rows: list[DrillRow], logs: LogReader, names: Sequence[str], port_base: int) -> None:
    """Run the drills with a database. After a failure, the next drill gets new machines."""
    if missing := missing_programs():
        rows += [DrillRow(name, 0, verdict=DrillVerdict.NOT_RUN, notes=[missing]) for name in names]
        return
    waiting = list(names)

    async def run(drills: DataDrills, row: DrillRow, *, is_first: bool) -> None:
        if is_first:
            err.print("  starting three machines with PostgreSQL")
            await drills.up()
        await DATA_DRILLS[row.drill](drills, row)

    while waiting:
        with tempfile.TemporaryDirectory(prefix="qd-drill-") as folder:
            drills, count = DataDrills(Path(folder), port_base), len(rows)
            try:
                while waiting and (len(rows) == count or rows[-1].verdict is not DrillVerdict.FAIL):
                    row = DrillRow(waiting.pop(0), 0)
                    await _drill(rows, logs, row, partial(run, drills, row, is_first=len(rows) == count))
            finally:
                stopping = asyncio.create_task(drills.down())
                try:
                    await shielded(stopping)
                finally:
                    await stopping  # after a signal, the machines must still stop before their folder is deleted


def _missing_etcd() -> str:
    """Return the reason why there is no etcd to compare with, or an empty string if there is one."""
    missing = [name for name in ("etcd", "etcdctl") if shutil.which(name) is None]
    if missing:
        return f"{' and '.join(missing)} not on PATH (Debian: etcd-server, etcd-client)"
    try:
        snapshot_program()
    except ConfigError as error:
        return str(error)
    return ""


async def _beside(rows: list[DrillRow], logs: LogReader, keys: int, port_base: int, missing: str) -> None:
    """Add a row for each system, whatever the result is."""
    first = len(rows)
    try:
        await beside_etcd(rows, (OURS,) if missing else BOTH, keys, port_base)
    except (QuarterdeckError, RuntimeError) as error:
        rows[-1].verdict = DrillVerdict.FAIL
        rows[-1].notes.append(str(error))
    _judge_logs(rows[first], logs)  # the first row is Quarterdeck's
    for row in rows[first:]:
        row.verdict = DrillVerdict.PASS if row.verdict is DrillVerdict.UNENDED else row.verdict
        err.print(f"  {row.drill}: {row.verdict}" + "".join(f"; {note}" for note in row.notes))
    if missing:
        rows.append(DrillRow(drill_of(PEER), keys, verdict=DrillVerdict.NOT_COMPARED, notes=[missing]))


async def _drill(rows: list[DrillRow], logs: LogReader, row: DrillRow, run: Callable[[], Awaitable[None]]) -> None:
    rows.append(row)
    began_s = time.monotonic()
    err.print(f"drill: {row.drill}")
    try:
        await run()
    except QuarterdeckError as error:
        row.verdict = DrillVerdict.FAIL
        row.notes.append(str(error))
    _judge_logs(row, logs)
    if row.verdict is DrillVerdict.UNENDED:
        row.verdict = DrillVerdict.PASS
    err.print(f"  {row.verdict} after {time.monotonic() - began_s:.1f} s" + "".join(f"; {note}" for note in row.notes))


def _judge_logs(row: DrillRow, logs: LogReader) -> None:
    """Fail a drill if a process has logged a traceback or an internal error since the previous drill."""
    if errors := unexpected_errors(logs.read()):
        row.verdict = DrillVerdict.FAIL
        row.notes.append(f"unexpected error in a log ({len(errors)} in all): {summary(errors[0])}")
        err.print(errors[0])


if __name__ == "__main__":
    main()
