"""The steps of ``make demo``: the three promises on real processes, judged by the recorded history."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.support import PATIENCE_S, SLACK, WEB, Qd
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

PORT_BASE = 12400
PROMISES = ("1. No downtime", "2. Scaling", "3. Disaster recovery")
Demo = tuple[Qd, "subprocess.CompletedProcess[str]"]


@pytest.fixture(scope="module")
def demo(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Demo]:
    """One demo, which starts its own cluster. The demo leaves the cluster running, and the tests stop it at the end."""
    qd = Qd(tmp_path_factory.mktemp("demo"))
    try:
        done = qd.run("chaos", "demo", *SLACK, "--port-base", str(PORT_BASE), "--apply", str(WEB), timeout_s=800.0)
        yield qd, done
    finally:
        qd.clean_up()
    assert qd.processes() == []


def history(qd: Qd) -> Path:
    return min((qd.root / "chaos").glob("*/history.jsonl"))


def test_nobody_notices(demo: Demo) -> None:
    qd, done = demo
    said = f"{done.stdout}\n{done.stderr}"
    assert done.returncode == 0, said
    assert done.stdout.rstrip().endswith("verdict: PASS")
    report = json.loads(history(qd).with_name("report.json").read_text())
    acts = {act["act"]: act for act in report["acts"]}
    assert list(acts) == ["leader-kill", "node-kill", "scaling", "noisy-program", "disaster", "autoscaling"]
    for act in acts.values():
        assert act["verdict"] == "PASS"
        assert act["served"]["writes_acknowledged"] > 100
        assert act["served"]["http_requests_failed"] == 0
        assert act["served"]["operations_failed"] == act["served"]["operations_unknown"] == 0
        assert act["observed"]["pods_restarted"] == act["observed"]["processes_ended"] == 0
    assert acts["leader-kill"]["observed"]["leader_after"] != acts["leader-kill"]["observed"]["leader_before"]
    assert acts["node-kill"]["observed"]["pods_killed"] > 0
    assert acts["scaling"]["observed"]["pods_ready"] == 30
    assert acts["disaster"]["observed"]["restored_revision"] > acts["disaster"]["observed"]["revision_before_loss"]


def test_one_screen_tells_the_three_promises_with_the_figures_of_the_report(demo: Demo) -> None:
    qd, done = demo
    lines = done.stdout.splitlines()
    assert [line for line in lines if line.endswith(": PASS")] == [f"{name}: PASS" for name in (*PROMISES, "verdict")]
    assert len(lines) + len(done.stderr.splitlines()) <= 48, f"{done.stdout}\n{done.stderr}"
    text = " ".join(done.stdout.split())
    report = json.loads(history(qd).with_name("report.json").read_text())
    acts = {act["act"]: act for act in report["acts"]}
    surge = acts["autoscaling"]["observed"]["autoscaling"]
    assert f"pods went {surge['pods_first']} → {surge['pods_peak']} → {surge['pods_first']}" in text
    assert f"nodes 3 → {surge['nodes_peak']} → 3" in text
    assert f"writes paused for at most {acts['leader-kill']['served']['longest_write_gap_s']:.2f} s" in text
    assert f"None of {acts['disaster']['served']['http_requests']:,} requests failed" in text
    assert "target" not in text


def test_the_cluster_is_left_as_it_was(demo: Demo) -> None:
    # A busy machine answers late, so the test waits for the state.
    demo[0].wait_healthy()
    wait_until(lambda: demo[0].status()["pods_ready"] == 6, PATIENCE_S)
    found = demo[0].status()
    assert [(node["name"], node["ready"]) for node in found["nodes"]] == [(f"node-{n}", True) for n in (1, 2, 3)]
    demo[0].ok("snapshot", "save", "left.qdsnap")
    held = json.loads(demo[0].ok("snapshot", "inspect", "left.qdsnap", "-o", "json").stdout)["groups"]
    assert not [group for group in held if group["prefix"].startswith("/chaos")], "keys of the load were left"


def test_the_history_is_judged_the_same_from_its_file(demo: Demo) -> None:
    qd, _ = demo
    again = qd.ok("verify", str(history(qd)), "-o", "json")
    assert again.stdout == history(qd).with_name("report.json").read_text()


def test_one_acknowledged_write_taken_out_of_the_read_back_is_noticed(demo: Demo, tmp_path: Path) -> None:
    qd, _ = demo
    lines = history(qd).read_text().splitlines()
    number = next(n for n, line in enumerate(lines) if '"reason":"final"' in line)
    final = json.loads(lines[number])
    gone = final["rows"].pop(len(final["rows"]) // 2)
    lines[number] = json.dumps(final)
    damaged = tmp_path / "damaged.jsonl"
    damaged.write_text("\n".join(lines) + "\n")
    judged = qd.run("verify", str(damaged))
    assert judged.returncode == 1
    assert "FAIL         no acknowledged write lost" in judged.stdout
    assert gone[0] in judged.stdout


def test_ctrl_c_in_the_middle_of_the_disaster_puts_the_control_plane_back(demo: Demo) -> None:
    qd, _ = demo
    code, text = qd.interrupted("chaos", "run", "-v", "disaster", when=lambda said: "kill -9 of every replica" in said)
    assert code == 130, text
    assert "undoing: kill -9 of every replica" in text
    qd.wait_healthy()  # a busy machine answers late
    found = qd.status()
    assert found["leader"] is not None
    assert all(replica["healthy"] for replica in found["replicas"])
    wait_until(lambda: qd.status()["pods_ready"] == 6, PATIENCE_S)  # the pods are unknown until their agents are heard
