"""Faults of links: partitions, packet loss, latency, low bandwidth, connection resets, late connection ends and
flapping links.

A fault affects the links between its targets and the ``others``, in one direction or both. The ``links`` module injects
it. If links cannot be broken on this cluster, or not in this way, the error says why and which kind of cluster to start
instead.

A partition counts as the loss of every replica that can no longer exchange messages with a majority in both directions.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from chaos.cluster.cluster import TestCluster, run_in_thread
from chaos.cluster.links import OUTSIDE, Link, Links, directed
from chaos.cluster.selectors import ObservedCluster, majority_of, quorum_lost, reached, sample
from chaos.cluster.undo import JSON, FaultError, Injection, Undo
from chaos.faults.fault import Fault
from chaos.parameters import Number, Parameter, Text, Word, checked
from controlplane.base.errors import ConfigError
from controlplane.base.rand import Rand
from controlplane.qd.local_cluster import hints

__all__ = ["FAULTS", "cut_off", "ring"]

_SIDES: Final = {
    "others": Text(
        "the other end of the links: all (the default), replicas, nodes, clients, or names such as r2,node-1",
        form="all, replicas, nodes, clients, or names",
    ),
    "direction": Word(
        "both (the default), to (from the targets to the others), from (from the others to the targets)",
        ("both", "to", "from"),
    ),
}


def _no_links() -> str:
    advice = f"To add them and keep the data: {hints.start(hosts='links')}"
    advice += f" (packet loss needs root, and a new cluster with {hints.options(hosts='netns')})"
    return f"the processes share one loopback address, so there are no links. {advice}"


class _OnLinks(Fault):
    """Common base of all link faults. ``kind`` is the name of the fault in ``links``."""

    kind: str
    target = "leader"

    def missing(self, cluster: TestCluster) -> str | None:
        links = cluster.links
        return _no_links() if links is None else links.missing(self.kind)

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        given = checked(self.name, params, self.params)
        figures = {name: float(given[name]) for name, one in self.params.items() if isinstance(one, Number)}
        links = self._links(cluster, targets, given, rand)
        return self._injection(cluster, targets, links, figures, rand, self._says(targets, given, figures))

    def _links(
        self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand
    ) -> list[Link]:
        others = _others(self.name, cluster.seen, targets, params)
        wanted = directed(targets, others, params.get("direction", "both"))
        found = [link for link in wanted if _must(cluster).exists(link)]
        if not found:
            raise ConfigError(
                f"{self.name}: between {', '.join(targets)} and {', '.join(others) or 'nobody'} there is no link "
                f"that {hints.options(hosts=cluster.driver.spec.hosts)} can change"
            )
        return found

    def _injection(
        self,
        cluster: TestCluster,
        targets: Sequence[str],
        links: list[Link],
        figures: dict[str, float],
        rand: Rand,
        says: str,
    ) -> Injection:
        token = f"{self.name}-{rand.token(4).hex()}"
        cuts = self.kind == "cut"
        lonely, nodes = cut_off(cluster.seen, links) if cuts else ((), ())
        args: dict[str, JSON] = {
            "token": token, "links": [list(link) for link in links], "figures": figures, "down": list(lonely),
            "cuts": cuts,
        }  # fmt: skip
        return Injection(
            self.name, tuple(targets), args, (Undo(self.name, {"token": token}),), says=says, excused=nodes,
            quorum_lost=bool(lonely) and quorum_lost(_with(cluster.seen, links), ()),
        )  # fmt: skip

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        await run_in_thread(self._break, cluster, injection)
        return {"links": len(injection.args["links"])}

    def _break(self, cluster: TestCluster, injection: Injection) -> None:
        links = [(source, target) for source, target in injection.args["links"]]
        _must(cluster).inject(injection.args["token"], self.kind, links, dict(injection.args["figures"]))

    async def proof(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        return await run_in_thread(_must(cluster).proof, injection.args["token"])

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        if cluster.links is not None:  # None if the cluster was started again on plain loopback meanwhile
            await run_in_thread(cluster.links.undo, undo.args["token"])

    def _says(self, targets: Sequence[str], params: Mapping[str, JSON], figures: Mapping[str, float]) -> str:
        shown = ", ".join(f"{name} {value:g}" for name, value in figures.items() if value)
        way = {"both": "between", "to": "from", "from": "towards"}[str(params.get("direction", "both"))]
        others = params.get("others", "all")
        joint = {"both": "and", "to": "to", "from": "from"}[str(params.get("direction", "both"))]
        return f"{self.name} {way} {', '.join(targets)} {joint} {others}{f' ({shown})' if shown else ''}"


class Partition(_OnLinks):
    """Links transmit nothing."""

    name = "partition"
    kind = "cut"
    doc = "cut all links between the targets and the others (split), or all except those between neighbours (ring)"
    params: Mapping[str, Parameter] = {
        **_SIDES,
        "shape": Word(
            "split (the default), or ring: replicas reach only their neighbours", ("split", "ring"), default="split"
        ),
    }

    def _links(
        self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand
    ) -> list[Link]:
        if params["shape"] == "split":
            return super()._links(cluster, targets, params, rand)
        for side in _SIDES:
            if side in params:
                raise ConfigError(f"{self.name}: a ring contains all replicas, so it has no {side}")
        return ring(sample(cluster.seen.replicas, len(cluster.seen.replicas), rand))

    def _says(self, targets: Sequence[str], params: Mapping[str, JSON], figures: Mapping[str, float]) -> str:
        if params.get("shape") == "ring":
            return "partition: every replica reaches only its neighbours"
        return super()._says(targets, params, figures)


class Loss(_OnLinks):
    """Links lose some of their packets."""

    name = kind = "loss"
    doc = "drop a share of the packets"
    params: Mapping[str, Parameter] = {
        **_SIDES,
        "percent": Number("percentage of packets, 1 to 99, 20 by default", 1, 99, default=20),
    }


class Latency(_OnLinks):
    """Links deliver all data late."""

    name = kind = "latency"
    doc = "delay everything, with some jitter and in order"
    params: Mapping[str, Parameter] = {
        **_SIDES,
        "delay_ms": Number("milliseconds in each direction, 75 by default", 0, 60_000, default=75),
        "jitter_ms": Number("random deviation from it, in milliseconds, 50 by default", 0, 60_000, default=50),
    }


class Bandwidth(_OnLinks):
    """Links have a low bandwidth."""

    name = kind = "bandwidth"
    doc = "limit the bandwidth of links"
    params: Mapping[str, Parameter] = {
        **_SIDES,
        "rate_kbit": Number("kilobits per second, 64 by default", 1, 10_000_000, default=64),
    }

    def _break(self, cluster: TestCluster, injection: Injection) -> None:
        links = [(source, target) for source, target in injection.args["links"]]
        rate_bytes_s = float(injection.args["figures"]["rate_kbit"]) * 1000 / 8
        _must(cluster).inject(injection.args["token"], self.kind, links, {"rate_bytes_s": rate_bytes_s})


class SlowClose(_OnLinks):
    """Links deliver the end of a connection late."""

    name = kind = "slow-close"
    doc = "delay the closing of connections, so that a peer that has gone still seems connected"
    params: Mapping[str, Parameter] = {**_SIDES, "delay_ms": Number("2000 by default", 1, 60_000, default=2000)}


class _Repeated(_OnLinks):
    """A fault that this process repeats while it lasts. If this process dies, the links stay as they are until another
    process undoes the fault."""

    def __init__(self) -> None:
        self._driving: dict[str, asyncio.Task[None]] = {}

    def _drive(self, token: str, work: Awaitable[None]) -> None:
        self._driving[token] = asyncio.ensure_future(work)

    def _check(self, token: str) -> None:
        task = self._driving.get(token)
        if task is not None and task.done() and not task.cancelled() and (error := task.exception()) is not None:
            raise FaultError(f"{self.name} ended too early: {error}") from error

    async def proof(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        self._check(injection.args["token"])
        return await super().proof(cluster, injection)

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        task = self._driving.pop(undo.args["token"], None)
        if task is not None:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
        await super().undo(cluster, undo)


class Reset(_Repeated):
    """TCP connections are reset."""

    name = kind = "reset"
    doc = "reset every TCP connection, once or repeatedly"
    params: Mapping[str, Parameter] = {
        **_SIDES,
        "every_ms": Number("time between resets; 0, the default: only once", 0, 60_000, default=0),
    }

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        facts = await super().inject(cluster, injection)
        every_s = float(injection.args["figures"]["every_ms"]) / 1000
        if every_s and cluster.driver.spec.hosts == "netns":  # a relay repeats the resets by itself
            self._drive(injection.args["token"], self._again(cluster, injection, every_s))
        return facts

    async def _again(self, cluster: TestCluster, injection: Injection, every_s: float) -> None:
        while True:
            await cluster.clock.sleep(every_s)
            await run_in_thread(self._break, cluster, injection)


class Flapping(_Repeated):
    """Links go down and come up again repeatedly."""

    name = "flapping"
    kind = "cut"
    doc = "cut links and restore them repeatedly, at times that the seed determines"
    params: Mapping[str, Parameter] = {
        **_SIDES,
        "down_ms": Number("about, 300 by default", 10, 60_000, default=300),
        "up_ms": Number("about, 700 by default", 10, 60_000, default=700),
    }

    def __init__(self) -> None:
        super().__init__()
        self._seen: dict[str, dict[str, float]] = {}

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        injection = super().plan(cluster, targets, params, rand)
        figures = injection.args["figures"]
        times_ms = [
            [round(figures["down_ms"] * (0.5 + rand.random())), round(figures["up_ms"] * (0.5 + rand.random()))]
            for _ in range(64)
        ]
        return replace(injection, args={**injection.args, "times_ms": times_ms})

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        await run_in_thread(self._down, cluster, injection)
        self._drive(injection.args["token"], self._flap(cluster, injection))
        return {"links": len(injection.args["links"])}

    def _down(self, cluster: TestCluster, injection: Injection) -> None:
        links = [(source, target) for source, target in injection.args["links"]]
        _must(cluster).inject(injection.args["token"], self.kind, links, {})

    async def _flap(self, cluster: TestCluster, injection: Injection) -> None:
        links, token = _must(cluster), injection.args["token"]
        while True:
            for down_ms, up_ms in injection.args["times_ms"]:
                await cluster.clock.sleep(down_ms / 1000)
                proof = await run_in_thread(links.proof, token)
                await run_in_thread(links.undo, token)
                self._sum(token, proof)
                await cluster.clock.sleep(up_ms / 1000)
                await run_in_thread(self._down, cluster, injection)

    def _sum(self, token: str, proof: Mapping[str, JSON]) -> None:
        seen = self._seen.setdefault(token, {})
        for name, value in {**proof, "times_down": 1}.items():
            if name != "bit":
                seen[name] = seen.get(name, 0) + float(value)

    async def proof(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        last = await super().proof(cluster, injection)
        self._sum(injection.args["token"], last)
        seen = self._seen.pop(injection.args["token"])
        return {"bit": any(value for name, value in seen.items() if name != "times_down"), **seen}


FAULTS: Final[tuple[Fault, ...]] = (
    Partition(), Loss(), Latency(), Bandwidth(), Reset(), SlowClose(), Flapping(),
)  # fmt: skip


def ring(order: Sequence[str]) -> list[Link]:
    """Return the links to cut so that each replica reaches only its two neighbours. With three replicas, the outer two
    reach only the middle one."""
    size = len(order)
    return [
        (a, b)
        for i, a in enumerate(order)
        for j, b in enumerate(order)
        if abs(i - j) > 1 and (size == 3 or {i, j} != {0, size - 1})
    ]


def cut_off(seen: ObservedCluster, links: Sequence[Link]) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the replicas and nodes that are out of service when these links are cut too: replicas that reach no
    majority in both directions, and nodes that reach no replica in both directions."""
    then = _with(seen, links)
    up = [name for name in seen.replicas if name not in seen.down]
    lonely = [name for name in up if reached(then, name, up) + 1 < majority_of(len(seen.replicas))]
    nodes = [name for name in seen.nodes if up and reached(then, name, up) == 0]
    return tuple(lonely), tuple(nodes)


def _with(seen: ObservedCluster, links: Sequence[Link]) -> ObservedCluster:
    return replace(seen, cut=seen.cut | {frozenset(link) for link in links})


def _others(fault: str, seen: ObservedCluster, targets: Sequence[str], params: Mapping[str, JSON]) -> list[str]:
    text = params.get("others", "all")
    groups: dict[str, Callable[[], Sequence[str]]] = {
        "all": lambda: (*seen.replicas, *seen.nodes),
        "replicas": lambda: seen.replicas,
        "nodes": lambda: seen.nodes,
        "clients": lambda: (OUTSIDE,),
    }
    found: list[str] = []
    for part in (part.strip() for part in text.split(",")):
        if part in groups:
            found += groups[part]()
        elif part in {*seen.replicas, *seen.nodes}:
            found.append(part)
        else:
            names = ", ".join((*seen.replicas, *seen.nodes))
            raise ConfigError(f"{fault}: others: {part!r}: must be {', '.join(groups)}, or names: {names}")
    return [name for name in dict.fromkeys(found) if name not in targets]


def _must(cluster: TestCluster) -> Links:
    if cluster.links is None:
        raise FaultError(_no_links())
    return cluster.links
