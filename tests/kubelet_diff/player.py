"""Plays the steps of a history on one node."""

from __future__ import annotations

import asyncio
import base64
import itertools
import json
import math
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

from controlplane.kube.kinds import info_named
from controlplane.kube.quantity import to_whole
from tests.kubelet_diff.containers import Containers
from tests.kubelet_diff.pods import GATE, parts_of, plain_container, role_of, spec_of
from tests.kubelet_diff.states import container_statuses, pod_facts, without_names
from tools.debian import add_files

_SLICES = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices"
_END_S = 180
_RELEASE_S = 30
#: The emptyDirs of a pod on a kubelet, and its volumes on an agent. The command runs in the folder of the machines.
_LIST_EMPTY_DIRS = (
    "ls -d /var/lib/kubelet/pods/{uid}/volumes/*empty-dir/* {node}/node/pods/{uid}/.volumes/* 2>/dev/null"
)
#: Only the process runtime has a keeper. Its agent must let it continue.
_STOP_KEEPER = "pkill -STOP --ns $$ --nslist net --full ' [q]d-keeper '"


def path_of(kind):
    info = info_named("v1", kind)
    return f"/api/v1/{'namespaces/default/' * info.namespaced}{info.resource}"


class Stage:
    """What all players share: the API, its watches, and the socket of the witnesses. The machines see ``folder``."""

    def __init__(self, http, folder, shell):
        self._http, self.folder = http, folder
        #: Runs a line of a shell on a node, and returns its output.
        self.shell = shell
        self._players, self._numbers = {}, itertools.count()
        self._aliases = {}

    async def send(self, method, path, body=None):
        form = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
        data = None if body is None else json.dumps(body)
        async with (
            asyncio.timeout(_END_S),
            self._http.request(method, path, data=data, headers={"Content-Type": form}) as answer,
        ):
            return await answer.json()

    @asynccontextmanager
    async def opened(self, nodes):
        """Wait for these nodes, and serve players during the block."""
        (socket := self.folder / "player/socket").parent.mkdir(parents=True)
        server = await asyncio.start_unix_server(self._serve, socket)
        socket.chmod(0o777)
        linked = {"metadata": {"name": "linked"}, "spec": {"ports": [{"name": "a-b", "port": 80}]}}
        shared = {(await self.send("POST", path_of("Service"), linked))["spec"]["clusterIP"]: "$LINKED"}
        for name in nodes:
            self._aliases[name] = shared | await asyncio.wait_for(self._aliases_when_ready(name), _END_S)
        with closing(server):
            async with asyncio.TaskGroup() as tasks:
                watches = [tasks.create_task(self._watch(path)) for path in (path_of("Pod"), _SLICES)]
                yield self
                for watch in watches:
                    watch.cancel()

    async def _aliases_when_ready(self, name):
        while True:
            node = await self.send("GET", f"{path_of('Node')}/{name}")
            if node["kind"] == "Node" and not node["spec"].get("taints") and node["status"].get("addresses"):
                break
            await asyncio.sleep(0.5)
        address, memory = node["status"]["addresses"][0]["address"], node["status"]["allocatable"]["memory"]
        sizes = {str(math.ceil(to_whole(memory) / unit)): f"$NODE_MEMORY/{unit}" for unit in (1, 1 << 20)}
        return sizes | {name: "$N", address: "$NODE_IP", address.rpartition(".")[0]: "$SUBNET"}

    async def _watch(self, path):
        version = "0"
        while True:  # the server ends a watch whose client is slow
            async with self._http.get(path, params={"watch": "true", "resourceVersion": version}) as answer:
                async for line in answer.content:
                    event = json.loads(line)
                    assert event.get("type", "ERROR") != "ERROR", event
                    meta = event["object"]["metadata"]
                    version = meta["resourceVersion"]
                    if player := self._players.get(meta["name"].partition("-")[0]):
                        player.observe(event["object"], event["type"] == "DELETED")

    async def _serve(self, reader, writer):
        with closing(writer), suppress(ConnectionError):  # a witness may be killed at any time
            if (line := await reader.readline()) and (player := self._players.get(json.loads(line)["pod"])):
                await player.containers.serve(json.loads(line), reader, writer)

    @asynccontextmanager
    async def player(self, history, node):
        name = f"h{next(self._numbers):05}"
        player = self._players[name] = Player(self, history, name, node, self._aliases[node])
        yield player
        del self._players[name]
        await player.clean_up()


class Player:
    def __init__(self, stage, history, name, node, aliases):
        self._stage, self._history, self.name, self._node = stage, history, name, node
        self._aliases = aliases | {name: "$H"}
        self._path = f"{path_of('Pod')}/{name}"
        self._pod, self._slices, self._facts, self._created = {}, {}, {}, set()
        self._cached = None, None
        self.containers = Containers(history)

    def observe(self, obj, is_deleted):
        if obj["kind"] == "EndpointSlice":
            self._slices[obj["metadata"]["name"]] = {} if is_deleted else obj
            return
        old, self._pod = container_statuses(self._pod), obj
        for name, new in container_statuses(obj).items():
            self.containers.check_status(old.get(name, new), new)
        self._facts["Pod pod exists"] = str(not is_deleted)
        self._aliases[obj["metadata"]["uid"]] = "$UID"
        if address := obj["status"].get("podIP"):
            self._aliases.setdefault(address, "$POD_IP")

    def look(self):
        for run in self.containers.all_running():
            run.send("look")

    def state(self):
        inputs = self._pod, list(self._slices.values()), self._facts | self.containers.facts()
        if inputs != self._cached[0]:
            self._cached = inputs, without_names(pod_facts(*inputs[:2]) | inputs[2], self._aliases)
        return self._cached[1]

    async def clean_up(self):
        """The witnesses end when they lose their connections."""
        self.containers.may_stop = True
        await self._stage.send("DELETE", self._path, {"gracePeriodSeconds": 1})
        for run in self.containers.all_running():
            run.writer.close()
        for path in self._created - {self._path}:
            await self._stage.send("DELETE", path)

    async def _send(self, method, path, body=None):
        folder = self._stage.folder
        text = json.dumps([path, body]).replace("$D-", f"{folder}/").replace("$D", f"{folder}/$H")
        path, body = json.loads(text.replace("$H", self.name).replace("$N", self._node))
        answer = await self._stage.send(method, path, body)
        if answer.get("status") == "Failure":
            self._facts["Step pod refusal"] = answer.get("reason", "")
        return answer

    async def _create(self, kind, name, labels=None, **parts):
        answer = await self._send("POST", path_of(kind), {"metadata": {"name": name, "labels": labels}, **parts})
        assert answer["kind"] == kind, f"the API refuses an object of {self._history}: {answer}"
        self._created.add(f"{path_of(kind)}/{answer['metadata']['name']}")

    async def do(self, step):
        self._facts.pop("Step pod refusal", None)
        match step:
            case {"pod": _} | {"container": _}:
                pass
            case {"start": _}:
                files = {f"{top}/{path}": "old" for top in ("hostpath", "local") for path in ("key", "folder/key")}
                add_files(self._stage.folder / self.name, files, {})
                await self._create("Pod", "$H", {"pod": "$H", "a": "first"}, spec=spec_of(self._history))
            case {"create": kind, "name": name, **parts}:
                await self._create(kind, name, **parts)
            case {"source": kind, "name": name, "data": data}:
                await self._set_source(kind, name.replace("$H", self.name), data)
            case {"image": name, "to": image}:
                await self._redefine("", name, image=image)
            case {"resize": name, "to": resources}:
                await self._redefine("/resize", name, resources=resources)
            case {"label": value}:
                await self._send("PATCH", self._path, {"metadata": {"labels": {"a": value}}})
            case {"gate": value}:
                status = {"conditions": [{"type": GATE, "status": value}]}
                await self._send("PATCH", f"{self._path}/status", {"status": status})
            case {"debug": target}:
                added = plain_container("debug-1", listens=False) | {"targetContainerName": target}
                added |= {"securityContext": {"runAsUser": step["as"]}} if "as" in step else {}
                await self._send(
                    "PATCH", f"{self._path}/ephemeralcontainers", {"spec": {"ephemeralContainers": [added]}}
                )
            case {"stop": how}:
                await self._stop(how)
            case {"released": _}:
                await self._check_released()
            case {"keeper": "stopped"}:
                await asyncio.to_thread(self._stage.shell, self._node, _STOP_KEEPER)
                self._direct(step)
            case _:
                self._direct(step)

    async def _check_released(self):
        if self._pod["status"].get("phase") not in ("Succeeded", "Failed"):
            return
        listing = _LIST_EMPTY_DIRS.format(node=self._node, uid=self._pod["metadata"]["uid"])
        for _ in range(_RELEASE_S):
            if not (left := await asyncio.to_thread(self._stage.shell, self._node, listing)):
                return
            await asyncio.sleep(1)
        self.containers.violations.append(f"the terminated pod still has {Path(left.split()[0]).name}")

    async def _set_source(self, kind, name, data):
        path = f"{path_of(kind)}/{name}"
        if data and kind == "Secret":
            data = {key: base64.b64encode(value.encode()).decode() for key, value in data.items()}
        if data is None:
            self._created.discard(path)
            await self._send("DELETE", path)
        elif path in self._created:
            await self._send("PUT", path, {"metadata": {"name": name}, "data": data})
        else:
            await self._create(kind, name, data=data)

    async def _redefine(self, subresource, name, **fields):
        if run := self.containers.running(name):
            run.is_disturbed = True
        group = "containers" if role_of(name) == "main" else "initContainers"
        await self._send("PATCH", self._path + subresource, {"spec": {group: [{"name": name, **fields}]}})

    async def _stop(self, how):
        self.containers.expect_stop(is_forced=how == "force")
        if how == "deadline":
            await self._send("PATCH", self._path, {"spec": {"activeDeadlineSeconds": 1}})
        elif how == "evict":
            eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "$H"}}
            await self._send("POST", f"{self._path}/eviction", eviction)
        else:
            await self._send("DELETE", self._path, {"gracePeriodSeconds": 0} if how == "force" else {})

    def _direct(self, step):
        """Carry out a step of a container's program. The first value of such a step is the container's name."""
        name = next(iter(step.values()))
        if not (run := self.containers.running(name)):
            return
        has = parts_of(self._history, name, "has")
        match step:
            case {"end": _, "code": code}:
                if not (run.is_disturbed or self.containers.may_stop):
                    run.certain_code = code
                run.exit(code, has.get("terminationMessagePath", "/dev/termination-log") * step.get("speaks", False))
            case {"probe": _, "purpose": purpose, "passes": passes}:
                run.is_disturbed |= not passes and purpose != "startup"
                run.send(
                    "answer", 200 if passes else 500 * ("tcpSocket" not in has.get(f"{purpose}Probe", {})), purpose
                )
            case {"hang": _}:
                run.is_disturbed = run.is_hung = True
                run.send("hang")
            case {"allocate": _}:
                run.is_disturbed = True
                run.send("allocate", 300)
            case {"fill": _, "path": path}:
                self.containers.may_stop = True
                run.send("fill", 10, path)
            case {"write": _}:
                run.send("write")
            case {"release": _}:
                run.release()
            case _:
                raise ValueError(f"unknown step: {step}")
