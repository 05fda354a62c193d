"""The operations whose work is counted, as clients send them to a cluster of three replicas with TLS.

The replicas run their controllers and the scheduler themselves, as they do in ``quarterdeck.testing``. Requests go to a
follower, because most do. They come alone, one in 21 ms, so each count includes 21 ms of an idle cluster's work.
"""

from __future__ import annotations

import asyncio
import importlib
import json
import struct
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AsyncExitStack, redirect_stderr
from functools import partial
from pathlib import Path
from typing import Any, Final

from controlplane.base.formats.encoding import varint
from controlplane.base.processes.process import setup_logging
from controlplane.base.security.identity import member, node
from controlplane.pb.etcd import rpc_pb2
from controlplane.raft.config import MemberConfig
from controlplane.replica.app import App
from controlplane.replica.config import ReplicaConfig
from controlplane.transport.tls import TlsFiles, client_context
from tests.fakes.pki import TestPki
from tests.work.http2 import Http2Client
from tests.work.machine import HOST, PEER_PORTS, Machine, Process
from tests.work.meter import UNITS, Counts

__all__ = ["count_operations"]

_CLIENT_PORT, _METRICS_PORT = 7400, 7600
#: The time for the election, and for the controllers to create their first objects.
_START_S: Final = 3.0
#: The idle minute is computed from this time, because a whole minute would take too long.
_IDLE_S: Final = 10
#: The median of the repetitions counts, because the first ones fill caches, and rare timers fire in others.
_REPETITIONS: Final = 11
#: No timer of a replica has this period, so none coincides with every repetition.
_PERIOD_S: Final = 0.021
_NODE: Final = "node-1"
_PODS: Final = "/api/v1/namespaces/default/pods"
_LEASES: Final = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
_JSON, _PROTOBUF = "application/json", "application/vnd.kubernetes.protobuf"
_MERGE, _STRATEGIC = "application/merge-patch+json", "application/strategic-merge-patch+json"
_CREATED: Final = "2025-01-01T00:00:00Z"
_CREATED_S: Final = 1_735_689_600

#: Sends the request with this number, and waits for its answer.
_Send = Callable[[int], Awaitable[object]]


def count_operations(machine: Machine, folder: Path) -> dict[str, Counts]:
    """Start a cluster in ``folder``, and return the counts of each operation."""
    for late in ("controlplane.replica.leader_tasks", "controlplane.manager.workers"):
        importlib.import_module(late)  # once, and not in every replica
    pki = TestPki(folder)
    members = tuple(
        MemberConfig(f"r{n}", f"{HOST}:{PEER_PORTS[n]}", f"{HOST}:{_CLIENT_PORT + n}", f"{HOST}:{_METRICS_PORT + n}")
        for n in range(3)
    )
    configs = [ReplicaConfig(one.name, folder / one.name, members, tls=pki.files(member(one.name))) for one in members]
    replicas = [machine.spawn(config.name, partial(_replica, config, folder / "log")) for config in configs]
    scenario = _Scenario(machine, pki, replicas)
    machine.run(scenario.run())
    return scenario.counts


async def _replica(config: ReplicaConfig, log: Path) -> None:
    with log.open("a", buffering=1) as file, redirect_stderr(file):
        setup_logging(config.log_level)
        app = App(config, alone=False)
        await app.start()
        await app.wait(asyncio.Event())


class _Scenario:
    def __init__(self, machine: Machine, pki: TestPki, replicas: Sequence[Process]) -> None:
        self.counts: dict[str, Counts] = {}
        self._admin, self._kubelet = pki.admin(), pki.files(node(_NODE))
        self._machine = machine
        self._replicas = replicas
        self._connections = AsyncExitStack()

    async def run(self) -> None:
        await asyncio.sleep(_START_S)
        self.counts["idle-minute"] = await _measure(self._replicas, partial(asyncio.sleep, _IDLE_S), 60 // _IDLE_S)
        async with self._connections:
            leader, follower, other = await self._leader_first()
            self._machine.processes = [leader, follower, other]  # so that it does not matter which replica leads
            admin, kubelet = await self._connect(follower, self._admin), await self._connect(follower, self._kubelet)
            await self._count("put", lambda n: _put(admin, n))
            await _write(kubelet, "POST", "/api/v1/nodes", _node())
            await self._count_renewals(kubelet)
            await self._count("pod-create", lambda n: _write(admin, "POST", _PODS, _pod(n)))
            await self._count("status-patch", lambda n: _report(kubelet, n, restarts=0))
            await self._count_events("watch-event", kubelet, other, watches=1)
            await self._count_events("watch-event-20", kubelet, other, watches=20)

    async def _connect(self, replica: Process, files: TlsFiles) -> Http2Client:
        port = _CLIENT_PORT + self._replicas.index(replica)
        client = await Http2Client.connect(HOST, port, client_context(files, protocols=["h2"]))
        self._connections.push_async_callback(client.close)
        return client

    async def _leader_first(self) -> list[Process]:
        follows = {}
        for replica in self._replicas:
            answer = await _call(await self._connect(replica, self._admin), "Maintenance/Status", b"")
            status = rpc_pb2.StatusResponse.FromString(answer)
            follows[replica] = status.leader != status.header.member_id
        return sorted(follows, key=follows.__getitem__)

    async def _count(self, operation: str, send: _Send, replicas: Collection[Process] = ()) -> None:
        repetitions = [
            await _measure(replicas or self._replicas, partial(_one_period, send, number))
            for number in range(_REPETITIONS)
        ]
        self.counts[operation] = {unit: _median([one.get(unit, {}) for one in repetitions]) for unit in UNITS}

    async def _count_renewals(self, kubelet: Http2Client) -> None:
        """Renew as a kubelet does, which sends the last answer back in protobuf with a new time. Then use a patch."""
        path = f"{_LEASES}/{_NODE}"
        spec = {"holderIdentity": _NODE, "leaseDurationSeconds": 40, "renewTime": "2025-01-01T00:00:00.000001Z"}
        manifest = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": _NODE}, "spec": spec}
        await _write(kubelet, "POST", _LEASES, manifest)
        lease = await kubelet.request("GET", path, _headers(_PROTOBUF))

        async def update(number: int) -> None:
            nonlocal lease
            before, after = varint(_CREATED_S + number), varint(_CREATED_S + number + 1)
            assert lease.count(before) == 1
            lease = await kubelet.request(
                "PUT", f"{path}?timeout=10s", _headers(_PROTOBUF), lease.replace(before, after)
            )

        def patch(number: int) -> Awaitable[bytes]:
            return _write(
                kubelet, "PATCH", path, {"spec": {"renewTime": f"2025-01-01T01:00:{number:02}.000001Z"}}, _MERGE
            )

        await self._count("lease-put", update)
        await self._count("lease-patch", patch)

    async def _count_events(self, operation: str, kubelet: Http2Client, replica: Process, *, watches: int) -> None:
        """Count only the work of a follower that applies a pod's new status, and sends it to its watches in JSON."""
        client = await self._connect(replica, self._admin)
        revision = json.loads(await client.request("GET", f"{_PODS}?limit=1", {}))["metadata"]["resourceVersion"]
        answers = [client.send("GET", f"{_PODS}?watch=1&resourceVersion={revision}", {}) for _ in range(watches)]
        await self._count(operation, lambda n: _report(kubelet, n, restarts=watches), [replica])
        await asyncio.sleep(_PERIOD_S)
        assert {answer.body.count(b'"MODIFIED"') for answer in answers} == {_REPETITIONS}
        await client.close()


async def _one_period(send: _Send, number: int) -> None:
    await asyncio.gather(send(number), asyncio.sleep(_PERIOD_S))


async def _measure(replicas: Collection[Process], work: Callable[[], Awaitable[None]], factor: int = 1) -> Counts:
    for replica in replicas:
        replica.start_counting()
    await work()
    total: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for replica in replicas:
        for unit, counts in replica.stop_counting().items():
            total[unit].update(counts)
    return {unit: {name: count * factor for name, count in counts.items()} for unit, counts in total.items()}


def _median(repetitions: Sequence[dict[str, int]]) -> dict[str, int]:
    return sorted(repetitions, key=lambda counts: sum(counts.values()))[len(repetitions) // 2]


def _headers(content_type: str) -> dict[str, str]:
    accept = f"{_PROTOBUF},{_JSON}" if content_type in (_PROTOBUF, _STRATEGIC) else _JSON
    return {"content-type": content_type, "accept": accept, "user-agent": "counts/v1"}


async def _write(client: Http2Client, method: str, path: str, body: Mapping[str, Any], as_type: str = _JSON) -> bytes:
    data = json.dumps(body).encode()
    return await client.request(method, path, {**_headers(as_type), "content-length": str(len(data))}, data)


async def _call(client: Http2Client, method: str, message: bytes) -> bytes:
    headers = {"content-type": "application/grpc", "te": "trailers"}
    body = struct.pack(">BI", 0, len(message)) + message
    return (await client.request("POST", f"/etcdserverpb.{method}", headers, body))[5:]


async def _put(client: Http2Client, number: int) -> None:
    await _call(client, "KV/Put", rpc_pb2.PutRequest(key=b"key-%d" % number, value=bytes(256)).SerializeToString())


async def _report(client: Http2Client, number: int, *, restarts: int) -> None:
    """Report a pod as ready, with the strategic merge patch of a kubelet."""
    types = ("PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled")
    container = {"name": "web", "image": "web:1", "imageID": "web@sha256:0", "ready": True, "restartCount": restarts}
    address = f"10.0.0.{number + 1}"
    status = {
        "phase": "Running", "startTime": _CREATED, "podIP": address, "podIPs": [{"ip": address}],
        "conditions": [{"type": one, "status": "True", "lastTransitionTime": _CREATED} for one in types],
        "containerStatuses": [{**container, "state": {"running": {"startedAt": _CREATED}}}],
    }  # fmt: skip
    await _write(client, "PATCH", f"{_PODS}/web-{number}/status", {"status": status}, _STRATEGIC)


def _node() -> dict[str, Any]:
    capacity = {"cpu": "64", "memory": "256Gi", "pods": "110"}
    status = {"capacity": capacity, "allocatable": capacity, "conditions": [{"type": "Ready", "status": "True"}]}
    return {"apiVersion": "v1", "kind": "Node", "metadata": {"name": _NODE}, "status": status}


def _pod(number: int) -> dict[str, Any]:
    """Return a pod that has a node already, so that its create causes no other write."""
    container = {
        "name": "web", "image": "web:1", "ports": [{"containerPort": 8080}], "env": [{"name": "MODE", "value": "fast"}],
        "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}},
        "readinessProbe": {"httpGet": {"path": "/", "port": 8080}},
    }  # fmt: skip
    meta = {"name": f"web-{number}", "labels": {"app": "web"}}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": meta, "spec": {"nodeName": _NODE, "containers": [container]}}
