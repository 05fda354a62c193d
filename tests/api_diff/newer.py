"""Samples with fields or kinds that the reference does not have. Quarterdeck must store them as they are."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from tests.api_diff import data
from tests.api_diff.cases import Run, is_understood
from tests.api_diff.results import Case
from tests.api_diff.values import ABSENT, Object, brief, changed, general, shown, value_at, walk


def run_newer(run: Run) -> None:
    server = run.pair.quarterdeck
    for marked in data.samples():
        if "newer" not in marked or not run.wants(marked):
            continue
        sample = changed(marked, ("newer",), ABSENT)
        url = run.pair.url(sample)
        case = Case("newer", sample["kind"], sample["metadata"]["name"], (), (sample,))
        answer = created = server.send("POST", run.pair.collection(sample), sample)
        if is_understood(created) and "status" in sample and not sample["kind"].endswith("Review"):
            current = changed(server.send("GET", url).body, ("metadata", "resourceVersion"), ABSENT)
            answer = server.send("PUT", f"{url}/status", {**created.body, **current, "status": sample["status"]})
        if created.accepted:
            server.remove(url)
        if is_understood(answer):
            faults = list(wrong_values(sample, answer.body, marked["newer"].get("dropped", ())))
        else:
            faults = [f"{answer} {list(answer.warnings)}"]
        for fault in faults:
            run.results.add_fault(case, "newer sample", quarterdeck=fault)


def wrong_values(sample: Object, returned: Object, dropped: Sequence[str]) -> Iterator[str]:
    """Describe each value of a sample that was not returned, or that was returned although it is to be dropped."""
    for place, value in walk(sample):
        if not isinstance(value, dict | list):
            path, found = general(shown(place)), value_at(returned, place)
            is_dropped = any(path == one or path.startswith((f"{one}.", f"{one}[")) for one in dropped)
            wanted = ABSENT if is_dropped else value
            if found != wanted:
                yield f"{shown(place)} is {brief(found)}; want {brief(wanted)}"
