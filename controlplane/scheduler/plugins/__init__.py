"""The rules of the scheduler, as one list of plugins. Start with ``base``.

To add a rule, subclass ``base.Plugin`` and add the class to :data:`PLUGINS`. Nothing else has to change.

- ``node_state``: cordons, taints, readiness. ``node_program``: what a node's agent or kubelet can run.
- ``node_affinity``: node names, node selectors, and the nodes of volumes.
- ``capacity``: host ports, claims, resources, and the preference for empty or full nodes.
- ``spread`` and ``pod_affinity``: constraints between pods. Both count pods in ``domains``.
"""

from __future__ import annotations

from typing import Any, Final

from controlplane.scheduler.plugins.base import Plugin
from controlplane.scheduler.plugins.capacity import NodeLoad, NodePorts, NodeResourcesFit, VolumeRestrictions
from controlplane.scheduler.plugins.node_affinity import NodeAffinity, NodeName, VolumeBinding
from controlplane.scheduler.plugins.node_program import NodeProgram
from controlplane.scheduler.plugins.node_state import NodeReady, NodeUnschedulable, TaintToleration
from controlplane.scheduler.plugins.pod_affinity import InterPodAffinity
from controlplane.scheduler.plugins.spread import PodTopologySpread, SelectorSpread

__all__ = ["PLUGINS"]

#: If a pod fits no node, each node counts under the first plugin that excludes it. Plugins that read only nodes come
#: first. NodeLoad comes last, because it keeps only the best nodes.
PLUGINS: Final[tuple[type[Plugin[Any]], ...]] = (
    NodeName,
    NodeUnschedulable,
    TaintToleration,
    NodeReady,
    NodeAffinity,
    NodeProgram,
    VolumeBinding,
    NodePorts,
    NodeResourcesFit,
    VolumeRestrictions,
    PodTopologySpread,
    InterPodAffinity,
    SelectorSpread,
    NodeLoad,
)
