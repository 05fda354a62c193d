"""Reduces objects to a state: a sorted list with one line for each object, without random names and times.

A line has the whole status, so it has all fields that ``kubectl rollout status`` reads.
"""

from __future__ import annotations

import json
import re
from datetime import datetime

DAY_S = 86_400
_WORD = re.compile(r"[\w-]+")
_TIME = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z")
_ANNOTATIONS = re.compile(
    r"deployment\.kubernetes\.io/revision|.*/job-(completion-index|index-.*)|.*/pod-deletion-cost|pv\.kubernetes\.io/.*"
)
#: A rollout that is under way has the reason of whichever write came last.
_UNDER_WAY = ("NewReplicaSetCreated", "FoundNewReplicaSet", "ReplicaSetUpdated")


def is_terminating(obj):
    return bool(obj["metadata"].get("deletionTimestamp"))


def is_finished(pod):
    return pod["status"].get("phase") in ("Succeeded", "Failed")


def is_ready(pod):
    return any((one["type"], one["status"]) == ("Ready", "True") for one in pod["status"].get("conditions") or ())


def owner_kind(obj):
    return next((one["kind"] for one in obj["metadata"].get("ownerReferences") or ()), "")


def version_of(obj):
    """Return the number of an object's pod template."""
    template = (obj.get("data") or obj).get("spec", {}).get("template", obj)
    return (template["metadata"].get("annotations") or {}).get("version", "")


class Mirror:
    """The objects of one history, in the order of their creation."""

    def __init__(self, namespace, now_s):
        self.namespace = namespace
        self.midnight_s = int(now_s) // DAY_S * DAY_S
        self.objects = {}
        self.aliases = {}
        self._lines = {}

    def update(self, obj, is_deleted):
        key = obj["kind"], obj["metadata"]["name"]
        if key not in self.objects and (alias := self._alias(obj)):
            self.aliases[key[1]] = alias
        self._lines.pop(key, None)
        self.objects[key] = obj
        if is_deleted:
            del self.objects[key]

    def of(self, kind):
        return [obj for key, obj in self.objects.items() if key[0] == kind]

    def real_name(self, alias):
        return next((name for name, one in self.aliases.items() if one == alias), alias)

    def state(self):
        return sorted(filter(None, map(self.line, self.objects.values())))

    def line(self, obj):
        key = obj["kind"], obj["metadata"]["name"]
        if key not in self._lines:
            facts = self._facts(obj)
            self._lines[key] = "" if facts is None else f"{key[0]} {key[1]} {_text(facts)[1:-1]}".rstrip()
        return _WORD.sub(lambda word: self.aliases.get(word[0], word[0]), self._lines[key]).replace(
            self.namespace, "$H"
        )

    def _alias(self, obj):
        meta = obj["metadata"]
        if obj["kind"] in ("ReplicaSet", "ControllerRevision"):
            return f"a@{version_of(obj)}"
        if obj["kind"] == "Job" and meta["name"] != "a":
            return f"a-{(self.midnight_s - 60 * int(meta['name'][2:])) // DAY_S}-days-ago"
        return (
            "*"
            if obj["kind"] == "EndpointSlice" or (meta.get("generateName") and owner_kind(obj) != "StatefulSet")
            else ""
        )

    def _facts(self, obj):
        meta, spec, status = obj["metadata"], obj.get("spec") or {}, dict(obj.get("status") or {})
        annotations = (meta.get("annotations") or {}).items()
        facts = {name.partition("/")[2]: value for name, value in annotations if _ANNOTATIONS.fullmatch(name)}
        facts |= {"terminating": is_terminating(obj), "finalizers": meta.get("finalizers")}
        facts["owners"] = [one["name"] for one in meta.get("ownerReferences") or ()]
        status["outdated"] = status.pop("observedGeneration", meta.get("generation")) != meta.get("generation")
        status |= {one["type"]: _condition(one) for one in status.pop("conditions", None) or ()}
        match obj["kind"]:
            case "Pod":
                return facts | _pod(obj)
            case "ReplicaSet":
                facts["wanted"] = spec["replicas"]
            case "ControllerRevision":
                facts["revision"] = obj["revision"]
            case "CronJob":
                status["active"] = [one["name"] for one in status.get("active") or ()]
                if last := status.get("lastScheduleTime"):
                    status["lastScheduleTime"] = (
                        self.midnight_s - int(datetime.fromisoformat(last).timestamp())
                    ) // DAY_S
            case "PersistentVolumeClaim":
                facts["volume"] = spec.get("volumeName")
            case "PersistentVolume":
                facts["claim"] = (spec.get("claimRef") or {}).get("name")
            case "EndpointSlice":
                facts |= {"labels": meta["labels"], "ports": obj.get("ports"), "type": obj["addressType"]}
                facts["endpoints"] = [
                    one | {"addresses": None, "targetRef": self.aliases.get(name := one["targetRef"]["name"], name)}
                    for one in obj.get("endpoints") or ()
                ]
            case "Service" | "Node" | "StorageClass":
                return None
            case "ConfigMap" if meta["name"] == "kube-root-ca.crt":
                return None
        return facts | status


def _condition(condition):
    """The messages of failures quote errors, whose wording may differ."""
    reason = "UnderWay" if condition.get("reason") in _UNDER_WAY else condition.get("reason", "")
    has_message = reason not in ("UnderWay", "FailedCreate", "SyncFailed") and condition.get("message")
    return f"{condition['status']}/{reason}" + (f"/{json.dumps(condition['message'])}" if has_message else "")


def _pod(pod):
    meta, status, node = pod["metadata"], pod["status"], pod["spec"].get("nodeName")
    reasons = {one["type"]: one.get("reason") for one in status.get("conditions") or ()}
    return {
        "app": (meta.get("labels") or {}).get("app"),
        "version": version_of(pod),
        "phase": status["phase"],
        "ready": is_ready(pod),
        "restarts": sum(one["restartCount"] for one in status.get("containerStatuses") or ()),
        "bound": bool(node),
        "waits": not node and reasons.get("PodScheduled"),
        "nominated": not node and status.get("nominatedNodeName"),
        "disrupted": reasons.get("DisruptionTarget"),
    }


def _text(value):
    """Return a short text. As in Go, a zero value equals a missing one. Lists count as unordered."""
    if isinstance(value, dict):
        parts = ((name, _text(one)) for name, one in sorted(value.items()))
        inner = " ".join(name if text == "True" else f"{name}={text}" for name, text in parts if text)
        return inner and f"({inner})"
    if isinstance(value, list):
        return ",".join(sorted(map(_text, value)))
    return _TIME.sub("True", str(value or ""))
