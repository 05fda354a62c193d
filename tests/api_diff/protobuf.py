"""Protobuf, which Go clients use for the built-in kinds. The reference does all encoding and decoding for the test.

A request is an answer of the reference, perhaps with one field left out. Both servers get it, and answer in JSON.

An answer of Quarterdeck is fetched in both formats, and each is sent to the reference in a dry run. The two results
must be equal. In the report, the result of JSON has the place of Kubernetes.
"""

from __future__ import annotations

import json
import random
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from controlplane.kube.encoding.envelope import message_of
from tests.api_diff import data, wire
from tests.api_diff.cases import Run, case_of, is_understood, usual_differences
from tests.api_diff.mistakes import UNCHANGED, Change
from tests.api_diff.recording import Replay
from tests.api_diff.sampling import Sample
from tests.api_diff.servers import DRY_RUN, OWN_STATUS, PROTOBUF, Request
from tests.api_diff.values import ABSENT, compact

#: These changes give valid objects with empty values, which protobuf tells from absent ones only for some fields.
_MISTAKES: Final = frozenset({"empty", "zero", "other value", "removed"})


def run_protobuf(run: Run) -> None:
    custom = {obj["spec"]["names"]["kind"] for obj in data.fixtures() if obj["kind"] == "CustomResourceDefinition"}
    samples = [sample for sample in run.samples() if sample.kind not in custom and not sample.refused]

    def wanted(change: Change) -> bool:
        return change.mistake in _MISTAKES and change.place[0] != "status"

    for sample, changes in run.choose(samples, wanted, one_in=16):
        if sample.part and not changes:
            continue
        for change in (UNCHANGED, *changes):
            _create(run, sample, change, omissions=2 * len(changes) if change is UNCHANGED else 0)
        if sample.is_storable and not sample.part:
            _stored(run, sample)


def _create(run: Run, sample: Sample, change: Change, omissions: int) -> None:
    request = Request("POST", run.pair.collection(sample.obj), change.applied(sample.obj), query=DRY_RUN)
    theirs, ours = run.pair.ask(replace(request, accept=PROTOBUF))
    in_json = run.pair.ask(request)
    if not all(map(is_understood, in_json)):
        return
    usual = usual_differences(in_json)
    bodies = [(change, theirs.protobuf)]
    if omissions and (descriptor := message_of(sample.obj["apiVersion"], sample.kind)):
        possible = list(wire.omissions(theirs.protobuf, descriptor))
        chosen = random.Random(f"{run.seed} {sample.label}").sample(possible, min(omissions, len(possible)))
        bodies += ((Change(f"{mistake} in protobuf", place, ABSENT), body) for mistake, place, body in chosen)
    for one, body in bodies:
        answers = run.pair.ask(replace(request, body=body, media=PROTOBUF))
        run.results.add(case_of("protobuf request", sample, one, request.body), answers, usual)
    if ours.protobuf:
        _judge(run, sample, change, [replace(request, body=in_json[1].body), replace(request, body=ours.protobuf)])
    else:
        run.results.add(case_of("protobuf answer", sample, replace(change, place=()), request.body), (theirs, ours))


def _stored(run: Run, sample: Sample) -> None:
    """Check an update in protobuf, and the answers to a get and a list."""
    pair, url = run.pair, run.pair.url(sample.obj)
    with pair.stored(sample.obj) as stored:
        urls = [url]
        if all(map(is_understood, stored)) and "status" in sample.obj and sample.kind not in OWN_STATUS:
            urls.append(f"{url}/status")
            stored = pair.ask(
                *(Request("PUT", urls[1], {**one.body, "status": sample.obj["status"]}) for one in stored)
            )
        if not all(map(is_understood, stored)):
            return
        selector = {"fieldSelector": f"metadata.name={sample.obj['metadata']['name']}"}
        got = pair.ask(Request("GET", url, accept=PROTOBUF))
        listed = pair.quarterdeck.ask(Request("GET", pair.collection(sample.obj), query=selector, accept=PROTOBUF))
        theirs, ours = (answer.body for answer in stored)
        # The spec has values that each server chose for itself, so only the status can be sent to the other server.
        for to in urls[1:]:
            bodies = (wire.as_stored(got[0].protobuf, obj) for obj in (theirs, ours))
            answers = pair.ask(*(Request("PUT", to, body, PROTOBUF, DRY_RUN) for body in bodies))
            case = case_of("protobuf request", sample, Change("the status", (), None), sample.obj)
            run.results.add(case, answers, usual_differences(stored))
        if not got[1].protobuf or not listed.protobuf:
            run.results.add(case_of("protobuf answer", sample, UNCHANGED, sample.obj), (got[0], listed))
            return
        in_json = json.loads(compact(ours).replace(ours["metadata"]["uid"], theirs["metadata"]["uid"]))
        in_json["metadata"]["resourceVersion"] = theirs["metadata"]["resourceVersion"]
        for name, body in (("get", got[1].protobuf), ("list", wire.first_item(listed.protobuf))):
            for to in urls:
                requests = [Request("PUT", to, one, query=DRY_RUN) for one in (in_json, wire.as_stored(body, theirs))]
                _judge(run, sample, Change(f"the answer to a {name}", (), None), requests)


def _judge(run: Run, sample: Sample, change: Change, requests: Sequence[Request]) -> None:
    """Let the reference read an object from JSON and from protobuf."""
    reference = run.pair.servers[0]
    if isinstance(reference, Replay):  # no recording has an answer to what Quarterdeck has just written
        return
    answers = reference.ask(requests[0]), reference.ask(replace(requests[1], media=PROTOBUF))
    run.results.add(case_of("protobuf answer", sample, change, requests[0].body), answers)
