"""Chaos Toolkit finds every fault, step and probe with its arguments. Without a cluster, each of them is refused."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import chaoslib.run  # noqa: F401 - calls are then treated as calls of Chaos Toolkit
import pytest

from chaos.ctk import actions, discover, probes
from chaos.experiment.file import read
from chaos.faults import REGISTRY
from chaos.run.actions import ACTIONS, catalogue
from chaos.run.probes import PROBES
from controlplane.base.errors import ConfigError


def test_everything_is_discovered() -> None:
    found = {activity["name"]: activity for activity in discover()["activities"]}
    assert set(found) == {name.replace("-", "_") for name in REGISTRY} | set(ACTIONS) | set(PROBES)
    assert "target" in [each["name"] for each in found["kill"]["arguments"]]
    assert [each["name"] for each in found["new_leader"]["arguments"]] == ["within_s"]
    assert all(activity["doc"] for activity in found.values())


def test_functions_are_found_where_experiments_name_them() -> None:
    assert callable(getattr(actions, "kill"))  # noqa: B009 - the attribute is generated from a table
    assert callable(getattr(probes, "leader_known"))  # noqa: B009 - the attribute is generated from a table


def test_without_a_cluster_nothing_is_broken_and_the_run_is_interrupted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QD_FOLDER", str(tmp_path / ".quarterdeck"))
    for name in ("kill", "random_faults", "heal"):
        with pytest.raises(SystemExit, match="no local cluster here"):
            actions.FUNCTIONS[name]()
    with pytest.raises(ConfigError, match="no local cluster here"):
        probes.FUNCTIONS["leader_known"]()


@pytest.mark.slow
def test_an_experiment_that_chaos_init_makes_can_be_run(tmp_path: Path) -> None:
    """Regression: such an experiment ended with KeyError: 'type'."""
    found, made = tmp_path / "discovery.json", tmp_path / "experiment.yaml"
    found.write_text(json.dumps(discover()))
    kill = [activity["name"] for activity in discover()["activities"]].index("kill") + 1
    title, steady_state, method, use, more, rollbacks = "mine", "n", "y", "y", "n", "n"
    typed = [title, steady_state, method, str(kill), use, "r1", "", "", "", "5", more, rollbacks]
    options = ["--discovery-path", str(found), "--experiment-path", str(made)]
    program = [str(Path(sys.executable).with_name("chaos")), "--no-version-check", "--no-log-file"]
    settings = ["--settings", str(tmp_path / "settings.yaml")]
    done = subprocess.run(
        [*program, *settings, "init", *options], input="\n".join([*typed, ""]), text=True, capture_output=True
    )
    assert done.returncode == 0, done.stderr
    (activity,) = read(str(made), catalogue()).method
    assert activity.arguments == {"target": "r1", "for_s": 5}
