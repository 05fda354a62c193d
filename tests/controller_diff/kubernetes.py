"""Kubernetes' own control plane on loopback. It plays many histories at once, each in a namespace with its nodes."""

from __future__ import annotations

import asyncio
import itertools
import json
import operator
import time
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import aiohttp

from tests.api_diff.launch import kube_apiserver, reference
from tests.api_diff.servers import JSON, MERGE_PATCH
from tests.controller_diff.player import KINDS, WATCHED, Player, manifest, priority_classes
from tests.controller_diff.states import owner_kind
from tests.controller_diff.steps import create, node, pod_spec
from tests.e2e.stock_parts import program

_CONTROLLERS = (
    "deployment,replicaset,statefulset,daemonset,job,cronjob,disruption,endpointslice,garbagecollector,resourcequota,"
    "persistentvolume-binder,pvc-protection,pv-protection,ttl-after-finished,taint-eviction-controller"
)
_IN_ORDER = "--feature-gates=SchedulerAsyncPreemption=false,SchedulerAsyncAPICalls=false"
_API_FLAGS = ("--disable-admission-plugins=TaintNodesByCondition", "--enable-priority-and-fairness=false")
_JOB_BACK_OFF_S = 23.0
_VERBS = {"create": "POST", "patch": "PATCH", "status": "PATCH", "delete": "DELETE", "evict": "POST"}


def _path(kind, namespace=""):
    info = KINDS[kind]
    scope = f"/namespaces/{namespace}" if namespace and info.namespaced else ""
    return (
        f"/{'api' if info.api_version == 'v1' else 'apis'}/{info.api_version}{scope}/{info.resource.partition('.')[0]}"
    )


class _KubernetesPlayer(Player):
    # The Job controller collects changes for a second.
    quiet_s, patience_s = 1.6, 10.0
    now_s = staticmethod(time.time)

    def __init__(self, http, namespace):
        super().__init__(namespace)
        self._http = http

    def observe(self, obj, is_deleted):
        """The nodes of other histories keep changing the messages of pending pods."""
        changed_s, old = self.changed_s, self.mirror.objects.get((obj["kind"], obj["metadata"]["name"]))
        line = old and obj["kind"] == "Pod" and not is_deleted and self.mirror.line(old)
        super().observe(obj, is_deleted)
        if line and line == self.mirror.line(obj):
            self.changed_s = changed_s

    async def send(self, verb, kind, name, body):
        path = _path(kind, self.mirror.namespace)
        path += {"create": "", "status": f"/{name}/status", "evict": f"/{name}/eviction"}.get(verb, f"/{name}")
        if verb == "evict":
            body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        headers = {"Content-Type": MERGE_PATCH if _VERBS[verb] == "PATCH" else JSON}
        async with self._http.request(_VERBS[verb], path, data=json.dumps(body), headers=headers) as answer:
            text = await answer.read()
            return "" if answer.ok else json.loads(text).get("reason") or "InternalError"

    async def _settle(self, wanted, agree):
        """The volume controller leaves much to its periodic pass."""
        if self._has_sent and "PersistentVolume" in str(self.step):
            await super()._settle([], agree)
            await self.remind()
            self.changed_s = self.now_s()
        return await super()._settle(wanted, agree)

    async def clean_up(self):
        """Delete the objects that would slow down later histories."""
        for (kind, name), obj in self.mirror.objects.items():
            if kind == "DaemonSet" or (kind == "Pod" and not obj["spec"].get("nodeName") and not owner_kind(obj)):
                await self.send("delete", kind, name, {})
        for name in [one for one, alias in self.mirror.aliases.items() if alias.startswith("$H-n")]:
            await self.send("delete", "Node", name, {})

    async def remind(self):
        """A change of an object ends its back-off. A new toleration does that for a pod that some taint excludes."""
        mark = str(time.time_ns())
        for (kind, name), obj in list(self.mirror.objects.items()):
            if kind == "Pod" and not obj["spec"].get("nodeName"):
                tolerations = [*obj["spec"]["tolerations"], {"key": mark, "operator": "Exists"}]
                await self.send("patch", kind, name, {"spec": {"tolerations": tolerations}})
            elif kind == "Service":  # its slices would get a label too
                await self.send("patch", kind, name, {"metadata": {"annotations": {"reminded": mark}}})
            elif kind not in ("Pod", "EndpointSlice", "ControllerRevision"):
                await self.send("patch", kind, name, {"metadata": {"labels": {"reminded": mark}}})


class Kubernetes:
    def __init__(self, http):
        self._http, self._players, self._numbers = http, {}, itertools.count()

    async def play(self, history, expected, agree=operator.eq, patience_s=0):
        """See :meth:`Player.play`."""
        namespace = f"history{next(self._numbers):05}"
        player = self._players[namespace] = _KubernetesPlayer(self._http, namespace)
        player.patience_s = patience_s or (_JOB_BACK_OFF_S if "Job" in str(history) else player.patience_s)
        try:
            states = await player.play(history, expected, agree)
        finally:
            del self._players[namespace]
        await player.clean_up()
        return states

    async def watch(self, kind):
        version = "0"
        while True:  # the server ends a watch whose client is slow
            async with self._http.get(_path(kind), params={"watch": "true", "resourceVersion": version}) as answer:
                async for line in answer.content:
                    event = json.loads(line)
                    assert event.get("type", "ERROR") != "ERROR", event
                    meta = event["object"]["metadata"]
                    version = meta["resourceVersion"]
                    if player := self._players.get(meta.get("namespace") or meta["name"].partition("-")[0]):
                        player.observe(event["object"], event["type"] == "DELETED")

    async def prepare(self):
        """Create the shared objects, and wait until the scheduler and the garbage collector work."""
        tainted = manifest("Node", "tainted", spec={"taints": [{"key": "other", "effect": "NoSchedule"}]})
        for one in (tainted, *priority_classes()):
            assert not await _KubernetesPlayer(self._http, "").send("create", one["kind"], "", one)
        owner = {"apiVersion": "v1", "kind": "ConfigMap", "name": "absent"}
        history = [
            create("ConfigMap", "c", metadata={"ownerReferences": [owner]}),
            node(1),
            create("Pod", "p", pod_spec()),
        ]
        states = [[], [], ["Pod p bound phase=Pending"]]
        assert await self.play(history, [states], patience_s=90) == states, "Kubernetes' controllers do not start"


@asynccontextmanager
async def kubernetes(logs: Path):
    """Run an empty control plane during the block."""
    async with AsyncExitStack() as stack:
        apiserver = reference("kube-controller-manager", "kube-scheduler")
        server, folder = stack.enter_context(kube_apiserver(apiserver, _API_FLAGS)), apiserver.parent
        flags = [f"--kubeconfig={server.kubeconfig}", "--leader-elect=false", "--secure-port=0"]
        flags += ["--kube-api-qps=5000", "--kube-api-burst=5000"]
        for name, more in (
            ("kube-controller-manager", [f"--controllers={_CONTROLLERS}"]),
            ("kube-scheduler", [_IN_ORDER]),
        ):
            stack.enter_context(program(logs / f"{name}.log", "env", "GOGC=400", folder / name, *flags, *more))
        connector, timeout = aiohttp.TCPConnector(ssl=server.tls, limit=len(WATCHED) + 8), aiohttp.ClientTimeout()
        http = aiohttp.ClientSession(server.url, headers=server.headers, connector=connector, timeout=timeout)
        made = Kubernetes(await stack.enter_async_context(http))
        watches = await stack.enter_async_context(asyncio.TaskGroup())
        for kind in WATCHED:
            stack.callback(watches.create_task(made.watch(kind)).cancel)
        await made.prepare()
        yield made
