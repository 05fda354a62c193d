"""Generated experiments give the same verdicts, and run the same actions, as with the real ``chaos run``.

Seeds also draw safeguards if the package chaostoolkit-addons is installed. ``pytest -s`` prints the deliberate
differences, which docs/reference/files.md lists.
"""

from __future__ import annotations

import asyncio
import json
import subprocess
from collections.abc import Callable, Mapping
from contextlib import chdir
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.support import QD, SLACK, WEB, Qd
from tests.unit.chaos.run.own_support import drawn, executed, fault, play

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

PORT_BASE = 19_900
HAS_SAFEGUARDS = find_spec("chaosaddons") is not None


def expected(raw: dict[str, Any], environment: Mapping[str, str]) -> tuple[str, list[str]]:
    """Return the verdict and the actions of ``chaos run``, adjusted by the deliberate differences."""
    options = ["--hypothesis-frequency", "0.05", *["--fail-fast"] * raw["runtime"]["hypothesis"]["fail_fast"]]
    command = [str(QD.with_name("chaos")), "--no-version-check", "--settings", "none", "run", *options, "mine.json"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=200, check=False)
    assert Path("journal.json").exists(), done.stderr
    journal, actions = json.loads(Path("journal.json").read_text()), executed()
    states, strategy = journal["steady_states"], raw["runtime"]["rollbacks"]["strategy"]
    rollbacks = [one["name"] for one in raw["rollbacks"]]
    method = [name for name in actions if name not in rollbacks]
    verdict = "FAIL" if done.returncode else "PASS"
    if states["before"] and not states["before"]["steady_state_met"]:
        verdict, actions = "INCONCLUSIVE", actions if strategy == "always" else method
    elif journal["status"] == "interrupted" or not all(state["steady_state_met"] for state in states["during"]):
        verdict, actions = "FAIL", actions if strategy == "never" else method + rollbacks
    print(f"\nchaos run: exit code {done.returncode}, our verdict {verdict}, same actions: {actions == executed()}")  # noqa: T201
    return verdict, actions


def compare(qd: Qd, seed: int, ours: Callable[[dict[str, Any]], str], *faults: dict[str, Any]) -> None:
    raw, is_unwell = drawn(seed, has_safeguards=HAS_SAFEGUARDS)
    raw["method"][:0] = faults
    if faults:  # only a real cluster can serve a load
        raw["extensions"] = [{"name": "quarterdeck", "workload": ["kv"]}]
    folders = [qd.folder / f"{name}-{seed}" for name in ("theirs", "ours")]
    for folder in folders:
        folder.mkdir()
        (folder / "mine.json").write_text(json.dumps(raw))
        if is_unwell:
            (folder / "broken").touch()
    with chdir(folders[0]):
        theirs = expected(raw, qd.environment)
    with chdir(folders[1]):
        assert (ours(raw), executed()) == theirs, f"seed {seed}"


@pytest.mark.parametrize("seeds", [range(4), pytest.param(range(4, 120), marks=pytest.mark.long)], ids=["few", "many"])
def test_generated_experiments_agree_with_chaos_toolkit(tmp_path: Path, seeds: range) -> None:
    """Only our run gets a fault, on a fake cluster, because it cannot pass without one."""
    for seed in seeds:
        compare(Qd(tmp_path), seed, lambda raw: asyncio.run(play(raw | {"method": [fault(), *raw["method"]]})).verdict)


@pytest.mark.long
def test_both_commands_agree_about_the_same_files_on_a_real_cluster(tmp_path: Path) -> None:
    qd = Qd(tmp_path)

    def ours(_: dict[str, Any]) -> str:
        command = [str(QD), "chaos", "run", "mine.json", "--allow-commands", *SLACK]
        done = subprocess.run(command, env=qd.environment, capture_output=True, text=True, timeout=200, check=False)
        return {0: "PASS", 1: "FAIL", 4: "INCONCLUSIVE"}.get(done.returncode, done.stderr)

    try:
        qd.ok("local", "up", "--replicas", "1", "--nodes", "1", "--port-base", str(PORT_BASE), "--apply", str(WEB))
        for seed in range(8):
            compare(qd, seed, ours, fault("pause", target="pod", for_s=0.2))
    finally:
        qd.clean_up()
