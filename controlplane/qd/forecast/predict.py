"""Compute the forecast for machines and zones. The module has no side effects."""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Any, Final

from controlplane.base.errors import ConfigError
from controlplane.base.event_loop.cooperative import call_cooperatively, let_others_run
from controlplane.controllers.nodes.nodelifecycle_decide import LifecycleConfig
from controlplane.diagnosis.workload import natural
from controlplane.kube.backups import FAILOVER_S, is_local
from controlplane.kube.objects import node_is_ready, node_is_silent
from controlplane.qd.forecast import explain
from controlplane.qd.forecast.index import ClusterIndex, belongs_to_node
from controlplane.qd.forecast.majority import VotingReplicas
from controlplane.qd.forecast.objects import ClusterObjects
from controlplane.qd.forecast.playback import Playback, stops_evictions
from controlplane.qd.forecast.result import Effect, Forecast, PlaceForecast, Severity, some
from controlplane.qd.forecast.volumes import TiedVolumes
from controlplane.scheduler.scheduler import DEFAULT_SCHEDULER

__all__ = ["predict", "predict_cooperatively"]

_ZONE: Final = "topology.kubernetes.io/zone"
_OLD_ZONE: Final = "failure-domain.beta.kubernetes.io/zone"
_KNOWN_OWNERS: Final = frozenset({"DaemonSet", "Job", "Node", "ReplicaSet", "ReplicationController", "StatefulSet"})


@dataclass(frozen=True, slots=True)
class _Place:
    name: str
    kind: str
    nodes: list[str] = field(default_factory=list)
    replicas: list[str] = field(default_factory=list)


def predict(
    objects: ClusterObjects,
    control_plane: VotingReplicas,
    now_ms: int,
    names: Sequence[str] = (),
    *,
    with_zones: bool = True,
    moves_volumes: bool = False,
    on_progress: Callable[[int, int], object] = lambda _done, _total: None,
) -> Forecast:
    """Play the failure and the drain of each machine and zone.

    Args:
        names: the places to examine, each as ``NAME`` or ``KIND/NAME``. The default is all, except a zone with all
            nodes.
        moves_volumes: whether a drain moves the volumes of agents.
        on_progress: gets the number of finished places, and the number of all.

    Raises:
        ConfigError: a name is unknown.
    """
    index = ClusterIndex(objects, now_ms)
    control_plane = index.stock.control_plane() if index.stock else control_plane
    volumes, places = TiedVolumes(index), _places(index, control_plane)
    places = [one for one in places if with_zones or one.kind != "zone"]
    chosen, found = _chosen(places, names), list[PlaceForecast]()
    notes = list(_notes(index, control_plane, places))
    for one in () if names else places:
        if one.kind == "zone" and 0 < len(one.nodes) == len(index.nodes):
            chosen.remove(one)
            notes.insert(0, f"all nodes are in the zone {one.name}, so its failure stops all pods")
    for one in chosen:
        let_others_run()
        on_progress(len(found), len(chosen))
        failure = tuple(_failure(index, volumes, control_plane, one))
        drain = tuple(_drain(index, volumes, control_plane, one, moves_volumes=moves_volumes))
        found.append(PlaceForecast(one.name, one.kind, tuple(one.nodes), tuple(one.replicas), failure, drain))
    unread = dict.fromkeys(filter(None, (control_plane.unread, *objects.unread)))
    return Forecast(tuple(found), tuple(unread), tuple(notes))


async def predict_cooperatively(
    objects: ClusterObjects, control_plane: VotingReplicas, now_ms: int, names: Sequence[str] = (), **options: Any
) -> Forecast:
    """Call :func:`predict` in short steps. Other tasks run meanwhile, and a cancellation ends the computation."""
    return await call_cooperatively(sys.maxsize, predict, objects, control_plane, now_ms, names, **options)


def _places(index: ClusterIndex, control_plane: VotingReplicas) -> list[_Place]:
    voters = dict.fromkeys(chain(control_plane.voters, *control_plane.programs.values()))
    machines = [_Place(n, "node", [n], [n] if n in voters else []) for n in sorted(index.nodes, key=natural)]
    machines += [_Place(name, "replica", [], [name]) for name in voters if name not in index.nodes]
    zones: defaultdict[str, list[_Place]] = defaultdict(list)
    for one in machines:
        labels = index.nodes[one.name].metadata.labels if one.nodes else {}
        if zone := labels.get(_ZONE) or labels.get(_OLD_ZONE) or control_plane.zones.get(one.name):
            zones[zone].append(one)
    return machines + [
        _Place(
            name,
            "zone",
            [n for one in zones[name] for n in one.nodes],
            [n for one in zones[name] for n in one.replicas],
        )
        for name in sorted(zones, key=natural)
    ]


def _chosen(places: Sequence[_Place], names: Sequence[str]) -> list[_Place]:
    for name in names:
        if not any(name in (one.name, f"{one.kind}/{one.name}") for one in places):
            known = some([one.name for one in places], 12) or "none"
            raise ConfigError(f"{name} is no node, voting replica or zone of this cluster; it has {known}")
    return [one for one in places if not names or one.name in names or f"{one.kind}/{one.name}" in names]


def _failure(
    index: ClusterIndex, volumes: TiedVolumes, control_plane: VotingReplicas, place: _Place
) -> Iterator[Effect]:
    loss = control_plane.loss(place.replicas)
    is_braked = stops_evictions(index, place.nodes)
    if loss:
        text = f"{loss}: the {'control plane' if index.stock else 'API'} stops, and no pod is rescheduled"
        yield Effect("majority", Severity.LASTING, tuple(place.replicas), text)
    elif is_braked and any(not belongs_to_node(index.pods[uid]) for name in place.nodes for uid in index.on_node[name]):
        text = f"at least {100 * LifecycleConfig().down_fraction:.0f} % of the nodes are down, so no pod is replaced"
        if index.stock:
            text = "kube-controller-manager evicts no pod: too many nodes are down, or its flags turn evictions off"
        yield Effect("no-evictions", Severity.LASTING, tuple(place.nodes), text)
    stranded = list(volumes.stranded(place.nodes))
    played = Playback(index, place.nodes)
    with index.simulation.trial():
        played.fail([one for one in stranded if not (loss or one.no_failover)], replaces=not (loss or is_braked))
    yield from explain.of_services(played, is_drain=False)
    for one in stranded:
        if why := one.no_failover or (loss and "fail-over is on, but needs the control plane"):
            yield Effect(
                "volume", Severity.LASTING, (one.claim,), f"volume {one.claim} is stranded: {one.backup}; {why}"
            )
        else:
            text = f"volume {one.claim} fails over after {FAILOVER_S:g} s: {one.backup}, and later writes are lost"
            yield Effect("volume", Severity.TEMPORARY, (one.claim,), text)
    yield from explain.of_pods(played)


def _drain(
    index: ClusterIndex, volumes: TiedVolumes, control_plane: VotingReplicas, place: _Place, *, moves_volumes: bool
) -> Iterator[Effect]:
    if not place.nodes:
        return
    if loss := control_plane.loss():
        yield Effect("majority", Severity.LASTING, (), f"{loss}: the API stops, and no pod is rescheduled")
        return
    if loss := control_plane.loss(place.replicas):
        text = f"do not stop {some(place.replicas)} after the drain, or {loss}"
        yield Effect("majority", Severity.NOTE, tuple(place.replicas), text)
    if silent := [name for name in place.nodes if node_is_silent(index.nodes[name]) and name in index.occupied]:
        text = f"the drain does not end while {some(silent)} is down, because no agent confirms the end of the pods"
        yield Effect("node-down", Severity.LASTING, tuple(silent), text)
    stranded = list(volumes.stranded(place.nodes))
    moving = [one for one in stranded if moves_volumes and is_local(one.volume)]
    played = Playback(index, place.nodes)
    with index.simulation.trial():
        played.drain(moving)
    yield from explain.of_budgets(played)
    yield from explain.of_services(played, is_drain=True)
    for one in stranded:
        if one not in moving:
            hint = "; use --move-volumes" if is_local(one.volume) else ""
            yield Effect(
                "volume", Severity.LASTING, (one.claim,), f"volume {one.claim} stays behind: {one.backup}{hint}"
            )
    yield from explain.of_pods(played)


def _notes(index: ClusterIndex, control_plane: VotingReplicas, places: Sequence[_Place]) -> Iterator[str]:
    if loss := control_plane.loss():
        yield f"{loss}, so the objects may be outdated"
    if down := sorted((name for name, node in index.nodes.items() if not node_is_ready(node)), key=natural):
        yield f"these nodes are already not ready: {some(down)}"
    if index.unserved:
        yield f"these Services already have no endpoint: {some(sorted(index.unserved))}"
    if store := control_plane.store:
        spare = max(0, sum(store) - len(store) // 2 - 1)
        yield (
            "the machines and zones of etcd's members are unknown, so the loss of etcd's majority is not forecast; "
            f"{sum(store)} of {len(store)} members are reachable, and {spare} more may fail"
        )
    zones = [one for one in places if one.kind == "zone"]
    zoned = {name for one in zones for name in (*one.nodes, *one.replicas)}
    if zones and (unzoned := [one.name for one in places if one.kind != "zone" and one.name not in zoned]):
        yield f"the zone of {some(unzoned)} is unknown, so the failure of a zone may cost more than shown"
    if others := sorted({pod.spec.schedulerName for pod in index.pods.values()} - {"", DEFAULT_SCHEDULER}):
        yield f"pods of the scheduler {some(others)} are placed by the rules of the default scheduler"
    if index.stock:
        yield from index.stock.notes()
        owners = {one.kind for pod in index.pods.values() for one in pod.metadata.ownerReferences if one.controller}
        if kinds := sorted(owners - _KNOWN_OWNERS):
            yield f"unknown: whether the operators of {some(kinds)} replace their pods; the forecast assumes it"
        sources = (one.spec.persistentVolumeSource for one in index.storage.volumes.values())
        if drivers := sorted({one.csi.driver for one in sources} - {""}):
            yield f"unknown: where {some(drivers)} keeps its data; volumes are assumed to move within their topology"
        if claiming := sorted(index.names[uid] for uid, pod in index.pods.items() if pod.spec.resourceClaims):
            yield f"unknown: which nodes have devices for the ResourceClaims of {some(claiming)}"
