"""Runs one replica from its start to its end. Only this module knows all parts and connects them.

A replica is one process with one event loop. It starts in the order of this module:

1. :func:`run` installs signal handlers and finds out which member of the cluster this replica is (``member``). Then it
   runs an :class:`App`. It runs a new App after a disk error (``supervision``), and on another store (``moving``).
2. :meth:`App.start` binds the ports, recovers the store (``backend``) and serves the client port. Meanwhile, a thread
   imports the modules of the next step. A replica that returns to its cluster serves that port only after the next
   step, or when it leads.
3. :meth:`App._start_later` runs when the replica takes part in the cluster. It starts the HTTP port, the informers, the
   controllers that only the leader can run (``leader_tasks``), and the manager process (``manager_process``). Every
   replica has a manager. The leader (``leadership``) appoints one of them (``appointment``), which runs all other
   controllers and the scheduler.

A replica stops in the reverse order: it sends its clients away (``draining``), stops the controllers and the store, and
closes the client port and the files.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import os
import shutil
import signal
import socket
import ssl
from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final

import uvloop
from prometheus_client import REGISTRY, CollectorRegistry
from prometheus_client.registry import Collector

from controlplane.api import service as api_service
from controlplane.api.flow.control import FlowControl
from controlplane.api.flow.interceptor import FlowInterceptor
from controlplane.api.flow.report import CallerLoads
from controlplane.api.metrics import show_zero_errors
from controlplane.api.nodes.agents import Agents
from controlplane.api.nodes.running import AgentCalls
from controlplane.api.nodes.sessions import SessionConfig, Sessions
from controlplane.api.ownership.managers import KUBELET
from controlplane.api.request import CONTROL_PLANE
from controlplane.api.server import ApiServer
from controlplane.api.stored.encrypted_store import EncryptedStore
from controlplane.base import failpoints
from controlplane.base.clock import Clock, SystemClock, run_until_first
from controlplane.base.errors import ConfigError, QuarterdeckError, StatusError, StoreChangedError
from controlplane.base.limits import MIB
from controlplane.base.processes.options import split_address
from controlplane.base.processes.process import KUBERNETES, GcPauses, GcTuning, uncollected, version, watch_loop
from controlplane.base.processes.signals import STOP_S, on_signals
from controlplane.base.rand import Rand, SystemRand
from controlplane.base.security.identity import Identity, member
from controlplane.base.security.revocations import Revocations
from controlplane.client.caches import Caches
from controlplane.client.events import EventRecorder
from controlplane.client.informer import Informer
from controlplane.client.inprocess import InProcessClient
from controlplane.client.shared import SharedInformers
from controlplane.cloud.provider import load_provider
from controlplane.controllers.controller_choice import ControllerChoice
from controlplane.diagnosis.founding import of_refused_nodes
from controlplane.etcd import metrics as etcd_metrics
from controlplane.kube.admission_plugins import parse_plugins
from controlplane.kube.kinds import KindInfo
from controlplane.pb.k8s.core_v1_pb2 import Event, Node, Pod
from controlplane.pb.quarterdeck.internal.v1 import manager_pb2_grpc, stores_pb2_grpc, timeline_pb2_grpc
from controlplane.pb.quarterdeck.v1 import node_pb2_grpc, operator_pb2
from controlplane.raft.membership import Founding
from controlplane.recovery.readability import read_encryption
from controlplane.replica.backend import Backend, EmbeddedBackend, certificate_behind, make_backend
from controlplane.replica.backup_status import BackupFollower
from controlplane.replica.config import AuditConfig, ReplicaConfig
from controlplane.replica.custom_kinds import CustomKinds
from controlplane.replica.diagnosis import ReplicaDiagnosis
from controlplane.replica.draining import ReplicaDrain
from controlplane.replica.encryption_keys import KeyCheck
from controlplane.replica.flow_schemas import follow_flow_schemas
from controlplane.replica.freshness import PATIENCE_S, follow_freshness
from controlplane.replica.leadership import LeaderWork, Manage
from controlplane.replica.member import find_founding
from controlplane.replica.moving.participant import MoveParticipant
from controlplane.replica.moving.saved import with_saved_store
from controlplane.replica.moving.service import StoresService
from controlplane.replica.object_counts import ObjectCounts
from controlplane.replica.own_keys import OwnKeyEncryption
from controlplane.replica.pending_connections import PendingConnections
from controlplane.replica.presence import presence_in
from controlplane.replica.quarantined_objects import quarantine_problem, tell_quarantined
from controlplane.replica.quick_exit import close_sockets_early_at_exit
from controlplane.replica.remote_managers import RemoteManagers
from controlplane.replica.revoked_names import RevocationFollower
from controlplane.replica.stand_in import StandIn
from controlplane.replica.standby_metrics import standby_metrics
from controlplane.replica.stream_guard import StreamGuard
from controlplane.replica.supervision import health_port, supervise
from controlplane.replica.timeline.calls import MaintenanceInterceptor
from controlplane.replica.timeline.recorder import TimelineRecorder
from controlplane.replica.view_service import ViewService
from controlplane.replica.webhooks import WebhookConfigurations
from controlplane.store.kv import KVStore
from controlplane.transport import server as grpc_server
from controlplane.transport.authorization import AuthorizationInterceptor, RevocationInterceptor
from controlplane.transport.h2.server import H2Server
from controlplane.transport.handlers import WrappingInterceptor
from controlplane.transport.ports.exposition import merged
from controlplane.transport.ports.listener import bind_http
from controlplane.transport.tls import Reloader, TlsFiles, server_context

if TYPE_CHECKING:
    from controlplane.replica.leader_tasks import (
        Appointer,
        Forwarding,
        ManagerProcess,
        ObservabilityServer,
        ScrapeTargets,
        WebhookCalls,
    )
    from controlplane.rest.audit import AuditRecorder
    from controlplane.rest.routing import KubernetesApi

log = logging.getLogger("quarterdeck.app")

_SERVICES = (
    "quarterdeck.v1.Resources",
    "quarterdeck.v1.Nodes",
    "quarterdeck.v1.Operator",
)
_READ_CHECK_TIMEOUT_MS = 2_000
_SERVER_GRACE_S = 0.3
#: With a grace period, a watch of the Kubernetes API stays open until it is older than that period and this time.
_DRAINED_AGE_S = 10.0
#: The limit for the shutdown delay and the wait for open requests. The stop itself needs the rest.
_SERVING_ON_S_MAX = STOP_S - 5.0
#: The shortest wait for open requests.
_LAST_REQUESTS_S = 1.0
#: The HTTP port, the controllers and the manager start when the replica takes part in the cluster, or after this time.
_TAKING_PART_MS = 1_000
#: How many times a replica that knows a leader repeats that wait.
_CATCH_UP_TRIES: Final = 5
#: After that start, a returning replica keeps its client port closed for at most this time while it fills its caches.
_WARM_UP_S: Final = 5.0
#: How long agents may take to move from a stopping replica to another one, which then reports them to the leader.
_MOVING_S = 2.0
#: Delay before a spare manager process starts. While a cluster starts or fails over, others need the processor more.
_MANAGER_DELAY_S = 3.0


def run(config: ReplicaConfig) -> None:
    """Run one replica until SIGTERM or SIGINT. If the disk reports an error, the replica closes, and opens again when
    the disk works.

    Raises:
        QuarterdeckError: the replica could not start, or had to stop by itself. The message says why.
    """
    close_sockets_early_at_exit()
    failpoints.arm_from_environment()
    if failpoints.FILE_VARIABLE in os.environ and not os.environ.get(failpoints.VARIABLE):
        failpoints.arm_from_file()
    version()  # now, because it would block the loop later, and an upgrade may have replaced the files by then
    uvloop.run(_run(config))


async def _run(config: ReplicaConfig) -> None:
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    on_signals({signal.SIGTERM: stop.set, signal.SIGINT: stop.set}, limit_s=STOP_S + config.shutdown_grace_ms / 1000)
    if failpoints.FILE_VARIABLE in os.environ:
        loop.add_signal_handler(signal.SIGUSR2, failpoints.arm_from_file)
    while not stop.is_set():
        try:
            await _run_on_store(with_saved_store(config), stop)
        except StoreChangedError as error:
            log.warning("event=store_reopens reason=%s", error)
    log.info("event=stopped name=%s", config.name)


async def _run_on_store(config: ReplicaConfig, stop: asyncio.Event) -> None:
    loop = asyncio.get_running_loop()
    credentials = Reloader(config.tls) if config.tls is not None else None
    finding = loop.create_task(find_founding(config, clock=SystemClock(), credentials=credentials))
    stopped = loop.create_task(stop.wait())
    await asyncio.wait({finding, stopped}, return_when=asyncio.FIRST_COMPLETED)
    stopped.cancel()
    if not finding.done():  # stopped while no other replica answered
        finding.cancel()
        return
    founding = finding.result()
    await supervise(
        lambda had_data: App(config, had_data=had_data, founding=founding),
        stop,
        outage=health_port(
            config.listen_metrics or config.me.metrics, None if config.tls is None else _outage_tls(config.tls)
        ),
        free_bytes=lambda: shutil.disk_usage(config.data_dir).free,
        clock=SystemClock(),
    )


def _outage_tls(files: TlsFiles) -> Callable[[], ssl.SSLContext]:
    return lambda: server_context(files, protocols=("http/1.1",))


class App:
    """One replica with all its parts. Call ``await start()``, then :meth:`wait`, then ``await stop()``."""

    def __init__(
        self,
        config: ReplicaConfig,
        *,
        had_data: bool = False,
        founding: Founding | None = None,
        clock: Clock | None = None,
        registry: CollectorRegistry = REGISTRY,
        agents: AgentCalls | None = None,
        alone: bool = True,
        stand_in: StandIn | None = None,
    ) -> None:
        """Create the parts of a replica.

        Args:
            had_data: whether an earlier App of this process found data in the directory.
            founding: see find_founding.
            clock: the clock of the API, controllers and scheduler. Consensus and the store use the machine's clock.
            registry: the registry of the replica's metrics, which ``/metrics`` shows.
            agents: sends requests to agents. None: use the agents' gRPC ports.
            alone: whether the process runs only this replica. Then the replica tunes the garbage collector and has a
                separate manager process. Otherwise, controllers and scheduler run in this process.
            stand_in: given if the replica takes the place of a test's kube-apiserver.
        """
        self._config = config
        self._stand_in = stand_in
        self._machine_clock, self._rand = SystemClock(), SystemRand()
        self._clock = clock = clock or self._machine_clock
        self._registry = registry
        self._alone = alone
        self._make_store(had_data=had_data, founding=founding)
        self._make_api(agents)
        self._make_caches()
        self._make_sessions(self.agents if agents is None else None)
        self._views = ViewService(
            self.informers, self.api, self.kv, self.sessions.lineage, self._clock,
            adapts_pings=config.node_heartbeat_ms is None,
        )  # fmt: skip
        self._make_reports()
        self._make_client_port()
        self._leader = LeaderWork(config.name, self.backend, self.kv, self.api, stand_in, clock)
        self._remote_managers = RemoteManagers(
            cluster_id=lambda: self.sessions.cluster_id, authorities=self._authorities, clock=clock
        )
        self._gc_pauses = GcPauses(self._machine_clock)
        self._garbage = GcTuning(self._machine_clock)
        # These parts are created during the start.
        self._http_socket: socket.socket | None = None
        self._http: ObservabilityServer | None = None
        self._manager: ManagerProcess | None = None
        self._scrape_targets: ScrapeTargets | None = None
        self._webhook_calls: WebhookCalls | None = None
        self._forwarding: Forwarding | None = None
        self._collectors: list[Collector] = []
        self._background: set[asyncio.Task[None]] = set()
        self._broken: asyncio.Future[BaseException] | None = None
        self._stopping = False

    def _make_store(self, *, had_data: bool, founding: Founding | None) -> None:
        config, clock, rand = self._config, self._machine_clock, self._rand
        self.tls = Reloader(config.tls, clock=clock) if config.tls is not None else None
        if self.tls is not None and self._stand_in is None and self.tls.identity != member(config.name):
            raise ConfigError(
                f"{self.tls.files.cert} is the certificate of {self.tls.identity}, but this replica is named "
                f"{config.name}"
            )
        self.backend: Backend = make_backend(
            config, had_data=had_data, founding=founding, clock=clock, rand=rand, tls=self.tls
        )
        self.kv: KVStore = self.backend.kv
        encryption = read_encryption(config.encryption_provider_config)
        if config.encryption_provider_config is not None:
            self.kv = EncryptedStore(self.kv, encryption)
        self._keys = KeyCheck(self.backend.kv, encryption, config.lost_encryption_keys, clock)
        self._own_keys = OwnKeyEncryption(self.backend.kv, encryption, self.backend.group, clock)
        self.group = self.backend.group
        self._streams = self.backend.streams
        self._moves = MoveParticipant(config, self.backend, clock, rand)
        self._stores = StoresService(self.backend, self._moves, clock, rand)

    def _make_api(self, agents: AgentCalls | None) -> None:
        self.agents: Agents = Agents(self.tls)
        self._nodes: AgentCalls = agents or self.agents
        self.flow = FlowControl(self._machine_clock, self._rand, self.backend.history_grows_too_fast)
        self.api: ApiServer = ApiServer(
            self.kv,
            clock=self._clock,
            rand=self._rand,
            service_cidr=self._config.service_cidr,
            agents=self._nodes,
            certificates=self.tls is not None,
            access=None if self._stand_in is None else self._stand_in.access,
            disabled_plugins=parse_plugins(self._config.disable_admission_plugins),
            flow=self.flow,
            local_folder=self._config.local_folder,
        )
        self.api.access.tokens.keys.revocations = self._revocations
        self.api.store.before_write = self._keys.before_write

    def _revocations(self) -> Revocations:
        return self.tls.revocations if self.tls is not None else Revocations()

    def _make_caches(self) -> None:
        """Create the informers, and connect the stored objects that configure the API."""
        pace = partial(self.flow.pace_leader, CONTROL_PLANE.user)
        self.client = InProcessClient(self.api, clock=self._clock, rand=self._rand, pace=pace)
        self.informers = SharedInformers(self.client, clock=self._clock, rand=self._rand)
        self._caches_synced = asyncio.Event()
        if self._alone:  # only sessions of agents and the leader's controllers need all pods
            self.informers.of(Pod).defer()
        self.kinds = CustomKinds(self.api.served_kinds, self.client, self.informers, self.kv)
        self.webhooks = WebhookConfigurations(self.api.admission, self.client, self.informers)
        follow_flow_schemas(self.flow, self.informers)
        self.api.limits.may_have = self.api.priorities.may_have = presence_in(self.informers)

    def _make_sessions(self, agents: Agents | None) -> None:
        self.sessions: Sessions = Sessions(
            # A slow webhook would delay all messages of the agents.
            self.api.acting_as(is_reviewed=False, manager=KUBELET),
            self.kv,
            self.group,
            self.informers.of(Pod),
            config=SessionConfig(
                cluster_cidr=self._config.cluster_cidr,
                service_cidr=self._config.service_cidr,
                heartbeat_interval_ms=self._config.node_heartbeat_ms or SessionConfig().heartbeat_interval_ms,
                adapts_heartbeats=self._config.node_heartbeat_ms is None,
                isolation_ms=self.backend.isolation_ms,
                leader_needs_majority=isinstance(self.backend, EmbeddedBackend),
            ),
            clock=self._clock,
            rand=self._rand,
            flow=self.flow,
            view_nodes=lambda: self._views.followers.values(),
            unread_s=lambda: self._server.cluster_wait_s() if isinstance(self._server, H2Server) else 0.0,
            revocations=self._revocations,
            agents=agents,
            nodes=self.informers.of(Node).__len__,
        )

    def _make_reports(self) -> None:
        """Create the sources of Events, findings, object counts and the timeline."""
        config, clock = self._config, self._machine_clock
        self.recorder = EventRecorder(
            self.client, component="quarterdeck", host=config.name, clock=self._clock, rand=self._rand
        )
        self.caller_loads = CallerLoads(self.flow, clock)
        self.diagnosis = ReplicaDiagnosis(
            self.backend, self.informers, self.caller_loads, self._registry,
            heartbeat_s=config.heartbeat_ms / 1000, clock=clock, api_clock=self._clock,
        )  # fmt: skip
        self.backend.describe = self.diagnosis.add_to
        self.diagnosis.sources.append(self._moves.findings)
        self.diagnosis.sources.append(lambda: of_refused_nodes(self.sessions.lineage.refused_nodes()))
        self._object_counts = ObjectCounts(self.backend.kv, self.api.served_kinds, clock)
        self._timeline = TimelineRecorder(config.name, config.own_dir, self.backend, self.informers, clock)

    def _make_client_port(self) -> None:
        config = self._config
        guard = [AuthorizationInterceptor()] if self.tls is not None else []
        for interceptor in (*guard, *(self.backend.guard if isinstance(self.backend, EmbeddedBackend) else ())):
            interceptor.may_use_etcd = self._may_use_etcd
            interceptor.may_everything = partial(self.api.access.may_everything, local=True)
            interceptor.may_get = self.api.access.may_get
        self._audit: AuditRecorder | None = None
        recording: list[WrappingInterceptor] = []
        if config.audit is not None:
            from controlplane.rest.audit import AuditInterceptor

            self._audit = _audit(config.audit, self.api, self._clock, self._rand)
            recording = [AuditInterceptor(self._audit)]
        revoking = [RevocationInterceptor(self.tls)] if self.tls is not None and config.grpc_front != "h2" else []
        flow = FlowInterceptor(self.flow, self.api.access.holder_of)
        maintenance = MaintenanceInterceptor(self.group, partial(self._timeline.note, "maintenance"))
        self._early = PendingConnections()
        self._kubernetes: KubernetesApi | None = None
        self._server = grpc_server.new_server(
            grpc_server.ServerOptions(front=config.grpc_front, admits=config.admits),
            clock=self._machine_clock,
            interceptors=[*revoking, *recording, flow, *guard, maintenance, StreamGuard(self._streams)],
            http1=self._http_connection,
        )
        self._services = (*self.backend.services, *_SERVICES)
        self._health = grpc_server.HealthService(self._server, self._services)
        self._port_opened = asyncio.Event()
        self._drain = ReplicaDrain(
            self._server, self.backend, self.sessions, self._streams, self._update_health, self._machine_clock
        )
        self._has_caught_up = False

    # -- start and stop ----------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Bind the ports, recover the state and take part in the cluster.

        Raises:
            ConfigError: an address or the data directory cannot be used.
            CorruptStateError, StorageError: the data directory is damaged, or its disk reported an error.
        """
        self._broken = asyncio.get_running_loop().create_future()
        self.backend.add_services(self._server)
        self._service = api_service.add_services(
            self._server, self.api, log_index=self.backend.log_index, streams=self._streams
        )
        node_pb2_grpc.add_NodesServicer_to_server(self.sessions, self._server)
        self._views.add_to(self._server)
        manager_pb2_grpc.add_ManagersServicer_to_server(self._remote_managers, self._server)
        timeline_pb2_grpc.add_TimelinesServicer_to_server(self._timeline, self._server)
        if self._alone:  # only :func:`run` can open another store
            stores_pb2_grpc.add_StoresServicer_to_server(self._stores, self._server)
        grpc_server.add_reflection(self._server, self._services)
        self.group.on_leadership(self._leader.on_change)
        self.group.on_leadership(self._timeline.on_leadership)
        # Bind both ports before recovering the state, so that an address in use is detected at once.
        client = self._config.listen_client or self._config.me.client
        grpc_server.listen(self._server, client, self.tls, accept_tokens=self._config.accept_tokens)
        self._http_socket = bind_http(*split_address(self._config.listen_metrics or self._config.me.metrics))
        if self._alone:
            self._spawn(_import_meanwhile(), "imports")
        await self.backend.start()
        for collector in (*self.backend.collectors, etcd_metrics.ClientBytes(self._server), self.diagnosis):
            self._collect(collector)
        self._collect(self._object_counts)
        show_zero_errors()
        await self._update_health()
        if self._is_returning():
            self._spawn(self._open_port_later(), "client-port")
        else:
            await self._open_port()
        if self.tls is not None:
            self._spawn(self.tls.run(), "certificates")
            if self._stand_in is None:
                self._spawn(RevocationFollower(self.backend.kv, self.tls, SystemClock()).run(), "revocations")
        if self._alone:
            self._gc_pauses.start()
            self._garbage.start()
            self._spawn(watch_loop(self._clock), "loop-lag")
            self._spawn(self._garbage.run(self._leader.leads), "garbage")
        patience_s = max(PATIENCE_S, 2 * self._config.election_ms_max / 1000)
        proofs = follow_freshness(self.backend.catch_up, self._on_freshness, self._machine_clock, patience_s)
        self._spawn(proofs, "freshness")
        self._spawn(self._keys.run(), "encryption-keys")
        self._spawn(self._own_keys.run(self._keys), "own-keys")
        self._spawn(self._drain.run(), "drain")
        self._spawn(self._moves.run(), "moves")
        self._spawn(self.sessions.run(), "sessions")
        self._spawn(self._views.run(), "views")
        self._spawn(self.recorder.run(), "events")
        self._spawn(self.caller_loads.run(), "caller-loads")
        self._spawn(self.diagnosis.run(), "diagnosis")
        if self._alone:
            backups = BackupFollower(
                self._config, self.backend, self.client, self._leader.leads,
                clock=self._clock, rand=self._rand,
            )  # fmt: skip
            self.diagnosis.sources.append(backups.findings)
            self.diagnosis.risk_of_backups = backups.data_at_risk
            self._spawn(backups.run(), "backup-status")
        self._spawn(self._leader.run(), "leadership")
        self._spawn(self._start_later(), "start-later")
        if self._stand_in is None:
            self._spawn(self._record_timeline(), "timeline")

    async def _record_timeline(self) -> None:
        timeline = self._timeline
        self.api.on_write["create", "events"] = timeline.on_event_created
        self.api.on_write["delete", "nodes"] = timeline.on_node_deleted
        if isinstance(self.backend, EmbeddedBackend):
            self.backend.slow_leader.on_handover = partial(timeline.note, "election")
        events = Informer(self.client, Event, namespace="kube-system", clock=self._clock, rand=self._rand)
        events.on_change(timeline.on_system_event)
        await run_until_first(timeline.run(), events.run())

    def _is_returning(self) -> bool:
        """Return whether other replicas may be serving the clients of this one. Then the client port stays closed until
        requests are answered at once: a client that is refused tries another replica, but a client that is accepted
        waits."""
        if not self._alone or not isinstance(self._server, H2Server):
            return False  # grpcio accepts connections as soon as its port is bound
        if not isinstance(self.backend, EmbeddedBackend):
            return True  # only etcd knows the other replicas
        status = self.backend.raft.status()
        return status.applied_index > 1 and len(status.members) > 1

    async def _open_port(self) -> None:
        await self._server.start()
        self._port_opened.set()

    async def _open_port_later(self) -> None:
        """Open the client port after the warm-up, or when this replica leads, because no other one may be serving."""
        await run_until_first(self._warm_up(), self._leader.has_led.wait())
        if not self._stopping:
            await self._open_port()

    async def _warm_up(self) -> None:
        """Do the work for which the first requests would wait. If that fails, they report the store's problem."""
        await self._leader.has_controllers.wait()
        if self.group.status().leader:
            with suppress(StatusError, TimeoutError):
                async with asyncio.timeout(_WARM_UP_S):
                    await self._keys.passed.wait()
                    await self.informers.wait_synced()
                    await self.webhooks.look()
                    # The replica has fallen behind again while it imported modules and listed objects.
                    await self.group.read_barrier(timeout_ms=_READ_CHECK_TIMEOUT_MS)

    async def _take_part(self) -> None:
        """Return when this replica has caught up, or after a time limit, which is longer if a leader is known."""
        for _ in range(_CATCH_UP_TRIES):
            try:
                async with asyncio.timeout(2 * _TAKING_PART_MS / 1000):  # a hung disk also stops the barrier's timer
                    await self.group.read_barrier(timeout_ms=_TAKING_PART_MS)
            except StatusError, TimeoutError:
                if self.group.status().leader:
                    continue
            return

    async def _start_later(self) -> None:
        """Start the HTTP port, controllers and scheduler once this replica takes part in the cluster."""
        await self._take_part()
        with uncollected() if self._alone else nullcontext():
            later = await asyncio.to_thread(_import_leader_tasks)  # waits for an import that has begun
            if self._alone:
                self._garbage.keep()
        self._webhook_calls = calls = later.WebhookCalls(self.api, self._rand)
        self.api.admission.connect(calls.call)
        self._forwarding = forwarding = later.Forwarding(
            self.api, self.kv, self.informers, self._clock, self._rand, self.tls
        )
        self._kubernetes = kubernetes = later.KubernetesApi(
            self._service,
            self.api.served_kinds,
            certificate_behind,
            self._clock,
            access=self.api.access,
            refresh=self.kinds.refresh,
            audit=self._audit,
            proxy=forwarding.proxy,
            aggregator=forwarding.aggregator,
        )
        raft = self.backend.raft if isinstance(self.backend, EmbeddedBackend) else None
        self._scrape_targets = targets = later.ScrapeTargets(
            self.group,
            self.client,
            self.informers.of(Node),
            unreached=lambda: () if raft is None else raft.unreached,
            expected={one.name: one.metrics for one in self._config.initial_cluster} if raft is None else {},
        )
        routes = (*kubernetes.recorded(self.backend.routes()), *kubernetes.routes(), *targets.routes())
        await self._serve_http(
            later.ObservabilityServer,
            routes,
            kubernetes,
            serves_pages=later.is_proxied,
            body_bytes_max=later.gateway.BODY_BYTES_MAX,
        )
        if self._alone:
            manage = self._start_manager(later, forwarding)
            indexes = later.add_leader_indexes
        elif self._stand_in is None or self._stand_in.manage is None:
            manage = self._start_workers(forwarding)
            indexes = _no_indexes
        else:
            manage = self._stand_in.manage
            indexes = later.add_leader_indexes
        controllers = later.leader_controllers(
            self.client,
            self.informers,
            events=self.recorder,
            kv=self.kv,
            cluster_cidr=self._config.cluster_cidr,
            sessions=self.sessions.table,
            replica_grace_s=self.backend.isolation_ms / 1000 + _MOVING_S,
            replicas=later.ApiReplicas(
                self.group,
                lambda: self._is_unfit() or not self._port_opened.is_set(),
                non_voting=self._config.non_voting,
            ),
            service_cidr=self._config.service_cidr,
            tls=self.tls is not None,
            ports=() if self._stand_in is None else (443,),  # no agent listens there
            ca=None if self._config.tls is None else self._config.tls.ca,
            more=forwarding.controllers(self.kinds.refresh, self._authorities),
            indexes=indexes,
            choice=ControllerChoice.parse(self._config.controllers),
            clock=self._clock,
            rand=self._rand,
        )
        self._spawn(self.informers.run(), "informers")
        self._spawn(self._note_synced(), "informers-synced")
        self._spawn(controllers.run(), "controllers")
        self._leader.use(controllers, manage)
        if self._alone:
            self._garbage.keep()

    def _start_manager(self, later: ModuleType, forwarding: Forwarding) -> Manage:
        """Start a separate process that runs controllers, scheduler and cloud provider while it is appointed."""
        config = self._config
        if config.cloud_provider:
            load_provider(config.cloud_provider)  # so that a wrong name stops the replica, and not every manager

        async def kinds() -> Sequence[KindInfo]:
            await self.kinds.refresh()
            return self.kinds.all()

        options = ["--name", config.name, "--log-level", config.log_level, "--cloud-provider", config.cloud_provider]
        options += ["--controllers", config.controllers, "--scheduler" if config.scheduler else "--no-scheduler"]
        options += config.pod_autoscaler.flags()
        if config.cloud_config is not None:
            options += ["--cloud-config", str(config.cloud_config)]
        if (tls := config.tls) is not None:  # for the backup gateway
            options += ["--tls-ca", str(tls.ca), "--tls-cert", str(tls.cert), "--tls-key", str(tls.key)]
        self._manager = manager = later.ManagerProcess(
            options,
            self.api,
            kinds,
            self._nodes,
            cluster_id=lambda: self.sessions.cluster_id,
            authorities=self._authorities,
            read_extension=forwarding.aggregator.read_path,
            clock=self._clock,
            changes=later.ChangeReader(self.kv, self.api.served_kinds, self._clock),
            stands_by=lambda: any(one.name == config.name and not one.learner for one in self.group.status().members),
            connected=self.sessions.connected_nodes,
        )
        self._remote_managers.serve(manager.methods(), later.watch_method(self.api))
        appointer: Appointer = later.Appointer(
            manager,
            self.group,
            self.kv,
            remote=self._remote_managers,
            name=config.name,
            quarantined=lambda name: tell_quarantined(name, self.client, self.api.served_kinds, self.recorder),
            clock=self._clock,
            rand=self._rand,
        )

        def describe(status: operator_pb2.StatusResponse) -> None:
            manager.describe(status)
            self._remote_managers.last_failure.add_to(status)
            status.problems.extend(map(quarantine_problem, appointer.quarantined))
            self.diagnosis.add_to(status)

        self.backend.describe = describe
        # The leader's manager starts at once. The other managers wait until the cluster serves.
        self._spawn(manager.run(delay_s=_MANAGER_DELAY_S), "manager")
        return appointer.run

    def _start_workers(self, forwarding: Forwarding) -> Manage:
        """Run controllers, scheduler and cloud provider in this process while the replica leads."""
        from controlplane.manager.workers import Workers

        workers = Workers(
            self.client,
            self.informers,
            self.kinds,
            events=self.recorder,
            usage=self.api.running.usage,
            read_extension=forwarding.aggregator.read_path,
            agents=self._nodes,
            cluster_id=lambda: self.sessions.cluster_id,
            authorities=self._authorities if self._stand_in is None else self._own_certificate,
            leading=self._leader.leads,
            cloud=(self._config.cloud_provider, self._config.cloud_config),
            choice=ControllerChoice.parse(self._config.controllers),
            schedules=self._config.scheduler,
            pod_autoscaler=self._config.pod_autoscaler,
            tls_files=(tls.ca, tls.cert, tls.key) if (tls := self._config.tls) is not None else (),
            name=self._config.name,
            clock=self._clock,
            rand=self._rand,
        )
        self._collect(workers.metrics)
        self._spawn(workers.run(), "workers")
        return workers.run_term

    def _authorities(self) -> bytes:
        return self.tls.authorities if self.tls is not None else b""

    def _own_certificate(self) -> bytes:
        """Return what clients of a stand-in can trust, because only the test knows who has signed its certificate."""
        return self.tls.files.cert.read_bytes() if self.tls is not None else b""

    async def _serve_http(
        self,
        server: type[ObservabilityServer],
        routes: Iterable[Any],
        kubernetes: KubernetesApi,
        *,
        serves_pages: Callable[[Any], bool],
        body_bytes_max: int,
    ) -> None:
        tls = self.tls.server("http/1.1") if self.tls is not None else None
        if tls is not None and self._config.accept_tokens:
            tls.verify_mode = ssl.CERT_OPTIONAL
        started = {} if self._stand_in is None else {"started": self._stand_in.check_started}
        http = server(
            self._config.me.metrics,
            routes=routes,
            serves_pages=serves_pages,
            body_bytes_max=body_bytes_max,
            versions={**self.backend.versions, **kubernetes.versions},
            wrap_version=kubernetes.classified,
            registry=self._registry,
            more_metrics=self._more_metrics,
            ready={
                "leader": self._check_leader,
                "linearizable_read": self._check_read,
                "caches": self._check_caches,
                **self.backend.ready_checks,
                **started,
            },
            live={"store": self._check_store, **self.backend.live_checks, **started},
            warnings=self.backend.warnings if isinstance(self.backend, EmbeddedBackend) else {},
            outcomes=(KUBERNETES, etcd_metrics.HEALTH),
            tls=tls,
            sends_away=self._sends_away,
        )
        listening, self._http_socket = self._http_socket, None
        await http.start(listening)
        self._http = http
        self._early.let_in(http.connection)

    async def _may_use_etcd(self, caller: Identity, local: bool) -> bool:
        """Whether a caller may use the etcd API. If etcd's own users and roles are off, the API gives access to every
        object, so the caller needs permission for everything."""
        has_roles = isinstance(self.backend, EmbeddedBackend) and self.backend.store.auth.enabled
        return has_roles or await self.api.access.may_everything(caller, local=local)

    def _http_connection(self) -> asyncio.BaseProtocol:
        return self._early.connection() if self._http is None else self._http.connection()

    async def _more_metrics(self) -> bytes:
        """Count the objects, and return the metrics of the manager process. If it is not appointed, add the metrics of
        a standby."""
        await self._object_counts.refresh()
        if not self._alone:
            return b""
        manager = self._remote_managers.appointed() or self._manager
        of_manager = await manager.metrics() if manager is not None else b""
        if manager is not None and manager.appointment:
            return of_manager
        return merged(standby_metrics(self._object_counts.counts), of_manager)

    def _collect(self, collector: Collector) -> None:
        self._registry.register(collector)
        self._collectors.append(collector)

    @property
    def has_data(self) -> bool:
        """Whether the data directory was seen to contain this member's data."""
        return self.backend.has_data

    async def wait_synced(self) -> None:
        """Return when all requests are served, and all caches that are not deferred are filled."""
        await self._caches_synced.wait()

    async def wait(self, stop: asyncio.Event) -> None:
        """Return when ``stop`` is set.

        Raises:
            QuarterdeckError: the replica had to stop by itself.
        """
        assert self._broken is not None
        asked = asyncio.create_task(stop.wait())
        waited: set[asyncio.Future[Any]] = {asked, self.backend.failed, self._broken}
        try:
            await asyncio.wait(waited, return_when=asyncio.FIRST_COMPLETED)
        finally:
            asked.cancel()
        for failure in (self.backend.failed, self._broken):
            if failure.done():
                error = failure.result()
                raise error if isinstance(error, QuarterdeckError) else QuarterdeckError(repr(error)) from error
        await self._send_clients_away()

    async def _send_clients_away(self) -> None:
        """Without other replicas, any long wait would only prolong the outage."""
        await self._drain.announce_stop()
        delay_s, grace_s = self._config.shutdown_delay_ms / 1000, self._config.shutdown_grace_ms / 1000
        if not self._drain.is_active:
            await self._drain.before_stop(_LAST_REQUESTS_S, self._http)
            return
        await self._clock.sleep(delay_s)
        limit_s = max(_SERVING_ON_S_MAX - delay_s, _LAST_REQUESTS_S) + grace_s
        keep_watches = None
        if grace_s and self._kubernetes is not None:
            keep_watches = partial(self._kubernetes.drain, _DRAINED_AGE_S + grace_s, limit_s=limit_s - 1.0)
        await self._drain.before_stop(limit_s, self._http, keep_watches)

    async def stop(self) -> None:
        """Stop gracefully: pending writes are answered, and other processes need not wait for a timeout."""
        self._stopping = True
        await self._health.set_serving(False)
        # Let the agents move before the port closes, and do not report the end of their sessions to the leader.
        self.sessions.close()
        await self._leader.stop()
        await self.backend.stop()
        await self._server.stop(_SERVER_GRACE_S)
        for task in list(self._background):
            task.cancel()
        await asyncio.gather(*self._background, return_exceptions=True)
        await self._timeline.close()
        await self.agents.close()
        await self.backend.close()
        if self._webhook_calls is not None:
            await self._webhook_calls.close()
        if self._forwarding is not None:
            await self._forwarding.close()
        if self._http is not None:
            await self._http.stop()
        if self._scrape_targets is not None:
            await self._scrape_targets.stop()
        await self._object_counts.stop()
        if self._audit is not None:
            await asyncio.to_thread(self._audit.log.close)
        if self._http_socket is not None:
            self._http_socket.close()
        self._garbage.stop()
        self._gc_pauses.stop()
        for collector in self._collectors:
            self._registry.unregister(collector)

    async def kill(self) -> None:
        """Stop as if the process was killed: connections break, and nothing is handed over."""
        self._stopping = True
        await self._leader.stop()
        if isinstance(self.backend, EmbeddedBackend):
            await self.backend.raft.stop(hand_over=False)
        if isinstance(self._server, H2Server):
            self._server.abort()
        await self.stop()

    def client_connection(self) -> asyncio.BaseProtocol:
        """Return the protocol for a connection to the client port that was accepted elsewhere (only with the front
        ``h2``)."""
        assert isinstance(self._server, H2Server)
        return self._server.new_connection()

    def _spawn(self, work: Coroutine[None, None, None], name: str) -> None:
        """Run a background task. If it fails, the replica stops."""
        task = asyncio.get_running_loop().create_task(work, name=name)
        self._background.add(task)
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._background.discard(task)
        if task.cancelled() or self._stopping:
            return
        error = task.exception()
        if error is not None and self._broken is not None and not self._broken.done():
            traceback = None if isinstance(error, QuarterdeckError) else error
            if not isinstance(error, StoreChangedError):
                log.critical("event=part-failed part=%s error=%r", task.get_name(), error, exc_info=traceback)
            self._broken.set_result(error)

    # -- health ----------------------------------------------------------------------------------------------------

    async def _note_synced(self) -> None:
        await self._keys.passed.wait()
        self.api.store.before_write = None
        await self.informers.wait_synced()
        await self._port_opened.wait()
        self._caches_synced.set()
        await self._update_health()

    async def _on_freshness(self, stale: str) -> None:
        self._has_caught_up = not stale
        await self._update_health()
        if stale and isinstance(self._server, H2Server):
            self._server.send_http_clients_away()
        self._views.set_stale(is_stale=bool(stale))
        await self._streams.set_stale(stale)

    async def _update_health(self) -> None:
        """Let gRPC's health service follow ``/readyz``. The proof of freshness replaces the checks that wait for the
        store, so that an election, in which calls only have to wait, does not fail all replicas at once."""
        checks = (check for check in self.backend.ready_checks.values() if not inspect.iscoroutinefunction(check))
        is_ready = self._has_caught_up and self._caches_synced.is_set() and not self._drain.is_active
        await self._health.set_serving(not self._stopping, is_ready=is_ready and not any(check() for check in checks))

    def _is_unfit(self) -> bool:
        """Whether clients should use other replicas."""
        return self._stopping or self._drain.is_active or bool(self._streams.stale)

    def _sends_away(self) -> bool:
        is_closed = isinstance(self._server, H2Server) and self._server.is_sending_away
        return is_closed or self._drain.closes_ports or bool(self._streams.stale)

    def _check_store(self) -> str | None:
        failed = self.backend.failed
        return f"stopped: {failed.result()}" if failed.done() else None

    def _check_leader(self) -> str | None:
        if self._stopping or self._drain.is_active:
            return "the replica is stopping"
        status = self.group.status()
        return None if status.leader else f"no leader in term {status.term}"

    async def _check_read(self) -> str | None:
        try:
            await self.group.read_barrier(timeout_ms=_READ_CHECK_TIMEOUT_MS)
        except StatusError as error:
            return error.message
        return self._streams.stale or None

    def _check_caches(self) -> str | None:
        return None if self._caches_synced.is_set() else "the informers have not completed their first list"


def _audit(config: AuditConfig, api: ApiServer, clock: Clock, rand: Rand) -> AuditRecorder:
    """Create the audit recorder. Raises ConfigError if the policy is invalid or the file cannot be written."""
    from controlplane.rest.audit import AuditRecorder
    from controlplane.rest.audit_log import AuditLogFile
    from controlplane.rest.audit_policy import AuditPolicy

    policy = AuditPolicy.read(config.policy_file)
    log = AuditLogFile(
        config.log_path, clock, bytes_max=config.log_maxsize * MIB, backups_max=config.log_maxbackup,
        age_days_max=config.log_maxage,
    )  # fmt: skip
    return AuditRecorder(policy, log, api.access, api.served_kinds, clock, rand)


def _no_indexes(_caches: Caches) -> None:
    """Add no indexes, because the workers in this process have added them already."""


async def _import_meanwhile() -> None:
    """Import in a thread, while the loop votes, applies the log or waits for a leader. The longest step, in which
    aiohttp loads the machine's CA certificates, runs on another core."""
    await asyncio.to_thread(_import_leader_tasks)


def _import_leader_tasks() -> ModuleType:
    from controlplane.replica import leader_tasks

    return leader_tasks
