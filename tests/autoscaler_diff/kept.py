"""The one difference from Kubernetes that we keep in decisions: an autoscaler never scales against its metrics."""

from __future__ import annotations

from collections.abc import Sequence

from controlplane.kube.quantity import to_milli
from tests.api_diff.values import Object

#: The reasons of conditions that show a wish to grow (1) or to shrink (-1), although the size may stay.
_WISHES = {
    **dict.fromkeys(("ScaleUpStabilized", "ScaleUpLimit", "TooManyReplicas"), 1),
    **dict.fromkeys(("ScaleDownStabilized", "ScaleDownLimit", "TooFewReplicas"), -1),
}


def scales_against_metrics(metrics: Sequence[Object], theirs: Object, ours: Object) -> bool:
    """Whether two statuses show the same facts, and only Kubernetes wants to grow below all targets, or to shrink above
    one."""
    if any(theirs.get(name) != ours.get(name) for name in ("currentReplicas", "currentMetrics")):
        return False
    shown = zip(metrics, theirs.get("currentMetrics", ()), strict=False)
    excesses = [_excess(metric, status) for metric, status in shown if status["type"]]
    if not excesses or not max(excesses):
        return False
    wrong = 1 if max(excesses) < 0 else -1
    return wrong in _wishes(theirs) and wrong not in _wishes(ours)


def _excess(metric: Object, status: Object) -> int:
    source = metric["type"][0].lower() + metric["type"][1:]
    ((field, target),) = (one for one in metric[source]["target"].items() if one[0] != "type")
    return to_milli(str(status[source]["current"][field])) - to_milli(str(target))


def _wishes(status: Object) -> set[int]:
    reasons = {one[2] for one in status["conditions"]}
    wishes = {_WISHES[reason] for reason in reasons & _WISHES.keys()}
    if any(reason.startswith("FailedGet") for reason in reasons):  # a failed metric prevents only shrinking
        return {-1}
    change = status["desiredReplicas"] - status.get("currentReplicas", 0)
    return wishes | {(change > 0) - (change < 0)}
