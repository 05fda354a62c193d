"""Charts have axes with round numbers, and escape any text that they are given."""

from __future__ import annotations

import json
from xml.etree import ElementTree as ET

import pytest

from chaos.report.chart import AxisScale, Chart
from controlplane.base.formats.markup import document, element
from tests.unit.chaos.report.parsed import parsed


@pytest.mark.parametrize(
    ("high", "ticks"),
    [(1.0, [0, 0.1]), (7.3, [0, 1]), (90, [0, 10]), (95, [0, 10]), (110, [0, 20]), (86_400, [0, 10_000])],
)
def test_a_linear_axis_has_at_most_eleven_round_labels_from_one_end_to_the_other(
    high: float, ticks: list[float]
) -> None:
    found = AxisScale(0, high).ticks()
    assert found[:2] == pytest.approx(ticks)
    assert len(found) <= 11
    assert high - found[1] < found[-1] <= high + 1e-9


def test_a_logarithmic_axis_has_a_label_for_each_power_of_ten_around_the_values() -> None:
    scale = AxisScale.decades([0.7, 12.0, 1000.0])
    assert scale.ticks() == pytest.approx([0.1, 1, 10, 100, 1000, 10_000])
    assert [scale.part(at) for at in (0.1, 10_000)] == pytest.approx([0, 1])
    assert AxisScale.decades([]).ticks() == [1, 10]


def test_text_in_a_chart_is_text_to_the_browser() -> None:
    said = "<script>alert('x')</script> & \"more\""
    chart = Chart(said, 1, AxisScale(0, 1), height_rem=5, name="chart", rows=[(0.5, said)])
    chart.label(0.5, 0.5, said)
    chart.say([(0.0, said)])
    found = parsed(document(chart.figure()))
    assert {tag for tag, _, _ in found} == {"figure", "figcaption", "span", "div", "svg"}
    assert [text for _, _, text in found].count(said) == 3
    assert json.loads(found[0][1]["data-said"] or "") == [[0.0, said]]


def test_what_is_shorter_than_a_pixel_is_drawn_all_the_same() -> None:
    chart = Chart("a chart", 100, AxisScale(0, 1), height_rem=5, name="chart")
    chart.bars([(50, 50)], 0, 1, "red")
    path = next(path.get("d", "") for path in chart.figure().iter("path") if "red" in path.get("style", ""))
    assert path == "M50.000,100.00V0.00h0.100V100.00Z"


def test_text_and_elements_keep_their_order() -> None:
    made = element("p", "a", element("b", "c"), None, "d", "e", element("i"), "f", class_="x", data_n=1)
    assert ET.tostring(made, encoding="unicode") == '<p class="x" data-n="1">a<b>c</b>de<i />f</p>'
