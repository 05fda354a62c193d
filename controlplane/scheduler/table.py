"""The node table. It has a row for every node and the pods on that node.

A row holds the labels and the allocatable amounts of its node, and the facts that the plugins give. Plugins see nothing
else of a node. So a change of a node affects scheduling exactly if it changes the row.

Invariants:

- A pod counts only once, under its uid, even if it is assumed, confirmed and updated.
- The data of a row always matches its node. A row without a node is in no set.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping
from dataclasses import fields
from enum import Enum, auto
from typing import Final, NamedTuple

from controlplane.kube.objects import pod_is_finished
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.scheduler.plugins import PLUGINS, node_state
from controlplane.scheduler.resources import allocatable
from controlplane.scheduler.snapshot import LabelIndex, PodFacts, Snapshot, shape_of

__all__ = ["NodeChange", "NodeTable"]


class NodeChange(Enum):
    """What a new version of a node means for pods that fitted no node."""

    NONE = auto()
    #: No pod fits the node that did not fit it before.
    NO_MORE_ROOM = auto()
    MAY_HAVE_ROOM = auto()


class _Row(NamedTuple):
    """All that the scheduler knows of a node."""

    allocatable: Mapping[str, int]
    labels: Mapping[str, str]
    facts: frozenset[Hashable]

    @staticmethod
    def of(node: Node) -> _Row:
        facts = frozenset([fact for plugin in PLUGINS for fact in plugin.node_facts(node)])
        return _Row(allocatable(node), dict(node.metadata.labels), facts)


_NO_NODE: Final = _Row({}, {}, frozenset())


class NodeTable:
    """All nodes and the pods placed on them. The event handlers of the scheduler keep the table up to date."""

    def __init__(self) -> None:
        self._now = Snapshot()
        self._free: list[int] = []
        self._rows: list[_Row] = []
        self._home: dict[str, str] = {}  # pod uid -> node name
        self._pods: dict[str, dict[str, PodFacts]] = {}  # node name -> pod uid -> facts; includes unknown nodes

    def __len__(self) -> int:
        return len(self._now.rows)

    # -- nodes -----------------------------------------------------------------------------------------------------

    def set_node(self, node: Node) -> NodeChange:
        """Add a node, or update its row."""
        new = _Row.of(node)
        row = self._now.rows.get(node.metadata.name)
        if row is None:
            self._describe(self._new_row(node.metadata.name), new)
            return NodeChange.MAY_HAVE_ROOM
        old = self._rows[row]
        if old == new:
            return NodeChange.NONE
        self._describe(row, new)
        only_facts = (old.allocatable, old.labels) == (new.allocatable, new.labels)
        if only_facts and node_state.only_closes(old.facts, new.facts):
            return NodeChange.NO_MORE_ROOM
        return NodeChange.MAY_HAVE_ROOM

    def remove_node(self, name: str) -> None:
        """Remove a node. Its pods are remembered, and count again if the node returns."""
        now = self._now
        row = now.rows.pop(name, None)
        if row is None:
            return
        for facts in self._pods.get(name, {}).values():
            now.remove(facts, row)
        self._describe(row, _NO_NODE)
        now.reshape(row, None)
        now.present &= ~(1 << row)
        now.names[row] = ""
        self._free.append(row)

    def _new_row(self, name: str) -> int:
        now = self._now
        if not self._free:
            self._free.append(len(now.names))
            now.names.append("")
            now.shapes.append(shape_of({}))
            for numbers in (now.cpu, now.memory, now.load, *(amounts.left for amounts in now.left.values())):
                numbers.append(0)
            self._rows.append(_NO_NODE)
        row = self._free.pop()
        now.rows[name] = row
        now.names[row] = name
        now.reshape(row, shape_of({}))
        now.present |= 1 << row
        for facts in self._pods.get(name, {}).values():
            now.place(facts, row)
        return row

    def _describe(self, row: int, new: _Row) -> None:
        """Replace the amounts, labels and facts of a node."""
        now, old = self._now, self._rows[row]
        for resource in old.allocatable.keys() | new.allocatable.keys():
            now.amounts(resource).change(row, new.allocatable.get(resource, 0) - old.allocatable.get(resource, 0))
        now.reshape(row, shape_of(new.allocatable))
        for key, value in old.labels.items() ^ new.labels.items():
            index = now.labels.setdefault(key, LabelIndex())
            index.flip(value, 1 << row)
            if not index.values:
                del now.labels[key]
        for fact in old.facts ^ new.facts:
            now.flip_fact(fact, row)
        self._rows[row] = new

    def set_namespace(self, name: str, labels: Mapping[str, str] | None) -> None:
        """Set the labels of a namespace, or remove the namespace if they are None."""
        if labels is None:
            self._now.namespaces.pop(name, None)
        else:
            self._now.namespaces[name] = labels

    # -- pods ------------------------------------------------------------------------------------------------------

    def set_pod(self, pod: Pod) -> None:
        """Count a bound pod on its node. A finished pod no longer counts."""
        if pod_is_finished(pod) or not pod.spec.nodeName:
            self.remove_pod(pod.metadata.uid)
            return
        self.assume(PodFacts.of(pod), pod.spec.nodeName)

    def assume(self, facts: PodFacts, node_name: str) -> None:
        """Count a pod on a node as if it were already bound."""
        home = self._home.get(facts.uid)
        if home is not None:
            if home == node_name and self._pods[home][facts.uid] == facts:
                return
            self.remove_pod(facts.uid)
        self._home[facts.uid] = node_name
        self._pods.setdefault(node_name, {})[facts.uid] = facts
        row = self._now.rows.get(node_name)
        if row is not None:
            self._now.place(facts, row)

    def remove_pod(self, uid: str) -> None:
        """Stop counting a pod that is deleted, finished, or was not bound after all."""
        home = self._home.pop(uid, None)
        if home is None:
            return
        facts = self._pods[home].pop(uid)
        if not self._pods[home]:
            del self._pods[home]
        row = self._now.rows.get(home)
        if row is not None:
            self._now.remove(facts, row)

    def terminate_pod(self, uid: str, new: PodFacts) -> None:
        """Replace a running pod on a known node by its terminating copy."""
        home = self._home[new.uid] = self._home.pop(uid)
        self._now.terminate(self._pods[home].pop(uid), new, self._now.rows[home])
        self._pods[home][new.uid] = new

    def home_of(self, uid: str) -> str | None:
        """The node on which a pod counts, whether it is bound or only assumed."""
        return self._home.get(uid)

    def has_lower(self, priority: int) -> bool:
        """Whether any placed pod has a lower priority."""
        return any(other < priority for other in self._now.priorities)

    def takes_pods(self, node_name: str) -> bool:
        """Whether the node exists and is neither dead nor cordoned."""
        row = self._now.rows.get(node_name)
        return row is not None and bool(node_state.usable(self._now) >> row & 1)

    def is_down(self, node_name: str) -> bool:
        """Whether the node exists but does not serve, because it is not ready or has missed heartbeats."""
        row = self._now.rows.get(node_name)
        return row is not None and not node_state.serving(self._now) >> row & 1

    def pods_on(self, node_name: str) -> Iterable[PodFacts]:
        """The pods that count on a node."""
        return self._pods.get(node_name, {}).values()

    def snapshot(self) -> Snapshot:
        """A snapshot of the current table."""
        return self._now.copy()

    @property
    def current(self) -> Snapshot:
        """The table's own snapshot, which follows all changes."""
        return self._now

    def save_pods(self) -> Callable[[], None]:
        """Return a function that puts all pods back where they are now. The nodes must then be the same as now."""
        saved, home, pods = self._now.copy(), self._home.copy(), {name: on.copy() for name, on in self._pods.items()}

        def restore() -> None:
            self._home, self._pods = home, pods
            for one in fields(saved):
                setattr(self._now, one.name, getattr(saved, one.name))

        return restore
