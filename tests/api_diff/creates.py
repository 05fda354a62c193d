"""Creates: each case is a valid sample with a mistake. It is sent as a dry run."""

from __future__ import annotations

from tests.api_diff.cases import UNCHANGED, Run, is_understood, title
from tests.api_diff.mistakes import Change
from tests.api_diff.results import Case
from tests.api_diff.servers import DRY_RUN, Answers, Request
from tests.api_diff.values import ABSENT, Object, changed


def run_creates(run: Run) -> None:
    def create(sample: Object, change: Change) -> tuple[Case, Answers]:
        obj = sample if change is UNCHANGED else changed(sample, change.place, change.value)
        answers = run.pair.ask(Request("POST", run.pair.collection(sample), obj, query=DRY_RUN))
        return Case("create", sample["kind"], title(sample, change), change.place, (obj,)), answers

    # A create ignores the status, so it is sent only with the valid sample.
    for sample, changes in run.choose(run.samples(), lambda change: change.place[0] != "status"):
        case, answers = create(sample, UNCHANGED)
        usual = run.results.add(case, answers)
        if not is_understood(answers[0]):
            run.results.add_fault(case, "bad sample", kubernetes=f"{answers[0]} {list(answers[0].warnings)}")
        elif is_understood(answers[1]):
            plain = changed(sample, ("status",), ABSENT)
            for change in changes:
                run.results.add(*create(plain, change), usual)
