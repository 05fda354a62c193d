"""The outside users of a fleet. They know only its movable address, and do not repeat a request.

They ask the web application through its LoadBalancer and its Ingress, write to the API, and append numbered rows to the
volume of a single pod. ``chaos.judge.fleet`` judges the records.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from itertools import count
from typing import Any, Final

import aiohttp

from chaos.cluster.cluster import NAMESPACE, WORKLOAD
from chaos.cluster.machine_cluster import MachineCluster
from chaos.history import Op, Recorder
from chaos.judge.fleet import API, FLEET, FORBIDDEN, ROWS, ROWS_MACHINE
from chaos.workload.application import SERVICE_PORT, container, manifest, replicated
from chaos.workload.fresh import fetch
from chaos.workload.pace import Pace
from controlplane.base.clock import Clock
from controlplane.base.event_loop.cancellation import TaskGroup
from controlplane.base.processes.options import split_address
from controlplane.kube.ingresses import HTTP_PORT
from controlplane.transport.tls import client_context

__all__ = ["ROWS_PORT", "FleetClients", "fleet_objects", "rows_objects"]

_READS_PER_S, _WRITES_PER_S = 10.0, 4.0
ROWS_PORT, _FORBIDDEN_PORT = 8001, 8002
_DROPPED_S: Final = 0.3
#: Writes take turns among ConfigMaps, so that a slow write does not conflict with the next one.
_CONFIG_MAPS: Final = 16
_ROWS_SERVER: Final = f"""
import os, socketserver

class Rows(socketserver.BaseRequestHandler):
    def handle(self):
        words = self.request.recv(1024).split()
        with open("/mnt/rows", "ab+") as file:
            if words and words[1] != b"/":
                file.write(b"\\n" + words[1][1:] + b"\\n")
                file.flush()
                os.fsync(file.fileno())
            else:
                file.seek(0)
            self.request.sendall(b"HTTP/1.0 200 OK\\r\\n\\r\\n" + file.read())

socketserver.ThreadingTCPServer.allow_reuse_address = True
socketserver.ThreadingTCPServer(("", {ROWS_PORT}), Rows).serve_forever()
"""


def rows_objects(name: str, machine: str, **fields: Any) -> list[dict[str, Any]]:
    """Return a claim, and the single pod that appends rows to it. ``fields`` are added to its container."""
    mounts = [{"name": ROWS, "mountPath": "/mnt"}]
    pod = {
        "containers": [container("python3", "-ISc", _ROWS_SERVER, volumeMounts=mounts, **fields)],
        "volumes": [{"name": ROWS, "persistentVolumeClaim": {"claimName": name}}],
        "nodeSelector": {"kubernetes.io/hostname": machine},
        "terminationGracePeriodSeconds": 1,
    }
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "10Mi"}}}
    return [manifest("PersistentVolumeClaim", name, claim), manifest("Deployment", name, replicated(name, 1, pod))]


def fleet_objects() -> list[dict[str, Any]]:
    """Return the objects that the clients need beside the web application."""
    ports = [{"name": f"port-{port}", "port": port} for port in (ROWS_PORT, _FORBIDDEN_PORT)]
    policy = {"podSelector": {"matchLabels": {"app": ROWS}}, "ingress": [{"ports": [{"port": ROWS_PORT}]}]}
    return [
        manifest("NetworkPolicy", ROWS, policy),
        *rows_objects(ROWS, ROWS_MACHINE),
        manifest("Service", ROWS, {"type": "LoadBalancer", "selector": {"app": ROWS}, "ports": ports}),
        *(
            {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": f"{WORKLOAD}-{n}"}}
            for n in range(_CONFIG_MAPS)
        ),
    ]


class FleetClients:
    """The clients of the part ``fleet``. A request fails after ``timeout_s``."""

    def __init__(self, local: MachineCluster, recorder: Recorder, clock: Clock, timeout_s: float) -> None:
        self._host = local.address
        self._api = f"https://{local.address}:{split_address(local.spec.endpoints[0])[1]}"
        self._tls = client_context(local.pki.admin)
        self._recorder = recorder
        self._clock = clock
        self._timeout_s = timeout_s
        self._acknowledged: set[bytes] = set()

    def clients(self, stopping: asyncio.Event) -> list[Coroutine[Any, Any, None]]:
        """Return the clients. They run until ``stopping`` is set."""
        return [
            self._repeat("LoadBalancer", _READS_PER_S, lambda _: self._get(SERVICE_PORT), stopping),
            self._repeat("Ingress", _READS_PER_S, lambda _: self._get(HTTP_PORT), stopping),
            self._repeat(API, _WRITES_PER_S, self._patch, stopping),
            self._repeat(ROWS, _WRITES_PER_S, self._append, stopping),
            self._repeat(FORBIDDEN, _WRITES_PER_S, self._knock, stopping),
        ]

    async def count_rows(self) -> tuple[int, int] | None:
        """Return the numbers of the acknowledged rows and of the lost ones. None: the rows cannot be read now."""
        acknowledged = set(self._acknowledged)
        try:
            stored = await self._request("GET", f"http://{self._host}:{ROWS_PORT}/")
        except aiohttp.ClientError, TimeoutError:
            return None
        return len(acknowledged), len(acknowledged - set(stored.split()))

    async def _repeat(
        self, name: str, per_s: float, send: Callable[[int], Awaitable[str | None]], stopping: asyncio.Event
    ) -> None:
        recorder, pace = self._recorder, Pace(per_s, self._clock)

        async def record(number: int) -> None:
            call_ns = recorder.now_ns()
            why = await send(number)
            recorder.op(
                Op(
                    recorder.next_id(), f"{name}.{number}", "http", self._host, name, call_ns, recorder.now_ns(),
                    "fail" if why else "ok", attempts_failed=int(bool(why)), error=why or "", part=FLEET,
                )
            )  # fmt: skip

        async with TaskGroup() as outstanding:
            for number in count():
                await pace.slot()
                if stopping.is_set():
                    return
                outstanding.create_task(record(number))

    async def _get(self, port: int, path: str = "/") -> str | None:
        return await fetch(self._host, port, path=path, timeout_s=self._timeout_s)

    async def _append(self, number: int) -> str | None:
        if (why := await self._get(ROWS_PORT, f"/{number}")) is None:
            self._acknowledged.add(b"%d" % number)
        return why

    async def _knock(self, _number: int) -> str | None:
        """The policy drops the connection. Without the policy, the pod would refuse it."""
        why = await fetch(self._host, _FORBIDDEN_PORT, timeout_s=_DROPPED_S) or "answered"
        return None if why.startswith("no answer") else why

    async def _patch(self, number: int) -> str | None:
        url = f"{self._api}/api/v1/namespaces/{NAMESPACE}/configmaps/{WORKLOAD}-{number % _CONFIG_MAPS}"
        try:
            await self._request(
                "PATCH", url, json={"data": {"number": str(number)}}, ssl=self._tls, server_hostname="kubernetes",
                headers={"Content-Type": "application/merge-patch+json"},
            )  # fmt: skip
        except TimeoutError:
            return f"no answer within {self._timeout_s:g} s"
        except aiohttp.ClientResponseError as error:
            return f"answered {error.status}"
        except aiohttp.ClientError as error:
            return type(error).__name__
        return None

    async def _request(self, method: str, url: str, **options: Any) -> bytes:
        async with (
            asyncio.timeout(self._timeout_s),
            aiohttp.ClientSession(raise_for_status=True) as session,
            session.request(method, url, **options) as answer,
        ):
            return await answer.read()
