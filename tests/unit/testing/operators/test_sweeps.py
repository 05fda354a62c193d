"""Whole sweeps and single faults, with the processes of a small operator."""

from __future__ import annotations

import asyncio
import json
import signal
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

import aiohttp
import psutil
import pytest
from click.testing import CliRunner

from controlplane.base.errors import ConfigError
from controlplane.testing.operators.cli import operator
from tests.ports import free_port
from tests.unit.testing.operators.support import PAGE, small_operator

pytestmark = pytest.mark.slow

FAST = {"quiet": 0.5, "patience": 1}
PAGES = "/apis/example.com/v1/namespaces/default/pages"
CREATE = "steps:\n- apply: {apiVersion: example.com/v1, kind: Page, metadata: {name: a}, spec: {text: hi}}\n"


@pytest.fixture
def definition(tmp_path: Path) -> Path:
    file = tmp_path / "definition.yaml"
    file.write_text(PAGE.read_text().partition("\n---\n")[0])
    return file


def scenario(folder: Path, more: str = "") -> Path:
    (folder / "steps.yaml").write_text(CREATE + more)
    return folder / "steps.yaml"


def ask(cluster, path: str, body: dict | None = None) -> dict:
    request = urllib.request.Request(cluster.url + path, body and json.dumps(body).encode())
    request.add_header("Content-Type", "application/json")
    with urllib.request.urlopen(request, timeout=60) as answer:
        return json.load(answer)


def page(name: str) -> dict:
    return {"apiVersion": "example.com/v1", "kind": "Page", "metadata": {"name": name}, "spec": {"text": "hi"}}


def secrets(cluster) -> list[str]:
    return [one["metadata"]["name"] for one in ask(cluster, "/api/v1/namespaces/default/secrets")["items"]]


@pytest.mark.timeout(300)
def test_a_sweep_finds_a_crash_bug_without_a_hint(quarterdeck_operator, tmp_path, definition) -> None:
    steps = scenario(tmp_path, "- wait: ConfigMap/a\n")
    with pytest.raises(AssertionError, match="When the operator crashes after `create ConfigMap/a`, Secret/a is miss"):
        quarterdeck_operator.sweep(
            small_operator("crash"), apply=definition, scenario=steps, faults="crash", quiet=2, patience=5
        )


@pytest.mark.long
def test_the_command_reports_one_bug_for_two_faults_and_passes_the_others(tmp_path: Path, definition: Path) -> None:
    words = ["test", "--apply", definition, "--scenario", scenario(tmp_path), "--faults", "crash,lost-answer"]
    words += ["--quiet", "0.5", "--patience", "1", "--junit", tmp_path / "junit.xml", "--", *small_operator("crash")]
    result = CliRunner().invoke(operator, list(map(str, words)))
    assert ", Secret/a is missing. Also caused by: " in result.stdout, result.output
    for fault in ("crash", "lost-answer"):
        assert f"--replay steps:1:{fault}:create/ConfigMap/a --" in result.stdout
    assert 'tests="4" ' in (tmp_path / "junit.xml").read_text()
    assert "FAIL: 1 finding; 4 of 4 trials" in result.stdout
    assert result.exit_code == 1


@pytest.mark.timeout(300)
def test_an_operator_whose_writes_are_refused_gets_no_verdict(quarterdeck_operator, tmp_path, definition) -> None:
    with pytest.raises(AssertionError, match=r"NO VERDICT: .*`create ConfigMap/a` fails with status 422.*not a key"):
        quarterdeck_operator.sweep(small_operator("invalid"), apply=definition, scenario=scenario(tmp_path), **FAST)


@pytest.mark.long
def test_an_operator_with_one_invalid_write_gets_trials_but_no_verdict(quarterdeck_operator, tmp_path, definition):
    command = small_operator("invalid-secret")
    with pytest.raises(AssertionError, match=r"NO VERDICT: .*refuses `create Secret/a` as invalid.*1 of 1 trials"):
        quarterdeck_operator.sweep(command, apply=definition, scenario=scenario(tmp_path), faults="crash", **FAST)


@pytest.mark.long
def test_an_operator_that_misses_a_step_may_build_the_changed_resource(quarterdeck_operator, tmp_path, definition):
    steps = scenario(tmp_path, "- {patch: Page/a, with: {spec: {text: new}}}\n")
    replay = "steps:1:missed-state=two-steps:Page"
    result = quarterdeck_operator.sweep(
        small_operator("immutable"), apply=definition, scenario=steps, replay=replay, quiet=2, patience=5
    )
    assert "changes nothing after step 2 (patch Page/a)" in result.warnings[0]


def test_an_operator_that_exits_at_once_is_an_error_with_its_output(quarterdeck_operator) -> None:
    with pytest.raises(ConfigError, match=r"(?s)exited with code 3.*no such flag"):
        quarterdeck_operator.sweep(["sh", "-c", "echo no such flag; exit 3"], apply=PAGE)


def test_no_operator_outlives_an_interrupt_even_if_it_has_detached_itself(tmp_path: Path) -> None:
    pid = tmp_path / "pid"
    program = "from controlplane.testing.operators.cli import operator; operator()"
    sleeper = ["sh", "-c", f"(setsid sleep 600 & echo $! > {pid}.new); mv {pid}.new {pid}; sleep 600"]
    with subprocess.Popen([sys.executable, "-c", program, "test", "--apply", PAGE, "--", *sleeper]) as command:
        while not pid.exists() and command.poll() is None:
            time.sleep(0.05)
        child = psutil.Process(int(pid.read_text()))
        command.send_signal(signal.SIGINT)
        assert command.wait() == 130
    assert not child.is_running()


def test_a_fault_in_a_tests_own_cluster_hits_only_the_named_request(quarterdeck, quarterdeck_operator, definition):
    running = quarterdeck_operator.start(small_operator("crash"), apply=definition)
    with running.fault("lost-answer", at="create/ConfigMap/b*"):
        ask(quarterdeck, PAGES, page("a"))
        ask(quarterdeck, PAGES, page("b"))
    assert secrets(quarterdeck) == ["a"]
    assert "status 504" in running.log


def test_a_watch_over_a_websocket_ends_with_410_and_without_the_withheld_events(
    quarterdeck, quarterdeck_operator, definition
):
    running = quarterdeck_operator.start(small_operator(), apply=definition)

    async def watch() -> list[dict]:
        def miss_a_page() -> None:
            with running.fault("missed-state", at="Page"):
                ask(quarterdeck, PAGES, page("b"))

        ask(quarterdeck, PAGES, page("a"))
        url = running._rig.relay.url
        async with aiohttp.ClientSession() as http, http.ws_connect(f"{url}{PAGES}?watch=true", origin=url) as ws:
            events = [await ws.receive_json()]
            missing = asyncio.create_task(asyncio.to_thread(miss_a_page))
            events += [message.json() async for message in ws]
            await missing
        return events

    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        events = runner.run(watch())
    assert [(one["type"], one["object"].get("code")) for one in events] == [("ADDED", None), ("ERROR", 410)]
    assert secrets(quarterdeck) == ["a", "b"]


def test_a_dry_run_is_recorded_as_one_and_changes_nothing(quarterdeck_operator, definition):
    relay = quarterdeck_operator.start(small_operator(), apply=definition)._rig.relay
    body, headers = json.dumps(page("a")).encode(), {"Content-Type": "application/json"}
    urllib.request.urlopen(urllib.request.Request(f"{relay.url}{PAGES}?dryRun=All", body, headers), timeout=60).close()
    assert [(one.is_dry_run, one.changed) for one in relay.calls if one.is_write] == [(True, False)]


async def test_a_simulated_pod_answers_exec_as_the_test_says(quarterdeck) -> None:
    pod = {"metadata": {"name": "a"}, "spec": {"containers": [{"name": "main", "image": "example"}]}}
    ask(quarterdeck, "/api/v1/namespaces/default/pods", pod)
    quarterdeck.pods().answer("", stdout="other").answer("ctl status", stdout="up", exit_code=3).wait_ready(1)
    url = f"{quarterdeck.url}/api/v1/namespaces/default/pods/a/exec?command=ctl&command=status&stdout=true"
    async with aiohttp.ClientSession() as http, http.ws_connect(url, protocols=["v4.channel.k8s.io"]) as ws:
        *_, output, result = [message.data async for message in ws]
    assert output == b"\x01up"
    assert b"exit status 3" in result


@pytest.mark.long
@pytest.mark.parametrize(
    ("bug", "sentence"),
    [
        ("stuck", "Without any fault, Page/a is never deleted: its finalizer example.com/cleanup is stuck"),
        ("leak", "Without any fault, ConfigMap/a is leaked"),
        ("restless", "Without any fault, the operator never becomes quiet"),
        ("spinning", "Without any fault, the operator never becomes quiet: it keeps writing ConfigMap/a"),
        ("restore", "When the cluster is restored to its state before `create ConfigMap/a`, ConfigMap/a is missing"),
    ],
)
def test_a_bug_is_found_without_assertions(quarterdeck_operator, tmp_path, definition, bug, sentence) -> None:
    steps = scenario(tmp_path, "- delete: Page/a\n")
    with pytest.raises(AssertionError, match=sentence):
        quarterdeck_operator.sweep(small_operator(bug), apply=definition, scenario=steps, faults="restore", **FAST)


@pytest.mark.long
def test_a_users_check_is_a_finding(quarterdeck_operator, tmp_path, definition) -> None:
    steps = scenario(tmp_path, "checks: [{run: echo too few; exit 1}, {object: Secret/a, is: gone}]\n")
    with pytest.raises(AssertionError, match=r"(?s)Secret/a still exists.*fails with code 1: too few"):
        quarterdeck_operator.sweep(small_operator(), apply=definition, scenario=steps, **FAST)


@pytest.mark.long
@pytest.mark.timeout(700)
def test_a_correct_operator_with_a_fixed_port_passes_every_trial(quarterdeck_operator) -> None:
    result = quarterdeck_operator.sweep(small_operator("listen", str(free_port())), apply=PAGE, **FAST)
    assert set(result.trials.values()) == {"passed"}
