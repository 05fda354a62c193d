"""Learns the right outcome from runs without faults, and finds how a trial differs from it.

A difference counts only if all runs without faults agree. So random names, passwords and counters need no hints.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from controlplane.testing.operators.faults import FaultPoint, OperatorFault
from controlplane.testing.operators.fields import shown
from controlplane.testing.operators.records import Discrepancy, ObjectName, OperatorCall, StepState, TrialRecord
from controlplane.testing.operators.records import DiscrepancyRank as Rank

__all__ = ["RightOutcome", "label_of"]

#: The values of each field, for all objects with one name pattern.
_Fields = dict[str, list[str]]

_WORDS: Final = re.compile(r"[^-.]+")
_LAST_PART: Final = re.compile(r"(\.[^.\[]*|\[[^\[]*)$")
#: With these faults an operator sees every step, so it has no reason to skip a creation or a deletion.
_SEES_EVERY_STEP: Final = (
    OperatorFault.CRASH,
    OperatorFault.LOST_ANSWER,
    OperatorFault.REFUSED,
    OperatorFault.DEAD_LEADER,
)


def label_of(name: ObjectName) -> str:
    return f"{name.kind}/{name.name}" + ("" if name.namespace in ("", "default") else f" in {name.namespace}")


class RightOutcome:
    """The outcome on which the runs of a scenario without faults agree."""

    def __init__(self, runs: Sequence[TrialRecord]) -> None:
        self.runs = runs
        last_step = min(run.last_step for run in runs)
        names = [_names(run, last_step) for run in runs]
        longest = [_names(run, run.last_step) for run in runs if run.last_step == max(one.last_step for one in runs)]
        self._stable_words = _common_words(names) | (_common_words(longest) if len(longest) > 1 else set())
        self._patterns = {(one.kind, self._mask(one.name)) for run in runs for one in _names(run, run.last_step)}
        self._expected: dict[int, list[dict[ObjectName, _Fields]]] = {}

    def pattern(self, name: ObjectName) -> ObjectName:
        """Replace the random parts of a name by ``*``."""
        mask = self._mask(name.name)
        return name._replace(name=mask) if (name.kind, mask) in self._patterns else name

    def without_random_words(self, text: str) -> str:
        """Replace the random parts of the name in a text that begins with ``Kind/name``."""
        return re.sub(r"(?<=/)\S+", lambda name: self._mask(name[0]), text, count=1)

    def target(self, call: OperatorCall) -> str:
        """Name a request in a way that is the same in every run."""
        return call.target(self.pattern(call.object).name)

    def watched_at_start(self) -> set[str]:
        """Return the kinds that the operator always watches from its start on."""
        kinds = [{call.kind for call in run.calls if call.verb == "watch" and call.step == 0} for run in self.runs]
        return set.intersection(*kinds)

    def discrepancies(
        self, step: int, state: StepState, point: FaultPoint | None, calls: Sequence[OperatorCall]
    ) -> list[Discrepancy]:
        """Compare the state after a step, and the counts of creations and deletions until then."""
        if step not in self._expected:
            self._expected[step] = [self._grouped(one) for one in self._states(step)]
        expected, found = self._expected[step], self._grouped(state)
        direct = {
            self.pattern(one.id) for each in (state, *self._states(step)) for one in each.objects if one.is_direct
        }
        wrong: list[Discrepancy] = []
        for name in sorted({*found, *expected[0]}):
            wrong += _of_object(name, found.get(name, {}), [one.get(name, {}) for one in expected], name in direct)
        different = {one.key for one in wrong}
        counts = self._of_counts(step, state, point, calls)
        return sorted(wrong + [one for name, one in counts if f"{label_of(name)} exists" not in different])

    def _mask(self, name: str) -> str:
        return _WORDS.sub(lambda word: word[0] if word[0] in self._stable_words else "*", name)

    def _states(self, step: int) -> list[StepState]:
        return [state for run in self.runs if step <= run.last_step and (state := run.states[step])]

    def _grouped(self, state: StepState) -> dict[ObjectName, _Fields]:
        groups: dict[ObjectName, _Fields] = defaultdict(lambda: defaultdict(list))
        for one in state.objects:
            for path, value in ({"": ""} | one.fields).items():  # the empty path counts the objects
                groups[self.pattern(one.id)][path].append(value)
        return {name: {path: sorted(values) for path, values in group.items()} for name, group in groups.items()}

    def _of_counts(
        self, step: int, state: StepState, point: FaultPoint | None, calls: Sequence[OperatorCall]
    ) -> Iterator[tuple[ObjectName, Discrepancy]]:
        fault = point.fault if point else None
        # A restore undoes work, and no operator can keep a late request from creating an object.
        if fault == OperatorFault.RESTORE or (point and fault == OperatorFault.TWO_LEADERS and point.verb != "delete"):
            return
        references = self._states(step)
        own = {self.pattern(call.object) for call in (*calls, *self.runs[0].calls) if call.verb in ("create", "delete")}
        for what in ("deleted", "created"):
            counts = Counter(map(self.pattern, getattr(state, what)))
            expected = [Counter(map(self.pattern, getattr(one, what))) for one in references]
            for name in {*counts, *expected[0]}:
                low, high = min(one[name] for one in expected), max(one[name] for one in expected)
                # Counts that vary without faults can vary more than a few runs show.
                is_more = counts[name] > high + 2 * (high - low)
                is_less = counts[name] < low == high and fault in _SEES_EVERY_STEP and name in own
                if fault == OperatorFault.STALE_LIST:
                    # Every operator follows an old spec for a moment. It must not destroy anything on that basis.
                    is_more = is_more and what == "deleted" and self._destroys(name, step, references[0], calls)
                if is_more or is_less:
                    text = f"{label_of(name)} is {what} {_times(counts[name])} instead of {_times(high)}"
                    rank = (
                        Rank.SIDE_EFFECT if name not in own else Rank.DELETIONS if what == "deleted" else Rank.CREATIONS
                    )
                    yield name, Discrepancy(rank, f"{label_of(name)} {what}", text, is_final=is_more)

    def _destroys(self, name: ObjectName, step: int, right: StepState, calls: Sequence[OperatorCall]) -> bool:
        """Whether the operator itself has deleted, in this step, an object that should exist."""
        deletions = [call for call in calls if call.step == step and call.changed and call.verb.startswith("delete")]
        return any(self.pattern(one.id) == name for one in right.objects) and any(
            self.pattern(call.object) == name or (not call.name and call.kind == name.kind) for call in deletions
        )


def _names(run: TrialRecord, last_step: int) -> set[ObjectName]:
    names = {call.object for call in run.calls if call.step <= last_step and call.name}
    for state in filter(None, run.states[: last_step + 1]):
        names |= {*state.created, *(one.id for one in state.objects)}
    return names


def _common_words(names_of_runs: Iterable[set[ObjectName]]) -> set[str]:
    return set.intersection(*({word for one in names for word in _WORDS.findall(one.name)} for names in names_of_runs))


def _of_object(name: ObjectName, found: _Fields, expected: list[_Fields], is_direct: bool) -> Iterator[Discrepancy]:
    label, count, counts = label_of(name), len(found.get("", ())), {len(one.get("", ())) for one in expected}
    if len(counts) > 1:
        return
    if count != (right := counts.pop()):
        if count and right:
            text = f"there are {count} of {label} instead of {right}"
        else:
            text = f"{label} is left over" if count else f"{label} is missing"
        yield Discrepancy(Rank.OBJECT if is_direct else Rank.SIDE_EFFECT, f"{label} exists", text)
        return
    random_keys = _with_random_keys(expected)
    for path in sorted({*found, *expected[0]}):
        values, wanted = found.get(path, []), [one.get(path, []) for one in expected]
        if values in wanted or path.startswith(random_keys):
            continue
        # A field with random values must at least exist.
        is_stable = all(one == wanted[0] for one in wanted)
        if is_stable or (not values and all(wanted)):
            was, want = _values(values), _values(wanted[0])
            text = f"{path} of {label} is " + (f"{was} instead of {want}" if was != want else "different")
            is_cause = (is_direct or path.startswith("spec.")) and "<time>" not in was + want
            yield Discrepancy(Rank.FIELD if is_cause else Rank.SIDE_EFFECT, f"{label} {path}", text)


def _with_random_keys(expected: list[_Fields]) -> tuple[str, ...]:
    """Return the prefixes of mappings and lists in which every run has a key of its own."""
    runs_with = Counter(prefix for one in expected for prefix in {each for path in one for each in _prefixes(path)})
    parents = [
        {_LAST_PART.sub("", prefix) for path in one for prefix in _prefixes(path) if runs_with[prefix] == 1}
        for one in expected
    ]
    return tuple(set.intersection(*parents)) if len(expected) > 1 else ()


def _prefixes(path: str) -> list[str]:
    return [path[: found.start()] for found in re.finditer(r"[.\[]|$", path)]


def _values(values: list[str]) -> str:
    return ", ".join(dict.fromkeys(map(shown, values))) or "not set"


def _times(count: int) -> str:
    return {0: "never", 1: "once", 2: "twice"}.get(count, f"{count} times")
