"""Apply each deliberate fault of tests/mutations/*.toml to a copy of the source, and show the test of CI that catches
it. The exit code is 1 if a fault survives or cannot be applied."""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
import time
from pathlib import Path

from tests.mutations import ROOT, Mutation, MutationError, load
from tests.mutations.runner import SourceCopy, judge, places_to_search
from tests.tidy.sources import committed


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.mutations", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="the mutations to apply (default: all)")
    parser.add_argument("--list", action="store_true", help="show the names and rules, and run nothing")
    parser.add_argument(
        "--everywhere", action="store_true", help="search all unit tests and simulations, not only the package's (slow)"
    )
    options = parser.parse_args()
    try:
        known = load()
    except MutationError as error:
        parser.error(str(error))
    if unknown := [name for name in options.names if name not in known]:
        parser.error(f"no such mutation: {', '.join(unknown)}; --list shows the names")
    chosen = [known[name] for name in options.names or known]
    if options.list:
        for mutation in chosen:
            _say(f"{mutation.name}: {mutation.rule}")
        return 0
    began_s = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="qd-mutations-") as folder:
        copy = SourceCopy(Path(folder), ROOT, committed())
        copy.prove_passing(chosen)
        missed = [one.name for one in chosen if not _is_caught(one, copy, everywhere=options.everywhere)]
    _say(f"{len(chosen) - len(missed)} of {len(chosen)} mutations caught in {time.monotonic() - began_s:.0f} s")
    if missed:
        _say(f"not caught: {', '.join(missed)}")
    return 1 if missed else 0


def _is_caught(mutation: Mutation, copy: SourceCopy, *, everywhere: bool) -> bool:
    """Judge a mutation, and print the verdict."""
    places = places_to_search(mutation.package, ROOT, everywhere=everywhere)
    try:
        verdict = judge(mutation, copy, places)
    except MutationError as error:
        _say(f"ERROR     {mutation.name}: {error}")
        return False
    _say(f"{'caught  ' if verdict.catches else 'SURVIVED'}  {mutation.name}: {mutation.rule}")
    for catch in verdict.catches:
        _say(f"    by {catch.test}\n       {_shortened(catch.error)}")
    for note in verdict.notes:
        _say(f"    note: {_shortened(note, 250)}")
    if not verdict.catches:
        _say(f"    searched: {', '.join(places)}")
    return bool(verdict.catches)


def _shortened(text: str, length: int = 110) -> str:
    return text.partition("\n")[0].removeprefix("tests.sim.violation.")[:length]


def _say(text: str) -> None:
    print(text, flush=True)  # noqa: T201


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the tests end, and the copy is removed
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
