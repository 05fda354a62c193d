"""The page about supported fields matches the code."""

from __future__ import annotations

from tests.conformance.fields import field_tables


def test_fields_that_need_a_kubelet_are_found_by_trying_them() -> None:
    assert "| needs a kubelet | `spec` | resourceClaims |" in field_tables().splitlines()
