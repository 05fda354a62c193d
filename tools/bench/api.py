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
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import replace
from itertools import count
from typing import Final

from chaos.flood.http1 import Http1Client, connect
from chaos.flood.kube import kube_client
from controlplane.base.security import identity
from controlplane.transport.tls import client_context
from tools.bench.apiserver import ApiFront, kube_apiserver, of_replicas, serving, working
from tools.bench.context import BenchContext
from tools.bench.figures import percentile
from tools.bench.load import Sample
from tools.bench.peers import PEER
from tools.bench.watch_readers import WatchReaders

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
_USER: Final = "benchmark"
_RBAC: Final = "rbac.authorization.k8s.io"
_VERBS: Final = ("create", "get", "list", "watch", "patch", "delete")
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
        patch = json.dumps({"metadata": {"annotations": {"example.com/revision": f"p{number}"}}}).encode()
        yield "PATCH", f"{_pods(namespace)}/{name}", patch, _MERGE


def _again_and_again(names: list[str]) -> Iterator[str]:
    return (names[number % len(names)] for number in count())


async def api(context: BenchContext) -> None:
    """Measure creates, gets and merge patches of pods, lists of 2,000 pods, and 1,000 watches."""
    async with _fronts(context) as fronts:
        for front in fronts:
            context.step(f"Kubernetes' API, {_LISTED:,} pods: {front.peer.kind}")
            await fill(front)
        for number, front in enumerate(context.turns([await _as_user(front) for front in fronts])):
            await _turn(context, front, f"turn-{number}")


@asynccontextmanager
async def _fronts(context: BenchContext) -> AsyncIterator[list[ApiFront]]:
    """Start the API servers to measure."""
    async with context.stores(tls=True) as stores, AsyncExitStack() as stack:
        fronts = []
        for store in stores:
            if store.kind != PEER:
                fronts.append(of_replicas(store))
                await working(fronts[-1])
            elif context.kube_apiserver is None:
                context.skipped = "the comparison needs Go to build kube-apiserver, or --kube-apiserver"
            else:
                server = kube_apiserver(context.kube_apiserver, store, context.port_base + _PORT)
                fronts.append(await stack.enter_async_context(server))
        yield fronts


async def _as_user(front: ApiFront) -> ApiFront:
    """Return the front for a user whose role allows the loads. Servers do not evaluate roles for an administrator."""
    meta = {"apiVersion": f"{_RBAC}/v1", "metadata": {"name": _USER}}
    role = {**meta, "kind": "ClusterRole", "rules": [{"apiGroups": [""], "resources": ["pods"], "verbs": _VERBS}]}
    binding = {
        **meta, "kind": "ClusterRoleBinding", "subjects": [{"apiGroup": _RBAC, "kind": "User", "name": _USER}],
        "roleRef": {"apiGroup": _RBAC, "kind": "ClusterRole", "name": _USER},
    }  # fmt: skip
    async with kube_client(front.urls, front.tls) as admin:
        await admin.request("POST", f"/apis/{_RBAC}/v1/clusterroles", role)
        await admin.request("POST", f"/apis/{_RBAC}/v1/clusterrolebindings", binding)
    user = replace(front, tls=client_context(front.peer.cluster.pki.ensure(identity.user(_USER), ())))
    await serving(user, _pods("watched"))
    return user


async def _turn(context: BenchContext, front: ApiFront, turn: str) -> None:
    """Run every load once on one API server."""
    made: list[str] = []
    seconds = context.settings.seconds

    def names() -> Iterator[str]:
        for number in count():
            made.append(f"{turn}-{number}")
            yield made[-1]

    async def load(what: str, requests: Iterator[Request], clients: int = _CLIENTS) -> None:
        context.step(f"Kubernetes' API, {what}: {front.peer.kind}")
        spent_s = front.cpu_s()
        sample = await closed_loop(front, clients, seconds, requests)
        context.note_sample(front.peer, what, sample, front.cpu_s() - spent_s)

    await load("creates by 10 clients", creates("default", names()))
    await load("merge patches by 10 clients", patches("default", _again_and_again(made)))
    await load("gets by 10 clients", on_each("GET", "default", _again_and_again(made)))
    await load("lists of 2,000 pods by one client", lists(), 1)

    what = "1,000 watches of one pod"
    context.step(f"Kubernetes' API, {what}: {front.peer.kind}")
    sample = await watched(front, turn, seconds)
    context.note(front.peer, f"{what}: events", sample.per_second, "/s", more_is_better=True)
    context.note(front.peer, f"{what}: p99 delay", percentile(sample.latencies_s, 0.99) * 1000, "ms")
    context.note(front.peer, f"{what}: processor use of the client", 100 * sample.generator_share, "% of a core")
    context.check_generator(front.peer, what, sample)


def lists() -> Iterator[Request]:
    """Return endless requests for the list of pods that :func:`fill` has created."""
    while True:
        yield "GET", _pods("listed"), b"", ""


async def fill(front: ApiFront) -> None:
    """Create the namespaces and the pods for the lists. Raises RuntimeError if that fails."""
    await closed_loop(front, 1, _WAIT_S, map(namespace, ("listed", "watched")))
    # A kube-apiserver without controllers has no service accounts. Our replicas may answer that they exist.
    account = json.dumps({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}}).encode()
    for name in ("default", "listed", "watched"):
        await closed_loop(
            front, 1, _WAIT_S, iter([("POST", f"/api/v1/namespaces/{name}/serviceaccounts", account, _JSON)])
        )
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
            found.append(await connect(endpoint, front.tls))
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
async def watching(
    front: ApiFront, paths: Sequence[str], on_events: Callable[[int], None] = lambda _: None
) -> AsyncIterator[None]:
    """Keep a watch open for each path, and pass the numbers of new events to ``on_events``. Raises RuntimeError if a
    watch is refused."""
    statuses: asyncio.Queue[int] = asyncio.Queue()
    waiting = iter(paths)

    def watch(client: Http1Client) -> None:
        client.watch(next(waiting), lambda status, _count: statuses.put_nowait(status), on_events)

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
    seen, begun = 0, 0.0

    def on_end(why: str) -> None:
        sample.errors.append(why)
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

    path = f"{_pods('watched')}?watch=1&resourceVersion={listed}"
    with closing(WatchReaders(on_events, on_end)) as readers:
        for number in range(watches):
            await readers.open(front.endpoints[number % len(front.endpoints)], front.tls, path)
        # The writer connects last, because servers close a connection that does not send its first request soon.
        async with _connected(front, 1) as (writer,), asyncio.timeout(seconds + 2 * _WAIT_S):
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
