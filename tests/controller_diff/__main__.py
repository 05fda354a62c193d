"""Play generated histories on Quarterdeck and on Kubernetes. Exit with 1 if an unexplained difference remains.

A difference is shown as the steps (>), the state before the last step (<), and the lines that both sides have
afterwards (=), only the reference (-), or only Quarterdeck (+).
"""

# ruff: noqa: T201
from __future__ import annotations

import argparse
import asyncio
import gc
import logging
import multiprocessing
import sys
import tempfile
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from tests.api_diff.servers import SetUpError
from tests.controller_diff import recorded
from tests.controller_diff.comparison import FAULT_RATES, Judge, under_faults
from tests.controller_diff.histories import FAMILIES, family_of, generate
from tests.controller_diff.kubernetes import kubernetes

#: Kubernetes starts anew after the first number of histories, which is faster than deleting their objects.
_BATCH, _AT_ONCE = 700, 100
_UNEXPLAINED = "unexplained"


def _seeds(text):
    first, _, end = text.partition("-")
    return range(int(first), int(end or int(first) + 1))


def _arguments(words):
    parser = argparse.ArgumentParser(prog="python -m tests.controller_diff", description=__doc__)
    parser.add_argument("seeds", nargs="+", type=_seeds, help="a seed, or FIRST-END without the end")
    parser.add_argument(
        "--only", nargs="+", choices=sorted({one.__name__ for one in FAMILIES}), help="skip other seeds"
    )
    parser.add_argument("--faults", action="store_true", help="compare Quarterdeck under faults with itself instead")
    parser.add_argument(
        "--record", action="store_true", help=f"shrink each difference, and save it in {recorded.FOLDER}"
    )
    parser.add_argument("--answers", type=Path, help="keep Kubernetes' answers and logs in this folder, and reuse them")
    parser.add_argument("--only-pods", action="store_true", help="look past differences in other objects")
    parser.add_argument("--quick", action="store_true", help="ask Kubernetes only once, so that its races are reported")
    return parser.parse_args(words)


def _report(totals, seed, found, explanation=""):
    totals[(explanation or _UNEXPLAINED) if found else "agree"] += 1
    if found and not explanation:
        print(f"## seed {seed}: {found.symptom}\n{found}\n", flush=True)
    if totals.total() % 100 == 0:
        print(f"{totals.total()} histories played, {totals[_UNEXPLAINED]} unexplained", file=sys.stderr, flush=True)


async def _compare(seeds, options, pool, folder, totals):
    slots = asyncio.Semaphore(_AT_ONCE)

    async def one(seed):
        async with slots:
            found = await judge.compare(generate(seed), *[1, 3] * options.quick)
            if found and not found.explanations() and options.record:
                recorded.save(f"{family_of(seed).__name__}-{seed}", found := await judge.shrink(found))
        _report(totals, seed, found, found and next(reversed(found.explanations()), ""))

    async with kubernetes(folder) as theirs, asyncio.TaskGroup() as tasks:
        judge = Judge(theirs, pool, folder, only_pods=options.only_pods)
        for seed in seeds:
            tasks.create_task(one(seed))


def _prepare_worker():
    logging.disable(logging.WARNING)
    gc.freeze()
    gc.set_threshold(50_000)


def main(words=None):
    options, totals = _arguments(words), Counter()
    plays = len(FAULT_RATES) if options.faults else 1
    seeds = [
        one
        for some in options.seeds
        for one in some
        if not options.only or family_of(one // plays).__name__ in options.only
    ]
    if not seeds:
        raise SetUpError("no seed is left; END is not included in a range")
    pool = ProcessPoolExecutor(mp_context=multiprocessing.get_context("fork"), initializer=_prepare_worker)
    with pool, tempfile.TemporaryDirectory() as temporary:
        pool.submit(int).result()  # the workers fork before an event loop runs
        if options.faults:
            faults = Counter()
            for seed, (found, met) in zip(
                seeds, pool.map(under_faults, seeds, chunksize=len(FAULT_RATES)), strict=True
            ):
                faults += met
                _report(totals, seed, found)
            print("faults:", ", ".join(f"{count} {name}" for name, count in sorted(faults.items())))
        else:
            (folder := options.answers or Path(temporary)).mkdir(exist_ok=True)
            for start in range(0, len(seeds), _BATCH):
                asyncio.run(_compare(seeds[start : start + _BATCH], options, pool, folder, totals))
    print(f"{len(seeds)} histories:", ", ".join(f"{count} {name}" for name, count in totals.most_common()))
    return int(totals[_UNEXPLAINED] > 0)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except SetUpError as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        sys.exit(130)
