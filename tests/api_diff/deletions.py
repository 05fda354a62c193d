"""Deletions: an object is stored and deleted with some options. Then it is read, deleted again, and finalized."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Any, Final

from tests.api_diff.cases import Run, is_understood, usual_differences
from tests.api_diff.comparison import Aspect
from tests.api_diff.results import Case
from tests.api_diff.sampling import Sample, one_of_each_kind
from tests.api_diff.servers import DRY_RUN, MERGE_PATCH, Request
from tests.api_diff.values import Object, brief, merged

#: In preconditions, it stands for the value that the stored object has.
_OWN: Final = "own"
_OPTIONS: Final[tuple[Object, ...]] = (
    *({"gracePeriodSeconds": seconds} for seconds in (0, 1, 5, 600, -1, "soon")),
    *({"propagationPolicy": policy} for policy in ("Background", "Foreground", "Orphan", "orphan", "")),
    *({"orphanDependents": orphans} for orphans in (True, False)),
    *({"preconditions": {name: value}} for name in ("uid", "resourceVersion") for value in (_OWN, "1")),
    {"dryRun": ["All"]},
    {"dryRun": ["Some"]},
    {"apiVersion": "v1", "kind": "DeleteOptions"},
    {"apiVersion": "meta.k8s.io/v1", "kind": "DeleteOptions"},
    {"unknown": 1},
)
_FINALIZERS: Final = ([], [], [], ["example.com/keep"], ["example.com/keep", "orphan"], ["foregroundDeletion"])
_LABEL: Final = "example.com/to-delete"
_STEPS: Final = 8


def run_deletions(run: Run) -> None:
    rng = random.Random(run.seed)
    # A kube-apiserver finishes the deletion of a definition in the background, so later answers depend on timing.
    samples = [one for one in run.samples() if one.is_storable and not one.part]
    samples = [one for one in samples if one.kind != "CustomResourceDefinition"]
    kinds = one_of_each_kind(samples)
    pods = [sample for sample in samples if sample.kind == "Pod"]  # the only kind with a grace period
    for sample in kinds:
        _delete(run, sample, [], [Request("DELETE", ""), Request("GET", "")])
    for _ in range(run.cases // (2 * _STEPS) if samples else 0):
        sample = rng.choice(pods if pods and rng.random() < 0.3 else kinds)
        if sample.kind == "Pod" and not sample.obj["spec"].get("schedulingGates") and rng.random() < 0.7:
            sample = Sample(merged(sample.obj, {"spec": {"nodeName": "node-1"}}), f"{sample.label} on a node")
        _delete(run, sample, rng.choice(_FINALIZERS), list(_steps(rng)))


def _steps(rng: random.Random) -> Iterator[Request]:
    """Yield the requests of one case. A URL of ``..`` stands for the collection, and an empty one for the object."""
    yield _deletion(rng)
    yield Request("GET", "")
    edits = ({"finalizers": ["example.com/late"]}, {"labels": {"late": "yes"}}, {"deletionTimestamp": None})
    yield rng.choice(
        (
            _deletion(rng),
            _deletion(rng),
            Request("PATCH", "", {"metadata": rng.choice(edits)}, MERGE_PATCH),
            Request("PATCH", "", {"metadata": {"deletionGracePeriodSeconds": 7}}, MERGE_PATCH),
            Request("POST", "..", query=DRY_RUN),
        )
    )
    yield Request("GET", "")
    yield Request("PATCH", "", {"metadata": {"finalizers": None}}, MERGE_PATCH, rng.choice(({}, {}, DRY_RUN)))
    yield Request("GET", "")


def _deletion(rng: random.Random) -> Request:
    options = {name: value for one in rng.sample(_OPTIONS, rng.choice((0, 1, 1, 2))) for name, value in one.items()}
    url, query = ("..", {"labelSelector": _LABEL}) if rng.random() < 0.2 else ("", {})
    if rng.random() < 0.25:
        simple = {name: value for name, value in options.items() if name != "preconditions"}
        return Request("DELETE", url, query={**query, **{name: _parameter(one) for name, one in simple.items()}})
    return Request("DELETE", url, options or None, query=query)


def _parameter(value: Any) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value[0] if isinstance(value, list) else value)


def _delete(run: Run, sample: Sample, finalizers: list[str], steps: list[Request]) -> None:
    if sample.kind == "Namespace" and any((step.method, step.url) == ("DELETE", "..") for step in steps):
        return  # Kubernetes refuses this, so all later steps would differ; the mode misuse reports it
    pair = run.pair
    obj = merged(sample.obj, {"metadata": {"labels": {_LABEL: "yes"}, "finalizers": finalizers}})
    urls = {"": pair.url(obj), "..": pair.collection(obj)}

    def sent(step: Request, stored: Object) -> Request:
        body = obj if step.method == "POST" else step.body
        for name, value in (body or {}).get("preconditions", {}).items():
            body = {**body, "preconditions": {name: stored["metadata"][name] if value == _OWN else value}}
        return Request(step.method, urls[step.url], body, step.media, step.query)

    with pair.stored(obj) as current:
        if not all(map(is_understood, current)):
            return
        said = [f"{sample.label} with the finalizers {finalizers}"]
        seen = usual_differences(current)
        for step in steps:
            answers = pair.ask(*(sent(step, answer.body) for answer in current))
            said.append(" ".join(filter(None, (step.method, step.url, _shown(step.body), _shown(step.query)))))
            case = Case("deletion", sample.kind, "; ".join(said), (step.method + step.url,), (obj,))
            found = run.results.add(case, answers, seen)
            seen += found
            if step.method == "GET" and all(answer.accepted for answer in answers):
                current = answers
            elif step.method == "GET" or any(one.aspect is Aspect.VERDICT for one in found):
                break


def _shown(value: Any) -> str:
    return brief(value) if value else ""
