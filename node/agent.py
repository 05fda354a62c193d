"""The node agent. This module creates its parts, runs them, and stops them in order.

At the start, the agent locks the state directory, binds both ports, and adopts the running containers that the runtime
finds. Then it connects to a replica. It supervises the pods from the start, even without a control plane.

When it stops, the agent leaves its pods to the next agent, unless the machine shuts down or ``leave_pods`` is false. It
sends their last statuses to a replica if one accepts them within a second, says goodbye to the replica, and closes its
ports. A second signal skips the rest of the pods' grace period.

After ``kill -9`` of the agent, its pods keep running. A new agent can adopt them, so no service is interrupted. To end
the agent together with its pods, also kill the process groups in the pods' records.
"""

from __future__ import annotations

import asyncio
import fcntl
import logging
import os
import socket
from collections.abc import Coroutine, Mapping, Sequence
from typing import Any, Final

from aiohttp import web

from controlplane.base.agent_state.duplicates import DuplicateMachineError, check_not_duplicate, mark_duplicate
from controlplane.base.clock import Clock, run_until_first
from controlplane.base.errors import ConfigError
from controlplane.base.event_loop.cancellation import keep_cancellation, shielded
from controlplane.base.files.whole_writes import write_at
from controlplane.base.processes.options import split_address
from controlplane.base.rand import Rand
from controlplane.base.security.identity import node
from controlplane.client.events import EventRecorder
from controlplane.client.grpc_client import GrpcClient
from controlplane.client.interface import ApiError
from controlplane.kube.ingresses import PROXY_ANNOTATION
from controlplane.kube.objects import AGENT_HTTP_PORT, SLOW_DISK, pod_is_finished
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.quarterdeck.v1.node_pb2 import (
    Assignments,
    Goodbye,
    Hello,
    IdentifyResponse,
    PodStatusReport,
    Welcome,
)
from controlplane.transport.ports.http import ObservabilityServer
from controlplane.transport.ports.listener import bind_http
from controlplane.transport.tls import Reloader
from node import metrics
from node.agent_network import AgentNetwork
from node.alone import LoneStart
from node.backup.jobs import VolumeJobs
from node.backup.pause import PatientProber, PausedContainers
from node.config import AgentConfig
from node.disk_check import DiskCheck
from node.dns.pod_names import PodNames
from node.images.peers import PeersOfCluster
from node.images.store import ImageStore
from node.kubelet.api_variables import ApiVariables
from node.kubelet.container_config import ContainerConfigs
from node.kubelet.endpoint_removal import EndpointRemoval
from node.kubelet.eviction import Evictions
from node.kubelet.pod_objects import PodObjects
from node.kubelet.pod_scope import WorkerDeps
from node.kubelet.pods import NodePods
from node.kubelet.service_links import ServiceLinks
from node.kubelet.usage import UsageMeter
from node.layout import Layout
from node.link.lineage import OwnLineage
from node.link.node_object import node_object, resources_of, why_not_ready
from node.link.session import GOODBYE_MAX_S, AgentSession
from node.network.host_ports import HostPorts
from node.network.podips import PodIPs, RuntimeIPs
from node.rules.reserves import rules_for
from node.rules.static_pods import StaticPods, mirror_of
from node.runtime.base import Runtime, features_of
from node.runtime.cri.runtime import CriRuntime
from node.runtime.process import ProcessRuntime
from node.runtime.secret_memory import can_mount_memory
from node.runtime_start import standing_by
from node.serving.image_server import ImageServer
from node.serving.server import AgentServer
from node.serving.usage_paths import UsagePaths
from node.stats.collector import NodeStats
from node.storage.persistent_volumes import PersistentVolumes
from node.storage.pod_certificates import PodCertificates

__all__ = ["Agent"]

log = logging.getLogger("quarterdeck.agent")

PROTOCOL_VERSION: Final = 1
_HOUSEKEEPING_S: Final = 5.0
#: The interval at which the files of static pods are read.
_STATIC_S: Final = 2.0
_STORE_MAX_S: Final = 1.0
#: The time to wait for a session before a goodbye that leaves the pods running. An upgrade restarts the replica of the
#: machine just before the agent.
_REPLICA_BACK_S: Final = 3.0


class Agent:
    """One node agent.

    Args:
        config: the validated configuration.
        runtime: the container runtime; None: create the runtime that the configuration names.
    """

    def __init__(self, config: AgentConfig, *, clock: Clock, rand: Rand, runtime: Runtime | None = None) -> None:
        self._config = config
        self._clock = clock
        self._boot_id = rand.token(8).hex()
        self._layout = Layout(config.state_dir)
        self._lock_fd = -1
        self._tls = Reloader(config.tls, clock=clock) if config.tls is not None else None
        if self._tls is not None and self._tls.identity != node(config.name):
            raise ConfigError(
                f"{self._tls.files.cert} is the certificate of {self._tls.identity}, but this node is named "
                f"{config.name}"
            )
        self._client = GrpcClient(
            config.endpoints, field_manager="kubelet", credentials=self._tls, clock=clock, rand=rand
        )
        self._images = config.runtime == "cri"
        self._events = EventRecorder(self._client, "kubelet", host=config.name, clock=clock, rand=rand)
        self._ips = (RuntimeIPs if self._images else PodIPs)(self._layout.root / "podips.json")
        self._disk = DiskCheck(self._layout.root)
        self._network = AgentNetwork(
            config,
            self._client,
            self._ips,
            self._events,
            clock=clock,
            rand=rand,
            has_bad_disk=lambda: bool(self._disk.trouble),
        )
        self._lineage = OwnLineage(self._layout)
        self._network.view.lineage = self._lineage.claim
        if runtime is None and self._images:
            runtime = CriRuntime(config.cri_socket, self._layout, clock=clock, pod_logs=config.collected_logs)
        images = self._image_store(rand) if runtime is None else None
        self.runtime: Runtime = runtime or ProcessRuntime(
            self._layout,
            clock=clock,
            rand=rand,
            mounts=config.mounts,
            images=images,
            routing=self._network.routing,
            reserved=config.reserved,
            pod_logs=config.collected_logs,
            log_bytes_max=config.log_bytes_max,
        )
        self._image_server: ImageServer | None = None
        if images is not None:
            self._image_server = ImageServer(config.name, self._layout.root, images, self._users_of_images)
        pauses = PausedContainers()
        self._prober = PatientProber(self.runtime, pauses, clock, self._network.gate)
        self.session = AgentSession(
            config.endpoints,
            self,
            clock=clock,
            rand=rand,
            credentials=self._tls,
            discover=config.discover,
            pool=self._client.pool,
        )
        self._names = PodNames(
            self._layout, self._network.resolver, services=self._network.known_services, own_network=self._images
        )
        if self._network.faults is not None:
            self._network.faults.hide_services = lambda uids: self._names.hide_services(self._pods_with_ips(), uids)
        host_ip = _resolved(config.host_ip)
        certificates = PodCertificates(self._client, clock, lambda: self._node_uid)
        self._objects = PodObjects(self._network.view, self._client, clock, certificates.get)
        configs = ContainerConfigs(
            self._layout,
            self._objects,
            clock=clock,
            node_name=config.name,
            host_ip=host_ip,
            allocatable=lambda: resources_of(config),
            api=ApiVariables(self._client, clock, lambda: self.session.connected),
            links=ServiceLinks(self._client, clock, lambda: self.session.connected),
            names=self._names,
            images=self._images,
            in_memory=self._images or (config.mounts and can_mount_memory()),
            keeps_memory="memory" in config.reserved,
            formats_devices=config.format_blank_devices,
            is_alone=lambda: self._lone_start.is_alone,
            features=lambda: features_of(self.runtime),
        )
        self._lacking = configs.lacking
        deps = WorkerDeps(
            runtime=self.runtime,
            configs=configs,
            prober=self._prober,
            clock=clock,
            events=self._events,
            host_ip=host_ip,
            ignored_fields=configs.ignored_fields,
            leave_endpoints=EndpointRemoval(
                self._network.view,
                self._network.known_services,
                lambda: self.session.overdue_s,
                clock=clock,
                rand=rand,
                delay_s=lambda: self._network.view.delay_s,
            ).wait,
            isolate=self._network.isolate,
            next_change=self._objects.next_change,
        )
        self.pods = NodePods(
            self._layout,
            deps,
            self._ips,
            report=self._pod_changed,
            drop=self._pod_gone,
            allocatable=lambda: resources_of(config),
            read_node=lambda: self._client.get(Node, config.name),
            allowed_sysctls=config.allowed_sysctls,
        )
        address_of = self.runtime.address_of if isinstance(self.runtime, CriRuntime) else None
        self._lone_start = LoneStart(
            config.name, self._layout, self._client, self._network, self.pods, clock, rand, address_of
        )
        self._host_ports = HostPorts(
            config.host_ip,
            clock=clock,
            report=lambda pod, reason, why: self._events.event(pod, "Warning", reason, why),
            own_network=self._images,
            shared_ip=split_address(config.api_listen)[0] if config.api_listen else "",
            is_routed=self._network.is_routed,
            gate=self._network.gate,
        )
        self._static = StaticPods(config.manifests, config.name)
        self._node_uid = ""
        self._evictions = Evictions(
            self.pods,
            self._layout,
            UsageMeter(self.pods, self.runtime, clock),
            clock,
            thresholds=config.eviction,
            transition_s=config.eviction_transition_s,
            pod_grace_s_max=config.eviction_pod_grace_s_max,
            reserves=rules_for(config.reserved, config.own_signals | {one.signal for one in config.eviction}),
            runtime=self.runtime,
            events=self._events,
        )
        self._volumes = PersistentVolumes(self._layout, clock)
        self._volume_jobs = VolumeJobs(
            self._layout,
            self._volumes,
            self.runtime,
            pauses,
            pod_of=lambda uid: worker.pod if (worker := self.pods.workers.get(uid)) else None,
            silent_s=lambda: 0.0 if self.session.connected else self.session.overdue_s,
            clock=clock,
            rand=rand,
        )
        usage = UsageMeter(self.pods, self.runtime, clock)
        stats = NodeStats(config.name, self._layout, self.pods, self.runtime, usage, clock)
        self._usage_paths = UsagePaths(stats, clock)
        self._server = AgentServer(
            self.pods,
            self.runtime,
            clock,
            self._tls,
            self._volumes,
            images,
            replicas=config.endpoints,
            volume_jobs=self._volume_jobs,
            usage=usage,
            usage_paths=self._usage_paths,
            pod_logs=config.collected_logs,
            more_metrics=self._more_metrics,
            only_own_user=config.only_own_user,
        )
        self._http = self._http_server(config.metrics_listen, web.get("/traffic", self._traffic_check))
        #: The server that replicas reach at the node's address, for the subresource nodes/proxy.
        self._node_http = self._http
        if config.metrics_on_node_address:
            self._node_http = self._http_server(f"{config.host_ip}:0")
        self._stop = asyncio.Event()
        self._told_to_stop = False
        self._leave_pods = config.leave_pods
        self._adopted = False

    def _http_server(self, listen: str, *routes: web.RouteDef) -> ObservabilityServer:
        return ObservabilityServer(
            listen,
            {"session": self._session_check, "disk": lambda: self._disk.trouble or None},
            more_metrics=self._more_metrics,
            routes=[*self._usage_paths.metrics_routes(), *routes],
            tls=self._tls.server("http/1.1") if self._tls is not None else None,
        )

    async def _more_metrics(self) -> bytes:
        """Return the metrics of volumes, of Ingresses and of the node's certificate."""
        texts = b"".join(await asyncio.gather(self._usage_paths.volume_metrics(), self._network.ingress_metrics()))
        if self._tls is None:
            return texts
        return texts + metrics.certificate_metrics(self._tls.certificate.not_after_s - self._clock.wall_ms() / 1000)

    def _users_of_images(self) -> Mapping[str, str]:
        """Return the digests of the images that containers use, each with the name of a pod."""
        pods = {uid: worker.pod.metadata for uid, worker in self.pods.workers.items()}
        users = {one.image_id: pods.get(one.pod_uid) for one in self.runtime.list_containers() if one.image_id}
        return {digest: f"{pod.namespace}/{pod.name}" if pod else "that is ending" for digest, pod in users.items()}

    def _image_store(self, rand: Rand) -> ImageStore:
        config, layout = self._config, self._layout
        peers = PeersOfCluster(
            self._network.view,
            config.name,
            self._tls,
            rand,
            replicas=lambda: self._client.pool.endpoints,
            is_local=config.is_local,
        )
        return ImageStore(
            config.images,
            layout.images,
            clock=self._clock,
            pulled=layout.pulled,
            registries=config.registries,
            peers=peers,
        )

    # -- called by the session ------------------------------------------------------------------------------------

    def hello(self) -> Hello:
        node = node_object(
            self._config,
            self.runtime,
            agent_port=self._server.port,
            pressures=self.pressures(),
            lacking=self._lacking(),
        )
        node.metadata.annotations[AGENT_HTTP_PORT] = str(self._node_http.port)
        node.metadata.annotations[PROXY_ANNOTATION] = "true" if self._config.proxy else "false"
        node.metadata.annotations.update(self._network.annotations)
        return Hello(
            node_name=self._config.name,
            boot_id=self._boot_id,
            node=node,
            running_pod_uids=self.pods.running_uids(),
            protocol_version=PROTOCOL_VERSION,
            projected_volumes=True,
            adapts_heartbeats=True,
            lineage=self._lineage.claim(),
            not_ready=self.not_ready(),
            network_problem=self.network_problem(),
        )

    def welcomed(self, welcome: Welcome) -> None:
        self._lineage.remember(welcome.lineage)
        self._node_uid = welcome.node_uid
        self._lone_start.welcomed(welcome)
        self._volumes.cluster_id = welcome.cluster_id
        self._server.identity = IdentifyResponse(
            node_name=self._config.name, boot_id=self._boot_id, cluster_id=welcome.cluster_id
        )
        if welcome.pod_cidr:
            try:
                self._network.assign(welcome.pod_cidr, welcome.service_cidr)
            except (ValueError, OSError) as error:
                log.error("cannot use the pod range cidr=%s why=%s", welcome.pod_cidr, error)

    def assigned(self, assignments: Assignments) -> None:
        if self._adopted:  # before that, ignore them, because the next session receives all assignments again
            self.pods.assigned(assignments)

    def pressures(self) -> Sequence[str]:
        return [*self._evictions.pressures, SLOW_DISK] if self._disk.is_slow else self._evictions.pressures

    def not_ready(self) -> str:
        trouble = self._disk.trouble or self.runtime.trouble
        return why_not_ready(trouble, shutting_down=self._stop.is_set() and not self._leave_pods)

    def network_problem(self) -> str:
        return self._network.problem

    # -- running --------------------------------------------------------------------------------------------------

    def shut_down(self) -> None:
        """Stop because the machine shuts down. The pods end even if ``leave_pods`` is set.

        The service manager also calls :meth:`stop` after this. Neither call shortens the grace period of the pods.
        """
        if not self._stop.is_set():
            self._leave_pods = False
            self._stop.set()

    def stop(self, *, leave_pods: bool = False) -> None:
        """Begin to stop. A second call skips the rest of the pods' grace period, unless the pods keep running.

        ``leave_pods`` leaves the pods running for the next agent, even if the settings do not.
        """
        if not self._stop.is_set():
            self._leave_pods = self._leave_pods or leave_pods
        elif self._told_to_stop and not (self._leave_pods or leave_pods):
            self.pods.hurry()
        self._told_to_stop = True
        self._stop.set()

    async def run(self) -> None:
        """Run until :meth:`stop` is called.

        Raises:
            ConfigError: the agent cannot start. In this case it leaves nothing behind.
        """
        try:
            self._lock()
            self._record_boot_id(self._boot_id)
            check_not_duplicate(self._layout.root)
            await self._network.prepare()
            await self._server.start(self._config.listen)
            listener = bind_http(*split_address(self._config.metrics_listen))
            await self._http.start(listener)
            self._disk.start(listener)
            if self._node_http is not self._http:
                await self._node_http.start()
            await self._server.open_kubelet_port(self._config.kubelet_listen)
            async with standing_by(self.runtime, self.session, self._stop, self._clock) as has_started:
                if not has_started:
                    return
                await self._network.open_dns()  # first, because containers get its address when they start
                await asyncio.to_thread(self._static.look)
                if isinstance(self.runtime, ProcessRuntime):
                    await self.runtime.find_features(is_routed=bool(self._config.pod_network))
                await self.pods.adopt()
                self.pods.set_static(self._static)
                metrics.NODE_NAME.labels(self._config.name).set(1)
                log.info(
                    "agent started name=%s listen_port=%d metrics_port=%d runtime=%s state=%s",
                    self._config.name,
                    self._server.port,
                    self._http.port,
                    self.runtime.name,
                    self._layout.root,
                )
                await self._network.start()
            self._adopted = True
            if self._image_server is not None:
                await self._image_server.start()
            await self._work()
        finally:
            with keep_cancellation():
                await self._close()

    async def _work(self) -> None:
        session = asyncio.get_running_loop().create_task(self.session.run())
        try:
            await run_until_first(
                _never_ends(session),
                self.session.follow_conditions(),
                self.pods.run(),
                self._objects.run(self.pods.workers.keys, self.pods.refresh_volumes, lambda: self.session.slack_s),
                self._volumes.run(),
                self._volume_jobs.run(),
                self._housekeep(),
                self._evictions.run(),
                self._keep_static(),
                self._events.run(),
                self._keep_certificate(),
                self._network.run(),
                self._stop_asked(),
                *([self._lone_start.run()] if self._config.start_alone else []),
            )
            await self._end_pods(session)
        except DuplicateMachineError as error:
            self._leave_pods = False
            try:
                mark_duplicate(self._layout.root, str(error))
            finally:
                with keep_cancellation():
                    await self.pods.shut_down(self._config.shutdown_grace_s, self._config.shutdown_periods)
        finally:
            session.cancel()
            await asyncio.gather(session, return_exceptions=True)

    async def _keep_certificate(self) -> None:
        if self._tls is not None:
            await self._tls.run()
        await self._stop.wait()

    async def _stop_asked(self) -> None:
        await self._stop.wait()

    async def _end_pods(self, session: asyncio.Task[None]) -> None:
        drained = False
        if self._leave_pods:
            log.info("agent is stopping, and its pods keep running pods=%d", len(self.pods.running_uids()))
            await self.pods.abandon()
            await self._network.call_stand_in()
        else:
            log.info("agent is stopping its pods pods=%d", len(self.pods.workers))
            self._record_boot_id("")
            drained = await self.pods.shut_down(self._config.shutdown_grace_s, self._config.shutdown_periods)
        if self.session.connected:
            await self.session.wait_stored(_STORE_MAX_S)
        goodbye = Goodbye(reason="the agent was asked to stop", drained=drained)
        self.session.say_goodbye(goodbye, restart_s=_REPLICA_BACK_S if self._leave_pods else 0.0)
        await asyncio.wait({session}, timeout=GOODBYE_MAX_S)
        if not self.session.goodbye_confirmed:
            log.warning("event=goodbye_not_confirmed: the cluster may treat this stop as a failure of the node")
            if self._leave_pods:
                await self._volume_jobs.fence.close()

    def _pods_with_ips(self) -> list[tuple[Pod, str]]:
        workers = self.pods.workers.values()  # a terminated pod has given its address back
        return [(one.pod, one.ip) for one in workers if not (one.observed.stopped and pod_is_finished(one.pod))]

    async def _housekeep(self) -> None:
        last_s = self._clock.monotonic()
        while True:
            began_s = self._clock.monotonic()
            metrics.RELIST_INTERVAL_SECONDS.observe(began_s - last_s)
            last_s = began_s
            await self.pods.housekeep()
            await self._network.open_dns()
            self._names.follow(self._pods_with_ips())
            await self.runtime.rotate_logs(self._config.log_bytes_max, self._config.log_files_max)
            metrics.SESSION_CONNECTED.set(1 if self.session.connected else 0)
            metrics.RELIST_SECONDS.observe(self._clock.monotonic() - began_s)
            await self._clock.sleep(_HOUSEKEEPING_S)

    async def _keep_static(self) -> None:
        """Watch the files of static pods, and create objects for these pods in the control plane."""
        said: dict[str, str] = {}
        while self._config.manifests is not None:
            await self._clock.sleep(_STATIC_S)
            if await asyncio.to_thread(self._static.look):
                self.pods.set_static(self._static)
            for pod in self.pods.unmirrored() if self.session.connected else ():
                try:
                    await self._client.create(mirror_of(pod, self._node_uid))
                except ApiError as error:
                    if said.get(pod.metadata.uid) != str(error):
                        log.warning("event=static_pod_not_shown pod=%s why=%s", pod.metadata.name, error)
                    said[pod.metadata.uid] = str(error)
        await self._stop.wait()

    async def _close(self) -> None:
        self._disk.stop()
        closers: list[Coroutine[Any, Any, None]] = [
            self._server.stop(),
            self._http.stop(),
            self._node_http.stop(),
            self._usage_paths.stop(),
            self._prober.close(),
            self.runtime.close(),
            self._client.close(),
        ]
        if self._image_server is not None:
            await self._image_server.stop()
        await self._host_ports.stop()
        has_failed = not (self._adopted and self._stop.is_set())
        replaced = self._leave_pods and not has_failed
        await self._network.stop(leave_pods=self._leave_pods, replaced=replaced, keep_policies=has_failed)
        for closer in closers:
            await closer
        if self._lock_fd >= 0:
            os.close(self._lock_fd)
            self._lock_fd = -1

    # -- inside --------------------------------------------------------------------------------------------------

    def _lock(self) -> None:
        try:
            self._layout.root.mkdir(parents=True, exist_ok=True, mode=0o700)
            self._lock_fd = os.open(self._layout.root / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            fcntl.flock(self._lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            self._layout.prepare()
        except BlockingIOError as error:
            raise ConfigError(f"--state-dir {self._layout.root}: another agent is running on it") from error
        except OSError as error:
            raise ConfigError(f"--state-dir {self._layout.root}: {error.strerror or error}") from error

    def _record_boot_id(self, boot_id: str) -> None:
        """Let the machine's command announce a restart in this agent's name. Empty: no pods will be left to keep."""
        try:
            os.ftruncate(self._lock_fd, write_at(self._lock_fd, boot_id.encode()))
        except OSError as error:  # the agent must also run on a full disk
            log.warning("event=boot_id_not_recorded reason=%s", error)

    def _session_check(self) -> str | None:
        if self.session.connected:
            return None
        return f"no session with any control-plane replica for {self.session.silent_s:.0f} s; the pods keep running"

    async def _traffic_check(self, _request: web.Request) -> web.Response:
        """Answer the health check of a load balancer. Unlike ``/readyz``, it does not depend on the control plane."""
        ends_pods = self._stop.is_set() and not self._leave_pods
        why = "the agent is stopping" if ends_pods else self._network.why_no_traffic()
        why = why or self._disk.trouble
        return web.Response(status=503 if why else 200, text=f"{why or 'ok'}\n")

    def _pod_changed(self, report: PodStatusReport) -> None:
        worker = self.pods.workers.get(report.uid)
        if worker is None and not report.terminated:  # this report is for the object that represents a static pod
            worker = self.pods.find(report.namespace, report.name)
        if worker is not None:
            self._host_ports.follow(worker.pod, report.status)
        self.session.report(report)

    def _pod_gone(self, uid: str) -> None:
        self._host_ports.forget(uid)
        self.session.drop(uid)


async def _never_ends(task: asyncio.Task[None]) -> None:
    await shielded(task)


def _resolved(host: str) -> str:
    """Return the IP address of the host in ``--listen``, because pod statuses may not contain names. Raises
    ConfigError."""
    try:
        return host if ":" in host else socket.gethostbyname(host)
    except (OSError, UnicodeError) as error:
        raise ConfigError(f"--listen: cannot resolve {host!r}: {error}") from error
