"""Checks plans of random clusters, pod by pod and node by node, against a plain implementation of the rules."""

from __future__ import annotations

import random
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

import pytest

from controlplane.base.rand import SeededRand
from controlplane.pb.k8s.core_v1_pb2 import Node, NodeSelectorTerm, Pod, PodAffinityTerm
from controlplane.scheduler.plan import plan
from controlplane.scheduler.resources import pod_requests, units
from tests.unit.scheduler.objects import candidates, node, pod, table

ZONE, RACK, HOST = "zone", "rack", "kubernetes.io/hostname"
HARD = "DoNotSchedule"


@dataclass
class PlainCluster:
    """A cluster's nodes and the pods on each of them."""

    nodes: dict[str, Node]
    pods: dict[str, list[Pod]] = field(default_factory=dict)

    def on(self, name: str) -> list[Pod]:
        return self.pods.setdefault(name, [])

    def near(self, name: str, key: str) -> list[str]:
        """The nodes in the same topology domain. Empty if the node lacks the label."""
        value = self.nodes[name].metadata.labels.get(key)
        return [n for n, other in self.nodes.items() if value is not None and other.metadata.labels.get(key) == value]

    def apps_near(self, name: str, term: PodAffinityTerm) -> int:
        app = term.labelSelector.matchLabels["app"]
        return sum(p.metadata.labels["app"] == app for n in self.near(name, term.topologyKey) for p in self.on(n))

    # -- filters ---------------------------------------------------------------------------------------------------

    def selected(self, made: Pod, name: str) -> bool:
        labels = self.nodes[name].metadata.labels
        required = made.spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms
        return all(labels.get(k) == v for k, v in made.spec.nodeSelector.items()) and (
            not required or any(matches(term, name, labels) for term in required)
        )

    def fits(self, made: Pod, name: str) -> bool:
        here = self.nodes[name]
        hard = [t for t in here.spec.taints if t.effect == "NoSchedule"]
        ready = here.status.conditions[0].status == "True"
        if here.spec.unschedulable or not ready or (hard and not made.spec.tolerations):
            return False
        there = self.on(name)
        for resource, asked in {**pod_requests(made), "pods": 1}.items():
            used = sum(pod_requests(p).get(resource, 0) if resource != "pods" else 1 for p in there)
            if asked and used + asked > units(resource, here.status.allocatable[resource].string):
                return False
        ports = host_ports(made)
        return self.selected(made, name) and not any(ports & host_ports(p) for p in there) and self.gets_on(made, name)

    def gets_on(self, made: Pod, name: str) -> bool:
        affinity = made.spec.affinity
        for term in affinity.podAffinity.requiredDuringSchedulingIgnoredDuringExecution:
            app = term.labelSelector.matchLabels["app"]
            first = made.metadata.labels["app"] == app and not any(
                p.metadata.labels["app"] == app
                for other, pods in self.pods.items()
                for p in pods
                if self.near(other, term.topologyKey)
            )
            if not (self.near(name, term.topologyKey) if first else self.apps_near(name, term)):
                return False
        if any(
            self.apps_near(name, t) for t in affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution
        ):
            return False
        for other, pods in self.pods.items():
            for p in pods:
                for term in p.spec.affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution:
                    meant = term.labelSelector.matchLabels["app"] == made.metadata.labels["app"]
                    if meant and name in self.near(other, term.topologyKey):
                        return False
        return all(
            self.spread_allows(made, name, c.topologyKey, c.labelSelector.matchLabels["app"], c.maxSkew)
            for c in made.spec.topologySpreadConstraints
            if c.whenUnsatisfiable == HARD
        )

    def spread(self, made: Pod, key: str, app: str) -> dict[str, int]:
        """The number of the app's pods in each domain. Only nodes that this pod may use count."""
        found: dict[str, int] = {}
        for name, other in self.nodes.items():
            if key in other.metadata.labels and self.selected(made, name):
                value = other.metadata.labels[key]
                found[value] = found.get(value, 0) + sum(p.metadata.labels["app"] == app for p in self.on(name))
        return found

    def spread_allows(self, made: Pod, name: str, key: str, app: str, max_skew: int) -> bool:
        domains = self.spread(made, key, app)
        value = self.nodes[name].metadata.labels.get(key)
        own = made.metadata.labels["app"] == app
        return value in domains and domains[value] + own - min(domains.values()) <= max_skew

    # -- scores ----------------------------------------------------------------------------------------------------

    def scores(self, made: Pod) -> dict[str, float]:
        """The scores of all feasible nodes."""
        fitting = [name for name in self.nodes if self.fits(made, name)]
        preferred = {name: self.preferred(made, name) for name in self.nodes}
        soft = {name: sum(t.effect == "PreferNoSchedule" for t in n.spec.taints) for name, n in self.nodes.items()}
        if made.spec.tolerations:
            soft = dict.fromkeys(soft, 0)
        wishes = {name: self.wish(made, name) for name in self.nodes}
        return {
            name: self.emptiness(made, name)
            + 200 / (1 + sum(siblings(made, p) for p in self.on(name)))
            + 200 * preferred[name] / (max(preferred.values()) or 1)
            + 300 * (1 - soft[name] / (max(soft.values()) or 1))
            + 2 * scaled(wishes, name)
            + 2 * sum(self.soft_spread(made, name))
            for name in fitting
        }

    def emptiness(self, made: Pod, name: str) -> float:
        full = 0.0
        for resource, least in (("cpu", 100), ("memory", 200 << 20)):
            used = sum(pod_requests(p).get(resource) or least for p in (*self.on(name), made))
            full += min(used / units(resource, self.nodes[name].status.allocatable[resource].string), 1)
        return 100 - 50 * full

    def preferred(self, made: Pod, name: str) -> int:
        terms = made.spec.affinity.nodeAffinity.preferredDuringSchedulingIgnoredDuringExecution
        labels = self.nodes[name].metadata.labels
        return sum(t.weight for t in terms if matches(t.preference, name, labels))

    def wish(self, made: Pod, name: str) -> int:
        affinity = made.spec.affinity
        near = affinity.podAffinity.preferredDuringSchedulingIgnoredDuringExecution
        apart = affinity.podAntiAffinity.preferredDuringSchedulingIgnoredDuringExecution
        return sum(t.weight * self.apps_near(name, t.podAffinityTerm) for t in near) - sum(
            t.weight * self.apps_near(name, t.podAffinityTerm) for t in apart
        )

    def soft_spread(self, made: Pod, name: str) -> Iterable[float]:
        for c in made.spec.topologySpreadConstraints:
            domains = self.spread(made, c.topologyKey, c.labelSelector.matchLabels["app"])
            value = self.nodes[name].metadata.labels.get(c.topologyKey)
            if c.whenUnsatisfiable != HARD and value in domains:
                least, most = min(domains.values()), max(domains.values())
                yield 100 * (most - domains[value]) / (most - least) if most > least else 0


def matches(term: NodeSelectorTerm, name: str, labels: Mapping[str, str]) -> bool:
    said = [
        {
            "In": labels.get(r.key) in r.values,
            "NotIn": labels.get(r.key) not in r.values,
            "Exists": r.key in labels,
            "DoesNotExist": r.key not in labels,
        }[r.operator]
        for r in term.matchExpressions
    ]
    said += [(name in r.values) == (r.operator == "In") for r in term.matchFields]
    return all(said)


def host_ports(made: Pod) -> set[int]:
    return {p.hostPort for c in made.spec.containers for p in c.ports}


def siblings(made: Pod, other: Pod) -> bool:
    return bool(made.metadata.ownerReferences) and made.metadata.ownerReferences == other.metadata.ownerReferences


def scaled(wishes: Mapping[str, int], name: str) -> float:
    low, high = min(wishes.values()), max(wishes.values())
    return 100 * (wishes[name] - low) / (high - low) if high > low else 0


# -- random clusters -----------------------------------------------------------------------------------------------


def random_node(rand: random.Random, name: str) -> Node:
    labels = {ZONE: rand.choice("ab"), RACK: rand.choice("1234"), "disk": rand.choice(["ssd", "hdd"])}
    for key in rand.sample(sorted(labels), rand.choice([0, 0, 1, 2])):
        del labels[key]
    return node(
        name,
        cpu=rand.choice(["4", "4", "8"]),
        memory=rand.choice(["8Gi", "16Gi"]),
        pods=rand.choice(["110", "4"]),
        labels=labels,
        taints=tuple(("k", v, e) for v, e in (("1", "NoSchedule"), ("2", "PreferNoSchedule")) if rand.random() < 0.2),
        unschedulable=rand.random() < 0.1,
        ready=rand.random() > 0.1,
    )


def random_pod(rand: random.Random, name: str) -> Pod:
    def often(share: float) -> bool:
        return rand.random() < share

    def term(message: PodAffinityTerm) -> None:
        message.topologyKey = rand.choice([ZONE, RACK, HOST])
        message.labelSelector.matchLabels["app"] = rand.choice("xyz")

    made = pod(
        name,
        cpu=rand.choice(["", "500m", "900m", "2"]),
        memory=rand.choice(["", "64Mi", "1Gi"]),
        owner=rand.choice(["", "rs0", "rs1"]),
        labels={"app": rand.choice("xyz")},
    )
    spec, affinity = made.spec, made.spec.affinity
    if often(0.2):
        spec.nodeSelector["disk"] = "ssd"
    if often(0.2):
        required = affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms
        operator = rand.choice(["In", "NotIn", "Exists", "DoesNotExist"])
        required.add().matchExpressions.add(key=ZONE, operator=operator, values=["a"] if operator[-1] == "n" else [])
        if often(0.5):
            required.add().matchFields.add(key="metadata.name", operator="In", values=["n1"])
    for _ in range(rand.choice([0, 0, 0, 2])):
        preferred = affinity.nodeAffinity.preferredDuringSchedulingIgnoredDuringExecution.add(
            weight=rand.randint(1, 100)
        )
        preferred.preference.matchExpressions.add(key=ZONE, operator="In", values=[rand.choice("ab")])
    if often(0.2):
        spec.tolerations.add(key="k", operator="Exists")
    if often(0.1):
        spec.containers[0].ports.add(hostPort=80, containerPort=80)
    for relation in (affinity.podAffinity, affinity.podAntiAffinity):
        if often(0.1):
            term(relation.requiredDuringSchedulingIgnoredDuringExecution.add())
        if often(0.15):
            term(
                relation.preferredDuringSchedulingIgnoredDuringExecution.add(
                    weight=rand.randint(1, 100)
                ).podAffinityTerm
            )
    if often(0.2):
        constraint = spec.topologySpreadConstraints.add(
            maxSkew=rand.randint(1, 2),
            topologyKey=rand.choice([ZONE, RACK, HOST]),
            whenUnsatisfiable=rand.choice([HARD, "ScheduleAnyway"]),
        )
        constraint.labelSelector.matchLabels["app"] = rand.choice("xyz")
    return made


@pytest.mark.parametrize("seed", range(40))
def test_every_pod_gets_the_best_node_it_fits_and_is_refused_only_if_it_fits_none(seed: int) -> None:
    rand = random.Random(seed)
    nodes = {name: random_node(rand, name) for name in (f"n{i}" for i in range(rand.randint(1, 8)))}
    cluster = PlainCluster(nodes)
    for i in range(rand.randint(0, 8)):
        running = random_pod(rand, f"running-{i}")
        running.spec.nodeName = rand.choice(sorted(nodes))
        cluster.on(running.spec.nodeName).append(running)
    pods = [random_pod(rand, f"p{i}") for i in range(8)]
    for i, like in enumerate(rand.choices(pods, k=6)):  # pods with equal specs
        pods.append(Pod.FromString(like.SerializeToString()))
        pods[-1].metadata.uid = f"again-{i}"
    there = tuple(p for here in cluster.pods.values() for p in here)
    decided = plan(table(*nodes.values(), pods=there).snapshot(), candidates(*pods), SeededRand(seed))
    places = {p.candidate.facts.uid: p.node_name for p in decided.placements}
    for made in pods:
        scores = cluster.scores(made)
        chosen = places.get(made.metadata.uid)
        if chosen is None:
            assert not scores, f"{made.metadata.uid} fits {scores}"
            continue
        assert chosen in scores, f"{made.metadata.uid} does not fit {chosen}"
        assert scores[chosen] > max(scores.values()) - 2, f"{made.metadata.uid}: {chosen} of {scores}"
        cluster.on(chosen).append(made)
