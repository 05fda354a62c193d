"""The figures and the deliberate differences of a run, as a block of a page in the manual."""

from __future__ import annotations

import math
import re
from collections import Counter
from typing import Final

from tests.api_diff import data
from tests.api_diff.comparison import Aspect
from tests.api_diff.results import Results

_BLOCK: Final = re.compile(r"(<!-- begin: written by make api-diff -->\n).*?(<!-- end -->)", re.DOTALL)
#: The rows of the table: title, aspect, and a regular expression for the modes.
_ROWS: Final = (
    ("accepted or refused: creates", Aspect.VERDICT, "create"),
    ("accepted or refused: updates and patches", Aspect.VERDICT, "update(?! of status).*|.*patch|(forced )?apply"),
    ("accepted or refused: statuses", Aspect.VERDICT, "update of status"),
    ("accepted or refused: sequences", Aspect.VERDICT, "sequence.*"),
    ("accepted or refused: deletions, subresources, bad requests", Aspect.VERDICT, "deletion|subresource|misuse"),
    ("accepted or refused: protobuf", Aspect.VERDICT, "protobuf.*"),
    ("code and reason", Aspect.STATUS, ".*"),
    ("returned object", Aspect.OBJECT, ".*"),
    ("`generation`", Aspect.GENERATION, ".*"),
    ("`managedFields`", Aspect.OWNERS, ".*"),
    ("field paths of causes", Aspect.CAUSE_PATHS, ".*"),
    ("types of causes", Aspect.CAUSE_TYPES, ".*"),
    ("name, group and kind in errors", Aspect.DETAILS, ".*"),
    ("warnings", Aspect.WARNINGS, ".*"),
)


def with_results(page: str, results: Results, reference: str) -> str:
    """Return the page with a new block.

    Raises:
        ValueError: the page has no block.
    """
    text = "\n".join(_lines(results, reference))
    new, count = _BLOCK.subn(lambda found: f"{found[1]}\n{text}\n\n{found[2]}", page)
    if count != 1:
        raise ValueError("the page must have exactly one block that make api-diff writes")
    return new


def _lines(results: Results, reference: str) -> list[str]:
    lines = [
        f"The last run compared {results.cases:,} answers with those of kube-apiserver {reference}.",
        f"{results.server_errors or 'None'} of ours had status 500.",
        "An answer agrees if it is the same, or if it differs only as the two releases of Kubernetes do.",
        "",
        "| | compared | agree | differ deliberately | differ otherwise |",
        "|---|---:|---:|---:|---:|",
    ]
    for title, aspect, modes in _ROWS:
        rows = (row for (mode, one), row in results.figures.items() if one is aspect and re.fullmatch(modes, mode))
        row = sum(rows, Counter[str]())
        if total := row.total():
            agree = math.floor(10_000 * (row["same"] + row["version"]) / total) / 100  # never rounded up to 100
            lines.append(f"| {title} | {total:,} | {agree:.2f} % | {row['deliberate']:,} | {row['different']:,} |")
    deliberate = (one.why for one in data.expected() if one.outcome == "deliberate")
    found = (why for why in dict.fromkeys(deliberate) if results.expected[f"deliberate: {why}"])
    return [*lines, "", "The deliberate differences:", "", *(f"- {why.strip()}" for why in found)]
