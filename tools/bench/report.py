"""Writes the results of `make bench`: a JSON file with everything that was measured, and a short page about it.

``python -m tools.bench.report`` writes docs/reference/benchmarks.md again from the results of the last run.
"""

from __future__ import annotations

import json
import os
import platform
import subprocess
from collections.abc import Mapping
from datetime import UTC, datetime
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final

import psutil

from controlplane.local.programs import compiled
from tools.bench.context import BenchContext
from tools.bench.figures import table
from tools.bench.goals import goal_rows, goal_table
from tools.bench.targets import ELSEWHERE, TARGETS

__all__ = ["HEADLINES", "page", "raw_file", "results", "write"]

#: Names of the figures that the page shows. The file of results has all of them.
HEADLINES: Final = (
    "longest write gap, kill -9 of the leader",
    "writes, 1 client: throughput",
    "writes, 500 clients: throughput",
    "linearizable reads, 64 clients: throughput",
    "lease keep-alives, 200 leases: throughput",
    "Kubernetes' API, creates by 10 clients: throughput",
    "Kubernetes' API, one create after another: throughput",
    "Kubernetes' API, lists of 2,000 pods as JSON: throughput",
    "1,000,000 keys of 1 KB: all killed, restarted, first write",
    "1,000,000 keys of 1 KB: disks lost, restored, first write",
)

_METHOD: Final = """\
Both systems ran in turn on one machine, which also ran the load generator: three members each, fsync on, no TLS.
Figures are medians. For Kubernetes' API, the column "etcd" is a kube-apiserver on that etcd, over TLS.
"""
_GOALS: Final = """\
"Stock" is etcd, kube-apiserver, kube-controller-manager and kube-scheduler, with client limits of 5,000 requests/s.
With TLS or KWOK, and when idle, both systems use TLS, and ours writes backups, as with `make cluster`.
"First step" means that a goal is met without its part after "then".
"""
#: Explains the file of results to its readers.
_NOTES: Final = (
    "quarterdeck, etcd: median, min and max of n rounds or trials; ratio: quarterdeck / etcd, of the medians",
    "heartbeat and election timeout: quarterdeck 50 ms and 500 to 1000 ms, etcd 100 ms and 1000 ms (its defaults)",
    "open loop: calls start at a fixed rate, and their latency counts from the time at which they should have started",
    "load_generator: one process; near 100 % of a core, or with calls that begin late, it may limit the load",
    "conditions: load average of the last minute and share of busy processors before each case, with idle clusters",
    f"targets that this benchmark does not measure: {'; '.join(ELSEWHERE)}",
)


def results(
    context: BenchContext, failures: Mapping[str, str], asked: str, began_s: float, ended_s: float
) -> dict[str, Any]:
    """Return everything that was measured.

    Args:
        failures: case -> the reason why it was not measured.
        asked: the command line.
        began_s, ended_s: wall-clock times.
    """
    figures = context.figures.results(TARGETS)
    return {
        "began": f"{datetime.fromtimestamp(began_s, UTC):%Y-%m-%d %H:%M} UTC",
        "minutes": round((ended_s - began_s) / 60),
        "machine": _machine(),
        "versions": _versions(context.kube_apiserver),
        "libraries": ", ".join(f"{name} {version(name)}" for name in ("grpcio", "pysyncobj", "uvloop", "protobuf")),
        "command": asked,
        "settings": str(context.settings),
        "notes": list(_NOTES),
        "not_measured": {**context.skipped, **failures},
        "cautions": list(context.cautions),
        "goals": goal_rows(figures, context.settings),
        "remarks": [f"{situation}: {text}" for situation, text in context.remarks.items()],
        "results": figures,
        "load_generator": context.generator.results({}),
        "conditions": [
            {"case": c.case, "load_average": round(c.load_average, 1), "busy": round(c.busy, 2)}
            for c in context.conditions
        ],
    }


def page(results: Mapping[str, Any], link: str | None) -> str:
    """Return the Markdown page about these results.

    Args:
        link: the file with all results. Without one, the page itself shows every result.
    """
    figures, before = results["results"], []
    goals = results.get("goals", [])
    if link is None:
        shown = table([*figures, *results["load_generator"]])
        before = [f"{c['case']}: load average {c['load_average']}, busy {c['busy']:.0%}" for c in results["conditions"]]
    else:
        headlines = [f for f in figures if f["name"] in HEADLINES]
        shown = table(headlines or figures, ranges=False)
    missed = [f"{f['name']} ({f['target']})" for f in figures if f.get("met") is False]
    lines = [
        "# Benchmarks: quarterdeck beside etcd",
        "",
        "`make bench` writes this page" + ("." if link is None else f" and [all results]({link})."),
        _METHOD,
        *([goal_table(goals), "", _GOALS] if goals else []),
        *(_list("Memory and processor use (busiest process)", results.get("remarks", []))),
        shown,
        "",
        *([f"Missed targets: {'; '.join(missed)}.", ""] if missed else []),
        *(_list("Not measured", [f"{name}: {why}" for name, why in results["not_measured"].items()])),
        *(_list("Read with care", results["cautions"])),
        *(_list("The machine before each case", before)),
        f"- run: {results['began']}, {results['minutes']} minutes, `{results['command']}`",
        f"- machine: {results['machine']}",
        f"- versions: {results['versions']}",
        "",
    ]
    return "\n".join(lines)


def write(results: Mapping[str, Any], out: Path) -> None:
    """Write the page to ``out``, and all results to a JSON file next to it."""
    raw_file(out).write_text(_json(results), encoding="utf-8")
    out.write_text(page(results, raw_file(out).name), encoding="utf-8")


def raw_file(out: Path) -> Path:
    """Return the file with all results of the page ``out``."""
    return out.with_name(f"{out.stem}-raw.json")


def _list(title: str, items: list[str]) -> list[str]:
    return [f"{title}:", "", *(f"- {item}" for item in items), ""] if items else []


def _json(results: Mapping[str, Any]) -> str:
    """Return JSON with one line for each element of a list, so that changes are easy to compare."""
    parts = []
    for key, value in results.items():
        text = json.dumps(value, ensure_ascii=False)
        if isinstance(value, list) and value:
            text = "[\n" + ",\n".join(f"  {json.dumps(item, ensure_ascii=False)}" for item in value) + "\n ]"
        parts.append(f" {json.dumps(key)}: {text}")
    return "{\n" + ",\n".join(parts) + "\n}\n"


def _machine() -> str:
    memory = psutil.virtual_memory().total / 2**30
    return (
        f"{os.cpu_count()} cores ({_processor()}), {memory:.0f} GiB, {platform.system()} {platform.release()}, "
        f"{platform.machine()}"
    )


def _processor() -> str:
    try:
        with open("/proc/cpuinfo", encoding="utf-8") as file:
            names = [line.partition(":")[2].strip() for line in file if line.startswith("model name")]
    except OSError:
        names = []
    return names[0] if names else "unknown processor"


def _versions(kube_apiserver: str | None) -> str:
    kubernetes = (
        []
        if kube_apiserver is None
        else [f"kube-apiserver {_said(kube_apiserver, '--version').removeprefix('Kubernetes ').strip()}"]
    )
    etcd = _said("etcd", "--version").split("\n")[0].removeprefix("etcd Version: ")
    commit = _said("git", "rev-parse", "--short", "HEAD").strip()
    # The report itself is ignored, because it is written after every case.
    own = (":!docs/reference/benchmarks.md", ":!docs/reference/benchmarks-raw.json")
    changed = _said("git", "status", "--porcelain", "--untracked-files=no", "--", ".", *own).strip()
    dirty = " and changes" if commit and changed else ""
    return ", ".join(
        [
            f"quarterdeck {version('quarterdeck')} ({commit or 'no commit'}{dirty})",
            f"etcd {etcd}",
            *kubernetes,
            f"Python {platform.python_version()}",
            f"{'compiled' if compiled() else 'interpreted'} modules",
        ]
    )


def _said(*command: str) -> str:
    try:
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout
    except FileNotFoundError:
        return ""


if __name__ == "__main__":
    _PAGE = Path("docs/reference/benchmarks.md")
    write(json.loads(raw_file(_PAGE).read_text(encoding="utf-8")), _PAGE)
