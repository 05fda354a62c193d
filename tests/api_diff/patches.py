"""Patches: a sample is stored, and each case sends one change as one of the four types of patch, in a dry run."""

from __future__ import annotations

import zlib
from dataclasses import replace
from itertools import takewhile

from tests.api_diff.cases import Run, case_of, is_understood, usual_differences
from tests.api_diff.mistakes import Change
from tests.api_diff.servers import APPLY_PATCH, DRY_RUN, JSON_PATCH, MERGE_PATCH, STRATEGIC_PATCH, Request
from tests.api_diff.updates import UPDATE_MISTAKES
from tests.api_diff.values import ABSENT, Object, changed, value_at

_MISTAKES = UPDATE_MISTAKES | {"null", "wrong type", "misspelt field", "empty entry"}


def run_patches(run: Run) -> None:
    samples = [sample for sample in run.samples() if sample.is_storable]
    for sample, changes in run.choose(samples, lambda change: change.mistake in _MISTAKES, one_in=4):
        if not changes:
            continue
        with run.pair.stored(sample.obj) as created:
            if not all(map(is_understood, created)):
                continue
            usual = usual_differences(created)
            for change in changes:
                url = run.pair.url(sample.obj) + ("/status" if change.place[0] == "status" else "")
                requests = patches_for(url, sample.obj, replace(change, second=None))
                # The choice depends only on the case, so that a run of fewer cases sends the same request.
                way = list(requests)[zlib.crc32(f"{run.seed} {change}".encode()) % len(requests)]
                case = case_of(way, sample, replace(change, second=None), sample.obj, vars(requests[way]))
                run.results.add(case, run.pair.ask(requests[way]), usual)


def patches_for(url: str, obj: Object, change: Change) -> dict[str, Request]:
    """Return the patches that make a change of an object, by the name of their type."""
    whole = change.applied(obj)
    pointer = "".join("/" + str(step).replace("~", "~0").replace("/", "~1") for step in change.place)
    if change.value is ABSENT:
        operation = {"op": "remove", "path": pointer}
    else:
        operation = {"op": "replace" if isinstance(change.place[-1], int) else "add", "path": pointer}
        operation["value"] = change.value
    place = tuple(takewhile(lambda step: isinstance(step, str), change.place))  # a merge patch has whole lists
    value = value_at(whole, place)
    edit = changed({}, place, None if value is ABSENT else value)
    applying = {**DRY_RUN, "fieldManager": "applier"}
    return {
        "JSON patch": Request("PATCH", url, [operation], JSON_PATCH, DRY_RUN),
        "merge patch": Request("PATCH", url, edit, MERGE_PATCH, DRY_RUN),
        "strategic patch": Request("PATCH", url, edit, STRATEGIC_PATCH, DRY_RUN),
        "apply": Request("PATCH", url, whole, APPLY_PATCH, applying),
        "forced apply": Request("PATCH", url, whole, APPLY_PATCH, {**applying, "force": "true"}),
    }
