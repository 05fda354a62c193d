"""Run the cases on Kubernetes and on Quarterdeck, and record what the two autoscalers do.

No other controller runs, so the pods and the status of a Deployment stay as they were created.
"""

from __future__ import annotations

import asyncio
import copy
import json
import re
import ssl
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, Final

import aiohttp

from controlplane.base.security import identity
from controlplane.kube.encoding.jsonpb import time_text
from controlplane.local.pki import Pki
from tests.api_diff.launch import own_servers
from tests.api_diff.servers import MERGE_PATCH, Server
from tests.api_diff.values import Object
from tests.autoscaler_diff.cases import POD_SPECS, STATES, Case
from tests.autoscaler_diff.metrics_server import APIS, ScriptedMetrics
from tests.e2e.stock_parts import program
from tools.bench.go_programs import KUBERNETES

CONTROLLER_MANAGER: Final = KUBERNETES / "kube-controller-manager"
_PERIOD_S: Final = 2
_SETTLE_S: Final = 200
_TIMEOUT_S: Final = 400
_CORE: Final = "/api/v1/namespaces/default"
_DEPLOYMENTS: Final = "/apis/apps/v1/namespaces/default/deployments"
_AUTOSCALERS: Final = "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers"
_CONTROLLER: Final = "--controllers=horizontal-pod-autoscaler-controller"
_RIVALS: Final = re.compile(r"(?<=more than one HPA \(e\.g\. \[)[^]]*")


class _Side:
    """One control plane with its metrics server."""

    def __init__(self, server: Server, metrics: ScriptedMetrics, http: aiohttp.ClientSession, is_theirs: bool) -> None:
        self.metrics = metrics
        self._is_theirs = is_theirs
        self.changed_s = time.monotonic()
        #: The statuses that each autoscaler has had.
        self.statuses: defaultdict[str, list[Object]] = defaultdict(list)
        self._server = server
        self._http = http

    async def send(self, method: str, path: str, body: Object | None = None, **headers: str) -> Object:
        headers |= {**self._server.headers, "Content-Type": MERGE_PATCH if method == "PATCH" else "application/json"}
        data = None if body is None else json.dumps(body)
        url = self._server.url + path
        async with self._http.request(method, url, data=data, headers=headers, ssl=self._server.tls) as answer:
            assert answer.ok, f"{method} {url}: {await answer.text()}"
            return dict(await answer.json())

    async def register_metrics(self) -> None:
        await self.send("POST", f"{_CORE}/serviceaccounts", {"metadata": {"name": "pods"}})
        spec: Object = {"type": "ExternalName", "externalName": "localhost"}
        await self.send("POST", f"{_CORE}/services", {"metadata": {"name": "metrics"}, "spec": spec})
        service = {"namespace": "default", "name": "metrics", "port": self.metrics.port}
        for group, _, version in (one.partition("/") for one in APIS):
            spec = {"group": group, "version": version, "groupPriorityMinimum": 100, "versionPriority": 100}
            spec |= {"service": service, "insecureSkipTLSVerify": True}
            path, name = "/apis/apiregistration.k8s.io/v1/apiservices", f"{version}.{group}"
            await self.send("POST", path, {"metadata": {"name": name}, "spec": spec})
            while '"status": "True"' not in json.dumps(await self.send("GET", f"{path}/{name}")):  # noqa: ASYNC110
                await asyncio.sleep(0.1)

    async def create_target(self, name: str, case: Case, now_s: int) -> None:
        labels, spec = {"app": name}, {**POD_SPECS[case.pod_spec], "serviceAccountName": "pods"}
        template = {"metadata": {"labels": labels}, "spec": spec}
        wanted = {"replicas": case.replicas, "selector": {"matchLabels": labels}, "template": template}
        await self.send("POST", _DEPLOYMENTS, {"metadata": {"name": name}, "spec": wanted})
        existing = case.replicas if case.status_replicas is None else case.status_replicas
        await self.send("PATCH", f"{_DEPLOYMENTS}/{name}/status", {"status": {"replicas": existing}})
        for number, state in enumerate(case.states):
            metadata = {"name": f"{name}-{number}", "labels": labels, "finalizers": ["example.com/kept"]}
            await self.send("POST", f"{_CORE}/pods", {"metadata": metadata, "spec": spec})
            if state == "deleted":
                await self.send("DELETE", f"{_CORE}/pods/{name}-{number}")
            await self.send("PATCH", f"{_CORE}/pods/{name}-{number}/status", {"status": _pod_status(state, now_s)})

    async def create_autoscalers(self, cases: Mapping[str, Case]) -> None:
        for name, case in cases.items():
            for autoscaler in _autoscalers(name, case):
                await self.send("POST", _AUTOSCALERS, autoscaler)

    async def watch(self) -> None:
        url = f"{self._server.url}{_AUTOSCALERS}?watch=true&resourceVersion=0"
        async with self._http.get(url, headers=self._server.headers, ssl=self._server.tls) as answer:
            async for line in answer.content:
                autoscaler = json.loads(_message(line.decode()))["object"]
                statuses, status = self.statuses[autoscaler["metadata"]["name"]], autoscaler.get("status") or {}
                if status.get("conditions") and status not in statuses[-1:]:
                    statuses.append(status)
                    self.changed_s = time.monotonic()

    async def settle(self, cases: Mapping[str, Case]) -> None:
        """Wait until every autoscaler has a status, and two more decisions of each have changed nothing. If a status
        keeps changing, the wait ends anyway, and the comparison shows which."""
        end_s = time.monotonic() + _SETTLE_S
        while time.monotonic() < end_s:
            since_s, before = time.monotonic(), self.metrics.requests.copy()
            while self.changed_s <= since_s and time.monotonic() < end_s:
                await asyncio.sleep(0.2)
                more = self.metrics.requests - before
                is_played = all(more[key] >= 3 and self.metrics.requests[key] >= 5 for key in self._read(cases))
                if is_played and self.changed_s <= since_s and all(self.statuses[name] for name in cases):
                    return

    def _read(self, cases: Mapping[str, Case]) -> list[str]:
        """The metrics that the controller still reads."""
        return [key for key in self.metrics.requests if cases[key.partition(".")[0]].autoscalers == 1]

    async def outcomes(self, cases: Mapping[str, Case]) -> dict[str, Object]:
        deployments = (await self.send("GET", _DEPLOYMENTS))["items"]
        replicas = {one["metadata"]["name"]: one["spec"]["replicas"] for one in deployments}
        table = await self.send("GET", _AUTOSCALERS, Accept="application/json;as=Table;v=v1;g=meta.k8s.io")
        rows = {row["cells"][0]: row["cells"][:-1] for row in table["rows"]}
        events = defaultdict(set)
        for one in (await self.send("GET", f"{_CORE}/events"))["items"]:
            # A kube-controller-manager that reads its own status too late from its cache reports a conflict.
            if one["reason"] != "FailedUpdateStatus" or "the object has been modified" not in one["message"]:
                events[one["involvedObject"]["name"]].add(f"{one['type']} {one['reason']}: {_message(one['message'])}")
        found = {}
        for name, case in cases.items():
            statuses = _comparable(self.statuses[name], is_theirs=self._is_theirs)
            found[name] = {"replicas": replicas[name], "statuses": statuses, "events": events[name], "row": rows[name]}
            if case.autoscalers > 1:  # either of them may have decided once before the other was known
                active = [one[:4] for one in statuses[-1]["conditions"] if one[0] == "ScalingActive"]
                found[name]["statuses"] = [{"conditions": active}]
        return found


def _pod_status(state: str, now_s: int) -> Object:
    phase, ready, started_s, changed_s = STATES[state]
    condition = {"type": "Ready", "status": ready, "lastTransitionTime": time_text(now_s - changed_s)}
    start = time_text(now_s - started_s) if started_s else None
    return {"phase": phase, "startTime": start, "conditions": [condition] if ready else []}


def _autoscalers(name: str, case: Case) -> Iterator[Object]:
    metrics = [copy.deepcopy(metric) for metric, _ in case.metrics]
    for index, metric in enumerate(metrics):
        if not metric["type"].endswith("Resource"):
            metric[metric["type"].lower()]["metric"]["name"] = f"{name}.{index}"
    reference = {"apiVersion": "apps/v1", "kind": "Deployment", "name": name}
    spec = {"scaleTargetRef": reference, "maxReplicas": 20, "metrics": metrics, **case.spec}
    for number in range(case.autoscalers):
        yield {"metadata": {"name": name + "x" * number}, "spec": spec}


def _message(text: str) -> str:
    """Remove the differences between equal messages. Kubernetes visits autoscalers and pods in a random order."""
    text = re.sub(r"(Pod c\d+)-\d+", r"\1", text)
    return _RIVALS.sub(lambda names: " ".join(sorted(names[0].split())), text)


def _comparable(statuses: Sequence[Object], *, is_theirs: bool) -> list[Object]:
    """Replace each time with whether it has changed. Leave out nulls, which ``tests/api_diff`` compares. Kubernetes
    may decide twice in one second, so a condition that it flips may get the same time again; that counts as a
    change."""
    found: list[Object] = []
    for before, status in zip([{}, *statuses], statuses, strict=False):
        times = {one["type"]: one["lastTransitionTime"] for one in before.get("conditions", ())}
        if is_theirs:
            values = {one["type"]: one["status"] for one in status["conditions"]}
            times |= {
                one["type"]: None for one in before.get("conditions", ()) if values.get(one["type"]) != one["status"]
            }
        made: dict[str, Any] = {name: value for name, value in status.items() if value is not None}
        if status["conditions"][0]["reason"] == "FailedGetScale":  # a documented difference
            made.pop("observedGeneration", None)
        made["lastScaleTime"] = status.get("lastScaleTime") != before.get("lastScaleTime")
        made["conditions"] = [
            (c["type"], c["status"], c["reason"], c["message"], c["lastTransitionTime"] != times.get(c["type"]))
            for c in status["conditions"]
            if c["type"] != "ScaledToZero"  # a documented difference
        ]
        found.append(made)
    return found


async def run_cases(cases: Mapping[str, Case], flags: Sequence[str], folder: Path) -> list[dict[str, Object]]:
    """Return the outcomes of Kubernetes and of Quarterdeck, by the name of the case. Both get the same ``flags``."""
    flags = [_CONTROLLER, f"--horizontal-pod-autoscaler-sync-period={_PERIOD_S}s", *flags]
    files = Pki.create(folder / "pki").ensure(identity.member("metrics"), ["127.0.0.1"])
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(files.cert, files.key)
    async with AsyncExitStack() as stack:
        now_s = int(time.time())
        # The metrics servers outlive their clients, so that no handshake is under way when they close.
        scripts = [ScriptedMetrics(cases, now_s, asks_for_each=is_theirs) for is_theirs in (True, False)]
        for metrics in scripts:
            await stack.enter_async_context(metrics.serving(tls))
        apiserver, log = KUBERNETES / "kube-apiserver", folder / "quarterdeck.log"
        servers = stack.enter_context(own_servers(apiserver, log, ours_too=flags))
        http = await stack.enter_async_context(aiohttp.ClientSession(timeout=aiohttp.ClientTimeout()))
        await stack.enter_async_context(asyncio.timeout(_TIMEOUT_S))
        sides = [_Side(servers[n], scripts[n], http, is_theirs=n == 0) for n in (0, 1)]
        for side in sides:
            await side.register_metrics()
            stack.callback(asyncio.create_task(side.watch()).cancel)
        stack.enter_context(
            program(
                folder / "kube-controller-manager.log", CONTROLLER_MANAGER, *flags,
                f"--kubeconfig={servers[0].kubeconfig}", "--leader-elect=false", "--secure-port=0",
                "--kube-api-qps=2000", "--kube-api-burst=2000",
            )
        )  # fmt: skip

        async def play(side: _Side) -> dict[str, Object]:
            for name, case in cases.items():
                await side.create_target(name, case, now_s)
            await side.create_autoscalers(cases)
            await side.settle(cases)
            return await side.outcomes(cases)

        return list(await asyncio.gather(*map(play, sides)))
