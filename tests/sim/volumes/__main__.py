"""Simulates backups, restores and fail-overs of volumes under random faults, and checks their invariants."""

from __future__ import annotations

import argparse
import gc
import logging
import multiprocessing
import os
import signal
import sys
import time
import traceback
from collections import Counter
from functools import partial

from tests.sim.logs import no_logged_traceback
from tests.sim.violation import ViolationError
from tests.sim.volumes.world import World

_REPLAY = ".venv/bin/python -m tests.sim.volumes --seed"


def _run(seed, only):
    world, failure = World(seed, only), ""
    try:
        with no_logged_traceback():
            world.run()
    except ViolationError as error:
        failure = str(error)
    except Exception:  # noqa: BLE001 - a defect fails its seed
        failure = traceback.format_exc()
    return seed, failure, world.log, world.counts + Counter({"virtual seconds": round(world.clock.now_s - 1000)})


def main():
    parser = argparse.ArgumentParser(prog="tests.sim.volumes", description=__doc__)
    parser.add_argument("--seed", type=int, help="run only this seed, and print its steps")
    parser.add_argument("--seeds", type=int, default=200, help="how many seeds to run")
    parser.add_argument("--first", type=int, default=1, help="the first of them")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="processes")
    parser.add_argument("--keep-going", action="store_true", help="run all seeds even if one fails")
    parser.add_argument("--invariant", type=int, choices=range(1, 7), help="check only this invariant")
    options = parser.parse_args()
    gc.freeze()
    logging.disable(logging.WARNING)
    seeds = range(options.first, options.first + options.seeds) if options.seed is None else [options.seed]
    began_s, totals, ended, failed = time.monotonic(), Counter(), 0, 0
    with multiprocessing.get_context("fork").Pool(options.jobs, signal.signal, (signal.SIGINT, signal.SIG_IGN)) as pool:
        for seed, failure, log, counts in pool.imap(partial(_run, only=options.invariant), seeds):
            totals, ended, failed = totals + counts, ended + 1, failed + bool(failure)
            if options.seed is not None or (failure and not options.keep_going):
                print("\n".join(log))  # noqa: T201
            if failure:
                print(f"seed {seed}: {failure}\n  replay: {_REPLAY} {seed}", flush=True)  # noqa: T201
                if not options.keep_going:
                    break
            if sys.stderr.isatty():
                print(f"{ended} of {len(seeds)}", end="\r", file=sys.stderr)  # noqa: T201
    seen = ", ".join(f"{count} {name}" for name, count in totals.most_common())
    print(f"{ended} seeds, {failed} failed, in {time.monotonic() - began_s:.0f} s: {seen}")  # noqa: T201
    return int(bool(failed))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit("stopped")
