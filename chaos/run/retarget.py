"""Adapts an experiment that was written for the default target to a user's application.

The load ``http`` becomes ``urls``. Its clients do not retry and always have requests in progress, so the budget
``requests_failed`` can stay a count only if no fault ends a pod or a node abruptly.
"""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Final

from chaos.cluster.target import Target
from chaos.cluster.undo import JSON
from chaos.experiment.file import Activity, Experiment
from chaos.faults import REGISTRY
from controlplane.base.errors import ConfigError

__all__ = ["check_budgets", "retargeted", "unused_budgets"]

_GRACEFUL: Final = frozenset({"drain", "rollout", "scale"})
#: Selectors that name no node and no pod.
_CONTROL_PLANE: Final = re.compile(
    r"|cluster|leader|follower|replica|majority|minority|all-replicas|manager|scheduler|controllers|r\d+|etcd-.*"
)
#: For how long requests may fail after one abrupt fault.
_FAILING_S: Final = 5.0
#: nftables chooses a pod at random, so a series of requests may go to a dead pod while another one serves. A dozen in a
#: row are rare.
_REPLICATED_DOWNTIME_S: Final = 0.8
#: The beginning of a budget's name -> the loads that it limits. Other budgets are inconclusive without data.
_LOADS_OF: Final = {
    "write_": ("kv", "txn"), "read_": ("kv", "txn"), "operations_": ("kv", "txn", "lease", "lock"),
    "leases_": ("lease", "lock"), "requests_": ("http",), "urls_": ("urls",), "api_": ("api", "dns"),
    "demand_": ("demand",), "served_": ("fleet",), "diagnosed_": ("fleet",),
    "detection_": ("plain",), "freshness_": ("plain",),
}  # fmt: skip


def retargeted(experiment: Experiment, target: Target) -> Experiment:
    """Return the experiment with the load ``urls`` instead of ``http``, or with neither if the target has no URLs. URLs
    that the user has named get that load in any case. For the default target, the experiment stays as it is."""
    settings = experiment.settings
    has_urls = bool(target.urls)
    workload = settings.workload
    if target.has_named_urls and "urls" not in workload:
        workload += ("http",)
    if target.is_default or "http" not in workload:
        return experiment
    parts = ("urls" if part == "http" else part for part in workload if has_urls or part != "http")
    budgets = {name: value for name, value in settings.budgets.items() if name != "requests_failed"}
    if has_urls and not any(name.startswith("urls_") for name in budgets):
        budgets |= _url_budgets(experiment, target)
    return replace(experiment, settings=replace(settings, workload=tuple(dict.fromkeys(parts)), budgets=budgets))


def unused_budgets(experiment: Experiment, target: Target) -> list[str]:
    """Describe each budget whose load does not run with this target."""
    budgets, parts = experiment.settings.budgets, set(retargeted(experiment, target).settings.workload)
    if target.urls and not any(name.startswith("urls_") for name in budgets):
        parts.update(experiment.settings.workload)  # requests_failed becomes a budget of the URLs
    return [
        f"{name} (needs the load {' or '.join(loads)})"
        for name, limit in budgets.items()
        for start, loads in _LOADS_OF.items()
        if limit is not None and name.startswith(start) and parts.isdisjoint(loads)
    ]


def check_budgets(experiment: Experiment, target: Target) -> None:
    """Raise ConfigError for a budget that the run would not check. Only the requests to a target without URLs are
    exempt, because the included experiments must run on it."""
    unused = unused_budgets(experiment, target)
    if "http" in experiment.settings.workload:
        unused = [text for text in unused if not text.startswith("requests_")]
    if unused:
        raise ConfigError(
            f"{experiment.name}: nothing would check these budgets: {', '.join(unused)}; add the load to the setting "
            "`workload`, or remove the budget"
        )


def _url_budgets(experiment: Experiment, target: Target) -> dict[str, JSON]:
    allowed = experiment.settings.budgets.get("requests_failed", 0)
    abrupt = sum(map(_is_abrupt, experiment.method))
    if allowed != 0 or not (abrupt or experiment.schedule):
        return {"urls_failed": allowed}
    # The time from the first to the last failure would include the pauses between several faults.
    return {"urls_downtime_s": _REPLICATED_DOWNTIME_S if target.is_replicated else 0.0} | (
        {"urls_failing_s": _FAILING_S} if abrupt == 1 and not experiment.schedule else {}
    )


def _is_abrupt(activity: Activity) -> bool:
    fault = REGISTRY.get(activity.func.replace("_", "-"))
    if fault is None or fault.name in _GRACEFUL:
        return False
    return not _CONTROL_PLANE.fullmatch(str(activity.arguments.get("target") or fault.target))
