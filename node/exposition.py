"""Writes metrics with many series in Prometheus' text format, without the cost of ``prometheus_client``'s objects."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from prometheus_client import Metric

__all__ = ["TEXT_FORMAT", "Series", "families_text", "labels_text"]

TEXT_FORMAT: Final = "text/plain; version=0.0.4; charset=utf-8"
_ESCAPES: Final = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})

#: The metric, what follows its name, and the value. None: the value is unknown, so the series is left out.
Series = tuple[Metric, str, float | None]


def labels_text(names: Sequence[str], *values: str) -> str:
    """Format labels, with their braces."""
    pairs = (f'{name}="{value.translate(_ESCAPES)}"' for name, value in zip(names, values, strict=True))
    return f"{{{','.join(pairs)}}}"


def families_text(series: Iterable[Series]) -> bytes:
    """Format series, which may come in any order. The metrics provide only their name, type and description."""
    lines: dict[str, list[str]] = {}
    for metric, labels, value in series:
        if value is not None:
            name = f"{metric.name}_total" if metric.type == "counter" else metric.name
            if name not in lines:
                lines[name] = [f"# HELP {name} {metric.documentation}\n# TYPE {name} {metric.type}\n"]
            lines[name].append(f"{name}{labels} {value}\n")
    return "".join(line for family in lines.values() for line in family).encode()
