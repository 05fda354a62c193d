"""Our store, API, controllers and scheduler in one process and in virtual time. Raft commits at once."""

from __future__ import annotations

import asyncio
import contextvars
import json
import operator
import os
import random
from unittest.mock import patch

from controlplane.api.codec import decode, to_dict
from controlplane.api.server import ApiServer
from controlplane.base.clock import run_until_first
from controlplane.base.rand import SeededRand
from controlplane.client.fenced import LEADER_KEY
from controlplane.client.shared import SharedInformers
from controlplane.client.typed import TypedClient
from controlplane.etcd.kv import LocalKV
from controlplane.kube.errors import ApiError
from controlplane.kube.kinds import unwrap_any, wrap
from controlplane.manager import leases
from controlplane.manager.workers import Workers
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.qd.local_cluster.spec import STORE_VARIABLE
from controlplane.store.store import Store
from tests.controller_diff.faults import FaultyCalls
from tests.controller_diff.player import KINDS, WATCHED, Player, priority_classes
from tests.controller_diff.rules import Rules
from tests.fakes.etcd_connection import as_on_etcd
from tests.fakes.raft import FakeRaft
from tests.sim.logs import no_logged_traceback
from tests.sim.loop import SimLoop
from tests.sim.scheduler import NodeClock, Scheduler
from tests.sim.violation import ViolationError

_TASKS_OF_TERM = contextvars.ContextVar("tasks of the term", default=None)
_MANAGER_PACKAGES = ("controllers", "scheduler", "client", "manager")
#: Faults end this long after each step, so that the cluster can settle.
_FAULTY_S = 3.0
#: Renewals of Leases would take a third of the processor time.
_RARE_RENEWALS = dict.fromkeys(leases._TIMES_S, (600, 300.0, 300.0))


class _Loop(SimLoop):
    def create_task(self, coro, **options):
        task = super().create_task(coro, **options)
        if (tasks := _TASKS_OF_TERM.get()) is not None:
            tasks.add(task)
            task.add_done_callback(tasks.discard)
        return task


class WatchedKinds:
    def all(self):
        return [KINDS[kind] for kind in WATCHED]

    def follow(self, _changed):
        pass

    async def refresh(self):
        pass


class ControlPlane:
    """With ``seed`` 0, requests take no time."""

    def __init__(self, clock, seed):
        self.clock, self.chance, self._rand = clock, random.Random(seed), SeededRand(seed)
        self.seed, self.store = seed, Store()
        self.kv = LocalKV(FakeRaft(self.store), self.store, clock=clock, rand=self._rand, progress_every_s=600)
        if os.environ.get(STORE_VARIABLE) == "etcd":
            self.kv, self._mirroring = as_on_etcd(self.kv, clock, self._rand)
        self.api = ApiServer(self.kv, clock=clock, rand=self._rand, disabled_plugins=("TaintNodesByCondition",))
        self.calls = FaultyCalls(self.api, self.chance, seed and self.chance.choice([0, 0.01, 0.1]), self.depose)
        self._is_deposed = asyncio.Event()

    async def create(self, manifest):
        obj = decode(manifest, self.api.served_kinds.of_manifest).message
        await self.api.create(api_pb2.CreateRequest(object=wrap(obj)))

    async def write_leader(self):
        put = etcd.RequestOp(request_put=etcd.PutRequest(key=LEADER_KEY, value=b"r1"))
        written = await self.kv.txn(etcd.TxnRequest(success=[put]))
        return api_pb2.Fence(key=LEADER_KEY, mod_revision=written.header.revision)

    async def depose(self):
        """The manager learns of it at once, or else from its next write or a second later."""
        await self.write_leader()
        asyncio.get_running_loop().call_later(self.chance.choice([0, 0, 1]), self._is_deposed.set)
        await asyncio.sleep(0.001)

    def _new_manager(self):
        client = TypedClient(self.calls, rand=self._rand)
        caches = SharedInformers(client, clock=self.clock, rand=self._rand)
        workers = Workers(
            client, caches, WatchedKinds(), events=self, usage=None, read_extension=None, agents=None, cluster_id=str,
            authorities=bytes, leading=bool, name="r1", clock=self.clock, rand=self._rand,
        )  # fmt: skip
        return workers, caches

    def event(self, *_):
        """Events are not compared."""

    async def manage(self, replaced=0.3):
        """Run one term after another. A share of them gets a new manager, and the others reuse the last one."""
        self.workers, self.caches = self._new_manager()
        while True:
            self._is_deposed, tasks = asyncio.Event(), set()
            term = asyncio.create_task(self._run_term(await self.write_leader(), tasks))
            await run_until_first(asyncio.wait([term]), self._is_deposed.wait())
            term.cancel()
            await asyncio.sleep(0.5)
            codes = (task.get_coro().cr_code for task in tasks)
            left = {
                one.co_qualname
                for one in codes
                if any(f"controlplane/{name}/" in one.co_filename for name in _MANAGER_PACKAGES)
            }
            if left or not term.done():
                raise ViolationError(f"tasks have outlived their term: {', '.join(sorted(left))}")
            if not term.cancelled():
                term.result()
            if self.chance.random() < replaced:
                self.workers, self.caches = self._new_manager()

    async def _run_term(self, fence, tasks):
        """As in a manager process, the caches catch up first."""
        _TASKS_OF_TERM.set(tasks)
        with self.calls.reliable():
            await asyncio.gather(*(informer.relist() for _, informer in self.caches.all()))
        await run_until_first(self.workers.run_term(fence), self.caches.run(), self.workers.run())


class SimulatedPlayer(Player):
    patience_s = 100.0  # a lost write counts as pending for 30 s

    def __init__(self, plane, namespace="history00000", fault_rate=0.0, pause_s=0.0):
        self._plane, self._fault_rate, self._pause_s = plane, fault_rate, pause_s
        super().__init__(namespace)
        self._rules = Rules(self.mirror)

    @property
    def quiet_s(self):
        """A DaemonSet or a StatefulSet may wait for 10 s before it replaces a pod."""
        return (
            11.0 if self.step.get("pod") in ("fail", "force", "succeed") else 2.5 + _FAULTY_S * bool(self._fault_rate)
        )

    def node_name(self, number):
        """Names break ties, so odd seeds shuffle them."""
        seed = self._plane.seed
        return super().node_name(random.Random(seed).sample(range(5), 5)[number] if seed % 2 else number)

    def now_s(self):
        return self._plane.clock.wall_ms() / 1000

    async def watch(self):
        await run_until_first(*map(self._watch, WATCHED))

    async def _watch(self, kind):
        async with self._plane.api.watch(api_pb2.WatchRequest(resource=KINDS[kind].resource)) as events:
            async for event in events:
                if not event.HasField("object"):
                    continue
                held = unwrap_any(event.object)
                held.metadata.ClearField("managedFields")
                obj, is_deleted = to_dict(held), event.type == event.DELETED
                self._rules.check(obj, is_deleted, self.step)
                self.observe(obj, is_deleted)

    async def send(self, verb, kind, name, body):
        await asyncio.sleep(self._pause_s * self._plane.chance.randint(0, 1))
        self._plane.calls.inject(self._fault_rate if self.step else 0.0, _FAULTY_S)
        try:
            await self._request(verb, KINDS[kind], name, body)
        except ApiError as error:
            return error.reason or "InternalError"
        return ""

    def _request(self, verb, info, name, body):
        api, namespace = self._plane.api, self.mirror.namespace * info.namespaced
        where = {"resource": info.resource, "namespace": namespace, "name": name}
        if verb == "create":
            return self._plane.create(body | {"metadata": body["metadata"] | {"namespace": namespace}})
        if verb == "evict":
            return api.evict(api_pb2.EvictRequest(namespace=namespace, name=name))
        if verb == "delete":
            where |= {"propagation_policy": body.get("propagationPolicy"), **body.get("preconditions", {})}
            return api.delete(api_pb2.DeleteRequest(**where, grace_period_seconds=body.get("gracePeriodSeconds")))
        where |= {"type": api_pb2.PatchRequest.MERGE, "subresource": "status" * (verb == "status")}
        return api.patch(api_pb2.PatchRequest(**where, patch=json.dumps(body).encode()))


def in_virtual_time(main, seed=0, renews_rarely=True):
    """Return the result of the coroutine function ``main``, which gets a control plane without a manager."""

    async def start():
        plane = ControlPlane(loop.clock, seed)
        await plane.api.bootstrap(defaults=False)
        for one in priority_classes():
            await plane.create(one)
        return await main(plane)

    scheduler = Scheduler(seed)
    loop = _Loop(scheduler, NodeClock(scheduler, 1000.0, 1.0), "r1")
    task = loop.create_task(start())
    try:
        with no_logged_traceback(), patch.dict(leases._TIMES_S, _RARE_RENEWALS if renews_rarely else {}):
            while not task.done():
                scheduler.run_until(scheduler.now + 1)
        return task.result()
    finally:
        for _ in range(3):  # a task that has lost one cancellation gets another
            for left in asyncio.all_tasks(loop):
                left.cancel()
            scheduler.run_until(scheduler.now + 1)


def play(history, expected=(), seed=0, agree=operator.eq, fault_rate=0.0, faults=None):
    """See :meth:`Player.play`. The seed chooses delays, and the faults, which are added to the Counter ``faults``.

    Raises:
        ViolationError: a rule is broken.
    """

    async def main(plane):
        player = SimulatedPlayer(plane, fault_rate=fault_rate, pause_s=seed and plane.chance.choice([0, 0.03, 0.5]))
        states = []

        async def steps():
            states.extend(await player.play(history, expected, agree))

        await run_until_first(steps(), player.watch(), plane.manage())
        if faults is not None:
            faults.update(plane.calls.faults)
        return states

    return in_virtual_time(main, seed)
