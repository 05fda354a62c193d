"""Faults between the services of an application, in experiments and in ``qd chaos app --dependencies``."""

from __future__ import annotations

import json
import subprocess
from typing import Any

import pytest

from tests.e2e.dependency_support import write_application
from tests.e2e.support import PATIENCE_S, QD, Qd, wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

PORT_BASE = "31400"
CAUSES = {
    "brittle": "no-recovery",
    "patient": "no-timeout",
    "probed": "liveness-needs-dependency",
    "stormy": "retry-storm",
}


def experiment(qd: Qd, func: str, **arguments: Any) -> list[str]:
    """Return the command for one fault that must fail no request to ``sound``."""
    provider = {"type": "python", "module": "chaos.ctk.actions", "func": func, "arguments": {"for_s": 3, **arguments}}
    settings = {"name": "quarterdeck", "workload": ["urls"], "budgets": {"urls_failed": 0}}
    method = [{"type": "action", "name": func, "provider": provider}]
    text = json.dumps({"title": func, "description": func, "method": method, "extensions": [settings]})
    (path := qd.folder / "experiment.json").write_text(text)
    return ["chaos", "run", str(path), "--workload", "deployment/sound", "--url", "http://sound:8080/", "--slack", "3"]


def test_an_experiment_hits_the_calls_that_it_names_until_its_runner_dies(qd: Qd) -> None:
    manifests = write_application(qd.folder, "sound")
    qd.ok("local", "up", "--replicas", "1", "--nodes", "1", "--port-base", PORT_BASE, "--apply", manifests)
    for code, func, arguments in (
        (0, "service_delay", {"service": "db", "delay_ms": 50}),
        (1, "service_delay", {"service": "db", "delay_ms": 1500, "caller": "sound"}),
        (4, "service_refusal", {"service": "db", "caller": "db"}),
        (4, "service_silence", {"service": "missing"}),
    ):
        done = qd.run(*experiment(qd, func, **arguments))
        assert done.returncode == code, done.stdout + done.stderr
    log, command = qd.root / "logs" / "node-1.log", experiment(qd, "service_silence", service="db", for_s=600)
    with subprocess.Popen([QD, *command], env=qd.environment) as runner:
        try:
            wait_until(lambda: "fault_began effect=silence" in log.read_text(), PATIENCE_S)
        finally:
            runner.kill()
    wait_until(lambda: "fault_ended effect=silence" in log.read_text(), PATIENCE_S)
    qd.ok("chaos", "heal")


@pytest.mark.hosts
@pytest.mark.parametrize("caller", CAUSES)
def test_a_defect_behind_a_headless_service_is_named_and_spoils_no_other_trial(qd: Qd, caller: str) -> None:
    manifests = write_application(qd.folder, caller, "sound", is_headless=True)
    urls = [f"--url=http://{one}:8080/" for one in (caller, "sound")]
    done = qd.run("chaos", "app", manifests, "--dependencies", *urls, "-o", "json", timeout_s=800)
    assert done.returncode == 1, done.stderr
    trials = json.loads(done.stdout)["app"]["trials"]
    assert {trial["subject"]: [trial["verdict"], *(one["id"] for one in trial["causes"])] for trial in trials} == {
        f"default/deployment/{caller}:default/db": ["FAIL", CAUSES[caller]],
        "default/deployment/sound:default/db": ["PASS"],
    }


def test_ctrl_c_during_the_trial_of_a_dependency_removes_the_cluster(qd: Qd) -> None:
    command = ("chaos", "app", write_application(qd.folder, "sound"), "--only", "dependency:sound:db")
    code, said = qd.interrupted(*command, "--url=http://sound:8080/", when=lambda said: "silence and" in said)
    assert (code, "Traceback" in said) == (130, False), said
