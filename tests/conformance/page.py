"""Writes docs/reference/conformance.md from the recorded results and from the fields that the code supports.

Run ``python -m tests.conformance.page`` after a change; a test checks that the page is up to date.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Final

from tests.conformance.fields import field_tables
from tests.conformance.results import FAILED, PASSED, RUNTIMES, read_results

__all__ = ["PAGE", "behaviour_tables", "page"]

PAGE: Final = Path(__file__).resolve().parents[2] / "docs/reference/conformance.md"

_HEAD: Final = """# Conformance

[Behaviours](#behaviours), [Fields](#fields)

## Behaviours

Kubernetes publishes the behaviours of a conformant cluster in `test/conformance/testdata/conformance.yaml`. Our tests in
`tests/conformance/` are written from these descriptions. They are not Kubernetes' own tests, so the results are no certification.

```
make conformance                                       # all behaviours, with containers; needs root
.venv/bin/python -m tests.conformance --runtime process  # without containers
.venv/bin/python -m tests.conformance DNS CronJob      # behaviours with one of these words in their name
```

Each run updates the rows of its behaviours. Without containers, agents run the same images as
[processes](../operating/pods.md#processes-with-images).
"""  # noqa: E501


def page() -> str:
    """Return the Markdown page."""
    return "\n".join((_HEAD, behaviour_tables(read_results()), field_tables()))


def behaviour_tables(results: Mapping[str, Mapping[str, str]]) -> str:
    """Return a table with the numbers of passed behaviours, and a table of behaviours for each area."""
    areas: defaultdict[str, dict[str, Mapping[str, str]]] = defaultdict(dict)
    for name, row in results.items():
        area, _, title = name.removeprefix("[sig-").partition("] ")
        areas[area][title] = row
    lines = ["| area | behaviours | passed with containers | passed without containers |", "|---|---|---|---|"]
    lines += [_totals(f"[{area}](#{area})", rows.values()) for area, rows in areas.items()]
    lines.append(_totals("all", results.values()))
    for area, rows in areas.items():
        lines += ["", f"### {area}", "", "| behaviour | with containers | without containers |", "|---|---|---|"]
        for title, row in rows.items():
            cells = (f"**{FAILED}**" if row[runtime] == FAILED else row[runtime] for runtime in RUNTIMES)
            lines.append(f"| {title} | {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"


def _totals(title: str, rows: Collection[Mapping[str, str]]) -> str:
    passed = (sum(row[runtime] == PASSED for row in rows) for runtime in RUNTIMES)
    return f"| {title} | {len(rows)} | {' | '.join(map(str, passed))} |"


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
