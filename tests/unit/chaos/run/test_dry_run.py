"""A dry run refuses the steps that the real run could not play, and no others."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from chaos.cluster.undo import UndoList
from chaos.experiment.file import names, parse, read
from chaos.run.actions import catalogue
from chaos.run.obstacles import obstacles
from tests.unit.chaos.faults.rig import cluster
from tests.unit.chaos.run.own_support import action, experiment, fault, planned, play, probe

R1, R2 = fault(target="r1"), fault(target="r2")
BRIEF = fault(target="r1", for_s=2)
BACKGROUND = BRIEF | {"background": True}


def own_probe(func: str) -> dict[str, Any]:
    return {"type": "probe", "name": func, "provider": {"type": "python", "module": "chaos.ctk.probes", "func": func}}


def random_faults(*faults: dict[str, Any], duration_s: float = 9) -> dict[str, Any]:
    return fault("random_faults", duration_s=duration_s, faults=list(faults))


async def problems(folder: Path, method: list[dict[str, Any]], **settings: Any) -> str:
    raw = experiment(*method, extensions=[{"name": "quarterdeck", **settings}])
    found = await planned(parse(raw, "mine", str(folder / "mine.yaml"), catalogue(), allow_commands=True), folder)
    return "\n".join(found.problems)


@pytest.mark.parametrize(
    ("method", "problem"),
    [
        ([fault(target="r99")], "the cluster has no r99"),
        ([fault("node_add"), fault(target="r99")], "the cluster has no r99"),
        ([fault(target="pod/none")], "nothing matches"),
        ([fault(target="node", mode="fixed", value=4)], "must be 1 to 3"),
        ([fault("stop", target="pod")], "must be a replica or a node"),
        ([fault("partition")], "there are no links"),
        ([fault(target="majority")], "`extensions: [{name: quarterdeck, allow-quorum-loss: true}]`"),
        ([R1, R2], "would lose its majority"),
        ([fault(), own_probe("new_leader"), fault()], "would lose its majority"),
        ([BACKGROUND, R2 | {"pauses": {"before": 1}}], "would lose its majority"),
        ([R1, fault("heal", fault="pause"), R2], "would lose its majority"),
        ([own_probe("new_leader"), R1], "method[0]: new_leader needs a fault before it"),
        ([R1, own_probe("new_store_leader")], "needs the action store_leader_kill before it"),
        ([fault("restore_live")], "needs the action snapshot_save before it"),
        ([fault("store_leader_kill")], "needs a cluster with the store etcd"),
        ([R1, own_probe("fleet_whole")], "needs fleet in the setting `workload`"),
        ([R1, own_probe("urls_answer")], "has no URL to request"),
        ([action("mine")], "needs one of Quarterdeck's faults"),
        ([R1, probe(provider={"type": "python", "module": "chekcs", "func": "f"})], "chekcs is neither installed"),
        ([random_faults({"fault": "kill"}, {"fault": "stop", "target": "pod", "weight": 0})], "not a pod"),
        ([random_faults({"fault": "kill"}, {"fault": "loss"})], "there are no links"),
        ([random_faults({"fault": "kill", "target": "majority"})], "would inject no fault"),
        ([random_faults({"fault": "kill"}, duration_s=1)], "would inject no fault"),
    ],
)
async def test_an_impossible_step_is_refused(tmp_path: Path, method: list[dict[str, Any]], problem: str) -> None:
    assert problem in await problems(tmp_path, method)


@pytest.mark.parametrize(
    "method",
    [
        [BRIEF, R2],
        [R1, fault("heal"), R2],
        [BACKGROUND, R2 | {"pauses": {"before": 2}}],
        [BACKGROUND, own_probe("replicas_whole"), R2],
        [BACKGROUND | {"pauses": {"before": 5}}, fault(target="r2", for_s=1)],
        [fault("node_add"), fault(target="node-4")],
        [fault("pod_add", name="extra"), fault(target="container/extra/beside")],
        [action("create the pod"), fault(target="pod/later")],
        [random_faults({"fault": "kill"}, {"fault": "loss", "optional": True})],
    ],
)
async def test_a_step_that_earlier_steps_make_possible_is_accepted(
    tmp_path: Path, method: list[dict[str, Any]]
) -> None:
    assert await problems(tmp_path, method) == ""


def test_no_step_of_an_included_experiment_lacks_an_earlier_one(tmp_path: Path) -> None:
    on, known = cluster(tmp_path)[0], catalogue()
    found = [(name, why) for name in names() for why in obstacles(on, read(name, known))]
    assert [(name, why) for name, why in found if "is not possible here" not in why] == []


async def test_the_setting_allows_the_loss_of_the_majority(tmp_path: Path) -> None:
    assert await problems(tmp_path, [R1, R2], **{"allow-quorum-loss": True}) == ""
    assert UndoList(tmp_path / "chaos").entries == []


async def test_a_budget_that_nothing_measures_is_refused(tmp_path: Path) -> None:
    assert "add new_leader to the method" in await problems(tmp_path, [R1], budgets={"leader_s": 1})
    assert await problems(tmp_path, [R1, own_probe("new_leader")], budgets={"leader_s": 1}) == ""


@pytest.mark.parametrize(
    "step", [own_probe("new_store_leader"), random_faults({"fault": "kill"}, {"fault": "kill", "target": "r99"})]
)
async def test_the_real_run_finds_an_obstacle_before_its_first_fault(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: dict[str, Any]
) -> None:
    monkeypatch.chdir(tmp_path)
    played = await play(experiment(R1, step))
    assert (played.verdict, played.calls) == ("INCONCLUSIVE", [])
