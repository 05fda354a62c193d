"""The one difference from Kubernetes that we keep in decisions: an autoscaler never scales against its metrics."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from controlplane.kube.quantity import to_milli
from tests.api_diff.values import Object

#: The reasons of conditions that show a wish to grow (1) or to shrink (-1), although the size may stay.
_WISHES = {
    **dict.fromkeys(("ScaleUpStabilized", "ScaleUpLimit", "TooManyReplicas"), 1),
    **dict.fromkeys(("ScaleDownStabilized", "ScaleDownLimit", "TooFewReplicas"), -1),
}


def scales_against_metrics(metrics: Sequence[Object], theirs: Object, ours: Object) -> bool:
    """Whether two statuses show the same facts, and only Kubernetes wants to grow for a metric below its target, or
    to shrink for one above."""
    if any(theirs.get(name) != ours.get(name) for name in ("currentReplicas", "currentMetrics")):
        return False
    shown = zip(metrics, theirs.get("currentMetrics", ()), strict=False)
    excesses = {_words_for(status): _excess(metric, status) for metric, status in shown if status["type"]}
    if not excesses:
        return False
    if max(excesses.values()) < 0:
        return 1 in _wishes(theirs) and 1 not in _wishes(ours)
    if _deciding(excesses, theirs) < 0 and 1 in _wishes(theirs):  # another metric asks for fewer replicas
        return bool(ours["desiredReplicas"] <= theirs["desiredReplicas"])
    if _deciding(excesses, ours) > 0 >= _deciding(excesses, theirs) and _wishes(ours) == _wishes(theirs) == {0}:
        return True  # another metric has kept Kubernetes from shrinking
    return max(excesses.values()) > 0 and -1 in _wishes(theirs) and -1 not in _wishes(ours)


def _words_for(status: Object) -> tuple[str, str]:
    """The words with which conditions name a metric, and its status, which tells equal names apart."""
    source = status[status["type"][0].lower() + status["type"][1:]]
    return source["metric"]["name"] if "metric" in source else f"from {source['name']} ", str(status)


def _deciding(excesses: Mapping[tuple[str, str], int], status: Object) -> int:
    """The excess of the metric that has asked for the most replicas, or 0 if the status names none."""
    return next((excess for (words, _), excess in excesses.items() if words in str(status["conditions"])), 0)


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
