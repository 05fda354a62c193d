"""Tests of the search for a user's subordinate IDs."""

from __future__ import annotations

from pathlib import Path

import pytest

from controlplane.base.host import subordinate_ids


@pytest.mark.parametrize(
    ("text", "first"),
    [
        ("other:100000:65536\nme:165536:65536\n", 165_536),
        ("1000:200000:65536", 200_000),
        ("me:100000:1000\nme:300000:1000000\n", 300_000),
        ("# me:1:65536\nme:x:65536\nme:1\n\n", None),
    ],
)
def test_the_first_range_that_is_large_enough_is_used(text: str, first: int | None) -> None:
    assert subordinate_ids.first_id(text, {"me", "1000"}) == first


def test_the_reason_names_the_missing_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(subordinate_ids.os, "geteuid", lambda: 54_321)
    found = subordinate_ids.find.__wrapped__()
    assert (found.as_root, found.why_none) == ((), "the program newuidmap is missing: install the package uidmap")
