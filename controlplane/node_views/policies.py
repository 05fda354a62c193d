"""Finds what each node needs to enforce NetworkPolicies: its own pods, the policies that select them, and the addresses
of their peers. Each group of peers is computed once, and only while a node needs it.

Invariant: a pod appears in the topic of its node only together with all policies that were known when the pod was, and
with all their groups. So a node that finds a pod there can isolate it completely.

A node gets no further groups of a namespace whose selectors exceed :data:`SELECTING_COST_MAX`. They then allow nothing.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.event_loop.cooperative import CooperativeLoop, call_cooperatively
from controlplane.client.caches import Cache
from controlplane.client.encoded_objects import EncodedObjects
from controlplane.kube.labels import Labels, Predicate, compile_selector
from controlplane.kube.network_policies import PeerGroup, as_network_policy, ingress_pod, peer_groups, policy_part_of
from controlplane.kube.objects import pod_is_finished, queue_key
from controlplane.node_views.topics import Subscription, Topic
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node, Pod
from controlplane.pb.k8s.meta_v1_pb2 import LabelSelector, ObjectMeta
from controlplane.pb.k8s.networking_v1_pb2 import NetworkPolicy
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["OWN_PODS", "POLICY_PREFIX", "PolicyIndex"]

log = logging.getLogger("quarterdeck.views")

#: The topic with the pods of the follower's node, by uid.
OWN_PODS: Final = "own pods"
#: Each version of a policy is a topic with one entry. So a node gets a new version together with its groups.
POLICY_PREFIX: Final = "policy "
#: The comparisons with labels that the policies of one namespace may need on one node.
SELECTING_COST_MAX = 4_000_000
_GROUP_COST: Final = 100


@dataclass(frozen=True, slots=True)
class _Policy:
    topic: Topic
    selects: Predicate
    message: NetworkPolicy


@dataclass(eq=False, slots=True)
class _Subscriber:
    """A process that follows the view of a node."""

    subscription: Subscription
    pods: Topic = field(default_factory=lambda: Topic(OWN_PODS))
    topics: set[Topic] = field(default_factory=set)
    is_served: asyncio.Event = field(default_factory=asyncio.Event)


class _Group:
    """The addresses of the pods that a peer selects. Two pods may have the same address for a moment."""

    def __init__(self, peer: PeerGroup) -> None:
        self.peer = peer
        self.topic = Topic(peer.name)
        self.cost = _GROUP_COST
        self._selects = compile_selector(peer.pods)
        self.selects_namespace = None if peer.namespaces is None else compile_selector(peer.namespaces)
        self._of_pod: dict[str, tuple[str, ...]] = {}
        self._holders: Counter[str] = Counter()

    def update(self, uid: str, pod: Pod | None) -> None:
        """Note the state of a pod. None: it is gone, or its namespace is not selected."""
        now = self.peer.keys_of(pod) if pod is not None and self._selects(pod.metadata.labels) else ()
        before = self._of_pod.pop(uid, ())
        if now:
            self._of_pod[uid] = now
        if now == before:
            return
        self._holders.update(now)
        self._holders.subtract(before)
        for key in {*before, *now}:
            self.topic.put(key, b"" if self._holders[key] else None)
            if not self._holders[key]:
                del self._holders[key]


class PolicyIndex:
    """Keeps the topics of policies up to date. The owner calls :meth:`update` whenever ``changed`` is set, and
    publishes the topics in ``unpublished``."""

    def __init__(
        self, policies: Cache[Unstructured], namespaces: Cache[Namespace], pods: Cache[Pod], clock: Clock
    ) -> None:
        self._clock = clock
        self.changed = asyncio.Event()
        self.unpublished: set[Topic] = set()
        #: The changes since the start of the last update. A pod is stored under its namespace and uid.
        self._new_policies: dict[tuple[str, str], Unstructured | None] = {}
        self._new_labels: dict[str, Labels] = {}
        self._new_pods: dict[tuple[str, str], Pod | None] = {}
        self._due_nodes: set[str] = set()
        self._has_unused_groups = False
        #: The state at the start of the last update. The first three are by namespace.
        self._policies: defaultdict[str, dict[str, _Policy]] = defaultdict(dict)
        self._labels: dict[str, Labels] = {}
        self._pods: defaultdict[str, EncodedObjects[str, Pod]] = defaultdict(lambda: EncodedObjects(Pod))
        self._pods_on: defaultdict[str, EncodedObjects[str, Pod]] = defaultdict(lambda: EncodedObjects(Pod))
        self._groups: dict[str, _Group] = {}
        self._groups_in: defaultdict[str, set[_Group]] = defaultdict(set)
        self._subscribers: dict[str, set[_Subscriber]] = {}
        policies.on_change(self._policy_changed)
        namespaces.on_change(self._namespace_changed)
        pods.on_change(self._pod_changed)

    @contextmanager
    def serving(self, node: str, subscription: Subscription) -> Iterator[asyncio.Event]:
        """Keep the topics of a node in a subscription. Yield an event that is set when it has them."""
        subscriber = _Subscriber(subscription)
        subscription.add(subscriber.pods)
        self._subscribers.setdefault(node, set()).add(subscriber)
        self._due_nodes.add(node)
        self.changed.set()
        try:
            yield subscriber.is_served
        finally:
            self._subscribers[node].remove(subscriber)
            if not self._subscribers[node]:
                del self._subscribers[node]
            self._has_unused_groups = True

    def _policy_changed(self, old: Unstructured | None, new: Unstructured | None) -> None:
        meta = (new or old or Unstructured()).metadata
        self._new_policies[meta.namespace, meta.name] = new
        self.changed.set()

    def _namespace_changed(self, old: Namespace | None, new: Namespace | None) -> None:
        self._new_labels[(new or old or Namespace()).metadata.name] = dict(new.metadata.labels) if new else {}
        self.changed.set()

    def _pod_changed(self, old: Pod | None, new: Pod | None) -> None:
        pod = new or old or Pod()
        if pod.spec.nodeName or (old is not None and old.spec.nodeName):  # a restore can unbind a pod
            is_placed = new is not None and bool(new.spec.nodeName) and not pod_is_finished(new)
            self._new_pods[pod.metadata.namespace, pod.metadata.uid] = policy_part_of(pod) if is_placed else None
            self.changed.set()

    def node_changed(self, old: Node | None, new: Node | None) -> None:
        """Note a change of a Node. Its Ingress can be a peer."""
        before = ingress_pod(old) if old is not None else None
        after = ingress_pod(new) if new is not None else None
        if before != after and (pod := after or before) is not None:
            self._new_pods[pod.metadata.namespace, pod.metadata.uid] = after
            self.changed.set()

    async def update(self) -> None:
        """Apply the changes that the caches have reported so far. Only one call may run at a time."""
        self.changed.clear()
        policies, labels, pods, due = self._new_policies, self._new_labels, self._new_pods, self._due_nodes
        self._new_policies, self._new_labels, self._new_pods, self._due_nodes = {}, {}, {}, set()
        turns, changed = CooperativeLoop(self._clock), dict[str, set[str]]()
        for (namespace, uid), pod in pods.items():
            await turns.give()
            for node in self._place(namespace, uid, pod):
                changed.setdefault(node, set()).add(uid)
            for group in self._groups_in.get(namespace, ()):
                await turns.give()
                self._update_group(group, uid, pod)
        for namespace, of_namespace in labels.items():
            await self._relabel(namespace, of_namespace, turns)
        for (namespace, name), stored in policies.items():
            await turns.give()
            self._policies[namespace].pop(name, None)
            if stored is not None and (policy := await call_cooperatively(stored.ByteSize(), _parsed, stored)):
                self._policies[namespace][name] = policy
            if not self._policies[namespace]:
                del self._policies[namespace]
        for namespace in {namespace for namespace, _ in policies}:
            for pod in self._pods.get(namespace, {}).values():
                await turns.give()
                due.add(pod.spec.nodeName)
        for node in (due | changed.keys()) & self._subscribers.keys():
            await turns.give()
            await self._serve(node, changed.get(node, set()), turns)
        if self._has_unused_groups:
            self._forget_unused_groups()

    def _place(self, namespace: str, uid: str, pod: Pod | None) -> set[str]:
        """Store a pod, and return the nodes that had it or have it now."""
        nodes = set()
        if (old := self._pods[namespace].pop(uid, None)) is not None:
            nodes.add(node := old.spec.nodeName)
            self._pods_on[node].pop(uid, None)  # a client of the etcd API can give two pods the same uid
            if not self._pods_on[node]:
                del self._pods_on[node]
        if pod is not None:
            nodes.add(node := pod.spec.nodeName)
            self._pods[namespace][uid] = pod
            self._pods_on[node][uid] = pod
        elif not self._pods[namespace]:
            del self._pods[namespace]
        return nodes

    def _update_group(self, group: _Group, uid: str, pod: Pod | None) -> None:
        group.update(uid, pod)
        self.unpublished.add(group.topic)

    async def _relabel(self, namespace: str, labels: Labels, turns: CooperativeLoop) -> None:
        """Every namespace has a label with its name, so empty labels mean that it is gone."""
        self._labels[namespace] = labels
        if not labels:
            del self._labels[namespace]
        for group in self._groups.values():
            if group.selects_namespace is not None:
                await turns.give()
                await self._select(group, namespace, turns, is_in=bool(labels) and group.selects_namespace(labels))

    async def _select(self, group: _Group, namespace: str, turns: CooperativeLoop, *, is_in: bool) -> None:
        """Add the pods of a namespace to a group, or remove them."""
        if is_in == (group in self._groups_in.get(namespace, ())):
            return
        self._groups_in[namespace] ^= {group}
        if not self._groups_in[namespace]:
            del self._groups_in[namespace]
        for uid, pod in self._pods.get(namespace, {}).items():
            await turns.give()
            self._update_group(group, uid, pod if is_in else None)

    async def _serve(self, node: str, changed: set[str], turns: CooperativeLoop) -> None:
        """Update the followers of a node. ``changed`` has the uids of its changed pods."""
        pods = dict(self._pods_on.get(node, {}))
        topics: set[Topic] = set()
        for namespace in {pod.metadata.namespace for pod in pods.values()} & self._policies.keys():
            labels = [pod.metadata.labels for pod in pods.values() if pod.metadata.namespace == namespace]
            left = SELECTING_COST_MAX
            for _, policy in sorted(self._policies[namespace].items()):
                await turns.give()
                if not any(map(policy.selects, labels)):
                    continue
                topics.add(policy.topic)
                for peer in peer_groups(policy.message):
                    await turns.give()
                    group = self._groups.get(peer.name) or await self._new_group(peer, left, turns)
                    left = -1 if group is None else left - group.cost
                    if group is None or left < 0:
                        break
                    topics.add(group.topic)
        for subscriber in self._subscribers.get(node, ()):
            for topic in topics - subscriber.topics:
                subscriber.subscription.add(topic)
            for topic in subscriber.topics - topics:
                subscriber.subscription.drop(topic)
                self._has_unused_groups = True
            subscriber.topics = topics
            for uid in subscriber.pods.entries.keys() - pods.keys():
                subscriber.pods.put(uid, None)
            for uid, pod in pods.items():
                if uid in changed or uid not in subscriber.pods.entries:
                    subscriber.pods.put(uid, _own_part(pod))
            subscriber.pods.publish()
            if node not in self._due_nodes:  # a newcomer may know changes that only the next update applies
                subscriber.is_served.set()

    async def _new_group(self, peer: PeerGroup, cost_max: int, turns: CooperativeLoop) -> _Group | None:
        """Compute a group. Return None if that would cost too much."""
        group, namespaces = _Group(peer), [peer.namespace]
        if peer.namespaces is not None and group.selects_namespace is not None:
            group.cost += len(self._labels) * _terms(peer.namespaces)
            if group.cost > cost_max:
                return None
            namespaces = [name for name, labels in self._labels.items() if group.selects_namespace(labels)]
        group.cost += sum(len(self._pods.get(name, ())) for name in namespaces) * _terms(peer.pods)
        if group.cost > cost_max:
            return None
        for namespace in namespaces:
            await self._select(group, namespace, turns, is_in=True)
        group.topic.publish()
        self._groups[peer.name] = group
        self._has_unused_groups = True  # the node may have left meanwhile
        return group

    def _forget_unused_groups(self) -> None:
        self._has_unused_groups = False
        if unused := {group for group in self._groups.values() if not group.topic.subscriptions}:
            self._groups = {name: group for name, group in self._groups.items() if group not in unused}
            left = ((namespace, groups - unused) for namespace, groups in self._groups_in.items())
            self._groups_in = defaultdict(set, {namespace: groups for namespace, groups in left if groups})


def _terms(selector: LabelSelector) -> int:
    return max(1, len(selector.matchLabels) + len(selector.matchExpressions))


def _own_part(pod: Pod) -> bytes:
    part = policy_part_of(pod)
    part.metadata.ClearField("resourceVersion")
    return part.SerializeToString(deterministic=True)


def _parsed(stored: Unstructured) -> _Policy | None:
    try:
        policy = as_network_policy(stored)
    except ValueError as error:
        log.warning("event=policy_ignored policy=%s reason=%r", queue_key(stored), str(error))
        return None
    meta = stored.metadata
    policy.metadata.CopyFrom(ObjectMeta(namespace=meta.namespace, name=meta.name))
    topic = Topic(f"{POLICY_PREFIX}{queue_key(stored)} {meta.resourceVersion}")
    topic.put("", policy.SerializeToString(deterministic=True))
    topic.publish()
    return _Policy(topic, compile_selector(policy.spec.podSelector), policy)
