"""Writes the reports of a run into its folder: JSON, JUnit XML and HTML."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final
from xml.etree import ElementTree as ET

from chaos.causes import AppResult, explain, is_app_run
from chaos.history import History, load
from chaos.judge.findings import Finding, Verdict
from chaos.judge.verdict import Report, judge_history
from chaos.report.app import cause_text
from chaos.report.dependencies import dependency_text
from chaos.report.text import as_dict
from controlplane.base.errors import ConfigError
from controlplane.base.files.private_files import write_private_text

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
# neither a failure nor a pass.


#: Characters that XML 1.0 does not allow, not even escaped.
_FORBIDDEN: Final = re.compile("[^\t\n\r\x20-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")


def junit(report: Report, history: History | None = None) -> str:
    """Return the report as JUnit XML. With the history of an application's run, each trial is one test case, whose
    failure has the causes."""
    suites = ET.Element("testsuites", name="quarterdeck chaos")
    result = explain(report, history) if history is not None and is_app_run(history) else None
    if result is not None:
        _app_suite(suites, result)
    for trial in report.trials if result is None else ():
        name = trial.experiment if trial.n == 1 else f"{trial.experiment} #{trial.n}"
        suite = _suite(suites, name, trial.findings, time_s=trial.duration_s)
        for key, value in (("seed", trial.seed), ("title", trial.title)):
            if value:
                properties = suite.find("properties")
                if properties is None:
                    properties = ET.Element("properties")
                    suite.insert(0, properties)
                ET.SubElement(properties, "property", name=key, value=_clean(value))
    _suite(suites, "the whole history", report.findings)
    ET.indent(suites)
    return '<?xml version="1.0" encoding="UTF-8"?>\n' + ET.tostring(suites, encoding="unicode") + "\n"


def _app_suite(suites: ET.Element, result: AppResult) -> None:
    verdicts = [trial.verdict for trial in result.trials]
    suite = ET.SubElement(
        suites,
        "testsuite",
        name="the application",
        tests=str(len(verdicts) + len(result.left_out)),
        failures=str(verdicts.count(Verdict.FAIL)),
        errors=str(verdicts.count(Verdict.INCONCLUSIVE)),
        skipped=str(len(result.left_out) + sum(trial.hit_no_pod for trial in result.trials)),
        time=f"{sum(trial.duration_s for trial in result.trials):.3f}",
    )
    for trial in result.trials:
        name, time = _clean(f"{trial.fault} {trial.subject}"), f"{trial.duration_s:.3f}"
        case = ET.SubElement(suite, "testcase", classname=_clean(trial.fault), name=name, time=time)
        numbers = f"downtime {trial.downtime_s:.1f} s, {trial.failed} of {trial.requests} requests failed"
        numbers += "".join(
            _clean(f"; {dependency_text(one)}") for one in result.dependencies if one.subject == trial.subject
        )
        if trial.verdict is Verdict.FAIL:
            message, kind = "; ".join(cause.title for cause in trial.causes), trial.causes[0].id
            text = "\n\n".join([numbers, *map(cause_text, trial.causes)])
            ET.SubElement(case, "failure", message=message, type=kind).text = _clean(text)
        elif trial.verdict is Verdict.INCONCLUSIVE:
            ET.SubElement(case, "error", message=_clean(trial.doubt), type="INCONCLUSIVE").text = numbers
        elif trial.hit_no_pod:
            ET.SubElement(case, "skipped", message="the fault hit no pod of the application")
        else:
            ET.SubElement(case, "system-out").text = numbers
    for item in map(_clean, result.left_out):
        case = ET.SubElement(suite, "testcase", classname="left out", name=item, time="0")
        ET.SubElement(case, "skipped", message=item)
    labelled = {"Warning": result.warnings, "Not tested": result.untested, "On Kubernetes": result.kubernetes}
    if notes := [f"{label}: {one}" for label, own in labelled.items() for one in own]:
        ET.SubElement(suite, "system-out").text = _clean("\n".join(notes))


def _suite(suites: ET.Element, name: str, findings: Iterable[Finding], *, time_s: float = 0.0) -> ET.Element:
    findings = list(findings)
    count = {verdict: sum(1 for finding in findings if finding.verdict is verdict) for verdict in Verdict}
    suite = ET.SubElement(
        suites,
        "testsuite",
        name=_clean(name),
        tests=str(len(findings)),
        failures=str(count[Verdict.FAIL]),
        errors=str(count[Verdict.INCONCLUSIVE]),
        time=f"{time_s:.3f}",
    )
    for finding in findings:
        case = ET.SubElement(suite, "testcase", classname=_clean(name), name=_clean(finding.rule), time="0")
        said = "\n".join([*([finding.note] if finding.note else []), *finding.violations])
        if finding.verdict is Verdict.FAIL:
            message = f"{finding.violated} violations in {finding.checked} checked"
            ET.SubElement(case, "failure", message=message, type="FAIL").text = _clean(said)
        elif finding.verdict is Verdict.INCONCLUSIVE:
            message = finding.note or "too little to tell"
            ET.SubElement(case, "error", message=_clean(message), type="INCONCLUSIVE").text = _clean(said)
        elif finding.note:
            ET.SubElement(case, "system-out").text = _clean(finding.note)
    return suite


def _clean(text: str) -> str:
    return _FORBIDDEN.sub("\ufffd", text)
