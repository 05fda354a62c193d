"""Samples with fields or kinds that the reference does not have. Quarterdeck must store them as they are."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from tests.api_diff.cases import Run, case_of, is_understood
from tests.api_diff.mistakes import UNCHANGED
from tests.api_diff.sampling import all_samples
from tests.api_diff.values import ABSENT, Object, brief, changed, general, shown, value_at, walk


def run_newer(run: Run) -> None:
    server = run.pair.quarterdeck
    for sample in all_samples():
        if not sample.newer or not run.wants(sample.kind, sample.label):
            continue
        obj, url = sample.obj, run.pair.url(sample.obj)
        answer = created = server.send("POST", run.pair.collection(obj), obj)
        dropped = sample.newer.get("dropped", ())
        if is_understood(created) and "status" in obj and "status" not in dropped and not sample.is_review:
            answer = server.send("PUT", f"{url}/status", {**server.send("GET", url).body, "status": obj["status"]})
        if created.accepted:
            server.remove(url)
        if sample.part == ("metadata",):  # the server replaces most of it
            obj = changed(obj, sample.part, ABSENT)
        if is_understood(answer) == bool(sample.refused):
            faults = [f"{answer} {list(answer.warnings)}"]
        else:
            faults = [] if sample.refused else list(wrong_values(obj, answer.body, dropped))
        run.results.newer += 1
        for fault in faults:
            run.results.add_fault(case_of("newer", sample, UNCHANGED, obj), f"newer {sample.label}", quarterdeck=fault)


def wrong_values(sample: Object, returned: Object, dropped: Sequence[str]) -> Iterator[str]:
    """Describe each value of a sample that was not returned, or that was returned although it is to be dropped."""
    for place, value in walk(sample):
        if not isinstance(value, dict | list):
            path, found = general(shown(place)), value_at(returned, place)
            is_dropped = any(path == one or path.startswith((f"{one}.", f"{one}[")) for one in dropped)
            wanted = ABSENT if is_dropped else value
            if found != wanted:
                yield f"{shown(place)} is {brief(found)}; want {brief(wanted)}"
