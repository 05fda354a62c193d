"""A user's experiment: every key is honoured, refused or reported, and probes judge and stop the faults."""

from __future__ import annotations

import asyncio
import json
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from chaos.cluster.cluster import TestCluster
from chaos.experiment.file import Experiment, names, parse, read
from chaos.report.text import render_brief
from chaos.run import runner
from chaos.run.actions import catalogue
from chaos.run.monitoring import Monitor
from chaos.run.steady_state import NotSteadyError
from controlplane.base.errors import ConfigError
from controlplane.client.etcd_client import Acknowledged
from tests.unit.chaos.cli_support import qd
from tests.unit.chaos.faults.rig import cluster
from tests.unit.chaos.run.own_support import (
    UNTIL_SEEN,
    action,
    executed,
    experiment,
    fault,
    play,
    probe,
    safeguards,
    shell,
)

CONTINUOUS = {"strategy": "continuously", "frequency": 0.05}
GUARD = safeguards(probe())[0]
PROMQL = {"type": "python", "module": "chaos.ctk.probes", "func": "promql"}
WRITE = PROMQL | {"func": "write_acknowledged"}
UNDONE = ["SIGKILL r2", "start r2"]


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def parsed(top: dict[str, Any]) -> Experiment:
    return parse(experiment(fault(), **top), "mine", "mine.yaml", catalogue(), allow_commands=True)


@pytest.mark.parametrize(
    ("top", "message"),
    [
        ({"dry": "actions"}, "use the option --dry-run"),
        ({"runtime": {"hypotesis": {}}}, "did you mean 'hypothesis'"),
        ({"runtime": {"hypothesis": {"strategy": "continuous"}}}, "did you mean 'continuously'"),
        ({"runtime": {"hypothesis": {"fail-fast": True}}}, "did you mean 'fail_fast'"),
        ({"runtime": {"hypothesis": {"frequency": 0}}}, "frequency: 0: must be a number"),
        ({"runtime": {"rollbacks": {"strategy": "allways"}}}, "did you mean 'always'"),
        ({"runtime": {"python": {"dependencies": ["a"]}}}, "runtime.python: only"),
        ({"controls": [{"name": "a", "provider": {"type": "python", "module": "mine"}}]}, r"controls\[0\]: only"),
        ({"controls": [GUARD | {"scope": "after"}]}, "would turn the safeguards off"),
        ({"controls": safeguards()}, "probes: is missing"),
        ({"controls": safeguards(probe(frequncy=1))}, "did you mean 'frequency'"),
        ({"steady-state-hypothesis": {"controls": [GUARD]}}, "hypothesis.controls: only"),
        ({"rollbacks": [action("a", controls=[GUARD])]}, r"rollbacks\[0\].controls: only"),
        ({"rollbacks": [{"ref": "kil"}]}, "did you mean 'kill'"),
        ({"rollbacks": [{"ref": "kill", "pauses": {}}]}, "pauses: unknown field"),
        ({"rollbacks": [fault("random_faults")]}, "belongs in the method"),
        *(({"probes": [probe(**{key: 1})]}, f"{key}: unknown") for key in ("dry", "timeout", "secrets", "frequency")),
        ({"probes": [fault() | {"tolerance": True}]}, "belongs in the method"),
        ({"probes": [probe(tolerance={"type": "jsonpath", "path": "$.a", "expected": 1})]}, "did you mean 'expect'"),
        ({"probes": [probe(tolerance="${key}")], "secrets": {"a": {"key": "b"}}}, "would show the secret key"),
        ({"probes": [probe(provider=PROMQL | {"arguments": {"query": "up"}})]}, "url: is missing"),
        ({"configuration": {"a": {"type": "env", "key": "PATH", "env_var_typ": "int"}}}, "did you mean"),
        ({"extensions": [{"name": "Quarterdek", "budgets": {}}]}, "single extension"),
        ({"extensions": [{"name": "quarterdeck"}, {"name": "quarterdeck", "budgets": {}}]}, "single extension"),
    ],
)
def test_a_key_that_could_change_the_outcome_is_refused(top: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        parsed(top)


@pytest.mark.parametrize(
    ("top", "place"),
    [
        ({"contributions": {"reliability": "high"}}, "contributions"),
        ({"extensions": [{"name": "reliably", "store": "a"}]}, "extensions[0]"),
        ({"runtime": {"hypothesis": {"fail_fast": True}}}, "runtime.hypothesis.fail_fast"),
        ({"runtime": {"python": {"version": "3"}}, "probes": []}, "runtime.python"),
        ({"secrets": {"a": {"b": {"type": "vault"}}}, "probes": []}, "secrets"),
        ({"probes": [probe(background=True)]}, "steady-state-hypothesis.probes[0].background"),
    ],
)
def test_a_key_without_an_effect_is_reported(top: dict[str, Any], place: str) -> None:
    assert parsed(top).ignored == (place,)


def test_included_experiments_have_no_key_without_an_effect() -> None:
    known = catalogue()
    assert [name for name in names() if read(name, known).ignored] == []


async def test_a_probe_that_fails_only_during_the_fault_fails_a_continuous_experiment() -> None:
    """Regression: ``runtime`` was ignored, so the experiment passed."""
    method = (fault(), action("break", UNTIL_SEEN), action("repair", "rm broken"))
    played = await play(experiment(*method, runtime={"hypothesis": CONTINUOUS}))
    assert (played.verdict, executed()) == ("FAIL", ["break", "repair"])
    assert "well: exit status 1: 9, but expected 0" in " ".join(render_brief(played.report).split())


async def test_steady_gap_s_allows_a_continuous_probe_to_fail_briefly() -> None:
    raw = experiment(fault(), action("break", f"{UNTIL_SEEN}; rm broken"), runtime={"hypothesis": CONTINUOUS})
    raw["extensions"][0]["budgets"] = {"steady_gap_s": 600}
    assert (await play(raw)).verdict == "PASS"


@pytest.mark.parametrize(
    "top",
    [{"runtime": {"hypothesis": CONTINUOUS | {"fail_fast": True}}}, {"controls": safeguards(probe(frequency=0.05))}],
)
async def test_a_probe_stops_the_faults_and_the_rollbacks_still_run(top: dict[str, Any]) -> None:
    method = (action("break", "touch broken", background=True), fault(for_s=3600), action("never"))
    played = await play(experiment(*method, rollbacks=[action("undo", "rm broken")], **top))
    assert (played.verdict, executed(), played.calls) == ("FAIL", ["break", "undo"], UNDONE)
    assert played.log.stopped_by is not None


@pytest.mark.parametrize("more", [{}, {"background": True}, {"frequency": 5}])
async def test_a_forbidding_safeguard_prevents_every_fault(more: dict[str, Any]) -> None:
    played = await play(experiment(fault(), controls=safeguards(probe(tolerance=1, **more))))
    assert (played.verdict, played.calls) == ("INCONCLUSIVE", [])


async def test_a_fault_between_two_rounds_of_probes_starts_a_round() -> None:
    runtime = {"hypothesis": {"strategy": "during-method-only", "frequency": 3600}}
    assert len((await play(experiment(action("first"), fault(), runtime=runtime))).log.during) == 2


async def test_a_probe_that_still_hangs_at_the_end_of_the_method_is_judged() -> None:
    runtime, hangs = {"hypothesis": {"strategy": "during-method-only"}}, probe(provider=shell("sleep 60", timeout=0.1))
    assert (await play(experiment(fault(), probes=[hangs], runtime=runtime))).verdict == "FAIL"


async def test_a_rollback_does_not_hide_a_deviation() -> None:
    raw = experiment(fault(), action("break", "touch broken"), rollbacks=[action("undo", "rm broken")])
    assert ((await play(raw)).verdict, executed()) == ("FAIL", ["break", "undo"])


async def test_rollbacks_go_on_after_a_failure_and_finish_in_the_background() -> None:
    rollbacks = [action("fails", "exit 1", tolerance=0), action("late", background=True, pauses={"before": 0.05})]
    assert ((await play(experiment(fault(), rollbacks=rollbacks))).verdict, executed()) == ("FAIL", ["fails", "late"])


@pytest.mark.parametrize(("strategy", "rollbacks"), [("always", ["undo"]), ("default", [])])
async def test_only_the_strategy_always_plays_rollbacks_after_ctrl_c(strategy: str, rollbacks: list[str]) -> None:
    method = (action("delayed", background=True, pauses={"before": 3600}), action("waits", "sleep 60"))
    raw = experiment(*method, rollbacks=[action("undo")], runtime={"rollbacks": {"strategy": strategy}})
    task = asyncio.create_task(play(raw))
    while not executed() and not task.done():  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    task.cancel()
    await asyncio.wait([task])
    assert (task.cancelled(), executed()) == (True, ["waits", *rollbacks])


async def test_missing_links_are_reported_before_the_first_fault(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("QD_RUN_BY_MAKE", raising=False)
    played = await play(experiment(fault(), fault("partition")))
    assert (played.verdict, played.calls) == ("INCONCLUSIVE", [])
    assert "keep the data: qd local up --hosts links" in played.log.impossible


async def test_steady_gap_s_counts_a_continuous_probe_that_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: a continuous probe waited until the outage was over, so the stricter strategy passed."""
    monkeypatch.setattr("chaos.run.steady_state._ANSWER_S", 0.02)
    monkeypatch.setattr("chaos.run.steady_state.ask", lambda *_: asyncio.sleep(1, True))
    monkeypatch.setattr("chaos.run.play.ask", AsyncMock(return_value=True))
    raw = experiment(fault(), probes=[probe(provider=WRITE, tolerance=True)], runtime={"hypothesis": CONTINUOUS})
    raw["extensions"][0]["budgets"] = {"steady_gap_s": 0.01}
    assert (await play(raw)).verdict == "FAIL"


@pytest.mark.parametrize(("rollback", "verdict"), [(fault("heal"), "FAIL"), (action("repair"), "PASS")])
async def test_only_a_repairing_rollback_extends_the_time_to_recover(rollback: dict[str, Any], verdict: str) -> None:
    """Regression: continuous probes and safeguards doubled the time limit."""
    late = Mock(wait=AsyncMock(side_effect=[NotSteadyError("after 45 s, no pod is Ready"), None]))
    raw = experiment(fault(), rollbacks=[rollback], runtime={"hypothesis": CONTINUOUS})
    assert (await play(raw, late)).verdict == verdict


async def test_no_fault_outlasts_the_safeguards_after_a_failed_method() -> None:
    method, guards = (fault(), action("fails", "exit 1", tolerance=0)), safeguards(probe(frequency=1))
    rollback = action("looks", "! grep -rq r2 chaos", tolerance=0)  # the folder has the undo list
    played = await play(experiment(*method, controls=guards, rollbacks=[rollback]))
    assert [one.status for one in played.log.rollbacks] == ["succeeded"]


@pytest.mark.parametrize(("strategy", "tolerance"), [("always", 1), ("deviated", 0)])
async def test_the_fault_of_a_late_rollback_is_undone(strategy: str, tolerance: int) -> None:
    top = {"rollbacks": [fault()], "runtime": {"rollbacks": {"strategy": strategy}}}
    played = await play(experiment(action("break", "touch broken"), probes=[probe(tolerance=tolerance)], **top))
    assert played.calls == UNDONE


@pytest.mark.parametrize(("revision", "verdict"), [(8, "PASS"), (7, "INCONCLUSIVE"), (6, "INCONCLUSIVE")])
async def test_write_acknowledged_accepts_another_value_only_if_it_is_newer(revision: int, verdict: str) -> None:
    """Regression: a safeguard and a steady-state probe overwrote each other's key, which stopped the run."""
    kv = AsyncMock()
    kv.put.return_value, kv.get.return_value = Acknowledged(7, None), Mock(value=b"other", mod_revision=revision)
    raw = experiment(fault(), controls=safeguards(probe(provider=WRITE, tolerance=True, frequency=1)))
    assert (await play(raw, kv=kv)).verdict == verdict


def test_a_budget_without_its_load_gets_a_warning() -> None:
    budgets = {"requests_failed": 0, "write_gap_s": 1, "api_failed": None, "leases_failed": 2}
    raw = experiment(fault(), extensions=[{"name": "quarterdeck", "workload": ["kv"], "budgets": budgets}])
    Path("mine.json").write_text(json.dumps(raw))
    said = " ".join(qd(Path.cwd(), "describe", "mine.json").stderr.split())
    assert said.endswith("run: requests_failed (needs the load http), leases_failed (needs the load lease or lock)")


async def test_missing_links_are_reported_before_the_load(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    on, said = cluster(tmp_path)[0], list[str]()
    monkeypatch.setattr(TestCluster, "open", Mock(return_value=nullcontext(on)))
    monkeypatch.setattr(TestCluster, "count_wanted", AsyncMock(return_value=0))
    for name in ("check_runnable", "LogWatch", "_Runner._describe"):
        monkeypatch.setattr(f"chaos.run.runner.{name}", Mock())
    with pytest.raises(ConfigError, match="wants no pods"):
        await runner.run(on.driver, [parsed({"rollbacks": [fault("partition")]})], name="mine", seed=1, say=said.append)
    assert "keep the data" in "".join(said)


@pytest.mark.parametrize("strategy", ["after-method-only", "during-method-only", "method"])
@pytest.mark.parametrize(("func", "target"), [("orders", "lots"), ("ordres", "lost")])
async def test_a_probe_that_cannot_judge_gives_no_verdict(strategy: str, func: str, target: str) -> None:
    """Regression: a misspelt target passed, because another field had a 0. A misspelt function gave FAIL."""
    Path("shop.py").write_text("def orders():\n    return {'lost': 7, 'late': 0}\n")  # noqa: ASYNC240
    tolerance = {"type": "regex", "pattern": r"\b0\b", "target": target}
    mine = probe(provider={"type": "python", "module": "shop", "func": func}, tolerance=tolerance)
    raw = experiment(fault(), probes=[mine], runtime={"hypothesis": {"strategy": strategy}})
    played = await play(experiment(fault(), mine) if strategy == "method" else raw)
    assert played.verdict == "INCONCLUSIVE"
    assert ("lots" if func == "orders" else "ordres") in played.log.impossible


@pytest.mark.parametrize("is_optional", [False, True])
async def test_a_misspelt_alert_gives_no_verdict_and_no_fault(is_optional: bool) -> None:
    groups = [{"rules": [{"name": "Down", "type": "alerting"}]}]
    prometheus = Mock(number=AsyncMock(return_value=9), groups=AsyncMock(return_value=groups))
    on, _ = cluster(Path.cwd())
    on.clock = Mock(monotonic=Mock(side_effect=range(1000)), sleep=AsyncMock())
    monitor = Monitor(prometheus, on, Mock(), slack=1)
    await monitor.prepare()
    raw = experiment(fault())
    raw["extensions"][0]["alerts"] = [{"alert": "Down"}, {"alert": "Dwon", "optional": is_optional}]
    played = await play(raw, monitor=monitor)
    assert (played.verdict, played.log.run) == ("INCONCLUSIVE", [])
    assert played.log.impossible == "no rule has the alert 'Dwon'; did you mean 'Down'?"


async def test_two_slips_in_the_background_give_no_verdict() -> None:
    slips = [fault(target=f"pod/{name}") | {"background": True} for name in ("wbe-1", "wbe-2")]
    assert (await play(experiment(*slips))).verdict == "INCONCLUSIVE"


async def test_a_request_that_cannot_be_encoded_gives_no_verdict() -> None:
    request = {"type": "http", "url": "http://shop.example/", "arguments": {"name": "\ud800"}}
    played = await play(experiment(probe(provider=request, tolerance=200)))
    assert played.verdict == "INCONCLUSIVE"
    assert "cannot be sent" in played.log.impossible


async def test_expected_alerts_are_skipped_without_prometheus() -> None:
    raw = experiment(fault())
    raw["extensions"][0]["alerts"] = [{"alert": "Mine"}]
    findings = (await play(raw)).report.trials[0].findings
    assert [one.is_skipped for one in findings if "alerts" in one.rule] == [True]
