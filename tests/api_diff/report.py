"""The page of the manual about the agreement with kube-apiserver.

``make api-diff`` writes the block with the figures. ``make docs`` keeps that block, and writes the rest from the files
in ``expected/``.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from tests.api_diff import data
from tests.api_diff.comparison import Aspect
from tests.api_diff.results import Results
from tests.manual.markdown import table
from tools.bench.go_programs import KUBERNETES_RELEASE

PAGE: Final = Path(__file__).parents[2] / "docs/reference/api-agreement.md"
_BLOCK: Final = re.compile(r"(<!-- begin: written by make api-diff -->\n).*?(<!-- end -->)", re.DOTALL)
#: The rows of the table: title, aspect, and a regular expression for the modes.
_ROWS: Final = (
    ("accepted or refused: creates", Aspect.VERDICT, "create"),
    ("accepted or refused: updates and patches", Aspect.VERDICT, "update(?! of status).*|.*patch|(forced )?apply"),
    ("accepted or refused: statuses", Aspect.VERDICT, "update of status"),
    ("accepted or refused: sequences", Aspect.VERDICT, "sequence.*"),
    ("accepted or refused: special field managers", Aspect.VERDICT, "manager's sequence"),
    ("accepted or refused: deletions, subresources, bad requests", Aspect.VERDICT, "deletion|subresource|misuse"),
    ("accepted or refused: discovery, methods and forms of paths", Aspect.VERDICT, "discovery|method|path"),
    ("objects that are left after a request to an odd path", Aspect.OBJECT, "store after a path"),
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
_HEAD: Final = f"""# Agreement with kube-apiserver

`make api-diff` sends the same requests to Quarterdeck and to kube-apiserver {KUBERNETES_RELEASE}, which it builds
with Go, and compares the answers. It takes about 15 minutes, and fails on a difference that
[`tests/api_diff/expected`](../../tests/api_diff/expected) does not list. This page has every entry of that list, also
those that the last run did not meet.

The comparison ignores the wording of messages, and values that each server chooses, such as uids and times.

Some requests use special field managers, such as `kubectl` and `helm`, and kubectl's last-applied annotation. The
figures include these requests only if the table has a row for them."""
#: The title and the introduction of the list of each outcome.
_SECTIONS: Final = {
    "gap": ("Known gaps", "Quarterdeck should answer as Kubernetes does, but does not."),
    "deliberate": ("Deliberate differences", "Quarterdeck differs on purpose."),
}


def blocks() -> Iterator[str]:
    """Yield the headings, paragraphs and tables of the page, with the figures that the page has now."""
    figures = _BLOCK.search(PAGE.read_text(encoding="utf-8"))
    if figures is None:
        raise ValueError(f"{PAGE} has lost the block that make api-diff writes; restore it from git")
    yield from (_HEAD, "## Figures", figures[0])
    for outcome, (title, introduction) in _SECTIONS.items():
        entries = [one for one in data.expected() if one.outcome == outcome]
        rows = dict.fromkeys((one.why, one.reason) for one in entries)
        yield from (f"## {title}", introduction, f"{len(entries)} entries describe {len(rows)} differences:")
        if outcome == "deliberate":
            yield table(("difference", "reason"), rows)
        else:
            yield "\n".join(f"- {why}" for why, _ in rows)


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
        "Only equal answers agree. An answer with several differences counts in the rightmost of their columns.",
        "",
        "| | compared | agree | deliberate | known gaps | not listed |",
        "|---|---:|---:|---:|---:|---:|",
    ]
    for title, aspect, modes in _ROWS:
        rows = (row for (mode, one), row in results.figures.items() if one is aspect and re.fullmatch(modes, mode))
        row = sum(rows, Counter[str]())
        if total := row.total():
            agree = math.floor(10_000 * row["same"] / total) / 100  # never rounded up to 100
            others = " | ".join(f"{row[outcome]:,}" for outcome in (*reversed(data.OUTCOMES), "different"))
            lines.append(f"| {title} | {total:,} | {agree:.2f} % | {others} |")
    return lines
