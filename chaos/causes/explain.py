"""Turns the report of an application's run into its result: the numbers and the causes of each trial."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from chaos.causes.advice import LOSES_DATA, advised, split_evidence
from chaos.causes.cause import TrialCause, short
from chaos.causes.data import data_causes, lost_all_pods, unread_data
from chaos.causes.dependencies import dependencies_in, dependency_causes
from chaos.causes.placement import budget_causes, pending_causes
from chaos.causes.requests import commonest_error, is_dispensable, probe_kills, request_causes
from chaos.causes.scene import SECOND, Scene
from chaos.causes.timers import kubernetes_notes
from chaos.history import History, Op
from chaos.judge.availability import Timeline
from chaos.judge.control import against_control, background_errors
from chaos.judge.dependencies import Dependency
from chaos.judge.findings import Finding, Verdict
from chaos.judge.objects import Objects, RecordedWorkload
from chaos.judge.urls import URL_PARTS, UrlResult, shown_url, url_results
from chaos.judge.verdict import Report, TrialReport

__all__ = ["AppResult", "AppTrial", "explain", "is_app_run"]

#: The text with which the deviation of a failed check begins.
_CHECK: Final = "the check "
_LOOK_AT_DATA: Final = "at where the application keeps the data that the check reads, and at the logs in report.html"
#: A kill or an unplug loses the requests in progress, and those of the next moments, whatever the manifests say.
_UNAVOIDABLE_NS: Final = 2 * SECOND


@dataclass(frozen=True, slots=True)
class AppTrial:
    """One fault and its effect.

    Attributes:
        downtime_s: that of the worst URL. It is 0 for a restore, which deletes the application on purpose.
        requests, failed: those of all URLs.
        doubt: why the trial is INCONCLUSIVE.
        hit: the workloads of the application whose pods the fault hit.
        is_checked, failed_check: the user's check followed the fault, and it failed.
        is_idle: no request depends on the pods that the fault hit.
    """

    fault: str
    subject: str
    verdict: Verdict
    downtime_s: float
    requests: int
    failed: int
    duration_s: float
    causes: Sequence[TrialCause] = ()
    doubt: str = ""
    hit: Sequence[str] = ()
    is_checked: bool = False
    failed_check: bool = False
    is_idle: bool = False

    @property
    def hit_no_pod(self) -> bool:
        """Whether the trial passed without touching the application, and so shows nothing."""
        return self.verdict is Verdict.PASS and not self.hit

    @property
    def result(self) -> str:
        """The verdict, or the reason why a trial that passed does not count as survived."""
        is_void = self.verdict is Verdict.PASS and self.is_idle
        return "no pod hit" if self.hit_no_pod else "idle pod" if is_void else self.verdict.value


@dataclass(frozen=True, slots=True)
class JudgedUrl:
    """The requests to one URL during all trials but restores. ``downtime_s`` is that of its worst trial."""

    url: str
    requests: int
    failed: int
    downtime_s: float


@dataclass(frozen=True, slots=True)
class AppResult:
    """The result of an application's run. ``problems`` are the findings about the whole history that did not pass, and
    ``kubernetes`` the differences to Kubernetes. ``warnings`` name data that several pods may split or damage,
    and requests that fail without a fault. ``untested`` names the Services and the data about which the trials say
    nothing."""

    verdict: Verdict
    trials: Sequence[AppTrial]
    left_out: Sequence[str] = ()
    kubernetes: Sequence[str] = ()
    problems: Sequence[str] = ()
    urls: Sequence[JudgedUrl] = ()
    warnings: Sequence[str] = ()
    dependencies: Sequence[Dependency] = ()
    untested: Sequence[str] = ()


def is_app_run(history: History) -> bool:
    """Report whether ``qd chaos app`` recorded the history."""
    return any(mark.name == "begin" and isinstance(mark.detail.get("app"), Mapping) for mark in history.marks)


def explain(report: Report, history: History) -> AppResult:
    """Explain each trial of a report. Raises ConfigError if the history is damaged."""
    objects = Objects(history.objects)
    timeline = Timeline(op for op in against_control(history) if op.part in URL_PARTS)
    idle, set_aside = set(_listed(history, "idle", "workloads")), _listed(history, "attributed", "set_aside")
    played = [
        (trial, _scene(trial, history, timeline.touching(trial.window), objects))
        for index, trial in enumerate(sorted(report.trials, key=lambda one: one.window.begin_ns))
        if str(index) not in set_aside
    ]
    scenes = [scene for _, scene in played if scene.mark("fault")]
    cleared = _cleared(scenes)
    trials = []
    by_url: dict[str, list[UrlResult]] = {}
    for trial, scene in played:
        results = url_results(timeline.touching(trial.window), trial.window).values()
        is_judged = scene.fault != "restore"
        for result in results:
            by_url.setdefault(result.url, []).extend([result] * is_judged)
        doubts = [_said(finding) for finding in trial.findings if finding.verdict is Verdict.INCONCLUSIVE]
        trials.append(
            AppTrial(
                scene.fault, scene.subject, trial.verdict,
                downtime_s=max((result.downtime_s for result in results if is_judged), default=0.0),
                requests=sum(result.requests for result in results),
                failed=sum(result.failed for result in results),
                duration_s=trial.duration_s,
                causes=_causes(trial, scene, cleared) if trial.verdict is Verdict.FAIL else (),
                doubt=doubts[0] if doubts and trial.verdict is Verdict.INCONCLUSIVE else "",
                hit=[name for name, one in scene.workloads().items() if not (one.is_prerequisite or "/job/" in name)]
                + [one.caller for one in dependencies_in(scene.marks) if one.hit],
                is_checked=scene.is_checked,
                failed_check=any(str(mark.detail.get("text")).startswith(_CHECK) for mark in scene.marks),
                is_idle=bool(scene.workloads()) and scene.workloads().keys() <= idle,
            )
        )  # fmt: skip
    left_out = _listed(history, "left-out", "items")
    left_out += [str(mark.detail.get("text", "")) for mark in history.marks if mark.name == "clients-left-out"]
    problems = [_said(finding) for finding in report.findings if finding.verdict is not Verdict.PASS]
    if any(mark.name == "left-out" and mark.detail.get("incomplete") for mark in history.marks):
        problems = [one for one in problems if not one.startswith("the run was cut short")]  # left_out says why
    urls = [
        JudgedUrl(
            shown_url(url), sum(one.requests for one in own), sum(one.failed for one in own),
            max((one.downtime_s for one in own), default=0.0),
        )
        for url, own in by_url.items()
    ]  # fmt: skip
    first_ns = scenes[0].fault_ns if scenes else 0
    names = sorted({pod.last.workload for pod in objects.pods})
    workloads = {name: facts for name in names if (facts := objects.workload(name, first_ns))}
    warnings = [*_listed(history, "attributed", "notes"), *_background_warnings(history), *_warnings(workloads, scenes)]
    untested = _listed(history, "left-out", "untested")
    untested += unread_data(scenes, workloads, _listed(history, "idle", "unreached"))
    return AppResult(
        report.verdict, _with_advice(trials, workloads, cleared), left_out, kubernetes_notes(scenes), problems, urls,
        warnings, dependencies_in(history.marks), untested,
    )  # fmt: skip


def _listed(history: History, name: str, key: str) -> list[str]:
    """Return the items of a list in the marks of this name."""
    return [str(item) for mark in history.marks if mark.name == name for item in mark.detail.get(key) or ()]


def _with_advice(
    trials: Sequence[AppTrial], workloads: Mapping[str, RecordedWorkload], cleared: _Cleared
) -> list[AppTrial]:
    """Let the evidence of all trials shape each change. If a failed check has no known cause, every workload that its
    fault hit may have kept the data."""
    lost = {cause.subject for trial in trials for cause in trial.causes if cause.id in LOSES_DATA}
    unexplained = [trial for trial in trials if trial.failed_check and not all(one.subject for one in trial.causes)]
    lost |= {name for trial in unexplained for name in trial.hit if name not in cleared.stateless}

    def safe(cause: TrialCause) -> TrialCause:
        facts = workloads.get(cause.subject)
        return advised(cause, facts, lost_data=cause.subject in lost) if facts else cause

    return [replace(trial, causes=tuple(map(safe, trial.causes))) for trial in trials]


def _background_warnings(history: History) -> list[str]:
    return [
        f"Without a fault, {len(one.failures)} of {one.requests} requests to {shown_url(one.failures[0].key)} failed "
        f"({commonest_error(one.failures)}). No fault is blamed for such failures at this rate."
        for one in background_errors(history)
    ]


def _warnings(workloads: Mapping[str, RecordedWorkload], scenes: Sequence[Scene]) -> list[str]:
    is_checked = any(scene.is_checked for scene in scenes)
    finds = "Your --check finds that if it reads this data." if is_checked else "Only --check can find that."
    warnings = [
        f"{short(name)} has {facts.replicas} pods, and {why}. Unless they replicate, each has other data, or they "
        f"damage a shared volume. {finds}"
        for name, facts in workloads.items()
        if (why := split_evidence(name, facts))
    ]
    if late := [f"{scene.fault} {short(scene.subject)}" for scene in scenes if scene.mark("check-passed-late")]:
        warnings.append(
            f"The check failed while all pods were Ready, and passed later, after: {', '.join(late)}. Meanwhile "
            "clients may have got missing or old data. A readiness probe should fail until its pod has the data."
        )
    return warnings


@dataclass(frozen=True, slots=True)
class _Cleared:
    """The workloads for which some trial rules out a kind of cause.

    Attributes:
        dispensable: no request failed while the workload had no Ready pod.
        graceful: no request failed when its pods ended.
        stateless: the check passed after it had lost all its pods.
    """

    dispensable: Collection[str]
    graceful: Collection[str]
    stateless: Collection[str]


def _cleared(scenes: Sequence[Scene]) -> _Cleared:
    hit = [(scene, name) for scene in scenes if scene.mark("recovered") for name in scene.workloads()]
    return _Cleared(
        {name for scene, name in hit if is_dispensable(scene, name)},
        {name for scene, name in hit if not scene.failures and scene.ends(name)},
        {name for scene, name in hit if scene.has_passed_check and lost_all_pods(scene, name)},
    )


def _scene(trial: TrialReport, history: History, ops: Sequence[Op], objects: Objects) -> Scene:
    marks = [mark for mark in history.marks if (mark.act, mark.n) == (trial.experiment, trial.n)]
    app = next(mark.detail.get("app") for mark in marks if mark.name == "begin")
    app = app if isinstance(app, Mapping) else {}
    since_ns = next((mark.at_ns for mark in marks if mark.name == "fault"), trial.window.end_ns)
    failures = [
        op
        for op in ops
        if op.outcome == "fail" and trial.window.holds(op.call_ns) and since_ns <= op.return_ns <= trial.window.end_ns
    ]
    failures.sort(key=lambda op: op.call_ns)
    return Scene(
        str(app.get("fault", trial.experiment)), str(app.get("subject", "")), trial.window, marks, failures, objects
    )


def _causes(trial: TrialReport, scene: Scene, cleared: _Cleared) -> list[TrialCause]:
    """Return the causes of a failed trial. There is at least one."""
    broken = [finding for finding in trial.findings if finding.verdict is Verdict.FAIL]
    deviations = [mark for mark in scene.marks if mark.name == "deviated"]
    texts = [str(mark.detail.get("text", "")) for mark in deviations]
    causes = [*dependency_causes(scene), *budget_causes(scene), *pending_causes(scene, scene.healed_ns, is_stuck=False)]
    if deviations and scene.fault == "rollout":
        causes += pending_causes(scene, deviations[0].at_ns, is_stuck=True)
    if deviations:
        causes += probe_kills(scene)
    unknown = []
    if scene.failures and any("URL" in finding.rule for finding in broken):
        found, unexplained = request_causes(scene, cleared.dispensable, cleared.graceful)
        causes = [*found, *causes]
        if found and scene.fault in ("kill", "unplug"):
            unexplained = [op for op in unexplained if op.call_ns > scene.fault_ns + _UNAVOIDABLE_NS]
        if unexplained:
            url = shown_url(unexplained[0].key)
            unknown.append(
                f"{len(unexplained)} requests failed, first to {url}; mostly: {commonest_error(unexplained)}"
            )
    for said in (text for text in texts if text.startswith(_CHECK)):
        causes += data_causes(scene, said, cleared.stateless) or [TrialCause("unknown", "", said, _LOOK_AT_DATA)]
    if not causes and not unknown:
        unknown = texts[:1] or [_said(broken[0])]
    causes += [TrialCause("unknown", "", seen, _where_to_look(scene)) for seen in unknown[:1]]
    distinct: dict[tuple[str, str], TrialCause] = {}
    for cause in causes:
        distinct.setdefault(cause.key, cause)
    return list(distinct.values())


def _where_to_look(scene: Scene) -> str:
    for name in scene.workloads():
        for pod, _, _, new in scene.changes(name):
            if new.waiting not in ("", "ContainerCreating", "PodInitializing") and pod.last.waiting == new.waiting:
                return f"at the pod {pod.name}, which is in {new.waiting} (exit code {new.exit_code})"
    for name in sorted({pod.last.workload for pod in scene.objects.pods} - {scene.subject}):
        for _, _, old, new in scene.changes(name):
            if old.ready and not (new.ready or new.deleting or new.ended or new.node == scene.subject):
                return f"at {short(new.workload)}, whose pods lost their readiness by themselves, as under overload"
    if not (scene.workloads() or dependencies_in(scene.marks)):
        return "at the load of this machine, and at failures without faults, because the fault hit no pod"
    callers = "the timeouts and retries of the callers of the pods that the fault hit"
    return f"at {callers}, and at the charts and logs in report.html"


def _said(finding: Finding) -> str:
    if "but the load itself" in finding.note:
        return "requests failed while this machine stalled the load itself; use a quieter machine, or --slack"
    return next(iter(finding.violations), "") or finding.note or f"too little data for: {finding.rule}"
