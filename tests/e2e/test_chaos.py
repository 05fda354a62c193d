"""Experiments on a real cluster: a runner that is killed during a fault, the real Chaos Toolkit, and invalid
experiments."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from chaos.experiment.file import FOLDER
from controlplane.local.procfs import stat_of
from tests.e2e.chaos_support import chaos_run, undo_list
from tests.e2e.support import PATIENCE_S, QD, SLACK, WEB, Qd, cluster_up, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

PORT_BASE = 12900


@pytest.fixture(scope="module")
def qd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Qd]:
    """One cluster for all tests."""
    with cluster_up(tmp_path_factory.mktemp("chaos"), "--port-base", str(PORT_BASE), "--apply", str(WEB)) as found:
        yield found


@pytest.mark.long
def test_a_runner_killed_in_mid_fault_leaves_what_heals_it_and_the_next_run_refuses_until_then(qd: Qd) -> None:
    raw = yaml.safe_load((FOLDER / "leader-pause.yaml").read_text())
    raw["method"][1]["pauses"]["after"] = 120  # so that the pause does not end before the runner is killed
    file = qd.folder / "long-pause.yaml"
    file.write_text(yaml.safe_dump(raw))
    runner = subprocess.Popen(
        [str(QD), "chaos", "run", str(file)], cwd=qd.folder, env=qd.environment,
        stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
    )  # fmt: skip
    try:
        wait_until(lambda: bool(undo_list(qd)) or runner.poll() is not None, PATIENCE_S)
        (entry,) = undo_list(qd)
        victim = entry["strike"]["victims"][0]  # type: ignore[index]
        pid = json.loads((qd.root / "run" / f"{victim}.json").read_text())["pid"]

        def stopped() -> bool:
            stat = stat_of(pid)
            return stat is not None and stat.state == "T"

        wait_until(stopped, PATIENCE_S)
    finally:
        runner.kill()
        runner.wait()
    assert stopped()
    refused = qd.run("chaos", "run", "leader-kill")
    assert refused.returncode == 2
    assert "qd chaos heal" in refused.stderr
    healed = qd.ok("chaos", "heal")
    assert "undid 1 fault;" in healed.stdout
    assert not stopped()
    assert undo_list(qd) == []
    qd.wait_healthy()
    assert "nothing to undo" in qd.ok("chaos", "heal").stdout
    qd.ok("local", "kill", victim)
    assert f"started {victim};" in qd.ok("chaos", "heal").stdout


@pytest.mark.long
def test_the_real_chaos_run_runs_an_experiment_file_unchanged(qd: Qd) -> None:
    before = qd.status()["leader"]
    journal = chaos_run(qd, str(FOLDER / "leader-kill.yaml"))
    assert (journal["status"], journal["deviated"]) == ("completed", False), journal
    assert journal["steady_states"]["after"]["steady_state_met"]
    assert [activity["status"] for activity in journal["run"] + journal["rollbacks"]] == ["succeeded"] * 5
    assert journal["run"][0]["output"]["victims"] == [before]
    assert undo_list(qd) == []
    qd.wait_healthy()
    assert qd.status()["leader"] != before


@pytest.mark.long
def test_the_real_chaos_run_restores_the_snapshot_that_an_earlier_action_saved(tmp_path: Path) -> None:
    """Regression: each action forgot the snapshot, so the loss of the control plane was refused."""
    with cluster_up(tmp_path, "--port-base", str(PORT_BASE + 200), "--apply", str(WEB)) as qd:
        journal = chaos_run(qd, str(FOLDER / "disaster.yaml"), QD_CHAOS_ALLOW_QUORUM_LOSS="1")
        assert (journal["status"], journal["deviated"]) == ("completed", False), journal
        assert [activity["status"] for activity in journal["run"] + journal["rollbacks"]] == ["succeeded"] * 5
        assert journal["run"][2]["output"]["revision"] > journal["run"][0]["output"]["revision"]
        assert undo_list(qd) == []


def random_faults(qd: Qd, **arguments: Any) -> str:
    raw = yaml.safe_load((FOLDER / "everything-at-once.yaml").read_text())
    raw["method"][0]["provider"]["arguments"] = {"duration_s": 6, "every_s": 2, "at_most": 1, **arguments}
    path = qd.folder / "random.yaml"
    path.write_text(yaml.safe_dump(raw))
    return str(path)


@pytest.mark.long
def test_the_real_chaos_run_plays_random_faults_too(qd: Qd) -> None:
    file = random_faults(qd, faults=[{"fault": "pause", "target": "replica", "for_s": 0.5}])
    journal = chaos_run(qd, file, QD_CHAOS_SEED="7")
    assert (journal["status"], journal["deviated"]) == ("completed", False), journal
    assert journal["run"][0]["output"] == {"seed": 7, "struck": 2, "left_out": []}
    assert undo_list(qd) == []


@pytest.mark.long
def test_a_real_chaos_run_that_broke_nothing_is_interrupted_not_completed(qd: Qd) -> None:
    # The majority of three replicas must not be killed, and the schedule has no other fault.
    file = random_faults(qd, faults=[{"fault": "kill", "target": "majority", "for_s": 0.5}])
    journal = chaos_run(qd, file, code=1)
    assert journal["status"] == "interrupted"
    assert undo_list(qd) == []


@pytest.mark.long
def test_our_journal_is_one_of_chaos_toolkit_with_more(qd: Qd) -> None:
    done = qd.run("chaos", "run", "minority-loss", *SLACK, "--seed", "7")
    assert done.returncode == 0, done.stdout + done.stderr
    lines = (done.stdout + done.stderr).splitlines()
    assert (len(lines) <= 15, max(map(len, lines)) <= 100) == (True, True), lines
    folder = max((qd.root / "chaos").glob("*-minority-loss"))
    journal = json.loads((folder / "journal.json").read_text())
    assert (journal["status"], journal["deviated"], journal["seed"]) == ("completed", False, 7)
    assert journal["experiment"]["title"] == yaml.safe_load((FOLDER / "minority-loss.yaml").read_text())["title"]
    for key in ("platform", "node", "start", "end", "duration", "chaoslib-version"):
        assert journal[key]
    assert all(probe["tolerance_met"] for probe in journal["steady_states"]["before"]["probes"])
    assert journal["faults"][0]["fault"] == "kill"
    assert journal["trials"] == [
        {"experiment": "minority-loss", "n": 1, "status": "completed", "deviated": False, "deviations": [],
         "impossible": "", "verdict": "PASS"}
    ]  # fmt: skip
    resolved = json.loads((folder / "experiment.json").read_text())
    assert resolved["seed"] == 7
    assert resolved["experiments"][0]["name"] == "minority-loss"
    for name in ("report.html", "junit.xml", "report.json", "logs"):
        assert (folder / name).exists()


def test_a_traceback_in_a_log_fails_the_run_unless_the_experiment_declares_it(qd: Qd, tmp_path: Path) -> None:
    raw = yaml.safe_load((FOLDER / "pod-kill.yaml").read_text())
    script = 'for name in KeyError OSError; do printf "Traceback (most recent call last):\\n$name: x\\n"; done >> "$0"'
    arguments = ["-c", script, str(qd.root / "logs" / "node-1.log")]
    provider = {"type": "process", "path": "sh", "arguments": arguments}
    raw["method"].append({"type": "action", "name": "log two tracebacks", "provider": provider})
    raw["extensions"][0]["provokes"] = ["OSError: x"]
    file = tmp_path / "pod-kill.yaml"
    file.write_text(yaml.safe_dump(raw))
    done = qd.run("chaos", "run", str(file), "--allow-commands", *SLACK, "-o", "json")
    assert done.returncode == 1, done.stderr
    (failed,) = (one for one in json.loads(done.stdout)["findings"] if one["verdict"] == "FAIL")
    assert failed["violations"] == [
        "logs/node-1.log, during pod-kill: Traceback (most recent call last): … KeyError: x"
    ]


def test_a_dry_run_names_victims_and_what_undoes_them_and_does_nothing(qd: Qd) -> None:
    while True:
        before = qd.status()
        said, again = (
            qd.ok("chaos", "run", "--dry-run", "leader-kill", "majority-loss", "--seed", "3").stdout for _ in range(2)
        )
        after = qd.status()
        assert [replica["pid"] for replica in after["replicas"]] == [replica["pid"] for replica in before["replicas"]]
        if after["term"] == before["term"]:
            break  # otherwise the busy cluster may have elected another leader by itself
    leader = before["leader"]
    assert f"kill -9 {leader}, the leader" in said
    assert f"undone by: kill: start {leader}" in said
    assert "costs the majority, which this experiment allows" in said
    assert said == again


@pytest.mark.long
def test_one_container_is_killed_starts_again_and_nothing_else_does(qd: Qd) -> None:
    said = qd.ok("chaos", "run", "-v", "container-kill", *SLACK, "--seed", "4").stdout
    assert "PASS         container-kill: every killed container started again (2 checked); 2 killed, 2 restarts" in said
    assert "PASS         container-kill: no pod restarted" in said
    assert "PASS         container-kill: state hashes agree at an equal revision on all members (3 checked)" in said
    folder = max((qd.root / "chaos").glob("*-container-kill"))
    during = json.loads((folder / "journal.json").read_text())["steady_states"]["during"]
    assert during, "the steady state was not asked while the faults lasted"
    assert {probe["status"] for sample in during for probe in sample["probes"]} <= {"succeeded", "failed"}


@pytest.mark.parametrize(
    ("name", "rules"),
    [
        ("manager-hang", ["no other leader elected", "controllers and scheduler at work within"]),
        ("poison-objects", ["no other leader elected", "reads answered again within"]),
    ],
)
@pytest.mark.long
def test_controllers_go_on_and_no_replica_is_elected(qd: Qd, name: str, rules: list[str]) -> None:
    """A manager that hangs is replaced. Objects that the manager cannot read or process do not keep it from handling
    others."""
    said = qd.ok("chaos", "run", "-v", name, *SLACK, "--seed", "4").stdout
    assert [rule for rule in rules if f"PASS         {name}: {rule}" not in said] == [], said
    left = qd.ok("get", "namespaces", "-o", "name").stdout
    assert "chaos" not in left


def test_a_dry_run_refuses_a_container_that_is_not_there(qd: Qd, tmp_path: Path) -> None:
    raw = yaml.safe_load((FOLDER / "pod-kill.yaml").read_text())
    pod = qd.ok("get", "pods", "-o", "name").stdout.split()[0].split("/")[-1]
    raw["method"][0]["provider"]["arguments"]["target"] = f"container/{pod}/wbe"
    file = tmp_path / "mine.yaml"
    file.write_text(yaml.safe_dump(raw))
    done = qd.run("chaos", "run", "--dry-run", str(file))
    assert done.returncode == 4, done.stderr
    said = done.stdout
    assert f"not possible now: target 'container/{pod}/wbe': {pod} has no container 'wbe'; it has: web" in said


@pytest.mark.long
def test_ctrl_c_in_mid_fault_heals(qd: Qd) -> None:
    code, text = qd.interrupted("chaos", "run", "-v", "majority-loss", when=lambda said: "kill -9" in said)
    assert code == 130, text
    assert "undoing: kill -9" in text
    assert undo_list(qd) == []
    qd.wait_healthy()
