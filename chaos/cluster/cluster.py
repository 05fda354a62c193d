"""The test cluster that faults and probes get: its processes, the connections to it, and its current faults.

It needs only the cluster's folder to open. That also works while the cluster does not serve, because ``qd chaos heal``
must work then.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, ClassVar, Final, TypeVar

from chaos.cluster.driver import ClusterDriver, ProcessControl
from chaos.cluster.links import Links
from chaos.cluster.local import require_local
from chaos.cluster.managers import appointment
from chaos.cluster.observe import DeploymentPods, PodView, ReplicaConnections
from chaos.cluster.selectors import ObservedCluster
from chaos.cluster.target import DEFAULT_TARGET, Target
from chaos.cluster.undo import UndoList
from chaos.cluster.workloads import TargetPods, pods_wanted, read_workload
from controlplane.base.clock import Clock, SystemClock
from controlplane.base.errors import Code, StatusError
from controlplane.base.event_loop.cancellation import shielded
from controlplane.base.rand import Rand, SystemRand
from controlplane.client import ApiClient, EtcdClient, GrpcClient
from controlplane.qd.local_cluster.cluster import LocalCluster

__all__ = ["NAMESPACE", "WORKLOAD", "TestCluster", "await_to_end", "run_in_thread"]

T = TypeVar("T")

NAMESPACE: Final = "default"
#: Name of the Deployment and the Service of the default target.
WORKLOAD: Final = "web"
_PATIENCE_S: Final = 30.0
_ASK_AGAIN_S: Final = 0.2
_LOOK_S: Final = 0.5
_NO_ANSWER: Final = frozenset({Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.CANCELLED})


@dataclass(slots=True)
class TestCluster:
    """Access to one test cluster.

    ``driver`` operates the cluster. ``links`` can break the network links; it is None unless the processes are in
    network namespaces or behind a relay.
    """

    #: Without this, pytest would collect the class as a test because of its name.
    __test__: ClassVar[bool] = False

    driver: ClusterDriver
    client: ApiClient
    kv: EtcdClient
    replicas: ReplicaConnections
    pods: PodView
    links: Links | None
    clock: Clock
    rand: Rand
    say: Callable[[str], None]
    undo: UndoList
    seen: ObservedCluster
    #: The snapshot from which a lost control plane is restored.
    snapshot: Path | None = None
    snapshot_revision: int = 0
    #: The revisions of a restore that a fault or its undo step has made, until the trial has marked it.
    restored: Mapping[str, int] | None = None
    target: Target = DEFAULT_TARGET
    #: The value of the label ``app`` that chooses the observed pods instead of ``target``, or an empty string.
    app: str = ""

    @property
    def key_root(self) -> bytes:
        """The prefix for the keys of an experiment that ``kv`` accepts."""
        return self.driver.key_root

    @property
    def processes(self) -> ProcessControl:
        """The means to break single replicas and agents. Raises ImpossibleError on test machines."""
        return self.driver.process_control()

    @property
    def local(self) -> LocalCluster:
        """The local cluster, for the faults that other drivers refuse. Raises ImpossibleError for these drivers."""
        return require_local(self.driver)

    @classmethod
    @asynccontextmanager
    async def open(
        cls,
        driver: ClusterDriver,
        *,
        say: Callable[[str], None],
        clock: Clock | None = None,
        rand: Rand | None = None,
        app: str = "",
        broken: bool = False,
        target: Target = DEFAULT_TARGET,
    ) -> AsyncIterator[TestCluster]:
        """Open the test cluster.

        Args:
            app: observe the pods of ``default`` whose label ``app`` has this value, instead of the target's pods.
            broken: do not wait for the cluster to answer.
        """
        clock, rand = clock or SystemClock(), rand or SystemRand()
        spec = driver.spec
        credentials = driver.credentials()
        async with (
            GrpcClient(spec.endpoints, credentials=credentials) as client,
            EtcdClient(spec.kv_endpoints, foreign=bool(spec.store), credentials=credentials) as kv,
            ReplicaConnections({r.name: r.client for r in spec.replicas}, clock, credentials) as replicas,
            DeploymentPods(
                client, namespace=NAMESPACE, label_selector=f"app={app}", clock=clock, rand=rand, wait=not broken
            )
            if app
            else TargetPods(client, target.workloads, clock=clock, rand=rand, wait=not broken) as pods,
        ):
            yield cls(
                driver=driver, client=client, kv=kv, replicas=replicas, pods=pods,
                links=driver.links(), clock=clock, rand=rand, say=say, undo=UndoList(driver.root / "chaos"),
                seen=ObservedCluster(tuple(r.name for r in spec.replicas), tuple(n.name for n in spec.nodes)),
                target=target, app=app,
            )  # fmt: skip

    async def look(self) -> ObservedCluster:
        """Observe the cluster again: the leader, the replicas that answer, and the pods. The result is also stored in
        ``seen``."""
        answers = await self.replicas.statuses()
        for name in self.replicas.names:
            # A replica is asked twice before it counts as down, because this machine may be busy. The port of a dead
            # replica refuses connections at once.
            if name not in answers and (answer := await self.replicas.status(name)) is not None:
                answers[name] = answer
        leader, term = self.replicas.leader_among(answers)
        spec = self.driver.spec
        names = tuple(r.name for r in spec.replicas)
        # Each active fault declares which replicas it takes out of service, and which links are cut or may be cut at
        # any moment.
        in_force = [entry.injection.args for entry in self.undo.entries]
        down = {name for args in in_force for name in args.get("down", ())}
        silent = {name for name in names if name not in answers}
        ids = {member.name: member.id for answer in answers.values() for member in answer.members if member.name}
        holders = await run_in_thread(self.driver.holders) if self.driver.address else []
        self.seen = ObservedCluster(
            replicas=names,
            nodes=tuple(n.name for n in spec.nodes),
            leader=leader,
            term=term,
            manager=await self._appointed(),
            holders=tuple(name for name in holders if name in names),
            victims=(*sorted(down), *(name for entry in self.undo.entries for name in entry.injection.victims)),
            down=frozenset((down | silent) & set(names)),
            pods=tuple(self.pods.views()),
            wanted=self.seen.wanted,
            wanted_of=self.seen.wanted_of,
            member_ids={**self.seen.member_ids, **ids},
            store=tuple(member.name for member in spec.store),
            store_down=frozenset(down & {member.name for member in spec.store}),
            cut=frozenset(frozenset(link) for args in in_force if args.get("cuts") for link in args["links"]),
        )
        return self.seen

    async def _appointed(self) -> str | None:
        """Return the replica whose manager is appointed. If no replica answers, return the last known one."""
        try:
            async with asyncio.timeout(_LOOK_S):
                found = await appointment(self.kv, serializable=True)
        except TimeoutError, StatusError:
            return self.seen.manager
        return found.replica if found is not None else None

    async def read_wanted(self) -> dict[str, int]:
        """Return how many pods each workload of the target requests now. Raises ApiError."""
        return {
            str(name): self.target.counts.get(name) or pods_wanted(await read_workload(self.client, name))
            for name in self.target.workloads
        }

    async def count_wanted(self) -> int:
        """Return how many pods the target requests, and store the numbers in ``seen``. Raises ApiError."""
        wanted = await self.read_wanted()
        self.seen = replace(self.seen, wanted=sum(wanted.values()), wanted_of=wanted)
        return self.seen.wanted

    async def patiently(self, call: Callable[[], Awaitable[T]], *, timeout_s: float = _PATIENCE_S) -> T:
        """Repeat a call until the cluster answers, for work that must be done even if the cluster does not serve yet.
        Raises StatusError: the cluster's answer, or a timeout."""
        deadline_s = self.clock.monotonic() + timeout_s
        while True:
            try:
                return await call()
            except StatusError as error:
                if error.code not in _NO_ANSWER or self.clock.monotonic() > deadline_s:
                    raise
                await self.clock.sleep(_ASK_AGAIN_S)


async def run_in_thread[**P, T](function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Run a function in a thread, and wait for its end even if the caller is cancelled. Otherwise a fault could be
    undone while it is still being injected. The event loop stays free for the load."""
    work = asyncio.create_task(asyncio.to_thread(function, *args, **kwargs))
    try:
        return await shielded(work)
    except asyncio.CancelledError:
        while not work.done():  # a thread cannot be cancelled, so this waits even if the caller is cancelled again
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.wait([work])
        raise


async def await_to_end[T](work: Coroutine[Any, Any, T]) -> T:
    """Await ``work`` to its end even if the caller is cancelled once, before or meanwhile. If the caller is cancelled
    twice, the work is cancelled or not started.

    Raises:
        asyncio.CancelledError: the caller was cancelled; the work has ended.
    """
    me = asyncio.current_task()
    if me is not None and me.cancelling() > 1:
        work.close()
        raise asyncio.CancelledError
    task = asyncio.create_task(work)
    try:
        return await shielded(task)
    except asyncio.CancelledError as cancelled:
        try:
            if me is None or me.cancelling() == 1:
                await asyncio.wait([task])
        finally:
            if not task.done():
                task.cancel()
                await asyncio.wait([task])
        if not task.cancelled() and task.exception() is not None:
            raise cancelled from task.exception()
        raise
