"""``python -m tools.bench.steps``: measure the longest steps of a replica's event loop during heavy work.

Heartbeats and all other tasks of the loop wait until a step has ended. So no step may take more than 50 ms of processor
time. The replica runs in this process, on asyncio's own loop, which can be measured exactly. Its clients run in another
process.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import subprocess
import sys
import threading
import time
from asyncio import base_events, events
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple, Self

import aiohttp
import grpc

import quarterdeck
from controlplane.base.clock import SystemClock
from controlplane.base.event_loop.long_steps import LONG_S, work_of
from controlplane.base.processes.process import GcTuning
from controlplane.pb.etcd import rpc_pb2, rpc_pb2_grpc
from tools.bench.definitions import GROUP, definition

__all__ = ["CASES", "LoopStep", "StepTimer", "main"]

Json = dict[str, Any]
#: A definition with this number of fields has the maximum size of an object.
_FIELDS_MAX: Final = 10_500
_DEFINITIONS: Final = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
_OBJECTS: Final = f"/apis/{GROUP}/v1/namespaces/default"
_OPS_MAX: Final = 128

# -- measuring ------------------------------------------------------------------------------------------------------


class LoopStep(NamedTuple):
    """One step of an event loop, and what it worked on."""

    seconds: float
    work: str


class StepTimer:
    """Measures the steps of all event loops of asyncio's own type that run in this process while the ``with`` block is
    active. The processor time of other threads is included, because a loop may wait for them."""

    def __init__(self) -> None:
        self.longest = LoopStep(0.0, "")
        #: Steps of more than 50 ms.
        self.long: list[LoopStep] = []
        #: The longest iteration of a loop, which includes all steps between two checks of timers and sockets.
        self.longest_iteration_s = 0.0
        self._run = events.Handle._run
        self._run_once = base_events.BaseEventLoop._run_once  # type: ignore[attr-defined]
        self._number = 0
        self._thread_id = 0
        self._seen = 0, ""
        self._ended = threading.Event()

    def __enter__(self) -> Self:
        def timed(handle: Any) -> None:
            self._number, self._thread_id = self._number + 1, threading.get_ident()
            begun_s = time.process_time()
            try:
                self._run(handle)
            finally:
                self._note(time.process_time() - begun_s, handle)

        def timed_iteration(loop: Any) -> None:
            begun_s = time.process_time()
            self._run_once(loop)
            self.longest_iteration_s = max(self.longest_iteration_s, time.process_time() - begun_s)

        events.Handle._run = timed  # type: ignore[method-assign,assignment]
        base_events.BaseEventLoop._run_once = timed_iteration  # type: ignore[attr-defined]
        threading.Thread(target=self._look, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        events.Handle._run = self._run  # type: ignore[method-assign]
        base_events.BaseEventLoop._run_once = self._run_once  # type: ignore[attr-defined]
        self._ended.set()

    def forget(self) -> None:
        """Discard all measurements so far."""
        self.longest, self.long, self.longest_iteration_s = LoopStep(0.0, ""), [], 0.0

    def _note(self, seconds: float, handle: Any) -> None:
        if seconds <= min(self.longest.seconds, LONG_S):
            return
        number, work = self._seen
        step = LoopStep(seconds, work if number == self._number else repr(handle)[:200])
        self.longest = max(self.longest, step)
        if seconds > LONG_S:
            self.long.append(step)

    def _look(self) -> None:
        """Record the work of long steps while they run."""
        while not self._ended.wait(0.01):
            number = self._number
            self._seen = number, " in ".join(filter(None, work_of(self._thread_id)))


# -- the work -------------------------------------------------------------------------------------------------------


class Api:
    """Clients of the replica's Kubernetes API and etcd API."""

    def __init__(self, url: str, http: aiohttp.ClientSession, kv: Any) -> None:
        self._url = url
        self.http = http
        self.kv = kv

    async def ask(self, method: str, path: str, body: Any = None, form: str = "application/json") -> Any:
        """Send a request and return the decoded JSON answer. Raises RuntimeError if the replica refuses the request."""
        data = None if body is None else json.dumps(body)
        async with self.http.request(method, self._url + path, data=data, headers={"Content-Type": form}) as answer:
            text = await answer.text()
            if answer.status >= 400:
                raise RuntimeError(f"{method} {path}: {answer.status} {text[:500]}")
            return json.loads(text)

    async def watch(self, path: str) -> aiohttp.ClientResponse:
        """Open a watch."""
        return await self.http.get(self._url + path)

    async def apply(self, made: Json) -> None:
        """Apply a definition with server-side apply."""
        path = f"{_DEFINITIONS}/{made['metadata']['name']}?fieldManager=bench&force=true"
        await self.ask("PATCH", path, made, "application/apply-patch+yaml")

    async def fill(self, plural: str, count: int) -> None:
        """Store ``count`` small objects of a kind. They are written through the etcd API, because that is quick."""
        for start in range(0, count, _OPS_MAX):
            puts = [_put(plural, number) for number in range(start, min(start + _OPS_MAX, count))]
            await self.kv.Txn(rpc_pb2.TxnRequest(success=puts))


def _put(plural: str, number: int) -> rpc_pb2.RequestOp:
    name = f"one-{number:06}"
    meta = {"name": name, "namespace": "default", "uid": name, "creationTimestamp": "2024-01-01T00:00:00Z"}
    obj = {
        "apiVersion": f"{GROUP}/v1",
        "kind": plural[:-1].title(),
        "metadata": meta,
        "spec": {"maxOption0": "x" * 200},
    }
    key = f"/registry/{GROUP}/{plural}/default/{name}".encode()
    return rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=key, value=json.dumps(obj).encode()))


#: A generator that prepares a case, yields once, and then does the work that is measured.
Case = Callable[[Api], AsyncGenerator[None]]


async def large_definition(api: Api) -> AsyncGenerator[None]:
    """Apply a definition of the maximum size twice, label it, read it and its OpenAPI document, delete it."""
    made = definition("workflows", _FIELDS_MAX)
    path = f"{_DEFINITIONS}/{made['metadata']['name']}"
    yield
    await api.apply(made)
    await api.apply(made)
    await api.ask("PATCH", path, {"metadata": {"labels": {"a": "b"}}}, "application/merge-patch+json")
    await api.ask("GET", path)
    await api.ask("GET", f"/openapi/v3/apis/{GROUP}/v1")
    await api.ask("DELETE", path)
    await _gone(api, path)


async def many_definitions(api: Api) -> AsyncGenerator[None]:
    """Apply eleven definitions at once, with the sizes of Kyverno's definitions."""
    sizes = (5_300, 5_300, 700, 700, 350, 350, 200, 200, 200, 100, 100)
    made = [definition(f"policie{chr(97 + number)}s", fields) for number, fields in enumerate(sizes)]
    yield
    await asyncio.gather(*map(api.apply, made))


async def deleted_kind(api: Api) -> AsyncGenerator[None]:
    """Delete a kind with 10,000 objects."""
    made = definition("widgets", 20)
    path = f"{_DEFINITIONS}/{made['metadata']['name']}"
    await api.apply(made)
    await api.fill("widgets", 10_000)
    yield
    await api.ask("DELETE", path)
    await _gone(api, path)


async def long_list(api: Api) -> AsyncGenerator[None]:
    """List 20,000 objects, as kubectl does and as informers do."""
    await api.apply(definition("widgets", 20))
    await api.fill("widgets", 20_000)
    yield
    assert len((await api.ask("GET", f"{_OBJECTS}/widgets"))["items"]) == 20_000
    table = "application/json;as=Table;v=v1;g=meta.k8s.io"
    async with api.http.get(f"{api._url}{_OBJECTS}/widgets", headers={"Accept": table}) as answer:
        assert len((await answer.json())["rows"]) == 20_000


async def large_object(api: Api) -> AsyncGenerator[None]:
    """Create a custom resource of the maximum size, and patch it in all ways."""
    made = definition("widgets", 20)
    schema = made["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
    item = {"type": "object", "properties": {"name": {"type": "string"}, "size": {"type": "integer"}}}
    schema["properties"]["spec"] = {"type": "object", "properties": {"parts": {"type": "array", "items": item}}}
    await api.apply(made)
    parts = [{"name": f"part {number} {'x' * 60}", "size": number} for number in range(13_000)]
    obj = {"apiVersion": f"{GROUP}/v1", "kind": "Widget", "metadata": {"name": "large"}, "spec": {"parts": parts}}
    path = f"{_OBJECTS}/widgets/large"
    yield
    await api.ask("POST", f"{_OBJECTS}/widgets", obj)
    await api.ask("PATCH", path, {"metadata": {"labels": {"a": "b"}}}, "application/merge-patch+json")
    change = [{"op": "replace", "path": "/spec/parts/7/size", "value": 0}]
    await api.ask("PATCH", path, change, "application/json-patch+json")
    await api.ask("PATCH", f"{path}?fieldManager=bench&force=true", obj, "application/apply-patch+yaml")


async def many_watches(api: Api) -> AsyncGenerator[None]:
    """Open 1,000 watches at once. Each starts at a revision that 100 later changes have followed."""
    await api.apply(definition("widgets", 20))
    await api.fill("widgets", 1_000)
    revision = (await api.ask("GET", f"{_OBJECTS}/widgets?limit=1"))["metadata"]["resourceVersion"]
    await api.fill("widgets", 100)
    path = f"{_OBJECTS}/widgets?watch=true&resourceVersion={revision}"
    yield
    watches = await asyncio.gather(*(api.watch(path) for _ in range(1_000)))
    for watch in watches:
        for _ in range(100):
            assert await watch.content.readline()
        watch.close()


async def _gone(api: Api, path: str) -> None:
    while True:
        try:
            await api.ask("GET", path)
        except RuntimeError:
            return
        await asyncio.sleep(0.2)


CASES: Final[Mapping[str, Case]] = {
    "large-definition": large_definition,
    "many-definitions": many_definitions,
    "deleted-kind": deleted_kind,
    "long-list": long_list,
    "large-object": large_object,
    "many-watches": many_watches,
}


# -- both processes -------------------------------------------------------------------------------------------------


async def _work(name: str, url: str) -> None:
    """Prepare a case, wait for a line on standard input, and do the work. This runs in the process of the clients."""
    endpoint = url.removeprefix("http://")
    connector, timeout = aiohttp.TCPConnector(limit=0), aiohttp.ClientTimeout(total=900)
    async with (
        aiohttp.ClientSession(connector=connector, timeout=timeout, read_bufsize=1 << 20) as http,
        grpc.aio.insecure_channel(endpoint) as channel,
    ):
        steps = CASES[name](Api(url, http, rpc_pb2_grpc.KVStub(channel)))
        await anext(steps)
        _say("ready")
        await asyncio.to_thread(sys.stdin.readline)
        await anext(steps, None)


def measure(name: str) -> StepTimer:
    """Run the work of a case on a new replica. Raises CalledProcessError if the clients failed."""
    garbage = GcTuning(SystemClock())
    with quarterdeck.cluster(nodes=0) as cluster, StepTimer() as timer:
        garbage.start()  # replicas use the same garbage-collection settings
        command = [sys.executable, "-m", "tools.bench.steps", "--client", name, cluster.url]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as clients:
            assert clients.stdin is not None
            assert clients.stdout is not None
            if clients.stdout.readline():
                timer.forget()
                clients.stdin.write("go\n")
                clients.stdin.flush()
            clients.wait()
        garbage.stop()
    if clients.returncode:
        raise subprocess.CalledProcessError(clients.returncode, command)
    return timer


def main(argv: Sequence[str] | None = None) -> int:
    """Print one line for each case. The exit code is 1 if a step was too long."""
    parser = argparse.ArgumentParser(prog="python -m tools.bench.steps", description=__doc__)
    parser.add_argument("cases", nargs="*", help=f"of {', '.join(CASES)}; all by default")
    parser.add_argument("--client", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args(argv)
    if options.client:
        asyncio.run(_work(*options.client))
        return 0
    is_fine = True
    for name in options.cases or CASES:
        timer = measure(name)
        is_fine = is_fine and not timer.long
        seconds, work = timer.longest
        _say(
            f"{name}: longest step {1000 * seconds:.0f} ms ({work}); {len(timer.long)} above 50 ms; "
            f"longest iteration {1000 * timer.longest_iteration_s:.0f} ms"
        )
    return 0 if is_fine else 1


def _say(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
