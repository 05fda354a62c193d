"""Checks the runs without faults. Trials are compared with them, so an operator that fails there would pass."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from controlplane.kube.encoding.values import at, items_at
from controlplane.testing.operators.alternatives import is_about
from controlplane.testing.operators.compare import RightOutcome, label_of
from controlplane.testing.operators.fields import IgnoreRules, name_of, shown
from controlplane.testing.operators.records import ComparedObject, ObjectName, OperatorCall, StepState, TrialRecord
from controlplane.testing.operators.scenario import Scenario

__all__ = ["ScenarioHealth", "health_of"]

#: Operators ask once whether an optional API exists, and lose a few conflicts. More repetitions are a problem.
_REPEATS_MIN: Final = 3
_CONFLICTS_MIN: Final = 5
_LOG_ERRORS_MAX: Final = 3
_TEXT_CHARS_MAX: Final = 300
#: The statuses with which the API refuses the content of a write.
_INVALID: Final = (400, 413, 415, 422)
#: A JSON patch whose operation ``test`` fails gets status 422, although it has only lost a conflict.
_FAILED_TEST: Final = re.compile(r"testing value \S* failed")
_FINALIZERS: Final = "metadata.finalizers"
_COLOURS: Final = re.compile(r"\x1b\[[0-9;]*m")
#: The error level of zap, klog, logrus, slog, and the loggers of Python, Java and Rust.
_ERROR_LINE: Final = re.compile(r'\b(ERROR|SEVERE)\b|(?i:level"?[=:] ?"?error)|^E\d{4} ')
_ERROR_VALUE: Final = re.compile(r'\b(?:error|err)"?[=:] ?"((?:[^"\\]|\\.)+)"')
_ORDINARY_ERROR: Final = re.compile(r"the object has been modified|already exists|StorageError: invalid object")
_NUMBERS: Final = re.compile(r"[0-9a-f-]{36}|\d+")
#: A kind that is not served, and a failed reconciliation in controller-runtime, kopf and the Java Operator SDK.
_FATAL_ERROR: Final = re.compile(
    r"no matches for|could not find the requested resource"
    r"|Reconciler error|Handler \S+ failed|Error during event processing"
)
#: The fields of a status, as ``path=value``, that say that the resource does not work.
_FAILED_STATUS: Final = re.compile(
    r'status\.(conditions\[(ready|available|synced|reconciled)]\.status="false"'
    r'|conditions\[(failed|error|degraded|stalled)]\.status="true"'
    r'|(phase|state|status)="(fail|error|invalid|pending|waiting)'
    r'|(error|lastError|failureReason)=")',
    re.IGNORECASE,
)

#: Texts for the user, by keys that are equal in all runs with the same problem.
_Problems = dict[str, str]


class ScenarioHealth(NamedTuple):
    """What the runs of a scenario without faults say about the operator.

    Attributes:
        warnings: the problems that at least two runs have.
        has_worked: the operator has done something for the scenario.
        obstacle: what has probably kept it from working, or an empty text.
        invalid_write: a write that the API refuses as invalid in every run, or an empty text.
    """

    warnings: _Problems
    has_worked: bool
    obstacle: str
    invalid_write: str


def health_of(scenario: Scenario, runs: Sequence[TrialRecord]) -> ScenarioHealth:
    """Check runs without faults.

    A write to an object other than the user's is work. A write to the user's own objects is work too, unless it is only
    a finalizer or the report of a failure, or unless requests or reconciliations keep failing.
    """
    right = RightOutcome(runs)

    def shared(find: Callable[[TrialRecord], Iterator[tuple[str, str]]]) -> _Problems:
        found = [dict(find(run)) for run in runs]
        seen = Counter(key for one in found for key in one)
        return {key: text for one in found for key, text in one.items() if seen[key] >= min(2, len(runs))}

    failing = shared(lambda run: _failing_requests(run, right, first_step=0))
    warnings = failing | shared(lambda run: _waiting_objects(run, right)) | shared(_logged_errors)
    warnings |= shared(lambda run: _idle_steps(scenario, run))
    invalid = min(set.intersection(*(_invalid_writes(scenario, run, right) for run in runs)), default="")
    writes = [call for run in runs for call in _writes(run)]
    if any(not _is_users(scenario, call.object) or call.resource.endswith("/exec") for call in writes):
        return ScenarioHealth(warnings, True, "", invalid)
    obstacles = [] if writes else [*shared(lambda run: _unwatched_objects(scenario, run)).values()]
    obstacles += shared(lambda run: _failing_requests(run, right, first_step=1, with_noise=False)).values()
    # A client that knows that a kind is not served sends no request, and only logs the error.
    obstacles += shared(lambda run: _logged_errors(run, only_fatal=True)).values()
    if not any(_reacts(scenario, run, number) for run in runs for number in range(1, run.last_step + 1)):
        obstacles += shared(lambda run: _logged_errors(run, repeats_min=1)).values()  # kopf retries once a minute
    has_result = any(_has_result(scenario, run) for run in runs)
    if not has_result:
        warnings |= shared(_reported_failures)
    return ScenarioHealth(warnings, has_result and not obstacles, obstacles[0] if obstacles else "", invalid)


def _writes(run: TrialRecord) -> list[OperatorCall]:
    return [call for call in run.calls if call.step and call.changed and not call.is_noise]


def _has_result(scenario: Scenario, run: TrialRecord) -> bool:
    """Whether the operator does more to the user's objects than to set a finalizer or to report a failure."""
    writes = _writes(run)
    if any(not _edits_custom_resource(call) for call in writes):
        return True
    own = {call.object for call in writes}
    edited = {call.object for call in writes if not call.resource.endswith("/status")}
    return any(
        # A check may see work outside the cluster. An edit of an object without a finalizer has changed its spec.
        scenario.checks or _reacts(scenario, run, number) or (one.id in edited and _FINALIZERS not in one.fields)
        for number, state in enumerate(run.states)
        if number and state
        for one in state.objects
        if one.id in own and not _failure(one)
    )


def _edits_custom_resource(write: OperatorCall) -> bool:
    return write.verb in ("patch", "update") and "." in write.group


def _failure(one: ComparedObject) -> str:
    """Return the field in which an object's status reports a failure, or an empty text."""
    paths = (path for path, value in sorted(one.fields.items()) if _FAILED_STATUS.match(f"{path}={value}"))
    return next(paths, "")


def _reported_failures(run: TrialRecord) -> Iterator[tuple[str, str]]:
    own = {call.object for call in _writes(run)}
    for one in (one for state in filter(None, run.states) for one in state.objects):
        if one.id in own and (path := _failure(one)):
            field = f"{path} of {label_of(one.id)}"
            yield field, f"{field} is {shown(one.fields[path])}"


def _is_users(scenario: Scenario, name: ObjectName) -> bool:
    return any(is_about(step, name.kind, name.name) for step in scenario.steps)


def _failing_requests(
    run: TrialRecord, right: RightOutcome, *, first_step: int, with_noise: bool = True
) -> Iterator[tuple[str, str]]:
    """Find the requests that have failed, and have not succeeded later in their step."""
    failures: dict[tuple[int, str], list[OperatorCall]] = defaultdict(list)
    for call in run.calls:
        if call.step < first_step or (call.is_noise and not with_noise):
            continue
        request = call.step, call.target("") if call.kind == "Event" else right.target(call)
        if call.code >= 400 and not _is_ordinary(call, run):
            failures[request].append(call)
        elif 0 < call.code < 400 and (call.changed or not call.is_write):
            failures.pop(request, None)
        elif 0 < call.code < 400:  # a write without effect may be another one than the write that fails
            failures[request] = [one for one in failures[request] if one.code != 409]
    for (_, target), calls in failures.items():
        refused = [one for one in calls if one.code != 409] or calls[_CONFLICTS_MIN - 1 :]
        if refused:
            last = refused[-1]
            text = f"`{target.replace('/', ' ', 1)}` fails with status {last.code} and never succeeds"
            yield f"{target} {last.code}", text + (f": {_short(last.message)}" if last.message else "")
    unserved = [call for call in run.unserved if call.step >= first_step]
    for path, count in Counter(call.name for call in unserved).items():
        call = next(one for one in unserved if one.name == path)
        if call.resource or count >= _REPEATS_MIN:
            text = f"the operator asks for {path}, which the API does not serve"
            advice = "if it is a custom kind, pass its definition with --apply; otherwise Kubernetes has removed it"
            yield f"unserved {call.group} {call.resource or path}", f"{text} ({advice})"


def _invalid_writes(scenario: Scenario, run: TrialRecord, right: RightOutcome) -> set[str]:
    """Find the writes that the API refuses as invalid, unless the operator changes or removes their object later.

    A made-up change does not count, because the new value may be the mistake.
    """
    ignore = IgnoreRules(scenario.ignore)
    refused: dict[tuple[ObjectName, str], str] = {}
    for call in () if scenario.is_guess else run.calls:
        name = right.pattern(call.object)
        if call.changed and call.is_removal:  # the removal of a collection has no name
            refused = {key: text for key, text in refused.items() if name not in (key[0], key[0]._replace(name=""))}
        elif call.changed:
            refused.pop((name, call.resource), None)
        elif _is_invalid(call) and not ignore.has_object(call.object):
            refused[name, call.resource] = f"`{right.target(call).replace('/', ' ', 1)}`"
    return set(refused.values())


def _is_invalid(call: OperatorCall) -> bool:
    """Whether the API has refused the content of a write that the operator needs to succeed."""
    may_fail = call.is_noise or call.is_dry_run or _FAILED_TEST.search(call.message)
    return call.is_write and call.code in _INVALID and not may_fail


def _unwatched_objects(scenario: Scenario, run: TrialRecord) -> Iterator[tuple[str, str]]:
    """Find the user's objects whose kind the operator watches only in other namespaces."""
    for name in {one.id for state in filter(None, run.states) for one in state.objects if _is_users(scenario, one.id)}:
        watches = [call for call in run.calls if call.verb == "watch" and call.kind == name.kind and "." in call.group]
        if (watched := {call.namespace for call in watches}) and watched.isdisjoint(("", name.namespace)):
            text = f"{name.kind}/{name.name} is in namespace {name.namespace}"
            yield text, f"{text}, but the operator watches only {', '.join(sorted(watched))}"


def _is_ordinary(call: OperatorCall, run: TrialRecord) -> bool:
    """Whether an error only says that an object exists, is absent, or that a watch must start again."""
    if call.verb == "create" and "/" not in call.resource:
        return call.code == 409
    if call.code == 404 and call.verb in ("patch", "update"):
        if "/" not in call.resource:
            return call.kind == "Namespace" or not call.message.startswith("namespaces ")
        # If the object has existed all the time, its definition lacks the subresource.
        state = run.states[call.step] if call.step <= run.last_step else None
        return state is None or call.object in state.deleted or all(one.id != call.object for one in state.objects)
    return call.code in (404, 410)


def _waiting_objects(run: TrialRecord, right: RightOutcome) -> Iterator[tuple[str, str]]:
    """Find the pods and claims that are Pending at the end."""
    for one in run.objects:
        if at(one, "status", "phase") != "Pending" or "deletionTimestamp" in one["metadata"]:
            continue
        label = label_of(right.pattern(name_of(one)))
        if one["kind"] == "PersistentVolumeClaim":
            name = at(one, "spec", "storageClassName")
            why = f"its storage class is {name}" if name else "it has no storage class"
            yield label, f"{label} is not bound ({why}); check that the class exists and that a pod uses the claim"
        elif one["kind"] == "Pod":
            statuses = [
                *items_at(one, "status", "initContainerStatuses"),
                *items_at(one, "status", "containerStatuses"),
            ]
            reasons = [at(each, "state", "waiting", "message") for each in statuses]
            reasons += [at(each, "message") for each in items_at(one, "status", "conditions")]
            yield label, ": ".join([f"{label} stays Pending", *[_short(each) for each in reasons if each][:1]])


def _idle_steps(scenario: Scenario, run: TrialRecord) -> Iterator[tuple[str, str]]:
    """Find the steps that change a watched object, and to which the operator does not react."""
    watched = {call.kind for call in run.calls if call.verb in ("watch", "list")}
    for number in range(max(1, scenario.first_new_step), run.last_step + 1):
        step, state = scenario.steps[number - 1], run.states[number]
        names = [one.id for one in state.objects if one.id.kind in watched] if state else []
        is_seen = step.action != "delete" and any(is_about(step, one.kind, one.name) for one in names)
        if is_seen and not _reacts(scenario, run, number):
            text = f"the operator changes nothing after {scenario.describe_step(number)} of scenario {scenario.name}"
            yield text, f"{text}, so its trials test little"


def _reacts(scenario: Scenario, run: TrialRecord, number: int) -> bool:
    """Whether the operator does more in a step than to acknowledge it with a finalizer or the observed generation."""
    step, before, after = scenario.steps[number - 1], run.states[number - 1], run.states[number]
    writes = [call for call in _writes(run) if call.step == number]
    if any(not is_about(step, call.kind, call.name) or not _edits_custom_resource(call) for call in writes):
        return True
    if before is None or after is None:
        return False
    own = {call.object for call in writes}
    applied = {
        f"metadata.{part}.{name}"
        for manifest in step.values.get("manifests", ())
        for part in ("labels", "annotations")
        for name in at(manifest, "metadata", part) or ()
    }
    return any(path not in applied for path, _ in _results(after, own) - _results(before, own))


def _results(state: StepState, names: set[ObjectName]) -> set[tuple[str, str]]:
    """Return the fields of custom resources in which an operator may put its results."""
    return {
        (path, value)
        for one in state.objects
        if one.id in names
        for path, value in (*one.fields.items(), *one.originals)
        if path.startswith(("status.", "metadata.labels", "metadata.annotations"))
        and not path.endswith("observedGeneration")
    }


def _logged_errors(
    run: TrialRecord, repeats_min: int = _REPEATS_MIN, *, only_fatal: bool = False
) -> Iterator[tuple[str, str]]:
    """Find the errors that repeat in the end of the operator's output."""
    texts: dict[str, list[str]] = defaultdict(list)
    for line in _COLOURS.sub("", run.log).splitlines():
        if only_fatal and not _FATAL_ERROR.search(line):
            continue
        if (level := _ERROR_LINE.search(line)) and not _ORDINARY_ERROR.search(line):
            value = _ERROR_VALUE.search(line)
            text = _short(value[1].replace('\\"', '"') if value else line[level.start() :])
            texts[_NUMBERS.sub("#", text)].append(text)
    for key, same in sorted(texts.items(), key=lambda one: -len(one[1]))[:_LOG_ERRORS_MAX]:
        if len(same) >= repeats_min:
            times = f" {len(same)} times" if len(same) > 1 else ""
            yield f"log {key}", f"the operator logs an error{times}: {same[-1]}"


def _short(text: str) -> str:
    text = " ".join(text.split()).rstrip(".")
    return text if len(text) <= _TEXT_CHARS_MAX else f"{text[:_TEXT_CHARS_MAX]}..."
