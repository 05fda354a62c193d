"""Applies an application, and waits until it works. If it does not, NotWorkingError says why."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final
from urllib.parse import urlsplit

from chaos.app.discovery import UrlRoute
from chaos.app.manifests import Application, Manifest, items, name_of, namespace_of
from chaos.app.obstacles import NotWorkingError, StartObstacle, is_final, obstacle_of
from chaos.cluster.machine_cluster import CLIENT, MachineCluster
from chaos.cluster.target import TargetUrl
from chaos.cluster.workloads import list_messages, pods_wanted, read_workload
from chaos.judge.urls import shown_url
from chaos.workload.application import container, manifest, replicated
from chaos.workload.objects import workload_facts
from chaos.workload.urls import unanswered_urls
from controlplane.base.errors import ConfigError, QuarterdeckError, StatusError
from controlplane.base.low_ports import on_host
from controlplane.cli.manifests import refusal_text
from controlplane.client import ApiError, GrpcClient, NotFoundError, UnavailableError
from controlplane.kube.encoding.values import at
from controlplane.kube.ingress_annotations import RESTRICTED
from controlplane.kube.ingresses import INGRESS_CLASSES, INGRESSES, addresses_of
from controlplane.kube.labels import selector_matches_labels
from controlplane.kube.objects import node_is_ready
from controlplane.local.cluster import LocalCluster
from controlplane.pb.k8s.batch_v1_pb2 import Job
from controlplane.pb.k8s.core_v1_pb2 import Event, Node, Pod, Service
from controlplane.pb.quarterdeck.v1.api_pb2 import LogsRequest

__all__ = ["Startup"]

_NODES_S: Final = 90.0
_POLL_S: Final = 0.25
#: The time for which a refused object is applied again, because its definition or its webhook may not be ready.
_REFUSED_S: Final = 5.0
#: The time in which the URLs must answer after all pods are Ready. A guessed URL gets less if another one answers.
_ANSWER_S: Final = 30.0
_GUESS_S: Final = 5.0
#: The time for which unfinished Jobs are waited for after all workloads are ready.
_JOBS_S: Final = 30.0
_NO_PODS_S: Final = 10.0
_LOG_LINES: Final = 10
_OBSTACLES_MAX: Final = 5
_CLIENTS_NAMESPACE: Final = "kube-system"
_ZONE: Final = "topology.kubernetes.io/zone"


class Startup:
    """Brings an application up on a new cluster. ``notes`` receives sentences about what was left out."""

    def __init__(
        self, local: LocalCluster, client: GrpcClient, application: Application, say: Callable[[str], None]
    ) -> None:
        self._local, self._client, self._application, self._say = local, client, application, say
        self.notes: list[str] = []

    # -- the cluster and the objects ---------------------------------------------------------------------------------

    async def prepare_cluster(self) -> None:
        """Wait until all nodes are Ready, so that the scheduler can spread the pods. Give each node its own zone, and
        each machine a pod for the clients. Raises QuarterdeckError."""
        names, deadline_s = [node.name for node in self._local.spec.nodes], time.monotonic() + _NODES_S
        while not await self._is_cluster_ready(len(names)):
            self._local.check_alive(self._local.names)
            if time.monotonic() > deadline_s:
                raise QuarterdeckError(f"the nodes of the temporary cluster are not Ready after {_NODES_S:g} s")
            await asyncio.sleep(_POLL_S)
        for name in names:
            await self._client.patch(Node, name, {"metadata": {"labels": {_ZONE: f"zone-{name}"}}})
        await self._client.patch(INGRESS_CLASSES, "quarterdeck", {"metadata": {"annotations": {RESTRICTED: "serve"}}})
        if isinstance(self._local, MachineCluster):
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

    async def apply(self) -> None:
        """Create the namespaces and the objects. Raises ConfigError if the server refuses an object."""
        for name in self._application.namespaces:
            await self._client.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}})
        left, deadline_s = list(self._application.objects), math.inf
        self._say(f"applying {len(left)} objects")
        while True:
            refused = [(file, one, why) for file, one in left if (why := await self._refusal(file, one))]
            if not refused:
                return
            if time.monotonic() > deadline_s:
                raise ConfigError("\n".join(why for _, _, why in refused))
            deadline_s = min(deadline_s, time.monotonic() + _REFUSED_S)  # the first round may have taken long
            left = [(file, one) for file, one, _ in refused]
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

    # -- pods --------------------------------------------------------------------------------------------------------

    async def wait_for_pods(self, within_s: float) -> float:
        """Wait until the workloads are ready and the Jobs complete. Return the seconds until the workloads were ready.

        Raises:
            NotWorkingError: waiting cannot help, or the time is over.
        """
        began_s = progress_s = time.monotonic()
        ready_s, shown, fewest = 0.0, "", len(self._application.objects) + 1
        while True:
            pods = (await self._client.list(Pod)).items
            workloads, jobs, now_s = await self._unready_workloads(pods), await self._open_jobs(pods), time.monotonic()
            waiting = workloads | jobs
            ready_s = ready_s or (0.0 if workloads else now_s - began_s)
            if not workloads and (not jobs or now_s - progress_s > _JOBS_S):
                self.notes += [f"The faults began before {name} was complete." for name in jobs]
                return ready_s
            if len(waiting) < fewest:
                fewest, progress_s = len(waiting), now_s
            if shown != (shown := f"waiting for {_some(list(waiting))}"):
                self._say(shown)
            obstacles = list(waiting.values())
            if (is_late := now_s - began_s > within_s) or is_final(obstacles, now_s - progress_s):
                worst = sorted(obstacles, key=lambda one: one.patience_s)[:_OBSTACLES_MAX]
                lines = [await self._explained(one) for one in worst]
                lines += [f"The time of --wait ({within_s:g} s) is over."] if is_late else []
                raise NotWorkingError("\n".join(lines))
            await asyncio.sleep(_POLL_S)

    async def _unready_workloads(self, pods: Sequence[Pod]) -> dict[str, StartObstacle]:
        found = {}
        for name in self._application.workloads:
            workload = await read_workload(self._client, name)
            own = _selected(workload, pods)
            obstacles = [one for pod in own if (one := obstacle_of(pod)) is not None]
            if obstacles:
                found[str(name)] = min(obstacles, key=lambda one: one.patience_s)
            elif len(own) < pods_wanted(workload) or workload.status.observedGeneration < workload.metadata.generation:
                why = await self._last_warning(name.namespace, name.name)
                text = f"{name} has {len(own)} of {pods_wanted(workload)} pods"
                found[str(name)] = StartObstacle(f"{text}: {why}", _NO_PODS_S) if why else StartObstacle(text)
        return found

    async def _open_jobs(self, pods: Sequence[Pod]) -> dict[str, StartObstacle]:
        found = {}
        own = {(namespace_of(one), name_of(one)) for one in self._application.of_kind("Job")}
        for job in await list_messages(self._client, Job) if own else ():
            if (job.metadata.namespace, job.metadata.name) not in own:
                continue
            name = f"{job.metadata.namespace}/job/{job.metadata.name}"
            ended = {each.type: each.message for each in job.status.conditions if each.status == "True"}
            last = next(filter(None, map(obstacle_of, reversed(_selected(job, pods)))), None)
            if "Failed" in ended:
                found[name] = replace(
                    last or StartObstacle(""), text=f"{name} has failed: {ended['Failed']}", patience_s=0
                )
            elif "Complete" not in ended and not job.spec.suspend:
                found[name] = last or StartObstacle(f"{name} is not complete")
        return found

    async def _explained(self, obstacle: StartObstacle) -> str:
        """Add the end of the container's log, or the pod's last warning."""
        if obstacle.pod is None:
            return obstacle.text
        meta = obstacle.pod.metadata
        if not obstacle.crashed:
            why = await self._last_warning(meta.namespace, meta.name) if obstacle.patience_s > _NO_PODS_S else ""
            return f"{obstacle.text}: {why}" if why else obstacle.text
        request = LogsRequest(
            namespace=meta.namespace, pod=meta.name, container=obstacle.crashed, tail_lines=_LOG_LINES
        )
        try:
            log = b"".join([piece async for piece in self._client.logs(request)]).decode(errors="replace")
        except ApiError as error:
            return f"{obstacle.text}; its log cannot be read: {error.message}"
        lines = "".join(f"\n    {line[:200]}" for line in log.splitlines())
        return f"{obstacle.text}; its log {f'ends with:{lines}' if lines else 'is empty'}"

    async def _last_warning(self, namespace: str, name: str) -> str:
        """Return the last warning about an object, or about a ReplicaSet that is named after it."""
        warnings = [
            event
            for event in await list_messages(self._client, Event, namespace)
            if event.type == "Warning" and event.reason != "FieldsIgnored"
            if (about := event.involvedObject).name == name
            or (about.kind, about.name.rpartition("-")[0]) == ("ReplicaSet", name)
        ]
        return max(warnings, key=lambda event: event.lastTimestamp.seconds).message if warnings else ""

    # -- URLs --------------------------------------------------------------------------------------------------------

    async def wait_for_urls(self, routes: Sequence[UrlRoute], *, are_guessed: bool, slack: float) -> list[TargetUrl]:
        """Return the URLs when they answer. A guess that does not answer is replaced by its fallback, or dropped.

        Raises:
            NotWorkingError: a given URL does not answer, or none of the guessed ones.
        """
        began_s = time.monotonic()
        self._say(f"waiting for {_some([shown_url(route.url) for route in routes])}")
        while True:
            urls, failures = await self._request(routes, slack)
            waited_s = (time.monotonic() - began_s) / slack
            if not failures:
                return urls
            if waited_s > (_GUESS_S if are_guessed and urls else _ANSWER_S):
                break
            await asyncio.sleep(_POLL_S)
        others = {one.url: replace(one, url=one.fallback) for one in routes if one.url in failures and one.fallback}
        urls += (await self._request(list(others.values()), slack))[0]
        if not (are_guessed and urls):
            lines = [f"{shown_url(url)} does not answer: {why}" for url, why in failures.items()]
            services = sorted({route.service for route in routes if route.url in failures and route.service})
            raise NotWorkingError("\n".join([*lines, *[await self._behind(one) for one in services[:_OBSTACLES_MAX]]]))
        for url, why in failures.items():
            is_replaced = url in others and any(one.url == others[url].url for one in urls)
            instead = f"; {others[url].url} was requested instead" if is_replaced else ""
            self.notes.append(f"{url} was not judged, because it fails without faults ({why}){instead}.")
            self._say(self.notes[-1])
        return urls

    async def _behind(self, key: str) -> str:
        """Describe a pod behind the Service ``NAMESPACE/NAME``, with the end of its log."""
        namespace, name = key.split("/")
        try:
            service = await self._client.get(Service, name, namespace=namespace)
        except NotFoundError:
            return f"the Service {key} does not exist"
        selector = ",".join(f"{label}={value}" for label, value in sorted(service.spec.selector.items()))
        pods = (await self._client.list(Pod, namespace=namespace, label_selector=selector)).items if selector else ()
        if not pods:
            return f"the selector of the Service {key} ({selector or 'none'}) matches no pod"
        text = f"the Service {key} leads to the pod {pods[0].metadata.name}"
        return await self._explained(
            StartObstacle(text, pod=pods[0], crashed=workload_facts(pods[0], [service]).container)
        )

    async def _request(self, routes: Sequence[UrlRoute], slack: float) -> tuple[list[TargetUrl], dict[str, str]]:
        """Return the URLs that answer, and the failure of each other URL."""
        located, failures = {}, {}
        for route in routes:
            try:
                located[route.url] = await self.locate(route)
            except (NotWorkingError, NotFoundError) as error:
                failures[route.url] = str(error)
        errors = await unanswered_urls(list(located.values()), self._local, 2 * slack, times=3)
        failures |= {asked: errors[url.url] for asked, url in located.items() if url.url in errors}
        return [url for asked, url in located.items() if asked not in failures], failures

    async def locate(self, route: UrlRoute) -> TargetUrl:
        """Find the address for a route. Raises NotWorkingError or NotFoundError if it has none yet."""
        machines, url = self._local if isinstance(self._local, MachineCluster) else None, route.url
        if route.ingress and machines is not None:
            namespace, name = route.ingress.split("/")
            if machines.address not in addresses_of(await self._client.get(INGRESSES, name, namespace=namespace)):
                raise NotWorkingError(f"the Ingress {route.ingress} has no address")
            return TargetUrl(url, (machines.address, 443 if urlsplit(url).scheme == "https" else 80), route.service)
        if not route.service:
            raise NotWorkingError("its backend is not a Service")
        if route.ingress:  # the Ingress server of a local cluster has no address that outlives a node
            url = urlsplit(url)._replace(scheme="http").geturl()
        namespace, name = route.service.split("/")
        service = await self._client.get(Service, name, namespace=namespace)
        port = next((one.port for one in service.spec.ports if route.port in (one.port, one.name)), None)
        if port is None:
            raise NotWorkingError(f"the Service {route.service} has no port {route.port}")
        if service.spec.clusterIP == "None":
            service = await self._with_address(route.service)
        if machines is None:
            return TargetUrl(url, on_host(service.spec.clusterIP, port), route.service)
        return TargetUrl(url, (service.spec.clusterIP, port), route.service, inside=True)

    async def _with_address(self, key: str) -> Service:
        """Return a Service with an address for the Ready pods of a headless Service, which are those that DNS names."""
        namespace, name = key.split("/")
        headless = next(
            one for one in self._application.of_kind("Service") if f"{namespace_of(one)}/{name_of(one)}" == key
        )
        spec = {"selector": at(headless, "spec", "selector"), "ports": items(headless, "spec", "ports")}
        applied = await self._client.apply(manifest("Service", f"{name[:57]}-chaos", spec, namespace))
        return applied.object.service


def _selected(owner: Any, pods: Sequence[Pod]) -> list[Pod]:
    """Return the pods of a workload or a Job that are not being deleted."""
    return [
        pod
        for pod in pods
        if pod.metadata.namespace == owner.metadata.namespace and not pod.metadata.HasField("deletionTimestamp")
        if selector_matches_labels(owner.spec.selector, pod.metadata.labels)
        if isinstance(owner, Job) or not any(one.kind == "Job" for one in pod.metadata.ownerReferences)
    ]


def _some(names: Sequence[str]) -> str:
    """Join the first three names, and count the others."""
    return ", ".join(names[:3]) + (f" and {len(names) - 3} more" if names[3:] else "")
