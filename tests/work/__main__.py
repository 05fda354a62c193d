"""Print the work of common operations, and compare it with the recorded counts. The exit code is 1 if they differ."""

# ruff: noqa: T201
from __future__ import annotations

import argparse
import os
import sys
import tempfile
from pathlib import Path

from tests.work import record
from tests.work.machine import Machine
from tests.work.meter import Counts

_ADVICE = """
`make counts OPERATION=NAME` shows the functions of an operation. If a count fell, or if its rise is worth the cost,
run `make counts RECORD=1`, commit tests/work/recorded.json, and give the reason in the commit message."""


def _count() -> dict[str, Counts]:
    with tempfile.TemporaryDirectory(prefix="counts-", dir="/tmp") as name:  # the path of a socket must be short
        folder = Path(name)
        machine = Machine(folder)
        from tests.work.operations import count_operations  # only now, so that it gets the machine's clocks

        try:
            return count_operations(machine, folder)
        except Exception:
            if (folder / "log").exists():
                print(*(folder / "log").read_text().splitlines()[-30:], sep="\n", file=sys.stderr)
            raise


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.work", description=__doc__)
    parser.add_argument("operation", nargs="?", help="print this operation's counts by module and function")
    parser.add_argument("--record", action="store_true", help="save the counts as the new record")
    arguments = parser.parse_args()
    if os.environ.get("PYTHONHASHSEED") != "0":  # sets must have the same order in every run
        os.execve(sys.executable, sys.orig_argv, {**os.environ, "PYTHONHASHSEED": "0"})
    counted, recorded = _count(), record.load()
    if arguments.operation and arguments.operation not in counted:
        parser.error(f"unknown operation {arguments.operation}; choose from {', '.join(counted)}")
    print(record.details(counted[arguments.operation]) if arguments.operation else record.table(counted, recorded))
    if arguments.record:
        record.save(counted)
    elif not arguments.operation and (found := record.differences(recorded, counted)):
        print("", *found, _ADVICE, sep="\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
