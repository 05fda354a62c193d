"""Keeps the network of this machine up to date with the cluster's Nodes, and checks that the other nodes are reachable.

Nothing changes before the Nodes are known. So the settings of an earlier process stay in use while the control plane is
unavailable. Settings that another program has removed are restored at once, if :meth:`PodNetwork.guard` runs.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from typing import Final

from controlplane.base.clock import Clock, run_until_first, wait_event
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.formats.wording import some_of
from controlplane.base.rand import Rand
from controlplane.client.informer import Informer
from controlplane.client.interface import ObjectSource
from controlplane.kube import api_service
from controlplane.kube.network_condition import UNREACHABLE_PODS
from controlplane.kube.objects import node_serves
from controlplane.network.drift import ROUTES, RULES, on_kernel_changes
from controlplane.network.kernel import MachineNetwork, NetworkError
from controlplane.network.plan import ADDRESS_ANNOTATION, TUNNEL_PORT, NetworkPeer, NetworkPlan, Uplink, peers_of
from controlplane.network.pulse import DEAD_S, LinkDefect, PingProbe, Pulse, TcpProbe
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice

__all__ = ["PodNetwork", "answers"]

log = logging.getLogger("quarterdeck.network")

#: Tests whether a node answers: (source address, its address).
Probe = Callable[[IPv4Address, IPv4Address], Awaitable[bool]]
#: Takes the address ranges of the silent machines with their pods, and those of the dead ones.
SilenceListener = Callable[[list[IPv4Network], list[IPv4Network]], None]

_REPAIR_S: Final = 30.0
_RETRY_S: Final = 5.0
#: The shortest time between two updates. Each runs several programs, and a node can change its Node at any rate.
_PAUSE_S: Final = 0.5
_PROBE_S: Final = 3.5
_PROBES_AT_ONCE: Final = 64
#: A new node needs a moment for its own routes, so a single failed probe is not reported.
_FAILURES_MIN: Final = 2
_NAMES_MAX: Final = 5
_BLOCKED_TUNNEL: Final = (
    f"the tunnel gets no answer. Allow UDP port {TUNNEL_PORT} between the machines, in both directions"
)
_BLOCKED_ROUTE: Final = (
    "the network or a firewall drops packets with addresses of pods. Allow them, or give the agents --always-tunnel"
)
_DEFECTS: Final = {
    LinkDefect.UNSTABLE: "the link loses packets, or fails repeatedly. Check the cables and the switch",
    LinkDefect.NARROW: "the network drops large packets. Give the machines and the switches the same MTU",
}
#: Larger frames are optional, and TCP avoids them unless both machines have them.
_LARGE_BYTES, _SMALL_BYTES = 1500, 64
_NO_TUNNEL: Final = (
    "a node in another subnet needs a tunnel. Give its agent --pod-network. After `qd join --kubelet`, "
    f"annotate its Node with {ADDRESS_ANNOTATION}=ADDRESS/PREFIX-LENGTH"
)
_OUTSIDE: Final = (
    "the podCIDR {pods} of this Node is outside --pod-network {cluster}. Correct the flag, or delete the Node"
)
_IN_SERVICES: Final = "the Service range contains the address of the machine. Give the machine another address"


async def answers(source: IPv4Address, target: IPv4Address) -> bool:
    """Return whether packets get to an address and back. A refused connection is an answer. The kernel sends it, so the
    result does not depend on the other node's agent."""
    try:
        with socket.socket() as sock:
            sock.setblocking(False)
            sock.bind((str(source), 0))
            async with asyncio.timeout(_PROBE_S):
                await asyncio.get_running_loop().sock_connect(sock, (str(target), TUNNEL_PORT))
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return True


class PodNetwork:
    """Connects this machine to the pods of all nodes. The constructor raises NetworkError if the address is not local.

    Args:
        host: the address or host name at which the other machines reach this one.
        cluster: the range of all pods.
        is_node: the machine runs pods. Then nothing changes before :meth:`assign` is called.
        always_tunnel: also use the tunnel within the subnet, because the network drops packets with addresses of pods.
        containers, kernel_proxy, kubelet: see :class:`NetworkPlan`.
        on_silence: is called when other nodes stop or begin to answer. Without it, they are not probed.
        dead_s: the time after which a silent node is dead.
    """

    def __init__(
        self,
        client: ObjectSource,
        machine: MachineNetwork,
        host: str,
        cluster: str,
        *,
        clock: Clock,
        rand: Rand,
        is_node: bool = True,
        always_tunnel: bool = False,
        containers: bool = False,
        kernel_proxy: bool = False,
        kubelet: bool = False,
        probe: Probe = answers,
        on_silence: SilenceListener | None = None,
        dead_s: float = DEAD_S,
    ) -> None:
        self._machine = machine
        self._host = host
        self._clock = clock
        self._always_tunnel = always_tunnel
        self._probe = probe
        self._on_silence = on_silence
        self._pulse = Pulse(self._send_pulse, self._silence_changed, clock=clock, rand=rand, ping=self._ping)
        self._pulse.dead_s = dead_s
        self._dead: set[IPv4Address] = set()
        #: Is called when :attr:`is_isolated` or :attr:`unreached` may have changed.
        self.on_reach: Callable[[], None] = lambda: None
        #: The kernel is not compared with a plan while that is being applied.
        self._applying = asyncio.Lock()
        #: The nodes of other machines, by their addresses in the pod network.
        self._pulsed: dict[IPv4Address, NetworkPeer] = {}
        self._nodes = Informer(client, Node, clock=clock, rand=rand)
        of_api = f"kubernetes.io/service-name={api_service.NAME}"
        self._replicas = Informer(
            client, EndpointSlice, namespace=api_service.NAMESPACE, label_selector=of_api, clock=clock, rand=rand
        )
        self._plan = NetworkPlan(
            self._uplink(),
            IPv4Network(cluster),
            containers=containers,
            kernel_proxy=kernel_proxy,
            kubelet=kubelet,
        )
        self._is_node = is_node
        self._assigned = asyncio.Event()
        if not is_node:
            self._assigned.set()
        self._changed = asyncio.Event()
        self._applied = asyncio.Event()
        self._applied_once = asyncio.Event()
        self._range_problem = ""
        self._setup_problems: Sequence[str] = ()
        #: The number of consecutive failed probes of each peer.
        self._failures: dict[NetworkPeer, int] = {}
        #: Describes why pods of this machine and of others cannot reach each other. Empty if they can.
        self.problem = ""

    @property
    def annotations(self) -> dict[str, str]:
        """The annotations that this machine's Node needs."""
        return {ADDRESS_ANNOTATION: str(self._plan.uplink.address)}

    @property
    def pod_mtu(self) -> int:
        """The size of the largest packet of a pod."""
        return self._plan.uplink.pod_mtu

    @property
    def is_isolated(self) -> bool:
        """Whether there are other nodes, and none of them answers."""
        return self._pulse.is_isolated

    @property
    def unreached(self) -> int:
        """The number of nodes that do not answer well, or -1 if that is unknown."""
        return self._pulse.unreached

    def expect_answers(self, *, always: bool) -> None:
        """Choose whether a node that has never answered counts as silent. Normally a firewall may be the cause."""
        self._pulse.expects_answers = always

    def node(self, name: str) -> Node | None:
        """Return the Node with this name, or None if it is not known."""
        return self._nodes.get(name)

    async def prepare(self) -> None:
        """Apply the settings that do not depend on the cluster. :meth:`run` repeats them, and reports a failure."""
        try:
            await asyncio.to_thread(self._machine.prepare, self._plan)
        except (NetworkError, OSError) as error:
            log.warning("event=pod-network-not-prepared reason=%s", error)

    def assign(self, pods: str, services: str) -> None:
        """Set the range of this node's pods, and the range of Services.

        Raises:
            ValueError: a range is invalid, or the pods are outside the cluster's range, so that a route for them could
                hide any other network.
        """
        own, cluster = IPv4Network(pods), self._plan.cluster
        self._range_problem = "" if own.subnet_of(cluster) else _OUTSIDE.format(pods=pods, cluster=cluster)
        self._describe()
        if self._range_problem:
            raise ValueError(self._range_problem)
        self._update(replace(self._plan, pods=own, services=IPv4Network(services) if services else None))
        self._assigned.set()

    async def run(self) -> None:
        """Run until cancelled. The settings stay in the kernel afterwards."""
        self._machine.record_problem(self.problem)
        parts = [self._nodes.run(), self._replicas.run(), self._keep_settings(), self._keep_probing()]
        await run_until_first(*parts, *([self._pulse.run()] if self._on_silence is not None else []))

    async def guard(self) -> None:
        """Beside :meth:`run`, restore the settings whenever another program changes them. Runs until cancelled."""
        rules, routes = asyncio.Event(), asyncio.Event()
        await run_until_first(
            on_kernel_changes(RULES, [rules.set], self._clock),
            on_kernel_changes(ROUTES, [routes.set], self._clock),
            self._compare(rules, self._machine.have_rules_drifted),
            self._compare(routes, lambda: self._machine.have_routes_drifted(self._plan)),
        )

    async def _compare(self, is_due: asyncio.Event, has_drifted: Callable[[], bool]) -> None:
        await self._applied_once.wait()
        while True:
            await is_due.wait()
            try:
                async with self._applying:
                    is_due.clear()
                    if self._plan.pods is not None and await asyncio.to_thread(has_drifted):
                        log.info("event=network_settings_changed_by_others")
                        self._changed.set()
            except (NetworkError, ValueError, KeyError) as error:  # applying the plan reports a lasting problem
                log.info("event=network_not_compared reason=%r", error)

    async def wait_applied(self) -> None:
        """Wait for the end of the first attempt to apply the settings."""
        await self._applied_once.wait()

    def _uplink(self) -> Uplink:
        found = self._machine.uplink(self._host)
        return replace(found, address=IPv4Interface(found.address.ip)) if self._always_tunnel else found

    def _update(self, plan: NetworkPlan) -> None:
        if plan != self._plan:
            self._plan = plan
            self._changed.set()

    def _find_peers(self) -> None:
        plan = self._plan
        replicas = [ip for one in self._replicas.list() for endpoint in one.endpoints for ip in endpoint.addresses[:1]]
        own = plan.uplink.address
        peers = peers_of(own, plan.cluster, self._nodes.list(), replicas if self._is_node else [*replicas, str(own.ip)])
        spare = next((peer.pods for peer in peers if peer.address == own.ip and not peer.is_node), None)
        needed = tuple(peer.address for peer in peers if str(peer.address) in replicas)
        # A firewall may drop only the probes, so the control plane must agree that a machine is dead.
        lost = (one for one in peers if one.pods.network_address in self._dead)
        dead = tuple(one.pods for one in lost if (node := self._nodes.get(one.name)) and not node_serves(node))
        self._update(replace(plan, peers=peers, replicas=needed, pods=plan.pods if self._is_node else spare, dead=dead))

    def _node_changed(self, old: Node | None, new: Node | None) -> None:
        if old is None or new is None or _network_facts(old) != _network_facts(new):
            self._changed.set()
        if old is not None and new is not None and node_serves(old) != node_serves(new):
            for address in (ip for ip, peer in self._pulsed.items() if peer.name == new.metadata.name):
                self._pulse.doubt(address)

    def _follow_pulses(self) -> None:
        own = self._plan.uplink.address.ip
        peers = (one for one in self._plan.peers if one.is_node and one.has_tunnel and one.address != own)
        self._pulsed = {one.pods.network_address: one for one in peers}
        self._pulse.follow(self._pulsed.keys())

    def _send_pulse(self, target: IPv4Address) -> TcpProbe:
        assert self._plan.pods is not None
        return TcpProbe(self._plan.pods.network_address, target)

    def _ping(self, target: IPv4Address, is_large: bool) -> PingProbe:
        assert self._plan.pods is not None
        uplink = replace(self._plan.uplink, mtu=min(self._plan.uplink.mtu, _LARGE_BYTES))
        return PingProbe(self._plan.pods.network_address, target, uplink.pod_mtu if is_large else _SMALL_BYTES)

    def _silence_changed(self, silent: set[IPv4Address], dead: set[IPv4Address]) -> None:
        def names(addresses: set[IPv4Address]) -> str:
            return ",".join(sorted(self._pulsed[one].name for one in addresses)[:_NAMES_MAX])

        def ranges(addresses: set[IPv4Address]) -> list[IPv4Network]:
            peers = [self._pulsed[one] for one in addresses]
            return [*(peer.pods for peer in peers), *(IPv4Network(peer.address) for peer in peers)]

        assert self._on_silence is not None
        self._on_silence(ranges(silent), ranges(dead))
        self.on_reach()
        if dead != self._dead:
            self._dead = dead
            self._changed.set()
        self._describe()
        log.info("event=silent_machines count=%d silent=%s dead=%s", len(silent), names(silent), names(dead))

    async def _keep_settings(self) -> None:
        await self._nodes.wait_synced()
        await self._replicas.wait_synced()
        await self._assigned.wait()
        self._nodes.on_change(self._node_changed)
        self._replicas.on_change(lambda _old, _new: self._changed.set())
        while True:
            try:
                with keep_cancellation():
                    uplink = await asyncio.to_thread(self._uplink)  # its MTU or its name may have changed
                    self._update(replace(self._plan, uplink=uplink))
                    self._find_peers()
                    self._changed.clear()
                    # Without a range, a node on this machine has the same address, and its agent keeps the settings.
                    if self._plan.pods is not None:
                        async with self._applying:
                            self._setup_problems = await asyncio.to_thread(self._machine.apply, self._plan)
                        self._follow_pulses()
            except NetworkError as error:
                self._changed.clear()
                self._setup_problems = [str(error)]
            except Exception as error:  # unexpected output of a program must not stop the agent
                log.exception("event=network-sync-failed")
                self._changed.clear()
                self._setup_problems = [f"the network settings could not be applied: {error!r}"]
            self._applied.set()
            self._applied_once.set()
            self._describe()
            await self._clock.sleep(_PAUSE_S)
            await wait_event(self._changed, self._clock, _RETRY_S if self._setup_problems else _REPAIR_S)

    async def _keep_probing(self) -> None:
        while True:
            await self._applied.wait()
            self._applied.clear()
            pods, peers = self._plan.pods, [one for one in self._ready_peers() if one.has_tunnel]
            if pods is None:
                continue
            failed = []
            for start in range(0, len(peers), _PROBES_AT_ONCE):
                batch = peers[start : start + _PROBES_AT_ONCE]
                probes = (self._probe(pods.network_address, one.pods.network_address) for one in batch)
                results = await asyncio.gather(*probes)
                failed += [peer for peer, answered in zip(batch, results, strict=True) if not answered]
            self._failures = {peer: self._failures.get(peer, 0) + 1 for peer in failed}
            self._describe()
            if failed:
                await self._clock.sleep(_RETRY_S)
                self._applied.set()

    def _ready_peers(self) -> list[NetworkPeer]:
        """Return the Ready nodes of other machines. A machine that is down is no problem of the network."""
        others = [one for one in self._plan.peers if one.address != self._plan.uplink.address.ip]
        return [one for one in others if (node := self._nodes.get(one.name)) and node_serves(node)]

    def _describe(self) -> None:
        peers = self._ready_peers()
        defects = {self._pulsed[address]: defect for address, defect in self._pulse.defects().items()}
        defects |= {
            one: LinkDefect.BROKEN for one, n in self._failures.items() if n >= _FAILURES_MIN and one not in defects
        }
        silent = [one for one in peers if defects.get(one) is LinkDefect.BROKEN and not self._setup_problems]
        problems = [one for one in (self._range_problem, *self._setup_problems) if one]
        services = self._plan.services
        for some, advice in (
            ([one for one in peers if services is not None and one.address in services], _IN_SERVICES),
            ([one for one in silent if not one.direct], _BLOCKED_TUNNEL),
            ([one for one in silent if one.direct], _BLOCKED_ROUTE),
            ([one for one in peers if not one.direct and not one.has_tunnel], _NO_TUNNEL),
            *(([one for one in defects if defects[one] is defect], advice) for defect, advice in _DEFECTS.items()),
        ):
            if some:
                names = some_of([one.name for one in some], _NAMES_MAX)
                problems.append(UNREACHABLE_PODS.format(names, advice))
        if (problem := "; ".join(problems)) != self.problem:
            self.problem = problem
            log.log(logging.WARNING if problem else logging.INFO, "event=pod-network problem=%r", problem)
            self._machine.record_problem(problem)


def _network_facts(node: Node) -> tuple[object, ...]:
    published = node.metadata.annotations.get(ADDRESS_ANNOTATION)
    return node.spec.podCIDR, published, list(node.status.addresses), node_serves(node)
