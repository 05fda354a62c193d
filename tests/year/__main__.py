"""`python -m tests.year`: a year of operations in some minutes, with a writer that never stops (root, ip, nft).

Prints a line an act: how long it took, the longest time without an acknowledged write, what did not come true. Exit
code 0: every act did, and no acknowledged write was lost. Ctrl-C ends every process and host it made.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import click

from controlplane.base.errors import QuarterdeckError
from controlplane.qd.local_cluster.faults.hosts import missing
from tests.year.acts import ACTS, SHORT, prepare
from tests.year.site import OperationError, Site
from tests.year.writer import Writer

#: An act that takes longer than this is stuck.
_ACT_MAX_S = 200.0


async def play(site: Site, names: Sequence[str]) -> list[str]:
    """Play every act once. Return the names of the failed ones."""
    await prepare(site)
    writer = Writer(site)
    writing = asyncio.create_task(writer.run())
    failed = []
    try:
        await writer.more()
        for name in names:
            before, began_s = len(writer), time.monotonic()
            writer.gap_s()
            wrong = ""
            try:
                async with asyncio.timeout(_ACT_MAX_S):
                    await ACTS[name](site, writer)
                    await writer.more()
            except TimeoutError:
                wrong = f"not over after {_ACT_MAX_S:g} s"
            except (OperationError, QuarterdeckError) as error:
                wrong = str(error)
            gap_s = writer.gap_s()
            if not wrong and (lost := await writer.missing()):
                wrong = f"{len(lost)} acknowledged writes are lost, the first {lost[0]}"
            click.echo(
                f"{time.monotonic() - began_s:6.1f} s  {name:<22} longest gap {gap_s:5.2f} s  "
                f"{max(0, len(writer) - before):5} writes  {f'FAILED: {wrong}' if wrong else 'ok'}",
            )
            if wrong:
                failed.append(name)
                break
    finally:
        writing.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await writing
    return failed


def run(names: Sequence[str], *, network: int, keep: bool = False) -> list[str]:
    """Play the acts on hosts in network namespaces. After a failed act, the next ones run on new hosts. Return the
    names of the failed acts."""
    failed: list[str] = []
    left = list(names)
    while left:
        with contextlib.ExitStack() as ending:
            if keep:
                folder = Path(tempfile.mkdtemp(prefix="qd-year-"))
                click.echo(f"files: {folder}")
            else:
                folder = Path(ending.enter_context(tempfile.TemporaryDirectory(prefix="qd-year-")))
            site = ending.enter_context(Site(folder, network=network))
            now = asyncio.run(play(site, left))
        if not now:
            break
        failed += now
        left = left[left.index(now[0]) + 1 :]
    return failed


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.year", description=__doc__)
    parser.add_argument("acts", nargs="*", metavar="ACT", help=f"by default all: {', '.join(ACTS)}")
    parser.add_argument("--short", action="store_true", help=f"only {', '.join(SHORT)}")
    parser.add_argument("--without", action="append", default=[], metavar="ACT", help="leave one out; repeatable")
    parser.add_argument("--network", type=int, default=300, help="0 to 511; two at the same time need two")
    parser.add_argument("--keep", action="store_true", help="leave logs and data directories")
    given = parser.parse_args()
    if unknown := {*given.acts, *given.without} - ACTS.keys():
        parser.error(f"no act {', '.join(sorted(unknown))}; there are: {', '.join(ACTS)}")
    if (why := missing()) is not None:
        parser.error(why)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    names = [name for name in given.acts or (SHORT if given.short else ACTS) if name not in given.without]
    try:
        failed = run(names, network=given.network, keep=given.keep)
    except KeyboardInterrupt:
        click.echo("interrupted; every process and host is gone", err=True)
        return 130
    click.echo(f"verdict: {'FAIL: ' + ', '.join(failed) if failed else 'PASS'}; {len(names)} acts")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
