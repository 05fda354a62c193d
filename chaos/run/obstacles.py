"""Finds what makes an experiment impossible on a cluster, before any fault is injected."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from chaos.cluster.cluster import TestCluster
from chaos.cluster.selectors import SELECTORS, zones
from chaos.experiment.file import RANDOM_FAULTS, Activity, Experiment
from chaos.faults import REGISTRY, missing

__all__ = ["FAULT_ACTIONS", "functions_of", "obstacles"]

#: The actions that inject a fault.
FAULT_ACTIONS: Final = frozenset({*(name.replace("-", "_") for name in REGISTRY), "store_leader_kill"})
#: An action or a probe -> the actions of which one must come before it.
_FOLLOWS: Final[Mapping[str, Sequence[str]]] = {
    "new_store_leader": ["store_leader_kill"],
    "new_nodes_ready": ["node_add"],
    "containers_started_again": [name.replace("-", "_") for name, one in REGISTRY.items() if one.kills_containers],
    "bound_by_next_manager": ["kill_binding", "spin_binding"],
    "restore": ["lose_control_plane"],
    "backup_loss": ["backups"],
    "delete_noisy_account": ["flood"],
    "disconnect": ["crowd"],
    "request_rate": ["autoscaled_app"],
    **{name: ["snapshot_save"] for name in ("restore_live", "lose_control_plane")},
    **{name: ["request_rate"] for name in ("pods_wait_for_nodes", "latency_recovers", "first_size_again")},
    **{
        name: ["kubelet_add"]
        for name in ("kubelet_kill", "kubelet_cut_off", "kubelet_pod_replaced", "kubelet_pod_moved")
    },
}
#: An action or a probe -> the loads of which it needs one.
_LOADS: Final = {
    "request_rate": ["demand"],
    "connections_kept": ["kept", "paths"],
    "connections_ended": ["kept", "paths"],
    "fleet_whole": ["fleet"],
}
_ON_MACHINES: Final = ("one_address_holder", "status_problems")
#: The forms of the names that a target may be -> the actions that add such names.
_ADDED_BY: Final = {
    r"r\d+|zone-.*": {"member_add", "member_replace"},
    r"node-.*": {"node_add", "autoscaled_app", "kubelet_add"},
    r"m\d+": {"machine_join"},
    r"etcd-.*": set(),
}


def obstacles(cluster: TestCluster, experiment: Experiment) -> Iterator[str]:
    """Yield each reason why a step of the experiment cannot be played on this cluster, in whatever state it is."""
    steps = (*experiment.method, *experiment.rollbacks)
    required = [one for one in experiment.schedule.faults if not one.optional] if experiment.schedule else []
    faults = [(step.func.replace("_", "-"), step.arguments.get("target", "")) for step in steps]
    for name, target in (*faults, *((one.fault, one.target) for one in required)):
        if name not in REGISTRY:
            continue
        if why := missing(cluster, REGISTRY[name]) or _unknown_name(cluster, target, functions_of(experiment, steps)):
            yield f"{name} is not possible here: {why}"
    for n, step in enumerate(steps):
        if why := _unprepared(cluster, experiment, step.func, functions_of(experiment, steps[:n])):
            yield f"{step.where}: {step.func} {why}"
    for probe in (*experiment.hypothesis, *experiment.safeguards):
        if why := _unprepared(cluster, experiment, probe.func, functions_of(experiment, steps)):
            yield f"{probe.where}: {probe.func} {why}"


def functions_of(experiment: Experiment, steps: Sequence[Activity]) -> set[str]:
    """Return the functions that these steps may call, including the faults of a schedule."""
    found = {step.func for step in steps}
    if experiment.schedule is not None and RANDOM_FAULTS in found:
        found |= {one.fault.replace("-", "_") for one in experiment.schedule.faults}
    return found


def _unknown_name(cluster: TestCluster, target: str, functions: set[str]) -> str:
    names = [*cluster.driver.names, *zones(cluster.seen)]
    if target in SELECTORS or target in names:
        return ""
    for form, adding in _ADDED_BY.items():
        if re.fullmatch(form, target) and functions.isdisjoint(adding):
            return f"the cluster has no {target}; there are: {', '.join(names)}"
    return ""


def _unprepared(cluster: TestCluster, experiment: Experiment, func: str, earlier: set[str]) -> str:
    if func in _FOLLOWS and earlier.isdisjoint(_FOLLOWS[func]):
        return f"needs the action {' or '.join(_FOLLOWS[func])} before it"
    if func == "new_leader" and earlier.isdisjoint(FAULT_ACTIONS):
        return "needs a fault before it"
    if func in _LOADS and set(experiment.settings.workload).isdisjoint(_LOADS[func]):
        return f"needs {_LOADS[func][0]} in the setting `workload`"
    if func == "urls_answer" and not (cluster.target.urls or "urls" in experiment.settings.workload):
        return "has no URL to request; name one with --url"
    if func in _ON_MACHINES and not experiment.settings.machines:
        return "needs test machines; add the setting `machines: 3`"
    return ""
