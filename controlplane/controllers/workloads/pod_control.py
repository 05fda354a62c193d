"""Create, delete, adopt and release the pods of a controller, and track writes that its cache does not show yet.

Pod names are chosen before the pods are created. So an expectation can be registered before the write is sent, and an
event that arrives before the reply can fulfil it. If the outcome of a write is unknown, the write may still happen. Its
expectation then stays until the pod appears or the expectation times out, so there are never two attempts at once.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

from controlplane.base.event_loop.cooperative import run_cooperatively
from controlplane.client.caches import Cache
from controlplane.client.informer import version_of
from controlplane.client.interface import ApiError, ConflictError, FencedError, NotFoundError
from controlplane.controllers.base import Environment
from controlplane.controllers.expectations import Expectations
from controlplane.controllers.indexes import BY_CONTROLLER, BY_LABEL, ORPHANS, label_key
from controlplane.controllers.ownership import controller_of, controller_reference
from controlplane.controllers.workloads.replicaset_decide import claim_pods, is_active, slow_start_batches
from controlplane.controllers.workloads.spread_decide import Surroundings
from controlplane.kube.kinds import info_of
from controlplane.kube.labels import Labels
from controlplane.kube.objects import queue_key
from controlplane.kube.pod_mobility import is_lost
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod

__all__ = ["PodControl", "may_adopt", "random_suffix"]

log = logging.getLogger("quarterdeck.controllers")

#: Characters for generated names, as in Kubernetes: no vowels, and no characters that look alike.
_ALPHABET = "bcdfghjklmnpqrstvwxz2456789"


def random_suffix(token: bytes) -> str:
    """A name suffix with one character for each byte of ``token``."""
    return "".join(_ALPHABET[b % len(_ALPHABET)] for b in token)


async def may_adopt(env: Environment, owner: Any) -> bool:
    """Check in the store that a cached owner still exists and is not being deleted. Otherwise it would adopt the
    objects that its deletion has just orphaned, and the garbage collector would delete them."""
    kind: Any = info_of(type(owner)).as_type
    fresh = await env.client.get(kind, owner.metadata.name, namespace=owner.metadata.namespace)
    return bool(fresh.metadata.uid == owner.metadata.uid and not fresh.metadata.HasField("deletionTimestamp"))


class PodControl:
    """Manage the pods of a controller's objects. In all methods, ``key`` is the queue key of the controlling object.
    ``owner`` is that object; Events are recorded for it."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        self.expectations = Expectations(env.clock, shown_revision=lambda: env.caches.of(Pod).resource_version)

    def note(self, key: str, name: str, now: Pod | None) -> None:
        """Update the expectations after the cache changed. ``now`` is the current pod of that name, or None if it is
        gone."""
        self.expectations.creation_observed(key, name)
        if now is None or now.metadata.HasField("deletionTimestamp"):
            self.expectations.deletion_observed(key, name)

    def surroundings(self, namespace: str, pods: Cache[Pod], nodes: Cache[Node]) -> Surroundings:
        """The pods of a namespace and the nodes. Lost pods, and those that an owner is deleting, count as gone."""

        def pods_with(labels: Labels) -> Iterator[Pod]:
            label = min(labels.items(), default=None)
            for pod in pods.by_index(BY_LABEL, label_key(namespace, *label)) if label else pods.list():
                if pod.metadata.namespace == namespace and is_active(pod) and not (is_lost(pod) or self._is_going(pod)):
                    yield pod

        return Surroundings(pods_with, lambda name: node.metadata.labels if (node := nodes.get(name)) else {})

    def _is_going(self, pod: Pod) -> bool:
        meta = pod.metadata
        owner = controller_of(meta)
        return owner is not None and self.expectations.expects_deletion(f"{meta.namespace}/{owner.name}", meta.name)

    async def claim(
        self,
        owner: Any,
        cache: Cache[Pod],
        may_be: Callable[[Pod], bool] = lambda pod: True,
        finalizer: str = "",
        *,
        adopts_finished: bool = False,
        index: str = BY_CONTROLLER,
    ) -> list[Pod]:
        """Adopt orphans that the owner's selector matches, and release pods that it no longer matches.

        Args:
            owner: the controlling object.
            cache: all pods.
            may_be: whether the owner could have created a pod.
            finalizer: the finalizer that pods have while the owner controls them, or an empty string.
            adopts_finished: whether to adopt pods that have succeeded or failed.
            index: the index of ``cache`` that has the owner's pods under its uid.

        Returns:
            The pods that ``owner`` controls now.
        """
        meta = owner.metadata
        pods = [*cache.by_index(index, meta.uid), *cache.by_index(ORPHANS, meta.namespace)]
        claim = await run_cooperatively(claim_pods(owner, pods, adopts_finished=adopts_finished), self._env.clock)
        owned = [*claim.owned, *await self._adopt(owner, [pod for pod in claim.adopt if may_be(pod)], finalizer)]
        for pod in claim.release:
            await self._release(owner, pod, finalizer)
        return owned

    async def _adopt(self, owner: Any, pods: Sequence[Pod], finalizer: str) -> Sequence[Pod]:
        if not pods or not await may_adopt(self._env, owner):
            return ()
        for pod in pods:
            changed = Pod()
            changed.CopyFrom(pod)
            changed.metadata.ownerReferences.append(controller_reference(owner))
            if finalizer and finalizer not in changed.metadata.finalizers:
                changed.metadata.finalizers.append(finalizer)
            await self._update(changed)
        return pods

    async def _release(self, owner: Any, pod: Pod, finalizer: str) -> None:
        changed = Pod()
        changed.CopyFrom(pod)
        kept = [ref for ref in pod.metadata.ownerReferences if ref.uid != owner.metadata.uid]
        del changed.metadata.ownerReferences[:]
        changed.metadata.ownerReferences.extend(kept)
        if finalizer in changed.metadata.finalizers:
            changed.metadata.finalizers.remove(finalizer)
        await self._update(changed)

    async def _update(self, pod: Pod) -> None:
        try:
            await self._env.client.update(pod)
        except NotFoundError:
            log.debug("pod was deleted before its owner could be changed key=%s", queue_key(pod))

    async def create(self, key: str, owner: Any, pods: Sequence[Pod]) -> ApiError | None:
        """Create pods in batches of growing size. Stops at the first batch with an error, and returns that error."""
        begun = 0
        for size in slow_start_batches(len(pods)):
            try:
                await self._env.bulk.each(partial(self._create_one, key, owner), pods[begun : begun + size])
            except FencedError:
                raise
            except ApiError as error:
                if not any(cause.reason == "NamespaceTerminating" for cause in error.causes):
                    self._env.events.event(owner, "Warning", "FailedCreate", f"Error creating: {error}")
                return error
            begun += size
        return None

    async def _create_one(self, key: str, owner: Any, pod: Pod) -> None:
        name = pod.metadata.name
        self.expectations.expect_creation(key, name)
        try:
            self.expectations.stored(key, version_of(await self._env.client.create(pod)))
        except ApiError as error:
            if not error.unknown_outcome:
                self.expectations.creation_observed(key, name)
            raise
        finally:
            self.expectations.restart_timeout(key, name)
        self._env.events.event(owner, "Normal", "SuccessfulCreate", f"Created pod: {name}")

    async def delete(self, key: str, owner: Any, pods: Sequence[Pod]) -> None:
        """Delete pods. If some deletions fail, raise the first error after the others have ended."""
        unsent = {pod.metadata.name for pod in pods}
        for name in unsent:
            self.expectations.expect_deletion(key, name)
        try:
            await self._env.bulk.each(partial(self._delete_one, key, owner, unsent), pods)
        finally:
            for name in unsent:
                self.expectations.deletion_observed(key, name)

    async def _delete_one(self, key: str, owner: Any, unsent: set[str], pod: Pod) -> None:
        name = pod.metadata.name
        unsent.discard(name)
        try:
            deleted = await self._env.client.delete(Pod, name, namespace=pod.metadata.namespace, uid=pod.metadata.uid)
        except NotFoundError, ConflictError:
            self.expectations.deletion_observed(key, name)  # already gone, or another pod has the name
        except ApiError as error:
            if not error.unknown_outcome:
                self.expectations.deletion_observed(key, name)
            if not isinstance(error, FencedError):
                self._env.events.event(owner, "Warning", "FailedDelete", f"Error deleting: {error}")
            raise
        else:
            self.expectations.stored(key, version_of(deleted))
            self._env.events.event(owner, "Normal", "SuccessfulDelete", f"Deleted pod: {name}")
        finally:
            self.expectations.restart_timeout(key, name)
