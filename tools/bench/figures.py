"""The measured figures of a benchmark, and their tables."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NotRequired, TypedDict

__all__ = ["Figure", "Figures", "Result", "Spread", "number", "percentile", "table"]

_DIGITS = 5


class Spread(TypedDict):
    """The values of one figure on one system. ``n`` is their number."""

    median: float
    min: float
    max: float
    n: int


class Result(TypedDict):
    """One figure as it is written to the file of results. A system without values has no entry."""

    name: str
    unit: str
    better: str
    quarterdeck: NotRequired[Spread]
    competitor: NotRequired[Spread]
    ratio: NotRequired[float]


@dataclass
class Figure:
    """One measured quantity, with one value for each round or trial of our store and of the peer.

    Attributes:
        unit: unit that is shown after the numbers.
        higher_is_better: true for throughput, false for latency.
    """

    name: str
    unit: str
    higher_is_better: bool
    ours: list[float] = field(default_factory=list)
    peer: list[float] = field(default_factory=list)

    @property
    def ratio(self) -> float | None:
        """Median of our values divided by the median of the peer's values."""
        if not self.ours or not self.peer or statistics.median(self.peer) == 0:
            return None
        return statistics.median(self.ours) / statistics.median(self.peer)

    def result(self) -> Result:
        """Return the medians, the ranges and the ratio."""
        result = Result(name=self.name, unit=self.unit, better="more" if self.higher_is_better else "less")
        if self.ours:
            result["quarterdeck"] = _spread(self.ours)
        if self.peer:
            result["competitor"] = _spread(self.peer)
        if self.ratio is not None:
            result["ratio"] = round(self.ratio, 2)
        return result


class Figures:
    """All figures of a run, in the order in which they were first recorded."""

    def __init__(self) -> None:
        self._figures: dict[str, Figure] = {}

    def note(self, kind_is_ours: bool, name: str, value: float, unit: str, *, higher_is_better: bool) -> None:
        figure = self._figures.setdefault(name, Figure(name, unit, higher_is_better))
        (figure.ours if kind_is_ours else figure.peer).append(value)

    def results(self) -> list[Result]:
        """Return the result of every figure."""
        return [figure.result() for figure in self]

    def __iter__(self) -> Iterator[Figure]:
        return iter(self._figures.values())


def percentile(values: Sequence[float], share: float) -> float:
    """Return the smallest value that is not exceeded by ``share`` (0 to 1) of all values (nearest-rank method)."""
    if not values:
        return float("nan")
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, max(0, math.ceil(share * len(ordered)) - 1))]


def table(results: Iterable[Result], columns: tuple[str, str]) -> str:
    """Return a Markdown table with the medians, their ranges and the ratio. ``columns`` names the two systems."""
    rows = [["result", *columns, "ratio"], ["---"] * 4]
    for result in results:
        ours, peer = (_cell(spread, result["unit"]) for spread in (result.get("quarterdeck"), result.get("competitor")))
        ratio = result.get("ratio")
        rows.append([result["name"], ours, peer, "-" if ratio is None else f"{ratio:.2f}"])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def _spread(values: Sequence[float]) -> Spread:
    return Spread(
        median=_rounded(statistics.median(values)), min=_rounded(min(values)), max=_rounded(max(values)), n=len(values)
    )


def _rounded(value: float) -> float:
    short = float(f"{value:.{_DIGITS}g}")
    return int(short) if short.is_integer() else short


def _cell(spread: Spread | None, unit: str) -> str:
    if spread is None:
        return "-"
    middle = f"{number(spread['median'])} {unit}"
    if spread["min"] == spread["max"]:
        return middle
    return f"{middle} ({number(spread['min'])} to {number(spread['max'])})"


def number(value: float) -> str:
    """Return a value with about three digits."""
    if value >= 100 or value == 0:
        return f"{value:,.0f}"
    return f"{value:.1f}" if value >= 10 else f"{value:.2f}" if value >= 0.1 else f"{value:.4f}"
