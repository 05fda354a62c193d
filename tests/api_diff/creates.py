"""Creates: each case is a valid sample with one or two mistakes. It is sent as a dry run."""

from __future__ import annotations

from tests.api_diff.cases import Run, case_of, is_understood
from tests.api_diff.mistakes import UNCHANGED, Change
from tests.api_diff.results import Case
from tests.api_diff.sampling import Sample
from tests.api_diff.servers import DRY_RUN, Answers, Request
from tests.api_diff.values import ABSENT, changed


def run_creates(run: Run) -> None:
    def create(sample: Sample, change: Change) -> tuple[Case, Answers]:
        obj = change.applied(sample.obj)
        if change is not UNCHANGED:  # a create ignores the status, so it is sent only with the valid sample
            obj = changed(obj, ("status",), ABSENT)
        answers = run.pair.ask(Request("POST", run.pair.collection(sample.obj), obj, query=DRY_RUN))
        return case_of("create", sample, change, obj), answers

    for sample, changes in run.choose(run.samples(), lambda change: change.place[0] != "status"):
        case, (theirs, ours) = create(sample, UNCHANGED)
        usual = run.results.add(case, (theirs, ours))
        is_derived = bool(sample.part)  # not every pod is a valid template
        if is_understood(theirs) == bool(sample.refused) and not is_derived:
            run.results.add_fault(case, "bad sample", kubernetes=f"{theirs} {list(theirs.warnings)}")
        elif is_understood(theirs) and is_understood(ours):
            for change in changes:
                run.results.add(*create(sample, change), usual)
