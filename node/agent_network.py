"""The parts of an agent that connect its pods: routes, the proxy for Services, DNS, NetworkPolicies and Ingresses.

Pods outlive their agent, so these parts must also serve while one agent replaces another. The kernel keeps routes and
nftables tables, a stand-in replaces the userspace proxy, and DNS queries wait in a socket that is handed over.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from ipaddress import IPv4Network
from pathlib import Path
from typing import Any

from controlplane.base.clock import Clock, run_until_first
from controlplane.base.errors import ConfigError
from controlplane.base.event_loop.cancellation import shielded
from controlplane.base.processes.options import split_address
from controlplane.base.rand import Rand
from controlplane.client.events import EventRecorder
from controlplane.client.interface import ApiClient
from controlplane.kube.movable_addresses import SUPPORT_ANNOTATION
from controlplane.kube.network_policies import NETWORK_POLICIES
from controlplane.network.drift import RULES, on_kernel_changes
from controlplane.network.isolation import range_of
from controlplane.network.kernel import STATE_FOLDER, MachineNetwork, NetworkError
from controlplane.network.plan import policy_table, proxy_table
from controlplane.network.policy_gate import FOLDER_VARIABLE, NodePolicies, PolicyGate, frontend_key, policy_folder
from controlplane.network.stand_in import ProxyStandIn
from controlplane.node_views.node_view import NodeView
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node, Pod, Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from node.address_report import AddressReporter, own_networks
from node.config import AgentConfig
from node.dns.cluster_names import ClusterNames
from node.dns.dns_server import PORT, DnsServer, address_for
from node.dns.pod_names import host_resolver
from node.faults.headless import RELAYS
from node.faults.server import FaultServer
from node.ingress.process import IngressProcess, server_argv
from node.ingress.view_relay import INGRESS_KINDS, ViewRelay
from node.layout import Layout
from node.network.pod_routes import make_local, pod_network_of
from node.network.podips import PodIPs
from node.policy.enforcer import PolicyEnforcer
from node.policy.mechanisms import Mechanisms, why_container_unfiltered, why_process_unfiltered
from node.proxy import nftables
from node.proxy.balancer import Endpoint
from node.proxy.follower import ServiceProxy
from node.proxy.silence import SilentMachines
from node.proxy.table import ZONE_LABEL, ProxyLocation, is_ipv4, ports_of_api
from node.proxy.userspace import UserspaceProxy
from node.rules.static_pods import is_static
from node.runtime.routed_networks import Routing

__all__ = ["AgentNetwork", "kinds_for"]

log = logging.getLogger("quarterdeck.agent")


class AgentNetwork:
    """The network of one agent. The constructor raises ConfigError if the machine does not support the settings."""

    def __init__(
        self,
        config: AgentConfig,
        client: ApiClient,
        ips: PodIPs,
        events: EventRecorder,
        *,
        clock: Clock,
        rand: Rand,
        has_bad_disk: Callable[[], bool] = lambda: False,
    ) -> None:
        self._clock = clock
        self._config = config
        self._layout = Layout(config.state_dir)
        self._ips = ips
        self._events = events
        self._containers = config.runtime == "cri"
        self._has_nftables = nftables.missing() is None
        self._silence = silence = SilentMachines()
        on_silence = silence.update if config.proxy else None
        #: All parts of the agent read the cluster through this view, so it needs only one stream.
        self.view = view = NodeView(client, config.name, kinds_for(config), clock=clock, rand=rand)
        self._following: asyncio.Task[None] | None = None
        self._machines = pod_network_of(config, view, clock=clock, rand=rand, on_silence=on_silence)
        self._policy_folder = policy_folder(config.state_dir)
        self.gate = PolicyGate(self._policy_folder)
        self._ingress = IngressProcess(
            view,
            config.host_ip,
            server_argv(config),
            clock=clock,
            rand=rand,
            silence=silence,
            relay=ViewRelay(view),
            variables={FOLDER_VARIABLE: str(self._policy_folder)},
        )
        self._stand_in = ProxyStandIn(config.state_dir)
        #: Exists if an agent with this state directory has used nftables.
        self._tables_record = config.state_dir / "proxy-table"
        self._proxy: ServiceProxy | None = None
        self._dns: DnsServer | None = None
        self._mechanisms = self._choose_mechanisms()
        self._policies = PolicyEnforcer(
            view,
            self._mechanisms,
            config.state_dir,
            clock=clock,
            report=lambda pod, why: events.event(pod, "Warning", "NetworkPolicyNotEnforced", why),
        )
        self._addresses: AddressReporter | None = None
        self.faults: FaultServer | None = None
        self._warned = False
        if not config.proxy:
            return
        self._proxy = proxy = self._make_proxy(view, clock, rand)
        self._dns = DnsServer(
            ClusterNames(proxy),
            (config.dns_address or config.host_ip) if self._containers else address_for(config.state_dir),
            synced=proxy.wait_synced,
            upstreams=lambda: [(address, PORT) for address in host_resolver().nameservers],
            handover=config.state_dir / "dns.sock",
            survives_kill=self._machines is not None,  # nothing restarts the agents of a local cluster
        )
        if isinstance(proxy, UserspaceProxy):
            self.faults = FaultServer(proxy, clock, self._dns)
        if self._machines is not None:
            proxy.on_sync(self._follow_zone)
            self._addresses = AddressReporter(
                view,
                config.state_dir,
                proxy,
                self._ingress.watch,
                self._machines,
                config.name,
                clock=clock,
                rand=rand,
                has_bad_disk=has_bad_disk,
            )
        proxy.on_sync(self._policies.services_changed)

    def _choose_mechanisms(self) -> Mechanisms:
        config, layout = self._config, self._layout
        table = ""
        if self._has_nftables and (self._machines is not None or config.proxy_mode == "nftables"):
            table = policy_table(config.name)
        elif self._has_nftables and self._containers:  # local clusters share the kernel and the names of nodes
            table = policy_table(f"{config.name}-{config.host_ip}")
        return Mechanisms(
            table,
            why_container_unfiltered if self._containers else partial(why_process_unfiltered, layout),
            file=config.state_dir / "policies.json",
            link=self._policy_folder / f"{config.name}.json",
            describe_node=self._describe_node,
            frontends=self._frontends,
            needs_frontends=lambda: any(layout.pod_network(uid).exists() for uid in layout.pod_uids()),
            has_pod=lambda uid: layout.pod(uid).exists(),
            has_started=lambda uid: self._containers or any(layout.records(uid).glob("*.json")),
        )

    def _describe_node(self) -> NodePolicies:
        config = self._config
        own = [one for one in (config.host_ip, self.resolver()) if is_ipv4(one)]
        node = NodePolicies(
            # A replica of a local cluster is at 127.0.0.1. The relays of chaos runs judge their connections themselves.
            node_targets=[range_of(one) for one in (*own, "127.0.0.0/16", str(RELAYS))],
            # Where pods can share the host's network without asking for it, the host's addresses prove nothing.
            node_sources=own[:1] if self._containers or self.routing() is not None else (),
            rewrites_sources=self._machines is not None and self._has_nftables,
        )
        if not self._ips.cidr:
            return node
        # Without --pod-network, the agent is not told the cluster's range. All default ranges have this size.
        cluster = config.pod_network or f"{IPv4Network(self._ips.cidr).network_address}/16"
        return replace(node, own_range=range_of(self._ips.cidr), cluster_range=range_of(cluster))

    def _frontends(self) -> dict[str, Sequence[Endpoint]]:
        found = self._proxy.endpoints().items() if self._proxy is not None else ()
        return {frontend_key(one.ip, one.port, one.protocol): ends for one, ends in found}

    def _make_proxy(self, client: NodeView, clock: Clock, rand: Rand) -> ServiceProxy:
        config = self._config
        has_replica = any(split_address(one)[0] == config.host_ip for one in config.endpoints)
        zone = config.labels.get(ZONE_LABEL, "")
        place = ProxyLocation(
            config.host_ip, config.name, zone, config.api_listen, ports_of_api(config.endpoints), has_replica
        )
        if config.proxy_mode == "userspace":
            return UserspaceProxy(
                client,
                clock=clock,
                rand=rand,
                report=self._report_service,
                place=place,
                silence=self._silence,
                gate=self.gate,
                has_private_api=config.only_own_user,
            )
        if (why := nftables.missing()) is not None:
            raise ConfigError(f"--proxy-mode nftables {why}")
        return nftables.NftablesProxy(
            client,
            clock=clock,
            rand=rand,
            report=self._report_service,
            place=place,
            pods=lambda: self._ips.cidr if self._containers else "",  # only pods on a bridge must be masqueraded
            containers=self._containers,
            silence=self._silence,
        )

    def _follow_zone(self) -> None:
        node = self._machines.node(self._config.name) if self._machines is not None else None
        if node is not None and self._proxy is not None:
            self._proxy.set_zone(node.metadata.labels.get(ZONE_LABEL, ""))

    def _report_service(self, service: Service, reason: str, message: str) -> None:
        self._events.event(service, "Warning", reason, message)

    # -- facts for the other parts of the agent ------------------------------------------------------------------------

    @property
    def annotations(self) -> dict[str, str]:
        """The annotations that the Node needs."""
        of_network = self._machines.annotations if self._machines is not None else {}
        networks = own_networks() if self._addresses is not None and self._has_nftables else []
        return {**of_network, SUPPORT_ANNOTATION: ",".join(networks) or "none"}

    @property
    def problem(self) -> str:
        """Why pods cannot reach each other, addresses cannot move or policies are not enforced, and what to do."""
        parts = self._machines, self._addresses, self._policies
        return "; ".join(part.problem for part in parts if part and part.problem)

    def why_no_traffic(self) -> str:
        """Return why a load balancer should avoid this node. Empty if it need not."""
        if self._proxy is None or not self._proxy.is_serving:
            return "the node serves no Services"
        node = self._machines.node(self._config.name) if self._machines is not None else None
        return "the node is cordoned" if node is not None and node.spec.unschedulable else ""

    def resolver(self) -> str:
        """Return the address at which pods can use the node's DNS server. Empty if there is none."""
        return self._dns.address if self._dns is not None else ""

    def known_services(self) -> Sequence[Service] | None:
        """Return the Services that the proxy knows. None if the proxy has not received them yet."""
        if self._proxy is None:
            return ()
        return self._proxy.all() if self._proxy.is_known else None

    def routing(self) -> Routing | None:
        """Return the settings of routed pod networks. None if pods get none: they need the pod network, and nftables to
        reach addresses outside the cluster."""
        if self._machines is None or not self._has_nftables or not self._ips.cidr:
            return None
        return Routing(IPv4Network(self._ips.cidr)[1], self._machines.pod_mtu, self.isolate)

    def is_routed(self, uid: str) -> bool:
        """Return whether a pod has a routed network."""
        return self._layout.routed_network(uid).exists()

    async def isolate(self, pod: Pod, ip: str) -> str:
        """Apply the NetworkPolicies of a pod that has got its network. Return why it may not start yet, or an empty
        text. Static pods do not wait, because they must start without a replica."""
        return "" if is_static(pod) or pod.spec.hostNetwork else await self._policies.isolate(pod, ip)

    # -- the steps of the agent's life ---------------------------------------------------------------------------------

    async def prepare(self) -> None:
        """Set up the machine before pods are adopted. Raises ConfigError."""
        self._route_pods()
        if self._machines is not None and self._has_nftables:
            await self._machines.prepare()

    async def open_dns(self) -> None:
        """Start the DNS server unless it runs. Call this again later, because its port may have been in use."""
        if self._dns is not None:
            before = self._dns.address
            await self._dns.start()
            if self._dns.address != before:
                self._policies.look_again()

    async def start(self) -> None:
        """Start to serve Services. The view runs until :meth:`stop`, because pods that end still need it."""
        self._following = asyncio.create_task(self.view.run())
        if self.faults is not None:
            await self.faults.start()
        if self._proxy is not None:
            await self._proxy.start()
        if self._has_kernel_proxy:
            with suppress(OSError):  # the disk may be full, and the agent must run even so
                self._tables_record.touch()

    def assign(self, pods: str, services: str) -> None:
        """Use the ranges that a replica has sent. Raises ValueError, OSError."""
        if self._machines is not None:  # first, because it refuses a range that must get no route
            self._machines.assign(pods, services)
        self._ips.set_cidr(pods)
        self._route_pods()
        if self._proxy is not None:
            self._proxy.look_again()
        self._policies.look_again()
        self._warn_of_unreachable_pods()

    def set_alone(self, *, is_alone: bool) -> None:
        """Serve without a majority, or stop that. The stored endpoints then include those of machines that are off."""
        self._ingress.lists_stale = is_alone
        if is_alone:
            self.view.accept_stale_objects()
        if self._machines is not None:
            self._machines.expect_answers(always=is_alone)

    async def wait_policies(self) -> None:
        """Wait until the rules of the NetworkPolicies apply."""
        await self._policies.enforced.wait()

    async def run(self) -> None:
        """Follow the cluster until cancelled."""
        parts = (self._machines, self._policies, self._addresses, self._ingress if self._config.proxy else None)
        guards = [self._machines.guard()] if self._machines is not None else []
        if self._mechanisms.table:
            checks = [part.check_table for part in (self._proxy, self._policies) if part is not None]
            guards.append(on_kernel_changes(RULES, checks, self._clock))
        await run_until_first(
            self._take_over(), self._fail_with_view(), *guards, *(part.run() for part in parts if part is not None)
        )

    async def ingress_metrics(self) -> bytes:
        """Return the metrics of this node's Ingresses in Prometheus' text format."""
        return await self._ingress.metrics()

    async def call_stand_in(self) -> None:
        """Let another process serve the Services until the next agent does, unless the kernel serves them."""
        config = self._config
        if self._proxy is not None and self._proxy.is_known and not self._proxy.works_alone:
            await asyncio.to_thread(self._stand_in.start, config.endpoints, config.tls, config.name, config.host_ip)

    async def stop(self, *, leave_pods: bool, replaced: bool, keep_policies: bool) -> None:
        """Stop all parts.

        Args:
            leave_pods: the pods keep running, so the rules of the kernel stay.
            replaced: the Ingress and DNS are left for the next agent.
            keep_policies: pods may still run although ``leave_pods`` is false, because the agent failed.
        """
        if self._addresses is not None and not leave_pods and self._proxy is not None and self._proxy.is_serving:
            self._addresses.withdraw()
        if self.faults is not None:
            await self.faults.stop()
        await self._ingress.stop(leave=replaced)
        if self._dns is not None:
            await self._dns.stop(hand_over=replaced)
        if self._proxy is not None:
            await self._proxy.stop(leave=leave_pods)
        await self._policies.stop(leave=leave_pods or keep_policies)
        if _is_returning_to_0_9():  # that release would neither update the file nor pass its rules
            self._policies.remove_file()
        if self._following is not None:
            self._following.cancel()
            await asyncio.wait([self._following])
        if not (leave_pods or keep_policies):
            self._stand_in.stop()

    # -- inside --------------------------------------------------------------------------------------------------------

    @property
    def _has_kernel_proxy(self) -> bool:
        return self._proxy is not None and self._proxy.works_alone

    async def _fail_with_view(self) -> None:
        await (asyncio.Event().wait() if self._following is None else shielded(self._following))

    async def _take_over(self) -> None:
        """Remove what has served in place of this agent, once this agent serves. Then wait until cancelled."""
        if self._proxy is not None:
            await self._proxy.wait_serving()
        self._stand_in.stop()
        if not self._has_kernel_proxy and self._has_nftables:
            await self._remove_earlier_tables()
        await asyncio.Event().wait()

    async def _remove_earlier_tables(self) -> None:
        """Remove the tables of an earlier agent with another ``--proxy-mode``. Their names could also belong to a node
        of another cluster on this machine, but only one cluster can have a pod network."""
        if self._machines is None and not self._tables_record.exists():
            return
        tables = sorted({proxy_table(self._config.name), policy_table(self._config.name)} - {self._mechanisms.table})
        try:
            await asyncio.to_thread(MachineNetwork(self._layout.root / STATE_FOLDER).remove_tables, tables)
            self._tables_record.unlink(missing_ok=True)
        except (NetworkError, OSError) as error:
            log.warning("event=earlier_tables_kept reason=%s", error)

    def _route_pods(self) -> None:
        """Route the pod range to this host. Raises ConfigError."""
        if (self._config.pod_routes or (self._machines is not None and not self._containers)) and self._ips.cidr:
            make_local(self._ips.cidr)

    def _warn_of_unreachable_pods(self) -> None:
        """Warn once if the pods have loopback addresses, but the agent has not. Then there are probably agents on other
        machines, which cannot connect to these pods."""
        is_alone = self._config.host_ip.startswith("127.")
        if self._warned or self._containers or is_alone or not self._ips.cidr.startswith("127."):
            return
        self._warned = True
        log.warning(
            "event=pods-on-loopback pod_cidr=%s: other machines cannot connect to these pods, and Services forward "
            "only to pods on the same machine. For several machines on one network, start the replicas with "
            "--cluster-cidr and a range outside 127.0.0.0/8, and the agents with --pod-routes",
            self._ips.cidr,
        )


def kinds_for(config: AgentConfig) -> list[Any]:
    """Return the kinds in the view of an agent."""
    kinds: list[Any] = [NETWORK_POLICIES, *([Node, EndpointSlice] if config.pod_network else [])]
    if config.proxy:
        kinds += [*INGRESS_KINDS, *([Namespace] if config.pod_network else [])]
    return kinds


def _is_returning_to_0_9() -> bool:
    """Return whether pip has installed release 0.9.0 over this agent's files. That release lacks the module below."""
    return not (Path(__file__).parent / "policy/mechanisms.py").exists()
