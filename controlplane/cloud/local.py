"""A cloud provider for a single machine. Its instances are the agents of a local cluster, and its load balancers are
loopback addresses.

Every agent on the machine serves these addresses, like cluster IPs. The kernel distributes connections over the agents,
and a dead agent gets none. So the provider only assigns addresses, and has nothing to set up or clean up.

The settings file (``--cloud-config``) is read again at each use. All settings are optional::

    loadBalancers: 127.16.0.0/24      # any IPv4 network that belongs to this machine
    instances: cluster.json           # plan of a local cluster, in the same folder; other instances do not exist
    nodes: {min: 1, max: 5}           # scale the number of nodes with demand; the default is no scaling
                                      # docs/operating/cloud.md lists the timers that ``nodes`` may also have
    region: local
    zones: [zone-1, zone-2]           # assigned to the instances in turn; the default is one for each replica
"""

from __future__ import annotations

import asyncio
import ipaddress
import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, ClassVar, Final

from controlplane.base.errors import ConfigError
from controlplane.base.processes.options import parse_duration_s
from controlplane.base.processes.programs import run_program
from controlplane.cloud.provider import (
    CloudError,
    CloudProvider,
    Instance,
    LoadBalancers,
    NodeGroup,
    NodeGroups,
)
from controlplane.kube.encoding.config_file import Section, read_settings
from controlplane.kube.load_balancers import why_refused
from controlplane.pb.k8s.core_v1_pb2 import LoadBalancerIngress, Node, Service

__all__ = ["LocalProvider"]

#: The default range for load balancers. It does not overlap with the default ranges of pods, Services and resolvers.
_ADDRESSES: Final = "127.16.0.0/24"
_REGION: Final = "local"
_ZONES: Final = 3
_CALLS_AT_ONCE: Final = 4
#: The keys of the timers, each with its field of ``NodeGroup`` and its least value.
_TIMERS: Final = {
    "scanInterval": ("scan_interval_s", 1),
    "newPodScaleUpDelay": ("new_pod_scale_up_delay_s", 0),
    "scaleDownUnneededTime": ("scale_down_unneeded_time_s", 0),
    "scaleDownDelayAfterAdd": ("scale_down_delay_after_add_s", 0),
    "maxNodeProvisionTime": ("max_node_provision_time_s", 1),
    "maxPodEvictionTime": ("max_pod_eviction_time_s", 1),
}
#: The scans also notice changes of the file, so they must not be rare.
_SCAN_S_MAX: Final = 600
_THRESHOLD: Final = "scaleDownUtilizationThreshold"
#: A cancelled call kills only this shell. The command runs to its end, and leaves no agent half added or half removed.
_TO_THE_END: Final = ("/bin/sh", "-c", '"$@"; exit $?', "sh")
#: Runs a command, and kills it after the seconds of the first argument. macOS lacks ``timeout``.
_RUN_WITHIN: Final = "import subprocess, sys; sys.exit(subprocess.call(sys.argv[2:], timeout=float(sys.argv[1])))"


@dataclass(frozen=True, slots=True)
class _Settings:
    addresses: ipaddress.IPv4Network
    region: str
    zones: tuple[str, ...]
    #: Names of the existing instances in order. None means that every node is an instance.
    instances: tuple[str, ...] | None
    #: The group, without its machines. None if the number of instances is fixed.
    group: NodeGroup | None
    #: The file that lists the instances.
    plan: Path | None = None


class LocalProvider(CloudProvider):
    name: ClassVar[str] = "local"
    listed_within_s: ClassVar[float] = 10.0  # a file is the list, so only a call of an earlier leader can be missing
    #: The command that starts and removes agents.
    qd: ClassVar[tuple[str, ...]] = (sys.executable, "-c", "from controlplane.qd.cli.main import main; main()")
    #: After this time, the command hangs. It is killed, because it may hold the lock of the plan.
    qd_s_max: ClassVar[float] = 600.0

    def __init__(self, config: Path | None = None) -> None:
        super().__init__(config)
        try:
            settings = _read(config)
        except CloudError as error:
            raise ConfigError(f"--cloud-config {error}") from error
        self._balancers = _Addresses(config)
        #: The latest settings, and the contents of their files.
        self._known: tuple[_Settings, list[bytes]] = settings, []

    async def instance(self, node: Node) -> Instance | None:
        """The instance of a node. An agent in the plan of the cluster counts as existing, even if it is not running."""
        settings = await asyncio.to_thread(self._current_settings)
        name = node.metadata.name
        if settings.instances is not None and name not in settings.instances:
            return None
        number = settings.instances.index(name) if settings.instances is not None else sum(name.encode())
        zone = settings.zones[number % len(settings.zones)] if settings.zones else ""
        return Instance(f"{self.name}://{name}", zone=zone, region=settings.region)

    def _current_settings(self) -> _Settings:
        """Parse the files only if they have changed, because a new manager asks for the instances of all nodes."""
        settings, before = self._known
        try:
            contents = [path.read_bytes() for path in (self.config, settings.plan) if path is not None]
        except OSError:
            return _read(self.config)  # it explains the error, or finds that the plan has moved
        if contents != before:
            self._known = (settings := _read(self.config)), contents
        return settings

    @property
    def load_balancers(self) -> LoadBalancers:
        return self._balancers

    @property
    def node_groups(self) -> NodeGroups:
        return _Agents(self.config, (sys.executable, "-ISc", _RUN_WITHIN, str(self.qd_s_max), *self.qd))


class _Addresses:
    """Assign an address of the range to each Service."""

    keeps = False

    def __init__(self, config: Path | None) -> None:
        self._file = config
        #: uid of a Service -> its address.
        self._given: dict[str, str] = {}

    async def ensure(self, service: Service, nodes: Sequence[Node]) -> Sequence[LoadBalancerIngress]:
        """Assign the address that the Service requests or already has, or else the first free one."""
        if refusal := why_refused(service):
            raise CloudError(refusal)
        uid, asked = service.metadata.uid, service.spec.loadBalancerIP
        for one in service.status.loadBalancer.ingress:
            if uid not in self._given and one.ip not in self._given.values():
                self._given[uid] = one.ip  # reserve it before anything can fail, so that no other Service gets it
        network = (await asyncio.to_thread(_read, self._file)).addresses
        had = self._given.get(uid, "")
        taken = {address for other, address in self._given.items() if other != uid}
        if asked:
            if not _holds(network, asked):
                raise CloudError(f"loadBalancerIP {asked[:64]} is not in the range {network}")
            if asked in taken:
                raise CloudError(f"loadBalancerIP {asked} is used by another Service")
            address = asked
        elif _holds(network, had) and had not in taken:
            address = had
        else:
            address = next((str(one) for one in network.hosts() if str(one) not in taken), "")
            if not address:
                raise CloudError(f"all addresses of {network} are in use")
        self._given[uid] = address
        return [LoadBalancerIngress(ip=address, ipMode="VIP")]

    async def remove(self, service: Service) -> None:
        """Release the address of the Service."""
        self._given.pop(service.metadata.uid, None)


class _Agents:
    """The agents in the plan of the cluster, as a single node group."""

    def __init__(self, config: Path | None, qd: Sequence[str]) -> None:
        self._file = config
        self._qd = qd

    async def list(self) -> Sequence[NodeGroup]:
        """The node group, or an empty list if the settings do not allow scaling."""
        settings = await asyncio.to_thread(_read, self._file)
        if settings.group is None or settings.instances is None:
            return []
        # A new agent has none of the labels and taints that users have given to the other nodes.
        return [replace(settings.group, nodes=settings.instances, zones=settings.zones, template=Node())]

    async def grow(self, group: str) -> None:
        """Add an agent to the cluster, unless the group was removed from the settings since the caller listed it."""
        if not await self.list():
            raise CloudError(f"node group {group} is no longer in {self._file}")
        await self._run("add-node")

    async def remove(self, group: str, node: Node) -> None:
        """Remove an agent from the cluster."""
        await self._run("remove-node", node.metadata.name)

    async def _run(self, *command: str) -> None:
        assert self._file is not None  # without a file there is no group
        environment = {**os.environ, "QD_FOLDER": str(self._file.parent)}
        code, errors = await run_program([*_TO_THE_END, *self._qd, "local", *command], env=environment)
        if code != 0:
            raise CloudError(f"qd local {command[0]}: {errors[-500:]}")


def _holds(network: ipaddress.IPv4Network, address: str) -> bool:
    try:
        return ipaddress.IPv4Address(address) in network
    except ValueError:
        return False


def _read(path: Path | None) -> _Settings:
    """Read the settings. Raises CloudError if they are invalid. In that case, nothing is known about any instance."""
    if path is None:
        return _Settings(ipaddress.IPv4Network(_ADDRESSES), _REGION, _numbered_zones(_ZONES), None, None)
    try:
        return _settings(read_settings(path), path.parent)
    except ConfigError as error:
        raise CloudError(str(error)) from error


def _settings(top: Section, folder: Path) -> _Settings:
    top.only("loadBalancers", "instances", "nodes", "region", "zones")
    try:
        network = ipaddress.IPv4Network(top.text("loadBalancers", _ADDRESSES))
    except ValueError as error:
        raise top.invalid(f"{error}; want a network such as {_ADDRESSES}", "loadBalancers") from error
    instances, zone_count = None, _ZONES
    if name := top.text("instances"):
        plan = read_settings(folder / name, has_secrets=True).values
        try:
            instances = tuple(str(node["name"]) for node in plan["nodes"])
            # Use the same zones as the experiments (``chaos.cluster.selectors``), where a replica
            # and its nodes fail together.
            zone_count = len(plan["replicas"])
        except (LookupError, TypeError) as error:
            raise top.invalid(f"{folder / name} is not the plan of a local cluster", "instances") from error
    zones = tuple(top.texts("zones")) if "zones" in top.values else _numbered_zones(zone_count)
    group = _group(top.section("nodes")) if "nodes" in top.values else None
    return _Settings(network, top.text("region", _REGION), zones, instances, group, folder / name if name else None)


def _numbered_zones(count: int) -> tuple[str, ...]:
    return tuple(f"zone-{number + 1}" for number in range(count))


def _group(nodes: Section) -> NodeGroup:
    nodes.only("min", "max", _THRESHOLD, *_TIMERS).require("min", "max")
    least, most = nodes.integer("min"), nodes.integer("max")
    if least < 0:
        raise nodes.invalid("must not be negative", "min")
    if least > most:
        raise nodes.invalid(f"min ({least}) must not be greater than max ({most})")
    given: dict[str, Any] = {
        field: _duration_s(nodes, key, least_s) for key, (field, least_s) in _TIMERS.items() if key in nodes.values
    }
    group = NodeGroup("nodes", (), least, most, calls_at_once=_CALLS_AT_ONCE, **given)
    if group.scan_interval_s > _SCAN_S_MAX:
        raise nodes.invalid(f"must be at most {_SCAN_S_MAX}s", "scanInterval")
    threshold = nodes.number(_THRESHOLD, group.scale_down_utilization_threshold)
    if not 0 <= threshold <= 1:
        raise nodes.invalid("must be a share from 0 to 1, such as 0.5", _THRESHOLD)
    return replace(group, scale_down_utilization_threshold=threshold)


def _duration_s(nodes: Section, key: str, least_s: int) -> float:
    try:
        seconds = parse_duration_s(nodes.text(key).strip())
    except ValueError as error:
        raise nodes.invalid("must be a duration with its unit, such as 30s or 10m", key) from error
    if seconds < least_s:
        raise nodes.invalid(f"must be at least {least_s}s", key)
    return seconds
