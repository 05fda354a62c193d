"""The conformance page of the manual: a summary of the recorded results, their exceptions, and the fields of pods."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Final

from tests.conformance.fields import field_tables
from tests.conformance.results import PASSED, RUNTIMES, read_results
from tests.manual.markdown import generated_page, table

__all__ = ["PAGE", "behaviour_tables", "blocks", "page"]

PAGE: Final = Path(__file__).resolve().parents[2] / "docs/reference/conformance.md"

_HEAD: Final = """# Conformance

## Behaviours

Kubernetes publishes the behaviours of a conformant cluster in `test/conformance/testdata/conformance.yaml`. The tests
in `tests/conformance/` are written from these descriptions. They are not Kubernetes' own tests, so the results are no
certification. [`results.tsv`](../../tests/conformance/results.tsv) has the result of every behaviour.

```
make conformance                       # all behaviours, on containerd; needs root
make conformance RUNTIME=process       # on the default runtime
make conformance ONLY="DNS CronJob"    # behaviours with one of these words in their name
```"""


def page() -> str:
    """Return the Markdown page."""
    return generated_page(blocks())


def blocks() -> Iterator[str]:
    yield _HEAD
    yield behaviour_tables(read_results())
    yield field_tables().rstrip()


def behaviour_tables(results: Mapping[str, Mapping[str, str]]) -> str:
    """Return a table with the number of passed behaviours in each area, and a table of all other behaviours."""
    areas: defaultdict[str, list[Mapping[str, str]]] = defaultdict(list)
    for name, row in results.items():
        areas[name.removeprefix("[sig-").partition("] ")[0]].append(row)
    summary = table(
        ("area", "behaviours", "passed on containerd", "passed on the default runtime"),
        (_totals(title, rows) for title, rows in (*areas.items(), ("all", results.values()))),
    )
    exceptions = [
        (name.partition("] ")[2], *(row[runtime] for runtime in RUNTIMES))
        for name, row in results.items()
        if any(row[runtime] != PASSED for runtime in RUNTIMES)
    ]
    if not exceptions:
        return summary
    return f"{summary}\n\n### Exceptions\n\n{table(('behaviour', 'containerd', 'default runtime'), exceptions)}"


def _totals(title: str, rows: Collection[Mapping[str, str]]) -> tuple[str, ...]:
    return title, str(len(rows)), *(str(sum(row[runtime] == PASSED for row in rows)) for runtime in RUNTIMES)
