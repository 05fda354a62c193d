"""Measures Kubernetes' API: the requests of kubectl and controllers over HTTP/1.1, to our replicas and to a
kube-apiserver.

The clients are distributed over our three replicas. There is only one kube-apiserver process, which uses all
processors. The pods name a scheduler that does not exist, so no component acts on them.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import count
from typing import Final

from chaos.flood.http1 import Http1Client, connect
from tools.bench.apiserver import ApiFront, kube_apiserver, of_replicas
from tools.bench.context import BenchContext
from tools.bench.figures import percentile
from tools.bench.load import Sample
from tools.bench.peers import OURS, PEER

__all__ = [
    "Request",
    "api",
    "closed_loop",
    "creates",
    "fill",
    "lists",
    "namespace",
    "on_each",
    "patches",
    "pod",
    "watched",
    "watching",
]

_CLIENTS: Final = 10
_LISTED: Final = 2_000
_WATCHES: Final = 1_000
#: Offset of the kube-apiserver's port from the base port. The members of the clusters use lower ports.
_PORT: Final = 900
_TABLE: Final = "Accept: application/json;as=Table;v=v1;g=meta.k8s.io,application/json\r\n"
_JSON: Final = "Content-Type: application/json\r\n"
_MERGE: Final = "Content-Type: application/merge-patch+json\r\n"
_WAIT_S: Final = 60.0

#: Method, path, body, and additional header lines.
Request = tuple[str, str, bytes, str]


def pod(name: str) -> bytes:
    """Return a pod as a Deployment creates it. With its defaults it has 2.3 KB as JSON."""
    container = {
        "image": "registry.example/shop/frontend:1.27.3",
        "command": ["/usr/bin/server", "--listen=0.0.0.0:8080", "--log-level=info"],
        "env": [{"name": f"SETTING_{n}", "value": f"value-{n}-of-{name}"} for n in range(8)],
        "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}, "limits": {"cpu": "1", "memory": "512Mi"}},
    }
    ports = [{"name": "http", "containerPort": 8080}]
    labels = {"app.kubernetes.io/name": "shop", "app.kubernetes.io/part-of": "benchmark", "tier": "frontend"}
    meta = {"name": name, "labels": labels, "annotations": {"example.com/revision": "7"}}
    containers = [{"name": "frontend", **container, "ports": ports}, {"name": "sidecar", **container}]
    spec = {"schedulerName": "nobody", "containers": containers}
    return json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": meta, "spec": spec}).encode()


def _pods(namespace: str) -> str:
    return f"/api/v1/namespaces/{namespace}/pods"


def namespace(name: str) -> Request:
    """Return the request that creates a namespace."""
    body = json.dumps({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}).encode()
    return "POST", "/api/v1/namespaces", body, _JSON


def creates(namespace: str, names: Iterable[str]) -> Iterator[Request]:
    """Return requests that create pods."""
    return (("POST", _pods(namespace), pod(name), _JSON) for name in names)


def on_each(method: str, namespace: str, names: Iterable[str]) -> Iterator[Request]:
    """Return a GET or DELETE request for each pod. A pod without a node is deleted at once."""
    return ((method, f"{_pods(namespace)}/{name}", b"", "") for name in names)


def patches(namespace: str, names: Iterable[str]) -> Iterator[Request]:
    """Return merge patches that each change something."""
    for number, name in enumerate(names):
        patch = json.dumps({"metadata": {"annotations": {"example.com/revision": f"{number}"}}}).encode()
        yield "PATCH", f"{_pods(namespace)}/{name}", patch, _MERGE


def _again_and_again(names: list[str]) -> Iterator[str]:
    return (names[number % len(names)] for number in count())


async def api(context: BenchContext) -> None:
    """Measure creates, gets, merge patches and deletes of pods, lists of 2,000 pods, and 1,000 watches."""
    ours, _ = context.pair
    async with _fronts(context) as fronts:
        before = await ours.loop_lag()
        for front in fronts.values():
            context.step(f"Kubernetes' API, {_LISTED:,} pods: {front.peer.kind}")
            await fill(front)
        for number, peer in enumerate(context.turns()):
            if peer.kind in fronts:
                await _turn(context, fronts[peer.kind], f"turn-{number}")
        after = await ours.loop_lag()
    for name, lag in after.items():
        stall_s = lag.longest_since(before[name])
        context.note(ours, "Kubernetes' API, all of it: longest stall of a replica's loop", stall_s * 1000, "ms")


@asynccontextmanager
async def _fronts(context: BenchContext) -> AsyncIterator[dict[str, ApiFront]]:
    """Start or find the API servers to measure, by kind of peer."""
    ours, peer = context.pair
    # A single client uses a follower, because kube-apiserver has to reach etcd's leader, too.
    fronts = {OURS: replace(of_replicas(ours), endpoints=tuple(reversed(await ours.leader_first())))}
    if context.kube_apiserver is None:
        why = (
            "no kube-apiserver is on PATH, so there is nothing to compare with; conda-forge's package "
            "kubernetes-server contains it"
        )
        context.skipped["api"] = f"{why}, and --kube-apiserver names it"
        yield fronts
        return
    async with kube_apiserver(context.kube_apiserver, peer, context.port_base + _PORT) as front:
        yield {**fronts, PEER: front}


async def _turn(context: BenchContext, front: ApiFront, turn: str) -> None:
    """Run every load once on one API server."""
    made: list[str] = []
    goals = context.settings.goals
    seconds = context.settings.seconds if goals else context.settings.seconds / 2

    def names() -> Iterator[str]:
        for number in count(len(made)):
            made.append(f"{turn}-{number}")
            yield made[-1]

    async def load(what: str, requests: Iterator[Request], clients: int = _CLIENTS) -> None:
        what = f"Kubernetes' API, {what}"
        context.step(f"{what}: {front.peer.kind}")
        spent_s = front.cpu_s()
        sample = await closed_loop(front, clients, seconds, requests)
        context.note_sample(front.peer, what, sample, front.cpu_s() - spent_s)

    await load("creates by 10 clients", creates("default", names()))
    if not goals:
        await load("gets by 10 clients", on_each("GET", "default", _again_and_again(made)))
        await load("merge patches by 10 clients", patches("default", _again_and_again(made)))
        await load("deletes by 10 clients", on_each("DELETE", "default", made))
    await load("one create after another", creates("default", names()), 1)
    await load("lists of 2,000 pods as JSON", lists(), 1)
    if goals:
        return
    await load("lists of 2,000 pods as a Table", lists(_TABLE), 1)

    what = "Kubernetes' API, 1,000 watches"
    context.step(f"{what}: {front.peer.kind}")
    spent_s = front.cpu_s()
    sample = await watched(front, turn, seconds)
    per_event_us = 1e6 * (front.cpu_s() - spent_s) / len(sample.latencies_s)
    context.note(front.peer, f"{what}: events", sample.per_second, "/s", more_is_better=True)
    context.note(front.peer, f"{what}: p99 delay", percentile(sample.latencies_s, 0.99) * 1000, "ms")
    context.note(front.peer, f"{what}: processor time of the members per event", per_event_us, "µs")
    context.note_generator(front.peer, what, sample)


def lists(fields: str = "") -> Iterator[Request]:
    """Return endless requests for the list of pods that :func:`fill` has created."""
    while True:
        yield "GET", _pods("listed"), b"", fields


async def fill(front: ApiFront) -> None:
    """Create the namespaces and the pods for the lists. Raises RuntimeError if that fails."""
    await closed_loop(front, 1, _WAIT_S, map(namespace, ("listed", "watched")))
    sample = await closed_loop(front, _CLIENTS, _WAIT_S, creates("listed", (f"pod-{n:04}" for n in range(_LISTED))))
    if len(sample.latencies_s) != _LISTED:
        raise RuntimeError(f"{front.peer.kind}: {len(sample.latencies_s):,} of {_LISTED:,} pods; {sample.errors[:1]}")


@asynccontextmanager
async def _connected(
    front: ApiFront, clients: int, begin: Callable[[Http1Client], None] = lambda _: None
) -> AsyncIterator[list[Http1Client]]:
    """Open ``clients`` connections. ``begin`` is called with each as soon as it is connected, because servers accept
    only a few connections that have not sent a request yet."""
    found: list[Http1Client] = []
    try:
        for number in range(clients):
            endpoint = front.endpoints[number % len(front.endpoints)]
            found.append(await connect(endpoint, front.tls, front.fields))
            begin(found[-1])
        yield found
    finally:
        for client in found:
            client.close()


async def closed_loop(front: ApiFront, clients: int, seconds: float, requests: Iterator[Request]) -> Sample:
    """Send requests on ``clients`` connections, with one outstanding request each, for ``seconds`` or until there are
    no more requests."""
    sample = Sample()

    async def ask(client: Http1Client) -> None:
        answered = asyncio.Event()

        def begin() -> None:
            request = next(requests, None) if time.perf_counter() < end else None
            if request is None:
                answered.set()
                return
            method, path, body, fields = request
            called = time.perf_counter()

            def done(status: int, _count: int) -> None:
                if 200 <= status < 300:
                    sample.latencies_s.append(time.perf_counter() - called)
                    begin()
                    return
                sample.errors.append(f"{method} {path}: {status or 'the connection broke'}")
                answered.set()

            client.request(method, path, body, done, fields)

        begin()
        await answered.wait()

    async with _connected(front, clients) as connections:
        with sample.measured():
            end = time.perf_counter() + seconds
            async with asyncio.timeout(seconds + _WAIT_S):
                await asyncio.gather(*map(ask, connections))
    return sample


@asynccontextmanager
async def watching(front: ApiFront, paths: Sequence[str]) -> AsyncIterator[None]:
    """Keep a watch open for each path, and ignore its events. Raises RuntimeError if one is refused."""
    statuses: asyncio.Queue[int] = asyncio.Queue()
    waiting = iter(paths)

    def watch(client: Http1Client) -> None:
        client.watch(next(waiting), lambda status, _count: statuses.put_nowait(status), lambda _events: None)

    async with _connected(front, len(paths), watch):
        for _ in paths:
            if (status := await statuses.get()) != 200:
                raise RuntimeError(f"a watch was answered {status}")
        yield


async def watched(front: ApiFront, name: str, seconds: float, watches: int = _WATCHES) -> Sample:
    """Change one pod repeatedly while many clients watch it. The next change starts after every watch has received the
    last one. Each latency is that of one event, from the start of the change until its arrival at one watch."""
    sample = Sample()
    everybody, changed = asyncio.Event(), asyncio.Event()
    seen, opened, begun = 0, 0, 0.0

    def on_open(status: int, _count: int) -> None:
        nonlocal opened
        if status != 200:
            sample.errors.append(f"a watch was answered {status}")
        opened += 1
        if opened == watches or sample.errors:
            everybody.set()

    def on_events(number: int) -> None:
        nonlocal seen
        seen += number
        sample.latencies_s.extend([time.perf_counter() - begun] * number)
        if seen >= watches:
            everybody.set()

    def on_changed(status: int, _count: int) -> None:
        if not 200 <= status < 300:
            sample.errors.append(f"a change was answered {status}")
        changed.set()

    async def change(requests: Iterator[Request]) -> None:
        """Make one change, and wait until all watches have received it."""
        nonlocal seen, begun
        method, path, body, fields = next(requests)
        seen, begun = 0, time.perf_counter()
        everybody.clear()
        changed.clear()
        writer.request(method, path, body, on_changed, fields)
        await changed.wait()
        if not sample.errors:
            await everybody.wait()

    # The watches start at the revision of a list, as those of real clients do.
    listed = (await front.read(_pods("watched")))["metadata"]["resourceVersion"]

    def watch(client: Http1Client) -> None:
        client.watch(f"{_pods('watched')}?watch=1&resourceVersion={listed}", on_open, on_events)

    # The writer connects last, because servers close a connection that does not send its first request soon.
    async with _connected(front, watches, watch), _connected(front, 1) as (writer,):
        async with asyncio.timeout(seconds + 2 * _WAIT_S):
            await everybody.wait()
            await change(creates("watched", [name]))
            sample.latencies_s.clear()
            changes = patches("watched", _again_and_again([name]))
            with sample.measured():
                end = time.perf_counter() + seconds
                while time.perf_counter() < end and not sample.errors:
                    await change(changes)
    await closed_loop(front, 1, _WAIT_S, on_each("DELETE", "watched", [name]))
    if sample.errors:
        raise RuntimeError(f"{front.peer.kind}, watches: {sample.errors[0]}")
    return sample
