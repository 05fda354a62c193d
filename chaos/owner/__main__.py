"""``python -m chaos.owner`` plays histories side by side: of settings and restores, or of breakages and repairs."""

from __future__ import annotations

import asyncio
from pathlib import Path

import click

from chaos import releases
from chaos.cluster.machine_cluster import check_possible
from chaos.judge.findings import Verdict, worst
from chaos.owner.search import RepairSearch, RestoreSearch
from chaos.run.actions import catalogue
from chaos.run.interruption import interruptible
from chaos.verify import EXIT_CODES
from controlplane.base.event_loop.cancellation import TaskGroup
from controlplane.base.rand import SystemRand
from controlplane.qd.cli_common.common import coroutine


@click.command()
@click.option(
    "--break",
    "broken",
    type=click.Choice(["local", "machines"]),
    help="Instead, break a cluster of this kind, and follow the printed advice. Needs curl and etcdctl.",
)
@click.option("--histories", default=20, show_default=True, type=click.IntRange(1), help="Number of seeds.")
@click.option("--jobs", default=3, show_default=True, type=click.IntRange(1, 8), help="Histories at the same time.")
@click.option("--seed", type=click.IntRange(0), help="The first seed. Default: a random one.")
@click.option("--release", type=click.Choice([releases.newest()]), help="Test this earlier release.")
@click.option("--folder", default=".quarterdeck/restores", show_default=True, type=Path, help="Folder of the runs.")
@coroutine
async def main(
    broken: str | None, histories: int, jobs: int, seed: int | None, release: str | None, folder: Path
) -> None:
    """Change settings and restore at random, and judge what each restore has kept. Needs root and restic."""
    check_possible("this search")
    first = SystemRand().randint(0, 10**9) if seed is None else seed
    click.echo(f"seeds {first} to {first + histories - 1}")

    async def search() -> Verdict:
        tasks = list[asyncio.Task[Verdict]]()
        async with TaskGroup() as group:
            for job in range(min(jobs, histories)):
                start, end = (histories * number // min(jobs, histories) for number in (job, job + 1))
                where = (folder.resolve() / str(job), release or "", catalogue())
                one = RepairSearch(*where, is_local=broken == "local") if broken else RestoreSearch(*where)
                run = one.run(first + start, hours=1000, minutes=0, keep_going=True, trials=end - start)
                tasks.append(group.create_task(run))
        return worst(task.result() for task in tasks)

    raise SystemExit(EXIT_CODES[await interruptible(search())])


if __name__ == "__main__":
    main()
