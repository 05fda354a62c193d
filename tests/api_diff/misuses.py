"""Requests whose mistake is not in the object's fields: wrong URLs, names, versions, media types and parameters."""

from __future__ import annotations

import random
from typing import Any, Final

import yaml

from tests.api_diff.cases import Run, is_understood, usual_differences
from tests.api_diff.results import Case
from tests.api_diff.sampling import one_of_each_kind
from tests.api_diff.servers import APPLY_PATCH, DRY_RUN, JSON, JSON_PATCH, MERGE_PATCH, STRATEGIC_PATCH, Request
from tests.api_diff.values import ABSENT, Object, changed, compact

#: The fields by which Kubernetes can select the objects of at least one kind.
_SELECTABLE: Final = (
    "metadata.namespace", "spec.nodeName", "spec.restartPolicy", "spec.schedulerName", "spec.serviceAccountName",
    "spec.hostNetwork", "spec.unschedulable", "spec.signerName", "spec.type", "spec.clusterIP", "spec.driver",
    "status.phase", "status.podIP", "status.nominatedNodeName", "status.replicas", "status.successful", "type",
    "reason", "source", "reportingComponent", "reportingController", "involvedObject.name", "regarding.name",
)  # fmt: skip
_METADATA_ONLY: Final = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1"


def run_misuses(run: Run) -> None:
    rng = random.Random(run.seed)
    samples = one_of_each_kind([sample for sample in run.samples() if sample.is_storable and not sample.part])
    for sample in samples:
        with run.pair.stored(sample.obj) as created:
            if not all(map(is_understood, created)):
                continue
            collection, usual = run.pair.collection(sample.obj), usual_differences(created)
            theirs, ours = (_requests(collection, sample.obj, answer.body) for answer in created)
            for name in rng.sample(list(ours), min(len(ours), run.cases // (2 * len(samples)))):
                case = Case("misuse", sample.kind, f"{sample.label}: {name}", (name,), (repr(ours[name]),))
                run.results.add(case, run.pair.ask(theirs[name], ours[name]), usual)


def _requests(collection: str, sample: Object, stored: Object) -> dict[str, Request]:
    """Return the requests by their names. None of them changes anything."""
    name = sample["metadata"]["name"]
    url, missing = f"{collection}/{name}", f"{collection}/missing"
    new = changed(sample, ("metadata", "name"), "missing")
    unknown = {**stored, "unknown": 1}
    twice = compact(stored).replace('"metadata":{', '"metadata":{"name":"first",', 1).encode()
    label = {"metadata": {"labels": {"new": "x"}}}

    def write(method: str, to: str, body: Any, media: str = JSON, **query: str) -> Request:
        return Request(method, to, body, media, {**DRY_RUN, **query})

    def meta(obj: Object, field: str, value: Any) -> Object:
        return changed(obj, ("metadata", field), value)

    def listing(**query: str) -> Request:
        return Request("GET", collection, query={"fieldSelector": f"metadata.name={name}", **query})

    return {
        "get a missing object": Request("GET", missing),
        "get the status": Request("GET", f"{url}/status"),
        "get the scale": Request("GET", f"{url}/scale"),
        "get an unknown subresource": Request("GET", f"{url}/unknown"),
        "get only the metadata": Request("GET", url, accept=_METADATA_ONLY),
        "get an unknown media type": Request("GET", url, accept="text/html"),
        "get with a bad version": Request("GET", url, query={"resourceVersion": "new"}),
        "list": listing(),
        "list nothing": listing(labelSelector="nobody=has-this"),
        "list with a bad label selector": listing(labelSelector="a in (b"),
        "list with a bad field selector": listing(fieldSelector="metadata.name"),
        "list with a bad limit": listing(limit="many"),
        "list with a bad token": listing(**{"continue": "bad"}),
        "list with a match but no version": listing(resourceVersionMatch="Exact"),
        "list with initial events": listing(sendInitialEvents="true"),
        **{f"list by {field}": listing(fieldSelector=f"metadata.name={name},{field}!=x") for field in _SELECTABLE},
        "create twice": write("POST", collection, sample),
        "create with a generated name": write(
            "POST", collection, meta(meta(new, "name", ABSENT), "generateName", "a-")
        ),
        "create in another namespace": write("POST", collection, meta(new, "namespace", "default")),
        "create in a missing namespace": write("POST", collection.replace("/api-diff", "/missing"), new),
        "create another kind": write("POST", collection, {**new, "kind": "Other"}),
        "create another version": write("POST", collection, {**new, "apiVersion": "example.com/v1"}),
        "create without a kind": write("POST", collection, changed(new, ("kind",), ABSENT)),
        "create without a version": write("POST", collection, changed(new, ("apiVersion",), ABSENT)),
        "create from YAML": write("POST", collection, yaml.safe_dump(new).encode(), "application/yaml"),
        "create from an unknown media type": write("POST", collection, new, "text/plain"),
        "create from nothing": write("POST", collection, b""),
        "create from an empty object": write("POST", collection, {}),
        "create from a list": write("POST", collection, [new]),
        "create from broken JSON": write("POST", collection, b'{"metadata": '),
        "create with a bad dry run": write("POST", collection, sample, dryRun="Some"),
        "create with a long manager": write("POST", collection, new, fieldManager="m" * 129),
        "post to an object": write("POST", url, sample),
        "put a missing object": write("PUT", missing, new),
        "put a missing object with a version": write("PUT", missing, meta(new, "resourceVersion", "1")),
        "put a missing object with a uid": write("PUT", missing, meta(new, "uid", "other")),
        "put the status of a missing object": write("PUT", f"{missing}/status", new),
        "put to the collection": write("PUT", collection, stored),
        "put without a version": write("PUT", url, meta(stored, "resourceVersion", ABSENT)),
        "put the status without a version": write("PUT", f"{url}/status", meta(stored, "resourceVersion", ABSENT)),
        "put an old version": write("PUT", url, meta(stored, "resourceVersion", "1")),
        "put another uid": write("PUT", url, meta(stored, "uid", "other")),
        "put another name": write("PUT", url, meta(stored, "name", "other")),
        "put no name": write("PUT", url, meta(stored, "name", ABSENT)),
        "put another namespace": write("PUT", url, meta(stored, "namespace", "default")),
        "put a deletion time": write("PUT", url, meta(stored, "deletionTimestamp", "2025-01-01T00:00:00Z")),
        "put no managers": write("PUT", url, meta(stored, "managedFields", [{}])),
        **{
            f"put {what} with validation {level}": write("PUT", url, body, fieldValidation=level)
            for what, body in (("an unknown field", unknown), ("a field twice", twice))
            for level in ("Strict", "Warn", "Ignore", "Some")
        },
        "patch a missing object": write("PATCH", missing, label, MERGE_PATCH),
        "patch the name": write("PATCH", url, {"metadata": {"name": "other"}}, MERGE_PATCH),
        "patch the kind": write("PATCH", url, {"kind": "Other"}, MERGE_PATCH),
        "patch the uid": write("PATCH", url, {"metadata": {"uid": "other"}}, MERGE_PATCH),
        "patch an old version": write("PATCH", url, {"metadata": {"resourceVersion": "1"}}, MERGE_PATCH),
        "patch an unknown field strictly": write("PATCH", url, {"unknown": 1}, MERGE_PATCH, fieldValidation="Strict"),
        "patch with plain JSON": write("PATCH", url, label),
        "patch with force": write("PATCH", url, label, MERGE_PATCH, force="true"),
        "patch with a list": write("PATCH", url, [label], STRATEGIC_PATCH),
        "patch with a failing test": write("PATCH", url, [{"op": "test", "path": "/kind", "value": "x"}], JSON_PATCH),
        "patch with an unknown operation": write("PATCH", url, [{"op": "mix", "path": "/kind"}], JSON_PATCH),
        "patch without operations": write("PATCH", url, label, JSON_PATCH),
        "apply a missing object": write("PATCH", missing, new, APPLY_PATCH, fieldManager="a"),
        "apply the status of a missing object": write("PATCH", f"{missing}/status", new, APPLY_PATCH, fieldManager="a"),
        "apply without a manager": write("PATCH", url, sample, APPLY_PATCH),
        "apply with managers": write("PATCH", url, stored, APPLY_PATCH, fieldManager="a"),
        "apply another name": write("PATCH", url, new, APPLY_PATCH, fieldManager="a"),
        "apply without a kind": write("PATCH", url, changed(sample, ("kind",), ABSENT), APPLY_PATCH, fieldManager="a"),
        "delete a missing object": write("DELETE", missing, None),
        "delete a collection": write("DELETE", collection, None, labelSelector="nobody=has-this"),
        "delete the status": write("DELETE", f"{url}/status", None),
    }
