"""Modules that a replica does not need until it takes part in the cluster: the HTTP server, and the controllers that
run in the replica.

``app`` imports this module in a thread while the replica recovers its state. Its dependencies (aiohttp) take a third of
the time of all imports. With the late import, a returning replica votes and acknowledges writes earlier.
So every heavy dependency that only these parts use belongs here, and nothing that is needed earlier may import this
module (``tests/unit/replica/test_start_imports.py``).

``leadership`` decides when these controllers work, and gives them the fence for their writes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path

from controlplane.api.admission.webhook_calls import WebhookCalls
from controlplane.api.extensions import admission_policy, custom_rules
from controlplane.api.nodes.node_leases import NodeLeases
from controlplane.api.nodes.podcidr import PodCIDRs
from controlplane.api.nodes.session_table import SessionTable
from controlplane.base.clock import Clock
from controlplane.base.rand import Rand
from controlplane.base.security.pki import Authority
from controlplane.base.security.revocations import Revocations
from controlplane.client.caches import Caches, EventSink
from controlplane.client.interface import ApiClient
from controlplane.controllers.access.certificate_signer import CertificateSigner
from controlplane.controllers.cluster.flow_schemas import FlowSchemas
from controlplane.controllers.controller_choice import ControllerChoice
from controlplane.controllers.indexes import add_leader_indexes
from controlplane.controllers.manager import ControllerFactory, ControllerManager
from controlplane.controllers.network.api_service import ApiServiceController
from controlplane.controllers.network.service_cidr import DefaultServiceCidr
from controlplane.controllers.nodes.agent_status import AgentStatus
from controlplane.controllers.nodes.kubelet_lifecycle import KubeletLifecycle
from controlplane.controllers.nodes.node_ipam import NodeIpam
from controlplane.controllers.nodes.node_leases import LeaseRenewal
from controlplane.controllers.nodes.nodelifecycle import NodeLifecycle
from controlplane.controllers.nodes.nodelifecycle_decide import LifecycleConfig
from controlplane.etcd import database, gateway
from controlplane.replica.api_replicas import ApiReplicas, service_ports
from controlplane.replica.appointment import Appointer
from controlplane.replica.changes import ChangeReader
from controlplane.replica.forwarding import Forwarding
from controlplane.replica.manager_process import ManagerProcess, watch_method
from controlplane.replica.scrape_targets import ScrapeTargets
from controlplane.rest.proxy import is_proxied
from controlplane.rest.routing import KubernetesApi
from controlplane.scheduler import metrics  # noqa: F401 - serve these names before the manager process has started
from controlplane.store.kv import KVStore
from controlplane.transport.ports.http import ObservabilityServer
from controlplane.transport.tls import revoked_names_of

__all__ = [
    "LATER",
    "ApiReplicas",
    "Appointer",
    "ChangeReader",
    "Forwarding",
    "KubernetesApi",
    "ManagerProcess",
    "ObservabilityServer",
    "ScrapeTargets",
    "WebhookCalls",
    "add_leader_indexes",
    "is_proxied",
    "leader_controllers",
    "watch_method",
]

#: Modules that other code imports at their first use. They are loaded here, because importing them later would block
#: the event loop.
LATER = (admission_policy, custom_rules, database, gateway)


def leader_controllers(
    client: ApiClient,
    caches: Caches,
    *,
    events: EventSink,
    kv: KVStore,
    cluster_cidr: str,
    sessions: SessionTable,
    replica_grace_s: float,
    replicas: ApiReplicas,
    service_cidr: str,
    tls: bool,
    ports: Sequence[int] = (),
    ca: Path | None = None,
    more: Iterable[ControllerFactory] = (),
    indexes: Callable[[Caches], None] = add_leader_indexes,
    choice: ControllerChoice | None = None,
    clock: Clock,
    rand: Rand,
) -> ControllerManager:
    """Create the controllers that need information which only the leading replica has: which nodes report, and which
    replicas serve. All other controllers run in a manager process.

    Args:
        client, caches, events: the API, the shared informers (the caller runs them) and the event recorder.
        kv, cluster_cidr: the store, for the Leases and address ranges of nodes, and the range of all pods.
        sessions: the sessions of all nodes.
        replica_grace_s: see LifecycleConfig.
        replicas, service_cidr, tls: describe the Service ``kubernetes``.
        ports: the ports that this Service may have. Empty: those on which agents can listen.
        ca: the path of the CA certificate. If the CA key is in the same directory, the leader signs approved
            certificate requests.
        more: additional controllers that run in the leading replica.
        indexes, choice: see ControllerManager.
    """
    lifecycle = LifecycleConfig(replica_grace_s=replica_grace_s)
    leases = NodeLeases(kv, clock, rand)
    ports = ports or service_ports()
    if ca is not None:
        more = (*more, partial(CertificateSigner, authority=partial(_authority_at, ca)))
    if choice is not None and not choice.includes(NodeLifecycle.name):
        more = (*more, lambda env: AgentStatus(env, sessions, lifecycle))
    return ControllerManager(
        client,
        caches,
        (
            lambda env: NodeLifecycle(env, sessions, lifecycle, leases, kv),
            lambda env: KubeletLifecycle(env, sessions, leases),
            lambda env: LeaseRenewal(env, sessions, leases, lifecycle),
            lambda env: NodeIpam(env, PodCIDRs(kv, cluster_cidr)),
            lambda env: ApiServiceController(
                env, replicas.find, service_cidr=service_cidr, ports=ports, tls=tls, hosts=replicas.hosts
            ),
            lambda env: DefaultServiceCidr(env, service_cidr),
            FlowSchemas,
            *more,
        ),
        events=events,
        clock=clock,
        rand=rand,
        indexes=indexes,
        choice=choice,
    )


def _authority_at(ca: Path) -> Authority:
    return Authority.load(ca, ca.with_suffix(".key"), Revocations.load(revoked_names_of(ca)))
