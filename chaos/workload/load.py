"""The whole load: starts, checks and stops all its parts, and reads the data back."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol, Self

from chaos.cluster.driver import Capability, ClusterDriver
from chaos.cluster.machine_cluster import require_machines
from chaos.cluster.target import DEFAULT_TARGET, Target, TargetUrl
from chaos.history import Listing, Recorder, Stalled
from chaos.judge.urls import only_requests_urls
from chaos.workload import AcknowledgedKeys, KeyWatcher, Reader, ServiceClient, Writer
from chaos.workload.bystanders import BYSTANDER_PARTS, Bystanders
from chaos.workload.demand import Demand
from chaos.workload.deploy import Rollouts
from chaos.workload.fleet import FleetClients
from chaos.workload.fresh import RETRY_AFTER_S, read_prefix
from chaos.workload.leases import LeaseHolder, LockUser
from chaos.workload.lock_queue import LockWaiter
from chaos.workload.objects import ObjectRecorder
from chaos.workload.pace import Pace
from chaos.workload.paths import PATH_PARTS, PathClients
from chaos.workload.plain import PlainClients
from chaos.workload.shared import ListAppender, Lists, NewestRevisions, RegisterClient
from chaos.workload.stateful import StatefulPods
from chaos.workload.url_pods import request_new_pods
from chaos.workload.urls import UrlClients
from chaos.workload.watchers import Compactor, LongWatch, ShortWatches, WatchKind
from controlplane.base.clock import Clock
from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.rand import Rand
from controlplane.client import ApiClient, EtcdClient
from controlplane.transport.channel import Credentials

__all__ = ["MACHINE_PARTS", "PARTS", "Load", "LoadError", "Rates", "StallDetector", "shared_prefix"]

#: All parts that a load can have, and the default parts.
PARTS: Final = (
    "kv", "watch", "http", "txn", "lease", "lock", "deploy", "stateful", "api", "dns", "paths", "kept", "urls",
    "objects", "demand", "fleet", "plain",
)  # fmt: skip
DEFAULT_PARTS: Final = ("kv", "watch", "http", "txn", "lease", "lock", "deploy")
#: The parts that work on test machines.
MACHINE_PARTS: Final = ("kv", "watch", "txn", "lease", "lock", "paths", "kept", "urls", "objects", "fleet")

_CATCH_UP_TIMEOUT_S = 5.0


class LoadError(QuarterdeckError):
    """A part of the load ended unexpectedly, so the run proves nothing."""


@dataclass(frozen=True, slots=True)
class Rates:
    """The amount of load.

    ``writes`` and ``reads`` are operations per second of each writer and each reader. ``requests`` is the total per
    second of all HTTP clients. ``answer_s`` is how long a client of the key-value API waits, including all its
    attempts, before a call counts as failed. ``path_timeout_s`` is the same for a request to a URL, or on a path to
    test machines. A request of the part ``demand`` waits one and a half times ``answer_s``. ``renewal_s`` is how long
    each of the three attempts to renew a lease waits.
    """

    writes: float = 40.0
    reads: float = 15.0
    requests: float = 60.0
    http_clients: int = 4
    http_timeout_s: float = 1.0
    answer_s: float = 10.0
    http_retry_after_s: float = RETRY_AFTER_S
    path_timeout_s: float = 2.0
    renewal_s: float = 1.0


class Load:
    """Steady load on the endpoints of the key-value API and on the address of one Service."""

    def __init__(
        self,
        endpoints: Sequence[str],
        service: tuple[str, int],
        *,
        prefix: str,
        recorder: Recorder,
        rates: Rates,
        clock: Clock,
        rand: Rand,
        foreign: bool = False,
        credentials: Credentials | None = None,
        parts: Collection[str] = DEFAULT_PARTS,
        api: ApiClient | None = None,
        cluster: ClusterDriver | None = None,
        urls: Sequence[TargetUrl] = (),
        target: Target = DEFAULT_TARGET,
    ) -> None:
        """Create the load.

        Args:
            foreign: the endpoints are members of an etcd cluster.
            credentials: client credentials for the endpoints.
            api, cluster: needed by the part ``deploy``, which changes a Deployment and observes the processes of its
            pods, and by the parts ``stateful``, ``api``, ``dns`` and ``plain``.
            urls: the URLs of the part ``urls``.
            target: the part ``api`` reads its workload, and ``dns`` resolves its Service.
            The part ``objects`` records its namespaces.

        Raises:
            ConfigError: a part is unknown, or lacks its cluster or valid URLs.
        """
        if unknown := sorted(set(parts) - set(PARTS)):
            raise ConfigError(f"workload {', '.join(unknown)} is unknown; there are: {', '.join(PARTS)}")
        self._parts = frozenset(parts)
        self._foreign = foreign
        self._credentials = credentials
        self._timeout_ms = round(1000 * rates.answer_s)
        self._prefix = prefix
        self._recorder = recorder
        self.board = AcknowledgedKeys()
        self._stopping = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []
        self._watching: asyncio.Task[None] | None = None
        # Each part has its own client, because a shared client would also share its choice of replica.
        self._clients: list[EtcdClient] = []
        self._writers = [
            Writer(n, prefix, self._client(endpoints, first), self.board, recorder, Pace(rates.writes, clock), rand)
            for n, first in enumerate(endpoints, start=1)
        ]
        self._readers = [
            Reader(n, self._client(endpoints, first), self.board, recorder, Pace(rates.reads, clock))
            for n, first in enumerate(endpoints, start=1)
        ]
        each = rates.requests / rates.http_clients
        self._http = [
            ServiceClient(n, service, recorder, Pace(each, clock), rates.http_timeout_s, rates.http_retry_after_s)
            for n in range(1, rates.http_clients + 1)
        ]
        self._watcher = KeyWatcher(prefix, self._client(endpoints, endpoints[0]), recorder, clock)
        self._contest: SharedKeyClients | None = None
        if SHARED_PARTS & self._parts:

            def connect(n: int) -> EtcdClient:
                return self._client(endpoints, endpoints[n % len(endpoints)])

            def connect_holder(n: int) -> EtcdClient:
                return self._client(endpoints, endpoints[n % len(endpoints)], rates.renewal_s)

            self._contest = SharedKeyClients(
                self._parts, prefix, connect, connect_holder, recorder, clock, rand, foreign=foreign
            )

        self._rollouts: Rollouts | None = None
        if "deploy" in self._parts:
            if api is None or cluster is None:
                raise ConfigError("the workload deploy needs a local cluster")
            self._rollouts = Rollouts(api, cluster.pods_by_node, recorder, clock, rand)
        self._stateful: StatefulPods | None = None
        if "stateful" in self._parts:
            if api is None or cluster is None:
                raise ConfigError("workload stateful needs a cluster")
            # The pods of this part are programs of this machine and share a file. On other clusters nothing can be
            # observed of them, and the verdict says so.
            if cluster.can(Capability.HOST_PROGRAMS) and not cluster.spec.has_images:
                self._stateful = StatefulPods(api, recorder, clock, rand, len(cluster.spec.nodes))
        self.bystanders: Bystanders | None = None
        if BYSTANDER_PARTS & self._parts:
            if cluster is None or not cluster.can(Capability.HOST_PROGRAMS):
                raise ConfigError("the workloads api and dns need a local cluster: run this on the cluster's machine")
            self.bystanders = Bystanders(self._parts, cluster, recorder, clock, rates.answer_s, target)
        self._plain: PlainClients | None = None
        if "plain" in self._parts:
            if api is None or cluster is None:
                raise ConfigError("the workload plain needs a cluster")
            self._plain = PlainClients(cluster, api, recorder, clock, rates.writes, rates.answer_s)
        machines = require_machines(cluster) if cluster is not None and cluster.can(Capability.POD_NETWORKS) else None
        self.paths: PathClients | None = None
        if PATH_PARTS & self._parts:
            if machines is None:
                raise ConfigError("the workloads paths and kept need test machines")
            self.paths = PathClients(self._parts, machines, recorder, clock, rates.path_timeout_s)
        self.fleet: FleetClients | None = None
        if "fleet" in self._parts:
            if machines is None:
                raise ConfigError("the workload fleet needs test machines")
            self.fleet = FleetClients(machines, recorder, clock, rates.path_timeout_s)
        self.urls = UrlClients(urls, cluster, recorder, clock, rates.path_timeout_s) if "urls" in self._parts else None
        self._objects: ObjectRecorder | None = None
        if "objects" in self._parts:
            if api is None:
                raise ConfigError("the workload objects needs a cluster")
            namespaces = {one.namespace for one in target.workloads}
            self._objects = ObjectRecorder(api, namespaces, recorder, clock, rand, target.facts)
        self._new_pods = None
        if self.urls is not None and api is not None and self._objects and machines is None:
            self._new_pods = partial(request_new_pods, self.urls, api, recorder, clock, rand)
        self.demand: Demand | None = None
        if "demand" in self._parts:
            if api is None:
                raise ConfigError("the workload demand needs a cluster")
            self.demand = Demand(api, recorder, clock, rand, 1.5 * rates.answer_s)

    def _client(self, endpoints: Sequence[str], first: str, attempt_s: float = 1.0) -> EtcdClient:
        client = EtcdClient(
            endpoints,
            first=first,
            foreign=self._foreign,
            credentials=self._credentials,
            timeout_ms=self._timeout_ms,
            attempt_timeout_ms=round(1000 * attempt_s),
        )
        self._clients.append(client)
        return client

    async def start(self) -> None:
        """Start all parts, and the watcher before the first write. Raises ApiError."""
        if self._objects is not None:
            await self._objects.start()
            self._objects.tasks += [asyncio.create_task(self._new_pods())] if self._new_pods else []
        if "watch" in self._parts:
            await self._watcher.begin()
            self._watching = asyncio.create_task(self._watcher.run())
        parts: list[Writer | Reader | ServiceClient] = []
        if "kv" in self._parts:
            parts += [*self._writers, *self._readers]
        if "http" in self._parts:
            parts += self._http
        self._tasks = [asyncio.create_task(part.run(self._stopping)) for part in parts]
        if self._contest is not None:
            self._tasks += await self._contest.start(self._stopping)
        if self._rollouts is not None:
            await self._rollouts.start()
            self._tasks.append(asyncio.create_task(self._rollouts.run(self._stopping)))
        if self._stateful is not None:
            await self._stateful.start()
        if self.bystanders is not None:
            self._tasks += map(asyncio.create_task, await self.bystanders.start(self._stopping))
        if self._plain is not None:
            self._tasks += map(asyncio.create_task, await self._plain.start(self._stopping))
        if self.paths is not None:
            self._tasks += map(asyncio.create_task, await self.paths.start(self._stopping))
        if self.fleet is not None:
            self._tasks += map(asyncio.create_task, self.fleet.clients(self._stopping))
        if self.urls is not None:
            self._tasks += map(asyncio.create_task, await self.urls.start(self._stopping))

    def check(self) -> None:
        """Raise LoadError if a part has ended."""
        for task in self._running():
            if task.done() and not task.cancelled() and not self._stopping.is_set():
                raise LoadError(f"a part of the load failed: {task.exception()!r}") from task.exception()

    async def finish(self) -> None:
        """Stop the load, wait for outstanding operations, and read all data back. Raises ApiError if the data cannot be
        read."""
        self.check()
        self._stopping.set()
        await asyncio.gather(*self._tasks)
        if not only_requests_urls(self._parts):
            await self._read_back()
        if self._contest is not None:
            await self._contest.finish()
        if self._rollouts is not None:
            await self._rollouts.finish()
        if self._stateful is not None:
            await self._stateful.finish()

    async def _read_back(self) -> None:
        revision, rows = await read_prefix(self._clients[0], self._prefix)
        # Events that have not been received by then are missing, and the checks report them.
        if self._watching is not None:
            await self._watcher.reached(max((row.mod_revision for row in rows), default=0), _CATCH_UP_TIMEOUT_S)
        self._recorder.listing(Listing("final", 0, revision, self._recorder.now_ns(), rows))

    async def close(self) -> None:
        """Cancel all running tasks and close the connections."""
        running = [task for task in self._running() if not task.done()]
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)
        if self._rollouts is not None:
            await self._rollouts.close()
        if self._stateful is not None:
            await self._stateful.close()
        if self.bystanders is not None:
            await self.bystanders.close()
        if self._plain is not None:
            await self._plain.close()
        if self.urls is not None:
            self.urls.close()
        if self.demand is not None:
            await self.demand.close()
        await asyncio.gather(*(client.close() for client in self._clients))

    def _running(self) -> list[asyncio.Task[None]]:
        beside = list(self._contest.tasks) if self._contest is not None else []
        beside += self._rollouts.looking if self._rollouts is not None else []
        beside += self._stateful.looking if self._stateful is not None else []
        beside += self._objects.tasks if self._objects is not None else []
        beside += self._plain.tasks if self._plain is not None else []
        beside += self.demand.tasks if self.demand is not None else []
        return [*self._tasks, *beside, *([self._watching] if self._watching is not None else [])]

    async def __aenter__(self) -> Self:
        try:
            await self.start()
        except BaseException:
            with keep_cancellation():
                await self.close()
            raise
        return self

    async def __aexit__(self, _kind: object = None, error: BaseException | None = None, *_: object) -> None:
        with keep_cancellation(error):
            await self.close()


# -- parts that share keys ---------------------------------------------------------------------------------------------
# These parts are transactions, leases and locks, and the watches over their keys. The watches start before the first
# write.


#: Parts of a load that use shared keys.
SHARED_PARTS: Final = frozenset({"txn", "lease", "lock"})
_FIGHTERS: Final = 5
_FIGHTS_PER_S: Final = 14.0
_REGISTERS: Final = 4
_APPENDERS: Final = 3
_APPENDS_PER_S: Final = 4.0
_LEASE_HOLDERS: Final = 4
_LOCK_USERS: Final = 3
_SLOW_S: Final = 0.03
_WATCHES_CATCH_UP_S: Final = 8.0


class _Part(Protocol):
    async def run(self, stopping: asyncio.Event) -> None: ...


def shared_prefix(prefix: str) -> str:
    """Return the prefix of the shared keys, which differs from that of the keys that are written once."""
    return f"{prefix.rstrip('/')}-shared/"


class SharedKeyClients:
    """All clients of the shared keys. ``connect`` creates the n-th client; each client starts with another replica.
    ``connect_holder`` does the same for clients that renew leases."""

    def __init__(
        self,
        parts: Collection[str],
        prefix: str,
        connect: Callable[[int], EtcdClient],
        connect_holder: Callable[[int], EtcdClient],
        recorder: Recorder,
        clock: Clock,
        rand: Rand,
        *,
        foreign: bool,
    ) -> None:
        self._prefix = shared_prefix(prefix)
        self._recorder = recorder
        self._newest = newest = NewestRevisions()
        self._first = connect(0)
        self._parts: list[_Part] = []
        base = self._prefix
        if "txn" in parts:
            self._parts += [
                RegisterClient(n, base, _REGISTERS, connect(n), newest, recorder, Pace(_FIGHTS_PER_S, clock), rand)
                for n in range(1, _FIGHTERS + 1)
            ]
            lists = Lists(base)
            self._parts += [
                ListAppender(n, lists, connect(n), newest, recorder, Pace(_APPENDS_PER_S, clock), rand)
                for n in range(1, _APPENDERS + 1)
            ]
        if "lease" in parts:
            self._parts += [
                LeaseHolder(n, base, connect_holder(n), newest, recorder, clock, rand)
                for n in range(1, _LEASE_HOLDERS + 1)
            ]
        if "lock" in parts:
            self._parts += [
                LockUser(n, base, connect_holder(n), newest, recorder, clock, rand) for n in range(1, _LOCK_USERS + 1)
            ]
            queue = f"{prefix.rstrip('/')}-queue"  # the server writes these keys, so the log of shared keys lacks them
            self._parts += [
                LockWaiter(n, queue, connect_holder(n), recorder, clock, rand) for n in range(1, _LOCK_USERS + 1)
            ]
        # etcd 3.4 also sends progress responses for watches that are not up to date, so requesting them from etcd would
        # prove nothing about our store.
        kinds = [
            WatchKind("all", base, prev_kv=True, progress=not foreign),
            WatchKind("slow", base, slow_s=_SLOW_S),
            WatchKind("one", f"{base}hot/0", single=True, prev_kv=True),
        ]
        self._progress = not foreign
        self._followers = [LongWatch(kind, connect(n), recorder, clock) for n, kind in enumerate(kinds)]
        self._brief = ShortWatches(base, connect(1), newest, recorder, clock)
        self._compactor = Compactor(connect(2), newest, recorder, clock)
        self._beside: list[asyncio.Task[None]] = []

    async def start(self, stopping: asyncio.Event) -> list[asyncio.Task[None]]:
        """Start the watches, and then the other parts. Return the tasks that end when ``stopping`` is set. Raises
        ApiError."""
        revision, _ = await read_prefix(self._first, self._prefix)
        self._beside = [asyncio.create_task(follower.run(revision + 1)) for follower in self._followers]
        self._beside += [asyncio.create_task(self._brief.run()), asyncio.create_task(self._compactor.run())]
        return [asyncio.create_task(part.run(stopping)) for part in self._parts]

    @property
    def tasks(self) -> list[asyncio.Task[None]]:
        """Tasks that end only when they are cancelled."""
        return self._beside

    async def finish(self) -> None:
        """Read the data back after all parts have stopped, and wait until the watches have caught up. Raises
        ApiError."""
        for follower in self._followers:
            follower.hurry()
        revision, rows = await read_prefix(self._first, self._prefix)
        # Events that have not been received by then are missing, and the checks report them. Progress responses tell
        # the first watch how far it is complete. The last change may be a deletion, which is in no row, so the slow
        # watch is compared with the last change that the first watch has received.
        first, slow = self._followers[:2]
        newest = max((row.mod_revision for row in rows), default=0)
        await first.reached(revision if self._progress else newest, _WATCHES_CATCH_UP_S)
        await slow.reached(first.changed, _WATCHES_CATCH_UP_S)
        self._recorder.listing(Listing("shared", 0, revision, self._recorder.now_ns(), rows))


# -- stalls of the load itself -----------------------------------------------------------------------------------------
# While its process is stalled, the load cannot see any answer. Such stalls are recorded, and the verdict decides what
# they mean for a gap.


_BEAT_S: Final = 0.01
#: A process that shares two processor cores with a cluster is always a few milliseconds late.
_LATE_S: Final = 0.03


class StallDetector:
    """Detects stalls of the event loop in which the load runs. Use it as a context manager around the load."""

    def __init__(self, recorder: Recorder, clock: Clock) -> None:
        self._recorder = recorder
        self._clock = clock
        self._task: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        self._task = asyncio.create_task(self._beat())
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        assert self._task is not None
        self._task.cancel()
        (ended,) = await asyncio.gather(self._task, return_exceptions=True)
        # The task normally ends by cancellation. Any other exception is a bug, and is raised unless another exception
        # is already being handled.
        if isinstance(ended, Exception) and exc_info[0] is None:
            raise ended

    async def _beat(self) -> None:
        while True:
            due_ns = self._recorder.now_ns() + int(_BEAT_S * 1e9)
            await self._clock.sleep(_BEAT_S)
            now_ns = self._recorder.now_ns()
            if now_ns - due_ns > _LATE_S * 1e9:
                self._recorder.stalled(Stalled(due_ns, now_ns))
