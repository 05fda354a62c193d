"""Finds out which workload calls which Service, from the connections that the proxies see."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from chaos.cluster.cluster import TestCluster
from chaos.cluster.driver import ClusterDriver
from chaos.cluster.proxies import FaultLease
from chaos.cluster.target import Target
from chaos.cluster.workloads import MESSAGES, list_messages, workload_of
from chaos.judge.dependencies import Dependency
from chaos.workload.urls import unanswered_urls
from controlplane.base.clock import SystemClock
from controlplane.base.errors import QuarterdeckError
from controlplane.client import ApiClient
from controlplane.pb.k8s.core_v1_pb2 import Pod, Service

__all__ = ["find_dependencies", "replace_restarted"]

_ROUNDS, _PAUSE_S = 20, 0.2
_GONE_S: Final = 30.0


async def find_dependencies(
    driver: ClusterDriver, client: ApiClient, target: Target, watch: FaultLease, notes: list[str],
    entrances: Collection[str] = (),
) -> list[Dependency]:  # fmt: skip
    """Request the URLs, and return the calls that ``watch`` has seen. Name the other Services in ``notes``, except
    those for calls from outside: the ``entrances``, and those with a node port."""
    for _ in range(_ROUNDS):
        await unanswered_urls(target.urls, driver)
        await SystemClock().sleep(_PAUSE_S)
    await watch.renew()
    await watch.end()
    calls = {(caller, service) for _, caller, service in watch.tallies if caller in map(str, target.workloads)}
    pods, found, unseen = await list_messages(client, Pod), [], []
    for service in await list_messages(client, Service):
        meta, selector = service.metadata, set(service.spec.selector.items())
        name, near = f"{meta.namespace}/{meta.name}", [pod for pod in pods if pod.metadata.namespace == meta.namespace]
        backends = {str(workload_of(pod)) for pod in near if selector and selector <= set(pod.metadata.labels.items())}
        found += (own := [Dependency(caller, name, sorted(backends)) for caller, called in calls if called == name])
        is_entrance = name in ("default/kubernetes", *entrances) or service.spec.type in ("NodePort", "LoadBalancer")
        unseen += [] if own or is_entrance else [name]
    blind = "Rare calls, UDP, ExternalName Services and calls to a pod's IP are missed."
    if not found:
        raise QuarterdeckError(f"No workload called a Service; name a URL that causes a call with --url. {blind}")
    if unseen:
        advice = "If a workload needs one of them, name a URL that causes its call with --url."
        notes.append(f"No call was seen to the Services {', '.join(sorted(unseen))}. {advice} {blind}")
    return sorted(found, key=lambda one: one.subject)


async def replace_restarted(cluster: TestCluster, workloads: Collection[str]) -> bool:
    """Replace the pods that have restarted, because their back-off would prolong a later recovery. Return whether there
    were any. Invariant: only pods that their controller creates again are deleted."""
    uids = {pod.uid for pod in cluster.pods.views() if pod.workload in workloads and pod.restarts}
    pods = await list_messages(cluster.client, Pod)
    old = {
        pod.metadata.uid: pod.metadata for pod in pods if pod.metadata.uid in uids and workload_of(pod).kind in MESSAGES
    }
    for meta in old.values():
        await cluster.client.delete(Pod, meta.name, namespace=meta.namespace, grace_period_s=1)
    await cluster.pods.until(lambda: not any(pod.uid in old for pod in cluster.pods.views()), _GONE_S)
    return bool(old)
