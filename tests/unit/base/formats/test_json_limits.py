"""The depth of untrusted JSON has a limit that does not depend on the size of the stack."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controlplane.base.formats.json_limits import parse_json

TEXTS = st.text('[]{}"\\é≛a', max_size=6)  # in UTF-16, the bytes of ≛ are a bracket and a quote
VALUES = st.recursive(TEXTS, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS, inner, max_size=3))


def depth_of(value: Any) -> int:
    if isinstance(value, str):
        return 0
    return 1 + max(map(depth_of, value.values() if isinstance(value, dict) else value), default=0)


@given(VALUES, st.sampled_from([None, "utf-8", "utf-16"]))
def test_the_limit_counts_exactly_the_levels_of_the_value(inner: Any, encoding: str | None) -> None:
    value = [inner]
    text = json.dumps(value, ensure_ascii=False)
    data = text.encode(encoding) if encoding else text
    assert parse_json(data, depth_max=depth_of(value)) == value
    with pytest.raises(ValueError, match="nested deeper"):
        parse_json(data, depth_max=depth_of(value) - 1)
