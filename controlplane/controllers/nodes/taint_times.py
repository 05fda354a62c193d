"""The annotation of a Node that tells the next leader since when tolerations have been running.

For each ``NoExecute`` taint, it has the time at which a manager first saw each pod together with the taint. The taint
``unreachable`` also has such a time for the node itself. The times are those of ``cluster_time``.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from controlplane.base.formats.json_limits import parse_json
from controlplane.controllers.cluster_time import Age
from controlplane.controllers.nodes.nodelifecycle_decide import UNREACHABLE_TAINT, NodeHealth, NodeVerdict
from controlplane.pb.k8s.core_v1_pb2 import Node, Taint

__all__ = [
    "TAINTED_SINCE",
    "Together",
    "encode_times",
    "stored_times",
    "together",
    "unreachable_entry",
    "with_earlier_silence",
]

log = logging.getLogger("quarterdeck.tainteviction")

TAINTED_SINCE: Final = "quarterdeck.dev/tainted-since"

#: The names of a taint and of an object in the annotation.
type Together = tuple[str, str]


def together(taint: Taint, obj: Any) -> Together:
    """Name the entry of a pod or a node. A taint that was added again gets other entries."""
    return f"{taint.key}={taint.value}@{taint.timeAdded.seconds}", obj.metadata.uid[-12:]


def unreachable_entry(node: Node) -> Together | None:
    """Name the entry of the node itself. None if the node lacks the taint ``unreachable``."""
    return next((together(one, node) for one in node.spec.taints if (one.key, one.effect) == UNREACHABLE_TAINT), None)


def with_earlier_silence(
    verdict: NodeVerdict, node: Node | None, earlier: Mapping[Together, float], age_s: Age
) -> NodeVerdict:
    """Let the times of a dead node count from its taint ``unreachable``, if an earlier leader has added that.

    Args:
        earlier: the stored times of all nodes when this term began. A later time may belong to a period of the
            manager's clock that this leader has not read yet.
    """
    if node is None or verdict.health is not NodeHealth.DEAD:
        return verdict
    entry = unreachable_entry(node)
    if entry is None or entry not in earlier:
        return verdict
    tainted_s = age_s(earlier[entry])
    return replace(
        verdict, dead_for_s=max(verdict.dead_for_s, tainted_s), silent_for_s=max(verdict.silent_for_s, tainted_s)
    )


def stored_times(node: Node) -> dict[Together, float]:
    """Decode the annotation. A malformed annotation has no entries."""
    if TAINTED_SINCE not in node.metadata.annotations:
        return {}
    try:
        by_taint = parse_json(node.metadata.annotations[TAINTED_SINCE])
        return {(taint, uid): float(at_s) for taint, times in by_taint.items() for uid, at_s in times.items()}
    except (AttributeError, OverflowError, TypeError, ValueError) as error:
        log.debug("event=annotation_ignored node=%s annotation=%s reason=%r", node.metadata.name, TAINTED_SINCE, error)
        return {}


def encode_times(times: Mapping[Together, float]) -> str | None:
    """Encode the annotation. None means that the node needs no annotation."""
    by_taint: dict[str, dict[str, float]] = {}
    for (taint, uid), at_s in times.items():
        by_taint.setdefault(taint, {})[uid] = at_s
    return json.dumps(by_taint, separators=(",", ":"), sort_keys=True) if times else None
