"""The review of a snapshot says which objects it could not check."""

from __future__ import annotations

from pathlib import Path

import pytest

from controlplane.qd.old_access.review import review_snapshot
from tests.unit.recovery.support import Life

ENCRYPTED = b"k8s:enc:aesgcm:v1:key1:" + bytes(40)


@pytest.mark.parametrize(
    ("key", "value", "listed"),
    [
        (b"/registry/pods/default/web", ENCRYPTED, ["encrypted objects, such as /registry/pods/default/web"]),
        (b"/registry/secrets/default/web", ENCRYPTED, []),
        (b"/registry/pods/default/web", b"damaged", []),
    ],
)
def test_only_encrypted_objects_that_a_finder_needs_demand_a_decision(tmp_path: Path, key, value, listed) -> None:
    """Regression: one damaged object, which no release serves, stopped every upgrade and restore."""
    life = Life(tmp_path / "archive")
    life.put(key, value)
    found = review_snapshot(life.snapshot_file(tmp_path / "snapshot"), (), local_folder=tmp_path, encryption=None)
    assert [one.subject for one in found] == listed
