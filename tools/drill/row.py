"""The measurements of drills, their table, and the verdict of a whole run.

"-" means that a value was not measured. A drill that did not run does not count as a success.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from rich.console import Console
from rich.table import Table

__all__ = ["DrillRow", "DrillVerdict", "print_table", "verdict_of"]

_FAILED: Final = 1
_INCONCLUSIVE: Final = 4


class DrillVerdict(StrEnum):
    """The verdict of a drill."""

    PASS = "PASS"  # noqa: S105 - no password
    FAIL = "FAIL"
    NOT_COMPARED = "NOT COMPARED"
    NOT_RUN = "NOT RUN"
    UNENDED = "-"


@dataclass(slots=True)
class DrillRow:
    """The measurements of one drill. Times are in seconds; None means that a value was not measured.

    Attributes:
        point: description of the restored state.
        point_s: how long before the disaster the restored state was current. If everything was lost, it is computed
            from the acknowledgements that a client received.
        recovery_s: time from the disaster, or from the start of the command, until writes are acknowledged or the lost
            pods run again.
        restarts: pods that should have survived but did not keep running as the same processes.
    """

    drill: str
    keys: int
    point_s: float | None = None
    recovery_s: float | None = None
    command_s: float | None = None
    gap_s: float | None = None
    restarts: int | None = None
    point: str = ""
    verdict: DrillVerdict = DrillVerdict.UNENDED
    notes: list[str] = field(default_factory=list)


def verdict_of(rows: Sequence[DrillRow], *, beside: bool, etcd: str) -> tuple[str, int]:
    """Return the verdict as text, and the exit code.

    Args:
        beside: whether a comparison with etcd was requested. If it is missing then, the run proves less than requested.
        etcd: name of the drill for etcd.
    """
    failed = [row.drill for row in rows if row.verdict in (DrillVerdict.FAIL, DrillVerdict.UNENDED)]
    if failed:
        return f"FAIL ({', '.join(failed)})", _FAILED
    if skipped := [row for row in rows if row.verdict is DrillVerdict.NOT_RUN]:
        names = ", ".join(row.drill for row in skipped)
        return f"INCONCLUSIVE: no drill failed, but NOT RUN: {names} ({skipped[0].notes[-1]})", _INCONCLUSIVE
    if not beside:
        return "PASS (not compared with etcd: not asked for)", 0
    missing = [note for row in rows if row.verdict is DrillVerdict.NOT_COMPARED for note in row.notes]
    if missing or not any(row.drill == etcd for row in rows):
        return f"INCONCLUSIVE: every drill passed, but NOT COMPARED with etcd: {''.join(missing[:1])}", _INCONCLUSIVE
    return DrillVerdict.PASS, 0


def print_table(rows: Sequence[DrillRow]) -> None:
    """Print the table with one line for each drill to standard output."""
    table = Table(box=None, pad_edge=False, header_style="")
    headings = (
        "DRILL", "KEYS", "RESTORED TO", "RECOVERY POINT", "RECOVERY TIME", "COMMAND", "WRITE GAP", "PODS RESTARTED",
        "VERDICT",
    )  # fmt: skip
    for heading in headings:
        table.add_column(heading, no_wrap=True)
    for row in rows:
        seconds = [_seconds(value) for value in (row.point_s, row.recovery_s, row.command_s, row.gap_s)]
        restarts = "-" if row.restarts is None else str(row.restarts)
        table.add_row(row.drill, str(row.keys or "-"), row.point or "-", *seconds, restarts, row.verdict)
    Console(width=170, highlight=False).print(table)


def _seconds(value: float | None) -> str:
    return "-" if value is None else f"{value:.2f} s"
