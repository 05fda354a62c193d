"""The registry of all faults, by the name that experiments use. Each module of faults defines its own in ``FAULTS``.

Start with ``fault``, which has their base class.

- Processes and machines: ``process``, ``managers``, ``kubelets``, ``resources``, ``clocks``, ``network``.
- Calls between pods: ``services``, ``dependency``.
- Test machines: ``machines``, ``machine_pods``, ``half_dead``, ``owner``.
- Disks and state: ``disks``, ``small_disk``, ``moments``, ``state``, ``backups``, ``namespaces``, ``etcd``.
- The cluster and its clients: ``members``, ``objects``, ``poison``, ``floods``, ``autoscaling``.

``cloud_settings`` changes and restores ``cloud.yaml`` for ``autoscaling``. ``added_nodes`` removes nodes again.
"""

from __future__ import annotations

import difflib
from collections.abc import Mapping
from typing import Final

from chaos.cluster.cluster import TestCluster
from chaos.cluster.machine_cluster import MachineCluster
from chaos.cluster.remote import RemoteCluster
from chaos.faults import (
    autoscaling,
    backups,
    clocks,
    dependency,
    disks,
    etcd,
    floods,
    half_dead,
    kubelets,
    machine_pods,
    machines,
    managers,
    members,
    moments,
    namespaces,
    network,
    objects,
    owner,
    poison,
    process,
    resources,
    services,
    state,
)
from chaos.faults.fault import Fault
from controlplane.base.errors import ConfigError

__all__ = ["REGISTRY", "fault_named", "missing"]

REGISTRY: Final[Mapping[str, Fault]] = {
    fault.name: fault
    for module in (
        process,
        network,
        services,
        dependency,
        disks,
        clocks,
        resources,
        members,
        moments,
        managers,
        objects,
        poison,
        state,
        backups,
        etcd,
        kubelets,
        floods,
        machines,
        machine_pods,
        half_dead,
        owner,
        namespaces,
        autoscaling,
    )
    for fault in module.FAULTS
}
#: The faults that work on test machines besides their own. They need only the API, or the processes of pods.
_ALSO_ON_MACHINES: Final = frozenset(
    {"compact", "drain", "kill", "move-leader", "restore-namespace", "rollout", "scale", "snapshot-cut"}
)
#: Faults that chaos agents can inject. The value is the agent's act that the fault needs besides killing, starting and
#: API calls; empty if it needs no other act.
_BY_AGENTS: Final[Mapping[str, str]] = {
    "kill": "", "stop": "", "pause": "", "node-death": "", "zone-loss": "", "compact": "", "scale": "", "rollout": "",
    "drain": "", "rolling-restart": "", "cpu-throttle": "throttle", "disk-error": "", "disk-full": "",
    "lose-unsynced": "", "tear": "", "pod-add": "", "poison": "", "snapshot-cut": "", "move-leader": "",
    "flip": "flip", "memory-pressure": "memory",
}  # fmt: skip
#: Reasons why agents cannot inject the other faults.
_LINKS: Final = "chaos agents cannot change links, which involve other machines"
_START: Final = "a chaos agent starts a process only with the command in its configuration"
_NOT_BY_AGENTS: Final[Mapping[str, str]] = {
    **dict.fromkeys(("partition", "loss", "latency", "bandwidth", "reset", "slow-close", "flapping"), _LINKS),
    **dict.fromkeys(
        ("clock-step", "clock-skew", "monotonic-jump", "member-replace", "member-remove", "member-add", "node-add"),
        _START,
    ),
    **dict.fromkeys(("kubelet-add", "kubelet-kill", "kubelet-cut-off", "autoscaled-app"), _START),
    **dict.fromkeys(("tenant", "flood", "dns-flood", "crowd", "disconnect"), "chaos agents do not generate load"),
    "lose-control-plane": "chaos agents do not destroy data",
    **dict.fromkeys(
        ("kill-manager", "pause-manager", "kill-binding", "spin-binding"), "chaos agents do not send signals to "
                                                                           "manager processes"
    ),
}  # fmt: skip


def fault_named(name: str) -> Fault:
    """Return the fault with this name.

    Raises:
        ConfigError: no fault has this name; the message suggests the most similar name.
    """
    if name in REGISTRY:
        return REGISTRY[name]
    near = difflib.get_close_matches(name, REGISTRY, n=1)
    raise ConfigError(
        f"fault {name!r}: unknown{f'; did you mean {near[0]!r}?' if near else ''}; there are: {', '.join(REGISTRY)}"
    )


def missing(cluster: TestCluster, fault: Fault) -> str | None:
    """Return the reason why a fault cannot be injected on this cluster, or None if it can."""
    if isinstance(fault, machines.OnMachines):
        return fault.missing(cluster)
    if isinstance(cluster.local, MachineCluster) and fault.name not in _ALSO_ON_MACHINES:
        return "it needs a local cluster: remove the setting `machines` from the experiment"
    if isinstance(cluster.local, RemoteCluster):
        if fault.name not in _BY_AGENTS:
            why = _NOT_BY_AGENTS.get(fault.name, "chaos agents do not support it")
            return f"{why}: run it on the machine of the cluster"
        if (act := cluster.local.cannot(_BY_AGENTS[fault.name])) is not None:
            return act
    return fault.missing(cluster)
