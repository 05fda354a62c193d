"""Updates: a sample is stored, and each case changes a field of it or of its status in a dry run."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tests.api_diff.cases import UNCHANGED, Run, is_understood, title
from tests.api_diff.comparison import Difference
from tests.api_diff.mistakes import Change
from tests.api_diff.results import Case
from tests.api_diff.servers import DRY_RUN, Request
from tests.api_diff.values import ABSENT, Object, changed

#: In updates, mistakes of form tell nothing new. These changes can give a valid object, which tests immutability.
_MISTAKES: Final = frozenset(
    {"removed", "empty", "zero", "negative", "other value", "other constant", "other order", "other key",
     "borrowed field", "duplicate entry", "wrong case", "quantity"}
)  # fmt: skip
_ATTEMPTS: Final = 20


def run_updates(run: Run) -> None:
    def wanted(change: Change) -> bool:
        if change.place[0] == "status":  # creates do not check it
            return True
        return change.mistake in _MISTAKES and change.place not in (("metadata",), ("metadata", "name"))

    # A stored APIService without a server would disturb the discovery of the whole cluster.
    samples = [
        sample for sample in run.samples() if sample["kind"] != "APIService" and not sample["kind"].endswith("Review")
    ]
    for sample, changes in run.choose(samples, wanted):
        with run.pair.stored(sample) as created:
            if all(map(is_understood, created)):
                _update(run, sample, [answer.body for answer in created], changes)


def _update(run: Run, sample: Object, stored: list[Object], changes: Sequence[Change]) -> None:
    """Try changes of a stored sample: through the object, and through its status if it has one."""
    url = run.pair.url(sample)
    usual: list[Difference] = []

    def edited(obj: Object, change: Change, subresource: str) -> Object:
        if subresource:
            obj = {**obj, "status": sample["status"]}
        if change.place[:1] == ("stringData",):  # which is never stored
            obj = {**obj, "stringData": sample["stringData"]}
        return obj if change is UNCHANGED else changed(obj, change.place, change.value)

    def attempt(change: Change, subresource: str = "", query: dict[str, str] = DRY_RUN) -> None:
        for _ in range(_ATTEMPTS):
            try:
                bodies = [edited(obj, change, subresource) for obj in stored]
            except LookupError:  # a server does not store this part of the sample
                return
            answers = run.pair.ask(*(Request("PUT", url + subresource, body, query=query) for body in bodies))
            if not any("has been modified" in str(answer) for answer in answers):
                break
            stored[:] = (answer.body for answer in run.pair.ask(Request("GET", url)))
        value = None if change.value is ABSENT else change.value
        requests = (sample, {"PUT": subresource, "path": change.place, "value": value})
        mode = "update of status" if subresource else "update"
        found = run.results.add(
            Case(mode, sample["kind"], title(sample, change), change.place, requests), answers, usual
        )
        if change is UNCHANGED:
            usual.extend(found)

    for change in (UNCHANGED, *changes):
        if change.place[:1] != ("status",):
            attempt(change)
    if "status" in sample:
        # Each of the two ways must ignore the part of the other.
        attempt(Change("status through the object", ("status",), sample["status"]))
        attempt(Change("label through the status", ("metadata", "labels", "new"), "x"), "/status")
        attempt(Change("spec through the status", ("spec",), {}), "/status")
        attempt(UNCHANGED, "/status", {})
        for change in changes:
            if change.place[:1] == ("status",):
                attempt(change, "/status")
