"""Updates: a sample is stored, and each case changes it or its status in a dry run."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Final

from tests.api_diff.cases import Run, case_of, is_understood
from tests.api_diff.comparison import Difference
from tests.api_diff.mistakes import UNCHANGED, Change
from tests.api_diff.sampling import Sample, written
from tests.api_diff.servers import DRY_RUN, OWN_STATUS, Answers, Request
from tests.api_diff.values import Object, changed, merged, value_at

#: In updates, most mistakes of form tell nothing new. These changes can give a valid object, which tests immutability.
UPDATE_MISTAKES: Final = frozenset(
    {"removed", "empty", "zero", "negative", "other value", "other constant", "other order", "other key", "other entry",
     "borrowed field", "duplicate entry", "wrong case", "quantity"}
)  # fmt: skip
_ATTEMPTS: Final = 20
_ENTRIES: Final = ("metadata", "managedFields")
#: The number of other samples of its kind into which a sample is changed.
_OTHERS: Final = 4


def run_updates(run: Run) -> None:
    def wanted(change: Change) -> bool:
        if change.place[0] == "status":  # creates do not check it
            return True
        return change.mistake in UPDATE_MISTAKES and change.place not in (("metadata",), ("metadata", "name"))

    for sample, changes in run.choose([sample for sample in run.samples() if sample.is_storable], wanted):
        if changes or not sample.part:
            with run.pair.stored(sample.obj) as created:
                run.results.add(case_of("create", sample, Change("not as a dry run", (), None), sample.obj), created)
                if all(map(is_understood, created)):
                    _Stored(run, sample, created).try_all([*changes, *_other_samples(sample, run.seed)])


def run_additions(run: Run) -> None:
    """Store samples with one change each, and update them to the whole sample. Most of these updates add a field."""

    def wanted(change: Change) -> bool:
        return change.mistake in ("removed", "other constant") and change.place[0] not in ("status", "metadata")

    samples = [sample for sample in run.samples() if sample.is_storable and sample.kind != "CustomResourceDefinition"]
    for sample, changes in run.choose(samples, wanted, one_in=10):
        url = run.pair.url(sample.obj)
        for change in changes:
            with run.pair.stored(change.applied(sample.obj)) as created:
                if all(map(is_understood, created)):
                    bodies = (merged(answer.body, sample.obj) for answer in created)
                    answers = run.pair.ask(*(Request("PUT", url, body, query=DRY_RUN) for body in bodies))
                    case = case_of("update that adds", sample, change, change.applied(sample.obj), sample.obj)
                    run.results.add(case, answers)


def _other_samples(sample: Sample, seed: int) -> list[Change]:
    """Return changes that give a sample the spec or the status of other samples of its kind."""
    head = (sample.obj["apiVersion"], sample.kind)
    others = [one for one in written() if (one.obj["apiVersion"], one.kind) == head and one.is_storable]
    changes = [
        Change(f"from {other.label}", (part,), other.obj[part])
        for other in others
        for part in ("spec", "status")
        if other is not sample and part in other.obj and part in sample.obj and not sample.part
    ]
    return random.Random(f"{seed} {sample.label}").sample(changes, min(_OTHERS, len(changes)))


class _Stored:
    """A sample that both servers have stored."""

    def __init__(self, run: Run, sample: Sample, created: Answers) -> None:
        self._run, self._sample = run, sample
        self._url = run.pair.url(sample.obj)
        self._objects = [answer.body for answer in created]
        self._usual: list[Difference] = []

    def try_all(self, changes: Sequence[Change]) -> None:
        """Try changes through the object, and through its status if it has one."""
        self._put(UNCHANGED)
        case = case_of("update", self._sample, Change("a get", (), None), self._sample.obj)
        self._run.results.add(case, self._run.pair.ask(Request("GET", self._url)), self._usual)
        for change in changes:
            if change.place[0] != "status":
                self._put(change)
        if "status" in self._sample.obj and not self._sample.part:
            # Each of the two ways must ignore the part of the other.
            self._put(Change("status through the object", ("status",), self._sample.obj["status"]))
            self._put(Change("label through the status", ("metadata", "labels", "new"), "x"), "/status")
            self._put(Change("finalizer through the status", ("metadata", "finalizers"), ["a.io/new"]), "/status")
            self._put(Change("spec through the status", ("spec",), {}), "/status")
            # Many rules for a status compare it with the previous one, so try the first status and the second.
            statuses = [change for change in changes if change.place[:1] == ("status",)]
            for change in statuses[::2]:
                self._put(change, "/status")
            self._put(UNCHANGED, "/status", is_dry=self._sample.kind in OWN_STATUS)
            for change in statuses[1::2]:
                self._put(change, "/status")
            for change in [change for change in changes if change.place[:1] == ("spec",)][::4]:
                self._put(change, mode="update with a status")

    def _put(self, change: Change, subresource: str = "", *, mode: str = "update", is_dry: bool = True) -> None:
        pair, url = self._run.pair, self._url + subresource
        for _ in range(_ATTEMPTS):
            try:
                bodies = [change.applied(self._with_sample(obj, change, subresource)) for obj in self._objects]
            except LookupError:  # a server has not stored this part of the sample
                return
            answers = pair.ask(*(Request("PUT", url, body, query=DRY_RUN if is_dry else {}) for body in bodies))
            is_stale = any("has been modified" in str(answer) for answer in answers)
            if not is_stale or change.place == ("metadata", "resourceVersion"):
                break
            self._objects = [answer.body for answer in pair.ask(Request("GET", self._url))]
        mode = "update of status" if subresource else mode
        case = case_of(mode, self._sample, change, self._sample.obj, {f"PUT {url}": bodies[1]})
        found = self._run.results.add(case, answers, self._usual)
        if change is UNCHANGED:
            self._usual.extend(found)

    def _with_sample(self, obj: Object, change: Change, subresource: str) -> Object:
        """Prepare a stored object for a change: add the parts of the sample that a create does not store."""
        if self._sample.kind == "FlowSchema" and change.place[:2] == _ENTRIES:
            # Each server has its own owner of the status, at another position. A change must hit the same entry.
            obj = changed(obj, _ENTRIES, sorted(value_at(obj, _ENTRIES), key=lambda entry: "subresource" in entry))
        parts = ("status",) if subresource else ("stringData",) if change.place[:1] == ("stringData",) else ()
        return {**obj, **{part: self._sample.obj[part] for part in parts}}
