"""However a run ends, its faults end: under ``qd chaos run``, and under the real Chaos Toolkit with its safeguards."""

from __future__ import annotations

import json
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from controlplane.local.procfs import stat_of
from controlplane.qd.local_cluster.cluster import LocalCluster
from tests.e2e.chaos_agent_support import agent
from tests.e2e.chaos_support import chaos_run, undo_list
from tests.e2e.support import QD, WEB, Qd, cluster_up, wait_until
from tests.unit.chaos.run.own_support import experiment, fault, probe, safeguards
from tests.unit.chaos.run.prometheus_stub import prometheus_stub, vector

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.timeout(400)]

PORT_BASE = 13_800
#: Much less than the duration of the faults.
ENDS_S = 30
TOOLKIT = (str(QD.with_name("chaos")), "--no-version-check", "run")
OURS = (str(QD), "chaos", "run")
TIMED = fault("pause", target="follower", for_s=300)
LEADER_KNOWN = probe(tolerance=True, provider={"type": "python", "module": "chaos.ctk.probes", "func": "leader_known"})
METHODS = {
    "timed": [TIMED],
    "background": [TIMED | {"background": True}],
    # Chaos Toolkit would wait for a pause after the action even after Ctrl-C.
    "untimed": [fault("pause", target="follower"), LEADER_KNOWN | {"pauses": {"before": 300}}],
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Qd]:
    with cluster_up(tmp_path_factory.mktemp("endings"), "--port-base", str(PORT_BASE), "--apply", str(WEB)) as found:
        yield found


@pytest.fixture
def qd(cluster: Qd) -> Iterator[Qd]:
    yield cluster
    if undo_list(cluster):
        cluster.ok("chaos", "heal")


def is_frozen(qd: Qd) -> bool:
    stats = (stat_of(json.loads(path.read_text())["pid"]) for path in (qd.root / "run").glob("r?.json"))
    return any(stat is not None and stat.state == "T" for stat in stats)


def written(qd: Qd, *method: dict[str, Any], **top: Any) -> Path:
    (path := qd.folder / "mine.json").write_text(json.dumps(experiment(*method, probes=[LEADER_KNOWN], **top)))
    return path


@contextmanager
def in_mid_fault(qd: Qd, *command: str | Path) -> Iterator[subprocess.Popen[bytes]]:
    words = ["env", "--default-signal", *command]
    with subprocess.Popen(words, cwd=qd.folder, env=qd.environment) as runner:
        try:
            wait_until(lambda: is_frozen(qd) or runner.poll() is not None, 90)
            assert runner.poll() is None
            yield runner
        finally:
            runner.kill()


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP], ids=lambda one: one.name)
@pytest.mark.parametrize("method", METHODS)
def test_a_signal_ends_the_faults_of_chaos_toolkit(qd: Qd, method: str, signum: int) -> None:
    with in_mid_fault(qd, *TOOLKIT, written(qd, *METHODS[method])) as runner:
        runner.send_signal(signum)
        assert runner.wait(ENDS_S) != 0
    assert (is_frozen(qd), undo_list(qd)) == (False, [])


def test_a_completed_run_of_chaos_toolkit_needs_no_rollback(qd: Qd) -> None:
    assert chaos_run(qd, str(written(qd, fault("pause", target="follower"))))["status"] == "completed"
    assert (is_frozen(qd), undo_list(qd)) == (False, [])


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP], ids=lambda one: one.name)
def test_a_signal_ends_the_faults_of_our_runner(qd: Qd, signum: int) -> None:
    with in_mid_fault(qd, *OURS, written(qd, *METHODS["untimed"])) as runner:
        runner.send_signal(signum)
        runner.wait(2 * ENDS_S)
    assert (is_frozen(qd), undo_list(qd)) == (False, [])


@pytest.mark.parametrize(
    "method", [[fault("pause", target="follower", for_s=4)], METHODS["untimed"]], ids=["4s", "none"]
)
@pytest.mark.parametrize("command", [TOOLKIT, OURS], ids=["toolkit", "ours"])
def test_a_fault_ends_after_its_runner_was_killed(qd: Qd, command: tuple[str, ...], method: list[Any]) -> None:
    with in_mid_fault(qd, *command, written(qd, *method)) as runner:
        runner.kill()
    wait_until(lambda: not is_frozen(qd) and not undo_list(qd), 2 * ENDS_S)


def test_a_fault_of_a_chaos_agent_ends_before_the_agents_own_deadline(qd: Qd) -> None:
    local, address = LocalCluster.open(qd.root), f"127.0.0.1:{PORT_BASE + 190}"
    admin, file = local.pki.admin, written(qd, fault("pause", target="follower", for_s=4))
    remote = ("--endpoints", ",".join(local.spec.endpoints), "--ca", admin.ca, "--cert", admin.cert, "--key", admin.key)
    with agent(qd, address):
        with in_mid_fault(qd, QD, *remote, "chaos", "run", file, "--agents", address) as runner:
            runner.kill()
        (log,) = qd.root.glob("*/*/chaos/watchdog.log")
        wait_until(lambda: not is_frozen(qd) and "undone: " in log.read_text(), ENDS_S)


@pytest.mark.parametrize(
    ("method", "answer"),
    [
        ("timed", vector(0)),
        ("background", vector()),
        ("untimed", vector(1) | {"warnings": ["a store is unreachable"]}),
    ],
    ids=["out-of-range", "no-series", "partial"],
)
@pytest.mark.parametrize("command", [TOOLKIT, OURS], ids=["toolkit", "ours"])
def test_a_safeguard_ends_the_faults(qd: Qd, command: tuple[str, ...], method: str, answer: dict[str, Any]) -> None:
    answers = [vector(1)]
    with prometheus_stub(lambda: answers[-1]) as url:
        provider = LEADER_KNOWN["provider"] | {"func": "promql", "arguments": {"url": url, "query": "up"}}
        controls = safeguards(probe(provider=provider, tolerance=[0.5, 1], frequency=1))
        with in_mid_fault(qd, *command, written(qd, *METHODS[method], controls=controls)) as runner:
            answers.append(answer)
            assert runner.wait(2 * ENDS_S) != 0
    assert (is_frozen(qd), undo_list(qd)) == (False, [])
