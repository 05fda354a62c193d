"""Stores the results of `make bench` in a JSON file, and writes the benchmark page from that file.

The file has one record for each case. A run replaces only the records of the cases that it has measured.
``python -m tools.bench.report`` writes the page again.
"""

from __future__ import annotations

import json
import os
import platform
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from importlib.metadata import version
from pathlib import Path
from typing import Final

import psutil

from controlplane.base.errors import ConfigError
from controlplane.local.environment import compiled
from tools.bench.context import BenchContext
from tools.bench.page import SECTIONS, CaseRecord, page

__all__ = ["PAGE", "load", "raw_file", "record_of", "write"]

PAGE: Final = Path("docs/reference/benchmarks.md")
_FORMAT: Final = 2


def record_of(context: BenchContext, competitors: Sequence[str]) -> CaseRecord:
    """Return what a case has measured. ``competitors`` are the names and versions of the other programs."""
    modules = "compiled" if compiled() else "interpreted"
    memory = f"{psutil.virtual_memory().total / 2**30:.0f} GiB"
    return CaseRecord(
        date=f"{datetime.now(UTC):%Y-%m-%d}",
        machine=f"{os.cpu_count()} cores ({_processor()}), {memory}",
        versions=", ".join([f"Quarterdeck {version('quarterdeck')} ({modules})", *competitors]),
        commit=_commit(),
        cautions=list(context.cautions),
        results=context.figures.results(),
    )


def raw_file(out: Path) -> Path:
    """Return the file with the results of the page ``out``."""
    return out.with_name(f"{out.stem}-raw.json")


def load(out: Path) -> dict[str, CaseRecord]:
    """Return the stored records of a page, by case. A file of the first format has none. Raises ConfigError."""
    try:
        stored = json.loads(raw_file(out).read_text(encoding="utf-8"))
        return dict(stored["cases"]) if stored.get("format") == _FORMAT else {}
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise ConfigError(f"cannot read {raw_file(out)}: {error!r}; restore or delete that file") from error


def write(records: Mapping[str, CaseRecord], out: Path) -> None:
    """Write the page to ``out``, and the records to a file beside it. Each result has one line, for readable diffs."""
    cases = []
    for name in filter(records.__contains__, SECTIONS):
        facts = json.dumps({key: value for key, value in records[name].items() if key != "results"}, ensure_ascii=False)
        results = ",\n".join(f"  {json.dumps(result, ensure_ascii=False)}" for result in records[name]["results"])
        cases.append(f' "{name}": {facts[:-1]}, "results": [\n{results}\n ]}}')
    out.parent.mkdir(parents=True, exist_ok=True)
    raw_file(out).write_text(f'{{"format": {_FORMAT}, "cases": {{\n' + ",\n".join(cases) + "\n}}\n", encoding="utf-8")
    out.write_text(page(records, raw_file(out).name), encoding="utf-8")


def _processor() -> str:
    with suppress(OSError):
        for line in Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines():
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    return platform.machine()


def _commit() -> str:
    with suppress(FileNotFoundError):
        command = ["git", "rev-parse", "--short", "HEAD"]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
    return ""


if __name__ == "__main__":
    write(load(PAGE), PAGE)
