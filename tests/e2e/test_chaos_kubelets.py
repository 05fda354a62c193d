"""The experiments with kubelets pass on a correct cluster, and fail on one that gives a kubelet up too early."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.judge.findings import Verdict
from tests.broken import BUILDS, play
from tests.e2e.kubelets import NEEDS_KUBELET, need_kubelets
from tests.e2e.support import SLACK, WEB, cluster_up

pytestmark = [pytest.mark.long, pytest.mark.hosts, pytest.mark.timeout(1500), NEEDS_KUBELET]


def test_the_pod_of_a_silent_kubelet_moves_while_the_agents_serve(tmp_path: Path) -> None:
    need_kubelets(tmp_path)
    with cluster_up(tmp_path, "--hosts", "netns", "--port-base", "20400", "--apply", str(WEB)) as qd:
        for name in ("kubelet-kill", "kubelet-cut-off"):
            said = qd.ok("chaos", "run", "-v", name, *SLACK, timeout_s=600.0).stdout
            assert f"{name}: pods Ready elsewhere within" in said
            assert "verdict: PASS" in said


async def test_a_leader_that_gives_a_kubelet_up_early_fails(tmp_path: Path) -> None:
    need_kubelets(tmp_path)
    said: list[str] = []
    build = BUILDS["impatient-with-kubelets"]
    found = await play(build, tmp_path / ".quarterdeck", port_base=20_650, hosts="netns", say=said.append)
    assert found.verdict is Verdict.FAIL, "\n".join(said)
    assert any("must stay Ready for 30 s" in line for line in said), "\n".join(said)
