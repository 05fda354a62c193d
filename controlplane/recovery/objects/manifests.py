"""Decides what a restore writes for a saved object of each kind. All functions are pure.

An object loses the values that belonged to its old uid, node or volume. If it exists, it keeps the present ones.
"""

from __future__ import annotations

import copy
import json
from typing import Any, Final

from controlplane.api.codec import to_dict
from controlplane.api.rules.core.pod_defaults import unmerge_label_keys
from controlplane.base.formats.times import time_s
from controlplane.kube.encoding.values import at
from controlplane.kube.ingresses import DEFAULT_CLASS
from controlplane.kube.volumes import DEFAULT_CLASS_MARKS
from controlplane.recovery.objects.selection import CLAIM, HELD, VOLUME
from controlplane.recovery.resources import LAST_APPLIED, ObjectId, object_of, take_uid_labels, without_server_fields

Manifest = dict[str, Any]

#: Kind → the prefixes of the annotations that the cluster sets. Without its annotation, a CronJob makes up for no
#: start that was due before the restore. That start may have run already.
_ASSIGNED_ANNOTATIONS: Final = {
    CLAIM: ("pv.kubernetes.io/", "volume.kubernetes.io/", "volume.beta.kubernetes.io/storage-provisioner"),
    "CronJob": ("quarterdeck.dev/schedule-since",),
    "Deployment": ("deployment.kubernetes.io/revision",),
    "HorizontalPodAutoscaler": ("quarterdeck.dev/scale-history",),
    "Secret": ("kubernetes.io/service-account.uid",),
}
_ASSIGNED_TO_POD: Final = ("priority", "preemptionPolicy", "overhead", "ephemeralContainers")
_TOKEN_KEYS: Final = ("token", "ca.crt", "namespace")
_ADDRESSES: Final = ("clusterIP", "clusterIPs")
#: The final conditions of a Job, each with the condition that must precede it.
_RESULTS: Final = {"Complete": "SuccessCriteriaMet", "Failed": "FailureTarget"}


def _take(target: Manifest, source: Manifest | None, *names: str) -> None:
    """Give these fields of ``target`` the values of ``source``. Remove those that ``source`` lacks."""
    for name in names:
        target.pop(name, None)
        if source and name in source:
            target[name] = source[name]


def _manifest(obj: Any) -> Manifest:
    return copy.deepcopy(to_dict(obj))


def is_token(which: ObjectId, obj: Any) -> bool:
    return which.kind == "Secret" and to_dict(obj).get("type") == "kubernetes.io/service-account-token"


def wanted(which: ObjectId, saved: Any, live: Any | None) -> Any:
    """Return the object to create, or to write over ``live``. It has no owner references."""
    plain = without_server_fields(saved)
    if which.kind == "Job" and live is not None:
        take_uid_labels(plain, live)
    manifest, before = _manifest(plain), to_dict(saved)
    now = {} if live is None else to_dict(live)
    annotations, present = manifest["metadata"].setdefault("annotations", {}), at(now, "metadata", "annotations") or {}
    _take(annotations, at(before, "metadata", "annotations"), LAST_APPLIED)
    prefixes = _ASSIGNED_ANNOTATIONS.get(which.kind, ())
    _take(annotations, present, *(key for key in (*annotations, *present) if key.startswith(prefixes)))
    if live is not None:
        _take(manifest["metadata"], now["metadata"], "uid", "resourceVersion", "creationTimestamp", "finalizers")
    if which.is_custom:  # the server ignores it if the status is a subresource
        _take(manifest, before, "status")
    elif is_token(which, saved):
        _take(manifest.setdefault("data", {}), now.get("data"), *_TOKEN_KEYS)
    elif which.kind == "Pod":
        _take(manifest["spec"], now.get("spec"), *_ASSIGNED_TO_POD)
        _take(manifest["spec"], (now or before)["spec"], "nodeName")
    elif which.kind == CLAIM and live is not None:  # a claim neither shrinks nor changes its volume
        _take(manifest, now, "spec")
    elif which.kind == VOLUME:
        _take(at(manifest, "spec", "claimRef") or {}, at(now, "spec", "claimRef"), "uid", "resourceVersion")
    elif which.kind == "Service" and _has_address(now) and _has_address(manifest):
        _take(manifest["spec"], now["spec"], *_ADDRESSES)
    obj = object_of(manifest)[1]
    if which.kind == "Pod" and live is None:
        unmerge_label_keys(obj.spec)
    return obj


def with_spec(obj: Any, **fields: Any) -> Any:
    """Return a copy with other fields in its spec. None removes a field."""
    manifest = _manifest(obj)
    _take(manifest["spec"], {name: value for name, value in fields.items() if value is not None}, *fields)
    return object_of(manifest)[1]


def is_pinned(pod: Any) -> bool:
    """Whether the pod's creator chose its node, and not the scheduler."""
    entries = to_dict(pod)["metadata"].get("managedFields", ())
    return any(at(entry, "fieldsV1", "f:spec", "f:nodeName") is not None for entry in entries)


def has_claims(workload: Any) -> bool:
    spec = to_dict(workload)["spec"]
    volumes = at(spec, "template", "spec", "volumes") or ()
    return bool(spec.get("volumeClaimTemplates")) or any("persistentVolumeClaim" in one for one in volumes)


def not_default(obj: Any) -> Any | None:
    """Return a copy of a default class that is not the default, or None for other objects."""
    manifest = _manifest(obj)
    annotations = manifest["metadata"].get("annotations", {})
    marks = [annotations.pop(key, "") for key in (*DEFAULT_CLASS_MARKS, DEFAULT_CLASS)]
    return object_of(manifest)[1] if manifest.pop("globalDefault", False) or "true" in marks else None


def _has_address(service: Manifest) -> bool:
    return at(service, "spec", "clusterIP") not in (None, "", "None")


def moved(which: ObjectId, obj: Any, old: str, new: str) -> tuple[ObjectId, Any]:
    """Return a copy for another namespace. It loses the addresses and ports that the original still has."""
    manifest = _manifest(obj)
    meta = manifest["metadata"]
    meta.get("annotations", {}).pop(LAST_APPLIED, None)
    for reference in meta.get("ownerReferences", ()):
        if (reference["kind"], reference["name"]) == ("Namespace", old):
            reference["name"] = new
    if which.kind == "Namespace":
        meta["name"] = meta.setdefault("labels", {})["kubernetes.io/metadata.name"] = new
    else:
        meta["namespace"] = new
    if which.kind == "Service":
        addresses = _ADDRESSES if _has_address(manifest) else ()
        _take(manifest["spec"], None, *addresses, "healthCheckNodePort", "loadBalancerIP", "externalIPs")
        for port in manifest["spec"].get("ports", ()):
            port.pop("nodePort", None)
    elif which.kind == "RoleBinding":
        for subject in manifest.get("subjects") or ():
            parts = subject["name"].split(":")
            if subject.get("namespace") == old:
                subject["namespace"] = new
            elif parts[:3] in (["system", "serviceaccount", old], ["system", "serviceaccounts", old]):
                subject["name"] = ":".join([*parts[:2], new, *parts[3:]])
    elif which.kind == "NetworkPolicy":
        for rule in (*(at(manifest, "spec", "ingress") or ()), *(at(manifest, "spec", "egress") or ())):
            for peer in rule.get("from") or rule.get("to") or ():
                labels = at(peer, "namespaceSelector", "matchLabels") or {}
                if labels.get("kubernetes.io/metadata.name") == old:
                    labels["kubernetes.io/metadata.name"] = new
    return object_of(manifest)


def with_owner_uids(saved: Any, uids: dict[str, str]) -> Any:
    """Return a copy whose ``managedFields`` identify the owner references by their new uids."""
    manifest = _manifest(saved)
    text = json.dumps(manifest["metadata"].get("managedFields"))
    for old, new in uids.items():
        text = text.replace(rf"\"{old}\"", rf"\"{new}\"")
    if entries := json.loads(text):
        manifest["metadata"]["managedFields"] = entries
    return object_of(manifest)[1]


def held(job: Any) -> Any:
    """Return a copy of a Job that neither starts pods nor expires."""
    job = with_spec(job, suspend=True, ttlSecondsAfterFinished=None)
    job.metadata.annotations[HELD] = "true"
    return job


def release_patch(saved: Any) -> Manifest:
    """Return the merge patch that takes :func:`held` back."""
    spec = {name: at(to_dict(saved), "spec", name) for name in ("suspend", "ttlSecondsAfterFinished")}
    return {"metadata": {"annotations": {HELD: None}}, "spec": spec}


def result_of(job: Any) -> Manifest | None:
    """Return the final condition of a Job that has finished."""
    conditions = at(to_dict(job), "status", "conditions") or ()
    return next((one for one in conditions if one["type"] in _RESULTS and one["status"] == "True"), None)


def starts_jobs(which: ObjectId, obj: Any) -> bool:
    """Whether the object is a CronJob or an unfinished Job, and is not suspended."""
    is_batch = which.kind == "CronJob" or (which.kind == "Job" and result_of(obj) is None)
    return is_batch and not at(to_dict(obj), "spec", "suspend")


def runs_once(which: ObjectId, obj: Any) -> bool:
    """Whether the object is a pod that ends when its work is done."""
    return which.kind == "Pod" and obj.spec.restartPolicy in ("Never", "OnFailure")


def has_expired(job: Any, now_ms: int) -> bool:
    ttl_s, ended = at(to_dict(job), "spec", "ttlSecondsAfterFinished"), at(result_of(job), "lastTransitionTime")
    return bool(ended and ttl_s is not None and time_s(ended) + ttl_s <= now_ms / 1000)


def lasting_status(which: ObjectId, saved: Any, generation: int = 1) -> Any:
    """Return the part of the status that no controller can observe again, or an empty mapping. ``generation`` is that
    of the new object."""
    status = _manifest(saved).get("status", {})
    if status == {} or not isinstance(status, dict):  # the status of a custom object can have any type
        return status
    if which.kind == "Job":
        return _job_status(status, result_of(saved))
    if which.kind == "CronJob":
        status.pop("active", None)
        return status
    conditions = status.get("conditions")
    for part in (status, *(conditions if isinstance(conditions, list) else ())):
        if isinstance(observed := at(part, "observedGeneration"), int):
            part["observedGeneration"] = generation if observed == saved.metadata.generation else 0
    return status if which.is_custom else {}


def _job_status(status: Manifest, result: Manifest | None) -> Manifest:
    conditions = status.get("conditions", [])
    if result is None:  # the pods are gone, and the deadline begins again
        for name, uids in (status.pop("uncountedTerminatedPods", None) or {}).items():
            status[name] = status.get(name, 0) + len(uids)
        _take(status, None, "active", "ready", "terminating", "startTime")
        status["conditions"] = [one for one in conditions if one["type"] != "Suspended"]
        return {name: value for name, value in status.items() if value}
    if all(one["type"] != _RESULTS[result["type"]] for one in conditions):  # before Kubernetes 1.31
        conditions.insert(0, result | {"type": _RESULTS[result["type"]]})
    return status
