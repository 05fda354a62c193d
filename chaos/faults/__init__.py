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
    return cluster.driver.fault_refusal(fault.name) or fault.missing(cluster)
