"""A leader that treats silent nodes as dead: it deletes the pods of a StatefulSet by force together with all other pods
of a silent node, as if nothing could still run there."""

from __future__ import annotations

from typing import Any

from controlplane.controllers.nodes import nodelifecycle, nodelifecycle_decide


def waits_for_its_node(pod: Any) -> bool:
    return False


def deleted_after_s(pod: Any) -> float:
    return 0.0


nodelifecycle_decide.deleted_after_s = deleted_after_s
for module in (nodelifecycle, nodelifecycle_decide):
    module.waits_for_its_node = waits_for_its_node  # type: ignore[attr-defined]
