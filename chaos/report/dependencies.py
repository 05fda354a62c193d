"""Describes the dependencies of an application, and draws their graph as text and as SVG."""

from __future__ import annotations

import textwrap
from itertools import groupby
from xml.etree.ElementTree import Element

from chaos.causes import AppResult
from chaos.judge.dependencies import Dependency, dependents
from controlplane.base.formats.markup import element
from controlplane.base.formats.text import printable

__all__ = ["dependency_facts", "dependency_text", "graph_lines", "graph_picture"]

_WIDTH, _HEIGHT, _COLUMN, _ROW, _LETTERS = 150, 30, 215, 52, 19


def dependency_facts(one: Dependency) -> list[tuple[str, str]]:
    """Return (label, text) for each finding."""
    if not (one.tried and one.hit):
        return [("result", "the fault hit no call" if one.tried else "not tried")]
    timeout = f"none within {one.waited_s:.0f} s" if one.waited_s >= 1 else "not measured"
    if one.failing_urls and not (one.hanging_urls or one.restarts):  # a deadline need not close the connection
        timeout += f" on the connection, but requests ended within {one.slowest_s:.1f} s"
    retries = "not measured" if one.retries_per_s is None else f"{one.retries_per_s:.0f} connections/s when refused"
    return [
        ("recovery", f"none within {one.recovery_s:.0f} s" if one.unrecovered else f"{one.recovery_s:.1f} s"),
        ("timeout", timeout if one.timeout_s is None else f"{one.timeout_s:.1f} s"),
        ("restarts", f"{one.restarts}, by a liveness probe" if one.liveness_kills else str(one.restarts)),
        ("load", f"{one.calls_per_s:.0f} calls/s, {retries}"),
        ("fails", ", ".join(one.failing_urls) or "no URL"),
        ("hangs", ", ".join(one.hanging_urls) or "no URL"),
    ]


def dependency_text(one: Dependency) -> str:
    """Return the findings in one line."""
    return "; ".join(f"{label}: {text}" for label, text in dependency_facts(one))


def graph_lines(result: AppResult, columns: int) -> list[str]:
    """Return each caller with arrows to its Services, and the findings below each arrow."""
    lines = []
    for caller, group in groupby(result.dependencies, lambda one: one.caller):
        lines.append(caller)
        for one in (own := list(group)):
            corner, indent = ("└", " " * 6) if one is own[-1] else ("├", "  │   ")
            behind = ", ".join(name.partition("/")[2] for name in one.backends) or "no pods"
            lines.append(f"  {corner}─▶ " + textwrap.shorten(f"{one.service} ({behind})", columns - len(indent)))
            text = textwrap.wrap(dependency_text(one), columns - len(indent), max_lines=4, break_on_hyphens=False)
            lines += [indent + line for line in text]
    return list(map(printable, lines))


def graph_picture(result: AppResult) -> Element:
    """Draw workloads as boxes and Services with round ends. Callers are to the left of what they call."""
    graph, verdicts = result.dependencies, {trial.subject: trial.verdict.value for trial in result.trials}
    depths: dict[str, int] = {}
    for name in sorted({one.caller for one in graph}, key=lambda name: (len(dependents(name, graph)), name)):
        depths[name] = max((depths.get(one.service, -1) + 1 for one in graph if name in one.backends), default=0)
        depths |= {
            one.service: max(depths.get(one.service, 0), depths[name] + 1) for one in graph if one.caller == name
        }
    places = {
        name: (2 + depth * _COLUMN, 2 + _ROW * [one for one in depths if depths[one] == depth].index(name))
        for name, depth in depths.items()
    }
    arrows = {(one.caller, one.service): verdicts.get(one.subject, "na") for one in graph}
    arrows |= {(one.service, name): "na" for one in graph for name in one.backends if name in places}
    parts = []
    for (source, target), state in arrows.items():
        (x, y), (to_x, to_y) = ((left, top + _HEIGHT // 2) for left, top in (places[source], places[target]))
        path = f"M{x + _WIDTH},{y} C{x + _WIDTH + 35},{y} {to_x - 45},{to_y} {to_x - 2},{to_y} m-8,-5 l8,5 l-8,5"
        parts.append(element("path", element("title", f"{source} → {target}"), d=path, class_=state))
    for name, (x, y) in places.items():
        label = name.rpartition("/")[2]
        box = element("rect", x=x, y=y, width=_WIDTH, height=_HEIGHT, rx=3 if name.count("/") == 2 else _HEIGHT // 2)
        text = element("text", label[:_LETTERS] + "…" * (len(label) > _LETTERS), x=x + _WIDTH // 2, y=y + 20)
        parts.append(element("g", element("title", name), box, text))
    width, height = (max(place[n] for place in places.values()) + size + 2 for n, size in enumerate((_WIDTH, _HEIGHT)))
    return element("svg", *parts, width=width, height=height, class_="graph", role="img", aria_label="Dependencies")
