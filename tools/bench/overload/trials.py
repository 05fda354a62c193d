"""Fills a cluster, limits its processor time, applies triggers, and measures the time until it is calm.

A cluster is **calm** from the moment at which a new pod has become ready in time, if all nodes are healthy and no
:class:`Trouble` follows for :data:`_QUIET_S`. That pod needs a write, a controller, the scheduler and a node's status.

A trigger ends when the work that it demands is done, because that work takes longer under a smaller quota in any
system. Elections, marked nodes and lost pods count from its beginning.
"""

from __future__ import annotations

import asyncio
import signal
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from itertools import count
from typing import Any, Final

from chaos.cluster.cluster import run_in_thread
from chaos.flood.kube import KubeClient, kube_client
from tools.bench import agents
from tools.bench.apiserver import working
from tools.bench.observer import deployments
from tools.bench.overload.planes import LimitedPlane
from tools.bench.overload.quotas import CORES_MIN
from tools.bench.overload.troubles import Troubles
from tools.bench.overload.verdict import OverloadTrial, Trigger, Trouble, listed

__all__ = ["NoVerdictError", "OverloadExperiment", "OverloadPlan", "experiment"]

#: The quota is the first of these multiples of the use at rest under which the cluster is stable.
_FACTORS: Final = (1, 1.5, 2, 3, 5, 8)
_REST_S: Final = 15.0
_STABLE_S: Final = 20.0
_QUIET_S: Final = 10.0
_NEW_POD_S: Final = 10.0
#: The time limit for the work between trials, which has no quota.
_PREPARATION_S: Final = 600.0
#: A killed machine stays down for this time.
_DOWN_S: Final = 3.0
_SQUEEZE_S: Final = 30.0
_SQUEEZE_SHARE: Final = 1 / 3
#: The pause between the observer's requests.
_POLL_S: Final = 1.0
#: The namespaces of the pods that must stay, of those that a trigger replaces or deletes, and of the new pods.
_STEADY: Final = "steady"
_CHANGING: Final = "changing"
_PROBES: Final = "default"
_NAMESPACES: Final = "/api/v1/namespaces"
_APPS: Final = "/apis/apps/v1/namespaces"


class NoVerdictError(Exception):
    """The cluster was not stable before a trigger, so a trial would say nothing about the trigger."""


@dataclass(frozen=True, slots=True)
class OverloadPlan:
    """The sizes of a run.

    Attributes:
        changed_pods: how many of the pods a rollout replaces, and a delete removes.
        cores: the quota of each machine, or None to search for the lowest stable one.
        timeout_s: the time limit of a trial, from the beginning of its trigger.
    """

    nodes: int = 100
    pods: int = 1_000
    changed_pods: int = 300
    cores: float | None = None
    timeout_s: float = 600.0


class OverloadExperiment:
    """The trials on one cluster. Call :meth:`prepare` first.

    Attributes:
        rest_cores: the share of a core that the busiest machine uses at rest, without a quota.
        cores: the quota of each machine.
    """

    def __init__(self, plane: LimitedPlane, plan: OverloadPlan, client: KubeClient, say: Callable[[str], None]) -> None:
        self.rest_cores = 0.0
        self.cores = 0.0
        self._plane = plane
        self._store = plane.front.peer
        self._plan = plan
        self._client = client
        self._say = say
        self._troubles = Troubles(map(self._store.cluster.processes.log_path, [*plane.processes, agents.PROCESS]))
        self._numbers = count()
        #: The processes that a trigger has killed, and not started again yet.
        self._killed: Sequence[str] = ()
        #: Whether the cluster is known to be complete and stable under its quota.
        self._is_stable = False

    async def prepare(self) -> None:
        """Fill the cluster, and choose its quota. Raises NoVerdictError."""
        await self._restore()
        self.rest_cores = await self._use_at_rest()
        self._say(f"{self._plan.pods:,} pods are ready; at rest, the busiest machine uses {self.rest_cores:.3f} cores")
        searched = [max(CORES_MIN, factor * self.rest_cores) for factor in _FACTORS]
        await self._find_stable([self._plan.cores] if self._plan.cores else searched)

    async def trial(self, trigger: Trigger) -> OverloadTrial:
        """Apply a trigger, and wait until the cluster is calm. Raises NoVerdictError."""
        if not self._is_stable:
            await self._restore()
            await self._find_stable([self.cores] * 3)
        self._plane.limit(None)
        leader = await self._store.leader()
        pods = await self._pod_ids(trigger)
        self._plane.limit(self.cores)
        before = self._troubles.so_far()
        self._say(f"{trigger} begins; the leader is {leader}")
        began_s = time.monotonic()
        lasted_s = None
        calm_s = None
        with suppress(TimeoutError):
            async with asyncio.timeout(self._plan.timeout_s):
                await self._apply(trigger, leader)
                lasted_s = time.monotonic() - began_s
                calm_s = await self._until_calm() - began_s - lasted_s
        troubles = self._troubles.so_far() - before
        self._killed = ()
        self._plane.limit(None)
        troubles[Trouble.LOST_POD] = len(pods - await self._pod_ids(trigger))
        self._is_stable = calm_s is not None and trigger != Trigger.DELETE
        return OverloadTrial(trigger, lasted_s, calm_s, troubles)

    # -- tasks in the background ---------------------------------------------------------------------------------

    async def follow_nodes(self) -> None:
        async for event, node in self._client.watch("/api/v1/nodes"):
            self._troubles.node_changed(event, node)

    async def supervise(self) -> None:
        """Start programs again that have ended by themselves, as Kubernetes' do when they lose their lease."""
        while True:
            await asyncio.sleep(_POLL_S)
            self._store.cluster.check_alive([agents.PROCESS])
            for name in self._plane.processes:
                if name not in self._killed and self._store.pid(name) is None:
                    self._troubles.add(Trouble.EXIT)
                    await run_in_thread(self._store.launch, name)

    # -- between trials ------------------------------------------------------------------------------------------

    async def _restore(self) -> None:
        """Remove the quota, create the missing applications, and wait until the cluster is complete and calm."""
        plan = self._plan
        self._plane.limit(None)
        try:
            async with asyncio.timeout(_PREPARATION_S):
                while len(self._troubles.healthy_nodes) < plan.nodes:
                    await asyncio.sleep(_POLL_S)
                await self._client.request("DELETE", f"{_APPS}/{_PROBES}/replicasets")
                await self._fill(_STEADY, plan.pods - plan.changed_pods)
                await self._fill(_CHANGING, plan.changed_pods)
                await self._until_calm()
        except TimeoutError:
            raise NoVerdictError(f"the cluster is not calm after {_PREPARATION_S:g} s without a quota") from None

    async def _fill(self, namespace: str, pods: int) -> None:
        found = await self._poll(_named(namespace), lambda items: all(map(_is_active, items)))
        if not found:
            await self._client.request("POST", _NAMESPACES, {"metadata": {"name": namespace}})
            await working(self._plane.front, namespace)
            for deployment in deployments(pods, "app"):
                spec = {"selector": deployment["spec"]["selector"]["matchLabels"], "ports": [{"port": 8080}]}
                service = {"metadata": deployment["metadata"], "spec": spec}
                await self._client.request("POST", f"{_NAMESPACES}/{namespace}/services", service)
                await self._client.request("POST", f"{_APPS}/{namespace}/deployments", deployment)
        await self._rolled_out(namespace)

    async def _use_at_rest(self) -> float:
        groups = self._plane.groups
        before_s = {machine: groups.spent_s(machine) for machine in self._plane.machines}
        await asyncio.sleep(_REST_S)
        return max(groups.spent_s(machine) - spent_s for machine, spent_s in before_s.items()) / _REST_S

    async def _find_stable(self, quotas: Sequence[float]) -> None:
        """Keep the first of these quotas under which the cluster stays calm."""
        for number, cores in enumerate(quotas):
            if number:
                await self._restore()
            self._is_stable = False
            self._plane.limit(cores)
            before = self._troubles.so_far()
            with suppress(TimeoutError):
                async with asyncio.timeout(_STABLE_S + _NEW_POD_S):
                    self._is_stable = await self._stays_quiet(before, _STABLE_S) and await self._starts_pod()
            troubles = self._troubles.so_far() - before
            if self._is_stable and not troubles:
                self.cores = cores
                self._say(f"stable with {cores:.3f} cores for each machine")
                return
            self._say(f"not stable with {cores:.3f} cores: {listed(troubles or Counter([Trouble.SLOW_POD]))}")
        raise NoVerdictError(f"the cluster is not stable with {quotas[-1]:.3f} cores even at rest; raise --cores")

    async def _pod_ids(self, trigger: Trigger) -> set[str]:
        """Return the pods that the trigger must not end. Call this without a quota."""
        namespaces = [_STEADY] if trigger in (Trigger.ROLLOUT, Trigger.DELETE) else [_STEADY, _CHANGING]
        try:
            async with asyncio.timeout(_PREPARATION_S):
                lists = [await self._client.get(f"{_NAMESPACES}/{name}/pods") for name in namespaces]
        except TimeoutError:
            raise RuntimeError(f"the cluster has not listed its pods in {_PREPARATION_S:g} s without a quota") from None
        return {pod["metadata"]["uid"] for one in lists for pod in one["items"] if _is_active(pod)}

    # -- triggers ------------------------------------------------------------------------------------------------

    async def _apply(self, trigger: Trigger, leader: str) -> None:
        """Begin a trigger, and return at its end."""
        match trigger:
            case Trigger.KILL:
                await self._restart([leader])
            case Trigger.RESTART:
                await self._restart(list(self._plane.machines))
            case Trigger.SQUEEZE:
                self._plane.limit(self.cores * _SQUEEZE_SHARE)
                await asyncio.sleep(_SQUEEZE_S)
                self._plane.limit(self.cores)
            case Trigger.ROLLOUT:
                change = {"spec": {"template": {"metadata": {"annotations": {"rollout": str(next(self._numbers))}}}}}
                for deployment in deployments(self._plan.changed_pods, "app"):
                    path = f"{_APPS}/{_CHANGING}/deployments/{deployment['metadata']['name']}"
                    await self._client.request("PATCH", path, change)
                await self._rolled_out(_CHANGING)
            case Trigger.DELETE:
                await self._client.request("DELETE", f"{_NAMESPACES}/{_CHANGING}")
                await self._poll(_named(_CHANGING), lambda items: not items)

    async def _restart(self, machines: Sequence[str]) -> None:
        """Kill the programs of these machines, start them again, and wait until each machine answers a read."""
        front = self._plane.front
        self._killed = [name for machine in machines for name in self._plane.machines[machine]]
        await run_in_thread(self._store.cluster.processes.stop, self._killed, signum=signal.SIGKILL)
        await asyncio.sleep(_DOWN_S)
        for name in self._killed:
            await run_in_thread(self._store.launch, name)
        self._killed = ()
        urls = dict(zip(self._plane.machines, front.urls, strict=True))
        for machine in machines:
            async with kube_client([urls[machine]], front.tls, patient=True) as client:
                await client.get(f"{_NAMESPACES}/default")

    # -- observations --------------------------------------------------------------------------------------------

    async def _until_calm(self) -> float:
        """Return the time since which the cluster is calm."""
        while True:
            before = self._troubles.so_far()
            is_quick = await self._starts_pod()
            started_s = time.monotonic()
            if is_quick and await self._stays_quiet(before, _QUIET_S):
                return started_s
            # Each new pod costs the replicas time, so the next one waits until no event happens any more.
            while not await self._stays_quiet(self._troubles.so_far(), _POLL_S):
                pass

    async def _stays_quiet(self, before: Counter[Trouble], seconds: float) -> bool:
        """Whether all nodes stay healthy for this time, and no event follows those of ``before``."""
        end_s = time.monotonic() + seconds
        while time.monotonic() < end_s:
            await asyncio.sleep(_POLL_S)
            if self._troubles.so_far() != before or len(self._troubles.healthy_nodes) < self._plan.nodes:
                return False
        return True

    async def _starts_pod(self) -> bool:
        """Create a ReplicaSet with one pod, and wait until it is ready. Return whether that was in time."""
        began_s = time.monotonic()
        (manifest,) = deployments(1, f"probe-{next(self._numbers)}")
        path = f"{_APPS}/{_PROBES}/replicasets"
        await self._client.request("POST", path, {**manifest, "kind": "ReplicaSet"})
        own = f"{path}?fieldSelector=metadata.name%3D{manifest['metadata']['name']}"
        await self._poll(own, lambda items: all(one.get("status", {}).get("readyReplicas") for one in items))
        is_late = time.monotonic() - began_s > _NEW_POD_S
        self._troubles.add(Trouble.SLOW_POD, is_late)
        return not is_late

    async def _rolled_out(self, namespace: str) -> None:
        await self._poll(f"{_APPS}/{namespace}/deployments", lambda items: all(map(_is_rolled_out, items)))

    async def _poll(self, path: str, reached: Callable[[list[Any]], bool]) -> list[Any]:
        """List a collection until its items meet a condition, and return them. The pauses grow with the waited time."""
        began_s = time.monotonic()
        while not reached(items := (await self._client.get(path))["items"] or []):
            await asyncio.sleep(max(_POLL_S, (time.monotonic() - began_s) / 20))
        return items


@asynccontextmanager
async def experiment(
    plane: LimitedPlane, plan: OverloadPlan, say: Callable[[str], None]
) -> AsyncIterator[OverloadExperiment]:
    """Observe a control plane, fill it, and choose its quota. Raises NoVerdictError."""
    async with kube_client(plane.front.urls, plane.front.tls, patient=True) as client:
        trials = OverloadExperiment(plane, plan, client, say)
        try:
            async with asyncio.TaskGroup() as tasks:
                background = [tasks.create_task(trials.follow_nodes()), tasks.create_task(trials.supervise())]
                await trials.prepare()
                yield trials
                for task in background:
                    task.cancel()
        except ExceptionGroup as group:
            raise group.exceptions[0] from None


def _named(namespace: str) -> str:
    return f"{_NAMESPACES}?fieldSelector=metadata.name%3D{namespace}"


def _is_active(item: Mapping[str, Any]) -> bool:
    return not item["metadata"].get("deletionTimestamp")


def _is_rolled_out(deployment: Mapping[str, Any]) -> bool:
    status = deployment.get("status", {})
    counts = {status.get(name) for name in ("replicas", "updatedReplicas", "readyReplicas")}
    is_current = status.get("observedGeneration") == deployment["metadata"]["generation"]
    return is_current and counts == {deployment["spec"]["replicas"]}
