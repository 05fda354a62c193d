"""The samples: those in the files, and those that are derived from them.

Each pod is also the template of each workload, and one object of each kind gets all fields of the metadata.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache
from typing import Final

from tests.api_diff import data
from tests.api_diff.values import ABSENT, Object, Place, changed

#: The kinds that have a pod template, with their API version and the place of the template.
_WORKLOADS: Final[dict[str, tuple[str, Place]]] = {
    "PodTemplate": ("v1", ("template",)),
    "ReplicationController": ("v1", ("spec", "template")),
    "ReplicaSet": ("apps/v1", ("spec", "template")),
    "Deployment": ("apps/v1", ("spec", "template")),
    "StatefulSet": ("apps/v1", ("spec", "template")),
    "DaemonSet": ("apps/v1", ("spec", "template")),
    "Job": ("batch/v1", ("spec", "template")),
    "CronJob": ("batch/v1", ("spec", "jobTemplate", "spec", "template")),
}
_TIME: Final = "2025-01-01T00:00:00Z"
_UID: Final = "0b3c6c1e-54d1-4c0e-8f43-2f6a3f1b7a10"
#: A sample with all metadata tries one in so many of the possible changes.
_METADATA_SHARES: Final = 8


@dataclass(frozen=True)
class Sample:
    """An object from which cases are made. `data` describes ``refused``.

    Attributes:
        label: the name in the titles of cases.
        part: only values at or below this place are changed.
        share: ``(i, n)`` to try only the i-th of every n changes. Derived samples have the same fields, so they
            divide the changes among themselves.
    """

    obj: Object
    label: str
    refused: str = ""
    part: Place = ()
    share: tuple[int, int] = (0, 1)

    @property
    def kind(self) -> str:
        return str(self.obj["kind"])

    @property
    def is_review(self) -> bool:
        return self.kind.endswith("Review")

    @property
    def is_storable(self) -> bool:
        """Whether both servers can store it. An APIService without its server would disturb discovery."""
        is_proxy = self.kind == "APIService" and "service" in self.obj["spec"]
        return not (self.refused or is_proxy or self.is_review)


@cache
def written() -> list[Sample]:
    """Return the samples in the files."""
    found = []
    for obj in data.documents("samples/*.yaml"):
        refused = obj.pop("refused", "")
        found.append(Sample(obj, obj.get("metadata", {}).get("name", obj["kind"]), refused))
    return found


@cache
def all_samples() -> list[Sample]:
    pods = [sample for sample in written() if sample.kind == "Pod"]
    return [*written(), *(one for pod in pods for one in _workloads(pod)), *_with_metadata(written())]


def one_of_each_kind(samples: Sequence[Sample]) -> list[Sample]:
    """Return the first storable sample of each kind and version. If there is none, return the first valid one."""
    found: dict[tuple[str, str], Sample] = {}
    for sample in sorted(samples, key=lambda one: not one.is_storable):
        if not sample.refused:
            found.setdefault((sample.obj["apiVersion"], sample.kind), sample)
    return list(found.values())


def _workloads(pod: Sample) -> Iterator[Sample]:
    labels = {**pod.obj["metadata"].get("labels", {}), "workload": "yes"}
    metadata = {"labels": labels, **{key: one for key, one in pod.obj["metadata"].items() if key == "annotations"}}
    name = f"of-pod-{pod.label}"
    for number, (kind, (version, place)) in enumerate(_WORKLOADS.items()):
        obj: Object = {"apiVersion": version, "kind": kind, "metadata": {"name": name}}
        spec = pod.obj["spec"]
        if kind == "CronJob":
            obj["spec"] = {"schedule": "@daily"}
        elif kind not in ("PodTemplate", "Job"):
            selector = {"workload": "yes"}
            obj["spec"] = {"selector": selector if version == "v1" else {"matchLabels": selector}}
        if kind != "PodTemplate":
            spec = {**spec, "restartPolicy": "Never" if version == "batch/v1" else "Always"}
        obj = changed(obj, place, {"metadata": metadata, "spec": spec})
        sample = Sample(obj, name, pod.refused, place, (number, len(_WORKLOADS)))
        if "activeDeadlineSeconds" in spec and spec.get("restartPolicy") == "Always" and kind != "PodTemplate":
            yield replace(sample, label=f"{name} with a deadline", refused="its pods must not end")
            sample = replace(sample, obj=changed(obj, (*place, "spec", "activeDeadlineSeconds"), ABSENT))
        yield sample


def _with_metadata(samples: Sequence[Sample]) -> Iterator[Sample]:
    for number, sample in enumerate(one_of_each_kind(samples)):
        if sample.is_review:
            continue
        owner = {"apiVersion": "example.com/v1", "kind": "Owner", "name": "one", "uid": _UID}
        managed = {"manager": "earlier", "operation": "Update", "apiVersion": sample.obj["apiVersion"], "time": _TIME}
        metadata = {
            "generateName": sample.label,
            "labels": {"example.com/label": "text"},
            "annotations": {"example.com/note": "text"},
            "finalizers": ["example.com/keep"],
            "ownerReferences": [{**owner, "controller": True, "blockOwnerDeletion": True}],
            **sample.obj["metadata"],
        }
        chosen_by_server = {
            "namespace": "",
            "uid": _UID,
            "resourceVersion": "",
            "selfLink": "/link",
            "generation": 7,
            "creationTimestamp": _TIME,
            "deletionTimestamp": _TIME,
            "deletionGracePeriodSeconds": 30,
            "managedFields": [{**managed, "subresource": "status", "fieldsType": "FieldsV1", "fieldsV1": {}}],
        }
        obj = {**sample.obj, "metadata": {**chosen_by_server, **metadata}}
        share = (number % _METADATA_SHARES, _METADATA_SHARES)
        yield replace(sample, obj=obj, label=f"metadata of {sample.label}", part=("metadata",), share=share)
