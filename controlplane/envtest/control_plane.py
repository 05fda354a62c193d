"""One replica that behaves as the kube-apiserver of envtest, or as a whole cluster behind that server."""

from __future__ import annotations

import asyncio
import gc
import ipaddress
import logging
import os
import signal
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from controlplane.api.admission.claims import make_local_class
from controlplane.api.flow.defaults import default_schemas
from controlplane.api.kinds import ServedKinds
from controlplane.api.stored.objects import ObjectStore
from controlplane.base.clock import SystemClock, run_until_first
from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.processes.process import LEVELS, raise_open_files_limit, setup_logging
from controlplane.base.processes.signals import on_signals
from controlplane.base.rand import SystemRand
from controlplane.controllers.cluster.custom_resources import CustomResourceCleanup
from controlplane.controllers.manager import ControllerManager
from controlplane.envtest.first_objects import create_first_objects
from controlplane.envtest.flags import ServerFlags, read_flags
from controlplane.envtest.lifetime import POLL_S, is_orphan
from controlplane.envtest.plugins import add_plugins
from controlplane.external_etcd.config import StoreConfig
from controlplane.kube.errors import NotFoundError
from controlplane.pb.quarterdeck.v1.api_pb2 import Fence, GetRequest
from controlplane.raft.config import MemberConfig
from controlplane.replica import leader_tasks  # noqa: F401 - the replica would import it later, in a slower way
from controlplane.replica.app import App
from controlplane.replica.backend import EmbeddedBackend
from controlplane.replica.config import ReplicaConfig
from controlplane.replica.stand_in import StandIn
from controlplane.rest import discovery

if TYPE_CHECKING:
    from controlplane.envtest.nodes import ClusterNodes

__all__ = ["NODES_MAX", "ControlPlane", "flags_of", "nodes_of_environment", "prepare_process", "until_stopped"]

NODES_MAX: Final = 100
_NODES: Final = 3
_NAME: Final = "envtest"
#: Ranges for pods, of which at most one overlaps a usual range of Services.
_POD_CIDRS: Final = ("10.244.0.0/16", "172.28.0.0/16")
#: The last objects of the controllers that do the work of a kube-apiserver, as resource, namespace and name.
_AWAITED: Final = (
    ("endpoints", "default", "kubernetes"),
    ("configmaps", "kube-system", "extension-apiserver-authentication"),
    ("apiservices", "", "v1."),
    ("flowschemas", "", default_schemas()[-1].metadata.name),
)
_LOOK_S: Final = 0.005
_START_S: Final = 120.0
#: envtest fails a suite whose programs take 20 seconds to stop.
_STOP_S: Final = 10.0


def flags_of(words: Sequence[str]) -> ServerFlags:
    """Read the flags of kube-apiserver. Raises ConfigError."""
    return read_flags(words, set(discovery.group_versions(ServedKinds())))


def nodes_of_environment(*, is_cluster: bool = False) -> int | None:
    """Return the number of nodes that the environment asks for. None: only the API, unless ``is_cluster``.

    Raises:
        ConfigError: a variable has an invalid value.
    """
    mode = os.environ.get("QUARTERDECK_ENVTEST") or "api"
    if mode not in ("api", "cluster"):
        raise ConfigError(f"QUARTERDECK_ENVTEST={mode}: want api (the default) or cluster")
    text = os.environ.get("QUARTERDECK_ENVTEST_NODES") or str(_NODES)
    if text not in map(str, range(NODES_MAX + 1)):
        raise ConfigError(f"QUARTERDECK_ENVTEST_NODES={text}: want 0 to {NODES_MAX}")
    return int(text) if is_cluster or mode == "cluster" else None


def prepare_process() -> None:
    """Set up logging and limits of a process that runs only a control plane. Raises ConfigError."""
    level = os.environ.get("QUARTERDECK_LOG_LEVEL") or "warning"
    if level not in LEVELS:
        raise ConfigError(f"QUARTERDECK_LOG_LEVEL={level}: want one of {', '.join(LEVELS)}")
    setup_logging(level)
    logging.getLogger("quarterdeck.tls").setLevel(logging.ERROR)  # the certificates of tests always expire soon
    raise_open_files_limit()


async def until_stopped(parent: int | None) -> None:
    """Return at SIGTERM, SIGINT or SIGHUP, or when the parent process has ended."""
    stop = asyncio.Event()
    hangup = () if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else (signal.SIGHUP,)  # ignored under nohup
    on_signals(dict.fromkeys((signal.SIGTERM, signal.SIGINT, *hangup), stop.set), limit_s=_STOP_S)
    while not stop.is_set() and (parent is None or not is_orphan(parent)):
        await run_until_first(stop.wait(), asyncio.sleep(POLL_S))


class ControlPlane:
    """A control plane for one test package.

    Args:
        folder: where it keeps its files. Objects of an earlier run in this folder are served again.
        nodes: number of simulated nodes. None: there are also no controllers and no scheduler.
        store: a real etcd for the objects.

    Raises:
        ConfigError: a flag has an invalid value, or a file that it names cannot be used.
    """

    def __init__(
        self, flags: ServerFlags, folder: Path, *, nodes: int | None, store: StoreConfig | None = None
    ) -> None:
        self._flags = flags
        self._clock, self._rand = SystemClock(), SystemRand()
        self._has_first_objects = asyncio.Event()
        self._is_ready = False
        self._nodes: ClusterNodes | None = None
        if nodes is not None:
            from controlplane.envtest import nodes as simulated  # a slow import that only a whole cluster needs

            self._nodes = simulated.ClusterNodes(nodes, folder / "nodes", self._clock, self._rand)
        manage = self._finish_deleted_definitions if nodes is None else None
        stand_in = StandIn(flags.access, self._create_first_objects, self._check_started, manage)
        config = _config(flags, folder / "store", store, is_cluster=nodes is not None)
        agents = None if self._nodes is None else self._nodes.calls
        self._app = app = App(config, agents=agents, alone=False, stand_in=stand_in)
        if isinstance(app.backend, EmbeddedBackend):
            app.backend.raft.all_are_new = True
        app.api.addresses.node_ports = flags.node_ports
        add_plugins(app.api, flags.plugins)
        self._cleanup = ControllerManager(
            app.client,
            app.informers,
            [CustomResourceCleanup] if nodes is None else [],
            events=app.recorder,
            kinds=app.kinds,
            indexes=lambda _caches: None,
            clock=self._clock,
            rand=self._rand,
        )

    async def run(self, when_ready: Callable[[], Awaitable[object]]) -> None:
        """Start, and serve until ``when_ready`` has returned or this call is cancelled.

        Raises:
            QuarterdeckError: the control plane cannot start, or has failed.
        """

        async def serve() -> None:
            await self._wait_ready()
            await when_ready()

        await self._app.start()
        try:
            await run_until_first(self._app.wait(asyncio.Event()), self._run_nodes(), serve())
        finally:
            # Every acknowledged write is on the disk, and no peer or agent needs notice.
            with keep_cancellation():
                await self._app.kill()

    async def _finish_deleted_definitions(self, fence: Fence) -> None:
        """Run the only controller of a manager whose work a kube-apiserver does itself, until cancelled."""
        try:
            await self._cleanup.lead(fence)
            await self._cleanup.run()
        finally:
            with keep_cancellation():
                await self._cleanup.stop_leading()

    async def _run_nodes(self) -> None:
        await self._app.wait_synced()
        await self._has_first_objects.wait()
        await (asyncio.Event().wait() if self._nodes is None else self._nodes.run(self._app))

    async def _create_first_objects(self) -> None:
        store, now_s = ObjectStore(self._app.kv, self._rand), self._clock.wall_ms() // 1000
        await create_first_objects(store, self._flags.service_cidr, now_s=now_s, rand=self._rand)
        if self._nodes is not None:  # pods with claims need it to become ready
            classes = self._app.api.served_kinds.of_resource("storageclasses")
            await make_local_class(store, classes, now_s=now_s, rand=self._rand)
        self._has_first_objects.set()

    async def _wait_ready(self) -> None:
        awaited = "the first objects"
        try:
            async with asyncio.timeout(_START_S):
                await self._app.wait_synced()
                await self._has_first_objects.wait()
                for resource, namespace, name in _AWAITED:
                    awaited = f"{resource}/{name}"
                    while not await self._exists(GetRequest(resource=resource, namespace=namespace, name=name)):
                        await self._clock.sleep(_LOOK_S)
                awaited = "the nodes"
                while self._nodes is not None and not self._nodes.are_connected:
                    await self._clock.sleep(_LOOK_S)
        except TimeoutError:
            raise QuarterdeckError(f"not ready after {_START_S:g} s: still waiting for {awaited}") from None
        # What exists by now stays for good, so the collector need not search it again.
        gc.freeze()
        gc.enable()
        self._is_ready = True

    async def _exists(self, request: GetRequest) -> bool:
        request.serializable = True
        try:
            await self._app.api.stored(request)
        except NotFoundError:
            return False
        return True

    def _check_started(self) -> str | None:
        return None if self._is_ready else "the first objects do not exist yet"


def _config(flags: ServerFlags, data_dir: Path, store: StoreConfig | None, *, is_cluster: bool) -> ReplicaConfig:
    services = ipaddress.IPv4Network(flags.service_cidr)
    config = ReplicaConfig(
        name=_NAME,
        data_dir=data_dir,
        # Nobody calls the ports for peers and metrics, so the kernel chooses them.
        initial_cluster=(MemberConfig(_NAME, "127.0.0.1:1", flags.advertised, "127.0.0.1:2"),),
        listen_client=flags.address,
        listen_peer="127.0.0.1:0",
        listen_metrics="127.0.0.1:0",
        store=store,
        tls=flags.tls,
        accept_tokens=True,
        service_cidr=flags.service_cidr,
        cluster_cidr=_POD_CIDRS[services.overlaps(ipaddress.IPv4Network(_POD_CIDRS[0]))],
        controllers="*" if is_cluster else "-*",
        scheduler=is_cluster,
        disable_admission_plugins=",".join(sorted(flags.plugins.disabled)),
        audit=flags.audit,
        encryption_provider_config=flags.encryption,
    )
    config.validate()
    return config
