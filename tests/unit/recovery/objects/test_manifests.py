"""The objects that a restore writes."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.controllers.workloads.podautoscaler import HISTORY
from controlplane.recovery.objects.manifests import wanted
from controlplane.recovery.resources import object_of
from tests.unit.controllers.workloads.podautoscaler_support import MANIFEST


def autoscaler(record: str) -> Any:
    return object_of({**MANIFEST, "metadata": {**MANIFEST["metadata"], "annotations": {HISTORY: record}}})


@pytest.mark.parametrize("present", [None, "present"])
def test_the_saved_history_of_an_autoscaler_is_not_restored(present: str | None) -> None:
    """Its entries would look as old as at the time of the backup, and would replace those that came later."""
    which, saved = autoscaler("saved")
    restored = wanted(which, saved, present and autoscaler(present)[1])
    assert restored.metadata.annotations.get(HISTORY) == present
