"""Colour contrast on the pages. WCAG 2 requires a contrast of 4.5 for text, and of 3 for graphical objects in a
chart."""

from __future__ import annotations

import re
from importlib.resources import files

import pytest

#: Colours of text.
TEXTS = ("ink", "faint", "accent", "good", "bad", "unsure")
#: Colours of graphical objects in charts.
SIGNS = ("accent", "good", "other", "bad", "unknown", "calm")


def luminance(color: str) -> float:
    digits = color.removeprefix("#")
    digits = "".join(2 * one for one in digits) if len(digits) == 3 else digits
    parts = [int(digits[at : at + 2], 16) / 255 for at in (0, 2, 4)]
    red, green, blue = (part / 12.92 if part <= 0.04045 else ((part + 0.055) / 1.055) ** 2.4 for part in parts)
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue


def contrast(one: str, other: str) -> float:
    light, dark = sorted((luminance(one), luminance(other)), reverse=True)
    return (light + 0.05) / (dark + 0.05)


def test_the_measure_is_that_of_the_standard() -> None:
    assert round(contrast("#fff", "#000"), 1) == 21.0
    assert round(contrast("#777777", "#ffffff"), 2) == 4.48


def colors_of(scheme: str) -> dict[str, str]:
    light, _, dark = files("controlplane.qd.console").joinpath("page", "look.css").read_text().partition("scheme: dark")
    colors = dict(re.findall(r"--(\w+): (#\w+)", light))
    return colors | (dict(re.findall(r"--(\w+): (#\w+)", dark)) if scheme == "dark" else {})


def mixed(over: str, under: str, opacity: float) -> str:
    parts = [[int(color[at : at + 2], 16) for at in (1, 3, 5)] for color in (over, under)]
    return "#" + "".join(f"{round(a * opacity + b * (1 - opacity)):02x}" for a, b in zip(*parts, strict=True))


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_every_text_stands_out_from_what_is_behind_it(scheme: str) -> None:
    colors = colors_of(scheme)
    pairs = [(text, colors[text], colors[ground]) for text in TEXTS for ground in ("paper", "panel")]
    pairs += [("on", colors["on"], colors[ground]) for ground in ("accent", "bad")]
    # The names of faults are written on their bars (chaos.report.plots).
    pairs.append(("ink", colors["ink"], mixed(colors["bad"], colors["panel"], 0.35)))
    assert [(name, round(contrast(one, other), 2)) for name, one, other in pairs if contrast(one, other) < 4.5] == []


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_every_sign_in_a_chart_stands_out_also_where_something_was_broken(scheme: str) -> None:
    colors = colors_of(scheme)
    broken = mixed(colors["bad"], colors["panel"], 0.13)
    found = [(sign, contrast(colors[sign], ground)) for sign in SIGNS for ground in (colors["panel"], broken)]
    assert [(sign, round(measured, 2)) for sign, measured in found if measured < 3] == []
