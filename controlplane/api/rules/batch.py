"""Defaults, validation and warnings of Jobs and CronJobs. ``job_status`` has the rules for the status of a Job.

The pods of a Job have its uid as a label. Unless the Job has ``manualSelector``, the server generates the labels and
the selector when the Job is created.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import pairwise
from typing import Any, Final

from controlplane.api.rules.core.pod import validate_template
from controlplane.api.rules.core.pod_defaults import default_pod_template
from controlplane.api.rules.core.pod_warnings import template_warnings
from controlplane.api.rules.job_status import INDEXED, condition_of
from controlplane.api.rules.workloads import (
    name_warnings,
    validate_not_negative,
    validate_selects_template,
)
from controlplane.kube import cron
from controlplane.kube.encoding.presence import same, set_absent
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.job_indexes import IndexSet, problem_of_indexes
from controlplane.kube.labels import compile_selector
from controlplane.kube.names import check_label_key, check_label_value, check_name_label, check_name_subdomain
from controlplane.kube.objects import containers_of
from controlplane.kube.validation import immutable, validate_label_selector
from controlplane.pb.k8s.batch_v1_pb2 import (
    CronJob,
    Job,
    JobSpec,
    PodFailurePolicyOnExitCodesRequirement,
    PodFailurePolicyRule,
    SuccessPolicyRule,
)
from controlplane.pb.k8s.core_v1_pb2 import PodTemplateSpec

__all__ = [
    "CONTROLLER",
    "CONTROLLER_UID",
    "JOB_NAME",
    "cron_job_warnings",
    "default_cron_job",
    "default_job",
    "job_warnings",
    "prepare_cron_job",
    "prepare_job",
    "validate_cron_job",
    "validate_cron_job_update",
    "validate_generated_selector",
    "validate_job",
    "validate_job_update",
    "validate_new_cron_job",
]

CONTROLLER_UID: Final = "batch.kubernetes.io/controller-uid"
JOB_NAME: Final = "batch.kubernetes.io/job-name"
#: The value of ``spec.managedBy`` for Jobs that this control plane runs.
CONTROLLER: Final = "kubernetes.io/job-controller"
_BACKOFF_LIMIT: Final = 6
#: The default of ``backoffLimit`` for Jobs with ``backoffLimitPerIndex``. In effect, only the limit per index applies.
_NO_BACKOFF_LIMIT: Final = (1 << 31) - 1
#: Limits that keep the indexes in a status short. The lower one applies if a Job has more indexes than the higher one.
_INDEXES_MAX, _INDEXES_OF_LARGE_JOBS_MAX = 100_000, 10_000
_RULES_MAX, _EXIT_CODES_MAX, _CONDITIONS_MAX, _INDEXES_BYTES_MAX, _MANAGER_BYTES_MAX = 20, 255, 20, 65_536, 63
_COUNTS: Final = (
    "parallelism", "completions", "activeDeadlineSeconds", "backoffLimit", "backoffLimitPerIndex", "maxFailedIndexes",
    "ttlSecondsAfterFinished",
)  # fmt: skip
_IMMUTABLE: Final = (
    "podFailurePolicy", "successPolicy", "backoffLimitPerIndex", "selector", "completionMode", "managedBy",
)  # fmt: skip
_URL_PATH: Final = re.compile(r"[A-Za-z0-9/\-._~%!$&'()*+,;=:]+")
#: A Job has at most 63 characters in its name, and a CronJob appends 11 to its own.
_CRON_JOB_NAME_MAX: Final = 52
_ZONE_PART: Final = re.compile(r"(?!-|\.\.?$)[A-Za-z0-9.\-_+]{1,14}")
_JOB_TEMPLATE: Final = "spec.jobTemplate.spec"


# -- Job -------------------------------------------------------------------------------------------------------------


def default_job(job: Job) -> None:
    """Defaults: one pod, a backoff limit of six, and the labels of the pod template."""
    spec = job.spec
    if not spec.HasField("completions") and not spec.HasField("parallelism"):
        spec.completions = 1
    set_absent(spec, parallelism=1, manualSelector=False, completionMode="NonIndexed", suspend=False)
    set_absent(spec, backoffLimit=_NO_BACKOFF_LIMIT if spec.HasField("backoffLimitPerIndex") else _BACKOFF_LIMIT)
    set_absent(spec, podReplacementPolicy="Failed" if spec.HasField("podFailurePolicy") else "TerminatingOrFailed")
    _default_job_spec(spec)
    if not job.metadata.labels:
        job.metadata.labels.update(spec.template.metadata.labels)


def _default_job_spec(spec: JobSpec) -> None:
    """Fill in the defaults that the template of a CronJob gets too."""
    for rule in spec.podFailurePolicy.rules:
        for pattern in rule.onPodConditions:
            pattern.status = pattern.status or "True"
    default_pod_template(spec.template)


def _generated_labels(job: Job) -> dict[str, str]:
    uid, name = job.metadata.uid, job.metadata.name
    return {CONTROLLER_UID: uid, JOB_NAME: name, "controller-uid": uid, "job-name": name}


def prepare_job(job: Job, old: Job | None = None) -> None:
    """Drop fields whose feature gate is off. Add the labels and the selector that identify the pods of a new Job."""
    _drop_disabled(job.spec, old and old.spec)
    if old is not None or job.spec.manualSelector:
        return
    labels = job.spec.template.metadata.labels
    # If the Job has no labels, a name that is no valid label value is an error only in the template.
    inherits_labels = job.metadata.labels == labels and (bool(labels) or not check_label_value(job.metadata.name))
    for key, value in _generated_labels(job).items():
        labels.setdefault(key, value)
    job.spec.selector.matchLabels.setdefault(CONTROLLER_UID, job.metadata.uid)
    if inherits_labels:
        job.metadata.labels.update(labels)


def _drop_disabled(spec: JobSpec, old: JobSpec | None) -> None:
    if old is None or not old.HasField("scheduling"):
        spec.ClearField("scheduling")


def validate_job(job: Job, faults: FieldErrors) -> None:
    spec, name = job.spec, job.metadata.name
    faults.present("spec.selector", spec.HasField("selector"))
    validate_selects_template(spec, faults)
    _validate_job_spec(spec, "spec", faults)
    longest = f"{name}-{spec.completions - 1}"
    if spec.completionMode == INDEXED and spec.completions > 0 and (why := check_name_label(longest)):
        faults.invalid("metadata.name", name, f"the host name of the last pod would be {longest}: {why}")


def validate_generated_selector(job: Job, faults: FieldErrors, *, with_prefixed: bool = True) -> None:
    """Validate that a Job without ``manualSelector`` selects only its own pods."""
    spec, generated = job.spec, _generated_labels(job)
    if spec.manualSelector or not spec.HasField("selector"):
        return
    if not with_prefixed:
        del generated[CONTROLLER_UID], generated[JOB_NAME]
    for key, value in generated.items():
        if (found := spec.template.metadata.labels.get(key)) is None:
            faults.required(f"spec.template.metadata.labels[{key}]", f"must be '{value}'")
        elif found != value:
            faults.invalid(f"spec.template.metadata.labels[{key}]", found, f"must be '{value}'")
    malformed = FieldErrors()
    validate_label_selector(spec.selector, "spec.selector", malformed)
    if not malformed.causes and not compile_selector(spec.selector)(generated):
        faults.invalid("spec.selector", dict(spec.selector.matchLabels), "`selector` not auto-generated")


def _validate_job_spec(spec: JobSpec, path: str, faults: FieldErrors) -> None:
    """Validate the spec of a Job, or of the template of a CronJob."""
    validate_not_negative(spec, path, _COUNTS, faults)
    if spec.HasField("podFailurePolicy"):
        _validate_failure_policy(spec, f"{path}.podFailurePolicy.rules", faults)
    if spec.HasField("maxFailedIndexes") and not spec.HasField("backoffLimitPerIndex"):
        faults.required(f"{path}.backoffLimitPerIndex", "when maxFailedIndexes is specified")
    _validate_template(spec, f"{path}.template", faults)
    _validate_completion_mode(spec, path, faults)
    if spec.HasField("podReplacementPolicy"):
        allowed = ("Failed",) if spec.HasField("podFailurePolicy") else ("Failed", "TerminatingOrFailed")
        faults.one_of(f"{path}.podReplacementPolicy", spec.podReplacementPolicy, allowed)
    if spec.HasField("managedBy"):
        faults.required_name(f"{path}.managedBy", spec.managedBy, _check_manager)
        faults.at_most_bytes(f"{path}.managedBy", spec.managedBy, _MANAGER_BYTES_MAX)


def _check_manager(name: str) -> str | None:
    domain, _, rest = name.partition("/")
    is_valid = not check_name_subdomain(domain) and _URL_PATH.fullmatch(rest)
    return None if is_valid else 'must be a domain-prefixed path (such as "acme.io/foo")'


def _validate_template(spec: JobSpec, path: str, faults: FieldErrors) -> None:
    validate_template(spec.template, path, faults)
    policy, at = spec.template.spec.restartPolicy, f"{path}.spec.restartPolicy"
    if policy in ("", "Always"):  # the default of pods
        faults.required(at, 'valid values: "OnFailure", "Never"')
    elif policy == "OnFailure" and spec.HasField("podFailurePolicy"):
        faults.invalid(at, policy, 'only "Never" is supported when podFailurePolicy is specified')
    else:
        faults.one_of(at, policy, ("OnFailure", "Never"))


def _validate_completion_mode(spec: JobSpec, path: str, faults: FieldErrors) -> None:
    """Validate the mode, and the fields that only an Indexed Job may have."""
    mode = spec.completionMode if spec.HasField("completionMode") else "NonIndexed"
    faults.one_of(f"{path}.completionMode", mode, ("NonIndexed", INDEXED))
    if mode == INDEXED:
        _validate_indexed(spec, path, faults)
        return
    for name in ("successPolicy", *(("backoffLimitPerIndex", "maxFailedIndexes") if mode == "NonIndexed" else ())):
        if spec.HasField(name):
            shown = "(set)" if name == "successPolicy" else getattr(spec, name)
            faults.invalid(f"{path}.{name}", shown, "requires indexed completion mode")


def _validate_indexed(spec: JobSpec, path: str, faults: FieldErrors) -> None:
    has_completions = faults.present(f"{path}.completions", spec.HasField("completions"), "when the Job is Indexed")
    is_large = spec.completions > _INDEXES_MAX and spec.HasField("backoffLimitPerIndex")
    limit = _INDEXES_OF_LARGE_JOBS_MAX if is_large else _INDEXES_MAX
    for name in ("parallelism", "maxFailedIndexes"):
        if getattr(spec, name) > limit:
            faults.invalid(f"{path}.{name}", getattr(spec, name), f"must be less than or equal to {limit}")
    at = f"{path}.maxFailedIndexes"
    if not spec.HasField("maxFailedIndexes"):
        if is_large:
            faults.required(at, f"must be specified when completions is above {_INDEXES_MAX}")
    elif has_completions and spec.maxFailedIndexes > spec.completions:
        faults.invalid(at, spec.maxFailedIndexes, "must be less than or equal to completions")
    if spec.HasField("successPolicy"):
        rules, at = spec.successPolicy.rules, f"{path}.successPolicy.rules"
        faults.present(at, rules, "a successPolicy needs at least one rule")
        faults.at_most_items(at, rules, _RULES_MAX)
        for index, rule in enumerate(rules if has_completions else ()):
            _validate_success_rule(rule, spec.completions, f"{at}[{index}]", faults)


def _validate_success_rule(rule: SuccessPolicyRule, completions: int, path: str, faults: FieldErrors) -> None:
    faults.present(path, rule.ListFields(), "at least one of succeededCount or succeededIndexes must be specified")
    most, what = completions, "the number of completions"
    if rule.HasField("succeededIndexes"):
        text, at = rule.succeededIndexes, f"{path}.succeededIndexes"
        faults.at_most_bytes(at, text, _INDEXES_BYTES_MAX)
        problem = problem_of_indexes(text, completions)
        faults.check(at, text, problem)
        named = 0 if problem else len(IndexSet.parse(text, completions))
        most, what = min(named, completions), "the number of indexes in succeededIndexes"
    if rule.HasField("succeededCount") and not 0 <= rule.succeededCount <= most:
        faults.invalid(f"{path}.succeededCount", rule.succeededCount, f"must be between 0 and {most} ({what})")


def _validate_failure_policy(spec: JobSpec, path: str, faults: FieldErrors) -> None:
    faults.at_most_items(path, spec.podFailurePolicy.rules, _RULES_MAX)
    containers = {container.name for container in containers_of(spec.template.spec)}
    for index, rule in enumerate(spec.podFailurePolicy.rules):
        at = f"{path}[{index}]"
        faults.required_one_of(f"{at}.action", rule.action, ("Count", "FailIndex", "FailJob", "Ignore"))
        if rule.action == "FailIndex" and not spec.HasField("backoffLimitPerIndex"):
            faults.invalid(f"{at}.action", rule.action, "requires the backoffLimitPerIndex to be set")
        if rule.HasField("onExitCodes"):
            _validate_exit_codes(rule.onExitCodes, containers, f"{at}.onExitCodes", faults)
        _validate_condition_patterns(rule, f"{at}.onPodConditions", faults)
        if rule.HasField("onExitCodes") == bool(rule.onPodConditions):
            faults.invalid(at, rule.action, "must have exactly one of onExitCodes and onPodConditions")


def _validate_exit_codes(
    codes: PodFailurePolicyOnExitCodesRequirement, containers: set[str], path: str, faults: FieldErrors
) -> None:
    if codes.HasField("containerName") and codes.containerName not in containers:
        faults.invalid(f"{path}.containerName", codes.containerName, "must be a container of the template")
    faults.required_one_of(f"{path}.operator", codes.operator, ("In", "NotIn"))
    values, at, seen = codes.values[:], f"{path}.values", set[int]()
    if not values:
        faults.invalid(at, values, "at least one value is required")
    faults.at_most_items(at, values, _EXIT_CODES_MAX)
    for index, code in enumerate(values):
        if code == 0 and codes.operator == "In":
            faults.invalid(f"{at}[{index}]", code, "must not be 0 for the In operator")
        faults.unique(f"{at}[{index}]", code, seen)
    if any(before > after for before, after in pairwise(values)):
        faults.invalid(at, values, "must be ordered")


def _validate_condition_patterns(rule: PodFailurePolicyRule, path: str, faults: FieldErrors) -> None:
    faults.at_most_items(path, rule.onPodConditions, _CONDITIONS_MAX)
    for index, pattern in enumerate(rule.onPodConditions):
        faults.check(f"{path}[{index}].type", pattern.type, check_label_key(pattern.type))
        faults.required_one_of(f"{path}[{index}].status", pattern.status, ("False", "True", "Unknown"))


def validate_job_update(new: Job, old: Job, faults: FieldErrors) -> None:
    """The pod template and the fields that identify or count the Job's pods are immutable, with two exceptions. An
    Indexed Job can be scaled, and a queue can change where and how large the pods of a suspended Job are."""
    spec, stored = new.spec, old.spec
    for name in _IMMUTABLE if spec.completionMode == INDEXED else ("completions", *_IMMUTABLE):
        immutable(f"spec.{name}", _optional(spec, name), _optional(stored, name), faults)
    is_scaled = spec.HasField("completions") and spec.completions != _optional(stored, "completions")
    if spec.completionMode == INDEXED and is_scaled and spec.completions != spec.parallelism:
        faults.invalid("spec.completions", spec.completions, "can only be modified in tandem with spec.parallelism")
    has_stopped = not old.status.HasField("startTime") or condition_of(old.status, "Suspended") is not None
    if stored.suspend and has_stopped and not old.status.active:
        immutable("spec.template.spec", _without_placement(spec.template), _without_placement(stored.template), faults)
    else:
        immutable("spec.template", spec.template, stored.template, faults)


def _optional(spec: JobSpec, name: str) -> Any:
    return getattr(spec, name) if spec.HasField(name) else None  # type: ignore[arg-type]


def _without_placement(template: PodTemplateSpec) -> PodTemplateSpec:
    """The spec of a template without its scheduling constraints and the resources of its containers."""
    rest = PodTemplateSpec(spec=template.spec)
    for name in ("nodeSelector", "tolerations", "schedulingGates"):
        rest.spec.ClearField(name)
    rest.spec.affinity.nodeAffinity.Clear()  # afterwards the field is present and empty in every template
    for container in containers_of(rest.spec):
        container.ClearField("resources")
    return rest


def job_warnings(new: Job, old: Job | None) -> Iterator[str]:
    if old is None:
        yield from name_warnings(new.metadata.name)
    if old is None or not same(new.spec, old.spec):
        yield from _job_spec_warnings(new.spec, "spec")


def _job_spec_warnings(spec: JobSpec, path: str) -> Iterator[str]:
    is_large = spec.completions > _INDEXES_MAX and spec.parallelism > _INDEXES_OF_LARGE_JOBS_MAX
    if spec.completionMode == INDEXED and is_large:
        yield f"{path}: with so many completions and parallel pods, the status may grow too large if indexes fail"
    yield from template_warnings(spec.template, f"{path}.template")


# -- CronJob ---------------------------------------------------------------------------------------------------------


def default_cron_job(cron_job: CronJob) -> None:
    """Defaults: Jobs may run concurrently, and the history keeps three successful Jobs and one failed Job."""
    spec = cron_job.spec
    spec.concurrencyPolicy = spec.concurrencyPolicy or "Allow"
    set_absent(spec, suspend=False, successfulJobsHistoryLimit=3, failedJobsHistoryLimit=1)
    _default_job_spec(spec.jobTemplate.spec)


def prepare_cron_job(cron_job: CronJob, old: CronJob | None = None) -> None:
    """Drop fields whose feature gate is off."""
    _drop_disabled(cron_job.spec.jobTemplate.spec, old and old.spec.jobTemplate.spec)


def validate_cron_job(cron_job: CronJob, faults: FieldErrors) -> None:
    spec, template = cron_job.spec, cron_job.spec.jobTemplate.spec
    faults.required_name("spec.schedule", spec.schedule, _check_schedule)
    if spec.HasField("timeZone"):
        faults.check("spec.timeZone", spec.timeZone, _check_time_zone(spec.timeZone))
    counts = ("startingDeadlineSeconds", "successfulJobsHistoryLimit", "failedJobsHistoryLimit")
    validate_not_negative(spec, "spec", counts, faults)
    faults.one_of("spec.concurrencyPolicy", spec.concurrencyPolicy, ("Allow", "Forbid", "Replace"))
    _validate_job_spec(template, _JOB_TEMPLATE, faults)
    if template.HasField("selector"):
        faults.invalid(f"{_JOB_TEMPLATE}.selector", "(set)", "`selector` will be auto-generated")
    if template.manualSelector:
        faults.unsupported(f"{_JOB_TEMPLATE}.manualSelector", "true", ("nil", "false"))


def _check_schedule(schedule: str) -> str | None:
    try:
        cron.parse(schedule)
    except cron.ScheduleError as error:
        return str(error)
    return None


def _check_time_zone(name: str) -> str | None:
    if not all(map(_ZONE_PART.fullmatch, name.split("/"))):
        return "unknown time zone: use a name such as Europe/Berlin"
    try:
        cron.zone(name)
    except cron.ScheduleError as error:
        return str(error)
    return None


def validate_new_cron_job(cron_job: CronJob, faults: FieldErrors) -> None:
    if len(name := cron_job.metadata.name) > _CRON_JOB_NAME_MAX:
        faults.invalid("metadata.name", name, f"must be no more than {_CRON_JOB_NAME_MAX} characters")
    validate_cron_job_update(cron_job, CronJob(), faults)


def validate_cron_job_update(new: CronJob, old: CronJob, faults: FieldErrors) -> None:
    """A schedule may name a time zone only if it always did, and the field ``timeZone`` does not."""
    if "TZ" in new.spec.schedule and ("TZ" not in old.spec.schedule or new.spec.HasField("timeZone")):
        why = "cannot use TZ or CRON_TZ in schedule, use timeZone field instead"
        faults.invalid("spec.schedule", new.spec.schedule, why)


def cron_job_warnings(new: CronJob, old: CronJob | None) -> Iterator[str]:
    if old is None:
        yield from name_warnings(new.metadata.name)
    if old is None or not same(new.spec, old.spec):
        yield from _job_spec_warnings(new.spec.jobTemplate.spec, _JOB_TEMPLATE)
    if "TZ" in new.spec.schedule:
        yield "cannot use TZ or CRON_TZ in spec.schedule, use timeZone instead"
