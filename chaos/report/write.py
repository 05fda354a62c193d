"""Writes the reports of a run into its folder: JSON, JUnit XML and HTML."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final
from xml.etree.ElementTree import Element

from chaos.causes import AppResult, AppTrial, explain, is_app_run
from chaos.history import History, load
from chaos.judge.findings import Finding, Verdict
from chaos.judge.verdict import Report, TrialReport, judge_history
from chaos.report.app import cause_text
from chaos.report.dependencies import dependency_text
from chaos.report.text import as_dict, name_of
from controlplane.base.errors import ConfigError
from controlplane.base.files.private_files import write_private_text
from controlplane.base.formats.junit import junit_document, junit_suite
from controlplane.base.formats.markup import element

__all__ = ["junit", "write_all"]

_LOG_BYTES_MAX: Final = 4_000_000


def write_all(folder: Path, report: Report | None = None, history: History | None = None) -> list[Path]:
    """Write ``report.json``, ``junit.xml`` and ``report.html`` from ``history.jsonl`` in the folder.
    ``experiment.json``, ``proof.json`` and ``logs/`` are also used if they exist. Return the written paths.

    Args:
        report, history: the report and the history of the folder, if the caller has already judged or read them.

    Raises:
        ConfigError: there is no history in the folder, or its files cannot be read.
    """
    history = history or load(folder / "history.jsonl")
    report = report or judge_history(history)
    # This module is slow to import and only needed here.
    from chaos.report.page import page

    experiment, proof = _object(folder / "experiment.json"), _object(folder / "proof.json")
    written = {
        "report.json": json.dumps(as_dict(report, history) | ({"proof": proof} if proof else {}), indent=2) + "\n",
        "junit.xml": junit(report, history),
        "report.html": page(
            history, report, experiment=experiment, logs=_logs(folder), proof=str(proof.get("text", ""))
        ),
    }
    for name, text in written.items():
        write_private_text(folder / name, text)
    return [folder / name for name in written]


def _object(path: Path) -> Mapping[str, Any]:
    if not path.exists():
        return {}
    try:
        found = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        raise ConfigError(f"cannot read {path}: {error}") from error
    if not isinstance(found, dict):
        raise ConfigError(f"{path} does not contain a JSON object")
    return found


def _logs(folder: Path) -> Mapping[str, str]:
    """Return the end of each process's log, by name."""
    logs: dict[str, str] = {}
    for path in sorted((folder / "logs").glob("*.log")):
        with path.open("rb") as file:
            file.seek(max(0, path.stat().st_size - _LOG_BYTES_MAX))
            logs[path.stem] = file.read(_LOG_BYTES_MAX).decode("utf-8", "replace")
    return logs


# -- JUnit -------------------------------------------------------------------------------------------------------------
# CI systems can show this file. It has a test case for each rule of each trial. INCONCLUSIVE becomes an error, which is
# neither a failure nor a pass. A rule that checked nothing is skipped.


def junit(report: Report, history: History | None = None) -> str:
    """Return the report as JUnit XML. With the history of an application's run, each trial is one test case, whose
    failure has the causes."""
    if history is not None and is_app_run(history):
        suites = [_app_suite(explain(report, history))]
    else:
        suites = [_trial_suite(trial) for trial in report.trials]
    findings = list(report.findings)
    if not report.trials:
        findings.append(Finding("a trial was played", Verdict.INCONCLUSIVE, 0, note="the run has no trial"))
    whole = junit_suite("the whole history", *(_rule_case("the whole history", one) for one in findings))
    return junit_document(*suites, whole, name="quarterdeck chaos")


def _trial_suite(trial: TrialReport) -> Element:
    name = name_of(trial)
    facts = {"seed": trial.seed, "title": trial.title}
    properties = [element("property", name=key, value=value) for key, value in facts.items() if value]
    cases = [_rule_case(name, finding) for finding in trial.findings]
    return junit_suite(
        name, element("properties", *properties) if properties else None, *cases, time_s=trial.duration_s
    )


def _rule_case(suite: str, finding: Finding) -> Element:
    said = "\n".join([*([finding.note] if finding.note else []), *finding.violations])
    outcome = None
    if finding.verdict is Verdict.FAIL:
        message = f"{finding.violated} violations in {finding.checked} checked"
        outcome = element("failure", said, message=message, type="FAIL")
    elif finding.verdict is Verdict.INCONCLUSIVE:
        outcome = element("error", said, message=finding.note or "too little to tell", type="INCONCLUSIVE")
    elif finding.is_skipped:
        outcome = element("skipped", message=finding.note or "no such case occurred")
    elif finding.note:
        outcome = element("system-out", finding.note)
    return element("testcase", outcome, classname=suite, name=finding.rule, time=0)


def _app_suite(result: AppResult) -> Element:
    cases = [_app_case(result, trial) for trial in result.trials]
    for item in result.left_out:
        skipped = element("skipped", message=item)
        cases.append(element("testcase", skipped, classname="left out", name=item, time=0))
    labelled = {"Warning": result.warnings, "Not tested": result.untested, "On Kubernetes": result.kubernetes}
    notes = [f"{label}: {one}" for label, own in labelled.items() for one in own]
    output = element("system-out", "\n".join(notes)) if notes else None
    return junit_suite("the application", *cases, output, time_s=sum(trial.duration_s for trial in result.trials))


def _app_case(result: AppResult, trial: AppTrial) -> Element:
    numbers = f"downtime {trial.downtime_s:.1f} s, {trial.failed} of {trial.requests} requests failed"
    numbers += "".join(f"; {dependency_text(one)}" for one in result.dependencies if one.subject == trial.subject)
    if trial.verdict is Verdict.FAIL:
        message = "; ".join(cause.title for cause in trial.causes)
        text = "\n\n".join([numbers, *map(cause_text, trial.causes)])
        outcome = element("failure", text, message=message, type=trial.causes[0].id)
    elif trial.verdict is Verdict.INCONCLUSIVE:
        outcome = element("error", numbers, message=trial.doubt, type="INCONCLUSIVE")
    elif trial.hit_no_pod:
        outcome = element("skipped", message="the fault hit no pod of the application")
    elif trial.is_idle:
        outcome = element("skipped", message="no request depends on the pods that the fault hit")
    else:
        outcome = element("system-out", numbers)
    name = f"{trial.fault} {trial.subject}"
    return element("testcase", outcome, classname=trial.fault, name=name, time=f"{trial.duration_s:.3f}")
