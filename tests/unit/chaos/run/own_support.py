"""Builds a user's experiments from shell commands, draws them from a seed, and plays them on a fake cluster.

The application is a folder. It is unwell while it has the file ``broken``, and each action adds its name to ``log``.
"""

from __future__ import annotations

import random
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, Mock, patch

from chaos.cluster.cluster import TestCluster
from chaos.experiment.file import Experiment, parse
from chaos.history import Header, Recorder, load
from chaos.judge.verdict import Report, judge_history
from chaos.run.actions import catalogue
from chaos.run.dry_run import DryRun, plan_trial
from chaos.run.play import TrialLog, play_trial
from chaos.run.trial import Trial
from controlplane.base.clock import SystemClock
from controlplane.base.rand import SeededRand
from controlplane.pb.k8s.apps_v1_pb2 import Deployment
from controlplane.pb.k8s.core_v1_pb2 import Service
from tests.unit.chaos.faults.rig import cluster

_PROBE = "if [ -e broken ]; then touch seen; printf 9; exit 1; fi; printf 3"
_TOLERANCES = (
    0, [0, 7, 8], [0, 2], "${good}", {"type": "regex", "target": "stdout", "pattern": "^3"},
    {"type": "range", "target": "stdout", "range": [1, 5]}, {"type": "range", "target": "status", "range": [0, 0]},
)  # fmt: skip
DURING = ("continuously", "during-method-only")
UNTIL_SEEN = "touch broken; until [ -e seen ]; do sleep 0.02; done"
_STEADY_S = 0.5


def shell(script: str, **more: Any) -> dict[str, Any]:
    return {"type": "process", "path": "sh", "arguments": ["-c", script], **more}


def action(name: str, script: str = ":", **more: Any) -> dict[str, Any]:
    return {"type": "action", "name": name, "provider": shell(f"echo {name} >> log; {script}"), **more}


def probe(**more: Any) -> dict[str, Any]:
    return {"type": "probe", "name": "well", "tolerance": 0, "provider": shell(_PROBE), **more}


def fault(func: str = "kill", /, **arguments: Any) -> dict[str, Any]:
    provider = {"type": "python", "module": "chaos.ctk.actions", "func": func, "arguments": arguments}
    return {"type": "action", "name": func, "provider": provider}


def safeguards(*probes: dict[str, Any]) -> list[dict[str, Any]]:
    provider = {"type": "python", "module": "chaosaddons.controls.safeguards", "arguments": {"probes": list(probes)}}
    return [{"name": "guard", "provider": provider}]


def experiment(*method: dict[str, Any], probes: Any = None, **top: Any) -> dict[str, Any]:
    hypothesis = {"steady-state-hypothesis": {"title": "well", "probes": probes or [probe()]}}
    return {
        "title": "mine", "description": "d", "method": list(method), **({} if probes == [] else hypothesis),
        "extensions": [{"name": "quarterdeck", "workload": ["objects"], "steady_s": _STEADY_S}], **top,
    }  # fmt: skip


def executed() -> list[str]:
    """Return the names of the actions that ran in the current folder."""
    return Path("log").read_text().split() if Path("log").exists() else []


def drawn(seed: int, *, has_safeguards: bool) -> tuple[dict[str, Any], bool]:
    """Return an experiment, and whether the application is unwell from the start. Actions wait for the probes that
    should notice them, so the outcome does not depend on the order of threads."""
    rand = random.Random(seed)
    strategy = rand.choice(("default", "default", "before-method-only", "after-method-only", "skip", *DURING, *DURING))
    is_guarded = rand.random() < 0.3 and has_safeguards and strategy not in DURING
    fail_fast = strategy in DURING and rand.random() < 0.5
    harm = rand.choice(("none", "passing", "passing", "lasting", "lasting", "earlier"))
    method = [action(f"step{n}") for n in range(rand.randint(1, 3))]
    if rand.random() < 0.4:
        method[0]["pauses"] = {rand.choice(("before", "after")): rand.choice((0.02, "${pause}"))}
    extras = [{"ref": "step0"}, {"ref": "well"}, action("unsuccessful", "exit 3")]
    method += rand.sample(extras, rand.randint(0, 3))
    if rand.random() < 0.3:
        method.append(action("late", background=True, provider=shell("sleep 0.05; echo late >> log")))
        method.append(action("waits", provider=shell("until grep -q late log; do sleep 0.02; done")))
    if harm in ("passing", "lasting"):
        script = UNTIL_SEEN if strategy in DURING or is_guarded else "touch broken"
        method.append(action("break", script + "; sleep 3" * (fail_fast or is_guarded)))
        method.append(action("repair", "rm broken") if harm == "passing" else action("last"))
    rollbacks = [action("undo", "rm -f broken"), action("undo-fails", "exit 1"), action("undo-last", background=True)]
    runtime = {
        "hypothesis": {"strategy": strategy, "frequency": 0.05, "fail_fast": fail_fast},
        "rollbacks": {"strategy": rand.choice(("default", "always", "never", "deviated"))},
    }
    raw = experiment(
        *method, probes=[probe(tolerance=rand.choice(_TOLERANCES))], runtime=runtime,
        rollbacks=[one for one in rollbacks if rand.random() < 0.7], configuration={"good": 0, "pause": 0.02},
        controls=safeguards(probe(name="safe", frequency=0.05)) if is_guarded else [],
    )  # fmt: skip
    return raw, harm == "earlier" and strategy != "during-method-only" and not is_guarded


class _ClockWithoutSteadyTime(SystemClock):
    async def sleep(self, seconds: float) -> None:
        await super().sleep(0 if seconds == _STEADY_S else seconds)


@dataclass
class Played:
    """The result of a trial. ``calls`` has the requests to the fake cluster."""

    report: Report
    log: TrialLog
    calls: list[str]

    @property
    def verdict(self) -> str:
        return self.report.trials[0].verdict.value


async def play(raw: dict[str, Any], steady_state: Any = None, kv: Any = None, monitor: Any = None) -> Played:
    """Play and judge an experiment in the current folder."""
    on, local = cluster(Path.cwd())
    Path("kubeconfig").touch()  # noqa: ASYNC240
    on.clock, on.kv = _ClockWithoutSteadyTime(), kv or on.kv
    states = dict.fromkeys(("r1", "r2"), Mock(revision=7, state_hash="a"))
    on.replicas = Mock(names=list(states), statuses=AsyncMock(return_value=states))
    read = parse(raw, "mine", "mine.yaml", catalogue(), allow_commands=True)
    with (
        Recorder(Path("history.jsonl"), Header("t", "/t/", "now", []), on.clock) as recorder,
        patch.object(TestCluster, "look", AsyncMock(return_value=on.seen)),
    ):
        trial = Trial(on, cast(Any, None), "mine", 1, SeededRand(1), 6, "run", recorder=recorder, monitor=monitor)
        log = await play_trial(trial, read, steady_state or AsyncMock(), 1)
    return Played(judge_history(load(recorder.path)), log, local.calls)


async def planned(read: Experiment, folder: Path) -> DryRun:
    """Plan an experiment as ``--dry-run`` does, on a fake cluster whose leader is r2."""
    get = AsyncMock(side_effect=lambda kind, *_, **__: Service() if kind is Service else Deployment())
    on, _ = cluster(folder, client=Mock(get=get))
    answers = dict.fromkeys(on.seen.replicas, SimpleNamespace(members=()))
    on.replicas = Mock(names=list(answers), statuses=AsyncMock(return_value=answers), leader_among=lambda _: ("r2", 4))
    return await plan_trial(on, cast(Any, None), read, 1)
