"""Defaults and validation of Jobs and CronJobs."""

from __future__ import annotations

from typing import Final

from controlplane.api.rules.core.pod import validate_pod_template
from controlplane.api.rules.core.pod_defaults import default_pod_spec
from controlplane.api.rules.core.pod_served import is_made_by_controller
from controlplane.api.rules.meta import validate_label_selector, validate_meta
from controlplane.kube import cron
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.job_indexes import problem_of_indexes, read_indexes
from controlplane.kube.labels import selector_matches_labels
from controlplane.kube.names import check_label_key, check_name_label, check_name_subdomain
from controlplane.pb.k8s.batch_v1_pb2 import (
    CronJob,
    Job,
    JobSpec,
    PodFailurePolicyOnExitCodesRequirement,
    SuccessPolicyRule,
)
from controlplane.pb.k8s.core_v1_pb2 import PodTemplateSpec

__all__ = [
    "CONTROLLER",
    "CONTROLLER_UID",
    "INDEXED",
    "INDEXES_MAX",
    "JOB_NAME",
    "default_cron_job",
    "default_job",
    "validate_cron_job",
    "validate_cron_job_update",
    "validate_job",
    "validate_job_spec",
    "validate_job_update",
]


INDEXED: Final = "Indexed"
CONTROLLER_UID: Final = "batch.kubernetes.io/controller-uid"
JOB_NAME: Final = "batch.kubernetes.io/job-name"
#: The value of ``spec.managedBy`` for Jobs that this control plane runs.
CONTROLLER: Final = "kubernetes.io/job-controller"
_BACKOFF_LIMIT: Final = 6
#: The default of ``backoffLimit`` for Jobs with ``backoffLimitPerIndex``. In effect, only the limit per index applies.
_NO_BACKOFF_LIMIT: Final = (1 << 31) - 1
#: Maximum number of completions of an Indexed Job.
INDEXES_MAX: Final = 100_000
_RULES_MAX, _EXIT_CODES_MAX, _CONDITIONS_MAX, _INDEXES_TEXT_MAX = 20, 255, 20, 65_536
_POLICIES: Final = ("OnFailure", "Never")
_COUNTS: Final = (
    "parallelism", "completions", "activeDeadlineSeconds", "backoffLimit", "ttlSecondsAfterFinished",
    "backoffLimitPerIndex", "maxFailedIndexes",
)  # fmt: skip
_OF_INDEXES: Final = ("backoffLimitPerIndex", "maxFailedIndexes", "successPolicy")
#: Policies for failed pods. They cannot be combined with restartPolicy OnFailure, which restarts containers so that
#: pods do not fail.
_OF_FAILED_PODS: Final = ("podFailurePolicy", "backoffLimitPerIndex")


def default_job(job: Job) -> None:
    """Defaults: one pod, a backoff limit of six, and the labels and selector that identify the Job's pods."""
    spec = job.spec
    if not spec.HasField("completions") and not spec.HasField("parallelism"):
        spec.completions = 1
    if not spec.HasField("parallelism"):
        spec.parallelism = 1
    if not spec.HasField("backoffLimit"):
        spec.backoffLimit = _NO_BACKOFF_LIMIT if spec.HasField("backoffLimitPerIndex") else _BACKOFF_LIMIT
    spec.completionMode = spec.completionMode or "NonIndexed"
    for name in ("manualSelector", "suspend"):
        if not spec.HasField(name):
            setattr(spec, name, False)
    if not spec.podReplacementPolicy:
        spec.podReplacementPolicy = "Failed" if spec.HasField("podFailurePolicy") else "TerminatingOrFailed"
    for rule in spec.podFailurePolicy.rules:
        for pattern in rule.onPodConditions:
            pattern.status = pattern.status or "True"
    default_pod_spec(spec.template.spec)
    uid = job.metadata.uid
    if not spec.manualSelector and uid:
        labels = spec.template.metadata.labels
        for prefix in ("batch.kubernetes.io/", ""):
            labels.setdefault(f"{prefix}controller-uid", uid)
            labels.setdefault(f"{prefix}job-name", job.metadata.name)
        if not spec.HasField("selector"):
            spec.selector.matchLabels[CONTROLLER_UID] = uid
    if not job.metadata.labels:
        job.metadata.labels.update(spec.template.metadata.labels)


def validate_job(job: Job, faults: FieldErrors) -> None:
    spec, name = job.spec, job.metadata.name
    faults.check("metadata.name", name, check_name_subdomain(name))
    if not spec.HasField("selector"):
        faults.required("spec.selector")
    else:
        validate_label_selector(spec.selector, "spec.selector", faults)
        if not selector_matches_labels(spec.selector, spec.template.metadata.labels):
            faults.invalid(
                "spec.template.metadata.labels",
                dict(spec.template.metadata.labels),
                "`selector` does not match template `labels`",
            )
    if not spec.manualSelector and job.metadata.uid:
        wanted = {CONTROLLER_UID: job.metadata.uid}
        if dict(spec.selector.matchLabels) != wanted or spec.selector.matchExpressions:
            faults.invalid("spec.selector", dict(spec.selector.matchLabels), "`selector` not auto-generated")
    validate_job_spec(spec, "spec", faults, served=not is_made_by_controller(job.metadata))
    longest = f"{name}-{max(0, spec.completions - 1)}"
    if spec.completionMode == INDEXED and (why := check_name_label(longest)):
        faults.invalid("metadata.name", name, f"{longest} is the host name of a pod then: {why}")


def validate_job_spec(spec: JobSpec, path: str, faults: FieldErrors, *, served: bool = True) -> None:
    """Validate the spec of a Job, or the Job template of a CronJob. With ``served``, unsupported fields are refused
    too."""
    for field in _COUNTS:
        faults.at_least(f"{path}.{field}", getattr(spec, field), 0)
    if spec.completionMode:
        faults.one_of(f"{path}.completionMode", spec.completionMode, ("NonIndexed", INDEXED))
    if spec.completionMode == INDEXED:
        if not spec.HasField("completions"):
            faults.required(f"{path}.completions", f"when completion mode is {INDEXED}")
        for field in ("parallelism", "completions"):
            if getattr(spec, field) > INDEXES_MAX:
                limit = f"must be less than or equal to {INDEXES_MAX} when completion mode is {INDEXED}"
                faults.invalid(f"{path}.{field}", getattr(spec, field), limit)
    if spec.podReplacementPolicy:
        allowed = ("Failed",) if spec.HasField("podFailurePolicy") else ("Failed", "TerminatingOrFailed")
        faults.one_of(f"{path}.podReplacementPolicy", spec.podReplacementPolicy, allowed)
    _validate_index_rules(spec, path, faults)
    if spec.HasField("podFailurePolicy"):
        _validate_failure_policy(spec, f"{path}.podFailurePolicy", faults)
    validate_meta(spec.template.metadata, faults, f"{path}.template.metadata")
    at = f"{path}.template.spec"
    if spec.template.spec.restartPolicy not in _POLICIES:
        faults.required(f"{at}.restartPolicy", 'valid values: "OnFailure", "Never"')
    for policy in _OF_FAILED_PODS:
        if spec.HasField(policy) and spec.template.spec.restartPolicy == "OnFailure":
            faults.invalid(f"{at}.restartPolicy", "OnFailure", f'only "Never" is supported when {policy} is specified')
    validate_pod_template(spec.template.spec, at, faults, served=served, replicas=False)


def _validate_index_rules(spec: JobSpec, path: str, faults: FieldErrors) -> None:
    """Validate the fields that only an Indexed Job may have."""
    if spec.HasField("maxFailedIndexes") and not spec.HasField("backoffLimitPerIndex"):
        faults.required(f"{path}.backoffLimitPerIndex", "when maxFailedIndexes is specified")
    if spec.completionMode != INDEXED:
        for field in _OF_INDEXES:
            if spec.HasField(field):
                faults.invalid(f"{path}.{field}", _shown(spec, field), "requires indexed completion mode")
        return
    if spec.HasField("completions") and spec.maxFailedIndexes > spec.completions:
        faults.invalid(f"{path}.maxFailedIndexes", spec.maxFailedIndexes, "must be less than or equal to completions")
    if not spec.HasField("successPolicy"):
        return
    rules, at = spec.successPolicy.rules, f"{path}.successPolicy.rules"
    if not rules:
        faults.required(at, "at least one rules must be specified when the successPolicy is specified")
    if len(rules) > _RULES_MAX:
        faults.invalid(at, f"{len(rules)} rules", f"must have at most {_RULES_MAX} items")
        return
    size = sum(len(rule.succeededIndexes) for rule in rules)
    if size > _INDEXES_TEXT_MAX:
        said = f"may have at most {_INDEXES_TEXT_MAX} bytes of succeededIndexes in all"
        faults.invalid(at, f"{size} bytes", said)
        return
    for index, rule in enumerate(rules):
        _validate_success_rule(rule, spec.completions, f"{at}[{index}]", faults)


def _shown(spec: JobSpec, field: str) -> object:
    return "(set)" if field == "successPolicy" else getattr(spec, field)


def _validate_success_rule(rule: SuccessPolicyRule, completions: int, path: str, faults: FieldErrors) -> None:
    counted, named = rule.HasField("succeededCount"), rule.HasField("succeededIndexes")
    if not counted and not named:
        faults.required(path, "at least one of succeededCount or succeededIndexes must be specified")
    text, at = rule.succeededIndexes, f"{path}.succeededIndexes"
    problem = problem_of_indexes(text, min(completions, INDEXES_MAX))
    if problem:
        faults.invalid(at, text, f"error parsing succeededIndexes: {problem}")
    at = f"{path}.succeededCount"
    faults.at_least(at, rule.succeededCount, 0)
    limits = [(completions, "the number of specified completions")]
    if named and not problem:
        total = len(read_indexes(text, min(completions, INDEXES_MAX)))
        limits.append((total, "the number of indexes in the specified succeededIndexes field"))
    for limit, what in limits:
        if rule.succeededCount > limit:
            faults.invalid(at, rule.succeededCount, f"must be less than or equal to {limit} ({what})")


def _validate_failure_policy(spec: JobSpec, path: str, faults: FieldErrors) -> None:
    template, rules = spec.template.spec, spec.podFailurePolicy.rules
    if len(rules) > _RULES_MAX:
        faults.invalid(f"{path}.rules", f"{len(rules)} rules", f"must have at most {_RULES_MAX} items")
        return
    names = {container.name for container in (*template.initContainers, *template.containers)}
    for index, rule in enumerate(rules):
        at = f"{path}.rules[{index}]"
        faults.one_of(f"{at}.action", rule.action, ("Count", "FailIndex", "FailJob", "Ignore"))
        if rule.action == "FailIndex" and not spec.HasField("backoffLimitPerIndex"):
            faults.invalid(f"{at}.action", rule.action, "requires the backoffLimitPerIndex to be set")
        if rule.HasField("onExitCodes") == bool(rule.onPodConditions):
            both = "specifying both OnExitCodes and OnPodConditions is not supported"
            neither = "specifying one of OnExitCodes and OnPodConditions is required"
            faults.invalid(at, "", both if rule.onPodConditions else neither)
        if rule.HasField("onExitCodes"):
            _validate_exit_codes(rule.onExitCodes, names, f"{at}.onExitCodes", faults)
        if len(rule.onPodConditions) > _CONDITIONS_MAX:
            said = f"{len(rule.onPodConditions)} conditions"
            faults.invalid(f"{at}.onPodConditions", said, f"must have at most {_CONDITIONS_MAX} items")
            continue
        for number, pattern in enumerate(rule.onPodConditions):
            where = f"{at}.onPodConditions[{number}]"
            faults.check(f"{where}.type", pattern.type, check_label_key(pattern.type))
            faults.one_of(f"{where}.status", pattern.status or "True", ("False", "True", "Unknown"))


def _validate_exit_codes(
    codes: PodFailurePolicyOnExitCodesRequirement, names: set[str], path: str, faults: FieldErrors
) -> None:
    faults.one_of(f"{path}.operator", codes.operator, ("In", "NotIn"))
    if not 1 <= len(codes.values) <= _EXIT_CODES_MAX:
        faults.invalid(f"{path}.values", len(codes.values), f"must have 1 to {_EXIT_CODES_MAX} items")
    if codes.operator == "In" and 0 in codes.values:
        faults.invalid(f"{path}.values", 0, "must not be 0 for the In operator")
    if codes.containerName and codes.containerName not in names:
        faults.invalid(f"{path}.containerName", codes.containerName, "must be a container of the template")


def validate_job_update(new: Job, old: Job, faults: FieldErrors) -> None:
    """The pod template and the fields that identify the Job's pods are immutable. ``old`` must have its defaults."""
    for field in ("selector", "completionMode", "podFailurePolicy", "managedBy", "successPolicy"):
        if getattr(new.spec, field) != getattr(old.spec, field):
            faults.invalid(f"spec.{field}", "(changed)", "field is immutable")
    limits = [(spec.HasField("backoffLimitPerIndex"), spec.backoffLimitPerIndex) for spec in (new.spec, old.spec)]
    if limits[0] != limits[1]:
        faults.invalid("spec.backoffLimitPerIndex", "(changed)", "field is immutable")
    # While a suspended Job has no active pods, the template's scheduling constraints, resources, labels and annotations
    # may change. The controller removes the start time when it suspends a Job.
    wanted, stored = PodTemplateSpec(), PodTemplateSpec()
    wanted.CopyFrom(new.spec.template)
    stored.CopyFrom(old.spec.template)
    if old.spec.suspend and not old.status.HasField("startTime") and not old.status.active:
        for template in (wanted, stored):
            template.metadata.ClearField("labels")
            template.metadata.ClearField("annotations")
            template.spec.ClearField("nodeSelector")
            template.spec.ClearField("tolerations")
            template.spec.ClearField("schedulingGates")
            template.spec.affinity.nodeAffinity.Clear()  # afterwards the field is present and empty in both templates
            for container in (*template.spec.initContainers, *template.spec.containers):
                container.ClearField("resources")
    if wanted != stored:
        faults.invalid("spec.template", "(changed)", "field is immutable")
    if (new.spec.HasField("completions"), new.spec.completions) != (
        old.spec.HasField("completions"),
        old.spec.completions,
    ):
        elastic = new.spec.completionMode == INDEXED and new.spec.completions == new.spec.parallelism
        if not elastic:
            why = "field is immutable, but for Indexed Jobs whose parallelism changes to the same number"
            faults.invalid("spec.completions", new.spec.completions, why)


#: A Job of the CronJob is named ``NAME-MINUTES``, and the names of its pods are even longer.
_CRON_JOB_NAME_MAX: Final = 52


def default_cron_job(cron_job: CronJob) -> None:
    """Defaults: Jobs may run concurrently, and the history keeps three successful Jobs and one failed Job."""
    spec = cron_job.spec
    spec.concurrencyPolicy = spec.concurrencyPolicy or "Allow"
    if not spec.HasField("suspend"):
        spec.suspend = False
    if not spec.HasField("successfulJobsHistoryLimit"):
        spec.successfulJobsHistoryLimit = 3
    if not spec.HasField("failedJobsHistoryLimit"):
        spec.failedJobsHistoryLimit = 1
    default_pod_spec(spec.jobTemplate.spec.template.spec)


def validate_cron_job(cron_job: CronJob, faults: FieldErrors) -> None:
    spec, name = cron_job.spec, cron_job.metadata.name
    faults.check("metadata.name", name, check_name_subdomain(name))
    if len(name) > _CRON_JOB_NAME_MAX:
        faults.invalid("metadata.name", name, f"must be no more than {_CRON_JOB_NAME_MAX} characters")
    if not spec.schedule:
        faults.required("spec.schedule")
    else:
        _check_schedule(spec.schedule, "", "spec.schedule", faults)
    if spec.HasField("timeZone"):
        _check_schedule("@daily", spec.timeZone or "(empty)", "spec.timeZone", faults)
    faults.one_of("spec.concurrencyPolicy", spec.concurrencyPolicy, ("Allow", "Forbid", "Replace"))
    for field in ("startingDeadlineSeconds", "successfulJobsHistoryLimit", "failedJobsHistoryLimit"):
        faults.at_least(f"spec.{field}", getattr(spec, field), 0)
    template = spec.jobTemplate
    validate_meta(template.metadata, faults, "spec.jobTemplate.metadata")
    if template.spec.HasField("selector"):
        faults.forbidden("spec.jobTemplate.spec.selector", "`selector` will be auto-generated")
    if template.spec.manualSelector:
        faults.unsupported("spec.jobTemplate.spec.manualSelector", "true", ("false",))
    validate_job_spec(template.spec, "spec.jobTemplate.spec", faults)


def _check_schedule(schedule: str, time_zone: str, path: str, faults: FieldErrors) -> None:
    try:
        cron.parse(schedule, time_zone)
    except cron.ScheduleError as error:
        faults.invalid(path, time_zone or schedule, str(error))


def validate_cron_job_update(new: CronJob, old: CronJob, faults: FieldErrors) -> None:
    """All fields may change. Changes apply to future Jobs only."""
