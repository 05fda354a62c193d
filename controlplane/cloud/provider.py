"""The interface that a cloud provider implements. docs/operating/cloud.md explains how to write one.

Only :meth:`CloudProvider.instance` is required. It is called for several nodes concurrently; all other methods are
called one at a time, unless a :class:`NodeGroup` allows more. Each term of a leader creates a new provider. So a
provider must be able to restore its state from the cloud or from the objects.

All failures must be raised as :class:`CloudError`. They are reported in an Event and retried with back-off.
"""

from __future__ import annotations

import importlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar, Final, Protocol

from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.pb.k8s.core_v1_pb2 import LoadBalancerIngress, Node, Service

__all__ = [
    "CloudError",
    "CloudProvider",
    "Instance",
    "LoadBalancers",
    "NodeGroup",
    "NodeGroups",
    "Routes",
    "load_provider",
]

#: The time limit of each call of a provider.
CALL_S: Final = 60.0
#: The longest pause before a failed call is repeated. Pauses double until they reach it.
RETRY_S_MAX: Final = 60.0


class CloudError(QuarterdeckError):
    """The cloud refused a request or did not answer. The text appears in the Events of the object."""


@dataclass(frozen=True, slots=True)
class Instance:
    """A machine in the cloud.

    Attributes:
        provider_id: the value for the Node's ``providerID``. Its form is ``NAME://…``, where NAME is the name of the
            provider.
        zone, region, type: values for labels of the Node. An empty value sets no label, and existing labels are not
            changed.
    """

    provider_id: str
    zone: str = ""
    region: str = ""
    type: str = ""


class LoadBalancers(Protocol):
    """Addresses for Services of type LoadBalancer."""

    #: Whether resources stay in the cloud if a Service is deleted without a call of ``remove``. If so, a finalizer
    #: keeps the Service object until ``remove`` has succeeded.
    keeps: bool

    async def ensure(self, service: Service, nodes: Sequence[Node]) -> Sequence[LoadBalancerIngress]:
        """Create or update the load balancer of a Service. Returns the addresses for clients.

        This is called again whenever the Service or the nodes change. A new leader starts with the Services that
        already have an address.

        Args:
            nodes: the ready nodes that take part in load balancing. Each of them serves the node ports of the Service.
                A node is left out while it is drained for removal.
        """
        ...

    async def remove(self, service: Service) -> None:
        """Remove the load balancer of a Service, if it exists. This is called again if it fails."""
        ...


class Routes(Protocol):
    """Routes to the pods of each node, for networks that do not route these addresses automatically."""

    async def list(self) -> Mapping[str, str]:
        """All routes that :meth:`add` created, as node name → address range of its pods."""
        ...

    async def add(self, node: Node) -> None:
        """Create a route for ``node.spec.podCIDR`` to this node."""
        ...

    async def remove(self, name: str) -> None:
        """Remove the route to the node with this name."""
        ...


@dataclass(frozen=True, slots=True)
class NodeGroup:
    """A group of identical machines whose number can change.

    Attributes:
        nodes: the Node names of the machines, the oldest first. Machines that have not registered yet are included.
        size_min, size_max: the minimum and maximum number of machines.
        scan_interval_s: the time between two decisions.
        new_pod_scale_up_delay_s: younger pods cause no growth.
        scale_down_unneeded_time_s: how long a node must be unneeded before it is drained.
        scale_down_delay_after_add_s: no drain begins for this time after the group has grown.
        scale_down_utilization_threshold: a node may be unneeded if its pods request less than this share of its
            processors, and of its memory.
        max_node_provision_time_s: a new machine that has not registered after this time is removed.
        max_pod_eviction_time_s: a drain that cannot evict any pod for this time gives the node back.
        template: the labels and taints of a new machine's Node, and optionally its ``status.allocatable``. Without it,
            a new machine is expected to be like the group's nodes.
        zones: the zones that the machines get in turn, by their position in ``nodes``. Without it, new machines are
            expected in the zones that have the fewest.
        calls_at_once: how many calls of ``grow``, or of ``remove``, may run concurrently.
    """

    name: str
    nodes: tuple[str, ...]
    size_min: int
    size_max: int
    scan_interval_s: float = 5.0
    new_pod_scale_up_delay_s: float = 10.0
    scale_down_unneeded_time_s: float = 600.0
    scale_down_delay_after_add_s: float = 600.0
    scale_down_utilization_threshold: float = 0.5
    max_node_provision_time_s: float = 900.0
    max_pod_eviction_time_s: float = 120.0
    template: Node | None = field(default=None, compare=False)
    zones: tuple[str, ...] = field(default=(), compare=False)
    calls_at_once: int = field(default=1, compare=False)


class NodeGroups(Protocol):
    """Groups of machines that are scaled with the demand of the pods."""

    async def list(self) -> Sequence[NodeGroup]:
        """Return all groups."""
        ...

    async def grow(self, group: str) -> None:
        """Add a machine to the group. Its agent registers the Node itself. This is called once for each machine.

        CloudError means that no machine was added. Raise TimeoutError if the cloud may have added one.
        """
        ...

    async def remove(self, group: str, node: Node) -> None:
        """Remove the machine of this Node, which is drained. If the machine has never registered, the Node has only its
        name. After a change of the leader, this may be called again."""
        ...


class CloudProvider(ABC):
    """A cloud, or an account in a cloud. The constructor gets the file of ``--cloud-config``, or None."""

    #: The name of the provider, which is the scheme of its provider ids.
    name: ClassVar[str]
    #: The longest time from the start of ``grow`` until ``instance`` and the groups' ``list`` reliably show the new
    #: machine. Until then, the machine is not bought again, and its Node is not deleted. The default allows for a whole
    #: call, and for the five minutes that EC2 advises.
    listed_within_s: ClassVar[float] = CALL_S + 300

    def __init__(self, config: Path | None = None) -> None:
        """Raises ConfigError if the file is invalid."""
        self.config = config

    @abstractmethod
    async def instance(self, node: Node) -> Instance | None:
        """Find the machine of a Node.

        Return None only if the cloud confirms that the machine does not exist. The Node object is then deleted and its
        pods are replaced at once. A stopped or silent machine still exists. If the cloud does not answer, raise
        CloudError.
        """

    @property
    def load_balancers(self) -> LoadBalancers | None:
        """The load balancers of this cloud, or None if Services get no addresses from it."""
        return None

    @property
    def routes(self) -> Routes | None:
        """The routes of this cloud, or None if it needs none."""
        return None

    @property
    def node_groups(self) -> NodeGroups | None:
        """The node groups of this cloud, or None if the number of machines is not managed here."""
        return None


def load_provider(name: str) -> Callable[[Path | None], CloudProvider]:
    """Load the provider class with this name: ``local``, or ``MODULE:CLASS``.

    Raises:
        ConfigError: the provider does not exist.
    """
    module, separator, class_name = ("controlplane.cloud.local:LocalProvider" if name == "local" else name).partition(
        ":"
    )
    if not separator:
        raise ConfigError(f"--cloud-provider {name!r}: want local, or MODULE:CLASS")
    try:
        found = getattr(importlib.import_module(module), class_name)
    except (ImportError, AttributeError) as error:
        raise ConfigError(f"--cloud-provider {name}: {error}") from error
    if not (isinstance(found, type) and issubclass(found, CloudProvider)):
        raise ConfigError(f"--cloud-provider {name} is not a CloudProvider")
    return found
