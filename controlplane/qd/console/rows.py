"""The rows of the page's lists. A list has a limit, and omits healthy rows first."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from controlplane.diagnosis.workload import natural

__all__ = ["BAD", "GOOD", "IDLE", "MESSAGE_CHARS_MAX", "UNSURE", "URGENCY", "Row", "limited"]

#: A JSON object with at least a ``name`` and a ``state``.
Row = dict[str, Any]

#: The states of a row. An object is ``UNSURE`` while it changes or works only in part, and ``IDLE`` if it should not
#: run or cannot be judged.
BAD, UNSURE, GOOD, IDLE = "bad", "unsure", "good", ""
URGENCY: Final[Mapping[str, int]] = {BAD: 0, UNSURE: 1, GOOD: 2, IDLE: 3}
MESSAGE_CHARS_MAX: Final = 300


def limited(rows: Iterable[Row], most: int) -> dict[str, Any]:
    """Select the most urgent rows, and sort them by name, so that a row keeps its place when its state changes.

    Returns:
        ``rows``, the number of omitted rows as ``more``, and the number of bad ones among them as ``more_bad``.
    """
    urgent = sorted(rows, key=lambda row: (URGENCY[row["state"]], natural(row["name"])))
    return {
        "rows": sorted(urgent[:most], key=lambda row: (natural(row["name"]), row.get("kind", ""))),
        "more": len(urgent[most:]),
        "more_bad": sum(row["state"] == BAD for row in urgent[most:]),
    }
