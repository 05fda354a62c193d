"""Resolves the selectors of experiments to names of processes, pods and containers, based on the latest observation of
the cluster.

Selectors:

- ``r1``, ``node-2``: a process by name.
- ``leader``, ``follower``, ``replica`` (any), ``majority``, ``minority``, ``all-replicas``.
- ``manager``, ``scheduler``, ``controllers``: the replica whose manager process is appointed; that process runs the
  scheduler and the controllers.
- ``node`` (any), ``all-nodes``, ``busiest-node``, ``node-of-pod`` (a node with pods of the workload).
- ``zone`` (any), ``zone-of-pod`` (a zone with pods of the workload), ``zone-1`` and so on.
- ``pod`` (any pod of the workload), ``pod/NAME``, ``all-pods``, ``pod-of/NAMESPACE/KIND/NAME`` (any Ready pod of
  that workload). Pods of other applications never match.
- ``container`` (any container of the workload), ``container/POD/NAME``.
- ``address-holder``, ``other-machine`` (any without the address), ``majority-with-holder``: test machines, by the
  address of ``qd address api``. The replica and the node of a machine have its name, such as ``m1``.
- ``victim``: a node that an active fault has hit, if possible one whose replica is down.
- ``cluster``: no process in particular.

A local cluster has as many zones as replicas. Zone i contains replica i, and the nodes are distributed over the zones
in turn.

``labels`` is a label selector as in ``kubectl -l``. Only the pods that match it count, or for ``node`` and
``all-nodes`` only such nodes.

``mode`` limits how many of the matching names are chosen, with the terms of Chaos Mesh: one, all, fixed (``value`` of
them), fixed-percent, random-max-percent. The random source chooses them, so the same seed gives the same choice.
"""

from __future__ import annotations

import difflib
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from chaos.cluster.observe import ObservedPod
from controlplane.base.errors import ConfigError, StatusError
from controlplane.base.rand import Rand
from controlplane.kube.selector_text import parse_label_selector

__all__ = [
    "MODES",
    "OF_NODES",
    "SELECTORS",
    "ObservedCluster",
    "TargetError",
    "check_labels",
    "check_selector",
    "majority_of",
    "pick",
    "quorum_lost",
    "reached",
    "resolve",
    "sample",
    "zones",
]

MODES: Final = ("one", "all", "fixed", "fixed-percent", "random-max-percent")
#: Selector -> default mode, if the experiment names none.
SELECTORS: Final[Mapping[str, str]] = {
    "leader": "one",
    "manager": "one",
    "scheduler": "one",
    "controllers": "one",
    "follower": "one",
    "replica": "one",
    "majority": "all",
    "minority": "all",
    "all-replicas": "all",
    "node": "one",
    "all-nodes": "all",
    "busiest-node": "one",
    "node-of-pod": "one",
    "zone": "all",
    "zone-of-pod": "all",
    "pod": "one",
    "all-pods": "all",
    "container": "one",
    "address-holder": "one",
    "other-machine": "one",
    "majority-with-holder": "all",
    "victim": "one",
    "cluster": "all",
}
#: The selectors that ``labels`` can narrow: by the labels of nodes, and by those of pods.
OF_NODES: Final = ("node", "all-nodes")
_OF_PODS: Final = ("pod", "all-pods", "pod-of", "container", "node-of-pod", "busiest-node", "zone-of-pod")


class TargetError(ConfigError):
    """No process, pod or container fits the selector now."""


@dataclass(frozen=True, slots=True)
class ObservedCluster:
    """The observed state of the cluster, as selectors need it. ``down`` has the replicas that a fault has taken out of
    service or that do not answer."""

    replicas: tuple[str, ...]
    nodes: tuple[str, ...]
    leader: str | None = None
    #: The replica whose manager process is appointed. It is None if the leader itself runs the controllers and the
    #: scheduler.
    manager: str | None = None
    term: int = 0
    down: frozenset[str] = frozenset()
    pods: tuple[ObservedPod, ...] = field(default=())
    #: How many pods the target requested when the trial began.
    wanted: int = 0
    member_ids: Mapping[str, int] = field(default_factory=dict)
    #: Members of the etcd cluster, if the state is stored in one.
    store: tuple[str, ...] = ()
    #: Members of that etcd cluster that are down.
    store_down: frozenset[str] = frozenset()
    #: Pairs of processes whose link is cut by an active fault, in either direction.
    cut: frozenset[frozenset[str]] = frozenset()
    #: The test machines that have the cluster's movable address.
    holders: tuple[str, ...] = ()
    #: ``wanted`` for each workload of the target.
    wanted_of: Mapping[str, int] = field(default_factory=dict)
    #: The victims of the active faults: first those whose replicas are down, then the newest.
    victims: tuple[str, ...] = ()
    #: The labels of each node. They are read only for a fault that chooses nodes by them.
    node_labels: Mapping[str, Mapping[str, str]] = field(default_factory=dict)


def majority_of(size: int) -> int:
    """Return the size of a majority of ``size`` members."""
    return size // 2 + 1


def quorum_lost(seen: ObservedCluster, unavailable: Sequence[str]) -> bool:
    """Report whether the quorum is lost if these processes fail too: no replica would reach a majority, including
    itself, or the etcd cluster that stores the state would have no majority."""
    members_up = [name for name in seen.store if name not in seen.store_down and name not in unavailable]
    if seen.store and len(members_up) < majority_of(len(seen.store)):
        return True
    up = [name for name in seen.replicas if name not in seen.down and name not in unavailable]
    return not any(1 + reached(seen, name, up) >= majority_of(len(seen.replicas)) for name in up)


def reached(seen: ObservedCluster, name: str, others: Sequence[str]) -> int:
    """Count the others that this process can reach in both directions, given the links that are cut."""
    return sum(1 for other in others if other != name and frozenset((name, other)) not in seen.cut)


def zones(seen: ObservedCluster) -> dict[str, tuple[str, ...]]:
    """Return zone -> the replica and the nodes in it."""
    count = max(1, len(seen.replicas))
    return {
        f"zone-{i + 1}": (*seen.replicas[i : i + 1], *(n for j, n in enumerate(seen.nodes) if j % count == i))
        for i in range(count)
    }


def check_selector(selector: str) -> None:
    """Refuse a selector that is invalid on every cluster.

    Raises:
        ConfigError: the selector is unknown; the message suggests the most similar one.
    """
    if selector in SELECTORS or selector.startswith(("pod/", "zone-", "node-", "etcd-")):
        return
    if selector[:1] in {"r", "m"} and selector[1:].isdigit():
        return
    if selector.startswith("container/"):
        if len(parts := selector.split("/")) != 3 or not all(parts):
            raise ConfigError(f"target {selector!r}: must be container/POD/NAME, for one container of one pod")
        return
    if selector.startswith("pod-of/"):
        if len(parts := selector.split("/")) != 4 or not all(parts):
            raise ConfigError(f"target {selector!r}: must be pod-of/NAMESPACE/KIND/NAME, for one pod of a workload")
        return
    near = difflib.get_close_matches(selector, SELECTORS, n=1)
    raise ConfigError(
        f"target {selector!r}: unknown{f'; did you mean {near[0]!r}?' if near else ''}; there are: "
        f"{', '.join(SELECTORS)}, and names such as r1, node-2, zone-1, pod/NAME, container/POD/NAME"
    )


def check_labels(selector: str, labels: object) -> None:
    """Raise ConfigError unless ``labels`` is a label selector that can narrow this target."""
    if not isinstance(labels, str) or not labels.strip():
        raise ConfigError(f"labels {labels!r}: must be a selector as for kubectl -l, such as role=primary")
    if ("pod-of" if selector.startswith("pod-of/") else selector) not in (*_OF_PODS, *OF_NODES):
        raise ConfigError(f"labels cannot narrow the target {selector!r}; use {', '.join((*_OF_PODS, *OF_NODES))}")
    try:
        parse_label_selector(labels)
    except StatusError as error:
        raise ConfigError(error.message) from error


def _with_labels(seen: ObservedCluster, selector: str, labels: str) -> ObservedCluster:
    check_labels(selector, labels)
    matches = parse_label_selector(labels)
    if selector in OF_NODES:
        return replace(seen, nodes=tuple(name for name in seen.nodes if matches(seen.node_labels.get(name, {}))))
    return replace(seen, pods=tuple(pod for pod in seen.pods if matches(pod.labels)))


def resolve(
    seen: ObservedCluster,
    selector: str,
    rand: Rand,
    *,
    mode: str | None = None,
    value: int = 0,
    labels: str | None = None,
) -> tuple[str, ...]:
    """Resolve a selector to at least one name. Only the selector ``cluster`` gives none.

    Raises:
        TargetError: nothing matches now.
        ConfigError: the selector, the mode or its value is invalid.
    """
    check_selector(selector)
    found = _candidates(seen if labels is None else _with_labels(seen, selector, labels), selector, rand)
    if not found and labels is not None:
        among = "node" if selector in OF_NODES else f"Ready pod of {', '.join(seen.wanted_of) or 'the workload'}"
        raise TargetError(f"target {selector!r}: no {among} has the labels {labels!r} now")
    if not found and selector.startswith(("pod/", "container/")):
        name = selector.split("/")[1]
        if same := [pod.name for pod in seen.pods if pod.name == f"{name}.{pod.namespace}"]:
            raise TargetError(f"target {selector!r}: several namespaces have this pod; choose from: {', '.join(same)}")
        raise TargetError(
            f"target {selector!r}: nothing matches now among the pods of {', '.join(seen.wanted_of) or 'the workload'}"
            "; a run never touches the pods of another application, so name this pod's workload with -n and --workload"
        )
    if not found and selector != "cluster":
        raise TargetError(f"target {selector!r}: nothing matches now ({_state(seen)})")
    usual = "one" if selector.startswith("pod-of/") else SELECTORS.get(selector, "all")
    return _narrow(found, mode or usual, value, rand)


def _candidates(seen: ObservedCluster, selector: str, rand: Rand) -> tuple[str, ...]:
    up = tuple(name for name in seen.replicas if name not in seen.down)
    size = len(seen.replicas)
    if selector == "leader":
        return (seen.leader,) if seen.leader else ()
    if selector in {"manager", "scheduler", "controllers"}:
        return tuple(filter(None, [seen.manager or seen.leader]))
    if selector == "follower":
        return tuple(name for name in up if name != seen.leader)
    if selector == "victim":
        return tuple(name for name in seen.victims if name in seen.nodes)[:1]
    if selector == "majority":
        return tuple(sorted(sample(seen.replicas, majority_of(size), rand)))
    if selector == "minority":
        return tuple(sorted(sample(seen.replicas, size - majority_of(size), rand)))
    if selector in {"address-holder", "other-machine", "majority-with-holder"}:
        return _by_address(seen, selector, rand)
    if selector in {"busiest-node", "node-of-pod"}:
        on = _pods_on(seen)
        if selector == "busiest-node":
            return tuple(sorted(on, key=lambda name: (-on[name], name))[:1])
        return tuple(sorted(on))
    if selector in {"zone", "zone-of-pod"}:
        on = _pods_on(seen)
        among = [names for _, names in sorted(zones(seen).items()) if selector == "zone" or any(n in on for n in names)]
        return pick(among, rand) if among else ()
    if selector.startswith("zone-"):
        return zones(seen).get(selector, ())
    if selector in {"pod", "all-pods"} or selector.startswith("pod-of/"):
        workload = selector.partition("/")[2].lower()
        live = [pod for pod in seen.pods if pod.ready and not pod.deleting]
        return tuple(f"pod/{pod.name}" for pod in live if workload in {"", pod.workload})
    if selector.startswith("pod/"):
        return (selector,) if any(f"pod/{pod.name}" == selector for pod in seen.pods) else ()
    if selector == "container":
        live = [pod for pod in seen.pods if pod.ready and not pod.deleting]
        return tuple(f"container/{pod.name}/{name}" for pod in live for name, _ in pod.containers)
    if selector.startswith("container/"):
        return _container(seen, selector)
    groups = {"replica": up, "all-replicas": seen.replicas, "node": seen.nodes, "all-nodes": seen.nodes, "cluster": ()}
    if selector in groups:
        return groups[selector]
    return (selector,) if selector in {*seen.replicas, *seen.nodes, *seen.store} else ()


def _by_address(seen: ObservedCluster, selector: str, rand: Rand) -> tuple[str, ...]:
    if selector == "address-holder" or not seen.holders:
        return seen.holders
    others = tuple(name for name in seen.replicas if name not in seen.holders and name not in seen.down)
    if selector == "other-machine":
        return others
    return tuple(sorted([seen.holders[0], *sample(others, majority_of(len(seen.replicas)) - 1, rand)]))


def _pods_on(seen: ObservedCluster) -> Counter[str]:
    """Return node -> how many Ready pods of the workload run on it. Nodes without such pods are not included."""
    return Counter(pod.node for pod in seen.pods if pod.ready and not pod.deleting and pod.node in seen.nodes)


def _container(seen: ObservedCluster, selector: str) -> tuple[str, ...]:
    _, pod_name, name = selector.split("/")
    pod = next((pod for pod in seen.pods if pod.name == pod_name), None)
    if pod is None:
        return ()
    names = [each for each, _ in pod.containers]
    if name not in names:
        raise TargetError(f"target {selector!r}: {pod_name} has no container {name!r}; it has: {', '.join(names)}")
    return (selector,)


def _narrow(found: Sequence[str], mode: str, value: int, rand: Rand) -> tuple[str, ...]:
    if mode not in MODES:
        raise ConfigError(f"mode {mode!r}: must be one of {', '.join(MODES)}")
    if mode == "all" or not found:
        return tuple(found)
    if mode == "one":
        return (pick(found, rand),)
    if mode == "fixed":
        if not 1 <= value <= len(found):
            raise ConfigError(f"mode fixed: value {value}: must be 1 to {len(found)}")
        count = value
    else:
        if not 1 <= value <= 100:
            raise ConfigError(f"mode {mode}: value {value}: must be a percentage, 1 to 100")
        most = max(1, len(found) * value // 100)
        count = most if mode == "fixed-percent" else rand.randint(1, most)
    return tuple(sorted(sample(found, count, rand)))


def pick[T](among: Sequence[T], rand: Rand) -> T:
    """Return a random element."""
    return among[rand.randint(0, len(among) - 1)]


def sample[T](among: Sequence[T], count: int, rand: Rand) -> list[T]:
    """Return ``count`` random elements without repetition."""
    left = list(among)
    return [left.pop(rand.randint(0, len(left) - 1)) for _ in range(min(count, len(left)))]


def _state(seen: ObservedCluster) -> str:
    down = f"; down: {', '.join(sorted(seen.down))}" if seen.down else ""
    return f"leader: {seen.leader or 'none'}; {len(seen.pods)} pods{down}"
