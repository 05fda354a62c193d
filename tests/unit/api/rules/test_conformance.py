"""The page about supported fields matches the code."""

from __future__ import annotations

from tests.conformance.fields import field_tables
from tests.conformance.page import PAGE, page


def test_the_documented_table_matches_the_code() -> None:
    """After a change of the served fields, run ``python -m tests.conformance.page``."""
    assert PAGE.read_text(encoding="utf-8") == page()


def test_fields_that_need_a_kubelet_are_found_by_trying_them() -> None:
    assert "| needs a kubelet | `spec` | resourceClaims |" in field_tables().splitlines()
