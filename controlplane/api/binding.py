"""Bind pods to nodes, as Kubernetes' pods/binding subresource does, but many pods in one request.

Each pod has its own transaction, and so its own revision. A client resumes a broken watch after the last
``resourceVersion`` that it has seen, and would miss other pods of the same revision. The transactions do not wait for
each other, so they share log entries.

A retry needs no request id: a pod that an earlier attempt bound is found on its node, and counts as bound.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from controlplane.api.registry import Kind, kind_of_resource
from controlplane.api.stored import storage, versions
from controlplane.api.stored.objects import Committed, ObjectStore, Stale, put_op, read_keys, read_or_skip
from controlplane.base.errors import Code
from controlplane.base.event_loop.cooperative import share_loop
from controlplane.kube.errors import ApiError
from controlplane.kube.names import check_label_key, check_label_value, check_path_segment
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.store.kv import KVStore

__all__ = ["BINDING", "BINDINGS_MAX", "bind", "check_bindings"]

#: The collection ``bindings``. Schedulers can post a Binding there instead of to the pod.
BINDING: Final = Kind("v1", "Binding", "bindings")
#: Maximum number of bindings in one request.
BINDINGS_MAX: Final = 10_000
#: Maximum number of transactions that one request has in flight.
_COMMITS_MAX: Final = 128
_POD: Final = kind_of_resource("pods")
#: The first round reads without a quorum. Pods that fail on such a read are checked again with linearizable reads.
_ROUNDS: Final = 3
_NODE: Final = kind_of_resource("nodes")
#: A binding copies these labels from the node to a pod that reads them through the downward API. Unlike in Kubernetes,
#: other pods do not get them: every local node has a zone, so clients would find unexpected labels on all their pods.
_TOPOLOGY_LABELS: Final = ("topology.kubernetes.io/region", "topology.kubernetes.io/zone")
_TOPOLOGY_PATHS: Final = frozenset({"metadata.labels", *(f"metadata.labels['{key}']" for key in _TOPOLOGY_LABELS)})


@dataclass(frozen=True, slots=True)
class _Ready:
    """A pod that can be bound: the index of its binding, its key, the revision that was read, and the new value."""

    index: int
    key: bytes
    mod_revision: int
    value: bytes


async def bind(
    store: ObjectStore, bindings: Sequence[api_pb2.Binding], *, options: api_pb2.WriteOptions, now_s: int
) -> list[api_pb2.BindResult]:
    """Bind pods to nodes. Returns one result for each binding, in order. A pod that is already on the requested node
    counts as bound, with the reason AlreadyBound.

    Raises:
        ApiError: a binding is malformed, or there are too many.
        FencedError: the writer is no longer the leader. Some pods may have been bound before that.
        UnavailableError: with ``unknown_outcome``, some pods may be bound.
    """
    check_bindings(bindings)
    results: list[api_pb2.BindResult | None] = [None] * len(bindings)
    for round_number in range(_ROUNDS):
        pending = [i for i, result in enumerate(results) if result is None or not result.bound]
        if not pending:
            break
        ready: list[_Ready] = []
        keys = {index: storage.storage_key(_POD, bindings[index].namespace, bindings[index].name) for index in pending}
        by_key = await _objects(store.kv, _POD, list(keys.values()), serializable=round_number == 0)
        pods = [(index, by_key.get(key)) for index, key in keys.items()]
        readers = {index for index, pod in pods if pod is not None and _reads_topology(pod)}
        topology = await _topology(store.kv, sorted({bindings[index].node_name for index in readers}))
        for index, found in pods:
            await share_loop()
            labels = topology.get(bindings[index].node_name, {}) if index in readers else {}
            judged = _judge(bindings[index], found, index, labels, now_s)
            if isinstance(judged, _Ready):
                ready.append(judged)
            else:
                results[index] = judged
        if options.dry_run:
            for pod in ready:
                results[pod.index] = api_pb2.BindResult(bound=True)
            break
        has_bound = any(result is not None and result.bound for result in results)
        for pod, is_stored in zip(ready, await _commit(store, ready, options, has_bound=has_bound), strict=True):
            results[pod.index] = (
                api_pb2.BindResult(bound=True)
                if is_stored
                else _refused("Conflict", "the pod was modified while it was being bound")
            )
        if round_number and not ready:
            break  # checked with linearizable reads: there is nothing left to try
    return [result or _refused("Conflict", "not judged") for result in results]


def check_bindings(bindings: Sequence[api_pb2.Binding]) -> None:
    """Raise ApiError if a binding is malformed, or if there are too many."""
    if len(bindings) > BINDINGS_MAX:
        raise _bad(f"bindings: {len(bindings)} in one request; at most {BINDINGS_MAX}")
    seen: set[tuple[str, str]] = set()
    for index, binding in enumerate(bindings):
        for name, value in (("namespace", binding.namespace), ("name", binding.name)):
            if problem := check_path_segment(value):
                raise _bad(f'bindings[{index}].{name}: Invalid value: "{value}": {problem}')
        if not binding.node_name:
            raise _bad(f"bindings[{index}].node_name: Required value")
        for key, value in binding.labels.items():
            if problem := check_label_key(key) or check_label_value(value):
                raise _bad(f"bindings[{index}].labels: Invalid value: {problem}")
        if (binding.namespace, binding.name) in seen:
            raise _bad(f'bindings[{index}]: Duplicate value: "{binding.namespace}/{binding.name}"')
        seen.add((binding.namespace, binding.name))


def _reads_topology(pod: Pod) -> bool:
    """Whether a variable or a file of the pod shows a topology label."""
    spec = pod.spec
    paths = [one.valueFrom.fieldRef.fieldPath for each in (*spec.initContainers, *spec.containers) for one in each.env]
    for source in (volume.volumeSource for volume in spec.volumes):
        for files in (source.downwardAPI.items, *(one.downwardAPI.items for one in source.projected.sources)):
            paths += [file.fieldRef.fieldPath for file in files]
    return not _TOPOLOGY_PATHS.isdisjoint(paths)


async def _topology(kv: KVStore, names: Sequence[str]) -> dict[str, dict[str, str]]:
    """The topology labels of each node that exists."""
    found: dict[str, dict[str, str]] = {}
    for key_of in (storage.storage_key, storage.old_key_of):  # nodes have their old keys until they are relocated
        keys = [key_of(_NODE, "", name) for name in names if name not in found]
        for node in (await _objects(kv, _NODE, keys, serializable=True)).values():
            labels = node.metadata.labels
            found[node.metadata.name] = {key: labels[key] for key in _TOPOLOGY_LABELS if key in labels}
    return found


async def _objects(kv: KVStore, kind: Kind, keys: Sequence[bytes], *, serializable: bool) -> dict[bytes, Any]:
    """The objects by their keys. Missing and unreadable ones are left out."""
    return {
        found.key: storage.decode(kind, raw, found.mod_revision)
        async for found in read_keys(kv, keys, serializable=serializable)
        if (raw := read_or_skip(kind, found))
    }


def _judge(
    binding: api_pb2.Binding, pod: Pod | None, index: int, labels: Mapping[str, str], now_s: int
) -> _Ready | api_pb2.BindResult:
    if pod is None:
        return _refused("NotFound", f'pods "{binding.name}" not found')
    if binding.uid and pod.metadata.uid != binding.uid:
        why = f"Precondition failed: UID in precondition: {binding.uid}, UID in object meta: {pod.metadata.uid}"
        return _refused("NotFound", why)
    if pod.spec.nodeName:
        text = f'pod {binding.name} is already assigned to node "{pod.spec.nodeName}"'
        if pod.spec.nodeName == binding.node_name:
            return api_pb2.BindResult(bound=True, reason="AlreadyBound", message=text)
        return _refused("AlreadyBound", text)
    if pod.metadata.HasField("deletionTimestamp"):
        return _refused("Deleted", f'pod "{binding.name}" is being deleted, cannot be assigned to a node')
    if pod.spec.schedulingGates:
        return _refused("Conflict", f"pod {binding.name} has non-empty .spec.schedulingGates")
    if binding.resource_version and pod.metadata.resourceVersion != binding.resource_version:
        return _refused("Conflict", f'pod "{binding.name}" has been modified since it was read')
    revision = int(pod.metadata.resourceVersion)
    pod.spec.nodeName = binding.node_name
    pod.metadata.labels.update({**binding.labels, **labels})
    pod.metadata.annotations.update(binding.annotations)
    pod.status.ClearField("nominatedNodeName")
    _set_scheduled(pod, now_s)
    key, (value, raw) = storage.storage_key(_POD, binding.namespace, binding.name), storage.encode(_POD, pod)
    versions.announce(_POD, key, value, raw)
    return _Ready(index, key, revision, value)


def _set_scheduled(pod: Pod, now_s: int) -> None:
    condition = next((c for c in pod.status.conditions if c.type == "PodScheduled"), None)
    if condition is None:
        condition = pod.status.conditions.add(type="PodScheduled")
    condition.Clear()
    condition.type, condition.status = "PodScheduled", "True"
    condition.lastTransitionTime.seconds = now_s


async def _commit(
    store: ObjectStore, pods: Sequence[_Ready], options: api_pb2.WriteOptions, *, has_bound: bool
) -> list[bool]:
    """Store the pods, many at a time. Returns for each pod whether it was stored. If this call or an earlier one
    (``has_bound``) has bound a pod, an error has ``unknown_outcome``.

    The transactions have no request ids. They compare mod revisions, which never occur again. So at most one attempt
    binds a pod, however often and however late it is repeated, and the next attempt reads that the pod is bound.
    """
    fence = options.fence if options.fence.key else None

    async def commit(pod: _Ready) -> Committed | Stale:
        await share_loop()
        return await store.commit({pod.key: pod.mod_revision}, [put_op(pod.key, pod.value)], fence=fence)

    stored: list[bool] = []
    for start in range(0, len(pods), _COMMITS_MAX):
        outcomes = await asyncio.gather(*map(commit, pods[start : start + _COMMITS_MAX]), return_exceptions=True)
        stored += [isinstance(outcome, Committed) for outcome in outcomes]
        if errors := [outcome for outcome in outcomes if isinstance(outcome, BaseException)]:
            error = next((one for one in errors if getattr(one, "unknown_outcome", False)), errors[0])
            if isinstance(error, ApiError) and (has_bound or any(stored)):
                error.unknown_outcome = True
            raise error
    return stored


def _refused(reason: str, message: str) -> api_pb2.BindResult:
    return api_pb2.BindResult(reason=reason, message=message)


def _bad(message: str) -> ApiError:
    return ApiError(Code.INVALID_ARGUMENT, message, reason="Invalid")
