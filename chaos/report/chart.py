"""A chart with a time axis. It consists of a drawing, which the browser stretches, and labels, which keep their size.

All charts of a page share the same time axis. The style sheet (``controlplane/qd/console/page/look.css``) computes
positions on that axis from variables of the surrounding element. So a script can zoom by setting two numbers, and
without a script the whole run is visible. The live curves of the console use the same parts.

Colours are also variables of the style sheet, so that the same chart works in light and dark mode. All marks of one
kind form a single path, because a page has thousands of them.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final
from xml.etree.ElementTree import Element

from chaos.report.figures import decimal
from controlplane.base.formats.markup import element

__all__ = ["AxisScale", "Chart", "Point"]

_TICKS_MAX: Final = 10
#: Smallest width of a mark, as a fraction of the axis: one pixel on a wide screen.
_SHORTEST: Final = 1 / 1000

Point = tuple[float, float]


@dataclass(frozen=True, slots=True)
class AxisScale:
    """The range of values of an axis."""

    low: float
    high: float
    logarithmic: bool = False

    @classmethod
    def decades(cls, values: Sequence[float]) -> AxisScale:
        """Return a logarithmic scale that contains all these values, which must be positive."""
        low, high = min(values, default=1.0), max(values, default=1.0)
        return cls(10.0 ** math.floor(math.log10(low)), 10.0 ** (math.floor(math.log10(high)) + 1), logarithmic=True)

    def part(self, value: float) -> float:
        """Return the position of a value on the axis: 0 at the low end, 1 at the high end."""
        if self.logarithmic:
            return math.log(value / self.low) / math.log(self.high / self.low)
        return (value - self.low) / (self.high - self.low)

    def ticks(self, most: int = _TICKS_MAX) -> list[float]:
        """Return round values for labels, at most about ``most`` of them."""
        if self.logarithmic:
            first, last = round(math.log10(self.low)), round(math.log10(self.high))
            return [10.0**power for power in range(first, last + 1)]
        span = self.high - self.low
        unit = 10.0 ** math.floor(math.log10(span / most))
        step = next(unit * factor for factor in (1, 2, 5, 10) if span / (unit * factor) <= most)
        return [n * step for n in range(math.ceil(self.low / step), math.floor(self.high / step + 1e-9) + 1)]


class Chart:
    """A chart of a page. Marks are drawn in the order of the calls. Times are in seconds of the run.

    Args:
        whole_s: length of the run.
        height_rem: height of the drawing in rem.
        name: id of the chart in the page, for the script.
        rows: labels for certain values of the y axis, instead of round numbers.
    """

    def __init__(
        self,
        title: str,
        whole_s: float,
        y: AxisScale,
        *,
        height_rem: float,
        name: str,
        rows: Sequence[tuple[float, str]] | None = None,
    ) -> None:
        self._title, self._whole_s, self._y, self._height_rem, self._name = title, whole_s, y, height_rem, name
        levels = rows if rows is not None else [(at, decimal(at, 6).replace(",", "")) for at in y.ticks(5)]
        # The label is also the tooltip, because a long name is cut off.
        self._levels = [
            element("span", label, title=label, style=f"--level:{y.part(value):.4f}") for value, label in levels
        ]
        self._marks: list[Element] = []
        self._labels: list[Element] = []
        self._legend: list[Element | str] = []
        self._said: Sequence[tuple[float, str]] = ()
        if rows is None:
            grid = "".join(f"M0,{self._at_y(value)}h{whole_s:.3f}" for value, _ in levels)
            self._path(grid, stroke="var(--line)", stroke_width=1)

    def say(self, moments: Sequence[tuple[float, str]]) -> None:
        """Set the texts that are shown when the user points at a moment. Each text applies from its time until the next
        one."""
        self._said = moments

    def legend(self, entries: Iterable[tuple[str, str, str]]) -> None:
        """Add legend entries: a symbol, its colour and its meaning."""
        for sign, colour, name in entries:
            self._legend += [element("i", sign, style=f"color:{colour}"), f" {name}  "]

    def bars(
        self, spans: Iterable[tuple[float, float]], low: float, high: float, colour: str, opacity: float = 1
    ) -> None:
        """Draw rectangles with the same lower and upper value, each from one time to another."""
        self.columns([(begin_s, end_s, low, high) for begin_s, end_s in spans], colour, opacity)

    def columns(self, shapes: Iterable[tuple[float, float, float, float]], colour: str, opacity: float = 1) -> None:
        """Draw rectangles from (begin, end, lower value, upper value)."""
        path = ""
        for begin_s, end_s, low, high in shapes:
            width_s = max(end_s - begin_s, self._whole_s * _SHORTEST)
            path += f"M{begin_s:.3f},{self._at_y(low)}V{self._at_y(high)}h{width_s:.3f}V{self._at_y(low)}Z"
        self._path(path, fill=colour, fill_opacity=opacity, stroke="none")

    def shade(self, spans: Iterable[tuple[float, float]]) -> None:
        """Mark periods with faults as a background over the full height of the chart."""
        self.bars(spans, self._y.low, self._y.high, "var(--bad)", 0.13)

    def dots(self, points: Iterable[Point], colour: str) -> None:
        """Draw a dot at each point."""
        # An SVG line without length but with round ends is shown as a dot.
        path = "".join(f"M{x:.3f},{self._at_y(y)}h0" for x, y in points)
        self._path(path, stroke=colour, stroke_width=3.5, stroke_linecap="round")

    def strokes(self, points: Iterable[Point], colour: str) -> None:
        """Draw a vertical line from each point to the bottom, so that failures are easy to see."""
        path = "".join(f"M{x:.3f},{self._at_y(y)}V100" for x, y in points)
        self._path(path, stroke=colour, stroke_width=1.5)

    def line(self, points: Sequence[Point], colour: str) -> None:
        """Draw a line that connects the points."""
        if points:
            path = "M" + "L".join(f"{x:.3f},{self._at_y(y)}" for x, y in points)
            self._path(path, stroke=colour, stroke_width=2)

    def label(self, at_s: float, y: float, text: str) -> None:
        """Add a text that begins at a point, or a little before it if there is not enough space."""
        self._labels.append(element("span", text, style=f"--at:{at_s:.3f};--level:{self._y.part(y):.4f}"))

    def figure(self) -> Element:
        """Return the complete chart."""
        drawing = element(
            "svg", *self._marks, viewBox=f"0 0 {self._whole_s:.3f} 100", preserveAspectRatio="none", aria_hidden="true"
        )
        caption = element(
            "figcaption",
            element("span", self._title),
            element("span", class_="now"),
            element("span", *self._legend, class_="quiet legend"),
        )
        ticks = [element("span", f"{at:g} s", style=f"--at:{at:g}") for at in AxisScale(0, self._whole_s).ticks()]
        return element(
            "figure",
            caption,
            element("div", *self._levels, class_="levels"),
            element("div", drawing, *self._labels, class_="plot", style=f"--height:{self._height_rem:g}rem"),
            element("div", *ticks, class_="ticks"),
            class_="chart",
            id=self._name,
            data_said=json.dumps([(round(at_s, 3), text) for at_s, text in self._said], ensure_ascii=False),
        )

    def _at_y(self, value: float) -> str:
        return f"{100 * (1 - self._y.part(value)):.2f}"

    def _path(self, path: str, **look: object) -> None:
        if path:
            self._marks.append(element("path", d=path, style=_style(look)))


def _style(look: dict[str, object]) -> str:
    """Return the attributes as a style, because the style sheet's rules for curves would override plain SVG
    attributes."""
    return ";".join(f"{name.replace('_', '-')}:{value}" for name, value in look.items())
