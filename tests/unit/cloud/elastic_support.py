"""A cluster in virtual time: the real API, controllers and scheduler, with a fake cloud and fake agents."""

from __future__ import annotations

import asyncio
import random
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from unittest.mock import patch

from controlplane.base.errors import Code, ConfigError
from controlplane.base.rand import SeededRand
from controlplane.client.interface import ApiError, UnavailableError
from controlplane.client.shared import SharedInformers
from controlplane.cloud.leader import CloudOfLeader
from controlplane.cloud.provider import CloudError, CloudProvider, Instance, NodeGroup
from controlplane.kube.objects import pod_is_ready
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.k8s.apps_v1_pb2 import Deployment
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.sim.volumes.clock import VirtualLoop
from tests.unit.api.support import Cluster
from tests.unit.cloud.scaling_support import node
from tests.unit.controllers.real_api_support import Replica, web
from tests.waiting import eventually

_FENCE_KEY = b"/quarterdeck/test-leader"
QUICK = NodeGroup("g", (), 1, 5, 1, 1, 5, 5, 0.5, 30, 20)


class Cloud(CloudProvider):
    """A provider with the interface of release 0.5.0. Its state is in the site."""

    name = "fake"

    def __init__(self, site):
        super().__init__()
        self._site = site
        if site.problem and site.checks_settings:
            raise ConfigError(site.problem)

    async def instance(self, node):
        return Instance(f"fake://{node.metadata.name}") if node.metadata.name in self._site.machines else None

    @property
    def node_groups(self):
        return self

    async def list(self):
        if self._site.problem:
            raise self._site.error_class(self._site.problem)
        return [replace(self._site.group, nodes=tuple(self._site.machines))] if self._site.group else []

    async def grow(self, group):
        await self._site.add_machine()

    async def remove(self, group, node):
        await self._site.remove_machine(node.metadata.name)


class FaultyClient:
    """The client of one leader. Its watches lag, and its writes fail before or after they take effect."""

    def __init__(self, site):
        self._site = site

    def __getattr__(self, verb):
        site, call = self._site, getattr(self._site.client, verb)
        if verb == "list":
            return self._list
        if verb not in ("create", "update", "evict"):
            return call

        async def write(*args, **options):
            chance = site.random.random()
            result = await call(*args, **options) if chance >= site.failure_rate / 2 else None
            if chance < site.failure_rate:
                raise UnavailableError(Code.UNAVAILABLE, "injected", unknown_outcome=True)
            return result

        return write

    async def _list(self, kind, **options):
        if kind in self._site.forbidden:
            raise ApiError(Code.PERMISSION_DENIED, "forbidden")
        return await self._site.client.list(kind, **options)

    @asynccontextmanager
    async def watch(self, kind, **options):
        async def late(events):
            async for event in events:
                if (wait_s := self._site.frozen_until_s.get(kind, 0) - self._site.clock.monotonic()) > 0:
                    await asyncio.sleep(wait_s)
                yield event

        async with self._site.client.watch(kind, **options) as events:
            yield late(events)


class Site:
    """``frozen_until_s`` stops the leaders' caches of some kinds, and they cannot list those in ``forbidden``.
    ``boot_s`` is None if machines never come. With ``checks_settings``, a problem prevents creating the provider."""

    def __init__(self, replica, seed):
        self.replica, self.client, self.clock, self.events = replica, replica.client, replica.clock, replica.events
        self.random, self.failure_rate, self.frozen_until_s = random.Random(seed), 0.0, {}
        self.group, self.problem, self.boot_s = QUICK, "", 2.0
        self.error_class, self.checks_settings, self.forbidden = CloudError, False, set()
        self.machines, self.added, self.removed = [], [], []
        self.fewest_ready = 0
        self._tasks, self._leaders = [], []

    def spawn(self, work):
        self._tasks.append(asyncio.create_task(work))
        return self._tasks[-1]

    async def elect(self):
        """Start a new leader. The last one does not notice that, and keeps working."""
        client = FaultyClient(self)
        caches = SharedInformers(client, clock=self.clock, rand=SeededRand(1))
        leader = CloudOfLeader(lambda: Cloud(self), client, caches, events=self.events, clock=self.clock)
        self._leaders.append((leader, self.spawn(caches.run())))
        put = etcd.RequestOp(request_put=etcd.PutRequest(key=_FENCE_KEY))
        written = await self.replica.cluster.kv.txn(etcd.TxnRequest(success=[put]))
        await leader.lead(api_pb2.Fence(key=_FENCE_KEY, mod_revision=written.header.revision))
        await self.stop_leaders(keep=2)

    async def stop_leaders(self, keep):
        while len(self._leaders) > keep:
            leader, following = self._leaders.pop(0)
            await leader.stop_leading()
            following.cancel()

    async def add_machine(self):
        name = f"m{len(self.added) + 1}"
        self.machines.append(name)
        self.added.append((name, self.clock.monotonic()))
        if self.boot_s is not None:
            self.spawn(self._boot(name, self.boot_s))

    async def _boot(self, name, delay_s):
        await asyncio.sleep(delay_s)
        wanted = node(name)
        wanted.metadata.uid = ""
        await self.client.create(wanted)

    async def remove_machine(self, name):
        self.machines.remove(name)
        self.removed.append(name)
        with suppress(ApiError):
            await self.client.delete(Node, name)

    async def run_agents(self):
        """Start and end each pod within half a second."""
        pods = self.replica.caches.of(Pod)
        while True:
            await asyncio.sleep(0.5)
            self.fewest_ready = min(self.fewest_ready, self.ready())
            for cached in pods.list():
                meta = cached.metadata
                with suppress(ApiError):
                    if meta.HasField("deletionTimestamp"):
                        await self.client.delete(Pod, meta.name, namespace=meta.namespace, grace_period_s=0)
                    elif cached.spec.nodeName and cached.status.phase != "Running":
                        started = Pod(metadata=meta, spec=cached.spec, status=cached.status)
                        started.status.phase = "Running"
                        started.status.conditions.add(type="Ready", status="True")
                        await self.client.update_status(started)

    def ready(self):
        pods = self.replica.caches.of(Pod).list()
        return sum(pod_is_ready(pod) and not pod.metadata.HasField("deletionTimestamp") for pod in pods)

    def nodes(self):
        return self.replica.caches.of(Node).list()

    async def scale(self, replicas, cpu="1", name="web"):
        wanted = web("default")
        wanted.metadata.name, wanted.spec.replicas = name, replicas
        wanted.spec.selector.matchLabels["app"] = wanted.spec.template.metadata.labels["app"] = name
        wanted.spec.template.spec.containers[0].resources.requests["cpu"].string = cpu
        if self.replica.caches.of(Deployment).get(name, "default") is None:
            await self.client.create(wanted)
        else:
            await self.client.patch(Deployment, name, {"spec": {"replicas": replicas}}, namespace="default")

    async def until(self, condition, seconds):
        await eventually(condition, timeout_s=seconds, period_s=0.25)

    async def stop(self):
        await self.stop_leaders(keep=0)
        await self.replica.stop()
        for task in self._tasks:
            if task.done() and not task.cancelled():
                task.result()
            task.cancel()


def play(story, *, machines=1, seed=0, site_class=Site):
    """Run a coroutine function with a site that has these machines and a leader."""

    async def run():
        with patch("tests.unit.api.support.ManualClock", asyncio.get_running_loop):
            site = site_class(Replica(await Cluster().start()), seed)
        try:
            await site.replica.lead()
            for _ in range(machines):
                await site.add_machine()
            site.spawn(site.run_agents())
            await site.until(lambda: len(site.nodes()) == machines, 5)
            await site.elect()
            await story(site)
        finally:
            await site.stop()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(run())
