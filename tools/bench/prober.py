"""The prober of `make scale`: a process that times requests to the cluster, and does nothing else.

The process of the run decodes the events of all pods, so its event loop is often late. A client in that loop would
measure the loop, and not the cluster.

The prober writes and reads all the time. Its requests have no time limit. It takes commands as lines on its standard
input, and ends when that is closed. It prints each :class:`ProbeTiming` as a line of JSON. All processes
share the monotonic clock.
"""

from __future__ import annotations

import asyncio
import gc
import json
import socket
import sys
import time
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from enum import StrEnum
from itertools import count, cycle, takewhile
from pathlib import Path
from typing import Any, Final, NamedTuple

import uvloop

from chaos.flood.handshakes import with_fast_curve
from chaos.flood.kube import KubeClient, RequestFailedError, kube_client
from controlplane.qd.local_cluster.cluster import LocalCluster
from tools.bench.observer import is_ready

__all__ = ["CHANGES_PER_S", "NAMESPACE", "WRITES", "ProbeTiming", "ProberProcess", "TimedKind", "probing"]

#: The namespace of the prober's objects. It must exist.
NAMESPACE: Final = "probe"
WRITES: Final = f"/api/v1/namespaces/{NAMESPACE}/configmaps"
#: The rate at which Kubernetes defines its objectives. The creation and the deletion of a pod are one change each.
CHANGES_PER_S: Final = 20
_PODS: Final = f"/api/v1/namespaces/{NAMESPACE}/pods"
_REPLICA_SETS: Final = f"/apis/apps/v1/namespaces/{NAMESPACE}/replicasets"
_POD_SPEC: Final = {"containers": [{"name": "main", "image": "simulated"}]}
_SERVICES: Final = f"/api/v1/namespaces/{NAMESPACE}/services"
_PORT: Final = 8080
#: A server that answers each connection with the name of its pod.
_SERVER: Final = f"""
import os, socket
listener = socket.create_server((os.environ["POD_IP"], {_PORT}))
while True:
    with listener.accept()[0] as connection:
        connection.send(os.environ["HOSTNAME"].encode())
"""
_ROUTE_PAUSE_S: Final = 2.0
_WRITE_PAUSE_S: Final = 0.05
_GET_PAUSE_S: Final = 0.02
_TICK_S: Final = 0.05
_STOP_S: Final = 30.0


class TimedKind(StrEnum):
    """The operations that the prober times."""

    WRITE = "create of a ConfigMap"
    GET = "GET"
    CREATE = "create of a pod"
    DELETE = "delete of a pod"
    #: From the request that creates a pod until a watch shows the pod as ready.
    POD_START = "start of a pod"
    #: From the request that creates a ReplicaSet until a watch shows its pod on a node.
    CONTROL = "control"
    #: From the moment at which a watch shows a pod of a real agent as ready until it answers through its Service.
    ROUTE = "route to a pod"
    #: From the moment at which a timer of the prober was due until it ran.
    OWN_DELAY = "delay of the prober"


class ProbeTiming(NamedTuple):
    """One timed operation, including its retries. If it has not ``finished``, the prober stopped at ``ended_s``."""

    kind: str
    name: str
    began_s: float
    ended_s: float
    finished: bool = True

    @property
    def seconds(self) -> float:
        return self.ended_s - self.began_s


class ProberProcess:
    """Controls the prober's process, and collects its ``timings``."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.timings: list[ProbeTiming] = []
        #: The number of operations that the cluster has finished.
        self.finished = 0
        self._process = process
        self._reading = asyncio.create_task(self._read())

    def begin_changes(self) -> None:
        """Create and delete pods from now on, at :data:`CHANGES_PER_S`."""
        self._send(b"change\n")

    def time_control(self) -> None:
        """Measure once how long the controllers and the scheduler need for a new ReplicaSet."""
        self._send(b"control\n")

    def finish(self) -> None:
        """Begin no further operations. The prober ends when the open ones have finished."""
        self._send(b"finish\n")

    @property
    def has_ended(self) -> bool:
        return self._process.returncode is not None

    def check_alive(self) -> None:
        """Raise RuntimeError if the prober has failed."""
        if self._process.returncode:
            raise RuntimeError(f"the prober has ended with exit code {self._process.returncode}; its error is above")

    async def stop(self) -> None:
        """End the prober, and wait for the timings of its unfinished operations."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        async with asyncio.timeout(_STOP_S):
            await self._reading
            await self._process.wait()
        self.check_alive()

    def _send(self, command: bytes) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(command)

    async def _read(self) -> None:
        assert self._process.stdout is not None
        async for line in self._process.stdout:
            self.timings.append(ProbeTiming(*json.loads(line)))
            self.finished += self.timings[-1].kind != TimedKind.OWN_DELAY


@asynccontextmanager
async def probing(cluster: LocalCluster) -> AsyncIterator[ProberProcess]:
    """Start a prober for this cluster, and wait until it measures. Kill it at the end if it still runs."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", __name__, str(cluster.root.resolve()), cwd=Path(__file__).parents[2],
        stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE, start_new_session=True,
    )  # fmt: skip
    try:
        prober = ProberProcess(process)
        while not prober.timings:
            prober.check_alive()
            await asyncio.sleep(_TICK_S)
        yield prober
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


# -- the prober's own process ------------------------------------------------------------------------------------


def _report(timing: ProbeTiming) -> None:
    sys.stdout.write(json.dumps(timing) + "\n")
    sys.stdout.flush()


@contextmanager
def _timed(kind: TimedKind, name: str = "") -> Iterator[None]:
    began_s, finished = time.monotonic(), False
    try:
        yield
        finished = True
    finally:
        _report(ProbeTiming(kind, name, began_s, time.monotonic(), finished))


class _Probes:
    """The operations that are timed."""

    def __init__(self, client: KubeClient, tasks: asyncio.TaskGroup) -> None:
        self._client = client
        self._tasks = tasks
        self._is_finishing = False
        #: The name of a pod -> the event that is set when it is ready.
        self._starting: dict[str, asyncio.Event] = {}
        #: The name of a ReplicaSet -> the event that is set when its pod has a node.
        self._scheduling: dict[str, asyncio.Event] = {}

    def finish(self) -> None:
        """Begin no further operations."""
        self._is_finishing = True

    def _rounds(self) -> Iterator[int]:
        return takewhile(lambda _: not self._is_finishing, count())

    async def write(self) -> None:
        for number in self._rounds():
            name = f"write-{number}"
            with _timed(TimedKind.WRITE, name):
                await self._client.request("POST", WRITES, _manifest("v1", "ConfigMap", name))
            await asyncio.sleep(_WRITE_PAUSE_S)

    async def get(self) -> None:
        for _ in self._rounds():
            with _timed(TimedKind.GET):
                await self._client.request("GET", "/api/v1/namespaces/default")
            await asyncio.sleep(_GET_PAUSE_S)

    async def tick(self) -> None:
        while True:
            due_s = time.monotonic() + _TICK_S
            await asyncio.sleep(_TICK_S)
            _report(ProbeTiming(TimedKind.OWN_DELAY, "", due_s, time.monotonic()))

    async def watch(self, replica: KubeClient) -> None:
        async for _, pod in replica.watch(_PODS):
            meta = pod["metadata"]
            if meta["name"] in self._starting and is_ready(pod):
                self._starting.pop(meta["name"]).set()
            owner = meta.get("labels", {}).get("app")
            if owner in self._scheduling and pod["spec"].get("nodeName"):
                self._scheduling.pop(owner).set()

    async def change(self) -> None:
        """Create pods at a fixed rate, however long the earlier ones take."""
        began_s = time.monotonic()
        for number in self._rounds():
            await asyncio.sleep(began_s + number * 2 / CHANGES_PER_S - time.monotonic())
            self._tasks.create_task(self._run_pod(f"pod-{number}"))

    async def _run_pod(self, name: str) -> None:
        ready = self._starting[name] = asyncio.Event()
        with _timed(TimedKind.POD_START, name):
            with _timed(TimedKind.CREATE, name):
                await self._client.request("POST", _PODS, _manifest("v1", "Pod", name, spec=_POD_SPEC))
            await ready.wait()
        with _timed(TimedKind.DELETE, name):
            await self._client.request("DELETE", f"{_PODS}/{name}", query={"gracePeriodSeconds": "0"})

    async def route(self, nodes: Sequence[str]) -> None:
        """Run one pod after the other on the real agents, behind a Service."""
        labels = {"role": "server"}
        await self._client.request(
            "POST",
            _SERVICES,
            _manifest("v1", "Service", "server", spec={"selector": labels, "ports": [{"port": _PORT}]}),
        )
        address = (await self._client.get(f"{_SERVICES}/server"))["spec"]["clusterIP"]
        own_ip = {"name": "POD_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}
        container = {
            "name": "main",
            "image": "host",
            # A pod has its own /tmp, which would hide a virtual environment there.
            "command": [str(Path(sys.executable).resolve()), "-IS", "-c", _SERVER],
            "env": [own_ip],
        }
        probe = {"readinessProbe": {"tcpSocket": {"port": _PORT}, "periodSeconds": 1}}
        for number, node in zip(self._rounds(), cycle(nodes)):
            name = f"server-{number}"
            ready = self._starting[name] = asyncio.Event()
            pod = _manifest("v1", "Pod", name, spec={"nodeName": node, "containers": [container | probe]})
            pod["metadata"]["labels"] = labels
            await self._client.request("POST", _PODS, pod)
            await ready.wait()
            with _timed(TimedKind.ROUTE, name):
                while await _answer_at(address) != name:
                    await asyncio.sleep(_GET_PAUSE_S)
            await self._client.request("DELETE", f"{_PODS}/{name}", query={"gracePeriodSeconds": "0"})
            await asyncio.sleep(_ROUTE_PAUSE_S)

    async def control(self, name: str) -> None:
        scheduled = self._scheduling[name] = asyncio.Event()
        labels = {"app": name}
        template = {"metadata": {"labels": labels}, "spec": _POD_SPEC}
        spec = {"replicas": 1, "selector": {"matchLabels": labels}, "template": template}
        with _timed(TimedKind.CONTROL, name):
            await self._client.request("POST", _REPLICA_SETS, _manifest("apps/v1", "ReplicaSet", name, spec=spec))
            await scheduled.wait()


async def _answer_at(address: str) -> str:
    loop = asyncio.get_running_loop()
    try:
        with socket.socket() as connection:
            connection.setblocking(False)
            async with asyncio.timeout(1):
                await loop.sock_connect(connection, (address, _PORT))
                return (await loop.sock_recv(connection, 1024)).decode()
    except OSError:
        return ""


def _manifest(version: str, kind: str, name: str, **rest: Mapping[str, Any]) -> dict[str, Any]:
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name}, **rest}


class _EndedError(Exception):
    """Ends all tasks of the prober."""


async def _probe(cluster: LocalCluster) -> None:
    credentials = cluster.credentials()
    assert credentials is not None
    urls, tls = [f"https://{endpoint}" for endpoint in cluster.spec.endpoints], with_fast_curve(credentials.client)
    commands = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(commands), sys.stdin)
    async with AsyncExitStack() as stack:
        client = await stack.enter_async_context(kube_client(urls, tls))
        # Every replica is watched, so that no measurement waits for a broken watch.
        replicas = [await stack.enter_async_context(kube_client([url], tls)) for url in urls]
        client.limit_s = None
        gc.freeze()  # a collection of all imported modules would take tens of milliseconds
        async with asyncio.TaskGroup() as background:
            async with asyncio.TaskGroup() as operations:
                probes = _Probes(client, operations)
                for work in (probes.tick(), *map(probes.watch, replicas), _obey(commands, probes, operations)):
                    background.create_task(work)
                for work in (probes.write(), probes.get(), probes.route([node.name for node in cluster.spec.nodes])):
                    operations.create_task(work)
            raise _EndedError


async def _obey(commands: asyncio.StreamReader, probes: _Probes, operations: asyncio.TaskGroup) -> None:
    numbers = count()
    async for command in commands:
        if command == b"finish\n":
            probes.finish()
        else:
            operations.create_task(
                probes.change() if command == b"change\n" else probes.control(f"set-{next(numbers)}")
            )
    raise _EndedError


if __name__ == "__main__":
    try:
        uvloop.run(_probe(LocalCluster.open(Path(sys.argv[1]))))
    except* _EndedError:
        pass
    except* RequestFailedError as failed:
        sys.exit(f"the prober: {failed.exceptions[0]}")
