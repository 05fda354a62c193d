"""Subresources other than the status. ``subresources.yaml`` has valid requests, and each case changes one."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack

from tests.api_diff import data
from tests.api_diff.cases import Run, case_of, is_understood, usual_differences
from tests.api_diff.comparison import Difference
from tests.api_diff.mistakes import UNCHANGED, Change
from tests.api_diff.patches import patches_for
from tests.api_diff.results import Case
from tests.api_diff.sampling import Sample
from tests.api_diff.servers import DRY_RUN, Answers, Request
from tests.api_diff.values import Object, merged


def run_subresources(run: Run) -> None:
    entries = [one for one in data.documents("subresources.yaml") if run.wants(one["given"][0]["kind"], one["name"])]
    bodies = [Sample({"kind": entry["given"][0]["kind"], **entry["body"]}, entry["name"]) for entry in entries]
    for entry, (_, changes) in zip(entries, run.choose(bodies, lambda change: True, one_in=4), strict=True):
        with ExitStack() as stack:
            created = [_store(run, stack, obj) for obj in entry["given"]]
            if all(is_understood(answer) for answers in created for answer in answers):
                _try(run, entry, changes, usual_differences(created[0]))
            else:
                theirs, ours = (", ".join(str(answers[side]) for answers in created) for side in (0, 1))
                case = Case("subresource", entry["given"][0]["kind"], entry["name"], (), (entry,))
                run.results.add_fault(case, "cannot be set up", kubernetes=theirs, quarterdeck=ours)


def _store(run: Run, stack: ExitStack, obj: Object) -> Answers:
    """Store an object with its status."""
    answers = stack.enter_context(run.pair.stored(obj))
    if "status" in obj and all(answer.accepted for answer in answers):
        url = f"{run.pair.url(obj)}/status"
        answers = run.pair.ask(*(Request("PUT", url, merged(one.body, {"status": obj["status"]})) for one in answers))
    return answers


def _try(run: Run, entry: Object, changes: Sequence[Change], usual: list[Difference]) -> None:
    pair, target, method = run.pair, entry["given"][0], entry["method"]
    url, sample = f"{pair.url(target)}/{entry['subresource']}", Sample(target, entry["name"])

    def add(change: Change, requests: Sequence[Request]) -> list[Difference]:
        case = case_of("subresource", sample, change, *entry["given"], vars(requests[-1]))
        return run.results.add(case, pair.ask(*requests), usual)

    # A PUT edits what the client has read.
    bodies = [entry["body"]]
    if method == "PUT":
        read = pair.ask(Request("GET", url if "kind" in entry["body"] else pair.url(target)))
        bodies = [merged(answer.body, entry["body"]) for answer in read]
    usual += add(Change("a dry run", (), None), [Request(method, url, body, query=DRY_RUN) for body in bodies])
    add(
        Change("a missing object", (), None),
        [Request(method, f"{pair.url(target)}x/{entry['subresource']}", entry["body"])],
    )
    for number, change in enumerate(changes):
        add(change, [Request(method, url, change.applied(body), query=DRY_RUN) for body in bodies])
        if method == "PUT" and not change.second:
            head = {name: target[name] for name in ("apiVersion", "kind", "metadata")}
            way, patch = list(patches_for(url, merged(head, entry["body"]), change).items())[number % 5]
            add(Change(f"{way} with {change.mistake}", change.place, change.value), [patch])
    add(UNCHANGED, [Request(method, url, body) for body in bodies])
    add(Change("the same request again", (), None), [Request(method, url, body) for body in bodies])
    add(Change("the subresource afterwards", (), None), [Request("GET", url)])
    for obj in entry["given"]:
        add(Change(f"the {obj['kind']} afterwards", (), None), [Request("GET", pair.url(obj))])
