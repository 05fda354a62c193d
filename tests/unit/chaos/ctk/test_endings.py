"""Faults end with their run, and safeguards trip if they cannot measure. ``tests/e2e/test_chaos_endings.py`` has the
same with a real cluster."""

from __future__ import annotations

import asyncio
import concurrent.futures
import os
import signal
from contextlib import nullcontext
from datetime import datetime
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from chaos.cluster.undo import DeviationError, Entry, FaultError, Injection, UndoList
from chaos.ctk import actions, endings, safeguards
from chaos.run import expiry, probes, watchdog
from chaos.run.expiry import expire
from chaos.run.interruption import interruptible
from chaos.run.promql import promql
from chaos.run.providers import ask
from chaos.run.steady_state import SteadyStateWatch
from controlplane.base.errors import ConfigError
from tests.unit.chaos.run.own_support import experiment, fault, play
from tests.unit.chaos.run.prometheus_stub import prometheus_stub, vector
from tests.waiting import wait_until

PAUSE = Injection("pause", ("r1",), {}, (), quorum_lost=False, says="r1 is frozen")


class SkippingClock:
    def __init__(self) -> None:
        self.now_ms = 0

    def wall_ms(self) -> int:
        return self.now_ms

    async def sleep(self, seconds: float) -> None:
        self.now_ms += round(1000 * seconds)


async def test_expiry_undoes_faults_of_the_run_at_once_and_others_after_their_duration(tmp_path: Path) -> None:
    listed, clock, undone = UndoList(tmp_path), SkippingClock(), {}
    for by, until_ms in (("timed", 5000), ("untimed", None), ("mine", None)):
        listed.add(by, PAUSE, until_ms)

    async def undo(entry: Entry) -> None:
        undone[entry.by] = clock.now_ms
        UndoList(tmp_path).remove(entry)
        UndoList(tmp_path).add("a later run", PAUSE, 1)

    assert await expire(tmp_path, "mine", undo, clock)
    assert undone == {"mine": 0, "timed": 5000}


async def test_a_fault_ends_after_the_grace_period_or_its_duration_whichever_is_first(tmp_path: Path) -> None:
    listed, clock, undone = UndoList(tmp_path), SkippingClock(), {}
    for until_ms in (5000, 300_000, None):
        listed.add("run", PAUSE, until_ms)

    async def undo(entry: Entry) -> None:
        undone[entry.until_ms] = clock.now_ms
        UndoList(tmp_path).remove(entry)

    assert await expire(tmp_path, "run", undo, clock, grace_s=15)
    assert undone == {5000: 5000, 300_000: 15_000, None: 15_000}


def test_expiry_starts_no_process_of_a_cluster_that_its_owner_has_stopped(tmp_path: Path) -> None:
    UndoList(tmp_path / "chaos").add("run", PAUSE)
    expiry._refuse_stopped(Mock(root=tmp_path, names=["r1"], running=list))
    with pytest.raises(ConfigError, match="stopped"):
        expiry._refuse_stopped(Mock(root=tmp_path, names=["r1", "r2"], running=list))


async def test_expiry_gives_up_on_a_fault_that_cannot_be_undone(tmp_path: Path, capsys: Any) -> None:
    UndoList(tmp_path).add("run", PAUSE, 1)
    assert not await expire(tmp_path, "", AsyncMock(side_effect=FaultError("refused")), SkippingClock())
    assert "r1 is frozen: refused. See: qd chaos heal" in capsys.readouterr().err


def test_the_watchdog_starts_its_program_only_if_a_timed_fault_is_left(tmp_path: Path, monkeypatch: Any) -> None:
    (tmp_path / "chaos").mkdir()
    for name, until_ms in (("untimed", None), ("timed", 1)):
        monkeypatch.setattr(watchdog, "expiry_command", Mock(return_value=["touch", tmp_path / name]))
        with watchdog.watchdog(Mock(root=tmp_path), ""):
            UndoList(tmp_path / "chaos").add("run", PAUSE, until_ms)
    wait_until((tmp_path / "timed").exists, 30)
    assert not (tmp_path / "untimed").exists()


async def test_the_undo_list_has_the_end_of_a_timed_fault(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.chdir(tmp_path)
    added, add = [], UndoList.add
    monkeypatch.setattr(UndoList, "add", lambda *given: added.append(add(*given)) or added[-1])
    await play(experiment(fault(for_s=0.01), fault(), probes=[]))
    assert [entry.until_ms is not None for entry in added] == [True, False]


async def test_an_interrupted_action_undoes_its_fault() -> None:
    trial = AsyncMock()
    with pytest.raises(asyncio.CancelledError):
        await actions._or_heal(trial, AsyncMock(side_effect=asyncio.CancelledError)())
    trial.undo_all.assert_awaited_once()


def test_an_interruption_undoes_the_faults_and_refuses_actions_in_the_background(
    tmp_path: Path, monkeypatch: Any
) -> None:
    monkeypatch.setattr(endings, "watchdog", lambda *_: nullcontext())
    monkeypatch.setattr(endings, "expiry_command", lambda *_: ["rm", tmp_path / "chaos/undo.json"])
    run, local, action = endings.ToolkitRun(), Mock(root=tmp_path), Mock()
    with concurrent.futures.ThreadPoolExecutor() as background:
        with run.acting(local):
            UndoList(tmp_path / "chaos").add(run.name, PAUSE)
            background.submit(run.cancel_if_interrupted, action).result()
            with pytest.raises(ConfigError, match="another action"), run.acting(local):
                pass
        run.interrupt()
        assert (action.cancel.called, UndoList(tmp_path / "chaos").entries) == (True, [])
        with pytest.raises(concurrent.futures.CancelledError):
            background.submit(run.acting(local).__enter__).result()
    with run.acting(local):  # a rollback
        pass


async def test_a_repeated_sighup_cancels_the_run_but_not_its_clean_up(monkeypatch: Any) -> None:
    monkeypatch.setattr(os, "dup2", Mock())
    cleaned = []

    async def run() -> None:
        try:
            signal.raise_signal(signal.SIGHUP)
            await asyncio.sleep(30)
        finally:
            signal.raise_signal(signal.SIGHUP)
            await asyncio.sleep(0.01)
            cleaned.append(True)

    before = signal.signal(signal.SIGHUP, lambda *_: None)
    try:
        with pytest.raises(KeyboardInterrupt):
            await interruptible(run())
    finally:
        signal.signal(signal.SIGHUP, before)
    assert cleaned


@pytest.mark.parametrize(
    "tolerance",
    [
        3, True, "3", [0, 5], [1, 3, None], {"type": "range", "range": [float("-inf"), 5]},
        {"type": "range", "target": "status", "range": [0, 5]}, {"type": "regex", "pattern": ".*"},
        {"type": "probe", "provider": {"type": "python", "module": "copy", "func": "copy", "arguments": {}}},
    ],
)  # fmt: skip
def test_a_failed_probe_trips_a_safeguard_of_the_real_addon(tolerance: Any, monkeypatch: Any) -> None:
    provider = {"type": "python", "module": "json", "func": "loads", "arguments": {"s": "no answer"}}
    assert is_tripped(provider, tolerance, monkeypatch)


@pytest.mark.parametrize(
    ("tolerance", "trips"), [([0, 5], False), ([4, 5], True), ({"type": "regex", "pattern": "4"}, True)]
)
def test_an_answer_trips_a_safeguard_unless_its_tolerance_accepts_it(
    tolerance: Any, trips: bool, monkeypatch: Any
) -> None:
    provider = {"type": "python", "module": "json", "func": "loads", "arguments": {"s": "3"}}
    assert is_tripped(provider, tolerance, monkeypatch) == trips


def test_any_error_of_a_provider_trips_a_safeguard(monkeypatch: Any) -> None:
    """Chaos Toolkit turns only timeouts and failed connections into a failed probe."""
    assert is_tripped({"type": "http", "url": "no URL"}, 200, monkeypatch)


def is_tripped(provider: dict[str, Any], tolerance: Any, monkeypatch: Any) -> bool:
    from chaosaddons.controls import safeguards as addon

    for name in (safeguards._ASK, safeguards._JUDGE):
        monkeypatch.setattr(addon, name, getattr(addon, name))
    monkeypatch.setattr(addon, "datetime", Mock(utcnow=datetime.now))  # utcnow is deprecated
    safeguards.make_safeguards_strict.__wrapped__()
    guard = addon.Guardian()
    guard.prepare([probe := {"type": "probe", "name": "safe", "provider": provider, "tolerance": tolerance}])
    addon.run_soon(guard, {}, probe, {}, {})
    return bool(guard.was_triggered)


async def test_a_safeguard_does_not_count_cached_pods_while_the_api_is_silent(monkeypatch: Any) -> None:
    monkeypatch.setattr(probes, "_PATIENCE_S", 0.01)
    trial = Mock()
    trial.cluster.patiently = lambda _: asyncio.sleep(30)
    with pytest.raises(DeviationError, match="cannot be counted"):
        await ask(trial, Mock(call=None, func="all_pods_ready", is_safeguard=True, arguments={}))


async def test_an_unexpected_error_of_a_safeguard_trips_it(monkeypatch: Any) -> None:
    monkeypatch.setattr("chaos.run.steady_state.replace", lambda trial, **_: trial)
    monkeypatch.setattr("chaos.run.steady_state.ask", AsyncMock(side_effect=TypeError))
    on_miss = Mock()
    with pytest.raises(TypeError):
        async with SteadyStateWatch(Mock(), [Mock(before_s=0)], None, on_miss):
            pass
    on_miss.assert_called_once()


async def test_promql_refuses_a_partial_answer_and_shows_its_warning() -> None:
    answers = iter([vector(1) | {"warnings": []}, vector(1) | {"warnings": ["store a is unreachable"]}])
    with prometheus_stub(lambda: next(answers)) as url:
        assert await promql(Mock(resolved={}), url, "up") == 1
        with pytest.raises(DeviationError, match=r"incomplete.*store a is unreachable"):
            await promql(Mock(resolved={}), url, "up")
