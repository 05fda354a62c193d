"""Applies an application, and waits until it works. If it does not, NotWorkingError says why."""

from __future__ import annotations

import asyncio
import dataclasses
import math
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from chaos.app.hooks import AFTER, BEFORE, MAIN, hook_order, is_deleted_after_success, is_recreated, stages_of
from chaos.app.manifests import DEFINITION, Application, Manifest, key_of, namespace_of, some
from chaos.app.obstacles import NotWorkingError, StartObstacle, is_final, obstacle_of
from chaos.app.operated import generated_workloads, is_live, path_of, unready_resources
from chaos.app.pod_reports import REPORTS_MAX, explained, last_warning, network_problem
from chaos.cluster.driver import Capability, ClusterDriver
from chaos.cluster.machine_cluster import CLIENT
from chaos.cluster.target import WorkloadName
from chaos.cluster.workloads import MESSAGES, list_messages, pods_wanted, read_workload, workload_of
from chaos.workload.application import container, manifest, replicated
from controlplane.base.errors import ConfigError, QuarterdeckError, StatusError
from controlplane.client import ApiError, GrpcClient, NotFoundError, UnavailableError
from controlplane.client.http_client import HttpClient
from controlplane.kube.ingresses import INGRESS_CLASSES
from controlplane.kube.objects import node_is_ready
from controlplane.pb.k8s.batch_v1_pb2 import Job
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.qd.cli_common.kinds import discover
from controlplane.qd.cli_common.manifests import refusal_text

__all__ = ["Startup"]

_NODES_S: Final = 90.0
_POLL_S: Final = 0.25
#: The time for which a refused object is applied again, because its definition or its webhook may not be ready.
_REFUSED_S: Final = 5.0
#: An operator has finished if it adds no pod for this time.
_QUIET_S: Final = 5.0
#: The time for which unfinished Jobs are waited for after all workloads are ready.
_JOBS_S: Final = 30.0
_NO_PODS_S: Final = 10.0
_CLIENTS_NAMESPACE: Final = "kube-system"
_ZONE: Final = "topology.kubernetes.io/zone"

#: The obstacles that prevent the trials, and those that only delay them, by the name of their object.
_Waiting = tuple[dict[str, StartObstacle], dict[str, StartObstacle]]


@dataclass(slots=True)
class Startup:
    """Brings an application up on a new cluster.

    Attributes:
        _provide: makes images available, and returns whether one of them was new. Only its pod names the image that
            an operator has chosen.
        notes: sentences about what was left out.
        earlier: the workloads that ran before the application.
    """

    _driver: ClusterDriver
    _client: GrpcClient
    _http: HttpClient
    _provide: Callable[[Sequence[str]], Awaitable[bool]]
    _wait_s: float
    _say: Callable[[str], None]
    notes: list[str] = dataclasses.field(default_factory=list)
    earlier: frozenset[WorkloadName] = frozenset({WorkloadName(_CLIENTS_NAMESPACE, "DaemonSet", CLIENT)})
    _pulled_s: float = -math.inf

    # -- the cluster and the objects ---------------------------------------------------------------------------------

    async def prepare_cluster(self) -> None:
        """Wait until all nodes are Ready, so that the scheduler can spread the pods. Give each node its own zone, and
        each machine a pod for the clients. Raises QuarterdeckError."""
        names, deadline_s = [node.name for node in self._driver.spec.nodes], time.monotonic() + _NODES_S
        while not await self._is_cluster_ready(len(names)):
            self._driver.check_alive(self._driver.names)
            if time.monotonic() > deadline_s:
                raise QuarterdeckError(f"the nodes of the temporary cluster are not Ready after {_NODES_S:g} s")
            await asyncio.sleep(_POLL_S)
        for name in names:
            await self._client.patch(Node, name, {"metadata": {"labels": {_ZONE: f"zone-{name}"}}})
        if self._driver.can(Capability.POD_NETWORKS):
            idle = container("sleep", "infinity", name=CLIENT, cpu="0")
            spec = replicated(CLIENT, 0, {"containers": [idle], "priorityClassName": "system-node-critical"})
            del spec["replicas"]
            await self._client.apply(manifest("DaemonSet", CLIENT, spec, _CLIENTS_NAMESPACE))

    async def _is_cluster_ready(self, count: int) -> bool:
        try:
            await self._client.get(INGRESS_CLASSES, "quarterdeck")
            nodes = (await self._client.list(Node)).items
        except StatusError:  # the replica is still starting
            return False
        return sum(node_is_ready(node) and not node.spec.taints for node in nodes) == count

    async def install(self, application: Application, *, is_prerequisite: bool = False) -> float:
        """Apply the objects and hooks in Helm's order. Return the seconds that the workloads needed to be ready.

        Raises:
            ConfigError: the server refuses an object.
            NotWorkingError: a hook fails, or the pods are not Ready in time.
        """
        for name in application.namespaces:
            await self._client.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}})
        self._say(f"applying {len(application.objects)} objects{' of a prerequisite' * is_prerequisite}")
        before, main, after = (
            [each for each in application.objects if stage in stages_of(each[1])] for stage in (BEFORE, MAIN, AFTER)
        )
        await self.apply([each for each in main if each[1]["kind"] == DEFINITION])
        await self._run_hooks(before)
        await self.apply([each for each in main if each[1]["kind"] != DEFINITION])
        installed, began_s = replace(application, objects=tuple(main)), time.monotonic()
        if after:
            # Some hooks need the pods, and some pods need a hook. The second wait reports pods that stay unready.
            with suppress(NotWorkingError):
                await self.wait_for_pods(installed, min(self._wait_s, _JOBS_S))
        start_s = time.monotonic() - began_s
        await self._run_hooks(after, earlier={key_of(one) for _, one in (*before, *main)})
        start_s += await self.wait_for_pods(application.lasting, self._wait_s, needs_pods=not is_prerequisite)
        if is_prerequisite:
            self.earlier |= {workload_of(pod) for pod in (await self._client.list(Pod)).items}
        return start_s

    async def apply(self, objects: Sequence[tuple[str, Manifest]]) -> None:
        """Create or change objects. Raises ConfigError if the server refuses one."""
        first_s = math.inf
        while refused := [(file, one, why) for file, one in objects if (why := await self._refusal(file, one))]:
            needs_webhook = all("failed calling webhook" in why for _, _, why in refused)
            if time.monotonic() - first_s > (self._wait_s if needs_webhook else _REFUSED_S):
                raise ConfigError("\n".join(why for _, _, why in refused))
            first_s = min(first_s, time.monotonic())  # the first round may have taken long
            objects = [(file, one) for file, one, _ in refused]
            await asyncio.sleep(_POLL_S)

    async def _refusal(self, file: str, one: Manifest) -> str:
        metadata = {field: value for field, value in one["metadata"].items() if field != "namespace"}
        try:
            await self._client.apply({**one, "metadata": metadata}, default_namespace=namespace_of(one))
        except UnavailableError:
            raise
        except ApiError as error:
            return refusal_text(error, file, one)
        return ""

    async def _run_hooks(self, hooks: Sequence[tuple[str, Manifest]], earlier: Collection[str] = ()) -> None:
        """Apply hooks one after the other, and wait until each Job or Pod among them has succeeded. ``earlier`` has the
        keys of the objects that were applied before."""
        for file, hook in sorted(hooks, key=lambda each: hook_order(each[1])):
            if key_of(hook) in earlier and (is_recreated(hook) or is_deleted_after_success(hook)):
                await self._delete_hook(hook, waits=True)
            await self.apply([(file, hook)])
            if hook["kind"] in ("Job", "Pod"):
                await self._until_clear(partial(self._open_hook, hook), self._wait_s)
        for hook in (one for _, one in hooks if is_deleted_after_success(one)):
            await self._delete_hook(hook)

    async def _delete_hook(self, hook: Manifest, *, waits: bool = False) -> None:
        """Delete a hook from the temporary cluster. With ``waits``, return only when it is gone."""
        path, deadline_s = path_of(hook, await discover(self._http)), time.monotonic() + self._wait_s
        with suppress(NotFoundError):
            await self._http.ask("DELETE", path, {"propagationPolicy": "Background"}, is_repeatable=True)
            while waits:
                await self._http.ask("GET", path)
                if time.monotonic() > deadline_s:
                    raise NotWorkingError(f"the hook {key_of(hook)} was deleted, but still exists after --wait")
                await asyncio.sleep(_POLL_S)

    # -- pods --------------------------------------------------------------------------------------------------------

    async def wait_for_pods(self, application: Application, within_s: float, *, needs_pods: bool = False) -> float:
        """Wait until the workloads are ready and the Jobs complete. Return the seconds until the workloads were ready.

        Raises:
            NotWorkingError: waiting cannot help, or the time is over.
        """

        async def obstacles(pods: Sequence[Pod]) -> _Waiting:
            generated = generated_workloads(pods, self.earlier) if application.may_generate else ()
            names = list(dict.fromkeys((*application.workloads, *generated)))
            needed = {str(name): one for name in names if (one := await self._unready(name, pods))}
            if needs_pods and not names:
                needed["pods"] = StartObstacle("no pod was created; does --install name the operator?")
            wanted = await self._open_jobs(application.of_kind("Job"), pods)
            for key, why in (await unready_resources(self._http, application.custom)).items():
                group = needed if key in map(str, names) else wanted
                group.setdefault(key, StartObstacle(f"{key} is not ready: {why}"))
            if application.custom and needs_pods and len(names) == len(application.workloads):
                wanted["the pods of custom resources"] = StartObstacle("no custom resource has a pod")
            for pod in pods if application.custom else ():
                if (owner := workload_of(pod)).kind == "Job" and is_live(pod):
                    wanted.setdefault(str(owner), obstacle_of(pod) or StartObstacle(f"{owner} is not complete"))
            return needed, wanted

        return await self._until_clear(obstacles, within_s, _QUIET_S * application.may_generate)

    async def _until_clear(
        self, find: Callable[[Sequence[Pod]], Awaitable[_Waiting]], within_s: float, quiet_s: float = 0.0
    ) -> float:
        """Wait until ``find`` returns no obstacle, and no pod has appeared or become Ready for ``quiet_s``."""
        began_s = progress_s = time.monotonic()
        ready_s, shown = 0.0, ""
        seen: set[tuple[str, bool]] = set()
        while True:
            pods = (await self._client.list(Pod)).items
            (needed, wanted), now_s = await find(pods), time.monotonic()
            waiting, is_late = needed | wanted, now_s - began_s > within_s
            ready_s = 0.0 if needed else ready_s or now_s - began_s
            if not (states := {(pod.metadata.uid, obstacle_of(pod) is None) for pod in pods}) <= seen:
                seen, progress_s = seen | states, now_s
            if not needed and (is_late or now_s - progress_s >= (_JOBS_S if wanted else quiet_s)):
                self.notes += [f"The faults began although {one.text}." for one in wanted.values()]
                return ready_s
            if waiting and shown != (shown := f"waiting for {some(list(waiting))}"):
                self._say(shown)
            if await self._provide(
                [one.image for pod in pods for one in (*pod.spec.initContainers, *pod.spec.containers)]
            ):
                self._pulled_s = time.monotonic()
                began_s += self._pulled_s - now_s
            elif is_late or (now_s - self._pulled_s > _JOBS_S and is_final(list(waiting.values()), now_s - progress_s)):
                worst = sorted(waiting.values(), key=lambda one: one.patience_s)[:REPORTS_MAX]
                lines = [await explained(self._client, one) for one in worst]
                lines += [f"The time of --wait ({within_s:g} s) is over."] if is_late else []
                if problem := await network_problem(self._client):
                    lines.append(problem)
                elif any(one.crashed for one in worst) and not self._driver.can(Capability.POD_NETWORKS):
                    lines.append("If the program needs a network of its own, use test machines, which need root.")
                raise NotWorkingError("\n".join(lines))
            await asyncio.sleep(_POLL_S)

    async def _unready(self, name: WorkloadName, pods: Sequence[Pod]) -> StartObstacle | None:
        own = _owned(str(name), pods)
        if obstacles := [one for pod in own if (one := obstacle_of(pod)) is not None]:
            return min(obstacles, key=lambda one: one.patience_s)
        if name.kind not in MESSAGES:
            return None
        workload = await read_workload(self._client, name)
        if len(own) >= pods_wanted(workload) and workload.status.observedGeneration >= workload.metadata.generation:
            return None
        why = await last_warning(self._client, name.namespace, name.name)
        text = f"{name} has {len(own)} of {pods_wanted(workload)} pods"
        return StartObstacle(f"{text}: {why}", _NO_PODS_S) if why else StartObstacle(text)

    async def _open_jobs(self, jobs: Sequence[Manifest], pods: Sequence[Pod]) -> dict[str, StartObstacle]:
        found, own = {}, set(map(key_of, jobs))
        for job in await list_messages(self._client, Job) if own else ():
            if (name := f"{job.metadata.namespace}/job/{job.metadata.name}") not in own:
                continue
            ended = {each.type: each.message for each in job.status.conditions if each.status == "True"}
            last = next(filter(None, map(obstacle_of, reversed(_owned(name, pods)))), None)
            if "Failed" in ended:
                found[name] = replace(
                    last or StartObstacle(""), text=f"{name} has failed: {ended['Failed']}", patience_s=0
                )
            elif "Complete" not in ended and not job.spec.suspend:
                found[name] = last or StartObstacle(f"{name} is not complete")
        return found

    async def _open_hook(self, hook: Manifest, pods: Sequence[Pod]) -> _Waiting:
        if hook["kind"] == "Job":
            return await self._open_jobs([hook], pods), {}
        name = key_of(hook)
        pod = next((one for one in _owned(name, pods) if one.status.phase != "Succeeded"), None)
        return {name: obstacle_of(pod) or StartObstacle(f"the hook {name} is not complete")} if pod else {}, {}


def _owned(workload: str, pods: Sequence[Pod]) -> list[Pod]:
    """Return the pods of a workload or a Job that are not being deleted."""
    return [pod for pod in pods if str(workload_of(pod)) == workload and not pod.metadata.HasField("deletionTimestamp")]
