"""A console for a fake cluster. The server and the page are real, the API is in memory, and the replicas give scripted
answers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager
from typing import Any

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.rand import SeededRand
from controlplane.diagnosis.replicas import ReplicaAnswer
from controlplane.pb.k8s.apps_v1_pb2 import Deployment
from controlplane.pb.k8s.autoscaling_v2_pb2 import HorizontalPodAutoscaler
from controlplane.pb.k8s.core_v1_pb2 import Event, Pod, Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.pb.quarterdeck.v1.api_pb2 import LogsRequest
from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusResponse
from controlplane.qd.console.history import ConsoleHistory
from controlplane.qd.console.live import LiveSections
from controlplane.qd.console.server import ConsoleServer
from tests.fakes.api import FakeApi

__all__ = [
    "MARKUP",
    "FakeMachine",
    "Rig",
    "autoscaler",
    "console",
    "crashing",
    "deployment",
    "event",
    "pod",
    "service",
]

#: Text that would execute a script if the page treated it as markup.
MARKUP = "<img src=x onerror=\"document.title='taken'\"><script>document.title='taken'</script>"


class FakeReplicas:
    """Three replicas, of which r2 leads."""

    def __init__(self) -> None:
        self.view: dict[str, Any] = {}
        self.timeline = {"rows": [{"id": "1", "at_ms": 0, "text": MARKUP, "lasted": "3 min"}], "all": 1}
        self.answer("r1", "r2", "r3")

    def answer(self, *names: str, leader: str | None = "r2", term: int = 7) -> None:
        """Make these replicas answer from now on, and name this leader."""
        rows = [
            {
                "name": name,
                "role": "leader" if name == leader else "follower",
                "term": term,
                "behind": 0,
            }
            if name in names
            else {"name": name, "role": "", "term": None, "behind": None}
            for name in ("r1", "r2", "r3")
        ]
        votes = {"needed": 2, "answering": len(names), "voters": 3, "spare": len(names) - 2}
        self.view = {"leader": leader, "term": term, "external": False, "rows": rows, "trouble": None, **votes}
        self.view["data_at_risk"] = "the last 3 s"
        self.view["callers"] = [{"caller": MARKUP, "operation": "list pods", "started": 9, "refused": 5, "percent": 7}]
        members = [{"name": row["name"], "unreached": "" if row["role"] else "refused"} for row in rows]
        self.latest = [
            ReplicaAnswer(name, StatusResponse(name=name, members=members) if name in names else None)
            for name in ("r1", "r2", "r3")
        ]

    def exclude(self, halted: Collection[str]) -> None:
        """The script decides which replicas answer."""

    async def run(self) -> None:
        await asyncio.Event().wait()

    follow_timeline = run


class FakeMachine:
    """Records the requested actions."""

    def __init__(self) -> None:
        self.done: list[str] = []
        self.processes = dict.fromkeys(("r1", "r2", "r3", "node-1"), "runs")
        self.broken: list[str] = []
        self.uncuttable = ""
        self.links: list[list[str]] = []
        self.run: dict[str, Any] | None = None

    def view(self) -> dict[str, Any]:
        links = {"missing": self.uncuttable, "cut": list(self.links)}
        state = {"processes": dict(self.processes), "broken": list(self.broken), "lost": {}}
        return {**state, "links": links, "run": self.run}

    async def kill(self, name: str) -> str:
        if name not in self.processes:
            raise ConfigError(f"no process {name!r} in this cluster")
        self.done.append(f"kill {name}")
        self.processes[name] = "stopped"
        return f"{name} was killed"

    async def start(self, name: str) -> str:
        self.done.append(f"start {name}")
        self.processes[name] = "runs"
        return f"{name} runs again"

    async def cut(self, one: str, other: str) -> str:
        self.done.append(f"cut {one} {other}")
        self.links.append([one, other])
        return f"the link between {one} and {other} is cut"

    async def mend(self, one: str, other: str) -> str:
        self.done.append(f"mend {one} {other}")
        self.links.remove([one, other])
        return f"the link between {one} and {other} is mended"


class ApiWithLogs(FakeApi):
    """An API whose logs contain the container's name in red and mark the logs of the previous run."""

    async def logs(self, request: LogsRequest) -> AsyncIterator[bytes]:
        yield f"\x1b[1;31m{request.container}\x1b[0m{' before' if request.previous else ''} {MARKUP}\r\n".encode()


class Rig:
    """All parts of one console. ``machine`` is None if there is no local cluster."""

    def __init__(self, machine: FakeMachine | None, seed: int = 1) -> None:
        clock, rand = SystemClock(), SeededRand(seed)
        self.loop = asyncio.get_running_loop()
        self.api, self.replicas, self.machine = ApiWithLogs(), FakeReplicas(), machine
        self.live = LiveSections(
            self.api,
            self.replicas,
            ConsoleHistory(),
            machine=machine and machine.view,
            namespace="default",
            clock=clock,
            rand=rand,
            forecasts=True,
        )
        self.server = ConsoleServer(self.live, machine, clock=clock, rand=rand, client=self.api)

    @property
    def headers(self) -> dict[str, str]:
        """The headers that the page sends."""
        return {"Authorization": f"Bearer {self.server.address.partition('#')[2]}"}

    def at(self, path: str) -> str:
        return f"http://127.0.0.1:{self.server.port}/{path}"


@asynccontextmanager
async def console(machine: FakeMachine | None = None, *, port: int = 0, seed: int = 1) -> AsyncIterator[Rig]:
    """A console that runs during a ``with`` block."""
    rig = Rig(machine, seed)
    await rig.server.start(port)
    running = asyncio.create_task(rig.live.run())
    try:
        yield rig
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        await rig.server.stop()


def pod(name: str, on: str, *, ready: bool = True) -> Pod:
    made = Pod()
    made.metadata.name, made.metadata.namespace = name, "default"
    made.spec.nodeName, made.status.phase = on, "Running"
    made.status.conditions.add(type="Ready", status="True" if ready else "False")
    return made


def crashing(name: str, on: str, *, owner: str = "", at_s: int = 1_700_000_000) -> Pod:
    """A pod whose container crashes repeatedly."""
    made = pod(name, on, ready=False)
    made.status.conditions[0].lastTransitionTime.seconds = at_s
    status = made.status.containerStatuses.add(name="app", restartCount=4)
    status.state.waiting.reason, status.state.waiting.message = "CrashLoopBackOff", "back-off 40s"
    status.lastState.terminated.exitCode = 3
    if owner:
        made.metadata.ownerReferences.add(kind="ReplicaSet", name=owner, controller=True)
    return made


def service(name: str, *pods: str) -> tuple[Service, EndpointSlice]:
    """A Service with these pods, which are ready, and another pod, which is not."""
    made, leads = Service(), EndpointSlice()
    made.metadata.name = leads.metadata.name = name
    made.metadata.namespace = leads.metadata.namespace = "default"
    made.spec.clusterIP = "127.64.0.9"
    made.spec.ports.add(port=80)
    leads.metadata.labels["kubernetes.io/service-name"] = name
    for each in (*pods, "late"):
        endpoint = leads.endpoints.add(addresses=["127.128.0.2"])
        endpoint.targetRef.name = each
        endpoint.conditions.ready = each != "late"
    return made, leads


def deployment(name: str, wanted: int, on: str = "node-1") -> tuple[Deployment, *tuple[Pod, ...]]:
    """A Deployment and its pods, which are ready and are named NAME-1, NAME-2 and so on."""
    made = Deployment()
    made.metadata.name, made.metadata.namespace = name, "default"
    made.spec.replicas = made.status.readyReplicas = made.status.updatedReplicas = wanted
    made.spec.template.metadata.labels["app"] = name
    pods = [pod(f"{name}-{n + 1}", on) for n in range(wanted)]
    for one in pods:
        one.metadata.labels["pod-template-hash"] = "abc"
        one.metadata.ownerReferences.add(kind="ReplicaSet", name=f"{name}-abc", controller=True)
    return made, *pods


def autoscaler(name: str, *conditions: tuple[str, str, str]) -> HorizontalPodAutoscaler:
    """An autoscaler with 2 of 1 to 5 pods, at 40 % of a target of 50 %. A condition has a type, status and reason."""
    made = HorizontalPodAutoscaler()
    made.metadata.name, made.metadata.namespace = name, "default"
    made.spec.scaleTargetRef.kind, made.spec.scaleTargetRef.name, made.spec.maxReplicas = "Deployment", name, 5
    wanted, found = made.spec.metrics.add(type="Resource"), made.status.currentMetrics.add(type="Resource")
    wanted.resource.name = found.resource.name = "cpu"
    wanted.resource.target.averageUtilization, found.resource.current.averageUtilization = 50, 40
    made.status.currentReplicas = made.status.desiredReplicas = 2
    for kind, status, reason in conditions or [("ScalingActive", "True", "ValidMetricFound")]:
        made.status.conditions.add(type=kind, status=status, reason=reason, message=MARKUP)
    return made


def event(name: str, message: str, at_s: int = 1_700_000_000) -> Event:
    made = Event(reason="Told", message=message, type="Normal", count=2)
    made.metadata.name, made.metadata.namespace = name, "default"
    made.involvedObject.kind, made.involvedObject.name = "Pod", "web-1"
    made.lastTimestamp.seconds = at_s
    return made
