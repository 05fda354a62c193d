"""Label selectors with numeric comparisons."""

from __future__ import annotations

import pytest

from controlplane.kube.errors import ApiError
from controlplane.kube.selector_text import parse_label_selector


@pytest.mark.parametrize(
    ("selector", "value", "matches"),
    [
        ("x>1", "2", True),
        ("x>1", "1", False),
        ("x > 1, x < 10", "9", True),
        ("x<10", "9", True),
        ("x<10", "10", False),
        ("x<10", "many", False),
        ("x<9999", "1_0", False),
    ],
)
def test_a_label_is_compared_as_a_number(selector: str, value: str, matches: bool) -> None:
    """Regression: the selector `x>1` was refused."""
    assert parse_label_selector(selector)({"x": value}) is matches
    assert parse_label_selector(selector)({}) is False


@pytest.mark.parametrize("selector", ["x>", "x>a", "x>1>2", ">1", "x>=1"])
def test_a_comparison_without_a_number_is_refused(selector: str) -> None:
    with pytest.raises(ApiError, match="unable to parse label selector"):
        parse_label_selector(selector)
