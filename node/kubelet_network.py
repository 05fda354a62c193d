"""``python -m node.kubelet_network``: the pod network of a node that Kubernetes' kubelet runs.

The process replaces a network plugin, kube-proxy and CoreDNS with the parts that an agent has for these jobs. It runs
no pods and has no session. ``qd join --kubelet`` starts it in place of an agent.

The kubelet's pods outlive this process. So routes, Services and policies stay in the kernel when it ends, and only DNS
stops. ``qd uninstall`` removes them.

The process must reach the cluster whenever its kubelet does, or the node would be Ready with outdated Services. So it
also uses replicas that have joined later, and the server in the kubelet's kubeconfig.
"""

from __future__ import annotations

from controlplane.base.host.system import exit_unless_linux
from controlplane.network.drift import RULES, on_kernel_changes

if __name__ == "__main__":
    exit_unless_linux("python -m node.kubelet_network")

import asyncio
import logging
import re
import signal
import sys
from contextlib import suppress
from dataclasses import dataclass, replace
from ipaddress import IPv4Network
from pathlib import Path
from typing import Any, Final

import click

from controlplane.base.clock import Clock, SystemClock, run_until_first
from controlplane.base.errors import ConfigError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.processes.process import LEVELS, raise_open_files_limit, setup_logging
from controlplane.base.processes.signals import STOP_S, on_signals
from controlplane.base.rand import Rand, SystemRand
from controlplane.client.endpoints import EndpointPool, parse_endpoints
from controlplane.client.events import EventRecorder
from controlplane.client.grpc_client import GrpcClient
from controlplane.client.informer import Informer
from controlplane.client.interface import ApiClient
from controlplane.client.replicas import follow_replicas
from controlplane.kube.network_policies import NETWORK_POLICIES
from controlplane.network.follower import PodNetwork
from controlplane.network.kernel import CNI_FOLDER, STATE_FOLDER, MachineNetwork
from controlplane.network.plan import dns_address, policy_table
from controlplane.node_views.node_view import NodeView
from controlplane.pb.k8s.core_v1_pb2 import Node, Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.transport.ports.http import ObservabilityServer
from controlplane.transport.tls import Reloader, TlsFiles
from node.dns.cluster_names import ClusterNames
from node.dns.dns_server import PORT, DnsServer
from node.dns.pod_names import host_resolver
from node.policy.enforcer import PolicyEnforcer
from node.policy.mechanisms import Mechanisms, why_container_unfiltered
from node.proxy import nftables
from node.proxy.silence import SilentMachines
from node.proxy.table import ProxyLocation, ports_of_api

__all__ = ["KubeletNetwork", "KubeletNetworkSettings", "main"]

log = logging.getLogger("quarterdeck.network")

#: The interval between attempts to open the DNS port, which another program may use.
_DNS_RETRY_S: Final = 5.0
#: The interval at which the kubelet's server is checked.
_LOOK_S: Final = 2.0
_KUBECONFIG: Final = Path("/etc/kubernetes/kubelet.conf")
_KUBECONFIG_BYTES_MAX: Final = 64 * 1024
_SERVER: Final = re.compile(r"""\bserver["']?:\s*["']?https://([\w.-]+:\d+)""", re.ASCII)


@dataclass(frozen=True, slots=True)
class KubeletNetworkSettings:
    """The settings of the process. ``name`` is the name of the kubelet's Node, and ``address`` that of its machine."""

    name: str
    address: str
    state_dir: Path
    cluster: IPv4Network
    services: IPv4Network
    always_tunnel: bool = False
    api_ports: frozenset[int] = frozenset()


class KubeletNetwork:
    """Routes, Services, DNS and NetworkPolicies for the pods of one kubelet. The constructor raises ConfigError."""

    def __init__(
        self, settings: KubeletNetworkSettings, client: ApiClient, machine: MachineNetwork, *, clock: Clock, rand: Rand
    ) -> None:
        self._settings = settings
        self._clock = clock
        #: The range of the node's pods; empty: the Node has none yet.
        self._pods = ""
        kinds = Node, Service, EndpointSlice, NETWORK_POLICIES
        self.view = view = NodeView(client, settings.name, kinds, clock=clock, rand=rand)
        self._node = Informer(view, Node, field_selector=f"metadata.name={settings.name}", clock=clock, rand=rand)
        self._events = EventRecorder(client, "kubelet-network", host=settings.name, clock=clock, rand=rand)
        silence = SilentMachines()
        self._network = PodNetwork(
            view, machine, settings.address, str(settings.cluster), clock=clock, rand=rand,
            always_tunnel=settings.always_tunnel, containers=True, kernel_proxy=True, kubelet=True,
            on_silence=silence.update,
        )  # fmt: skip
        self._proxy = nftables.NftablesProxy(
            view,
            clock=clock,
            rand=rand,
            report=lambda service, reason, message: self._events.event(service, "Warning", reason, message),
            place=ProxyLocation(
                str(machine.uplink(settings.address).address.ip), settings.name, api_ports=settings.api_ports
            ),
            pods=lambda: self._pods,
            containers=True,
            silence=silence,
        )
        self._dns = DnsServer(
            ClusterNames(self._proxy),
            str(dns_address(settings.services)),
            synced=self._proxy.wait_synced,
            upstreams=lambda: [(address, PORT) for address in host_resolver().nameservers],
            handover=settings.state_dir / "dns.sock",
            survives_kill=True,
        )
        self._policies = PolicyEnforcer(
            view,
            Mechanisms(policy_table(settings.name), why_container_unfiltered),
            settings.state_dir,
            clock=clock,
            report=lambda pod, why: self._events.event(pod, "Warning", "NetworkPolicyNotEnforced", why),
        )

    def why_not_ready(self) -> str | None:
        """Return why the process does not serve, or None. It is ready before the kubelet has joined."""
        return None if self._proxy.is_known else "no control-plane replica has sent the Services yet"

    async def run(self) -> None:
        """Serve until cancelled. Call :meth:`stop` afterwards."""
        self._node.on_change(self._node_changed)
        await self._proxy.start()
        parts = self.view, self._node, self._network, self._policies, self._events
        tables = on_kernel_changes(RULES, [self._proxy.check_table, self._policies.check_table], self._clock)
        await run_until_first(*(part.run() for part in parts), self._network.guard(), tables, self._serve_dns())

    async def stop(self, *, replaced: bool) -> None:
        """Close the ports. If another process replaces this one at once, it answers the DNS queries that wait."""
        await self._dns.stop(hand_over=replaced)
        await self._proxy.stop(leave=True)

    def _node_changed(self, _old: Node | None, new: Node | None) -> None:
        pods = new.spec.podCIDR if new is not None else ""
        if pods in ("", self._pods):
            return
        try:
            self._network.assign(pods, str(self._settings.services))
        except ValueError as error:
            log.error("event=pod-range-refused cidr=%s why=%s", pods, error)
            return
        log.info("event=pod-range cidr=%s", pods)
        self._pods = pods
        self._proxy.look_again()

    async def _serve_dns(self) -> None:
        await self._network.wait_applied()  # the route of the Services makes the address local
        while True:
            await self._dns.start()
            await self._clock.sleep(_DNS_RETRY_S)


async def follow_kubelet(pool: EndpointPool, clock: Clock, kubeconfig: Path = _KUBECONFIG) -> None:
    """Add the kubelet's server to a pool, until cancelled. After a restore, it may be the only replica that is left."""
    while True:
        with suppress(FileNotFoundError, PermissionError), kubeconfig.open(errors="replace") as file:
            pool.add(_SERVER.findall(file.read(_KUBECONFIG_BYTES_MAX))[:1])
        await clock.sleep(_LOOK_S)


async def _serve(
    settings: KubeletNetworkSettings, endpoints: list[str], files: TlsFiles | None, *, http: str, cni_folder: Path
) -> None:
    clock, rand = SystemClock(), SystemRand()
    tls = Reloader(files, clock=clock) if files is not None else None
    stopped, replaced = asyncio.Event(), asyncio.Event()
    stops = dict.fromkeys((signal.SIGTERM, signal.SIGINT, signal.SIGPWR), stopped.set)
    on_signals({**stops, signal.SIGUSR1: replaced.set}, limit_s=STOP_S)
    machine = MachineNetwork(settings.state_dir / STATE_FOLDER, cni_folder=cni_folder)
    machine.enable_forwarding()  # kubeadm checks this before the Node exists
    manager = f"node/{settings.name}"
    async with GrpcClient(endpoints, field_manager=manager, credentials=tls, clock=clock, rand=rand) as client:
        network = KubeletNetwork(
            replace(settings, api_ports=ports_of_api(endpoints)), client, machine, clock=clock, rand=rand
        )
        server = ObservabilityServer(http, {"services": network.why_not_ready})
        await server.start()
        log.info(
            "event=kubelet-network-started node=%s: pods get a network once a kubelet has this name", settings.name
        )
        try:
            await run_until_first(
                network.run(),
                follow_replicas(network.view, client.pool, clock=clock, rand=rand),
                follow_kubelet(client.pool, clock),
                stopped.wait(),
                replaced.wait(),
                *([tls.run()] if tls else []),
            )
        finally:
            with keep_cancellation():
                await network.stop(replaced=replaced.is_set())
                await server.stop()


def _range(_context: click.Context, _option: click.Parameter, text: str) -> IPv4Network:
    try:
        found = IPv4Network(text)
    except ValueError as error:
        raise click.BadParameter(f"{error}; want an IPv4 network such as 10.43.0.0/16") from error
    if found.is_loopback or found.prefixlen > 28:
        raise click.BadParameter(f"{text}: want at least 16 addresses outside 127.0.0.0/8")
    return found


_PATH: Final = click.Path(path_type=Path)


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--name", required=True, help="The name of the kubelet's Node.")
@click.option("--address", required=True, metavar="HOST", help="The address of that Node.")
@click.option("--endpoints", required=True, help="HOST:PORT of every control-plane replica, separated by commas.")
@click.option("--state-dir", required=True, type=_PATH, help="Directory for the addresses of containers.")
@click.option("--cluster-cidr", "cluster", required=True, callback=_range, help="Same as the replicas' option.")
@click.option("--service-cidr", "services", required=True, callback=_range, help="Same as the replicas' option.")
@click.option("--always-tunnel", is_flag=True, help="Also use VXLAN within the subnet.")
@click.option(
    "--cni-conf-dir", default=str(CNI_FOLDER), show_default=True, type=_PATH, help="Directory for the CNI network."
)
@click.option("--metrics-listen", default="127.0.0.1:0", show_default=True, help="Address of /metrics and /readyz.")
@click.option("--tls-ca", type=_PATH, help="CA certificate (PEM); turns TLS on.")
@click.option("--tls-cert", type=_PATH, help="Certificate of a node with that name, from `qd certs issue node`.")
@click.option("--tls-key", type=_PATH, help="Key of that certificate.")
@click.option("--log-level", default="info", show_default=True, type=click.Choice(LEVELS))
def main(
    endpoints: str,
    cni_conf_dir: Path,
    metrics_listen: str,
    tls_ca: Path | None,
    tls_cert: Path | None,
    tls_key: Path | None,
    log_level: str,
    **options: Any,
) -> None:
    """Give the pods of this machine's kubelet addresses, routes, Services, DNS and NetworkPolicies. Needs root."""
    setup_logging(log_level)
    raise_open_files_limit()
    settings = KubeletNetworkSettings(**options)
    try:
        if why := nftables.missing():
            raise ConfigError(f"the pod network {why}")
        try:
            settings.state_dir.mkdir(exist_ok=True, mode=0o700)
        except OSError as error:
            raise ConfigError(f"--state-dir {settings.state_dir}: {error.strerror}") from error
        files = TlsFiles.of(tls_ca, tls_cert, tls_key)
        asyncio.run(_serve(settings, parse_endpoints(endpoints), files, http=metrics_listen, cni_folder=cni_conf_dir))
    except ConfigError as error:
        click.echo(f"Error: {error}", err=True)
        sys.exit(2)


if __name__ == "__main__":
    main()
