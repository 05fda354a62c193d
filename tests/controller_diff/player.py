"""Plays the steps of a history, as its users and as its kubelets.

The kubelets act only in their steps. So every intermediate state of a rollout settles, and can be compared.
"""

from __future__ import annotations

import asyncio
import json
import operator
import re
import time

from controlplane.controllers.workloads.cronjob_decide import SCHEDULE_SINCE
from controlplane.kube.encoding.jsonpb import time_text
from controlplane.kube.kinds import info_named
from tests.controller_diff.states import DAY_S, Mirror, is_finished, is_ready, is_terminating, owner_kind
from tests.controller_diff.steps import PRIORITIES

_GROUPS = {
    "v1": "Pod ConfigMap Service ResourceQuota PersistentVolume PersistentVolumeClaim Node Namespace ServiceAccount",
    "apps/v1": "Deployment ReplicaSet StatefulSet DaemonSet ControllerRevision",
    "batch/v1": "Job CronJob",
    "policy/v1": "PodDisruptionBudget",
    "discovery.k8s.io/v1": "EndpointSlice",
    "storage.k8s.io/v1": "StorageClass",
    "scheduling.k8s.io/v1": "PriorityClass",
}
KINDS = {kind: info_named(group, kind) for group, kinds in _GROUPS.items() for kind in kinds.split()}
WATCHED = [one for one in KINDS if one not in ("Node", "Namespace", "ServiceAccount", "StorageClass", "PriorityClass")]
_EXIT_CODES = {"succeed": 0, "fail": 1, "fail-2": 2}


def manifest(kind, name, metadata=None, **parts):
    return {
        "apiVersion": KINDS[kind].api_version,
        "kind": kind,
        "metadata": {"name": name, **(metadata or {})},
        **parts,
    }


def priority_classes():
    """The highest one never preempts."""
    for number in PRIORITIES:
        policy = "Never" if number == PRIORITIES[-1] else "PreemptLowerPriority"
        yield manifest("PriorityClass", f"p{number}", value=number, preemptionPolicy=policy)


class Player:
    """Plays one history. A subclass implements the first three methods for its control plane."""

    #: The control plane has settled if no object has changed for this long.
    quiet_s = 0.0
    #: An unexpected state counts only after it has lasted this long.
    patience_s = 0.0

    def now_s(self):
        raise NotImplementedError

    async def send(self, verb, kind, name, body):
        """Create, patch, delete or evict an object, or patch its status. Return the reason of a refusal, if any."""
        raise NotImplementedError

    async def remind(self):
        """Shorten the control plane's wait for its next periodic pass."""

    def __init__(self, namespace):
        self.mirror = Mirror(namespace, self.now_s())
        self.step = {}
        self.changed_s = 0.0
        self._started = 0
        self._has_sent = False
        self._refusals = []

    def node_name(self, number):
        return f"{self.mirror.namespace}-n{number}"

    def observe(self, obj, is_deleted):
        self.changed_s = self.now_s()
        self.mirror.update(obj, is_deleted)

    async def play(self, history, expected=(), agree=operator.eq):
        """Return the state after each step. ``expected`` has the acceptable lists of states. A state that continues
        none of them gets more time to change. ``agree`` compares an expected state with the present one."""
        await self._create("Namespace", self.mirror.namespace)
        await self._create("ServiceAccount", "default", automountServiceAccountToken=False)
        states = []
        text = re.sub(r"\$H-n(\d)", lambda found: self.node_name(int(found[1])), json.dumps(history))
        for number, step in enumerate(json.loads(text.replace("$H", self.mirror.namespace))):
            self.step, self._has_sent, self._refusals = step, False, []
            await self._do(**self.step)
            states.append(await self._settle([one[number] for one in expected], agree))
            expected = [one for one in expected if agree(one[number], states[-1])]
        return states

    async def _settle(self, wanted, agree):
        begun_s, reminders = self.now_s(), 0
        while True:
            while self._has_sent and (left_s := self.changed_s + self.quiet_s - self.now_s()) > 0.01:
                assert self.now_s() - begun_s < 20 * self.patience_s, (
                    f"the objects change without end after {self.step}"
                )
                await asyncio.sleep(left_s)
            state = [*self._refusals, *self.mirror.state()]
            is_expected = not wanted or any(agree(one, state) for one in wanted)
            if is_expected or self.now_s() - self.changed_s > self.patience_s:
                return state
            await asyncio.sleep(self.quiet_s)
            if (reminders := reminders + 1) <= 2:
                await self.remind()

    async def _send(self, verb, kind, name, body):
        if (refusal := await self.send(verb, kind, name, body)) and "kubelets" not in self.step:
            self._refusals.append(f"refused: {refusal}")
        self.changed_s, self._has_sent = self.now_s(), True

    async def _create(self, kind, name, **parts):
        await self._send("create", kind, name, manifest(kind, name, **parts))

    async def _do(self, **step):
        for reference in step.get("metadata", {}).get("ownerReferences", ()):
            owner = self.mirror.objects.get((reference["kind"], reference["name"]))
            reference["uid"] = (
                owner["metadata"]["uid"] if owner else f"uid-of-{self.mirror.namespace}-{reference['name']}"
            )
        if number := step.pop("only_on", None):
            step["spec"]["containers"][0].setdefault("resources", {})["limits"] = {f"example.com/n{number}": "1"}
        match step:
            case {"create": kind, "name": name, **parts}:
                await self._create(kind, name, **parts)
            case {"patch": kind, "name": name, **parts}:
                await self._send("patch", kind, name, parts)
            case {"delete": kind, "name": name, "policy": policy}:
                await self._send("delete", kind, self.mirror.real_name(name), {"propagationPolicy": policy})
            case {"release": name} if obj := self.mirror.objects.get(("ConfigMap", name)):
                others = [one for one in obj["metadata"].get("finalizers") or () if "/" not in one]
                await self._send("patch", "ConfigMap", name, {"metadata": {"finalizers": others}})
            case {"node": number, "labels": labels}:
                await self._add_node(number, labels)
            case {"clear": _}:
                for pod in self.mirror.of("Pod"):
                    name = pod["metadata"]["name"]
                    if name == "probe" or (name.startswith("free") and pod["spec"].get("nodeName")):
                        await self._on_pod("force", pod)
            case {"due": days_ago}:
                await self._make_due(days_ago)
            case {"kubelets": work}:
                await self._run_kubelets(removes=work == "all")
            case {"pod": action, "number": number} if pods := [one for one in self._bound() if not is_finished(one)]:
                await self._on_pod(action, pods[number % len(pods)])

    async def _add_node(self, number, labels):
        room = {"cpu": "4", "memory": "8Gi", "pods": "110", f"example.com/n{number}": "9"}
        status = {"capacity": room, "allocatable": room, "conditions": [{"type": "Ready", "status": "True"}]}
        metadata = {"labels": {"history": self.mirror.namespace, **labels}}
        self.mirror.aliases[self.node_name(number)] = f"$H-n{number}"
        await self._create("Node", self.node_name(number), metadata=metadata, status=status)

    async def _make_due(self, days_ago):
        """Give the CronJob a yearly schedule whose last time it has missed."""
        day = time.gmtime(self.mirror.midnight_s - days_ago * DAY_S)
        schedule, earlier = f"0 0 {day.tm_mday} {day.tm_mon} *", time_text(self.mirror.midnight_s - 40 * DAY_S)
        metadata = {"annotations": {SCHEDULE_SINCE: f"{earlier} UTC {schedule}"}}
        await self._send("patch", "CronJob", "a", {"metadata": metadata, "spec": {"schedule": schedule}})
        if not any((one.get("status") or {}).get("lastScheduleTime") for one in self.mirror.of("CronJob")):
            await self._send("status", "CronJob", "a", {"status": {"lastScheduleTime": earlier}})

    # -- kubelets ------------------------------------------------------------------------------------------------------

    def _bound(self):
        pods = [pod for pod in self.mirror.of("Pod") if pod["spec"].get("nodeName")]
        return sorted(
            pods, key=lambda pod: (self.mirror.line(pod), self.mirror.aliases.get(pod["spec"]["nodeName"], ""))
        )

    async def _run_kubelets(self, removes):
        for pod in self._bound():
            image = pod["spec"]["containers"][0]["image"]
            if is_terminating(pod) and removes:
                if owner_kind(pod) == "Job" and not is_finished(pod):
                    await self._on_pod("fail", pod)
                await self._on_pod("force", pod)
            elif pod["status"]["phase"] == "Pending" and image != "pending" and not is_terminating(pod):
                await self._on_pod(image, pod)

    async def _on_pod(self, action, pod):
        name, same = pod["metadata"]["name"], {"uid": pod["metadata"]["uid"]}
        match action:
            case "delete" | "evict":
                await self._send(action, "Pod", name, {})
            case "force":
                await self._send("delete", "Pod", name, {"gracePeriodSeconds": 0, "preconditions": same})
            case "relabel":
                other = "b" if pod["metadata"]["labels"]["app"] == "a" else "a"
                await self._send("patch", "Pod", name, {"metadata": {"labels": {"app": other}}})
            case "cheap":
                cost = {"controller.kubernetes.io/pod-deletion-cost": "-5"}
                await self._send("patch", "Pod", name, {"metadata": {"annotations": cost}})
            case "ready" if is_ready(pod):
                pass  # the time of its transition must stay
            case _:
                await self._send("status", "Pod", name, {"metadata": same, "status": self._status(action, pod)})

    def _status(self, action, pod):
        """Containers end in the past, so that no Job waits for its back-off."""
        before, gets_ready = pod["status"], action == "ready"
        self._started += 1
        past = time_text(self.mirror.midnight_s - DAY_S + self._started)
        restarts = sum(one["restartCount"] for one in before.get("containerStatuses") or ()) + (action == "restart")
        container = {"name": "main", "image": "i", "imageID": "", "ready": gets_ready, "restartCount": restarts}
        phase, container["state"] = "Running", {"running": {"startedAt": past}}
        if (code := _EXIT_CODES.get(action)) is not None:
            phase = "Failed" if code else "Succeeded"
            container["state"] = {"terminated": {"exitCode": code, "finishedAt": past}}
        ready = {"type": "Ready", "status": str(gets_ready), "lastTransitionTime": time_text(int(self.now_s()))}
        others = [one for one in before.get("conditions") or () if one["type"] != "Ready"]
        ip = before.get("podIP") or f"10.1.0.{self._started}"
        status = {"phase": phase, "conditions": [*others, ready], "containerStatuses": [container]}
        return status | {"podIP": ip, "podIPs": [{"ip": ip}], "startTime": before.get("startTime") or past}
