"""The rules that hold after every write, and not only when the cluster has settled."""

from __future__ import annotations

import math

from tests.controller_diff.options import NEVER
from tests.controller_diff.states import is_finished, is_ready, is_terminating, owner_kind, version_of
from tests.sim.violation import ViolationError

_INDEX = "batch.kubernetes.io/job-completion-index"


def _count(value, total, rounding):
    return rounding(int(value[:-1]) * total / 100) if isinstance(value, str) else value or 0


def _is_active(pod):
    return not is_finished(pod) and not is_terminating(pod)


def _owner_uid(obj):
    return next((one["uid"] for one in obj["metadata"].get("ownerReferences") or ()), "")


def _require(holds, rule):
    if not holds:
        raise ViolationError(rule)


class Rules:
    """Checks each change before the mirror has it."""

    def __init__(self, mirror):
        self._mirror = mirror
        #: Whether ready pods may be unavailable.
        self._has_waited = False

    def check(self, obj, is_deleted, step):
        self._has_waited |= obj.get("spec", {}).get("minReadySeconds") == NEVER
        old, kind = self._mirror.objects.get((obj["kind"], obj["metadata"]["name"])), owner_kind(obj)
        owners = self._mirror.of("Deployment" if kind == "ReplicaSet" else kind)
        owner = next((one for one in owners if kind == "ReplicaSet" or one["metadata"]["uid"] == _owner_uid(obj)), None)
        if owner is None or is_terminating(owner):
            return
        # Other steps change the limits, or remove pods themselves.
        is_rollout = "kubelets" in step or ("patch" in step and list(step.get("spec", ())) == ["template"])
        if obj["kind"] == "ReplicaSet" and is_rollout:
            self._check_surge(obj, old, owner["spec"])
        if obj["kind"] == "ReplicaSet" and old and "patch" in step and "template" in step.get("spec", ()):
            grows = obj["spec"]["replicas"] > old["spec"]["replicas"] and not owner["spec"].get("paused")
            _require(not grows or version_of(obj) == version_of(step), "a new template started old pods")
        if obj["kind"] != "Pod":
            return
        pods = [one for one in self._mirror.of("Pod") if owner_kind(one) == kind]
        if old is None:
            self._check_creation(obj, owner, pods, is_rollout)
        elif is_deleted and kind == "StatefulSet" and old["spec"].get("nodeName") and not is_finished(obj):
            _require("kubelets" in step or "pod" in step, "a StatefulSet's pod was removed while it may run")
        elif is_rollout and _is_active(old) and is_ready(old) and is_terminating(obj):
            self._check_availability(obj, owner, sum(_is_active(one) and is_ready(one) for one in pods) - 1)

    def _check_surge(self, replica_set, old, spec):
        added = replica_set["spec"]["replicas"] - (old["spec"]["replicas"] if old else 0)
        total = added + sum(one["spec"]["replicas"] for one in self._mirror.of("ReplicaSet"))
        surge = _count(spec["strategy"].get("rollingUpdate", {}).get("maxSurge"), spec["replicas"], math.ceil)
        _require(added <= 0 or total <= spec["replicas"] + surge, "a Deployment exceeded maxSurge")

    def _check_availability(self, pod, owner, ready):
        spec = owner["spec"]
        rolling = (spec.get("strategy") or spec.get("updateStrategy") or {}).get("rollingUpdate")
        if not rolling or self._has_waited:
            return
        if owner["kind"] == "Deployment":
            allowed = _count(rolling["maxUnavailable"], spec["replicas"], math.floor) or not rolling["maxSurge"]
            _require(ready >= spec["replicas"] - allowed, "a Deployment exceeded maxUnavailable")
        elif owner["kind"] == "DaemonSet" and _placement(pod["spec"]) == _placement(spec["template"]["spec"]):
            wanted = owner["status"]["desiredNumberScheduled"]
            allowed = _count(rolling["maxUnavailable"], wanted, math.ceil)
            on_node = [one for one in self._mirror.of("Pod") if one["spec"].get("nodeName") == pod["spec"]["nodeName"]]
            is_replaced = sum(_is_active(one) and is_ready(one) for one in on_node) > 1
            _require(is_replaced or ready >= wanted - allowed, "a DaemonSet exceeded maxUnavailable")
        elif owner["kind"] == "StatefulSet":
            ordinal, end = int(pod["metadata"]["name"][2:]), spec.get("ordinals", {}).get("start", 0) + spec["replicas"]
            healthy = {one["metadata"]["name"] for one in self._mirror.of("Pod") if _is_active(one) and is_ready(one)}
            higher = range(ordinal + 1, end) if ordinal >= end - spec["replicas"] else ()
            _require(all(f"a-{one}" in healthy for one in higher), "a StatefulSet updated a pod out of order")

    def _check_creation(self, pod, owner, pods, is_rollout):
        spec, own = owner["spec"], [one for one in pods if _owner_uid(one) == _owner_uid(pod)]
        if owner["kind"] == "Deployment" and spec["strategy"]["type"] == "Recreate" and is_rollout and not own:
            others = [one for one in pods if not is_finished(one) and version_of(one) != version_of(pod)]
            _require(not others or spec.get("paused"), "Recreate started a pod beside one of another version")
        elif owner["kind"] == "StatefulSet" and spec["podManagementPolicy"] == "OrderedReady":
            lower = range(spec.get("ordinals", {}).get("start", 0), int(pod["metadata"]["name"][2:]))
            healthy = {one["metadata"]["name"] for one in own if _is_active(one) and is_ready(one)}
            _require(all(f"a-{one}" in healthy for one in lower), "a StatefulSet started a pod out of order")
        elif owner["kind"] == "DaemonSet":
            twins = [one for one in own if _is_active(one) and one["spec"]["affinity"] == pod["spec"]["affinity"]]
            _require(version_of(pod) not in map(version_of, twins), "a DaemonSet started a pod twice")
            has_surge = spec["updateStrategy"].get("rollingUpdate", {}).get("maxSurge")
            _require(len(twins) <= bool(has_surge), "a DaemonSet exceeded maxSurge")
        elif owner["kind"] == "Job":
            _require(sum(map(_is_active, own)) < spec["parallelism"], "a Job exceeded its parallelism")
            is_changed = owner["metadata"]["generation"] > 1  # an index that was scaled away runs again
            counted = [
                one for one in own if _is_active(one) or (one["status"]["phase"] == "Succeeded" and not is_changed)
            ]
            indexes = [one["metadata"]["labels"].get(_INDEX, "") for one in counted]
            is_new = pod["metadata"]["labels"].get(_INDEX) not in indexes
            _require(is_new and len(counted) < spec.get("completions", math.inf), "a Job ran a pod twice")


def _placement(spec):
    return spec["nodeSelector"], [one for one in spec.get("tolerations", ()) if one["key"] == "t"]
