"""JSON patches with copy operations."""

from __future__ import annotations

import pytest

from controlplane.api.patches.json_patch import json_patch
from controlplane.kube.errors import ApiError


def test_copies_that_double_a_document_are_refused() -> None:
    """Regression: thirty operations of forty bytes used up the memory of one replica after the other."""
    copies = [{"op": "copy", "from": "/x", "path": f"/x/{number}"} for number in range(14)]
    with pytest.raises(ApiError, match=r"copies more than \d+ bytes"):
        json_patch({"x": {"k": "v" * 1000}}, copies)


def test_a_copy_sees_the_earlier_operations_of_its_patch() -> None:
    before = {"a": {"k": 1}}
    copies = [
        {"op": "copy", "from": "/a", "path": "/b"},
        {"op": "replace", "path": "/a/k", "value": 2},
        {"op": "copy", "from": "/a", "path": "/c"},
    ]
    assert json_patch(before, copies) == {"a": {"k": 2}, "b": {"k": 1}, "c": {"k": 2}}
    assert before == {"a": {"k": 1}}
    # As in Kubernetes, a missing field counts as null.
    assert json_patch(before, [{"op": "copy", "from": "/none", "path": "/b"}]) == {**before, "b": None}
    with pytest.raises(ApiError, match="cannot be applied"):
        json_patch(before, [{"op": "copy", "path": "/b"}])
