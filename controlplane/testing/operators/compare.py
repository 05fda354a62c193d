"""Learns the right outcome from runs without faults, and finds how a trial differs from it.

A difference counts only if all runs without faults agree. So random names, passwords and counters need no hints.
It does not count either if a run without faults reaches it by other steps that the fault explains (``alternatives``).
"""

from __future__ import annotations

import re
from bisect import insort
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from controlplane.testing.operators.faults import FaultPoint, OperatorFault
from controlplane.testing.operators.fields import is_message, shown, times_and_uids, unix_time_s
from controlplane.testing.operators.records import Discrepancy, Harm, ObjectName, OperatorCall, StepState, TrialRecord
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
#: The deletion of these objects destroys data, or the pods that hold it.
_DATA_KINDS: Final = ("PersistentVolumeClaim", "PersistentVolume", "Secret", "StatefulSet", "VolumeSnapshot")
_TERMINATING: Final = "metadata.deletionTimestamp"
#: A time may come from shortly before the operator's start, and a schedule may round it up to the next day.
_CLOCK_MARGIN_S: Final = 60.0
_DAY_S: Final = 86_400


class _Grouped(NamedTuple):
    """A state, with its objects grouped by their name patterns."""

    fields: dict[ObjectName, _Fields]
    originals: dict[ObjectName, _Fields]
    period_s: Sequence[float]


def label_of(name: ObjectName) -> str:
    return f"{name.kind}/{name.name}" + ("" if name.namespace in ("", "default") else f" in {name.namespace}")


class RightOutcome:
    """The outcome on which the runs of a scenario without faults agree. ``runs`` are those that are no alternatives."""

    def __init__(self, runs: Sequence[TrialRecord]) -> None:
        self._alternatives = [run for run in runs if run.is_alternative]
        self.runs = runs = [run for run in runs if not run.is_alternative]
        last_step = min(run.last_step for run in runs)
        names = [_names(run, last_step) for run in runs]
        longest = [_names(run, run.last_step) for run in runs if run.last_step == max(one.last_step for one in runs)]
        self._stable_words = _common_words(names) | (_common_words(longest) if len(longest) > 1 else set())
        # Parallel runs can make up the same name from the same second.
        periods = [state.period_s for run in runs for state in run.states if state]
        self._stable_words -= {word for word in self._stable_words if _is_time_within(word, periods)}
        self._patterns = {(one.kind, self._mask(one.name)) for run in runs for one in _names(run, run.last_step)}
        self._expected: dict[int, list[_Grouped]] = {}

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
        found = self._grouped(state)
        direct = {
            self.pattern(one.id) for each in (state, *self._states(step)) for one in each.objects if one.is_direct
        }
        earlier = [one for number in range(step) for one in self._right(number)[:1]]
        revived = self._revived(step)
        wrong = [
            one
            for name, one in _differences(found, self._right(step), earlier, direct)
            if name in found.fields or name not in revived
        ]
        different = {one.key for one in wrong}
        for name, count in self._of_counts(step, state, point, calls, revived):
            if (key := f"{label_of(name)} exists") not in different:
                wrong.append(count)
            elif count.harm == Harm.LOST_DATA and name not in found.fields:
                wrong = [one for one in wrong if one.key != key]
                wrong.append(count._replace(key=key, text=f"{label_of(name)} is deleted, but should exist"))
        fault = point.fault if point else None
        for other in _states_of(self._alternatives, step):
            also = {one.key for _, one in _differences(found, [self._grouped(other)], earlier, direct)}
            for what in ("created", "deleted"):
                ours, theirs = (self._counted(one, what) for one in (state, other))
                also |= {f"{label_of(name)} {what}" for name in {*ours, *theirs} if ours[name] != theirs[name]}
            # A user who returns to an old spec may delete objects with that. A stale list must not. Merged steps may
            # need less work, but an operator that has completed the first step must do all work of the second.
            wrong = [
                one
                for one in wrong
                if one.key in also
                or any(key.endswith(" exists") and one.key.startswith(key.removesuffix("exists")) for key in also)
                or (fault == OperatorFault.STALE_LIST and (one.harm == Harm.LOST_DATA or one.is_final))
                or (fault in _SEES_EVERY_STEP and one.harm == Harm.SKIPPED_WORK)
            ]
        return sorted(wrong)

    def _mask(self, name: str) -> str:
        return _WORDS.sub(lambda word: word[0] if word[0] in self._stable_words else "*", name)

    def _states(self, step: int) -> list[StepState]:
        return _states_of(self.runs, step)

    def _right(self, step: int) -> list[_Grouped]:
        if step not in self._expected:
            self._expected[step] = [self._grouped(one) for one in self._states(step)]
        return self._expected[step]

    def _grouped(self, state: StepState) -> _Grouped:
        grouped = _Grouped({}, {}, state.period_s)
        for one in state.objects:
            fields = ({"": ""} | one.fields).items()  # the empty path counts the objects
            for groups, pairs in ((grouped.fields, fields), (grouped.originals, one.originals)):
                group = groups.setdefault(self.pattern(one.id), {})
                for path, value in pairs:
                    insort(group.setdefault(path, []), value)
        return grouped

    def _counted(self, state: StepState, what: str, step: int | None = None) -> Counter[ObjectName]:
        """Count the objects that were ``created`` or ``deleted``, in all steps or in one."""
        names, steps = (state.created, state.created_in) if what == "created" else (state.deleted, state.deleted_in)
        if step is not None:
            names = [name for name, number in zip(names, steps, strict=True) if number == step]
        return Counter(map(self.pattern, names))

    def _revived(self, step: int) -> set[ObjectName]:
        """Return the objects that the operator deletes in this step, so that they exist afterwards only because one of
        Kubernetes' controllers has created them again."""
        calls = [call for run in self.runs for call in run.calls if call.step == step and call.changed]
        deleted = {call.object for call in calls if call.verb.startswith("delete")}
        created = {call.object for call in calls if call.verb == "create" or call.code == 201}
        return {
            name
            for state in self._states(step)
            for name in self._counted(state, "deleted", step)
            if (name in deleted or name._replace(name="") in deleted) and name not in created and "*" not in name.name
        }

    def _of_counts(
        self,
        step: int,
        state: StepState,
        point: FaultPoint | None,
        calls: Sequence[OperatorCall],
        revived: set[ObjectName],
    ) -> Iterator[tuple[ObjectName, Discrepancy]]:
        fault = point.fault if point else None
        # A restore undoes work, and no operator can keep a late request from creating an object.
        if fault == OperatorFault.RESTORE or (point and fault == OperatorFault.TWO_LEADERS and point.verb != "delete"):
            return
        references = self._states(step)
        own = {self.pattern(call.object) for call in (*calls, *self.runs[0].calls) if call.verb in ("create", "delete")}
        # It does no harm to repeat the creation or deletion of an object that this step deletes or replaces anyway.
        replaced = {name for one in references for name in self._counted(one, "deleted", step) if "*" not in name.name}
        lasting = {name for one in self._right(step) for name in one.fields} - replaced
        for what in ("deleted", "created"):
            counts, now = self._counted(state, what), self._counted(state, what, step)
            expected = [self._counted(one, what) for one in references]
            expected_now = [self._counted(one, what, step) for one in references]
            for name in {*counts, *expected[0]}:
                low, high = min(one[name] for one in expected), max(one[name] for one in expected)
                right_now = [one[name] for one in expected_now]
                # Counts that vary without faults can vary more than a few runs show.
                is_more = counts[name] > high + 2 * (high - low) and now[name] > max(right_now) and name in lasting
                is_less = counts[name] < low == high and fault in _SEES_EVERY_STEP and name in own
                is_less = is_less and now[name] < min(right_now) and (not now[name] or "*" in name.name)
                if fault == OperatorFault.STALE_LIST:
                    # Every operator follows an old spec for a moment. It must not destroy anything on that basis.
                    is_more = is_more and what == "deleted" and self._destroys(name, step, calls)
                if is_more or (is_less and (what == "deleted" or name not in revived)):
                    yield name, _of_count(name, what, counts[name], high, is_own=name in own)

    def _destroys(self, name: ObjectName, step: int, calls: Sequence[OperatorCall]) -> bool:
        """Whether the operator itself has deleted an object in this step."""
        deletions = [call for call in calls if call.step == step and call.changed and call.verb.startswith("delete")]
        return any(
            self.pattern(call.object) == name or (not call.name and call.kind == name.kind) for call in deletions
        )


def _states_of(runs: Iterable[TrialRecord], step: int) -> list[StepState]:
    return [state for run in runs if step <= run.last_step and (state := run.states[step])]


def _is_time_within(word: str, periods: Sequence[Sequence[float]]) -> bool:
    time_s = unix_time_s(word)
    return time_s is not None and any(
        began - _CLOCK_MARGIN_S <= time_s <= end + _CLOCK_MARGIN_S for began, end in periods
    )


def _names(run: TrialRecord, last_step: int) -> set[ObjectName]:
    names = {call.object for call in run.calls if call.step <= last_step and call.name}
    for state in filter(None, run.states[: last_step + 1]):
        names |= {*state.created, *(one.id for one in state.objects)}
    return names


def _common_words(names_of_runs: Iterable[set[ObjectName]]) -> set[str]:
    return set.intersection(*({word for one in names for word in _WORDS.findall(one.name)} for names in names_of_runs))


def _differences(
    found: _Grouped, expected: list[_Grouped], earlier: list[_Grouped], direct: set[ObjectName]
) -> Iterator[tuple[ObjectName, Discrepancy]]:
    """Compare the objects of a state. ``earlier`` has the right states after the earlier steps."""
    for name in sorted({*found.fields, *expected[0].fields}):
        fields, right = found.fields.get(name, {}), [one.fields.get(name, {}) for one in expected]
        count, counts = len(fields.get("", ())), {len(one.get("", ())) for one in right}
        if len(counts) > 1:
            continue
        if count not in counts:
            yield name, _of_existence(name, fields, counts.pop(), is_direct=name in direct)
            continue
        wrong = _wrong_originals(name, found, expected, earlier) | _wrong_fields(fields, right)
        for path, (values, wanted) in wrong.items():
            if path != _TERMINATING:  # what looks like a time may be a size
                values = _with_numbers(values, found.originals[name].get(path, []))
                wanted = _with_numbers(wanted, expected[0].originals[name].get(path, []))
            yield name, _of_field(name, path, values, wanted, is_direct=name in direct)


def _of_existence(name: ObjectName, fields: _Fields, right: int, *, is_direct: bool) -> Discrepancy:
    label, count = label_of(name), len(fields.get("", ()))
    if count and right:
        text = f"there are {count} of {label} instead of {right}"
    else:
        text = f"{label} is left over" if count else f"{label} is missing"
    owners = [values for path, values in fields.items() if path.startswith("metadata.ownerReferences.")]
    is_owned = any(sum("a deleted" not in one for one in values) == count for values in owners)
    harm = Harm.MISSING_OBJECT if count < right else Harm.SURPLUS_OBJECT if is_owned else Harm.LEAKED_OBJECT
    return Discrepancy(Rank.OBJECT if is_direct else Rank.SIDE_EFFECT, f"{label} exists", text, harm=harm)


def _of_field(name: ObjectName, path: str, values: list[str], wanted: list[str], *, is_direct: bool) -> Discrepancy:
    label, was, want = label_of(name), _values(values), _values(wanted)
    key = f"{label} {path}"
    if path == _TERMINATING and len(values) < len(wanted):
        return Discrepancy(Rank.OBJECT, key, f"{label} is not being deleted, but should be", harm=Harm.LEAKED_OBJECT)
    if path == _TERMINATING:
        rank, harm = (
            (Rank.LOST_DATA, Harm.LOST_DATA) if name.kind in _DATA_KINDS else (Rank.OBJECT, Harm.MISSING_OBJECT)
        )
        return Discrepancy(rank, key, f"{label} is being deleted, but should stay", harm=harm)
    text = f"{path} of {label} is " + (f"{was} instead of {want}" if was != want else "different")
    is_cause = (is_direct or path.startswith("spec.")) and "<time>" not in was + want
    harm = Harm.WRONG_STATUS if path.startswith("status.") else Harm.WRONG_CONFIGURATION
    return Discrepancy(Rank.FIELD if is_cause else Rank.SIDE_EFFECT, key, text, harm=harm)


def _of_count(name: ObjectName, what: str, count: int, right: int, *, is_own: bool) -> Discrepancy:
    label = label_of(name)
    if count and right:
        text = f"{label} is {what} {_times(count)} instead of {_times(right)}"
    elif count:
        text = f"{label} is {what} {_times(count)}, which never happens without the fault"
    else:
        text = f"{label} is not {what}, which happens {_times(right)} without the fault"
    rank = Rank.SIDE_EFFECT if not is_own else Rank.DELETIONS if what == "deleted" else Rank.CREATIONS
    harm = Harm.REPEATED_WORK if count > right else Harm.SKIPPED_WORK
    if count > right and what == "deleted" and name.kind in _DATA_KINDS:
        rank, harm = Rank.LOST_DATA, Harm.LOST_DATA
    return Discrepancy(rank, f"{label} {what}", text, is_final=count > right, harm=harm)


def _wrong_fields(found: _Fields, expected: list[_Fields]) -> dict[str, tuple[list[str], list[str]]]:
    """Return the values and the right values of each field that differs."""
    wrong, random_keys = {}, _with_random_keys(expected)
    for path in {*found, *expected[0]}:
        values, wanted = found.get(path, []), [one.get(path, []) for one in expected]
        if values in wanted or path.startswith(random_keys):
            continue
        # A status may note when an error occurred, and a condition has a time only if the operator saw it change.
        only_times = path.startswith("status.") and {*values, *wanted[0]} == {'"<time>"'}
        if only_times and (not wanted[0] or "conditions[" in path):
            continue
        # A field with random values must at least exist.
        if all(one == wanted[0] for one in wanted) or (not values and all(wanted)):
            wrong[path] = values, wanted[0]
    return wrong


def _wrong_originals(
    name: ObjectName, found: _Grouped, expected: list[_Grouped], earlier: list[_Grouped]
) -> dict[str, tuple[list[str], list[str]]]:
    """Return the masked values that differ although neither chance nor the clock explains it."""
    wrong = {}
    moments = [moment for one in (found, *expected) for moment in one.period_s]
    for path, values in found.originals.get(name, {}).items():
        wanted = [one.originals[name].get(path, []) for one in expected]
        if values in wanted or not all(wanted):
            continue
        right = _constant(wanted)
        is_outdated = right and any(values == one.originals.get(name, {}).get(path) for one in earlier)
        parts = [times_and_uids(" ".join(one)) for one in (values, *wanted)]
        is_comparable = not is_message(path) and len(set(map(len, parts))) == 1
        if is_outdated or (
            is_comparable
            and any(
                len(set(others)) == 1 and not _may_be_equal(part, others[0], path, max(moments) - min(moments))
                for part, *others in zip(*parts, strict=True)
            )
        ):
            wrong[path] = values, wanted[0]
    return wrong


def _constant(values_of_runs: list[list[str]]) -> list[str]:
    """Return the values if all runs have the same."""
    return values_of_runs[0] if all(one == values_of_runs[0] for one in values_of_runs) else []


def _may_be_equal(part: str, right: str, path: str, elapsed_s: float) -> bool:
    """Whether two parts of values are equal, or differ only as much as the clocks of their runs."""
    time_s, right_s = unix_time_s(part), unix_time_s(right)
    if time_s is None or right_s is None:
        return part == right
    if ":" in part and path.startswith("status."):  # such a date is often zero until an error occurs
        return True
    is_rounded = time_s % 60 == right_s % 60 == 0
    return abs(time_s - right_s) <= elapsed_s + _CLOCK_MARGIN_S + _DAY_S * is_rounded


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


def _with_numbers(values: list[str], originals: list[str]) -> list[str]:
    """Return the originals of masked values for a report, unless they contain dates or uids."""
    parts = times_and_uids(" ".join(originals))
    return originals if parts and not any("-" in part for part in parts) else values


def _values(values: list[str]) -> str:
    return ", ".join(dict.fromkeys(map(shown, values))) or "not set"


def _times(count: int) -> str:
    return {1: "once", 2: "twice"}.get(count, f"{count} times")
