"""Evicts the pods of a cordoned node. ``qd drain`` and the chaos fault ``drain`` share this loop.

Invariant: a pod is removed only through the eviction API, so no disruption budget is exceeded, and only if it was
listed on the node and the caller has chosen it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.limits import LIST_PAGE_MAX
from controlplane.client import ApiClient, ApiError, ConflictError, NotFoundError
from controlplane.kube.objects import queue_key
from controlplane.pb.k8s.core_v1_pb2 import Pod

__all__ = ["NodeEviction", "is_daemon", "is_replaced", "pods_of_node"]

_POLL_S: Final = 0.1
#: Pause before repeating an eviction that was refused because of a disruption budget.
_REFUSED_S = 1.0


@dataclass(slots=True)
class NodeEviction:
    """The eviction of one node's pods. Pods of DaemonSets and static pods stay.

    Attributes:
        force: also evict pods that no controller replaces.
        evicted: uids of the pods whose eviction was accepted.
    """

    client: ApiClient
    node: str
    clock: Clock
    say: Callable[[str], None]
    grace_period_s: int | None = None
    force: bool = False
    evicted: set[str] = field(default_factory=set)
    _retry_at_s: dict[str, float] = field(default_factory=dict)

    async def run(self, timeout_s: float) -> list[Pod]:
        """Evict until no pod is left or the time is over, and return the pods that are left. The call can be repeated.
        Raises ApiError."""
        deadline_s = self.clock.monotonic() + timeout_s
        pods = await self._left()
        while pods:
            for pod in pods:
                await self._evict(pod)
            pods = await self._left()
            if not pods or self.clock.monotonic() >= deadline_s:
                break
            await self.clock.sleep(_POLL_S)
        return pods

    def refused(self, pods: Sequence[Pod]) -> list[Pod]:
        """Return the pods whose last eviction was refused."""
        return [pod for pod in pods if pod.metadata.uid in self._retry_at_s and not self._is_leaving(pod)]

    async def _left(self) -> list[Pod]:
        pods = await pods_of_node(self.client, self.node)
        return [pod for pod in pods if not is_daemon(pod) and (self.force or is_replaced(pod))]

    def _is_leaving(self, pod: Pod) -> bool:
        return pod.metadata.uid in self.evicted or pod.metadata.HasField("deletionTimestamp")

    async def _evict(self, pod: Pod) -> None:
        meta = pod.metadata
        if self._is_leaving(pod) or self._retry_at_s.get(meta.uid, 0) > self.clock.monotonic():
            return
        try:
            await self.client.evict(
                meta.name, namespace=meta.namespace, grace_period_s=self.grace_period_s, uid=meta.uid
            )
            self.say(f"evicting pod {queue_key(pod)}")
            self.evicted.add(meta.uid)
        except NotFoundError, ConflictError:
            pass  # the pod was removed or changed meanwhile, and the next list shows it
        except ApiError as error:
            if error.reason != "TooManyRequests":
                raise
            if meta.uid not in self._retry_at_s:
                why = error.causes[0].message if error.causes else error.message
                self.say(f"waiting to evict pod {queue_key(pod)}: {why}")
            self._retry_at_s[meta.uid] = self.clock.monotonic() + _REFUSED_S


async def pods_of_node(client: ApiClient, node: str) -> list[Pod]:
    """Return the pods of a node, except static pods. Raises ApiError."""
    pods: list[Pod] = []
    token = ""
    while True:
        page = await client.list(Pod, field_selector=f"spec.nodeName={node}", limit=LIST_PAGE_MAX, continue_token=token)
        pods += (pod for pod in page.items if "kubernetes.io/config.mirror" not in pod.metadata.annotations)
        if not (token := page.continue_token):
            return pods


def is_daemon(pod: Pod) -> bool:
    """Whether a DaemonSet controls the pod."""
    return any(ref.controller and ref.kind == "DaemonSet" for ref in pod.metadata.ownerReferences)


def is_replaced(pod: Pod) -> bool:
    """Whether evicting the pod loses nothing, because a controller replaces it or it has ended already."""
    return any(ref.controller for ref in pod.metadata.ownerReferences) or pod.status.phase in {"Succeeded", "Failed"}
